//! Stores this server's vote in a restore of all servers, and brings its data in line with the outcome.
//!
//! The vote record in `server/db/restore-vote.json` names the operation and its participants. As for any restore, the
//! new data is prepared next to the data in use (see `journal`). After this server has stopped its etcd, the
//! data is swapped, and etcd starts with clients locked out until a majority has decided. The record is kept after the
//! decision, so that a server that was down can still get the result.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use quorate_base::datadir::DataDir;
use quorate_base::durable::{DirError, DirHandle};
use quorate_base::durable::{PRIVATE_FILE_MODE, WriteError};
use quorate_base::error::{AppError, ErrorReport, diagnostic};
use quorate_base::text::json_file;
use quorate_base::{durable, faults, host, shell};
use quorate_config::server_url::ServerUrl;
use quorate_etcd::cluster::record_file;
use quorate_etcd::data_state::{LogEnd, log_end, log_end_of};
use quorate_plan::restore::JournalPhase;
use quorate_plan::restore_vote::{AcceptorState, RestoreDecision, VoteMessage};
use serde::{Deserialize, Serialize};

use crate::journal::RecoveryJournal;
use crate::workspace::RecoveryDirs;
use crate::{retired, swap, workspace};

/// The format version of the vote record.
const VERSION: u32 = 1;
/// The file name of the vote record's copy in the retired data directory. An undo needs this copy, because later
/// restores overwrite the record itself.
const RETIRED_RECORD_FILE: &str = "restore-vote.json";
const MAX_RECORD_BYTES: u64 = 1 << 20;
/// The file name of the database that an undo exports from the previous data, and then restores.
pub const UNDO_EXPORT_FILE: &str = "data-from-before.db";

/// This server's durable record of a restore of all servers, stored in `server/db/restore-vote.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRecord {
    version: u32,
    /// The random ID of the restore.
    pub operation: String,
    /// The node name of the server that received the restore request.
    pub coordinator: String,
    /// When the restore was requested, in RFC 3339 format.
    pub started: String,
    /// The name of the snapshot.
    pub snapshot: String,
    /// The number of members that a majority is calculated from. It includes excluded members, except in a restore
    /// without quorum.
    pub members: usize,
    /// The control URLs of all participants by node name, including this server.
    pub participants: BTreeMap<String, ServerUrl>,
    /// This server's state in the vote.
    pub voter: AcceptorState,
    /// The directory that holds the previous data, once the restore is committed.
    #[serde(default)]
    pub retired: Option<PathBuf>,
    /// The revision at which the restored data starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_revision: Option<i64>,
    /// Why the restore was rolled back, if this server recorded a reason.
    pub failure: Option<ErrorReport>,
}

/// The vote record exists, but cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {}, which records the vote on a restore of all servers", path.display())]
pub struct VoteUnreadable {
    path: PathBuf,
    source: io::Error,
}

diagnostic! { VoteUnreadable {
    Self { path, .. } => JournalUnreadable(
        "check whether the other servers are serving the restored data, and move the file aside: mv {0} {0}.bad. This \
         server then joins them", shell::quote_path(path)
    ),
}}

/// A restore of all servers is waiting for its vote on this server, which blocks a local reset or restore.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the restore {operation} on {} has not been committed or rolled back yet", nodes.join(", "))]
pub struct OperationUndecided {
    pub operation: String,
    pub nodes: Vec<String>,
}

diagnostic!(OperationUndecided => OperationUndecided(
    "start quorate on all of those servers, so that they can decide. If most of them are permanently lost, add \
     --force to continue with this server's previous data"
));

impl VoteRecord {
    /// Creates the record for a server that has prepared its new data and has not voted yet.
    #[must_use]
    pub fn new(
        operation: String,
        coordinator: String,
        started: String,
        snapshot: String,
        members: usize,
        participants: BTreeMap<String, ServerUrl>,
    ) -> Self {
        let voter = AcceptorState::default();
        Self {
            version: VERSION,
            operation,
            coordinator,
            started,
            snapshot,
            members,
            participants,
            voter,
            retired: None,
            restored_revision: None,
            failure: None,
        }
    }

    /// Reads the vote record, or returns `None` if there is none.
    ///
    /// # Errors
    /// Fails if the record is unreadable or was written by a newer version of quorate.
    pub fn read(data: &DataDir) -> Result<Option<Self>, VoteUnreadable> {
        let path = data.restore_vote();
        host::read_versioned(&path, VERSION).map_err(|source| VoteUnreadable { path, source })
    }

