//! Parses and validates what etcd stores besides keys: leases, alarms, users, roles, members and metadata.
//!
//! etcd creates all ten buckets when it starts (`server/storage/schema/bucket.go`, or `server/mvcc/buckets` up to 3.5).
//! It then reads the following, so damage in any of these places matters:
//!
//! - In `lease`, each key is 8 bytes and each value is a `leasepb.Lease`. etcd panics on a malformed value
//!   (`initAndRecover` in `lease/lessor.go`, and `schema/lease.go`).
//! - In `alarm`, each key is an `etcdserverpb.AlarmMember` (`restore` in `api/v3alarm/alarms.go`).
//! - In `authUsers`, each value is an `authpb.User`, and each role that it names is an `authpb.Role`. etcd panics on a
//!   malformed user or role, even while auth is disabled (`refreshRangePermCache` in `auth/range_perm_cache.go`).
//! - In `members` and `members_removed`, each key is a hexadecimal number, and each value in `members` is JSON. etcd
//!   panics if they are malformed, and so does `etcdutl snapshot restore` (`TrimMembershipFromBackend` in
//!   `schema/membership.go`).
//! - `clusterVersion` is a version, and etcd panics if it is malformed. `downgrade` and `confState` are JSON.
//! - `authRevision`, `consistent_index` and `term` each have at least 8 bytes.

use serde::Deserialize;

use crate::protobuf;
use crate::protobuf::{FieldReader, MalformedMessage, MessageBuilder};

/// The buckets that exist in every database of etcd 3.4 to 3.7.
pub const ETCD_BUCKETS: [&str; 10] =
    ["alarm", "auth", "authRoles", "authUsers", "cluster", "key", "lease", "members", "members_removed", "meta"];

/// The maximum TTL of a lease in seconds (`MaxLeaseTTL` in etcd's `lease/lessor.go`).
pub const MAX_LEASE_TTL: i64 = 9_000_000_000;

/// A result whose error describes what is malformed.
type Checked<T = ()> = Result<T, &'static str>;

/// Validates a pair from the bucket `lease`. The value is `leasepb.Lease{1: ID, 2: TTL, 3: RemainingTTL}`, and the key
/// is the big-endian ID.
pub fn lease(key: &[u8], value: &[u8]) -> Checked {
    let read = || {
        let mut id = 0;
        let mut ttl = 0;
        let mut remaining = 0;
        for field in FieldReader::of(value) {
            let (number, value) = field?;
            match number {
                1 => id = value.number()?,
                2 => ttl = value.number()?.cast_signed(),
                3 => remaining = value.number()?.cast_signed(),
                _ => {}
            }
        }
        Ok((id, ttl, remaining))
    };

    let (id, ttl, remaining) = read().map_err(|MalformedMessage| "a lease is malformed")?;
    if key != id.to_be_bytes() {
        return Err("a lease's ID does not match its key");
    }
    if !(1..=MAX_LEASE_TTL).contains(&ttl) || remaining < 0 {
        return Err("a lease has an invalid TTL");
    }
    Ok(())
}

/// Encodes a lease, and returns its key and its value for the bucket `lease`. The remaining TTL is zero, so it is
/// omitted, as in etcd's generated code.
#[must_use]
pub fn lease_pair(id: i64, ttl: i64) -> ([u8; 8], Vec<u8>) {
    let value = MessageBuilder::default().number(1, id.cast_unsigned()).number(2, ttl.cast_unsigned());
    (id.to_be_bytes(), value.encoded())
}

/// Returns the granted TTL in seconds from a value in the bucket `lease`.
#[must_use]
pub fn lease_ttl(value: &[u8]) -> Option<i64> {
    protobuf::number(value, 2).ok()?.map(u64::cast_signed)
}

