//! The things that operators, clients and accidents do to the machines. A step that is impossible does nothing.

use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::prelude::*;

use super::forks::OlderCopy;
use super::oracle::{Takeover, TrueTimeline};
use super::sabotage::Sabotage;
use super::store::{BackupFile, FileContent};
use super::world::{BARE, EtcdData, MACHINES, Machine, ServerState, World};
use crate::archive::name::Timeline;
use crate::archive::resolve::ArchivePoint;
use crate::history::facts::SnapshotFacts;
use crate::history::record::CLAIM_WAIT_MS;
use crate::history::record::{RecordReason, TimelineRecord};
use crate::history::served::DataOrigin;

const MAX_STEPS: usize = 40;
/// The time between two steps, which is well above the tolerance for clocks.
pub const STEP_MS: u64 = 10_000;
const REVISION_BUMP: i64 = 100;

/// The first field of a step is the index of a machine.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    Write(usize),
    /// Two minutes pass, so every cluster uploads and polls.
    Idle,
    /// More time passes than a claim has to wait, and every cluster uploads and polls.
    IdleForAWeek,
    Snapshot(usize),
    Upload(usize),
    Poll(usize),
    /// Restores all members of a running cluster, or one stopped machine. The second field selects the backup.
    Restore(usize, usize),
    /// Restores the newest backup on a wiped machine, whether or not its cluster is still running.
    Rehearse(usize),
    Undo(usize),
    /// Resets one machine after the other members have stopped.
    Reset(usize),
    ResetBesideQuorum(usize),
    /// Joins the cluster of another machine, and leaves any other timeline.
    Rejoin(usize),
    Stop(usize),
    /// Starts with the existing data, or tries to start empty.
    Start(usize),
    /// Starts a wiped machine with `--new-cluster`.
    NewCluster(usize),
    Wipe(usize),
    /// The disk of a single server goes back to the data from before its last write, as versions before 0.6.0 recorded
    /// it.
    RollBack(usize),
    /// All members of a cluster come back from images, which lack its last write and their own backups.
    BootImage(usize),
    /// Like `BootImage`, but the bucket is unreachable until clients have written past the lost revisions.
    BootImageOffline(usize),
    /// A machine becomes a clone of another server, which can only reach the bucket.
    Clone(usize),
    /// One server gets a new MAC address or UUID, or its data directory is copied. Several of these are a rolling move.
    Move(usize),
    /// All members of a cluster get a new MAC address or UUID at once, or their data directories are copied.
    MoveCluster(usize),
    /// A copy of all members starts and uploads a snapshot, but is given up before any client has written to it.
    AbandonMove(usize),
    /// A backup job uploads a snapshot, but its token has been changed without a rotation.
    BackUpWithOtherToken(usize),
    /// Rotates the token and the CAs.
    Rotate,
    ShiftClock(usize, i64),
    /// Pauses a follower, or resumes it.
    Freeze(usize),
    Prune(usize),
    /// Adds an unsigned snapshot and record that claim to replace every timeline.
    Plant,
    Upgrade(usize),
}

#[derive(Clone, Debug)]
pub struct Scenario {
    /// Which machines run 0.3.0.
    pub legacy: [bool; MACHINES],
    /// How many machines the first cluster has.
    pub members: usize,
    pub steps: Vec<Step>,
}

fn on(step: fn(usize) -> Step) -> impl Strategy<Value = Step> {
    (0..MACHINES).prop_map(step)
}

