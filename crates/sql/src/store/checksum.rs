//! A running checksum of the data in the local copy of a shared database.
//!
//! SQLite has no checksums, so a changed byte on disk would go unnoticed, and could be passed on to other servers in an
//! image. The writer therefore keeps the sum of the CRCs of all rows, computed from the data in memory, and stores it
//! with each commit. Startup and each export add up the CRCs of what they read from disk, and fail if the two sums
//! differ.

use quorate_base::checksum::crc32c_append;
use rusqlite::{Connection, OptionalExtension as _, params};

use super::rows::{self, LogRow, SEQ_SETTING};

const SUM_SETTING: &str = "checksum";
/// The setting with the journal entry at which the checksum was stored. Earlier versions do not update the checksum, so
/// it is only valid while this is still the copy's last entry.
const SUM_SEQ_SETTING: &str = "checksum-seq";
/// The buckets that the checksum covers besides the keys. The other buckets describe the server and not the data.
const COVERED_BUCKETS: [&str; 5] = ["alarm", "auth", "authRoles", "authUsers", "lease"];

/// The sum of the CRCs of all keys, leases, alarms, users and roles.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DataChecksum(i64);

fn crc_of(numbers: &[i64], key: &[u8], value: &[u8]) -> i64 {
    let lengths = [key.len(), value.len()].map(|length| i64::try_from(length).unwrap_or_default());
    let head = numbers.iter().chain(&lengths).fold(0, |crc, number| crc32c_append(crc, &number.to_le_bytes()));
    crc32c_append(crc32c_append(head, key), value).into()
}

fn row_crc(row: &LogRow<'_>) -> i64 {
    crc_of(&[row.revision, row.sub, row.kind as i64, row.created, row.version, row.lease], row.key, row.value)
}

impl DataChecksum {
    /// Reads the stored checksum. Returns `None` if the file has none, or an earlier version has changed the data
    /// since.
    pub fn stored(connection: &Connection) -> rusqlite::Result<Option<Self>> {
        let is_current = rows::setting(connection, SUM_SEQ_SETTING)? == rows::setting(connection, SEQ_SETTING)?;
        let sum = rows::setting(connection, SUM_SETTING)?;
        Ok(if is_current { sum.map(Self) } else { None })
    }

    /// Stores the checksum. The position of the copy must have been stored first.
    pub fn store(self, connection: &Connection) -> rusqlite::Result<()> {
        const TEXT: &str =
            "INSERT OR REPLACE INTO setting SELECT ?1, ?2 UNION ALL SELECT ?3, value FROM setting WHERE name = ?4";
        connection.prepare_cached(TEXT)?.execute(params![SUM_SETTING, self.0, SUM_SEQ_SETTING, SEQ_SETTING]).map(drop)
    }

    /// Computes the checksum from the data on disk.
    pub fn compute(connection: &Connection) -> rusqlite::Result<Self> {
        let mut checksum = Self::of_buckets(connection)?;
        rows::scan(connection, 0, |row| {
            checksum.add_row(row);
            Ok(true)
        })?;
        Ok(checksum)
    }

    /// Computes the checksum of everything on disk except the keys.
    pub fn of_buckets(connection: &Connection) -> rusqlite::Result<Self> {
        let mut sum = 0_i64;
        for (number, bucket) in (0..).zip(COVERED_BUCKETS) {
            for (key, value) in rows::pairs(connection, bucket)? {
                sum = sum.wrapping_add(crc_of(&[number], &key, &value));
            }
        }
        Ok(Self(sum))
    }

    pub fn add_row(&mut self, row: &LogRow<'_>) {
        self.0 = self.0.wrapping_add(row_crc(row));
    }

    pub fn remove_row(&mut self, row: &LogRow<'_>) {
        self.0 = self.0.wrapping_sub(row_crc(row));
    }

    /// Accounts for a key in another bucket that is about to be set to `value`, or deleted.
    pub fn replace_pair(
        &mut self,
        connection: &Connection,
        bucket: &str,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> rusqlite::Result<()> {
        let Some((number, _)) = (0..).zip(COVERED_BUCKETS).find(|(_, name)| *name == bucket) else { return Ok(()) };
        let mut select = connection.prepare_cached("SELECT v FROM bucket WHERE name = ?1 AND k = ?2")?;
        let previous: Option<Vec<u8>> = select.query_row(params![bucket, key], |row| row.get(0)).optional()?;
        let crc = |value: Option<&[u8]>| value.map_or(0, |value| crc_of(&[number], key, value));
        self.0 = self.0.wrapping_sub(crc(previous.as_deref())).wrapping_add(crc(value));
        Ok(())
    }

    /// Fails unless `found` matches this checksum.
    pub fn verify(self, found: Self) -> rusqlite::Result<()> {
        if self == found { Ok(()) } else { Err(checksum_mismatch()) }
    }
}

/// Returns SQLite's error for a damaged file, so that a wrong checksum is handled like any other damage.
#[must_use]
pub fn checksum_mismatch() -> rusqlite::Error {
    let corrupt = rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_CORRUPT);
    rusqlite::Error::SqliteFailure(corrupt, Some("the data does not match its checksum".into()))
}
