//! Implements `quorate member remove` and `quorate member leave`.

use std::fmt::Write as _;

use quorate_api::client::ControlTarget;
use quorate_api::endpoint::Stream;
use quorate_api::endpoints;
use quorate_api::members::{QuorumSummary, RemoveMemberRequest, RemoveMemberResponse};
use quorate_base::error::{AppError, AppExitCode};
use quorate_base::text::escape_control;

use crate::cli::confirm::confirm_or_proceed;
use crate::cli::output;
use crate::cli::output::{DEFAULT_WIDTH, OutputFormat, TableColumn, fit_to_terminal, table};
use crate::cli::progress::ProgressDisplay;
use crate::cli::request::{call_server, query_server};

/// The command to suggest if the outcome of the request is unknown.
const CHECK_COMMAND: &str = "quorate member list";

#[allow(clippy::struct_excessive_bools, reason = "the flags of a command")]
#[derive(Clone, Debug, clap::Args)]
pub(super) struct RemovalOptions {
    /// Allow the removed server to rejoin when it is started again
    #[arg(long)]
    may_return: bool,
    /// Do not save a snapshot first
    #[arg(long)]
    no_snapshot: bool,
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

/// Shows the effect of a removal, prompts for confirmation, and removes the member. The final request uses the member's
/// ID, so it can only remove the member that was shown.
///
/// If the member was removed earlier, there is no prompt, and the request only allows it to return.
pub(super) fn remove(
    target: &ControlTarget,
    endpoint: Stream<RemoveMemberRequest, RemoveMemberResponse>,
    node: Option<&str>,
    options: &RemovalOptions,
) -> Result<AppExitCode, AppError> {
    let request = |node: &str, dry_run: bool| RemoveMemberRequest {
        node: node.to_owned(),
        may_return: options.may_return,
        no_snapshot: options.no_snapshot,
        dry_run,
    };

    let planned: RemoveMemberResponse = query_server(target, endpoint, &request(node.unwrap_or_default(), true))?;
    if options.dry_run {
        return print_response(&planned, options);
    }
    if planned.now.is_none() {
        let allowed = call_server(target, endpoint, &request(&planned.id, false), CHECK_COMMAND, |_, _, _| {})?;
        return print_response(&allowed, options);
    }

    if options.output == OutputFormat::Table && !planned.is_stopped {
        output::print_note(&render_quorum_table(&planned));
    }
    confirm_or_proceed(&format!("Remove {} from the cluster?", display_name(&planned)), options.yes)?;

    let mut progress = ProgressDisplay::new("removing");
    let removed = call_server(target, endpoint, &request(&planned.id, false), CHECK_COMMAND, |what, done, all| {
        progress.set_step(what, done, all);
    })?;
    drop(progress);
    print_response(&removed, options)
}

fn print_response(removed: &RemoveMemberResponse, options: &RemovalOptions) -> Result<AppExitCode, AppError> {
    if output::print_structured(removed, options.output)? {
        return Ok(AppExitCode::Done);
    }
    if options.dry_run && removed.now.is_some() && !removed.is_stopped {
        output::print_stdout(&(render_quorum_table(removed) + "nothing was changed\n"))?;
    } else {
        let lines: Vec<String> = describe_outcome(removed).lines().map(fit_to_terminal).collect();
        output::print_result(&(lines.join("\n") + "\n"))?;
    }
    Ok(AppExitCode::Done)
}

fn display_name(removed: &RemoveMemberResponse) -> String {
    let node = escape_control(&removed.node);
    let id = escape_control(&removed.id);
    if node.is_empty() { id } else { format!("{node} ({id})") }
}

/// Formats a table of the members, voters and quorum before and after the removal.
fn render_quorum_table(removed: &RemoveMemberResponse) -> String {
    let (Some(now), Some(after)) = (removed.now, removed.after) else { return String::new() };
    let head = [
        TableColumn::truncatable(""),
        TableColumn::right("MEMBERS"),
        TableColumn::right("VOTERS"),
        TableColumn::right("REACHABLE"),
        TableColumn::right("QUORUM"),
        TableColumn::right("CAN LOSE"),
    ];
    let row = |name: String, size: QuorumSummary| {
        let QuorumSummary { members, voters, reachable, quorum, failures_tolerated, .. } = size;
        let numbers = [members, voters, reachable, quorum, failures_tolerated].map(|number| number.to_string());
        std::iter::once(name).chain(numbers).collect::<Vec<_>>()
    };
    let rows = [row("now".into(), now), row(format!("without {}", escape_control(&removed.node)), after)];
    table(&head, &rows, true, Some(DEFAULT_WIDTH)).unwrap_or_default()
}

fn describe_outcome(removed: &RemoveMemberResponse) -> String {
    let who = display_name(removed);
    if removed.is_stopped {
        let verb = if removed.done { "was" } else { "would be" };
        return format!(
            "{who} is not running and {verb} removed; it will rejoin if it is started with the same database"
        );
    }
    if removed.now.is_none() {
        let now = if removed.done { "may now rejoin; start its server" } else { "would be allowed to rejoin" };
        return format!("{who} was removed earlier, and {now}");
    }

    let mut text = String::new();
    if let Some(snapshot) = &removed.snapshot {
        let _ = writeln!(text, "saved snapshot {}", escape_control(snapshot));
    }
    if let Some(leader) = &removed.new_leader {
        let _ = writeln!(text, "{} is now the leader", escape_control(leader));
    }

    let _ = if removed.is_self {
        writeln!(text, "{who} has left the cluster, and this server is stopping")
    } else {
        writeln!(text, "{who} was removed; its server will stop if it is running")
    };
    text.push_str(if removed.may_return {
        "it may rejoin"
    } else {
        "it cannot rejoin unless you run `member remove` for it with --may-return"
    });
    text
}

/// Remove this server from the cluster and stop it
///
/// The server keeps its data, and cannot rejoin unless you pass --may-return. If it is the leader, another member takes
/// over first. If the cluster has no quorum or would lose it, the command changes nothing and exits 4.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate member leave
  quorate member leave --dry-run
  quorate member leave --yes --may-return")]
pub(super) struct LeaveArgs {
    #[command(flatten)]
    options: RemovalOptions,
}

/// Runs `quorate member leave`, which removes this server's own member.
pub(super) fn leave(target: &ControlTarget, args: &LeaveArgs) -> Result<AppExitCode, AppError> {
    remove(target, endpoints::LEAVE, None, &args.options)
}

/// Remove a member from the cluster, unless the cluster would lose its quorum
///
/// A snapshot is saved first. The removed server stops and keeps its data. It cannot rejoin unless you pass
/// --may-return. To let a server rejoin after it has been removed, run the command again with --may-return. If the
/// cluster has no quorum or would lose it, the command changes nothing and exits 4.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate member remove node3
  quorate member remove 8e9e05c52164694d --yes
  quorate member remove node3 --may-return")]
pub(super) struct RemoveArgs {
    /// Node name, member name or member ID, as in `quorate member list`
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    options: RemovalOptions,
}

/// Runs `quorate member remove`.
pub(super) fn remove_named(target: &ControlTarget, args: &RemoveArgs) -> Result<AppExitCode, AppError> {
    remove(target, endpoints::REMOVE_MEMBER, Some(&args.node), &args.options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_arithmetic_is_a_table() {
        let size = |voters, quorum, failures_tolerated| QuorumSummary {
            members: voters,
            voters,
            reachable: voters,
            quorum,
            failures_tolerated,
            has_quorum: true,
        };
        let removed = RemoveMemberResponse {
            is_stopped: false,
            node: "node3".into(),
            id: "ab".into(),
            name: "node3-0123abcd".into(),
            is_self: false,
            now: Some(size(3, 2, 1)),
            after: Some(size(2, 2, 0)),
            may_return: false,
            snapshot: None,
            new_leader: None,
            done: true,
        };
        assert_eq!(
            render_quorum_table(&removed),
            "               MEMBERS  VOTERS  REACHABLE  QUORUM  CAN LOSE\n\
             now                  3       3          3       2         1\n\
             without node3        2       2          2       2         0\n"
        );
        assert_eq!(
            describe_outcome(&removed),
            "node3 (ab) was removed; its server will stop if it is running\n\
             it cannot rejoin unless you run `member remove` for it with --may-return"
        );
    }
}
