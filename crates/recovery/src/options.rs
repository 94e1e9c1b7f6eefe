//! Selects a recovery operation, and lists the options that change what it checks and keeps.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_api::recovery::{RecoverRequest, RequestedRecovery};
use quorate_base::clock;
use quorate_config::Datastore;
use quorate_plan::restore::intent::RestoreIntent;
use quorate_snapshot::fetch::FetchedBackup;
use quorate_sql::kine::KineSource;

use crate::source::SnapshotInput;

/// How long the backup of a plan is kept for the restore. A later restore fetches it again.
const STAGED_BACKUP_TTL: Duration = Duration::from_secs(300);

/// What to do with the data of a server whose etcd is stopped.
#[derive(Clone, Debug, Default)]
pub enum RecoveryAction {
    /// Keep the data, and make this server the only member of a new cluster.
    #[default]
    Reset,
    /// Replace the data with a snapshot or a moment in the archive.
    Restore {
        /// A name or path, as `--cluster-reset-restore-path` accepts it.
        backup: String,
    },
    /// Return to the data from before a reset or restore.
    Undo {
        /// The name of a retired directory, or the ID of a restore of all servers. `None` selects the last operation.
        to: Option<String>,
    },
    /// Retire the data, so that this server can join the cluster that the other servers are running.
    Rejoin,
    /// Move the data to another datastore.
    Migrate { to: Datastore },
    /// Replace the data with the keys in a kine database.
    Import {
        source: KineSource,
        /// Import even if this server already has keys.
        replace: bool,
    },
}

impl RecoveryAction {
    pub(crate) fn is_import(&self) -> bool {
        matches!(self, Self::Import { .. })
    }

    pub(crate) fn is_undo(&self) -> bool {
        matches!(self, Self::Undo { .. })
    }

    /// Returns the retired data that an undo selects by name.
    pub(crate) fn undo_target(&self) -> Option<&str> {
        if let Self::Undo { to } = self { to.as_deref() } else { None }
    }
}

/// A recovery operation and its options.
#[derive(Clone, Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct RecoveryOptions {
    pub action: RecoveryAction,
    /// Only report what would be done.
    pub dry_run: bool,
    /// Accept a file without a trailer, such as a raw copy of `member/snap/db`.
    pub skip_hash: bool,
    /// Accept a snapshot that has no user keys.
    pub allow_empty: bool,
    /// Restore the snapshot's leases and the keys that are attached to them.
    pub keep_leases: bool,
    /// Do not take a snapshot of the data in use first.
    pub no_pre_restore_snapshot: bool,
    /// Ignore the CAs that are sealed in the snapshot.
    pub new_identity: bool,
    pub intent: RestoreIntent,
    /// Keep this server's CAs and token, regardless of what the snapshot contains.
    pub keeps_identity: bool,
    /// The servers whose data is no obstacle.
    pub excluded: Vec<String>,
    /// Roll back an undecided restore of all servers first, provided that it is still stalled.
    pub leaves_stalled_restore: bool,
    /// True if a restore treats this server as a new machine, because nothing has ever used its cluster.
    pub replaces_unused: bool,
    /// True if this server had no CAs before the operation recovered them from its data.
    pub lacked_cas: bool,
    pub caller: RecoveryProcess,
    /// Where a dry run leaves the backup that it has fetched, and where the real run looks for it.
    pub staged: StagedBackup,
}

/// Holds a backup between the plan and the restore. Its temporary files are deleted with the last clone.
#[derive(Clone, Debug, Default)]
pub struct StagedBackup(Arc<Mutex<Option<PlannedBackup>>>);

#[derive(Debug)]
struct PlannedBackup {
    location: String,
    since: Instant,
    /// This is dropped first, because NFS cannot remove a directory with an open file.
    input: SnapshotInput,
    backup: FetchedBackup,
}

impl StagedBackup {
    pub fn keep(&self, location: String, backup: FetchedBackup, input: SnapshotInput) {
        *self.0.lock() = Some(PlannedBackup { location, since: clock::monotonic(), input, backup });
    }

    /// Takes the backup if it came from `location`, and otherwise deletes it.
    #[must_use]
    pub fn take(&self, location: &str) -> Option<(FetchedBackup, SnapshotInput)> {
        self.0
            .lock()
            .take()
            .filter(|planned| planned.location == location)
            .map(|planned| (planned.backup, planned.input))
    }

    pub fn discard(&self) {
        *self.0.lock() = None;
    }

    /// Deletes the backup unless a restore takes it soon, because a server is not told if its plan is rejected.
    pub fn expire(&self) {
        let staged = Arc::downgrade(&self.0);
        tokio::spawn(async move {
            tokio::time::sleep(STAGED_BACKUP_TTL).await;
            let is_expired = |planned: &mut PlannedBackup| planned.since.elapsed() >= STAGED_BACKUP_TTL;
            tokio::task::spawn_blocking(move || staged.upgrade()?.lock().take_if(is_expired).map(drop));
        });
    }

    /// Returns the temporary directory that holds the backup.
    #[must_use]
    pub fn dir(&self) -> Option<PathBuf> {
        Some(self.0.lock().as_ref()?.backup.scratch.as_ref()?.path.clone())
    }
}

/// The process that runs an operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RecoveryProcess {
    #[default]
    Command,
    /// The server that uses the data directory. It holds the lock during a dry run, and stops etcd for a real run.
    Server,
}

impl RecoveryOptions {
    /// Returns the options for `request`, which must not be a request for a new cluster.
    #[must_use]
    pub fn of_request(request: &RecoverRequest, caller: RecoveryProcess) -> Self {
        Self {
            action: match &request.action {
                RequestedRecovery::Reset | RequestedRecovery::NewCluster => RecoveryAction::Reset,
                RequestedRecovery::Restore(backup) => RecoveryAction::Restore { backup: backup.clone() },
                RequestedRecovery::Undo(to) => RecoveryAction::Undo { to: to.clone() },
                RequestedRecovery::Rejoin => RecoveryAction::Rejoin,
            },
            dry_run: request.dry_run,
            skip_hash: request.skip_hash_check,
            allow_empty: request.allow_empty,
            keep_leases: request.keep_leases,
            no_pre_restore_snapshot: request.no_pre_restore_snapshot,
            new_identity: request.new_identity,
            intent: request.intent,
            keeps_identity: false,
            excluded: request.excluded.clone(),
            leaves_stalled_restore: request.leaves_stalled_restore,
            replaces_unused: request.replaces_unused,
            lacked_cas: false,
            caller,
            staged: StagedBackup::default(),
        }
    }

    /// Returns the command-line flags for the options that a suggested restore command must repeat. Each flag has a
    /// leading space.
    #[must_use]
    pub fn flags(&self) -> String {
        let flags = [
            (self.skip_hash, " --skip-hash-check"),
            (self.allow_empty, " --allow-empty"),
            (self.keep_leases, " --keep-leases"),
            (self.no_pre_restore_snapshot, " --no-pre-restore-snapshot"),
            (self.new_identity, " --new-identity"),
        ];
        flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).collect()
    }
}
