//! Accepts the connections of a port, within the limits of `connections`, and serves HTTP/1.1 and HTTP/2 on them.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, ServerConfig};
use rustls_pki_types::{CertificateDer, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

use super::connections::{ConnectionLimits, ConnectionOrigin, EvictionQueue};
use super::credentials;
use super::legacy_authority::AuthorityFilter;
use crate::log::{LogLevel, log};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after a failed accept, which is usually caused by a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long an HTTP/2 connection may be idle before it is pinged. etcd uses the same value.
const PING_INTERVAL: Duration = Duration::from_secs(2 * 3600);
/// A connection that does not reply to a ping within this time is closed.
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// The connection limit is logged at most this often.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
const MAX_METRICS_STREAMS: u32 = 16;

/// The routes and the connection limits that all listeners of one port share.
#[derive(Debug)]
pub struct ServerPort {
    router: Router,
    http: auto::Builder<TokioExecutor>,
    anonymous: Arc<EvictionQueue>,
    callers: Callers,
    /// Accepts the certificates of the cluster's own CAs. Without it, no client counts as a server.
    cluster_cas: OnceLock<Arc<dyn ClientCertVerifier>>,
    /// Each listener and each connection holds a receiver until it is closed.
    is_draining: watch::Sender<bool>,
}

#[derive(Debug)]
enum Callers {
    /// Connections stay anonymous, and can be evicted at any time.
    Anonymous,
    /// Connections take a slot after their handshake.
    Identified { clients: ConnectionSlots, cluster: ConnectionSlots },
}

/// A limited number of connections.
#[derive(Debug)]
struct ConnectionSlots {
    limit: usize,
    free: Semaphore,
    last_warning: Mutex<Option<Instant>>,
}

impl ConnectionSlots {
    fn new(limit: usize) -> Self {
        Self { limit, free: Semaphore::new(limit), last_warning: Mutex::default() }
    }

    fn warn_full(&self, address: &str) {
        let mut last = self.last_warning.lock();
        if last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            *last = Some(Instant::now());
            let message = "closing new connections because the connection limit is reached";
            log(LogLevel::Warn, message, &[("limit", &self.limit), ("remote-addr", &address)]);
        }
    }
}

impl ServerPort {
    /// Creates the client port. `max_streams` limits the concurrent HTTP/2 streams of each connection.
    pub(super) fn for_clients(router: Router, max_streams: u32) -> Arc<Self> {
        let limits = ConnectionLimits::for_this_process();
        let cluster = ConnectionSlots::new(limits.cluster);
        let callers = Callers::Identified { clients: ConnectionSlots::new(limits.clients), cluster };
        Arc::new(Self {
            router,
            http: http_builder(max_streams),
            anonymous: EvictionQueue::new(limits.handshakes),
            callers,
            cluster_cas: OnceLock::new(),
            is_draining: watch::Sender::default(),
        })
    }

    /// Creates the metrics port, whose connections all stay anonymous.
    pub(super) fn for_metrics(router: Router) -> Arc<Self> {
        let anonymous = EvictionQueue::new(ConnectionLimits::for_this_process().metrics);
        Arc::new(Self {
            router,
            http: http_builder(MAX_METRICS_STREAMS),
            anonymous,
            callers: Callers::Anonymous,
            cluster_cas: OnceLock::new(),
            is_draining: watch::Sender::default(),
        })
    }

    /// Treats a client as a server if its certificate has a server's subject, and `cluster_cas` accepts it.
    pub fn recognize_servers(&self, cluster_cas: Arc<dyn ClientCertVerifier>) {
        let _ = self.cluster_cas.set(cluster_cas);
    }

