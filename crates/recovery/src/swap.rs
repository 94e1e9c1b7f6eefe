//! Swaps new data into place using only renames, and then commits the swap or rolls it back. If the process is
//! interrupted, `resume` finishes or rolls back the operation at the next start.
//!
//! Normally `db/etcd` is renamed. If that is a mount point or a symbolic link, the `member` directory inside it is
//! renamed instead. The new data is then built there too, so that it stays on the same disk.

use std::fs;
use std::path::PathBuf;

use quorate_base::datadir::{DataDir, DataDirError};
use quorate_base::durable::{DirError, PRIVATE_FILE_MODE, PathContext as _, WriteError};
use quorate_base::error::{AppError, ErrorReport, diagnostic};
use quorate_base::{clock, durable, faults, log_failure, shell};
use quorate_etcd::cluster::record_file::RecordWriteError;
use quorate_etcd::data_state::log_end;
use quorate_plan::restore::{
    InterruptedSwap, InterruptionAction, JournalPhase, RetiredReason, SwapRecovery, on_interruption, recover,
};

use crate::journal::{JournalUnreadable, OperationKind, RecoveryJournal, fault_point};
use crate::retired::RetiredNote;
use crate::workspace::{RecoveryDirs, StagedLocation, SwappedDirs};
use crate::{retired, undone, workspace};

/// The action that error messages name for a step of the swap.
const SWAP_ACTION: &str = "swap the data at";

