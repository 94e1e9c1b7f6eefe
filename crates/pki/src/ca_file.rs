//! Decides what each listener and connection within the cluster trusts. Start at [`CaFile::anchors`].
//!
//! A CA file has the signing CA, its chain, and any other CAs that are still trusted. A comment before each certificate
//! records which of these it is. The record therefore changes atomically with the certificates, and travels with them
//! to joining servers and into backups. Clients ignore the comments, and receive the whole file.
//!
//! A certificate without a comment stays trusted on etcd's ports, because an adopted etcd or quorate 0.6.0 trusted it.

use std::fmt::Write as _;

use quorate_base::datadir::{CertificatePaths, DataDir};
use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;

use crate::error::PkiError;
use crate::tls::{der_certificates, invalid, key_pair_in, pem_text, read, read_if_exists};
use crate::x509;

const COMMENT: &str = "# quorate-trust:";
const END_OF_CERTIFICATE: &str = "-----END CERTIFICATE-----";

/// Where a CA is trusted. Each scope includes the scopes before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrustScope {
    /// The CA is only a part of the chain that clients receive.
    Chain,
    /// On etcd's client port or peer port, and in connections to them.
    Etcd,
    /// Also between launchers. This is the signing CA, and the other CA of an unfinished rotation.
    Cluster,
}

impl TrustScope {
    const fn word(self) -> &'static str {
        match self {
            Self::Chain => "none",
            Self::Etcd => "etcd",
            Self::Cluster => "cluster",
        }
    }

    /// Returns the scope that a comment in `text` records. An unknown word grants nothing.
    fn recorded_in(text: &str) -> Option<Self> {
        let text = text.to_ascii_lowercase();
        let word = text.lines().rev().find_map(|line| line.trim().strip_prefix(COMMENT))?.trim();
        Some([Self::Etcd, Self::Cluster].into_iter().find(|scope| scope.word() == word).unwrap_or(Self::Chain))
    }
}

/// The certificates in the file of one CA, each with its [`TrustScope`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CaFile {
    certificates: Vec<(Vec<u8>, TrustScope)>,
    /// The certificate that matches the private key, if the key is known.
    signing: Option<Vec<u8>>,
    has_comments: bool,
}

impl CaFile {
    /// Parses a CA file. `key` is the PEM-encoded private key of the signing CA, or empty if it is not available.
    #[must_use]
    pub fn parse(pem: &str, key: &str) -> Self {
        let mut file = Self::default();
        for block in pem.split_inclusive(END_OF_CERTIFICATE) {
            let Some(der) = der_certificates(block).pop() else { continue };
            let recorded = TrustScope::recorded_in(block);
            file.has_comments |= recorded.is_some();
            file.add(&der, recorded.unwrap_or(TrustScope::Etcd));
        }

        let public_key = key_pair_in(key).ok().map(|key| key.public_key_raw().to_vec());
        let has_key = |der: &&[u8]| public_key.is_some() && x509::public_key(der) == public_key;
        file.signing = file.all().into_iter().find(has_key).map(<[u8]>::to_vec);

        for (der, scope) in &mut file.certificates {
            // 0.6.0 recorded no rotations, but only a cluster's servers have the key of a generated CA.
            let is_rotated = !file.has_comments && x509::generated_name(der).is_some();
            if file.signing.as_ref() == Some(der) || is_rotated {
                *scope = TrustScope::Cluster;
            }
        }
        file
    }

    /// Reads the file of the CA called `name`.
    pub fn load(data: &DataDir, name: &str) -> Result<Self, PkiError> {
        let files = data.certificate(name);
        let pem = read(&files.certificate)?;
        let key = read_if_exists(&files.key)?.unwrap_or_default();
        Self::parse(&String::from_utf8_lossy(&pem), &key).with_unrecorded_rotation(&files)
    }

    /// Adds the rotation that 0.6.0 has begun, if there is one. `files` are the paths of this CA.
    pub(crate) fn with_unrecorded_rotation(mut self, files: &CertificatePaths) -> Result<Self, PkiError> {
        if self.has_comments || self.certificates.len() < 2 {
            return Ok(self);
        }

        let name = files.certificate.file_name().unwrap_or_default().to_string_lossy();
        let staged = read_if_exists(&files.certificate.with_file_name(format!("next-{name}")))?;
        let staged_key = read_if_exists(&files.key.with_file_name(format!("next-{}", name.replace(".crt", ".key"))))?;
        let staged = Self::parse(&staged.unwrap_or_default(), &staged_key.unwrap_or_default());

        if let Some(other) = self.other_ca_of_rotation(&staged).map(<[u8]>::to_vec) {
            self.add(&other, TrustScope::Cluster);
        }
        Ok(self)
    }