    /// Finds the record of the restore with the ID `operation`, or of the latest restore if `operation` is empty. The
    /// record of an earlier restore is available for as long as the data that it retired is kept.
    ///
    /// # Errors
    /// Fails if the record or a retired data directory cannot be read.
    pub fn find(data: &DataDir, operation: &str) -> Result<Option<Self>, AppError> {
        let is_meant = |record: &Self| operation.is_empty() || record.operation == operation;
        if let Some(record) = Self::read(data)?.filter(is_meant) {
            return Ok(Some(record));
        }
        let Some(place) = RecoveryDirs::of(data)? else { return Ok(None) };
        for old in retired::list(data) {
            let Some(dir) = place.dir.open_dir(old.path.file_name().unwrap_or_default())? else { continue };
            // Data that was retired by a different kind of operation has no vote record.
            let Some(text) = dir.read(RETIRED_RECORD_FILE, MAX_RECORD_BYTES)? else { continue };
            let record = serde_json::from_slice::<Self>(&text).ok().filter(|record| record.version <= VERSION);
            if let Some(record) = record.filter(is_meant) {
                return Ok(Some(Self { retired: Some(old.path), ..record }));
            }
        }
        Ok(None)
    }

    /// Writes the record durably. If this fails, the caller must not answer the vote message.
    pub fn write(&self, data: &DataDir) -> Result<(), WriteError> {
        durable::write_file(&data.restore_vote(), &json_file(self), PRIVATE_FILE_MODE)
    }

    /// Applies a vote message to the record, and writes the record durably if it has changed.
    pub fn receive(&mut self, data: &DataDir, message: &VoteMessage) -> Result<(), WriteError> {
        let voter = self.voter.after(message);
        if voter != self.voter {
            use durable::PathContext as _;
            let step = match message {
                VoteMessage::Report => "report",
                VoteMessage::Promise(_) => "promise",
                VoteMessage::Accept(..) => "accept",
                VoteMessage::Decided(_) => "decided",
            };
            faults::point(&format!("vote::{step}")).on("record the vote in", &data.restore_vote())?;
            self.voter = voter;
            self.write(data)?;
        }
        Ok(())
    }

    /// Returns true if etcd was stopped for the restore and there is no decision yet. Clients must not be served from
    /// either the old or the new data during that time.
    #[must_use]
    pub fn is_undecided(&self) -> bool {
        self.voter.decided.is_none() && self.voter.has_stopped
    }

    /// Returns true if this restore undoes an earlier restore of all servers.
    #[must_use]
    pub fn is_undo(&self) -> bool {
        self.snapshot == UNDO_EXPORT_FILE
    }
}

/// Opens the `member` directory of the previous data, if an undecided restore has moved it aside. The cluster record
/// still describes that data, so a survey must describe it too.
#[must_use]
pub fn previous_member(data: &DataDir) -> Option<DirHandle> {
    VoteRecord::read(data).ok()?.filter(VoteRecord::is_undecided)?;
    retired::open_member_dir(&workspace::old(data, &RecoveryJournal::read(data).ok()??).ok()??).ok()
}

/// Returns the end of the WAL that belongs to the cluster record.
pub fn recorded_log_end(data: &DataDir) -> Result<Option<LogEnd>, DirError> {
    previous_member(data).map_or_else(|| log_end(data), |member| log_end_of(&member))
}

/// Records that etcd has been stopped on the previous data for `operation`. Call this only while no etcd is running.
///
/// # Errors
/// Fails if the record cannot be read or written. etcd must not be started on the new data in that case.
pub fn record_stopped(data: &DataDir, operation: &str) -> Result<(), AppError> {
    let Some(mut record) = VoteRecord::read(data)?.filter(|record| record.operation == operation) else {
        return Ok(());
    };
    if !record.voter.has_stopped {
        use durable::PathContext as _;
        faults::point("vote::stopped").on("record the stop in", &data.restore_vote())?;
        record.voter.has_stopped = true;
        record.write(data)?;
    }
    Ok(())
}

/// Returns true if the next call of `reconcile` will swap in the prepared data, so that etcd can run on it until the
/// servers have decided.
pub fn is_about_to_try(data: &DataDir) -> Result<bool, AppError> {
    let journal = RecoveryJournal::read(data)?.filter(|journal| journal.phase == JournalPhase::Prepared);
    let Some(operation) = journal.and_then(|journal| journal.operation) else { return Ok(false) };
    Ok(VoteRecord::read(data)?.is_some_and(|record| record.operation == operation && record.is_undecided()))
}

/// Decides to roll back without a vote, and records `why`. This is only valid if this server is the sole participant.
pub fn roll_back_alone(data: &DataDir, why: ErrorReport) -> Result<(), AppError> {
    let Some(mut record) = VoteRecord::read(data)? else { return Ok(()) };
    record.failure.get_or_insert(why);
    Ok(record.receive(data, &VoteMessage::Decided(RestoreDecision::RollBack))?)
}

