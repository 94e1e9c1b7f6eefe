//! Decides what a server does after it has listed all backups: which records it writes, whether it leaves its timeline
//! although it has no archive, and whether it has to list the backups again soon.

use std::collections::{BTreeSet, HashSet};

use crate::archive::index::StoredSegment;
use crate::archive::name::Timeline;
use crate::archive::resolve::ArchivePoint;
use crate::history::choose::Viewer;
use crate::history::continuation::TimelineFork;
use crate::history::facts::BackupFacts;
use crate::history::graph::{History, TimelineGraph};
use crate::history::record::{DivergenceCause, KnownRecord, MachineStart, SavedSettings, TimelineRecord, Trust};
use crate::history::served::{TimelineChange, UncheckedStart};
use crate::history::stored::has_lost_snapshot;

/// How long the first base of another timeline is awaited.
const FIRST_BASE_TIMEOUT_MS: u64 = 3_600_000;

/// What a server that is serving `timeline` with a quorum knows besides the listing.
#[derive(Clone, Copy, Debug)]
pub struct SurveyFacts<'a> {
    pub viewer: &'a Viewer,
    pub timeline: &'a Timeline,
    /// The changes of timeline that the records may not describe fully yet.
    pub pending: &'a [TimelineChange],
    pub is_leader: bool,
    /// False until the archive has been compared with the bucket.
    pub is_confirmed: bool,
    /// True once the claims that were made before this start have been answered.
    pub has_caught_up: bool,
    /// The IDs of the records in the bucket.
    pub in_bucket: &'a BTreeSet<String>,
    pub now_ms: u64,
}

/// The records that the backups lack.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MissingRecords {
    pub changes: Vec<TimelineRecord>,
    /// The record that voids the claims on the timeline. Confirm the timeline's quorum again before you write it.
    pub outliving: Option<TimelineRecord>,
}

impl TimelineGraph {
    /// Returns the records that a server has to write.
    #[must_use]
    pub fn missing_records(&self, facts: &BackupFacts, survey: &SurveyFacts<'_>) -> MissingRecords {
        let Viewer { node, served, .. } = survey.viewer;
        let changes = survey.pending.iter().filter_map(|change| change.missing_record(facts, self, node)).collect();

        // A server that returns to a timeline voids the claim on it at once, whether or not it is the leader.
        let has_returned = survey.pending.last().is_some_and(|change| change.from.is_some());
        let may_void = (survey.is_leader || has_returned) && survey.is_confirmed;
        let outliving = if may_void { self.outliving_record(survey.timeline, node, survey.now_ms) } else { None };
        let Some(mut record) = outliving else { return MissingRecords { changes, outliving: None } };

        // If this server has replaced its own timeline, and has forgotten that, its disk must be an older image.
        let is_forgotten = |known: &KnownRecord| {
            record.outlived.contains(&known.id)
                && survey.in_bucket.contains(&known.id)
                && known.record.node == *node
                && !served.contains(&known.record.timeline.cluster_id)
        };
        if !survey.has_caught_up && facts.records.iter().any(is_forgotten) {
            record.divergence = Some(DivergenceCause::WentBack);
        }
        MissingRecords { changes, outliving: Some(record) }
    }

    /// Returns the fork with which `node` leaves its timeline while its archive is off. etcd is at `current`.
    /// `copied_at` is where a copy of the server has started, and `starts` have not been compared with the backups yet.
    /// `taken` names the snapshots of this process.
    #[must_use]
    pub fn fork_without_archive(
        &self,
        facts: &BackupFacts,
        node: &str,
        current: &ArchivePoint,
        copied_at: Option<ArchivePoint>,
        starts: &[UncheckedStart],
        taken: &HashSet<String>,
    ) -> Option<TimelineFork> {
        if let Some(shared) = copied_at {
            return Some(TimelineFork::new(shared, DivergenceCause::Copied));
        }

        // Clients may have written past the lost revisions before the bucket could be listed.
        let outdated = starts.iter().filter(|start| {
            let lacks_snapshot = has_lost_snapshot(start, facts, taken);

            // Another server may still be archiving, and its clock may be behind.
            let is_lost = |StoredSegment { name, .. }: &StoredSegment| name.writer == node && start.lacks_segment(name);
            start.point.timeline == current.timeline && (lacks_snapshot || facts.index.segments.iter().any(is_lost))
        });

        // The snapshots since then do not name a timeline, and would otherwise be taken for the lost writes.
        let since_ms = outdated.clone().map(|start| start.time_ms).min();

        let is_behind = self.summary(&current.timeline).last_revision > current.revision;
        let points = outdated.map(|start| &start.point).chain(is_behind.then_some(current));
        let shared = points.min_by_key(|point| point.revision)?;
        Some(TimelineFork { since_ms, ..TimelineFork::new(shared.clone(), DivergenceCause::WentBack) })
    }

