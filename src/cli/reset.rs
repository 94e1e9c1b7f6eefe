//! Runs an offline reset, restore, undo, rejoin or migration, shows its progress, and prints a summary.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_api::recovery::{RecoverRequest, RequestedRecovery};
use quorate_base::error::{AppError, AppExitCode, diagnostic, system_error};
use quorate_base::job::JobControl;
use quorate_base::shell::{quote, quote_path};
use quorate_base::text::{escape_control, format_bytes};
use quorate_config::{Config, ConfigProblem, LogFormat};
use quorate_plan::command::CliInvocation;
use quorate_plan::rejoin::stopped;
use quorate_recovery::journal::OperationKind;
use quorate_recovery::offline;
use quorate_recovery::options::{RecoveryOptions, RecoveryProcess};
use quorate_recovery::report::{ProgressReporter, RecoveryReport};
use quorate_server::launcher::signals::{SignalAction, SignalListener};
use quorate_snapshot::kubernetes;

use crate::cli::etcd::restore_driver::absolute_if_path;
use crate::cli::moment::MomentFlags;
use crate::cli::process::{runtime, start_log};
use crate::cli::progress::ProgressDisplay;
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
    let (_logging, last_lines) = start_log(config, warnings)?;
    let runtime = runtime()?;
    let done = runtime.block_on(recover_until_interrupted(config, options));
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
        report.notes.extend(recovery_host::wait_until_serving(&config.data(), report.size)?);
    }

    if request.action == RequestedRecovery::NewCluster {
        output::print_stderr("The server is starting a new, empty cluster.\n");
        return Ok(AppExitCode::Done);
    }
    print_report(&report, &RecoveryOptions::of_request(&request, RecoveryProcess::Server), config)
}

