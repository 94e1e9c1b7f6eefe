//! Collects the facts from which `quorate_plan::space::obstacle` decides whether reclaiming space would do harm.
//!
//! A fact that cannot be observed in time postpones nothing. SQL datastores have no obstacles, because they have no
//! Raft log, and serve a snapshot from a temporary copy.

use std::time::Duration;

use quorate_api::client::post_to_all;
use quorate_api::endpoints;
use quorate_api::space::ReadinessRequest;
use quorate_base::datadir::DataDir;
use quorate_base::host;
use quorate_base::job::{JobControl, blocking};
use quorate_boltdb::wal;
use quorate_plan::defrag::has_room;
use quorate_plan::health::is_near_quota;
use quorate_plan::space::obstacle::{MemberResources, ObstacleReason, ReclaimReadiness};
use tokio::time::{Instant, sleep, timeout};

use crate::context::ServerContext;
use crate::database_lock::DatabaseLock;
use crate::etcd_metrics::{is_compacting, open_snapshots};

/// How long a snapshot may take to end before it counts as open. This includes a survey that has been cancelled.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(400);
/// How long a snapshot waits for a compaction.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const OBSERVATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The value of `snapshot-count` in `quorate_etcd::settings`.
const DEFAULT_SNAPSHOT_COUNT: u64 = 10_000;

/// Handles `request` on this server.
pub async fn own(context: &ServerContext, lock: &DatabaseLock, request: ReadinessRequest) -> ReclaimReadiness {
    let node = context.config.node_name.clone();
    if let Some(seconds) = request.compaction_seconds {
        lock.expect_compaction(request.sender, Duration::from_secs(seconds));
    }
    if !context.binary.datastore.is_etcd() || request.compaction_seconds == Some(0) {
        return ReclaimReadiness { node, ..ReclaimReadiness::default() };
    }
    let size = context.db_size().map_or(context.quota(), |size| size.file);
    if context
        .db_size()
        .is_some_and(|now| is_near_quota(now.in_use, context.quota()) || !has_room(size, context.quota()))
    {
        lock.interrupt_background_save();
    }
    let (has_open_snapshot, shortage) = tokio::join!(has_open_snapshot(context, lock), shortage(context, size));
    ReclaimReadiness { node, has_open_snapshot, is_full: !has_room(size, context.quota()), shortage }
}

/// Sends `request` to the other servers, except for the members in `skipped`, and returns the responses.
pub(crate) async fn others(
    context: &ServerContext,
    skipped: &[String],
    request: ReadinessRequest,
) -> Vec<ReclaimReadiness> {
    let own = context.facts().map(|facts| facts.member_id).ok();
    let ids = context.directory.urls().into_keys().filter(|id| Some(id) != own.as_ref() && !skipped.contains(id));
    let urls: Vec<_> = ids.filter_map(|id| context.directory.control_url(&id).map(|url| (id, url))).collect();
    if urls.is_empty() || !context.binary.datastore.is_etcd() {
        return Vec::new();
    }
    let limit = context.config.peer_timeout(REQUEST_TIMEOUT);
    let responses = post_to_all(&context.data, urls, endpoints::RECLAIM_READINESS, &request, limit).await;
    responses.unwrap_or_default().into_values().flatten().collect()
}

/// Checks whether a client or another member is reading a snapshot from the local etcd. The survey does not count,
/// because it is cancelled before a compaction or a defragmentation.
pub(crate) async fn has_open_snapshot(context: &ServerContext, lock: &DatabaseLock) -> bool {
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    loop {
        let page = context.metrics.page(Duration::ZERO, OBSERVATION_TIMEOUT).await;
        let surveys = u64::from(lock.is_surveying() && !lock.expects_compaction());
        let is_open = lock.is_opening_snapshot()
            || page.map_or(lock.is_saving_snapshot(), |page| open_snapshots(&page) > surveys);
        if !is_open || Instant::now() >= deadline {
            return is_open;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until a snapshot would not overlap with a compaction, which could double the size of the database.
pub(crate) async fn wait_for_compaction(context: &ServerContext, lock: &DatabaseLock, job: &JobControl) {
    let deadline = Instant::now() + COMPACTION_TIMEOUT;
    let is_large =
        context.binary.datastore.is_etcd() && context.db_size().is_some_and(|size| size.file > context.quota() / 2);
    while !job.is_cancelled() && Instant::now() < deadline {
        let is_busy = lock.expects_compaction()
            || (is_large
                && context
                    .metrics
                    .page(Duration::ZERO, OBSERVATION_TIMEOUT)
                    .await
                    .is_some_and(|page| is_compacting(&page)));
        if !is_busy && lock.try_open_snapshot() {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn shortage(context: &ServerContext, database_size: u64) -> Option<ObstacleReason> {
    let data = context.data.clone();
    let quota = context.quota();
    let pid = context.child.borrow().pid;
    let snapshot_count = context.config.etcd.argument("snapshot-count").and_then(|count| count.parse().ok());
    let measuring = blocking(move || MemberResources {
        quota,
        database_size,
        free_disk: host::free_bytes(&data.storage()),
        available_memory: host::available_memory(),
        etcd_memory: pid.and_then(host::memory_of).unwrap_or(0),
        wal_segments: wal_segments(&data).unwrap_or_default(),
        snapshot_count: snapshot_count.unwrap_or(DEFAULT_SNAPSHOT_COUNT),
    });
    timeout(OBSERVATION_TIMEOUT, measuring).await.ok()?.ok()?.shortage()
}

fn wal_segments(data: &DataDir) -> Option<Vec<u64>> {
    let names = data.open_member().ok()??.open_dir("wal").ok()??.names().ok()?;
    let mut indexes: Vec<u64> = names.iter().filter_map(|name| wal::first_index(name.to_str()?)).collect();
    indexes.sort_unstable();
    Some(indexes)
}
