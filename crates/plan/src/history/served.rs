//! What a server remembers about the timelines that it has served, and the records that follow from that.
//!
//! A reset or restore only leaves a note here. The record is written once the server is serving the new timeline, so an
//! operation that is rolled back, or whose result is never started, claims nothing.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::host::MachineIdentity;
use serde::{Deserialize, Serialize};

use crate::archive::clock::CLOCK_TOLERANCE_MS;
use crate::archive::name::{SegmentName, Timeline};
use crate::archive::resolve::ArchivePoint;
use crate::history::facts::{BackupFacts, SnapshotFacts};
use crate::history::graph::{LinkKind, TimelineGraph};
use crate::history::record::{MachineStart, RecordReason, TimelineRecord};

/// The number of cluster IDs to remember. The oldest are dropped first.
const MAX_SERVED_CLUSTERS: usize = 64;

/// How the data that a server is about to serve came into being.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DataOrigin {
    /// The ID that the cluster will have. It is not known in advance for an empty cluster.
    pub cluster_id: Option<String>,
    pub reason: RecordReason,
    pub parent: Option<ArchivePoint>,
    /// After a reset, the last kept revision that the parent's cluster is known to have committed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub committed: Option<i64>,
    /// The end of the parent's history, if the restore has looked it up.
    pub source_end: Option<ArchivePoint>,
    /// When the data was built on a stopped server, in Unix milliseconds. The operator cannot have meant to discard
    /// anything that another server wrote later.
    pub built_ms: Option<u64>,
}

impl DataOrigin {
    fn is_of(&self, cluster_id: &str) -> bool {
        self.cluster_id.as_deref() == Some(cluster_id)
    }
}

/// The contents of `server/timeline.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServedTimelines {
    /// The timeline that the server last served.
    pub current: Option<Timeline>,
    /// The IDs of all clusters that it has served, oldest first.
    pub clusters: Vec<String>,
    /// The origin of data that has not been served yet.
    pub origin: Option<DataOrigin>,
    /// The origins of earlier data that has never been served, but that an undo or a rollback can bring back.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unserved: Vec<DataOrigin>,
    /// The changes of timeline that the records may not describe fully yet, oldest first.
    pub pending: Vec<TimelineChange>,
    /// The IDs of the separate clusters that the server has set aside. Their backups do not prevent a new cluster.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub left: BTreeSet<String>,
    /// The ID of the cluster that uploads its archive by default. It is empty while that cluster is being created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uploading_cluster: Option<String>,
    /// True if the data was restored or imported on a server without a cluster, until that default has been decided.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_first_data: bool,
    /// The first start since the server last compared its data with the bucket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unchecked_start: Option<UncheckedStart>,
    /// The machine on which the server last served.
    pub machine: Option<MachineIdentity>,
    pub machine_start: MachineStart,
    /// The bumps of the undos that have continued a timeline, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub bumps: Vec<SkippedRevisions>,
}

/// The revisions that a bump has skipped. No client has written in them, so they are not a gap in the archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedRevisions {
    pub cluster_id: String,
    /// The last revision before the bump.
    pub after: i64,
    pub last: i64,
}

/// A start during which the bucket could not be read. New writes could otherwise hide that the data had gone back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UncheckedStart {
    pub point: ArchivePoint,
    pub time_ms: u64,
}

impl UncheckedStart {
    /// Checks whether `snapshot` is from before this start, but has writes that the server then lacked.
    #[must_use]
    pub fn lacks(&self, snapshot: &SnapshotFacts) -> bool {
        snapshot.timeline.as_ref() == Some(&self.point.timeline)
            && snapshot.revision > self.point.revision
            && snapshot.created_ms.saturating_add(CLOCK_TOLERANCE_MS) < self.time_ms
    }

    /// Checks whether `segment` is from before this start, but has writes that the server then lacked.
    #[must_use]
    pub fn lacks_segment(&self, segment: &SegmentName) -> bool {
        segment.timeline == self.point.timeline
            && segment.last > self.point.revision
            && segment.last_ms.saturating_add(CLOCK_TOLERANCE_MS) < self.time_ms
    }
}

/// A server's change from one timeline to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineChange {
    pub from: Option<Timeline>,
    pub to: Timeline,
    pub origin: DataOrigin,
    /// When the server first served `to`, in Unix milliseconds.
    pub time_ms: u64,
}

