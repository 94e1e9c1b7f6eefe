//! Proves that a CA works before a cluster depends on it, by issuing a certificate in memory and verifying it.

use std::time::{Duration, SystemTime};

use quorate_base::clock;
use quorate_base::datadir::DataDir;
use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::server::ParsedCertificate;
use rustls_pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::ParsedExtension;

use crate::authority::{CaBundle, CaKeyPair, CertificateAuthority, PEER_CA, SERVER_CA};
use crate::error::PkiError;
use crate::leaf::{self, LeafSubject, SubjectAltNames};
use crate::tls::{generate_key, parse_certificates, provider, to_system_time};
use crate::x509;

const TRIAL_LIFETIME: Duration = Duration::from_secs(3600);

impl CaBundle {
    /// Checks that etcd, the launchers and the clients would accept a certificate for `names` from each CA.
    ///
    /// # Errors
    /// Fails with [`PkiError::CaUnfit`] otherwise. It writes nothing.
    pub fn check(&self, names: &SubjectAltNames) -> Result<(), PkiError> {
        for name in [SERVER_CA, PEER_CA] {
            self.get(name).check(names, clock::now()).map_err(|why| PkiError::CaUnfit { name, why })?;
        }
        Ok(())
    }
}

impl CaKeyPair {
    fn check(&self, names: &SubjectAltNames, now: SystemTime) -> Result<(), String> {
        let files = DataDir::new("/".as_ref()).certificate(SERVER_CA);
        let authority = match CertificateAuthority::parse(&files, &self.certificate, self.key.reveal(), now) {
            Ok(authority) => authority,
            Err(PkiError::CaInvalid { why, .. }) => return Err(why),
            Err(PkiError::CaExpired { expired, .. }) => return Err(format!("it expired on {expired}")),
            Err(PkiError::CaNotYetValid { from, .. }) => return Err(format!("it is not valid until {from}")),
            Err(other) => return Err(other.to_string()),
        };

        let path = authority.file().path_to_root();
        for (cas_below, der) in path.iter().enumerate() {
            if let Some(flaw) = flaw_of(der, cas_below, now) {
                return Err(format!("the certificate \"{}\" {flaw}", x509::subject(der)));
            }
        }

        for anchor in path.first().into_iter().chain(path.last()) {
            try_certificate(&authority, names, &[anchor], now)?;
        }
        Ok(())
    }
}

/// Returns why Go or OpenSSL would reject a chain with this CA. rustls checks none of this for a CA that it trusts.
fn flaw_of(der: &[u8], cas_below: usize, now: SystemTime) -> Option<String> {
    let ca = x509::parse(der)?;
    if now < to_system_time(ca.validity().not_before) || to_system_time(ca.validity().not_after) <= now {
        return Some("has expired or is not valid yet".to_owned());
    }
    if !x509::allows_cas_below(der, cas_below) {
        return Some("has a path length limit that does not allow the CAs below it".to_owned());
    }

    ca.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::KeyUsage(usage) if !usage.key_cert_sign() => Some("lacks the key usage keyCertSign".into()),
        ParsedExtension::ExtendedKeyUsage(usage) if !(usage.any || (usage.server_auth && usage.client_auth)) => {
            Some("has an extended key usage that does not include both serverAuth and clientAuth".to_owned())
        }
        ParsedExtension::UnsupportedExtension { oid } if extension.critical => {
            Some(format!("has the unknown critical extension {oid}"))
        }
        _ => None,
    })
}

/// Issues a server's certificate for `names`, and verifies it for a client that only trusts `anchors`.
pub(crate) fn try_certificate(
    authority: &CertificateAuthority,
    names: &SubjectAltNames,
    anchors: &[&[u8]],
    now: SystemTime,
) -> Result<(), String> {
    let subject = LeafSubject { organization: None, common_name: Some("etcd-server") };
    let not_after = authority.leaf_expiry(now, TRIAL_LIFETIME);
    let issued = generate_key()
        .and_then(|key| leaf::sign(&key, subject, true, names.all(), now, not_after, authority))
        .map_err(|error| format!("it cannot sign a certificate: {error}"))?;
    let chain = parse_certificates(SERVER_CA, issued.as_bytes()).map_err(|error| error.to_string())?;
    let (certificate, intermediates) = chain.split_first().ok_or("it has issued no certificate")?;

    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(anchors.iter().copied().map(CertificateDer::from));
    let now = UnixTime::since_unix_epoch(Duration::from_secs(clock::unix_seconds(now)));
    let algorithms = provider().signature_verification_algorithms.all;

    ParsedCertificate::try_from(certificate)
        .and_then(|parsed| verify_server_cert_signed_by_trust_anchor(&parsed, &roots, intermediates, now, algorithms))
        .map_err(|error| {
            let names = names.iter().collect::<Vec<_>>().join(", ");
            format!("a certificate that it issued for {names} is rejected ({error})")
        })
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, CustomExtension, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa,
        KeyUsagePurpose, NameConstraints, date_time_ymd,
    };

    use super::*;
    use crate::fixtures::TestCa;

    fn refusal(chain: &[&TestCa]) -> Option<String> {
        let checked = TestCa::bundle(chain).check(&SubjectAltNames::new(["db1.example.com"]));
        checked.err().map(|error| error.to_string())
    }

    #[test]
    fn ca_is_refused_if_its_certificates_would_be_rejected() {
        type Change = fn(&mut CertificateParams);
        let rows: [(Change, &str); 5] = [
            (|ca| ca.key_usages = vec![KeyUsagePurpose::CrlSign], "keyCertSign"),
            (|ca| ca.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth], "clientAuth"),
            (|ca| ca.not_after = date_time_ymd(2020, 1, 1), "expired"),
            (
                |ca| {
                    let permitted_subtrees = vec![GeneralSubtree::DnsName("example.com".into())];
                    ca.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
                },
                "localhost",
            ),
            (
                |ca| {
                    let mut unknown = CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 99_999], vec![5, 0]);
                    unknown.set_criticality(true);
                    ca.custom_extensions = vec![unknown];
                },
                "critical extension",
            ),
        ];
        let good = TestCa::root("good");
        assert_eq!(refusal(&[&good.below("sub"), &good]), None);

        for (change, cause) in rows {
            let root = TestCa::root_with("root", change);
            for chain in [&[&root][..], &[&root.below("sub"), &root], &[&good.below_with("sub", change), &good]] {
                let why = refusal(chain).unwrap_or_default();
                assert!(why.contains(cause), "{cause}: {why}");
            }
        }

        let limited = TestCa::root_with("root", |ca| ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)));
        assert_eq!(refusal(&[&limited]), None);
        assert!(refusal(&[&limited.below("sub"), &limited]).unwrap().contains("path length"));
    }
}
