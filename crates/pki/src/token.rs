//! Parses, creates and checks the cluster token, which is stored in `server/token`.
//!
//! A full token has the form `K10<SHA-256 of the CA>::server:<password>`. The hash lets a joining server recognise the
//! cluster before it authenticates with the password. A plain password is also accepted, and the hash is then added.
//! Once a data directory has a token, a different token is rejected because it belongs to another cluster.

use std::path::Path;

use aws_lc_rs::digest;
use quorate_base::datadir::DataDir;
use quorate_base::durable;
use quorate_base::durable::PRIVATE_FILE_MODE;
use quorate_base::secret::{Secret, is_same};
use quorate_base::text::json_file;
use serde::{Deserialize, Serialize};

use crate::backup::{TokenKey, key_file};
use crate::error::PkiError;
use crate::tls::read_if_exists;
use crate::token_state::TokenState;

const TOKEN_PREFIX: &str = "K10";
const TOKEN_USER: &str = "server";
/// The number of random bytes in a generated password, which is written in hexadecimal.
pub(super) const PASSWORD_BYTES: usize = 16;

/// The parts of a parsed token.
pub struct TokenParts<'a> {
    /// The hash of the server CA, or `None` if the token is a plain password.
    pub hash: Option<&'a str>,
    pub password: &'a str,
}

/// Returns true if `hash` is the SHA-256 hash of the CA file `pem`.
#[must_use]
pub fn is_hash_of(hash: &str, pem: &[u8]) -> bool {
    is_same_hash(hash, &hex::encode(digest::digest(&digest::SHA256, pem).as_ref()))
}

/// Compares the CA hash in a token, which may be in either letter case, with a hash that quorate has computed.
fn is_same_hash(given: &str, computed: &str) -> bool {
    is_same(&given.to_ascii_lowercase(), computed)
}

/// Splits a token into its CA hash and password. Text that does not start with `K10` is a plain password.
pub fn parse(token: &str) -> Result<TokenParts<'_>, PkiError> {
    let Some(rest) = token.strip_prefix(TOKEN_PREFIX) else { return Ok(TokenParts { hash: None, password: token }) };
    let is_hash = |text: &str| text.len() == 64 && text.chars().all(|c| c.is_ascii_hexdigit());
    match rest.split_once("::") {
        Some((hash, credentials)) if is_hash(hash) => match credentials.split_once(':') {
            Some((TOKEN_USER, password)) if !password.is_empty() => Ok(TokenParts { hash: Some(hash), password }),
            _ => Err(PkiError::TokenForm),
        },
        _ => Err(PkiError::TokenForm),
    }
}

/// Returns true if `token` is a valid full token or a plain password.
#[must_use]
pub fn is_well_formed(token: &str) -> bool {
    parse(token).is_ok()
}

/// Returns the SHA-256 hash of a CA's PEM file, in hexadecimal.
pub fn hash_of(authority: &Path) -> Result<String, PkiError> {
    let pem = std::fs::read(authority).map_err(|source| PkiError::Read { path: authority.to_path_buf(), source })?;
    Ok(hex::encode(digest::digest(&digest::SHA256, &pem).as_ref()))
}

/// Rejects a token that contains a CA hash if this server has no CA yet.
///
/// Call this before creating the CA. Afterwards, the error would refer to a new cluster that the operator never
/// intended to create.
pub fn check_without_ca(data: &DataDir, given: Option<&Secret>) -> Result<(), PkiError> {
    let given = given.map(|token| parse(token.reveal())).transpose()?;
    let names_one = given.is_some_and(|parts| parts.hash.is_some());
    if names_one && !data.certificate("server-ca").certificate.exists() { Err(PkiError::ForeignToken) } else { Ok(()) }
}

/// Returns the content of `server/token`, or `None` if the file is missing or empty.
pub fn read(data: &DataDir) -> Result<Option<Secret>, PkiError> {
    let text = read_if_exists(&data.token())?;
    Ok(text.map(|text| text.trim().to_owned()).filter(|text| !text.is_empty()).map(Secret::new))
}

