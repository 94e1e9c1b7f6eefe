//! The samples and findings that the tasks of this module share, and the outlook that the status shows.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_api::space::{ReadinessRequest, SpaceReport};
use quorate_base::error::AppError;
use quorate_base::job::JobControl;
use quorate_etcd::settings::ListenAddresses;
use quorate_plan::health::is_near_quota;
use quorate_plan::space::forecast::busiest_prefix;
use quorate_plan::space::obstacle::{self, ObstacleReason, ReclaimObstacle, ReclaimStep};
use quorate_plan::space::outlook::{GrowthCause, PostponedReclaim, ShortenedHistory, SpaceForecast, SpaceOutlook};
use quorate_plan::space::series::SpaceSeries;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::cluster::view::ViewService;
use crate::context::ServerContext;
use crate::maintenance::{MaintenanceService, has_nospace_alarm};
use crate::reclaim_readiness;
use crate::snapshots::archive::writer::reserved_bytes;
use crate::snapshots::service::SnapshotService;
use crate::space::report::{self, MeasuredDatabase, SpaceLimits};

/// How long an early compaction is reported. After that time, the history has its usual length again.
const SHORTENED_TTL: Duration = Duration::from_secs(3600);
/// How long a snapshot may postpone a step before that is reported.
const OPEN_SNAPSHOT_GRACE: Duration = Duration::from_secs(10);

/// What a server knows about the growth of its database.
#[derive(Debug)]
pub struct SpaceService {
    pub(super) context: Arc<ServerContext>,
    pub(super) snapshots: Arc<SnapshotService>,
    pub(super) maintenance: Arc<MaintenanceService>,
    pub(super) view: Arc<ViewService>,
    pub(super) series: watch::Sender<SpaceSeries>,
    pub(super) forecast: Mutex<Option<SpaceForecast>>,
    /// The last measurement of the contents.
    pub(super) contents: Mutex<Option<SpaceReport>>,
    /// True if the database has stayed near its quota since `contents` was measured. Otherwise, the measurement does
    /// not show what has filled it.
    pub(super) is_measured_near_quota: AtomicBool,
    pub(super) shortened: Mutex<Option<(Instant, ShortenedHistory)>>,
    /// Since when a step has been postponed.
    postponed_since: Mutex<Option<Instant>>,
    pub(super) postponed: Mutex<Option<PostponedReclaim>>,
}

impl SpaceService {
    #[must_use]
    pub fn new(snapshots: Arc<SnapshotService>, maintenance: Arc<MaintenanceService>, view: Arc<ViewService>) -> Self {
        Self {
            context: snapshots.context.clone(),
            snapshots,
            maintenance,
            view,
            series: watch::Sender::default(),
            forecast: Mutex::default(),
            contents: Mutex::default(),
            is_measured_near_quota: AtomicBool::new(false),
            shortened: Mutex::default(),
            postponed_since: Mutex::default(),
            postponed: Mutex::default(),
        }
    }

    /// Returns the seconds until the database is full, if it is growing.
    #[must_use]
    pub fn full_in_seconds(&self) -> Option<u64> {
        self.forecast.lock().as_ref().map(|forecast| forecast.full_in_seconds)
    }

    /// Returns the size of the free pages that need no attention, because this server removes them if necessary.
    pub(crate) fn reusable_bytes(&self) -> u64 {
        let Some(size) = self.context.db_size() else { return 0 };
        if self.may_repair() { size.file.saturating_sub(size.in_use) } else { 0 }
    }

    pub(super) fn is_near_quota(&self) -> bool {
        let file = self.context.db_size().unwrap_or_default().file;
        is_near_quota(file.saturating_sub(self.reusable_bytes()), self.context.quota())
    }

    /// Sends `request` to all servers that are up, and returns the reason to postpone `step`.
    pub(super) async fn find_obstacle(&self, step: ReclaimStep, request: ReadinessRequest) -> Option<ReclaimObstacle> {
        let view = self.view.latest();
        let down =
            view.iter().flat_map(|view| view.members().filter(|one| !view.statuses.contains_key(&one.listed.id)));
        let down: Vec<_> = down.filter(|member| !member.serves()).map(|member| member.listed.id.clone()).collect();
        let (own, others) = tokio::join!(
            Box::pin(reclaim_readiness::own(&self.context, &self.snapshots.lock, request)),
            Box::pin(reclaim_readiness::others(&self.context, &down, request))
        );
        obstacle::find(step, &own, &others)
    }

    /// Records why the last round has postponed a step, for the status and the log.
    pub(super) fn note_obstacle(&self, obstacle: Option<ReclaimObstacle>) {
        let mut since = self.postponed_since.lock();
        *since = obstacle.as_ref().map(|_| since.unwrap_or_else(Instant::now));
        let has_lasted = since.is_some_and(|since| since.elapsed() >= OPEN_SNAPSHOT_GRACE);
        let reported = obstacle.filter(|obstacle| has_lasted || obstacle.reason != ObstacleReason::OpenSnapshot);

        let is_new = self.postponed.lock().is_none();
        if is_new && let Some(obstacle) = &reported {
            tracing::warn!(event = "reclaim-postponed", "not reclaiming database space, because {}", obstacle.cause());
        }
        let prefix = || busiest_prefix(&self.series.borrow(), self.context.quota());
        *self.postponed.lock() = reported.map(|obstacle| PostponedReclaim { obstacle, prefix: prefix() });
    }

