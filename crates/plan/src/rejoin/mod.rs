//! Decides, before etcd starts, whether a server keeps its data, replaces it with the cluster's data, or waits.
//!
//! The decision is based on a survey of the other servers. Start at [`decide`], which follows these rules:
//!
//! - Responses from a minority never cost data. Data is only replaced if a server with a quorum responds, and even then
//!   the old data is kept next to the new data.
//! - An incarnation is later than this server's if it lists this server's cluster ID among its earlier incarnations.
//!   Cluster IDs derive from a random token, while epochs alone prove nothing, because two servers can be reset
//!   separately. The epoch only decides after an undo, which returns to an earlier incarnation.
//! - A later incarnation does not replace data whose cluster still had a quorum after that incarnation started. The
//!   server that was reset was merely partitioned, and clients kept writing here. This server then keeps its data, even
//!   if all servers restart, and an operator must choose a side (see [`LocalMemberState::has_outlived`]).
//! - The first start after a reset, restore or undo never creates a second cluster beside servers that respond (see
//!   `unserved`). `model` checks these rules for three servers.

mod decision;
mod divergence;
#[cfg(test)]
mod model;
mod survey;
mod unserved;

use std::time::Duration;

pub use self::decision::{RejoinDecision, ReplaceReason, WaitReason};
pub use self::divergence::DivergedCluster;
pub use self::survey::{LocalMemberState, SurveyAnswer, SurveyRequest};
pub use crate::command::stopped;
use crate::incarnation::Incarnation;
use crate::recovered::PreviousCluster;

/// How long a starting server keeps waiting for a later incarnation after its server stops responding. The operator may
/// have stopped that server to reset it again, as its status advises.
const RESET_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Detects an old copy of the data. Returns the highest index that the member once applied but no longer has, and the
/// node that reports it. Applied entries are committed, so a log never loses them.
fn entry_lost_locally<'a>(own: &LocalMemberState, answers: &'a [SurveyAnswer]) -> Option<(u64, &'a str)> {
    let last = own.last_entry?.index;
    let of_ours = answers.iter().filter(|answer| answer.cluster_id == own.cluster_id);
    let applied = of_ours.filter_map(|answer| Some((answer.applied?, answer.node.as_str())));
    applied.max().filter(|(applied, _)| *applied > last)
}

/// Returns the local commit index if the cluster is serving without that entry.
///
/// A leader has every committed entry (Raft's Leader Completeness property), so the other servers must have been
/// reverted to old copies. With the local data, etcd would mistake their new entries for its own, and silently diverge
/// from them.
fn entry_lost_by_cluster(own: &LocalMemberState, answer: &SurveyAnswer) -> Option<u64> {
    own.committed.filter(|committed| answer.committed.is_some_and(|theirs| theirs < *committed))
}

/// Returns true if the survey need not wait for more responses. That is the case if the responder has a quorum for this
/// cluster, lists this server as a member, and does not report the local data as an old copy.
#[must_use]
pub fn is_decisive(own: &LocalMemberState, answer: &SurveyAnswer) -> bool {
    let is_member = answer.cluster_id == own.cluster_id && answer.has_quorum && answer.is_member;
    is_member && entry_lost_locally(own, std::slice::from_ref(answer)).is_none()
}

/// Decides what a server that has data should do, based on the other servers' responses to one survey.
#[must_use]
pub fn decide(own: &LocalMemberState, answers: &[SurveyAnswer]) -> RejoinDecision {
    if let Some(recovered) = &own.unserved
        && let Some(decision) = unserved::decide(own, recovered, answers)
    {
        return decision;
    }

    let serving = || answers.iter().filter(|answer| answer.has_quorum);
    let ours = serving().find(|answer| answer.cluster_id == own.cluster_id);

    // A cluster that has a quorum keeps its members, even if another server has started a later incarnation.
    let has_claim = |answer: &&SurveyAnswer| match ours {
        Some(ours) => !ours.is_member && answer.end_record_of(own).is_none(),
        None => !own.has_outlived(answer),
    };
    let is_other = |answer: &&SurveyAnswer| answer.cluster_id != own.cluster_id && !answer.is_earlier_than(own);
    let mut others: Vec<&SurveyAnswer> = serving().filter(is_other).filter(has_claim).collect();
    others.sort_by(|one, other| (one.epoch, &one.cluster_id).cmp(&(other.epoch, &other.cluster_id)));

    // If the cluster was reset more than once, only the latest incarnation counts.
    let is_followed = |answer: &SurveyAnswer| {
        let mut rest = others.iter().filter(|other| other.cluster_id != answer.cluster_id);
        rest.any(|other| other.descends_from(answer))
    };
    let last: Vec<&SurveyAnswer> = others.iter().copied().filter(|answer| !is_followed(answer)).collect();
    let is_one = last.windows(2).all(|pair| pair[0].cluster_id == pair[1].cluster_id);

    // Check all responses, because one server of that cluster may have lost its list of earlier incarnations.
    let our_end: Vec<&Incarnation> = last.iter().filter_map(|answer| answer.end_record_of(own)).collect();

    match ours {
        None if others.is_empty() => reason_to_wait(own, answers).map_or(RejoinDecision::Start, RejoinDecision::Wait),
        Some(answer) if others.is_empty() => decide_in_own_cluster(own, answer, entry_lost_locally(own, answers)),
        None if is_one && !our_end.is_empty() => {
            let ended_at = our_end.iter().filter_map(|life| life.ended_at).min();
            let unknown_after = ended_at.filter(|ended_at| own.last_entry.is_some_and(|last| last > *ended_at));
            RejoinDecision::Replace(ReplaceReason::LaterLife { unknown_after })
        }
        _ => {
            // If the incarnations form a cycle, none of them is the latest.
            let theirs = if last.is_empty() { others } else { last };
            RejoinDecision::Conflict(ours.into_iter().chain(theirs).map(|answer| answer.node.clone()).collect())
        }
    }
}

