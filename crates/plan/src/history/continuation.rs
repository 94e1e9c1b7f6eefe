//! Decides on which timeline a server continues to record, and where its data has parted from the backups.
//!
//! A server continues the timeline of its own archive, unless the other members have moved to a later timeline. A new
//! member uses its cluster's only timeline, and the servers of an external etcd use the last timeline. Any other
//! timeline is only used if it matches etcd's history. If the bucket has writes that etcd lacks, the server starts a
//! timeline that replaces nothing, so that the operator can choose between them.
//!
//! The caller asks [`RecorderFacts::search`] which timelines to compare with etcd, and passes the result to
//! [`RecorderFacts::decide`].

use std::collections::{HashSet, VecDeque};
use std::sync::LazyLock;

use crate::archive::index::{ArchiveIndex, StoredSegment};
use crate::archive::name::Timeline;
use crate::archive::resolve::ArchivePoint;
use crate::archive::resume::TimelineAgreement;
use crate::history::facts::{BackupFacts, SnapshotFacts};
use crate::history::graph::TimelineGraph;
use crate::history::record::{DivergenceCause, Trust};
use crate::history::served::{ServedTimelines, UncheckedStart};

/// What a server knows about itself when it begins to record.
#[derive(Clone, Copy, Debug)]
pub struct RecorderFacts<'a> {
    pub node: &'a str,
    pub is_external: bool,
    pub has_bucket: bool,
    pub cluster_id: &'a str,
    /// etcd's present revision.
    pub revision: i64,
    /// etcd's revision when this process first saw the cluster.
    pub start_revision: i64,
    pub served: &'a ServedTimelines,
    /// The files in the local archive.
    pub local: &'a ArchiveIndex,
    /// How far this process has recorded.
    pub position: Option<&'a ArchivePoint>,
    /// Where the bucket ended when this process last found it to agree with etcd.
    pub agreed: Option<&'a ArchivePoint>,
    /// The latest timeline that another member reports.
    pub of_members: Option<&'a Timeline>,
    pub now_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimelineChoice {
    pub timeline: Timeline,
    /// The timeline to start if the local archive shows that etcd has gone back.
    pub unused: Timeline,
}

/// Where and why a new timeline leaves an earlier timeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimelineFork {
    pub shared: ArchivePoint,
    pub cause: DivergenceCause,
    /// When etcd went back, in Unix milliseconds, if that was before it was noticed.
    pub since_ms: Option<u64>,
    /// True if the server's own archive has shown the loss.
    pub is_local: bool,
}

impl TimelineFork {
    #[must_use]
    pub const fn new(shared: ArchivePoint, cause: DivergenceCause) -> Self {
        Self { shared, cause, since_ms: None, is_local: false }
    }
}

/// What a server does before it records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimelineDecision {
    pub choice: TimelineChoice,
    /// The fork that must be recorded before the first file of the chosen timeline.
    pub fork: Option<TimelineFork>,
    /// The end of the chosen timeline in the bucket, if the bucket has been compared with etcd.
    pub agreed: Option<ArchivePoint>,
    /// The start that the server must remember from now on.
    pub unchecked_start: Option<UncheckedStart>,
}

#[derive(Clone, Debug)]
struct TimelineCandidate {
    /// The timeline, and its last revision in the bucket.
    end: ArchivePoint,
    role: CandidateRole,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CandidateRole {
    /// The other members record it, although this server has been on a later timeline.
    Rejoined,
    /// This server or another member already records it.
    Own,
    Other,
}

/// Goes through the timelines in the bucket that a server might continue, until one of them agrees with etcd.
#[derive(Clone, Debug)]
pub struct TimelineSearch {
    candidates: VecDeque<TimelineCandidate>,
    unused: Timeline,
    /// The end of the timeline that agrees.
    found: Option<ArchivePoint>,
    /// The first timeline that has writes which etcd lacks.
    left: Option<Timeline>,
    /// The start of the cluster according to its members' disks, if that was behind a snapshot in the bucket.
    pub overtaken: Option<UncheckedStart>,
}

impl TimelineSearch {
    /// Returns the timeline to compare next, or `None` once the search is over.
    #[must_use]
    pub fn next_timeline(&self) -> Option<&Timeline> {
        if self.found.is_some() { None } else { self.candidates.front().map(|candidate| &candidate.end.timeline) }
    }

