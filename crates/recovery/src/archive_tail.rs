//! Archives the end of a timeline whose data a reset or an undo continues. Otherwise, the last writes before a crash
//! would be in the data, but missing from its history.
//!
//! A reset keeps log entries that the previous cluster may never have committed. If that cluster continues instead, it
//! puts other writes at their revisions. They are therefore only archived once the guard of the first start has let the
//! reset server pass, and never if the operator has forced a second cluster.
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
use quorate_snapshot::share;
use quorate_sql::datastore;

use crate::journal::RecoveryJournal;
use crate::unserved;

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
    let stored = blocking(move || {
        // A server's start may be waiting for this.
        share::check_writes(&local.0)?;
        tail::complete_timeline(&local, &node, &end, read)
    });
    if let Err(failure) = stored.await.unwrap_or_else(|panicked| Err(panicked.into())) {
        log_failure!(warn, failure.to_report(), "cannot archive the last writes of the previous timeline");
    }
}

/// Returns the point of the previous timeline from which a reset has built the data in use.
fn reset_point(data: &DataDir) -> Option<ArchivePoint> {
    let cluster_id = record_file::load(data).ok()??.cluster_id;
    let served = served::load(data);

    // An operation that was rolled back has replaced `origin` with its own.
    let mut origins = served.origin.into_iter().chain(served.unserved);
    let origin = origins.find(|origin| origin.cluster_id.as_ref() == Some(&cluster_id))?;
    if origin.reason == RecordReason::Reset { origin.parent } else { None }
}

/// Archives the revisions up to `end` from the data in use. No etcd may be running on that data.
async fn store_from_data_in_use(config: &Config, data: &DataDir, end: ArchivePoint) {
    let in_use = data.clone();
    store(config, data, end, move |after| Ok(datastore::records_after(&in_use, after, MAX_TAIL_BYTES)?)).await;
}

/// Archives the revisions that a reset has kept, unless that has to wait for [`before_first_start`]. The reset in
/// `journal` has just been committed. `kept_uncommitted` is true if it has kept entries that were not known to be
/// committed.
pub(crate) async fn after_reset(config: &Config, data: &DataDir, journal: &RecoveryJournal, kept_uncommitted: bool) {
    let Some(end) = reset_point(data) else { return };

    // After an earlier reset whose data was never served, it is no longer known which entries were committed.
    let previous = journal.before.as_ref().filter(|before| before.cluster_id == end.timeline.cluster_id);
    let is_settled = previous.is_some_and(|previous| previous.member_count() == 1 || !kept_uncommitted);
    if is_settled {
        store_from_data_in_use(config, data, end).await;
    }
}

/// Archives the revisions that a reset has kept, if etcd is about to run on its data for the first time.
pub async fn before_first_start(config: &Config, data: &DataDir) {
    let Some(end) = reset_point(data) else { return };

    let in_use = data.clone();
    if blocking(move || unserved::load(&in_use).is_some()).await.unwrap_or(false) {
        store_from_data_in_use(config, data, end).await;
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
