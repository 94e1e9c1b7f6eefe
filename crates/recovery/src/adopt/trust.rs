//! Finds the CAs with which an adopted member is trusted by the same clients and peers as before.
//!
//! The first host imports or creates the CAs, and stores them in etcd, sealed with the token. The other hosts read them
//! from there, so only the first host needs a CA's private key.

use std::path::PathBuf;

use quorate_adoption::{AdoptionRefusal, AdoptionWarning, USE_SNAPSHOT, WarningKind};
use quorate_base::datadir::DataDir;
use quorate_base::durable::PathContext as _;
use quorate_base::error::{AppError, diagnostic};
use quorate_base::host;
use quorate_base::secret::Secret;
use quorate_config::Config;
use quorate_etcd::client::EtcdClient;
use quorate_pki::bootstrap::{BOOTSTRAP_KEY_PREFIX, BootstrapRecord, RecordKey};
use quorate_pki::import::{MAX_CERTIFICATES, certificate_count};
use quorate_pki::seal::SealedCaBundle;
use quorate_pki::{CaBundle, CaKeyPair, CaSource, EtcdState, PEER_CA, SERVER_CA, trust_report};
use serde::Serialize;

use crate::adopt::process::RunningEtcd;

const START_OVER: &str = "If quorate runs no member of this cluster, you can instead start over: delete the keys under \
    /quorate/ with etcdctl, and move quorate's data directory aside on every host";

/// Where the cluster's CAs come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum CaOrigin {
    /// An earlier run of `quorate adopt` has stored them in etcd.
    Cluster,
    /// At least one CA comes from `--ca-key`.
    Imported,
    /// etcd does not use TLS.
    Created,
}

#[derive(Debug, thiserror::Error)]
#[error("the token does not open the CAs that quorate has stored in this cluster")]
struct OtherToken;

diagnostic!(OtherToken => WrongToken("set token-file to the token of the host that was adopted first. {START_OVER}"));

/// The TLS settings of etcd's client or peer port.
struct PortTrust {
    authority: &'static str,
    /// The flag that names the trusted CAs.
    flag: &'static str,
    trusted: String,
    /// The certificate that etcd presents, or `None` if the port does not use TLS.
    served: Option<String>,
}

fn ports_of(running: &RunningEtcd) -> Result<[PortTrust; 2], AppError> {
    let port = |authority, flag, certificate, urls: Vec<quorate_base::datastore_endpoint::EtcdUrl>| {
        let served = urls.iter().any(|url| url.is_tls).then(|| running.read(certificate)).transpose()?;
        Ok::<_, AppError>(PortTrust { authority, flag, trusted: running.read(flag)?, served })
    };
    Ok([
        port(SERVER_CA, "trusted-ca-file", "cert-file", running.flags.client_urls())?,
        port(PEER_CA, "peer-trusted-ca-file", "peer-cert-file", running.flags.peer_urls())?,
    ])
}

/// Returns the CAs for the member, and where they come from.
pub(super) async fn find(
    running: &RunningEtcd,
    client: &mut EtcdClient,
    data: &DataDir,
    password: &Secret,
    key_files: &[PathBuf],
) -> Result<(CaBundle, CaOrigin), AppError> {
    let ports = ports_of(running)?;
    let own = CaBundle::load(data).ok();

    let (bundle, origin) = if let Some(stored) = stored_cas(client, &running.identity.cluster_id, password).await? {
        (stored, CaOrigin::Cluster)
    } else {
        let read =
            |path: &PathBuf| Ok(Secret::new(String::from_utf8_lossy(&host::read_small(path).on("read", path)?).into()));
        let keys = key_files.iter().map(read).collect::<Result<Vec<_>, AppError>>()?;

        // An interrupted run has already put its CAs into the data directory.
        let server = import(running, &ports[0], &keys, own.as_ref().map(|own| &own.server))?;
        let peer = import(running, &ports[1], &keys, own.as_ref().map(|own| &own.peer))?;
        let is_imported = ports.iter().any(|port| port.served.is_some());
        (CaBundle { server, peer, client: None }, if is_imported { CaOrigin::Imported } else { CaOrigin::Created })
    };

    for (port, ca) in ports.iter().zip([&bundle.server, &bundle.peer]) {
        let Some(served) = &port.served else { continue };
        if !ca.is_trusted_with(served) || !(port.trusted.is_empty() || ca.covers(&port.trusted)) {
            let why = format!(
                "this member's certificate or its {} does not match the CAs that quorate has for the cluster",
                port.flag
            );
            let next = format!("give every member the same CAs. {START_OVER}");
            return Err(AdoptionRefusal::new(why, next).into());
        }
    }

    if own.is_some_and(|own| (&own.server.key, &own.peer.key) != (&bundle.server.key, &bundle.peer.key)) {
        let why = format!("{} has the CAs of another cluster", data.tls().display());
        return Err(AdoptionRefusal::new(why, "move quorate's data directory aside, or set another data-dir").into());
    }

    Ok((bundle, origin))
}

