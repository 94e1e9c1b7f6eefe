//! Explains why a login to the database failed, and what the operator can do about it.

use std::io;

use quorate_base::datastore_endpoint::{DatabaseKind, TlsFileError};
use rustls::{AlertDescription, CertificateError};
use sqlx::mysql::MySqlDatabaseError;

use super::target::ConnectTarget;
use crate::remote::error::{DatabaseError, classify_error};

/// The reason why an attempt to connect and log in failed.
#[derive(Debug)]
pub(super) enum LoginError {
    /// An error from the server or from the network.
    Driver(sqlx::Error),
    /// The endpoint requires TLS, and the server does not offer it.
    NoTls,
    Handshake(rustls::Error),
    /// A CA, certificate or key file cannot be used.
    File(TlsFileError),
    /// The server requests an authentication method that the endpoint does not allow.
    Method {
        why: &'static str,
        next: &'static str,
    },
}

impl From<sqlx::Error> for LoginError {
    fn from(error: sqlx::Error) -> Self {
        Self::Driver(error)
    }
}

impl From<io::Error> for LoginError {
    fn from(error: io::Error) -> Self {
        match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
            Some(tls) => Self::Handshake(tls.clone()),
            None if error.kind() == io::ErrorKind::UnexpectedEof => Self::protocol("the server closed the connection"),
            None => Self::Driver(sqlx::Error::Io(error)),
        }
    }
}

impl LoginError {
    /// Returns the error for a server that sent something that its protocol does not allow at this point.
    pub(super) fn protocol(why: &'static str) -> Self {
        Self::Driver(sqlx::Error::Io(io::Error::other(why)))
    }

    /// Returns true if the server sent an error with one of these SQLSTATE codes.
    pub(super) fn has_state(&self, states: &[&str]) -> bool {
        let code = self.server_error().and_then(sqlx::error::DatabaseError::code);
        code.is_some_and(|code| states.contains(&&*code))
    }

    /// Returns true if a MySQL server sent an error with one of these numbers.
    pub(super) fn has_number(&self, numbers: &[u16]) -> bool {
        let error = self.server_error().and_then(|error| error.try_downcast_ref::<MySqlDatabaseError>());
        error.is_some_and(|error| numbers.contains(&error.number()))
    }

    /// Returns the server's error message, if it sent one.
    pub(super) fn server_message(&self) -> Option<&str> {
        self.server_error().map(sqlx::error::DatabaseError::message)
    }

    fn server_error(&self) -> Option<&(dyn sqlx::error::DatabaseError + 'static)> {
        match self {
            Self::Driver(error) => error.as_database_error(),
            _ => None,
        }
    }

    /// Converts the failure to an error that names the host and suggests a next step.
    pub(super) fn explain(self, target: &ConnectTarget<'_>) -> DatabaseError {
        let (why, next) = match self {
            Self::Driver(error) => return classify_error(&target.label, &error),
            Self::Method { why, next } => return target.misconfigured(why, next),
            Self::NoTls => {
                let off = if target.endpoint.kind == DatabaseKind::Postgres { "sslmode=disable" } else { "tls=false" };
                let next = format!(
                    "enable TLS on the database, or set {off} in datastore-endpoint, which lets anyone on the network \
                     read and change the data"
                );
                ("the server does not support TLS".to_owned(), next)
            }
            Self::File(error) => {
                (error.to_string(), "correct the file; it is read again for each new connection".to_owned())
            }
            Self::Handshake(error) => explain_handshake(&error, target),
        };
        DatabaseError::Tls { place: target.label.clone(), why, next }
    }
}

/// Returns the cause and the next step.
fn explain_handshake(error: &rustls::Error, target: &ConnectTarget<'_>) -> (String, String) {
    use AlertDescription as Alert;
    use CertificateError as Invalid;
    use rustls::Error::{AlertReceived, InvalidCertificate};

    let endpoint = target.endpoint;
    let (why, next) = match error {
        InvalidCertificate(Invalid::UnknownIssuer | Invalid::BadSignature) => {
            let trusted = endpoint.ca_file.as_ref().map(|path| format!("a CA in {}", path.display()));
            let trusted = trusted.unwrap_or_else(|| "a CA that the system trusts".to_owned());
            (
                format!("its certificate was not issued by {trusted}"),
                "set datastore-cafile to the CA that issued the database's certificate",
            )
        }
        InvalidCertificate(Invalid::NotValidForNameContext { presented, .. }) => (
            format!("its certificate is valid for [{}], but not for {}", presented.join(", "), target.host_name()),
            "use a name from the certificate in datastore-endpoint, or add sslmode=verify-ca, which lets any host \
             with a certificate from that CA pose as the database",
        ),
        InvalidCertificate(
            Invalid::Expired
            | Invalid::ExpiredContext { .. }
            | Invalid::NotValidYet
            | Invalid::NotValidYetContext { .. },
        ) => (
            "its certificate has expired or is not valid yet".to_owned(),
            "renew the database's certificate, or correct this server's clock",
        ),
        InvalidCertificate(other) => (
            format!("its certificate cannot be used: {other}"),
            "give the database a server certificate that is signed with SHA-256 or better",
        ),
        AlertReceived(
            Alert::BadCertificate
            | Alert::CertificateExpired
            | Alert::CertificateRequired
            | Alert::CertificateRevoked
            | Alert::CertificateUnknown
            | Alert::DecryptError
            | Alert::UnknownCA
            | Alert::UnsupportedCertificate,
        ) => (
            endpoint.cert_file.as_ref().map_or_else(
                || "it requires a client certificate".to_owned(),
                |path| format!("it rejects the client certificate in {}", path.display()),
            ),
            "set datastore-certfile and datastore-keyfile to a valid certificate from a CA that the database trusts",
        ),
        other => (format!("the handshake failed: {other}"), "check that the database supports TLS 1.2 or 1.3"),
    };
    (quorate_base::text::escape_control(&why), next.to_owned())
}
