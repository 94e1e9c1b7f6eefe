//! The server side of a survey, with which another server checks whether its data still belongs to the cluster.
//!
//! An answer states which incarnation this server is in and whether it has a quorum. This module also records resets
//! that other servers announce. `survey_client` is the client side.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_base::datadir::{DataDir, Datastore};
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::raft::LogPosition;
use quorate_base::{clock, faults, host};
use quorate_etcd::child::handle::{ChildState, ChildStatus};
use quorate_etcd::cluster::{record_file, removal};
use quorate_plan::cluster_record::{ClusterRecord, MemberRemoval};
use quorate_plan::incarnation::AnnouncedReset;
use quorate_plan::membership::member_number;
use quorate_plan::recovered::RecoveredData;
use quorate_plan::rejoin::{SurveyAnswer, SurveyRequest};
use quorate_plan::reset_check;
use quorate_plan::reset_check::AnnounceRequest;
use quorate_recovery::revision::database_revision;
use quorate_recovery::survey::earlier_incarnations;
use quorate_recovery::{retired, vote};
use quorate_sql::datastore;

use crate::cluster::view::ViewService;
use crate::maintenance_mode::MaintenanceModeService;

/// How long to wait for a linearizable read before answering that there is no quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long an exit of etcd counts towards a crash loop.
const CRASH_LOOP_WINDOW: Duration = Duration::from_secs(30);

/// Answers surveys from the data directory while this server's etcd has not been started.
#[derive(Debug)]
pub struct StartingServer {
    /// This server's node name.
    pub node: String,
    pub data: DataDir,
    pub record: ClusterRecord,
    /// The recovered data, if etcd has never run on it.
    pub unserved: Mutex<Option<RecoveredData>>,
    /// When the cluster last had a quorum, in Unix seconds. The WAL can show a later time than `record` does.
    pub last_quorum: Mutex<Option<u64>>,
    /// True while this server has withdrawn its claim to serve (see `quorate_plan::rejoin`).
    pub is_waiting: AtomicBool,
}

impl StartingServer {
    #[must_use]
    pub fn new(node: String, data: DataDir, record: ClusterRecord) -> Self {
        let last_quorum = Mutex::new(record.quorum.as_ref().map(|quorum| quorum.at));
        Self { node, data, record, unserved: Mutex::default(), last_quorum, is_waiting: AtomicBool::new(false) }
    }

    /// Answers a survey from the cluster record and the WAL. The answer never reports a quorum.
    pub async fn answer(&self, request: &SurveyRequest) -> Result<SurveyAnswer, AppError> {
        let known = self.record.servers.iter().find(|server| server.member_id == request.member_id);
        // After a crash, etcd's database lacks the last writes until etcd has applied the WAL. SQLite's is complete.
        let is_sql = self.data.datastore().is_some_and(|found| !found.is_etcd());
        let unserved = self.unserved.lock().clone();
        let last_quorum = *self.last_quorum.lock();

        let answer = SurveyAnswer {
            node: self.node.clone(),
            member_name: self.record.member_name.clone(),
            epoch: self.record.epoch,
            // A joiner reports the cluster that it is joining. Without a cluster ID, it would look like a later
            // incarnation of every cluster.
            cluster_id: self.record.current_cluster_id().to_owned(),
            lives: earlier_incarnations(&self.record),
            has_quorum: false,
            is_member: false,
            is_crashing: false,
            removal: None,
            applied: known.and_then(|server| server.applied).map(|applied| applied.index),
            committed: None,
            last_entry: last_entry(&self.data, request).await?,
            revision: if is_sql { revision(&self.data, request).await? } else { None },
            free: host::free_bytes(&self.data.storage()),
            maintenance_until: None,
            clock: Some(clock::unix_seconds(clock::now())),
            members: Some(self.record.member_count()),
            is_waiting: self.is_waiting.load(Ordering::SeqCst),
            is_unserved: unserved.is_some(),
            recovered: unserved.or_else(|| self.record.recovered.clone()),
            last_quorum,
            has_other_cas: false,
            heard: None,
        };
        with_identity_of_copy(answer, &self.data, &self.record, request).await
    }
}

