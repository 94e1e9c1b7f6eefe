//! Guards a reset or restore on this server against splitting the cluster.
//!
//! [`PeerCheck`] asks the other servers whether there is a reason not to go ahead. The servers that respond
//! receive the [`ResetAnnouncement`] once all checks have passed.
//!
//! An unreachable server cannot object. It may be gone for good, or it may still be serving clients behind a network
//! partition, so the final report names it and explains how to undo the operation.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::client::{ControlCredentials, RemoteConnection, RemoteError};
use quorate_api::endpoints;
use quorate_base::clock;
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, ErrorCode};
use quorate_base::shell::quote;
use quorate_config::Config;
use quorate_config::server_url::ServerUrl;
use quorate_etcd::binary;
use quorate_etcd::cluster::agreement_file;
use quorate_etcd::cluster::record_file;
use quorate_etcd::data_state::has_data;
use quorate_plan::agreement::DataDifference;
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::doubt::difference_of;
use quorate_plan::rejoin::{LocalMemberState, SurveyAnswer, SurveyRequest};
use quorate_plan::reset_check;
use quorate_plan::reset_check::WrongOwnData;
use quorate_plan::reset_check::{AnnounceRequest, ResetRefusal};
use quorate_snapshot::catalog::records;
use quorate_snapshot::store::s3::Bucket;
use quorate_snapshot::store::s3::store::S3Store;

use crate::announcement::ResetAnnouncement;
use crate::journal::OperationKind;
use crate::options::{RecoveryAction, RecoveryOptions, RecoveryProcess};
use crate::survey;
use crate::survey::ClusterSurvey;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for the other servers to elect a leader, if enough of them are running to form a quorum.
pub(super) const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// What a server in the `server` option says to a new server, which has no cluster record and only has the token.
enum ConfiguredServer {
    /// This node has a quorum.
    Serving(String),
    /// This node is running etcd on its data, but has no quorum.
    Surviving(String),
    /// This host does not respond.
    Silent(String),
}

