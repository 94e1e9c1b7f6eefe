//! The task that keeps the paths in `etcd-snapshot-host-files` with the backups.
//!
//! One loop reads the files and stores them in the snapshot directory. A second loop uploads them, so that a bucket
//! that hangs cannot hide a change. Neither loop ever holds up a snapshot.

pub mod state;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use self::state::{KeepRequest, ScanState, StoreState};
use quorate_base::backoff::Backoff;
use quorate_base::error::{AppError, ErrorReport, in_one_line};
use quorate_base::job::blocking;
use quorate_base::{faults, log_failure};
use quorate_config::options;
use quorate_config::s3::S3Config;
use quorate_plan::etcd_advisories::SecurityWarning;
use quorate_plan::health::HostFileFacts;
use quorate_snapshot::host_files::keeper::{CurrentFiles, HostFileKeeper, StoredVersions, postponed_warning};
use quorate_snapshot::host_files::protect::{HostFileKeys, has_generated_token};
use quorate_snapshot::host_files::scan::{SCAN_TIMEOUT, ScanTimeout, ScannedPath, scan};
use quorate_snapshot::host_files::store::HostFileStore;
use quorate_snapshot::host_files::unkept_warning;
use quorate_snapshot::protection::keyring::BackupKeys;
use quorate_snapshot::store::s3::Bucket;
use tokio::time::{Instant, timeout};

use crate::snapshots::manage::stores;
use crate::snapshots::service::{SnapshotService, dir};

const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// How often a store is listed, to replace lost versions and to prune.
const SURVEY_INTERVAL: Duration = Duration::from_secs(3600);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// How long a requested snapshot waits for the files to be stored.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a status request waits for the files to be read.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);

fn lists_paths(service: &SnapshotService) -> bool {
    service.settings().host_files.is_some_and(|paths| !paths.is_empty())
}

/// Checks whether a listed file exists, but is not known to be in the bucket as it is now.
pub(crate) fn are_at_risk(service: &SnapshotService) -> bool {
    if !lists_paths(service) {
        return false;
    }

    let scan = service.host_files.scan.borrow().clone();
    let stored: StoredVersions =
        service.host_files.bucket.borrow().keeper.as_ref().map_or_default(|keeper| keeper.stored.clone());
    scan.failure.is_some()
        || scan.scanned.is_empty()
        || scan.scanned.iter().any(ScannedPath::is_incomplete)
        || scan.current.iter().any(|current| !stored.is_current(current))
}

/// Returns the warnings for the status. If `is_fresh` is set, it first reads the files again.
pub async fn warnings(service: &SnapshotService, is_fresh: bool) -> Vec<SecurityWarning> {
    if service.settings().host_files.is_none() {
        let Some(external) = &service.context.external else { return Vec::new() };
        let is_in_snapshot = service.history().last_good.is_some_and(|manifest| manifest.is_external_kubernetes());
        let is_kubernetes = is_in_snapshot || external.has_kubernetes_keys(is_fresh).await;
        return Vec::from_iter(is_kubernetes.then(unkept_warning));
    }

    if is_fresh && lists_paths(service) {
        let _ = timeout(CHECK_TIMEOUT, wait_for_attempts(service, false)).await;
    }
    service.host_files.findings().warnings
}

/// Stores the files now, and checks that the stores still have them. Returns why any of them are not kept.
pub async fn flush(service: &SnapshotService) -> Vec<String> {
    if !lists_paths(service) {
        return Vec::new();
    }

    let is_late = timeout(FLUSH_TIMEOUT, wait_for_attempts(service, true)).await.is_err();
    let HostFileFacts { problems, upload_failure } = service.host_files.facts();
    let failures = problems.into_iter().chain(upload_failure).map(|one| in_one_line(&one.message_with_causes()));
    failures.chain(is_late.then(|| "the host files have not been stored yet".to_owned())).collect()
}

