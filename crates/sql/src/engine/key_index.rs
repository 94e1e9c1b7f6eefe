//! The in-memory index of all keys and their versions. The values stay in SQLite.
//!
//! Each key has its versions in revision order. A read at a revision returns the last version up to that revision,
//! unless that version is a deletion. The index also contains the versions of an uncommitted batch, but readers never
//! see them, because they read at an older revision.
//!
//! Keys are grouped in blocks that count their live keys. This makes paginated reads fast, because each response must
//! include the number of keys in the whole range.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use bytes::Bytes;
use quorate_base::checksum::crc32c;

use super::key_range::{KeyRange, RangeEnd};
use crate::store::{self, LogRow, RowKind};

/// The metadata of one version of a key. Each version takes about 50 bytes of memory until it is compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyVersion {
    /// The revision that wrote this version (etcd's `mod_revision`).
    pub revision: i64,
    /// The revision that created the key (etcd's `create_revision`), or 0 for a deletion.
    pub created: i64,
    /// The number of puts since the key was created (etcd's `version`), or 0 for a deletion.
    pub changes: i64,
    /// The ID of the attached lease, or 0.
    pub lease: i64,
    /// The ID of the row in the table `log` that holds the value.
    pub row: i64,
    /// The size of the value in bytes.
    pub size: u32,
    pub is_deletion: bool,
    /// A checksum of the value, or 0 if values are not checked, as on the SQLite datastore. It fits into the padding.
    pub value_check: u16,
}

/// All versions of one key. The newest version is stored inline, so that most reads need not follow a pointer.
#[derive(Debug)]
struct KeyHistory {
    newest: KeyVersion,
    older: Vec<KeyVersion>,
}

/// The limit on keys in a block. It is small, so that inserting a key in the middle is cheap.
const MAX_BLOCK_KEYS: usize = if cfg!(test) { 4 } else { 64 };

/// A sorted run of keys, from the block's lower bound up to the lower bound of the next block.
#[derive(Debug, Default)]
struct KeyBlock {
    keys: Vec<(Bytes, KeyHistory)>,
    /// The number of keys whose newest version is not a deletion.
    existing: usize,
    /// An upper bound on the revisions in this block.
    newest: i64,
}

impl KeyVersion {
    /// Returns the metadata of a row whose value has `size` bytes.
    #[must_use]
    pub fn of(row: &LogRow<'_>, size: u32) -> Self {
        Self {
            revision: row.revision,
            created: row.created,
            changes: row.version,
            lease: row.lease,
            row: row.id,
            size,
            is_deletion: row.kind == RowKind::Deletion,
            value_check: 0,
        }
    }

    /// Returns this version with the checksum of its value.
    #[must_use]
    pub fn with_check(self, value: &[u8]) -> Self {
        let [low, high, ..] = crc32c(value).to_le_bytes();
        Self { value_check: u16::from_le_bytes([low, high]).max(1), ..self }
    }

    /// Fails if a value that was read from disk does not match this version's checksum.
    pub fn verify(self, value: &[u8]) -> rusqlite::Result<()> {
        let is_intact = self.value_check == 0 || self.with_check(value).value_check == self.value_check;
        if is_intact { Ok(()) } else { Err(store::checksum_mismatch()) }
    }
}

/// The result of counting a part of a key range.
#[derive(Clone, Debug)]
pub struct PartialCount {
    pub count: usize,
    /// The key after which to continue counting, or `None` if the whole range has been counted.
    pub next: Option<Bytes>,
}

/// Maps each key to its versions, like etcd's `treeIndex`.
#[derive(Debug, Default)]
pub struct KeyIndex {
    /// The blocks by their lower bound. The lower bound of the first block is the empty key.
    blocks: BTreeMap<Bytes, KeyBlock>,
}

impl KeyHistory {
    /// Returns the version that is current at `revision`, if the key exists at that revision.
    fn at(&self, revision: i64) -> Option<&KeyVersion> {
        let known = if self.newest.revision <= revision {
            Some(&self.newest)
        } else {
            let after = self.older.partition_point(|version| version.revision <= revision);
            after.checked_sub(1).map(|last| &self.older[last])
        };
        known.filter(|version| !version.is_deletion)
    }

