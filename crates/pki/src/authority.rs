//! Creates, loads and stores the cluster's certificate authorities (CAs).
//!
//! A CA is created once, by the first server of a cluster, and is loaded from disk after that. quorate never generates
//! a replacement on its own, but a joining server adopts the cluster's CAs if they were rotated.

use std::path::Path;
use std::time::{Duration, SystemTime};

use aws_lc_rs::hkdf;
use quorate_base::datadir::{CertificatePaths, DataDir};
use quorate_base::secret::Secret;
use quorate_base::{clock, durable, random};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, KeyUsagePurpose};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::ca_file::{CaFile, TrustScope};
use crate::error::PkiError;
use crate::kdf::KEY_BYTES;
use crate::signer::CaSigner;
use crate::tls::{der_certificates, generate_key, key_pair_in, read_if_exists, to_system_time};
use crate::x509::{self, GENERATED_NAME_PREFIX};

/// The base file name of the CA that signs server and client certificates.
pub const SERVER_CA: &str = "server-ca";
/// The base file name of the client certificate that all servers share.
pub(super) const CLIENT_LEAF: &str = "client";
/// The base file name of the CA that signs the certificates that members use with each other.
pub const PEER_CA: &str = "peer-ca";
/// How long a new CA is valid.
const CA_LIFETIME: Duration = Duration::from_secs(3650 * 86_400);
/// Certificates are backdated by this much, so that peers whose clocks are behind accept them.
pub(super) const CLOCK_SKEW_TOLERANCE: Duration = Duration::from_secs(300);

const KEY_MISMATCH: &str = "the key does not match the certificate";

/// Where a CA comes from, if the data directory does not already have the right CA.
#[derive(Clone, Copy, Debug)]
pub enum CaSource<'a> {
    /// Create the CA, because this is the first server of a cluster.
    Create,
    /// Fail, because this server should already have the CA.
    MustExist,
    /// Use the CAs received from the cluster that this server is joining. They replace a CA on disk that shares a
    /// key with them. An unrelated CA on disk is an error.
    Received(&'a CaBundle),
}

/// The certificates and private key of one CA, as PEM text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CaKeyPair {
    /// One or more PEM-encoded certificates.
    pub certificate: String,
    /// The PEM-encoded private key of one of the certificates.
    pub key: Secret,
}

impl CaKeyPair {
    /// Generates a new CA.
    ///
    /// If `signed_by` may sign other CAs, it also cross-signs the new CA, so that clients that only trust the current
    /// CA accept the new one.
    pub(super) fn generate(
        name: &str,
        signed_by: Option<&CertificateAuthority>,
        now: SystemTime,
    ) -> Result<Self, PkiError> {
        let failed = |source| PkiError::Issue { name: name.to_owned(), source };
        let key = generate_key().map_err(failed)?;
        // The random suffix keeps the name unique, even if two CAs are created in the same second.
        let unique = random::random_bytes::<4>().map(hex::encode).map_err(PkiError::Random)?;
        let name = format!("{GENERATED_NAME_PREFIX}{name}@{}-{unique}", clock::unix_seconds(now));
        let mut params = root_ca_parameters(name, now);
        let mut certificate = params.self_signed(&key).map_err(failed)?.pem();

        if let Some(present) = signed_by.filter(|present| present.may_sign_authorities()) {
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            params.not_after = present.leaf_expiry(now, CA_LIFETIME).into();
            params.use_authority_key_identifier_extension = true;
            certificate += &present.signer().issue(&params, &key).map_err(failed)?;
        }
        Ok(Self { certificate, key: Secret::new(key.serialize_pem()) })
    }

    /// Returns the certificates, each with the scope in which it is trusted.
    #[must_use]
    pub fn file(&self) -> CaFile {
        CaFile::parse(&self.certificate, self.key.reveal())
    }

