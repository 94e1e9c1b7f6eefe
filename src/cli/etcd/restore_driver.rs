//! Starts a restore of all servers and follows it, for `quorate restore` and `quorate etcd snapshot-restore`.
//!
//! A server coordinates the restore. A command only starts it and waits for the result, so the restore continues if the
//! command is interrupted after the servers have begun to stop etcd.

use std::time::Duration;

use quorate_api::client::ControlTarget;
use quorate_api::endpoints;
use quorate_api::members::MemberRole;
use quorate_api::restore_all::{
    DecideRequest, RestoreOutcome, RestorePlan, RestoreRequest, RestoreRole, SharingServers,
};
use quorate_api::status::{Reachability, ServerStatus};
use quorate_base::clock;
use quorate_base::error::{
    AdvisedAction, AppError, AppExitCode, ErrorCode, ErrorReport, ServiceVerb, diagnostic, system_error,
};
use quorate_base::job::JobControl;
use quorate_base::text::escape_control;
use quorate_plan::command::{CliInvocation, advise, listed};
use quorate_plan::restore::note::{NoteKind, PlanNote};
use quorate_plan::restore_vote::{RestoreDecision, VoteStalled};
use quorate_plan::timeout;

use crate::cli::etcd::progress::RestoreProgressDisplay;
use crate::cli::plan_text::sentence_list;
use crate::cli::progress::{ProgressDisplay, shows_steps};
use crate::cli::request::{call_server, runtime};
use crate::cli::silence::SilenceTimer;
use crate::cli::{interrupt, output, server_table};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
pub(in crate::cli) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the command waits without any progress, before scaling for the size of the database.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the command waits for the next server of a shared database to load the restored data.
const SHARED_LOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the command waits for a server of a shared database that seemed to be stopped.
const STOPPED_SERVER_TIMEOUT: Duration = Duration::from_secs(8);
const LATER_WRITES_NOTE: &str =
    "clients can write until etcd restarts, and any writes after the restored state are lost";
/// The value of `--undo` and `--resume` that refers to the most recent restore.
pub(in crate::cli) const LAST_RESTORE: &str = "last";
/// Printed if the command is interrupted and cannot confirm the cancellation.
const CANCELLATION_UNKNOWN_MESSAGE: &str =
    "cannot confirm that the restore was cancelled; check the result: quorate status";

/// The reasons why a restore did not complete while the command was waiting for it.
#[derive(Debug, thiserror::Error)]
enum RestoreNotCompleted {
    #[error("the restore was rolled back; all servers are using their previous data")]
    RolledBack,
    #[error(
        "the restore was interrupted before etcd was stopped on any server; the prepared data was removed, and \
         nothing has changed"
    )]
    Discarded,
    /// A signal cancelled the restore before any etcd was stopped.
    #[error("the restore was cancelled; nothing was changed")]
    Cancelled,
    /// The signal arrived after the servers had begun to stop etcd.
    #[error("it is too late to cancel the restore, so the servers are continuing it")]
    TooLate { way_back: String },
    #[error("the servers have neither committed nor rolled back the restore after {} min", .0.as_secs() / 60)]
    Undecided(Duration),
    #[error("the snapshot was restored, but some servers are not voting members yet and have made no progress for {} min", .0.as_secs() / 60)]
    Incomplete(Duration),
    #[error("this server has stopped responding, so the outcome of the restore is unknown")]
    ServerSilent,
    #[error("the servers have committed the restore, but there has been no response from {0} since")]
    ServersLost(String),
}

diagnostic! { RestoreNotCompleted {
    Self::RolledBack | Self::Discarded => ResetRolledBack("find out which servers are missing, then check their logs: quorate status"),
    Self::Cancelled => Cancelled,
    Self::ServerSilent => OutcomeUnknown(advise("check the server", AdvisedAction::service(ServiceVerb::Status))),
    Self::ServersLost(_) => JoinTimeout(advise("do not repeat the restore. Check the cluster", AdvisedAction::quorate(["status"]))),
    Self::Undecided(_) => OperationUndecided("find out which servers are missing, then check their logs: quorate status"),
    Self::TooLate { way_back } => OperationUndecided("{way_back}"),
    Self::Incomplete(_) => JoinTimeout("find out which servers are missing, then check their logs: quorate status"),
}}