/// Makes sure that `server/token` contains the cluster's token. Keeps the existing password, or else uses the given
/// password, or else generates one. The CA hash is always set to the current CA's hash.
///
/// A former token is rejected, so pass the configured token through [`given_or_successor`] first.
///
/// # Errors
/// Fails if the given token is malformed or does not match this server's CA or password, or if a file cannot be read or
/// written.
pub fn ensure(data: &DataDir, given: Option<&Secret>) -> Result<(), PkiError> {
    let token = expected_file_content(data, given)?;
    durable::write_if_changed(&data.token(), token.as_bytes(), PRIVATE_FILE_MODE)?;
    Ok(())
}

/// Checks that startup would accept the configured token, because it is this server's current or former token. If the
/// server has no CA yet, any well-formed token passes. Does not change anything.
///
/// # Errors
/// Fails for the same reasons as [`ensure`].
pub fn check(data: &DataDir, given: &Secret) -> Result<(), PkiError> {
    if current_token_if_former(data, given)?.is_some() {
        return Ok(());
    }
    if !data.certificate("server-ca").certificate.exists() {
        return parse(given.reveal()).map(drop);
    }
    expected_file_content(data, Some(given)).map(drop)
}

/// Returns the content that `server/token` should have.
fn expected_file_content(data: &DataDir, given: Option<&Secret>) -> Result<String, PkiError> {
    let hash = hash_of(&data.certificate("server-ca").certificate)?;
    let given = given.map(|token| parse(token.reveal())).transpose()?;
    if given.as_ref().and_then(|parts| parts.hash).is_some_and(|theirs| !is_same_hash(theirs, &hash)) {
        return Err(PkiError::WrongToken("its CA hash does not match"));
    }
    let present = read_if_exists(&data.token())?;
    let present = present.as_deref().map(str::trim).filter(|token| !token.is_empty()).map(parse).transpose()?;
    let password = match (present, given) {
        // A rotation to the given token was interrupted. Its outcome is decided once etcd is running.
        (Some(present), Some(given)) if is_pending(data, given.password)? => present.password.to_owned(),
        (Some(present), Some(given)) if !is_same(present.password, given.password) => {
            return Err(PkiError::WrongToken("its password does not match server/token"));
        }
        (Some(present), _) => present.password.to_owned(),
        (None, Some(given)) => given.password.to_owned(),
        (None, None) => new_password()?,
    };
    Ok(format!("{TOKEN_PREFIX}{hash}::{TOKEN_USER}:{password}\n"))
}

/// Returns the password from the token in `server/token`.
///
/// # Errors
/// Fails if the file is missing, malformed or unreadable.
pub fn load(data: &DataDir) -> Result<Secret, PkiError> {
    let path = data.token();
    let text = std::fs::read_to_string(&path).map_err(|source| PkiError::Read { path, source })?;
    Ok(Secret::new(parse(text.trim())?.password.to_owned()))
}

/// Builds a full token from `password` and the hash of this server's CA.
pub fn with_hash(data: &DataDir, password: &Secret) -> Result<Secret, PkiError> {
    let hash = hash_of(&data.certificate("server-ca").certificate)?;
    Ok(Secret::new(format!("{TOKEN_PREFIX}{hash}::{TOKEN_USER}:{}", password.reveal())))
}

/// Rewrites `server/token` with `password` and the hash of this server's CA, and keeps the backup key of the old token.
/// The old token itself is not recorded, so call [`remember`] first.
pub fn replace(data: &DataDir, password: &Secret) -> Result<(), PkiError> {
    if let Some(old) = load(data).ok().filter(|old| old != password) {
        key_file::store_keys(data, &[TokenKey::derive(&old)?])?;
    }
    let token = format!("{}\n", with_hash(data, password)?.reveal());
    Ok(durable::write_if_changed(&data.token(), token.as_bytes(), PRIVATE_FILE_MODE).map(drop)?)
}

