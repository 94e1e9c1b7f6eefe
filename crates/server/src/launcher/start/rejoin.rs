//! Surveys the other servers before etcd starts, to check that the local data still belongs to the cluster.
//!
//! `quorate_plan::rejoin` makes the decision, and this module carries it out. Outdated data is moved aside.
//! Startup then continues as if the server had no data, so it rejoins as a new member.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_base::datadir::DataDir;
use quorate_base::datastore_endpoint::EtcdUrl;
use quorate_base::error::{ActionCondition, Advice, AdvisedAction, AppError, ErrorCode, ErrorReport, verbatim};
use quorate_base::job::blocking;
use quorate_base::log_throttle::LogThrottle;
use quorate_base::text::escape_control;
use quorate_base::{clock, log_failure, random, systemd};
use quorate_config::Config;
use quorate_config::server_url::ServerUrl;
use quorate_etcd::cluster::record_file;
use quorate_pki::token_holder::TokenHolder;
use quorate_plan::cluster_record::{ClusterRecord, DistrustCause};
use quorate_plan::command::{advise, listed};
use quorate_plan::recovered::{PreviousCluster, RecoveredData, StartBlocked};
use quorate_plan::rejoin;
use quorate_plan::rejoin::{
    DivergedCluster, LocalMemberState, RejoinDecision, ReplaceReason, SurveyAnswer, SurveyHistory, SurveyRequest,
    WaitReason,
};
use quorate_plan::restore::RetiredReason;
use quorate_plan::start::DataState;
use quorate_recovery::late_writes::LateWriteCheck;
use quorate_recovery::rejoin::{ClusterConflict, JoinTarget, count_writes_after, record_or_wal_identity, retire_data};
use quorate_recovery::retired::MissingWrites;
use quorate_recovery::survey::ClusterSurvey;
use quorate_recovery::{first_start, survey, unserved};
use quorate_services::cluster::survey::StartingServer;

use crate::http::remote::ServerTls;
use crate::launcher::start::remote_listener::RemoteListener;
use crate::launcher::start::{ports, removed};

/// The delay between two surveys while this server is waiting for a quorum.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between two surveys of servers that may be starting right now.
const STARTING_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a wait for another starting server is not reported.
const QUIET_RIVAL_PERIOD: Duration = Duration::from_secs(2);

/// The inputs for checking this server's data against the other servers.
struct RejoinCheck<'a> {
    config: &'a Config,
    data: &'a DataDir,
    record: &'a ClusterRecord,
    state: DataState,
    /// The other servers of the cluster, which startup waits for.
    servers: Vec<ServerUrl>,
    /// The servers from before the last reset or restore. They are surveyed, but not waited for.
    former: Vec<ServerUrl>,
    /// What this server tells the servers that survey it.
    responder: Arc<StartingServer>,
}

/// The outcome of checking this server's data against the other servers.
#[derive(Debug, Default)]
pub(in crate::launcher) struct RejoinOutcome {
    /// True if the data was retired, so that the caller must inspect the disk again.
    pub(in crate::launcher) is_retired: bool,
    /// True if another server has a quorum for this server's cluster.
    pub(in crate::launcher) others_serve: bool,
    /// The remote listener, which responds to the surveys of servers that are starting at the same time.
    pub(in crate::launcher) remote: Option<RemoteListener>,
    /// Set if other servers are serving a different incarnation of the cluster.
    pub(in crate::launcher) other_life: Option<DivergedCluster>,
}

