//! Saves a snapshot of the running etcd, and queues it for upload if that is configured or requested.
//!
//! Saves hold the database lock, so they run one at a time. A cancelled save leaves no files behind.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_api::snapshots::{SAVING_STEP, SaveSnapshotResponse};
use quorate_base::compression::Compression;
use quorate_base::datadir::Datastore;
use quorate_base::error::{AppError, AppExitCode, ErrorCode, ErrorReport, diagnostic};
use quorate_base::job::{CancelOnDrop, JobControl, ProgressReporter, blocking, blocking_future};
use quorate_base::{clock, host, log_failure};
use quorate_config::options::DEFAULT_DATA_DIR;
use quorate_etcd::child::handle::ChildState;
use quorate_etcd::client::{ClientError, EtcdClient, HealthError, SourceMemberStatus};
use quorate_plan::doubt::DoubtMark;
use quorate_plan::snapshot_name::{NamePrefix, ON_DEMAND};
use quorate_plan::timeout;
use quorate_snapshot::doubt;
use quorate_snapshot::manifest::Manifest;
use quorate_snapshot::save::SaveError;
use quorate_snapshot::save::request::{LiveSource, SaveRequest};
use quorate_snapshot::{dir, save, share};
use quorate_sql::datastore;

use crate::snapshots::service::{EVENT_REASONS, SnapshotService, dir, refresh_history};
use crate::snapshots::uploads::attempt::UploadError;
use crate::token;

/// The base name, and the `reason` in the manifest, of a snapshot that is taken for the archive.
const ARCHIVE_BASE: &str = "archive-base";
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
const SHARE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a save waits for a restarting etcd, in addition to the time that etcd needs to read its database.
const RESTART_TIMEOUT: Duration = Duration::from_secs(15);

/// A snapshot that has just been saved on this node.
#[derive(Debug)]
pub struct SavedSnapshotFile {
    pub manifest: Manifest,
    pub path: PathBuf,
}

/// Saves a snapshot, and waits for the first upload attempt if S3 is enabled. A failed upload is reported in the
/// result, and does not fail the save.
pub async fn save_and_upload(
    service: &Arc<SnapshotService>,
    command: SaveCommand,
    progress: ProgressReporter,
) -> Result<SaveSnapshotResponse, AppError> {
    let options = command.s3.clone();
    let s3 = service.settings().s3.with(&options)?;
    if s3.is_on && !options.is_empty() {
        // Invalid S3 options in the request fail immediately. An invalid S3 configuration, however, must not prevent a
        // local snapshot.
        s3.target()?;
    }

    let begun = clock::monotonic();
    let SavedSnapshotFile { manifest, path } = save_snapshot(service, command, Some(progress.clone())).await?;
    let took_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
    if !s3.is_on {
        return Ok(SaveSnapshotResponse {
            manifest,
            path,
            upload: None,
            remote_only: false,
            took_ms,
            warnings: Vec::new(),
        });
    }

    let uploads = &service.uploads;
    let dir = path.parent().unwrap_or(&path);
    let outcome = match uploads.submit(&service.context.data, dir, &manifest.name, options) {
        Err(error) => Err(AppError::from(error).to_report()),
        Ok(mut outcome) => loop {
            let stopping = || AppError::from(UploadError::Stopping).to_report();
            tokio::select! {
                outcome = &mut outcome => break outcome.unwrap_or_else(|_| Err(stopping())),
                () = service.context.wait_for_shutdown() => break Err(stopping()),
                () = tokio::time::sleep(PROGRESS_INTERVAL) => {
                    let upload = uploads.progress_of(dir, &manifest.name);
                    progress(upload.step, upload.done, upload.total);
                }
            }
        },
    };

    let remote_only = s3.only && outcome.is_ok();
    Ok(SaveSnapshotResponse { manifest, path, upload: Some(outcome), remote_only, took_ms, warnings: Vec::new() })
}

