//! Decides from the bucket whether the cluster is still serving without a server that has no quorum.
//!
//! Only a quorum can write, so another server's backup of a later revision proves that there was a quorum. Both sides
//! of a network partition often still reach the bucket.

use quorate_base::error::{ActionCondition, Advice, AdvisedAction, diagnostic};
use quorate_base::text::{escape_control, format_ago};

/// A write that is older than this does not suggest that the cluster is still serving. Uploads take up to ten seconds.
const RECENT_WRITE_MS: u64 = 70_000;
/// The margin for the time of the last quorum, which is recorded every two seconds and in whole seconds.
const QUORUM_PRECISION_MS: u64 = 3_000;

/// The last write in a file that a server has uploaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LateWrite {
    pub node: String,
    pub revision: i64,
    /// When `node` received the write or took the snapshot, in Unix milliseconds on its clock.
    pub time_ms: u64,
    /// True for a snapshot, whose last write may be much older than the file.
    pub is_snapshot: bool,
}

/// How far a server had got when it last had a quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LostQuorum {
    pub node: String,
    pub revision: i64,
    /// The time in Unix milliseconds, or 0 if it is unknown.
    pub time_ms: u64,
}

impl LostQuorum {
    /// Returns the newest of the `uploads` that the cluster has made without this server.
    pub fn newest_after(&self, uploads: impl IntoIterator<Item = LateWrite>) -> Option<LateWrite> {
        let is_later = |write: &LateWrite| {
            write.node != self.node
                && write.revision > self.revision
                && write.time_ms > self.time_ms.saturating_add(QUORUM_PRECISION_MS)
        };
        uploads.into_iter().filter(is_later).max_by_key(|write| (write.revision, !write.is_snapshot, write.time_ms))
    }
}

/// A late write, as the status and the plan show it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LateWriteFinding {
    pub node: String,
    pub text: String,
    pub is_recent: bool,
}

impl LateWrite {
    /// Checks whether the cluster may still be serving.
    #[must_use]
    pub const fn is_recent(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.time_ms) <= RECENT_WRITE_MS
    }

    /// Checks whether a watch of the bucket could prove that the cluster is serving. Snapshots are too rare for that.
    #[must_use]
    pub const fn is_worth_watching(&self, now_ms: u64) -> bool {
        self.is_recent(now_ms) && !self.is_snapshot
    }

    /// Checks whether the cluster made this write after a watch began at `began_ms`, when the bucket ended with
    /// `first`. A server without a quorum can still upload older writes, which prove nothing.
    #[must_use]
    pub const fn proves_quorum(&self, first: &Self, began_ms: u64) -> bool {
        !self.is_snapshot && self.revision > first.revision && self.time_ms > began_ms
    }

    #[must_use]
    pub fn finding(&self, now_ms: u64) -> LateWriteFinding {
        let node = escape_control(&self.node);
        let what = if self.is_snapshot { "uploaded a snapshot with newer writes" } else { "archived a write" };
        let ago = format_ago(self.time_ms.min(now_ms) / 1000, now_ms / 1000);

        let is_recent = self.is_recent(now_ms);
        let meaning = if is_recent { "are probably still serving clients" } else { "kept serving clients without it" };
        let text = format!("{node} {what} {ago}, after this server had lost its quorum, so other servers {meaning}");
        LateWriteFinding { node, text, is_recent }
    }
}

/// What a recovery has seen while it was watching the bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchOutcome {
    Unanswered,
    Unchanged,
    /// The bucket has gained writes that are dated before the watch.
    OlderWrites,
    /// This node has archived a write that the cluster made during the watch.
    NewWrite(String),
}

impl WatchOutcome {
    /// Compares the `newest` write with the `first` write of a watch that began at `began_ms`.
    #[must_use]
    pub fn of(first: &LateWrite, newest: &LateWrite, began_ms: u64) -> Self {
        if newest.proves_quorum(first, began_ms) {
            Self::NewWrite(newest.node.clone())
        } else if newest.revision > first.revision {
            Self::OlderWrites
        } else {
            Self::Unchanged
        }
    }

