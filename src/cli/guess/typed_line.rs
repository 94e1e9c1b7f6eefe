//! Splits a command line that clap has rejected into its command, flags and remaining words.
//!
//! Common synonyms of commands and flags are accepted. A value that may be a secret is replaced with [`HIDDEN`] before
//! it can reach a suggestion, and the value of an unknown flag is never treated as a word.

use clap::{Arg, Command};
use quorate_base::text::is_control;
use quorate_config::options;

/// The placeholder for a value that may be a secret. A shell rejects it as a failed redirection, so a pasted command
/// cannot use it as the real value.
pub(in crate::cli) const HIDDEN: &str = "<hidden>";

/// Other names for top-level commands, each with the real name.
const COMMAND_SYNONYMS: &[(&str, &str)] = &[
    ("snapshot", "etcd-snapshot"),
    ("snapshots", "etcd-snapshot"),
    ("etcd-snapshots", "etcd-snapshot"),
    ("cert", "certificate"),
    ("certs", "certificate"),
    ("certificates", "certificate"),
    ("members", "member"),
    ("node", "member"),
    ("nodes", "member"),
    ("tokens", "token"),
    ("defragment", "defrag"),
    ("ui", "dashboard"),
    ("web", "dashboard"),
    ("gui", "dashboard"),
    ("ctl", "etcdctl"),
    ("completions", "completion"),
];

/// The flags of other tools, each with the equivalent long flag.
const FLAG_SYNONYMS: &[(&str, &str)] = &[
    ("format", "output"),
    ("write-out", "output"),
    ("w", "output"),
    ("server", "etcd-server"),
    ("host", "etcd-server"),
    ("url", "etcd-server"),
    ("token", "etcd-token"),
    ("token-file", "etcd-token-file"),
    ("d", "data-dir"),
    ("v", "version"),
];

/// The IDs of arguments whose values may contain a secret, in addition to the options that are marked as secret.
const SENSITIVE_ARGUMENTS: &[&str] = &[
    "access_key",
    "secret_key",
    "initial_cluster_token",
    "etcd-arg",
    "on-event",
    "etcd-snapshot-on-failure",
    "client-certificates",
    "password",
];

/// A flag as the user typed it.
#[derive(Debug)]
pub(super) struct TypedFlag {
    /// The long or short name, without dashes.
    pub(super) name: String,
    pub(super) value: Option<String>,
}

impl TypedFlag {
    /// Parses `--name`, `--name=value`, `-n` or `-nvalue`, and masks a value that looks like a secret. `--json` and
    /// `--yaml` become `--output` with that value.
    fn parse(word: &str) -> Self {
        let (name, value) = if let Some(long) = word.strip_prefix("--") {
            long.split_once('=').map_or((long, None), |(name, value)| (name, Some(value)))
        } else {
            let short = word.trim_start_matches('-');
            let (name, rest) = short.split_at(short.chars().next().map_or(0, char::len_utf8));
            (name, (!rest.is_empty()).then_some(rest.trim_start_matches('=')))
        };
        match (name, value) {
            ("json" | "yaml", None) => Self { name: "output".to_owned(), value: Some(name.to_owned()) },
            _ => Self { name: name.to_owned(), value: value.map(masked) },
        }
    }

    /// Returns the long flag that this flag is a synonym of.
    fn synonym(&self) -> Option<String> {
        // The snapshot commands accept the S3 options without their prefix, but `quorate server` does not.
        if self.name.starts_with("s3") {
            return Some(format!("etcd-{}", self.name));
        }
        FLAG_SYNONYMS.iter().find(|(theirs, _)| *theirs == self.name).map(|(_, ours)| (*ours).to_owned())
    }

    /// Returns this flag as `command` spells it, with a secret value hidden. Returns `None` if `command` has no such
    /// flag, or if the flag lacks a required value or has an unexpected one. `--force` is never suggested.
    pub(super) fn spelled_for(&self, command: &Command) -> Option<String> {
        // In other tools, `--force` skips a prompt. Here it overrides checks that protect data.
        if self.name == "force" {
            return None;
        }
        // etcdctl's endpoints are client URLs, so their value would not work for `--etcd-server`.
        if matches!(self.name.as_str(), "endpoint" | "endpoints") {
            if find_flag(command, "endpoints").is_some() {
                return self.value.as_ref().map(|urls| format!("--endpoints={urls}"));
            }
            let remote = find_flag(command, "etcd-server").filter(|argument| !argument.is_hide_set());
            return remote.map(|_| "--etcd-server=https://HOST:9345".to_owned());
        }
        let argument = find_flag(command, &self.name)
            .or_else(|| find_flag(command, &self.synonym()?).filter(|argument| !argument.is_hide_set()))?;
        let long = argument.get_long()?;
        match &self.value {
            Some(_) if !argument.get_action().takes_values() => None,
            Some(_) if is_sensitive(argument) => Some(format!("--{long}={HIDDEN}")),
            Some(login) if long == "user" && login.contains(':') => Some(format!("--{long}={HIDDEN}")),
            Some(value) => Some(format!("--{long}={value}")),
            None if argument.get_num_args().is_some_and(|range| range.min_values() > 0) => None,
            None => Some(format!("--{long}")),
        }
    }
}

