//! The contents of one or more stores, and a summary of each timeline in them.
//!
//! A summary only depends on the snapshots, the records and the last segment of its timeline, so it is the same however
//! many of the other segments have been listed.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::archive::index::{ArchiveIndex, StoredSegment};
use crate::archive::name::{SegmentName, Timeline};
use crate::archive::resolve::ArchivePoint;
use crate::doubt::{DoubtMark, DoubtfulBackup};
use crate::history::record::{KnownRecord, RecordReason, TimelineRecord, Trust};

/// A manifest's time is rounded down to a whole second.
const MANIFEST_PRECISION_MS: u64 = 1000;

/// What a manifest states about its snapshot, which may be one of the archive's own bases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "each is a separate fact")]
pub struct SnapshotFacts {
    pub name: String,
    pub cluster_id: String,
    /// The timeline, if the archive was being recorded. Otherwise the snapshot is placed by its cluster ID.
    pub timeline: Option<Timeline>,
    pub revision: i64,
    pub created_ms: u64,
    pub node: String,
    /// The IDs of the clusters that the data directory belonged to before.
    pub lineage: BTreeSet<String>,
    /// When each member that its server could see had first served on its machine, by member ID.
    pub machine_starts: BTreeMap<String, u64>,
    pub has_keys: bool,
    pub is_local: bool,
    pub is_damaged: bool,
    pub is_archive_base: bool,
    /// True for a snapshot of the data that a restore replaced. Its cluster was not serving when it was taken.
    pub is_safety_copy: bool,
    /// True for a snapshot of an external etcd, whose revision can go back unnoticed.
    pub is_external: bool,
    pub trust: Trust,
}

/// What identifies a cluster across its resets and restores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterAuthority {
    /// A fingerprint of the CA in a seal that the token opens.
    Ca(String),
    /// The members of an external etcd.
    Members(String),
}

/// Everything in the stores that counts. Files that are ignored because of their signatures are left out.
#[derive(Clone, Debug, Default)]
pub struct BackupFacts {
    pub snapshots: Vec<SnapshotFacts>,
    /// The bases, and at least the segments after the newest base of each timeline.
    pub index: ArchiveIndex,
    pub records: Vec<KnownRecord>,
    /// The authority of each cluster ID, as far as it has been looked up.
    pub authorities: BTreeMap<String, ClusterAuthority>,
    /// The timelines whose segments have all been read, and only change quorate's own keys.
    pub keyless: BTreeSet<Timeline>,
    /// The marks that have been applied to the listing.
    pub marks: Vec<DoubtMark>,
    /// The backups that those marks have kept out of `snapshots` and `index`.
    pub doubtful: Vec<DoubtfulBackup>,
    /// The segments whose copies in the bucket are known to be damaged. They stay in `index`, because they prove that
    /// their revisions have existed.
    pub damaged: BTreeSet<SegmentName>,
}

/// What the files of one timeline show.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimelineSummary {
    /// A time by which the timeline had begun, in Unix milliseconds.
    pub first_ms: u64,
    /// The last time at which its cluster is known to have served, in Unix milliseconds.
    pub last_ms: u64,
    /// The highest revision in any file, whether or not it can be restored.
    pub last_revision: i64,
    /// The servers that have taken its snapshots or written its records.
    pub nodes: BTreeSet<String>,
    /// True if it has a snapshot or a segment.
    pub has_backups: bool,
    /// True if it has a snapshot that is not known to be damaged.
    pub has_snapshots: bool,
    /// False if none of its backups has a user's key.
    pub holds_keys: bool,
    /// The strongest signature on its snapshots and records.
    pub trust: Trust,
    /// The IDs in its snapshots' lineage, each with a time by which a snapshot listed it.
    pub lineage: BTreeMap<String, u64>,
    /// The record that says how the timeline began.
    pub origin: Option<TimelineRecord>,
    /// The records that report writes which this timeline lacks.
    pub divergences: Vec<TimelineRecord>,
    /// The ends of the timelines from which a server has returned to this timeline, as it does in an undo.
    pub(super) returned_from: Vec<ArchivePoint>,
}

