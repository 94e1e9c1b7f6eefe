//! Reads the facts about the backup and the current data that the plan of a restore shows.

use quorate_base::error::AppError;
use quorate_base::job::{JobControl, blocking};
use quorate_etcd::settings::ListenAddresses;
use quorate_recovery::authentication;
use quorate_recovery::build::DroppedLeases;
use quorate_snapshot::file;
use quorate_snapshot::inspect::summary::DatabaseSummary;
use quorate_snapshot::verify::{self, VerifyOptions};

use crate::etcd_health::fetch_database_status;
use crate::restore_all::source::RestoreSource;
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
