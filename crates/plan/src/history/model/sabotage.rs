//! The faults with which the model tests itself.

/// A rule that the model leaves out, to show that it would notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sabotage {
    /// Servers create an empty cluster beside their backups.
    StartBesideBackups,
    /// Servers write no `outlived` records.
    NeverOutlive,
    /// Every query is refused with a list of all histories.
    AlwaysRefuse,
    /// Snapshots that need another token are never mentioned.
    HideOtherTokens,
    /// A copy counts as a clone before it has backed up a write.
    EveryMoveWrites,
}
