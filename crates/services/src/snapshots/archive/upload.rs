//! Copies the local archive to the bucket, and prunes it there. `quorate_plan::archive::upload` decides whether this
//! server is the uploader, and what the bucket lacks.
//!
//! While nothing changes, it only lists the bucket once an hour.
//!
//! While encryption is on, nothing plain is uploaded. An older plain segment is encrypted on its way to the bucket, and
//! a plain base is held back until `upkeep` has taken an encrypted base.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_base::backoff::Backoff;
use quorate_base::durable::PathContext as _;
use quorate_base::error::{AppError, ReportDeduplicator, diagnostic};
use quorate_base::job::{WorkerPanicked, blocking};
use quorate_base::{clock, faults, log_failure};
use quorate_config::SnapshotConfig;
use quorate_config::encryption::EncryptionConfig;
use quorate_pki::backup::KeyId;
use quorate_plan::archive::index::{ArchiveIndex, BaseSnapshot, StoredSegment};
use quorate_plan::archive::name::{SegmentName, Timeline};
use quorate_plan::archive::retention::max_base_age_ms;
use quorate_plan::archive::upload::{MissingFiles, UploaderFacts, missing_files, should_upload};
use quorate_snapshot::archive::listing::KnownFiles;
use quorate_snapshot::archive::protect::ProtectedSegment;
use quorate_snapshot::archive::segment::SegmentDamage;
use quorate_snapshot::archive::store::{BucketArchive, LocalArchive};
use quorate_snapshot::protection::key_files;
use quorate_snapshot::protection::keyring::{self, BackupKeys};
use quorate_snapshot::protection::new_backup::BackupProtection;
use quorate_snapshot::store::s3::Bucket;
use quorate_snapshot::store::s3::store::{S3Store, cache_path};
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use crate::snapshots::archive::bucket_upkeep;
use crate::snapshots::archive::bucket_upkeep::BucketSurvey;
use crate::snapshots::archive::state::{BucketComparison, log_ignored};
use crate::snapshots::service::SnapshotService;
use crate::snapshots::timelines::is_leader;

/// How often the end of the archive is listed while there are changes. Half of this time is how long a segment may be
/// missing before another server takes over.
const LIST_INTERVAL: Duration = Duration::from_secs(60);
/// How many list intervals another server is given to upload a base, which may be large.
const BASE_TAKEOVER_INTERVALS: u32 = 10;
/// How often the whole archive is listed and pruned. This also notices objects that someone else has deleted.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);
/// The time until the first pruning after a start, and until another attempt after a failure.
const PRUNE_RETRY_INTERVAL: Duration = Duration::from_secs(300);
/// How long uploads wait for the outline of the bucket. After that, they start with the segments after the newest
/// bases.
const OUTLINE_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a shutdown waits for the last segment to be uploaded.
const FINAL_UPLOAD_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of older segments that one round uploads, so that they never hold up the current timeline for long.
const MAX_BACKLOG_SEGMENTS: usize = 20;

/// How long the uploader waits for the recorder to compare etcd with the bucket.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, thiserror::Error)]
#[error("cannot compare etcd's history with the archive in the bucket")]
struct NotCompared;

diagnostic!(NotCompared => ArchiveBehind("check that etcd is serving, and check the bucket: quorate etcd-snapshot s3-check"));

fn list_interval() -> Duration {
    faults::tunable("QUORATE_TEST_ARCHIVE_LIST_MS", LIST_INTERVAL)
}

fn prune_interval(usual: Duration) -> Duration {
    faults::tunable("QUORATE_TEST_ARCHIVE_PRUNE_MS", usual)
}

