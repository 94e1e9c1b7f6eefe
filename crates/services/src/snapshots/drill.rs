//! Runs restore drills of the newest good snapshot on the schedule in `etcd-snapshot-drill-cron`.
//!
//! A drill uses an isolated etcd, and never touches the data in use. Its result is recorded for the status. If a drill
//! finds a damaged backup, a new snapshot is taken, even if a command has run that drill.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use chrono::{DateTime, Local};
use quorate_base::error::{AppError, ErrorCode, ErrorReport, diagnostic};
use quorate_base::job::{JobControl, blocking};
use quorate_base::{clock, faults, log_failure};
use quorate_etcd::binary;
use quorate_plan::health::FailedDrill;
use quorate_plan::schedule::{SnapshotDue, newest};
use quorate_plan::snapshot_select::LATEST;
use quorate_recovery::drill::record::{DrillOutcome, DrillRecord};
use quorate_recovery::drill::{DrillError, DrillReport, RestoreDrill};
use quorate_recovery::isolated_etcd::IsolatedProgram;
use quorate_snapshot::archive::reader::ArchiveReader;
use quorate_snapshot::archive::restore::{ReplayHistory, ReplayOptions};
use quorate_snapshot::fetch::{FetchOptions, FetchedBackup, ResolvedBackup, ScratchDir};
use quorate_snapshot::list::{self, SnapshotStatus};
use quorate_snapshot::store::locate::{SearchScope, SnapshotLocator};
use quorate_snapshot::store::select::{LocatedSnapshot, log_notice};
use tokio::time::Instant;

use crate::etcd_health::EtcdHealth;
use crate::retry::AttemptOutcome;
use crate::snapshots::after_event::{self, SnapshotEvent};
use crate::snapshots::archive::moments;
use crate::snapshots::manage::stores;
use crate::snapshots::service::SnapshotService;
use crate::snapshots::{schedule, service};

/// Maximum time between two readings of the wall clock.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Timeout for a drill, including the download, so that it ends well before the next day's drill.
const DRILL_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// The name of the temporary directory for a snapshot that is downloaded from S3.
const DOWNLOAD_DIR: &str = "quorate-drill-download";
/// The time until the snapshot after a failed drill is attempted again.
const REPLACEMENT_RETRY_INTERVAL: Duration = Duration::from_secs(300);

/// The search for the newest good snapshot has found a damaged snapshot, and has passed over it.
#[derive(Debug, thiserror::Error)]
#[error("{name} is damaged, so the drill used another snapshot: {finding}")]
struct SkippedDamage {
    name: String,
    finding: String,
}

diagnostic! { SkippedDamage {
    Self { .. } => SnapshotCorrupt("check the disk that holds the snapshots"),
}}

/// Takes one new snapshot for each drill that finds a damaged backup.
#[derive(Default)]
struct Replacement {
    done_for: Option<FailedDrill>,
    retry_at: Option<Instant>,
}

impl Replacement {
    async fn take_if_needed(&mut self, service: &Arc<SnapshotService>) {
        service::check_history(service).await;
        let history = service.history();
        let last_good = history.last_good.and_then(|good| clock::parse_rfc3339(&good.created)).map(clock::unix_seconds);
        let failed = history.failed_drill.filter(|drill| drill.needs_new_snapshot(last_good));
        let is_early = self.retry_at.is_some_and(|at| Instant::now() < at);
        if failed.is_none() || failed == self.done_for || is_early || service.context.facts().is_err() {
            return;
        }
        match after_event::attempt(service, SnapshotEvent::FailedDrill).await {
            AttemptOutcome::Done => self.done_for = failed,
            AttemptOutcome::Postponed => {}
            AttemptOutcome::Failed => self.retry_at = Some(Instant::now() + REPLACEMENT_RETRY_INTERVAL),
        }
    }
}

