//! Finds out what the newest deletion in a list of changes has removed, so that its undo can be suggested.

use quorate_boltdb::keyspace::KeyChange;
use quorate_plan::archive::deletions::Deletion;

use crate::kubernetes::{self, ObjectMeta};

/// How far before a change to a deleted namespace its previous change is searched for, in milliseconds.
const NAMESPACE_SEARCH_MS: u64 = 600_000;

/// The revisions of a deletion, and the keys that it has removed.
#[derive(Clone, Debug)]
pub struct DeletionUndo {
    pub deletion: Deletion,
    pub keys: UndoSelection,
}

#[derive(Clone, Debug)]
pub enum UndoSelection {
    /// The prefix that the keys share, which may be empty.
    Prefix(Vec<u8>),
    /// The Kubernetes namespace with this name, and its objects.
    Namespace(String),
}

/// Follows a deleted namespace back to the revision in which Kubernetes marked it, and began to delete its objects.
#[derive(Debug, Default)]
pub(super) struct NamespaceSearch {
    /// The name of the namespace, and the revisions since it was marked.
    found: Option<(String, Deletion)>,
    is_complete: bool,
}

/// Returns the name of the namespace if `key` is the key of a Namespace object.
pub(super) fn namespace_named_by(key: &[u8]) -> Option<&str> {
    kubernetes::namespace_of(key).filter(|name| key == kubernetes::namespace_key(name).as_bytes())
}

impl NamespaceSearch {
    /// Checks whether changes at or before `ms` can still affect the result.
    pub(super) fn is_open(&self, ms: u64) -> bool {
        let is_near = |(_, deletion): &(String, Deletion)| ms.saturating_add(NAMESPACE_SEARCH_MS) >= deletion.first_ms;
        !self.is_complete && self.found.as_ref().is_some_and(is_near)
    }

    /// Returns the namespace and the revisions of its deletion, unless its key was deleted directly in etcd.
    pub(super) fn marked(&self) -> Option<(String, Deletion)> {
        self.found.clone().filter(|(_, deletion)| deletion.first_revision < deletion.last_revision)
    }

    /// Adds the next older change. Only a deletion that `may_start` begins a search.
    pub(super) fn visit(&mut self, change: &KeyChange<'_>, ms: u64, may_start: bool) {
        if self.is_complete || (self.found.is_none() && !may_start) {
            return;
        }
        let Some(name) = namespace_named_by(change.record.key) else { return };
        let revision = Deletion::at(change.record.revision.main, ms, 0);
        match &mut self.found {
            None => self.found = Some((name.to_owned(), revision)),
            Some((other, _)) if other != name => {}
            Some((_, deletion)) if ObjectMeta::of(change.value).is_some_and(|object| object.is_being_deleted()) => {
                deletion.extend(revision);
            }
            Some(_) => self.is_complete = true,
        }
    }
}

/// Tracks the newest deletion while the changes are searched from the newest to the oldest.
#[derive(Debug, Default)]
pub(super) struct UndoSearch {
    deletion: Option<Deletion>,
    prefix: Vec<u8>,
    namespace: NamespaceSearch,
}

impl UndoSearch {
    /// Checks whether changes at or before `ms` can still affect the result.
    pub(super) fn is_open(&self, ms: u64) -> bool {
        self.deletion.is_some_and(|deletion| deletion.continues_to(ms)) || self.namespace.is_open(ms)
    }

    /// Adds the next older change. Only a deletion that `is_selected` is undone, and only a change that `is_listed` can
    /// be the newest part of it.
    pub(super) fn visit(&mut self, change: &KeyChange<'_>, ms: u64, is_listed: bool, is_selected: bool) {
        let (key, is_deletion) = (change.record.key, change.record.is_tombstone && is_selected);
        self.namespace.visit(change, ms, is_deletion && is_listed);
        let revision = Deletion::at(change.record.revision.main, ms, 1);
        match &mut self.deletion {
            None if is_deletion && is_listed => (self.deletion, self.prefix) = (Some(revision), key.to_vec()),
            Some(deletion) if is_deletion && deletion.continues_to(ms) => {
                deletion.extend(revision);
                self.prefix.truncate(self.prefix.iter().zip(key).take_while(|(one, other)| one == other).count());
            }
            _ => {}
        }
    }

    /// Returns the result. A deleted namespace takes precedence, because Kubernetes also deletes keys routinely.
    pub(super) fn finish(self) -> Option<DeletionUndo> {
        Some(match self.namespace.marked() {
            Some((name, deletion)) => DeletionUndo { deletion, keys: UndoSelection::Namespace(name) },
            None => DeletionUndo { deletion: self.deletion?, keys: UndoSelection::Prefix(self.prefix) },
        })
    }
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
            search.visit(&KeyChange { record, create_revision: 1, version: 1, lease: 0, value: b"" }, ms, true, true);
        }
        let undo = search.finish().unwrap();
        let UndoSelection::Prefix(prefix) = undo.keys else { panic!("{history} has no namespace") };
        (undo.deletion.first_revision, prefix)
    }

    #[test]
    fn deletions_are_undone_together_unless_there_is_a_pause() {
        for (history, first, prefix) in [
            ("+a/1 +a/2 -a/1 +other -a/2", 3, "a/"),
            ("+a/1 +a/2 -a/1 ~ -a/2", 5, "a/2"),
            ("+a/1 -a/1 +a/2 -a/2 +later", 2, "a/"),
            ("+a +b -a -b", 3, ""),
        ] {
            assert_eq!(undo(history), (first, prefix.as_bytes().to_vec()), "{history}");
        }
    }
}
