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
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls_pki_types::CertificateDer;
use x509_parser::prelude::{FromDer as _, ParsedExtension, X509Certificate};

use crate::error::PkiError;
use crate::kdf::KEY_BYTES;
use crate::tls::{der_certificates, read_if_exists, to_system_time};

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

/// Where a CA comes from, if the data directory does not already have the right CA.
#[derive(Clone, Copy, Debug)]
pub enum CaSource<'a> {
    /// Create the CA, because this is the first server of a cluster.
    Create,
    /// Fail, because this server should already have the CA.
    MustExist,
    /// Use the CAs received from the cluster that this server is joining. They replace a CA on disk that shares a
    /// certificate with them. An unrelated CA on disk is an error.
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
        let key = KeyPair::generate().map_err(failed)?;
        // The random suffix keeps the name unique, even if two CAs are created in the same second.
        let unique = random::random_bytes::<4>().map(hex::encode).map_err(PkiError::Random)?;
        let params = root_ca_parameters(format!("quorate-etcd-{name}@{}-{unique}", clock::unix_seconds(now)), now);
        let mut certificate = params.self_signed(&key).map_err(failed)?.pem();
        if let Some(present) = signed_by.filter(|present| present.may_sign_authorities()) {
            let mut params = params;
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            params.not_after = present.leaf_expiry(now, CA_LIFETIME).into();
            params.use_authority_key_identifier_extension = true;
            certificate += &params.signed_by(&key, present.issuer()).map_err(failed)?.pem();
        }
        Ok(Self { certificate, key: Secret::new(key.serialize_pem()) })
    }

    /// Returns this CA with the same name and key, and a full validity period that starts at `now`. Certificates that
    /// it has issued stay valid, and clients that trust it continue to do so.
    ///
    /// # Errors
    /// Fails if quorate did not create the CA, or if its certificate or key cannot be parsed.
    pub(super) fn renewed(&self, files: &CertificatePaths, now: SystemTime) -> Result<Self, PkiError> {
        let invalid = |why: &str| PkiError::CaInvalid { path: files.certificate.clone(), why: why.to_owned() };
        let key =
            KeyPair::from_pem(self.key.reveal()).map_err(|error| invalid(&format!("the key is invalid: {error}")))?;
        let all = der_certificates(&self.certificate);
        let own = all.iter().find(|der| is_root(der) && matches_key(der, &key));
        let name = own.and_then(|der| {
            let (_, parsed) = X509Certificate::from_der(der).ok()?;
            let name = parsed.subject().iter_common_name().next()?.as_str().ok()?.to_owned();
            name.starts_with("quorate-etcd-").then_some(name)
        });
        let name = name.ok_or_else(|| invalid("quorate did not create this CA, and cannot renew it"))?;
        let failed = |source| PkiError::Issue { name: name.clone(), source };
        let certificate = root_ca_parameters(name.clone(), now).self_signed(&key).map_err(failed)?.pem();
        Ok(Self { certificate, key: self.key.clone() })
    }

    /// Returns true if this CA contains any of the certificates in `pem`.
    fn shares_certificate_with(&self, pem: &str) -> bool {
        let ours = der_certificates(&self.certificate);
        der_certificates(pem).iter().any(|der| ours.contains(der))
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
        let (certificate, key) = (read_if_exists(&files.certificate)?, read_if_exists(&files.key)?);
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
    issuer: Issuer<'static, KeyPair>,
    /// The DER-encoded certificate that matches the private key.
    signing: Vec<u8>,
    trusted: Vec<Vec<u8>>,
    not_after: SystemTime,
    old_not_after: Option<SystemTime>,
}

