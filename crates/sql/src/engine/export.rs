//! Exports the data as an etcd database, either to a file or as a snapshot stream for a client. It also defragments the
//! SQLite file.
//!
//! An export reads in a single transaction, so it is consistent and does not block writes. A running server never
//! exports data that fails its checksum. It replaces its local copy instead.

use std::fs::File;
use std::io::{self, Seek as _, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_base::job::blocking;
use quorate_base::{clock, durable, faults};
use quorate_boltdb::bulk::{BulkWriter, DatabaseLayout, LayoutPlanner};
use quorate_boltdb::keyspace;
use quorate_boltdb::schema::ETCD_BUCKETS;
use rusqlite::Connection;

use super::checkpoint;
use super::error::EngineError;
use super::export_error::ExportError;
use super::export_plan::ParallelReaders;
use super::handle::Engine;
use super::spool::{self, SpoolReader, SpoolWriter};
use super::state::{EngineState, RAFT_TERM};
use crate::store;
use crate::store::{DataChecksum, StoreError};

/// How often the client gets an empty message while the layout of its snapshot is being planned.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The length of the write-ahead log, in pages, at which a snapshot stops waiting for its client and spools to disk.
/// The log cannot be reused until the snapshot's transaction ends.
const MAX_WAL_PAGES: u64 = 4 * checkpoint::THRESHOLD_PAGES;

/// An etcd database in a temporary file, and metadata that describes exactly the same state.
#[derive(Debug)]
pub struct ExportedFile<T> {
    /// The unnamed file, rewound to its start.
    pub file: File,
    pub metadata: T,
}

/// Whether an export compares the data with its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verification {
    Required,
    Skipped,
}

impl Engine {
    /// Exports the current data as an etcd database to an unnamed file in the data directory. `read` runs in the same
    /// read transaction, so it sees exactly the state that is in the file.
    pub async fn export_to_file<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<ExportedFile<T>, EngineError> {
        let shared = self.shared.clone();
        let made = blocking(move || {
            let connection = shared.values.connection(&shared.store)?;
            let dir = scratch_dir(&shared);
            let file = durable::create_anonymous(&dir)?;
            let written = write_file(&connection, &file, Verification::Required, read);
            let metadata = written.map_err(|failure| export_failure(&shared, failure, &dir))?;
            shared.values.return_connection(connection);
            Ok::<_, StoreError>(ExportedFile { file, metadata })
        });
        Ok(made.await.map_err(|_| EngineError::Stopped)??)
    }

    /// Starts a thread that exports the current data as an etcd database, and returns the reader for its output.
    /// Dropping the reader ends the thread.
    pub fn stream_snapshot(&self) -> Result<SpoolReader, EngineError> {
        let shared = self.shared.clone();
        let estimate = self.size().in_use;
        let dir = scratch_dir(&shared);
        let watched = shared.clone();
        let must_hurry = move || watched.wal_pages() > MAX_WAL_PAGES || watched.store.is_vacuuming();
        let (mut writer, reader) = spool::spool(dir.clone(), Box::new(must_hurry));
        let produce = move || {
            let streamed = shared.values.connection(&shared.store).and_then(|connection| {
                // This fails if the database file was deleted. The snapshot then uses a single connection.
                let twin = shared.store.connect().ok();
                write_stream(&connection, twin, &mut writer, estimate)
                    .map_err(|failure| export_failure(&shared, failure, &dir))?;
                shared.values.return_connection(connection);
                Ok(())
            });
            writer.finish(streamed);
        };
        let spawned = std::thread::Builder::new().name("snapshot".into()).spawn(produce);
        spawned.map_err(|source| self.shared.store.spawn_error(source))?;
        Ok(reader)
    }

    /// Rewrites the SQLite file without its free pages, and blocks writes meanwhile. When it returns, `Self::size`
    /// reports the new size.
    pub async fn defragment(&self) -> Result<(), EngineError> {
        // Finish any compaction first, so that the space of its rows is reclaimed too.
        if self.compact_revision() >= 0 {
            drop(self.remove_compacted_rows().await?);
        }
        let shared = self.shared.clone();
        let needed = self.size().in_use;
        let free = quorate_base::host::free_bytes(shared.store.dir());
        // `VACUUM` writes one copy of the data to a temporary file and another to the write-ahead log.
        if free.is_some_and(|free| free < 2 * needed) {
            return Err(EngineError::NoSpaceToDefragment(quorate_base::text::format_bytes(2 * needed)));
        }
        let rewrite = move |connection: &Connection| {
            shared.store.vacuum(connection)?;
            // Update the size before replying, because clients request it immediately and the writer would update it
            // too late.
            shared.size.set(store::size(connection).map_err(|source| shared.store.sqlite_error("read", source))?);
            Ok::<_, StoreError>(())
        };
        Ok(self.run_exclusive(rewrite).await??)
    }
}

/// Converts the failure of an export to `dir`. If the local copy of a shared database is damaged, it also stops the
/// engine, so that the copy is fetched again.
fn export_failure(shared: &EngineState, failure: ExportError, dir: &Path) -> StoreError {
    match failure {
        ExportError::Read(rusqlite::Error::SqliteFailure(code, message)) => {
            let error = || shared.store.sqlite_error("read", rusqlite::Error::SqliteFailure(code, message.clone()));
            shared.note_damage(error());
            error()
        }
        other => other.into_store_error(dir),
    }
}

