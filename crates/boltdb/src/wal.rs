//! Reads, creates and extends etcd's write-ahead log (`member/wal/*.wal`).
//!
//! The format is defined in etcd's `server/storage/wal`, and is the same for etcd 3.4 to 3.7. The log is split into
//! segment files. A segment's name consists of its sequence number and the index of its first entry, each as 16
//! hexadecimal digits.
//!
//! A segment is a series of frames. Each frame has a little-endian u64, a `walpb.Record{1: type, 2: crc, 3: data}`, and
//! zero padding up to a multiple of eight bytes. The low 56 bits of the u64 hold the record's length. If there is
//! padding, the highest byte holds 0x80 plus the number of padding bytes. Segments are preallocated, so a length of
//! zero marks the end of the log.
//!
//! The `crc` field is a running CRC-32C over the data of all records. The record types are:
//!
//! | Type | Data |
//! |---|---|
//! | 1 | Metadata: `{1: member, 2: cluster}` |
//! | 2 | `raftpb.Entry{1: type, 2: term, 3: index, 4: data}` |
//! | 3 | `raftpb.HardState{1: term, 2: vote, 3: commit}` |
//! | 4 | None. This record starts each segment, and carries the CRC of the previous segment. |
//! | 5 | `walpb.Snapshot{1: index, 2: term, 3: ConfState}` |

use std::io::{self, ErrorKind, Read};

use quorate_base::checksum::crc32c_append;
use quorate_base::raft::LogPosition;

use crate::membership::InitialMembership;
use crate::protobuf;
use crate::protobuf::MessageBuilder;
use crate::raft_snapshot::{INITIAL_TERM, conf_state};

const METADATA_RECORD: u64 = 1;
const ENTRY_RECORD: u64 = 2;
const HARD_STATE_RECORD: u64 = 3;
const CRC_RECORD: u64 = 4;
const SNAPSHOT_RECORD: u64 = 5;

const RECORD_TYPE: u64 = 1;
const RECORD_CRC: u64 = 2;
const RECORD_DATA: u64 = 3;
const HARD_STATE_COMMIT: u64 = 3;
const ENTRY_TYPE: u64 = 1;
const ENTRY_TERM: u64 = 2;
const ENTRY_DATA: u64 = 4;
const ENTRY_INDEX: u64 = 3;
const SNAPSHOT_INDEX: u64 = 1;
const SNAPSHOT_TERM: u64 = 2;

/// The number of bytes that etcd preallocates for each segment.
pub const SEGMENT_BYTES: u64 = 64_000_000;
/// The file name of the first segment of a log.
pub const FIRST_SEGMENT_NAME: &str = "0000000000000000-0000000000000000.wal";

/// The maximum size of a record. No real record is this large, because etcd rejects requests of more than a few MiB.
const MAX_RECORD_BYTES: u64 = 512 << 20;
/// The maximum size of a segment. etcd starts a new segment after the first record that extends beyond
/// [`SEGMENT_BYTES`].
pub const MAX_SEGMENT_BYTES: u64 = SEGMENT_BYTES + MAX_RECORD_BYTES;

/// Whether a WAL segment contains any records, and whether it records a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentState {
    /// The segment has no records. etcd never leaves such a segment, because it writes the first records before it
    /// renames a log into place.
    Blank,
    /// The segment has records, but no hard state with a commit index above 0.
    Uncommitted,
    /// The segment records at least one committed entry.
    Committed,
}

/// Checks whether a segment records a committed entry, and stops reading at the first commit.
///
/// A Raft member commits its first entry, which adds it to the cluster, before it can be elected or acknowledge any
/// write.
///
/// # Errors
/// Fails if the segment cannot be read, or is damaged before the first commit.
pub fn segment_state(mut segment: impl Read) -> io::Result<SegmentState> {
    let mut so_far = SegmentState::Blank;
    loop {
        let Some(record) = next_record(&mut segment)? else {
            return require_trailing_zeros(segment).map(|()| so_far);
        };
        so_far = SegmentState::Uncommitted;
        if protobuf::number(&record, RECORD_TYPE).map_err(|_| damaged_log_error())? == Some(HARD_STATE_RECORD) {
            let state = protobuf::bytes(&record, RECORD_DATA).map_err(|_| damaged_log_error())?.unwrap_or_default();
            if protobuf::number(state, HARD_STATE_COMMIT).map_err(|_| damaged_log_error())?.unwrap_or(0) > 0 {
                return Ok(SegmentState::Committed);
            }
        }
    }
}

