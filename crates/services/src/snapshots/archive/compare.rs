//! Compares the bucket's files on a timeline with etcd's history. A server does so before it uploads anything, and
//! again whenever it lists the bucket, because a clone may have begun to write there.

use std::collections::HashSet;
use std::time::Duration;

use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_config::SnapshotConfig;
use quorate_etcd::changes::{ChangeBatch, ChangeStream};
use quorate_etcd::client::EtcdClient;
use quorate_plan::archive::index::{ArchiveIndex, StoredSegment};
use quorate_plan::archive::name::{SegmentName, Timeline};
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::archive::resume::{MAX_CATCH_UP_REVISIONS, RevisionHistory, TimelineAgreement};
use quorate_plan::history::continuation::OwnBackups;
use quorate_plan::history::facts::BackupFacts;
use quorate_plan::history::served::UncheckedStart;
use quorate_snapshot::archive::protect::RevisionEvidence;
use quorate_snapshot::archive::segment::{RevisionDigest, RevisionHasher};
use quorate_snapshot::archive::store::{BucketArchive, LocalArchive};
use quorate_snapshot::catalog::{records, served};
use quorate_snapshot::protection::keyring::BackupKeys;
use tokio::time::timeout;

use crate::agreement::guard;
use crate::agreement::marks;
use crate::snapshots::archive::cluster_start::start_behind;
use crate::snapshots::archive::error::{NotCompared, WatchError};
use crate::snapshots::archive::moments::connect;
use crate::snapshots::archive::state::BucketComparison;
use crate::snapshots::service::SnapshotService;

/// How long etcd may take to deliver an archived revision again.
const FIRST_CHANGES_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of other writers' segments that are compared. The newest are chosen.
const MAX_COMPARED_SEGMENTS: usize = 3;

/// Compares the files of `timeline` in `listed`, which are in `bucket`, with etcd and with the local archive.
///
/// # Errors
/// Fails instead of reporting a difference that one wrong member could have caused.
pub(super) async fn compare(
    service: &SnapshotService,
    client: &mut EtcdClient,
    bucket: &BucketArchive,
    listed: &BackupFacts,
    timeline: &Timeline,
) -> Result<TimelineAgreement, AppError> {
    let agreement = compare_files(service, client, bucket, listed, timeline).await?;
    if agreement == TimelineAgreement::Different {
        confirm_difference(service, bucket, listed).await?;
    }
    Ok(agreement)
}

/// Fails if the difference between `listed` and this member may be the fault of one member, and not of the cluster.
async fn confirm_difference(
    service: &SnapshotService,
    bucket: &BucketArchive,
    listed: &BackupFacts,
) -> Result<(), AppError> {
    if guard::has_other_voters(&service.context) {
        guard::require_confirmed(&service.context).await?;
        // A member that has been replaced by now has left its mark in the bucket first.
        marks::add_stored(&service.context, records::read_bucket(&bucket.0).await?).await?;
    }
    require_current_listing(service, listed)
}

/// Fails if `listed` may have doubtful files, because a member has been marked since it was made.
pub(crate) fn require_current_listing(service: &SnapshotService, listed: &BackupFacts) -> Result<(), AppError> {
    let is_current = service.context.agreement.marks().iter().all(|mark| listed.marks.contains(mark));
    if is_current { Ok(()) } else { Err(NotCompared.into()) }
}

async fn compare_files(
    service: &SnapshotService,
    client: &mut EtcdClient,
    bucket: &BucketArchive,
    listed: &BackupFacts,
    timeline: &Timeline,
) -> Result<TimelineAgreement, AppError> {
    // Read the revision after the listing, because another server may be uploading.
    let current = client.revision().await?;

    let data = service.context.data.clone();
    let unchecked = blocking(move || served::load(&data).unchecked_start).await?;
    let is_contradicted = {
        let state = service.archive.state.borrow();
        let own = OwnBackups {
            node: own_name(service),
            revision: current,
            start: state.start.as_ref(),
            taken: &state.taken,
            unchecked_start: unchecked.as_ref(),
        };
        own.is_contradicted_by(listed, timeline)
    };
    let is_overtaken = overtaken_start(service, listed).is_some_and(|start| start.point.timeline == *timeline);
    if is_contradicted || is_overtaken {
        return Ok(TimelineAgreement::Different);
    }

    let config = service.settings();
    let local = service.archive.state.borrow().outlined_before(timeline, first_revision(&listed.index, timeline));
    let mut found = TimelineAgreement::Unknown;

    for segment in newest_of_others(&listed.intact_index(), &local, timeline) {
        let revision = segment.name.last;
        let Some(theirs) = service.archive.evidence.get(bucket, segment).await? else { continue };

        let mut is_different =
            differs(&theirs, local_evidence(service, &config, &local, timeline, revision).await?).await?;
        if is_different.is_none() && current - revision <= MAX_CATCH_UP_REVISIONS {
            is_different = differs(&theirs, live_digest(client, revision).await?.map(RevisionEvidence::Digest)).await?;
        }

        found = found.max(match is_different {
            Some(false) => TimelineAgreement::Same,
            Some(true) => TimelineAgreement::Different,
            None => TimelineAgreement::Unknown,
        });
    }
    Ok(found)
}

/// Returns the start of the cluster, if it was behind a snapshot in the bucket. Once the bucket has agreed with etcd,
/// this returns `None`, because the uploads since then would be taken for the lost writes.
pub(super) fn overtaken_start(service: &SnapshotService, listed: &BackupFacts) -> Option<UncheckedStart> {
    let has_agreed = service.archive.state.borrow().agreed.is_some();
    if has_agreed { None } else { start_behind(service, listed) }
}

