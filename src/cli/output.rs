//! Prints the output of commands. Data goes to standard output, messages go to standard error, and tables and text are
//! fitted to the terminal or to 80 columns.

use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::{Duration, SystemTime};

use clap::ValueEnum;
use quorate_base::clock;
use quorate_base::error::for_this_host;
use quorate_base::error::{AppError, diagnostic, with_given_flags};
use quorate_base::host::stderr_is_journal;
use quorate_base::text::commands::{NextStepPart, find_commands, split_next_step};
pub(super) use quorate_base::text::plural;
use quorate_base::text::{escape_control, escape_json, is_control};
use quorate_server::logging::terminal::ProgressAwareStderr;
use serde::Serialize;
use unicode_width::UnicodeWidthStr as _;

use crate::cli::output;

/// The timeout for a write to standard error.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// The default terminal width in columns.
pub(super) const DEFAULT_WIDTH: usize = 80;

/// The values of `-o`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum OutputFormat {
    /// Human-readable text.
    #[default]
    Table,
    /// Stable, for scripts.
    Json,
    /// Same fields as JSON.
    Yaml,
}

/// The tokio runtime could not be created.
#[derive(Debug, thiserror::Error)]
#[error("cannot create a thread or poller")]
pub(super) struct RuntimeError(#[source] pub(super) io::Error);

diagnostic!(RuntimeError => OsError);

/// The result could not be printed.
#[derive(Debug, thiserror::Error)]
#[error("cannot write to standard output")]
pub(super) struct OutputError(#[source] pub(super) io::Error);

diagnostic!(OutputError => OutputFailed);

/// Writes to standard output. A closed pipe, as with `| head`, is not an error, but a full disk is.
pub(super) fn print_stdout(text: &str) -> Result<(), OutputError> {
    write_stdout(text.as_bytes())
}

/// Like [`print_stdout`], for reports of success, which `-q` suppresses.
pub(super) fn print_result(text: &str) -> Result<(), OutputError> {
    if is_quiet() { Ok(()) } else { print_stdout(text) }
}

/// Like [`print_stdout`], for bytes.
pub(super) fn write_stdout(bytes: &[u8]) -> Result<(), OutputError> {
    let mut out = io::stdout();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(OutputError(error)),
        _ => Ok(()),
    }
}

/// True if `-q` was given.
static QUIET: AtomicBool = AtomicBool::new(false);

/// Suppresses notes, progress and success messages from now on.
pub(super) fn set_quiet() {
    QUIET.store(true, Ordering::Relaxed);
}

/// Checks whether `-q` was given.
pub(super) fn is_quiet() -> bool {
    QUIET.load(Ordering::Relaxed)
}

/// True if `--verbose` was given.
static VERBOSE: AtomicBool = AtomicBool::new(false);

/// The flag of the commands that leave details out of their text by default.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct Verbosity {
    /// Also show IDs, revisions and the steps that succeeded
    #[arg(long, short)]
    verbose: bool,
}

impl Verbosity {
    /// The setting of a command that has no such flag, and always shows the details.
    pub(super) const FULL: Self = Self { verbose: true };

    /// Makes [`is_verbose`] follow the flag from now on.
    pub(super) fn apply(self) {
        VERBOSE.store(self.verbose, Ordering::Relaxed);
    }
}

/// Checks whether `--verbose` was given.
pub(super) fn is_verbose() -> bool {
    VERBOSE.load(Ordering::Relaxed)
}

static FAILURES_AS_JSON: AtomicBool = AtomicBool::new(false);

/// Prints failures as JSON from now on, one object per line.
pub(super) fn print_failures_as_json() {
    FAILURES_AS_JSON.store(true, Ordering::Relaxed);
}

pub(super) fn prints_failures_as_json() -> bool {
    FAILURES_AS_JSON.load(Ordering::Relaxed)
}

/// Writes a failure to standard error, as JSON or text.
pub(super) fn print_failure(failure: &AppError) {
    print_stderr(&if prints_failures_as_json() { failure.json_line() } else { failure.report() });
}

/// Like [`print_stderr`], for notes, which `-q` suppresses. Any quorate command in the note gets the flags that this
/// command was given.
pub(super) fn print_note(text: &str) {
    if !is_quiet() {
        print_stderr(&with_given_flags(text));
    }
}

