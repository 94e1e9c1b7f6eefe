//! Decides which history belongs to this cluster, and which other histories the operator must be told about.

use std::collections::BTreeSet;

use crate::archive::name::Timeline;
use crate::history::graph::{History, TimelineGraph};
use crate::history::served::ServedTimelines;
use crate::snapshot_owner::SnapshotOwner;

/// What a machine knows about itself when it looks at the backups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Viewer {
    pub node: String,
    /// The timeline that the server is on, or was last on.
    pub timeline: Option<Timeline>,
    /// True if the server is serving `timeline` with a quorum.
    pub has_quorum: bool,
    /// The IDs of the clusters in the data directory's lineage, which a restore can also take from a snapshot.
    pub lineage: BTreeSet<String>,
    /// The IDs of the clusters that the server has really been part of.
    pub served: BTreeSet<String>,
    /// True if the backups may still lack the record of the restore that began `timeline`.
    pub is_restore_unrecorded: bool,
}

impl Viewer {
    /// Describes the server `owner`, which remembers `served`. `lineage` is the result of [`SnapshotOwner::lineage`].
    #[must_use]
    pub fn of(
        owner: &SnapshotOwner,
        served: &ServedTimelines,
        lineage: BTreeSet<String>,
        graph: &TimelineGraph,
    ) -> Self {
        let id = &owner.cluster_id;

        // Versions before 0.4.0 did not remember their timeline, and neither does a server that has not served yet.
        let known = served.current.iter().chain(graph.timelines().rev()).find(|timeline| timeline.cluster_id == *id);
        let timeline = if id.is_empty() { None } else { Some(known.cloned().unwrap_or_else(|| Timeline::first(id))) };

        Self {
            node: owner.node.clone(),
            timeline,
            has_quorum: owner.has_quorum,
            lineage,
            served: served.clusters.iter().cloned().collect(),
            is_restore_unrecorded: served.is_restore_unrecorded(id),
        }
    }
}

/// The history that belongs to this cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HistoryChoice {
    /// There are no backups that could be this cluster's.
    None,
    One(History),
    /// The operator has to choose.
    Several(Vec<History>),
}

impl HistoryChoice {
    /// Returns the chosen history, or all candidates.
    #[must_use]
    pub fn candidates(&self) -> &[History] {
        match self {
            Self::None => &[],
            Self::One(history) => std::slice::from_ref(history),
            Self::Several(all) => all,
        }
    }

    #[must_use]
    pub const fn chosen(&self) -> Option<&History> {
        if let Self::One(history) = self { Some(history) } else { None }
    }
}

/// Keeps only the histories that `is_preferred` accepts, if there are any.
fn prefer(all: &mut Vec<History>, is_preferred: impl Fn(&History) -> bool) {
    if all.iter().any(&is_preferred) {
        all.retain(is_preferred);
    }
}

impl TimelineGraph {
    /// Checks whether some backup in `history` has a user's key.
    #[must_use]
    pub fn holds_keys(&self, history: &History) -> bool {
        self.any_in(history, |summary| summary.holds_keys)
    }

    /// Checks whether the token opens any timeline of `history`.
    #[must_use]
    pub fn opens(&self, history: &History) -> bool {
        history.past.iter().any(|timeline| self.is_opened(timeline))
    }

    /// Returns the servers that appear in `history`.
    #[must_use]
    pub fn nodes(&self, history: &History) -> BTreeSet<&str> {
        let all = history.past.iter().flat_map(|timeline| &self.summary(timeline).nodes);
        all.map(String::as_str).filter(|node| !node.is_empty()).collect()
    }

    /// Checks whether `history` had not begun yet when `other` was last written.
    fn began_after(&self, history: &History, other: &History) -> bool {
        let last_ms = other.past.iter().map(|timeline| self.summary(timeline).last_ms).max().unwrap_or(0);
        !self.any_in(history, |summary| summary.last_ms > 0 && summary.first_ms <= last_ms.saturating_add(1000))
    }

    /// Checks whether `other` may be the same cluster as `history`, and not just a neighbour in the same folder.
    #[must_use]
    pub fn is_rival(&self, history: &History, other: &History) -> bool {
        let has_same_names = !self.nodes(history).is_disjoint(&self.nodes(other));
        let may_have_same_token = self.opens(other) || !self.opens(history);
        self.are_related(history, other)
            || (may_have_same_token && has_same_names)
            || (self.opens(other) && self.began_after(history, other))
    }

