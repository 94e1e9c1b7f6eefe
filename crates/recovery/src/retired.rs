//! Lists, marks and deletes retired data, which is a previous etcd data directory that quorate has moved aside.
//!
//! Each retired directory has a note that records why it was replaced ([`RetiredNote`]). It also has a marker if it
//! contains writes that the cluster lacks, and such a directory is never deleted automatically. The missing writes
//! depend on the data in use, so [`compare`] counts them again whenever that data belongs to a different cluster.
//! Directories from earlier versions of quorate have no note, but an undo can still return to them.
//!
//! Retired directories belong to etcd's user, and may be inside a directory that this user can modify. All operations,
//! including deletion, therefore use open directory handles instead of paths.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

pub use quorate_api::retired::{MissingWrites, RetiredData};
use quorate_base::datadir::{DataDir, SQLITE_FILE};
use quorate_base::durable::{DirError, DirHandle, PathContext as _};
use quorate_base::error::{AppError, diagnostic};
use quorate_base::raft::LogPosition;
use quorate_base::{datadir, durable, faults, shell};
use quorate_etcd::cluster::agreement_file;
use quorate_etcd::cluster::record_file;
use quorate_etcd::data_state::{log_end, log_end_of, writes_after};
use quorate_plan::agreement::DataDifference;
use quorate_plan::cluster_record::{ClusterRecord, ClusterRecordError};
use quorate_plan::restore::{self, RetiredReason, known_until, outdated};
use quorate_sql::datastore;
use serde::{Deserialize, Serialize};

use crate::build;
use crate::client_data::writes_after_backup;
use crate::workspace::{RecoveryDirs, RetiredHandle};

/// The file in a retired directory that holds its cluster record.
const RECORD_FILE: &str = "cluster.json";
const MAX_RECORD_BYTES: u64 = 1 << 20;
/// The file in a retired directory that counts the writes that the cluster lacks.
const MISSING_WRITES_FILE: &str = "missing-writes.json";
/// The file in a retired directory that records why it was replaced.
const NOTE_FILE: &str = "retired.json";

/// The contents of `retired.json`, which records why a directory was retired.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetiredNote {
    #[serde(default)]
    pub reason: Option<RetiredReason>,
    /// The ID of the restore of all servers that replaced the data.
    #[serde(default)]
    pub operation: Option<String>,
    /// The ID of the cluster against which [`MissingWrites`] were last counted, in hexadecimal.
    #[serde(default)]
    pub compared_with: Option<String>,
}

/// Marks the data in use as having `missing` writes, so that it is not deleted after it has been retired.
pub fn keep(dirs: &RecoveryDirs, missing: MissingWrites) -> Result<(), DirError> {
    let Some(dir) = dirs.dir.open_dir(&dirs.name)? else { return Ok(()) };
    write_missing(&dir, missing)
}

/// Marks the newest retired data as having `missing` writes, so that it is not deleted.
pub fn mark_newest(data: &DataDir, missing: MissingWrites) -> Result<(), DirError> {
    let Some((place, (newest, _))) = RecoveryDirs::of(data)?.zip(find(data, None)?) else { return Ok(()) };
    place.dir.open_dir(newest.path.file_name().unwrap_or_default())?.map_or(Ok(()), |dir| write_missing(&dir, missing))
}

/// Records why the data in `dir` has been, or is about to be, retired.
pub fn write_note(dir: &DirHandle, note: &RetiredNote) -> Result<(), DirError> {
    let text = serde_json::to_vec(note).unwrap_or_default();
    Ok(dir.write_file(NOTE_FILE, &text, durable::PRIVATE_FILE_MODE)?)
}

pub(super) fn read_note(dir: &DirHandle) -> Option<RetiredNote> {
    serde_json::from_slice(&dir.read(NOTE_FILE, MAX_RECORD_BYTES).ok()??).ok()
}

/// Removes the note and the missing-writes marker from retired data that is in use again.
pub fn unmark_data_in_use(data: &DataDir) -> Result<(), DirError> {
    let Some(place) = RecoveryDirs::of(data)? else { return Ok(()) };
    let Some(dir) = place.dir.open_dir(&place.name)? else { return Ok(()) };
    for name in [NOTE_FILE, MISSING_WRITES_FILE] {
        dir.remove_file(name)?;
    }
    Ok(())
}

