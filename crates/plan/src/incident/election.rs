//! Explains why the leader of a Raft term has lost its leadership.
//!
//! The servers' evidence is matched by term. A fault only counts if the same server has observed it right before its
//! own end of that term, so the clocks need not agree. Missing evidence never proves anything.

use crate::command::listed;
use crate::incident::evidence::{FaultKind, KnownLeader, Observation, ObservedEvent, ServerEvidence};
use crate::incident::finding::{Finding, IncidentCause, main_fault};
use crate::membership::quorum;

/// A sync that is noticed this soon after the loss of leadership was already in progress.
const MAX_NOTICE_DELAY_MS: u64 = 600;

/// One server's part in a term.
#[derive(Clone, Copy)]
pub(super) struct Participant<'a> {
    pub server: &'a ServerEvidence,
    pub is_leader: bool,
    /// The event with which the term has ended for this server, if it has.
    pub end: Option<&'a Observation>,
}

impl<'a> Participant<'a> {
    pub fn of(server: &'a ServerEvidence, term: u64) -> Option<Self> {
        let leader = server.leaders().rfind(|leader| leader.term == term)?;
        let end = server.end_of(&leader);
        (end.is_some() || !server.is_outdated).then_some(Self { server, is_leader: leader.is_own, end })
    }

    fn end_ms(&self) -> u64 {
        self.end.map_or(self.server.taken_ms, |end| end.from_ms)
    }

    fn ended_with(&self, event: &ObservedEvent) -> bool {
        self.end.is_some_and(|end| end.event == *event)
    }

    fn process_end(&self) -> Option<&'a Observation> {
        self.end.filter(|end| matches!(end.event, ObservedEvent::Stop | ObservedEvent::Exit { .. }))
    }

    /// Returns the fault, exit or stop that has kept the server from taking part until the end of the term.
    fn obstacle(&self) -> Option<&'a Observation> {
        match self.last_fault() {
            Some(fault) if !self.has_noticed_exit_late() => Some(fault),
            _ => self.process_end(),
        }
    }

    /// Checks whether etcd has exited at some time while the launcher could not run. A late timer does not show that
    /// etcd was paused too.
    fn has_noticed_exit_late(&self) -> bool {
        self.end.is_some_and(|end| matches!(end.event, ObservedEvent::Exit { .. }))
            && self.last_fault().and_then(Observation::fault) == Some(FaultKind::LateTimer)
    }

    /// Returns the fault that has lasted until the end of the term.
    fn last_fault(&self) -> Option<&'a Observation> {
        let end_ms = self.end_ms();
        let timeout_ms = self.server.election_ms;
        // After a fault, a member needs up to two election timeouts to notice that the term is over.
        let slack_ms = if self.process_end().is_some() { MAX_NOTICE_DELAY_MS } else { timeout_ms.saturating_mul(2) };
        let is_long = |ms: u64| ms >= timeout_ms / 10 * 7;
        let explains = |seen: &&Observation| {
            let has_begun = match seen.fault() {
                Some(FaultKind::BlockedSync) => seen.from_ms <= end_ms.saturating_add(MAX_NOTICE_DELAY_MS),
                Some(FaultKind::SlowSync | FaultKind::LateTimer | FaultKind::Suspended) => {
                    is_long(end_ms.saturating_sub(seen.from_ms))
                }
                _ => false,
            };
            has_begun && is_long(seen.longest_ms()) && seen.to_ms.saturating_add(slack_ms) >= end_ms
        };
        main_fault(self.server.faults().filter(explains))
    }

    /// Checks whether the server has noticed the end of the term by itself, without a fault anywhere near it.
    fn was_running(&self) -> bool {
        use ObservedEvent::{Leader, LeaderLost, QuorumLost};
        let end_ms = self.end_ms();
        let slack_ms = self.server.election_ms.saturating_mul(4);
        let is_near =
            |seen: &Observation| seen.fault() != Some(FaultKind::NotServing) && seen.is_near(end_ms, end_ms, slack_ms);
        self.end.is_some_and(|end| matches!(end.event, Leader { .. } | LeaderLost | QuorumLost))
            && !self.server.faults().any(is_near)
    }

    /// Checks whether the member `id` has closed its connections just before this server has lost its leader.
    fn saw_close_by(&self, id: &str) -> bool {
        let end_ms = self.end_ms();
        let slack_ms = self.server.election_ms.saturating_mul(3);
        let is_it = |seen: &Observation| {
            matches!(&seen.event, ObservedEvent::PeerClosed { id: peer } if peer == id)
                && (end_ms.saturating_sub(slack_ms)..end_ms).contains(&seen.from_ms)
        };
        self.was_running() && self.server.observations.iter().any(is_it)
    }
}

/// The end of one term, as far as the servers that respond have observed it.
pub(super) struct TermEnd<'a> {
    pub leader: KnownLeader<'a>,
    pub successor: Option<KnownLeader<'a>>,
    pub participants: Vec<Participant<'a>>,
    pub servers: &'a [ServerEvidence],
    pub voters: usize,
}

/// Why a term has ended, and the observations that this explains.
pub(super) struct ElectionFinding<'a> {
    pub finding: Finding,
    pub explained: Vec<(&'a ServerEvidence, &'a Observation)>,
}