    /// Returns this server's own findings.
    #[must_use]
    pub fn own_outlook(&self) -> SpaceOutlook {
        let forecast = self.forecast.lock().clone();
        let is_near = self.is_near_quota() && self.is_measured_near_quota.load(Ordering::Relaxed);
        let are_leases_growing = forecast.as_ref().is_some_and(|forecast| forecast.cause == GrowthCause::Leases);
        let contents = self.contents.lock().clone().unwrap_or_default();
        let are_leases_largest = contents.leases.bytes > contents.largest.as_ref().map_or(0, |largest| largest.bytes);
        SpaceOutlook {
            forecast,
            leases: (are_leases_growing || (is_near && are_leases_largest)).then_some(contents.leases),
            largest: if is_near { contents.largest } else { None },
            shortened: self.shortened.lock().filter(|(at, _)| at.elapsed() < SHORTENED_TTL).map(|(_, history)| history),
            postponed: self.postponed.lock().clone(),
        }
    }

    /// Returns the findings with the last early compaction of any server, because all members share their history.
    #[must_use]
    pub fn outlook(&self) -> SpaceOutlook {
        let own = self.own_outlook();
        let view = self.view.latest();
        let others = || view.iter().flat_map(|view| view.statuses.values()).map(|status| &status.space);
        let shortened = others().filter_map(|other| other.shortened).chain(own.shortened);
        SpaceOutlook { shortened: shortened.max_by_key(|history| history.compact_revision), ..own }
    }

    /// Checks whether the configuration allows this server to defragment and to disarm the alarm.
    pub(super) fn may_repair(&self) -> bool {
        self.context.external.is_none()
            && self.context.unmanaged_members().is_empty()
            && self.maintenance.settings().auto_defrag
            && !self.maintenance.keeps_alarm.load(Ordering::Relaxed)
    }

    /// Checks whether this server may compact ahead of etcd's schedule now.
    pub(super) async fn may_compact(&self) -> bool {
        self.may_repair() && !self.context.config.etcd.has_compaction_setting() && !self.is_paused().await
    }

    pub(super) async fn is_paused(&self) -> bool {
        self.maintenance.maintenance_mode.current().await.is_some()
    }

    /// Measures the contents of the database. Returns `None` if another operation needs the database, because a
    /// defragmentation would block all requests while it waits for the measurement.
    pub(super) async fn measure_contents(&self) -> Result<Option<SpaceReport>, AppError> {
        let context = &self.context;
        let job = JobControl::default();
        let Some(_turn) = self.snapshots.lock.acquire_in_background(&job) else { return Ok(None) };
        if self.snapshots.lock.expects_compaction() {
            return Ok(None);
        }

        let _surveying = self.snapshots.lock.begin_survey();
        let url = ListenAddresses::local_client_url(&context.config);
        let database = match &context.external {
            Some(external) => MeasuredDatabase::External { etcd: &external.etcd, scratch_dir: context.data.root() },
            None => MeasuredDatabase::Local { data: &context.data, client_url: &url },
        };

        let is_copied = context.external.is_some() || !context.binary.datastore.is_etcd();
        if is_copied && context.facts().is_ok_and(|member| !has_nospace_alarm(&member)) {
            // The copy must not take the room that the archive needs to keep recording.
            let size = context.db_size().unwrap_or_default().file;
            report::require_room(context.data.root().to_path_buf(), size + reserved_bytes(&self.snapshots)).await?;
        }

        let limits = SpaceLimits { quota: context.quota(), disk_free: None };
        let is_near = self.is_near_quota();
        let report = tokio::select! {
            report = Box::pin(report::measure(database, limits, 0)) => report?,
            () = self.wait_until_database_is_needed(&job) => return Ok(None),
            () = context.wait_for_shutdown() => return Ok(None),
        };

        *self.contents.lock() = Some(report.clone());
        self.is_measured_near_quota.store(is_near, Ordering::Relaxed);
        Ok(Some(report))
    }

    async fn wait_until_database_is_needed(&self, job: &JobControl) {
        const POLL_INTERVAL: Duration = Duration::from_millis(50);
        // etcd reuses no pages during the measurement, which must not fill the database.
        let in_use = || self.context.db_size().unwrap_or_default().in_use;
        let limit = in_use() + self.context.quota().saturating_sub(in_use()) / 4;
        let is_filling = || {
            self.context.binary.datastore.is_etcd()
                && self.context.facts().is_ok_and(|member| !has_nospace_alarm(&member))
                && in_use() > limit
        };
        while !job.is_cancelled() && !self.snapshots.lock.expects_compaction() && !is_filling() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
