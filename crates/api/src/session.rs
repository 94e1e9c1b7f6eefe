//! Tracks the authentication state of each connection to the remote listener, and limits failed attempts per address.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_base::{clock, random};
use quorate_pki::PkiError;
use quorate_pki::proof::{PROOF_BYTES, ProofTranscript};
use quorate_pki::token_holder::{CurrentToken, TokenHolder};
use tokio::sync::watch;

/// How the client of a connection has authenticated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientIdentity {
    /// The client has not authenticated. It may only use the public routes, which include the proof of the token.
    Unknown,
    /// The client has proved on this connection that it has the token.
    Token,
    /// The client has presented the launcher certificate of a server in the cluster.
    Launcher,
    /// The client is a browser that has signed in to the dashboard. This gives no access to the control API.
    Browser,
}

/// A challenge that the server has sent, and that the client's next proof must match.
#[derive(Debug)]
pub struct PendingChallenge {
    pub client_nonce: [u8; PROOF_BYTES],
    pub server_nonce: [u8; PROOF_BYTES],
    pub cluster_id: String,
    /// The token that was current when the challenge was sent. It is kept even if the token is rotated meanwhile.
    pub token: Arc<CurrentToken>,
}

/// The token and the transcript that a client's proof is checked against.
pub struct ExpectedProof {
    pub token: Arc<CurrentToken>,
    pub transcript: ProofTranscript,
}

/// The authentication state of one TLS connection.
#[derive(Debug)]
pub struct RemoteSession {
    identity: AtomicU8,
    /// The client's address, as returned by `rate_limit_key`.
    pub peer: IpAddr,
    /// The keying material exported from this TLS connection, which binds a proof to the connection.
    exporter: [u8; PROOF_BYTES],
    /// The SHA-256 fingerprint of the certificate that the server presented on this connection.
    certificate: [u8; PROOF_BYTES],
    /// The current challenge, until it is used.
    challenge: Mutex<Option<PendingChallenge>>,
    /// The token that the client has proved it has.
    proved: Mutex<Option<Arc<CurrentToken>>>,
}

impl RemoteSession {
    pub fn new(
        identity: ClientIdentity,
        peer: IpAddr,
        exporter: [u8; PROOF_BYTES],
        certificate: [u8; PROOF_BYTES],
    ) -> Self {
        let challenge = Mutex::default();
        let proved = Mutex::default();
        Self { identity: AtomicU8::new(identity as u8), peer, exporter, certificate, challenge, proved }
    }

    /// Returns how the client has authenticated, without checking whether its token is still current.
    #[must_use]
    pub fn identity(&self) -> ClientIdentity {
        [ClientIdentity::Token, ClientIdentity::Launcher, ClientIdentity::Browser]
            .into_iter()
            .find(|identity| *identity as u8 == self.identity.load(Ordering::Acquire))
            .unwrap_or(ClientIdentity::Unknown)
    }

    /// Returns the client's identity for a new request. A proof is only valid while its token is the current token.
    pub fn current_identity(&self, present: &TokenHolder) -> ClientIdentity {
        let proved = || self.proved.lock().clone();
        match self.identity() {
            ClientIdentity::Token
                if proved().is_none_or(|proved| proved.is_revoked() || proved.password() != present.password()) =>
            {
                ClientIdentity::Unknown
            }
            identity => identity,
        }
    }

    /// Marks an unauthenticated connection as a signed-in browser, so that it gets the lifetime of an authenticated
    /// connection.
    pub fn mark_as_browser(&self) {
        let unknown = ClientIdentity::Unknown as u8;
        let session = ClientIdentity::Browser as u8;
        let _ = self.identity.compare_exchange(unknown, session, Ordering::AcqRel, Ordering::Acquire);
    }

    /// Stores the challenge for the next proof, and replaces any earlier challenge.
    pub fn set_challenge(&self, challenge: PendingChallenge) {
        *self.challenge.lock() = Some(challenge);
    }

    /// Returns the token and the transcript that the client's proof must match. This consumes the challenge, so that
    /// its nonces cannot be reused.
    pub fn take_expected_proof(&self) -> Option<ExpectedProof> {
        let challenge = self.challenge.lock().take()?;
        let PendingChallenge { client_nonce, server_nonce, cluster_id, token } = challenge;
        let certificate = self.certificate;
        let exporter = self.exporter;
        let transcript = ProofTranscript { client_nonce, server_nonce, certificate, exporter, cluster_id };
        Some(ExpectedProof { token, transcript })
    }

