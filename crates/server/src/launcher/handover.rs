//! What the launcher does between two starts, while no etcd is running: it runs a recovery that a command has handed
//! over or that `restore-if-new` asks for, or it waits after a refusal. Meanwhile it keeps answering signals, probes,
//! the watchdog and `quorate status`.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_api::client::socket::{self, LocalSocket};
use quorate_api::recovery::{RecoverRequest, RecoveryReport, RequestedRecovery};
use quorate_base::backoff::Backoff;
use quorate_base::datadir::{DataDir, lock};
use quorate_base::error::{AppError, AppExitCode, ErrorCode, ErrorReport};
use quorate_base::host::files::{FileId, file_id};
use quorate_base::job::JobControl;
use quorate_base::{durable, faults, log_failure, systemd};
use quorate_config::{Config, RawOptions};
use quorate_plan::initial_backup::InitialBackup;
use quorate_plan::restore::intent::{RestoreEntrance, RestoreOverride};
use quorate_recovery::backup_plan;
use quorate_recovery::known_backups;
use quorate_recovery::offline;
use quorate_recovery::options::{RecoveryProcess, StagedBackup};
use quorate_recovery::report::ProgressReporter;
use quorate_services::recovery::{PendingRecovery, RecoveryService};
use quorate_snapshot::store::folder::FolderName;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::http;
use crate::launcher::signals::{SignalAction, SignalListener};
use crate::launcher::start::ports;

/// How long a server with `wait-on-refusal` waits before it tries to start again.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The pause grows to this if `restore-if-new` keeps failing, because each attempt may download the backup.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(600);

/// Serves `server/recovery.sock` from the moment when this process first holds the lock until it exits.
pub(crate) struct RecoveryListener {
    service: Arc<RecoveryService>,
    data: DataDir,
    serving: Mutex<JoinSet<()>>,
    /// The socket file that this process has created.
    file: Mutex<Option<FileId>>,
}

impl RecoveryListener {
    /// Returns the listener, which is not bound yet, and the requests that it accepts.
    pub(super) fn new(given: &RawOptions, config: &Config) -> (Self, mpsc::Receiver<PendingRecovery>) {
        let (service, pending) = RecoveryService::new(given.clone(), config.clone());
        (
            Self { service: Arc::new(service), data: config.data(), serving: Mutex::default(), file: Mutex::default() },
            pending,
        )
    }

    /// Binds the socket unless it is bound already. The caller must hold the lock on the data directory.
    pub(crate) fn listen(&self, config: &Config) {
        self.service.last_config.lock().clone_from(config);
        let mut serving = self.serving.lock();
        if self.owns_file() {
            return;
        }
        // The server can run without the socket. A recovery then requires stopping it.
        match socket::bind_socket(&self.data, LocalSocket::Recovery) {
            Ok(listener) => {
                *self.file.lock() = self.current_file();
                serving.spawn(http::serve_recovery(listener, self.service.clone()));
            }
            Err(error) => log_failure!(warn, ErrorReport::of(&error), "cannot accept recovery requests"),
        }
    }

    fn current_file(&self) -> Option<FileId> {
        file_id(&LocalSocket::Recovery.path(&self.data)).ok()
    }

    /// Checks whether the socket file is still ours. The lock on the data directory cannot tell, because a blocking
    /// thread of this process may hold it until the process exits.
    fn owns_file(&self) -> bool {
        self.current_file().is_some_and(|found| *self.file.lock() == Some(found))
    }
}

impl Drop for RecoveryListener {
    fn drop(&mut self) {
        // Another launcher may already have taken the directory, and bound its own socket.
        if self.owns_file() {
            // A socket that is left behind is harmless, because the next server replaces it.
            let _ = durable::remove_file(&LocalSocket::Recovery.path(&self.data));
        }
    }
}

/// What the launcher does after a pause.
pub(super) enum NextStep {
    Exit,
    Start,
    /// Start, and create an empty cluster even if there are backups.
    StartNewCluster,
    Recover(Box<PendingRecovery>),
}

