//! The launcher, which is the `quorate server` process. It prepares the start, creates the services, and runs the event
//! loop until the server exits.
//!
//! Start reading at [`run`]. This file lists the steps in the order in which they happen:
//!
//! 1. `start` does everything that must happen before etcd first starts.
//! 2. `assemble` creates the services and spawns their background `tasks`.
//! 3. `main_loop` handles signals and etcd's state changes. It hands blocking work to `effects` and receives the
//!    results as events, so it responds to signals and feeds the watchdog even if a disk hangs.
//! 4. `shutdown` is the state machine that stops the server.
//!
//! `handover` covers the time between two starts, during a recovery or after a refusal.
//!
//! `external` replaces these steps if the server backs up an etcd that it does not run.
//!
//! `doctor` reuses the startup checks without running a server.

mod assemble;
mod cleanup;
pub mod doctor;
mod doctor_encryption;
mod doctor_external;
pub mod doctor_fsync;
mod effects;
mod external;
mod handover;
mod main_loop;
pub mod reload;
mod shutdown;
pub mod signals;
pub(crate) mod start;
mod startup_log;
mod tasks;

use std::net::TcpListener;
use std::time::Duration;

use assemble::{AssembledServer, StartupResult};
use handover::{NextStep, RecoveryListener};
use main_loop::{InProcessRestart, LoopExit};
use quorate_base::datadir::{DataDir, lock, startup_status};
use quorate_base::error::{AppError, ErrorCode, ReportDeduplicator, system_error};
use quorate_base::job::blocking;
use quorate_base::log_throttle::LogThrottle;
use quorate_base::{clock, host, log_failure, systemd};
use quorate_config::Config;
use quorate_etcd::binary;
use quorate_etcd::binary::{InstalledEtcd, stop_timeout};
use quorate_etcd::join_grace;
use quorate_etcd::settings::StartMode;
use quorate_recovery::vote;
use quorate_services::context::LauncherCommand;
use quorate_services::recovery::PendingRecovery;
use reload::ConfigReloader;
use signals::{SignalAction, SignalListener};
pub use start::dry_run::{check as check_start, check_ports_beside};
use start::empty_start::StartStep;
pub use start::host_checks::missing_network;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::http;

/// What the process does after the server has shut down without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitAction {
    Exit,
    /// Replace this process with the quorate executable that is currently installed.
    Restart,
}

/// Runs the server until it is stopped. If the local data turns out to be outdated, or is about to be replaced by a
/// restore, the server repeats its whole startup in the same process, just as it would after a manual restart.
pub async fn run(mut config: Config, mut reloader: ConfigReloader) -> Result<ExitAction, AppError> {
    host::return_large_buffers();
    let mut signals = SignalListener::listen().map_err(system_error("listen for signals"))?;
    let _announced = startup_status::StartupStatusListener::begin(&config.data_dir);

    if let Some(external) = config.external.clone() {
        let config = start::token_file::wait_for_token(config).await?;
        return Box::pin(external::run(config, external, reloader, &mut signals)).await.map(|()| ExitAction::Exit);
    }

    let (listener, mut requests) = RecoveryListener::new(&reloader.given, &config);
    let mut logged = ReportDeduplicator::default();
    let mut creates_cluster = false;
    let mut failed_restores = 0;

    loop {
        let asked = config.new_cluster;
        let of_run = Config { new_cluster: asked || std::mem::take(&mut creates_cluster), ..config.clone() };
        let ended = Box::pin(run_once(of_run, reloader.clone(), &listener, &mut requests, &mut signals)).await;

        let mut next = match ended {
            Ok(LoopExit::Stopped) => return Ok(ExitAction::Exit),
            Ok(LoopExit::Restart) => return Ok(ExitAction::Restart),
            Ok(LoopExit::StartAgain(again)) => {
                let InProcessRestart { config: present, reloader: present_reloader, command } = *again;
                startup_status::note("restarting the server to switch to different data", None);
                wait_for_own_lock(&present.data()).await;
                if let Some(LauncherCommand::TryRestored(operation)) = command {
                    let data = present.data();
                    blocking(move || vote::record_stopped(&data, &operation)).await??;
                }

                // The last run may have kept its previous host, so check the configured host again.
                let advertise_host = config.advertise_host.take();
                config = Config { new_cluster: asked, advertise_host, ..present };
                reloader = present_reloader;
                continue;
            }
            Ok(LoopExit::Recover(pending)) => NextStep::Recover(pending),
            Ok(LoopExit::TokenChanged) => {
                wait_for_own_lock(&config.data()).await;
                NextStep::Start
            }
            Ok(LoopExit::RestoreFirst { backup, token }) => {
                config.token = token;
                wait_for_own_lock(&config.data()).await;
                match Box::pin(handover::restore_new_cluster(&config, backup, &mut signals)).await {
                    Ok(next) => next,
                    Err(failure) if config.waits_on_refusal => {
                        failed_restores += 1;
                        wait_after(
                            &failure,
                            failed_restores - 1,
                            &config,
                            &mut logged,
                            &listener,
                            &mut requests,
                            &mut signals,
                        )
                        .await
                    }
                    Err(failure) => return Err(failure),
                }
            }
            Err(failure) => {
                record_refusal(&config, &failure);
                if !config.waits_on_refusal || !handover::needs_operator(&failure) {
                    return Err(failure);
                }
                wait_after(&failure, 0, &config, &mut logged, &listener, &mut requests, &mut signals).await
            }
        };

        reloader.read_for_start(&mut config).await;
        if let NextStep::Recover(pending) = next {
            logged.clear();
            wait_for_own_lock(&config.data()).await;
            next = Box::pin(handover::recover(&config, *pending, &mut signals)).await;
        }

        match next {
            NextStep::Exit => return Ok(ExitAction::Exit),
            NextStep::StartNewCluster => creates_cluster = true,
            NextStep::Start | NextStep::Recover(_) => {}
        }
    }
}

