//! Groups the revisions that have deleted keys into *deletions*, which `quorate undelete` undoes as a whole.
//!
//! One mistake often spans many revisions, as when a script deletes keys one by one, so revisions that closely follow
//! each other belong together. Expired leases are left out, because they would link unrelated mistakes.

/// Revisions that are at most this many milliseconds apart belong to the same deletion.
pub const MAX_PAUSE_MS: u64 = 10_000;
/// This many single deletions are undone together with a larger deletion, if all of them fit into this period.
const MAX_TOLERATED_SINGLES: usize = 10;
const MAX_TOLERATED_SPAN_MS: u64 = 60_000;

/// One or more consecutive revisions that have deleted keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Deletion {
    pub first_revision: i64,
    pub last_revision: i64,
    /// When the first revision was received, in Unix milliseconds.
    pub first_ms: u64,
    /// When the last revision was received, in Unix milliseconds.
    pub last_ms: u64,
    /// The number of keys that had no lease, and have not been deleted again since.
    pub keys: usize,
}

impl Deletion {
    /// Returns the deletion that consists of one revision.
    #[must_use]
    pub const fn at(revision: i64, ms: u64, keys: usize) -> Self {
        Self { first_revision: revision, last_revision: revision, first_ms: ms, last_ms: ms, keys }
    }

    /// Checks whether an earlier revision that was received at `ms` belongs to this deletion.
    #[must_use]
    pub const fn continues_to(&self, ms: u64) -> bool {
        ms.saturating_add(MAX_PAUSE_MS) >= self.first_ms
    }

    /// Checks whether a revision that was recorded late, and made at `earliest_ms` or later, may belong to this
    /// deletion. `earliest_ms` is `None` for a revision with an exact time.
    #[must_use]
    pub fn may_continue_at(&self, earliest_ms: Option<u64>) -> bool {
        earliest_ms.is_some_and(|ms| self.last_ms.saturating_add(MAX_PAUSE_MS) >= ms)
    }

    /// Adds the revisions of `earlier`.
    pub const fn extend(&mut self, earlier: Self) {
        (self.first_revision, self.first_ms) = (earlier.first_revision, earlier.first_ms);
        self.keys += earlier.keys;
    }

    #[must_use]
    pub const fn contains(&self, revision: i64) -> bool {
        self.first_revision <= revision && revision <= self.last_revision
    }
}

/// Merges the revisions that belong together. Both lists are ordered from the newest to the oldest.
#[must_use]
pub fn group(revisions: impl IntoIterator<Item = Deletion>) -> Vec<Deletion> {
    let mut groups: Vec<Deletion> = Vec::new();
    for revision in revisions {
        match groups.last_mut().filter(|group| group.continues_to(revision.last_ms)) {
            Some(group) => group.extend(revision),
            None => groups.push(revision),
        }
    }
    groups
}

/// Whether an application's routine deletions seem to be part of a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoutineDeletions {
    None,
    /// A few single keys were deleted beside a larger deletion. They are undone too, and named in a warning.
    Few,
    /// The operator has to choose the keys.
    Mixed,
}

/// Returns the newest of the `parts` that have deleted the most keys.
#[must_use]
pub fn largest(parts: &[Deletion]) -> Deletion {
    parts.iter().copied().max_by_key(|part| (part.keys, part.last_revision)).unwrap_or_default()
}

