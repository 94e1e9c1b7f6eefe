//! The relay, which serves `client-urls-password` and `client-urls-open`. It accepts clients that have no certificate,
//! terminates TLS, and forwards their traffic to the child's private socket. Start at `ClientRelay::run`.
//!
//! The relay never logs in on behalf of a client. `services::client_urls` decides whether it may forward anything,
//! `connection` forwards the bytes, `gateway` filters JSON requests, and `limits` counts the connections. `discovery`
//! rewrites the member list, which `frames` finds in the gRPC traffic.
//!
//! The relay has its own threads, so that busy clients and the launcher's other tasks cannot delay each other.

mod connection;
mod discovery;
mod frames;
mod gateway;
mod limits;

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_api::session::rate_limit_key;
use quorate_base::datadir::{DataDir, Datastore};
use quorate_base::error::{AppError, ErrorReport, system_error};
use quorate_base::job::blocking;
use quorate_base::log_failure;
use quorate_config::{ClientUrl, Config};
use quorate_etcd::client_socket::ClientSocket;
use quorate_pki::tls::{TlsIdentity, invalid, provider};
use quorate_pki::{PkiError, SERVER_LEAF};
use quorate_services::state::ServerState;
use rustls::{ServerConfig, version};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::http::accept::accept_or_pause;
use crate::http::relay::discovery::MemberListRewriter;
use crate::http::relay::limits::ConnectionLimits;
use crate::http::remote::into_tokio_listener;

const MAX_THREADS: usize = 4;

/// The relay's threads. Dropping this value closes the relay's ports and connections.
struct RelayRuntime(Option<Runtime>);

impl Drop for RelayRuntime {
    fn drop(&mut self) {
        // Simply dropping a runtime would block, which tokio does not allow in async code.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// The state that all listeners of the relay share.
struct SharedState {
    socket: ClientSocket,
    limits: ConnectionLimits,
    /// The TLS configuration for new connections, which is replaced when the certificate is renewed.
    tls: Mutex<TlsAcceptor>,
}

/// A relay whose ports are bound, but which is not accepting connections yet.
pub(crate) struct ClientRelay {
    listeners: Vec<(ClientUrl, TcpListener)>,
    shared: Arc<SharedState>,
    handle: tokio::runtime::Handle,
    _runtime: RelayRuntime,
}

impl ClientRelay {
    /// Loads the server's certificate, prepares the directory of the child's socket, and starts the relay's threads.
    pub(crate) fn new(
        config: &Config,
        data: &DataDir,
        datastore: Datastore,
        bound: Vec<(ClientUrl, std::net::TcpListener)>,
    ) -> Result<Self, AppError> {
        let socket = ClientSocket::open(data, config.etcd.user.as_ref(), datastore)
            .map_err(system_error("prepare the directory server/clients"))?;
        let tls = Mutex::new(load_tls(config, data)?);
        let shared = Arc::new(SharedState { socket, limits: ConnectionLimits::for_this_process(), tls });

        // Leave most cores to etcd, which needs far more CPU time per request.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads((cores / 2).clamp(1, MAX_THREADS))
            .thread_name("quorate-relay")
            .enable_all()
            .build()
            .map_err(system_error("start a thread"))?;
        let handle = runtime.handle().clone();
        let runtime = RelayRuntime(Some(runtime));

        let listeners: std::io::Result<Vec<_>> = {
            // A listener is polled by the runtime in which it was created.
            let _entered = handle.enter();
            bound.into_iter().map(|(url, listener)| Ok((url, into_tokio_listener(listener)?))).collect()
        };
        let listeners = listeners.map_err(system_error("listen for clients"))?;

        Ok(Self { listeners, shared, handle, _runtime: runtime })
    }

    /// Serves clients, and reloads the certificate when it changes. Only returns if one of the relay's tasks fails.
    pub(crate) async fn run(mut self, state: Arc<ServerState>) {
        let mut tasks = JoinSet::new();
        for access in state.client_urls.configured_kinds() {
            let service = state.client_urls.clone();
            let shared = self.shared.clone();
            tasks.spawn_on(async move { Box::pin(service.run_checks(access, &shared.socket)).await }, &self.handle);
        }

        for (url, listener) in std::mem::take(&mut self.listeners) {
            if let Some(warning) = url.warning() {
                tracing::warn!(event = "client-url-exposed", %url, "{warning}");
            }
            tasks.spawn_on(accept(listener, url, self.shared.clone(), state.clone()), &self.handle);
        }

        let mut certificates = state.certificates.clone();
        loop {
            tokio::select! {
                _ = tasks.join_next() => return,
                Ok(()) = certificates.changed() => {}
            }

            let context = state.context.clone();
            match blocking(move || load_tls(&context.config, &context.data)).await {
                Ok(Ok(tls)) => *self.shared.tls.lock() = tls,
                Ok(Err(error)) => log_failure!(
                    error,
                    ErrorReport::of(&error),
                    "cannot load the new certificate; clients without a certificate still see the previous certificate"
                ),
                Err(_) => return,
            }
        }
    }
}

/// Accepts connections on one URL. Never returns.
async fn accept(listener: TcpListener, url: ClientUrl, shared: Arc<SharedState>, state: Arc<ServerState>) {
    let members = Arc::new(MemberListRewriter::new(url, state.context.clone()));
    loop {
        let Some((stream, address)) = accept_or_pause(&listener).await else { continue };
        let Some(slot) = shared.limits.acquire(rate_limit_key(address.ip())) else {
            state.client_urls.note_over_limit(address.ip());
            continue;
        };
        let shared = shared.clone();
        let service = state.client_urls.clone();
        let members = members.clone();
        tokio::spawn(async move {
            let tls = url.is_tls.then(|| shared.tls.lock().clone());
            connection::serve(stream, tls, &shared.socket, service.admission(url.access), members).await;
            drop(slot);
        });
    }
}

/// Builds a TLS configuration that presents the server's certificate and does not ask for a client certificate.
fn load_tls(config: &Config, data: &DataDir) -> Result<TlsAcceptor, PkiError> {
    let versions = match config.etcd.argument("tls-min-version") {
        Some("TLS1.3") => vec![&version::TLS13],
        _ => vec![&version::TLS13, &version::TLS12],
    };
    let TlsIdentity { chain, key } = TlsIdentity::load(data, SERVER_LEAF)?;
    let mut tls = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&versions)
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map_err(|error| invalid(SERVER_LEAF, error))?;
    // etcd's socket treats all HTTP/2 traffic as gRPC. gRPC clients offer only h2, whereas curl offers both protocols
    // and must be given HTTP/1.1.
    tls.alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(tls)))
}
