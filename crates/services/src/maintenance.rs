//! Compacts and defragments the local database.
//!
//! The steps run on request, or when `space` finds that they are due. The NOSPACE alarm is disarmed once there is room
//! again. A defragmentation never begins during a snapshot, from any client, or while another member is disrupted.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_api::maintenance::{DefragResult, ReclaimResult};
use quorate_api::space::ReadinessRequest;
use quorate_base::error::{AppError, diagnostic};
use quorate_base::text::format_bytes;
use quorate_base::{clock, host};
use quorate_boltdb::page::ReadError;
use quorate_config::MaintenanceConfig;
use quorate_etcd::client::{ClientError, DbSize, EtcdClient, MemberHealth};
use quorate_etcd::settings::ListenAddresses;
use quorate_plan::{defrag, timeout};
use quorate_snapshot::pinned_database::PinnedDatabase;
use quorate_snapshot::usage;
use tokio::sync::watch;

use crate::context::ServerContext;
use crate::database_lock::{DatabaseGuard, DatabaseLock};
use crate::disruption::{DisruptionPermit, DisruptionService};
use crate::etcd_health::{EtcdHealth, MonitorSignals};
use crate::live_settings::LiveSettings;
use crate::maintenance_mode::MaintenanceModeService;
use crate::reclaim_readiness;
use crate::snapshots::save::ServerSnapshotError;

/// Disk space that must remain free during a defragmentation, because etcd's WAL grows on the same disk.
const RESERVED_FREE_BYTES: u64 = 64 << 20;
/// The name of the alarm that etcd raises when the database reaches its quota.
const NOSPACE_ALARM: &str = "NOSPACE";
const COMPACTION_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a defragmentation waits for its result to appear in the status.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a requested operation waits for another client's snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(300);
const SNAPSHOT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Why a compaction or defragmentation failed or could not start.
#[derive(Debug, thiserror::Error)]
pub enum MaintenanceError {
    /// The disk has no room for the copy of the used pages that a defragmentation makes.
    #[error("defragmentation needs {} on the data disk, but only {} is free", format_bytes(*needed), format_bytes(*free))]
    Space { needed: u64, free: u64 },
    #[error("cannot reclaim database space now: {0}")]
    NotReady(String),
    #[error("a snapshot is being read from etcd on {0}, so reclaiming space now would block etcd or fill its database")]
    SnapshotOpen(String),
    #[error("cannot count the database pages that are in use")]
    Count(#[source] ReadError),
    #[error("the server and etcd are stopping; the outcome is unknown")]
    Stopping,
    #[error("etcd failed to {act}")]
    Etcd { act: &'static str, source: ClientError },
}

diagnostic! { MaintenanceError {
    Self::Space { .. } => NoSpace("free some space on that disk, for example by deleting older snapshots. To list \
         them: quorate etcd-snapshot ls"),
    Self::SnapshotOpen(_) => Busy(
        "wait for the snapshot, or stop the program that is reading it, such as etcdctl snapshot save. Then try again"
    ),
    Self::NotReady(_) => EtcdUnreachable("see quorate status"),
    Self::Count(_) => DatabaseDamaged(
        "check the whole database by saving a snapshot: quorate etcd-snapshot save. Then check the log: journalctl -u \
         quorate-server -e"
    ),
    Self::Stopping => Stopping("try again when the server is running; the command is safe to repeat"),
    Self::Etcd { .. } => EtcdRequestFailed(
        "check the status: quorate status. Then check the log: journalctl -u quorate-server -e"
    ),
}}

/// The state that requested and automatic database maintenance share.
#[derive(Debug)]
pub struct MaintenanceService {
    pub context: Arc<ServerContext>,
    pub(crate) maintenance_mode: Arc<MaintenanceModeService>,
    lock: Arc<DatabaseLock>,
    disruption: Arc<DisruptionService>,
    /// The maintenance settings, which a reload can change.
    settings: LiveSettings<MaintenanceConfig>,
    /// Shared with the health monitor.
    pub defragmentation: Arc<MonitorSignals>,
    /// True if the NOSPACE alarm must stay active, because it stops clients from writing to files that have been
    /// deleted.
    pub keeps_alarm: AtomicBool,
    /// When the last defragmentation was attempted.
    last: Mutex<Option<Instant>>,
}

impl MaintenanceService {
    #[must_use]
    pub fn new(
        maintenance_mode: Arc<MaintenanceModeService>,
        lock: Arc<DatabaseLock>,
        disruption: Arc<DisruptionService>,
        defragmentation: Arc<MonitorSignals>,
        settings: watch::Receiver<MaintenanceConfig>,
    ) -> Self {
        let context = maintenance_mode.context.clone();
        Self {
            settings: LiveSettings::new(settings),
            defragmentation,
            context,
            maintenance_mode,
            lock,
            disruption,
            last: Mutex::default(),
            keeps_alarm: AtomicBool::new(false),
        }
    }

    /// Returns the current maintenance settings.
    #[must_use]
    pub fn settings(&self) -> MaintenanceConfig {
        self.settings.get()
    }

    pub(crate) fn since_last_attempt(&self) -> Option<Duration> {
        self.last.lock().map(|at| at.elapsed())
    }

    fn begin_defragmentation(&self) -> DefragGuard<'_> {
        *self.last.lock() = Some(clock::monotonic());
        self.defragmentation.is_running.store(true, Ordering::Relaxed);
        DefragGuard(self)
    }
}

/// Marks a defragmentation as running until it is dropped.
struct DefragGuard<'m>(&'m MaintenanceService);

