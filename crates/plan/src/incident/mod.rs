//! Explains elections and stalls from the evidence that the servers have kept. Start at [`explain`].
//!
//! A wrong cause is worse than none, so a cause is only named if a server has observed it directly. Incidents are not
//! stored, so an unknown cause becomes known as soon as the server with the evidence responds again.

mod election;
mod evidence;
mod finding;
mod problems;
mod slow_disk;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use self::election::{ElectionFinding, Participant, TermEnd};
use self::evidence::KnownLeader;
pub use self::evidence::{DiskActivity, FaultKind, Observation, ObservedEvent, ServerEvidence};
use self::finding::{Finding, format_length, main_fault};
pub use self::finding::{Incident, IncidentCause, IncidentKind};
pub use self::problems::{ELECTION_WINDOW, problems};
pub use self::slow_disk::{SlowDiskDetector, SyncTotals};

/// A shorter fault is only mentioned if it has caused an election.
const MIN_STALL_MS: u64 = 1000;
/// The longest time by which a health check follows the event that makes it fail.
const MAX_CHECK_DELAY_MS: u64 = 12_000;
/// The longest time that etcd is given to exit.
const MAX_STOP_MS: u64 = 30_000;
/// The number of incidents that are reported.
const MAX_INCIDENTS: usize = 50;

/// The evidence of all servers, as far as it is known.
#[derive(Clone, Debug, Default)]
pub struct ClusterEvidence {
    /// The local server comes first.
    pub servers: Vec<ServerEvidence>,
    /// The node names, by member ID.
    pub nodes: BTreeMap<String, String>,
    pub voters: usize,
    /// True if quorate does not run etcd, and so cannot see its log or its machines.
    pub is_external: bool,
}

type ExplainedFaults<'a> = Vec<(&'a ServerEvidence, &'a Observation)>;

/// Returns the incidents, newest first.
#[must_use]
pub fn explain(cluster: &ClusterEvidence) -> Vec<Incident> {
    // A server that was away learns of a term late, so the earliest observation dates the election.
    let mut leaders: BTreeMap<u64, KnownLeader<'_>> = BTreeMap::new();
    for leader in cluster.servers.iter().flat_map(ServerEvidence::leaders) {
        let first = leaders.entry(leader.term).or_insert(leader);
        first.at_ms = first.at_ms.min(leader.at_ms);
    }

    let mut incidents = Vec::new();
    let mut explained = Vec::new();
    let mut leaders = leaders.into_values().peekable();
    while let Some(leader) = leaders.next() {
        let participants = cluster.servers.iter().filter_map(|server| Participant::of(server, leader.term)).collect();
        let successor = leaders.peek().copied();
        let servers = &cluster.servers;
        let voters = cluster.voters;
        incidents.extend(election(
            cluster,
            &TermEnd { leader, successor, participants, servers, voters },
            &mut explained,
        ));
    }

    for server in &cluster.servers {
        incidents.extend(stalls(cluster, server, &explained));
        incidents.extend(lost_contacts(cluster, server));
        let is_listed = |term| incidents.iter().any(|incident| incident.term == Some(term));
        let outage = current_outage(cluster, server, is_listed);
        incidents.extend(outage);
    }

    incidents.sort_by_key(|incident| std::cmp::Reverse((incident.at_ms, incident.term)));
    incidents.truncate(MAX_INCIDENTS);
    incidents
}

