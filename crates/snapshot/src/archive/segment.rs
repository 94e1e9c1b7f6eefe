//! Encodes and decodes a segment, which holds the changes of consecutive revisions. `docs/internals/backup-formats.md`
//! describes the format.
//!
//! The changes are stored as the records that etcd writes to its bucket `key`, so a replay only has to copy them. The
//! decoder treats every file as untrusted.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _, Write as _};
use std::ops::Range;

use aws_lc_rs::digest::{self, Context, SHA256};
use quorate_base::error::is_out_of_memory;
use quorate_boltdb::keyspace::{self, KeyChange, Revision};
use quorate_boltdb::schema::MAX_LEASE_TTL;
use quorate_plan::archive::name::{SegmentName, Timeline};
use serde::{Deserialize, Serialize};

/// The version of the segment format that this version of quorate writes.
const SEGMENT_VERSION: u32 = 1;
/// The maximum size of a segment, compressed or not. Only a single huge revision can come close to it.
pub const MAX_SEGMENT_BYTES: usize = 512 << 20;
/// The fastest level that still compresses well, because every write to etcd passes through it.
const COMPRESSION_LEVEL: i32 = 1;
const CHECKSUM_BYTES: usize = 32;
/// The length of a revision's time and flags.
const TIMESTAMP_BYTES: usize = 9;

/// The SHA-256 of all records of one revision, in hexadecimal. It is the same on every server.
pub type RevisionDigest = String;

/// Computes a [`RevisionDigest`] from the records of a revision.
#[derive(Clone)]
pub struct RevisionHasher(Context);

impl Default for RevisionHasher {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl RevisionHasher {
    /// Adds the next record, which is a key and a value from the bucket `key`.
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        for part in [key, value] {
            self.0.update(&encode_length(part.len()));
            self.0.update(part);
        }
    }

    #[must_use]
    pub fn finish(self) -> RevisionDigest {
        hex::encode(self.0.finish())
    }

    /// Returns the digest of the revision that consists of `changes`.
    pub fn of<'a>(changes: impl Iterator<Item = KeyChange<'a>>) -> RevisionDigest {
        let mut hasher = Self::default();
        let mut key = Vec::new();
        let mut value = Vec::new();
        for change in changes {
            keyspace::encode(&change, &mut key, &mut value);
            hasher.add(&key, &value);
        }
        hasher.finish()
    }
}

fn encode_length(length: usize) -> [u8; 4] {
    u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes()
}

/// Appends a key and a value from the bucket `key` to the records of a revision.
pub(super) fn append_record(records: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    for part in [key, value] {
        records.extend_from_slice(&encode_length(part.len()));
        records.extend_from_slice(part);
    }
}

/// When a revision was received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RevisionTime {
    /// The time in Unix milliseconds. It never decreases within a segment.
    pub ms: u64,
    /// True if nothing proves that the revision was received promptly, so that it happened at an unknown earlier time.
    pub is_late: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct SegmentHeader {
    version: u32,
    timeline: Timeline,
    first: i64,
    last: i64,
    /// The digest of the revision before `first`, if the writer knew it.
    previous: Option<RevisionDigest>,
    /// The granted TTL in seconds of the leases in this segment, as far as it is known.
    leases: BTreeMap<i64, i64>,
}

/// Collects revisions for a new segment.
#[derive(Debug)]
pub struct SegmentBuilder {
    name: SegmentName,
    previous: Option<RevisionDigest>,
    body: Vec<u8>,
    /// The position of the newest revision's records in `body`.
    newest: Range<usize>,
    leases: BTreeSet<i64>,
}

impl SegmentBuilder {
    /// Starts a segment at the revision `first`. `previous` is the digest of the revision before it.
    #[must_use]
    pub fn new(timeline: Timeline, writer: String, first: i64, previous: Option<RevisionDigest>) -> Self {
        let name = SegmentName::empty(timeline, writer, first);
        Self { name, previous, body: Vec::new(), newest: 0..0, leases: BTreeSet::new() }
    }

