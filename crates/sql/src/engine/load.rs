//! Loads the engine's in-memory state at startup, in a single pass over the rows. It skips their values, unless the
//! file is the local copy of a shared database, which is verified against its checksum.

use std::sync::atomic::AtomicI64;
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quorate_base::clock;
use quorate_boltdb::schema;
use rusqlite::Connection;
use tokio::sync::{Notify, watch};

use super::alarm_store::{self, AlarmId, AlarmStore};
use super::key_index::{KeyIndex, KeyVersion};
use super::lease_store::{Lease, LeaseStore};
use super::replica::ReplicaState;
use super::response_budget::ResponseBudget;
use super::state::{CommitMetrics, EngineSettings, EngineState, SizeGauge};
use super::value_cache::ValueCache;
use super::watch_hub::WatchHub;
use crate::auth::table::AuthTable;
use crate::store;
use crate::store::{DataChecksum, DatabaseSize, LogRow, SqliteStore, StoreError, StoreIdentity};

/// An empty store is at revision 1.
const INITIAL_REVISION: i64 = 1;
/// How many rows the reading thread sends to the indexing thread at once.
const ROWS_PER_MESSAGE: usize = 1000;
/// How many such messages may be queued for the indexing thread.
const MAX_QUEUED_MESSAGES: usize = 16;
/// How many rows are sorted at once before they are indexed. Each takes about 100 bytes.
const ROWS_PER_SORT: usize = 1 << 17;

struct LoadedState {
    index: KeyIndex,
    revision: i64,
    compacted: i64,
    leases: LeaseStore,
    auth: AuthTable,
    silent: i64,
    identity: StoreIdentity,
    size: DatabaseSize,
}

/// Builds the engine's state from the SQLite file. `following` is `None` for the SQLite datastore.
pub(super) fn load(
    store: SqliteStore,
    settings: EngineSettings,
    following: Option<ReplicaState>,
) -> Result<EngineState, StoreError> {
    let connection = store.connect()?;
    let alarms = AlarmStore::default();
    let failed = |source| store.sqlite_error("read", source);

    let stored = DataChecksum::stored(&connection).map_err(failed)?;
    let mut found = following.as_ref().map(|_| DataChecksum::of_buckets(&connection)).transpose().map_err(failed)?;
    let (index, read) = read_index(&store, &connection, found.as_mut())?;
    stored.zip(found).map_or(Ok(()), |(stored, found)| stored.verify(found)).map_err(failed)?;
    // A copy from an earlier version has no checksum until its next commit.
    let checksum = stored.or(found);

    let loaded = read_remaining_state(&connection, &settings, &alarms, index, read)
        .map_err(|source| store.sqlite_error("read", source))?;
    let values = ValueCache::default();
    values.return_connection(connection);

    let hub = Arc::<WatchHub>::default();
    hub.set_initial_revision(loaded.revision);
    hub.compact(loaded.compacted);

    Ok(EngineState {
        store,
        identity: loaded.identity,
        settings,
        index: RwLock::new(loaded.index),
        revision: AtomicI64::new(loaded.revision),
        compacted: AtomicI64::new(loaded.compacted),
        // Repeat the last compaction in case it was interrupted. That is cheap if it had finished.
        finished: AtomicI64::new(-1),
        log_pages: Arc::default(),
        silent_changes: AtomicI64::new(loaded.silent),
        leases: Mutex::new(loaded.leases),
        checksum: Mutex::new(checksum),
        alarms,
        auth: RwLock::new(Arc::new(loaded.auth)),
        values,
        room: ResponseBudget::default(),
        hub,
        size: SizeGauge::new(loaded.size),
        compacting: tokio::sync::Mutex::default(),
        following,
        compact_now: Notify::new(),
        failure: watch::Sender::new(None),
        commits: CommitMetrics::default(),
    })
}