    /// Records that the client has proved that it has `token`.
    pub fn record_proof(&self, token: Arc<CurrentToken>) {
        *self.proved.lock() = Some(token);
        self.identity.store(ClientIdentity::Token as u8, Ordering::Release);
    }
}

/// The number of failed attempts within `FAILURE_WINDOW` after which an address is blocked.
const MAX_FAILURES: u32 = 10;
const FAILURE_WINDOW: Duration = Duration::from_secs(60);
/// The maximum number of addresses whose failures are tracked. The oldest entry is dropped first.
const MAX_ADDRESSES: usize = 4096;

/// The state that all connections of a remote listener share for authentication.
#[derive(Debug)]
pub struct RemoteAccess {
    pub token: TokenHolder,
    /// A random ID that identifies this process.
    pub instance: String,
    /// The ID of this server's cluster, or an empty string while it has no cluster.
    pub cluster_id: watch::Receiver<String>,
    /// The path of the CA certificate that `/cacerts` serves.
    pub authority: PathBuf,
    failures: Mutex<HashMap<IpAddr, (u32, Instant)>>,
}

impl RemoteAccess {
    pub fn new(token: TokenHolder, cluster_id: watch::Receiver<String>, authority: PathBuf) -> Result<Self, PkiError> {
        let instance = random::random_bytes::<16>().map(hex::encode).map_err(PkiError::Random)?;
        Ok(Self { token, instance, cluster_id, authority, failures: Mutex::default() })
    }

    /// Checks whether an address, or the /64 network of an IPv6 address, has failed too often to try again now.
    pub fn is_blocked(&self, address: IpAddr) -> bool {
        let failures = self.failures.lock();
        failures
            .get(&rate_limit_key(address))
            .is_some_and(|(count, since)| *count >= MAX_FAILURES && since.elapsed() < FAILURE_WINDOW)
    }

    /// Counts a failed authentication attempt from `address`.
    pub fn record_failure(&self, address: IpAddr) {
        let now = clock::monotonic();
        let mut failures = self.failures.lock();
        let entry = failures.entry(rate_limit_key(address)).or_insert((0, now));
        if now.duration_since(entry.1) >= FAILURE_WINDOW {
            *entry = (0, now);
        }
        entry.0 += 1;
        let count = entry.0;
        if failures.len() > MAX_ADDRESSES
            && let Some(oldest) = failures.iter().min_by_key(|(_, (_, since))| *since).map(|(address, _)| *address)
        {
            failures.remove(&oldest);
        }
        drop(failures);
        if count == 1 || count == MAX_FAILURES {
            tracing::warn!(event = "token-refused", %address, failures = count, "a client tried to authenticate with the wrong token");
        }
    }
}

/// Returns the address that limits are counted against. For IPv6 this is the /64 network, because a single client
/// usually controls all of it.
#[must_use]
pub fn rate_limit_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let prefix = u128::from(address) & (u128::from(u64::MAX) << 64);
            IpAddr::V6(Ipv6Addr::from(prefix))
        }
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::secret::Secret;

    use super::*;

    #[test]
    fn a_proof_ends_with_its_token() {
        let holder = TokenHolder::new(Secret::new("one".into())).unwrap();
        let session = |identity| RemoteSession::new(identity, IpAddr::from([127, 0, 0, 1]), [0; 32], [0; 32]);
        let (client, launcher) = (session(ClientIdentity::Unknown), session(ClientIdentity::Launcher));
        assert_eq!(client.current_identity(&holder), ClientIdentity::Unknown);
        client.record_proof(holder.current());
        assert_eq!(client.current_identity(&holder), ClientIdentity::Token);
        holder.replace(Secret::new("two".into()));
        assert_eq!(client.current_identity(&holder), ClientIdentity::Unknown);
        assert_eq!(launcher.current_identity(&holder), ClientIdentity::Launcher);
        client.record_proof(holder.current());
        assert_eq!(client.current_identity(&holder), ClientIdentity::Token);
    }

    #[test]
    fn the_addresses_of_one_network_are_one_client() {
        let of = |text: &str| rate_limit_key(text.parse().unwrap());
        assert_eq!(of("2001:db8:1:2:3::4"), of("2001:db8:1:2:ffff::1"));
        assert_ne!(of("2001:db8:1:2::1"), of("2001:db8:1:3::1"));
        assert_eq!(of("::ffff:10.0.0.1"), of("10.0.0.1"));
        assert_ne!(of("10.0.0.1"), of("10.0.0.2"));
    }
}
