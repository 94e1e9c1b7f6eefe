//! Separates the writes that a reset has kept from the previous cluster's writes, so that both can be listed.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use quorate_base::error::AppError;
use quorate_plan::archive::fate::ResetCut;
use quorate_plan::archive::index::StoredSegment;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;

use crate::archive::gap::{GapKind, HistoryGap};
use crate::archive::reader::ArchiveReader;
use crate::archive::segment::{ArchivedRevision, RevisionDigest, Segment};
use crate::archive::uncommitted::ResetBoundary;

/// The number of segments that are compared on each side. The revisions in further segments remain uncertain.
const MAX_COMPARED_SEGMENTS: usize = 32;

/// The end of a timeline whose cluster has archived more than a reset is known to have kept.
pub(super) struct KeptWrites {
    pub boundary: ResetBoundary,
    pub cut: ResetCut,
    /// The segments of the server that was reset.
    segments: Vec<Segment>,
}

impl KeptWrites {
    /// Returns the revisions at which the reset may have kept other writes than the previous cluster has archived.
    pub(super) const fn contested(&self) -> RangeInclusive<i64> {
        self.cut.shared + 1..=self.boundary.kept
    }

    /// Returns the writes that the reset has kept at the contested revisions, newest first.
    pub(super) fn revisions(&self) -> impl Iterator<Item = ArchivedRevision<'_>> {
        let all =
            self.segments.iter().flat_map(Segment::revisions).filter(|one| self.contested().contains(&one.revision));
        all.map(|one| (one.revision, one)).collect::<BTreeMap<_, _>>().into_values().rev()
    }
}

fn digests(segments: &[Segment], revisions: &RangeInclusive<i64>) -> BTreeMap<i64, RevisionDigest> {
    // A segment also has the digest of the revision before its first.
    let known = |segment: &Segment| -> Vec<_> {
        let before = segment.revisions().next().map(|first| first.revision - 1);
        let all = before.into_iter().chain(segment.revisions().map(|one| one.revision));
        all.filter(|one| revisions.contains(one)).filter_map(|one| Some((one, segment.digest(one)?))).collect()
    };
    segments.iter().flat_map(known).collect()
}

impl ArchiveReader {
    /// Compares both sides of the reset in this cluster's past that has ended `timeline`. No segment is read unless one
    /// of the revisions in doubt is among the `listed` revisions.
    pub(super) async fn kept_writes(
        &mut self,
        timeline: &Timeline,
        listed: &RangeInclusive<i64>,
    ) -> Result<Option<KeptWrites>, AppError> {
        let end =
            ArchivePoint { timeline: timeline.clone(), revision: self.catalog.graph.summary(timeline).last_revision };
        let Some(boundary) = self.contesting_reset(&end) else { return Ok(None) };

        let ResetBoundary { committed, kept, .. } = boundary;
        let in_doubt = committed + 1..=kept;
        let mut own = Vec::new();
        let mut others = Vec::new();
        if committed.max(*listed.start() - 1) < kept.min(*listed.end()) {
            self.catalog.list_range(timeline, &in_doubt).await?;
            own = self.read_side(timeline, &in_doubt, |segment| boundary.has_written(segment)).await;
            if !own.is_empty() {
                others = self.read_side(timeline, &in_doubt, |segment| !boundary.has_written(segment)).await;
            }
        }

        let mut cut = ResetCut::compare(committed, kept, &digests(&own, &in_doubt), &digests(&others, &in_doubt));

        // After a crash, the other servers have often archived only writes that the reset has kept too.
        let agreed = ArchivePoint { revision: cut.shared, ..end };
        if end.revision <= kept && !self.has_other_files_after(&agreed, &boundary) {
            return Ok(None);
        }

        // Without the reset's record, a later restore may have gone back to the previous cluster's data.
        if !boundary.is_recorded() {
            cut.possibly_shared = i64::MAX;
        }

        Ok(Some(KeptWrites { boundary, cut, segments: own }))
    }

    /// Reads one side's segments. If a segment cannot be used, its revisions remain uncertain.
    async fn read_side(
        &mut self,
        timeline: &Timeline,
        revisions: &RangeInclusive<i64>,
        is_of_side: impl Fn(&StoredSegment) -> bool,
    ) -> Vec<Segment> {
        let side = self.index().segments_where(timeline, is_of_side);
        let cover = side.cover(timeline, *revisions.start(), *revisions.end());

        let mut segments = Vec::new();
        for stored in cover.segments.into_iter().take(MAX_COMPARED_SEGMENTS) {
            segments.extend(self.read_or_discard(stored).await.ok().flatten());
        }
        segments
    }

    /// Returns the contested revisions of `timeline` for which the archive lacks the writes that the reset has kept.
    pub(super) fn unarchived_writes(&self, timeline: &Timeline, writes: &KeptWrites) -> Option<HistoryGap> {
        let archived: Vec<i64> = writes.revisions().map(|one| one.revision).collect();
        let mut missing = writes.contested().filter(|one| archived.binary_search_by(|other| one.cmp(other)).is_err());
        let first = missing.next()?;
        let last = missing.next_back().unwrap_or(first);

        let successor = &writes.boundary.successor;
        let from_ms = self.catalog.seen().segment_with(timeline, writes.cut.shared).map_or(0, |one| one.name.first_ms);
        let first_base_ms = self.index().bases_of(successor).map(|base| base.created_ms).min();
        let to_ms = self.reset_record(successor).map(|reset| reset.time_ms).or(first_base_ms).unwrap_or(u64::MAX);
        Some(HistoryGap {
            kind: GapKind::Missing,
            timeline: successor.clone(),
            first: Some(first),
            last,
            from_ms,
            to_ms,
        })
    }
}
