//! Keeps all CAs and leaf certificates of a server valid.
//!
//! [`ensure`] inspects the files on disk, lets `quorate_plan::renewal` decide what to do, and then issues or renews
//! certificates. It never replaces a private key while etcd is running.

use std::time::SystemTime;

use quorate_base::datadir::{CertificatePaths, DataDir};
use quorate_base::{clock, durable};
use quorate_plan::renewal;
use quorate_plan::renewal::{EtcdState, ObservedLeaf, RenewalStep};

use crate::authority::{CLIENT_LEAF, CaBundle, CaSource, CertificateAuthority, PEER_CA, SERVER_CA};
use crate::ca_file::{CaFile, etcd_trust_file};
pub use crate::client_gate::{close, open};
use crate::error::PkiError;
use crate::leaf;
use crate::leaf::{LEAF_PROFILES, LeafProfile, SubjectAltNames};
use crate::tls::{self, ValidityPeriod, read_if_exists, validity, validity_of};

/// The base file names of the two CAs.
const AUTHORITIES: [&str; 2] = [SERVER_CA, PEER_CA];

/// The names under which the status reports CAs that are still trusted but are no longer used for signing.
const OLD_AUTHORITIES: [&str; 2] = ["server-ca-old", "peer-ca-old"];

/// The validity period of one CA or leaf certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateExpiry {
    /// The name of the certificate, such as `server-ca` or `server-client`.
    pub name: &'static str,
    /// The start of the validity period, or `None` if it is known to be in the past.
    pub not_before: Option<SystemTime>,
    pub not_after: SystemTime,
}

impl CertificateExpiry {
    /// Returns the number of whole days until expiry, or `None` if the certificate has expired or is not valid yet.
    #[must_use]
    pub fn days_left(&self) -> Option<u64> {
        if self.valid_from().is_some() {
            return None;
        }
        clock::days_until(self.not_after)
    }

    /// Returns the start of the validity period if it is in the future. That happens if the issuer's clock was ahead,
    /// or if the local clock is behind.
    #[must_use]
    pub fn valid_from(&self) -> Option<SystemTime> {
        self.not_before.filter(|from| *from > clock::now())
    }
}

/// Initializes the TLS library's random number generator.
///
/// This takes 50 to 100 ms (measured) once per process, so call it in parallel with other work. Errors are ignored
/// here, because they recur and are reported when a key is generated.
pub fn warm_up() {
    let _ = tls::generate_key();
}

/// The state of the certificates after a call to [`ensure`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateStatus {
    pub expiries: Vec<CertificateExpiry>,
    /// True if a leaf certificate was issued or renewed.
    pub has_changed: bool,
    /// The contents of the CA files. etcd must be restarted if they change.
    pub authorities: Vec<Vec<u8>>,
}

/// Returns the validity periods of the certificates that exist on disk, without changing anything.
pub fn expiries(data: &DataDir) -> Result<Vec<CertificateExpiry>, PkiError> {
    let names = ["server-ca", "peer-ca"].into_iter().chain(LEAF_PROFILES.iter().map(|profile| profile.name));
    let mut found = Vec::new();
    for name in names {
        let path = data.certificate(name).certificate;
        let Some(pem) = read_if_exists(&path)? else { continue };
        let of = |ValidityPeriod { not_before, not_after }| CertificateExpiry {
            name,
            not_before: Some(not_before),
            not_after,
        };

        // The signing CA need not be the first certificate in its file.
        let ca = if AUTHORITIES.contains(&name) { CaFile::load(data, name).ok() } else { None };
        let signing = ca.as_ref().and_then(CaFile::signing);
        found.extend(signing.map_or_else(|| validity(&pem), validity_of).map(of));
    }
    Ok(found)
}

/// The files of a leaf certificate, and the CA that signs it.
struct LeafOnDisk {
    profile: &'static LeafProfile,
    files: CertificatePaths,
    /// An index into [`AUTHORITIES`].
    authority: usize,
}

