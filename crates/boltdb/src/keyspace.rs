//! Parses and encodes the records in etcd's bucket `key`, which has one record for each change to a key.
//!
//! The format is defined in etcd's `server/storage/mvcc`, and is the same for etcd 3.4 to 3.7:
//!
//! - The bbolt key is a revision: the main revision (8 bytes, big-endian), `_`, and the sub-revision (8 bytes,
//!   big-endian). A tombstone, which records a deletion, has the suffix `t`.
//! - The bbolt value is `mvccpb.KeyValue{1: key, 2: create_revision, 3: mod_revision, 4: version, 5: value, 6: lease}`.
//!   A tombstone contains only the key (`delete` in `kvstore_txn.go`).
//! - A restore that bumps the revision adds a record with an empty value (`unsafeBumpRevision` in
//!   `etcdutl/snapshot/v3_snapshot.go`).
//!
//! etcd parses every record when it starts, and exits if that fails (`restoreChunk` in `kvstore.go`). It panics if a
//! key is changed twice at the same revision (`put` in `key_index.go`), and it ignores records before revision 1
//! (`restore`).

use crate::protobuf::{FieldReader, MalformedMessage, MessageBuilder};

/// The highest revision that is accepted. It is far above any real revision, and leaves room for further writes without
/// overflow.
pub const MAX_REVISION: i64 = i64::MAX / 2;

/// The position of a change in etcd's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Revision {
    /// The revision that clients see, which increases with each transaction.
    pub main: i64,
    /// The index of the change within its transaction.
    pub sub: i64,
}

/// Identifies a record in the bucket `key` by its revision and key, without its value. See [`KeyChange`] for the full
/// record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRecord<'a> {
    pub revision: Revision,
    /// Whether the record is a deletion.
    pub is_tombstone: bool,
    /// The client's key. It is empty in the record that bumps the revision after a restore.
    pub key: &'a [u8],
}

impl KeyRecord<'_> {
    /// Checks whether this is the empty record that a restore writes to raise the revision.
    #[must_use]
    pub const fn is_revision_bump(&self) -> bool {
        self.key.is_empty()
    }

    /// Checks whether this record creates or updates a key.
    #[must_use]
    pub const fn is_put(&self) -> bool {
        !self.is_tombstone && !self.is_revision_bump()
    }
}

/// Parses a bbolt key from the bucket `key`. Returns the revision, and whether the record is a tombstone.
pub fn revision(bytes: &[u8]) -> Result<(Revision, bool), &'static str> {
    let is_tombstone = match bytes.len() {
        17 => false,
        18 if bytes[17] == b't' => true,
        _ => return Err("a revision has the wrong length"),
    };
    let long = |at: usize| bytes[at..at + 8].try_into().map_or(-1, i64::from_be_bytes);
    let revision = Revision { main: long(0), sub: long(9) };
    if bytes[8] != b'_' || revision.sub < 0 || !(0..=MAX_REVISION).contains(&revision.main) {
        return Err("a revision is malformed");
    }
    Ok((revision, is_tombstone))
}

/// Parses a compact revision from the bucket `meta`. This is the revision up to which history has been, or is being,
/// compacted.
pub fn compaction(bytes: &[u8]) -> Result<i64, &'static str> {
    match revision(bytes)? {
        (Revision { main, sub: 0 }, false) => Ok(main),
        _ => Err("the compact revision is malformed"),
    }
}

/// Encodes the bbolt key for the main revision `main` and sub-revision 0.
#[must_use]
pub fn revision_key(main: i64) -> [u8; 17] {
    let mut key = [0; 17];
    key[..8].copy_from_slice(&main.to_be_bytes());
    key[8] = b'_';
    key
}

/// Encodes a tombstone for `key`. Returns the bbolt key and the bbolt value.
#[must_use]
pub fn deletion(at: Revision, key: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let record = KeyRecord { revision: at, is_tombstone: true, key };
    let mut bolt_key = Vec::new();
    let mut value = Vec::new();
    encode(&KeyChange { record, create_revision: 0, version: 0, lease: 0, value: &[] }, &mut bolt_key, &mut value);
    (bolt_key, value)
}