/// Takes the cluster ID from the local copy of a shared database, if the request compares the servers' data. The record
/// is only updated by a health check, which fails if the database is lost right after a restore.
async fn with_identity_of_copy(
    answer: SurveyAnswer,
    data: &DataDir,
    record: &ClusterRecord,
    request: &SurveyRequest,
) -> Result<SurveyAnswer, AppError> {
    if !request.with_last_entry || !data.datastore().is_some_and(Datastore::is_shared) {
        return Ok(answer);
    }

    let data = data.clone();
    let in_copy = blocking(move || datastore::sqlite_cluster_id(&data.open_member().ok()??)).await?;
    let cluster_id = in_copy.map_or_else(|| answer.cluster_id.clone(), |id| format!("{id:x}"));
    Ok(SurveyAnswer { lives: record.incarnations_of_copy(&cluster_id), cluster_id, ..answer })
}

/// Returns the position of the last entry in the WAL, if the request asks for it.
async fn last_entry(data: &DataDir, request: &SurveyRequest) -> Result<Option<LogPosition>, AppError> {
    let data = data.clone();
    if !request.with_last_entry {
        return Ok(None);
    }
    Ok(blocking(move || vote::recorded_log_end(&data)).await??.map(|end| end.last))
}

/// Returns the revision of the database, if the request asks for the last entry and the database can be read.
async fn revision(data: &DataDir, request: &SurveyRequest) -> Result<Option<i64>, AppError> {
    let data = data.clone();
    if !request.with_last_entry {
        return Ok(None);
    }
    let read = move || {
        vote::previous_member(&data).map_or_else(|| Some(database_revision(&data)), |old| retired::last_revision(&old))
    };
    Ok(blocking(read).await?.filter(|revision| *revision > 0))
}

/// Records another server's announcement that it is about to reset or restore the cluster, or the withdrawal of that
/// announcement. If two servers announce at the same time, only the first succeeds.
///
/// # Errors
/// Fails if a different server has already announced a reset, or if the cluster record cannot be written.
pub async fn announce(data: &DataDir, request: AnnounceRequest) -> Result<(), AppError> {
    let data = data.clone();
    blocking(move || {
        record_file::change(&data, |record| {
            let now = clock::unix_seconds(clock::now());
            let announced = reset_check::announced(record.announced.as_ref(), &request)?
                .map(|announced| AnnouncedReset { heard: announced.heard.or(Some(now)), ..announced });
            Ok::<_, AppError>((announced != record.announced).then_some(ClusterRecord { announced, ..record }))
        })
    })
    .await?
}

/// Facts about the requesting member that a quorum has confirmed.
struct ConfirmedMembership {
    is_member: bool,
    removal: Option<MemberRemoval>,
    committed: u64,
    /// The current cluster ID. On a shared database, it can have changed since the last health check.
    cluster_id: String,
}

/// Checks whether etcd has exited repeatedly and has not become healthy since. A single exit does not count, because
/// the restarted etcd usually votes within seconds.
fn keeps_exiting(child: &ChildStatus) -> bool {
    let recent = child.exits.iter().filter(|at| at.elapsed() < CRASH_LOOP_WINDOW).count();
    child.state == ChildState::Failed || (recent > 1 && !matches!(child.state, ChildState::Running(_)))
}

