//! The background work of a server on a shared database. The server checks that its local copy is up to date before a
//! linearizable read, polls for entries whose notification it has missed, and sends heartbeats.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_base::clock;
use tokio::sync::{mpsc, oneshot, watch};

use super::availability::{DatabaseActivity, HEARTBEAT_INTERVAL};
use super::error::EngineError;
use super::forwarding::BUSY_REPLY_INTERVAL;
use super::handle::{Engine, WriterJob};
use super::replica::{MAX_WAITING_READS, ReplicaState, WaitingRead};
use super::state::EngineState;
use crate::log::{LogLevel, log};
use crate::remote::error::DatabaseError;
use crate::remote::servers::{self, LiveServer, ServerMetadata};
use crate::remote::tables::{CopyFreshness, DatabaseResult, DatabaseTables, JournalPosition};

/// How often the database is polled while no client reads, in case a notification was lost.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a read waits for the database. This matches etcd's request timeout.
const READ_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a read waits during a known outage, so that the launcher gets the reason before its own timeout of 5 s.
const OUTAGE_READ_TIMEOUT: Duration = Duration::from_secs(3);

impl EngineState {
    /// Records the outcome of a statement and passes it on. After an outage, it extends all leases by the time during
    /// which they could not be renewed.
    pub(super) fn record_outcome<T>(
        &self,
        activity: DatabaseActivity,
        outcome: DatabaseResult<T>,
    ) -> Result<T, EngineError> {
        let Some(following) = &self.following else { return Ok(outcome?) };

        // Hold the lock until the leases are extended, so that no task sees an expired lease after the outage has
        // ended.
        let mut availability = following.availability.lock();
        let now = clock::monotonic();
        match outcome {
            Ok(value) => {
                if let Some(outage) = availability.succeed(activity, now) {
                    self.leases().extend_all(outage, now);
                    following.renewals.lock().credit_stall(now.checked_sub(outage).unwrap_or(now), now);
                }
                Ok(value)
            }
            Err(error) => {
                let error = Arc::new(error);
                let is_new = availability.failure(activity).is_none_or(|last| last.to_string() != error.to_string());
                if activity == DatabaseActivity::Append && availability.failure(activity).is_none() {
                    // Heartbeats can commit while appends cannot, so this outage may have begun much earlier.
                    self.leases().extend_all(following.last_entry_at.lock().elapsed(), now);
                }

                availability.fail(activity, error.clone());
                drop(availability);
                if is_new && !error.invalidates_copy() {
                    log(LogLevel::Warn, "cannot use the database", &[("error", &error)]);
                }
                Err(EngineError::Database(error))
            }
        }
    }
}

impl Engine {
    /// Waits until the local copy has every write that any server acknowledged before this call, which makes the next
    /// read linearizable. Returns immediately without a shared database.
    pub async fn read_barrier(&self) -> Result<(), EngineError> {
        let Some(following) = &self.shared.following else { return Ok(()) };
        let confirmed = async {
            let (reply, answer) = oneshot::channel();
            following.reads.send(reply).await.map_err(|_| EngineError::Stopped)?;
            let newest = answer.await.map_err(|_| EngineError::Stopped)??;
            let mut position = following.position.subscribe();
            position.wait_for(|position| position.seq >= newest).await.map(|_| ()).map_err(|_| EngineError::Stopped)
        };
        let timeout = if following.outage().is_some() { OUTAGE_READ_TIMEOUT } else { READ_TIMEOUT };
        tokio::time::timeout(timeout, confirmed).await.unwrap_or_else(|_| Err(following.timeout_error()))
    }

    /// Handles another server's notification that it has appended the entry `seq`.
    pub async fn receive_notification(&self, seq: i64) {
        // A server that is busy forwarding gets the entry with the leader's next reply, which saves a query.
        if self.shared.following.as_ref().is_some_and(|following| following.forwarding.expects_reply()) {
            tokio::time::sleep(BUSY_REPLY_INTERVAL).await;
        }
        self.request_catch_up(seq);
    }

