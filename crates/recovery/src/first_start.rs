//! Recognises a cluster that only exists because a server was started before it was configured, and sets the files of
//! a separate cluster aside, so that the server continues as a new machine. Nothing is ever deleted.

use std::path::{Path, PathBuf};

use quorate_base::datadir::{DataDir, Datastore};
use quorate_base::durable::{self, PRIVATE_DIR_MODE};
use quorate_base::error::{AppError, system_error};
use quorate_base::{clock, faults};
use quorate_boltdb::database::BoltDatabase;
use quorate_etcd::cluster::record_file;
use quorate_etcd::data_state::{has_data, was_never_written};
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::history::served::ServedTimelines;
use quorate_plan::restore::RetiredReason;
use quorate_snapshot::catalog::served;
use quorate_snapshot::protection::keyring;
use quorate_sql::datastore;

use crate::client_data::ClientData;
use crate::retired::{self, MissingWrites, RetiredNote};
use crate::workspace::RecoveryDirs;

/// A larger database cannot be unused, so it is not read.
const MAX_UNUSED_BYTES: u64 = 32 << 20;
/// The directory that collects the cluster's files. While it has this name, the move is incomplete.
const PENDING_DIR: &str = "cluster-leaving";

/// Checks whether this server is the only member of a cluster that nothing has ever used. Any doubt counts as use.
/// `is_stopped` is true if no etcd is running on the data. This blocks.
#[must_use]
pub fn is_unused(data: &DataDir, is_stopped: bool) -> bool {
    let is_candidate = data.first_start().exists() && has_data(data) && datastore::file_size(data) <= MAX_UNUSED_BYTES;
    is_candidate && is_proven_unused(data, is_stopped).unwrap_or(false)
}

fn is_proven_unused(data: &DataDir, is_stopped: bool) -> Option<bool> {
    let record = record_file::load(data).ok()??;
    let member = data.open_member().ok()??;
    let is_etcd = match data.datastore()? {
        Datastore::Etcd => true,
        Datastore::Sqlite if is_stopped => false,
        _ => return None,
    };
    if record.member_count() > 1 || !record.lives.is_empty() || data.restore_journal().exists() {
        return None;
    }
    let ClientData { summary, later_revisions } = ClientData::read(data, &member, 0).ok()??;
    if later_revisions > 0 || summary.leases > 0 || summary.auth_revision > 1 || summary.members.len() > 1 {
        return None;
    }
    if !is_etcd {
        return Some(summary.compact_revision.is_none());
    }
    let file = data.bolt().ok()??;
    let had_members = BoltDatabase::open_newest(&file).ok()?.any_bucket_holds(&[b"members_removed"]).ok()?;
    // Unlike the database, the WAL still shows deleted keys and expired leases after a compaction.
    Some(!had_members && was_never_written(&member).ok()?)
}

/// Moves the data, the CAs, the token and the records of this server's cluster aside, and returns the new place of the
/// data. The caller must hold the lock on the data directory, and etcd must not be running.
pub fn leave_cluster(data: &DataDir) -> Result<Option<PathBuf>, AppError> {
    if !is_unused(data, true) {
        durable::remove_file(&data.first_start())?;
    }
    durable::create_dir(&data.server().join(PENDING_DIR), PRIVATE_DIR_MODE)?;
    finish_leaving(data)
}

/// Completes [`leave_cluster`], if it has begun. Every step can be repeated.
pub(crate) fn finish_leaving(data: &DataDir) -> Result<Option<PathBuf>, AppError> {
    let pending = data.server().join(PENDING_DIR);
    let now = clock::unix_seconds(clock::now());
    if !pending.is_dir() {
        return Ok(None);
    }

    let mut old = None;
    // The record is the first file to be moved, so these steps are complete if it is gone.
    if let Some(record) = record_file::load(data)? {
        let was_unused = data.first_start().exists();
        old = retire(data, &record, was_unused, now)?;
        let mut left = served::load(data).left;
        left.insert(record.cluster_id);
        served::update(data, |served| *served = ServedTimelines { left, ..ServedTimelines::default() })?;
    }

    let records =
        [data.cluster(), data.first_start(), data.founding(), data.uploads(), data.rolling(), data.restore_vote()];
    let secrets = [data.token(), data.token_state(), data.backup_keys(), data.tls()];
    for path in records.iter().chain(&secrets).filter(|path| path.exists()) {
        durable::rename(path, &pending.join(path.file_name().unwrap_or_default()))?;
        faults::point("leave::moved").map_err(system_error("set the cluster's files aside"))?;
    }

    let kept = unused_name(&data.server(), now);
    durable::rename(&pending, &kept)?;
    data.prepare()?;
    keyring::forget_own_token();

    tracing::warn!(
        event = "data-set-aside",
        to = old.as_ref().map(|old| old.display().to_string()),
        certificates = %kept.display(),
        "moved this server's separate cluster aside; it continues as a new server"
    );
    Ok(old)
}

fn retire(data: &DataDir, record: &ClusterRecord, was_unused: bool, now: u64) -> Result<Option<PathBuf>, AppError> {
    let Some(dirs) = RecoveryDirs::of(data)? else { return Ok(None) };
    if !retired::is_in_use(data) {
        return Ok(None);
    }

    if let Some(dir) = dirs.dir.open_dir(&dirs.name)? {
        let read = data.open_member()?.and_then(|member| ClientData::read(data, &member, 0).ok()?);
        let has_no_writes = data.open_member()?.is_some_and(|member| was_never_written(&member).unwrap_or(false));
        let is_empty =
            has_no_writes && read.is_some_and(|read| read.summary.keys == 0 && read.summary.auth_revision <= 1);
        let is_restored = crate::unserved::load(data).is_some_and(|recovered| recovered.has_no_own_writes());
        if !was_unused && !is_empty && !is_restored {
            retired::write_missing(&dir, MissingWrites { writes: 0 })?;
        }
        retired::write_record(&dir, record)?;
        let reason = Some(if was_unused { RetiredReason::Unused } else { RetiredReason::Rejoin });
        retired::write_note(&dir, &RetiredNote { reason, ..RetiredNote::default() })?;
    }
    Ok(dirs.retire(now)?)
}

fn unused_name(dir: &Path, now: u64) -> PathBuf {
    let mut names = (now..u64::MAX).map(|second| dir.join(format!("cluster-old-{second}")));
    names.find(|path| !path.exists()).unwrap_or_default()
}
