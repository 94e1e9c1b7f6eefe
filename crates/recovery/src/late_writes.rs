//! Asks the bucket whether the cluster is still serving without a server that has no quorum.
//!
//! `quorate_plan::restore::late_writes` decides what the files mean. This module only reads. It never fails because of
//! the bucket, and looks at it while the recovery is busy with other checks.

use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_base::datadir::DataDir;
use quorate_base::error::AppError;
use quorate_base::job::{JobControl, blocking};
use quorate_base::text::escape_control;
use quorate_base::{clock, faults, systemd};
use quorate_config::s3::S3Config;
use quorate_etcd::cluster::record_file;
use quorate_etcd::data_state::has_data;
use quorate_plan::archive::name::Timeline;
use quorate_plan::incarnation::ended_last;
use quorate_plan::recovered::PreviousCluster;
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
                let timeline = served_timeline(&of_data, &record.cluster_id);
                let has_others = is_etcd && record.was_healthy() && record.member_count() > 1;
                has_others.then(|| (record, timeline, database_revision(&of_data)))
            });
            let (record, timeline, revision) = read.await.ok()??;

            let own = survey::own_member_lenient(data, &record, true).await.ok()?;
            let time_ms = own.quorum.map_or(0, |quorum| quorum.at.saturating_mul(1000));
            Self::connect(data, s3, timeline, LostQuorum { node: node.to_owned(), revision, time_ms }).await
        })
    }

    /// Returns the backups of the cluster that a recovery has made this server leave, if it had that cluster's data.
    async fn of_previous_cluster(node: &str, data: &DataDir, s3: &S3Config) -> Option<Self> {
        let of_data = data.clone();
        let read = blocking(move || {
            let record = record_file::load(&of_data).ok()??;
            let previous = ended_last(&record.lives).last()?;
            let time_ms = record.recovered.as_ref()?.time.saturating_mul(1000);
            Some((served_timeline(&of_data, &previous.cluster_id), previous.ended_revision?, time_ms))
        });
        let (timeline, revision, time_ms) = read.await.ok()??;
        Self::connect(data, s3, timeline, LostQuorum { node: node.to_owned(), revision, time_ms }).await
    }

    async fn connect(data: &DataDir, s3: &S3Config, timeline: Timeline, lost: LostQuorum) -> Option<Self> {
        let bucket = timeout(LISTING_TIMEOUT, Bucket::connect(s3.target().ok()?, None)).await.ok()?.ok()?;
        Some(Self { archive: BucketArchive(S3Store::new(bucket, data)), timeline, lost })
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

/// Returns the timeline on which this server has served the cluster `cluster_id`. This blocks.
fn served_timeline(data: &DataDir, cluster_id: &str) -> Timeline {
    let current = served::load(data).current.filter(|timeline| timeline.cluster_id == cluster_id);
    current.unwrap_or_else(|| Timeline::first(cluster_id))
}

/// A look at the bucket that runs beside a recovery's other checks. Dropping it ends the look.
#[derive(Debug)]
pub struct LateWriteCheck {
    looking: JoinSet<Option<(ClusterUploads, LateWrite)>>,
    has_responded: watch::Receiver<bool>,
    begun: Instant,
}

impl LateWriteCheck {
    /// Looks for the writes that the cluster has made since this server lost its quorum.
    #[must_use]
    pub fn start(node: &str, data: &DataDir, s3: &S3Config) -> Self {
        let (node, data, s3) = (node.to_owned(), data.clone(), s3.clone());
        Self::spawn(async move { ClusterUploads::open(&node, &data, &s3).await })
    }

    /// Looks for the writes that the previous cluster has made since this server was recovered.
    #[must_use]
    pub fn start_after_recovery(node: &str, data: &DataDir, s3: &S3Config) -> Self {
        let (node, data, s3) = (node.to_owned(), data.clone(), s3.clone());
        Self::spawn(async move { Box::pin(ClusterUploads::of_previous_cluster(&node, &data, &s3)).await })
    }

    fn spawn(opening: impl Future<Output = Option<ClusterUploads>> + Send + 'static) -> Self {
        let (responded, has_responded) = watch::channel(false);
        let mut looking = JoinSet::new();
        looking.spawn(async move {
            let uploads = opening.await?;
            let newest = uploads.newest(None, || _ = responded.send_replace(true)).await?;
            Some((uploads, newest))
        });
        Self { looking, has_responded, begun: Instant::now() }
    }

    /// Returns the newest late write, unless there is none or the bucket has not responded in time.
    async fn newest(&mut self) -> Option<(ClusterUploads, LateWrite)> {
        let responded = self.has_responded.wait_for(|has_responded| *has_responded);
        timeout_at(self.begun + FIRST_RESPONSE_TIMEOUT, responded).await.ok()?.ok()?;
        self.looking.join_next().await?.ok()?
    }

    /// Returns the cluster whose writes the bucket is gaining right now, if it is.
    pub fn writing_cluster(mut self) -> BoxFuture<'static, Option<PreviousCluster>> {
        Box::pin(async move {
            let (uploads, newest) = self.newest().await?;
            if !newest.is_worth_watching(clock::unix_millis(clock::now())) {
                return None;
            }

            let status = "the previous cluster has archived writes since the recovery; watching the bucket for more";
            tracing::warn!(event = "rejoin-waiting", "waiting to start etcd: {status}");
            systemd::waiting_for(&format!("waiting to start etcd: {status}"), None);

            let node = escape_control(uploads.watch(&newest).await.writer()?);
            Some(PreviousCluster { cluster_id: uploads.timeline.cluster_id, nodes: vec![node] })
        })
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
            let Some((uploads, newest)) = self.newest().await else { return Ok(None) };

            let now_ms = clock::unix_millis(clock::now());
            let finding = newest.finding(now_ms);
            let is_worth_watching = newest.is_worth_watching(now_ms);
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
