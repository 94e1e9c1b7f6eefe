//! The loop that copies the local archive to the bucket. It connects, retries, and uploads the rest during a shutdown.
//! `uploader` does the work of each round.
//!
//! Nothing is uploaded until the recorder has confirmed that etcd continues the history in the bucket, or while the
//! other members contradict this member.

use std::sync::Arc;
use std::time::Duration;

use quorate_base::backoff::Backoff;
use quorate_base::error::{AppError, ReportDeduplicator, diagnostic};
use quorate_base::job::blocking;
use quorate_base::{clock, log_failure};
use quorate_config::SnapshotConfig;
use quorate_snapshot::archive::store::BucketArchive;
use quorate_snapshot::store::s3::Bucket;
use quorate_snapshot::store::s3::store::S3Store;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::agreement::guard::NotConfirmed;
use crate::cluster::view::ViewService;
use crate::snapshots::archive::error::NotCompared;
use crate::snapshots::archive::fork::compare_with_bucket;
use crate::snapshots::archive::state::BucketComparison;
use crate::snapshots::archive::uploader::{PRUNE_INTERVAL, Uploader, list_interval};
use crate::snapshots::bucket_watch::state::place_of;
use crate::snapshots::service::SnapshotService;
use crate::snapshots::timelines::timeline_of_members;

const MIN_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the uploads may delay etcd's shutdown or restart.
const CLOSING_TIMEOUT: Duration = Duration::from_secs(3);
const CLOSING_COMPARISON_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the uploader waits for the recorder to compare etcd with the bucket.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, thiserror::Error)]
pub(super) enum LastUploadError {
    #[error("the last uploads did not finish in time")]
    Timeout,
    #[error("the archive ends before etcd's last write")]
    Behind,
}

diagnostic! { LastUploadError {
    Self::Timeout => ArchiveBehind("check the bucket: quorate etcd-snapshot s3-check"),
    Self::Behind => ArchiveBehind("start the server again, and take a snapshot: quorate backup"),
}}

fn is_compared(service: &SnapshotService) -> bool {
    *service.archive.comparison.borrow() == BucketComparison::Done
}

/// Keeps the bucket up to date until the server stops. `recorded` completes once the last segment has been written.
pub(super) async fn run(
    service: &Arc<SnapshotService>,
    view: &ViewService,
    recorded: oneshot::Receiver<()>,
) -> Option<Uploader> {
    let mut uploader: Option<Uploader> = None;
    tokio::select! {
        () = Box::pin(keep_uploading(service, view, &mut uploader)) => {}
        _ = recorded => {}
    }
    // The leader takes over sooner if no server claims to be uploading.
    service.archive.note(|state| state.is_uploading = false);
    let config = service.settings();
    // The failure of a base that the bucket does not need leaves the bucket up to date.
    let is_failing = {
        let bucket = &service.archive.state.borrow().bucket;
        bucket.failure.is_some() && bucket.behind_since_ms.is_some()
    };
    // A failure is reported after the second attempt, which follows etcd's exit.
    if config.uploads_archive() && service.archive.state.borrow().position.is_some() {
        // The bucket may be back, and the comparison is the only step that needs etcd.
        if !is_compared(service) && service.context.facts().is_ok() {
            let _ = timeout(CLOSING_COMPARISON_TIMEOUT, Box::pin(compare_with_bucket(service, view, &config))).await;
        }
        if !is_failing {
            let _ = timeout(CLOSING_TIMEOUT, Box::pin(upload_everything(service, &mut uploader))).await;
        }
    }
    uploader
}

/// Uploads all that the bucket lacks of the current timeline. Every server does so when it stops, whether or not it was
/// the uploader, because all servers may be stopping. Returns the newest revision that the bucket can then restore.
pub(super) async fn upload_everything(
    service: &Arc<SnapshotService>,
    slot: &mut Option<Uploader>,
) -> Result<Option<i64>, AppError> {
    if service.context.agreement.is_in_doubt() {
        return Err(NotConfirmed::OwnDiffers.into());
    }

    let config = service.settings();
    let has_position = service.archive.state.borrow().position.is_some();
    if has_position && !is_compared(service) {
        return Err(NotCompared.into());
    }
    match connect(service, &config, slot).await? {
        Some(_) if !is_compared(service) => Err(NotCompared.into()),
        Some(uploader) => Box::pin(uploader.upload_everything(service)).await,
        None => Ok(None),
    }
}

