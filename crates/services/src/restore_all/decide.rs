//! The trial and the vote, which follow once the servers have stopped etcd for a restore.
//!
//! Each server starts etcd on the restored data with clients locked out. The servers then vote on whether to commit or
//! roll back (see `quorate_plan::restore_vote`). The coordinator proposes the decision. If it stays unreachable,
//! another server proposes a rollback.
//!
//! After a commit, clients are admitted without restarting etcd. After a rollback, the launcher starts again on the
//! previous data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hyper::StatusCode;
use quorate_api::client::request;
use quorate_api::endpoints;
use quorate_api::restore_all::{DecideRequest, RestoreOperationRequest, VoteResponse};
use quorate_base::backoff::Backoff;
use quorate_base::error::{AppError, ErrorReport};
use quorate_base::job::blocking;
use quorate_base::{clock, faults, log_failure};
use quorate_etcd::child::handle::ChildState;
use quorate_etcd::settings::ListenAddresses;
use quorate_pki::certificates;
use quorate_plan::rejoin::SurveyRequest;
use quorate_plan::restore_vote as plan;
use quorate_plan::restore_vote::{AcceptorState, BallotOutcome, RestoreDecision, RestoredEtcdStatus, VoteMessage};
use quorate_recovery::isolated_etcd::health_timeout;
use quorate_recovery::journal::RecoveryJournal;
use quorate_recovery::vote;
use quorate_recovery::vote::VoteRecord;
use tokio::net::TcpStream;

use crate::context::LauncherCommand;
use crate::restore_all::error::RestoreRolledBack;
use crate::restore_all::interrupted;
use crate::restore_all::service::{RestoreService, unreachable_timeout};

/// How often the local etcd is polled. The coordinator also polls the other servers this often once its etcd is
/// healthy.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a server polls the other servers while it waits for its etcd or for the coordinator.
const WAITING_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a server may be unreachable before `quorate status` reports it.
const UNREACHABLE_THRESHOLD: Duration = Duration::from_secs(5);
/// Maximum delay after a ballot that did not reach a decision.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs this server's side of restores of all servers, until the server stops. `undecided` is the size in bytes of the
/// restored data, if etcd was started on data that the servers have not decided on yet.
pub async fn run_task(service: Arc<RestoreService>, undecided: Option<u64>) {
    if let Some(size) = undecided
        && let Err(failure) = decide_and_apply(&service, size).await
    {
        service.send_command(LauncherCommand::End(Box::new(failure.to_report())));
    }
    interrupted::watch(&service).await;
}

/// Waits for the decision on the restored data, and then either admits clients or has the launcher start again.
///
/// # Errors
/// Fails if the vote or its outcome cannot be recorded. The server must not continue in that case.
async fn decide_and_apply(service: &RestoreService, size: u64) -> Result<(), AppError> {
    let Some(record) = service.read_record().await?.filter(VoteRecord::is_undecided) else {
        service.set_decided();
        return Ok(());
    };

    tracing::warn!(
        event = "restore-trying",
        operation = record.operation,
        snapshot = record.snapshot,
        "testing the restored data; clients are blocked until the servers decide whether to keep it"
    );

    let deciding = DecisionLoop { service, limit: health_timeout(size), record, is_reported: AtomicBool::new(false) };
    let decision = tokio::select! {
        decision = deciding.decide() => decision?,
        never = watch_etcd(service, &deciding.record.operation) => match never {},
    };

    let operation = deciding.record.operation.clone();
    match decision {
        RestoreDecision::Commit => {
            let data = service.context.data.clone();
            faults::point("vote::before_commit").map_err(quorate_base::error::system_error("commit the restore"))?;
            let is_for_others = blocking(move || {
                vote::commit(&data, &operation)?;
                let is_for_others = data.replacing().exists();
                if !is_for_others {
                    certificates::open(&data)?;
                }
                Ok::<_, AppError>(is_for_others)
            })
            .await??;

            if is_for_others {
                // With a shared database, clients are only served after the next start has written the restored data to
                // that database.
                service.send_command(LauncherCommand::StartAgain);
                return Ok(());
            }

            service.set_decided();
            service.context.trigger_health_check();
            tracing::warn!(
                event = "restore-committed",
                operation = deciding.record.operation,
                "the servers decided to keep the restored data, and are serving clients from it"
            );
        }
        RestoreDecision::RollBack => service.send_command(LauncherCommand::StartAgain),
    }
    Ok(())
}

enum Never {}

