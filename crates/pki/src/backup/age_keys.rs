//! Parses age public keys (recipients) and private keys (identities), and the files that list them.
//!
//! An error never repeats a line of its input, because the line may be a private key.

use std::fmt;

use age::secrecy::ExposeSecret as _;
use aws_lc_rs::digest;
use quorate_base::secret::Secret;
use serde::{Deserialize, Serialize};

/// The maximum number of keys in a recipients file or an identity file.
const MAX_LISTED_KEYS: usize = 32;
const MAX_LABEL_CHARACTERS: usize = 40;

/// The first eight hexadecimal digits of the SHA-256 of a public key. It identifies the key in manifests and messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct KeyId(String);

impl KeyId {
    fn of(recipient: &str) -> Self {
        Self(hex::encode(&digest::digest(&digest::SHA256, recipient.as_bytes()).as_ref()[..4]))
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// An ID that was read from a manifest may contain anything, so it is shortened and escaped.
impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&quorate_base::text::escape_control(&self.0.chars().take(8).collect::<String>()))
    }
}

/// A public key to which backups are encrypted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupRecipient {
    text: String,
    pub id: KeyId,
    /// The comment next to the key in the recipients file. It is empty if there is none.
    pub label: String,
}

impl BackupRecipient {
    fn parse(text: &str, label: &str) -> Option<Self> {
        let text = text.to_ascii_lowercase();
        let label = label.trim().chars().filter(|c| !c.is_control()).take(MAX_LABEL_CHARACTERS).collect();
        let recipient = Self { id: KeyId::of(&text), text, label };
        recipient.to_age().map(|_| recipient)
    }

    /// Returns the key and its label as a line of a recipients file.
    #[must_use]
    pub fn to_line(&self) -> String {
        if self.label.is_empty() { self.text.clone() } else { format!("{} # {}", self.text, self.label) }
    }

    #[must_use]
    pub fn is_post_quantum(&self) -> bool {
        self.text.starts_with("age1pq1")
    }

    pub(super) fn to_age(&self) -> Option<Box<dyn age::Recipient>> {
        if self.is_post_quantum() {
            return Some(Box::new(self.text.parse::<age::pq::Recipient>().ok()?));
        }
        Some(Box::new(self.text.parse::<age::x25519::Recipient>().ok()?))
    }
}

/// A private key that decrypts backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupIdentity {
    text: Secret,
    recipient: BackupRecipient,
}

impl BackupIdentity {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (text, public) = if let Ok(key) = text.to_ascii_uppercase().parse::<age::x25519::Identity>() {
            (key.to_string(), key.to_public().to_string())
        } else {
            let key = text.to_ascii_uppercase().parse::<age::pq::Identity>().ok()?;
            (key.to_string(), key.to_public().to_string())
        };
        let recipient = BackupRecipient { id: KeyId::of(&public), text: public, label: String::new() };
        Some(Self { text: Secret::new(text.expose_secret().to_owned()), recipient })
    }

    /// Returns the matching public key.
    #[must_use]
    pub fn recipient(&self) -> &BackupRecipient {
        &self.recipient
    }

    /// Returns the key as a line of an identity file.
    #[must_use]
    pub fn reveal(&self) -> &str {
        self.text.reveal()
    }

    pub(super) fn to_age(&self) -> Option<Box<dyn age::Identity>> {
        if self.recipient.is_post_quantum() {
            return Some(Box::new(self.reveal().parse::<age::pq::Identity>().ok()?));
        }
        Some(Box::new(self.reveal().parse::<age::x25519::Identity>().ok()?))
    }
}

/// The reason why a recipients file or an identity file cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyListError {
    #[error("it contains no keys")]
    Empty,
    #[error("it contains more than {MAX_LISTED_KEYS} keys")]
    TooMany,
    #[error("line {0} is a private key. Keep it off this server, and list its public key instead: age-keygen -y FILE")]
    PrivateKey(usize),
    #[error("line {0} is a public key, but decrypting needs the private key, which begins with AGE-SECRET-KEY-")]
    PublicKey(usize),
    #[error("line {0} is an SSH or plugin key, which quorate does not support. Create a key with age-keygen")]
    Unsupported(usize),
    #[error("line {0} is not a valid age key. Check that it was copied completely, and that it is not a cluster token")]
    Malformed(usize),
    #[error("line {0} has several keys. Put each key on its own line")]
    Several(usize),
    #[error("it mixes post-quantum keys (age1pq1…) with other keys, which age does not allow in one file")]
    Mixed,
}

/// A line that holds a key.
struct KeyLine<'a> {
    number: usize,
    key: &'a str,
    /// The comment at the end of the line, or else on the line above.
    comment: &'a str,
}

