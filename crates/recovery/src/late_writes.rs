//! Asks the bucket whether the cluster is still serving without a server that has no quorum.
//!
//! `quorate_plan::restore::late_writes` decides what the files mean. This module only reads. It never fails because of
//! the bucket, and looks at it while the recovery is busy with other checks.

use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_base::datadir::DataDir;
use quorate_base::error::AppError;
use quorate_base::job::{JobControl, blocking};
use quorate_base::{clock, faults};
use quorate_config::s3::S3Config;
use quorate_etcd::cluster::record_file;
use quorate_etcd::data_state::has_data;
use quorate_plan::archive::name::Timeline;
use quorate_plan::restore::late_writes::{ClusterStillWrites, LateWrite, LostQuorum, WatchOutcome};
use quorate_snapshot::archive::store::BucketArchive;
use quorate_snapshot::catalog::served;
use quorate_snapshot::store::SnapshotStore as _;
use quorate_snapshot::store::s3::Bucket;
use quorate_snapshot::store::s3::store::S3Store;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::isolated_etcd::IsolatedEtcdError;
use crate::revision::database_revision;
use crate::survey;

/// How long after the start of a recovery the bucket must have responded. The other checks usually take longer.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a listing may take.
const LISTING_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a recovery watches the bucket. A serving cluster uploads its writes every ten seconds.
const WATCH_TIMEOUT: Duration = Duration::from_secs(30);
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The backups of the cluster that this server has lost its quorum in.
#[derive(Debug)]
pub struct ClusterUploads {
    archive: BucketArchive,
    timeline: Timeline,
    lost: LostQuorum,
}

impl ClusterUploads {
    /// Returns `None` unless this server has data, other etcd members and a bucket that it can connect to.
    pub fn open<'a>(node: &'a str, data: &'a DataDir, s3: &'a S3Config) -> BoxFuture<'a, Option<Self>> {
        Box::pin(async move {
            if !s3.is_on {
                return None;
            }

            let of_data = data.clone();
            let read = blocking(move || {
                let is_etcd = has_data(&of_data) && of_data.datastore()?.is_etcd();
                let record = record_file::load(&of_data).ok()??;
                let current = served::load(&of_data).current.filter(|one| one.cluster_id == record.cluster_id);
                let timeline = current.unwrap_or_else(|| Timeline::first(&record.cluster_id));
                let has_others = is_etcd && record.was_healthy() && record.member_count() > 1;
                has_others.then(|| (record, timeline, database_revision(&of_data)))
            });
            let (record, timeline, revision) = read.await.ok()??;

            let own = survey::own_member_lenient(data, &record, true).await.ok()?;
            let time_ms = own.quorum.map_or(0, |quorum| quorum.at.saturating_mul(1000));
            let lost = LostQuorum { node: node.to_owned(), revision, time_ms };

            let bucket = timeout(LISTING_TIMEOUT, Bucket::connect(s3.target().ok()?, None)).await.ok()?.ok()?;
            Some(Self { archive: BucketArchive(S3Store::new(bucket, data)), timeline, lost })
        })
    }

    /// Returns the newest write that the cluster has made without this server. `known` is an earlier result, and
    /// `on_response` is called whenever the bucket has responded.
    pub fn newest<'a>(
        &'a self,
        known: Option<LateWrite>,
        on_response: impl FnMut() + Send + 'a,
    ) -> BoxFuture<'a, Option<LateWrite>> {
        Box::pin(async move {
            let from = known.as_ref().map_or(self.lost.revision, |known| known.revision);
            let listed = timeout(LISTING_TIMEOUT, self.archive.last_segment_names(&self.timeline, from, on_response));
            let Ok(Ok(segments)) = listed.await else { return known };

            let writes = segments.into_iter().map(|name| LateWrite {
                node: name.writer,
                revision: name.last,
                time_ms: name.last_ms,
                is_snapshot: false,
            });
            let newest = self.lost.newest_after(writes.chain(known));
            if newest.as_ref().is_some_and(|newest| !newest.is_snapshot) {
                return newest;
            }

            // The cluster may only upload snapshots.
            self.lost.newest_after(self.snapshots().await.into_iter().chain(newest))
        })
    }

    async fn snapshots(&self) -> Vec<LateWrite> {
        let Ok(Ok(listed)) = timeout(LISTING_TIMEOUT, self.archive.0.list()).await else { return Vec::new() };
        let writes = listed.into_iter().filter_map(|snapshot| {
            let manifest = snapshot.manifest.filter(|manifest| manifest.cluster_id == self.timeline.cluster_id)?;
            let time_ms = snapshot.created.saturating_mul(1000);
            Some(LateWrite { node: manifest.node, revision: manifest.revision, time_ms, is_snapshot: true })
        });
        writes.collect()
    }

    /// Watches the bucket for half a minute, or until it proves a quorum. The bucket now ends with `first`.
    async fn watch(&self, first: &LateWrite) -> WatchOutcome {
        let began_ms = clock::unix_millis(clock::now());
        let mut outcome = WatchOutcome::Unanswered;

        let watching = async {
            while outcome.writer().is_none() {
                sleep(WATCH_INTERVAL).await;

                let mut has_responded = false;
                let newest = self.newest(Some(first.clone()), || has_responded = true).await;
                if let Some(newest) = newest.filter(|_| has_responded) {
                    outcome = WatchOutcome::of(first, &newest, began_ms);
                }
            }
        };
        let _ = timeout(faults::tunable("QUORATE_TEST_BUCKET_WATCH_MS", WATCH_TIMEOUT), watching).await;
        outcome
    }
}