/// Issues missing leaf certificates and renews those that are due.
///
/// If a CA is missing, `source` determines where it comes from. [`CaSource::Received`] also replaces CAs that the
/// cluster has rotated. While etcd is running, pass [`CaSource::MustExist`].
///
/// # Errors
/// Fails if a file cannot be read or written, or if a CA is missing, damaged or expired. Also fails if a leaf needs a
/// new key while etcd is running, but renews the other leaves first.
pub fn ensure(
    data: &DataDir,
    names: &SubjectAltNames,
    source: CaSource<'_>,
    etcd: EtcdState,
) -> Result<CertificateStatus, PkiError> {
    let now = clock::now();
    let mut status = CertificateStatus::default();
    let mut authorities = Vec::new();
    for name in AUTHORITIES {
        let authority = CertificateAuthority::load(name, &data.certificate(name), source, now)?;
        status.authorities.push(tls::read(&data.certificate(name).certificate)?);
        write_etcd_trust(data, name, authority.file())?;
        authorities.push(authority);
    }

    // An operator may have copied a CA into the directory of a new server.
    if matches!(source, CaSource::Create)
        && !data.token().exists()
        && authorities.iter().any(CertificateAuthority::is_imported)
    {
        CaBundle::load(data)?.check(names)?;
    }
    if let CaSource::Received(bundle) = source {
        bundle.store_client(data)?;
    }
    let (leaves, observed) = inspect_leaves(data, names, &authorities);
    let steps = renewal::plan(&observed, etcd, now);
    let refused = steps.iter().position(|step| matches!(step, RenewalStep::NeedsRestart));
    for ((leaf, observed), step) in leaves.iter().zip(&observed).zip(steps) {
        let authority = &authorities[leaf.authority];
        let not_after = match (step, &observed.leaf) {
            (RenewalStep::Issue(why), _) => {
                status.has_changed = true;
                issue_and_log(leaf, authority, observed, &why, now)?
            }
            (_, Some(present)) => present.not_after,
            (_, None) => now,
        };
        status.expiries.push(CertificateExpiry { name: leaf.profile.name, not_before: None, not_after });
    }
    crate::login_key::update(data)?;
    if let Some(index) = refused {
        return Err(PkiError::RestartRequired(leaves[index].files.key.clone()));
    }
    let of_authorities = AUTHORITIES.iter().zip(&authorities);
    let valid = |name, not_after| CertificateExpiry { name, not_before: None, not_after };
    let of_authorities = of_authorities.map(|(name, authority)| valid(name, authority.not_after()));
    let of_old = OLD_AUTHORITIES.iter().zip(&authorities);
    let of_old = of_old.filter_map(|(name, authority)| Some(valid(name, authority.old_ca_expiry()?)));
    let of_authorities: Vec<CertificateExpiry> = of_authorities.chain(of_old).collect();
    status.expiries.splice(0..0, of_authorities);
    Ok(status)
}

/// Writes the CAs that etcd trusts to a file of their own, unless that file is up to date.
fn write_etcd_trust(data: &DataDir, name: &str, ca: &CaFile) -> Result<(), PkiError> {
    let files = etcd_trust_file(data, name);
    let text = ca.pem_for_etcd();

    // `etcd-user` may have changed since the file was written.
    let is_current = tls::read(&files.certificate).is_ok_and(|present| present == text.as_bytes())
        && data.set_certificate_modes(&files).is_ok();
    if !is_current {
        durable::write_file(&files.certificate, text.as_bytes(), files.certificate_access)?;
    }
    Ok(())
}

/// Renews the certificates if they lack any of `names`, for example because the server's address has changed. It never
/// creates a CA or replaces a key.
pub fn add_missing_names(data: &DataDir, names: &SubjectAltNames) -> Result<(), PkiError> {
    let load = |name| CertificateAuthority::load(name, &data.certificate(name), CaSource::MustExist, clock::now());
    let (_, observed) = inspect_leaves(data, names, &[load(SERVER_CA)?, load(PEER_CA)?]);
    let lacks_name = |seen: &ObservedLeaf| seen.leaf.as_ref().is_some_and(|leaf| !seen.wanted.is_subset(&leaf.names));
    if observed.iter().any(lacks_name) {
        ensure(data, names, CaSource::MustExist, EtcdState::Running)?;
    }
    Ok(())
}

/// Returns an error for each CA that is missing, has no key, or is damaged (for example truncated or overwritten).
#[must_use]
pub fn unusable_authorities(data: &DataDir) -> Vec<PkiError> {
    authority_errors(data)
        .filter(|error| {
            matches!(error, PkiError::CaMissing(_) | PkiError::CaKeyMissing { .. } | PkiError::CaInvalid { .. })
        })
        .collect()
}

