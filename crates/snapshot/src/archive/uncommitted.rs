//! Finds the revisions that may have different writes before and after a reset.
//!
//! A reset keeps one member's whole log, including entries that the previous cluster may never have committed. If that
//! cluster has continued, or was ahead of the member, its archive has writes that the current data lacks.

use quorate_base::text::escape_control;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::history::record::TimelineRecord;

use crate::archive::reader::{ArchiveReader, OriginNotes};

impl ArchiveReader {
    /// Returns the reset in this cluster's past that has kept the data of `previous`, and the last revision it kept.
    fn reset_of(&self, previous: &Timeline) -> Option<(&TimelineRecord, i64)> {
        let graph = &self.catalog.graph;
        let own = match &self.catalog.viewer.timeline {
            Some(served) => graph.history(served),
            None => self.catalog.choice.chosen()?.clone(),
        };

        // The past also has resets that were abandoned, and the cluster's data did not come from those.
        let ancestors = graph.ancestry(&own.head, &own.past);
        let later = own.past.iter().take_while(|timeline| *timeline != previous);
        for timeline in later.filter(|timeline| ancestors.contains(timeline)) {
            if let Some(reset) = self.reset_record(timeline)
                && let Some(kept) = graph.parent(timeline)
                && kept.timeline == *previous
            {
                return Some((reset, kept.revision));
            }
        }

        None
    }

    /// Returns the reset in this cluster's past that has kept the revision at `point`, and the last revision it kept.
    pub(super) fn reset_that_kept(&self, point: &ArchivePoint) -> Option<(&TimelineRecord, i64)> {
        self.reset_of(&point.timeline).filter(|(_, kept)| point.revision <= *kept)
    }

    /// Returns the reset in this cluster's past that has kept a write at `point` that may not have been committed.
    pub(super) fn reset_with_uncommitted_write(&self, point: &ArchivePoint) -> Option<&TimelineRecord> {
        // A walk asks for every segment, and the records are much faster to search than the history.
        if !self.catalog.facts.records.iter().any(|known| known.record.has_uncommitted_write_at(point)) {
            return None;
        }

        let (reset, _) = self.reset_that_kept(point)?;
        reset.has_uncommitted_write_at(point).then_some(reset)
    }

    /// Returns a warning if the data at `point` may have other writes than a reset has kept.
    #[must_use]
    pub fn contested_note(&self, point: &ArchivePoint) -> Option<String> {
        let (reset, kept) = self.reset_of(&point.timeline)?;
        let node = escape_control(&reset.node);

        // The current cluster may have used these revisions for its own writes.
        if point.revision > kept {
            return Some(format!(
                "the reset on {node} has only kept the data up to revision {kept}. Revision {} is from the cluster \
                 before that reset, on timeline {}, so this result has writes that the current cluster never had",
                point.revision, point.timeline
            ));
        }

        let committed = reset.committed.filter(|_| reset.has_uncommitted_write_at(point))?;

        // The segments of the server that was reset have the same writes as its data.
        let files = self.catalog.seen();
        let has_other_segment = files
            .segments_of(&point.timeline)
            .any(|segment| segment.name.last > committed && segment.name.node() != reset.node);
        let has_later_base = files.bases_of(&point.timeline).any(|base| base.revision > committed);
        if !has_other_segment && !has_later_base {
            return None;
        }

        Some(format!(
            "the reset on {node} has kept writes after revision {committed} that may not have been committed. Other \
             servers may have archived different writes at those revisions, and this result can be from either side"
        ))
    }

    /// Adds the [`Self::contested_note`] for `point` to the notes.
    pub fn warn_if_contested(&mut self, point: &ArchivePoint) {
        self.add_origin_notes(OriginNotes { contested: self.contested_note(point), ..OriginNotes::default() });
    }
}