/// Starts the restore. The first signal sends a cancellation request, and the server's response shows whether the
/// request arrived before any etcd was stopped.
fn start_cancellable_restore(
    target: &ControlTarget,
    request: &RestoreRequest,
    invocation: &CliInvocation,
) -> Result<RestorePlan, AppError> {
    let job = JobControl::default();

    let of_target = target.clone();
    let of_job = job.clone();
    let cancel = move || {
        let cancelled = runtime().map(|runtime| {
            runtime.block_on(async {
                of_job.cancelled().await;
                of_target.stream(endpoints::CANCEL_RESTORE, &(), REQUEST_TIMEOUT, |_, _, _| {}).await
            })
        });
        if !matches!(cancelled, Ok(Ok(()))) {
            // An older server has no cancel route, but it cancels the restore when its client disconnects.
            output::print_stderr(&format!("quorate: {CANCELLATION_UNKNOWN_MESSAGE}\n"));
            std::process::exit(AppExitCode::Failed as i32);
        }
    };

    // If the thread cannot be started, a signal ends the process immediately.
    if std::thread::Builder::new().spawn(cancel).is_ok() {
        interrupt::cancel_on_first_signal_with(&job, "cancelling the restore");
    }
    interrupt::set_message(CANCELLATION_UNKNOWN_MESSAGE);

    // On failure the job stays registered, so that a signal cannot end the process before the error is printed.
    let plan = match call_server(target, endpoints::RESTORE, request, "quorate status", |_, _, _| {}) {
        Err(failure) if job.is_cancelled() && failure.code() == ErrorCode::Cancelled => {
            return Err(RestoreNotCompleted::Cancelled.into());
        }
        started => started?,
    };

    let undo =
        invocation.command(&format!("etcd snapshot-restore --undo {}", plan.operation.as_deref().unwrap_or_default()));
    let way_back = if plan.ends_split {
        format!("the members differed in their data, so it can only be undone until it is committed: {undo}")
    } else {
        format!("to return all servers to the previous data: {undo}")
    };

    interrupt::set_message(&format!("the restore continues in the background; {way_back}"));
    interrupt::forget_job();
    if job.is_cancelled() { Err(RestoreNotCompleted::TooLate { way_back }.into()) } else { Ok(plan) }
}

/// Requests that the server take over an undecided restore as its coordinator, and propose `decision`.
fn propose_decision(
    target: &ControlTarget,
    operation: &str,
    decision: RestoreDecision,
    exclude: &[String],
) -> Result<RestoreOutcome, AppError> {
    let request = DecideRequest {
        operation: self::api_operation_id(operation),
        decision,
        exclude: exclude.to_vec(),
        requested_by: quorate_api::requester::Requester::default(),
    };
    call_server(target, endpoints::DECIDE_RESTORE, &request, "quorate status", |_, _, _| {})
}

/// Rolls back a restore that is still undecided, which is cheaper than undoing it from the retired data. Returns false
/// if the restore was not rolled back by this request, for example because it was already committed.
pub(in crate::cli) fn roll_back_if_undecided(target: &ControlTarget, operation: &str) -> Result<bool, AppError> {
    let outcome = match propose_decision(target, operation, RestoreDecision::RollBack, &[]) {
        // The ID belongs to an earlier restore, which must be decided already.
        Err(failure) if operation != LAST_RESTORE && failure.code() == ErrorCode::OperationUnknown => return Ok(false),
        outcome => outcome?,
    };
    if outcome.decision.is_some() {
        return Ok(false);
    }
    Ok(wait_for_decision(target, outcome.operation.as_deref(), unknown_size_timeout(), timeout::for_silent_server(0))?
        .0
        == RestoreDecision::RollBack)
}

/// Returns the timeout for a restore that another command has started. It allows for etcd's largest recommended
/// database.
fn unknown_size_timeout() -> Duration {
    timeout::scaled(STALL_TIMEOUT, 8 << 30)
}

/// Takes the place of the undo command after a restore has ended a split.
pub(in crate::cli) const WAY_BACK_AFTER_SPLIT: &str = "To go back, write the etcd-old-… directory of a server that \
    had the correct data to a file with `quorate etcd-snapshot export DIRECTORY FILE`, and restore that file.";

/// A restore that has begun, and the servers that should end up with its data.
pub(in crate::cli) struct AwaitedRestore {
    operation: Option<String>,
    /// The number of servers that build the restored data themselves.
    voters: usize,
    pub sharing: SharingServers,
    /// True if the members differed in their data, so that an undo will be refused.
    pub ends_split: bool,
    progress: Option<RestoreProgressDisplay>,
    /// How long the servers may work without a visible change.
    timeout: Duration,
    /// How long a server may be unreachable.
    silence: Duration,
}

/// Makes a snapshot path absolute, because it is relative to the command's working directory and not the server's.
/// Names and URLs are returned unchanged.
pub(in crate::cli) fn absolute_if_path(name: &str) -> Result<String, AppError> {
    if !name.contains('/') || name.contains("://") {
        return Ok(name.to_owned());
    }
    let path = std::path::absolute(name).map_err(system_error("make the path absolute"))?;
    Ok(path.display().to_string())
}