fn first_revision(listed: &ArchiveIndex, timeline: &Timeline) -> i64 {
    listed.segments_of(timeline).map(|segment| segment.name.first).min().unwrap_or(i64::MAX)
}

/// Returns the newest segments in `listed` that are not copies of `local` segments.
fn newest_of_others<'a>(listed: &'a ArchiveIndex, local: &ArchiveIndex, timeline: &Timeline) -> Vec<&'a StoredSegment> {
    // The tag changes if a segment is encrypted on its way to the bucket.
    let identity = |name: &SegmentName| (name.first, name.last, name.first_ms, name.last_ms);
    let own: HashSet<_> = local.segments_of(timeline).map(|segment| identity(&segment.name)).collect();
    let mut others: Vec<_> = listed.segments_of(timeline).filter(|one| !own.contains(&identity(&one.name))).collect();
    others.sort_by_key(|segment| std::cmp::Reverse(segment.name.last));
    others.truncate(MAX_COMPARED_SEGMENTS);
    others
}

/// Returns this server's name, if it is unique. The servers that back up an external etcd may share a name.
fn own_name(service: &SnapshotService) -> Option<&str> {
    service.context.external.is_none().then_some(service.context.config.node_name.as_str())
}

/// Compares a listing of the timeline that is being recorded. If they differ, it has the recorder leave that timeline,
/// and returns false. It fails if they cannot be compared within `limit`.
pub(crate) async fn confirm_timeline(
    service: &SnapshotService,
    bucket: &BucketArchive,
    listed: &BackupFacts,
    timeline: &Timeline,
    limit: Duration,
) -> Result<bool, AppError> {
    let is_current = || service.archive.timeline().as_ref() == Some(timeline);
    let Some(last) = listed.index.last_revision(timeline) else { return Ok(true) };
    if !is_current() {
        return Ok(true);
    }

    service.context.facts().map_err(|_| NotCompared)?;
    let comparing = async { compare_files(service, &mut connect(service).await?, bucket, listed, timeline).await };
    let agreement = timeout(limit, Box::pin(comparing)).await.map_err(|_| NotCompared)??;

    if agreement == TimelineAgreement::Different {
        if Box::pin(confirm_difference(service, bucket, listed)).await.is_ok() {
            leave_timeline(service, timeline);
        }
    } else if is_current() {
        service.archive.note(|state| state.agreed = Some(ArchivePoint { timeline: timeline.clone(), revision: last }));
    }
    Ok(agreement != TimelineAgreement::Different)
}

/// Has the recorder leave `timeline`, if it is still recording it.
pub(crate) fn leave_timeline(service: &SnapshotService, timeline: &Timeline) {
    if service.archive.timeline().as_ref() == Some(timeline) {
        service.archive.note(|state| state.contested = Some(timeline.clone()));
        service.archive.comparison.send_replace(BucketComparison::Requested);
    }
}

/// Checks whether `listed` has a new segment with this server's name that this server has not written.
pub(super) fn has_copied_segment(service: &SnapshotService, listed: &ArchiveIndex, timeline: &Timeline) -> bool {
    let state = service.archive.state.borrow();
    let agreed = state.agreed.as_ref().map_or(0, |point| point.revision);
    let others = newest_of_others(listed, &state.outlined_before(timeline, first_revision(listed, timeline)), timeline);
    others.iter().any(|segment| segment.name.last > agreed && own_name(service) == Some(&segment.name.writer))
}

/// Returns what the local archive reveals about a revision.
pub(super) async fn local_evidence(
    service: &SnapshotService,
    config: &SnapshotConfig,
    index: &ArchiveIndex,
    timeline: &Timeline,
    revision: i64,
) -> Result<Option<RevisionEvidence>, AppError> {
    let Some(name) = index.segment_with(timeline, revision).map(|segment| segment.name.clone()) else {
        return Ok(None);
    };
    let local = LocalArchive(config.place(&service.context.data));
    Ok(blocking(move || BackupKeys::load().evidence(&name, &local.read(&name).unwrap_or_default(), revision)).await?)
}

/// Returns the digest of a revision in etcd's history, unless it has been compacted.
pub(super) async fn live_digest(client: &mut EtcdClient, revision: i64) -> Result<Option<RevisionDigest>, AppError> {
    if client.history_of(revision).await? != RevisionHistory::Complete {
        return Ok(None);
    }
    let mut stream = client.watch_all(revision).await?;
    let batch = timeout(FIRST_CHANGES_TIMEOUT, first_changes(&mut stream)).await.map_err(|_| WatchError::Stalled)??;
    let digest = batch.revisions().next().map(|first| RevisionHasher::of(first.changes()));
    // A compaction in the meantime may have removed some of the changes.
    let is_complete = client.history_of(revision).await? == RevisionHistory::Complete;
    Ok(if is_complete { digest } else { None })
}

/// Checks whether two records of a revision have different changes. Returns `None` if they cannot be compared.
pub(super) async fn differs(one: &RevisionEvidence, other: Option<RevisionEvidence>) -> Result<Option<bool>, AppError> {
    let one = one.clone();
    Ok(blocking(move || BackupKeys::load().differs(&one, &other?)).await?)
}

/// Returns the first batch that has changes. etcd confirms a new watch with an empty batch.
async fn first_changes(stream: &mut ChangeStream) -> Result<ChangeBatch, AppError> {
    loop {
        let batch = stream.next().await?.ok_or(WatchError::Ended)?;
        if batch.revisions().next().is_some() {
            return Ok(batch);
        }
    }
}
