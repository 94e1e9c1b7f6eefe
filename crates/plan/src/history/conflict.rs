//! Finds the histories with writes that a cluster lacks, although nobody chose to discard them. They are left by a
//! machine that returns from an image, by a clone, or by a reset on a server that was behind.
//!
//! Both histories stay heads until an operator restores or abandons one of them, so neither is pruned.

use crate::archive::name::Timeline;
use crate::archive::resolve::ArchivePoint;
use crate::history::facts::BackupFacts;
use crate::history::graph::{History, LinkKind, TimelineGraph};
use crate::history::record::{DivergenceCause, RecordReason};

/// Another history of the same cluster, on which the operator has to decide.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryConflict {
    pub cause: DivergenceCause,
    pub other: History,
    /// True if a server has found the lost writes in its own archive, so that they cannot be a clone's.
    pub is_local: bool,
}

impl TimelineGraph {
    /// Returns the conflicts of the cluster whose history is `own`.
    #[must_use]
    pub fn conflicts(&self, own: &History) -> Vec<HistoryConflict> {
        // A restore is a choice, so nothing before it counts.
        let restored = own.past.iter().position(|one| self.began_with(one, RecordReason::Restored));
        let unchosen = || own.past.iter().take(restored.map_or(usize::MAX, |at| at + 1));

        let conflict = |other: History| {
            let is_authentic = self.is_opened(&other.head) || !self.opens(own);
            if !is_authentic {
                return None;
            }

            let cause = if unchosen().any(|timeline| self.has_lost(timeline, own, &other)) {
                self.holds_keys(&other).then_some(DivergenceCause::WentBack)
            } else {
                (other.head.cluster_id == own.head.cluster_id && !other.contains(&own.head))
                    .then_some(DivergenceCause::Copied)
            };

            let mut local_losses =
                unchosen().flat_map(|one| &self.summary(one).divergences).filter(|one| one.is_local_loss);
            let is_local = local_losses.any(|one| one.parent.as_ref().is_some_and(|left| left.timeline == other.head));
            cause.map(|cause| HistoryConflict { cause, other, is_local })
        };
        self.rivals(own).into_iter().filter_map(conflict).collect()
    }

    fn began_with(&self, timeline: &Timeline, reason: RecordReason) -> bool {
        self.summary(timeline).origin.as_ref().is_some_and(|origin| origin.reason == reason)
    }

    /// Checks whether `timeline`, which is part of `own`, has gone back from `other`, and no cluster continues `other`.
    fn has_lost(&self, timeline: &Timeline, own: &History, other: &History) -> bool {
        let records = &self.summary(timeline).divergences;
        let rollbacks = || records.iter().filter(|record| record.divergence == Some(DivergenceCause::WentBack));
        let is_theirs = |one: &Timeline| other.contains(one) && !own.contains(one);
        let claims = || self.links.iter().filter(|link| link.newer == *timeline && is_theirs(&link.older));
        let has_left = claims().any(|link| {
            (link.kind == LinkKind::Claimed && self.began_with(timeline, RecordReason::Reset))
                || rollbacks().any(|record| record.parent.is_some())
        });
        let has_returned = self
            .links
            .iter()
            .any(|link| is_theirs(&link.newer) && rollbacks().any(|one| one.outlived.contains(&link.id)));
        has_returned || (has_left && !claims().any(|link| link.is_outlived))
    }

    /// Adds the timelines from which `history` has diverged, because its earlier moments are there.
    #[must_use]
    pub fn with_shared_past(&self, history: History) -> History {
        self.with_past(history, |timeline| self.summary(timeline).diverged_from())
    }

    /// Like [`Self::with_shared_past`], but also adds the timelines whose data a reset has kept. Such a timeline is a
    /// separate history if its cluster has continued.
    #[must_use]
    pub fn with_kept_past(&self, history: History) -> History {
        self.with_past(history, |timeline| {
            let summary = self.summary(timeline);
            let reset = summary.origin.as_ref().filter(|origin| origin.reason == RecordReason::Reset);
            summary.diverged_from().or_else(|| reset?.parent.as_ref())
        })
    }