/// An error that occurs while swapping, committing or rolling back.
#[derive(Debug, thiserror::Error)]
pub enum SwapError {
    #[error(transparent)]
    Write(#[from] WriteError),
    /// A file or directory is missing, has been replaced, or is unsafe to use.
    #[error(transparent)]
    Held(#[from] DirError),
    /// The working directory cannot be created.
    #[error(transparent)]
    Place(#[from] DataDirError),
    #[error(transparent)]
    Journal(#[from] JournalUnreadable),
    /// The cluster record cannot be written.
    #[error(transparent)]
    Record(#[from] RecordWriteError),
    /// A rollback found both the staged data and unexpected data in the place of the data in use.
    #[error("{} exists, but did not exist when the {act} was interrupted", path.display())]
    PathInTheWay { path: PathBuf, act: &'static str },
}

diagnostic! { SwapError [Write, Held, Journal, Record, Place] {
    Self::PathInTheWay { path, .. } => PathInTheWay(
        "move {} aside, then start the server again",
        shell::quote_path(path)
    ),
}}

/// Moves the data in use aside, and renames the new data into its place. The journal must already have been written. It
/// is safe to call this again.
///
/// # Errors
/// If a rename fails. `roll_back` then undoes any earlier rename.
pub fn swap_in(data: &DataDir, journal: &RecoveryJournal) -> Result<(), SwapError> {
    let held = SwappedDirs::of(data, journal)?;
    // Open this before any rename, so that etcd's user cannot redirect the path.
    let staged = held.staged()?;
    let found = inspect(journal, &held)?;
    if !found.is_staged && found.has_current && found.had_old == found.old_is_aside {
        // The swap has already been done. The caller checks that the right data is in place.
        return Ok(());
    }
    let StagedLocation { parent, name } = staged.ok_or_else(|| DirError::Replaced(journal.staged.clone()))?;
    if let Some(old) = &held.old
        && !found.old_is_aside
    {
        fault_point("old_aside", SWAP_ACTION, &journal.current)?;
        held.place.rename(&held.current, &held.place, old)?;
    }
    fault_point("new_in_place", SWAP_ACTION, &journal.current)?;
    parent.rename(name, &held.place, &held.current)?;
    fault_point("exchanged", SWAP_ACTION, &journal.current)?;
    Ok(())
}

/// Determines how far the swap has got, by checking which directories exist.
fn inspect(journal: &RecoveryJournal, held: &SwappedDirs) -> Result<InterruptedSwap, DirError> {
    // If etcd's user has replaced a directory on the path, the staged data is no longer there.
    let is_staged = match held.staged() {
        Ok(Some(StagedLocation { parent, name })) => parent.stat(name)?.is_some(),
        Err(DirError::System(error)) => return Err(error.into()),
        Ok(None) | Err(_) => false,
    };
    Ok(InterruptedSwap {
        phase: journal.phase,
        had_old: journal.old.is_some(),
        old_is_aside: held.old.as_ref().map_or(Ok(false), |old| held.has(old))?,
        is_staged,
        has_current: held.has(&held.current)?,
    })
}

/// Puts the previous data back, no matter how far the swap has got. It is safe to call this again.
fn swap_back(data: &DataDir, journal: &RecoveryJournal) -> Result<SwapRecovery, SwapError> {
    let held = SwappedDirs::of(data, journal)?;
    let found = inspect(journal, &held)?;
    let recovery = recover(found);

    if recovery == SwapRecovery::Back {
        if found.has_current {
            if found.is_staged {
                return Err(SwapError::PathInTheWay { path: journal.current.clone(), act: journal.kind.word() });
            }

            fault_point("new_back", SWAP_ACTION, &journal.current)?;
            match held.staged() {
                Ok(Some(StagedLocation { parent, name })) => held.place.rename(&held.current, &parent, name)?,
                // The stage is gone. Newly built data would be deleted anyway, but the data of an undo must return to
                // its original place.
                Ok(None) | Err(_) if journal.kind != OperationKind::Undo => {
                    held.place.remove_all(&held.current)?;
                }
                Ok(None) => return Err(DirError::Missing(journal.staged.clone()).into()),
                Err(error) => return Err(error.into()),
            }
        }

        if let Some(old) = &held.old {
            fault_point("old_back", SWAP_ACTION, &journal.current)?;
            held.place.rename(old, &held.place, &held.current)?;
        }
    }

    Ok(recovery)
}

/// Finishes or rolls back an interrupted operation that involved only this server. The caller must hold the lock, and
/// no etcd may be running.
///
/// # Errors
/// If the journal cannot be read or a file cannot be moved. It is safe to call this again.
pub fn resume(data: &DataDir) -> Result<(), AppError> {
    let Some(mut journal) = RecoveryJournal::read(data)? else {
        // Without a journal, nothing but the stage has been created.
        let has_work = RecoveryDirs::of(data)?.map_or(Ok(false), |dirs| dirs.has_work())?;
        if has_work || data.restore().exists() {
            tracing::warn!(
                event = "reset-discarded",
                "a reset or restore was interrupted before anything was changed; removed its temporary files"
            );
            clean_up(data)?;
        }
        return Ok(());
    };

    if journal.operation.is_some() {
        // The servers decide this together (see `vote`).
        return Ok(());
    }

    let act = journal.kind.word();
    let begun = journal.started.clone();
    match on_interruption(journal.phase) {
        InterruptionAction::Finish => {
            tracing::warn!(
                event = "reset-finished",
                begun,
                "the last {act} was interrupted after its data was verified; finished it"
            );
            commit(data, &mut journal)?;
        }
        InterruptionAction::RollBack => {
            if roll_back(data, &mut journal)? == SwapRecovery::Back {
                let outcome = if retired::is_in_use(data) {
                    "the previous data is in place again"
                } else {
                    "it was rolled back, so this server has no data"
                };
                tracing::warn!(
                    event = "reset-undone",
                    begun,
                    "the last {act} was interrupted before its data was verified; {outcome}"
                );
            } else {
                tracing::warn!(
                    event = "reset-not-begun",
                    begun,
                    "the last {act} was interrupted before it replaced the data; the data is unchanged"
                );
            }
        }
    }

    Ok(())
}

/// Puts the previous data back and removes the newly built data. It is safe to call this again.
pub(crate) fn roll_back(data: &DataDir, journal: &mut RecoveryJournal) -> Result<SwapRecovery, SwapError> {
    if !matches!(journal.phase, JournalPhase::Prepared | JournalPhase::Swapped) {
        // Reset the phase first. If a later start still found `verified`, it would mistake the previous data for the
        // new data.
        journal.phase = JournalPhase::Swapped;
        journal.write(data)?;
    }
    let recovery = swap_back(data, journal)?;
    if journal.kind == OperationKind::Undo
        && journal.after.was_healthy()
        && let Some(staged) = workspace::staged(data, journal)?
    {
        retired::write_record(&staged, &journal.after)?;
    }
    clean_up(data)?;
    Ok(recovery)
}

/// Marks the journal as committed. It then labels the retired data, installs the cluster record, the CAs and the token,
/// updates the reset flag and cleans up. It is safe to call this again.
pub(crate) fn commit(data: &DataDir, journal: &mut RecoveryJournal) -> Result<(), SwapError> {
    let work = journal.work.clone();
    let step = |name: &str| fault_point(name, "finish the operation in", &work);

    if journal.phase != JournalPhase::Committed {
        step("committed")?;
        // The previous WAL is final by now, because even a restore of all servers has stopped etcd. An undo skips this,
        // because its data contains nothing from the WAL that it replaces.
        let old = if journal.kind == OperationKind::Undo { None } else { workspace::old(data, journal)? };
        let last = old.and_then(|old| undone::end_position(data, &old).unwrap_or_default());
        journal.end_life(last);
        if let Some(recovered) = &mut journal.after.recovered {
            recovered.log_end = log_end(data)?.map(|end| end.last);
        }
        journal.phase = JournalPhase::Committed;
        journal.write(data)?;
    }

    step("label")?;
    if let Some(retired) = workspace::old(data, journal)? {
        if let Some(before) = &journal.before {
            retired::write_record(&retired, before)?;
        }
        let reason = match journal.kind {
            _ if journal.operation.is_some() => RetiredReason::RestoreOfAll,
            OperationKind::Reset => RetiredReason::Reset,
            OperationKind::Restore => RetiredReason::Restore,
            OperationKind::Undo => RetiredReason::Undo,
            OperationKind::Migration => RetiredReason::Migration,
        };
        let operation = journal.operation.clone();
        retired::write_note(&retired, &RetiredNote { reason: Some(reason), operation, compared_with: None })?;
        if let Err(error) = undone::mark(data, &retired, &journal.after) {
            // A damaged WAL in the replaced data must not prevent the commit.
            log_failure!(warn, ErrorReport::of(&error), "cannot count the writes that exist only in the replaced data");
        }
    }

    if journal.kind == OperationKind::Undo {
        retired::unmark_data_in_use(data)?;
    }

    step("name")?;
    if !journal.after.member_name.is_empty() {
        let etcd = data.open_etcd()?.ok_or_else(|| DirError::Replaced(data.etcd()))?;
        etcd.write_if_changed(DataDir::NAME_NAME, journal.after.member_name.as_bytes(), PRIVATE_FILE_MODE)?;
    }

    step("remember")?;
    durable::remove_file(&data.first_start())?;
    quorate_etcd::cluster::record_file::write(data, &journal.after)?;

    step("identity")?;
    install_staged_identity(data)?;

    step("token")?;
    let token = staged_token(data);
    if token.exists() {
        // Discard an undecided token rotation, which must not be completed with the new token.
        durable::remove_file(&data.token_state())?;
        durable::rename(&token, &data.token())?;
    }

    step("flag")?;
    if journal.kind == OperationKind::Undo {
        durable::remove_file(&data.reset_flag())?;
    } else {
        durable::write_file(&data.reset_flag(), b"", PRIVATE_FILE_MODE)?;
    }

    clean_up(data)
}

/// Removes the operation's temporary files. The journal is removed first, because the other files are ignored without
/// it.
pub fn clean_up(data: &DataDir) -> Result<(), SwapError> {
    fault_point("tidy", SWAP_ACTION, &data.restore())?;
    durable::remove_file(&data.restore_journal())?;
    discard_staged_identity(data)?;
    if let Some(place) = RecoveryDirs::of(data)? {
        place.remove_work()?;
    }
    if let Some(db) = data.open_db()? {
        db.remove_all(DataDir::RESTORE_NAME)?;
    }
    Ok(())
}

/// Returns the path at which the server's new token is staged.
pub(super) fn staged_token(data: &DataDir) -> PathBuf {
    data.restore().join("token")
}

/// Returns the data directory in which new certificates are staged. It is on the same file system as the server's
/// certificates, so that they can be swapped by renaming.
pub(super) fn staged_identity(data: &DataDir) -> DataDir {
    data.clone().at(&data.tls().with_file_name(".staged"))
}

/// Removes the staged certificates, if there are any.
pub(super) fn discard_staged_identity(data: &DataDir) -> Result<(), WriteError> {
    let staged = staged_identity(data);
    if staged.root().exists() { durable::remove_dir_all(staged.root()) } else { Ok(()) }
}

/// Replaces the server's certificates with the staged certificates, and keeps the previous directory next to them. It
/// does nothing if no certificates are staged, and is safe to call again.
fn install_staged_identity(data: &DataDir) -> Result<(), WriteError> {
    let staged = staged_identity(data).tls();
    let tls = data.tls();
    if !staged.exists() {
        return Ok(());
    }
    if fs::read_dir(&tls).is_ok_and(|mut entries| entries.next().is_some()) {
        durable::rename(&tls, &unused_old_tls_path(data))?;
        faults::point("restore::identity_aside").on("replace the certificates in", &tls)?;
    }
    durable::rename(&staged, &tls)
}

fn unused_old_tls_path(data: &DataDir) -> PathBuf {
    let mut seconds = clock::unix_seconds(clock::now());
    loop {
        let path = data.tls().with_file_name(format!("etcd-old-{seconds}"));
        if !path.exists() {
            return path;
        }
        seconds += 1;
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs;

    use quorate_plan::cluster_record::ClusterRecord;
    use tempfile::TempDir;

    use super::*;
    use crate::journal::RecoveryPaths;

    pub const OPERATION: &str = "operation-1";

    /// Returns a data directory with a journal, in which the database `old` is in use and the database `new` is staged.
    pub fn prepared(operation: Option<&str>) -> (TempDir, DataDir, RecoveryJournal) {
        let root = tempfile::tempdir().unwrap();
        let data = DataDir::new(root.path());
        data.prepare_for_lock().unwrap();
        data.prepare().unwrap();
        for (dir, content) in [(data.etcd(), "old"), (data.restore().join("etcd"), "new")] {
            fs::create_dir_all(dir.join("member/snap")).unwrap();
            fs::write(dir.join("member/snap/db"), content).unwrap();
        }
        let paths = RecoveryPaths::of(&data, 1).unwrap();
        let after = ClusterRecord { cluster_id: "c2".into(), member_name: "n".into(), ..ClusterRecord::default() };
        let mut journal = RecoveryJournal::begin(OperationKind::Restore, String::new(), paths, after);
        journal.operation = operation.map(str::to_owned);
        journal.write(&data).unwrap();
        (root, data, journal)
    }

    pub fn in_use(data: &DataDir) -> String {
        fs::read_to_string(data.etcd_bolt()).unwrap()
    }

    pub fn at(data: &DataDir, journal: &mut RecoveryJournal, phase: JournalPhase) {
        if phase >= JournalPhase::Swapped {
            swap_in(data, journal).unwrap();
        }
        journal.phase = phase;
        journal.write(data).unwrap();
    }

    #[test]
    fn alone_each_phase_is_rolled_back_or_finished() {
        for (phase, expected) in [
            (JournalPhase::Prepared, "old"),
            (JournalPhase::Swapped, "old"),
            (JournalPhase::Verified, "new"),
            (JournalPhase::Committed, "new"),
        ] {
            let (_root, data, mut journal) = prepared(None);
            at(&data, &mut journal, phase);
            resume(&data).unwrap();
            assert_eq!(in_use(&data), expected, "{phase:?}");
            assert!(!data.restore().exists(), "{phase:?}");
            assert_eq!(data.cluster().exists(), expected == "new", "{phase:?}");
        }
    }

    #[test]
    fn the_coordinator_rolls_back_in_each_phase() {
        for phase in [JournalPhase::Prepared, JournalPhase::Swapped, JournalPhase::Verified] {
            let (_root, data, mut journal) = prepared(Some(OPERATION));
            at(&data, &mut journal, phase);
            roll_back(&data, &mut journal).unwrap();
            assert_eq!((in_use(&data), data.restore().exists()), ("old".into(), false), "{phase:?}");
            resume(&data).unwrap();
        }
    }
}