/// Replaces the keys and certificates of this server's leaves. etcd must be stopped.
///
/// The client certificate is the same on all servers, so it is not replaced. It is copied from `shared`, or kept if
/// `shared` is `None`.
///
/// # Errors
/// Fails for the same reasons as [`ensure`]. Any leaf that is missing after a failure is issued at the next start.
pub fn renew_leaves(
    data: &DataDir,
    names: &SubjectAltNames,
    shared: Option<&CaBundle>,
) -> Result<CertificateStatus, PkiError> {
    require_usable_authorities(data)?;
    if let Some(bundle) = shared {
        bundle.store_client(data)?;
    }
    for profile in LEAF_PROFILES.iter().filter(|profile| profile.name != CLIENT_LEAF) {
        durable::remove_file(&data.certificate(profile.name).key)?;
    }
    ensure(data, names, CaSource::MustExist, EtcdState::Stopped)
}

/// Replaces the key and certificate that client programs share. No server process uses them, so etcd may be running.
///
/// The other leaves are also renewed if they are due, and get a new key if theirs is unreadable, as if etcd were
/// stopped.
///
/// # Errors
/// Fails for the same reasons as [`ensure`].
pub fn renew_client(data: &DataDir, names: &SubjectAltNames) -> Result<CertificateStatus, PkiError> {
    require_usable_authorities(data)?;
    durable::remove_file(&data.certificate(CLIENT_LEAF).key)?;
    ensure(data, names, CaSource::MustExist, EtcdState::Stopped)
}

/// A renewal starts by deleting keys that still work, so it must first be sure that it can sign their replacements.
fn require_usable_authorities(data: &DataDir) -> Result<(), PkiError> {
    authority_errors(data).next().map_or(Ok(()), Err)
}

/// Loads each CA, and yields the error for every CA that fails to load.
fn authority_errors(data: &DataDir) -> impl Iterator<Item = PkiError> {
    let load = |name| CertificateAuthority::load(name, &data.certificate(name), CaSource::MustExist, clock::now());
    AUTHORITIES.into_iter().filter_map(move |name| load(name).err())
}

fn inspect_leaves(
    data: &DataDir,
    names: &SubjectAltNames,
    authorities: &[CertificateAuthority],
) -> (Vec<LeafOnDisk>, Vec<ObservedLeaf>) {
    let leaves = LEAF_PROFILES.iter().filter_map(|profile| {
        let authority = AUTHORITIES.iter().position(|name| *name == profile.authority)?;
        let files = data.certificate(profile.name);
        let wanted = if profile.has_names { names.all().clone() } else { [].into() };
        let observed = leaf::inspect(profile, &files, &authorities[authority], wanted);
        Some((LeafOnDisk { profile, files, authority }, observed))
    });
    leaves.unzip()
}

