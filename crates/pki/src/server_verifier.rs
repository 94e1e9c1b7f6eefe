//! Decides whether the certificate of a database or an external etcd is trusted, by the same rules as psql.
//!
//! rustls follows the stricter rules of the public web. It rejects three things that PostgreSQL's manual tells people
//! to create: certificates of X.509 version 1, self-signed certificates that are marked as a CA, and host names in the
//! common name. Only these cases are handled here, and rustls still verifies ordinary chains.

use std::net::IpAddr;

use quorate_base::crypto::provider;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::prelude::{FromDer as _, GeneralName, ParsedExtension, X509Certificate, X509Version};
use x509_parser::time::ASN1Time;

/// The limit on intermediate certificates in a chain. rustls has the same limit.
const MAX_INTERMEDIATES: u32 = 6;

/// The requirements for a server's certificate.
#[derive(Debug)]
pub struct TrustPolicy {
    /// The only certificates that are trusted.
    pub authorities: Vec<CertificateDer<'static>>,
    /// The name for which the certificate must be valid, or `None` for `verify-ca`.
    pub host: Option<String>,
    /// Trusts a server's certificate that is itself in `authorities`, as etcdctl does. psql only does so if the
    /// certificate is self-signed.
    pub pins_any_certificate: bool,
}

/// Verifies the certificate of a server. Without a `TrustPolicy`, it accepts any certificate, but the server must
/// still prove that it has the certificate's key.
#[derive(Debug)]
pub struct ServerVerifier {
    trust: Option<TrustPolicy>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerVerifier {
    #[must_use]
    pub fn new(trust: Option<TrustPolicy>) -> Self {
        Self { trust, algorithms: provider().signature_verification_algorithms }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trust) = &self.trust else { return Ok(ServerCertVerified::assertion()) };

        let leaf = parse(presented)?;
        let authorities = parse_all(&trust.authorities);
        let sent = parse_all(intermediates);

        let may_be_pinned = trust.pins_any_certificate || leaf.subject() == leaf.issuer();
        let is_pinned = may_be_pinned && trust.authorities.iter().any(|der| **der == **presented);
        if is_pinned {
            check_dates(&leaf, now)?;
        } else if leaf.version() != X509Version::V3 || leaf.is_ca() {
            check_unusual_chain(&leaf, &sent, &authorities, now)?;
        } else {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(trust.authorities.iter().cloned());
            let parsed = ParsedCertificate::try_from(presented)?;
            verify_server_cert_signed_by_trust_anchor(&parsed, &roots, intermediates, now, self.algorithms.all)?;
        }

        if let Some(host) = &trust.host {
            // rustls applies name constraints only to alternative names, so the common name would be a way around them.
            let allows_common_name = !authorities.iter().chain(&sent).any(has_name_constraints);
            let names = candidate_names(&leaf, host, allows_common_name);
            if !names.iter().any(|name| is_match(name, host)) {
                let expected = server_name.to_owned();
                return Err(CertificateError::NotValidForNameContext { expected, presented: names }.into());
            }
        }

        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = parse(certificate)?;
        let key = &certificate.public_key().subject_public_key.data;
        let of_scheme = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut candidates = of_scheme.flat_map(|(_, algorithms)| algorithms.iter());
        if candidates.any(|algorithm| algorithm.verify_signature(key, message, signed.signature()).is_ok()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = parse(certificate)?;
        let key = SubjectPublicKeyInfoDer::from(certificate.public_key().raw);
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    X509Certificate::from_der(der).map(|(_, certificate)| certificate).map_err(|_| CertificateError::BadEncoding)
}

fn parse_all<'a>(all: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
    all.iter().filter_map(|der| parse(der).ok()).collect()
}

fn check_dates(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let now = ASN1Time::from_timestamp(now.as_secs().cast_signed()).map_err(|_| CertificateError::BadEncoding)?;
    match certificate.validity() {
        validity if now < validity.not_before => Err(CertificateError::NotValidYet),
        validity if now > validity.not_after => Err(CertificateError::Expired),
        _ => Ok(()),
    }
}

/// Verifies the chain of a certificate that rustls rejects for its form. Chains with name constraints are not accepted
/// here.
fn check_unusual_chain(
    leaf: &X509Certificate<'_>,
    intermediates: &[X509Certificate<'_>],
    authorities: &[X509Certificate<'_>],
    now: UnixTime,
) -> Result<(), CertificateError> {
    let mut current = leaf;
    for depth in 0..=MAX_INTERMEDIATES {
        check_dates(current, now)?;
        check_extensions(current)?;
        // A root of version 1 cannot be marked as a CA. It is trusted because the operator has named it.
        let is_root_of_current = |root: &X509Certificate<'_>| {
            let is_old_root = root.version() == X509Version::V1 && root.subject() == root.issuer();
            (is_old_root || may_issue(root, depth)) && has_signed(root, current)
        };
        if authorities.iter().any(is_root_of_current) {
            return Ok(());
        }
        let is_issuer = |issuer: &&X509Certificate<'_>| may_issue(issuer, depth) && has_signed(issuer, current);
        current = intermediates.iter().find(is_issuer).ok_or(CertificateError::UnknownIssuer)?;
    }
    Err(CertificateError::UnknownIssuer)
}

fn check_extensions(certificate: &X509Certificate<'_>) -> Result<(), CertificateError> {
    for extension in certificate.extensions() {
        match extension.parsed_extension() {
            ParsedExtension::ExtendedKeyUsage(usage) if !usage.server_auth && !usage.any => {
                return Err(CertificateError::InvalidPurpose);
            }
            ParsedExtension::BasicConstraints(_)
            | ParsedExtension::KeyUsage(_)
            | ParsedExtension::ExtendedKeyUsage(_)
            | ParsedExtension::SubjectAlternativeName(_) => {}
            _ if extension.critical => return Err(CertificateError::UnhandledCriticalExtension),
            _ => {}
        }
    }
    Ok(())
}

/// Returns true if `issuer` is a CA that may have this number of intermediate CAs below it.
fn may_issue(issuer: &X509Certificate<'_>, intermediates: u32) -> bool {
    let Ok(Some(constraints)) = issuer.basic_constraints() else { return false };
    constraints.value.ca
        && constraints.value.path_len_constraint.is_none_or(|limit| intermediates <= limit)
        && issuer.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
        && !has_name_constraints(issuer)
}

fn has_signed(issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    let uses_sha1 = [OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA].contains(&certificate.signature_algorithm.algorithm);
    !uses_sha1
        && issuer.subject().as_raw() == certificate.issuer().as_raw()
        && certificate.verify_signature(Some(issuer.public_key())).is_ok()
}

fn has_name_constraints(certificate: &X509Certificate<'_>) -> bool {
    !matches!(certificate.name_constraints(), Ok(None))
}

/// Returns the names to compare with `host`. The common name only counts if no alternative name is of the same type as
/// `host`.
fn candidate_names(certificate: &X509Certificate<'_>, host: &str, allows_common_name: bool) -> Vec<String> {
    let mut dns_names = Vec::new();
    let mut addresses = Vec::new();
    let alternatives = certificate.subject_alternative_name().ok().flatten();
    for name in alternatives.iter().flat_map(|extension| &extension.value.general_names) {
        match name {
            GeneralName::DNSName(name) => dns_names.push((*name).to_owned()),
            GeneralName::IPAddress(bytes) => {
                let version_4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                let address = version_4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
                addresses.extend(address.ok().map(|address| address.to_string()));
            }
            _ => {}
        }
    }

    let of_same_type = if host.parse::<IpAddr>().is_ok() { &addresses } else { &dns_names };
    let common_name = if allows_common_name && of_same_type.is_empty() {
        certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok()).map(str::to_owned)
    } else {
        None
    };

    dns_names.into_iter().chain(addresses).chain(common_name).collect()
}

/// Checks whether a name from a certificate matches `host`. A wildcard stands for exactly one label, and never for part
/// of an IP address.
fn is_match(name: &str, host: &str) -> bool {
    if let Ok(address) = host.parse::<IpAddr>() {
        return name.parse() == Ok(address);
    }
    let host = host.strip_suffix('.').unwrap_or(host);
    match (name.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((label, rest))) => !label.is_empty() && domain.eq_ignore_ascii_case(rest),
        _ => name.eq_ignore_ascii_case(host),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

    use super::*;

    type Issued = CertifiedIssuer<'static, KeyPair>;

    const CA: IsCa = IsCa::Ca(BasicConstraints::Unconstrained);

    fn parameters(common_name: &str, alternatives: &[&str], is_ca: IsCa) -> CertificateParams {
        let alternatives: Vec<String> = alternatives.iter().map(|name| (*name).to_owned()).collect();
        let mut parameters = CertificateParams::new(alternatives).unwrap();
        parameters.distinguished_name.push(DnType::CommonName, common_name);
        parameters.is_ca = is_ca;
        parameters
    }

    fn issue(parameters: CertificateParams, issuer: Option<&Issued>) -> Issued {
        let key = KeyPair::generate().unwrap();
        match issuer {
            Some(issuer) => CertifiedIssuer::signed_by(parameters, key, issuer).unwrap(),
            None => CertifiedIssuer::self_signed(parameters, key).unwrap(),
        }
    }

    fn is_accepted(chain: &[&Issued], authority: &Issued, host: &str) -> bool {
        let chain: Vec<_> = chain.iter().map(|issued| issued.der().clone()).collect();
        let trust = TrustPolicy {
            authorities: vec![authority.der().clone()],
            host: Some(host.to_owned()),
            pins_any_certificate: false,
        };
        let (name, now) =
            (ServerName::try_from(host).unwrap(), UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000)));
        ServerVerifier::new(Some(trust)).verify_server_cert(&chain[0], &chain[1..], &name, &[], now).is_ok()
    }

    /// A server certificate that is marked as a CA takes the same path as one of version 1, which rcgen cannot create.
    #[test]
    fn a_chain_must_lead_to_the_named_ca_through_real_cas() {
        for kind in [CA, IsCa::NoCa] {
            let server = |issuer| issue(parameters("db", &[], kind), issuer);
            let [root, impostor] = [(); 2].map(|()| issue(parameters("root", &[], CA), None));
            let middle = issue(parameters("middle", &[], CA), Some(&root));
            let client = issue(parameters("client", &[], IsCa::ExplicitNoCa), Some(&root));
            let last = issue(parameters("last", &[], IsCa::Ca(BasicConstraints::Constrained(0))), Some(&root));
            let too_deep = issue(parameters("too deep", &[], CA), Some(&last));
            let self_signed = server(None);
            let mut expired = parameters("db", &[], kind);
            expired.not_after = rcgen::date_time_ymd(2020, 1, 1);

            assert!(is_accepted(&[&server(Some(&root))], &root, "db"));
            assert!(is_accepted(&[&server(Some(&middle)), &middle], &root, "db"));
            assert!(is_accepted(&[&self_signed], &self_signed, "db"));
            assert!(!is_accepted(&[&server(None)], &self_signed, "db"));
            assert!(!is_accepted(&[&server(Some(&impostor)), &impostor], &root, "db"));
            assert!(!is_accepted(&[&server(Some(&client)), &client], &root, "db"));
            assert!(!is_accepted(&[&server(Some(&too_deep)), &too_deep, &last], &root, "db"));
            assert!(!is_accepted(&[&issue(expired, Some(&root))], &root, "db"));
        }
    }

    #[test]
    fn names_match_as_in_libpq() {
        let root = issue(parameters("root", &[], CA), None);
        for (common_name, alternatives, host, expected) in [
            ("DB.example", &[][..], "db.example", true),
            ("db.example", &["other.example"], "db.example", false),
            ("127.0.0.1", &["db.example"], "127.0.0.1", true),
            ("127.0.0.1", &["127.0.0.2"], "127.0.0.1", false),
            ("x", &["::1"], "0::1", true),
            ("x", &["*.example"], "db.example", true),
            ("x", &["*.example"], "a.db.example", false),
            ("*.0.0.1", &[], "127.0.0.1", false),
        ] {
            let server = issue(parameters(common_name, alternatives, IsCa::NoCa), Some(&root));
            assert_eq!(is_accepted(&[&server], &root, host), expected, "{common_name} {alternatives:?} {host}");
        }
    }
}
