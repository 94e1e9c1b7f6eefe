//! Arranges the command definitions for the help, the manual pages and shell completion.
//!
//! Many commands inherit options that have no effect on them, or that they reject. [`arrange`] hides those options. It
//! never changes what a command accepts, so existing scripts keep working.

use clap::{Arg, ArgAction, Command};
use quorate_config::options::{self, OptionScope};

use crate::cli::help_topics::{DATASTORE_TOPIC, ETCD_TOPIC, S3_HEADING, SERVER_TOPICS, group_options, with_long_help};
use crate::cli::key_options::KEYS_HEADING;

/// The subcommands of `etcd-snapshot` that can be sent to a remote server.
const REMOTE_SNAPSHOT_COMMANDS: [&str; 6] = ["save", "ls", "delete", "prune", "hold", "release"];

/// Builds `command`, with its options grouped by topic, and hidden wherever they do not apply.
///
/// This builds every subcommand, so it is too slow to call for a valid command line. Do not call `mut_arg` on the
/// result, because that would invalidate clap's index of the options. `mut_args` is safe.
pub(super) fn arrange(command: Command) -> Command {
    let mut command = command.mut_subcommands(|subcommand| match subcommand.get_name() {
        "server" => group_options(subcommand, SERVER_TOPICS),
        "datastore" => subcommand.mut_subcommands(|migrate| group_options(migrate, &[DATASTORE_TOPIC, ETCD_TOPIC])),
        _ => subcommand,
    });
    // Building gives each subcommand its own copy of the global options, which can then be hidden separately.
    command.build();
    with_command_sections(hide_inapplicable(command, ""))
}

/// Shortens the `--help` of an arranged `command`, by listing the S3 options only for the server and for the commands
/// of RKE2 and RKE1. The manual pages and the completion still have every option.
pub(super) fn abridge(command: Command, path: &str) -> Command {
    const RKE2_COMMANDS: [&str; 4] = ["save", "ls", "delete", "prune"];

    let command = command.mut_subcommands(|subcommand| {
        let path = format!("{path} {}", subcommand.get_name());
        abridge(subcommand, path.trim_start())
    });

    let lists_all = match path.split_once(' ') {
        Some(("etcd-snapshot", name)) => RKE2_COMMANDS.contains(&name),
        Some((parent, _)) => parent == "etcd",
        None => ["server", "etcd-snapshot", "etcd"].contains(&path),
    };
    let is_s3 = |argument: &Arg| argument.get_help_heading() == Some(S3_HEADING);
    if lists_all || !command.get_arguments().any(|argument| is_s3(argument) && !argument.is_hide_set()) {
        return command;
    }

    let is_repair = ["undelete", "revert"].contains(&path);
    let shared = if is_repair { "S3 and encrypted backups" } else { "S3" };
    let after = command.get_after_help().map_or_default(|text| format!("{}\n\n", text.ansi()));
    let after = format!("{after}The options for {shared} are listed in `quorate etcd-snapshot --help`.");

    let command = command.mut_args(|argument| {
        let is_shared = is_s3(&argument) || (is_repair && argument.get_help_heading() == Some(KEYS_HEADING));
        let is_hidden = is_shared || argument.is_hide_set();
        argument.hide(is_hidden)
    });
    if !is_repair {
        return command.after_long_help(after);
    }

    // These commands are used in a hurry, so their whole help has the compact layout of `-h`.
    let about = command.get_long_about().cloned().unwrap_or_default();
    command.about(about).after_help(after).mut_args(|argument| match argument.get_action() {
        ArgAction::Help => argument.action(ArgAction::HelpShort).help("Print help"),
        _ => argument.hide_short_help(false),
    })
}

/// Lists the top-level commands in sections, which clap cannot do by itself.
fn with_command_sections(command: Command) -> Command {
    const RECOVERY: [&str; 5] = ["backup", "backups", "undelete", "revert", "restore"];
    const TOOLS: [&str; 2] = ["etcd-snapshot", "etcd"];
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let section = |heading: &str, has: &dyn Fn(&str) -> bool| {
        let shown = command.get_subcommands().filter(|verb| !verb.is_hide_set() && has(verb.get_name()));
        let line = |verb: &Command| {
            let about = verb.get_about().map_or_default(ToString::to_string);
            format!("  {literal}{:<15}{literal:#}  {about}\n", verb.get_name())
        };
        format!("{header}{heading}:{header:#}\n{}\n", shown.map(line).collect::<String>())
    };
    let sections = [
        section("Back up and recover", &|name| RECOVERY.contains(&name)),
        section("Run and maintain", &|name| !RECOVERY.contains(&name) && !TOOLS.contains(&name)),
        section("Snapshot tools, and the commands of RKE2 and RKE1", &|name| TOOLS.contains(&name)),
    ]
    .concat();
    let options = format!("{header}Global options:{header:#}\n{{options}}");
    command.help_template(format!("{{about}}\n\n{{usage-heading}} {{usage}}\n\n{sections}{options}{{after-help}}"))
}

/// Hides the options that do not apply to `command` and its subcommands. `path` is the command without `quorate`, such
/// as `etcd-snapshot save`.
fn hide_inapplicable(command: Command, path: &str) -> Command {
    command
        .mut_args(|argument| {
            let is_hidden = argument.is_hide_set() || !applies_to(path, &argument);
            // The manual pages describe an option that `-h` omits only if the option has a long help.
            let argument = if argument.is_hide_short_help_set() { with_long_help(argument) } else { argument };
            argument.hide(is_hidden)
        })
        .mut_subcommands(|subcommand| {
            let path = format!("{path} {}", subcommand.get_name());
            hide_inapplicable(subcommand, path.trim_start())
        })
}

