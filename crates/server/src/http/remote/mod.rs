//! The remote listener, which serves the control API over TLS to other servers and to remote commands. Start at
//! `serve`.
//!
//! It starts listening before etcd runs, so that servers can find each other while they bootstrap a cluster. Its routes
//! and its certificate are replaced as the server starts (see `ListenerState`).
//!
//! A client authenticates with a launcher's certificate, or by proving on its connection that it has the token. An
//! unauthenticated client can only use the public routes, and only for a short time. If one address opens too many
//! unauthenticated connections, its oldest connection is closed.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use hyper::service::Service as _;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use quorate_api::client::TEMPORARY_CERTIFICATE_NAME;
use quorate_api::session::{ClientIdentity, RemoteSession, rate_limit_key};
use quorate_base::datadir::DataDir;
use quorate_pki::proof::EXPORTER_LABEL;
use quorate_pki::tls::{TlsIdentity, invalid, provider};
use quorate_pki::{CaFile, LAUNCHER_ORGANIZATION, PkiError, SERVER_CA, SERVER_LEAF, TrustScope, fingerprint};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{ServerConfig, version};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio_rustls::TlsAcceptor;

use crate::http::accept::accept_or_pause;

/// The maximum number of connections from all clients together.
const MAX_CONNECTIONS: usize = 256;
/// The maximum number of unauthenticated connections from one address.
const MAX_UNAUTHENTICATED_CONNECTIONS: usize = 16;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client may take to send its request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection may stay open without authenticating.
const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum lifetime of an authenticated connection, which may stream the progress of a long operation.
const AUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(86_400);
/// The maximum size of the request line and headers.
const MAX_HEADER_BYTES: usize = 16 << 10;

/// The routes and the TLS configuration that the listener uses for new connections.
#[derive(Clone, Debug)]
pub struct ListenerState {
    pub router: Router,
    pub tls: ServerTls,
}

struct Connection {
    task: AbortHandle,
    address: IpAddr,
    /// The session, which is set once the TLS handshake has finished.
    session: Arc<std::sync::OnceLock<Arc<RemoteSession>>>,
}

impl Connection {
    fn is_unauthenticated(&self) -> bool {
        self.session.get().is_none_or(|session| session.identity() == ClientIdentity::Unknown)
    }
}

/// Accepts connections, and serves each of them with the current value of `front`. Never returns.
pub async fn serve(listener: TcpListener, front: watch::Receiver<ListenerState>) {
    let mut tasks = JoinSet::new();
    let mut open: VecDeque<Connection> = VecDeque::new();
    loop {
        while tasks.try_join_next().is_some() {}
        open.retain(|connection| !connection.task.is_finished());
        let Some((stream, address)) = accept_or_pause(&listener).await else { continue };
        let address = rate_limit_key(address.ip());
        if !make_room(&mut open, address) {
            continue;
        }
        let session = Arc::<std::sync::OnceLock<Arc<RemoteSession>>>::default();
        let task = tasks.spawn(serve_connection(stream, address, front.clone(), session.clone()));
        open.push_back(Connection { task, address, session });
    }
}

/// Closes the oldest unauthenticated connection if a limit is reached. Returns false if there is no room because all
/// connections are authenticated.
fn make_room(open: &mut VecDeque<Connection>, address: IpAddr) -> bool {
    let of_address = open.iter().filter(|other| other.address == address && other.is_unauthenticated()).count();
    let oldest = if of_address >= MAX_UNAUTHENTICATED_CONNECTIONS {
        open.iter().position(|other| other.address == address && other.is_unauthenticated())
    } else if open.len() >= MAX_CONNECTIONS {
        open.iter().position(Connection::is_unauthenticated)
    } else {
        return true;
    };
    match oldest.and_then(|oldest| open.remove(oldest)) {
        Some(connection) => {
            connection.task.abort();
            true
        }
        None => false,
    }
}

async fn serve_connection(
    stream: TcpStream,
    address: IpAddr,
    latest: watch::Receiver<ListenerState>,
    known: Arc<std::sync::OnceLock<Arc<RemoteSession>>>,
) {
    let front = latest.borrow().clone();
    let _ = stream.set_nodelay(true);
    let accepted = TlsAcceptor::from(front.tls.config.clone()).accept(stream);
    let Ok(Ok(stream)) = tokio::time::timeout(HANDSHAKE_TIMEOUT, accepted).await else { return };
    let (_, connection) = stream.get_ref();
    let Ok(exporter) = connection.export_keying_material([0; 32], EXPORTER_LABEL, None) else { return };
    // If the client presented a certificate, the handshake has already verified it.
    let chain = connection.peer_certificates().unwrap_or_default().to_vec();
    let has_launcher = chain.first().is_some_and(is_launcher);
    let identity = if has_launcher { ClientIdentity::Launcher } else { ClientIdentity::Unknown };
    let session = Arc::new(RemoteSession::new(identity, address, exporter, front.tls.certificate));
    let _ = known.set(session.clone());
    let router = TowerToHyperService::new(front.router);
    let of_requests = session.clone();
    let service = hyper::service::service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        // A connection must not outlive the CA that has admitted it.
        let tls = latest.borrow().tls.clone();
        let is_revoked = has_launcher && !Arc::ptr_eq(&tls.config, &front.tls.config) && !tls.accepts_client(&chain);

        request.extensions_mut().insert(of_requests.clone());
        let response = (!is_revoked).then(|| router.call(request));
        async move {
            let Ok(response) = response.ok_or(io::Error::from(io::ErrorKind::PermissionDenied))?.await;
            Ok::<_, io::Error>(response)
        }
    });
    let served = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(MAX_HEADER_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    let mut served = std::pin::pin!(served);
    // Ignore errors, because they only affect this client. Only authenticated connections outlive the first timeout.
    if tokio::time::timeout(UNAUTHENTICATED_TIMEOUT, &mut served).await.is_err()
        && session.identity() != ClientIdentity::Unknown
    {
        let _ = tokio::time::timeout(AUTHENTICATED_TIMEOUT, served).await;
    }
}

