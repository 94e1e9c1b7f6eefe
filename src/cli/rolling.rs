//! Starts a rolling operation, shows its progress, and prints the result for each server. Several commands use this
//! module, and it also implements `quorate rolling-restart`.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::client::ControlTarget;
use quorate_api::endpoints;
use quorate_api::rolling::{RollingAction, RollingRequest, RollingStatus, RollingStep};
use quorate_base::error::{AppError, AppExitCode, Diagnostic as _, ErrorCode, diagnostic};
use quorate_base::text::{escape_control, format_bytes};
use quorate_config::RawOptions;
use quorate_plan::command::listed;
use quorate_plan::rolling::StepState;
use quorate_plan::timeout;

use crate::cli::command_config::{CommandAccess, load_config};
use crate::cli::confirm::IgnoredYes;
use crate::cli::options::ClientOptions;
use crate::cli::output::{OutputFormat, TableColumn, plural, table};
use crate::cli::request::{block_on, call_server, target};
use crate::cli::silence::SilenceTimer;
use crate::cli::{interrupt, output};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The timeout for a status request. The server responds once all other servers have responded or timed out.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Some servers did not complete the operation.
#[derive(Debug, thiserror::Error)]
#[error("only {done} of {all} servers completed the operation; {first}")]
struct RollingIncomplete {
    done: usize,
    all: usize,
    first: String,
    code: ErrorCode,
    next: Option<String>,
}

diagnostic! { RollingIncomplete {
    Self { code, next: Some(next), .. } => {*code}(next),
    Self { code, next: None, .. } => {*code}("it is safe to run the command again. Check the servers first: quorate status"),
}}

/// Checks that all members are serving, and prints the order in which the servers would run the operation.
pub(super) fn dry_run(
    target: &ControlTarget,
    act: RollingAction,
    format: OutputFormat,
) -> Result<AppExitCode, AppError> {
    let status = plan(target, act)?;
    if !output::print_structured(&status, format)? {
        let nodes: Vec<String> = status.steps.iter().map(|step| escape_control(&step.node)).collect();
        let skipped = skipped_note(&status);
        output::print_stdout(&format!("all members are serving; the order would be {}{skipped}\n", nodes.join(", ")))?;
    }
    Ok(AppExitCode::Done)
}

/// Checks that the operation could start, and returns the order of the servers.
pub(super) fn plan(target: &ControlTarget, act: RollingAction) -> Result<RollingStatus, AppError> {
    send_request(target, &RollingRequest { act, is_dry_run: true })
}

fn send_request(target: &ControlTarget, request: &RollingRequest) -> Result<RollingStatus, AppError> {
    call_server(target, endpoints::START_ROLLING, request, "quorate status", |_, _, _| {})
}

/// Runs a rolling operation, and prints the result for each server.
///
/// # Errors
/// Fails if a server did not complete its step, or if the outcome is unknown.
pub(super) fn run(target: &ControlTarget, act: RollingAction, format: OutputFormat) -> Result<RollingStatus, AppError> {
    let status = start_and_wait(target, act)?;
    if !output::print_structured(&status, format)? {
        output::print_stdout(&render_table(&status))?;
    }
    ensure_all_succeeded(&status)?;
    Ok(status)
}

/// Runs a rolling operation without printing the final table. The servers continue if the command is interrupted.
///
/// # Errors
/// Fails if a server did not complete its step, or if the outcome is unknown.
pub(super) fn run_without_report(target: &ControlTarget, act: RollingAction) -> Result<(), AppError> {
    ensure_all_succeeded(&start_and_wait(target, act)?)
}

/// Starts a rolling operation, and polls until the step of every server has ended. A failed step is not an error here.
///
/// # Errors
///
/// Fails if the operation is rejected or replaced by another operation, or if a server stops responding.
fn start_and_wait(target: &ControlTarget, act: RollingAction) -> Result<RollingStatus, AppError> {
    let own = block_on(target.get(endpoints::OWN_STATUS, REQUEST_TIMEOUT))?.ok().and_then(|status| status.member);
    let limit = timeout::for_silent_server(own.map_or(0, |member| member.db_size.unsigned_abs()));

    let mut status = send_request(target, &RollingRequest { act, is_dry_run: false })?;
    interrupt::listen();
    interrupt::set_message("the servers continue the operation, one at a time; to check its progress: quorate status");

    let mut shown = BTreeMap::new();
    let mut silence = SilenceTimer::start(limit);
    while !all_steps_ended(&status) {
        std::thread::sleep(POLL_INTERVAL);
        // An error is not final, because the server that is polled may be restarting.
        if let Ok(now) = block_on(target.get(endpoints::ROLLING_STATUS, REQUEST_TIMEOUT))? {
            if now.operation != status.operation {
                return Err(outcome_unknown_error(&status, "some servers"));
            }
            status = now;

            let silent = status.steps.iter().filter(|step| step.state.is_none());
            match silent.map(|step| step.node.as_str()).collect::<Vec<_>>().as_slice() {
                [] => silence.reset(),
                nodes => silence.check(outcome_unknown_error(&status, &listed(nodes)))?,
            }
        } else {
            silence.check(outcome_unknown_error(&status, "this server"))?;
        }
        print_state_changes(&status, &mut shown);
    }

    interrupt::set_message("");
    Ok(status)
}

