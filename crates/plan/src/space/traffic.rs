//! Counts the writes under each prefix, and tells new keys from rewritten and deleted keys.

use super::prefixes::{MAX_PREFIX_BYTES, PrefixFigures, PrefixTable, prefixes_of};

/// The bytes that a record needs in addition to its key and value, for its revisions and its place in a page.
const RECORD_OVERHEAD_BYTES: u64 = 50;
/// The number of prefixes that are kept for a past period.
const MAX_KEPT_PREFIXES: usize = 48;
/// The number of prefixes whose usual key size is remembered.
const MAX_SIZED_PREFIXES: usize = 512;

/// What a write did to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    Created,
    Rewritten,
    Deleted,
}

/// The number and the size of some writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct WriteCounts {
    pub created: u64,
    pub rewritten: u64,
    pub deleted: u64,
    /// The size of all records that were written.
    pub bytes: u64,
    pub created_bytes: u64,
    /// The estimated size of the deleted keys, because a watch does not report it.
    pub deleted_bytes: u64,
}

impl WriteCounts {
    /// Returns the growth of the live data, which compaction cannot remove.
    pub fn gained_bytes(&self) -> u64 {
        let by_count = self.created.saturating_sub(self.deleted) * (self.created_bytes / self.created.max(1));
        by_count.min(self.created_bytes.saturating_sub(self.deleted_bytes))
    }

    pub fn history_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.gained_bytes())
    }
}

impl PrefixFigures for WriteCounts {
    fn add(&mut self, other: &Self) {
        self.created += other.created;
        self.rewritten += other.rewritten;
        self.deleted += other.deleted;
        self.bytes += other.bytes;
        self.created_bytes += other.created_bytes;
        self.deleted_bytes += other.deleted_bytes;
    }

    fn weights(&self) -> [u64; 2] {
        [self.bytes, self.created_bytes + self.deleted_bytes]
    }
}

/// The writes of one period.
#[derive(Clone, Debug, Default)]
pub struct WriteTraffic {
    /// For how much of the period the writes were being counted.
    pub(super) observed_ms: u64,
    pub(super) total: WriteCounts,
    pub(super) prefixes: PrefixTable<WriteCounts>,
}

impl WriteTraffic {
    pub(super) fn merge(&mut self, other: &Self) {
        self.observed_ms += other.observed_ms;
        self.total.add(&other.total);
        self.prefixes.merge(&other.prefixes);
    }

    pub(super) fn shrink(&mut self) {
        self.prefixes.shrink_to(MAX_KEPT_PREFIXES);
    }

    /// Returns the mean size of the keys that were created closest to `key`, and the length of their common prefix.
    fn usual_size(&self, key: &[u8]) -> Option<UsualSize> {
        let known = prefixes_of(key).filter_map(|prefix| Some((prefix.len(), self.prefixes.get(prefix)?)));
        let size = |(prefix_length, counts): (usize, &WriteCounts)| {
            Some(UsualSize { prefix_length, bytes: counts.created_bytes.checked_div(counts.created)? })
        };
        std::iter::once((0, &self.total)).chain(known).filter_map(size).last()
    }
}

struct UsualSize {
    prefix_length: usize,
    bytes: u64,
}

/// Counts writes as they happen.
#[derive(Debug, Default)]
pub struct WriteCounter {
    current: WriteTraffic,
    /// All earlier periods, from which the size of a deleted key is estimated.
    earlier: WriteTraffic,
}

impl WriteCounter {
    pub fn count(&mut self, key: &[u8], value_bytes: usize, kind: WriteKind) {
        let bytes = (key.len() + value_bytes) as u64 + RECORD_OVERHEAD_BYTES;
        let mut counts = WriteCounts { bytes, ..WriteCounts::default() };
        match kind {
            WriteKind::Created => (counts.created, counts.created_bytes) = (1, bytes),
            WriteKind::Rewritten => counts.rewritten = 1,
            WriteKind::Deleted => {
                let sizes = [&self.current, &self.earlier].into_iter().filter_map(|known| known.usual_size(key));
                let usual = sizes.max_by_key(|size| size.prefix_length);
                (counts.deleted, counts.deleted_bytes) = (1, usual.map_or(bytes, |size| size.bytes));
            }
        }
        self.current.total.add(&counts);
        let mut counted = 0;
        for prefix in prefixes_of(key) {
            self.current.prefixes.add(prefix, &counts);
            counted = prefix.len();
        }
        // A single key can only matter if it is written again and again.
        if kind == WriteKind::Rewritten && (counted + 1..=MAX_PREFIX_BYTES).contains(&key.len()) {
            self.current.prefixes.add(key, &counts);
        }
    }

    /// Ends the current period, in which writes were counted for `observed_ms`, and returns its writes.
    pub fn take(&mut self, observed_ms: u64) -> WriteTraffic {
        let mut traffic = WriteTraffic { observed_ms, ..std::mem::take(&mut self.current) };
        traffic.shrink();
        if traffic.total.created > 0 {
            self.earlier.merge(&traffic);
            self.earlier.prefixes.shrink_to(MAX_SIZED_PREFIXES);
        }
        traffic
    }
}
