//! Derives a key from the token's password with argon2id (RFC 9106). The key is used both to prove knowledge of the
//! token and to seal the CAs.
//!
//! The derivation parameters are stored or sent along with each seal and proof. Parameters from another server are
//! capped, because deriving a key costs CPU time and memory before anything has been authenticated. A server derives
//! the key for its own salt only once, and caches it.

use std::sync::Arc;

use argon2::{Algorithm, Argon2, Params, Version};
use aws_lc_rs::hkdf;
use parking_lot::Mutex;
use quorate_base::random;
use quorate_base::secret::Secret;
use serde::{Deserialize, Serialize};

use crate::error::PkiError;

/// The length of every derived key.
pub const KEY_BYTES: usize = 32;
/// 19 MiB with two passes is OWASP's first recommendation for argon2id. It takes about 30 ms.
const MEMORY_KIB: u32 = if cfg!(feature = "fault-injection") { TEST_MEMORY_KIB } else { 19 << 10 };
/// Tests use less memory because they derive thousands of keys.
const TEST_MEMORY_KIB: u32 = 1 << 10;
const PASSES: u32 = 2;
/// The size of a client's key cache. The client needs one key for each server that it connects to.
const MAX_CACHED_KEYS: usize = 16;
/// The most expensive parameters accepted from another server. They take about 100 ms per key.
const MAX_MEMORY_KIB: u32 = 64 << 10;
const MAX_PASSES: u32 = 4;

/// The salt and cost parameters with which a key is derived from the password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KdfParameters {
    #[serde(with = "hex::serde")]
    salt: [u8; 16],
    memory_kib: u32,
    passes: u32,
}

impl KdfParameters {
    /// The parameters for the backup key. They are fixed, even in tests, because the token alone must be enough to
    /// decrypt a backup.
    pub(super) const FOR_BACKUPS: Self = Self { salt: *b"quorate-backup-1", memory_kib: 19 << 10, passes: 2 };

    /// Returns true if these parameters are cheaper than the defaults.
    #[must_use]
    pub const fn is_weak(&self) -> bool {
        self.memory_kib < MEMORY_KIB || self.passes < PASSES
    }

    /// Returns the default parameters with a new random salt.
    pub fn random() -> Result<Self, PkiError> {
        let salt = random::random_bytes().map_err(PkiError::Random)?;
        Ok(Self { salt, memory_kib: MEMORY_KIB, passes: PASSES })
    }
}

/// A key derived from the token's password.
#[derive(Clone, PartialEq, Eq)]
pub struct PasswordKey([u8; KEY_BYTES]);

impl std::fmt::Debug for PasswordKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PasswordKey(***)")
    }
}

impl PasswordKey {
    pub(super) const fn from_bytes(key: [u8; KEY_BYTES]) -> Self {
        Self(key)
    }

    pub(super) const fn as_bytes(&self) -> &[u8; KEY_BYTES] {
        &self.0
    }

    /// Derives the key. Blocks for tens of milliseconds.
    ///
    /// # Errors
    /// Fails if the parameters exceed the cost limits, or are below argon2's minimum.
    pub fn derive(password: &str, parameters: &KdfParameters) -> Result<Self, PkiError> {
        let KdfParameters { salt, memory_kib, passes } = *parameters;
        if memory_kib > MAX_MEMORY_KIB || passes > MAX_PASSES {
            return Err(PkiError::KdfParameters);
        }
        let parameters = Params::new(memory_kib, passes, 1, Some(KEY_BYTES)).map_err(|_| PkiError::KdfParameters)?;
        let mut key = [0; KEY_BYTES];
        Argon2::new(Algorithm::Argon2id, Version::V0x13, parameters)
            .hash_password_into(password.as_bytes(), &salt, &mut key)
            .map_err(|_| PkiError::KdfParameters)?;
        Ok(Self(key))
    }

    /// Derives the key like [`Self::derive`], but caches it for the rest of the process. This is intended for clients,
    /// which repeatedly connect to servers whose parameters do not change.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::derive`].
    pub fn derive_once(password: &str, parameters: &KdfParameters) -> Result<Self, PkiError> {
        static CACHE: KeyCache = KeyCache(Mutex::new(Vec::new()));
        CACHE.get_or_derive(password, parameters, || Self::derive(password, parameters))
    }

