//! Reports the progress of a search for a snapshot, and keeps its warnings for the result.

use quorate_base::error::AppError;
use quorate_base::log_failure;

/// The maximum number of notes from one search. The notices include all of them.
const MAX_NOTES: usize = 20;
const WARNING_PREFIX: &str = "warning: ";

/// A message for the user about the progress of a snapshot search.
pub enum SearchNotice<'a> {
    /// Object storage could not be searched because of this error, so a local snapshot is used.
    Unseen(&'a AppError),
    /// A candidate was skipped, or is about to be verified.
    Considered(String),
    /// A snapshot was chosen.
    Chosen(String),
}

/// Writes a notice to the log. The server uses this in place of printing to a terminal.
pub fn log_notice(notice: SearchNotice<'_>) {
    match notice {
        SearchNotice::Unseen(failure) => {
            log_failure!(warn, failure.to_report(), "cannot search object storage; using the snapshot on this server");
        }
        SearchNotice::Considered(line) => tracing::warn!("{}", line.trim_start_matches(WARNING_PREFIX)),
        SearchNotice::Chosen(line) => tracing::info!("{line}"),
    }
}

/// Sends each notice at once, and keeps those that still matter after the search.
pub(crate) struct SearchLog {
    notify: fn(SearchNotice<'_>),
    pub notes: Vec<String>,
    /// True if object storage has failed.
    pub is_unseen: bool,
}

impl SearchLog {
    pub(crate) fn new(notify: fn(SearchNotice<'_>)) -> Self {
        Self { notify, notes: Vec::new(), is_unseen: false }
    }

    fn keep(&mut self, note: String) {
        if self.notes.len() < MAX_NOTES {
            self.notes.push(note);
        }
    }

    pub(super) fn unseen(&mut self, failure: &AppError) {
        self.is_unseen = true;
        self.keep(format!("cannot search object storage: {}", failure.to_report().message));
        (self.notify)(SearchNotice::Unseen(failure));
    }

    pub(crate) fn warn(&mut self, warnings: impl IntoIterator<Item = String>) {
        for warning in warnings {
            (self.notify)(SearchNotice::Considered(format!("{WARNING_PREFIX}{warning}")));
            self.keep(warning);
        }
    }

    pub(super) fn skipped(&mut self, what: &str) {
        (self.notify)(SearchNotice::Considered(format!("skipped {what}")));
        self.keep(format!("skipped {what}"));
    }

    pub(super) fn verifying(&self, location: &str, why: &str) {
        (self.notify)(SearchNotice::Considered(format!("verifying {location} ({why})")));
    }

    pub(super) fn chosen(&self, line: String) {
        (self.notify)(SearchNotice::Chosen(line));
    }
}
