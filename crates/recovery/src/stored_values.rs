//! Reads the values that quorate has stored under its own keys in a snapshot.

use quorate_base::error::{AppError, system_error};
use quorate_base::job::blocking;
use quorate_pki::bootstrap::{BootstrapRecord, MAX_RECORD_BYTES};
use quorate_pki::seal::SealedCaBundle;
use quorate_snapshot::browse;
use quorate_snapshot::file::SnapshotFile;

/// Returns the sealed CAs that are stored in the snapshot's keys, most recently written first.
pub(crate) async fn seals_in(snapshot: &SnapshotFile) -> Result<Vec<SealedCaBundle>, AppError> {
    let values = quorate_values(snapshot, quorate_pki::bootstrap::BOOTSTRAP_KEY_PREFIX).await?;
    Ok(values.iter().filter_map(|value| BootstrapRecord::seal_in(value)).collect())
}

/// Returns the values that quorate has stored in the snapshot under `prefix`. The list is empty if the snapshot is
/// corrupt, because building the data reports that later.
pub(super) async fn quorate_values(snapshot: &SnapshotFile, prefix: &'static str) -> Result<Vec<Vec<u8>>, AppError> {
    let file = SnapshotFile {
        path: snapshot.path.clone(),
        database: snapshot.database.try_clone().map_err(system_error("read the snapshot"))?,
        ..*snapshot
    };
    Ok(blocking(move || browse::values_below(&file, prefix, MAX_RECORD_BYTES)).await?.unwrap_or_default())
}
