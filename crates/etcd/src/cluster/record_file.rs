//! Reads and updates the cluster record, `server/cluster.json`.
//!
//! The record is read at startup and updated whenever etcd is healthy. Those updates never overwrite it with the
//! details of a different cluster, and nothing overwrites a record that cannot be read.

use std::collections::BTreeMap;
use std::path::PathBuf;

use parking_lot::Mutex;
use quorate_base::datadir::{DataDir, Datastore};
use quorate_base::durable::WriteError;
use quorate_base::error::diagnostic;
use quorate_base::version::EtcdVersion;
use quorate_base::{clock, shell};
use quorate_plan::cluster_record::{
    AppliedEntry, ClusterRecord, ClusterRecordError, DistrustCause, MAX_RECORDED_REVISION_LAG, MemberIdentity,
    MemberRemoval, ServerRecord,
};
use quorate_plan::incarnation::{Incarnation, LastQuorum};
use quorate_plan::membership::renamed;
use quorate_plan::snapshot_owner::SnapshotOwner;

use crate::client::MemberHealth;
use crate::cluster::external_record::ExternalRecord;

/// The cluster record exists but cannot be read or parsed.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the cluster record {}", path.display())]
pub struct ClusterRecordUnreadable {
    path: PathBuf,
    source: ClusterRecordError,
}

diagnostic! { ClusterRecordUnreadable {
    Self { source: ClusterRecordError::NewerVersion { .. }, .. } => ClusterRecordUnreadable(
        "run the newer version of quorate that wrote the file"
    ),
    Self { path, .. } => ClusterRecordUnreadable(
        "restore the file from a backup. If db/etcd/member is intact, you can instead run `mv {0} {0}.bad` and start \
         the server. Without that data, the server would bootstrap an empty cluster",
        shell::quote_path(path)
    ),
}}

/// The data belongs to a different cluster from the one in the cluster record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the data in db/etcd has been replaced: it belongs to cluster {found}, but this server was in cluster {recorded}"
)]
pub struct WrongCluster {
    pub recorded: String,
    /// The cluster ID in the data.
    pub found: String,
    path: PathBuf,
}

diagnostic! { WrongCluster {
    Self { path, .. } => WrongCluster(
        "put this server's own db/etcd back. To keep the current data instead, run `mv {0} {0}.old` and start the \
         server again", shell::quote_path(path)
    ),
}}

