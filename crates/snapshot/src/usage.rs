//! Measures how much space the keys and their history use in a database, grouped by key prefix.
//!
//! The first pass finds the newest record of each key, and the second pass adds up the sizes. Memory is bounded in the
//! same way as in `inspect`: if the keys do not fit, both passes are repeated for each shard of the keys.

use std::collections::HashMap;

use quorate_boltdb::database::{BoltDatabase, LengthCheck};
use quorate_boltdb::keyspace;
use quorate_boltdb::keyspace::KeyRecord;
use quorate_boltdb::page::{DatabaseCorruption, ReadAt, ReadError};
use quorate_boltdb::walk::{BucketVisitor, CONTINUE, WalkFlow};
use quorate_etcd::keys::QUORATE_KEY_PREFIX;
use quorate_plan::space::outlook::LeaseUsage;
use quorate_plan::space::prefixes::{PrefixFigures, PrefixTable, prefixes_of};

use crate::inspect::key_tracking::{KeyHasher, KeyShard, MemoryLimits, NewestRecords, SupersededRecords};
use crate::inspect::meta_bucket::MetaBucket;

/// The maximum number of prefixes to track. Beyond that, the smallest prefixes are merged into one total.
const MAX_PREFIXES: usize = 8192;
/// Only this many bytes at the start of a key are used to determine its prefix.
const MAX_PREFIX_BYTES: usize = 64;

/// The space used by keys with a common prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyUsage {
    /// The number of keys that currently exist.
    pub keys: u64,
    /// The size of the current records of those keys.
    pub key_bytes: u64,
    /// The number of records, including older values and tombstones.
    pub records: u64,
    /// The size of all records.
    pub bytes: u64,
}

impl KeyUsage {
    pub fn add(&mut self, other: &Self) {
        self.keys += other.keys;
        self.key_bytes += other.key_bytes;
        self.records += other.records;
        self.bytes += other.bytes;
    }
}

impl PrefixFigures for KeyUsage {
    fn add(&mut self, other: &Self) {
        KeyUsage::add(self, other);
    }

    fn weights(&self) -> [u64; 2] {
        [self.bytes, self.key_bytes]
    }
}

/// The space that a database's keys and history use, in total and by prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceUsage {
    pub revision: i64,
    /// The revision up to which the history has been compacted.
    pub compact_revision: Option<i64>,
    /// The usage of all keys, including quorate's own.
    pub total: KeyUsage,
    /// The usage of quorate's own keys.
    pub own: KeyUsage,
    /// Each prefix with its usage, largest first.
    pub prefixes: Vec<(Vec<u8>, KeyUsage)>,
    /// The combined usage of the small prefixes that were dropped because there were too many to track.
    pub others: KeyUsage,
}

/// The usage of a database, with the details that explain why it is full.
#[derive(Clone, Debug, Default)]
pub struct DetailedUsage {
    pub keyspace: KeyspaceUsage,
    /// The prefix that accounts for most of the space, at whatever depth, and its usage.
    pub largest: Option<(Vec<u8>, KeyUsage)>,
    pub leases: LeaseUsage,
}

/// Measures the space usage of a database of `length` bytes.
pub fn measure<I: ReadAt + ?Sized>(image: &I, length: u64) -> Result<KeyspaceUsage, ReadError> {
    Ok(measure_in_detail(image, length)?.keyspace)
}