/// Saves a snapshot, and queues it for upload if S3 is enabled. It does not wait for the upload, which may take hours.
pub async fn save_and_queue(
    service: &Arc<SnapshotService>,
    command: SaveCommand,
    progress: Option<ProgressReporter>,
) -> Result<SavedSnapshotFile, AppError> {
    let SavedSnapshotFile { manifest, path } = save_snapshot(service, command, progress).await?;
    if service.settings().s3.is_on {
        let dir = path.parent().unwrap_or(&path);
        let queued = service.uploads.submit(&service.context.data, dir, &manifest.name, BTreeMap::new());
        if let Err(error) = queued {
            log_failure!(error, ErrorReport::of(&error), "cannot upload a snapshot");
        }
    }
    Ok(SavedSnapshotFile { manifest, path })
}

/// Saves a snapshot without uploading it. Dropping the future cancels the save and leaves no files. The database lock
/// is held until the save has actually ended.
pub async fn save_snapshot(
    service: &Arc<SnapshotService>,
    command: SaveCommand,
    progress: Option<ProgressReporter>,
) -> Result<SavedSnapshotFile, AppError> {
    let turn = service.lock.acquire("a snapshot is already being taken", command.wait).await?;
    let job = progress.map_or_default(|progress| JobControl::default().reporting_to(progress));
    let unwanted = CancelOnDrop(job.clone());
    let service = service.clone();
    // Use a separate task, so that the save can clean up even if the client disconnects.
    let taken = tokio::spawn(async move {
        let done = save_and_record_outcome(&service, command, job).await;
        drop(turn);
        done
    });
    let done = taken.await.unwrap_or_else(|_| Err(SaveError::WorkerPanicked.into()));
    drop(unwanted);
    done
}

/// Saves a snapshot that gives way to any other operation that needs the database. Returns `None` if it has done so, or
/// if the server is stopping.
pub(super) async fn save_in_background(
    service: &SnapshotService,
    command: SaveCommand,
) -> Result<Option<SavedSnapshotFile>, AppError> {
    let job = JobControl::default();
    let is_stopping = *service.context.stopping.borrow();
    let Some(_turn) = service.lock.acquire_in_background(&job) else { return Ok(None) };
    if is_stopping {
        return Ok(None);
    }

    match Box::pin(save_and_record_outcome(service, command, job.clone())).await {
        Err(failure) if job.is_cancelled() && failure.code() != ErrorCode::SnapshotTimeout => Ok(None),
        saved => saved.map(Some),
    }
}

/// Saves a compressed snapshot in `dir` as a base for the archive. It does not count as a snapshot in the log, the
/// metrics or the history. Returns `None` if another operation needs the database, or if `cancelled` completes first.
pub(super) async fn save_archive_base(
    service: &SnapshotService,
    dir: PathBuf,
    cancelled: impl Future<Output = ()>,
) -> Result<Option<Manifest>, AppError> {
    let job = JobControl::default();
    let Some(_turn) = service.lock.acquire_in_background(&job) else { return Ok(None) };
    let command = SaveCommand::automatic(ARCHIVE_BASE.parse().unwrap_or_default(), ARCHIVE_BASE);
    let command = SaveCommand { dir: Some(dir), packing: Some(Compression::Zstd), ..command };
    let mut saving = Box::pin(save_unless_directory_hangs(service, command, &job));
    let saved = tokio::select! {
        saved = &mut saving => saved,
        () = cancelled => {
            job.cancel();
            saving.await
        }
    };
    match saved {
        Err(_) if job.is_cancelled() => Ok(None),
        saved => Ok(Some(saved?.manifest)),
    }
}

