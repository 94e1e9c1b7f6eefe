//! The task that takes a snapshot once the cluster has changed to another minor version of etcd.
//!
//! A restore on a bare machine runs the version of the snapshot that it starts from. Without this snapshot, `@latest`
//! would therefore bring back the version from before the upgrade or downgrade.

use std::sync::Arc;

use quorate_base::job::blocking;
use quorate_base::log_failure;
use quorate_etcd::data_state::data_version;
use quorate_plan::snapshot_name::NamePrefix;
use quorate_recovery::offline_snapshot::DataChange;
use quorate_snapshot::list;

use crate::retry::{AttemptOutcome, SNAPSHOT_BACKOFF, retry_while_serving};
use crate::snapshots::after_rotation::back_up;
use crate::snapshots::service::{SnapshotService, UPGRADE_REASON, dir};

/// Takes the snapshot if it is due. `decided` completes once this server's data is no longer a restore on trial.
pub async fn run(service: Arc<SnapshotService>, decided: impl Future<Output = ()>) {
    decided.await;
    if service.context.binary.datastore.is_etcd() && has_just_changed_version(&service).await {
        retry_while_serving(service.context.health.clone(), Some(service.settings.clone()), SNAPSHOT_BACKOFF, || {
            attempt(&service)
        })
        .await;
    }
}

async fn attempt(service: &Arc<SnapshotService>) -> AttemptOutcome {
    if !has_cluster_followed(service).await {
        return AttemptOutcome::Postponed;
    }
    match Box::pin(back_up(service, NamePrefix::after_upgrade(), UPGRADE_REASON)).await {
        Ok(true) => AttemptOutcome::Done,
        Ok(false) => AttemptOutcome::Postponed,
        Err(failure) => {
            log_failure!(warn, failure.to_report(), "cannot take a snapshot with the new etcd version; retrying");
            AttemptOutcome::Failed
        }
    }
}

/// Checks whether the newest snapshot is the one that a server takes before it starts another version of etcd. This
/// needs no other record, and still holds if the server restarts before the upgrade is complete.
async fn has_just_changed_version(service: &SnapshotService) -> bool {
    // That snapshot is in the default directory if the configured directory was unusable.
    let places = std::collections::BTreeSet::from([dir(service), service.context.data.snapshots()]);
    let list_all = move || places.iter().flat_map(|place| list::list(place).unwrap_or_default()).collect::<Vec<_>>();
    let Ok(listed) = blocking(list_all).await else { return false };
    let manifests = listed.iter().filter_map(|listed| Some((listed.created, listed.manifest.as_ref()?)));
    let newest = manifests.map(|(created, manifest)| (created, manifest.reason == DataChange::Upgrade.reason())).max();
    newest.is_some_and(|(_, is_from_before_upgrade)| is_from_before_upgrade)
}

/// Checks whether the data has this server's version. etcd only raises it once every member has been upgraded.
async fn has_cluster_followed(service: &SnapshotService) -> bool {
    let data = service.context.data.clone();
    let stored = blocking(move || data_version(&data, None)).await.ok().flatten();
    stored == Some(service.context.binary.version.first_of_minor())
}
