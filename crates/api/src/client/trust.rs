//! The client's TLS configuration. A launcher trusts servers whose certificate is signed by the cluster's server CA. A
//! client without that CA accepts any certificate, and relies on the server proving that it has the token.

use std::io;
use std::sync::Arc;

use quorate_base::clock;
use quorate_base::datadir::DataDir;
use quorate_pki::tls::{AcceptAnyServerCert, TlsIdentity, forward_signature_checks, invalid, provider};
use quorate_pki::{CaBundle, CaFile, LAUNCHER_LEAF, PkiError, SERVER_CA, TrustScope, leaf};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::{CertificateError, ClientConfig, OtherError, RootCertStore, version};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

/// The name in the temporary certificate of a server that has no CA yet.
pub const TEMPORARY_CERTIFICATE_NAME: &str = "quorate";

/// The server presented a temporary certificate because it has no CA yet. An impostor gains nothing by doing this,
/// because the client only waits and sends it nothing.
#[derive(Debug, thiserror::Error)]
#[error("the server does not have a cluster certificate yet")]
struct NoAuthorityYet;

/// Returns whether this is the temporary certificate of a server that has no CA yet.
pub(super) fn is_temporary(certificate: &CertificateDer<'_>) -> bool {
    let named = ServerName::try_from(TEMPORARY_CERTIFICATE_NAME)
        .ok()
        .zip(rustls::server::ParsedCertificate::try_from(certificate).ok());
    named.is_some_and(|(name, parsed)| rustls::client::verify_server_name(&parsed, &name).is_ok())
}

/// Returns whether a handshake failed only because the certificate is for a different name.
pub(super) fn is_name_mismatch(error: &io::Error) -> bool {
    let reason = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let is_it = |why: &CertificateError| {
        matches!(why, CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. })
    };
    matches!(reason, Some(rustls::Error::InvalidCertificate(why)) if is_it(why))
}

/// Returns whether a handshake failed because the server has no CA yet.
pub(super) fn has_no_authority_yet(error: &rustls::Error) -> bool {
    matches!(error, rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(why))) if why.is::<NoAuthorityYet>())
}

/// Accepts certificates that are signed by the server CA, and distinguishes a server without a CA from a server of
/// another cluster.
#[derive(Debug)]
struct ClusterCertVerifier(Arc<WebPkiServerVerifier>);

impl ServerCertVerifier for ClusterCertVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.0.verify_server_cert(certificate, intermediates, name, ocsp, now).map_err(|error| {
            if is_temporary(certificate) {
                CertificateError::Other(OtherError(Arc::new(NoAuthorityYet))).into()
            } else {
                error
            }
        })
    }

    forward_signature_checks!(0);
}

/// The TLS configuration for connections to a remote listener.
#[derive(Clone, Debug)]
pub struct ClientTls(pub(super) Arc<ClientConfig>);

impl ClientTls {
    /// Returns a configuration that presents this server's launcher certificate, and only trusts servers of the same
    /// cluster.
    pub fn launcher(data: &DataDir) -> Result<Self, PkiError> {
        let identity = TlsIdentity::load(data, LAUNCHER_LEAF)?;
        Self::mutual(identity, CaFile::load(data, SERVER_CA)?.roots(SERVER_CA, TrustScope::Cluster)?)
    }

    /// Like [`Self::launcher`], for the cluster that has these CAs. It neither reads nor writes any file in `data`.
    pub fn temporary_launcher(cas: &CaBundle, data: &DataDir) -> Result<Self, PkiError> {
        let roots = cas.server.file().roots(SERVER_CA, TrustScope::Cluster)?;
        Self::mutual(leaf::temporary_launcher(cas, data, clock::now())?, roots)
    }

    fn mutual(TlsIdentity { chain, key }: TlsIdentity, roots: RootCertStore) -> Result<Self, PkiError> {
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build();
        let verifier = ClusterCertVerifier(verifier.map_err(|error| invalid(SERVER_CA, error))?);
        let config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&version::TLS13])
            .map_err(|error| invalid(LAUNCHER_LEAF, error))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_auth_cert(chain, key)
            .map_err(|error| invalid(LAUNCHER_LEAF, error))?;
        Ok(Self(Arc::new(config)))
    }

    /// Returns a configuration that accepts any certificate. The caller must authenticate the server with the token
    /// proof.
    pub fn unverified() -> Result<Self, PkiError> {
        let provider = provider();
        let verifier = Arc::new(AcceptAnyServerCert(provider.clone()));
        let config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&version::TLS13])
            .map_err(|error| invalid("client", error))?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_no_client_auth();
        Ok(Self(Arc::new(config)))
    }
}

/// Checks that `certificate` is signed by one of `roots` and is currently valid. It does not check the name.
pub(super) fn check_chain(
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &RootCertStore,
) -> Result<(), rustls::Error> {
    let parsed = rustls::server::ParsedCertificate::try_from(certificate)?;
    let now = clock::now().duration_since(std::time::SystemTime::UNIX_EPOCH).unwrap_or_default();
    rustls::client::verify_server_cert_signed_by_trust_anchor(
        &parsed,
        roots,
        intermediates,
        UnixTime::since_unix_epoch(now),
        provider().signature_verification_algorithms.all,
    )
}

/// If `error` is about a certificate's validity period, describes it using both the certificate's time and the local
/// time.
pub(super) fn time_problem(error: &rustls::Error) -> Option<String> {
    let rustls::Error::InvalidCertificate(error) = error else { return None };
    let shown = |at: &UnixTime| {
        clock::rfc3339(std::time::SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(at.as_secs()))
    };
    match error {
        CertificateError::ExpiredContext { time, not_after } => {
            Some(format!("it expired at {}, and the local clock shows {}", shown(not_after), shown(time)))
        }
        CertificateError::NotValidYetContext { time, not_before } => {
            Some(format!("it becomes valid at {}, and the local clock shows {}", shown(not_before), shown(time)))
        }
        CertificateError::Expired => Some("it has expired, according to the local clock".into()),
        CertificateError::NotValidYet => Some("it is not valid yet, according to the local clock".into()),
        _ => None,
    }
}
