//! Retires this server's data, so that its next start joins the cluster of the other servers as a new member.
//!
//! A starting server does this if its data is outdated, and an operator does it with `--rejoin` to resolve a conflict.
//! The data is only moved aside, and is never deleted here.

use std::collections::BTreeSet;
use std::path::PathBuf;

use quorate_base::datadir::DataDir;
use quorate_base::durable::DirError;
use quorate_base::error::{ActionCondition, Advice, AdvisedAction, AppError, ServiceVerb, diagnostic, system_error};
use quorate_base::job::blocking;
use quorate_base::raft::LogPosition;
use quorate_base::{clock, faults};
use quorate_config::Config;
use quorate_etcd::cluster::agreement_file;
use quorate_etcd::cluster::record_file;
use quorate_etcd::data_state::{LogEnd, log_end, writes_after};
use quorate_plan::agreement::DataDifference;
use quorate_plan::cluster_record::{ClusterRecord, MemberIdentity};
use quorate_plan::command::CliInvocation;
use quorate_plan::recovered::RecoveredData;
use quorate_plan::rejoin::{DivergedCluster, SurveyRequest, previous_to_join, servers_to_join};
use quorate_plan::restore::{RetiredReason, lacking};

use crate::first_start;
use crate::listed_servers::{AcceptingServer, ListedServers};
use crate::options::RecoveryOptions;
use crate::report::RecoveryReport;
use crate::retired::{MissingWrites, RetiredNote};
use crate::survey::ClusterSurvey;
use crate::workspace::RecoveryDirs;
use crate::{retired, survey};

/// The error for servers whose clusters have diverged, so that an operator must choose which data to keep.
#[derive(Debug, thiserror::Error)]
pub enum ClusterConflict {
    #[error(
        "this server has data from cluster {own}, but {} a different cluster that does not descend from it. Either \
         the cluster was reset on more than one server, or the two clusters are unrelated",
        nodes_with_serve_verb(&other.nodes)
    )]
    /// Other servers serve a cluster that does not descend from this server's cluster, or several such clusters.
    Separate { own: String, other: DivergedCluster, invocation: CliInvocation },
    /// Both sides have acknowledged writes since the reset.
    #[error(
        "{} the same cluster with different data, because the cluster was reset or restored on one side while the \
         other side still had quorum",
        nodes_with_serve_verb(&other.nodes)
    )]
    BothServe { other: DivergedCluster, invocation: CliInvocation },
}

fn nodes_with_serve_verb(nodes: &[String]) -> String {
    let verb = if nodes.len() == 1 { "serves" } else { "serve" };
    format!("{} {verb}", nodes.join(" and "))
}

diagnostic! { ClusterConflict {
    Self::Separate { other, invocation, .. } => ClusterConflict(other.advice_after_refusal(invocation)),
    Self::BothServe { other, invocation } => ClusterConflict(other.advice(invocation)),
}}

/// The error for `--rejoin` if there is no other cluster for this server to join.
#[derive(Debug, thiserror::Error)]
#[error(
    "there is no cluster to rejoin, because no reachable server is serving a different version of this cluster. \
     Nothing was changed"
)]
struct NothingToJoin;

diagnostic!(NothingToJoin => ServerUnreachable({
    let start = AdvisedAction::service(ServiceVerb::Start);
    let text = format!(
        "if `quorate status` no longer reports a conflict, start this server if it is stopped: {start}. Otherwise, \
         first start the server whose data you want to keep, and check that it is reachable"
    );
    Advice::new(text, [start])
}));

/// Returns the cluster record or, if it was lost, a minimal record built from the IDs in the WAL. Returns `None` if
/// this server was never in a cluster.
pub async fn record_or_wal_identity(
    data: &DataDir,
    record: Option<&ClusterRecord>,
) -> Result<Option<ClusterRecord>, AppError> {
    if let Some(record) = record {
        return Ok(Some(record.clone()).filter(|record| record.was_healthy() || record.joining.is_some()));
    }
    let data = data.clone();
    // Ignore an unreadable WAL here, because etcd reports the problem when it starts.
    let end = blocking(move || log_end(&data)).await?.ok().flatten();
    Ok(end.map(|LogEnd { identity: MemberIdentity { cluster_id, member_id }, .. }| ClusterRecord {
        cluster_id,
        member_id,
        ..ClusterRecord::default()
    }))
}