/// Reads the next complete record. Returns `None` at the end of the log.
fn next_record(segment: &mut impl Read) -> io::Result<Option<Vec<u8>>> {
    let mut field = [0; 8];
    match segment.read_exact(&mut field) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    }
    let field = u64::from_le_bytes(field);
    if field == 0 {
        return Ok(None);
    }
    let length = field & 0x00ff_ffff_ffff_ffff;
    let padding = if field >> 63 == 1 { (field >> 56) & 0x7 } else { 0 };
    // Every frame is padded to a multiple of eight bytes.
    if length > MAX_RECORD_BYTES || !(length + padding).is_multiple_of(8) {
        return Err(damaged_log_error());
    }
    let mut record = Vec::new();
    segment.take(length + padding).read_to_end(&mut record)?;
    if record.len() as u64 != length + padding {
        // A crash interrupted this write. etcd discards the partial record and continues.
        return Ok(None);
    }
    record.truncate(usize::try_from(length).map_err(|_| damaged_log_error())?);
    Ok(Some(record))
}

/// A Raft entry from the write-ahead log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalEntry {
    pub position: LogPosition,
    /// The proposed request. It is empty for a membership change and for a new leader's first entry.
    pub data: Vec<u8>,
}

/// Reads the next Raft entry from a segment. Returns `None` at the end of the segment. Checksums are not verified, so
/// use [`WalTail::read`] for that.
///
/// # Errors
/// Fails if the segment cannot be read or is damaged.
pub fn next_entry(segment: &mut impl Read) -> io::Result<Option<WalEntry>> {
    while let Some(record) = next_record(segment)? {
        let malformed = |_| damaged_log_error();
        if protobuf::number(&record, RECORD_TYPE).map_err(malformed)? != Some(ENTRY_RECORD) {
            continue;
        }
        let entry = protobuf::bytes(&record, RECORD_DATA).map_err(malformed)?.unwrap_or_default();
        let is_normal = protobuf::number(entry, ENTRY_TYPE).map_err(malformed)?.unwrap_or_default() == 0;
        let data = protobuf::bytes(entry, ENTRY_DATA).map_err(malformed)?;
        let data = if is_normal { data.unwrap_or_default() } else { &[] };
        let position = decode_position(entry, ENTRY_TERM, ENTRY_INDEX).map_err(malformed)?;
        return Ok(Some(WalEntry { position, data: data.to_vec() }));
    }
    Ok(None)
}

/// Checks that the rest of a segment contains only zeros. Zeros that are followed by more data indicate damage, and not
/// the end of the log.
fn require_trailing_zeros(mut rest: impl Read) -> io::Result<()> {
    let mut buffer = vec![0; 1 << 18];
    loop {
        match rest.read(&mut buffer)? {
            0 => return Ok(()),
            count if buffer[..count].iter().all(|byte| *byte == 0) => {}
            _ => return Err(damaged_log_error()),
        }
    }
}

fn damaged_log_error() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the write-ahead log is damaged")
}

/// The state that Raft persists in the write-ahead log (`raftpb.HardState`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The member's current term.
    pub term: u64,
    /// The ID of the member that received this member's vote in the current term.
    pub vote: u64,
    /// The index of the last entry that is known to be committed.
    pub commit: u64,
}

impl HardState {
    fn decode(data: &[u8]) -> Result<Self, protobuf::MalformedMessage> {
        let number = |field| protobuf::number(data, field).map(Option::unwrap_or_default);
        Ok(Self { term: number(1)?, vote: number(2)?, commit: number(HARD_STATE_COMMIT)? })
    }

    fn encode(self) -> Vec<u8> {
        MessageBuilder::default()
            .number(1, self.term)
            .number(2, self.vote)
            .number(HARD_STATE_COMMIT, self.commit)
            .encoded()
    }
}

/// Encodes records as frames, and keeps the running checksum.
struct FrameWriter {
    bytes: Vec<u8>,
    crc: u32,
}

