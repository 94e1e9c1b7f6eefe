//! Serves the etcd API as gRPC and as JSON, on a single TLS port.
//!
//! Each service validates a request, calls the engine, and fills in the response header as etcd does
//! (`server/etcdserver/api/v3rpc`). A request passes through `listener`, `admission` and `require_leader` before it
//! reaches a service, which is in `kv`, `watch`, `lease`, `cluster`, `maintenance`, `auth` or `concurrency`.
//! Every method must identify its caller (`credentials`), and have the engine check the caller's permissions.
//!
//! Start with `routes`, which puts these together.

mod admission;
mod auth;
mod budget;
mod call;
mod cluster;
mod concurrency;
pub(crate) mod connections;
pub(crate) mod credentials;
mod gateway;
mod grpc_status;
mod kv;
mod lease;
mod legacy_authority;
pub(crate) mod listener;
mod maintenance;
pub(crate) mod peers;
pub mod proto;
mod request_size;
mod require_leader;
mod routes;
pub(crate) mod tls;
mod wait_queue;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::sync::watch::Receiver;
use tonic::Request;

use self::proto::{AlarmType, ResponseHeader};
use super::engine::error::EngineError;
use super::engine::handle::Engine;
use crate::auth::AuthError;
use crate::auth::access::{Caller, root_only};
use crate::auth::password::PasswordHasher;
use crate::auth::token::TokenSigner;

/// The bytes that etcd adds to a request before it compares the size with `max-request-bytes`.
const REQUEST_OVERHEAD_BYTES: usize = 18;

/// The settings of the API that come from etcd's flags.
#[derive(Clone, Debug)]
pub(crate) struct ApiLimits {
    /// The value of `max-request-bytes`.
    pub request_bytes: usize,
    /// The value of `max-txn-ops`.
    pub txn_operations: usize,
    /// How often idle watches get a progress notification.
    pub progress_interval: Duration,
}

/// This server's name and URLs, as they appear in the member list.
#[derive(Clone, Debug)]
pub(crate) struct LocalMember {
    pub name: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
}

/// Implements all of etcd's gRPC services on top of the engine. It is cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct ApiServer {
    engine: Engine,
    limits: Arc<ApiLimits>,
    member: Arc<LocalMember>,
    tokens: Arc<TokenSigner>,
    passwords: Arc<PasswordHasher>,
    /// Is true while the server has been without a leader for a few seconds. It is `None` for SQLite, and until the
    /// client port is created.
    is_leader_overdue: Option<Receiver<bool>>,
    /// Becomes true when the server shuts down, which ends the watch streams.
    is_stopping: Receiver<bool>,
}

impl ApiServer {
    #[must_use]
    pub fn new(
        engine: Engine,
        limits: ApiLimits,
        member: LocalMember,
        tokens: TokenSigner,
        is_stopping: Receiver<bool>,
    ) -> Self {
        let limits = Arc::new(limits);
        let member = Arc::new(member);
        let tokens = Arc::new(tokens);
        Self { engine, limits, member, tokens, passwords: Arc::default(), is_leader_overdue: None, is_stopping }
    }

    /// Requires that the sender of `request` has proved an identity, if authentication is enabled.
    async fn require_login<T>(&self, request: &Request<T>) -> Result<(), AuthError> {
        self.engine.authorize_stale(&self.caller(request), |_| Ok(())).await
    }

    /// Requires that the sender of `request` has the role `root`, if authentication is enabled.
    async fn require_root<T>(&self, request: &Request<T>) -> Result<(), AuthError> {
        self.engine.authorize(&self.caller(request), root_only).await
    }

    #[allow(clippy::unnecessary_wraps, reason = "as the messages have it")]
    fn header(&self) -> Option<ResponseHeader> {
        Some(self.engine.header())
    }

    /// Returns a response header with the given revision.
    #[allow(clippy::unnecessary_wraps, reason = "as the messages have it")]
    fn header_at(&self, revision: i64) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision, ..self.engine.header() })
    }

    /// Rejects a write request that exceeds `max-request-bytes`.
    fn check_size(&self, request: &impl Message) -> Result<(), EngineError> {
        let is_small = request.encoded_len() + REQUEST_OVERHEAD_BYTES <= self.limits.request_bytes;
        if is_small { Ok(()) } else { Err(EngineError::TooLarge) }
    }

    /// Rejects a write of `cost` bytes that would exceed the quota, and raises the `NOSPACE` alarm. The alarm stays
    /// active even after space is freed (etcd `v3rpc/quota.go`).
    async fn check_space(&self, caller: &Caller, cost: u64) -> Result<(), EngineError> {
        let Some(quota) = self.engine.quota() else { return Ok(()) };
        if cost == 0 || self.engine.size().total + cost < quota {
            return Ok(());
        }
        // A client that has not logged in must not be able to raise the alarm.
        self.engine.authorize_stale(caller, |_| Ok(())).await?;
        self.set_alarm(self.engine.identity().member_id, AlarmType::Nospace, true).await?;
        Err(EngineError::NoSpace)
    }

    /// Raises or disarms an alarm. Returns whether that changed anything.
    async fn set_alarm(&self, member: u64, kind: AlarmType, is_raised: bool) -> Result<bool, EngineError> {
        if self.engine.alarms().has(member, kind) == is_raised {
            return Ok(false);
        }
        self.engine.write(move |batch| batch.set_alarm(member, kind, is_raised)).await
    }
}
