//! The part of a restore's plan that concerns the backup. The restore of one server, the restore of all servers and the
//! builds for an external etcd all use it, so they refuse the same backups and name the same losses.

use std::time::Duration;

use quorate_api::client::other_archives;
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, diagnostic};
use quorate_base::job::blocking;
use quorate_base::text::escape_control;
use quorate_plan::archive::moment::{ArchivePosition, Moment, is_moment};
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::restore::intent::{
    BackupSelection, RestoreEntrance, RestoreIntent, RestoreObstacle, RestoreOverride,
};
use quorate_plan::snapshot_select::{LATEST, is_latest};
use quorate_snapshot::archive::local_moment;
use quorate_snapshot::archive::reader::{ArchiveFreshness, ArchiveReader};
use quorate_snapshot::archive::recent::DiscardedChanges;
use quorate_snapshot::fetch::ResolvedBackup;
use quorate_snapshot::provenance::{BackupOrigin, Provenance};
use quorate_snapshot::store::folder::FolderName;
use quorate_snapshot::store::locate::SnapshotLocator;
use quorate_snapshot::store::select::LocatedSnapshot;

use crate::retired;

/// How long a plan may be delayed to name the prefixes that it discards.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the moment that `named` refers to, if any.
#[must_use]
pub fn moment_of(named: &str) -> Option<Moment> {
    if is_moment(named) { local_moment::parse(named).ok() } else { None }
}

/// Returns the intent to restore the backup `named`.
#[must_use]
pub fn intent(entrance: RestoreEntrance, named: &str, accepted: RestoreOverride) -> RestoreIntent {
    // A downloaded folder is a copy from some time ago, so it does not stand for the cluster's newest state.
    let folder = FolderName::parse(named);
    let selection = match moment_of(named) {
        None if folder.as_ref().is_some_and(|name| name.is_in_bucket() && name.is_newest_state()) => {
            BackupSelection::NewestState
        }
        None if folder.is_some() => BackupSelection::Moment,
        Some(Moment { position: ArchivePosition::Latest, timeline: None }) => BackupSelection::NewestState,
        Some(_) => BackupSelection::Moment,
        None if is_latest(named) => BackupSelection::LatestSnapshot,
        None => BackupSelection::Snapshot,
    };
    RestoreIntent { entrance, selection, accepted }
}

#[derive(Debug, thiserror::Error)]
#[error("this URL names a folder of backups, and not a snapshot")]
struct FolderWithoutSlash(String);

diagnostic! { FolderWithoutSlash {
    Self(folder) => SnapshotNotFound("to restore the newest state in it, add a slash: {}", escape_control(folder)),
}}

/// Fails if `named` has turned out to be a folder. Its intent was that of a snapshot, so it would replace the cluster's
/// data without the checks for the newest state.
pub fn check_not_folder(named: &str, resolved: &ResolvedBackup) -> Result<(), AppError> {
    match resolved.folder() {
        Some(folder) if FolderName::parse(named).is_none() => Err(FolderWithoutSlash(folder.to_owned()).into()),
        _ => Ok(()),
    }
}

/// Finds the backup `named`. Fails if it is a time that may select outdated data, and then names the servers that have
/// that time.
pub async fn resolve(
    locator: &SnapshotLocator,
    named: &str,
    intent: RestoreIntent,
    flush: impl Future<Output = ArchiveFreshness>,
) -> Result<(ResolvedBackup, Provenance), AppError> {
    let resolving = async {
        let (resolved, mut provenance) = locator.resolve_with_provenance(named, flush).await?;
        provenance.refuse_contested()?;
        provenance.notes.extend(provenance.choice_note.take());
        if let Some(LocatedSnapshot::Local(path)) = resolved.snapshot().filter(|_| resolved.manifest().is_none()) {
            let data = locator.data.clone();
            let path = path.clone();
            let retired = blocking(move || retired::wrong_data_warning(&data, &path)).await?;
            provenance.standing.doubt = retired.or(provenance.standing.doubt);
        }

        if intent.stops_at(RestoreObstacle::UncertainData) {
            provenance.refuse_uncertain()?;
        }
        provenance.notes.extend(provenance.uncertain.take().map(|doubt| doubt.message));
        let origin = BackupOrigin::new(String::new(), String::new(), None, None, &provenance);
        check_end(&locator.data, named, intent, &origin).await.map(|()| (resolved, provenance))
    };
    match (Box::pin(resolving).await, moment_of(named)) {
        (Err(failure), Some(moment)) => Err(other_archives::with_referral(failure, &locator.data, &moment).await),
        (result, _) => result,
    }
}

