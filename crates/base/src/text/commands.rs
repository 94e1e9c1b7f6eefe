//! Finds the shell commands in a message.
//!
//! This is the only place that decides where a command begins and ends. It is used to add this process's flags to
//! commands, to wrap text without breaking a command, and to put commands on their own lines in the terminal and the
//! dashboard. A command that is not recognised is treated as ordinary text.

use std::ops::Range;

use super::capitalize;
use crate::shell::KNOWN_PROGRAMS;

/// The commands that have subcommands, such as `member` in `quorate member list`.
pub const COMMAND_GROUPS: [&str; 8] =
    ["etcd-snapshot", "etcd", "member", "token", "certificate", "datastore", "maintenance", "backups"];
/// The commands that have no subcommands and that read a server's data or configuration.
pub const STANDALONE_COMMANDS: [&str; 15] = [
    "adopt",
    "backup",
    "restore",
    "revert",
    "undelete",
    "server",
    "space",
    "defrag",
    "status",
    "dashboard",
    "rolling-restart",
    "upgrade-check",
    "doctor",
    "etcdctl",
    "env",
];

/// Words that continue the sentence after a command, as in "quorate status there".
const PROSE_WORDS: [&str; 26] = [
    "there", "here", "on", "shows", "prints", "lists", "takes", "tries", "checks", "says", "does", "and", "or", "if",
    "when", "once", "to", "first", "again", "then", "with", "for", "in", "is", "has", "from",
];

/// The characters that end a clause.
const PUNCTUATION: [char; 5] = ['.', ',', ';', ':', ')'];

/// The name of a command in a text, such as `systemctl` or `quorate member list`, without the arguments.
#[derive(Debug)]
pub(crate) struct CommandName {
    pub(crate) range: Range<usize>,
    /// Whether the command accepts the flags that select a server, such as `--data-dir`.
    pub(crate) takes_server_flags: bool,
}

/// Returns the name of every command in `text`, including each command in a chain such as `a && b`.
pub(crate) fn command_names(text: &str) -> impl Iterator<Item = CommandName> + '_ {
    let separators = text.match_indices(|c: char| !c.is_alphanumeric() && !"-/.".contains(c));
    let word_starts = std::iter::once(0).chain(separators.map(|(at, separator)| at + separator.len()));
    word_starts.filter_map(|start| command_name_at(text, start))
}

fn command_name_at(text: &str, start: usize) -> Option<CommandName> {
    let (before, from_word) = text.split_at(start);
    let program = KNOWN_PROGRAMS.iter().find(|program| **program == first_word(from_word))?;
    let after = &from_word[program.len()..];
    let name = |length: usize, takes_server_flags| CommandName { range: start..start + length, takes_server_flags };
    if *program == "quorate" {
        let verb = subcommand(after.strip_prefix(' ')?)?;
        return Some(name("quorate ".len() + verb.len(), verb != "explain"));
    }
    let introduction = before.trim_end();
    let is_command = match *program {
        "systemctl" | "journalctl" => true,
        // "mount" is also an English verb, so require a flag or a path after it.
        "mount" => after.strip_prefix(' ').is_some_and(|argument| argument.starts_with(['-', '/', '\''])),
        _ => introduction.is_empty() || introduction.ends_with([':', '(', '`']),
    };
    // An address such as `ip.example.com:9345` or a setting such as `ip=1` only begins with a program's name.
    let rest = after.trim_start_matches(PUNCTUATION).trim_start_matches('`');
    let is_whole_word = after.starts_with('`') || rest.is_empty() || rest.starts_with(char::is_whitespace);
    (is_command && is_whole_word).then(|| name(program.len(), false))
}