impl<'a> TermEnd<'a> {
    pub fn former_leader(&self) -> Option<&Participant<'a>> {
        self.participants.iter().find(|one| one.is_leader)
    }

    fn followers(&self) -> impl Iterator<Item = &Participant<'a>> {
        self.participants.iter().filter(|one| !one.is_leader)
    }

    /// Checks whether the successor has taken over at the leader's request. Until there is a successor, any request
    /// counts.
    pub fn is_transfer(&self) -> bool {
        let has_request = |one: &Participant<'_>| {
            // A request that has failed leaves the term running.
            let end_ms = one.end_ms();
            let slack_ms = one.server.election_ms.saturating_mul(2);
            one.server.observations.iter().filter(|seen| seen.is_near(end_ms, end_ms, slack_ms)).any(|seen| {
                let ObservedEvent::Transfer { term, to } = &seen.event else { return false };
                *term == self.leader.term
                    && self.successor.is_none_or(|next| next.id == to && next.term == term.saturating_add(1))
            })
        };
        self.participants.iter().any(has_request)
    }

    /// Checks whether the local server was running when the term ended.
    pub fn is_seen_locally(&self) -> bool {
        let own = self.servers.first().and_then(|server| Participant::of(server, self.leader.term));
        own.is_some_and(|own| !own.ended_with(&ObservedEvent::Start) && !own.ended_with(&ObservedEvent::Stop))
    }

    /// Checks whether the successor's own evidence is available, which would show a transfer.
    pub fn has_successor_reported(&self) -> bool {
        let is_successor = |known: KnownLeader<'_>| self.successor.is_some_and(|next| known.term == next.term);
        self.servers.iter().flat_map(ServerEvidence::leaders).any(|known| known.is_own && is_successor(known))
    }

    pub fn explain(&self) -> ElectionFinding<'a> {
        let plain = |finding| ElectionFinding { finding, explained: Vec::new() };
        if self.is_transfer() {
            return plain(Finding::new(IncidentCause::Planned, "The transfer was planned."));
        }

        let leader = self.former_leader();
        let has_crashed = leader.is_some_and(|leader| leader.ended_with(&ObservedEvent::Start));
        let closes = self.followers().filter(|one| one.saw_close_by(self.leader.id)).count();
        let surviving_leader = if has_crashed { None } else { leader };
        let Some(leader) = surviving_leader else {
            // A proxy can close a connection too, so a single follower's evidence needs confirmation.
            let running = self.followers().filter(|one| one.was_running()).count();
            let has_ended = closes >= if has_crashed { 1 } else { running.max(2) };
            return plain(match (has_ended, has_crashed) {
                (true, true) => Finding::new(IncidentCause::Exit, "quorate and etcd ended without a clean shutdown."),
                (true, false) => {
                    Finding::new(IncidentCause::Exit, "Its connections to the followers closed, as when etcd ends.")
                }
                (false, true) => Finding::unknown(", but that server did not shut down cleanly"),
                (false, false) => Finding::unknown(", because no evidence from that server is available"),
            });
        };

        if leader.has_noticed_exit_late() && closes == 0 {
            return plain(Finding::unknown(", because its etcd may have exited before or after the election"));
        }
        if let Some(obstacle) = leader.obstacle() {
            return ElectionFinding { finding: Finding::of(obstacle), explained: vec![(leader.server, obstacle)] };
        }
        if !leader.ended_with(&ObservedEvent::QuorumLost) {
            return plain(Finding::unknown(""));
        }
        self.blame_followers().unwrap_or_else(|| plain(self.blame_network(leader)))
    }

    /// Explains a lost quorum by the followers' own faults, if they leave too few followers.
    fn blame_followers(&self) -> Option<ElectionFinding<'a>> {
        let mut explained: Vec<_> = self.followers().filter_map(|one| Some((one.server, one.obstacle()?))).collect();
        explained.sort_by_key(|(server, _)| &server.node);

        let responding = self.servers.iter().filter(|server| !server.is_outdated).count();
        // If every server has responded, those without a part in this term were down, or had not joined yet.
        let voters = if responding >= self.voters { self.participants.len().min(self.voters) } else { self.voters };
        if explained.len() <= voters.saturating_sub(quorum(voters)) {
            return None;
        }

        let findings: Vec<_> = explained.iter().map(|(server, seen)| (&server.node, Finding::of(seen))).collect();
        let mut unplanned = findings.iter().map(|(_, one)| one.cause).filter(|cause| *cause != IncidentCause::Planned);
        let cause = match unplanned.next() {
            Some(first) if unplanned.all(|other| other == first) => first,
            Some(_) => IncidentCause::Unknown,
            None => IncidentCause::Planned,
        };

        let evidence = if cause == IncidentCause::Planned {
            let nodes: Vec<&str> = findings.iter().map(|(node, _)| node.as_str()).collect();
            format!("It had no quorum after the planned stop of {}.", listed(&nodes))
        } else {
            let sentences: Vec<_> = findings.iter().map(|(node, one)| format!("{node}: {}", one.evidence)).collect();
            format!("Too few followers responded. {}", sentences.join(" "))
        };

        let finding = Finding::new(cause, evidence);
        Some(ElectionFinding { finding, explained })
    }

    /// Blames the network if the leader and enough followers for a quorum were running, but did not hear each other.
    fn blame_network(&self, leader: &Participant<'_>) -> Finding {
        // A learner never gives up on its leader by itself, and does not count towards the quorum.
        let is_witness = |one: &&Participant<'_>| one.was_running() && one.ended_with(&ObservedEvent::LeaderLost);
        let mut running: Vec<&str> = self.followers().filter(is_witness).map(|one| one.server.node.as_str()).collect();
        running.sort_unstable();
        if leader.was_running() && running.len() + 1 >= quorum(self.voters.max(self.participants.len())).max(2) {
            let others = listed(&running);
            Finding::new(IncidentCause::Network, format!("The network cut it off from {others}, which kept running."))
        } else {
            Finding::unknown(", but it no longer heard from a quorum")
        }
    }
}