/// Checks whether only an operator can end `failure`, so that `wait-on-refusal` applies to it.
pub(super) fn needs_operator(failure: &AppError) -> bool {
    failure.exit() == AppExitCode::Refused
        || matches!(failure.code(), ErrorCode::EtcdKeepsExiting | ErrorCode::DatabaseDamaged)
}

/// Awaits `work` while serving the probes and feeding the watchdog. Returns `None` if a stop signal arrives first.
async fn stay_alive<T>(config: &Config, signals: &mut SignalListener, work: impl Future<Output = T>) -> Option<T> {
    let watchdog = systemd::Watchdog::from_environment();
    let mut feeding = tokio::time::interval(watchdog.interval());
    let mut probes = JoinSet::new();
    if let Some(listener) = ports::bind_monitoring(config).ok().and_then(|bound| ports::tokio_listener(&bound).ok()) {
        probes.spawn(http::serve_starting(listener));
    }
    let mut work = std::pin::pin!(work);
    let done = loop {
        tokio::select! {
            done = &mut work => break Some(done),
            _ = feeding.tick() => watchdog.feed(),
            // A reload needs no action, because the next start reads the configuration again.
            action = signals.next() => if let SignalAction::Stop(signal) = action {
                tracing::info!(event = "stopping", signal, "stopping");
                break None;
            }
        }
    };
    probes.shutdown().await;
    done
}

/// Shows `refusal` in the status until a request or a reload arrives, or the next attempt is due. `failed_restores`
/// counts the earlier failures of `restore-if-new`.
pub(super) async fn wait_after_refusal(
    config: &Config,
    refusal: &ErrorReport,
    failed_restores: u32,
    listener: &RecoveryListener,
    requests: &mut mpsc::Receiver<PendingRecovery>,
    signals: &mut SignalListener,
) -> NextStep {
    let held = lock::take(&config.data());
    if held.is_ok() {
        listener.listen(config);
    }
    let status = format!("refusing to start ({}): {}", refusal.code, refusal.message_with_causes());
    systemd::waiting_with_advice(&status, refusal.advice());
    let backoff = Backoff::new(faults::tunable("QUORATE_TEST_REFUSAL_MS", RETRY_INTERVAL), MAX_RETRY_INTERVAL);
    let waiting = async {
        tokio::select! {
            Some(pending) = requests.recv() => NextStep::Recover(Box::new(pending)),
            Some(()) = async { signal(SignalKind::hangup()).ok()?.recv().await } => NextStep::Start,
            () = tokio::time::sleep(backoff.nth_delay(failed_restores)) => NextStep::Start,
        }
    };
    stay_alive(config, signals, waiting).await.unwrap_or(NextStep::Exit)
}

/// Runs a recovery, and sends its result to the command. The data directory must not be locked.
pub(super) async fn recover(config: &Config, pending: PendingRecovery, signals: &mut SignalListener) -> NextStep {
    let PendingRecovery { request, job, progress, staged, .. } = &pending;
    tracing::warn!(event = "recovery-requested", action = ?request.action, "running a recovery for a local command");
    if request.action == RequestedRecovery::NewCluster {
        // The command may have been interrupted. Its request was confirmed, so it still applies.
        let _ = pending.reply.send(Ok(RecoveryReport::default()));
        return NextStep::StartNewCluster;
    }
    systemd::status("running a reset or restore");
    let Some((done, next)) = run_until_stopped(config, request, staged, job, progress.clone(), signals).await else {
        return NextStep::Exit;
    };
    match &done {
        Ok(_) => tracing::info!(event = "recovery-ended", "the recovery is complete"),
        Err(failure) => log_failure!(error, failure.to_report(), event = "recovery-ended", "the recovery has failed"),
    }
    let _ = pending.reply.send(done);
    next
}