/// Logs `failure` unless it is a repetition, and stays up until the next attempt is due or a command requests a
/// recovery.
async fn wait_after(
    failure: &AppError,
    failed_restores: u32,
    config: &Config,
    logged: &mut ReportDeduplicator,
    listener: &RecoveryListener,
    requests: &mut mpsc::Receiver<PendingRecovery>,
    signals: &mut SignalListener,
) -> NextStep {
    let refusal = failure.to_report();
    if logged.is_new(&refusal) {
        log_failure!(error, refusal.clone(), event = "refusal-waiting", "refusing to start; waiting");
    }
    wait_for_own_lock(&config.data()).await;
    handover::wait_after_refusal(config, &refusal, failed_restores, listener, requests, signals).await
}

/// Stores the refusals that a later command needs to know about.
fn record_refusal(config: &Config, failure: &AppError) {
    let is_recorded = match failure.code() {
        ErrorCode::MemberCloned => true,
        // A restore checks this record, because another server may have restored the database in the meantime.
        ErrorCode::SnapshotsExist | ErrorCode::DataLost => config.shared.is_some(),
        _ => false,
    };
    if is_recorded {
        // Ignore a failed write, because the reason is also logged.
        let _ = quorate_etcd::cluster::last_refusal::write(&config.data(), &failure.to_report());
    }
}

