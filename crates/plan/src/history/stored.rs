//! Finds the revision with which a cluster has started, from the data that its members had on disk.
//!
//! etcd's own answer can come too late. Clients may write as soon as it serves, and so hide that it has gone back.

use serde::{Deserialize, Serialize};

use crate::archive::name::Timeline;
use crate::archive::resolve::ArchivePoint;
use crate::history::served::UncheckedStart;

/// The data that a member had on disk before its server started etcd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredData {
    pub timeline: Timeline,
    /// The highest revision that this data can have, once its write-ahead log has been applied.
    pub max_revision: i64,
    /// The number of members that the cluster had.
    pub members: usize,
    /// When the data was read, in Unix milliseconds.
    pub time_ms: u64,
}

/// Returns the highest revision that the cluster can have had when the first of its members started. `all` has an entry
/// for each current member.
///
/// Returns `None` if a member's data is unknown or the members have changed, because a member that is not in `all` may
/// have supplied later revisions.
#[must_use]
pub fn cluster_start(all: &[Option<StoredData>]) -> Option<UncheckedStart> {
    let all: Vec<&StoredData> = all.iter().map(Option::as_ref).collect::<Option<_>>()?;
    let timeline = all.first()?.timeline.clone();
    if all.iter().any(|stored| stored.timeline != timeline || stored.members != all.len()) {
        return None;
    }

    let revision = all.iter().map(|stored| stored.max_revision).max()?;
    let time_ms = all.iter().map(|stored| stored.time_ms).min()?;
    Some(UncheckedStart { point: ArchivePoint { timeline, revision }, time_ms })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::fixtures::timeline;

    #[test]
    fn cluster_starts_with_its_highest_revision_at_its_earliest_time() {
        let stored = |name, max_revision, members, time_ms| {
            Some(StoredData { timeline: timeline(name), max_revision, members, time_ms })
        };

        for (what, all, expected) in [
            ("a single member", vec![stored("a", 5, 1, 10)], Some((5, 10))),
            ("a member that was behind", vec![stored("a", 5, 2, 10), stored("a", 9, 2, 20)], Some((9, 10))),
            ("a silent member", vec![stored("a", 5, 2, 10), None], None),
            ("a removed member", vec![stored("a", 5, 2, 10)], None),
            ("another timeline", vec![stored("a", 5, 2, 10), stored("b", 9, 2, 20)], None),
            ("no members", Vec::new(), None),
        ] {
            let start = cluster_start(&all);
            assert_eq!(start.map(|start| (start.point.revision, start.time_ms)), expected, "{what}");
        }
    }
}