impl ServedTimelines {
    /// Notes that the server has no data. It has not left its timeline on purpose, so it must not claim to replace it.
    pub fn forget_data(&mut self) {
        (self.current, self.origin, self.uploading_cluster) = (None, None, None);
    }

    /// Checks whether this server has created the cluster `cluster_id`, or has seen that it uploads its archive by
    /// default.
    #[must_use]
    pub fn uploads_by_default(&self, cluster_id: Option<&str>) -> bool {
        self.uploading_cluster.as_deref().is_some_and(|id| id.is_empty() || Some(id) == cluster_id)
    }

    /// Notes that the server is about to create an empty cluster.
    pub fn begin_empty(&mut self) {
        (self.current, self.uploading_cluster) = (None, Some(String::new()));
        self.origin = Some(DataOrigin { reason: RecordReason::Created, ..DataOrigin::default() });
    }

    /// Notes the origin of data that is about to replace the data of the cluster `before`. `kept_revision` is the last
    /// revision that a reset keeps.
    pub fn note_origin(&mut self, mut origin: DataOrigin, before: Option<&str>, kept_revision: Option<i64>) {
        self.set_origin_aside();
        self.uploading_cluster.take_if(|id| id.is_empty());
        self.is_first_data |= origin.reason == RecordReason::Restored && before.is_none_or(str::is_empty);
        let reused = match origin.reason {
            RecordReason::Reset => before,
            RecordReason::Continued => origin.cluster_id.as_deref(),
            _ => None,
        };
        if let Some(first) = reused.and_then(|id| self.unserved.iter().find(|one| one.is_of(id))) {
            // No record describes that data, so the new record must say where it came from.
            origin = DataOrigin { cluster_id: origin.cluster_id, built_ms: origin.built_ms, ..first.clone() };
        } else if origin.reason == RecordReason::Reset {
            // After an undo, the kept data is not from the timeline that was served last.
            let timeline = self
                .current
                .clone()
                .zip(before)
                .map(|(last, id)| if last.cluster_id == id { last } else { Timeline::first(id) });
            origin.parent = timeline.zip(kept_revision).map(|(timeline, revision)| ArchivePoint { timeline, revision });
        }
        self.origin = Some(origin);
    }

    pub fn note_bump(&mut self, bump: SkippedRevisions) {
        self.bumps.push(bump);
        self.bumps.drain(..self.bumps.len().saturating_sub(MAX_SERVED_CLUSTERS));
    }

    /// Returns the last revision before the bump that ends at `point`, if there is such a bump.
    #[must_use]
    pub fn before_bump(&self, point: &ArchivePoint) -> Option<i64> {
        let mut all = self.bumps.iter().filter(|bump| bump.after < bump.last);
        all.rfind(|bump| bump.cluster_id == point.timeline.cluster_id && bump.last == point.revision)
            .map(|bump| bump.after)
    }

    fn set_origin_aside(&mut self) {
        let is_built = |one: &DataOrigin| matches!(one.reason, RecordReason::Restored | RecordReason::Reset);
        self.unserved.extend(self.origin.take().filter(is_built));
        self.unserved.drain(..self.unserved.len().saturating_sub(MAX_SERVED_CLUSTERS));
    }

    /// Checks whether a restore has created the cluster `cluster_id`, and its record may not have been written yet.
    #[must_use]
    pub fn is_restore_unrecorded(&self, cluster_id: &str) -> bool {
        self.unrecorded_restores(cluster_id).next().is_some()
    }

    /// Checks whether such a restore has gone back to before `point`.
    #[must_use]
    pub fn has_discarded(&self, cluster_id: &str, point: &ArchivePoint) -> bool {
        let mut parents = self.unrecorded_restores(cluster_id).filter_map(|origin| origin.parent.as_ref());
        parents.any(|parent| parent.timeline == point.timeline && parent.revision < point.revision)
    }

    fn unrecorded_restores(&self, cluster_id: &str) -> impl Iterator<Item = &DataOrigin> {
        let origins = self.origin.iter().chain(&self.unserved).chain(self.pending.iter().map(|change| &change.origin));
        origins.filter(move |one| one.reason == RecordReason::Restored && one.is_of(cluster_id))
    }

