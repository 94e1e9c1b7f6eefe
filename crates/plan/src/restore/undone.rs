//! Decides whether an undo has returned a server's data from a cluster that the backups still present as its successor.
//!
//! The backups only get a record of an undo once a server is serving again and reaches them. Until then, the undone
//! cluster's backups must not replace the data, which may have later writes.

use std::collections::BTreeSet;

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
    /// The IDs of the clusters that the server has been in before.
    pub earlier_ids: BTreeSet<String>,
    /// When the data was fetched from a shared database, in Unix milliseconds. A copy is fetched again after an undo.
    pub copy_fetched_ms: Option<u64>,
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

        let graph = TimelineGraph::new(facts);
        let theirs = graph.summary(successor);

        // The database had this server's cluster again after the successor began, and has kept it unless the successor
        // has served since. That also shows on a server that was down in between.
        if let Some(fetched_ms) = self.copy_fetched_ms
            && fetched_ms > theirs.first_ms
        {
            let is_claimed_since = claims(facts, successor).any(|claim| claim.time_ms > fetched_ms);
            return !is_claimed_since && theirs.last_ms <= fetched_ms.saturating_add(CLOCK_TOLERANCE_MS);
        }

        // This server has missed an undo if the successor is the older cluster, or has outlived a recorded undo.
        let has_replaced = |claim: &TimelineRecord| {
            claim.time_ms >= theirs.first_ms || claim.replaces.iter().any(|end| end.timeline == *successor)
        };
        let is_revived = graph.summary(own).first_ms >= theirs.first_ms || claims(facts, own).any(has_replaced);
        self.earlier_ids.contains(&successor.cluster_id) && !is_revived
    }
}

/// Returns the records with which `timeline` has replaced or outlived another timeline.
fn claims<'a>(facts: &'a BackupFacts, timeline: &'a Timeline) -> impl Iterator<Item = &'a TimelineRecord> {
    let records = facts.records.iter().map(|known| &known.record);
    records.filter(move |one| one.timeline == *timeline && (!one.replaces.is_empty() || !one.outlived.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::fixtures::{Folder, timeline};
    use crate::history::record::RecordReason::{Continued, Restored};

    #[test]
    fn successor_is_undone_if_the_server_has_returned_from_it() {
        let claimed = || Folder::default().record("b", Restored, 100, &[("a", 10)]);
        let restored = || claimed().snapshot("a", 10, 1).snapshot("b", 20, 110);
        let undone = || restored().record("a", Continued, 200, &[("b", 20)]);
        let redone = || undone().record("b", Continued, 300, &[("a", 10)]);
        let resumed = restored().snapshot("b", 30, 300);
        let pruned = claimed().record("a", Continued, 200, &[("b", 20)]);

        let stale = UndoEvidence::default();
        let undoer = UndoEvidence { undone_here: Some("b".into()), ..stale.clone() };
        let member = UndoEvidence { earlier_ids: ["a".into(), "b".into()].into(), ..stale.clone() };
        let fetched = |second: u64| UndoEvidence { copy_fetched_ms: Some(second * 1000), ..stale.clone() };

        for (what, evidence, folder, own, successor, expected) in [
            ("the server of the undo", &undoer, restored(), "a", "b", true),
            ("a member that missed the restore", &stale, restored(), "a", "b", false),
            ("a member that rejoined after the undo", &member, restored(), "a", "b", true),
            ("a member that missed the undo", &member, undone(), "b", "a", false),
            ("the same without the first files", &member, pruned, "b", "a", false),
            ("a member that missed an undo of the undo", &member, redone(), "a", "b", false),
            ("a copy that missed the restore", &fetched(50), restored(), "a", "b", false),
            ("a copy that followed the undo", &fetched(200), restored(), "a", "b", true),
            ("a copy that missed the undo", &fetched(100), undone(), "b", "a", false),
            ("a copy that missed an undo of the undo", &fetched(200), redone(), "a", "b", false),
            ("the same without records", &fetched(200), resumed, "a", "b", false),
            ("a copy that followed an undo of the undo", &fetched(300), undone(), "b", "a", true),
        ] {
            assert_eq!(evidence.is_undone(&folder.facts, &timeline(own), &timeline(successor)), expected, "{what}");
        }
    }
}
