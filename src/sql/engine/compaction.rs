//! Removes history: first from what readers see, in one step, then the rows, a few at a time between the batches of others.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rusqlite::params_from_iter;

use super::handle::Engine;
use super::refusal::Refusal;
use crate::boltdb::keyspace;
use crate::sql::store;

/// Keys of the index that are looked at while all others wait.
const KEYS_AT_ONCE: usize = 1000;
/// Rows that are removed with one commit: those who wait for it hardly notice.
const ROWS_AT_ONCE: usize = 64;
/// Rows that are put in order before they are removed: 8 MiB of numbers.
const SORTED: usize = 1 << 20;
/// Between two tries after the disk was full.
const PAUSE: Duration = Duration::from_secs(5);

impl Engine {
    /// Compacts the history before `revision`. With `physical`, returns when the rows are gone. The revision of the header.
    pub async fn compact(&self, revision: i64, physical: bool) -> Result<i64, Refusal> {
        let scheduled = self.write(move |batch| batch.schedule_compaction(revision)).await;
        if let Err(Refusal::Compacted) = scheduled
            && physical
        {
            // The caller wants to know that the rows are gone, also those of an earlier one.
            drop(self.shared.compacting.lock().await);
        }
        let header = scheduled?;
        self.shared.compacted.fetch_max(revision, Ordering::AcqRel);
        self.shared.hub.compact(revision);
        let engine = self.clone();
        let removed = tokio::spawn(async move { engine.remove_rows().await });
        if physical {
            removed.await.map_err(|_| Refusal::Stopped)??;
        }
        Ok(header)
    }

    /// Ends the compactions that an earlier process or another server has begun. Never returns.
    pub(super) async fn finish_compaction(&self) {
        loop {
            while self.shared.compacted() >= 0 && self.remove_rows().await.is_err() {
                tokio::time::sleep(PAUSE).await;
            }
            // Another server may begin the next one.
            self.shared.compact_now.notified().await;
        }
    }

    /// Removes all rows that the last compaction has made superfluous.
    pub(super) async fn remove_rows(&self) -> Result<(), Refusal> {
        let _one = self.shared.compacting.lock().await;
        let revision = self.shared.compacted();
        if self.shared.finished.load(Ordering::Acquire) >= revision {
            return Ok(());
        }
        let (mut after, mut rows) = (None, Vec::new());
        loop {
            after = self.shared.index_mut().compact(revision, after.as_deref(), KEYS_AT_ONCE, &mut rows);
            let is_last = after.is_none();
            if is_last || rows.len() >= SORTED {
                // Those that were written together are on the same pages; the order of the keys would change a page for each row.
                rows.sort_unstable();
                for some in rows.chunks(ROWS_AT_ONCE) {
                    self.remove_some(some).await?;
                }
                rows.clear();
            }
            if is_last {
                break;
            }
            tokio::task::yield_now().await;
        }
        let mark = keyspace::revision_key(revision);
        self.write(move |batch| batch.store(|rows| store::set_pair(rows, "meta", b"finishedCompactRev", &mark)))
            .await?;
        self.shared.finished.fetch_max(revision, Ordering::AcqRel);
        Ok(())
    }

    async fn remove_some(&self, rows: &[i64]) -> Result<(), Refusal> {
        for row in rows {
            self.shared.values.forget(*row);
        }
        loop {
            let some = rows.to_vec();
            let removed = self.write(move |batch| {
                batch.store(|connection| {
                    let marks = vec!["?"; some.len()].join(",");
                    let mut delete = connection.prepare_cached(&format!("DELETE FROM log WHERE id IN ({marks})"))?;
                    delete.execute(params_from_iter(&some)).map(|_| ())
                })
            });
            match removed.await {
                // They are out of the index: if these rows stayed, they would not be removed before the next start.
                Err(Refusal::TimedOut | Refusal::Store(_)) => tokio::time::sleep(PAUSE).await,
                done => return done,
            }
        }
    }
}
