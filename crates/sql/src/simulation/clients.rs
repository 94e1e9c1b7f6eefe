//! The simulated clients. They panic as soon as a response contradicts the database.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::{RwLock, watch};

use super::cluster::SimulatedServer;
use super::database::{COUNTER_KEY, MemoryDatabase, WRITE_ONCE_PREFIX, digest};
use crate::api::credentials::Credentials;
use crate::api::proto::compare::{CompareTarget, TargetUnion};
use crate::api::proto::request_op::Request;
use crate::api::proto::watch_request::RequestUnion;
use crate::api::proto::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest, WatchRequest,
};
use crate::api::{ApiLimits, ApiServer, LocalMember};
use crate::auth::access::Caller;
use crate::auth::change::AuthChange;
use crate::auth::token::TokenSigner;
use crate::engine::handle::Engine;
use crate::engine::response_budget::BudgetedResponse;

const ALL_KEYS_BOUND: Bytes = Bytes::from_static(b"\0");
const PAUSE_INTERVAL: Duration = Duration::from_millis(5);
/// The prefix of the keys that are attached to leases.
pub const LEASED_PREFIX: &str = "leased/";
pub const LEASE_TTL: Duration = Duration::from_secs(1);
/// A bump skips at least this many revisions.
const MIN_BUMP: i64 = 10_000;

/// Records what the clients have written and checked during a run.
#[derive(Debug, Default)]
pub struct ClientLedger {
    /// The keys whose puts were acknowledged.
    pub acknowledged: Mutex<Vec<String>>,
    /// The users whose creation was acknowledged.
    pub users: Mutex<Vec<String>>,
    /// Clients that change keys share this lock, so a fault can pause them.
    pub key_writers: RwLock<()>,
    pub increments: AtomicU64,
    pub checked_renewals: AtomicU64,
    pub checked_reads: AtomicU64,
    pub checked_events: AtomicU64,
    next_key: AtomicU64,
}

/// Returns a request for all keys.
pub fn all_keys(serializable: bool) -> RangeRequest {
    RangeRequest { key: ALL_KEYS_BOUND, range_end: ALL_KEYS_BOUND, serializable, ..RangeRequest::default() }
}

fn put(key: String, value: String) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}

/// Puts new keys, and keeps overwriting and deleting groups of other keys so that compactions have work to do.
pub async fn write(server: Arc<SimulatedServer>, ledger: Arc<ClientLedger>) {
    let dice = &server.route.memory.dice;
    loop {
        tokio::time::sleep(PAUSE_INTERVAL).await;
        let _writing = ledger.key_writers.read().await;
        let Some(engine) = server.engine() else { continue };
        let (number, group) = (ledger.next_key.fetch_add(1, Ordering::Relaxed), dice.below(6));
        match dice.below(10) {
            0 | 1 => {
                let puts = (0..20).map(|key| put(format!("group/{group}/{key}"), number.to_string()));
                let success = puts.map(|put| RequestOp { request: Some(Request::RequestPut(put)) }).collect();
                let _ = engine.txn(&Caller::Server, TxnRequest { success, ..TxnRequest::default() }).await;
            }
            2 => {
                let (key, range_end) = (format!("group/{group}/").into(), format!("group/{group}0").into());
                let _ = engine
                    .delete_range(&Caller::Server, DeleteRangeRequest { key, range_end, prev_kv: dice.one_in(2) })
                    .await;
            }
            3 => increment(&engine, &server.route.memory, &ledger).await,
            4 if dice.one_in(4) => add_user(&engine, &ledger).await,
            _ => {
                let key = format!("{WRITE_ONCE_PREFIX}{number}");
                if let Ok(response) = engine.put(&Caller::Server, put(key.clone(), String::new())).await {
                    let revision = response.response.header.unwrap().revision;
                    assert!(engine.header().revision >= revision, "the server lacks its own write at {revision}");
                    ledger.acknowledged.lock().push(key);
                }
            }
        }
    }
}

/// Increments the counter with a compare-and-swap. The database checks that no increment is lost.
async fn increment(engine: &Engine, memory: &MemoryDatabase, ledger: &ClientLedger) {
    let request = RangeRequest { key: COUNTER_KEY.into(), serializable: true, ..RangeRequest::default() };
    let Ok(found) = engine.range(&request).await else { return };
    let (value, revision) =
        found.response.kvs.first().map_or((0, 0), |pair| {
            (std::str::from_utf8(&pair.value).unwrap().parse::<u64>().unwrap(), pair.mod_revision)
        });
    // Some comparisons are meant to fail, because a transaction that changes nothing is a linearizable read.
    let target_union = Some(TargetUnion::ModRevision(revision - i64::from(memory.dice.one_in(2))));
    let compare = Compare { key: request.key, target: CompareTarget::Mod.into(), target_union, ..Compare::default() };
    let success = RequestOp { request: Some(Request::RequestPut(put(COUNTER_KEY.into(), (value + 1).to_string()))) };
    let (epoch, committed) = memory.epoch_and_revision();
    let txn = TxnRequest { compare: vec![compare], success: vec![success], failure: Vec::new() };
    let Ok(BudgetedResponse { response, .. }) = engine.txn(&Caller::Server, txn).await else { return };
    let revision = response.header.unwrap().revision;
    assert!(
        revision >= committed || memory.epoch_and_revision().0 != epoch,
        "a comparison saw revision {revision} after {committed} was committed"
    );
    ledger.increments.fetch_add(response.succeeded.into(), Ordering::Relaxed);
}

