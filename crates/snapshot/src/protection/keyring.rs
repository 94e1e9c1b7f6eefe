//! Holds the backup keys of this process, and the options that govern them.
//!
//! A process calls [`configure`] when it loads its configuration. The token is read again on every use, so a rotation
//! or a restore takes effect without any notification.
//!
//! The program calls [`require_configuration`] first, so that a command that forgets [`configure`] can neither write a
//! backup nor trust one. Other users of the library have no keys and encrypt nothing until they configure the keyring.

use std::fs::File;
use std::path::PathBuf;

use parking_lot::Mutex;
use quorate_base::datadir::DataDir;
use quorate_base::durable::{self, WriteError};
use quorate_base::environment;
use quorate_base::secret::Secret;
use quorate_config::Config;
use quorate_config::encryption::{EncryptionConfig, EncryptionMode};
use quorate_pki::backup::BackupIdentity;
use quorate_pki::backup::stream::FileKey;
use quorate_pki::backup::{KeyId, TokenKey, key_file};
use quorate_pki::token;
use quorate_plan::authenticity::SignaturePolicy;

#[derive(Clone, Default)]
struct Keyring {
    /// True if the keyring may only be used once it has been configured.
    must_be_configured: bool,
    settings: EncryptionConfig,
    /// The data directory, which is `None` until the keyring has been configured.
    data: Option<DataDir>,
    /// The token from the configuration or the command line.
    given: Option<Secret>,
    /// Whether `given` takes precedence over `server/token`.
    prefers_given: bool,
    /// The password that `server/token` had when it was last read. An emergency snapshot needs it if the data directory
    /// is deleted under a running server.
    last_read: Option<Secret>,
    /// The keys from key files, each with the ID of the token that opened its file.
    learned: Vec<(KeyId, TokenKey)>,
    lent: Vec<FileKey>,
    lent_identities: Vec<BackupIdentity>,
}

impl Keyring {
    fn is_unconfigured(&self) -> bool {
        self.must_be_configured && self.data.is_none()
    }

    /// Returns the options. Without a configuration they are the strictest, which no backup can satisfy.
    fn settings(&self) -> EncryptionConfig {
        if !self.is_unconfigured() {
            let identities = [self.settings.identities.as_slice(), &self.lent_identities].concat();
            return EncryptionConfig { identities, ..self.settings.clone() };
        }
        let code = quorate_base::error::ErrorCode::InternalError.name();
        tracing::error!(code, "the backup keys were used before they were configured, so no backup is trusted");
        EncryptionConfig { mode: EncryptionMode::Recipients, requires_signature: true, ..EncryptionConfig::default() }
    }
}

static KEYRING: Mutex<Option<Keyring>> = Mutex::new(None);

fn with_keyring<T>(change: impl FnOnce(&mut Keyring) -> T) -> T {
    change(KEYRING.lock().get_or_insert_default())
}

/// Makes it an error to use the keyring in this process before it has been configured.
pub fn require_configuration() {
    with_keyring(|keyring| keyring.must_be_configured = true);
}

/// Sets the options and the sources of keys for a command. A configured token takes precedence over `server/token`.
pub fn configure(config: &Config) {
    configure_server(config);
    with_keyring(|keyring| keyring.prefers_given = true);
}

/// Like [`configure`], but the configured token only applies until `server/token` exists.
pub fn configure_server(config: &Config) {
    with_keyring(|keyring| {
        keyring.settings = config.snapshot.encryption.clone();
        keyring.data = Some(config.data());
        keyring.given.clone_from(&config.token);
        keyring.prefers_given = false;
    });
}

/// Forgets the token that was last read from the data directory, because the server has left that cluster.
pub fn forget_own_token() {
    with_keyring(|keyring| keyring.last_read = None);
}

/// Enforces signatures in this process, because the running server does.
pub fn require_signatures() {
    with_keyring(|keyring| keyring.settings.requires_signature = true);
}

/// Returns the options without reading or deriving any key.
#[must_use]
pub fn settings() -> EncryptionConfig {
    with_keyring(|keyring| keyring.settings())
}

pub(super) fn add_learned(opened_by: &KeyId, keys: &[TokenKey]) {
    with_keyring(|keyring| {
        for entry in keys.iter().map(|key| (opened_by.clone(), key.clone())) {
            if !keyring.learned.contains(&entry) {
                keyring.learned.push(entry);
            }
        }
    });
}

/// Lets this process open one encrypted file for as long as the value exists.
#[derive(Debug)]
pub struct LentFileKey(FileKey);

impl LentFileKey {
    #[must_use]
    pub fn new(key: FileKey) -> Self {
        with_keyring(|keyring| keyring.lent.push(key.clone()));
        Self(key)
    }
}

impl Drop for LentFileKey {
    fn drop(&mut self) {
        with_keyring(|keyring| {
            if let Some(at) = keyring.lent.iter().position(|key| *key == self.0) {
                keyring.lent.swap_remove(at);
            }
        });
    }
}

/// Lets this process use the private keys of a local command for as long as the value exists.
#[derive(Debug)]
pub struct LentIdentities(Vec<BackupIdentity>);

impl LentIdentities {
    #[must_use]
    pub fn new(identities: Vec<BackupIdentity>) -> Self {
        with_keyring(|keyring| keyring.lent_identities.extend_from_slice(&identities));
        Self(identities)
    }
}

impl Drop for LentIdentities {
    fn drop(&mut self) {
        with_keyring(|keyring| keyring.lent_identities.retain(|identity| !self.0.contains(identity)));
    }
}

