//! Decides whether an undo has returned a server's data from a cluster that the backups still present as its successor.
//!
//! The backups only get a record of an undo once a server is serving again and reaches them. Until then, the undone
//! cluster's backups must not replace the data, which may have later writes.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use crate::archive::clock::CLOCK_TOLERANCE_MS;
use crate::archive::name::Timeline;
use crate::archive::resolve::ArchivePoint;
use crate::history::facts::BackupFacts;
use crate::history::graph::TimelineGraph;
use crate::history::record::TimelineRecord;
use crate::revision::clock_revision;

/// How far the clock of the server that ran an undo may be ahead. A higher revision does not come from the clock.
const MAX_CLOCK_LEAD_MS: u64 = 300_000;

/// The facts on a server's disk that show whether it has returned to its cluster from a later cluster.
#[derive(Clone, Debug, Default)]
pub struct UndoEvidence {
    /// The ID of the cluster whose data an undo has replaced, if that was the last operation on this server.
    pub undone_here: Option<String>,
    /// The IDs of the clusters that the server has been in before.
    pub earlier_ids: BTreeSet<String>,
    /// When the data was last written, in Unix milliseconds, if it is a copy of a shared database. Such a copy follows
    /// an undo on another server.
    pub copy_written_ms: Option<u64>,
}

impl UndoEvidence {
    /// Checks whether the server's data, which ends at `own`, has been brought back after `successor` replaced it.
    #[must_use]
    pub fn is_undone(&self, facts: &BackupFacts, own: &ArchivePoint, successor: &Timeline) -> bool {
        if successor.cluster_id == own.timeline.cluster_id {
            return false;
        }
        if self.undone_here.as_ref() == Some(&successor.cluster_id) {
            return true;
        }

        let graph = TimelineGraph::new(facts);
        let theirs = graph.summary(successor);
        let written_ms = self.copy_written_ms;

        // An undo bumps the revision from the clock, so it also shows on a copy that was down during the restore.
        let claimed_ms = claims(facts, successor).map(|one| one.time_ms).fold(theirs.first_ms, u64::max);
        let is_bumped_since = written_ms.is_some_and(|written_ms| {
            let latest = revision_at(written_ms.saturating_add(MAX_CLOCK_LEAD_MS));
            (revision_at(claimed_ms)..=latest).contains(&own.revision)
        });
        if is_bumped_since && theirs.has_backups {
            return own.revision > theirs.last_revision;
        }

        // This server has missed an undo if the successor has served since the copy's last write, is the older cluster,
        // or has outlived a recorded undo.
        let has_served_since = written_ms.is_some_and(|ms| ms.saturating_add(CLOCK_TOLERANCE_MS) < theirs.last_ms);
        let was_replaced = |claim: &TimelineRecord| {
            claim.time_ms >= theirs.first_ms || claim.replaces.iter().any(|end| end.timeline == *successor)
        };
        let is_revived = has_served_since
            || graph.summary(&own.timeline).first_ms >= theirs.first_ms
            || claims(facts, &own.timeline).any(was_replaced);
        self.earlier_ids.contains(&successor.cluster_id) && !is_revived
    }
}

/// Returns the records with which `timeline` has replaced or outlived another timeline.
fn claims<'a>(facts: &'a BackupFacts, timeline: &'a Timeline) -> impl Iterator<Item = &'a TimelineRecord> {
    let records = facts.records.iter().map(|known| &known.record);
    records.filter(move |one| one.timeline == *timeline && (!one.replaces.is_empty() || !one.outlived.is_empty()))
}

fn revision_at(time_ms: u64) -> i64 {
    clock_revision(UNIX_EPOCH + Duration::from_millis(time_ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::fixtures::{Folder, point, timeline};
    use crate::history::record::RecordReason::{Continued, Restored};

    #[test]
    fn successor_is_undone_if_the_server_has_left_it_or_was_bumped_past_it() {
        const RESTORED: u64 = 1_800_000_000;
        let bumped = revision_at(RESTORED * 1000);
        let unsaved = || Folder::default().snapshot("a", 10, 1).record("b", Restored, RESTORED, &[("a", 10)]);
        let restored = || unsaved().snapshot("b", bumped, RESTORED + 1);
        let undone = || restored().record("a", Continued, RESTORED + 2, &[("b", bumped)]);
        let redone = || undone().record("b", Continued, RESTORED + 60, &[("a", 10)]);

        let member = UndoEvidence::default();
        let copy = UndoEvidence { copy_written_ms: Some((RESTORED + 2) * 1000), ..member.clone() };
        let returned = UndoEvidence { earlier_ids: ["a".into(), "b".into()].into(), ..copy.clone() };
        let pruned = Folder::default().record("b", Restored, 5, &[("a", 10)]).record("a", Continued, 9, &[("b", 20)]);
        let resumed = restored().snapshot("b", 20, RESTORED + 60);
        let undoer = UndoEvidence { undone_here: Some("b".into()), ..member.clone() };

        for (what, evidence, folder, own, successor, expected) in [
            ("a member that missed the restore", &member, restored(), point("a", bumped + 9), "b", false),
            ("the server of the undo", &undoer, redone(), point("a", 10), "b", true),
            ("a copy that missed the restore", &copy, restored(), point("a", 10), "b", false),
            ("a restore without a bump", &copy, unsaved().snapshot("b", 5, RESTORED), point("a", 10), "b", false),
            ("a successor without backups", &copy, unsaved(), point("a", bumped + 9), "b", false),
            ("a copy that only saw the undo", &copy, restored(), point("a", bumped + 9), "b", true),
            ("an undo without a bump", &returned, restored(), point("a", 10), "b", true),
            ("a revision that is ahead of the clock", &copy, restored(), point("a", 2 * bumped), "b", false),
            ("a revived cluster without its first files", &returned, pruned, point("b", 20), "a", false),
            ("a successor that has served since", &returned, resumed, point("a", 10), "b", false),
            ("a copy that missed the undo", &returned, undone(), point("b", bumped + 9), "a", false),
            ("a copy that missed an undo of the undo", &returned, redone(), point("a", bumped + 9), "b", false),
        ] {
            assert_eq!(evidence.is_undone(&folder.facts, &own, &timeline(successor)), expected, "{what}");
        }
    }
}
