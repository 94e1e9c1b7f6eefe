//! Calculates a checksum of what clients can read from a database, so that two servers can tell that they have the same
//! data. Unlike etcd's hashes, it does not depend on the history, on a bump of the revision or on the members.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};

use quorate_base::checksum::crc32c_append;
use quorate_boltdb::database::BoltDatabase;
use quorate_boltdb::keyspace;
use quorate_boltdb::page::{DatabaseCorruption, ReadAt, ReadError};
use quorate_boltdb::walk::{BucketVisitor, CONTINUE, WalkFlow};

/// The buckets with the users and roles.
const AUTH_BUCKETS: [&[u8]; 3] = [b"auth", b"authRoles", b"authUsers"];

/// The checksum of the newest record of each key that exists, by a hash of the key.
#[derive(Default)]
struct LiveKeys {
    hasher: RandomState,
    checksums: HashMap<u64, u32>,
}

impl BucketVisitor for LiveKeys {
    fn pair(&mut self, key: &[u8], value: &[u8], offset: u64) -> Result<WalkFlow, DatabaseCorruption> {
        // The record that bumps the revision has no key.
        if value.is_empty() {
            return Ok(CONTINUE);
        }

        let record = keyspace::record(key, value).map_err(|what| DatabaseCorruption::new(offset, what))?;
        let id = self.hasher.hash_one(record.key);
        if record.is_tombstone {
            self.checksums.remove(&id);
        } else {
            self.checksums.insert(id, crc32c_append(0, value));
        }
        Ok(CONTINUE)
    }
}

struct PairChecksum {
    checksum: u32,
    has_values: bool,
}

impl BucketVisitor for PairChecksum {
    fn pair(&mut self, key: &[u8], value: &[u8], _: u64) -> Result<WalkFlow, DatabaseCorruption> {
        self.checksum = crc32c_append(self.checksum, key);
        if self.has_values {
            self.checksum = crc32c_append(self.checksum, value);
        }
        Ok(CONTINUE)
    }
}

/// Returns the checksum of the keys, the leases, the users and the roles. It needs 16 bytes of memory for each key.
pub fn content_digest<I: ReadAt + ?Sized>(database: &BoltDatabase<'_, I>) -> Result<String, ReadError> {
    let mut keys = LiveKeys::default();
    database.walk_bucket(b"key", &mut keys)?;
    let sum: u64 = keys.checksums.values().copied().map(u64::from).sum();

    // The value of a lease has its remaining time.
    let mut rest = PairChecksum { checksum: 0, has_values: false };
    database.walk_bucket(b"lease", &mut rest)?;
    rest.has_values = true;
    for bucket in AUTH_BUCKETS {
        database.walk_bucket(bucket, &mut rest)?;
    }

    Ok(format!("{}-{sum:x}-{:08x}", keys.checksums.len(), rest.checksum))
}
