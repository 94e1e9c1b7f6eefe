//! The Keys page, which lists the keys with a prefix in the live data, in a snapshot or at a moment.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::response::Response;
use maud::{Markup, html};
use quorate_api::endpoints;
use quorate_api::keys::{CopyKeysRequest, KeySource, ListKeysRequest, ListKeysResponse, LiveState};
use quorate_base::text::format_bytes;

use super::context::DashboardContext;
use super::document::RequestParams;
use super::formatting::{parse_time, with_thousands_separators};
use super::key_archive;
use super::key_source::{self, format_revision, key_param, page_link};
use super::layout::{self, NavTab, PageLayout, spell_count};
use super::sessions::BrowserSession;

/// How long the page waits for the number of missing keys.
const COUNT_TIMEOUT: Duration = Duration::from_secs(5);

/// Renders the page for the parameters `source`, `prefix`, `after` and `values`. Values are hidden by default, because
/// a screen is often shared during an incident.
pub async fn page(
    State(dashboard): State<Arc<DashboardContext>>,
    Extension(session): Extension<BrowserSession>,
    Extension(asked): Extension<RequestParams>,
) -> Response {
    let status = match dashboard.status().await {
        Ok(status) => status,
        Err(error) => return layout::unavailable_page(&session, NavTab::Keys, &error),
    };

    let mut request = ListKeysRequest {
        from: key_source::from_params(&asked),
        prefix: key_param(&asked, "prefix"),
        after: key_param(&asked, "after"),
    };
    let (listed, suggestions) = tokio::join!(
        key_source::call(&dashboard, &status, &request.from, endpoints::LIST_KEYS, &request),
        key_source::render_suggestions(&dashboard)
    );
    if let Ok(listed) = &listed {
        request.from.clone_from(&listed.from);
    }

    let shows_values = asked.get("values").is_some();
    let mut deletion = Markup::default();
    let mut missing = None;
    let is_first_page_of_prefix = !request.prefix.is_empty() && request.after.is_empty();
    if let Ok(listed) = &listed
        && is_first_page_of_prefix
    {
        if listed.items.is_empty() {
            deletion = key_archive::render_last_deletion(&dashboard, &request.prefix).await;
        } else if !request.from.is_live() && listed.live_failure.is_none() {
            missing = count_missing(&dashboard, &request, listed).await;
        }
    }

    let contents = html! {
        (key_source::render_notice(&session))
        @match &listed {
            Ok(listed) => (render_answer(&request, listed, missing, &deletion)),
            Err(error) => (layout::error_heading(&error.to_report())),
        }
        section id="keys" {
            form.filter action="keys" {
                (key_source::source_field("Snapshot or moment", "source", &request.from.source))
                label { "Prefix " input.mono name="prefix" value=(request.prefix) autocomplete="off" autocapitalize="off" spellcheck="false"; }
                @if !request.from.handle.is_empty() { input type="hidden" name="handle" value=(request.from.handle); }
                label.tick { input type="checkbox" name="values" checked[shows_values]; "show values" }
                button.first { "Search" }
                (suggestions)
            }
            @if let Ok(listed) = &listed { (render_folders(&request, listed)) (render_table(&request, listed, shows_values)) }
        }
    };

    let frame = PageLayout { title: "Keys", tab: NavTab::Keys, session: &session, refresh: None };
    layout::page(&frame, Some(&status), &contents)
}

/// Counts the listed keys that the live data lacks. For several pages, it asks for the preview of a copy.
async fn count_missing(
    dashboard: &DashboardContext,
    request: &ListKeysRequest,
    listed: &ListKeysResponse,
) -> Option<usize> {
    if !listed.has_more {
        return Some(listed.items.iter().filter(|item| item.live == Some(LiveState::Missing)).count());
    }
    let copy =
        CopyKeysRequest { from: request.from.clone(), prefix: request.prefix.clone(), ..CopyKeysRequest::default() };
    let preview = dashboard.target.stream(endpoints::COPY_KEYS, &copy, COUNT_TIMEOUT, |_, _, _| {});
    Some(tokio::time::timeout(COUNT_TIMEOUT, preview).await.ok()?.ok()?.summary.copied)
}

/// Renders the prefix, in which each folder is a link.
fn render_prefix(from: &KeySource, prefix: &str) -> Markup {
    let ends = prefix.match_indices('/').map(|(at, _)| at + 1).filter(|end| *end > 1 && *end < prefix.len());
    let bounds: Vec<usize> = std::iter::once(0).chain(ends).collect();
    html! {
        span.mono {
            @for pair in bounds.windows(2) { a href=(page_link("keys", from, &[("prefix", &prefix[..pair[1]])])) { (prefix[pair[0]..pair[1]]) } }
            (prefix[bounds.last().copied().unwrap_or(0)..])
        }
    }
}

