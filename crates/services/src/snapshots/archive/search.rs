//! Searches the archive for the dashboard: what can be restored, how many revisions each hour has, and what changed.
//!
//! The windows and the hours come from file names alone. Segments are only read to look up a moment or to list changes.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::archive_search::{
    ArchiveSearchRequest, ArchiveSearchResponse, ChangeQuery, HourlyRevisions, ListedKeys, ListedRevision,
    RestorableMoment, SearchPosition, parse_utc_moment,
};
use quorate_base::clock;
use quorate_base::error::{AppError, ErrorCode, ErrorReport, diagnostic};
use quorate_base::text::{escape_control, is_control};
use quorate_etcd::keys::QUORATE_KEY_PREFIX;
use quorate_plan::archive::changed_keys::{ChangeKind, ChangedKeys};
use quorate_plan::archive::fate::ChangeFate;
use quorate_plan::archive::index::{ArchiveIndex, ArchiveWindow};
use quorate_plan::archive::moment::ArchivePosition;
use quorate_plan::archive::resolve::{ArchivePoint, NearestWindows, nearest_to_revision, nearest_to_time};
use quorate_snapshot::archive::changes::{ChangeFilter, RevisionChanges};
use quorate_snapshot::archive::reader::{ArchiveFreshness, ArchiveReader};
use quorate_snapshot::display::{escape_key, unescape_key};

use crate::snapshots::archive::moments;
use crate::snapshots::manage;
use crate::snapshots::service::SnapshotService;

const SEARCH_TIMEOUT: Duration = Duration::from_secs(60);
const REVISIONS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a list of changes continues among routine writes.
const ROUTINE_SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_LISTED_REVISIONS: usize = 50;
/// A key name is cut after this many bytes.
const MAX_KEY_BYTES: usize = 256;
const HOUR_MS: u64 = 3_600_000;

#[derive(Debug, thiserror::Error)]
#[error("the search of the archive did not finish within {} s", SEARCH_TIMEOUT.as_secs())]
struct SearchTimeout;

diagnostic!(SearchTimeout => RequestRefused(
    "search a shorter period, or use the command, which has no time limit: quorate etcd-snapshot changes"
));

/// Searches this cluster's archive in the snapshot directory and in the bucket. An empty archive is not an error.
pub async fn search(
    service: &SnapshotService,
    request: &ArchiveSearchRequest,
) -> Result<ArchiveSearchResponse, AppError> {
    let work = async {
        let _permit = service.search_permits.acquire().await;
        Box::pin(search_stores(service, request)).await
    };
    tokio::time::timeout(SEARCH_TIMEOUT, work).await.unwrap_or_else(|_| Err(SearchTimeout.into()))
}

async fn search_stores(
    service: &SnapshotService,
    request: &ArchiveSearchRequest,
) -> Result<ArchiveSearchResponse, AppError> {
    let freshness = moments::flush(service).await;
    let is_flushed = freshness == ArchiveFreshness::Current;
    let position = if is_flushed { service.archive.state.borrow().position.clone() } else { None };

    let locator = manage::stores(service, BTreeMap::new())?.locator(false, |_| {});
    let mut reader = ArchiveReader::open(&locator).await?;

    let mut response = ArchiveSearchResponse::default();
    if let Some(query) = request.changes.as_ref().filter(|query| !query.revisions.is_empty()) {
        list_revisions(&mut reader, query, &mut response).await?;
    } else if let Ok(history) = reader.select(None, "the archive") {
        let index = reader.catalog.restorable_outline(|timeline| history.contains(timeline)).await?;
        response.windows = index.windows();
        response.is_current = position.is_some_and(|position| contains(&response.windows, &position));
        response.hours = count_by_hour(&index);

        let read = async {
            if let Some(text) = &request.moment {
                look_up(&mut reader, &index, text, freshness, &mut response).await?;
            }
            if let Some(query) = &request.changes
                && response.moment_failure.is_none()
            {
                list_changes(&mut reader, query, &mut response).await?;
            }
            if let Some(prefix) = request.last_deletion.as_deref().map(unescape_key)
                && let Some((timeline, found)) =
                    reader.last_deletion(&ChangeFilter { prefix, ..ChangeFilter::default() }).await
                && let Some(deletion) = found.selected
            {
                let revision = deletion.first_revision - 1;
                let time_ms = Some(deletion.first_ms);
                response.before_deletion = Some(RestorableMoment { timeline, revision, time_ms });
                response.deleted_keys = deletion.keys;
                response.is_deletion_spread = deletion.first_revision != deletion.last_revision;
            }
            Ok::<_, AppError>(())
        };

        match read.await {
            // The windows and the hours are still worth showing, because they need no key.
            Err(failure) if is_key_missing(&failure) => response.moment_failure = Some(failure.to_report()),
            read => read?,
        }
    }

    response.notes.extend(reader.notes());
    Ok(response)
}