/// Encodes a change as etcd does, replacing the contents of `bolt_key` and `value`. An empty value and a lease of 0 are
/// omitted.
pub fn encode(change: &KeyChange<'_>, bolt_key: &mut Vec<u8>, value: &mut Vec<u8>) {
    let KeyRecord { revision, is_tombstone, key } = change.record;
    bolt_key.clear();
    bolt_key.extend_from_slice(&revision_key(revision.main)[..9]);
    bolt_key.extend_from_slice(&revision.sub.to_be_bytes());

    value.clear();
    if change.record.is_revision_bump() {
        return;
    }

    let mut message = MessageBuilder::of(std::mem::take(value)).bytes(1, key);
    if is_tombstone {
        bolt_key.push(b't');
    } else {
        let fields = [(2, change.create_revision), (3, revision.main), (4, change.version)];
        for (field, number) in fields {
            message = message.number(field, number.cast_unsigned());
        }
        if !change.value.is_empty() {
            message = message.bytes(5, change.value);
        }
        if change.lease != 0 {
            message = message.number(6, change.lease.cast_unsigned());
        }
    }

    *value = message.encoded();
}

/// Returns the number of bytes that a client's value of this length adds to the output of [`encode`]. This covers the
/// tag, the length as a varint, and the value itself.
#[must_use]
pub fn encoded_value_length(length: u32) -> usize {
    length.checked_ilog2().map_or(0, |highest_bit| 2 + highest_bit as usize / 7 + length as usize)
}

/// The decoded fields of an `mvccpb.KeyValue`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct KeyValue<'a> {
    key: &'a [u8],
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    value: &'a [u8],
    lease: i64,
}

impl<'a> KeyValue<'a> {
    fn parse(bytes: &'a [u8]) -> Result<Self, MalformedMessage> {
        let mut read = Self::default();
        for field in FieldReader::of(bytes) {
            let (number, value) = field?;
            match number {
                1 => read.key = value.bytes()?,
                2 => read.create_revision = value.number()?.cast_signed(),
                3 => read.mod_revision = value.number()?.cast_signed(),
                4 => read.version = value.number()?.cast_signed(),
                5 => read.value = value.bytes()?,
                6 => read.lease = value.number()?.cast_signed(),
                _ => {}
            }
        }
        Ok(read)
    }
}

/// Parses and validates a pair from the bucket `key`, and returns only its revision and key.
pub fn record<'a>(bolt_key: &[u8], value: &'a [u8]) -> Result<KeyRecord<'a>, &'static str> {
    change(bolt_key, value).map(|change| change.record)
}

/// A complete record from the bucket `key`, including its value and metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyChange<'a> {
    /// The revision, the key, and whether the change is a deletion.
    pub record: KeyRecord<'a>,
    pub create_revision: i64,
    /// The number of times that the key has been written since it was created.
    pub version: i64,
    /// The ID of the lease that the key is attached to, or 0 if there is none.
    pub lease: i64,
    pub value: &'a [u8],
}

