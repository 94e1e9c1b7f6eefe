//! Decides whether reclaiming database space would do more harm than a full database.
//!
//! While a snapshot is open, bbolt reuses no pages, so a compaction makes the file grow. A defragmentation blocks all
//! requests until the snapshot ends. The quota also limits etcd's Raft log, which is kept on disk and in memory, so
//! reclaiming space for a runaway writer can crash etcd.

use quorate_base::text::format_bytes;
use serde::{Deserialize, Serialize};

use crate::disk_space::DISK_LOW_BYTES;

/// `SegmentSizeBytes` in etcd's `wal` package.
const WAL_SEGMENT_BYTES: u64 = 64_000_000;
/// etcd keeps this many entries from before a Raft snapshot (`DefaultSnapshotCatchUpEntries`).
const CATCH_UP_ENTRIES: u64 = 5000;
const RESERVED_MEMORY_BYTES: u64 = 64 << 20;

/// Why space is not being reclaimed. Sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "reason", rename_all = "kebab-case")]
pub enum ObstacleReason {
    OpenSnapshot,
    LowDisk {
        available: u64,
        needed: u64,
    },
    LowMemory {
        available: u64,
        needed: u64,
    },
    #[serde(other)]
    Unknown,
}

/// A server on which reclaiming space would do harm. It contains no key names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReclaimObstacle {
    pub node: String,
    #[serde(flatten)]
    pub reason: ObstacleReason,
}

impl ReclaimObstacle {
    /// Returns a clause that can follow "because".
    #[must_use]
    pub fn cause(&self) -> String {
        let node = &self.node;
        let shortage = |what, available, needed| {
            let available = format_bytes(available);
            let needed = format_bytes(needed);
            format!("{node} has only {available} of {what} left, and more writes like the recent ones need {needed}")
        };
        match self.reason {
            ObstacleReason::OpenSnapshot => format!("a snapshot is being read from etcd on {node}"),
            ObstacleReason::LowDisk { available, needed } => shortage("disk space", available, needed),
            ObstacleReason::LowMemory { available, needed } => shortage("memory", available, needed),
            ObstacleReason::Unknown => format!("it would harm {node}"),
        }
    }
}

/// What a server reports to the server that is about to reclaim space.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReclaimReadiness {
    pub node: String,
    pub has_open_snapshot: bool,
    /// True if the member's database file has no room for writes.
    pub is_full: bool,
    pub shortage: Option<ObstacleReason>,
}

/// An automatic step that lets clients write more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReclaimStep {
    Compact,
    /// Defragment while etcd accepts writes.
    Defragment,
    /// Defragment to end the NOSPACE alarm.
    Repair,
    Disarm,
}

/// Returns the reason to postpone `step` on the server that has reported `own`. `others` has the servers that have
/// responded, so an unreachable server postpones nothing.
#[must_use]
pub fn find(step: ReclaimStep, own: &ReclaimReadiness, others: &[ReclaimReadiness]) -> Option<ReclaimObstacle> {
    let all = || std::iter::once(own).chain(others);
    let short =
        if step == ReclaimStep::Defragment { None } else { all().find_map(|server| Some((server, server.shortage?))) };

    let is_harmed = |server: &ReclaimReadiness| match step {
        ReclaimStep::Compact => true,
        ReclaimStep::Defragment => server == own,
        // A member with room logs the writes that another member's alarm rejects, so half a repair fills the disks.
        ReclaimStep::Repair => server == own || server.is_full,
        ReclaimStep::Disarm => false,
    };
    let reading = all().find(|server| server.has_open_snapshot && is_harmed(server));

    let (server, reason) = short.or(reading.map(|server| (server, ObstacleReason::OpenSnapshot)))?;
    Some(ReclaimObstacle { node: server.node.clone(), reason })
}

/// The resources of one etcd member. Sizes are in bytes.
#[derive(Clone, Debug, Default)]
pub struct MemberResources {
    pub quota: u64,
    pub database_size: u64,
    pub free_disk: Option<u64>,
    /// The page cache counts as available.
    pub available_memory: Option<u64>,
    /// The memory that etcd uses now, without the page cache.
    pub etcd_memory: u64,
    /// The first Raft index of each segment of the write-ahead log, in ascending order.
    pub wal_segments: Vec<u64>,
    /// The number of entries between two Raft snapshots.
    pub snapshot_count: u64,
}

