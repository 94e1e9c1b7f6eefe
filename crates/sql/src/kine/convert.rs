//! Writes rows of kine's table as an etcd database whose history is compacted.
//!
//! The meaning of the columns follows `scan` in kine's `pkg/logstructured/sqllog/sql.go`.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufWriter};
use std::path::Path;

use quorate_base::durable::PathContext as _;
use quorate_base::job::JobControl;
use quorate_boltdb::bulk::BulkWriter;
use quorate_boltdb::keyspace::{self, KeyChange, KeyRecord, MAX_REVISION, Revision};
use quorate_boltdb::schema::{self, ETCD_BUCKETS, MAX_LEASE_TTL};

use super::error::KineError;

/// The rows in which kine and kube-apiserver track compaction. kine stores them in a format of its own, and
/// kube-apiserver creates its key again if it is missing.
const COMPACTION_KEYS: [&[u8]; 2] = [b"compact_rev_key", b"compact_rev_key_apiserver"];
/// The key that kine creates at startup, even if no client ever connects.
const HEALTH_KEY: &[u8] = b"/registry/health";
/// An expiring lease deletes all of its keys in one transaction, so a lease must not have too many keys.
const MAX_KEYS_PER_LEASE: u32 = 1000;
/// The number of rows between two progress reports.
const PROGRESS_ROWS: u64 = 1024;

/// The newest row of one key in kine's table.
#[derive(Clone, Copy, Debug)]
pub(super) struct KineRow<'a> {
    /// The mod revision.
    pub id: i64,
    pub name: &'a [u8],
    pub is_created: bool,
    pub is_deleted: bool,
    /// The create revision, or 0 in the row that creates the key.
    pub create_revision: i64,
    /// The column `lease`, which holds a time to live in seconds and not a lease ID.
    pub ttl: i64,
    pub value: &'a [u8],
}

/// Assigns keys with the same TTL to shared leases.
#[derive(Debug, Default)]
struct LeaseAllocator {
    /// The TTL of each lease. A lease's ID is its index plus one.
    ttls: Vec<i64>,
    /// The lease that is being filled for each TTL.
    filling: HashMap<i64, OpenLease>,
    last_id: i64,
}

#[derive(Debug, Default)]
struct OpenLease {
    id: i64,
    free_slots: u32,
}

impl LeaseAllocator {
    /// Returns the lease ID for another key with this TTL, or 0 if the key does not expire.
    fn attach(&mut self, ttl: i64) -> i64 {
        if ttl <= 0 {
            return 0;
        }
        let lease = self.filling.entry(ttl).or_default();
        if lease.free_slots == 0 {
            self.ttls.push(ttl.min(MAX_LEASE_TTL));
            self.last_id += 1;
            *lease = OpenLease { id: self.last_id, free_slots: MAX_KEYS_PER_LEASE };
        }
        lease.free_slots -= 1;
        lease.id
    }
}

/// Writes an etcd database from the newest row of each key. The rows must be added in the order of their IDs.
pub(super) struct RowConverter<'a> {
    writer: BulkWriter<BufWriter<&'a File>>,
    path: &'a Path,
    /// Describes the source, for messages.
    place: &'a str,
    control: &'a JobControl,
    progress: &'a mut dyn FnMut(u64, u64),
    leases: LeaseAllocator,
    rows: u64,
    expected_rows: u64,
    last_id: i64,
    has_client_keys: bool,
    bolt_key: Vec<u8>,
    record: Vec<u8>,
}

impl<'a> RowConverter<'a> {
    /// Starts a database in the empty `file` at `path`. `progress` receives the number of rows done and the total.
    pub(super) fn new(
        file: &'a File,
        path: &'a Path,
        place: &'a str,
        control: &'a JobControl,
        progress: &'a mut dyn FnMut(u64, u64),
    ) -> Result<Self, KineError> {
        let mut writer = BulkWriter::new(file).on("write", path)?;
        for bucket in ETCD_BUCKETS.into_iter().take_while(|bucket| *bucket != "key") {
            writer.end_bucket(bucket).on("write", path)?;
        }

        Ok(Self {
            writer,
            path,
            place,
            control,
            progress,
            leases: LeaseAllocator::default(),
            rows: 0,
            expected_rows: 0,
            last_id: 0,
            has_client_keys: false,
            bolt_key: Vec::new(),
            record: Vec::new(),
        })
    }

    /// Sets the number of rows that will be added.
    pub(super) fn expect_rows(&mut self, count: usize) {
        self.expected_rows = count as u64;
    }

