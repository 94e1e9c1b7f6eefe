//! Groups the revisions that have deleted keys into *deletions*, which `quorate undelete` undoes as a whole.
//!
//! One mistake often spans many revisions, as when a script deletes keys one by one, so revisions that closely follow
//! each other belong together. Expired leases are left out, because they would link unrelated mistakes.

/// Revisions that are at most this many milliseconds apart belong to the same deletion.
pub const MAX_PAUSE_MS: u64 = 10_000;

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

/// How the keys of a deletion are spread over its revisions.
#[derive(Clone, Copy, Debug, Default)]
pub struct DeletionShape {
    /// The newest of the revisions that have deleted the most keys.
    pub largest: Deletion,
    /// The number of revisions that have deleted a single key.
    pub singles: usize,
}

impl DeletionShape {
    #[must_use]
    pub fn of(revisions: impl IntoIterator<Item = Deletion>) -> Self {
        revisions.into_iter().fold(Self::default(), |Self { largest, singles }, one| Self {
            largest: std::cmp::max_by_key(largest, one, |it| (it.keys, it.last_revision)),
            singles: singles + usize::from(one.keys == 1),
        })
    }

    /// Checks whether an application's routine deletions seem to be part of `whole`. That is the case if one of its
    /// keys was created after it began, or if a trickle of single keys surrounds a larger deletion.
    #[must_use]
    pub fn seems_mixed(&self, whole: &Deletion, last_created_in: i64) -> bool {
        let is_trickle = self.singles >= 3 && whole.last_ms.saturating_sub(whole.first_ms) > MAX_PAUSE_MS;
        self.largest.keys < whole.keys
            && (last_created_in > whole.first_revision || (is_trickle && self.largest.keys > 1))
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
    fn routine_deletions_are_told_from_one_mistake() {
        for (keys, pause_ms, last_created_in, expected) in [
            (&[1, 1, 1, 1][..], 4000, 9, false),
            (&[1, 1, 1, 1], 4000, 12, true),
            (&[1, 1, 1, 3], 4000, 9, true),
            (&[1, 1, 1, 3], 100, 9, false),
            (&[50, 50, 50, 1], 4000, 9, false),
            // The same keys were deleted twice.
            (&[0, 3], 100, 11, false),
        ] {
            let part = |(keys, at): (&usize, i64)| Deletion::at(10 + at, at.unsigned_abs() * pause_ms, *keys);
            let parts: Vec<_> = keys.iter().zip(0..).map(part).collect();
            let whole = group(parts.iter().copied().rev())[0];
            assert_eq!(DeletionShape::of(parts).seems_mixed(&whole, last_created_in), expected, "{keys:?}");
        }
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