/// Implements `--rejoin`, with which an operator resolves a conflict in favour of the other servers. Retires the local
/// data, so that the next start joins their cluster.
///
/// The caller must hold the lock on the data directory, and etcd must not be running.
///
/// # Errors
/// Fails without changing anything unless exactly one other incarnation of the cluster is serving, or one of the two
/// sides is waiting for this choice.
pub(crate) async fn retire_for_others(
    config: &Config,
    data: &DataDir,
    options: &RecoveryOptions,
) -> Result<RecoveryReport, AppError> {
    let record = record_file::load(data)?;
    let record = record_or_wal_identity(data, record.as_ref()).await?.ok_or(NothingToJoin)?;
    let own = survey::own_member_lenient(data, &record, true).await?;

    let mut servers = survey::other_servers(config, Some(&record));
    servers.extend(survey::former_servers(&record));
    servers.extend(record.rivals.iter().filter_map(|url| url.parse().ok()));
    let mut survey = ClusterSurvey::new(config);
    survey.query(data, &servers, &[], &SurveyRequest::of(&record.member_id, &own), |_| false).await;
    let answers = survey.answers();
    let targets = servers_to_join(&own, &answers);

    let (cluster_id, mut nodes) = match (targets.first(), previous_to_join(&own, &answers).cloned()) {
        (Some(first), _) => (first.cluster_id.clone(), targets.iter().map(|answer| answer.node.clone()).collect()),
        // The previous cluster has writes that this server lacks, whether or not it is serving right now.
        (None, Some(previous)) => (previous.cluster_id, previous.nodes),
        (None, None) => return leave_separate_cluster(config, data, &record, options, &survey).await,
    };
    nodes.sort();
    nodes.dedup();
    if targets.iter().any(|answer| answer.has_quorum && answer.cluster_id != cluster_id) {
        return Err(SeveralClusters(nodes).into());
    }

    let known = match targets.first() {
        _ if own.unserved.as_ref().is_some_and(RecoveredData::has_no_own_writes) => None,
        Some(there) => there.known_until(&own),
        None => Some(LogPosition::default()),
    };
    let missing = match known {
        Some(known) => count_writes_after(data, known).await?,
        None => None,
    };
    let mut report = RecoveryReport { is_rejoin: true, serving: nodes, ..RecoveryReport::default() };
    if let Some(writes) = missing {
        report.notes.push(format!("this server's data has {} that the cluster does not have", lacking(writes)));
    }
    if let Some(waiting) = targets.iter().find(|answer| !answer.has_quorum) {
        report.notes.push(format!(
            "{} is not serving, because it is waiting for your choice. Run `quorate status` there, and follow the \
             steps that keep its data",
            waiting.node
        ));
    }

    if !options.dry_run {
        let clusters: BTreeSet<&String> = targets.iter().map(|answer| &answer.cluster_id).collect();
        let urls = if clusters.is_empty() {
            servers
        } else {
            clusters.into_iter().flat_map(|id| survey.urls_in_cluster(id)).collect()
        };
        let control_urls: Vec<String> = urls.iter().map(ToString::to_string).collect();

        let joining = JoinTarget { cluster_id: &cluster_id, control_urls: &control_urls };
        let missing = missing.map(|writes| MissingWrites { writes });
        report.old = retire_data(data, &record, joining, RetiredReason::Rejoin, missing)?;
    }

    Ok(report)
}

/// Implements `--rejoin` for the only member of a cluster that has nothing in common with the cluster in `server`.
async fn leave_separate_cluster(
    config: &Config,
    data: &DataDir,
    record: &ClusterRecord,
    options: &RecoveryOptions,
    survey: &ClusterSurvey,
) -> Result<RecoveryReport, AppError> {
    let nothing = || NothingToJoin.into();
    if record.member_count() > 1 || !data.cluster().exists() {
        return Err(nothing());
    }

    let listed = ListedServers::ask(config, "").await;
    let is_unrelated = |server: &&AcceptingServer| {
        survey.is_untrusted(&server.url) || record.lives.iter().all(|life| life.cluster_id != server.cluster_id)
    };
    let mut others: Vec<&AcceptingServer> = listed.in_other_cluster(&record.cluster_id).filter(is_unrelated).collect();
    let has_other_token = config.token.as_ref().is_some_and(|given| quorate_pki::token::check(data, given).is_err());
    if others.is_empty() && has_other_token && config.is_founder() {
        // The other founders cannot create their cluster without this server.
        others.extend(listed.accepting.iter().filter(|server| server.cluster_id.is_empty()));
    }

    let Some(first) = others.first() else {
        return Err(listed.failures.into_iter().find(|error| !error.is_temporary()).map_or_else(nothing, Into::into));
    };
    let serving: Vec<String> = others.iter().map(|server| server.url.to_string()).collect();
    if others.iter().any(|server| server.cluster_id != first.cluster_id) {
        return Err(SeveralClusters(serving).into());
    }

    let mut notes = vec!["this server takes that cluster's CAs, so its clients need new certificates".to_owned()];
    if first.cluster_id.is_empty() {
        if !options.intent.is_forced() && !first_start::is_unused(data, !options.dry_run) {
            return Err(NoClusterYet(serving).into());
        }
        notes.push("those servers have no cluster yet, so the new cluster has none of this server's data".to_owned());
    }

    let old = if options.dry_run { None } else { first_start::leave_cluster(data)? };
    Ok(RecoveryReport { is_rejoin: true, serving, old, notes, ..RecoveryReport::default() })
}

