//! Checks whether a peer URL is reachable, even before an etcd listens on it.
//!
//! The launcher of a joining server listens on its peer port and responds to probes with a nonce, until its etcd takes
//! over the port. Both sides use certificates from the peer CA, as etcd will, so a successful probe also shows that TLS
//! between the members will work.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use quorate_base::datadir::DataDir;
use quorate_base::error::diagnostic;
use quorate_pki::ca_file::etcd_roots;
use quorate_pki::tls::{TlsIdentity, invalid, provider};
use quorate_pki::{PEER_CA, PEER_LEAF, PkiError};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// The timeout for each step of a probe: connecting, the TLS handshake, and the response.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_RESPONSE_BYTES: usize = 4096;

/// The timeout for resolving a DNS name in a certificate.
const DNS_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a probe of a peer URL failed.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    #[error("{url} is not a peer URL of the form https://HOST:PORT")]
    Url { url: String },
    #[error("cannot connect to {url}")]
    Connect { url: String, source: io::Error },
    #[error("the TLS handshake with {url} failed")]
    Tls { url: String, source: io::Error },
    #[error("the probe of {url} failed: {why}")]
    Answer { url: String, why: String },
    /// etcd would reject this server as a peer, because its source address is not in its certificate. `why` includes
    /// that address.
    #[error("the probe of {url} failed: {why}")]
    AddressRejected { url: String, why: String },
    /// The launcher of a server that is waiting to join responded, because its etcd has not started yet.
    #[error("the probe of {url} failed: etcd is not running yet")]
    EtcdNotStarted { url: String },
    #[error("a different server responded at {url}")]
    Other { url: String },
    #[error("cannot use the peer certificates")]
    Certificate(#[from] PkiError),
}

diagnostic! { ProbeError {
    Self::Url { .. } => Usage,
    Self::Certificate(_) => CertificateFailed,
    Self::AddressRejected { .. } => PeerUnreachable("add that address to tls-san, and restart quorate: systemctl restart quorate-server"),
    _ => PeerUnreachable,
}}

/// Sends one HTTPS GET request with this server's peer certificate, and returns the body of a successful response.
async fn get_as_peer(data: &DataDir, url: &str, path: &str) -> Result<String, ProbeError> {
    get_with_headers(data, url, path, &[]).await
}

/// Works like [`get_as_peer`], and adds `headers` to the request.
pub(crate) fn get_with_headers<'a>(
    data: &'a DataDir,
    url: &'a str,
    path: &'a str,
    headers: &'a [(&'a str, &'a str)],
) -> BoxFuture<'a, Result<String, ProbeError>> {
    Box::pin(async move {
        let authority = url.strip_prefix("https://").map(|rest| rest.trim_end_matches('/'));
        let split = authority.and_then(|authority| authority.rsplit_once(':'));
        let parsed = split.and_then(|(host, port)| Some((host.trim_matches(['[', ']']), port.parse::<u16>().ok()?)));
        let Some((host, port)) = parsed else { return Err(ProbeError::Url { url: url.to_owned() }) };

        let late = || io::Error::from(io::ErrorKind::TimedOut);
        let TlsIdentity { chain, key } = TlsIdentity::load(data, PEER_LEAF)?;
        let own = chain.first().cloned();
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| invalid(PEER_LEAF, error))?
            .with_root_certificates(etcd_roots(data, PEER_CA)?)
            .with_client_auth_cert(chain, key)
            .map_err(|error| invalid(PEER_LEAF, error))?;

        let connected = tokio::time::timeout(PROBE_TIMEOUT, quorate_base::host::connect(host, port)).await;
        let connected = connected.unwrap_or_else(|_| Err(late()));
        let stream = connected.map_err(|source| ProbeError::Connect { url: url.to_owned(), source })?;

        let address = stream.local_addr().map(|address| address.ip().to_canonical());
        // If the source address is not in the certificate, etcd closes the connection without giving a reason, so check
        // for that locally.
        let rejected = async || {
            let own = own.as_ref()?;
            let address = address.ok()?;
            let why = address_rejected_message("this server", address);
            (!certificate_covers_address(own, address).await)
                .then(|| ProbeError::AddressRejected { url: url.to_owned(), why })
        };

        let name = ServerName::try_from(host.to_owned()).map_err(|_| ProbeError::Url { url: url.to_owned() })?;
        let handshake =
            tokio::time::timeout(PROBE_TIMEOUT, TlsConnector::from(Arc::new(config)).connect(name, stream)).await;
        let handshake = handshake.unwrap_or_else(|_| Err(late()));
        let stream = match handshake {
            Ok(stream) => stream,
            Err(source) => return Err(rejected().await.unwrap_or(ProbeError::Tls { url: url.to_owned(), source })),
        };

        let answer = async {
            let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
            // Dropping the set stops the connection task when the request ends.
            let mut driver = tokio::task::JoinSet::new();
            driver.spawn(async move { drop(connection.await) });

            let request = Request::get(path).header(hyper::header::HOST, format!("{host}:{port}"));
            let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
            let answer = sender.send_request(request.body(Empty::<Bytes>::new()).unwrap_or_default()).await?;
            let status = answer.status();
            let body = Limited::new(answer.into_body(), MAX_RESPONSE_BYTES).collect().await;
            let body = body.map_or_default(http_body_util::Collected::to_bytes);
            Ok::<_, hyper::Error>((status, String::from_utf8_lossy(&body).into_owned()))
        };

        let failed = |why: String| ProbeError::Answer { url: url.to_owned(), why };
        let answered =
            tokio::time::timeout(PROBE_TIMEOUT, answer).await.map_err(|_| failed("the request timed out".into()))?;
        match answered {
            Err(error) => Err(rejected().await.unwrap_or_else(|| failed(error.to_string()))),
            Ok((StatusCode::OK, body)) => Ok(body),
            // These are the two statuses with which `reply` rejects a request.
            Ok((StatusCode::SERVICE_UNAVAILABLE, _)) => Err(ProbeError::EtcdNotStarted { url: url.to_owned() }),
            Ok((StatusCode::FORBIDDEN, body)) => Err(ProbeError::AddressRejected {
                url: url.to_owned(),
                why: quorate_base::text::escape_control(body.trim()),
            }),
            Ok((status, body)) => {
                Err(failed(format!("status {}: {}", status.as_u16(), quorate_base::text::escape_control(body.trim()))))
            }
        }
    })
}

