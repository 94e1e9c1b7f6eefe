//! Encrypts and decrypts streams in the age format (<https://age-encryption.org/v1>).
//!
//! Each file is encrypted with its own random [`FileKey`], which its header holds once for every recipient. Decrypting
//! takes two steps, so that a file key can be used without the private key that would unwrap it.

use std::cell::Cell;
use std::collections::HashSet;
use std::io::{self, BufRead, Read, Write};

use age::secrecy::ExposeSecret as _;
use age_core::format::{FILE_KEY_BYTES, Stanza};
use serde::{Deserialize, Serialize};

use crate::backup::age_keys::{BackupIdentity, BackupRecipient};

const MAGIC: &[u8] = b"age-encryption.org/";
/// The limits on a header, which is untrusted input. A post-quantum recipient takes 1.6 KB.
const MAX_HEADER_BYTES: u64 = 128 << 10;
const MAX_STANZAS: usize = 64;
/// The length of the nonce between the header and the encrypted contents.
const NONCE_BYTES: usize = 16;

/// Checks whether a file that starts with `head` is an age file.
#[must_use]
pub fn is_encrypted(head: &[u8]) -> bool {
    head.starts_with(MAGIC)
}

/// The key of a single encrypted file. It opens no other file.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FileKey(#[serde(with = "hex::serde")] [u8; FILE_KEY_BYTES]);

impl std::fmt::Debug for FileKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FileKey(***)")
    }
}

type Unwrapped = Option<Result<age_core::format::FileKey, age::DecryptError>>;

impl age::Identity for FileKey {
    fn unwrap_stanza(&self, _: &Stanza) -> Unwrapped {
        Some(Ok(age_core::format::FileKey::new(Box::new(self.0))))
    }
}

/// Wraps a recipient or an identity, and records the file key that passes through it.
struct KeyRecorder<'a, T: ?Sized> {
    inner: &'a T,
    key: &'a Cell<Option<FileKey>>,
}

impl age::Recipient for KeyRecorder<'_, dyn age::Recipient> {
    fn wrap_file_key(
        &self,
        key: &age_core::format::FileKey,
    ) -> Result<(Vec<Stanza>, HashSet<String>), age::EncryptError> {
        self.key.set(Some(FileKey(*key.expose_secret())));
        self.inner.wrap_file_key(key)
    }
}

impl age::Identity for KeyRecorder<'_, dyn age::Identity> {
    fn unwrap_stanza(&self, stanza: &Stanza) -> Unwrapped {
        let key = self.inner.unwrap_stanza(stanza)?;
        self.key.set(key.as_ref().ok().map(|key| FileKey(*key.expose_secret())));
        Some(key)
    }
}

/// Encrypts everything that is written to it. The output is truncated unless [`Self::finish`] succeeds.
pub struct EncryptingWriter<W> {
    writer: age::stream::StreamWriter<W>,
    key: FileKey,
}

impl<W: Write> EncryptingWriter<W> {
    /// Writes the header of a new file to `output`.
    pub fn begin(recipients: &[BackupRecipient], output: W) -> io::Result<Self> {
        let (encryptor, key) = encryptor(recipients).ok_or_else(|| io::Error::other("the recipients are unusable"))?;
        Ok(Self { writer: encryptor.wrap_output(output)?, key })
    }

    /// Returns the file's key, with which the writer can read the file back although it has no private key.
    #[must_use]
    pub fn file_key(&self) -> FileKey {
        self.key.clone()
    }

    pub fn finish(self) -> io::Result<W> {
        self.writer.finish()
    }
}

fn encryptor(recipients: &[BackupRecipient]) -> Option<(age::Encryptor, FileKey)> {
    let parsed: Vec<_> = recipients.iter().map(BackupRecipient::to_age).collect::<Option<_>>()?;
    let key = Cell::new(None);
    let recorders: Vec<_> = parsed.iter().map(|inner| KeyRecorder { inner: &**inner, key: &key }).collect();
    let encryptor = age::Encryptor::with_recipients(recorders.iter().map(|recorder| recorder as _)).ok()?;
    Some((encryptor, key.take()?))
}

impl<W: Write> Write for EncryptingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.writer.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}

/// The reason why an age file cannot be decrypted.
#[derive(Debug, thiserror::Error)]
pub enum DecryptError {
    /// None of the keys fits. A header that is damaged in a recipient's stanza looks the same.
    #[error("none of the available keys opens it")]
    NoKey,
    #[error("its encryption header is damaged")]
    Damaged,
    #[error(transparent)]
    Read(io::Error),
}

/// The start of an age file, up to its encrypted contents. It contains no secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AgeHeader(#[serde(with = "hex::serde")] Vec<u8>);

impl AgeHeader {
    /// Reads the header, and leaves `from` at the start of the encrypted contents.
    pub fn read(from: &mut dyn BufRead) -> Result<Self, DecryptError> {
        let mut bytes = Vec::new();
        let mut stanzas = 0;
        let mut from = from.take(MAX_HEADER_BYTES);
        loop {
            let start = bytes.len();
            let count = from.read_until(b'\n', &mut bytes).map_err(DecryptError::Read)?;
            stanzas += usize::from(bytes[start..].starts_with(b"->"));
            if count == 0 || stanzas > MAX_STANZAS {
                return Err(DecryptError::Damaged);
            }
            if bytes[start..].starts_with(b"---") {
                break;
            }
        }
        from.take(NONCE_BYTES as u64).read_to_end(&mut bytes).map_err(DecryptError::Read)?;
        let header = Self(bytes);
        header.decryptor()?;
        Ok(header)
    }

