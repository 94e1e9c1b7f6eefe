//! Collects the data that the members had on disk at their start, for `quorate_plan::history::stored`. It only uses the
//! statuses that have already been polled.

use quorate_plan::history::facts::BackupFacts;
use quorate_plan::history::served::UncheckedStart;
use quorate_plan::history::stored;
use quorate_plan::membership::ListedMember;

use crate::snapshots::service::SnapshotService;

/// Returns the revision with which the cluster started, if every member has reported the data on its disk.
pub(crate) fn cluster_start(service: &SnapshotService) -> Option<UncheckedStart> {
    let facts = service.context.facts().ok()?;
    let view = service.view.latest();

    let stored_by = |member: &ListedMember| {
        if member.id == facts.member_id {
            return service.context.stored_at_start.clone();
        }
        view.as_ref()?.statuses.get(&member.id)?.snapshots.stored_at_start.clone()
    };
    stored::cluster_start(&facts.member_list.iter().map(stored_by).collect::<Vec<_>>())
}

/// Returns the start of the cluster, if an earlier snapshot in `listed` has writes that the cluster then lacked.
pub(super) fn start_behind(service: &SnapshotService, listed: &BackupFacts) -> Option<UncheckedStart> {
    let start = cluster_start(service)?;
    stored::has_lost_snapshot(&start, listed, &service.archive.taken_snapshots()).then_some(start)
}