    /// Returns a self-signed certificate with this CA's name and key, and a full validity period that starts at `now`.
    /// Certificates that the CA has issued stay valid. `files` is only used in error messages.
    pub(super) fn renewed_certificate(&self, files: &CertificatePaths, now: SystemTime) -> Result<String, PkiError> {
        let invalid = |why: &str| PkiError::CaInvalid { path: files.certificate.clone(), why: why.to_owned() };
        let key = key_pair_in(self.key.reveal()).map_err(|error| invalid(&format!("the key is invalid: {error}")))?;
        let file = self.file();
        let signing = file.signing().and_then(x509::parse).ok_or_else(|| invalid(KEY_MISMATCH))?;

        let renewed = CaSigner::new(&signing, key).issue_own_root(root_ca_parameters(String::new(), now));
        renewed.map_err(|source| PkiError::Issue { name: files.certificate.display().to_string(), source })
    }

    /// Returns true if this CA contains a certificate for any of the keys in `pem`.
    fn shares_key_with(&self, pem: &str) -> bool {
        let ours = der_certificates(&self.certificate);
        der_certificates(pem).iter().any(|theirs| ours.iter().any(|der| x509::have_same_key(der, theirs)))
    }
}

/// Returns the certificate parameters of a root CA. The path length of 1 allows it to cross-sign its successor.
fn root_ca_parameters(common_name: String, now: SystemTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.not_before = (now - CLOCK_SKEW_TOLERANCE).into();
    params.not_after = (now + CA_LIFETIME).into();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}

/// The client certificate and key that all servers of a cluster share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedClientCert {
    /// The PEM-encoded certificate.
    pub certificate: String,
    /// The PEM-encoded private key.
    pub key: Secret,
}

/// Both CAs of a cluster, and the client certificate that its servers share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CaBundle {
    pub server: CaKeyPair,
    pub peer: CaKeyPair,
    /// The shared client certificate, which gives clients the same identity on every server. It is `None` in a bundle
    /// from an older version of quorate.
    pub client: Option<SharedClientCert>,
}

impl CaBundle {
    /// Returns the CA with the given base file name, either [`SERVER_CA`] or [`PEER_CA`].
    pub(super) fn get(&self, name: &str) -> &CaKeyPair {
        if name == PEER_CA { &self.peer } else { &self.server }
    }

    /// Returns the time at which the server CA became valid, which shows when it was created.
    ///
    /// `data` is only used to name the files in error messages.
    ///
    /// # Errors
    /// Fails if either CA is unusable at `now`.
    pub fn made(&self, data: &DataDir, now: SystemTime) -> Result<SystemTime, PkiError> {
        let parse = |name: &str| {
            let ca = self.get(name);
            CertificateAuthority::parse(&data.certificate(name), &ca.certificate, ca.key.reveal(), now)
        };
        parse(PEER_CA)?;
        let signing = parse(SERVER_CA)?.signing;
        let unreadable =
            || PkiError::CaInvalid { path: data.certificate(SERVER_CA).certificate, why: "it cannot be parsed".into() };
        let (_, parsed) = X509Certificate::from_der(&signing).map_err(|_| unreadable())?;
        Ok(to_system_time(parsed.validity().not_before))
    }

    /// Reads both CAs and the shared client certificate from the data directory.
    pub fn load(data: &DataDir) -> Result<Self, PkiError> {
        let read = |name| {
            let files = data.certificate(name);
            let read = |path: &Path| {
                std::fs::read_to_string(path).map_err(|source| PkiError::Read { path: path.to_path_buf(), source })
            };
            Ok::<_, PkiError>(CaKeyPair { certificate: read(&files.certificate)?, key: Secret::new(read(&files.key)?) })
        };
        Ok(Self { server: read(SERVER_CA)?, peer: read(PEER_CA)?, client: Self::load_client(data)? })
    }
}

impl CaBundle {
    /// Derives a secret key for one purpose from the private key of the server CA, with HKDF-SHA256 (RFC 5869).
    pub(crate) fn derive_key(&self, purpose: &[u8]) -> Result<[u8; KEY_BYTES], PkiError> {
        let mut key = [0; KEY_BYTES];
        hkdf::Salt::new(hkdf::HKDF_SHA256, purpose)
            .extract(self.server.key.reveal().trim().as_bytes())
            .expand(&[purpose], hkdf::HKDF_SHA256)
            .and_then(|expanded| expanded.fill(&mut key))
            .map_err(|_| PkiError::Cryptography)?;
        Ok(key)
    }

