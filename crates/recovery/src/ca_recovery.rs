//! Recovers CAs that are missing or damaged on a server that still has its data. The CAs come from a seal in the local
//! data or snapshots, or from another server.
//!
//! A server with peers never gets new CAs here, because neither its cluster nor its clients would trust it. The other
//! servers could then not object to a reset, which would lose writes that they have acknowledged.

use std::path::PathBuf;
use std::time::Duration;

use quorate_api::client::{RemoteConnection, RemoteError, with_timeout};
use quorate_api::endpoints;
use quorate_base::compression::Compression;
use quorate_base::datadir::{DataDir, Datastore};
use quorate_base::error::{AppError, ErrorReport, diagnostic, verbatim};
use quorate_base::job::{blocking, first_some};
use quorate_base::secret::Secret;
use quorate_base::{durable, log_failure};
use quorate_config::Config;
use quorate_config::server_url::ServerUrl;
use quorate_etcd::cluster::record_file;
use quorate_etcd::data_state::{has_data, member_count};
use quorate_pki::seal::SealedCaBundle;
use quorate_pki::{CaSource, CertificateStatus, EtcdState, PkiError};
use quorate_plan::command::CliInvocation;
use quorate_snapshot::file::SnapshotFile;
use quorate_snapshot::list;
use quorate_sql::datastore;

use crate::data_lock::log_fixes;
use crate::stored_values::StoredValues;
use crate::survey::other_servers;

/// How many of the newest snapshots are searched for a seal. Older snapshots may have outdated CAs.
const MAX_SNAPSHOTS: usize = 3;
/// How long another server may take to return its seal.
const SEAL_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The configuration lacks something that a join requires.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("a token is required to join a cluster")]
    NoToken,
    /// The server is supposed to join a cluster, but has no URL to contact.
    #[error("cannot join a cluster, because the URL of another server is missing")]
    NoServer,
}

diagnostic! { JoinError {
    Self::NoToken => TokenRequired("set token-file (or token) to the contents of server/token from any server in the cluster"),
    Self::NoServer => JoinUnfinished("set `server` to the URL of any server in the cluster"),
}}

/// The CAs could not be recovered, and new CAs would cut this server off from its cluster.
#[derive(Debug, thiserror::Error)]
#[error("this server's CAs are missing from {}, and could not be recovered from its data, its snapshots or another server", dir.display())]
struct CasLost {
    dir: PathBuf,
    invocation: CliInvocation,
}

diagnostic! { CasLost {
    Self { invocation, .. } => CaMissing(
        "start another server in the cluster so that it can provide the CAs, then start this server. Alternatively, \
         restore the directory from a backup. Reset the cluster only if the other servers are permanently lost: {}", invocation.server("--cluster-reset")
    ),
}}

/// The data of a server without a cluster record has sealed CAs that its token does not open.
#[derive(Debug, thiserror::Error)]
#[error("the token does not open the cluster's CAs, which are stored in this server's data")]
struct SealNotOpened;

diagnostic!(SealNotOpened => WrongToken("set token-file to the token that the other servers use"));

/// The CAs of a server on a shared database could not be recovered.
#[derive(Debug, thiserror::Error)]
#[error("this server's CAs are missing from {}, and its token cannot decrypt the sealed CAs in its local copy of the \
 shared database", dir.display())]
struct SharedCasLost {
    dir: PathBuf,
}

diagnostic!(SharedCasLost => CaMissing(
    verbatim("restore the directory from a backup. Alternatively, move the data directory aside and start this server \
         with the current token. To print the token, run this on another server: quorate token show")
));

/// Recovers the CAs if the server has data and a CA is missing or damaged. Call this before the other servers are
/// surveyed. The data directory must be locked, and etcd must not be running.
///
/// # Errors
/// Fails if missing CAs cannot be recovered and the cluster has other servers. A single server gets new CAs in a later
/// step.
pub async fn recover(config: &Config, data: &DataDir) -> Result<(), AppError> {
    let unusable = quorate_pki::unusable_authorities(data);
    if unusable.is_empty() || !has_data(data) {
        return Ok(());
    }

    let damaged: Vec<&PathBuf> = unusable
        .iter()
        .filter_map(|error| if let PkiError::CaInvalid { path, .. } = error { Some(path) } else { None })
        .collect();
    let retired_as = |path: &PathBuf| path.with_extension("damaged");
    for path in &damaged {
        durable::rename(path, &retired_as(path))?;
    }

    let found = find_and_install_cas(config, data).await;
    if !matches!(found, Ok(true)) {
        // Put the damaged files back, so that a later step reports what is wrong with them.
        for path in &damaged {
            durable::rename(&retired_as(path), path)?;
        }
    }

    match found {
        Ok(true) => Ok(()),
        _ if !damaged.is_empty() => Ok(()),
        Ok(false) => {
            // A CA that is only missing its key is not replaced, so do not announce new CAs in that case.
            if unusable.iter().all(|error| matches!(error, PkiError::CaMissing(_))) {
                tracing::warn!(
                    "this server's CAs are missing; creating new CAs. Clients will need the new server-ca.crt and new \
                     client certificates"
                );
            }
            Ok(())
        }
        Err(failure) => Err(failure),
    }
}