/// Swaps in, commits or rolls back the restored data according to the vote record. Call this with the data directory
/// locked and no etcd running.
///
/// If the vote is still open after etcd was stopped for it, this returns the journal of the new data, on which etcd may
/// run with clients locked out.
///
/// # Errors
/// Fails if a file cannot be read or the data cannot be swapped. The call can safely be repeated.
pub fn reconcile(data: &DataDir) -> Result<Option<RecoveryJournal>, AppError> {
    let Some(mut journal) = RecoveryJournal::read(data)?.filter(|journal| journal.operation.is_some()) else {
        return Ok(None);
    };

    let record = VoteRecord::read(data)?.filter(|record| Some(&record.operation) == journal.operation.as_ref());
    let Some(record) = record else {
        // The server was interrupted before it took part in the vote, or the record was removed. If the other servers
        // have committed the restore, this server gets the restored data by rejoining them.
        if journal.phase == JournalPhase::Committed {
            swap::commit(data, &mut journal)?;
        } else {
            swap::roll_back(data, &mut journal)?;
        }
        return Ok(None);
    };

    match record.voter.decided {
        Some(RestoreDecision::Commit) => {
            swap_in(data, &mut journal)?;
            commit(data, &record.operation)?;
            tracing::info!(event = "restore-committed", operation = record.operation, "keeping the restored data");
            Ok(None)
        }
        Some(RestoreDecision::RollBack) => {
            swap::roll_back(data, &mut journal)?;
            tracing::warn!(
                event = "restore-rolled-back",
                operation = record.operation,
                "the restore of all servers was not completed; the previous data is back in place"
            );
            Ok(None)
        }
        None if record.voter.has_stopped => {
            swap_in(data, &mut journal)?;
            Ok(Some(journal))
        }
        None => Ok(None),
    }
}

/// Cleans up after a restore of all servers, before this server alone is reset or restored. If `is_forced` is true, an
/// undecided restore is abandoned and the previous data is put back.
///
/// # Errors
/// Fails if the restore is undecided and `is_forced` is false, or if a file cannot be changed.
pub(crate) fn clear_for_reset(data: &DataDir, is_forced: bool) -> Result<(), AppError> {
    let Some(record) = VoteRecord::read(data)? else { return reconcile(data).map(drop) };
    discard(data, &record.operation)?;
    if VoteRecord::read(data)?.is_none() {
        return Ok(());
    }
    if record.voter.decided.is_none() {
        if !is_forced {
            let operation = record.operation;
            let nodes = record.participants.into_keys().collect();
            return Err(OperationUndecided { operation, nodes }.into());
        }
        // Without the record, this server cannot vote again, so it cannot help the other servers reach two different
        // decisions.
        durable::remove_file(&data.restore_vote())?;
        tracing::warn!(
            event = "restore-rolled-back",
            operation = record.operation,
            "abandoned an undecided restore of all servers; the previous data is back in place"
        );
    }
    reconcile(data).map(drop)
}

fn swap_in(data: &DataDir, journal: &mut RecoveryJournal) -> Result<(), AppError> {
    if journal.phase == JournalPhase::Prepared {
        swap::swap_in(data, journal)?;
        journal.phase = JournalPhase::Swapped;
        journal.write(data)?;
    }
    Ok(())
}

/// Commits the restored data on this server. etcd may already be running on it.
///
/// # Errors
/// Fails if a file cannot be written. The next start then repeats the commit.
pub fn commit(data: &DataDir, operation: &str) -> Result<(), AppError> {
    let journal = RecoveryJournal::read(data)?.filter(|journal| journal.operation.as_deref() == Some(operation));
    let Some(mut journal) = journal else { return Ok(()) };
    if let Some(mut record) = VoteRecord::read(data)?.filter(|record| record.operation == operation) {
        // Save the location of the previous data for an undo, because the commit removes the journal.
        if record.retired != journal.old {
            record.retired.clone_from(&journal.old);
            record.write(data)?;
        }
        if let Some(old) = workspace::old(data, &journal)? {
            old.write_file(RETIRED_RECORD_FILE, &json_file(&record), PRIVATE_FILE_MODE)?;
        }
    }
    Ok(swap::commit(data, &mut journal)?)
}

/// Removes the prepared data and the vote record of an abandoned restore. Does nothing if etcd was already stopped for
/// it, or if this server has voted and there is no decision yet.
pub fn discard(data: &DataDir, operation: &str) -> Result<(), AppError> {
    let Some(record) = VoteRecord::read(data)? else { return Ok(()) };
    let AcceptorState { has_stopped, promised, accepted, decided } = &record.voter;
    // A server that forgot its vote before the decision could vote twice.
    let is_bound = decided.is_none() && (promised.is_some() || accepted.is_some());
    if record.operation != operation || *has_stopped || is_bound {
        return Ok(());
    }
    // Remove the record first, so that this server can no longer vote on the operation.
    durable::remove_file(&data.restore_vote())?;
    if RecoveryJournal::read(data)?.is_some_and(|journal| journal.operation.as_deref() == Some(operation)) {
        swap::clean_up(data)?;
    }
    Ok(())
}