fn address_rejected_message(caller: &str, address: IpAddr) -> String {
    format!("{caller} connects from {address}, which is not in its certificate, so etcd would reject it")
}

/// Checks that `url` leads to the launcher of the joining server that has this nonce.
pub async fn probe(data: &DataDir, url: &str, nonce: &str) -> Result<(), ProbeError> {
    match get_as_peer(data, url, "/quorate/probe").await {
        Ok(answer) if answer.trim() == nonce => Ok(()),
        // The response came from a different launcher, or from another program that does not implement probes.
        Ok(_) => Err(ProbeError::Other { url: url.to_owned() }),
        Err(ProbeError::Answer { .. }) if probe_etcd(data, url).await.is_ok() => {
            Err(ProbeError::Other { url: url.to_owned() })
        }
        Err(error) => Err(error),
    }
}

/// Checks that an etcd with a certificate from this cluster's peer CA responds at `url`.
pub async fn probe_etcd(data: &DataDir, url: &str) -> Result<(), ProbeError> {
    let answer = get_as_peer(data, url, "/version").await?;
    if answer.contains("etcdserver") {
        Ok(())
    } else {
        Err(ProbeError::Answer { url: url.to_owned(), why: "the response did not come from etcd".into() })
    }
}

/// What a probe found at a peer URL.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PeerProbe {
    /// The host is reachable and refuses the connection, so nothing is listening on the port.
    Free,
    /// The launcher of a server that is waiting to join.
    Joiner,
    /// An etcd with a certificate from this cluster's peer CA.
    Etcd,
    /// Something else is listening. The string describes how it responded.
    Other(String),
    /// The host cannot be reached. The string is the connection error.
    Unreachable(String),
}

/// Finds out what, if anything, is listening at a peer URL.
pub async fn look(data: &DataDir, url: &str) -> Result<PeerProbe, ProbeError> {
    match get_as_peer(data, url, "/version").await {
        Ok(answer) if answer.contains("etcdserver") => Ok(PeerProbe::Etcd),
        Ok(_) => Ok(PeerProbe::Other("the response did not come from etcd".into())),
        Err(ProbeError::Connect { source, .. }) if source.kind() == io::ErrorKind::ConnectionRefused => {
            Ok(PeerProbe::Free)
        }
        Err(ProbeError::Connect { source, .. }) => Ok(PeerProbe::Unreachable(source.to_string())),
        Err(ProbeError::EtcdNotStarted { .. }) => Ok(PeerProbe::Joiner),
        Err(ProbeError::Answer { why, .. } | ProbeError::AddressRejected { why, .. }) => Ok(PeerProbe::Other(why)),
        Err(ProbeError::Tls { source, .. }) => Ok(PeerProbe::Other(format!("the TLS handshake failed: {source}"))),
        Err(error) => Err(error),
    }
}

