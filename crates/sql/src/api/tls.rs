//! Configures TLS from the same files as etcd.
//!
//! As in etcd, the certificate is reloaded when its files change, and the certificate revocation list is read at each
//! handshake (`client/pkg/transport/listener_tls.go`).

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_base::host::files::read_small;
use quorate_pki::tls::{TlsIdentity, forward_signature_checks, invalid, provider, read, roots};
use quorate_pki::{CaFile, PkiError, SERVER_CA, TrustScope};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, ClientConfig, DistinguishedName, RootCertStore, ServerConfig, SupportedProtocolVersion,
};
use rustls_pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};

/// The TLS settings from etcd's flags.
#[derive(Clone, Debug, Default)]
pub struct TlsFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// The file with the CAs that client certificates are verified against.
    pub authority: Option<PathBuf>,
    /// Whether clients must present a certificate (`client-cert-auth`).
    pub is_certificate_required: bool,
    /// The certificate revocation list (`client-crl-file`).
    pub revoked: Option<PathBuf>,
    pub versions: Vec<&'static SupportedProtocolVersion>,
}

impl TlsFiles {
    /// Builds the TLS configuration for the server's listeners. Fails if a file cannot be used.
    pub fn server_config(&self) -> Result<ServerConfig, PkiError> {
        let own = ReloadingCertificate::load(&self.certificate, &self.key)?;
        let name = |path: &Path| path.display().to_string();
        let builder = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&self.versions)
            .map_err(|error| invalid("the TLS versions", error))?;
        let builder = match &self.authority {
            None => builder.with_no_client_auth(),
            Some(authority) => {
                let roots = Arc::new(roots(&name(authority), &read(authority)?)?);
                let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider());
                let verifier = if self.is_certificate_required { verifier } else { verifier.allow_unauthenticated() };
                let inner = verifier.build().map_err(|error| invalid(&name(authority), error))?;
                builder.with_client_cert_verifier(Arc::new(RevocationVerifier { inner, revoked: self.revoked.clone() }))
            }
        };
        let mut config = builder.with_cert_resolver(Arc::new(own));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(config)
    }

    /// Returns the verifier that tells the cluster's servers from clients whose certificates have the same subject.
    pub fn cluster_verifier(&self) -> Result<Arc<dyn ClientCertVerifier>, PkiError> {
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(self.cluster_roots()?), provider());
        verifier.build().map_err(|error| invalid(SERVER_CA, error))
    }

    fn cluster_roots(&self) -> Result<RootCertStore, PkiError> {
        let path = self.authority.as_deref().unwrap_or(&self.certificate);
        let file = CaFile::parse(&String::from_utf8_lossy(&read(path)?), "");
        file.roots(&path.display().to_string(), TrustScope::Cluster)
    }

    /// Builds the TLS configuration for connections to the other servers, whose certificates come from the same CA.
    /// Fails if a file cannot be used.
    pub fn client_config(&self) -> Result<ClientConfig, PkiError> {
        let name = |path: &Path| path.display().to_string();
        let roots = self.cluster_roots()?;
        let TlsIdentity { chain, key } = TlsIdentity::read(&name(&self.certificate), &self.certificate, &self.key)?;
        let builder = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&self.versions)
            .map_err(|error| invalid("the TLS versions", error))?;
        let config = builder.with_root_certificates(roots).with_client_auth_cert(chain, key);
        config.map_err(|error| invalid(&name(&self.certificate), error))
    }
}

/// The inode, modification time and size of the certificate file and the key file, to detect changes.
type FileVersions = [(u64, i64, i64, u64); 2];

/// The server's certificate and key, which are reloaded when their files change.
#[derive(Debug)]
struct ReloadingCertificate {
    paths: [PathBuf; 2],
    present: Mutex<(FileVersions, Arc<CertifiedKey>)>,
}

impl ReloadingCertificate {
    fn load(certificate: &Path, key: &Path) -> Result<Self, PkiError> {
        let paths = [certificate.to_path_buf(), key.to_path_buf()];
        let read = |source| PkiError::Read { path: certificate.to_path_buf(), source };
        let stamp = file_versions(&paths).map_err(read)?;
        let pair = Arc::new(load_key_pair(&paths)?);
        Ok(Self { paths, present: Mutex::new((stamp, pair)) })
    }
}

fn file_versions(paths: &[PathBuf; 2]) -> io::Result<FileVersions> {
    let one = |path: &Path| {
        std::fs::metadata(path).map(|found| (found.ino(), found.mtime(), found.mtime_nsec(), found.len()))
    };
    Ok([one(&paths[0])?, one(&paths[1])?])
}

fn load_key_pair([certificate, key]: &[PathBuf; 2]) -> Result<CertifiedKey, PkiError> {
    let name = certificate.display().to_string();
    let TlsIdentity { chain, key } = TlsIdentity::read(&name, certificate, key)?;
    // This also checks that the key matches the certificate.
    CertifiedKey::from_der(chain, key, &provider()).map_err(|error| invalid(&name, error))
}

impl ResolvesServerCert for ReloadingCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut present = self.present.lock();
        if let Ok(now) = file_versions(&self.paths)
            && now != present.0
            // While the files are being replaced, they may not match, so keep serving the last valid pair.
            && let Ok(pair) = load_key_pair(&self.paths)
        {
            *present = (now, Arc::new(pair));
        }
        Some(present.1.clone())
    }
}

/// Verifies client certificates with `inner`, and then checks the revocation list.
#[derive(Debug)]
struct RevocationVerifier {
    inner: Arc<dyn ClientCertVerifier>,
    revoked: Option<PathBuf>,
}

/// Checks whether the certificate is on the revocation list.
///
/// # Errors
/// If the list cannot be read. All client certificates are then rejected.
fn is_revoked(list: &Path, certificate: &[u8]) -> io::Result<bool> {
    let text = read_small(list)?;
    let block = x509_parser::pem::Pem::iter_from_buffer(&text).flatten().next();
    let der = block.map_or(text, |block| block.contents);
    let (_, list) = CertificateRevocationList::from_der(&der).map_err(io::Error::other)?;
    let (_, certificate) = X509Certificate::from_der(certificate).map_err(io::Error::other)?;
    Ok(list.iter_revoked_certificates().any(|revoked| revoked.raw_serial() == certificate.raw_serial()))
}

impl ClientCertVerifier for RevocationVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self.inner.verify_client_cert(certificate, intermediates, now)?;
        match self.revoked.as_deref().map(|list| is_revoked(list, certificate)) {
            None | Some(Ok(false)) => Ok(verified),
            Some(Ok(true)) => Err(CertificateError::Revoked.into()),
            Some(Err(_)) => Err(CertificateError::UnknownRevocationStatus.into()),
        }
    }

    forward_signature_checks!(inner);
}
