//! The protocol by which the servers agree to commit or roll back a cluster-wide restore.
//!
//! This is single-decree Paxos (Leslie Lamport, "Paxos Made Simple", 2001). A proposer requests promises for a new
//! ballot. It then proposes the most recently accepted decision or, if there is none, its own choice. The decision is
//! final once a majority has accepted it. Start at [`AcceptorState::after`] for the acceptor, and at [`after_promises`]
//! for the proposer.
//!
//! The majority is counted over all members of the cluster, including those excluded from the restore. Once a restore
//! is committed, the previous incarnation can therefore never have a quorum. Any server may take over as proposer at
//! any time, even concurrently with other proposers. The tests model-check all orders of messages, losses and crashes.

use std::collections::BTreeMap;

use quorate_base::error::{ActionCondition, Advice, AdvisedAction, ServiceVerb, diagnostic};
use serde::{Deserialize, Serialize};

use crate::command::exclusions;

/// A Paxos ballot, which orders the attempts to reach a decision. No two servers use the same ballot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ballot {
    pub number: u64,
    /// The node name of the proposer.
    pub node: String,
}

/// The outcome of a cluster-wide restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestoreDecision {
    /// Keep the restored data.
    Commit,
    /// Bring the previous data back.
    RollBack,
}

/// One server's state as a Paxos acceptor. Every change must be durable before the server responds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AcceptorState {
    /// True once the server has stopped running etcd on the previous data.
    pub has_stopped: bool,
    /// The highest ballot that the server has promised. It rejects lower ballots.
    pub promised: Option<Ballot>,
    /// The most recent proposal that the server has accepted.
    pub accepted: Option<(Ballot, RestoreDecision)>,
    /// The final decision, once the server has learned it.
    pub decided: Option<RestoreDecision>,
}

/// A message to an acceptor. The response is always the resulting [`AcceptorState`], so every message can safely be
/// repeated.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VoteMessage {
    /// Requests the acceptor's state without changing it.
    Report,
    /// Paxos phase 1, which asks the acceptor to reject all lower ballots.
    Promise(Ballot),
    /// Paxos phase 2, which asks the acceptor to accept this decision.
    Accept(Ballot, RestoreDecision),
    /// Announces the final decision.
    Decided(RestoreDecision),
}

/// The status of a server's etcd on the restored data, while clients are still blocked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestoredEtcdStatus {
    /// etcd is not running yet, or has no quorum yet.
    #[default]
    Pending,
    /// etcd has a leader and a quorum. Its content was already verified when the data was built.
    Passed,
    /// etcd cannot run on the restored data, for the given reason.
    Failed(String),
}

impl AcceptorState {
    /// Returns the acceptor's state after it has processed `message`.
    #[must_use]
    pub fn after(&self, message: &VoteMessage) -> Self {
        let mut voter = self.clone();
        if voter.decided.is_some() {
            return voter;
        }
        match message {
            VoteMessage::Promise(ballot) if voter.promised.as_ref().is_none_or(|promised| promised < ballot) => {
                voter.promised = Some(ballot.clone());
            }
            // The previous data on this server could still be part of a quorum, so the server cannot accept that it is
            // obsolete.
            VoteMessage::Accept(_, RestoreDecision::Commit) if !voter.has_stopped => {}
            VoteMessage::Accept(ballot, decision)
                if voter.promised.as_ref().is_none_or(|promised| promised <= ballot) =>
            {
                voter.promised = Some(ballot.clone());
                voter.accepted = Some((ballot.clone(), *decision));
            }
            VoteMessage::Decided(decision) => voter.decided = Some(*decision),
            VoteMessage::Report | VoteMessage::Promise(_) | VoteMessage::Accept(..) => {}
        }
        voter
    }

    /// Returns true if etcd may serve clients from the previous data.
    #[must_use]
    pub fn serves_old(&self) -> bool {
        match self.decided {
            Some(decision) => decision == RestoreDecision::RollBack,
            None => !self.has_stopped,
        }
    }

