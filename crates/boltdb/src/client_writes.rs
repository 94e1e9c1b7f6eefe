//! Identifies the entries in a write-ahead log that change data for clients.
//!
//! The data of an entry is an `InternalRaftRequest`, which is defined in etcd's `api/etcdserverpb/raft_internal.proto`
//! and is the same for etcd 3.4 to 3.7. The fields for client requests are 4 (put), 5 (delete range), 6 (transaction),
//! 8 (lease grant), 9 (lease revoke) and 1000 to 1299 (auth). The remaining fields are internal to etcd. They cover
//! compactions, alarms, versions, and the attributes that each member publishes when it starts.

use std::collections::BTreeMap;
use std::io::{self, Read};

use quorate_base::raft::LogPosition;

use crate::protobuf;
use crate::wal::{WalEntry, next_entry};

const PUT_FIELD: u64 = 4;
const DELETE_RANGE_FIELD: u64 = 5;
const TRANSACTION_FIELD: u64 = 6;
const LEASE_GRANT_FIELD: u64 = 8;
/// The fields that count as writes, apart from puts, deletions and auth changes. Lease requests do not count, because a
/// lease without keys is not data, and revoking a lease only deletes keys that matter to its own client.
const OTHER_WRITE_FIELDS: [u64; 1] = [TRANSACTION_FIELD];
/// The `compare` field of a `TxnRequest` (see `rpc.proto`). quorate's own transactions are recognized by the key in
/// their last comparison.
const COMPARE_FIELD: u64 = 1;
/// The `key` field of a `Compare`.
const COMPARED_KEY_FIELD: u64 = 3;
/// The `Method` field of a v2 `Request` (see `etcdserver.proto`). Up to version 3.5, etcd logs v2 requests without a
/// wrapper, and also uses them to publish the names and addresses of members.
const V2_METHOD_FIELD: u64 = 2;
/// The field of an `InternalRaftRequest` that wraps a v2 request.
const V2_REQUEST_FIELD: u64 = 2;
const V2_METHODS: [&[u8]; 6] = [b"PUT", b"POST", b"DELETE", b"SYNC", b"GET", b"QGET"];
const V2_PATH_FIELD: u64 = 3;
/// The prefix of clients' keys in the v2 store (`StoreKeysPrefix` in `etcdserver/server.go`).
const V2_KEY_PREFIX: &[u8] = b"/1/";
const AUTH_FIELDS: std::ops::Range<u64> = 1000..1300;
/// The `key` field of a put or a delete request.
const KEY_FIELD: u64 = 1;
/// The prefix of the keys with which a reset, restore or undo tests that etcd accepts writes, before clients are let
/// in.
pub const WRITE_PROBE_PREFIX: &[u8] = b"quorate/gate/";

/// Checks whether an entry's data is a v2 API request that etcd 3.6 rejects. The only v2 requests that it accepts
/// publish a member's attributes or the cluster version.
///
/// etcd 3.4 and 3.5 log a v2 request either directly or as field 2 of an `InternalRaftRequest`.
#[must_use]
pub fn is_v2_write(data: &[u8]) -> bool {
    let is_write = |request: &[u8]| {
        let field = |number| protobuf::bytes(request, number).ok().flatten();
        let is_own =
            |path: &[u8]| path.starts_with(b"/0/members/") && path.ends_with(b"/attributes") || path == b"/0/version";
        let method = field(V2_METHOD_FIELD).filter(|method| V2_METHODS.contains(method));
        method.is_some_and(|method| method != b"PUT" || !field(V2_PATH_FIELD).is_some_and(is_own))
    };
    is_write(data) || matches!(protobuf::bytes(data, V2_REQUEST_FIELD), Ok(Some(request)) if is_write(request))
}

/// Counts the client writes that a write-ahead log contains after a given position.
#[derive(Debug)]
pub struct ClientWriteCounter<'a> {
    known: LogPosition,
    /// The prefix of quorate's own keys. Writes to these keys are not counted.
    own_prefix: &'a [u8],
    /// Whether each entry after `known` is a client write, by index. An entry from a later term replaces all entries
    /// from its index onwards.
    found: BTreeMap<u64, bool>,
    /// The index of the first entry that was read.
    first: Option<u64>,
    has_granted_lease: bool,
}