impl CertificateAuthority {
    /// Loads the CA from `files`. If the CA is missing, `source` determines where it comes from.
    ///
    /// With [`CaSource::Received`], this also overwrites a CA on disk that differs from the received CA but shares a
    /// certificate with it, as happens after a rotation.
    pub fn load(name: &str, files: &CertificatePaths, source: CaSource<'_>, now: SystemTime) -> Result<Self, PkiError> {
        let certificate = read_if_exists(&files.certificate)?;
        let key = read_if_exists(&files.key)?;
        match (certificate, key, source) {
            (Some(certificate), _, CaSource::Received(received))
                if !received.get(name).shares_certificate_with(&certificate) =>
            {
                Err(PkiError::CaForeign(files.certificate.clone()))
            }
            // The CAs may have been rotated since this server was last in the cluster.
            (Some(certificate), _, CaSource::Received(received))
                if der_certificates(&certificate) != der_certificates(&received.get(name).certificate) =>
            {
                Self::store(files, received.get(name), now)
            }
            (Some(certificate), Some(key), _) => Self::parse(files, &certificate, &key, now),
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
        let key = KeyPair::from_pem(key).map_err(|error| unusable(&format!("the key is invalid: {error}")))?;
        let trusted = der_certificates(certificate);
        if trusted.is_empty() {
            return Err(unusable("no PEM certificate found"));
        }
        let mut signing = None;
        let mut not_before = std::time::SystemTime::UNIX_EPOCH;
        for der in &trusted {
            let (_, parsed) = X509Certificate::from_der(der).map_err(|error| unusable(&error.to_string()))?;
            if !parsed.is_ca() {
                return Err(unusable("the file contains a certificate that is not a CA"));
            }
            if parsed.public_key().subject_public_key.data.as_ref() == key.public_key_raw() {
                signing.get_or_insert((der.clone(), to_system_time(parsed.validity().not_after)));
                not_before = to_system_time(parsed.validity().not_before);
            }
        }
        let not_after_of =
            |der: &Vec<u8>| Some(to_system_time(X509Certificate::from_der(der).ok()?.1.validity().not_after));
        let old_not_after =
            roots(&trusted).into_iter().filter(|der| !matches_key(der, &key)).filter_map(not_after_of).min();
        let (signing, not_after) = signing.ok_or_else(|| unusable("the key does not match the certificate"))?;
        if not_after <= now {
            return Err(PkiError::CaExpired { path: files.certificate.clone(), expired: clock::rfc3339(not_after) });
        }
        if now < not_before {
            let (from, now) = (clock::rfc3339(not_before), clock::rfc3339(now));
            return Err(PkiError::CaNotYetValid { path: files.certificate.clone(), from, now });
        }
        let issuer = Issuer::from_ca_cert_der(&CertificateDer::from(signing.as_slice()), key)
            .map_err(|error| unusable(&error.to_string()))?;
        Ok(Self { issuer, signing, trusted, not_after, old_not_after })
    }

    /// Returns the SHA-256 hash of the signing certificate.
    pub(super) fn fingerprint(&self) -> [u8; 32] {
        crate::fingerprint(&self.signing)
    }

    /// Returns the cross-signed and intermediate certificates. They are appended to each leaf, for clients that only
    /// trust a CA higher up the chain.
    pub(super) fn chain(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.trusted.iter().filter(|der| !is_root(der))
    }

    /// Returns the earliest expiry among the root CAs that are still trusted but are not used for signing.
    pub(super) fn old_ca_expiry(&self) -> Option<SystemTime> {
        self.old_not_after
    }

    /// Returns true if this CA's path length constraint allows it to sign another CA.
    fn may_sign_authorities(&self) -> bool {
        let Ok((_, us)) = X509Certificate::from_der(&self.signing) else { return false };
        let constraints = us.basic_constraints().ok().flatten();
        constraints.is_some_and(|found| found.value.path_len_constraint.is_none_or(|length| length > 0))
    }

    /// Returns the signing certificate, followed by its chain of issuers.
    pub(super) fn signing_chain(&self) -> Vec<Vec<u8>> {
        let mut path = vec![self.signing.clone()];
        while let Some(above) =
            path.last().and_then(|last| self.find_issuer(last)).filter(|above| !path.contains(above))
        {
            path.push(above);
        }
        path
    }

    /// Returns true if the issuer name of `der` matches the signing CA or one of its issuers. Other trusted CAs do not
    /// count, because clients may not have them yet.
    pub(super) fn is_issuer_of(&self, der: &[u8]) -> bool {
        X509Certificate::from_der(der).is_ok_and(|(_, below)| contains_issuer(&self.signing_chain(), &below))
    }

    /// Returns the trusted certificate whose subject is the issuer of `der`. Returns `None` for a root CA.
    fn find_issuer(&self, der: &[u8]) -> Option<Vec<u8>> {
        let (_, below) = X509Certificate::from_der(der).ok()?;
        let is_above = |other: &&Vec<u8>| {
            X509Certificate::from_der(other).is_ok_and(|(_, other)| other.subject().as_raw() == below.issuer().as_raw())
        };
        (!is_root(der)).then(|| self.trusted.iter().find(is_above).cloned()).flatten()
    }

    pub(super) fn issuer(&self) -> &Issuer<'static, KeyPair> {
        &self.issuer
    }