    /// Adds the changes of the revision after the last one.
    pub fn push<'a>(&mut self, time: RevisionTime, changes: impl Iterator<Item = KeyChange<'a>>) {
        self.name.last += 1;
        self.name.last_ms = self.name.last_ms.max(time.ms);
        if self.body.is_empty() {
            self.name.first_ms = self.name.last_ms;
        }
        self.body.extend_from_slice(&self.name.last_ms.to_be_bytes());
        self.body.push(u8::from(time.is_late));
        self.body.extend_from_slice(&[0; 4]);
        let start = self.body.len();
        let mut key = Vec::new();
        let mut value = Vec::new();
        for change in changes {
            keyspace::encode(&change, &mut key, &mut value);
            append_record(&mut self.body, &key, &value);
            if change.lease != 0 {
                self.leases.insert(change.lease);
            }
        }
        self.newest = start..self.body.len();
        self.body[start - 4..start].copy_from_slice(&encode_length(self.newest.len()));
    }

    /// Returns the name that the segment has so far.
    #[must_use]
    pub fn name(&self) -> &SegmentName {
        &self.name
    }

    /// Returns the uncompressed size of the revisions in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.body.len()
    }

    /// Returns the IDs of the leases that the changes refer to.
    #[must_use]
    pub fn leases(&self) -> &BTreeSet<i64> {
        &self.leases
    }

    /// Returns the digest of the last revision, or of the revision before this segment if it is still empty.
    #[must_use]
    pub fn last_digest(&self) -> Option<RevisionDigest> {
        if self.body.is_empty() { self.previous.clone() } else { Some(digest_of(&self.body[self.newest.clone()])) }
    }

    /// Returns an empty builder for the segment that follows this segment. Its times are independent of this segment's,
    /// so that a clock that was once ahead does not misdate the changes after its correction.
    #[must_use]
    pub fn successor(&self) -> Self {
        let previous = self.last_digest();
        Self::new(self.name.timeline.clone(), self.name.writer.clone(), self.name.last + 1, previous)
    }

    /// Returns the compressed contents. `leases` has the granted TTL in seconds of each lease, where it is known.
    pub fn encode(&self, leases: BTreeMap<i64, i64>) -> io::Result<Vec<u8>> {
        let SegmentName { timeline, first, last, .. } = self.name.clone();
        let header =
            SegmentHeader { version: SEGMENT_VERSION, timeline, first, last, previous: self.previous.clone(), leases };
        let header = [serde_json::to_vec(&header)?, vec![b'\n']].concat();
        if header.len() + self.body.len() + CHECKSUM_BYTES > MAX_SEGMENT_BYTES {
            return Err(io::Error::other("a single revision is larger than the limit of 512 MiB"));
        }
        let mut encoder = zstd::Encoder::new(Vec::new(), COMPRESSION_LEVEL)?;
        let mut checksum = Context::new(&SHA256);
        for part in [&header, &self.body] {
            checksum.update(part);
            encoder.write_all(part)?;
        }
        encoder.write_all(checksum.finish().as_ref())?;
        encoder.finish()
    }
}

fn digest_of(records: &[u8]) -> RevisionDigest {
    hex::encode(digest::digest(&SHA256, records))
}

/// The reason why a file cannot be used as a segment.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SegmentFault {
    #[error("{0}")]
    Damaged(String),
    /// The file may be intact.
    #[error("{0}")]
    Unreadable(String),
    /// The file was pruned after it had been listed.
    #[error("it has been deleted")]
    Pruned,
    #[error("out of memory")]
    OutOfMemory,
}

impl SegmentFault {
    /// Classifies an error from reading the file.
    #[must_use]
    pub fn of_read(error: &io::Error) -> Self {
        if is_out_of_memory(error) { Self::OutOfMemory } else { Self::Unreadable(error.to_string()) }
    }

    /// Classifies an error from decoding the file's contents, which are in memory.
    pub(super) fn of_decoder(what: &str, error: &io::Error) -> Self {
        if is_out_of_memory(error) { Self::OutOfMemory } else { Self::Damaged(format!("{what}: {error}")) }
    }
}

fn damage(why: &str) -> SegmentFault {
    SegmentFault::Damaged(why.to_owned())
}

/// A decoded segment whose checksum and records are valid.
#[derive(Debug)]
pub struct Segment {
    header: SegmentHeader,
    bytes: Vec<u8>,
    /// The time of each revision, and the position of its records in `bytes`.
    revisions: Vec<(RevisionTime, Range<usize>)>,
}

/// One revision in a [`Segment`].
#[derive(Clone, Copy, Debug)]
pub struct ArchivedRevision<'a> {
    pub revision: i64,
    pub time: RevisionTime,
    pub(super) records: &'a [u8],
}

