//! Parses the command line with clap, and adds stricter rules for empty values and suggestions.
//!
//! An empty value usually comes from an unset shell variable or a `$(…)` that printed nothing. It is a usage error
//! wherever ignoring it could select different data. That applies to names, paths, `data-dir`, `config`, the snapshot
//! to restore, the address of another server, and every option of a command that deletes or restores. Other
//! configuration options count as unset when they are empty, with a warning (see `RawOptions::set`). An empty string is
//! a valid value only if the argument's default is empty, or if the argument is passed to another program.
//!
//! clap's "did you mean" suggestions are filtered through `quorate_config::suggest`, which never suggests anything
//! destructive. The `guess` module adds the command that the user probably meant.

use std::ffi::{OsStr, OsString};

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, CommandFactory, FromArgMatches};
use quorate_base::error::{diagnostic, verbatim};
use quorate_base::secret;
use quorate_config::{kubernetes, options, suggest};

use crate::cli::guess::CommandTip;
use crate::cli::{guess, help};

/// The text between a tip and its command, which puts the command on its own line.
const COMMAND_INDENT: &str = "\n       ";

/// A usage error, with clap's message and tips, for JSON output.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct UsageError {
    message: String,
    next: String,
}

impl UsageError {
    /// Creates the error from the first paragraph of clap's output. The tips become the next step.
    pub(super) fn of(error: &clap::Error) -> Self {
        let text = error.to_string();
        let lines: Vec<&str> = text.lines().map(str::trim).take_while(|line| !line.is_empty()).collect();
        let message = lines.join(" ").trim_start_matches("error: ").to_owned();
        let mut tips: Vec<String> =
            [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg, ContextKind::SuggestedValue]
                .into_iter()
                .filter_map(|kind| error.get(kind))
                .map(|names| format!("check the spelling (similar: {names})"))
                .collect();
        if let Some(ContextValue::StyledStrs(suggested)) = error.get(ContextKind::Suggested) {
            tips.extend(suggested.iter().map(|tip| tip.to_string().replace(COMMAND_INDENT, " ")));
        }
        let next = if tips.is_empty() { "run the command again with --help".to_owned() } else { tips.join("; ") };
        Self { message, next }
    }
}

diagnostic! { UsageError {
    Self { next, .. } => Usage(verbatim(next)),
}}

/// Checks whether the command line requests JSON output. This also works if the command line is invalid, so that a
/// program that requested JSON can parse the usage error.
pub(super) fn requests_json(argv: &[OsString]) -> bool {
    let words = || argv.iter().map(|word| word.to_str().unwrap_or_default()).take_while(|word| *word != "--");
    let is_pair =
        words().zip(words().skip(1)).any(|(option, value)| matches!(option, "-o" | "--output") && value == "json");
    is_pair || words().any(|word| matches!(word, "-ojson" | "-o=json" | "--output=json"))
}

/// Parses `argv` into `T`, and rejects empty values, and secrets in place of file names.
///
/// # Errors
/// Returns clap's error if the command line is invalid, or if it requests the help or the version.
pub(super) fn parse<T: CommandFactory + FromArgMatches>(argv: &[OsString]) -> Result<T, clap::Error> {
    let mut command = T::command();
    let matches =
        command.try_get_matches_from_mut(argv).map_err(|error| without_passwords(with_guidance::<T>(error, argv)))?;
    let is_strict = selects_snapshots(&matches);
    reject_empty_values(&mut command, &matches, is_strict)?;
    reject_secrets(&command, &matches)?;
    T::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
}

/// Checks whether the command deletes, holds, releases or restores the snapshots that its options select.
fn selects_snapshots(matches: &ArgMatches) -> bool {
    const VERBS: [&str; 6] = ["delete", "prune", "hold", "release", "restore", "snapshot-restore"];
    matches.subcommand().is_some_and(|(name, matches)| VERBS.contains(&name) || selects_snapshots(matches))
}

