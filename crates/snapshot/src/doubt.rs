//! Applies the marks on wrong members to snapshots. `quorate_plan::doubt` decides what a mark covers.
//!
//! The signed record of a mark decides what a catalog may choose. A doubtful snapshot is also *flagged* in its
//! verification result, where listings, retention and earlier versions of quorate read it as corrupt. The archive's own
//! local bases are never flagged, because an unusable base is deleted.

use std::path::Path;

use quorate_base::clock;
use quorate_base::durable::WriteError;
use quorate_base::error::AppError;
use quorate_base::text::escape_control;
use quorate_plan::doubt::DoubtMark;

use crate::list::{self, ListedSnapshot, SnapshotStatus};
use crate::manifest::{DOUBTFUL_STATUS, Manifest, VerificationResult};
use crate::store::s3::cache::VerificationRecord;
use crate::store::s3::store::S3Store;
use crate::store::s3::{index, listing};

/// Returns the mark that makes a snapshot doubtful, if there is one.
#[must_use]
pub fn mark_for<'a>(marks: &'a [DoubtMark], listed: &ListedSnapshot) -> Option<&'a DoubtMark> {
    let manifest = listed.manifest.as_ref()?;
    marks.iter().find(|mark| {
        mark.is_about(&manifest.cluster_id, &manifest.member_id)
            && mark.covers_snapshot(manifest.revision, listed.created.saturating_mul(1000))
    })
}

/// Flags `listed` in memory if a mark covers it. Returns true if it had not been flagged yet.
pub(crate) fn flag(marks: &[DoubtMark], listed: &mut ListedSnapshot) -> bool {
    let Some(mark) = mark_for(marks, listed) else { return false };
    let Some(manifest) = listed.manifest.as_mut().filter(|manifest| !manifest.is_doubtful()) else { return false };

    manifest.verification = Some(VerificationResult {
        status: DOUBTFUL_STATUS.into(),
        at: clock::rfc3339(clock::now()),
        size: listed.size,
        modified: manifest.verification.as_ref().map_or(0, |earlier| earlier.modified),
        finding: Some(format!("it was taken from {}, whose data differed from the other members' data", mark.node)),
    });
    listed.status = SnapshotStatus::Corrupt;
    true
}

/// Returns the warning for an operator who has named the snapshot with this manifest, if it is flagged.
#[must_use]
pub fn warning(manifest: &Manifest) -> Option<String> {
    manifest.is_doubtful().then(|| {
        escape_control(&format!(
            "{} may have wrong data, because it was taken from {}, whose data was found to differ from the other \
             members' data",
            manifest.name, manifest.node
        ))
    })
}

/// Flags the doubtful snapshots in the snapshot directory `dir`. This blocks.
pub fn flag_local(dir: &Path, marks: &[DoubtMark]) -> Result<(), WriteError> {
    for listed in list::list(dir)?.iter().filter(|listed| mark_for(marks, listed).is_some()) {
        flag_file(&dir.join(&listed.name), marks)?;
    }
    Ok(())
}

/// Flags the snapshot at `path` if it is doubtful, and returns its manifest. This blocks.
pub fn flag_file(path: &Path, marks: &[DoubtMark]) -> Result<Option<Manifest>, WriteError> {
    let Some((dir, mut listed)) = path.parent().zip(list::at(path)) else { return Ok(None) };
    if flag(marks, &mut listed) {
        listed.manifest_or_minimal().write(dir)?;
        log_flagged(&path.display().to_string());
    }
    Ok(listed.manifest)
}

/// Flags the doubtful snapshots in one folder of a bucket.
pub(crate) async fn flag_in_folder(store: &S3Store, marks: &[DoubtMark]) -> Result<(), AppError> {
    let all = listing::list(&store.bucket, store.cache.as_deref()).await?;

    let mut found = Vec::new();
    for mut one in all.iter().cloned() {
        if flag(marks, &mut one.listed)
            && let Some(verification) = one.listed.manifest_or_minimal().verification
        {
            found.push(VerificationRecord { name: one.listed.name, version: one.object.version(), verification });
        }
    }

    // The local cache may have a flag whose upload has failed, so write the index whenever anything is flagged.
    if !found.is_empty() || all.iter().any(|one| one.listed.is_doubtful()) {
        let is_there = |name: &str| all.iter().any(|one| one.listed.name == name);
        index::record(&store.bucket, store.cache.as_deref(), &found, is_there).await?;
    }
    for one in &found {
        log_flagged(&store.bucket.url(&store.bucket.key(&one.name)));
    }
    Ok(())
}

fn log_flagged(location: &str) {
    tracing::warn!(
        event = "snapshot-marked-corrupt",
        location,
        "the snapshot's member had wrong data, so the snapshot is now marked as doubtful"
    );
}
