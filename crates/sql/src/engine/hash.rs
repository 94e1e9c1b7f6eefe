//! Computes HashKV in the same way as etcd (`server/storage/mvcc/hash.go`), so that the data of two servers can be
//! compared.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_base::checksum::crc32c_append;
use quorate_base::job::blocking;
use quorate_boltdb::keyspace;

use super::error::EngineError;
use super::handle::Engine;
use super::state::EngineState;
use crate::store;
use crate::store::RowKind;

/// The result of a HashKV request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKvResult {
    pub hash: u32,
    /// The compact revision. Two hashes are comparable only if this and `revision` are equal.
    pub compacted: i64,
    /// The last revision that the hash covers.
    pub revision: i64,
    /// The server's newest revision when the hash was computed.
    pub newest: i64,
}

impl Engine {
    /// Hashes all keys and values up to `revision`, or up to the newest revision if it is 0.
    pub async fn hash_kv(&self, revision: i64) -> Result<HashKvResult, EngineError> {
        self.read_barrier().await?;
        // Rows of an unfinished compaction would change the hash.
        let _settled = self.remove_compacted_rows().await?;
        let newest = self.shared.revision();
        let compacted = self.shared.finished.load(Ordering::Acquire);
        if revision > 0 && revision < compacted {
            return Err(EngineError::Compacted);
        }
        if revision > newest {
            return Err(EngineError::FutureRevision);
        }
        let revision = if revision == 0 { newest } else { revision };
        let shared = self.shared.clone();
        let hash = blocking(move || compute_hash_kv(&shared, revision, compacted))
            .await
            .map_err(|_| EngineError::Stopped)??;
        Ok(HashKvResult { hash, compacted, revision, newest })
    }

    /// Serves the `Hash` RPC, which etcd has only for its own tests. The result differs from etcd's.
    pub async fn hash_all(&self) -> Result<u32, EngineError> {
        self.hash_kv(0).await.map(|hash| hash.hash)
    }
}

fn compute_hash_kv(shared: &Arc<EngineState>, revision: i64, compacted: i64) -> Result<u32, EngineError> {
    // A record at or before the compact revision counts only if it is still its key's current version at `revision`. If
    // no key exists at `revision`, all of those records count.
    let is_any_alive = {
        let index = shared.index();
        let mut is_any = false;
        index.for_each_at(revision, |_, _| {
            is_any = true;
            false
        });
        is_any
    };

    let mut sum = crc32c_append(0, b"key");
    let mut row_key = Vec::new();
    let mut value = Vec::new();
    shared.values.with_connection(&shared.store, |connection| {
        store::scan(connection, 0, |one| {
            if one.revision > revision {
                return Ok(false);
            }

            let is_deletion = one.kind == RowKind::Deletion;
            if one.revision <= compacted {
                let is_kept = !is_any_alive
                    || shared.index().find(one.key, revision).is_some_and(|version| version.row == one.id);
                if !is_kept || (is_deletion && one.revision == compacted) {
                    return Ok(true);
                }
            }

            keyspace::encode(&one.change(), &mut row_key, &mut value);
            sum = crc32c_append(crc32c_append(sum, &row_key), &value);
            Ok(true)
        })
    })?;

    Ok(sum)
}
