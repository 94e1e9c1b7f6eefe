//! Builds small archives for tests. Revision N is always received at second N.

use proptest::prelude::*;

use crate::archive::index::{ArchiveIndex, BaseSnapshot, StoredSegment};
use crate::archive::name::{SegmentName, Timeline};

pub(crate) fn timeline() -> Timeline {
    Timeline::first("a")
}

pub(crate) fn ms(revision: i64) -> u64 {
    revision.unsigned_abs() * 1000
}

/// Returns an archive with bases at these revisions, and segments with these first and last revisions. Each file has 10
/// bytes.
pub(crate) fn index(bases: &[i64], segments: &[(i64, i64)]) -> ArchiveIndex {
    index_on(&timeline(), bases, segments)
}

pub(crate) fn index_on(timeline: &Timeline, bases: &[i64], segments: &[(i64, i64)]) -> ArchiveIndex {
    let base = |revision: &i64| BaseSnapshot {
        timeline: timeline.clone(),
        name: format!("base-{revision}"),
        revision: *revision,
        created_ms: ms(*revision),
        size: 10,
        is_local: true,
        is_archive_base: true,
        is_encrypted: false,
    };
    let segment = |&(first, last): &(i64, i64)| {
        let empty = SegmentName::empty(timeline.clone(), "b".to_owned(), first);
        let name = SegmentName { last, first_ms: ms(first), last_ms: ms(last), ..empty };
        StoredSegment { name, size: 10, is_local: true }
    };
    ArchiveIndex { bases: bases.iter().map(base).collect(), segments: segments.iter().map(segment).collect() }
}

pub(crate) fn any_index() -> impl Strategy<Value = ArchiveIndex> {
    let segment = (2i64..55, 0i64..10).prop_map(|(first, more)| (first, first + more));
    let parts = (prop::collection::vec(1i64..60, 0..5), prop::collection::vec(segment, 0..14));
    parts.prop_map(|(bases, segments)| index(&bases, &segments))
}

/// The factor by which [`any_slow_index`] stretches the times.
pub(crate) const SLOWDOWN: u64 = 200;

/// Returns a sorted index that spans several hours, so that its outline has several entries.
pub(crate) fn any_slow_index() -> impl Strategy<Value = ArchiveIndex> {
    any_index().prop_map(|mut index| {
        index.segments.sort_by(|one, other| one.name.cmp(&other.name));
        index.segments.dedup();
        for StoredSegment { name, .. } in &mut index.segments {
            (name.first_ms, name.last_ms) = (name.first_ms * SLOWDOWN, name.last_ms * SLOWDOWN);
        }
        index.bases.iter_mut().for_each(|base| base.created_ms *= SLOWDOWN);
        index
    })
}

/// Checks, one revision at a time, whether some base can be replayed up to `revision`.
pub(crate) fn is_restorable(index: &ArchiveIndex, revision: i64) -> bool {
    let is_stored = |revision| index.segments.iter().any(|segment| segment.name.contains(revision));
    index.bases.iter().any(|base| base.revision <= revision && (base.revision + 1..=revision).all(is_stored))
}
