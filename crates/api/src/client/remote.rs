//! Connects to another server's control API over TLS. The two sides authenticate each other with certificates or by
//! proving that they have the token, and the token itself is never sent.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Method, StatusCode};
use hyper_util::rt::TokioIo;
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, ErrorReport, causes};
use quorate_base::job::blocking;
use quorate_base::random;
use quorate_base::secret::Secret;
use quorate_config::server_url::ServerUrl;
use quorate_pki::kdf::PasswordKey;
use quorate_pki::proof::{EXPORTER_LABEL, ProofTranscript, ProverRole};
use quorate_pki::token::TokenParts;
use quorate_pki::{CaFile, PkiError, SERVER_CA, TrustScope, proof, token};
use rustls::AlertDescription;
use rustls_pki_types::ServerName;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::client::download::{FileResponse, FileStream};
use crate::client::error::RemoteError;
use crate::client::exchange::{HttpResponse, RequestHead};
use crate::client::trust::{ClientTls, time_problem};
use crate::client::{download, exchange, trust};
use crate::endpoint::{Download, Get, Post, Stream};
use crate::endpoints;
use crate::token::{AuthChallenge, AuthProof, AuthRequest};

/// The timeout for the TCP connection, and separately for the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for the connection task to report why a connection broke.
const EXPLAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// The timeout for an ordinary request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How a client authenticates to a remote server.
#[derive(Clone, Debug)]
pub enum ControlCredentials {
    /// This server's launcher certificate.
    Launcher(ClientTls),
    /// The cluster's token.
    Token(Secret),
}

impl ControlCredentials {
    /// Loads the certificate with which this server's launcher connects to other servers.
    pub async fn of_launcher(data: &DataDir) -> Result<Self, AppError> {
        let data = data.clone();
        Ok(Self::Launcher(blocking(move || ClientTls::launcher(&data)).await??))
    }
}

/// A connection to another server's control API. Requests are sent one after another.
#[derive(Debug)]
pub struct RemoteConnection {
    url: ServerUrl,
    sender: SendRequest<Full<Bytes>>,
    driver: JoinHandle<Option<hyper::Error>>,
    /// Whether the peer is known to be a quorate server, because it has a certificate from the cluster's CA or has
    /// proved that it has the token.
    is_known: bool,
    /// The server's challenge from the token proof. `None` if the connection uses certificates.
    pub challenge: Option<AuthChallenge>,
}