/// Surveys the other servers, if there are any, and retires the local data if it is outdated. Waits for as long as it
/// is unsafe to start etcd.
///
/// The caller must hold the lock on the data directory, and etcd must not be running.
///
/// # Errors
/// Fails if this server was removed from its cluster, or if an operator must choose between two clusters.
pub(in crate::launcher) async fn reconcile_data(
    config: &Config,
    data: &DataDir,
    state: DataState,
    record: Option<&ClusterRecord>,
) -> Result<RejoinOutcome, AppError> {
    // Neither a flag nor a shorter `server` option gets a recovered server past the check of its first start.
    let unserved = if state == DataState::Present {
        let data = data.clone();
        blocking(move || unserved::load(&data)).await?
    } else {
        None
    };
    let is_wanted =
        unserved.is_some() || (matches!(state, DataState::Present | DataState::MissingWal) && !config.new_cluster);

    // The host of a member that has not been adopted has no launcher to wait for.
    let unmanaged = record.into_iter().flat_map(ClusterRecord::unmanaged_servers).flat_map(|server| &server.peer_urls);
    let hosts: Vec<String> = unmanaged.filter_map(|url| Some(EtcdUrl::parse(url, true).ok()?.host)).collect();
    let (mut former, servers): (Vec<_>, Vec<_>) =
        survey::other_servers(config, record).into_iter().partition(|url| hosts.contains(&url.host));
    former.extend(record.map_or_default(survey::former_servers));

    // A recovered server must answer the servers that know it, even if it knows none of them.
    let expects_others = record.is_some_and(|record| record.expects_others)
        || unserved.is_some_and(|recovered| config.is_remote_configured || recovered.blocked_by.is_some());
    if !is_wanted || (servers.is_empty() && former.is_empty() && !expects_others) {
        return Ok(RejoinOutcome::default());
    }
    let Some(record) = record_or_wal_identity(data, record).await? else { return Ok(RejoinOutcome::default()) };
    let responder = Arc::new(StartingServer::new(config.node_name.clone(), data.clone(), record.clone()));
    let settling = RejoinCheck { config, data, record: &record, state, servers, former, responder };
    let remote = settling.start_survey_listener();
    Ok(RejoinOutcome { remote, ..settling.run().await? })
}

