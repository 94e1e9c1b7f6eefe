//! Takes an emergency snapshot as soon as the files of a running etcd are deleted or replaced.
//!
//! etcd still has the files open, but it exits within 30 seconds, at its next check of its directory (`purgeFile` in
//! go.etcd.io/etcd/client/pkg/v3/fileutil). The snapshot is stored as configured, including in S3. Data that was only
//! moved is not saved, because it is better to move it back.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_base::durable::{self, PRIVATE_DIR_MODE};
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::log_failure;
use quorate_plan::health::{FilePresence, RescueSnapshot, StorageFacts};
use quorate_plan::snapshot_name::NamePrefix;
use tokio::sync::watch;

use crate::snapshots::save;
use crate::snapshots::save::{SaveCommand, SavedSnapshotFile};
use crate::state::ServerState;

const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Takes a rescue snapshot whenever etcd's files are deleted or replaced, and publishes it to `rescued`. Does nothing
/// on a shared database. Runs until the server stops.
pub async fn save_vanished(state: Arc<ServerState>, rescued: watch::Sender<Option<RescueSnapshot>>) {
    let mut storage = state.storage.clone();
    let mut stopping = state.context.stopping.clone();
    loop {
        // Skip a shared database. It still has the data, and rejecting writes would stop all of its servers.
        let is_gone = are_files_gone(&storage.borrow_and_update()) && !state.context.binary.datastore.is_shared();
        let is_saved = rescued.borrow().is_some();
        match (is_gone, is_saved) {
            (true, false) => match save_rescue_snapshot(&state).await {
                Some(saved) => drop(rescued.send_replace(Some(saved))),
                None => tokio::time::sleep(RETRY_DELAY).await,
            },
            // The files are back in place, so another deletion needs a new snapshot.
            (false, true) => {
                state.maintenance.keeps_alarm.store(false, Ordering::Relaxed);
                rescued.send_replace(None);
            }
            _ => tokio::select! {
                changed = storage.changed() => if changed.is_err() { return },
                _ = stopping.wait_for(|stopping| *stopping) => return,
            },
        }
    }
}

fn are_files_gone(storage: &StorageFacts) -> bool {
    [&storage.database, &storage.log]
        .iter()
        .any(|presence| matches!(presence, FilePresence::Missing | FilePresence::Replaced))
}

/// Saves the rescue snapshot, or returns `None` if that fails. On a single server, it first makes etcd reject writes.
async fn save_rescue_snapshot(state: &Arc<ServerState>) -> Option<RescueSnapshot> {
    if !state.view.has_others() {
        state.maintenance.keeps_alarm.store(true, Ordering::Relaxed);
        // Stop etcd from accepting writes, because new writes would be neither in a file nor in the snapshot.
        let refused = async { Ok::<_, AppError>(state.context.etcd().await?.refuse_writes().await?) };
        if let Err(failure) = refused.await {
            log_failure!(warn, failure.to_report(), "cannot stop etcd from accepting writes; new writes will be lost");
        }
    }

    let command = SaveCommand {
        labels: [("reason".to_owned(), "etcd's files vanished while it was running".to_owned())].into(),
        ..SaveCommand::automatic(NamePrefix::rescue(), "rescue")
    };
    // `save_and_queue` already logs failures, with the next step.
    let mut saved = save::save_and_queue(&state.snapshots, command.clone(), None).await;

    if saved.is_err() && state.snapshots.settings().dir.is_some() {
        // This may be the only copy of the data, so it must not depend on a share.
        let dir = state.context.data.snapshots();
        let command = SaveCommand { dir: Some(dir.clone()), ..command };
        let _ = blocking(move || durable::create_dir_all(&dir, PRIVATE_DIR_MODE)).await;
        saved = save::save_and_queue(&state.snapshots, command, None).await;
    }

    let SavedSnapshotFile { manifest, path } = saved.ok()?;
    let is_moved = {
        let settings = state.snapshots.settings();
        settings.s3.is_on && settings.s3.only
    };
    // Without a local copy, report only the name, which a restore looks up both locally and in S3.
    let place: PathBuf = if is_moved { manifest.name.clone().into() } else { path };

    tracing::warn!(snapshot = %place.display(), revision = manifest.revision, "saved a snapshot of the data whose files vanished");
    Some(RescueSnapshot { snapshot: place, revision: manifest.revision })
}
