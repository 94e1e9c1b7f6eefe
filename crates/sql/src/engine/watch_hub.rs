//! Tracks all watches, and queues the messages that each watch stream must send.
//!
//! Each committed revision is queued for the *synced* watches, which are up to date. A watch that starts in the past,
//! or whose client reads too slowly, is *unsynced*, and its stream reads the history for it until it has caught up. All
//! messages of a stream pass through one queue, so a progress notification cannot overtake an event. The semantics
//! follow etcd's `server/storage/mvcc/watchable_store.go` and `watcher.go`.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::change::{ChangeSet, SharedChangeSet};
use super::key_range::{KeyRange, RangeEnd};

/// How many changes may be queued for a stream before its watches become unsynced (etcd's `chanBufLen`).
const MAX_QUEUED_CHANGES: usize = 128;
/// How many bytes of events may be queued for a stream before its watches become unsynced.
const MAX_QUEUED_BYTES: usize = 8 << 20;
/// How many recent revisions are kept in memory, so that unsynced watches can catch up without reading SQLite.
const MAX_RECENT_REVISIONS: usize = 4096;
const MAX_RECENT_BYTES: usize = 16 << 20;
/// The limit on watches across all streams. A kube-apiserver needs about one per resource type.
const MAX_WATCHES: usize = if cfg!(test) { 100 } else { 250_000 };
/// The limit on the total size of the keys and range ends of all watches.
const MAX_WATCH_KEY_BYTES: usize = 64 << 20;
/// The size up to which past changes are combined into one response. Many gRPC clients accept at most 4 MiB.
const MAX_BACKLOG_RESPONSE_BYTES: usize = 1 << 20;

/// The key range and the options of a watch, from the client's create request.
#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "each is a field of the request")]
pub struct WatchSpec {
    pub range: KeyRange,
    /// The first revision to send, or 0 to start after the current revision.
    pub start: i64,
    pub no_puts: bool,
    pub no_deletions: bool,
    /// Whether events include the previous key-value pair (`prev_kv`).
    pub previous: bool,
    /// Whether a large response may be split into fragments.
    pub fragments: bool,
    /// Whether the watch gets periodic progress notifications while it is idle.
    pub progress: bool,
}

impl WatchSpec {
    fn key_bytes(&self) -> usize {
        self.range.start.len() + if let RangeEnd::Before(end) = &self.range.end { end.len() } else { 0 }
    }

    /// Returns roughly how much a change adds to a response of this watch.
    fn response_bytes(&self, change: &ChangeSet) -> usize {
        const EVENT_OVERHEAD: usize = 100;
        let bytes = |event: &super::change::ChangeEvent| {
            let previous = if self.previous { event.previous } else { None };
            let previous = previous.map_or(0, |previous| event.key.len() + previous.size as usize);
            EVENT_OVERHEAD + event.key.len() + event.value.len() + previous
        };
        self.matching_events(change).map(bytes).sum()
    }

    /// Returns the events of `change` that match this watch's key range and filters.
    pub fn matching_events<'c>(
        &'c self,
        change: &'c ChangeSet,
    ) -> impl Iterator<Item = &'c super::change::ChangeEvent> {
        change.events.iter().filter(|event| {
            let is_filtered = if event.version.is_deletion { self.no_deletions } else { self.no_puts };
            !is_filtered && self.range.contains(&event.key)
        })
    }
}

/// A message that is queued for a watch stream.
#[derive(Clone, Debug)]
pub enum WatchMessage {
    Created {
        id: i64,
        revision: i64,
    },
    /// The create request was rejected. The response has the watch ID -1.
    NotCreated {
        revision: i64,
        reason: &'static str,
    },
    Cancelled {
        id: i64,
        revision: i64,
    },
    /// The watch is cancelled because the history that it needs was compacted.
    Compacted {
        id: i64,
        compacted: i64,
    },
    /// A revision with events for the watch.
    Change {
        id: i64,
        wanted: Arc<WatchSpec>,
        change: SharedChangeSet,
        /// Whether the watch is catching up, or the revision shares its commit with other revisions. See
        /// [`WatchStream::rest_of_backlog`].
        is_backlog: bool,
    },
    /// All events up to this revision have been sent. The ID -1 stands for all watches of the stream.
    Progress {
        id: i64,
        revision: i64,
    },
}