impl RejoinCheck<'_> {
    /// `rejecting` collects the servers that have rejected the token.
    async fn query_servers(
        &self,
        survey: &mut ClusterSurvey,
        own: &LocalMemberState,
        rejecting: &mut BTreeSet<ServerUrl>,
    ) {
        let request = SurveyRequest::of(&self.record.member_id, own);
        survey.query(self.data, &self.servers, &self.former, &request, |answer| rejoin::is_decisive(own, answer)).await;
        if own.unserved.is_some() {
            survey.query_with_token(self.config, &request, rejecting).await;
        }
    }

    /// Starts the remote listener, so that servers that are starting at the same time can survey this server. Problems
    /// with the port or the certificates are ignored here, and reported later during startup.
    fn start_survey_listener(&self) -> Option<RemoteListener> {
        let port = ports::bind_remote(self.config).ok()?;
        let token = TokenHolder::new(quorate_pki::token::load(self.data).ok()?).ok()?;
        let remote = RemoteListener::start(port, token, self.data, ServerTls::load(self.data).ok()?).ok()?;
        remote.serve_starting(&self.responder);
        Some(remote)
    }

    /// Repeats the survey until it is safe to keep the data or to retire it.
    async fn run(&self) -> Result<RejoinOutcome, AppError> {
        let (mut own, unusable) = self.own_member().await?;
        self.store_last_quorum(&own).await?;
        let mut bucket_check = self.start_bucket_check(&own);
        if let Some(recovered) = &mut own.unserved {
            self.add_digest(recovered).await?;
        }

        let mut rejecting = BTreeSet::new();
        let mut waiting = LogThrottle::default();
        let mut history = SurveyHistory::default();
        let mut survey = ClusterSurvey::new(self.config);
        let begun = clock::monotonic();
        let timeout = own.answer_timeout(clock::unix_seconds(clock::now()));

        loop {
            self.query_servers(&mut survey, &own, &mut rejecting).await;
            let answers = survey.answers();
            if let Some(newer) = survey.newer_cas.take()
                && answers.is_empty()
            {
                return Err(newer.into());
            }

            let is_decided = answers.iter().any(|answer| rejoin::is_decisive(&own, answer));
            let decision = history.decide(&own, &answers, unusable.is_none(), begun.elapsed());

            // Another server may have relied on this server's wait while the answers were being collected.
            let keeps_claim = decision.keeps_claim() && unusable.is_none();
            let was_waiting = self.responder.is_waiting.swap(!keeps_claim, Ordering::SeqCst);
            if keeps_claim && was_waiting {
                survey = ClusterSurvey::repeated(self.config);
                continue;
            }

            let (why, next) = match (decision, unusable.as_deref()) {
                (RejoinDecision::Start, None)
                    if is_decided || !survey.is_missing_any(&self.servers) || begun.elapsed() >= timeout =>
                {
                    let has_silent = survey.is_missing_any(&self.servers) || survey.is_missing_any(&self.former);
                    let Some(check) = bucket_check.take().filter(|_| has_silent) else {
                        return self.keep_data(&own, &answers);
                    };

                    // The servers that do not respond may still reach the bucket.
                    let checked_at = clock::monotonic();
                    if let (Some(previous), Some(recovered)) = (check.writing_cluster().await, &mut own.unserved) {
                        self.record_block(recovered, &previous).await?;
                    } else if checked_at.elapsed() < RETRY_INTERVAL {
                        return self.keep_data(&own, &answers);
                    }
                    survey = ClusterSurvey::repeated(self.config);
                    continue;
                }
                (RejoinDecision::Start, None) => {
                    if begun.elapsed() >= RETRY_INTERVAL {
                        self.log_waiting(&survey, timeout, &mut waiting);
                    }
                    tokio::time::sleep(STARTING_RETRY_INTERVAL).await;
                    continue;
                }
                (RejoinDecision::Start, Some(why)) => match self.postponed_until(&answers) {
                    None if is_decided => {
                        return self.retire(&own.cluster_id, &survey, why, RetiredReason::Damaged, None);
                    }
                    until => {
                        let (why, next) = describe_unusable(why, until);
                        (why, next.map(Advice::from))
                    }
                },
                (RejoinDecision::Replace(why), _) => return self.replace_data(&own, &survey, &why).await,
                (RejoinDecision::StayOut(removal), _) => {
                    return Err(removed::record_removal(self.data, self.config, self.record, removal).await.into());
                }
                (RejoinDecision::Conflict(nodes), _) => {
                    let other = DivergedCluster { nodes, ..DivergedCluster::of(&own, &answers) };
                    let invocation = self.config.invocation.clone();
                    return Err(ClusterConflict::Separate { own: own.cluster_id, other, invocation }.into());
                }
                // Servers that start together settle this within moments.
                (RejoinDecision::Wait(WaitReason::Rival { .. }), _) if begun.elapsed() < QUIET_RIVAL_PERIOD => {
                    tokio::time::sleep(random::with_jitter(STARTING_RETRY_INTERVAL)).await;
                    survey = ClusterSurvey::repeated(self.config);
                    continue;
                }
                (RejoinDecision::Wait(reason), _) => {
                    if let (WaitReason::PreviousCluster(previous), Some(recovered)) = (&reason, &mut own.unserved) {
                        self.record_block(recovered, previous).await?;
                    }
                    self.describe_wait(&reason)
                }
            };

            let needs_operator = own.unserved.as_ref().is_some_and(|recovered| recovered.blocked_by.is_some());
            report_wait(&why, next, needs_operator, &mut waiting);
            tokio::time::sleep(random::with_jitter(RETRY_INTERVAL)).await;
            // Survey all servers again, and reload the announcement in case it was withdrawn.
            survey = ClusterSurvey::repeated(self.config);
            own.announced = record_file::load(self.data)?.and_then(|record| record.announced);
        }
    }

    /// Begins to look for the previous cluster's writes in the bucket, if this is the first start after a recovery.
    fn start_bucket_check(&self, own: &LocalMemberState) -> Option<LateWriteCheck> {
        let s3 = &self.config.snapshot.s3;
        let is_wanted = s3.is_on && own.unserved.as_ref().is_some_and(|recovered| !recovered.ignores_bucket);
        is_wanted.then(|| LateWriteCheck::start_after_recovery(&self.config.node_name, self.data, s3))
    }

    /// Calculates the checksum of the recovered data, with which other servers recognize their own data later on.
    async fn add_digest(&self, recovered: &mut RecoveredData) -> Result<(), AppError> {
        *self.responder.unserved.lock() = Some(recovered.clone());
        if recovered.digest.is_some() {
            return Ok(());
        }

        let data = self.data.clone();
        recovered.digest = blocking(move || unserved::digest(&data)).await?;
        self.store_recovered(recovered).await
    }

    /// Records that the previous cluster has served, so that the wait outlasts a restart of either side.
    async fn record_block(&self, recovered: &mut RecoveredData, previous: &PreviousCluster) -> Result<(), AppError> {
        if recovered.blocked_by.as_ref() == Some(previous) {
            return Ok(());
        }

        recovered.blocked_by = Some(previous.clone());
        self.store_recovered(recovered).await
    }

    async fn store_recovered(&self, recovered: &RecoveredData) -> Result<(), AppError> {
        let data = self.data.clone();
        let stored = recovered.clone();
        blocking(move || unserved::store(&data, stored)).await??;

        *self.responder.unserved.lock() = Some(recovered.clone());
        Ok(())
    }

    /// Stores the last quorum if the WAL shows a later quorum than the cluster record does. This must happen before
    /// etcd starts, because etcd then modifies the WAL.
    async fn store_last_quorum(&self, own: &LocalMemberState) -> Result<(), AppError> {
        if let Some(quorum) = own.quorum.clone().filter(|quorum| self.record.quorum.as_ref() != Some(quorum)) {
            *self.responder.last_quorum.lock() = Some(quorum.at);
            let data = self.data.clone();
            let id = self.record.cluster_id.clone();
            blocking(move || record_file::record_quorum(&data, &id, quorum.at, quorum.applied, &[])).await??;
        }
        Ok(())
    }

    /// Lets startup continue with the existing data, and clears any announced reset.
    fn keep_data(&self, own: &LocalMemberState, answers: &[SurveyAnswer]) -> Result<RejoinOutcome, AppError> {
        record_file::forget_announcement(self.data)?;
        let other_life = self.report_diverged_cluster(DivergedCluster::of(own, answers));
        let others_serve = answers.iter().any(|answer| answer.has_quorum && answer.cluster_id == own.cluster_id);
        Ok(RejoinOutcome { others_serve, other_life, ..RejoinOutcome::default() })
    }

    /// Retires outdated data, so that this server joins the cluster's current incarnation as a new member.
    async fn replace_data(
        &self,
        own: &LocalMemberState,
        survey: &ClusterSurvey,
        why: &ReplaceReason,
    ) -> Result<RejoinOutcome, AppError> {
        let answers = survey.answers();
        if *why == ReplaceReason::SameData && answers.iter().any(|answer| answer.has_quorum && answer.has_other_cas) {
            tracing::warn!("{}, but with other CAs, which this server takes over", describe_replace_reason(why));
            first_start::leave_cluster(self.data)?;
            return Ok(RejoinOutcome { is_retired: true, ..RejoinOutcome::default() });
        }

        let (joining, reason) = match why {
            ReplaceReason::LaterLife { .. } | ReplaceReason::SameData => {
                (newest_other_cluster_id(own, &answers), RetiredReason::LaterLife)
            }
            ReplaceReason::Removed => (None, RetiredReason::Removed),
            ReplaceReason::OldCopy { .. } => (None, RetiredReason::OldCopy),
            ReplaceReason::ClusterWentBack { .. } => (None, RetiredReason::ClusterWentBack),
        };
        let missing = self.missing_writes(why).await?;
        self.retire(joining.unwrap_or(&own.cluster_id), survey, &describe_replace_reason(why), reason, missing)
    }

    /// Returns the end of maintenance mode, if the mode postpones replacing this server's unusable data.
    fn postponed_until<'s>(&self, answers: &'s [SurveyAnswer]) -> Option<&'s str> {
        let mut serving = answers.iter().filter(|answer| answer.has_quorum);
        let until = serving.find_map(|answer| answer.maintenance_until.as_deref())?;

        let waits_for_maintenance = self.record.distrust_cause().is_none_or(DistrustCause::waits_for_maintenance);
        waits_for_maintenance.then_some(until)
    }

    /// Returns the state of the local member and, if its data is unusable, the reason.
    async fn own_member(&self) -> Result<(LocalMemberState, Option<String>), AppError> {
        let unusable = match self.state {
            // Without its WAL, etcd would create an empty cluster.
            DataState::MissingWal => Some("etcd's write-ahead log is missing".to_owned()),
            _ => self.record.distrusted.clone(),
        };
        if unusable.is_none() {
            match survey::own_member(self.data, self.record, true).await {
                Ok(own) => return Ok((own, None)),
                Err(why) => {
                    let why = format!("etcd's write-ahead log cannot be read ({})", why.to_report().message);
                    return Ok((survey::own_member(self.data, self.record, false).await?, Some(why)));
                }
            }
        }
        Ok((survey::own_member(self.data, self.record, false).await?, unusable))
    }

    /// Returns the number of client writes that may exist only on this server. `Some(0)` means that the number is
    /// unknown.
    async fn missing_writes(&self, why: &ReplaceReason) -> Result<Option<u64>, AppError> {
        match why {
            ReplaceReason::LaterLife { unknown_after: Some(known) } => count_writes_after(self.data, *known).await,
            // The last entry that both logs share is unknown, because the other servers may have reused the same
            // indices since.
            ReplaceReason::ClusterWentBack { .. } => Ok(Some(0)),
            _ => Ok(None),
        }
    }

    /// Logs an error if other servers are serving another incarnation of the cluster, and returns that incarnation.
    /// Both sides keep their data until an operator chooses a side.
    fn report_diverged_cluster(&self, other: DivergedCluster) -> Option<DivergedCluster> {
        if other.nodes.is_empty() {
            return None;
        }
        let conflict = ClusterConflict::BothServe { other: other.clone(), invocation: self.config.invocation.clone() };
        log_failure!(error, ErrorReport::of(&conflict), "this server continues with its own data");
        Some(other)
    }

    /// Logs which servers this start is waiting for, without repeating the message on every attempt.
    fn log_waiting(&self, survey: &ClusterSurvey, timeout: Duration, waiting: &mut LogThrottle) {
        let silent: Vec<String> = self
            .servers
            .iter()
            .filter(|url| survey.is_missing_any(std::slice::from_ref(*url)))
            .map(ToString::to_string)
            .collect();
        if waiting.should_log("silent servers") {
            tracing::info!(
                silent = silent.join(" "),
                "waiting up to {} s for servers that have not responded, in case the cluster was reset or restored on \
                 one of them",
                timeout.as_secs()
            );
        }
    }

    /// Returns the message and the suggested next step for a reason to wait.
    fn describe_wait(&self, reason: &WaitReason) -> (String, Option<Advice>) {
        match reason {
            WaitReason::LaterLife { node } => {
                let next = format!(
                    "start {node} and any other stopped servers in its cluster. This server will then join them"
                );
                (format!("the cluster was reset or restored on {node}, which is not serving yet"), Some(next.into()))
            }
            WaitReason::Announced { node } => {
                let reset = self.config.invocation.server_action(&["--cluster-reset", "--force", "--yes"]);
                let text = format!(
                    "start {node}, and this server will join it. If {node} is permanently lost, reset the cluster on \
                     this server"
                );
                let next = advise(&text, reset.when(ActionCondition::ServersLost));
                (format!("{node} began to reset or restore the cluster, and is not responding"), Some(next))
            }
            WaitReason::OldCopy { node } => {
                let reset = AdvisedAction::quorate_on(node, ["server", "--cluster-reset", "--yes"]);
                let text =
                    format!("start the other servers. If they are permanently lost, reset the cluster on {node}");
                (
                    format!("this server's data is an old copy, because it has lost log entries that {node} still has"),
                    Some(advise(&text, reset.when(ActionCondition::ServersLost))),
                )
            }
            WaitReason::PreviousCluster(previous) => {
                let blocked = StartBlocked { previous: previous.clone(), invocation: self.config.invocation.clone() };
                (blocked.to_string(), Some(blocked.advice()))
            }
            WaitReason::Rival { nodes, .. } => {
                let nodes = listed(&nodes.iter().map(String::as_str).collect::<Vec<_>>());
                let next = format!(
                    "if this lasts, check the status on {nodes}. To keep this server's data, stop quorate there, and \
                     this server then starts"
                );
                (format!("{nodes} may be about to serve another version of this cluster"), Some(next.into()))
            }
        }
    }

    /// Moves the data aside, and records the cluster that this server will join. If this is interrupted, the next start
    /// repeats or completes it.
    fn retire(
        &self,
        joining: &str,
        survey: &ClusterSurvey,
        why: &str,
        reason: RetiredReason,
        missing: Option<u64>,
    ) -> Result<RejoinOutcome, AppError> {
        let control_urls: Vec<String> = survey.urls_in_cluster(joining).iter().map(ToString::to_string).collect();
        let joining = JoinTarget { cluster_id: joining, control_urls: &control_urls };
        let missing_writes = missing.map(|writes| MissingWrites { writes });
        let retired = retire_data(self.data, self.record, joining, reason, missing_writes)?;

        if let Some(to) = retired {
            tracing::warn!(
                event = "data-retired",
                to = %to.display(),
                "{why}; moved the old data aside to rejoin the cluster as a new member"
            );
            if let Some(writes) = missing {
                tracing::error!(
                    event = "writes-kept",
                    writes,
                    kept = %to.display(),
                    "the cluster continues without this server's last writes; the data that contains them is kept \
                     until you delete it"
                );
            }
        }

        Ok(RejoinOutcome { is_retired: true, ..RejoinOutcome::default() })
    }
}