fn issue_and_log(
    leaf: &LeafOnDisk,
    authority: &CertificateAuthority,
    observed: &ObservedLeaf,
    why: &str,
    now: SystemTime,
) -> Result<SystemTime, PkiError> {
    let LeafOnDisk { profile, files, .. } = leaf;
    let is_first = observed.leaf.is_none() && !files.certificate.exists();
    let not_after = leaf::issue(profile, files, authority, &observed.wanted, now, leaf::LEAF_LIFETIME)?;
    if is_first {
        tracing::debug!(certificate = profile.name, "certificate issued");
    } else {
        let valid_until = clock::rfc3339(not_after);
        tracing::info!(
            event = "certificate-renewed",
            certificate = profile.name,
            why,
            valid_until,
            "certificate renewed"
        );
    }
    Ok(not_after)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data() -> (tempfile::TempDir, DataDir) {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::new(dir.path());
        data.prepare_for_lock().unwrap();
        data.prepare().unwrap();
        (dir, data)
    }

    fn names(extra: &[&str]) -> SubjectAltNames {
        SubjectAltNames::new(extra.iter().copied())
    }

    fn ensure(data: &DataDir, names: &SubjectAltNames, etcd: EtcdState) -> Result<CertificateStatus, PkiError> {
        super::ensure(data, names, CaSource::Create, etcd)
    }

    /// A TLS 1.2 client cannot use a certificate on a curve that it does not offer.
    #[test]
    fn generated_keys_are_on_p256() {
        let (_dir, data) = data();
        ensure(&data, &names(&[]), EtcdState::Stopped).unwrap();

        for name in [SERVER_CA, PEER_CA, CLIENT_LEAF, "server-client"] {
            let pem = std::fs::read_to_string(data.certificate(name).key).unwrap();
            assert_eq!(tls::key_pair_in(&pem).unwrap().algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256, "{name}");
        }
    }

    #[test]
    fn what_is_good_stays_and_a_new_name_renews_with_the_same_key() {
        let (_dir, data) = data();
        assert!(ensure(&data, &names(&[]), EtcdState::Stopped).unwrap().has_changed);
        assert!(!ensure(&data, &names(&[]), EtcdState::Stopped).unwrap().has_changed);
        let files = data.certificate("server-client");
        let before = std::fs::read(&files.key).unwrap();
        let client = std::fs::read(data.certificate("client").certificate).unwrap();
        assert!(ensure(&data, &names(&["db.example.com"]), EtcdState::Running).unwrap().has_changed);
        assert_eq!(std::fs::read(&files.key).unwrap(), before, "a renewal keeps the key");
        assert_eq!(std::fs::read(data.certificate("client").certificate).unwrap(), client, "it has no names");
    }

    #[test]
    fn renewal_keeps_the_keys_if_a_ca_cannot_sign() {
        let (_dir, data) = data();
        ensure(&data, &names(&[]), EtcdState::Stopped).unwrap();
        durable::remove_file(&data.certificate("peer-ca").key).unwrap();
        assert!(renew_leaves(&data, &names(&[]), None).is_err());
        assert!(renew_client(&data, &names(&[])).is_err());
        for profile in LEAF_PROFILES {
            assert!(data.certificate(profile.name).key.exists(), "{}", profile.name);
        }
    }

    #[test]
    fn a_lost_leaf_key_is_replaced_at_a_start_only() {
        let (_dir, data) = data();
        ensure(&data, &names(&[]), EtcdState::Stopped).unwrap();
        durable::remove_file(&data.certificate("server-client").key).unwrap();
        assert!(matches!(ensure(&data, &names(&[]), EtcdState::Running), Err(PkiError::RestartRequired(_))));
        assert!(ensure(&data, &names(&[]), EtcdState::Stopped).unwrap().has_changed);
        assert!(!ensure(&data, &names(&[]), EtcdState::Stopped).unwrap().has_changed);
    }

    #[test]
    fn the_leaf_of_programs_comes_with_the_cas() {
        let ((_one, first), (_two, second)) = (data(), data());
        ensure(&first, &names(&[]), EtcdState::Stopped).unwrap();
        let bundle = CaBundle::load(&first).unwrap();
        let received = |bundle: &CaBundle| {
            super::ensure(&second, &names(&[]), CaSource::Received(bundle), EtcdState::Stopped).unwrap();
            let files = second.certificate("client");
            (std::fs::read(&files.certificate).unwrap(), std::fs::read_to_string(&files.key).unwrap())
        };
        let sent = bundle.client.clone().unwrap();
        assert_eq!(received(&bundle), (sent.certificate.clone().into_bytes(), sent.key.reveal().to_owned()));
        // A renewal keeps the key, and the older certificate in the bundle does not overwrite the renewed one.
        let renewed = second.certificate("client").certificate;
        durable::remove_file(&renewed).unwrap();
        ensure(&second, &names(&[]), EtcdState::Running).unwrap();
        let newer = std::fs::read(&renewed).unwrap();
        assert_ne!(newer, sent.certificate.as_bytes());
        assert_eq!(received(&bundle), (newer.clone(), sent.key.reveal().to_owned()));
        // A bundle from an older version has no client certificate.
        assert_eq!(received(&CaBundle { client: None, ..bundle }), (newer, sent.key.reveal().to_owned()));
    }

    #[test]
    fn a_swapped_ca_reissues_every_leaf_of_it() {
        let (_dir, data) = data();
        ensure(&data, &names(&[]), EtcdState::Stopped).unwrap();
        let ca = data.certificate("server-ca");
        durable::remove_file(&ca.key).unwrap();
        assert!(matches!(ensure(&data, &names(&[]), EtcdState::Stopped), Err(PkiError::CaKeyMissing { .. })));
        durable::remove_file(&ca.certificate).unwrap();
        assert!(ensure(&data, &names(&[]), EtcdState::Stopped).unwrap().has_changed);
        assert!(!ensure(&data, &names(&[]), EtcdState::Stopped).unwrap().has_changed);
    }

    #[test]
    fn ca_that_was_copied_to_a_new_server_is_checked() {
        let (_dir, data) = data();
        let unfit =
            crate::fixtures::TestCa::root_with("own", |ca| ca.key_usages = vec![rcgen::KeyUsagePurpose::CrlSign]);
        crate::fixtures::TestCa::write(&data.certificate(SERVER_CA), &[&unfit], &unfit);
        assert!(matches!(ensure(&data, &names(&[]), EtcdState::Stopped), Err(PkiError::CaUnfit { .. })));
    }
}
