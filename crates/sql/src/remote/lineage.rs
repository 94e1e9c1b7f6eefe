//! Summarises a history in a form that outlives its journal entries.
//!
//! A *mark* is the random number with which a server tags the entries that it appends. For each mark, a lineage records
//! the last entry with that mark. That is enough to decide whether the history contains any given entry (see
//! `journal`). Each local copy and each image has a lineage, so a server that was away while the journal was trimmed or
//! replaced can still determine whether its copy holds writes that the database lacks.

use std::collections::BTreeMap;

use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::tables::JournalPosition;
use crate::lost_writes::{DataVersion, LaterWrites};
use crate::store;

/// The bucket in `state.db` that holds the last entry of each mark. Snapshots leave out the buckets of the lineage,
/// because etcd does not have them.
const MARKS_BUCKET: &str = "lineage";
/// The bucket that holds `DataVersion::auth` for the entries in `MARKS_BUCKET`, whose format earlier versions depend
/// on.
const AUTH_BUCKET: &str = "lineage-auth";
const FORMER_CLUSTERS_BUCKET: &str = "former-clusters";
/// The setting in `state.db` that holds `Lineage::floor`.
const FLOOR_SETTING: &str = "lineage-floor";
/// The limit on marks in a lineage. A server picks a mark when it starts, but earlier versions picked one for every
/// entry.
const MAX_MARKS: usize = 1024;
/// The stored lineage is pruned if the mark changes at a sequence number that is a multiple of this.
const PRUNE_EVERY_ENTRIES: i64 = 256;
/// A reset or restore continues this far beyond the last entry, so that no other server can reach its position.
pub(super) const REPLACEMENT_GAP: i64 = 1 << 32;

/// The last journal entry that has a given mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LastMarkedEntry {
    pub seq: i64,
    /// The version of the data after that entry.
    #[serde(flatten)]
    pub version: DataVersion,
}

/// A summary of a history, which shows whether the history contains a given journal entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lineage {
    marks: BTreeMap<i64, LastMarkedEntry>,
    /// Entries up to this sequence number may be missing from `marks`.
    floor: i64,
    /// The IDs that the cluster had before resets and restores.
    former_clusters: Vec<u64>,
}

/// The history of a local copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyHistory {
    /// The last entry in the copy.
    pub position: JournalPosition,
    pub version: DataVersion,
    /// The cluster ID.
    pub cluster: u64,
    /// The copy's lineage, including `position`.
    pub lineage: Lineage,
}

/// What would be lost if a local copy were discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CopyVerdict {
    /// Nothing would be lost. The other history includes the copy's history, or an operator has replaced it on purpose.
    Contained,
    /// The copy has this many writes that the other history lacks. 0 means that they cannot be counted.
    Ahead(u64),
    /// The lineage does not reach back far enough to decide, or the other history lacks only quorate's own writes.
    Unknown,
    /// The copy cannot be read.
    Damaged,
    /// The copy is the result of an interrupted restore, and never reached the database.
    Abandoned,
    /// The copy belongs to a different cluster.
    Unrelated,
}

impl Lineage {
    /// Returns the lineage of a history whose entries before `position` are unknown.
    #[must_use]
    pub(crate) fn starting_at(position: JournalPosition) -> Self {
        Self { floor: (position.seq - 1).max(0), ..Self::default() }
    }

    /// Records that the history contains the entry at `position`, which ends at `version`.
    pub fn add(&mut self, position: JournalPosition, version: DataVersion) {
        if position.seq > 0 {
            let landmark = LastMarkedEntry { seq: position.seq, version };
            self.marks.entry(position.mark).and_modify(|known| *known = landmark.max(*known)).or_insert(landmark);
        }
    }

    pub fn add_former_cluster(&mut self, cluster: u64) {
        if !self.former_clusters.contains(&cluster) {
            self.former_clusters.push(cluster);
        }
    }

    /// Checks whether `cluster` is a former ID of this history's cluster.
    #[must_use]
    pub fn descends_from(&self, cluster: u64) -> bool {
        self.former_clusters.contains(&cluster)
    }

    /// Returns whether the history contains this entry, or `None` if that is not known.
    #[must_use]
    pub fn contains(&self, position: JournalPosition) -> Option<bool> {
        match self.marks.get(&position.mark) {
            Some(last) => Some(last.seq >= position.seq),
            None if position.seq == 0 => Some(true),
            None if position.seq <= self.floor => None,
            None => Some(false),
        }
    }

