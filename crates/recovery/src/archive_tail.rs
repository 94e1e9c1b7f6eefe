//! Archives the end of a timeline whose data a reset or an undo continues. Otherwise, the last writes before a crash
//! would be in the data, but missing from its history.
//!
//! A failure is only logged, because the archive must never prevent a recovery. Commands then report the gap.

use std::fs::File;
use std::path::Path;

use quorate_base::datadir::DataDir;
use quorate_base::durable::PathContext as _;
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::log_failure;
use quorate_boltdb::recent::RecentRecords;
use quorate_config::Config;
use quorate_etcd::cluster::{agreement_file, record_file};
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::cluster_record::MemberIdentity;
use quorate_plan::doubt::DoubtMark;
use quorate_plan::history::record::RecordReason;
use quorate_snapshot::archive::store::LocalArchive;
use quorate_snapshot::archive::tail::{self, MAX_TAIL_BYTES};
use quorate_snapshot::catalog::served;
use quorate_sql::datastore;

/// Checks whether this server has been another member of the same cluster since `mark`.
fn has_rejoined(data: &DataDir, mark: &DoubtMark) -> bool {
    let record = record_file::load(data).ok().flatten().unwrap_or_default();
    let present = MemberIdentity { cluster_id: record.cluster_id, member_id: record.member_id };
    let last = record.lineage.iter().chain([&present]).rfind(|life| life.cluster_id == mark.cluster_id);
    last.is_some_and(|life| life.member_id != mark.member_id)
}

async fn store(
    config: &Config,
    data: &DataDir,
    end: ArchivePoint,
    read: impl Fn(i64) -> Result<RecentRecords, AppError> + Send + 'static,
) {
    if !config.snapshot.archive.is_on {
        return;
    }
    // A segment that is written now would seem to be from after the member's repair.
    let is_own = |mark: &DoubtMark| mark.cluster_id == end.timeline.cluster_id && mark.node == config.node_name;
    if agreement_file::load(data).marks.iter().any(|mark| is_own(mark) && !has_rejoined(data, mark)) {
        return;
    }

    let local = LocalArchive(config.snapshot.place(data));
    let node = config.node_name.clone();
    let stored = blocking(move || tail::complete_timeline(&local, &node, &end, read)).await;
    if let Err(failure) = stored.unwrap_or_else(|panicked| Err(panicked.into())) {
        log_failure!(warn, failure.to_report(), "cannot archive the last writes of the previous timeline");
    }
}

/// Archives the revisions that the reset which has just been committed has kept. No etcd may be running on the data.
pub(crate) async fn after_reset(config: &Config, data: &DataDir) {
    let origin = served::load(data).origin.filter(|origin| origin.reason == RecordReason::Reset);
    if let Some(end) = origin.and_then(|origin| origin.parent) {
        let in_use = data.clone();
        store(config, data, end, move |after| Ok(datastore::records_after(&in_use, after, MAX_TAIL_BYTES)?)).await;
    }
}

/// Archives the revisions up to `end` from `database`, which has the data that an undo brings back.
pub async fn before_undo(config: &Config, data: &DataDir, end: ArchivePoint, database: &Path) {
    let path = database.to_path_buf();
    let read = move |after| {
        let records = |file| RecentRecords::read(&file, after, MAX_TAIL_BYTES).map_err(std::io::Error::other);
        Ok(File::open(&path).and_then(records).on("read", &path)?)
    };
    store(config, data, end, read).await;
}