fn is_key_missing(failure: &AppError) -> bool {
    failure.code() == ErrorCode::SnapshotKeyMissing
}

fn contains(windows: &[ArchiveWindow], point: &ArchivePoint) -> bool {
    windows.iter().any(|window| window.timeline == point.timeline && window.contains(point.revision))
}

fn all_windows(index: &ArchiveIndex) -> Vec<ArchiveWindow> {
    index.timelines().into_iter().flat_map(|timeline| index.all_windows(timeline)).collect()
}

/// Counts each archived revision once, even if several segments have it. The revisions of a segment that spans the end
/// of an hour are split in proportion to the time.
fn count_by_hour(index: &ArchiveIndex) -> Vec<HourlyRevisions> {
    let mut hours: BTreeMap<u64, u64> = BTreeMap::new();
    for timeline in index.timelines() {
        let mut counted = 0;
        for segment in index.cover(timeline, 1, index.last_revision(timeline).unwrap_or(0)).segments {
            let name = &segment.name;
            let count = name.last.abs_diff(counted.max(name.first - 1));
            counted = name.last;

            let first_hour = name.first_ms - name.first_ms % HOUR_MS;
            let last_hour = name.last_ms - name.last_ms % HOUR_MS;
            let earlier = if first_hour == last_hour || count < 2 {
                0
            } else {
                (count.saturating_mul(last_hour - name.first_ms) / (name.last_ms - name.first_ms)).clamp(1, count - 1)
            };
            for (hour, revisions) in [(first_hour, earlier), (last_hour, count - earlier)] {
                let sum = hours.entry(hour).or_default();
                *sum = sum.saturating_add(revisions);
            }
        }
    }
    let hours = hours.into_iter().map(|(from_ms, revisions)| HourlyRevisions { from_ms, revisions });
    hours.filter(|hour| hour.revisions > 0).collect()
}

/// Resolves the moment `text`, and stores either the revision or the failure and its alternatives in `response`.
async fn look_up(
    reader: &mut ArchiveReader,
    index: &ArchiveIndex,
    text: &str,
    freshness: ArchiveFreshness,
    response: &mut ArchiveSearchResponse,
) -> Result<(), AppError> {
    let moment = match parse_utc_moment(text) {
        Ok(moment) => moment,
        Err(error) => {
            response.moment_failure = Some(ErrorReport::of(&error));
            return Ok(());
        }
    };

    match reader.resolve(&moment, &escape_control(text.trim()), freshness).await {
        Ok(point) => {
            let time_ms = recorded_at(reader, &point).await?;
            response.is_moment_uncertain = reader.doubt.is_some();
            if let ArchivePosition::Time(ms) = moment.position {
                // A time may be slightly in the future, and would then select later writes in a restore.
                response.requested_ms = Some(ms.min(clock::unix_millis(clock::now())));
            }
            response.moment = Some(RestorableMoment { timeline: point.timeline, revision: point.revision, time_ms });
        }
        Err(failure) if is_key_missing(&failure) => return Err(failure),
        Err(failure) => {
            response.moment_failure = Some(failure.to_report());
            response.nearest = alternatives(index, moment.position);
        }
    }
    Ok(())
}

/// Returns when `point` was recorded, or `None` if no segment has it.
async fn recorded_at(reader: &mut ArchiveReader, point: &ArchivePoint) -> Result<Option<u64>, AppError> {
    // The empty prefix leaves out quorate's own keys, and the revision may have changed nothing else.
    for prefix in ["", QUORATE_KEY_PREFIX] {
        let filter = ChangeFilter {
            prefix: prefix.into(),
            revisions: point.revision..=point.revision,
            timeline: Some(point.timeline.clone()),
            ..ChangeFilter::default()
        };
        if let Some(found) = reader.changes(&filter).await?.revisions.first() {
            return Ok(Some(found.time.ms));
        }
    }
    Ok(None)
}