/// Returns a warning if a snapshot that is saved in `asked_dir`, or with these `s3` options, gets no host files.
#[must_use]
pub fn elsewhere_warning(
    service: &SnapshotService,
    asked_dir: Option<&std::path::Path>,
    s3: &BTreeMap<String, String>,
) -> Option<String> {
    let places =
        [options::ETCD_S3_ENDPOINT, options::ETCD_S3_BUCKET, options::ETCD_S3_FOLDER, options::ETCD_S3_CONFIG_FILE];
    let is_elsewhere =
        asked_dir.is_some_and(|asked| asked != dir(service)) || places.iter().any(|place| s3.contains_key(place.name));

    (is_elsewhere && lists_paths(service)).then(|| {
        "the host files are only kept in the configured snapshot directory and bucket. For a backup elsewhere, copy \
         .files and .keys from there too"
            .to_owned()
    })
}

async fn wait_for_attempts(service: &SnapshotService, needs_survey: bool) {
    let shared = &service.host_files;
    let scans = shared.request(needs_survey);
    let _ = shared.bucket.subscribe().wait_for(|state| state.answered.scans >= scans).await;
}

/// Keeps the files until the server stops.
pub async fn run(service: Arc<SnapshotService>) {
    tokio::join!(Box::pin(scan_regularly(&service)), Box::pin(upload_changes(&service)));
}

fn new_keeper(service: &SnapshotService, store: HostFileStore) -> HostFileKeeper {
    let context = &service.context;
    HostFileKeeper::new(store, &context.config.node_name, quorate_base::clock::unix_millis(context.started))
}

fn survey_interval() -> Duration {
    faults::tunable("QUORATE_TEST_HOST_FILES_SURVEY_MS", SURVEY_INTERVAL)
}

/// Decides when a loop lists its store again.
#[derive(Default)]
struct SurveySchedule {
    due: Option<Instant>,
    surveys: u64,
}

impl SurveySchedule {
    fn is_due(&self, request: KeepRequest) -> bool {
        request.surveys != self.surveys || self.due.is_none_or(|due| due <= Instant::now())
    }

    async fn survey(&mut self, keeper: &mut HostFileKeeper, request: KeepRequest) -> Result<(), AppError> {
        if request.surveys != self.surveys {
            keeper.distrust();
        }
        keeper.survey().await?;
        *self = Self { due: Some(Instant::now() + survey_interval()), surveys: request.surveys };
        Ok(())
    }
}

fn with_message(failure: &AppError, message: &str) -> ErrorReport {
    let cause = failure.to_report();
    let because = std::iter::once(cause.message.clone()).chain(cause.because.clone()).collect();
    ErrorReport { message: message.to_owned(), because, ..cause }
}

async fn scan_regularly(service: &SnapshotService) {
    let shared = &service.host_files;
    let mut requests = shared.request.subscribe();
    let mut settings = service.watch_settings();
    let mut state = ScanState::default();
    let mut schedule = SurveySchedule::default();

    loop {
        let request = *requests.borrow_and_update();
        let config = settings.get_and_update();
        let paths = config.host_files.unwrap_or_default();
        let is_on = !paths.is_empty();

        if is_on {
            read_files(service, paths, &mut state).await;
            let stored = store_locally(service, &mut state, &mut schedule, request).await;
            state.local.failure = stored.err().map(|failure| {
                schedule.due = None;
                with_message(&failure, "cannot store the host files in the snapshot directory")
            });
        } else {
            state = ScanState::default();
        }

        state.local.answered = request;
        shared.scan.send_replace(state.clone());
        shared.has_new_scan.notify_one();

        tokio::select! {
            () = tokio::time::sleep(config.archive.interval.max(MIN_SCAN_INTERVAL)), if is_on => {}
            _ = requests.changed() => {}
            Ok(()) = settings.changed() => schedule.due = None,
        }
    }
}

async fn read_files(service: &SnapshotService, paths: Vec<std::path::PathBuf>, state: &mut ScanState) {
    let previous = state.scanned.clone();
    let is_generated = has_generated_token(&service.context.config);
    let mut reading = std::pin::pin!(blocking(move || {
        let scanned = scan(&paths, &previous);
        let keys = HostFileKeys::decide(BackupKeys::load(), is_generated);
        (keys.map(|keys| CurrentFiles::of(&scanned, &keys)), scanned)
    }));

    // A file system that hangs must block only one thread, so the same scan is awaited again.
    let read = if let Ok(read) = timeout(SCAN_TIMEOUT, &mut reading).await {
        read
    } else {
        service.host_files.scan.send_modify(|shown| shown.failure = Some(ErrorReport::of(&ScanTimeout)));
        reading.await
    };

    let (current, scanned) = read.unwrap_or_else(|lost| (Err(lost.into()), Vec::new()));
    state.scanned = scanned;
    state.failure = current.as_ref().err().map(AppError::to_report);
    state.current = current.unwrap_or_default();
}

