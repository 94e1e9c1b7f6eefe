//! An in-memory shared database with injected faults. It also replays its journal to determine the expected contents of
//! each revision.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_base::datadir::Datastore;
use quorate_boltdb::keyspace;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock};
use tonic::async_trait;

use super::rng::SeededRng;
use crate::remote::entry::{EntryBucket, EntryReader};
use crate::remote::error::DatabaseError;
use crate::remote::tables::{
    DatabaseResult, DatabaseTables, ImageExtent, JournalEntry, JournalLock, JournalPage, JournalPosition, JournalSpan,
    ServerRow, SharedDatabase, StoredImage, part,
};

/// The address that error messages show for the simulated database.
const DISPLAY_ADDRESS: &str = "memory";
/// The number of entries in a page. Pages and parts are small, so that catching up takes several pages and an image has
/// several parts.
const PAGE_ENTRIES: usize = 20;
const PART_BYTES: usize = 2048;
/// Clients put each key with this prefix only once.
pub const WRITE_ONCE_PREFIX: &str = "once/";
/// The key whose value clients only increment, with a compare-and-swap.
pub const COUNTER_KEY: &str = "counter";
/// How long a commit on a deposed primary hangs before it fails.
const HANG_TIME: Duration = Duration::from_millis(100);

/// Returns a key's contribution to the digest of a revision.
pub fn digest(key: &[u8], revision: i64, value: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    (key, revision, value).hash(&mut hasher);
    hasher.finish()
}

/// The three tables, and the state that results from replaying the journal.
#[derive(Clone, Debug, Default)]
pub struct SimulatedContents {
    journal: BTreeMap<i64, JournalEntry>,
    images: BTreeMap<(i64, i64), Vec<u8>>,
    servers: BTreeMap<u64, ServerRow>,
    /// The digest of each key that exists now.
    keys: HashMap<Vec<u8>, u64>,
    /// For each revision, the XOR of the digests of its keys.
    pub digests: BTreeMap<i64, u64>,
    /// The mark of every entry in the history, including the entries that were trimmed.
    history: BTreeMap<i64, i64>,
    pub users: HashSet<Vec<u8>>,
    /// The writes that a correct server would never have appended.
    pub violations: Vec<String>,
}

impl SimulatedContents {
    pub fn revision(&self) -> i64 {
        self.digests.last_key_value().map_or(1, |(revision, _)| *revision)
    }

    pub fn has_key(&self, key: &str) -> bool {
        self.keys.contains_key(key.as_bytes())
    }

    pub fn has_prefix(&self, prefix: &str) -> bool {
        self.keys.keys().any(|key| key.starts_with(prefix.as_bytes()))
    }

    fn newest(&self) -> JournalPosition {
        self.journal.last_key_value().map_or_default(|(_, entry)| entry.position)
    }

    /// Returns the mark of the entry `seq`, which distinguishes it from an entry with the same number in another
    /// history.
    fn mark_of(&self, seq: i64) -> Option<i64> {
        self.journal.get(&seq).map(|entry| entry.position.mark)
    }

    fn can_append_after(&self, after: JournalPosition) -> bool {
        let has_predecessor =
            if after.seq == 0 { self.journal.is_empty() } else { self.mark_of(after.seq) == Some(after.mark) };
        has_predecessor && !self.journal.contains_key(&(after.seq + 1))
    }

    fn append(&mut self, after: JournalPosition, entry: JournalEntry) -> bool {
        if !self.can_append_after(after) {
            return false;
        }
        let mut total = self.digests.last_key_value().map_or(0, |(_, digest)| *digest);
        for pair in EntryReader::parse(&entry.data).unwrap().map(Result::unwrap) {
            if pair.bucket == EntryBucket::AuthUsers {
                self.users.insert(pair.key.to_vec());
            }
            if pair.bucket != EntryBucket::Key {
                continue;
            }
            let change = keyspace::change(pair.key, pair.value.unwrap()).unwrap();
            let (key, revision) = (change.record.key, change.record.revision.main);
            if key.starts_with(WRITE_ONCE_PREFIX.as_bytes()) && change.version > 1 {
                self.violations.push(format!("{} was put twice", String::from_utf8_lossy(key)));
            }
            if key == COUNTER_KEY.as_bytes() && change.value != change.version.to_string().as_bytes() {
                self.violations.push(format!("an increment of the counter was lost at revision {revision}"));
            }
            total ^= self.keys.remove(key).unwrap_or_default();
            if !change.record.is_tombstone && !change.record.is_revision_bump() {
                total ^= *self.keys.entry(key.to_vec()).or_insert(digest(key, revision, change.value));
            }
            self.digests.insert(revision, total);
        }
        self.history.insert(entry.position.seq, entry.position.mark);
        self.journal.insert(entry.position.seq, entry);
        true
    }

