//! The state that the engine needs only if its SQLite file is the local copy of a shared database.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Instant;

use parking_lot::Mutex;
use quorate_base::clock;
use tokio::sync::{Notify, mpsc, oneshot, watch};

use super::availability::{AvailabilityTracker, DatabaseActivity, OutageCause};
use super::error::EngineError;
use super::forwarding::ForwardingState;
use super::renewal_tracker::RenewalTracker;
use crate::remote::error::DatabaseError;
use crate::remote::servers::{HeartbeatObserver, LiveServer, RenewalReport};
use crate::remote::tables::{JournalPosition, SharedDatabase};

/// How many reads may wait for one query.
pub(super) const MAX_WAITING_READS: usize = 16_384;
/// The limit on leases in a heartbeat. A server with more uncommitted renewals holds back all expiries.
const MAX_REPORTED_LEASES: usize = 4096;

/// The reply channel of a waiting linearizable read. It receives the sequence number of the newest entry.
pub(super) type WaitingRead = oneshot::Sender<Result<i64, EngineError>>;

/// The replication state of a server on a shared database, which the writer and the background tasks share.
pub struct ReplicaState {
    pub(super) database: Arc<dyn SharedDatabase>,
    /// The last entry in the local copy.
    pub(super) position: watch::Sender<JournalPosition>,
    /// This server's ID, and the metadata that it publishes with its heartbeat.
    pub(super) own: Mutex<LiveServer>,
    pub(super) observer: Mutex<HeartbeatObserver>,
    /// The sequence number of the last entry that this server appended.
    pub(super) written: watch::Sender<i64>,
    /// The live servers, including this server.
    pub(super) live: watch::Sender<Vec<LiveServer>>,
    /// Queues linearizable reads for the next query of the newest entry.
    pub(super) reads: mpsc::Sender<WaitingRead>,
    /// The receiving end of `reads`, until the background task takes it.
    pub(super) read_queue: Mutex<Option<mpsc::Receiver<WaitingRead>>>,
    pub(super) availability: Mutex<AvailabilityTracker>,
    pub(super) forwarding: ForwardingState,
    /// The total size of the entries that this process has applied.
    pub(super) applied_bytes: AtomicU64,
    /// When the local copy last applied an entry, which is the last evidence that appends work.
    pub(super) last_entry_at: Mutex<Instant>,
    /// The sequence number of the newest entry that a query has found. The local copy may not have applied it yet.
    pub(super) newest_seen: AtomicI64,
    pub(super) renewals: Mutex<RenewalTracker>,
    /// Notified when another server is about to expire leases, and is waiting for this server's next heartbeat.
    pub(super) heartbeat_now: Notify,
}

impl ReplicaState {
    #[must_use]
    pub(super) fn new(database: Arc<dyn SharedDatabase>, own: LiveServer, position: JournalPosition) -> Self {
        let (reads, read_queue) = mpsc::channel(MAX_WAITING_READS);
        Self {
            database,
            position: watch::Sender::new(position),
            live: watch::Sender::new(vec![own.clone()]),
            own: Mutex::new(own),
            observer: Mutex::default(),
            written: watch::Sender::new(0),
            reads,
            read_queue: Mutex::new(Some(read_queue)),
            availability: Mutex::new(AvailabilityTracker::new(clock::monotonic())),
            forwarding: ForwardingState::default(),
            applied_bytes: AtomicU64::default(),
            last_entry_at: Mutex::new(clock::monotonic()),
            newest_seen: AtomicI64::default(),
            renewals: Mutex::new(RenewalTracker::new(clock::monotonic())),
            heartbeat_now: Notify::new(),
        }
    }

    /// Returns why the shared database cannot commit writes, or `None` if it can.
    pub(super) fn outage(&self) -> Option<Arc<DatabaseError>> {
        let trouble = self.availability.lock().outage_cause(clock::monotonic())?;
        Some(match trouble {
            OutageCause::Failed(error) => error,
            OutageCause::Hangs(DatabaseActivity::Read) => Arc::new(DatabaseError::Silent(self.database.place())),
            OutageCause::Hangs(_) => Arc::new(DatabaseError::CommitHangs(self.database.place())),
        })
    }

    /// Checks whether commits hang, so that the host may be a deposed primary even if it reports no standby.
    pub(super) fn is_host_suspect(&self) -> bool {
        // The failure of a read must not count, or reads could never recover without a commit.
        let availability = self.availability.lock();
        let now = clock::monotonic();
        availability.is_hanging(DatabaseActivity::Heartbeat, now)
            || availability.failure(DatabaseActivity::Heartbeat).is_some_and(|error| error.may_be_deposed())
    }

    /// Returns the remaining milliseconds of each lease whose renewal this server has not been able to commit.
    pub(super) fn uncommitted_renewals(&self) -> BTreeMap<i64, u64> {
        let now = clock::monotonic();
        let outage = self.availability.lock().outage_start(now);
        let mut renewals = self.renewals.lock();
        if let Some(since) = outage {
            renewals.credit_stall(since, now);
        }
        renewals.uncommitted(now)
    }

    /// Returns the report for a heartbeat. The entry `as_of` must already exist.
    pub(super) fn renewal_report(&self, as_of: i64) -> RenewalReport {
        let remaining = self.uncommitted_renewals();
        if remaining.len() > MAX_REPORTED_LEASES {
            RenewalReport::default()
        } else {
            RenewalReport { as_of, remaining }
        }
    }

    /// Returns the error for a request that timed out. During an outage, that is the cause of the outage.
    pub(super) fn timeout_error(&self) -> EngineError {
        self.outage().map_or(EngineError::TimedOut, EngineError::Database)
    }

    /// Records the start of a statement, so that a hang can be detected.
    pub(super) fn begin(&self, activity: DatabaseActivity, bytes: usize) {
        self.availability.lock().begin(activity, bytes, clock::monotonic());
    }
}
