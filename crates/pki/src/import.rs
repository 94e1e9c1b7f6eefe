//! Turns an operator's CA into a CA of the cluster. If it is the CA of an existing etcd, that etcd's clients and peers
//! keep trusting the cluster.

use std::time::{Duration, SystemTime};

use quorate_base::clock;
use quorate_base::datadir::DataDir;
use quorate_base::durable;
use quorate_base::secret::Secret;
use rcgen::KeyPair;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::authority::{CaBundle, CaKeyPair, CaSource, CertificateAuthority, PEER_CA, SERVER_CA};
use crate::ca_file::CaFile;
use crate::error::PkiError;
use crate::leaf::{
    self, LAUNCHER_LEAF, LEAF_PROFILES, LeafSubject, PEER_LEAF, SERVER_LEAF, SubjectAltNames, alt_name_text, sign,
};
use crate::tls::{der_certificates, generate_key, pem_text, private_key_in, validity};
use crate::x509;

/// The maximum number of certificates in one imported CA file. Both files must fit in a seal, even during a rotation.
pub const MAX_CERTIFICATES: usize = 20;
/// How long the certificates of [`write_trial_certificates`] are valid, in case they are left behind.
const TRIAL_LIFETIME: Duration = Duration::from_secs(86_400);
/// The certificate of a member that has not been adopted is never renewed, so it only expires with its CA.
const UNMANAGED_PEER_LIFETIME: Duration = Duration::from_secs(3650 * 86_400);

impl CaKeyPair {
    /// Generates a new CA with the base file name `name`, for a side of etcd that has not used TLS.
    pub fn create(name: &str) -> Result<Self, PkiError> {
        Self::generate(name, None, clock::now())
    }

    /// Returns the CA that consists of the private key in `key_file` and the certificates in `trusted`, provided that
    /// whoever trusts the certificate `served` trusts that CA too.
    ///
    /// If the key's certificate is not in `trusted`, as with an intermediate CA, `key_file` must contain it.
    #[must_use]
    pub fn import(key_file: &Secret, trusted: &str, served: &str) -> Option<Self> {
        let key = private_key_in(key_file.reveal())?;
        let trusted = der_certificates(trusted);
        let mut with_own = der_certificates(key_file.reveal());
        with_own.retain(|der| !trusted.contains(der));
        if !trusted.is_empty() {
            with_own = issued_below(&trusted, with_own);
        }
        with_own.extend(trusted.clone());
        let ca =
            |all: Vec<Vec<u8>>| Self { certificate: all.iter().map(|der| pem_text(der)).collect(), key: key.clone() };
        [trusted, with_own].into_iter().map(ca).find(|ca| ca.is_trusted_with(served))
    }

    /// Returns the CA in an operator's certificate file and key file, with only its chain. `name` is [`SERVER_CA`] or
    /// [`PEER_CA`].
    pub fn from_files(name: &'static str, certificate: &str, key: &str) -> Result<Self, PkiError> {
        let unfit = |why: &str| PkiError::CaUnfit { name, why: why.to_owned() };
        let key = private_key_in(key).filter(|key| KeyPair::from_pem(key.reveal()).is_ok());
        let key = key.ok_or_else(|| {
            unfit("its key is not an unencrypted ECDSA, Ed25519 or RSA key (2048 to 4096 bits) in PEM format")
        })?;

        match der_certificates(certificate).len() {
            0 => return Err(unfit("its file has no certificate in PEM format")),
            1..=MAX_CERTIFICATES => {}
            _ => return Err(unfit(&format!("its file has more than {MAX_CERTIFICATES} certificates"))),
        }

        let given = CaFile::parse(certificate, key.reveal());
        if given.signing().is_none() {
            return Err(unfit("its key does not match its certificate"));
        }
        Ok(Self { certificate: CaFile::of_chain(&given.all_chains()).plain_pem(), key })
    }

