//! Runs blocking work off the async runtime, and tracks the progress and cancellation of long jobs.
//!
//! Heavy background work runs on low-priority threads, so that it does not slow down etcd's clients.

use std::fmt;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{oneshot, watch};

use crate::error::diagnostic;

/// The nice value of background threads. The server runs at 0, and the lowest priority is 19 (see nice(2)).
const BACKGROUND_NICE_VALUE: i32 = 10;

/// Runs `work` on a new low-priority thread. The returned receiver fails if the thread could not be created or if it
/// panicked.
pub fn spawn_low_priority<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> oneshot::Receiver<T> {
    let (done, result) = oneshot::channel();
    // If the thread cannot be created, the sender is dropped and the receiver reports the failure.
    let _ = std::thread::Builder::new().name("snapshot".into()).spawn(move || {
        // On Linux, this only affects the calling thread and its children. Failures are ignored.
        let _ = rustix::process::nice(BACKGROUND_NICE_VALUE);
        let _ = done.send(work());
    });
    result
}

/// The error for a worker thread that ended without returning a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("internal error: a worker thread panicked")]
pub struct WorkerPanicked;

diagnostic!(WorkerPanicked => InternalError("try again, and report this bug with the log attached"));

/// Runs `work` on tokio's blocking thread pool, and returns its result.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, WorkerPanicked> {
    let (done, result) = oneshot::channel();
    // Boxing the closure means that tokio's task code is compiled once, instead of once for each of over a hundred
    // callers.
    let work: Box<dyn FnOnce() + Send> = Box::new(move || drop(done.send(work())));
    drop(tokio::task::spawn_blocking(work));
    result.await.map_err(|_| WorkerPanicked)
}

/// Runs `work`, which may hang on a dead file server, on its own thread. Returns `None` if it takes longer than
/// `limit`, and leaves that thread behind. This blocks.
pub fn within<T: Send + 'static>(limit: Duration, work: impl FnOnce() -> T + Clone + Send + 'static) -> Option<T> {
    let (done, result) = std::sync::mpsc::channel();
    let on_thread = work.clone();
    match std::thread::Builder::new().spawn(move || drop(done.send(on_thread()))) {
        Ok(_) => wait_off_runtime(limit, |limit| result.recv_timeout(limit).ok()),
        Err(_) => Some(work()),
    }
}

/// Blocks in `wait` for up to `limit`. If that takes long on a worker thread, its other tasks move to another thread.
pub fn wait_off_runtime<T>(limit: Duration, mut wait: impl FnMut(Duration) -> Option<T>) -> Option<T> {
    const BRIEF_WAIT: Duration = Duration::from_millis(20);
    wait(limit.min(BRIEF_WAIT)).or_else(|| match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) if limit > BRIEF_WAIT => tokio::task::block_in_place(|| wait(limit)),
        _ => wait(limit),
    })
}

/// Runs a future that is not `Send`, such as a request of the etcd client, on the blocking thread pool.
///
/// If the returned future is dropped, the [`JobControl`] that was passed to `work` is cancelled.
pub async fn blocking_future<T: Send + 'static, F: Future<Output = T>>(
    work: impl FnOnce(JobControl) -> F + Send + 'static,
) -> Result<T, WorkerPanicked> {
    let job = JobControl::default();
    let runtime = Handle::current();
    let _cancel = CancelOnDrop(job.clone());
    let run = move || {
        let mut result = None;
        // Boxing the future means that `block_on` is compiled only once.
        let future: Pin<Box<dyn Future<Output = ()>>> = Box::pin(async { result = Some(work(job).await) });
        runtime.block_on(future);
        result
    };
    blocking(run).await?.ok_or(WorkerPanicked)
}

/// Awaits the futures concurrently, and returns the first result that is `Some`. The remaining futures are dropped.
pub async fn first_some<T>(asked: impl IntoIterator<Item = impl Future<Output = Option<T>>>) -> Option<T> {
    let mut asked: FuturesUnordered<_> = asked.into_iter().collect();
    while let Some(answer) = asked.next().await {
        if answer.is_some() {
            return answer;
        }
    }
    None
}

/// A guard that cancels a job when it is dropped, for example together with the response to a client that has
/// disconnected.
#[derive(Debug)]
pub struct CancelOnDrop(pub JobControl);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// A callback that reports the progress of a long step. It receives a description of the step, the amount done and the
/// total.
pub type ProgressReporter = Arc<dyn Fn(&'static str, u64, u64) + Send + Sync>;

/// A shared handle to the progress and the cancellation flag of a long job, such as saving a snapshot.
///
/// Cancellation is cooperative. Every thread of the job checks the flag, so a cancelled job has stopped and cleaned up
/// by the time it returns.
#[derive(Clone, Default)]
pub struct JobControl {
    done: Arc<AtomicU64>,
    is_cancelled: Arc<watch::Sender<bool>>,
    reporter: Option<ProgressReporter>,
}

impl fmt::Debug for JobControl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("JobControl").field("done", &self.done).finish_non_exhaustive()
    }
}

impl JobControl {
    /// Returns a handle to the same job, whose steps are passed to `reporter`.
    #[must_use]
    pub fn reporting_to(&self, reporter: ProgressReporter) -> Self {
        Self { reporter: Some(reporter), ..self.clone() }
    }

    /// Reports that `done` of the `total` bytes of `step` are complete. `total` is 0 if it is unknown.
    pub fn report(&self, step: &'static str, done: u64, total: u64) {
        if let Some(reporter) = &self.reporter {
            reporter(step, done, total);
        }
    }

    /// Returns a callback that reports the progress of `step`, for functions that only count bytes.
    pub fn step_reporter(&self, step: &'static str) -> impl FnMut(u64, u64) + Send + use<> {
        let job = self.clone();
        move |done, total| job.report(step, done, total)
    }

    /// Returns the number of bytes that the job has processed so far.
    #[must_use]
    pub fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Records the number of bytes that the job has processed so far.
    pub fn set_done(&self, bytes: u64) {
        self.done.store(bytes, Ordering::Relaxed);
    }

    /// Requests that the job stop. Does not wait for it.
    pub fn cancel(&self) {
        self.is_cancelled.send_replace(true);
    }

    /// Checks whether the job has been cancelled.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        *self.is_cancelled.borrow()
    }

    /// Returns `ControlFlow::Break` if the job has been cancelled, for use as the result of a progress callback.
    pub fn flow(&self) -> ControlFlow<()> {
        if self.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Waits until the job is cancelled.
    pub async fn cancelled(&self) {
        let _ = self.is_cancelled.subscribe().wait_for(|is_cancelled| *is_cancelled).await;
    }
}