    /// Removes the versions that are superseded at `revision`, and adds their row IDs to `removed`. Returns whether no
    /// version is left.
    fn compact(&mut self, revision: i64, removed: &mut Vec<i64>) -> bool {
        let is_past = |version: &KeyVersion| version.revision <= revision;
        let is_kept = |version: &KeyVersion| !version.is_deletion || version.revision == revision;
        let is_over = is_past(&self.newest);
        let old = if is_over { self.older.len() } else { self.older.partition_point(is_past) };
        // Keep the last version up to `revision`, because a read at that revision returns it.
        let superseded = if is_over { old } else { old - usize::from(old > 0 && is_kept(&self.older[old - 1])) };
        if superseded > 0 {
            removed.extend(self.older.drain(..superseded).map(|version| version.row));
            self.older.shrink_to_fit();
        }
        let is_gone = is_over && !is_kept(&self.newest);
        removed.extend(is_gone.then_some(self.newest.row));
        is_gone
    }
}

impl KeyBlock {
    /// Searches for `key`. Returns its index, or as an error the index at which it would be inserted.
    fn position(&self, key: &[u8]) -> Result<usize, usize> {
        self.keys.binary_search_by(|(known, _)| known[..].cmp(key))
    }

    /// Returns the position of the first key after `after`, or of the start of the range if `after` is `None`.
    fn start_index(&self, range: &KeyRange, after: Option<&[u8]>) -> usize {
        match after {
            Some(after) => self.position(after).map_or_else(|place| place, |found| found + 1),
            None => self.position(&range.start).unwrap_or_else(|place| place),
        }
    }

    /// Returns the position just after the last key of the range in this block.
    fn end_index(&self, range: &KeyRange) -> usize {
        match &range.end {
            RangeEnd::Before(end) if self.keys.last().is_some_and(|(key, _)| key >= end) => {
                self.position(end).unwrap_or_else(|place| place)
            }
            RangeEnd::Single => match self.position(&range.start) {
                Ok(found) => found + 1,
                Err(place) => place,
            },
            RangeEnd::Before(_) | RangeEnd::Open => self.keys.len(),
        }
    }

    /// Counts the keys at the positions `part` that exist at `revision`.
    fn count(&self, part: Range<usize>, revision: i64) -> usize {
        if part.len() == self.keys.len() && self.newest <= revision {
            return self.existing;
        }
        self.keys[part].iter().filter(|(_, versions)| versions.at(revision).is_some()).count()
    }

    /// Adds a newer version to the key at the position `place`.
    fn push_version(&mut self, place: usize, version: KeyVersion) -> &Bytes {
        self.newest = self.newest.max(version.revision);
        let (key, versions) = &mut self.keys[place];
        let older = std::mem::replace(&mut versions.newest, version);
        self.existing = self.existing + usize::from(!version.is_deletion) - usize::from(!older.is_deletion);
        versions.older.push(older);
        key
    }

    /// Inserts a new key. If that splits the block, returns the new block and its lower bound.
    fn insert_key(&mut self, place: usize, key: Bytes, version: KeyVersion) -> Option<(Bytes, Self)> {
        self.newest = self.newest.max(version.revision);
        self.existing += usize::from(!version.is_deletion);
        self.keys.insert(place, (key, KeyHistory { newest: version, older: Vec::new() }));
        self.split(place)
    }

    /// Splits off the second half of the block if it has too many keys. If the key was added at the end, only that key
    /// is split off, so that inserting in order leaves full blocks.
    fn split(&mut self, added: usize) -> Option<(Bytes, Self)> {
        if self.keys.len() <= MAX_BLOCK_KEYS {
            return None;
        }
        let at = if added + 1 == self.keys.len() { added } else { MAX_BLOCK_KEYS / 2 };
        let keys = self.keys.split_off(at);
        let existing = keys.iter().filter(|(_, versions)| !versions.newest.is_deletion).count();
        self.existing -= existing;
        Some((keys.first()?.0.clone(), Self { keys, existing, newest: self.newest }))
    }
}

impl KeyIndex {
    fn block(&self, key: &[u8]) -> Option<&KeyBlock> {
        self.blocks.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back().map(|(_, block)| block)
    }

