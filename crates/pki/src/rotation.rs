//! Replaces both CAs of a cluster.
//!
//! Each server takes three steps:
//!
//! 1. [`trust`] the new CAs in addition to the old CAs.
//! 2. [`sign`] its leaf certificates with the new CAs.
//! 3. Stop trusting the old CAs, with [`drop_old`].
//!
//! A server may only take a step after all servers have taken the previous step, so that no certificate in use is ever
//! rejected.
//!
//! The new CAs are staged as `next-server-ca` and `next-peer-ca`, beside the current CAs, until the old CAs are
//! dropped. Every step can therefore be repeated, even after an interruption. The [`CaFile`] records which CAs are
//! trusted meanwhile.

use std::time::SystemTime;

use quorate_base::datadir::{CertificatePaths, DataDir};
use quorate_base::secret::Secret;
use quorate_base::{clock, durable};

use crate::authority::{CaBundle, CaKeyPair, CaSource, CertificateAuthority, PEER_CA, SERVER_CA};
use crate::ca_check::try_certificate;
use crate::ca_file::{CaFile, TrustScope};
use crate::error::PkiError;
use crate::tls::{der_certificates, read_if_exists};
use crate::{SubjectAltNames, token, x509};

/// The base file name of each current CA, paired with the base file name of its staged replacement.
const CURRENT_AND_STAGED_NAMES: [(&str, &str); 2] = [(SERVER_CA, "next-server-ca"), (PEER_CA, "next-peer-ca")];

/// Returns the new CAs that are staged on this server, if any.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn next(data: &DataDir) -> Result<Option<CaBundle>, PkiError> {
    let read = |name: &str| {
        let files = data.certificate(name);
        let (Some(certificate), Some(key)) = (read_if_exists(&files.certificate)?, read_if_exists(&files.key)?) else {
            return Ok::<_, PkiError>(None);
        };
        // The comments tell a rotation of this version from a rotation of 0.6.0, so they must not reach such a server.
        let certificate = CaFile::parse(&certificate, "").plain_pem();
        Ok(Some(CaKeyPair { certificate, key: Secret::new(key) }))
    };
    let [(_, server), (_, peer)] = CURRENT_AND_STAGED_NAMES;
    Ok(read(server)?.zip(read(peer)?).map(|(server, peer)| CaBundle { server, peer, client: None }))
}

/// Returns the SHA-256 fingerprint of the staged server CA.
///
/// # Errors
/// Fails if no CA is staged, or if it is unusable.
pub fn waiting(data: &DataDir) -> Result<[u8; 32], PkiError> {
    let (_, next) = CURRENT_AND_STAGED_NAMES[0];
    let authority = CertificateAuthority::load(next, &data.certificate(next), CaSource::MustExist, clock::now())?;
    Ok(authority.fingerprint())
}

/// Returns the SHA-256 fingerprint of the server CA that this server currently signs with.
///
/// # Errors
/// Fails if the CA is unusable.
pub fn signing(data: &DataDir) -> Result<[u8; 32], PkiError> {
    let authority =
        CertificateAuthority::load(SERVER_CA, &data.certificate(SERVER_CA), CaSource::MustExist, clock::now())?;
    Ok(authority.fingerprint())
}

/// Returns the SHA-256 fingerprint of the server CA that this server will sign with after [`sign`].
///
/// # Errors
/// Fails if the CA is unusable.
pub fn signing_next(data: &DataDir) -> Result<[u8; 32], PkiError> {
    if next(data)?.is_some() { waiting(data) } else { signing(data) }
}

/// Returns the SHA-256 hash of the public key of the server CA that this server signs with. Unlike the certificate, the
/// key is the same on servers that have renewed the CA separately.
///
/// # Errors
/// Fails if the CA's files cannot be read.
pub fn signing_key(data: &DataDir) -> Result<Option<[u8; 32]>, PkiError> {
    Ok(CaFile::load(data, SERVER_CA)?.signing().and_then(x509::public_key).map(|key| crate::fingerprint(&key)))
}