/// Returns the directory for unnamed files. It falls back to the system's temporary directory if the data directory was
/// deleted, because a snapshot is then the last chance to save the data.
fn scratch_dir(shared: &EngineState) -> PathBuf {
    Some(shared.store.dir()).filter(|dir| dir.is_dir()).map_or_else(std::env::temp_dir, Path::to_path_buf)
}

/// Exports the data as an etcd database to the empty `file`, and rewinds the file. `path` is only used in error
/// messages. The checksum is ignored, so that an operator can still inspect a damaged copy.
pub fn write_etcd_database(connection: &Connection, file: &File, path: &Path) -> Result<(), StoreError> {
    write_file(connection, file, Verification::Skipped, |_| Ok(())).map_err(|failure| failure.into_store_error(path))
}

/// Exports the data to `file` and calls `read`, both in the same transaction.
fn write_file<T>(
    connection: &Connection,
    mut file: &File,
    verification: Verification,
    read: impl FnOnce(&Connection) -> rusqlite::Result<T>,
) -> Result<T, ExportError> {
    let reading = connection.unchecked_transaction()?;
    let mut writer = BulkWriter::new(file)?;
    write_buckets(&reading, &mut writer, verification)?;
    writer.finish()?;
    let found = read(&reading)?;
    reading.finish()?;
    file.rewind()?;
    Ok(found)
}

/// Plans the layout while it sends heartbeats, and then writes the database to `spool`. `twin` is a second connection
/// that speeds up the planning, and `estimate` is the size that the heartbeats report.
fn write_stream(
    connection: &Connection,
    twin: Option<Connection>,
    spool: &mut SpoolWriter,
    estimate: u64,
) -> Result<(), ExportError> {
    let mut readers = ParallelReaders::begin(connection, twin)?;
    let mut last_heartbeat = clock::monotonic();
    let layout = plan_layout(&mut readers, || {
        faults::point("sql::plan-snapshot")?;
        if last_heartbeat.elapsed() >= HEARTBEAT_INTERVAL {
            last_heartbeat = clock::monotonic();
            spool.heartbeat(estimate)?;
        }
        Ok(())
    })?;
    spool.begin(layout.size());
    let mut writer = BulkWriter::streaming(spool, layout)?;
    write_buckets(readers.main(), &mut writer, Verification::Required)?;
    Ok(writer.finish_stream()?)
}

/// Computes the layout of [`write_buckets`] without reading the values. Calls `progress` for each row.
fn plan_layout(
    readers: &mut ParallelReaders<'_>,
    mut progress: impl FnMut() -> io::Result<()>,
) -> Result<DatabaseLayout, ExportError> {
    let mut planner = LayoutPlanner::default();
    for bucket in ETCD_BUCKETS {
        if bucket == "key" {
            readers.measure_records(|size| planner.pair(size.key, size.value).and_then(|()| progress()))?;
        } else {
            for (key, value) in non_key_bucket_pairs(readers.main(), bucket)? {
                planner.pair(key.len(), value.len())?;
            }
        }
        planner.end_bucket(bucket)?;
    }
    Ok(planner.finish()?)
}

fn write_buckets(
    reading: &Connection,
    writer: &mut BulkWriter<impl Write>,
    verification: Verification,
) -> Result<(), ExportError> {
    let stored = DataChecksum::stored(reading)?;
    let expected = if verification == Verification::Required { stored } else { None };
    let mut found = expected.map(|_| DataChecksum::of_buckets(reading)).transpose()?;

    for bucket in ETCD_BUCKETS {
        if bucket == "key" {
            let mut key = Vec::new();
            let mut record = Vec::new();
            let mut written = Ok(());
            store::scan(reading, 0, |row| {
                if let Some(found) = &mut found {
                    found.add_row(row);
                }
                keyspace::encode(&row.change(), &mut key, &mut record);
                written = writer.pair(&key, &record);
                Ok(written.is_ok())
            })?;
            written?;
            expected.zip(found).map(|(expected, found)| expected.verify(found)).transpose()?;
        } else {
            for (key, value) in non_key_bucket_pairs(reading, bucket)? {
                writer.pair(&key, &value)?;
            }
        }
        writer.end_bucket(bucket)?;
    }
    Ok(())
}

/// Returns the key-value pairs to export for a bucket other than `key`, sorted by key.
fn non_key_bucket_pairs(reading: &Connection, bucket: &str) -> rusqlite::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let mut pairs = store::pairs(reading, bucket)?;
    if bucket == "meta" {
        // etcd continues its Raft log from this index and term.
        let index = store::newest_revision(reading)?
            + store::setting(reading, store::SILENT_CHANGES_SETTING)?.unwrap_or_default();
        for (key, number) in [(&b"consistent_index"[..], index.cast_unsigned()), (b"term", RAFT_TERM)] {
            pairs.retain(|(known, _)| known != key);
            pairs.push((key.to_vec(), number.to_be_bytes().to_vec()));
        }
        pairs.sort();
    }
    Ok(pairs)
}
