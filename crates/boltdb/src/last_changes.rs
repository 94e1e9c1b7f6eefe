//! Compares the latest changes that two databases have up to the same revision.
//!
//! After a rollback, or in a clone, the same revisions have other changes, so the numbers alone do not prove that one
//! database continues another. Only hashes are kept, and they are only valid within one process.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::ops::{ControlFlow, RangeInclusive};

use crate::database::BoltDatabase;
use crate::keyspace::{self, KeyChange};
use crate::page::{DatabaseCorruption, ReadAt, ReadError};
use crate::recent;
use crate::walk::{BucketVisitor, CONTINUE, WalkFlow};

/// The number of revisions to compare. It keeps the comparison quick enough for a file that etcd is writing to.
const MAX_COMPARED_REVISIONS: i64 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LastChange {
    revision: i64,
    /// The hash of the value, or `None` for a deletion.
    value: Option<u64>,
}

/// How a database's history is related to a backup's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryMatch {
    Same,
    /// The remaining changes match, but the database no longer has the backup's last revision.
    Compacted,
    Different,
}

/// The last change of each key that has changed in the revisions up to some revision.
#[derive(Clone, Debug)]
pub struct LastChanges {
    revisions: RangeInclusive<i64>,
    by_key: HashMap<u64, LastChange>,
    /// The revision up to which a compaction may have removed deletions.
    compacted: i64,
}

fn hash_of(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    hasher.finish()
}

impl LastChanges {
    /// Starts an empty collection, for a database whose history has been compacted up to `compacted`.
    #[must_use]
    pub fn new(revision: i64, compacted: i64) -> Self {
        let first = revision.saturating_sub(MAX_COMPARED_REVISIONS - 1).max(1);
        Self { revisions: first..=revision, by_key: HashMap::new(), compacted }
    }

    /// Reads the changes up to `revision` from an etcd database.
    pub fn read<I: ReadAt + ?Sized>(image: &I, revision: i64) -> Result<Self, ReadError> {
        let database = BoltDatabase::open_newest(image)?;
        let mut changes = Self::new(revision, recent::compaction_mark(&database)?);
        database.walk_bucket_from(b"key", &keyspace::revision_key(changes.first_revision()), &mut changes)?;
        Ok(changes)
    }

    /// Returns the revision from which [`Self::add`] needs the changes.
    #[must_use]
    pub const fn first_revision(&self) -> i64 {
        *self.revisions.start()
    }

    /// Adds the next change in the order of the revisions. Returns false once no further changes are needed.
    pub fn add(&mut self, change: &KeyChange<'_>) -> bool {
        let revision = change.record.revision.main;
        if self.revisions.contains(&revision) && !change.record.is_revision_bump() {
            let value = change.record.is_put().then(|| hash_of(change.value));
            self.by_key.insert(hash_of(change.record.key), LastChange { revision, value });
        }
        revision <= *self.revisions.end()
    }

    /// Compares these changes with `backup`, which ends at the compared revision. The backup may have more, because a
    /// compaction of this database removes the values that have been replaced since.
    #[must_use]
    pub fn compare(&self, backup: &Self) -> HistoryMatch {
        let is_backed_up = |(key, change): (&u64, &LastChange)| match backup.by_key.get(key) {
            Some(backed_up) => backed_up == change,
            None => change.value.is_none() && change.revision <= backup.compacted,
        };

        if !self.by_key.iter().all(is_backed_up) {
            HistoryMatch::Different
        } else if self.newest_revision() < backup.newest_revision() {
            HistoryMatch::Compacted
        } else {
            HistoryMatch::Same
        }
    }

    fn newest_revision(&self) -> Option<i64> {
        self.by_key.values().map(|change| change.revision).max()
    }
}

impl BucketVisitor for LastChanges {
    fn pair(&mut self, key: &[u8], value: &[u8], offset: u64) -> Result<WalkFlow, DatabaseCorruption> {
        let change = keyspace::change(key, value).map_err(|what| DatabaseCorruption::new(offset, what))?;
        Ok(if self.add(&change) { CONTINUE } else { ControlFlow::Break(()) })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::HistoryMatch::{Compacted, Different, Same};
    use super::*;
    use crate::keyspace::{KeyRecord, Revision};

    /// A revision, a key, and the value unless the key is deleted.
    type Write = (i64, &'static str, Option<&'static str>);

    fn last_changes(writes: &[Write], revision: i64, compacted: i64) -> LastChanges {
        let mut changes = LastChanges::new(revision, compacted);
        for (main, key, value) in writes {
            let revision = Revision { main: *main, sub: 0 };
            let record = KeyRecord { revision, is_tombstone: value.is_none(), key: key.as_bytes() };
            let value = value.unwrap_or_default().as_bytes();
            changes.add(&KeyChange { record, create_revision: 0, version: 0, lease: 0, value });
        }
        changes
    }

    /// Returns the writes that etcd keeps after a compaction.
    fn compact(writes: &[Write], compacted: i64) -> Vec<Write> {
        let is_kept = |(revision, key, value): &&Write| {
            let is_replaced =
                writes.iter().any(|later| later.1 == *key && (revision + 1..=compacted).contains(&later.0));
            *revision > compacted || (value.is_some() && !is_replaced)
        };
        writes.iter().filter(is_kept).copied().collect()
    }

    #[test]
    fn backup_lacks_the_changes_of_another_history() {
        let backup = last_changes(&[(2, "a", Some("1")), (3, "b", Some("1")), (4, "c", Some("1"))], 4, 0);

        for (what, writes, expected) in [
            ("later writes", vec![(2, "a", Some("1")), (4, "c", Some("1")), (5, "a", Some("2"))], Same),
            ("everything compacted", vec![(9, "a", Some("2"))], Compacted),
            ("the last revision compacted", vec![(3, "b", Some("1")), (9, "c", Some("2"))], Compacted),
            ("another value", vec![(4, "c", Some("2"))], Different),
            ("another key", vec![(4, "d", Some("1"))], Different),
            ("another revision", vec![(3, "c", Some("1"))], Different),
            ("an earlier difference", vec![(3, "d", Some("1")), (4, "c", Some("1"))], Different),
            ("a deletion of a key in the backup", vec![(4, "a", None)], Different),
            ("a deletion of an older key", vec![(4, "old", None)], Different),
        ] {
            assert_eq!(last_changes(&writes, 4, 0).compare(&backup), expected, "{what}");
        }
    }

    proptest! {
        #[test]
        fn compactions_never_make_the_same_history_differ(
            steps in prop::collection::vec(
                (prop::sample::select(vec!["a", "b", "c"]), prop::option::of(prop::sample::select(vec!["1", "2"]))),
                1..20,
            ),
            saved in 1..20_i64,
            backup_compacted in 0..20_i64,
            data_compacted in 0..20_i64,
        ) {
            let writes: Vec<Write> = (1..).zip(steps).map(|(revision, (key, value))| (revision, key, value)).collect();
            let backup_compacted = backup_compacted.min(saved);

            let backup = last_changes(&compact(&writes, backup_compacted), saved, backup_compacted);
            let data = last_changes(&compact(&writes, data_compacted), saved, data_compacted);
            let found = data.compare(&backup);
            prop_assert!(found == Same || (found == Compacted && data_compacted > backup_compacted));
        }
    }
}
