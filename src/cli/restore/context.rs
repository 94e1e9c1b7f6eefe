//! The arguments, the configuration and the findings that every method of `quorate restore` works with.

use quorate_api::recovery::{BackupAccess, RecoveryAssessment};
use quorate_base::error::{AppError, ErrorReport, diagnostic};
use quorate_config::{Config, RawOptions};
use quorate_plan::restore::method::{MethodRefusal, RestoreMethod, ServerActivity};
use quorate_plan::restore::survivors::BackupPosition;
use quorate_recovery::survivors::{self, NewestBackup};

use super::args::RestoreArgs;
use super::source::RequestedData;
use crate::cli::recovery_host::RecoveryHost;
use crate::cli::request::block_on;

#[derive(Debug, thiserror::Error)]
#[error("this server's own data, at revision {revision}, is newer than the backups; nothing was changed")]
struct OwnDataIsNewer {
    revision: i64,
    keep: String,
    discard: String,
}

diagnostic! { OwnDataIsNewer {
    Self { keep, discard, .. } => NewerDataElsewhere("to keep it, run: {keep}. To discard it, name the backup: {discard}"),
}}

/// Everything that is known once the method has been chosen.
pub(super) struct RestoreContext<'a> {
    pub args: &'a RestoreArgs,
    /// The flags and the environment, including the bucket that SOURCE names.
    pub given: RawOptions,
    pub config: Config,
    pub host: RecoveryHost,
    pub access: BackupAccess,
    pub found: RecoveryAssessment,
    pub data: RequestedData,
}

impl RestoreContext<'_> {
    /// Returns the name of the backup to restore.
    pub(super) fn backup(&self) -> Result<String, AppError> {
        if let RequestedData::Named(name) = &self.data {
            return Ok(name.clone());
        }
        let (newest, failure) = (self.found.newest.clone(), self.found.backups_failure.clone());
        if failure.is_some() {
            // The advice below names a backup, which would skip this check.
            self.check_survivors(None)?;
        }
        match (newest, failure) {
            (Some(newest), None) => Ok(newest),
            // There may be newer backups, so only the operator can choose this backup.
            (Some(newest), Some(failure)) => {
                let local =
                    format!("To use the newest backup that is available: {}", self.config.invocation.restore(&newest));
                let next = Some(failure.next.as_ref().map_or(local.clone(), |next| format!("{next}. {local}")));
                Err(ErrorReport { next, ..failure }.into())
            }
            (None, failure) => Err(failure.map_or_else(|| MethodRefusal::Serving.into(), Into::into)),
        }
    }

    /// Checks whether quorate chooses the data for the real cluster, so that it must not pass over a surviving server.
    pub(super) const fn wants_newest(&self) -> bool {
        matches!(self.data, RequestedData::Newest | RequestedData::NewestBackup) && !self.args.copy
    }

    /// Checks whether quorate chooses the data after an outage of servers that store it themselves.
    fn is_recovery(&self) -> bool {
        let situation = &self.found.situation;
        self.wants_newest()
            && situation.activity != ServerActivity::Serving
            && situation.database.is_none()
            && !situation.is_external
    }

    /// Fails if a server that this server knows has at least the newest backup of the cluster `cluster_id`. Returns
    /// notes for the plan. An offline restore makes this check itself, and also asks the servers in the backup.
    pub(super) fn check_survivors(&self, cluster_id: Option<&str>) -> Result<Vec<String>, AppError> {
        if !self.is_recovery() {
            return Ok(Vec::new());
        }
        let position = BackupPosition { cluster_id, revision: self.found.newest_revision };
        block_on(survivors::check(
            &self.config,
            NewestBackup { position, cas: None, servers: &[] },
            &self.args.exclude,
        ))?
    }

    /// Fails if the newest backup lacks revisions of this server's intact data.
    pub(super) fn check_own_data(&self, lost_revisions: Option<i64>) -> Result<(), AppError> {
        if !self.is_recovery() || self.found.situation.has_newer_backup || lost_revisions.unwrap_or(0) == 0 {
            return Ok(());
        }
        let (invocation, revision) = (&self.config.invocation, self.found.revision);
        Err(OwnDataIsNewer { revision, keep: invocation.recover(), discard: invocation.restore(&self.backup()?) }
            .into())
    }

    /// Returns the servers that do not take part in `method`.
    pub(super) fn excluded(&self, method: RestoreMethod) -> Vec<String> {
        let mut nodes = [method.abandoned(&self.found.situation), self.args.exclude.as_slice()].concat();
        nodes.sort();
        nodes.dedup();
        nodes
    }
}
