//! The one thread that writes: what waits becomes one batch with one sync of the disk.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::SyncSender;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rusqlite::Connection;
use rusqlite::hooks::Wal;
use tokio::sync::mpsc;

use super::batch::{Batch, Committed, Failure, News};
use super::checkpoint;
use super::handle::{Engine, Job, Request};
use super::refusal::Refusal;
use super::shared::Shared;
use crate::clock;
use crate::sql::remote::journal::Journal;
use crate::sql::remote::link::Position;
use crate::sql::store;

/// Requests that may wait.
const MOST_WAITING: usize = 8192;
/// Requests and rows of one batch: those after it do not wait much longer than for one sync.
const MOST_REQUESTS: usize = 1024;
const MOST_ROWS: i64 = 2048;
/// What other servers get of one batch.
const MOST_BYTES: usize = 4 << 20;
/// How long a server waits at most for another one that was slower, so that both have their turn.
const LONGEST_PAUSE: Duration = Duration::from_millis(10);

/// Starts the threads that write. They end with the engine. With a journal, other servers write to the same database, and the copy of it has to
/// follow them first.
pub(super) fn start(shared: Arc<Shared>, journal: Option<Journal>) -> Result<Engine, Refusal> {
    let mut connection = shared.store.connect()?;
    if journal.is_some() {
        // The database has everything that a loss of power could take (`PRAGMA synchronous` on sqlite.org).
        connection
            .pragma_update(None, "synchronous", "NORMAL")
            .map_err(|source| shared.store.failed("open", source))?;
    }
    let pages = shared.log_pages.clone();
    let count = move |_: &mut Wal, count| {
        pages.store(u64::try_from(count).unwrap_or_default(), Ordering::Relaxed);
        Ok(())
    };
    let next_row = connection
        .wal_hook(Some(count))
        .and_then(|()| store::first_from(&connection, i64::MAX))
        .map_err(|source| shared.store.failed("read", source))?;
    let (jobs, queue) = mpsc::channel(MOST_WAITING);
    let (long_log, is_log_long) = std::sync::mpsc::sync_channel(1);
    let spawn = |name: &str, run: Box<dyn FnOnce() + Send>| {
        let spawned = std::thread::Builder::new().name(name.into()).spawn(run);
        spawned.map_err(|source| shared.store.not_started(source))
    };
    let (copier, of_copier, weak) = (shared.store.connect()?, shared.clone(), jobs.downgrade());
    let copying = spawn("checkpoint", Box::new(move || checkpoint::run(&of_copier, &copier, &weak, &is_log_long)))?;
    let mut thread =
        Thread { shared: shared.clone(), connection, next_row, long_log, copying, journal, pause: Duration::ZERO };
    thread.catch_up()?;
    spawn("writer", Box::new(move || thread.run(queue)))?;
    Ok(Engine { shared, jobs })
}

/// The next batch may succeed, and nothing is known to be lost.
fn may_pass(refusal: &Refusal) -> bool {
    match refusal {
        Refusal::Store(error) => error.may_pass(),
        Refusal::Database(error) => !error.ends_copy(),
        _ => false,
    }
}

struct Thread {
    shared: Arc<Shared>,
    connection: Connection,
    next_row: i64,
    /// Gets a message when the write-ahead log is long.
    long_log: SyncSender<()>,
    /// Who gets it.
    copying: JoinHandle<()>,
    journal: Option<Journal>,
    /// Another server had its turn a moment ago, and needs this long for the next.
    pause: Duration,
}

impl Thread {
    fn run(mut self, mut queue: mpsc::Receiver<Job>) {
        while let Some(job) = queue.blocking_recv() {
            let mut next = Some(job);
            while let Some(job) = next.take() {
                match job {
                    Job::Write(request) => match self.batch(request, &mut queue) {
                        Ok(left) => next = left,
                        Err(failure) => {
                            self.shared.failure.send_replace(Some(failure));
                            return;
                        }
                    },
                    Job::CatchUp => {
                        if let Err(failure) = self.catch_up()
                            && !may_pass(&failure)
                        {
                            self.shared.failure.send_replace(Some(failure));
                            return;
                        }
                    }
                    Job::Alone(work) => {
                        work(&self.connection);
                        self.measure();
                    }
                    Job::Stop(done) => {
                        drop(queue);
                        self.end();
                        let _ = done.send(());
                        return;
                    }
                }
            }
        }
    }

    /// Leaves everything in one file, which people copy. A write-ahead log that stays is no harm: the next start reads it.
    fn end(self) {
        drop(self.long_log);
        let _ = self.copying.join();
        self.shared.values.close();
        checkpoint::finish(&self.shared.store, &self.connection);
    }

