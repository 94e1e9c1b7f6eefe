//! Converts the data in a data directory between SQLite and etcd's bbolt format while no server is running.
//!
//! Code that reads data offline, such as checks, resets and the snapshot before a restore, works on etcd databases
//! only. This module returns etcd's own file, or exports a SQLite file to that format. Reading never modifies the data.
//! If a server has left a write-ahead log behind, the files are copied first, because SQLite would write to them.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::path::Path;

use quorate_base::datadir::{DataDir, Datastore, SQLITE_FILE, SQLITE_LOCK_FILE, SQLITE_WAL_FILE};
use quorate_base::durable::{DirError, DirHandle, PathContext as _, PendingDir, WriteError};
use quorate_base::error::diagnostic;
use quorate_base::{datadir, durable};
use quorate_boltdb::database::BoltDatabase;
use quorate_boltdb::keyspace;
use quorate_boltdb::last_changes::LastChanges;
use quorate_boltdb::membership::InitialMembership;
use quorate_boltdb::recent::RecentRecords;
use rusqlite::{Connection, OpenFlags};

use crate::auth::table::AuthTable;
use crate::engine::export;
use crate::import::{ImportError, import};
use crate::lost_writes::{self, DataVersion, LaterWrites};
use crate::store::{self, StoreError, StoreIdentity};
use crate::wal_integrity::check::{SqliteFiles, WalMismatch};
use crate::wal_integrity::{check, session};

/// The name of the temporary directory to which a SQLite file and its write-ahead log are copied.
const COPY_DIR: &str = "at-rest";

