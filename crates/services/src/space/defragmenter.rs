//! Defragments and disarms the NOSPACE alarm automatically, as `quorate_plan::defrag` decides.

use std::time::Duration;

use quorate_api::space::ReadinessRequest;
use quorate_base::error::{AppError, AppExitCode, ErrorCode};
use quorate_base::text::format_bytes;
use quorate_etcd::client::MemberHealth;
use quorate_plan::defrag::{self, DatabaseStats, DefragAction};
use quorate_plan::membership::Member;
use quorate_plan::space::obstacle::{ReclaimObstacle, ReclaimStep};
use quorate_plan::timeout;
use tokio::time::Instant;

use crate::maintenance::{self, has_nospace_alarm};
use crate::retry::SNAPSHOT_BACKOFF;
use crate::space::service::SpaceService;

/// The pause after a defragmentation could not begin.
const FAILURE_INTERVAL: Duration = Duration::from_secs(30);
/// The pause grows to this while etcd fails to defragment.
const MAX_FAILURE_INTERVAL: Duration = Duration::from_secs(600);
/// The pause after a measurement, after disarming, or if the other members cannot spare this member.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct AutoDefragmenter {
    /// Nothing is attempted before this time.
    retry_at: Option<Instant>,
    /// Why the last step was postponed.
    pub(super) obstacle: Option<ReclaimObstacle>,
    /// The number of defragmentations in a row that have blocked etcd, and then failed.
    failures: u32,
    measured: Option<PackedSize>,
    /// The packed size at which the last defragmentation has made no room.
    futile_size: Option<u64>,
}

/// The estimated size of the database after a defragmentation, and the state in which it was measured.
#[derive(Clone, Copy)]
struct PackedSize {
    oldest_revision: i64,
    in_use: u64,
    bytes: u64,
}

impl AutoDefragmenter {
    /// Does what is due. Maintenance mode postpones a defragmentation, but not the disarming.
    pub(super) async fn step(&mut self, service: &SpaceService) -> Result<(), AppError> {
        let Ok(member) = service.context.facts() else { return Ok(()) };
        if self.retry_at.is_some_and(|at| Instant::now() < at) {
            return Ok(());
        }

        self.obstacle = None;
        let threshold = service.maintenance.settings().defrag_threshold;
        let mut seen = DatabaseStats {
            size: member.db_size.unsigned_abs(),
            in_use: member.db_in_use.unsigned_abs(),
            quota: service.context.quota(),
            is_alarmed: has_nospace_alarm(&member),
            threshold,
            since_last: service.maintenance.since_last_attempt(),
        };

        if seen.is_alarmed && defrag::has_room(seen.size, seen.quota) {
            self.retry_at = Some(Instant::now() + RETRY_INTERVAL);
            return if self.is_harmless(service, ReclaimStep::Disarm).await { disarm(service).await } else { Ok(()) };
        }

        if !seen.is_alarmed {
            self.measured = None;
            self.futile_size = None;
        }
        if defrag::should_count(&seen) && !service.is_paused().await {
            let packed = self.packed_size(service, &seen).await?;
            if self.futile_size.is_none_or(|futile| packed.abs_diff(futile) > seen.quota / 200) {
                seen.in_use = seen.in_use.min(packed);
            }
        }

        let is_due = match defrag::decide(&seen) {
            DefragAction::Nothing | DefragAction::Disarm => false,
            _ if seen.is_alarmed => true,
            DefragAction::NearQuota => can_be_spared(service, &member),
            DefragAction::Worth => true,
        };

        let step = if seen.is_alarmed { ReclaimStep::Repair } else { ReclaimStep::Defragment };
        if is_due && !service.is_paused().await && self.is_harmless(service, step).await {
            self.defragment(service, &seen).await?;
        }
        Ok(())
    }

    async fn is_harmless(&mut self, service: &SpaceService, step: ReclaimStep) -> bool {
        self.obstacle = service.find_obstacle(step, ReadinessRequest::default()).await;
        self.obstacle.is_none()
    }

