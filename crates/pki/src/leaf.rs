//! Defines, inspects and issues the four leaf certificates of a server.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use quorate_base::datadir::{CertificatePaths, DataDir};
use quorate_base::durable;
use quorate_plan::renewal::{LeafFacts, ObservedLeaf};
use rcgen::string::Ia5String;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose, SanType};
use rustls_pki_types::PrivatePkcs8KeyDer;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::authority::{CLOCK_SKEW_TOLERANCE, CaBundle, CertificateAuthority, SERVER_CA};
use crate::error::PkiError;
use crate::tls::{
    TlsIdentity, der_certificates, generate_key, parse_certificates, pem_text, read_if_exists, to_system_time,
};

/// How long a new leaf certificate is valid.
pub(super) const LEAF_LIFETIME: Duration = Duration::from_secs(365 * 86_400);

/// The base file name of the certificate that etcd and the control API present to clients.
pub const SERVER_LEAF: &str = "server-client";
/// The base file name of the certificate that members use with each other.
pub const PEER_LEAF: &str = "peer-server-client";
/// The base file name of the launcher's client certificate.
pub const LAUNCHER_LEAF: &str = "launcher";
/// The organization in the launcher's certificate, which grants the rights of a server. etcd ignores it and only reads
/// the common name.
pub const LAUNCHER_ORGANIZATION: &str = "quorate:launcher";

/// Describes one kind of leaf certificate: its subject, its CA and what it may be used for.
#[derive(Clone, Copy, Debug)]
pub struct LeafProfile {
    /// The base file name of the certificate and its key.
    pub name: &'static str,
    /// The common name, which etcd's authentication treats as the user name.
    pub common_name: &'static str,
    /// Distinguishes the launcher's certificate from a user's certificate with the same common name.
    pub organization: Option<&'static str>,
    /// The base file name of the CA that signs the certificate.
    pub authority: &'static str,
    /// True if the certificate may be used for server authentication.
    pub is_server: bool,
    /// True if the certificate lists the server's names and addresses as subject alternative names.
    pub has_names: bool,
}

/// The profiles of all leaf certificates. Each may be used for client authentication, which the server certificate
/// needs for etcd's JSON gateway.
pub const LEAF_PROFILES: &[LeafProfile] = &[
    LeafProfile {
        name: SERVER_LEAF,
        common_name: "etcd-server",
        organization: None,
        authority: "server-ca",
        is_server: true,
        has_names: true,
    },
    LeafProfile {
        name: "client",
        common_name: "etcd-client",
        organization: None,
        authority: "server-ca",
        is_server: false,
        has_names: false,
    },
    // If etcd's authentication is enabled, the common name is the user name, and `root` has full access.
    LeafProfile {
        name: "launcher",
        common_name: "root",
        organization: Some(LAUNCHER_ORGANIZATION),
        authority: "server-ca",
        is_server: false,
        has_names: false,
    },
    LeafProfile {
        name: "peer-server-client",
        common_name: "etcd-peer",
        organization: None,
        authority: "peer-ca",
        is_server: true,
        has_names: true,
    },
];

impl LeafProfile {
    const fn subject(&self) -> LeafSubject<'static> {
        LeafSubject { organization: self.organization, common_name: Some(self.common_name) }
    }
}

/// The subject fields of a leaf certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeafSubject<'a> {
    pub(super) organization: Option<&'a str>,
    pub(super) common_name: Option<&'a str>,
}

/// Reads the certificate and key in `files`, and returns the facts that the renewal decision needs.
pub(super) fn inspect(
    profile: &LeafProfile,
    files: &CertificatePaths,
    authority: &CertificateAuthority,
    wanted: BTreeSet<String>,
) -> ObservedLeaf {
    let key = read_key(files);
    let pem = read_if_exists(&files.certificate).ok().flatten();
    let chain = der_certificates(&pem.unwrap_or_default());

    let is_current = |subject: LeafSubject<'_>| subject.organization == profile.organization && authority.is_in(&chain);
    let leaf = chain.first().and_then(|der| parse_leaf_facts(der, is_current, authority, key.as_ref()));
    ObservedLeaf { leaf, has_key: key.is_some(), wanted }
}

fn read_key(files: &CertificatePaths) -> Option<KeyPair> {
    read_if_exists(&files.key).ok().flatten().and_then(|pem| KeyPair::from_pem(&pem).ok())
}

/// Extracts the facts that the renewal decision needs from a certificate. If `is_named` rejects the subject, the
/// certificate is treated as if another CA had issued it, so that it is renewed.
pub(super) fn parse_leaf_facts(
    der: &[u8],
    is_named: impl Fn(LeafSubject<'_>) -> bool,
    authority: &CertificateAuthority,
    key: Option<&KeyPair>,
) -> Option<LeafFacts> {
    let (_, parsed) = X509Certificate::from_der(der).ok()?;
    let names = parsed
        .subject_alternative_name()
        .ok()
        .flatten()
        .map_or_default(|names| names.value.general_names.iter().filter_map(alt_name_text).collect());
    Some(LeafFacts {
        not_before: to_system_time(parsed.validity().not_before),
        not_after: to_system_time(parsed.validity().not_after),
        names,
        // Older versions issued certificates without an organization, and those must be renewed.
        is_of_our_authority: authority.issued(&parsed) && is_named(subject_of(&parsed)),
        matches_key: key
            .is_some_and(|key| key.public_key_raw() == parsed.public_key().subject_public_key.data.as_ref()),
    })
}

/// Returns true if the certificate's organization is the client program `name`. A certificate without an organization,
/// such as a copy of the shared client certificate, is accepted if `authority` issued it.
pub(super) fn belongs_to_program(der: &[u8], name: &str, authority: &CertificateAuthority) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(der) else { return false };
    organization_of(&parsed).map_or_else(|| authority.issued(&parsed), |found| found == name)
}

