//! Implements `quorate member keep`.

use quorate_api::client::ControlTarget;
use quorate_api::endpoints;
use quorate_api::members::{KeepMembersRequest, KeepMembersResponse};
use quorate_base::environment;
use quorate_base::error::{AppError, AppExitCode};
use quorate_base::text::escape_control;

use crate::cli::confirm::confirm;
use crate::cli::output;
use crate::cli::output::OutputFormat;
use crate::cli::progress::ProgressDisplay;
use crate::cli::request::{call_server, query_server};

/// The servers that a Helm release had before a rollback, separated by commas. This is not a flag, because the chart
/// may run an older image, which would reject the flag.
const PREVIOUS_NODES_VARIABLE: &str = "QUORATE_PREVIOUS_NODES";

/// Remove every member except the named servers
///
/// A snapshot is saved first, and the members are removed one at a time. They cannot rejoin until they are named again.
/// A named server that is not a member joins when it is started, even if it was removed earlier. The command can be
/// repeated safely. If the cluster has no quorum or would lose it, the command changes nothing and exits 4.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate member keep node1 node2 node3
  quorate member keep node1 node2 node3 node4 node5 --yes")]
pub(super) struct KeepArgs {
    /// Node names of all servers that belong to the cluster, separated by spaces or commas
    #[arg(value_name = "NODE", required = true, value_delimiter = ',', value_parser = parse_node)]
    nodes: Vec<String>,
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

/// Rejects anything that cannot be a node name, because the member that it was meant to keep would be removed.
fn parse_node(text: &str) -> Result<String, &'static str> {
    let name = text.trim().to_ascii_lowercase();
    let is_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if is_name { Ok(name) } else { Err("must be a node name without a domain, as in `quorate member list`") }
}

pub(super) fn run(target: &ControlTarget, args: &KeepArgs) -> Result<AppExitCode, AppError> {
    let is_unchanged = environment::var(PREVIOUS_NODES_VARIABLE).is_some_and(|nodes| nodes == args.nodes.join(","));
    let request =
        KeepMembersRequest { nodes: args.nodes.clone(), confirmed: None, no_snapshot: args.no_snapshot, dry_run: true };
    let mut response: KeepMembersResponse = match query_server(target, endpoints::KEEP_MEMBERS, &request) {
        Err(error) if is_unchanged => {
            output::print_failure(&error);
            output::print_note(&format!(
                "the members were not checked, which is accepted because {PREVIOUS_NODES_VARIABLE} names the same servers\n"
            ));
            return Ok(AppExitCode::Done);
        }
        planned => planned?,
    };

    if !args.dry_run {
        if !response.removed.is_empty() {
            if args.output == OutputFormat::Table && !args.yes {
                output::print_note(&describe(&response));
            }
            confirm(
                &format!("Remove {} from the cluster?", output::plural(response.removed.len(), "member")),
                args.yes,
            )?;
        }

        let confirmed = Some(response.removed.iter().map(|member| member.id.clone()).collect());
        let request = KeepMembersRequest { confirmed, dry_run: false, ..request };
        let mut progress = ProgressDisplay::new("removing");
        response = call_server(target, endpoints::KEEP_MEMBERS, &request, "quorate member list", |what, done, all| {
            progress.set_step(what, done, all);
        })?;
    }

    if !output::print_structured(&response, args.output)? {
        output::print_result(&(describe(&response) + if args.dry_run { "nothing was changed\n" } else { "" }))?;
    }
    Ok(AppExitCode::Done)
}

fn describe(response: &KeepMembersResponse) -> String {
    let (removed, allowed, barred) = if response.done {
        ("was removed; its server will stop if it is running", "may now rejoin", "may no longer rejoin")
    } else {
        ("would be removed", "would be allowed to rejoin", "would no longer be allowed to rejoin")
    };
    let mut lines: Vec<String> = response.snapshot.iter().map(|name| format!("saved snapshot {name}")).collect();
    lines.extend(response.removed.iter().map(|member| format!("{} ({}) {removed}", member.node, member.id)));
    if response.removed.is_empty() {
        lines.push("there are no other members to remove".into());
    }
    lines.extend(response.allowed.iter().map(|node| format!("{node} was removed earlier, and {allowed}")));
    lines.extend(response.barred.iter().map(|node| format!("{node} was removed earlier, and {barred}")));
    let new = response.absent.iter().filter(|node| !response.allowed.contains(node));
    lines.extend(new.map(|node| format!("{node} is not a member; check the name, or start that server")));
    lines.iter().map(|line| output::fit_to_terminal(&escape_control(line)) + "\n").collect()
}
