//! Asks the code under test for the newest state and for times, in the way that the program does.

use super::sabotage::Sabotage;
use super::store::{BackupFile, FileContent, ModelCatalog, RecordedChange};
use crate::archive::clock::{CLOCK_TOLERANCE_MS, conflicts, is_dated_ahead};
use crate::archive::index::StoredSegment;
use crate::archive::name::Timeline;
use crate::archive::resolve::{ArchivePoint, is_exact, look_up_time};
use crate::history::choose::{HistoryChoice, Viewer};
use crate::history::graph::{History, TimelineGraph};

/// The response to a request for the newest state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewestAnswer {
    pub choice: HistoryChoice,
    /// The newest point of the chosen history, or of each history that a refusal lists.
    pub points: Vec<ArchivePoint>,
    /// The newest points of the rivals that the notes name.
    pub rivals: Vec<ArchivePoint>,
    pub rolled_back: Option<Timeline>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TimeAnswer {
    Found {
        point: ArchivePoint,
        has_note: bool,
    },
    /// The time is in a gap, or before the start of the archive.
    Unavailable,
    /// Several timelines were being written.
    SeveralTimelines(Vec<Timeline>),
    ClockConflict,
}

fn changes_of<'a>(files: &[&'a BackupFile], segment: &StoredSegment) -> &'a [RecordedChange] {
    let is_it = |file: &&&BackupFile| matches!(&file.content, FileContent::Segment(name, _) if *name == segment.name);
    files.iter().find(is_it).unwrap().changes()
}

impl ModelCatalog {
    pub fn newest(&self, viewer: &Viewer, sabotage: Option<Sabotage>) -> NewestAnswer {
        let Self { facts, graph, .. } = self;
        let mut choice = graph.choose(viewer);
        if sabotage == Some(Sabotage::AlwaysRefuse) {
            choice = HistoryChoice::Several(graph.histories());
        }
        let ends = |all: &[History]| all.iter().filter_map(|one| Some(graph.newest(facts, one)?.point)).collect();
        NewestAnswer {
            points: ends(choice.candidates()),
            rivals: choice.chosen().map_or_default(|history| ends(&graph.rivals(history))),
            rolled_back: choice.chosen().and_then(|history| graph.rolled_back(history)).cloned(),
            choice,
        }
    }

    /// Mirrors `ArchiveReader::resolve_time` on a machine that cannot tell whether the archive is current.
    pub fn at_time(&mut self, files: &[&BackupFile], history: &History, at_ms: u64) -> TimeAnswer {
        for timeline in self.graph.timelines_near(history, at_ms) {
            self.list_around_time(timeline, at_ms);
        }
        let timeline = match TimelineGraph::timeline_at(&self.facts, history, at_ms) {
            Ok(Some(timeline)) => timeline,
            Ok(None) => return TimeAnswer::Unavailable,
            Err(all) => return TimeAnswer::SeveralTimelines(all),
        };
        let index = &self.facts.index;
        let Some(lookup) = look_up_time(index, &timeline, at_ms) else { return TimeAnswer::Unavailable };
        let mut point = lookup.at_least;
        let spanning = lookup.segment.iter().flat_map(|segment| changes_of(files, segment));
        let reached = spanning.filter(|change| change.ms <= at_ms).map(|change| change.revision);
        point.revision = reached.fold(point.revision, i64::max);

        let found = conflicts(index, &point, at_ms);
        let mut earlier = found.possible.iter().flat_map(|segment| changes_of(files, segment));
        let is_later = |change: &RecordedChange| {
            change.revision <= point.revision && !change.is_late && change.ms > at_ms + CLOCK_TOLERANCE_MS
        };
        if found.certain.is_some() || earlier.any(is_later) {
            return TimeAnswer::ClockConflict;
        }
        if !is_exact(index, &point) {
            return TimeAnswer::Unavailable;
        }
        let next = point.revision + 1;
        let has_note = index.segment_with(&timeline, next).is_none_or(|following| {
            let is_late = changes_of(files, following).iter().any(|one| one.revision == next && one.is_late);
            is_late || is_dated_ahead(index, following)
        });
        TimeAnswer::Found { point, has_note }
    }
}
