//! Manages the remote listener, which serves the control API to other servers, from early in the startup until
//! shutdown.
//!
//! The listener presents a temporary certificate until the server has a CA, and the server's own certificate after
//! that. It begins with only the public routes, and serves all routes once the services exist.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_api::session::RemoteAccess;
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, ErrorReport, system_error};
use quorate_base::job::blocking;
use quorate_base::log_failure;
use quorate_base::secret::Secret;
use quorate_etcd::cluster::record_file;
use quorate_pki::token_holder::TokenHolder;
use quorate_pki::{PkiError, SERVER_CA};
use quorate_services::cluster::founders::FounderService;
use quorate_services::cluster::survey::StartingServer;
use quorate_services::etcd_health::EtcdHealth;
use quorate_services::state::ServerState;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::http::remote::{ListenerState, ServerTls};
use crate::http::rights::ServedRoutes;
use crate::http::{remote, rights};
use crate::launcher::start::ports;

/// How often to try to bind the port while another program is using it.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A running remote listener, whose routes and certificate can be replaced. Dropping it closes the port.
#[derive(Debug)]
pub(crate) struct RemoteListener {
    /// Authenticates clients.
    pub(crate) access: Arc<RemoteAccess>,
    front: watch::Sender<ListenerState>,
    cluster_id: watch::Sender<String>,
    serving: JoinSet<()>,
}

/// The state of the remote listener's port during startup.
#[derive(Debug)]
pub(crate) enum RemotePort {
    /// This server does not listen for other servers.
    Closed,
    /// The port is bound, but nothing is serving on it yet.
    Bound(std::net::TcpListener),
    /// The listener was opened by an earlier startup step.
    Open(RemoteListener),
}

/// The result of [`RemotePort::open`].
pub(crate) struct OpenedPort {
    /// The token, which is shared with the listener.
    pub(crate) token: TokenHolder,
    /// The running listener, or `None` if the port is closed.
    pub(crate) remote: Option<RemoteListener>,
}

impl RemotePort {
    /// Opens the listener with this password and certificate, or updates it if it is already open. A closed port stays
    /// closed.
    pub(crate) fn open(
        self,
        password: Secret,
        data: &DataDir,
        tls: impl FnOnce() -> Result<ServerTls, PkiError>,
    ) -> Result<OpenedPort, AppError> {
        match self {
            Self::Closed => Ok(OpenedPort { token: TokenHolder::new(password)?, remote: None }),
            Self::Bound(port) => {
                let token = TokenHolder::new(password)?;
                let server = RemoteListener::start(port, token.clone(), data, tls()?)?;
                Ok(OpenedPort { token, remote: Some(server) })
            }
            Self::Open(server) => {
                server.access.token.replace(password);
                server.set_certificate(tls()?);
                Ok(OpenedPort { token: server.access.token.clone(), remote: Some(server) })
            }
        }
    }
}

impl RemoteListener {
    /// Starts serving the public routes on a bound port.
    pub(crate) fn start(
        bound: std::net::TcpListener,
        token: TokenHolder,
        data: &DataDir,
        tls: ServerTls,
    ) -> Result<Self, AppError> {
        let listener = remote::into_tokio_listener(bound).map_err(system_error("listen on the control API port"))?;
        let (cluster_id, seen) = watch::channel(String::new());
        let access = Arc::new(RemoteAccess::new(token, seen, data.certificate(SERVER_CA).certificate)?);
        let (front, present) =
            watch::channel(ListenerState { router: rights::remote_router(&access, &ServedRoutes::Nothing), tls });
        let mut serving = JoinSet::new();
        serving.spawn(remote::serve(listener, present));
        Ok(Self { access, front, cluster_id, serving })
    }

    /// Returns once the port is free again.
    pub(crate) async fn close(mut self) {
        self.serving.shutdown().await;
    }

    /// Also serves surveys from other servers that are starting at the same time.
    pub(crate) fn serve_starting(&self, server: &Arc<StartingServer>) {
        let router = rights::remote_router(&self.access, &ServedRoutes::Starting(server));
        self.front.send_modify(|front| front.router = router);
    }

    /// Also serves grant requests from other founders.
    pub(crate) fn serve_founders(&self, founders: &Arc<FounderService>) {
        let router = rights::remote_router(&self.access, &ServedRoutes::Founders(founders));
        self.front.send_modify(|front| front.router = router);
    }

    /// Returns a future that serves the same routes on another port, until it is dropped.
    pub(crate) fn serve_also_on(&self, port: tokio::net::TcpListener) -> impl Future<Output = ()> + use<> {
        remote::serve(port, self.front.subscribe())
    }

    /// Replaces the listener's certificate, for example once the server has a certificate from its CA.
    pub(crate) fn set_certificate(&self, tls: ServerTls) {
        self.front.send_modify(|front| front.tls = tls);
    }

    /// Serves all routes, and keeps the certificate and the advertised cluster ID up to date. Only returns if the
    /// listener fails.
    async fn run(mut self, state: Arc<ServerState>) {
        let mut certificates = state.certificates.clone();
        let mut health = state.context.health.clone();
        certificates.mark_changed();

        // etcd only reports its cluster once it has a quorum. Until then, founders must not take this server for empty.
        let data = state.context.data.clone();
        if let Ok(Ok(Some(record))) = blocking(move || record_file::load(&data)).await {
            self.cluster_id.send_replace(record.cluster_id);
        }

        let router = rights::remote_router(&self.access, &ServedRoutes::Server(&state));
        loop {
            if let EtcdHealth::Healthy(facts) = &*health.borrow_and_update() {
                self.cluster_id.send_if_modified(|known| {
                    let is_new = *known != facts.cluster_id;
                    known.clone_from(&facts.cluster_id);
                    is_new
                });
            }

            tokio::select! {
                _ = self.serving.join_next() => return,
                Ok(()) = health.changed() => {}
                Ok(()) = certificates.changed() => {
                    let data = state.context.data.clone();
                    match tokio::task::spawn_blocking(move || ServerTls::load(&data)).await {
                        Ok(Ok(tls)) => drop(self.front.send_replace(ListenerState { router: router.clone(), tls })),
                        Ok(Err(error)) => {
                            log_failure!(error, ErrorReport::of(&error), "cannot load the new certificate; the control API \
                                 continues to use the previous certificate");
                        }
                        Err(_) => return,
                    }
                }
            }
        }
    }
}

/// Runs the remote listener. If `server` is `None`, it first waits for the port to become free. Only returns if the
/// listener fails.
pub(crate) async fn run(server: Option<RemoteListener>, state: Arc<ServerState>) {
    let server = match server {
        Some(server) => server,
        None => start_when_port_is_free(&state).await,
    };
    server.run(state).await;
}

async fn start_when_port_is_free(state: &ServerState) -> RemoteListener {
    let context = &state.context;
    loop {
        tokio::time::sleep(BIND_RETRY_INTERVAL).await;

        let of_port = context.clone();
        let bound = blocking(move || {
            Ok::<_, AppError>((ports::bind_remote(&of_port.config)?, ServerTls::load(&of_port.data)?))
        });
        let started = async {
            let (port, tls) = bound.await??;
            RemoteListener::start(port, context.token.clone(), &context.data, tls)
        };

        match started.await {
            Ok(server) => {
                state.cluster.is_listening.store(true, Ordering::Relaxed);
                tracing::info!(
                    port = context.config.supervisor_port,
                    "the control API port is now free; other servers can join this server"
                );
                return server;
            }
            Err(error) => log_failure!(debug, error.to_report(), "the control API port is still in use"),
        }
    }
}
