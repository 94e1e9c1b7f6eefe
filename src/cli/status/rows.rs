//! The two-column table in which `quorate status` prints its text, and the formats of its values.

use std::fmt::Write as _;

use console::Style;
use quorate_base::clock;
use quorate_base::text::{capitalize, escape_control, format_ago, short_age};

use crate::cli::output::{self, DEFAULT_WIDTH, wrap_text};

/// The text of a two-column table in which the second column wraps.
pub(super) struct StatusRows {
    /// The offset of the second column, in characters.
    column: usize,
    pub text: String,
}

impl StatusRows {
    pub(super) const fn new(column: usize) -> Self {
        Self { column, text: String::new() }
    }

    pub(super) fn row(&mut self, name: &str, value: impl AsRef<str>) {
        self.unwrapped_row(name, &wrap_text(value.as_ref(), self.column, DEFAULT_WIDTH));
    }

    /// Adds a row for each of the `lines`. Only the first row has the name.
    pub(super) fn rows(&mut self, name: &str, lines: impl IntoIterator<Item = String>) {
        for (index, line) in lines.into_iter().enumerate() {
            self.row(if index == 0 { name } else { "" }, line);
        }
    }

    /// Adds a row that is never wrapped, so that its value can be copied.
    pub(super) fn unwrapped_row(&mut self, name: &str, value: &str) {
        let _ = writeln!(self.text, "{name:<0$}{value}", self.column);
    }

    /// Adds a command on its own indented line.
    pub(super) fn command(&mut self, command: &str) {
        self.unwrapped_row("", &format!("  {command}"));
    }

    /// Adds a row whose text has commands. Each command ends its line.
    pub(super) fn advice(&mut self, name: &str, advice: &str) {
        let lines = output::format_advice(advice, self.column);
        self.unwrapped_row(name, lines.trim());
    }

    pub(super) fn next_step(&mut self, next: &str) {
        // A step that is only a command must stay as it is typed.
        let is_command = quorate_base::text::commands::find_commands(next).first().is_some_and(|at| at.start == 0);
        self.advice("next", &if is_command { next.to_owned() } else { capitalize(next) });
    }
}

/// Applies `style` if standard output is a terminal and `NO_COLOR` is not set.
pub(super) fn painted(text: &str, style: &Style) -> String {
    style.apply_to(text).to_string()
}

/// Formats a past timestamp, followed by its age.
pub(super) fn past(rfc3339: &str) -> String {
    let now = clock::unix_seconds(clock::now());
    match clock::parse_rfc3339(rfc3339) {
        Some(at) => format!("{} ({})", output::timestamp(rfc3339), format_ago(clock::unix_seconds(at), now)),
        None => escape_control(rfc3339),
    }
}

/// Formats the age of a past timestamp.
pub(super) fn age(rfc3339: &str) -> String {
    let at = clock::parse_rfc3339(rfc3339);
    let now = clock::unix_seconds(clock::now());
    at.map_or_else(|| escape_control(rfc3339), |at| format_ago(clock::unix_seconds(at), now))
}

/// Formats the time that remains until a timestamp. A verbose status has the timestamp too.
pub(super) fn future(rfc3339: &str, is_verbose: bool) -> String {
    let Some(at) = clock::parse_rfc3339(rfc3339) else { return escape_control(rfc3339) };
    let left = short_age(clock::unix_seconds(at).saturating_sub(clock::unix_seconds(clock::now())));
    if is_verbose { format!("{} (in {left})", output::timestamp(rfc3339)) } else { format!("in {left}") }
}
