//! Chooses the segments from which a list of changes takes each revision.

use std::cmp::Reverse;
use std::ops::RangeInclusive;

use crate::archive::index::{ArchiveIndex, StoredSegment};
use crate::archive::name::Timeline;

/// A segment, and the revisions that may be taken from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentPart {
    pub segment: StoredSegment,
    pub allowed: RangeInclusive<i64>,
}

/// Returns the segments of `timeline` that have the revisions which are both `wanted` and `allowed`, newest first. A
/// provisional segment has neither exact times nor the cluster's own writes, so it only fills the gaps.
#[must_use]
pub fn newest_first(
    index: &ArchiveIndex,
    timeline: &Timeline,
    wanted: &RangeInclusive<i64>,
    allowed: &RangeInclusive<i64>,
) -> Vec<SegmentPart> {
    let confirmed = index.segments_where(timeline, |segment| !segment.name.is_provisional());
    let provisional = index.segments_where(timeline, |segment| segment.name.is_provisional());
    let part = |segment: &StoredSegment, allowed: &RangeInclusive<i64>| SegmentPart {
        segment: segment.clone(),
        allowed: allowed.clone(),
    };

    let cover = confirmed.cover(timeline, *wanted.start().max(allowed.start()), *wanted.end().min(allowed.end()));
    let mut parts: Vec<_> = cover.segments.iter().map(|segment| part(segment, allowed)).collect();
    for gap in &cover.missing {
        let filling = provisional.cover(timeline, *gap.start(), *gap.end()).segments;
        parts.extend(filling.into_iter().map(|segment| part(segment, gap)));
    }

    parts.sort_by_key(|part| Reverse(part.segment.name.last.min(*part.allowed.end())));
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::fixtures::{index, timeline};
    use crate::archive::name::provisional_writer;

    #[test]
    fn provisional_segment_only_fills_the_gaps() {
        let mut index = index(&[], &[(4, 12), (2, 5), (8, 9)]);
        index.segments[0].name.writer = provisional_writer("node1");

        for (allowed, expected) in [
            (0..=20, vec![(4, 10..=20), (8, 0..=20), (4, 6..=7), (2, 0..=20)]),
            (0..=6, vec![(4, 6..=6), (2, 0..=6)]),
            (8..=9, vec![(8, 8..=9)]),
        ] {
            let parts = newest_first(&index, &timeline(), &(1..=20), &allowed);
            let parts: Vec<_> = parts.into_iter().map(|part| (part.segment.name.first, part.allowed)).collect();
            assert_eq!(parts, expected, "{allowed:?}");
        }
    }
}