    /// Returns the other histories that may be the same cluster as `history`.
    #[must_use]
    pub fn rivals(&self, history: &History) -> Vec<History> {
        let others = self.histories().into_iter().filter(|other| other.head != history.head);
        others.filter(|other| self.is_rival(history, other)).collect()
    }

    /// Chooses the history of the viewer's cluster.
    ///
    /// A server with a quorum uses its own timeline. So does any other server, unless that timeline was replaced or
    /// never held a key.
    #[must_use]
    pub fn choose(&self, viewer: &Viewer) -> HistoryChoice {
        let Some(own) = viewer.timeline.as_ref().map(|timeline| self.history(timeline)) else {
            return self.choose_among(viewer, self.histories());
        };
        let is_head = !self.summaries.contains_key(&own.head) || self.heads().contains(&own.head);
        if viewer.has_quorum || (is_head && self.holds_keys(&own)) {
            return HistoryChoice::One(own);
        }
        let mut others = self.histories();
        if is_head {
            let has_backups = self.any_in(&own, |summary| summary.has_backups);
            others.retain(|other| self.holds_keys(other) && (!has_backups || self.may_own(viewer, other)));
        } else {
            prefer(&mut others, |other| other.contains(&own.head) || other.abandoned.contains(&own.head));
        }
        if others.is_empty() { HistoryChoice::One(own) } else { self.choose_among(viewer, others) }
    }

    /// Chooses the history that a machine without a timeline of its own belongs to.
    #[must_use]
    pub fn choose_among(&self, viewer: &Viewer, mut all: Vec<History>) -> HistoryChoice {
        prefer(&mut all, |history| self.opens(history));
        prefer(&mut all, |history| self.holds_keys(history));
        let is_apart = |named: &History, other: &History| other == named || !self.is_rival(named, other);
        let mut named = all.iter().filter(|history| self.nodes(history).contains(viewer.node.as_str()));
        if let (Some(only), None) = (named.next(), named.next())
            && all.iter().all(|other| is_apart(only, other))
        {
            return HistoryChoice::One(only.clone());
        }
        all.sort_by_key(|history| std::cmp::Reverse(self.summary(&history.head).last_ms));
        match all.len() {
            0 => HistoryChoice::None,
            1 => HistoryChoice::One(all.remove(0)),
            _ => HistoryChoice::Several(all),
        }
    }

    /// Checks whether anything ties `history` to the viewer: the token, the node name or an earlier cluster ID. A
    /// server never creates an empty cluster beside such a history, unless the operator asks for that.
    #[must_use]
    pub fn may_own(&self, viewer: &Viewer, history: &History) -> bool {
        let is_known = |timeline: &Timeline| {
            viewer.lineage.contains(&timeline.cluster_id) || viewer.served.contains(&timeline.cluster_id)
        };
        self.opens(history) || self.nodes(history).contains(viewer.node.as_str()) || history.past.iter().any(is_known)
    }

    /// Returns the histories to suggest to a server that has no data. If there are any, it must not start empty.
    #[must_use]
    pub fn recoverable(&self, viewer: &Viewer) -> Vec<History> {
        let is_recoverable =
            |history: &History| self.any_in(history, |summary| summary.has_backups) && self.may_own(viewer, history);
        let chosen: Vec<History> =
            self.choose(viewer).candidates().iter().filter(|one| is_recoverable(one)).cloned().collect();
        if chosen.is_empty() { self.histories().into_iter().filter(is_recoverable).collect() } else { chosen }
    }

