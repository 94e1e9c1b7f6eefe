//! The database's size over time. Older samples are thinned out, so that a few hundred samples cover both the last
//! seconds and the last weeks.

use super::traffic::WriteTraffic;

const SAMPLE_TTL_MS: u64 = 14 * 86_400_000;
const MAX_CONTENTS_READINGS: usize = 128;
/// Two samples are merged once their period is this many times shorter than their age.
const AGE_PER_PERIOD: u64 = 10;
/// The period over which the current write rate is measured.
const RATE_PERIOD_MS: u64 = 3000;
/// The pages in use vary by this much from one commit to the next. A larger drop is due to a compaction.
const MAX_JITTER_BYTES: i64 = 128 << 10;

/// The state of the database at one time. Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SizeReading {
    /// A monotonic time, which must not be earlier than the time at which `revision` was read.
    pub at_ms: u64,
    pub revision: i64,
    pub file: u64,
    pub in_use: u64,
}

/// The live data at one time, from reading the whole database.
#[derive(Clone, Copy, Debug, Default)]
pub struct ContentsReading {
    pub at_ms: u64,
    pub key_bytes: u64,
    pub lease_bytes: u64,
}

#[derive(Clone, Debug)]
pub(super) struct SpaceSample {
    pub reading: SizeReading,
    /// The highest `in_use` since the previous sample.
    pub peak: u64,
    /// The size of all created keys minus the size of all deleted keys, since the series began.
    pub gained: i64,
    /// The highest `gained` since the previous sample.
    pub peak_gained: i64,
    /// The writes since the previous sample.
    pub traffic: WriteTraffic,
}

/// The samples of one database, oldest first.
#[derive(Clone, Debug, Default)]
pub struct SpaceSeries {
    pub(super) samples: Vec<SpaceSample>,
    pub(super) contents: Vec<ContentsReading>,
    /// The size of the records that were written between compactions, and of the pages that they have filled.
    record_bytes: i64,
    page_bytes: i64,
    written: u64,
}

impl SpaceSeries {
    /// Adds a reading, with the writes since the previous reading.
    pub fn push(&mut self, reading: SizeReading, traffic: WriteTraffic) {
        let filled = self.latest().map(|last| reading.in_use.cast_signed() - last.in_use.cast_signed());
        if let Some(filled) = filled.filter(|filled| traffic.observed_ms > 0 && *filled > -MAX_JITTER_BYTES) {
            self.record_bytes += traffic.total.bytes.cast_signed();
            self.page_bytes += filled;
        }
        self.written +=
            if traffic.observed_ms > 0 { traffic.total.bytes } else { filled.unwrap_or(0).max(0).unsigned_abs() };
        let change = traffic.total.created_bytes.cast_signed() - traffic.total.deleted_bytes.cast_signed();
        let gained = self.samples.last().map_or(0, |last| last.gained) + change;
        self.samples.push(SpaceSample { reading, peak: reading.in_use, gained, peak_gained: gained, traffic });

        let age = |sample: &SpaceSample| reading.at_ms.saturating_sub(sample.reading.at_ms);
        self.samples.retain(|sample| age(sample) <= SAMPLE_TTL_MS);
        for index in (2..self.samples.len()).rev() {
            let Some([before, _, later]) = self.samples.get(index - 2..=index) else { continue };
            if age(before).saturating_sub(age(later)) * AGE_PER_PERIOD <= age(later) {
                let earlier = self.samples.remove(index - 1);
                let later = &mut self.samples[index - 1];
                later.peak = later.peak.max(earlier.peak);
                later.peak_gained = later.peak_gained.max(earlier.peak_gained);
                later.traffic.merge(&earlier.traffic);
                later.traffic.shrink();
            }
        }
    }

    #[must_use]
    pub fn latest(&self) -> Option<SizeReading> {
        self.samples.last().map(|sample| sample.reading)
    }