/// Writes to standard error with a timeout, so that a full pipe without a reader cannot prevent the program from
/// exiting.
pub(super) fn print_stderr(text: &str) {
    let (done, written) = mpsc::channel();
    let text = if stderr_is_journal() {
        // The `<3>` prefix makes journald record each line as an error.
        text.lines().map(|line| format!("<3>{line}\n")).collect()
    } else {
        text.to_owned()
    };
    let writer = std::thread::Builder::new().spawn(move || {
        let _ = ProgressAwareStderr.write_all(text.as_bytes());
        let _ = done.send(());
    });
    if writer.is_ok() {
        let _ = written.recv_timeout(WRITE_TIMEOUT);
    }
}

/// Returns the width of `text` in terminal columns.
pub(super) fn width(text: &str) -> usize {
    // Color codes take up no space.
    console::strip_ansi_codes(text).width()
}

/// Splits `text` into words. A command counts as one word, and so do a time and a quoted path that contains spaces.
fn split_keeping_commands(text: &str) -> Vec<&str> {
    let mut commands = find_commands(text).into_iter().peekable();
    let mut words = Vec::new();
    let mut start = 0;
    for (at, space) in text.match_indices(char::is_whitespace) {
        while commands.next_if(|command| command.end <= at).is_some() {}
        let word = &text[start..at];
        let is_in_command = commands.peek().is_some_and(|command| command.contains(&at));
        if is_in_command || is_open_path(word) || belong_together(word, &text[at + space.len()..]) {
            continue;
        }
        words.push(word);
        start = at + space.len();
    }
    words.push(&text[start..]);
    words.retain(|word| !word.is_empty());
    words
}

/// Checks whether `rest` continues the time, as in `2026-03-02 14:03:07 +01:00`, or the label that `word` has begun.
fn belong_together(word: &str, rest: &str) -> bool {
    let is_clock = |text: &str| matches!(text.as_bytes(), [b'0'..=b'2', b'0'..=b'9', b':', b'0'..=b'5', ..]);
    let continues_time = word.ends_with(|c: char| c.is_ascii_digit())
        && word.contains('-')
        && is_clock(rest.strip_prefix(['+', '-']).unwrap_or(rest));
    continues_time || word == "(code:"
}

/// Checks whether `word` ends inside a quoted path. An escaped quote, as in `'/it'\''s'`, does not close the path.
fn is_open_path(word: &str) -> bool {
    word.contains("'/") && (word.matches('\'').count() - word.matches(r"\'").count()) % 2 == 1
}

/// Wraps `text` at `width` columns. Continuation lines are indented by `indent`, and the first line is assumed to start
/// in that column too. Long words are never broken. Neither are commands, because pasting a command with a line break
/// would run half of it.
pub(super) fn wrap_text(text: &str, indent: usize, width: usize) -> String {
    let mut lines = vec![String::new()];
    for word in split_keeping_commands(text) {
        let line = lines.last().map_or(0, |line| self::width(line));
        if line > 0 && indent + line + 1 + self::width(word) > width {
            lines.push(String::new());
        }
        // Drop the period after a command, so that it is not copied along with the command.
        let ends_with_command = |word: &&str| word.contains("'/") || !find_commands(word).is_empty();
        let command = word.strip_suffix('.').filter(|word| word.contains(' ') && !word.ends_with(['`', ')']));
        let command = command.filter(ends_with_command);
        if let Some(line) = lines.last_mut() {
            line.push_str(if line.is_empty() { "" } else { " " });
            line.push_str(command.unwrap_or(word));
        }
        if command.is_some() {
            lines.push(String::new());
        }
    }
    if lines.len() > 1 && lines.last().is_some_and(String::is_empty) {
        lines.pop();
    }
    lines.join(&format!("\n{:indent$}", ""))
}

/// Makes a next step safe to print on a terminal, but keeps its line breaks.
pub(in crate::cli) fn escape_advice(advice: &str) -> String {
    advice.lines().map(escape_control).collect::<Vec<_>>().join("\n")
}

/// Like [`format_advice`], with the label `next:`.
pub(super) fn format_next_step(next: &str, indent: usize) -> String {
    format_advice(&format!("next: {next}"), indent)
}

