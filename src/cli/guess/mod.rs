//! Works out which command the user meant when clap rejects a command line. Start at [`tips`].
//!
//! It first tries to correct the line itself, for example by replacing `--json` with `--output=json`. If that fails, it
//! looks the command up in `rules`. A suggestion repeats the user's flags, so that it acts on the same server, and is
//! offered only if it parses. This module never runs a command, and never repeats a value that may be a secret.

mod rules;
mod typed_line;

use std::ffi::OsString;
use std::path::Path;

use clap::Command;
use clap::error::{ContextKind, ContextValue};
use quorate_base::shell;
use rules::{Hint, RULES};
pub(super) use typed_line::HIDDEN;
use typed_line::{TypedFlag, TypedLine};

/// The flags with which users name a snapshot.
const NAME_FLAGS: [&str; 6] = ["name", "path", "snapshot", "from", "file", "restore"];

/// A command that the user may have meant.
#[derive(Debug)]
pub(super) struct CommandTip {
    /// The text that introduces the command.
    pub(super) advice: &'static str,
    /// The command, quoted for a shell.
    pub(super) command: String,
    /// True if the user passed a flag that is missing from the command.
    pub(super) omits_flags: bool,
}

/// Returns the commands that the user may have meant by `argv`, which clap rejected with `error`. `root` must be built.
pub(super) fn tips(root: &Command, argv: &[OsString], error: &clap::Error) -> Vec<CommandTip> {
    let arguments: Option<Vec<&str>> = argv.iter().skip(1).map(|argument| argument.to_str()).collect();
    let Some(arguments) = arguments.filter(|arguments| !arguments.contains(&"--")) else { return Vec::new() };
    let rejected = rejected_argument(error).unwrap_or_default();
    let line = TypedLine::read(root, &arguments, rejected);
    if let Some(tip) = corrected(root, &line) {
        return vec![tip];
    }
    let Some((hints, rest)) = special_hints(&line).or_else(|| listed_hints(&line, rejected)) else { return Vec::new() };
    let name = typed_name(&line, rest);
    hints.iter().filter_map(|hint| filled_in(root, &line, hint, name)).collect()
}

/// Returns the flag, word or subcommand that clap did not recognise.
pub(super) fn rejected_argument(error: &clap::Error) -> Option<&str> {
    [ContextKind::InvalidArg, ContextKind::InvalidSubcommand].into_iter().find_map(|kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.as_str()),
        _ => None,
    })
}

/// Returns the user's own command, if it is valid once its synonyms are replaced and its flags are in the right place.
fn corrected(root: &Command, line: &TypedLine<'_>) -> Option<CommandTip> {
    if line.command.has_subcommands() && !line.words.is_empty() {
        return None;
    }
    // The arguments of etcdctl may include values and passwords.
    let hides_words = line.command.get_name() == "etcdctl" && !line.words.is_empty();
    let words = if hides_words { vec!["COMMAND".to_owned()] } else { line.words.clone() };
    let flags: Vec<&TypedFlag> = line.flags.iter().collect();
    let tip = assemble(root, line, "you probably meant", [line.path.clone(), words].concat(), &flags)?;
    (!tip.omits_flags).then_some(tip)
}

/// Returns the hints for mistaken restores that are recognised by their flags, with the words that may name a snapshot.
fn special_hints<'a>(line: &'a TypedLine<'_>) -> Option<(&'static [Hint], &'a [String])> {
    let hints = match line.path.join(" ").as_str() {
        "etcd-snapshot restore" if !line.has_flag("data-dir-out") => rules::RESTORE_WITHOUT_DIRECTORY,
        "restore" if line.flags.iter().any(is_name_flag) => rules::RESTORE,
        "server" if line.has_flag("restore") => rules::RESTORE,
        "server" if line.has_flag("cluster-reset") && !line.words.is_empty() => rules::RESET_WITH_SNAPSHOT,
        _ => return None,
    };
    Some((hints, line.words.as_slice()))
}

