//! Checks that a database is one that etcd could have written, and summarizes its contents. Start with [`inspect`].
//!
//! The first pass visits every page. It validates each entry, computes the status hash, and finds the newest record of
//! each key. A second pass over the records up to the last compaction computes HashKV, which can be compared with a
//! running member.
//!
//! Memory use is bounded by that of a page walk (see `quorate_boltdb::walk`), plus `MemoryLimits::DEFAULT`, one bit per
//! record and one bit per page. If the keys do not fit, more passes are made.
//!
//! The two hashes are defined as follows:
//!
//! - The status hash, which `etcdutl snapshot status` prints, is the CRC-32C of each bucket's name, keys and values, in
//!   order (`etcdutl/snapshot`, in all versions of etcd).
//! - HashKV is the CRC-32C of the string `key` and of each record in the `key` bucket, except the records that a
//!   compaction at the compact revision removes (`server/storage/mvcc/hash.go`).

pub mod digest;
pub(super) mod key_tracking;
pub mod meta_bucket;
mod records;
pub mod summary;

use std::ops::ControlFlow;

use quorate_base::checksum::crc32c_append;
use quorate_boltdb::database::{BoltDatabase, LengthCheck};
use quorate_boltdb::page::{DatabaseCorruption, ReadAt, ReadError};
use quorate_boltdb::schema;
use quorate_boltdb::walk::{BucketVisitor, CONTINUE, WalkFlow};

use self::key_tracking::{KeyHasher, MemoryLimits};
use self::meta_bucket::MetaBucket;
use self::records::RecordChecker;
use crate::inspect::summary::DatabaseSummary;

/// The name of the bucket that holds etcd's key-value records.
const KEY_BUCKET: &[u8] = b"key";
/// A database with more members is reported as corrupt.
const MAX_MEMBERS: usize = 1000;
/// A database with more distinct types of alarm is reported as corrupt.
const MAX_ALARM_TYPES: usize = 16;
/// The maximum size of a stored lease, user, role or member.
const MAX_VALUE_BYTES: usize = 1 << 20;

/// A callback that receives the amount of work done and the total. It returns `ControlFlow::Break` to cancel the work.
pub type ProgressCallback<'a> = dyn FnMut(u64, u64) -> ControlFlow<()> + 'a;

/// Validates a database of `length` bytes and returns a summary of it. `progress` receives the number of pages read and
/// the total for both passes.
pub fn inspect<I: ReadAt + ?Sized>(
    image: &I,
    length: u64,
    wanted: LengthCheck,
    progress: &mut ProgressCallback<'_>,
) -> Result<DatabaseSummary, ReadError> {
    inspect_with_limits(image, length, wanted, MemoryLimits::DEFAULT, progress)
}

/// Does the work of [`inspect`] with custom memory limits.
pub(crate) fn inspect_with_limits<I: ReadAt + ?Sized>(
    image: &I,
    length: u64,
    wanted: LengthCheck,
    limits: MemoryLimits,
    progress: &mut ProgressCallback<'_>,
) -> Result<DatabaseSummary, ReadError> {
    let database = BoltDatabase::open(image, length, wanted)?;
    let buckets = database.top_level()?;
    if let Some(missing) = schema::ETCD_BUCKETS.iter().find(|bucket| !buckets.contains_key(bucket.as_bytes())) {
        return Err(DatabaseCorruption::new(0, format!("the required bucket `{missing}` is missing")).into());
    }

    let marks = MetaBucket::read(&database)?;
    let all_pages = database.meta().high_water_mark * 2;
    let keys = KeyHasher::default();
    let mut notify = |pages| progress(pages, all_pages);
    let mut first = FirstPass::new(&marks, &keys, limits, &mut notify);
    let walked = database.walk(&mut first);
    let FirstPass { found, mut records, is_cancelled, .. } = first;
    if is_cancelled {
        return Err(ReadError::Cancelled);
    }

    let pages = walked?;
    records.finish_first_pass();
    marks.check(&found, records.last_revision())?;

    let mut notify = |read| progress(pages.used_pages + read, all_pages);
    let has_kubernetes_keys = records.has_kubernetes_keys;
    let counted = records.run_extra_passes(&database, &marks, &keys, &mut notify)?;

    Ok(DatabaseSummary {
        revision: counted.revision,
        compact_revision: marks.compact_revision(),
        keys: counted.keys.saturating_sub(counted.own_keys),
        own_keys: counted.own_keys,
        hash_kv: counted.hash_kv,
        has_kubernetes_keys,
        storage_version: marks.storage_version.clone(),
        consistent_index: marks.consistent_index,
        page_size: database.meta().page_size,
        pages,
        ..found
    })
}

/// Computes only [`DatabaseSummary::status_hash`], which covers every key and value.
pub fn status_hash<I: ReadAt + ?Sized>(database: &BoltDatabase<'_, I>) -> Result<u32, ReadError> {
    struct StatusHasher(u32);
    impl BucketVisitor for StatusHasher {
        fn bucket(&mut self, name: &[u8], _: u64) -> Result<(), DatabaseCorruption> {
            self.0 = crc32c_append(self.0, name);
            Ok(())
        }

        fn pair(&mut self, key: &[u8], value: &[u8], _: u64) -> Result<WalkFlow, DatabaseCorruption> {
            self.0 = crc32c_append(crc32c_append(self.0, key), value);
            Ok(CONTINUE)
        }
    }
    let mut hasher = StatusHasher(0);
    database.walk(&mut hasher)?;
    Ok(hasher.0)
}