/// Returns the moments to offer instead of `position`: the same revision on each timeline that has it, or else the ends
/// of the closest windows.
fn alternatives(index: &ArchiveIndex, position: ArchivePosition) -> Vec<RestorableMoment> {
    let moment = |window: &ArchiveWindow, revision, time_ms| RestorableMoment {
        timeline: window.timeline.clone(),
        revision,
        time_ms,
    };
    let NearestWindows { before, after } = match position {
        ArchivePosition::Latest => nearest_to_time(index, u64::MAX),
        ArchivePosition::Time(ms) => nearest_to_time(index, ms),
        ArchivePosition::Revision(revision) => {
            let windows = all_windows(index);
            let matching = windows.iter().filter(|window| window.contains(revision));
            let same: Vec<_> = matching.map(|window| moment(window, revision, None)).collect();
            if !same.is_empty() {
                return same;
            }
            nearest_to_revision(&windows, revision)
        }
    };
    let before = before.map(|window| moment(&window, window.last_revision, Some(window.to_ms)));
    let after = after.map(|window| moment(&window, window.first_revision, Some(window.from_ms)));
    before.into_iter().chain(after).collect()
}

/// Converts `query` to filters whose results follow each other, newest first. Continuing a list takes two filters,
/// because revisions can share a time, and an older change on another timeline can have a higher revision.
fn filters(query: &ChangeQuery, moment: Option<&RestorableMoment>) -> Vec<ChangeFilter> {
    let from_ms = query.from_ms.unwrap_or(0);
    let to_ms = query.to_ms.unwrap_or(u64::MAX);
    let last = moment.map_or(*ChangeFilter::default().revisions.end(), |moment| moment.revision);
    let filter = |times, last: i64| ChangeFilter {
        prefix: unescape_key(&query.prefix),
        namespace: (!query.namespace.is_empty()).then(|| query.namespace.clone()),
        only_deletions: query.only_deletions,
        hides_routine: query.hides_routine.then_some(ROUTINE_SEARCH_TIMEOUT),
        times,
        revisions: 1..=last,
        timeline: moment.map(|moment| moment.timeline.clone()),
        limit: MAX_LISTED_REVISIONS,
        ..ChangeFilter::default()
    };
    match query.below_revision {
        Some(below) => vec![
            filter(from_ms.max(to_ms)..=to_ms, last.min(below.saturating_sub(1))),
            filter(from_ms..=to_ms.saturating_sub(1), last),
        ],
        None => vec![filter(from_ms..=to_ms, last)],
    }
}

async fn list_changes(
    reader: &mut ArchiveReader,
    query: &ChangeQuery,
    response: &mut ArchiveSearchResponse,
) -> Result<(), AppError> {
    let mut found = Vec::new();
    for filter in filters(query, response.moment.as_ref()) {
        let list = reader.changes(&filter).await?;
        found.extend(list.revisions.into_iter().rev());
        response.has_more = list.has_more || found.len() > MAX_LISTED_REVISIONS;
        response.hidden_changes += list.hidden;
        let warnings: Vec<_> = list.warnings.into_iter().filter(|warning| !response.notes.contains(warning)).collect();
        response.notes.extend(warnings);
        response.stopped_at = list.stopped_at.map(|(revision, time_ms)| SearchPosition { time_ms, revision });
        if response.has_more || response.stopped_at.is_some() {
            break;
        }
    }
    // The search has dropped the damaged segments from the index, so these windows do not rely on them.
    let windows = all_windows(&reader.catalog.seen());
    response.changes = found.iter().take(MAX_LISTED_REVISIONS).map(|one| to_listed(one, &windows)).collect();
    Ok(())
}

/// Lists the changes of the revisions that `query` names, without searching the revisions between them.
async fn list_revisions(
    reader: &mut ArchiveReader,
    query: &ChangeQuery,
    response: &mut ArchiveSearchResponse,
) -> Result<(), AppError> {
    let deadline = tokio::time::Instant::now() + REVISIONS_TIMEOUT;
    let prefix = unescape_key(&query.prefix);

    let mut found = Vec::new();
    for &revision in query.revisions.iter().take(MAX_LISTED_REVISIONS) {
        let filter = ChangeFilter { prefix: prefix.clone(), revisions: revision..=revision, ..ChangeFilter::default() };
        let Ok(list) = tokio::time::timeout_at(deadline, Box::pin(reader.changes(&filter))).await else { break };
        found.extend(list?.revisions);
    }

    let windows = all_windows(&reader.catalog.seen());
    response.changes = found.iter().map(|one| to_listed(one, &windows)).collect();
    Ok(())
}

