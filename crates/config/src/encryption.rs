//! The settings for encrypted and signed backups.

use std::fmt;
use std::path::{Path, PathBuf};

use quorate_base::text::escape_control;
use quorate_pki::backup::{self, BackupIdentity, BackupRecipient};

use crate::key_list;
use crate::options::{ETCD_SNAPSHOT_IDENTITY_FILE, ETCD_SNAPSHOT_RECIPIENTS_FILE, OptionSpec};

/// Selects who can decrypt new backups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EncryptionMode {
    /// Backups are not encrypted.
    #[default]
    Off,
    /// The cluster token and the recipients can decrypt them.
    Token,
    /// Only the recipients can decrypt them.
    Recipients,
}

impl EncryptionMode {
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Token => "token",
            Self::Recipients => "recipients",
        }
    }
}

/// The options for encrypted and signed backups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncryptionConfig {
    pub mode: EncryptionMode,
    pub recipients: Vec<BackupRecipient>,
    pub identities: Vec<BackupIdentity>,
    /// The value of `etcd-snapshot-require-signature`. Encryption requires signatures regardless of it.
    pub requires_signature: bool,
    /// The configured files whose keys are missing from `recipients` and `identities`.
    pub unread: Vec<UnreadKeyList>,
    /// The files that have left `unread` since the configuration was read. They may still be growing.
    pub late: Vec<UnreadKeyList>,
}

/// A recipients file or an identity file that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreadKeyList {
    pub option: &'static OptionSpec,
    pub path: PathBuf,
    pub why: String,
}

impl fmt::Display for UnreadKeyList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = escape_control(&self.path.display().to_string());
        write!(f, "cannot use {path} as `{}`: {}", self.option.name, self.why)
    }
}

impl EncryptionConfig {
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.mode != EncryptionMode::Off
    }

    /// Returns the recipients as lines of a recipients file.
    #[must_use]
    pub fn recipient_lines(&self) -> Vec<String> {
        self.recipients.iter().map(BackupRecipient::to_line).collect()
    }

    /// Returns the recipients file if it is unusable. No backup may be written then, because a recipient could not
    /// decrypt it.
    #[must_use]
    pub fn unread_recipients(&self) -> Option<&UnreadKeyList> {
        self.unread.iter().find(|list| *list.option == ETCD_SNAPSHOT_RECIPIENTS_FILE)
    }

    #[must_use]
    pub fn unread_identities(&self) -> Option<&UnreadKeyList> {
        self.unread.iter().find(|list| *list.option == ETCD_SNAPSHOT_IDENTITY_FILE)
    }

    /// Checks whether [`Self::read_again`] has any file to read.
    #[must_use]
    pub fn awaits_keys(&self) -> bool {
        !self.unread.is_empty() || !self.late.is_empty()
    }

    /// Returns these settings with the keys that have appeared in the unread and late files. It never removes a key.
    /// This blocks.
    #[must_use]
    pub fn read_again(&self) -> Self {
        let mut settings = Self { unread: Vec::new(), ..self.clone() };
        for list in &self.late {
            let _ = settings.try_add_keys(list.option, &list.path, false);
        }

        for list in &self.unread {
            match settings.try_add_keys(list.option, &list.path, false) {
                Ok(()) => settings.late.push(list.clone()),
                Err(why) => settings.unread.push(UnreadKeyList { why, ..list.clone() }),
            }
        }
        settings
    }

    /// Adds the keys in the file that `option` names, or records why that is not possible.
    pub(crate) fn add_keys(&mut self, option: &'static OptionSpec, path: &Path, allows_pipe: bool) {
        if let Err(why) = self.try_add_keys(option, path, allows_pipe) {
            self.unread.push(UnreadKeyList { option, path: path.to_path_buf(), why });
        }
    }

    fn try_add_keys(&mut self, option: &OptionSpec, path: &Path, allows_pipe: bool) -> Result<(), String> {
        let text = key_list::read(path, allows_pipe)?;
        let parsed = if *option == ETCD_SNAPSHOT_RECIPIENTS_FILE {
            backup::parse_recipients(&text).map(|keys| add_new(&mut self.recipients, keys))
        } else {
            backup::parse_identities(&text).map(|keys| add_new(&mut self.identities, keys))
        };
        parsed.map_err(|error| error.to_string())
    }
}

fn add_new<Key: PartialEq>(known: &mut Vec<Key>, keys: Vec<Key>) {
    let new: Vec<Key> = keys.into_iter().filter(|key| !known.contains(key)).collect();
    known.extend(new);
}
