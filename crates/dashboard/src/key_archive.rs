//! Asks the archive what the key browser cannot read from the data itself: when a key was changed or deleted.
//!
//! The answers are optional, so a page is shown without them if the archive is slow, empty or unreachable.

use std::time::Duration;

use maud::{Markup, html};
use quorate_api::archive_search::{ArchiveSearchRequest, ChangeQuery, ListedRevision};
use quorate_api::endpoints;
use quorate_api::keys::KeySource;
use quorate_plan::archive::deletions::MAX_PAUSE_MS;
use quorate_plan::archive::moment::Moment;

use super::context::DashboardContext;
use super::formatting::with_thousands_separators;
use super::key_source::{format_recorded, page_link};

/// How long a page waits for the times in a key's history.
const TIMES_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a page that has no keys to show waits for their deletion to be found.
const DELETION_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the newest changes that match, and whether there are older ones.
async fn search(dashboard: &DashboardContext, query: ChangeQuery, timeout: Duration) -> (Vec<ListedRevision>, bool) {
    let request = ArchiveSearchRequest { moment: None, changes: Some(query) };
    let found = dashboard.target.stream(endpoints::SEARCH_ARCHIVE, &request, timeout, |_, _, _| {});
    let found = tokio::time::timeout(timeout, found).await.ok().and_then(Result::ok).unwrap_or_default();
    (found.changes, found.has_more)
}

/// Returns the newest archived changes to `key`.
pub async fn changes_of(dashboard: &DashboardContext, key: &str) -> Vec<ListedRevision> {
    search(dashboard, ChangeQuery { prefix: key.to_owned(), ..ChangeQuery::default() }, TIMES_TIMEOUT).await.0
}

/// Renders a link to the keys as they were before the last deletion under `prefix`, or nothing if none is found.
/// Deletions that closely follow each other count as one.
pub async fn render_last_deletion(dashboard: &DashboardContext, prefix: &str) -> Markup {
    let mut query = ChangeQuery { prefix: prefix.to_owned(), only_deletions: true, ..ChangeQuery::default() };
    let (mut burst, mut is_complete) = (Vec::<ListedRevision>::new(), false);
    let collect = async {
        while !is_complete {
            let (changes, has_more) = search(dashboard, query.clone(), DELETION_TIMEOUT).await;
            is_complete = !has_more;
            for change in changes {
                let is_close = |newer: &ListedRevision| {
                    newer.timeline == change.timeline && change.time_ms + MAX_PAUSE_MS >= newer.time_ms
                };
                if !burst.last().is_none_or(is_close) {
                    is_complete = true;
                    break;
                }
                (query.to_ms, query.below_revision) = (Some(change.time_ms), Some(change.revision));
                burst.push(change);
            }
        }
    };
    let _ = tokio::time::timeout(DELETION_TIMEOUT, collect).await;
    let Some(first) = burst.last().filter(|first| first.is_previous_restorable) else { return Markup::default() };
    let count: u64 = burst.iter().flat_map(|change| &change.keys).map(|keys| keys.count).sum();
    let before = KeySource {
        source: Moment::exact(first.timeline.clone(), first.revision - 1).to_string(),
        handle: String::new(),
    };
    html! {
        p id="deletion" {
            @if !is_complete { "At least " }
            (with_thousands_separators(count)) (if count == 1 { " key was" } else { " keys were" })
            " deleted here at " (format_recorded(first.time_ms)) ". "
            a href=(page_link("keys", &before, &[("prefix", prefix)])) { (if count == 1 { "Show it" } else { "Show them" }) }
        }
    }
}
