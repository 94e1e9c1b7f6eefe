//! Serves the control API and the dashboard. The endpoints, their types and the client are in [`quorate_api`].
//!
//! This file runs the two local listeners. The control socket, `server/quorate.sock`, has mode 0600 in a directory with
//! mode 0700, so only the owner of the data can connect. The monitoring port listens on loopback. The TLS listener is
//! in `remote`.
//!
//! Start at `rights`, which lists every route and the access that it requires. The handlers in `routes` only translate
//! between HTTP and the `quorate_services`, which make the decisions.

mod accept;
pub mod dashboard;
mod external_routes;
pub(crate) mod relay;
pub mod remote;
pub mod rights;
pub mod route;
mod routes;

pub use self::routes::metrics::render_metrics;

use std::collections::VecDeque;
use std::net::TcpListener as StdTcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use hyper::service::Service as _;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use quorate_api::client::socket;
use quorate_api::client::socket::SocketError;
use quorate_base::datadir::{DataDir, startup_status};
use quorate_services::state::ServerState;
use rights::ListenerKind;
use tokio::net::{TcpListener, UnixListener};
use tokio::task::{AbortHandle, JoinSet};

/// The maximum lifetime of a connection to the monitoring port.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum lifetime of a connection to the control socket or the dashboard. It is long enough to download a
/// snapshot.
const STREAM_TIMEOUT: Duration = Duration::from_secs(86_400);
/// The interval between checks that the socket file still exists.
const SOCKET_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of times that a deleted socket is created again.
const MAX_RECREATED_SOCKETS: usize = 16;

/// The control socket and the monitoring port, bound but not yet served.
#[derive(Debug)]
pub struct LocalListeners {
    socket: UnixListener,
    monitoring: TcpListener,
}

impl LocalListeners {
    /// Binds the control socket, and takes over the monitoring port.
    ///
    /// # Errors
    /// Fails if the socket's path is occupied by another kind of file, or if binding fails.
    pub fn bind(data: &DataDir, monitoring: StdTcpListener) -> Result<Self, SocketError> {
        let failed = |source| SocketError::Bind { path: data.socket(), source };
        let monitoring =
            monitoring.set_nonblocking(true).and_then(|()| TcpListener::from_std(monitoring)).map_err(failed)?;
        Ok(Self { socket: socket::bind(data)?, monitoring })
    }
}

/// Serves the control socket and the monitoring port. Never returns.
pub async fn serve(listeners: LocalListeners, state: Arc<ServerState>) {
    let monitoring = rights::router(ListenerKind::Monitoring, &state);
    let socket = rights::router(ListenerKind::Socket, &state);
    let again = recreate_deleted_socket(&state.context.data, socket.clone());
    // The socket gets a long timeout, because only the owner can connect, and snapshots and defragmentation can take a
    // long time.
    tokio::join!(
        serve_connections(listeners.monitoring, monitoring, REQUEST_TIMEOUT),
        serve_connections(listeners.socket, socket, STREAM_TIMEOUT),
        again
    );
}

/// Serves health probes while the server is starting, which can take long if it waits for other servers or for disk
/// space. `/livez` succeeds, and all other paths return 503. Never returns.
pub async fn serve_starting(listener: TcpListener) {
    let waits = async || (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", startup_status::present().status));
    let router = Router::new().route(quorate_api::endpoints::LIVE.path, get(routes::health::live)).fallback(waits);
    serve_connections(listener, router, REQUEST_TIMEOUT).await;
}

/// Serves the recovery socket. Never returns.
pub async fn serve_recovery(listener: UnixListener, service: Arc<quorate_services::recovery::RecoveryService>) {
    serve_connections(listener, rights::recovery_router(service), STREAM_TIMEOUT).await;
}

/// Serves the dashboard on a local port. Never returns.
pub async fn serve_pages(listener: TcpListener, pages: Router) {
    serve_connections(listener, pages, STREAM_TIMEOUT).await;
}

/// Binds the socket again if its file is deleted, so that commands can still reach this server. Never returns.
async fn recreate_deleted_socket(data: &DataDir, router: Router) {
    let mut sockets = tokio::task::JoinSet::new();
    loop {
        tokio::time::sleep(SOCKET_CHECK_INTERVAL).await;
        while sockets.try_join_next().is_some() {}
        // If the lock file is gone too, the directory no longer belongs to this server.
        if sockets.len() >= MAX_RECREATED_SOCKETS || data.socket().exists() || !data.lock().exists() {
            continue;
        }
        match socket::bind(data) {
            Ok(listener) => {
                tracing::warn!(socket = %data.socket().display(), "the control socket was removed; recreated it");
                sockets.spawn(serve_connections(listener, router.clone(), STREAM_TIMEOUT));
            }
            Err(error) => tracing::error!(%error, "the control socket was removed and could not be recreated"),
        }
    }
}

// The code below limits the number and the lifetime of a listener's connections.
//
// Any local user can connect to the monitoring port, so idle connections must not block other clients. At the limit, a
// new connection replaces the oldest connection that has not sent a request.

/// The maximum number of connections on each listener.
const MAX_CONNECTIONS: usize = 64;
/// How long a client may take to send its request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

struct Connection {
    task: AbortHandle,
    has_asked: Arc<AtomicBool>,
}

/// Serves each connection for at most `longest`. Never returns.
async fn serve_connections<L: axum::serve::Listener>(mut listener: L, router: Router, longest: Duration) {
    let mut tasks = JoinSet::new();
    let mut open: VecDeque<Connection> = VecDeque::new();
    loop {
        let (stream, _) = listener.accept().await;
        make_room(&mut tasks, &mut open).await;
        let has_asked = Arc::new(AtomicBool::new(false));
        let noted = has_asked.clone();
        let inner = TowerToHyperService::new(router.clone());
        let service = hyper::service::service_fn(move |request| {
            noted.store(true, Ordering::Relaxed);
            inner.call(request)
        });
        let served = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .keep_alive(false)
            .serve_connection(TokioIo::new(stream), service);
        let task = tasks.spawn(async move {
            // Ignore errors, because they only affect this client.
            let _ = tokio::time::timeout(longest, served).await;
        });
        open.push_back(Connection { task, has_asked });
    }
}

/// Ensures that fewer than `MAX_CONNECTIONS` are open. It closes the oldest connection without a request, or waits for
/// a connection to end.
async fn make_room(tasks: &mut JoinSet<()>, open: &mut VecDeque<Connection>) {
    loop {
        while tasks.try_join_next().is_some() {}
        open.retain(|connection| !connection.task.is_finished());
        if open.len() < MAX_CONNECTIONS {
            return;
        }
        match open.iter().position(|connection| !connection.has_asked.load(Ordering::Relaxed)) {
            Some(oldest) => drop(open.remove(oldest).map(|connection| connection.task.abort())),
            None => drop(tasks.join_next().await),
        }
    }
}
