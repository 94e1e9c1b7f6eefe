//! Deletes and prunes this server's snapshots for clients of the control API, with the same code that local commands
//! use.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_config::s3;
use quorate_snapshot::list::ListedSnapshot;
use quorate_snapshot::manage::delete::DeleteOutcome;
use quorate_snapshot::manage::prune::{PruneAction, PruneCommand, PruneOutcome};
use quorate_snapshot::manage::stores::SnapshotStores;
use quorate_snapshot::manage::{delete, prune};
use quorate_snapshot::store::SnapshotStore as _;
use quorate_snapshot::store::local::LocalStore;
use quorate_snapshot::store::locate::SearchScope;

use crate::snapshots::service::{SnapshotService, dir, owner, refresh_history};

/// Returns this server's snapshot directory and bucket. `overrides` are the S3 options from a request, which take
/// precedence over the configuration.
///
/// # Errors
/// Fails if those options are invalid.
pub fn stores(service: &SnapshotService, overrides: BTreeMap<String, String>) -> Result<SnapshotStores, AppError> {
    let s3 = service.settings().s3.with(&overrides)?;
    Ok(SnapshotStores {
        dir: dir(service),
        owner: owner(service),
        // No token is needed here, because the cluster's token is in the data directory.
        whose: SearchScope::Cluster(None),
        asked: overrides.contains_key(s3::ENABLE_OPTION).then_some(s3.is_on),
        s3,
        data: service.context.data.clone(),
        overrides,
        provider: None,
    })
}

/// Deletes snapshots by name, logs each deletion, and refreshes the snapshot history. `local` and `force` correspond to
/// `--local` and `--force`.
///
/// # Errors
///
/// Fails if the request is rejected before anything is deleted. A failure during the deletion is reported in the
/// outcome instead.
pub async fn delete(
    service: &Arc<SnapshotService>,
    stores: &SnapshotStores,
    names: &[String],
    local: bool,
    force: bool,
) -> Result<DeleteOutcome, AppError> {
    let deleted = delete::delete(stores, names, local, force).await?;
    log_deletions(deleted.items.iter().filter(|item| item.is_deleted).map(|item| item.location.as_str()));
    refresh_history_async(service).await?;
    Ok(deleted)
}

/// Prunes snapshots with the retention rules in the request, or else with the configured rules.
pub async fn prune(
    service: &Arc<SnapshotService>,
    stores: &SnapshotStores,
    command: &PruneCommand,
) -> Result<PruneOutcome, AppError> {
    let pruned = prune::prune(stores, command).await;
    if !command.dry_run {
        log_deletions(
            pruned.items.iter().filter(|item| item.outcome() == PruneAction::Drop).map(|item| item.location.as_str()),
        );
        refresh_history_async(service).await?;
    }
    Ok(pruned)
}

fn log_deletions<'a>(locations: impl Iterator<Item = &'a str>) {
    for location in locations {
        tracing::info!(location, "deleted a snapshot at a client's request");
    }
}

async fn refresh_history_async(service: &Arc<SnapshotService>) -> Result<(), AppError> {
    let service = Arc::clone(service);
    Ok(blocking(move || refresh_history(&service)).await?)
}

/// Lists the snapshots in `local`, except those on timelines that this server may not prune.
pub(super) async fn list_prunable(
    service: &SnapshotService,
    local: &LocalStore,
) -> Result<Vec<ListedSnapshot>, AppError> {
    let mut all = local.list().await?;
    let stores = stores(service, BTreeMap::new())?;
    prune::take_other_histories(&mut all, &stores.locator(true, |_| {})).await?;
    Ok(all)
}
