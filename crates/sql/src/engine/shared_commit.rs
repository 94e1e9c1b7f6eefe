//! Commits a batch through a shared database, and applies the entries of other servers.
//!
//! A server first tries to append without a lock. If other servers keep appending first, it locks the journal, catches
//! up, appends and unlocks. This exclusive access is called a *turn*. A busy server therefore cannot starve a slower
//! server, even if the two cannot reach each other.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_base::clock;

use super::availability::DatabaseActivity;
use super::batch::{CommittedBatch, WriteBatch};
use super::error::EngineError;
use super::forwarding::{BatchId, CANCELLED_KEY};
use super::replica::ReplicaState;
use super::state::EngineState;
use super::writer::{BatchWriter, ReplicaWriterState, WriteRequests, answer_all};
use crate::remote::error::DatabaseError;
use crate::remote::journal::{AppendOutcome, JournalCursor};
use crate::remote::tables::{CopyFreshness, JournalEntry, JournalPosition};

/// A server locks the journal after other servers have appended first this many times for one batch.
const MAX_LOST_RACES: u32 = 2;
/// For this long after a server has seen contention while it held the journal lock, it locks the journal for each batch
/// without trying an unlocked append first.
const CONTENTION_TTL: Duration = Duration::from_secs(1);

enum CommitAttempt {
    /// The batch is committed, with its journal entry if it needed one.
    Committed(Box<CommittedBatch>, Option<JournalEntry>),
    /// Another server has appended, so the requests must be evaluated again.
    Overtaken,
}

impl BatchWriter {
    /// Commits the requests and whatever else is waiting, and answers them.
    ///
    /// If they were `forwarded` to a leader that did not reply, the entry cancels that batch. If the leader turns out
    /// to have applied the batch already, the requests are returned unanswered.
    pub(super) fn commit_shared(
        &mut self,
        remote: &mut ReplicaWriterState,
        mut requests: WriteRequests,
        forwarded: Option<BatchId>,
    ) -> Result<Option<WriteRequests>, EngineError> {
        let shared = self.shared.clone();
        let begun = clock::monotonic();
        let Some(following) = &shared.following else { return Ok(Some(requests)) };
        let was_applied = || forwarded.is_some_and(|id| following.forwarding.was_applied(id));

        let mut lost_races = 0;
        // The loop ends at the latest when all clients have timed out.
        let outcome = loop {
            if forwarded.is_none() {
                requests.retain(|request| request.is_wanted());
            }
            if !requests.iter().any(|request| request.is_wanted()) {
                return Ok(None);
            }

            let is_contended = remote.contended_at.is_some_and(|at| at.elapsed() < CONTENTION_TTL);
            let is_local = requests.iter().all(|request| request.is_local());
            if !is_local
                && (is_contended || lost_races >= MAX_LOST_RACES)
                && let Err(refusal) = self.lock_and_catch_up(remote)
            {
                break Err(refusal);
            }
            if was_applied() {
                remote.journal.release_lock();
                return Ok(Some(requests));
            }

            let attempt = self.try_commit(&mut remote.journal, &mut requests, forwarded, lost_races == 0);
            remote.journal.release_lock();
            match attempt {
                Ok(CommitAttempt::Committed(committed, entry)) => break Ok((committed, entry)),
                Ok(CommitAttempt::Overtaken) => lost_races += 1,
                Err(refusal) => break Err(refusal),
            }
            if let Err(refusal) = self.catch_up(remote) {
                break Err(refusal);
            }
        };
        remote.journal.release_lock();

        let (committed, entry) = match outcome {
            Ok(done) => done,
            Err(refusal) => return answer_all(requests, Err(refusal)).map(|()| None),
        };

        let is_written = self.publish(*committed, begun);
        if let Some(entry) = entry {
            let previous = remote.journal.position();
            let position = entry.position;
            remote.journal.advance_to_own(position);
            self.announce_applied(previous, vec![entry]);
            following.written.send_replace(position.seq);
        }

        answer_all(requests, Ok(()))?;
        if is_written {
            self.update_size();
        }
        Ok(None)
    }

    /// Locks the journal and catches up.
    fn lock_and_catch_up(&mut self, remote: &mut ReplicaWriterState) -> Result<(), EngineError> {
        let shared = self.shared.clone();
        let Some(following) = &shared.following else { return Ok(()) };
        following.begin(DatabaseActivity::Append, 0);
        match remote.journal.acquire_lock() {
            // If the lock is not available, the append that follows races without it.
            Ok(()) | Err(DatabaseError::Conflict(_) | DatabaseError::Locked(_)) => {
                following.availability.lock().cancel(DatabaseActivity::Append);
            }
            failed => shared.record_outcome(DatabaseActivity::Append, failed)?,
        }
        remote.contended_at = self.catch_up(remote)?.then(clock::monotonic);
        Ok(())
    }

