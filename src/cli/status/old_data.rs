//! Lists the old data directories for `quorate status --verbose`, with the commands that return to them.

use std::path::Path;

use quorate_api::status::ServerStatus;
use quorate_base::error::{ErrorCode, with_given_flags};
use quorate_base::text::{escape_control, format_ago, format_bytes};
use quorate_base::{clock, shell};
use quorate_plan::command::CliInvocation;
use quorate_plan::restore::{RetiredReason, lacking};
use quorate_recovery::retired::RetiredData;

use super::rows::StatusRows;

/// Adds the old data directories, each with the command that returns to it. The advice is printed only once.
pub(super) fn add(rows: &mut StatusRows, status: &ServerStatus) {
    let Some(first) = status.old_data.first() else { return };
    let parent = first.path.parent().unwrap_or_else(|| Path::new("/"));
    let shown = |path: &Path| escape_control(&path.display().to_string());

    rows.row("old data", format!("in {}", shown(parent)));
    let advice = return_advice(status);
    if !advice.is_empty() {
        rows.row("", advice);
    }

    let now = clock::unix_seconds(clock::now());
    for old in &status.old_data {
        let name = shown(old.path.strip_prefix(parent).unwrap_or(&old.path));
        let revision = old.revision.map_or_default(|revision| format!(", revision {revision}"));
        let size = format_bytes(old.bytes);
        let age = format_ago(old.second, now);
        let why = old.reason.map_or("replaced", RetiredReason::words);
        let missing = old.missing.map(|missing| {
            let writes = lacking(missing.writes);
            format!(". It has {writes} that its replacement did NOT have, so it is never deleted automatically.")
        });
        rows.row("", format!("{name}: {size}{revision}, {why} ({age}){}", missing.unwrap_or_default()));
        if old.is_disputed {
            rows.row("", "It may be wrong, because the members differed. To use it, export it, and restore the file:");
            let export = format!("quorate etcd-snapshot export {} FILE", shell::quote_path(&old.path));
            rows.command(&escape_control(&with_given_flags(&export)));
        }
        if let Some(command) = return_command(old, status) {
            rows.command(&escape_control(&with_given_flags(&command)));
        }
    }

    let deletable: Vec<_> = status.old_data.iter().filter(|old| old.missing.is_none()).collect();
    let (what, path) = match deletable[..] {
        [] => return,
        [only] => ("the old data", only.path.clone()),
        _ => ("the directories that you no longer need", parent.join("NAME")),
    };
    if status.member.is_some() {
        rows.row("", format!("Once you have checked the current data, delete {what}:"));
        let command = CliInvocation::default().delete_old(&shell::quote_path(&path));
        rows.command(&escape_control(&with_given_flags(&command)));
    } else {
        // Do not suggest deletion yet, because the current data may belong to a restore that is still in progress.
        rows.row("", "Keep the old data until etcd is serving the current data.");
    }
}

/// Returns the command that returns to an old data directory, if there is such a command.
fn return_command(old: &RetiredData, status: &ServerStatus) -> Option<String> {
    if status.problems.iter().any(|problem| problem.code == ErrorCode::OperationUndecided) {
        return None;
    }
    // An undo of all servers refuses disputed data, and the export works in either case.
    if old.is_disputed {
        return None;
    }
    if let Some(operation) = &old.operation {
        return Some(format!("quorate etcd snapshot-restore --undo {operation}"));
    }
    // The old data of one server in a cluster has no quorum on its own, so a reset must follow.
    let needs_reset = is_etcd_cluster(status) && old.undo.starts_with("--undo");
    let then = if needs_reset { " && quorate server --cluster-reset" } else { "" };
    (!old.undo.is_empty()).then(|| format!("quorate server {}{then}", old.undo))
}

/// Checks whether there are several servers that each have their own etcd.
fn is_etcd_cluster(status: &ServerStatus) -> bool {
    status.servers.len() > 1 && !status.datastore.is_shared()
}

/// Explains how to use the commands that return to old data. Returns an empty string if there are no such commands.
fn return_advice(status: &ServerStatus) -> String {
    let usable: Vec<_> = status.old_data.iter().filter(|old| return_command(old, status).is_some()).collect();
    if usable.is_empty() {
        return String::new();
    }
    let offline = usable.iter().filter(|old| old.operation.is_none()).count();
    let which = if offline == usable.len() { "Before you run it" } else { "Before a `quorate server` command" };
    let preparation = if offline == 0 {
        String::new()
    } else if is_etcd_cluster(status) {
        // The other servers block an offline undo while they have a quorum. They rejoin this server afterwards.
        format!(" {which}, stop quorate on all servers. Afterwards, start this server first.")
    } else if status.datastore.is_shared() {
        format!(" {which}, stop quorate here. If it would discard later writes, it also needs --force.")
    } else {
        format!(" {which}, stop quorate.")
    };
    format!("To return to a directory, run the command below its name.{preparation}")
}
