//! Reads kine's table from a SQLite file, without writing to that file or creating any file next to it.
//!
//! SQLite cannot read a write-ahead log without creating `state.db-shm`, and it ignores the log if it opens the
//! database as immutable. So a database that has a log is copied first, and any other database is read in place.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use quorate_base::datadir::SQLITE_APPLICATION_ID;
use quorate_base::durable::{self, PathContext as _};
use quorate_base::error::OutOfSpace;
use quorate_base::host;
use quorate_boltdb::database::newest_meta_page;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OpenFlags, Row};

use super::convert::{KineRow, RowConverter};
use super::error::KineError;
use crate::datastore::open_immutable;
use crate::kine::write_ahead_log;

/// The first bytes of every SQLite database (sqlite.org/fileformat.html).
pub(super) const SQLITE_MAGIC: &[u8; 16] = b"SQLite format 3\0";
/// The position of the application ID in the header of a SQLite database.
const APPLICATION_ID_BYTES: std::ops::Range<usize> = 68..72;
/// The suffixes of the files that make up a database: the main file, its write-ahead log and its rollback journal.
const SUFFIXES: [&str; 3] = ["", "-wal", "-journal"];

/// Lists the rows without using an index, because a damaged index would hide rows that are intact.
const ALL_ROWS: &str = "SELECT id, CAST(name AS BLOB), typeof(name) = 'text' FROM kine NOT INDEXED";
const ROW_BY_ID: &str = "SELECT name, created, deleted, create_revision, lease, value FROM kine WHERE id = ?1";

/// The identity, size and modification time of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FileStamp {
    inode: u64,
    size: u64,
    modified: (i64, i64),
}

/// The damage that was noticed while a source was read.
#[derive(Clone, Debug, Default)]
pub struct SourceDamage {
    /// The first problem that SQLite's integrity check reported.
    pub integrity: Option<String>,
    /// True if the write-ahead log has transactions that SQLite could not use.
    pub has_unused_log: bool,
}

/// A SQLite file that may contain kine's table.
pub(super) struct SqliteFile {
    path: PathBuf,
    file: File,
}

impl SqliteFile {
    /// Opens the file, and checks from its header that it could be kine's database.
    pub(super) fn open(path: &Path) -> Result<Self, KineError> {
        let place = path.display().to_string();
        let failed = |source| KineError::Read { place: place.clone(), source };
        let file = host::open_file(path).map_err(failed)?;
        let mut header = Vec::new();
        (&file).take(APPLICATION_ID_BYTES.end as u64).read_to_end(&mut header).map_err(failed)?;
        if !header.starts_with(SQLITE_MAGIC) {
            let why = if header.is_empty() { "it is empty" } else { "it is not a SQLite file" };
            let is_etcd = newest_meta_page(&file).is_ok();
            return Err(if is_etcd { KineError::EtcdDatabase(place) } else { KineError::NotKine { place, why } });
        }
        if header.get(APPLICATION_ID_BYTES) == Some(&SQLITE_APPLICATION_ID.to_be_bytes()[..]) {
            return Err(KineError::OwnDatastore(place));
        }
        Ok(Self { path: path.to_path_buf(), file })
    }