impl TimelineSummary {
    fn add_activity(&mut self, first_ms: u64, last_ms: u64) {
        self.first_ms = if self.last_ms == 0 { first_ms } else { self.first_ms.min(first_ms) };
        self.last_ms = self.last_ms.max(last_ms).max(1);
    }

    fn add_snapshot(&mut self, snapshot: &SnapshotFacts) {
        self.has_backups = true;
        self.holds_keys |= snapshot.has_keys;
        self.trust = self.trust.max(snapshot.trust);
        self.nodes.insert(snapshot.node.clone());
        if snapshot.is_safety_copy {
            return;
        }
        let by_ms = snapshot.created_ms.saturating_add(MANIFEST_PRECISION_MS);
        self.add_activity(by_ms, snapshot.created_ms);
        self.has_snapshots |= !snapshot.is_damaged;
        self.last_revision = self.last_revision.max(snapshot.revision);
        for id in &snapshot.lineage {
            let since_ms = self.lineage.entry(id.clone()).or_insert(by_ms);
            *since_ms = by_ms.min(*since_ms);
        }
    }

    fn add_record(&mut self, KnownRecord { record, trust, .. }: &KnownRecord) {
        self.trust = self.trust.max(*trust);
        // An operator can abandon a timeline on any machine, and long after the other timeline has ended.
        if record.reason == RecordReason::Abandoned {
            return;
        }
        self.add_activity(record.time_ms, record.time_ms);
        self.nodes.insert(record.node.clone());
        // Records are not signed again after a rotation, so a former token has to be enough.
        let is_trusted = *trust >= self.trust.min(Trust::FormerToken);
        if record.reason.is_origin() && self.origin.is_none() && is_trusted {
            self.origin = Some(record.clone());
        }
        if record.divergence.is_some() && is_trusted {
            self.divergences.push(record.clone());
        }
        if record.reason == RecordReason::Continued && is_trusted {
            self.returned_from.extend(record.replaces.iter().cloned());
        }
    }

    /// Returns the last point that the timeline is known to share with the timeline from which it has diverged.
    #[must_use]
    pub fn diverged_from(&self) -> Option<&ArchivePoint> {
        self.divergences.iter().find_map(|record| record.parent.as_ref())
    }

    /// Checks whether the timeline began as an empty cluster.
    #[must_use]
    pub fn was_created(&self) -> bool {
        self.origin.as_ref().is_some_and(|origin| origin.reason == RecordReason::Created)
    }
}

/// Places the snapshots that do not name their timeline.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotPlacement {
    /// When each timeline that some file names had begun, in Unix milliseconds. For a fork, it is a second later.
    begun_ms: BTreeMap<Timeline, u64>,
}

impl SnapshotPlacement {
    /// Returns the timeline of `cluster_id` that had last begun at `created_ms`, or else its first timeline.
    #[must_use]
    pub fn timeline_at(&self, cluster_id: &str, created_ms: u64) -> Timeline {
        let all = || self.begun_ms.iter().filter(|(timeline, _)| timeline.cluster_id == cluster_id);
        let begun = all().rfind(|(_, begun_ms)| **begun_ms <= created_ms.saturating_add(MANIFEST_PRECISION_MS));
        begun.or_else(|| all().next()).map_or_else(|| Timeline::first(cluster_id), |(timeline, _)| timeline.clone())
    }

    #[must_use]
    pub fn timeline_of(&self, snapshot: &SnapshotFacts) -> Timeline {
        snapshot.timeline.clone().unwrap_or_else(|| self.timeline_at(&snapshot.cluster_id, snapshot.created_ms))
    }
}

impl BackupFacts {
    /// Checks that `segment` is not known to be damaged.
    #[must_use]
    pub fn is_intact(&self, segment: &StoredSegment) -> bool {
        segment.is_local || !self.damaged.contains(&segment.name)
    }

    /// Returns the files from which a state can be replayed.
    #[must_use]
    pub fn intact_index(&self) -> Cow<'_, ArchiveIndex> {
        if self.damaged.is_empty() || self.index.segments.iter().all(|segment| self.is_intact(segment)) {
            return Cow::Borrowed(&self.index);
        }

