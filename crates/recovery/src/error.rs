//! The errors of a reset, restore or undo, including the state in which each failure leaves the data.

use std::path::PathBuf;

use quorate_base::error::{AdvisedAction, AppExitCode, Diagnostic, ErrorCode, ErrorReport};
use quorate_base::host::disk::du_command;
use quorate_base::shell;
use quorate_base::text::format_bytes;
use quorate_boltdb::membership::MembershipError;
use quorate_plan::command::{CliInvocation, listed};
use quorate_plan::start::KnownSnapshot;

/// The reason why a reset, restore, migration or undo failed.
#[derive(Debug, thiserror::Error)]
pub enum ResetError {
    /// There is no data to reset.
    #[error("there is no etcd data in {}; nothing to reset", etcd.display())]
    NoData {
        etcd: PathBuf,
        /// The options to repeat in the suggested commands.
        invocation: Box<CliInvocation>,
        /// This server's newest snapshot.
        newest: Option<Box<KnownSnapshot>>,
        /// The other nodes that also had the data.
        others: Vec<String>,
    },
    /// The database exists, but its WAL does not.
    #[error("{} contains etcd data, but its write-ahead log is missing", .0.display())]
    MissingWal(PathBuf),
    /// There is no retired data for an undo to return to.
    #[error("there is no earlier data to return to: {} has no etcd-old-… directory that contains a database", .0.display())]
    NoEarlierData(PathBuf),
    /// The retired data that was named for an undo does not exist.
    #[error("no old data with a database matches {wanted} in {}", dir.display())]
    UnknownData {
        wanted: String,
        dir: PathBuf,
        /// The command that returns to each existing retired directory, newest first.
        commands: Vec<String>,
    },
    #[error("the new data needs {}, but only {} is free in {}", format_bytes(*needed), format_bytes(*free), dir.display())]
    Space { needed: u64, free: u64, dir: PathBuf },
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// The operation failed before it changed anything.
    #[error("the {act} failed, and nothing was changed")]
    Untouched {
        act: &'static str,
        #[source]
        why: ErrorReport,
    },
    /// The operation failed, and the previous data is back in place.
    #[error("the {act} failed and was rolled back, so any previous data is in place")]
    RolledBack {
        act: &'static str,
        #[source]
        why: ErrorReport,
    },
    /// The operation failed, and so did the rollback. The next start recovers from the journal.
    #[error("the {act} failed, and the rollback also failed: {why}")]
    NotRolledBack {
        act: &'static str,
        why: String,
        #[source]
        source: ErrorReport,
    },
    /// The verified data is in place, but the commit failed. The next start finishes it.
    #[error("the {act} completed and the verified data is in place, but the result could not be recorded")]
    NotRecorded {
        act: &'static str,
        #[source]
        source: ErrorReport,
    },
}

impl Diagnostic for ResetError {
    fn code(&self) -> ErrorCode {
        match self {
            Self::NoData { .. } => ErrorCode::NoEtcdData,
            Self::MissingWal(_) => ErrorCode::DataIncomplete,
            Self::NoEarlierData(_) | Self::UnknownData { .. } => ErrorCode::NoEarlierData,
            Self::Space { .. } => ErrorCode::NoSpace,
            Self::Membership(_) => ErrorCode::InvalidMembership,
            Self::Untouched { why, .. } => why.code,
            Self::RolledBack { .. } => ErrorCode::ResetRolledBack,
            Self::NotRolledBack { .. } => ErrorCode::ResetNotRolledBack,
            Self::NotRecorded { .. } => ErrorCode::ResetNotRecorded,
        }
    }

    fn exit(&self) -> AppExitCode {
        match self {
            // Another program has replaced the data, so a retry would not help.
            Self::RolledBack { why, .. }
            | Self::NotRolledBack { source: why, .. }
            | Self::NotRecorded { source: why, .. }
                if why.exit() == AppExitCode::Refused =>
            {
                AppExitCode::Refused
            }
            Self::Untouched { why, .. } => why.exit(),
            _ => self.code().exit(),
        }
    }

    fn actions(&self) -> Vec<AdvisedAction> {
        match self {
            Self::NoData { others, invocation, newest: Some(newest), .. } if others.is_empty() => {
                vec![newest.restore_action(invocation)]
            }
            Self::Untouched { why, .. } | Self::RolledBack { why, .. } => why.actions(),
            _ => Vec::new(),
        }
    }

    fn next_step(&self) -> Option<String> {
        Some(match self {
            Self::NoData { others, .. } if !others.is_empty() => format!(
                "check that the data disk is mounted. If the data is lost, start {} and this server, which then \
                 fetches the data from the cluster: systemctl start quorate-server. If no server has the data, \
                 find a snapshot to restore: quorate etcd-snapshot ls",
                listed(&others.iter().map(String::as_str).collect::<Vec<_>>())
            ),
            Self::NoData { invocation, newest: Some(newest), .. } => format!(
                "check that the data disk is mounted. If the data is lost, the newest snapshot is {newest}. Restore \
                 it: {}",
                newest.restore_action(invocation)
            ),
            Self::NoData { invocation, newest: None, .. } => format!(
                "check that the data disk is mounted. No snapshot of this server was found, so if the data is lost, \
                 restore a snapshot from elsewhere: {}",
                invocation.restore("PATH")
            ),
            Self::MissingWal(etcd) => format!(
                "restore the newest snapshot (see quorate etcd-snapshot ls), or restore the remaining database \
                 without its write-ahead log by using these options: \
                 --cluster-reset-restore-path={}/member/snap/db --skip-hash-check",
                shell::quote_path(etcd)
            ),
            Self::UnknownData { commands, .. } if !commands.is_empty() => {
                format!("choose from the existing old data: {}", commands.join("; or: "))
            }
            Self::NoEarlierData(_) | Self::UnknownData { .. } => {
                "list the snapshots that you can restore instead: quorate etcd-snapshot ls".into()
            }
            Self::Space { needed, free, dir } => format!(
                "free up at least {} more, because any temporary copy of the backup takes space too. Check what is \
                 using the space: {}",
                format_bytes(needed.saturating_sub(*free)),
                du_command(dir)
            ),
            Self::Membership(_) => return None,
            Self::Untouched { why, .. } => return why.next_step(),
            Self::RolledBack { why, .. } if why.code == ErrorCode::Cancelled => "run the same command again".into(),
            Self::RolledBack { why, .. } => {
                return why.next_step().or_else(|| Some("fix the cause above, then run the same command again".into()));
            }
            Self::NotRolledBack { source, .. } | Self::NotRecorded { source, .. }
                if source.exit() == AppExitCode::Refused =>
            {
                return source.next_step();
            }
            Self::NotRolledBack { .. } | Self::NotRecorded { .. } => {
                "fix the cause above, then start the server without the reset flags. It uses its journal to finish \
                 the operation or roll it back"
                    .into()
            }
        })
    }
}
