//! Finds the newest state in the backups, and compares this server's data with it. It changes neither of them.

use std::time::Duration;

use quorate_api::recovery::RecoveryAssessment;
use quorate_base::datadir::{DataDir, Datastore};
use quorate_base::durable::{self, DirError};
use quorate_base::error::{AdvisedAction, AppError, ErrorCode, ErrorReport, ServiceVerb, diagnostic};
use quorate_base::job::JobControl;
use quorate_config::Config;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::command::advise;
use quorate_plan::history::choose::HistoryChoice;
use quorate_plan::history::shortfall::BackupShortfall;
use quorate_plan::restore::method::{DatabaseStanding, LocalData, RestoreSituation, ServerActivity};
use quorate_snapshot::catalog::describe::exact_name;
use quorate_snapshot::catalog::{Catalog, served};
use quorate_snapshot::verify::VerifyError;

use crate::isolated_etcd::IsolatedProgram;
use crate::known_backups::StoreTimeout;
use crate::offline::undo_evidence;
use crate::{build, export, known_backups};

/// How long the stores may take, if the server can also be recovered from its own data.
const LISTING_TIMEOUT: Duration = Duration::from_secs(30);
/// The label in the name of the temporary directory in which the WAL is applied.
const REPLAY_DIR_LABEL: &str = "quorate-compare";

#[derive(Debug, thiserror::Error)]
#[error("found no backups of this cluster in {}", .0.join(" or "))]
struct NoBackups(Vec<String>);

diagnostic!(NoBackups => NoGoodSnapshot(
    "name the bucket and the exact folder, as in s3://BUCKET/FOLDER/, and pass the cluster's token with --token-file. \
     With a wrong token, the backups may not be found. Alternatively, name a snapshot file: quorate restore PATH"
));

#[derive(Debug, thiserror::Error)]
#[error("this server's own data, at revision {revision}, is newer than the backups")]
struct OwnDataIsNewer {
    revision: i64,
    is_serving: bool,
}

diagnostic! { OwnDataIsNewer {
    Self { is_serving: true, .. } => NewerDataElsewhere("to return to an earlier state, select it with --to TIME"),
    Self { .. } => NewerDataElsewhere(advise("to keep it, run", AdvisedAction::quorate(["restore"]))),
}}

#[derive(Debug, thiserror::Error)]
#[error("the shared database still has a cluster's data, which may be newer than the backups")]
struct DatabaseHasData;

diagnostic!(DatabaseHasData => NewerDataElsewhere(
    advise("to keep it, start this server", AdvisedAction::service(ServiceVerb::Start))
));

#[derive(Debug, thiserror::Error)]
#[error("the backups on this server end with {newest}, which is newer than the state in the bucket")]
struct LocalBackupIsNewer {
    newest: String,
    restore: AdvisedAction,
}

diagnostic! { LocalBackupIsNewer {
    Self { restore, .. } => NewerDataElsewhere(advise("to use the backups in both places, run", restore.clone())),
}}

pub(super) async fn list_backups(
    config: &Config,
    data: &DataDir,
    found: &RecoveryAssessment,
) -> Result<Catalog, AppError> {
    let situation = &found.situation;
    let mut locator = known_backups::locator(config, data);
    locator.owner.has_quorum = situation.activity == ServerActivity::Serving && !found.is_unused;
    let is_optional = situation.data == LocalData::Intact && !config.snapshot.s3.is_asked;
    let limit = if is_optional { LISTING_TIMEOUT } else { Duration::MAX };
    tokio::time::timeout(limit, locator.catalog()).await.map_err(|_| StoreTimeout(limit))?
}

