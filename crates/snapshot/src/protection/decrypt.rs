//! Finds the key for an encrypted backup. A missing key is never treated as damage, so it cannot get a backup marked as
//! corrupt, skipped or pruned.

use quorate_base::error::diagnostic;
use quorate_base::text::escape_control;
use quorate_pki::backup::stream::{AgeHeader, DecryptError, FileKey};
use quorate_pki::seal::SealedCaBundle;

use crate::manifest::{EncryptionKey, Manifest};
use crate::protection::keyring::BackupKeys;

/// No key of this process opens an encrypted backup.
#[derive(Debug, thiserror::Error)]
#[error("{location} is encrypted, and no key here opens it")]
pub struct KeyMissing {
    location: String,
    #[source]
    needed: Option<NeededKeys>,
    /// True if the file has been compared with the SHA-256 in its manifest, and matches.
    pub is_intact: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("it is encrypted for {}{}", join(keys, " and "), if available.is_empty() {
    String::new()
} else {
    format!(", but this command only has {}", join(available, " and "))
})]
struct NeededKeys {
    keys: Vec<EncryptionKey>,
    available: Vec<String>,
    has_token: bool,
}

fn join(items: &[impl ToString], separator: &str) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(separator)
}

diagnostic! { KeyMissing {
    Self { needed: Some(needed), .. } if !needed.keys.iter().any(EncryptionKey::is_token) => SnapshotKeyMissing(
        "pass the private key of a recipient with --identity FILE"
    ),
    Self { needed: Some(NeededKeys { has_token: true, .. }), .. } => SnapshotKeyMissing(
        "this token does not open the backup. Check that it belongs to this cluster and is not older than the backup, \
         and pass the right token with --token-file FILE. A newer token also needs the .keys directory next to the \
         snapshots. A recipient's private key works too, with --identity FILE"
    ),
    Self { .. } => SnapshotKeyMissing(
        "pass the cluster's token with --token-file FILE, or the private key of a recipient with --identity FILE. A token \
         that is newer than the backup also needs the .keys directory next to the snapshots"
    ),
}}

impl KeyMissing {
    /// Creates the error for the backup at `location`. The manifest, if there is one, names the keys that would open
    /// it.
    #[must_use]
    pub fn new(location: &str, manifest: Option<&Manifest>) -> Self {
        let keys = manifest.and_then(|manifest| manifest.encryption.as_ref()).map(|found| found.keys.clone());
        let needed = keys.filter(|keys| (1..=64).contains(&keys.len())).map(|keys| {
            let own = BackupKeys::load();
            let identities = own.settings.identities.iter().map(|one| format!("identity {}", one.recipient().id));
            let token = own.token.iter().map(|token| format!("token key {}", token.key.id()));
            let unread = own.settings.unread_identities().map(|list| format!("no identity ({list})"));
            NeededKeys {
                keys,
                available: token.chain(identities).chain(unread).collect(),
                has_token: own.token.is_some(),
            }
        });
        Self { location: escape_control(location), needed, is_intact: false }
    }
}

impl BackupKeys {
    /// Returns the key of the file that starts with `header`.
    pub fn file_key(&self, header: &AgeHeader) -> Result<FileKey, DecryptError> {
        if let Some(lent) = self.lent.iter().find(|key| header.accepts(key)) {
            return Ok(lent.clone());
        }
        let is_post_quantum = header.is_post_quantum();
        let of_tokens = self.token_keys().filter_map(|key| {
            if is_post_quantum { key.post_quantum_identity().ok() } else { Some(key.identity().clone()) }
        });
        let identities = of_tokens.chain(self.settings.identities.iter().cloned());
        let mut attempts = identities.map(|identity| header.unwrap_key(&identity));
        attempts.find(|attempt| !matches!(attempt, Err(DecryptError::NoKey))).unwrap_or(Err(DecryptError::NoKey))
    }

    /// Returns the sealed CAs in a manifest, and decrypts them first if they are only for recipients.
    #[must_use]
    pub fn seal_of(&self, manifest: &Manifest) -> Option<SealedCaBundle> {
        manifest.seal.clone().or_else(|| {
            let file = hex::decode(manifest.encryption.as_ref()?.seal.as_ref()?).ok()?;
            let mut rest = &file[..];
            let header = AgeHeader::read(&mut rest).ok()?;
            serde_json::from_reader(header.decrypt(&self.file_key(&header).ok()?, rest).ok()?).ok()
        })
    }

    /// Checks, without reading the snapshot, whether its manifest names a key that is available here.
    #[must_use]
    pub fn can_open(&self, manifest: &Manifest) -> bool {
        manifest.encryption.as_ref().is_none_or(|found| found.keys.iter().any(|key| self.has_key(&key.id)))
    }

    /// Like [`Self::can_open`], but gives the benefit of the doubt to keys whose ID is unknown. Those are a lent file
    /// key, and the post-quantum form of a token key in an identity file.
    #[must_use]
    pub fn might_open(&self, manifest: &Manifest) -> bool {
        let has_post_quantum = self.settings.identities.iter().any(|identity| identity.recipient().is_post_quantum());
        let names_no_key = manifest.encryption.as_ref().is_some_and(|found| found.keys.is_empty());
        self.can_open(manifest) || names_no_key || has_post_quantum || !self.lent.is_empty()
    }
}