    /// Returns the node that has proved that the cluster is serving.
    #[must_use]
    pub fn writer(&self) -> Option<&str> {
        if let Self::NewWrite(node) = self { Some(node) } else { None }
    }

    /// Returns the note for a recovery that continues.
    #[must_use]
    pub fn describe(&self, finding: &LateWriteFinding) -> String {
        let since = match self {
            Self::Unanswered => "and the bucket has not responded since. Make sure that it has stopped",
            Self::Unchanged => "but the bucket has gained none since",
            Self::OlderWrites | Self::NewWrite(_) => {
                "and the bucket has gained more since. They are dated before this recovery, which only proves that \
                 it has stopped if the clocks agree"
            }
        };
        format!("{} was still archiving writes shortly before this recovery, {since}", finding.node)
    }
}

/// The bucket has gained a write while a recovery was watching it.
#[derive(Debug, thiserror::Error)]
#[error(
    "{} has just archived a new write in the bucket, so the cluster is still serving clients without this server; \
     nothing was changed",
    escape_control(node)
)]
pub struct ClusterStillWrites {
    pub node: String,
    /// The flag that overrides this refusal.
    pub flag: &'static str,
}

diagnostic! { ClusterStillWrites {
    Self { flag, .. } => ClusterHasQuorum({
        let anyway = AdvisedAction::repeat_with([*flag]).when(ActionCondition::LossAccepted);
        let text = format!(
            "repair the network between this server and the other servers, or stop them first. To create a second \
             cluster anyway, add {anyway}"
        );
        Advice::new(text, [anyway])
    }),
}}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn write(node: &str, revision: i64, time_ms: u64) -> LateWrite {
        LateWrite { node: node.into(), revision, time_ms, is_snapshot: false }
    }

    #[test]
    fn only_another_servers_later_write_counts() {
        let lost = LostQuorum { node: "n4".into(), revision: 50, time_ms: 100_000 };
        for (what, upload, counts) in [
            ("after the partition", write("n1", 51, 110_000), true),
            ("this server's own upload", write("n4", 51, 110_000), false),
            ("a write that this server has, on a clock that is ahead", write("n1", 50, 900_000), false),
            ("the last moments of the quorum", write("n1", 51, 102_000), false),
        ] {
            assert_eq!(lost.newest_after([upload]).is_some(), counts, "{what}");
        }
    }

    #[test]
    fn only_a_write_during_the_watch_stops_a_recovery() {
        let first = write("n1", 60, 195_000);
        assert!(first.is_recent(200_000) && first.is_recent(100_000) && !first.is_recent(300_000));

        for (what, seen, expected) in [
            ("a new write", write("n1", 61, 201_000), WatchOutcome::NewWrite("n1".into())),
            ("a late upload by another server without a quorum", write("n5", 70, 199_000), WatchOutcome::OlderWrites),
            ("the same write, on a clock that is ahead", write("n2", 60, 230_000), WatchOutcome::Unchanged),
            ("a snapshot", LateWrite { is_snapshot: true, ..write("n1", 61, 201_000) }, WatchOutcome::OlderWrites),
        ] {
            assert_eq!(WatchOutcome::of(&first, &seen, 200_000), expected, "{what}");
        }
    }

    proptest! {
        #[test]
        fn uploads_of_writes_from_before_the_watch_never_stop_a_recovery(
            uploads in prop::collection::vec((0..100i64, 0..=200_000u64), 0..8)
        ) {
            let newest = LostQuorum::default().newest_after(uploads.iter().map(|(rev, ms)| write("n1", *rev, *ms)));
            prop_assert!(!newest.is_some_and(|newest| newest.proves_quorum(&write("n1", 0, 0), 200_000)));
        }
    }
}
