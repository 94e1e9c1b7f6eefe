//! Encrypts and signs the file of a segment, and checks and opens such a file.
//!
//! The *tag* in a segment's name holds a hash of the stored file and a signature over the whole name. A listing is
//! therefore enough to tell planted segments apart, and a server that cannot decrypt a segment can still check it.
//!
//! A missing key is never reported as damage.

use std::io::{self, Read as _, Write as _};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{self, SHA256};
use aws_smithy_types::base64;
use quorate_pki::backup::stream::{AgeHeader, DecryptError, EncryptingWriter};
use quorate_pki::backup::{BackupRecipient, TokenKey};
use quorate_plan::archive::name::SegmentName;
use quorate_plan::authenticity::SignatureState;

use crate::archive::segment::{RevisionDigest, Segment, SegmentBuilder, SegmentFault};
use crate::protection::keyring::BackupKeys;
use crate::protection::new_backup::BackupProtection;

/// The contents of a tag.
#[derive(Clone, Copy, Debug)]
struct SegmentTag {
    /// The start of the SHA-256 of the stored file.
    hash: [u8; 16],
    signature: Option<TagSignature>,
}

#[derive(Clone, Copy, Debug)]
struct TagSignature {
    key_id: [u8; 4],
    /// A keyed hash of the last revision. It reveals a rollback to a server that cannot decrypt the segment.
    fingerprint: [u8; 4],
    hmac: [u8; 16],
}

fn truncated<const N: usize>(bytes: impl AsRef<[u8]>) -> [u8; N] {
    bytes.as_ref().first_chunk().copied().unwrap_or([0; N])
}

fn hash_of(file: &[u8]) -> [u8; 16] {
    truncated(digest::digest(&SHA256, file))
}

fn key_id(key: &TokenKey) -> [u8; 4] {
    u32::from_str_radix(key.id().as_str(), 16).unwrap_or_default().to_be_bytes()
}

fn fingerprint(key: &TokenKey, digest: &RevisionDigest) -> [u8; 4] {
    truncated(key.authenticate(&[b"quorate revision 1", digest.as_bytes()]))
}

/// Returns the HMAC of a segment. The list of fields is part of the format.
fn name_hmac(key: &TokenKey, name: &SegmentName, hash: &[u8], fingerprint: &[u8]) -> [u8; 16] {
    truncated(key.authenticate(&[b"quorate segment 1", name.path_with_tag("").as_bytes(), hash, fingerprint]))
}

impl SegmentTag {
    /// Returns the tag in URL-safe base64 without padding. Hexadecimal would make object keys too long for some stores.
    fn encode(&self) -> String {
        let signature = self.signature.map(|one| [&one.key_id[..], &one.fingerprint, &one.hmac].concat());
        let text = base64::encode([&self.hash[..], &signature.unwrap_or_default()].concat());
        text.trim_end_matches('=').replace('+', "-").replace('/', "_")
    }

    fn of(name: &SegmentName) -> Option<Self> {
        let bytes = base64::decode(format!("{}==", name.tag.replace('-', "+").replace('_', "/"))).ok()?;
        let (hash, rest) = bytes.split_first_chunk()?;
        let signature = rest.split_first_chunk().and_then(|(key_id, rest)| {
            let (fingerprint, hmac) = rest.split_first_chunk()?;
            Some(TagSignature { key_id: *key_id, fingerprint: *fingerprint, hmac: hmac.try_into().ok()? })
        });
        Some(Self { hash: *hash, signature }).filter(|tag| tag.encode() == name.tag)
    }
}

/// A segment's file as it is stored, together with its name.
#[derive(Clone, Debug)]
pub struct ProtectedSegment {
    pub name: SegmentName,
    pub bytes: Vec<u8>,
}

impl ProtectedSegment {
    /// Protects `compressed`, which [`SegmentBuilder::encode`] has returned for `segment`.
    pub fn new(segment: &SegmentBuilder, compressed: Vec<u8>, protection: &BackupProtection) -> io::Result<Self> {
        let digest = segment.last_digest().unwrap_or_default();
        let signer = protection.signer.as_ref().map(|key| (key, fingerprint(key, &digest)));
        Self::build(segment.name().clone(), compressed, &protection.recipients, signer)
    }

    fn build(
        mut name: SegmentName,
        mut bytes: Vec<u8>,
        recipients: &[BackupRecipient],
        signer: Option<(&TokenKey, [u8; 4])>,
    ) -> io::Result<Self> {
        name.is_encrypted = !recipients.is_empty();
        if name.is_encrypted {
            let mut writer = EncryptingWriter::begin(recipients, Vec::new())?;
            writer.write_all(&bytes)?;
            bytes = writer.finish()?;
        }
        let hash = hash_of(&bytes);
        let signature = signer.map(|(key, fingerprint)| TagSignature {
            key_id: key_id(key),
            fingerprint,
            hmac: name_hmac(key, &name, &hash, &fingerprint),
        });
        name.tag = SegmentTag { hash, signature }.encode();
        Ok(Self { name, bytes })
    }