    fn decryptor(&self) -> Result<age::Decryptor<&[u8]>, DecryptError> {
        age::Decryptor::new_buffered(&self.0[..]).map_err(|_| DecryptError::Damaged)
    }

    /// Checks whether the file is encrypted with a passphrase instead of a key.
    #[must_use]
    pub fn needs_passphrase(&self) -> bool {
        self.decryptor().is_ok_and(|decryptor| decryptor.is_scrypt())
    }

    #[must_use]
    pub fn is_post_quantum(&self) -> bool {
        self.decryptor().is_ok_and(|decryptor| decryptor.has_recipient_stanza_tag("mlkem768x25519") == Some(true))
    }

    /// Checks whether `key` is this file's key.
    #[must_use]
    pub fn accepts(&self, key: &FileKey) -> bool {
        self.unwrap_with(key).is_ok()
    }

    /// Returns the file's key, if `identity` is one of its recipients.
    pub fn unwrap_key(&self, identity: &BackupIdentity) -> Result<FileKey, DecryptError> {
        self.unwrap_with(&*identity.to_age().ok_or(DecryptError::NoKey)?)
    }

    pub(super) fn unwrap_with(&self, inner: &(dyn age::Identity + 'static)) -> Result<FileKey, DecryptError> {
        let key = Cell::new(None);
        match self.decryptor()?.decrypt(std::iter::once(&KeyRecorder { inner, key: &key } as _)) {
            Ok(_) => key.take().ok_or(DecryptError::NoKey),
            Err(age::DecryptError::NoMatchingKeys) => Err(DecryptError::NoKey),
            Err(_) => Err(DecryptError::Damaged),
        }
    }

    /// Returns a reader for the plain contents. `rest` is the part of the file after the header. The reader fails if
    /// the file was modified or truncated, so read it to its end.
    pub fn decrypt<R: Read>(&self, key: &FileKey, rest: R) -> Result<impl Read + use<R>, DecryptError> {
        let decryptor = age::Decryptor::new(io::Cursor::new(self.0.clone()).chain(rest));
        let reader = decryptor.and_then(|decryptor| decryptor.decrypt(std::iter::once(key as _)));
        reader.map(DecryptingReader).map_err(|error| match error {
            age::DecryptError::Io(source) if quorate_base::error::is_machine_failure(&source) => {
                DecryptError::Read(source)
            }
            _ => DecryptError::Damaged,
        })
    }
}

/// Replaces the messages of the `age` crate.
struct DecryptingReader<R>(age::stream::StreamReader<R>);

impl<R: Read> Read for DecryptingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| match error.kind() {
            kind @ (io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) => {
                io::Error::new(kind, "the encrypted data has been modified or truncated")
            }
            _ => error,
        })
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::secret::Secret;

    use super::*;
    use crate::backup::TokenKey;

    fn open(mut file: &[u8], identity: &BackupIdentity) -> Result<Vec<u8>, DecryptError> {
        let (header, mut plain) = (AgeHeader::read(&mut file)?, Vec::new());
        header.decrypt(&header.unwrap_key(identity)?, file)?.read_to_end(&mut plain).map_err(DecryptError::Read)?;
        Ok(plain)
    }

    #[test]
    fn every_recipient_opens_a_file_and_every_change_is_noticed() {
        let keys = ["a", "b", "c"].map(|text| TokenKey::derive(&Secret::new(text.into())).unwrap());
        let classic = keys.each_ref().map(|key| key.identity().clone());
        let quantum = keys.each_ref().map(|key| key.post_quantum_identity().unwrap());
        for [one, other, stranger] in [classic, quantum] {
            let plain = vec![7; (2 << 16) + 5];
            let recipients = [one.recipient().clone(), other.recipient().clone()];
            let mut writer = EncryptingWriter::begin(&recipients, Vec::new()).unwrap();
            writer.write_all(&plain).unwrap();
            let (key, file) = (writer.file_key(), writer.finish().unwrap());
            assert!(is_encrypted(&file) && AgeHeader::read(&mut &file[..]).unwrap().accepts(&key));
            assert!(open(&file, &one).unwrap() == plain && open(&file, &other).unwrap() == plain);
            assert!(matches!(open(&file, &stranger), Err(DecryptError::NoKey)));
            // The last position is the end of a chunk.
            for at in [21, 40, 150, file.len() / 2, file.len() - 1, file.len() - 21] {
                let mut changed = file.clone();
                changed[at] ^= 1;
                assert!(open(&changed, &one).is_err() && open(&file[..at], &one).is_err(), "at {at}");
            }
        }
    }

    #[test]
    fn an_endless_header_is_refused() {
        let mut endless = io::BufReader::new(MAGIC.chain(io::repeat(b'x')));
        assert!(matches!(AgeHeader::read(&mut endless), Err(DecryptError::Damaged)));
    }
}