impl<'a> ClientWriteCounter<'a> {
    /// Creates a counter for the entries after `known`. Writes to keys that start with `own_prefix` are ignored.
    #[must_use]
    pub fn new(known: LogPosition, own_prefix: &'a [u8]) -> Self {
        Self { known, own_prefix, found: BTreeMap::new(), first: None, has_granted_lease: false }
    }

    /// Reads one WAL segment. Segments must be read in order.
    ///
    /// # Errors
    /// Fails if the segment cannot be read or is damaged.
    pub fn read(&mut self, mut segment: impl Read) -> io::Result<()> {
        while let Some(WalEntry { position, data }) = next_entry(&mut segment)? {
            self.first.get_or_insert(position.index);
            self.has_granted_lease |= matches!(protobuf::bytes(&data, LEASE_GRANT_FIELD), Ok(Some(_)));
            self.found.split_off(&position.index);
            if position > self.known {
                self.found.insert(position.index, self.is_write(&data));
            }
        }
        Ok(())
    }

    /// Returns the number of client writes, or `None` if there are certainly none.
    ///
    /// `Some(0)` means that writes may exist but cannot be counted, because the log starts after the given position.
    /// This happens when a member has received the earlier entries as a snapshot, for example when it joined.
    #[must_use]
    pub fn count(&self) -> Option<u64> {
        let count = self.found.values().filter(|is_write| **is_write).count() as u64;
        let is_cut = self.first.is_some_and(|first| first > self.known.index + 1);
        (count > 0 || is_cut).then_some(count)
    }

    /// Checks whether the log is complete, and has neither a client's write nor a lease.
    #[must_use]
    pub fn is_untouched(&self) -> bool {
        self.first == Some(1) && self.count().is_none() && !self.has_granted_lease
    }

    /// Returns the number of client writes among the entries that were read, and whose index is above `index`.
    #[must_use]
    pub fn count_after(&self, index: u64) -> u64 {
        self.found.iter().filter(|(at, is_write)| **at > index && **is_write).count() as u64
    }

    /// Returns the number of entries of any kind that were read, and whose index is above `index`.
    #[must_use]
    pub fn entries_after(&self, index: u64) -> u64 {
        self.found.keys().filter(|at| **at > index).count() as u64
    }