/// Waits for etcd to become healthy, and then runs the scheduled drills until the server stops.
pub async fn run(service: Arc<SnapshotService>) {
    let mut health = service.context.health.clone();
    if health.wait_for(|health| matches!(health, EtcdHealth::Healthy(_))).await.is_err() {
        return;
    }

    let mut settings = service.watch_settings();
    // Each scheduled drill is attempted only once, even if its result cannot be recorded.
    let mut attempted: Option<DateTime<Local>> = None;
    let mut replacement = Replacement::default();

    loop {
        replacement.take_if_needed(&service).await;

        let config = settings.get_and_update();
        let now = DateTime::<Local>::from(clock::now());
        let known = DrillRecord::read(&service.context.data)
            .last
            .and_then(|last| clock::parse_rfc3339(&last.at))
            .map(DateTime::from);
        let last = newest(&now, [attempted, known].into_iter().flatten());
        let due = config
            .drill
            .as_ref()
            .map(|schedule| schedule.due(&now, last.as_ref(), &schedule::data_created_at(&service)));

        let next = match due {
            Some(SnapshotDue::Now(_)) if *service.context.stopping.borrow() => return,
            // A new server has nothing to test until it has taken its first scheduled snapshot.
            Some(SnapshotDue::Now(_)) if config.schedule.is_some() && !service.history().has_snapshots => None,
            Some(SnapshotDue::Now(slot)) => {
                attempted = Some(now);
                tracing::info!(event = "drill-due", slot = slot.to_rfc3339(), "a restore drill is due");
                run_scheduled_drill(&service).await;
                continue;
            }
            Some(SnapshotDue::At(next)) => Some(SystemTime::from(next)),
            Some(SnapshotDue::Never) | None => None,
        };
        service.update_history(|history| history.next_drill = next);

        tokio::select! {
            () = service.context.scheduler.wait_until(next, faults::tunable("QUORATE_TEST_LOOK_MS", POLL_INTERVAL)) => {}
            () = service.context.wait_for_shutdown() => return,
            changed = settings.changed() => if changed.is_err() {
                return;
            },
        }
    }
}

async fn run_scheduled_drill(service: &Arc<SnapshotService>) {
    let job = JobControl::default();
    let _drilling = service.drilling.lock().await;

    let (snapshot, done) = {
        let mut drilling = std::pin::pin!(drill_on_thread(service, &job));
        let mut late = std::pin::pin!(tokio::time::sleep(DRILL_TIMEOUT));
        loop {
            tokio::select! {
                done = &mut drilling => break done,
                () = service.context.wait_for_shutdown(), if !job.is_cancelled() => job.cancel(),
                () = &mut late, if !job.is_cancelled() => job.cancel(),
            }
        }
    };

    if *service.context.stopping.borrow() {
        return;
    }

    let outcome = match done {
        Ok(passed) => {
            tracing::info!(
                event = "drill-passed",
                snapshot,
                revision = passed.revision,
                keys = passed.keys,
                took_ms = passed.took.as_millis(),
                "restore drill passed: an isolated etcd served the snapshot's contents"
            );
            DrillOutcome::passed(&snapshot, &passed, clock::now())
        }
        Err(failure) => {
            let report = failure.to_report();
            log_failure!(error, report.clone(), snapshot, "restore drill failed");
            service::run_on_failure(service, report.clone());
            DrillOutcome::failed(&snapshot, &report, clock::now())
        }
    };

    let written = DrillRecord::read(&service.context.data).with(outcome.clone()).write(&service.context.data);
    tokio::task::block_in_place(|| service::refresh_history(service));
    service::note_drill(service, outcome);
    if let Err(error) = written {
        log_failure!(error, ErrorReport::of(&error), "cannot record the result of a restore drill");
    }
}

/// Runs a drill on a blocking thread, because its client futures are not `Send`. Returns the snapshot's name and the
/// result.
async fn drill_on_thread(service: &Arc<SnapshotService>, job: &JobControl) -> (String, Result<DrillReport, AppError>) {
    let service = service.clone();
    let job = job.clone();
    let runtime = tokio::runtime::Handle::current();
    let drilling = tokio::task::spawn_blocking(move || {
        let mut snapshot = LATEST.to_owned();
        let done = runtime.block_on(drill(&service, &job, &mut snapshot));
        (snapshot, done)
    });
    drilling.await.unwrap_or_else(|lost| {
        let lost = DrillError::System(std::io::Error::other(lost));
        (LATEST.to_owned(), Err(lost.into()))
    })
}