/// The cluster record could not be updated.
#[derive(Debug, thiserror::Error)]
pub enum RecordWriteError {
    /// The existing record cannot be read, so it was left in place.
    #[error(transparent)]
    Unreadable(#[from] ClusterRecordUnreadable),
    #[error(transparent)]
    Write(#[from] WriteError),
}

diagnostic! { RecordWriteError [Unreadable, Write] {
}}

/// The result of updating the cluster record from a healthy member.
#[derive(Debug)]
pub enum RecordOutcome {
    Unchanged,
    Saved,
    /// etcd is serving a different cluster. Nothing was written, and etcd must be stopped.
    WrongCluster(WrongCluster),
    /// The existing record cannot be read. Nothing was written.
    Unreadable(ClusterRecordUnreadable),
}

/// The facts for the cluster record that etcd itself does not report.
#[derive(Clone, Debug)]
pub struct RecordInput {
    pub data: DataDir,
    pub epoch: u64,
    pub member_name: String,
    pub etcd_version: EtcdVersion,
    /// The control URL of each server, by member ID.
    pub control_urls: BTreeMap<String, String>,
    /// The current node names of the other servers, by member ID.
    pub nodes: BTreeMap<String, String>,
    /// The IDs of the members that quorate does not run.
    pub unmanaged: Vec<String>,
    /// The last entry that each other member had applied when it was polled, by member ID.
    pub applied: BTreeMap<String, AppliedEntry>,
}

/// Reads the cluster record. Returns `None` if the file does not exist.
///
/// # Errors
/// Fails if the file exists but is unusable. That must not be treated as a missing record, because the record may be
/// what prevents an unsafe start.
pub fn load(data: &DataDir) -> Result<Option<ClusterRecord>, ClusterRecordUnreadable> {
    let path = data.cluster();
    ClusterRecord::read(&path).map_err(|source| ClusterRecordUnreadable { path, source })
}

/// Held from reading the record until writing it, because several tasks update different parts of the record
/// concurrently.
static UPDATE_LOCK: Mutex<()> = Mutex::new(());

/// Reads the cluster record, passes it to `change`, and writes the result. If `change` returns `None`, the record is
/// left as it is. Blocks until the write is synced.
///
/// # Errors
/// Fails if `change` fails, or if the record cannot be read or written.
pub fn change<E: From<RecordWriteError>>(
    data: &DataDir,
    change: impl FnOnce(ClusterRecord) -> Result<Option<ClusterRecord>, E>,
) -> Result<(), E> {
    let _one = UPDATE_LOCK.lock();
    let record = load(data).map_err(RecordWriteError::from)?.unwrap_or_default();
    let Some(changed) = change(record)? else { return Ok(()) };
    Ok(changed.write(&data.cluster()).map_err(RecordWriteError::from)?)
}

/// Updates the cluster record with what a healthy member reports, and writes it if anything has changed.
pub fn save_if_changed(input: &RecordInput, facts: &MemberHealth) -> Result<RecordOutcome, WriteError> {
    let _one = UPDATE_LOCK.lock();
    let before = match load(&input.data) {
        Ok(before) => before,
        Err(error) => return Ok(RecordOutcome::Unreadable(error)),
    };
    if let Err(wrong) = compare_cluster_id(&input.data, before.as_ref(), &facts.cluster_id) {
        return Ok(RecordOutcome::WrongCluster(wrong));
    }

    let mut now = ClusterRecord {
        cluster_id: facts.cluster_id.clone(),
        epoch: before.as_ref().map_or(input.epoch, |before| before.epoch.max(input.epoch)),
        member_id: facts.member_id.clone(),
        member_name: input.member_name.clone(),
        etcd_version: Some(input.etcd_version),
        revision: match before.as_ref().map_or(0, |before| before.revision) {
            0 => facts.revision,
            known if facts.revision - known > MAX_RECORDED_REVISION_LAG => facts.revision,
            known => known,
        },
        joining: None,
        records_copies: true,
        // A healthy member is evidently no longer removed.
        removal: None,
        ..before.clone().unwrap_or_default()
    };

    let listed = facts.member_list.iter().map(|listed| ServerRecord {
        node: input.nodes.get(&listed.id).and_then(|node| renamed(listed, node)),
        name: listed.name.clone(),
        member_id: listed.id.clone(),
        peer_urls: listed.peer_urls.clone(),
        client_urls: listed.client_urls.clone(),
        control_url: input.control_urls.get(&listed.id).cloned(),
        is_unmanaged: listed.id != facts.member_id && input.unmanaged.contains(&listed.id),
        applied: input.applied.get(&listed.id).copied(),
        ..ServerRecord::default()
    });
    now.update_servers(listed, clock::unix_seconds(clock::now()));
    now.expects_others &= now.member_count() < 2;
    let voters = facts.member_list.iter().filter(|member| !member.is_learner).count();
    now.founders.take_if(|founders| voters >= *founders);
    if now.epoch > 1 {
        let same = before.as_ref().filter(|before| before.cluster_id == now.cluster_id);
        now.most_members = same.and_then(|before| before.most_members).max(Some(facts.member_list.len()));
    }

    if before.as_ref() == Some(&now) {
        return Ok(RecordOutcome::Unchanged);
    }
    now.with_lineage_from(before.as_ref()).write(&input.data.cluster())?;
    Ok(RecordOutcome::Saved)
}

/// Clears another server's announcement of a reset that did not happen.
///
/// # Errors
/// Fails if the record cannot be read or written.
pub fn forget_announcement(data: &DataDir) -> Result<(), RecordWriteError> {
    change(data, |record| Ok(record.announced.is_some().then_some(ClusterRecord { announced: None, ..record })))
}

/// How many later incarnations are remembered. This is more than an operator would create while an earlier incarnation
/// is still serving.
const MAX_LATER_INCARNATIONS: usize = 16;

/// Records that the cluster had a quorum at the Unix time `at`. `applied` is the Raft index that this member had
/// applied by then, and `later` lists the cluster IDs of the later incarnations that were known.
///
/// # Errors
/// Fails if the record cannot be read or written.
pub fn record_quorum(
    data: &DataDir,
    cluster_id: &str,
    at: u64,
    applied: Option<u64>,
    later: &[String],
) -> Result<(), RecordWriteError> {
    change(data, |record| {
        let mut known = record.quorum.clone().unwrap_or_default().later_lives;
        let new: Vec<String> = later.iter().filter(|id| !known.contains(id)).cloned().collect();
        known.extend(new);
        let later_lives = known.split_off(known.len().saturating_sub(MAX_LATER_INCARNATIONS));
        let quorum = Some(LastQuorum { at, later_lives, applied });
        // The server may have joined a different cluster in the meantime.
        let is_new = record.cluster_id == cluster_id && record.quorum != quorum;
        Ok(is_new.then_some(ClusterRecord { quorum, ..record }))
    })
}

/// Restores the cluster's earlier incarnations to a record that has none. On a shared database, they also replace the
/// list from an earlier `epoch`, because a restore on another server does not update this server's record.
///
/// # Errors
/// Fails if the record cannot be read or written.
pub fn restore_incarnations(data: &DataDir, epoch: u64, lives: Vec<Incarnation>) -> Result<(), RecordWriteError> {
    change(data, |record| {
        // Do not create a record if the file does not exist.
        let is_outdated = record.epoch < epoch && data.datastore().is_some_and(Datastore::is_shared);
        let lacks = (record.lives.is_empty() || is_outdated) && record != ClusterRecord::default();
        Ok(lacks.then(|| ClusterRecord { epoch: record.epoch.max(epoch), lives, ..record }))
    })
}

/// Marks the local data as unusable. The next start replaces it as soon as a quorum of the other servers responds.
///
/// # Errors
/// Fails if the record cannot be read or written.
pub fn mark_distrusted(data: &DataDir, cause: DistrustCause, why: &str) -> Result<(), RecordWriteError> {
    change(data, |record| {
        Ok(Some(ClusterRecord { distrusted: Some(why.to_owned()), distrusted_by: Some(cause.into()), ..record }))
    })
}

/// Records that this member was removed from the cluster.
///
/// # Errors
/// Fails if the record cannot be read or written.
pub fn record_removal(data: &DataDir, removal: &MemberRemoval) -> Result<(), RecordWriteError> {
    change(data, |record| {
        let is_new = record.removal.as_ref() != Some(removal);
        Ok(is_new.then(|| ClusterRecord { removal: Some(removal.clone()), ..record }))
    })
}

/// Checks that `cluster_id` is the cluster in the record on disk. The check passes if the record cannot be read.
pub fn check_cluster_id(data: &DataDir, cluster_id: &str) -> Result<(), WrongCluster> {
    compare_cluster_id(data, load(data).ok().flatten().as_ref(), cluster_id)
}

/// Checks that the cluster ID `found` matches `recorded`. The check passes if the recorded member was never healthy.
pub fn compare_cluster_id(data: &DataDir, recorded: Option<&ClusterRecord>, found: &str) -> Result<(), WrongCluster> {
    // On a shared database, the cluster ID legitimately changes when another server restores a snapshot.
    let is_shared = data.datastore().is_some_and(Datastore::is_shared);
    match recorded.filter(|recorded| recorded.was_healthy() && recorded.cluster_id != found && !is_shared) {
        Some(recorded) => {
            let recorded = recorded.cluster_id.clone();
            let found = found.to_owned();
            Err(WrongCluster { recorded, found, path: data.cluster() })
        }
        None => Ok(()),
    }
}

/// Returns the identities that determine which snapshots belong to this server, which is named `node`. `present` is the
/// server's current identity if the caller has it from another source.
#[must_use]
pub fn snapshot_owner(data: &DataDir, node: &str, present: Option<MemberIdentity>) -> SnapshotOwner {
    match load(data) {
        Ok(Some(record)) => {
            let had_others = record.had_unknown_identities();
            let recorded = record.identity();
            let cluster_id = present.as_ref().map_or(&recorded.cluster_id, |present| &present.cluster_id).clone();
            SnapshotOwner::new(node, record.lineage.into_iter().chain([recorded]).chain(present), had_others)
                .in_cluster(&cluster_id)
        }
        // Without a record, snapshots can only be matched by node name, and by the ID of an external cluster.
        Ok(None) | Err(_) => {
            SnapshotOwner::named(node).in_cluster(&ExternalRecord::load(data).unwrap_or_default().cluster_id)
        }
    }
}

/// Writes the record for a cluster that is about to be created or joined, or whose data has just been put in place. The
/// lineage is carried over from the previous record.
///
/// # Errors
/// Fails if the previous record cannot be read or the new record cannot be written.
pub fn write(data: &DataDir, record: &ClusterRecord) -> Result<(), RecordWriteError> {
    let _one = UPDATE_LOCK.lock();
    let record = record.clone().with_lineage_from(load(data)?.as_ref());
    Ok(record.write(&data.cluster())?)
}