    /// Returns all trusted certificates, DER-encoded.
    pub(super) fn trusted(&self) -> &[Vec<u8>] {
        &self.trusted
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

    /// Returns true if the issuer name of `leaf` matches any trusted CA.
    pub(super) fn trusts_issuer_of(&self, leaf: &X509Certificate<'_>) -> bool {
        contains_issuer(&self.trusted, leaf)
    }

    /// Returns true if this CA issued `leaf`. Compares the issuer name and, if present, the key identifiers, but does
    /// not verify the signature.
    pub(super) fn issued(&self, leaf: &X509Certificate<'_>) -> bool {
        let Ok((_, us)) = X509Certificate::from_der(&self.signing) else { return false };
        if leaf.issuer().as_raw() != us.subject().as_raw() {
            return false;
        }
        match (authority_key_id(leaf), subject_key_id(&us)) {
            (Some(theirs), Some(ours)) => theirs == ours,
            _ => true,
        }
    }
}

/// Returns true if the issuer name of `below` matches any of the `authorities`.
pub(super) fn contains_issuer(authorities: &[Vec<u8>], below: &X509Certificate<'_>) -> bool {
    let is_issuer = |der: &Vec<u8>| {
        X509Certificate::from_der(der).is_ok_and(|(_, parsed)| parsed.subject().as_raw() == below.issuer().as_raw())
    };
    authorities.iter().any(is_issuer)
}

/// Returns the self-signed certificates among `trusted`.
pub(super) fn roots(trusted: &[Vec<u8>]) -> Vec<&Vec<u8>> {
    trusted.iter().filter(|der| is_root(der)).collect()
}

fn is_root(der: &[u8]) -> bool {
    X509Certificate::from_der(der).is_ok_and(|(_, parsed)| parsed.subject().as_raw() == parsed.issuer().as_raw())
}

fn matches_key(der: &[u8], key: &KeyPair) -> bool {
    X509Certificate::from_der(der)
        .is_ok_and(|(_, parsed)| parsed.public_key().subject_public_key.data.as_ref() == key.public_key_raw())
}

fn authority_key_id<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a [u8]> {
    certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref().map(|id| id.0),
        _ => None,
    })
}

fn subject_key_id<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a [u8]> {
    certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
        _ => None,
    })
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
        assert_eq!(load(&files, CaSource::MustExist).unwrap().trusted(), made.trusted());

        let (_other, joining) = data();
        let theirs = received(&files);
        assert_eq!(load(&joining, CaSource::Received(&theirs)).unwrap().trusted(), made.trusted());
        assert_eq!(load(&joining, CaSource::Received(&theirs)).unwrap().trusted(), made.trusted(), "it is the same");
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
        assert_eq!(both.trusted(), [new.trusted(), old.trusted()].concat());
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