/// Returns the `VERB` or `GROUP VERB` at the start of `text`, which follows the word `quorate`.
fn subcommand(text: &str) -> Option<&str> {
    let verb = first_word(text);
    let after = &text[verb.len()..];
    // This group is also a command by itself.
    if verb == "backups" && !after.starts_with(" abandon") {
        return Some(verb);
    }
    if COMMAND_GROUPS.contains(&verb) {
        let second = first_word(after.strip_prefix(' ')?);
        return (!second.is_empty()).then(|| &text[..verb.len() + 1 + second.len()]);
    }
    // In prose such as `the quorate server on …`, the words are not a command.
    let is_prose = verb == "server" && !after.starts_with(" --");
    ((STANDALONE_COMMANDS.contains(&verb) || verb == "explain") && !is_prose).then_some(verb)
}

fn first_word(text: &str) -> &str {
    text.split(|c: char| !(c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-')).next().unwrap_or_default()
}

/// Returns the position of every command line in `text`, with its arguments. A chain such as `a && b` is one command
/// line.
#[must_use]
pub fn find_commands(text: &str) -> Vec<Range<usize>> {
    let mut found: Vec<Range<usize>> = Vec::new();
    for CommandName { range, .. } in command_names(text) {
        if found.last().is_none_or(|last| last.end <= range.start) {
            found.push(range.start..range.end + arguments_length(&text[range.end..]));
        }
    }
    found
}

/// Returns the length of the arguments at the start of `text`. They end at punctuation or at a word of prose.
fn arguments_length(text: &str) -> usize {
    let mut is_quoted = false;
    let mut is_escaped = false;
    for (at, c) in text.char_indices() {
        let before = &text[..at];
        let after = &text[at + c.len_utf8()..];
        match c {
            _ if is_escaped => is_escaped = false,
            '\'' if is_quoted => is_quoted = false,
            _ if is_quoted => {}
            // After a letter, this is an apostrophe.
            '\'' => is_quoted = !before.is_empty() && !before.ends_with(char::is_alphanumeric),
            '\\' => is_escaped = true,
            ')' | '`' | '\n' => return at,
            '.' | ',' | ';' | ':' if after.is_empty() || after.starts_with(char::is_whitespace) => return at,
            ' ' if begins_prose(before, after) => return at,
            _ => {}
        }
    }
    text.len()
}

/// Checks whether `rest` continues the sentence, and so ends the `arguments` that have been read so far.
fn begins_prose(arguments: &str, rest: &str) -> bool {
    let word = rest.split(|c: char| c.is_whitespace() || PUNCTUATION.contains(&c)).next().unwrap_or_default();
    // In a chain, the word after `quorate maintenance` is a subcommand, such as `on`.
    rest.starts_with('(') || (PROSE_WORDS.contains(&word) && !arguments.ends_with(" maintenance"))
}

/// Checks whether `text` has a command line that runs `subcommand` of quorate, with any arguments.
#[must_use]
pub fn suggests_subcommand(text: &str, subcommand: &str) -> bool {
    find_commands(text).into_iter().any(|line| text[line].split(' ').take(2).eq(["quorate", subcommand]))
}

/// A piece of a next step, which is the advice that accompanies an error or a problem.
#[derive(Debug, PartialEq, Eq)]
pub enum NextStepPart {
    Text(String),
    /// A command in the middle of a sentence.
    Inline(String),
    /// A command that ends its sentence or clause, and so can be shown on its own line.
    Command(String),
}

/// Splits a next step into its text and its commands. The punctuation after a [`NextStepPart::Command`] is removed, and
/// the text that follows is capitalized.
#[must_use]
pub fn split_next_step(step: &str) -> Vec<NextStepPart> {
    let mut parts = Vec::new();
    let mut done = 0;
    let mut follows_command = false;

    let prose = |text: &str, follows_command: bool| {
        let text = text.trim_matches('`');
        if !follows_command {
            return text.to_owned();
        }
        let text = text.trim_start_matches(|c: char| c.is_whitespace() || PUNCTUATION.contains(&c));
        capitalize(text.trim_start_matches("and "))
    };

    for range in find_commands(step) {
        let before = prose(&step[done..range.start], follows_command);
        let after = step[range.end..].trim_start_matches('`');
        done = range.end;
        let command = step[range].to_owned();
        follows_command = after.is_empty() || after.starts_with(PUNCTUATION) || after.starts_with('\n');
        parts.extend(if follows_command {
            [NextStepPart::Text(introduction(&before, after.starts_with(')'))), NextStepPart::Command(command)]
        } else {
            [NextStepPart::Text(before), NextStepPart::Inline(command)]
        });
    }

    parts.push(NextStepPart::Text(prose(&step[done..], follows_command)));
    parts.retain(|part| !matches!(part, NextStepPart::Text(text) if text.is_empty()));
    parts
}

/// Returns the text to show above a command. If the command was in parentheses, the opening parenthesis is removed too.
fn introduction(before: &str, is_in_parentheses: bool) -> String {
    let split = if is_in_parentheses { before.trim_end().rsplit_once('(') } else { None };
    match split {
        Some((outside, "")) => format!("{}:", outside.trim_end()),
        Some((outside, inside)) => format!("{}. {}", outside.trim_end(), capitalize(inside)),
        None => before.trim_end().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subcommand_is_found_with_any_arguments() {
        assert!(suggests_subcommand("diagnose the problem: quorate doctor", "doctor"));
        assert!(suggests_subcommand("find the cause: quorate doctor --data-dir=/d. Then retry", "doctor"));
        assert!(!suggests_subcommand("check the state: quorate status --data-dir=/doctor", "doctor"));
    }

    /// Writes commands as `[command]` and inline commands as `<command>`.
    fn marked(step: &str) -> String {
        let mark = |part| match part {
            NextStepPart::Text(text) => text,
            NextStepPart::Inline(text) => format!("<{text}>"),
            NextStepPart::Command(text) => format!("[{text}]"),
        };
        split_next_step(step).into_iter().map(mark).collect()
    }

    #[test]
    fn commands_are_separated_from_prose() {
        for (step, expected) in [
            (
                "find out whether they run (on n2: systemctl status quorate-server). If not, reset this server: \
                 systemctl stop quorate-server && quorate server --cluster-reset",
                "find out whether they run. On n2:[systemctl status quorate-server]If not, reset this server:\
                 [systemctl stop quorate-server && quorate server --cluster-reset]",
            ),
            (
                "see what uses it: quorate space --config=/c.yaml. Then reclaim it: quorate space --free",
                "see what uses it:[quorate space --config=/c.yaml]Then reclaim it:[quorate space --free]",
            ),
            ("find the disk (df -h), and free space", "find the disk:[df -h]Free space"),
            ("check the log: dmesg | tail; is it gone?", "check the log:[dmesg | tail]Is it gone?"),
            ("check `dmesg` for errors", "check <dmesg> for errors"),
            (r"move it: mv '/a. b/it'\''s (1)' /c", r"move it:[mv '/a. b/it'\''s (1)' /c]"),
            ("quorate etcd-snapshot ls shows all", "<quorate etcd-snapshot ls> shows all"),
            ("see quorate status on n2", "see <quorate status> on n2"),
            ("pause it: quorate maintenance on --for 1h", "pause it:[quorate maintenance on --for 1h]"),
            ("quorate status --etcd-server=https://n2:9345", "[quorate status --etcd-server=https://n2:9345]"),
            ("if so:\n    quorate doctor\n  If not:\n    quorate env", "if so:[quorate doctor]If not:[quorate env]"),
            ("ändern: rm -r '/ä", "ändern:[rm -r '/ä]"),
        ] {
            assert_eq!(marked(step), expected);
        }
    }

    #[test]
    fn prose_that_resembles_a_command_is_left_alone() {
        for prose in [
            "mount it, stop the quorate server, and start quorate again",
            "see /etc/quorate status",
            "cannot reach it: ip.example.com:9345 is down",
            "quorate member",
            "quorate ",
            "",
        ] {
            assert!(find_commands(prose).is_empty(), "{prose}");
            assert_eq!(marked(prose), prose);
        }
    }
}
