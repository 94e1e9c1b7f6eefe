//! Reads values by row ID, from a cache of limited size or from SQLite.

use std::collections::HashMap;

use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use rusqlite::Connection;

use super::key_index::KeyVersion;
use crate::store;
use crate::store::{SqliteStore, StoreError};

/// The capacity of the cache in bytes.
const CACHE_BYTES: u64 = 64 << 20;
/// The memory that a cache entry needs in addition to its value.
const ENTRY_OVERHEAD_BYTES: u64 = 120;
/// The limit on idle connections that are kept for later readers.
const MAX_IDLE_CONNECTIONS: usize = 4;

#[derive(Clone, Copy, Debug)]
struct ValueWeighter;

impl Weighter<i64, Bytes> for ValueWeighter {
    fn weight(&self, _: &i64, value: &Bytes) -> u64 {
        value.len() as u64 + ENTRY_OVERHEAD_BYTES
    }
}

/// A cache of values by row ID, and the pool of SQLite connections that readers use.
pub struct ValueCache {
    cache: Cache<i64, Bytes, ValueWeighter>,
    idle: Mutex<Vec<Connection>>,
}

impl Default for ValueCache {
    fn default() -> Self {
        let expected = usize::try_from(CACHE_BYTES >> 10).unwrap_or_default();
        Self { cache: Cache::with_weighter(expected, CACHE_BYTES, ValueWeighter), idle: Mutex::default() }
    }
}

impl ValueCache {
    /// Returns the value of a version if it is cached or empty.
    #[must_use]
    pub fn cached(&self, version: &KeyVersion) -> Option<Bytes> {
        if version.size == 0 { Some(Bytes::new()) } else { self.cache.get(&version.row) }
    }

    /// Caches the value of a row.
    pub fn insert(&self, row: i64, value: Bytes) {
        if !value.is_empty() {
            self.cache.insert(row, value);
        }
    }

    /// Evicts the value of a row that was deleted or rolled back.
    pub fn evict(&self, row: i64) {
        self.cache.remove(&row);
    }

    /// Takes an idle connection, or opens a new one. An idle connection can still read a file that has been deleted.
    pub fn connection(&self, store: &SqliteStore) -> Result<Connection, StoreError> {
        let idle = self.idle.lock().pop();
        idle.map_or_else(|| store.connect(), Ok)
    }

    /// Returns a connection to the pool for the next reader.
    pub fn return_connection(&self, connection: Connection) {
        let mut idle = self.idle.lock();
        if idle.len() < MAX_IDLE_CONNECTIONS {
            idle.push(connection);
        }
    }

    /// Runs `work` with a connection from the pool. This call blocks.
    pub fn with_connection<T>(
        &self,
        store: &SqliteStore,
        work: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, StoreError> {
        let connection = self.connection(store)?;
        let done = work(&connection).map_err(|source| store.sqlite_error("read", source))?;
        self.return_connection(connection);
        Ok(done)
    }

    /// Reads and verifies the values of `versions`, and returns them by row ID. Compacted rows are left out of the
    /// result. This call blocks.
    pub fn read(&self, store: &SqliteStore, versions: &[KeyVersion]) -> Result<HashMap<i64, Bytes>, StoreError> {
        let found = self.with_connection(store, |connection| {
            // Use one transaction, because each query would otherwise lock and unlock the file.
            let reading = connection.unchecked_transaction()?;
            let mut found = HashMap::with_capacity(versions.len());
            for version in versions {
                if let Some(value) = store::value(&reading, version.row)? {
                    version.verify(&value)?;
                    found.insert(version.row, Bytes::from(value));
                }
            }
            reading.finish()?;
            Ok(found)
        })?;
        // A page of results is likely to be read again, but caching a complete listing would only evict everything
        // else.
        if found.len() <= 1000 {
            for (row, value) in &found {
                self.insert(*row, value.clone());
            }
        }
        Ok(found)
    }

    /// Closes the idle connections.
    pub fn close(&self) {
        self.idle.lock().clear();
    }
}

impl std::fmt::Debug for ValueCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Values")
    }
}