/// The progress of one watch.
#[derive(Debug)]
struct Watcher {
    wanted: Arc<WatchSpec>,
    /// The next revision to send.
    next: i64,
    /// Whether a compaction has cancelled the watch. Its ID stays in use until the client also cancels it.
    is_over: bool,
    /// Whether no event was sent since the last progress notification was due.
    is_idle: bool,
}

/// The watches and the outgoing queue of one client stream.
#[derive(Debug, Default)]
struct StreamState {
    watchers: HashMap<i64, Watcher>,
    /// The IDs of the unsynced watches.
    behind: BTreeSet<i64>,
    /// The unsynced watch that was served last. They are served round-robin.
    turn: i64,
    next_id: i64,
    queue: VecDeque<WatchMessage>,
    /// The number of changes in `queue`.
    waiting: usize,
    waiting_bytes: usize,
    wake: Arc<Notify>,
}

#[derive(Debug, Default)]
struct HubState {
    /// The newest revision that was published.
    revision: i64,
    /// The compact revision. Earlier changes are not served, even if they are still in `recent`.
    compacted: i64,
    recent: VecDeque<SharedChangeSet>,
    recent_bytes: usize,
    streams: HashMap<u64, StreamState>,
    next_stream: u64,
    /// The watches on single keys, by key. Each is identified by its stream number and watch ID.
    single: HashMap<Bytes, BTreeSet<(u64, i64)>>,
    /// The watches on key ranges, by stream number and watch ID.
    ranges: BTreeMap<(u64, i64), Arc<WatchSpec>>,
    watch_count: usize,
    watch_key_bytes: usize,
}

/// Distributes committed changes to all watch streams, like etcd's watchable store.
#[derive(Debug, Default)]
pub struct WatchHub {
    state: Mutex<HubState>,
}

/// A watch that must read past changes from SQLite to catch up.
#[derive(Clone, Debug)]
pub struct UnsyncedWatcher {
    pub id: i64,
    pub wanted: Arc<WatchSpec>,
    /// The next revision that the watch needs.
    pub next: i64,
}

/// The number of watches, and of the client streams that they belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchCounts {
    pub watches: usize,
    pub streams: usize,
}

impl WatchHub {
    /// Sets the current revision at startup.
    pub fn set_initial_revision(&self, revision: i64) {
        self.state.lock().revision = revision;
    }

    /// Queues committed changes for the synced watches.
    ///
    /// `show_to_readers` runs under the same lock. A client that has read a revision therefore cannot create a watch
    /// that starts before it, and a client that has received an event can read its revision.
    pub fn publish(&self, changes: Vec<SharedChangeSet>, show_to_readers: impl FnOnce()) {
        let mut state = self.state.lock();
        show_to_readers();
        // Concurrent writes share a response, which costs much less than a response for each revision.
        let is_backlog = changes.len() > 1;
        for change in changes {
            state.publish(&change, is_backlog);
            state.add_to_recent(change);
        }
    }

    /// Stops serving the changes before `revision`.
    pub fn compact(&self, revision: i64) {
        let mut state = self.state.lock();
        state.compacted = state.compacted.max(revision);
    }

    /// Returns the newest revision that was published.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.state.lock().revision
    }

    /// Registers a new client stream, which has no watches yet.
    pub fn open(self: &Arc<Self>) -> WatchStream {
        let mut state = self.state.lock();
        state.next_stream += 1;
        let number = state.next_stream;
        let stream = StreamState::default();
        let wake = stream.wake.clone();
        state.streams.insert(number, stream);
        WatchStream { hub: self.clone(), number, wake }
    }

    /// Returns the number of watches and streams, for metrics.
    #[must_use]
    pub fn counts(&self) -> WatchCounts {
        let state = self.state.lock();
        WatchCounts { watches: state.watch_count, streams: state.streams.len() }
    }
}

impl HubState {
    fn publish(&mut self, change: &SharedChangeSet, is_backlog: bool) {
        self.revision = change.revision;
        let mut interested: Vec<(u64, i64)> = Vec::new();
        for event in &change.events {
            interested.extend(self.single.get(&event.key).into_iter().flatten());
        }
        let matches = |wanted: &WatchSpec| change.events.iter().any(|event| wanted.range.contains(&event.key));
        interested.extend(self.ranges.iter().filter(|(_, wanted)| matches(wanted)).map(|(watch, _)| *watch));
        if change.events.len() > 1 {
            interested.sort_unstable();
            interested.dedup();
        }
        for (number, id) in interested {
            if let Some(stream) = self.streams.get_mut(&number) {
                stream.offer(id, change, is_backlog);
            }
        }
    }