fn to_listed(found: &RevisionChanges, windows: &[ArchiveWindow]) -> ListedRevision {
    let RevisionChanges { point, time, fate, timeline_before, changes } = found;
    let previous = ArchivePoint {
        timeline: timeline_before.as_ref().unwrap_or(&point.timeline).clone(),
        revision: point.revision - 1,
    };
    let to_keys = |(kind, keys): (&ChangeKind, &ChangedKeys)| ListedKeys {
        how: kind.word().to_owned(),
        count: keys.count,
        first: shorten_key(&keys.first),
        last: shorten_key(&keys.last),
    };
    ListedRevision {
        timeline: point.timeline.clone(),
        revision: point.revision,
        time_ms: time.ms,
        is_late: time.is_late,
        is_lost_in_reset: *fate == ChangeFate::LostInReset,
        is_uncertain: *fate == ChangeFate::Uncertain,
        timeline_before: timeline_before.clone(),
        is_restorable: contains(windows, point),
        is_previous_restorable: contains(windows, &previous),
        prefix: printable_prefix(changes.values().flat_map(|keys| [keys.first.as_slice(), keys.last.as_slice()])),
        keys: changes.iter().map(to_keys).collect(),
    }
}

/// Returns the longest printable text with which all `keys` start, in its escaped form.
fn printable_prefix<'a>(keys: impl Iterator<Item = &'a [u8]>) -> String {
    let shared = keys.reduce(|one, other| &one[..one.iter().zip(other).take_while(|(a, b)| a == b).count()]);
    let shared = shared.unwrap_or_default();
    let text = shared[..shared.len().min(MAX_KEY_BYTES)].utf8_chunks().next().map_or("", |chunk| chunk.valid());
    escape_key(text.split(is_control).next().unwrap_or_default().as_bytes())
}

/// Escapes a key for display, and cuts it after `MAX_KEY_BYTES`.
fn shorten_key(key: &[u8]) -> String {
    if key.len() > MAX_KEY_BYTES { escape_key(&key[..MAX_KEY_BYTES]) + "…" } else { escape_key(key) }
}

#[cfg(test)]
mod tests {
    use quorate_plan::archive::index::StoredSegment;
    use quorate_plan::archive::name::{SegmentName, Timeline};

    use super::*;

    #[test]
    fn overlapping_segments_are_counted_once_and_split_at_the_hour() {
        let segment = |first, last, first_ms, last_ms| {
            let name =
                SegmentName { last, first_ms, last_ms, ..SegmentName::empty(Timeline::first("a"), "n".into(), first) };
            StoredSegment { name, size: 1, is_local: true }
        };
        let segments = vec![
            segment(2, 11, 0, 10),
            segment(2, 11, 0, 10),
            segment(8, 15, 5, 20),
            segment(100, 139, HOUR_MS - 100, HOUR_MS + 300),
        ];
        let hours = count_by_hour(&ArchiveIndex { segments, bases: Vec::new() });
        let hours: Vec<_> = hours.iter().map(|hour| (hour.from_ms, hour.revisions)).collect();
        assert_eq!(hours, [(0, 14 + 10), (HOUR_MS, 30)]);
    }

    #[test]
    fn key_names_have_no_control_characters_and_a_bounded_length() {
        assert_eq!(shorten_key("/é\n\u{202e} ".as_bytes()), r"/é\x0a\xe2\x80\xae\x20");
        assert_eq!(shorten_key(b"a\xff"), r"a\xff");
        assert_eq!(shorten_key(&[b'x'; 1000]).chars().count(), MAX_KEY_BYTES + 1);
        assert_eq!(unescape_key(&printable_prefix([br"/a\xff".as_slice()].into_iter())), br"/a\xff");
        assert_eq!(printable_prefix([b"/a/\nb".as_slice(), b"/a/\nc"].into_iter()), "/a/");
        assert_eq!(printable_prefix(["/é".as_bytes(), "/è".as_bytes()].into_iter()), "/");
    }
}
