//! The queries on the tables `log`, `bucket` and `setting`. They run in the caller's transaction, if it has one.

use quorate_base::datadir::{SQLITE_AUTH_SCHEMA_VERSION, SQLITE_SCHEMA_VERSION};
use quorate_boltdb::keyspace::{self, KeyChange, KeyRecord, Revision};
use rusqlite::{Connection, OptionalExtension as _, params, params_from_iter};

/// The setting that holds the sequence number of the last journal entry in a local copy.
pub const SEQ_SETTING: &str = "seq";
/// The setting that holds the random tag (`JournalPosition::mark`) of the last journal entry in a local copy.
pub const MARK_SETTING: &str = "mark";
/// The setting that holds when a local copy was fetched from the shared database, in Unix milliseconds.
pub const FETCHED_SETTING: &str = "fetched-ms";
/// The setting that counts *silent changes*, which are changes that do not increase the revision, such as lease grants.
pub const SILENT_CHANGES_SETTING: &str = "changes";

/// The type of a row in the table `log`. The numbers are stored in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowKind {
    Put = 0,
    Deletion = 1,
    /// The empty record with which a restore bumps the revision.
    Bump = 2,
}

impl RowKind {
    /// Decodes the `kind` column.
    #[must_use]
    pub fn of(number: i64) -> Self {
        match number {
            1 => Self::Deletion,
            2 => Self::Bump,
            _ => Self::Put,
        }
    }
}

/// A row of the table `log`, which is one change to one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRow<'a> {
    pub id: i64,
    pub revision: i64,
    /// The position of the change within its transaction (etcd's sub-revision).
    pub sub: i64,
    pub kind: RowKind,
    /// The revision at which the key was created.
    pub created: i64,
    pub version: i64,
    pub lease: i64,
    pub key: &'a [u8],
    pub value: &'a [u8],
}

impl<'a> LogRow<'a> {
    /// Converts the row to a record of etcd's `key` bucket.
    #[must_use]
    pub fn change(&self) -> KeyChange<'a> {
        let revision = Revision { main: self.revision, sub: self.sub };
        KeyChange {
            record: KeyRecord { revision, is_tombstone: self.kind == RowKind::Deletion, key: self.key },
            create_revision: self.created,
            version: self.version,
            lease: self.lease,
            value: self.value,
        }
    }
}

/// The size of the SQLite database in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatabaseSize {
    /// The size of all pages, which is what counts against the quota.
    pub total: u64,
    /// The size of the pages that are not free.
    pub in_use: u64,
}

/// Inserts a row into the table `log`.
pub fn insert(connection: &Connection, row: &LogRow<'_>) -> rusqlite::Result<()> {
    let LogRow { id, revision, sub, kind, created, version, lease, key, value } = *row;
    connection.prepare_cached("INSERT INTO log VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9)")?.execute(params![
        id,
        revision,
        sub,
        kind as i64,
        created,
        version,
        lease,
        key,
        value
    ])?;
    Ok(())
}

/// Returns the value in the row `id`, or `None` if the row was compacted.
pub fn value(connection: &Connection, id: i64) -> rusqlite::Result<Option<Vec<u8>>> {
    connection.prepare_cached("SELECT value FROM log WHERE id = ?1")?.query_row([id], |row| row.get(0)).optional()
}

