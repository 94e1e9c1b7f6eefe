//! Decides which CAs and token a cluster uses after a reset or restore, and prepares them.
//!
//! The decision is made by `quorate_plan::restore::decide_identity` before anything changes. CAs from a snapshot are
//! staged separately, and replace this server's CAs only when the operation is committed, so a rollback has nothing to
//! undo. The previous CAs are kept in `tls/etcd-old-…`.
//!
//! A restore never goes back to older CAs: it uses the newest CAs in the snapshot's history that the token opens.
//!
//! CAs that a restore has created are marked until the server has served with them. Until then, another restore treats
//! the server as having none, so that a forgotten token can still be supplied.
//!
//! A new server that restores into a shared database treats the CAs in that database as its own, so it reaches the same
//! decision as the database's other servers would.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use quorate_base::datadir::DataDir;
use quorate_base::durable::{PRIVATE_DIR_MODE, PRIVATE_FILE_MODE, PathContext as _};
use quorate_base::error::{AppError, diagnostic};
use quorate_base::job::blocking;
use quorate_base::secret::Secret;
use quorate_base::{clock, durable, faults};
use quorate_etcd::cluster::record_file;
use quorate_etcd::data_state::has_data;
use quorate_pki::seal::SealedCaBundle;
use quorate_pki::{CaBundle, CaSource, PkiError};
use quorate_plan::renewal::EtcdState;
use quorate_plan::restore;
use quorate_plan::restore::intent::RestoreObstacle;
use quorate_plan::restore::{GivenToken, IdentityDecision, LocalCas, SealedCas};
use quorate_snapshot::catalog::served;
use quorate_snapshot::protection::keyring::BackupKeys;

use crate::ca_recovery;
use crate::database_cas::DatabaseCas;
use crate::journal::OperationKind;
use crate::operation::RecoveryOperation;
use crate::report::RecoveryReport;
use crate::source::SourceSnapshot;
use crate::swap::{discard_staged_identity, staged_identity, staged_token};

/// The token that the operator gave does not open any of the snapshot's seals.
#[derive(Debug, thiserror::Error)]
#[error(
    "the given token cannot decrypt the CAs in the snapshot, because the cluster had a different token at that \
     time"
)]
struct SealTokenMismatch {
    is_own_kept: bool,
}

diagnostic! { SealTokenMismatch {
    Self { is_own_kept, .. } => WrongToken(
        "use the cluster's newest token, or else the token that it had when the snapshot was taken. To restore the \
         data with {} instead, omit the token or add --new-identity",
        if *is_own_kept { "this server's CAs" } else { "new CAs" }
    ),
}}

#[derive(Debug, thiserror::Error)]
#[error("a CA in the backup expired on {0}")]
struct SealedCaExpired(String);

diagnostic!(SealedCaExpired => CaExpired(
    "add --new-identity to restore the data without those CAs. The clients and the other servers then need this \
     server's certificates and token"
));

/// The warning for a restore with a token that the cluster has since replaced.
const OUTDATED_TOKEN_NOTE: &str = "this cluster's newest backups are signed with another token, so the given token and \
    the CAs that it opens may have been revoked. To keep them revoked, restore with the newest token instead";

const REPLACED_TOKEN_NOTE: &str = "the given token replaces this server's own token, and an undo does not bring that \
    token back. To keep it, as on a staging cluster, restore an exported file without a token";

/// The decision about which CAs and token to use after the operation.
#[derive(Debug)]
pub(crate) struct CaSelection {
    /// The CAs from the snapshot or the shared database and the password that opened them, or `None` if this server's
    /// CAs or new CAs are used.
    sealed: Option<(CaBundle, Secret)>,
    /// The CAs in the snapshot, even if they are not used.
    pub of_snapshot: Option<CaBundle>,
}

