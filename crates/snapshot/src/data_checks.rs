//! Checks a server's own etcd data before a start or an upgrade: whether another version of etcd can run on it, and
//! whether it is complete and undamaged. It only reads the data.

use std::ops::ControlFlow;

use quorate_base::datadir::{DataDir, Datastore};
use quorate_base::durable::DirError;
use quorate_base::error::{AppError, AppExitCode, ErrorCode, ErrorReport, causes};
use quorate_base::version::EtcdVersion;
use quorate_boltdb::database::{BoltDatabase, LengthCheck};
use quorate_boltdb::page::{ReadAt, ReadError};
use quorate_boltdb::schema::StoredMember;
use quorate_etcd::data_state::{DataUnreadable, data_state, database_version, has_v2_data, log_end};
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::etcd_version;
use quorate_plan::etcd_version::{DataVersionFacts, VersionRefusal, differences};
use quorate_plan::membership::ListedMember;
use quorate_plan::start::DataState;

use crate::inspect::meta_bucket::MetaBucket;
use crate::inspect::summary::DatabaseSummary;
use crate::pinned_database::{PinnedDatabase, PinnedDatabaseError};
use crate::verify::VerifyError;
use crate::{browse, inspect};

/// The minor version to assume if the database records no version.
const DEFAULT_STORAGE_MINOR: u32 = 5;

/// Reads the storage version of a database, and compares its members with `listed`, the member list that etcd has just
/// returned.
///
/// # Errors
/// If the database cannot be read.
pub fn read<I: ReadAt + ?Sized>(image: &I, listed: &[ListedMember]) -> Result<DataVersionFacts, ReadError> {
    collect_version_facts(image, browse::members(image)?, listed)
}

fn collect_version_facts<I: ReadAt + ?Sized>(
    image: &I,
    stored: Vec<StoredMember>,
    listed: &[ListedMember],
) -> Result<DataVersionFacts, ReadError> {
    let stored: Vec<ListedMember> = stored.into_iter().map(to_listed_member).collect();
    let marks = MetaBucket::read(&BoltDatabase::open_newest(image)?)?;
    // etcd records the storage version seconds after the cluster version, and an older etcd rejects either.
    let version = marks.storage_version.and_then(|version| version.parse().ok()).max(database_version(image));
    Ok(DataVersionFacts {
        members: listed.len(),
        differences: differences(&stored, listed),
        storage_minor: Some(version.map_or(DEFAULT_STORAGE_MINOR, |version| version.minor)),
        v2_data: None,
    })
}

/// Checks that etcd version `binary` can run on the data in `data`. No etcd may be running on that data.
///
/// # Errors
/// If [`etcd_version::check`] refuses the change of version.
pub fn check(data: &DataDir, record: &ClusterRecord, binary: EtcdVersion) -> Result<(), VersionRefusal> {
    let Some(last) = record.etcd_version else { return Ok(()) };
    // The contents of the database matter only if the minor version changes.
    let is_other = (last.major, last.minor) != (binary.major, binary.minor);
    let facts = if is_other { read_offline(data, record) } else { DataVersionFacts::default() };
    // An unreadable WAL is a separate problem, which this check does not report.
    let has_v2_data = etcd_version::ends_v2(last, binary) && has_v2_data(data).unwrap_or(false);
    etcd_version::check(last, binary, &DataVersionFacts { v2_data: has_v2_data.then(|| data.etcd()), ..facts })
}

/// Returns the [`data_state`] of a stopped etcd, and treats a truncated WAL as missing. No etcd may be running on the
/// data.
///
/// # Errors
/// If [`data_state`] fails.
pub fn offline_data_state(data: &DataDir) -> Result<DataState, DataUnreadable> {
    Ok(match data_state(data)? {
        DataState::Present if is_wal_truncated(data) => DataState::MissingWal,
        state => state,
    })
}

/// Why the data of a stopped server cannot be read.
enum DataFault {
    Wal(DirError),
    DatabaseNotOpened(PinnedDatabaseError),
    Database(ReadError),
}

/// Reads the end of the WAL and the whole database.
fn read_all(data: &DataDir) -> Result<(), DataFault> {
    log_end(data).map_err(DataFault::Wal)?;
    let held = PinnedDatabase::open_offline(data).map_err(DataFault::DatabaseNotOpened)?;
    let inspected = inspect::inspect(&held, held.size(), LengthCheck::Exact, &mut |_, _| ControlFlow::Continue(()));
    inspected.map(drop).map_err(DataFault::Database)
}

