//! Decides whether an undo has returned a server's data from a cluster that the backups still present as its successor.
//!
//! The backups only get a record of an undo once a server is serving again and reaches them. Until then, the undone
//! cluster's backups must not replace the data, which may have later writes.

use crate::archive::clock::CLOCK_TOLERANCE_MS;
use crate::archive::name::Timeline;
use crate::history::facts::BackupFacts;
use crate::history::graph::TimelineGraph;
use crate::history::record::TimelineRecord;

/// The facts on a server's disk that show whether it has returned to its cluster from a later cluster.
#[derive(Clone, Debug, Default)]
pub struct UndoEvidence {
    /// The ID of the cluster whose data an undo has replaced, if that was the last operation on this server.
    pub undone_here: Option<String>,
    /// When the server fetched its data from a shared database, or by rejoining its cluster, in Unix milliseconds.
    pub fetched_ms: Option<u64>,
}

impl UndoEvidence {
    /// Checks whether the server's data, which is on `own`, has been brought back after `successor` replaced it.
    #[must_use]
    pub fn is_undone(&self, facts: &BackupFacts, own: &Timeline, successor: &Timeline) -> bool {
        if successor.cluster_id == own.cluster_id {
            return false;
        }
        if self.undone_here.as_ref() == Some(&successor.cluster_id) {
            return true;
        }

        // The server's cluster was serving when the data was fetched. That only ends the successor if it had begun by
        // then, and has neither served nor claimed to replace a timeline since.
        let Some(fetched_ms) = self.fetched_ms else { return false };
        let graph = TimelineGraph::new(facts);
        let theirs = graph.summary(successor);
        let is_later_claim = |record: &TimelineRecord| {
            let is_claim = !record.replaces.is_empty() || !record.outlived.is_empty();
            is_claim && record.timeline == *successor && record.time_ms > fetched_ms
        };

        (1..fetched_ms).contains(&theirs.first_ms)
            && theirs.last_ms <= fetched_ms.saturating_add(CLOCK_TOLERANCE_MS)
            && !facts.records.iter().any(|known| is_later_claim(&known.record))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::fixtures::{Folder, timeline};
    use crate::history::record::RecordReason::{Continued, Restored};

    #[test]
    fn successor_is_undone_if_the_server_has_returned_from_it() {
        let original = || Folder::default().snapshot("a", 10, 1);
        let restored = || original().record("b", Restored, 100, &[("a", 10)]).snapshot("b", 20, 110);
        let undone = || restored().record("a", Continued, 200, &[("b", 20)]);
        let redone = undone().record("b", Continued, 201, &[("a", 10)]);
        let resumed = restored().snapshot("b", 30, 300);

        let stale = UndoEvidence::default();
        let undoer = UndoEvidence { undone_here: Some("b".into()), fetched_ms: None };
        let fetched = |second: u64| UndoEvidence { undone_here: None, fetched_ms: Some(second * 1000) };

        for (what, evidence, folder, own, successor, expected) in [
            ("the server of the undo", &undoer, restored(), "a", "b", true),
            ("a member that missed the restore", &stale, restored(), "a", "b", false),
            ("a member that missed the undo", &stale, undone(), "b", "a", false),
            ("a copy that missed the restore", &fetched(50), restored(), "a", "b", false),
            ("a copy that followed the undo", &fetched(200), restored(), "a", "b", true),
            ("a copy that missed the undo", &fetched(100), undone(), "b", "a", false),
            ("a copy that missed an undo of the undo", &fetched(200), redone, "a", "b", false),
            ("the same without records", &fetched(200), resumed, "a", "b", false),
            ("a copy that followed an undo of the undo", &fetched(300), undone(), "b", "a", true),
            ("a successor without files", &fetched(200), original(), "a", "b", false),
        ] {
            assert_eq!(evidence.is_undone(&folder.facts, &timeline(own), &timeline(successor)), expected, "{what}");
        }
    }
}
