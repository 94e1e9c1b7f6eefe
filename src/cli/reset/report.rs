//! Prints the plan or the result of an offline reset, restore, undo, rejoin or migration.

use std::path::Path;

use quorate_base::error::{AppError, AppExitCode};
use quorate_base::shell::{quote, quote_path};
use quorate_base::text::{escape_control, format_bytes};
use quorate_config::{Config, LogFormat};
use quorate_plan::command::CliInvocation;
use quorate_plan::rejoin::stopped;
use quorate_plan::restore::note::NoteKind;
use quorate_recovery::journal::OperationKind;
use quorate_recovery::options::{RecoveryOptions, RecoveryProcess};
use quorate_recovery::report::RecoveryReport;
use quorate_snapshot::kubernetes;

use crate::cli::output::{self, plural};
use crate::cli::plan_text::{self, DRY_RUN_SENTENCE, PlanOutline, PlanText, PlannedLoss, UNDO_ADVICE};

/// Follows the advice to start the other servers after a reset or restore.
pub(in crate::cli) const START_ORDER_WARNING: &str = "Start them only after this server, or they continue with the old \
    data, and you must choose which side to keep.";

pub(super) fn print_report(
    report: &RecoveryReport,
    options: &RecoveryOptions,
    config: &Config,
) -> Result<AppExitCode, AppError> {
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
            "notes": report.notes,
            "note_kinds": report.note_kinds,
        });
        output::print_stderr(&format!("{line}\n"));
    } else {
        // Set the report apart from the steps in the log.
        output::print_stderr(&if output::is_verbose() { format!("\n{text}") } else { text });
    }

    Ok(AppExitCode::Done)
}

/// Returns the closing warning of a restore that has created CAs because it had no token. `commands` repeat the restore
/// with the token.
pub(in crate::cli) fn missing_token_warning(commands: &[String]) -> String {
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

/// Warns about servers that did not respond, because they may still be serving clients. `advice` is for that case.
fn partition_warning(report: &RecoveryReport, advice: &str) -> Option<String> {
    // An undo may be what returns this server to them.
    let advice = if report.kind == Some(OperationKind::Undo) { "they continue without this server" } else { advice };
    (!report.silent.is_empty()).then(|| format!("Warning: {}", plan_text::silent_servers(&report.silent, advice)))
}

/// Formats the report of `--rejoin`.
fn format_rejoin(report: &RecoveryReport, options: &RecoveryOptions) -> String {
    let nodes = plan_text::sentence_list(&report.serving);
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

/// Describes the data that an operation brings in.
fn describe_data(report: &RecoveryReport, act: OperationKind) -> String {
    if let Some(origin) = &report.origin {
        return plan_text::describe_backup(origin, report.keys);
    }

    let name = match &report.from {
        Some(from) if act == OperationKind::Undo => format!("the old data in {}", display_path(from)),
        Some(from) if act != OperationKind::Reset => display_path(from),
        _ => "this server's data".to_owned(),
    };
    plan_text::with_facts(&name, report.keys.map(|keys| plural(keys, "key")).as_slice())
}

/// Returns the first sentences of the report of a completed operation.
fn headline(report: &RecoveryReport, act: OperationKind) -> String {
    let data = describe_data(report, act);
    let datastore = report.datastore;
    let verified = if report.is_verified { ", and verified it" } else { "" };

    match act {
        OperationKind::Reset if datastore.is_shared() => format!("The {datastore} database now contains {data}"),
        OperationKind::Restore if datastore.is_shared() => format!("Restored {data} into the {datastore} database"),
        OperationKind::Reset => format!("Reset the cluster to {data}{verified}. This server is now the only member"),
        OperationKind::Restore => format!("Restored {data}{verified}. This server is now the only member"),
        OperationKind::Undo => format!("Returned to {data}"),
        OperationKind::Migration if report.from.is_some() => {
            format!("Imported {data} into {datastore}. The source was not changed")
        }
        OperationKind::Migration if datastore.is_shared() => format!(
            "Migrated {data} to {datastore}, with all revisions and leases. Other servers can join with the same \
             datastore-endpoint and token"
        ),
        OperationKind::Migration => format!(
            "Migrated {data} to {datastore}, with all revisions and leases. If the configuration sets \
             datastore-endpoint, change it to {}",
            datastore.endpoint()
        ),
    }
}

/// Formats the report of a completed operation. Only the warnings precede the command that starts the server.
fn format_done(report: &RecoveryReport, caller: RecoveryProcess) -> String {
    let act = report.kind.unwrap_or(OperationKind::Reset);
    let mut body = PlanText::default();

    // In this case, the sentences about the other servers cover a partition.
    let is_covered = lacks_quorum(report, act) && has_other_servers(report) && caller == RecoveryProcess::Command;
    if !is_covered && let Some(warning) = partition_warning(report, UNDO_ADVICE) {
        body.sentence(&warning);
    }
    for step in next_steps(report, act, caller) {
        body.advice(&step);
    }

    let mut notes = report.notes_with_kinds();
    for note in notes.iter_mut().filter(|note| note.kind == NoteKind::Kubernetes && caller == RecoveryProcess::Command)
    {
        kubernetes::STOP_CONTROLLERS_BEFORE_START.clone_into(&mut note.message);
    }

    let outline = PlanOutline { headline: headline(report, act), origin: report.origin.as_ref(), body, notes };
    let mut text = PlanText(outline.render());
    add_way_back(&mut text, report, caller);

    if output::is_verbose() {
        text.0 += &format_details(report, act, false);
    }
    text.0
}

/// Says where the previous data is, and how to return to it.
fn add_way_back(text: &mut PlanText, report: &RecoveryReport, caller: RecoveryProcess) {
    let Some(old) = &report.old else {
        if !report.silent.is_empty() {
            let rejoin = stopped(&report.invocation.server("--rejoin"));
            text.advice(&format!("If the other servers are still serving, join them instead: {rejoin}"));
        }
        return;
    };

    let etcd = if report.needed_etcd.is_some() { String::new() } else { report.invocation.etcd.clone() };
    let invocation = CliInvocation { etcd, ..report.invocation.clone() };
    text.sentence(&format!("The previous data is in {}", display_path(old)));
    text.advice(&match caller {
        RecoveryProcess::Server => format!("To go back: {}", invocation.server("--undo-reset --yes")),
        RecoveryProcess::Command => {
            format!("To go back, while quorate is stopped: {}", invocation.server("--undo-reset"))
        }
    });
}

/// Checks whether the data is from a cluster of several members, so that it cannot serve clients without them.
fn lacks_quorum(report: &RecoveryReport, act: OperationKind) -> bool {
    act == OperationKind::Undo && report.members_before > 1 && report.serving.is_empty()
}

fn has_other_servers(report: &RecoveryReport) -> bool {
    report.members_before > 1 && !report.has_new_cas && !report.datastore.is_shared()
}

/// Says what to do after a completed operation.
fn next_steps(report: &RecoveryReport, act: OperationKind, caller: RecoveryProcess) -> Vec<String> {
    let is_alone = lacks_quorum(report, act);
    let has_others = has_other_servers(report);

    if caller == RecoveryProcess::Server {
        return vec![if is_alone {
            let reset = report.invocation.server("--cluster-reset --yes");
            format!("This data has no quorum without the other servers. To make this server the only member: {reset}")
        } else {
            let others = if has_others { " The other servers join it once quorate is running there." } else { "" };
            format!("The server has started again by itself.{others}")
        }];
    }

    let mut steps = Vec::new();
    if !is_alone {
        steps.extend(report.needed_etcd.as_ref().map(|etcd| {
            format!("This data needs a different etcd version, so add `etcd-binary: {etcd}` to the configuration.")
        }));
        // RKE2's manual tells its users to wait for the sentence about the flags. A migration has no such flags.
        let start = if act == OperationKind::Migration {
            "Start the server"
        } else {
            "quorate can be restarted without the flags"
        };
        steps.push(format!("{start}: systemctl start quorate-server"));
    }

    if has_others {
        steps.push(other_servers_note(report, act));
    }
    steps
}

/// Explains what happens to the other servers of the cluster.
fn other_servers_note(report: &RecoveryReport, act: OperationKind) -> String {
    let nodes = plan_text::sentence_list(&report.serving);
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
            format!("Then start the other servers, which join it by themselves. {START_ORDER_WARNING}")
        }
    }
}

