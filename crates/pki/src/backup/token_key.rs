//! Derives the backup key from the token's password, and signs with it.
//!
//! Every constant in this file is part of the backup format. Changing one would make existing backups unreadable.

use aws_lc_rs::hmac;
use bech32::{Bech32, Hrp};
use quorate_base::secret::Secret;
use serde::{Deserialize, Serialize};

use crate::backup::age_keys::{BackupIdentity, KeyId};
use crate::error::PkiError;
use crate::kdf::{KEY_BYTES, KdfParameters, PasswordKey};

const IDENTITY_PURPOSE: &[u8] = b"quorate backup x25519";
const POST_QUANTUM_PURPOSE: &[u8] = b"quorate backup mlkem768x25519";
const SIGNATURE_PURPOSE: &[u8] = b"quorate backup signature";

/// An HMAC-SHA256, together with the ID of the token key that made it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupSignature {
    pub key: KeyId,
    /// The HMAC in hexadecimal.
    pub hmac: String,
}

/// The backup key of one token. It is an age identity, from which the signing key is derived. An ordinary identity file
/// is therefore enough to store the keys of former tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenKey {
    identity: BackupIdentity,
    secret: PasswordKey,
    signing_key: PasswordKey,
}

fn encode_identity(prefix: &str, key: &[u8; KEY_BYTES]) -> Result<BackupIdentity, PkiError> {
    let text = bech32::encode::<Bech32>(Hrp::parse_unchecked(prefix), key).ok();
    text.and_then(|text| BackupIdentity::parse(&text)).ok_or(PkiError::Cryptography)
}

impl TokenKey {
    /// Derives the key from a token's password, without its CA hash. The first call for a password blocks for tens of
    /// milliseconds.
    pub fn derive(password: &Secret) -> Result<Self, PkiError> {
        let key = PasswordKey::derive_once(password.reveal(), &KdfParameters::FOR_BACKUPS)?;
        Self::from_secret(key.for_purpose(IDENTITY_PURPOSE)?)
    }

    fn from_secret(secret: [u8; KEY_BYTES]) -> Result<Self, PkiError> {
        let identity = encode_identity("age-secret-key-", &secret)?;
        let secret = PasswordKey::from_bytes(secret);
        Ok(Self { identity, signing_key: PasswordKey::from_bytes(secret.for_purpose(SIGNATURE_PURPOSE)?), secret })
    }

    /// Parses an X25519 line of an identity file.
    pub(super) fn parse(line: &str) -> Option<Self> {
        let (prefix, bytes) = bech32::decode(line).ok()?;
        if prefix.to_lowercase() != "age-secret-key-" {
            return None;
        }

        let secret = bytes.try_into().ok()?;
        Self::from_secret(secret).ok()
    }

    #[must_use]
    pub fn id(&self) -> &KeyId {
        &self.identity.recipient().id
    }

    #[must_use]
    pub fn identity(&self) -> &BackupIdentity {
        &self.identity
    }

    /// Returns the key material, from which every other key is derived with its own purpose.
    pub(crate) fn secret(&self) -> &PasswordKey {
        &self.secret
    }

    /// Returns the identity that takes the place of [`Self::identity`] next to post-quantum recipients, because age
    /// cannot mix the two kinds in one file.
    pub fn post_quantum_identity(&self) -> Result<BackupIdentity, PkiError> {
        encode_identity("age-secret-key-pq-", &self.secret.for_purpose(POST_QUANTUM_PURPOSE)?)
    }

    /// Returns the HMAC-SHA256 of `fields`. Each field is preceded by its length, so the boundaries cannot be moved.
    /// The first field should name the kind of thing that is signed.
    #[must_use]
    pub fn authenticate(&self, fields: &[&[u8]]) -> hmac::Tag {
        let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, self.signing_key.as_bytes()));
        for field in fields {
            context.update(&(field.len() as u64).to_be_bytes());
            context.update(field);
        }
        context.sign()
    }

    #[must_use]
    pub fn sign(&self, fields: &[&[u8]]) -> BackupSignature {
        BackupSignature { key: self.id().clone(), hmac: hex::encode(self.authenticate(fields)) }
    }

    #[must_use]
    pub fn has_signed(&self, fields: &[&[u8]], signature: &BackupSignature) -> bool {
        quorate_base::secret::is_same(&self.sign(fields).hmac, &signature.hmac)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values were computed independently, with Python's `argon2-cffi` and `hmac`, and with `age-keygen
    /// -y`.
    #[test]
    fn derivation_matches_the_pinned_vector() {
        let key = TokenKey::derive(&Secret::new("000102030405060708090a0b0c0d0e0f".into())).unwrap();
        assert_eq!(
            key.identity().reveal(),
            "AGE-SECRET-KEY-1QWS62F872TWZPHLYUGD972PT7HAXJPJT2XFP8TUNLMA4304T0T6SYMJP68"
        );
        assert_eq!(key.id().as_str(), "57585d04");
        assert_eq!(
            key.post_quantum_identity().unwrap().reveal(),
            "AGE-SECRET-KEY-PQ-1LHYKDWZYLXY3JZS978AQ0PKEMHRPQC88D953EA27HMDDZM35TJNQ6N9Y0W"
        );
        let signature = key.sign(&[b"ab", b"c"]);
        assert_eq!(signature.hmac, "4a06590e3067bfa7037a978c8a6b051c44cd9984c61bf12eb9eaddd44e5a557c");
        assert!(key.has_signed(&[b"ab", b"c"], &signature) && !key.has_signed(&[b"a", b"bc"], &signature));
        assert_eq!(TokenKey::parse(key.identity().reveal()), Some(key));
    }
}