    fn add_to_recent(&mut self, change: SharedChangeSet) {
        self.recent_bytes += change.bytes();
        self.recent.push_back(change);
        while self.recent.len() > MAX_RECENT_REVISIONS || self.recent_bytes > MAX_RECENT_BYTES {
            let Some(old) = self.recent.pop_front() else { break };
            self.recent_bytes -= old.bytes();
        }
    }

    /// Returns the changes from `revision` onwards, if all of them are still in memory and not compacted.
    fn recent_from(&self, revision: i64) -> Option<impl Iterator<Item = &SharedChangeSet>> {
        let first = self.recent.front().map_or(self.revision + 1, |change| change.revision);
        let skipped = self.recent.partition_point(|change| change.revision < revision);
        (first <= revision && self.compacted <= revision).then(|| self.recent.iter().skip(skipped))
    }
}

impl StreamState {
    fn is_full(&self) -> bool {
        self.waiting >= MAX_QUEUED_CHANGES || self.waiting_bytes >= MAX_QUEUED_BYTES
    }

    fn push(&mut self, item: WatchMessage) {
        if let WatchMessage::Change { change, .. } = &item {
            self.waiting += 1;
            self.waiting_bytes += change.bytes();
        }
        self.queue.push_back(item);
        self.wake.notify_one();
    }

    fn pop(&mut self) -> Option<WatchMessage> {
        let item = self.queue.pop_front()?;
        if let WatchMessage::Change { change, .. } = &item {
            self.waiting -= 1;
            self.waiting_bytes -= change.bytes();
        }
        Some(item)
    }

    /// Queues a new change for a watch whose range it touches. If the queue is full, the watch becomes unsynced
    /// instead.
    fn offer(&mut self, id: i64, change: &SharedChangeSet, is_backlog: bool) {
        let is_full = self.is_full();
        let is_behind = self.behind.contains(&id);
        let Some(watcher) = self.watchers.get_mut(&id) else { return };
        if is_behind || watcher.is_over || change.revision < watcher.next {
            return;
        }
        if is_full {
            watcher.next = change.revision;
            self.behind.insert(id);
            self.wake.notify_one();
            return;
        }
        watcher.next = change.revision + 1;
        if watcher.wanted.matching_events(change).next().is_some() {
            watcher.is_idle = false;
            let wanted = watcher.wanted.clone();
            self.push(WatchMessage::Change { id, wanted, change: change.clone(), is_backlog });
        }
    }

    /// Returns the watch that `behind` refers to, unless the client has cancelled it. The ID alone is not enough,
    /// because the client may have reused it.
    fn find_watcher(&mut self, behind: &UnsyncedWatcher) -> Option<&mut Watcher> {
        self.watchers.get_mut(&behind.id).filter(|watcher| Arc::ptr_eq(&watcher.wanted, &behind.wanted))
    }

    /// Checks whether all watches have started and are synced up to `revision`.
    fn is_up_to_date(&self, revision: i64) -> bool {
        self.behind.is_empty()
            && self.watchers.values().all(|watcher| !watcher.is_over && watcher.wanted.start <= revision)
    }
}

/// The watches of one client stream. Dropping it cancels them.
#[derive(Debug)]
pub struct WatchStream {
    hub: Arc<WatchHub>,
    number: u64,
    wake: Arc<Notify>,
}

impl WatchStream {
    /// Runs `act` under the hub's lock, with this stream's state and the newest revision. Returns the default value if
    /// the stream is no longer registered.
    fn with_state<T: Default>(&self, act: impl FnOnce(&mut StreamState, i64) -> T) -> T {
        let mut state = self.hub.state.lock();
        let revision = state.revision;
        state.streams.get_mut(&self.number).map_or_default(|stream| act(stream, revision))
    }