/// Counts the missing writes of each retired directory that has not yet been compared with the current cluster. Call
/// this once etcd is healthy on the data in use.
///
/// Returns the path and count of each directory that has just been marked for the first time.
///
/// # Errors
/// If a file cannot be read or written. Existing markers are kept.
pub fn compare(data: &DataDir) -> Result<Vec<(PathBuf, MissingWrites)>, AppError> {
    let Some(present) = record_file::load(data)?.filter(ClusterRecord::was_healthy) else { return Ok(Vec::new()) };
    let own_end = log_end(data)?.map(|end| end.last);

    let mut found = Vec::new();
    for (dir, path) in retired_dirs(data) {
        for name in dir.names()? {
            let Some(held) = retired_dir(&dir, &name).map(|(_, held)| held) else { continue };
            let note = read_note(&held).unwrap_or_default();

            // If one incarnation of a cluster has diverged, the positions in its two logs cannot be compared. A member
            // that was ahead of the others had the same log, so the log cannot show its writes either.
            let difference =
                read_record(&held).ok().flatten().and_then(|old| agreement_file::difference_of(data, &old));
            let was_ahead = difference == Some(DataDifference::Ahead);
            let is_incomparable = was_ahead || note.reason == Some(RetiredReason::ClusterWentBack);
            if is_incomparable || note.compared_with.as_ref() == Some(&present.cluster_id) {
                continue;
            }

            // Leave the marker of damaged data unchanged.
            let Ok(member) = open_member_dir(&held) else { continue };
            let Ok(Some(end)) = log_end_of(&member) else { continue };

            let cluster_id = &end.identity.cluster_id;
            let life = present.lives.iter().rfind(|life| life.cluster_id == *cluster_id);
            // Each server records its own end of the log for a restore of all servers, but may get another server's
            // record when it rejoins. The operator has given up those writes either way.
            let epoch = read_record(&held).ok().flatten().map(|record| record.epoch);
            let is_rolled_back = note.reason == Some(RetiredReason::RestoreOfAll)
                && life.is_some_and(|life| Some(life.epoch) == epoch && life.ended_at > Some(LogPosition::default()));

            let counted = match (life.and_then(|life| life.restored), known_until(&present, own_end, cluster_id)) {
                _ if is_rolled_back => None,
                (_, Some(known)) => Some(writes_after(&member, known)?),
                // The comparison with the first incarnation that followed this data still holds.
                (Some(_), None) if note.compared_with.as_ref().is_some_and(|id| id != cluster_id) => None,
                (Some(restored), None) => match writes_after_backup(data, &member, restored) {
                    Ok(writes) => Some(writes),
                    Err(_) if last_revision(&member) > Some(restored.revision) => Some(Some(0)),
                    // Nothing can be read from this data now, so try again at the next start.
                    Err(_) => continue,
                },
                (None, None) => None,
            };

            if let Some(counted) = counted {
                let before = missing_writes(&held);
                match counted.map(|writes| MissingWrites { writes }) {
                    None => drop(held.remove_file(MISSING_WRITES_FILE)?),
                    now if now == before => {}
                    Some(now) => {
                        write_missing(&held, now)?;
                        found.extend(before.is_none().then(|| (path.join(&name), now)));
                    }
                }
            }

            write_note(&held, &RetiredNote { compared_with: Some(present.cluster_id.clone()), ..note })?;
        }
    }

    Ok(found)
}

/// Marks the data that an undo has replaced, if it has writes that the data of `present` lacks.
///
/// This must be done immediately. If the server later joins the cluster as a new member, it no longer has a record of
/// that incarnation.
pub fn mark_undone(held: &DirHandle, cluster_id: &str, present: &ClusterRecord) -> Result<(), DirError> {
    let Some(known) = known_until(present, None, cluster_id) else { return Ok(()) };
    let writes = writes_after(&open_member_dir(held)?, known)?;
    writes.map_or(Ok(()), |writes| write_missing(held, MissingWrites { writes }))
}

