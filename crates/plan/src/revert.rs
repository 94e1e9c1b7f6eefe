//! Decides what `undelete`, `revert`, `copy-back` and the dashboard do with one key.

/// A key as it was at the target moment, or as it is now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyState {
    Missing,
    Present,
    /// The key is attached to a lease.
    Leased,
}

/// The kind of repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairPolicy {
    /// Write the missing keys, even those that had a lease.
    CopyMissing,
    /// Write every key that differs, whatever clients do in the meantime.
    Overwrite,
    Undelete,
    Revert,
    /// Also delete the keys that have been created since.
    RevertAndDelete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairAction {
    /// The key exists, and needs no write.
    Nothing,
    /// Write the earlier value.
    Write,
    Delete,
    /// Leave a key that has been created since.
    KeepCreated,
    /// Leave a key that has or had a lease. Its client owns it, and a write would stop it from expiring.
    SkipLeased,
}

impl KeyState {
    /// Returns the state of a key with this lease ID, or of a missing key.
    #[must_use]
    pub const fn of(lease: Option<i64>) -> Self {
        match lease {
            None => Self::Missing,
            Some(0) => Self::Present,
            Some(_) => Self::Leased,
        }
    }
}

impl RepairPolicy {
    #[must_use]
    pub const fn keeps_existing(self) -> bool {
        matches!(self, Self::CopyMissing | Self::Undelete)
    }

    #[must_use]
    pub const fn is_revert(self) -> bool {
        matches!(self, Self::Revert | Self::RevertAndDelete)
    }

    /// Decides about a key that does not have its earlier value.
    #[must_use]
    pub const fn decide(self, then: KeyState, now: KeyState) -> RepairAction {
        use KeyState::{Leased, Missing, Present};
        match (self, then, now) {
            (_, Missing, Missing) | (Self::CopyMissing | Self::Undelete, _, Present | Leased) => RepairAction::Nothing,
            (Self::Undelete | Self::Revert | Self::RevertAndDelete, Leased, _)
            | (Self::Revert | Self::RevertAndDelete, _, Leased) => RepairAction::SkipLeased,
            (Self::RevertAndDelete, Missing, _) => RepairAction::Delete,
            (_, Missing, _) => RepairAction::KeepCreated,
            _ => RepairAction::Write,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::KeyState::*;
    use super::RepairAction::*;
    use super::RepairPolicy::*;

    #[test]
    fn only_copy_back_writes_keys_with_leases() {
        for (then, now, expected) in [
            (Present, Missing, [Write; 5]),
            (Present, Present, [Nothing, Write, Nothing, Write, Write]),
            (Present, Leased, [Nothing, Write, Nothing, SkipLeased, SkipLeased]),
            (Leased, Missing, [Write, Write, SkipLeased, SkipLeased, SkipLeased]),
            (Leased, Present, [Nothing, Write, Nothing, SkipLeased, SkipLeased]),
            (Missing, Present, [Nothing, KeepCreated, Nothing, KeepCreated, Delete]),
            (Missing, Leased, [Nothing, KeepCreated, Nothing, SkipLeased, SkipLeased]),
        ] {
            let policies = [CopyMissing, Overwrite, Undelete, Revert, RevertAndDelete];
            assert_eq!(policies.map(|policy| policy.decide(then, now)), expected, "{then:?} {now:?}");
        }
    }
}