    /// Creates a watch and queues the response. If `id` is 0, the server chooses the ID.
    pub fn create(&self, id: i64, wanted: WatchSpec) {
        let mut state = self.hub.state.lock();
        let state = &mut *state;
        let revision = state.revision;
        let Some(stream) = state.streams.get_mut(&self.number) else { return };

        let refused = |reason| WatchMessage::NotCreated { revision, reason };
        if wanted.start < 0 {
            return stream.push(refused("etcdserver: mvcc: required revision has been compacted"));
        }
        if wanted.range.is_empty() {
            return stream.push(refused("mvcc: watcher range is empty"));
        }
        if id != 0 && stream.watchers.contains_key(&id) {
            return stream.push(refused("mvcc: duplicate watch ID provided on the WatchStream"));
        }
        if state.watch_count >= MAX_WATCHES || state.watch_key_bytes + wanted.key_bytes() > MAX_WATCH_KEY_BYTES {
            return stream.push(refused("etcdserver: too many requests"));
        }

        state.watch_count += 1;
        state.watch_key_bytes += wanted.key_bytes();

        let id = if id == 0 {
            while stream.watchers.contains_key(&stream.next_id) {
                stream.next_id += 1;
            }
            stream.next_id += 1;
            stream.next_id - 1
        } else {
            id
        };

        let wanted = Arc::new(wanted);
        if wanted.start != 0 && wanted.start <= revision {
            stream.behind.insert(id);
        }
        let next = if wanted.start == 0 { revision + 1 } else { wanted.start };
        stream.watchers.insert(id, Watcher { wanted: wanted.clone(), next, is_over: false, is_idle: true });
        stream.push(WatchMessage::Created { id, revision });

        if wanted.range.end == RangeEnd::Single {
            state.single.entry(wanted.range.start.clone()).or_default().insert((self.number, id));
        } else {
            state.ranges.insert((self.number, id), wanted);
        }
    }

    /// Queues the response that rejects a create request.
    pub fn refuse(&self, reason: &'static str) {
        self.with_state(|stream, revision| stream.push(WatchMessage::NotCreated { revision, reason }));
    }

    /// Cancels a watch and queues the response. An unknown ID is ignored.
    pub fn cancel(&self, id: i64) {
        let mut state = self.hub.state.lock();
        let revision = state.revision;
        let Some(stream) = state.streams.get_mut(&self.number) else { return };
        let Some(watcher) = stream.watchers.remove(&id) else { return };
        stream.behind.remove(&id);
        // The watch is already removed, so none of its events can follow this response.
        stream.push(WatchMessage::Cancelled { id, revision });
        state.unregister_watch(self.number, id, &watcher.wanted);
    }

    /// Queues a progress notification for the whole stream, but only if all of its watches are synced.
    pub fn request_progress(&self) {
        self.with_state(|stream, revision| {
            if !stream.watchers.is_empty() && stream.is_up_to_date(revision) {
                stream.push(WatchMessage::Progress { id: -1, revision });
            }
        });
    }

    /// Queues a progress notification for each synced watch that has requested them and has had no event since the last
    /// call.
    pub fn notify_idle(&self) {
        self.with_state(|stream, revision| {
            let mut idle = Vec::new();
            for (id, watcher) in stream.watchers.iter_mut().filter(|(_, watcher)| watcher.wanted.progress) {
                let is_current = !stream.behind.contains(id) && !watcher.is_over && watcher.wanted.start <= revision;
                if std::mem::replace(&mut watcher.is_idle, true) && is_current {
                    idle.push(*id);
                }
            }
            for id in idle {
                stream.push(WatchMessage::Progress { id, revision });
            }
        });
    }

    /// Takes the next queued message, without waiting.
    pub fn next(&self) -> Option<WatchMessage> {
        self.with_state(|stream, _| stream.pop())
    }

    /// Takes the backlog of changes that directly follows `first` in the queue and fits into the same response. Like
    /// etcd, the server sends a watch that is catching up many revisions per response.
    pub fn rest_of_backlog(&self, watch_id: i64, wanted: &WatchSpec, first: &ChangeSet) -> Vec<SharedChangeSet> {
        let mut bytes = wanted.response_bytes(first);
        self.with_state(|stream, _| {
            let mut changes = Vec::new();
            while let Some(WatchMessage::Change { id, change, is_backlog: true, .. }) = stream.queue.front() {
                bytes += wanted.response_bytes(change);
                if *id != watch_id || bytes > MAX_BACKLOG_RESPONSE_BYTES {
                    break;
                }
                changes.push(change.clone());
                stream.pop();
            }
            changes
        })
    }