impl Drop for RemoteConnection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl RemoteConnection {
    /// Connects to `url`, authenticates this client, and verifies that the server belongs to the cluster.
    pub fn open<'a>(
        url: &'a ServerUrl,
        credentials: &'a ControlCredentials,
    ) -> BoxFuture<'a, Result<Self, RemoteError>> {
        Box::pin(async move {
            match credentials {
                ControlCredentials::Launcher(tls) => {
                    let stream = connect(url, tls).await?;
                    let (sender, driver) = http_handshake(url, stream).await?;
                    Ok(Self { url: url.clone(), sender, driver, is_known: true, challenge: None })
                }
                ControlCredentials::Token(token) => Self::open_with_token(url, token).await,
            }
        })
    }

    /// Connects and authenticates with the token, but fails with `Itself` if `url` leads back to this process. `own` is
    /// the instance ID of this process's remote listener.
    pub fn open_unless_self<'a>(
        url: &'a ServerUrl,
        token: &'a Secret,
        own: &'a str,
    ) -> BoxFuture<'a, Result<Self, RemoteError>> {
        Box::pin(async move {
            let opened = Self::open_with_token(url, token).await;
            let said = match &opened {
                Ok(connection) => connection.challenge.clone(),
                Err(RemoteError::Unreachable { .. }) => None,
                // The CA check can fail before the server identifies itself, so ask for its identity separately.
                Err(_) => Self::identify(url).await.ok(),
            };
            if said.is_some_and(|said| said.instance == own) {
                return Err(RemoteError::Itself { url: url.clone() });
            }
            opened
        })
    }

    /// Returns the identity that the server at `url` claims to have. The response is not authenticated, so use it only
    /// for comparisons.
    pub fn identify(url: &ServerUrl) -> BoxFuture<'_, Result<AuthChallenge, RemoteError>> {
        Box::pin(async move {
            let local = |source| RemoteError::Local { url: url.clone(), source };
            let stream = connect(url, &ClientTls::unverified().map_err(local)?).await?;
            let (sender, driver) = http_handshake(url, stream).await?;
            let mut connection = Self { url: url.clone(), sender, driver, is_known: false, challenge: None };
            let client_nonce = random::random_bytes().map_err(PkiError::Random).map_err(local)?;
            connection.post(endpoints::AUTH_CHALLENGE, &AuthRequest { client_nonce }).await
        })
    }

    /// Connects, checks the server's CA if the token has a CA hash, and exchanges proofs of the token, which
    /// authenticates both sides.
    async fn open_with_token(url: &ServerUrl, token: &Secret) -> Result<Self, RemoteError> {
        let local = |source| RemoteError::Local { url: url.clone(), source };
        let TokenParts { hash, password } = token::parse(token.reveal()).map_err(local)?;

        let stream = connect(url, &ClientTls::unverified().map_err(local)?).await?;
        let (_, tls) = stream.get_ref();
        let exporter = tls.export_keying_material([0; 32], EXPORTER_LABEL, None);
        let chain: Vec<_> =
            tls.peer_certificates().unwrap_or_default().iter().map(|one| one.clone().into_owned()).collect();
        let (Ok(exporter), Some(leaf)) = (exporter, chain.first()) else {
            return Err(not_quorate(url, "it did not present a certificate"));
        };
        let certificate = quorate_pki::fingerprint(leaf);

        let (sender, driver) = http_handshake(url, stream).await?;
        let mut connection = Self { url: url.clone(), sender, driver, is_known: false, challenge: None };
        if let Some(hash) = hash {
            connection.check_authority(hash, &chain).await?;
        }

        let client_nonce = random::random_bytes().map_err(PkiError::Random).map_err(local)?;
        let challenge: AuthChallenge =
            connection.post(endpoints::AUTH_CHALLENGE, &AuthRequest { client_nonce }).await?;

        let password = password.to_owned();
        let parameters = challenge.kdf;
        // Reject weak parameters, because they would make it cheap to guess the password from the proof.
        if parameters.is_weak() {
            return Err(RemoteError::NotTrusted {
                url: url.clone(),
                why: "it requested weak key derivation parameters".into(),
            });
        }

        let derived = blocking(move || PasswordKey::derive_once(&password, &parameters)).await;
        let key = derived.unwrap_or(Err(PkiError::Cryptography)).map_err(local)?;
        let transcript = ProofTranscript {
            client_nonce,
            server_nonce: challenge.server_nonce,
            certificate,
            exporter,
            cluster_id: challenge.cluster_id.clone(),
        };

        let ours = proof::prove(ProverRole::Client, &key, &transcript).map_err(local)?;
        let theirs: AuthProof = connection.post(endpoints::AUTH_PROOF, &AuthProof { proof: ours }).await?;
        if !proof::verify(ProverRole::Server, &key, &transcript, &theirs.proof).map_err(local)? {
            return Err(RemoteError::NotTrusted {
                url: url.clone(),
                why: "it could not prove that it has the token".into(),
            });
        }

        connection.is_known = true;
        connection.challenge = Some(challenge);
        Ok(connection)
    }

    /// Checks that the server's CA matches the hash in the token, and that this CA signed the connection's certificate.
    async fn check_authority(
        &mut self,
        hash: &str,
        chain: &[rustls_pki_types::CertificateDer<'static>],
    ) -> Result<(), RemoteError> {
        let url = self.url.clone();
        let (status, pem) =
            self.request_buffered(Method::GET, endpoints::CA_CERTIFICATE.path, Vec::new(), REQUEST_TIMEOUT).await?;
        if status != StatusCode::OK {
            return self.parse_response::<()>(status, &pem);
        }
        if !token::is_hash_of(hash, &pem) {
            return Err(RemoteError::WrongCaHash { url });
        }

        let roots = CaFile::parse(&String::from_utf8_lossy(&pem), "").roots(SERVER_CA, TrustScope::Cluster);
        let roots = roots.map_err(|source| RemoteError::Local { url: url.clone(), source })?;
        let Some((leaf, intermediates)) = chain.split_first() else { return Ok(()) };
        if trust::is_temporary(leaf) {
            // The server still has the CA from its earlier data and is rejoining.
            return Err(RemoteError::NotReady { url });
        }
        trust::check_chain(leaf, intermediates, &roots).map_err(|error| match time_problem(&error) {
            Some(why) => RemoteError::NotValidNow { url: url.clone(), why },
            None => RemoteError::NotTrusted {
                url,
                why: format!("its certificate was not signed by the CA in the token: {error}"),
            },
        })
    }

    /// Sends a `GET` request and parses the JSON response.
    pub async fn get<T: DeserializeOwned>(&mut self, endpoint: Get<T>) -> Result<T, RemoteError> {
        self.get_within(endpoint, REQUEST_TIMEOUT).await
    }

    /// Sends a `GET` request with a custom timeout, and parses the JSON response.
    pub async fn get_within<T: DeserializeOwned>(
        &mut self,
        endpoint: Get<T>,
        timeout: Duration,
    ) -> Result<T, RemoteError> {
        let (status, body) = self.request_buffered(Method::GET, &endpoint.uri(), Vec::new(), timeout).await?;
        self.parse_response(status, &body)
    }

    /// Sends `request` and parses the JSON response.
    pub async fn post<R: Serialize, T: DeserializeOwned>(
        &mut self,
        endpoint: Post<R, T>,
        request: &R,
    ) -> Result<T, RemoteError> {
        let body = serde_json::to_vec(request).unwrap_or_default();
        let (status, body) = self.request_buffered(Method::POST, endpoint.path, body, REQUEST_TIMEOUT).await?;
        self.parse_response(status, &body)
    }

    /// Sends `request` and reads the response as a stream of [`StreamEvent`](crate::StreamEvent)s. Progress
    /// events are passed to `progress`, and the final result is returned. `stall` is the longest time to wait for an
    /// event.
    pub async fn stream<R: Serialize, T: DeserializeOwned + Send>(
        &mut self,
        endpoint: Stream<R, T>,
        request: &R,
        stall: Duration,
        mut progress: impl FnMut(&str, u64, u64) + Send,
    ) -> Result<T, RemoteError> {
        let body = serde_json::to_vec(request).unwrap_or_default();
        let mut last = None;
        let read = &mut |line: &[u8]| last = exchange::parse_event(line, &mut progress).or(last.take());
        self.lines(endpoint.path, body, stall, read).await?;
        match last {
            Some(result) => result.map_err(|report| self.refused(report)),
            None => Err(self.unreachable(io::ErrorKind::UnexpectedEof.into())),
        }
    }

    /// Sends `POST path` and passes each line of the response to `line`. `stall` is the longest time to wait for more
    /// data.
    pub(super) async fn lines(
        &mut self,
        path: &str,
        body: Vec<u8>,
        stall: Duration,
        line: &mut exchange::LineHandler<'_>,
    ) -> Result<(), RemoteError> {
        let host = self.host();
        let sent = exchange::request_lines(&mut self.sender, RequestHead::post(&host, path), body, stall, line).await;
        match sent {
            Ok(HttpResponse { status: StatusCode::OK, .. }) => Ok(()),
            Ok(HttpResponse { status, body }) => self.parse_response(status, &body),
            Err(source) => Err(self.find_failure_cause(source).await),
        }
    }

    /// Sends `request` and passes each chunk of the response to `write`. `stall` is the longest time to wait for a
    /// chunk.
    pub async fn download<R: Serialize>(
        &mut self,
        endpoint: Download<R>,
        request: &R,
        stall: Duration,
        write: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<(), RemoteError> {
        let host = self.host();
        let body = serde_json::to_vec(request).unwrap_or_default();
        match exchange::request_chunks(&mut self.sender, RequestHead::post(&host, endpoint.path), body, stall, write)
            .await
        {
            Ok(HttpResponse { status: StatusCode::OK, .. }) => Ok(()),
            Ok(HttpResponse { status, body }) => self.parse_response(status, &body),
            Err(source) => Err(self.find_failure_cause(source).await),
        }
    }

    /// Sends `request` and returns the response body as a stream, which takes over the connection.
    pub async fn file<R: Serialize>(mut self, endpoint: Download<R>, request: &R) -> Result<FileStream, RemoteError> {
        let host = self.host();
        let body = serde_json::to_vec(request).unwrap_or_default();
        let head = RequestHead::post(&host, endpoint.path);
        let answer = match exchange::send(&mut self.sender, head, body, download::RESPONSE_TIMEOUT).await {
            Ok(answer) => answer,
            Err(source) => return Err(self.find_failure_cause(source).await),
        };
        let url = self.url.clone();
        let unreachable = |source| RemoteError::Unreachable { url: url.clone(), source };
        match download::into_stream(answer, self).await.map_err(unreachable)? {
            FileResponse::Content(parts) => Ok(parts),
            FileResponse::Failure(failure) => match serde_json::from_slice(&failure.body) {
                Ok(report) => Err(RemoteError::Refused { url, report: Box::new(report) }),
                Err(_) => Err(RemoteError::NotReady { url }),
            },
        }
    }

    /// Sends a request and reads the whole response. `timeout` covers the entire exchange, so a server cannot stretch
    /// it by sending slowly.
    fn request_buffered<'a>(
        &'a mut self,
        method: Method,
        path: &'a str,
        body: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<(StatusCode, Vec<u8>), RemoteError>> {
        Box::pin(async move {
            let host = self.host();
            let mut whole = Vec::new();
            let keep = &mut |line: &[u8]| whole.extend([line, b"\n"].concat());
            let sending = exchange::request_lines(
                &mut self.sender,
                RequestHead { method, host: &host, path },
                body,
                timeout,
                keep,
            );

            match tokio::time::timeout(timeout, sending).await {
                Ok(Ok(HttpResponse { status, body: rest })) => {
                    whole.extend_from_slice(&rest);
                    Ok((status, whole))
                }
                Ok(Err(source)) => Err(self.find_failure_cause(source).await),
                Err(_) => Err(self.find_failure_cause(io::ErrorKind::TimedOut.into()).await),
            }
        })
    }

    fn host(&self) -> String {
        self.url.to_string().trim_start_matches("https://").to_owned()
    }

    fn parse_response<T: DeserializeOwned>(&self, status: StatusCode, body: &[u8]) -> Result<T, RemoteError> {
        if status == StatusCode::OK {
            let parsed = serde_json::from_slice(body);
            return parsed.map_err(|_| not_quorate(&self.url, "its response is not a valid control API response"));
        }
        let answer = || format!("it responded with status {}", status.as_u16());
        Err(match serde_json::from_slice::<ErrorReport>(body) {
            Ok(report) => self.refused(report),
            Err(_) if is_transient_status(status) => self.unreachable(io::Error::other(answer())),
            // Most routes are only added once the server's services are running. The authentication routes always
            // exist.
            Err(_) if self.is_known && status == StatusCode::NOT_FOUND => {
                RemoteError::NotReady { url: self.url.clone() }
            }
            Err(_) => not_quorate(&self.url, &answer()),
        })
    }

    fn refused(&self, report: ErrorReport) -> RemoteError {
        RemoteError::Refused { url: self.url.clone(), report: Box::new(report) }
    }

    /// Finds the real cause of a failed request. With TLS 1.3, a server can reject a client after the handshake.
    /// Depending on when that alert arrives, hyper passes it to the request, to the connection task, or to both.
    async fn find_failure_cause(&mut self, source: io::Error) -> RemoteError {
        let http = source.get_ref().and_then(|inner| inner.downcast_ref::<hyper::Error>());
        if http.is_some_and(hyper::Error::is_parse) {
            return not_quorate(&self.url, "its response is not HTTP");
        }
        let mut alert = causes(&source).find_map(received_alert);
        if alert.is_none()
            && let Ok(ended) = tokio::time::timeout(EXPLAIN_TIMEOUT, &mut self.driver).await
        {
            // Another request may fail on this connection, and a finished task must not be awaited again.
            self.driver = tokio::spawn(async { None });
            alert = ended.ok().flatten().and_then(|reason| causes(&reason).find_map(received_alert));
        }
        match alert {
            // The server's own certificate was accepted during the handshake.
            Some(rustls::Error::AlertReceived(AlertDescription::UnknownCA)) => {
                RemoteError::CasReplaced { url: self.url.clone() }
            }
            Some(reason) if !is_overload_alert(&reason) => {
                not_quorate(&self.url, &format!("it closed the connection: {reason}"))
            }
            _ => self.unreachable(source),
        }
    }

    fn unreachable(&self, source: io::Error) -> RemoteError {
        RemoteError::Unreachable { url: self.url.clone(), source }
    }
}

/// Returns the TLS error inside `error` if it is an alert from the peer.
fn received_alert(error: &(dyn std::error::Error + 'static)) -> Option<rustls::Error> {
    let inner = error.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref::<rustls::Error>()?;
    matches!(inner, rustls::Error::AlertReceived(_)).then(|| inner.clone())
}

/// Returns whether this is an alert that an overloaded server, or a proxy without a backend, would send.
fn is_overload_alert(error: &rustls::Error) -> bool {
    matches!(error, rustls::Error::AlertReceived(AlertDescription::InternalError | AlertDescription::CloseNotify))
}

/// Returns whether this status indicates an overloaded server or a load balancer without a backend.
fn is_transient_status(status: StatusCode) -> bool {
    matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS) || status.is_server_error()
}

fn not_quorate(url: &ServerUrl, why: &str) -> RemoteError {
    RemoteError::NotQuorate { url: url.clone(), why: why.to_owned() }
}

async fn connect(url: &ServerUrl, tls: &ClientTls) -> Result<TlsStream<TcpStream>, RemoteError> {
    let unreachable = |source| RemoteError::Unreachable { url: url.clone(), source };
    let late = |_| unreachable(io::ErrorKind::TimedOut.into());
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, quorate_base::host::connect(&url.host, url.port)).await;
    let stream = connected.map_err(late)?.map_err(unreachable)?;
    let address = stream.peer_addr().map_err(unreachable)?;
    let name = ServerName::try_from(url.host.clone())
        .map_err(|_| not_quorate(url, "its host name is not a valid DNS name"))?;
    let encrypted = match tls_handshake(tls, stream, name).await {
        // Retry by IP address. A server's certificate always has its address, but only has the DNS names in `tls-san`.
        Err(error) if url.address().is_none() && trust::is_name_mismatch(&error) => {
            let stream = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
            tls_handshake(tls, stream.map_err(late)?.map_err(unreachable)?, ServerName::from(address.ip())).await
        }
        encrypted => encrypted,
    };
    encrypted.map_err(|error| tls_failure(url, error))
}

