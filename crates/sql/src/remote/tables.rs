//! The operations that the protocol needs from the shared database.
//!
//! Each operation is atomic. `statements` implements them for PostgreSQL and MySQL, and the simulation implements them
//! in memory. An operation that fails may still have taken effect, unless `DatabaseError::had_no_effect` is true.

use std::fmt::Debug;

use bytes::Bytes;
use quorate_base::datadir::Datastore;
use serde::{Deserialize, Serialize};
use tonic::async_trait;

use super::error::DatabaseError;

pub(crate) type DatabaseResult<T> = Result<T, DatabaseError>;

/// Identifies a journal entry, and with it the whole history up to that entry.
///
/// A failover can give the same sequence number to two different entries, but never with the same mark.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalPosition {
    /// The sequence number. It is 0 before the first entry.
    pub seq: i64,
    /// A random number chosen by the server that appended the entry. It distinguishes the entry from an entry with the
    /// same sequence number in another history.
    pub mark: i64,
}

/// How a local copy relates to the newest entry in the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopyFreshness {
    Current,
    /// The database has later entries. Fetching them shows whether they really follow the copy's last entry.
    Behind,
}

impl JournalPosition {
    /// Compares a local copy's position with the newest entry in the database. The position must have been read before
    /// `newest`.
    ///
    /// # Errors
    /// [`DatabaseError::WentBack`] if the database at `place` has lost the copy's last entry.
    pub(crate) fn freshness(self, newest: Self, place: impl FnOnce() -> String) -> DatabaseResult<CopyFreshness> {
        if newest == self {
            Ok(CopyFreshness::Current)
        } else if newest.seq > self.seq {
            Ok(CopyFreshness::Behind)
        } else {
            Err(DatabaseError::WentBack { place: place(), known: self.seq, newest: newest.seq })
        }
    }
}

/// One committed batch of writes. `data` is encoded as described in `entry`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalEntry {
    pub position: JournalPosition,
    pub data: Bytes,
}

/// A consistent view of the journal from one sequence number on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JournalPage {
    /// The mark of the entry that the page starts after, if the database has that entry.
    pub anchor: Option<i64>,
    pub entries: Vec<JournalEntry>,
    pub has_more: bool,
}

/// The extent of a run of journal rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournalSpan {
    /// The sequence number of the last row.
    pub last: i64,
    /// The total size of the rows' data.
    pub bytes: u64,
}

/// Describes a complete image, which is the state as of one journal entry, stored as a compressed etcd database in
/// numbered parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredImage {
    /// The sequence number of the last entry that the image includes.
    pub seq: i64,
    /// The number of data parts.
    pub parts: i64,
    /// The cluster ID.
    pub cluster: u64,
    /// Whether a server has downloaded the image and found it unusable.
    pub is_damaged: bool,
}

/// The sequence number and the highest part number of an image, which may be incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageExtent {
    pub seq: i64,
    pub last_part: i64,
}

/// The negative part numbers, whose rows hold an image's metadata. Earlier versions read only
/// `COMPLETE`.
pub mod part {
    /// The row that marks the image as complete, and is written last. It holds the number of data parts and the cluster
    /// ID.
    pub(crate) const COMPLETE: i64 = -1;
    /// The row with the manifest, which includes the checksum and the lineage.
    pub(crate) const MANIFEST: i64 = -2;
    /// The row that is written first. Only the server that inserted it uploads the image.
    pub(crate) const OWNER: i64 = -3;
    /// The row that asks the leader to replace the image.
    pub(crate) const DAMAGED: i64 = -4;
}

/// A row of `quorate_server`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerRow {
    /// The member ID.
    pub id: u64,
    /// The heartbeat counter.
    pub beat: i64,
    /// The server's `ServerMetadata` as JSON.
    pub facts: Vec<u8>,
}

/// The kind of lock with which a server keeps other servers from appending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JournalLock {
    /// Locks the journal to append one entry after losing several races.
    Turn,
    /// Locks the journal to replace all data. This also blocks servers of earlier versions.
    Replace,
    /// Starts the transaction without a lock. On Galera, an append on another node aborts a transaction that has locks.
    Nothing,
}

/// A database that several servers use as their datastore. It hands out a separate handle to each task.
pub trait SharedDatabase: Debug + Send + Sync {
    /// Returns a handle for one task. It connects when it is first used.
    fn tables(self: std::sync::Arc<Self>) -> Box<dyn DatabaseTables>;
    /// Returns one handle for each host in the endpoint, which uses only that host.
    fn each_host(&self) -> Vec<Box<dyn DatabaseTables>>;
    /// Returns whether this is PostgreSQL or MySQL.
    fn datastore(&self) -> Datastore;
    /// Returns the address in use, for messages.
    fn place(&self) -> String;
}

/// One task's handle to quorate's tables in the shared database.
#[async_trait]
pub trait DatabaseTables: Send {
    /// Returns the address in use, for messages.
    fn place(&self) -> String;

    /// Connects if necessary, and returns the limit on bytes in one row.
    async fn connect(&mut self) -> DatabaseResult<usize>;