    /// Returns the number of queued messages. It grows if a client keeps sending requests without reading the
    /// responses.
    #[must_use]
    pub fn queue_length(&self) -> usize {
        self.with_state(|stream, _| stream.queue.len())
    }

    /// Waits until the stream may have a new message or an unsynced watch.
    pub async fn woken(&self) {
        self.wake.notified().await;
    }

    /// Advances the next unsynced watch, in round-robin order. Returns the watch if the caller must read its history
    /// from SQLite. If its changes are still in memory, this queues them and returns `None`, and wakes the stream again
    /// while any watch remains unsynced.
    pub fn next_unsynced(&self) -> Option<UnsyncedWatcher> {
        let mut state = self.hub.state.lock();
        let stream = state.streams.get_mut(&self.number)?;
        let later = stream.behind.range((Bound::Excluded(stream.turn), Bound::Unbounded)).next();
        let id = *later.or_else(|| stream.behind.first())?;
        stream.turn = id;

        let watcher = stream.watchers.get(&id)?;
        let wanted = watcher.wanted.clone();
        let next = watcher.next;
        let recent: Option<Vec<SharedChangeSet>> =
            state.recent_from(next).map(|recent| recent.take(MAX_QUEUED_CHANGES).cloned().collect());
        let Some(recent) = recent else { return Some(UnsyncedWatcher { id, wanted, next }) };

        let revision = state.revision;
        let stream = state.streams.get_mut(&self.number)?;
        for change in recent {
            if stream.is_full() {
                break;
            }
            let is_wanted = wanted.matching_events(&change).next().is_some();
            if let Some(watcher) = stream.watchers.get_mut(&id) {
                watcher.next = change.revision + 1;
                watcher.is_idle &= !is_wanted;
            }
            if is_wanted {
                stream.push(WatchMessage::Change { id, wanted: wanted.clone(), change, is_backlog: true });
            }
        }

        if stream.watchers.get(&id).is_none_or(|watcher| watcher.next > revision) {
            stream.behind.remove(&id);
        }
        // Nothing else wakes the stream for an unsynced watch, because new changes are not offered to it.
        if !stream.behind.is_empty() {
            stream.wake.notify_one();
        }
        None
    }

    /// Records that an unsynced watch has read all revisions before `next`. Returns false if the client has cancelled
    /// the watch meanwhile, in which case its events must not be sent.
    pub fn advance_unsynced(&self, behind: &UnsyncedWatcher, next: i64) -> bool {
        self.with_state(|stream, revision| {
            let Some(watcher) = stream.find_watcher(behind) else { return false };
            watcher.next = next;
            watcher.is_idle = false;
            if next > revision {
                stream.behind.remove(&behind.id);
            }
            true
        })
    }

    /// Cancels an unsynced watch because the history that it needs was compacted.
    pub fn cancel_compacted(&self, behind: &UnsyncedWatcher, compacted: i64) {
        self.with_state(|stream, _| {
            let Some(watcher) = stream.find_watcher(behind) else { return };
            watcher.is_over = true;
            stream.behind.remove(&behind.id);
            stream.push(WatchMessage::Compacted { id: behind.id, compacted });
        });
    }
}