    /// Asks the writer to fetch the journal entries up to `seq`. It does not wait, and does nothing if the writer's
    /// queue is full, because each batch catches up anyway.
    pub fn request_catch_up(&self, seq: i64) {
        if self.shared.following.is_some() && self.applied_seq() < seq {
            let _ = self.jobs.try_send(WriterJob::CatchUp(seq));
        }
    }

    /// Returns the sequence number of the last entry in the local copy, or 0 without a shared database.
    #[must_use]
    pub fn applied_seq(&self) -> i64 {
        self.shared.following.as_ref().map_or(0, |following| following.position.borrow().seq)
    }

    /// Subscribes to the sequence number of the last entry that this server appended. Returns `None` without a shared
    /// database.
    #[must_use]
    pub fn watch_appends(&self) -> Option<watch::Receiver<i64>> {
        self.shared.following.as_ref().map(|following| following.written.subscribe())
    }

    /// Subscribes to the list of live servers. Returns `None` without a shared database.
    #[must_use]
    pub fn watch_servers(&self) -> Option<watch::Receiver<Vec<LiveServer>>> {
        self.shared.following.as_ref().map(|following| following.live.subscribe())
    }

    /// Returns the live servers, including this server, or `None` without a shared database.
    #[must_use]
    pub fn servers(&self) -> Option<Vec<LiveServer>> {
        self.shared.following.as_ref().map(|following| following.live.borrow().clone())
    }

    /// Returns the member ID of the leader, which expires leases and runs compaction. Like etcd without a quorum, it
    /// returns 0 while no write can commit.
    #[must_use]
    pub fn leader(&self) -> u64 {
        match &self.shared.following {
            Some(following) if following.outage().is_some() => 0,
            Some(following) => servers::leader(&following.live.borrow()),
            None => self.shared.identity.member_id,
        }
    }

    /// Returns why the shared database cannot commit writes, or `None` if it can.
    #[must_use]
    pub fn database_outage(&self) -> Option<Arc<DatabaseError>> {
        self.shared.following.as_ref()?.outage()
    }