    async fn defragment(&mut self, service: &SpaceService, seen: &DatabaseStats) -> Result<(), AppError> {
        let announce = || {
            if defrag::decide(seen) == DefragAction::NearQuota {
                let size = format_bytes(seen.size);
                let quota = format_bytes(seen.quota);
                tracing::warn!(
                    event = "defragment-due",
                    size,
                    quota,
                    "the database is near its quota and has free space; defragmenting it"
                );
            }
        };

        let began = Instant::now();
        let done = maintenance::defragment_automatically(&service.maintenance, seen.is_alarmed, announce).await;

        let now = Instant::now();
        match &done {
            Ok(done) => {
                let has_room = defrag::has_room(done.after.file, seen.quota);
                self.futile_size = if has_room { None } else { Some(seen.in_use) };
                self.retry_at = None;
                self.failures = 0;
            }
            Err(_) if service.maintenance.since_last_attempt().is_some_and(|since| since <= began.elapsed()) => {
                self.retry_at = Some(now + SNAPSHOT_BACKOFF.nth_delay(self.failures).min(MAX_FAILURE_INTERVAL));
                self.failures = self.failures.saturating_add(1);
            }
            Err(failure) if failure.exit() == AppExitCode::Busy => {}
            Err(failure) if failure.code() == ErrorCode::MembersUnfit => self.retry_at = Some(now + RETRY_INTERVAL),
            Err(_) => self.retry_at = Some(now + FAILURE_INTERVAL),
        }
        done.map(drop)
    }

    /// Estimates the size after a defragmentation. etcd's own figure is stale while it commits nothing, and includes
    /// the gaps that deleted keys have left in their pages.
    async fn packed_size(&mut self, service: &SpaceService, seen: &DatabaseStats) -> Result<u64, AppError> {
        self.retry_at = Some(Instant::now() + RETRY_INTERVAL);
        let oldest_revision = service.context.etcd().await?.oldest_revision().await?;
        let is_current = |known: &PackedSize| (known.oldest_revision, known.in_use) == (oldest_revision, seen.in_use);
        if let Some(known) = self.measured.filter(is_current) {
            return Ok(known.bytes);
        }
        if oldest_revision > 1 {
            maintenance::wait_for_compaction(&service.maintenance, oldest_revision, timeout::compaction(seen.size))
                .await?;
        }
        let is_etcd = service.context.binary.datastore.is_etcd();
        let mut bytes = if is_etcd { maintenance::count_used_bytes(&service.maintenance).await? } else { seen.in_use };
        if !defrag::has_room(bytes, seen.quota) {
            let Some(contents) = service.measure_contents().await? else { return Ok(bytes) };
            bytes = bytes.min(defrag::packed_size(contents.records, contents.bytes) + contents.leases.bytes);
        }
        self.measured = Some(PackedSize { oldest_revision, in_use: seen.in_use, bytes });
        Ok(bytes)
    }
}

/// Checks that the cluster does not need both of its two voters. The permit ensures that all other members are serving.
fn can_be_spared(service: &SpaceService, member: &MemberHealth) -> bool {
    let voters = member.member_list.iter().filter(|listed| !listed.is_learner).count();
    voters != 2 || service.context.binary.datastore.is_shared()
}

/// Disarms this member's alarm, and the alarms of members that are down and so cannot do it. If such a member returns
/// without room, it raises its alarm again.
async fn disarm(service: &SpaceService) -> Result<(), AppError> {
    let view = service.view.fresh().await;
    let down = view.iter().flat_map(|view| view.members()).filter(|member| !member.serves());
    let down: Vec<u64> = down.map(Member::id).collect();
    let mut client = service.context.etcd().await?;
    if service.may_repair() {
        maintenance::disarm_nospace_alarm(&service.maintenance, &mut client, &down).await?;
    }
    Ok(())
}