    fn load_client(data: &DataDir) -> Result<Option<SharedClientCert>, PkiError> {
        let files = data.certificate(CLIENT_LEAF);
        let certificate = read_if_exists(&files.certificate)?;
        let key = read_if_exists(&files.key)?;
        Ok(certificate.zip(key).map(|(certificate, key)| SharedClientCert { certificate, key: Secret::new(key) }))
    }

    /// Writes the shared client certificate and its key.
    ///
    /// Does nothing if the bundle has no client certificate, or if its key cannot be parsed. Also does nothing if this
    /// server already has the same key, because the certificate on disk may be newer.
    pub(super) fn store_client(&self, data: &DataDir) -> Result<(), PkiError> {
        let Some(client) = &self.client else { return Ok(()) };
        let files = data.certificate(CLIENT_LEAF);
        let has_it = Self::load_client(data)?.is_some_and(|ours| ours.key == client.key);
        if has_it || KeyPair::from_pem(client.key.reveal()).is_err() {
            return Ok(());
        }
        durable::write_file(&files.key, client.key.reveal().as_bytes(), files.key_access)?;
        Ok(durable::write_file(&files.certificate, client.certificate.as_bytes(), files.certificate_access)?)
    }
}

/// A loaded CA that can sign certificates, together with any other CAs that are trusted during a rotation.
pub struct CertificateAuthority {
    signer: CaSigner,
    /// The DER-encoded certificate that matches the private key.
    signing: Vec<u8>,
    file: CaFile,
    not_after: SystemTime,
}

impl CertificateAuthority {
    /// Loads the CA from `files`. If the CA is missing, `source` determines where it comes from.
    ///
    /// With [`CaSource::Received`], this also overwrites a CA on disk that differs from the received CA but shares a
    /// key with it, as happens after a rotation.
    pub fn load(name: &str, files: &CertificatePaths, source: CaSource<'_>, now: SystemTime) -> Result<Self, PkiError> {
        let certificate = read_if_exists(&files.certificate)?;
        let key = read_if_exists(&files.key)?;

        match (certificate, key, source) {
            (Some(certificate), _, CaSource::Received(received))
                if !received.get(name).shares_key_with(&certificate) =>
            {
                Err(PkiError::CaForeign(files.certificate.clone()))
            }
            // The CAs may have been rotated since this server was last in the cluster.
            (Some(certificate), key, CaSource::Received(received))
                if CaFile::parse(&certificate, key.as_deref().unwrap_or_default()) != received.get(name).file() =>
            {
                Self::store(files, received.get(name), now)
            }
            (Some(certificate), Some(key), _) => {
                let authority = Self::parse(files, &certificate, &key, now)?;
                Ok(Self { file: authority.file.with_unrecorded_rotation(files)?, ..authority })
            }
            // Either there is no CA yet, or an interrupted first start left only one of the two files.
            (_, _, CaSource::Received(received)) => Self::store(files, received.get(name), now),
            (Some(_), None, _) => {
                Err(PkiError::CaKeyMissing { certificate: files.certificate.clone(), key: files.key.clone() })
            }
            (None, _, CaSource::MustExist) => Err(PkiError::CaMissing(files.certificate.clone())),
            // A key without a certificate is left over from an interrupted first start. It has not signed anything yet.
            (None, _, CaSource::Create) => Self::generate_and_store(name, files, now),
        }
    }

    /// Checks that `received` is a usable CA, and then writes it to `files`.
    pub(super) fn store(files: &CertificatePaths, received: &CaKeyPair, now: SystemTime) -> Result<Self, PkiError> {
        let authority = Self::parse(files, &received.certificate, received.key.reveal(), now)?;
        durable::write_file(&files.key, received.key.reveal().as_bytes(), files.key_access)?;
        durable::write_file(&files.certificate, received.certificate.as_bytes(), files.certificate_access)?;
        Ok(authority)
    }