/// Generates the steps that usually leave one cluster with good clocks.
fn ordinary_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        14 => on(Step::Write),
        6 => Just(Step::Idle),
        2 => Just(Step::IdleForAWeek),
        5 => on(Step::Snapshot),
        6 => on(Step::Upload),
        3 => on(Step::Poll),
        5 => (0..MACHINES, 0..4usize).prop_map(|(at, pick)| Step::Restore(at, pick)),
        3 => on(Step::Undo),
        2 => on(Step::Reset),
        5 => on(Step::Rejoin),
        2 => on(Step::Stop),
        3 => on(Step::Start),
        3 => on(Step::Wipe),
        1 => on(Step::RollBack),
        1 => Just(Step::Rotate),
        2 => on(Step::BackUpWithOtherToken),
        2 => on(Step::Freeze),
        5 => on(Step::Prune),
        1 => Just(Step::Plant),
        1 => on(Step::Upgrade),
        5 => harmless_event(),
    ]
}

fn harmless_event() -> impl Strategy<Value = Step> {
    prop_oneof![2 => on(Step::Move), 2 => on(Step::MoveCluster), 1 => on(Step::AbandonMove)]
}

/// Generates the scenarios in which a cluster only does its daily work, and changes its machines.
pub fn harmless_scenario() -> impl Strategy<Value = Scenario> {
    let work = prop_oneof![on(Step::Write), on(Step::Snapshot), on(Step::Upload), on(Step::Poll), on(Step::Prune)];
    let steps = vec(prop_oneof![6 => work, 1 => Just(Step::Idle), 4 => harmless_event()], 0..=MAX_STEPS);
    (1..=MACHINES, steps).prop_map(|(members, steps)| Scenario { legacy: [false; MACHINES], members, steps })
}

fn any_step() -> impl Strategy<Value = Step> {
    let offsets = prop::sample::select(vec![-600_000, 0, 7_200_000]);
    prop_oneof![
        70 => ordinary_step(),
        4 => on(Step::Rehearse),
        2 => on(Step::ResetBesideQuorum),
        1 => on(Step::NewCluster),
        2 => on(Step::BootImage),
        1 => on(Step::BootImageOffline),
        2 => on(Step::Clone),
        2 => (0..MACHINES, offsets).prop_map(|(at, offset_ms)| Step::ShiftClock(at, offset_ms)),
    ]
}

pub fn any_scenario() -> impl Strategy<Value = Scenario> {
    let legacy = prop_oneof![Just([false; MACHINES]), any::<[bool; MACHINES]>()];
    let steps = prop_oneof![1 => vec(ordinary_step(), 0..=MAX_STEPS), 2 => vec(any_step(), 0..=MAX_STEPS)];
    (legacy, 1..=MACHINES, steps).prop_map(|(legacy, members, steps)| Scenario { legacy, members, steps })
}

impl World {
    /// Returns a world with one cluster, which has uploaded its first write.
    pub fn new(scenario: &Scenario, sabotage: Option<Sabotage>) -> Self {
        let mut world = Self { sabotage, now_ms: 1_000_000_000, ..Self::default() };
        for (machine, is_legacy) in world.machines.iter_mut().zip(scenario.legacy) {
            machine.is_legacy = is_legacy;
        }
        let joins = (1..scenario.members).map(Step::Rejoin);
        for step in [Step::Start(0)].into_iter().chain(joins).chain([Step::Write(0), Step::Upload(0)]) {
            world.apply(step);
        }
        world
    }

