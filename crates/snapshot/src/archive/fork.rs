//! Finds out how far the two sides of a fork have the same data.
//!
//! The record of a rollback only has an upper limit, because clients may write before the server notices it. The proof
//! is that the first base of the new timeline has exactly the changes that the old timeline has at the same revision.

use quorate_base::error::AppError;
use quorate_plan::archive::index::StoredSegment;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::history::graph::History;
use quorate_plan::history::record::{RecordReason, TimelineRecord};

use crate::archive::base::OpenBase;
use crate::archive::reader::ArchiveReader;
use crate::archive::restore::{ReplayOptions, ReplayProgress};
use crate::archive::segment::RevisionDigest;

impl ArchiveReader {
    /// Returns the record of the reset that has begun `timeline`, if a reset has begun it.
    pub(super) fn reset_record(&self, timeline: &Timeline) -> Option<&TimelineRecord> {
        self.catalog.graph.summary(timeline).origin.as_ref().filter(|origin| origin.reason == RecordReason::Reset)
    }

    /// Returns a segment that has the revision at `point`, after listing that part of the archive.
    pub(super) async fn find_segment(&mut self, point: &ArchivePoint) -> Result<Option<StoredSegment>, AppError> {
        let interval = self.catalog.intervals(&point.timeline).ending_with(point.revision);
        self.catalog.list_range(&point.timeline, &interval).await?;
        Ok(self.index().segment_with(&point.timeline, point.revision).cloned())
    }

    /// Returns the digest of the changes at `point`, if `base`, which is from another timeline, has their result.
    pub(super) async fn digest_if_shared(
        &mut self,
        base: &OpenBase,
        point: &ArchivePoint,
    ) -> Result<Option<RevisionDigest>, AppError> {
        let Some(stored) = self.find_segment(point).await? else { return Ok(None) };
        let Some(segment) = self.read_or_discard(&stored).await? else { return Ok(None) };
        let Some(archived) = segment.revision(point.revision) else { return Ok(None) };

        Ok(base.has_result_of(&archived)?.then(|| archived.digest()))
    }

    /// Returns the point that has the data of `history` at the revision of `point`. That is `point`, unless `history`
    /// has forked from its timeline. Returns `None` if `point` may have writes that were lost in a rollback.
    pub async fn on_own_side(
        &mut self,
        history: &History,
        point: &ArchivePoint,
        options: &ReplayOptions,
        progress: &mut ReplayProgress<'_>,
    ) -> Result<Option<ArchivePoint>, AppError> {
        let Some((timeline, last_shared)) = self.catalog.fork_from(history, &point.timeline) else {
            return Ok(Some(point.clone()));
        };

        let own = ArchivePoint { timeline, revision: point.revision };
        if point.revision > last_shared {
            return Ok(Some(own));
        }
        // Before a copy was found, the server had compared the bucket up to that revision.
        if !self.catalog.began_with_rollback(&own.timeline) {
            return Ok(Some(point.clone()));
        }

        let Some(first) = self.base_from(&own) else { return Ok(None) };
        let Some(base) = Box::pin(self.open_base(&first, options, progress)).await? else { return Ok(None) };
        if base.oldest <= point.revision {
            return Ok(Some(own));
        }

        let oldest = ArchivePoint { revision: base.oldest, ..point.clone() };
        let is_shared = base.oldest <= last_shared && self.digest_if_shared(&base, &oldest).await?.is_some();
        Ok(is_shared.then(|| point.clone()))
    }
}