    fn generate_and_store(name: &str, files: &CertificatePaths, now: SystemTime) -> Result<Self, PkiError> {
        Self::store(files, &CaKeyPair::generate(name, None, now)?, now)
    }

    /// Parses a PEM-encoded CA and checks that it is valid at `now`. `files` is only used in error messages.
    pub(super) fn parse(
        files: &CertificatePaths,
        certificate: &str,
        key: &str,
        now: SystemTime,
    ) -> Result<Self, PkiError> {
        let unusable = |why: &str| PkiError::CaInvalid { path: files.certificate.clone(), why: why.to_owned() };
        let file = CaFile::parse(certificate, key);
        let key = key_pair_in(key).map_err(|error| unusable(&format!("the key is invalid: {error}")))?;

        if file.all().is_empty() {
            return Err(unusable("no PEM certificate found"));
        }
        for der in file.all() {
            let (_, parsed) = X509Certificate::from_der(der).map_err(|error| unusable(&error.to_string()))?;
            if !parsed.is_ca() {
                return Err(unusable("the file contains a certificate that is not a CA"));
            }
        }

        let signing = file.signing().ok_or_else(|| unusable(KEY_MISMATCH))?.to_vec();
        let (_, parsed) = X509Certificate::from_der(&signing).map_err(|error| unusable(&error.to_string()))?;
        let not_before = to_system_time(parsed.validity().not_before);
        let not_after = to_system_time(parsed.validity().not_after);
        if not_after <= now {
            return Err(PkiError::CaExpired { path: files.certificate.clone(), expired: clock::rfc3339(not_after) });
        }
        if now < not_before {
            let path = files.certificate.clone();
            return Err(PkiError::CaNotYetValid { path, from: clock::rfc3339(not_before), now: clock::rfc3339(now) });
        }

        let signer = CaSigner::new(&parsed, key);
        Ok(Self { signer, signing, file, not_after })
    }

    /// Returns the SHA-256 hash of the signing certificate.
    pub(super) fn fingerprint(&self) -> [u8; 32] {
        crate::fingerprint(&self.signing)
    }

    /// Returns the cross-signed and intermediate certificates. They are appended to each leaf, for clients that only
    /// trust a CA higher up the chain.
    pub(super) fn chain(&self) -> impl Iterator<Item = &[u8]> {
        self.file.all_chains().into_iter().filter(|der| !x509::is_root(der))
    }

    /// Returns the earliest expiry among the CAs of an unfinished rotation that are not used for signing.
    pub(super) fn old_ca_expiry(&self) -> Option<SystemTime> {
        self.file.other_cas().into_iter().filter_map(x509::not_after).min()
    }

    /// Returns true if the path length constraints of this CA and its issuers allow it to sign another CA.
    fn may_sign_authorities(&self) -> bool {
        (1..).zip(self.file.signing_chain()).all(|(cas_below, der)| x509::allows_cas_below(der, cas_below))
    }

    /// Returns true if the signing CA or one of its issuers has issued `der`. Other trusted CAs do not count, because
    /// clients may not have them yet.
    pub(super) fn is_issuer_of(&self, der: &[u8]) -> bool {
        x509::parse(der).is_some_and(|below| self.file.signing_chain().iter().any(|ca| x509::has_issued(ca, &below)))
    }

    /// Checks whether a leaf's `chain` has this CA's certificate, if clients need it. An intermediate CA may get a new
    /// certificate for the same key, and the old certificate stays in use until the rotation is finished.
    pub(super) fn is_in(&self, chain: &[Vec<u8>]) -> bool {
        x509::is_root(&self.signing) || chain.contains(&self.signing) || !self.file.other_cas().is_empty()
    }

    pub(super) fn is_imported(&self) -> bool {
        x509::generated_name(&self.signing).is_none()
    }

    pub(super) fn signer(&self) -> &CaSigner {
        &self.signer
    }

    pub(super) fn file(&self) -> &CaFile {
        &self.file
    }

    /// Returns the time at which the signing certificate expires.
    #[must_use]
    pub fn not_after(&self) -> SystemTime {
        self.not_after
    }