/// Fails if an argument has an empty value that is not allowed. The subcommand is checked first, because global options
/// appear at both levels and the error should show the subcommand's usage.
fn reject_empty_values(command: &mut Command, matches: &ArgMatches, is_strict: bool) -> Result<(), clap::Error> {
    if let Some((name, matches)) = matches.subcommand()
        && let Some(command) = command.find_subcommand_mut(name)
    {
        reject_empty_values(command, matches, is_strict)?;
    }
    let empty = command.get_arguments().find(|argument| {
        let id = argument.get_id().as_str();
        // This check must come first, because `value_source` panics for an argument that the subcommand does not have.
        let Ok(Some(mut values)) = matches.try_get_raw(id) else { return false };
        !accepts_empty(argument, is_strict)
            && values.any(|value| is_empty(argument, value))
            && matches.value_source(id) == Some(ValueSource::CommandLine)
    });
    match empty.map(ToString::to_string) {
        Some(argument) => Err(no_value(command, argument)),
        None => Ok(()),
    }
}

/// Fails if a flag that expects a file was given what looks like the file's secret contents. Later errors would repeat
/// the value.
fn reject_secrets(command: &Command, matches: &ArgMatches) -> Result<(), clap::Error> {
    if let Some((name, matches)) = matches.subcommand()
        && let Some(command) = command.find_subcommand(name)
    {
        reject_secrets(command, matches)?;
    }

    for argument in command.get_arguments() {
        let takes_file = argument
            .get_value_names()
            .is_some_and(|names| names.iter().any(|name| ["FILE", "PATH"].contains(&name.as_str())));
        if !takes_file {
            continue;
        }

        let Some(long) = argument.get_long() else { continue };
        let Ok(Some(values)) = matches.try_get_raw(argument.get_id().as_str()) else { continue };
        if values.filter_map(OsStr::to_str).any(|value| secret::is_secret_instead_of_file(long, value)) {
            let message = format!("--{long} {}\n", secret::NOT_A_FILE_MESSAGE);
            return Err(clap::Error::raw(ErrorKind::InvalidValue, message));
        }
    }

    Ok(())
}

/// Checks whether a value is empty. White space counts as empty for an option, but not for a positional argument,
/// because a single space is a valid etcd key.
fn is_empty(argument: &Arg, value: &OsStr) -> bool {
    value.is_empty() || (!argument.is_positional() && value.to_str().is_some_and(|text| text.trim().is_empty()))
}

fn accepts_empty(argument: &Arg, is_strict: bool) -> bool {
    let is_unset = || options::find(argument.get_id().as_str()).is_some_and(options::may_be_empty);
    argument.is_trailing_var_arg_set()
        || argument.get_default_values().iter().any(|value| value.is_empty())
        || (!is_strict && is_unset())
}

fn no_value(command: &mut Command, argument: String) -> clap::Error {
    let usage = command.render_usage();
    let mut error = clap::Error::new(ErrorKind::InvalidValue).with_cmd(command);
    error.insert(ContextKind::InvalidArg, ContextValue::String(argument));
    error.insert(ContextKind::InvalidValue, ContextValue::String(String::new()));
    let tip = "the value is empty; check for an unset shell variable, or a $(command) that printed nothing";
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(tip)]));
    error.insert(ContextKind::Usage, ContextValue::StyledStr(usage));
    error
}

/// Replaces clap's help with the arranged help, or adds tips to its usage error.
fn with_guidance<T: CommandFactory>(mut error: clap::Error, argv: &[OsString]) -> clap::Error {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            let arranged = help::arrange(T::command());
            let shown = if argv.iter().any(|word| word == "-h") { arranged } else { help::abridge(arranged, "") };
            return shown.try_get_matches_from(argv).err().unwrap_or(error);
        }
        ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand | ErrorKind::MissingRequiredArgument => {}
        _ => return error,
    }

    let rejected = guess::rejected_argument(&error).map_or_default(plain);
    remove_unfair_suggestions(&mut error, &rejected);

    let is_long_flag = error.kind() == ErrorKind::UnknownArgument
        && guess::rejected_argument(&error).is_some_and(|argument| argument.starts_with("--"));
    if is_long_flag && let Some(tip) = of_etcdctl(&rejected) {
        error.remove(ContextKind::SuggestedArg);
        error.remove(ContextKind::Usage);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(tip)]));
        return error;
    }

    // A misspelled flag is a better explanation than any guess.
    let is_misspelled = error.get(ContextKind::SuggestedArg).is_some();
    let guessed = if is_misspelled { Vec::new() } else { guess::tips(&help::arrange(T::command()), argv, &error) };
    if !guessed.is_empty() {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::Usage);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(guessed.iter().map(format_tip).collect()));
    } else if is_long_flag && let Some(tip) = of_kubernetes(&rejected) {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(tip)]));
    }

    error
}

