//! Handles the two kinds of traffic between servers that share a database: notifications of new journal entries, and
//! forwarded writes.
//!
//! Both are only optimisations. A server that cannot reach the other servers polls the database and appends its own
//! entries.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use futures_util::future::{BoxFuture, FutureExt as _};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Method, Request, header};
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;

use super::ApiServer;
use super::tls::TlsFiles;
use crate::engine::forward_send::FORWARD_TIMEOUT;
use crate::engine::forwarding::WriteForwarder;
use crate::engine::handle::Engine;
use crate::engine::hash_check::DatabaseStatus;
use crate::remote::servers;
use crate::remote::servers::LiveServer;

/// The timeout for connecting to another server, and for sending one notification.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often the connection to the leader is checked, which also keeps it from being closed as idle.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const FORWARD_PATH: &str = "/quorate/forward";
/// The header that carries the receiver's `forward_key`, which can only be obtained by reading the database.
const KEY_HEADER: &str = "quorate-forward-key";
/// The size limit for the body of a request with forwarded writes.
const MAX_FORWARD_BYTES: usize = 16 << 20;
/// The size limit for the leader's reply. Only a leader of an earlier version can come close to it.
const MAX_REPLY_BYTES: usize = 128 << 20;

/// Returns the routes that other servers call on the client port.
pub(super) fn routes(api: &ApiServer) -> axum::Router {
    let router = axum::Router::new()
        .route("/quorate/entries/{seq}", post(handle_entry_notification))
        .route(FORWARD_PATH, post(handle_forwarded_writes));
    router.with_state(api.clone())
}

/// Returns the route on the metrics port from which the launcher reads the `DatabaseStatus`.
pub fn status_route(engine: &Engine) -> axum::Router {
    let engine = engine.clone();
    axum::Router::new().route(DatabaseStatus::PATH, get(move || async move { axum::Json(engine.database_status()) }))
}

async fn handle_entry_notification(State(api): State<ApiServer>, Path(seq): Path<i64>) -> StatusCode {
    api.engine.receive_notification(seq).await;
    StatusCode::NO_CONTENT
}

/// Commits a batch of writes that another server has forwarded. The request must carry this server's `forward_key`.
async fn handle_forwarded_writes(State(api): State<ApiServer>, request: axum::extract::Request) -> Response {
    let given = request.headers().get(KEY_HEADER).map_or_default(header::HeaderValue::as_bytes);
    let key = api.engine.forward_key();
    if key.is_empty() || verify_slices_are_equal(given, key.as_bytes()).is_err() {
        return StatusCode::FORBIDDEN.into_response();
    }
    let Ok(body) = axum::body::to_bytes(request.into_body(), MAX_FORWARD_BYTES).await else {
        return StatusCode::PAYLOAD_TOO_LARGE.into_response();
    };
    api.engine.receive_forwarded(body).await.ok_or(StatusCode::SERVICE_UNAVAILABLE).into_response()
}

/// Keeps connections to the other servers for as long as this server runs. Never returns.
pub async fn connect_to_others(engine: &Engine, tls: &TlsFiles) {
    let (Some(written), Some(live)) = (engine.watch_appends(), engine.watch_servers()) else {
        return std::future::pending().await;
    };
    tokio::join!(notify_others(engine, tls, written, live.clone()), follow_leader(engine, tls, live));
    std::future::pending::<()>().await;
}

/// Runs one notification task for each other live server, and starts and stops tasks as the list of servers changes.
async fn notify_others(
    engine: &Engine,
    tls: &TlsFiles,
    written: watch::Receiver<i64>,
    mut live: watch::Receiver<Vec<LiveServer>>,
) {
    let own = engine.identity().member_id;
    let mut tasks: HashMap<String, JoinHandle<()>> = HashMap::new();
    loop {
        let others = live.borrow_and_update().clone().into_iter().filter(|server| server.id != own);
        let urls: Vec<String> = others.filter_map(|server| server.facts.client_urls.into_iter().next()).collect();
        for (_, task) in tasks.extract_if(|url, _| !urls.contains(url)) {
            task.abort();
        }
        for url in urls {
            tasks.entry(url.clone()).or_insert_with(|| tokio::spawn(notify_server(url, tls.clone(), written.clone())));
        }
        if live.changed().await.is_err() {
            return;
        }
    }
}

