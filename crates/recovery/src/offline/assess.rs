//! Collects the facts from which `quorate restore` chooses its method. It asks the local etcd, the other servers, the
//! shared database and the stores, and changes none of them. It works whether or not a server is running.

use std::ops::ControlFlow;
use std::time::Duration;

use quorate_api::client::{ControlError, ControlTarget};
use quorate_api::endpoints;
use quorate_api::recovery::{AssessRequest, RecoveryAssessment};
use quorate_api::retired::RetiredData;
use quorate_api::status::{Reachability, ServerStatus};
use quorate_base::datadir::{DataDir, Datastore, datastore_of, lock};
use quorate_base::durable::DirError;
use quorate_base::error::{AdvisedAction, AppError, AppExitCode, ErrorCode, ErrorReport, ServiceVerb, diagnostic};
use quorate_base::job::{JobControl, blocking};
use quorate_base::{clock, durable};
use quorate_boltdb::database::LengthCheck;
use quorate_config::Config;
use quorate_etcd::binary;
use quorate_etcd::client::EtcdClient;
use quorate_etcd::cluster::record_file;
use quorate_etcd::data_state::{data_state, log_end};
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::authenticity::SignatureState;
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::command::advise;
use quorate_plan::history::choose::HistoryChoice;
use quorate_plan::history::shortfall::Shortfall;
use quorate_plan::membership::quorum;
use quorate_plan::reset_check;
use quorate_plan::restore::RetiredReason;
use quorate_plan::restore::method::{DatabaseStanding, LocalData, RestoreSituation, ServerActivity, UndoFacts};
use quorate_plan::start::DataState;
use quorate_snapshot::archive::listing::IgnoredFile;
use quorate_snapshot::catalog::Catalog;
use quorate_snapshot::catalog::describe::exact_name;
use quorate_snapshot::catalog::served;
use quorate_snapshot::inspect;
use quorate_snapshot::pinned_database::PinnedDatabase;
use quorate_snapshot::verify::VerifyError;

use crate::error::ResetError;
use crate::isolated_etcd::IsolatedProgram;
use crate::journal::RecoveryJournal;
use crate::known_backups::StoreTimeout;
use crate::offline::access::LentAccess;
use crate::offline::peers::{ELECTION_TIMEOUT, PeerCheck};
use crate::offline::stalled;
use crate::vote::VoteRecord;
use crate::{build, export, first_start, known_backups, retired, revision, shared_database};

const STATUS_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for the linearizable read that tests for a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the stores may take, if the server can also be recovered from its own data.
const LISTING_TIMEOUT: Duration = Duration::from_secs(30);
/// The label in the name of the temporary directory in which the WAL is applied.
const REPLAY_DIR_LABEL: &str = "quorate-compare";

#[derive(Debug, thiserror::Error)]
#[error("found no backups of this cluster in {}", .0.join(" or "))]
struct NoBackups(Vec<String>);

diagnostic!(NoBackups => NoGoodSnapshot(
    "name the bucket and the exact folder, as in s3://BUCKET/FOLDER/, and pass the cluster's token with --token-file. \
     Alternatively, name a snapshot file: quorate restore PATH"
));

#[derive(Debug, thiserror::Error)]
#[error("there are newer backups that are signed with another token, so the token has probably been rotated")]
struct NewerToken;

diagnostic!(NewerToken => WrongToken("pass the cluster's newest token with --token-file FILE"));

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
#[error("etcd has exited, and its database cannot be read")]
struct UnreadableDatabase;

diagnostic!(UnreadableDatabase => EtcdKeepsExiting);

/// Describes the server that uses `config`.
pub async fn assess(config: &Config, request: &AssessRequest) -> Result<RecoveryAssessment, AppError> {
    let (config, request) = (config.clone(), request.clone());
    // The assessment reads files synchronously, so a hung disk must not block the caller's other tasks.
    blocking(move || tokio::runtime::Handle::current().block_on(assess_server(&config, &request))).await?
}

