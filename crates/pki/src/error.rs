//! Errors that concern certificates or the token, with their codes and suggested next steps.

use std::io;
use std::path::PathBuf;

use quorate_base::durable::{DirError, WriteError};
use quorate_base::error::diagnostic;
use quorate_base::host::OwnerLookupError;
use quorate_base::job::WorkerPanicked;
use quorate_base::shell;

/// An error that prevents the use of a certificate or the token.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file could not be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Dir(#[from] DirError),
    #[error("{} contains no PEM certificate", .0.display())]
    NoCertificate(PathBuf),
    /// The user or group that should own a client program's files does not exist.
    #[error(transparent)]
    Owner(#[from] OwnerLookupError),
    /// The target directory already contains another program's certificate or key.
    #[error("{} belongs to another program", .0.display())]
    OfAnotherProgram(PathBuf),
    /// A file cannot be read.
    #[error("cannot read {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    /// A CA is missing, and this server may not create one.
    #[error("the CA {} does not exist", .0.display())]
    CaMissing(PathBuf),
    /// The CA on disk is not the CA received from the cluster.
    #[error("{} is not the CA of the cluster that this server is joining", .0.display())]
    CaForeign(PathBuf),
    /// A CA certificate exists, but its key does not.
    #[error("{} exists, but its key {} is missing", certificate.display(), key.display())]
    CaKeyMissing { certificate: PathBuf, key: PathBuf },
    /// The files of a CA do not contain a usable CA.
    #[error("{} and its key are not a usable CA: {why}", path.display())]
    CaInvalid { path: PathBuf, why: String },
    /// A CA that the operator has supplied would not work. `name` is its base file name.
    #[error("the given {name} cannot be used, because {why}")]
    CaUnfit { name: &'static str, why: String },
    #[error("the CAs were imported and have not expired, so quorate does not renew them")]
    CasNotRenewable,
    #[error("the CA {} expired on {expired}", path.display())]
    CaExpired { path: PathBuf, expired: String },
    #[error("the CA {} becomes valid at {from}, but this machine's clock shows {now}", path.display())]
    CaNotYetValid { path: PathBuf, from: String, now: String },
    #[error("the previous CA rotation is not finished, and the old CAs are still trusted")]
    RotationUnfinished,
    #[error("the new CAs cannot sign certificates, because this server does not trust them yet")]
    NotTrustedYet,
    #[error("cannot create the certificate {name}")]
    Issue { name: String, source: rcgen::Error },
    /// A certificate or key that the TLS library does not accept.
    #[error("cannot use the certificate {name} for TLS: {why}")]
    Tls { name: String, why: String },
    /// Another server or a seal specifies key derivation parameters that are too expensive or invalid.
    #[error("the key derivation parameters are invalid or too expensive")]
    KdfParameters,
    /// The cryptographic library failed in an operation that cannot fail with valid arguments.
    #[error("a cryptographic operation failed")]
    Cryptography,
    /// The password is wrong, or the seal was modified.
    #[error("cannot decrypt the sealed CAs, because they were sealed with a different token")]
    SealClosed,
    #[error("the sealed CAs are in a format that this version of quorate cannot read")]
    SealUnreadable,
    /// The kernel returned no random bytes.
    #[error("cannot create a token")]
    Random(#[source] io::Error),
    #[error(transparent)]
    Worker(#[from] WorkerPanicked),
    /// A certificate needs a new key, which is not possible while etcd is running.
    #[error("cannot read {}, and creating a new key requires a restart", .0.display())]
    RestartRequired(PathBuf),
    /// The token is malformed.
    #[error("the token is neither a plain password nor of the form K10<hash>::server:<password>")]
    TokenForm,
    /// The token belongs to another cluster.
    #[error("the token does not belong to this cluster: {0}")]
    WrongToken(&'static str),
    /// The token names a CA, but this server has none yet.
    #[error(
        "the token contains the CA hash of an existing cluster, possibly a k3s or RKE2 cluster, but this server \
     is about to create a new cluster"
    )]
    ForeignToken,
}

diagnostic! { PkiError [Write, Dir, Worker] {
    Self::NoCertificate(_) => Usage("specify a certificate file, such as client.crt"),
    Self::Owner(_) => OwnerNotFound("install the program that creates this user or group, or choose another owner \
         with --owner USER, or with `owner` in client-certificates"),
    Self::OfAnotherProgram(path) => OtherCertificate("choose another directory, or move the file out of the way: mv {0} {0}.old", shell::quote_path(path)),
    Self::Read { .. } => ReadFailed,
    Self::CaMissing(path) => CaMissing("restore {} and its key from a backup", shell::quote_path(path)),
    Self::CaForeign(path) => CaForeign(
        { let tls = shell::quote_path(path.parent().unwrap_or(path)); format!("if you no longer need the old cluster, move its \
             certificates out of the way: mv {tls} {tls}-old, then start the server again") }
    ),
    Self::NotTrustedYet => CaForeign("first make all servers trust the new CAs: quorate certificate rotate-ca"),
    Self::CaKeyMissing { key, .. } => CaKeyMissing("restore {} from a backup", shell::quote_path(key)),
    Self::CaInvalid { path, .. } => CaInvalid("restore {} and its key from a backup", shell::quote_path(path)),
    Self::CaExpired { .. } => CaExpired(
        "stop all servers, and renew the CAs on each of them: quorate certificate renew-ca. If you have new CAs of your \
         own, add --ca-dir DIR on every server. Then start the servers, and copy the new server-ca.crt to all clients"
    ),
    Self::CaUnfit { .. } => CaInvalid(
        "nothing was changed. Supply a valid CA with its unencrypted key in PEM format. It must be allowed to issue \
         server and client certificates for the servers' names and addresses, and for localhost, 127.0.0.1 and ::1"
    ),
    Self::CasNotRenewable => CaInvalid("start the servers, and replace the CAs: quorate certificate rotate-ca"),
    Self::RotationUnfinished => CaRotationUnfinished("once all clients have the new CA, finish the rotation: quorate certificate rotate-ca --drop-old"),
    Self::CaNotYetValid { .. } => CertificateNotValidNow(
        "compare the servers' clocks: timedatectl. If this server's clock is correct, the CA was created while a \
         clock was ahead, so renew the CAs on every server: quorate certificate renew-ca. Then start the servers"
    ),
    Self::Issue { .. } | Self::Tls { .. } => CertificateFailed,
    Self::Random(_) | Self::Cryptography => OsError,
    Self::SealUnreadable | Self::KdfParameters => SealUnreadable,
    Self::RestartRequired(_) => RestartRequired("systemctl restart quorate-server"),
    Self::TokenForm => TokenMalformed(
        "correct `token` or `token-file`. If the malformed token is in server/token in the data directory, copy that \
         file from another server or from a backup"
    ),
    Self::WrongToken(_) => WrongToken("remove token and token-file from the configuration, or use the token in server/token"),
    Self::SealClosed => WrongToken,
    Self::ForeignToken => ForeignToken(
        "to join that cluster, set `server` to the URL of one of its servers. To create a new cluster here, set the \
         token to only its password, which follows `::server:`"
    ),
}}
