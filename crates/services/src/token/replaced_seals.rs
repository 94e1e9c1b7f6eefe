//! Remembers that a rotation on this server has replaced the sealed CAs, until a snapshot has the new seal.
//!
//! The ID of the old seal is added to `server/rotation-snapshot.pending` before the rotation, so a crash cannot lose
//! it. A snapshot is due once the seal in etcd differs from a listed seal, which a failed rotation never causes.

use std::path::PathBuf;

use quorate_base::durable::{self, PRIVATE_FILE_MODE, WriteError};
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::log_failure;

use crate::token::service::TokenService;

/// Stands for the old seal if this server had not read it yet.
const UNKNOWN_SEAL: &str = "unknown";

/// The IDs of seals that a rotation has begun to replace.
#[derive(Clone, Debug)]
pub struct ReplacedSeals(Vec<String>);

fn path(service: &TokenService) -> PathBuf {
    service.context.data.server().join("rotation-snapshot.pending")
}

fn current_seal(service: &TokenService) -> Option<String> {
    service.seal.borrow().as_ref().map(|seal| seal.id())
}

async fn read(service: &TokenService) -> Vec<String> {
    let path = path(service);
    let text = blocking(move || std::fs::read_to_string(path).unwrap_or_default()).await.unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

async fn write(service: &TokenService, ids: Vec<String>) -> Result<(), AppError> {
    let path = path(service);
    let written = blocking(move || -> Result<(), WriteError> {
        if ids.is_empty() {
            return durable::remove_file(&path).map(drop);
        }
        durable::write_file(&path, (ids.join("\n") + "\n").as_bytes(), PRIVATE_FILE_MODE)
    });
    Ok(written.await??)
}

/// Records that the current seal is about to be replaced. The caller holds the token lock. A failure is only logged,
/// because a rotation may be urgent.
pub(super) async fn record(service: &TokenService) {
    let mut ids = read(service).await;
    let id = current_seal(service).unwrap_or_else(|| UNKNOWN_SEAL.to_owned());
    if !ids.contains(&id) {
        ids.push(id);
    }
    if let Err(failure) = write(service, ids).await {
        let report = failure.to_report();
        log_failure!(warn, report, "no snapshot will follow this rotation; take one with quorate etcd-snapshot save");
    }
}

impl ReplacedSeals {
    /// Returns the replaced seals if a snapshot is due. It waits for a rotation that is in progress.
    pub async fn if_snapshot_is_due(service: &TokenService) -> Option<Self> {
        let _turn = service.turn.lock().await;
        let current = current_seal(service)?;
        let mut ids = read(service).await;
        ids.retain(|id| *id != current);
        (!ids.is_empty()).then_some(Self(ids))
    }

    /// Forgets these seals, because a snapshot has a newer seal. Rotations that have begun since are kept.
    pub async fn forget(self, service: &TokenService) -> Result<(), AppError> {
        let _turn = service.turn.lock().await;
        let mut ids = read(service).await;
        ids.retain(|id| !self.0.contains(id));
        write(service, ids).await
    }
}
