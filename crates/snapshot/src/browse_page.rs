//! Reads one page of a snapshot's keys, or of one key's history, without holding the other keys in memory.
//!
//! A snapshot stores its changes in the order of their revisions, so every page requires a scan of the database.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use crate::browse::{BrowseError, KeyEvent, SnapshotValue, ValueDetail, for_each_change, sha256};
use crate::file::SnapshotFile;

/// The first keys of a selection, in sorted order.
#[derive(Debug)]
pub struct KeyPage<T> {
    pub keys: BTreeMap<Vec<u8>, T>,
    /// True if the selection has further keys.
    pub has_more: bool,
}

/// Returns the first `limit` keys that `is_selected` accepts, as of `revision`. The default is the newest revision.
///
/// `keep` receives the metadata of a key, with the digest of its value, and the value itself. It returns the data that
/// the page stores for the key. Apart from the page, this function needs a few dozen bytes for each deleted key.
pub fn first_keys<T>(
    snapshot: &SnapshotFile,
    is_selected: impl Fn(&[u8]) -> bool,
    revision: Option<i64>,
    limit: usize,
    keep: impl Fn(SnapshotValue, &[u8]) -> T,
) -> Result<KeyPage<T>, BrowseError> {
    let scan = |window: &mut KeyWindow<T>| {
        for_each_change(snapshot, revision, |change| match change.record.key {
            key if !is_selected(key) => {}
            key if change.record.is_tombstone => window.delete(key),
            key => window.put(key, || keep(SnapshotValue::from_change(change, ValueDetail::Digest), change.value)),
        })
    };
    let mut window = KeyWindow::new(limit);
    scan(&mut window)?;
    if window.restart_if_incomplete() {
        scan(&mut window)?;
    }
    Ok(window.into_page())
}

/// Returns the folder directly below `prefix` that contains `key`. A slash right after the prefix does not end a
/// folder, so the folders of the empty prefix are `/app/` and `/registry/`, and not just `/`.
#[must_use]
pub fn folder_of<'a>(key: &'a [u8], prefix: &[u8]) -> Option<&'a [u8]> {
    let start = prefix.len() + usize::from(prefix.last().is_none_or(|last| *last == b'/'));
    Some(&key[..=start + key.get(start..)?.iter().position(|byte| *byte == b'/')?])
}

/// The number of keys with a prefix, in total and in each folder.
#[derive(Debug, Default)]
pub struct FolderCounts {
    pub total: u64,
    pub folders: BTreeMap<Vec<u8>, u64>,
}

/// Counts the keys with `prefix`. This needs a few dozen bytes for each key.
pub fn count_by_folder(snapshot: &SnapshotFile, prefix: &[u8]) -> Result<FolderCounts, BrowseError> {
    let mut existing = HashSet::new();
    let mut folders = BTreeMap::<Vec<u8>, u64>::new();
    for_each_change(snapshot, None, |change| {
        let key = change.record.key;
        let is_deletion = change.record.is_tombstone;
        if !key.starts_with(prefix) {
            return;
        }
        let is_change = if is_deletion { existing.remove(&key_hash(key)) } else { existing.insert(key_hash(key)) };
        if is_change && let Some(folder) = folder_of(key, prefix) {
            let count = folders.entry(folder.to_vec()).or_default();
            *count = count.saturating_add_signed(if is_deletion { -1 } else { 1 });
        }
    })?;
    folders.retain(|_, count| *count > 0);
    Ok(FolderCounts { total: existing.len() as u64, folders })
}

/// Returns a function that checks whether `revision` has changed a key.
pub fn changed_in(
    snapshot: &SnapshotFile,
    revision: i64,
    only_deletions: bool,
) -> Result<impl Fn(&[u8]) -> bool + use<>, BrowseError> {
    let mut changed = HashSet::new();
    for_each_change(snapshot, Some(revision), |change| {
        if (change.record.is_tombstone || !only_deletions) && change.record.revision.main == revision {
            changed.insert(key_hash(change.record.key));
        }
    })?;
    Ok(move |key: &[u8]| changed.contains(&key_hash(key)))
}