/// Runs a save while the caller holds the database lock. Cancels it on a timeout or shutdown, and records the result in
/// the log, metrics and history.
async fn save_and_record_outcome(
    service: &SnapshotService,
    command: SaveCommand,
    job: JobControl,
) -> Result<SavedSnapshotFile, AppError> {
    let begun = clock::monotonic();
    let limit = service.settings().timeout;

    // Snapshots that are saved to another directory are not part of this node's history.
    let counts_for_history = command.dir.is_none();
    let is_background = EVENT_REASONS.contains(&command.reason);
    let interruption = if is_background { "another operation needs the database" } else { "client disconnected" };

    let (done, is_late) = {
        let mut saving = std::pin::pin!(save_unless_directory_hangs(service, command, &job));
        let mut why = None;
        let late = tokio::time::sleep(limit.unwrap_or(Duration::MAX / 4));
        let mut late = std::pin::pin!(late);
        loop {
            tokio::select! {
                done = &mut saving => {
                    let is_late = matches!(why, Some(ServerSnapshotError::TooLong(_)));
                    break (done.map_err(|failure| why.map_or(failure, AppError::from)), is_late);
                }
                () = service.context.wait_for_shutdown(), if why.is_none() => why = Some(ServerSnapshotError::Stopping),
                () = &mut late, if limit.is_some() && why.is_none() => why = limit.map(ServerSnapshotError::TooLong),
            }
            job.cancel();
        }
    };

    match &done {
        Ok(SavedSnapshotFile { manifest, .. }) => {
            let took = begun.elapsed();
            let Manifest { name, size, revision, keys, reason, .. } = manifest;
            tracing::info!(
                event = "snapshot-saved",
                name,
                size,
                revision,
                keys,
                reason,
                took_ms = took.as_millis(),
                "snapshot saved"
            );
            service.durations(true).observe(took.as_secs_f64());
            if counts_for_history {
                service.update_history(|history| {
                    history.failures = 0;
                    history.last_failure = None;
                });
            }
            tokio::task::block_in_place(|| refresh_history(service));
        }
        Err(_) if job.is_cancelled() && !is_late && !*service.context.stopping.borrow() => {
            tracing::info!("{interruption}; the snapshot was cancelled, and no files are left");
        }
        Err(failure) => {
            let report = failure.to_report();
            log_failure!(error, report.clone(), "the snapshot failed");
            service.durations(false).observe(begun.elapsed().as_secs_f64());
            // Client errors and shutdowns do not count as failures. An unusable snapshot directory does, because it is
            // the server's own directory.
            let is_of_client = failure.exit() == AppExitCode::Usage && report.code != ErrorCode::SnapshotDirUnusable;
            let is_failure = !is_of_client && (!job.is_cancelled() || is_late);
            if counts_for_history && is_failure {
                service.update_history(|history| {
                    history.failures += 1;
                    history.last_failure = Some(report.to_string());
                });
            }
        }
    }
    done
}

/// Saves a snapshot, and abandons it if its directory stops responding, because it would block defragmentations.
async fn save_unless_directory_hangs(
    service: &SnapshotService,
    command: SaveCommand,
    job: &JobControl,
) -> Result<SavedSnapshotFile, AppError> {
    let place = command.dir.clone().unwrap_or_else(|| dir(service));
    let checked = place.clone();
    blocking(move || share::check(&checked).and_then(|()| share::check_writes(&checked))).await??;
    let hangs = async {
        loop {
            tokio::time::sleep(SHARE_CHECK_INTERVAL).await;
            let place = place.clone();
            blocking(move || share::check_writes(&place)).await??;
        }
    };
    tokio::select! {
        saved = Box::pin(build_request_and_save(service, command, job)) => saved,
        failure = hangs => failure,
    }
}

/// Runs a save on a thread that may hang. The save is cancelled with `request`, or if this future is dropped.
async fn on_own_thread<F: Future<Output = Result<Manifest, AppError>>>(
    request: &SaveRequest,
    save: impl FnOnce(SaveRequest) -> F + Send + 'static,
) -> Result<Manifest, AppError> {
    let own = CancelOnDrop(JobControl::default());
    let detached = SaveRequest { job: own.0.clone(), ..request.clone() };
    let mut saving = std::pin::pin!(blocking_future(move |_| save(detached)));
    tokio::select! {
        biased;
        () = request.job.cancelled() => own.0.cancel(),
        saved = &mut saving => return saved?,
    }
    saving.await?
}

