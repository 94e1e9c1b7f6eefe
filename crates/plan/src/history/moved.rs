//! Finds the points at which a cluster has continued on other machines. A move and a clone leave the same files, so the
//! operator has to say whether the later writes are real. A minority cannot write alone, so its move does not count.

use std::collections::BTreeSet;

use crate::archive::name::Timeline;
use crate::archive::resolve::ArchivePoint;
use crate::history::record::{KnownRecord, MachineStart, Trust};

/// A copy that has been the only writer for this long counts as the real cluster.
pub const DOUBT_TTL_MS: u64 = 7 * 24 * 3_600_000;
/// Servers that form a quorum together record their starts within this time.
const MAX_START_SPREAD_MS: u64 = 30_000;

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::record::{RecordReason, TimelineRecord};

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
            let record = |&(node, time_ms): &(&str, u64)| {
                let mut record = TimelineRecord::new(timeline.clone(), RecordReason::Configured, node, time_ms);
                let moved_at = Some(ArchivePoint { timeline: timeline.clone(), revision: 5 });
                record.machine = Some(MachineStart { time_ms, moved_at, quorum });
                KnownRecord { id: String::new(), record, trust: Trust::CurrentToken }
            };
            let records: Vec<_> = starts.iter().map(record).collect();
            assert_eq!(moves_on(&records, &timeline).len(), expected, "{starts:?}");
            assert!(moves_on(&records, &timeline.next()).is_empty());
        }
    }
}