impl FrameWriter {
    fn write_record(&mut self, kind: u64, data: &[u8]) {
        self.crc = crc32c_append(self.crc, data);
        let record = MessageBuilder::default().number(RECORD_TYPE, kind).number(RECORD_CRC, self.crc.into());
        self.write_frame(&record.bytes(RECORD_DATA, data).encoded());
    }

    fn write_frame(&mut self, record: &[u8]) {
        let padding = (8 - record.len() % 8) % 8;
        let mark = if padding == 0 { 0 } else { (0x80 | padding as u64) << 56 };
        self.bytes.extend((record.len() as u64 | mark).to_le_bytes());
        self.bytes.extend_from_slice(record);
        self.bytes.resize(self.bytes.len() + padding, 0);
    }
}

/// Encodes the first WAL segment for the member with the ID `member` in a new cluster, as `etcdutl snapshot restore`
/// does.
///
/// The log has one committed entry per member, which adds that member. The Raft snapshot from the `raft_snapshot`
/// module covers these entries.
#[must_use]
pub fn new_log(member: u64, membership: &InitialMembership) -> Vec<u8> {
    let mut log = FrameWriter { bytes: Vec::new(), crc: 0 };
    log.write_frame(&MessageBuilder::default().number(RECORD_TYPE, CRC_RECORD).number(RECORD_CRC, 0).encoded());
    log.write_record(
        METADATA_RECORD,
        &MessageBuilder::default().number(1, member).number(2, membership.cluster_id).encoded(),
    );
    log.write_record(SNAPSHOT_RECORD, &MessageBuilder::default().number(1, 0).number(2, 0).encoded());
    for (index, member) in (1..).zip(&membership.members) {
        let change =
            MessageBuilder::default().number(1, 0).number(2, 0).number(3, member.id).bytes(4, member.json().as_bytes());
        let entry = MessageBuilder::default().number(1, 1).number(2, INITIAL_TERM).number(ENTRY_INDEX, index);
        log.write_record(ENTRY_RECORD, &entry.bytes(4, &change.encoded()).encoded());
    }
    let commit = membership.count();
    let vote = membership.ids().next().unwrap_or_default();
    log.write_record(HARD_STATE_RECORD, &HardState { term: INITIAL_TERM, vote, commit }.encode());
    let snapshot =
        MessageBuilder::default().number(1, commit).number(2, INITIAL_TERM).bytes(3, &conf_state(membership));
    log.write_record(SNAPSHOT_RECORD, &snapshot.encoded());
    log.bytes
}

/// The state at the end of a WAL segment, usually the last segment of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalTail {
    /// The member ID and the cluster ID that the log belongs to, in that order.
    pub identity: Option<(u64, u64)>,
    /// The byte offset just after the last complete record.
    pub at: u64,
    /// The last hard state in the segment.
    pub state: Option<HardState>,
    /// The position of the last entry in the segment.
    pub last_entry: Option<LogPosition>,
    /// The position of the last snapshot record. A snapshot that was received from the leader may be ahead of every
    /// entry in the segment.
    pub last_snapshot: Option<LogPosition>,
    crc: u32,
}

impl WalTail {
    /// Reads a whole segment and verifies its checksums. Like etcd, it ignores a partly written record at the end.
    pub fn read(mut segment: impl Read) -> io::Result<Self> {
        let mut end = Self { identity: None, at: 0, state: None, last_entry: None, last_snapshot: None, crc: 0 };
        loop {
            let Some(record) = next_record(&mut segment)? else { return Ok(end) };

            let malformed = |_| damaged_log_error();
            let number = |field| protobuf::number(&record, field).map_err(malformed);
            let read_value = || Ok::<_, io::Error>((number(RECORD_TYPE)?, number(RECORD_CRC)?));
            let data = protobuf::bytes(&record, RECORD_DATA).map_err(malformed);
            let torn = || is_torn(end.at + 8, &record);
            let ((kind, crc), data) = match (read_value(), data) {
                (Ok(read), Ok(data)) => (read, data.unwrap_or_default()),
                _ if torn() => return Ok(end),
                (Err(error), _) | (_, Err(error)) => return Err(error),
            };

            if kind == Some(CRC_RECORD) {
                end.crc = crc.and_then(|crc| u32::try_from(crc).ok()).ok_or_else(damaged_log_error)?;
            } else {
                let sum = crc32c_append(end.crc, data);
                if crc != Some(sum.into()) {
                    return if torn() { Ok(end) } else { Err(damaged_log_error()) };
                }
                end.crc = sum;
            }

            match kind {
                Some(METADATA_RECORD) => {
                    let id = |field| protobuf::number(data, field).map(Option::unwrap_or_default).map_err(malformed);
                    end.identity = Some((id(1)?, id(2)?));
                }
                Some(HARD_STATE_RECORD) => end.state = Some(HardState::decode(data).map_err(malformed)?),
                Some(ENTRY_RECORD) => {
                    end.last_entry = Some(decode_position(data, ENTRY_TERM, ENTRY_INDEX).map_err(malformed)?);
                }
                Some(SNAPSHOT_RECORD) => {
                    end.last_snapshot = Some(decode_position(data, SNAPSHOT_TERM, SNAPSHOT_INDEX).map_err(malformed)?);
                }
                _ => {}
            }

            end.at += 8 + (record.len() as u64).next_multiple_of(8);
        }
    }

