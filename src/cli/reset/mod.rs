//! Runs an offline reset, restore, undo, rejoin or migration, and shows its progress. `report` prints the result.

pub(super) mod report;

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_api::recovery::{RecoverRequest, RequestedRecovery};
use quorate_base::error::{AppError, AppExitCode, diagnostic, system_error};
use quorate_base::host::stderr_is_journal;
use quorate_base::job::JobControl;
use quorate_config::{Config, ConfigProblem, LogFormat};
use quorate_recovery::offline;
use quorate_recovery::options::{RecoveryOptions, RecoveryProcess};
use quorate_recovery::report::{ProgressReporter, RecoveryReport};
use quorate_server::launcher::signals::{SignalAction, SignalListener};
use quorate_server::logging::LogControl;
use report::print_report;

use crate::cli::etcd::restore_driver::absolute_if_path;
use crate::cli::moment::MomentFlags;
use crate::cli::process::{runtime, start_log};
use crate::cli::progress::{ProgressDisplay, QUICK_WORK_PERIOD};
use crate::cli::recovery_host::{self, RecoveryHost};
use crate::cli::{interrupt, output};

/// A flag that only applies to a reset was given without a reset.
#[derive(Debug, thiserror::Error)]
#[error(
    "--skip-hash-check, --allow-empty, --keep-leases, --no-pre-restore-snapshot, --new-identity and --force require \
     --cluster-reset or --undo-reset; nothing was started"
)]
pub(super) struct FlagsRequireReset;

diagnostic!(FlagsRequireReset => FlagsRequireReset("add --cluster-reset, or omit these flags"));

/// A second signal arrived while the operation was being cancelled.
#[derive(Debug, thiserror::Error)]
#[error("interrupted by a second signal ({signal}) before the cancelled operation was rolled back")]
struct RollbackInterrupted {
    signal: &'static str,
}

diagnostic!(RollbackInterrupted => Cancelled(
    "start the server once the disk is responding. It will then roll back the operation, or finish it from its journal"
));

/// Runs the operation that `options` describes, and prints its report.
pub(super) fn recover_and_report(
    config: &Config,
    warnings: &[ConfigProblem],
    options: &RecoveryOptions,
) -> Result<AppExitCode, AppError> {
    let (logging, last_lines) = start_log(config, warnings)?;
    let runtime = runtime()?;
    let done = runtime.block_on(recover_until_interrupted(config, options, &logging));
    // Do not wait for threads that are still running.
    runtime.shutdown_background();
    drop(last_lines);
    let report = done?;
    if config.cluster_reset_restore_path.is_some() && !options.dry_run {
        recovery_host::record_given_token(config);
    }
    print_report(&report, options, config)
}

/// Has the running server carry out `request`, waits until it is serving again, and prints the report.
pub(super) fn hand_to_server(config: &Config, mut request: RecoverRequest) -> Result<AppExitCode, AppError> {
    if config.log_format == LogFormat::Json {
        output::print_failures_as_json();
    }
    interrupt::listen();
    interrupt::set_message("nothing was changed");

    if let RequestedRecovery::Restore(backup) = &mut request.action {
        let spelled_out = MomentFlags::default().name_or(Some(backup))?.unwrap_or_default();
        *backup = absolute_if_path(&spelled_out)?;
    }

    let host = RecoveryHost::Server(config.data());
    request.stages_backup = !request.dry_run;
    // Do not stop etcd for a request that is going to be refused.
    let mut report = host.run(&RecoverRequest { dry_run: true, ..request.clone() })?;
    if !request.dry_run {
        report = host.run(&request)?;
    }

    // After an undo or a rejoin, the server may have to wait for the other servers.
    let serves_alone = matches!(request.action, RequestedRecovery::Reset | RequestedRecovery::Restore(_));
    if !request.dry_run && serves_alone {
        report.notes.extend(recovery_host::wait_until_serving(config, report.size)?);
    }

    if request.action == RequestedRecovery::NewCluster {
        output::print_stderr("The server is starting a new, empty cluster.\n");
        return Ok(AppExitCode::Done);
    }
    print_report(&report, &RecoveryOptions::of_request(&request, RecoveryProcess::Server), config)
}

/// Runs the operation, and cancels it at the first signal. After a second signal, the rollback is left to the next
/// start. The steps are only logged if the operation takes long, or if the operator has asked for them.
async fn recover_until_interrupted(
    config: &Config,
    options: &RecoveryOptions,
    logging: &LogControl,
) -> Result<RecoveryReport, AppError> {
    let mut hides_steps = !output::is_verbose() && !stderr_is_journal();
    if hides_steps {
        logging.hide_progress(config.debug);
    }
    let mut taking_long = std::pin::pin!(tokio::time::sleep(QUICK_WORK_PERIOD));

    let mut signals = SignalListener::listen().map_err(system_error("listen for signals"))?;
    let control = JobControl::default();
    let mut running = std::pin::pin!(offline::recover(config, options, &control, progress_reporter()));
    let mut is_cancelled = false;
    loop {
        tokio::select! {
            done = &mut running => return done,
            () = &mut taking_long, if hides_steps => {
                hides_steps = false;
                logging.set(config.log_format, config.debug);
            }
            action = signals.next() => if let SignalAction::Stop(signal) = action {
                if is_cancelled {
                    return Err(RollbackInterrupted { signal }.into());
                }
                is_cancelled = true;
                control.cancel();
                tracing::warn!(signal, "signal received; cancelling and rolling back. Send a second signal to exit immediately");
            }
        }
    }
}

/// Returns a reporter that shows a progress bar for each long step.
fn progress_reporter() -> ProgressReporter {
    let shown: Mutex<Option<(&'static str, ProgressDisplay)>> = Mutex::new(None);
    Arc::new(move |what, done, all| {
        let mut shown = shown.lock();
        if shown.as_ref().is_none_or(|(before, _)| *before != what) {
            *shown = Some((what, ProgressDisplay::new(what)));
        }
        if done >= all {
            *shown = None;
        } else if let Some((_, progress)) = shown.as_mut() {
            progress.set(done, all);
        }
    })
}
