//! The TLS handshake with a database server.

use std::sync::Arc;

use quorate_base::datastore_endpoint::{DatabaseEndpoint, TlsMode, TlsVersion};
use quorate_base::job::blocking;
use quorate_pki::server_verifier::{ServerVerifier, TrustPolicy};
use quorate_pki::tls::provider;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, SupportedProtocolVersion};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio_rustls::TlsConnector;

use super::login_error::LoginError;
use super::target::{BoxedSocket, ConnectTarget};

/// A socket after the TLS handshake, and the server's certificate for channel binding.
pub(super) struct TlsSession {
    pub socket: BoxedSocket,
    pub server_certificate: Option<CertificateDer<'static>>,
}

/// Starts TLS on a socket whose server is waiting for the handshake.
pub(super) async fn handshake(target: &ConnectTarget<'_>, socket: BoxedSocket) -> Result<TlsSession, LoginError> {
    let endpoint = target.endpoint.clone();
    let host = target.host_name().to_owned();
    let name =
        ServerName::try_from(host.clone()).map_err(|_| LoginError::protocol("the host is not a valid DNS name"))?;
    let config = blocking(move || client_config(&endpoint, host)).await;
    let config = config.map_err(|_| LoginError::protocol("cannot read the TLS files"))??;
    let stream = TlsConnector::from(Arc::new(config)).connect(name, socket).await?;
    let server_certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first).cloned();
    Ok(TlsSession { socket: Box::new(stream), server_certificate })
}

fn client_config(endpoint: &DatabaseEndpoint, host: String) -> Result<ClientConfig, LoginError> {
    let trust = match endpoint.encryption {
        TlsMode::Off | TlsMode::Preferred | TlsMode::Required => None,
        TlsMode::Authority | TlsMode::Name => {
            let named = endpoint.authorities().map_err(LoginError::File)?;
            let authorities = named.unwrap_or_else(|| rustls_native_certs::load_native_certs().certs);
            Some(TrustPolicy {
                authorities,
                host: (endpoint.encryption == TlsMode::Name).then_some(host),
                pins_any_certificate: false,
            })
        }
    };

    let options = &endpoint.options.tls;
    let versions: Vec<&'static SupportedProtocolVersion> = match options.only_version {
        None => rustls::DEFAULT_VERSIONS.to_vec(),
        Some(TlsVersion::V1_2) => vec![&rustls::version::TLS12],
        Some(TlsVersion::V1_3) => vec![&rustls::version::TLS13],
    };

    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&versions)
        .map_err(LoginError::Handshake)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ServerVerifier::new(trust)));
    let mut config = match endpoint.client_certificate().map_err(LoginError::File)? {
        Some(certificate) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certificate))),
        None => builder.with_no_client_auth(),
    };

    config.enable_sni = !options.omits_server_name;
    if options.is_direct {
        config.alpn_protocols = vec![b"postgresql".to_vec()];
    }
    Ok(config)
}
