//! Fails calls that require a leader while the shared database cannot commit writes.
//!
//! Clients opt in with the metadata `hasleader: true`, so that they fail over to another server and do not wait for
//! events that never come. Like etcd (`server/etcdserver/api/v3rpc/interceptor.go`), the server rejects new calls
//! immediately, and ends open streams only after a grace period because they are expensive to re-establish.

use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::HeaderMap;
use axum::middleware::Next;
use axum::response::Response;
use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use super::call::{CallInfo, CallProtocol};
use super::{ApiServer, gateway};
use crate::engine::handle::Engine;

/// etcd waits for three election timeouts, which are one second each by default.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Detects that the server has had no leader for longer than the grace period.
#[derive(Debug)]
pub struct LeaderMonitor {
    engine: Engine,
    /// True while there has been no leader for [`NO_LEADER_TIMEOUT`].
    is_overdue: watch::Receiver<bool>,
}

impl LeaderMonitor {
    /// Starts a task that runs until the monitor is dropped. Returns `None` for SQLite, which always has a leader.
    pub fn start(engine: &Engine) -> Option<Self> {
        engine.servers()?;
        let (sender, is_overdue) = watch::channel(false);
        tokio::spawn(track_leader_loss(engine.clone(), sender));
        Some(Self { engine: engine.clone(), is_overdue })
    }

    /// Returns the flag that is true while there has been no leader for [`NO_LEADER_TIMEOUT`].
    pub fn subscribe(&self) -> watch::Receiver<bool> {
        self.is_overdue.clone()
    }
}

async fn track_leader_loss(engine: Engine, is_overdue: watch::Sender<bool>) {
    let mut lost_at = None;
    while !is_overdue.is_closed() {
        lost_at = if engine.leader() == 0 { lost_at.or(Some(Instant::now())) } else { None };
        let now = lost_at.is_some_and(|lost_at| lost_at.elapsed() >= NO_LEADER_TIMEOUT);
        is_overdue.send_if_modified(|before| std::mem::replace(before, now) != now);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

impl ApiServer {
    /// Waits until the server has had no leader for the grace period, and returns the error for the client. With
    /// SQLite, it never returns.
    pub(super) async fn leader_lost(&self) -> Status {
        match self.is_leader_overdue.clone() {
            Some(mut is_overdue) => {
                is_overdue.mark_unchanged();
                wait_until_true(&mut is_overdue).await;
            }
            None => std::future::pending().await,
        }
        no_leader()
    }
}

fn no_leader() -> Status {
    Status::unavailable("etcdserver: no leader")
}

/// Passes the request to `next`, unless it requires a leader and there is none. SQLite has no `monitor`.
pub async fn reject_without_leader(monitor: Option<&LeaderMonitor>, request: Request, next: Next) -> Response {
    let call = CallInfo::of(request.uri().path(), request.headers());
    let name = if call.protocol == CallProtocol::Grpc { "hasleader" } else { "grpc-metadata-hasleader" };
    let requires_leader = request.headers().get(name).is_some_and(|value| value == "true");
    let monitor = match monitor {
        Some(monitor) if requires_leader => monitor,
        _ => return next.run(request).await,
    };

    if monitor.engine.leader() == 0 {
        return call.reject(no_leader());
    }

    // The leader may have returned since the monitor's last check, so only later changes count for this call.
    let mut is_overdue = monitor.is_overdue.clone();
    is_overdue.mark_unchanged();
    let response = next.run(request).await;
    let has_failed = !response.status().is_success() || response.headers().contains_key(Status::GRPC_STATUS);
    if call.kind.is_unary() || has_failed {
        return response;
    }
    response.map(|body| end_when_overdue(body, call.protocol, is_overdue))
}

/// Ends a streaming response with the "no leader" error once `is_overdue` becomes true. Every frame of a response holds
/// whole messages, so the error can follow any frame.
fn end_when_overdue(body: Body, protocol: CallProtocol, is_overdue: watch::Receiver<bool>) -> Body {
    let frames = stream::unfold(Some((body, is_overdue)), move |state| async move {
        let (mut body, mut is_overdue) = state?;
        let frame = tokio::select! {
            biased;
            () = wait_until_true(&mut is_overdue) => return Some((Ok(no_leader_frame(protocol)), None)),
            frame = body.frame() => frame?,
        };
        Some((frame, Some((body, is_overdue))))
    });
    Body::new(StreamBody::new(frames))
}

async fn wait_until_true(flag: &mut watch::Receiver<bool>) {
    while flag.changed().await.is_ok() {
        if *flag.borrow_and_update() {
            return;
        }
    }
    std::future::pending::<()>().await;
}

fn no_leader_frame(protocol: CallProtocol) -> Frame<Bytes> {
    if protocol != CallProtocol::Grpc {
        return Frame::data(gateway::error_line(&no_leader()).into());
    }
    let mut trailers = HeaderMap::new();
    // This only fails for messages that cannot be encoded as a header.
    let _ = no_leader().add_header(&mut trailers);
    Frame::trailers(trailers)
}
