//! The samples and findings that the tasks of this module share, and the outlook that the status shows.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_api::space::SpaceReport;
use quorate_base::error::AppError;
use quorate_base::job::JobControl;
use quorate_etcd::settings::ListenAddresses;
use quorate_plan::health::is_near_quota;
use quorate_plan::space::outlook::{GrowthCause, ShortenedHistory, SpaceForecast, SpaceOutlook};
use quorate_plan::space::series::SpaceSeries;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::cluster::view::ViewService;
use crate::context::ServerContext;
use crate::maintenance::{MaintenanceService, has_nospace_alarm};
use crate::snapshots::archive::writer::reserved_bytes;
use crate::snapshots::service::SnapshotService;
use crate::space::report::{self, MeasuredDatabase, SpaceLimits};

/// How long an early compaction is reported. After that time, the history has its usual length again.
const SHORTENED_TTL: Duration = Duration::from_secs(3600);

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
    /// Held during an early compaction, whose pages could not be reused during a measurement.
    pub(super) compacting: tokio::sync::Mutex<()>,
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
            compacting: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the seconds until the database is full, if it is growing.
    #[must_use]
    pub fn full_in_seconds(&self) -> Option<u64> {
        self.forecast.lock().as_ref().map(|forecast| forecast.full_in_seconds)
    }

    pub(super) fn is_near_quota(&self) -> bool {
        self.context.db_size().is_some_and(|size| is_near_quota(size.file, self.context.quota()))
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
            largest: contents.largest.filter(|_| is_near),
            shortened: self.shortened.lock().filter(|(at, _)| at.elapsed() < SHORTENED_TTL).map(|(_, history)| history),
        }
    }

    /// Returns the findings with the last early compaction of any server, because all members share their history.
    #[must_use]
    pub fn outlook(&self) -> SpaceOutlook {
        let (own, view) = (self.own_outlook(), self.view.latest());
        let others = || view.iter().flat_map(|view| view.statuses.values()).map(|status| &status.space);
        let shortened = others().filter_map(|other| other.shortened).chain(own.shortened);
        SpaceOutlook { shortened: shortened.max_by_key(|history| history.compact_revision), ..own }
    }

    /// Checks whether the configuration allows this server to defragment and to disarm the alarm.
    pub(super) fn may_repair(&self) -> bool {
        self.context.external.is_none()
            && self.maintenance.settings.borrow().auto_defrag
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
        let (context, job) = (&self.context, JobControl::default());
        let Some(_turn) = self.snapshots.lock.acquire_in_background(&job) else { return Ok(None) };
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
        while !job.is_cancelled() && self.compacting.try_lock().is_ok() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