    /// Encrypts a plain segment for `recipients`, if there are any. The result is signed with the key that signed the
    /// original, so it is never trusted more than the original.
    pub fn encrypted_for(self, recipients: &[BackupRecipient], keys: &BackupKeys) -> io::Result<Self> {
        if self.name.is_encrypted || recipients.is_empty() {
            return Ok(self);
        }
        let signer = keys.segment_signer(&self.name).ok().map(|(key, signature)| (key, signature.fingerprint));
        Self::build(self.name, self.bytes, recipients, signer)
    }
}

/// Checks that `file` has the hash in its name. This needs no key.
pub fn check_hash(name: &SegmentName, file: &[u8]) -> Result<(), SegmentFault> {
    if SegmentTag::of(name).is_some_and(|tag| tag.hash == hash_of(file)) {
        return Ok(());
    }
    Err(SegmentFault::Damaged("its SHA-256 does not match its name".to_owned()))
}

/// The reason why a segment cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SegmentOpenError {
    Unusable(SegmentFault),
    /// The file is intact, but no key of this process decrypts it.
    KeyMissing,
}

impl From<SegmentFault> for SegmentOpenError {
    fn from(fault: SegmentFault) -> Self {
        Self::Unusable(fault)
    }
}

/// What is known about the changes of one revision.
#[derive(Clone, Debug)]
pub enum RevisionEvidence {
    Digest(RevisionDigest),
    /// The revision is the last one in this segment, which cannot be read. Only its fingerprint is known.
    EndOf(SegmentName),
}

impl BackupKeys {
    /// Returns the key that has signed `name`, or else the reason why the signature is not valid.
    fn segment_signer(&self, name: &SegmentName) -> Result<(&TokenKey, TagSignature), SignatureState> {
        let tag = SegmentTag::of(name).ok_or(SignatureState::Invalid)?;
        let signature = tag.signature.ok_or(SignatureState::Unsigned)?;
        let key = self.token_keys().find(|key| key_id(key) == signature.key_id).ok_or(SignatureState::UnknownKey)?;
        let expected = name_hmac(key, name, &tag.hash, &signature.fingerprint);
        verify_slices_are_equal(&expected, &signature.hmac).map_err(|_| SignatureState::Invalid)?;
        Ok((key, signature))
    }

    /// Checks the signature in a segment's name. The file is only authentic if it also passes [`check_hash`].
    #[must_use]
    pub fn check_segment_signature(&self, name: &SegmentName) -> SignatureState {
        match self.segment_signer(name) {
            Ok((key, _)) if self.is_current(key.id()) => SignatureState::Current,
            Ok(_) => SignatureState::Former,
            Err(state) => state,
        }
    }

    /// Checks whether `name` claims to be signed with a token that is not available here.
    pub(super) fn lacks_signer_of(&self, name: &SegmentName) -> bool {
        let signature = SegmentTag::of(name).and_then(|tag| tag.signature);
        signature.is_some_and(|signature| !self.token_keys().any(|key| key_id(key) == signature.key_id))
    }

    /// Checks the hash of a segment's file, decrypts it if necessary, and decodes it.
    pub fn open_segment(&self, name: &SegmentName, mut file: &[u8]) -> Result<Segment, SegmentOpenError> {
        check_hash(name, file)?;
        if !name.is_encrypted {
            return Ok(Segment::decode(name, file)?);
        }
        let mut compressed = Vec::new();
        let decrypted = AgeHeader::read(&mut file).and_then(|header| {
            header.decrypt(&self.file_key(&header)?, file)?.read_to_end(&mut compressed).map_err(DecryptError::Read)
        });
        match decrypted {
            Ok(_) => Ok(Segment::decode(name, &compressed)?),
            Err(DecryptError::NoKey) => Err(SegmentOpenError::KeyMissing),
            Err(DecryptError::Read(error)) => Err(SegmentFault::of_decoder("it cannot be decrypted", &error).into()),
            Err(error) => Err(SegmentFault::Damaged(error.to_string()).into()),
        }
    }

    /// Returns what a segment reveals about `revision`. `file` is empty if it could not be read.
    #[must_use]
    pub fn evidence(&self, name: &SegmentName, file: &[u8], revision: i64) -> Option<RevisionEvidence> {
        match self.open_segment(name, file) {
            Ok(segment) => segment.digest(revision).map(RevisionEvidence::Digest),
            Err(_) => (name.last == revision).then(|| RevisionEvidence::EndOf(name.clone())),
        }
    }