/// Returns the hints for the longest phrase that `line` starts with, and the words after that phrase.
fn listed_hints<'a>(line: &'a TypedLine<'_>, rejected: &str) -> Option<(&'static [Hint], &'a [String])> {
    if line.words.is_empty() && (rejected.starts_with('-') || !line.command.has_subcommands()) {
        return None;
    }
    // A phrase that only names a group, such as `member`, does not explain an unknown subcommand of that group.
    let shortest = usize::from(line.command.has_subcommands() && !line.words.is_empty());
    (shortest..=line.words.len()).rev().find_map(|count| {
        let (start, rest) = line.words.split_at(count);
        let phrase = [line.path.as_slice(), start].concat().join(" ");
        let rule = RULES.iter().find(|rule| rule.phrases.contains(&phrase.as_str()))?;
        Some((rule.hints, rest))
    })
}

/// Returns the name of the snapshot, key or member that the user typed, or a placeholder if there are several.
fn typed_name<'a>(line: &'a TypedLine<'_>, rest: &'a [String]) -> Option<&'a str> {
    let from_flags = line.flags.iter().filter(|flag| is_name_flag(flag)).filter_map(|flag| flag.value.as_ref());
    let mut names = rest.iter().chain(from_flags);
    let first = names.next()?;
    Some(if names.next().is_some() { "NAME" } else { first.as_str() })
}

fn is_name_flag(flag: &TypedFlag) -> bool {
    NAME_FLAGS.contains(&flag.name.as_str())
}

/// Completes a hint with the name and the flags that the user typed.
fn filled_in(root: &Command, line: &TypedLine<'_>, hint: &Hint, name: Option<&str>) -> Option<CommandTip> {
    if hint.is_verbatim {
        return Some(CommandTip {
            advice: hint.advice,
            command: quorate_base::error::for_this_host(hint.command),
            omits_flags: false,
        });
    }

    let mut words: Vec<String> = hint.command.split(' ').skip(1).filter_map(|word| with_name(word, name)).collect();

    // etcdctl's `snapshot save` takes a path. Only a snapshot without a server can be saved to any directory.
    let has_endpoints = line.has_flag("endpoints") || line.has_flag("endpoint");
    if let Some(path) = name.map(Path::new)
        && has_endpoints
        && hint.command.ends_with("save --name={}")
    {
        let dir = path.parent().and_then(Path::to_str).filter(|dir| !dir.is_empty()).unwrap_or(".");
        words.retain(|word| flag_name(word) != "--name");
        words.push(format!("--dir={dir}"));
        words.extend(with_name("--name={}", path.file_stem().and_then(|stem| stem.to_str())));
    }

    let uses_name = hint.command.contains('{');
    let flags: Vec<&TypedFlag> = line.flags.iter().filter(|flag| !(uses_name && is_name_flag(flag))).collect();
    assemble(root, line, hint.advice, words, &flags)
}

/// Replaces the placeholder in one word of a hint, as described at [`Hint::command`].
fn with_name(word: &str, name: Option<&str>) -> Option<String> {
    let Some((prefix, placeholder)) = word.split_once('{') else { return Some(word.to_owned()) };
    let is_plain = |name: &&str| name.chars().all(|c| c.is_ascii_alphanumeric() || "._:+-".contains(c));
    let name = match placeholder.trim_end_matches('}') {
        "" => name.filter(is_plain)?,
        default => name.unwrap_or(default),
    };
    Some(format!("{prefix}{name}"))
}

/// Builds a tip from the `words` of a command and the `flags` that it accepts. Returns `None` if it does not parse.
fn assemble(
    root: &Command,
    line: &TypedLine<'_>,
    advice: &'static str,
    words: Vec<String>,
    flags: &[&TypedFlag],
) -> Option<CommandTip> {
    let mut command = root;
    let mut argv = vec!["quorate".to_owned()];
    let mut words = words.into_iter().peekable();
    while let Some(subcommand) = words.peek().and_then(|word| command.find_subcommand(word)) {
        command = subcommand;
        argv.extend(words.next());
    }

    let repeated: Vec<String> = flags.iter().filter_map(|flag| flag.spelled_for(command)).collect();
    if line.requests_help {
        argv.push("--help".to_owned());
    } else {
        // The user's flags come first, because `quorate etcdctl` passes on everything after its first word.
        argv.extend(repeated.iter().cloned());
        argv.extend(words.filter(|word| repeated.iter().all(|flag| flag_name(flag) != flag_name(word))));
    }

    let is_valid = root.clone().try_get_matches_from(&argv).err().is_none_or(|error| !error.use_stderr());
    let quoted: Vec<String> = argv.iter().map(String::as_str).map(quote_argument).collect();
    is_valid.then(|| CommandTip { advice, command: quoted.join(" "), omits_flags: repeated.len() < flags.len() })
}