    pub fn apply(&mut self, step: Step) {
        match step {
            Step::Write(at) => self.serving(at).iter().for_each(|timeline| self.write(timeline)),
            Step::Idle => self.idle(120_000),
            Step::IdleForAWeek => self.idle(CLAIM_WAIT_MS),
            Step::Snapshot(at) if self.serving(at).is_some() => self.take_snapshot(at, false),
            Step::Upload(at) if self.serving(at).is_some() => self.upload(at),
            Step::Poll(at) => self.survey(at, true),
            Step::Prune(at) if self.serving(at).is_some() && !self.machines[at].is_legacy => self.prune(at),
            Step::BackUpWithOtherToken(at) if self.serving(at).is_some() => {
                self.take_snapshot(at, false);
                self.unopened.extend(self.machines[at].files.pop().unwrap().snapshot().cloned());
            }
            Step::Snapshot(_) | Step::Upload(_) | Step::Prune(_) | Step::BackUpWithOtherToken(_) => {}
            Step::Restore(at, pick) => self.restore(at, pick),
            Step::Rehearse(at) => {
                self.wipe(at);
                self.restore(at, 0);
            }
            Step::Undo(at) => self.undo(at),
            Step::Reset(at) => {
                self.stop_cluster_of(at);
                self.reset(at);
            }
            Step::ResetBesideQuorum(at) => self.reset(at),
            Step::Rejoin(at) => self.rejoin(at),
            Step::Stop(at) => self.machines[at].state = ServerState::Stopped,
            Step::Start(at) => self.start(at),
            Step::NewCluster(at) => {
                self.wipe(at);
                self.create(at, false);
            }
            Step::Wipe(at) => self.wipe(at),
            Step::RollBack(at) => self.roll_back(at),
            Step::BootImage(at) => self.diverge(at, OlderCopy::Image),
            Step::BootImageOffline(at) => self.diverge(at, OlderCopy::OfflineImage),
            Step::Clone(at) => self.diverge((at + 1) % MACHINES, OlderCopy::Clone(at)),
            Step::Move(at) => self.move_servers(&[at]),
            Step::MoveCluster(at) => self.move_servers(&self.cluster_of(at)),
            Step::AbandonMove(at) => self.abandon_move(&self.cluster_of(at)),
            Step::Rotate => self.rotate(),
            Step::ShiftClock(at, offset_ms) => {
                self.machines[at].clock_offset_ms = offset_ms;
                self.oracle.has_bad_clocks |= offset_ms != 0;
            }
            Step::Freeze(at) => self.freeze(at),
            Step::Plant => self.plant(),
            Step::Upgrade(at) => {
                self.machines[at].is_legacy = false;
                self.survey(at, false);
            }
        }
        self.pass(STEP_MS);
    }

    fn idle(&mut self, ms: u64) {
        self.leaders().into_iter().for_each(|leader| self.upload(leader));
        self.pass(STEP_MS);
        self.leaders().into_iter().for_each(|leader| self.survey(leader, true));
        self.pass(ms);
    }

    fn wipe(&mut self, at: usize) {
        let Machine { is_legacy, clock_offset_ms, .. } = self.machines[at];
        self.machines[at] = Machine { is_legacy, clock_offset_ms, ..Machine::default() };
    }

    fn stop_cluster_of(&mut self, at: usize) {
        let Some(data) = self.machines[at].data.clone() else { return };
        for member in self.members(&data.timeline) {
            self.machines[member].state = ServerState::Stopped;
        }
    }

    /// Returns a new cluster ID. The IDs do not sort by age.
    fn next_timeline(&self) -> Timeline {
        Timeline::first(&format!("{:x}", (self.oracle.timelines.len() + 1) * 101 % 251))
    }

    /// Tells the oracle that `timeline` begins with the data at `parent`.
    pub fn branch(&mut self, timeline: &Timeline, parent: &ArchivePoint, revision: i64) {
        let source = &self.oracle.timelines[&parent.timeline];
        let truth = TrueTimeline {
            cluster: source.cluster,
            parent: Some(parent.clone()),
            revisions: [(revision, self.now_ms)].into(),
            first_key: source.has_keys_at(parent.revision).then_some(revision),
            ..TrueTimeline::default()
        };
        self.oracle.timelines.insert(timeline.clone(), truth);
    }