/// Runs a dry run of the restore on the server, and returns the plan.
pub(in crate::cli) fn request_dry_run(
    target: &ControlTarget,
    request: &RestoreRequest,
) -> Result<RestorePlan, AppError> {
    let mut progress = ProgressDisplay::with_steps("preparing");
    let mut plan = |request: &RestoreRequest| {
        call_server(target, endpoints::RESTORE, request, "quorate status", |what, done, all| {
            progress.set_step(what, done, all);
        })
    };
    let mut planned = match plan(request)? {
        // Before version 0.6.0, a preview did not read the backup, so it lacked some warnings.
        RestorePlan { revision: 0, .. } if request.preview => {
            plan(&RestoreRequest { preview: false, ..request.clone() })?
        }
        complete => complete,
    };
    if planned.loss.is_some_and(|loss| loss.revisions.is_some()) {
        planned.prepend_notes([NoteKind::Detail.note(LATER_WRITES_NOTE)]);
    }
    Ok(planned)
}

/// Says what the clients notice of a restore of all servers.
pub(in crate::cli) const fn effect_on_clients(plan: &RestorePlan) -> &'static str {
    if plan.bumped_revision.is_some() {
        "Writes pause while etcd restarts, and watchers list their keys again"
    } else {
        "Writes pause while etcd restarts"
    }
}

/// Returns the notes of `plan`, and names the stopped servers of a shared database.
pub(in crate::cli) fn notes_of(plan: &RestorePlan) -> Vec<PlanNote> {
    let mut notes = plan.notes_with_kinds();
    if let Some(sharing) = plan.sharing.as_ref().filter(|sharing| !sharing.stopped.is_empty()) {
        let stopped = sentence_list(&sharing.stopped);
        notes.push(format!("stopped servers load the restored data when they start: {stopped}").into());
    }
    notes
}