    /// Checks whether this CA, or one of its issuers, has issued a certificate of the chain `served`.
    #[must_use]
    pub fn is_trusted_with(&self, served: &str) -> bool {
        let files = DataDir::new("/".as_ref()).certificate(PEER_CA);
        CertificateAuthority::parse(&files, &self.certificate, self.key.reveal(), clock::now())
            .is_ok_and(|authority| der_certificates(served).iter().any(|der| authority.is_issuer_of(der)))
    }

    /// Checks whether this CA contains every certificate in `trusted`, and there is at least one.
    #[must_use]
    pub fn covers(&self, trusted: &str) -> bool {
        let own = der_certificates(&self.certificate);
        let trusted = der_certificates(trusted);
        !trusted.is_empty() && trusted.iter().all(|der| own.contains(der))
    }
}

/// Returns the number of certificates in `pem`.
#[must_use]
pub fn certificate_count(pem: &str) -> usize {
    der_certificates(pem).len()
}

/// Writes what etcd needs to start, and what a launcher needs to connect to etcd's members, into the empty directory
/// `trial`. The keys of the CAs are never written.
pub fn write_trial_certificates(trial: &DataDir, cas: &CaBundle, names: &SubjectAltNames) -> Result<(), PkiError> {
    let now = clock::now();
    for (authority, name) in [(SERVER_CA, LAUNCHER_LEAF), (SERVER_CA, SERVER_LEAF), (PEER_CA, PEER_LEAF)] {
        let ca = cas.get(authority);
        let files = trial.certificate(authority);
        let authority = CertificateAuthority::parse(&files, &ca.certificate, ca.key.reveal(), now)?;
        durable::write_file(&files.certificate, ca.file().pem_for_etcd().as_bytes(), files.certificate_access)?;

        for profile in LEAF_PROFILES.iter().filter(|profile| profile.name == name) {
            let names = if profile.has_names { names.all().clone() } else { [].into() };
            leaf::issue(profile, &trial.certificate(name), &authority, &names, now, TRIAL_LIFETIME)?;
        }
    }
    Ok(())
}

/// Returns the `candidates` that a certificate in `trusted` has issued, directly or through other candidates. A file
/// with a full chain also has the CAs above them, which would let in clients that etcd rejects today.
fn issued_below(trusted: &[Vec<u8>], candidates: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    let is_issued = |issuers: &[Vec<u8>], der: &Vec<u8>| {
        x509::parse(der).is_some_and(|parsed| issuers.iter().any(|issuer| x509::has_issued(issuer, &parsed)))
    };
    let mut issuers = trusted.to_vec();
    while let Some(der) = candidates.iter().find(|der| !issuers.contains(der) && is_issued(&issuers, der)) {
        issuers.push(der.clone());
    }
    candidates.into_iter().filter(|der| issuers.contains(der)).collect()
}

/// Returns the DNS names and IP addresses of the first certificate in `pem`.
#[must_use]
pub fn certificate_names(pem: &str) -> Vec<String> {
    let names = |der: &Vec<u8>| {
        let (_, parsed) = X509Certificate::from_der(der).ok()?;
        Some(parsed.subject_alternative_name().ok()??.value.general_names.iter().filter_map(alt_name_text).collect())
    };
    der_certificates(pem).first().and_then(names).unwrap_or_default()
}

/// Returns when the first certificate in `pem` expires.
#[must_use]
pub fn certificate_expiry(pem: &str) -> Option<SystemTime> {
    validity(pem).map(|period| period.not_after)
}

