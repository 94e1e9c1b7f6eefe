//! Reads past changes from SQLite, for watches that start in the past or have fallen behind.

use std::sync::Arc;

use bytes::Bytes;
use quorate_base::job::blocking;

use super::change::{ChangeEvent, ChangeSet};
use super::error::EngineError;
use super::handle::Engine;
use super::key_index::KeyVersion;
use super::state::EngineState;
use super::watch_hub::UnsyncedWatcher;
use crate::store;
use crate::store::RowKind;

/// The limit on revisions in one response (etcd `watcher_group.go`, `watchBatchMaxRevs`).
const MAX_PAGE_REVISIONS: usize = 1000;
/// The size after which a response takes no further revision. Many gRPC clients accept at most 4 MiB.
const MAX_PAGE_BYTES: usize = 1 << 20;
/// The limit on rows that are scanned for one response, whether or not they match the watch.
const MAX_SCANNED_ROWS: usize = 50_000;

/// The changes to a watch's key range in a run of consecutive revisions.
#[derive(Debug)]
pub struct HistoryPage {
    pub changes: Vec<ChangeSet>,
    /// The first revision that this page does not cover.
    pub next: i64,
}

impl Engine {
    /// Reads the next page of history for an unsynced watcher.
    ///
    /// # Errors
    /// `EngineError::Compacted` if the watcher's next revision has been compacted.
    pub async fn read_history(&self, behind: &UnsyncedWatcher) -> Result<HistoryPage, EngineError> {
        let shared = self.shared.clone();
        let behind = behind.clone();
        let newest = self.shared.hub.revision();
        if behind.next < shared.compacted() {
            return Err(EngineError::Compacted);
        }
        let next = behind.next;
        let read = blocking(move || read_page(&shared, &behind, newest)).await.map_err(|_| EngineError::Stopped)??;
        // A compaction may have deleted rows during the scan. It raises the compact revision first, so checking again
        // detects that.
        if next < self.shared.compacted() { Err(EngineError::Compacted) } else { Ok(read) }
    }
}

fn read_page(shared: &Arc<EngineState>, behind: &UnsyncedWatcher, newest: i64) -> Result<HistoryPage, EngineError> {
    let mut changes: Vec<ChangeSet> = Vec::new();
    let mut next = newest + 1;
    let mut bytes = 0;
    let mut rows = 0;
    let mut last_revision = None;
    let range = &behind.wanted.range;

    let scanned = shared.values.with_connection(&shared.store, |connection| {
        let first = store::first_row_from(connection, behind.next)?;
        store::scan(connection, first, |one| {
            let revision = one.revision;
            // Stop only between two revisions. The next scan starts at the beginning of a revision, so it would
            // otherwise never advance.
            let starts_revision = last_revision.replace(revision) != Some(revision);
            rows += 1;
            let is_enough = changes.len() >= MAX_PAGE_REVISIONS || bytes >= MAX_PAGE_BYTES || rows > MAX_SCANNED_ROWS;
            if revision > newest || (starts_revision && is_enough) {
                next = revision.min(newest + 1);
                return Ok(false);
            }
            if !range.contains(one.key) || one.kind == RowKind::Bump {
                return Ok(true);
            }

            let key = Bytes::copy_from_slice(one.key);
            let value = Bytes::copy_from_slice(one.value);
            let version = KeyVersion::of(one, u32::try_from(value.len()).unwrap_or(u32::MAX));
            let indexed = shared.index().find(&key, revision).filter(|indexed| indexed.row == one.id);
            indexed.map_or(Ok(()), |indexed| indexed.verify(&value))?;
            let previous = shared.index().find(&key, revision - 1);

            bytes += key.len() + value.len();
            if behind.wanted.previous {
                bytes += previous.map_or(0, |previous| previous.size as usize);
            }

            let event = ChangeEvent { key, version, value, previous };
            match changes.last_mut().filter(|last| last.revision == revision) {
                Some(last) => last.events.push(event),
                None => changes.push(ChangeSet { revision, events: vec![event] }),
            }
            Ok(true)
        })
    });

    scanned.map_err(|error| shared.note_damage(error))?;
    Ok(HistoryPage { changes, next })
}
