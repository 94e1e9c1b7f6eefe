//! What the restore of a backup costs. Every plan, prompt and page shows the loss from this type.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::restore::DEFAULT_REVISION_BUMP;

/// The part of the current data that a restored backup lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoreLoss {
    /// The backup's revision, if the current data continues from it.
    pub after_revision: Option<i64>,
    /// The number of later revisions at the time of the plan, if they can be counted.
    pub revisions: Option<u64>,
    /// True if a compaction has removed the proof that the data continues from the backup, so that more may be lost.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_minimum: bool,
    /// True if all leases are deleted, together with their keys.
    pub drops_leases: bool,
}

/// Returns the number of revisions from `then` to `now`, or `None` if the difference cannot come from writes alone.
#[must_use]
pub fn revisions_between(then: i64, now: i64) -> Option<u64> {
    u64::try_from(now.checked_sub(then)?).ok().filter(|written| *written < DEFAULT_REVISION_BUMP)
}

impl RestoreLoss {
    /// `current` is the revision of the data that is replaced.
    #[must_use]
    pub fn new(after_revision: Option<i64>, current: i64, drops_leases: bool) -> Self {
        let revisions = after_revision.and_then(|then| revisions_between(then, current));
        Self { after_revision, revisions, is_minimum: false, drops_leases }
    }

    /// Drops the count if `is_partial` is true, because there may be more writes than the counted data has.
    #[must_use]
    pub fn uncounted_if(self, is_partial: bool) -> Self {
        if is_partial { Self { revisions: None, ..self } } else { self }
    }

    /// Turns the count into a lower bound. A bound of zero is dropped, because it does not mean that nothing is lost.
    #[must_use]
    pub fn as_minimum(self) -> Self {
        Self { is_minimum: true, ..self }.uncounted_if(self.revisions == Some(0))
    }

    /// Drops the count if it ends before `revision`, which the cluster is known to have reached.
    #[must_use]
    pub fn reaching(self, revision: i64) -> Self {
        let known = self.after_revision.and_then(|then| revisions_between(then, revision));
        self.uncounted_if(known > self.revisions)
    }

    /// Checks whether the lost revisions have been counted, and none of them is later than `revision`.
    #[must_use]
    pub fn ends_by(self, revision: i64) -> bool {
        let reached = self.after_revision.and_then(|then| revisions_between(then, revision));
        self.revisions.is_some() && !self.is_minimum && self.revisions <= reached
    }
}

impl fmt::Display for RestoreLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_minimum && self.revisions.is_some() {
            f.write_str("at least ")?;
        }
        match self.revisions {
            Some(0) => f.write_str("no changes to keys"),
            Some(1) => f.write_str("1 later revision"),
            Some(count) => write!(f, "{count} later revisions"),
            None => f.write_str("any later writes"),
        }?;
        if self.drops_leases {
            f.write_str(". Keys with a lease are dropped, unless you add --keep-leases")
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_are_counted() {
        for (backup, current, expected) in [
            (Some(5), 8, Some(3)),
            (Some(5), 5, Some(0)),
            (Some(5), 4, None),
            (Some(5), 1 << 42, None),
            (None, 8, None),
        ] {
            assert_eq!(RestoreLoss::new(backup, current, true).revisions, expected);
        }
    }

    #[test]
    fn count_is_dropped_if_later_revisions_are_known() {
        let loss = RestoreLoss::new(Some(5), 8, true);
        assert_eq!([0, 8, 9].map(|known| loss.reaching(known).revisions), [Some(3), Some(3), None]);
    }

    #[test]
    fn only_a_counted_loss_has_an_end() {
        let loss = RestoreLoss::new(Some(5), 8, true);
        assert_eq!([0, 7, 8, 9].map(|revision| loss.ends_by(revision)), [false, false, true, true]);
        assert!(!loss.uncounted_if(true).ends_by(9));
        assert!(!RestoreLoss::new(None, 8, true).ends_by(9));
    }

    #[test]
    fn minimum_has_no_end_and_is_never_zero() {
        let loss = RestoreLoss::new(Some(5), 8, false).as_minimum();
        assert_eq!(loss.to_string(), "at least 3 later revisions");
        assert!(!loss.ends_by(9));
        assert_eq!(RestoreLoss::new(Some(5), 5, false).as_minimum().revisions, None);
    }

    #[test]
    fn loss_names_the_flag_that_keeps_leases() {
        assert!(RestoreLoss::new(Some(5), 7, true).to_string().ends_with("--keep-leases"));
        assert_eq!(RestoreLoss::new(Some(5), 5, false).to_string(), "no changes to keys");
    }
}