fn render_folders(request: &ListKeysRequest, listed: &ListKeysResponse) -> Markup {
    html! {
        @if !listed.folders.is_empty() {
            ul.folders id="folders" aria-label="Folders" { @for folder in &listed.folders { li {
                a.mono href=(page_link("keys", &request.from, &[("prefix", &folder.prefix)])) { (key_source::render_listed_key(&folder.prefix)) }
                " " span.note.nowrap { (with_thousands_separators(folder.count)) }
            } } }
        }
    }
}

fn render_answer(
    request: &ListKeysRequest,
    listed: &ListKeysResponse,
    missing: Option<usize>,
    deletion: &Markup,
) -> Markup {
    let recorded = listed.recorded.as_deref().and_then(parse_time).map(|at| key_source::format_recorded(at * 1000));
    let ListKeysRequest { from, prefix, after } = request;
    let counted = listed.count.or((!listed.has_more).then_some(listed.items.len() as u64));
    let total = if after.is_empty() { counted } else { None };
    let keys = total
        .map_or_else(|| "keys".to_owned(), |total| spell_count(usize::try_from(total).unwrap_or(usize::MAX), "key"));

    html! {
        section.answer id="answer" {
            h1 {
                (layout::capitalize(&keys)) @if !prefix.is_empty() { " with the prefix " (render_prefix(from, prefix)) }
                @if let Some(recorded) = &recorded { " at" @for word in recorded.split(' ') { " " span.nowrap { (word) } } } @else { " in " (key_source::label(from)) }
            }
            (key_source::render_warning(listed.warning.as_deref()))
            (deletion)
            p {
                "At revision " (format_revision(listed.revision)) ". "
                @match missing {
                    Some(0) => strong id="missing" { "None of them is missing from the live data. " },
                    Some(count) => strong id="missing" { (layout::capitalize(&spell_count(count, "key"))) (if count == 1 { " is" } else { " are" }) " missing from the live data. " },
                    None => {},
                }
                @if from.is_live() {
                    "To see earlier data, enter the name of a snapshot, or a moment such as " code { "@-15m" } "."
                } @else if prefix.is_empty() {
                    "To copy keys back, search for a prefix or open a key."
                }
            }
            @if !from.is_live() && !prefix.is_empty() && !listed.items.is_empty() {
                div.actions { a.button.first[missing != Some(0)] id="copy-back" href=(page_link("copy-back", from, &[("prefix", prefix), ("rev", &listed.revision.to_string())])) { (if missing == Some(0) { "Copy earlier values back…" } else { "Copy these keys back…" }) } }
            }
        }
    }
}

fn render_table(request: &ListKeysRequest, listed: &ListKeysResponse, shows_values: bool) -> Markup {
    let ListKeysRequest { from, prefix, after } = request;
    let values = ("values", if shows_values { "on" } else { "" });
    let is_compared = listed.items.iter().any(|item| item.live.is_some());
    let last = if listed.has_more { listed.items.last() } else { None };

    html! {
        @if let Some(report) = &listed.live_failure {
            div id="not-compared" { p { "These keys were not compared with the live data." } (layout::inline_error(report)) }
        }
        @if listed.items.is_empty() {
            p { "No keys match. " (deleted_key_hint(from, prefix)) }
        } @else {
            div.scroll role="region" aria-label="Keys" tabindex="0" { table.keys {
                thead { tr {
                    th scope="col" { "Key" }
                    @if is_compared { th scope="col" { "In the live data" } }
                    th.n scope="col" { "Size" } th.n.wide scope="col" { "Revision" }
                } }
                tbody { @for item in &listed.items { tr {
                    th scope="row" { a.mono href=(page_link("key", from, &[("name", &item.key)])) { (key_source::render_listed_key(&item.key)) } @if shows_values { div.preview.mono { (item.preview) } } }
                    @match item.live {
                        Some(LiveState::Same) => td.note { "same" },
                        Some(LiveState::Changed) => td.nowrap { span.is.attention { "changed" } },
                        Some(LiveState::Missing) => td.nowrap { span.is.broken { "missing" } },
                        None => {},
                    }
                    td.n { (format_bytes(item.size)) } td.n.wide { (format_revision(item.mod_revision)) }
                } } }
            } }
        }
        @if last.is_some() || !after.is_empty() {
            div.pages {
                @if !after.is_empty() { a.button href=(page_link("keys", from, &[("prefix", prefix), values])) { "First page" } }
                @if let Some(last) = last { a.button rel="next" href=(page_link("keys", from, &[("prefix", prefix), ("after", &last.key), values])) { "Next page" } }
            }
        }
    }
}

/// Renders a link to the history of the key that equals the prefix, because a snapshot also records deleted keys.
fn deleted_key_hint(from: &KeySource, prefix: &str) -> Markup {
    html! {
        @if !from.is_live() && !prefix.is_empty() {
            "If you entered a whole key that was deleted, " a id="deleted" href=(page_link("key", from, &[("name", prefix)])) { "look for it in the history" } "."
        }
    }
}