/// A look at the bucket that runs beside a recovery's other checks. Dropping it ends the look.
#[derive(Debug)]
pub struct LateWriteCheck {
    looking: JoinSet<Option<(ClusterUploads, LateWrite)>>,
    has_responded: watch::Receiver<bool>,
    begun: Instant,
}

impl LateWriteCheck {
    #[must_use]
    pub fn start(node: &str, data: &DataDir, s3: &S3Config) -> Self {
        let node = node.to_owned();
        let data = data.clone();
        let s3 = s3.clone();
        let (responded, has_responded) = watch::channel(false);

        let mut looking = JoinSet::new();
        looking.spawn(async move {
            let uploads = ClusterUploads::open(&node, &data, &s3).await?;
            let newest = uploads.newest(None, || _ = responded.send_replace(true)).await?;
            Some((uploads, newest))
        });
        Self { looking, has_responded, begun: Instant::now() }
    }

    /// Returns the note for the plan, if the cluster has written without this server.
    ///
    /// # Errors
    /// Fails if `override_flag` is set, and the cluster is still writing. The error suggests that flag.
    pub fn finish<'a>(
        mut self,
        override_flag: Option<&'static str>,
        job: &'a JobControl,
    ) -> BoxFuture<'a, Result<Option<String>, AppError>> {
        let checking = async move {
            let responded = self.has_responded.wait_for(|has_responded| *has_responded);
            if !timeout_at(self.begun + FIRST_RESPONSE_TIMEOUT, responded).await.is_ok_and(|seen| seen.is_ok()) {
                return Ok(None);
            }
            let Some(Ok(Some((uploads, newest)))) = self.looking.join_next().await else { return Ok(None) };

            let finding = newest.finding(clock::unix_millis(clock::now()));
            let is_worth_watching = finding.is_recent && !newest.is_snapshot;
            let (Some(flag), true) = (override_flag, is_worth_watching) else { return Ok(Some(finding.text)) };

            tracing::warn!("{}; watching the bucket for up to half a minute", finding.text);
            job.report("watching the bucket for new writes", 0, 0);
            let outcome = uploads.watch(&newest).await;
            match outcome.writer() {
                Some(node) => Err(ClusterStillWrites { node: node.to_owned(), flag }.into()),
                None => Ok(Some(outcome.describe(&finding))),
            }
        };

        Box::pin(async move {
            tokio::select! {
                checked = checking => checked,
                () = job.cancelled() => Err(IsolatedEtcdError::Cancelled.into()),
            }
        })
    }
}
