//! Names the file on which a replay has failed, so that the next attempt can do without it.

use quorate_base::error::{AppError, ErrorCode};
use quorate_plan::archive::index::StoredSegment;

use crate::archive::protect::SegmentOpenError;
use crate::store::source::suggests_damage;

/// The reason why an attempt to replay has failed.
pub(super) enum AttemptError {
    Base(AppError),
    /// No key opens the base, or it has to be retrieved first. An older base may be readable.
    BaseUnavailable(AppError),
    Segment(Box<StoredSegment>, SegmentOpenError),
    Other(AppError),
}

impl<E: Into<AppError>> From<E> for AttemptError {
    fn from(error: E) -> Self {
        Self::Other(error.into())
    }
}

impl AttemptError {
    pub(super) fn of_base(failure: AppError) -> Self {
        if matches!(failure.code(), ErrorCode::SnapshotKeyMissing | ErrorCode::S3ObjectArchived) {
            return Self::BaseUnavailable(failure);
        }
        let is_gone = failure.exit() == quorate_base::error::AppExitCode::NotFound;
        let is_altered = failure.code() == ErrorCode::S3ChecksumMismatch;
        if suggests_damage(&failure) || is_gone || is_altered { Self::Base(failure) } else { Self::Other(failure) }
    }
}
