//! Types for the routes that show and rotate the token, authenticate with it, and prepare new CAs.
//!
//! Types that contain a password or a private key do not implement `Debug`, so that they cannot be logged by accident.

use quorate_base::error::ErrorReport;
use quorate_pki::kdf::KdfParameters;
use quorate_pki::proof::PROOF_BYTES;
use quorate_pki::{CaBundle, CaKeyPair, PEER_CA, PkiError, SERVER_CA};
use serde::{Deserialize, Serialize};

/// The response to `GET /v1/token`.
#[derive(Clone, Serialize, Deserialize)]
pub struct TokenResponse {
    /// The full token, in the form `K10<hash>::server:<password>`.
    pub token: String,
}

/// The request for `POST /v1/token/rotate`.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct RotateTokenRequest {
    /// The new password, or a full token for this cluster. If this is `None`, a random password is generated.
    pub token: Option<String>,
}

/// The response to `GET /v1/token/password`, which gives the current password to a server that missed a rotation.
#[derive(Clone, Serialize, Deserialize)]
pub struct PasswordResponse {
    pub password: String,
}

/// The request for `POST /v1/token/adopt`, which delivers the new password after a rotation. The receiving server
/// adopts it only if it matches the bootstrap data in etcd.
#[derive(Clone, Serialize, Deserialize)]
pub struct AdoptPasswordRequest {
    pub password: String,
    /// True if the operator supplied the password, and therefore has a copy of it.
    #[serde(default)]
    pub is_supplied: bool,
}

/// The response to `POST /v1/token/rotate`.
#[derive(Clone, Serialize, Deserialize)]
pub struct RotateTokenResponse {
    /// True if this server's configuration sets a token, which must be updated before the server restarts.
    pub is_configured: bool,
    /// The result of delivering the new password to each of the other servers.
    pub servers: Vec<NotifiedServer>,
    /// Set if the new token does not open the earlier backups yet, because the key file could not be written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_file_failure: Option<ErrorReport>,
    /// True if the server encrypts its backups with the token.
    #[serde(default)]
    pub encrypts_backups: bool,
}

/// The result of delivering a new password to one server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NotifiedServer {
    /// The node name. It is empty if the member has not started, or if an earlier version of quorate sent the response.
    #[serde(default)]
    pub node: String,
    /// The member name.
    pub name: String,
    /// The reason why the server does not have the new token yet.
    pub failure: Option<ErrorReport>,
}

/// The request for `POST /v1/auth`, which starts token authentication on a connection. `quorate_pki::proof` describes
/// the protocol.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct AuthRequest {
    #[serde(with = "hex::serde")]
    pub client_nonce: [u8; PROOF_BYTES],
}

/// The response to `POST /v1/auth`, which has the inputs for computing the proofs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AuthChallenge {
    #[serde(with = "hex::serde")]
    pub server_nonce: [u8; PROOF_BYTES],
    /// The parameters for deriving a key from the password.
    pub kdf: KdfParameters,
    /// The cluster ID, or an empty string if there is no cluster yet.
    pub cluster_id: String,
    /// A random ID of the server process, with which a server detects that it has connected to itself.
    pub instance: String,
    /// The server's quorate version.
    pub version: String,
}

/// The request and the response of `POST /v1/auth/proof`, with which each side proves that it has the token.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct AuthProof {
    #[serde(with = "hex::serde")]
    pub proof: [u8; PROOF_BYTES],
}

/// The certificates and private keys of the server CA and the peer CA, in PEM format.
#[derive(Clone, Serialize, Deserialize)]
pub struct CaFiles {
    pub server_certificate: String,
    pub server_key: String,
    pub peer_certificate: String,
    pub peer_key: String,
}

impl CaFiles {
    /// Returns the CAs in these files, each with only its chain.
    pub fn to_bundle(&self) -> Result<CaBundle, PkiError> {
        Ok(CaBundle {
            server: CaKeyPair::from_files(SERVER_CA, &self.server_certificate, &self.server_key)?,
            peer: CaKeyPair::from_files(PEER_CA, &self.peer_certificate, &self.peer_key)?,
            client: None,
        })
    }
}

/// The request for `POST /v1/authorities`, which prepares new CAs for a rotation.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct PrepareCaRequest {
    /// The CAs to use. If this is `None`, the server generates new CAs.
    pub given: Option<CaFiles>,
}

/// The response to `POST /v1/authorities`, which describes the new CAs that are now staged on the server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PreparedCa {
    /// The directory that contains the certificates.
    pub dir: String,
    /// True if clients that trust only the current CA will accept certificates from the new CA.
    pub is_vouched_for: bool,
    /// The expiry time of the current CA, in RFC 3339 format.
    pub old_expires: String,
}
