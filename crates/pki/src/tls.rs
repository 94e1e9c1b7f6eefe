//! Building blocks for quorate's TLS connections: the crypto provider, PEM parsing, identities, trust roots, and a
//! verifier for connections that are authenticated in another way.

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;
use std::{fs, io};

pub use quorate_base::crypto::provider;
use quorate_base::datadir::DataDir;
use quorate_base::host::files::read_small;
use quorate_base::secret::Secret;
use rcgen::KeyPair;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::{DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::error::PkiError;

/// Implements the signature checks of a rustls verifier by forwarding them to the verifier in the field `$inner`.
#[doc(hidden)]
#[macro_export]
macro_rules! forward_signature_checks {
    ($inner:tt) => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &rustls_pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            self.$inner.verify_tls12_signature(message, certificate, signature)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &rustls_pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            self.$inner.verify_tls13_signature(message, certificate, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            self.$inner.supported_verify_schemes()
        }
    };
}
pub use forward_signature_checks;

/// Returns the error for a CA or leaf certificate, called `name`, that cannot be used for TLS.
pub fn invalid(name: &str, why: impl std::fmt::Display) -> PkiError {
    PkiError::Tls { name: name.to_owned(), why: why.to_string() }
}

/// A certificate chain and its private key, which one side of a TLS connection presents to the other.
#[derive(Debug)]
pub struct TlsIdentity {
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
}

impl TlsIdentity {
    /// Loads the leaf certificate called `name`, and its key, from a data directory.
    pub fn load(data: &DataDir, name: &str) -> Result<Self, PkiError> {
        let files = data.certificate(name);
        Self::read(name, &files.certificate, &files.key)
    }

    /// Reads a certificate chain and key from the given PEM files. `name` is only used in error messages.
    pub fn read(name: &str, certificate: &Path, key: &Path) -> Result<Self, PkiError> {
        let chain = parse_certificates(name, &read(certificate)?)?;
        let key = PrivateKeyDer::from_pem_slice(&read(key)?).map_err(|error| invalid(name, error))?;
        Ok(Self { chain, key })
    }
}

/// Parses PEM-encoded CAs as trust roots. `name` is only used in error messages.
pub fn roots(name: &str, pem: &[u8]) -> Result<RootCertStore, PkiError> {
    let mut roots = RootCertStore::empty();
    for certificate in parse_certificates(name, pem)? {
        roots.add(certificate).map_err(|error| invalid(name, error))?;
    }
    Ok(roots)
}

/// Parses all certificates in `pem`, and fails if any of them is malformed.
pub(super) fn parse_certificates(name: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, PkiError> {
    CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().map_err(|error| invalid(name, error))
}

/// Reads a small file, such as a certificate or a key.
pub fn read(path: &Path) -> Result<Vec<u8>, PkiError> {
    read_small(path).map_err(|source| PkiError::Read { path: path.to_path_buf(), source })
}

/// A verifier that accepts any server certificate. It still checks the handshake signature, so the server must have the
/// matching key.
#[derive(Debug)]
pub struct AcceptAnyServerCert(pub Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyServerCert {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

/// Reads a text file, or returns `None` if it does not exist.
pub(super) fn read_if_exists(path: &Path) -> Result<Option<String>, PkiError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(PkiError::Read { path: path.to_path_buf(), source }),
    }
}

/// Removes what editors add to a PEM file: a byte order mark, carriage returns and stray spaces.
fn tidy(pem: &str) -> String {
    pem.replace('\u{feff}', "").lines().flat_map(|line| [line.trim(), "\n"]).collect()
}

/// Returns the first private key in `pem`, without any other blocks, such as OpenSSL's `EC PARAMETERS`.
pub(super) fn private_key_in(pem: &str) -> Option<Secret> {
    let pem = tidy(pem);
    let mut blocks = x509_parser::pem::Pem::iter_from_buffer(pem.as_bytes()).flatten();
    let key = blocks.find(|block| block.label.ends_with("PRIVATE KEY"))?;

    let lines = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    Some(Secret::new(pem::encode_config(&pem::Pem::new(key.label, key.contents), lines)))
}

/// Generates an ECDSA key on the curve P-256, which every TLS client supports. rcgen's default is P-384.
pub(super) fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Parses the first private key in `pem`.
pub(super) fn key_pair_in(pem: &str) -> Result<KeyPair, rcgen::Error> {
    KeyPair::from_pem(private_key_in(pem).ok_or(rcgen::Error::CouldNotParseKeyPair)?.reveal())
}

/// Returns the certificates in `pem`, DER-encoded and in order. Malformed blocks are skipped.
pub(super) fn der_certificates(pem: &str) -> Vec<Vec<u8>> {
    x509_parser::pem::Pem::iter_from_buffer(tidy(pem).as_bytes())
        .flatten()
        .filter(|block| block.label == "CERTIFICATE")
        .map(|block| block.contents)
        .collect()
}

/// Converts a DER-encoded certificate to PEM.
pub(super) fn pem_text(der: &[u8]) -> String {
    let lines = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new("CERTIFICATE", der), lines)
}

/// The period during which a certificate is valid.
#[derive(Clone, Copy, Debug)]
pub(super) struct ValidityPeriod {
    pub(super) not_before: SystemTime,
    pub(super) not_after: SystemTime,
}

/// Returns the validity period of the first certificate in `pem`, or `None` if it cannot be parsed.
pub(super) fn validity(pem: &str) -> Option<ValidityPeriod> {
    validity_of(der_certificates(pem).first()?)
}

pub(super) fn validity_of(der: &[u8]) -> Option<ValidityPeriod> {
    let (_, parsed) = X509Certificate::from_der(der).ok()?;
    let validity = parsed.validity();
    Some(ValidityPeriod {
        not_before: to_system_time(validity.not_before),
        not_after: to_system_time(validity.not_after),
    })
}

/// Converts an X.509 timestamp to a `SystemTime`.
pub(super) fn to_system_time(at: x509_parser::time::ASN1Time) -> SystemTime {
    SystemTime::from(at.to_datetime())
}
