//! Decides whether an undo has returned a server's data from a cluster that the backups still present as its successor.
//!
//! The backups only get a record of an undo once a server is serving again and reaches them. Until then, the undone
//! cluster's backups must not replace the data, which may have later writes.

use std::time::SystemTime;

use crate::revision::clock_revision;

/// A server's data, and a cluster that has replaced that data's cluster according to the backups.
#[derive(Clone, Copy, Debug)]
pub struct SuccessorFacts {
    pub own_revision: i64,
    /// The highest revision in the successor's backups.
    pub successor_revision: i64,
    pub successor_began: SystemTime,
    /// True if the server's record lists the successor as one of its earlier clusters.
    pub has_left_successor: bool,
    /// True if the data is a copy of a shared database, which also follows an undo on another server.
    pub is_shared: bool,
    /// The value of `cluster-reset-bump-revision`, if it is set.
    pub configured_bump: Option<u64>,
}

impl SuccessorFacts {
    #[must_use]
    pub fn is_undone(&self) -> bool {
        // On a shared database, each restore and undo bumps the revision, so the higher revision is the later state.
        // That also holds for a server that was down during the restore, or has missed an undo of the undo.
        let is_bumped = match self.configured_bump {
            Some(by) => by > 0,
            None => self.own_revision >= clock_revision(self.successor_began),
        };
        if self.is_shared && is_bumped { self.own_revision > self.successor_revision } else { self.has_left_successor }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn successor_is_undone_if_the_server_has_left_it_or_was_bumped_past_it() {
        let successor_began = UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let bumped = clock_revision(successor_began);

        for (what, is_shared, configured_bump, own_revision, successor_revision, has_left_successor, expected) in [
            ("a member that missed a restore", false, None, 50, bumped, false, false),
            ("a member that missed a reset", false, Some(100), 50, 40, false, false),
            ("a member after an undo without a bump", false, None, 50, bumped, true, true),
            ("a copy that missed a restore", true, None, 50, bumped, false, false),
            ("a copy that missed a restore without a bump", true, None, bumped - 1, 40, false, false),
            ("a copy that only saw the undo", true, None, bumped + 9, bumped, false, true),
            ("a copy that only saw an undo with a set bump", true, Some(100), 250, 150, false, true),
            ("a copy that missed an undo of the undo", true, None, bumped + 9, bumped + 99, true, false),
            ("a copy after an undo without a bump", true, Some(0), 50, 60, true, true),
            ("a copy that missed a restore with bumps turned off", true, Some(0), 50, 40, false, false),
        ] {
            let facts = SuccessorFacts {
                own_revision,
                successor_revision,
                successor_began,
                has_left_successor,
                is_shared,
                configured_bump,
            };
            assert_eq!(facts.is_undone(), expected, "{what}");
        }
    }
}