/// Opens the `member` directory of retired data. The retired directory may itself be a `member` directory.
pub(super) fn open_member_dir(held: &DirHandle) -> Result<DirHandle, DirError> {
    held.open_dir(DataDir::MEMBER_NAME)?.map_or_else(|| held.reopen(), Ok)
}

/// Returns the position of the last entry in the WAL of the retired directory `held`.
pub fn last_entry(held: &DirHandle) -> Result<Option<LogPosition>, DirError> {
    Ok(log_end_of(&open_member_dir(held)?)?.map(|end| end.last))
}

/// Writes the missing-writes marker into `dir`.
pub(super) fn write_missing(dir: &DirHandle, missing: MissingWrites) -> Result<(), DirError> {
    let text = serde_json::to_vec(&missing).unwrap_or_default();
    Ok(dir.write_file(MISSING_WRITES_FILE, &text, durable::PRIVATE_FILE_MODE)?)
}

/// Reads the missing-writes marker, and returns `None` only if it does not exist. A marker that cannot be read or
/// parsed still protects the data, with a count of 0.
fn missing_writes(dir: &DirHandle) -> Option<MissingWrites> {
    let contents = dir.read(MISSING_WRITES_FILE, MAX_RECORD_BYTES).transpose()?;
    let counted = contents.ok().and_then(|text| serde_json::from_slice(&text).ok());
    Some(counted.unwrap_or(MissingWrites { writes: 0 }))
}

/// Returns all retired directories, newest first. [`RetiredData::command`] gives the command that returns to each of
/// them.
#[must_use]
pub fn list(data: &DataDir) -> Vec<RetiredData> {
    let mut found: Vec<RetiredData> =
        retired_dirs(data).iter().flat_map(|(dir, path)| list_in_dir(dir, path)).collect();
    found.sort_by_key(|aside| std::cmp::Reverse(aside.second));

    for aside in found.iter_mut().filter(|aside| aside.missing.is_some()) {
        let is_undone = |(present, old): (ClusterRecord, ClusterRecord)| {
            present.lives.iter().rfind(|life| life.cluster_id == old.cluster_id).is_some_and(|life| life.is_undone)
        };
        aside.is_undone = aside.reason == Some(RetiredReason::Undo) || records_of(data, aside).is_some_and(is_undone);
    }

    let agreement = agreement_file::load(data);
    if agreement.split.is_some() || !agreement.abandoned_splits.is_empty() {
        for aside in &mut found {
            let is_disputed = |old: ClusterRecord| !agreement.disputed_members(&old.cluster_id).is_empty();
            aside.is_disputed = record_of(data, aside).is_some_and(is_disputed);
        }
    }

    // An undo can only rename within one directory. Retired data in another directory has to be restored from its
    // database instead.
    let swapped = RecoveryDirs::of(data).ok().flatten();
    for aside in found.iter_mut().filter(|aside| aside.revision.is_some()) {
        let name = aside.path.file_name().unwrap_or_default().to_string_lossy();
        let is_swapped = swapped
            .as_ref()
            .is_some_and(|place| aside.path.parent() == Some(place.path()) && name.starts_with(place.aside()));
        let bolt = aside.path.join(if name.starts_with("member-") { "snap/db" } else { "member/snap/db" });
        aside.undo = if is_swapped {
            format!("--undo-reset={name}")
        } else {
            format!("--cluster-reset --cluster-reset-restore-path={} --skip-hash-check", shell::quote_path(&bolt))
        };
    }
    found
}

/// Returns the cluster record that was retired with `old`.
fn record_of(data: &DataDir, old: &RetiredData) -> Option<ClusterRecord> {
    let (dir, _) = retired_dirs(data).into_iter().find(|(_, path)| old.path.parent() == Some(path))?;
    let (_, held) = retired_dir(&dir, old.path.file_name()?)?;
    read_record(&held).ok()?
}

/// Returns the cluster record of the data in use, and the record of `old`.
fn records_of(data: &DataDir, old: &RetiredData) -> Option<(ClusterRecord, ClusterRecord)> {
    Some((record_file::load(data).ok()??, record_of(data, old)?))
}

