//! Asks the archive what the key browser cannot read from the data itself: when a key was changed or deleted.
//!
//! The answers are optional, so a page is shown without them if the archive is slow, empty or unreachable.

use std::time::Duration;

use maud::{Markup, html};
use quorate_api::archive_search::{ArchiveSearchRequest, ArchiveSearchResponse, ChangeQuery, ListedRevision};
use quorate_api::endpoints;
use quorate_api::keys::KeySource;
use quorate_base::error::with_given_flags;
use quorate_base::shell::quote;
use quorate_plan::archive::moment::Moment;

use super::context::DashboardContext;
use super::formatting::with_thousands_separators;
use super::key_source::{format_recorded, page_link, pasteable};
use super::next_step::render_command;

/// How long a page waits for the times in a key's history.
const TIMES_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a page that has no keys to show waits for their deletion to be found.
const DELETION_TIMEOUT: Duration = Duration::from_secs(15);

async fn search(
    dashboard: &DashboardContext,
    request: ArchiveSearchRequest,
    timeout: Duration,
) -> ArchiveSearchResponse {
    let found = dashboard.target.stream(endpoints::SEARCH_ARCHIVE, &request, timeout, |_, _, _| {});
    tokio::time::timeout(timeout, found).await.ok().and_then(Result::ok).unwrap_or_default()
}

/// Returns the archived changes to `key` in these revisions.
pub async fn changes_of(dashboard: &DashboardContext, key: &str, revisions: Vec<i64>) -> Vec<ListedRevision> {
    if revisions.is_empty() {
        return Vec::new();
    }

    let changes = Some(ChangeQuery { prefix: key.to_owned(), revisions, ..ChangeQuery::default() });
    search(dashboard, ArchiveSearchRequest { changes, ..Default::default() }, TIMES_TIMEOUT).await.changes
}

/// Renders a link to the keys as they were before the last deletion under `prefix`, or nothing if none is found.
pub async fn render_last_deletion(dashboard: &DashboardContext, prefix: &str) -> Markup {
    let request = ArchiveSearchRequest { last_deletion: Some(prefix.to_owned()), ..Default::default() };
    let found = search(dashboard, request, DELETION_TIMEOUT).await;
    let Some(moment) = found.before_deletion else { return Markup::default() };

    if found.is_deletion_spread {
        let prefix = quote(&format!("--prefix={}", pasteable(prefix).unwrap_or_else(|| "PREFIX".to_owned())));
        return html! {
            div.stack id="deletion" {
                p { "Keys were deleted here in several steps, starting at " (format_recorded(moment.time_ms.unwrap_or_default())) ". To preview bringing back their last values, run:" }
                (render_command(&format!("{} {prefix} --dry-run", with_given_flags("quorate undelete"))))
            }
        };
    }

    let count = found.deleted_keys;
    let before =
        KeySource { source: Moment::exact(moment.timeline, moment.revision).to_string(), handle: String::new() };
    html! {
        p id="deletion" {
            @if count == 0 { "Keys were" } @else { (with_thousands_separators(count as u64)) (if count == 1 { " key was" } else { " keys were" }) }
            " deleted here at " (format_recorded(moment.time_ms.unwrap_or_default())) ". "
            a href=(page_link("keys", &before, &[("prefix", prefix)])) { (if count == 1 { "Show it" } else { "Show them" }) }
        }
    }
}
