//! Searches a server's log by stable names instead of wording, using events (docs/reference/log.md) and error codes
//! (docs/reference/errors.md).

use quorate::logging::events::EVENTS;
use quorate_base::error::ErrorCode;

use super::{Node, eventually};

/// Returns the lines of `log` that report `event`, in either the text or the JSON format.
#[track_caller]
pub fn lines_of<'a>(log: &'a str, event: &str) -> Vec<&'a str> {
    assert!(EVENTS.iter().any(|(name, _)| *name == event), "there is no event {event}");
    lines_with(log, "event", event)
}

fn lines_with<'a>(log: &'a str, field: &str, value: &str) -> Vec<&'a str> {
    let (text, json) = (format!("{field}={value}"), format!("\"{field}\":\"{value}\""));
    let has = |line: &&str| line.split(' ').any(|word| word == text) || line.starts_with('{') && line.contains(&json);
    log.lines().filter(has).collect()
}

fn with_facts(lines: &[&str], facts: &[&str]) -> Option<String> {
    lines.iter().find(|line| facts.iter().all(|fact| line.contains(fact))).map(|line| (*line).to_owned())
}

impl Node {
    /// Returns how many times `event` has been logged since the last start.
    #[track_caller]
    pub fn count_events(&self, event: &str) -> usize {
        lines_of(&self.log_since_start(), event).len()
    }

    /// Returns whether `event` has been logged since the last start. Log lines are written asynchronously, so use
    /// [`Self::wait_event`] for an event that must appear.
    #[track_caller]
    pub fn has_event(&self, event: &str) -> bool {
        self.count_events(event) > 0
    }

    /// Waits for a line since the last start that reports `event` and contains all of `facts`, and returns it.
    #[track_caller]
    pub fn wait_event(&self, event: &str, facts: &[&str]) -> String {
        eventually(&format!("the event {event} with {facts:?}"), || {
            with_facts(&lines_of(&self.log_since_start(), event), facts)
        })
    }

    /// Waits for a line that reports `event` and contains all of `facts`, after an `offset` from [`Self::log_end`].
    #[track_caller]
    pub fn wait_event_from(&self, offset: usize, event: &str, facts: &[&str]) -> String {
        eventually(&format!("the event {event} with {facts:?}"), || {
            with_facts(&lines_of(&self.log_from(offset), event), facts)
        })
    }

    /// Waits for a line since the last start that has the error code `code` and contains all of `facts`, and returns
    /// it.
    #[track_caller]
    pub fn wait_code(&self, code: ErrorCode, facts: &[&str]) -> String {
        eventually(&format!("a line with code={code} and {facts:?}"), || {
            with_facts(&lines_with(&self.log_since_start(), "code", code.name()), facts)
        })
    }

    /// Returns whether a failure with the error code `code` has been logged since the last start.
    pub fn has_code(&self, code: ErrorCode) -> bool {
        !lines_with(&self.log_since_start(), "code", code.name()).is_empty()
    }
}
