//! Stores the marks on wrong members beside the backups, and flags the snapshots that they cover. Once this server's
//! own member has been replaced, it also takes a snapshot, because its earlier snapshots no longer count.
//!
//! Every server stores every mark, so the bucket gets a mark even if the wrong member's server never comes back. An
//! open split is stored in the same way, so that no restore chooses one of its sides silently.

use std::sync::Arc;
use std::time::Duration;

use quorate_base::backoff::Backoff;
use quorate_base::error::{AppError, ReportDeduplicator};
use quorate_base::job::blocking;
use quorate_base::text::escape_control;
use quorate_base::{clock, log_failure};
use quorate_plan::data_split::DataSplit;
use quorate_plan::doubt::DoubtMark;
use quorate_plan::etcd_advisories::SecurityWarning;
use quorate_plan::history::record::TimelineRecord;
use quorate_snapshot::archive::store::BucketArchive;
use quorate_snapshot::catalog::records::{self, RecordFile};
use quorate_snapshot::store::s3::Bucket;
use quorate_snapshot::store::s3::store::S3Store;
use quorate_snapshot::{doubt, list, save};

use crate::agreement::state::AgreementState;
use crate::retry::AttemptOutcome;
use crate::snapshots::after_event::{self, SnapshotEvent};
use crate::snapshots::service::{SnapshotService, dir, refresh_history};
use crate::snapshots::split_holds;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// The time until the marks are applied once more, to the uploads that were in progress when they were made. The
/// record of an open split is checked at this interval too.
const REPEAT_INTERVAL: Duration = Duration::from_secs(300);

/// What a server stores beside the backups.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Findings {
    marks: Vec<DoubtMark>,
    split: Option<DataSplit>,
}

impl Findings {
    fn of(state: &AgreementState) -> Self {
        Self { marks: state.record.marks.clone(), split: state.record.split.clone() }
    }

    /// Signs the records that `stored` lacks. This blocks.
    fn missing_records(&self, stored: &[RecordFile]) -> Result<Vec<RecordFile>, AppError> {
        let known = records::marks_in(stored, true);
        let marks = self.marks.iter().filter(|mark| !known.contains(mark));
        let mut missing: Vec<RecordFile> =
            marks.map(|mark| RecordFile::sign(&TimelineRecord::of_mark(mark))).collect::<Result<_, _>>()?;

        if let Some(split) = &self.split {
            let file = RecordFile::sign(&TimelineRecord::of_split(split, clock::unix_millis(clock::now())))?;
            if !stored.iter().any(|other| other.is_same(&file)) {
                missing.push(file);
            }
        }
        Ok(missing)
    }
}

/// Stores the findings whenever they or the settings change, until the server stops.
pub async fn run(service: Arc<SnapshotService>) {
    tokio::join!(
        Box::pin(keep_stored(&service)),
        Box::pin(back_up_after_repair(&service)),
        Box::pin(split_holds::run(&service))
    );
}

async fn keep_stored(service: &Arc<SnapshotService>) {
    let agreement = &service.context.agreement;
    let mut state = agreement.state.subscribe();
    let mut settings = service.watch_settings();
    let mut backoff = RETRY_BACKOFF;
    let mut logged = ReportDeduplicator::default();
    let mut stored = 0;
    let mut uploaded = 0;

    loop {
        let findings = Findings::of(&state.borrow());
        let Findings { marks, split } = &findings;
        let mut pause = None;

        if marks.is_empty() && split.is_none() {
            *service.mark_warning.lock() = None;
        } else {
            let in_bucket = Box::pin(store_in_bucket(service, &findings, &mut uploaded));
            let (here, there) = tokio::join!(store_locally(service, &findings), in_bucket);
            agreement.update(|state| {
                state.attempted_marks = marks.len();
                state.attempted_split.clone_from(split);
            });

            let pending = marks.get(uploaded..).unwrap_or_default();
            *service.mark_warning.lock() =
                there.as_ref().err().and_then(|failure| unstored_warning(pending, split.is_some(), failure));

            if let Err(failure) = here.and(there) {
                let report = failure.to_report();
                if logged.is_new(&report) {
                    log_failure!(warn, report, "cannot mark the backups of a member that had wrong data; retrying");
                }
                pause = Some(backoff.next_delay());
            } else {
                logged.clear();
                backoff.reset();
                let has_new_marks = std::mem::replace(&mut stored, marks.len()) != marks.len();
                pause = (has_new_marks || split.is_some()).then_some(REPEAT_INTERVAL);
            }
        }

        tokio::select! {
            Ok(()) = async { state.wait_for(|state| Findings::of(state) != findings).await.map(drop) } => {}
            Ok(()) = settings.changed() => {}
            () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {}
        }
    }
}

