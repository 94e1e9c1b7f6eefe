//! Creates a SQLite datastore from an etcd database, such as a snapshot or an image.

use std::fs::File;
use std::path::Path;

use quorate_base::error::diagnostic;
use quorate_boltdb::database::BoltDatabase;
use quorate_boltdb::page::{DatabaseCorruption, ReadError};
use quorate_boltdb::walk::{BucketVisitor, CONTINUE, WalkFlow};
use quorate_boltdb::{keyspace, schema};
use rusqlite::Connection;

use super::store::{self, LogRow, RowKind, SqliteStore, StoreError, StoreIdentity};

/// A failure to import an etcd database.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("the database cannot be read")]
    Read(#[from] ReadError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

diagnostic! { ImportError [Store] {
    Self::Read(ReadError::Io { .. }) => ReadFailed("check the kernel log (dmesg) for disk errors"),
    Self::Read(_) => DatabaseDamaged("use another snapshot: quorate etcd-snapshot ls"),
}}

/// Creates a SQLite datastore in the directory `member` from the etcd database `image`. `more` can add rows in the same
/// transaction. The new file appears atomically.
pub fn import(
    image: &File,
    member: &Path,
    identity: StoreIdentity,
    more: impl FnOnce(&Connection) -> rusqlite::Result<()>,
) -> Result<(), ImportError> {
    let database = BoltDatabase::open_newest(image)?;
    let mut refusal = None;
    let made = SqliteStore::create(member, identity, |connection| {
        let mut rows = RowImporter { connection, bucket: String::new(), next: 1, stored: Ok(()) };
        let walked = database.walk(&mut rows);
        rows.stored?;
        refusal = walked.err().map(ImportError::from);
        // Any error makes `create` delete the unfinished file.
        if refusal.is_some() { Err(rusqlite::Error::InvalidQuery) } else { more(connection) }
    });
    match refusal {
        Some(refusal) => Err(refusal),
        None => Ok(made?),
    }
}

/// A bbolt visitor that inserts each key-value pair into SQLite.
struct RowImporter<'c> {
    connection: &'c Connection,
    bucket: String,
    /// The ID of the next row in the table `log`.
    next: i64,
    /// The result of the last insert. The walk stops at the first failure.
    stored: rusqlite::Result<()>,
}

impl RowImporter<'_> {
    /// Inserts a record of etcd's `key` bucket. The outer error means that the record is malformed.
    fn insert_record(&mut self, key: &[u8], value: &[u8]) -> Result<rusqlite::Result<()>, &'static str> {
        let change = keyspace::change(key, value)?;
        let kind = match change.record {
            record if record.is_tombstone => RowKind::Deletion,
            record if record.is_revision_bump() => RowKind::Bump,
            _ => RowKind::Put,
        };
        let row = LogRow {
            id: self.next,
            revision: change.record.revision.main,
            sub: change.record.revision.sub,
            kind,
            created: change.create_revision,
            version: change.version,
            lease: change.lease,
            key: change.record.key,
            value: change.value,
        };
        self.next += 1;
        Ok(store::insert(self.connection, &row))
    }
}

impl BucketVisitor for RowImporter<'_> {
    fn bucket(&mut self, name: &[u8], offset: u64) -> Result<(), DatabaseCorruption> {
        let name = std::str::from_utf8(name)
            .map_err(|_| DatabaseCorruption::new(offset, "a bucket name is not valid UTF-8"))?;
        name.clone_into(&mut self.bucket);
        Ok(())
    }

    fn pair(&mut self, key: &[u8], value: &[u8], offset: u64) -> Result<WalkFlow, DatabaseCorruption> {
        self.stored = match self.bucket.as_str() {
            "key" => self.insert_record(key, value).map_err(|what| DatabaseCorruption::new(offset, what))?,
            // Drop the version markers, because the data version now depends on quorate. An older etcd would reject a
            // snapshot that contains them.
            "cluster" if key == b"clusterVersion" || key == b"downgrade" => Ok(()),
            "meta" if key == b"storageVersion" => Ok(()),
            "auth" if schema::auth(key, value) == Ok(Some(true)) => store::mark_auth_enabled(self.connection, true)
                .and_then(|()| store::set_pair(self.connection, "auth", key, value)),
            bucket => store::set_pair(self.connection, bucket, key, value),
        };
        Ok(if self.stored.is_ok() { CONTINUE } else { WalkFlow::Break(()) })
    }
}