/// Describes the end of a term, unless the term is still going on or a sole member has merely restarted.
fn election<'a>(cluster: &ClusterEvidence, end: &TermEnd<'a>, explained: &mut ExplainedFaults<'a>) -> Option<Incident> {
    use ObservedEvent::{Exit, QuorumLost, Stop};

    let own_end = end.former_leader().and_then(|leader| leader.end);
    let own_end = own_end.filter(|seen| matches!(seen.event, Exit { .. } | QuorumLost | Stop));
    let at_ms = own_end.map(|seen| seen.from_ms).or(end.successor.map(|next| next.at_ms))?;

    let is_reelected = end.successor.is_none_or(|next| next.id == end.leader.id);
    let has_lost_quorum = own_end.is_some_and(|seen| seen.event == QuorumLost);
    if is_reelected && !has_lost_quorum && end.participants.iter().all(|one| one.is_leader) {
        return None;
    }

    let name = |id: &str| {
        let is_own = |server: &&ServerEvidence| server.leaders().any(|known| known.is_own && known.id == id);
        let node = cluster.servers.iter().find(is_own).map(|server| &server.node).or(cluster.nodes.get(id));
        node.cloned().unwrap_or_else(|| format!("member {id}"))
    };
    let node = name(end.leader.id);

    let ElectionFinding { finding, explained: faults } = end.explain();
    explained.extend(faults);
    let finding =
        if cluster.is_external { Finding::unknown(", because quorate does not run this etcd") } else { finding };

    let is_unplanned = match finding.cause {
        IncidentCause::Planned => false,
        IncidentCause::Unknown => end.has_successor_reported(),
        _ => true,
    };

    let summary = match end.successor {
        Some(next) if end.is_transfer() => format!("{node} handed leadership to {}.", name(next.id)),
        Some(next) if !is_unplanned && !is_reelected => format!("{} succeeded {node} as the leader.", name(next.id)),
        _ => format!("{node} lost leadership."),
    };

    let is_unplanned_election = is_unplanned && end.is_seen_locally();
    let kind = IncidentKind::Election;
    let term = Some(end.leader.term);
    Some(Incident { kind, term, is_unplanned_election, ..Incident::stall(at_ms, &node, summary, finding) })
}

/// Describes the exits and faults of `server` that no election has explained.
fn stalls(cluster: &ClusterEvidence, server: &ServerEvidence, explained: &ExplainedFaults<'_>) -> Vec<Incident> {
    let is_explained = |seen: &Observation| {
        explained.iter().any(|(of, fault)| std::ptr::eq(*of, server) && std::ptr::eq(*fault, seen))
    };

    let is_stall = |seen: &&Observation| {
        let near = |slack_ms| {
            let others = server.observations.iter().filter(|other| !std::ptr::eq(*other, *seen));
            others.filter(move |other| other.is_near(seen.from_ms, seen.to_ms, slack_ms))
        };
        match seen.fault() {
            None => matches!(seen.event, ObservedEvent::Exit { .. }),
            Some(_) if seen.longest_ms() < MIN_STALL_MS => false,
            Some(FaultKind::NotServing) => {
                let is_cause = |other: &Observation| match other.fault() {
                    Some(fault) => fault != FaultKind::NotServing && other.longest_ms() >= MIN_STALL_MS,
                    None => other.is_process_change(),
                };
                // An election only explains the failed checks while the member has no leader.
                near(MAX_CHECK_DELAY_MS).all(|other| other.fault() == seen.fault())
                    || (server.ms_with_leader(seen) > MAX_CHECK_DELAY_MS && !near(MAX_CHECK_DELAY_MS).any(is_cause))
            }
            Some(_) => {
                let together = || server.faults().filter(|other| other.is_near(seen.from_ms, seen.to_ms, 0));
                !together().any(is_explained) && main_fault(together()).is_some_and(|main| std::ptr::eq(main, *seen))
            }
        }
    };

    let describe = |seen: &Observation| {
        let node = &server.node;
        let summary = match seen.fault() {
            _ if cluster.is_external => format!("{node} could not use the external etcd."),
            None => format!("{node} stopped serving."),
            Some(FaultKind::LateTimer) => format!("quorate on {node} stalled."),
            Some(_) => format!("{node} stalled."),
        };
        Incident::stall(seen.from_ms, node, summary, Finding::of(seen))
    };

    server.observations.iter().filter(is_stall).filter(|seen| !is_explained(seen)).map(describe).collect()
}