    /// Takes the result of comparing [`Self::next_timeline`] with etcd.
    pub fn note(&mut self, agreement: TimelineAgreement) {
        let Some(TimelineCandidate { end, role }) = self.candidates.pop_front() else { return };
        match (role, agreement.allows(role != CandidateRole::Other)) {
            (CandidateRole::Rejoined, true) => self.candidates.clear(),
            (CandidateRole::Rejoined, false) => {}
            (_, true) => self.found = Some(end),
            (_, false) if agreement == TimelineAgreement::Different => _ = self.left.get_or_insert(end.timeline),
            (_, false) => {}
        }
    }
}

impl RecorderFacts<'_> {
    /// Returns the timeline that this server or another member has been recording.
    #[must_use]
    pub fn own_timeline(&self) -> Option<Timeline> {
        // The archive alone does not show the timeline if the snapshot directory is new.
        let of_process = self.position.into_iter().chain(self.agreed).map(|point| &point.timeline);
        let known = self.served.current.iter().chain(self.local.timelines()).chain(of_process);

        let own = known.filter(|timeline| timeline.cluster_id == self.cluster_id).max();
        own.max(self.of_members).cloned()
    }

    /// Begins the search in a bucket whose files are `facts`.
    #[must_use]
    pub fn search(&self, facts: &BackupFacts, graph: &TimelineGraph) -> TimelineSearch {
        let first = Timeline::first(self.cluster_id);
        let known = self.own_timeline();

        // This server may have been down while its cluster moved on, but never to a timeline that was given up.
        let abandoned: Vec<Timeline> = graph.histories().into_iter().flat_map(|history| history.abandoned).collect();
        let mut later: Vec<&Timeline> = facts.index.timelines().into_iter().rev().collect();
        later
            .retain(|one| one.cluster_id == self.cluster_id && Some(*one) > known.as_ref() && !abandoned.contains(one));

        // A new member is on its cluster's only timeline, and every server of an external etcd is on the last timeline.
        let own = match (known.as_ref(), later.as_slice()) {
            (None, []) => Some(&first),
            (_, [last, ..]) if self.is_external || **last == first => Some(*last),
            (known, _) => known,
        };

        // If other members have just left the timeline, this server follows them instead of starting a third timeline.
        let expected = own.or(later.first().copied()).unwrap_or(&first);
        let followed = graph.begun_by_others(expected, self.node);

        // A former clone that has joined its original no longer has the data of its own timeline. A server never
        // returns to a lower number, so the whole cluster then moves to an unused timeline, without a fork.
        let rejoined = self.of_members.filter(|theirs| self.position.is_none() && Some(*theirs) < own);

        let candidate = |timeline: &Timeline, role| {
            let revision = facts.index.last_revision(timeline).unwrap_or(0);
            TimelineCandidate { end: ArchivePoint { timeline: timeline.clone(), revision }, role }
        };
        let mut candidates = VecDeque::from_iter(rejoined.map(|one| candidate(one, CandidateRole::Rejoined)));
        candidates.extend(own.into_iter().chain(followed).map(|one| candidate(one, CandidateRole::Own)));
        later.retain(|one| Some(*one) > own && Some(*one) != followed);
        candidates.extend(later.into_iter().map(|one| candidate(one, CandidateRole::Other)));

        TimelineSearch { candidates, unused: graph.unused_after(expected), found: None, left: None, overtaken: None }
    }

    /// Chooses the timeline. `search` is the finished search, or `None` if the bucket has not been compared.
    #[must_use]
    pub fn decide(&self, search: Option<TimelineSearch>) -> TimelineDecision {
        let own = self.own_timeline();
        let remembered = self.served.unchecked_start.clone();
        let unchecked = remembered.clone().filter(|start| Some(&start.point.timeline) == own.as_ref());

        // Without a comparison, clients may write past revisions that only the bucket has. The revision of this start
        // reveals that later.
        let Some(search) = search else {
            let timeline = own.unwrap_or_else(|| Timeline::first(self.cluster_id));
            let point = ArchivePoint { timeline: timeline.clone(), revision: self.start_revision };
            let is_first_unchecked = self.has_bucket && self.position.is_none() && unchecked.is_none();

            return TimelineDecision {
                choice: TimelineChoice { unused: timeline.next(), timeline },
                fork: None,
                agreed: None,
                unchecked_start: if is_first_unchecked {
                    Some(UncheckedStart { point, time_ms: self.now_ms })
                } else {
                    remembered
                },
            };
        };
        let unchecked_start = if unchecked.is_some() { None } else { remembered };

        // Another member may already have left the timeline that differs, and has then recorded the fork.
        if let Some(end) = search.found {
            let choice = TimelineChoice { timeline: end.timeline.clone(), unused: search.unused };
            return TimelineDecision { choice, fork: None, agreed: Some(end), unchecked_start };
        }

        TimelineDecision {
            fork: search.left.map(|left| self.fork_from(left, unchecked.as_ref(), search.overtaken)),
            agreed: Some(ArchivePoint { timeline: search.unused.clone(), revision: 0 }),
            choice: TimelineChoice { unused: search.unused.next(), timeline: search.unused },
            unchecked_start,
        }
    }