/// A command line that clap has rejected.
#[derive(Debug)]
pub(super) struct TypedLine<'a> {
    /// The innermost command that was recognised.
    pub(super) command: &'a Command,
    /// The real names of the recognised commands, such as `etcd-snapshot` and `save`.
    pub(super) path: Vec<String>,
    /// The words after the recognised commands, without flags and their values.
    pub(super) words: Vec<String>,
    pub(super) flags: Vec<TypedFlag>,
    pub(super) requests_help: bool,
}

impl<'a> TypedLine<'a> {
    /// Reads `arguments`, which exclude the program name. `root` must be built, and `rejected` is the argument that
    /// clap reported.
    pub(super) fn read(root: &'a Command, arguments: &[&str], rejected: &str) -> Self {
        let mut line =
            Self { command: root, path: Vec::new(), words: Vec::new(), flags: Vec::new(), requests_help: false };
        let mut rest = arguments.iter().copied().peekable();
        let mut follows_secret = false;

        while let Some(word) = rest.next() {
            if matches!(word, "-h" | "--help") || (word == "help" && line.command.has_subcommands()) {
                line.requests_help = true;
            } else if word.starts_with('-') {
                let mut flag = TypedFlag::parse(word);
                let argument = find_flag(line.command, &flag.name)
                    .or_else(|| find_flag_anywhere(root, flag.synonym().as_deref().unwrap_or(&flag.name)));
                if flag.value.is_none() {
                    flag.value = rest.next_if(|next| is_value_of(argument, next, rejected)).map(masked);
                }
                follows_secret = argument.is_some_and(is_sensitive);
                line.flags.push(flag);
            } else if let Some(subcommand) = line.subcommand(word) {
                line.command = subcommand;
                line.path.push(subcommand.get_name().to_owned());
                follows_secret = false;
            } else {
                // A word that follows a secret may be the rest of that secret, if it has a space and was not quoted.
                line.words.push(if follows_secret { HIDDEN.to_owned() } else { masked(word) });
            }
        }

        line
    }

    pub(super) fn has_flag(&self, name: &str) -> bool {
        self.flags.iter().any(|flag| flag.name == name)
    }

    /// Returns the subcommand that `word` names, if a subcommand can appear at this position.
    fn subcommand(&self, word: &str) -> Option<&'a Command> {
        if !self.words.is_empty() {
            return None;
        }

        let synonym = COMMAND_SYNONYMS.iter().find(|(theirs, _)| self.path.is_empty() && *theirs == word);
        let command: &'a Command = self.command;
        command.find_subcommand(synonym.map_or(word, |(_, ours)| *ours))
    }
}

/// Finds an option of `command` by its long name, its short name or an alias.
fn find_flag<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|argument| {
        argument.get_long() == Some(name)
            || argument.get_short().is_some_and(|short| name.chars().eq([short]))
            || argument.get_all_aliases().is_some_and(|aliases| aliases.contains(&name))
    })
}

/// Finds an option of `command` or of any of its subcommands.
fn find_flag_anywhere<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    find_flag(command, name)
        .or_else(|| command.get_subcommands().find_map(|subcommand| find_flag_anywhere(subcommand, name)))
}

/// Checks whether `word` was meant as the value of the flag before it. `argument` is `None` for an unknown flag.
///
/// A flag that requires `=` only takes a boolean or a compression format, and only if that word is `rejected`, the
/// argument that clap reported.
fn is_value_of(argument: Option<&Arg>, word: &str, rejected: &str) -> bool {
    let Some(argument) = argument else { return !word.starts_with('-') };
    if argument.is_require_equals_set() {
        let is_boolean = matches!(word, "true" | "false" | "yes" | "no" | "on" | "off" | "1" | "0");
        let is_format = argument.get_id().as_str().ends_with("compress") && matches!(word, "zstd" | "zip" | "none");
        return word == rejected && (is_boolean || is_format);
    }
    argument.get_action().takes_values() && (argument.is_allow_hyphen_values_set() || !word.starts_with('-'))
}

fn is_sensitive(argument: &Arg) -> bool {
    let id = argument.get_id().as_str();
    SENSITIVE_ARGUMENTS.contains(&id) || options::find(id).is_some_and(|spec| spec.secret)
}

/// Returns [`HIDDEN`] for a word that looks like a token, a URL with a password or a presigned URL, or that contains
/// control characters. Any other word is returned unchanged.
fn masked(word: &str) -> String {
    let is_unsafe = word.starts_with("K10")
        || quorate_base::secret::is_secret_instead_of_file("", word)
        || (word.contains(':') && word.contains(['@', '?']))
        || word.chars().any(is_control);
    if is_unsafe { HIDDEN.to_owned() } else { word.to_owned() }
}