    /// Returns the error that clients get for a write during an outage of the shared database.
    #[must_use]
    pub fn write_error(&self) -> Option<EngineError> {
        self.database_outage().map(EngineError::Database)
    }

    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leader() == self.shared.identity.member_id
    }

    /// Registers this server and reads the list of servers, so that the list is complete before the first request.
    /// Failures do not prevent startup, because the heartbeats report them.
    pub async fn register(&self) {
        let Some(following) = &self.shared.following else { return };
        following.own.lock().facts.since = self.applied_seq();
        let tables = &mut *following.database.clone().tables();
        // Write before reading, so that if two servers start together, at least one of them sees the other.
        let _ = self.commit_heartbeat(following, tables).await;
        let _ = self.refresh_servers(following, tables).await;
    }

    /// Serves read barriers and sends heartbeats until the local copy can no longer be used, and returns the reason.
    pub(super) async fn replicate(&self) -> EngineError {
        let Some(following) = &self.shared.following else { return std::future::pending().await };
        let Some(reads) = following.read_queue.lock().take() else { return EngineError::Stopped };
        tokio::select! {
            failure = self.serve_reads(following, reads) => failure,
            failure = self.send_heartbeats(following) => failure,
        }
    }

    /// Queries the newest entry, once for all the reads that are waiting.
    async fn serve_reads(&self, following: &ReplicaState, mut reads: mpsc::Receiver<WaitingRead>) -> EngineError {
        let mut tables = following.database.clone().tables();
        let mut waiting = Vec::new();
        loop {
            let _ = tokio::time::timeout(POLL_INTERVAL, reads.recv_many(&mut waiting, MAX_WAITING_READS)).await;

            let known = *following.position.borrow();
            following.begin(DatabaseActivity::Read, 0);
            // A poll needs no proof that the host is the primary, unless the host seems to have lost entries.
            let polled = if waiting.is_empty() { Some(tables.newest().await) } else { None };
            let is_plausible = |newest: &JournalPosition| known.freshness(*newest, String::new).is_ok();
            let newest = match polled.filter(|polled| polled.as_ref().map_or(true, is_plausible)) {
                Some(polled) => polled,
                None => tables.confirm_newest(following.is_host_suspect()).await,
            };

            let newest = newest.and_then(|newest| {
                if known.freshness(newest, || tables.place())? == CopyFreshness::Behind {
                    self.request_catch_up(newest.seq);
                }
                following.newest_seen.store(newest.seq, Ordering::Relaxed);
                Ok(newest.seq)
            });

            let newest = self.shared.record_outcome(DatabaseActivity::Read, newest);
            for read in waiting.drain(..) {
                let _ = read.send(newest.clone());
            }

            if let Err(EngineError::Database(error)) = newest
                && error.invalidates_copy()
            {
                return EngineError::Database(error);
            }
        }
    }

    /// Sends heartbeats. Returns only if this server must stop because another server has the same member ID.
    async fn send_heartbeats(&self, following: &ReplicaState) -> EngineError {
        let mut tables = following.database.clone().tables();
        loop {
            let due =
                clock::monotonic() + if following.outage().is_some() { POLL_INTERVAL } else { HEARTBEAT_INTERVAL };
            while clock::monotonic() < due
                && tokio::time::timeout_at(due.into(), following.heartbeat_now.notified()).await.is_ok()
            {
                // The next regular heartbeat is the retry.
                let _ = self.commit_heartbeat(following, &mut *tables).await;
            }

            let is_committed = self.heartbeat_round(following, &mut *tables).await.is_ok();
            let own = following.own.lock().facts.clone();
            if let Some(url) = following.observer.lock().senior_clone_url(&own) {
                return DatabaseError::Cloned(url).into();
            }

            // Clients may have stopped trying, and only an append shows that appends work again.
            let failure = following.availability.lock().failure(DatabaseActivity::Append);
            let id = self.shared.identity.member_id;
            if let Some(failure) = failure
                && is_committed
                && (!matches!(*failure, DatabaseError::Full(_)) || tables.check_space(id).await.is_ok())
            {
                let _ = self.append_empty_entry().await;
            }
        }
    }

    /// Commits a heartbeat, which shows that a write can commit. It also publishes the renewals that this server could
    /// not commit.
    async fn commit_heartbeat(
        &self,
        following: &ReplicaState,
        tables: &mut dyn DatabaseTables,
    ) -> Result<(), EngineError> {
        // Read the entry number first, so that the renewals are at least as recent.
        let as_of = self.applied_seq().max(following.newest_seen.load(Ordering::Relaxed));
        let renewals = Some(following.renewal_report(as_of));
        let facts = ServerMetadata { renewals, ..following.own.lock().facts.clone() };
        let facts = serde_json::to_vec(&facts).unwrap_or_default();
        following.begin(DatabaseActivity::Heartbeat, 0);
        let committed = tables.heartbeat(self.shared.identity.member_id, &facts).await;
        self.shared.record_outcome(DatabaseActivity::Heartbeat, committed)
    }

    async fn heartbeat_round(
        &self,
        following: &ReplicaState,
        tables: &mut dyn DatabaseTables,
    ) -> Result<(), EngineError> {
        // During an outage no server can send heartbeats, so keep the list of live servers as it is.
        if following.outage().is_none() {
            // The heartbeat that follows reports any failure.
            following.begin(DatabaseActivity::Heartbeat, 0);
            let _ = self.refresh_servers(following, tables).await;
        }
        self.commit_heartbeat(following, tables).await
    }

    /// Updates the list of live servers. The leader also deletes the row of a server that has long been gone.
    async fn refresh_servers(&self, following: &ReplicaState, tables: &mut dyn DatabaseTables) -> DatabaseResult<()> {
        let rows = tables.servers().await?;
        let own = following.own.lock().clone();
        let seen = following.observer.lock().observe(&own, rows, clock::monotonic());
        following.live.send_if_modified(|live| std::mem::replace(live, seen.live) != *live);

        match seen.forgotten.first() {
            Some(gone) if self.is_leader() => tables.forget_server(*gone).await,
            _ => Ok(()),
        }
    }

    /// Appends a journal entry that changes no data.
    pub(super) async fn append_empty_entry(&self) -> Result<(), EngineError> {
        self.write(|batch| {
            batch.annotate(b"probe", b"");
            Ok(())
        })
        .await
    }
}
