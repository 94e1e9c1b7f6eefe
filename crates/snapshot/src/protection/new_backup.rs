//! Decides who can decrypt a new backup and which key signs it. If the configured protection is not possible, the
//! backup fails.

use quorate_base::error::diagnostic;
use quorate_config::encryption::{EncryptionMode, UnreadKeyList};
use quorate_pki::PkiError;
use quorate_pki::backup::stream::EncryptingWriter;
use quorate_pki::backup::{BackupRecipient, TokenKey};
use quorate_pki::seal::SealedCaBundle;
use quorate_pki::strength::PasswordStrength;

use crate::manifest::{EncryptionKey, ManifestEncryption};
use crate::protection::keyring::{BackupKeys, SigningToken};

/// The reason why a backup cannot be protected as configured.
#[derive(Debug, thiserror::Error)]
pub enum ProtectionError {
    #[error("the backup must be {0} with the cluster token, but there is no token")]
    NoToken(&'static str),
    #[error("the token is too easy to guess to encrypt backups with it")]
    WeakToken,
    #[error("the backup must be encrypted, but there are no recipients")]
    NoRecipients,
    #[error("backups are paused, because a recipient could not decrypt them: {0}")]
    RecipientsUnread(UnreadKeyList),
    #[error("encrypted snapshots are always compressed with zstd, so zip is not possible")]
    Zip,
    #[error("this command's configuration turns encryption on, but the running server does not encrypt")]
    ServerDoesNotEncrypt,
    #[error("the backup keys were used before they were configured")]
    Unconfigured,
    #[error(transparent)]
    Key(#[from] PkiError),
}

diagnostic! { ProtectionError [Key] {
    Self::NoToken(_) => EncryptionUnavailable(
        "pass a token with --token-file. To create one, run `openssl rand -hex 16`, and keep a copy somewhere safe"
    ),
    Self::WeakToken => EncryptionUnavailable(
        "use a random token, such as the output of `openssl rand -hex 16`. On a server, run: quorate token rotate"
    ),
    Self::NoRecipients => EncryptionUnavailable("set etcd-snapshot-recipients-file"),
    Self::RecipientsUnread(_) => EncryptionUnavailable("put that file in place. Backups then resume by themselves"),
    Self::Unconfigured => InternalError("report this bug, together with the command that you ran"),
    Self::Zip => Usage("omit --snapshot-compress"),
    Self::ServerDoesNotEncrypt => EncryptionUnavailable(
        "set etcd-snapshot-encryption in the server's configuration, and then reload it: systemctl reload quorate-server"
    ),
}}

/// How a new backup is encrypted and signed.
#[derive(Clone, Debug, Default)]
pub struct BackupProtection {
    /// The public keys to encrypt to. It is empty if encryption is off.
    pub recipients: Vec<BackupRecipient>,
    /// The description of `recipients` for a manifest.
    pub encryption: Option<ManifestEncryption>,
    /// The key that signs the backup, if there is a token.
    pub signer: Option<TokenKey>,
}

impl BackupProtection {
    /// Returns the key that signs a backup or a record. This works without the recipients.
    pub fn signer(keys: &BackupKeys) -> Result<Option<TokenKey>, ProtectionError> {
        match &keys.token {
            _ if keys.is_unconfigured => Err(ProtectionError::Unconfigured),
            Some(token) => Ok(Some(token.key.clone())),
            None if keys.settings.requires_signature => Err(ProtectionError::NoToken("signed")),
            None if keys.settings.mode == EncryptionMode::Token => Err(ProtectionError::NoToken("encrypted")),
            None => Ok(None),
        }
    }

    pub fn decide(keys: &BackupKeys) -> Result<Self, ProtectionError> {
        let signer = Self::signer(keys)?;
        let settings = &keys.settings;
        let token = keys.token.as_ref();
        if let Some(list) = settings.unread_recipients() {
            return Err(ProtectionError::RecipientsUnread(list.clone()));
        }

        let mut recipients = settings.recipients.clone();
        let mut described: Vec<_> = recipients.iter().map(EncryptionKey::of_recipient).collect();
        match settings.mode {
            EncryptionMode::Off => return Ok(Self { signer, ..Self::default() }),
            EncryptionMode::Recipients if recipients.is_empty() => return Err(ProtectionError::NoRecipients),
            EncryptionMode::Recipients => {}
            EncryptionMode::Token => {
                let token = token.ok_or(ProtectionError::NoToken("encrypted"))?;
                if PasswordStrength::of(&token.password).is_weak() {
                    return Err(ProtectionError::WeakToken);
                }
                let is_post_quantum = recipients.iter().any(BackupRecipient::is_post_quantum);
                let identity =
                    if is_post_quantum { token.key.post_quantum_identity()? } else { token.key.identity().clone() };
                recipients.insert(0, identity.recipient().clone());
                described.insert(0, EncryptionKey::of_token(&token.key));
            }
        }
        Ok(Self { recipients, encryption: Some(ManifestEncryption { keys: described, seal: None }), signer })
    }

    /// Returns the seal to put in the manifest. If only recipients can decrypt the backup, the token must not give away
    /// the CAs either, so the seal is encrypted to them and moved into [`Self::encryption`].
    pub(crate) fn place_seal(&mut self, seal: SealedCaBundle, token: Option<&SigningToken>) -> Option<SealedCaBundle> {
        let Some(encryption) = &mut self.encryption else { return Some(seal) };
        let seal = token.and_then(|token| seal.with_backup_copy(&token.password).ok()).unwrap_or(seal);
        if encryption.keys.iter().any(EncryptionKey::is_token) {
            return Some(seal);
        }
        // If this fails, a restore still finds the seal inside the snapshot.
        let mut writer = EncryptingWriter::begin(&self.recipients, Vec::new()).ok()?;
        serde_json::to_writer(&mut writer, &seal).ok()?;
        encryption.seal = Some(hex::encode(writer.finish().ok()?));
        None
    }
}
