//! Reads the newest records of the bucket `key`, without reading the pages of the older records.

use std::ops::ControlFlow;

use crate::database::BoltDatabase;
use crate::keyspace;
use crate::page::{DatabaseCorruption, ReadAt, ReadError};
use crate::walk::{BucketVisitor, CONTINUE, WalkFlow};

/// The keys and values of the records after some revision, in order. Every revision in it is complete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecentRecords(pub Vec<(Vec<u8>, Vec<u8>)>);

struct RecordCollector {
    from: [u8; 17],
    records: RecentRecords,
    /// The number of bytes that may still be added, or `None` once the limit is exceeded.
    room: Option<usize>,
}

impl BucketVisitor for RecordCollector {
    fn pair(&mut self, key: &[u8], value: &[u8], _offset: u64) -> Result<WalkFlow, DatabaseCorruption> {
        if key >= self.from.as_slice() {
            self.room = self.room.and_then(|room| room.checked_sub(key.len() + value.len()));
            self.records.0.push((key.to_vec(), value.to_vec()));
        }
        Ok(if self.room.is_some() { CONTINUE } else { ControlFlow::Break(()) })
    }
}

/// Finds the revision up to which a compaction has begun.
struct CompactionMark(i64);

impl BucketVisitor for CompactionMark {
    fn pair(&mut self, key: &[u8], value: &[u8], offset: u64) -> Result<WalkFlow, DatabaseCorruption> {
        if key == b"scheduledCompactRev" {
            self.0 = keyspace::compaction(value).map_err(|what| DatabaseCorruption::new(offset, what))?;
        }
        Ok(CONTINUE)
    }
}

/// Returns the revision up to which a compaction has begun, or 0 if there has been none.
pub(crate) fn compaction_mark<I: ReadAt + ?Sized>(database: &BoltDatabase<'_, I>) -> Result<i64, ReadError> {
    let mut mark = CompactionMark(0);
    database.walk_bucket(b"meta", &mut mark)?;
    Ok(mark.0)
}

impl RecentRecords {
    /// Reads the records after `revision`. The result is empty if a compaction may have removed some of them, or if
    /// they have more than `max_bytes`.
    pub fn read<I: ReadAt + ?Sized>(image: &I, revision: i64, max_bytes: usize) -> Result<Self, ReadError> {
        let database = BoltDatabase::open_newest(image)?;
        if compaction_mark(&database)? > revision {
            return Ok(Self::default());
        }
        let from = keyspace::revision_key(revision + 1);
        let mut collector = RecordCollector { from, records: Self::default(), room: Some(max_bytes) };
        database.walk_bucket_from(b"key", &from, &mut collector)?;
        Ok(collector.room.map_or_default(|_| collector.records))
    }
}