impl HubState {
    fn unregister_watch(&mut self, number: u64, id: i64, wanted: &WatchSpec) {
        self.watch_count -= 1;
        self.watch_key_bytes -= wanted.key_bytes();
        if wanted.range.end == RangeEnd::Single {
            if let Some(watchers) = self.single.get_mut(&wanted.range.start) {
                watchers.remove(&(number, id));
                if watchers.is_empty() {
                    self.single.remove(&wanted.range.start);
                }
            }
        } else {
            self.ranges.remove(&(number, id));
        }
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        let mut state = self.hub.state.lock();
        let Some(stream) = state.streams.remove(&self.number) else { return };
        for (id, watcher) in stream.watchers {
            state.unregister_watch(self.number, id, &watcher.wanted);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use proptest::prelude::*;

    use super::*;
    use crate::engine::change::ChangeEvent;
    use crate::engine::key_index::KeyVersion;

    fn put(hub: &WatchHub, key: u8) {
        let revision = hub.revision() + 1;
        let version = KeyVersion {
            revision,
            created: revision,
            changes: 1,
            lease: 0,
            row: 0,
            size: 0,
            is_deletion: false,
            value_check: 0,
        };
        let event = ChangeEvent { key: vec![key].into(), version, value: Bytes::new(), previous: None };
        hub.publish(vec![Arc::new(ChangeSet { revision, events: vec![event] })], || ());
    }

    fn watch(key: u8, start: i64) -> WatchSpec {
        let range = KeyRange::of(&vec![key].into(), &Bytes::new());
        WatchSpec {
            range,
            start,
            no_puts: false,
            no_deletions: false,
            previous: false,
            fragments: false,
            progress: false,
        }
    }

    /// Returns the revisions that each watch receives until its stream would go to sleep.
    fn sent(stream: &WatchStream) -> HashMap<i64, Vec<i64>> {
        let mut sent: HashMap<i64, Vec<i64>> = HashMap::new();
        loop {
            while let Some(item) = stream.next() {
                if let WatchMessage::Change { id, change, .. } = item {
                    sent.entry(id).or_default().push(change.revision);
                }
            }
            assert!(stream.next_unsynced().is_none(), "all changes are recent");
            if stream.woken().now_or_never().is_none() {
                return sent;
            }
        }
    }

    /// A client that reconnects creates all of its watches at once, and most of them have no events to catch up on.
    #[test]
    fn watches_that_have_missed_nothing_do_not_hold_up_the_next_one() {
        let hub = Arc::new(WatchHub::default());
        put(&hub, b'c');
        let stream = hub.open();
        for key in *b"abdcef" {
            stream.create(0, watch(key, 1));
        }
        assert_eq!(sent(&stream), HashMap::from([(3, vec![1])]));
    }

    #[test]
    fn history_of_a_cancelled_watch_is_not_given_to_a_new_one_with_its_id() {
        let hub = Arc::new(WatchHub::default());
        hub.set_initial_revision(10);
        let stream = hub.open();
        stream.create(7, watch(b'a', 2));
        let old = stream.next_unsynced().unwrap();
        stream.cancel(7);
        stream.create(7, watch(b'b', 5));
        assert!(!stream.advance_unsynced(&old, 11));
        stream.cancel_compacted(&old, 3);
        assert_eq!(stream.next_unsynced().map(|new| (new.id, new.next)), Some((7, 5)));
    }

    #[test]
    fn watches_beyond_the_limits_are_rejected_until_others_end() {
        let hub = Arc::new(WatchHub::default());
        let is_created = |stream: &WatchStream, wanted| {
            stream.create(0, wanted);
            matches!(stream.next(), Some(WatchMessage::Created { .. }))
        };
        let (full, other) = (hub.open(), hub.open());
        assert!((0..MAX_WATCHES).all(|_| is_created(&full, watch(b'a', 0))));
        assert!(!is_created(&other, watch(b'a', 0)));
        full.cancel(1);
        assert!(is_created(&other, watch(b'a', 0)));
        drop(full);
        let range = KeyRange::of(&vec![b'k'; MAX_WATCH_KEY_BYTES / 2].into(), &Bytes::new());
        let long = WatchSpec { range, ..watch(b'a', 0) };
        assert!(is_created(&other, long.clone()) && !is_created(&other, long));
        assert_eq!(hub.counts(), WatchCounts { watches: 2, streams: 1 });
    }

    proptest! {
        #[test]
        fn a_stream_sleeps_only_when_each_watch_has_all_of_its_events(
            before in prop::collection::vec(1..5_u8, 0..300),
            watches in prop::collection::vec((1..9_u8, 1..300_i64), 1..12),
            after in prop::collection::vec(1..5_u8, 0..300),
        ) {
            let hub = Arc::new(WatchHub::default());
            let stream = hub.open();
            for key in &before {
                put(&hub, *key);
            }
            for (key, start) in &watches {
                stream.create(0, watch(*key, *start));
            }
            for key in &after {
                put(&hub, *key);
            }
            let mut sent = sent(&stream);
            for (id, (key, start)) in (0..).zip(watches) {
                let all = (1..).zip(before.iter().chain(&after));
                let expected: Vec<i64> = all.filter(|(revision, put)| *revision >= start && **put == key).map(|(revision, _)| revision).collect();
                prop_assert_eq!(sent.remove(&id).unwrap_or_default(), expected);
            }
        }
    }
}
