//! The bootstrap record, which stores the CAs, encrypted with the token (see [`crate::seal`]), in etcd under
//! `/quorate/bootstrap/`.
//!
//! Any client with full access can write to that prefix, so a record must be verified before it is trusted. Each record
//! has an HMAC whose key is derived from the private key of the server CA, which clients do not have. The cluster ID is
//! used to detect a stale record that came back with a restore. The token generation, which counts token rotations, is
//! used to detect an old record that a client has put back.

use aws_lc_rs::hmac;
use quorate_base::secret::Secret;
use serde::{Deserialize, Serialize};

use crate::authority::CaBundle;
use crate::error::PkiError;
use crate::seal::SealedCaBundle;
use crate::strength::PasswordStrength;

const VERSION: u32 = 1;
/// The salt and the label with which the HMAC key is derived.
const PURPOSE: &[u8] = b"quorate bootstrap record 1";
/// The maximum size of an encoded record. Real records are much smaller.
pub const MAX_RECORD_BYTES: usize = 384 << 10;

/// The etcd key prefix under which bootstrap records are stored.
pub const BOOTSTRAP_KEY_PREFIX: &str = "/quorate/bootstrap/";

/// The sealed CAs of a cluster, with the cluster ID and token generation that they belong to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootstrapRecord {
    version: u32,
    /// The cluster ID, in hexadecimal.
    pub cluster_id: String,
    /// The token generation, which increases with each token rotation.
    pub generation: u64,
    pub seal: SealedCaBundle,
    /// True if the token was hard to guess. Earlier versions do not set this field, and the HMAC does not cover it, so
    /// that they can still verify the record.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_strong_token: bool,
    /// True if the cluster uploads its archive unless `etcd-s3-archive` is set. The HMAC does not cover it either.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub uploads_archive: bool,
    /// The HMAC of the version, the cluster ID, the generation and the seal.
    #[serde(with = "hex::serde")]
    code: Vec<u8>,
}

/// The HMAC key that authenticates bootstrap records.
#[derive(Clone)]
pub struct RecordKey(hmac::Key);

impl std::fmt::Debug for RecordKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RecordKey(***)")
    }
}

impl RecordKey {
    /// Derives the key from the private key of the server CA in `bundle`.
    pub fn of(bundle: &CaBundle) -> Result<Self, PkiError> {
        Ok(Self(hmac::Key::new(hmac::HMAC_SHA256, &bundle.derive_key(PURPOSE)?)))
    }
}

impl BootstrapRecord {
    /// Creates a record and signs it with `key`.
    pub fn new(cluster_id: String, generation: u64, seal: SealedCaBundle, key: &RecordKey) -> Result<Self, PkiError> {
        let mut record = Self {
            version: VERSION,
            cluster_id,
            generation,
            seal,
            has_strong_token: false,
            uploads_archive: false,
            code: Vec::new(),
        };
        record.code = hmac::sign(&key.0, &record.signed_bytes()?).as_ref().to_vec();
        Ok(record)
    }

    /// Records the strength of `password`, with which the CAs were sealed. This can take a few milliseconds.
    #[must_use]
    pub fn with_strength_of(self, password: &Secret) -> Self {
        Self { has_strong_token: !PasswordStrength::of(password).is_weak(), ..self }
    }

    /// Parses and authenticates a record. Returns `None` unless a server with this key wrote it.
    #[must_use]
    pub fn read(bytes: &[u8], key: &RecordKey) -> Option<Self> {
        if bytes.len() > MAX_RECORD_BYTES {
            return None;
        }
        let record: Self = serde_json::from_slice(bytes).ok()?;
        let is_ours =
            record.version == VERSION && hmac::verify(&key.0, &record.signed_bytes().ok()?, &record.code).is_ok();
        is_ours.then_some(record)
    }

    /// Returns the seal from a record without authenticating the record. The seal is authenticated when it is opened.
    #[must_use]
    pub fn seal_in(bytes: &[u8]) -> Option<SealedCaBundle> {
        Self::unverified(bytes).map(|record| record.seal)
    }

    /// Parses a record without checking its HMAC, so any client may have written it.
    #[must_use]
    pub fn unverified(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > MAX_RECORD_BYTES {
            return None;
        }
        serde_json::from_slice(bytes).ok()
    }

    /// Returns the cluster ID from a record without authenticating the record.
    #[must_use]
    pub fn cluster_in(bytes: &[u8]) -> Option<String> {
        serde_json::from_slice::<Self>(bytes).ok().map(|record| record.cluster_id)
    }

    /// Returns the etcd key under which the record is stored.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{BOOTSTRAP_KEY_PREFIX}{}", self.seal.id())
    }

    /// Serializes the record as JSON, for storage in etcd.
    pub fn encode(&self) -> Result<Vec<u8>, PkiError> {
        serde_json::to_vec(self).map_err(|_| PkiError::Cryptography)
    }

    /// Returns the bytes that the HMAC covers.
    fn signed_bytes(&self) -> Result<Vec<u8>, PkiError> {
        serde_json::to_vec(&(self.version, &self.cluster_id, self.generation, &self.seal))
            .map_err(|_| PkiError::Cryptography)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::CaKeyPair;
    use crate::kdf::{KdfParameters, PasswordKey};

    #[test]
    fn only_what_a_server_of_the_cluster_wrote_is_read() {
        let ca = |name: &str| CaKeyPair { certificate: name.into(), key: Secret::new(format!("key of {name}")) };
        let bundle = CaBundle { server: ca("server"), peer: ca("peer"), client: None };
        let other = CaBundle { server: ca("another"), peer: ca("peer"), client: None };
        let kdf = KdfParameters::random().unwrap();
        let seal = SealedCaBundle::close(&bundle, &PasswordKey::derive("password", &kdf).unwrap(), &kdf).unwrap();
        let key = RecordKey::of(&bundle).unwrap();
        let record = BootstrapRecord::new("c1".into(), 3, seal, &key).unwrap();
        let bytes = record.encode().unwrap();
        assert!(bytes.len() < MAX_RECORD_BYTES / 2);
        assert_eq!(BootstrapRecord::read(&bytes, &key).as_ref(), Some(&record));
        assert_eq!(BootstrapRecord::seal_in(&bytes), Some(record.seal.clone()));
        assert_eq!(BootstrapRecord::read(&bytes, &RecordKey::of(&other).unwrap()), None);
        // Earlier versions ignore the mark, so it must not change the HMAC.
        let marked = record.clone().with_strength_of(&Secret::new("x7Kp2mQ9vT4bN8sL".into()));
        assert!(BootstrapRecord::read(&marked.encode().unwrap(), &key).unwrap().has_strong_token);
        assert_eq!(marked.with_strength_of(&Secret::new("password".into())), record);
        let text = String::from_utf8(bytes).unwrap();
        for changed in [
            text.replacen("\"generation\":3", "\"generation\":4", 1),
            text.replacen("\"c1\"", "\"c2\"", 1),
            text.replacen("\"memory_kib\":", "\"memory_kib\":1", 1),
            text.replacen("{\"version\":1", "{\"version\":2", 1),
            String::new(),
            "{}".into(),
            text.clone() + &" ".repeat(MAX_RECORD_BYTES),
        ] {
            assert_ne!(changed, text);
            assert_eq!(BootstrapRecord::read(changed.as_bytes(), &key), None);
        }
        assert!(!format!("{key:?}{record:?}").contains("key of"));
    }
}
