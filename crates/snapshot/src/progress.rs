//! Reports the progress of downloads and replays.

use std::time::Duration;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The work that a backup needs before it can be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchStep {
    Download,
    Replay,
}

impl FetchStep {
    /// Returns the label for a progress display.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Download => "downloading the backup",
            Self::Replay => "replaying the archive",
        }
    }
}

/// Receives the current step, the number of its bytes that are done, and their total.
pub(crate) type StepProgress<'a> = dyn FnMut(FetchStep, u64, u64) + Send + 'a;

/// Calls `report` at regular intervals until `work` is done.
pub(crate) async fn with_progress<T>(work: impl Future<Output = T>, mut report: impl FnMut()) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        match tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await {
            Ok(done) => return done,
            Err(_) => report(),
        }
    }
}
