//! Applies writes one after another, in a single SQLite transaction.
//!
//! Each write sees the changes of the earlier writes in its batch. Readers see none of them before the commit, because
//! they read at an older revision. If the batch cannot be stored, its changes to the index are undone.
//!
//! Start with this file, which has the transaction and the basic changes. `requests` builds etcd's requests from them,
//! `replay` applies the journal entries of other servers, and `staged_leases` holds the changes to leases.

mod replay;
mod requests;
mod staged_leases;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use rusqlite::Connection;

use self::staged_leases::{LeaseChange, StagedLeases};
use super::change::{ChangeEvent, ChangeSet, SharedChangeSet};
use super::error::EngineError;
use super::key_index::KeyVersion;
use super::response_budget::BudgetReservation;
use super::state::EngineState;
use crate::api::proto::{AlarmType, ResponseHeader};
use crate::auth::table::AuthTable;
use crate::lost_writes::DataVersion;
use crate::remote::entry::{EntryBucket, EntryBuilder, EntryPair};
use crate::remote::lineage;
use crate::remote::tables::JournalPosition;
use crate::store::{DataChecksum, LogRow, RowKind};
use crate::{lost_writes, store};

type BatchResult<T> = Result<T, EngineError>;

/// The key in the `meta` bucket that holds the compact revision.
const SCHEDULED_COMPACTION_KEY: &[u8] = b"scheduledCompactRev";

/// The key of the note with which a server asks the other servers for a heartbeat before it expires leases.
pub(super) const EXPIRY_KEY: &[u8] = b"expiry";

/// An uncommitted group of writes. It must end with `commit` or `roll_back`.
pub struct WriteBatch<'w> {
    pub(super) shared: &'w EngineState,
    connection: &'w Connection,
    /// The users and roles, including this batch's changes to them.
    pub(super) auth: Arc<AuthTable>,
    /// The newest revision, including the revisions that this batch has created.
    revision: i64,
    /// The ID of the next row in the table `log`.
    next_row: i64,
    /// The events of the revision that the current request is creating.
    events: Vec<ChangeEvent>,
    /// The revisions that this batch has completed.
    changes: Vec<SharedChangeSet>,
    /// The key of each version that this batch has added to the index.
    indexed: Vec<Bytes>,
    pub(super) leases: StagedLeases,
    /// The checksum of the data, including this batch's changes, if the file has one.
    checksum: Option<DataChecksum>,
    first_row: i64,
    /// The revision before this batch.
    first_revision: i64,
    /// The journal entry that this batch ends with, if it has one.
    position: Option<JournalPosition>,
    /// Whether the SQLite transaction has started.
    is_begun: bool,
    /// The number of changes that did not increase the revision, such as lease grants.
    silent: i64,
    /// The journal entry for the other servers. It is `None` unless the batch is to be appended to a shared database.
    draft: Option<EntryBuilder>,
    news: Vec<AppliedEffect>,
    /// The memory reserved for the response to the current request.
    share: BudgetReservation,
    /// The first storage error, after which the whole batch must be rolled back.
    failure: Option<EngineError>,
}

/// The result of a committed batch, which the writer must publish to readers and watches.
pub(super) struct CommittedBatch {
    pub(super) revision: i64,
    pub(super) next_row: i64,
    pub(super) changes: Vec<SharedChangeSet>,
    pub(super) auth: Arc<AuthTable>,
    pub(super) leases: StagedLeases,
    /// Whether the batch wrote anything to SQLite.
    pub(super) is_written: bool,
    pub(super) news: Vec<AppliedEffect>,
    /// The total number of changes that did not increase the revision, including those of earlier batches.
    pub(super) silent_changes: i64,
}

/// A change to the in-memory state that takes effect only after the batch is committed.
pub(super) enum AppliedEffect {
    /// The history was compacted up to this revision.
    Compaction(i64),
    /// The alarm of this member and type was raised (true) or disarmed (false).
    Alarm(u64, AlarmType, bool),
    /// Another server is about to expire leases.
    ExpiryAnnounced,
}