/// Responds to probes on `listener` with `nonce`. Returns only if the certificates cannot be loaded. Drop the future to
/// release the port.
pub async fn answer(data: DataDir, listener: TcpListener, nonce: String) -> Result<(), ProbeError> {
    let TlsIdentity { chain, key } = TlsIdentity::load(&data, PEER_LEAF)?;
    let roots = Arc::new(etcd_roots(&data, PEER_CA)?);
    let clients = WebPkiClientVerifier::builder_with_provider(roots, provider()).build();
    let config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| invalid(PEER_LEAF, error))?
        .with_client_cert_verifier(clients.map_err(|error| invalid(PEER_CA, error))?)
        .with_single_cert(chain, key)
        .map_err(|error| invalid(PEER_LEAF, error))?;
    let acceptor = TlsAcceptor::from(Arc::new(config));

    let mut probes = tokio::task::JoinSet::new();
    loop {
        while probes.try_join_next().is_some() {}
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };

        // Limit concurrent connections, because members that already have this address also keep connecting to it.
        if probes.len() < 64 {
            let acceptor = acceptor.clone();
            let nonce = nonce.clone();
            probes
                .spawn(async move { tokio::time::timeout(PROBE_TIMEOUT, handle_probe(acceptor, stream, nonce)).await });
        }
    }
}

/// Checks whether etcd would accept a peer that presents `certificate` and connects from `address`.
///
/// The certificate must contain either the address or a DNS name that resolves to it (`checkCertSAN` in etcd's
/// `client/pkg/transport/listener_tls.go`). Unlike etcd, this function does not try a reverse lookup.
async fn certificate_covers_address(certificate: &CertificateDer<'_>, address: IpAddr) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return true };
    let Ok(Some(names)) = parsed.subject_alternative_name() else { return true };
    let octets = match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    if names.value.general_names.iter().any(|name| matches!(name, GeneralName::IPAddress(own) if **own == octets)) {
        return true;
    }
    for name in &names.value.general_names {
        if let GeneralName::DNSName(name) = name
            && let Ok(Ok(mut found)) = tokio::time::timeout(DNS_TIMEOUT, tokio::net::lookup_host((*name, 0))).await
            && found.any(|found| found.ip().to_canonical() == address)
        {
            return true;
        }
    }
    false
}

/// Handles one connection to the peer port of a joining server.
async fn handle_probe(acceptor: TlsAcceptor, stream: TcpStream, nonce: String) -> io::Result<()> {
    let address = stream.peer_addr()?.ip().to_canonical();
    let mut stream = acceptor.accept(stream).await?;
    let client = stream.get_ref().1.peer_certificates().and_then(<[_]>::first).cloned();
    let is_named = match client {
        Some(certificate) => certificate_covers_address(&certificate, address).await,
        None => true,
    };
    let mut request = vec![0; 4096];
    let count = stream.read(&mut request).await?;
    let is_probe = request[..count].starts_with(b"GET /quorate/probe ");
    let refusal = address_rejected_message("the caller", address);
    let (status, body) = match (is_probe, is_named) {
        (true, true) => ("200 OK", nonce.as_str()),
        (true, false) => ("403 Forbidden", refusal.as_str()),
        // Do not change this body, because version 0.2.0 uses it to recognize a joining server, and `join_grace`
        // recognizes etcd's failure to parse it.
        (false, _) => ("503 Service Unavailable", "etcd is not running yet"),
    };
    let length = body.len() + 1;
    let answer = format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}\n");
    stream.write_all(answer.as_bytes()).await?;
    stream.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// etcd rejects a peer whose source address is not in its certificate. This can happen behind NAT, or if an
    /// interface has a second address.
    #[tokio::test]
    async fn a_member_connects_from_an_address_in_its_certificate() {
        let names = ["10.0.0.5", "fd00::5", "localhost"].map(str::to_owned);
        let made = rcgen::generate_simple_self_signed(names).unwrap();
        for (address, expected) in
            [("10.0.0.5", true), ("fd00::5", true), ("127.0.0.1", true), ("10.0.0.50", false), ("192.0.2.7", false)]
        {
            assert_eq!(
                certificate_covers_address(made.cert.der(), address.parse().unwrap()).await,
                expected,
                "{address}"
            );
        }
    }
}
