//! The harmless changes of machines, and the check that they never cause a fork or a question.
//!
//! The model's clones and images take their own timelines at once, so every move here is harmless.

use std::collections::{BTreeMap, BTreeSet};

use super::sabotage::Sabotage;
use super::store::ModelCatalog;
use super::world::{World, node_name};
use crate::archive::resolve::ArchivePoint;
use crate::history::moved::{ClusterMove, MAX_START_SPREAD_MS};
use crate::history::record::{KnownRecord, MachineStart, RecordReason, TimelineRecord, Trust};
use crate::membership::quorum;

impl World {
    /// Returns the machines that are serving the same timeline as the machine `at`.
    pub fn cluster_of(&self, at: usize) -> Vec<usize> {
        self.serving(at).map_or_default(|timeline| self.members(&timeline))
    }

    /// Gives a server that has never served its member ID, and its time on this machine.
    pub fn note_first_start(&mut self, at: usize) {
        let time_ms = self.clock(at);
        let start = &mut self.machines[at].served.machine_start;
        if start.member_id.is_empty() {
            *start = MachineStart { time_ms, member_id: format!("{at}-{time_ms}"), ..MachineStart::default() };
        }
    }

    /// Returns what the server `at` writes into a manifest. Mirrors `machine::visible_starts`.
    pub fn visible_starts(&self, at: usize) -> BTreeMap<String, u64> {
        let starts = self.cluster_of(at).into_iter().map(|member| &self.machines[member].served.machine_start);
        starts.map(|start| (start.member_id.clone(), start.time_ms)).collect()
    }

    /// Restarts `servers` together on other machines. Mirrors `machine::note_machine`.
    pub fn move_servers(&mut self, servers: &[usize]) {
        // **Exception.** Only clocks order the starts of one member.
        if self.oracle.has_bad_clocks || servers.iter().any(|at| self.machines[*at].is_legacy) {
            return;
        }

        for &at in servers {
            let Some(timeline) = self.serving(at) else { continue };
            let revision = self.oracle.timelines[&timeline].revision();
            self.machines[at].served.machine_start = MachineStart {
                time_ms: self.clock(at),
                quorum: quorum(self.members(&timeline).len()),
                moved_at: Some(ArchivePoint { timeline, revision }),
                member_id: self.machines[at].served.machine_start.member_id.clone(),
                has_written: Some(self.sabotage == Some(Sabotage::EveryMoveWrites)),
            };
            self.record_start(at);
        }
    }

    pub fn abandon_move(&mut self, servers: &[usize]) {
        // Starts that are close together count as one move.
        self.pass(2 * MAX_START_SPREAD_MS);
        let originals = self.machines.clone();

        self.move_servers(servers);
        for &at in servers {
            self.take_snapshot(at, false);
            self.upload(at);
        }

        self.machines = originals;
        self.pass(2 * MAX_START_SPREAD_MS);
    }

    /// Records that a server which has moved is about to upload a write. Mirrors `machine::upload_move`.
    pub fn note_upload(&mut self, at: usize) {
        let Some(timeline) = self.serving(at) else { return };
        let revision = self.oracle.timelines[&timeline].revision();
        let start = &mut self.machines[at].served.machine_start;

        let has_written = start.moved_at.as_ref().is_some_and(|at| at.timeline == timeline && at.revision < revision);
        if has_written && start.has_written == Some(false) {
            start.has_written = Some(true);
            self.record_start(at);
        }
    }

    fn record_start(&mut self, at: usize) {
        let timeline = self.serving(at).unwrap();
        let start = self.machines[at].served.machine_start.clone();
        let record = TimelineRecord::new(timeline.clone(), RecordReason::Configured, &node_name(at), start.time_ms);
        self.settings.push(TimelineRecord { machine: Some(start), ..record });
    }

    pub fn settings_records(&self) -> Vec<KnownRecord> {
        let known = |record: &TimelineRecord| KnownRecord {
            id: String::new(),
            record: record.clone(),
            trust: Trust::CurrentToken,
        };
        self.settings.iter().map(known).collect()
    }

    /// Checks whether `one` is the move of a copy of the machine `at`.
    pub fn is_own_copy(&self, at: usize, one: &ClusterMove<'_>) -> bool {
        let own = &self.machines[at].served.machine_start;
        one.is_copy_of(&BTreeSet::from([own.member_id.clone()]), own)
    }

    /// Describes the fork or the question that the moves would cause on the machine `at`, which would restore `newest`.
    pub fn objection_to_moves(&self, at: usize, catalog: &ModelCatalog, newest: &[ArchivePoint]) -> Option<String> {
        let ModelCatalog { facts, graph, .. } = catalog;
        let settings = self.settings_records();

        let is_own_copy = |one: &ClusterMove<'_>| self.is_own_copy(at, one);
        let fork = self.serving(at).and_then(|one| graph.copied_at(&settings, &facts.records, &one, is_own_copy));
        let question = newest.iter().find_map(|point| graph.contested_move(facts, &settings, point));

        fork.map(|point| format!("a fork at {point}")).or(question.map(|contested| format!("{contested:?}")))
    }
}