/// Returns the subject organization of a DER-encoded certificate.
#[must_use]
pub fn organization(der: &[u8]) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(der).ok()?;
    organization_of(&parsed).map(str::to_owned)
}

fn organization_of<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a str> {
    certificate.subject().iter_organization().next().and_then(|name| name.as_str().ok())
}

fn subject_of<'a>(certificate: &'a X509Certificate<'_>) -> LeafSubject<'a> {
    let common_name = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    LeafSubject { organization: organization_of(certificate), common_name }
}

pub(super) fn alt_name_text(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some(canonical_name(name)),
        GeneralName::IPAddress(bytes) => {
            let address = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            address.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok().map(|address| address.to_string())
        }
        _ => None,
    }
}

/// Issues and writes a leaf certificate, and returns its expiry. Reuses the existing key if it is readable, and
/// generates a new key otherwise.
pub(super) fn issue(
    profile: &LeafProfile,
    files: &CertificatePaths,
    authority: &CertificateAuthority,
    names: &BTreeSet<String>,
    now: SystemTime,
    lifetime: Duration,
) -> Result<SystemTime, PkiError> {
    let failed = |source| PkiError::Issue { name: profile.name.to_owned(), source };
    let key = if let Some(key) = read_key(files) {
        key
    } else {
        let key = generate_key().map_err(failed)?;
        durable::write_file(&files.key, key.serialize_pem().as_bytes(), files.key_access)?;
        key
    };
    let not_after = authority.leaf_expiry(now, lifetime);
    let text = sign(&key, profile.subject(), profile.is_server, names, now, not_after, authority).map_err(failed)?;
    durable::write_file(&files.certificate, text.as_bytes(), files.certificate_access)?;
    Ok(not_after)
}

/// Issues a launcher certificate that only exists in memory, for a server that has not stored `cas`. `data` is only
/// used to name the files in error messages.
pub fn temporary_launcher(cas: &CaBundle, data: &DataDir, now: SystemTime) -> Result<TlsIdentity, PkiError> {
    let failed = |source| PkiError::Issue { name: LAUNCHER_LEAF.to_owned(), source };
    let files = data.certificate(SERVER_CA);
    let authority = CertificateAuthority::parse(&files, &cas.server.certificate, cas.server.key.reveal(), now)?;
    let subject = LeafSubject { organization: Some(LAUNCHER_ORGANIZATION), common_name: Some("root") };
    let key = generate_key().map_err(failed)?;
    let not_after = authority.leaf_expiry(now, LEAF_LIFETIME);
    // A new machine's clock may be ahead of the cluster's clocks.
    let not_before = now - LEAF_LIFETIME;
    let pem = sign(&key, subject, false, &BTreeSet::new(), not_before, not_after, &authority).map_err(failed)?;
    let chain = parse_certificates(LAUNCHER_LEAF, pem.as_bytes())?;
    Ok(TlsIdentity { chain, key: PrivatePkcs8KeyDer::from(key.serialize_der()).into() })
}

/// Signs a certificate for `key`. Returns it as PEM, followed by the chain that clients need if they only trust a CA
/// higher up.
pub(super) fn sign(
    key: &KeyPair,
    subject: LeafSubject<'_>,
    is_server: bool,
    names: &BTreeSet<String>,
    now: SystemTime,
    not_after: SystemTime,
    authority: &CertificateAuthority,
) -> Result<String, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.not_before = (now - CLOCK_SKEW_TOLERANCE).into();
    params.not_after = not_after.into();

    params.distinguished_name = rcgen::DistinguishedName::new();
    if let Some(organization) = subject.organization {
        params.distinguished_name.push(DnType::OrganizationName, organization);
    }
    if let Some(common_name) = subject.common_name {
        params.distinguished_name.push(DnType::CommonName, common_name);
    }

    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if is_server {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }

    for name in names {
        params.subject_alt_names.push(match name.parse::<IpAddr>() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => SanType::DnsName(Ia5String::try_from(name.clone())?),
        });
    }

    let leaf = authority.signer().issue(&params, key)?;
    Ok(std::iter::once(leaf).chain(authority.chain().map(pem_text)).collect())
}

const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The DNS names and IP addresses that the server and peer certificates must include.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubjectAltNames(BTreeSet<String>);

impl SubjectAltNames {
    /// Returns a set of the given names and addresses, plus the loopback names.
    #[must_use]
    pub fn new<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let all: BTreeSet<String> = LOOPBACK_NAMES.into_iter().chain(names).map(canonical_name).collect();
        Self(all)
    }

    #[must_use]
    pub fn all(&self) -> &BTreeSet<String> {
        &self.0
    }

    /// Iterates over the names, each once and in its canonical form.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }
}

/// Returns the canonical form of a name or address. DNS names are case-insensitive, and an IP address can be written in
/// several ways.
pub(super) fn canonical_name(name: &str) -> String {
    name.parse::<IpAddr>().map_or_else(|_| name.to_ascii_lowercase(), |address| address.to_string())
}