    /// Evaluates the requests in a new batch and tries to commit it. With `takes_more`, it adds the other waiting
    /// requests.
    fn try_commit(
        &mut self,
        journal: &mut JournalCursor,
        requests: &mut WriteRequests,
        forwarded: Option<BatchId>,
        takes_more: bool,
    ) -> Result<CommitAttempt, EngineError> {
        let shared = self.shared.clone();
        let mut batch =
            WriteBatch::new(&shared, &self.connection, shared.revision(), self.next_row).with_journal_entry();
        for request in requests.iter_mut() {
            request.evaluate(&mut batch);
        }

        match forwarded {
            Some(id) => batch.annotate(CANCELLED_KEY, &id.encode()),
            None if takes_more => self.queue.fill(&mut batch, requests),
            None => {}
        }
        if !batch.can_commit() {
            return batch.commit().map(|committed| CommitAttempt::Committed(committed.into(), None));
        }

        let is_local = requests.iter().all(|request| request.is_local());
        match commit_to_journal(&shared, journal, &mut batch, is_local) {
            Ok(JournalOutcome::Durable(entry)) => {
                batch.commit().map(|committed| CommitAttempt::Committed(committed.into(), entry))
            }
            other => {
                batch.roll_back();
                other.map(|_| CommitAttempt::Overtaken)
            }
        }
    }

    /// Applies the entries that other servers have appended. Returns whether there were any.
    pub(super) fn catch_up(&mut self, remote: &mut ReplicaWriterState) -> Result<bool, EngineError> {
        let before = remote.journal.position();
        loop {
            let page = remote.journal.successors()?;
            self.apply_entries(remote, page.entries)?;
            if !page.has_more {
                break;
            }
        }
        let has_advanced = remote.journal.position() != before;
        if has_advanced {
            remote.others_wrote_at = Some(clock::monotonic());
        }
        Ok(has_advanced)
    }

    /// Applies entries that are known to follow the copy's last entry.
    pub(super) fn apply_entries(
        &mut self,
        remote: &mut ReplicaWriterState,
        entries: Vec<JournalEntry>,
    ) -> Result<(), EngineError> {
        let shared = self.shared.clone();
        let first = remote.journal.position();
        if entries.is_empty() {
            return Ok(());
        }

        let mut batch = WriteBatch::new(&shared, &self.connection, shared.revision(), self.next_row);
        let mut last = first;
        for entry in &entries {
            if let Err(refusal) = batch.apply_entry(last, entry) {
                batch.roll_back();
                return Err(refusal);
            }
            last = entry.position;
        }

        let begun = clock::monotonic();
        let committed = batch.commit()?;
        remote.journal.advance(last);
        self.publish(committed, begun);
        self.announce_applied(first, entries);
        self.update_size();
        Ok(())
    }

    /// Makes the entries that the local copy has stored after `previous` available to waiting reads and to forwarding
    /// servers.
    fn announce_applied(&mut self, mut previous: JournalPosition, entries: Vec<JournalEntry>) {
        let Some(following) = &self.shared.following else { return };
        let has_others = following.live.borrow().len() > 1;
        for entry in entries {
            following.applied_bytes.fetch_add(entry.data.len() as u64, Ordering::Relaxed);
            let position = entry.position;
            if has_others {
                following.forwarding.cache_entry(previous, entry);
            }
            previous = position;
        }
        following.position.send_replace(previous);
        *following.last_entry_at.lock() = clock::monotonic();
        if std::mem::take(&mut self.is_heartbeat_due) {
            following.heartbeat_now.notify_one();
        }
    }
}

enum JournalOutcome {
    /// The batch may be committed locally. This is its entry, if it has one.
    Durable(Option<JournalEntry>),
    Overtaken,
}

/// Appends the batch's entry. If it has none, checks that its requests were evaluated on the newest state.
fn commit_to_journal(
    shared: &EngineState,
    journal: &mut JournalCursor,
    batch: &mut WriteBatch<'_>,
    is_local: bool,
) -> Result<JournalOutcome, EngineError> {
    let (Some(data), Some(following)) = (batch.take_entry(), &shared.following) else {
        // A write that changes nothing, such as a failed comparison, is a linearizable read.
        let is_suspect = || shared.following.as_ref().is_some_and(ReplicaState::is_host_suspect);
        let is_current = is_local || journal.freshness(is_suspect())? == CopyFreshness::Current;
        return Ok(if is_current { JournalOutcome::Durable(None) } else { JournalOutcome::Overtaken });
    };
    following.begin(DatabaseActivity::Append, data.len());
    let appended = journal.append(&data);
    if matches!(appended, Ok(AppendOutcome::Overtaken)) {
        following.availability.lock().cancel(DatabaseActivity::Append);
        return Ok(JournalOutcome::Overtaken);
    }
    let AppendOutcome::Done(position) = shared.record_outcome(DatabaseActivity::Append, appended)? else {
        return Ok(JournalOutcome::Overtaken);
    };
    batch.record_append(journal.position(), position)?;
    Ok(JournalOutcome::Durable(Some(JournalEntry { position, data })))
}
