//! Streams every change to etcd's keys, for the archive.
//!
//! etcd sends a watcher that is behind up to 1,000 revisions in one response, whatever their size. The watch only asks
//! for fragments after such a response has turned out to be too large, because splitting many small changes costs etcd
//! seconds of CPU time. Callers always receive whole revisions, and only a single huge revision can exceed
//! `MAX_RESPONSE_BYTES` in memory.

use etcd_client::{
    Event, EventType, GetOptions, LeaseTimeToLiveOptions, ResponseHeader, WatchClient, WatchOptions, WatchResponse,
    WatchStream,
};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use quorate_boltdb::keyspace::{KeyChange, KeyRecord, Revision};
use quorate_plan::archive::resume::RevisionHistory;

use crate::browse::KeyAtRevision;
use crate::client::{ClientError, EtcdClient, PROBE_KEY, with_request_timeout};

/// A larger response is requested again in fragments. Decoding a response takes twice its size in memory.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// A revision with more changes is not assembled from fragments, because the time that etcd needs for a fragment grows
/// with the square of the number of changes in it.
const MAX_FRAGMENTED_CHANGES: usize = 10_000;

/// The user name with which quorate tests whether authentication is enabled. It should explain itself in etcd's log.
const PROBE_USER: &str = "quorate-checks-whether-auth-is-enabled";

/// The cluster that a client is connected to, and its revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterHead {
    /// The cluster ID, in hexadecimal.
    pub cluster_id: String,
    pub revision: i64,
}

/// A watch of all keys.
pub struct ChangeStream(BoxStream<'static, Result<ChangeBatch, ClientError>>);

impl std::fmt::Debug for ChangeStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ChangeStream")
    }
}

/// The changes of one or more consecutive revisions.
#[derive(Debug)]
pub struct ChangeBatch(BatchEvents);

#[derive(Debug)]
enum BatchEvents {
    Response(WatchResponse),
    Assembled(Vec<Event>),
}

/// All changes of one revision.
#[derive(Clone, Copy, Debug)]
pub struct WatchedRevision<'a> {
    pub revision: i64,
    events: &'a [Event],
}

impl ChangeStream {
    /// Waits for more changes, without a timeout. Returns `None` if etcd has ended the watch, for example because a
    /// compaction has overtaken it. No changes are lost if the future is dropped.
    pub async fn next(&mut self) -> Result<Option<ChangeBatch>, ClientError> {
        self.0.next().await.transpose()
    }

    /// Ends the watch.
    pub fn close(&mut self) {
        self.0 = stream::empty().boxed();
    }
}

/// How a watch asks etcd to deliver the changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeliveryMode {
    /// Whole revisions, in responses of at most `MAX_RESPONSE_BYTES`.
    Limited,
    Fragments,
    /// One response of any size, for a revision that the other modes cannot deliver.
    Unlimited,
}

/// Follows etcd's changes, and replaces its watch whenever it needs another [`DeliveryMode`].
struct ChangeReader {
    client: WatchClient,
    mode: DeliveryMode,
    /// The watch, which is `None` after the mode has changed.
    watch: Option<WatchStream>,
    /// The first revision that has not been returned.
    next: i64,
    /// The revisions at which the fragments began, and at which etcd was at that time.
    backlog: Option<std::ops::Range<i64>>,
    /// The changes of the revision `next` that fragments have delivered so far.
    partial: Vec<Event>,
}

impl ChangeReader {
    async fn open(&mut self) -> Result<WatchStream, ClientError> {
        let options = WatchOptions::new().with_all_keys().with_start_revision(self.next);
        let (options, limit) = match self.mode {
            DeliveryMode::Limited => (options, MAX_RESPONSE_BYTES),
            DeliveryMode::Fragments => (options.with_fragment(), usize::MAX),
            DeliveryMode::Unlimited => (options, usize::MAX),
        };
        let mut client = self.client.clone().max_decoding_message_size(limit);
        with_request_timeout(client.watch("", Some(options))).await
    }