fn all_steps_ended(status: &RollingStatus) -> bool {
    status.steps.iter().all(|step| step.state.is_some_and(StepState::is_over))
}

fn print_state_changes(status: &RollingStatus, shown: &mut BTreeMap<String, StepState>) {
    for step in &status.steps {
        let Some(state) = step.state else { continue };
        if shown.insert(step.node.clone(), state) != Some(state) && state != StepState::Pending {
            output::print_note(&format!("{}: {}\n", escape_control(&step.node), state.word()));
        }
    }
}

fn count_done(status: &RollingStatus) -> usize {
    status.steps.iter().filter(|step| step.state == Some(StepState::Done)).count()
}

fn outcome_unknown_error(status: &RollingStatus, silent: &str) -> AppError {
    let first = format!(
        "there is no response from {}, but the operation continues on the other servers",
        escape_control(silent)
    );
    let next = "start any server that is stopped, and check the cluster: quorate status. It is then safe to run the \
                command again";
    RollingIncomplete {
        done: count_done(status),
        all: status.steps.len(),
        first,
        code: ErrorCode::OutcomeUnknown,
        next: Some(next.to_owned()),
    }
    .into()
}

/// Returns an error if any server failed or was stopped.
fn ensure_all_succeeded(status: &RollingStatus) -> Result<(), AppError> {
    // Prefer the server that failed over the servers that were stopped because of it.
    let failed = status.steps.iter().find(|step| step.state == Some(StepState::Failed));
    let failed = failed.or_else(|| status.steps.iter().find(|step| step.state == Some(StepState::Stopped)));
    let Some(RollingStep { node, failure, .. }) = failed else { return Ok(()) };
    let (code, message, next) = failure.as_ref().map_or((ErrorCode::OperationStopped, String::new(), None), |report| {
        // Keep the line breaks, because a configuration error lists each problem on its own line.
        (report.code, output::escape_advice(&report.message), report.next_step())
    });
    let first = format!("{}: {message}", escape_control(node));
    Err(RollingIncomplete { done: count_done(status), all: status.steps.len(), first, code, next }.into())
}

fn render_table(status: &RollingStatus) -> String {
    let is_defragmented = status.steps.iter().any(|step| step.defragmented.is_some());
    let mut head = vec![TableColumn::left("NODE"), TableColumn::left("STATE")];
    if is_defragmented {
        head.extend([TableColumn::right("BEFORE"), TableColumn::right("AFTER"), TableColumn::right("DOWNTIME")]);
    }
    let row = |step: &RollingStep| {
        let mut row = vec![escape_control(&step.node), step.state.map_or("unknown", StepState::word).to_owned()];
        if is_defragmented {
            row.extend(step.defragmented.as_ref().map_or_else(Default::default, |done| {
                let took = format!("{}.{:03} s", done.took_ms / 1000, done.took_ms % 1000);
                [format_bytes(done.before.file), format_bytes(done.after.file), took]
            }));
        }
        row
    };
    let rows: Vec<_> = status.steps.iter().map(row).collect();
    let done = count_done(status);
    let all = table(&head, &rows, true, None).unwrap_or_default();
    let servers = plural(status.steps.len() + stopped_servers(status).len(), "server");
    format!("{all}done on {done} of {servers}{}\n", skipped_note(status))
}

fn stopped_servers(status: &RollingStatus) -> &[String] {
    status.operation.as_ref().map_or_default(|operation| operation.stopped.as_slice())
}

fn skipped_note(status: &RollingStatus) -> String {
    match stopped_servers(status) {
        [] => String::new(),
        nodes => format!("; not running: {}", escape_control(&nodes.join(", "))),
    }
}

/// Restart every server in the cluster, one at a time
///
/// Use this command after you upgrade the packages, or change a setting that requires a restart. Each server restarts
/// with the executables and configuration on its disk, while the other servers keep serving. The leader restarts last.
///
/// Each server first checks that it would start with its new configuration and etcd version. If the check fails, that
/// server keeps running, and the remaining servers are not restarted. Interrupting this command does not stop the
/// operation.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate rolling-restart --dry-run
  quorate rolling-restart")]
pub(super) struct RestartArgs {
    #[command(flatten)]
    client: ClientOptions,
    /// Only check that all members are serving, and print the order
    #[arg(long)]
    dry_run: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    yes: IgnoredYes,
}

/// Runs `quorate rolling-restart`.
pub(super) fn restart(given: &RawOptions, args: &RestartArgs) -> Result<AppExitCode, AppError> {
    let target = target(&load_config(&args.client.merged_over(given), CommandAccess::Write)?)?;
    if args.dry_run {
        return dry_run(&target, RollingAction::Restart, args.output);
    }
    run(&target, RollingAction::Restart, args.output).map(|_| AppExitCode::Done)
}