impl Drop for DefragGuard<'_> {
    fn drop(&mut self) {
        self.0.defragmentation.is_running.store(false, Ordering::Relaxed);
        self.0.defragmentation.check_now.notify_one();
    }
}

/// Defragments the local database while no other member is disrupted. Once started, it continues even if the client
/// disconnects, because etcd cannot cancel it.
///
/// # Errors
/// Fails if a member is unhealthy, the disk is too full, or etcd reports an error. If `wait` is false, it also fails if
/// a snapshot is being taken or another member is disrupted.
pub async fn defragment(service: Arc<MaintenanceService>, wait: bool) -> Result<DefragResult, AppError> {
    // Wait outside the detached task, so that the client can still cancel.
    let (permit, turn) = acquire_permit_and_lock(&service, wait).await?;
    wait_for_snapshots(&service, SnapshotScope::Member, wait).await?;
    detach(Box::pin(async move {
        let _turn = turn;
        prepare_for_defrag(&service, &permit, wait).await?;
        defragment_now(&service).await
    }))
    .await
}

/// Makes one attempt to defragment, and calls `announce` when it begins. If `is_full`, members that are down do not
/// prevent it.
pub(crate) async fn defragment_automatically(
    service: &MaintenanceService,
    is_full: bool,
    announce: impl FnOnce(),
) -> Result<DefragResult, AppError> {
    let disruption = &service.disruption;
    let permit = if is_full {
        disruption.acquire_emergency_permit().await?
    } else {
        disruption.acquire_permit(None, false).await?
    };
    let _turn = lock_database(service, false).await?;
    prepare_for_defrag(service, &permit, false).await?;
    announce();
    defragment_now(service).await
}

/// Compacts up to the current revision, and then defragments. It continues and fails in the same cases as
/// [`defragment`].
pub async fn compact_and_defrag(service: Arc<MaintenanceService>, wait: bool) -> Result<ReclaimResult, AppError> {
    let (permit, turn) = acquire_permit_and_lock(&service, wait).await?;
    wait_for_snapshots(&service, SnapshotScope::Cluster, wait).await?;
    detach(Box::pin(async move {
        let _turn = turn;
        let (compact_revision, is_compacted) = compact(&service).await?;
        prepare_for_defrag(&service, &permit, wait).await?;
        Ok(ReclaimResult { compact_revision, is_compacted, defragmented: defragment_now(&service).await? })
    }))
    .await
}

/// Waits for the database lock, and then defragments with a permit that the caller already holds. If `compacts` is
/// true, it compacts up to the current revision first.
pub async fn defragment_with_permit(
    service: &MaintenanceService,
    permit: &DisruptionPermit,
    compacts: bool,
) -> Result<DefragResult, AppError> {
    let _turn = lock_database(service, true).await?;
    wait_for_snapshots(service, if compacts { SnapshotScope::Cluster } else { SnapshotScope::Member }, true).await?;
    if compacts {
        compact(service).await?;
    }
    prepare_for_defrag(service, permit, true).await?;
    defragment_now(service).await
}

/// Checks that the disk has room for a defragmentation, and only then moves leadership away.
async fn prepare_for_defrag(
    service: &MaintenanceService,
    permit: &DisruptionPermit,
    wait: bool,
) -> Result<(), AppError> {
    let size = database_size(service).await?;
    require_room(service, size.in_use).await?;
    permit.hand_over_leadership().await?;
    Ok(wait_for_snapshots(service, SnapshotScope::Member, wait).await?)
}