    /// Creates the tables if they are missing, and checks that the database is suitable.
    async fn prepare(&mut self) -> DatabaseResult<()>;

    /// Returns the position of the newest entry, or the default position if the journal is empty.
    async fn newest(&mut self) -> DatabaseResult<JournalPosition>;

    /// Returns the position of the newest entry like [`Self::newest`], but only if no other host can have acknowledged
    /// a later entry before this call.
    ///
    /// With synchronous replication, a deposed primary still answers queries but can no longer commit, so the query
    /// then runs in a transaction whose commit is replicated. `is_suspect` requests that commit even if the database
    /// reports no synchronous standby.
    async fn confirm_newest(&mut self, is_suspect: bool) -> DatabaseResult<JournalPosition>;

    /// Returns the mark of the entry `seq`, if the database has that entry.
    async fn mark_of(&mut self, seq: i64) -> DatabaseResult<Option<i64>>;

    /// Returns a limited number of the entries after `seq`.
    async fn entries_after(&mut self, seq: i64) -> DatabaseResult<JournalPage>;

    /// Returns a page like [`Self::entries_after`], for a caller that needs only the first entry.
    async fn next_entry(&mut self, seq: i64) -> DatabaseResult<JournalPage> {
        self.entries_after(seq).await
    }

    /// Appends the entry that follows `after`. Returns false if `after` is missing or already has a successor.
    async fn append(&mut self, after: JournalPosition, mark: i64, data: &[u8]) -> DatabaseResult<bool>;

    /// Checks whether the database has this entry, in a transaction whose commit is replicated. The entry is then as
    /// durable as a new entry, and a deposed primary cannot deny having it.
    async fn confirm(&mut self, position: JournalPosition) -> DatabaseResult<bool>;

    /// Starts a transaction during which no other server can append. A failed operation rolls it back, and the database
    /// ends it if this server sends nothing for a few seconds.
    async fn lock(&mut self, lock: JournalLock) -> DatabaseResult<()>;

    /// Commits the transaction that [`Self::lock`] started.
    async fn commit(&mut self) -> DatabaseResult<()>;

    /// Rolls back the transaction that [`Self::lock`] started, if it is still open.
    async fn release(&mut self);

    /// Inserts an entry that has no predecessor.
    async fn restart_journal(&mut self, entry: &JournalEntry) -> DatabaseResult<()>;

    /// Measures up to `rows` rows with sequence numbers in `after + 1..=until`. Returns `None` if there are none.
    async fn span(&mut self, after: i64, until: i64, rows: i64) -> DatabaseResult<Option<JournalSpan>>;

    /// Deletes the entries in `after + 1..=until`, provided that the image `kept` is complete. Returns false if
    /// nothing was deleted.
    async fn delete_entries(&mut self, after: i64, until: i64, kept: i64) -> DatabaseResult<bool>;

    /// Returns the newest complete image.
    async fn newest_image(&mut self) -> DatabaseResult<Option<StoredImage>>;

    /// Lists all images, including incomplete images, oldest first.
    async fn image_extents(&mut self) -> DatabaseResult<Vec<ImageExtent>>;

    /// Returns one part of the image `seq`, if it exists.
    async fn image_part(&mut self, seq: i64, part: i64) -> DatabaseResult<Option<Vec<u8>>>;

    /// Inserts one part of the image `seq`. Returns false if the part already exists.
    async fn add_image_part(&mut self, seq: i64, part: i64, data: &[u8]) -> DatabaseResult<bool>;

    /// Marks an image as complete, provided that the journal has its entry and none of its rows is missing.
    async fn complete_image(&mut self, position: JournalPosition, parts: i64, cluster: u64) -> DatabaseResult<bool>;

    /// Deletes the parts of an image below `part`. With `kept`, it does so only if that other image is complete.
    async fn delete_image_parts(&mut self, seq: i64, part: i64, kept: Option<i64>) -> DatabaseResult<()>;

    /// Publishes a server's metadata and increments its heartbeat counter. Fails or hangs if no write can commit.
    async fn heartbeat(&mut self, id: u64, facts: &[u8]) -> DatabaseResult<()>;

    /// Fails if the database has no space for an entry of moderate size.
    async fn check_space(&mut self, id: u64) -> DatabaseResult<()>;

    /// Returns all rows of `quorate_server`.
    async fn servers(&mut self) -> DatabaseResult<Vec<ServerRow>>;

    /// Deletes a server's row.
    async fn forget_server(&mut self, id: u64) -> DatabaseResult<()>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freshness_compares_marks_as_well_as_numbers() {
        let at = |seq, mark| JournalPosition { seq, mark };
        for (newest, expected) in [
            (at(7, 3), Some(CopyFreshness::Current)),
            (at(8, 3), Some(CopyFreshness::Behind)),
            (at(7, 4), None),
            (at(6, 3), None),
            (JournalPosition::default(), None),
        ] {
            assert_eq!(at(7, 3).freshness(newest, String::new).ok(), expected, "{newest:?}");
        }
    }
}
