//! Compacts ahead of etcd's schedule, as `quorate_plan::space::compaction` decides.

use std::time::Duration;

use quorate_base::error::AppError;
use quorate_etcd::client::MemberHealth;
use quorate_plan::defrag::has_room;
use quorate_plan::space::compaction::{CompactionFacts, CompactionPacer};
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
}

impl EarlyCompactor {
    /// Compacts if the latest sample calls for it.
    pub(super) async fn step(&mut self, service: &SpaceService) -> Result<(), AppError> {
        let Ok(member) = service.context.facts() else { return Ok(()) };
        let (quota, file) = (service.context.quota(), member.db_size.unsigned_abs());
        let is_full = has_nospace_alarm(&member) && !has_room(file, quota);
        let is_saving = service.snapshots.lock.is_saving_snapshot();
        let facts = CompactionFacts { quota, is_leader: member.is_leader, is_full, is_saving };
        let Some(due) = self.pacer.observe(&service.series.borrow(), &facts) else { return Ok(()) };
        if !service.may_compact().await {
            return Ok(());
        }
        let failed = |source| MaintenanceError::Etcd { act: "compact its history", source };
        let mut client = connect(&service.maintenance, quorate_plan::timeout::compaction(file)).await?;
        let compacted = client.oldest_revision().await.map_err(failed)?;
        let Some(wanted) = due.revision(compacted, None) else { return Ok(()) };
        if due.is_futile(&service.series.borrow(), compacted, quota) {
            self.pacer.postpone(member.db_in_use.unsigned_abs());
            return Ok(());
        }
        let _compacting = service.compacting.lock().await;
        if archived_revision(service, &member).is_some_and(|archived| archived <= wanted) {
            let refresh = async { tokio::join!(flush(&service.snapshots), service.view.fresh()) };
            let _ = timeout(if is_full { FLUSH_TIMEOUT } else { ARCHIVE_TIMEOUT }, refresh).await;
        }
        let archived = archived_revision(service, &member);
        let Some(compact_revision) = due.revision(compacted, archived) else { return Ok(()) };

        let (began, kept_seconds) = (Instant::now(), service.series.borrow().seconds_after(compact_revision));
        let is_compacted = client.compact(compact_revision).await.map_err(failed)?;
        self.pacer.record(member.db_in_use.unsigned_abs(), began.elapsed().as_secs());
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
    let (own, view) = (service.snapshots.archive.status(&service.snapshots.settings.borrow()), service.view.latest());
    let others = view.iter().flat_map(|view| view.statuses.values()).filter_map(|status| status.archive.as_ref());
    let archives = || others.clone().chain(&own);
    let timelines = archives().filter_map(|archive| archive.timeline.as_ref());
    let current = timelines.filter(|timeline| timeline.cluster_id == member.cluster_id).max();
    archives().map(|archive| if archive.timeline.as_ref() == current { archive.local.revision } else { 0 }).max()
}
