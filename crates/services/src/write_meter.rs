//! Counts the writes that a watch delivers, for the forecast of the database's size.

use parking_lot::Mutex;
use quorate_etcd::changes::ChangeBatch;
use quorate_plan::space::traffic::{WriteCounter, WriteKind, WriteTraffic};

/// A [`WriteCounter`] that one task feeds and another task reads.
#[derive(Debug, Default)]
pub(crate) struct WriteMeter(Mutex<WriteCounter>);

impl WriteMeter {
    /// Counts the changes in `batch` after the revision `after`. A backlog would distort the rates.
    pub(crate) fn count(&self, batch: &ChangeBatch, after: i64) {
        let mut counter = self.0.lock();
        for change in batch.revisions().filter(|watched| watched.revision > after).flat_map(|watched| watched.changes())
        {
            let kind = match change.version {
                _ if change.record.is_tombstone => WriteKind::Deleted,
                1 => WriteKind::Created,
                _ => WriteKind::Rewritten,
            };
            counter.count(change.record.key, change.value.len(), kind);
        }
    }

    pub(crate) fn take(&self, observed_ms: u64) -> WriteTraffic {
        self.0.lock().take(observed_ms)
    }
}
