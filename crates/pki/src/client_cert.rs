//! Issues and inspects certificates for client programs that connect to etcd. Each program gets its own key, in a
//! directory that its user can read.
//!
//! The files have the same names as on a server: `server-ca.crt`, `client.crt` and `client.key`. A renewal keeps the
//! key, so a single rename updates the pair.
//!
//! The program's name is stored in the subject's organization, which grants no rights. A certificate only has a common
//! name if it acts as an etcd user, for two reasons. With authentication enabled, etcd's JSON gateway rejects
//! certificates that have a common name (see `accessController` in etcd's `server/embed/serve.go`). Also, `etcd
//! grpc-proxy` never uses such a certificate (see `ClientConfig` in `client/pkg/transport/listener.go`).

use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use quorate_base::datadir::DataDir;
use quorate_base::durable::{DirHandle, FileAccess};
use quorate_base::host::FileOwner;
use quorate_base::secret::Secret;
use quorate_base::{clock, host};
use quorate_plan::renewal;
use quorate_plan::renewal::{LeafFacts, RenewalAction};
use rcgen::KeyPair;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::authority::{CaSource, CertificateAuthority, SERVER_CA};
use crate::error::PkiError;
use crate::leaf;
use crate::leaf::{LAUNCHER_LEAF, LeafSubject};
use crate::tls::{der_certificates, generate_key, read_if_exists, to_system_time, validity};

/// The name of the file with the CAs that the program trusts.
pub const AUTHORITY_FILE: &str = "server-ca.crt";
pub const CERTIFICATE_FILE: &str = "client.crt";
pub const KEY_FILE: &str = "client.key";

/// The size limit for reading a certificate or key file. Real files are much smaller.
const MAX_FILE_BYTES: u64 = 256 << 10;
const PUBLIC_FILE_MODE: u32 = 0o644;
/// The mode of newly created directories. They can be world-readable because only the key is secret.
const PUBLIC_DIR_MODE: u32 = 0o755;
const DAY: Duration = Duration::from_secs(86_400);
/// The default validity period of a client certificate.
pub const DEFAULT_VALIDITY_DAYS: u32 = 365;
/// The default file mode of the private key.
pub const DEFAULT_KEY_MODE: u32 = 0o600;
/// The allowed validity periods. The maximum is the validity period of a new CA.
pub const VALIDITY_DAYS_RANGE: RangeInclusive<u32> = 1..=3650;

/// Describes the certificate that a client program should have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientCertSpec {
    /// The program's name, which becomes the organization in the subject.
    pub name: String,
    /// The etcd user that the program acts as, which becomes the common name.
    pub user: Option<String>,
    /// The owner of the files, as `USER` or `USER:GROUP`. `None` means the user that quorate runs as.
    pub owner: Option<String>,
    /// The directory to which the certificate, key and CAs are written.
    pub dir: PathBuf,
    /// The file mode of the private key.
    pub mode: u32,
    /// The validity period, in days.
    pub days: u32,
}

/// When to issue a new client certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalMode {
    /// Issue a certificate now, because the operator requested it.
    Now,
    /// Issue a certificate only if at most a third of its validity period is left, or if its settings have changed.
    WhenDue,
}

/// The result of installing or renewing a client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProvisionedCert {
    pub not_after: SystemTime,
    /// Why a file was written, or `None` if all files were up to date.
    pub why: Option<String>,
    /// A directory on the path to the files that the owner has no permission to enter.
    pub closed: Option<PathBuf>,
}

/// Returns the default directory for the files of the program `name`. It is next to the data directory, because other
/// users cannot enter the data directory itself. In a container that cannot write there, it is inside the data
/// directory.
#[must_use]
pub fn default_dir(data_dir: &Path, name: &str) -> PathBuf {
    let mut sibling = data_dir.file_name().unwrap_or_default().to_owned();
    sibling.push("-clients");
    let sibling = data_dir.with_file_name(sibling);
    let is_usable = || sibling.exists() || sibling.parent().is_some_and(host::is_writable_dir);
    if host::container_runtime().is_none() || is_usable() {
        sibling.join(name)
    } else {
        data_dir.join("clients").join(name)
    }
}

/// A program's certificate directory, and the owner that the files in it should have.
struct ClientCertDir<'a> {
    dir: DirHandle,
    path: &'a Path,
    uid: Option<u32>,
    gid: Option<u32>,
}

