//! Reads what clients have written to a `member` directory, without running etcd on it.

use std::ops::ControlFlow;

use quorate_base::datadir::DataDir;
use quorate_base::durable::{DirHandle, PathContext as _};
use quorate_base::error::AppError;
use quorate_boltdb::database::LengthCheck;
use quorate_etcd::data_state::writes_after_index;
use quorate_plan::incarnation::RestoredState;
use quorate_snapshot::browse;
use quorate_snapshot::inspect;
use quorate_snapshot::inspect::summary::DatabaseSummary;
use quorate_snapshot::verify::VerifyError;
use quorate_sql::datastore;

pub(crate) struct ClientData {
    pub summary: DatabaseSummary,
    /// The number of revisions after the requested revision in which a client's key has changed.
    pub later_revisions: u64,
}

impl ClientData {
    /// Reads the whole database, or returns `None` if there is none. This blocks.
    pub(crate) fn read(data: &DataDir, member: &DirHandle, after: i64) -> Result<Option<Self>, AppError> {
        let Some(file) = datastore::etcd_database(data, member)? else { return Ok(None) };
        let size = file.metadata().on("read", member.path())?.len();
        let read = || {
            let summary = inspect::inspect(&file, size, LengthCheck::AtLeast, &mut |_, _| ControlFlow::Continue(()))?;
            Ok(Self { summary, later_revisions: browse::client_revisions_after(&file, after)? })
        };
        Ok(Some(read().map_err(|error| VerifyError::of(error, member.path(), None))?))
    }
}

/// Counts the client writes in `member` that a backup with the state `restored` lacks. Returns `None` if there are
/// none, and `Some(0)` if they cannot be counted. This blocks.
///
/// # Errors
/// Fails if the database or the WAL is damaged.
pub fn writes_after_backup(
    data: &DataDir,
    member: &DirHandle,
    restored: RestoredState,
) -> Result<Option<u64>, AppError> {
    let Some(ClientData { summary, later_revisions }) = ClientData::read(data, member, restored.revision)? else {
        return Ok(None);
    };
    // After a crash, the last writes are only in the WAL. An entry adds at most one revision, so the backup has at
    // least this many of those entries.
    let included = u64::try_from(restored.revision - summary.revision).unwrap_or(0);
    let in_log = writes_after_index(member, summary.consistent_index.saturating_add(included))?;
    let users = summary.auth_revision.saturating_sub(restored.auth_revision.max(1));
    let count = later_revisions + users + in_log.unwrap_or(0);
    // A compaction removes all traces of a deletion.
    let may_have_deletions = summary.compact_revision > Some(restored.revision) && summary.keys < restored.keys;
    Ok((count > 0 || may_have_deletions).then_some(count))
}
