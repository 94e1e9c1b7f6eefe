//! Finds the revision from which a deletion can be undone, while the changes are searched from the newest to the
//! oldest.
//!
//! One mistake often spans many revisions, as when a script deletes keys one by one. Deletions that closely follow each
//! other are therefore undone together, but only as far back as all of their keys still had their last values.

use std::collections::HashSet;

use quorate_boltdb::keyspace::KeyChange;

use crate::inspect::key_tracking::KeyHasher;
use crate::kubernetes::{self, ObjectMeta};

/// Deletions that are at most this many milliseconds apart count as one mistake.
pub const BURST_GAP_MS: u64 = 10_000;
/// No earlier deletions are added once this many keys are covered, which bounds the memory.
const MAX_BURST_KEYS: usize = 4_000_000;
/// How far before a change to a deleted namespace its previous change is searched for, in milliseconds.
const NAMESPACE_SEARCH_MS: u64 = 600_000;

/// The deletions that copying keys back from the revision before `first_revision` would undo.
#[derive(Clone, Debug)]
pub struct DeletionUndo {
    pub first_revision: i64,
    pub last_revision: i64,
    /// When the first of the deletions was received, in Unix milliseconds.
    pub first_ms: u64,
    /// When the last of the deletions was received, in Unix milliseconds.
    pub last_ms: u64,
    pub keys: UndoSelection,
}

#[derive(Clone, Debug)]
pub enum UndoSelection {
    Keys(DeletedKeySet),
    /// The Kubernetes namespace with this name, and its objects.
    Namespace(String),
}

/// Exactly the keys that some deletions have removed.
#[derive(Clone, Debug)]
pub struct DeletedKeySet {
    /// The prefix that the keys share, which may be empty.
    pub prefix: Vec<u8>,
    hashes: HashSet<u64>,
    hasher: KeyHasher,
}

impl DeletedKeySet {
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        key.starts_with(&self.prefix) && self.hashes.contains(&self.hasher.hash(key).high)
    }
}

/// A run of deletions that is being extended into the past.
#[derive(Debug)]
struct Span {
    first_revision: i64,
    last_revision: i64,
    first_ms: u64,
    last_ms: u64,
    /// The prefix that the deleted keys share, or the key of the deleted namespace.
    key: Vec<u8>,
    is_complete: bool,
}

impl Span {
    fn at(change: &KeyChange<'_>, ms: u64) -> Self {
        let (revision, key) = (change.record.revision.main, change.record.key.to_vec());
        Self { first_revision: revision, last_revision: revision, first_ms: ms, last_ms: ms, key, is_complete: false }
    }

    /// Checks whether a change at `ms` could still extend the span.
    fn is_open(&self, ms: u64, max_gap_ms: u64) -> bool {
        !self.is_complete && ms.saturating_add(max_gap_ms) >= self.first_ms
    }
}

/// Tracks the newest deletions of a search.
#[derive(Debug, Default)]
pub(super) struct UndoSearch {
    burst: Option<Span>,
    /// The hashes of the keys that `burst` has deleted.
    deleted: HashSet<u64>,
    hasher: KeyHasher,
    /// Kubernetes first marks a namespace as deleted, and then deletes its objects one by one.
    namespace: Option<Span>,
}

impl UndoSearch {
    /// Checks whether changes at or before `ms` can still affect the result.
    pub(super) fn is_open(&self, ms: u64) -> bool {
        self.burst.as_ref().is_some_and(|burst| burst.is_open(ms, BURST_GAP_MS))
            || self.namespace.as_ref().is_some_and(|namespace| namespace.is_open(ms, NAMESPACE_SEARCH_MS))
    }

