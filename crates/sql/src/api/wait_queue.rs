//! The queue behind a lock or an election.
//!
//! Each contender creates the key `NAME/<lease ID in hex>` under its lease, and the oldest key is at the head of the
//! queue. etcd's Go client uses the same keys (`client/v3/concurrency`), so `etcdctl lock` and a call to the lock
//! service exclude each other. All state is in those keys, so the contenders may use different servers. Every request
//! is made with the contender's own permissions.
//!
//! A contender that gives up deletes its key. That deletion may arrive after the contender has retried on another
//! server, so a retry rewrites the key, and the deletion only applies to the version that its own call wrote.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use tokio::sync::oneshot;
use tonic::{Code, Status};

use super::ApiServer;
use super::credentials::Credentials;
use super::proto::compare::{CompareResult, CompareTarget, TargetUnion};
use super::proto::range_request::{SortOrder, SortTarget};
use super::proto::request_op::Request as Operation;
use super::proto::response_op::Response as OperationResponse;
use super::proto::watch_create_request::FilterType;
use super::proto::watch_request::RequestUnion;
use super::proto::{
    Compare, DeleteRangeRequest, KeyValue, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader,
    TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest,
};
use super::watch::WatchResponses;
use crate::auth::access::Caller;
use crate::engine::error::EngineError;

/// The TTL in seconds of the lease that a contender without a lease gets. Nothing renews that lease.
const DEFAULT_LEASE_TTL: i64 = 60;
/// How long a failed call waits for the deletion of its key before it responds. During a shutdown, the response
/// must be sent within a second.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(200);
/// How many times that deletion is attempted. After that, the key remains until its lease ends.
const MAX_LEAVE_ATTEMPTS: u32 = 30;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The keys of one lock or election, as seen by one caller.
#[derive(Clone)]
pub struct WaitQueue {
    api: ApiServer,
    caller: Caller,
    /// The name, followed by a slash.
    prefix: Bytes,
}

/// A contender's key at the head of the queue.
#[derive(Clone, Debug)]
pub struct QueueHead {
    pub header: Option<ResponseHeader>,
    pub key: Bytes,
    pub create_revision: i64,
    pub lease: i64,
}

/// What a contender knows about its place in the queue.
struct Place {
    own: QueueHead,
    /// The revision at which this call wrote the key.
    written_at: i64,
    /// The key directly ahead in the queue, or `None` if the contender is at the head.
    ahead: Option<KeyValue>,
}

impl WaitQueue {
    pub fn new(api: &ApiServer, caller: Caller, name: &[u8]) -> Self {
        Self { api: api.clone(), caller, prefix: [name, b"/"].concat().into() }
    }

    /// Returns the first key after all keys of the queue.
    fn range_end(&self) -> Bytes {
        [&self.prefix[..self.prefix.len() - 1], b"0"].concat().into()
    }

    /// Returns the request for the oldest or newest key of the queue.
    fn one_key(&self, order: SortOrder) -> RangeRequest {
        RangeRequest {
            key: self.prefix.clone(),
            range_end: self.range_end(),
            limit: 1,
            sort_order: order as i32,
            sort_target: SortTarget::Create as i32,
            ..RangeRequest::default()
        }
    }

    /// Returns the key at the head of the queue, if there is one, and the header of that read.
    pub async fn head(&self) -> Result<(Option<ResponseHeader>, Option<KeyValue>), EngineError> {
        let found = self.api.engine.range_as(&self.caller, &self.one_key(SortOrder::Ascend)).await?.response;
        Ok((found.header, found.kvs.into_iter().next()))
    }