/// Returns the warning about a failure to store `marks` or a split in the bucket. After a restart, the bucket probably
/// has the older marks already.
fn unstored_warning(marks: &[DoubtMark], has_split: bool, failure: &AppError) -> Option<SecurityWarning> {
    let now_ms = clock::unix_millis(clock::now());
    let newest = marks.iter().max_by_key(|mark| mark.found_ms).filter(|mark| mark.is_recent(now_ms));
    let finding = match newest {
        Some(mark) => format!("{} had wrong data", escape_control(&mark.node)),
        None if has_split => "the members have different data".to_owned(),
        None => return None,
    };

    Some(SecurityWarning {
        code: failure.code(),
        message: format!(
            "the bucket may not show yet that {finding}, so a restore from it could use those backups: {}",
            failure.to_report().message
        ),
        next: "make the bucket reachable. Until then, recover from the disk of another server".to_owned(),
    })
}

async fn store_locally(service: &Arc<SnapshotService>, findings: &Findings) -> Result<(), AppError> {
    let service = service.clone();
    let findings = findings.clone();
    let stored = blocking(move || {
        let dir = dir(&service);
        save::prepare_own_dir(&dir)?;
        for file in findings.missing_records(&records::read_local(&dir)?)? {
            file.write(&dir)?;
        }

        doubt::flag_local(&dir, &findings.marks)?;
        refresh_history(&service);
        Ok(())
    });
    stored.await?
}

/// Sets `uploaded` to the number of marks as soon as the bucket has their records.
async fn store_in_bucket(service: &SnapshotService, findings: &Findings, uploaded: &mut usize) -> Result<(), AppError> {
    let s3 = service.settings().s3;
    if !s3.is_on {
        return Ok(());
    }
    let bucket = Bucket::connect(blocking(move || s3.target()).await??, None).await?;
    let bucket = BucketArchive(S3Store::new(bucket, &service.context.data));

    let stored = records::read_bucket(&bucket.0).await?;
    let wanted = findings.clone();
    for file in blocking(move || wanted.missing_records(&stored)).await?? {
        file.upload(&bucket.0).await?;
    }
    *uploaded = findings.marks.len();

    if !findings.marks.is_empty() {
        Box::pin(bucket.flag_doubtful(&findings.marks)).await?;
        service.bucket.request_check();
    }
    Ok(())
}

/// Takes a snapshot if this start has replaced a marked member.
async fn back_up_after_repair(service: &Arc<SnapshotService>) {
    let context = &service.context;
    let marks = context.agreement.marks();
    let if_due = || async {
        let Ok(facts) = context.facts() else { return AttemptOutcome::Postponed };
        let was_marked =
            marks.iter().any(|one| one.cluster_id == facts.cluster_id && one.node == context.config.node_name);
        if !was_marked || marks.iter().any(|mark| mark.is_about(&facts.cluster_id, &facts.member_id)) {
            return AttemptOutcome::Done;
        }

        let dir = dir(service);
        let all = blocking(move || list::list(&dir).unwrap_or_default()).await.unwrap_or_default();
        if all.iter().any(|listed| listed.origin().member_id == facts.member_id) {
            return AttemptOutcome::Done;
        }
        after_event::attempt(service, SnapshotEvent::Repair).await
    };

    if !marks.is_empty() {
        after_event::retry(service, crate::retry::SNAPSHOT_BACKOFF, if_due).await;
    }
}