    /// Checks whether the server has served `timeline` last. Versions before 0.4.0 did not record that.
    #[must_use]
    pub fn continues(&self, timeline: &Timeline) -> bool {
        self.current.as_ref().map_or(self.clusters.is_empty() && self.origin.is_none(), |last| last == timeline)
    }

    /// Notes that the server runs on `machine`. `start` applies if it has moved. Call this before [`Self::serve`].
    pub fn note_machine(&mut self, machine: MachineIdentity, mut start: MachineStart) {
        if self.machine.as_ref().is_none_or(|last| !last.is_same(&machine)) {
            start.moved_at.take_if(|point| self.machine.is_none() || !self.continues(&point.timeline));
            self.machine_start = start;
        }
        self.machine = Some(machine);
    }

    /// Notes that the server is serving `timeline` with a quorum.
    pub fn serve(&mut self, timeline: &Timeline, now_ms: u64) {
        if self.current.as_ref() == Some(timeline) {
            return;
        }
        let is_for_it = |origin: &DataOrigin| origin.cluster_id.as_ref().is_none_or(|id| *id == timeline.cluster_id);
        let origin = self.origin.iter().chain(&self.unserved).find(|one| is_for_it(one)).cloned().unwrap_or_default();
        self.set_origin_aside();
        self.unserved.retain(|one| !is_for_it(one));
        let from = self.current.replace(timeline.clone());
        self.pending.push(TimelineChange { from, to: timeline.clone(), origin, time_ms: now_ms });
        self.pending.drain(..self.pending.len().saturating_sub(MAX_SERVED_CLUSTERS));
        self.clusters.retain(|id| *id != timeline.cluster_id);
        self.clusters.push(timeline.cluster_id.clone());
        self.clusters.drain(..self.clusters.len().saturating_sub(MAX_SERVED_CLUSTERS));
    }
}

impl TimelineChange {
    /// Returns the point that the data came from. For a reset after an undo, the server only remembers the cluster, so
    /// this chooses that cluster's last timeline.
    fn parent(&self, graph: &TimelineGraph) -> Option<ArchivePoint> {
        let parent = self.origin.parent.clone()?;
        let follows_undo = self.origin.reason == RecordReason::Reset
            && self.from.as_ref().is_some_and(|from| *from != parent.timeline);
        let last = graph.timelines().rfind(|one| follows_undo && one.cluster_id == parent.timeline.cluster_id);
        Some(ArchivePoint { timeline: last.cloned().unwrap_or(parent.timeline), ..parent })
    }

    /// Returns the final revision of each timeline that this change replaces.
    fn claims(&self, facts: &BackupFacts, graph: &TimelineGraph) -> BTreeMap<Timeline, i64> {
        let DataOrigin { source_end, built_ms, .. } = &self.origin;
        let parent = &self.parent(graph);

        let mut replaced: BTreeSet<Timeline> = self.from.iter().cloned().collect();
        // A rollback of the disk also rolls back the memory of the timelines since then.
        let is_earlier = |one: &&Timeline| one.cluster_id == self.to.cluster_id && one.number < self.to.number;
        if !graph.has_fork_before(&self.to) {
            replaced.extend(graph.timelines().rfind(is_earlier).cloned());
        }

        // A reset keeps one server's data. The operator has not chosen to discard what only other servers have written.
        let kept = if self.origin.reason == RecordReason::Reset { parent.as_ref() } else { None };
        if let Some(end) = source_end.as_ref().or(kept) {
            replaced.insert(end.timeline.clone());
        } else if let Some(parent) = parent {
            let mut before = facts.clone();
            before.forget(&self.to);
            let histories = TimelineGraph::new(&before).histories().into_iter();
            let heads: Vec<_> = histories.filter(|one| one.contains(&parent.timeline)).map(|one| one.head).collect();
            replaced.insert(if let [only] = heads.as_slice() { only } else { &parent.timeline }.clone());
        }
        replaced.remove(&self.to);

        let end_of = |timeline: &Timeline| {
            if let Some(kept) = kept.filter(|kept| kept.timeline == *timeline) {
                return Some(kept.revision);
            }

            let summary = graph.summary(timeline);
            let is_unchanged = summary.last_ms <= built_ms.unwrap_or(u64::MAX);
            let named = parent.iter().chain(source_end).filter(|point| point.timeline == *timeline);
            let own = (self.from.as_ref() == Some(timeline)).then(|| facts.last_local_revision(graph, timeline));
            named.map(|point| point.revision).chain(own).chain(is_unchanged.then_some(summary.last_revision)).max()
        };
        replaced.into_iter().map(|timeline| (timeline.clone(), end_of(&timeline).unwrap_or(0))).collect()
    }

