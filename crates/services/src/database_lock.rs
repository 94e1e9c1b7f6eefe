//! The database lock, which prevents operations such as snapshot saves and defragmentations from overlapping.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_base::error::diagnostic;
use quorate_base::job::JobControl;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

/// An announced compaction is forgotten after this time, in case its server has failed.
const MAX_COMPACTION_TTL: Duration = Duration::from_secs(600);
/// How long it may take to open a snapshot.
const OPENING_TIMEOUT: Duration = Duration::from_secs(5);
const MIN_INTERRUPTION_INTERVAL: Duration = Duration::from_secs(600);

/// Another operation holds the lock. The string describes that operation.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct DatabaseBusy(&'static str);

diagnostic!(DatabaseBusy => Busy("try again later, or add --wait"));

/// Holds the database lock until it is dropped.
pub type DatabaseGuard = OwnedMutexGuard<()>;

/// An asynchronous lock that records which operation holds it.
#[derive(Debug, Default)]
pub struct DatabaseLock {
    mutex: Arc<tokio::sync::Mutex<()>>,
    operation: Mutex<&'static str>,
    /// Cloned while a snapshot is being saved.
    saving: Arc<()>,
    /// Cloned while the database's contents are being measured.
    surveying: Arc<()>,
    /// The start and the latest end of the early compaction that each member has announced.
    compactions: Mutex<BTreeMap<u64, Range<Instant>>>,
    /// When this server last began to open a snapshot.
    opened: Mutex<Option<Instant>>,
    /// When a background snapshot was last cancelled to reclaim space.
    interrupted: Mutex<Option<Instant>>,
    /// The job that holds the lock, if it gives way to other operations.
    background: Mutex<Option<JobControl>>,
}

impl DatabaseLock {
    /// Acquires the lock. `operation` describes the caller's work, and is the error message for other callers in the
    /// meantime.
    ///
    /// # Errors
    /// Fails if the lock is held and `wait` is false.
    pub async fn acquire(&self, operation: &'static str, wait: bool) -> Result<DatabaseGuard, DatabaseBusy> {
        let present = || self.operation.lock();
        let guard = match self.mutex.clone().try_lock_owned() {
            Ok(guard) => guard,
            Err(_) if self.cancel_background_job() => self.mutex.clone().lock_owned().await,
            Err(_) if wait => {
                tracing::debug!(
                    event = "operation-queued",
                    busy = *present(),
                    "waiting for another operation to finish"
                );
                self.mutex.clone().lock_owned().await
            }
            Err(_) => return Err(DatabaseBusy(*present())),
        };
        *present() = operation;
        *self.background.lock() = None;
        Ok(guard)
    }

    /// Acquires the lock for `job` if it is free. The job is cancelled as soon as another operation needs the lock.
    pub fn acquire_in_background(&self, job: &JobControl) -> Option<DatabaseGuard> {
        let mut background = self.background.lock();
        let guard = self.mutex.clone().try_lock_owned().ok()?;
        *background = Some(job.clone());
        Some(guard)
    }

    fn cancel_background_job(&self) -> bool {
        self.background.lock().as_ref().inspect(|job| job.cancel()).is_some()
    }

    /// Notes that the holder of the lock is saving a snapshot, until the result is dropped.
    pub(crate) fn begin_snapshot(&self) -> Arc<()> {
        self.saving.clone()
    }

    pub(crate) fn is_saving_snapshot(&self) -> bool {
        Arc::strong_count(&self.saving) > 1
    }

    /// Notes that the holder of the lock is measuring the database, until the result is dropped.
    pub(crate) fn begin_survey(&self) -> Arc<()> {
        self.surveying.clone()
    }

    pub(crate) fn is_surveying(&self) -> bool {
        Arc::strong_count(&self.surveying) > 1
    }

    /// Notes that `member` is compacting for at most `duration`, or has finished if that is zero. An open snapshot
    /// would make the file grow meanwhile.
    pub(crate) fn expect_compaction(&self, member: u64, duration: Duration) {
        let mut all = self.compactions.lock();
        let now = Instant::now();
        all.retain(|_, period| period.end > now);
        // The local member may not have begun when the other member has finished.
        let rest = all.get(&member).map_or(Duration::ZERO, |period| period.start.elapsed() / 2);
        all.insert(member, now..now + duration.max(rest).min(MAX_COMPACTION_TTL));
    }

    pub(crate) fn expects_compaction(&self) -> bool {
        self.compactions.lock().values().any(|period| period.end > Instant::now())
    }

    /// Cancels a snapshot that is being saved in the background. This happens rarely, so that a retry can finish.
    pub(crate) fn interrupt_background_save(&self) {
        let mut last = self.interrupted.lock();
        let may_interrupt = last.is_none_or(|at| at.elapsed() >= MIN_INTERRUPTION_INTERVAL);
        if may_interrupt && self.is_saving_snapshot() && self.cancel_background_job() {
            *last = Some(Instant::now());
        }
    }

    /// Notes that a snapshot is about to be opened, and returns false if it has to wait for a compaction instead.
    pub(crate) fn try_open_snapshot(&self) -> bool {
        let mut opened = self.opened.lock();
        *opened = (!self.expects_compaction()).then(Instant::now);
        opened.is_some()
    }

    /// Checks whether this server's snapshot may be too new to show in etcd's metrics.
    pub(crate) fn is_opening_snapshot(&self) -> bool {
        self.is_saving_snapshot() && self.opened.lock().is_some_and(|at| at.elapsed() < OPENING_TIMEOUT)
    }

    /// Waits until the lock is free.
    pub async fn wait_until_free(&self) {
        drop(self.mutex.lock().await);
    }
}