/// Returns the revision of `old` after which the data in use lacks its writes, if that is known.
#[must_use]
pub fn last_shared_revision(data: &DataDir, old: &RetiredData) -> Option<i64> {
    use RetiredReason::{LaterLife, Rejoin, Reset, Restore, RestoreOfAll, Undo};

    // Any other data has parted from its own incarnation, whose end says nothing about that.
    if !matches!(old.reason?, Reset | Restore | RestoreOfAll | Undo | Rejoin | LaterLife) {
        return None;
    }

    let (present, old) = records_of(data, old)?;
    restore::last_shared_revision(&present, &old)
}

/// Checks whether an etcd data directory or `member` directory has no database, which makes it useless for an undo.
///
/// Something unexpected in place of the database counts as a database, so that opening it later fails with an error.
fn lacks_database(dir: &DirHandle) -> bool {
    let below = |dir: &DirHandle, name: &str| match dir.stat(name) {
        Ok(None) => Some(None),
        Ok(Some(found)) if found.is_dir() => dir.open_dir(name).ok().flatten().map(Some),
        _ => None,
    };
    let Some(member) = below(dir, "member") else { return false };
    let member = member.as_ref().unwrap_or(dir);
    if datadir::datastore_of(member).is_ok_and(|found| found.is_some_and(|found| !found.is_etcd())) {
        return matches!(member.stat(SQLITE_FILE), Ok(None));
    }
    match below(member, "snap") {
        Some(Some(snap)) => matches!(snap.stat("db"), Ok(None)),
        Some(None) => true,
        None => false,
    }
}

/// Checks whether the data in use has a database.
#[must_use]
pub fn is_in_use(data: &DataDir) -> bool {
    data.open_member().ok().flatten().is_some_and(|member| !lacks_database(&member))
}

/// Opens the directories that can contain retired data. These are `db` and, if only `member` is swapped, the directory
/// that contains `member`.
fn retired_dirs(data: &DataDir) -> Vec<(DirHandle, PathBuf)> {
    let inside = RecoveryDirs::of(data).ok().flatten().filter(|place| place.is_inside);
    let inside = inside.map(|place| (place.path().to_path_buf(), place.dir)).map(|(path, dir)| (dir, path));
    data.open_db().ok().flatten().map(|db| (db, data.db())).into_iter().chain(inside).collect()
}

/// Opens the entry `name` if it is a retired directory, and returns the timestamp in its name with the handle. Symbolic
/// links are ignored.
fn retired_dir(dir: &DirHandle, name: &OsStr) -> Option<(u64, DirHandle)> {
    let text = name.to_str()?;
    let second = text.strip_prefix("etcd-old-").or_else(|| text.strip_prefix("member-old-"))?.parse().ok()?;
    dir.stat(name).ok()?.filter(std::fs::Metadata::is_dir)?;
    Some((second, dir.open_dir(name).ok()??))
}

/// Returns the last revision in the etcd database of a `member` directory, if it can be read.
#[must_use]
pub fn last_revision(member: &DirHandle) -> Option<i64> {
    let in_bolt = || build::last_revision(&datadir::database_name(member).ok()??).ok();
    in_bolt().or_else(|| datastore::sqlite_revision(member))
}

fn list_in_dir(dir: &DirHandle, path: &Path) -> Vec<RetiredData> {
    let names = dir.names().unwrap_or_default();
    let aside = |name: &OsString| {
        let (second, held) = retired_dir(dir, name)?;
        let member = open_member_dir(&held).ok();
        let revision = member.as_ref().and_then(last_revision);
        let RetiredNote { reason, operation, .. } = read_note(&held).unwrap_or_default();
        Some(RetiredData {
            path: path.join(name),
            second,
            bytes: held.size(),
            missing: missing_writes(&held),
            is_undone: false,
            is_disputed: false,
            reason,
            operation,
            revision,
            undo: String::new(),
        })
    };
    names.iter().filter_map(aside).collect()
}