/// Formats the report of a dry run.
fn format_dry_run(report: &RecoveryReport) -> String {
    let act = report.kind.unwrap_or(OperationKind::Reset);
    let data = describe_data(report, act);
    let headline = match act {
        OperationKind::Reset => format!("Reset the cluster to {data}"),
        OperationKind::Restore => format!("Restore this server to {data}"),
        OperationKind::Undo => format!("Return to {data}"),
        OperationKind::Migration if report.from.is_some() => format!("Import {data} into {}", report.datastore),
        OperationKind::Migration => format!("Migrate {data} to {}", report.datastore),
    };

    let mut body = PlanText::default();
    if let Some(loss) = report.loss {
        let discards = report.discards.as_ref();
        body.loss(&PlannedLoss { loss, discards, is_serving: false, replaces_data: report.replaces_data() });
    }
    if report.members_before > 1 && act == OperationKind::Undo {
        body.advice(&other_servers_note(report, act));
    } else if report.members_before > 1 {
        body.sentence(&format!("This server becomes the only member, instead of one of {}", report.members_before));
    }
    if let Some(old) = &report.old {
        body.sentence(&format!("The current data moves to {}", display_path(old)));
    }
    if let Some(warning) = partition_warning(report, "do not continue") {
        body.sentence(&warning);
    }

    let notes = report.notes_with_kinds();
    let plan = PlanOutline { headline, origin: report.origin.as_ref(), body, notes }.render();
    let details = if output::is_verbose() { format_details(report, act, true) } else { String::new() };
    format!("{DRY_RUN_SENTENCE}\n{plan}{details}")
}

/// Formats the sizes, revisions and checks of a plan or a result as a labelled table.
fn format_details(report: &RecoveryReport, act: OperationKind, is_plan: bool) -> String {
    let mut text = String::new();
    let mut row = |label: &str, value: &str| text.push_str(&output::labelled_row(label, value));

    if report.is_verified {
        let how = if act == OperationKind::Undo { "" } else { ", which served every key and accepted a write" };
        row("verified", &format!("with a temporary, isolated etcd{how}"));
    }
    if is_plan {
        row("database", &format_bytes(report.size));
    }
    if let Some((before, after)) = report.revision {
        row("revision", &revision_summary(before, after));
    }
    if let Some(version) = report.etcd_version {
        row("etcd", &version.to_string());
    }

    let after = if act == OperationKind::Undo { report.members_before.max(1) } else { 1 };
    row("members", &format!("{} before, {after} after", report.members_before));
    if let Some((needed, free)) = report.space {
        row("disk", &format!("{} needed, {} free", format_bytes(needed), format_bytes(free)));
    }
    if let Some(snapshot) = &report.pre_restore_snapshot {
        row("saved", &format!("a snapshot of the previous data, as {}", display_path(snapshot)));
    }
    text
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
