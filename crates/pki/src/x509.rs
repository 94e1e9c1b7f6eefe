//! Answers questions about DER-encoded certificates, such as who has issued them. A certificate that cannot be parsed
//! has issued nothing, and has no issuer.

use std::time::SystemTime;

use quorate_base::text::escape_control;
use x509_parser::error::X509Error;
use x509_parser::prelude::{FromDer as _, ParsedExtension, X509Certificate};

use crate::tls::to_system_time;

/// The common name of every CA that quorate generates begins with this text.
pub(crate) const GENERATED_NAME_PREFIX: &str = "quorate-etcd-";

pub(crate) fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    X509Certificate::from_der(der).ok().map(|(_, parsed)| parsed)
}

/// Returns the subject, for use in a message.
pub(crate) fn subject(der: &[u8]) -> String {
    parse(der).map_or_default(|parsed| escape_control(&parsed.subject().to_string()))
}

pub(crate) fn public_key(der: &[u8]) -> Option<Vec<u8>> {
    parse(der).map(|parsed| parsed.public_key().subject_public_key.data.to_vec())
}

pub(crate) fn have_same_key(one: &[u8], other: &[u8]) -> bool {
    public_key(one).is_some_and(|key| Some(key) == public_key(other))
}

pub(crate) fn not_after(der: &[u8]) -> Option<SystemTime> {
    parse(der).map(|parsed| to_system_time(parsed.validity().not_after))
}

pub(crate) fn is_root(der: &[u8]) -> bool {
    parse(der).is_some_and(|parsed| parsed.subject().as_raw() == parsed.issuer().as_raw())
}

/// Returns the common name of a root CA that quorate has generated, or `None` for any other certificate.
pub(crate) fn generated_name(der: &[u8]) -> Option<String> {
    let parsed = parse(der)?;
    let name = parsed.subject().iter_common_name().next()?.as_str().ok()?;
    (is_root(der) && name.starts_with(GENERATED_NAME_PREFIX)).then(|| name.to_owned())
}

/// Checks whether `issuer` has signed `certificate`. Names are not enough, because a CA's successor often has the same
/// name. If the signature's algorithm is unknown, the key identifiers decide.
pub(crate) fn has_issued(issuer: &[u8], certificate: &X509Certificate<'_>) -> bool {
    let Some(issuer) = parse(issuer) else { return false };
    if issuer.subject().as_raw() != certificate.issuer().as_raw() {
        return false;
    }

    match certificate.verify_signature(Some(issuer.public_key())) {
        Ok(()) => true,
        Err(X509Error::SignatureUnsupportedAlgorithm) => {
            authority_key_id(certificate).zip(subject_key_id(&issuer)).is_none_or(|(named, own)| named == own)
        }
        Err(_) => false,
    }
}

/// Returns `certificates`, followed by those `candidates` that have issued one of them, directly or indirectly.
pub(crate) fn with_issuers<'a>(certificates: Vec<&'a [u8]>, candidates: &[&'a [u8]]) -> Vec<&'a [u8]> {
    let mut found = certificates;
    let mut next = 0;
    while let Some(&der) = found.get(next) {
        next += 1;
        if is_root(der) {
            continue;
        }

        let Some(below) = parse(der) else { continue };
        for candidate in candidates {
            if !found.contains(candidate) && has_issued(candidate, &below) {
                found.push(candidate);
            }
        }
    }
    found
}

/// Checks whether whoever trusts `anchor` also accepts the certificates that `ca` issues. `known` has the CAs that may
/// lie between them.
pub(crate) fn admits(anchor: &[u8], ca: &[u8], known: &[&[u8]]) -> bool {
    let candidates = [known, &[anchor]].concat();
    with_issuers(vec![ca], &candidates).into_iter().any(|above| have_same_key(above, anchor))
}

/// Checks whether the path length constraint of `ca` allows `count` further CAs below it.
pub(crate) fn allows_cas_below(ca: &[u8], count: usize) -> bool {
    let limit = parse(ca).and_then(|parsed| parsed.basic_constraints().ok()??.value.path_len_constraint);
    limit.is_none_or(|limit| count as u64 <= u64::from(limit))
}

fn authority_key_id<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a [u8]> {
    certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref().map(|id| id.0),
        _ => None,
    })
}

pub(crate) fn subject_key_id<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a [u8]> {
    certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
        _ => None,
    })
}