    /// Determines what `copy` has that this history lacks. `cluster` is the ID of this history's cluster, and
    /// `writes_since` returns the copy's writes after a version that both histories have.
    #[must_use]
    pub(crate) fn judge(
        &self,
        cluster: u64,
        copy: &CopyHistory,
        writes_since: impl FnOnce(DataVersion) -> LaterWrites,
    ) -> CopyVerdict {
        if copy.cluster != cluster && !self.descends_from(copy.cluster) && !copy.lineage.descends_from(cluster) {
            return CopyVerdict::Unrelated;
        }

        match self.contains(copy.position) {
            // Data without a position did not come from the journal.
            _ if copy.position.seq == 0 && copy.version.revision > 1 => CopyVerdict::Ahead(0),
            Some(true) => CopyVerdict::Contained,
            None => CopyVerdict::Unknown,
            Some(false) => {
                let shared = |(mark, theirs): (&i64, &LastMarkedEntry)| Some(*self.marks.get(mark)?.min(theirs));
                let fork = copy.lineage.marks.iter().filter_map(shared).max();
                // If the copy has been reset or restored since the fork, its rows do not continue from there.
                let Some(fork) = fork.filter(|fork| copy.position.seq - fork.seq < REPLACEMENT_GAP) else {
                    let is_same = fork.is_some_and(|fork| fork.version == copy.version);
                    return if is_same { CopyVerdict::Contained } else { CopyVerdict::Ahead(0) };
                };

                match writes_since(fork.version).reported() {
                    Some(writes) => CopyVerdict::Ahead(writes),
                    // The lost entries only renewed or granted leases.
                    None if fork.version.revision == copy.version.revision => CopyVerdict::Contained,
                    None => CopyVerdict::Unknown,
                }
            }
        }
    }

    /// Drops the oldest marks beyond the limit.
    fn prune(&mut self) {
        let mut numbers: Vec<i64> = self.marks.values().map(|landmark| landmark.seq).collect();
        numbers.sort_unstable_by(|one, other| other.cmp(one));
        if let Some(&newest_forgotten) = numbers.get(MAX_MARKS) {
            self.marks.retain(|_, landmark| landmark.seq > newest_forgotten);
            self.floor = self.floor.max(newest_forgotten);
        }
    }

    /// Replaces the lineage that is stored in a local copy.
    pub(crate) fn store(&self, connection: &Connection) -> rusqlite::Result<()> {
        let buckets = [MARKS_BUCKET, AUTH_BUCKET, FORMER_CLUSTERS_BUCKET];
        connection.execute("DELETE FROM bucket WHERE name IN (?1, ?2, ?3)", buckets)?;
        for (mark, landmark) in &self.marks {
            store_last_marked_entry(connection, *mark, *landmark)?;
        }
        for cluster in &self.former_clusters {
            store::set_pair(connection, FORMER_CLUSTERS_BUCKET, &cluster.to_be_bytes(), b"")?;
        }
        store::set_setting(connection, FLOOR_SETTING, self.floor)
    }
}

fn store_last_marked_entry(connection: &Connection, mark: i64, landmark: LastMarkedEntry) -> rusqlite::Result<()> {
    if let Some(auth) = landmark.version.auth {
        // The sequence number shows whether an earlier version has moved the mark since.
        let value = [landmark.seq.to_be_bytes(), auth.to_be_bytes()].concat();
        store::set_pair(connection, AUTH_BUCKET, &mark.to_be_bytes(), &value)?;
    }
    let value = [landmark.seq.to_be_bytes(), landmark.version.revision.to_be_bytes()].concat();
    store::set_pair(connection, MARKS_BUCKET, &mark.to_be_bytes(), &value)
}

/// Records in a copy that the entry after `last` has a different mark. `version` is the version after `last`.
pub(crate) fn record_mark_change(
    connection: &Connection,
    last: JournalPosition,
    version: DataVersion,
) -> rusqlite::Result<()> {
    if last.seq == 0 {
        return Ok(());
    }
    if store::setting(connection, FLOOR_SETTING)?.is_none() {
        // An earlier version of quorate made this copy.
        store::set_setting(connection, FLOOR_SETTING, last.seq - 1)?;
    }
    store_last_marked_entry(connection, last.mark, LastMarkedEntry { seq: last.seq, version })?;
    if last.seq % PRUNE_EVERY_ENTRIES == 0 { stored_lineage(connection, last)?.store(connection) } else { Ok(()) }
}

