//! The task that takes and uploads a snapshot after `quorate restore` has set up a new machine. Until then, the bucket
//! has nothing that shows whether this machine's backups work.

use std::sync::Arc;
use std::time::Duration;

use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::{durable, log_failure};
use quorate_plan::snapshot_name::NamePrefix;
use tokio::time::sleep;

use crate::snapshots::after_rotation::back_up;
use crate::snapshots::service::{RESTORE_REASON, SnapshotService};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Takes the snapshot if it is due, and then waits for ever.
pub async fn run(service: Arc<SnapshotService>) {
    let marker = service.context.data.snapshot_due();
    let of_marker = marker.clone();
    let mut is_due = blocking(move || of_marker.exists()).await.unwrap_or(false);
    while is_due {
        sleep(POLL_INTERVAL).await;
        if service.context.facts().is_err() {
            continue;
        }
        let attempt = async {
            let is_saved = Box::pin(back_up(&service, NamePrefix::after_restore(), RESTORE_REASON)).await?;
            let marker = marker.clone();
            Ok::<_, AppError>(is_saved && blocking(move || durable::remove_file(&marker)).await?.map(|_| true)?)
        };
        match attempt.await {
            Ok(is_saved) => is_due = !is_saved,
            Err(failure) => {
                log_failure!(warn, failure.to_report(), "cannot take a snapshot of the restored data; retrying");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
    std::future::pending::<()>().await;
}
