//! Issues and verifies the tokens that clients receive when they log in.
//!
//! A token is signed, so a login writes nothing and is valid on every server of a shared database. It contains the user
//! name, the `PasswordId` and the time of the login, followed by an HMAC over those fields and the cluster ID. The key
//! comes from the launcher, and is in neither the database nor any snapshot.
//!
//! A token is valid for [`TOKEN_TTL`]. After that, it stays valid on a server for as long as it is used there at least
//! every [`IDLE_TTL`], because etcd's tokens behave like this and some clients never log in again.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use aws_lc_rs::hmac;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quorate_base::host::files::read_small;
use quorate_base::random::random_bytes;

use super::access::Caller;
use super::table::PasswordId;
use crate::log::{LogLevel, log};

const TOKEN_TTL: Duration = Duration::from_secs(3600);
/// etcd's default `auth-token-ttl`.
const IDLE_TTL: Duration = Duration::from_secs(300);
/// The limit on tokens that are extended by use. Further tokens expire after [`TOKEN_TTL`].
const MAX_EXTENDED_TOKENS: usize = 100_000;
const SIGNATURE_BYTES: usize = 32;

/// Signs and verifies login tokens.
#[derive(Debug)]
pub struct TokenSigner {
    key_file: Option<PathBuf>,
    key: RwLock<SigningKey>,
    cluster_id: u64,
    extended: Mutex<ExtendedTokens>,
}

#[derive(Debug)]
struct SigningKey {
    key: hmac::Key,
    /// When the key file was last read, in Unix seconds.
    read_at: u64,
}

/// The tokens that are near or past their [`TOKEN_TTL`]. All times are Unix seconds.
#[derive(Debug, Default)]
struct ExtendedTokens {
    last_used: HashMap<[u8; SIGNATURE_BYTES], u64>,
    pruned_at: u64,
}

impl TokenSigner {
    /// Creates a signer that uses the key in `key_file`. Without a readable file it uses a random key, so its tokens
    /// are only valid in this process.
    pub fn new(key_file: Option<PathBuf>, cluster_id: u64) -> std::io::Result<Self> {
        let stored = key_file.as_deref().and_then(read_key);
        if let (Some(path), None) = (&key_file, &stored) {
            let message = "cannot read the key for login tokens, so a login is only valid on this server";
            log(LogLevel::Warn, message, &[("path", &path.display())]);
        }
        let key = match stored {
            Some(key) => key,
            None => hmac::Key::new(hmac::HMAC_SHA256, &random_bytes::<32>()?),
        };
        Ok(Self { key_file, key: RwLock::new(SigningKey { key, read_at: 0 }), cluster_id, extended: Mutex::default() })
    }

    /// Issues a token. `now` is in Unix seconds.
    pub fn issue(&self, user: &[u8], password_id: &PasswordId, now: u64) -> String {
        self.reload_key(now);
        let fields = [&now.to_be_bytes()[..], password_id, user].concat();
        let signature = hmac::sign(&self.key.read().key, &self.signed_bytes(&fields));
        hex::encode([signature.as_ref(), &fields].concat())
    }

    /// Returns the caller that a token identifies, or [`Caller::InvalidToken`]. `now` is in Unix seconds.
    pub fn verify(&self, token: &[u8], now: u64) -> Caller {
        let verified = || {
            let bytes = Bytes::from(hex::decode(token).ok()?);
            let (signature, fields) = bytes.split_first_chunk::<SIGNATURE_BYTES>()?;
            let (issued_at, rest) = fields.split_first_chunk()?;
            let (password_id, user) = rest.split_first_chunk()?;
            self.reload_key(now);
            hmac::verify(&self.key.read().key, &self.signed_bytes(fields), signature).ok()?;
            let caller = Caller::Token { user: bytes.slice_ref(user), password_id: *password_id };
            self.is_current(signature, u64::from_be_bytes(*issued_at), now).then_some(caller)
        };
        verified().unwrap_or(Caller::InvalidToken)
    }