/// The members whose snapshots an operation must not overlap with. A compaction runs on all members.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SnapshotScope {
    Member,
    Cluster,
}

/// Checks that no snapshot is open. If `wait` is true, it waits for open snapshots to end.
async fn wait_for_snapshots(
    service: &MaintenanceService,
    scope: SnapshotScope,
    wait: bool,
) -> Result<(), MaintenanceError> {
    let context = &service.context;
    let begun = clock::monotonic();
    loop {
        let node = if reclaim_readiness::has_open_snapshot(context, &service.lock).await {
            Some(context.config.node_name.clone())
        } else if scope == SnapshotScope::Cluster {
            let others = Box::pin(reclaim_readiness::others(context, &[], ReadinessRequest::default())).await;
            others.into_iter().find(|other| other.has_open_snapshot).map(|other| other.node)
        } else {
            None
        };
        match node {
            None => return Ok(()),
            Some(_) if wait && begun.elapsed() < SNAPSHOT_TIMEOUT => tokio::time::sleep(SNAPSHOT_POLL_INTERVAL).await,
            Some(node) => return Err(MaintenanceError::SnapshotOpen(node)),
        }
    }
}

/// Compacts up to the current revision, and waits until the local member has finished. Returns the revision, and false
/// if that compaction had already been requested.
async fn compact(service: &MaintenanceService) -> Result<(i64, bool), AppError> {
    let size = database_size(service).await?;
    let timeout = timeout::compaction(size.file);
    let mut client = connect(service, timeout).await?;
    let failed = |source| MaintenanceError::Etcd { act: "compact its history", source };
    let compact_revision = client.revision().await.map_err(failed)?;
    let is_compacted = client.compact(compact_revision).await.map_err(failed)?;
    if !is_compacted {
        wait_for_compaction(service, compact_revision, timeout).await?;
    }
    tracing::info!(compact_revision, "compacted up to this revision, as requested");
    Ok((compact_revision, is_compacted))
}