impl<'w> WriteBatch<'w> {
    pub(super) fn new(shared: &'w EngineState, connection: &'w Connection, revision: i64, next_row: i64) -> Self {
        Self {
            shared,
            connection,
            auth: shared.auth.read().clone(),
            revision,
            next_row,
            events: Vec::new(),
            changes: Vec::new(),
            indexed: Vec::new(),
            leases: StagedLeases::default(),
            checksum: *shared.checksum.lock(),
            first_row: next_row,
            first_revision: revision,
            position: None,
            is_begun: false,
            silent: 0,
            draft: None,
            news: Vec::new(),
            share: BudgetReservation::default(),
            failure: None,
        }
    }

    /// Makes the batch also record its changes in a journal entry for the other servers.
    pub(super) fn with_journal_entry(mut self) -> Self {
        self.draft = Some(EntryBuilder::default());
        self
    }

    /// Returns the size of the journal entry so far, or 0 if the batch does not record one.
    #[must_use]
    pub(super) fn entry_bytes(&self) -> usize {
        self.draft.as_ref().map_or(0, EntryBuilder::len)
    }

    /// Marks the batch as failed, and returns its first storage error, which may be older than `source`.
    fn record_failure(&mut self, source: rusqlite::Error) -> EngineError {
        let refusal = EngineError::from(self.shared.store.sqlite_error("write", source));
        self.failure.get_or_insert(refusal).clone()
    }

    /// Checks whether the batch can be committed. It must be rolled back if a write failed, or if a request stopped in
    /// the middle of its changes.
    #[must_use]
    pub(super) fn can_commit(&self) -> bool {
        self.failure.is_none() && self.events.is_empty()
    }