    /// Returns true if etcd may serve clients from the restored data.
    #[must_use]
    pub fn serves_new(&self) -> bool {
        self.decided == Some(RestoreDecision::Commit)
    }
}

/// Returns the acceptor state that a server reports for `operation`, or `None` if it is not taking part.
///
/// `recorded` holds the ID and state of the last operation that the server took part in. The state of an earlier
/// operation must never be reported for this operation. `prepares` is true if the server is coordinating this
/// operation, and may not have built its own data yet.
#[must_use]
pub fn voter_of(operation: &str, recorded: Option<(&str, &AcceptorState)>, prepares: bool) -> Option<AcceptorState> {
    match recorded {
        Some((recorded, voter)) if recorded == operation => Some(voter.clone()),
        _ => prepares.then(AcceptorState::default),
    }
}

/// Returns a ballot for `node` that is higher than any ballot that the `known` acceptors have promised.
#[must_use]
pub fn next_ballot<'a>(node: &str, known: impl IntoIterator<Item = &'a AcceptorState>) -> Ballot {
    let highest = known.into_iter().filter_map(|voter| voter.promised.as_ref()).map(|ballot| ballot.number).max();
    Ballot { number: highest.unwrap_or(0) + 1, node: node.to_owned() }
}

/// What a server does with its prepared data if a restore was interrupted before its etcd was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PreparedDataAction {
    /// Wait for the coordinator or for the decision.
    Wait,
    /// Switch to the restored data, because other servers have already done so.
    Try,
    /// Remove the prepared data, because the restore never started or was rolled back.
    Discard,
}

/// Decides what a server does with its prepared data after an interruption.
///
/// `others` are the states of the other participants that responded, and `participants` is the total number of
/// participants. `is_silent` is true if the coordinator has not responded for a while.
#[must_use]
pub fn after_interruption<'a>(
    is_coordinator: bool,
    is_silent: bool,
    own: &AcceptorState,
    others: impl IntoIterator<Item = &'a AcceptorState>,
    participants: usize,
) -> PreparedDataAction {
    let others: Vec<&AcceptorState> = others.into_iter().collect();
    let has_voted = own.promised.is_some() || own.accepted.is_some();
    match own.decided {
        Some(RestoreDecision::Commit) => return PreparedDataAction::Try,
        Some(RestoreDecision::RollBack) => return PreparedDataAction::Discard,
        None if others.iter().any(|other| other.has_stopped || other.decided.is_some()) => {
            return if is_coordinator { PreparedDataAction::Try } else { PreparedDataAction::Wait };
        }
        None => {}
    }
    let is_over = if is_coordinator { others.len() + 1 == participants || is_silent } else { is_silent };
    // A server that has voted must keep its record, or it could vote twice.
    if is_over && !has_voted { PreparedDataAction::Discard } else { PreparedDataAction::Wait }
}

/// Returns true if the restore can still be committed, although `forgotten` participants have no record of it. The
/// tuple holds the number of participants and the number of cluster members.
///
/// Those servers have either accepted nothing or moved on to a later operation. If the remaining participants are not a
/// majority, this server returns to the previous data and joins the servers that have a quorum.
#[must_use]
pub const fn can_stay((participants, members): (usize, usize), forgotten: usize) -> bool {
    participants.saturating_sub(forgotten) > members / 2
}

/// A restore of all servers cannot be decided, because these servers do not respond.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a restore of all servers is undecided: {} must respond before a majority can decide it", .0.join(" and "))]
pub struct VoteStalled(pub Vec<String>);

impl VoteStalled {
    /// `restore` builds the action that runs `quorate restore` with more arguments.
    pub fn advice(&self, restore: impl Fn(&[&str]) -> AdvisedAction) -> Advice {
        let start = |node: &String| AdvisedAction::service_on(node, ServiceVerb::Start);
        let recover = restore(&exclusions(&self.0));
        let text = format!(
            "start quorate on {}, and here if it is stopped. If the majority is permanently lost, continue on this \
             server without it: {recover}",
            self.0.join(" and ")
        );
        Advice::new(text, self.0.iter().map(start).chain([recover.when(ActionCondition::ServersLost)]))
    }
}