/// Notifies one server of this server's new entries. It sends one notification at a time, because the last entry
/// implies the earlier entries.
async fn notify_server(url: String, tls: TlsFiles, mut written: watch::Receiver<i64>) {
    let mut connection: Option<PeerConnection> = None;
    while written.changed().await.is_ok() {
        let path = format!("/quorate/entries/{}", *written.borrow_and_update());
        let sent = tokio::time::timeout(CONNECT_TIMEOUT, async {
            let open = match &mut connection {
                Some(open) if !open.0.is_closed() => open,
                other => other.insert(PeerConnection::open(&url, &tls).await?),
            };
            open.post(&path, "", Bytes::new()).await
        });
        if !matches!(sent.await, Ok(Some(_))) {
            connection = None;
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Keeps the engine's forwarder connected to the longest-running server that responds. Only servers that started before
/// this server are considered, so the leader itself has no forwarder.
async fn follow_leader(engine: &Engine, tls: &TlsFiles, mut live: watch::Receiver<Vec<LiveServer>>) {
    let own = engine.identity().member_id;
    let keys = |live: &[LiveServer]| -> Vec<String> {
        servers::forwarding_targets(live, own).into_iter().map(|server| server.facts.forward_key).collect()
    };

    loop {
        let servers = live.borrow_and_update().clone();
        let mut leader = None;
        for (rank, server) in servers::forwarding_targets(&servers, own).iter().enumerate() {
            if let Some(found) = LeaderConnection::connect(engine, tls, server).await {
                leader = Some((rank, found));
                break;
            }
        }
        engine.set_forwarder(leader.clone().map(|(_, leader)| Arc::new(leader) as Arc<dyn WriteForwarder>));

        let usable = async {
            let Some((rank, leader)) = leader else { return };
            let checked = async {
                tokio::time::sleep(PROBE_INTERVAL).await;
                // If this server is only a fallback for the leader, reconnect in case the leader is back.
                while rank == 0 && leader.responds_to_probe(engine).await {
                    tokio::time::sleep(PROBE_INTERVAL).await;
                }
            };
            tokio::select! {
                () = engine.forwarder_dropped() => {}
                () = checked => {}
            }
        };

        let known = keys(&servers);
        tokio::select! {
            () = usable.then(|()| tokio::time::sleep(RETRY_INTERVAL)) => {}
            _ = live.wait_for(|live| keys(live) != known) => {}
        }
    }
}

/// A connection to the server that writes are forwarded to, and that server's `forward_key`.
#[derive(Clone)]
struct LeaderConnection {
    connection: Arc<Mutex<PeerConnection>>,
    key: Arc<str>,
}

impl LeaderConnection {
    async fn connect(engine: &Engine, tls: &TlsFiles, server: &LiveServer) -> Option<Self> {
        let opened =
            tokio::time::timeout(CONNECT_TIMEOUT, PeerConnection::open(server.facts.client_urls.first()?, tls));
        let leader = Self {
            connection: Arc::new(Mutex::new(opened.await.ok()??)),
            key: server.facts.forward_key.as_str().into(),
        };
        leader.responds_to_probe(engine).await.then_some(leader)
    }

    async fn responds_to_probe(&self, engine: &Engine) -> bool {
        matches!(tokio::time::timeout(FORWARD_TIMEOUT, self.send(engine.forwarding_probe())).await, Ok(Some(_)))
    }
}

impl WriteForwarder for LeaderConnection {
    fn send(&self, request: Bytes) -> BoxFuture<'static, Option<Bytes>> {
        let Self { connection, key } = self.clone();
        async move { connection.lock().await.post(FORWARD_PATH, &key, request).await }.boxed()
    }
}

/// An HTTP/1.1 connection to another server's client port.
struct PeerConnection(SendRequest<Full<Bytes>>);

impl PeerConnection {
    async fn open(url: &str, tls: &TlsFiles) -> Option<Self> {
        let (scheme, address) = url.split_once("://")?;
        let address = address.trim_end_matches('/');
        let stream = TcpStream::connect(address).await.ok()?;
        stream.set_nodelay(true).ok()?;
        if scheme == "http" {
            return Self::handshake(stream).await;
        }
        let host = address.rsplit_once(':')?.0.trim_matches(['[', ']']).to_owned();
        // The certificate is read for each connection, because it is renewed while the server runs.
        let connector = TlsConnector::from(Arc::new(tls.client_config().ok()?));
        Self::handshake(connector.connect(ServerName::try_from(host).ok()?, stream).await.ok()?).await
    }

    async fn handshake(
        stream: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
    ) -> Option<Self> {
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.ok()?;
        tokio::spawn(connection);
        Some(Self(sender))
    }

    /// Sends a POST request, and returns the response body if the request succeeds.
    async fn post(&mut self, path: &str, key: &str, body: Bytes) -> Option<Bytes> {
        let request = Request::builder().method(Method::POST).uri(path).header(header::HOST, "quorate");
        let request = request.header(KEY_HEADER, key).body(Full::new(body)).ok()?;
        self.0.ready().await.ok()?;
        let response = self.0.send_request(request).await.ok()?;

        let is_success = response.status().is_success();
        let reply = Limited::new(response.into_body(), MAX_REPLY_BYTES).collect().await.ok()?.to_bytes();
        is_success.then_some(reply)
    }
}