    /// Returns the position of the end of the log. Returns `None` if this segment has no entry or snapshot, in which
    /// case an earlier segment determines the position.
    #[must_use]
    pub fn position(&self) -> Option<LogPosition> {
        self.last_entry.max(self.last_snapshot)
    }

    /// Encodes a record that appends this hard state to the log. The caller must write the bytes at offset
    /// [`Self::at`].
    #[must_use]
    pub fn append_hard_state(&self, state: HardState) -> Vec<u8> {
        let mut log = FrameWriter { bytes: Vec::new(), crc: self.crc };
        log.write_record(HARD_STATE_RECORD, &state.encode());
        log.bytes
    }
}

/// Decodes a log position from the protobuf message `data`. `term` and `index` are field numbers.
fn decode_position(data: &[u8], term: u64, index: u64) -> Result<LogPosition, protobuf::MalformedMessage> {
    let number = |field| protobuf::number(data, field).map(Option::unwrap_or_default);
    Ok(LogPosition { term: number(term)?, index: number(index)? })
}

/// Extracts the index of a segment's first entry from its file name.
#[must_use]
pub fn first_index(name: &str) -> Option<u64> {
    let (_, index) = name.strip_suffix(".wal")?.split_once('-')?;
    u64::from_str_radix(index, 16).ok()
}