async fn tls_handshake(
    tls: &ClientTls,
    stream: TcpStream,
    name: ServerName<'static>,
) -> io::Result<TlsStream<TcpStream>> {
    let _ = stream.set_nodelay(true);
    let handshake = TlsConnector::from(Arc::clone(&tls.0)).connect(name, stream);
    // The kernel accepts connections even if the server is busy or has not begun to serve.
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake timed out");
    tokio::time::timeout(CONNECT_TIMEOUT, handshake).await.map_err(late)?
}

/// Classifies a failed TLS handshake. A dropped connection is temporary, because a server that is stopping or has too
/// many connections can hang up at any point. A peer that does not speak TLS 1.3 is not a quorate server.
fn tls_failure(url: &ServerUrl, error: io::Error) -> RemoteError {
    let unreachable = |source| RemoteError::Unreachable { url: url.clone(), source };
    let Some(reason) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else {
        return unreachable(match error.kind() {
            kind @ io::ErrorKind::UnexpectedEof => {
                io::Error::new(kind, "the connection was closed during the TLS handshake")
            }
            _ => error,
        });
    };

    if is_overload_alert(reason) {
        return unreachable(error);
    }
    if trust::has_no_authority_yet(reason) {
        return RemoteError::NotReady { url: url.clone() };
    }
    if let Some(why) = time_problem(reason) {
        return RemoteError::NotValidNow { url: url.clone(), why };
    }

    match reason {
        rustls::Error::InvalidMessage(_) | rustls::Error::PeerIncompatible(_) | rustls::Error::AlertReceived(_) => {
            not_quorate(url, &format!("the TLS handshake failed: {reason}"))
        }
        _ => RemoteError::NotTrusted { url: url.clone(), why: reason.to_string() },
    }
}

