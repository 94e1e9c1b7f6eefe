//! Chooses the timeline on which the archive continues.
//!
//! A server continues the timeline of its own archive, unless the other members have moved to a later timeline. A new
//! member uses its cluster's only timeline, and the servers of an external etcd use the last timeline. Any other
//! timeline is only used if it matches etcd's history. If the bucket has writes that etcd lacks, the server starts a
//! timeline that replaces nothing, so that the operator can choose between them.

use std::time::Duration;

use quorate_base::clock;
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_config::SnapshotConfig;
use quorate_etcd::changes::ClusterHead;
use quorate_etcd::client::EtcdClient;
use quorate_plan::archive::index::ArchiveIndex;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::archive::resume::TimelineAgreement;
use quorate_plan::history::record::DivergenceCause;
use quorate_plan::history::served::UncheckedStart;
use quorate_snapshot::archive::store::BucketArchive;
use quorate_snapshot::catalog::served;
use quorate_snapshot::store::s3::Bucket;
use quorate_snapshot::store::s3::store::S3Store;
use tokio::time::timeout;

use crate::cluster::view::ViewService;
use crate::snapshots::archive::bucket_upkeep::open_catalog;
use crate::snapshots::archive::compare::compare;
use crate::snapshots::archive::moments::connect;
use crate::snapshots::archive::state::BucketComparison;
use crate::snapshots::service::SnapshotService;
use crate::snapshots::timelines::{record_fork, timeline_of_members};

/// How long recording waits for the comparison with the bucket. Without the comparison, nothing is uploaded.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for the comparison with a bucket that is known to respond.
const SLOW_BUCKET_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct TimelineChoice {
    pub timeline: Timeline,
    /// The timeline to start if the local archive shows that etcd has gone back.
    pub unused: Timeline,
}

/// The result of the comparison with the bucket.
struct BucketFinding {
    choice: TimelineChoice,
    /// The bucket's last revision on the chosen timeline.
    revision: i64,
    /// The timeline that has to be left, because it has writes that etcd lacks.
    left: Option<Timeline>,
}

/// Compares etcd with the bucket. `own` is the timeline that this server or another member has been recording.
async fn find_in_bucket(
    service: &SnapshotService,
    config: &SnapshotConfig,
    client: &mut EtcdClient,
    head: &ClusterHead,
    own: Option<&Timeline>,
) -> Result<BucketFinding, AppError> {
    let s3 = config.s3.clone();
    let first = Timeline::first(&head.cluster_id);
    let bucket = Bucket::connect(blocking(move || s3.target()).await??, None).await?;
    let bucket = BucketArchive(S3Store::new(bucket, &service.context.data));

    let catalog = open_catalog(service, &bucket, own.unwrap_or(&first)).await?;
    let facts = &catalog.facts;
    let graph = &catalog.graph;

    let abandoned: Vec<Timeline> = graph.histories().into_iter().flat_map(|history| history.abandoned).collect();
    let is_later = |one: &&Timeline| one.cluster_id == head.cluster_id && Some(*one) > own && !abandoned.contains(one);
    let later: Vec<&Timeline> = facts.index.timelines().into_iter().rev().filter(is_later).collect();

    // A new member is on its cluster's only timeline, and every server of an external etcd is on the last timeline.
    let own = match (own, later.as_slice()) {
        (None, []) => Some(&first),
        (_, [last, ..]) if service.context.external.is_some() || **last == first => Some(*last),
        _ => own,
    };

    let expected = own.or(later.first().copied()).unwrap_or(&first);
    let unused = graph.unused_after(expected);
    let followed = graph.begun_by_others(expected, &service.context.config.node_name);
    let candidates: Vec<&Timeline> =
        own.into_iter().chain(followed).chain(later.into_iter().filter(|one| Some(*one) > own)).collect();

    let contested = service.archive.state.borrow().contested.clone();
    let mut left = None;
    for timeline in candidates {
        let agreement = match &contested {
            Some(contested) if contested == timeline => TimelineAgreement::Different,
            _ => Box::pin(compare(service, client, &bucket, facts, timeline)).await?,
        };
        if agreement.allows([own, followed].contains(&Some(timeline))) {
            let revision = facts.index.last_revision(timeline).unwrap_or(0);
            return Ok(BucketFinding {
                choice: TimelineChoice { timeline: timeline.clone(), unused },
                revision,
                left: None,
            });
        }
        left = left.or((agreement == TimelineAgreement::Different).then(|| timeline.clone()));
    }

    Ok(BucketFinding { choice: TimelineChoice { unused: unused.next(), timeline: unused }, revision: 0, left })
}