/// Adopts the other servers' decision on a restore that this server prepared, but for which it never stopped etcd.
///
/// A commit is only adopted if this server still has the data from before the restore. If it has since rejoined as a
/// new member, the prepared data is discarded instead.
pub fn adopt_decision(data: &DataDir, operation: &str, decision: RestoreDecision) -> Result<(), AppError> {
    let record = VoteRecord::read(data)?.filter(|record| record.operation == operation && !record.voter.has_stopped);
    let Some(mut record) = record else { return Ok(()) };
    let journal = RecoveryJournal::read(data)?.filter(|journal| journal.operation.as_deref() == Some(operation));
    let present = record_file::load(data)?.map(|record| record.cluster_id);
    let is_prepared = journal.is_some();
    let before = journal.and_then(|journal| journal.before).map(|before| before.cluster_id);
    if decision == RestoreDecision::RollBack || (before.is_some() && before == present) {
        record.receive(data, &VoteMessage::Decided(decision))?;
        return Ok(());
    }
    durable::remove_file(&data.restore_vote())?;
    if is_prepared {
        swap::clean_up(data)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_base::error::ErrorCode;
    use quorate_plan::restore_vote::Ballot;

    use super::*;
    use crate::swap::tests::{OPERATION, at, in_use, prepared};

    fn record(voter: AcceptorState) -> VoteRecord {
        let (started, snapshot) = ("2026-01-01T00:00:00Z".into(), "s".into());
        VoteRecord { voter, ..VoteRecord::new(OPERATION.into(), "node1".into(), started, snapshot, 3, BTreeMap::new()) }
    }

    /// The result is the same no matter how often the server starts.
    #[test]
    fn the_data_follows_from_the_vote() {
        let stopped = AcceptorState { has_stopped: true, ..AcceptorState::default() };
        let decided = |decision| AcceptorState { decided: Some(decision), ..stopped.clone() };
        for (voter, expected, is_tried, is_over) in [
            (None, "old", false, true),
            (Some(AcceptorState::default()), "old", false, false),
            (Some(stopped.clone()), "new", true, false),
            (Some(decided(RestoreDecision::Commit)), "new", false, true),
            (Some(decided(RestoreDecision::RollBack)), "old", false, true),
        ] {
            let (_root, data, _) = prepared(Some(OPERATION));
            if let Some(voter) = &voter {
                record(voter.clone()).write(&data).unwrap();
            }
            for _ in 0..2 {
                assert_eq!(reconcile(&data).unwrap().is_some(), is_tried, "{voter:?}");
                swap::resume(&data).unwrap();
                assert_eq!((in_use(&data).as_str(), !data.restore().exists()), (expected, is_over), "{voter:?}");
            }
        }
    }

    #[test]
    fn the_data_from_before_comes_back_in_each_phase() {
        for phase in [JournalPhase::Prepared, JournalPhase::Swapped] {
            let (_root, data, mut journal) = prepared(Some(OPERATION));
            at(&data, &mut journal, phase);
            record(AcceptorState {
                has_stopped: true,
                decided: Some(RestoreDecision::RollBack),
                ..AcceptorState::default()
            })
            .write(&data)
            .unwrap();
            reconcile(&data).unwrap();
            assert_eq!((in_use(&data), data.restore().exists()), ("old".into(), false), "{phase:?}");
        }
    }

    #[test]
    fn an_undecided_restore_ends_only_by_force() {
        let promised = AcceptorState { promised: Some(Ballot::default()), ..AcceptorState::default() };
        let stopped = AcceptorState { has_stopped: true, ..AcceptorState::default() };
        for (voter, is_bound) in [(AcceptorState::default(), false), (promised, true), (stopped, true)] {
            let (_root, data, _) = prepared(Some(OPERATION));
            record(voter.clone()).write(&data).unwrap();
            reconcile(&data).unwrap();
            let released = clear_for_reset(&data, false).map_err(|refused| refused.to_report().code);
            assert_eq!(released, if is_bound { Err(ErrorCode::OperationUndecided) } else { Ok(()) }, "{voter:?}");
            clear_for_reset(&data, true).unwrap();
            assert_eq!(
                (in_use(&data), data.restore().exists(), data.restore_vote().exists()),
                ("old".into(), false, false)
            );
        }
    }
}