async fn assess_server(config: &Config, request: &AssessRequest) -> Result<RecoveryAssessment, AppError> {
    let access = LentAccess::new(config, &request.access)?;
    let (config, data) = (&access.config, &config.data());
    let status = match ControlTarget::Local(data.clone()).get(endpoints::OWN_STATUS, STATUS_TIMEOUT).await {
        Err(ControlError::NotRunning(_)) => None,
        status => Some(status?),
    };
    let is_external = status.as_ref().map_or(config.external.is_some(), |status| status.external.is_some());
    let mut found = RecoveryAssessment {
        node: status.as_ref().map_or(&config.node_name, |status| &status.node).clone(),
        is_unused: first_start::is_unused(data, !lock::is_taken(data)),
        uploads: status.as_ref().is_some_and(|status| status.snapshots.s3.is_some()),
        situation: RestoreSituation { is_external, ..RestoreSituation::default() },
        ..RecoveryAssessment::default()
    };
    if !is_external {
        Box::pin(assess_cluster(config, data, status.as_ref(), !request.is_quick, &mut found)).await?;
    }
    let RestoreSituation { activity, is_unfinished, .. } = found.situation;
    let stalled =
        if is_unfinished && activity != ServerActivity::Serving { stalled::find(config, data).await? } else { None };
    let previous_revision = stalled.as_ref().and_then(|stalled| stalled.previous_revision);
    if let Some(stalled) = &stalled {
        let situation = &mut found.situation;
        (situation.is_stalled, situation.has_peers) = (true, true);
        if let Some(revision) = previous_revision {
            situation.data = if revision > 0 { LocalData::Intact } else { LocalData::Damaged };
        }
        found.other_nodes.extend(stalled.silent.iter().cloned());
        situation.silent.retain(|node| !stalled.silent.contains(node));
        situation.silent.extend(stalled.silent.iter().cloned());
        (found.revision, found.previous) = (previous_revision.unwrap_or(found.revision), None);
    }
    let can_compare = !is_external && (!is_unfinished || stalled.is_some()) && activity != ServerActivity::Serving;
    let compares = request.needs_comparison && can_compare;
    if compares && previous_revision.is_none() {
        let has_exited = status.as_ref().is_some_and(|status| status.etcd.last_exit.is_some());
        Box::pin(check_data(config, data, has_exited, &mut found)).await?;
    }
    if request.needs_backups || compares || (request.needs_comparison && found.is_unused) {
        match list_backups(config, data, &found).await {
            Ok(catalog) => {
                describe_newest(&catalog, &mut found);
                if compares && found.situation.data == LocalData::Intact {
                    Box::pin(compare_with_backups(config, &catalog, request.needs_backups, &mut found)).await;
                }
                // A timeline only gets files once it is served, so the other servers must have committed the restore.
                let restored = stalled.and_then(|stalled| stalled.cluster_id);
                found.situation.has_newer_backup |=
                    catalog.graph.timelines().any(|one| Some(&one.cluster_id) == restored.as_ref());
                if request.needs_comparison && !is_external {
                    found.newer_own_data = newer_own_data(data, &found)?;
                }
            }
            Err(failure) => found.backups_failure = Some(failure.to_report()),
        }
    }
    Ok(found)
}

/// Returns true if a reset or restore has begun, and was neither committed nor rolled back.
pub fn is_restore_unfinished(data: &DataDir) -> Result<bool, AppError> {
    Ok(VoteRecord::read(data)?.is_some_and(|vote| vote.is_undecided()) || RecoveryJournal::read(data)?.is_some())
}

/// Finds out who has a quorum, who has data, and what an undo would bring back.
async fn assess_cluster(
    config: &Config,
    data: &DataDir,
    status: Option<&ServerStatus>,
    is_patient: bool,
    found: &mut RecoveryAssessment,
) -> Result<(), AppError> {
    let is_shared = binary::datastore(config, data).is_shared();
    let record = record_file::load(data)?.unwrap_or_default();
    let members = if is_shared { 1 } else { record.member_count().max(1) };
    let peers = if is_shared {
        PeerCheck::default()
    } else {
        PeerCheck::survey(config, data, is_patient && status.is_none()).await?
    };
    let mut responding = peers.members_that_respond();
    let activity = match status {
        None => ServerActivity::Stopped,
        Some(status) if has_quorum(data, status, is_patient && responding.len() + 1 >= quorum(members)).await => {
            ServerActivity::Serving
        }
        Some(_) => ServerActivity::WithoutQuorum,
    };
    // A cluster with a quorum knows its servers better than one survey does, which a busy server may miss.
    let servers = status.filter(|_| activity == ServerActivity::Serving).map_or(&[][..], |status| &status.servers);
    let is_reachable =
        |node: &String| servers.iter().any(|one| one.node == *node && one.reachable == Reachability::ControlApi);
    let (reachable, silent): (Vec<String>, Vec<String>) = peers.silent.iter().cloned().partition(is_reachable);
    responding.extend(reachable);
    let previous = last_replaced(data, &record, &peers)?;
    found.situation = RestoreSituation {
        is_unfinished: is_restore_unfinished(data)?,
        activity,
        data: match data_state(data)? {
            DataState::Present => LocalData::Intact,
            DataState::MissingWal => LocalData::Damaged,
            DataState::Absent | DataState::NeverInitialized => LocalData::Missing,
        },
        // `check_data` looks at the database itself, if the method depends on that.
        database: is_shared.then_some(DatabaseStanding::Current),
        has_peers: members > 1,
        serving: peers.nodes_serving(),
        // Without a record, the silent hosts are only entries in `server`, and may never have been members.
        silent: if record.was_healthy() { silent } else { Vec::new() },
        fresher: peers.fresher_node(),
        undo: previous.as_ref().map(|(_, facts)| *facts),
        ..RestoreSituation::default()
    };
    found.other_nodes = reset_check::other_nodes(&record);
    found.previous = previous.map(|(old, _)| old);
    found.revision = revision::revision_in_use(data);
    (found.responding, found.cluster_id) = (responding, record.cluster_id);
    Ok(())
}

