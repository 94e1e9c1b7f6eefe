//! The evidence that each server keeps about elections and stalls.
//!
//! All times in one server's evidence come from that server's clock, so they must not be compared with the times of
//! another server. The evidence never contains key names or values.

use serde::{Deserialize, Serialize};

/// The oldest observations are dropped beyond this number.
pub const MAX_OBSERVATIONS: usize = 150;
const MAX_AGE_MS: u64 = 7 * 86_400_000;
/// Faults of the same kind are recorded as one fault if they follow each other within this many milliseconds.
const MAX_MERGED_GAP_MS: u64 = 1000;

/// Work of quorate's own that puts load on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskActivity {
    Snapshot,
    Defragmentation,
    #[serde(other)]
    Other,
}

/// Something that has kept a member from working for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// etcd has logged a slow sync of its WAL, which it only does once the sync has returned.
    SlowSync,
    /// A thread of etcd was seen to stay in one sync, which may have begun earlier.
    BlockedSync,
    /// The launcher's timer has fired late.
    LateTimer,
    /// etcd was stopped by a signal such as SIGSTOP.
    Suspended,
    /// The shared database did not accept writes.
    NoDatabase,
    /// etcd has failed its health checks. This also stands for any fault that a later release reports.
    #[serde(other)]
    NotServing,
}

/// What a server has observed. Member IDs are hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum ObservedEvent {
    /// The launcher has started.
    Start,
    /// The launcher has stopped etcd on purpose.
    Stop,
    /// etcd has exited unexpectedly, with a status such as `signal SIGKILL`.
    Exit { status: String },
    /// The member has learned who leads in `term`.
    Leader { term: u64, id: String, is_own: bool },
    /// The member no longer has a leader.
    LeaderLost,
    /// The member has stepped down as the leader, because it had not heard from a quorum.
    QuorumLost,
    /// The leader of `term` has told the member `to` to take over.
    Transfer { term: u64, to: String },
    /// The peer has closed its Raft connection, as the kernel does when a process ends.
    PeerClosed { id: String },
    /// The fault may have occurred repeatedly, and has lasted for at most `longest_ms` at a time.
    Fault { fault: FaultKind, longest_ms: u64, activity: Option<DiskActivity> },
    /// An event that a later release reports.
    #[serde(other)]
    Other,
}

/// An event and its time, in Unix milliseconds. Only a fault has different times for its start and its end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observation {
    pub from_ms: u64,
    pub to_ms: u64,
    #[serde(flatten)]
    pub event: ObservedEvent,
}

impl Observation {
    /// Creates the observation of an event that has just happened, or of a fault that has lasted until now.
    #[must_use]
    pub const fn at(now_ms: u64, event: ObservedEvent) -> Self {
        let length_ms = if let ObservedEvent::Fault { longest_ms, .. } = event { longest_ms } else { 0 };
        Self { from_ms: now_ms.saturating_sub(length_ms), to_ms: now_ms, event }
    }

    #[must_use]
    pub const fn fault(&self) -> Option<FaultKind> {
        if let ObservedEvent::Fault { fault, .. } = self.event { Some(fault) } else { None }
    }

    pub(super) const fn longest_ms(&self) -> u64 {
        if let ObservedEvent::Fault { longest_ms, .. } = self.event { longest_ms } else { 0 }
    }

    pub(super) const fn is_process_change(&self) -> bool {
        matches!(self.event, ObservedEvent::Start | ObservedEvent::Stop | ObservedEvent::Exit { .. })
    }

    /// Checks whether the observation lies within `slack_ms` of the period.
    pub(super) const fn is_near(&self, from_ms: u64, to_ms: u64, slack_ms: u64) -> bool {
        self.from_ms <= to_ms.saturating_add(slack_ms) && from_ms <= self.to_ms.saturating_add(slack_ms)
    }
}

/// The recent observations of one server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerEvidence {
    pub node: String,
    /// Raft terms can only be compared within one epoch.
    pub epoch: u64,
    /// The member's election timeout.
    pub election_ms: u64,
    /// When the evidence was read, in Unix milliseconds.
    pub taken_ms: u64,
    /// The observations, in the order in which they were first recorded.
    pub observations: Vec<Observation>,
    /// The mean duration of etcd's WAL syncs, if the disk has been slow for a while and still is.
    pub slow_sync_ms: Option<u64>,
    /// True if the server no longer responds, so that later observations are missing.
    #[serde(skip)]
    pub is_outdated: bool,
}