    /// Checks whether two records of the same revision have different changes. Returns `None` if they cannot be
    /// compared.
    #[must_use]
    pub fn differs(&self, one: &RevisionEvidence, other: &RevisionEvidence) -> Option<bool> {
        use RevisionEvidence::{Digest, EndOf};
        match (one, other) {
            (Digest(one), Digest(other)) => Some(one != other),
            (Digest(digest), EndOf(name)) | (EndOf(name), Digest(digest)) => {
                let (key, signature) = self.segment_signer(name).ok()?;
                Some(fingerprint(key, digest) != signature.fingerprint)
            }
            (EndOf(one), EndOf(other)) => {
                let (_, one) = self.segment_signer(one).ok()?;
                let (_, other) = self.segment_signer(other).ok()?;
                (one.key_id == other.key_id).then_some(one.fingerprint != other.fingerprint)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::secret::Secret;
    use quorate_boltdb::keyspace::{KeyChange, KeyRecord, Revision};
    use quorate_plan::archive::name::Timeline;

    use super::*;
    use crate::archive::segment::RevisionTime;

    fn key(password: &str) -> TokenKey {
        TokenKey::derive(&Secret::new(password.into())).unwrap()
    }

    /// Returns a segment that `signer` has signed, and the digest of its only revision.
    fn protected(value: &[u8], signer: &TokenKey, reader: Option<&TokenKey>) -> (ProtectedSegment, RevisionDigest) {
        let mut builder = SegmentBuilder::new(Timeline::first("a"), "node".into(), 5, None);
        let record = KeyRecord { revision: Revision { main: 5, sub: 0 }, is_tombstone: false, key: b"key" };
        let change = KeyChange { record, create_revision: 5, version: 1, lease: 0, value };
        builder.push(RevisionTime { ms: 100, is_late: false }, [change].into_iter());
        let recipients = reader.iter().map(|key| key.identity().recipient().clone()).collect();
        let protection = BackupProtection { recipients, encryption: None, signer: Some(signer.clone()) };
        let segment = ProtectedSegment::new(&builder, builder.encode([].into()).unwrap(), &protection).unwrap();
        (segment, builder.last_digest().unwrap())
    }

    #[test]
    fn the_signature_covers_every_part_of_the_name() {
        let (token, keys) = (key("a"), BackupKeys::with_former(key("a")));
        let name = protected(b"value", &token, Some(&token)).0.name;
        let path = name.path();
        assert_eq!(keys.check_segment_signature(&SegmentName::parse(&path).unwrap()), SignatureState::Former);
        assert_eq!(BackupKeys::default().check_segment_signature(&name), SignatureState::UnknownKey);
        let renamed = SegmentName::parse(path.trim_end_matches(".age"));
        let altered = (0..path.len()).filter_map(|at| {
            let other = if &path[at..=at] == "1" { "2" } else { "1" };
            SegmentName::parse(&format!("{}{other}{}", &path[..at], &path[at + 1..]))
        });
        let states: Vec<_> = altered.chain(renamed).map(|name| keys.check_segment_signature(&name)).collect();
        assert!(states.len() > name.tag.len() && !states.iter().any(|state| state.is_valid()), "{states:?}");
    }

    #[test]
    fn damage_is_told_apart_from_a_missing_key() {
        let (token, recipient) = (key("a"), key("b"));
        let (plain, digest) = protected(b"value", &token, None);
        let (server, operator) = (BackupKeys::with_former(token), BackupKeys::with_former(recipient.clone()));
        let ProtectedSegment { name, bytes } =
            plain.encrypted_for(&[recipient.identity().recipient().clone()], &server).unwrap();
        assert!(name.is_encrypted && server.check_segment_signature(&name).is_valid());
        assert_eq!(operator.open_segment(&name, &bytes).unwrap().digest(5), Some(digest));
        assert_eq!(server.open_segment(&name, &bytes).unwrap_err(), SegmentOpenError::KeyMissing);
        for at in [0, 40, bytes.len() - 1] {
            let mut altered = bytes.clone();
            altered[at] ^= 1;
            for keys in [&server, &operator] {
                assert!(matches!(keys.open_segment(&name, &altered), Err(SegmentOpenError::Unusable(_))), "{at}");
            }
        }
    }

    #[test]
    fn revisions_are_compared_without_decrypting_them() {
        let (token, recipient) = (key("a"), key("b"));
        let keys = BackupKeys::with_former(token.clone());
        let [one, same, other] = [b"one", b"one", b"two"].map(|value| {
            let (segment, digest) = protected(value, &token, Some(&recipient));
            (keys.evidence(&segment.name, &segment.bytes, 5).unwrap(), RevisionEvidence::Digest(digest))
        });
        let compared = [&same.0, &same.1, &other.0, &other.1].map(|evidence| keys.differs(&one.0, evidence));
        assert_eq!(compared, [Some(false), Some(false), Some(true), Some(true)]);
        assert_eq!(BackupKeys::default().differs(&one.0, &other.1), None);
    }
}