async fn build_request_and_save(
    service: &SnapshotService,
    command: SaveCommand,
    job: &JobControl,
) -> Result<SavedSnapshotFile, AppError> {
    let _saving = service.lock.begin_snapshot();
    // The request can specify another directory with `--dir`.
    let is_own_dir = command.dir.is_none();
    if is_own_dir {
        let own = dir(service);
        blocking(move || save::prepare_own_dir(&own)).await??;
    }

    let machine_starts = Box::pin(super::machine::visible_starts(service)).await?;
    let external = service.context.external.as_ref();
    let request = SaveRequest {
        dir: command.dir.unwrap_or_else(|| dir(service)),
        base: command.base,
        node: service.context.config.node_name.clone(),
        packing: command.packing.unwrap_or_else(|| service.settings().packing),
        reason: command.reason,
        slot: command.slot,
        labels: command.labels,
        lineage: quorate_etcd::cluster::record_file::load(&service.context.data)
            .ok()
            .flatten()
            .map_or_default(|record| record.lineage),
        seal: if external.is_some() { None } else { token::seal_for_snapshot(&service.context).await },
        external: None,
        timeline: super::timelines::for_snapshot(service),
        machine_starts,
        live: (external.is_none() && uses_direct_copy(service)).then(|| live_source(service)),
        last_named: service.last_named.load(Ordering::Relaxed),
        job: job.clone(),
    };

    let mut manifest = match external.cloned() {
        Some(external) => {
            let progress = job.step_reporter(SAVING_STEP);
            let save = async move |request| {
                Box::pin(quorate_snapshot::external::save(&external.etcd, request, progress)).await
            };
            on_own_thread(&request, save).await?
        }
        None => Box::pin(save_from_local_etcd(service, &request)).await?,
    };

    service.archive.note_snapshot(&manifest.name);
    if manifest.lacks_quorum() {
        tracing::warn!(name = manifest.name, "no member has a quorum, so this snapshot may lack the latest writes");
    }

    let path = request.dir.join(&manifest.name);
    if request.reason != ARCHIVE_BASE && service.context.agreement.state.borrow().is_marked() {
        // The member is still wrong, however old its marks are.
        let found_ms = clock::unix_millis(clock::now());
        let marks = service.context.agreement.marks().into_iter();
        let marks: Vec<DoubtMark> = marks.map(|mark| DoubtMark { found_ms, ..mark }).collect();
        let file = path.clone();
        manifest = blocking(move || doubt::flag_file(&file, &marks)).await??.unwrap_or(manifest);
    }

    if is_own_dir && request.reason == ON_DEMAND && service.settings().links_plain_names {
        let is_standard = service.context.data.root() == Path::new(DEFAULT_DATA_DIR);
        tokio::task::block_in_place(|| link_for_rke1(&request.dir, &manifest, is_standard));
    }

    service
        .last_named
        .fetch_max(quorate_plan::snapshot_name::taken_at(&manifest.name).unwrap_or_default(), Ordering::Relaxed);
    Ok(SavedSnapshotFile { manifest, path })
}

async fn save_from_local_etcd(service: &SnapshotService, request: &SaveRequest) -> Result<Manifest, AppError> {
    crate::reclaim_readiness::wait_for_compaction(&service.context, &service.lock, &request.job).await;
    let (mut client, facts) = match connect_to_source(service).await {
        Err(ServerSnapshotError::NotReady(_) | ServerSnapshotError::Client(_))
            if wait_for_restarting_etcd(service).await =>
        {
            connect_to_source(service).await?
        }
        found => found?,
    };
    if !facts.alarms.is_empty() {
        tracing::warn!(
            event = "snapshot-with-alarms",
            alarms = facts.alarms.join(", "),
            "taking a snapshot although etcd has active alarms"
        );
    }
    let progress = request.job.step_reporter(SAVING_STEP);
    on_own_thread(request, async move |request| save::save(&request, &mut client, &facts, progress).await).await
}

/// Connects to the local etcd for a snapshot. There is deliberately no health check, because a snapshot during an alarm
/// or without a leader may be the last chance to save the data.
async fn connect_to_source(service: &SnapshotService) -> Result<(EtcdClient, SourceMemberStatus), ServerSnapshotError> {
    let mut client = service.context.etcd().await.map_err(ServerSnapshotError::Client)?;
    let facts = client.source().await.map_err(|why| match why {
        HealthError::Learner => ServerSnapshotError::Learner,
        why => ServerSnapshotError::NotReady(why.to_string()),
    })?;
    Ok((client, facts))
}

/// Waits for etcd if it is being restarted, for example with new timing settings. Returns true once etcd is running or
/// has failed for good. Returns false if it is not being restarted, or if it takes too long.
async fn wait_for_restarting_etcd(service: &SnapshotService) -> bool {
    let mut child = service.context.child.clone();
    if !matches!(child.borrow().state, ChildState::Stopping | ChildState::Starting) {
        return false;
    }
    let serves = child.wait_for(|status| matches!(status.state, ChildState::Running(_) | ChildState::Failed));
    let timeout = timeout::scaled(RESTART_TIMEOUT, datastore::file_size(&service.context.data));
    tokio::time::timeout(timeout, serves).await.is_ok_and(|status| status.is_ok())
}

