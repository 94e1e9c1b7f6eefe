//! The writer thread's access to the journal. Each call blocks, because the next batch depends on its result.
//!
//! A server uses one random number as the *mark* of all its entries, and picks a new mark whenever the outcome of an
//! append is uncertain. It therefore never writes two different entries with the same sequence number and mark, and a
//! history that contains one of its entries also contains all earlier entries with that mark. `lineage` relies on this.

use std::sync::Arc;
use std::time::Duration;

use quorate_base::clock;
use quorate_base::random::random_bytes;
use tokio::runtime::Handle;

use super::error::DatabaseError;
use super::tables::{
    CopyFreshness, DatabaseResult, DatabaseTables, JournalEntry, JournalLock, JournalPage, JournalPosition,
    SharedDatabase,
};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long an append is retried. By then the clients have given up.
const APPEND_TIMEOUT: Duration = Duration::from_secs(7);

/// Appends and fetches journal entries at the position of the local copy.
pub struct JournalCursor {
    runtime: Handle,
    tables: Box<dyn DatabaseTables>,
    /// The last entry in the local copy.
    position: JournalPosition,
    /// The mark for the next entry, or `None` if a new mark must be picked.
    mark: Option<i64>,
    /// Whether this server holds the journal lock.
    has_turn: bool,
}

/// The result of an attempt to append an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendOutcome {
    /// The entry is durable.
    Done(JournalPosition),
    /// The entry is not in the database and can no longer arrive there, usually because another server appended first.
    Overtaken,
}

/// Entries that are known to follow the local copy's last entry.
#[derive(Debug)]
pub struct NextEntries {
    pub entries: Vec<JournalEntry>,
    pub has_more: bool,
}

/// Picks a random mark. `tables` is only used for the error message.
pub fn new_mark(tables: &dyn DatabaseTables) -> DatabaseResult<i64> {
    let failed = |error: std::io::Error| DatabaseError::Unreachable { place: tables.place(), why: error.to_string() };
    random_bytes::<8>().map(i64::from_le_bytes).map_err(failed)
}

impl JournalCursor {
    /// Creates a client whose local copy ends at `position`. It must be called inside the runtime that is to run the
    /// statements.
    #[must_use]
    pub fn new(database: Arc<dyn SharedDatabase>, position: JournalPosition) -> Self {
        Self { runtime: Handle::current(), tables: database.tables(), position, mark: None, has_turn: false }
    }

    /// Returns the position of the last entry in the local copy.
    #[must_use]
    pub fn position(&self) -> JournalPosition {
        self.position
    }

    /// Records that the local copy has applied entries up to `position`.
    pub fn advance(&mut self, position: JournalPosition) {
        self.position = position;
    }

    /// Records that the local copy has stored the entry that this server just appended.
    pub fn advance_to_own(&mut self, position: JournalPosition) {
        self.position = position;
        self.mark = Some(position.mark);
    }

    /// Locks the journal, so that other servers cannot append until the next call of [`Self::append`] or
    /// [`Self::release_lock`].
    pub fn acquire_lock(&mut self) -> DatabaseResult<()> {
        self.runtime.block_on(self.tables.lock(JournalLock::Turn))?;
        self.has_turn = true;
        Ok(())
    }

    /// Releases the journal lock, if this server holds it.
    pub fn release_lock(&mut self) {
        if std::mem::take(&mut self.has_turn) {
            self.runtime.block_on(self.tables.release());
        }
    }

    /// Appends the entry that follows [`Self::position`].
    ///
    /// If the reply is lost, the entry may be in the database or still on its way, so it is sent again. Either the
    /// retry succeeds, which blocks the first attempt, or the sequence number is taken, and the mark shows whose entry
    /// it is.
    ///
    /// # Errors
    /// If the database rejects the entry or the outcome stays unknown. If the entry arrives after all, this server
    /// applies it like any other server's entry.
    pub fn append(&mut self, data: &[u8]) -> DatabaseResult<AppendOutcome> {
        let runtime = self.runtime.clone();
        let after = self.position;
        runtime.block_on(self.tables.connect())?;
        let mark = self.mark.take().map_or_else(|| new_mark(&*self.tables), Ok)?;
        let position = JournalPosition { seq: after.seq + 1, mark };

        let begun = clock::monotonic();
        let mut is_uncertain = false;
        let mut pause = Duration::ZERO;
        loop {
            let tried = runtime.block_on(self.try_append(position, data, is_uncertain));
            let error = match tried {
                Ok(true) => return Ok(AppendOutcome::Done(position)),
                Ok(false) | Err(DatabaseError::Conflict(_)) if !is_uncertain => {
                    self.mark = Some(mark);
                    return Ok(AppendOutcome::Overtaken);
                }
                Ok(false) => return Ok(AppendOutcome::Overtaken),
                Err(error) => error,
            };

            is_uncertain |= !error.had_no_effect();
            let is_worth_waiting = is_uncertain || matches!(error, DatabaseError::Locked(_) | DatabaseError::Pooled(_));
            if !is_worth_waiting || begun.elapsed() > APPEND_TIMEOUT {
                return Err(error);
            }
            std::thread::sleep(std::mem::replace(&mut pause, RETRY_INTERVAL));
        }
    }

