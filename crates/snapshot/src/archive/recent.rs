//! Sums up what has changed in the current history since a revision.

use std::time::Duration;

use quorate_base::clock;
use quorate_base::error::AppError;
use quorate_plan::archive::prefixes::PrefixCounts;

use crate::archive::changes::ChangeFilter;
use crate::archive::reader::ArchiveReader;
use crate::archive::walk::{HistoryWalk, WalkStep};

/// The changes to clients' keys since some revision.
#[derive(Debug, Default)]
pub struct LaterChanges {
    pub prefixes: PrefixCounts,
    /// False if a gap or the time limit may have hidden further changes.
    pub is_complete: bool,
}

impl ArchiveReader {
    /// Counts the changes after `revision`, for at most about `timeout`. It only reads segments.
    pub async fn changes_after(&mut self, revision: i64, timeout: Duration) -> Result<LaterChanges, AppError> {
        let (filter, begun) = (ChangeFilter::default(), clock::monotonic());
        let mut walk = HistoryWalk::new(self, &filter, None, None)?;
        let mut later = LaterChanges { is_complete: true, ..LaterChanges::default() };
        while walk.position.revision > revision && begun.elapsed() < timeout {
            match walk.next().await? {
                None => break,
                Some(WalkStep::Changes(chunk)) => {
                    let changes = chunk.revisions().filter(|one| one.revision > revision).flat_map(|one| one.changes());
                    for change in changes.filter(|change| filter.selects(change)) {
                        later.prefixes.add(change.record.key);
                    }
                }
                Some(WalkStep::Gap(gap)) => later.is_complete &= gap.last <= revision,
                Some(WalkStep::Base) => {}
            }
        }
        later.is_complete &= walk.position.revision <= revision;
        Ok(later)
    }
}
