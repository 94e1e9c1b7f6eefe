//! Collects the facts from which `quorate restore` chooses its method. It asks the local etcd, the other servers, the
//! shared database and the stores, and changes none of them. It works whether or not a server is running.

use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_api::client::{ControlError, ControlTarget};
use quorate_api::endpoints;
use quorate_api::recovery::{AssessRequest, RecoveryAssessment};
use quorate_api::retired::RetiredData;
use quorate_api::status::{Reachability, ServerStatus};
use quorate_base::clock;
use quorate_base::datadir::{DataDir, Datastore, datastore_of, lock};
use quorate_base::error::{AppError, ErrorCode, ErrorReport, diagnostic};
use quorate_base::job::{blocking, blocking_future};
use quorate_config::Config;
use quorate_etcd::binary;
use quorate_etcd::client::EtcdClient;
use quorate_etcd::cluster::agreement_file;
use quorate_etcd::cluster::record_file;
use quorate_etcd::data_state::{data_state, log_end};
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::doubt::{DoubtMark, difference_of};
use quorate_plan::membership::quorum;
use quorate_plan::reset_check;
use quorate_plan::reset_check::WrongOwnData;
use quorate_plan::restore::RetiredReason;
use quorate_plan::restore::method::{DatabaseStanding, LocalData, RestoreSituation, ServerActivity, UndoFacts};
use quorate_plan::start::DataState;
use quorate_snapshot::data_checks;

use crate::error::ResetError;
use crate::journal::RecoveryJournal;
use crate::offline::access::LentAccess;
use crate::offline::comparison::{
    compare_with_backups, describe_newest, list_backups, newer_local_backup, newer_own_data,
};
use crate::offline::peers::{ELECTION_TIMEOUT, PeerCheck};
use crate::offline::stalled;
use crate::offline::undo_evidence;
use crate::vote::VoteRecord;
use crate::{first_start, retired, revision, shared_database};

const STATUS_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for the linearizable read that tests for a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, thiserror::Error)]
#[error("etcd has exited, and its database or write-ahead log cannot be read")]
struct UnreadableDatabase;

diagnostic!(UnreadableDatabase => EtcdKeepsExiting);

/// Describes the server that uses `config`.
pub fn assess<'a>(
    config: &'a Config,
    request: &'a AssessRequest,
) -> BoxFuture<'a, Result<RecoveryAssessment, AppError>> {
    Box::pin(async move {
        let config = config.clone();
        let request = request.clone();
        // The assessment reads files synchronously, so a hung disk must not block the caller's other tasks.
        blocking_future(|job| async move {
            tokio::select! {
                biased;
                // If the server is exiting, the next timer would panic. Nobody is waiting for the result then.
                () = job.cancelled() => Ok(RecoveryAssessment::default()),
                found = Box::pin(assess_server(&config, &request)) => found,
            }
        })
        .await?
    })
}