impl ClientCertDir<'_> {
    fn read(&self, name: &str) -> Result<Option<String>, PkiError> {
        Ok(self.dir.read(name, MAX_FILE_BYTES)?.and_then(|bytes| String::from_utf8(bytes).ok()))
    }

    /// Returns true if the file exists with the expected owner and mode.
    fn has_owner_and_mode(&self, name: &str, mode: u32) -> Result<bool, PkiError> {
        Ok(self.dir.stat(name)?.is_some_and(|found| {
            let is_owned =
                self.uid.is_none_or(|uid| uid == found.uid()) && self.gid.is_none_or(|gid| gid == found.gid());
            is_owned && found.mode() & 0o777 == mode
        }))
    }

    /// Writes the file unless its content, owner and mode already match. Returns true if it wrote the file.
    fn write_if_changed(&self, name: &str, text: &str, mode: u32) -> Result<bool, PkiError> {
        let is_there = self.has_owner_and_mode(name, mode)? && self.read(name)?.as_deref() == Some(text);
        if !is_there {
            self.dir.write_file(name, text.as_bytes(), FileAccess { mode, owner: self.uid, group: self.gid })?;
        }
        Ok(!is_there)
    }

    /// Returns the existing certificate, DER-encoded.
    ///
    /// # Errors
    /// Fails if the certificate or the key belongs to another program.
    fn existing_certificate(&self, name: &str, authority: &CertificateAuthority) -> Result<Option<Vec<u8>>, PkiError> {
        let Some(pem) = self.read(CERTIFICATE_FILE)? else {
            // If the CA file contains this cluster's CA, then quorate also wrote the key.
            let authorities = self.read(AUTHORITY_FILE)?.map_or_default(|pem| der_certificates(&pem));
            let is_ours = authorities.iter().any(|der| authority.file().all().contains(&der.as_slice()));
            let is_free = is_ours || self.dir.stat(KEY_FILE)?.is_none();
            return if is_free { Ok(None) } else { Err(PkiError::OfAnotherProgram(self.path.join(KEY_FILE))) };
        };
        let first = der_certificates(&pem).into_iter().next();
        let ours = first.filter(|der| leaf::belongs_to_program(der, name, authority));
        ours.map(Some).ok_or_else(|| PkiError::OfAnotherProgram(self.path.join(CERTIFICATE_FILE)))
    }

    /// Returns the existing key, unless it is older than this server's keys. `certificate rotate` replaces those
    /// because they may have leaked, so older client keys must be replaced as well.
    fn reusable_key(&self, data: &DataDir) -> Result<Option<KeyPair>, PkiError> {
        let time = |found: &std::fs::Metadata| (found.mtime(), found.mtime_nsec());
        let ours = std::fs::metadata(data.certificate(LAUNCHER_LEAF).key).ok();
        let is_old = self.dir.stat(KEY_FILE)?.zip(ours).is_some_and(|(key, ours)| time(&key) < time(&ours));

        let pem = self.read(KEY_FILE)?;
        if is_old {
            return Ok(None);
        }
        Ok(pem.and_then(|pem| KeyPair::from_pem(&pem).ok()))
    }
}

/// Opens a directory, and creates it for `owner` if it is missing. Each step is relative to the previous directory
/// handle, because the parent directories may belong to a user who could redirect the path.
fn open_dir(path: &Path, owner: Option<u32>) -> Result<DirHandle, PkiError> {
    let (Some(above), Some(name)) = (path.parent(), path.file_name()) else {
        return Ok(DirHandle::open_untrusted(path)?);
    };
    if path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
        let above = open_dir(above, None)?;
        let made = above.make_dir(name, PUBLIC_DIR_MODE)?;
        // Inherit the parent's owner. A directory that quorate owns inside another user's directory would not be
        // trusted the next time. Only root can give a directory away.
        let inherited = if made.uid() == 0 { Some(above.uid()) } else { None };
        made.set_owner(owner.or(inherited), None)?;
    }
    Ok(DirHandle::open_untrusted(path)?)
}