/// Parses a key from the bucket `alarm`, which is `etcdserverpb.AlarmMember{1: memberID, 2: alarm}`. Returns the alarm
/// type, which is 1 for `NOSPACE` and 2 for `CORRUPT`.
pub fn alarm(key: &[u8]) -> Checked<u64> {
    let read = || {
        let mut kind = 0;
        for field in FieldReader::of(key) {
            match field? {
                (1, member) => drop(member.number()?),
                (2, alarm) => kind = alarm.number()?,
                _ => {}
            }
        }
        Ok(kind)
    };
    read().map_err(|MalformedMessage| "an alarm is malformed")
}

/// Validates a pair from the bucket `authUsers`. The value is `authpb.User{1: name, 2: password, 3: roles, 4:
/// options{1: no_password}}`, and the key is the name.
///
/// Set `is_utf8` for etcd 3.7 and later. Role names must then be UTF-8, because google.golang.org/protobuf requires
/// that for strings.
pub fn user(key: &[u8], value: &[u8], is_utf8: bool) -> Checked {
    let read = || {
        let mut name = &[][..];
        for field in FieldReader::of(value) {
            match field? {
                (1, value) => name = value.bytes()?,
                (2, value) => drop(value.bytes()?),
                (3, value) => {
                    let role = value.bytes()?;
                    if is_utf8 && std::str::from_utf8(role).is_err() {
                        return Err(MalformedMessage);
                    }
                }
                (4, value) => {
                    for option in FieldReader::of(value.bytes()?) {
                        if let (1, value) = option? {
                            value.number()?;
                        }
                    }
                }
                _ => {}
            }
        }
        Ok(name)
    };

    match read() {
        Err(MalformedMessage) => Err("a user is malformed"),
        Ok(name) if name != key => Err("a user's name does not match its key"),
        Ok(_) => Ok(()),
    }
}

/// Validates a pair from the bucket `authRoles`. The value is `authpb.Role{1: name, 2: keyPermission{1: permType, 2:
/// key, 3: range_end}}`, and the key is the name.
pub fn role(key: &[u8], value: &[u8]) -> Checked {
    let read = || {
        let mut name = &[][..];
        for field in FieldReader::of(value) {
            match field? {
                (1, value) => name = value.bytes()?,
                (2, value) => {
                    for part in FieldReader::of(value.bytes()?) {
                        match part? {
                            (1, kind) => drop(kind.number()?),
                            (2 | 3, key) => drop(key.bytes()?),
                            _ => {}
                        }
                    }
                }
                _ => {}
            }
        }
        Ok(name)
    };

    match read() {
        Err(MalformedMessage) => Err("a role is malformed"),
        Ok(name) if name != key => Err("a role's name does not match its key"),
        Ok(_) => Ok(()),
    }
}

/// Validates a pair from the bucket `auth`. For the key `authEnabled`, returns whether auth is enabled.
pub fn auth(key: &[u8], value: &[u8]) -> Checked<Option<bool>> {
    match (key, value) {
        (b"authEnabled", [0]) => Ok(Some(false)),
        (b"authEnabled", [1]) => Ok(Some(true)),
        (b"authEnabled", _) => Err("authEnabled is malformed"),
        (b"authRevision", _) => number(value).map(|_| None).map_err(|_| "authRevision has the wrong length"),
        _ => Ok(None),
    }
}

/// Parses an 8-byte big-endian number, as stored in the buckets `meta` and `auth`.
pub fn number(value: &[u8]) -> Checked<u64> {
    value.try_into().map(u64::from_be_bytes).map_err(|_| "a number has the wrong length")
}

/// A member as it is stored in the bucket `members`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct StoredMember {
    #[serde(default)]
    pub id: u64,
    /// The member's name, which is empty if the member has never started.
    #[serde(default)]
    pub name: String,
    #[serde(default, rename = "peerURLs", deserialize_with = "null_is_empty")]
    pub peer_urls: Vec<String>,
    #[serde(default, rename = "clientURLs", deserialize_with = "null_is_empty")]
    pub client_urls: Vec<String>,
    #[serde(default, rename = "isLearner")]
    pub is_learner: bool,
}

/// Deserializes `null` as an empty list, because Go writes a nil slice as `null`.
fn null_is_empty<'de, D: serde::Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

