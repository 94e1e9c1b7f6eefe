//! Condenses a listing of segments to about one entry for each hour, so that a year of changes fits into memory.
//!
//! An entry has the form of a segment, so the decisions about windows, sizes and uploads work on an outline too. It
//! does not name a file, and must never be read or deleted.

use crate::archive::clock::CLOCK_TOLERANCE_MS;
use crate::archive::index::{ArchiveIndex, StoredSegment};
use crate::archive::name::SegmentName;

const HOUR_MS: u64 = 3_600_000;
/// The tag of an entry in an outline. No hash is this short.
const OUTLINE_TAG: &str = "outline";

impl StoredSegment {
    /// Checks whether this stands for a run of segments in an outline, and not for a file.
    #[must_use]
    pub fn is_outline(&self) -> bool {
        self.name.tag == OUTLINE_TAG
    }
}

/// Adds `segment` to `outline`. The segments of a timeline must be added in the order of their last revisions.
pub fn add_to_outline(outline: &mut Vec<StoredSegment>, segment: StoredSegment) {
    let next = &segment.name;
    let is_continued = |previous: &&mut StoredSegment| {
        let name = &previous.name;
        (&name.timeline, previous.is_local) == (&next.timeline, segment.is_local)
            && name.is_provisional() == next.is_provisional()
            && (name.first..=name.last + 1).contains(&next.first)
            && name.first_ms / HOUR_MS == next.last_ms / HOUR_MS
            && next.last_ms.saturating_add(CLOCK_TOLERANCE_MS) >= name.last_ms
    };
    if let Some(previous) = outline.last_mut().filter(is_continued) {
        previous.size = previous.size.saturating_add(segment.size);
        if next.last >= previous.name.last {
            (previous.name.last, previous.name.last_ms) = (next.last, next.last_ms.max(previous.name.first_ms));
            previous.name.writer = segment.name.writer;
        }
    } else {
        outline.push(StoredSegment { name: SegmentName { tag: OUTLINE_TAG.to_owned(), ..segment.name }, ..segment });
    }
}

/// The outline of an index, which remembers the segments that each entry stands for. It lets a server decide about its
/// newest segment without going through a week of them.
#[derive(Clone, Debug, Default)]
pub struct IndexOutline {
    entries: Vec<StoredSegment>,
    /// The number of segments that each entry stands for.
    lengths: Vec<usize>,
}

impl IndexOutline {
    /// Outlines `index`. The result is only short if the segments are sorted by name.
    #[must_use]
    pub fn of(index: &ArchiveIndex) -> Self {
        let mut outline = Self::default();
        index.segments.iter().for_each(|segment| outline.push(segment));
        outline
    }

    /// Accounts for a segment that has been appended to the index.
    pub fn push(&mut self, segment: &StoredSegment) {
        add_to_outline(&mut self.entries, segment.clone());
        self.lengths.resize(self.entries.len(), 0);
        if let Some(length) = self.lengths.last_mut() {
            *length += 1;
        }
    }

    /// Returns each entry with its segments in `index`, which must be the index that was outlined.
    pub fn parts<'a>(
        &'a self,
        index: &'a ArchiveIndex,
    ) -> impl Iterator<Item = (&'a StoredSegment, &'a [StoredSegment])> {
        let mut rest = index.segments.as_slice();
        self.entries.iter().zip(&self.lengths).map(move |(entry, length)| {
            let (part, later) = rest.split_at((*length).min(rest.len()));
            rest = later;
            (entry, part)
        })
    }

    /// Returns `index` with entries in place of its segments, except for the entries that `is_detailed` accepts.
    pub fn condense(&self, index: &ArchiveIndex, mut is_detailed: impl FnMut(&SegmentName) -> bool) -> ArchiveIndex {
        let mut segments = Vec::new();
        for (entry, part) in self.parts(index) {
            segments.extend_from_slice(if is_detailed(&entry.name) { part } else { std::slice::from_ref(entry) });
        }
        ArchiveIndex { segments, bases: index.bases.clone() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::archive::fixtures::{any_index, index};

    fn outline_of(index: &ArchiveIndex) -> ArchiveIndex {
        let (mut sorted, mut segments) = (index.segments.clone(), Vec::new());
        sorted.sort_by(|one, other| one.name.cmp(&other.name));
        for segment in sorted {
            add_to_outline(&mut segments, segment);
        }
        ArchiveIndex { segments, bases: index.bases.clone() }
    }

    #[test]
    fn a_day_of_segments_needs_few_entries() {
        let segments: Vec<_> = (0..8640).map(|at| (at * 10 + 2, at * 10 + 11)).collect();
        let outline = outline_of(&index(&[1], &segments));
        assert!(outline.segments.len() <= 50 && outline.segments.iter().all(StoredSegment::is_outline));
        assert_eq!(outline.windows()[0].last_revision, 86_401);
    }

    proptest! {
        #[test]
        fn an_outline_can_be_expanded_again(index in crate::archive::fixtures::any_slow_index()) {
            prop_assert_eq!(IndexOutline::of(&index).condense(&index, |_| true), index);
        }

        #[test]
        fn an_outline_has_the_same_windows_and_size(index in any_index()) {
            let outline = outline_of(&index);
            let timeline = crate::archive::fixtures::timeline();
            prop_assert_eq!(outline.all_windows(&timeline), index.all_windows(&timeline));
            prop_assert_eq!(outline.size(), index.size());
        }
    }
}
