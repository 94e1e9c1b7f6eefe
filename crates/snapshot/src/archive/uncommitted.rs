//! Finds the revisions that may have different writes before and after a reset.
//!
//! A reset keeps the member's whole log, including entries that the previous cluster may never have committed. If that
//! cluster has continued, its archive has other writes at those revisions than the current data.

use quorate_base::text::escape_control;
use quorate_plan::archive::index::BaseSnapshot;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::history::record::TimelineRecord;

use crate::archive::reader::{ArchiveReader, OriginNotes};

impl ArchiveReader {
    /// Returns the reset in this cluster's past that has kept the revision at `point`, and the last revision it kept.
    pub(super) fn reset_that_kept(&self, point: &ArchivePoint) -> Option<(&TimelineRecord, i64)> {
        let graph = &self.catalog.graph;
        let own = match &self.catalog.viewer.timeline {
            Some(served) => graph.history(served),
            None => self.catalog.choice.chosen()?.clone(),
        };

        // The past also has resets that were abandoned, and the cluster's data did not come from those.
        let ancestors = graph.ancestry(&own.head, &own.past);
        let later = own.past.iter().take_while(|timeline| **timeline != point.timeline);
        for timeline in later.filter(|timeline| ancestors.contains(timeline)) {
            if let Some(reset) = self.reset_record(timeline)
                && let Some(kept) = graph.parent(timeline)
                && kept.timeline == point.timeline
                && point.revision <= kept.revision
            {
                return Some((reset, kept.revision));
            }
        }

        None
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

    /// Adds a warning if the data that was read at `point` may have other writes than a reset has kept there.
    pub(super) fn warn_if_contested(&mut self, point: &ArchivePoint) {
        let Some(reset) = self.reset_with_uncommitted_write(point) else { return };
        let Some(committed) = reset.committed else { return };

        // The segments of the server that was reset have the same writes as its data.
        let files = self.catalog.seen();
        let has_other_segment = files
            .segments_of(&point.timeline)
            .any(|segment| segment.name.last > committed && segment.name.node() != reset.node);
        let has_later_base = files.bases_of(&point.timeline).any(|base| base.revision > committed);
        if !has_other_segment && !has_later_base {
            return;
        }

        let note = format!(
            "the reset on {} has kept writes after revision {committed} that may not have been committed. Other \
             servers have archived those revisions too, so this result may have writes that the current cluster \
             never had",
            escape_control(&reset.node)
        );
        self.add_origin_notes(OriginNotes { contested: Some(note), ..OriginNotes::default() });
    }

    /// Like [`Self::warn_if_contested`], for data that was read from `base`. A base from after the reset needs no
    /// warning.
    pub(super) fn warn_if_base_is_contested(&mut self, base: &BaseSnapshot, point: &ArchivePoint) {
        if base.timeline == point.timeline {
            self.warn_if_contested(point);
        }
    }
}