/// Returns the password for a token rotation. It is taken from `given`, or generated if no token is given.
///
/// # Errors
/// Fails if the token is malformed or contains the hash of another CA.
pub fn password_for(data: &DataDir, given: Option<&Secret>) -> Result<Secret, PkiError> {
    let Some(given) = given else { return new_password().map(Secret::new) };
    let parts = parse(given.reveal())?;
    let hash = hash_of(&data.certificate("server-ca").certificate)?;
    if parts.hash.is_some_and(|theirs| !is_same_hash(theirs, &hash)) {
        return Err(PkiError::WrongToken("its CA hash does not match"));
    }
    let is_word = !parts.password.is_empty() && !parts.password.chars().any(|c| c.is_control() || c.is_whitespace());
    if is_word { Ok(Secret::new(parts.password.to_owned())) } else { Err(PkiError::TokenForm) }
}

/// Returns the password in a token, ignoring its CA hash.
pub fn password_in(token: &Secret) -> Result<Secret, PkiError> {
    Ok(Secret::new(parse(token.reveal())?.password.to_owned()))
}

/// Builds the full token to use after a restore, from the password in `given` and the hash of this server's CA.
///
/// The second result is true if `given` contained the hash of a different CA.
pub fn given_or_new(data: &DataDir, given: &Secret) -> Result<(Secret, bool), PkiError> {
    let hash = hash_of(&data.certificate("server-ca").certificate)?;
    let parts = parse(given.reveal())?;
    let is_of_another = parts.hash.is_some_and(|theirs| !is_same_hash(theirs, &hash));
    Ok((Secret::new(format!("{TOKEN_PREFIX}{hash}::{TOKEN_USER}:{}", parts.password)), is_of_another))
}

/// Returns true if `password` is the new password of an unfinished token rotation.
fn is_pending(data: &DataDir, password: &str) -> Result<bool, PkiError> {
    let pending = TokenState::load(data)?.pending;
    Ok(pending.is_some_and(|pending| is_same(pending.password().reveal(), password)))
}

fn new_password() -> Result<String, PkiError> {
    quorate_base::random::random_bytes::<PASSWORD_BYTES>().map(hex::encode).map_err(PkiError::Random)
}

// `server/tls/etcd/former-tokens.json` records the earlier CA hashes and passwords of this server's token. Rotating the
// CAs or the token does not update a server's configuration, and a configured token that used to be valid must not
// prevent the server from starting months later.

/// The number of former CA hashes, and of former passwords, to remember. One CA rotation changes the CA file twice.
const MAX_FORMER_TOKENS: usize = 32;

/// The parts of this server's earlier tokens, oldest first.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct FormerTokens {
    /// The CA hashes, as they appear in a token.
    authorities: Vec<String>,
    /// The SHA-256 hashes of the passwords, in hexadecimal. A former password only decrypts old copies of the CAs,
    /// which are in the same directory anyway.
    passwords: Vec<String>,
    /// The CA hash in the token that was configured during the last restore. This server may never have had that CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    restored_with: Option<String>,
}

impl FormerTokens {
    /// Reads the file. A file that cannot be parsed is treated as missing, so former tokens are then rejected.
    fn read(data: &DataDir) -> Result<Self, PkiError> {
        let text = read_if_exists(&data.former_tokens())?;
        Ok(text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default())
    }
}

/// Records the current token as a former token. Call this before changing the token or the server CA. Does nothing if
/// there is no token yet.
///
/// # Errors
/// Fails if a file cannot be read or written.
pub fn remember(data: &DataDir) -> Result<(), PkiError> {
    let Some(present) = read(data)? else { return Ok(()) };
    let TokenParts { hash, password } = parse(present.reveal())?;
    let mut former = FormerTokens::read(data)?;
    let known =
        [(&mut former.authorities, hash.map(str::to_owned)), (&mut former.passwords, Some(password_hash(password)))];
    for (list, present) in known {
        list.retain(|one| Some(one) != present.as_ref());
        list.extend(present);
        list.drain(..list.len().saturating_sub(MAX_FORMER_TOKENS));
    }
    durable::write_if_changed(&data.former_tokens(), &json_file(&former), PRIVATE_FILE_MODE)?;
    Ok(())
}

