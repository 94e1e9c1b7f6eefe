//! Finds the revisions that may have different writes before and after a reset.
//!
//! A reset keeps one member's whole log, including entries that the previous cluster may never have committed, and does
//! not bump the revision. If that cluster has continued, or was ahead of the member, its archive has other writes than
//! the current cluster at the same revisions. A revision without a timeline never selects those writes.

use quorate_plan::archive::index::StoredSegment;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::history::graph::History;
use quorate_plan::history::record::TimelineRecord;
use quorate_plan::incarnation::Incarnation;

use crate::archive::reader::{ArchiveReader, OriginNotes};

/// How much of a timeline a reset in this cluster's past has kept.
#[derive(Clone, Debug)]
pub(super) struct ResetBoundary {
    /// The last revision that is known to be the same on both sides.
    pub committed: i64,
    /// The last revision that the reset has kept.
    pub kept: i64,
    /// The server that was reset, if the reset's record is available.
    node: Option<String>,
    /// That server may have rejoined the previous cluster, and archived its writes, after this time.
    left_ms: u64,
    /// A timeline whose data descends from the reset.
    pub successor: Timeline,
}

impl ResetBoundary {
    /// Checks whether the reset's record is available.
    pub(super) const fn is_recorded(&self) -> bool {
        self.node.is_some()
    }

    /// Checks whether `segment` is known to have the writes that the reset has kept.
    pub(super) fn has_written(&self, segment: &StoredSegment) -> bool {
        let name = &segment.name;
        self.node.as_deref() == Some(name.node()) && (name.is_provisional() || name.first_ms <= self.left_ms)
    }
}

impl ArchiveReader {
    fn served_history(&self) -> Option<History> {
        match &self.catalog.viewer.timeline {
            Some(served) => Some(self.catalog.graph.history(served)),
            None => self.catalog.choice.chosen().cloned(),
        }
    }

    /// Returns the record of the reset among the ancestors of `own` that has kept the data of `previous`.
    fn reset_after(&self, previous: &Timeline, own: &History) -> Option<&TimelineRecord> {
        let graph = &self.catalog.graph;

        // The past also has resets that were abandoned, and the cluster's data did not come from those.
        let ancestors = graph.ancestry(&own.head, &own.past);
        let later = own.past.iter().take_while(|timeline| *timeline != previous);
        let mut resets = later.filter(|one| ancestors.contains(one)).filter_map(|one| self.reset_record(one));
        resets.find(|reset| reset.parent.as_ref().is_some_and(|kept| kept.timeline == *previous))
    }

    /// Returns how much of `previous` this cluster has kept, if a reset has ended that timeline.
    pub(super) fn reset_boundary(&self, previous: &Timeline) -> Option<ResetBoundary> {
        let graph = &self.catalog.graph;
        let own = self.served_history()?;

        // Every server learns of earlier resets when it joins, including resets that version 0.7.0 has recorded.
        let life = self.incarnations.iter().rfind(|life| life.cluster_id == previous.cluster_id);
        let remembered = life.and_then(Incarnation::kept_by_reset);

        if let Some(reset) = self.reset_after(previous, &own) {
            let kept = reset.parent.as_ref()?.revision;
            let applied = remembered.filter(|range| range.kept == kept).map(|range| range.applied);
            let committed = reset.committed.or(applied).unwrap_or(kept);
            let node = Some(reset.node.clone());

            // Version 0.7.0 archived the kept writes in an ordinary segment, after it had recorded the reset.
            let left_ms = if reset.committed.is_some() { reset.time_ms } else { u64::MAX };
            return Some(ResetBoundary { committed, kept, node, left_ms, successor: reset.timeline.clone() });
        }

        // Without a bucket, only the server that was reset has the record. If another record names the cluster as its
        // parent, the current data has come from there instead.
        let mut parents = own.past.iter().filter_map(|timeline| graph.parent(timeline));
        let is_parent = parents.any(|parent| parent.timeline.cluster_id == previous.cluster_id);
        if is_parent || own.head.cluster_id == previous.cluster_id {
            return None;
        }

        let range = remembered?;
        Some(ResetBoundary { committed: range.applied, kept: range.kept, node: None, left_ms: 0, successor: own.head })
    }

    /// Returns the reset whose data may differ from the archive's data at `point`.
    pub(super) fn contesting_reset(&self, point: &ArchivePoint) -> Option<ResetBoundary> {
        let reset = self.reset_boundary(&point.timeline).filter(|reset| reset.committed < point.revision)?;
        if point.revision > reset.kept {
            return Some(reset);
        }

        let committed = ArchivePoint { timeline: point.timeline.clone(), revision: reset.committed };
        self.has_other_files_after(&committed, &reset).then_some(reset)
    }

    /// Checks whether a file has revisions after `point` that may differ from those that `reset` has kept.
    pub(super) fn has_other_files_after(&self, point: &ArchivePoint, reset: &ResetBoundary) -> bool {
        let files = self.catalog.seen();
        let mut others = files.segments_of(&point.timeline).filter(|segment| !reset.has_written(segment));
        others.any(|segment| segment.name.last > point.revision)
            || files.bases_of(&point.timeline).any(|base| base.revision > point.revision)
    }

    /// Returns the point at which this cluster has the same revision as `point`, if it may have other data there.
    #[must_use]
    pub fn counterpart_after_reset(&self, point: &ArchivePoint) -> Option<ArchivePoint> {
        let revision = point.revision;
        let reset = self.contesting_reset(point)?;
        let has_reached = |timeline: &Timeline| revision <= self.catalog.graph.summary(timeline).last_revision;

        if revision <= reset.kept || has_reached(&reset.successor) {
            return Some(ArchivePoint { timeline: reset.successor, revision });
        }

        let timeline = self.served_history()?.head;
        has_reached(&timeline).then_some(ArchivePoint { timeline, revision })
    }

    /// Drops the provisional segments if the previous cluster has archived `point` itself, so that a moment which names
    /// its timeline has the same data on every server.
    pub(super) fn keep_previous_side(&mut self, point: &ArchivePoint) {
        let Some(reset) = self.contesting_reset(point) else { return };

        let is_archived = self
            .index()
            .segments_of(&point.timeline)
            .any(|segment| segment.name.contains(point.revision) && !reset.has_written(segment));
        if is_archived {
            let segments = &mut self.catalog.facts.index.segments;
            segments.retain(|segment| segment.name.timeline != point.timeline || !segment.name.is_provisional());
        }
    }

    /// Returns a warning if the data at `point` may have other writes than a reset has kept.
    #[must_use]
    pub fn contested_note(&self, point: &ArchivePoint) -> Option<String> {
        let ResetBoundary { committed, kept, .. } = self.contesting_reset(point)?;
        let ArchivePoint { timeline, revision } = point;

        let consequence = if *revision > kept && committed < kept {
            format!("The reset has kept none of its writes after revision {kept}, and possibly none after {committed}")
        } else if *revision > kept {
            format!("The reset has only kept the data up to revision {kept}")
        } else {
            format!("The reset may have kept other writes after revision {committed}")
        };
        Some(format!("revision {revision} of {timeline} is from the cluster before a reset. {consequence}"))
    }

    /// Adds the [`Self::contested_note`] for `point` to the notes.
    pub fn warn_if_contested(&mut self, point: &ArchivePoint) {
        self.add_origin_notes(OriginNotes { contested: self.contested_note(point), ..OriginNotes::default() });
    }
}
