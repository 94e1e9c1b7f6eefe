//! Marks the data that an undo has replaced, if it has writes that the returning data lacks.
//!
//! The cluster record notes where each incarnation ended. On etcd, that is a position in the Raft log. A SQL datastore
//! has no such log, so the position encodes the version of its data instead.

use quorate_base::datadir::{self, DataDir};
use quorate_base::durable::{DirError, DirHandle};
use quorate_base::raft::LogPosition;
use quorate_etcd::cluster::record_file;
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::restore::{RetiredReason, known_until};
use quorate_sql::datastore;
use quorate_sql::lost_writes::DataVersion;

use crate::retired::{self, MissingWrites};

/// Opens the `member` directory of retired data, if it belongs to a SQL datastore.
fn sql_member(held: &DirHandle) -> Result<Option<DirHandle>, DirError> {
    let member = retired::open_member_dir(held)?;
    Ok(datadir::datastore_of(&member)?.is_some_and(|datastore| !datastore.is_etcd()).then_some(member))
}

/// Returns the position at which the data in the retired directory `held` ends.
pub(crate) fn end_position(data: &DataDir, held: &DirHandle) -> Result<Option<LogPosition>, DirError> {
    let Some(member) = sql_member(held)? else { return retired::last_entry(held) };
    Ok(datastore::data_version(data, &member).ok().flatten().map(DataVersion::to_position))
}

/// Counts and marks the missing writes, if an undo has replaced the retired directory `held` with the data of
/// `present`.
///
/// An undo of a restore of all servers is itself a restore. On etcd, [`retired::compare`] marks its retired data later.
pub(crate) fn mark(data: &DataDir, held: &DirHandle, present: &ClusterRecord) -> Result<(), DirError> {
    let Some(replaced) = retired::read_record(held).ok().flatten() else { return Ok(()) };
    let is_undo = retired::read_note(held).is_some_and(|note| note.reason == Some(RetiredReason::Undo));
    let Some(member) = sql_member(held)? else {
        return if is_undo { retired::mark_undone(held, &replaced.cluster_id, present) } else { Ok(()) };
    };
    let writes = match known_until(present, None, &replaced.cluster_id) {
        // The present data has nothing that was written in that incarnation.
        Some(known) if known == LogPosition::default() => datastore::writes_after(data, &member, None).reported(),
        _ if !is_undo => None,
        Some(known) => datastore::writes_after(data, &member, Some(DataVersion::from_position(known))).reported(),
        // Earlier versions did not record where an incarnation on a SQL datastore had ended.
        None => (present.cluster_id != replaced.cluster_id).then_some(0),
    };
    writes.map_or(Ok(()), |writes| retired::write_missing(held, MissingWrites { writes }))
}

/// Repeats [`mark`] for the newest retired data. On a shared database, that data gets the other servers' last writes
/// only after it has been retired.
pub(crate) fn mark_newest_again(data: &DataDir) -> Result<(), DirError> {
    match (retired::find(data, None)?, record_file::load(data).ok().flatten()) {
        (Some((_, held)), Some(present)) => mark(data, &held.dir, &present),
        _ => Ok(()),
    }
}