    fn switch_to(&mut self, mode: DeliveryMode) {
        self.mode = mode;
        self.watch = None;
        self.backlog = None;
        self.partial = Vec::new();
    }

    /// Waits for the next response, and returns the revisions that it completes. There may be none.
    async fn read(&mut self) -> Result<Option<ChangeBatch>, ClientError> {
        let mut watch = match self.watch.take() {
            Some(watch) => watch,
            None => self.open().await?,
        };
        let received = watch.message().await;
        self.watch = Some(watch);

        let response = match received {
            Err(error) if self.mode == DeliveryMode::Limited && is_too_large(&error) => {
                self.switch_to(DeliveryMode::Fragments);
                return Ok(Some(ChangeBatch(BatchEvents::Assembled(Vec::new()))));
            }
            received => received?.filter(|response| !response.canceled()),
        };
        let Some(response) = response else { return Ok(None) };

        if self.mode == DeliveryMode::Fragments {
            return Ok(Some(self.assemble(&response)));
        }

        if let Some(last) = response.events().last() {
            self.next = revision_of(last) + 1;
            if self.mode == DeliveryMode::Unlimited {
                self.switch_to(DeliveryMode::Limited);
            }
        }
        Ok(Some(ChangeBatch(BatchEvents::Response(response))))
    }

    /// Returns the revisions that `fragment` completes. The client library does not show whether a fragment is the
    /// last, so a revision is only complete once the next revision begins, and another mode has to deliver the newest.
    fn assemble(&mut self, fragment: &WatchResponse) -> ChangeBatch {
        let current = fragment.header().map_or(0, ResponseHeader::revision);
        let backlog = self.backlog.get_or_insert(self.next..current).clone();
        let mut events = std::mem::take(&mut self.partial);
        events.extend_from_slice(fragment.events());
        self.next = events.last().map_or(self.next, revision_of);
        self.partial = events.split_off(events.partition_point(|event| revision_of(event) < self.next));
        if backlog.is_empty() || self.partial.len() > MAX_FRAGMENTED_CHANGES {
            self.switch_to(DeliveryMode::Unlimited);
        } else if self.next >= backlog.end {
            self.switch_to(DeliveryMode::Limited);
        }
        ChangeBatch(BatchEvents::Assembled(events))
    }
}

/// Checks whether a response has exceeded the client's limit, or etcd's own limit of 2 GiB.
fn is_too_large(error: &etcd_client::Error) -> bool {
    let codes = [tonic::Code::OutOfRange, tonic::Code::ResourceExhausted];
    matches!(error, etcd_client::Error::GRpcStatus(status) if codes.contains(&status.code()))
}

fn revision_of(event: &Event) -> i64 {
    event.kv().map_or(0, etcd_client::KeyValue::mod_revision)
}

impl ChangeBatch {
    /// Returns the revisions, oldest first.
    pub fn revisions(&self) -> impl Iterator<Item = WatchedRevision<'_>> {
        let events = match &self.0 {
            BatchEvents::Response(response) => response.events(),
            BatchEvents::Assembled(events) => events.as_slice(),
        };
        let groups = events.chunk_by(|one, next| revision_of(one) == revision_of(next));
        groups.map(|events| WatchedRevision { revision: events.first().map_or(0, revision_of), events })
    }
}

impl<'a> WatchedRevision<'a> {
    /// Returns the changes as etcd stores them. A change's sub-revision is its position within the revision.
    pub fn changes(&self) -> impl Iterator<Item = KeyChange<'a>> + use<'a> {
        let main = self.revision;
        self.events.iter().zip(0..).filter_map(move |(event, sub)| {
            let pair = event.kv()?;
            let is_tombstone = event.event_type() == EventType::Delete;
            Some(KeyChange {
                record: KeyRecord { revision: Revision { main, sub }, is_tombstone, key: pair.key() },
                create_revision: pair.create_revision(),
                version: pair.version(),
                lease: pair.lease(),
                value: pair.value(),
            })
        })
    }
}