impl MemberResources {
    /// Checks whether the member could not survive the writes that fill its database once more.
    #[must_use]
    pub fn shortage(&self) -> Option<ObstacleReason> {
        let entries = self.snapshot_count.saturating_add(CATCH_UP_ENTRIES);
        let largest_log = match self.wal_segments.as_slice() {
            [.., earlier, later] => WAL_SEGMENT_BYTES.saturating_mul(entries) / later.saturating_sub(*earlier).max(1),
            _ => WAL_SEGMENT_BYTES,
        };
        let oldest = self.wal_segments.last().map_or(0, |newest| newest.saturating_sub(entries));
        let complete = self.wal_segments.iter().rev().skip(1).filter(|first| **first >= oldest);
        let log = complete.count() as u64 * WAL_SEGMENT_BYTES;
        let growth = |present: u64| largest_log.saturating_sub(present).min(self.quota);

        let file_growth = self.quota.saturating_sub(self.database_size).min(growth(log));
        let needed = growth(log).saturating_add(file_growth).saturating_add(DISK_LOW_BYTES);
        if let Some(available) = self.free_disk.filter(|free| *free < needed) {
            return Some(ObstacleReason::LowDisk { available, needed });
        }
        // Go's heap grows to twice the live data, and may not have caught up with the current log yet.
        let held = log.min(self.etcd_memory / 2);
        let needed = growth(held).saturating_mul(2).saturating_add(RESERVED_MEMORY_BYTES + held / 3);
        let available = self.available_memory.filter(|available| *available < needed)?;
        Some(ObstacleReason::LowMemory { available, needed })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn member(quota: u64, write_bytes: u64, segments: u64, [disk, memory]: [u64; 2]) -> MemberResources {
        MemberResources {
            quota,
            database_size: quota / 100 * 84,
            free_disk: Some(disk),
            available_memory: Some(memory),
            etcd_memory: 2 * segments * WAL_SEGMENT_BYTES,
            wal_segments: (0..segments).map(|number| number * (WAL_SEGMENT_BYTES / write_bytes)).collect(),
            snapshot_count: 10_000,
        }
    }

    #[test]
    fn each_step_waits_only_for_what_it_would_harm() {
        use ReclaimStep::{Compact, Defragment, Disarm, Repair};
        let idle = ReclaimReadiness { node: "idle".into(), ..ReclaimReadiness::default() };
        let reading = ReclaimReadiness { has_open_snapshot: true, ..ReclaimReadiness::default() };
        let stuck = ReclaimReadiness { is_full: true, ..reading.clone() };
        let short = ReclaimReadiness { shortage: Some(ObstacleReason::Unknown), ..ReclaimReadiness::default() };
        for (own, other, expected) in [
            (&idle, &idle, &[][..]),
            (&reading, &idle, &[Compact, Defragment, Repair]),
            (&idle, &reading, &[Compact]),
            (&idle, &stuck, &[Compact, Repair]),
            (&short, &idle, &[Compact, Repair, Disarm]),
            (&idle, &short, &[Compact, Repair, Disarm]),
        ] {
            let mut postponed = vec![Compact, Defragment, Repair, Disarm];
            postponed.retain(|step| find(*step, own, std::slice::from_ref(other)).is_some());
            assert_eq!(postponed, expected, "{own:?}, {other:?}");
        }
    }

    #[test]
    fn only_large_writes_need_much_room() {
        for (quota, write_bytes, segments, room, expected) in [
            (8192, 1000, 5, [300, 200], "none"),
            (8192, 1000, 5, [250, 200], "low-disk"),
            (1024, 20_000, 5, [2000, 300], "none"),
            (8192, 500_000, 5, [50_000, 8000], "low-memory"),
            (128, 500_000, 5, [500, 500], "none"),
            (128, 500_000, 5, [380, 500], "low-disk"),
            (128, 500_000, 20, [500, 500], "low-memory"),
            (16, 16_000, 1, [300, 100], "none"),
        ] {
            let found = member(quota * MIB, write_bytes, segments, room.map(|size| size * MIB)).shortage();
            let json = serde_json::to_value(found).unwrap();
            assert_eq!(json["reason"].as_str().unwrap_or("none"), expected, "{quota}, {write_bytes}, {room:?}");
        }
    }

    #[test]
    fn reason_from_a_later_release_is_accepted() {
        let found: ReclaimObstacle = serde_json::from_str(r#"{"node":"a","reason":"new","more":1}"#).unwrap();
        assert_eq!(found.reason, ObstacleReason::Unknown);
    }

    proptest! {
        /// Each round empties the database, and the writer fills it again.
        #[test]
        fn runaway_writer_is_stopped_with_room_to_spare(
            quota in 128u64..2000, write_bytes in 1000u64..1_500_000, disk in 300u64..20_000, memory in 100u64..20_000,
        ) {
            let (quota, mut disk, mut memory) = (quota * MIB, disk * MIB, memory * MIB);
            let largest_log = write_bytes * 15_000;
            let mut log = quota.min(largest_log);
            for _ in 0..100 {
                if member(quota, write_bytes, 1 + log / WAL_SEGMENT_BYTES, [disk, memory]).shortage().is_some() {
                    break;
                }
                let growth = quota.min(largest_log - log);
                prop_assert!(disk > growth + 128 * MIB && memory > 2 * growth);
                (log, disk, memory) = (log + growth, disk - growth, memory - 2 * growth);
            }
        }
    }
}