/// Parses a key from the bucket `members` or `members_removed`, which is a member ID in lower-case hexadecimal without
/// leading zeros.
pub fn member_id(key: &[u8]) -> Checked<u64> {
    let id = std::str::from_utf8(key).ok().and_then(|text| u64::from_str_radix(text, 16).ok());
    id.filter(|id| format!("{id:x}").as_bytes() == key).ok_or("a member ID is malformed")
}

/// Parses and validates a pair from the bucket `members`.
pub fn member(key: &[u8], value: &[u8]) -> Checked<StoredMember> {
    let member: StoredMember = serde_json::from_slice(value).map_err(|_| "a member is malformed")?;
    if member_id(key)? == member.id { Ok(member) } else { Err("a member's ID does not match its key") }
}

/// Validates the value of `confState` in the bucket `meta`, which is a `raftpb.ConfState` as JSON.
pub fn conf_state(value: &[u8]) -> Checked {
    #[derive(Deserialize)]
    #[allow(dead_code, reason = "parsed only as a check")]
    struct ConfState {
        voters: Option<Vec<u64>>,
        learners: Option<Vec<u64>>,
        voters_outgoing: Option<Vec<u64>>,
        learners_next: Option<Vec<u64>>,
        auto_leave: Option<bool>,
    }
    serde_json::from_slice::<ConfState>(value).map(|_| ()).map_err(|_| "confState is malformed")
}

/// Parses a cluster, storage or downgrade version such as `3.6.0`, and returns the minor version.
///
/// The patch version must be 0 (`version.Cluster` in etcd). With any other patch version, etcd concludes that it is too
/// old for the data and panics (`MustDetectDowngrade` in `version/downgrade.go`).
///
/// # Errors
/// Fails if the version is malformed, or is newer than 3.7 and so has an unknown format.
pub fn version(value: &[u8]) -> Checked<u32> {
    let text = std::str::from_utf8(value).map_err(|_| "a version is malformed")?;
    let mut parts = text.split('.').map(|part| part.parse::<u32>().ok().filter(|number| number.to_string() == part));
    match (parts.next(), parts.next(), parts.next(), parts.next()) {
        (Some(Some(3)), Some(Some(minor)), Some(Some(0)), None) if minor <= 7 => Ok(minor),
        (Some(Some(_)), Some(Some(_)), Some(Some(_)), None) => {
            Err("the version is not one that etcd 3.7 or earlier writes")
        }
        _ => Err("a version is malformed"),
    }
}

