//! Reports a failure to read the keys of a snapshot.

use std::path::{Path, PathBuf};

use quorate_base::error::{AppError, diagnostic};

use crate::browse::BrowseError;
use crate::verify::VerifyError;

/// The snapshot does not contain the revision.
#[derive(Debug, thiserror::Error)]
#[error("{}: {why}", path.display())]
struct RevisionUnavailable {
    path: PathBuf,
    why: BrowseError,
}

diagnostic! { RevisionUnavailable {
    Self { why: BrowseError::Future { newest, .. }, .. } => RevisionUnavailable("omit --rev, or use revision {newest} or earlier"),
    Self { why: BrowseError::Compacted { compacted, .. }, .. } => RevisionUnavailable("omit --rev, or use revision {compacted} or later"),
    Self { why: BrowseError::Read(_), .. } => SnapshotCorrupt,
}}

/// Returns a function that converts an error from reading the snapshot at `path` into an `AppError`.
pub fn browse_error(path: &Path) -> impl Fn(BrowseError) -> AppError + '_ {
    move |error| match error {
        BrowseError::Read(error) => VerifyError::of(error, path, None).into(),
        BrowseError::Future { .. } | BrowseError::Compacted { .. } => {
            RevisionUnavailable { path: path.to_path_buf(), why: error }.into()
        }
    }
}