fn stored_lineage(connection: &Connection, position: JournalPosition) -> rusqlite::Result<Lineage> {
    let number = |bytes: &[u8]| bytes.try_into().map(i64::from_be_bytes).ok();
    let mut lineage = Lineage::starting_at(position);
    lineage.floor = store::setting(connection, FLOOR_SETTING)?.unwrap_or(lineage.floor);
    let decode = |(mark, value): (Vec<u8>, Vec<u8>)| {
        let (seq, rest) = value.split_at_checked(8)?;
        Some(((number(&mark)?, number(seq)?), number(rest)?))
    };
    let auth: BTreeMap<_, _> = store::pairs(connection, AUTH_BUCKET)?.into_iter().filter_map(decode).collect();
    for ((mark, seq), revision) in store::pairs(connection, MARKS_BUCKET)?.into_iter().filter_map(decode) {
        let version = DataVersion { revision, auth: auth.get(&(mark, seq)).map(|auth| auth.cast_unsigned()) };
        lineage.marks.insert(mark, LastMarkedEntry { seq, version });
    }
    let clusters = store::pairs(connection, FORMER_CLUSTERS_BUCKET)?;
    lineage.former_clusters.extend(clusters.iter().filter_map(|(id, _)| number(id)).map(i64::cast_unsigned));
    lineage.prune();
    Ok(lineage)
}

impl CopyHistory {
    /// Reads the history from a local copy's SQLite file.
    pub fn read(connection: &Connection) -> rusqlite::Result<Self> {
        let number = |name| store::setting(connection, name).map(Option::unwrap_or_default);
        let position = JournalPosition { seq: number(store::SEQ_SETTING)?, mark: number(store::MARK_SETTING)? };
        let version = DataVersion::read(connection)?;
        let mut lineage = stored_lineage(connection, position)?;
        lineage.add(position, version);
        Ok(Self { position, version, cluster: number("cluster")?.cast_unsigned(), lineage })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns a history in which each entry has the given mark and adds one revision.
    fn history(marks: &[i64]) -> CopyHistory {
        let version = DataVersion { revision: 1, auth: None };
        let mut history = CopyHistory { version, cluster: 1, ..CopyHistory::default() };
        for (seq, mark) in (1..).zip(marks) {
            (history.position, history.version.revision) = (JournalPosition { seq, mark: *mark }, seq + 1);
            history.lineage.add(history.position, history.version);
        }
        history
    }

    fn judge(database: &Lineage, cluster: u64, copy: &CopyHistory) -> CopyVerdict {
        database.judge(cluster, copy, |fork| LaterWrites::Exactly(copy.version.revision.abs_diff(fork.revision)))
    }

    #[test]
    fn manifests_of_earlier_versions_are_read() {
        let lineage: Lineage = serde_json::from_str(r#"{"marks":{"-5":{"seq":7,"revision":9}}}"#).unwrap();
        assert_eq!(lineage.marks[&-5], LastMarkedEntry { seq: 7, version: DataVersion { revision: 9, auth: None } });
        assert!(serde_json::to_string(&lineage).unwrap().contains(r#"{"seq":7,"revision":9,"#));
    }

    #[test]
    fn a_copy_is_judged_by_where_its_history_forked() {
        let database = history(&[1, 1, 2, 1, 3, 3, 3]).lineage;
        for (copy, expected) in [
            (&[][..], CopyVerdict::Contained),
            (&[1, 1, 2], CopyVerdict::Contained),
            (&[1, 1, 2, 1, 3, 3, 3], CopyVerdict::Contained),
            (&[1, 1, 2, 1, 1, 1], CopyVerdict::Ahead(2)),
            (&[1, 1, 2, 1, 4, 2, 4], CopyVerdict::Ahead(3)),
            (&[9], CopyVerdict::Ahead(0)),
        ] {
            assert_eq!(judge(&database, 1, &history(copy)), expected, "{copy:?}");
        }
    }

    #[test]
    fn a_restored_cluster_is_related_to_its_former_self_only() {
        let (copy, mut restored) = (history(&[1]), history(&[1, 1]).lineage);
        assert_eq!(judge(&restored, 2, &copy), CopyVerdict::Unrelated);
        restored.add_former_cluster(1);
        assert_eq!(judge(&restored, 2, &copy), CopyVerdict::Contained);
    }

    #[test]
    fn forgotten_marks_give_no_verdict() {
        let marks: Vec<i64> = (0..2000).collect();
        let mut database = history(&marks).lineage;
        database.prune();
        assert_eq!(database.marks.len(), MAX_MARKS);
        assert_eq!(judge(&database, 1, &history(&marks[..10])), CopyVerdict::Unknown);
        assert_eq!(judge(&database, 1, &history(&marks[..1500])), CopyVerdict::Contained);
    }

    proptest! {
        /// Servers whose entries were lost stop, so the two branches share no writer after the fork.
        #[test]
        fn lost_writes_are_counted_exactly(
            common in prop::collection::vec(0i64..4, 1..20),
            lost in prop::collection::vec(0i64..2, 0..20),
            later in prop::collection::vec(2i64..4, 0..20),
        ) {
            let database = history(&[&common[..], &later].concat()).lineage;
            let expected = if lost.is_empty() { CopyVerdict::Contained } else { CopyVerdict::Ahead(lost.len() as u64) };
            prop_assert_eq!(judge(&database, 1, &history(&[&common[..], &lost].concat())), expected);
        }
    }
}
