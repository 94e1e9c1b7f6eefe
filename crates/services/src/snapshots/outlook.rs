//! Finds out whether a restore on a new machine would ask or refuse, so that the operator learns that before a
//! disaster.
//!
//! It lists only the bucket, and asks the function that such a restore uses. It also compares an external etcd with the
//! bucket, because the local snapshots go back together with their machine.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_base::error::{AppError, ErrorCode, ErrorReport};
use quorate_base::{clock, log_failure};
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::etcd_advisories::SecurityWarning;
use quorate_plan::external::problems::Rollback;
use quorate_recovery::offline;
use quorate_snapshot::archive::store::BucketArchive;
use quorate_snapshot::catalog::Catalog;
use quorate_snapshot::store::SnapshotStore as _;
use tokio::time::sleep;

use crate::retry::AttemptOutcome;
use crate::snapshots::after_event::{self, SnapshotEvent};
use crate::snapshots::archive::moments::connect;
use crate::snapshots::archive::open_catalog;
use crate::snapshots::service::{RecoveryOutlook, SnapshotService};
use crate::snapshots::timelines;

/// While there is a warning, the bucket is checked again after this many poll intervals.
const POLLS_PER_RECHECK: u32 = 5;

/// What the check remembers between its rounds.
#[derive(Default)]
struct OutlookCheck {
    /// Since when every check has found an obstacle.
    obstructed_since: Option<Instant>,
    /// The name of the last snapshot before the rollback for which a new snapshot has been taken.
    saved_after: Option<String>,
}

/// Checks the bucket after each survey of the timelines, until the server stops.
pub async fn run(service: Arc<SnapshotService>) {
    let mut check = OutlookCheck::default();
    let mut surveyed = service.surveyed.subscribe();

    loop {
        let last = surveyed.borrow_and_update().clone();
        let recheck = if let Some((bucket, timeline)) = &last {
            Box::pin(check.update(&service, bucket, timeline, timelines::poll_interval())).await
        } else {
            *service.outlook.lock() = RecoveryOutlook::default();
            None
        };

        tokio::select! {
            _ = surveyed.changed() => {}
            () = sleep(recheck.unwrap_or_default()), if recheck.is_some() => {}
        }
    }
}

impl OutlookCheck {
    /// Updates the service's outlook. Returns how soon that has to be repeated, if the result may change by itself.
    async fn update(
        &mut self,
        service: &Arc<SnapshotService>,
        bucket: &BucketArchive,
        timeline: &Timeline,
        poll_interval: Duration,
    ) -> Option<Duration> {
        let outlook = match Box::pin(self.check(service, bucket, timeline, poll_interval)).await {
            Ok(outlook) => outlook,
            Err(failure) => {
                log_failure!(debug, failure.to_report(), "cannot check what a restore would find in the bucket");
                return Some(poll_interval);
            }
        };

        let before = std::mem::replace(&mut *service.outlook.lock(), outlook.clone());
        if let (Some(warning), None) = (&outlook.warning, before.warning) {
            tracing::warn!(code = warning.code.name(), next = warning.next, "{}", warning.message);
        }

        // No record announces the release of a hold, or the upload that closes a gap.
        match outlook {
            RecoveryOutlook { rollback: Some(_), .. } => Some(poll_interval),
            RecoveryOutlook { warning: Some(_), .. } => Some(poll_interval * POLLS_PER_RECHECK),
            _ => self.obstructed_since.map(|_| poll_interval),
        }
    }

    async fn check(
        &mut self,
        service: &Arc<SnapshotService>,
        bucket: &BucketArchive,
        timeline: &Timeline,
        poll_interval: Duration,
    ) -> Result<RecoveryOutlook, AppError> {
        let mut catalog = open_catalog(service, bucket, timeline).await?;
        let rollback = Box::pin(self.find_rollback(service, &catalog, timeline)).await?;

        let Some(obstacle) = Box::pin(offline::obstacle_on_new_machine(&mut catalog)).await? else {
            self.obstructed_since = None;
            return Ok(RecoveryOutlook { warning: None, rollback });
        };

        // A new timeline has a gap until its first base has been uploaded.
        let since = *self.obstructed_since.get_or_insert_with(clock::monotonic);
        let is_lasting = obstacle.code == ErrorCode::SnapshotAmbiguous || since.elapsed() >= poll_interval;
        let warning = is_lasting.then(|| describe(service, &catalog, timeline, &obstacle));
        Ok(RecoveryOutlook { warning, rollback })
    }

    /// Returns the loss of an external etcd on which the operator has to decide. If no snapshot shows it yet, this
    /// takes one, because clients could otherwise write past the lost revisions, and hide the loss from a restore.
    async fn find_rollback(
        &mut self,
        service: &Arc<SnapshotService>,
        catalog: &Catalog,
        timeline: &Timeline,
    ) -> Result<Option<Rollback>, AppError> {
        if service.context.external.is_none() {
            return Ok(None);
        }

        let head = connect(service).await?.head().await?;
        let current = ArchivePoint { timeline: timeline.clone(), revision: head.revision };
        let unsaved = if head.cluster_id == timeline.cluster_id { catalog.unsaved_rollback(&current) } else { None };
        let Some(unsaved) = unsaved else { return Ok(catalog.undecided_rollback(timeline)) };

        if self.saved_after != unsaved.snapshot {
            // The hold comes first, because a rollback without a hold counts as accepted.
            if let Some(bucket) = &catalog.bucket {
                let all = bucket.0.list().await?;
                if let Some(last) = all.iter().find(|listed| Some(&listed.name) == unsaved.snapshot.as_ref()) {
                    bucket.0.hold(last, true).await?;
                }
            }

            if Box::pin(after_event::attempt(service, SnapshotEvent::Rollback)).await == AttemptOutcome::Done {
                self.saved_after.clone_from(&unsaved.snapshot);
            }
        }

        Ok(Some(unsaved))
    }
}

/// Turns the error with which a restore would stop into a warning for the server that is on `timeline`.
fn describe(
    service: &SnapshotService,
    catalog: &Catalog,
    timeline: &Timeline,
    obstacle: &ErrorReport,
) -> SecurityWarning {
    let invocation = &service.context.config.invocation;
    let own = catalog.graph.history(timeline);
    let others = catalog.choice.candidates().iter().filter(|other| !own.contains(&other.head));
    let commands: Vec<String> =
        others.map(|other| invocation.command(&format!("backups abandon {}", other.head))).collect();

    if catalog.choice.candidates().len() > 1 && !commands.is_empty() {
        return SecurityWarning {
            code: obstacle.code,
            message: "the bucket has another history that may be this cluster's, so a restore on a new machine would \
                      ask which to use"
                .to_owned(),
            next: format!(
                "compare them with {}. If this is a clone, set `etcd-s3: false`. If this is the real cluster, stop any \
                 copy, and run: {}",
                invocation.command("backups"),
                commands.join(" && ")
            ),
        };
    }

    let next = match obstacle.code {
        ErrorCode::NewestStateMissing => format!("upload a new snapshot: {}", invocation.command("backup")),
        _ => format!("see what the bucket has: {}", invocation.command("backups")),
    };
    let message = format!("a restore on a new machine would stop: {}", obstacle.message);
    SecurityWarning { code: obstacle.code, message, next }
}