    fn is_complete(&self, image: i64) -> bool {
        self.images.contains_key(&(image, part::COMPLETE))
    }
}

#[derive(Clone, Debug, Default)]
pub struct DatabaseState {
    pub contents: SimulatedContents,
    /// The number of rollbacks so far.
    pub epoch: u64,
    /// The sequence number and the mark of each entry that a rollback has removed.
    removed: HashSet<(i64, i64)>,
    /// The contents of the former primary, which stopped changing when its synchronous standby was promoted.
    pub deposed: SimulatedContents,
}

impl DatabaseState {
    pub fn was_removed(&self, position: JournalPosition) -> bool {
        self.removed.contains(&(position.seq, position.mark))
    }
}

/// The simulated database, which all servers share.
#[derive(Debug)]
pub struct MemoryDatabase {
    pub state: Mutex<DatabaseState>,
    /// Whether random faults are enabled.
    pub has_faults: AtomicBool,
    pub dice: SeededRng,
    /// The journal lock. Ordinary appends share it, and an `ExclusiveTransaction` holds it exclusively.
    pub turn: Arc<RwLock<()>>,
}

impl MemoryDatabase {
    pub fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            has_faults: AtomicBool::new(false),
            dice: SeededRng::new(seed),
            turn: Arc::default(),
        })
    }

    /// Replaces the contents, like a failover to a standby that has only these contents.
    pub fn roll_back(&self, contents: SimulatedContents) {
        let mut state = self.state.lock();
        let lost = std::mem::replace(&mut state.contents, contents).history;
        let lost: Vec<_> =
            lost.into_iter().filter(|(seq, mark)| state.contents.history.get(seq) != Some(mark)).collect();
        state.removed.extend(lost);
        state.epoch += 1;
    }

    pub fn epoch_and_revision(&self) -> (u64, i64) {
        let state = self.state.lock();
        (state.epoch, state.contents.revision())
    }

    /// Decides whether to inject a fault, with a probability of one in `one_in` while faults are enabled.
    pub fn fails(&self, one_in: u64) -> bool {
        self.has_faults.load(Ordering::Relaxed) && self.dice.one_in(one_in)
    }
}

/// One server's network path to the database.
#[derive(Debug)]
pub struct NetworkPath {
    pub memory: Arc<MemoryDatabase>,
    /// Whether all messages on this path are lost.
    pub is_cut: AtomicBool,
    /// Whether the path leads to the deposed primary.
    pub is_misrouted: AtomicBool,
    /// Each direction takes less than this many milliseconds.
    pub latency: u64,
}

impl SharedDatabase for NetworkPath {
    fn tables(self: Arc<Self>) -> Box<dyn DatabaseTables> {
        Box::new(Session { route: self, turn: None })
    }

    fn each_host(&self) -> Vec<Box<dyn DatabaseTables>> {
        Vec::new()
    }

    fn datastore(&self) -> Datastore {
        Datastore::Postgres
    }

    fn place(&self) -> String {
        DISPLAY_ADDRESS.to_owned()
    }
}

/// An open transaction that holds the journal lock.
struct ExclusiveTransaction {
    _lock: OwnedRwLockWriteGuard<()>,
    /// The entry to commit, and its predecessor.
    staged: Option<(JournalPosition, JournalEntry)>,
}

struct Session {
    route: Arc<NetworkPath>,
    turn: Option<ExclusiveTransaction>,
}

fn connection_lost() -> DatabaseError {
    DatabaseError::Unreachable { place: DISPLAY_ADDRESS.to_owned(), why: "the connection was lost".to_owned() }
}

impl Session {
    /// Delays a request or a reply, and may lose it. A lost message also ends the transaction.
    async fn simulate_network(&mut self) -> DatabaseResult<()> {
        let NetworkPath { memory, is_cut, latency, .. } = &*self.route;
        memory.dice.pause(*latency).await;
        if is_cut.load(Ordering::Relaxed) || memory.fails(80) {
            self.turn = None;
            return Err(connection_lost());
        }
        Ok(())
    }

