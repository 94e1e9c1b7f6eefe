//! Runs a command on a pseudo-terminal, confirms its prompt, and returns what is left on the screen when it exits.

use std::fs;
use std::io::Write as _;
use std::process::Stdio;

use quorate_base::shell::quote;

use super::host::Host;
use crate::kit::eventually_or;

/// The width of the terminal. It is wide enough that no table truncates a name, and narrow enough for a page.
const COLUMNS: usize = 100;

/// The end of a command on a terminal.
pub struct TerminalOutput {
    pub code: Option<i32>,
    /// Standard output, standard error and the typed answer, in their order.
    pub screen: String,
}

pub fn run_on_terminal(host: &Host, line: &str) -> TerminalOutput {
    let file = tempfile::NamedTempFile::new().unwrap();
    let screen = || render(&String::from_utf8_lossy(&fs::read(file.path()).unwrap()));

    let script = format!("stty cols {COLUMNS} rows 50; exec {line}");
    let mut command = host.command(&format!("exec script -qec {} /dev/null", quote(&script)));
    let mut child = command.stdin(Stdio::piped()).stdout(file.reopen().unwrap()).spawn().unwrap();
    let mut keyboard = child.stdin.take().unwrap();

    let mut has_answered = false;
    let status = eventually_or(
        || format!("the end of `{line}`:\n{}", screen()),
        || {
            if !has_answered && screen().ends_with("[y/N]\n") {
                writeln!(keyboard, "y").unwrap();
                has_answered = true;
            }
            child.try_wait().unwrap()
        },
    );
    TerminalOutput { code: status.code(), screen: screen() }
}

/// One row of the screen.
#[derive(Clone, Default)]
struct ScreenRow {
    cells: Vec<char>,
    /// Whether the line was too long for this row, and continues in the next row.
    is_wrapped: bool,
}

/// Applies the control sequences with which progress bars redraw and erase themselves, and drops all other sequences.
/// Lines that the terminal has wrapped are joined again, as they are when you copy them.
fn render(stream: &str) -> String {
    let mut rows = vec![ScreenRow::default()];
    let mut row: usize = 0;
    let mut column = 0;

    let mut input = stream.chars();
    while let Some(character) = input.next() {
        match character {
            '\r' => column = 0,
            '\n' => row += 1,
            '\x1b' => {
                let rest = input.as_str();
                let Some(end) = rest.find(|c: char| c.is_ascii_alphabetic()) else { break };
                let count = rest[..end].trim_start_matches('[').parse().unwrap_or(1);
                match &rest[end..=end] {
                    "A" => row = row.saturating_sub(count),
                    "B" => row += count,
                    "K" => rows[row] = ScreenRow::default(),
                    _ => {}
                }
                input = rest[end + 1..].chars();
            }
            _ => {
                if column == COLUMNS {
                    rows[row].is_wrapped = true;
                    row += 1;
                    column = 0;
                    rows.resize(rows.len().max(row + 1), ScreenRow::default());
                }
                let cells = &mut rows[row].cells;
                cells.resize(cells.len().max(column + 1), ' ');
                cells[column] = character;
                column += 1;
            }
        }
        rows.resize(rows.len().max(row + 1), ScreenRow::default());
    }

    let mut text = String::new();
    for row in rows {
        text.extend(row.cells);
        if !row.is_wrapped {
            text.truncate(text.trim_end_matches(' ').len());
            text.push('\n');
        }
    }
    format!("{}\n", text.trim_matches('\n'))
}

#[test]
fn erased_progress_bars_leave_no_trace() {
    // A progress display fills each row, and relies on the terminal to wrap it.
    let bars = format!("{:COLUMNS$}{:COLUMNS$}", "node1 …", "node2 …");
    let erase = "\x1b[1A\r\x1b[2K\x1b[1B\r\x1b[2K\x1b[1A";
    let long_line = "x".repeat(COLUMNS + 1);

    let stream = format!("{long_line}\r\n{bars}{erase}\x1b[32mdone\x1b[0m\r\n");
    assert_eq!(render(&stream), format!("{long_line}\ndone\n"));
}
