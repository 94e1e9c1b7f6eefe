//! Wakes the tasks that run on a schedule, such as snapshots, restore drills and certificate renewals.
//!
//! This is a thin wrapper around tokio-cron-scheduler, and only provides the wake-ups. `quorate_plan::schedule` and
//! `quorate_plan::renewal` decide whether anything is due, based on `quorate_base::clock`.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quorate_base::clock;
use tokio::sync::{Notify, OnceCell};
use tokio_cron_scheduler::{Job, JobScheduler, JobSchedulerError};

/// Shorter waits use a plain tokio timer, because the scheduler only checks for due jobs twice a second.
const RESOLUTION: Duration = Duration::from_secs(1);
/// How long past its due time a wake-up is awaited before the wait ends anyway.
const TOLERANCE: Duration = Duration::from_secs(5);

/// Provides timed waits. The underlying scheduler is started on first use.
#[derive(Default)]
pub struct Scheduler(OnceCell<JobScheduler>);

impl fmt::Debug for Scheduler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Scheduler")
    }
}

impl Scheduler {
    /// Waits until `next`, but for at most `look_again`, so that the caller notices if the wall clock jumps.
    pub async fn wait_until(&self, next: Option<SystemTime>, look_again: Duration) {
        let wait = next.map_or(look_again, |next| next.duration_since(clock::now()).unwrap_or_default());
        self.sleep(wait.min(look_again)).await;
    }

    /// Waits for the given time. Falls back to a tokio timer if the scheduler fails.
    pub async fn sleep(&self, wait: Duration) {
        if wait < RESOLUTION || self.wake_after(wait).await.is_err() {
            tokio::time::sleep(wait).await;
        }
    }

    async fn wake_after(&self, wait: Duration) -> Result<(), JobSchedulerError> {
        let begin = || async {
            let scheduler = JobScheduler::new().await?;
            scheduler.start().await?;
            Ok(scheduler)
        };
        let scheduler = self.0.get_or_try_init(begin).await?;
        let woken = Arc::new(Notify::new());
        let waker = woken.clone();
        let job = Job::new_one_shot_at_instant_async(clock::monotonic() + wait, move |_, _| {
            let waker = waker.clone();
            Box::pin(async move { waker.notify_one() })
        })?;
        let job = scheduler.add(job).await?;
        if tokio::time::timeout(wait + TOLERANCE, woken.notified()).await.is_err() {
            // Only a job that has not run needs to be removed.
            let _ = scheduler.remove(&job).await;
        }
        Ok(())
    }
}
