//! The task that compacts, defragments and disarms the NOSPACE alarm automatically.

use std::sync::Arc;
use std::time::Duration;

use quorate_base::error::{AppError, AppExitCode};
use quorate_base::log_failure;
use tokio::time::Instant;

use crate::space::compactor::EarlyCompactor;
use crate::space::defragmenter::AutoDefragmenter;
use crate::space::service::SpaceService;

/// The minimum time between two reports of failures, because a step is retried every few seconds.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Evaluates each new sample until the server stops. `decided` completes once this server's data is no longer a restore
/// on trial.
pub async fn run(service: Arc<SpaceService>, decided: impl Future<Output = ()>) {
    decided.await;
    let mut compactor = EarlyCompactor::default();
    let mut defragmenter = AutoDefragmenter::default();
    let mut series = service.series.subscribe();
    let mut next_report = Instant::now();
    let mut report = |result: Result<(), AppError>| match result {
        Err(failure) if failure.exit() != AppExitCode::Busy && Instant::now() >= next_report => {
            next_report = Instant::now() + LOG_INTERVAL;
            log_failure!(error, failure.to_report(), "database maintenance failed");
        }
        _ => {}
    };
    while series.changed().await.is_ok() {
        if service.may_repair() && !*service.context.stopping.borrow() {
            report(Box::pin(compactor.step(&service)).await);
            report(Box::pin(defragmenter.step(&service)).await);
            service.note_obstacle(compactor.obstacle.clone().or_else(|| defragmenter.obstacle.clone()));
        } else {
            service.note_obstacle(None);
        }
    }
}
