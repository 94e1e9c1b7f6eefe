//! Warns if a list of changes is incomplete, so that it is not taken as proof, and names the servers that have more.

use std::ops::Range;

use quorate_api::archive_search::{ArchiveSearchResponse, ListedRevision};
use quorate_api::client::other_archives;
use quorate_base::datadir::DataDir;
use quorate_plan::archive::index::{ArchiveIndex, ArchiveWindow};
use quorate_plan::archive::name::Timeline;
use quorate_plan::history::graph::History;
use quorate_snapshot::archive::changes::{ChangeFilter, ChangeList, RevisionChanges};
use quorate_snapshot::archive::describe::zoned_time;
use quorate_snapshot::archive::gap::{GapKind, HistoryGap};
use quorate_snapshot::archive::reader::ArchiveReader;

use crate::cli::output;

/// The number of gaps for which the other servers are asked.
const MAX_REFERRALS: usize = 3;

/// Returns the revisions that are missing between two segments, or between a timeline's last segment and its known end.
fn known_gaps(reader: &ArchiveReader, index: &ArchiveIndex) -> Vec<HistoryGap> {
    let mut gaps = Vec::new();
    for timeline in index.timelines() {
        gaps.extend(gap_after_fork(reader, index, timeline));

        let runs = index.runs(timeline);
        for (at, run) in runs.iter().enumerate() {
            let resumed = runs.get(at + 1).and_then(|next| index.segment_with(timeline, next.first));
            let (last, to_ms) = resumed.map_or_else(
                || (reader.last_recorded_revision(timeline).max(index.last_revision(timeline).unwrap_or(0)), u64::MAX),
                |segment| (segment.name.first - 1, segment.name.first_ms),
            );

            let first = Some(run.last + 1);
            let from_ms = run.last_ms;
            let timeline = timeline.clone();
            gaps.extend((last > run.last).then_some(HistoryGap {
                kind: GapKind::Missing,
                timeline,
                first,
                last,
                from_ms,
                to_ms,
            }));
        }
    }

    gaps
}

/// Returns the revisions that clients wrote after a rollback or a copy, but before the archive began on `timeline`. The
/// other side of the fork has different changes there.
fn gap_after_fork(reader: &ArchiveReader, index: &ArchiveIndex, timeline: &Timeline) -> Option<HistoryGap> {
    let fork = reader.catalog.graph.fork_point(&reader.catalog.facts, timeline)?;
    let before = index.segment_with(&fork.timeline, fork.revision)?;
    let first = index.segments_of(timeline).min_by_key(|segment| segment.name.first)?;

    (first.name.first > fork.revision + 1).then(|| HistoryGap {
        kind: GapKind::Missing,
        timeline: timeline.clone(),
        first: Some(fork.revision + 1),
        last: first.name.first - 1,
        from_ms: before.name.first_ms,
        to_ms: first.name.first_ms,
    })
}

/// Revisions that are missing from a list.
#[derive(PartialEq, Eq, serde::Serialize)]
pub(super) struct ListedGap {
    timeline: Timeline,
    first_revision: i64,
    last_revision: i64,
    /// The other servers that are known to have them.
    servers: Vec<String>,
}

impl ListedGap {
    fn new(gap: &HistoryGap, servers: Vec<String>) -> Self {
        let first_revision = gap.first.unwrap_or(gap.last);
        Self { timeline: gap.timeline.clone(), first_revision, last_revision: gap.last, servers }
    }
}

/// Returns when each part of another server's `window` that `index` lacks has ended, if that was within `period`. The
/// end of the timeline `head` is left out, because this server is still recording it.
fn gap_ends(index: &ArchiveIndex, window: &ArchiveWindow, head: &Timeline, period: &Range<u64>) -> Vec<u64> {
    let timeline = &window.timeline;
    let missing = index.cover(timeline, window.first_revision.saturating_add(1), window.last_revision).missing;

    let ends = missing.iter().filter_map(|gap| match index.segment_with(timeline, gap.end().saturating_add(1)) {
        Some(resumed) => Some(resumed.name.first_ms),
        None => (timeline != head).then_some(window.to_ms),
    });
    ends.filter(|end_ms| period.contains(end_ms)).collect()
}

/// Returns the gaps in `index` that contain the changes in the `response` of the server `node`.
fn gaps_around(index: &ArchiveIndex, node: &str, response: &ArchiveSearchResponse) -> Vec<ListedGap> {
    let mut gaps = Vec::new();
    for change in response.changes.iter().rev() {
        let Some(range) = index.missing_around(&change.timeline, change.revision, &response.windows) else { continue };
        let gap = ListedGap {
            timeline: change.timeline.clone(),
            first_revision: *range.start(),
            last_revision: *range.end(),
            servers: vec![node.to_owned()],
        };
        if !gaps.contains(&gap) {
            gaps.push(gap);
        }
    }

    gaps
}