async fn http_handshake(
    url: &ServerUrl,
    stream: TlsStream<TcpStream>,
) -> Result<(SendRequest<Full<Bytes>>, JoinHandle<Option<hyper::Error>>), RemoteError> {
    let opened = http1::handshake(TokioIo::new(stream)).await;
    let failed = |error| RemoteError::Unreachable { url: url.clone(), source: io::Error::other(error) };
    let (sender, connection) = opened.map_err(failed)?;
    let driver = tokio::spawn(async move { connection.await.err() });
    Ok((sender, driver))
}

/// Sends `request` to all `servers` concurrently, using this server's launcher certificate. Returns each result under
/// the name that the caller gave the server. A server that does not respond within `timeout` counts as unreachable.
///
/// # Errors
/// Fails if this server's certificates cannot be read.
pub async fn post_to_all<R: Serialize + Sync, T: DeserializeOwned + Send + 'static>(
    data: &DataDir,
    servers: impl IntoIterator<Item = (String, ServerUrl)>,
    endpoint: Post<R, T>,
    request: &R,
    timeout: Duration,
) -> Result<BTreeMap<String, Result<T, RemoteError>>, AppError> {
    let credentials = &ControlCredentials::of_launcher(data).await?;
    let asked = servers.into_iter().map(|(name, url)| async move {
        let post = async { RemoteConnection::open(&url, credentials).await?.post(endpoint, request).await };
        let answer = with_timeout(timeout, &url, post).await;
        (name, answer)
    });
    Ok(join_all(asked).await.into_iter().collect())
}