    fn with_past<'a>(&self, mut history: History, source: impl Fn(&Timeline) -> Option<&'a ArchivePoint>) -> History {
        let mut at = 0;
        while let Some(timeline) = history.past.get(at) {
            let shared = source(timeline).filter(|shared| !history.contains(&shared.timeline));
            let mut earlier = shared.map_or_default(|shared| self.history(&shared.timeline).past);
            earlier.retain(|one| !history.contains(one));
            history.past.extend(earlier);
            at += 1;
        }
        history
    }

    /// Returns the last point that `history` shares with a copy, if that copy may have written `point`.
    #[must_use]
    pub fn shared_before_copy(&self, history: &History, point: &ArchivePoint) -> Option<&ArchivePoint> {
        let records = history.past.iter().flat_map(|timeline| &self.summary(timeline).divergences);
        let copies = records.filter(|record| record.divergence == Some(DivergenceCause::Copied));
        let shared = copies.filter_map(|record| record.parent.as_ref()).filter(|one| one.timeline == point.timeline);
        shared.max_by_key(|one| one.revision).filter(|one| one.revision < point.revision)
    }

    /// Returns the last revision that `history` shares with the timeline of `point`, if the operator has abandoned that
    /// timeline's later writes, and `point` is among them.
    #[must_use]
    pub fn shared_before_abandoned(&self, facts: &BackupFacts, history: &History, point: &ArchivePoint) -> Option<i64> {
        let shared = self.last_shared(facts, history, &point.timeline)?;
        (history.abandoned.contains(&point.timeline) && shared < point.revision).then_some(shared)
    }

    /// Checks whether `point` has writes that `own` lacks because of a clone or a rollback, whether or not the operator
    /// has abandoned them yet.
    #[must_use]
    pub fn is_diverged(&self, facts: &BackupFacts, own: &History, point: &ArchivePoint) -> bool {
        let timeline = &point.timeline;
        let is_fork =
            |one: &Timeline| one.cluster_id == timeline.cluster_id && self.summary(one).diverged_from().is_some();
        let is_left = own.abandoned.contains(timeline)
            || (!own.contains(timeline) && self.conflicts(own).iter().any(|one| one.other.contains(timeline)));
        let is_forked = is_left
            && self.timelines().any(is_fork)
            && self.last_shared(facts, &self.with_shared_past(own.clone()), timeline) < Some(point.revision);
        is_forked || self.is_beside(own, point)
    }

    /// Checks whether `point` was written beside `own`, after a reset or restore that did not replace its original.
    fn is_beside(&self, own: &History, point: &ArchivePoint) -> bool {
        let replaced_by = |history: &History| -> Vec<&ArchivePoint> {
            let origins = history.past.iter().filter_map(|timeline| self.summary(timeline).origin.as_ref());
            origins.flat_map(|origin| &origin.replaces).filter(|end| !history.contains(&end.timeline)).collect()
        };
        let claims = |one: &History, other: &History| replaced_by(one).iter().any(|end| other.contains(&end.timeline));
        let is_inherited = replaced_by(own).into_iter().any(|end| {
            if end.timeline == point.timeline {
                point.revision <= end.revision
            } else {
                self.history(&end.timeline).contains(&point.timeline)
            }
        });
        // A claim on `own` is still valid until its cluster has noticed it.
        let is_joined = |other: &History| claims(own, other) || claims(other, own) || other.contains(&own.head);
        !own.contains(&point.timeline)
            && !is_inherited
            && self.rivals(own).iter().any(|other| other.contains(&point.timeline) && is_joined(other))
    }

    /// Checks whether `point` has a copy's writes, as opposed to writes that `own` has lost or abandoned.
    #[must_use]
    pub fn is_of_copy(&self, facts: &BackupFacts, own: &History, point: &ArchivePoint) -> bool {
        let has_lost =
            |one: &HistoryConflict| one.cause == DivergenceCause::WentBack && one.other.contains(&point.timeline);
        self.is_diverged(facts, own, point)
            && !own.abandoned.contains(&point.timeline)
            && !self.conflicts(own).iter().any(has_lost)
    }

    /// Returns the revision at which `history` has diverged from `left`.
    fn last_shared(&self, facts: &BackupFacts, history: &History, left: &Timeline) -> Option<i64> {
        let forks = history.past.iter().filter_map(|timeline| self.fork_point(facts, timeline));
        forks.filter(|fork| fork.timeline == *left).map(|fork| fork.revision).max()
    }

    /// Returns the last point that `timeline` may share with the timeline from which it has diverged.
    #[must_use]
    pub fn fork_point(&self, facts: &BackupFacts, timeline: &Timeline) -> Option<ArchivePoint> {
        let left = self.summary(timeline).diverged_from()?;
        // After a rollback, the record names the end of the lost writes, and the first base shows their start.
        let revision = facts.index.bases_of(timeline).map(|base| base.revision).fold(left.revision, i64::min);
        Some(ArchivePoint { timeline: left.timeline.clone(), revision })
    }

    /// Returns a timeline of the same cluster that follows `left` and every timeline in the stores.
    #[must_use]
    pub fn unused_after(&self, left: &Timeline) -> Timeline {
        self.timelines().filter(|one| one.cluster_id == left.cluster_id).fold(left, Ord::max).next()
    }

    /// Returns the timeline with which other servers have just left `left`, so that `node` may be about to follow them.
    #[must_use]
    pub fn begun_by_others(&self, left: &Timeline, node: &str) -> Option<&Timeline> {
        let last = self.timelines().rfind(|one| one.cluster_id == left.cluster_id)?;
        let summary = self.summary(last);
        let is_copy = self.links.iter().any(|link| (link.newer == *last && link.is_outlived) || link.older == *last);
        (summary.diverged_from()?.timeline == *left && !is_copy && !summary.nodes.contains(node)).then_some(last)
    }
}