/// Splits off a field that begins with its length.
fn take_field<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, after) = rest.split_first_chunk()?;
    let (field, after) = after.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)?;
    *rest = after;
    Some(field)
}

impl<'a> ArchivedRevision<'a> {
    /// Returns the key and the value of each record, as etcd stores them in its bucket `key`.
    pub fn records(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        let mut rest = self.records;
        std::iter::from_fn(move || Some((take_field(&mut rest)?, take_field(&mut rest)?)))
    }

    pub fn changes(&self) -> impl Iterator<Item = KeyChange<'a>> + use<'a> {
        self.records().filter_map(|(key, value)| keyspace::change(key, value).ok())
    }

    #[must_use]
    pub fn digest(&self) -> RevisionDigest {
        digest_of(self.records)
    }

    fn validate(&self) -> Result<(), SegmentFault> {
        let mut length = 0;
        for ((key, value), sub) in self.records().zip(0..) {
            let record = keyspace::record(key, value).map_err(damage)?;
            if record.revision != (Revision { main: self.revision, sub }) || record.is_revision_bump() {
                return Err(damage("its records are out of order"));
            }
            length += 8 + key.len() + value.len();
        }
        if length == 0 || length != self.records.len() { Err(damage("a revision is incomplete")) } else { Ok(()) }
    }
}

impl Segment {
    /// Decodes the compressed contents of a segment, and checks that they match its name.
    pub fn decode(name: &SegmentName, file: &[u8]) -> Result<Self, SegmentFault> {
        let mut bytes = Vec::new();
        zstd::Decoder::with_buffer(file)
            .and_then(|decoder| decoder.take(MAX_SEGMENT_BYTES as u64).read_to_end(&mut bytes))
            .map_err(|error| SegmentFault::of_decoder("it cannot be decompressed", &error))?;
        let (content, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>().ok_or(damage("it is truncated"))?;
        if digest::digest(&SHA256, content).as_ref() != checksum {
            return Err(damage("its SHA-256 does not match"));
        }
        bytes.truncate(bytes.len() - CHECKSUM_BYTES);
        let segment = Self::parse(bytes)?;
        let header = &segment.header;
        let times = [segment.revisions.first(), segment.revisions.last()].map(|one| one.map(|(time, _)| time.ms));
        let is_named = (&header.timeline, header.first, header.last) == (&name.timeline, name.first, name.last);
        if is_named && times == [Some(name.first_ms), Some(name.last_ms)] {
            return Ok(segment);
        }
        Err(damage("its contents do not match its name"))
    }

    /// Parses the decompressed contents of a segment, without the checksum.
    pub fn parse(bytes: Vec<u8>) -> Result<Self, SegmentFault> {
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
        }

        let line = bytes.split(|byte| *byte == b'\n').next().unwrap_or_default();
        if serde_json::from_slice(line).is_ok_and(|Versioned { version }| version > SEGMENT_VERSION) {
            return Err(SegmentFault::Unreadable("it was written by a newer version of quorate".to_owned()));
        }

        let header: SegmentHeader = serde_json::from_slice(line).map_err(|_| damage("its header is malformed"))?;
        let has_valid_leases = header.leases.values().all(|ttl| (1..=MAX_LEASE_TTL).contains(ttl));
        if !has_valid_leases || header.first < 1 || header.last > keyspace::MAX_REVISION {
            return Err(damage("its header is malformed"));
        }

        let mut rest = bytes.get(line.len() + 1..).unwrap_or_default();
        let mut revisions: Vec<(RevisionTime, Range<usize>)> = Vec::new();
        for revision in header.first..=header.last {
            let ([time @ .., flags], after) =
                rest.split_first_chunk::<TIMESTAMP_BYTES>().ok_or(damage("it is truncated"))?;
            let time = RevisionTime { ms: u64::from_be_bytes(*time), is_late: flags & 1 == 1 };
            rest = after;

            let records = take_field(&mut rest).ok_or(damage("it is truncated"))?;
            ArchivedRevision { revision, time, records }.validate()?;
            let end = bytes.len() - rest.len();
            revisions.push((time, end - records.len()..end));
        }

        if !rest.is_empty() || revisions.is_empty() || !revisions.is_sorted_by_key(|(time, _)| time.ms) {
            return Err(damage("its revisions do not match its header"));
        }
        Ok(Self { header, bytes, revisions })
    }