    /// Tells the oracle that the operator of a machine has replaced the timelines in `replaced` with `newer`.
    pub fn take_over(&mut self, at: usize, newer: &Timeline, replaced: &[Timeline]) {
        let is_recorded = !self.machines[at].is_legacy;
        if !is_recorded {
            let now_ms = self.now_ms;
            self.truth(newer).unrecorded_starts.push(now_ms);
        }
        let view = self.view(at);
        let all = self.oracle.timelines.iter().filter(|(older, _)| *older != newer && replaced.contains(older));
        let takeover = |(older, truth): (&Timeline, &TrueTimeline)| Takeover {
            newer: newer.clone(),
            older: older.clone(),
            at_ms: self.now_ms,
            revision: truth.revision(),
            seen_revision: view.last_revision(older),
            is_recorded,
            is_survived: false,
        };
        let takeovers: Vec<Takeover> = all.map(takeover).collect();
        // A second successor of one timeline is a second copy, even if the first successor is gone.
        let successors = replaced.iter().flat_map(|older| view.successions(older)).map(|one| &one.newer);
        let is_replaced = |one: &Timeline| {
            replaced.contains(one) || view.successions(one).iter().any(|later| replaced.contains(&later.newer))
        };
        let has_sibling = successors.filter(|one| *one != newer).any(|one| !is_replaced(one));
        self.oracle.has_split |= has_sibling;
        self.oracle.takeovers.extend(takeovers);
    }

    /// Starts a server with the data that it has.
    pub fn serve(&mut self, at: usize) {
        self.machines[at].state = ServerState::Running;
        self.check_continuation(at);
        self.note_first_start(at);
        self.record_changes(at, true);
        self.survey(at, false);
    }

    /// Puts `data` in place, and notes its origin as `RecoveryOperation::note_origin` does.
    fn swap_in(&mut self, at: usize, mut data: EtcdData, origin: DataOrigin) {
        let machine = &mut self.machines[at];
        if let Some(old) = machine.data.take() {
            data.lineage.extend(old.lineage.iter().chain([&old.timeline.cluster_id]).cloned());
            machine.retired = Some(old);
        }
        data.lineage.remove(&data.timeline.cluster_id);
        let origin = DataOrigin { cluster_id: Some(data.timeline.cluster_id.clone()), ..origin };
        (machine.data, machine.served.origin) = (Some(data), (!machine.is_legacy).then_some(origin));
    }

    fn restore(&mut self, at: usize, pick: usize) {
        let catalog = self.catalog(at);
        let choice = catalog.graph.choose(&self.viewer(at, &catalog));
        let Some(history) = choice.candidates().iter().cycle().nth(pick) else { return };
        let snapshots = catalog.facts.snapshots.iter().filter_map(|snapshot| {
            Some(ArchivePoint { timeline: snapshot.timeline.clone()?, revision: snapshot.revision })
        });
        let newest = catalog.graph.newest(&catalog.facts, history).map(|newest| newest.point);
        let points: Vec<_> =
            newest.into_iter().chain(snapshots.filter(|one| history.contains(&one.timeline))).collect();
        let Some(parent) = points.iter().cycle().nth(pick) else { return };
        if !self.oracle.timelines.contains_key(&parent.timeline) || !self.oracle.timelines.contains_key(&history.head) {
            return;
        }
        // Mirrors `Catalog::history_with` and `Provenance::of_point`.
        let containing = catalog.graph.histories().iter().filter(|one| one.contains(&parent.timeline)).count();
        let head = (choice.chosen().is_some() || containing == 1).then(|| history.head.clone());
        let source_end = head
            .clone()
            .map(|head| ArchivePoint { revision: catalog.graph.summary(&head).last_revision, timeline: head });
        let online = self.serving(at).map(|timeline| self.members(&timeline));
        let mut origin = DataOrigin { reason: RecordReason::Restored, ..DataOrigin::default() };
        origin.built_ms = online.is_none().then(|| self.clock(at));
        if !self.machines[at].is_legacy {
            (origin.parent, origin.source_end) = (Some(parent.clone()), source_end);
        }
        let own = self.machines[at].data.as_ref().map(|data| data.timeline.clone());
        let mut lineage = BTreeSet::new();
        if own.is_none() {
            let bases = catalog.facts.snapshots.iter().filter(|one| one.cluster_id == parent.timeline.cluster_id);
            lineage.extend(bases.filter(|one| one.revision <= parent.revision).flat_map(|one| one.lineage.clone()));
            lineage.insert(parent.timeline.cluster_id.clone());
        }
        let timeline = self.next_timeline();
        self.branch(&timeline, parent, parent.revision + REVISION_BUMP);
        let replaced: Vec<Timeline> =
            own.into_iter().chain([head.unwrap_or_else(|| parent.timeline.clone())]).collect();
        let members = online.unwrap_or_else(|| vec![at]);
        for member in &members {
            self.take_over(*member, &timeline, &replaced);
            self.swap_in(*member, EtcdData { timeline: timeline.clone(), lineage: lineage.clone() }, origin.clone());
        }
        for member in members {
            self.serve(member);
        }
    }

