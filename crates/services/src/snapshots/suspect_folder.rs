//! Keeps a running server away from a folder that the cluster was restored from with `--s3-as-of`.
//!
//! The servers pass the record on in their status, so a confirmation on any server reaches all of them. While the
//! record forbids the configured folder, the server's settings have S3 turned off, which every task obeys.

use std::sync::Arc;
use std::time::Duration;

use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::log_failure;
use quorate_config::SnapshotConfig;
use quorate_config::s3::suspect_file;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::snapshots::service::SnapshotService;

/// How often the record is read while a command may change the file. A command confirms the record, and creates it for
/// an external etcd.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Follows the record until the server stops.
pub async fn run(service: Arc<SnapshotService>, settings: watch::Sender<SnapshotConfig>) {
    let mut views = service.view.subscribe();
    let mut own = service.suspect_folder.subscribe();
    loop {
        own.mark_unchanged();
        if let Err(failure) = follow(&service, &settings).await {
            log_failure!(warn, failure.to_report(), "cannot record which folder in the bucket must not be used");
        }

        let is_open = own.borrow().as_ref().is_some_and(|folder| !folder.is_confirmed);
        tokio::select! {
            () = sleep(CHECK_INTERVAL), if is_open || service.context.external.is_some() => {}
            Ok(()) = views.changed() => {}
            _ = own.changed() => {}
        }
    }
}

async fn follow(service: &SnapshotService, settings: &watch::Sender<SnapshotConfig>) -> Result<(), AppError> {
    let view = service.view.latest();
    let reported = view.iter().flat_map(|view| view.statuses.values());
    let reported = reported.filter_map(|status| status.snapshots.suspect_folder.clone()).max();
    let known = service.suspect_folder.borrow().clone().max(reported);

    let data = service.context.data.clone();
    let before = service.settings().s3;
    let s3 = before.clone();
    let (latest, after, stored) = blocking(move || {
        let stored = known.as_ref().map_or(Ok(()), |known| suspect_file::store(&data, known));
        let latest = suspect_file::load(&data).max(known);
        let after = s3.avoiding(latest.as_ref());
        (latest, after, stored)
    })
    .await?;

    // A reload in the meantime has applied the record by itself.
    settings.send_if_modified(|config| {
        let is_change = config.s3 == before && before != after;
        if is_change {
            config.s3 = after;
        }
        is_change
    });
    service.suspect_folder.send_if_modified(|own| {
        let is_later = latest > *own;
        if is_later {
            *own = latest;
        }
        is_later
    });
    Ok(stored?)
}