/// Like [`measure`], but also returns the largest prefix and the leases.
pub fn measure_in_detail<I: ReadAt + ?Sized>(image: &I, length: u64) -> Result<DetailedUsage, ReadError> {
    let limits = MemoryLimits::DEFAULT;
    let database = BoltDatabase::open(image, length, LengthCheck::AtLeast)?;
    let marks = MetaBucket::read(&database)?;
    let keys = KeyHasher::default();

    let mut counter = UsagePass {
        marks: &marks,
        keys: &keys,
        newest: NewestRecords::new(limits.newest, KeyShard::ALL),
        superseded: SupersededRecords::default(),
        place: 0,
        usage: KeyspaceUsage::default(),
        prefixes: HashMap::new(),
        hierarchy: PrefixTable::default(),
        last: 1,
    };

    let mut share = Some(KeyShard::ALL);
    while let Some(of_keys) = share {
        let newest = NewestRecords::new(limits.newest, of_keys);
        let superseded = std::mem::take(&mut counter.superseded);
        let mut finder = NewestRecordPass { marks: &marks, keys: &keys, newest, superseded, place: 0 };
        database.walk_bucket(b"key", &mut finder)?;
        let NewestRecordPass { mut newest, mut superseded, .. } = finder;
        newest.finish(&mut superseded);
        share = newest.shard().next();

        counter.newest = newest;
        counter.superseded = superseded;
        counter.place = 0;
        database.walk_bucket(b"key", &mut counter)?;
    }

    let compact = marks.compact_revision();
    let UsagePass { mut usage, prefixes, hierarchy, last, .. } = counter;
    usage.revision = last.max(compact.unwrap_or(1));
    usage.compact_revision = compact;
    usage.prefixes = prefixes.into_iter().collect();
    usage.prefixes.sort_by(|(left_name, left), (right_name, right)| {
        right.bytes.cmp(&left.bytes).then_with(|| left_name.cmp(right_name))
    });

    let largest = hierarchy.dominant(|share| share.bytes).map(|(name, share)| (name.to_vec(), share.clone()));
    let mut leases = LeasePass::default();
    database.walk_bucket(b"lease", &mut leases)?;

    Ok(DetailedUsage { keyspace: usage, largest, leases: leases.0 })
}

#[derive(Default)]
struct LeasePass(LeaseUsage);

impl BucketVisitor for LeasePass {
    fn pair(&mut self, key: &[u8], value: &[u8], _: u64) -> Result<WalkFlow, DatabaseCorruption> {
        self.0.count += 1;
        // A lease is so small that its entry in the page matters.
        self.0.bytes += quorate_plan::defrag::packed_size(1, (key.len() + value.len()) as u64);
        Ok(CONTINUE)
    }
}

/// Returns the revision of the last finished compaction. It reads only a few pages.
pub fn last_compaction<I: ReadAt + ?Sized>(image: &I, length: u64) -> Result<Option<i64>, ReadError> {
    Ok(MetaBucket::read(&BoltDatabase::open(image, length, LengthCheck::AtLeast)?)?.finished_compaction())
}

/// Returns the total size of the pages in use, in bytes. etcd's own figure can lag by one transaction.
pub fn in_use<I: ReadAt + ?Sized>(image: &I, length: u64) -> Result<u64, ReadError> {
    let database = BoltDatabase::open(image, length, LengthCheck::AtLeast)?;
    Ok(database.reachable_pages()?.count() * u64::from(database.meta().page_size))
}

fn parse_record<'a>(key: &[u8], value: &'a [u8], offset: u64) -> Result<KeyRecord<'a>, DatabaseCorruption> {
    keyspace::record(key, value).map_err(|what| DatabaseCorruption::new(offset, what))
}

/// The first pass, which finds the newest record of each key.
struct NewestRecordPass<'a> {
    marks: &'a MetaBucket,
    keys: &'a KeyHasher,
    newest: NewestRecords,
    superseded: SupersededRecords,
    place: u64,
}

impl BucketVisitor for NewestRecordPass<'_> {
    fn pair(&mut self, key: &[u8], value: &[u8], offset: u64) -> Result<WalkFlow, DatabaseCorruption> {
        let record = parse_record(key, value, offset)?;
        // A finished compaction has left only one record per key up to its revision.
        if !self.marks.is_compacted(record.revision.main) {
            self.newest.add(self.keys.hash(record.key), self.place, true, &mut self.superseded);
        }
        self.place += 1;
        Ok(CONTINUE)
    }
}

/// The second pass, which adds each record to the totals and to its prefix.
struct UsagePass<'a> {
    marks: &'a MetaBucket,
    keys: &'a KeyHasher,
    newest: NewestRecords,
    superseded: SupersededRecords,
    place: u64,
    usage: KeyspaceUsage,
    prefixes: HashMap<Vec<u8>, KeyUsage>,
    hierarchy: PrefixTable<KeyUsage>,
    last: i64,
}