/// Waits until the servers have committed or rolled back the restore. Returns the decision, and the reason for a
/// rollback if the server reports it.
fn wait_for_decision(
    target: &ControlTarget,
    operation: Option<&str>,
    timeout: Duration,
    silence: Duration,
) -> Result<(RestoreDecision, Option<ErrorReport>), AppError> {
    let runtime = runtime()?;
    let begun = clock::monotonic();
    let mut silence = SilenceTimer::start(silence);
    while begun.elapsed() < timeout {
        match runtime.block_on(target.get(endpoints::RESTORE_OUTCOME, REQUEST_TIMEOUT)) {
            Ok(outcome) if outcome.operation.as_deref() != operation => {
                return Err(RestoreNotCompleted::Discarded.into());
            }
            Ok(RestoreOutcome { decision: Some(decision), failure, .. }) => return Ok((decision, failure)),
            Ok(outcome) if outcome.unreachable.is_empty() => silence.reset(),
            Ok(outcome) => silence.check(VoteStalled(outcome.unreachable))?,
            Err(_) => silence.check(RestoreNotCompleted::ServerSilent)?,
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(RestoreNotCompleted::Undecided(timeout).into())
}

/// Waits until the restored servers are voters again. It also waits for the other servers of a shared database, but
/// succeeds without them.
fn wait_for_voters(target: &ControlTarget, awaited: &AwaitedRestore) -> Result<ServerStatus, AppError> {
    let expected = awaited.voters;
    let timeout = awaited.timeout;
    let sharing = &awaited.sharing.running;

    let runtime = runtime()?;
    let mut seen = Vec::new();
    let mut changed = clock::monotonic();
    let begun = changed;
    let mut has_explained = false;
    let mut silence = SilenceTimer::start(awaited.silence);

    while changed.elapsed() < timeout {
        std::thread::sleep(POLL_INTERVAL);
        let status = runtime.block_on(target.get(endpoints::STATUS, REQUEST_TIMEOUT)).ok();
        match silent_voters(status.as_ref(), expected) {
            Some(nodes) => silence.check(RestoreNotCompleted::ServersLost(nodes))?,
            None => silence.reset(),
        }
        let Some(status) = status else { continue };

        let now: Vec<(String, MemberRole, bool)> =
            status.servers.iter().map(|server| (server.node.clone(), server.role, server.is_learner)).collect();
        if now != seen {
            // Do not report unreachable servers, because every server is briefly unreachable while it restarts.
            let is_news = |server: &&(String, MemberRole, bool)| {
                server.1 != MemberRole::Unreachable && !seen.contains(*server) && (server.2 || shows_steps(begun))
            };
            for (node, role, is_learner) in now.iter().filter(is_news) {
                let word =
                    if *is_learner { "copying the data" } else { server_table::role_word(*role, status.datastore) };
                output::print_stderr(&format!("{}: {word}\n", escape_control(node)));
            }
            seen = now;
            changed = clock::monotonic();
        }

        let is_voter = |(_, role, is_learner): &&(String, MemberRole, bool)| {
            !is_learner && matches!(role, MemberRole::Leader | MemberRole::Voter)
        };
        let loading: Vec<&str> = sharing.iter().map(String::as_str).filter(|node| !is_serving(&status, node)).collect();
        let is_loaded = loading.is_empty() || changed.elapsed() >= SHARED_LOAD_TIMEOUT;
        if !is_loaded && !has_explained && changed.elapsed() >= REQUEST_TIMEOUT {
            let nodes = loading.join(", ");
            let seconds = SHARED_LOAD_TIMEOUT.as_secs();
            let nodes = escape_control(&nodes);
            output::print_stderr(&format!("waiting up to {seconds} s for {nodes} to load the restored data\n"));
            has_explained = true;
        }

        // A server that had only just started may have been mistaken for a stopped server.
        let has_all = awaited.sharing.stopped.iter().all(|node| is_serving(&status, node))
            || changed.elapsed() >= STOPPED_SERVER_TIMEOUT;
        if seen.iter().filter(is_voter).count() >= expected && is_loaded && has_all {
            return Ok(status);
        }
    }

    Err(RestoreNotCompleted::Incomplete(timeout).into())
}

/// Names the servers that do not respond, if fewer than `expected` servers do.
fn silent_voters(status: Option<&ServerStatus>, expected: usize) -> Option<String> {
    let Some(status) = status else { return Some("this server".to_owned()) };
    let silent = status.servers.iter().filter(|one| !one.is_self && one.reachable != Reachability::ControlApi);
    let silent: Vec<&str> = silent.map(|server| server.node.as_str()).collect();
    (!silent.is_empty() && status.servers.len() - silent.len() < expected).then(|| listed(&silent))
}

/// Converts a restore ID to its form in the API, where an empty string refers to the most recent restore.
pub(in crate::cli) fn api_operation_id(id: &str) -> String {
    if id == LAST_RESTORE { String::new() } else { id.to_owned() }
}

pub(in crate::cli) fn is_serving(status: &ServerStatus, node: &str) -> bool {
    status.servers.iter().any(|server| server.node == node && server.role != MemberRole::Unreachable)
}

/// Starts a restore or an undo, and returns once the servers have begun to stop etcd.
pub(in crate::cli) fn start(
    target: &ControlTarget,
    request: &RestoreRequest,
    invocation: &CliInvocation,
) -> Result<(RestorePlan, AwaitedRestore), AppError> {
    let progress = Some(RestoreProgressDisplay::start(target));
    let plan = start_cancellable_restore(target, request, invocation)?;
    let awaited = AwaitedRestore {
        operation: plan.operation.clone(),
        voters: plan.servers.iter().filter(|server| server.role != RestoreRole::Excluded).count(),
        sharing: plan.sharing.clone().unwrap_or_default(),
        ends_split: plan.ends_split,
        progress,
        timeout: timeout::scaled(STALL_TIMEOUT, plan.db_size),
        silence: timeout::for_silent_server(plan.db_size),
    };
    Ok((plan, awaited))
}

/// Makes the server the coordinator of an interrupted restore, which it then tries to commit.
pub(in crate::cli) fn resume(
    target: &ControlTarget,
    operation: &str,
    exclude: &[String],
) -> Result<AwaitedRestore, AppError> {
    let outcome = propose_decision(target, operation, RestoreDecision::Commit, exclude)?;
    Ok(AwaitedRestore {
        operation: outcome.operation,
        voters: outcome.nodes.len().saturating_sub(exclude.len()),
        sharing: SharingServers::default(),
        ends_split: false,
        progress: Some(RestoreProgressDisplay::start(target)),
        timeout: unknown_size_timeout(),
        silence: timeout::for_silent_server(0),
    })
}

/// Waits until the restore is committed and the servers are serving its data, and returns their status.
pub(in crate::cli) fn wait(target: &ControlTarget, mut awaited: AwaitedRestore) -> Result<ServerStatus, AppError> {
    let (decision, failure) =
        wait_for_decision(target, awaited.operation.as_deref(), awaited.timeout, awaited.silence)?;
    awaited.progress = None;
    if decision == RestoreDecision::RollBack {
        return Err(failure.unwrap_or_else(|| ErrorReport::of(&RestoreNotCompleted::RolledBack)).into());
    }
    let status = wait_for_voters(target, &awaited)?;
    interrupt::set_message("");
    Ok(status)
}