    /// Classifies a client by its verified certificate. The port may also trust issuers from outside the cluster.
    fn origin_of(&self, chain: &[CertificateDer<'_>]) -> ConnectionOrigin {
        let is_of_cluster = || {
            let Some((cas, (leaf, issuers))) = self.cluster_cas.get().zip(chain.split_first()) else { return false };
            cas.verify_client_cert(leaf, issuers, UnixTime::now()).is_ok()
        };
        match ConnectionOrigin::of_certificate(chain.first().map(|leaf| &leaf[..])) {
            ConnectionOrigin::Cluster(name) if !is_of_cluster() => ConnectionOrigin::Client(name),
            origin => origin,
        }
    }

    /// Stops accepting connections and calls, and returns when the calls in flight have been answered. HTTP/2 clients
    /// get a GOAWAY frame, so they send their next calls to another server.
    pub async fn drain(&self) {
        self.is_draining.send_replace(true);
        self.is_draining.closed().await;
    }

    /// Serves the connection that `opening` sets up. `address` is only used in log messages.
    async fn serve_connection(&self, opening: impl Future<Output = Option<Connection>>, address: &str) {
        let entry = self.anonymous.enter();
        match &self.callers {
            Callers::Anonymous => {
                let serve = async {
                    if let Some(connection) = opening.await {
                        self.serve_http(connection).await;
                    }
                };
                entry.run(Box::pin(serve)).await;
            }
            Callers::Identified { clients, cluster } => {
                let Some(connection) = entry.run(Box::pin(opening)).await.flatten() else { return };
                let slots = if connection.origin.is_cluster() { cluster } else { clients };
                let Ok(_slot) = slots.free.try_acquire() else { return slots.warn_full(address) };
                self.serve_http(connection).await;
            }
        }
    }

    async fn serve_http(&self, Connection { stream, origin }: Connection) {
        let router = TowerToHyperService::new(self.router.clone());
        let service = service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
            if matches!(origin, ConnectionOrigin::MustLogIn) {
                credentials::require_login(request.headers_mut());
            }
            request.extensions_mut().insert(origin.clone());
            router.call(request)
        });
        let mut serving =
            std::pin::pin!(self.http.serve_connection(TokioIo::new(AuthorityFilter::new(stream)), service));
        let mut is_draining = self.is_draining.subscribe();
        // A client's error only ends its own connection.
        tokio::select! {
            _ = &mut serving => return,
            _ = is_draining.wait_for(|is_draining| *is_draining) => {}
        }
        serving.as_mut().graceful_shutdown();
        let _ = serving.await;
    }
}

fn http_builder(max_streams: u32) -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(max_streams)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    builder
}

/// Accepts and serves TCP connections until the port is drained. It uses TLS if `tls` is set.
pub async fn serve(listener: TcpListener, tls: Option<Arc<ServerConfig>>, port: Arc<ServerPort>) {
    let acceptor = tls.map(TlsAcceptor::from);
    while let Some((stream, address)) = accept_next(&port, || listener.accept()).await {
        let port = port.clone();
        let opening = Connection::open(stream, address, acceptor.clone(), port.clone());
        tokio::spawn(async move { port.serve_connection(opening, &address.to_string()).await });
    }
}

/// Accepts and serves the connections that the launcher relays, until the port is drained.
pub async fn serve_socket(listener: UnixListener, origin: ConnectionOrigin, port: Arc<ServerPort>) {
    while let Some((stream, _)) = accept_next(&port, || listener.accept()).await {
        let port = port.clone();
        let connection = Connection { stream: Box::new(stream), origin: origin.clone() };
        tokio::spawn(async move { port.serve_connection(std::future::ready(Some(connection)), "unix").await });
    }
}

/// Returns the next connection, or `None` once the port is being drained.
async fn accept_next<T, F: Future<Output = std::io::Result<T>>>(
    port: &ServerPort,
    accept: impl Fn() -> F,
) -> Option<T> {
    // Lets evicted connections close before a flood of new ones uses up the file descriptors.
    tokio::task::yield_now().await;
    let mut is_draining = port.is_draining.subscribe();
    loop {
        let accepted = tokio::select! {
            accepted = accept() => accepted,
            _ = is_draining.wait_for(|is_draining| *is_draining) => return None,
        };
        match accepted {
            Ok(connection) => return Some(connection),
            Err(error) => log(LogLevel::Warn, "cannot accept a connection", &[("error", &error)]),
        }
        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
    }
}

trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

struct Connection {
    stream: Box<dyn Transport>,
    origin: ConnectionOrigin,
}

impl Connection {
    /// Performs the TLS handshake if the listener has TLS. Returns `None` if it fails.
    async fn open(
        stream: TcpStream,
        address: SocketAddr,
        tls: Option<TlsAcceptor>,
        port: Arc<ServerPort>,
    ) -> Option<Self> {
        let _ = stream.set_nodelay(true);
        let Some(acceptor) = tls else {
            return Some(Self { stream: Box::new(stream), origin: ConnectionOrigin::Plaintext });
        };
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await.ok()? {
            Ok(stream) => {
                let origin = port.origin_of(stream.get_ref().1.peer_certificates().unwrap_or_default());
                Some(Self { stream: Box::new(stream), origin })
            }
            Err(error) => {
                let fields: [(&str, &dyn std::fmt::Display); 2] =
                    [("remote-addr", &address), ("error", &handshake_error(&error))];
                log(LogLevel::Warn, "rejected connection on client endpoint", &fields);
                None
            }
        }
    }
}

/// Formats a handshake error. An expired certificate gets the message of Go's `crypto/x509`, because the launcher looks
/// for that text.
fn handshake_error(error: &std::io::Error) -> String {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match inner {
        Some(rustls::Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        )) => "tls: failed to verify certificate: x509: certificate has expired".into(),
        _ => error.to_string(),
    }
}
