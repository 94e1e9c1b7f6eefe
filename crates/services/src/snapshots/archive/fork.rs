//! Chooses the timeline on which the archive continues. This module collects the facts, compares etcd with the bucket,
//! and records a fork. `quorate_plan::history::continuation` makes the decisions.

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
use quorate_plan::history::continuation::{RecorderFacts, TimelineChoice, TimelineDecision, TimelineSearch};
use quorate_snapshot::archive::store::BucketArchive;
use quorate_snapshot::catalog::served;
use quorate_snapshot::store::s3::Bucket;
use quorate_snapshot::store::s3::store::S3Store;
use tokio::time::timeout;

use crate::cluster::view::ViewService;
use crate::snapshots::archive::bucket_upkeep::open_catalog;
use crate::snapshots::archive::compare::{compare, overtaken_start};
use crate::snapshots::archive::moments::connect;
use crate::snapshots::archive::state::BucketComparison;
use crate::snapshots::service::SnapshotService;
use crate::snapshots::timelines::{record_fork, timeline_of_members};

/// How long recording waits for the comparison with the bucket. Without the comparison, nothing is uploaded.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for the comparison with a bucket that is known to respond.
const SLOW_BUCKET_TIMEOUT: Duration = Duration::from_secs(60);

/// Compares etcd with the timelines in the bucket that this server might continue.
async fn find_in_bucket(
    service: &SnapshotService,
    config: &SnapshotConfig,
    client: &mut EtcdClient,
    recorder: &RecorderFacts<'_>,
) -> Result<TimelineSearch, AppError> {
    let s3 = config.s3.clone();
    let bucket = Bucket::connect(blocking(move || s3.target()).await??, None).await?;
    let bucket = BucketArchive(S3Store::new(bucket, &service.context.data));

    let own = recorder.own_timeline().unwrap_or_else(|| Timeline::first(recorder.cluster_id));
    let catalog = open_catalog(service, &bucket, &own).await?;

    let contested = service.archive.state.borrow().contested.clone();
    let mut search = recorder.search(&catalog.facts, &catalog.graph);
    while let Some(timeline) = search.next_timeline() {
        let agreement = if contested.as_ref() == Some(timeline) {
            TimelineAgreement::Different
        } else {
            Box::pin(compare(service, client, &bucket, &catalog.facts, timeline)).await?
        };
        search.note(agreement);
    }

    search.overtaken = overtaken_start(service, &catalog.facts);
    Ok(search)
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
    let position = archive.state.borrow().position.clone();
    let agreed = archive.state.borrow().agreed.clone();
    let data = service.context.data.clone();
    let served = blocking(move || served::load(&data)).await?;
    let now_ms = clock::unix_millis(clock::now());

    // The other members may have left the timeline while this server was down.
    let is_first = position.is_none();
    if is_first && config.s3.is_on {
        view.recent().await;
    }
    let of_members = timeline_of_members(view, &head.cluster_id);

    // The revision of the start tells this run's own backups from those of a clone.
    let first = Timeline::first(&head.cluster_id);
    let start = archive.state.borrow().start.clone().filter(|start| start.timeline == first);
    let start = start.unwrap_or(ArchivePoint { timeline: first, revision: head.revision });
    archive.note(|state| state.start = Some(start.clone()));

    let recorder = RecorderFacts {
        node: &service.context.config.node_name,
        is_external: service.context.external.is_some(),
        has_bucket: config.s3.is_on,
        cluster_id: &head.cluster_id,
        revision: head.revision,
        start_revision: start.revision,
        served: &served,
        local: index,
        position: position.as_ref(),
        agreed: agreed.as_ref(),
        of_members: of_members.as_ref(),
        now_ms,
    };

    // Even without segments, the bucket's snapshots show the cluster's timeline, and that a disk was rolled back. The
    // comparison is only requested once the bucket responds, so it is then worth waiting for.
    let is_awaited = *archive.comparison.borrow() == BucketComparison::Requested;
    let mut search = None;
    if config.uploads_archive() || (config.s3.is_on && (is_first || is_awaited)) {
        let limit = if is_awaited { SLOW_BUCKET_TIMEOUT } else { BUCKET_TIMEOUT };
        let compared = timeout(limit, Box::pin(find_in_bucket(service, config, client, &recorder))).await;
        search = compared.ok().and_then(Result::ok);
    }
    let is_done = search.is_some() && config.uploads_archive();

    let TimelineDecision { choice, fork, agreed, unchecked_start } = recorder.decide(search);
    if let Some(fork) = fork {
        record_fork(service, &choice.timeline, fork).await?;
    }
    if agreed.is_some() {
        archive.note(|state| state.agreed = agreed);
    }
    if unchecked_start != served.unchecked_start {
        let data = service.context.data.clone();
        blocking(move || served::update(&data, |served| served.unchecked_start = unchecked_start)).await??;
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