#[derive(Debug, thiserror::Error)]
#[error(
    "there is no cluster on {} yet, so --rejoin would replace this server's data with a new, empty cluster; nothing was \
     changed",
    .0.join(" and ")
)]
struct NoClusterYet(Vec<String>);

diagnostic!(NoClusterYet => ClusterConflict({
    let show = AdvisedAction::quorate(["token", "show"]).when(ActionCondition::KeepThisSide);
    let force = AdvisedAction::repeat_with(["--force"]).when(ActionCondition::LossAccepted);
    let text = format!(
        "to keep the data, configure this server's token on every server, and start them. To print it: {show}. To \
         continue with an empty cluster, add {force}"
    );
    Advice::new(text, [show, force])
}));

#[derive(Debug, thiserror::Error)]
#[error("{} are in different clusters, so this server cannot tell which to join; nothing was changed", .0.join(" and "))]
struct SeveralClusters(Vec<String>);

diagnostic!(SeveralClusters => ClusterConflict(
    "choose the cluster to keep, and first stop quorate on every server of the other clusters. Once only one \
     cluster is serving, the stopped servers can rejoin it"
));

/// Returns the number of client writes in the local log after the entry `known`, or `None` if there are no such writes.
pub async fn count_writes_after(data: &DataDir, known: LogPosition) -> Result<Option<u64>, AppError> {
    let data = data.clone();
    let count = move || {
        let Some(member) = data.open_member()? else { return Ok::<_, DirError>(None) };
        writes_after(&member, known)
    };
    Ok(blocking(count).await??)
}

/// The cluster that a server will join after its data has been retired.
#[derive(Clone, Copy, Debug)]
pub struct JoinTarget<'a> {
    /// The cluster ID in hexadecimal.
    pub cluster_id: &'a str,
    /// The control URLs of that cluster's servers, if they are known.
    pub control_urls: &'a [String],
}

/// Retires the current data, and then records that this server is about to join a cluster. Returns the new location of
/// the data, if there was any.
///
/// `missing` is set if the data has writes that the cluster lacks. If this function is interrupted, the next start
/// repeats or continues it.
pub fn retire_data(
    data: &DataDir,
    record: &ClusterRecord,
    joining: JoinTarget<'_>,
    reason: RetiredReason,
    missing: Option<MissingWrites>,
) -> Result<Option<PathBuf>, AppError> {
    quorate_base::durable::remove_file(&data.first_start())?;

    // A member that was ahead may have the only complete copy. The number of its writes is unknown.
    let was_ahead = agreement_file::difference_of(data, record) == Some(DataDifference::Ahead);
    let missing = missing.or(was_ahead.then_some(MissingWrites { writes: 0 }));

    let dirs = RecoveryDirs::of(data)?;
    if let (Some(dirs), Some(missing)) = (&dirs, missing) {
        // Mark the data before retiring it, so that it can never be pruned like other retired data.
        retired::keep(dirs, missing)?;
    }
    if let Some(dirs) = &dirs
        && let Some(dir) = dirs.dir.open_dir(&dirs.name)?
    {
        // Store the cluster record with the data, so that an undo can tell that there were other servers.
        let label =
            ClusterRecord { removal: None, announced: None, distrusted: None, distrusted_by: None, ..record.clone() };
        retired::write_record(&dir, &label)?;
        retired::write_note(&dir, &RetiredNote { reason: Some(reason), ..RetiredNote::default() })?;
    }

    let to = dirs.map(|dirs| dirs.retire(clock::unix_seconds(clock::now()))).transpose()?.flatten();
    faults::point("return::retired").map_err(system_error("rejoin the cluster"))?;
    record_file::change(data, |_| {
        Ok::<_, AppError>(Some(record.for_rejoin(joining.cluster_id, joining.control_urls)))
    })?;
    Ok(to)
}
