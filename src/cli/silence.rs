//! Limits how long a command waits for servers that do not respond.
//!
//! The limit grows with the database, because a server is also silent while it restarts. The operator is therefore told
//! early which servers are missing, and what to do if they are lost.

use std::time::{Duration, Instant};

use quorate_base::clock;
use quorate_base::error::{AppError, ErrorReport, verbatim};
use quorate_base::text::escape_control;

use crate::cli::output;

/// How long servers may be silent before the command names them.
const NOTE_THRESHOLD: Duration = Duration::from_secs(25);

/// Measures how long some servers have been silent.
pub(super) struct SilenceTimer {
    limit: Duration,
    heard: Instant,
    is_noted: bool,
}

impl SilenceTimer {
    pub(super) fn start(limit: Duration) -> Self {
        Self { limit, heard: clock::monotonic(), is_noted: false }
    }

    /// Records that the servers have responded.
    pub(super) fn reset(&mut self) {
        *self = Self::start(self.limit);
    }

    /// Fails with `failure` once the limit has passed. Before that, it prints `failure` once as a note.
    pub(super) fn check(&mut self, failure: impl Into<AppError>) -> Result<(), AppError> {
        let failure = failure.into();
        let silence = self.heard.elapsed();
        if silence >= self.limit {
            return Err(failure);
        }
        if let Some(note) = self.take_note(silence, &failure.to_report()) {
            output::print_note(&verbatim(&note));
        }
        Ok(())
    }

    fn take_note(&mut self, silence: Duration, report: &ErrorReport) -> Option<String> {
        if silence < NOTE_THRESHOLD || std::mem::replace(&mut self.is_noted, true) {
            return None;
        }
        let message = escape_control(&report.message);
        let seconds = self.limit.saturating_sub(silence).as_secs();
        let next = report.next.as_ref().map_or_default(|next| format!("  next: {}\n", output::escape_advice(next)));
        Some(format!(
            "{message}\n{next}waiting up to {seconds} s more for a restart; the servers continue if you press Ctrl-C\n"
        ))
    }
}

#[cfg(test)]
mod tests {
    use quorate_plan::restore_vote::VoteStalled;
    use quorate_plan::timeout;

    use super::*;

    #[test]
    fn silent_servers_are_named_early_even_with_a_large_database() {
        let mut timer = SilenceTimer::start(timeout::for_silent_server(2 << 30));
        let report = ErrorReport::of(&VoteStalled(vec!["node2".into()]));
        let [early, due, later] = [5, 30, 31].map(|seconds| timer.take_note(Duration::from_secs(seconds), &report));
        assert!(due.unwrap().contains("--exclude node2"));
        assert_eq!((early, later), (None, None));
    }
}