    pub(super) fn add(&mut self, row: &KineRow<'_>) -> Result<(), KineError> {
        if self.rows.is_multiple_of(PROGRESS_ROWS) {
            if self.control.is_cancelled() {
                return Err(KineError::Cancelled);
            }
            (self.progress)(self.rows, self.expected_rows);
        }

        let invalid = |why| KineError::InvalidRow { place: self.place.to_owned(), id: row.id, why };
        if row.id <= self.last_id || row.id >= MAX_REVISION {
            return Err(invalid("its ID is not a valid revision"));
        }
        self.rows += 1;
        self.last_id = row.id;

        // The rows with which kine fills gaps between IDs are also marked as deleted.
        if row.is_deleted || COMPACTION_KEYS.contains(&row.name) {
            return Ok(());
        }
        if row.name.is_empty() {
            return Err(invalid("its key is empty"));
        }

        let is_first_version = row.is_created || row.create_revision == 0;
        let create_revision = if is_first_version { row.id } else { row.create_revision };
        if !(1..=row.id).contains(&create_revision) {
            return Err(invalid("its create_revision is not between 1 and its ID"));
        }

        let change = KeyChange {
            record: KeyRecord { revision: Revision { main: row.id, sub: 0 }, is_tombstone: false, key: row.name },
            create_revision,
            // kine does not count versions.
            version: if row.is_created { 1 } else { 2 },
            lease: self.leases.attach(row.ttl),
            value: row.value,
        };
        self.has_client_keys |= row.name != HEALTH_KEY;
        keyspace::encode(&change, &mut self.bolt_key, &mut self.record);
        Ok(self.writer.pair(&self.bolt_key, &self.record).on("write", self.path)?)
    }

    /// Completes the database, without syncing it.
    ///
    /// # Errors
    /// Fails if some of the expected rows have disappeared, or if no client has stored a key.
    pub(super) fn finish(self) -> Result<(), KineError> {
        if self.rows != self.expected_rows {
            return Err(KineError::Changed(self.place.to_owned()));
        }
        if !self.has_client_keys {
            return Err(KineError::Empty(self.place.to_owned()));
        }
        (self.progress)(self.rows, self.rows);
        Ok(write_remaining_buckets(self.writer, self.last_id + 1, &self.leases).on("write", self.path)?)
    }
}

/// Bumps the database to `revision` and compacts it there, because the last rows may have been deletions and the
/// history has gaps. Then writes the buckets that follow `key`.
fn write_remaining_buckets(
    mut writer: BulkWriter<BufWriter<&File>>,
    revision: i64,
    leases: &LeaseAllocator,
) -> io::Result<()> {
    let revision = keyspace::revision_key(revision);
    for bucket in ETCD_BUCKETS.into_iter().skip_while(|bucket| *bucket != "key") {
        match bucket {
            "key" => writer.pair(&revision, &[])?,
            "lease" => {
                for (id, ttl) in (1..).zip(&leases.ttls) {
                    let (key, value) = schema::lease_pair(id, *ttl);
                    writer.pair(&key, &value)?;
                }
            }
            "meta" => {
                writer.pair(b"finishedCompactRev", &revision)?;
                writer.pair(b"scheduledCompactRev", &revision)?;
            }
            _ => {}
        }
        writer.end_bucket(bucket)?;
    }

    writer.finish().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_has_one_ttl_and_at_most_a_thousand_keys() {
        let mut leases = LeaseAllocator::default();
        assert_eq!([0, -1, 60, i64::MAX, 60].map(|ttl| leases.attach(ttl)), [0, 0, 1, 2, 1]);
        assert!((2..MAX_KEYS_PER_LEASE).all(|_| leases.attach(60) == 1));
        assert_eq!(leases.attach(60), 3);
        assert_eq!(leases.ttls, [60, MAX_LEASE_TTL, 60]);
    }

    #[test]
    fn rows_that_etcd_cannot_store_are_rejected() {
        let valid =
            KineRow { id: 5, name: b"a", is_created: false, is_deleted: false, create_revision: 2, ttl: 0, value: b"" };
        let add = |row: KineRow<'_>| {
            let (file, control, mut progress) = (tempfile::tempfile().unwrap(), JobControl::default(), |_, _| {});
            let mut converter = RowConverter::new(&file, Path::new("db"), "source", &control, &mut progress).unwrap();
            converter.add(&row)
        };
        assert!(add(valid).is_ok());
        for row in [
            KineRow { id: 0, ..valid },
            KineRow { id: i64::MAX, ..valid },
            KineRow { name: b"", ..valid },
            KineRow { create_revision: 6, ..valid },
        ] {
            assert!(matches!(add(row), Err(KineError::InvalidRow { .. })), "{row:?}");
        }
    }
}