/// Runs the operation, and cancels it at the first signal. After a second signal, the rollback is left to the next
/// start.
async fn recover_until_interrupted(config: &Config, options: &RecoveryOptions) -> Result<RecoveryReport, AppError> {
    let mut signals = SignalListener::listen().map_err(system_error("listen for signals"))?;
    let control = JobControl::default();
    let mut running = std::pin::pin!(offline::recover(config, options, &control, progress_reporter()));
    let mut is_cancelled = false;
    loop {
        tokio::select! {
            done = &mut running => return done,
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

fn print_report(report: &RecoveryReport, options: &RecoveryOptions, config: &Config) -> Result<AppExitCode, AppError> {
    let text = if report.is_rejoin {
        format_rejoin(report, options)
    } else if options.dry_run {
        format_dry_run(report)
    } else {
        format_done(report, options.caller) + &format_missing_token(report, options, config).unwrap_or_default()
    };

    if options.dry_run {
        output::print_stdout(&text)?;
    } else if config.log_format == LogFormat::Json {
        let line = serde_json::json!({
            "level": "info",
            "target": "quorate",
            "message": text.split_whitespace().collect::<Vec<_>>().join(" "),
            "act": report.kind.map(OperationKind::word),
            "old_data": report.old,
            "silent": report.silent,
            "pre_restore_snapshot": report.pre_restore_snapshot,
            "revision": report.revision.map(|(_, after)| after),
            "keys": report.keys,
        });
        output::print_stderr(&format!("{line}\n"));
    } else {
        // Leave a blank line after the log output.
        output::print_stderr(&format!("\n{text}"));
    }

    Ok(AppExitCode::Done)
}

/// Returns the closing warning of a restore that has created CAs because it had no token. `commands` repeat the restore
/// with the token.
pub(super) fn missing_token_warning(commands: &[String]) -> String {
    let warning = "WARNING: No token was given, so this server has new CAs. The old client certificates do not work, \
                   and the old servers cannot join. To get the snapshot's CAs back, do not start the server yet. Save \
                   the cluster's token in a file, and repeat the restore with it:";
    let commands: String = commands.iter().map(|command| format!("    {command}\n")).collect();
    format!("{}\n{commands}", output::wrap_text(warning, 0, output::DEFAULT_WIDTH))
}

fn format_missing_token(report: &RecoveryReport, options: &RecoveryOptions, config: &Config) -> Option<String> {
    if !report.lacked_token || options.caller == RecoveryProcess::Server {
        return None;
    }

    let backup = quote(&escape_control(config.cluster_reset_restore_path.as_deref()?));
    let mut flags = format!("--cluster-reset --cluster-reset-restore-path={backup}");
    for (is_given, flag) in [
        (options.skip_hash, " --skip-hash-check"),
        (options.allow_empty, " --allow-empty"),
        (options.keep_leases, " --keep-leases"),
        (options.intent.is_forced(), " --force"),
        (true, " --token-file=FILE"),
    ] {
        if is_given {
            flags.push_str(flag);
        }
    }

    let remove_flag = format!("rm {}", quote_path(&config.data().reset_flag()));
    Some(format!("\n{}", missing_token_warning(&[remove_flag, report.invocation.server(&flags)])))
}

fn display_path(path: &Path) -> String {
    escape_control(&path.display().to_string())
}

/// Returns a warning about servers that did not respond, with the command that reverts the operation. They may still be
/// serving clients on the other side of a network partition.
fn partition_warning(report: &RecoveryReport) -> Option<String> {
    let nodes = report.silent.join(" and ");
    (!nodes.is_empty()).then(|| {
        let did = if report.silent.len() == 1 { "did not respond. If it is" } else { "did not respond. If they are" };
        format!(
            "{nodes} {did} still running behind a network partition, clients there are continuing without this \
             server. In that case, revert this operation as soon as the network is back: {}",
            revert_command(report)
        )
    })
}

fn revert_command(report: &RecoveryReport) -> String {
    stopped(&report.invocation.server(if report.old.is_some() { "--undo-reset" } else { "--rejoin" }))
}

/// Formats the report of `--rejoin`.
fn format_rejoin(report: &RecoveryReport, options: &RecoveryOptions) -> String {
    let nodes = report.serving.join(" and ");
    let mut lines = vec![if options.dry_run {
        format!(
            "Dry run: nothing was changed. This server's data would be retired, and the server would join {nodes} \
             at its next start."
        )
    } else if options.caller == RecoveryProcess::Server {
        format!(
            "The server is starting again, and will join {nodes}. To follow it: quorate status{}",
            report.invocation.common
        )
    } else if report.old.is_none() {
        format!("This server will join {nodes} when you start it: systemctl start quorate-server")
    } else {
        format!(
            "This server's data was moved aside. The server will join {nodes} when you start it: systemctl start \
             quorate-server"
        )
    }];
    lines.extend(report.notes.iter().map(|note| format!("Note: {note}.")));
    lines.extend(report.old.as_deref().map(|old| format!("The old data is kept in {}", display_path(old))));
    lines.iter().map(|line| output::format_advice(line, 0)).collect()
}

/// Formats the report of a completed operation.
fn format_done(report: &RecoveryReport, caller: RecoveryProcess) -> String {
    let act = report.kind.unwrap_or(OperationKind::Reset);
    let mut text = String::new();
    let mut line = |words: String| {
        let _ = writeln!(text, "{}", output::wrap_text(&words, 0, output::DEFAULT_WIDTH));
    };

    let members = match report.members_before {
        0 | 1 => String::new(),
        n => format!(" of {n} members"),
    };
    let is_shared = report.datastore.is_shared();
    line(match act {
        OperationKind::Reset if is_shared => {
            format!("The {} database now contains this server's data.", report.datastore)
        }
        OperationKind::Restore if is_shared => {
            format!("The snapshot was restored into the {} database.", report.datastore)
        }
        OperationKind::Migration if report.from.is_some() => {
            format!("The keys were imported into {}. The source was not changed.", report.datastore)
        }
        OperationKind::Migration if is_shared => format!(
            "The data was migrated to {}, with all keys, revisions and leases. Other servers can join with the same \
             datastore-endpoint and token.",
            report.datastore
        ),
        OperationKind::Reset => format!(
            "The cluster{members} was reset. This server is now the only member of a new cluster with its existing \
             data."
        ),
        OperationKind::Restore => "The snapshot was restored. This server is now the only member of a new cluster \
             with the snapshot's data."
            .to_owned(),
        OperationKind::Undo => "The old data is back in use.".to_owned(),
        OperationKind::Migration => format!(
            "The data was migrated to {}, with all keys, revisions and leases. If the configuration sets \
             datastore-endpoint, change it to {}.",
            report.datastore,
            report.datastore.endpoint()
        ),
    });

    let _ = write!(text, "\n{}", format_details(report, act, caller));
    for paragraph in closing_paragraphs(report, act, caller) {
        let _ = write!(text, "\n{}", output::format_advice(&paragraph, 0));
    }
    text
}

/// Formats the details of a completed operation as a labelled table, like the table of a dry run.
fn format_details(report: &RecoveryReport, act: OperationKind, caller: RecoveryProcess) -> String {
    let mut text = String::new();
    let mut row = |label: &str, value: &str| text.push_str(&output::labelled_row(label, value));

    if let Some(from) = report.from.as_deref()
        && act != OperationKind::Reset
    {
        row("source", &display_path(from));
    }
    if report.is_verified {
        let how = if act == OperationKind::Undo { "" } else { ", which served every key and accepted a write" };
        row("verified", &format!("with a temporary, isolated etcd{how}"));
    }
    if let Some(keys) = report.keys {
        row("contents", &output::plural(keys, "key"));
    }
    if let Some((before, after)) = report.revision {
        row("revision", &revision_summary(before, after));
    }
    if let Some(version) = report.etcd_version {
        row("etcd", &version.to_string());
    }
    if !report.cleared_alarms.is_empty() {
        row("alarms", &format!("{}, cleared", report.cleared_alarms.join(", ")));
    }

    if let Some(old) = &report.old {
        row("kept", &format!("the previous data, in {}", display_path(old)));
    }
    if let Some(snapshot) = &report.pre_restore_snapshot {
        row("saved", &format!("a snapshot of the previous data, as {}", display_path(snapshot)));
    }
    if report.old.is_some() {
        let etcd = if report.needed_etcd.is_some() { String::new() } else { report.invocation.etcd.clone() };
        let flags = if caller == RecoveryProcess::Server { "--undo-reset --yes" } else { "--undo-reset" };
        row("to undo", &CliInvocation { etcd, ..report.invocation.clone() }.server(flags));
    }

    let warning = report.has_kubernetes_keys.then_some(kubernetes::STOP_CONTROLLERS_BEFORE_START);
    for note in report.notes.iter().map(String::as_str).chain(warning) {
        row("note", note);
    }
    text
}

/// Returns the paragraphs that end the report of a completed operation, which say what to do next.
fn closing_paragraphs(report: &RecoveryReport, act: OperationKind, caller: RecoveryProcess) -> Vec<String> {
    // Data from a cluster of several members cannot serve clients without a quorum of them.
    let is_alone = act == OperationKind::Undo && report.members_before > 1 && report.serving.is_empty();
    let has_others = report.members_before > 1 && !report.has_new_cas && !report.datastore.is_shared();
    // In this case, the note on the other servers covers a partition, and the undo command was already printed.
    let is_partition_covered = is_alone && has_others && report.old.is_some();

    let mut paragraphs: Vec<String> = Vec::new();
    if !is_partition_covered {
        paragraphs.extend(partition_warning(report));
    }

    if caller == RecoveryProcess::Server {
        paragraphs.push(if is_alone {
            let reset = report.invocation.server("--cluster-reset --yes");
            format!("This data has no quorum without the other servers. To make this server the only member: {reset}")
        } else {
            let others = if has_others { " The other servers join it once quorate is running there." } else { "" };
            format!("Done. The server has started again by itself.{others}")
        });
        return paragraphs;
    }

    if !is_alone {
        let needs = report.needed_etcd.as_ref().map(|etcd| {
            format!("This data needs a different etcd version, so add `etcd-binary: {etcd}` to the configuration. ")
        });
        // RKE2's manual tells its users to wait for the sentence about the flags. A migration has no such flags.
        let start = if act == OperationKind::Migration {
            "Start the server"
        } else {
            "quorate can be restarted without the flags"
        };
        paragraphs.push(format!("Done. {}{start}: systemctl start quorate-server", needs.unwrap_or_default()));
    }

    if has_others {
        paragraphs.push(other_servers_note(report, act));
    }
    paragraphs
}

fn revision_summary(before: i64, after: i64) -> String {
    if after <= before + 1_000 {
        return after.to_string();
    }
    format!(
        "{before}, bumped to {after}. All earlier revisions are compacted, so that watchers and informers list their \
         keys again."
    )
}

/// Explains what happens to the other servers of the cluster.
fn other_servers_note(report: &RecoveryReport, act: OperationKind) -> String {
    let nodes = report.serving.join(" and ");
    match act {
        OperationKind::Undo if !nodes.is_empty() => {
            let verb = if report.serving.len() == 1 { "is" } else { "are" };
            format!(
                "{nodes} {verb} still serving the cluster that this data belongs to. This server will rejoin that \
                 cluster when you start it."
            )
        }
        OperationKind::Undo => format!(
            "This data belongs to a cluster of {} servers, and none of the other servers appears to be serving it. To \
             use this data on all servers, stop quorate on the other servers, then reset and start this server: {} \
             && systemctl start quorate-server. Then start the other servers, which will join it. Do not reset if \
             the other servers are still running behind a network partition. In that case, just start this server if \
             they are serving this data, and otherwise revert this operation.",
            report.members_before,
            report.invocation.server("--cluster-reset")
        ),
        OperationKind::Reset | OperationKind::Restore | OperationKind::Migration => {
            "After you start this server, run this on each of the other servers so that they join it: systemctl start \
             quorate-server. Their data is moved aside automatically. If they kept a quorum of their own, they keep \
             their data instead, and you must choose which side to keep."
                .into()
        }
    }
}

/// Formats the report of a dry run.
fn format_dry_run(report: &RecoveryReport) -> String {
    let act = report.kind.unwrap_or(OperationKind::Reset);
    let mut text = format!("Dry run of the {}: nothing was changed. The plan is:\n", act.word());
    let mut row = |label: &str, value: String| text.push_str(&output::labelled_row(label, &value));

    if let Some(from) = &report.from {
        let name = match act {
            OperationKind::Undo => "return to",
            OperationKind::Migration => "import",
            OperationKind::Reset | OperationKind::Restore => "restore",
        };
        row(name, display_path(from));
    }
    if let Some(loss) = report.loss {
        row("loses", loss.to_string());
    }
    if let Some(discards) = &report.discards {
        row("discards", discards.to_string());
    }

    row("database", format_bytes(report.size));
    if let Some(keys) = report.keys {
        row("keys", keys.to_string());
    }
    if let Some((before, after)) = report.revision {
        row("revision", if before == after { before.to_string() } else { format!("{before}, bumped to {after}") });
    }
    if let Some(version) = report.etcd_version {
        row("etcd", version.to_string());
    }
    let after = if act == OperationKind::Undo { report.members_before.max(1) } else { 1 };
    row("members", format!("{} before, {after} after", report.members_before));
    if !report.cleared_alarms.is_empty() {
        row("alarms", format!("{}, cleared", report.cleared_alarms.join(", ")));
    }

    match &report.old {
        Some(old) => row("kept", format!("the current data, in {}", display_path(old))),
        None => row("kept", "nothing, because this server has no data".into()),
    }
    if let Some((needed, free)) = report.space {
        row("disk", format!("{} needed, {} free", format_bytes(needed), format_bytes(free)));
    }

    let of_others = (act == OperationKind::Undo && report.members_before > 1).then(|| other_servers_note(report, act));
    let warning = report.has_kubernetes_keys.then(|| kubernetes::STOP_CONTROLLERS.to_owned());
    let silent = (!report.silent.is_empty()).then(|| {
        format!(
            "{} did not respond, and may still be serving clients behind a network partition. If that turns out to be \
             the case after you have proceeded, you can go back: {}",
            report.silent.join(" and "),
            revert_command(report)
        )
    });

    for note in report.notes.iter().cloned().chain(warning).chain(silent).chain(of_others) {
        row("note", note);
    }
    text
}