    /// Returns the expiry of a leaf that is issued at `now` for `lifetime`. A leaf never outlives its CA.
    pub(super) fn leaf_expiry(&self, now: SystemTime, lifetime: Duration) -> SystemTime {
        (now + lifetime).min(self.not_after)
    }

    /// Returns true if a CA that etcd trusts has issued `leaf`.
    pub(super) fn trusts_issuer_of(&self, leaf: &X509Certificate<'_>) -> bool {
        self.file.anchors(TrustScope::Etcd).iter().any(|ca| x509::has_issued(ca, leaf))
    }

    /// Returns true if this CA issued `leaf`.
    pub(super) fn issued(&self, leaf: &X509Certificate<'_>) -> bool {
        x509::has_issued(&self.signing, leaf)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data() -> (tempfile::TempDir, CertificatePaths) {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::new(dir.path());
        durable::create_dir_all(&data.tls(), 0o700).unwrap();
        let files = data.certificate("server-ca");
        (dir, files)
    }

    fn load(files: &CertificatePaths, source: CaSource<'_>) -> Result<CertificateAuthority, PkiError> {
        CertificateAuthority::load("server-ca", files, source, clock::now())
    }

    fn received(files: &CertificatePaths) -> CaBundle {
        let read = |path| std::fs::read_to_string(path).unwrap();
        let ca = CaKeyPair { certificate: read(&files.certificate), key: Secret::new(read(&files.key)) };
        CaBundle { server: ca.clone(), peer: ca, client: None }
    }

    #[test]
    fn only_the_first_server_of_a_cluster_makes_a_ca() {
        let (_dir, files) = data();
        assert!(matches!(load(&files, CaSource::MustExist), Err(PkiError::CaMissing(_))));
        assert!(!files.key.exists());
        let made = load(&files, CaSource::Create).unwrap();
        assert_eq!(load(&files, CaSource::MustExist).unwrap().file.all(), made.file.all());

        let (_other, joining) = data();
        let theirs = received(&files);
        assert_eq!(load(&joining, CaSource::Received(&theirs)).unwrap().file.all(), made.file.all());
        assert_eq!(load(&joining, CaSource::Received(&theirs)).unwrap().file.all(), made.file.all(), "it is the same");
        let (_third, another) = data();
        load(&another, CaSource::Create).unwrap();
        assert!(matches!(load(&another, CaSource::Received(&theirs)), Err(PkiError::CaForeign(_))));
        let broken = CaKeyPair { key: Secret::new("no key".into()), ..theirs.server.clone() };
        let broken = CaBundle { server: broken, ..theirs };
        let (_fourth, empty) = data();
        assert!(matches!(load(&empty, CaSource::Received(&broken)), Err(PkiError::CaInvalid { .. })));
        assert!(!empty.key.exists(), "nothing is written that is no CA");
    }

    #[test]
    fn of_a_bundle_all_are_trusted_and_the_one_with_the_key_signs() {
        let (_dir, files) = data();
        let (_other, next) = data();
        let (old, new) = (load(&files, CaSource::Create).unwrap(), load(&next, CaSource::Create).unwrap());
        let (old_pem, new_pem) = (received(&files).server.certificate, received(&next).server.certificate);
        // The new CA is first trusted everywhere, and only then used for signing.
        durable::write_file(&files.certificate, format!("{new_pem}{old_pem}").as_bytes(), 0o600).unwrap();
        let both = load(&files, CaSource::MustExist).unwrap();
        assert_eq!(both.file.all(), [new.file.all(), old.file.all()].concat());
        assert_eq!(both.signing, old.signing);
        durable::write_file(&files.key, received(&next).server.key.reveal().as_bytes(), 0o600).unwrap();
        assert_eq!(load(&files, CaSource::MustExist).unwrap().signing, new.signing);
        durable::write_file(&files.certificate, old_pem.as_bytes(), 0o600).unwrap();
        assert!(
            matches!(load(&files, CaSource::MustExist), Err(PkiError::CaInvalid { .. })),
            "the key is of no CA in it"
        );
    }
}
