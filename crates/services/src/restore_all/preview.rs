//! Checks quickly whether a restore affects Kubernetes or disables authentication, so that the command can warn
//! before it asks for confirmation.

use std::path::PathBuf;

use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_etcd::settings::ListenAddresses;
use quorate_recovery::authentication;
use quorate_snapshot::manifest::Manifest;
use quorate_snapshot::{browse, file, kubernetes};

use crate::etcd_health::fetch_database_status;
use crate::state::ServerState;

/// Returns whether authentication is enabled on this server, or `None` if that cannot be determined.
pub(super) async fn serves_with_auth(state: &ServerState) -> Option<bool> {
    let context = &state.context;
    if context.binary.datastore.is_etcd() {
        // Read the file, which also works if etcd is not responding.
        let data = context.data.clone();
        return blocking(move || authentication::is_enabled_in_use(&data, true)).await.ok()?;
    }
    let status = fetch_database_status(*ListenAddresses::of(&context.config).metrics.first()?).await?;
    Some(status.is_auth_enabled)
}

/// Returns whether authentication is enabled in a snapshot, or `None` if the snapshot is damaged.
pub(super) async fn is_auth_enabled_in(path: PathBuf) -> Option<bool> {
    blocking(move || browse::is_auth_enabled(&file::open(&path).ok()?.database).ok()).await.ok()?
}

/// Checks whether a snapshot contains Kubernetes keys, using its manifest if possible. Returns false for a damaged
/// snapshot, because the restore itself reports the damage.
pub(super) async fn is_kubernetes_snapshot(path: PathBuf, manifest: Option<&Manifest>) -> Result<bool, AppError> {
    if let Some(known) = manifest.and_then(|manifest| manifest.kubernetes) {
        return Ok(known);
    }
    let search = move || browse::has_prefix(&file::open(&path).ok()?, kubernetes::REGISTRY_PREFIX.as_bytes()).ok();
    Ok(blocking(search).await?.unwrap_or(false))
}

/// Checks whether the running etcd contains Kubernetes keys. An undo uses this because its data would take too long to
/// assemble. Returns false if etcd does not respond.
pub(super) async fn serves_kubernetes(state: &ServerState) -> bool {
    let Ok(mut client) = state.context.etcd().await else { return false };
    client.own_keys_up_to(kubernetes::REGISTRY_PREFIX, 1).await.is_ok_and(|keys| keys.count > 0)
}