/// Creates an unnamed file for the plain contents of an encrypted backup, and returns it with its directory. That is
/// `TMPDIR` if it is set, and otherwise `server/db` or `/tmp`. The snapshot directory may be shared, so it is never
/// used.
pub fn create_scratch_file() -> Result<(File, PathBuf), WriteError> {
    let own = with_keyring(|keyring| keyring.data.as_ref().map(DataDir::db));
    let create = |dir: PathBuf| durable::create_anonymous(&dir).map(|file| (file, dir));

    if let Some(dir) = own
        && environment::var("TMPDIR").is_none_or(str::is_empty)
        && let Ok(created) = create(dir)
    {
        return Ok(created);
    }
    create(quorate_base::host::temp_dir())
}

/// The token that signs new backups.
#[derive(Clone, Debug)]
pub struct SigningToken {
    pub key: TokenKey,
    pub(crate) password: Secret,
    /// The data directory, if this is the token in its `server/token`.
    pub(super) data: Option<DataDir>,
}

/// The keys that this process has at one moment.
#[derive(Clone, Debug, Default)]
pub struct BackupKeys {
    pub settings: EncryptionConfig,
    pub token: Option<SigningToken>,
    /// The keys of the tokens that preceded `token`.
    pub former: Vec<TokenKey>,
    /// The keys in the data directory, if another token was given. They are never written to that token's key file.
    unrelated: Vec<TokenKey>,
    pub(super) lent: Vec<FileKey>,
    /// True if the keyring should have been configured, but was not.
    pub(super) is_unconfigured: bool,
}

impl BackupKeys {
    /// Reads the keys. A token that cannot be read counts as missing. The first call blocks for tens of milliseconds.
    #[must_use]
    pub fn load() -> Self {
        Self::read(with_keyring(|keyring| keyring.clone()))
    }

    fn read(keyring: Keyring) -> Self {
        let settings = keyring.settings();
        let is_unconfigured = keyring.is_unconfigured();
        let Keyring { data, given, prefers_given, last_read, learned, lent, .. } = keyring;

        // A rotation stores the old key before it replaces the token, so read them in the opposite order.
        let own = data.as_ref().and_then(|data| token::load(data).ok()).filter(|found| !found.reveal().is_empty());
        if own.is_some() && own != last_read {
            with_keyring(|keyring| keyring.last_read.clone_from(&own));
        }
        let own = own.or(last_read);

        let stored = data.as_ref().and_then(|data| key_file::stored_keys(data).ok()).unwrap_or_default();

        let is_outdated = |given: &Secret| {
            data.as_ref().is_some_and(|data| matches!(token::current_token_if_former(data, given), Ok(Some(_))))
        };
        let given = given.filter(|given| !is_outdated(given)).and_then(|given| token::password_in(&given).ok());
        let given = given.filter(|given| own.as_ref().is_none_or(|own| prefers_given && own != given));

        let derive =
            |password: Secret, data| Some(SigningToken { key: TokenKey::derive(&password).ok()?, password, data });
        let own = own.and_then(|password| derive(password, data));
        let (token, mut former, unrelated) = match given {
            Some(given) => {
                (derive(given, None), Vec::new(), stored.into_iter().chain(own.map(|own| own.key)).collect())
            }
            None => (own, stored, Vec::new()),
        };

        let current = token.as_ref().map(|token| &token.key);
        for (opened_by, key) in learned {
            if current.into_iter().chain(&former).any(|known| *known.id() == opened_by) && !former.contains(&key) {
                former.push(key);
            }
        }
        former.retain(|key| Some(key) != current);

        Self { settings, token, former, unrelated, lent, is_unconfigured }
    }

    /// Returns the keys of all known tokens, starting with the current token.
    pub fn token_keys(&self) -> impl Iterator<Item = &TokenKey> {
        self.token.iter().map(|token| &token.key).chain(self.former.iter().rev()).chain(&self.unrelated)
    }

    #[must_use]
    pub fn is_current(&self, id: &KeyId) -> bool {
        self.token.as_ref().is_some_and(|token| token.key.id() == id)
    }

    /// Checks whether a token or an identity file provides the private key with this ID.
    #[must_use]
    pub fn has_key(&self, id: &KeyId) -> bool {
        self.token_keys().any(|key| key.id() == id)
            || self.settings.identities.iter().any(|identity| identity.recipient().id == *id)
    }

    #[must_use]
    pub fn signature_policy(&self) -> SignaturePolicy {
        SignaturePolicy {
            has_token: self.token.is_some(),
            encrypts: self.settings.is_on(),
            is_required: self.settings.requires_signature,
        }
    }
}

#[cfg(test)]
impl BackupKeys {
    pub(crate) fn with_former(key: TokenKey) -> Self {
        Self { former: vec![key], ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::error::{Diagnostic as _, ErrorCode};
    use quorate_plan::authenticity::is_enforced;

    use super::*;
    use crate::protection::new_backup::BackupProtection;

    #[test]
    fn an_unconfigured_keyring_is_only_an_error_inside_the_program() {
        let dir = tempfile::tempdir().unwrap();
        for (must_be_configured, is_configured, is_refused) in
            [(true, false, true), (true, true, false), (false, false, false)]
        {
            let data = is_configured.then(|| DataDir::new(dir.path()));
            let keys = BackupKeys::read(Keyring { must_be_configured, data, ..Keyring::default() });
            let code = BackupProtection::decide(&keys).err().map(|error| error.code());
            assert_eq!(code, is_refused.then_some(ErrorCode::InternalError));
            assert_eq!([keys.settings.is_on(), is_enforced(keys.signature_policy(), &[])], [is_refused; 2]);
        }
    }
}
