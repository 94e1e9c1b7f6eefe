//! The errors of the local SQLite file, and their classification.

use std::path::PathBuf;

use quorate_base::durable::WriteError;
use quorate_base::error::diagnostic;
use quorate_base::host::disk;
use rusqlite::ErrorCode;

use crate::wal_integrity::check::WalMismatch;

/// A failure to open, read or write the local SQLite file.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("cannot {act} {}", path.display())]
    Sqlite { act: &'static str, path: PathBuf, source: rusqlite::Error },
    #[error("another server is already using {}", .0.display())]
    InUse(PathBuf),
    #[error("{} is on {file_system}, where SQLite can lose data", path.display())]
    Network { path: PathBuf, file_system: &'static str },
    #[error("{} is not a quorate database, or was written by a newer version of quorate", .0.display())]
    Foreign(PathBuf),
    #[error("{} was deleted or replaced while it was in use", .0.display())]
    Replaced(PathBuf),
    #[error("there is no database in {}", .0.display())]
    Missing(PathBuf),
    #[error("refusing to serve the data in {}, because it would revert to an older state: {mismatch}", member.display())]
    Log { member: PathBuf, mismatch: WalMismatch },
    #[error(transparent)]
    Write(#[from] WriteError),
}

diagnostic! { StoreError [Write] {
    Self::InUse(_) => EtcdDataInUse("find the other server with fuser -v, and stop it first"),
    Self::Network { .. } => UntrustedPath("set data-dir to a directory on a local disk"),
    Self::Foreign(_) => DataUnreadable("run the version of quorate that wrote the file, or restore a snapshot"),
    Self::Replaced(_) => DatabaseMissing("save a snapshot before you stop the server: quorate etcd-snapshot save"),
    Self::Missing(_) => DatabaseMissing("restore a snapshot"),
    Self::Log { .. } => SqliteWalMismatch(
        "restore the newest backup: quorate restore @latest. \
         Alternatively, accept the older state and bump the revision: quorate server --cluster-reset. Both \
         commands keep the current files"
    ),
    error if error.is_full() => NoSpace("free up space on the disk that holds the data directory"),
    error if error.is_read_only() => DiskReadOnly(
        "check the kernel log (dmesg) for the cause, repair the file system, and mount it again"
    ),
    error if error.is_damaged() => DatabaseDamaged(
        "restore the newest backup: quorate restore @latest"
    ),
    Self::Sqlite { .. } => WriteFailed("check the kernel log (dmesg) for disk errors"),
}}

impl StoreError {
    fn sqlite_code(&self) -> Option<ErrorCode> {
        match self {
            Self::Sqlite { source, .. } => source.sqlite_error_code(),
            _ => None,
        }
    }

    /// Checks whether the disk is full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.sqlite_code() == Some(ErrorCode::DiskFull)
    }

    /// Checks whether the database was opened read-only, or the file system is read-only, as it is after the kernel has
    /// found an error in it.
    fn is_read_only(&self) -> bool {
        let Self::Sqlite { path, .. } = self else { return false };
        self.sqlite_code() == Some(ErrorCode::ReadOnly)
            || path.parent().is_some_and(|dir| disk::disk_usage(dir).is_ok_and(|usage| usage.is_read_only))
    }

    /// Checks whether the database is corrupt, or its write-ahead log has lost commits.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        matches!(self, Self::Log { .. })
            || matches!(self.sqlite_code(), Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase))
    }

    /// Checks whether a restart would fail in the same way.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        matches!(self, Self::Network { .. } | Self::Foreign(_) | Self::Missing(_)) || self.is_damaged()
    }

    /// Checks whether the next write may succeed and nothing is known to be lost. After any other failure, the process
    /// must restart to find out what is on disk.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        self.is_full()
            || matches!(
                self.sqlite_code(),
                Some(ErrorCode::ReadOnly | ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked)
            )
    }
}
