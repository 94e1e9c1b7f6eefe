//! Opens the watch where the archive ends. If etcd no longer has those changes, it leaves a gap, and if etcd has gone
//! back to older data, it starts a new timeline. `quorate_plan::archive::resume` makes that decision.

use std::time::Duration;

use quorate_base::error::{AppError, diagnostic};
use quorate_base::job::blocking;
use quorate_config::SnapshotConfig;
use quorate_etcd::changes::{ChangeBatch, ChangeStream, ClusterHead};
use quorate_etcd::client::EtcdClient;
use quorate_plan::archive::index::ArchiveIndex;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::archive::resume::{ResumeDecision, RevisionHistory, resume};
use quorate_snapshot::archive::listing::KnownFiles;
use quorate_snapshot::archive::protect::RevisionEvidence;
use quorate_snapshot::archive::segment::{RevisionDigest, RevisionHasher};
use quorate_snapshot::archive::store::{BucketArchive, LocalArchive};
use quorate_snapshot::protection::keyring::BackupKeys;
use quorate_snapshot::store::s3::Bucket;
use quorate_snapshot::store::s3::store::S3Store;
use tokio::time::timeout;

use crate::snapshots::archive::moments::connect;
use crate::snapshots::archive::state::BucketComparison;
use crate::snapshots::service::SnapshotService;

/// How long etcd may take to deliver the last archived revision again.
const FIRST_CHANGES_TIMEOUT: Duration = Duration::from_secs(30);
/// How long recording waits for the comparison with the bucket. Without the comparison, nothing is uploaded.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for the comparison with a bucket that is known to respond.
const SLOW_BUCKET_TIMEOUT: Duration = Duration::from_secs(60);

/// The reason why the watch was closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum WatchError {
    #[error("etcd has ended the watch, for example because a compaction overtook it")]
    Ended,
    #[error("the watch has stopped delivering changes")]
    Stalled,
    #[error("the watch delivered revision {found} instead of {expected}")]
    Skipped { expected: i64, found: i64 },
    #[error("etcd is changing faster than the archive can be written")]
    Overloaded,
}

diagnostic! { WatchError {
    Self::Overloaded => ArchiveBehind("move etcd-snapshot-dir to a faster disk, or set etcd-archive to false"),
    _ => ArchiveBehind,
}}

/// A watch that has been opened, and the point after which it delivers changes.
pub(super) struct OpenedWatch {
    pub stream: ChangeStream,
    pub after: ArchivePoint,
    /// The digest of the revision in `after`, if it is known.
    pub digest: Option<RevisionDigest>,
}

/// Returns the timeline that the bucket shows etcd to be on, or `None` if the bucket has nothing of this cluster.
///
/// The local archive cannot show this if it is new, or if it was rolled back together with etcd's data. The timeline is
/// a new one if the bucket's newest timeline has changes that etcd does not have.
async fn timeline_in_bucket(
    service: &SnapshotService,
    config: &SnapshotConfig,
    client: &mut EtcdClient,
    head: &ClusterHead,
    local: &ArchiveIndex,
) -> Result<Option<Timeline>, AppError> {
    let s3 = config.s3.clone();
    let bucket = Bucket::connect(blocking(move || s3.target()).await??, None).await?;
    let bucket = BucketArchive(S3Store::new(bucket, &service.context.data));
    let mut known =
        KnownFiles { is_enforced: service.archive.state.borrow().is_enforced, segments: local.segments.clone() };
    let listing = bucket.list_bases(known.clone()).await?;
    known.is_enforced = listing.is_enforced;
    let mut index = listing.index;
    let Some(timeline) = newest_timeline(&index, head).max(newest_timeline(local, head)) else { return Ok(None) };
    let from = index.last_revision(&timeline).unwrap_or(0);
    index.segments = bucket.list_from(&timeline, from, known).await?.index.segments;
    // Read the revision after the listing, because another server may be uploading.
    let mut is_forked = index.last_revision(&timeline) > Some(client.revision().await?);
    // If only the base of a newer timeline was uploaded, nothing shows that etcd has the same history. A needless new
    // timeline is harmless, but joining the wrong timeline would mix two histories.
    is_forked |= config.uploads_archive()
        && index.segments.is_empty()
        && newest_timeline(local, head).is_some_and(|own| own < timeline);
    if let Some(newest) = index.segments.iter().max_by_key(|segment| segment.name.last).filter(|_| !is_forked) {
        let (name, file) = (newest.name.clone(), bucket.read(newest).await?.unwrap_or_default());
        let revision = name.last;
        if let Some(theirs) = blocking(move || BackupKeys::load().evidence(&name, &file, revision)).await? {
            let ours = local_evidence(service, config, local, &timeline, revision).await?;
            is_forked = match differs(&theirs, ours).await? {
                Some(is_different) => is_different,
                None => {
                    differs(&theirs, live_digest(client, revision).await?.map(RevisionEvidence::Digest)).await?
                        == Some(true)
                }
            };
        }
    }
    Ok(Some(if is_forked { timeline.next() } else { timeline }))
}

