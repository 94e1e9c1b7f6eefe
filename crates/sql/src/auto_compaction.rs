//! Compacts the history automatically, like etcd's `auto-compaction-mode` (`server/etcdserver/api/v3compactor`).

use std::collections::VecDeque;
use std::time::Duration;

use crate::engine::error::EngineError;
use crate::engine::handle::Engine;
use crate::flags::AutoCompaction;
use crate::log::{LogLevel, log};

const REVISION_MODE_INTERVAL: Duration = Duration::from_secs(300);
/// In periodic mode, a compaction runs once per retention period, but at least this often.
const MAX_COMPACTION_INTERVAL: Duration = Duration::from_secs(3600);
const SAMPLES_PER_COMPACTION: u32 = 10;

/// The revisions that were sampled during the last retention period.
struct RevisionWindow {
    samples: VecDeque<i64>,
    capacity: usize,
    samples_since_compaction: u32,
}

impl RevisionWindow {
    /// Records the revision from the start of the interval that has just ended. If a compaction is due, returns the
    /// revision from one retention period ago.
    fn advance(&mut self, revision: i64) -> Option<i64> {
        self.samples.push_back(revision);
        self.samples_since_compaction = self.samples_since_compaction.saturating_add(1);
        if self.samples.len() < self.capacity {
            return None;
        }

        let oldest = self.samples.pop_front();
        if self.samples_since_compaction >= SAMPLES_PER_COMPACTION { oldest } else { None }
    }
}

/// Runs compactions while this server is the leader. Never returns.
pub async fn run(engine: &Engine, mode: AutoCompaction) {
    let (interval, capacity) = match mode {
        AutoCompaction::Off => return std::future::pending().await,
        AutoCompaction::Revisions(_) => (REVISION_MODE_INTERVAL, 0),
        AutoCompaction::Periodic(retention) => {
            let interval = retention.min(MAX_COMPACTION_INTERVAL) / SAMPLES_PER_COMPACTION;
            (interval, usize::try_from(retention.as_millis() / interval.as_millis().max(1)).unwrap_or(usize::MAX))
        }
    };

    let mut window = RevisionWindow { samples: VecDeque::new(), capacity, samples_since_compaction: 0 };
    loop {
        let sample = engine.header().revision;
        tokio::time::sleep(interval).await;

        let due = match mode {
            AutoCompaction::Revisions(count) => Some(engine.header().revision - count),
            _ => window.advance(sample),
        };
        let Some(revision) = due.filter(|revision| *revision > engine.compact_revision().max(1) && engine.is_leader())
        else {
            continue;
        };

        window.samples_since_compaction = 0;
        match engine.compact(revision, false).await {
            Ok(_) | Err(EngineError::Compacted) => log(LogLevel::Info, "compacted", &[("revision", &revision)]),
            Err(error) => log(LogLevel::Warn, "cannot compact", &[("error", &error)]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_periodic_compaction_keeps_one_retention_period() {
        for (capacity, expected) in [(10, vec![(10, 0), (20, 10), (30, 20), (40, 30)]), (25, vec![(25, 0), (35, 10)])] {
            let mut window = RevisionWindow { samples: VecDeque::new(), capacity, samples_since_compaction: 0 };
            let mut compactions = Vec::new();
            // The revision rises by one in each interval.
            for now in 1..=40 {
                if let Some(revision) = window.advance(now - 1) {
                    window.samples_since_compaction = 0;
                    compactions.push((now, revision));
                }
            }
            assert_eq!(compactions, expected);
        }
    }
}