async fn store_locally(
    service: &SnapshotService,
    state: &mut ScanState,
    schedule: &mut SurveySchedule,
    request: KeepRequest,
) -> Result<(), AppError> {
    let store = HostFileStore::Directory(dir(service));
    let keeper = state.local.keeper.get_or_insert_with(|| new_keeper(service, store.clone()));
    keeper.store = store;

    if schedule.is_due(request) {
        schedule.survey(keeper, request).await?;
    }
    state.postponed = postponed_warning(&keeper.keep(&state.current).await?);
    Ok(())
}

/// The state of the loop that uploads and prunes.
#[derive(Default)]
struct Uploader {
    s3: Option<S3Config>,
    keeper: Option<HostFileKeeper>,
    schedule: SurveySchedule,
    next_pruning: Option<Instant>,
}

async fn upload_changes(service: &SnapshotService) {
    let shared = &service.host_files;
    let mut uploader = Uploader::default();
    let mut backoff = Backoff::new(MIN_SCAN_INTERVAL, MAX_RETRY_DELAY);
    let mut retry_at = Instant::now();

    loop {
        shared.has_new_scan.notified().await;
        let scan = shared.scan.borrow().clone();
        let answered = scan.local.answered;
        if Instant::now() < retry_at && answered == shared.bucket.borrow().answered {
            continue;
        }

        let failure = uploader.upload(service, &scan).await.err();
        if failure.is_some() {
            retry_at = Instant::now() + backoff.next_delay();
            uploader.schedule.due = None;
        } else {
            backoff.reset();
        }

        let failure = failure.map(|failure| with_message(&failure, "cannot upload the host files"));
        let is_failing = failure.is_some();
        shared.bucket.send_replace(StoreState { keeper: uploader.keeper.clone(), failure, answered });

        if !is_failing && let Err(failure) = uploader.prune_if_due(service, scan.local.keeper).await {
            log_failure!(warn, failure.to_report(), "cannot prune the old versions of the host files");
        }
    }
}

impl Uploader {
    async fn upload(&mut self, service: &SnapshotService, scan: &ScanState) -> Result<(), AppError> {
        let s3 = service.settings().s3;
        let is_on = s3.is_on && !scan.scanned.is_empty();
        if !is_on || self.s3.as_ref() != Some(&s3) {
            *self = Self { s3: Some(s3.clone()), next_pruning: self.next_pruning, ..Self::default() };
            service.host_files.bucket.send_modify(|shown| shown.keeper = None);
        }
        if !is_on {
            return Ok(());
        }

        // A new connection also picks up new credentials.
        let request = scan.local.answered;
        if self.schedule.is_due(request) {
            let target = blocking(move || s3.target()).await??;
            let store = HostFileStore::bucket(Bucket::connect(target, None).await?);
            let keeper = self.keeper.get_or_insert_with(|| new_keeper(service, store.clone()));
            keeper.store = store;
            self.schedule.survey(keeper, request).await?;
        }

        let Some(keeper) = &mut self.keeper else { return Ok(()) };
        if let Some(local) = &scan.local.keeper {
            keeper.catch_up_with(local).await?;
        }
        keeper.keep(&scan.current).await.map(drop)
    }

    /// Prunes both stores. It needs the bucket's listing, which is why the scan does not prune its own store.
    async fn prune_if_due(
        &mut self,
        service: &SnapshotService,
        mut local: Option<HostFileKeeper>,
    ) -> Result<(), AppError> {
        let due = *self.next_pruning.get_or_insert_with(|| Instant::now() + survey_interval() / 6);
        if Instant::now() < due {
            return Ok(());
        }
        self.next_pruning = Some(Instant::now() + survey_interval());

        let locator = stores(service, BTreeMap::new())?.locator(false, |_| {});
        for keeper in local.iter_mut().chain(&mut self.keeper) {
            keeper.prune(&locator).await?;
        }
        Ok(())
    }
}
