//! Compacts ahead of etcd's schedule, as `quorate_plan::space::compaction` decides.

use std::time::Duration;

use quorate_api::space::ReadinessRequest;
use quorate_base::error::AppError;
use quorate_etcd::client::{ClientError, EtcdClient, MemberHealth};
use quorate_plan::defrag::has_room;
use quorate_plan::space::compaction::{CompactionFacts, CompactionPacer, DueCompaction};
use quorate_plan::space::obstacle::{ReclaimObstacle, ReclaimStep};
use quorate_plan::space::outlook::ShortenedHistory;
use tokio::time::{Instant, timeout};

use crate::maintenance::{MaintenanceError, connect, has_nospace_alarm};
use crate::snapshots::archive::moments::{FLUSH_TIMEOUT, flush};
use crate::space::service::SpaceService;

/// How long a compaction waits for the archive while the database is still filling.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct EarlyCompactor {
    pacer: CompactionPacer,
    /// Why the last step has postponed a compaction.
    pub(super) obstacle: Option<ReclaimObstacle>,
}

impl EarlyCompactor {
    /// Compacts if the latest sample calls for it.
    pub(super) async fn step(&mut self, service: &SpaceService) -> Result<(), AppError> {
        let was_postponed = self.obstacle.take().is_some();
        let Ok(member) = service.context.facts() else { return Ok(()) };

        let quota = service.context.quota();
        let file = member.db_size.unsigned_abs();
        let is_full = has_nospace_alarm(&member) && !has_room(file, quota);
        let facts = CompactionFacts { quota, is_leader: member.is_leader, is_full };
        let Some(due) = self.pacer.observe(&service.series.borrow(), &facts) else { return Ok(()) };

        if !service.may_compact().await {
            return Ok(());
        }

        let failed = |source| MaintenanceError::Etcd { act: "compact its history", source };
        let time_limit = quorate_plan::timeout::compaction(file);
        let mut client = connect(&service.maintenance, time_limit).await?;
        let compacted = client.oldest_revision().await.map_err(failed)?;

        if due.revision(compacted, None).is_none() {
            return Ok(());
        }
        if due.is_futile(&service.series.borrow(), compacted, quota) {
            self.pacer.postpone(member.db_in_use.unsigned_abs());
            return Ok(());
        }

        let sender = quorate_plan::membership::member_number(&member.member_id);
        let ask = |compaction_seconds| {
            service.find_obstacle(ReclaimStep::Compact, ReadinessRequest { compaction_seconds, sender })
        };
        if was_postponed {
            // A snapshot releases its pages when it ends, so the decision needs a new sample in any case.
            self.obstacle = ask(None).await;
            return Ok(());
        }

        self.obstacle = ask(Some(time_limit.as_secs())).await;
        let done = match self.obstacle {
            None => self.compact(service, &mut client, &member, due, compacted).await,
            Some(_) => Ok(()),
        };
        ask(Some(0)).await;
        Ok(done.map_err(failed)?)
    }

    async fn compact(
        &mut self,
        service: &SpaceService,
        client: &mut EtcdClient,
        member: &MemberHealth,
        due: DueCompaction,
        compacted: i64,
    ) -> Result<(), ClientError> {
        let is_alarmed = has_nospace_alarm(member);
        if archived_revision(service, member).is_some_and(|archived| Some(archived) <= due.revision(compacted, None)) {
            let refresh = async { tokio::join!(flush(&service.snapshots), service.view.fresh()) };
            let _ = timeout(if is_alarmed { FLUSH_TIMEOUT } else { ARCHIVE_TIMEOUT }, refresh).await;
        }
        let archived = archived_revision(service, member);
        let Some(compact_revision) = due.revision(compacted, archived) else { return Ok(()) };
        // The end of a snapshot, or another server's compaction, may have freed space since the sample.
        let freed = member.db_in_use.unsigned_abs().saturating_sub(client.size().await?.in_use);
        if !is_alarmed && freed > service.context.quota() / 50 {
            return Ok(());
        }

        let began = Instant::now();
        let kept_seconds = service.series.borrow().seconds_after(compact_revision);
        self.pacer.begin(&service.series.borrow(), compact_revision);
        let is_compacted = client.compact(compact_revision).await?;
        self.pacer.finish(began.elapsed().as_secs());
        if is_compacted {
            *service.shortened.lock() = Some((began, ShortenedHistory { compact_revision, kept_seconds }));
            tracing::info!(
                event = "history-shortened",
                compact_revision,
                kept_seconds,
                "compacted early, because the database is near its quota"
            );
            if archived.is_some_and(|archived| archived < compact_revision) {
                tracing::warn!(
                    archived,
                    compact_revision,
                    "compacted changes that may not be archived, so that etcd can accept writes"
                );
            }
        }
        Ok(())
    }
}

/// Returns the newest revision that any server is known to have archived, or `None` if no server has an archive.
fn archived_revision(service: &SpaceService, member: &MemberHealth) -> Option<i64> {
    let own = service.snapshots.archive.status(&service.snapshots.settings());
    let view = service.view.latest();
    let others = view.iter().flat_map(|view| view.statuses.values()).filter_map(|status| status.archive.as_ref());
    let archives = || others.clone().chain(&own);
    let timelines = archives().filter_map(|archive| archive.timeline.as_ref());
    let current = timelines.filter(|timeline| timeline.cluster_id == member.cluster_id).max();
    archives().map(|archive| if archive.timeline.as_ref() == current { archive.local.revision } else { 0 }).max()
}