/// Returns the retired directory that `path` is, or is inside of.
#[must_use]
pub fn named(data: &DataDir, path: &Path) -> Option<PathBuf> {
    let place = RecoveryDirs::of(data).ok()??;
    let path = std::path::absolute(path).ok()?;
    let is_retired = |dir: &&Path| {
        dir.parent() == Some(place.path())
            && dir.file_name().is_some_and(|name| retired_dir(&place.dir, name).is_some())
    };
    path.ancestors().find(is_retired).map(Path::to_path_buf)
}

/// Returns a warning if `path` is in the retired data of a member that differed from other members, or in a copy of
/// that data. This blocks.
#[must_use]
pub fn wrong_data_warning(data: &DataDir, path: &Path) -> Option<String> {
    let resolved = std::fs::canonicalize(path).ok()?;
    let record_in = |dir: &Path| read_record(&DirHandle::open_untrusted(dir).ok()?).ok()?;
    // The longest path in such a directory is `member/snap/db`. The record in `server` is about the data in use.
    let record = resolved.ancestors().take(4).filter(|dir| !dir.ends_with("server")).find_map(record_in)?;

    let Some(difference) = agreement_file::difference_of(data, &record) else {
        return agreement_file::split_warning(data, &record, &format!("the data in {}", path.display()));
    };
    Some(format!("{} may have wrong data, because it is from a member that {}", path.display(), difference.clause()))
}

/// Finds the retired data for an undo, and returns its description and an open handle. Only directories next to the
/// data in use that have a database are considered.
///
/// `wanted` is the name of a directory, or the ID of the restore of all servers that replaced it. The default is the
/// newest directory.
pub fn find(data: &DataDir, wanted: Option<&str>) -> Result<Option<(RetiredData, RetiredHandle)>, DirError> {
    let Some(place) = RecoveryDirs::of(data)? else { return Ok(None) };
    let is_wanted = |aside: &RetiredData| {
        wanted.is_none_or(|wanted| {
            Path::new(wanted).file_name() == aside.path.file_name() || aside.operation.as_deref() == Some(wanted)
        })
    };
    let aside = list_in_dir(&place.dir, place.path())
        .into_iter()
        .filter(|aside| aside.path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(place.aside())));
    // Retired data without a database is useless.
    let holds = |aside: &RetiredData| {
        let name = aside.path.file_name().unwrap_or_default();
        place.dir.open_dir(name).ok().flatten().is_none_or(|dir| !lacks_database(&dir))
    };
    let Some(aside) = aside.filter(is_wanted).filter(holds).max_by_key(|aside| aside.second) else { return Ok(None) };
    let name = aside.path.file_name().unwrap_or_default();
    Ok(RetiredHandle::of(&place, name)?.map(|held| (aside, held)))
}

/// Deletes all but the newest `keep` retired directories, and returns those that it deleted. Directories with missing
/// writes are never deleted.
pub fn delete_oldest(data: &DataDir, keep: usize) -> Result<Vec<RetiredData>, DirError> {
    let dirs = retired_dirs(data);
    let found = dirs.iter().flat_map(|(dir, path)| {
        let aside = list_in_dir(dir, path);
        let may_go = aside.into_iter().filter(|aside| aside.missing.is_none());
        may_go.map(move |aside| (aside.second, (dir, aside)))
    });
    // Count directories without a database separately, so that they do not displace useful data.
    let is_full = |(dir, aside): &(&DirHandle, RetiredData)| {
        let name = aside.path.file_name().unwrap_or_default();
        dir.open_dir(name).ok().flatten().is_none_or(|aside| !lacks_database(&aside))
    };
    let (full, empty): (Vec<_>, Vec<_>) = found.partition(|(_, aside)| is_full(aside));
    let mut removed = Vec::new();
    for (dir, aside) in outdated(full, keep).into_iter().chain(outdated(empty, keep)) {
        faults::point("restore::rotate").on("remove", &aside.path)?;
        dir.remove_all(aside.path.file_name().unwrap_or_default())?;
        removed.push(aside);
    }
    Ok(removed)
}

#[derive(Debug, thiserror::Error)]
#[error("{} is not one of this server's old data directories; nothing was deleted", .0.display())]
struct UnknownOldData(PathBuf);

