//! Inspects the child's data directory without changing it, so that the launcher can decide how to start.
//!
//! Data counts as absent only if it really does not exist. Data that cannot be read is an error, because treating it as
//! absent would replace it with an empty cluster.
//!
//! Start with [`data_state`]. The `raft_log` submodule reads the contents of the WAL, and `version` finds
//! the version of etcd that the data needs.

mod raft_log;
mod version;

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_base::datadir::{DataDir, SQLITE_APPLICATION_ID, SQLITE_AUTH_SCHEMA_VERSION, SQLITE_FILE, datastore_of};
use quorate_base::durable::{DirError, DirHandle, WriteError};
use quorate_base::error::diagnostic;
use quorate_base::shell;
use quorate_boltdb::database::BoltDatabase;
use quorate_boltdb::page::{DatabaseCorruption, ReadError};
use quorate_boltdb::wal;
use quorate_boltdb::wal::SegmentState;
use quorate_boltdb::walk::{BucketVisitor, CONTINUE, WalkFlow};
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::command::CliInvocation;
use quorate_plan::start::DataState;
pub use raft_log::{
    LogEnd, entries_after_index, has_v2_data, log_end, log_end_of, log_identity, log_identity_of, was_never_written,
    writes_after, writes_after_index,
};
pub use version::{data_version, database_version};

use crate::child::handle::RestartCheck;

/// The bbolt buckets that hold user data. etcd fills the other buckets on every first start.
const USER_BUCKETS: [&[u8]; 4] = [b"key", b"lease", b"authUsers", b"authRoles"];

/// The error for data that exists but cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum DataUnreadable {
    /// A system call failed.
    #[error("cannot read {} to check the state of the etcd data", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// The file is an SQLite database of another program, or has a newer format.
    #[error(
        "{} is a SQLite database that was written by another program, such as kine (in k3s and RKE2), or by a newer \
         version of quorate; nothing was changed", .0.display()
    )]
    Foreign(PathBuf),
    /// A file has the wrong type or size, or is a symbolic link that must not be followed.
    #[error("cannot determine the state of the etcd data in this data directory")]
    Held(#[source] DirError),
}

impl From<DirError> for DataUnreadable {
    fn from(error: DirError) -> Self {
        match error {
            DirError::System(WriteError { path, source, .. }) => Self::Io { path, source },
            error => Self::Held(error),
        }
    }
}

diagnostic! { DataUnreadable [Held] {
    Self::Io { path, source } if source.kind() == ErrorKind::PermissionDenied => DataUnreadable(
        "run quorate as the user that owns it: ls -ld {}", shell::quote_path(path)
    ),
    Self::Foreign(path) => DatastoreUnfit(
        "run the version of quorate that wrote it, or move {} aside and restore a snapshot. If it is kine's \
         database, move it out of the data directory together with any state.db-wal, and import it: quorate datastore \
         migrate --from FILE",
        shell::quote_path(path)
    ),
    Self::Io { .. } => DataUnreadable("check the kernel log (dmesg) for disk errors; nothing was changed"),
}}

/// Returns the check that the supervisor runs before it restarts etcd. The check fails if the data has disappeared.
pub fn restart_check(data: &DataDir, invocation: &CliInvocation) -> RestartCheck {
    let data = data.clone();
    let invocation = invocation.clone();
    RestartCheck(Arc::new(move || match data_state(&data)? {
        DataState::Present => Ok(()),
        DataState::Absent | DataState::MissingWal | DataState::NeverInitialized => {
            let record = ClusterRecord::read(&data.cluster()).ok().flatten();
            let has_others = record.is_some_and(|record| record.member_count() > 1) || data.shared().exists();
            Err(DataMissing { etcd: data.etcd(), invocation: invocation.clone(), has_others }.into())
        }
    }))
}

/// The error for data that has disappeared since etcd was last healthy.
#[derive(Debug, thiserror::Error)]
#[error(
    "etcd exited, and its data in {} is gone; etcd will not be restarted, because it would create an empty cluster",
    etcd.display()
)]
struct DataMissing {
    etcd: PathBuf,
    invocation: CliInvocation,
    /// True if other servers or a shared database still have the data.
    has_others: bool,
}

diagnostic! { DataMissing {
    Self { has_others: true, .. } => DataMissing(
        "check that the data disk is mounted. If the data is lost, restart this server to copy it from the other \
         servers or the shared database: systemctl restart quorate-server"
    ),
    Self { invocation, .. } => DataMissing(
        "check that the data disk is mounted. If the data is lost, restore the newest backup: {}", invocation.restore("@latest")
    ),
}}

/// Checks whether there is data that etcd can resume from. Returns false if the data cannot be read.
pub fn has_data(data: &DataDir) -> bool {
    data_state(data).is_ok_and(|found| found == DataState::Present)
}