/// Keeps reporting to `service` whether etcd is healthy on the restored data.
async fn watch_etcd(service: &RestoreService, operation: &str) -> Never {
    let address = ListenAddresses::of(&service.context.config).metrics.first().copied();
    loop {
        let status = service.context.child.borrow().clone();
        let failed = match status.state {
            ChildState::Failed | ChildState::Backoff => status.last_exit.or_else(|| Some("it failed to start".into())),
            _ => None,
        };
        let restored = match (failed, address) {
            (Some(why), _) => RestoredEtcdStatus::Failed(why),
            (None, Some(address)) if is_healthy(address).await => RestoredEtcdStatus::Passed,
            _ => RestoredEtcdStatus::Pending,
        };
        service.set_restored_etcd_status(operation, restored);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Queries etcd's `/health` endpoint. It performs a linearizable read, so it only succeeds if there is a leader and a
/// quorum, and no alarm is active.
async fn is_healthy(address: std::net::SocketAddr) -> bool {
    let Ok(Ok(stream)) = tokio::time::timeout(REQUEST_TIMEOUT, TcpStream::connect(address)).await else { return false };
    request(stream, "/health", REQUEST_TIMEOUT).await.is_ok_and(|response| response.status == StatusCode::OK)
}

/// Polls the participants and runs ballots until the restore is committed or rolled back.
struct DecisionLoop<'a> {
    service: &'a RestoreService,
    record: VoteRecord,
    /// True once the reason for a rollback has been logged.
    is_reported: AtomicBool,
    /// How long etcd may take to become healthy on all servers.
    limit: Duration,
}

impl DecisionLoop<'_> {
    async fn decide(&self) -> Result<RestoreDecision, AppError> {
        let own = &self.service.context.config.node_name;
        let begun = clock::monotonic();
        let mut heard: BTreeMap<String, Instant> =
            self.record.participants.keys().map(|node| (node.clone(), begun)).collect();
        let mut backoff = Backoff::new(WAITING_POLL_INTERVAL, MAX_RETRY_DELAY).with_jitter();
        loop {
            let ordered = self.service.requested_decision(&self.record.operation);
            let takes_over = ordered.as_ref().is_some_and(|ordered| ordered.decision == RestoreDecision::Commit);
            let is_coordinator = *own == self.record.coordinator || takes_over;

            let answers = self.service.broadcast(&self.record, &VoteMessage::Report).await?;
            if let Some(decision) = answers.values().find_map(|answer| answer.voter.decided) {
                return self.announce_decision(decision).await;
            }

            let sizes = (self.record.participants.len(), self.record.members);
            if !plan::can_stay(sizes, self.service.forgotten.load(Ordering::Relaxed)) {
                tracing::warn!(operation = self.record.operation, "most servers have no record of this restore");
                return self.announce_decision(RestoreDecision::RollBack).await;
            }

            for node in self.record.participants.keys() {
                let step = match answers.get(node).map(|answer| &answer.etcd) {
                    Some(RestoredEtcdStatus::Passed) => "etcd is healthy on the new data",
                    Some(RestoredEtcdStatus::Failed(_)) => "etcd failed on the new data",
                    Some(RestoredEtcdStatus::Pending) => "etcd is starting on the new data",
                    None => "the server is restarting or down",
                };
                self.service.set_progress(node, step, 0, 0);
            }

            heard.extend(answers.keys().map(|node| (node.clone(), clock::monotonic())));
            // Unreachable servers only matter if the responding servers are not a majority.
            let is_majority = answers.len() > self.record.members / 2;
            if !is_majority && self.is_superseded().await? {
                tracing::warn!(operation = self.record.operation, "the cluster was recovered without this restore");
                return self.announce_decision(RestoreDecision::RollBack).await;
            }

            let is_silent = |(_, heard): &(&String, &Instant)| !is_majority && heard.elapsed() >= UNREACHABLE_THRESHOLD;
            self.service.set_unreachable_nodes(heard.iter().filter(is_silent).map(|(node, _)| node.clone()).collect());

            if is_coordinator && answers.values().any(|answer| !answer.voter.has_stopped) {
                // Repeat the stop request, because it has not reached every server.
                let stop = RestoreOperationRequest { operation: self.record.operation.clone() };
                self.service.post_to_others(&self.record.participants, endpoints::STOP_FOR_RESTORE, &stop).await?;
            }

            if let Some(wanted) = self.decision_to_propose(is_coordinator, ordered, &answers, begun, &heard).await? {
                if let Some(decision) = self.run_ballot(wanted, &answers).await? {
                    return self.announce_decision(decision).await;
                }
                tracing::debug!(operation = self.record.operation, "no majority has decided yet");
                backoff.wait().await;
                continue;
            }

            // Poll slowly until the local etcd is healthy. There is nothing to decide before then, and etcd needs the
            // CPU.
            let poll = if is_coordinator && self.service.is_restored_etcd_healthy() {
                POLL_INTERVAL
            } else {
                WAITING_POLL_INTERVAL
            };
            // The wait ends early if a vote message arrives or the state of the local etcd changes.
            let _ = tokio::time::timeout(poll, self.service.changed.notified()).await;
        }
    }

    /// Checks whether an operator has given this restore up on another participant, which now serves a later
    /// incarnation. The vote may never get its majority then.
    async fn is_superseded(&self) -> Result<bool, AppError> {
        if self.service.forgotten.load(Ordering::Relaxed) == 0 {
            return Ok(false);
        }
        let data = self.service.context.data.clone();
        let journal = blocking(move || RecoveryJournal::read(&data)).await??;
        let Some(RecoveryJournal { before: Some(before), after, .. }) = journal else { return Ok(false) };
        let request = SurveyRequest {
            member_id: before.member_id,
            cluster_id: before.cluster_id,
            with_last_entry: false,
            control_url: None,
        };
        let answers = self.service.post_to_others(&self.record.participants, endpoints::SURVEY, &request).await?;
        let mut serving = answers.values().flatten().filter(|one| one.has_quorum && one.cluster_id != after.cluster_id);
        Ok(serving.any(|answer| answer.lives.iter().any(|life| life.cluster_id == request.cluster_id)))
    }

    /// Returns the decision that this server should propose now, or `None` if it should keep waiting.
    async fn decision_to_propose(
        &self,
        is_coordinator: bool,
        ordered: Option<DecideRequest>,
        answers: &BTreeMap<String, VoteResponse>,
        begun: Instant,
        heard: &BTreeMap<String, Instant>,
    ) -> Result<Option<RestoreDecision>, AppError> {
        let silence = unreachable_timeout();
        let is_silent = |node: &String| heard.get(node).is_some_and(|heard| heard.elapsed() >= silence);
        let exclude = ordered.as_ref().map_or_default(|ordered| ordered.exclude.clone());

        let why = if ordered.is_some_and(|ordered| ordered.decision == RestoreDecision::RollBack) {
            "an operator undid the restore before it was decided".into()
        } else if is_coordinator {
            let silent = heard.keys().filter(|node| is_silent(node));
            let silent =
                silent.map(|node| (node.clone(), RestoredEtcdStatus::Failed("the server did not respond".into())));
            let answering = answers.iter().map(|(node, answer)| (node.clone(), answer.etcd.clone()));
            let restored = silent.chain(answering).collect();
            let needed = self.record.participants.keys().filter(|node| !exclude.contains(node));
            match plan::judge(needed, &restored, begun.elapsed() >= self.limit) {
                Ok(true) => return Ok(Some(RestoreDecision::Commit)),
                Ok(false) => return Ok(None),
                Err(why) => why,
            }
        } else if is_silent(&self.record.coordinator) {
            format!("the restore coordinator, {}, did not respond", self.record.coordinator)
        } else {
            return Ok(None);
        };

        let failure = ErrorReport::of(&RestoreRolledBack(why));
        if !self.is_reported.swap(true, Ordering::Relaxed) {
            log_failure!(error, failure.clone(), "rolling back the restore of all servers");
        }

        let record = |record: &mut VoteRecord| record.failure = record.failure.take().or(Some(failure));
        self.service.change_record(&self.record.operation, record).await?;
        Ok(Some(RestoreDecision::RollBack))
    }

    /// Runs one ballot, with a promise phase and an accept phase. Returns `None` if the ballot did not reach a
    /// decision.
    async fn run_ballot(
        &self,
        wanted: RestoreDecision,
        known: &BTreeMap<String, VoteResponse>,
    ) -> Result<Option<RestoreDecision>, AppError> {
        let members = self.record.members;
        let ballot =
            plan::next_ballot(&self.service.context.config.node_name, known.values().map(|answer| &answer.voter));
        let promises =
            acceptor_states(self.service.broadcast(&self.record, &VoteMessage::Promise(ballot.clone())).await?);
        let decision = match plan::after_promises(&ballot, wanted, &promises, members) {
            BallotOutcome::Decided(decision) => return Ok(Some(decision)),
            BallotOutcome::Failed => return Ok(None),
            BallotOutcome::Propose(decision) => decision,
        };
        let message = VoteMessage::Accept(ballot.clone(), decision);
        let accepted = acceptor_states(self.service.broadcast(&self.record, &message).await?);
        match plan::after_acceptances(&ballot, decision, &accepted, members) {
            BallotOutcome::Decided(decision) => Ok(Some(decision)),
            BallotOutcome::Propose(_) | BallotOutcome::Failed => Ok(None),
        }
    }

    /// Records the decision locally, and sends it to the other servers. A server that misses the message gets the
    /// decision from its next poll.
    async fn announce_decision(&self, decision: RestoreDecision) -> Result<RestoreDecision, AppError> {
        self.service.broadcast(&self.record, &VoteMessage::Decided(decision)).await?;
        Ok(decision)
    }
}

fn acceptor_states(answers: BTreeMap<String, VoteResponse>) -> BTreeMap<String, AcceptorState> {
    answers.into_iter().map(|(node, answer)| (node, answer.voter)).collect()
}
