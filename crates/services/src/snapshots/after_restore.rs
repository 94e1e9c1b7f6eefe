//! The task that takes and uploads a snapshot after `quorate restore` has set up a new machine. Until then, the bucket
//! has nothing that shows whether this machine's backups work.

use std::sync::Arc;

use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::{durable, log_failure};
use quorate_plan::snapshot_name::NamePrefix;

use crate::retry::{AttemptOutcome, SNAPSHOT_BACKOFF, retry_while_serving};
use crate::snapshots::after_rotation::back_up;
use crate::snapshots::service::{RESTORE_REASON, SnapshotService};

/// Takes the snapshot if it is due.
pub async fn run(service: Arc<SnapshotService>) {
    let marker = service.context.data.snapshot_due();
    if !blocking(move || marker.exists()).await.unwrap_or(false) {
        return;
    }
    let attempt = || async {
        back_up_and_remove_marker(&service).await.unwrap_or_else(|failure| {
            log_failure!(warn, failure.to_report(), "cannot take a snapshot of the restored data; retrying");
            AttemptOutcome::Failed
        })
    };
    retry_while_serving(service.context.health.clone(), Some(service.settings.clone()), SNAPSHOT_BACKOFF, attempt)
        .await;
}

async fn back_up_and_remove_marker(service: &Arc<SnapshotService>) -> Result<AttemptOutcome, AppError> {
    if !Box::pin(back_up(service, NamePrefix::after_restore(), RESTORE_REASON)).await? {
        return Ok(AttemptOutcome::Postponed);
    }
    let marker = service.context.data.snapshot_due();
    blocking(move || durable::remove_file(&marker)).await??;
    Ok(AttemptOutcome::Done)
}
