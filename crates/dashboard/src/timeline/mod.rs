//! The Timeline page. It shows what the archive of changes can restore, and lets the operator pick a moment.
//!
//! `summary` states what can be restored, `band` draws it, and `changes` lists what changed. A read-only session never
//! requests changes from the server, so it can neither see key names nor guess them with a prefix.

mod band;
mod changes;
mod query;
mod summary;

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::response::Response;
use maud::html;
use quorate_api::archive_search::ArchiveSearchRequest;
use quorate_api::endpoints;
use quorate_base::clock;
use quorate_base::error::ErrorReport;

use super::context::DashboardContext;
use super::document::RequestParams;
use super::layout::{self, NavTab, PageLayout};
use super::sessions::BrowserSession;

/// How long the response may be silent. A working server sends an event every half second.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Renders the Timeline page. It does not refresh, because each search lists the bucket.
pub async fn page(
    State(dashboard): State<Arc<DashboardContext>>,
    Extension(session): Extension<BrowserSession>,
    Extension(params): Extension<RequestParams>,
) -> Response {
    let query = query::TimelineQuery::parse(&params);
    let shows_keys = !session.is_read_only();
    let request = if shows_keys { query.to_request() } else { ArchiveSearchRequest::default() };
    let found = dashboard.target.stream(endpoints::SEARCH_ARCHIVE, &request, STALL_TIMEOUT, |_, _, _| {});
    let found = found.await;

    // Read the status second, so that it includes the changes that the search has flushed.
    let status = match dashboard.status().await {
        Ok(status) => status,
        Err(error) => return layout::unavailable_page(&session, NavTab::Timeline, &error),
    };

    let now_ms = clock::unix_millis(clock::now());
    let contents = match &found {
        Err(error) => html! {
            (layout::error_heading(&ErrorReport::of(error)))
            section id="retry" { p { a.button href="timeline" { "Show the latest changes" } } }
        },
        Ok(found) => html! {
            (summary::render_heading(&status, found, now_ms))
            @if !found.windows.is_empty() || !found.hours.is_empty() {
                (band::render(&status, found, &query, shows_keys, now_ms))
                @if shows_keys {
                    (changes::render(&status, found, &query))
                } @else {
                    section id="changes" { h2 { "Changes" } p { "Sign in with the token to see which keys changed, and to restore a moment." } }
                }
                (summary::render_windows(&status, found))
            }
        },
    };

    let frame = PageLayout { title: "Timeline", tab: NavTab::Timeline, session: &session, refresh: None };
    layout::page(&frame, Some(&status), &contents)
}