/// Judges the revisions of one deletion whose keys have not been brought back yet. The newest of those keys was
/// created in the revision `last_created_in`. `whole` also has the revisions that have been repaired.
#[must_use]
pub fn routine_deletions(parts: &[Deletion], whole: &[Deletion], last_created_in: i64) -> RoutineDeletions {
    if parts.len() < 2 {
        return RoutineDeletions::None;
    }
    if parts.iter().any(|part| part.first_revision < last_created_in) {
        return RoutineDeletions::Mixed;
    }

    let singles = parts.iter().filter(|part| part.keys == 1).count();
    let times = || parts.iter().map(|part| part.last_ms);
    let span_ms = times().max().unwrap_or(0) - times().min().unwrap_or(0);

    // Routine deletions remain routine after the larger deletion among them has been repaired.
    if singles == 0 || largest(whole).keys <= 1 {
        RoutineDeletions::None
    } else if singles <= MAX_TOLERATED_SINGLES && span_ms <= MAX_TOLERATED_SPAN_MS {
        RoutineDeletions::Few
    } else if singles >= 3 && span_ms > MAX_PAUSE_MS {
        RoutineDeletions::Mixed
    } else {
        RoutineDeletions::None
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn grouped(times: &[u64]) -> Vec<Deletion> {
        let revisions: Vec<_> = times.iter().zip(1..).map(|(ms, revision)| Deletion::at(revision, *ms, 1)).collect();
        group(revisions.into_iter().rev())
    }

    #[test]
    fn only_a_long_pause_ends_a_deletion() {
        for (times, expected) in [
            (&[][..], &[][..]),
            (&[0, 10_000, 20_000], &[(1, 3)]),
            (&[0, 10_001, 10_002], &[(2, 3), (1, 1)]),
            // The clock was set back.
            (&[50_000, 0], &[(1, 2)]),
        ] {
            let found: Vec<_> = grouped(times).iter().map(|one| (one.first_revision, one.last_revision)).collect();
            assert_eq!(found, expected, "{times:?}");
        }
    }

    #[test]
    fn late_revision_may_continue_a_deletion_unless_a_pause_is_certain() {
        let deletion = Deletion::at(1, 50_000, 1);
        for (earliest_ms, expected) in [(None, false), (Some(0), true), (Some(60_000), true), (Some(60_001), false)] {
            assert_eq!(deletion.may_continue_at(earliest_ms), expected, "{earliest_ms:?}");
        }
    }

    #[test]
    fn routine_deletions_are_told_from_one_mistake() {
        use RoutineDeletions::{Few, Mixed, None};
        let before_prefix = |singles| [vec![1; singles], vec![3]].concat();

        for (keys, pause_ms, last_created_in, expected) in [
            (vec![1, 1, 1, 1], 4000, 9, None),
            (vec![1, 1, 1, 1], 4000, 12, Mixed),
            (vec![50, 50, 50], 4000, 9, None),
            (vec![3], 100, 9, None),
            (before_prefix(2), 4000, 9, Few),
            (before_prefix(2), 4000, 11, Mixed),
            (before_prefix(10), 6000, 9, Few),
            (before_prefix(10), 6001, 9, Mixed),
            (before_prefix(11), 1000, 9, Mixed),
            // A script has deleted all of them at once.
            (before_prefix(11), 100, 9, None),
        ] {
            let part = |(keys, at): (&usize, i64)| Deletion::at(10 + at, at.unsigned_abs() * pause_ms, *keys);
            let parts: Vec<_> = keys.iter().zip(0..).map(part).collect();
            assert_eq!(routine_deletions(&parts, &parts, last_created_in), expected, "{keys:?} {pause_ms}");
        }
    }

    #[test]
    fn long_run_is_still_refused_after_the_larger_deletion_is_repaired() {
        let singles: Vec<_> = (0..20).map(|at: i64| Deletion::at(10 + at, at.unsigned_abs() * 4000, 1)).collect();
        let whole = [&singles[..], &[Deletion::at(30, 80_000, 5)]].concat();
        assert_eq!(routine_deletions(&singles, &whole, 9), RoutineDeletions::Mixed);
        assert_eq!(routine_deletions(&singles, &singles, 9), RoutineDeletions::None);
    }

    proptest! {
        #[test]
        fn every_revision_is_in_one_deletion(mut times in prop::collection::vec(0..100_000u64, 0..20)) {
            times.sort_unstable();
            let groups = grouped(&times);
            prop_assert_eq!(groups.iter().map(|one| one.keys).sum::<usize>(), times.len());
            for pair in groups.windows(2) {
                prop_assert_eq!(pair[0].first_revision, pair[1].last_revision + 1);
                prop_assert!(pair[0].first_ms - pair[1].last_ms > MAX_PAUSE_MS);
            }
        }
    }
}
