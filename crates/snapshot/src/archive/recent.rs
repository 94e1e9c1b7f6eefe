//! Sums up what has changed in the current history since a revision.

use std::fmt;
use std::time::Duration;

use quorate_base::clock;
use quorate_base::error::AppError;
use quorate_base::text::plural;
use quorate_plan::archive::prefixes::{PrefixCounts, PrefixSummary};
use serde::{Deserialize, Serialize};

use crate::archive::changes::ChangeFilter;
use crate::archive::reader::ArchiveReader;
use crate::archive::walk::{HistoryWalk, WalkStep};
use crate::display::shortened_key;

const MAX_PREFIXES: usize = 8;

/// The changes to clients' keys that a restore discards.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DiscardedChanges {
    pub prefixes: Vec<PrefixChanges>,
    /// False if there may be changes under further prefixes.
    pub complete: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PrefixChanges {
    pub prefix: String,
    pub changes: u64,
}

impl fmt::Display for DiscardedChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |one: &PrefixChanges| format!("{} under {}", plural(one.changes, "change"), one.prefix);
        let (bound, rest) = if self.complete { ("", "") } else { ("at least ", ", and possibly others") };
        write!(f, "{bound}{}{rest}", self.prefixes.iter().map(describe).collect::<Vec<_>>().join(", "))
    }
}

impl ArchiveReader {
    /// Counts the changes after `revision`, for at most about `timeout`. It only reads segments.
    pub async fn changes_after(&mut self, revision: i64, timeout: Duration) -> Result<DiscardedChanges, AppError> {
        let filter = ChangeFilter::default();
        let begun = clock::monotonic();
        let mut walk = HistoryWalk::new(self, &filter, None, None)?;

        let mut counts = PrefixCounts::default();
        let mut complete = true;
        while walk.position.revision > revision && begun.elapsed() < timeout {
            match walk.next().await? {
                None => break,
                Some(WalkStep::Changes(chunk)) => {
                    let changes = chunk.revisions().filter(|one| one.revision > revision).flat_map(|one| one.changes());
                    for change in changes.filter(|change| filter.selects(change)) {
                        counts.add(change.record.key);
                    }
                }
                Some(WalkStep::Gap(gap)) => complete &= gap.last <= revision,
                Some(WalkStep::Base | WalkStep::Upcoming(_)) => {}
            }
        }
        complete &= walk.position.revision <= revision;

        let PrefixSummary { prefixes, other_changes } = counts.summarize(MAX_PREFIXES);
        let prefixes =
            prefixes.into_iter().map(|(key, changes)| PrefixChanges { prefix: shortened_key(&key), changes });
        Ok(DiscardedChanges { prefixes: prefixes.collect(), complete: complete && other_changes == 0 })
    }
}