async fn assess_server(config: &Config, request: &AssessRequest) -> Result<RecoveryAssessment, AppError> {
    let access = LentAccess::new(config, &request.access)?;
    let data = &config.data();
    let config = &access.config;
    crate::adopt::require_own_member(data)?;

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
        situation.is_stalled = true;
        situation.has_peers = true;
        if let Some(revision) = previous_revision {
            situation.data = if revision > 0 { LocalData::Intact } else { LocalData::Damaged };
        }

        found.other_nodes.extend(stalled.silent.iter().cloned());
        situation.silent.retain(|node| !stalled.silent.contains(node));
        situation.silent.extend(stalled.silent.iter().cloned());
        found.revision = previous_revision.unwrap_or(found.revision);
        found.previous = None;
    }

    let can_compare = !is_external && (!is_unfinished || stalled.is_some()) && activity != ServerActivity::Serving;
    let compares = request.needs_comparison && can_compare;
    if compares && previous_revision.is_none() {
        let has_exited = status.as_ref().is_some_and(|status| status.etcd.last_exit.is_some());
        Box::pin(check_data(config, data, has_exited, &mut found)).await?;
        distrust_if_marked(data, &agreement_file::load(data).marks, &mut found);
    }

    let mut problems = status.iter().flat_map(|status| &status.problems);
    let went_back = !is_external && problems.any(|problem| problem.code == ErrorCode::EtcdWentBack);
    if request.needs_backups || compares || (request.needs_comparison && (found.is_unused || went_back)) {
        match list_backups(config, data, &found).await {
            Ok(mut catalog) => {
                describe_newest(&catalog, &mut found);
                let conflicts = catalog.choice.chosen().map(|own| catalog.conflicts(own, &config.invocation));
                if let Some(lost) = conflicts.into_iter().flatten().find(|one| one.code == ErrorCode::EtcdWentBack) {
                    found.shortfall = Some(lost.clone());
                    found.own_shortfall = Some(lost);
                }

                // The server may have stopped before it learned of the mark on its member.
                if compares && previous_revision.is_none() {
                    distrust_if_marked(data, &catalog.facts.marks, &mut found);
                }
                if compares && found.situation.data == LocalData::Intact {
                    Box::pin(compare_with_backups(config, &catalog, request.needs_backups, &mut found)).await;
                }

                // A timeline only gets files once it is served, so the other servers must have committed the restore.
                let restored = stalled.and_then(|stalled| stalled.cluster_id);
                found.situation.has_newer_backup |=
                    catalog.graph.timelines().any(|one| Some(&one.cluster_id) == restored.as_ref());

                // An operator who has chosen an earlier state of the bucket expects this server's data to be newer.
                if request.needs_comparison && !is_external && !config.snapshot.s3.is_past_view() {
                    let is_undone = undo_evidence::has_left_newest(data, &catalog, found.revision);
                    found.newer_own_data = newer_own_data(data, &found, is_undone)?;
                    if found.newer_own_data.is_none() && config.snapshot.s3.is_asked {
                        found.newer_own_data = Box::pin(newer_local_backup(config, &catalog, &mut found)).await;
                    }
                }

                // This comes last, because contested backups still prove that this server's data is outdated.
                let RestoreSituation { data, has_newer_backup, .. } = found.situation;
                let may_restore =
                    request.needs_backups || has_newer_backup || found.is_unused || data != LocalData::Intact;
                if may_restore && let Err(failure) = catalog.refuse_contested_newest().await {
                    found.newest = None;
                    found.backups_failure = Some(failure.to_report());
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
    let record = crate::record_in_use::load(data)?.unwrap_or_default();
    let members = if is_shared { 1 } else { record.member_count().max(1) };

    let peers = if is_shared {
        PeerCheck::default()
    } else {
        PeerCheck::survey(config, data, is_patient && status.is_none()).await?
    };

    let mut responding = peers.members_that_respond();
    let live = match status {
        Some(status) => live_revision(data, status, is_patient && responding.len() + 1 >= quorum(members)).await,
        None => None,
    };
    let activity = match (status, live) {
        (None, _) => ServerActivity::Stopped,
        (_, Some(_)) => ServerActivity::Serving,
        (_, None) => ServerActivity::WithoutQuorum,
    };

    // A cluster with a quorum knows its servers better than one survey does, which a busy server may miss.
    let servers = match status {
        Some(status) if activity == ServerActivity::Serving => &status.servers[..],
        _ => &[],
    };
    let is_reachable =
        |node: &String| servers.iter().any(|one| one.node == *node && one.reachable == Reachability::ControlApi);
    let (reachable, silent): (Vec<String>, Vec<String>) = peers.silent.iter().cloned().partition(is_reachable);
    responding.extend(reachable);

    let previous = last_replaced(data, &record, &peers)?;
    let state = if status.is_some() { data_state(data)? } else { data_checks::offline_data_state(data)? };
    found.situation = RestoreSituation {
        is_unfinished: is_restore_unfinished(data)?,
        activity,
        data: match state {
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
    // etcd acknowledges a write before it commits the write to the database file.
    found.revision = live.unwrap_or_else(|| revision::revision_in_use(data));
    found.responding = responding;
    found.cluster_id = record.cluster_id;
    Ok(())
}

/// Returns the revision from a linearizable read, or `None` without a quorum. If enough servers are running, it allows
/// time for an election.
async fn live_revision(data: &DataDir, status: &ServerStatus, may_elect: bool) -> Option<i64> {
    let begun = clock::monotonic();
    loop {
        let read = async { EtcdClient::connect(data, &status.local_client_url).await?.revision().await };
        if let Ok(Ok(revision)) = tokio::time::timeout(QUORUM_TIMEOUT, read).await {
            return Some(revision);
        }
        if !may_elect || begun.elapsed() >= ELECTION_TIMEOUT {
            return None;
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
        && (revision::database_revision(data) == 0 || log_end(data).is_err());

    if situation.data == LocalData::Damaged {
        found.fault = Some(ErrorReport::of(&ResetError::MissingWal(data.etcd())));
    } else if is_crashing {
        situation.data = LocalData::Damaged;
        found.fault = Some(ErrorReport::of(&UnreadableDatabase));
    } else if situation.data == LocalData::Intact && situation.activity == ServerActivity::Stopped {
        let of_data = data.clone();
        if let Some(fault) = blocking(move || data_checks::find_fault(&of_data)).await?? {
            situation.data = LocalData::Damaged;
            found.fault = Some(fault);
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

/// Treats intact data as damaged if one of the `marks` is about its member.
fn distrust_if_marked(data: &DataDir, marks: &[DoubtMark], found: &mut RecoveryAssessment) {
    let record = record_file::load(data).ok().flatten().unwrap_or_default();
    if found.situation.data == LocalData::Intact
        && let Some(difference) = difference_of(marks, &record.cluster_id, &record.member_id)
    {
        found.situation.data = LocalData::Damaged;
        found.fault = Some(ErrorReport::of(&WrongOwnData { difference, again: None }));
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use quorate_api::client::socket;
    use quorate_base::durable::{self, PRIVATE_DIR_MODE, PRIVATE_FILE_MODE};
    use quorate_base::host::HostFacts;
    use quorate_boltdb::membership::InitialMembership;
    use quorate_boltdb::wal;
    use quorate_config::{OptionOrigin, RawOptions, options};
    use tokio::io::AsyncReadExt as _;

    use super::*;

    const DATABASE: &[u8] = include_bytes!("../../../../fuzz/corpus/bolt/etcd-3.5");

    fn write(path: &Path, bytes: &[u8]) {
        durable::create_dir_all(path.parent().unwrap(), PRIVATE_DIR_MODE).unwrap();
        durable::write_file(path, bytes, PRIVATE_FILE_MODE).unwrap();
    }

    fn config_in(dir: &Path) -> Config {
        let (file, origin) = (dir.join("config.yaml"), OptionOrigin::CommandLine("data-dir".into()));
        write(&file, b"node-name: n1\n");
        let mut given = RawOptions { config: Some((file, origin.clone())), ..RawOptions::default() };
        given.set(&options::DATA_DIR, vec![dir.join("data").display().to_string()], origin);
        quorate_config::load_for_command(&given, &HostFacts::observe()).tentative.unwrap()
    }

    /// If etcd keeps restarting on a WAL with a bad checksum, `restore` must not plan a reset that relies on this data.
    #[tokio::test]
    async fn damage_is_found_on_a_stopped_and_on_a_crashing_server() {
        let members = InitialMembership::new(&[("n1".into(), vec!["https://n1:2380".into()])], "token").unwrap();
        let log = wal::new_log(members.members[0].id, &members);
        let mut bad_log = log.clone();
        bad_log[log.windows(8).position(|bytes| bytes == b"peerURLs").unwrap()] ^= 1;
        let zeros = vec![0; DATABASE.len()];
        for (what, log, database, expected, may_replace) in [
            ("intact", &log, DATABASE, LocalData::Intact, false),
            ("a bad checksum in the WAL", &bad_log, DATABASE, LocalData::Damaged, true),
            ("a database that cannot be opened", &log, &zeros, LocalData::Damaged, false),
            ("both", &bad_log, &zeros, LocalData::Damaged, true),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let config = config_in(dir.path());
            let data = config.data();
            write(&data.etcd_member().join("wal").join(wal::FIRST_SEGMENT_NAME), log);
            write(&data.etcd_bolt(), database);
            for activity in [ServerActivity::Stopped, ServerActivity::WithoutQuorum] {
                let situation = RestoreSituation { activity, data: LocalData::Intact, ..RestoreSituation::default() };
                let mut found = RecoveryAssessment { situation, ..RecoveryAssessment::default() };
                check_data(&config, &data, activity != ServerActivity::Stopped, &mut found).await.unwrap();
                assert_eq!(found.situation.data, expected, "{what}, {activity:?}: {:?}", found.fault);
            }
            assert_eq!(data_checks::find_damage(&data).is_some(), may_replace, "{what}");
        }
    }

    /// If the assessment's thread outlived the runtime of an exiting server, it would panic at its next timer.
    #[tokio::test]
    async fn assessment_stops_when_its_caller_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let (config, request) = (config_in(dir.path()), AssessRequest::default());
        durable::create_dir_all(&config.data().server(), PRIVATE_DIR_MODE).unwrap();
        let silent_server = socket::bind(&config.data()).unwrap();
        let (mut connection, _) = tokio::select! {
            found = assess(&config, &request) => panic!("the server has not responded: {:?}", found.err()),
            accepted = silent_server.accept() => accepted.unwrap(),
        };
        let closed = tokio::time::timeout(STATUS_TIMEOUT / 2, connection.read_to_end(&mut Vec::new())).await;
        assert!(closed.is_ok(), "the assessment is still waiting for the status");
    }
}