    fn reset(&mut self, at: usize) {
        let Some(data) = self.machines[at].data.clone() else { return };
        let (timeline, revision) = (self.next_timeline(), self.view(at).last_revision(&data.timeline));
        let kept = ArchivePoint { timeline: data.timeline.clone(), revision };
        self.branch(&timeline, &kept, revision);
        self.take_over(at, &timeline, std::slice::from_ref(&data.timeline));
        let (parent, built_ms) = (Some(kept), Some(self.clock(at)));
        let origin = DataOrigin { reason: RecordReason::Reset, parent, built_ms, ..DataOrigin::default() };
        self.swap_in(at, EtcdData { timeline, ..data }, origin);
        self.serve(at);
    }

    fn undo(&mut self, at: usize) {
        let Machine { data: Some(current), retired: Some(retired), .. } = self.machines[at].clone() else { return };
        if !self.members(&retired.timeline).is_empty() {
            return;
        }
        self.stop_cluster_of(at);
        // **Exception.** 0.3.0 cannot amend the records of the new version, so its undo may leave two heads.
        self.oracle.has_split |=
            self.machines[at].is_legacy && self.machines[..MACHINES].iter().any(|one| !one.is_legacy);
        let (now_ms, truth) = (self.now_ms, self.truth(&retired.timeline));
        truth.revisions.insert(truth.revision() + REVISION_BUMP, now_ms);
        self.take_over(at, &retired.timeline, &[current.timeline]);
        self.swap_in(at, retired, DataOrigin { built_ms: Some(self.clock(at)), ..DataOrigin::default() });
        self.serve(at);
    }

    fn rejoin(&mut self, at: usize) {
        let own = self.machines[at].data.clone();
        let is_other = |leader: &usize| self.serving(*leader).as_ref() != own.as_ref().map(|data| &data.timeline);
        let Some(leader) = self.leaders().into_iter().find(is_other) else { return };
        let data = self.machines[leader].data.clone().unwrap();
        let cluster_of = |data: &EtcdData| self.oracle.timelines[&data.timeline].cluster;
        match own {
            Some(own) if cluster_of(&own) != cluster_of(&data) => return,
            Some(own) if !self.machines[at].is_legacy => self.take_over(at, &data.timeline, &[own.timeline]),
            Some(_) => {}
            None => self.machines[at].served.forget_data(),
        }
        (self.machines[at].data, self.machines[at].retired) = (Some(data), None);
        self.serve(at);
    }

    /// Mirrors `decide_start`. The founders of 0.3.0 do not look at the backups.
    fn start(&mut self, at: usize) {
        if let Some(data) = &self.machines[at].data {
            self.oracle.has_split |= !self.view(at).successions(&data.timeline).is_empty();
            return self.serve(at);
        }
        if self.machines[at].is_legacy {
            return self.create(at, false);
        }
        let catalog = self.catalog(at);
        let recoverable = catalog.graph.recoverable(&self.viewer(at, &catalog));
        let is_refused = recoverable.iter().any(|history| catalog.graph.newest(&catalog.facts, history).is_some());
        if !is_refused || self.sabotage == Some(Sabotage::StartBesideBackups) {
            self.create(at, !self.view(at).ends().is_empty());
        }
    }

