//! Records every change to etcd in the archive, so that any moment can be restored.
//!
//! Four loops share the `state`: `record` writes segments, `upkeep` takes bases and prunes, `upload` copies the archive
//! to the bucket, and `users` notices changes to users and roles. None of them ever ends the server. A failure is
//! logged and reported in the status, and the loop tries again.
//!
//! A shutdown saves changed users, ends the recording and uploads it. Once etcd has exited, `tail` adds its last
//! writes.

mod bucket_upkeep;
pub(crate) mod cluster_start;
pub(crate) mod compare;
pub(super) mod error;
mod evidence;
mod fork;
mod link_meter;
pub mod moments;
mod record;
mod resume;
pub mod search;
pub mod state;
mod tail;
mod timing;
mod upkeep;
mod upload;
mod uploader;
pub mod users;
pub(crate) mod writer;

use std::sync::Arc;
use std::time::Duration;

use quorate_base::error::AppError;
use quorate_base::{faults, log_failure};
use tokio::time::{sleep, timeout};

pub(crate) use self::bucket_upkeep::open_catalog;
use crate::cluster::view::ViewService;
use crate::snapshots::service::SnapshotService;

/// How long the uploads may take once etcd has exited.
const FINISH_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs the archive until the server stops. `decided` completes once this server's data is no longer a restore on
/// trial.
pub async fn run(service: Arc<SnapshotService>, view: Arc<ViewService>, decided: impl Future<Output = ()>) {
    decided.await;
    sleep(faults::tunable("QUORATE_TEST_SURVEY_DELAY_MS", Duration::ZERO)).await;

    let running = service.archive.running.lock().await;
    let mut exiting = service.archive.exiting.subscribe();
    let (recorded, is_recorded) = tokio::sync::oneshot::channel();
    let record = async {
        let ended = Box::pin(record::run(&service, &view)).await;
        drop(recorded);
        ended
    };
    let users = async {
        let unsent = Box::pin(users::run(&service)).await;
        service.archive.closing.send_replace(true);
        unsent
    };
    let upkeep = Box::pin(upkeep::run(&service));
    let upload = Box::pin(upload::run(&service, &view, is_recorded));
    let (ended, users, (), mut uploader) = tokio::join!(record, users, upkeep, upload);
    let polled = service.context.facts().ok().map(|facts| facts.revision);
    drop(running);

    let _ = exiting.wait_for(|is_exiting| *is_exiting).await;
    if !service.settings().uploads_archive() || service.context.agreement.is_in_doubt() {
        return;
    }
    let upload = async {
        if let Some(ended) = ended
            && let Err(failure) = tail::store(&service, ended).await
        {
            log_failure!(warn, failure.to_report(), "cannot archive etcd's last writes");
        }
        let reached = upload::upload_everything(&service, &mut uploader).await?;
        if reached < tail::last_revision(&service, polled).await {
            return Err(upload::LastUploadError::Behind.into());
        }
        users::upload_last(&service, users.as_ref()).await
    };
    let uploaded = timeout(FINISH_TIMEOUT, Box::pin(upload)).await;
    if let Err(failure) = uploaded.unwrap_or_else(|_| Err(AppError::from(upload::LastUploadError::Timeout))) {
        log_failure!(
            warn,
            failure.to_report(),
            event = "archive-upload-incomplete",
            "the newest archived changes may not be in the bucket; they are uploaded at the next start"
        );
    }
}

/// Uploads everything that the bucket lacks. Call it once etcd has exited, if the server is not going to start again.
pub async fn finish(service: &SnapshotService) {
    service.archive.exiting.send_replace(true);
    let _ = timeout(FINISH_TIMEOUT + Duration::from_secs(1), service.archive.exiting.closed()).await;
}