/// Fails if `named` is a time after the end of this server's archive, and another server has more from before it.
pub async fn check_end(
    data: &DataDir,
    named: &str,
    intent: RestoreIntent,
    origin: &BackupOrigin,
) -> Result<(), AppError> {
    match (moment_of(named), &origin.cluster_id, origin.revision) {
        (Some(moment), Some(id), Some(revision))
            if origin.is_past_end && intent.stops_at(RestoreObstacle::ArchiveEndsEarly) =>
        {
            Box::pin(other_archives::check_end(data, &moment, id, revision)).await
        }
        _ => Ok(()),
    }
}

/// Checks the backup `name` once it has been chosen for good. Fails if quorate has chosen one side of a split, or if
/// `latest` has selected data that a restore has discarded.
pub fn check_choice(intent: RestoreIntent, provenance: &Provenance, name: &str) -> Result<(), AppError> {
    if let Some(dispute) = &provenance.disputed
        && !provenance.is_named_exactly
        && intent.stops_at(RestoreObstacle::UncertainData)
    {
        return Err(dispute.clone().into());
    }

    let Some(discarded) = &provenance.discarded else { return Ok(()) };
    if !intent.stops_at(RestoreObstacle::DiscardedData) {
        return Ok(());
    }

    let next = format!(
        "to find the newest state, run: quorate backups. To restore the discarded data anyway, replace `{LATEST}` with \
         the snapshot's full name: {}",
        escape_control(name)
    );
    Err(discarded.clone().with_next(next).into())
}

/// Returns the changes that a restore of `backup` discards. It never fails, because a plan is complete without them.
///
/// The archive lacks some of the data's changes if it is behind, or has been turned off. The changes are therefore only
/// complete if the archive ends on this server's timeline, at a revision that `reaches_data` accepts.
pub async fn discarded_changes(
    mut locator: SnapshotLocator,
    backup: &Provenance,
    reaches_data: impl FnOnce(i64) -> bool,
) -> Option<DiscardedChanges> {
    let restored = backup.point.as_ref()?;
    let revision = backup.shared_revision.unwrap_or(restored.revision);
    let cluster_id = &restored.timeline.cluster_id;
    locator.s3.is_on &= locator.s3.is_asked;

    let search = async {
        let mut reader = ArchiveReader::open(&locator).await.ok()?;
        let history = reader.catalog.choice.chosen()?;
        let timeline = history.past.iter().find(|timeline| timeline.cluster_id == *cluster_id)?.clone();

        // If the server's own side of a fork has no backups, the chosen history has the other side's changes.
        let is_own_timeline = reader.catalog.viewer.timeline.as_ref() == Some(&history.head);
        if backup.shared_revision.is_some() && !is_own_timeline {
            return None;
        }

        // Clients can write before a fork is noticed, so two timelines may differ before their recorded fork.
        let mut steps = history.past.array_windows().take_while(|[later, _]| *later != timeline);
        let has_later_fork = steps.any(|[later, earlier]| later.cluster_id == earlier.cluster_id);
        let is_across_fork = timeline != restored.timeline || has_later_fork;

        let last_revision = reader.catalog.facts.index.last_revision(&history.head).unwrap_or(0);

        let point = ArchivePoint { timeline, revision };
        let mut found = Box::pin(reader.changes_after(&point, SEARCH_TIMEOUT)).await.ok()?;
        found.complete &= !is_across_fork && is_own_timeline && reaches_data(last_revision);
        Some(found)
    };
    tokio::time::timeout(2 * SEARCH_TIMEOUT, Box::pin(search)).await.ok()?.filter(|found| !found.prefixes.is_empty())
}
