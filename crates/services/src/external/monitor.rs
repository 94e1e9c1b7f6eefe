//! The task that polls an external etcd, publishes its health, and notices if it is replaced or goes back.
//!
//! It sends at most one request per second on average. An etcd that is down never ends the task.

use std::sync::Arc;
use std::time::Duration;

use quorate_base::error::ErrorReport;
use quorate_base::job::blocking;
use quorate_base::{clock, log_failure};
use quorate_etcd::cluster::external_record::{ExternalRecord, PreviousCluster};
use quorate_plan::external::history::EtcdProgress;
use quorate_plan::external::members::voters;
use quorate_plan::external::problems::Rollback;
use quorate_snapshot::external::progress_of;
use quorate_snapshot::list;
use quorate_snapshot::manifest::Manifest;
use quorate_snapshot::store::SnapshotStore as _;
use quorate_snapshot::store::local::LocalStore;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::etcd_health::EtcdHealth;
use crate::external::{ExternalService, ExternalView, poll};
use crate::snapshots::service::{dir, refresh_history};
use crate::state::ServerState;

const MIN_POLL_INTERVAL: Duration = Duration::from_secs(5);
const QUOTA_TTL: Duration = Duration::from_secs(60);
const QUOTA_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a changed cluster ID or a rollback is reported, in seconds.
const NOTICE_TTL_SECONDS: u64 = 86_400;

/// Polls the external etcd until the server stops.
pub async fn run(state: Arc<ServerState>, service: Arc<ExternalService>, health: watch::Sender<EtcdHealth>) {
    let context = &state.context;
    let snapshots = state.snapshots.clone();
    let _ = blocking(move || refresh_history(&snapshots)).await;

    let mut highest = None;
    let mut leader = None;
    let mut quota_read_at = None;
    loop {
        // Read this before the poll, so that etcd cannot be behind the snapshot unless it has gone back.
        let newest = state.snapshots.history().last_good;
        let known = service.view().members.iter().map(|member| member.listed.clone()).collect();
        let view = poll::poll(&service.etcd, known).await;

        // The quota can only change when etcd is restarted.
        quota_read_at.take_if(|at: &mut Instant| view.serving.is_none() || at.elapsed() > QUOTA_TTL);
        if let Some(facts) = &view.serving {
            if quota_read_at.is_none() {
                quota_read_at = Some(Instant::now());
                if let Ok(Some(quota)) = tokio::time::timeout(QUOTA_TIMEOUT, service.etcd.quota()).await {
                    *service.quota.lock() = Some(quota);
                }
            }

            if leader.replace(facts.leader_id.clone()).is_some_and(|before| before != facts.leader_id) {
                state.view.count_leader_change();
            }
            let reports = view.members.iter().filter_map(|member| member.report.as_ref());
            if let Some(report) = reports.filter(|report| report.leader_id != 0).max_by_key(|report| report.raft_term) {
                state.incidents.journal.observe_leader(report.raft_term, &format!("{:x}", report.leader_id));
            }

            let newest =
                newest.filter(|manifest| manifest.external.is_some() && manifest.cluster_id == facts.cluster_id);
            let mut record = service.record();
            if update_cluster_id(&mut record, &facts.cluster_id) {
                highest = None;
            }
            if !facts.member_list.is_empty() {
                record.voters = voters(&facts.member_list);
            }

            let before = highest.or(newest.as_ref().map(progress_of)).unwrap_or_default();
            highest = Some(check_progress(&state, &service, &mut record, before, &view, newest).await);
            store_record(&state, &service, record).await;
        }

        let pause = MIN_POLL_INTERVAL.max(Duration::from_secs(view.requests.into()) + Duration::from_secs(1));
        let why = || view.failure.as_ref().map_or_default(|failure| failure.message.clone());
        let seen = view.serving.clone().map_or_else(|| EtcdHealth::Unhealthy(why()), EtcdHealth::Healthy);
        *service.view.lock() = Arc::new(view);
        health.send_replace(seen);
        context.defragmentation.count_check();

        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = context.defragmentation.check_now.notified() => {}
        }
    }
}

/// Records the current cluster ID, and returns true if it has changed.
fn update_cluster_id(record: &mut ExternalRecord, cluster_id: &str) -> bool {
    let now = clock::unix_seconds(clock::now());
    record.previous_cluster.take_if(|previous| now.abs_diff(previous.until) > NOTICE_TTL_SECONDS);
    let previous = std::mem::replace(&mut record.cluster_id, cluster_id.to_owned());
    if previous.is_empty() || previous == cluster_id {
        return false;
    }
    tracing::warn!(
        event = "external-cluster-changed",
        previous,
        cluster_id,
        "the external etcd has a new cluster ID; snapshots of the previous cluster are no longer pruned"
    );
    record.previous_cluster = Some(PreviousCluster { cluster_id: previous, until: now });
    record.rollback = None;
    true
}

/// Records a rollback and holds the local snapshots if etcd is behind `before`. Returns the progress to compare the
/// next poll with.
async fn check_progress(
    state: &ServerState,
    service: &ExternalService,
    record: &mut ExternalRecord,
    before: EtcdProgress,
    view: &ExternalView,
    newest: Option<Manifest>,
) -> EtcdProgress {
    let now = clock::unix_seconds(clock::now());
    let local = LocalStore(dir(&state.snapshots));
    let find = async |name: Option<String>| {
        let dir = local.0.clone();
        blocking(move || list::one(&dir, name?.as_ref())).await.ok().flatten()
    };

    if let Some(rollback) = &record.rollback {
        let is_released = find(rollback.snapshot.clone()).await.is_some_and(|listed| !listed.is_held());
        // If the archive has forked, the operator decides between its timelines instead.
        let has_forked = !state.snapshots.timelines.borrow().conflicts.is_empty();
        if is_released || has_forked || now.abs_diff(rollback.at) > NOTICE_TTL_SECONDS {
            record.rollback = None;
        }
    }

    if !view.progress.is_behind(before) {
        return view.progress;
    }

    // The members that responded may only be lagging, so confirm it with a linearizable read.
    let Some(source) = service.etcd.source().await.ok().filter(|source| source.has_quorum) else { return before };
    let report = &source.status.report;
    let confirmed = EtcdProgress { revision: report.revision, raft_index: report.raft_applied_index };

    if confirmed.is_behind(before) && report.cluster_id == record.cluster_id {
        let snapshot = newest.map(|manifest| manifest.name);
        let earlier = local.list().await.unwrap_or_default();
        for listed in earlier.iter().filter(|listed| listed.origin().cluster_id == record.cluster_id) {
            if let Err(failure) = local.hold(listed, true).await {
                log_failure!(error, failure.to_report(), "cannot hold a snapshot from before etcd went back");
            }
        }
        record.rollback =
            Some(Rollback { at: now, revision_before: before.revision, revision_after: confirmed.revision, snapshot });
        state.snapshots.recheck_outlook();
    }

    confirmed
}

async fn store_record(state: &ServerState, service: &ExternalService, record: ExternalRecord) {
    if std::mem::replace(&mut *service.record.lock(), record.clone()) == record {
        return;
    }
    let data = state.context.data.clone();
    if let Ok(Err(error)) = blocking(move || record.write(&data)).await {
        log_failure!(error, ErrorReport::of(&error), "cannot write the record of the external etcd");
    }
}
