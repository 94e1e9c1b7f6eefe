//! Decides when to compact ahead of etcd's own schedule, and up to which revision.
//!
//! etcd does not report how much space each revision takes. A compaction therefore discards the oldest eighth of the
//! history, and a larger share only if that has freed some space, but not enough. etcd reuses the pages, so the file
//! stops growing.

use super::series::SpaceSeries;

/// Watchers can always resume from a revision that was current this long ago.
pub const MIN_HISTORY_MS: u64 = 10_000;
/// The leader compacts if the pages in use are about to reach this percentage of the quota.
const LEADER_PERCENT: u64 = 84;
/// The other servers only step in if the leader does not keep up, so that they do not all discard a share.
const FOLLOWER_PERCENT: u64 = 87;
/// From this percentage, keeping writes possible matters more than a complete archive.
const EMERGENCY_PERCENT: u64 = 95;
/// A compaction is due this many seconds of writes before the limit, plus twice the duration of the last compaction.
const LEAD_SECONDS: u64 = 8;
const EMERGENCY_LEAD_SECONDS: u64 = 2;
/// The eighths of the history that consecutive compactions discard.
const EIGHTHS: [i64; 3] = [1, 3, 8];

/// The state of the member, in addition to its samples.
#[derive(Clone, Copy, Debug, Default)]
pub struct CompactionFacts {
    /// The quota in bytes, or 0 if there is no limit.
    pub quota: u64,
    pub is_leader: bool,
    /// True if the NOSPACE alarm is active, and this member has no room.
    pub is_full: bool,
}

/// A compaction that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DueCompaction {
    eighths: i64,
    /// The share is counted from this revision, because discarding earlier revisions has freed nothing.
    oldest: i64,
    /// The newest revision that leaves watchers enough history.
    newest: i64,
    /// True if writes are being rejected, or are about to be.
    is_emergency: bool,
}

impl DueCompaction {
    /// Checks whether the history after `compacted` is so small that discarding it would only hurt watchers.
    #[must_use]
    pub fn is_futile(&self, series: &SpaceSeries, compacted: i64, quota: u64) -> bool {
        !self.is_emergency && series.max_history_bytes(compacted) < quota / 100
    }

    /// Returns the revision to compact at, or `None` if no history can be discarded. `compacted` is the oldest revision
    /// that can be read. `archived` is the newest revision that any server has archived, or `None` without an archive.
    #[must_use]
    pub fn revision(&self, compacted: i64, archived: Option<i64>) -> Option<i64> {
        let wanted = self.newest - (self.newest - compacted.max(self.oldest)).max(0) / 8 * (8 - self.eighths);
        // The archive compares its last revision with etcd when it resumes, so that revision must stay complete.
        let limit = match archived {
            Some(archived) if !self.is_emergency => archived - 1,
            _ => wanted,
        };
        Some(wanted.min(limit)).filter(|revision| *revision > compacted)
    }
}

/// A compaction, and the state of the database before it.
#[derive(Clone, Copy, Debug)]
struct PastCompaction {
    revision: i64,
    in_use: u64,
    written: u64,
}

/// Remembers how much the earlier compactions have helped.
#[derive(Clone, Copy, Debug, Default)]
pub struct CompactionPacer {
    /// The number of compactions that have freed space since the database was last clearly below the limit.
    attempts: usize,
    /// The last compaction, until it is seen to have freed space.
    fruitless: Option<PastCompaction>,
    /// The fewest bytes in use since the last compaction.
    low: Option<u64>,
    last_seconds: u64,
}

impl CompactionPacer {
    /// Evaluates the latest sample, and returns the compaction that is due.
    pub fn observe(&mut self, series: &SpaceSeries, facts: &CompactionFacts) -> Option<DueCompaction> {
        if facts.quota == 0 {
            return None;
        }

        let in_use = series.latest()?.in_use;
        let low = *self.low.insert(self.low.map_or(in_use, |low| low.min(in_use)));
        let percent_after = |bytes: u64| in_use.saturating_add(bytes).saturating_mul(100) / facts.quota;
        let rate = series.fill_rate(0);
        // A slow compaction must start earlier, but a brief burst says nothing about such a long time.
        let meanwhile = series.fill_rate(2000 * self.last_seconds) * 2 * self.last_seconds;
        let limit = if facts.is_leader { LEADER_PERCENT } else { FOLLOWER_PERCENT };
        let expected = percent_after(rate * LEAD_SECONDS + meanwhile);
        let written_since = |past: &PastCompaction| series.written().saturating_sub(past.written);
        if self.fruitless.take_if(|past| in_use + facts.quota / 200 < past.in_use + written_since(past)).is_some() {
            self.attempts = self.attempts.saturating_add(1);
        }
        if expected + 2 < limit {
            (self.attempts, self.fruitless) = (0, None);
        }
        // The pages that a compaction itself has taken must not cause another compaction. Pages can be half empty.
        let growth = (in_use - low).min(self.fruitless.map_or(u64::MAX, |past| 2 * written_since(&past)));
        // A database that is nearly full of live data keeps its history for as long as that fits.
        let has_grown = growth > facts.quota.saturating_sub(low + growth) / 8;
        let is_emergency = facts.is_full || percent_after(rate * EMERGENCY_LEAD_SECONDS) >= EMERGENCY_PERCENT;

        let eighths =
            if is_emergency || expected >= 100 { 8 } else { EIGHTHS.get(self.attempts).copied().unwrap_or(8) };
        let newest = series.revision_aged(MIN_HISTORY_MS)?;
        let oldest = self.fruitless.and_then(|past| series.start_of_history(past.revision, facts.quota / 100));
        let due = DueCompaction { eighths, oldest: oldest.unwrap_or(0), newest, is_emergency };
        (facts.is_full || (expected >= limit && has_grown)).then_some(due)
    }

    /// Waits for further growth beyond `in_use` bytes, instead of making the compaction that was due.
    pub fn postpone(&mut self, in_use: u64) {
        self.low = Some(in_use);
    }

    /// Records that a compaction up to `revision` begins after the latest sample.
    pub fn begin(&mut self, series: &SpaceSeries, revision: i64) {
        self.low = series.latest().map(|reading| reading.in_use);
        self.fruitless = self.low.map(|in_use| PastCompaction { revision, in_use, written: series.written() });
    }

    /// Records how long that compaction has taken.
    pub fn finish(&mut self, seconds: u64) {
        self.last_seconds = seconds;
    }
}