/// Links the plain base name to the new snapshot, as RKE1's documentation expects. If this server uses the default data
/// directory (`is_standard`), RKE1's snapshot directory is linked to `dir` as well. Failures are only logged, because
/// the snapshot is complete without the links.
fn link_for_rke1(dir: &Path, manifest: &Manifest, is_standard: bool) {
    match dir::link(dir, &manifest.base, &manifest.name) {
        Ok(true) if is_standard => {
            if let Err(error) = dir::lead_to(Path::new(host::RKE1_SNAPSHOT_DIR), dir) {
                log_failure!(warn, ErrorReport::of(&error), "cannot link RKE1's snapshot directory to the snapshots");
            }
        }
        Ok(true) => {}
        Ok(false) => tracing::warn!(
            path = %dir.join(&manifest.base).display(),
            name = manifest.name,
            "not creating a link to the new snapshot, because a file with this name already exists"
        ),
        Err(error) => log_failure!(warn, ErrorReport::of(&error), "cannot create a link to the new snapshot"),
    }
}

/// Returns true if the snapshot should be a direct copy of the database file. This only works with etcd, whose file has
/// the same format as a snapshot.
fn uses_direct_copy(service: &SnapshotService) -> bool {
    service.settings().copy && service.context.data.datastore().is_none_or(Datastore::is_etcd)
}

/// Describes the running etcd's database file as the source of a direct copy.
fn live_source(service: &SnapshotService) -> LiveSource {
    let child = service.context.child.clone();
    let generation = child.borrow().generation;
    LiveSource {
        data: service.context.data.clone(),
        is_same: Arc::new(move || child.borrow().generation == generation),
    }
}

/// Why a snapshot operation on a running server could not start or was cancelled.
#[derive(Debug, thiserror::Error)]
pub enum ServerSnapshotError {
    #[error("cannot take a snapshot: {0}")]
    NotReady(String),
    #[error(
        "cannot take a snapshot on this server, because it is a learner and may not have all of the cluster's data yet"
    )]
    Learner,
    #[error("the server is stopping; the snapshot was cancelled, and no files are left")]
    Stopping,
    #[error("the snapshot took longer than etcd-snapshot-timeout ({} s) and was cancelled; no files are left", .0.as_secs())]
    TooLong(Duration),
    #[error("cannot reach etcd")]
    Client(#[source] ClientError),
}

diagnostic! { ServerSnapshotError {
    Self::TooLong(_) => SnapshotTimeout(
        "check the status: quorate status. If the database has grown, increase etcd-snapshot-timeout"
    ),
    Self::NotReady(_) | Self::Client(_) => EtcdUnreachable("see quorate status"),
    Self::Learner => SnapshotOnLearner("take the snapshot on a voting member, or wait until this member is promoted. \
         To check its role: quorate status"),
    Self::Stopping => Stopping("try again when the server is running"),
}}

/// The parameters for saving one snapshot.
#[derive(Clone, Debug)]
pub struct SaveCommand {
    /// The first part of the snapshot's name.
    pub base: NamePrefix,
    /// Overrides the configured snapshot directory.
    pub dir: Option<PathBuf>,
    /// Overrides the configured compression.
    pub packing: Option<Compression>,
    /// The reason that is recorded in the manifest, such as `on-demand` or `scheduled`.
    pub reason: &'static str,
    /// The planned time of a scheduled snapshot, in Unix seconds.
    pub slot: Option<u64>,
    /// Labels to store in the manifest.
    pub labels: BTreeMap<String, String>,
    /// Whether to wait for the database lock, instead of failing if it is held.
    pub wait: bool,
    /// S3 options that apply to this snapshot only, by option name.
    pub s3: BTreeMap<String, String>,
}

impl SaveCommand {
    /// Creates the command for an automatic snapshot with the configured settings. It waits for the database lock,
    /// because an on-demand snapshot may hold it briefly.
    #[must_use]
    pub fn automatic(base: NamePrefix, reason: &'static str) -> Self {
        let labels = BTreeMap::new();
        let s3 = BTreeMap::new();
        Self { base, dir: None, packing: None, reason, slot: None, labels, wait: true, s3 }
    }
}