pub async fn add_user(engine: &Engine, ledger: &ClientLedger) {
    let name = format!("user{}", ledger.next_key.fetch_add(1, Ordering::Relaxed));
    let change = AuthChange::AddUser { user: name.clone().into(), password_hash: None };
    if engine.change_auth(Caller::Server, change).await.is_ok() {
        ledger.users.lock().push(name);
    }
}

/// Grants leases one after another, and keeps renewing each until it is lost. A lease may only be lost if its server
/// restarts, the database is rolled back, or this client is late.
pub async fn hold_leases(server: Arc<SimulatedServer>, ledger: Arc<ClientLedger>) {
    /// How long a call may take before the other servers might consider its server gone.
    const MAX_CALL_TIME: Duration = Duration::from_secs(6);
    loop {
        tokio::time::sleep(PAUSE_INTERVAL).await;
        let situation =
            || (server.start_count(), server.engine().is_some(), server.route.memory.epoch_and_revision().0);
        let at_grant = situation();
        let Some((id, mut answered)) = grant_with_key(&server, &ledger).await else { continue };
        loop {
            tokio::time::sleep(LEASE_TTL / 10).await;
            let Some(engine) = server.engine().filter(|_| answered.elapsed() < LEASE_TTL / 2) else { break };
            let (sent, renewed) = (Instant::now(), engine.keep_alive(&Caller::Server, id).await);
            if situation() != at_grant || sent.elapsed() > MAX_CALL_TIME {
                break;
            }
            assert!(!matches!(renewed, Ok(0)), "a lease has expired while it was being renewed");
            ledger.checked_renewals.fetch_add(1, Ordering::Relaxed);
            answered = Instant::now();
        }
    }
}

/// Returns the ID of a new lease, and the time at which it was requested.
async fn grant_with_key(server: &SimulatedServer, ledger: &ClientLedger) -> Option<(i64, Instant)> {
    let _writing = ledger.key_writers.read().await;
    let request = LeaseGrantRequest { ttl: LEASE_TTL.as_secs().cast_signed(), id: 0 };
    let (engine, sent) = (server.engine()?, Instant::now());
    let lease = engine.grant(&Caller::Server, request).await.ok()?.id;
    let key = PutRequest { lease, ..put(format!("{LEASED_PREFIX}{lease}"), String::new()) };
    engine.put(&Caller::Server, key).await.ok().map(|_| (lease, sent))
}

/// Reads all keys, and compares them with the database. Returns false if the read failed or overlapped with a rollback.
pub async fn check_read(engine: &Engine, memory: &MemoryDatabase) -> bool {
    let (epoch, committed) = memory.epoch_and_revision();
    let Ok(BudgetedResponse { response, .. }) = engine.range(&all_keys(false)).await else { return false };
    let revision = response.header.unwrap().revision;
    let found = response.kvs.iter().fold(0, |total, pair| total ^ digest(&pair.key, pair.mod_revision, &pair.value));
    let state = memory.state.lock();
    if state.epoch != epoch {
        return false;
    }
    assert!(revision >= committed, "a read returned revision {revision} after {committed} was committed");
    assert_eq!(state.contents.digests.get(&revision), Some(&found), "a server has other data at revision {revision}");
    true
}

/// Keeps checking linearizable reads on one server.
pub async fn read(server: Arc<SimulatedServer>, ledger: Arc<ClientLedger>) {
    loop {
        tokio::time::sleep(PAUSE_INTERVAL * 4).await;
        if let Some(engine) = server.engine()
            && check_read(&engine, &server.route.memory).await
        {
            ledger.checked_reads.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Watches all keys from a recent revision. Each revision changes a key, so only a bump may skip any.
pub async fn watch(server: Arc<SimulatedServer>, ledger: Arc<ClientLedger>) {
    loop {
        tokio::time::sleep(PAUSE_INTERVAL).await;
        let (life, Some(engine)) = (server.start_count(), server.engine()) else { continue };
        let mut last = (engine.header().revision - 10).max(engine.compact_revision()).max(1);
        let create = WatchCreateRequest {
            key: ALL_KEYS_BOUND,
            range_end: ALL_KEYS_BOUND,
            start_revision: last + 1,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let limits =
            ApiLimits { request_bytes: 1 << 20, txn_operations: 128, progress_interval: Duration::from_secs(600) };
        let member = LocalMember { name: String::new(), peer_urls: Vec::new(), client_urls: Vec::new() };
        let (_running, is_stopping) = watch::channel(false);
        let mut responses = ApiServer::new(engine, limits, member, TokenSigner::new(None, 0).unwrap(), is_stopping)
            .serve_watches(Credentials::Verified(Caller::Server), stream::iter([Ok(request)]));
        while server.start_count() == life && server.engine().is_some() {
            let response = match tokio::time::timeout(PAUSE_INTERVAL * 4, responses.next()).await {
                Err(_) => continue,
                Ok(Some(Ok(response))) if !response.canceled => response,
                Ok(_) => break,
            };
            let mut revisions: Vec<i64> =
                response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision).collect();
            revisions.dedup();
            for revision in revisions {
                assert!(revision == last + 1 || revision > last + MIN_BUMP, "a watch went from {last} to {revision}");
                last = revision;
                ledger.checked_events.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}