/// Issues a certificate and its key from the peer CA in `data`, with which a plain etcd connects to adopted members.
pub fn issue_unmanaged_peer(data: &DataDir, names: &SubjectAltNames) -> Result<(String, Secret), PkiError> {
    let now = clock::now();
    let failed = |source| PkiError::Issue { name: "peer".to_owned(), source };
    let authority = CertificateAuthority::load(PEER_CA, &data.certificate(PEER_CA), CaSource::MustExist, now)?;
    let key = generate_key().map_err(failed)?;
    let not_after = authority.leaf_expiry(now, UNMANAGED_PEER_LIFETIME);
    let subject = LeafSubject { organization: None, common_name: Some("etcd-peer") };
    let certificate = sign(&key, subject, true, names.all(), now, not_after, &authority).map_err(failed)?;
    Ok((certificate, Secret::new(key.serialize_pem())))
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa};

    use super::*;

    fn parameters(name: &str, is_ca: bool) -> CertificateParams {
        let mut params = CertificateParams::new(["db1.example".to_owned(), "10.0.0.1".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = if is_ca { IsCa::Ca(BasicConstraints::Unconstrained) } else { IsCa::NoCa };
        params
    }

    #[test]
    fn only_a_key_that_clients_already_trust_is_imported() {
        let root = |name| CertifiedIssuer::self_signed(parameters(name, true), KeyPair::generate().unwrap()).unwrap();
        let (root, other) = (root("root"), root("other"));
        let below = CertifiedIssuer::signed_by(parameters("below", true), KeyPair::generate().unwrap(), &root).unwrap();
        let served = parameters("db1", false).signed_by(&KeyPair::generate().unwrap(), &root).unwrap().pem();
        let [root_key, other_key, below_key] = [&root, &other, &below].map(|ca| ca.key().serialize_pem());
        let both = root.pem() + &other.pem();
        for (case, key_file, trusted, is_imported) in [
            ("the signing CA", root_key.clone(), root.pem(), true),
            ("CRLF", root_key.replace('\n', "\r\n"), both.replace('\n', "\r\n"), true),
            ("an intermediate CA", below.pem() + &below_key, root.pem(), true),
            ("no trusted file", root_key.clone() + &root.pem(), String::new(), true),
            ("an intermediate CA without its certificate", below_key, root.pem(), false),
            ("a CA that only signs clients", other_key.clone(), both, false),
            ("an unrelated key", other_key, root.pem(), false),
            ("no key", root.pem(), root.pem(), false),
        ] {
            let imported = CaKeyPair::import(&Secret::new(key_file), &trusted, &served);
            assert_eq!(imported.is_some(), is_imported, "{case}");
            assert!(imported.is_none_or(|ca| ca.covers(&root.pem())), "{case}");
        }
        // etcd only trusts `below`, so the root of a full chain must not become trusted.
        let own = CertifiedIssuer::signed_by(parameters("own", true), KeyPair::generate().unwrap(), &below).unwrap();
        let chain = Secret::new(own.key().serialize_pem() + &own.pem() + &below.pem() + &root.pem());
        let leaf = parameters("db1", false).signed_by(&KeyPair::generate().unwrap(), &below).unwrap().pem();
        let imported = CaKeyPair::import(&chain, &below.pem(), &leaf).unwrap();
        assert!(imported.covers(&below.pem()) && !imported.covers(&root.pem()));
        assert_eq!(certificate_names(&served), ["db1.example", "10.0.0.1"]);
    }

    #[test]
    fn edited_files_give_the_same_ca_and_unrelated_certificates_are_left_out() {
        let root = crate::fixtures::TestCa::root("root");
        let sub = root.below("sub");
        let clean = crate::fixtures::TestCa::pair(&[&sub, &root]);
        let shuffled = crate::fixtures::TestCa::pair(&[&root, &root.below("vpn"), &sub]).certificate;

        let edit = |text: &str| format!("\u{feff}{}", text.replace('\n', " \r\n "));
        let key =
            format!("-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n{}", sub.key());
        assert_eq!(CaKeyPair::from_files(SERVER_CA, &edit(&shuffled), &edit(&key)).unwrap(), clean);

        let too_many = clean.certificate.repeat(MAX_CERTIFICATES);
        for (certificate, key, cause) in [
            (&clean.certificate, root.below("other").key(), "does not match"),
            (&clean.certificate, clean.certificate.replace("CERTIFICATE", "ENCRYPTED PRIVATE KEY"), "unencrypted"),
            (&sub.key(), sub.key(), "no certificate"),
            (&too_many, sub.key(), "more than"),
        ] {
            let why = CaKeyPair::from_files(SERVER_CA, certificate, &key).unwrap_err().to_string();
            assert!(why.contains(cause), "{why}");
        }
    }
}