/// Waits until the local etcd has finished compacting up to `revision`. If another member has just requested the same
/// compaction, etcd's own call returns without waiting. SQL datastores need no wait, because they finish a compaction
/// before they defragment.
pub(crate) async fn wait_for_compaction(
    service: &MaintenanceService,
    revision: i64,
    timeout: Duration,
) -> Result<(), AppError> {
    if !service.context.binary.datastore.is_etcd() {
        return Ok(());
    }
    let begun = clock::monotonic();
    while read_pinned_database(service, |live| usage::last_compaction(live, live.size())).await? < Some(revision) {
        if begun.elapsed() >= timeout {
            tracing::warn!("the compaction has not finished yet, so defragmentation will reclaim less space");
            break;
        }
        tokio::time::sleep(COMPACTION_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Runs `work` in its own task, so that it continues if the caller is cancelled.
async fn detach<T: Send + 'static>(
    work: Pin<Box<dyn Future<Output = Result<T, AppError>> + Send>>,
) -> Result<T, AppError> {
    tokio::spawn(work).await.unwrap_or_else(|_| Err(MaintenanceError::Stopping.into()))
}

/// Obtains a disruption permit and then the database lock.
async fn acquire_permit_and_lock(
    service: &MaintenanceService,
    wait: bool,
) -> Result<(DisruptionPermit, DatabaseGuard), AppError> {
    service.context.facts().map_err(MaintenanceError::NotReady)?;
    let permit = service.disruption.acquire_permit(None, wait).await?;
    Ok((permit, lock_database(service, wait).await?))
}

async fn lock_database(service: &MaintenanceService, wait: bool) -> Result<DatabaseGuard, AppError> {
    let turn = service.lock.acquire("the database is being defragmented", wait).await?;
    service.context.facts().map_err(MaintenanceError::NotReady)?;
    Ok(turn)
}

pub(crate) async fn connect(
    service: &MaintenanceService,
    timeout: Duration,
) -> Result<EtcdClient, ServerSnapshotError> {
    let url = ListenAddresses::local_client_url(&service.context.config);
    EtcdClient::connect_for(&service.context.data, &url, timeout).await.map_err(ServerSnapshotError::Client)
}

async fn database_size(service: &MaintenanceService) -> Result<DbSize, AppError> {
    let size = connect(service, Duration::from_secs(5)).await?.size().await;
    Ok(size.map_err(|source| MaintenanceError::Etcd { act: "report the size of its database", source })?)
}

/// Defragments the local database, and disarms the NOSPACE alarm if there is room again. The caller must hold a
/// disruption permit and the database lock.
async fn defragment_now(service: &MaintenanceService) -> Result<DefragResult, AppError> {
    let failed = |act| move |source| MaintenanceError::Etcd { act, source };
    let before = database_size(service).await?;
    let in_use = require_room(service, before.in_use).await?;
    let before = DbSize { in_use, ..before };

    let mut client = connect(service, defrag::retry_after(before.in_use)).await?;
    tracing::info!(
        size = format_bytes(before.file),
        in_use = format_bytes(before.in_use),
        "defragmenting; etcd cannot serve requests until it finishes"
    );

    let begun = clock::monotonic();
    let defragmenting = service.begin_defragmentation();
    let done = client.defragment().await;
    drop(defragmenting);
    done.map_err(failed("defragment its database"))?;

    let took_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
    let after = client.size().await.map_err(failed("report the size of its database"))?;
    tracing::info!(
        event = "defragmented",
        before = format_bytes(before.file),
        after = format_bytes(after.file),
        took_ms,
        "defragmented"
    );

    let quota = service.context.config.etcd.effective_quota();
    let is_disarmed = defrag::has_room(after.file, quota) && disarm_nospace_alarm(service, &mut client, &[]).await?;

    // Run a health check, so that the status shows the result.
    service.defragmentation.check_now.notify_one();
    let mut health = service.context.health.clone();
    let is_seen = |health: &EtcdHealth| match health {
        EtcdHealth::Healthy(facts) => {
            !(is_disarmed && has_nospace_alarm(facts))
                && (after == before || u64::try_from(facts.db_size) != Ok(before.file))
        }
        _ => false,
    };
    let _ = tokio::time::timeout(FINISH_TIMEOUT, health.wait_for(is_seen)).await;

    Ok(DefragResult { before, after, took_ms, quota, is_disarmed })
}

/// Checks that a copy of the used pages fits on the disk, and returns their size. If the size that etcd reports does
/// not fit, the pages are measured and that size is used instead.
async fn require_room(service: &MaintenanceService, in_use: u64) -> Result<u64, AppError> {
    let needed = |in_use: u64| in_use.saturating_add(RESERVED_FREE_BYTES);
    let Some(free) = host::free_bytes(&service.context.data.etcd()).filter(|free| *free < needed(in_use)) else {
        return Ok(in_use);
    };
    let counted = count_used_bytes(service).await?;
    let needed = needed(counted);
    if free < needed { Err(MaintenanceError::Space { needed, free }.into()) } else { Ok(counted) }
}

/// Returns the size of the pages in use. etcd's own figure lags by a commit.
pub(crate) async fn count_used_bytes(service: &MaintenanceService) -> Result<u64, AppError> {
    read_pinned_database(service, |live| usage::in_use(live, live.size())).await
}

/// Pins the live database, and runs `work` on it in a blocking thread.
async fn read_pinned_database<T: Send + 'static>(
    service: &MaintenanceService,
    work: impl FnOnce(&PinnedDatabase) -> Result<T, ReadError> + Send + 'static,
) -> Result<T, AppError> {
    let mut client = connect(service, Duration::from_secs(5)).await?;
    let live = PinnedDatabase::pin(&mut client, &service.context.data).await?;
    let read = tokio::task::spawn_blocking(move || {
        let found = work(&live).map_err(MaintenanceError::Count);
        live.check().map(|()| found)
    });
    Ok(read.await.map_err(|_| MaintenanceError::Stopping)???)
}

/// Disarms the NOSPACE alarms of this member and of the members in `others`. Returns true if there were any.
pub(crate) async fn disarm_nospace_alarm(
    service: &MaintenanceService,
    client: &mut EtcdClient,
    others: &[u64],
) -> Result<bool, MaintenanceError> {
    let done = client.disarm_no_space_with(others).await;
    let is_disarmed = done.map_err(|source| MaintenanceError::Etcd { act: "disarm its alarm", source })?;
    if is_disarmed {
        tracing::info!(
            event = "alarm-cleared",
            "the database is below its quota again; disarmed the NOSPACE alarm, so etcd accepts writes"
        );
        service.defragmentation.check_now.notify_one();
    }
    Ok(is_disarmed)
}

/// Checks whether any member has raised the NOSPACE alarm.
pub(crate) fn has_nospace_alarm(member: &MemberHealth) -> bool {
    member.alarms.iter().any(|alarm| alarm == NOSPACE_ALARM)
}
