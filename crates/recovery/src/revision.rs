//! Determines the newest revision that clients may have seen, and bumps the revision of a stopped etcd.

use quorate_base::datadir::DataDir;
use quorate_base::durable::DirError;
use quorate_base::error::AppError;
use quorate_boltdb::database::BoltDatabase;
use quorate_boltdb::edit::{BoltEditor, EditError};
use quorate_boltdb::keyspace;
use quorate_boltdb::last_changes::{HistoryMatch, LastChanges};
use quorate_etcd::data_state::{entries_after_index, writes_after_index};
use quorate_plan::restore::loss::RestoreLoss;
use quorate_snapshot::file::SnapshotFile;
use quorate_snapshot::inspect::meta_bucket::MetaBucket;
use quorate_snapshot::provenance::BackupOrigin;
use quorate_snapshot::verify::VerifyError;
use quorate_sql::datastore;

use crate::build;
use crate::build::BuildError;
use crate::gate::GateError;
use crate::journal::fault_point;

/// The number of attempts to read the data in use, because a running server may overwrite pages while they are read.
const MAX_READ_ATTEMPTS: usize = 10;

/// Returns the newest revision that this server's clients may have seen, according to the database in use and the
/// cluster record. Returns 0 if neither can be read.
///
/// Newer revisions may exist, but a bump skips far more than that difference.
pub fn revision_in_use(data: &DataDir) -> i64 {
    let recorded = quorate_etcd::cluster::record_file::load(data).ok().flatten().map_or(0, |record| record.revision);
    database_revision(data).max(recorded)
}

/// Returns what is lost if the backup `origin` replaces the data in use. `file` is the backup, if it could be opened.
/// This blocks.
#[must_use]
pub fn loss_by(data: &DataDir, origin: &BackupOrigin, file: Option<&SnapshotFile>, keeps_leases: bool) -> RestoreLoss {
    let record = crate::record_in_use::load(data).ok().flatten().unwrap_or_default();
    let loss = origin.loss(&record.cluster_id, database_revision(data), keeps_leases);
    let (Some(revision), Some(_)) = (loss.after_revision, loss.revisions) else { return loss };

    // A clone has the same timeline, and so does a cluster whose rollback has not been noticed.
    match file.and_then(|file| compare_histories(data, file, revision)) {
        // Unlike a snapshot, the archive has been compared with the data while it was being recorded.
        Some(HistoryMatch::Compacted) if origin.moment.is_none() => loss.as_minimum(),
        Some(HistoryMatch::Same | HistoryMatch::Compacted) => loss,
        Some(HistoryMatch::Different) | None => RestoreLoss { after_revision: None, revisions: None, ..loss },
    }
}

/// Compares the data in use with `backup`, which ends at `revision`. Returns `None` if either cannot be read.
fn compare_histories(data: &DataDir, backup: &SnapshotFile, revision: i64) -> Option<HistoryMatch> {
    let backed_up = LastChanges::read(&backup.database, revision).ok()?;

    let read_in_use = || {
        if data.datastore().is_some_and(|found| !found.is_etcd()) {
            return datastore::sqlite_last_changes(&data.open_member().ok()??, revision);
        }
        LastChanges::read(&data.bolt().ok()??, revision).ok()
    };
    (0..MAX_READ_ATTEMPTS).find_map(|_| read_in_use()).map(|in_use| in_use.compare(&backed_up))
}

/// Checks whether the WAL may have client writes that the database file lacks. etcd commits that file in batches, so a
/// crash can leave acknowledged writes in the WAL alone.
pub(crate) fn has_writes_only_in_wal(data: &DataDir) -> bool {
    if data.datastore().is_some_and(|found| !found.is_etcd()) {
        return false;
    }

    let count = || {
        let database = data.bolt().ok()??;
        let meta = BoltDatabase::open_newest(&database).and_then(|database| MetaBucket::read(&database)).ok()?;
        writes_after_index(&data.open_member().ok()??, meta.consistent_index).ok()?
    };
    count() != Some(0)
}

/// Returns the highest revision that the data of a stopped server can have once its WAL has been applied, or `None` if
/// the data cannot be read. This blocks.
#[must_use]
pub fn max_stored_revision(data: &DataDir) -> Option<i64> {
    let member = data.open_member().ok()??;
    if data.datastore().is_some_and(|found| !found.is_etcd()) {
        return datastore::sqlite_start_revision(&member);
    }

    // A compaction can remove the newest record, and etcd then continues from the revision of that compaction.
    let database = data.bolt().ok()??;
    let meta = BoltDatabase::open_newest(&database).and_then(|database| MetaBucket::read(&database)).ok()?;
    let applied = build::last_revision(&database).ok()?.max(meta.compact_revision().unwrap_or(0));

    // Each entry adds at most one revision.
    applied.checked_add_unsigned(entries_after_index(&member, meta.consistent_index).ok()??)
}

/// Returns the newest revision in the database file, or 0 if the file cannot be read.
#[must_use]
pub fn database_revision(data: &DataDir) -> i64 {
    if data.datastore().is_some_and(|found| !found.is_etcd()) {
        return data.open_member().ok().flatten().and_then(|member| datastore::sqlite_revision(&member)).unwrap_or(0);
    }
    let Some(database) = data.bolt().ok().flatten() else { return 0 };
    (0..MAX_READ_ATTEMPTS).find_map(|_| build::last_revision(&database).ok()).unwrap_or(0)
}

/// Bumps the database of a stopped etcd to revision `target` in one transaction, and schedules a compaction at that
/// revision.
///
/// The database must already have reached `applied`, the revision at the end of the WAL. Otherwise etcd would apply the
/// remaining entries after the bump. They would get different revisions from those that clients have seen, and their
/// comparisons could have different results.
pub(super) fn bump_etcd_in_place(data: &DataDir, applied: i64, target: i64) -> Result<(), AppError> {
    let path = data.etcd_bolt();
    let missing = || DirError::Missing(path.clone());
    let snap = data.open_member()?.ok_or_else(missing)?.open_dir("snap")?.ok_or_else(missing)?;
    let file = snap.open_for_update("db")?.ok_or_else(missing)?;

    let stored = build::last_revision(&file).map_err(|error| VerifyError::of(error, &path, None))?;
    if stored < applied {
        let found = stored.to_string();
        let expected = applied.to_string();
        return Err(GateError::Mismatch { what: "the stored revision", found, expected }.into());
    }

    fault_point("bump", "bump the revision of", &path)?;
    let mark = keyspace::revision_key(target).to_vec();
    let bump = || {
        let mut editor = BoltEditor::open(&file)?;
        editor.bucket(b"meta")?.insert(b"scheduledCompactRev".to_vec(), mark.clone());
        editor.append(b"key", [(mark.clone(), Vec::new())])?;
        editor.commit(&path)
    };
    bump().map_err(|error| match error {
        EditError::Read(error) => BuildError::Snapshot(VerifyError::of(error, &path, None)),
        EditError::Write(error) => BuildError::Write(error),
    })?;
    Ok(())
}
