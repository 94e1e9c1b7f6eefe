//! Builds the HTTP client for object storage, with the configured TLS certificates and proxy.
//!
//! It normally uses the AWS SDK's connector. That connector can only be configured with CAs, so a small custom
//! connector handles `etcd-s3-skip-ssl-verify` and self-signed server certificates (see `certificate`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use aws_smithy_http_client::proxy::ProxyConfig;
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use aws_smithy_http_client::tls::{Provider, TlsContext, TrustStore};
use aws_smithy_http_client::{Builder, Connector};
use aws_smithy_runtime_api::client::http::{
    HttpConnector, HttpConnectorFuture, SharedHttpClient, SharedHttpConnector, http_client_fn,
};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use aws_smithy_runtime_api::client::result::ConnectorError;
use aws_smithy_types::body::SdkBody;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connect, HttpConnector as Tcp};
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use quorate_config::s3::S3Target;
use quorate_pki::tls;
use quorate_pki::tls::AcceptAnyServerCert;
use rustls::ClientConfig;
use rustls::client::danger::ServerCertVerifier;

use crate::store::s3::certificate::PinnedCertificateVerifier;
use crate::store::s3::error::{S3Error, S3ErrorKind};
use crate::store::s3::proxy::proxy;

/// The addresses of the metadata services for instance and container roles, which must never be reached through a
/// proxy.
const METADATA_ADDRESSES: &str =
    "169.254.169.254,169.254.170.2,169.254.170.23,fd00:ec2::254,fd00:ec2::23,localhost,127.0.0.1,::1";

/// The service that an HTTP client sends its requests to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestTarget {
    /// The object store itself.
    Store,
    /// The credential providers. Link-local providers bypass the proxy.
    Credentials,
}

/// Returns an HTTP client for the object store or for the credential providers.
pub(super) fn client(target: &S3Target, asked: RequestTarget) -> Result<SharedHttpClient, S3Error> {
    let proxy = proxy(target);
    if asked == RequestTarget::Store && !target.is_plain {
        if target.skip_verify {
            return client_with_verifier(proxy.as_ref(), Arc::new(AcceptAnyServerCert(tls::provider())));
        }
        let given = PinnedCertificateVerifier::from_pems(&target.cas);
        if let Some(given) = given.map_err(|why| S3Error::client_setup(target, S3ErrorKind::Tls, why))? {
            return client_with_verifier(proxy.as_ref(), Arc::new(given));
        }
    }

    let mut trusted = TrustStore::empty().with_native_roots(has_system_roots());
    for pem in &target.cas {
        trusted.add_pem_certificate(pem.clone());
    }
    let tls = TlsContext::builder().with_trust_store(trusted).build();
    let tls = tls.map_err(|error| S3Error::client_setup(target, S3ErrorKind::Tls, error.to_string()))?;

    let proxy = match &proxy {
        None => ProxyConfig::disabled(),
        Some(way) => {
            let set = ProxyConfig::all(way.uri().to_string());
            let set = set.map_err(|error| S3Error::client_setup(target, S3ErrorKind::Proxy, error.to_string()))?;
            let set = match way.raw_auth() {
                Some((user, password)) => set.with_basic_auth(user, password),
                None => set,
            };
            if asked == RequestTarget::Credentials { set.no_proxy(METADATA_ADDRESSES) } else { set }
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

/// Checks whether the system has any root certificates. A minimal machine may have none, and a store with a private CA
/// does not need them.
fn has_system_roots() -> bool {
    // The SDK reads the certificates only once. If there are none, check again, because they may be installed later.
    static HAS_ROOTS: AtomicBool = AtomicBool::new(false);
    if !HAS_ROOTS.load(Ordering::Relaxed) && !rustls_native_certs::load_native_certs().certs.is_empty() {
        HAS_ROOTS.store(true, Ordering::Relaxed);
    }
    HAS_ROOTS.load(Ordering::Relaxed)
}

/// Returns an HTTP client that checks server certificates with a custom `verifier`.
fn client_with_verifier(
    proxy: Option<&Intercept>,
    verifier: Arc<dyn ServerCertVerifier>,
) -> Result<SharedHttpClient, S3Error> {
    let config = ClientConfig::builder_with_provider(tls::provider()).with_safe_default_protocol_versions();
    let config = config.map_err(|error| S3Error::tls(error.to_string()))?;
    let config = config.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
    let mut tcp = Tcp::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    let https = HttpsConnectorBuilder::new().with_tls_config(config).https_or_http().enable_http1();
    let connector = match proxy {
        None => SharedHttpConnector::new(CustomTlsConnector::new(https.wrap_connector(tcp))),
        Some(way) => {
            let tunnel = Tunnel::new(way.uri().clone(), tcp);
            let tunnel = match way.basic_auth() {
                Some(auth) => tunnel.with_auth(auth.clone()),
                None => tunnel,
            };
            SharedHttpConnector::new(CustomTlsConnector::new(https.wrap_connector(tunnel)))
        }
    };
    Ok(http_client_fn(move |_, _| connector.clone()))
}

/// Adapts a hyper client with a custom TLS configuration to the AWS SDK's connector interface.
#[derive(Clone, Debug)]
struct CustomTlsConnector<C>(Client<HttpsConnector<C>, SdkBody>);

impl<C> CustomTlsConnector<C>
where
    HttpsConnector<C>: Connect + Clone,
{
    fn new(connector: HttpsConnector<C>) -> Self {
        Self(Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(connector))
    }
}

impl<C> HttpConnector for CustomTlsConnector<C>
where
    C: std::fmt::Debug + Clone + Send + Sync + 'static,
    HttpsConnector<C>: Connect + Clone + Send + Sync + 'static,
{
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let client = self.0.clone();
        HttpConnectorFuture::new(async move {
            let request = request.try_into_http1x().map_err(|error| ConnectorError::user(error.into()))?;
            let response = client.request(request).await.map_err(|error| ConnectorError::io(error.into()))?;
            HttpResponse::try_from(response.map(SdkBody::from_body_1_x))
                .map_err(|error| ConnectorError::other(error.into(), None))
        })
    }
}