    /// Works out where and why etcd's data has parted from the bucket's files on `left`.
    fn fork_from(
        &self,
        left: Timeline,
        unchecked: Option<&UncheckedStart>,
        overtaken: Option<UncheckedStart>,
    ) -> TimelineFork {
        // If the bucket has agreed with this run of etcd before, someone else has changed it since.
        let has_gone_back = self.position.is_some_and(|position| position.revision > self.revision);
        if let Some(agreed) = self.agreed.filter(|agreed| agreed.timeline == left && !has_gone_back) {
            let shared = ArchivePoint { timeline: left, revision: agreed.revision.max(self.start_revision) };
            return TimelineFork::new(shared, DivergenceCause::Copied);
        }

        // Clients have written past the lost revisions, so etcd's own start revision is too high. An earlier run may
        // have archived some of the lost writes, which must stay visible.
        if let Some(start) = overtaken.filter(|start| start.point.timeline == left) {
            let archived = if self.position.is_none() { self.local.last_revision(&left) } else { None };
            let shared = ArchivePoint { timeline: left, revision: start.point.revision.max(archived.unwrap_or(0)) };
            return TimelineFork {
                since_ms: Some(start.time_ms),
                ..TimelineFork::new(shared, DivergenceCause::WentBack)
            };
        }

        // The local archive may have more of the lost writes, unless it has been continued since.
        let archived = self.local.last_revision(&left).filter(|last| *last > self.revision);
        let started = unchecked.map_or(self.start_revision, |start| start.point.revision);

        let shared = ArchivePoint { timeline: left, revision: archived.unwrap_or(started) };
        TimelineFork::new(shared, DivergenceCause::WentBack)
    }
}

/// What a server knows about the backups that it can have written itself.
#[derive(Clone, Copy, Debug)]
pub struct OwnBackups<'a> {
    /// The server's name, unless other servers may have it too, as those of an external etcd can.
    pub node: Option<&'a str>,
    /// etcd's revision, which must have been read after the listing.
    pub revision: i64,
    /// Where etcd was when this process first saw it.
    pub start: Option<&'a ArchivePoint>,
    /// The names of the snapshots that this process has taken.
    pub taken: &'a HashSet<String>,
    pub unchecked_start: Option<&'a UncheckedStart>,
}