/// Checks whether a current or staged CA was imported. 0.6.0 cannot take part in the rotation of such a CA, because it
/// trusts the whole chain, and may issue certificates with a wrong issuer.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn has_imported_ca(data: &DataDir) -> Result<bool, PkiError> {
    let staged = next(data)?;
    for (name, _) in CURRENT_AND_STAGED_NAMES {
        let is_staged = staged.as_ref().is_some_and(|staged| staged.get(name).file().has_imported_ca());
        if is_staged || CaFile::load(data, name)?.has_imported_ca() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Checks whether the current server CA has signed the staged server CA.
///
/// The first result is true if clients that only trust the current CA will accept certificates from the staged CA. The
/// second result is the expiry of the CA that is being replaced.
///
/// # Errors
/// Fails if no CA is staged, or if either CA is unusable.
pub fn vouched_for(data: &DataDir) -> Result<(bool, SystemTime), PkiError> {
    let now = clock::now();
    let files = data.certificate(SERVER_CA);
    let present = CertificateAuthority::load(SERVER_CA, &files, CaSource::MustExist, now)?;

    // The chain of a new certificate comes from the file that `trust` writes.
    let staged = require_staged(data)?.server;
    let both = with_new_ca(present.file(), &staged).pem();
    let next = CertificateAuthority::parse(&files, &both, staged.key.reveal(), now)?;

    // This server may already sign with the new CA, while some other servers do not yet.
    if present.fingerprint() == next.fingerprint() {
        return Ok((true, present.old_ca_expiry().unwrap_or(present.not_after())));
    }

    // A client may have only the signing CA, or only the top of its chain.
    let path = present.file().path_to_root();
    let accepts = |anchor: &&[u8]| {
        let cas_below = next.chain().take_while(|der| !x509::have_same_key(der, anchor)).count();
        x509::allows_cas_below(anchor, cas_below)
            && try_certificate(&next, &SubjectAltNames::new([]), &[anchor], now).is_ok()
    };
    let is_vouched_for = path.first().into_iter().chain(path.last()).all(accepts);
    Ok((is_vouched_for, present.not_after()))
}

/// Stages the `given` CAs, or newly generated CAs, and returns them. CAs that an unfinished rotation has already staged
/// are reused.
///
/// # Errors
/// Fails if different CAs are given while an earlier rotation is unfinished, if the given CAs are invalid, or if a file
/// cannot be written.
pub fn prepare(data: &DataDir, given: Option<CaBundle>) -> Result<CaBundle, PkiError> {
    let now = clock::now();
    let present = |name: &str| CertificateAuthority::load(name, &data.certificate(name), CaSource::MustExist, now);
    let server = present(SERVER_CA)?;
    let peer = present(PEER_CA)?;
    let waiting = next(data)?;
    let is_same = |waiting: &CaBundle| given.as_ref().is_none_or(|given| is_same_bundle(given, waiting));
    if let Some(waiting) = waiting.filter(is_same) {
        return Ok(waiting);
    }
    if server.old_ca_expiry().is_some() || peer.old_ca_expiry().is_some() {
        // CAs that were given by mistake can be replaced for as long as they have not signed anything.
        let is_signing = |staged: CaBundle| staged.server.file().signing() == server.file().signing();
        if next(data)?.is_none_or(is_signing) {
            return Err(PkiError::RotationUnfinished);
        }
    }

    let bundle = match given {
        Some(given) => given,
        None => CaBundle {
            server: CaKeyPair::generate(SERVER_CA, Some(&server), now)?,
            peer: CaKeyPair::generate(PEER_CA, Some(&peer), now)?,
            client: None,
        },
    };
    keep(data, &bundle)?;
    Ok(bundle)
}

/// Checks whether both bundles have the same signing CAs and chains, however their files are formatted.
fn is_same_bundle(one: &CaBundle, other: &CaBundle) -> bool {
    [SERVER_CA, PEER_CA].iter().all(|name| one.get(name).file().all_chains() == other.get(name).file().all_chains())
}

/// Stages new CAs that another server has generated.
///
/// # Errors
/// Fails if the CAs are unusable, or if a file cannot be written.
pub fn keep(data: &DataDir, bundle: &CaBundle) -> Result<(), PkiError> {
    if next(data)?.is_some_and(|staged| is_same_bundle(&staged, bundle)) {
        return Ok(());
    }

    let now = clock::now();
    for (name, next) in CURRENT_AND_STAGED_NAMES {
        let new = bundle.get(name);
        CertificateAuthority::parse(&data.certificate(next), &new.certificate, new.key.reveal(), now)?;
        check_not_renamed(name, &CaFile::load(data, name)?, &new.file())?;
    }

    for (name, next) in CURRENT_AND_STAGED_NAMES {
        let new = bundle.get(name);
        let certificate = CaFile::of_chain(&new.file().all_chains()).commented_pem();
        CertificateAuthority::store(&data.certificate(next), &CaKeyPair { certificate, key: new.key.clone() }, now)?;
    }
    Ok(())
}

/// The key selects the signing CA, so a server would use the new name before the other servers trust it.
fn check_not_renamed(name: &'static str, present: &CaFile, new: &CaFile) -> Result<(), PkiError> {
    let Some((present, new)) = present.signing().zip(new.signing()) else { return Ok(()) };
    let subject = |der| x509::parse(der).map(|parsed| parsed.subject().as_raw().to_vec());
    if x509::have_same_key(present, new) && subject(present) != subject(new) {
        return Err(PkiError::CaUnfit { name, why: "it has the key of the current CA, but another name".into() });
    }
    Ok(())
}

/// Adds the staged CAs to the trusted CAs. The current CAs are still used for signing.
///
/// Returns true if a file changed. etcd must then be restarted, because it only reads the CAs at startup.
///
/// # Errors
/// Fails if no CAs are staged, or if a file cannot be read or written.
pub fn trust(data: &DataDir) -> Result<bool, PkiError> {
    let next = require_staged(data)?;
    token::remember(data)?;
    let mut has_changed = false;
    for (name, _) in CURRENT_AND_STAGED_NAMES {
        let both = with_new_ca(&CaFile::load(data, name)?, next.get(name));
        has_changed |= write_ca_file(&data.certificate(name), &both)?;
    }
    Ok(has_changed)
}

fn require_staged(data: &DataDir) -> Result<CaBundle, PkiError> {
    next(data)?.ok_or_else(|| PkiError::CaMissing(data.certificate(CURRENT_AND_STAGED_NAMES[0].1).certificate))
}

/// Returns a file that trusts `new` as well as `present`. `new` takes the place of any CA that was staged before.
fn with_new_ca(present: &CaFile, new: &CaKeyPair) -> CaFile {
    let new = new.file();
    let mut present = present.clone();
    if present.signing() != new.signing() {
        present.abandon_rotation();
    }

    let mut both = CaFile::of_chain(&new.all_chains());
    both.merge(&present);
    both
}

/// Returns true if the staged CAs are trusted, or if no CAs are staged.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn is_trusted(data: &DataDir) -> Result<bool, PkiError> {
    let Some(next) = next(data)? else { return Ok(true) };
    for (name, _) in CURRENT_AND_STAGED_NAMES {
        let present = CaFile::load(data, name)?;
        if !next.get(name).file().signing().is_some_and(|new| present.anchors(TrustScope::Cluster).contains(&new)) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Switches signing to the staged CAs. Does nothing if no CAs are staged, because the rotation has then finished.
///
/// # Errors
/// Fails if the staged CAs are not trusted yet, or if a file cannot be read or written.
pub fn sign(data: &DataDir) -> Result<(), PkiError> {
    let Some(next) = next(data)? else { return Ok(()) };
    if !is_trusted(data)? {
        // The new key would match no trusted certificate, and the previous key would be lost.
        return Err(PkiError::NotTrustedYet);
    }
    for (name, _) in CURRENT_AND_STAGED_NAMES {
        let files = data.certificate(name);
        durable::write_file(&files.key, next.get(name).key.reveal().as_bytes(), files.key_access)?;
    }
    Ok(())
}

/// Stops trusting all CAs except those used for signing, and removes the staged files. The issuers of the signing CAs
/// only remain as their chain.
///
/// Returns true if the trusted CAs changed. etcd must then be restarted, because it only reads the CAs at startup.
///
/// # Errors
/// Fails if a CA is unusable, or if a file cannot be written.
pub fn drop_old(data: &DataDir) -> Result<bool, PkiError> {
    token::remember(data)?;
    let mut has_changed = false;
    for (name, _) in CURRENT_AND_STAGED_NAMES {
        let files = data.certificate(name);
        let present = CertificateAuthority::load(name, &files, CaSource::MustExist, clock::now())?;
        has_changed |= write_ca_file(&files, &CaFile::of_chain(&present.file().signing_chain()))?;
    }

    remove_staged(data)?;
    Ok(has_changed)
}

fn remove_staged(data: &DataDir) -> Result<(), PkiError> {
    for (_, staged) in CURRENT_AND_STAGED_NAMES {
        let files = data.certificate(staged);
        durable::remove_file(&files.key)?;
        durable::remove_file(&files.certificate)?;
    }
    Ok(())
}

/// Extends the validity of this server's CAs, keeping their names and keys. Existing certificates stay valid until
/// their own expiry, and servers that renew their CAs separately still trust each other.
///
/// An imported CA is only renewed once it has expired, and then becomes a root. An unfinished rotation is abandoned,
/// but etcd's ports keep trusting any other issuers.
///
/// # Errors
/// Fails if neither CA can be renewed, or if a file cannot be read or written.
pub fn renew(data: &DataDir) -> Result<(), PkiError> {
    let now = clock::now();
    let bundle = CaBundle::load(data)?;
    let is_renewable = |der: &[u8]| x509::generated_name(der).is_some() || x509::not_after(der) <= Some(now);

    let mut renewed = Vec::new();
    let mut has_renewed = false;
    for (name, _) in CURRENT_AND_STAGED_NAMES {
        let files = data.certificate(name);
        let present = CaFile::load(data, name)?;
        let signing = match present.signing() {
            Some(der) if !is_renewable(der) => vec![der.to_vec()],
            _ => {
                has_renewed = true;
                der_certificates(&bundle.get(name).renewed_certificate(&files, now)?)
            }
        };

        let mut file = CaFile::of_chain(&signing.iter().map(Vec::as_slice).collect::<Vec<_>>());
        file.merge(&present.without_own_cas());
        renewed.push((files, file));
    }
    if !has_renewed {
        return Err(PkiError::CasNotRenewable);
    }

    token::remember(data)?;
    for (files, file) in renewed {
        write_ca_file(&files, &file)?;
    }
    remove_staged(data)
}

/// Makes a stopped server trust the `given` CAs and sign with them, even if its own CAs have expired. The rotation
/// stays unfinished until [`drop_old`].
///
/// # Errors
/// Fails if the CAs are unusable, or if a file cannot be read or written.
pub fn switch_while_stopped(data: &DataDir, given: &CaBundle) -> Result<(), PkiError> {
    keep(data, given)?;
    trust(data)?;
    sign(data)
}

/// Writes the certificates of a CA. Returns true if the file changed.
fn write_ca_file(files: &CertificatePaths, file: &CaFile) -> Result<bool, PkiError> {
    let text = file.pem();
    if read_if_exists(&files.certificate)?.as_ref() == Some(&text) {
        return Ok(false);
    }
    durable::write_file(&files.certificate, text.as_bytes(), files.certificate_access)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use rustls::client::verify_server_cert_signed_by_trust_anchor;
    use rustls::server::ParsedCertificate;
    use rustls_pki_types::{CertificateDer, UnixTime};

    use super::*;
    use crate::ca_file::etcd_roots;
    use crate::fixtures::{TestCa, data as server, joined};
    use crate::tls::{TlsIdentity, provider, roots as parse_roots};
    use crate::{EtcdState, SERVER_LEAF};

    fn ensure(data: &DataDir, source: CaSource<'_>) {
        crate::ensure(data, &SubjectAltNames::new([]), source, EtcdState::Running).unwrap();
    }

    /// Returns true if a client that trusts `roots` accepts the server's certificate chain.
    fn accepts(roots: &rustls::RootCertStore, server: &DataDir) -> bool {
        let chain: Vec<CertificateDer<'_>> = TlsIdentity::load(server, SERVER_LEAF).unwrap().chain;
        let algorithms = provider().signature_verification_algorithms;
        let leaf = ParsedCertificate::try_from(&chain[0]).unwrap();
        verify_server_cert_signed_by_trust_anchor(&leaf, roots, &chain[1..], UnixTime::now(), algorithms.all).is_ok()
    }

    #[test]
    fn each_server_accepts_the_others_in_every_step() {
        let servers = [server(), server()];
        let [(_, one), (_, other)] = &servers;
        crate::ensure(one, &SubjectAltNames::new([]), CaSource::Create, EtcdState::Stopped).unwrap();
        let first = CaBundle::load(one).unwrap();
        crate::ensure(other, &SubjectAltNames::new([]), CaSource::Received(&first), EtcdState::Stopped).unwrap();
        let client = parse_roots("client", first.server.certificate.as_bytes()).unwrap();
        let check = |step: &str| {
            for (from, to) in [(one, other), (other, one)] {
                assert!(accepts(&etcd_roots(from, SERVER_CA).unwrap(), to), "{step}");
            }
        };
        let made = prepare(one, None).unwrap();
        assert!(matches!(sign(one), Err(PkiError::NotTrustedYet)));
        assert_eq!(CaBundle::load(one).unwrap().server, first.server, "the key is the same");
        assert_eq!(prepare(one, None).unwrap(), made, "those of an interrupted rotation are used");
        keep(other, &made).unwrap();
        type Step = fn(&DataDir);
        let steps: [(&str, Step); 3] = [
            ("trust", |data| assert!(trust(data).unwrap())),
            ("sign", |data| sign(data).unwrap()),
            ("drop", |data| assert!(drop_old(data).unwrap())),
        ];
        for (name, step) in steps {
            for data in [one, other] {
                step(data);
                ensure(data, CaSource::MustExist);
                check(name);
                assert!(accepts(&client, data), "a client that only trusts the old CA: {name}");
            }
            if name == "sign" {
                assert_eq!(prepare(one, None).unwrap(), made, "it is not finished");
                assert!(matches!(prepare(one, Some(first.clone())), Err(PkiError::RotationUnfinished)));
            }
        }
        assert!(!drop_old(one).unwrap());
        assert_eq!(etcd_roots(one, SERVER_CA).unwrap().len(), 1);
        assert!(!accepts(&client, &servers[0].1) || CaBundle::load(one).unwrap().server != first.server);
    }

    /// This also holds if the command is repeated after the new CA is already trusted.
    #[test]
    fn a_ca_of_ones_own_is_not_vouched_for_by_the_old_one() {
        let servers = [server(), server()];
        let [(_, data), (_, own)] = &servers;
        for data in [data, own] {
            crate::ensure(data, &SubjectAltNames::new([]), CaSource::Create, EtcdState::Stopped).unwrap();
        }
        let given = CaBundle { client: None, ..CaBundle::load(own).unwrap() };
        for _ in 0..2 {
            prepare(data, Some(given.clone())).unwrap();
            assert!(!vouched_for(data).unwrap().0);
            trust(data).unwrap();
        }
        sign(data).unwrap();
        assert!(vouched_for(data).unwrap().0, "a repeated command signs on the others, too");
    }

    #[test]
    fn a_renewed_ca_accepts_what_it_has_issued_before() {
        let (_dir, data) = server();
        crate::ensure(&data, &SubjectAltNames::new([]), CaSource::Create, EtcdState::Stopped).unwrap();
        let before = CaBundle::load(&data).unwrap();
        renew(&data).unwrap();
        let after = CaBundle::load(&data).unwrap();
        assert!(after.server.key == before.server.key && after.server.certificate != before.server.certificate);
        assert!(accepts(&etcd_roots(&data, SERVER_CA).unwrap(), &data));
        let ensured = crate::ensure(&data, &SubjectAltNames::new([]), CaSource::MustExist, EtcdState::Running).unwrap();
        assert!(!ensured.has_changed);
    }

    /// Returns the CAs with which the server accepts another launcher.
    fn launcher_roots(data: &DataDir) -> rustls::RootCertStore {
        CaFile::load(data, SERVER_CA).unwrap().roots(SERVER_CA, TrustScope::Cluster).unwrap()
    }

    #[test]
    fn any_ca_is_replaced_by_any_other() {
        let root = TestCa::root("root");
        let namesake = TestCa::root("root");
        let limited = TestCa::root_with("limited", |ca| {
            ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(1));
        });
        let [one, two] = ["sub", "sub"].map(|name| root.below(name));
        let kinds: [(&str, &[&TestCa]); 7] = [
            ("generated", &[]),
            ("root", &[&root]),
            ("namesake", &[&namesake]),
            ("one", &[&one, &root]),
            ("two", &[&two, &root]),
            ("no chain", &[&root.below("alone")]),
            ("limited", &[&limited.below("last"), &limited]),
        ];

        for ((from, old), (to, new)) in kinds.iter().flat_map(|old| kinds.iter().map(move |new| (old, new))) {
            let case = format!("{from} to {to}");
            let mut before = TestCa::bundle(if old.is_empty() { kinds[1].1 } else { old });
            if old.is_empty() {
                before.server = CaKeyPair::create(SERVER_CA).unwrap();
            }
            let servers = [joined(&before), joined(&before), joined(&before)];
            let [(_, first), (_, second), (_, removed)] = &servers;
            let client = parse_roots("client", before.server.certificate.as_bytes()).unwrap();

            let staged = prepare(first, (!new.is_empty()).then(|| TestCa::bundle(new))).unwrap();
            keep(second, &staged).unwrap();
            let (is_vouched_for, _) = vouched_for(first).unwrap();
            let is_below_old = *from == "root" && ["one", "two", "no chain"].contains(to);
            let is_cross_signed = *to == "generated" && *from != "limited";
            assert_eq!(is_vouched_for, is_below_old || is_cross_signed || from == to, "{case}");

            type Step = fn(&DataDir) -> Result<bool, PkiError>;
            let steps: [Step; 3] = [trust, |data| sign(data).map(|()| true), drop_old];
            for (step, data) in steps.iter().flat_map(|step| [(step, first), (step, second)]) {
                step(data).unwrap();
                ensure(data, CaSource::MustExist);
                assert!(accepts(&launcher_roots(first), second) && accepts(&launcher_roots(second), first), "{case}");
                assert!(!is_vouched_for || accepts(&client, first), "{case}");
            }

            let is_below_new = *to == "root" && ["one", "two", "no chain"].contains(from);
            let is_revoked = !is_below_new && (from != to || old.is_empty());
            assert_eq!(accepts(&etcd_roots(first, SERVER_CA).unwrap(), removed), !is_revoked, "{case}");
            assert!(CaFile::load(first, SERVER_CA).unwrap().all().len() >= new.len(), "{case}: the chain is kept");
            prepare(first, None).unwrap();
        }
    }

    #[test]
    fn wrong_cas_can_be_replaced_until_they_sign() {
        let (_dir, data) = joined(&TestCa::bundle(&[&TestCa::root("old")]));
        for name in ["wrong", "right"] {
            prepare(&data, Some(TestCa::bundle(&[&TestCa::root(name)]))).unwrap();
            trust(&data).unwrap();
            assert_eq!(launcher_roots(&data).len(), 2);
        }

        sign(&data).unwrap();
        let late = prepare(&data, Some(TestCa::bundle(&[&TestCa::root("late")])));
        assert!(matches!(late, Err(PkiError::RotationUnfinished)));
        drop_old(&data).unwrap();
        assert_eq!(x509::subject(CaFile::load(&data, SERVER_CA).unwrap().all().concat().as_slice()), "CN=right");
    }

    #[test]
    fn key_under_another_name_is_refused() {
        let root = TestCa::root("root");
        let sub = root.below("sub");
        let (_dir, data) = joined(&TestCa::bundle(&[&sub, &root]));

        let renamed = TestCa::bundle(&[&root.reissue(&sub, "renamed"), &root]);
        assert!(matches!(prepare(&data, Some(renamed)), Err(PkiError::CaUnfit { .. })));
        assert_eq!(next(&data).unwrap(), None);
    }

    #[test]
    fn imported_ca_is_only_renewed_once_it_has_expired() {
        let root = TestCa::root("root");
        let valid = TestCa::pair(&[&root.below("valid"), &root]);
        let (_dir, data) = joined(&CaBundle { server: valid.clone(), peer: valid.clone(), client: None });
        assert!(matches!(renew(&data), Err(PkiError::CasNotRenewable)));

        let expired = root.below_with("expired", |ca| ca.not_after = rcgen::date_time_ymd(2020, 1, 1));
        TestCa::write(&data.certificate(SERVER_CA), &[&expired, &root], &expired);
        renew(&data).unwrap();
        ensure(&data, CaSource::MustExist);

        assert!(accepts(&launcher_roots(&data), &data));
        assert_eq!(launcher_roots(&data).len(), 1);
        assert_eq!(etcd_roots(&data, SERVER_CA).unwrap().len(), 2);
        assert_eq!(CaBundle::load(&data).unwrap().peer.file().all(), valid.file().all());
    }

    /// The token has the hash of the file, so it must be the same on servers of both versions.
    #[test]
    fn generated_cas_are_rotated_with_the_same_files_as_in_0_6_0() {
        let (_dir, data) = server();
        crate::ensure(&data, &SubjectAltNames::new([]), CaSource::Create, EtcdState::Stopped).unwrap();
        let old = CaBundle::load(&data).unwrap().server.certificate;

        let new = prepare(&data, None).unwrap().server.certificate;
        trust(&data).unwrap();
        assert_eq!(CaBundle::load(&data).unwrap().server.certificate, new + &old);
        assert!(!has_imported_ca(&data).unwrap());
    }

    #[test]
    fn ca_that_moves_to_another_root_is_presented_with_its_new_chain() {
        let [old_root, new_root] = ["old", "new"].map(TestCa::root);
        let sub = old_root.below("sub");
        let (_dir, data) = joined(&TestCa::bundle(&[&sub, &old_root]));
        let only = |root| parse_roots("client", TestCa::pair(&[root]).certificate.as_bytes()).unwrap();

        switch_while_stopped(&data, &TestCa::bundle(&[&new_root.reissue(&sub, "sub"), &new_root])).unwrap();
        ensure(&data, CaSource::MustExist);
        assert!(accepts(&only(&old_root), &data));

        drop_old(&data).unwrap();
        ensure(&data, CaSource::MustExist);
        assert!(accepts(&only(&new_root), &data));
    }
}