/// Logs why this start is waiting, and reports it to systemd. `waiting` limits how often a reason is repeated.
fn report_wait(why: &str, next: Option<Advice>, needs_operator: bool, waiting: &mut LogThrottle) {
    if !waiting.should_log(why) {
        return;
    }

    let status = format!("waiting to start etcd: {why}");
    let code = needs_operator.then_some(ErrorCode::ClusterConflict.name());
    tracing::warn!(event = "rejoin-waiting", code, next = next.as_ref().map(|next| verbatim(&next.text)), "{status}");
    match next {
        Some(choices) if needs_operator => systemd::waiting_for_operator(&status, choices),
        next => systemd::waiting_with_advice(&status, next),
    }
}

/// Returns the message and the suggested next step for unusable data that cannot be replaced yet.
fn describe_unusable(why: &str, maintenance_until: Option<&str>) -> (String, Option<String>) {
    let Some(until) = maintenance_until else {
        let next = "start the other servers, so that this server can copy the data from them".to_owned();
        return (format!("{why}, and the other servers are unreachable or have no quorum"), Some(next));
    };
    let next = "to replace the data now, run this on another server: quorate maintenance off".to_owned();
    let until = escape_control(until);
    (format!("{why}; the data will not be replaced until maintenance mode ends at {until}"), Some(next))
}