/// Waits until the previous run has released the data directory. A storage check that is still running on a blocking
/// thread holds the lock, and the next run would mistake it for another server.
async fn wait_for_own_lock(data: &DataDir) {
    const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
    const POLL_INTERVAL: Duration = Duration::from_millis(20);
    let begun = clock::monotonic();
    while lock::is_taken(data) && begun.elapsed() < RELEASE_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Runs the server from startup to shutdown once.
async fn run_once(
    config: Config,
    reloader: ConfigReloader,
    recovery: &RecoveryListener,
    requests: &mut mpsc::Receiver<PendingRecovery>,
    signals: &mut SignalListener,
) -> Result<LoopExit, AppError> {
    let begun = clock::monotonic();
    let watchdog = systemd::Watchdog::from_environment();
    let mut feeding = tokio::time::interval(watchdog.interval());
    let mut is_reload_due = false;

    // The checks for a clone must see where this server's name really leads.
    quorate_base::host::forget_own_listeners();

    // If the port is in use, the port check later in the startup reports it.
    let monitoring = start::ports::bind_monitoring(&config).ok();
    let mut probes = JoinSet::new();
    if let Some(listener) = monitoring.as_ref().and_then(|bound| start::ports::tokio_listener(bound).ok()) {
        probes.spawn(http::serve_starting(listener));
    }

    let (config, prepared) = {
        let mut token_change = std::pin::pin!(start::token_file::wait_for_change(config.clone()));
        let mut preparing = std::pin::pin!(async {
            let config = start::token_file::wait_for_token(config).await?;
            let mut waiting = LogThrottle::default();
            let mut config_file = Some(reloader.config_file());
            loop {
                match Box::pin(prepare(&config, config_file.take(), monitoring.as_ref(), recovery)).await {
                    Ok(prepared) => return Ok::<_, AppError>((config, prepared)),
                    Err(failure) => start::host_checks::wait_for_writable_disk(&config, failure, &mut waiting).await?,
                }
            }
        });

        loop {
            tokio::select! {
                prepared = &mut preparing => break prepared?,
                // Keep feeding the watchdog, because an in-process restart can wait here for the other servers.
                _ = feeding.tick() => watchdog.feed(),
                Some(pending) = requests.recv() => return Ok(LoopExit::Recover(Box::new(pending))),
                () = &mut token_change => return Ok(LoopExit::TokenChanged),
                action = signals.next() => match action {
                    SignalAction::Stop(signal) => {
                        tracing::info!(signal, "stopped before etcd was started");
                        return Ok(LoopExit::Stopped);
                    }
                    SignalAction::Reload => is_reload_due = true,
                },
            }
        }
    };

    // From now on, new connections queue up until the real monitoring server accepts them.
    probes.shutdown().await;
    let prepared = match prepared {
        StartStep::Ready(prepared) => prepared,
        StartStep::RestoreFirst(backup) => return Ok(LoopExit::RestoreFirst { backup, token: config.token }),
    };

    let config = start::with_kept_host(config, prepared.start.kept_host.as_ref());
    config.register_own_listeners();
    startup_log::log_start(&prepared.start);
    if matches!(prepared.start.identity.beginning, StartMode::Found { .. } | StartMode::JoinCluster { .. }) {
        join_grace::begin();
    }
    let AssembledServer { mut launcher, launch } = assemble::assemble(config, reloader, prepared)?;
    let password = launcher.state.context.token.password();
    tokio::task::spawn_blocking(move || startup_log::warn_if_token_is_weak(&password));

    tracing::debug!(took_ms = begun.elapsed().as_millis(), "ready to start etcd");
    if let Err(why) = launcher.handle.start(launch).await {
        // The main loop detects the failure, either from etcd's state or because the supervisor task has ended.
        tracing::debug!(%why, "etcd was not started");
    }
    if is_reload_due {
        launcher.reload();
    }

    launcher.run(signals, requests).await
}

/// Does everything that must happen before etcd starts. The etcd binary is checked before the data directory is
/// changed. `config_file` is only used for the first log line, so it is `None` on a retry.
async fn prepare(
    config: &Config,
    config_file: Option<String>,
    monitoring: Option<&TcpListener>,
    recovery: &RecoveryListener,
) -> Result<StartStep<StartupResult>, AppError> {
    let data = config.data();
    if !data.certificate("server-ca").key.exists() {
        // Keys may have to be generated, so warm up the crypto library while etcd's version is being queried.
        tokio::task::spawn_blocking(quorate_pki::warm_up);
    }

    let found = binary::find_installed(config, &data).await?;
    if let Some(config_file) = config_file {
        startup_log::log_versions(config, &config_file, found.version);
    }

    start::snapshot_dir::prepare(config, &data).await?;
    startup_log::warn_if_datastore_differs(config, &data);

    let monitoring = monitoring.and_then(|bound| bound.try_clone().ok());
    let prepared = start::prepare(config, &data, &found, stop_timeout(), monitoring, || recovery.listen(config));
    let prepared = match prepared.await? {
        StartStep::Ready(prepared) => prepared,
        StartStep::RestoreFirst(backup) => return Ok(StartStep::RestoreFirst(backup)),
    };
    if prepared.etcd.version != found.version {
        tracing::info!(
            "using the embedded etcd {} instead of {}, to match the cluster",
            prepared.etcd.version,
            found.version
        );
    }

    // Look up the datastore again. Restored data that is tested before it goes into a shared database is served from a
    // local file, by the same program.
    let found = InstalledEtcd { datastore: binary::datastore(config, &data), ..prepared.etcd.clone() };
    let etcd = binary::unpack(config, &data, found).await?;
    Ok(StartStep::Ready(StartupResult { data, binary: etcd, start: prepared }))
}
