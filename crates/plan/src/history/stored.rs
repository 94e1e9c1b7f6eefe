//! Finds the revision with which a cluster has started, from the data that its members had on disk.
//!
//! etcd's own answer can come too late. Clients may write as soon as it serves, and so hide that it has gone back.

use std::collections::HashSet;
use std::hash::BuildHasher;
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};

use crate::archive::name::Timeline;
use crate::archive::resolve::ArchivePoint;
use crate::history::facts::{BackupFacts, SnapshotFacts};
use crate::history::graph::TimelineGraph;
use crate::history::record::Trust;
use crate::history::served::UncheckedStart;

/// The data that a member had on disk before its server started etcd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredData {
    pub timeline: Timeline,
    /// The highest revision that this data can have, once its write-ahead log has been applied.
    pub max_revision: i64,
    /// The number of members that the server knew of.
    pub members: usize,
    /// When the data was read, in Unix milliseconds.
    pub time_ms: u64,
}

/// Returns the highest revision that the cluster can have had when the first of its members started. `all` has an entry
/// for each current member.
///
/// Returns `None` if a member's data is unknown or a member has been removed, because that member may have supplied
/// later revisions.
#[must_use]
pub fn cluster_start(all: &[Option<StoredData>]) -> Option<UncheckedStart> {
    let all: Vec<&StoredData> = all.iter().map(Option::as_ref).collect::<Option<_>>()?;
    let timeline = all.first()?.timeline.clone();
    if all.iter().any(|stored| stored.timeline != timeline || stored.members > all.len()) {
        return None;
    }

    let revision = all.iter().map(|stored| stored.max_revision).max()?;
    let time_ms = all.iter().map(|stored| stored.time_ms).min()?;
    Some(UncheckedStart { point: ArchivePoint { timeline, revision }, time_ms })
}

/// Checks whether `listed` has a snapshot from before `start` with writes that the cluster then lacked. `taken` names
/// the snapshots of this process, which can seem to be earlier if the clock has been set back.
#[must_use]
pub fn has_lost_snapshot(
    start: &UncheckedStart,
    listed: &BackupFacts,
    taken: &HashSet<String, impl BuildHasher>,
) -> bool {
    let graph = LazyLock::new(|| TimelineGraph::new(listed));
    let may_be_lost = |one: &&SnapshotFacts| {
        one.revision > start.point.revision
            && one.trust > Trust::Unconfirmed
            && !one.is_external
            && !taken.contains(&one.name)
    };

    let mut later = listed.snapshots.iter().filter(may_be_lost);
    later.any(|one| start.lacks(&SnapshotFacts { timeline: Some(graph.placement.timeline_of(one)), ..one.clone() }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::fixtures::{Folder, point, timeline};

    #[test]
    fn cluster_starts_with_its_highest_revision_at_its_earliest_time() {
        let stored = |name, max_revision, members, time_ms| {
            Some(StoredData { timeline: timeline(name), max_revision, members, time_ms })
        };

        for (what, all, expected) in [
            ("a single member", vec![stored("a", 5, 1, 10)], Some((5, 10))),
            ("a member that was behind", vec![stored("a", 5, 2, 10), stored("a", 9, 2, 20)], Some((9, 10))),
            ("a silent member", vec![stored("a", 5, 2, 10), None], None),
            ("an outdated member list", vec![stored("a", 5, 1, 10), stored("a", 5, 2, 20)], Some((5, 10))),
            ("a removed member", vec![stored("a", 5, 2, 10)], None),
            ("another timeline", vec![stored("a", 5, 2, 10), stored("b", 9, 2, 20)], None),
            ("no members", Vec::new(), None),
        ] {
            let start = cluster_start(&all);
            assert_eq!(start.map(|start| (start.point.revision, start.time_ms)), expected, "{what}");
        }
    }

    #[test]
    fn only_an_earlier_snapshot_with_later_revisions_is_lost() {
        let listed = Folder::default().snapshot("a", 10, 10).facts;
        let own: HashSet<String> = listed.snapshots.iter().map(|one| one.name.clone()).collect();
        let none = HashSet::new();

        for (what, point, time_ms, taken, expected) in [
            ("a start behind the snapshot", point("a", 9), 60_000, &none, true),
            ("a start at the snapshot", point("a", 10), 60_000, &none, false),
            ("a snapshot from after the start", point("a", 9), 8_000, &none, false),
            ("a clock that was set back", point("a", 9), 60_000, &own, false),
            ("another timeline", point("b", 9), 60_000, &none, false),
        ] {
            assert_eq!(has_lost_snapshot(&UncheckedStart { point, time_ms }, &listed, taken), expected, "{what}");
        }
    }
}