    /// Returns the CA that does not sign, if 0.6.0 has added `staged` to this file.
    ///
    /// That version put the staged certificates first, and wrote no comments. It refused to rotate unless the old CA
    /// was the only root, or there was no root.
    fn other_ca_of_rotation<'a>(&'a self, staged: &'a Self) -> Option<&'a [u8]> {
        let all = self.all();
        let new = staged.signing()?;
        let earlier = all.strip_prefix(staged.all().as_slice())?;
        if staged.has_comments {
            return None;
        }
        if self.signing() != Some(new) {
            return Some(new);
        }

        let root_in = |certificates: &[&'a [u8]]| certificates.iter().copied().find(|der| x509::is_root(der));
        root_in(earlier).or(earlier.first().copied()).or_else(|| root_in(&all))
    }

    /// Returns the CAs that are trusted in `scope`, DER-encoded.
    #[must_use]
    pub fn anchors(&self, scope: TrustScope) -> Vec<&[u8]> {
        // Without the key or a comment, the signing CA could be any of them.
        let is_known = self.has_comments || self.signing.is_some();
        let needed = if is_known { scope } else { scope.min(TrustScope::Etcd) };
        self.certificates.iter().filter(|(_, granted)| *granted >= needed).map(|(der, _)| der.as_slice()).collect()
    }

    /// Returns the [`Self::anchors`] for rustls. `name` is only used in error messages.
    pub fn roots(&self, name: &str, scope: TrustScope) -> Result<RootCertStore, PkiError> {
        let mut roots = RootCertStore::empty();
        for der in self.anchors(scope) {
            roots.add(CertificateDer::from(der)).map_err(|error| invalid(name, error))?;
        }
        Ok(roots)
    }

    /// Returns the file that etcd is given, which lacks the certificates that are only a part of the chain.
    #[must_use]
    pub fn pem_for_etcd(&self) -> String {
        let mut trusted = self.clone();
        trusted.certificates.retain(|(_, scope)| *scope >= TrustScope::Etcd);
        trusted.commented_pem()
    }

    /// Returns the text of the file. A single certificate needs no comment. Neither do generated CAs, whose names
    /// identify them, so servers of 0.6.0 can take part in their rotation and end up with the same file.
    pub(crate) fn pem(&self) -> String {
        let are_roots_trusted =
            self.certificates.iter().all(|(der, scope)| *scope == TrustScope::Cluster || !x509::is_root(der));
        let is_evident = self.certificates.len() == 1 || (are_roots_trusted && !self.has_imported_ca());
        if is_evident { self.plain_pem() } else { self.commented_pem() }
    }

    /// Checks for a certificate that is neither a generated CA nor a cross-signed version of one.
    pub(crate) fn has_imported_ca(&self) -> bool {
        let all = self.all();
        let generated: Vec<&[u8]> = all.iter().copied().filter(|der| x509::generated_name(der).is_some()).collect();
        !all.iter().all(|der| generated.iter().any(|root| x509::have_same_key(root, der)))
    }

    pub(crate) fn plain_pem(&self) -> String {
        self.all().into_iter().map(pem_text).collect()
    }

    pub(crate) fn commented_pem(&self) -> String {
        let mut text = String::new();
        for (der, scope) in &self.certificates {
            let _ = write!(text, "{COMMENT} {}\n{}", scope.word(), pem_text(der));
        }
        text
    }

    /// Returns every certificate in the file, in order.
    pub(crate) fn all(&self) -> Vec<&[u8]> {
        self.certificates.iter().map(|(der, _)| der.as_slice()).collect()
    }

    pub(crate) fn signing(&self) -> Option<&[u8]> {
        self.signing.as_deref()
    }

    /// Returns the signing certificate, followed by its issuers.
    pub(crate) fn signing_chain(&self) -> Vec<&[u8]> {
        x509::with_issuers(self.signing().into_iter().collect(), &self.all())
    }

    /// Returns the [`Self::signing_chain`] up to its first root. Clients do not need any cross-signed roots above that.
    pub(crate) fn path_to_root(&self) -> Vec<&[u8]> {
        let mut chain = self.signing_chain();
        if let Some(root) = chain.iter().position(|der| x509::is_root(der)) {
            chain.truncate(root + 1);
        }
        chain
    }

    /// Returns the signing certificate and its cross-signed versions, followed by their issuers.
    pub(crate) fn all_chains(&self) -> Vec<&[u8]> {
        let Some(signing) = self.signing() else { return Vec::new() };
        let is_cross_signed = |der: &&[u8]| x509::is_root(signing) && x509::have_same_key(der, signing);

        let mut versions = vec![signing];
        versions.extend(self.all().into_iter().filter(|der| !x509::is_root(der)).filter(is_cross_signed));
        x509::with_issuers(versions, &self.all())
    }

    /// Returns the CAs of an unfinished rotation that do not sign.
    pub(crate) fn other_cas(&self) -> Vec<&[u8]> {
        self.anchors(TrustScope::Cluster).into_iter().filter(|der| Some(*der) != self.signing()).collect()
    }

    /// Returns a file that only trusts the first certificate in `chain`, which signs.
    pub(crate) fn of_chain(chain: &[&[u8]]) -> Self {
        let mut file = Self { signing: chain.first().map(|der| der.to_vec()), has_comments: true, ..Self::default() };
        for (index, der) in chain.iter().enumerate() {
            file.add(der, if index == 0 { TrustScope::Cluster } else { TrustScope::Chain });
        }
        file
    }

    /// Appends the certificates of `other`. A certificate that both files have gets the wider scope.
    pub(crate) fn merge(&mut self, other: &Self) {
        for (der, scope) in &other.certificates {
            self.add(der, *scope);
        }
    }

    /// Limits the CAs of an abandoned rotation to etcd's ports, where they may have been trusted before.
    pub(crate) fn abandon_rotation(&mut self) {
        for (der, scope) in &mut self.certificates {
            if self.signing.as_ref() != Some(der) {
                *scope = TrustScope::Etcd.min(*scope);
            }
        }
    }

    /// Returns the file without the signing CA and the other CA of a rotation.
    pub(crate) fn without_own_cas(mut self) -> Self {
        let own: Vec<Vec<u8>> = self.anchors(TrustScope::Cluster).into_iter().map(<[u8]>::to_vec).collect();
        self.certificates.retain(|(der, _)| !own.iter().any(|own| x509::have_same_key(der, own)));
        self
    }

    fn add(&mut self, der: &[u8], scope: TrustScope) {
        match self.certificates.iter_mut().find(|(known, _)| known == der) {
            Some((_, granted)) => *granted = scope.max(*granted),
            None => self.certificates.push((der.to_vec(), scope)),
        }
    }
}

/// Loads the CAs that etcd trusts on the port of the CA called `name`.
pub fn etcd_roots(data: &DataDir, name: &str) -> Result<RootCertStore, PkiError> {
    CaFile::load(data, name)?.roots(name, TrustScope::Etcd)
}

/// Returns the paths of the file from which etcd reads what it trusts on the port of the CA called `name`.
#[must_use]
pub fn etcd_trust_file(data: &DataDir, name: &str) -> CertificatePaths {
    data.certificate(&format!("trusted-{name}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::SERVER_CA;
    use crate::fixtures::{TestCa, data};

    fn names(anchors: Vec<&[u8]>) -> String {
        let name = |der| x509::subject(der).trim_start_matches("CN=").to_owned();
        anchors.into_iter().map(name).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn files_of_0_6_0_keep_their_trust_on_etcds_ports_only() {
        let root = TestCa::root("root");
        let other = TestCa::root("other");
        let generated = TestCa::root("quorate-etcd-1");
        let sub = root.below("sub");

        // Each row has the file, the signing CA, the staged file, and the CAs that launchers trust.
        let rows: [(&[&TestCa], &TestCa, &[&TestCa], &str); 9] = [
            (&[&sub, &root], &sub, &[], "sub"),
            (&[&other, &root], &root, &[], "root"),
            (&[&generated, &root], &root, &[], "quorate-etcd-1 root"),
            (&[&sub, &root], &sub, &[&other], "sub"),
            (&[&sub, &root, &other], &other, &[&sub, &root], "sub other"),
            (&[&sub, &root, &other], &sub, &[&sub, &root], "sub other"),
            (&[&sub, &root], &root, &[&sub, &root], "sub root"),
            (&[&sub, &root], &sub, &[&sub, &root], "sub root"),
            (&[&other, &sub], &other, &[&other], "other sub"),
        ];
        for (file, signing, staged, expected) in rows {
            let (_dir, data) = data();
            TestCa::write(&data.certificate(SERVER_CA), file, signing);
            if let Some(first) = staged.first() {
                TestCa::write(&data.certificate("next-server-ca"), staged, first);
            }

            let loaded = CaFile::load(&data, SERVER_CA).unwrap();
            assert_eq!(names(loaded.anchors(TrustScope::Cluster)), expected);
            assert_eq!(loaded.anchors(TrustScope::Etcd).len(), file.len(), "{expected}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn recorded_scopes_are_read_back(scopes in prop::collection::vec(0..3_usize, 1..5), is_edited: bool) {
            let signing = TestCa::root("signing");
            let mut file = CaFile::of_chain(&[&signing.der()]);
            for scope in scopes {
                let scope = [TrustScope::Chain, TrustScope::Etcd, TrustScope::Cluster][scope];
                file.add(&TestCa::root("quorate-etcd-other").der(), scope);
            }

            let mut text = file.pem();
            if is_edited {
                text = text.replace(COMMENT, " # Quorate-Trust: ").replace('\n', "\r\n");
            }
            prop_assert_eq!(&CaFile::parse(&text, &signing.key()), &file);

            let for_etcd = CaFile::parse(&file.pem_for_etcd(), "");
            prop_assert_eq!(for_etcd.all(), file.anchors(TrustScope::Etcd));
            prop_assert_eq!(for_etcd.anchors(TrustScope::Cluster), file.anchors(TrustScope::Cluster));
        }
    }
}