    /// Describes a process that has a lock on the file. In WAL mode, every open connection holds a shared lock, even
    /// while it is idle. Querying the lock does not take it.
    pub(super) fn holder(&self) -> Option<String> {
        let write_lock = libc::c_short::try_from(libc::F_WRLCK).ok()?;
        let unlocked = libc::c_short::try_from(libc::F_UNLCK).ok()?;

        let mut whole_file = libc::flock { l_type: write_lock, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
        fcntl(&self.file, FcntlArg::F_GETLK(&mut whole_file)).ok()?;
        (whole_file.l_type != unlocked).then(|| match whole_file.l_pid {
            pid @ 1.. => host::describe_process(pid),
            // The process is in another container or on another machine.
            _ => "another process".to_owned(),
        })
    }

    /// Returns whether the index of a write-ahead log exists without the log. SQLite creates and removes them together.
    pub(super) fn is_log_missing(&self) -> bool {
        with_suffix(&self.path, "-shm").exists() && !with_suffix(&self.path, "-wal").exists()
    }

    /// Returns a write-ahead log that was renamed in such a way that SQLite does not find it, such as
    /// `state.db-wal.bak` next to `state.db.bak`.
    pub(super) fn misnamed_log(&self) -> Option<PathBuf> {
        let (before, after) = self.path.file_name()?.to_str()?.split_once(".db")?;
        let log = self.path.with_file_name(format!("{before}.db-wal{after}"));
        (!with_suffix(&self.path, "-wal").exists() && fs::metadata(&log).is_ok_and(|log| log.len() > 0)).then_some(log)
    }

    /// Returns a stamp for each of the database's files, or `None` for a file that is missing or empty.
    pub(super) fn stamps(&self) -> Result<Vec<Option<FileStamp>>, KineError> {
        let stamp = |suffix| match fs::metadata(with_suffix(&self.path, suffix)) {
            Ok(found) => {
                let modified = (found.mtime(), found.mtime_nsec());
                Ok((found.len() > 0).then_some(FileStamp { inode: found.ino(), size: found.len(), modified }))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.read_error(suffix, error)),
        };
        SUFFIXES.into_iter().map(stamp).collect()
    }

    /// Passes the newest row of each key to `converter`. Any temporary copy is made in the directory `scratch`.
    pub(super) fn read(&self, scratch: &Path, converter: &mut RowConverter<'_>) -> Result<SourceDamage, KineError> {
        let stamps = self.stamps()?;
        if stamps[1..].iter().all(Option::is_none) {
            return self.read_rows(&open_immutable(&self.file).map_err(|error| self.sqlite_error(error))?, converter);
        }

        let needed = stamps.iter().flatten().map(|stamp| stamp.size).sum();
        let remedy = "free up space in that directory. For a dry run, you can also set TMPDIR to another directory";
        OutOfSpace::check("a temporary copy of the source", needed, host::free_bytes(scratch), scratch, remedy)?;

        let dir = durable::create_pending_dir(&scratch.join("source"))?;
        let copy = dir.path().join("state.db");
        for (suffix, _) in SUFFIXES.into_iter().zip(&stamps).filter(|(_, stamp)| stamp.is_some()) {
            let from = host::open_file(&with_suffix(&self.path, suffix));
            let from = from.map_err(|error| self.read_error(suffix, error))?;
            let to = with_suffix(&copy, suffix);
            let target = durable::create(&to, durable::PRIVATE_FILE_MODE)?;
            durable::copy(&from, &target, &mut |_| {}).on("copy the source to", &to)?;
        }

        let connection = open_copy(&copy).map_err(|error| self.sqlite_error(error))?;
        let damage = self.read_rows(&connection, converter)?;
        if stamps[1].is_none() {
            return Ok(damage);
        }

        let used = connection.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |row| row.get::<_, i64>(1));
        let used = u64::try_from(used.map_err(|error| self.sqlite_error(error))?).unwrap_or(0);
        let log = host::open_file(&with_suffix(&self.path, "-wal"));
        let has_unused_log = log.and_then(|log| write_ahead_log::has_unused_part(&log, used));
        Ok(SourceDamage { has_unused_log: has_unused_log.map_err(|error| self.read_error("-wal", error))?, ..damage })
    }

    fn read_rows(&self, connection: &Connection, converter: &mut RowConverter<'_>) -> Result<SourceDamage, KineError> {
        let failed = |error| self.sqlite_error(error);
        // Without a transaction, SQLite would take and release its locks for every row.
        let _transaction = connection.unchecked_transaction().map_err(failed)?;
        let table = "SELECT count(*) FROM sqlite_schema WHERE type = 'table' AND name = 'kine'";
        if connection.query_row(table, [], |row| row.get::<_, i64>(0)).map_err(failed)? == 0 {
            let place = self.path.display().to_string();
            return Err(KineError::NotKine { place, why: "it has no table named `kine`" });
        }
        // Unlike `quick_check`, this compares the table with its indexes, which reveals a lost write to either.
        let verdict = connection.query_row("PRAGMA integrity_check(1)", [], |row| row.get::<_, String>(0));
        let integrity = Some(verdict.map_err(failed)?).filter(|verdict| verdict != "ok");
        let ids = newest_ids(connection).map_err(failed)?;
        converter.expect_rows(ids.len());
        let mut statement = connection.prepare(ROW_BY_ID).map_err(failed)?;
        for id in ids {
            statement.query_row([id], |row| convert_row(id, row, converter)).map_err(failed)??;
        }
        Ok(SourceDamage { integrity, has_unused_log: false })
    }