/// Tests for a quorum with a linearizable read. If enough servers are running, it allows time for an election.
async fn has_quorum(data: &DataDir, status: &ServerStatus, may_elect: bool) -> bool {
    let begun = clock::monotonic();
    loop {
        let read = async { EtcdClient::connect(data, &status.local_client_url).await?.revision().await };
        if matches!(tokio::time::timeout(QUORUM_TIMEOUT, read).await, Ok(Ok(_))) {
            return true;
        }
        if !may_elect || begun.elapsed() >= ELECTION_TIMEOUT {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the newest retired data, if an operator's reset, restore or undo on this server has replaced it. Older
/// retired data never counts, because returning to it would revert more than the last operation.
fn last_replaced(
    data: &DataDir,
    present: &ClusterRecord,
    peers: &PeerCheck,
) -> Result<Option<(RetiredData, UndoFacts)>, AppError> {
    use RetiredReason::{Reset, Restore, RestoreOfAll, Undo};
    let Some((old, held)) = retired::find(data, None)? else { return Ok(None) };
    if !matches!(old.reason, None | Some(Reset | Restore | RestoreOfAll | Undo)) {
        return Ok(None);
    }
    let record = retired::read_record(&held.dir)?.unwrap_or_default();
    let is_etcd = datastore_of(&held.member()?)? == Some(Datastore::Etcd);
    let facts = UndoFacts {
        was_online: old.operation.is_some(),
        had_peers: is_etcd && record.member_count() > 1,
        rejoins: record.cluster_id != present.cluster_id && !peers.nodes_with_quorum(&record.cluster_id).is_empty(),
    };
    Ok(Some((old, facts)))
}

/// Checks this server's data for damage, unless etcd is writing to it, and compares it with a shared database.
/// `has_exited` is true if the server is running, and its etcd has exited before.
async fn check_data(
    config: &Config,
    data: &DataDir,
    has_exited: bool,
    found: &mut RecoveryAssessment,
) -> Result<(), AppError> {
    let situation = &mut found.situation;
    let is_crashing = has_exited
        && situation.data == LocalData::Intact
        && data.datastore() == Some(Datastore::Etcd)
        && revision::database_revision(data) == 0;
    if situation.data == LocalData::Damaged {
        found.fault = Some(ErrorReport::of(&ResetError::MissingWal(data.etcd())));
    } else if is_crashing {
        (situation.data, found.fault) = (LocalData::Damaged, Some(ErrorReport::of(&UnreadableDatabase)));
    } else if situation.data == LocalData::Intact && situation.activity == ServerActivity::Stopped {
        let of_data = data.clone();
        match blocking(move || read_all(&of_data)).await? {
            Ok(()) => {}
            // A full disk or a file that is in use says nothing about the data.
            Err(failure) if failure.code() == ErrorCode::NoSpace || failure.exit() == AppExitCode::InUse => {
                return Err(failure);
            }
            Err(failure) => (situation.data, found.fault) = (LocalData::Damaged, Some(failure.to_report())),
        }
    }
    if situation.database.is_some() {
        let standing = shared_database::standing(config, data, situation.data == LocalData::Intact).await;
        situation.database = Some(standing.unwrap_or_else(|failure| {
            found.fault = Some(failure.to_report());
            DatabaseStanding::Unreachable
        }));
    }
    Ok(())
}

/// Reads the whole database and the end of the WAL. This blocks.
fn read_all(data: &DataDir) -> Result<(), AppError> {
    let held = PinnedDatabase::open_offline(data)?;
    let inspected = inspect::inspect(&held, held.size(), LengthCheck::Exact, &mut |_, _| ControlFlow::Continue(()));
    inspected.map_err(|error| VerifyError::of(error, &data.etcd_bolt(), None))?;
    Ok(log_end(data).map(drop)?)
}

async fn list_backups(config: &Config, data: &DataDir, found: &RecoveryAssessment) -> Result<Catalog, AppError> {
    let situation = &found.situation;
    let mut locator = known_backups::locator(config, data);
    locator.owner.has_quorum = situation.activity == ServerActivity::Serving && !found.is_unused;
    let limit = if situation.data == LocalData::Intact { LISTING_TIMEOUT } else { Duration::MAX };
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
        found.backups_failure.get_or_insert_with(|| ErrorReport {
            because: catalog.describe_unused(),
            ..ErrorReport::of(&NoBackups(catalog.places.clone()))
        });
        return;
    };
    found.notes.extend(catalog.rival_notes(history).into_iter().chain(catalog.rollback_note(history)));
    let is_newer =
        |file: &&IgnoredFile| file.timeline == newest.point.timeline && file.revision > newest.point.revision;
    if catalog.ignored.iter().filter(is_newer).any(|file| file.signature == SignatureState::UnknownKey) {
        found.own_shortfall = Some(ErrorReport::of(&NewerToken));
        found.backups_failure.get_or_insert_with(|| ErrorReport::of(&NewerToken));
    }
    found.settings = catalog.saved_settings(history).cloned();
    (found.newest, found.newest_revision) = (Some(exact_name(&newest)), newest.point.revision);
    found.newest_cluster_id.clone_from(&newest.point.timeline.cluster_id);
    found.is_archive_end = newest.is_archived && newest.point.timeline == history.head;
    found.shortfall = catalog.shortfall(history, &newest.point, "the newest usable backup");
    found.has_archive = catalog.archived_timelines().iter().any(|timeline| history.contains(timeline));
    found.is_protected = catalog.is_enforced;
}

/// Checks whether the backups are newer than this server's intact data. `prefers_backup` is true if a tie would
/// replace that data.
async fn compare_with_backups(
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
    let undo = found.previous.as_ref().filter(|old| old.reason == Some(RetiredReason::Undo));
    let undone = undo.and_then(|_| retired::read_record(&retired::find(data, None).ok()??.1.dir).ok()?);
    let is_undone = |cluster_id: &str| {
        cluster_id != found.cluster_id && undone.as_ref().is_some_and(|record| record.cluster_id == cluster_id)
    };
    let newer = catalog.newer_than_own(found.revision);
    found.situation.has_newer_backup = newer.is_some_and(|newer| !is_undone(&newer.point.timeline.cluster_id));
    if let Some((timeline, history)) = own.as_ref().filter(|(_, history)| !is_undone(&history.head.cluster_id)) {
        found.own_shortfall = shortfall(found.revision).or(found.own_shortfall.take());
        // After a rollback that this server has missed, a lower revision is the newer state.
        let is_discarded =
            |point| catalog.graph.shortfall(&catalog.facts, history, &point) == Some(Shortfall::Discarded);
        let own = ArchivePoint { timeline: (*timeline).clone(), revision: found.revision };
        found.situation.has_newer_backup |=
            is_discarded(own) && catalog.newest(history).is_some_and(|one| !is_discarded(one.point));
    }
}

/// Returns the reason not to restore the newest backup, if this server's intact data is newer.
fn newer_own_data(data: &DataDir, found: &RecoveryAssessment) -> Result<Option<ErrorReport>, AppError> {
    let has_data = matches!(found.situation.database, Some(DatabaseStanding::Current | DatabaseStanding::Diverged));
    if has_data && found.newest.is_some() && found.situation.activity != ServerActivity::Serving {
        return Ok(Some(ErrorReport::of(&DatabaseHasData)));
    }
    let is_newer = if found.newest_cluster_id == found.cluster_id {
        found.revision > found.newest_revision
    } else {
        // Clients cannot have written to restored data before the server has started with it.
        let is_unserved = served::load(data).is_restore_unrecorded(&found.cluster_id) && data.reset_flag().exists();
        let lives = record_file::load(data)?.unwrap_or_default().lives;
        !is_unserved && lives.iter().any(|life| life.cluster_id == found.newest_cluster_id)
    };
    let RestoreSituation { data, has_newer_backup, activity, .. } = found.situation;
    let refusal = OwnDataIsNewer { revision: found.revision, is_serving: activity == ServerActivity::Serving };
    let is_refused = is_newer && found.newest.is_some() && data == LocalData::Intact && !has_newer_backup;
    Ok(is_refused.then(|| ErrorReport::of(&refusal)))
}

/// Applies the WAL in a copy of the data, and returns the resulting revision.
async fn revision_with_wal(config: &Config, data: &DataDir) -> Result<i64, AppError> {
    let member = data.open_member()?.ok_or_else(|| DirError::Missing(data.etcd_member()))?;
    let (program, _installed) = IsolatedProgram::find(config, data).await?;
    let _ = durable::sweep_named(&data.db(), REPLAY_DIR_LABEL);
    let dir = durable::create_pending_dir(&data.db().join(REPLAY_DIR_LABEL))?;
    let path = dir.path().join("db");
    export::export_database(config, &program, data, member, &path, &JobControl::default(), |_, _| {}).await?;
    let file = durable::open_read_write(&path)?;
    Ok(build::last_revision(&file).map_err(|error| VerifyError::of(error, &path, None))?)
}