/// A failure to read or convert the data in a data directory.
#[derive(Debug, thiserror::Error)]
pub enum DatastoreError {
    #[error(transparent)]
    Held(#[from] DirError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Import(#[from] ImportError),
}

diagnostic! { DatastoreError [Held, Store, Write, Import] {} }

/// A SQLite file that is opened for reading while no server is using it.
struct OfflineSqlite {
    connection: Connection,
    /// The temporary directory with a copy of the file and its write-ahead log, if a copy was needed.
    _copy: Option<PendingDir>,
}

impl OfflineSqlite {
    fn open(data: &DataDir, member: &DirHandle) -> Result<Option<Self>, DatastoreError> {
        let Some(file) = member.file(SQLITE_FILE)? else { return Ok(None) };
        let log = member.file(SQLITE_WAL_FILE)?.filter(|log| log.metadata().is_ok_and(|found| found.len() > 0));
        // Applying a write-ahead log that belongs to another file would corrupt the data.
        let is_foreign = wal_mismatch(member)? == Some(WalMismatch::Foreign);
        let own_log = if is_foreign { None } else { log };
        let Some(log) = own_log else {
            let connection = open_immutable(&file).map_err(|source| read_error(member, source))?;
            return Ok(Some(Self { connection, _copy: None }));
        };

        let copy = durable::create_pending_dir(&data.db().join(COPY_DIR))?;
        for (file, name) in [(&file, SQLITE_FILE), (&log, SQLITE_WAL_FILE)] {
            let to = copy.path().join(name);
            let target = durable::create(&to, durable::PRIVATE_FILE_MODE)?;
            durable::copy(file, &target, &mut |_| {}).on("copy the data to", &to)?;
        }
        let opened = Connection::open_with_flags(copy.path().join(SQLITE_FILE), OpenFlags::SQLITE_OPEN_READ_WRITE);
        let connection = opened.map_err(|source| read_error(member, source))?;
        Ok(Some(Self { connection, _copy: Some(copy) }))
    }
}

/// Checks the write-ahead log of the SQLite datastore in the directory `member`. Returns `None` if no commit is lost,
/// or if the directory belongs to another datastore.
pub fn wal_mismatch(member: &DirHandle) -> Result<Option<WalMismatch>, DatastoreError> {
    if datadir::datastore_of(member)? != Some(Datastore::Sqlite) {
        return Ok(None);
    }
    let Some(database) = member.file(SQLITE_FILE)? else { return Ok(None) };
    let log = member.file(SQLITE_WAL_FILE)?;
    let lock = member.file(SQLITE_LOCK_FILE)?;
    let files = SqliteFiles { database: &database, log: log.as_ref(), lock: lock.as_ref() };
    Ok(check::check(files).on("read", member.path())?.mismatch)
}

/// Returns the data in the directory `member` as an etcd database, or `None` if there is no data. A SQLite file is
/// exported to an unnamed temporary file. No server may be running on the directory.
pub fn etcd_database(data: &DataDir, member: &DirHandle) -> Result<Option<File>, DatastoreError> {
    if datadir::datastore_of(member)?.is_none_or(Datastore::is_etcd) {
        return Ok(datadir::database_name(member)?);
    }
    let Some(resting) = OfflineSqlite::open(data, member)? else { return Ok(None) };
    let database = durable::create_anonymous(&data.db())?;
    export::write_etcd_database(&resting.connection, &database, &data.db())?;
    Ok(Some(database))
}

/// Exports the SQLite file in the directory `member` to a new etcd database at `path`.
pub fn write_database(data: &DataDir, member: &DirHandle, path: &Path) -> Result<(), DatastoreError> {
    let missing = || DirError::Missing(member.path().join(SQLITE_FILE));
    let resting = OfflineSqlite::open(data, member)?.ok_or_else(missing)?;
    export::write_etcd_database(&resting.connection, &durable::create(path, durable::PRIVATE_FILE_MODE)?, path)?;
    Ok(())
}

/// Returns the size in bytes of the current database file of any datastore, or 0 if it cannot be determined.
#[must_use]
pub fn file_size(data: &DataDir) -> u64 {
    let member = data.open_member().ok().flatten();
    let sqlite = member.and_then(|member| member.stat(SQLITE_FILE).ok().flatten());
    let found = sqlite.or_else(|| data.bolt().ok().flatten()?.metadata().ok());
    found.map_or(0, |found| found.len())
}

/// Returns the server's current data, as opposed to retired data, as an etcd database. See [`etcd_database`].
pub fn database_in_use(data: &DataDir) -> Result<Option<File>, DatastoreError> {
    data.open_member()?.map_or(Ok(None), |member| etcd_database(data, &member))
}

/// Returns the records after `revision` in the server's current data, like [`RecentRecords::read`]. No server may be
/// running on the directory.
pub fn records_after(data: &DataDir, revision: i64, max_bytes: usize) -> Result<RecentRecords, DatastoreError> {
    let Some(member) = data.open_member()? else { return Ok(RecentRecords::default()) };
    let Some(file) = OfflineSqlite::open(data, &member)? else {
        let Some(file) = datadir::database_name(&member)? else { return Ok(RecentRecords::default()) };
        let read = RecentRecords::read(&file, revision, max_bytes).map_err(std::io::Error::other);
        return Ok(read.on("read the database in", member.path())?);
    };
    let read = |connection: &Connection| {
        let mut records = Vec::new();
        let mut bytes = 0;
        if store::compact_revision(connection)? <= revision {
            store::scan(connection, store::first_row_from(connection, revision + 1)?, |row| {
                let mut key = Vec::new();
                let mut value = Vec::new();
                keyspace::encode(&row.change(), &mut key, &mut value);
                bytes += key.len() + value.len();
                records.push((key, value));
                Ok(bytes <= max_bytes)
            })?;
        }
        Ok(if bytes <= max_bytes { RecentRecords(records) } else { RecentRecords::default() })
    };
    Ok(read(&file.connection).map_err(|source| read_error(&member, source))?)
}

/// Returns the revision of the last record in the server's current data, or `None` if it cannot be read. No server may
/// be running on the directory.
#[must_use]
pub fn last_revision(data: &DataDir) -> Option<i64> {
    let member = data.open_member().ok()??;
    sqlite_revision(&member).or_else(|| {
        let file = datadir::database_name(&member).ok()??;
        let key = BoltDatabase::open_newest(&file).ok()?.last_key(b"key").ok()??;
        Some(keyspace::revision(&key).ok()?.0.main)
    })
}

/// Checks whether authentication is enabled in the server's SQLite file, without exporting the file. Returns `None` if
/// the file is missing or cannot be read. No server may be running on the directory.
#[must_use]
pub fn is_auth_enabled_in_sqlite(data: &DataDir) -> Option<bool> {
    let file = OfflineSqlite::open(data, &data.open_member().ok()??).ok()??;
    AuthTable::load(&file.connection).ok().map(|table| table.is_enabled)
}

/// Returns the version of the data in the directory `member`, or `None` if it has no SQLite file. No server may be
/// running on the directory.
pub fn data_version(data: &DataDir, member: &DirHandle) -> Result<Option<DataVersion>, DatastoreError> {
    let Some(file) = OfflineSqlite::open(data, member)? else { return Ok(None) };
    Ok(Some(DataVersion::read(&file.connection).map_err(|source| read_error(member, source))?))
}

/// Returns the writes in the SQLite file in `member` after the version `earlier`, or since the file was created. No
/// server may be running on the directory.
#[must_use]
pub fn writes_after(data: &DataDir, member: &DirHandle, earlier: Option<DataVersion>) -> LaterWrites {
    let Ok(Some(file)) = OfflineSqlite::open(data, member) else { return LaterWrites::Uncounted };
    let counted = match earlier {
        Some(earlier) => lost_writes::since(&file.connection, earlier),
        None => lost_writes::since_origin(&file.connection),
    };
    counted.unwrap_or(LaterWrites::Uncounted)
}

/// Returns the newest revision in the SQLite file in `member` and its write-ahead log, or `None` if it cannot be read.
#[must_use]
pub fn sqlite_revision(member: &DirHandle) -> Option<i64> {
    let [in_file, with_log] = read_number(member, "SELECT rev FROM log ORDER BY id DESC LIMIT 1")?;
    in_file.max(with_log)
}

/// Returns the revision with which the stopped datastore in `member` would start, or `None` if any of its files cannot
/// be read.
#[must_use]
pub fn sqlite_start_revision(member: &DirHandle) -> Option<i64> {
    read_with_log(member, reached_revision)
}

/// Returns the last changes up to `revision` in the SQLite file in `member`, or `None` if it has not reached that
/// revision or cannot be read. This can fail while a server is writing.
#[must_use]
pub fn sqlite_last_changes(member: &DirHandle, revision: i64) -> Option<LastChanges> {
    let read = |connection: &Connection| {
        if reached_revision(connection)? < revision {
            return Ok(None);
        }

        let mut changes = LastChanges::new(revision, store::compact_revision(connection)?);
        let first_row = store::first_row_from(connection, changes.first_revision())?;
        store::scan(connection, first_row, |row| Ok(changes.add(&row.change())))?;
        Ok(Some(changes))
    };
    read_with_log(member, read)?
}

/// Returns the current revision, whose rows a compaction may have removed.
fn reached_revision(connection: &Connection) -> rusqlite::Result<i64> {
    Ok(store::newest_revision(connection)?.max(store::compact_revision(connection)?))
}

/// Calls `read` on the SQLite file in `member`, together with its write-ahead log if it has one.
fn read_with_log<T>(member: &DirHandle, read: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> Option<T> {
    let file = member.file(SQLITE_FILE).ok()??;
    let has_log = member.stat(SQLITE_WAL_FILE).ok()?.is_some_and(|log| log.len() > 0);
    let connection = if has_log { open_with_log(&file) } else { open_immutable(&file) };
    read(&connection.ok()?).ok()
}

/// Returns the ID of the cluster whose data is in the SQLite file in `member`, or `None` if it cannot be read.
#[must_use]
pub fn sqlite_cluster_id(member: &DirHandle) -> Option<u64> {
    let [in_file, with_log] = read_number(member, "SELECT value FROM setting WHERE name = 'cluster'")?;
    with_log.or(in_file).map(i64::cast_unsigned)
}

/// Returns when the local copy in `member` was fetched from the shared database, in Unix milliseconds. Returns `None`
/// if the data has another origin, or if a version before 0.8.0 fetched it.
#[must_use]
pub fn sqlite_fetched_ms(member: &DirHandle) -> Option<u64> {
    let query = format!("SELECT value FROM setting WHERE name = '{}'", store::FETCHED_SETTING);
    let [in_file, with_log] = read_number(member, &query)?;
    with_log.or(in_file).map(i64::cast_unsigned)
}

/// Runs `query` on the SQLite file in `member`, first without and then with its write-ahead log. Either can fail while
/// a server is writing.
fn read_number(member: &DirHandle, query: &str) -> Option<[Option<i64>; 2]> {
    let file = member.file(SQLITE_FILE).ok()??;
    let read = |connection: rusqlite::Result<Connection>| connection.ok()?.query_row(query, [], |row| row.get(0)).ok();

    let has_log = member.stat(SQLITE_WAL_FILE).ok().flatten().is_some_and(|log| log.is_file() && log.len() > 0);
    let in_file = read(open_immutable(&file));
    let with_log = if has_log { read(open_with_log(&file)) } else { None };
    Some([in_file, with_log])
}

/// Opens a database and its write-ahead log read-only. In exclusive mode, SQLite keeps the index of the log in memory
/// (sqlite.org/wal.html, "Use of WAL Without Shared-Memory"), and `unix-none` takes no locks.
fn open_with_log(file: &File) -> rusqlite::Result<Connection> {
    let uri = format!("file:/proc/self/fd/{}?vfs=unix-none", file.as_raw_fd());
    let connection = Connection::open_with_flags(uri, OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI)?;
    session::keep_wal(&connection, true)?;
    connection.execute_batch("PRAGMA locking_mode=EXCLUSIVE")?;
    Ok(connection)
}

/// Opens a database read-only, without locking it or creating files next to it (sqlite.org/uri.html, `immutable`). No
/// process may be writing to it.
pub(crate) fn open_immutable(file: &File) -> rusqlite::Result<Connection> {
    let uri = format!("file:/proc/self/fd/{}?immutable=1", file.as_raw_fd());
    let connection = Connection::open_with_flags(uri, OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI)?;
    // SQLite opens the file lazily. Force it to do so now, while the descriptor is still open.
    connection.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(()))?;
    Ok(connection)
}

fn read_error(member: &DirHandle, source: rusqlite::Error) -> StoreError {
    StoreError::Sqlite { act: "read", path: member.path().join(SQLITE_FILE), source }
}

/// Replaces the etcd data in the directory `member` with a SQLite datastore that has the same contents. `name` is this
/// server's member name.
pub fn convert_to_sqlite(member: &Path, membership: &InitialMembership, name: &str) -> Result<(), DatastoreError> {
    let snap = member.join("snap");
    let database = durable::open_read_write(&snap.join("db"))?;
    let member_id = membership.named(name).map_or(0, |own| own.id);
    import(
        &database,
        member,
        StoreIdentity { cluster_id: membership.cluster_id, member_id },
        lost_writes::record_origin,
    )?;
    durable::remove_dir_all(&snap)?;
    durable::remove_dir_all(&member.join("wal"))?;
    Ok(durable::sync_dirs(&[member])?)
}