    /// Returns the revisions, oldest first.
    pub fn revisions(&self) -> impl DoubleEndedIterator<Item = ArchivedRevision<'_>> {
        (self.header.first..=self.header.last).filter_map(|revision| self.revision(revision))
    }

    #[must_use]
    pub fn revision(&self, revision: i64) -> Option<ArchivedRevision<'_>> {
        let (time, range) = self.revisions.get(usize::try_from(revision - self.header.first).ok()?)?;
        Some(ArchivedRevision { revision, time: *time, records: self.bytes.get(range.clone())? })
    }

    /// Returns the digest of `revision`, if it is in this segment or is known to precede it.
    #[must_use]
    pub fn digest(&self, revision: i64) -> Option<RevisionDigest> {
        let previous = || {
            let digest = self.header.previous.as_ref()?;
            (revision + 1 == self.header.first).then(|| digest.clone())
        };
        self.revision(revision).map(|found| found.digest()).or_else(previous)
    }

    /// Returns the granted TTL in seconds of each lease that is known.
    #[must_use]
    pub fn leases(&self) -> &BTreeMap<i64, i64> {
        &self.header.leases
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_boltdb::keyspace::KeyRecord;

    use super::*;

    fn changes(main: i64) -> impl Iterator<Item = KeyChange<'static>> {
        [(&b"a"[..], false), (b"b", true)].into_iter().zip(0..).map(move |((key, is_tombstone), sub)| {
            let record = KeyRecord { revision: Revision { main, sub }, is_tombstone, key };
            let put = KeyChange { record, create_revision: 2, version: main, lease: 7, value: b"value" };
            if is_tombstone { KeyChange { record, create_revision: 0, version: 0, lease: 0, value: b"" } } else { put }
        })
    }

    fn builder() -> SegmentBuilder {
        let mut builder = SegmentBuilder::new(Timeline::first("a"), "node".into(), 5, None);
        // The clock goes back before the last revision.
        for (revision, ms) in [(5, 100), (6, 200), (7, 150)] {
            builder.push(RevisionTime { ms, is_late: revision == 5 }, changes(revision));
        }
        builder
    }

    #[test]
    fn a_segment_is_read_back_and_links_to_its_successor() {
        let first = builder();
        let read = Segment::decode(first.name(), &first.encode([(7, 30)].into()).unwrap()).unwrap();
        let times: Vec<_> = read.revisions().map(|one| (one.revision, one.time.ms, one.time.is_late)).collect();
        assert_eq!(times, [(5, 100, true), (6, 200, false), (7, 200, false)]);
        assert!(
            read.revision(6).unwrap().changes().collect::<Vec<_>>() == changes(6).collect::<Vec<_>>()
                && read.leases()[&7] == 30
        );
        let mut second = first.successor();
        second.push(RevisionTime { ms: 50, is_late: true }, changes(8));
        let next = Segment::decode(second.name(), &second.encode(BTreeMap::new()).unwrap()).unwrap();
        assert_eq!([read.digest(7), next.digest(7)], [(); 2].map(|()| Some(RevisionHasher::of(changes(7)))));
        assert_eq!((second.name().first_ms, next.digest(6)), (50, None));
        assert!(Segment::decode(second.name(), &first.encode(BTreeMap::new()).unwrap()).is_err());
    }

    #[test]
    fn no_truncation_or_flipped_bit_changes_the_contents() {
        let builder = builder();
        let file = builder.encode(BTreeMap::new()).unwrap();
        let good = Segment::decode(builder.name(), &file).unwrap().bytes;
        for at in 0..file.len() {
            assert!(Segment::decode(builder.name(), &file[..at]).is_err(), "{at}");
            let mut altered = file.clone();
            altered[at] ^= 1 << (at % 8);
            assert!(!Segment::decode(builder.name(), &altered).is_ok_and(|read| read.bytes != good), "{at}");
        }
    }

    proptest! {
        #[test]
        fn altered_contents_are_rejected_or_consistent(at in any::<prop::sample::Index>(), byte in any::<u8>()) {
            let builder = builder();
            let mut bytes = Segment::decode(builder.name(), &builder.encode(BTreeMap::new()).unwrap()).unwrap().bytes;
            *at.get_mut(&mut bytes) = byte;
            if let Ok(read) = Segment::parse(bytes) {
                prop_assert!(read.revisions().all(|one| one.changes().count() == one.records().count()));
            }
        }
    }
}