/// Drills the newest good snapshot on this node or in S3, and stores its name in `name`.
async fn drill(service: &Arc<SnapshotService>, job: &JobControl, name: &mut String) -> Result<DrillReport, AppError> {
    // Drill the snapshot that this server would restore, and not a snapshot of another cluster.
    let places = stores(service, BTreeMap::new())?.locator(false, log_notice);
    let places = SnapshotLocator { whose: SearchScope::Server, ..places };
    let near = service.context.data.db();
    let known = corrupt_snapshots(service).await?;

    let resolve = async |name: &str| Box::pin(places.resolve(name, Box::pin(moments::flush(service)))).await;
    let resolved = match resolve(LATEST).await {
        // After a rollback or a clone, the operator has to name the newest snapshot, but it must still be restorable.
        Err(failure) if failure.code() == ErrorCode::SnapshotAmbiguous => match places.locate(LATEST).await? {
            LocatedSnapshot::Local(path) => resolve(&path.to_string_lossy()).await?,
            LocatedSnapshot::Remote(there) => resolve(&there.url()).await?,
        },
        resolved => resolved?,
    };

    let is_local = matches!(resolved.snapshot(), Some(LocatedSnapshot::Local(_)));
    *name = if is_local { resolved.name() } else { resolved.location() };
    let fetched = fetch(resolved, &near, job).await?;

    let context = &service.context;
    let etcd = match context.external {
        Some(_) => binary::find_installed(&context.config, &context.data).await?,
        None => context.binary.clone(),
    };
    let program = IsolatedProgram::of(&etcd);
    let drill = RestoreDrill { config: &service.context.config, program: &program, dir: &near, skip_hash: false };
    let passed = drill.run(&fetched.path, fetched.manifest.as_ref(), job, |_, _| {}).await;
    let passed = passed.map_err(|error| if error.is_cancelled() { DrillError::Cancelled } else { error });

    let passed = fetched.source.checked(passed.map_err(AppError::from)).await;
    drop(fetched);
    let passed = passed?;

    if service.settings().archive.is_on {
        Box::pin(drill_archive(service, &places, &drill, job, name)).await?;
    }

    if let Some((damaged, finding)) =
        corrupt_snapshots(service).await?.into_iter().rfind(|(name, _)| !known.contains_key(name))
    {
        name.clone_from(&damaged);
        return Err(SkippedDamage { name: damaged, finding }.into());
    }
    Ok(passed)
}

/// Returns the finding for each local snapshot that is marked as corrupt, by name.
async fn corrupt_snapshots(service: &SnapshotService) -> Result<BTreeMap<String, String>, AppError> {
    let dir = service::dir(service);
    let all = blocking(move || list::list(&dir).unwrap_or_default()).await?;
    let corrupt = all.into_iter().filter(|listed| listed.status == SnapshotStatus::Corrupt && !listed.is_doubtful());
    Ok(corrupt.filter_map(|listed| Some((listed.name, listed.manifest?.verification?.finding?))).collect())
}

/// Downloads or replays `resolved` into a temporary directory in `parent`, if necessary.
async fn fetch(resolved: ResolvedBackup, parent: &Path, job: &JobControl) -> Result<FetchedBackup, AppError> {
    let options = FetchOptions { job: job.clone(), ..FetchOptions::default() };
    Box::pin(resolved.fetch(&options, |_| ScratchDir::temporary(parent, DOWNLOAD_DIR))).await
}

/// Checks that the archive reproduces the newest snapshot, and then drills `@latest`. `name` is only changed if this
/// fails.
async fn drill_archive(
    service: &SnapshotService,
    places: &SnapshotLocator,
    drill: &RestoreDrill<'_>,
    job: &JobControl,
    name: &mut String,
) -> Result<(), AppError> {
    const LATEST_MOMENT: &str = "@latest";
    // The status already reports an archive that cannot restore anything yet.
    if service.archive.status(&service.settings()).is_none_or(|archive| archive.local.revision == 0) {
        return Ok(());
    }

    let snapshot = std::mem::replace(name, LATEST_MOMENT.to_owned());
    moments::flush(service).await;

    let reproduced = {
        let scratch = ScratchDir::temporary(drill.dir, DOWNLOAD_DIR)?;
        let options = ReplayOptions::new(scratch.path.clone(), ReplayHistory::Dropped, job.clone());
        ArchiveReader::open(places).await?.reproduce_snapshot(&options, &mut |_, _| {}).await?
    };

    let replayed =
        fetch(places.resolve(LATEST_MOMENT, Box::pin(moments::flush(service))).await?, drill.dir, job).await?;
    let passed = drill.run(&replayed.path, replayed.manifest.as_ref(), job, |_, _| {}).await?;
    tracing::info!(
        event = "archive-drill-passed",
        revision = replayed.manifest.map_or(passed.revision, |manifest| manifest.revision),
        reproduced = reproduced.map(|found| found.snapshot),
        "restore drill passed: an isolated etcd served the newest archived revision"
    );

    *name = snapshot;
    Ok(())
}
