//! Decides what `quorate revert` does with one key.

/// A key as it was at the target moment, or as it is now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyState {
    Missing,
    Present,
    /// The key is attached to a lease.
    Leased,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevertAction {
    /// The key already has its earlier value.
    Nothing,
    /// Write the earlier value.
    Write,
    Delete,
    /// Leave a key that has been created since.
    KeepCreated,
    /// Leave a key that has or had a lease. Its client owns it, and a write would stop it from expiring.
    SkipLeased,
}

/// `is_same` is true if the key has the same value in both states.
#[must_use]
pub const fn decide(then: KeyState, now: KeyState, is_same: bool, deletes_created: bool) -> RevertAction {
    match (then, now) {
        _ if is_same => RevertAction::Nothing,
        (KeyState::Missing, KeyState::Missing) => RevertAction::Nothing,
        (KeyState::Leased, _) | (_, KeyState::Leased) => RevertAction::SkipLeased,
        (KeyState::Missing, KeyState::Present) if deletes_created => RevertAction::Delete,
        (KeyState::Missing, KeyState::Present) => RevertAction::KeepCreated,
        (KeyState::Present, _) => RevertAction::Write,
    }
}

#[cfg(test)]
mod tests {
    use super::KeyState::{Leased, Missing, Present};
    use super::RevertAction::{Delete, KeepCreated, Nothing, SkipLeased, Write};
    use super::*;

    #[test]
    fn only_keys_without_leases_are_changed() {
        for (then, now, is_same, expected) in [
            (Present, Present, true, [Nothing, Nothing]),
            (Present, Present, false, [Write, Write]),
            (Present, Missing, false, [Write, Write]),
            (Missing, Present, false, [KeepCreated, Delete]),
            (Leased, Leased, true, [Nothing, Nothing]),
            (Leased, Missing, false, [SkipLeased, SkipLeased]),
            (Present, Leased, false, [SkipLeased, SkipLeased]),
            (Missing, Leased, false, [SkipLeased, SkipLeased]),
        ] {
            assert_eq!([false, true].map(|deletes| decide(then, now, is_same, deletes)), expected, "{then:?} {now:?}");
        }
    }
}