/// Returns `--name` for `--name=value`.
fn flag_name(argument: &str) -> &str {
    argument.split_once('=').map_or(argument, |(name, _)| name)
}

/// Quotes an argument for a shell. For a flag, only the value is quoted.
fn quote_argument(argument: &str) -> String {
    if !argument.starts_with("--") {
        return shell::quote(argument);
    }

    match argument.split_once('=') {
        Some((_, HIDDEN)) => argument.to_owned(),
        Some((flag, value)) => format!("{flag}={}", shell::quote(value)),
        None => shell::quote(argument),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::{Cli, help};

    const RESTORE: &str = "quorate restore latest";
    const OTHER_ETCD: &str = "quorate etcd-snapshot restore latest --data-dir-out=NEW-DIR";

    /// Returns the tips for `line`, which must be invalid. `~` stands for a space inside an argument.
    fn tips_for(root: &Command, line: &str) -> Vec<CommandTip> {
        let words = std::iter::once("quorate").chain(line.split(' '));
        let argv: Vec<OsString> = words.map(|word| OsString::from(word.replace('~', " "))).collect();
        let Err(error) = root.clone().try_get_matches_from(&argv) else { panic!("`{line}` is valid") };
        tips(root, &argv, &error)
    }

    fn assert_suggestions(cases: &[(&str, &[&str])]) {
        let root = help::arrange(Cli::command());
        for (line, expected) in cases {
            let commands: Vec<String> = tips_for(&root, line).into_iter().map(|tip| tip.command).collect();
            assert_eq!(commands, *expected, "{line}");
        }
    }

    #[test]
    fn guessed_commands_lead_to_the_real_commands() {
        assert_suggestions(&[
            ("restore --name latest", &[RESTORE]),
            ("server --restore latest", &[RESTORE]),
            ("server --cluster-reset latest", &["quorate server --cluster-reset --cluster-reset-restore-path=latest"]),
            ("etcd snapshot-restore latest", &["quorate etcd snapshot-restore --name=latest"]),
            ("etcd-snapshot restore latest", &[RESTORE, OTHER_ETCD]),
            ("snapshot restore latest", &[RESTORE, OTHER_ETCD]),
            ("backup list", &["quorate backups"]),
            ("etcd-snapshot save mybackup", &["quorate etcd-snapshot save --name=mybackup"]),
            ("snapshot save /tmp/backup.db", &["quorate etcd-snapshot save"]),
            ("snapshots", &["quorate etcd-snapshot ls", "quorate etcd-snapshot save"]),
            ("snapshot status latest", &["quorate etcd-snapshot status latest"]),
            ("forget --keep-last 3", &["quorate etcd-snapshot prune --etcd-snapshot-retention=3 --dry-run"]),
            ("start", &["systemctl start quorate-server", "quorate server"]),
            ("logs -f", &["journalctl -u quorate-server -e"]),
            ("ui", &["quorate dashboard"]),
            ("cert check", &["quorate certificate check"]),
            ("certificate renew", &["quorate certificate check", "quorate certificate rotate --help"]),
            ("verify old", &["quorate etcd-snapshot verify old", "quorate etcd-snapshot verify --all"]),
            (
                "rollback",
                &[
                    "quorate undelete PREFIX --dry-run",
                    "quorate revert PREFIX --dry-run",
                    "quorate restore --undo --dry-run",
                ],
            ),
            ("get foo", &["quorate etcdctl get foo"]),
            (
                "member add node4",
                &["quorate server --server=https://HOST:9345 --token-file=FILE", "quorate token show"],
            ),
            ("maintenance on 30m", &["quorate maintenance on --for=30m"]),
            ("datastore migrate sqlite", &["quorate datastore migrate --to=sqlite --dry-run"]),
        ]);
    }

    #[test]
    fn flags_of_other_tools_are_translated() {
        assert_suggestions(&[
            (
                "etcd-snapshot save --endpoints https://a:2379 --cacert ca.crt /backup/etcd.db",
                &["quorate etcd-snapshot save --endpoints=https://a:2379 --cacert=ca.crt --dir=/backup --name=etcd"],
            ),
            ("status --json", &["quorate status --output=json"]),
            ("--json status", &["quorate status --output=json"]),
            ("member list -w json", &["quorate member list --output=json"]),
            ("status --server https://a:9345", &["quorate status --etcd-server=https://a:9345"]),
            ("status --endpoints=a:2379", &["quorate status --etcd-server=https://HOST:9345"]),
            ("server --dashboard true", &["quorate server --dashboard=true"]),
            ("--debug false status", &["quorate status --debug=false"]),
            ("etcd-snapshot save --snapshot-compress zip", &["quorate etcd-snapshot save --snapshot-compress=zip"]),
            ("-v", &["quorate --version"]),
        ]);
    }

    #[test]
    fn nothing_is_suggested_without_a_good_guess() {
        assert_suggestions(&[
            ("frobnicate", &[]),
            ("member frobnicate", &[]),
            ("member --frobnicate", &[]),
            ("member remove", &[]),
            ("server --json", &[]),
            ("server --dashboard maybe", &[]),
            ("doctor --server https://a:9345", &[]),
            ("etcd-snapshot verify --all --server https://a:9345", &[]),
            ("etcd-snapshot restore --data-dir-out new", &[]),
            // Suggesting the command without its misspelled flag would turn a preview into a deletion.
            ("etcd-snapshot prune --json --dryrun", &[]),
        ]);
    }

    #[test]
    fn suggestions_repeat_the_flags_and_quote_the_values() {
        assert_suggestions(&[
            ("get it's --data-dir /my~data", &[r"quorate etcdctl --data-dir='/my data' get 'it'\''s'"]),
            ("etcd snapshot-restore $(id) --dry-run", &["quorate etcd snapshot-restore --dry-run --name='$(id)'"]),
            ("etcd snapshot-restore --name two words", &["quorate etcd snapshot-restore --name=NAME"]),
            ("up -c other.yml", &["systemctl reload quorate-server", "quorate server --config=other.yml"]),
            ("server --restore old -c a.yaml", &["quorate restore --config=a.yaml old"]),
        ]);
        let root = help::arrange(Cli::command());
        let omits_flags: Vec<bool> =
            tips_for(&root, "snapshot restore latest --yes").iter().map(|tip| tip.omits_flags).collect();
        assert_eq!(omits_flags, [false, true]);
    }

    #[test]
    fn secrets_are_never_repeated() {
        let root = help::arrange(Cli::command());
        for line in [
            "server --token hunter2 --dashboard true",
            "server --datastore-endpoint=postgres://me:hunter2@db/q --dashboard true",
            "server --on-event notify~hunter2 --dashboard true",
            "status --server https://a:9345 --token hunter2",
            "status --server https://me:hunter2@a:9345",
            "snapshot restore --password hunter2",
            "snapshot restore --secret-key hunter2",
            "snapshot restore https://bucket/name?signature=hunter2",
            "snapshot restore K10abc::server:hunter2",
            "etcd-snapshot save --s3-secret-key= hunter2",
            "put key hunter2",
            "ctl put key hunter2",
            "get key --user root:hunter2",
            "user add root:hunter2",
            "join https://a:9345 hunter2",
            "token create hunter2",
        ] {
            let tips = tips_for(&root, line);
            assert!(!tips.is_empty() && tips.iter().all(|tip| !tip.command.contains("hunter2")), "{line}: {tips:?}");
        }
    }

    #[test]
    fn every_suggested_command_parses() {
        let root = help::arrange(Cli::command());
        let line = TypedLine::read(&root, &[], "");
        let special = [rules::RESET_WITH_SNAPSHOT, rules::RESTORE_WITHOUT_DIRECTORY];
        for hint in RULES.iter().map(|rule| rule.hints).chain(special).flatten() {
            if hint.command.starts_with("quorate ") {
                let checked = Hint { is_verbatim: false, ..*hint };
                assert!(filled_in(&root, &line, &checked, None).is_some(), "{}", hint.command);
            } else {
                let program = hint.command.split(' ').next().unwrap();
                assert!(hint.is_verbatim && shell::KNOWN_PROGRAMS.contains(&program), "{}", hint.command);
            }
        }
    }

    #[test]
    fn no_phrase_has_two_rules() {
        let mut seen = BTreeSet::new();
        for phrase in RULES.iter().flat_map(|rule| rule.phrases) {
            assert!(seen.insert(phrase), "{phrase}");
        }
    }
}