impl EtcdClient {
    /// Returns the cluster ID and the current revision, using a linearizable read.
    pub async fn head(&mut self) -> Result<ClusterHead, ClientError> {
        let read = with_request_timeout(self.client.get(PROBE_KEY, None)).await?;
        Ok(ClusterHead {
            cluster_id: format!("{:x}", read.header().map_or(0, ResponseHeader::cluster_id)),
            revision: read.header().map_or(0, ResponseHeader::revision),
        })
    }

    /// Finds out how much of `revision` has survived compaction. It must not be in the future.
    pub async fn history_of(&mut self, revision: i64) -> Result<RevisionHistory, ClientError> {
        for (at, history) in
            [((revision - 1).max(1), RevisionHistory::Complete), (revision, RevisionHistory::CompactedAt)]
        {
            match with_request_timeout(self.client.get(PROBE_KEY, Some(GetOptions::new().with_revision(at)))).await {
                Err(error) if error.is_compacted() => {}
                read => return read.map(|_| history),
            }
        }
        Ok(RevisionHistory::Compacted)
    }

    /// Returns the oldest revision that can be read, which is 1 before the first compaction. etcd has no request for
    /// it, so this takes a binary search.
    pub async fn oldest_revision(&mut self) -> Result<i64, ClientError> {
        let mut compacted = 0;
        let mut readable = self.revision().await?;
        // A restore can bump the revision by billions, so approach the oldest revision from the current revision.
        let mut stride: i64 = 1;
        while readable - compacted > 1 {
            let probed = readable - stride.min((readable - compacted) / 2);
            match self.read_at(PROBE_KEY.as_bytes(), probed).await? {
                KeyAtRevision::Compacted => compacted = probed,
                KeyAtRevision::Exists(_) | KeyAtRevision::Missing => readable = probed,
            }
            stride = stride.saturating_mul(32);
        }
        Ok(readable)
    }

    /// Starts watching all keys at the revision `from`.
    pub async fn watch_all(&mut self, from: i64) -> Result<ChangeStream, ClientError> {
        let mut reader = ChangeReader {
            client: self.client.watch_client(),
            mode: DeliveryMode::Limited,
            watch: None,
            next: from,
            backlog: None,
            partial: Vec::new(),
        };
        reader.watch = Some(reader.open().await?);
        // The stream owns the read that is in progress, so a caller can stop waiting without interrupting it.
        let batches = stream::try_unfold(reader, |mut reader| async move {
            let batch = reader.read().await?;
            Ok::<_, ClientError>(batch.map(|batch| (batch, reader)))
        });
        Ok(ChangeStream(batches.boxed()))
    }

    /// Checks whether authentication is enabled, by logging in without a password. Unlike `AuthStatus`, this adds no
    /// Raft entry and works on etcd 3.4. If authentication is enabled, etcd logs the failed login.
    pub async fn is_auth_enabled(&mut self) -> Result<bool, ClientError> {
        let mut client = self.client.auth_client();
        match with_request_timeout(client.authenticate(PROBE_USER.to_owned(), String::new())).await {
            // ErrGRPCAuthNotEnabled and ErrGRPCAuthFailed (etcd api/v3rpc/rpctypes).
            Err(ClientError::Etcd(etcd_client::Error::GRpcStatus(status)))
                if [tonic::Code::FailedPrecondition, tonic::Code::InvalidArgument].contains(&status.code()) =>
            {
                Ok(status.code() == tonic::Code::InvalidArgument)
            }
            answer => answer.map(|_| true),
        }
    }

    /// Returns the TTL in seconds that a lease was granted with, or `None` if the lease has ended.
    pub async fn granted_ttl(&mut self, lease: i64) -> Result<Option<i64>, ClientError> {
        let found =
            with_request_timeout(self.client.lease_time_to_live(lease, Some(LeaseTimeToLiveOptions::new()))).await?;
        Ok(Some(found.granted_ttl()).filter(|ttl| (1..=quorate_boltdb::schema::MAX_LEASE_TTL).contains(ttl)))
    }
}