/// Keeps the bucket up to date until the server stops. `recorded` completes once the last segment has been written.
pub(super) async fn run(service: &Arc<SnapshotService>, recorded: oneshot::Receiver<()>) {
    let mut uploader: Option<Uploader> = None;
    tokio::select! {
        () = Box::pin(keep_uploading(service, &mut uploader)) => {}
        _ = recorded => {}
    }
    let is_failing = service.archive.state.borrow().bucket.failure.is_some();
    let is_compared = *service.archive.comparison.borrow() == BucketComparison::Done;
    // A server that is not the uploader also sends what is missing, because all servers may be stopping.
    if let Some(uploader) = uploader.as_mut().filter(|_| is_compared && !is_failing) {
        let _ = timeout(FINAL_UPLOAD_TIMEOUT, uploader.upload_segments(service)).await;
    }
    if uploader.is_some_and(|uploader| uploader.missing(service, true) != MissingFiles::default()) {
        tracing::warn!("the newest archived changes may not be in the bucket; they are uploaded at the next start");
    }
}

async fn keep_uploading(service: &Arc<SnapshotService>, uploader: &mut Option<Uploader>) {
    let archive = &service.archive;
    let (mut changes, mut settings) = (archive.state.subscribe(), service.settings.clone());
    let mut backoff = Backoff::new(MIN_RETRY_INTERVAL, list_interval() / 2);
    let mut logged = ReportDeduplicator::default();
    loop {
        let config = settings.borrow_and_update().clone();
        let has_position = changes.borrow_and_update().position.is_some();
        let mut pause = PRUNE_INTERVAL;
        if !config.uploads_archive() {
            if uploader.take().is_some() {
                archive.comparison.send_replace(BucketComparison::Missing);
            }
            archive.note(|state| (state.bucket, state.is_uploading) = Default::default());
        } else if has_position {
            match Box::pin(round(service, &config, uploader)).await {
                Ok(next) => {
                    pause = next;
                    backoff.reset();
                    logged.clear();
                    archive.note(|state| state.bucket.failure = None);
                }
                Err(failure) => {
                    let report = failure.to_report();
                    if logged.is_new(&report) {
                        log_failure!(warn, report.clone(), "cannot upload the archive; retrying");
                    }
                    archive.note(|state| {
                        state.bucket.failure = Some(report);
                        state.bucket.behind_since_ms.get_or_insert(clock::unix_millis(clock::now()));
                    });
                    backoff.wait().await;
                    continue;
                }
            }
        }
        let finished = async {
            let Some(uploader) = uploader.as_mut() else { return std::future::pending().await };
            uploader.wait_for_work(service).await;
        };
        tokio::select! {
            _ = changes.changed() => {}
            Ok(()) = settings.changed() => {}
            () = finished => {}
            () = sleep(pause) => {}
        }
    }
}

/// Connects if necessary, and uploads what is missing. Returns how long to wait if nothing changes.
async fn round(
    service: &Arc<SnapshotService>,
    config: &SnapshotConfig,
    slot: &mut Option<Uploader>,
) -> Result<Duration, AppError> {
    // This reads the file with the S3 settings again, so new credentials take effect.
    let s3 = config.s3.clone();
    let target = blocking(move || s3.target()).await??;
    let data = &service.context.data;
    let is_same_place = |one: &Uploader| cache_path(one.bucket.0.bucket.target(), data) == cache_path(&target, data);
    let uploader = match slot {
        Some(uploader) if is_same_place(uploader) && uploader.encryption == config.encryption => {
            if *uploader.bucket.0.bucket.target() != target {
                uploader.bucket = BucketArchive(S3Store::new(Bucket::connect(target, None).await?, data));
            }
            uploader
        }
        _ => {
            if slot.take().is_some() {
                service.archive.comparison.send_replace(BucketComparison::Missing);
            }
            let position = service.archive.state.borrow().position.clone();
            let Some(position) = position else { return Ok(PRUNE_INTERVAL) };
            let bucket = BucketArchive(S3Store::new(Bucket::connect(target, None).await?, data));
            slot.insert(Uploader::connect(service, bucket, &position.timeline, config.encryption.clone()).await?)
        }
    };
    if *service.archive.comparison.borrow() != BucketComparison::Done {
        // Check that the bucket responds before interrupting the recorder.
        uploader.refresh_bases(service).await?;
        uploader.publish(service);
        let mut comparison = service.archive.comparison.subscribe();
        service.archive.comparison.send_replace(BucketComparison::Requested);
        let outcome = timeout(COMPARISON_TIMEOUT, comparison.wait_for(|now| *now != BucketComparison::Requested)).await;
        if !outcome.is_ok_and(|now| now.is_ok_and(|now| *now == BucketComparison::Done)) {
            return Err(NotCompared.into());
        }
    }
    uploader.retention_ms = config.archive.retention_ms();
    let done = uploader.round(service).await;
    uploader.publish(service);
    done
}

