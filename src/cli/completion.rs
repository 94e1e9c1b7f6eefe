//! Implements shell completion. It prints the completion scripts, and supplies candidates from the clap definitions and
//! from the snapshots on this node.

use std::ffi::OsStr;
use std::time::Duration;

use clap::{Arg, Command};
use clap_complete::Shell;
use clap_complete::engine::{ArgValueCompleter, CompletionCandidate};
use clap_complete::env::{CompleteEnv, Shells};
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, AppExitCode};
use quorate_base::host::HostFacts;
use quorate_base::text::format_ago;
use quorate_base::{clock, job};
use quorate_config::RawOptions;
use quorate_config::options::CLUSTER_RESET_RESTORE_PATH;
use quorate_plan::snapshot_select::LATEST;
use quorate_snapshot::list;

use crate::cli::output;

/// The environment variable that the completion script sets to request candidates.
const COMPLETION_VARIABLE: &str = "_QUORATE_COMPLETE";
/// The maximum number of snapshot names that are offered.
const MAX_NAMES: usize = 200;
/// The snapshot directory may be on a dead file server, which must not hang the shell.
const LISTING_TIMEOUT: Duration = Duration::from_secs(5);

/// `quorate completion`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  source <(quorate completion bash)
  quorate completion zsh >\"${fpath[1]}/_quorate\"
  quorate completion fish >~/.config/fish/completions/quorate.fish")]
pub(super) struct CompletionArgs {
    /// Shell to print the script for
    #[arg(value_parser = clap::builder::EnumValueParser::<Shell>::new())]
    shell: Shell,
}

/// Prints the candidates and exits if a shell has requested completions. Otherwise it does nothing.
pub(super) fn complete_if_requested(command: fn() -> Command) {
    CompleteEnv::with_factory(move || with_snapshot_names(command())).var(COMPLETION_VARIABLE).complete();
}

/// Prints the completion script for the given shell.
pub(super) fn run(args: &CompletionArgs) -> Result<AppExitCode, AppError> {
    let mut script = Vec::new();
    if let Some(shell) = Shells::builtins().completer(&args.shell.to_string()) {
        shell
            .write_registration(COMPLETION_VARIABLE, "quorate", "quorate", "quorate", &mut script)
            .map_err(output::OutputError)?;
    }
    output::write_stdout(&script)?;
    Ok(AppExitCode::Done)
}

/// Adds completion of snapshot names to every argument that takes a snapshot.
fn with_snapshot_names(command: Command) -> Command {
    let is_snapshot = |arg: &Arg| {
        let words = arg.get_value_names().unwrap_or_default();
        arg.is_positional() && words.iter().any(|word| ["SNAPSHOT", "NAME", "A", "B"].contains(&word.as_str()))
    };
    let complete = || ArgValueCompleter::new(snapshot_name_candidates);
    let with_names = |arg: Arg| if is_snapshot(&arg) { arg.add(complete()) } else { arg };
    let with_restore_names =
        |arg: Arg| if arg.get_id() == CLUSTER_RESET_RESTORE_PATH.name { arg.add(complete()) } else { arg };
    // The command is already built, so `mut_arg` would invalidate clap's index of the options.
    command
        .mut_subcommand("etcd-snapshot", |verbs| verbs.mut_subcommands(|verb| verb.mut_args(with_names)))
        .mut_subcommand("server", |server| server.mut_args(with_restore_names))
}

/// Returns the candidates that start with `current`: `latest`, then the local snapshots, newest first. An unreadable
/// configuration or snapshot directory is not an error, and yields no snapshot names.
fn snapshot_name_candidates(current: &OsStr) -> Vec<CompletionCandidate> {
    let Some(current) = current.to_str() else { return Vec::new() };
    let given = quorate_config::service::with_environment(RawOptions::from_environment());
    let Some(config) = quorate_config::load_for_command(&given, &HostFacts::observe()).tentative else {
        return Vec::new();
    };
    let dir = config.snapshot.place(&DataDir::new(&config.data_dir));
    let mut listed = job::within(LISTING_TIMEOUT, move || list::list(&dir).ok()).flatten().unwrap_or_default();
    listed.reverse();
    let now = clock::unix_seconds(clock::now());
    let known = listed.into_iter().map(|listed| {
        let help = format!("{}, {}", listed.status.word(), format_ago(listed.created, now));
        (listed.name, help)
    });
    let latest = (LATEST.to_owned(), "the newest good snapshot".to_owned());
    std::iter::once(latest)
        .chain(known)
        .filter(|(name, _)| name.starts_with(current))
        .take(MAX_NAMES)
        .map(|(name, help)| CompletionCandidate::new(name).help(Some(help.into())))
        .collect()
}