/// Formats advice as lines that are indented by `indent`. Each command ends its line, and goes below the text that
/// introduces it unless both fit into one line. Commands are never wrapped, so that they can be copied.
pub(super) fn format_advice(advice: &str, indent: usize) -> String {
    let mut lines = String::new();
    let mut add_line = |line: &str| {
        if !line.is_empty() {
            let _ = writeln!(lines, "{:indent$}{line}", "");
        }
    };
    let advice = escape_advice(&for_this_host(advice));
    let mut text = String::new();
    for part in split_next_step(&advice) {
        match part {
            NextStepPart::Text(words) | NextStepPart::Inline(words) => text.push_str(&words),
            NextStepPart::Command(command) => {
                let introduction = std::mem::take(&mut text);
                let line = format!("{} {command}", introduction.trim());
                if introduction.ends_with(':') && !line.contains('\n') && indent + width(&line) <= DEFAULT_WIDTH {
                    add_line(&line);
                } else {
                    add_line(&wrap_text(&introduction, indent, DEFAULT_WIDTH));
                    add_line(&format!("  {command}"));
                }
            }
        }
    }
    add_line(&wrap_text(&text, indent, DEFAULT_WIDTH));
    lines
}

/// Formats one row of a summary, with an indented label and a value that wraps in its column.
pub(super) fn labelled_row(label: &str, value: &str) -> String {
    const VALUE_COLUMN: usize = 12;
    format!(
        "{:<VALUE_COLUMN$}{}\n",
        format!("  {label}"),
        wrap_text(&for_this_host(value), VALUE_COLUMN, DEFAULT_WIDTH)
    )
}

/// Fits a line to the terminal by wrapping it between words, and truncating long words in the middle. Returns the line
/// unchanged if standard output is not a terminal.
pub(super) fn fit_to_terminal(line: &str) -> String {
    terminal_width().map_or_else(|| line.to_owned(), |columns| fit_to_width(line, columns))
}

fn fit_to_width(line: &str, columns: usize) -> String {
    const INDENT: usize = 2;
    if width(line) <= columns {
        return line.to_owned();
    }
    let room = columns.saturating_sub(INDENT);
    let words: Vec<String> = line.split_whitespace().map(|word| truncate_middle(word, room)).collect();
    wrap_text(&words.join(" "), INDENT, columns)
}

/// Truncates `text` to `width` columns.
pub(super) fn truncate(text: &str, width: usize) -> String {
    if self::width(text) <= width {
        return text.to_owned();
    }
    format!("{}…", prefix_that_fits(text, width.saturating_sub(1)))
}

/// Truncates `text` to `width` columns in the middle, keeping more of the end.
pub(super) fn truncate_middle(text: &str, width: usize) -> String {
    if self::width(text) <= width {
        return text.to_owned();
    }
    let room = width.saturating_sub(1);
    let beginning = prefix_that_fits(text, room / 3);
    let rest = room - self::width(beginning);
    format!("{beginning}…{}", suffix_that_fits(text, rest))
}

/// Returns the longest prefix of `text` that fits into `room` columns.
fn prefix_that_fits(text: &str, room: usize) -> &str {
    let fits = |(at, c): &(usize, char)| self::width(&text[..at + c.len_utf8()]) <= room;
    let last = text.char_indices().take_while(fits).last();
    &text[..last.map_or(0, |(at, c)| at + c.len_utf8())]
}

/// Returns the longest suffix of `text` that fits into `room` columns.
fn suffix_that_fits(text: &str, room: usize) -> &str {
    let fits = |(at, _): &(usize, char)| self::width(&text[*at..]) <= room;
    let first = text.char_indices().rev().take_while(fits).last();
    &text[first.map_or(text.len(), |(at, _)| at)..]
}

/// Returns the width of the terminal, or `None` if standard output is not a terminal.
pub(super) fn terminal_width() -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok()?;
    Some(usize::from(size.ws_col)).filter(|columns| *columns > 0)
}

/// Formats an RFC 3339 timestamp for text output: in local time on a terminal, and otherwise in UTC, as in JSON. An
/// invalid timestamp is only escaped.
pub(super) fn timestamp(rfc3339: &str) -> String {
    match clock::parse_rfc3339(rfc3339) {
        Some(at) if terminal_width().is_some() => local_time(at),
        Some(at) => clock::rfc3339(at),
        None => escape_control(rfc3339),
    }
}

/// Formats a time as RFC 3339 in the local time zone. If that zone is UTC, the time ends in `Z`, as in logs and JSON.
pub(super) fn local_time(at: SystemTime) -> String {
    clock::local(at).replace("+00:00", "Z")
}