/// Reads a segment, and encrypts it if it was written before encryption was turned on. The inner error means that only
/// this file is unusable. This blocks.
fn read_for_upload(
    local: &LocalArchive,
    name: &SegmentName,
) -> Result<Result<ProtectedSegment, SegmentDamage>, AppError> {
    let file = match local.read_intact(name) {
        Ok(file) if !name.is_encrypted && keyring::settings().is_on() => file,
        read => return Ok(read),
    };
    let keys = BackupKeys::load();
    let encrypted = file.encrypted_for(&BackupProtection::decide(&keys)?.recipients, &keys);
    Ok(Ok(encrypted.on("encrypt", &local.segment_path(name))?))
}

/// What this server knows about the archive in the bucket.
struct Uploader {
    bucket: BucketArchive,
    /// This cluster's files in the bucket. Only the newest segments are listed one by one, and the others are outlined.
    index: ArchiveIndex,
    /// False while `index` only has the newest base of each timeline, and the segments after it.
    is_outlined: bool,
    /// True if `index` only has validly signed files.
    is_enforced: bool,
    /// The settings under which the bucket was listed.
    encryption: EncryptionConfig,
    /// The token keys that the bucket's key file is known to have.
    published_keys: Option<Vec<KeyId>>,
    retention_ms: u64,
    connected: Instant,
    /// The same time as `connected`, in Unix milliseconds. No file is overdue before it.
    connected_ms: u64,
    /// The timeline that was last listed, and when.
    listed: Option<(Timeline, Instant)>,
    next_prune: Instant,
    /// The pruning and outlining of the bucket, which runs beside the uploads.
    surveying: JoinSet<Result<BucketSurvey, AppError>>,
    /// The number of segments that `index` had when the survey began, and its bases.
    before_survey: (usize, Vec<BaseSnapshot>),
    is_uploading: bool,
    /// The upload of a base, which runs beside the uploads of segments.
    sending_base: JoinSet<Result<BaseSnapshot, AppError>>,
    base_failure: Option<AppError>,
}

impl Uploader {
    async fn connect(
        service: &SnapshotService,
        bucket: BucketArchive,
        timeline: &Timeline,
        encryption: EncryptionConfig,
    ) -> Result<Self, AppError> {
        let catalog = bucket_upkeep::open_catalog(service, &bucket, timeline).await?;
        log_ignored(&catalog.ignored);
        let is_own = bucket_upkeep::own_timelines(&catalog);
        let outline = timeout(OUTLINE_TIMEOUT, Box::pin(catalog.outline(&is_own))).await.ok().transpose()?;
        let is_outlined = outline.is_some();
        let mut index = outline.unwrap_or(catalog.facts.index);
        index.retain_timelines(is_own);
        let mut uploader = Self {
            bucket,
            index,
            is_outlined,
            is_enforced: catalog.is_enforced,
            encryption,
            published_keys: None,
            retention_ms: u64::MAX,
            connected: Instant::now(),
            connected_ms: clock::unix_millis(clock::now()),
            listed: None,
            next_prune: Instant::now()
                + if is_outlined { prune_interval(PRUNE_RETRY_INTERVAL) } else { Duration::ZERO },
            surveying: JoinSet::new(),
            before_survey: (0, Vec::new()),
            is_uploading: false,
            sending_base: JoinSet::new(),
            base_failure: None,
        };
        uploader.forget_unlisted_bases();
        Ok(uploader)
    }