#[cfg(test)]
mod tests {
    use DivergenceCause::{Copied, WentBack};
    use RecordReason::{Abandoned, Continued, Reset, Restored};

    use super::*;
    use crate::history::choose::Viewer;
    use crate::history::fixtures::{Folder, names, point, timeline};
    use crate::history::record::TimelineRecord;

    fn original() -> Folder {
        Folder::default().snapshot("a", 4, 10).segment("a", 5, 15, 20)
    }

    /// The second record is from another member, which only knows that it has changed its timeline.
    fn diverged(cause: DivergenceCause) -> Folder {
        let record = TimelineRecord::new(timeline("a-2"), Continued, "on-a", 30_000).diverging(point("a", 4), cause);
        original().with(record).record("a-2", Continued, 31, &[("a", 15)]).snapshot("a-2", 4, 32)
    }

    #[test]
    fn writes_that_nobody_chose_to_discard_are_a_conflict() {
        let after = |folder: Folder, reason, ends| folder.record("b", reason, 50, ends).snapshot("b", 99, 51);
        for (what, folder, own, expected) in [
            ("an image", diverged(WentBack), "a-2", Some(WentBack)),
            ("an image beside its original", diverged(WentBack).outlive("a", 40), "a-2", Some(Copied)),
            ("the original of an image", diverged(WentBack), "a", Some(Copied)),
            ("the side that noticed a copy", diverged(Copied), "a-2", Some(Copied)),
            ("an accepted loss", diverged(WentBack).record("a-2", Abandoned, 40, &[("a", 15)]), "a-2", None),
            ("recovered writes", after(diverged(WentBack), Restored, &[("a", 15), ("a-2", 4)]), "b", None),
            ("any other restore", after(diverged(WentBack), Restored, &[("a-2", 4)]), "b", None),
            ("a reset of an image", after(diverged(WentBack), Reset, &[("a-2", 4)]), "b", Some(WentBack)),
            ("a reset that is behind", after(original(), Reset, &[("a", 4)]), "b", Some(WentBack)),
            ("a reset that loses nothing", after(original(), Reset, &[("a", 15)]), "b", None),
            ("a reset beside a quorum", after(original(), Reset, &[("a", 4)]).outlive("a", 60), "b", None),
            ("a rehearsal", after(original(), Restored, &[("a", 15)]).outlive("a", 60), "a", None),
        ] {
            let graph = folder.graph();
            let causes: Vec<_> = graph.conflicts(&graph.history(&timeline(own))).iter().map(|one| one.cause).collect();
            assert_eq!(causes, Vec::from_iter(expected), "{what}");
        }
    }