    /// Returns the bytes per second at which pages were filled in the last few seconds, or in `min_period_ms` if that
    /// is longer. What a compaction has freed meanwhile does not count.
    #[must_use]
    pub fn fill_rate(&self, min_period_ms: u64) -> u64 {
        let mut bytes = 0;
        let mut period_ms = 0;
        for (later, earlier) in self.samples.iter().rev().zip(self.samples.iter().rev().skip(1)) {
            bytes += later.reading.in_use.saturating_sub(earlier.reading.in_use).max(later.traffic.total.bytes);
            period_ms += later.reading.at_ms.saturating_sub(earlier.reading.at_ms);
            if period_ms >= RATE_PERIOD_MS.max(min_period_ms) {
                break;
            }
        }
        bytes * 1000 / period_ms.max(1000)
    }

    /// Returns the size of the pages that hold 100 bytes of records, which depends on the size of the values.
    pub(super) fn page_percent(&self) -> i64 {
        (self.page_bytes.saturating_mul(100) / self.record_bytes.max(1)).clamp(100, 200)
    }

    /// Returns the newest revision that is known to have been current `age_ms` ago or earlier.
    pub(super) fn revision_aged(&self, age_ms: u64) -> Option<i64> {
        let cutoff = self.latest()?.at_ms.checked_sub(age_ms)?;
        self.samples.iter().rfind(|sample| sample.reading.at_ms <= cutoff).map(|sample| sample.reading.revision)
    }

    /// Returns the number of seconds that the history after `revision` covers at least.
    #[must_use]
    pub fn seconds_after(&self, revision: i64) -> u64 {
        let first = self.samples.iter().find(|sample| sample.reading.revision >= revision);
        self.latest().zip(first).map_or(0, |(now, first)| now.at_ms.saturating_sub(first.reading.at_ms) / 1000)
    }

    /// Estimates the size of the history after `revision`. Whatever was written unobserved counts as history.
    pub(super) fn max_history_bytes(&self, revision: i64) -> u64 {
        let mut bytes = 0;
        for sample in self.samples.iter().rev().take_while(|sample| sample.reading.revision > revision) {
            if sample.traffic.observed_ms == 0 {
                return bytes + sample.reading.in_use;
            }
            let writes = sample.traffic.total;
            bytes += writes.bytes - writes.created_bytes + writes.deleted_bytes;
        }
        bytes
    }

    /// Returns the bytes that clients have written since the series began. While the writes are not observed, any
    /// growth counts.
    pub(super) fn written(&self) -> u64 {
        self.written
    }

    /// Returns the last sampled revision up to which less than `bytes` of history was observed after `revision`.
    /// Returns `None` if that is true of all samples.
    pub(super) fn start_of_history(&self, revision: i64, bytes: u64) -> Option<i64> {
        let mut start = revision;
        let mut history = 0;
        for sample in self.samples.iter().filter(|sample| sample.reading.revision > revision) {
            history += sample.traffic.total.history_bytes();
            if history >= bytes {
                // If a merged sample mostly has new keys, nearly all of its revisions would free nothing either.
                let is_import = sample.traffic.total.gained_bytes() > sample.traffic.total.history_bytes();
                return Some(if is_import { sample.reading.revision } else { start });
            }
            start = sample.reading.revision;
        }
        None
    }

    /// Adds a measurement of the live data.
    pub fn push_contents(&mut self, reading: ContentsReading) {
        if self.contents.len() >= MAX_CONTENTS_READINGS {
            let older: Vec<_> = self.contents.drain(..MAX_CONTENTS_READINGS / 2).step_by(2).collect();
            self.contents.splice(..0, older);
        }
        self.contents.push(reading);
    }

    /// Returns the writes after the sample at `index`.
    pub(super) fn traffic_after(&self, index: usize) -> WriteTraffic {
        let mut all = WriteTraffic::default();
        for sample in self.samples.iter().skip(index + 1).filter(|sample| sample.traffic.observed_ms > 0) {
            all.merge(&sample.traffic);
        }
        all
    }
}