/// Prints `value` as JSON or YAML and returns true. For the table format it prints nothing and returns false, so that
/// the command can print its own table.
pub(super) fn print_structured(value: &impl Serialize, format: OutputFormat) -> Result<bool, OutputError> {
    let json = || {
        let mut text = serde_json::to_string_pretty(value).unwrap_or_default();
        // Avoid copying a list of a million keys.
        if text.chars().any(|c| c != '\n' && is_control(c)) {
            text = escape_json(&text);
        }
        text + "\n"
    };
    match format {
        OutputFormat::Table => return Ok(false),
        OutputFormat::Json => print_stdout(&json())?,
        OutputFormat::Yaml => {
            let yaml = serde_yaml::to_string(value).unwrap_or_default();
            // Fall back to JSON if there are control characters. JSON is valid YAML, and escapes them.
            let is_plain = yaml.chars().all(|c| c == '\n' || !is_control(c));
            print_stdout(&if is_plain { yaml } else { json() })?;
        }
    }
    Ok(true)
}

/// The number of spaces between table columns.
const COLUMN_GAP: usize = 2;
/// The minimum width of a truncated column.
const MIN_COLUMN_WIDTH: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ColumnAlignment {
    Left,
    Right,
}

/// How the cells of a column are truncated if the table is too wide.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CellTruncation {
    /// The cells are always shown in full.
    Never,
    /// The cells are truncated in the middle, because both ends are significant.
    Middle,
}

/// The heading and layout of a table column.
#[derive(Clone, Copy, Debug)]
pub(super) struct TableColumn {
    pub(super) name: &'static str,
    pub(super) align: ColumnAlignment,
    pub(super) shorten: CellTruncation,
}

impl TableColumn {
    /// Creates a left-aligned column that is never truncated.
    pub(super) const fn left(name: &'static str) -> Self {
        Self { name, align: ColumnAlignment::Left, shorten: CellTruncation::Never }
    }

    /// Creates a right-aligned column that is never truncated.
    pub(super) const fn right(name: &'static str) -> Self {
        Self { name, align: ColumnAlignment::Right, shorten: CellTruncation::Never }
    }

    /// Creates a left-aligned column that is truncated if the table is too wide.
    pub(super) const fn truncatable(name: &'static str) -> Self {
        Self { name, align: ColumnAlignment::Left, shorten: CellTruncation::Middle }
    }
}

/// Formats a table, with or without its header. Returns `None` if the table does not fit into `columns` even after
/// truncation.
pub(super) fn table(
    head: &[TableColumn],
    rows: &[Vec<String>],
    with_head: bool,
    columns: Option<usize>,
) -> Option<String> {
    let names = head.iter().map(|column| column.name.to_owned()).collect();
    let mut rows: Vec<Vec<String>> = with_head.then_some(names).into_iter().chain(rows.iter().cloned()).collect();

    let mut widths = column_widths(head.len(), &rows);
    if let Some(room) = columns {
        for (index, column) in head.iter().enumerate().rev() {
            let over = table_width(&widths).saturating_sub(room);
            if over > 0 && column.shorten == CellTruncation::Middle {
                widths[index] = widths[index].saturating_sub(over).max(MIN_COLUMN_WIDTH.min(widths[index]));
            }
        }
        if table_width(&widths) > room {
            return None;
        }
    }

    let mut text = String::new();
    for row in &mut rows {
        let cells = row.iter().zip(head).zip(&widths).map(|((cell, column), width)| {
            let cell = output::truncate_middle(cell, *width);
            let blank = " ".repeat(width.saturating_sub(output::width(&cell)));
            if column.align == ColumnAlignment::Left { cell + &blank } else { blank + &cell }
        });
        let line = cells.collect::<Vec<_>>().join(&" ".repeat(COLUMN_GAP));
        let _ = writeln!(text, "{}", line.trim_end());
    }
    Some(text)
}

fn column_widths(columns: usize, rows: &[Vec<String>]) -> Vec<usize> {
    let width = |column: usize| rows.iter().filter_map(|row| row.get(column)).map(|cell| output::width(cell)).max();
    (0..columns).map(|column| width(column).unwrap_or(0)).collect()
}

