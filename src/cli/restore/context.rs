//! The arguments, the configuration and the findings that every method of `quorate restore` works with.

use quorate_api::recovery::{BackupAccess, RecoveryAssessment};
use quorate_base::error::{AppError, ErrorReport};
use quorate_config::{Config, RawOptions};
use quorate_plan::restore::method::{MethodRefusal, RestoreMethod};

use super::args::RestoreArgs;
use super::source::RequestedData;
use crate::cli::recovery_host::RecoveryHost;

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

    /// Returns the servers that do not take part in `method`.
    pub(super) fn excluded(&self, method: RestoreMethod) -> Vec<String> {
        let mut nodes = [method.abandoned(&self.found.situation), self.args.exclude.as_slice()].concat();
        nodes.sort();
        nodes.dedup();
        nodes
    }
}
