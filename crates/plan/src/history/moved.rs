//! Finds the points at which a cluster has continued on other machines. A move and a clone leave the same files, so the
//! operator has to say whether the later writes are real. A minority cannot write alone, so its move does not count.

use std::collections::BTreeSet;

use crate::archive::name::Timeline;
use crate::archive::resolve::ArchivePoint;
use crate::history::record::{KnownRecord, MachineStart, RecordReason, TimelineRecord, Trust};

/// Servers that form a quorum together record their starts within this time.
pub const MAX_START_SPREAD_MS: u64 = 30_000;

/// One server's record that a quorum has started on other machines.
#[derive(Clone, Copy, Debug)]
pub struct ClusterMove<'a> {
    pub known: &'a KnownRecord,
    pub point: &'a ArchivePoint,
    pub time_ms: u64,
}

/// Returns the moves on `timeline` that the signed `records` show.
#[must_use]
pub fn moves_on<'a>(records: &'a [KnownRecord], timeline: &Timeline) -> Vec<ClusterMove<'a>> {
    let start_of = |known: &'a KnownRecord| {
        let MachineStart { time_ms, moved_at, quorum } = known.record.machine.as_ref()?;
        let point = moved_at.as_ref().filter(|point| point.timeline == *timeline)?;
        Some((ClusterMove { known, point, time_ms: *time_ms }, *quorum))
    };
    let all: Vec<_> = records.iter().filter(|known| known.trust > Trust::Unconfirmed).filter_map(start_of).collect();
    let count_around = |time_ms: u64| {
        let together = all.iter().filter(|(other, _)| other.time_ms.abs_diff(time_ms) <= MAX_START_SPREAD_MS);
        together.map(|(other, _)| &other.known.record.node).collect::<BTreeSet<_>>().len()
    };
    all.iter().filter(|(one, quorum)| count_around(one.time_ms) >= *quorum).map(|(one, _)| *one).collect()
}

impl ClusterMove<'_> {
    /// Checks whether one of the signed `records` confirms this move. A later move needs a new confirmation.
    #[must_use]
    pub fn is_confirmed(&self, records: &[KnownRecord]) -> bool {
        let covers = |end: &ArchivePoint| end.timeline == self.point.timeline && end.revision >= self.point.revision;
        records.iter().filter(|known| known.trust > Trust::Unconfirmed).any(|KnownRecord { record, .. }| {
            record.reason == RecordReason::Abandoned
                && record.timeline == self.point.timeline
                && record.time_ms >= self.time_ms
                && record.replaces.iter().any(covers)
        })
    }
}

/// Returns the record with which an operator confirms `moves`, which are on one timeline. It gives up the state that
/// the previous machines had.
#[must_use]
pub fn confirming_record(moves: &[ClusterMove<'_>], node: &str) -> Option<TimelineRecord> {
    let last = moves.iter().map(|one| one.point).max_by_key(|point| point.revision)?;
    let time_ms = moves.iter().map(|one| one.time_ms).max()?;
    let record = TimelineRecord::new(last.timeline.clone(), RecordReason::Abandoned, node, time_ms);
    Some(TimelineRecord { replaces: vec![last.clone()], ..record })
}

/// What the files show about the last run of a version that did not record its machine. Times are in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct UnrecordedRun {
    /// True if etcd was started with the present path of the data directory.
    pub has_same_path: bool,
    /// A time that the run has written into a file.
    pub served_ms: Option<u64>,
    /// When the data directory was created.
    pub created_ms: Option<u64>,
    /// When the database was last modified.
    pub written_ms: Option<u64>,
    /// When this machine was booted.
    pub booted_ms: Option<u64>,
}

impl UnrecordedRun {
    /// Checks whether the run may have been on another machine. A clone has either copied the files, or booted since.
    #[must_use]
    pub fn may_be_elsewhere(&self) -> bool {
        let precedes = |one: Option<u64>, other: Option<u64>| one.zip(other).is_some_and(|(one, other)| one < other);
        !self.has_same_path || precedes(self.served_ms, self.created_ms) || precedes(self.written_ms, self.booted_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn moved(timeline: &Timeline, node: &str, time_ms: u64, revision: i64, quorum: usize) -> KnownRecord {
        let mut record = TimelineRecord::new(timeline.clone(), RecordReason::Configured, node, time_ms);
        let moved_at = Some(ArchivePoint { timeline: timeline.clone(), revision });
        record.machine = Some(MachineStart { time_ms, moved_at, quorum });
        KnownRecord { id: String::new(), record, trust: Trust::CurrentToken }
    }

    #[test]
    fn confirmation_only_covers_the_moves_that_the_operator_has_seen() {
        let timeline = Timeline::first("a1");
        let seen = [moved(&timeline, "a", 1000, 5, 2), moved(&timeline, "b", 2000, 7, 2)];
        let record = confirming_record(&moves_on(&seen, &timeline), "a").unwrap();
        for (time_ms, revision, trust, is_confirmed) in [
            (1000, 5, Trust::CurrentToken, true),
            (2000, 7, Trust::FormerToken, true),
            (2000, 7, Trust::Unconfirmed, false),
            (2001, 7, Trust::CurrentToken, false),
            (500, 8, Trust::CurrentToken, false),
        ] {
            let starts = [moved(&timeline, "a", time_ms, revision, 1)];
            let records = [KnownRecord { id: String::new(), record: record.clone(), trust }];
            assert_eq!(moves_on(&starts, &timeline)[0].is_confirmed(&records), is_confirmed, "{time_ms} {revision}");
        }
    }

    #[test]
    fn only_an_upgrade_in_place_proves_that_the_machine_is_the_same() {
        let in_place = UnrecordedRun {
            has_same_path: true,
            booted_ms: Some(10),
            created_ms: Some(20),
            served_ms: Some(30),
            written_ms: Some(40),
        };
        for (what, run, expected) in [
            ("in place", in_place, false),
            ("no birth times", UnrecordedRun { created_ms: None, ..in_place }, false),
            ("copied files", UnrecordedRun { created_ms: Some(50), ..in_place }, true),
            ("a cloned disk", UnrecordedRun { booted_ms: Some(50), ..in_place }, true),
            ("a mounted snapshot", UnrecordedRun { has_same_path: false, ..in_place }, true),
        ] {
            assert_eq!(run.may_be_elsewhere(), expected, "{what}");
        }
    }

    #[test]
    fn only_a_quorum_that_starts_together_has_moved() {
        let timeline = Timeline::first("a1");
        for (starts, quorum, expected) in [
            (&[("a", 0)][..], 1, 1),
            (&[("a", 0)], 2, 0),
            (&[("a", 0), ("a", 0)], 2, 0),
            (&[("a", 0), ("b", 900), ("c", 600_000)], 2, 2),
            (&[("a", 0), ("b", 300_000), ("c", 600_000)], 2, 0),
        ] {
            let record = |&(node, time_ms): &(&str, u64)| moved(&timeline, node, time_ms, 5, quorum);
            let records: Vec<_> = starts.iter().map(record).collect();
            assert_eq!(moves_on(&records, &timeline).len(), expected, "{starts:?}");
            assert!(moves_on(&records, &timeline.next()).is_empty());
        }
    }
}