        let segments = self.index.segments.iter().filter(|segment| self.is_intact(segment)).cloned().collect();
        Cow::Owned(ArchiveIndex { segments, bases: self.index.bases.clone() })
    }

    /// Summarises every timeline that has a file.
    pub(super) fn summarize(&self) -> (BTreeMap<Timeline, TimelineSummary>, SnapshotPlacement) {
        let mut all: BTreeMap<Timeline, TimelineSummary> = BTreeMap::new();
        for snapshot in &self.snapshots {
            if let Some(timeline) = &snapshot.timeline {
                all.entry(timeline.clone()).or_default().add_snapshot(snapshot);
            }
        }

        let mut records: Vec<&KnownRecord> = self.records.iter().collect();
        records.sort_by_key(|known| (Reverse(known.trust), known.record.time_ms, &known.id));
        for known in records {
            all.entry(known.record.timeline.clone()).or_default().add_record(known);
        }

        let mut ends: BTreeMap<&Timeline, (i64, u64)> = BTreeMap::new();
        for name in self.index.segments.iter().map(|segment| &segment.name) {
            let end = ends.entry(&name.timeline).or_default();
            *end = (name.last, name.last_ms).max(*end);
        }
        for (timeline, (revision, time_ms)) in ends {
            let summary = all.entry(timeline.clone()).or_default();
            // A segment that a snapshot has overtaken need not have been listed, so it must not make a difference.
            if revision >= summary.last_revision {
                summary.holds_keys |= !self.keyless.contains(timeline);
                summary.add_activity(if summary.last_ms == 0 { time_ms } else { summary.first_ms }, time_ms);
                (summary.last_revision, summary.has_backups) = (revision, true);
            }
        }

        // After a fork, a server names the timeline in its snapshots. A snapshot without a timeline from the second of
        // the fork is therefore older, and may have the very writes that the fork lacks.
        let begun_ms = all.iter().map(|(timeline, summary)| {
            let margin_ms = if summary.diverged_from().is_some() { MANIFEST_PRECISION_MS } else { 0 };
            (timeline.clone(), summary.first_ms.saturating_add(margin_ms))
        });
        let mut placement = SnapshotPlacement { begun_ms: begun_ms.collect() };

        // On a server that has joined, the record of a fork may be the only file that names the earlier timeline.
        for summary in all.values() {
            if let Some(parent) = summary.diverged_from() {
                placement.begun_ms.entry(parent.timeline.clone()).or_insert(summary.first_ms);
            }
        }

        for snapshot in self.snapshots.iter().filter(|snapshot| snapshot.timeline.is_none()) {
            all.entry(placement.timeline_of(snapshot)).or_default().add_snapshot(snapshot);
        }

        // A doubtful backup proves that the cluster had data, but not which revision it reached.
        for backup in &self.doubtful {
            let summary = all.entry(backup.timeline.clone()).or_default();
            summary.has_backups = true;
            summary.holds_keys = true;
        }

        (all, placement)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::record::DivergenceCause;

    #[test]
    fn snapshot_from_the_second_of_a_fork_belongs_to_the_earlier_timeline() {
        let first = Timeline::first("a");
        let known = |record| KnownRecord { id: String::new(), record, trust: Trust::CurrentToken };
        let created = TimelineRecord::new(first.clone(), RecordReason::Created, "node", 1000);
        let fork = TimelineRecord::new(first.next(), RecordReason::Continued, "node", 6900)
            .diverging(ArchivePoint { timeline: first.clone(), revision: 3 }, DivergenceCause::WentBack);

        for records in [vec![known(created), known(fork.clone())], vec![known(fork)]] {
            let facts = BackupFacts { records, ..BackupFacts::default() };
            let (_, placement) = facts.summarize();

            for (created_ms, expected) in [(1000, 1), (5000, 1), (6000, 1), (7000, 2)] {
                assert_eq!(placement.timeline_at("a", created_ms).number, expected, "{created_ms} {:?}", facts.records);
            }
        }
    }
}
