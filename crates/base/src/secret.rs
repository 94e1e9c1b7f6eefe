//! Keeps secrets out of messages and debug output, and compares them in constant time.

use std::fmt;
use std::path::Path;

use aws_lc_rs::constant_time;

/// Compares two secrets in constant time. For secrets of equal length, the time does not reveal where they differ.
#[must_use]
pub fn is_same(left: &str, right: &str) -> bool {
    constant_time::verify_slices_are_equal(left.as_bytes(), right.as_bytes()).is_ok()
}

/// Follows the name of an option for which [`is_secret_instead_of_file`] is true.
pub const NOT_A_FILE_MESSAGE: &str = "must be the path of a file, but there is no such file. The value is not shown, \
    because it may be the secret itself";

/// Checks whether the option or flag `name`, which takes a path, names a file with a secret.
#[must_use]
pub fn names_secret_file(name: &str) -> bool {
    let endings = ["token-file", "password-file", "identity", "identity-file", "key", "keyfile", "key-file"];
    endings.iter().any(|ending| name.ends_with(ending))
}

/// Checks whether `value` may be a secret that was given where the option `name` expects the path of a file.
#[must_use]
pub fn is_secret_instead_of_file(name: &str, value: &str) -> bool {
    let path = Path::new(value);
    let upper = value.to_ascii_uppercase();
    let has_marker = ["AGE-SECRET-KEY-", "PRIVATE KEY-", "::SERVER:"].iter().any(|marker| upper.contains(marker));
    // Other paths must not be touched, because they may be on a share that hangs.
    if !(has_marker || names_secret_file(name)) || matches!(value.trim(), "" | "-") || path.symlink_metadata().is_ok() {
        return false;
    }
    // A random secret has neither an extension nor a directory that exists, although base64 may contain slashes.
    let is_word = |text: &str| text.chars().all(|c| c.is_ascii_lowercase() || "-_/".contains(c));
    let has_extension = path.extension().and_then(|end| end.to_str()).is_some_and(|end| end.len() <= 5 && is_word(end));
    let has_directory = path.ancestors().skip(1).any(|dir| dir != Path::new("/") && dir.is_dir());
    let last = value.rsplit('/').next().unwrap_or(value);
    let is_usual = is_word(value) && value.contains('/') || ["token", "key", "password", "identity"].contains(&last);
    has_marker || !(has_extension || has_directory || is_usual || value.starts_with("~/"))
}

/// A secret string, such as a password or a token. Its `Debug` output is masked. `==` does not take constant time, so
/// use [`Self::is_same`] to check untrusted input.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    #[must_use]
    pub fn new(text: String) -> Self {
        Self(text)
    }

    /// Returns the secret as plain text. Never print or log the result.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// Compares the secret with `other` in constant time.
    #[must_use]
    pub fn is_same(&self, other: &str) -> bool {
        is_same(&self.0, other)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(***)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_told_apart_from_a_missing_file() {
        for secret in
            ["AGE-SECRET-KEY-1QQ", "hunter2", "9f86d081884c7d65", "/q7X/Zk+3w==", "K10ab::server:a.b", "plain"]
        {
            assert!(is_secret_instead_of_file("token-file", secret), "{secret}");
        }
        for path in
            ["/etc/missing", "./missing", "token.txt", "token", "/missing/folder/file", "/vault/v1/token", "-", ""]
        {
            assert!(!is_secret_instead_of_file("token-file", path), "{path}");
        }
        assert!(is_secret_instead_of_file("cacert", "-----BEGIN EC PRIVATE KEY-----\nMHc"));
        assert!(!is_secret_instead_of_file("data-dir", "data1"));
    }
}