/// Checks whether an outage of `length_ms` is clearly longer than the time that some server has spent without a leader
/// between two terms. Only lengths are compared, so the clocks need not agree.
fn outlasts_elections(cluster: &ClusterEvidence, from_term: u64, to_term: u64, length_ms: u64) -> bool {
    let limit_ms = |other: &ServerEvidence| {
        let mut last = other.leaders().rfind(|known| known.term == from_term)?;
        let mut total_ms = other.election_ms.saturating_mul(3);
        for next in other.leaders().filter(|known| known.term > from_term) {
            let end = other.end_of(&last)?;
            let lost_ms = match end.event {
                // The server has crashed at an unknown time.
                ObservedEvent::Start => last.at_ms,
                ObservedEvent::Stop => end.from_ms.saturating_sub(MAX_STOP_MS),
                _ => end.from_ms,
            };
            total_ms = total_ms.saturating_add(next.at_ms.saturating_sub(lost_ms));
            if next.term >= to_term {
                return Some(total_ms);
            }
            last = next;
        }
        None
    };
    cluster.servers.iter().filter_map(limit_ms).any(|limit_ms| length_ms > limit_ms)
}

/// Describes the times when a follower had no leader, unless an election accounts for them.
fn lost_contacts(cluster: &ClusterEvidence, server: &ServerEvidence) -> Vec<Incident> {
    let describe = |(before, after): (KnownLeader<'_>, KnownLeader<'_>)| {
        let lost = server.end_of(&before).filter(|end| end.event == ObservedEvent::LeaderLost)?;
        let length_ms = after.at_ms.saturating_sub(lost.from_ms);
        let timeout_ms = server.election_ms;

        let is_during = |seen: &&Observation| seen.is_near(lost.from_ms, after.at_ms, timeout_ms.saturating_mul(2));
        let has_own_cause = server.observations.iter().filter(is_during).any(|seen| match seen.fault() {
            Some(fault) => fault != FaultKind::NotServing,
            None => seen.is_process_change(),
        });
        let is_election = before.term != after.term && !outlasts_elections(cluster, before.term, after.term, length_ms);
        if is_election || has_own_cause || length_ms < MIN_STALL_MS {
            return None;
        }

        // Another follower that has kept this leader throughout proves that the leader was running. The margin allows
        // for different clocks.
        let margin_ms = timeout_ms.saturating_mul(2);
        let is_leader_proven = |other: &ServerEvidence| {
            other.leaders().filter(|known| known.term == before.term && !known.is_own).any(|known| {
                let known_until_ms = if other.is_outdated { other.taken_ms } else { u64::MAX };
                let end_ms = other.end_of(&known).map_or(known_until_ms, |end| end.from_ms);
                let is_impaired = other.faults().any(|fault| fault.is_near(lost.from_ms, after.at_ms, margin_ms));
                known.at_ms.saturating_add(margin_ms) < lost.from_ms && end_ms > after.at_ms && !is_impaired
            })
        };

        let finding =
            if before.term == after.term && length_ms >= margin_ms && cluster.servers.iter().any(is_leader_proven) {
                Finding::new(IncidentCause::Network, "The network cut it off, while other followers kept their leader.")
            } else {
                Finding::unknown("")
            };

        let summary = format!("{} had no leader for {}.", server.node, format_length(length_ms));
        Some(Incident::stall(lost.from_ms, &server.node, summary, finding))
    };

    server.leaders().zip(server.leaders().skip(1)).filter_map(describe).collect()
}

/// Describes that `server` has no leader now, unless a listed election accounts for that.
fn current_outage(
    cluster: &ClusterEvidence,
    server: &ServerEvidence,
    is_listed: impl Fn(u64) -> bool,
) -> Option<Incident> {
    if server.is_outdated {
        return None;
    }

    let leader = server.leaders().next_back()?;
    let lost = server.end_of(&leader).filter(|end| end.event == ObservedEvent::LeaderLost)?;
    let length_ms = server.taken_ms.checked_sub(lost.from_ms).filter(|length_ms| *length_ms >= MIN_STALL_MS)?;
    if is_listed(leader.term) && !outlasts_elections(cluster, leader.term, leader.term.saturating_add(1), length_ms) {
        return None;
    }
    let summary = format!("{} has had no leader for {}.", server.node, format_length(length_ms));
    Some(Incident::stall(lost.from_ms, &server.node, summary, Finding::unknown(" so far")))
}
