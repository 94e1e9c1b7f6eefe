//! Remembers the client certificates that were issued for use elsewhere, so that their expiry can be reported. quorate
//! cannot renew them. Only the last certificate of each program is kept, and never its key.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use quorate_base::datadir::DataDir;
use quorate_base::durable::{self, PRIVATE_FILE_MODE};
use quorate_base::{clock, host};
use quorate_plan::check_row::EXPIRY_WARNING_DAYS;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::authority::{CLOCK_SKEW_TOLERANCE, CaSource, CertificateAuthority, SERVER_CA};
use crate::error::PkiError;
use crate::tls::{der_certificates, to_system_time};

/// How long an expired certificate is still reported. After that, its program is assumed to be out of use.
const EXPIRED_TTL: Duration = Duration::from_secs(7 * 86_400);
const DIR_MODE: u32 = 0o700;

/// A certificate that this server has exported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportedCert {
    /// The name of the program.
    pub name: String,
    pub not_after: SystemTime,
}

fn dir(data: &DataDir) -> PathBuf {
    data.server().join("exported-certificates")
}

/// Checks whether a certificate would be reported as expiring from its first day. It is meant for a single task.
fn is_short_lived(pem: &[u8]) -> bool {
    let all = der_certificates(&String::from_utf8_lossy(pem));
    all.first().and_then(|der| X509Certificate::from_der(der).ok()).is_some_and(|(_, parsed)| {
        let from = to_system_time(parsed.validity().not_before);
        let until = to_system_time(parsed.validity().not_after);
        until < from + CLOCK_SKEW_TOLERANCE + Duration::from_secs(EXPIRY_WARNING_DAYS * 86_400)
    })
}

/// Remembers `pem` as the certificate of the program `name`, which must be a valid program name.
pub fn record(data: &DataDir, name: &str, pem: &[u8]) -> Result<(), PkiError> {
    if is_short_lived(pem) {
        return Ok(());
    }
    durable::create_dir(&dir(data), DIR_MODE)?;
    Ok(durable::write_file(&dir(data).join(format!("{name}.crt")), pem, PRIVATE_FILE_MODE)?)
}

/// Returns the exported certificates by name, except those that a rotation of the CAs has revoked. This blocks.
#[must_use]
pub fn list(data: &DataDir) -> Vec<ExportedCert> {
    let Ok(files) = std::fs::read_dir(dir(data)) else { return Vec::new() };
    let now = clock::now();
    let authority = CertificateAuthority::load(SERVER_CA, &data.certificate(SERVER_CA), CaSource::MustExist, now).ok();
    let read = |file: std::fs::DirEntry| {
        let name = file.file_name().to_str()?.strip_suffix(".crt")?.to_owned();
        let pem = host::read_small(&file.path()).ok().filter(|pem| !is_short_lived(pem))?;
        let all = der_certificates(&String::from_utf8_lossy(&pem));
        let (_, parsed) = X509Certificate::from_der(all.first()?).ok()?;
        let not_after = to_system_time(parsed.validity().not_after);
        let is_trusted = authority.as_ref().is_none_or(|authority| authority.trusts_issuer_of(&parsed));
        (is_trusted && now < not_after + EXPIRED_TTL).then_some(ExportedCert { name, not_after })
    };
    let mut found: Vec<ExportedCert> = files.flatten().filter_map(read).collect();
    found.sort_by(|one, other| one.name.cmp(&other.name));
    found
}