impl ServerEvidence {
    /// Adds an observation. A fault that continues an earlier fault extends it.
    pub fn add(&mut self, new: Observation) {
        if let ObservedEvent::Leader { term, .. } = new.event {
            // Terms only go back if the data has been replaced.
            if self.leaders().any(|known| known.term > term) {
                self.observations.clear();
            }
        }

        let is_continued = |old: &&mut Observation| {
            new.fault().is_some()
                && old.fault() == new.fault()
                && old.is_near(new.from_ms, new.to_ms, MAX_MERGED_GAP_MS)
        };
        if let Some(old) = self.observations.iter_mut().rev().find(is_continued) {
            old.to_ms = old.to_ms.max(new.to_ms);
            if new.longest_ms() > old.longest_ms() {
                old.event = new.event;
            }
            return;
        }

        // Each peer has several connections, which all close at once.
        let is_repeated = |last: &Observation| last.event == new.event && last.is_near(new.from_ms, new.to_ms, 100);
        if self.observations.last().is_some_and(is_repeated) {
            return;
        }

        let expired = self.observations.iter().take_while(|old| old.to_ms.saturating_add(MAX_AGE_MS) < new.to_ms);
        // The last leader stays, because it is needed to explain the next election.
        let last_leader = self.observations.iter().rposition(|old| matches!(old.event, ObservedEvent::Leader { .. }));
        self.observations.drain(..expired.count().min(last_leader.unwrap_or(usize::MAX)));
        if self.observations.len() >= MAX_OBSERVATIONS {
            self.observations.remove(usize::from(last_leader == Some(0)));
        }

        self.observations.push(new);
    }

    /// Returns the leaders that the member has known, oldest first.
    pub fn leaders(&self) -> impl DoubleEndedIterator<Item = KnownLeader<'_>> {
        self.observations.iter().enumerate().filter_map(|(position, seen)| match &seen.event {
            ObservedEvent::Leader { term, id, is_own } => {
                Some(KnownLeader { term: *term, id, is_own: *is_own, at_ms: seen.from_ms, position })
            }
            _ => None,
        })
    }

    pub(super) fn faults(&self) -> impl Iterator<Item = &Observation> {
        self.observations.iter().filter(|seen| seen.fault().is_some())
    }

    /// Returns for how many milliseconds of `fault` the member had a leader.
    pub(super) fn ms_with_leader(&self, fault: &Observation) -> u64 {
        let overlap = |known: KnownLeader<'_>| {
            let end_ms = self.end_of(&known).map_or(u64::MAX, |end| end.from_ms);
            end_ms.min(fault.to_ms).saturating_sub(known.at_ms.max(fault.from_ms))
        };
        self.leaders().map(overlap).fold(0, u64::saturating_add)
    }

    /// Returns the first event after `leader` that has ended the member's contact with that leader.
    pub(super) fn end_of(&self, leader: &KnownLeader<'_>) -> Option<&Observation> {
        use ObservedEvent::{Exit, Leader, LeaderLost, QuorumLost, Start, Stop};
        let is_end = |seen: &&Observation| {
            matches!(seen.event, Start | Stop | Exit { .. } | Leader { .. } | LeaderLost | QuorumLost)
        };
        self.observations.iter().skip(leader.position + 1).find(is_end)
    }
}

/// An [`ObservedEvent::Leader`] and its place in the evidence.
#[derive(Clone, Copy, Debug)]
pub struct KnownLeader<'a> {
    pub term: u64,
    pub id: &'a str,
    pub is_own: bool,
    pub at_ms: u64,
    position: usize,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn leader(term: u64) -> ObservedEvent {
        ObservedEvent::Leader { term, id: "a".into(), is_own: false }
    }

    fn sync(longest_ms: u64) -> ObservedEvent {
        ObservedEvent::Fault { fault: FaultKind::SlowSync, longest_ms, activity: None }
    }

    #[test]
    fn repeated_faults_are_merged_and_replaced_data_starts_over() {
        let mut evidence = ServerEvidence::default();
        for (at, event) in [(0, leader(5)), (9000, sync(2000)), (10_500, sync(1200)), (20_000, sync(1100))] {
            evidence.add(Observation::at(at, event));
        }
        let faults: Vec<_> = evidence.faults().map(|one| (one.from_ms, one.to_ms, one.longest_ms())).collect();
        assert_eq!(faults, [(7000, 10_500, 2000), (18_900, 20_000, 1100)]);
        evidence.add(Observation::at(30_000, leader(2)));
        assert_eq!(evidence.observations.len(), 1);
    }

    #[test]
    fn events_of_a_later_release_are_accepted() {
        let text = r#"{"observations": [{"from_ms": 1, "to_ms": 2, "kind": "eclipse", "degrees": 3}]}"#;
        assert_eq!(serde_json::from_str::<ServerEvidence>(text).unwrap().observations[0].event, ObservedEvent::Other);
    }

    proptest! {
        #[test]
        fn evidence_is_bounded_and_keeps_the_last_leader(pauses in prop::collection::vec(0..MAX_AGE_MS / 50, 0..400)) {
            let (mut evidence, mut now) = (ServerEvidence::default(), 0);
            evidence.add(Observation::at(now, leader(2)));
            for pause in pauses {
                now += pause;
                evidence.add(Observation::at(now, sync(1000)));
            }
            prop_assert!(evidence.observations.len() <= MAX_OBSERVATIONS);
            prop_assert_eq!(evidence.leaders().count(), 1);
        }
    }
}
