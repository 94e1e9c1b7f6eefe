//! Remembers where a snapshot file came from, so that whatever finds it corrupt can record that in the right store.
//!
//! Retention, `latest` and the status rely on the recorded result. Every reader of a located snapshot therefore passes
//! its result through [`SnapshotSource::checked`].

use std::path::{Path, PathBuf};

use futures_util::future::BoxFuture;
use quorate_base::error::{AppError, ErrorCode};
use quorate_base::job::blocking;

use crate::store::remote::RemoteSnapshot;
use crate::trailer::FileHashes;
use crate::verification_record;

/// The origin of a snapshot file that is being read.
#[derive(Debug)]
pub enum SnapshotSource {
    /// A file on this node. `snapshot_dir` is the configured directory, which need not contain the file.
    File { path: PathBuf, snapshot_dir: PathBuf },
    /// The download at `path` of an object in a bucket.
    Download { path: PathBuf, object: Box<RemoteSnapshot> },
    /// A temporary file that no store of this node lists, such as an export of replaced data.
    Unlisted,
}

impl SnapshotSource {
    #[must_use]
    pub fn file(path: &Path, snapshot_dir: &Path) -> Self {
        Self::File { path: path.to_path_buf(), snapshot_dir: snapshot_dir.to_path_buf() }
    }

    /// Returns the file's hashes, if its download has computed them.
    #[must_use]
    pub fn hashes(&self) -> Option<FileHashes> {
        if let Self::Download { object, .. } = self { object.hashes.get().copied() } else { None }
    }

    /// Returns `result` unchanged. If it is an error that suggests damage, first verifies the snapshot and records it
    /// as corrupt if it is. A drill that finds other contents than were saved is proof enough.
    pub async fn checked<T>(&self, result: Result<T, AppError>) -> Result<T, AppError> {
        if result.as_ref().is_err_and(suggests_damage) {
            self.record_if_corrupt().await;
        }
        let mismatch = result.as_ref().err().filter(|failure| failure.code() == ErrorCode::DrillFailed);
        if let Some(finding) = mismatch.map(|failure| failure.to_report().message) {
            self.record_finding(finding).await;
        }
        result
    }

    fn record_finding(&self, finding: String) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            match self {
                Self::File { path, .. } => {
                    let path = path.clone();
                    let _ = blocking(move || verification_record::record_finding(&path, finding)).await;
                }
                Self::Download { object, .. } => Box::pin(object.record_corrupt(Some(finding))).await,
                Self::Unlisted => {}
            }
        })
    }

    /// Verifies the snapshot, and records the result if it is corrupt.
    pub fn record_if_corrupt(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            match self {
                Self::File { path, snapshot_dir } => {
                    let path = path.clone();
                    let snapshot_dir = snapshot_dir.clone();
                    // The caller is about to report its own error, which matters more than a worker that panicked.
                    let _ = blocking(move || verification_record::record_if_corrupt(&path, &snapshot_dir)).await;
                }
                Self::Download { path, object } => Box::pin(object.record_if_download_is_corrupt(path)).await,
                Self::Unlisted => {}
            }
        })
    }
}

/// Returns true for the errors that reading a damaged snapshot causes.
#[must_use]
pub fn suggests_damage(failure: &AppError) -> bool {
    matches!(failure.code(), ErrorCode::SnapshotCorrupt | ErrorCode::ArchiveInvalid | ErrorCode::SnapshotUnhashed)
}
