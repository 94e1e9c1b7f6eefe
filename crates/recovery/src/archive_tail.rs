//! Archives the end of a timeline whose data a reset or an undo continues. Otherwise, the last writes before a crash
//! would be in the data, but missing from its history.
//!
//! If the previous cluster had other members, a reset may keep log entries that the cluster never committed, and the
//! cluster may continue with other writes at their revisions. The entries that the member had not applied therefore go
//! into a provisional segment.
//!
//! A failure is only logged, because the archive must never prevent a recovery. Commands then report the gap.

use std::fs::File;
use std::path::Path;

use quorate_api::recovery::RecoveryReport;
use quorate_base::datadir::DataDir;
use quorate_base::durable::PathContext as _;
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_base::log_failure;
use quorate_boltdb::recent::RecentRecords;
use quorate_config::Config;
use quorate_etcd::cluster::{agreement_file, record_file};
use quorate_plan::archive::name::provisional_writer;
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
    writer: String,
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
    let stored = blocking(move || {
        // A frozen snapshot directory must not hold up the recovery.
        share::check_writes(&local.0)?;
        tail::complete_timeline(&local, &writer, &end, read)
    });
    if let Err(failure) = stored.await.unwrap_or_else(|panicked| Err(panicked.into())) {
        log_failure!(warn, failure.to_report(), "cannot archive the last writes of the previous timeline");
    }
}

/// Returns the last revision that the reset in `report` has kept, and that is known to be committed.
pub(crate) fn last_committed_revision(report: &RecoveryReport) -> Option<i64> {
    let (kept, _) = report.revision?;

    // No other member can overwrite the log of a single member.
    if report.members_before <= 1 {
        return Some(kept);
    }

    Some(report.applied_revision.unwrap_or(0).min(kept))
}

/// Archives the revisions that the reset in `journal` has kept. No etcd may be running on the new data.
pub(crate) async fn after_reset(config: &Config, data: &DataDir, journal: &RecoveryJournal, report: &RecoveryReport) {
    let origin = served::load(data).origin.filter(|origin| origin.reason == RecordReason::Reset);
    let Some(kept) = origin.and_then(|origin| origin.parent) else { return };

    // If the data is from an earlier reset and was never served, that reset has archived it.
    if journal.before.as_ref().is_none_or(|before| before.cluster_id != kept.timeline.cluster_id) {
        return;
    }

    let in_use = data.clone();
    let read = move |after| Ok(datastore::records_after(&in_use, after, MAX_TAIL_BYTES)?);
    let node = &config.node_name;

    let committed = last_committed_revision(report).unwrap_or(kept.revision);
    store(config, data, ArchivePoint { revision: committed, ..kept.clone() }, node.clone(), read.clone()).await;

    if committed < kept.revision {
        store(config, data, kept, provisional_writer(node), read).await;
    }
}

/// Archives the revisions up to `end` from `database`, which has the data that an undo brings back.
pub async fn before_undo(config: &Config, data: &DataDir, end: ArchivePoint, database: &Path) {
    let path = database.to_path_buf();
    let read = move |after| {
        let records = |file| RecentRecords::read(&file, after, MAX_TAIL_BYTES).map_err(std::io::Error::other);
        Ok(File::open(&path).and_then(records).on("read", &path)?)
    };
    store(config, data, end, config.node_name.clone(), read).await;
}