    /// Returns the record that describes this change, unless the existing records already do. `facts` may lack the
    /// bucket. Call this again once it is available, because the bucket may show more of the replaced timelines.
    #[must_use]
    pub fn missing_record(&self, facts: &BackupFacts, graph: &TimelineGraph, node: &str) -> Option<TimelineRecord> {
        let claims = self.claims(facts, graph).into_iter();
        let record = TimelineRecord {
            parent: self.parent(graph),
            committed: self.origin.committed,
            replaces: claims.map(|(timeline, revision)| ArchivePoint { timeline, revision }).collect(),
            ..TimelineRecord::new(self.to.clone(), self.origin.reason, node, self.time_ms)
        };
        let is_written = |other: &TimelineRecord| {
            let has = |end: &ArchivePoint| {
                other.replaces.iter().any(|one| one.timeline == end.timeline && one.revision >= end.revision)
            };
            (&other.timeline, &other.node, other.time_ms) == (&record.timeline, &record.node, record.time_ms)
                && record.replaces.iter().all(has)
        };
        let says_nothing = record.reason == RecordReason::Continued && record.replaces.is_empty();
        (!says_nothing && !facts.records.iter().any(|known| is_written(&known.record))).then_some(record)
    }
}

impl BackupFacts {
    /// Removes all files of `timeline`.
    fn forget(&mut self, timeline: &Timeline) {
        self.snapshots.retain(|snapshot| snapshot.cluster_id != timeline.cluster_id);
        self.records.retain(|known| known.record.timeline != *timeline);
        self.index.retain_timelines(|other| other != timeline);
    }

    fn last_local_revision(&self, graph: &TimelineGraph, timeline: &Timeline) -> i64 {
        let snapshots =
            self.snapshots.iter().filter(|one| one.is_local && graph.placement.timeline_of(one) == *timeline);
        let segments = self.index.segments_of(timeline).filter(|segment| segment.is_local);
        snapshots.map(|one| one.revision).chain(segments.map(|one| one.name.last)).max().unwrap_or(0)
    }
}

impl TimelineGraph {
    /// Returns the record with which `timeline` voids the claims on it, if there are any. The caller must confirm the
    /// timeline's quorum after it has read the claims, and before it writes the record.
    #[must_use]
    pub fn outliving_record(&self, timeline: &Timeline, node: &str, now_ms: u64) -> Option<TimelineRecord> {
        let outlived = self.open_claims(timeline);
        let record = TimelineRecord::new(timeline.clone(), RecordReason::Outlived, node, now_ms);
        (!outlived.is_empty()).then_some(TimelineRecord { outlived, ..record })
    }