/// Fills in the fields of `found` that describe the newest state in the backups.
pub fn describe_newest(catalog: &Catalog, found: &mut RecoveryAssessment) {
    if let HistoryChoice::Several(all) = &catalog.choice {
        found.backups_failure = Some(catalog.ambiguous("the newest state", all, ErrorCode::SnapshotAmbiguous));
        return;
    }

    let newest = catalog.choice.chosen().and_then(|history| Some((history, catalog.newest(history)?)));
    found.backups_failure.clone_from(&catalog.bucket_failure);
    let Some((history, newest)) = newest else {
        found.has_only_damage = catalog.has_only_damage();
        let missing = ErrorReport::of(&NoBackups(catalog.places.clone()));
        found.backups_failure.get_or_insert_with(|| catalog.explain_missing(missing));
        return;
    };

    found.notes.extend(catalog.rival_notes(history).into_iter().chain(catalog.rollback_note(history)));
    if let Some(newer) = catalog.newer_token_shortfall(&newest) {
        found.own_shortfall = Some(newer.clone());
        found.backups_failure.get_or_insert(newer);
    }

    found.settings = catalog.saved_settings(history).cloned();
    found.newest = Some(exact_name(&newest));
    found.newest_revision = newest.point.revision;
    found.newest_cluster_id.clone_from(&newest.point.timeline.cluster_id);
    found.is_archive_end = newest.is_archived && newest.point.timeline == history.head;
    let dispute = catalog.dispute_of_newest(&newest).map(|dispute| ErrorReport::of(&dispute));
    found.shortfall = catalog.shortfall_of_newest(history, &newest, "the newest usable backup").or(dispute);
    found.has_archive = catalog.archived_timelines().iter().any(|timeline| history.contains(timeline));
    found.is_protected = catalog.is_enforced;
}

/// Returns the error with which a restore on a new machine would stop, unless there is nothing to restore at all. The
/// catalog must list only the bucket.
pub async fn obstacle_on_new_machine(catalog: &mut Catalog) -> Result<Option<ErrorReport>, AppError> {
    catalog.view_from_new_machine();
    let mut found = RecoveryAssessment::default();
    describe_newest(catalog, &mut found);
    if found.newest.is_none() && catalog.choice.candidates().len() < 2 {
        return Ok(None);
    }

    match catalog.refuse_contested_newest().await {
        Ok(()) => Ok(found.backups_failure.or(found.shortfall)),
        Err(failure) if failure.code() == ErrorCode::SnapshotAmbiguous => Ok(Some(failure.to_report())),
        Err(failure) => Err(failure),
    }
}

/// Checks whether the backups are newer than this server's intact data. `prefers_backup` is true if a tie would
/// replace that data.
pub(super) async fn compare_with_backups(
    config: &Config,
    catalog: &Catalog,
    prefers_backup: bool,
    found: &mut RecoveryAssessment,
) {
    let data = &config.data();
    let may_lag = found.situation.activity == ServerActivity::Stopped && data.datastore() == Some(Datastore::Etcd);
    let own = catalog.viewer.timeline.as_ref().and_then(|own| Some((own, catalog.history_with(own)?)));
    let shortfall = |revision| {
        let (timeline, history) = own.as_ref()?;
        catalog.shortfall(history, &ArchivePoint { timeline: (*timeline).clone(), revision }, "this server's data")
    };

    let may_be_behind = catalog.newer_than_own(found.revision).is_some()
        || shortfall(found.revision).is_some()
        || (prefers_backup && found.revision == found.newest_revision);
    // After a crash, the last writes are only in the WAL.
    if may_lag && may_be_behind && !found.situation.is_stalled {
        match Box::pin(revision_with_wal(config, data)).await {
            Ok(revision) => found.revision = found.revision.max(revision),
            Err(failure) => found.notes.push(format!(
                "this server may have more writes than revision {}, but its write-ahead log cannot be applied: {}",
                found.revision,
                failure.to_report().message
            )),
        }
    }

    // After an undo, the backups of the undone cluster are newer, but the operator has left them behind on purpose.
    let undo = undo_evidence::load(data);
    let is_undone = |successor| undo_evidence::is_undone(&undo, catalog, successor);
    let newer = catalog.newer_than_own(found.revision);
    found.situation.has_newer_backup = newer.as_ref().is_some_and(|newer| !is_undone(&newer.point.timeline));

    if let Some((timeline, history)) = own.as_ref().filter(|(_, history)| !is_undone(&history.head)) {
        found.own_shortfall = shortfall(found.revision).or(found.own_shortfall.take());
        // After a rollback that this server has missed, a lower revision is the newer state.
        let is_discarded =
            |point| catalog.graph.shortfall(&catalog.facts, history, &point) == Some(BackupShortfall::Discarded);
        let own = ArchivePoint { timeline: (*timeline).clone(), revision: found.revision };
        found.situation.has_newer_backup |=
            is_discarded(own) && catalog.newest(history).is_some_and(|one| !is_discarded(one.point));
    }
}