fn table_width(widths: &[usize]) -> usize {
    widths.iter().sum::<usize>() + COLUMN_GAP * widths.len().saturating_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_texts_fit_the_terminal() {
        assert_eq!(wrap_text("one two three", 4, 11), "one two\n    three");
        assert_eq!(wrap_text("averylongword x", 2, 8), "averylongword\n  x");
        assert_eq!(wrap_text("", 2, 8), "");
        assert_eq!(
            wrap_text("see which: quorate etcd-snapshot save && quorate status. Then: rm -r /a b", 2, 20),
            "see which:\n  quorate etcd-snapshot save && quorate status\n  Then: rm -r /a b"
        );
        assert_eq!(wrap_text("quorate did not touch the data", 0, 12), "quorate did\nnot touch\nthe data");
        assert_eq!(
            wrap_text("to undo it: rm -r '/a b/c'; then start the server", 0, 30),
            "to undo it: rm -r '/a b/c';\nthen start the server"
        );
        assert_eq!(wrap_text("run `quorate member list`. Or wait", 0, 26), "run `quorate member list`.\nOr wait");
        assert_eq!(wrap_text("see quorate member list there", 0, 12), "see\nquorate member list\nthere");
        assert_eq!(wrap_text(r"in '/it'\''s  a' now", 0, 4), "in\n'/it'\\''s  a'\nnow");
        assert_eq!(fit_to_width("kept  as it is", 20), "kept  as it is");
        assert_eq!(
            fit_to_width("keep s3://bucket/a-long-name: it is held", 20),
            "keep\n  s3://…a-long-name:\n  it is held"
        );
        assert_eq!(truncate("abc", 3), "abc");
        assert_eq!(truncate("abcd", 3), "ab…");
        assert_eq!(truncate_middle("abcdefgh", 8), "abcdefgh");
        assert_eq!(truncate_middle("abcdefghijk", 7), "ab…hijk");
        // Each of these characters is two columns wide.
        assert_eq!((truncate("数据库", 5), truncate_middle("数据库", 5)), ("数据…".into(), "…据库".into()));
        assert_eq!((truncate("abc", 0), truncate_middle("abc", 1)), ("…".into(), "…".into()));
    }

    #[test]
    fn next_step_with_several_lines_has_no_control_characters() {
        let shown = format_next_step("wait.\n    If a\u{1b}, run:\n      quorate env\n    Done", 1);
        assert_eq!(shown, " next: wait. If a?, run:\n   quorate env\n Done\n");
    }

    #[test]
    fn timestamps_keep_their_instant_and_write_utc_as_z() {
        let given = "2026-11-21T03:04:05+00:00";
        let at = clock::parse_rfc3339(given).unwrap();
        for shown in [timestamp(given), local_time(at)] {
            assert_eq!(clock::parse_rfc3339(&shown), Some(at));
            assert!(!shown.ends_with("+00:00"), "{shown}");
        }
        assert_eq!(timestamp("never"), "never");
    }

    #[test]
    fn columns_are_aligned_by_display_width_and_shortened_from_the_last() {
        let head = [TableColumn::truncatable("Name"), TableColumn::right("Size"), TableColumn::truncatable("Location")];
        let row = |cells: [&str; 3]| cells.map(str::to_owned).to_vec();
        let rows = [
            row(["数据库-1", "5 B", "x"]),
            row(["etcd-snapshot-node-1795602850", "20 KiB", "s3://backups/prod/abcdef"]),
        ];
        let whole = table(&head, &rows, true, None).unwrap();
        assert_eq!(
            whole,
            "Name                             Size  Location\n\
             数据库-1                          5 B  x\n\
             etcd-snapshot-node-1795602850  20 KiB  s3://backups/prod/abcdef\n"
        );
        assert_eq!(table(&head, &rows, true, Some(64)).as_ref(), Some(&whole));
        let narrow = table(&head, &rows, false, Some(50)).unwrap();
        assert_eq!(
            narrow,
            "数据库-1                         5 B  x\n\
             etcd-snap…ot-node-1795602850  20 KiB  s3:…d/abcdef\n"
        );
        assert!(narrow.lines().all(|line| output::width(line) <= 50), "{narrow}");
        assert_eq!(table(&head, &rows, true, Some(20)), None);
    }

    #[test]
    fn times_are_never_split() {
        let text = "Restored the snapshot of 2026-03-02 14:03:07.412 -01:00. Start it (code: no-quorum)";
        let expected = "Restored the snapshot of\n2026-03-02 14:03:07.412 -01:00.\nStart it (code: no-quorum)";
        assert_eq!(wrap_text(text, 0, 36), expected);
    }
}