/// Chooses the timeline to continue, and records whether it has been compared with the bucket.
pub(super) async fn choose_timeline(
    service: &SnapshotService,
    view: &ViewService,
    config: &SnapshotConfig,
    client: &mut EtcdClient,
    head: &ClusterHead,
    index: &ArchiveIndex,
) -> Result<TimelineChoice, AppError> {
    let archive = &service.archive;
    let data = service.context.data.clone();
    let first = Timeline::first(&head.cluster_id);
    let (position, agreed) = {
        let state = archive.state.borrow();
        (state.position.clone(), state.agreed.clone())
    };
    // The archive alone does not show the timeline if the snapshot directory is new.
    let remembered = blocking(move || served::load(&data)).await?;
    let mut known = Vec::from_iter(remembered.current);
    known.extend(index.timelines().into_iter().chain(position.iter().chain(&agreed).map(|one| &one.timeline)).cloned());
    let own = known.into_iter().filter(|one| one.cluster_id == head.cluster_id).max();
    let is_first = position.is_none();
    let time_ms = clock::unix_millis(clock::now());
    if is_first && config.s3.is_on {
        view.recent().await;
    }
    let own = own.max(timeline_of_members(view, &head.cluster_id));
    let start = archive.state.borrow().start.clone().filter(|start| start.timeline == first);
    let start = start.unwrap_or(ArchivePoint { timeline: first.clone(), revision: head.revision });
    archive.note(|state| state.start = Some(start.clone()));

    let mut found = None;
    // The comparison is only requested once the bucket responds, so it is then worth waiting for.
    let is_awaited = *archive.comparison.borrow() == BucketComparison::Requested;
    // Even without segments, the bucket's snapshots show the cluster's timeline, and that a disk was rolled back.
    if config.uploads_archive() || (config.s3.is_on && (is_first || is_awaited)) {
        let limit = if is_awaited { SLOW_BUCKET_TIMEOUT } else { BUCKET_TIMEOUT };
        let compared = timeout(limit, Box::pin(find_in_bucket(service, config, client, head, own.as_ref()))).await;
        found = compared.ok().and_then(Result::ok);
    }
    let is_compared = found.is_some();
    let is_done = found.is_some() && config.uploads_archive();
    let unchecked = remembered.unchecked_start.filter(|one| Some(&one.point.timeline) == own.as_ref());
    let choice = if let Some(BucketFinding { choice, revision, left }) = found {
        if let Some(left) = left {
            // If the bucket has agreed with this run of etcd before, someone else has changed it since.
            let has_gone_back = position.is_some_and(|position| position.revision > head.revision);
            let agreed = agreed.filter(|agreed| agreed.timeline == left && !has_gone_back);
            let cause = if agreed.is_some() { DivergenceCause::Copied } else { DivergenceCause::WentBack };
            let revision = agreed.map(|agreed| agreed.revision.max(start.revision));
            // The local archive may have more of the lost writes, unless it has been continued since.
            let revision = revision.or(index.last_revision(&left).filter(|last| *last > head.revision));
            let revision = revision.or(unchecked.as_ref().map(|one| one.point.revision)).unwrap_or(start.revision);
            let shared = ArchivePoint { timeline: left, revision };
            record_fork(service, &choice.timeline, shared, cause).await?;
        }
        archive.note(|state| state.agreed = Some(ArchivePoint { timeline: choice.timeline.clone(), revision }));
        choice
    } else {
        let timeline = own.unwrap_or(first);
        TimelineChoice { unused: timeline.next(), timeline }
    };
    if config.s3.is_on && is_compared == unchecked.is_some() && (is_compared || is_first) {
        let point = ArchivePoint { timeline: choice.timeline.clone(), revision: start.revision };
        let data = service.context.data.clone();
        let start = (!is_compared).then_some(UncheckedStart { point, time_ms });
        blocking(move || served::update(&data, |served| served.unchecked_start = start)).await??;
    }
    // Without a position, the uploader does not send anything of a timeline that has just been left.
    archive.note(|state| _ = state.position.take_if(|position| position.timeline != choice.timeline));
    archive.comparison.send_replace(if is_done { BucketComparison::Done } else { BucketComparison::Missing });
    Ok(choice)
}

/// Compares etcd with the bucket once recording has ended, so that the last changes may be uploaded.
pub(super) async fn compare_with_bucket(
    service: &SnapshotService,
    view: &ViewService,
    config: &SnapshotConfig,
) -> Result<(), AppError> {
    let mut client = connect(service).await?;
    let head = client.head().await?;
    let index = service.archive.state.borrow().index.clone();
    choose_timeline(service, view, config, &mut client, &head, &index).await.map(drop)
}