    /// Runs a query on the host that the path leads to.
    async fn query<T: Send>(&mut self, statement: impl FnOnce(&SimulatedContents) -> T + Send) -> DatabaseResult<T> {
        self.simulate_network().await?;
        let result = {
            let state = self.route.memory.state.lock();
            statement(if self.route.is_misrouted.load(Ordering::Relaxed) { &state.deposed } else { &state.contents })
        };
        self.simulate_network().await.map(|()| result)
    }

    /// Fails like a commit that waits for a standby, if the path leads to the deposed primary.
    async fn require_primary(&mut self) -> DatabaseResult<()> {
        if !self.route.is_misrouted.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.turn = None;
        tokio::time::sleep(HANG_TIME).await;
        Err(DatabaseError::NoStandby(DISPLAY_ADDRESS.to_owned()))
    }

    /// Runs a statement whose commit is replicated.
    async fn run<T: Send>(&mut self, statement: impl FnOnce(&mut SimulatedContents) -> T + Send) -> DatabaseResult<T> {
        self.require_primary().await?;
        self.simulate_network().await?;
        let result = statement(&mut self.route.memory.state.lock().contents);
        self.simulate_network().await.map(|()| result)
    }
}

#[async_trait]
impl DatabaseTables for Session {
    fn place(&self) -> String {
        DISPLAY_ADDRESS.to_owned()
    }

    async fn connect(&mut self) -> DatabaseResult<usize> {
        Ok(PART_BYTES)
    }

    async fn prepare(&mut self) -> DatabaseResult<()> {
        Ok(())
    }

    async fn newest(&mut self) -> DatabaseResult<JournalPosition> {
        self.query(SimulatedContents::newest).await
    }

    async fn confirm_newest(&mut self, _: bool) -> DatabaseResult<JournalPosition> {
        self.run(|contents| contents.newest()).await
    }

    async fn mark_of(&mut self, seq: i64) -> DatabaseResult<Option<i64>> {
        self.query(|contents| contents.mark_of(seq)).await
    }

    async fn entries_after(&mut self, seq: i64) -> DatabaseResult<JournalPage> {
        self.query(|contents| {
            let entries: Vec<_> =
                contents.journal.range(seq + 1..).take(PAGE_ENTRIES).map(|(_, entry)| entry.clone()).collect();
            JournalPage { anchor: contents.mark_of(seq), has_more: entries.len() == PAGE_ENTRIES, entries }
        })
        .await
    }

    async fn append(&mut self, after: JournalPosition, mark: i64, data: &[u8]) -> DatabaseResult<bool> {
        let entry =
            JournalEntry { position: JournalPosition { seq: after.seq + 1, mark }, data: Bytes::copy_from_slice(data) };
        self.require_primary().await?;
        if self.route.memory.fails(150) {
            self.turn = None;
            let rejections = [DatabaseError::Locked, DatabaseError::Conflict, DatabaseError::Full];
            return Err(rejections[self.route.memory.dice.index(3)](DISPLAY_ADDRESS.to_owned()));
        }
        if self.turn.is_some() {
            let is_accepted = self.run(|contents| contents.can_append_after(after)).await?;
            self.turn.as_mut().unwrap().staged = is_accepted.then_some((after, entry));
            return Ok(is_accepted);
        }
        self.simulate_network().await?;
        let memory = self.route.memory.clone();
        let is_late = memory.fails(60);
        let arrive = async move {
            memory.dice.pause(if is_late { 30 } else { 1 }).await;
            let _shared = memory.turn.read().await;
            memory.state.lock().contents.append(after, entry)
        };
        if is_late {
            // The statement outlives its connection.
            tokio::spawn(arrive);
            return Err(connection_lost());
        }
        let is_added = arrive.await;
        self.simulate_network().await.map(|()| is_added)
    }

    async fn confirm(&mut self, position: JournalPosition) -> DatabaseResult<bool> {
        self.run(|contents| contents.mark_of(position.seq) == Some(position.mark)).await
    }

    async fn lock(&mut self, _: JournalLock) -> DatabaseResult<()> {
        self.require_primary().await?;
        self.simulate_network().await?;
        self.turn =
            Some(ExclusiveTransaction { _lock: self.route.memory.turn.clone().write_owned().await, staged: None });
        self.simulate_network().await
    }

    async fn commit(&mut self) -> DatabaseResult<()> {
        let mut turn = self.turn.take().ok_or_else(connection_lost)?;
        let staged = turn.staged.take();
        // The commit fails only if a rollback has ended the transaction.
        let is_committed =
            self.run(|contents| staged.is_none_or(|(after, entry)| contents.append(after, entry))).await?;
        if is_committed { Ok(()) } else { Err(connection_lost()) }
    }