    fn read_error(&self, suffix: &str, source: io::Error) -> KineError {
        KineError::Read { place: with_suffix(&self.path, suffix).display().to_string(), source }
    }

    fn sqlite_error(&self, source: rusqlite::Error) -> KineError {
        KineError::Sqlite { place: self.path.display().to_string(), source }
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Opens a temporary copy, which SQLite recovers from its log. The copy is discarded, so nothing needs to be synced.
fn open_copy(path: &Path) -> rusqlite::Result<Connection> {
    let connection = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    connection.pragma_update(None, "synchronous", "OFF")?;
    Ok(connection)
}

/// Returns the ID of each key's newest row. In old databases, `name` was an INTEGER column that stored numeric keys as
/// numbers. After kine changes the column to TEXT, it stores the same key as text, which supersedes the number.
fn newest_ids(connection: &Connection) -> rusqlite::Result<Vec<i64>> {
    let mut newest: HashMap<Option<Vec<u8>>, (bool, i64)> = HashMap::new();
    let mut statement = connection.prepare(ALL_ROWS)?;
    let mut rows = statement.query([])?;
    while let Some(row) = rows.next()? {
        let rank = (row.get(2)?, row.get(0)?);
        newest.entry(row.get(1)?).and_modify(|best| *best = rank.max(*best)).or_insert(rank);
    }
    let mut ids: Vec<i64> = newest.into_values().map(|(_, id)| id).collect();
    ids.sort_unstable();
    Ok(ids)
}

fn convert_row(id: i64, row: &Row<'_>, converter: &mut RowConverter<'_>) -> rusqlite::Result<Result<(), KineError>> {
    let number = |column: usize| row.get::<_, Option<i64>>(column);
    Ok(converter.add(&KineRow {
        id,
        name: &column_bytes(row.get_ref(0)?),
        is_created: number(1)?.is_some_and(|flag| flag != 0),
        is_deleted: number(2)? != Some(0),
        create_revision: number(3)?.unwrap_or(0),
        ttl: number(4)?.unwrap_or(0),
        value: &column_bytes(row.get_ref(5)?),
    }))
}

/// Converts a column of any type to bytes in the same way as Go's `database/sql`, which kine reads its rows with.
fn column_bytes(column: ValueRef<'_>) -> Cow<'_, [u8]> {
    match column {
        ValueRef::Null => Cow::Borrowed(&[]),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => Cow::Borrowed(bytes),
        ValueRef::Integer(number) => Cow::Owned(number.to_string().into_bytes()),
        ValueRef::Real(number) => Cow::Owned(format_as_in_go(number).into_bytes()),
    }
}

/// Formats a number as Go's `strconv.FormatFloat(number, 'g', -1, 64)` does.
fn format_as_in_go(number: f64) -> String {
    let scientific = format!("{number:e}");
    match scientific.split_once('e').map(|(digits, exponent)| (digits, exponent.parse::<i32>())) {
        Some((digits, Ok(exponent))) if !(-4..6).contains(&exponent) => format!("{digits}e{exponent:+03}"),
        Some(_) => number.to_string(),
        None => if number < 0.0 { "-Inf" } else { "+Inf" }.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numeric_names_are_formatted_as_in_go() {
        let numbers = [1.5, -0.000_1, 0.000_015, 123_456.5, 1_234_567.5, 1e100];
        assert_eq!(numbers.map(format_as_in_go), ["1.5", "-0.0001", "1.5e-05", "123456.5", "1.2345675e+06", "1e+100"]);
    }

    #[test]
    fn a_text_name_supersedes_the_same_name_stored_as_a_number() {
        let connection = Connection::open_in_memory().unwrap();
        let before_and_after_the_schema_migration = "
            CREATE TABLE kine (id INTEGER PRIMARY KEY, name INTEGER);
            INSERT INTO kine VALUES (1, '7'), (2, '8'), (3, 'a');
            PRAGMA writable_schema = ON;
            UPDATE sqlite_schema SET sql = 'CREATE TABLE kine (id INTEGER PRIMARY KEY, name TEXT)';
            PRAGMA writable_schema = RESET;
            INSERT INTO kine VALUES (4, '7');";
        connection.execute_batch(before_and_after_the_schema_migration).unwrap();
        assert_eq!(newest_ids(&connection).unwrap(), [2, 3, 4]);
    }
}