/// Returns the name of the alarm, such as `NOSPACE` or `CORRUPT`, for a key in the `alarm` bucket. Returns `None`
/// if the key is malformed.
pub fn alarm_name(key: &[u8]) -> Option<String> {
    Some(match schema::alarm(key).ok()? {
        1 => "NOSPACE".into(),
        2 => "CORRUPT".into(),
        other => format!("alarm {other}"),
    })
}

/// The kind of bucket that is being visited, which determines how its entries are validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BucketKind {
    Key,
    Lease,
    Alarm,
    Auth,
    Users,
    Roles,
    Cluster,
    Members,
    Removed,
    Other,
}

/// The first pass, which validates and hashes every entry in every bucket.
struct FirstPass<'p> {
    found: DatabaseSummary,
    marks: &'p MetaBucket,
    keys: &'p KeyHasher,
    records: RecordChecker,
    bucket: BucketKind,
    progress: &'p mut dyn FnMut(u64) -> ControlFlow<()>,
    is_cancelled: bool,
}

impl<'p> FirstPass<'p> {
    fn new(
        marks: &'p MetaBucket,
        keys: &'p KeyHasher,
        limits: MemoryLimits,
        progress: &'p mut dyn FnMut(u64) -> ControlFlow<()>,
    ) -> Self {
        let records = RecordChecker::new(limits);
        let found = DatabaseSummary::default();
        let bucket = BucketKind::Other;
        Self { found, marks, keys, records, bucket, progress, is_cancelled: false }
    }

    /// Validates and counts an entry in any bucket other than `key`.
    fn check_non_key_entry(&mut self, key: &[u8], value: &[u8]) -> Result<(), &'static str> {
        if self.bucket != BucketKind::Other && value.len() > MAX_VALUE_BYTES {
            return Err("an etcd metadata record is too large");
        }

        let found = &mut self.found;
        match self.bucket {
            BucketKind::Lease => {
                schema::lease(key, value)?;
                found.leases += 1;
            }
            BucketKind::Alarm => {
                let name = alarm_name(key).ok_or("an alarm is malformed")?;
                if !found.alarms.contains(&name) {
                    found.alarms.push(name);
                }
                if found.alarms.len() > MAX_ALARM_TYPES {
                    return Err("too many alarm types");
                }
            }
            BucketKind::Auth => {
                found.auth_enabled |= schema::auth(key, value)?.unwrap_or(false);
                if key == b"authRevision" {
                    found.auth_revision = schema::number(value)?;
                }
            }
            BucketKind::Users => schema::user(key, value, self.marks.requires_utf8())?,
            BucketKind::Roles => schema::role(key, value)?,
            BucketKind::Cluster if key == b"clusterVersion" => {
                schema::version(value)?;
                found.cluster_version = Some(String::from_utf8_lossy(value).into_owned());
            }
            BucketKind::Cluster if key == b"downgrade" => schema::downgrade(value)?,
            BucketKind::Members => {
                found.members.push(schema::member(key, value)?.id);
                if found.members.len() > MAX_MEMBERS {
                    return Err("too many members");
                }
            }
            BucketKind::Removed => drop(schema::member_id(key)?),
            BucketKind::Cluster | BucketKind::Key | BucketKind::Other => {}
        }

        Ok(())
    }
}

impl BucketVisitor for FirstPass<'_> {
    fn bucket(&mut self, name: &[u8], _: u64) -> Result<(), DatabaseCorruption> {
        self.found.status_hash = crc32c_append(self.found.status_hash, name);
        self.bucket = match name {
            KEY_BUCKET => BucketKind::Key,
            b"lease" => BucketKind::Lease,
            b"alarm" => BucketKind::Alarm,
            b"auth" => BucketKind::Auth,
            b"authUsers" => BucketKind::Users,
            b"authRoles" => BucketKind::Roles,
            b"cluster" => BucketKind::Cluster,
            b"members" => BucketKind::Members,
            b"members_removed" => BucketKind::Removed,
            _ => BucketKind::Other,
        };
        Ok(())
    }

    fn pair(&mut self, key: &[u8], value: &[u8], offset: u64) -> Result<WalkFlow, DatabaseCorruption> {
        if self.is_cancelled {
            return Ok(WalkFlow::Break(()));
        }
        self.found.status_hash = crc32c_append(crc32c_append(self.found.status_hash, key), value);
        self.found.total_pairs += 1;
        if self.bucket == BucketKind::Key {
            self.records.check_record([key, value], self.marks, self.keys, offset)?;
        } else {
            self.check_non_key_entry(key, value).map_err(|what| DatabaseCorruption::new(offset, what))?;
        }
        Ok(CONTINUE)
    }

    fn pages(&mut self, seen: u64) {
        self.is_cancelled |= (self.progress)(seen).is_break();
    }
}

#[cfg(test)]
mod tests;
