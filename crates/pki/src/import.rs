//! Turns the CA of an existing etcd into a CA of the cluster, so that the etcd's clients and peers keep trusting it.

use std::time::{Duration, SystemTime};

use quorate_base::clock;
use quorate_base::datadir::DataDir;
use quorate_base::secret::Secret;
use rcgen::KeyPair;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::authority::{CaKeyPair, CaSource, CertificateAuthority, PEER_CA, contains_issuer};
use crate::error::PkiError;
use crate::leaf::{LeafSubject, SubjectAltNames, alt_name_text, sign};
use crate::tls::{der_certificates, pem_text, validity};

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
        let blocks = x509_parser::pem::Pem::iter_from_buffer(key_file.reveal().as_bytes());
        let key = blocks.flatten().find(|block| block.label.ends_with("PRIVATE KEY"))?;
        let lines = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
        let key = Secret::new(pem::encode_config(&pem::Pem::new(key.label, key.contents), lines));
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
        let (own, trusted) = (der_certificates(&self.certificate), der_certificates(trusted));
        !trusted.is_empty() && trusted.iter().all(|der| own.contains(der))
    }
}

/// Returns the `candidates` that a certificate in `trusted` has issued, directly or through other candidates. A file
/// with a full chain also has the CAs above them, which would let in clients that etcd rejects today.
fn issued_below(trusted: &[Vec<u8>], candidates: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    let is_issued = |issuers: &[Vec<u8>], der: &Vec<u8>| {
        X509Certificate::from_der(der).is_ok_and(|(_, parsed)| contains_issuer(issuers, &parsed))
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
    let (now, failed) = (clock::now(), |source| PkiError::Issue { name: "peer".to_owned(), source });
    let authority = CertificateAuthority::load(PEER_CA, &data.certificate(PEER_CA), CaSource::MustExist, now)?;
    let (key, not_after) = (KeyPair::generate().map_err(failed)?, authority.leaf_expiry(now, UNMANAGED_PEER_LIFETIME));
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
}