/// Validates the value of `downgrade` in the bucket `cluster`.
pub fn downgrade(value: &[u8]) -> Checked {
    #[derive(Deserialize)]
    struct Downgrade {
        #[serde(default, rename = "target-version")]
        target: String,
        #[serde(default)]
        enabled: bool,
    }
    let read: Downgrade = serde_json::from_slice(value).map_err(|_| "the downgrade state is malformed")?;
    if read.enabled { version(read.target.as_bytes()).map(|_| ()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts from real values, and changes one byte at a time. Each change would make etcd exit or silently alter the
    /// meaning.
    #[test]
    fn what_etcd_cannot_read_is_refused() {
        let id = [0x69, 0x5a, 0x3b, 0, 0, 0, 0, 7];
        let good = [0x08, 0x87, 0x80, 0x80, 0x80, 0x80, 0xe0, 0x8e, 0xad, 0x69, 0x10, 0x90, 0x1c];
        lease(&id, &good).unwrap();
        let changed = |bytes: &[u8], at: usize, to: u8| {
            let mut bytes = bytes.to_vec();
            bytes[at] = to;
            bytes
        };
        for (key, value) in [
            (&id[..], changed(&good, 0, 0x09)),
            (&id, changed(&good, 10, 0x12)),
            (&id, changed(&good, 1, 0x86)),
            (&id, changed(&good, 12, 0x80)),
            (&id, good[..9].to_vec()),
            (&id, Vec::new()),
            (&id[..7], good.to_vec()),
            (b"", good.to_vec()),
        ] {
            assert!(lease(key, &value).is_err(), "{value:x?}");
        }
        let who = [&[0x0a, 4][..], b"root", &[0x12, 2], b"pw", &[0x1a, 4], b"role", &[0x22, 2, 0x08, 1]].concat();
        user(b"root", &who, true).unwrap();
        for (key, value) in [
            (&b"root"[..], changed(&who, 0, 0x08)),
            (b"root", changed(&who, 1, 40)),
            (b"root", changed(&who, 6, 0x10)),
            (b"root", changed(&who, 10, 0x18)),
            (b"root", changed(&who, 12, 0xff)),
            (b"root", changed(&who, 16, 0x20)),
            (b"root", changed(&who, 18, 0x0a)),
            (b"root", changed(&who, 18, 0x00)),
            (b"rood", who.clone()),
        ] {
            assert!(user(key, &value, true).is_err(), "{value:x?}");
        }
        assert!(user(b"root", &changed(&who, 12, 0xff), false).is_ok(), "3.4 to 3.6 take it");
        let of_keys = [&[0x0a, 1, b'r', 0x12, 8, 0x08, 2, 0x12, 1, b'a', 0x1a, 1, b'b'][..]].concat();
        role(b"r", &of_keys).unwrap();
        for (at, to) in [(0, 0x08), (1, 9), (2, b's'), (3, 0x10), (4, 9), (5, 0x0a), (7, 0x10), (10, 0x18)] {
            assert!(role(b"r", &changed(&of_keys, at, to)).is_err(), "{at}");
        }
        assert_eq!(alarm(&[0x08, 7, 0x10, 1]), Ok(1));
        for (at, to) in [(0, 0x0a), (0, 0), (1, 0x87), (2, 0x12), (3, 0x80)] {
            assert!(alarm(&changed(&[0x08, 7, 0x10, 1], at, to)).is_err(), "{at}");
        }
    }

    #[test]
    fn marks_and_members_are_as_etcd_writes_them() {
        assert_eq!(auth(b"authEnabled", &[1]), Ok(Some(true)));
        assert!(auth(b"authEnabled", &[3]).is_err(), "etcd reads it as off");
        assert!(auth(b"authEnabled", &[]).is_err());
        assert_eq!(auth(b"authRevision", &[0; 8]), Ok(None));
        assert!(auth(b"authRevision", &[0; 7]).is_err());
        assert_eq!(member_id(b"8e9e05c52164694d"), Ok(0x8e9e_05c5_2164_694d));
        for wrong in [&b""[..], b"0e", b"8E", b"+8", b"x", b"8e9e05c52164694d0", &[0xff]] {
            assert!(member_id(wrong).is_err(), "{wrong:?}");
        }
        let json = br#"{"id":18,"peerURLs":null,"name":"n","clientURLs":["http://h:1"]}"#;
        assert_eq!(member(b"12", json).unwrap().name, "n");
        assert!(member(b"13", json).is_err());
        assert!(member(b"12", br#"{"id":18,"peerURLs":"x"}"#).is_err());
        conf_state(br#"{"voters":[1,18446744073709551615],"auto_leave":false}"#).unwrap();
        assert!(conf_state(br#"{"voters":[-1]}"#).is_err());
        assert!(conf_state(b"").is_err());
        assert_eq!(version(b"3.5.0"), Ok(5));
        for wrong in ["3.5", "3.5.0.0", "3.05.0", "3.8.0", "4.0.0", "3.5.x", "3.5.1", "", "3.5.-1", "3.5.0 "] {
            assert!(version(wrong.as_bytes()).is_err(), "{wrong}");
        }
        downgrade(br#"{"target-version":"","enabled":false}"#).unwrap();
        downgrade(br#"{"target-version":"3.5.0","enabled":true}"#).unwrap();
        assert!(downgrade(br#"{"target-version":"x","enabled":true}"#).is_err());
        assert!(downgrade(b"{").is_err());
    }
}
