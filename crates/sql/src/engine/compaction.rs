//! Compaction: removes old versions from the index, then deletes their rows in small steps between other writes.
//!
//! A row that has left the index must be deleted before any later row of the same key. Otherwise a tombstone could
//! disappear while an older value remains, and the key would come back at the next start.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::RwLockWriteGuard;
use quorate_base::clock;
use quorate_boltdb::keyspace;
use quorate_plan::revision::{RESTART_WATCHERS_WARNING, RevisionBump};
use tokio::sync::MutexGuard;

use super::error::EngineError;
use super::handle::Engine;
use crate::log::{LogLevel, log};
use crate::remote::servers::LiveServer;
use crate::remote::set_aside;
use crate::store;
use crate::store::StoreError;

/// How many keys are compacted each time the index is locked.
const KEYS_PER_STEP: usize = 1000;
/// How many rows are deleted in one commit. It is small, so that other writes are hardly delayed.
const ROWS_PER_COMMIT: usize = 64;
/// How many row IDs are collected and sorted before they are deleted (8 MiB).
const MAX_PENDING_ROWS: usize = 1 << 20;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

impl Engine {
    /// Compacts the history before `revision` and returns the current revision. With `physical`, it also waits until
    /// the rows are deleted.
    pub async fn compact(&self, revision: i64, physical: bool) -> Result<i64, EngineError> {
        let scheduled = self.write(move |batch| batch.schedule_compaction(revision)).await;
        if physical && matches!(scheduled, Ok(_) | Err(EngineError::Compacted)) {
            drop(self.remove_compacted_rows().await?);
        }
        scheduled
    }

    /// Bumps the revision and compacts the history, so that a watch from any earlier revision is rejected. Returns the
    /// new revision.
    pub async fn bump_revision(&self, bump: RevisionBump) -> Result<i64, EngineError> {
        self.write(move |batch| {
            let revision = bump.apply(batch.current_header().revision).map_err(|_| EngineError::FutureRevision)?;
            batch.bump_revision_to(revision)?;
            batch.schedule_compaction(revision)
        })
        .await
    }

    /// Bumps the revision if this server has replaced a copy whose last revisions the database has given out again.
    /// `configured` is `cluster-reset-bump-revision`. It must succeed before the server serves clients.
    pub(crate) async fn bump_past_replaced_copy(&self, configured: Option<u64>) -> Result<(), EngineError> {
        let member = self.shared.store.dir();
        let Some(served) = set_aside::served_revision(member).map_err(StoreError::from)? else { return Ok(()) };
        // No client can resume a watch from the old copy after a later compaction, which every bump includes.
        if self.compact_revision() <= served + 1 {
            let bump = RevisionBump::choose(configured, served.max(self.header().revision), clock::now());
            // Servers that accept no forwarded writes are too old to apply a bump.
            let is_outdated =
                |server: &LiveServer| server.id != self.identity().member_id && server.facts.forward_key.is_empty();
            if bump.is_none() || self.servers().iter().flatten().any(is_outdated) {
                log(LogLevel::Warn, RESTART_WATCHERS_WARNING, &[]);
            } else {
                let revision = self.bump_revision(bump).await?;
                let message = "bumped the revision, because the database has lost writes that clients may have seen";
                log(LogLevel::Warn, message, &[("revision", &revision)]);
            }
        }
        Ok(set_aside::forget_served_revision(member).map_err(StoreError::from)?)
    }

    /// Deletes the rows of each compaction, whichever server or process scheduled it. Never returns.
    pub(super) async fn run_compactions(&self) {
        loop {
            while let Err(error) = self.remove_compacted_rows().await {
                log(LogLevel::Warn, "cannot finish the compaction; retrying", &[("error", &error)]);
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            self.shared.compact_now.notified().await;
        }
    }

    /// Deletes all rows that the last compaction made obsolete. No other row is deleted while the returned guard is
    /// held. If this fails or is cancelled, the next call continues where it stopped.
    pub(super) async fn remove_compacted_rows(&self) -> Result<MutexGuard<'_, VecDeque<i64>>, EngineError> {
        let mut pending = self.shared.compacting.lock().await;
        let revision = self.shared.compacted();
        if self.shared.finished.load(Ordering::Acquire) >= revision {
            return Ok(pending);
        }

        let mut after = None;
        loop {
            let mut rows = Vec::new();
            {
                // After a plain unlock, the next step could take the lock again before a waiting request wakes up.
                let mut index = self.shared.index_mut();
                after = index.compact(revision, after.as_deref(), KEYS_PER_STEP, &mut rows);
                RwLockWriteGuard::unlock_fair(index);
            }
            pending.extend(rows);

            if after.is_none() || pending.len() >= MAX_PENDING_ROWS {
                self.remove_rows(&mut pending).await?;
            }
            if after.is_none() {
                break;
            }
            tokio::task::yield_now().await;
        }

        let mark = keyspace::revision_key(revision);
        self.write_locally(move |batch| {
            batch.run_in_transaction(|rows| store::set_pair(rows, "meta", b"finishedCompactRev", &mark))
        })
        .await?;
        self.shared.finished.fetch_max(revision, Ordering::AcqRel);
        Ok(pending)
    }

    /// Deletes these rows, oldest first. A row leaves the list only after its deletion was committed.
    async fn remove_rows(&self, pending: &mut VecDeque<i64>) -> Result<(), EngineError> {
        // This order also keeps rows that share a page together.
        pending.make_contiguous().sort_unstable();
        while !pending.is_empty() {
            let rows: Vec<i64> = pending.iter().take(ROWS_PER_COMMIT).copied().collect();
            let count = rows.len();
            for row in &rows {
                self.shared.values.evict(*row);
            }
            self.write_locally(move |batch| batch.delete_rows(&rows)).await?;
            pending.drain(..count);
        }
        pending.shrink_to_fit();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::proto::PutRequest;
    use crate::auth::access::Caller;
    use crate::engine::state::EngineSettings;
    use crate::store::{SqliteStore, StoreIdentity};

    /// If the lower revision were stored last, a restart would bring back history whose rows are gone.
    #[tokio::test]
    async fn a_lower_compaction_in_the_same_batch_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        SqliteStore::create(dir.path(), StoreIdentity { cluster_id: 1, member_id: 1 }, |_| Ok(())).unwrap();
        let settings = EngineSettings { quota: None, shortest_lease: 1, election_timeout: Duration::ZERO };
        let engine = Engine::open(dir.path(), settings).unwrap();
        for _ in 0..9 {
            engine.put(&Caller::Server, PutRequest { key: "key".into(), ..PutRequest::default() }).await.unwrap();
        }
        // The writer waits until both requests are queued.
        let (queued, wait) = std::sync::mpsc::channel();
        let pause = engine.run_exclusive(move |_| wait.recv());
        let resume = async { queued.send(()) };
        let (_, higher, lower, _) =
            futures_util::future::join4(pause, engine.compact(8, false), engine.compact(4, false), resume).await;
        assert!(higher.is_ok() && matches!(lower, Err(EngineError::Compacted)), "{higher:?} {lower:?}");
        assert_eq!(engine.compact_revision(), 8);
        engine.stop().await;
    }
}
