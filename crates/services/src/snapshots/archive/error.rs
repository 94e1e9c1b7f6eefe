//! The errors that several of the archive's loops report.

use quorate_base::error::diagnostic;

/// The reason why the watch was closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum WatchError {
    #[error("etcd has ended the watch, for example because a compaction overtook it")]
    Ended,
    #[error("the watch has stopped delivering changes")]
    Stalled,
    #[error("the watch delivered revision {found} instead of {expected}")]
    Skipped { expected: i64, found: i64 },
    #[error("etcd is changing faster than the archive can be written")]
    Overloaded,
}

diagnostic! { WatchError {
    Self::Overloaded => ArchiveBehind("move etcd-snapshot-dir to a faster disk, or set etcd-archive to false"),
    _ => ArchiveBehind,
}}

#[derive(Debug, thiserror::Error)]
#[error("cannot compare etcd's history with the archive in the bucket")]
pub(crate) struct NotCompared;

diagnostic!(NotCompared => ArchiveBehind("check that etcd is serving, and check the bucket: quorate etcd-snapshot s3-check"));
