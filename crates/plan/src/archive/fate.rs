//! Decides whether the cluster's current data has an archived change.
//!
//! A restore or a fork cuts a timeline at a known revision. A reset keeps one member's log, whose last entries the
//! previous cluster may have replaced, so those revisions have to be compared.

use std::collections::BTreeMap;

/// What has become of an archived change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChangeFate {
    /// Nothing suggests that the current data lacks the change.
    Kept,
    /// A reset may have kept another write at this revision, and the archive does not show which.
    Uncertain,
    /// The previous cluster has made the change, but the member that was reset never received it.
    LostInReset,
    /// A restore has discarded the change.
    Discarded,
    /// A clone has made the change, or it was lost in a rollback.
    Diverged,
}

impl ChangeFate {
    /// Checks whether the current data is known to lack the change.
    #[must_use]
    pub const fn is_lacking(self) -> bool {
        !matches!(self, Self::Kept | Self::Uncertain)
    }
}

/// Where the previous cluster's writes stop being the writes that a reset has kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResetCut {
    /// Both have the same writes up to this revision.
    pub shared: i64,
    /// The reset has kept none of the previous cluster's writes after this revision.
    pub possibly_shared: i64,
}

impl ResetCut {
    /// Compares the revisions after `committed` up to `kept`. `own` has the digests from the member that was reset, and
    /// `others` has the digests from the previous cluster. Any revision may be missing from either map.
    ///
    /// Two Raft logs share a prefix, so a write that recurs after a difference is a coincidence.
    #[must_use]
    pub fn compare<D: PartialEq>(committed: i64, kept: i64, own: &BTreeMap<i64, D>, others: &BTreeMap<i64, D>) -> Self {
        let mut shared = committed;

        for (&revision, digest) in own.iter().filter(|(revision, _)| (committed + 1..=kept).contains(revision)) {
            match others.get(&revision) {
                Some(other) if other == digest => shared = revision,
                Some(_) => return Self { shared, possibly_shared: revision - 1 },
                None => {}
            }
        }

        Self { shared, possibly_shared: kept }
    }
}

/// The revisions of one timeline after which the current data lacks its changes.
#[derive(Clone, Copy, Debug)]
pub struct TimelineCuts {
    /// The later revisions are on the other side of a fork.
    pub fork: i64,
    /// A restore has discarded the later revisions.
    pub restore: i64,
    pub reset: Option<ResetCut>,
}

impl TimelineCuts {
    pub const NONE: Self = Self { fork: i64::MAX, restore: i64::MAX, reset: None };

    /// Returns the revision after which the current data is known to lack all changes.
    #[must_use]
    pub fn last_possibly_kept(&self) -> i64 {
        self.fork.min(self.restore).min(self.reset.map_or(i64::MAX, |reset| reset.possibly_shared))
    }

    #[must_use]
    pub const fn fate(&self, revision: i64) -> ChangeFate {
        match self.reset {
            _ if revision > self.fork => ChangeFate::Diverged,
            _ if revision > self.restore => ChangeFate::Discarded,
            Some(reset) if revision > reset.possibly_shared => ChangeFate::LostInReset,
            Some(reset) if revision > reset.shared => ChangeFate::Uncertain,
            _ => ChangeFate::Kept,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::ChangeFate::{Discarded, Diverged, Kept, LostInReset, Uncertain};
    use super::*;

    /// Each letter is the write of one revision, starting with revision 11. A dot is a revision that is not archived.
    fn digests(writes: &str) -> BTreeMap<i64, char> {
        (11..).zip(writes.chars()).filter(|(_, write)| *write != '.').collect()
    }

    fn after_reset(reset: ResetCut) -> TimelineCuts {
        TimelineCuts { reset: Some(reset), ..TimelineCuts::NONE }
    }

    #[test]
    fn reset_keeps_the_previous_writes_up_to_the_first_difference() {
        for (own, others, expected) in [
            ("abc", "abc", [Kept, Kept, Kept]),
            ("abc", "axc", [Kept, LostInReset, LostInReset]),
            ("abc", "a..", [Kept, Uncertain, Uncertain]),
            ("...", "abc", [Uncertain, Uncertain, Uncertain]),
            (".bc", "abx", [Kept, Kept, LostInReset]),
            (".bc", "axy", [Uncertain, LostInReset, LostInReset]),
        ] {
            let cuts = after_reset(ResetCut::compare(10, 13, &digests(own), &digests(others)));
            assert_eq!([11, 12, 13].map(|revision| cuts.fate(revision)), expected, "{own} and {others}");
            assert_eq!([cuts.fate(10), cuts.fate(14)], [Kept, LostInReset], "{own} and {others}");
        }
    }

    #[test]
    fn fork_and_restore_take_precedence_over_a_reset() {
        let cuts = TimelineCuts { fork: 4, restore: 3, reset: Some(ResetCut { shared: 1, possibly_shared: 2 }) };
        let fates = [1, 2, 3, 4, 5].map(|revision| cuts.fate(revision));
        assert_eq!(fates, [Kept, Uncertain, LostInReset, Discarded, Diverged]);
    }

    proptest! {
        #[test]
        fn missing_segments_never_cause_a_wrong_fate(
            shared in 10i64..=20,
            own in prop::collection::btree_set(5i64..25, 0..20),
            others in prop::collection::btree_set(5i64..25, 0..20),
        ) {
            let own = own.into_iter().map(|revision| (revision, false)).collect();
            let others = others.into_iter().map(|revision| (revision, revision > shared)).collect();
            let cuts = after_reset(ResetCut::compare(10, 20, &own, &others));

            for revision in 1..30 {
                let fate = cuts.fate(revision);
                let truth = if revision <= shared { Kept } else { LostInReset };
                prop_assert!(fate == truth || fate == Uncertain);
                prop_assert_eq!(fate.is_lacking(), revision > cuts.last_possibly_kept());
            }
        }
    }
}