fn import(
    running: &RunningEtcd,
    port: &PortTrust,
    keys: &[Secret],
    own: Option<&CaKeyPair>,
) -> Result<CaKeyPair, AppError> {
    let Some(served) = &port.served else {
        return Ok(own.cloned().map_or_else(|| CaKeyPair::create(port.authority), Ok)?);
    };
    if certificate_count(&port.trusted) > MAX_CERTIFICATES {
        let why = format!("{} has more than {MAX_CERTIFICATES} certificates", port.flag);
        let next =
            "give etcd a file with only the CAs of its clients and peers, restart it, and run this command again";
        return Err(AdoptionRefusal::new(why, next).into());
    }

    keys.iter().find_map(|key| CaKeyPair::import(key, &port.trusted, served)).ok_or_else(|| {
        let ca = running.flags.get(port.flag).unwrap_or("the CA of etcd's certificate");
        let key = ca.strip_suffix(".crt").map_or_else(|| "FILE".to_owned(), |stem| format!("{stem}.key"));
        let why = if keys.is_empty() {
            format!("quorate needs the private key of {ca}, to issue certificates that etcd's clients and peers trust")
        } else if port.trusted.is_empty() {
            format!("etcd has no {}, so --ca-key must have both the key and the certificate of {ca}", port.flag)
        } else {
            format!("--ca-key is not the unencrypted key of a valid CA in {ca} that has signed etcd's certificate")
        };
        let next = format!(
            "add --ca-key {key}, once for each CA. If the key's certificate is not in {}, put the certificate into the \
             same file. If you do not have the key, follow \"Without the CA's key\" in \
             docs/migrate/special-setups.md",
            port.flag
        );
        AdoptionRefusal::new(why, next).into()
    })
}

/// Proves that the CAs can issue working certificates for this host.
pub(super) fn check(bundle: &CaBundle, config: &Config) -> Result<(), AdoptionRefusal> {
    bundle.check(&config.certificate_names()).map_err(|unfit| {
        let next = format!(
            "pass a CA to --ca-key that may issue server and client certificates for this host and for localhost. \
             Otherwise, {USE_SNAPSHOT}"
        );
        AdoptionRefusal::new(unfit.to_string(), next)
    })
}

/// Warns about the access that others get, or keep, through the CAs.
pub(super) fn warnings(bundle: &CaBundle) -> Vec<AdoptionWarning> {
    let warning = |access: String| {
        let message =
            format!("{access}. To end that, adopt the last host, and then run: quorate certificate rotate-ca");
        AdoptionWarning::new(WarningKind::AccessGained, message)
    };
    trust_report::import_warnings(bundle).into_iter().map(warning).collect()
}

/// Opens the CAs that are stored in etcd for the cluster `cluster_id`, if there are any.
async fn stored_cas(
    client: &mut EtcdClient,
    cluster_id: &str,
    password: &Secret,
) -> Result<Option<CaBundle>, AppError> {
    let values = client.own_values_at(BOOTSTRAP_KEY_PREFIX, 0).await?.map_or_default(|found| found.values);
    let mut records: Vec<_> = values.iter().filter_map(|value| BootstrapRecord::unverified(value)).collect();
    records.retain(|record| record.cluster_id == cluster_id);
    if records.is_empty() {
        return Ok(None);
    }
    Ok(Some(records.iter().find_map(|record| record.seal.open(password.reveal()).ok()).ok_or(OtherToken)?))
}

/// Writes the CAs, this server's certificates and the token into `data`.
pub(super) fn install(config: &Config, data: &DataDir, bundle: &CaBundle) -> Result<(), AppError> {
    let status =
        quorate_pki::ensure(data, &config.certificate_names(), CaSource::Received(bundle), EtcdState::Stopped)?;
    for expiry in status.expiries {
        data.set_certificate_modes(&data.certificate(expiry.name))?;
    }
    Ok(quorate_pki::token::ensure(data, config.token.as_ref())?)
}

/// Stores the CAs in `data` in etcd, unless another host has stored CAs there since `revision`.
pub(super) async fn publish(
    writer: &mut EtcdClient,
    data: &DataDir,
    cluster_id: &str,
    revision: i64,
) -> Result<(), AppError> {
    let key = RecordKey::of(&CaBundle::load(data)?)?;
    let record = BootstrapRecord::new(cluster_id.to_owned(), 1, SealedCaBundle::of_data(data)?, &key)?;
    let mut record = record.with_strength_of(&quorate_pki::token::load(data)?);
    record.uploads_archive = true;
    if writer.keep_one_key(BOOTSTRAP_KEY_PREFIX, &record.key(), Some(&record.encode()?), revision).await? {
        return Ok(());
    }
    Err(AdoptionRefusal::new("another host has just stored its CAs in this cluster", "run this command again").into())
}
