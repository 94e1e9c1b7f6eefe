//! Archives the writes that etcd has accepted between the end of the watch and its exit, by reading its database.
//!
//! An open watch would delay etcd's shutdown, so recording ends first. Without this step, those writes would only reach
//! the bucket at the next start, which a server that is being retired never has.

use std::sync::Arc;

use quorate_base::datadir::DataDir;
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_snapshot::archive::segment::SegmentBuilder;
use quorate_snapshot::archive::tail;
use quorate_sql::datastore;

use crate::snapshots::archive::writer::{SegmentWriter, reserved_bytes};
use crate::snapshots::service::SnapshotService;

/// The state of a recorder that has stored everything that it has received.
pub(super) struct EndedRecording {
    /// The next segment, which is empty.
    pub segment: SegmentBuilder,
    pub writer: SegmentWriter,
}

/// Adds the revisions that follow `segment` in the database of the stopped etcd, up to the first gap. This blocks.
fn read_tail(data: &DataDir, mut segment: SegmentBuilder) -> Result<SegmentBuilder, AppError> {
    let records = datastore::records_after(data, segment.name().last, tail::MAX_TAIL_BYTES)?;
    tail::extend(&mut segment, &records, i64::MAX);
    Ok(segment)
}

/// Checks whether the data ends with this server. An external etcd and a shared database keep accepting writes.
fn owns_data(service: &SnapshotService) -> bool {
    service.context.external.is_none() && !service.context.binary.datastore.is_shared()
}

/// Returns the last revision that this server has had. `polled` is from the last health check. etcd must have exited.
pub(super) async fn last_revision(service: &SnapshotService, polled: Option<i64>) -> Option<i64> {
    let data = service.context.data.clone();
    let is_own = owns_data(service);
    let stored = blocking(move || is_own.then(|| datastore::last_revision(&data)).flatten()).await.ok().flatten();
    let recorded = service.archive.state.borrow().position.as_ref().map(|position| position.revision);
    stored.max(polled).max(recorded)
}

/// Stores the tail as a segment. etcd must have exited.
pub(super) async fn store(service: &Arc<SnapshotService>, ended: EndedRecording) -> Result<(), AppError> {
    let EndedRecording { segment, writer } = ended;
    let end = ArchivePoint { timeline: segment.name().timeline.clone(), revision: segment.name().last };
    if !owns_data(service) || service.archive.state.borrow().position.as_ref() != Some(&end) {
        return Ok(());
    }
    let data = service.context.data.clone();
    let segment = blocking(move || read_tail(&data, segment)).await??;
    if segment.size() > 0 {
        let stored = writer.write(segment, reserved_bytes(service)).await?;
        service.archive.add_segment(stored, |_| {});
    }
    Ok(())
}