    /// Checks whether a request is a client write: a put, a deletion, a transaction, an auth request, or an unwrapped
    /// v2 request for a client's key. A request that cannot be parsed also counts.
    ///
    /// Puts and deletions of quorate's own keys or of probe keys do not count. Neither do transactions whose last
    /// comparison is on one of quorate's own keys.
    fn is_write(&self, request: &[u8]) -> bool {
        let is_own = |body: &[u8]| {
            let key = protobuf::bytes(body, KEY_FIELD).ok().flatten();
            key.is_some_and(|key| key.starts_with(self.own_prefix) || key.starts_with(WRITE_PROBE_PREFIX))
        };

        let field = |number| protobuf::bytes(request, number);
        if matches!(field(V2_METHOD_FIELD), Ok(Some(method)) if V2_METHODS.contains(&method)) {
            return !matches!(field(V2_PATH_FIELD), Ok(Some(path)) if !path.starts_with(V2_KEY_PREFIX));
        }

        match (field(PUT_FIELD), field(DELETE_RANGE_FIELD)) {
            (Ok(Some(body)), _) | (_, Ok(Some(body))) => !is_own(body),
            (Ok(None), Ok(None)) => {
                // quorate's own transactions compare one of its own keys.
                let compare = field(TRANSACTION_FIELD)
                    .ok()
                    .flatten()
                    .and_then(|txn| protobuf::bytes(txn, COMPARE_FIELD).ok().flatten());
                let compared = compare.and_then(|compare| protobuf::bytes(compare, COMPARED_KEY_FIELD).ok().flatten());
                let is_own = compared.is_some_and(|key| key.starts_with(self.own_prefix));

                !is_own
                    && OTHER_WRITE_FIELDS
                        .into_iter()
                        .chain(AUTH_FIELDS)
                        .any(|number| !matches!(field(number), Ok(None)))
            }
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protobuf::MessageBuilder;

    /// Builds a segment. Each entry is a term, an index, the field number of the request, and a key.
    fn segment(entries: &[(u64, u64, u64, &str)]) -> Vec<u8> {
        let request = |field, key: &str| {
            let body = MessageBuilder::default().bytes(KEY_FIELD, key.as_bytes()).encoded();
            MessageBuilder::default().bytes(field, &body).encoded()
        };
        let entries = entries.iter().map(|(term, index, field, key)| (*term, *index, request(*field, key)));
        segment_of(&entries.collect::<Vec<_>>())
    }

    /// Builds a segment. Each entry is a term, an index and an encoded request.
    fn segment_of(entries: &[(u64, u64, Vec<u8>)]) -> Vec<u8> {
        let mut log = Vec::new();
        for (term, index, request) in entries {
            let entry =
                MessageBuilder::default().number(1, 0).number(2, *term).number(3, *index).bytes(4, request).encoded();
            let record = MessageBuilder::default().number(1, 2).number(2, 0).bytes(3, &entry).encoded();
            let padding = (8 - record.len() % 8) % 8;
            let mark = if padding == 0 { 0 } else { (0x80 | padding as u64) << 56 };
            log.extend((record.len() as u64 | mark).to_le_bytes());
            log.extend(record);
            log.resize(log.len() + padding, 0);
        }
        log
    }

    #[test]
    fn changes_of_clients_after_a_known_entry_are_counted() {
        let mut writes = ClientWriteCounter::new(LogPosition { term: 2, index: 11 }, b"/quorate/");
        let first = [
            (2, 10, PUT_FIELD, "a"),
            (2, 11, PUT_FIELD, "b"),
            (2, 12, PUT_FIELD, "c"),
            (2, 13, PUT_FIELD, "/quorate/servers/1"),
        ];
        let gate = [(2, 14, PUT_FIELD, "quorate/gate/1"), (2, 15, DELETE_RANGE_FIELD, "quorate/gate/1")];
        writes.read(segment(&gate).as_slice()).unwrap();
        assert_eq!(writes.count(), Some(0), "12 and 13 came in a snapshot");
        let mut after_all = ClientWriteCounter::new(LogPosition { term: 2, index: 13 }, b"/quorate/");
        after_all.read(segment(&gate).as_slice()).unwrap();
        assert_eq!(after_all.count(), None);
        writes.read(segment(&first).as_slice()).unwrap();
        assert_eq!(writes.count(), Some(1));
        // The leader of a later term overwrites the entries from index 12 onwards.
        let second =
            [(3, 12, 1301, ""), (3, 13, DELETE_RANGE_FIELD, "c"), (3, 14, 6, ""), (3, 15, 7, ""), (3, 16, 1100, "")];
        writes.read(segment(&second).as_slice()).unwrap();
        assert_eq!(writes.count(), Some(3), "a deletion, a transaction, a new user");
    }

    #[test]
    fn what_members_say_of_themselves_is_no_write_of_a_client() {
        let v2 = |path: &str| {
            MessageBuilder::default()
                .bytes(V2_METHOD_FIELD, b"PUT")
                .bytes(V2_PATH_FIELD, path.as_bytes())
                .bytes(4, b"{}")
                .encoded()
        };
        let mut writes = ClientWriteCounter::new(LogPosition::default(), b"/quorate/");
        let entries = [(1, 1, v2("/0/members/1/attributes")), (1, 2, v2("/0/version")), (1, 3, v2("/1/a"))];
        writes.read(segment_of(&entries).as_slice()).unwrap();
        assert_eq!(writes.count(), Some(1));
        // etcd 3.6 exits on a client's v2 write, and also on the SYNC requests with which etcd deletes expired keys.
        let found = entries.iter().map(|(_, _, data)| is_v2_write(data)).collect::<Vec<_>>();
        assert_eq!(found, [false, false, true]);
        let wrapped = MessageBuilder::default().number(1, 7).bytes(V2_REQUEST_FIELD, &v2("/1/a")).encoded();
        let sync = MessageBuilder::default().bytes(V2_METHOD_FIELD, b"SYNC").encoded();
        let put = MessageBuilder::default()
            .number(1, 7)
            .bytes(PUT_FIELD, &MessageBuilder::default().bytes(KEY_FIELD, b"a").encoded())
            .encoded();
        assert_eq!([wrapped, sync, put].map(|data| is_v2_write(&data)), [true, true, false]);
    }
}