/// Records the CA hash in the token that a restore was given, so that the restored server starts with the same
/// configuration. The hash differs from the restored CA's hash if the token was saved before a rotation of the CAs.
///
/// # Errors
/// Fails if the token is malformed, or if a file cannot be read or written.
pub fn accept_hash_after_restore(data: &DataDir, given: &Secret) -> Result<(), PkiError> {
    let own = hash_of(&data.certificate("server-ca").certificate)?;
    let Some(hash) = parse(given.reveal())?.hash.filter(|hash| !is_same_hash(hash, &own)) else { return Ok(()) };
    let former = FormerTokens { restored_with: Some(hash.to_ascii_lowercase()), ..FormerTokens::read(data)? };
    durable::write_if_changed(&data.former_tokens(), &json_file(&former), PRIVATE_FILE_MODE)?;
    Ok(())
}

/// Returns true if `certificates` is, or once was, the content of this server's `server-ca.crt`.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn has_had_authority(data: &DataDir, certificates: &str) -> Result<bool, PkiError> {
    let hash = hex::encode(digest::digest(&digest::SHA256, certificates.as_bytes()).as_ref());
    Ok(hash == hash_of(&data.certificate("server-ca").certificate)?
        || FormerTokens::read(data)?.authorities.contains(&hash))
}

/// Adopts `given` as this server's token, and records the previous token as a former token.
///
/// Use this when `given` has decrypted the cluster's sealed CAs, which shows that the token was rotated while this
/// server was away.
///
/// # Errors
/// Fails if a file cannot be read or written, or if a token is malformed.
pub fn succeed(data: &DataDir, given: &Secret) -> Result<(), PkiError> {
    let given = password_in(given)?;
    let present = read(data)?.map(|present| password_in(&present)).transpose()?;
    if present.is_some_and(|present| present != given) {
        remember(data)?;
    }
    replace(data, &given)
}

/// Returns the configured token. If that is one of this server's former tokens, logs a warning and returns the current
/// token instead.
///
/// # Errors
/// Fails if a file cannot be read, or if a token is malformed.
pub fn given_or_successor(data: &DataDir, given: Option<&Secret>) -> Result<Option<Secret>, PkiError> {
    let Some(given) = given else { return Ok(None) };
    let successor = current_token_if_former(data, given)?;
    if successor.is_some() {
        tracing::warn!(
            event = "token-outdated",
            "the configured token is from before a rotation of the token or the CAs, so the server is using the \
             current token instead. Update the configuration with the output of: quorate token show"
        );
    }
    Ok(Some(successor.unwrap_or_else(|| given.clone())))
}

/// Returns the current token if `given` is one of this server's former tokens.
pub fn current_token_if_former(data: &DataDir, given: &Secret) -> Result<Option<Secret>, PkiError> {
    let Some(present) = read(data)? else { return Ok(None) };
    let theirs = parse(given.reveal())?;
    let ours = parse(present.reveal())?;
    let mut former = FormerTokens::read(data)?;
    former.authorities.extend(former.restored_with.take());
    let is_known = |theirs: &str, ours: Option<&str>, former: &[String]| {
        is_same_hash(theirs, ours.unwrap_or_default()) || former.iter().any(|one| is_same_hash(theirs, one))
    };
    let is_present =
        is_same(theirs.password, ours.password) && theirs.hash.is_none_or(|hash| is_known(hash, ours.hash, &[]));
    let is_successor = !is_present
        && theirs.hash.is_none_or(|hash| is_known(hash, ours.hash, &former.authorities))
        && is_known(&password_hash(theirs.password), Some(&password_hash(ours.password)), &former.passwords);
    Ok(is_successor.then_some(present))
}