/// Returns the servers that `--rejoin` would make this server join. These are the servers of other clusters that have a
/// quorum or, if there are none, the recovered servers that wait for an operator.
#[must_use]
pub fn servers_to_join<'a>(own: &LocalMemberState, answers: &'a [SurveyAnswer]) -> Vec<&'a SurveyAnswer> {
    let others = || answers.iter().filter(|answer| answer.cluster_id != own.cluster_id);
    let serving: Vec<&SurveyAnswer> = others().filter(|answer| answer.has_quorum).collect();

    // Two blocked servers must not give up their data for each other.
    let is_blocked = own.unserved.as_ref().is_some_and(|recovered| recovered.blocked_by.is_some());
    if !serving.is_empty() || is_blocked {
        return serving;
    }
    others().filter(|answer| answer.blocked_by().is_some()).collect()
}

/// Returns the cluster that has blocked this server, if `--rejoin` may join it although no cluster is serving.
///
/// Another server must still have data that it can serve. Otherwise, the other servers may already have given up their
/// data for this server.
#[must_use]
pub fn previous_to_join<'a>(own: &'a LocalMemberState, answers: &[SurveyAnswer]) -> Option<&'a PreviousCluster> {
    let has_data = |answer: &SurveyAnswer| answer.cluster_id != own.cluster_id && answer.blocked_by().is_none();
    if !answers.iter().any(has_data) {
        return None;
    }
    own.unserved.as_ref()?.blocked_by.as_ref()
}

/// Remembers the earlier surveys of one start, so that a later incarnation still counts for a while after its server
/// stops responding.
#[derive(Clone, Debug, Default)]
pub struct SurveyHistory {
    /// When a survey last found a later incarnation without a quorum, and the resulting reason to wait.
    later_incarnation: Option<(Duration, WaitReason)>,
}

impl SurveyHistory {
    /// Decides like [`decide`], but keeps waiting if a recent survey found a later incarnation. The wait ends early if
    /// this server's own cluster responds with a quorum.
    ///
    /// `elapsed` is the time since the first survey. Unusable data does not need this wait, because etcd is never
    /// started on it.
    pub fn decide(
        &mut self,
        own: &LocalMemberState,
        answers: &[SurveyAnswer],
        is_data_usable: bool,
        elapsed: Duration,
    ) -> RejoinDecision {
        let decision = decide(own, answers);
        if let RejoinDecision::Wait(reason @ WaitReason::LaterLife { .. }) = &decision {
            self.later_incarnation = Some((elapsed, reason.clone()));
        }
        let starts_unconfirmed = decision == RejoinDecision::Start
            && is_data_usable
            && !answers.iter().any(|answer| is_decisive(own, answer));
        match &self.later_incarnation {
            Some((seen, reason)) if starts_unconfirmed && elapsed.saturating_sub(*seen) < RESET_GRACE_PERIOD => {
                RejoinDecision::Wait(reason.clone())
            }
            _ => decision,
        }
    }
}

/// Decides what to do when this server's own cluster responds with a quorum.
fn decide_in_own_cluster(own: &LocalMemberState, answer: &SurveyAnswer, lost: Option<(u64, &str)>) -> RejoinDecision {
    if answer.is_member {
        return match (lost, entry_lost_by_cluster(own, answer)) {
            (Some((applied, _)), _) => RejoinDecision::Replace(ReplaceReason::OldCopy { applied }),
            (None, Some(committed)) => RejoinDecision::Replace(ReplaceReason::ClusterWentBack { committed }),
            (None, None) => RejoinDecision::Start,
        };
    }
    match &answer.removal {
        Some(removal) if removal.may_return => RejoinDecision::Replace(ReplaceReason::Removed),
        removal => RejoinDecision::StayOut(removal.clone()),
    }
}

/// Returns a reason to wait when no relevant cluster has a quorum. etcd may normally start and wait for a quorum
/// itself, unless starting it with this data could harm the cluster.
fn reason_to_wait(own: &LocalMemberState, answers: &[SurveyAnswer]) -> Option<WaitReason> {
    // The server that started the later incarnation has undone its reset and returned to this cluster. The servers that
    // had joined it are waiting for this cluster, which needs this member.
    let is_undone = |answer: &SurveyAnswer| {
        let mut ours = answers.iter().filter(|other| other.cluster_id == own.cluster_id);
        ours.any(|other| other.descends_from(answer))
    };
    let has_claim =
        |answer: &&SurveyAnswer| answer.end_record_of(own).is_some() && !own.has_outlived(answer) && !is_undone(answer);
    let later = answers.iter().find(has_claim);
    let later = later.map(|answer| WaitReason::LaterLife { node: answer.node.clone() });
    let announced = own.announced(answers).map(|announced| WaitReason::Announced { node: announced.node.clone() });
    later
        .or(announced)
        .or_else(|| entry_lost_locally(own, answers).map(|(_, node)| WaitReason::OldCopy { node: node.to_owned() }))
}

#[cfg(test)]
mod tests;