/// Calls `each` for every row whose ID is in `ids`.
pub fn visit_rows(connection: &Connection, ids: &[i64], mut each: impl FnMut(&LogRow<'_>)) -> rusqlite::Result<()> {
    let marks = vec!["?"; ids.len()].join(",");
    let mut statement = connection.prepare_cached(&format!(
        "SELECT id, rev, sub, kind, creation, version, lease, key, value FROM log WHERE id IN ({marks})"
    ))?;
    let mut rows = statement.query(params_from_iter(ids))?;
    while let Some(row) = rows.next()? {
        each(&decode_row(row, row.get_ref(8)?.as_blob()?)?);
    }
    Ok(())
}

/// Deletes the rows `ids` from the table `log`.
pub fn delete_rows(connection: &Connection, ids: &[i64]) -> rusqlite::Result<()> {
    let marks = vec!["?"; ids.len()].join(",");
    connection
        .prepare_cached(&format!("DELETE FROM log WHERE id IN ({marks})"))?
        .execute(params_from_iter(ids))
        .map(drop)
}

/// Calls `each` for the rows of the table `log` in order, starting at `id`, until it returns false.
pub fn scan(
    connection: &Connection,
    id: i64,
    mut each: impl FnMut(&LogRow<'_>) -> rusqlite::Result<bool>,
) -> rusqlite::Result<()> {
    // Tests add a delay here to imitate a large database.
    let _ = quorate_base::faults::point("sql::scan");
    let mut statement = connection.prepare_cached(
        "SELECT id, rev, sub, kind, creation, version, lease, key, value FROM log WHERE id >= ?1 ORDER BY id",
    )?;
    let mut rows = statement.query([id])?;
    while let Some(row) = rows.next()? {
        if !each(&decode_row(row, row.get_ref(8)?.as_blob()?)?)? {
            break;
        }
    }
    Ok(())
}

/// Calls `each` for all rows of the table `log` in order, until it returns false. It passes the size of each value and
/// leaves the value empty, because SQLite copies every value that is selected.
pub fn scan_keys(
    connection: &Connection,
    each: impl FnMut(&LogRow<'_>, u32) -> rusqlite::Result<bool>,
) -> rusqlite::Result<()> {
    scan_keys_in(connection, 0..i64::MAX, each)
}

/// Scans like [`scan_keys`], but only the rows with IDs in `ids`.
pub fn scan_keys_in(
    connection: &Connection,
    ids: std::ops::Range<i64>,
    mut each: impl FnMut(&LogRow<'_>, u32) -> rusqlite::Result<bool>,
) -> rusqlite::Result<()> {
    let mut statement = connection.prepare_cached(
        "SELECT id, rev, sub, kind, creation, version, lease, key, length(value) FROM log \
         WHERE id >= ?1 AND id < ?2 ORDER BY id",
    )?;
    let mut rows = statement.query([ids.start, ids.end])?;
    while let Some(row) = rows.next()? {
        if !each(&decode_row(row, &[])?, row.get(8)?)? {
            break;
        }
    }
    Ok(())
}

fn decode_row<'a>(row: &'a rusqlite::Row<'_>, value: &'a [u8]) -> rusqlite::Result<LogRow<'a>> {
    Ok(LogRow {
        id: row.get(0)?,
        revision: row.get(1)?,
        sub: row.get(2)?,
        kind: RowKind::of(row.get(3)?),
        created: row.get(4)?,
        version: row.get(5)?,
        lease: row.get(6)?,
        key: row.get_ref(7)?.as_blob()?,
        value,
    })
}

/// Returns the revision of the last row, or 1 if there are no rows.
pub fn newest_revision(connection: &Connection) -> rusqlite::Result<i64> {
    let mut newest = connection.prepare_cached("SELECT rev FROM log ORDER BY id DESC LIMIT 1")?;
    Ok(newest.query_row([], |row| row.get(0)).optional()?.unwrap_or(1))
}

/// Returns the revision up to which the history is compacted, or -1 if it was never compacted.
pub fn compact_revision(connection: &Connection) -> rusqlite::Result<i64> {
    let mark = pairs(connection, "meta")?.into_iter().find(|(key, _)| key == b"scheduledCompactRev");
    Ok(mark.and_then(|(_, value)| keyspace::compaction(&value).ok()).unwrap_or(-1))
}

/// Returns the row ID at which a scan must start to see `revision` and all later revisions. If there are none, it
/// returns the ID after the last row. Rows are in revision order, so this is a binary search of about twenty queries.
pub fn first_row_from(connection: &Connection, revision: i64) -> rusqlite::Result<i64> {
    let mut next = connection.prepare_cached("SELECT id, rev FROM log WHERE id >= ?1 ORDER BY id LIMIT 1")?;
    let newest =
        connection.prepare_cached("SELECT max(id) FROM log")?.query_row([], |row| row.get::<_, Option<i64>>(0))?;
    let mut low = 0;
    let mut high = newest.unwrap_or(0) + 1;
    while low < high {
        let middle = low + (high - low) / 2;
        match next.query_row([middle], |row| Ok((row.get::<_, i64>(0)?, row.get::<_, i64>(1)?))).optional()? {
            Some((id, found)) if found < revision => low = id + 1,
            _ => high = middle,
        }
    }
    Ok(low)
}

/// Sets a key in one of etcd's buckets other than `key`.
pub fn set_pair(connection: &Connection, bucket: &str, key: &[u8], value: &[u8]) -> rusqlite::Result<()> {
    connection
        .prepare_cached("INSERT OR REPLACE INTO bucket VALUES (?1, ?2, ?3)")?
        .execute(params![bucket, key, value])?;
    Ok(())
}

/// Records in the file's schema version whether authentication is enabled. Versions of quorate without users and roles
/// then refuse to open the file, instead of serving it to every client.
pub fn mark_auth_enabled(connection: &Connection, is_enabled: bool) -> rusqlite::Result<()> {
    let version = if is_enabled { SQLITE_AUTH_SCHEMA_VERSION } else { SQLITE_SCHEMA_VERSION };
    connection.pragma_update(None, "user_version", version)
}

/// Deletes a key from one of etcd's buckets other than `key`.
pub fn remove_pair(connection: &Connection, bucket: &str, key: &[u8]) -> rusqlite::Result<()> {
    connection.prepare_cached("DELETE FROM bucket WHERE name = ?1 AND k = ?2")?.execute(params![bucket, key])?;
    Ok(())
}

/// Returns the key-value pairs of a bucket other than `key`, sorted by key.
pub fn pairs(connection: &Connection, bucket: &str) -> rusqlite::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let mut statement = connection.prepare_cached("SELECT k, v FROM bucket WHERE name = ?1 ORDER BY k")?;
    statement.query_map([bucket], |row| Ok((row.get(0)?, row.get(1)?)))?.collect()
}

/// Reads a number from the table `setting`.
pub fn setting(connection: &Connection, name: &str) -> rusqlite::Result<Option<i64>> {
    connection
        .prepare_cached("SELECT value FROM setting WHERE name = ?1")?
        .query_row([name], |row| row.get(0))
        .optional()
}

/// Writes a number to the table `setting`.
pub fn set_setting(connection: &Connection, name: &str, value: i64) -> rusqlite::Result<()> {
    connection.prepare_cached("INSERT OR REPLACE INTO setting VALUES (?1, ?2)")?.execute(params![name, value])?;
    Ok(())
}

/// Checkpoints the whole write-ahead log into the database, and truncates the log.
pub fn truncate_wal(connection: &Connection) -> rusqlite::Result<()> {
    connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))
}

/// Returns the size of the database, with and without its free pages.
pub fn size(connection: &Connection) -> rusqlite::Result<DatabaseSize> {
    // Tests add a delay here to imitate a busy machine.
    let _ = quorate_base::faults::point("sql::measure");
    // This runs after every commit, so the statements are cached.
    let number = |pragma| connection.prepare_cached(pragma)?.query_row([], |row| row.get::<_, i64>(0));
    let size = number("PRAGMA page_size")?;
    let all = number("PRAGMA page_count")?;
    let free = number("PRAGMA freelist_count")?;
    let bytes = |pages: i64| (pages * size).unsigned_abs();
    Ok(DatabaseSize { total: bytes(all), in_use: bytes(all - free) })
}