/// Returns the number of members in etcd's database, or 0 if it cannot be read.
#[must_use]
pub fn member_count(data: &DataDir) -> usize {
    struct KeyCounter(usize);
    impl BucketVisitor for KeyCounter {
        fn pair(&mut self, _: &[u8], _: &[u8], _: u64) -> Result<WalkFlow, DatabaseCorruption> {
            self.0 += 1;
            Ok(CONTINUE)
        }
    }

    let Ok(Some(file)) = data.bolt() else { return 0 };
    let mut members = KeyCounter(0);
    let walked = BoltDatabase::open_newest(&file).and_then(|database| database.walk_bucket(b"members", &mut members));
    walked.map_or(0, |()| members.0)
}

/// Determines whether the data directory contains usable data.
///
/// For etcd, this depends on the WAL. Without a WAL, etcd would start a new cluster regardless of any other files.
pub fn data_state(data: &DataDir) -> Result<DataState, DataUnreadable> {
    let Some(member) = data.open_member()? else { return Ok(DataState::Absent) };
    if let Some(datastore) = datastore_of(&member)?.filter(|found| !found.is_etcd()) {
        // The database file gets its final name only once it is complete. Without it, SQLite's log has only the most
        // recent writes, but a shared database still has everything.
        let Some(file) = member.file(SQLITE_FILE)? else {
            return Ok(if datastore.is_shared() { DataState::Present } else { DataState::MissingWal });
        };
        let path = member.path().join(SQLITE_FILE);
        return if is_foreign_sqlite_file(&file) { Err(DataUnreadable::Foreign(path)) } else { Ok(DataState::Present) };
    }
    if let Some(log) = member.open_dir("wal")? {
        match names_with_extension(&log, "wal")?.as_slice() {
            [] => {}
            [only] => match read_segment_state(&log, only)? {
                Some(SegmentState::Uncommitted) | None => {}
                Some(SegmentState::Committed) => return Ok(DataState::Present),
                Some(SegmentState::Blank) => return Ok(DataState::MissingWal),
            },
            // etcd starts a second segment only after thousands of commits.
            _ => return Ok(DataState::Present),
        }
    }
    let Some(snap) = member.open_dir("snap")? else { return Ok(DataState::NeverInitialized) };
    let holds_nothing = names_with_extension(&snap, "snap")?.is_empty() && !has_user_data(&snap)?;
    Ok(if holds_nothing { DataState::NeverInitialized } else { DataState::MissingWal })
}

/// Checks whether an SQLite header (sqlite.org/fileformat.html) belongs to another program or a newer format. A damaged
/// file is left for SQLite to report.
fn is_foreign_sqlite_file(file: &File) -> bool {
    let mut header = [0; 72];
    let number = |header: &[u8; 72], at: usize| i32::from_be_bytes([0, 1, 2, 3].map(|byte| header[at + byte]));
    file.read_exact_at(&mut header, 0).is_ok()
        && header.starts_with(b"SQLite format 3\0")
        && (number(&header, 68) != SQLITE_APPLICATION_ID || number(&header, 60) > SQLITE_AUTH_SCHEMA_VERSION)
}

/// Returns the state of a WAL's only segment, or `None` if the file has been removed in the meantime.
fn read_segment_state(log: &DirHandle, name: &OsStr) -> Result<Option<SegmentState>, DataUnreadable> {
    let path = log.path().join(name);
    let unreadable = |source| DataUnreadable::Io { path: path.clone(), source };
    let Some(file) = log.file(name)? else { return Ok(None) };
    let size = file.metadata().map_err(unreadable)?.len();
    if size > wal::MAX_SEGMENT_BYTES {
        return Err(DirError::Large { path, size, limit: wal::MAX_SEGMENT_BYTES }.into());
    }
    match wal::segment_state(file) {
        Ok(segment) => Ok(Some(segment)),
        // Treat a damaged segment as data. etcd will refuse to start, and report the damage.
        Err(error) if error.kind() == ErrorKind::InvalidData => Ok(Some(SegmentState::Committed)),
        Err(source) => Err(unreadable(source)),
    }
}

/// Checks whether the database in `snap` holds any keys, leases, users or roles. A damaged database counts as having
/// data.
fn has_user_data(snap: &DirHandle) -> Result<bool, DataUnreadable> {
    let unreadable = |source| DataUnreadable::Io { path: snap.path().join("db"), source };
    let Some(file) = snap.file("db")? else { return Ok(false) };
    if file.metadata().map_err(unreadable)?.len() == 0 {
        return Ok(false);
    }
    match BoltDatabase::open_newest(&file).and_then(|database| database.any_bucket_holds(&USER_BUCKETS)) {
        Ok(holds) => Ok(holds),
        // A damaged database must not be treated as empty.
        Err(ReadError::Damaged(_)) => Ok(true),
        Err(ReadError::Io { source, .. }) => Err(unreadable(source)),
        Err(ReadError::Cancelled) => Err(unreadable(io::ErrorKind::Interrupted.into())),
    }
}

/// Returns the names in `dir` that have the given extension.
fn names_with_extension(dir: &DirHandle, extension: &str) -> Result<Vec<OsString>, DataUnreadable> {
    let mut names = dir.names()?;
    names.retain(|name| Path::new(name).extension().is_some_and(|found| found == extension));
    Ok(names)
}