async fn keep_uploading(service: &Arc<SnapshotService>, view: &ViewService, uploader: &mut Option<Uploader>) {
    let archive = &service.archive;
    let mut changes = archive.state.subscribe();
    let mut settings = service.watch_settings();
    let mut views = view.subscribe();
    let mut backoff = Backoff::new(MIN_RETRY_INTERVAL, list_interval() / 2);
    let mut logged = ReportDeduplicator::default();

    loop {
        if settings.has_changed() {
            service.uploads.retry_base_now();
        }

        let config = settings.get_and_update();
        let has_position = changes.borrow_and_update().position.is_some();
        let mut pause = PRUNE_INTERVAL;
        let checked = service.bucket.next_check();

        if archive.timeline().is_some_and(|own| timeline_of_members(view, &own.cluster_id) > Some(own)) {
            archive.comparison.send_replace(BucketComparison::Requested);
        }

        if !config.uploads_archive() {
            if uploader.take().is_some() {
                archive.comparison.send_replace(BucketComparison::Missing);
            }
            archive.note(|state| (state.bucket, state.is_uploading) = Default::default());
            service.uploads.forget_failed_base();
        } else if service.context.agreement.is_in_doubt() {
            // This also ends the upload of a base, and lets another server take over.
            *uploader = None;
            archive.note(|state| state.is_uploading = false);
        } else if has_position {
            match Box::pin(round(service, view, &config, uploader)).await {
                Ok(next) => {
                    pause = next;
                    backoff.reset();
                    logged.clear();
                    archive.note(|state| state.bucket.failure = service.uploads.base_failure().map(|(why, _)| why));
                }
                Err(failure) => {
                    let report = failure.to_report();
                    if logged.is_new(&report) {
                        log_failure!(warn, report.clone(), "cannot upload the archive; retrying");
                    }
                    archive.note(|state| {
                        state.bucket.failure = Some(report);
                        state.bucket.behind_since_ms.get_or_insert(clock::unix_millis(clock::now()));
                    });

                    tokio::select! {
                        () = backoff.wait() => {}
                        Ok(()) = settings.changed() => settings.mark_changed(),
                    }
                    continue;
                }
            }
        }

        let finished = async {
            let Some(uploader) = uploader.as_mut() else { return std::future::pending().await };
            uploader.wait_for_work(service).await;
        };
        tokio::select! {
            _ = changes.changed() => {}
            Ok(()) = settings.changed() => settings.mark_changed(),
            () = finished => {}
            () = checked => {}
            Ok(()) = views.changed() => {}
            () = sleep(pause) => {}
        }
    }
}

/// Returns the uploader for the current settings, and connects if necessary. Returns `None` until recording has begun.
async fn connect<'a>(
    service: &SnapshotService,
    config: &SnapshotConfig,
    slot: &'a mut Option<Uploader>,
) -> Result<Option<&'a mut Uploader>, AppError> {
    let position = service.archive.state.borrow().position.clone();
    let Some(position) = position else { return Ok(None) };
    // This reads the file with the S3 settings again, so new credentials take effect.
    let s3 = config.s3.clone();
    let target = blocking(move || s3.target()).await??;
    if slot.take_if(|one| one.place() != place_of(&target) || one.encryption != config.encryption).is_some() {
        service.archive.comparison.send_replace(BucketComparison::Missing);
    }
    // A new mark changes which of the bucket's files count.
    slot.take_if(|one| one.marks != service.context.agreement.marks());
    if slot.as_ref().is_none_or(|uploader| *uploader.bucket.0.bucket.target() != target) {
        let bucket = BucketArchive(S3Store::new(Bucket::connect(target, None).await?, &service.context.data));
        match slot {
            Some(uploader) => uploader.bucket = bucket,
            None => {
                *slot = Some(Uploader::connect(service, bucket, &position.timeline, config.encryption.clone()).await?);
            }
        }
    }
    Ok(slot.as_mut())
}

/// Connects if necessary, and uploads what is missing. Returns how long to wait if nothing changes.
async fn round(
    service: &Arc<SnapshotService>,
    view: &ViewService,
    config: &SnapshotConfig,
    slot: &mut Option<Uploader>,
) -> Result<Duration, AppError> {
    let Some(uploader) = connect(service, config, slot).await? else { return Ok(PRUNE_INTERVAL) };
    if !is_compared(service) {
        // Check that the bucket responds before interrupting the recorder.
        uploader.refresh_bases(service).await?;
        uploader.publish(service);
        let mut comparison = service.archive.comparison.subscribe();
        service.archive.comparison.send_replace(BucketComparison::Requested);
        let outcome = timeout(COMPARISON_TIMEOUT, comparison.wait_for(|now| *now != BucketComparison::Requested)).await;
        if !outcome.is_ok_and(|now| now.is_ok_and(|now| *now == BucketComparison::Done)) {
            return Err(NotCompared.into());
        }
    }
    let done = uploader.round(service, view).await;
    uploader.publish(service);
    // If the round has found a copy's files, the next round follows the recorder to a new timeline.
    if is_compared(service) { done } else { Ok(MIN_RETRY_INTERVAL) }
}