/// Collects the smallest keys that exist after a sequence of changes.
///
/// A deletion can free a slot for a key that has already been dropped. The changes must then be applied a second time,
/// and that pass skips every put that the first pass saw deleted.
struct KeyWindow<T> {
    /// Holds one key more than `limit`, which shows whether there is another page.
    keys: BTreeMap<Vec<u8>, T>,
    limit: usize,
    /// The number of changes that this pass has applied.
    position: u64,
    /// The position of the last deletion of each key, by the key's hash.
    last_deletions: HashMap<[u8; 16], u64>,
    has_dropped_keys: bool,
    is_incomplete: bool,
}

fn key_hash(key: &[u8]) -> [u8; 16] {
    sha256(key).first_chunk().copied().unwrap_or_default()
}

impl<T> KeyWindow<T> {
    fn new(limit: usize) -> Self {
        let keys = BTreeMap::new();
        let last_deletions = HashMap::new();
        Self { keys, limit, position: 0, last_deletions, has_dropped_keys: false, is_incomplete: false }
    }

    fn put(&mut self, key: &[u8], value: impl FnOnce() -> T) {
        self.position += 1;
        let is_full = self.keys.len() > self.limit;
        if is_full && self.keys.last_key_value().is_some_and(|(last, _)| key > last.as_slice()) {
            self.has_dropped_keys = true;
            return;
        }
        if self.last_deletions.get(&key_hash(key)).is_some_and(|deleted| *deleted > self.position) {
            return;
        }
        if self.keys.insert(key.to_vec(), value()).is_none() && is_full {
            self.keys.pop_last();
            self.has_dropped_keys = true;
        }
    }

    fn delete(&mut self, key: &[u8]) {
        self.position += 1;
        let last = self.last_deletions.entry(key_hash(key)).or_default();
        *last = self.position.max(*last);
        self.is_incomplete |= self.keys.remove(key).is_some() && self.has_dropped_keys;
    }

    /// Prepares the second pass and returns true, if the first pass may have missed keys.
    fn restart_if_incomplete(&mut self) -> bool {
        if self.is_incomplete {
            self.keys.clear();
            self.position = 0;
        }
        self.is_incomplete
    }

    fn into_page(mut self) -> KeyPage<T> {
        let has_more = self.keys.len() > self.limit;
        if has_more {
            self.keys.pop_last();
        }
        KeyPage { keys: self.keys, has_more }
    }
}

/// A key's value in a snapshot, and a part of its history.
#[derive(Debug, Default)]
pub struct HistoryPage {
    /// The value at the snapshot's newest revision, or `None` if the key does not exist there.
    pub current: Option<SnapshotValue>,
    /// The changes, newest first.
    pub events: VecDeque<KeyEvent>,
}

/// Returns the value of `key`, and its last `limit` changes before the revision `before`.
pub fn last_changes(
    snapshot: &SnapshotFile,
    key: &[u8],
    before: i64,
    limit: usize,
) -> Result<HistoryPage, BrowseError> {
    let mut page = HistoryPage::default();
    for_each_change(snapshot, None, |change| {
        if change.record.key != key {
            return;
        }
        let revision = change.record.revision.main;
        page.current = (!change.record.is_tombstone).then(|| SnapshotValue::from_change(change, ValueDetail::Value));
        if revision < before {
            page.events.push_front(page.current.clone().map_or(KeyEvent::Deleted(revision), KeyEvent::Put));
            page.events.truncate(limit);
        }
    })?;
    Ok(page)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn window_matches_the_start_of_a_full_listing(
            changes in vec((0..16_u8, any::<bool>()), 0..80),
            limit in 0..6_usize,
        ) {
            let apply = |window: &mut KeyWindow<usize>| {
                for (index, (key, is_put)) in changes.iter().enumerate() {
                    if *is_put { window.put(&[*key], || index) } else { window.delete(&[*key]) }
                    assert!(window.keys.len() <= limit + 1);
                }
            };
            let mut window = KeyWindow::new(limit);
            apply(&mut window);
            if window.restart_if_incomplete() {
                apply(&mut window);
            }
            let mut all = BTreeMap::new();
            for (index, (key, is_put)) in changes.iter().enumerate() {
                if *is_put { all.insert(vec![*key], index) } else { all.remove(&vec![*key]) };
            }
            let page = window.into_page();
            prop_assert_eq!(page.has_more, all.len() > limit);
            prop_assert_eq!(page.keys, all.into_iter().take(limit).collect::<BTreeMap<_, _>>());
        }
    }
}
