//! Lists the segments and bases of an archive, and derives the restorable windows from them.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::archive::name::{SegmentName, Timeline};

/// One copy of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredSegment {
    pub name: SegmentName,
    /// The size of the file in bytes.
    pub size: u64,
    /// False if this copy is in the bucket.
    pub is_local: bool,
}

/// One copy of a snapshot onto which segments can be replayed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BaseSnapshot {
    pub timeline: Timeline,
    /// The snapshot's file name.
    pub name: String,
    pub revision: i64,
    /// A time at which etcd had reached `revision`, in Unix milliseconds.
    pub created_ms: u64,
    /// The size of the file in bytes.
    pub size: u64,
    /// False if this copy is in the bucket.
    pub is_local: bool,
    /// True if the snapshot was taken for the archive, which also prunes it. Other snapshots have their own retention.
    pub is_archive_base: bool,
    pub is_encrypted: bool,
}

/// A range of revisions that can all be restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveWindow {
    pub timeline: Timeline,
    pub first_revision: i64,
    pub last_revision: i64,
    /// When the base was taken, in Unix milliseconds.
    pub from_ms: u64,
    /// When the last revision was received, in Unix milliseconds.
    pub to_ms: u64,
}

impl ArchiveWindow {
    #[must_use]
    pub fn contains(&self, revision: i64) -> bool {
        (self.first_revision..=self.last_revision).contains(&revision)
    }
}

/// A range of consecutive revisions that segments cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentRun {
    pub first: i64,
    pub last: i64,
    /// When the last revision was received, in Unix milliseconds.
    pub last_ms: u64,
}

/// The segments for a range of revisions, and the parts of that range that no segment has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SegmentCover<'a> {
    pub segments: Vec<&'a StoredSegment>,
    pub missing: Vec<RangeInclusive<i64>>,
}

/// The segments and bases in one or more stores, in any order. Segments may overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArchiveIndex {
    pub segments: Vec<StoredSegment>,
    pub bases: Vec<BaseSnapshot>,
}

impl ArchiveIndex {
    #[must_use]
    pub fn timelines(&self) -> BTreeSet<&Timeline> {
        let of_segments = self.segments.iter().map(|segment| &segment.name.timeline);
        of_segments.chain(self.bases.iter().map(|base| &base.timeline)).collect()
    }

