//! Opens the watch where the archive ends. If etcd no longer has those changes, it leaves a gap, and if etcd has gone
//! back to older data, it starts a new timeline. `quorate_plan::archive::resume` makes that decision.

use quorate_base::error::AppError;
use quorate_config::SnapshotConfig;
use quorate_etcd::changes::{ChangeStream, ClusterHead};
use quorate_etcd::client::EtcdClient;
use quorate_plan::archive::index::ArchiveIndex;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::archive::resume::{ResumeDecision, RevisionHistory, resume};
use quorate_plan::history::continuation::{TimelineChoice, TimelineFork};
use quorate_plan::history::record::DivergenceCause;
use quorate_plan::history::served::UncheckedStart;
use quorate_snapshot::archive::protect::RevisionEvidence;
use quorate_snapshot::archive::segment::RevisionDigest;

use crate::cluster::view::ViewService;
use crate::snapshots::archive::cluster_start::start_behind;
use crate::snapshots::archive::compare::{differs, live_digest, local_evidence};
use crate::snapshots::archive::fork::choose_timeline;
use crate::snapshots::service::SnapshotService;
use crate::snapshots::timelines::{locator, record_fork};

/// A watch that has been opened, and the point after which it delivers changes.
pub(super) struct OpenedWatch {
    pub stream: ChangeStream,
    pub after: ArchivePoint,
    /// The digest of the revision in `after`, if it is known.
    pub digest: Option<RevisionDigest>,
}

/// Returns the start of the cluster, if an earlier local snapshot of `timeline` has writes that it then lacked.
/// The archive cannot show those writes if it was off.
async fn start_behind_snapshot(
    service: &SnapshotService,
    view: &ViewService,
    timeline: &Timeline,
) -> Option<UncheckedStart> {
    let own = service.context.stored_at_start.as_ref().filter(|own| own.timeline == *timeline)?;
    let catalog = locator(service, &timeline.cluster_id).ok()?.local_catalog().await.ok()?;

    // Only wait for the other members if this member's data was behind.
    if catalog.graph.summary(timeline).last_revision <= own.max_revision {
        return None;
    }
    view.recent().await;
    start_behind(service, &catalog.facts)
}

/// Starts the watch where the archive ends, or at etcd's current revision if that is impossible.
pub(super) async fn open_watch(
    service: &SnapshotService,
    view: &ViewService,
    config: &SnapshotConfig,
    client: &mut EtcdClient,
    head: &ClusterHead,
    index: &ArchiveIndex,
) -> Result<OpenedWatch, AppError> {
    let TimelineChoice { mut timeline, unused } =
        Box::pin(choose_timeline(service, view, config, client, head, index)).await?;

    // Another server that shares the directory may have written more since `head` was read.
    let current = client.revision().await?;
    // If the previous watch has stored nothing, continue from its start, because a base may be being saved from there.
    let previous = service.archive.state.borrow().position.as_ref().map(|position| position.revision);
    let stored = index.segments_of(&timeline).map(|segment| segment.name.last).max();
    let archived = stored.or(index.last_revision(&timeline)).or(previous.filter(|revision| *revision <= current));

    let behind = if previous.is_none() { start_behind_snapshot(service, view, &timeline).await } else { None };
    let has_gone_back = behind.is_some() || index.last_revision(&timeline) > Some(current);

    let mut decision = has_gone_back.then_some(ResumeDecision::Fork);
    if let (None, Some(revision)) = (decision, archived) {
        let stored = local_evidence(service, config, index, &timeline, revision).await?;
        let mut next = resume(revision, current, client.history_of(revision).await?);
        let mut live = None;
        if let (ResumeDecision::Compare, Some(stored)) = (next, &stored) {
            live = live_digest(client, revision).await?;
            match differs(stored, live.clone().map(RevisionEvidence::Digest)).await? {
                Some(true) => next = ResumeDecision::Fork,
                Some(false) => {}
                None => live = None,
            }
        }

        if matches!(next, ResumeDecision::Compare | ResumeDecision::Continue) {
            // If the last segment cannot be decrypted, etcd's matching digest links the next segment to it.
            let digest = if let Some(RevisionEvidence::Digest(digest)) = stored { Some(digest) } else { live };
            let stream = client.watch_all(revision + 1).await?;
            return Ok(OpenedWatch { stream, after: ArchivePoint { timeline, revision }, digest });
        }
        decision = Some(next);
    }

    match decision {
        Some(ResumeDecision::Fork) => {
            let left = std::mem::replace(&mut timeline, unused);
            let started_at = behind.as_ref().map(|start| start.point.revision);
            let revision = index.last_revision(&left).max(started_at).unwrap_or(0);
            let end = ArchivePoint { timeline: left, revision };

            let since_ms = behind.map(|start| start.time_ms);
            let fork = TimelineFork { shared: end, cause: DivergenceCause::WentBack, since_ms, is_local: true };
            record_fork(service, &timeline, fork).await?;
        }
        Some(_) => tracing::warn!(
            event = "archive-skipped",
            after = archived,
            revision = current,
            "the archive has a gap, because the missed changes have been compacted or are too many to catch up on"
        ),
        None => {}
    }

    // Record the current revision too, so that the next start has something to compare even if nothing else changes.
    let is_readable = current > 1 && client.history_of(current).await? == RevisionHistory::Complete;
    let revision = current - i64::from(is_readable);
    let stream = client.watch_all(revision + 1).await?;
    Ok(OpenedWatch { stream, after: ArchivePoint { timeline, revision }, digest: None })
}
