//! CAs and data directories for this crate's tests.

use quorate_base::datadir::{CertificatePaths, DataDir};
use quorate_base::secret::Secret;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair};

use crate::{CaBundle, CaKeyPair, CaSource, EtcdState, SubjectAltNames};

/// A CA of some organization.
pub(crate) struct TestCa(CertifiedIssuer<'static, KeyPair>);

impl TestCa {
    fn parameters(name: &str) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    }

    pub(crate) fn root(name: &str) -> Self {
        Self::root_with(name, |_| {})
    }

    pub(crate) fn root_with(name: &str, change: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut params = Self::parameters(name);
        change(&mut params);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    pub(crate) fn below(&self, name: &str) -> Self {
        self.below_with(name, |_| {})
    }

    pub(crate) fn below_with(&self, name: &str, change: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut params = Self::parameters(name);
        change(&mut params);
        Self(CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), &self.0).unwrap())
    }

    /// Issues another certificate for the key of `ca`.
    pub(crate) fn reissue(&self, ca: &Self, name: &str) -> Self {
        let key = KeyPair::from_pem(&ca.key()).unwrap();
        Self(CertifiedIssuer::signed_by(Self::parameters(name), key, &self.0).unwrap())
    }

    pub(crate) fn der(&self) -> Vec<u8> {
        self.0.der().to_vec()
    }

    pub(crate) fn key(&self) -> String {
        self.0.key().serialize_pem()
    }

    /// Returns the first CA in `chain` as an operator would supply it.
    pub(crate) fn pair(chain: &[&Self]) -> CaKeyPair {
        CaKeyPair { certificate: chain.iter().map(|ca| ca.0.pem()).collect(), key: Secret::new(chain[0].key()) }
    }

    /// Returns a bundle with the first CA in `chain` as its server CA, and a generated peer CA.
    pub(crate) fn bundle(chain: &[&Self]) -> CaBundle {
        CaBundle { server: Self::pair(chain), peer: CaKeyPair::create(crate::PEER_CA).unwrap(), client: None }
    }

    /// Writes a CA file as 0.6.0 did.
    pub(crate) fn write(files: &CertificatePaths, certificates: &[&Self], signing: &Self) {
        std::fs::write(&files.certificate, Self::pair(certificates).certificate).unwrap();
        std::fs::write(&files.key, signing.key()).unwrap();
    }
}

pub(crate) fn data() -> (tempfile::TempDir, DataDir) {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::new(dir.path());
    data.prepare_for_lock().unwrap();
    data.prepare().unwrap();
    (dir, data)
}

/// Returns the data directory of a server that has joined a cluster with these CAs.
pub(crate) fn joined(bundle: &CaBundle) -> (tempfile::TempDir, DataDir) {
    let (dir, data) = data();
    crate::ensure(&data, &SubjectAltNames::new([]), CaSource::Received(bundle), EtcdState::Stopped).unwrap();
    (dir, data)
}
