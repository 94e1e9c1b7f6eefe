//! Stamps the commits of one server, from its start to its clean stop.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use quorate_base::durable;
use quorate_base::random::random_bytes;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, OptionalExtension as _, params};

use super::receipt::ReceiptOrigin;
use super::stamp::{self, CommitStamp};

/// Writes a stamp with each commit and a receipt after it, for one run of the server.
#[derive(Debug)]
pub struct StampSession {
    id: u64,
    /// The stamp of the last commit.
    last: CommitStamp,
    lock: File,
    lock_path: PathBuf,
    origin: ReceiptOrigin,
}

impl StampSession {
    /// Creates a session that writes its receipts to `lock`. The caller must call [`Self::begin`] before the first
    /// commit.
    pub fn new(lock: &File, lock_path: &Path) -> io::Result<Self> {
        let id = u64::from_be_bytes(random_bytes()?);
        let origin = ReceiptOrigin::of(lock)?;
        Ok(Self {
            id,
            last: CommitStamp::default(),
            lock: lock.try_clone()?,
            lock_path: lock_path.to_path_buf(),
            origin,
        })
    }

    /// Stamps the database file itself, so that this session's write-ahead log does not match any earlier copy of the
    /// file.
    pub fn begin(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        let select = "SELECT value FROM setting WHERE name = ?1";
        let stored: Option<Vec<u8>> =
            connection.query_row(select, [stamp::SETTING_NAME], |row| row.get(0)).optional()?;
        self.last = stored.and_then(|bytes| CommitStamp::decode(&bytes)).unwrap_or_default();
        self.stamp_database_file(connection, true).map(drop)
    }

    /// Stamps and commits the open transaction.
    pub fn commit(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        let stamp = self.write_stamp(connection, true)?;
        connection.prepare_cached("COMMIT")?.execute([])?;
        self.write_receipt(stamp);
        Ok(())
    }

    /// Records a clean stop. If the whole write-ahead log could be checkpointed, the log is removed when `connection`
    /// closes, and the receipt is cleared so that an operator may replace the file with an older copy.
    pub fn end(mut self, connection: &Connection) -> rusqlite::Result<()> {
        if self.stamp_database_file(connection, false)? {
            keep_wal(connection, false)?;
            // Ignore failures, because a leftover receipt matches the database.
            let _ = durable::set_length(&self.lock, &self.lock_path, 0)
                .and_then(|()| durable::sync(&self.lock, &self.lock_path));
        }
        Ok(())
    }

    /// Commits a stamp in its own transaction, and checkpoints the whole log. Returns false if a reader prevented the
    /// checkpoint.
    fn stamp_database_file(&mut self, connection: &Connection, is_open: bool) -> rusqlite::Result<bool> {
        let stamp = self.write_stamp(connection, is_open)?;
        self.write_receipt(stamp);
        connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0).map(|is_busy: bool| !is_busy))
    }

    fn write_stamp(&self, connection: &Connection, is_open: bool) -> rusqlite::Result<CommitStamp> {
        let stamp = self.last.next(self.id, is_open);
        let mut insert = connection.prepare_cached("INSERT OR REPLACE INTO setting VALUES (?1, ?2)")?;
        insert.execute(params![stamp::SETTING_NAME, stamp.encode()])?;
        Ok(stamp)
    }

    fn write_receipt(&mut self, stamp: CommitStamp) {
        self.last = stamp;
        // Ignore failures. The commit is durable, and a missing receipt only makes the next check less thorough.
        let _ = durable::write_at(&self.lock, &self.lock_path, &self.origin.receipt(stamp), 0);
    }
}

/// Sets whether the write-ahead log is kept if `connection` is the last connection to close. The log must be kept until
/// a clean stop is recorded, or the next check would report it as lost.
pub fn keep_wal(connection: &Connection, keep: bool) -> rusqlite::Result<()> {
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, keep).map(drop)
}
