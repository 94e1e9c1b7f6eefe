//! The task that takes a snapshot after a rotation of the token or the CAs. Without it, the newest backup would need
//! the old token, and a restore would bring back revoked CAs.
//!
//! Only the server that has replaced the seal in etcd takes the snapshot. The rotation never waits for it. The snapshot
//! gives way to other operations, and is retried until it succeeds, even after a restart.

use std::sync::Arc;
use std::time::Duration;

use quorate_base::backoff::Backoff;
use quorate_base::error::AppError;
use quorate_base::log_failure;
use quorate_plan::retention::RetentionPolicy;
use quorate_plan::snapshot_name::NamePrefix;
use quorate_snapshot::manage::prune::{self, RetentionScope};
use quorate_snapshot::store::local::LocalStore;

use crate::retry::{AttemptOutcome, retry_while_serving};
use crate::snapshots::manage;
use crate::snapshots::save::{SaveCommand, save_in_background};
use crate::snapshots::service::{DRILL_REASON, ROTATION_REASON, SnapshotService, dir, owner};
use crate::token::{ReplacedSeals, TokenService};

const MIN_RETRY_INTERVAL: Duration = Duration::from_secs(2);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(3600);
/// How long the snapshot waits for the archive after a restart of etcd, so that it can serve as a base.
const RECORDING_TIMEOUT: Duration = Duration::from_secs(10);

/// Takes a snapshot whenever a rotation on this server has changed the seal. `decided` completes once this server's
/// data is no longer a restore on trial.
pub async fn run(service: Arc<SnapshotService>, tokens: Arc<TokenService>, decided: impl Future<Output = ()>) {
    decided.await;
    let mut seal = service.context.seal.clone();
    seal.mark_changed();
    while seal.changed().await.is_ok() {
        let backoff = Backoff::new(MIN_RETRY_INTERVAL, MAX_RETRY_INTERVAL);
        retry_while_serving(service.context.health.clone(), Some(service.settings.clone()), backoff, || {
            attempt(&service, &tokens)
        })
        .await;
    }
}

async fn attempt(service: &Arc<SnapshotService>, tokens: &TokenService) -> AttemptOutcome {
    let Some(replaced) = ReplacedSeals::if_snapshot_is_due(tokens).await else { return AttemptOutcome::Done };
    let done = match Box::pin(back_up(service, NamePrefix::after_rotation(), ROTATION_REASON)).await {
        Ok(true) => replaced.forget(tokens).await,
        Ok(false) => return AttemptOutcome::Postponed,
        Err(failure) => Err(failure),
    };
    let failure = done.err().map(|failure| failure.to_report());
    service.rotation_snapshot_failure.lock().clone_from(&failure);
    let Some(report) = failure else { return AttemptOutcome::Done };
    log_failure!(warn, report, "no backup has the rotated token and CAs yet; retrying");
    AttemptOutcome::Failed
}

/// Saves a snapshot and queues its upload, unless automatic backups are off. Returns false if another operation needs
/// the database.
pub(super) async fn back_up(
    service: &Arc<SnapshotService>,
    base: NamePrefix,
    reason: &'static str,
) -> Result<bool, AppError> {
    let config = service.settings.borrow().clone();
    let is_for_scheduled_drill = reason == DRILL_REASON && config.drill.is_some();
    if config.archive.is_on {
        service.archive.wait_until_recording(RECORDING_TIMEOUT).await;
    } else if config.schedule.is_none() && !is_for_scheduled_drill {
        return Ok(true);
    }
    let Some(saved) = save_in_background(service, SaveCommand::automatic(base.clone(), reason)).await? else {
        return Ok(false);
    };
    let local = LocalStore(saved.path.parent().map_or_else(|| dir(service), Into::into));
    if config.s3.is_on {
        let options = std::collections::BTreeMap::new();
        drop(service.uploads.submit(&service.context.data, &local.0, &saved.manifest.name, options)?);
    }
    let policy =
        RetentionPolicy { last: Some(service.context.config.etcd_old_retention), ..RetentionPolicy::default() };
    let kept = service.uploads.names_to_keep(false);
    match Box::pin(manage::list_prunable(service, &local)).await {
        Ok(all) => {
            prune::apply_retention(&local, &all, &base, &owner(service), RetentionScope::Server, &policy, &kept).await;
        }
        Err(failure) => {
            log_failure!(warn, failure.to_report(), "cannot prune older {base} snapshots");
        }
    }
    Ok(true)
}