/// Returns the reason not to restore the newest backup, if this server's intact data is newer. `is_undone` is
/// true if that backup is from a cluster that an undo has left.
pub(super) fn newer_own_data(
    data: &DataDir,
    found: &RecoveryAssessment,
    is_undone: bool,
) -> Result<Option<ErrorReport>, AppError> {
    let has_data = matches!(found.situation.database, Some(DatabaseStanding::Current | DatabaseStanding::Diverged));
    if has_data && found.newest.is_some() && found.situation.activity != ServerActivity::Serving {
        return Ok(Some(ErrorReport::of(&DatabaseHasData)));
    }
    let is_newer = if found.newest_cluster_id == found.cluster_id {
        found.revision > found.newest_revision
    } else {
        // Clients cannot have written to restored data before the server has started with it.
        let is_unserved = served::load(data).is_restore_unrecorded(&found.cluster_id) && data.reset_flag().exists();
        let lives = crate::record_in_use::load(data)?.unwrap_or_default().lives;
        let is_earlier = lives.iter().any(|life| life.cluster_id == found.newest_cluster_id);
        !is_unserved && (is_earlier || is_undone)
    };
    let RestoreSituation { data, has_newer_backup, activity, .. } = found.situation;
    let refusal = OwnDataIsNewer { revision: found.revision, is_serving: activity == ServerActivity::Serving };
    let is_refused = is_newer && found.newest.is_some() && data == LocalData::Intact && !has_newer_backup;
    Ok(is_refused.then(|| ErrorReport::of(&refusal)))
}

/// Returns the reason not to restore the newest state in `bucket`, a catalog without this server's own backups, if
/// those backups continue the same history.
pub(super) async fn newer_local_backup(
    config: &Config,
    bucket: &Catalog,
    found: &mut RecoveryAssessment,
) -> Option<ErrorReport> {
    let chosen = bucket.newest(bucket.choice.chosen()?)?.point;

    let data = &config.data();
    let mut config = config.clone();
    config.snapshot.s3.is_asked = false;
    config.snapshot.s3.is_on = true;

    // An unreadable snapshot directory must not block a restore from the bucket.
    let local = known_backups::locator(&config, data).local_catalog().await.inspect_err(|failure| {
        let why = failure.to_report().message;
        found
            .notes
            .push(format!("this server may have newer backups than the bucket, but they were not listed: {why}"));
    });
    local.ok()?.graph.timelines().next()?;

    // Local segments may only be usable with a base in the bucket, so both stores are listed together.
    let both = list_backups(&config, data, found).await.and_then(|both| both.require_all_stores().map(|()| both));
    let both = match both {
        Ok(both) => both,
        Err(failure) => return Some(failure.to_report()),
    };
    let newest = both.newest(&both.history_with(&chosen.timeline)?).filter(|newest| newest.point != chosen)?;
    let restore = config.invocation.restore_action(&[]);
    Some(ErrorReport::of(&LocalBackupIsNewer { newest: exact_name(&newest), restore }))
}

/// Applies the WAL in a copy of the data, and returns the resulting revision.
async fn revision_with_wal(config: &Config, data: &DataDir) -> Result<i64, AppError> {
    let member = data.open_member()?.ok_or_else(|| DirError::Missing(data.etcd_member()))?;
    let (program, _installed) = IsolatedProgram::find(config, data).await?;
    let _ = durable::sweep_named(&data.db(), REPLAY_DIR_LABEL);
    let dir = durable::create_pending_dir(&data.db().join(REPLAY_DIR_LABEL))?;
    let path = dir.path().join("db");
    export::export_database(config, &program, data, member, &path, &JobControl::default(), |_, _, _| {}).await?;
    let file = durable::open_read_write(&path)?;
    Ok(build::last_revision(&file).map_err(|error| VerifyError::of(error, &path, None))?)
}