diagnostic! { VoteStalled {
    stalled => OperationUndecided(stalled.advice(|args| AdvisedAction::quorate([&["restore"], args].concat()))),
}}

/// The outcome of one phase of a ballot, from the proposer's point of view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BallotOutcome {
    /// The decision is final, and must be sent to all servers.
    Decided(RestoreDecision),
    /// A majority has promised, so ask the acceptors to accept this decision.
    Propose(RestoreDecision),
    /// No majority responded, or another proposer has a higher ballot. Retry later with a new ballot.
    Failed,
}

/// Evaluates the responses to [`VoteMessage::Promise`], which are keyed by node name.
///
/// `wanted` is the decision to propose if none has been accepted yet. `members` is the total number of cluster members.
#[must_use]
pub fn after_promises(
    ballot: &Ballot,
    wanted: RestoreDecision,
    answers: &BTreeMap<String, AcceptorState>,
    members: usize,
) -> BallotOutcome {
    if let Some(decided) = answers.values().find_map(|voter| voter.decided) {
        return BallotOutcome::Decided(decided);
    }
    let promised: Vec<&AcceptorState> =
        answers.values().filter(|voter| voter.promised.as_ref() == Some(ballot)).collect();
    if promised.len() <= members / 2 {
        return BallotOutcome::Failed;
    }
    let accepted = promised.iter().filter_map(|voter| voter.accepted.as_ref()).max();
    // Only stopped servers accept a commit. If it were proposed before a majority has stopped, no later ballot could
    // ever finish.
    let may_commit = promised.iter().filter(|voter| voter.has_stopped).count() > members / 2;
    let wanted = if may_commit { wanted } else { RestoreDecision::RollBack };
    BallotOutcome::Propose(accepted.map_or(wanted, |(_, decision)| *decision))
}

/// Evaluates the responses to [`VoteMessage::Accept`], which are keyed by node name. `members` is the total number of
/// cluster members.
#[must_use]
pub fn after_acceptances(
    ballot: &Ballot,
    decision: RestoreDecision,
    answers: &BTreeMap<String, AcceptorState>,
    members: usize,
) -> BallotOutcome {
    if let Some(decided) = answers.values().find_map(|voter| voter.decided) {
        return BallotOutcome::Decided(decided);
    }
    let wanted = Some((ballot.clone(), decision));
    let count = answers.values().filter(|voter| voter.accepted == wanted).count();
    if count > members / 2 { BallotOutcome::Decided(decision) } else { BallotOutcome::Failed }
}

/// Returns true if etcd is running on the restored data on all participants, so that the coordinator should propose a
/// commit. Returns false if it should keep waiting.
///
/// `restored` has the status of each server that responded, by node name. `is_late` is true once the deadline has
/// passed.
///
/// # Errors
/// Returns the reason to roll back if etcd failed on a participant, or was not ready by the deadline.
pub fn judge<'a>(
    participants: impl IntoIterator<Item = &'a String>,
    restored: &BTreeMap<String, RestoredEtcdStatus>,
    is_late: bool,
) -> Result<bool, String> {
    let mut missing = Vec::new();
    for node in participants {
        match restored.get(node) {
            Some(RestoredEtcdStatus::Passed) => {}
            Some(RestoredEtcdStatus::Failed(why)) => {
                return Err(format!("etcd failed to run with the restored data on {node}: {why}"));
            }
            Some(RestoredEtcdStatus::Pending) | None => missing.push(node.as_str()),
        }
    }
    match (missing.is_empty(), is_late) {
        (true, _) => Ok(true),
        (false, false) => Ok(false),
        (false, true) => {
            Err(format!("etcd did not become ready in time with the restored data on {}", missing.join(" and ")))
        }
    }
}

#[cfg(test)]
mod tests;