/// Hides a rejected argument that may be a connection string with a password, because clap would repeat it.
fn without_passwords(mut error: clap::Error) -> clap::Error {
    let may_have_password = |text: &str| text.contains("://") && text.contains(['@', '?']);
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidValue, ContextKind::InvalidSubcommand] {
        if matches!(error.get(kind), Some(ContextValue::String(text)) if may_have_password(text)) {
            error.insert(kind, ContextValue::String(guess::HIDDEN.to_owned()));
        }
    }
    error
}

/// Removes clap's suggestions for `rejected` if they are misleading or destructive.
fn remove_unfair_suggestions(error: &mut clap::Error, rejected: &str) {
    for kind in [ContextKind::SuggestedArg, ContextKind::SuggestedSubcommand] {
        let names = match error.remove(kind) {
            Some(ContextValue::String(name)) => vec![name],
            Some(ContextValue::Strings(names)) => names,
            _ => continue,
        };
        let fair: Vec<String> = names.into_iter().filter(|name| suggest::is_fair(rejected, &plain(name))).collect();
        if !fair.is_empty() {
            error.insert(kind, ContextValue::Strings(fair));
        } else if kind == ContextKind::SuggestedArg {
            // clap also puts the flag that it suggested into the usage line.
            error.remove(ContextKind::Usage);
        }
    }
}

fn format_tip(tip: &CommandTip) -> StyledStr {
    let note = if tip.omits_flags { " (some of your options are omitted)" } else { "" };
    StyledStr::from(format!("{}{note}:{COMMAND_INDENT}{}", tip.advice, tip.command))
}

/// Returns a tip for a connection flag that exists in etcdctl, but not in quorate.
fn of_etcdctl(flag: &str) -> Option<&'static str> {
    Some(match flag {
        "dial-timeout" | "command-timeout" | "keepalive-time" | "keepalive-timeout" => {
            "remove this etcdctl flag. quorate has its own timeouts, and `etcd-snapshot-timeout` limits a snapshot"
        }
        "insecure-skip-tls-verify" => {
            "quorate always verifies etcd's certificate. Pass its CA, or the certificate itself, with `--cacert`"
        }
        "insecure-transport" => "remove this etcdctl flag, and begin each endpoint with https:// or http://",
        "discovery-srv" | "discovery-srv-name" | "insecure-discovery" => "list the members with `--endpoints` instead",
        _ => return None,
    })
}

/// Returns a tip for a flag that exists in k3s or RKE2, but not in quorate.
fn of_kubernetes(flag: &str) -> Option<String> {
    if kubernetes::is_of_datastore(flag) {
        let tip = "to use an SQL datastore, start the server with `--datastore-endpoint`; for TLS, add \
                   `--datastore-cafile`, `--datastore-certfile` and `--datastore-keyfile`";
        return Some(tip.to_owned());
    }
    let instead = kubernetes::counterpart(flag).map(|ours| format!("use `--{ours}` instead"));
    instead.or_else(|| kubernetes::is_key(flag).then(|| format!("`--{flag}` is for Kubernetes, so remove it")))
}