/// Checks whether a server whose last health check has passed still has a quorum, or gets a new leader within
/// `patience`. Without proof of a loss, the server counts as having a quorum.
async fn still_has_quorum(connection: &mut RemoteConnection, patience: Duration) -> bool {
    // A survey makes a linearizable read, whereas the server's health and status can be several seconds old.
    let begun = clock::monotonic();
    while let Ok(answer) = connection.post(endpoints::SURVEY, &SurveyRequest::default()).await {
        if answer.has_quorum {
            return true;
        }
        if begun.elapsed() >= patience {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    // That read also fails if the cluster is only slow.
    let status = connection.get(endpoints::FRESH_STATUS).await;
    !status.is_ok_and(|status| status.problems.iter().any(|problem| problem.code == ErrorCode::NoQuorum))
}

/// Queries the servers in the `server` option, unless no token is configured. This check stops a new server from
/// creating a second cluster. If `is_patient` is set, it waits for an election.
async fn query_configured_servers(config: &Config, is_patient: bool) -> Vec<ConfiguredServer> {
    let Some(token) = &config.token else { return Vec::new() };
    let credentials = &ControlCredentials::Token(token.clone());
    let patience = if is_patient { ELECTION_TIMEOUT } else { Duration::ZERO };

    let asked = config.servers.iter().filter(|url| !config.is_own(url)).map(|url| async move {
        let answer = async {
            let mut connection = RemoteConnection::open(url, credentials).await?;
            match connection.get(endpoints::CLUSTER).await {
                Ok(info) if still_has_quorum(&mut connection, patience).await => {
                    Ok(ConfiguredServer::Serving(info.node))
                }
                Ok(info) => Ok(ConfiguredServer::Surviving(info.node)),
                Err(error) => match connection.get(endpoints::POLLED_STATUS).await {
                    Ok(status) => Ok(ConfiguredServer::Surviving(status.node)),
                    Err(_) => Err(error),
                },
            }
        };
        let answer: Result<_, RemoteError> = answer.await;
        answer.map_or_else(|error| error.is_temporary().then(|| ConfiguredServer::Silent(url.host.clone())), Some)
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// Returns the command line that repeats this operation with `--force`.
fn forced_command(config: &Config, options: &RecoveryOptions) -> String {
    let migrate = |arguments: String| {
        let command = config.invocation.command("datastore migrate");
        let flags = config.invocation.server_flags();
        format!("{command}{flags} {arguments} --force")
    };
    let act = match &options.action {
        // The source is not repeated, because it may contain a password.
        RecoveryAction::Import { replace, .. } => {
            return migrate(format!("--from=SOURCE{}", if *replace { " --replace" } else { "" }));
        }
        RecoveryAction::Migrate { to } => return migrate(format!("--to={}", to.word())),
        RecoveryAction::Reset => "--cluster-reset".to_owned(),
        RecoveryAction::Restore { backup } => format!("--cluster-reset --cluster-reset-restore-path={}", quote(backup)),
        RecoveryAction::Undo { to: Some(name) } => format!("--undo-reset={}", quote(name)),
        RecoveryAction::Undo { to: None } => "--undo-reset".to_owned(),
        RecoveryAction::Rejoin => "--rejoin".to_owned(),
    };
    let yes = if options.caller == RecoveryProcess::Server { " --yes" } else { "" };
    config.invocation.server(&format!("{act}{} --force{yes}", options.flags()))
}

/// The result of asking the other servers whether a reset or restore may go ahead.
#[derive(Debug, Default)]
pub(super) struct PeerCheck {
    own: LocalMemberState,
    answers: Vec<SurveyAnswer>,
    /// The servers that are still in the incarnation that this operation ends, and so must be notified.
    urls: Vec<ServerUrl>,
    /// The nodes of this cluster that did not respond.
    pub(super) silent: Vec<String>,
    /// For a server without a cluster record, the configured servers that have a quorum.
    configured_serving: Vec<String>,
    /// For a server without a cluster record, the configured servers that have data but no quorum.
    survivors: Vec<String>,
    /// The error from a server of this cluster that has newer CAs, and therefore rejects this server.
    newer_cas: Option<RemoteError>,
}

/// Returns how this server's member was found to differ from a quorum, if it was. The server may have stopped before it
/// learned of that, so the bucket is asked too.
async fn own_difference(config: &Config, data: &DataDir, record: &ClusterRecord) -> Option<DataDifference> {
    let known = agreement_file::difference_of(data, record);
    if known.is_some() || !config.snapshot.s3.is_on || record.member_count() < 2 {
        return known;
    }

    let connecting = Bucket::connect(config.snapshot.s3.target().ok()?, None);
    let bucket = tokio::time::timeout(records::MARKS_TIMEOUT, Box::pin(connecting)).await.ok()?.ok()?;
    let marks = records::try_marks_in_bucket(&S3Store::new(bucket, data)).await;
    difference_of(&marks, &record.cluster_id, &record.member_id)
}

impl PeerCheck {
    /// Asks the other servers whether the operation may go ahead. Changes nothing.
    ///
    /// # Errors
    /// Fails if a response shows that the operation is unsafe, unless `--force` was given.
    pub(super) async fn ask(
        config: &Config,
        data: &DataDir,
        kind: OperationKind,
        options: &RecoveryOptions,
    ) -> Result<Self, AppError> {
        // Servers on a shared database follow whatever the database contains, so there is nothing to ask them.
        if binary::datastore(config, data).is_shared() {
            return Ok(Self::default());
        }

        let force = options.intent.is_forced();
        if !force && kind == OperationKind::Undo {
            let target = crate::retired::find(data, options.action.undo_target())?;
            let record = target.and_then(|(_, held)| crate::retired::read_record(&held.dir).ok()?);
            if let Some(difference) = record.and_then(|record| agreement_file::difference_of(data, &record)) {
                return Err(WrongOwnData { difference, again: Some(forced_command(config, options)) }.into());
            }
        }
        if !force {
            crate::adopt::require_unmanaged_stopped(&record_file::load(data)?.unwrap_or_default()).await?;
        }

        let mut peers = Self::survey(config, data, !force).await?;
        // An undo counts as a restore, because it also replaces the data.
        let is_restore = kind != OperationKind::Reset;
        let again = forced_command(config, options);
        if !peers.configured_serving.is_empty() && !force {
            return Err(ResetRefusal::HasQuorum { nodes: peers.configured_serving, is_restore, again }.into());
        }
        if let Some(newer) = peers.newer_cas.take()
            && !force
        {
            return Err(newer.into());
        }

        let record = record_file::load(data)?.unwrap_or_default();
        if !is_restore
            && !force
            && let Some(difference) = own_difference(config, data, &record).await
        {
            return Err(WrongOwnData { difference, again: Some(again) }.into());
        }

        // The operator has given up any newer data on an excluded server, and a wrong member's data cannot be used.
        let mut marks = agreement_file::load(data).marks;
        marks.retain(|mark| record.servers.iter().any(|server| mark.is_about(&record.cluster_id, &server.member_id)));
        let is_unusable = |node: &String| options.excluded.contains(node) || marks.iter().any(|one| one.node == *node);
        let mut answers = peers.answers.clone();
        for answer in answers.iter_mut().filter(|answer| is_unusable(&answer.node)) {
            answer.last_entry = None;
        }
        match reset_check::check(&peers.own, &answers, is_restore, &again) {
            Err(refusal) if !force => return Err(refusal.into()),
            Err(refusal) => {
                tracing::warn!(because = %refusal, "continuing despite the other servers, because --force was given");
            }
            Ok(()) => {}
        }

        Ok(peers)
    }

    /// Collects the other servers' responses. If `is_patient` is set, it waits for slow servers and for an election.
    pub(super) async fn survey(config: &Config, data: &DataDir, is_patient: bool) -> Result<Self, AppError> {
        let mut record = record_file::load(data)?.filter(ClusterRecord::was_healthy);
        if record.is_some() && !config.servers.is_empty() && crate::first_start::is_unused(data, false) {
            record = None;
        }

        let Some(record) = record else {
            let mut peers = Self::default();
            for server in query_configured_servers(config, is_patient).await {
                match server {
                    ConfiguredServer::Serving(node) => peers.configured_serving.push(node),
                    ConfiguredServer::Surviving(node) => peers.survivors.push(node),
                    ConfiguredServer::Silent(host) => peers.silent.push(host),
                }
            }
            return Ok(peers);
        };

        let servers = survey::other_servers(config, Some(&record));
        let former = survey::former_servers(&record);
        if servers.is_empty() && former.is_empty() {
            return Ok(Self::default());
        }

        // If the data is damaged, its log is left out of the comparison.
        let has_log = has_data(data) || crate::vote::previous_member(data).is_some();
        let own = survey::own_member_lenient(data, &record, has_log).await?;
        let request = SurveyRequest { with_last_entry: true, ..SurveyRequest::of(&record.member_id, &own) };

        let begun = clock::monotonic();
        let mut survey = loop {
            let mut survey = ClusterSurvey::new(config);
            survey.query(data, &servers, &former, &request, |_| false).await;

            // If enough servers are running for a quorum, they may be electing a new leader because this server has
            // just been stopped.
            let is_electing = reset_check::may_get_quorum(&own, &survey.answers(), record.member_count());
            let is_undecided = is_electing || survey.is_incomplete;
            if !is_patient || !is_undecided || begun.elapsed() >= ELECTION_TIMEOUT {
                break survey;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };

        let mut silent = reset_check::silent(&record, |url| {
            url.parse().is_ok_and(|url: ServerUrl| !survey.is_missing_any(std::slice::from_ref(&url)))
        });
        let urls = survey.reset_recipients(&own);
        let answers = survey.answers();
        let newer_cas = survey.newer_cas.take();
        // The record lacks the control URL of a server that has only just joined.
        silent.retain(|node| !answers.iter().any(|answer| answer.node == *node && answer.cluster_id == own.cluster_id));
        Ok(Self { own, answers, urls, silent, newer_cas, ..Self::default() })
    }

    /// Returns the other nodes that have a quorum, in this cluster or in an incarnation that has followed it.
    pub(super) fn nodes_serving(&self) -> Vec<String> {
        let is_related = |answer: &&SurveyAnswer| {
            answer.cluster_id == self.own.cluster_id
                || answer.is_undone_by(&self.own)
                || (answer.end_record_of(&self.own).is_some() && !self.own.has_outlived(answer))
        };
        let serving = self.answers.iter().filter(is_related).filter(|answer| answer.has_quorum);
        serving.map(|answer| answer.node.clone()).chain(self.configured_serving.iter().cloned()).collect()
    }

    /// Checks whether any server has responded with a quorum, whichever cluster it is in.
    pub(super) fn is_any_serving(&self) -> bool {
        !self.configured_serving.is_empty() || self.answers.iter().any(|answer| answer.has_quorum)
    }

    /// Returns the other members of this cluster that have responded.
    pub(super) fn members_that_respond(&self) -> Vec<String> {
        let members = self.answers.iter().filter(|answer| answer.cluster_id == self.own.cluster_id);
        members.map(|answer| answer.node.clone()).collect()
    }

    /// Returns a node whose data is newer than this server's data.
    pub(super) fn fresher_node(&self) -> Option<String> {
        let members = self.answers.iter().filter(|answer| answer.cluster_id == self.own.cluster_id);
        // A server whose database is damaged still has its log, but cannot recover the cluster.
        let fresher = members.filter(|answer| answer.last_entry > self.own.last_entry);
        let fresher =
            fresher.max_by_key(|answer| (answer.revision.is_some() && !answer.is_crashing, answer.last_entry));
        fresher.map(|answer| &answer.node).or(self.survivors.first()).cloned()
    }

    /// Returns the nodes that have a quorum in the cluster with this ID.
    pub(super) fn nodes_with_quorum(&self, cluster_id: &str) -> Vec<String> {
        let serving = self.answers.iter().filter(|answer| answer.has_quorum && answer.cluster_id == cluster_id);
        serving.map(|answer| answer.node.clone()).collect()
    }
}

impl PeerCheck {
    /// Returns the announcement of this operation for the servers that have responded. Stopped servers are not
    /// notified.
    pub(super) fn announcement(&self, config: &Config, options: &RecoveryOptions) -> ResetAnnouncement {
        let request = AnnounceRequest {
            cluster_id: self.own.cluster_id.clone(),
            node: config.node_name.clone(),
            at: clock::rfc3339(clock::now()),
            is_withdrawn: false,
            is_forced: options.intent.is_forced(),
        };
        ResetAnnouncement::new(self.urls.clone(), request, forced_command(config, options))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intact_server_is_preferred_to_a_damaged_server_with_the_same_log() {
        let last_entry = serde_json::from_str(r#"{"term": 2, "index": 9}"#).unwrap();
        let answer =
            |node: &str, revision| SurveyAnswer { node: node.into(), last_entry, revision, ..SurveyAnswer::default() };
        let peers =
            PeerCheck { answers: vec![answer("intact", Some(5)), answer("damaged", None)], ..PeerCheck::default() };
        assert_eq!(peers.fresher_node().as_deref(), Some("intact"));
    }
}
