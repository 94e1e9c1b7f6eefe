//! Manages a server's certificate authorities (CAs), leaf certificates and cluster token.
//!
//! Given a data directory and the server's names, [`ensure`] makes sure that `server/tls/etcd` contains two valid CAs
//! and four valid leaf certificates. Only the first server of a cluster creates the CAs. An existing CA is only
//! replaced if a joining server receives its rotated successor from the cluster. The certificate that matches the
//! key is used for signing. A renewal keeps the leaf's key, so a single rename updates the pair for etcd, which reads
//! both files on every handshake.
//!
//! # Where to start
//!
//! - [`certificates`] has [`ensure`], the entry point. It builds on [`authority`] ([`CaBundle`], the two CAs of a
//!   cluster) and [`leaf`] (the certificates that they sign).
//! - [`ca_file`] decides which CAs are trusted where, and [`trust_report`] explains that to the operator.
//! - [`rotation`] replaces the CAs of a running cluster, and [`client_cert`] issues certificates to client programs.
//! - [`import`] turns an operator's CA, or the CA of an existing etcd, into a CA of the cluster.
//! - [`token`] reads and writes the cluster's secret. [`kdf`] derives a key from the token's password. [`proof`] uses
//!   that key to authenticate a connection, and [`seal`] uses it to encrypt the CAs, which [`bootstrap`] wraps for
//!   storage in etcd.
//! - [`backup`] has the keys that encrypt and sign backups.
//! - [`login_key`] derives the key with which a SQL datastore signs login tokens.
//! - [`tls`] loads certificates and keys for rustls.
//!
//! All failures are reported as a [`PkiError`].

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests create and damage files as an operator would"))]

pub mod authority;
pub mod backup;
pub mod bootstrap;
mod ca_check;
pub mod ca_file;
pub mod certificates;
pub mod client_cert;
mod client_gate;
mod error;
pub mod exported;
#[cfg(test)]
mod fixtures;
pub mod import;
pub mod kdf;
pub mod leaf;
pub mod login_key;
pub mod proof;
pub mod rotation;
pub mod seal;
pub mod server_verifier;
mod signer;
pub mod strength;
pub mod tls;
pub mod token;
pub mod token_holder;
pub mod token_state;
pub mod trust_report;
mod x509;

pub use authority::{CaBundle, CaKeyPair, CaSource, PEER_CA, SERVER_CA};
pub use ca_file::{CaFile, TrustScope};
pub use certificates::{
    CertificateExpiry, CertificateStatus, ensure, expiries, renew_client, renew_leaves, unusable_authorities, warm_up,
};
pub use error::PkiError;
pub use leaf::{LAUNCHER_LEAF, LAUNCHER_ORGANIZATION, PEER_LEAF, SERVER_LEAF, SubjectAltNames};
pub use quorate_plan::renewal::EtcdState;

/// Returns the SHA-256 hash of a DER-encoded certificate.
#[must_use]
pub fn fingerprint(der: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, der).as_ref());
    hash
}