/// Runs `exchange` with a timeout.
///
/// # Errors
/// Returns the error from `exchange`, or `Unreachable` if it takes longer than `timeout`.
pub async fn with_timeout<T>(
    timeout: Duration,
    url: &ServerUrl,
    exchange: impl Future<Output = Result<T, RemoteError>>,
) -> Result<T, RemoteError> {
    let late = || RemoteError::Unreachable { url: url.clone(), source: io::ErrorKind::TimedOut.into() };
    tokio::time::timeout(timeout, exchange).await.unwrap_or_else(|_| Err(late()))
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Context, Poll};

    use tokio::io::{AsyncRead, ReadBuf};

    use super::*;

    /// Receives nothing until the flag is set, and then the alert with which a server rejects a client's CA.
    struct RejectingPeer(Arc<AtomicBool>);

    impl AsyncRead for RejectingPeer {
        fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            if !self.0.load(Ordering::Relaxed) {
                return Poll::Pending;
            }
            let alert = rustls::Error::AlertReceived(AlertDescription::UnknownCA);
            Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, alert)))
        }
    }

    /// If this counted as an unreachable server, a reset would go ahead although that server is running.
    #[tokio::test]
    async fn alert_that_arrives_while_a_request_is_queued_is_recognised() {
        let has_rejected = Arc::new(AtomicBool::new(false));
        let stream = tokio::io::join(RejectingPeer(Arc::clone(&has_rejected)), tokio::io::sink());
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
        let driver = tokio::spawn(async move { connection.await.err() });
        sender.ready().await.unwrap();
        has_rejected.store(true, Ordering::Relaxed);
        let url = "https://127.0.0.1:9345".parse().unwrap();
        let mut connection = RemoteConnection { url, sender, driver, is_known: true, challenge: None };
        let failure = connection.get(endpoints::CLUSTER).await.unwrap_err();
        assert!(matches!(failure, RemoteError::CasReplaced { .. }), "{failure:?}");

        // Further requests fail too, instead of awaiting the finished task again.
        for _ in 0..2 {
            connection.get(endpoints::CLUSTER).await.unwrap_err();
        }
    }
}
