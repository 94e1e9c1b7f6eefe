//! Records the result of verifying a local snapshot in its manifest, where `ls`, `latest` and retention read it.

use std::fs;
use std::path::Path;

use quorate_base::durable::{PathContext as _, WriteError};
use quorate_base::error::ErrorReport;
use quorate_base::text::string_enum::StringEnum as _;
use quorate_base::{clock, log_failure};
use quorate_boltdb::walk::CONTINUE;

use crate::list::SnapshotStatus;
use crate::manifest::{Manifest, VerificationResult, modified};
use crate::verify::{VerifiedSnapshot, VerifyError, VerifyOptions};
use crate::{list, verify};

/// Describes what [`write()`] recorded in the manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ManifestUpdate {
    /// Nothing was recorded. Either the error was not about the snapshot's contents, the file changed or disappeared
    /// during verification, its manifest is unreadable, or the snapshot is doubtful.
    Nothing,
    /// The result of the verification was recorded.
    Result,
    /// The result was recorded. The file was not the one that the manifest described, so the description was updated
    /// too.
    Replaced,
}

/// Records the verification result `found` in the manifest of the snapshot at `path`, and creates the manifest if it is
/// missing.
///
/// `before` is the file's metadata from the start of the verification. If the file has changed since then, nothing is
/// recorded.
pub fn write(
    path: &Path,
    before: &fs::Metadata,
    found: &Result<VerifiedSnapshot, VerifyError>,
) -> Result<ManifestUpdate, WriteError> {
    let (status, finding) = match found {
        Ok(_) => (SnapshotStatus::Good, None),
        Err(error) if error.is_intact_but_unopened() => (SnapshotStatus::Good, None),
        Err(error) if error.is_damage() => (SnapshotStatus::Corrupt, Some(error.to_string())),
        Err(_) => return Ok(ManifestUpdate::Nothing),
    };

    let Some(dir) = path.parent() else { return Ok(ManifestUpdate::Nothing) };
    let Some(name) = path.file_name() else { return Ok(ManifestUpdate::Nothing) };
    let on_disk = fs::metadata(path).on("stat", path)?;
    if (on_disk.len(), modified(&on_disk)) != (before.len(), modified(before)) {
        return Ok(ManifestUpdate::Nothing);
    }
    let Some(listed) = list::one(dir, name).filter(|listed| listed.status != SnapshotStatus::Unreadable) else {
        return Ok(ManifestUpdate::Nothing);
    };

    let mut manifest: Manifest = listed.manifest_or_minimal();
    if manifest.is_doubtful() && found.as_ref().ok().is_none_or(|verified| verified.sha256 == manifest.sha256) {
        return Ok(ManifestUpdate::Nothing);
    }
    manifest.verification = Some(VerificationResult {
        status: status.keyword().into(),
        at: clock::rfc3339(clock::now()),
        size: on_disk.len(),
        modified: modified(&on_disk),
        finding,
    });

    let mut written = ManifestUpdate::Result;
    if let Ok(verified) = found
        && verified.sha256 != manifest.sha256
    {
        if listed.manifest.as_ref().is_some_and(|manifest| !manifest.sha256.is_empty()) {
            written = ManifestUpdate::Replaced;
        }

        let inspection = &verified.inspection;
        manifest.revision = inspection.revision;
        manifest.keys = inspection.keys;
        manifest.total_keys = inspection.total_pairs;
        manifest.size = verified.stored_size;
        manifest.database_size = verified.database_size;
        manifest.hash_kv = inspection.hash_kv;
        manifest.sha256.clone_from(&verified.sha256);
        manifest.compression = verified.packing.word().into();
        manifest.encryption = verified.is_encrypted.then(Default::default);
        manifest.signature = None;
        // The database contains only the cluster version, so the exact version of etcd is unknown.
        manifest.etcd_version = String::new();
    }

    manifest.write(dir)?;
    Ok(written)
}

/// Verifies a snapshot file after a read error, and records the result if the file is corrupt.
///
/// The error alone is not proof, because it may have come from the destination disk of a copy. A file outside
/// `snapshot_dir` is recorded only if it already has a manifest. A failure to record is only logged, because it must
/// not hide the original error.
pub fn record_if_corrupt(path: &Path, snapshot_dir: &Path) {
    let Ok(before) = fs::metadata(path) else { return };
    let Some(listed) = list::at(path) else { return };
    let has_place = listed.manifest.is_some() || path.parent() == Some(snapshot_dir);
    if !has_place || listed.status == SnapshotStatus::Corrupt {
        return;
    }
    // A raw copy of a database has no hash and is not corrupt for that reason, but a snapshot that quorate saved must
    // have a hash.
    let skip_hash = listed.manifest.is_none_or(|manifest| manifest.reason.is_empty());
    let verified = verify::verify(path, VerifyOptions { skip_hash }, &mut |_, _| CONTINUE);
    if !verified.as_ref().is_err_and(VerifyError::is_damage) {
        return;
    }
    let location = path.display().to_string();
    match write(path, &before, &verified) {
        Ok(ManifestUpdate::Nothing) => {}
        Ok(ManifestUpdate::Result | ManifestUpdate::Replaced) => log_marked_corrupt(&location),
        Err(error) => {
            log_failure!(warn, ErrorReport::of(&error), location, "cannot record that the snapshot is corrupt");
        }
    }
}

/// Records the snapshot at `path` as corrupt because of a `finding` that a verification does not make. A snapshot
/// without a manifest is left alone, and a failure is only logged.
pub(crate) fn record_finding(path: &Path, finding: String) {
    let Ok(on_disk) = fs::metadata(path) else { return };
    let Some(dir) = path.parent() else { return };
    let Some(mut manifest) = list::at(path).and_then(|listed| listed.manifest) else { return };
    manifest.verification = Some(VerificationResult {
        status: SnapshotStatus::Corrupt.keyword().into(),
        at: clock::rfc3339(clock::now()),
        size: on_disk.len(),
        modified: modified(&on_disk),
        finding: Some(finding),
    });
    let location = path.display().to_string();
    if let Err(error) = manifest.write(dir) {
        log_failure!(warn, ErrorReport::of(&error), location, "cannot record that the snapshot is corrupt");
    } else {
        log_marked_corrupt(&location);
    }
}

/// Logs that the snapshot at `location` has been recorded as corrupt.
pub(super) fn log_marked_corrupt(location: &str) {
    tracing::warn!(
        event = "snapshot-marked-corrupt",
        location,
        "verification failed, so the snapshot is now marked as corrupt"
    );
}