    /// Drops the bases whose segments have not been listed yet, because those segments would seem to be missing.
    fn forget_unlisted_bases(&mut self) {
        let all = self.index.bases.clone();
        let is_newest = |base: &BaseSnapshot| {
            !all.iter().any(|other| other.timeline == base.timeline && other.revision > base.revision)
        };
        self.index.bases.retain(|base| self.is_outlined || is_newest(base));
    }

    /// Returns what the bucket lacks of the current timeline or, if `is_current` is false, of all other timelines.
    fn missing(&self, service: &SnapshotService, is_current: bool) -> MissingFiles {
        let state = service.archive.state.borrow();
        let current = state.position.as_ref().map(|position| &position.timeline);
        let mut all = MissingFiles::default();
        for timeline in state.index.timelines().into_iter().filter(|one| (Some(*one) == current) == is_current) {
            let missing =
                missing_files(&state.index, &self.index, timeline, is_current, max_base_age_ms(self.retention_ms));
            all.segments.extend(missing.segments);
            all.base = missing.base;
        }
        all
    }

    fn publish(&self, service: &SnapshotService) {
        let behind_since_ms = self.missing(service, true).oldest_ms();
        service.archive.note(|state| {
            state.bucket.describe(&self.index);
            (state.bucket.behind_since_ms, state.is_uploading) = (behind_since_ms, self.is_uploading);
        });
    }

    async fn round(&mut self, service: &Arc<SnapshotService>) -> Result<Duration, AppError> {
        let position = service.archive.state.borrow().position.clone();
        let Some(timeline) = position.map(|position| position.timeline) else { return Ok(PRUNE_INTERVAL) };
        while let Some(done) = self.surveying.try_join_next() {
            self.finish_survey(service, done);
        }
        let is_recent = |(listed, at): &(Timeline, Instant)| *listed == timeline && at.elapsed() < list_interval();
        if self.missing(service, true) != MissingFiles::default() && !self.listed.as_ref().is_some_and(is_recent) {
            self.list_and_decide(service, &timeline).await?;
        }
        self.publish(service);
        let mut has_backlog = false;
        if self.is_uploading {
            while let Some(sent) = self.sending_base.try_join_next() {
                self.record_base(sent);
            }
            let is_free = self.sending_base.is_empty() && self.base_failure.is_none();
            let is_allowed = |base: &BaseSnapshot| base.is_encrypted || !keyring::settings().is_on();
            if let Some(base) = self.missing(service, true).base.filter(|base| is_free && is_allowed(base)) {
                self.publish_key_file().await?;
                let (bucket, local) = (self.bucket.clone(), LocalArchive(service.archive.state.borrow().dir.clone()));
                let service = service.clone();
                self.sending_base
                    .spawn(async move { bucket_upkeep::send_base(&service, &bucket, &local, &base).await });
            }
            has_backlog = self.upload_segments(service).await?;
        }
        if self.surveying.is_empty() && Instant::now() >= self.next_prune {
            self.start_survey(service, timeline);
        }
        self.base_failure.take().map_or(Ok(()), Err)?;
        let is_waiting = self.missing(service, true) != MissingFiles::default();
        Ok(match &self.listed {
            _ if has_backlog => Duration::ZERO,
            Some((_, at)) if is_waiting => list_interval().saturating_sub(at.elapsed()),
            _ if self.surveying.is_empty() => self.next_prune.saturating_duration_since(Instant::now()),
            _ => PRUNE_INTERVAL,
        })
    }