impl BucketVisitor for UsagePass<'_> {
    fn pair(&mut self, key: &[u8], value: &[u8], offset: u64) -> Result<WalkFlow, DatabaseCorruption> {
        let record = parse_record(key, value, offset)?;
        self.last = record.revision.main;
        let place = self.place;
        self.place += 1;

        let hash = self.keys.hash(record.key);
        if !self.newest.shard().contains(hash) {
            return Ok(CONTINUE);
        }

        let is_newest = if self.marks.is_compacted(record.revision.main) {
            !self.newest.contains(hash)
        } else {
            !self.superseded.contains(place)
        };
        let is_there = record.is_put() && is_newest;
        let bytes = (key.len() + value.len()) as u64;
        let (keys, key_bytes) = if is_there { (1, bytes) } else { (0, 0) };
        let share = KeyUsage { keys, key_bytes, records: 1, bytes };

        self.usage.total.add(&share);
        if record.key.starts_with(QUORATE_KEY_PREFIX.as_bytes()) {
            self.usage.own.add(&share);
        }

        let prefix = grouping_prefix(record.key);
        // quorate's own keys must never look like keys that an operator could delete.
        if !record.key.starts_with(QUORATE_KEY_PREFIX.as_bytes()) {
            let mut levels = prefixes_of(record.key);
            for level in std::iter::once(levels.next().unwrap_or(prefix)).chain(levels) {
                self.hierarchy.add(level, &share);
            }
        }

        if let Some(known) = self.prefixes.get_mut(prefix) {
            known.add(&share);
            return Ok(CONTINUE);
        }
        if self.prefixes.len() >= MAX_PREFIXES {
            self.merge_smallest_prefixes();
        }
        self.prefixes.insert(prefix.to_vec(), share);
        Ok(CONTINUE)
    }
}

impl UsagePass<'_> {
    /// Stops tracking the smaller half of the prefixes, and adds their usage to `KeyspaceUsage::others`.
    fn merge_smallest_prefixes(&mut self) {
        let mut sizes: Vec<u64> = self.prefixes.values().map(|share| share.bytes).collect();
        let (_, median, _) = sizes.select_nth_unstable(MAX_PREFIXES / 2);
        let median = *median;
        let others = &mut self.usage.others;
        self.prefixes.retain(|_, share| {
            let stays = share.bytes > median;
            if !stays {
                others.add(share);
            }
            stays
        });
    }
}

/// Returns the prefix under which `key` is counted.
///
/// For example, `/registry/pods/default/web` gives `/registry/pods/`, `users/17` gives `users/`, and `lease-4f3a` gives
/// `lease-`. A key without a separator is grouped by its first 16 bytes.
fn grouping_prefix(key: &[u8]) -> &[u8] {
    let key = &key[..key.len().min(MAX_PREFIX_BYTES)];
    let lead = usize::from(key.first() == Some(&b'/'));
    let mut slashes = key.iter().enumerate().skip(lead).filter(|(_, byte)| **byte == b'/').map(|(at, _)| at + 1);
    let end = match (slashes.next(), slashes.next()) {
        (_, Some(second)) => second,
        (Some(first), None) => first,
        (None, None) => key.iter().position(|byte| b":.-_".contains(byte)).map_or(key.len().min(16), |at| at + 1),
    };
    &key[..end]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_put_together_by_how_they_begin() {
        for (key, expected) in [
            ("/registry/pods/default/web", "/registry/pods/"),
            ("/registry/pods", "/registry/"),
            ("users/17", "users/"),
            ("a/b/c", "a/b/"),
            ("lease-4f3a", "lease-"),
            ("x:1", "x:"),
            ("abcdefghijklmnopqrstuvwxyz", "abcdefghijklmnop"),
            ("", ""),
            ("/", "/"),
            ("//", "//"),
        ] {
            assert_eq!(grouping_prefix(key.as_bytes()), expected.as_bytes(), "{key}");
        }
        assert_eq!(grouping_prefix(&[b'a'; 500]).len(), 16);
    }
}