    /// Runs a batch that begins with `first`. Returns a job that has to run after it.
    ///
    /// # Errors
    /// If the disk fails in a way after which only a new process knows what it has.
    fn batch(&mut self, first: Box<dyn Request>, queue: &mut mpsc::Receiver<Job>) -> Result<Option<Job>, Refusal> {
        let shared = self.shared.clone();
        let (mut requests, mut left) = (vec![first], None);
        // While the database was away, others may have timed out.
        requests.retain(|request| request.is_wanted());
        let begun = clock::monotonic();
        let refusal = loop {
            let mut batch = Batch::new(&shared, &self.connection, shared.revision(), self.next_row);
            if self.journal.is_some() {
                batch = batch.for_others();
            }
            for request in &mut requests {
                request.evaluate(&mut batch);
            }
            while left.is_none()
                && requests.len() < MOST_REQUESTS
                && batch.rows() < MOST_ROWS
                && batch.bytes() < MOST_BYTES
                && batch.is_whole()
            {
                match queue.try_recv() {
                    Ok(Job::Write(mut request)) if request.is_wanted() => {
                        request.evaluate(&mut batch);
                        requests.push(request);
                    }
                    Ok(Job::Write(_)) => {}
                    Ok(other) => left = Some(other),
                    Err(_) => break,
                }
            }
            match batch.commit(self.journal.as_mut()) {
                Ok(committed) => {
                    self.settle(&committed, begun);
                    for request in requests {
                        request.answer(Ok(()));
                    }
                    self.publish(committed);
                    if let (Some(following), Some(journal)) = (&shared.following, &self.journal) {
                        following.written.send_replace(journal.position.seq);
                        following.note_refusal(None);
                    }
                    std::thread::sleep(std::mem::take(&mut self.pause));
                    return Ok(left);
                }
                Err(Failure::Refused(refusal)) => break refusal,
                Err(Failure::Overtaken) => {
                    if let Err(refusal) = self.catch_up() {
                        break refusal;
                    }
                }
            }
        };
        if let Some(following) = &shared.following {
            following.note_refusal(Some(refusal.clone()));
        }
        for request in requests {
            request.answer(Err(refusal.clone()));
        }
        if may_pass(&refusal) { Ok(left) } else { Err(refusal) }
    }

    /// From now on readers see it.
    fn settle(&mut self, committed: &Committed, begun: Instant) {
        if committed.is_written {
            self.shared.commits.add(begun.elapsed());
            if self.shared.log_pages() > checkpoint::PAGES {
                // It knows already if there is no room for another message.
                let _ = self.long_log.try_send(());
            }
        }
        self.next_row = committed.next_row;
        self.shared.revision.store(committed.revision, Ordering::Release);
        for news in &committed.news {
            match *news {
                News::Alarm(member, kind, is_raised) => self.shared.alarms.set(member, kind, is_raised),
                News::Compaction(revision) => {
                    self.shared.compacted.fetch_max(revision, Ordering::AcqRel);
                    self.shared.hub.compact(revision);
                    self.shared.compact_now.notify_one();
                }
            }
        }
        if let (Some(following), Some(journal)) = (&self.shared.following, &self.journal) {
            following.position.send_replace(journal.position);
        }
    }

    /// Watches get it.
    fn publish(&self, committed: Committed) {
        self.shared.hub.publish(committed.changes);
        if committed.is_written {
            self.measure();
        }
    }

    /// Repeats what other servers have written since.
    fn catch_up(&mut self) -> Result<(), Refusal> {
        let Some(mut journal) = self.journal.take() else { return Ok(()) };
        let done = self.repeat(&mut journal);
        self.journal = Some(journal);
        done
    }

    fn repeat(&mut self, journal: &mut Journal) -> Result<(), Refusal> {
        let shared = self.shared.clone();
        let begun = clock::monotonic();
        loop {
            let entries = journal.following()?;
            let Some(last) = entries.last() else { return Ok(()) };
            let position = Position { seq: last.seq, mark: last.mark };
            let mut batch = Batch::new(&shared, &self.connection, shared.revision(), self.next_row);
            if let Err(refusal) = entries.iter().try_for_each(|entry| batch.repeat(&entry.data)) {
                batch.roll_back();
                return Err(refusal);
            }
            match batch.end(Some(position)) {
                Ok(committed) => {
                    journal.position = position;
                    self.settle(&committed, clock::monotonic());
                    if let Some(following) = &shared.following {
                        let bytes: usize = entries.iter().map(|entry| entry.data.len()).sum();
                        following.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
                        following.position.send_replace(position);
                    }
                    self.publish(committed);
                    self.pause = begun.elapsed().min(LONGEST_PAUSE);
                }
                Err(Failure::Refused(refusal)) => return Err(refusal),
                Err(Failure::Overtaken) => {}
            }
        }
    }

    fn measure(&self) {
        if let Ok((all, used)) = store::size(&self.connection) {
            self.shared.size.0.store(all, Ordering::Relaxed);
            self.shared.size.1.store(used, Ordering::Relaxed);
        }
    }
}