diagnostic!(UnknownOldData => Usage("use a name from the `old data` row of: quorate status --verbose"));

/// Checks whether `path` is the path or the name of `old`.
#[must_use]
pub fn is_named(old: &RetiredData, path: &Path) -> bool {
    // An empty path would match every directory.
    path.file_name().is_some() && old.path.ends_with(path)
}

/// Deletes the retired directories with the given paths or names, even if they have missing writes, and returns them.
/// The caller must check that no reset or restore is unfinished.
///
/// # Errors
/// Deletes nothing if one of the paths is not a retired directory.
pub fn delete(data: &DataDir, wanted: &[PathBuf]) -> Result<Vec<RetiredData>, AppError> {
    let dirs = retired_dirs(data);
    let mut found: Vec<(&DirHandle, RetiredData)> =
        dirs.iter().flat_map(|(dir, path)| list_in_dir(dir, path).into_iter().map(move |old| (dir, old))).collect();
    if let Some(unknown) = wanted.iter().find(|path| !found.iter().any(|(_, old)| is_named(old, path))) {
        return Err(UnknownOldData(unknown.clone()).into());
    }
    found.retain(|(_, old)| wanted.iter().any(|path| is_named(old, path)));
    for (dir, old) in &found {
        dir.remove_all(old.path.file_name().unwrap_or_default())?;
    }
    Ok(found.into_iter().map(|(_, old)| old).collect())
}

/// Writes the cluster record into the retired directory `dir`.
pub fn write_record(dir: &DirHandle, record: &ClusterRecord) -> Result<(), DirError> {
    Ok(dir.write_file(RECORD_FILE, &record.to_json(), durable::PRIVATE_FILE_MODE)?)
}

/// Reads the cluster record in the retired directory `dir`. Returns `None` if it is missing or malformed, but fails if
/// a newer version of quorate wrote it.
pub fn read_record(dir: &DirHandle) -> Result<Option<ClusterRecord>, DirError> {
    match dir.read(RECORD_FILE, MAX_RECORD_BYTES)?.map(|text| ClusterRecord::parse(&text)) {
        // A record from a newer version may contain restrictions that a start must respect, so it cannot be ignored.
        Some(Err(error @ ClusterRecordError::NewerVersion { .. })) => {
            Err(std::io::Error::other(error)).on("read", &dir.path().join(RECORD_FILE))?
        }
        found => Ok(found.and_then(Result::ok)),
    }
}

/// Removes the cluster record from retired data that is about to be used again.
pub fn remove_record(dir: &DirHandle) -> Result<(), DirError> {
    Ok(dir.remove_file(RECORD_FILE).map(drop)?)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn unreadable_marker_protects_retired_data() {
        let root = tempfile::tempdir().unwrap();
        let data = DataDir::new(root.path());
        data.prepare_for_lock().unwrap();
        data.prepare().unwrap();
        let [unmarked, malformed, oversized, not_a_file] = [1, 2, 3, 4].map(|second| {
            let dir = data.db().join(format!("etcd-old-{second}"));
            fs::create_dir_all(dir.join("member/snap")).unwrap();
            fs::write(dir.join("member/snap/db"), "data").unwrap();
            dir
        });
        fs::write(malformed.join(MISSING_WRITES_FILE), "{").unwrap();
        // Unlike a marker without read permission, these two are also unreadable if the test runs as root.
        fs::File::create(oversized.join(MISSING_WRITES_FILE)).unwrap().set_len(MAX_RECORD_BYTES + 1).unwrap();
        fs::create_dir(not_a_file.join(MISSING_WRITES_FILE)).unwrap();

        let deleted: Vec<PathBuf> = delete_oldest(&data, 0).unwrap().into_iter().map(|retired| retired.path).collect();

        assert_eq!(deleted, [unmarked]);
        let kept: Vec<_> = list(&data).into_iter().map(|retired| (retired.path, retired.missing)).collect();
        assert_eq!(kept, [not_a_file, oversized, malformed].map(|path| (path, Some(MissingWrites { writes: 0 }))));
    }
}
