//! Reads and validates etcd's `meta` bucket, which records compactions, the consistent index and the storage version.

use quorate_boltdb::database::BoltDatabase;
use quorate_boltdb::page::{DatabaseCorruption, ReadAt, ReadError};
use quorate_boltdb::walk::{BucketVisitor, CONTINUE, WalkFlow};
use quorate_boltdb::{keyspace, schema};

use crate::display::escape_key;
use crate::inspect::summary::DatabaseSummary;

/// The maximum size of a value in the `meta` bucket.
const MAX_VALUE_BYTES: usize = 1 << 20;

/// The contents of etcd's `meta` bucket, which records how far the history has been compacted and which version of etcd
/// wrote the database.
#[derive(Debug, Default)]
pub struct MetaBucket {
    scheduled_compaction: Option<i64>,
    finished_compaction: Option<i64>,
    /// The index of the last Raft entry that was applied to the database.
    pub consistent_index: u64,
    term: u64,
    /// The version of the storage format, which etcd records from 3.6 on.
    pub(crate) storage_version: Option<String>,
    storage_minor: Option<u32>,
    /// The file offset of the last entry that was read, for error messages.
    offset: u64,
}

impl MetaBucket {
    /// Reads and validates the `meta` bucket of `database`.
    pub fn read<I: ReadAt + ?Sized>(database: &BoltDatabase<'_, I>) -> Result<Self, ReadError> {
        let mut marks = Self::default();
        database.walk_bucket(b"meta", &mut marks)?;
        // etcd schedules a compaction before it finishes it (`server/storage/mvcc/kvstore_compaction.go`).
        if marks.finished_compaction > marks.scheduled_compaction {
            return Err(marks.corruption_error("a compaction is marked as finished, but was never scheduled").into());
        }
        Ok(marks)
    }

    fn corruption_error(&self, what: impl Into<String>) -> DatabaseCorruption {
        DatabaseCorruption::new(self.offset, what)
    }

    /// Returns the revision up to which the history has been, or is being, compacted. Like etcd, it ignores an
    /// unfinished compaction that was scheduled at revision 0 (`restore` in `kvstore.go`).
    #[must_use]
    pub fn compact_revision(&self) -> Option<i64> {
        self.scheduled_compaction.filter(|scheduled| *scheduled > 0).max(self.finished_compaction)
    }

    /// Returns the revision of the last finished compaction.
    pub(crate) fn finished_compaction(&self) -> Option<i64> {
        self.finished_compaction
    }

    /// Checks whether a finished compaction covers `revision`. In that range, each key has at most one record.
    pub(crate) fn is_compacted(&self, revision: i64) -> bool {
        self.finished_compaction.is_some_and(|finished| revision <= finished)
    }

    /// Checks whether the database comes from etcd 3.7 or later, whose protobuf decoder requires UTF-8 strings.
    pub(crate) fn requires_utf8(&self) -> bool {
        self.storage_minor.is_some_and(|minor| minor >= 7)
    }

    /// Checks that the `meta` bucket is consistent with the rest of the database. `last` is the newest revision that
    /// has a record.
    pub(crate) fn check(&self, found: &DatabaseSummary, last: i64) -> Result<(), DatabaseCorruption> {
        let cluster = found.cluster_version.as_ref().and_then(|version| schema::version(version.as_bytes()).ok());
        if let (Some(cluster), Some(storage)) = (cluster, self.storage_minor)
            // The versions can differ by one minor version during an upgrade or a downgrade.
            && cluster.abs_diff(storage) > 1
        {
            return Err(self.corruption_error(format!(
                "the storage version is 3.{storage}, but the cluster version is 3.{cluster}"
            )));
        }
        // At startup, etcd 3.4.32 and earlier ignore a compaction beyond the newest revision, and go back to an older
        // revision (etcd#17780).
        let is_old = self.term == 0 && self.storage_minor.is_none();
        let newest = last.max(self.finished_compaction.unwrap_or(1));
        if let Some(scheduled) = self.scheduled_compaction.filter(|scheduled| is_old && *scheduled > newest) {
            return Err(self.corruption_error(format!(
                "a compaction is scheduled at revision {scheduled}, but the newest revision is {newest}"
            )));
        }
        Ok(())
    }

    /// Checks a compaction that lies beyond `last`, the revision of the newest record. Such a compaction has removed
    /// the newest tombstones, so it must also have removed every older record that it covers.
    pub(crate) fn check_compaction_complete(
        &self,
        last: i64,
        is_something_left: bool,
    ) -> Result<(), DatabaseCorruption> {
        match self.scheduled_compaction {
            Some(scheduled) if scheduled > last && is_something_left => Err(self.corruption_error(format!(
                "a compaction at revision {scheduled} removed the revisions after {last}, but left older revisions"
            ))),
            _ => Ok(()),
        }
    }
}

impl BucketVisitor for MetaBucket {
    fn bucket(&mut self, _: &[u8], offset: u64) -> Result<(), DatabaseCorruption> {
        self.offset = offset;
        Ok(())
    }

    fn pair(&mut self, key: &[u8], value: &[u8], offset: u64) -> Result<WalkFlow, DatabaseCorruption> {
        self.offset = offset;
        let named = |what: &str| DatabaseCorruption::new(offset, format!("{}: {what}", escape_key(key)));
        if value.len() > MAX_VALUE_BYTES {
            return Err(named("the value is larger than any that etcd writes"));
        }
        match key {
            b"scheduledCompactRev" => self.scheduled_compaction = Some(keyspace::compaction(value).map_err(named)?),
            b"finishedCompactRev" => self.finished_compaction = Some(keyspace::compaction(value).map_err(named)?),
            b"consistent_index" => self.consistent_index = schema::number(value).map_err(named)?,
            b"term" => self.term = schema::number(value).map_err(named)?,
            b"confState" => schema::conf_state(value).map_err(named)?,
            b"storageVersion" => {
                let minor = schema::version(value).map_err(named)?;
                // etcd writes this key only from 3.6 on.
                if minor < 6 {
                    return Err(named("etcd does not write this key before version 3.6"));
                }
                self.storage_minor = Some(minor);
                self.storage_version = Some(String::from_utf8_lossy(value).into_owned());
            }
            _ => {}
        }
        Ok(CONTINUE)
    }
}