    /// Returns the connection, and starts the transaction if necessary.
    pub(super) fn ensure_transaction(&mut self) -> BatchResult<&'w Connection> {
        if !self.is_begun {
            let begun = self.connection.prepare_cached("BEGIN IMMEDIATE").and_then(|mut begin| begin.execute([]));
            begun.map_err(|source| self.record_failure(source))?;
            self.is_begun = true;
        }
        Ok(self.connection)
    }

    /// Runs statements inside the transaction. If they fail, the whole batch fails.
    pub(super) fn run_in_transaction(
        &mut self,
        act: impl FnOnce(&Connection) -> rusqlite::Result<()>,
    ) -> BatchResult<()> {
        let connection = self.ensure_transaction()?;
        act(connection).map_err(|source| self.record_failure(source))
    }

    /// Returns the number of rows that this batch has added.
    #[must_use]
    pub(super) fn row_count(&self) -> i64 {
        self.next_row - self.first_row
    }

    /// Returns the sequence number that this batch's entry will have.
    pub(super) fn next_seq(&self) -> i64 {
        self.shared.following.as_ref().map_or(0, |following| following.position.borrow().seq) + 1
    }

    /// Adds a note for other servers to this batch's entry. The batch then has an entry even if it changes nothing.
    pub(super) fn annotate(&mut self, key: &[u8], value: &[u8]) {
        if let Some(draft) = &mut self.draft {
            draft.push(EntryPair { bucket: EntryBucket::Identity, key, value: Some(value) });
        }
    }

    /// Takes the journal entry for this batch. Returns `None` if the batch has nothing for the other servers to apply.
    pub(super) fn take_entry(&mut self) -> Option<Bytes> {
        self.draft.take().filter(|draft| !draft.is_empty()).map(|draft| draft.finish(self.silent))
    }

    /// Records that this batch's own entry was appended after `previous`.
    pub(super) fn record_append(&mut self, previous: JournalPosition, position: JournalPosition) -> BatchResult<()> {
        let before = DataVersion::of(self.first_revision, &self.shared.auth.read());
        self.advance_position(previous, before, position)
    }

    /// Moves the batch to the journal entry at `position`. If that entry has a different mark (`JournalPosition::mark`)
    /// from `previous`, it also records `previous` and the `version` after it in the lineage.
    fn advance_position(
        &mut self,
        previous: JournalPosition,
        version: DataVersion,
        position: JournalPosition,
    ) -> BatchResult<()> {
        self.position = Some(position);
        if previous.mark == position.mark {
            return Ok(());
        }
        self.run_in_transaction(|connection| lineage::record_mark_change(connection, previous, version))
    }

    /// Commits the batch to the local database, or rolls it back.
    pub(super) fn commit(mut self) -> BatchResult<CommittedBatch> {
        let silent_changes = self.shared.silent_changes.load(Ordering::Relaxed) + self.silent;
        if let Err(refusal) = self.commit_transaction(silent_changes) {
            self.roll_back();
            return Err(refusal);
        }
        *self.shared.checksum.lock() = self.checksum;
        Ok(CommittedBatch {
            news: std::mem::take(&mut self.news),
            revision: self.revision,
            next_row: self.next_row,
            changes: std::mem::take(&mut self.changes),
            auth: self.auth.clone(),
            leases: std::mem::take(&mut self.leases),
            is_written: self.is_begun,
            silent_changes,
        })
    }

    /// Stores the journal position and the number of silent changes, and commits the SQLite transaction if there is
    /// one.
    fn commit_transaction(&mut self, silent_changes: i64) -> BatchResult<()> {
        if !self.can_commit() {
            return Err(self.failure.clone().unwrap_or(EngineError::Stopped));
        }
        if let Some(JournalPosition { seq, mark }) = self.position {
            self.run_in_transaction(|connection| {
                store::set_setting(connection, store::SEQ_SETTING, seq)
                    .and_then(|()| store::set_setting(connection, store::MARK_SETTING, mark))
            })?;
        }
        if !self.is_begun {
            return Ok(());
        }
        if let Some(checksum) = self.checksum {
            self.run_in_transaction(|connection| checksum.store(connection))?;
        }
        if self.silent > 0 {
            self.run_in_transaction(|connection| {
                store::set_setting(connection, store::SILENT_CHANGES_SETTING, silent_changes)
            })?;
        }
        self.shared.store.commit(self.connection).map_err(|source| self.record_failure(source))
    }

    /// Discards all changes of this batch.
    pub(super) fn roll_back(mut self) {
        if self.is_begun && !self.connection.is_autocommit() {
            // SQLite may have rolled back already.
            let _ = self.connection.execute_batch("ROLLBACK");
        }
        self.undo_from(0, self.first_row);
    }

    /// Removes all but the first `kept` of this batch's versions from the index, and evicts the values from `first_row`
    /// onwards.
    fn undo_from(&mut self, kept: usize, first_row: i64) {
        let mut index = self.shared.index_mut();
        for key in self.indexed.drain(kept..).rev() {
            index.pop(&key);
        }
        (first_row..self.next_row).for_each(|row| self.shared.values.evict(row));
    }

    /// Runs one request atomically. If the request fails partway through, its changes are undone and the rest of the
    /// batch is kept.
    pub(super) fn run_atomically<T>(&mut self, request: impl FnOnce(&mut Self) -> BatchResult<T>) -> BatchResult<T> {
        let step = self.indexed.len();
        let row = self.next_row;
        let drafted = self.entry_bytes();
        let lease_changes = self.leases.len();
        let checksum = self.checksum;
        self.share = BudgetReservation::default();
        let done = request(self);
        if done.is_err() && row < self.next_row && self.failure.is_none() {
            self.run_in_transaction(|connection| {
                connection.execute("DELETE FROM log WHERE id >= ?1", [row]).map(|_| ())
            })?;
            self.undo_from(step, row);
            self.leases.truncate(lease_changes);
            self.next_row = row;
            self.checksum = checksum;
            self.events.clear();
            if let Some(draft) = &mut self.draft {
                draft.truncate(drafted);
            }
        }
        done
    }

    /// Completes the current request's revision, if the request changed any key.
    fn end_revision(&mut self) {
        if !self.events.is_empty() {
            self.revision += 1;
            self.changes
                .push(Arc::new(ChangeSet { revision: self.revision, events: std::mem::take(&mut self.events) }));
        }
    }

    pub(super) fn header(&self, revision: i64) -> ResponseHeader {
        ResponseHeader { revision, ..self.shared.header() }
    }

    pub(super) fn current_header(&self) -> ResponseHeader {
        self.header(self.revision)
    }

    /// Returns the newest version of `key`, including the changes in this batch, or `None` if the key does not exist.
    fn newest_version(&self, key: &[u8]) -> Option<KeyVersion> {
        self.shared.index().find(key, i64::MAX)
    }

    /// Adds a version of a key, with its row and its watch event.
    fn add_version(&mut self, key: &[u8], value: &Bytes, version: KeyVersion) -> BatchResult<()> {
        let version = if self.checksum.is_some() { version.with_check(value) } else { version };
        let sub = i64::try_from(self.events.len()).unwrap_or(i64::MAX);
        let kind = if version.is_deletion { RowKind::Deletion } else { RowKind::Put };
        let KeyVersion { revision, created, changes, lease, row: id, .. } = version;
        let row = LogRow { id, revision, sub, kind, created, version: changes, lease, key, value };
        // A key that is being created had no previous version, unless this revision has also deleted it.
        let is_new = changes == 1 && self.events.is_empty();
        let previous = if is_new { None } else { self.shared.index().find(key, self.revision) };
        let key = self.insert_row(&row, version)?;
        self.shared.values.insert(version.row, value.clone());
        self.events.push(ChangeEvent { key, version, value: value.clone(), previous });
        Ok(())
    }

    /// Adds a row to the database, the journal entry and the index. Returns the index's copy of its key.
    fn insert_row(&mut self, row: &LogRow<'_>, version: KeyVersion) -> BatchResult<Bytes> {
        self.run_in_transaction(|connection| store::insert(connection, row))?;
        if let Some(draft) = &mut self.draft {
            draft.push_change(&row.change());
        }
        if let Some(checksum) = &mut self.checksum {
            checksum.add_row(row);
        }
        self.next_row += 1;
        let key = self.shared.index_mut().push(row.key, version);
        self.indexed.push(key.clone());
        Ok(key)
    }

    /// Bumps the revision to `revision`, with the same empty record that `etcdutl snapshot restore --bump-revision`
    /// writes.
    pub(super) fn bump_revision_to(&mut self, revision: i64) -> BatchResult<()> {
        if revision <= self.revision {
            return Err(EngineError::Compacted);
        }
        let id = self.next_row;
        let kind = RowKind::Bump;
        let row = LogRow { id, revision, sub: 0, kind, created: 0, version: 0, lease: 0, key: b"", value: b"" };
        self.insert_row(&row, KeyVersion::of(&row, 0))?;
        self.run_in_transaction(|connection| lost_writes::record_bump(connection, revision))?;
        self.revision = revision;
        self.changes.push(Arc::new(ChangeSet { revision, events: Vec::new() }));
        Ok(())
    }

    /// Deletes rows that a compaction has removed from the index.
    pub(super) fn delete_rows(&mut self, rows: &[i64]) -> BatchResult<()> {
        let mut checksum = self.checksum;
        self.run_in_transaction(|connection| {
            if let Some(checksum) = &mut checksum {
                store::visit_rows(connection, rows, |row| checksum.remove_row(row))?;
            }
            store::delete_rows(connection, rows)
        })?;
        self.checksum = checksum;
        Ok(())
    }

    /// Sets or deletes a key in a bucket other than `key`, and records the change in the journal entry.
    pub(super) fn set_pair(&mut self, pair: EntryPair<'_>) -> BatchResult<()> {
        let name = pair.bucket.name();
        let mut checksum = self.checksum;
        if let Some(checksum) = &mut checksum {
            self.run_in_transaction(|connection| checksum.replace_pair(connection, name, pair.key, pair.value))?;
        }
        self.checksum = checksum;
        self.run_in_transaction(|connection| match pair.value {
            Some(value) => store::set_pair(connection, name, pair.key, value),
            None => store::remove_pair(connection, name, pair.key),
        })?;
        if EntryBucket::AUTH.contains(&pair.bucket) {
            self.update_auth(pair)?;
        }
        self.silent += 1;
        if let Some(draft) = &mut self.draft {
            draft.push(pair);
        }
        Ok(())
    }

    /// Applies a stored change to the batch's own copy of the users and roles. It needs no undo step, because a request
    /// is fully checked before its first such change, and a rollback drops the copy.
    fn update_auth(&mut self, pair: EntryPair<'_>) -> BatchResult<()> {
        let was_enabled = self.auth.is_enabled;
        Arc::make_mut(&mut self.auth).apply(pair);
        let is_enabled = self.auth.is_enabled;
        if is_enabled == was_enabled {
            return Ok(());
        }
        self.run_in_transaction(|connection| store::mark_auth_enabled(connection, is_enabled))
    }

    /// Detaches `key` from the lease `from` and attaches it to the lease `to`. The ID 0 means no lease.
    fn reassign_lease(&mut self, key: &Bytes, from: i64, to: i64) {
        if from == to {
            return;
        }
        if from != 0 {
            self.leases.push(from, LeaseChange::Detached(key.clone()));
        }
        if to != 0 {
            self.leases.push(to, LeaseChange::Attached(key.clone()));
        }
    }
}