    /// Returns the timeline that the head of `history` replaced by going back to older data, and not by a restore.
    #[must_use]
    pub fn rolled_back<'a>(&self, history: &'a History) -> Option<&'a Timeline> {
        let head = self.summary(&history.head);
        let previous = history.past.get(1)?;
        let before = self.summary(previous);
        let is_same_cluster = previous.cluster_id == history.head.cluster_id;
        let is_wiped = head.origin.is_none() && head.last_revision < before.last_revision;

        // An operator has returned to the cluster that a reset or a restore had left.
        let is_undone =
            self.parent(previous).is_some_and(|parent| parent.timeline.cluster_id == history.head.cluster_id);
        let went_back = is_same_cluster || (is_wiped && !is_undone);
        (went_back && head.has_backups && before.holds_keys && !history.abandoned.contains(previous))
            .then_some(previous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::fixtures::{Folder, names, timeline};
    use crate::history::record::RecordReason::{Continued, Created, Reset, Restored};

    fn chosen(folder: &Folder, viewer: &Viewer) -> String {
        names(folder.graph().choose(viewer).candidates().iter().map(|history| &history.head))
    }

    fn on(name: &str, has_quorum: bool) -> Viewer {
        Viewer { timeline: Some(timeline(name)), has_quorum, ..Viewer::default() }
    }

    #[test]
    fn undo_of_a_reset_is_not_a_rollback() {
        let before = Folder::default().snapshot("a", 10, 1);
        let reset = before.clone().record("b", Reset, 2, &[("a", 10)]).parent("b", "a", 10).snapshot("b", 20, 3);
        let undone = reset.record("a", Continued, 4, &[("b", 20)]).outlive("a", 5).snapshot("a", 12, 6);
        let wiped = Folder::default().snapshot("b", 20, 3).record("a", Continued, 4, &[("b", 20)]).snapshot("a", 12, 6);

        for (folder, expected) in [(undone, None), (wiped, Some(timeline("b")))] {
            let graph = folder.graph();
            let history = graph.history(&timeline("a"));
            assert_eq!(history.past.get(1), Some(&timeline("b")));
            assert_eq!(graph.rolled_back(&history), expected.as_ref());
        }
    }

    #[test]
    fn a_server_uses_its_own_timeline_unless_that_was_replaced_or_is_empty() {
        let replaced = Folder::default().snapshot("a", 10, 1).record("b", Restored, 5, &[("a", 10)]);
        let split = replaced.clone().snapshot("b", 100, 6).outlive("a", 7);
        let beside = Folder::default().snapshot("a", 10, 1).record("e", Created, 5, &[]);
        let (empty, used) = (beside.clone().empty_snapshot("e", 2, 6), beside.snapshot("e", 3, 6));
        for (what, folder, viewer, expected) in [
            ("production during a rehearsal", &replaced, on("a", true), "a"),
            ("an old server", &replaced, on("a", false), "b"),
            ("a bare machine", &replaced, Viewer::default(), "b"),
            ("one side of a split", &split, on("a", false), "a"),
            ("the other side", &split, on("b", false), "b"),
            ("a bare machine after a split", &split, Viewer::default(), "a b"),
            ("a running empty cluster", &empty, on("e", true), "e"),
            ("a stopped empty cluster", &empty, on("e", false), "a"),
            ("a bare machine beside an empty cluster", &empty, Viewer::default(), "a"),
            ("a new cluster with a key", &used, on("e", false), "e"),
            ("a bare machine beside that cluster", &used, Viewer::default(), "a e"),
        ] {
            assert_eq!(chosen(folder, &viewer), expected, "{what}");
        }
    }

    #[test]
    fn a_node_name_only_decides_between_neighbours() {
        let named = |node: &str| Viewer { node: node.into(), ..Viewer::default() };
        let first = Folder::default().snapshot("a", 10, 1).snapshot("a", 20, 9);
        let neighbours = first.clone().snapshot("b", 5, 4);
        for (what, folder, viewer, expected) in [
            ("neighbours", neighbours.clone(), named("on-b"), "b"),
            ("an unknown name", neighbours.clone(), named("new"), "a b"),
            ("the token comes first", neighbours.clone().foreign("b"), named("on-b"), "a"),
            ("a copy", neighbours.lineage("b", "a"), named("on-b"), "a b"),
            ("a successor", first.snapshot("b", 5, 20), named("on-b"), "a b"),
        ] {
            assert_eq!(chosen(&folder, &viewer), expected, "{what}");
        }
    }

    #[test]
    fn only_backups_with_this_token_or_name_prevent_an_empty_start() {
        let folder = Folder::default().snapshot("a", 10, 1);
        let count = |folder: &Folder, node: &str| {
            folder.graph().recoverable(&Viewer { node: node.into(), ..Viewer::default() }).len()
        };
        assert_eq!(count(&folder, "new"), 1);
        let foreign = folder.foreign("a");
        assert_eq!((count(&foreign, "new"), count(&foreign, "on-a")), (0, 1));
    }
}
