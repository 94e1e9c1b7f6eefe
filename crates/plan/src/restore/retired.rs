//! Describes retired data: why it was replaced, how much of it the cluster still has, and which directories to delete.

use quorate_base::raft::LogPosition;
use serde::{Deserialize, Serialize};

use crate::cluster_record::ClusterRecord;

/// Why an etcd data directory was retired and replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RetiredReason {
    /// An operator ran `--cluster-reset`.
    Reset,
    /// An operator ran `--cluster-reset` with a snapshot.
    Restore,
    /// An operator restored all servers with `quorate etcd snapshot-restore`.
    RestoreOfAll,
    /// An operator ran `--undo-reset`.
    Undo,
    /// An operator ran `--rejoin`.
    Rejoin,
    /// The cluster was reset or restored on another server, and this server joined the new incarnation.
    LaterLife,
    /// The member was removed from the cluster, and then rejoined.
    Removed,
    /// The data was an old copy, which lacked entries that the member had applied.
    OldCopy,
    /// The other servers were reverted to old copies of their data, which lack some of the entries in this data.
    ClusterWentBack,
    /// etcd could not use the data, or it differed from the other members' data.
    Damaged,
    /// An operator ran `quorate datastore migrate`.
    Migration,
    /// The data was a local copy of a shared database, and the database's history no longer matched it.
    CopyReplaced,
    /// The server was started before it was configured, and nothing used that cluster.
    Unused,
    /// A reason that was recorded by a newer version of quorate.
    #[serde(other)]
    Other,
}

impl RetiredReason {
    /// Returns a short description for tables, such as "replaced by a reset".
    #[must_use]
    pub const fn words(self) -> &'static str {
        match self {
            Self::Reset => "replaced by a reset",
            Self::Restore => "replaced by a restore of this server",
            Self::RestoreOfAll => "replaced by a restore of all servers",
            Self::Undo => "replaced by an undo",
            Self::Migration => "replaced by a migration to another datastore",
            Self::Rejoin => "replaced by the other servers' data at an operator's request",
            Self::LaterLife => "replaced when the cluster was reset or restored on another server",
            Self::Removed => "replaced after the member was removed",
            Self::OldCopy => "an old copy of the data",
            Self::ClusterWentBack => "replaced by the other servers' data, which had reverted to an earlier state",
            Self::Damaged => "damaged",
            Self::CopyReplaced => "replaced by a new copy of the shared database",
            Self::Unused => "an unused cluster from before this server was configured",
            Self::Other => "replaced",
        }
    }
}

/// Formats a number of writes that are missing from the cluster, such as "3 writes". 0 means that the number is
/// unknown.
#[must_use]
pub fn lacking(writes: u64) -> String {
    match writes {
        0 => "writes".into(),
        1 => "1 write".into(),
        _ => format!("{writes} writes"),
    }
}

/// Returns the position up to which the current data contains the log of the cluster `cluster_id`, or `None` if that is
/// unknown.
///
/// `present` is the current cluster record, and `own_end` is the end of the current log.
#[must_use]
pub fn known_until(present: &ClusterRecord, own_end: Option<LogPosition>, cluster_id: &str) -> Option<LogPosition> {
    if present.cluster_id == cluster_id {
        return own_end;
    }
    present.lives.iter().rfind(|life| life.cluster_id == cluster_id)?.ended_at
}

/// Returns the revision of the retired data `old` after which the data of `present` lacks its writes, if the records
/// have it.
#[must_use]
pub fn last_shared_revision(present: &ClusterRecord, old: &ClusterRecord) -> Option<i64> {
    if present.cluster_id == old.cluster_id {
        return None;
    }

    let life = present.lives.iter().rfind(|life| life.cluster_id == old.cluster_id)?;
    if life.ended_at == Some(LogPosition::default()) {
        // The present data has nothing from that incarnation, so everything since its start is missing.
        return old.lives.last()?.next_revision;
    }
    life.restored.map(|restored| restored.revision).or(life.ended_revision)
}

/// Returns the retired data directories to delete, so that only the newest `keep` remain. Each entry of `aside` is the
/// Unix time at which a directory was retired, and the directory.
#[must_use]
pub fn outdated<T: Clone>(mut aside: Vec<(u64, T)>, keep: usize) -> Vec<T> {
    aside.sort_by_key(|(second, _)| std::cmp::Reverse(*second));
    aside.into_iter().skip(keep).map(|(_, what)| what).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::incarnation::{Incarnation, RestoredState};

    /// The writes that a cluster lacks depend on its own history, so an undo changes them.
    #[test]
    fn the_data_in_use_decides_what_old_data_has_more() {
        let at = |index| LogPosition { term: 2, index };
        let life = |cluster_id: &str, ended_at| Incarnation {
            epoch: 1,
            cluster_id: cluster_id.into(),
            ended_at,
            ..Incarnation::default()
        };
        let lives = vec![life("c1", None), life("c2", Some(at(90))), life("undone", Some(LogPosition::default()))];
        let present = ClusterRecord { cluster_id: "c3".into(), lives, ..ClusterRecord::default() };
        for (cluster_id, expected) in [
            ("c3", Some(at(7))),
            ("c2", Some(at(90))),
            ("undone", Some(LogPosition::default())),
            ("c1", None),
            ("other", None),
        ] {
            assert_eq!(known_until(&present, Some(at(7)), cluster_id), expected, "{cluster_id}");
        }
    }

    #[test]
    fn the_oldest_go() {
        assert_eq!(outdated(vec![(3, "c"), (1, "a"), (2, "b")], 2), ["a"]);
        assert!(outdated(vec![(1, "a")], 3).is_empty());
    }

    #[test]
    fn lost_writes_begin_where_the_two_histories_parted() {
        let record = |cluster_id: &str, life: Incarnation| ClusterRecord {
            cluster_id: cluster_id.into(),
            lives: vec![life],
            ..ClusterRecord::default()
        };
        let old = record("old", Incarnation { next_revision: Some(7), ..Incarnation::default() });
        let ended = Incarnation { cluster_id: "old".into(), ended_revision: Some(20), ..Incarnation::default() };
        let backup = RestoredState { revision: 15, ..RestoredState::default() };

        for (what, life, expected) in [
            ("a reset", Incarnation { ended_at: Some(LogPosition { term: 2, index: 30 }), ..ended.clone() }, Some(20)),
            ("an undo", Incarnation { ended_at: Some(LogPosition::default()), ..ended.clone() }, Some(7)),
            ("the newest backup", Incarnation { restored: Some(backup), ..ended.clone() }, Some(15)),
            ("an earlier version", Incarnation { ended_revision: None, ..ended.clone() }, None),
            ("another cluster", Incarnation { cluster_id: "other".into(), ..ended.clone() }, None),
        ] {
            assert_eq!(last_shared_revision(&record("new", life), &old), expected, "{what}");
        }
        assert_eq!(last_shared_revision(&record("old", ended), &old), None, "the same incarnation has diverged");
    }
}
