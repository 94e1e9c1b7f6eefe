//! The state that request handlers, the writer and the background tasks share.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::{Notify, watch};

use super::alarm_store::AlarmStore;
use super::error::EngineError;
use super::key_index::KeyIndex;
use super::lease_store::LeaseStore;
use super::replica::ReplicaState;
use super::response_budget::ResponseBudget;
use super::value_cache::ValueCache;
use super::watch_hub::WatchHub;
use crate::api::proto::ResponseHeader;
use crate::auth::table::AuthTable;
use crate::store::{DataChecksum, DatabaseSize, SqliteStore, StoreError, StoreIdentity};

/// The Raft term that the server reports. A single etcd member is in term 2 after its first election.
pub(crate) const RAFT_TERM: u64 = 2;

/// The configuration of the engine.
#[derive(Clone, Copy, Debug)]
pub struct EngineSettings {
    /// The storage quota in bytes, or `None` for no limit.
    pub quota: Option<u64>,
    /// The minimum lease TTL in seconds.
    pub shortest_lease: i64,
    /// The extra time that leases get after a restart. etcd adds its election timeout.
    pub election_timeout: Duration,
}

/// The engine's in-memory state and its SQLite file.
pub(crate) struct EngineState {
    pub(super) store: SqliteStore,
    pub(super) identity: StoreIdentity,
    pub(super) settings: EngineSettings,
    pub(super) index: RwLock<KeyIndex>,
    /// The newest durable revision.
    pub(super) revision: AtomicI64,
    /// The revision up to which the history is compacted, or -1 if it was never compacted.
    pub(super) compacted: AtomicI64,
    /// The revision up to which the compacted rows have also been deleted.
    pub(super) finished: AtomicI64,
    /// The number of durable changes that did not increase the revision, such as lease grants.
    pub(super) silent_changes: AtomicI64,
    pub(super) leases: Mutex<LeaseStore>,
    /// The checksum of the committed data. Only the local copy of a shared database has one.
    pub(super) checksum: Mutex<Option<DataChecksum>>,
    pub(super) alarms: AlarmStore,
    /// The users and roles as of the newest durable batch.
    pub(super) auth: RwLock<Arc<AuthTable>>,
    pub(super) values: ValueCache,
    pub(super) room: ResponseBudget,
    pub(super) hub: Arc<WatchHub>,
    /// The size of the SQLite file, as measured after the last commit.
    pub(super) size: SizeGauge,
    /// The number of pages in the write-ahead log that have not been checkpointed.
    pub(super) log_pages: Arc<AtomicU64>,
    /// Rows that a compaction has removed from the index but not deleted yet. The lock allows one compaction at a time.
    pub(super) compacting: tokio::sync::Mutex<VecDeque<i64>>,
    /// The replication state, or `None` without a shared database.
    pub(super) following: Option<ReplicaState>,
    /// Notified when this server or another server has scheduled a compaction.
    pub(super) compact_now: Notify,
    /// The error that stopped the writer, if any.
    pub(super) failure: watch::Sender<Option<EngineError>>,
    pub commits: CommitMetrics,
}

/// A [`DatabaseSize`] that the writer updates and other threads read without a lock.
#[derive(Debug)]
pub(super) struct SizeGauge {
    total: AtomicU64,
    in_use: AtomicU64,
}

impl SizeGauge {
    pub(super) fn new(size: DatabaseSize) -> Self {
        Self { total: AtomicU64::new(size.total), in_use: AtomicU64::new(size.in_use) }
    }

    pub(super) fn get(&self) -> DatabaseSize {
        DatabaseSize { total: self.total.load(Ordering::Relaxed), in_use: self.in_use.load(Ordering::Relaxed) }
    }

    pub(super) fn set(&self, size: DatabaseSize) {
        self.total.store(size.total, Ordering::Relaxed);
        self.in_use.store(size.in_use, Ordering::Relaxed);
    }
}

/// The durations of all commits so far, in the form of a Prometheus histogram.
#[derive(Clone, Debug)]
pub(crate) struct CommitHistogram {
    pub buckets: Vec<CommitBucket>,
    pub sum_seconds: f64,
}

/// The number of commits that took at most a given time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommitBucket {
    /// The upper bound, or `None` for the bucket that counts all commits.
    pub max_seconds: Option<f64>,
    pub count: u64,
}

/// The commit durations and the write counters, for etcd's metrics.
#[derive(Debug, Default)]
pub(crate) struct CommitMetrics {
    /// Cumulative counts for upper bounds of 1, 2, 4 and so on up to 8192 ms. The last bucket counts all commits.
    buckets: [AtomicU64; 15],
    /// The total duration of all commits in microseconds.
    micros: AtomicU64,
    /// The number of write requests, including those that failed.
    pub requests: AtomicU64,
    /// The number of write requests that failed.
    pub failed: AtomicU64,
}

impl CommitMetrics {
    /// Records the duration of a commit.
    pub(super) fn add(&self, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        for (power, bucket) in self.buckets.iter().enumerate() {
            if power == self.buckets.len() - 1 || micros <= 1000 << power {
                bucket.fetch_add(1, Ordering::Relaxed);
            }
        }
        self.micros.fetch_add(micros, Ordering::Relaxed);
    }

    /// Returns the histogram of commit durations.
    #[must_use]
    pub fn histogram(&self) -> CommitHistogram {
        let last = self.buckets.len() - 1;
        let buckets = self.buckets.iter().enumerate().map(|(power, bucket)| {
            let max_seconds = (power < last).then(|| f64::from(1u32 << power) / 1000.0);
            CommitBucket { max_seconds, count: bucket.load(Ordering::Relaxed) }
        });
        let sum_seconds = Duration::from_micros(self.micros.load(Ordering::Relaxed)).as_secs_f64();
        CommitHistogram { buckets: buckets.collect(), sum_seconds }
    }
}

impl EngineState {
    pub(super) fn index(&self) -> RwLockReadGuard<'_, KeyIndex> {
        self.index.read()
    }

    pub(super) fn index_mut(&self) -> RwLockWriteGuard<'_, KeyIndex> {
        self.index.write()
    }

    pub(super) fn leases(&self) -> MutexGuard<'_, LeaseStore> {
        self.leases.lock()
    }

    /// Passes on an error from reading the file. If the local copy of a shared database is damaged, it also stops the
    /// engine, so that the copy is fetched again.
    pub(super) fn note_damage(&self, error: StoreError) -> EngineError {
        let is_damaged_copy = self.following.is_some() && error.is_damaged();
        let error = EngineError::from(error);
        if is_damaged_copy {
            self.failure.send_replace(Some(error.clone()));
        }
        error
    }

    pub(super) fn compacted(&self) -> i64 {
        self.compacted.load(Ordering::Acquire)
    }

    pub(super) fn revision(&self) -> i64 {
        self.revision.load(Ordering::Acquire)
    }

    pub(super) fn wal_pages(&self) -> u64 {
        self.log_pages.load(Ordering::Relaxed)
    }

    /// Records that the whole write-ahead log has been checkpointed.
    pub(super) fn mark_wal_checkpointed(&self) {
        self.log_pages.store(0, Ordering::Relaxed);
    }

    /// Returns a response header with the newest durable revision.
    pub(super) fn header(&self) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.identity.cluster_id,
            member_id: self.identity.member_id,
            revision: self.revision(),
            raft_term: RAFT_TERM,
        }
    }
}
