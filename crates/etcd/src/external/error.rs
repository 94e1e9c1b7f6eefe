//! Explains why an external etcd cannot be used, with the cause and the fix for each common mistake.

use std::io;
use std::path::PathBuf;

use quorate_base::datastore_endpoint::{EtcdUrl, TlsFileError};
use quorate_base::error::diagnostic;
use quorate_base::text::escape_control;
use quorate_config::external::ExternalEtcdConfig;
use rustls::{CertificateError, Error as TlsError, InvalidMessage};

use crate::client::ClientError;
use crate::external::transport;

const GRANT_ROOT: &str = "only a user with the role root may take snapshots. Without a password, the user is the \
    common name of the client certificate. To grant the role, run: etcdctl user grant-role USER root";

/// The reason why an external etcd, or one of its endpoints, cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ExternalError {
    #[error(transparent)]
    TlsFile(#[from] TlsFileError),
    #[error("cannot read the password from {}: {why}", path.display())]
    PasswordFile { path: PathBuf, why: io::Error },
    #[error("cannot reach etcd at {url}: {why}")]
    Unreachable { url: EtcdUrl, why: String },
    #[error("cannot set up TLS with etcd at {url}: {why}")]
    Tls { url: EtcdUrl, why: String, next: &'static str },
    #[error("etcd at {url} denied access: {why}")]
    Denied { url: EtcdUrl, why: String, next: &'static str },
    #[error("etcd at {0} is a learner, which cannot provide a snapshot")]
    Learner(EtcdUrl),
    #[error("etcd at {0} has no quorum")]
    NoQuorum(EtcdUrl),
    #[error("{0} and {1} belong to different etcd clusters")]
    DifferentClusters(EtcdUrl, EtcdUrl),
}

diagnostic! { ExternalError {
    Self::TlsFile(_) => ReadFailed("check that this is the right file, and that this user may read it"),
    Self::PasswordFile { .. } => ReadFailed("check the path, and that this user may read the file"),
    Self::Unreachable { url, .. } if !url.is_tls => EtcdUnreachable(
        "check that etcd is running and that this is its client URL. If etcd requires TLS, use https://"
    ),
    Self::Unreachable { .. } => EtcdUnreachable("check that etcd is running and that this is its client URL"),
    Self::Tls { next, .. } => EtcdTls("{next}"),
    Self::Denied { next, .. } => EtcdAccessDenied("{next}"),
    Self::Learner(_) => SnapshotOnLearner("add the URL of a voting member to the endpoints"),
    Self::NoQuorum(_) => NoQuorum("start the members that are down, or check the network between the members"),
    Self::DifferentClusters(..) => EndpointsDiffer("list the members of only one cluster"),
}}

impl ExternalError {
    /// Returns the error for a user who may read keys, but may not take snapshots.
    #[must_use]
    pub fn lacks_root(url: EtcdUrl) -> Self {
        Self::Denied { url, why: "permission denied".to_owned(), next: GRANT_ROOT }
    }

    /// Describes the failure without repeating the URL.
    #[must_use]
    pub fn reason(&self) -> String {
        match self {
            Self::Unreachable { why, .. } | Self::Tls { why, .. } | Self::Denied { why, .. } => why.clone(),
            Self::Learner(_) => "it is a learner".to_owned(),
            Self::NoQuorum(_) => "it has no quorum".to_owned(),
            other => other.to_string(),
        }
    }

    /// Classifies a failed request by the messages in etcd's `api/v3rpc/rpctypes/error.go`, or by its TLS error.
    pub async fn of_request(config: &ExternalEtcdConfig, url: &EtcdUrl, error: &ClientError) -> Self {
        let url = url.clone();
        let why = error.to_string();
        let next = match why.trim_start_matches("etcdserver: ").trim_start_matches("auth: ") {
            "rpc not supported for learner" => return Self::Learner(url),
            "permission denied" | "user name not found" | "user not found" => GRANT_ROOT,
            "user name is empty" => {
                "authentication is enabled, so log in as a user with the role root. Pass --user and --password-file, \
                 or set datastore-user and datastore-password-file"
            }
            said if said.starts_with("authentication failed") => "check the user name and the password",
            _ if url.is_tls && !error.is_timeout() => {
                return match transport::tls_failure(config, &url).await {
                    Some(failure) => Self::of_handshake(config, url, &failure),
                    None => Self::Unreachable { url, why },
                };
            }
            _ => return Self::Unreachable { url, why },
        };
        Self::Denied { url, why, next }
    }

    fn of_handshake(config: &ExternalEtcdConfig, url: EtcdUrl, error: &TlsError) -> Self {
        let (why, next) = match error {
            TlsError::InvalidCertificate(CertificateError::NotValidForNameContext { presented, .. }) => (
                format!("its certificate is not valid for {}, but only for: {}", url.host, presented.join(", ")),
                "connect to one of those names, or add this name to the certificate's subject alternative names",
            ),
            TlsError::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => (
                config.ca_file.as_ref().map_or_else(
                    || "its certificate is not signed by any of the system's CAs".to_owned(),
                    |file| format!("its certificate is not signed by {}, or is signed with SHA-1", file.display()),
                ),
                "set --cacert or datastore-cafile to the CA that signed the certificate in etcd's --cert-file",
            ),
            TlsError::InvalidCertificate(CertificateError::Expired | CertificateError::ExpiredContext { .. }) => {
                ("its certificate has expired".to_owned(), "renew etcd's certificate, or correct this machine's clock")
            }
            TlsError::InvalidMessage(InvalidMessage::InvalidContentType) => {
                ("it does not use TLS".to_owned(), "connect with http:// instead")
            }
            TlsError::AlertReceived(alert) => (
                config.cert_file.as_ref().map_or_else(
                    || format!("it requires a client certificate ({alert:?})"),
                    |file| format!("it rejected the client certificate {} ({alert:?})", file.display()),
                ),
                "set --cert and --key, or datastore-certfile and datastore-keyfile, to an unexpired certificate that \
                 the CA in etcd's --trusted-ca-file has signed",
            ),
            other => (
                other.to_string(),
                "check the certificate's dates and purpose, and reissue it with SHA-256 and a key of at least 2048 \
                 bits if it is weaker. To inspect it, run: openssl s_client -connect HOST:PORT -showcerts",
            ),
        };
        Self::Tls { url, why: escape_control(&why), next }
    }
}