/// Builds the key index, and returns it with the newest revision. One thread reads the rows while another sorts and
/// inserts them. If `checksum` is given, the values are read too, and the rows are added to it.
fn read_index(
    store: &SqliteStore,
    connection: &Connection,
    checksum: Option<&mut DataChecksum>,
) -> Result<(KeyIndex, i64), StoreError> {
    let (full, batches) = mpsc::sync_channel::<Vec<(Bytes, KeyVersion)>>(MAX_QUEUED_MESSAGES);
    std::thread::scope(|scope| {
        let indexing = std::thread::Builder::new().name("index".into()).spawn_scoped(scope, move || {
            let mut index = KeyIndex::default();
            let mut part = Vec::new();
            // Inserting in key order is fast, in whatever order the keys were written. The sort is stable, so versions
            // stay in order.
            let mut add = |part: &mut Vec<(Bytes, KeyVersion)>| {
                part.sort_by(|(one, _), (other, _)| one.cmp(other));
                part.drain(..).for_each(|(key, version)| index.insert(key, version));
            };

            for batch in batches {
                part.extend(batch);
                if part.len() >= ROWS_PER_SORT {
                    add(&mut part);
                }
            }
            add(&mut part);
            index
        });
        let indexing = indexing.map_err(|source| store.spawn_error(source))?;

        let mut revision = INITIAL_REVISION;
        let mut batch = Vec::with_capacity(ROWS_PER_MESSAGE);
        let mut add = |one: &LogRow<'_>, version| {
            revision = revision.max(one.revision);
            batch.push((Bytes::copy_from_slice(one.key), version));
            // The indexing thread outlives the scan, so the send fails only if that thread has panicked.
            Ok(batch.len() < ROWS_PER_MESSAGE
                || full.send(std::mem::replace(&mut batch, Vec::with_capacity(ROWS_PER_MESSAGE))).is_ok())
        };
        let scanned = match checksum {
            None => store::scan_keys(connection, |one, size| add(one, KeyVersion::of(one, size))),
            Some(checksum) => store::scan(connection, 0, |one| {
                checksum.add_row(one);
                add(one, KeyVersion::of(one, u32::try_from(one.value.len()).unwrap_or(u32::MAX)).with_check(one.value))
            }),
        };

        let _ = full.send(batch);
        drop(full);
        let index = indexing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        scanned.map_err(|source| store.sqlite_error("read", source))?;
        Ok((index, revision))
    })
}

fn read_remaining_state(
    connection: &Connection,
    settings: &EngineSettings,
    alarms: &AlarmStore,
    index: KeyIndex,
    newest: i64,
) -> rusqlite::Result<LoadedState> {
    let compacted = store::compact_revision(connection)?;
    let revision = newest.max(compacted);

    let now = clock::monotonic();
    let mut leases = LeaseStore::default();
    for (key, value) in store::pairs(connection, "lease")? {
        if let (Ok(id), Some(ttl)) = (key.try_into().map(i64::from_be_bytes), schema::lease_ttl(&value)) {
            leases.insert(id, Lease::granted(ttl, now));
        }
    }
    if !leases.ids().is_empty() {
        index.for_each_at(i64::MAX, |key, version| {
            leases.attach(version.lease, key.clone());
            true
        });
    }
    leases.renew_all(now, settings.election_timeout);

    for AlarmId { member, kind } in
        store::pairs(connection, "alarm")?.iter().filter_map(|(key, _)| alarm_store::decode_key(key))
    {
        alarms.set(member, kind, true);
    }

    let id = |name| store::setting(connection, name).map(|id| id.unwrap_or_default().cast_unsigned());
    Ok(LoadedState {
        index,
        revision,
        compacted,
        leases,
        auth: AuthTable::load(connection)?,
        silent: store::setting(connection, store::SILENT_CHANGES_SETTING)?.unwrap_or_default(),
        identity: StoreIdentity { cluster_id: id("cluster")?, member_id: id("member")? },
        size: store::size(connection)?,
    })
}
