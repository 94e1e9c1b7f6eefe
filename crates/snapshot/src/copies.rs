//! Recognizes snapshots that were copied without their modification time, so that they count as good again.
//!
//! A listing only compares the size and the time of a file, and calls it `changed` if either differs. This module
//! compares the SHA-256, and records the new time if the contents are the same. It never marks a snapshot as corrupt.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_base::clock;

use crate::list::{self, ListedSnapshot, SnapshotStatus};
use crate::manifest::{self, Manifest};
use crate::trailer::file_sha256;

/// For how long a listing starts to check further files. The next listing continues with the rest.
pub const LISTING_TIMEOUT: Duration = Duration::from_secs(2);
/// For how long a server that has just started keeps starting to check further files.
pub const UPKEEP_TIMEOUT: Duration = Duration::from_secs(120);

/// The modification time of each file that has other contents than its manifest says, so that it is only read once.
static ALTERED: Mutex<BTreeMap<PathBuf, i128>> = Mutex::new(BTreeMap::new());

/// Checks the changed snapshots in `dir`, newest first, and starts no further check after `limit`. This blocks.
pub fn recognize_all(dir: &Path, limit: Duration) {
    recognize_listed(dir, &mut list::list(dir).unwrap_or_default(), limit);
}

/// Like [`recognize_all`], but for an existing listing of `dir`, which it updates.
pub fn recognize_listed(dir: &Path, all: &mut [ListedSnapshot], limit: Duration) {
    let begun = clock::monotonic();
    for listed in all.iter_mut().rev().take_while(|_| begun.elapsed() < limit) {
        recognize(dir, listed);
    }
}

/// Makes `listed` good again if it is an exact copy of a good snapshot. This blocks.
pub fn recognize(dir: &Path, listed: &mut ListedSnapshot) {
    if listed.status == SnapshotStatus::Changed
        && let Some(manifest) = record_if_identical(dir, listed)
    {
        listed.status = SnapshotStatus::Good;
        listed.manifest = Some(manifest);
    }
}

fn record_if_identical(dir: &Path, listed: &ListedSnapshot) -> Option<Manifest> {
    let known = listed.manifest.as_ref()?;
    let verification = known.verification.as_ref()?;
    if verification.outcome() != SnapshotStatus::Good || verification.size != listed.size || known.sha256.is_empty() {
        return None;
    }

    let path = dir.join(&listed.name);
    let modified = manifest::modified(&fs::metadata(&path).ok()?);
    if ALTERED.lock().get(&path) == Some(&modified) {
        return None;
    }
    if file_sha256(&path).ok()? != known.sha256 {
        ALTERED.lock().insert(path, modified);
        return None;
    }

    // Read the manifest again, because the snapshot may have been held or verified in the meantime.
    let mut current = list::at(&path)?.manifest.filter(|current| current.verification == known.verification)?;
    current.verification.as_mut()?.modified = modified;
    // In a read-only directory, the result still holds for this listing.
    let _ = current.write(dir);
    Some(current)
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::digest;

    use super::*;
    use crate::manifest::VerificationResult;

    const SECOND: i128 = 1_000_000_000;

    #[test]
    fn only_an_exact_copy_of_a_good_snapshot_stays_good() {
        use SnapshotStatus::{Changed, Good};

        for (what, status, contents, verified_time, listed, recognized) in [
            ("unchanged", "good", "data", 5 * SECOND, Good, Good),
            ("unpacked by tar", "good", "data", 5 * SECOND + 7, Good, Good),
            ("copied", "good", "data", SECOND, Changed, Good),
            ("overwritten", "good", "evil", SECOND, Changed, Changed),
            ("truncated", "good", "dat", 5 * SECOND, Changed, Changed),
            ("found to be corrupt", "corrupt", "data", SECOND, Changed, Changed),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("snapshot-node-1700000000");
            fs::write(&path, contents).unwrap();
            fs::File::open(&path).unwrap().set_modified(std::time::UNIX_EPOCH + Duration::from_secs(5)).unwrap();

            let verification = VerificationResult {
                status: status.into(),
                size: 4,
                modified: verified_time,
                ..VerificationResult::default()
            };
            let manifest = Manifest {
                name: "snapshot-node-1700000000".into(),
                sha256: hex::encode(digest::digest(&digest::SHA256, b"data")),
                verification: Some(verification),
                ..Manifest::default()
            };
            manifest.write(dir.path()).unwrap();

            assert_eq!(list::at(&path).unwrap().status, listed, "{what}");
            recognize_all(dir.path(), UPKEEP_TIMEOUT);
            assert_eq!(list::at(&path).unwrap().status, recognized, "{what}");
        }
    }
}
