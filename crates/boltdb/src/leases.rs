//! Finds the keys that are attached to leases, and generates the deletions that revoking those leases would cause.
//!
//! The bucket `lease` lists the leases, and the newest record of a key names the lease that the key is attached to
//! (`restoreChunk` in etcd's `server/storage/mvcc/kvstore.go`). If that lease does not exist, etcd treats the key as
//! unattached and keeps it forever (`Attach` in `lease/lessor.go`).
//!
//! When a lease ends, etcd deletes its keys in one transaction and in key order, so that all members write the same
//! records (`lessor.Revoke`).
//!
//! Memory use grows with the number of attached keys. etcd keeps the same map in memory (`lessor.itemMap`).

use std::collections::HashMap;

use crate::database::BoltDatabase;
use crate::keyspace::Revision;
use crate::page::{DatabaseCorruption, ReadAt, ReadError};
use crate::walk::{BucketVisitor, CONTINUE, WalkFlow};
use crate::{keyspace, schema};

/// The leases in a database, and the keys that are attached to them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseTable {
    /// The number of leases, including those without keys.
    pub count: u64,
    /// The lease ID and the name of each attached key, sorted by lease and then by name.
    attached: Vec<(u64, Vec<u8>)>,
}

impl LeaseTable {
    /// Reads the leases and their keys. `flow` is called regularly, and cancels the read by returning
    /// `ControlFlow::Break`.
    ///
    /// # Errors
    /// Fails if the database is damaged or cannot be read, or if `flow` cancels the read.
    pub fn read<I: ReadAt + ?Sized>(
        database: &BoltDatabase<'_, I>,
        flow: &dyn Fn() -> WalkFlow,
    ) -> Result<Self, ReadError> {
        let mut leases = LeaseIdCollector(Vec::new());
        database.walk_bucket(b"lease", &mut leases)?;
        let LeaseIdCollector(leases) = leases;
        if leases.is_empty() {
            return Ok(Self::default());
        }
        let mut found = AttachedKeyCollector { leases: &leases, keys: HashMap::new(), flow, is_cancelled: false };
        database.walk_bucket(b"key", &mut found)?;
        if found.is_cancelled {
            return Err(ReadError::Cancelled);
        }
        let mut attached: Vec<(u64, Vec<u8>)> = found.keys.into_iter().map(|(key, lease)| (lease, key)).collect();
        attached.sort_unstable();
        Ok(Self { count: leases.len() as u64, attached })
    }

    /// Returns the number of keys that are attached to a lease.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.attached.len() as u64
    }

    /// Returns the number of revisions that [`Self::deletions`] uses, which is one for each lease that has keys.
    #[must_use]
    pub fn revisions(&self) -> u64 {
        self.attached.chunk_by(|(one, _), (other, _)| one == other).count() as u64
    }

    /// Returns the tombstones that etcd would write after revision `last` if the leases were revoked one after another.
    /// Each item is a key and a value for the bucket `key`.
    pub fn deletions(self, last: i64) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        let mut at = Revision { main: last, sub: 0 };
        let mut ended = None;
        self.attached.into_iter().map(move |(lease, key)| {
            at = if ended == Some(lease) {
                Revision { sub: at.sub + 1, ..at }
            } else {
                Revision { main: at.main + 1, sub: 0 }
            };
            ended = Some(lease);
            keyspace::deletion(at, &key)
        })
    }
}

/// A visitor that collects the IDs of all leases, in ascending order.
struct LeaseIdCollector(Vec<u64>);

impl BucketVisitor for LeaseIdCollector {
    fn pair(&mut self, key: &[u8], value: &[u8], offset: u64) -> Result<WalkFlow, DatabaseCorruption> {
        let id = schema::lease(key, value).and_then(|()| schema::number(key));
        self.0.push(id.map_err(|what| DatabaseCorruption::new(offset, what))?);
        Ok(CONTINUE)
    }
}

/// A visitor that collects the keys whose newest record so far is attached to one of `leases`.
struct AttachedKeyCollector<'a> {
    leases: &'a [u64],
    keys: HashMap<Vec<u8>, u64>,
    flow: &'a dyn Fn() -> WalkFlow,
    is_cancelled: bool,
}