/// Answers another server's survey while this server is running.
pub async fn answer(
    view: &ViewService,
    maintenance_mode: &MaintenanceModeService,
    request: &SurveyRequest,
) -> Result<SurveyAnswer, AppError> {
    let service = &view.cluster;
    let data = service.context.data.clone();
    let member = member_number(&request.member_id);
    let record = blocking(move || record_file::load(&data)).await??.unwrap_or_default();
    let facts = service.facts().ok();
    let is_crashing = keeps_exiting(&service.context.child.borrow());

    let listed = async {
        let mut etcd = service.etcd().await?;
        let members = etcd.linearizable_member_list().await?;
        let is_member = members.iter().any(|listed| listed.id == request.member_id);
        let removal = if is_member { None } else { removal::read(&mut etcd, member).await? };
        let report = etcd.report().await?;
        let committed = report.raft_applied_index;
        Ok::<_, AppError>(ConfirmedMembership { is_member, removal, committed, cluster_id: report.cluster_id })
    };

    let listed = match &facts {
        Some(_) => tokio::time::timeout(service.context.config.peer_timeout(2 * QUORUM_TIMEOUT) / 2, listed)
            .await
            .ok()
            .and_then(Result::ok),
        // The local etcd has just started, or is waiting for a quorum.
        None => None,
    };

    // Prefer etcd's cluster ID, because the record is written shortly after the member first becomes healthy.
    let current = listed.as_ref().map(|listed| listed.cluster_id.clone());
    let serves = current.or(facts.map(|facts| facts.cluster_id));
    let serves = serves.unwrap_or_else(|| record.current_cluster_id().to_owned());
    if request.cluster_id != serves
        && let Some(caller) = request.control_url.as_ref().and_then(|url| url.parse().ok())
    {
        service.callers.add(caller);
    }

    let answer = SurveyAnswer {
        node: service.context.config.node_name.clone(),
        member_name: view.cluster.context.member_name.clone(),
        epoch: service.context.epoch,
        cluster_id: serves,
        lives: earlier_incarnations(&record),
        has_quorum: listed.is_some(),
        is_member: listed.as_ref().is_some_and(|listed| listed.is_member),
        is_crashing,
        committed: listed.as_ref().map(|listed| listed.committed),
        removal: listed.and_then(|listed| listed.removal),
        applied: view.applied().get(&request.member_id).map(|applied| applied.index),
        last_entry: last_entry(&service.context.data, request).await?,
        revision: revision(&service.context.data, request).await?,
        free: host::free_bytes(&service.context.data.storage()),
        maintenance_until: maintenance_mode.current().await.map(|mode| mode.until),
        // The fault point lets a test imitate version 0.1.0, which does not send its clock.
        clock: faults::point("survey::clock").ok().map(|()| clock::unix_seconds(clock::now())),
        members: Some(record.member_count()),
        is_waiting: false,
        is_unserved: false,
        recovered: record.recovered.clone(),
        last_quorum: record.quorum.as_ref().map(|quorum| quorum.at),
        has_other_cas: false,
        heard: None,
    };
    with_identity_of_copy(answer, &service.context.data, &record, request).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn of_two_servers_that_announce_a_reset_at_the_same_time_one_is_first() {
        for _ in 0..20 {
            let dir = tempfile::tempdir().unwrap();
            let data = DataDir::new(dir.path());
            quorate_base::durable::create_dir_all(&data.server(), 0o700).unwrap();
            let announcing = ["a", "b", "c", "d"].map(|node| {
                let (data, at) = (data.clone(), "now".to_owned());
                let (cluster_id, node_name) = ("c".to_owned(), node.to_owned());
                let request =
                    AnnounceRequest { cluster_id, node: node_name, at, is_forced: false, is_withdrawn: false };
                tokio::spawn(async move { announce(&data, request).await.is_ok().then_some(node) })
            });
            let mut first = Vec::new();
            for one in announcing {
                first.extend(one.await.unwrap());
            }
            let recorded = record_file::load(&data).unwrap().unwrap().announced.unwrap();
            assert_eq!(first, [recorded.node]);
        }
    }

    /// If a server with an interrupted join looked like a later incarnation, all other servers would wait for it.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_server_that_joins_is_in_the_cluster_that_it_joins() {
        let dir = tempfile::tempdir().unwrap();
        let answer_of = async |record: ClusterRecord| {
            let server = StartingServer::new("a".into(), DataDir::new(dir.path()), record);
            let request = SurveyRequest { member_id: "1".into(), cluster_id: "c1".into(), ..SurveyRequest::default() };
            server.answer(&request).await.unwrap().cluster_id
        };
        let joining = ClusterRecord { joining: Some("c2".into()), ..ClusterRecord::default() };
        assert_eq!(answer_of(joining).await, "c2");
        assert_eq!(answer_of(ClusterRecord { cluster_id: "c1".into(), ..ClusterRecord::default() }).await, "c1");
    }
}
