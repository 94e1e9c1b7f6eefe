//! Decides where the archiver continues after it has connected to etcd.

/// The archiver does not catch up on more revisions than this, because a watcher that is far behind delays etcd's
/// writes (etcd#22264). It leaves a gap instead.
pub const MAX_CATCH_UP_REVISIONS: i64 = 20_000;

/// What etcd still has of the last archived revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevisionHistory {
    /// All of its changes can be watched.
    Complete,
    /// It is the compact revision, so only the changes after it can be watched.
    CompactedAt,
    /// The compaction has passed it.
    Compacted,
}

/// How the archiver continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResumeDecision {
    /// Watch the last archived revision again, and continue if it still has the same changes.
    Compare,
    /// Continue after the last archived revision, which can no longer be compared.
    Continue,
    /// Skip to etcd's current revision.
    Gap,
    /// etcd has gone back to older data, so start a new timeline.
    Fork,
}

/// Decides how to continue a timeline whose segments end at `archived`, when etcd is at the revision `current`.
#[must_use]
pub fn resume(archived: i64, current: i64, history: RevisionHistory) -> ResumeDecision {
    match history {
        _ if current < archived => ResumeDecision::Fork,
        _ if current - archived > MAX_CATCH_UP_REVISIONS => ResumeDecision::Gap,
        RevisionHistory::Complete => ResumeDecision::Compare,
        RevisionHistory::CompactedAt => ResumeDecision::Continue,
        RevisionHistory::Compacted => ResumeDecision::Gap,
    }
}

/// What the bucket's files on one timeline show about etcd's history, from the weakest finding to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimelineAgreement {
    /// None of them can be compared.
    Unknown,
    Same,
    /// They have a revision that etcd lacks, other changes, or a file that a copy of this server has written.
    Different,
}

impl TimelineAgreement {
    /// Checks whether a server may record on the timeline. `is_own` is true if it or another member already does so.
    #[must_use]
    pub fn allows(self, is_own: bool) -> bool {
        self == Self::Same || (self == Self::Unknown && is_own)
    }
}

#[cfg(test)]
mod tests {
    use super::ResumeDecision::{Compare, Continue, Fork, Gap};
    use super::RevisionHistory::{Compacted, CompactedAt, Complete};
    use super::*;

    #[test]
    fn the_archiver_only_continues_where_no_revision_is_lost() {
        for (current, history, expected) in [
            (100, Complete, Compare),
            (20_100, Complete, Compare),
            (20_101, Complete, Gap),
            (150, CompactedAt, Continue),
            (150, Compacted, Gap),
            (99, Complete, Fork),
        ] {
            assert_eq!(resume(100, current, history), expected, "{current} {history:?}");
        }
    }
}
