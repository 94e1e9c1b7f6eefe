//! Shows the progress of each server during a cluster-wide restore. On a terminal it redraws a table, and otherwise it
//! prints a line for each new step once the restore takes long.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use indicatif::ProgressStyle;
use quorate_api::client::ControlTarget;
use quorate_api::endpoints;
use quorate_api::restore_all::StepProgress;
use quorate_base::clock;
use quorate_base::text::{escape_control, format_bytes};
use quorate_server::logging::terminal::ActiveProgressBar;

use crate::cli::output;
use crate::cli::progress::shows_steps;
use crate::cli::request::runtime;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Polls and displays the progress of a restore in a background thread, until it is dropped.
pub(super) struct RestoreProgressDisplay {
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl RestoreProgressDisplay {
    pub(super) fn start(target: &ControlTarget) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let target = target.clone();
        let is_stopped = is_over.clone();
        let thread = std::thread::Builder::new().spawn(move || poll_and_display(&target, &is_stopped));
        // If the thread cannot be started, the restore simply runs without a progress display.
        Self { is_over, thread: thread.ok() }
    }
}

impl Drop for RestoreProgressDisplay {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            let _ = thread.join();
        }
    }
}

fn poll_and_display(target: &ControlTarget, is_over: &AtomicBool) {
    let Ok(runtime) = runtime() else { return };
    let is_drawn = std::io::stderr().is_terminal() && !output::is_quiet();
    let begun = clock::monotonic();
    let mut drawn = None;
    let mut seen: BTreeMap<String, StepProgress> = BTreeMap::new();

    while !is_over.load(Ordering::Relaxed) {
        // Ignore errors, because the server does not respond while it restarts.
        if (is_drawn || shows_steps(begun))
            && let Ok(outcome) = runtime.block_on(target.get(endpoints::RESTORE_OUTCOME, REQUEST_TIMEOUT))
            && outcome.progress != seen
        {
            if is_drawn {
                // Put the table in the template, because an indicatif message is limited to one line.
                let text = render_table(&outcome.progress).replace('{', "{{").replace('}', "}}");
                let style = ProgressStyle::with_template(&text).unwrap_or_else(|_| ProgressStyle::default_bar());
                let drawn = drawn.get_or_insert_with(|| ActiveProgressBar::lines(style.clone()));
                drawn.bar().set_style(style);
                drawn.bar().tick();
            } else {
                let is_new = |(node, now): &(&String, &StepProgress)| {
                    seen.get(*node).is_none_or(|before| before.step != now.step)
                };
                for (node, now) in outcome.progress.iter().filter(is_new) {
                    output::print_note(&format!("{}: {}\n", escape_control(node), escape_control(&now.step)));
                }
            }
            seen = outcome.progress;
        }

        std::thread::park_timeout(POLL_INTERVAL);
    }
}

/// Formats one line per server, at most 76 columns wide.
fn render_table(progress: &BTreeMap<String, StepProgress>) -> String {
    let line = |(node, StepProgress { step, done, total }): (&String, &StepProgress)| {
        let node = output::truncate(&escape_control(node), 20);
        let amount = match total {
            0 => String::new(),
            total => format!("{} of {}", format_bytes(*done), format_bytes(*total)),
        };
        format!("{node:<20}  {:<32} {amount}", output::truncate(&escape_control(step), 32)).trim_end().to_owned()
    };
    progress.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_server_has_a_line_that_fits_a_terminal() {
        let progress = |step: &str, done, total| StepProgress { step: step.into(), done, total };
        let shown = render_table(&BTreeMap::from([
            ("node1".into(), progress("the new data is prepared", 0, 0)),
            ("a-name-that-is-longer-than-its-column".into(), progress("building the new data", 999 << 20, 1023 << 30)),
        ]));
        let lines: Vec<&str> = shown.lines().collect();
        assert_eq!(lines.len(), 2);
        assert!(lines.iter().all(|line| line.chars().count() <= 76), "{shown}");
        assert!(lines[1].starts_with("node1 ") && lines[1].ends_with("is prepared"), "{shown}");
    }
}