    /// Adds the changes of the next older revision. Only a deletion that `is_selected` accepts is undone, and only a
    /// revision that `is_listed` can be the newest of them.
    pub(super) fn visit<'a>(
        &mut self,
        changes: impl Iterator<Item = KeyChange<'a>>,
        ms: u64,
        is_listed: bool,
        is_selected: impl Fn(&KeyChange<'_>) -> bool,
    ) {
        let mut deletions = Vec::new();
        for change in changes {
            let is_deletion = change.record.is_tombstone && is_selected(&change);
            self.track_namespace(&change, ms, is_deletion && is_listed);
            if is_deletion {
                deletions.push(change);
            } else if let Some(burst) = self.burst.as_mut().filter(|burst| !burst.is_complete && change.record.is_put())
            {
                // Before this write, a deleted key had an older value or did not exist.
                burst.is_complete = self.deleted.contains(&self.hasher.hash(change.record.key).high);
            }
        }
        let Some(first) = deletions.first().filter(|_| is_listed || self.burst.is_some()) else { return };
        let burst = self.burst.get_or_insert_with(|| Span::at(first, ms));
        if !burst.is_open(ms, BURST_GAP_MS) {
            return;
        }
        (burst.first_revision, burst.first_ms) = (first.record.revision.main, ms);
        for key in deletions.iter().map(|change| change.record.key) {
            burst.key.truncate(burst.key.iter().zip(key).take_while(|(one, other)| one == other).count());
            self.deleted.insert(self.hasher.hash(key).high);
        }
        burst.is_complete = self.deleted.len() >= MAX_BURST_KEYS;
    }

    fn track_namespace(&mut self, change: &KeyChange<'_>, ms: u64, is_listed_deletion: bool) {
        match &mut self.namespace {
            None if is_listed_deletion && namespace_named_by(change.record.key).is_some() => {
                self.namespace = Some(Span::at(change, ms));
            }
            Some(namespace) if namespace.key == change.record.key && !namespace.is_complete => {
                if ObjectMeta::of(change.value).is_some_and(|object| object.is_being_deleted()) {
                    (namespace.first_revision, namespace.first_ms) = (change.record.revision.main, ms);
                } else {
                    namespace.is_complete = true;
                }
            }
            _ => {}
        }
    }

    /// Returns the result. A deleted namespace takes precedence, because Kubernetes also deletes keys routinely.
    pub(super) fn finish(self) -> Option<DeletionUndo> {
        let span = self.namespace.as_ref().or(self.burst.as_ref())?;
        let keys = if let Some(name) = self.namespace.as_ref().and_then(|span| namespace_named_by(&span.key)) {
            UndoSelection::Namespace(name.to_owned())
        } else {
            UndoSelection::Keys(DeletedKeySet { prefix: span.key.clone(), hashes: self.deleted, hasher: self.hasher })
        };
        let Span { first_revision, last_revision, first_ms, last_ms, .. } = *span;
        Some(DeletionUndo { first_revision, last_revision, first_ms, last_ms, keys })
    }
}

/// Returns the name of the namespace if `key` is the key of a Namespace object.
fn namespace_named_by(key: &[u8]) -> Option<&str> {
    kubernetes::namespace_of(key).filter(|name| key == kubernetes::namespace_key(name).as_bytes())
}

#[cfg(test)]
mod tests {
    use quorate_boltdb::keyspace::{KeyRecord, Revision};

    use super::*;

    /// Each word of `history` is one revision: `+KEY` writes a key, `-KEY` deletes it, and `~` lets a minute pass.
    fn undo(history: &str) -> (i64, Vec<u8>) {
        let (mut search, mut ms) = (UndoSearch::default(), 1_000_000);
        let words: Vec<(&str, i64)> = history.split(' ').zip(1..).collect();
        for (word, main) in words.into_iter().rev() {
            ms -= if word == "~" { 60_000 } else { 1 };
            let record = KeyRecord {
                revision: Revision { main, sub: 0 },
                is_tombstone: word.starts_with('-'),
                key: &word.as_bytes()[1..],
            };
            let change = KeyChange { record, create_revision: 1, version: 1, lease: 0, value: b"" };
            search.visit([change].into_iter(), ms, true, |_| true);
        }
        let undo = search.finish().unwrap();
        let UndoSelection::Keys(keys) = undo.keys else { panic!("{history} has no namespace") };
        assert!(!keys.contains(b"a/10"), "{history}");
        (undo.first_revision, keys.prefix)
    }

    #[test]
    fn deletions_are_undone_together_unless_a_value_would_be_stale() {
        for (history, first, prefix) in [
            ("+a/1 +a/2 -a/1 +other -a/2", 3, "a/"),
            ("+a/1 +a/2 -a/1 ~ -a/2", 5, "a/2"),
            ("+a/1 +a/old -a/old +a/1 -a/1", 5, "a/1"),
            ("+a/old -a/old +a/new -a/new +later", 4, "a/new"),
            ("+a +b -a -b", 3, ""),
        ] {
            assert_eq!(undo(history), (first, prefix.as_bytes().to_vec()), "{history}");
        }
    }
}