/// Reads the whole database of a stopped server and the end of its WAL, and returns why that fails. This blocks.
///
/// # Errors
/// If the disk is full or a file is in use, which says nothing about the data.
pub fn find_fault(data: &DataDir) -> Result<Option<ErrorReport>, AppError> {
    let failure: AppError = match read_all(data) {
        Ok(()) => return Ok(None),
        Err(DataFault::Wal(error)) => error.into(),
        Err(DataFault::DatabaseNotOpened(error)) => error.into(),
        Err(DataFault::Database(error)) => VerifyError::of(error, &data.etcd_bolt(), None).into(),
    };
    if failure.code() == ErrorCode::NoSpace || failure.exit() == AppExitCode::InUse {
        return Err(failure);
    }
    Ok(Some(failure.to_report()))
}

/// Describes damage for which a server may replace its data automatically. Unlike with [`find_fault`], a database that
/// cannot be opened does not count, because the cause may be outside the file. This blocks.
#[must_use]
pub fn find_damage(data: &DataDir) -> Option<String> {
    match read_all(data).err()? {
        DataFault::Wal(error) => Some(format!("etcd's write-ahead log is damaged ({})", last_cause(&error))),
        DataFault::DatabaseNotOpened(_) => None,
        DataFault::Database(error) => Some(format!("etcd's database is damaged ({})", last_cause(&error))),
    }
}

/// Reads the whole database of a stopped etcd, and returns its summary and the IDs of its learners. This blocks.
#[must_use]
pub fn summarize_offline(data: &DataDir) -> Option<(DatabaseSummary, Vec<String>)> {
    let held = PinnedDatabase::open_offline(data).ok()?;
    let summary =
        inspect::inspect(&held, held.size(), LengthCheck::Exact, &mut |_, _| ControlFlow::Continue(())).ok()?;
    let learners = browse::members(&held).ok()?.into_iter().filter(|member| member.is_learner);
    Some((summary, learners.map(|member| format!("{:x}", member.id)).collect()))
}

fn last_cause(error: &(dyn std::error::Error + 'static)) -> String {
    causes(error).last().map_or_else(|| error.to_string(), ToString::to_string)
}

/// Checks whether the WAL ends before the last entry that the database has applied, which means that its newest part is
/// lost.
///
/// etcd starts on such data, but it treats every new entry as already applied (`shouldApplyV3` in
/// `server/etcdserver/server.go`) and never answers a write. If the data cannot be read, this returns false and leaves
/// the error to etcd.
fn is_wal_truncated(data: &DataDir) -> bool {
    if !data.datastore().is_some_and(Datastore::is_etcd) {
        return false;
    }
    let Ok(database) = PinnedDatabase::open_offline(data) else { return false };
    let marks = BoltDatabase::open_newest(&database).and_then(|database| MetaBucket::read(&database));
    let end = log_end(data).ok().flatten();
    marks.ok().zip(end).is_some_and(|(marks, end)| end.last.index < marks.consistent_index)
}

/// Does the work of [`read`] for a stopped etcd, using the members recorded in `cluster.json`. Facts that cannot be
/// read keep their default values.
fn read_offline(data: &DataDir, record: &ClusterRecord) -> DataVersionFacts {
    let unknown = DataVersionFacts { members: record.member_count(), ..DataVersionFacts::default() };
    let Ok(database) = PinnedDatabase::open_offline(data) else { return unknown };
    let Ok(stored) = browse::members(&database) else { return unknown };
    // The cluster record does not store which members were learners.
    let is_learner = |id: &str| stored.iter().any(|member| member.is_learner && format!("{:x}", member.id) == id);
    let known = record.servers.iter().filter(|server| !server.member_id.is_empty());
    let listed: Vec<ListedMember> = known
        .map(|server| ListedMember {
            id: server.member_id.clone(),
            name: server.name.clone(),
            is_learner: is_learner(&server.member_id),
            ..ListedMember::default()
        })
        .collect();
    if listed.len() < record.member_count() {
        unknown
    } else {
        collect_version_facts(&database, stored, &listed).unwrap_or(unknown)
    }
}

fn to_listed_member(stored: StoredMember) -> ListedMember {
    ListedMember {
        id: format!("{:x}", stored.id),
        name: stored.name,
        is_learner: stored.is_learner,
        ..ListedMember::default()
    }
}