    /// Lists what other servers have uploaded, and decides whether this server uploads from now on.
    async fn list_and_decide(&mut self, service: &SnapshotService, timeline: &Timeline) -> Result<(), AppError> {
        let node = &service.context.config.node_name;
        // Start at the end of the previous listing, because another uploader's segments may lie between our own.
        let others = self.index.segments_of(timeline).filter(|segment| segment.name.last_ms < self.listed_ms());
        let base = self.index.bases_of(timeline).map(|base| base.revision).max();
        let from = others.map(|segment| segment.name.last).max().or(base).unwrap_or(0);
        let mut listed = self.bucket.list_from(timeline, from, self.known()).await?.index.segments;
        let known: HashSet<_> = self.index.segments_of(timeline).map(|segment| &segment.name).collect();
        let outlined: Vec<_> =
            self.index.segments_of(timeline).filter(|one| one.is_outline() && one.name.last >= from).collect();
        let is_outlined = |segment: &StoredSegment| {
            outlined.iter().any(|one| one.name.contains(segment.name.first) && one.name.contains(segment.name.last))
        };
        listed.retain(|segment| !known.contains(&segment.name) && !is_outlined(segment));
        let new_writers: Vec<String> = listed.iter().map(|segment| segment.name.writer.clone()).collect();
        self.index.segments.extend(listed);
        if self.missing(service, true).base.is_some() {
            self.refresh_bases(service).await?;
        }
        self.listed = Some((timeline.clone(), Instant::now()));

        let (missing, now_ms) = (self.missing(service, true), clock::unix_millis(clock::now()));
        let age = |ms: u64| Duration::from_millis(now_ms.saturating_sub(ms.max(self.connected_ms)));
        let newest = self.index.segments_of(timeline).max_by_key(|segment| segment.name.last);
        let is_uploading = should_upload(&UploaderFacts {
            node,
            was_uploading: self.is_uploading,
            is_leader: is_leader(service),
            newest_writer: newest.map(|segment| segment.name.writer.as_str()),
            new_writers: &new_writers,
            is_overdue: missing.segments.first().is_some_and(|oldest| age(oldest.name.last_ms) >= list_interval() / 2)
                || missing.base.is_some_and(|base| age(base.created_ms) >= list_interval() * BASE_TAKEOVER_INTERVALS),
        });
        if std::mem::replace(&mut self.is_uploading, is_uploading) != is_uploading {
            let message = if is_uploading {
                "this server now uploads the archive"
            } else {
                "another server now uploads the archive"
            };
            tracing::info!(event = "archive-uploader-changed", is_uploading, "{message}");
        }
        Ok(())
    }

    /// Returns the time of the previous listing in Unix milliseconds.
    fn listed_ms(&self) -> u64 {
        let elapsed = self.listed.as_ref().map_or(self.connected, |(_, at)| *at).elapsed();
        clock::unix_millis(clock::now() - elapsed)
    }

    async fn refresh_bases(&mut self, service: &SnapshotService) -> Result<(), AppError> {
        let mut bases = self.bucket.list_bases(self.known()).await?.index.bases;
        let local = service.archive.state.borrow();
        let own: HashSet<&str> = (self.index.timelines().into_iter().chain(local.index.timelines()))
            .chain(local.position.as_ref().map(|position| &position.timeline))
            .map(|timeline| timeline.cluster_id.as_str())
            .collect();
        bases.retain(|base| own.contains(base.timeline.cluster_id.as_str()));
        self.index.bases = bases;
        self.forget_unlisted_bases();
        Ok(())
    }

    fn known(&self) -> KnownFiles {
        KnownFiles { is_enforced: self.is_enforced, segments: self.index.segments.clone() }
    }

    /// Makes sure that the newest token opens everything in the bucket. Call it after choosing the files to upload, so
    /// that it covers their keys.
    async fn publish_key_file(&mut self) -> Result<(), AppError> {
        let ids = Some(blocking(|| BackupKeys::load().token_keys().map(|key| key.id().clone()).collect()).await?);
        if self.published_keys != ids {
            key_files::required_before_backup(Box::pin(key_files::publish_in_bucket(&self.bucket.0.bucket)).await)?;
            self.published_keys = ids;
        }
        Ok(())
    }