    pub fn segments_of<'a>(&'a self, timeline: &Timeline) -> impl Iterator<Item = &'a StoredSegment> + use<'a> {
        let timeline = timeline.clone();
        self.segments.iter().filter(move |segment| segment.name.timeline == timeline)
    }

    /// Returns an index of the segments of `timeline` that `is_selected` accepts.
    #[must_use]
    pub fn segments_where(&self, timeline: &Timeline, is_selected: impl Fn(&StoredSegment) -> bool) -> Self {
        Self {
            segments: self.segments_of(timeline).filter(|one| is_selected(one)).cloned().collect(),
            bases: Vec::new(),
        }
    }

    pub fn bases_of<'a>(&'a self, timeline: &Timeline) -> impl Iterator<Item = &'a BaseSnapshot> + use<'a> {
        let timeline = timeline.clone();
        self.bases.iter().filter(move |base| base.timeline == timeline)
    }

    /// Removes all timelines that `is_kept` rejects.
    pub fn retain_timelines(&mut self, is_kept: impl Fn(&Timeline) -> bool) {
        self.segments.retain(|segment| is_kept(&segment.name.timeline));
        self.bases.retain(|base| is_kept(&base.timeline));
    }

    /// Returns this index without `bases`.
    #[must_use]
    pub fn without_bases(mut self, bases: &[BaseSnapshot]) -> Self {
        self.bases.retain(|base| !bases.contains(base));
        self
    }

    /// Returns the highest revision that is known on `timeline`, whether or not it can be restored.
    #[must_use]
    pub fn last_revision(&self, timeline: &Timeline) -> Option<i64> {
        let of_segments = self.segments_of(timeline).map(|segment| segment.name.last);
        of_segments.chain(self.bases_of(timeline).map(|base| base.revision)).max()
    }

    /// Returns when `timeline` was last written, in Unix milliseconds.
    #[must_use]
    pub fn last_written_ms(&self, timeline: &Timeline) -> u64 {
        let of_segments = self.segments_of(timeline).map(|segment| segment.name.last_ms);
        of_segments.chain(self.bases_of(timeline).map(|base| base.created_ms)).max().unwrap_or(0)
    }

    /// Returns the size of the segments and of the archive's own bases, in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        let own = self.bases.iter().filter(|base| base.is_archive_base).map(|base| base.size);
        own.chain(self.segments.iter().map(|segment| segment.size)).fold(0, u64::saturating_add)
    }

    /// Returns the ranges of revisions that the segments of `timeline` cover, in ascending order.
    #[must_use]
    pub fn runs(&self, timeline: &Timeline) -> Vec<SegmentRun> {
        let mut names: Vec<&SegmentName> = self.segments_of(timeline).map(|segment| &segment.name).collect();
        names.sort_unstable_by_key(|name| name.first);
        let mut runs: Vec<SegmentRun> = Vec::new();
        for name in names {
            match runs.last_mut().filter(|run| name.first <= run.last + 1) {
                Some(run) if name.last > run.last => (run.last, run.last_ms) = (name.last, name.last_ms),
                Some(_) => {}
                None => runs.push(SegmentRun { first: name.first, last: name.last, last_ms: name.last_ms }),
            }
        }
        runs
    }

    /// Returns every window of `timeline` in ascending order, including bases that no segment follows.
    #[must_use]
    pub fn all_windows(&self, timeline: &Timeline) -> Vec<ArchiveWindow> {
        let runs = self.runs(timeline);
        let mut bases: Vec<&BaseSnapshot> = self.bases_of(timeline).collect();
        bases.sort_unstable_by_key(|base| (base.revision, base.created_ms));

        let mut windows: Vec<ArchiveWindow> = Vec::new();
        for base in bases {
            if windows.last().is_some_and(|window| window.contains(base.revision)) {
                continue;
            }

            let run = runs.get(runs.partition_point(|run| run.last <= base.revision));
            let run = run.filter(|run| run.first <= base.revision + 1);
            let (last_revision, to_ms) = run.map_or((base.revision, 0), |run| (run.last, run.last_ms));
            let to_ms = to_ms.max(base.created_ms);

            // A base that directly follows a window extends it, because no revision lies between them.
            match windows.last_mut().filter(|window| window.last_revision + 1 == base.revision) {
                Some(window) => (window.last_revision, window.to_ms) = (last_revision, to_ms),
                None => windows.push(ArchiveWindow {
                    timeline: timeline.clone(),
                    first_revision: base.revision,
                    last_revision,
                    from_ms: base.created_ms,
                    to_ms,
                }),
            }
        }

        windows
    }

    /// Returns the windows of `timeline` that are worth showing, with a gap between each pair. It leaves out snapshots
    /// that are older than all segments.
    #[must_use]
    pub fn windows_of(&self, timeline: &Timeline) -> Vec<ArchiveWindow> {
        let mut windows = self.all_windows(timeline);
        let oldest = self.segments_of(timeline).map(|segment| segment.name.first).min().unwrap_or(i64::MAX);
        let first = windows.iter().position(|window| window.last_revision >= oldest);
        windows.split_off(first.unwrap_or(windows.len().saturating_sub(1)))
    }

    /// Returns [`Self::windows_of`] for all timelines, oldest first.
    #[must_use]
    pub fn windows(&self) -> Vec<ArchiveWindow> {
        let mut windows: Vec<_> = self.timelines().into_iter().flat_map(|timeline| self.windows_of(timeline)).collect();
        windows.sort_by_key(|window| window.from_ms);
        windows
    }

    /// Returns the range around `revision` that no segment has, as far as the `windows` of another archive have its
    /// changes. Returns `None` if a segment has `revision`.
    #[must_use]
    pub fn missing_around(
        &self,
        timeline: &Timeline,
        revision: i64,
        windows: &[ArchiveWindow],
    ) -> Option<RangeInclusive<i64>> {
        // A window begins with its base, so its first change has the next revision.
        let window = windows.iter().find(|window| window.timeline == *timeline && window.contains(revision));
        let first = window.map_or(revision, |window| revision.min(window.first_revision.saturating_add(1)));
        let last = window.map_or(revision, |window| window.last_revision);

        self.cover(timeline, first, last).missing.into_iter().find(|range| range.contains(&revision))
    }

    /// Chooses few segments that cover the revisions from `first` to `last`, in ascending order, and prefers local
    /// copies.
    #[must_use]
    pub fn cover(&self, timeline: &Timeline, first: i64, last: i64) -> SegmentCover<'_> {
        let mut sorted: Vec<&StoredSegment> = self.segments_of(timeline).collect();
        sorted.sort_unstable_by_key(|segment| segment.name.first);

        let mut cover = SegmentCover::default();
        let mut next = first;
        let mut rest = sorted.as_slice();
        let mut open = Vec::new();
        while next <= last {
            let (begun, later) = rest.split_at(rest.partition_point(|segment| segment.name.first <= next));
            rest = later;
            open.extend_from_slice(begun);
            open.retain(|segment: &&StoredSegment| segment.name.last >= next);

            match (open.iter().max_by_key(|segment| (segment.is_local, segment.name.last)), rest.first()) {
                (Some(best), _) => {
                    cover.segments.push(*best);
                    next = best.name.last + 1;
                }
                (None, later) => {
                    cover.missing.push(next..=later.map_or(last, |later| last.min(later.name.first - 1)));
                    let Some(later) = later else { break };
                    next = later.name.first;
                }
            }
        }

        cover
    }

    /// Returns the revisions at which more segments of `timeline` end than continue, newest first. Some writer has
    /// stopped at each of them.
    #[must_use]
    pub fn writer_ends(&self, timeline: &Timeline) -> Vec<i64> {
        let mut open = std::collections::BTreeMap::<i64, i64>::new();
        for name in self.segments_of(timeline).map(|segment| &segment.name).collect::<BTreeSet<_>>() {
            *open.entry(name.last).or_default() += 1;
            *open.entry(name.first - 1).or_default() -= 1;
        }
        open.into_iter().rev().filter(|(_, count)| *count > 0).map(|(revision, _)| revision).collect()
    }

    /// Returns a segment that has `revision`, and prefers a local copy.
    #[must_use]
    pub fn segment_with(&self, timeline: &Timeline, revision: i64) -> Option<&StoredSegment> {
        self.cover(timeline, revision, revision).segments.pop()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::archive::fixtures::{any_index, index, is_restorable, timeline};

    #[test]
    fn windows_start_at_a_base_and_end_at_a_gap() {
        for (bases, segments, expected) in [
            (&[][..], &[(2, 9)][..], &[][..]),
            (&[5], &[], &[(5, 5)]),
            (&[5], &[(2, 9), (10, 12)], &[(5, 12)]),
            (&[5], &[(7, 9)], &[(5, 5)]),
            (&[5, 8], &[(6, 9)], &[(5, 9)]),
            (&[5, 20], &[(6, 9), (15, 30)], &[(5, 9), (20, 30)]),
            (&[5, 10], &[(6, 9), (11, 30)], &[(5, 30)]),
            (&[1, 3, 5], &[(6, 9)], &[(5, 9)]),
        ] {
            let windows = index(bases, segments).windows();
            let found: Vec<_> = windows.iter().map(|window| (window.first_revision, window.last_revision)).collect();
            assert_eq!(found, expected, "{bases:?} {segments:?}");
        }
    }

    #[test]
    fn missing_range_ends_at_a_segment_or_with_the_other_archive() {
        let windows = index(&[5], &[(3, 40)]).windows();
        for (segments, revision, expected) in [
            (&[(22, 30)][..], 21, Some(6..=21)),
            (&[(6, 9), (22, 30)], 15, Some(10..=21)),
            (&[(22, 30)], 35, Some(31..=40)),
            (&[], 20, Some(6..=40)),
            (&[(22, 30)], 3, Some(3..=3)),
            (&[(22, 30)], 22, None),
        ] {
            let found = index(&[], segments).missing_around(&timeline(), revision, &windows);
            assert_eq!(found, expected, "{revision} in {segments:?}");
        }
    }

    proptest! {
        #[test]
        fn windows_have_exactly_the_revisions_that_can_be_replayed(index in any_index()) {
            let windows = index.all_windows(&timeline());
            for revision in 1..70 {
                let is_listed = windows.iter().any(|window| window.contains(revision));
                prop_assert_eq!(is_listed, is_restorable(&index, revision), "{}", revision);
            }
        }

        #[test]
        fn a_cover_has_every_stored_revision_in_its_range(index in any_index(), first in 1i64..60, length in 0i64..40) {
            let super::SegmentCover { segments: cover, missing } = index.cover(&timeline(), first, first + length);
            prop_assert!(cover.is_sorted_by(|one, next| one.name.last < next.name.last));
            for revision in first..=first + length {
                let is_stored = index.segments.iter().any(|segment| segment.name.contains(revision));
                prop_assert_eq!(cover.iter().any(|segment| segment.name.contains(revision)), is_stored);
                prop_assert_eq!(missing.iter().any(|gap| gap.contains(&revision)), !is_stored);
            }
        }
    }
}