/// Returns the bare name of a flag, for example `data-dir` for `--data-dir <PATH>`.
fn plain(flag: &str) -> String {
    let name = flag.trim_start_matches('-');
    name.split([' ', '=']).next().unwrap_or(name).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;

    /// Collects `command` and all its subcommands into `found`, each with its path.
    fn commands(command: &Command, path: &[String], found: &mut Vec<(Vec<String>, Command)>) {
        found.push((path.to_vec(), command.clone()));
        for sub in command.get_subcommands().filter(|sub| sub.get_name() != "help") {
            commands(sub, &[path, &[sub.get_name().to_owned()]].concat(), found);
        }
    }

    fn kind_of(argv: &[String]) -> Option<ErrorKind> {
        parse::<Cli>(&argv.iter().map(OsString::from).collect::<Vec<_>>()).err().map(|error| error.kind())
    }

    #[test]
    fn an_empty_value_is_refused_wherever_it_could_select_other_data() {
        let mut command = Cli::command();
        command.build();
        let mut all = Vec::new();
        commands(&command, &["quorate".to_owned()], &mut all);
        let (mut refused, mut not_set) = (0, 0);
        for (path, command) in all.iter().filter(|(_, command)| !command.has_subcommands()) {
            let sample = |argument: &Arg| {
                let free = if argument.get_id() == "timeline" { "5f2c9a0e41b7d3c8-1" } else { "1" };
                argument.get_possible_values().first().map_or(free.to_owned(), |value| value.get_name().to_owned())
            };
            let takes_value = |argument: &&Arg| argument.get_action().takes_values() && argument.get_id() != "help";
            // Some subcommands require a name or a target unless another option is given.
            let target = match command.get_name() {
                "migrate" => "to",
                "undelete" | "revert" => "prefix",
                _ => "name",
            };
            let is_needed = |argument: &&Arg| {
                argument.is_required_set()
                    || ["names", "name", "snapshot", "data_dir_out", target].contains(&argument.get_id().as_str())
                    || (command.get_name() == "revert" && argument.get_id() == "to")
            };
            let selects = ["delete", "prune", "hold", "release", "restore", "snapshot-restore"]
                .contains(&path.last().map_or("", String::as_str));
            for empty in command.get_arguments().filter(takes_value).filter(|argument| !accepts_empty(argument, true)) {
                let mut argv = path.clone();
                let excludes = |one: &Arg, other: &Arg| command.get_arg_conflicts_with(one).contains(&other);
                let fits = |argument: &&Arg| !excludes(empty, argument) && !excludes(argument, empty);
                for argument in command.get_arguments().filter(takes_value).filter(fits) {
                    let is_it = argument.get_id() == empty.get_id();
                    let is_required_by_it =
                        path.len() == 2 && empty.get_id() == "initial_cluster" && argument.get_id() == "members_out";
                    let value = if is_it { String::new() } else { sample(argument) };
                    match argument.get_long() {
                        Some(long) if is_it || is_needed(&argument) || is_required_by_it => {
                            argv.push(format!("--{long}={value}"));
                        }
                        None if is_it || is_needed(&argument) => argv.push(value),
                        _ => {}
                    }
                }
                let kind = kind_of(&argv);
                if !selects && options::find(empty.get_id().as_str()).is_some_and(options::may_be_empty) {
                    assert_eq!(kind, None, "{argv:?}");
                    not_set += 1;
                } else {
                    let is_refused = matches!(kind, Some(ErrorKind::InvalidValue | ErrorKind::ValueValidation));
                    assert!(is_refused, "{argv:?} is {kind:?}");
                    refused += 1;
                }
            }
        }
        assert!(refused > 150 && not_set > 200, "{refused} {not_set}");
    }

    #[test]
    fn what_may_be_empty_stays_so() {
        for (line, expected) in [
            ("quorate|etcd-snapshot|ls|file|", None),
            ("quorate|etcd-snapshot|get|file| ", None),
            ("quorate|etcdctl|put|key|", None),
            ("quorate|status|--debug=", None),
            ("quorate|server|--tls-san=|--node-external-ip=|--token=|--server=|--etcd-s3-bucket= ", None),
            ("quorate|server|--data-dir=", Some(ErrorKind::InvalidValue)),
            ("quorate|server|--cluster-reset-restore-path= ", Some(ErrorKind::InvalidValue)),
            ("quorate|status|--etcd-server=", Some(ErrorKind::InvalidValue)),
            ("quorate|status|--debug", None),
            ("quorate|--config=|status", Some(ErrorKind::InvalidValue)),
            ("quorate|etcd-snapshot|--s3-bucket=|ls", None),
            ("quorate|etcd-snapshot|--s3-bucket=|prune", Some(ErrorKind::InvalidValue)),
            ("quorate|etcd-snapshot|save|--name=", Some(ErrorKind::InvalidValue)),
            ("quorate|etcd-snapshot|--dir=|ls", Some(ErrorKind::InvalidValue)),
            ("quorate|etcd-snapshot|delete|a|", Some(ErrorKind::InvalidValue)),
        ] {
            let argv: Vec<String> = line.split('|').map(str::to_owned).collect();
            assert_eq!(kind_of(&argv), expected, "{line}");
        }
    }

    #[test]
    fn the_command_line_suggests_nothing_that_destroys() {
        for (line, expected, never) in [
            ("quorate|server|--cluster-int", Some("'--cluster-init'"), "reset"),
            ("quorate|server|--cluster-domain=x", Some("is for Kubernetes"), "reset"),
            ("quorate|server|--cluster", Some("'--cluster-init'"), "reset"),
            ("quorate|server|--new", None, "new-cluster"),
            ("quorate|server|--new-node", None, "new-cluster"),
            ("quorate|server|--undo", None, "undo-reset"),
            (
                "quorate|server|--etcd-s3-insecure-skip-verify",
                Some("`--etcd-s3-skip-ssl-verify`"),
                "'--etcd-s3-insecure'",
            ),
            ("quorate|server|--etcd-s3-insecur", Some("'--etcd-s3-insecure'"), "instead"),
            ("quorate|server|--cluster-rest", Some("'--cluster-reset'"), "restore-path"),
            ("quorate|server|--data-dri=x", Some("'--data-dir'"), "reset"),
            ("quorate|etcd-snapshot|purge", None, "'prune'"),
            ("quorate|etcd-snapshot|dele", None, "'delete'"),
            ("quorate|etcd-snapshot|prun", Some("'prune'"), "delete"),
            ("quorate|space|--freeze", None, "'--free'"),
            ("quorate|stats", Some("'status'"), "instead"),
            ("quorate|up|--config|cluster.yml", Some("systemctl reload quorate-server"), "reset"),
            ("quorate|--config|cluster.yml|up", Some("quorate server --config=cluster.yml"), "reset"),
            ("quorate|member|add|node4", Some("quorate server --server="), "add-check"),
            ("quorate|server|--storage-endpoint=x", Some("`--datastore-endpoint`"), "Kubernetes"),
        ] {
            let argv: Vec<OsString> = line.split('|').map(OsString::from).collect();
            let error = parse::<Cli>(&argv).unwrap_err().to_string();
            let tips: String = error.split("\n\n").filter(|paragraph| paragraph.contains("tip:")).collect();
            match expected {
                Some(expected) => assert!(tips.contains(expected), "{line}: {error}"),
                None => assert_eq!(tips, "", "{line}"),
            }
            assert!(!tips.contains(never), "{line}: {tips}");
            assert!(expected.is_some() || !error.contains(never), "{line}: {error}");
        }
    }

    #[test]
    fn json_errors_have_the_tips_as_their_next_step() {
        for (line, in_message, in_next) in [
            ("quorate rollback", "'rollback'", ": quorate restore --undo --dry-run"),
            ("quorate stats", "'stats'", "status"),
            ("quorate member remove", "<NODE>", "--help"),
        ] {
            let argv: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let UsageError { message, next } = UsageError::of(&parse::<Cli>(&argv).unwrap_err());
            assert!(message.contains(in_message) && next.contains(in_next), "{line}: {message}, {next}");
        }
    }
}