impl KeyLine<'_> {
    fn starts_with(&self, prefix: &str) -> bool {
        self.key.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
    }

    fn error(&self) -> KeyListError {
        let words = self.key.split([',', ';', ' ', '\t']).map(str::to_ascii_lowercase);
        if words.filter(|word| word.starts_with("age1") || word.starts_with("age-secret-key-")).count() > 1 {
            return KeyListError::Several(self.number);
        }
        let is_plugin = self.starts_with("age1") && !self.starts_with("age1pq1") && self.key.rfind('1') > Some(3);
        if is_plugin || ["ssh-", "-----BEGIN", "AGE-PLUGIN-"].iter().any(|prefix| self.starts_with(prefix)) {
            return KeyListError::Unsupported(self.number);
        }
        KeyListError::Malformed(self.number)
    }
}

fn key_lines(text: &str) -> Result<Vec<KeyLine<'_>>, KeyListError> {
    let mut lines = Vec::new();
    let mut above = "";
    for (number, line) in (1..).zip(text.lines()) {
        let (key, comment) = line.split_once('#').unwrap_or((line, ""));
        if key.trim().is_empty() {
            above = comment;
            continue;
        }
        let above = std::mem::take(&mut above);
        lines.push(KeyLine { number, key: key.trim(), comment: if comment.is_empty() { above } else { comment } });
    }
    match lines.len() {
        0 => Err(KeyListError::Empty),
        1..=MAX_LISTED_KEYS => Ok(lines),
        _ => Err(KeyListError::TooMany),
    }
}

/// Parses a recipients file, which has one public key on each line. A key that is listed twice counts once.
pub fn parse_recipients(text: &str) -> Result<Vec<BackupRecipient>, KeyListError> {
    let mut all: Vec<BackupRecipient> = Vec::new();
    for line in key_lines(text)? {
        if line.starts_with("AGE-SECRET-KEY-") {
            return Err(KeyListError::PrivateKey(line.number));
        }
        // A label is stored in every manifest, so it must not be a key that was commented out.
        let is_key = ["age1", "age-secret-key-"].iter().any(|start| line.comment.to_lowercase().contains(start));
        let label = if is_key { "" } else { line.comment };
        let recipient = BackupRecipient::parse(line.key, label).ok_or_else(|| line.error())?;
        if all.first().is_some_and(|first| first.is_post_quantum() != recipient.is_post_quantum()) {
            return Err(KeyListError::Mixed);
        }
        if all.iter().all(|other| other.text != recipient.text) {
            all.push(recipient);
        }
    }
    Ok(all)
}

/// Parses an identity file, as `age-keygen` writes it. Plugin keys are skipped if there is another key.
pub fn parse_identities(text: &str) -> Result<Vec<BackupIdentity>, KeyListError> {
    let parse = |line: KeyLine<'_>| {
        let error = || if line.starts_with("age1") { KeyListError::PublicKey(line.number) } else { line.error() };
        BackupIdentity::parse(line.key).ok_or_else(error)
    };
    let (plugins, native): (Vec<_>, Vec<_>) =
        key_lines(text)?.into_iter().partition(|line| line.starts_with("AGE-PLUGIN-"));
    if native.is_empty() { plugins } else { native }.into_iter().map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::TokenKey;

    #[test]
    fn key_lists_tolerate_untidy_files_and_name_each_mistake() {
        let key = TokenKey::derive(&Secret::new("a".into())).unwrap();
        let (private, public) = (key.identity().reveal(), &key.identity().recipient().text);
        let quantum = key.post_quantum_identity().unwrap().recipient.text;
        for (text, label) in [
            (public.clone(), ""),
            (format!("# office safe\r\n  {}  \r\n\r\n{public}\r\n", public.to_uppercase()), "office safe"),
            (format!("# keys\n\n{public}\t# safe"), "safe"),
            (format!("# {private}\n{public}"), ""),
        ] {
            let found = parse_recipients(&text).unwrap();
            assert_eq!((found.len(), &found[0].id, found[0].label.as_str()), (1, key.id(), label), "{text}");
        }
        for (text, error) in [
            ("# nothing\n".to_owned(), KeyListError::Empty),
            (format!("{public}\n").repeat(33), KeyListError::TooMany),
            (format!("{public}\n{private}"), KeyListError::PrivateKey(2)),
            ("ssh-ed25519 AAAA me".to_owned(), KeyListError::Unsupported(1)),
            ("age1yubikey1qwerty".to_owned(), KeyListError::Unsupported(1)),
            (public[..public.len() - 1].to_owned(), KeyListError::Malformed(1)),
            (format!("{public},{public}"), KeyListError::Several(1)),
            (format!("{public}\n{quantum}"), KeyListError::Mixed),
        ] {
            assert_eq!(parse_recipients(&text), Err(error));
        }
        let untidy = format!("# public key: {public}\r\n {}\r\n", private.to_lowercase());
        assert_eq!(parse_identities(&untidy).unwrap(), [key.identity().clone()]);
        assert_eq!(parse_identities(&format!("AGE-PLUGIN-YUBIKEY-1X\n{private}")).unwrap().len(), 1);
        assert_eq!(parse_identities(public), Err(KeyListError::PublicKey(1)));
    }
}