    /// Derives an independent subkey for one purpose, with HKDF-SHA256 (RFC 5869).
    pub(super) fn for_purpose(&self, purpose: &[u8]) -> Result<[u8; KEY_BYTES], PkiError> {
        let mut key = [0; KEY_BYTES];
        hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, &self.0)
            .expand(&[purpose], hkdf::HKDF_SHA256)
            .and_then(|expanded| expanded.fill(&mut key))
            .map_err(|_| PkiError::Cryptography)?;
        Ok(key)
    }
}

struct CachedKey {
    password: Secret,
    parameters: KdfParameters,
    /// Locked during the derivation, because many tasks of a starting server need the same key at once.
    key: Mutex<Option<PasswordKey>>,
}

/// The most recently added keys, oldest first.
struct KeyCache(Mutex<Vec<Arc<CachedKey>>>);

impl KeyCache {
    fn entry(&self, password: &str, parameters: &KdfParameters) -> Arc<CachedKey> {
        let mut all = self.0.lock();
        if let Some(found) = all.iter().find(|one| one.password.reveal() == password && one.parameters == *parameters) {
            return found.clone();
        }
        if all.len() == MAX_CACHED_KEYS {
            all.remove(0);
        }
        let password = Secret::new(password.to_owned());
        let new = Arc::new(CachedKey { password, parameters: *parameters, key: Mutex::new(None) });
        all.push(new.clone());
        new
    }

    fn get_or_derive(
        &self,
        password: &str,
        parameters: &KdfParameters,
        derive: impl FnOnce() -> Result<PasswordKey, PkiError>,
    ) -> Result<PasswordKey, PkiError> {
        let entry = self.entry(password, parameters);
        let mut cached = entry.key.lock();
        let key = cached.take().map_or_else(derive, Ok)?;
        Ok(cached.insert(key).clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_callers_share_one_derivation() {
        let (cache, count, parameters) = (KeyCache(Mutex::default()), Mutex::new(0), &KdfParameters::FOR_BACKUPS);
        let derive = || {
            *count.lock() += 1;
            PasswordKey::derive("a", parameters)
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| cache.get_or_derive("a", parameters, derive).unwrap());
            }
        });
        assert_eq!(*count.lock(), 1);
    }

    #[test]
    fn the_same_password_and_salt_give_the_same_key() {
        let parameters = KdfParameters::random().unwrap();
        let key = PasswordKey::derive("a", &parameters).unwrap();
        assert!(PasswordKey::derive("a", &parameters).unwrap() == key);
        assert!(PasswordKey::derive("b", &parameters).unwrap() != key);
        assert!(PasswordKey::derive("a", &KdfParameters::random().unwrap()).unwrap() != key);
        assert!(key.for_purpose(b"x").unwrap() != key.for_purpose(b"y").unwrap());
        assert!(!format!("{key:?}").contains(&hex::encode(key.0)));
    }

    #[test]
    fn a_kept_key_is_that_of_its_password_and_parameters() {
        let cheap = || KdfParameters { memory_kib: 8, passes: 1, ..KdfParameters::random().unwrap() };
        let all: Vec<KdfParameters> = (0..=MAX_CACHED_KEYS).map(|_| cheap()).collect();
        for parameters in all.iter().chain(&all) {
            for password in ["a", "b"] {
                let key = PasswordKey::derive_once(password, parameters).unwrap();
                assert!(key == PasswordKey::derive(password, parameters).unwrap());
            }
        }
    }

    #[test]
    fn parameters_of_others_are_bounded() {
        let good = KdfParameters::random().unwrap();
        for bad in [
            KdfParameters { memory_kib: MAX_MEMORY_KIB + 1, ..good },
            KdfParameters { passes: MAX_PASSES + 1, ..good },
            KdfParameters { memory_kib: u32::MAX, passes: u32::MAX, ..good },
            KdfParameters { memory_kib: 0, ..good },
            KdfParameters { passes: 0, ..good },
        ] {
            assert!(matches!(PasswordKey::derive("a", &bad), Err(PkiError::KdfParameters)), "{bad:?}");
        }
    }
}