    async fn try_append(&mut self, position: JournalPosition, data: &[u8], was_sent: bool) -> DatabaseResult<bool> {
        let had_turn = std::mem::take(&mut self.has_turn);
        let is_added = self.tables.append(self.position, position.mark, data).await?;
        match (is_added, had_turn) {
            (true, true) => self.tables.commit().await?,
            (false, true) => self.tables.release().await,
            (false, false) if was_sent => return self.tables.confirm(position).await,
            (_, false) => {}
        }
        Ok(is_added)
    }

    /// Checks whether the primary has entries that the local copy lacks. This also releases the journal lock.
    pub fn freshness(&mut self, is_suspect: bool) -> DatabaseResult<CopyFreshness> {
        let newest = self.runtime.block_on(self.tables.confirm_newest(is_suspect));
        self.release_lock();
        let newest = newest?;
        self.position.freshness(newest, || self.tables.place())
    }

    /// Fetches some of the entries after [`Self::position`].
    ///
    /// # Errors
    /// [`DatabaseError::Trimmed`] if they are gone, [`DatabaseError::WentBack`] if the database's history does not
    /// include the local copy's last entry.
    pub fn successors(&mut self) -> DatabaseResult<NextEntries> {
        let known = self.position;
        let page = self.runtime.block_on(self.tables.entries_after(known.seq));
        // A failure has ended the transaction.
        self.has_turn &= page.is_ok();
        match successors(known, page?) {
            Ok(successors) => Ok(successors),
            Err(JournalBreak::Trimmed) => Err(DatabaseError::Trimmed(known.seq)),
            Err(JournalBreak::Lost) => {
                self.release_lock();
                Err(self.runtime.block_on(confirm_loss(&mut *self.tables, known)))
            }
        }
    }
}

/// Returns the error for a database that seems to lack the entry `known`. A deposed primary also lacks recent entries,
/// so the result is [`DatabaseError::WentBack`] only if the current primary lacks it.
pub(super) async fn confirm_loss(tables: &mut dyn DatabaseTables, known: JournalPosition) -> DatabaseError {
    let confirmed = async {
        let newest = tables.confirm_newest(false).await?.seq;
        // The pool may have moved to another host in the meantime.
        if tables.mark_of(known.seq).await? == Some(known.mark) {
            return Ok(DatabaseError::Conflict(tables.place()));
        }
        Ok(DatabaseError::WentBack { place: tables.place(), known: known.seq, newest })
    };
    confirmed.await.unwrap_or_else(|error| error)
}

/// The reason why a page of the journal does not continue from a local copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JournalBreak {
    /// The database has moved on, and no longer has the entries in between.
    Trimmed,
    /// The database has another entry in place of the copy's last entry, or ends before it.
    Lost,
}

/// Checks that `page` continues from the entry `known`, and returns its entries up to the first gap.
pub(super) fn successors(known: JournalPosition, page: JournalPage) -> Result<NextEntries, JournalBreak> {
    let JournalPage { anchor, mut entries, mut has_more } = page;
    match anchor {
        Some(mark) if mark != known.mark => return Err(JournalBreak::Lost),
        None if known.seq > 0 && entries.is_empty() && !has_more => return Err(JournalBreak::Lost),
        None if known.seq > 0 => return Err(JournalBreak::Trimmed),
        _ => {}
    }
    let consecutive = entries.iter().zip(known.seq + 1..).take_while(|(entry, seq)| entry.position.seq == *seq).count();
    if consecutive < entries.len() {
        if consecutive == 0 {
            return Err(JournalBreak::Trimmed);
        }
        entries.truncate(consecutive);
        has_more = true;
    }
    Ok(NextEntries { entries, has_more })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_entries_that_continue_the_copy_are_accepted() {
        let known = JournalPosition { seq: 7, mark: 3 };
        for (known, anchor, numbers, expected) in [
            (known, Some(3), &[][..], Ok(0)),
            (known, Some(3), &[8, 9], Ok(2)),
            (known, Some(3), &[8, 10], Ok(1)),
            (known, Some(3), &[9], Err(JournalBreak::Trimmed)),
            (known, Some(4), &[8, 9], Err(JournalBreak::Lost)),
            (known, None, &[8, 9], Err(JournalBreak::Trimmed)),
            (known, None, &[], Err(JournalBreak::Lost)),
            (JournalPosition::default(), None, &[], Ok(0)),
            (JournalPosition::default(), None, &[1, 2], Ok(2)),
            (JournalPosition::default(), None, &[2], Err(JournalBreak::Trimmed)),
        ] {
            let entry = |seq: &i64| JournalEntry {
                position: JournalPosition { seq: *seq, mark: 5 },
                data: [].as_slice().into(),
            };
            let page = JournalPage { anchor, entries: numbers.iter().map(entry).collect(), has_more: false };
            let found = successors(known, page).map(|found| found.entries.len());
            assert_eq!(found, expected, "{known:?} {anchor:?} {numbers:?}");
        }
    }
}
