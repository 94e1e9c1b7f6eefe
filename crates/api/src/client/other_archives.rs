//! Finds the other servers whose archives have changes that this server's archive lacks. Each server records its own
//! archive, so a crash or a new disk only leaves a gap in one of them. A server that does not respond is left out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::archive_search::{ArchiveSearchRequest, ArchiveSearchResponse, ChangeQuery, ListedRevision};
use crate::client::other_servers;
use crate::client::target::ControlTarget;
use crate::endpoints;
use futures_util::future::join_all;
use quorate_base::datadir::DataDir;
use quorate_base::error::{Advice, AppError, ErrorCode, diagnostic};
use quorate_base::text::escape_control;
use quorate_plan::archive::index::ArchiveWindow;
use quorate_plan::archive::moment::Moment;
use quorate_plan::command::listed;
use quorate_snapshot::archive::changes::ChangeFilter;
use quorate_snapshot::archive::gap::{GapKind, HistoryGap};
use quorate_snapshot::display::escape_key;

/// How long each server may take to search its archive.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(8);
/// The number of gaps for which a search is repeated, starting with the newest gap.
const MAX_SEARCHED_GAPS: usize = 4;

async fn search(data: &DataDir, request: &ArchiveSearchRequest) -> Vec<(String, ArchiveSearchResponse)> {
    let local = &ControlTarget::Local(data.clone());
    let servers = other_servers::list(local).await.unwrap_or_default();
    let searches = servers.iter().map(|server| async move {
        let target = other_servers::target_for(local, server).await.ok()?;
        let searched = target.stream(endpoints::SEARCH_ARCHIVE, request, SEARCH_TIMEOUT, |_, _, _| {});
        let response = tokio::time::timeout(SEARCH_TIMEOUT, Box::pin(searched)).await.ok()?.ok()?;
        Some((escape_control(&other_servers::display_name(server)), response))
    });
    join_all(searches).await.into_iter().flatten().collect()
}

async fn servers_where(
    data: &DataDir,
    request: &ArchiveSearchRequest,
    accepts: impl Fn(&ArchiveSearchResponse) -> bool,
) -> Vec<String> {
    let responses = search(data, request).await.into_iter();
    responses.filter(|(_, response)| accepts(response)).map(|(node, _)| node).collect()
}

fn change_query(filter: &ChangeFilter) -> ChangeQuery {
    ChangeQuery {
        namespace: filter.namespace.clone().unwrap_or_default(),
        hides_routine: false,
        prefix: escape_key(&filter.prefix),
        only_deletions: filter.only_deletions,
        from_ms: Some(*filter.times.start()),
        to_ms: Some(*filter.times.end()),
        below_revision: None,
        revisions: Vec::new(),
    }
}

/// Returns the servers that have the changes in `gap`. If it has no start, they must have a change that `filter`
/// selects.
pub async fn servers_with(data: &DataDir, gap: &HistoryGap, filter: &ChangeFilter) -> Vec<String> {
    let mut request = ArchiveSearchRequest::default();
    match gap.kind {
        GapKind::Missing | GapKind::Behind => {}
        GapKind::Start => request.changes = Some(ChangeQuery { to_ms: Some(gap.to_ms), ..change_query(filter) }),
        GapKind::Late => {
            request.moment = Some(Moment::exact(gap.timeline.clone(), gap.last).to_string());
            request.changes = Some(ChangeQuery { from_ms: None, to_ms: None, ..change_query(filter) });
        }
    }

    let has_gap = |response: &ArchiveSearchResponse| {
        let mut windows = response.windows.iter().filter(|window| window.timeline == gap.timeline);
        match gap.kind {
            GapKind::Late => response.changes.first().is_some_and(|change| !change.is_late),
            GapKind::Start => !response.changes.is_empty() && windows.any(|one| one.from_ms + 1000 < gap.to_ms),
            GapKind::Missing | GapKind::Behind => windows.any(|one| {
                one.last_revision >= gap.last
                    && gap.first.map_or(one.from_ms + 1000 < gap.to_ms, |first| one.first_revision < first)
            }),
        }
    };

    let mut responses = search(data, &request).await;
    responses.retain(|(_, response)| has_gap(response));
    if gap.kind == GapKind::Start {
        // To reach a change on an earlier timeline, a server needs the current timeline from its very beginning.
        let start = |response: &ArchiveSearchResponse| {
            response.windows.iter().filter(|one| one.timeline == gap.timeline).map(|one| one.first_revision).min()
        };
        let earliest = responses.iter().filter_map(|(_, response)| start(response)).min();
        responses.retain(|(_, response)| {
            start(response) == earliest || response.changes.iter().all(|change| change.timeline == gap.timeline)
        });
    }

    responses.into_iter().map(|(node, _)| node).collect()
}

