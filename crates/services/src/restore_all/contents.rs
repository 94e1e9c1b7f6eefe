//! Reads the facts about the backup and the current data that the plan of a restore shows.

use quorate_api::restore_all::RestoreRequest;
use quorate_base::error::AppError;
use quorate_base::job::{JobControl, blocking};
use quorate_etcd::settings::ListenAddresses;
use quorate_plan::restore::hazards::{BackupReview, RestoreTarget};
use quorate_plan::restore::loss::RestoreLoss;
use quorate_recovery::build::DroppedLeases;
use quorate_recovery::review::{self, ReviewedBackup, StoredValues};
use quorate_recovery::{authentication, revision};
use quorate_snapshot::file;
use quorate_snapshot::inspect::summary::DatabaseSummary;
use quorate_snapshot::provenance::Provenance;
use quorate_snapshot::verify::{self, VerifyOptions};

use crate::etcd_health::fetch_database_status;
use crate::restore_all::search;
use crate::restore_all::source::RestoreSource;
use crate::state::ServerState;

/// Collects the facts for the warnings about the backup. An undo returns to this cluster's own data on purpose, so only
/// its contents can cause a warning.
pub(super) async fn review(
    state: &ServerState,
    request: &RestoreRequest,
    source: &RestoreSource,
) -> Result<BackupReview, AppError> {
    let is_undo = request.undo.is_some();
    let no_provenance = Provenance::default();
    let backup = ReviewedBackup {
        config: &state.context.config,
        target: RestoreTarget::Cluster,
        locator: &search::locator(state, request)?,
        provenance: if is_undo { &no_provenance } else { &source.provenance },
        cas: None,
        is_unused: None,
        asks_servers: !is_undo,
        had_auth: serves_with_auth(state).await,
    };

    let path = source.backup.path.clone();
    let read = move || StoredValues::read(&file::open(&path).ok()?).ok();
    let values = async { if is_undo { None } else { blocking(read).await.ok()? } };
    Ok(Box::pin(review::review(&backup, values)).await)
}

/// Returns what this server's data loses by the restore, or `None` for an undo.
pub(super) async fn loss(
    state: &ServerState,
    request: &RestoreRequest,
    source: &RestoreSource,
) -> Result<Option<RestoreLoss>, AppError> {
    let Some(origin) = source.describe() else { return Ok(None) };
    let data = state.context.data.clone();
    let path = source.backup.path.clone();
    let keeps_leases = request.keep_leases;

    let compare = move || revision::loss_by(&data, &origin, file::open(&path).ok().as_ref(), keeps_leases);
    Ok(Some(blocking(compare).await?))
}

/// Returns whether authentication is enabled on this server, or `None` if that cannot be determined.
async fn serves_with_auth(state: &ServerState) -> Option<bool> {
    let context = &state.context;
    if context.binary.datastore.is_etcd() {
        // Read the file, which also works if etcd is not responding.
        let data = context.data.clone();
        return blocking(move || authentication::is_enabled_in_use(&data, true)).await.ok()?;
    }
    let status = fetch_database_status(*ListenAddresses::of(&context.config).metrics.first()?).await?;
    Some(status.is_auth_enabled)
}

/// Verifies the backup, and returns its summary and its leases. This blocks.
pub(super) fn inspect(
    RestoreSource { backup, verified: kept, .. }: &RestoreSource,
    demands: VerifyOptions,
    job: &JobControl,
) -> Result<(DatabaseSummary, DroppedLeases), AppError> {
    if let Some(open) = &backup.open {
        return Ok((open.verified.inspection.clone(), DroppedLeases::find(&open.file, job)?));
    }
    let file = file::open(&backup.path)?;
    let verified = verify::verify_open(&file, backup.source.hashes(), demands, &mut |done, all| {
        job.report("verifying the snapshot", done, all);
        job.flow()
    })?;
    if file.trailer.is_some() {
        kept.get_or_init(|| verified.clone());
    }
    Ok((verified.inspection, DroppedLeases::find(&file, job)?))
}