/// Warns if the current cluster may lack some of the listed changes, although they are not marked as discarded.
fn warn_of_previous_cluster(reader: &ArchiveReader, history: &History, list: &ChangeList) {
    for note in &list.warnings {
        output::print_stderr(&format!("quorate: warning: {note}\n"));
    }

    // Without a bucket, only the server that was reset or restored knows where the cluster's data came from.
    let parents: Vec<_> = history.past.iter().filter_map(|timeline| reader.catalog.graph.parent(timeline)).collect();
    let may_be_discarded = |change: &&RevisionChanges| {
        let cluster_id = &change.point.timeline.cluster_id;
        let has_known_end = parents.iter().any(|parent| parent.timeline.cluster_id == *cluster_id);
        !change.fate.is_lacking() && *cluster_id != history.head.cluster_id && !has_known_end
    };
    if let Some(last) = list.revisions.iter().rfind(may_be_discarded) {
        output::print_note(&format!(
            "quorate: the changes up to {} are from a previous cluster, and there is no record here of which of them \
             the current cluster has kept\n",
            zoned_time(last.time.ms)
        ));
    }
}

/// Prints the warnings, and returns the gaps that the list is known to have.
pub(super) async fn warn(
    data: &DataDir,
    reader: &ArchiveReader,
    filter: &ChangeFilter,
    list: &ChangeList,
    is_recording: bool,
) -> Vec<ListedGap> {
    let mut listed = Vec::new();
    let Ok(history) = reader.listed_history(filter) else { return listed };
    let mut index = reader.catalog.seen();
    index.retain_timelines(|timeline| history.contains(timeline));

    let listed_from = if list.has_more { list.revisions.first().map(|oldest| oldest.time.ms) } else { None };
    let from_ms = listed_from.unwrap_or(*filter.times.start());
    let mut gaps = known_gaps(reader, &index);
    // A snapshot can be ahead of the segments for as long as the newest segment is open.
    gaps.retain(|gap| gap.to_ms < u64::MAX || gap.timeline != history.head || !is_recording);
    gaps.retain(|gap| {
        let first = gap.first.unwrap_or(gap.last);
        gap.overlaps(&filter.revisions, &(from_ms..=*filter.times.end()))
            && list.has_searched(&gap.timeline, first, gap.last)
    });

    for (at, gap) in gaps.iter().enumerate() {
        let is_asked = at + MAX_REFERRALS >= gaps.len();
        let servers = if is_asked { other_archives::servers_with(data, gap, filter).await } else { Vec::new() };
        output::print_stderr(&format!(
            "quorate: warning: revisions {} to {} are missing, after {}{}\n",
            gap.first.unwrap_or(gap.last),
            gap.last,
            zoned_time(gap.from_ms),
            other_archives::referral(&servers).map_or_default(|referral| format!(". {referral}"))
        ));
        listed.push(ListedGap::new(gap, servers));
    }

    warn_of_previous_cluster(reader, &history, list);
    listed.extend(list.unarchived.iter().map(|gap| ListedGap::new(gap, Vec::new())));

    let starts = index.segments.iter().map(|segment| segment.name.first_ms);
    let start_ms = starts.chain(index.windows().iter().map(|window| window.from_ms)).min().unwrap_or(0);
    let reaches_start = !list.has_more && list.is_at_start && from_ms < start_ms;
    if reaches_start && filter.times.start() < filter.times.end() && (from_ms > 0 || list.revisions.is_empty()) {
        output::print_note(&format!("quorate: the archive only goes back to {}\n", zoned_time(start_ms)));
    }

    // Only another server can show what is missing before the archive begins, or at the end of a timeline.
    if gaps.is_empty() && filter.namespace.is_none() && (reaches_start || history.past.len() > 1) {
        let is_missing = |change: &ListedRevision| {
            let ListedRevision { timeline, revision, time_ms, .. } = change;
            let is_newer = *timeline == history.head && Some(*revision) > index.last_revision(timeline);
            let is_selected =
                filter.revisions.contains(revision) && filter.timeline.as_ref().is_none_or(|one| one == timeline);
            let is_searched = !history.contains(timeline) || list.has_searched(timeline, *revision, *revision);

            // The writes that a reset has kept are listed on another timeline than their segment's.
            let is_listed =
                list.revisions.iter().any(|one| one.point.timeline == *timeline && one.point.revision == *revision);
            let is_here = is_listed || index.segment_with(timeline, *revision).is_some();

            is_selected && is_searched && !is_newer && *time_ms >= from_ms && !is_here
        };

        let period = from_ms..*filter.times.end();
        let ends = |window: &ArchiveWindow| gap_ends(&index, window, &history.head, &period);
        for (node, response) in other_archives::missing_changes(data, filter, ends, is_missing).await {
            let Some(change) = response.changes.first() else { continue };
            output::print_stderr(&format!(
                "quorate: warning: {node} has matching changes that are missing here, such as revision {} at {}\n",
                change.revision,
                zoned_time(change.time_ms)
            ));
            listed.extend(gaps_around(&index, &node, &response));
        }
    }

    listed
}