impl RecoveryOperation<'_> {
    /// Decides which CAs to use, and explains the decision in `report`. `snapshot` is the snapshot being restored, if
    /// any. It changes nothing on disk.
    pub(crate) async fn decide_identity(
        &self,
        snapshot: Option<&Arc<SourceSnapshot>>,
        report: &mut RecoveryReport,
    ) -> Result<CaSelection, AppError> {
        if self.options.keeps_identity {
            return Ok(CaSelection { sealed: None, of_snapshot: None });
        }

        let data = self.data;
        let given = quorate_pki::token::given_or_successor(data, self.config.token.as_ref())?;
        let given_password = given.as_ref().map(quorate_pki::token::password_in).transpose()?;
        let (local, local_password) = match &self.database_cas {
            DatabaseCas::Opened { password, made, .. } => (LocalCas::Valid { made: *made }, Some(password.clone())),
            DatabaseCas::NotNeeded | DatabaseCas::Unavailable => {
                (self.own_cas().await?, quorate_pki::token::load(data).ok())
            }
        };
        // Nothing depends yet on the CAs and the token that an earlier restore had to create.
        let is_provisional = snapshot.is_some()
            && !matches!(self.database_cas, DatabaseCas::Opened { .. })
            && data.unserved_cas().exists();

        let mut sealed = SealedCas::Missing;
        let mut opened = None;
        let mut is_later = false;
        if let Some(snapshot) = snapshot
            && (!self.options.new_identity || self.options.intent.stops_at(RestoreObstacle::SecondCluster))
        {
            let own = self.seals(snapshot).await?;
            sealed = if own.is_empty() { sealed } else { SealedCas::Closed };
            // The snapshot's own CAs may have been revoked since, so the newest CAs in its history come first.
            for seal in self.provenance.later.seals.iter().chain(&own) {
                let is_other = !own.iter().any(|one| one.is_same(seal));
                let Some(password) = given_password.clone().or_else(|| local_password.clone()) else { continue };

                let seal = seal.clone();
                let tried = password.clone();
                match blocking(move || seal.open_with_former(&tried, &BackupKeys::load().former)).await? {
                    // `--new-identity` is the way past unusable CAs.
                    Ok(bundle) if self.options.new_identity && bundle.made(data, clock::now()).is_err() => {}
                    Ok(bundle) => {
                        sealed = SealedCas::Opened { made: creation_time(&bundle, data)? };
                        opened = Some((bundle, password));
                        is_later = is_other;
                        break;
                    }
                    Err(PkiError::SealClosed | PkiError::SealUnreadable | PkiError::KdfParameters) => {}
                    Err(_) if self.options.new_identity => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }

        let token = match (&given_password, &local_password) {
            (None, _) => GivenToken::Missing,
            (Some(given), Some(local)) if given == local => GivenToken::Local,
            (Some(_), _) => GivenToken::Other,
        };

        let of_snapshot = opened.as_ref().map(|(bundle, _)| bundle.clone());
        if self.options.new_identity {
            // The seal was only opened to ask the other servers.
            sealed = SealedCas::Missing;
            opened = None;
        }

        let has_database_cas = matches!(self.database_cas, DatabaseCas::Opened { .. });
        let gives_way = opened.is_some() && !has_database_cas && self.is_new_to_backup(snapshot).await?;
        // This server's own token is no more than a missing token, but must not become a wrong token.
        let token = if is_provisional && token == GivenToken::Local { GivenToken::Missing } else { token };
        let local = if gives_way || is_provisional { LocalCas::Missing } else { local };
        let decision = restore::decide_identity(local, sealed, token, self.options.new_identity);

        if let (IdentityDecision::Local, DatabaseCas::Opened { bundle, password, .. }) = (decision, &self.database_cas)
        {
            let is_other = opened.is_some_and(|(theirs, _)| theirs.server.key != bundle.server.key);
            report.notes.push(database_cas_note(is_other));
            return Ok(CaSelection { sealed: Some((CaBundle::clone(bundle), password.clone())), of_snapshot });
        }

        if token == GivenToken::Other && local_password.is_some() && !is_provisional {
            report.notes.push(REPLACED_TOKEN_NOTE.into());
        }

        let lacks_token = sealed == SealedCas::Closed && given_password.is_none();
        match decision {
            IdentityDecision::Refused => {
                return Err(SealTokenMismatch { is_own_kept: matches!(local, LocalCas::Valid { .. }) }.into());
            }
            IdentityDecision::Sealed if self.provenance.later.has_newer_token => {
                report.notes.push(OUTDATED_TOKEN_NOTE.into());
            }
            IdentityDecision::Sealed => report.notes.push(snapshot_cas_note(data, local_cas(data), is_later)),
            IdentityDecision::Local => {
                report.notes.extend(local_cas_note(sealed, opened.as_ref(), data));
                // No client has used the CAs of an unused server either, so a repeat with the token may replace them.
                report.lacked_token = lacks_token && self.options.replaces_unused;
            }
            IdentityDecision::New => {
                if !self.is_first_import() {
                    let act = report.kind.map_or("restore", OperationKind::word);
                    let act = if self.options.action.is_import() { "import" } else { act };
                    let is_planned = self.options.dry_run;
                    report.notes.push(if is_planned {
                        planned_new_cas_note(act, sealed, has_data(data) && report.members_before > 1)
                    } else {
                        new_cas_note(data, sealed, is_provisional)
                    });
                }
                report.has_new_cas = true;
                report.lacked_token = lacks_token;
            }
        }

        let selected = if decision == IdentityDecision::Sealed { opened } else { None };
        Ok(CaSelection { sealed: selected, of_snapshot })
    }

    /// Returns the state of this server's CAs. A dry run has not recovered missing CAs, so it checks whether the real
    /// run will.
    async fn own_cas(&self) -> Result<LocalCas, AppError> {
        let found = local_cas(self.data);
        if !self.options.dry_run || found != LocalCas::Missing || !has_data(self.data) {
            return Ok(found);
        }
        let recoverable = ca_recovery::own_sealed_cas(self.config, self.data).await?;
        let made = recoverable.and_then(|bundle| bundle.made(self.data, clock::now()).ok());
        Ok(made.map_or(found, |made| LocalCas::Valid { made: clock::unix_seconds(made) }))
    }

    /// Checks whether the backup is from another cluster, and nothing depends on this server's CAs because they are
    /// unused or the operator has moved them away.
    async fn is_new_to_backup(&self, snapshot: Option<&Arc<SourceSnapshot>>) -> Result<bool, AppError> {
        let Some(snapshot) = snapshot else { return Ok(false) };
        if !self.options.lacked_cas && !self.options.replaces_unused {
            return Ok(false);
        }

        let Some(record) = record_file::load(self.data)? else { return Ok(false) };
        let mut cluster_id = self.provenance.point.as_ref().map(|point| point.timeline.cluster_id.clone());
        if cluster_id.is_none() {
            cluster_id = snapshot.values().await?.cluster_id();
        }
        // A member of a larger cluster has to keep the CAs of its peers.
        let is_foreign = |id: String| id != record.cluster_id && !served::load(self.data).clusters.contains(&id);
        Ok(record.member_count() <= 1 && cluster_id.map_or(self.options.replaces_unused, is_foreign))
    }

    /// Returns whether this is an import that creates the first cluster, so that no client or server has earlier CAs.
    fn is_first_import(&self) -> bool {
        self.options.action.is_import()
            && matches!(self.database_cas, DatabaseCas::NotNeeded)
            && !has_data(self.data)
            && !self.data.cluster().exists()
    }

    /// Returns the seal from the snapshot's manifest or, if there is none, the seals stored in the snapshot's keys.
    async fn seals(&self, snapshot: &Arc<SourceSnapshot>) -> Result<Vec<SealedCaBundle>, AppError> {
        if let Some(seal) = &self.seal {
            return Ok(vec![seal.clone()]);
        }
        Ok(snapshot.values().await?.seals())
    }

    /// Stages the CAs and the token for the commit. If the server has none yet and the snapshot does not provide them,
    /// they are created directly in their final place.
    pub(crate) async fn stage_identity(
        &self,
        identity: CaSelection,
        report: &mut RecoveryReport,
    ) -> Result<(), AppError> {
        if self.options.keeps_identity {
            return Ok(());
        }

        let data = self.data.clone();
        let names = self.config.certificate_names();
        let token = if let Some((bundle, password)) = identity.sealed {
            let staged = staged_identity(self.data);
            let configured = self.config.token.clone();
            blocking(move || {
                faults::point("restore::identity").on("prepare the CAs in", &data.restore())?;
                discard_staged_identity(&data)?;
                durable::create_dir(staged.root(), PRIVATE_DIR_MODE)?;
                staged.prepare_for_lock()?;
                staged.prepare()?;
                quorate_pki::ensure(&staged, &names, CaSource::Received(&bundle), EtcdState::Stopped)?;

                if let Some(configured) = &configured {
                    quorate_pki::token::accept_hash_after_restore(&staged, configured)?;
                }
                Ok::<_, AppError>(Some(quorate_pki::token::with_hash(&staged, &password)?))
            })
            .await??
        } else {
            if report.has_new_cas || report.lacked_token {
                durable::write_file(&data.unserved_cas(), b"", PRIVATE_FILE_MODE)?;
            }
            blocking(move || quorate_pki::ensure(&data, &names, CaSource::Create, EtcdState::Stopped)).await??;

            if let Some(given) = quorate_pki::token::given_or_successor(self.data, self.config.token.as_ref())? {
                let (token, is_of_another) = quorate_pki::token::given_or_new(self.data, &given)?;
                if is_of_another {
                    quorate_pki::token::accept_hash_after_restore(self.data, &given)?;
                    report.notes.push(
                        "the given token refers to a different CA, so its password was kept and combined with the \
                         hash of this server's CA"
                            .into(),
                    );
                }
                Some(token)
            } else {
                quorate_pki::token::ensure(self.data, None)?;
                None
            }
        };

        if let Some(token) = token {
            let text = format!("{}\n", token.reveal());
            durable::write_file(&staged_token(self.data), text.as_bytes(), PRIVATE_FILE_MODE)?;
        }
        Ok(())
    }
}

/// Returns when the sealed CAs were created, or 0 if this server has already had them. An imported CA may have been
/// created before the CA that it has replaced.
fn creation_time(sealed: &CaBundle, data: &DataDir) -> Result<u64, AppError> {
    if quorate_pki::token::has_had_authority(data, &sealed.server.certificate).unwrap_or(false) {
        return Ok(0);
    }

    match sealed.made(data, clock::now()) {
        Ok(made) => Ok(clock::unix_seconds(made)),
        Err(PkiError::CaExpired { expired, .. }) => Err(SealedCaExpired(expired).into()),
        Err(error) => Err(error.into()),
    }
}

/// Determines whether this server's CAs are missing, unusable or valid.
pub(crate) fn local_cas(data: &DataDir) -> LocalCas {
    let is_there = |name: &str| data.certificate(name).certificate.exists();
    if !is_there("server-ca") && !is_there("peer-ca") {
        return LocalCas::Missing;
    }
    let made = CaBundle::load(data).and_then(|bundle| bundle.made(data, clock::now()));
    made.map_or(LocalCas::Unusable, |made: SystemTime| LocalCas::Valid { made: clock::unix_seconds(made) })
}

/// Returns the message for a restore that uses the snapshot's CAs, or those of a later snapshot if `is_later` is true.
fn snapshot_cas_note(data: &DataDir, local: LocalCas, is_later: bool) -> String {
    let (source, which) = if is_later { ("a later snapshot", "newest") } else { ("the snapshot", "existing") };
    let before = match local {
        LocalCas::Missing => String::new(),
        _ => format!(". This server's previous CAs are kept in {}-old-…", data.tls().display()),
    };
    format!("the cluster's CAs come from {source}, so the {which} client certificates and token remain valid{before}")
}

/// Returns the message for a restore that uses the shared database's CAs. `is_other` is true if the snapshot has
/// different CAs.
fn database_cas_note(is_other: bool) -> String {
    let advice = if is_other {
        ". The snapshot has different CAs. To use those CAs instead, restore it into an empty database"
    } else {
        ""
    };
    format!("the cluster keeps the CAs in the shared database, so its certificates and token remain valid{advice}")
}

/// Returns the message for a restore that keeps this server's CAs, if the snapshot may have different CAs.
fn local_cas_note(sealed: SealedCas, opened: Option<&(CaBundle, Secret)>, data: &DataDir) -> Option<String> {
    let is_other =
        opened.is_some_and(|(theirs, _)| CaBundle::load(data).is_ok_and(|ours| ours.server.key != theirs.server.key));
    match sealed {
        SealedCas::Closed => Some(
            "the CAs in the snapshot are sealed with a different token, so this server's CAs are used. If the \
             snapshot is from another cluster, that cluster's clients need new certificates"
                .into(),
        ),
        SealedCas::Opened { .. } if is_other => Some(format!(
            "this server keeps its CAs, which differ from the CAs in the snapshot. To use the snapshot's CAs, run: mv \
             {0} {0}-old. Then restore the snapshot with its token",
            data.tls().display()
        )),
        _ => None,
    }
}

/// Returns a warning if the snapshot's cluster had different CAs from those that this server keeps, because that
/// cluster's clients then need new certificates.
///
/// Returns `None` if the CAs are the same or the token does not open the seal. It blocks briefly to derive the key.
pub fn different_cas_warning(data: &DataDir, seal: &SealedCaBundle) -> Option<String> {
    let password = quorate_pki::token::load(data).ok()?;
    let theirs = seal.open(password.reveal()).ok()?;
    let ours = CaBundle::load(data).ok()?;
    (theirs.server.key != ours.server.key).then(|| {
        "the snapshot is from a cluster with different CAs. This cluster keeps its own CAs, so clients need \
         certificates from this cluster (see quorate env). To keep the existing client certificates instead, \
         restore the snapshot on one new server with `quorate restore NAME`, and join \
         the other servers to it"
            .into()
    })
}

/// Returns the message for a dry run of a restore that would create new CAs.
fn planned_new_cas_note(act: &str, sealed: SealedCas, has_other_servers: bool) -> String {
    // Only the real run asks the other servers for their CAs.
    let unless = if has_other_servers { ", unless another server provides the CAs" } else { "" };
    let advice = match sealed {
        SealedCas::Closed => ". To keep the CAs in the snapshot, set token or token-file to the old cluster's token",
        _ => "",
    };
    format!(
        "this server has no certificates, so the {act} would create new CAs, and every client would need a new \
         certificate{unless}{advice}"
    )
}

/// Returns the message for a server that had to create new CAs.
fn new_cas_note(data: &DataDir, sealed: SealedCas, is_provisional: bool) -> String {
    let what = if is_provisional {
        "this server keeps the new CAs that an earlier restore has created"
    } else {
        "this server had no certificates, so it created new CAs"
    };
    let why = match sealed {
        SealedCas::Closed => "no token could decrypt the CAs in the snapshot",
        _ => "no usable CAs were available",
    };
    let tls: PathBuf = data.tls();
    format!(
        "{what} ({why}). Clients need the new certificates in {} (server-ca.crt, client.crt, client.key), and the \
         other servers must rejoin with this server's token (see quorate token show)",
        tls.display()
    )
}