/// Checks whether a record was only partly written. Disks write whole sectors, so such a record contains a sector of
/// zeros (`isTornEntry` in etcd's `wal/decoder.go`).
fn is_torn(offset: u64, record: &[u8]) -> bool {
    const SECTOR: u64 = 512;
    let mut rest = record;
    let mut at = offset;
    while !rest.is_empty() {
        let count = usize::try_from(SECTOR - at % SECTOR).unwrap_or(512).min(rest.len());
        let (sector, others) = rest.split_at(count);
        if sector.iter().all(|byte| *byte == 0) {
            return true;
        }
        rest = others;
        at += count as u64;
    }
    false
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The start of a log that etcdutl 3.5.30 wrote for one member. Its records are CRC, metadata, snapshot, entry,
    /// hard state with commit index 1, and snapshot.
    const GOLDEN: &str = "040000000000008408041000000000001f000000000000810801109fa7c7ca0a\
        1a1508b3ff8af0eee7e781820110b1d7eddaa4ea95fb20000d00000000000083\
        080510f5e287511a04080010000000006f00000000000081080210c4bceeed0f\
        1a65080110011801225d0800100018b3ff8af0eee7e7818201224c7b22696422\
        3a393336383530363734323439303730393933392c227065657255524c73223a\
        5b22687474703a2f2f3132372e302e302e313a3235333830225d2c226e616d65\
        223a226e31227d0019000000000000870803109dabd0bc071a0f080110b3ff8a\
        f0eee7e78182011801000000000000001d00000000000083080510d087a7db0b\
        1a13080110011a0d08b3ff8af0eee7e781820128000000000000000000000000";

    fn golden() -> Vec<u8> {
        let digits: Vec<u8> = GOLDEN.bytes().filter(u8::is_ascii_hexdigit).collect();
        let pairs = digits.chunks(2).map(|pair| std::str::from_utf8(pair).unwrap());
        pairs.map(|pair| u8::from_str_radix(pair, 16).unwrap()).collect()
    }

    fn state_at(log: &[u8]) -> usize {
        let frame = [0x19, 0, 0, 0, 0, 0, 0, 0x87];
        log.windows(8).position(|window| window == frame).unwrap()
    }

    #[test]
    fn a_real_log_has_a_commit_from_its_state_record_on() {
        let log = golden();
        assert_eq!(segment_state(log.as_slice()).unwrap(), SegmentState::Committed);
        let before = &log[..state_at(&log)];
        assert_eq!(segment_state(before).unwrap(), SegmentState::Uncommitted);
        let reserved = [before, &[0; 4096]].concat();
        assert_eq!(segment_state(reserved.as_slice()).unwrap(), SegmentState::Uncommitted);
        assert_eq!(
            segment_state(&log[..state_at(&log) + 12]).unwrap(),
            SegmentState::Uncommitted,
            "a record that was cut off"
        );
        for blank in [&[0; 4096][..], &[]] {
            assert_eq!(segment_state(blank).unwrap(), SegmentState::Blank);
        }
    }

    #[test]
    fn a_state_without_commit_is_none() {
        let mut log = golden();
        let commit = state_at(&log) + 8 + 24;
        assert_eq!(log[commit - 1..=commit], [0x18, 1]);
        log[commit] = 0;
        assert_eq!(segment_state(log.as_slice()).unwrap(), SegmentState::Uncommitted);
    }

    #[test]
    fn the_bytes_are_those_that_etcd_writes() {
        let one =
            InitialMembership::new(&[("n1".into(), vec!["http://127.0.0.1:25380".into()])], "etcd-cluster").unwrap();
        let log = new_log(one.members[0].id, &one);
        assert_eq!(log, golden()[..log.len()]);
        assert!(golden()[log.len()..].iter().all(|byte| *byte == 0));
    }

    #[test]
    fn the_end_is_found_and_gone_on_with() {
        let log = new_log(
            1,
            &InitialMembership::new(
                &[("a".into(), vec!["http://h:1".into()]), ("b".into(), vec!["http://h:2".into()])],
                "t",
            )
            .unwrap(),
        );
        let end = WalTail::read(log.as_slice()).unwrap();
        let second = LogPosition { term: 1, index: 2 };
        assert_eq!((end.at, end.last_entry, end.position()), (log.len() as u64, Some(second), Some(second)));
        assert_eq!(end.identity.map(|(member, _)| member), Some(1));
        let state = HardState { commit: 9, ..end.state.unwrap() };
        let longer = [&log[..], &end.append_hard_state(state), &[0; 4096]].concat();
        let found = WalTail::read(longer.as_slice()).unwrap();
        assert_eq!(found.state, Some(state));
        assert_eq!(found.at + 4096, longer.len() as u64);
        // A record whose sector was never written is ignored.
        let mut torn = [&log[..], &[0; 4096]].concat();
        let large = 0x0400u64.to_le_bytes();
        torn[log.len()..log.len() + 8].copy_from_slice(&large);
        torn[log.len() + 8] = 8;
        assert_eq!(WalTail::read(torn.as_slice()).unwrap(), end);
        // A flipped bit is reported as damage.
        let mut damaged = log.clone();
        let at = damaged.len() - 40;
        damaged[at] ^= 1;
        assert!(WalTail::read(damaged.as_slice()).is_err());
        // A frame with an unaligned end is rejected. Fuzzing found this case.
        let mut crooked = log.clone();
        crooked[0] += 1;
        assert!(WalTail::read(crooked.as_slice()).is_err());
        assert_eq!(first_index("0000000000000003-000000000000abcd.wal"), Some(0xabcd));
    }

    #[test]
    fn damage_is_never_taken_for_an_empty_log() {
        let log = golden();
        // Neither zeros at the start nor an impossible length may pass for an empty log.
        assert!(segment_state([&[0; 64], &log[64..]].concat().as_slice()).is_err());
        assert!(segment_state([0xff; 64].as_slice()).is_err());
    }

    proptest! {
        #[test]
        fn no_bytes_make_it_panic_or_read_for_ever(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            let _ = segment_state(bytes.as_slice());
            let _ = WalTail::read(bytes.as_slice());
        }
    }
}