/// Restores `backup` on a server that would otherwise create an empty cluster. The data directory must not be locked.
pub(super) async fn restore_new_cluster(
    config: &Config,
    backup: String,
    signals: &mut SignalListener,
) -> Result<NextStep, AppError> {
    tracing::warn!(event = "restore-if-new", backup, "restoring a backup instead of creating an empty cluster");
    systemd::waiting_for(&format!("restoring {backup}, because restore-if-new is set"), None);

    let is_own_folder = FolderName::parse(&backup).is_some_and(|name| name.is_newest_state_of(&config.snapshot.s3));
    let wants_newest = is_own_folder || !matches!(config.restore_if_new, Some(InitialBackup::Named(_)));
    let check = async {
        if wants_newest {
            known_backups::check_nothing_is_hidden(config, &config.data()).await
        } else {
            known_backups::check_not_restored_before(config, &config.data(), &backup).await
        }
    };
    let Some(checked) = stay_alive(config, signals, Box::pin(check)).await else { return Ok(NextStep::Exit) };
    checked.map_err(|failure| not_restored(failure.to_report()))?;

    let entrance = if wants_newest { RestoreEntrance::RestoreIfNew } else { RestoreEntrance::InitialImport };
    let request = RecoverRequest {
        intent: backup_plan::intent(entrance, &backup, RestoreOverride::None),
        action: RequestedRecovery::Restore(backup),
        // A cluster without keys is still worth restoring, because its clients depend on its CAs and users.
        allow_empty: wants_newest,
        ..RecoverRequest::default()
    };

    match run_until_stopped(
        config,
        &request,
        &StagedBackup::default(),
        &JobControl::default(),
        Arc::new(|_, _, _| {}),
        signals,
    )
    .await
    {
        None | Some((_, NextStep::Exit)) => Ok(NextStep::Exit),
        Some((Err(failure), _)) => Err(not_restored(failure.to_report())),
        Some((Ok(report), next)) => {
            // Like any new machine, this server backs up the restored data once it is serving.
            if let Err(error) = durable::write_file(&config.data().snapshot_due(), b"", durable::PRIVATE_FILE_MODE) {
                log_failure!(warn, ErrorReport::of(&error), "cannot schedule a snapshot of the restored data");
            }

            let mut notes = report.notes_with_kinds();
            notes.sort_by_key(|note| note.kind);
            for note in notes {
                tracing::warn!("{}", note.message);
            }

            let from = report.from.as_ref().map(|from| from.display().to_string());
            let keys = report.keys;
            let dropped_leases = report.dropped.leases;
            let has_new_cas = report.has_new_cas;
            tracing::info!(event = "recovery-ended", from, keys, dropped_leases, has_new_cas, "the backup is restored");
            Ok(next)
        }
    }
}

fn not_restored(cause: ErrorReport) -> AppError {
    let next = match cause.code {
        ErrorCode::WrongToken => {
            Some("set token or token-file to the cluster's newest token on every server, and restart them")
        }
        ErrorCode::ClusterHasQuorum | ErrorCode::NewerDataElsewhere => Some(
            "list the surviving servers in `server`, so that this server joins them. If they have no quorum, recover it on \
             one of them first. To discard their data instead, stop them",
        ),
        _ => None,
    };
    ErrorReport {
        message: "cannot restore the backup that restore-if-new selects, so no cluster was created".to_owned(),
        because: std::iter::once(cause.message).chain(cause.because).collect(),
        actions: if next.is_some() { Vec::new() } else { cause.actions },
        next: next.map(str::to_owned).or(cause.next),
        ..cause
    }
    .into()
}

/// Runs `request`, and rolls it back if a stop signal arrives. Returns its result and what to do next, or `None` after
/// a second signal. The next start then finishes the rollback.
async fn run_until_stopped(
    config: &Config,
    request: &RecoverRequest,
    staged: &StagedBackup,
    job: &JobControl,
    progress: ProgressReporter,
    signals: &mut SignalListener,
) -> Option<(Result<RecoveryReport, AppError>, NextStep)> {
    let mut work =
        Box::pin(offline::recover_as_requested(config, request, RecoveryProcess::Server, staged, job, progress));
    if let Some(done) = stay_alive(config, signals, &mut work).await {
        return Some((done, NextStep::Start));
    }
    job.cancel();
    Some((stay_alive(config, signals, work).await?, NextStep::Exit))
}
