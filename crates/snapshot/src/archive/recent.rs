//! Finds out what has changed in the current history since a revision.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use quorate_base::clock;
use quorate_base::error::AppError;
use quorate_base::text::plural;
use quorate_plan::archive::prefixes::{PrefixCounts, PrefixSummary};
use quorate_plan::archive::resolve::ArchivePoint;
use serde::{Deserialize, Serialize};

use crate::archive::changes::ChangeFilter;
use crate::archive::reader::ArchiveReader;
use crate::archive::restore::ReplayProgress;
use crate::archive::walk::{HistoryWalk, WalkStep};
use crate::display::shortened_key;

const MAX_PREFIXES: usize = 8;
const MAX_FEW_SEGMENTS: usize = 100;
const MAX_FEW_BYTES: u64 = 2 << 20;
/// Opening a segment takes about as long as reading this many bytes.
const MIN_SEGMENT_COST_BYTES: u64 = 16 << 10;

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
    /// Checks whether the revisions after `point` up to `last` are in so few local segments that reading them is
    /// quicker than asking etcd about a prefix.
    #[must_use]
    pub fn has_few_changes(&self, point: &ArchivePoint, last: i64) -> bool {
        let cover = self.index().cover(&point.timeline, point.revision + 1, last);
        cover.missing.is_empty()
            && cover.segments.len() <= MAX_FEW_SEGMENTS
            && cover.segments.iter().all(|segment| segment.is_local)
            && cover.segments.iter().map(|segment| segment.size).sum::<u64>() <= MAX_FEW_BYTES
    }

    /// Returns the keys that `is_selected` accepts, and that the revisions after `point` up to `last` have changed.
    /// Returns `None` unless the segments of that timeline have every one of those revisions, can be read, and have at
    /// most `max_bytes`.
    pub async fn changed_keys(
        &mut self,
        point: &ArchivePoint,
        last: i64,
        is_selected: &(dyn Fn(&[u8]) -> bool + Sync),
        max_bytes: u64,
        progress: &mut ReplayProgress<'_>,
    ) -> Option<BTreeSet<Vec<u8>>> {
        let revisions = point.revision + 1..=last;
        let filter = ChangeFilter { timeline: Some(point.timeline.clone()), revisions, ..ChangeFilter::default() };
        let mut walk = HistoryWalk::new(self, &filter, None, None).ok()?;

        let mut keys = BTreeSet::new();
        let mut next = last;
        let mut bytes = 0;
        let mut cost = 0;
        while next > point.revision {
            match walk.next().await.ok()? {
                Some(WalkStep::Changes(chunk)) if chunk.timeline == point.timeline => {
                    for revision in chunk.revisions().filter(|one| one.revision > point.revision) {
                        if revision.revision != next {
                            return None;
                        }
                        next -= 1;

                        let changed = revision.changes().map(|change| change.record.key);
                        keys.extend(changed.filter(|key| is_selected(key)).map(<[u8]>::to_vec));
                    }
                }
                Some(WalkStep::Upcoming(size)) if cost <= max_bytes => {
                    bytes += size;
                    cost += size.max(MIN_SEGMENT_COST_BYTES);
                    progress(bytes, 0);
                }
                Some(WalkStep::Base) => {}
                _ => return None,
            }
        }
        Some(keys)
    }

    /// Counts the changes that the current data has and `point` lacks, for at most about `timeout`. It only reads
    /// segments.
    pub async fn changes_after(
        &mut self,
        point: &ArchivePoint,
        timeout: Duration,
    ) -> Result<DiscardedChanges, AppError> {
        // If the current data has left the timeline before `point`, it has other changes at the revisions in between.
        let spans = self.catalog.graph.spans(&self.select(None, "the list of changes")?);
        let span = spans.iter().position(|span| span.end.timeline == point.timeline);
        let left_at = span.filter(|age| *age > 0).and_then(|age| spans.get(age)).map(|span| span.end.revision);
        let revision = point.revision.min(left_at.unwrap_or(i64::MAX));
        let is_contested = self.contesting_reset(point).is_some_and(|reset| reset.committed < revision);

        let filter = ChangeFilter::default();
        let begun = clock::monotonic();
        let mut walk = HistoryWalk::new(self, &filter, None, None)?;

        let mut counts = PrefixCounts::default();
        let mut complete = span.is_some() && !is_contested;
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