/// Checks whether an option has any effect on the command at `path`.
fn applies_to(path: &str, argument: &Arg) -> bool {
    let id = argument.get_id().as_str();
    let scope = options::find(id).map(|spec| spec.scope);
    let saves_snapshots =
        matches!(path, "server" | "backup" | "etcd-snapshot" | "etcd-snapshot save" | "etcd" | "etcd snapshot-save");
    match id {
        // Only these two commands write a log.
        "debug" | "log-format" => matches!(path, "server" | "datastore migrate"),
        "wait" => path != "backup",
        "config" | "data-dir" => !matches!(path, "explain" | "version" | "completion" | "man"),
        _ if path == "datastore migrate" => {
            scope.is_none() || id.starts_with("datastore-") || matches!(id, "etcd-binary" | "etcd-version")
        }
        "dir" | "quiet" => path != "etcd-snapshot s3-check",
        "etcd-s3-only" => saves_snapshots,
        "etcd-s3-retention" => saves_snapshots || path == "etcd-snapshot prune",
        "etcd-s3-storage-class" => saves_snapshots || path == "etcd-snapshot s3-check",
        _ if scope == Some(OptionScope::Client) => {
            path.strip_prefix("etcd-snapshot ").is_none_or(|name| REMOTE_SNAPSHOT_COMMANDS.contains(&name))
        }
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Cli;

    fn find<'a>(root: &'a Command, path: &str) -> &'a Command {
        path.split(' ').fold(root, |command, name| command.find_subcommand(name).unwrap())
    }

    #[test]
    fn short_server_help_has_fewer_than_60_lines() {
        for width in [80, 100] {
            let root = arrange(Cli::command().term_width(width));
            let help = find(&root, "server").clone().render_help().to_string();
            assert!(help.lines().count() < 60, "{help}");
            for fact in ["--cluster-init", "--token-file", "--cluster-reset-restore-path", "quorate server --help"] {
                assert!(help.contains(fact), "{fact}: {help}");
            }
        }
    }

    #[test]
    fn shared_options_are_listed_once() {
        let help = |path: &str| {
            let line = format!("quorate {path} --help");
            abridge(arrange(Cli::command()), "").try_get_matches_from(line.split(' ')).unwrap_err().to_string()
        };
        let undelete = help("undelete");
        assert!(undelete.lines().count() <= 60 && undelete.contains("--accept-loss"), "{undelete}");
        for (path, is_listed) in
            [("etcd-snapshot", true), ("etcd-snapshot save", true), ("restore", false), ("etcd-snapshot hold", false)]
        {
            assert_eq!(help(path).contains("--s3-secret-key"), is_listed, "{path}");
            assert_eq!(help(path).contains("`quorate etcd-snapshot --help`"), !is_listed, "{path}");
        }
    }

    #[test]
    fn long_server_help_lists_the_topics_in_order() {
        let root = arrange(Cli::command());
        let help = find(&root, "server").clone().render_long_help().to_string();
        let positions: Vec<usize> = SERVER_TOPICS
            .iter()
            .map(|topic| help.find(&format!("\n{}:\n", topic.heading)).unwrap_or_else(|| panic!("{topic:?}: {help}")))
            .collect();
        assert!(positions.is_sorted(), "{help}");
    }

    #[test]
    fn options_are_hidden_only_where_they_do_not_apply() {
        let root = arrange(Cli::command());
        for (path, flag, is_shown) in [
            ("server", "log-format", true),
            ("server", "etcd-s3-only", true),
            ("datastore migrate", "to", true),
            ("datastore migrate", "force", true),
            ("datastore migrate", "data-dir", true),
            ("datastore migrate", "datastore-endpoint", true),
            ("datastore migrate", "dashboard-port", false),
            ("datastore migrate", "cluster-reset", false),
            ("doctor", "data-dir", true),
            ("doctor", "debug", false),
            ("version", "config", false),
            ("status", "etcd-server", true),
            ("etcd-snapshot hold", "etcd-server", true),
            ("etcd-snapshot hold", "s3-bucket", true),
            ("etcd-snapshot hold", "s3-retention", false),
            ("etcd-snapshot prune", "s3-retention", true),
            ("etcd-snapshot verify", "etcd-server", false),
            ("etcd-snapshot copy-back", "etcd-token", false),
            ("etcd snapshot-save", "s3-only", true),
            ("etcd snapshot-restore", "s3-only", false),
            ("explain", "markdown", false),
        ] {
            let argument = find(&root, path).get_arguments().find(|argument| argument.get_long() == Some(flag));
            assert_eq!(argument.map(|argument| !argument.is_hide_set()), Some(is_shown), "{path} --{flag}");
        }
    }

    #[test]
    fn hidden_options_are_still_accepted() {
        let root = arrange(Cli::command());
        for line in [
            "quorate datastore migrate --to=etcd --dashboard-port=9000 --node-name=n",
            "quorate doctor --debug --log-format=json",
            "quorate etcd-snapshot hold name --s3-retention=3",
            "quorate version --data-dir=/data",
        ] {
            assert!(root.clone().try_get_matches_from(line.split(' ')).is_ok(), "{line}");
        }
    }
}