/// Returns the cluster ID of the newest other incarnation that has a quorum. Incarnations that this cluster has
/// outlived (see `LocalMemberState::has_outlived`) are ignored.
fn newest_other_cluster_id<'a>(own: &LocalMemberState, answers: &'a [SurveyAnswer]) -> Option<&'a String> {
    let others = answers.iter().filter(|answer| answer.has_quorum && answer.cluster_id != own.cluster_id);
    let others = others.filter(|answer| !own.has_outlived(answer));
    others.max_by_key(|answer| answer.epoch).map(|answer| &answer.cluster_id)
}

fn describe_replace_reason(why: &ReplaceReason) -> String {
    match why {
        ReplaceReason::LaterLife { .. } => "the cluster was reset or restored on another server".into(),
        ReplaceReason::SameData => "another server was reset or restored to the same data, and is serving it".into(),
        ReplaceReason::Removed => "this server was removed from the cluster and is allowed to rejoin".into(),
        ReplaceReason::OldCopy { applied } => {
            format!(
                "the data is an old copy, because its log lacks entry {applied}, which this server had already \
                 applied"
            )
        }
        ReplaceReason::ClusterWentBack { committed } => {
            format!(
                "the other servers reverted to old copies of their data, which lack the committed entry {committed}"
            )
        }
    }
}