fn password_hash(password: &str) -> String {
    hex::encode(digest::digest(&digest::SHA256, password.as_bytes()).as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data() -> (tempfile::TempDir, DataDir) {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::new(dir.path());
        durable::create_dir_all(&data.tls(), 0o700).unwrap();
        durable::write_file(&data.certificate("server-ca").certificate, b"pem", 0o600).unwrap();
        (dir, data)
    }

    fn secret(text: &str) -> Secret {
        Secret::new(text.to_owned())
    }

    #[test]
    fn a_token_is_made_once_and_kept() {
        let (_dir, data) = data();
        ensure(&data, None).unwrap();
        let first = std::fs::read_to_string(data.token()).unwrap();
        assert!(first.starts_with("K10") && first.contains("::server:"));
        ensure(&data, None).unwrap();
        assert_eq!(std::fs::read_to_string(data.token()).unwrap(), first);
        ensure(&data, Some(&secret(first.trim()))).unwrap();
    }

    #[test]
    fn ca_hash_may_be_in_upper_case() {
        let (_dir, data) = data();
        let hash = hash_of(&data.certificate("server-ca").certificate).unwrap();
        let token = secret(&format!("K10{}::server:Password", hash.to_ascii_uppercase()));
        ensure(&data, Some(&token)).unwrap();
        assert_eq!(password_for(&data, Some(&token)).unwrap().reveal(), "Password");
    }

    #[test]
    fn another_clusters_token_is_refused() {
        let (_dir, data) = data();
        ensure(&data, Some(&secret("pass:with:colons"))).unwrap();
        ensure(&data, Some(&secret("pass:with:colons"))).unwrap();
        assert!(matches!(ensure(&data, Some(&secret("other"))), Err(PkiError::WrongToken(_))));
        let foreign = format!("K10{}::server:pass:with:colons", "0".repeat(64));
        assert!(matches!(ensure(&data, Some(&secret(&foreign))), Err(PkiError::WrongToken(_))));
        for malformed in ["K10abc::server:x", "K10", &format!("K10{}::node:x", "0".repeat(64))] {
            assert!(matches!(ensure(&data, Some(&secret(malformed))), Err(PkiError::TokenForm)), "{malformed}");
        }
    }

    #[test]
    fn a_former_token_gives_the_present_one() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::new(dir.path());
        durable::create_dir_all(&data.tls(), 0o700).unwrap();
        let secret = |text: &str| Secret::new(text.to_owned());
        let full = |ca: &str, password: &str| secret(&format!("K10{}::server:{password}", ca.repeat(64)));
        let used = |given: &Secret| given_or_successor(&data, Some(given)).unwrap().unwrap().reveal().to_owned();
        remember(&data).unwrap();
        assert_eq!(used(&secret("word")), "word", "there is no token yet");
        for (ca, password) in [("a", "one"), ("b", "one"), ("b", "two"), ("c", "three")] {
            remember(&data).unwrap();
            durable::write_file(&data.token(), full(ca, password).reveal().as_bytes(), PRIVATE_FILE_MODE).unwrap();
        }
        let present = full("c", "three");
        for former in [secret("one"), secret("two"), full("a", "one"), full("b", "two"), full("b", "three")] {
            assert_eq!(used(&former), present.reveal());
        }
        for upper_case in [full("A", "one"), full("C", "two")] {
            assert_eq!(used(&upper_case), present.reveal());
        }
        assert!(current_token_if_former(&data, &full("C", "three")).unwrap().is_none(), "it is the current token");
        for other in [secret("three"), secret("four"), full("d", "one"), full("a", "four")] {
            assert_eq!(used(&other), other.reveal());
        }
        assert!(given_or_successor(&data, None).unwrap().is_none());
        for number in 0..2 * MAX_FORMER_TOKENS {
            let text = full("e", &number.to_string());
            durable::write_file(&data.token(), text.reveal().as_bytes(), PRIVATE_FILE_MODE).unwrap();
            remember(&data).unwrap();
        }
        assert_eq!(FormerTokens::read(&data).unwrap().passwords.len(), MAX_FORMER_TOKENS);
    }
}
