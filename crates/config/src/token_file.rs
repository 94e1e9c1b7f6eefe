//! Reads and validates the cluster token, whether it is given directly or in a file.

use std::fs;
use std::io::{self, Read as _};
use std::path::Path;

use quorate_base::secret::Secret;

use crate::{encoding, normalize};

const MAX_TOKEN_BYTES: u64 = 4096;

/// Why a token cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TokenFileError {
    /// The file does not exist, but another program may still create it.
    #[error("the file does not exist")]
    Absent,
    /// The file is empty, but another program may still write to it.
    #[error("the file contains no token")]
    Empty,
    #[error("{0}")]
    Unreadable(#[from] io::Error),
    #[error("not a regular file")]
    NotAFile,
    #[error("larger than {MAX_TOKEN_BYTES} bytes, which is too large for a token")]
    TooLarge,
    #[error("{0}")]
    Malformed(&'static str),
}

impl TokenFileError {
    /// Checks whether the error may resolve itself, in which case it is worth waiting for the file.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        matches!(self, Self::Absent | Self::Empty)
    }
}

/// Reads the token from the file at `path`.
///
/// # Errors
/// Fails if the file does not exist, is not a regular file, is too large, or does not contain a well-formed token.
pub fn read(path: &Path) -> Result<Secret, TokenFileError> {
    let explained = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => TokenFileError::Absent,
        _ => error.into(),
    };
    if quorate_base::host::is_inherited_pipe(path) {
        return from_reader(&quorate_base::host::read_pipe_once(path)?[..]);
    }
    // Check the file type first, because opening a pipe would block.
    if !fs::metadata(path).map_err(explained)?.is_file() {
        return Err(TokenFileError::NotAFile);
    }
    from_reader(fs::File::open(path).map_err(explained)?)
}

/// Reads the token file again, because it may have been updated since the server started. Returns `None` if the path is
/// not a regular file, such as a pipe, which cannot be read twice.
#[must_use]
pub fn reread(path: &Path) -> Option<Result<Secret, TokenFileError>> {
    path.is_file().then(|| read(path))
}

/// Reads a token from `input`.
///
/// # Errors
/// Fails if the input cannot be read, or does not contain a well-formed token.
pub fn from_reader(input: impl io::Read) -> Result<Secret, TokenFileError> {
    let mut bytes = Vec::new();
    input.take(MAX_TOKEN_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_TOKEN_BYTES {
        return Err(TokenFileError::TooLarge);
    }
    parse_token(&encoding::decode(&bytes).map_err(io::Error::other)?)
}

/// Validates `text` as either a full token (`K10<hash>::server:<password>`) or a plain password.
pub(super) fn parse_token(text: &str) -> Result<Secret, TokenFileError> {
    let text = normalize::trim(text);
    // Remove quotes only from a full token, because they may be part of a plain password.
    let is_complete = |text: &&str| text.starts_with("K10") && quorate_pki::token::is_well_formed(text);
    let text = normalize::unquoted(text).filter(is_complete).unwrap_or(text);
    if text.is_empty() {
        return Err(TokenFileError::Empty);
    }
    if text.chars().any(|c| c.is_control() || c.is_whitespace()) {
        return Err(TokenFileError::Malformed("the token must be one word without whitespace"));
    }
    // A lowercased full token would otherwise be accepted as a password, which would not match the cluster's password.
    if text.get(..3).is_some_and(|prefix| prefix == "k10") && text.contains("::") {
        return Err(TokenFileError::Malformed("the token must begin with K10 in upper case"));
    }
    if !quorate_pki::token::is_well_formed(text) {
        let what = "the token is neither of the form K10<hash>::server:<password> nor a plain password";
        return Err(TokenFileError::Malformed(what));
    }
    Ok(Secret::new(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_file_is_read_as_people_save_it() {
        let complete = format!("K10{}::server:abc", "5F".repeat(32));
        let utf16: Vec<u8> = "\u{feff}abc\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for (bytes, expected) in [
            (&b"abc\n"[..], Some("abc")),
            (b"abc\r\n\r\n", Some("abc")),
            (b"\xef\xbb\xbf abc \t\n", Some("abc")),
            ("abc\u{a0}\n".as_bytes(), Some("abc")),
            (&utf16, Some("abc")),
            (format!("\"{complete}\"\n").as_bytes(), Some(&complete)),
            (format!("“{complete}”").as_bytes(), Some(&complete)),
            // Quotes around a plain password are part of the password.
            (b"'abc'\n", Some("'abc'")),
            (b"two words\n", None),
            (b"\xff\xff\n", None),
            (complete.to_lowercase().as_bytes(), None),
            (&complete.as_bytes()[..40], None),
        ] {
            let read = from_reader(bytes);
            assert_eq!(read.as_ref().ok().map(Secret::reveal), expected, "{:?}", String::from_utf8_lossy(bytes));
        }
        assert!(matches!(from_reader(&b" \r\n"[..]), Err(TokenFileError::Empty)));
    }
}