    /// Watches all keys of the queue for changes after `revision`.
    pub fn watch_all(&self, revision: i64) -> WatchResponses {
        let key = self.prefix.clone();
        let range_end = self.range_end();
        self.watch([WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() }], revision)
    }

    fn watch<const N: usize>(&self, watches: [WatchCreateRequest; N], after_revision: i64) -> WatchResponses {
        let requests = watches.map(|watch| {
            let watch = WatchCreateRequest { start_revision: after_revision + 1, ..watch };
            Ok(WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch)) })
        });
        self.api.serve_watches(Credentials::Verified(self.caller.clone()), stream::iter(requests))
    }

    /// Joins the queue with `value`, and waits until the key is at its head. Returns `None` if the key is deleted
    /// first, which usually means that its lease has ended. If the returned future is dropped, the contender leaves the
    /// queue.
    pub async fn wait_for_turn(self, lease: i64, value: Bytes) -> Result<Option<QueueHead>, Status> {
        let (reply, outcome) = oneshot::channel();
        // The task outlives a cancelled call, so it always finds out whether it has created a key to delete.
        tokio::spawn(async move { self.contend(lease, value, reply).await });
        outcome.await.map_err(|_| EngineError::Stopped)?
    }

    async fn contend(self, lease: i64, value: Bytes, mut reply: oneshot::Sender<Result<Option<QueueHead>, Status>>) {
        let mut place = match self.join(lease, value).await {
            Ok(place) => place,
            Err(error) => return drop(reply.send(Err(error.into()))),
        };
        let outcome = tokio::select! {
            outcome = self.advance(&mut place) => outcome,
            status = self.api.leader_lost() => Err(status),
            () = reply.closed() => Err(Status::cancelled("")),
        };
        match outcome {
            Ok(false) => drop(reply.send(Ok(None))),
            Ok(true) => {
                if reply.send(Ok(Some(place.own.clone()))).is_err() {
                    self.leave(place).await;
                }
            }
            Err(status) => {
                let _ = tokio::time::timeout(LEAVE_TIMEOUT, tokio::spawn(self.leave(place))).await;
                drop(reply.send(Err(status)));
            }
        }
    }

    /// Writes the contender's key. A key that already exists keeps its place in the queue.
    async fn join(&self, lease: i64, value: Bytes) -> Result<Place, EngineError> {
        let lease = match lease {
            0 => self.api.grant_as(&self.caller, LeaseGrantRequest { ttl: DEFAULT_LEASE_TTL, id: 0 }).await?.id,
            given => given,
        };
        // Go formats a negative number with a sign.
        let suffix = format!("{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs());
        let key = Bytes::from([&self.prefix[..], suffix.as_bytes()].concat());
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let newest = RangeRequest { keys_only: true, ..self.one_key(SortOrder::Descend) };
        let operations = [Operation::RequestRange(newest), Operation::RequestPut(put), read_key(&key)];
        let response = self.api.txn_as(&self.caller, txn([], operations)).await?.response;
        let written_at = response.header.map_or(0, |header| header.revision);
        let create_revision = key_in(&response, 2).map_or(written_at, |own| own.create_revision);
        let own = QueueHead { header: response.header, key, create_revision, lease };
        Ok(Place { own, written_at, ahead: key_in(&response, 0) })
    }

    /// Waits until the contender's key is at the head of the queue. Returns false if the key was deleted.
    async fn advance(&self, place: &mut Place) -> Result<bool, Status> {
        // For a new key, the newest earlier key is the key ahead. An existing key must look for it.
        if place.own.create_revision != place.written_at && !self.refresh(place).await? {
            return Ok(false);
        }

        while let Some(ahead) = &place.ahead {
            let deletion_of = |key: &Bytes| WatchCreateRequest {
                key: key.clone(),
                filters: vec![FilterType::Noput as i32],
                ..WatchCreateRequest::default()
            };
            let revision = place.own.header.map_or(0, |header| header.revision);
            let mut responses = self.watch([deletion_of(&ahead.key), deletion_of(&place.own.key)], revision);

            while let Some(response) = responses.next().await.transpose()? {
                if response.canceled && response.compact_revision == 0 {
                    // The read below reports a missing permission. Any other refusal must not cause a busy loop.
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                if response.canceled || !response.events.is_empty() {
                    break;
                }
            }

            if !self.refresh(place).await? {
                return Ok(false);
            }
        }

        Ok(true)
    }

    /// Reads the contender's key and the key ahead of it at the same revision. Returns false if the former is gone.
    async fn refresh(&self, place: &mut Place) -> Result<bool, EngineError> {
        let max_create_revision = place.own.create_revision - 1;
        let ahead = RangeRequest { max_create_revision, keys_only: true, ..self.one_key(SortOrder::Descend) };
        let request = txn([], [Operation::RequestRange(ahead), read_key(&place.own.key)]);
        let response = self.api.txn_as(&self.caller, request).await?.response;

        place.own.header = response.header;
        place.ahead = key_in(&response, 0);
        Ok(key_in(&response, 1).is_some_and(|own| own.create_revision == place.own.create_revision))
    }

    /// Deletes the contender's key, unless another call with the same lease may be relying on it.
    async fn leave(self, Place { own, written_at, ahead }: Place) {
        let mut conditions = vec![equals(&own.key, CompareTarget::Mod, TargetUnion::ModRevision(written_at))];
        if own.create_revision != written_at {
            // An earlier call created the key. That call may hold the lock, unless another key is still ahead.
            let Some(ahead) = ahead.filter(|ahead| ahead.create_revision < own.create_revision) else { return };
            conditions.push(was_created_at(&ahead.key, ahead.create_revision));
        }
        let request = txn(conditions, [delete_key(own.key)]);
        for _ in 0..MAX_LEAVE_ATTEMPTS {
            // The caller may have lost its permissions while it waited.
            match self.api.txn_as(&Caller::Server, request.clone()).await {
                Err(error) if Status::from(error.clone()).code() == Code::Unavailable => {}
                _ => return,
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Builds a transaction that runs `operations` if all `conditions` hold.
pub fn txn(conditions: impl Into<Vec<Compare>>, operations: impl IntoIterator<Item = Operation>) -> TxnRequest {
    let success = operations.into_iter().map(|operation| RequestOp { request: Some(operation) }).collect();
    TxnRequest { compare: conditions.into(), success, failure: Vec::new() }
}

/// Builds the condition that `key` exists and was created at `revision`.
pub fn was_created_at(key: &Bytes, revision: i64) -> Compare {
    equals(key, CompareTarget::Create, TargetUnion::CreateRevision(revision))
}

fn equals(key: &Bytes, target: CompareTarget, value: TargetUnion) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: target as i32,
        key: key.clone(),
        target_union: Some(value),
        range_end: Bytes::new(),
    }
}

pub fn delete_key(key: Bytes) -> Operation {
    Operation::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() })
}

fn read_key(key: &Bytes) -> Operation {
    Operation::RequestRange(RangeRequest { key: key.clone(), keys_only: true, ..RangeRequest::default() })
}

/// Returns the first key that the operation at `index` has read.
fn key_in(response: &TxnResponse, index: usize) -> Option<KeyValue> {
    match response.responses.get(index)?.response.as_ref()? {
        OperationResponse::ResponseRange(range) => range.kvs.first().cloned(),
        _ => None,
    }
}