/// Parses and validates a pair from the bucket `key`, including its value and metadata.
pub fn change<'a>(bolt_key: &[u8], value: &'a [u8]) -> Result<KeyChange<'a>, &'static str> {
    let (revision, is_tombstone) = revision(bolt_key)?;
    let read = KeyValue::parse(value).map_err(|MalformedMessage| "a record is malformed")?;

    if revision.main < 1 {
        return Err("a record has a revision below 1");
    }
    if read.key.is_empty() && (is_tombstone || !value.is_empty() || revision.sub != 0) {
        return Err("a record has no key");
    }

    if is_tombstone {
        if read != (KeyValue { key: read.key, ..KeyValue::default() }) {
            return Err("a deletion record contains more than its key");
        }
    } else if !value.is_empty() {
        if read.mod_revision != revision.main {
            return Err("a record's revision does not match its key");
        }
        if read.version < 1 || !(1..=read.mod_revision).contains(&read.create_revision) {
            return Err("a record has an invalid create_revision or version");
        }
    }

    Ok(KeyChange {
        record: KeyRecord { revision, is_tombstone, key: read.key },
        create_revision: read.create_revision,
        version: read.version,
        lease: read.lease,
        value: read.value,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(main: i64, sub: i64, mark: &[u8]) -> Vec<u8> {
        [&main.to_be_bytes()[..], b"_", &sub.to_be_bytes(), mark].concat()
    }

    #[test]
    fn the_length_of_a_record_is_known_without_its_value() {
        let encoded = |length: u32| {
            let record = KeyRecord { revision: Revision { main: 5, sub: 0 }, is_tombstone: false, key: b"a" };
            let (value, mut encoded) = (vec![7; length as usize], Vec::new());
            let change = KeyChange { record, create_revision: 2, version: 1, lease: 9, value: &value };
            encode(&change, &mut Vec::new(), &mut encoded);
            encoded.len()
        };
        for length in [0, 1, 127, 128, 16_383, 16_384, (1 << 21) - 1, 1 << 21] {
            assert_eq!(encoded(0) + encoded_value_length(length), encoded(length), "{length}");
        }
    }

    /// `mvccpb.KeyValue{key: "a", create_revision: 2, mod_revision: 5, version: 2, value: "x", lease: 9}`
    const VALUE: [u8; 14] = [0x0a, 1, b'a', 0x10, 2, 0x18, 5, 0x20, 2, 0x2a, 1, b'x', 0x30, 9];

    #[test]
    fn records_are_read() {
        let read = change(&key(5, 0, b""), &VALUE).unwrap();
        assert_eq!((read.record.key, read.record.revision), (&b"a"[..], Revision { main: 5, sub: 0 }));
        assert_eq!((read.create_revision, read.version, read.lease, read.value), (2, 2, 9, &b"x"[..]));
        assert!(read.record.is_put());
        assert!(record(&key(5, 0, b"t"), &[0x0a, 1, b'b']).unwrap().is_tombstone);
        assert!(record(&key(9, 0, b""), b"").unwrap().is_revision_bump());
        // Unknown fields from a later etcd version are ignored.
        for unknown in [&[0x38, 1][..], &[0x3a, 2, 1, 2], &[0x3d, 1, 2, 3, 4], &[0x39, 1, 2, 3, 4, 5, 6, 7, 8]] {
            assert_eq!(change(&key(5, 0, b""), &[&VALUE, unknown].concat()), Ok(read));
        }
    }

    /// Each of these records would make etcd exit, or serve something other than what was written.
    #[test]
    fn what_etcd_does_not_start_from_is_refused() {
        let with = |at: usize, byte: u8| {
            let mut value = VALUE.to_vec();
            value[at] = byte;
            value
        };
        let cut = |length: usize| VALUE[..length].to_vec();
        for (bolt_key, value, what) in [
            (key(5, 0, b"x"), VALUE.to_vec(), "an unknown mark"),
            (key(-1, 0, b""), VALUE.to_vec(), "a negative revision"),
            (key(5, -1, b""), VALUE.to_vec(), "a negative sub-revision"),
            (key(i64::MAX, 0, b""), Vec::new(), "a revision with none above it"),
            (b"short".to_vec(), VALUE.to_vec(), "no revision"),
            (key(5, 0, b""), with(0, 0x08), "the key is a number"),
            (key(5, 0, b""), with(1, 0x7f), "the key extends beyond the end"),
            (key(5, 0, b""), with(3, 0x12), "create_revision is bytes"),
            (key(5, 0, b""), with(5, 0x1d), "mod_revision is 4 bytes"),
            (key(5, 0, b""), with(7, 0x21), "version is 8 bytes: one flipped bit"),
            (key(5, 0, b""), with(9, 0x28), "value is a number"),
            (key(5, 0, b""), with(12, 0x32), "lease is bytes"),
            (key(5, 0, b""), with(12, 0x00), "field number 0"),
            (key(5, 0, b""), with(12, 0x33), "a group"),
            (key(5, 0, b""), cut(13), "a number is missing"),
            (key(5, 0, b""), cut(11), "a value is missing"),
            (key(5, 0, b""), [0xff; 12].to_vec(), "a tag without end"),
            (key(6, 0, b""), VALUE.to_vec(), "of another revision"),
            (key(5, 0, b""), with(4, 6), "created after it was changed"),
            (key(5, 0, b""), with(4, 0), "never made"),
            (key(5, 0, b""), with(8, 0), "never changed"),
            (key(5, 0, b""), [&[0x0a, 0], &VALUE[3..]].concat(), "an empty key"),
            (key(5, 0, b""), VALUE[3..].to_vec(), "no key"),
            (key(5, 1, b""), Vec::new(), "a bumped revision within a transaction"),
            (key(5, 0, b"t"), Vec::new(), "a deletion of nothing"),
            (key(5, 0, b"t"), VALUE.to_vec(), "a deletion that writes"),
            (key(0, 0, b"t"), VALUE[..3].to_vec(), "before the first revision"),
        ] {
            assert!(record(&bolt_key, &value).is_err(), "{what}");
        }
    }

    #[test]
    fn the_mark_of_a_compaction_is_a_main_revision() {
        assert_eq!(compaction(&revision_key(7)), Ok(7));
        for wrong in [key(7, 1, b""), key(7, 0, b"t"), key(-7, 0, b""), b"7".to_vec(), Vec::new()] {
            assert!(compaction(&wrong).is_err());
        }
    }
}