/// Returns what the local archive reveals about a revision.
async fn local_evidence(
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
async fn live_digest(client: &mut EtcdClient, revision: i64) -> Result<Option<RevisionDigest>, AppError> {
    if client.history_of(revision).await? != RevisionHistory::Complete {
        return Ok(None);
    }
    let mut stream = client.watch_all(revision).await?;
    let batch = timeout(FIRST_CHANGES_TIMEOUT, first_changes(&mut stream)).await.map_err(|_| WatchError::Stalled)??;
    let digest = batch.revisions().next().map(|first| RevisionHasher::of(first.changes()));
    // A compaction in the meantime may have removed some of the changes.
    let is_complete = client.history_of(revision).await? == RevisionHistory::Complete;
    Ok(digest.filter(|_| is_complete))
}

fn newest_timeline(index: &ArchiveIndex, head: &ClusterHead) -> Option<Timeline> {
    index.timelines().into_iter().rfind(|timeline| timeline.cluster_id == head.cluster_id).cloned()
}

/// Chooses the timeline to continue, and records whether it has been compared with the bucket.
async fn choose_timeline(
    service: &SnapshotService,
    config: &SnapshotConfig,
    client: &mut EtcdClient,
    head: &ClusterHead,
    index: &ArchiveIndex,
) -> Timeline {
    // The previous position matters if the snapshot directory has changed.
    let previous = service.archive.state.borrow().position.clone().map(|position| position.timeline);
    let is_first = previous.is_none();
    let known = previous.filter(|one| one.cluster_id == head.cluster_id).max(newest_timeline(index, head));
    let mut in_bucket = None;
    // Even without segments, the bucket's snapshots show the cluster's timeline, and that a disk was rolled back.
    if config.uploads_archive() || (config.s3.is_on && is_first) {
        // The uploader only asks for a comparison once the bucket responds, so it is then worth waiting for.
        let is_awaited = *service.archive.comparison.borrow() == BucketComparison::Requested;
        let limit = if is_awaited { SLOW_BUCKET_TIMEOUT } else { BUCKET_TIMEOUT };
        let compared = timeout(limit, Box::pin(timeline_in_bucket(service, config, client, head, index))).await;
        in_bucket = compared.ok().and_then(Result::ok);
    }
    let outcome = if in_bucket.is_some() && config.uploads_archive() {
        BucketComparison::Done
    } else {
        BucketComparison::Missing
    };
    let chosen = in_bucket.flatten().max(known.clone()).unwrap_or_else(|| Timeline::first(&head.cluster_id));
    if known.is_some_and(|known| known < chosen) {
        log_fork(&chosen, head.revision);
    }
    // Without a position, the uploader does not send anything of a timeline that has just been left.
    service.archive.note(|state| _ = state.position.take_if(|position| position.timeline != chosen));
    service.archive.comparison.send_replace(outcome);
    chosen
}

/// Compares etcd with the bucket once recording has ended, so that the last changes may be uploaded.
pub(super) async fn compare_with_bucket(service: &SnapshotService, config: &SnapshotConfig) -> Result<(), AppError> {
    let mut client = connect(service).await?;
    let (head, index) = (client.head().await?, service.archive.state.borrow().index.clone());
    choose_timeline(service, config, &mut client, &head, &index).await;
    Ok(())
}

fn log_fork(timeline: &Timeline, revision: i64) {
    tracing::warn!(
        event = "archive-forked",
        %timeline,
        revision,
        "etcd has gone back to older data, so the archive starts a new timeline"
    );
}

/// Starts the watch where the archive ends, or at etcd's current revision if that is impossible.
pub(super) async fn open_watch(
    service: &SnapshotService,
    config: &SnapshotConfig,
    client: &mut EtcdClient,
    head: &ClusterHead,
    index: &ArchiveIndex,
) -> Result<OpenedWatch, AppError> {
    let mut timeline = choose_timeline(service, config, client, head, index).await;
    // Another server that shares the directory may have written more since `head` was read.
    let current = client.revision().await?;
    // If the previous watch has stored nothing, continue from its start, because a base may be being saved from there.
    let previous = service.archive.state.borrow().position.as_ref().map(|position| position.revision);
    let stored = index.segments_of(&timeline).map(|segment| segment.name.last).max();
    let archived = stored.or(index.last_revision(&timeline)).or(previous.filter(|revision| *revision <= current));
    let mut decision = (index.last_revision(&timeline) > Some(current)).then_some(ResumeDecision::Fork);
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
            timeline = timeline.next();
            log_fork(&timeline, current);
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

/// Checks whether two records of a revision have different changes. Returns `None` if they cannot be compared.
async fn differs(one: &RevisionEvidence, other: Option<RevisionEvidence>) -> Result<Option<bool>, AppError> {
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
