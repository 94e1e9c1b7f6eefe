//! Implements `quorate defrag`, which defragments one member, or every member in a rolling operation.

use quorate_api::client::ControlTarget;
use quorate_api::endpoints;
use quorate_api::maintenance::{DefragRequest, DefragResult};
use quorate_api::rolling::RollingAction;
use quorate_base::error::{AppError, AppExitCode};
use quorate_base::text::format_bytes;
use quorate_config::RawOptions;

use crate::cli::command_config::{CommandAccess, load_config, or_config_error};
use crate::cli::confirm::IgnoredYes;
use crate::cli::options::ClientOptions;
use crate::cli::output::OutputFormat;
use crate::cli::request::{call_server, target};
use crate::cli::{output, rolling};

/// Defragment the database
///
/// Rewrites the database file without its free pages. This takes a few seconds per gigabyte in use, and the member
/// serves no requests during that time. In a cluster, the member waits until all other members are serving and none of
/// them is being defragmented. A leader hands over leadership first.
///
/// With --all-nodes, the servers are defragmented one at a time, with the leader last. The operation stops at the first
/// failure. Interrupting this command does not stop the operation.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate defrag
  quorate defrag --wait -o json
  quorate defrag --all-nodes")]
pub(super) struct DefragArgs {
    #[command(flatten)]
    client: ClientOptions,
    /// Wait if a snapshot is being taken or another server is being defragmented
    #[arg(long)]
    wait: bool,
    /// Defragment every server in the cluster, one at a time
    #[arg(long)]
    all_nodes: bool,
    /// With --all-nodes, only check that all members are serving, and print the order
    #[arg(long, requires = "all_nodes")]
    dry_run: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    yes: IgnoredYes,
}

pub(super) fn run(given: &RawOptions, args: &DefragArgs) -> Result<AppExitCode, AppError> {
    let given = args.client.merged_over(given);
    let target = target(&load_config(&given, CommandAccess::Read)?)?;
    request_defrag(&target, args).map_err(|why| or_config_error(&given, why))
}

fn request_defrag(target: &ControlTarget, args: &DefragArgs) -> Result<AppExitCode, AppError> {
    if args.dry_run {
        return rolling::dry_run(target, RollingAction::Defrag, args.output);
    }
    if args.all_nodes {
        return rolling::run(target, RollingAction::Defrag, args.output).map(|_| AppExitCode::Done);
    }
    let request = DefragRequest { wait: args.wait };
    let done: DefragResult = call_server(target, endpoints::DEFRAGMENT, &request, "quorate status", |_, _, _| {})?;
    if !output::print_structured(&done, args.output)? {
        output::print_stdout(&format_summary(&done))?;
    }
    Ok(AppExitCode::Done)
}

/// Formats the result of a defragmentation as text.
pub(super) fn format_summary(done: &DefragResult) -> String {
    let DefragResult { before, after, took_ms, is_disarmed, .. } = done;
    let seconds = took_ms / 1000;
    let mut text = format!(
        "defragmented in {seconds}.{:03} s; the database went from {} to {}\n",
        took_ms % 1000,
        format_bytes(before.file),
        format_bytes(after.file)
    );
    if *is_disarmed {
        text.push_str("the NOSPACE alarm was disarmed; etcd accepts writes again\n");
    }
    text
}
