//! Decides from samples of etcd's metrics whether a disk stays slow, as opposed to having stalled once.

use std::time::Duration;

/// Syncs are slow if they take longer than this on average. etcd recommends a p99 of 10 ms.
const MAX_MEAN_SYNC: Duration = Duration::from_millis(100);
/// The number of consecutive slow samples that make a disk slow. One stall can affect two samples.
const MIN_SLOW_SAMPLES: usize = 3;
/// A slow sample is forgotten after this long without any sync.
const SAMPLE_TTL_MS: u64 = 120_000;

/// The WAL syncs since etcd has started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SyncTotals {
    pub count: u64,
    pub time: Duration,
}

/// Follows the totals of one server, which should be sampled about every ten seconds.
#[derive(Clone, Debug, Default)]
pub struct SlowDiskDetector {
    last: Option<SyncTotals>,
    slow_samples: usize,
    /// The time and the mean of the last slow sample, in milliseconds.
    last_slow: (u64, u64),
}

impl SlowDiskDetector {
    pub fn add(&mut self, now_ms: u64, totals: SyncTotals) {
        let Some(before) = self.last.replace(totals) else { return };
        let count = totals.count.checked_sub(before.count).and_then(|count| u32::try_from(count).ok());
        let Some(mean) = count.and_then(|count| totals.time.checked_sub(before.time)?.checked_div(count)) else {
            return;
        };
        if mean <= MAX_MEAN_SYNC || self.is_expired(now_ms) {
            self.slow_samples = 0;
        }
        if mean > MAX_MEAN_SYNC {
            self.slow_samples += 1;
            self.last_slow = (now_ms, u64::try_from(mean.as_millis()).unwrap_or(u64::MAX));
        }
    }

    const fn is_expired(&self, now_ms: u64) -> bool {
        now_ms.abs_diff(self.last_slow.0) > SAMPLE_TTL_MS
    }

    /// Returns the mean duration of a sync in milliseconds, if the disk is slow.
    #[must_use]
    pub fn slow_sync_ms(&self, now_ms: u64) -> Option<u64> {
        (self.slow_samples >= MIN_SLOW_SAMPLES && !self.is_expired(now_ms)).then_some(self.last_slow.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_disk_that_stays_slow_is_reported() {
        let idle = [(0, 0); 13];
        for (samples, expected) in [
            (vec![(10, 3000); 3], Some(300)),
            (vec![(10, 3000); 2], None),
            (vec![(1, 3500), (1, 3500), (10, 20), (1, 3500)], None),
            (vec![(1, 300), (0, 0), (1, 300), (0, 0), (1, 200)], Some(200)),
            ([&[(10, 3000); 3][..], &[(10, 20)]].concat(), None),
            ([&[(10, 3000); 3][..], &idle].concat(), None),
            ([&[(10, 3000); 2][..], &idle, &[(10, 3000)]].concat(), None),
        ] {
            let (mut detector, mut totals, mut now_ms) = (SlowDiskDetector::default(), SyncTotals::default(), 0);
            detector.add(now_ms, totals);
            for (count, ms) in &samples {
                totals = SyncTotals { count: totals.count + count, time: totals.time + Duration::from_millis(*ms) };
                now_ms += 10_000;
                detector.add(now_ms, totals);
            }
            assert_eq!(detector.slow_sync_ms(now_ms), expected, "{samples:?}");
        }
    }
}