    #[test]
    fn writes_beside_a_recovered_copy_are_diverged() {
        for reason in [Reset, Restored] {
            let recovered = original().record("b", reason, 50, &[("a", 15)]).snapshot("b", 99, 51);
            let (voided, overtaken) = (recovered.clone().outlive("a", 60), recovered.clone().segment("a", 16, 20, 60));
            for (folder, own, at, expected) in [
                (&recovered, "b", point("a", 4), false),
                (&recovered, "b", point("b", 99), false),
                (&recovered, "a", point("b", 99), true),
                (&voided, "a", point("b", 99), true),
                (&overtaken, "a", point("b", 99), true),
                (&overtaken, "a", point("a", 20), false),
                (&overtaken, "b", point("a", 15), false),
                (&overtaken, "b", point("a", 16), true),
            ] {
                let graph = folder.graph();
                let found = graph.is_diverged(&folder.facts, &graph.history(&timeline(own)), &at);
                assert_eq!(found, expected, "{reason:?}: {at} for {own}");
            }
        }
    }

    #[test]
    fn lost_writes_are_not_those_of_a_copy() {
        for (cause, revision, expected) in [(Copied, 4, false), (Copied, 5, true), (WentBack, 5, false)] {
            let (folder, at) = (diverged(cause), point("a", revision));
            let graph = folder.graph();
            assert_eq!(graph.is_of_copy(&folder.facts, &graph.history(&timeline("a-2")), &at), expected, "{cause:?}");
        }
    }

    #[test]
    fn neither_side_replaces_or_prunes_the_other() {
        let graph = diverged(WentBack).graph();
        assert_eq!(graph.choose(&Viewer::default()).candidates().len(), 2);
        for own in ["a", "a-2"] {
            let viewer = Viewer { timeline: Some(timeline(own)), ..Viewer::default() };
            assert_eq!(names(&graph.prunable(&viewer, u64::MAX)), own);
        }
    }

    #[test]
    fn abandoned_writes_begin_where_the_cluster_went_back() {
        let record =
            TimelineRecord::new(timeline("a-2"), Continued, "on-a", 30_000).diverging(point("a", 15), WentBack);
        let undecided = original().with(record).snapshot("a-2", 4, 32);
        let accepted = undecided.clone().record("a-2", Abandoned, 40, &[("a", 15)]);
        for (folder, revision, expected) in [(&accepted, 4, None), (&accepted, 5, Some(4)), (&undecided, 5, None)] {
            let graph = folder.graph();
            let history = graph.with_shared_past(graph.history(&timeline("a-2")));
            assert_eq!(graph.shared_before_abandoned(&folder.facts, &history, &point("a", revision)), expected);
        }
    }

    #[test]
    fn the_shared_past_ends_where_a_copy_may_have_written() {
        let graph = diverged(Copied).graph();
        let history = graph.with_shared_past(graph.history(&timeline("a-2")));
        assert_eq!(names(&history.past), "a a-2");
        assert_eq!(
            [4, 5].map(|revision| graph.shared_before_copy(&history, &point("a", revision)).is_some()),
            [false, true]
        );
    }
}