impl OwnBackups<'_> {
    /// Checks whether the listing alone proves that `timeline` has writes which etcd lacks.
    #[must_use]
    pub fn is_contradicted_by(&self, listed: &BackupFacts, timeline: &Timeline) -> bool {
        let is_own_name = |node: &str| self.node == Some(node);

        // A file with this server's name is from a lost run or from a clone, unless this server has its writes.
        let is_lost_segment = |StoredSegment { name, .. }: &StoredSegment| {
            is_own_name(&name.writer) && self.unchecked_start.is_some_and(|start| start.lacks_segment(name))
        };
        let is_from_other_run = |one: &SnapshotFacts| {
            let is_since_start = self
                .start
                .is_some_and(|start| start.timeline.cluster_id == one.cluster_id && one.revision > start.revision);
            let is_from_clone = is_since_start && !self.taken.contains(&one.name);
            let is_lost = self.unchecked_start.is_some_and(|start| start.lacks(one));
            one.timeline.as_ref() == Some(timeline) && is_own_name(&one.node) && (is_from_clone || is_lost)
        };

        // A snapshot names no timeline if it was taken while the archive was off, or had not started yet.
        let graph = LazyLock::new(|| TimelineGraph::new(listed));
        let is_ahead = |one: &SnapshotFacts| {
            one.cluster_id == timeline.cluster_id
                && one.revision > self.revision
                && one.trust > Trust::Unconfirmed
                && !one.is_external
                && graph.placement.timeline_of(one) == *timeline
        };

        listed.index.last_revision(timeline) > Some(self.revision)
            || listed.index.segments_of(timeline).any(is_lost_segment)
            || listed.snapshots.iter().any(|one| is_from_other_run(one) || is_ahead(one))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::resume::TimelineAgreement::{Different, Same, Unknown};
    use crate::history::fixtures::{Folder, point, timeline};

    /// Returns the facts of a server that has just started at revision 10.
    fn started<'a>(served: &'a ServedTimelines, local: &'a ArchiveIndex) -> RecorderFacts<'a> {
        RecorderFacts {
            node: "here",
            is_external: false,
            has_bucket: true,
            cluster_id: "a",
            revision: 10,
            start_revision: 10,
            served,
            local,
            position: None,
            agreed: None,
            of_members: None,
            now_ms: 99_000,
        }
    }

    fn served(name: &str) -> ServedTimelines {
        ServedTimelines { current: Some(timeline(name)), ..ServedTimelines::default() }
    }

    fn decide(facts: &RecorderFacts<'_>, bucket: &Folder, agreements: &[TimelineAgreement]) -> TimelineDecision {
        let mut search = facts.search(&bucket.facts, &bucket.graph());
        for agreement in agreements {
            assert!(search.next_timeline().is_some());
            search.note(*agreement);
        }
        assert_eq!(search.next_timeline(), None);
        facts.decide(Some(search))
    }

    #[test]
    fn timeline_follows_the_comparison_with_the_bucket() {
        let one = Folder::default().snapshot("a", 5, 10);
        let two = one.clone().snapshot("a-2", 5, 20);
        let local = ArchiveIndex::default();
        let new = ServedTimelines::default();
        let old = served("a");

        for (what, served, bucket, agreements, expected, forks) in [
            ("a restart", &old, &one, &[Unknown][..], "a", false),
            ("a new member", &new, &one, &[Unknown], "a", false),
            ("a disk image", &old, &one, &[Different], "a-2", true),
            ("the original of a clone", &old, &two, &[Same], "a", false),
            ("a member that has missed a fork", &old, &two, &[Different, Same], "a-2", false),
            ("a second disk image", &old, &two, &[Different, Unknown], "a-3", true),
            ("a new member that cannot compare", &new, &two, &[Unknown, Unknown], "a-3", false),
        ] {
            let decision = decide(&started(served, &local), bucket, agreements);
            assert_eq!((decision.choice.timeline, decision.fork.is_some()), (timeline(expected), forks), "{what}");
        }

        let external = RecorderFacts { is_external: true, ..started(&old, &local) };
        assert_eq!(decide(&external, &two, &[Unknown]).choice.timeline, timeline("a-2"));
    }

    #[test]
    fn former_clone_moves_its_original_to_an_unused_timeline() {
        let bucket = Folder::default().snapshot("a", 5, 10).snapshot("a-2", 5, 20);
        let local = ArchiveIndex::default();
        let clone = served("a-2");
        let original = timeline("a");
        let facts = RecorderFacts { of_members: Some(&original), ..started(&clone, &local) };

        let joined = decide(&facts, &bucket, &[Same]);
        assert_eq!((joined.choice.timeline, joined.fork), (timeline("a-3"), None));

        let first_to_fork = decide(&facts, &bucket, &[Different, Unknown]);
        assert_eq!((first_to_fork.choice.timeline, first_to_fork.fork), (timeline("a-2"), None));
    }

    #[test]
    fn fork_names_the_last_revision_that_may_be_shared() {
        use DivergenceCause::{Copied, WentBack};
        let bucket = Folder::default().snapshot("a", 30, 10);
        let empty = ArchiveIndex::default();
        let lost = Folder::default().segment("a", 1, 25, 5).facts.index;
        let known = served("a");
        let unchecked_start = Some(UncheckedStart { point: point("a", 7), time_ms: 0 });
        let unchecked = ServedTimelines { unchecked_start, ..served("a") };
        let agreed = point("a", 12);
        let position = point("a", 20);
        let running = RecorderFacts { agreed: Some(&agreed), position: Some(&position), ..started(&known, &empty) };

        for (what, facts, revision, cause) in [
            ("a disk image", started(&known, &empty), 10, WentBack),
            ("only etcd's data went back", started(&known, &lost), 25, WentBack),
            ("an earlier start without the bucket", started(&unchecked, &empty), 7, WentBack),
            ("a clone has written", RecorderFacts { revision: 20, ..running }, 12, Copied),
            ("etcd went back while it was being recorded", running, 10, WentBack),
        ] {
            let decision = decide(&facts, &bucket, &[Different]);
            assert_eq!(decision.fork, Some(TimelineFork::new(point("a", revision), cause)), "{what}");
            assert_eq!(decision.unchecked_start, None, "{what}");
        }
    }

    #[test]
    fn only_the_first_start_without_the_bucket_is_remembered() {
        let local = ArchiveIndex::default();
        let known = served("a");
        let first = started(&known, &local).decide(None).unchecked_start;
        assert_eq!(first, Some(UncheckedStart { point: point("a", 10), time_ms: 99_000 }));

        let unchecked = ServedTimelines { unchecked_start: first.clone(), ..served("a") };
        let second = RecorderFacts { start_revision: 50, ..started(&unchecked, &local) };
        assert_eq!(second.decide(None).unchecked_start, first);

        let position = point("a", 10);
        let reconnected = RecorderFacts { position: Some(&position), ..started(&known, &local) };
        let without_bucket = RecorderFacts { has_bucket: false, ..started(&known, &local) };
        assert_eq!([reconnected, without_bucket].map(|facts| facts.decide(None).unchecked_start), [None, None]);
    }
}