    async fn release(&mut self) {
        self.turn = None;
    }

    async fn restart_journal(&mut self, entry: &JournalEntry) -> DatabaseResult<()> {
        self.run(|contents| drop(contents.journal.insert(entry.position.seq, entry.clone()))).await
    }

    async fn span(&mut self, after: i64, until: i64, rows: i64) -> DatabaseResult<Option<JournalSpan>> {
        self.run(|contents| {
            let entries = contents.journal.range(after + 1..).take_while(|(seq, _)| **seq <= until);
            entries.take(usize::try_from(rows).unwrap()).fold(None, |span: Option<JournalSpan>, (seq, entry)| {
                Some(JournalSpan { last: *seq, bytes: span.map_or(0, |span| span.bytes) + entry.data.len() as u64 })
            })
        })
        .await
    }

    async fn delete_entries(&mut self, after: i64, until: i64, kept: i64) -> DatabaseResult<bool> {
        self.run(|contents| {
            let (before, is_safe) = (contents.journal.len(), contents.is_complete(kept));
            contents.journal.retain(|seq, _| !is_safe || *seq <= after || *seq > until);
            contents.journal.len() < before
        })
        .await
    }

    async fn newest_image(&mut self) -> DatabaseResult<Option<StoredImage>> {
        self.query(|contents| {
            let ((seq, _), data) = contents.images.iter().rev().find(|((_, number), _)| *number == part::COMPLETE)?;
            let (parts, cluster) = data.split_at(8);
            Some(StoredImage {
                seq: *seq,
                parts: i64::from_be_bytes(parts.try_into().unwrap()),
                cluster: u64::from_be_bytes(cluster.try_into().unwrap()),
                is_damaged: contents.images.contains_key(&(*seq, part::DAMAGED)),
            })
        })
        .await
    }

    async fn image_extents(&mut self) -> DatabaseResult<Vec<ImageExtent>> {
        let last_parts: BTreeMap<i64, i64> = self.run(|contents| contents.images.keys().copied().collect()).await?;
        Ok(last_parts.into_iter().map(|(seq, last_part)| ImageExtent { seq, last_part }).collect())
    }

    async fn image_part(&mut self, seq: i64, part: i64) -> DatabaseResult<Option<Vec<u8>>> {
        self.query(|contents| contents.images.get(&(seq, part)).cloned()).await
    }

    async fn add_image_part(&mut self, seq: i64, part: i64, data: &[u8]) -> DatabaseResult<bool> {
        self.run(|contents| {
            let is_new = !contents.images.contains_key(&(seq, part));
            contents.images.entry((seq, part)).or_insert_with(|| data.to_vec());
            is_new
        })
        .await
    }

    async fn complete_image(&mut self, position: JournalPosition, parts: i64, cluster: u64) -> DatabaseResult<bool> {
        self.run(|contents| {
            let rows = contents.images.keys().filter(|(seq, _)| *seq == position.seq).count();
            let is_whole =
                i64::try_from(rows) == Ok(parts + 2) && contents.mark_of(position.seq) == Some(position.mark);
            if is_whole {
                contents
                    .images
                    .insert((position.seq, part::COMPLETE), [parts.to_be_bytes(), cluster.to_be_bytes()].concat());
            }
            is_whole
        })
        .await
    }

    async fn delete_image_parts(&mut self, image: i64, below: i64, kept: Option<i64>) -> DatabaseResult<()> {
        self.run(|contents| {
            if kept.is_none_or(|kept| contents.is_complete(kept)) {
                contents.images.retain(|(seq, part), _| *seq != image || *part >= below);
            }
        })
        .await
    }

    async fn heartbeat(&mut self, id: u64, facts: &[u8]) -> DatabaseResult<()> {
        self.run(|contents| {
            let beat = contents.servers.get(&id).map_or(0, |row| row.beat + 1);
            contents.servers.insert(id, ServerRow { id, beat, facts: facts.to_vec() });
        })
        .await
    }

    async fn check_space(&mut self, _: u64) -> DatabaseResult<()> {
        Ok(())
    }

    async fn servers(&mut self) -> DatabaseResult<Vec<ServerRow>> {
        self.query(|contents| contents.servers.values().cloned().collect()).await
    }

    async fn forget_server(&mut self, id: u64) -> DatabaseResult<()> {
        self.run(|contents| drop(contents.servers.remove(&id))).await
    }
}
