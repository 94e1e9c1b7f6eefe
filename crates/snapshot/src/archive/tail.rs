//! Archives the last revisions of a timeline from a database that no etcd is using. The watch misses them if etcd
//! crashes, or accepts writes while it stops.

use quorate_base::clock;
use quorate_base::durable::PathContext as _;
use quorate_base::error::AppError;
use quorate_boltdb::keyspace;
use quorate_boltdb::recent::RecentRecords;
use quorate_plan::archive::resolve::ArchivePoint;

use crate::archive::protect::{ProtectedSegment, RevisionEvidence};
use crate::archive::segment::{RevisionTime, SegmentBuilder};
use crate::archive::store::LocalArchive;
use crate::protection::keyring::BackupKeys;
use crate::protection::new_backup::BackupProtection;

/// A longer tail is not archived. etcd cannot accept this much in the seconds that a segment stays open.
pub const MAX_TAIL_BYTES: usize = 256 << 20;

/// Adds the revisions in `records` that follow `segment`, up to the revision `last` or the first gap.
pub fn extend(segment: &mut SegmentBuilder, RecentRecords(records): &RecentRecords, last: i64) {
    let changes: Result<Vec<_>, _> = records.iter().map(|(key, value)| keyspace::change(key, value)).collect();
    let time = RevisionTime { ms: clock::unix_millis(clock::now()), is_late: true };
    for revision in
        changes.unwrap_or_default().chunk_by(|one, next| one.record.revision.main == next.record.revision.main)
    {
        let next = segment.name().last + 1;
        if next > last
            || revision.iter().any(|change| change.record.revision.main != next || change.record.is_revision_bump())
        {
            break;
        }
        segment.push(time, revision.iter().copied());
    }
}

/// Extends the local archive of a timeline that has ended at `end`. `read` returns the records after a revision. It
/// does nothing if the timeline has no archive here, or if the database has a different history. This blocks.
pub fn complete_timeline(
    local: &LocalArchive,
    writer: &str,
    end: &ArchivePoint,
    read: impl Fn(i64) -> Result<RecentRecords, AppError>,
) -> Result<(), AppError> {
    local.remove_provisional(&end.timeline.cluster_id)?;

    let index = local.list()?.index;
    let keys = BackupKeys::load();
    let newest = index.segments_of(&end.timeline).max_by_key(|segment| segment.name.last).map(|segment| &segment.name);
    let Some(newest) = newest.filter(|name| name.last < end.revision) else { return Ok(()) };

    let begin = |after, previous| SegmentBuilder::new(end.timeline.clone(), writer.to_owned(), after + 1, previous);
    let mut overlap = begin(newest.last - 1, None);
    extend(&mut overlap, &read(newest.last - 1)?, newest.last);
    let archived = keys.evidence(newest, &local.read(newest).unwrap_or_default(), newest.last);
    let stored = overlap.last_digest();
    let both = archived.zip(stored.clone().map(RevisionEvidence::Digest));
    if both.is_some_and(|(archived, stored)| keys.differs(&archived, &stored) == Some(true)) {
        return Ok(());
    }

    let mut segment = begin(newest.last, stored);
    extend(&mut segment, &read(newest.last)?, end.revision);
    if segment.size() > 0 {
        let protection = BackupProtection::decide(&keys)?;
        let encoded = segment.encode([].into()).and_then(|bytes| ProtectedSegment::new(&segment, bytes, &protection));
        local.write(&encoded.on("write a segment in", &local.root())?)?;
    }

    Ok(())
}
