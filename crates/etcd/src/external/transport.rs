//! Opens gRPC channels to an external etcd. A read-only channel rejects every method that is not listed here, before
//! anything is sent, so no caller can change the cluster by mistake.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use quorate_base::datastore_endpoint::{EtcdUrl, TlsFileError, read_authorities, read_identity};
use quorate_base::job::blocking;
use quorate_config::external::ExternalEtcdConfig;
use quorate_pki::server_verifier::{ServerVerifier, TrustPolicy};
use quorate_pki::tls::provider;
use rustls::ClientConfig;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tonic::body::Body;
use tonic::transport::Endpoint;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceExt as _, service_fn};

use crate::client::REQUEST_TIMEOUT;

/// The methods that do not change etcd. Only `Authenticate` adds a Raft entry. `Alarm` is missing on purpose, because
/// even listing the alarms adds one.
const READ_METHODS: [&str; 8] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseTimeToLive",
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/HashKV",
    "/etcdserverpb.Maintenance/Snapshot",
    "/etcdserverpb.Auth/Authenticate",
];

/// The maximum size of etcd's metrics page, which normally has about 200 KB.
const MAX_METRICS_BYTES: usize = 16 << 20;
/// The names of the HTTP versions in a TLS handshake.
const HTTP_1: &[u8] = b"http/1.1";
const HTTP_2: &[u8] = b"h2";

/// Whether a connection may change the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChannelAccess {
    ReadOnly,
    /// Writes are allowed, and every request has this timeout. A read-only client sets its own timeouts.
    ReadWrite(Duration),
}

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// The contents of the TLS files.
pub(super) struct TlsFiles {
    authorities: Option<Vec<CertificateDer<'static>>>,
    pub(super) identity: Option<CertifiedKey>,
}

impl TlsFiles {
    pub(super) fn read(config: &ExternalEtcdConfig) -> Result<Self, TlsFileError> {
        let pair = config.cert_file.as_deref().zip(config.key_file.as_deref());
        Ok(Self {
            authorities: config.ca_file.as_deref().map(read_authorities).transpose()?,
            identity: pair.map(|(certificate, key)| read_identity(certificate, key)).transpose()?,
        })
    }

    fn client_config(self, host: &str, protocol: &[u8]) -> Result<ClientConfig, rustls::Error> {
        let authorities = self.authorities.unwrap_or_else(|| rustls_native_certs::load_native_certs().certs);
        let verifier = ServerVerifier::new(Some(TrustPolicy {
            authorities,
            host: Some(host.to_owned()),
            pins_any_certificate: true,
        }));
        let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match self.identity {
            Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![protocol.to_vec()];
        Ok(config)
    }
}

/// Connects to `url`. The TLS files are read each time, because their owner renews them.
async fn open_socket(config: ExternalEtcdConfig, url: EtcdUrl, protocol: &'static [u8]) -> io::Result<Box<dyn Socket>> {
    let socket = quorate_base::host::connect(&url.host, url.port).await?;
    socket.set_nodelay(true)?;
    if !url.is_tls {
        return Ok(Box::new(socket));
    }
    let name = ServerName::try_from(url.host.clone()).map_err(io::Error::other)?;
    let load = move || {
        TlsFiles::read(&config).map_err(io::Error::other)?.client_config(&url.host, protocol).map_err(io::Error::other)
    };
    let tls = blocking(load).await.map_err(io::Error::other)??;
    Ok(Box::new(TlsConnector::from(Arc::new(tls)).connect(name, socket).await?))
}

/// Connects again to find out why a TLS connection failed. With TLS 1.3, a server rejects a client certificate after
/// the handshake, and the HTTP/2 client often reports only that the connection was closed.
pub(super) async fn tls_failure(config: &ExternalEtcdConfig, url: &EtcdUrl) -> Option<rustls::Error> {
    use tokio::io::AsyncReadExt as _;
    let attempt = async { open_socket(config.clone(), url.clone(), HTTP_2).await?.read_u8().await };
    let error = tokio::time::timeout(Duration::from_secs(1), attempt).await.ok()?.err()?;
    error.get_ref()?.downcast_ref().cloned()
}

/// Fetches the page `path` from `url`, without a timeout.
pub(super) async fn page(config: &ExternalEtcdConfig, url: &EtcdUrl, path: &str) -> Result<String, BoxError> {
    let socket = open_socket(config.clone(), url.clone(), HTTP_1).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(socket)).await?;
    // Dropping the set stops the connection task when the request ends.
    let mut driver = tokio::task::JoinSet::new();
    driver.spawn(async move { drop(connection.await) });
    let request = Request::get(path).header(hyper::header::HOST, url.authority()).body(Empty::<Bytes>::new())?;
    let body = Limited::new(sender.send_request(request).await?.into_body(), MAX_METRICS_BYTES).collect().await?;
    Ok(String::from_utf8_lossy(&body.to_bytes()).into_owned())
}

/// Returns a channel to `url`, which connects at its first request and reconnects whenever that is necessary.
pub(super) fn channel(
    config: &ExternalEtcdConfig,
    url: &EtcdUrl,
    access: ChannelAccess,
) -> Result<etcd_client::Channel, etcd_client::Error> {
    // tonic must not add TLS of its own, so only the origin has the real scheme.
    let endpoint = Endpoint::from_shared(format!("http://{}", url.authority()))?
        .origin(url.to_string().parse()?)
        .connect_timeout(REQUEST_TIMEOUT);
    let endpoint = if let ChannelAccess::ReadWrite(timeout) = access { endpoint.timeout(timeout) } else { endpoint };

    let config = config.clone();
    let url = url.clone();
    let connector = service_fn(move |_| {
        let opening = open_socket(config.clone(), url.clone(), HTTP_2);
        async move { opening.await.map(TokioIo::new) }
    });
    let channel = endpoint.connect_with_connector_lazy(connector);

    Ok(etcd_client::Channel::Custom(BoxCloneSyncService::new(service_fn(move |request: Request<Body>| {
        let channel = channel.clone();
        async move {
            let method = request.uri().path();
            if access == ChannelAccess::ReadOnly && !READ_METHODS.contains(&method) {
                return Err(BoxError::from(format!("quorate does not send {method} to an external etcd")));
            }
            Ok(channel.oneshot(request).await?)
        }
    }))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_read_only_channel_rejects_writes_without_connecting() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let url = EtcdUrl::parse(&listener.local_addr().unwrap().to_string(), false).unwrap();
        let channel = channel(&ExternalEtcdConfig::default(), &url, ChannelAccess::ReadOnly).unwrap();
        let mut client = etcd_client::Client::from_channel(channel, None).await.unwrap();
        for refused in [
            client.put("key", "value", None).await.err(),
            client.compact(1, None).await.err(),
            client.defragment().await.err(),
            client.member_remove(1).await.err(),
            client.lease_grant(1, None).await.err(),
        ] {
            assert!(refused.unwrap().to_string().contains("does not send"));
        }
        assert!(listener.accept().is_err());
    }
}