/// Converts a listener that was bound during startup into a tokio listener.
pub fn into_tokio_listener(bound: std::net::TcpListener) -> std::io::Result<TcpListener> {
    bound.set_nonblocking(true)?;
    TcpListener::from_std(bound)
}

// The remote listener requires TLS 1.3 and presents this server's certificate. A client may present a certificate from
// the server CA.

/// The name of the dashboard's certificate in error messages.
const DASHBOARD_CERTIFICATE: &str = "dashboard";

/// A listener's TLS configuration, with the fingerprint of its certificate.
#[derive(Clone, Debug)]
pub struct ServerTls {
    pub config: Arc<ServerConfig>,
    /// The SHA-256 fingerprint of the certificate.
    pub certificate: [u8; 32],
    /// Verifies client certificates, if the listener asks for them.
    clients: Option<Arc<dyn ClientCertVerifier>>,
}

impl ServerTls {
    /// Loads the server certificate from a data directory. Clients may present a certificate from the server CA, but do
    /// not have to.
    pub fn load(data: &DataDir) -> Result<Self, PkiError> {
        let roots = Arc::new(CaFile::load(data, SERVER_CA)?.roots(SERVER_CA, TrustScope::Cluster)?);
        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider())
            .allow_unauthenticated()
            .build()
            .map_err(|error| invalid(SERVER_CA, error))?;
        let builder = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&version::TLS13])
            .map_err(|error| invalid(SERVER_LEAF, error))?
            .with_client_cert_verifier(clients.clone());
        Ok(Self { clients: Some(clients), ..Self::from_builder(builder, TlsIdentity::load(data, SERVER_LEAF)?)? })
    }

    /// Checks whether a new connection with this client certificate would be accepted.
    fn accepts_client(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((clients, (leaf, issuers))) = self.clients.as_ref().zip(chain.split_first()) else { return false };
        clients.verify_client_cert(leaf, issuers, UnixTime::now()).is_ok()
    }

    /// Generates a self-signed certificate in memory, for a server that has no CA yet. Clients authenticate such a
    /// server by its proof of the token.
    pub fn temporary() -> Result<Self, PkiError> {
        const NAME: &str = "temporary";
        let made = rcgen::generate_simple_self_signed([TEMPORARY_CERTIFICATE_NAME.to_owned()])
            .map_err(|error| invalid(NAME, error))?;
        let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).map_err(|error| invalid(NAME, error))?;
        let builder = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&version::TLS13])
            .map_err(|error| invalid(NAME, error))?
            .with_no_client_auth();
        Self::from_builder(builder, TlsIdentity { chain: vec![made.cert.der().clone()], key })
    }

    /// Loads a certificate and a key from the given files. Client certificates are not requested.
    pub fn from_files(certificate: &Path, key: &Path) -> Result<Self, PkiError> {
        let builder = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&version::TLS13])
            .map_err(|error| invalid(DASHBOARD_CERTIFICATE, error))?
            .with_no_client_auth();
        Self::from_builder(builder, TlsIdentity::read(DASHBOARD_CERTIFICATE, certificate, key)?)
    }

    fn from_builder(
        builder: rustls::ConfigBuilder<ServerConfig, rustls::server::WantsServerCert>,
        TlsIdentity { chain, key }: TlsIdentity,
    ) -> Result<Self, PkiError> {
        let certificate = fingerprint(chain.first().ok_or_else(|| invalid(SERVER_LEAF, "no certificate"))?);
        let mut config = builder.with_single_cert(chain, key).map_err(|error| invalid(SERVER_LEAF, error))?;
        // Disable session resumption, because a resumed connection would not request the client's certificate again.
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Self { config: Arc::new(config), certificate, clients: None })
    }
}

/// Checks whether a verified client certificate belongs to a launcher, as opposed to a user's program.
#[must_use]
pub fn is_launcher(certificate: &CertificateDer<'_>) -> bool {
    quorate_pki::leaf::organization(certificate).as_deref() == Some(LAUNCHER_ORGANIZATION)
}