    /// Uploads the missing segments of the current timeline, and some of the other timelines. Returns true if more
    /// remain.
    async fn upload_segments(&mut self, service: &SnapshotService) -> Result<bool, AppError> {
        let (current, older) = (self.missing(service, true).segments, self.missing(service, false).segments);
        let local = LocalArchive(service.archive.state.borrow().dir.clone());
        if !current.is_empty() || !older.is_empty() {
            self.publish_key_file().await?;
        }
        for segment in current.iter().chain(older.iter().take(MAX_BACKLOG_SEGMENTS)) {
            let (here, name) = (local.clone(), segment.name.clone());
            match blocking(move || read_for_upload(&here, &name)).await?? {
                Ok(file) => self.index.segments.push(self.bucket.write(file).await?),
                // Leave the gap for another server to fill. Without the segment, the archive also takes a new base.
                Err(why) => {
                    tracing::warn!(path = %local.segment_path(&segment.name).display(), %why, "not uploading an unusable segment");
                    service.archive.update(|state| state.index.segments.retain(|other| other != segment));
                }
            }
        }
        Ok(older.len() > MAX_BACKLOG_SEGMENTS)
    }

    /// Waits until the upload of a base or a survey ends. It never returns if there is neither.
    async fn wait_for_work(&mut self, service: &SnapshotService) {
        tokio::select! {
            Some(sent) = self.sending_base.join_next() => self.record_base(sent),
            Some(done) = self.surveying.join_next() => self.finish_survey(service, done),
            else => std::future::pending().await,
        }
    }

    fn record_base(&mut self, sent: Result<Result<BaseSnapshot, AppError>, JoinError>) {
        match sent.unwrap_or_else(|_| Err(WorkerPanicked.into())) {
            Ok(base) => self.index.bases.push(base),
            Err(failure) => self.base_failure = Some(failure),
        }
    }

    /// Starts to list the whole archive again. The uploader and the leader also prune it, because an idle cluster may
    /// have no uploader.
    fn start_survey(&mut self, service: &Arc<SnapshotService>, timeline: Timeline) {
        let prunes = (self.is_uploading || is_leader(service)) && self.sending_base.is_empty();
        self.before_survey = (self.index.segments.len(), self.index.bases.clone());
        let retention_ms = prunes.then_some(self.retention_ms);
        self.surveying.spawn(bucket_upkeep::survey(service.clone(), self.bucket.clone(), timeline, retention_ms));
    }

    fn finish_survey(&mut self, service: &SnapshotService, done: Result<Result<BucketSurvey, AppError>, JoinError>) {
        let failure = match done.unwrap_or_else(|_| Err(WorkerPanicked.into())) {
            Ok(BucketSurvey { mut index, is_enforced, prune_failure }) => {
                // The survey may have missed what was uploaded while it ran.
                let (segments, bases) = std::mem::take(&mut self.before_survey);
                let is_outlined = |new: &StoredSegment| {
                    index
                        .segments_of(&new.name.timeline)
                        .any(|one| one.name.contains(new.name.first) && one.name.contains(new.name.last))
                };
                let uploaded: Vec<_> =
                    self.index.segments.drain(..).skip(segments).filter(|new| !is_outlined(new)).collect();
                index.segments.extend(uploaded);
                self.index.bases.retain(|base| !bases.contains(base) && !index.bases.contains(base));
                index.bases.append(&mut self.index.bases);
                (self.index, self.is_outlined, self.is_enforced, self.published_keys) =
                    (index, true, is_enforced, None);
                prune_failure
            }
            Err(failure) => Some(failure.to_report()),
        };
        self.next_prune =
            Instant::now() + prune_interval(if failure.is_some() { PRUNE_RETRY_INTERVAL } else { PRUNE_INTERVAL });
        if let Some(report) = failure.clone().filter(|_| failure != service.archive.state.borrow().bucket.prune_failure)
        {
            log_failure!(warn, report, "cannot prune the archive in the bucket");
        }
        service.archive.note(|state| state.bucket.prune_failure = failure);
    }
}