/// Writes a client program's certificate, key and CAs to its directory, or renews them.
///
/// # Errors
/// Fails if this server has no CA, the owner does not exist, a file cannot be written, or the directory contains
/// another program's certificate.
pub fn provide(data: &DataDir, wanted: &ClientCertSpec, when: RenewalMode) -> Result<ProvisionedCert, PkiError> {
    let now = clock::now();
    let files = data.certificate(SERVER_CA);
    let authority = CertificateAuthority::load(SERVER_CA, &files, CaSource::MustExist, now)?;
    note_export(data)?;
    let owner = wanted.owner.as_deref().map(FileOwner::find).transpose()?;
    let (uid, gid) = owner.as_ref().map_or((None, None), |owner| (Some(owner.uid), owner.gid));
    let place = ClientCertDir { dir: open_dir(&wanted.dir, uid)?, path: &wanted.dir, uid, gid };

    let subject = LeafSubject { organization: Some(&wanted.name), common_name: wanted.user.as_deref() };
    let present = place.existing_certificate(&wanted.name, &authority)?;
    let key = place.reusable_key(data)?;
    let facts =
        present.and_then(|der| leaf::parse_leaf_facts(&der, |found| found == subject, &authority, key.as_ref()));
    // Write the CAs first, because a program must trust new CAs before it gets a certificate from them.
    let trusted = read_if_exists(&files.certificate)?.unwrap_or_default();
    let are_new = place.write_if_changed(AUTHORITY_FILE, &trusted, PUBLIC_FILE_MODE)?;
    let lifetime = DAY * wanted.days;
    let reason = match decide_renewal(facts.as_ref(), key.is_some(), lifetime, now) {
        _ if facts.is_none() => Some("it did not exist".to_owned()),
        RenewalAction::Renew(reason) | RenewalAction::Reissue(reason) => Some(reason),
        RenewalAction::Keep if when == RenewalMode::Now => Some("renewal was requested".to_owned()),
        RenewalAction::Keep
            if place.has_owner_and_mode(KEY_FILE, wanted.mode)?
                && place.has_owner_and_mode(CERTIFICATE_FILE, PUBLIC_FILE_MODE)? =>
        {
            None
        }
        RenewalAction::Keep => Some("its owner or mode has changed".to_owned()),
    };
    let closed = owner.and_then(|owner| owner.first_inaccessible_dir(&wanted.dir));
    let Some(reason) = reason else {
        let not_after = facts.map_or(now, |facts| facts.not_after);
        return Ok(ProvisionedCert { not_after, why: are_new.then(|| "the CAs have changed".to_owned()), closed });
    };
    let failed = |source| PkiError::Issue { name: wanted.name.clone(), source };
    let key = key.map_or_else(generate_key, Ok).map_err(failed)?;
    let not_after = authority.leaf_expiry(now, lifetime);
    let text = leaf::sign(&key, subject, false, &BTreeSet::new(), now, not_after, &authority).map_err(failed)?;
    place.write_if_changed(KEY_FILE, &key.serialize_pem(), wanted.mode)?;
    place.write_if_changed(CERTIFICATE_FILE, &text, PUBLIC_FILE_MODE)?;
    Ok(ProvisionedCert { not_after, why: Some(reason), closed })
}

/// A file of a client certificate that is not written to disk.
#[derive(Debug)]
pub struct ClientCertFile {
    pub name: &'static str,
    pub mode: u32,
    pub pem: Secret,
}

/// Issues a certificate with a new key, and returns the files that [`provide`] would write. The owner and the directory
/// in `wanted` are ignored.
///
/// # Errors
/// Fails if this server has no CA.
pub fn issue_in_memory(data: &DataDir, wanted: &ClientCertSpec) -> Result<[ClientCertFile; 3], PkiError> {
    let now = clock::now();
    let files = data.certificate(SERVER_CA);
    let authority = CertificateAuthority::load(SERVER_CA, &files, CaSource::MustExist, now)?;
    note_export(data)?;
    let subject = LeafSubject { organization: Some(&wanted.name), common_name: wanted.user.as_deref() };
    let failed = |source| PkiError::Issue { name: wanted.name.clone(), source };
    let key = generate_key().map_err(failed)?;
    let not_after = authority.leaf_expiry(now, DAY * wanted.days);
    let certificate = leaf::sign(&key, subject, false, &BTreeSet::new(), now, not_after, &authority).map_err(failed)?;
    let file = |name, mode, pem| ClientCertFile { name, mode, pem: Secret::new(pem) };
    Ok([
        file(AUTHORITY_FILE, PUBLIC_FILE_MODE, read_if_exists(&files.certificate)?.unwrap_or_default()),
        file(CERTIFICATE_FILE, PUBLIC_FILE_MODE, certificate),
        file(KEY_FILE, wanted.mode, key.serialize_pem()),
    ])
}