/// Returns the response of each server that lists changes which `filter` selects and `is_missing` accepts, with only
/// those changes.
///
/// A server only lists its newest changes. If it has more, it is also asked for the changes up to the times that
/// `gap_ends` returns for its windows.
pub async fn missing_changes(
    data: &DataDir,
    filter: &ChangeFilter,
    gap_ends: impl Fn(&ArchiveWindow) -> Vec<u64>,
    is_missing: impl Fn(&ListedRevision) -> bool,
) -> BTreeMap<String, ArchiveSearchResponse> {
    let request_until = |to_ms| {
        let query = ChangeQuery { to_ms: Some(to_ms), ..change_query(filter) };
        ArchiveSearchRequest { last_deletion: None, moment: None, changes: Some(query) }
    };
    let mut found = BTreeMap::from_iter(search(data, &request_until(*filter.times.end())).await);

    let truncated = found.values().filter(|response| response.has_more);
    let ends: BTreeSet<u64> = truncated.flat_map(|response| &response.windows).flat_map(gap_ends).collect();
    for to_ms in ends.into_iter().rev().take(MAX_SEARCHED_GAPS) {
        for (node, older) in search(data, &request_until(to_ms)).await {
            if let Some(response) = found.get_mut(&node) {
                response.changes.extend(older.changes);
            } else {
                found.insert(node, older);
            }
        }
    }

    for response in found.values_mut() {
        response.changes.retain(&is_missing);
    }
    found.retain(|_, response| !response.changes.is_empty());
    found
}

/// Fails if `moment` refers to `revision` of the cluster `cluster_id` here, but to a later revision on another server.
pub async fn check_end(data: &DataDir, moment: &Moment, cluster_id: &str, revision: i64) -> Result<(), AppError> {
    let request = ArchiveSearchRequest {
        last_deletion: None,
        moment: Some(moment.to_string()),
        changes: Some(ChangeQuery::default()),
    };
    // The list only has the changes to clients' keys.
    let is_later = |change: &ListedRevision| change.timeline.cluster_id == cluster_id && change.revision > revision;
    let servers = servers_where(data, &request, |response| response.changes.iter().any(is_later)).await;
    if servers.is_empty() { Ok(()) } else { Err(ArchiveEndsEarly(revision).into()) }
}

/// Says that `servers` have the missing changes, unless there are none.
#[must_use]
pub fn referral(servers: &[String]) -> Option<String> {
    let names = servers.iter().map(String::as_str).collect::<Vec<_>>();
    let has = if servers.len() == 1 { "has" } else { "have" };
    (!names.is_empty()).then(|| format!("{} {has} those changes, so run this command there", listed(&names)))
}

/// If `failure` is a gap in this server's archive, or in its place an unreachable bucket, adds the servers that can
/// restore `moment` to its next step.
pub async fn with_referral(failure: AppError, data: &DataDir, moment: &Moment) -> AppError {
    if ![ErrorCode::ArchiveGap, ErrorCode::S3Unreachable].contains(&failure.code()) {
        return failure;
    }
    let request = ArchiveSearchRequest { last_deletion: None, moment: Some(moment.to_string()), changes: None };
    let is_exact = |response: &ArchiveSearchResponse| response.moment.is_some() && !response.is_moment_uncertain;
    let Some(referral) = referral(&servers_where(data, &request, is_exact).await) else {
        return failure;
    };
    let report = failure.to_report();
    let otherwise = report.next.iter().map(|next| format!(". Otherwise, {next}")).collect::<String>();
    let advice = Advice::new(format!("{referral}{otherwise}"), report.actions.clone());
    report.with_next(advice).into()
}

/// The time that the operator has named is after the end of this server's archive, and other servers have more.
#[derive(Debug, thiserror::Error)]
#[error("this server's archive ends at revision {0}, and lacks later changes from before that time")]
struct ArchiveEndsEarly(i64);

diagnostic! { ArchiveEndsEarly {
    Self(revision) => ArchiveGap("to continue without them, name the revision {revision} instead of the time"),
}}