    fn signed_bytes(&self, fields: &[u8]) -> Vec<u8> {
        [&self.cluster_id.to_be_bytes()[..], fields].concat()
    }

    /// Reads the key file at most once per second, because the launcher replaces it when the CA is rotated.
    fn reload_key(&self, now: u64) {
        let Some(path) = self.key_file.as_deref() else { return };
        if self.key.read().read_at == now {
            return;
        }

        let mut current = self.key.write();
        if std::mem::replace(&mut current.read_at, now) != now
            && let Some(key) = read_key(path)
        {
            current.key = key;
        }
    }

    /// Checks that a genuine token has not expired, and records its use if that can extend it.
    fn is_current(&self, signature: &[u8; SIGNATURE_BYTES], issued_at: u64, now: u64) -> bool {
        // The clock of the issuing server may be ahead.
        let since = |then: u64| Duration::from_secs(now.saturating_sub(then));
        if since(issued_at) <= TOKEN_TTL.saturating_sub(IDLE_TTL) {
            return true;
        }
        let mut extended = self.extended.lock();
        if since(extended.pruned_at) > IDLE_TTL {
            extended.pruned_at = now;
            extended.last_used.retain(|_, used_at| since(*used_at) <= IDLE_TTL);
        }
        let was_in_use = extended.last_used.get(signature).is_some_and(|used_at| since(*used_at) <= IDLE_TTL);
        let is_current = was_in_use || since(issued_at) <= TOKEN_TTL;
        if was_in_use || (is_current && extended.last_used.len() < MAX_EXTENDED_TOKENS) {
            extended.last_used.insert(*signature, now);
        }
        is_current
    }
}

/// Reads a key. A truncated file is ignored, because a short key could be guessed.
fn read_key(path: &std::path::Path) -> Option<hmac::Key> {
    let secret = read_small(path).ok().filter(|secret| secret.len() >= SIGNATURE_BYTES)?;
    Some(hmac::Key::new(hmac::HMAC_SHA256, &secret))
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1_800_000_000;

    fn app() -> Caller {
        Caller::Token { user: "app".into(), password_id: [7; 16] }
    }

    #[test]
    fn a_token_is_valid_wherever_the_key_and_the_cluster_are_the_same() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, [1; 32]).unwrap();
        let signer = |cluster| TokenSigner::new(Some(file.path().into()), cluster).unwrap();
        let (issuer, other) = (signer(1), signer(1));
        let token = issuer.issue(b"app", &[7; 16], START).into_bytes();
        assert_eq!(other.verify(&token, START - 60), app());
        assert_eq!(signer(2).verify(&token, START), Caller::InvalidToken);
        for index in 0..token.len() {
            let mut forged = token.clone();
            forged[index] = if forged[index] == b'0' { b'1' } else { b'0' };
            assert_eq!(other.verify(&forged, START), Caller::InvalidToken, "{index}");
            assert_eq!(other.verify(&token[..index], START), Caller::InvalidToken, "{index}");
        }
        std::fs::write(&file, [2; 32]).unwrap();
        assert_eq!(other.verify(&token, START + 1), Caller::InvalidToken, "the CA was rotated");
        assert_eq!(other.verify(issuer.issue(b"app", &[7; 16], START + 1).as_bytes(), START + 1), app());
    }

    #[test]
    fn a_token_outlives_its_hour_only_while_it_is_used() {
        let signer = TokenSigner::new(None, 1).unwrap();
        let [busy, idle] = [START, START + 1].map(|now| signer.issue(b"app", &[7; 16], now));
        for age in (0..=9000).step_by(300) {
            assert_eq!(signer.verify(busy.as_bytes(), START + age), app(), "{age}");
        }
        assert_eq!(signer.verify(idle.as_bytes(), START + 9000), Caller::InvalidToken);
        assert_eq!(signer.verify(busy.as_bytes(), START + 9301), Caller::InvalidToken);
    }
}