impl BucketVisitor for AttachedKeyCollector<'_> {
    fn pair(&mut self, key: &[u8], value: &[u8], offset: u64) -> Result<WalkFlow, DatabaseCorruption> {
        if self.is_cancelled {
            return Ok(WalkFlow::Break(()));
        }
        let change = keyspace::change(key, value).map_err(|what| DatabaseCorruption::new(offset, what))?;
        let lease = change.lease.cast_unsigned();
        if change.lease != 0 && self.leases.binary_search(&lease).is_ok() {
            match self.keys.get_mut(change.record.key) {
                Some(known) => *known = lease,
                None => drop(self.keys.insert(change.record.key.to_vec(), lease)),
            }
        } else if !self.keys.is_empty() {
            self.keys.remove(change.record.key);
        }
        Ok(CONTINUE)
    }

    fn pages(&mut self, _: u64) {
        self.is_cancelled = (self.flow)().is_break();
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Write as _;
    use std::path::Path;

    use super::*;
    use crate::edit::BoltEditor;
    use crate::keyspace::revision_key;
    use crate::protobuf::MessageBuilder;

    const LAST: i64 = 100;

    /// Builds a database with these leases and with one change per revision, starting at revision 2. A change is a key
    /// and its lease, or `None` for a deletion.
    fn database(leases: &[u64], changes: &[(&str, Option<u64>)]) -> File {
        let seed = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus/bolt/etcd-3.5");
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&std::fs::read(seed).unwrap()).unwrap();
        let mut editor = BoltEditor::open(&file).unwrap();
        let bucket = editor.bucket(b"lease").unwrap();
        bucket.clear();
        for id in leases {
            bucket.insert(id.to_be_bytes().to_vec(), MessageBuilder::default().number(1, *id).number(2, 60).encoded());
        }
        let records = editor.bucket(b"key").unwrap();
        records.clear();
        for (main, (key, lease)) in (2i64..).zip(changes) {
            let (bolt_key, value) = match lease {
                None => keyspace::deletion(Revision { main, sub: 0 }, key.as_bytes()),
                Some(lease) => {
                    let message = MessageBuilder::default().bytes(1, key.as_bytes()).number(2, 2);
                    let message = message.number(3, main.cast_unsigned()).number(4, 1).bytes(5, b"v").number(6, *lease);
                    (revision_key(main).to_vec(), message.encoded())
                }
            };
            records.insert(bolt_key, value);
        }
        editor.write(Path::new("x")).unwrap();
        file
    }

    fn read(file: &File) -> LeaseTable {
        LeaseTable::read(&BoltDatabase::open_newest(file).unwrap(), &|| CONTINUE).unwrap()
    }

    /// Returns the main revision relative to `LAST`, the sub-revision and the key of each deletion.
    fn ends(leases: LeaseTable) -> Vec<(i64, i64, String)> {
        let end = |(bolt_key, value): (Vec<u8>, Vec<u8>)| {
            let record = keyspace::record(&bolt_key, &value).unwrap();
            assert!(record.is_tombstone);
            (record.revision.main - LAST, record.revision.sub, String::from_utf8(record.key.to_vec()).unwrap())
        };
        leases.deletions(LAST).map(end).collect()
    }

    #[test]
    fn the_newest_record_of_a_key_says_what_ends_with_a_lease() {
        type Case<'a> = (&'a str, &'a [u64], &'a [(&'a str, Option<u64>)], &'a [(i64, i64, &'a str)]);
        let cases: [Case<'_>; 8] = [
            ("no lease", &[], &[("a", Some(0))], &[]),
            ("a lease without a key", &[7], &[("a", Some(0))], &[]),
            ("a lock, and a key without a lease", &[7], &[("a", Some(0)), ("lock", Some(7))], &[(1, 0, "lock")]),
            ("detached by a later write", &[7], &[("a", Some(7)), ("a", Some(0))], &[]),
            ("deleted", &[7], &[("a", Some(7)), ("a", None)], &[]),
            ("deleted and made again", &[7], &[("a", Some(0)), ("a", None), ("a", Some(7))], &[(1, 0, "a")]),
            ("attached to one that is gone: etcd keeps it", &[7], &[("a", Some(8))], &[]),
            (
                "by lease and name, as large IDs are, too",
                &[7, 9, u64::MAX],
                &[("d", Some(u64::MAX)), ("c", Some(9)), ("b", Some(7)), ("a", Some(9)), ("b", Some(9))],
                &[(1, 0, "a"), (1, 1, "b"), (1, 2, "c"), (2, 0, "d")],
            ),
        ];
        for (what, leases, changes, expected) in cases {
            let found = read(&database(leases, changes));
            assert_eq!((found.count, found.keys()), (leases.len() as u64, expected.len() as u64), "{what}");
            assert_eq!(found.revisions(), expected.last().map_or(0, |(main, ..)| main.unsigned_abs()), "{what}");
            let expected: Vec<_> = expected.iter().map(|(main, sub, key)| (*main, *sub, (*key).to_owned())).collect();
            assert_eq!(ends(found), expected, "{what}");
        }
    }

    #[test]
    fn it_is_cancelled() {
        let file = database(&[7], &[("a", Some(7))]);
        let found = LeaseTable::read(&BoltDatabase::open_newest(&file).unwrap(), &|| WalkFlow::Break(()));
        assert!(matches!(found, Err(ReadError::Cancelled)), "{found:?}");
    }
}