/// The result of inspecting a client certificate file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertInspection {
    /// The name of the program or, if there is none, of the etcd user.
    pub name: String,
    pub not_after: SystemTime,
    /// The problems that would prevent a program from connecting with this certificate.
    pub problems: Vec<String>,
}

/// Inspects a client certificate, and the key that has the same file name with the extension `.key`.
///
/// # Errors
/// Fails if the file cannot be read or does not contain a certificate.
pub fn examine(file: &Path, data: &DataDir) -> Result<CertInspection, PkiError> {
    let unreadable = |source| PkiError::Read { path: file.to_path_buf(), source };
    let pem = host::read_small(file).map_err(unreadable)?;
    let all = der_certificates(&String::from_utf8_lossy(&pem));
    let invalid = || PkiError::NoCertificate(file.to_path_buf());
    let (_, parsed) = all.first().and_then(|der| X509Certificate::from_der(der).ok()).ok_or_else(invalid)?;

    let subject = parsed.subject();
    let name = subject.iter_organization().chain(subject.iter_common_name()).find_map(|name| name.as_str().ok());
    let not_before = to_system_time(parsed.validity().not_before);
    let not_after = to_system_time(parsed.validity().not_after);
    let now = clock::now();

    let mut problems = Vec::new();
    if not_after <= now {
        problems.push("it has expired, so etcd rejects it".to_owned());
    } else if now < not_before {
        problems.push(format!("it is not valid until {}; check the clocks", clock::rfc3339(not_before)));
    }
    if parsed.extended_key_usage().ok().flatten().is_some_and(|usage| !usage.value.client_auth && !usage.value.any) {
        problems.push("it is not a client certificate, so etcd rejects it".to_owned());
    }

    let key = file.with_extension("key");
    match host::read_small(&key) {
        Ok(pem) => {
            let public = KeyPair::from_pem(&String::from_utf8_lossy(&pem)).map(|key| key.public_key_raw().to_vec());
            if public.ok().as_deref() != Some(parsed.public_key().subject_public_key.data.as_ref()) {
                problems.push(format!("the key {} does not match it", key.display()));
            }
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => problems.push(format!("cannot read {}: {error}", key.display())),
    }

    // A machine that is not a server has no CA to compare with.
    let authority = CertificateAuthority::load(SERVER_CA, &data.certificate(SERVER_CA), CaSource::MustExist, now);
    if authority.is_ok_and(|authority| !authority.trusts_issuer_of(&parsed)) {
        problems.push("it is not signed by this cluster's CA, so etcd rejects it".to_owned());
    }

    Ok(CertInspection { name: name.unwrap_or("an unnamed certificate").to_owned(), not_after, problems })
}

/// Returns the expiry of the client certificate in `dir`, or `None` if there is no readable certificate.
#[must_use]
pub fn expiry(dir: &Path) -> Option<SystemTime> {
    let pem = read_if_exists(&dir.join(CERTIFICATE_FILE)).ok().flatten()?;
    validity(&pem).map(|period| period.not_after)
}

/// Decides whether the certificate must be renewed. Besides the usual reasons, it is renewed if its validity period is
/// more than a day longer than `lifetime`.
fn decide_renewal(facts: Option<&LeafFacts>, has_key: bool, lifetime: Duration, now: SystemTime) -> RenewalAction {
    let whole = facts.map(|facts| facts.not_after.duration_since(facts.not_before).unwrap_or_default());
    match renewal::decide(facts, has_key, &BTreeSet::new(), now) {
        RenewalAction::Keep if whole.is_some_and(|whole| whole > lifetime + DAY) => {
            RenewalAction::Renew("it is valid for longer than the configured lifetime".into())
        }
        action => action,
    }
}

/// Validates a program name. A valid name is safe as a directory name, and can never be an organization that grants
/// rights.
///
/// # Errors
/// Returns the rule that the name violates.
pub fn parse_name(text: &str) -> Result<String, String> {
    let is_part = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    // X.520 allows 64 characters in an organization.
    let is_good =
        text.len() <= 64 && text.chars().all(is_part) && text.starts_with(|c: char| c.is_ascii_alphanumeric());
    let rule = "must be at most 64 letters, digits, dots, hyphens and underscores, and start with a letter or digit";
    if is_good { Ok(text.to_owned()) } else { Err(rule.into()) }
}

/// Validates the name of an etcd user.
///
/// # Errors
/// Returns the rule that the name violates.
pub fn parse_user(text: &str) -> Result<String, String> {
    let is_good = (1..=64).contains(&text.chars().count()) && !text.chars().any(char::is_control);
    if is_good { Ok(text.to_owned()) } else { Err("must be 1 to 64 characters long".into()) }
}

/// Parses the octal file mode of a key. Only the owner and, optionally, the group may have access.
///
/// # Errors
/// Returns the list of allowed modes.
pub fn parse_mode(text: &str) -> Result<u32, String> {
    let mode = u32::from_str_radix(text.trim_start_matches("0o"), 8).ok();
    mode.filter(|mode| matches!(mode, 0o400 | 0o440 | 0o600 | 0o640))
        .ok_or_else(|| "must be 0600, 0640, 0400 or 0440".into())
}

/// Records that a client depends on this server's CAs, so that they are never replaced as unused.
fn note_export(data: &DataDir) -> Result<(), PkiError> {
    if data.first_start().exists() {
        quorate_base::durable::remove_file(&data.first_start())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_base::durable;

    use super::*;
    use crate::{EtcdState, SubjectAltNames, ensure};

    #[test]
    fn only_what_is_due_is_written_and_files_of_others_stay() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::new(&dir.path().join("data"));
        data.prepare_for_lock().unwrap();
        data.prepare().unwrap();
        ensure(&data, &SubjectAltNames::new([]), CaSource::Create, EtcdState::Stopped).unwrap();
        let wanted = ClientCertSpec {
            name: "a".into(),
            user: None,
            owner: None,
            dir: dir.path().join("new/a"),
            mode: 0o600,
            days: 100,
        };
        let why = |wanted: &ClientCertSpec| provide(&data, wanted, RenewalMode::WhenDue).unwrap().why;
        assert_eq!(why(&wanted).as_deref(), Some("it did not exist"));
        assert_eq!(why(&wanted), None);
        assert!(provide(&data, &wanted, RenewalMode::Now).unwrap().why.is_some());
        // Each configuration change is applied exactly once.
        let changes: [fn(&mut ClientCertSpec); 3] =
            [|wanted| wanted.user = Some("u".into()), |wanted| wanted.mode = 0o640, |wanted| wanted.days = 10];
        let mut changed = wanted.clone();
        for (number, change) in changes.into_iter().enumerate() {
            change(&mut changed);
            assert!(why(&changed).is_some() && why(&changed).is_none(), "{number}");
        }
        let key = std::fs::read(changed.dir.join(KEY_FILE)).unwrap();
        let other = ClientCertSpec { name: "b".into(), ..changed.clone() };
        assert!(matches!(provide(&data, &other, RenewalMode::Now), Err(PkiError::OfAnotherProgram(_))));
        // A deleted certificate is issued again for the same key.
        durable::remove_file(&changed.dir.join(CERTIFICATE_FILE)).unwrap();
        assert!(why(&changed).is_some() && why(&changed).is_none());
        assert_eq!(std::fs::read(changed.dir.join(KEY_FILE)).unwrap(), key);
        durable::remove_file(&changed.dir.join(CERTIFICATE_FILE)).unwrap();
        durable::remove_file(&changed.dir.join(AUTHORITY_FILE)).unwrap();
        assert!(matches!(provide(&data, &changed, RenewalMode::Now), Err(PkiError::OfAnotherProgram(_))));
    }

    #[test]
    fn names_and_modes_are_checked() {
        for name in ["patroni", "a.b-c_1"] {
            assert_eq!(parse_name(name).as_deref(), Ok(name));
        }
        for name in ["", ".", "..", "-a", "a/b", "quorate:launcher", "a b", &"a".repeat(65)] {
            assert!(parse_name(name).is_err(), "{name}");
        }
        assert_eq!((parse_mode("0640"), parse_mode("600")), (Ok(0o640), Ok(0o600)));
        assert!(parse_mode("0644").is_err() && parse_mode("x").is_err());
    }
}