    /// Returns the record with which an operator gives up the timeline `abandoned` in favour of `kept`.
    #[must_use]
    pub fn abandoning_record(&self, abandoned: &Timeline, kept: &Timeline, node: &str, now_ms: u64) -> TimelineRecord {
        let end = ArchivePoint { timeline: abandoned.clone(), revision: self.summary(abandoned).last_revision };
        let given_up = self.history(abandoned);
        let claims = self.links.iter().filter(|link| link.older == *kept && link.is_valid);
        let claims = claims.filter(|link| given_up.contains(&link.newer) || link.kind == LinkKind::Abandoned);
        TimelineRecord {
            replaces: vec![end],
            outlived: claims.map(|link| link.id.clone()).collect(),
            ..TimelineRecord::new(kept.clone(), RecordReason::Abandoned, node, now_ms)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::fixtures::{Folder, names, point, timeline};

    fn restored_at(second: u64, parent: ArchivePoint) -> TimelineChange {
        let origin = DataOrigin {
            reason: RecordReason::Restored,
            parent: Some(parent),
            built_ms: Some(second * 1000),
            ..DataOrigin::default()
        };
        TimelineChange { from: None, to: timeline("c"), origin, time_ms: 99_000 }
    }

    fn heads_after(mut folder: Folder, change: &TimelineChange) -> String {
        let record = change.missing_record(&folder.facts, &folder.graph(), "n").unwrap();
        folder = folder.with(record);
        assert_eq!(change.missing_record(&folder.facts, &folder.graph(), "n"), None);
        names(&folder.graph().heads())
    }

    #[test]
    fn a_new_machine_replaces_the_history_as_it_was_during_the_restore() {
        let first = Folder::default().snapshot("a", 10, 1).segment("a", 11, 20, 5);
        let second = first.clone().record("b", RecordReason::Restored, 6, &[("a", 20)]).snapshot("b", 50, 7);
        assert_eq!(heads_after(first.clone(), &restored_at(9, point("a", 10))), "c");
        assert_eq!(heads_after(first, &restored_at(3, point("a", 10))), "a c", "written after the restore");
        assert_eq!(heads_after(second, &restored_at(9, point("a", 10))), "c", "an old snapshot");
    }

    #[test]
    fn a_reset_only_replaces_the_revisions_that_it_has_kept() {
        let folder = Folder::default().snapshot("a", 10, 1).segment("a", 11, 20, 5);
        let reset_at = |revision| {
            let mut change = TimelineChange { from: Some(timeline("a")), ..restored_at(9, point("a", revision)) };
            change.origin.reason = RecordReason::Reset;
            change
        };
        assert_eq!(heads_after(folder.clone(), &reset_at(20)), "c");
        assert_eq!(heads_after(folder.clone(), &reset_at(19)), "a c");
        let replaced = folder.record("b", RecordReason::Restored, 6, &[("a", 20)]).snapshot("b", 50, 7);
        assert_eq!(heads_after(replaced, &reset_at(20)), "b c", "the other servers have moved on");
    }

    /// Each step builds or serves a cluster. Every restore returns to revision 10 of `a`, and every reset keeps 20.
    #[test]
    fn record_names_the_real_parent_after_several_operations() {
        use RecordReason::{Continued, Reset, Restored};
        let folder = Folder::default().snapshot("a", 10, 1).snapshot("a", 20, 2);
        for (steps, reason, revision) in [
            ("restore b, serve b, undo a, reset c, serve c", Reset, 20),
            ("restore b, undo a, reset c, serve c", Reset, 20),
            ("restore b, restore c, undo b, serve b", Restored, 10),
            ("restore b, restore c, serve b", Restored, 10),
            ("restore b, restore c, serve c, undo b, serve b", Restored, 10),
            ("restore b, reset c, serve c", Restored, 10),
            ("reset b, reset c, serve c", Reset, 20),
        ] {
            let (mut served, mut before) = (ServedTimelines::default(), "a");
            served.serve(&timeline("a"), 1);
            for (verb, id) in steps.split(", ").filter_map(|step| step.split_once(' ')) {
                let origin = |reason, parent| DataOrigin {
                    cluster_id: Some(id.into()),
                    reason,
                    parent,
                    ..DataOrigin::default()
                };
                match verb {
                    "restore" => served.note_origin(origin(Restored, Some(point("a", 10))), Some(before), None),
                    "reset" => served.note_origin(origin(Reset, None), Some(before), Some(20)),
                    "undo" => served.note_origin(origin(Continued, None), Some(before), None),
                    _ => served.serve(&timeline(id), 9000),
                }
                before = id;
            }
            let record = served.pending.last().unwrap().missing_record(&folder.facts, &folder.graph(), "n").unwrap();
            assert_eq!((record.reason, record.parent), (reason, Some(point("a", revision))), "{steps}");
        }
    }

    #[test]
    fn a_server_claims_nothing_for_data_that_it_lost_or_never_started() {
        let mut served = ServedTimelines::default();
        served.serve(&timeline("a"), 1);
        let unused = DataOrigin { cluster_id: Some("b".into()), reason: RecordReason::Reset, ..DataOrigin::default() };
        served.origin = Some(unused);
        served.serve(&timeline("a"), 2);
        served.forget_data();
        served.serve(&timeline("c"), 3);
        let folder = Folder::default().snapshot("a", 10, 1);
        assert_eq!(served.clusters, ["a", "c"]);
        assert!(
            served.pending.iter().all(|change| change.missing_record(&folder.facts, &folder.graph(), "n").is_none())
        );
    }
}
