//! Three servers, their disks and their network. Every decision is made by the function that the product calls.
//!
//! A survey and the action that follows from it are separate steps, and so are the start of etcd and its election. Time
//! is the number of recoveries so far, because only the order of recoveries and quorums matters.

use quorate_base::raft::LogPosition;

use crate::incarnation::{AnnouncedReset, Incarnation, LastQuorum, ended_last};
use crate::membership::quorum;
use crate::recovered::{PreviousCluster, RecoveredData, ends_previous_again, guards_first_start};
use crate::rejoin::{
    LocalMemberState, RejoinDecision, SurveyAnswer, WaitReason, decide, previous_to_join, servers_to_join,
};
use crate::reset_check;
use crate::restore::intent::{RestoreIntent, RestoreOverride};

pub(super) const SERVERS: [usize; 3] = [0, 1, 2];
const LOG_END: Option<LogPosition> = Some(LogPosition { term: 2, index: 9 });

/// A set of servers, with one bit for each.
type ServerSet = u8;

pub(super) fn node(server: usize) -> String {
    format!("n{server}")
}

pub(super) fn server_named(name: &str) -> usize {
    SERVERS.into_iter().find(|server| node(*server) == name).unwrap()
}

fn cluster_id(cluster: usize) -> String {
    cluster.to_string()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Recovery {
    Reset,
    /// Restores one of two different snapshots.
    Restore(u8),
    Undo,
}

/// What a starting server does with the answers that it has collected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Outcome {
    /// `is_blind` is true if an accepted limit applies, because a server of another side did not respond.
    Start {
        is_blind: bool,
    },
    Join(usize),
    Refuse,
    Wait {
        keeps_claim: bool,
    },
    Block {
        by: usize,
        nodes: ServerSet,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Process {
    Stopped,
    Starting {
        is_waiting: bool,
        outcome: Option<Outcome>,
    },
    Running {
        has_quorum: bool,
    },
    /// The server has no data, and waits to join a cluster.
    Joining,
}

/// An etcd data directory and its cluster record.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Data {
    pub cluster: usize,
    epoch: u64,
    /// Each earlier cluster, with the time at which it ended.
    lives: Vec<(usize, u8)>,
    /// When the data was put in place.
    since: u8,
    last_quorum: Option<u8>,
    /// Which data a guarded recovery has left here.
    recovered: Option<u8>,
    is_unserved: bool,
    blocked_by: Option<(usize, ServerSet)>,
    /// The server that has announced a recovery, and when.
    announced: Option<(usize, u8)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Server {
    pub process: Process,
    pub data: Option<Data>,
    /// The data that an undo would bring back.
    old: Option<Data>,
    /// The cluster that the server prefers to join.
    joining: Option<usize>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Cluster {
    members: ServerSet,
    last_quorum: Option<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct World {
    pub servers: [Server; 3],
    clusters: Vec<Cluster>,
    /// The server that is cut off from the other two.
    pub isolated: Option<usize>,
    pub partitions: u8,
    pub time: u8,
    /// True once an accepted limit has applied.
    pub is_excused: bool,
    /// False to take the check of the first start out.
    is_guarded: bool,
}

impl World {
    /// Returns a healthy cluster of three servers.
    pub fn new(is_guarded: bool) -> Self {
        let data = Data { last_quorum: Some(0), ..Data::new(0, 1, Vec::new(), 0) };
        let server =
            Server { process: Process::Running { has_quorum: true }, data: Some(data), old: None, joining: None };
        Self {
            servers: [server.clone(), server.clone(), server],
            clusters: vec![Cluster { members: 0b111, last_quorum: Some(0) }],
            isolated: None,
            partitions: 0,
            time: 0,
            is_excused: false,
            is_guarded,
        }
    }

    fn is_connected(&self, one: usize, other: usize) -> bool {
        one == other || (self.isolated != Some(one) && self.isolated != Some(other))
    }

    fn member_count(&self, cluster: usize) -> usize {
        self.clusters[cluster].members.count_ones() as usize
    }

    pub fn cluster_of(&self, server: usize) -> Option<usize> {
        self.servers[server].data.as_ref().map(|data| data.cluster)
    }

    pub fn has_quorum(&self, server: usize) -> bool {
        self.servers[server].process == Process::Running { has_quorum: true }
    }

    /// Returns the clusters that accept writes.
    pub fn serving(&self) -> Vec<usize> {
        let serving = SERVERS.into_iter().filter(|server| self.has_quorum(*server));
        let mut clusters: Vec<usize> = serving.filter_map(|server| self.cluster_of(server)).collect();
        clusters.sort_unstable();
        clusters.dedup();
        clusters
    }

    /// Returns the members that run etcd together with `server`, if they are a quorum.
    fn quorum_with(&self, server: usize) -> Option<Vec<usize>> {
        let cluster = self.cluster_of(server)?;
        let takes_part = |other: &usize| {
            matches!(self.servers[*other].process, Process::Running { .. })
                && self.cluster_of(*other) == Some(cluster)
                && self.is_connected(server, *other)
        };
        let running: Vec<usize> = SERVERS.into_iter().filter(takes_part).collect();
        (running.contains(&server) && running.len() >= quorum(self.member_count(cluster))).then_some(running)
    }

    /// Takes the quorum from the servers that have lost it, and records it on the other servers.
    pub fn update_quorums(&mut self) {
        for server in SERVERS.into_iter().filter(|server| self.has_quorum(*server)).collect::<Vec<_>>() {
            if self.quorum_with(server).is_none() {
                self.servers[server].process = Process::Running { has_quorum: false };
                continue;
            }

            let data = self.servers[server].data.as_mut().unwrap();
            let cluster = &mut self.clusters[data.cluster];
            cluster.last_quorum = Some(self.time);
            if cluster.members.count_ones() > 1 {
                data.last_quorum = Some(self.time);
            }
        }
    }

    pub fn own(&self, server: usize) -> LocalMemberState {
        let Some(data) = &self.servers[server].data else {
            let joining = self.servers[server].joining.map_or_default(cluster_id);
            return LocalMemberState { cluster_id: joining, ..LocalMemberState::default() };
        };

        let seconds = |time: u8| 100 * u64::from(time);
        let life = |(cluster, ended): &(usize, u8)| Incarnation {
            cluster_id: cluster_id(*cluster),
            ended: Some(seconds(*ended)),
            ended_at: LOG_END,
            ..Incarnation::default()
        };
        let announced =
            |(by, time): (usize, u8)| AnnouncedReset { node: node(by), at: String::new(), heard: Some(seconds(time)) };

        LocalMemberState {
            epoch: data.epoch,
            cluster_id: cluster_id(data.cluster),
            lives: data.lives.iter().map(life).collect(),
            last_entry: LOG_END,
            committed: None,
            members: self.member_count(data.cluster),
            announced: data.announced.map(announced),
            quorum: data.last_quorum.map(|time| LastQuorum { at: seconds(time) + 50, ..LastQuorum::default() }),
            unserved: if data.is_unserved { data.recovered() } else { None },
        }
    }

    /// Returns the answers of the servers that respond to `server`.
    pub fn survey(&self, server: usize) -> Vec<SurveyAnswer> {
        let answer = |other: usize| {
            let Server { process, data, .. } = &self.servers[other];
            let data = data.as_ref()?;
            let is_waiting = match process {
                Process::Stopped | Process::Joining => return None,
                Process::Starting { is_waiting, .. } => *is_waiting,
                Process::Running { .. } => false,
            };

            let theirs = self.own(other);
            Some(SurveyAnswer {
                node: node(other),
                epoch: theirs.epoch,
                cluster_id: theirs.cluster_id,
                lives: theirs.lives,
                has_quorum: self.has_quorum(other),
                is_member: self.has_quorum(other) && self.cluster_of(server) == Some(data.cluster),
                last_entry: LOG_END,
                clock: Some(0),
                heard: Some(0),
                members: Some(self.member_count(data.cluster)),
                is_waiting,
                recovered: data.recovered(),
                is_unserved: data.is_unserved,
                last_quorum: theirs.quorum.map(|quorum| quorum.at),
                ..SurveyAnswer::default()
            })
        };
        let others = SERVERS.into_iter().filter(|other| *other != server && self.is_connected(server, *other));
        others.filter_map(answer).collect()
    }

    /// Checks whether `server` cannot see a server of another side that is running, or that has already served.
    fn is_blind(&self, server: usize) -> bool {
        let own = self.servers[server].data.as_ref().unwrap();
        let answers = self.survey(server);
        let has_served = |theirs: &Data| {
            let end = own.lives.iter().find(|(cluster, _)| *cluster == theirs.cluster && theirs.since < own.since);
            let is_since_end = |time: u8| end.is_none_or(|(_, ended)| time >= *ended);
            let had_quorum = self.clusters[theirs.cluster].last_quorum.is_some_and(is_since_end);
            let has_started = theirs.since > 0 && !theirs.is_unserved && end.is_none();

            // One server that responds is enough, if it was part of that quorum.
            let responders = answers.iter().filter_map(|answer| self.servers[server_named(&answer.node)].data.as_ref());
            let mut witnesses = responders.filter(|data| end.is_some() && data.cluster == theirs.cluster);
            let has_witness = witnesses.any(|data| data.last_quorum.is_some_and(is_since_end));

            theirs.cluster != own.cluster && (had_quorum || has_started) && !has_witness
        };

        SERVERS.into_iter().filter(|other| *other != server).any(|other| {
            let Server { process, data, old, .. } = &self.servers[other];
            let is_cut_off = !self.is_connected(server, other) && self.cluster_of(other) != Some(own.cluster);

            // An undo can bring back old data, which no survey shows.
            let is_down = *process == Process::Stopped;
            let has_hidden_data = data.iter().filter(|_| is_down).chain(old).any(has_served);
            has_hidden_data || (is_cut_off && !is_down)
        })
    }

    pub fn decision(&self, server: usize) -> RejoinDecision {
        decide(&self.own(server), &self.survey(server))
    }

    fn outcome(&self, server: usize) -> Outcome {
        match self.decision(server) {
            RejoinDecision::Start => Outcome::Start { is_blind: self.is_blind(server) },
            RejoinDecision::Replace(_) => {
                let own = self.own(server);
                let answers = self.survey(server);
                let others = answers.iter().filter(|answer| answer.has_quorum && !own.has_outlived(answer));
                Outcome::Join(others.max_by_key(|answer| answer.epoch).unwrap().cluster_id.parse().unwrap())
            }
            RejoinDecision::Conflict(_) | RejoinDecision::StayOut(_) => Outcome::Refuse,
            RejoinDecision::Wait(WaitReason::PreviousCluster(previous)) => Outcome::Block {
                by: previous.cluster_id.parse().unwrap(),
                nodes: previous.nodes.iter().map(|name| 1 << server_named(name)).sum(),
            },
            decision @ RejoinDecision::Wait(_) => Outcome::Wait { keeps_claim: decision.keeps_claim() },
        }
    }

    pub fn start(&mut self, server: usize) {
        let server = &mut self.servers[server];
        if server.process == Process::Stopped {
            let starting = Process::Starting { is_waiting: false, outcome: None };
            server.process = if server.data.is_some() { starting } else { Process::Joining };
        }
    }

    /// Stops a server. A crash has the same effect, because every step writes the disk before it has any other effect.
    pub fn stop(&mut self, server: usize) {
        self.servers[server].process = Process::Stopped;
        self.update_quorums();
    }

    /// Lets `server` take its next step without an operator.
    pub fn advance(&mut self, server: usize) {
        match self.servers[server].process {
            Process::Stopped | Process::Running { has_quorum: true } => {}
            Process::Starting { is_waiting, outcome: None } => {
                self.servers[server].process = Process::Starting { is_waiting, outcome: Some(self.outcome(server)) };
            }
            Process::Starting { is_waiting, outcome: Some(outcome) } => self.act(server, outcome, is_waiting),
            Process::Running { has_quorum: false } => {
                if self.decision(server) != RejoinDecision::Start {
                    self.servers[server].process = Process::Starting { is_waiting: false, outcome: None };
                }
            }
            Process::Joining => self.join(server),
        }
        self.update_quorums();
    }

    fn act(&mut self, server: usize, outcome: Outcome, was_waiting: bool) {
        let starting = |is_waiting| Process::Starting { is_waiting, outcome: None };
        let data = self.servers[server].data.as_mut().unwrap();

        self.servers[server].process = match outcome {
            Outcome::Start { .. } if was_waiting => starting(false),
            Outcome::Start { is_blind } => {
                data.is_unserved = false;
                data.announced = None;
                self.is_excused |= is_blind;
                Process::Running { has_quorum: false }
            }
            Outcome::Join(cluster) => {
                self.retire(server, cluster);
                Process::Joining
            }
            Outcome::Refuse => Process::Stopped,
            Outcome::Wait { keeps_claim } => starting(!keeps_claim),
            Outcome::Block { by, nodes } => {
                data.blocked_by = Some((by, nodes));
                starting(true)
            }
        };
    }

    /// Gives `server` and the members that it is connected to a quorum, if they are enough.
    pub fn elect(&mut self, server: usize) {
        for member in self.quorum_with(server).unwrap_or_default() {
            self.servers[member].process = Process::Running { has_quorum: true };
        }
        self.update_quorums();
    }

    fn retire(&mut self, server: usize, joining: usize) {
        let server = &mut self.servers[server];
        server.old = server.data.take().or(server.old.take());
        server.joining = Some(joining);
    }

    fn join(&mut self, server: usize) {
        let serving = SERVERS.into_iter().filter(|other| self.has_quorum(*other) && self.is_connected(server, *other));
        let Some(other) = serving.max_by_key(|other| self.cluster_of(*other) == self.servers[server].joining) else {
            return;
        };

        let theirs = self.servers[other].data.clone().unwrap();
        self.clusters[theirs.cluster].members |= 1 << server;
        self.servers[server].data = Some(Data::new(theirs.cluster, theirs.epoch, theirs.lives, theirs.since));
        self.servers[server].process = Process::Running { has_quorum: true };
        self.servers[server].joining = None;
    }

    /// Runs `quorate server --rejoin` on a stopped server. Returns false if it is refused.
    pub fn rejoin(&mut self, server: usize) -> bool {
        let own = self.own(server);
        let answers = self.survey(server);
        let targets = servers_to_join(&own, &answers);

        let blocked_by = previous_to_join(&own, &answers).map(|previous| previous.cluster_id.clone());
        let Some(target) = targets.first().map(|first| first.cluster_id.clone()).or(blocked_by) else { return false };
        if targets.iter().any(|answer| answer.has_quorum && answer.cluster_id != target) {
            return false;
        }
        self.retire(server, target.parse().unwrap());
        true
    }

    /// Runs a recovery on a stopped server. Returns false if it is refused.
    pub fn recover(&mut self, server: usize, recovery: Recovery, is_forced: bool) -> bool {
        let Some(before) = self.servers[server].data.clone() else { return false };
        let own = self.own(server);
        let answers = self.survey(server);

        let is_blocked = before.is_unserved && before.blocked_by.is_some() && recovery != Recovery::Undo;
        let is_refused = is_blocked || reset_check::check(&own, &answers, recovery != Recovery::Reset, "").is_err();
        if (is_refused && !is_forced) || (recovery == Recovery::Undo && self.servers[server].old.is_none()) {
            return false;
        }

        self.time += 1;
        for answer in answers.iter().filter(|answer| answer.cluster_id == own.cluster_id) {
            self.servers[server_named(&answer.node)].data.as_mut().unwrap().announced = Some((server, self.time));
        }

        let mut after = self.data_after(server, &before, recovery, is_forced);
        let intent = RestoreIntent { accepted: RestoreOverride::Force.given(is_forced), ..RestoreIntent::default() };
        let is_guarded = guards_first_start(intent, answers.iter().any(|answer| answer.has_quorum));
        self.is_excused |= !is_guarded;
        if is_guarded && self.is_guarded && self.member_count(after.cluster) == 1 {
            after.recovered =
                Some(if let Recovery::Restore(snapshot) = recovery { snapshot } else { 2 + before.since });
            after.is_unserved = true;
            after.blocked_by = before.blocked_by.filter(|(by, _)| before.is_unserved && *by != after.cluster);
            if is_forced {
                after.blocked_by = None;
            }
        }

        self.servers[server].old = self.servers[server].data.replace(after);
        self.update_quorums();
        true
    }

    fn data_after(&mut self, server: usize, before: &Data, recovery: Recovery, is_forced: bool) -> Data {
        let mut lives = before.lives.clone();
        if before.is_unserved && ends_previous_again(recovery == Recovery::Reset, is_forced) {
            let count = ended_last(&self.own(server).lives).count();
            lives.iter_mut().rev().take(count).for_each(|(_, ended)| *ended = self.time);
        }
        lives.push((before.cluster, self.time));

        if recovery == Recovery::Undo {
            let old = self.servers[server].old.as_ref().unwrap();
            lives.retain(|(cluster, _)| *cluster != old.cluster);
            return Data { last_quorum: old.last_quorum, ..Data::new(old.cluster, before.epoch + 1, lives, self.time) };
        }

        self.clusters.push(Cluster { members: 1 << server, last_quorum: None });
        Data::new(self.clusters.len() - 1, before.epoch + 1, lives, self.time)
    }
}

/// Shows each server with its cluster, in a form that is short enough for a counterexample.
impl std::fmt::Display for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (server, Server { process, data, .. }) in self.servers.iter().enumerate() {
            write!(f, "\n  n{server}: {process:?}")?;
            if let Some(Data { cluster, lives, last_quorum, .. }) = data {
                let members = self.member_count(*cluster);
                write!(f, " in cluster {cluster} of {members}, after {lives:?}, last quorum {last_quorum:?}")?;
            }
        }
        Ok(())
    }
}

impl Data {
    fn new(cluster: usize, epoch: u64, lives: Vec<(usize, u8)>, since: u8) -> Self {
        Self {
            cluster,
            epoch,
            lives,
            since,
            last_quorum: None,
            recovered: None,
            is_unserved: false,
            blocked_by: None,
            announced: None,
        }
    }

    fn recovered(&self) -> Option<RecoveredData> {
        let previous = |(by, nodes): (usize, ServerSet)| PreviousCluster {
            cluster_id: cluster_id(by),
            nodes: SERVERS.into_iter().filter(|server| nodes & (1 << server) != 0).map(node).collect(),
        };
        self.recovered.map(|content| RecoveredData {
            revision: content.into(),
            digest: Some(content.to_string()),
            blocked_by: self.blocked_by.map(previous),
            ..RecoveredData::default()
        })
    }
}
