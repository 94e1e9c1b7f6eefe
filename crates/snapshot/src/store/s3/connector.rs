//! Builds the HTTP clients for object storage and for the credential providers, with the configured TLS certificates
//! and proxy.
//!
//! The credential providers use the AWS SDK's connector. The store has its own (see `transport`), because the SDK's
//! connector neither shows the progress of a request nor accepts a self-signed certificate (see `certificate`).

use std::sync::Arc;

use aws_config::BehaviorVersion;
use aws_smithy_http_client::proxy::ProxyConfig;
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use aws_smithy_http_client::tls::{Provider, TlsContext, TrustStore};
use aws_smithy_http_client::{Builder, Connector};
use aws_smithy_runtime_api::client::http::{SharedHttpClient, SharedHttpConnector, http_client_fn};
use hyper::Uri;
use hyper::header::HeaderValue;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::Connect;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use quorate_config::s3::S3Target;
use quorate_pki::tls;
use quorate_pki::tls::AcceptAnyServerCert;
use rustls::ClientConfig;
use rustls::client::danger::ServerCertVerifier;
use tower::ServiceExt as _;

use crate::store::s3::certificate::{StoreCertificateVerifier, system_roots};
use crate::store::s3::error::{S3Error, S3ErrorKind};
use crate::store::s3::proxy::proxy;
use crate::store::s3::socket::SocketConnector;
use crate::store::s3::transport::StoreTransport;

/// The addresses of the metadata services for instance and container roles, which must never be reached through a
/// proxy.
const METADATA_ADDRESSES: &str =
    "169.254.169.254,169.254.170.2,169.254.170.23,fd00:ec2::254,fd00:ec2::23,localhost,127.0.0.1,::1";

/// Returns the version of the SDK's defaults. Later versions use up their attempts within half a second, shorten a
/// store's `Retry-After`, and leave the renewal of an instance's credentials to a cache that quorate turns off.
#[allow(deprecated, reason = "the SDK deprecates every version but the latest")]
pub(super) fn sdk_behavior() -> BehaviorVersion {
    BehaviorVersion::v2026_01_12()
}

/// Returns the HTTP client for the object store.
pub(super) fn store_client(target: &S3Target) -> Result<SharedHttpClient, S3Error> {
    let tls = tls_config(target)?;
    let direct = |is_forward_proxy| HttpsConnector::from((SocketConnector::new(is_forward_proxy), tls.clone()));
    let Some(proxy) = proxy(target) else { return Ok(client_over(direct(false), None, target)) };

    let proxy_url = proxy.uri().clone();
    if target.is_plain {
        let to_proxy = direct(true).map_request(move |_: Uri| proxy_url.clone());
        return Ok(client_over(to_proxy, proxy.basic_auth().cloned(), target));
    }

    let mut tunnel = Tunnel::new(proxy_url, direct(false));
    if let Some(credentials) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(credentials.clone());
    }
    Ok(client_over(HttpsConnector::from((tunnel, tls.clone())), None, target))
}

fn tls_config(target: &S3Target) -> Result<Arc<ClientConfig>, S3Error> {
    let failed = |why: String| S3Error::client_setup(target, S3ErrorKind::Tls, why);

    let verifier: Arc<dyn ServerCertVerifier> = if target.skip_verify && !target.is_plain {
        Arc::new(AcceptAnyServerCert(tls::provider()))
    } else {
        Arc::new(StoreCertificateVerifier::from_pems(&target.cas).map_err(failed)?)
    };

    let config = ClientConfig::builder_with_provider(tls::provider()).with_safe_default_protocol_versions();
    let config = config.map_err(|error| failed(error.to_string()))?;
    Ok(Arc::new(config.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth()))
}

fn client_over<C>(connector: C, proxy_authorization: Option<HeaderValue>, target: &S3Target) -> SharedHttpClient
where
    C: Connect + std::fmt::Debug + Clone + Send + Sync + 'static,
{
    let client = Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(connector);
    let transport = StoreTransport { client, timeout: target.timeout, proxy_authorization };

    // A request can ask for a longer timeout through the SDK's read timeout.
    http_client_fn(move |settings, _| {
        let timeout = settings.read_timeout().unwrap_or(transport.timeout);
        SharedHttpConnector::new(StoreTransport { timeout, ..transport.clone() })
    })
}

/// Returns the HTTP client for the credential providers. Link-local providers bypass the proxy.
pub(super) fn credentials_client(target: &S3Target) -> Result<SharedHttpClient, S3Error> {
    let mut trusted = TrustStore::empty().with_native_roots(!system_roots().is_empty());
    for pem in &target.cas {
        trusted.add_pem_certificate(pem.clone());
    }
    let tls = TlsContext::builder().with_trust_store(trusted).build();
    let tls = tls.map_err(|error| S3Error::client_setup(target, S3ErrorKind::Tls, error.to_string()))?;

    let proxy = match proxy(target) {
        None => ProxyConfig::disabled(),
        Some(way) => {
            let set = ProxyConfig::all(way.uri().to_string());
            let set = set.map_err(|error| S3Error::client_setup(target, S3ErrorKind::Proxy, error.to_string()))?;
            let set = match way.raw_auth() {
                Some((user, password)) => set.with_basic_auth(user, password),
                None => set,
            };
            set.no_proxy(METADATA_ADDRESSES)
        }
    };

    Ok(Builder::new().build_with_connector_fn(move |settings, components| {
        let mut connector = Connector::builder().enable_tcp_nodelay(true).proxy_config(proxy.clone());
        connector.set_connector_settings(settings.cloned());
        if let Some(components) = components {
            connector.set_sleep_impl(components.sleep_impl());
        }
        connector.tls_provider(Provider::Rustls(CryptoMode::AwsLc)).tls_context(tls.clone()).build()
    }))
}