    fn create(&mut self, at: usize, is_accident: bool) {
        let (timeline, cluster) = (self.next_timeline(), self.oracle.timelines.len());
        let mut truth =
            TrueTimeline { cluster, revisions: [(1, self.now_ms)].into(), is_accident, ..Default::default() };
        truth.unrecorded_starts.extend(self.machines[at].is_legacy.then_some(self.now_ms));
        self.oracle.has_split |= cluster > 0;
        self.oracle.timelines.insert(timeline.clone(), truth);
        self.machines[at].data = Some(EtcdData { timeline, lineage: BTreeSet::new() });
        if !self.machines[at].is_legacy {
            self.machines[at].served.begin_empty();
        }
        self.serve(at);
    }

    fn roll_back(&mut self, at: usize) {
        let Some(old) = self.serving(at).filter(|timeline| self.members(timeline) == [at]) else { return };
        let revisions = &self.oracle.timelines[&old].revisions;
        let Some(&revision) = revisions.keys().nth_back(2) else { return };
        // Only 0.6.0 diverges, and a cluster that has diverged is never downgraded.
        let has_diverged =
            |file: &&BackupFile| matches!(&file.content, FileContent::Record(one) if one.divergence.is_some());
        if self.oracle.timelines.contains_key(&old.next()) || self.files(at).iter().any(has_diverged) {
            return;
        }
        self.branch(&old.next(), &ArchivePoint { timeline: old.clone(), revision }, revision);
        self.take_over(at, &old.next(), std::slice::from_ref(&old));
        self.machines[at].data.as_mut().unwrap().timeline = old.next();
        self.machines[at].retired = None;
        self.record_changes(at, true);
        self.serve(at);
    }

    fn rotate(&mut self) {
        self.generation += 1;
        for leader in self.leaders() {
            self.write(&self.serving(leader).unwrap());
            self.take_snapshot(leader, false);
        }
    }

    fn freeze(&mut self, at: usize) {
        if self.machines[at].state == ServerState::Frozen {
            self.start(at);
        } else if self.serving(at).is_some_and(|timeline| self.members(&timeline).len() > 1) {
            self.machines[at].state = ServerState::Frozen;
        }
    }

    fn plant(&mut self) {
        if self.view(BARE).ends().is_empty() {
            return;
        }
        // **Exception.** A planted claim on a timeline that has no files yet can cause a refusal.
        let view = self.view(BARE);
        let has_unsaved = self.oracle.timelines.keys().any(|one| one.number > 1 && view.files_of(one).next().is_none());
        self.oracle.has_split |= has_unsaved;
        let timeline = Timeline::first(&format!("bad{:x}", self.file_count));
        let victims = || self.oracle.timelines.keys().cloned();
        let replaces = victims().map(|timeline| ArchivePoint { timeline, revision: 1_000_000 }).collect();
        let record = TimelineRecord::new(timeline.clone(), RecordReason::Restored, "n0", self.now_ms);
        let snapshot = SnapshotFacts {
            name: timeline.to_string(),
            cluster_id: timeline.cluster_id.clone(),
            timeline: Some(timeline.clone()),
            revision: 2_000_000,
            created_ms: self.now_ms,
            node: "n0".into(),
            lineage: victims().map(|victim| victim.cluster_id).collect(),
            has_keys: true,
            ..SnapshotFacts::default()
        };
        for content in [FileContent::Snapshot(snapshot), FileContent::Record(TimelineRecord { replaces, ..record })] {
            self.file_count += 1;
            let (id, timeline, true_ms) = (self.file_count, timeline.clone(), self.now_ms);
            self.bucket.push(BackupFile {
                id,
                timeline,
                content,
                true_ms,
                generation: None,
                authority: 0,
                is_local: false,
            });
        }
    }
}