/// Searches for the CAs and writes them to disk. Returns false if they cannot be found and this server has no peers.
async fn find_and_install_cas(config: &Config, data: &DataDir) -> Result<bool, AppError> {
    let record = record_file::load(data)?.unwrap_or_default();
    log_fixes(&data.prepare()?);

    let own = quorate_pki::token::read(data).ok().flatten();
    let tokens: Vec<Secret> = own.into_iter().chain(config.token.clone()).collect();
    let seals = own_seals(config, data).await?;

    for token in &tokens {
        for seal in &seals {
            if install_sealed_cas(config, data, token, seal.clone()).await.is_ok() {
                log_recovered("its data");
                return Ok(true);
            }
        }

        let servers = other_servers(config, Some(&record));
        let asked = servers.iter().map(|url| fetch_seal(url, token));
        if let Some((url, seal)) = first_some(asked).await {
            install_sealed_cas(config, data, token, seal).await?;
            log_recovered(&url.to_string());
            return Ok(true);
        }
    }

    // Assume that there are other servers, because the record of a shared database omits stopped servers.
    if data.datastore().is_some_and(Datastore::is_shared) {
        return Err(SharedCasLost { dir: data.tls() }.into());
    }

    // The record may be missing too, for example if the data was moved here by hand.
    let stored = data.clone();
    if record.member_count() > 1 || blocking(move || member_count(&stored)).await? > 1 {
        if !seals.is_empty() && !tokens.is_empty() && !record.was_healthy() {
            return Err(SealNotOpened.into());
        }
        return Err(CasLost { dir: data.tls(), invocation: config.invocation.clone() }.into());
    }

    Ok(false)
}

/// Opens the seal with the token, and writes the cluster's CAs, this server's certificates and the token to disk.
pub async fn install_sealed_cas(
    config: &Config,
    data: &DataDir,
    token: &Secret,
    seal: SealedCaBundle,
) -> Result<CertificateStatus, AppError> {
    let of_work = data.clone();
    let token = token.clone();
    let names = config.certificate_names();
    let certificates = blocking(move || {
        let bundle = seal.open(quorate_pki::token::parse(token.reveal())?.password)?;
        let certificates = quorate_pki::ensure(&of_work, &names, CaSource::Received(&bundle), EtcdState::Stopped)?;
        quorate_pki::token::succeed(&of_work, &token)?;
        Ok::<_, quorate_pki::PkiError>(certificates)
    })
    .await??;
    let fixes = certificates.expiries.iter().map(|expiry| data.set_certificate_modes(&data.certificate(expiry.name)));
    log_fixes(&fixes.collect::<Result<Vec<_>, _>>()?.concat());
    Ok(certificates)
}

/// Returns the CAs that [`recover`] would find in this server's own data or snapshots.
pub(crate) async fn own_sealed_cas(config: &Config, data: &DataDir) -> Result<Option<quorate_pki::CaBundle>, AppError> {
    let mut tokens = quorate_pki::token::read(data).ok().flatten().into_iter().chain(config.token.clone());
    let seals = own_seals(config, data).await?;
    let open = move |token: Secret| {
        let password = quorate_pki::token::parse(token.reveal()).ok()?.password;
        seals.iter().find_map(|seal| seal.open(password).ok())
    };
    Ok(blocking(move || tokens.find_map(open)).await?)
}

fn log_recovered(from: &str) {
    tracing::warn!(event = "cas-recovered", from, "recovered this server's missing CAs");
}

/// Returns the seals in the local data, followed by the seals in the manifests of the newest snapshots.
async fn own_seals(config: &Config, data: &DataDir) -> Result<Vec<SealedCaBundle>, AppError> {
    let of_work = data.clone();
    let dir = config.snapshot.place(data);
    let (database, listed) =
        blocking(move || (datastore::database_in_use(&of_work), list::list(&dir).unwrap_or_default())).await?;

    let mut seals = match database {
        Ok(Some(database)) => {
            let size = database.metadata().map_or(0, |found| found.len());
            let file = SnapshotFile {
                path: data.etcd(),
                stored_size: size,
                packing: Compression::Raw,
                is_encrypted: false,
                database,
                database_size: size,
                trailer: None,
            };
            blocking(move || StoredValues::read(&file)).await?.unwrap_or_default().seals()
        }
        Ok(None) => Vec::new(),
        Err(error) => {
            log_failure!(warn, ErrorReport::of(&error), "cannot search the local data for the CAs");
            Vec::new()
        }
    };

    seals.extend(listed.into_iter().rev().filter_map(|listed| listed.manifest?.seal).take(MAX_SNAPSHOTS));
    Ok(seals)
}

/// Fetches the seal from another server in the same way as a joiner does. Both sides prove that they have the token.
async fn fetch_seal<'a>(url: &'a ServerUrl, token: &Secret) -> Option<(&'a ServerUrl, SealedCaBundle)> {
    let asked = async {
        let mut connection = RemoteConnection::open_unless_self(url, token, "").await?;
        connection.post(endpoints::BOOTSTRAP, &()).await
    };
    match with_timeout(SEAL_REQUEST_TIMEOUT, url, asked).await {
        Ok(answer) => Some((url, answer.seal)),
        Err(error) => {
            log_refusal(&error);
            None
        }
    }
}

/// Logs why a server did not provide its seal. Temporary errors, such as a stopped server, are not logged.
fn log_refusal(error: &RemoteError) {
    if !error.is_temporary() {
        log_failure!(warn, ErrorReport::of(error), "cannot fetch the cluster's CAs from another server");
    }
}