    /// Returns false if the conclusions for the cluster of `own` will change once some timeline has its first snapshot.
    #[must_use]
    pub fn is_settled(&self, own: &History, now_ms: u64) -> bool {
        // A copy writes its record before its first base.
        let is_beginning = |timeline: &Timeline| {
            let summary = self.summary(timeline);
            let may_compete = summary.diverged_from().is_some() || !own.contains(timeline);
            may_compete && !summary.has_snapshots && now_ms.abs_diff(summary.last_ms) < FIRST_BASE_TIMEOUT_MS
        };
        (own.past.len() == 1 || self.summary(&own.head).has_snapshots) && !self.timelines().any(is_beginning)
    }
}

/// Returns the time for a new record with a server's `settings` and `machine`, unless its newest record has them and is
/// signed with the current token. `own` are the server's earlier records of this kind on its timeline.
#[must_use]
pub fn settings_record_time(
    own: &[&KnownRecord],
    settings: Option<&SavedSettings>,
    machine: &MachineStart,
    now_ms: u64,
) -> Option<u64> {
    let Some(newest) = own.iter().max_by_key(|known| (known.record.time_ms, known.trust)) else { return Some(now_ms) };

    let has_machine = own.iter().any(|known| known.record.machine.as_ref() == Some(machine));
    let has_settings = settings.is_none_or(|settings| newest.record.settings.as_ref() == Some(settings));
    if has_machine && has_settings && newest.trust != Trust::FormerToken {
        return None;
    }

    // The new record must be the newest, even if the clock was set back.
    Some(now_ms.max(newest.record.time_ms + 1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::fixtures::{Folder, point, timeline};
    use crate::history::record::RecordReason;

    #[test]
    fn claim_is_voided_by_the_leader_and_reveals_a_disk_image() {
        let folder = Folder::default().snapshot("a", 5, 10).record("b", RecordReason::Restored, 20, &[("a", 5)]);
        let in_bucket = BTreeSet::from(["0".to_owned()]);
        let other = Viewer { node: "on-a".into(), ..Viewer::default() };
        let restorer = Viewer { node: "on-b".into(), ..Viewer::default() };
        let leader = SurveyFacts {
            viewer: &other,
            timeline: &timeline("a"),
            pending: &[],
            is_leader: true,
            is_confirmed: true,
            has_caught_up: false,
            in_bucket: &in_bucket,
            now_ms: 30_000,
        };

        for (what, survey, expected) in [
            ("the leader", leader, Some(None)),
            ("a follower", SurveyFacts { is_leader: false, ..leader }, None),
            ("before the comparison", SurveyFacts { is_confirmed: false, ..leader }, None),
            ("its own claim", SurveyFacts { viewer: &restorer, ..leader }, Some(Some(DivergenceCause::WentBack))),
            ("a clone's later claim", SurveyFacts { viewer: &restorer, has_caught_up: true, ..leader }, Some(None)),
        ] {
            let outliving = folder.graph().missing_records(&folder.facts, &survey).outliving;
            assert_eq!(outliving.map(|record| record.divergence), expected, "{what}");
        }
    }

    #[test]
    fn server_without_an_archive_forks_if_a_snapshot_has_lost_writes() {
        use DivergenceCause::{Copied, WentBack};
        let folder = Folder::default().snapshot("a", 10, 10);
        let start = |revision| Some(UncheckedStart { point: point("a", revision), time_ms: 60_000 });

        for (revision, copied_at, start, expected) in [
            (10, None, start(10), None),
            (8, None, None, Some((8, WentBack))),
            (20, None, start(7), Some((7, WentBack))),
            (20, Some(point("a", 9)), None, Some((9, Copied))),
        ] {
            let current = point("a", revision);
            let fork = folder.graph().fork_without_archive(
                &folder.facts,
                "on-a",
                &current,
                copied_at,
                start.as_slice(),
                &HashSet::new(),
            );
            assert_eq!(fork.map(|fork| (fork.shared.revision, fork.cause)), expected, "{revision} {start:?}");
        }
    }

    #[test]
    fn server_without_an_archive_forks_if_its_earlier_segment_has_lost_writes() {
        let folder = Folder::default().snapshot("a", 5, 5).segment("a", 6, 10, 10);
        let current = point("a", 20);

        for (what, node, revision, time_ms, expected) in [
            ("a start before the end of the segment", "on-a", 7, 60_000, Some(7)),
            ("a start at the end of the segment", "on-a", 10, 60_000, None),
            ("a segment from after the start", "on-a", 7, 8_000, None),
            ("another server's segment", "on-b", 7, 60_000, None),
        ] {
            let start = UncheckedStart { point: point("a", revision), time_ms };
            let fork =
                folder.graph().fork_without_archive(&folder.facts, node, &current, None, &[start], &HashSet::new());
            assert_eq!(fork.map(|fork| fork.shared.revision), expected, "{what}");
        }
    }
}