    fn block_mut(&mut self, key: &[u8]) -> Option<&mut KeyBlock> {
        self.blocks.range_mut::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back().map(|(_, block)| block)
    }

    /// Returns the block that `key` belongs in. It never returns `None`, because the first block starts at the empty
    /// key.
    fn block_for_insert(&mut self, key: &[u8]) -> Option<&mut KeyBlock> {
        if self.blocks.is_empty() {
            self.blocks.insert(Bytes::new(), KeyBlock::default());
        }
        self.block_mut(key)
    }

    /// Returns the blocks that may contain keys of `range` after the key `after`, each with the positions of those
    /// keys.
    fn blocks_in_range<'i>(
        &'i self,
        range: &'i KeyRange,
        after: Option<&'i [u8]>,
    ) -> impl Iterator<Item = (&'i KeyBlock, Range<usize>)> {
        let from = after.unwrap_or(&range.start);
        let following = self.blocks.range::<[u8], _>((Bound::Excluded(from), Bound::Unbounded));
        // The bound above is exclusive, because a block that starts exactly at `from` is `first` below.
        let following = following.take_while(|(first, _)| range.end != RangeEnd::Single && range.is_before_end(first));
        let first = self.block(from).into_iter().map(move |block| {
            let end = block.end_index(range);
            (block, block.start_index(range, after).min(end)..end)
        });
        // The later blocks lie entirely after the start of the range. Searching them for it would dominate the time of
        // a count.
        first.chain(following.map(|(_, block)| (block, 0..block.end_index(range))))
    }

    /// Returns the version of `key` that is current at `revision`, if the key exists at that revision.
    #[must_use]
    pub fn find(&self, key: &[u8], revision: i64) -> Option<KeyVersion> {
        let block = self.block(key)?;
        block.keys[block.position(key).ok()?].1.at(revision).copied()
    }

    /// Returns the number of keys, including deleted keys that have not been compacted.
    #[must_use]
    #[allow(clippy::len_without_is_empty, reason = "not needed")]
    pub fn len(&self) -> usize {
        self.blocks.values().map(|block| block.keys.len()).sum()
    }

    /// Adds the newest version of a key. Returns the index's own copy of the key.
    pub fn push(&mut self, key: &[u8], version: KeyVersion) -> Bytes {
        let Some(block) = self.block_for_insert(key) else { return Bytes::new() };
        match block.position(key) {
            Ok(place) => block.push_version(place, version).clone(),
            Err(place) => {
                let key = Bytes::copy_from_slice(key);
                let half = block.insert_key(place, key.clone(), version);
                self.blocks.extend(half);
                key
            }
        }
    }

    /// Adds the newest version of a key like [`Self::push`], but takes ownership of the key instead of copying it.
    pub fn insert(&mut self, key: Bytes, version: KeyVersion) {
        let Some(block) = self.block_for_insert(&key) else { return };
        match block.position(&key) {
            Ok(place) => _ = block.push_version(place, version),
            Err(place) => {
                let half = block.insert_key(place, key, version);
                self.blocks.extend(half);
            }
        }
    }

    /// Removes the newest version of a key, to undo [`Self::push`].
    pub fn pop(&mut self, key: &[u8]) {
        let Some(block) = self.block_mut(key) else { return };
        let Ok(place) = block.position(key) else { return };
        let versions = &mut block.keys[place].1;
        block.existing -= usize::from(!versions.newest.is_deletion);
        match versions.older.pop() {
            Some(older) => {
                block.existing += usize::from(!older.is_deletion);
                versions.newest = older;
            }
            None => drop(block.keys.remove(place)),
        }
    }

    /// Calls `visit` for each key of `range` that follows `after` and exists at `revision`. It stops when `visit`
    /// returns false or after examining `most` keys, and then returns the key after which to resume.
    pub fn visit(
        &self,
        range: &KeyRange,
        after: Option<&[u8]>,
        revision: i64,
        most: usize,
        mut visit: impl FnMut(&Bytes, &KeyVersion) -> bool,
    ) -> Option<Bytes> {
        let mut seen = 0;
        for (block, part) in self.blocks_in_range(range, after) {
            for (key, versions) in &block.keys[part] {
                seen += 1;
                let goes_on = versions.at(revision).is_none_or(|version| visit(key, version));
                if !goes_on || seen == most {
                    return Some(key.clone());
                }
            }
        }
        None
    }

    /// Returns all keys of `range` that exist at `revision`, with their versions.
    #[must_use]
    pub fn collect_range(&self, range: &KeyRange, revision: i64) -> Vec<(Bytes, KeyVersion)> {
        // Nearly every transaction compares one key, which needs only a single search.
        if range.end == RangeEnd::Single {
            return self
                .find(&range.start, revision)
                .map(|version| (range.start.clone(), version))
                .into_iter()
                .collect();
        }
        let mut found = Vec::new();
        self.visit(range, None, revision, usize::MAX, |key, version| {
            found.push((key.clone(), *version));
            true
        });
        found
    }

    /// Counts the keys of `range` that follow `after` and exist at `revision`. It stops after about `most` blocks.
    #[must_use]
    pub fn count(&self, range: &KeyRange, after: Option<&[u8]>, revision: i64, most: usize) -> PartialCount {
        let mut count = 0;
        for (seen, (block, part)) in self.blocks_in_range(range, after).enumerate() {
            let last = if part.is_empty() { None } else { Some(&block.keys[part.end - 1].0) };
            count += block.count(part, revision);
            if let Some(last) = last
                && seen + 1 >= most
            {
                return PartialCount { count, next: Some(last.clone()) };
            }
        }
        PartialCount { count, next: None }
    }

    /// Calls `each` for every key that exists at `revision`, until it returns false.
    pub fn for_each_at(&self, revision: i64, mut each: impl FnMut(&Bytes, &KeyVersion) -> bool) {
        for (key, versions) in self.blocks.values().flat_map(|block| &block.keys) {
            if versions.at(revision).is_some_and(|version| !each(key, version)) {
                return;
            }
        }
    }

    /// Removes the versions that are superseded at `revision`, and adds their row IDs to `removed`. Each key keeps its
    /// last version up to that revision, but a deletion is kept only if it happened at exactly that revision (etcd
    /// `key_index.go`, `compact`).
    ///
    /// It starts after the block whose lower bound is `after`, and processes whole blocks until it has seen `most`
    /// keys. Returns the value of `after` for the next call, or `None` when it has finished.
    pub fn compact(
        &mut self,
        revision: i64,
        after: Option<&[u8]>,
        most: usize,
        removed: &mut Vec<i64>,
    ) -> Option<Bytes> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut last = None;
        let mut empty = Vec::new();
        let mut seen = 0;

        for (first, block) in self.blocks.range_mut::<[u8], _>((from, Bound::Unbounded)) {
            seen += block.keys.len();
            block.keys.retain_mut(|(_, versions)| !versions.compact(revision, removed));
            if block.keys.len() < block.keys.capacity() / 2 {
                block.keys.shrink_to_fit();
            }
            if block.keys.is_empty() && !first.is_empty() {
                empty.push(first.clone());
            }
            if seen >= most {
                last = Some(first.clone());
                break;
            }
        }

        for first in empty {
            self.blocks.remove(&first);
        }
        last
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn version(revision: i64, is_deletion: bool) -> KeyVersion {
        KeyVersion {
            revision,
            created: revision,
            changes: 1,
            lease: 0,
            row: revision,
            size: 0,
            is_deletion,
            value_check: 0,
        }
    }

    fn all() -> KeyRange {
        KeyRange { start: Bytes::from_static(b"\0"), end: RangeEnd::Open }
    }

    fn count(index: &KeyIndex, range: &KeyRange, revision: i64, most: usize) -> usize {
        let (mut all, mut after) = (0, None);
        loop {
            let PartialCount { count: some, next } = index.count(range, after.as_deref(), revision, most);
            (all, after) = (all + some, next);
            if after.is_none() {
                return all;
            }
        }
    }

    fn keys(index: &KeyIndex, range: &KeyRange, revision: i64, most: usize) -> Vec<(u8, i64)> {
        let (mut found, mut after) = (Vec::new(), None);
        loop {
            let add = |key: &Bytes, version: &KeyVersion| {
                found.push((key[0], version.revision));
                true
            };
            after = index.visit(range, after.as_deref(), revision, most, add);
            if after.is_none() {
                return found;
            }
        }
    }

    proptest! {
        /// Compares the index with a separate map for each revision. After a compaction, all remaining revisions must
        /// read as before.
        #[test]
        fn each_revision_reads_as_it_was(
            changes in proptest::collection::vec((1u8..24, any::<bool>()), 1..120), at in 0usize..120, most in 1usize..8,
            start in 0u8..26, end in 0u8..26,
        ) {
            let mut index = KeyIndex::default();
            let mut states = vec![BTreeMap::<u8, i64>::new()];
            for (key, deletes) in &changes {
                let revision = i64::try_from(states.len()).unwrap();
                let mut state = states.last().unwrap().clone();
                let deletes = *deletes && state.contains_key(key);
                if deletes { state.remove(key); } else { state.insert(*key, revision); }
                index.push(&[*key], version(revision, deletes));
                states.push(state);
            }
            let expected = |revision: usize| states[revision].iter().map(|(key, at)| (*key, *at)).collect::<Vec<_>>();
            let part = KeyRange { start: Bytes::from(vec![start]), end: RangeEnd::Before(Bytes::from(vec![end])) };
            let check = |index: &KeyIndex, revision: usize| {
                let (at, expected) = (revision.try_into().unwrap(), expected(revision));
                prop_assert_eq!(count(index, &all(), at, most), expected.len());
                prop_assert_eq!(&keys(index, &all(), at, most), &expected);
                let within: Vec<_> = expected.into_iter().filter(|(key, _)| (start..end).contains(key)).collect();
                prop_assert_eq!(count(index, &part, at, most), within.len());
                prop_assert_eq!(keys(index, &part, at, most), within);
                Ok(())
            };
            // A batch that is rolled back leaves no trace.
            for key in 0..30 {
                index.push(&[key], version(1000, key % 2 == 0));
            }
            for key in 0..30 {
                index.pop(&[key]);
            }
            for revision in 0..states.len() {
                check(&index, revision)?;
            }
            let at = at.min(changes.len());
            let (mut after, mut removed) = (None, Vec::new());
            loop {
                after = index.compact(at.try_into().unwrap(), after.as_deref(), most, &mut removed);
                if after.is_none() { break; }
            }
            for revision in at..states.len() {
                check(&index, revision)?;
            }
            // Every version was either kept or reported as removed, exactly once.
            let kept: usize = index.blocks.values().flat_map(|block| &block.keys).map(|(_, versions)| 1 + versions.older.len()).sum();
            removed.sort_unstable();
            removed.dedup();
            prop_assert_eq!(kept + removed.len(), changes.len());
        }
    }

    #[test]
    fn a_deletion_stays_only_if_it_was_made_at_the_compacted_revision() {
        let mut index = KeyIndex::default();
        for (revision, deletes) in [(2, false), (3, true), (5, false)] {
            index.push(b"a", version(revision, deletes));
        }
        let mut removed = Vec::new();
        index.compact(3, None, 10, &mut removed);
        assert_eq!(removed, [2]);
        index.compact(4, None, 10, &mut removed);
        assert_eq!(removed, [2, 3]);
        assert_eq!(index.find(b"a", 5).unwrap().revision, 5);
        assert_eq!(index.find(b"a", 4), None);
    }

    #[test]
    fn ranges_are_those_of_etcd() {
        let mut index = KeyIndex::default();
        for (revision, key) in [(2, b"a"), (3, b"b"), (4, b"c")] {
            index.push(key, version(revision, false));
        }
        let read = |key: &'static [u8], end: &'static [u8]| {
            let range = KeyRange::of(&Bytes::from_static(key), &Bytes::from_static(end));
            keys(&index, &range, 9, 100).into_iter().map(|(key, _)| char::from(key)).collect::<String>()
        };
        for (key, end, found) in [
            (&b"b"[..], &b""[..], "b"),
            (b"x", b"", ""),
            (b"a", b"c", "ab"),
            (b"b", b"\0", "bc"),
            (b"\0", b"\0", "abc"),
            (b"c", b"c", ""),
            (b"c", b"a", ""),
        ] {
            assert_eq!(read(key, end), found, "{key:?} {end:?}");
        }
    }
}
