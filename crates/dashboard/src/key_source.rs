//! The parts that the pages of the key browser share: the source that a page reads, its links and form field, and the
//! requests to the server that has the source.

use std::time::Duration;

use maud::{Markup, html};
use quorate_api::archive_search::parse_utc_moment;
use quorate_api::endpoint::Stream;
use quorate_api::endpoints;
use quorate_api::keys::KeySource;
use quorate_api::snapshots::{ListSnapshotsRequest, ListSnapshotsResponse};
use quorate_api::status::ServerStatus;
use quorate_base::error::{AppError, ErrorCode};
use quorate_base::shell::quote;
use quorate_base::text::{escape_control, is_control};
use quorate_plan::archive::moment::{ArchivePosition, is_moment, to_utc};
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_snapshot::display::{escape_key, unescape_key};
use quorate_snapshot::store::source::suggests_damage;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::catalog;
use super::context::DashboardContext;
use super::document::{RequestParams, link_with_all};
use super::layout::{breakable, with_thousands_separators};
use super::sessions::BrowserSession;
use super::snapshot_detail::server_with_copy;

/// How long a response may be silent. A working server sends an event every half second.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a page waits for the names that its source field suggests.
const SUGGESTIONS_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_SUGGESTIONS: usize = 50;
const MAX_LISTED_KEY_CHARS: usize = 256;

/// Reads the source from the parameters of a page.
pub fn from_params(asked: &RequestParams) -> KeySource {
    let text = |name| escape_control(asked.get(name).unwrap_or_default());
    KeySource { source: text("source"), handle: text("handle") }
}

/// Returns a key or a prefix from the parameters of a page, in its escaped form.
pub fn key_param(asked: &RequestParams, name: &str) -> String {
    escape_key(&unescape_key(asked.get(name).unwrap_or_default()))
}

/// Returns a link to a page of the key browser that reads the same data as `from`.
pub fn page_link(page: &str, from: &KeySource, more: &[(&str, &str)]) -> String {
    link_with_all(page, &[&[("source", &*from.source)], more, &[("handle", &from.handle)]].concat())
}

/// Returns the name of the source, for use within a sentence.
pub fn label(from: &KeySource) -> String {
    match pinned_point(&from.source) {
        Some(point) => format!("the data at revision {}", format_revision(point.revision)),
        None if from.is_live() => "the live data".to_owned(),
        None => from.source.clone(),
    }
}

/// Returns the point in the archive, if the source has the form `@REVISION:TIMELINE`.
pub fn pinned_point(source: &str) -> Option<ArchivePoint> {
    if !is_moment(source) {
        return None;
    }

    let moment = parse_utc_moment(source).ok()?;
    let ArchivePosition::Revision(revision) = moment.position else { return None };
    Some(ArchivePoint { timeline: moment.timeline?, revision })
}

/// Renders the warning about the data of a snapshot or moment, if it has one.
pub fn render_warning(warning: Option<&str>) -> Markup {
    html! { @if let Some(warning) = warning { p { span.is.attention { (crate::layout::capitalize(warning)) "." } } } }
}

pub fn format_recorded(ms: u64) -> String {
    to_utc(ms).format("%Y-%m-%d %H:%M:%S UTC").to_string()
}

/// Renders the result of a copy as the first thing on the page.
pub fn render_notice(session: &BrowserSession) -> Markup {
    html! {
        @if let Some(notice) = session.take_notice() {
            section.answer.good id="notice" role="status" { h2.marked.good { (notice) } }
        }
    }
}

/// Renders an escaped key for a table. A very long key is shortened, because it would fill the page.
pub fn render_listed_key(escaped: &str) -> Markup {
    let shown: String = escaped.chars().take(MAX_LISTED_KEY_CHARS).collect();
    html! { (breakable(&shown)) @if shown.len() < escaped.len() { "…" } }
}

pub fn format_revision(revision: i64) -> String {
    with_thousands_separators(revision.unsigned_abs())
}

/// Converts an escaped key to text that can be an argument of a command. Returns `None` if the key cannot be pasted
/// into a shell, because it is binary or contains control characters.
pub fn pasteable(escaped: &str) -> Option<String> {
    String::from_utf8(unescape_key(escaped)).ok().filter(|key| !key.chars().any(is_control))
}

/// Quotes a positional argument, and keeps it from being read as an option.
pub fn positional(text: &str) -> String {
    if text.starts_with('-') { format!("-- {}", quote(text)) } else { quote(text) }
}

/// Sends a request that reads `from`. If the dashboard's own server has no usable copy of that snapshot, the request
/// goes to a server that has a copy.
pub async fn call<R: Serialize, T: DeserializeOwned + Send>(
    dashboard: &DashboardContext,
    status: &ServerStatus,
    from: &KeySource,
    endpoint: Stream<R, T>,
    request: &R,
) -> Result<T, AppError> {
    let failure: AppError = match dashboard.target.stream(endpoint, request, STALL_TIMEOUT, |_, _, _| {}).await {
        Ok(answer) => return Ok(answer),
        Err(error) => error.into(),
    };
    if status.servers.len() < 2 || !(failure.code() == ErrorCode::SnapshotNotFound || suggests_damage(&failure)) {
        return Err(failure);
    }
    let found = catalog::collect(dashboard, status).await.unwrap_or_default();
    let Some(row) = found.named(&from.source) else { return Err(failure) };
    Ok(server_with_copy(dashboard, status, row).await?.stream(endpoint, request, STALL_TIMEOUT, |_, _, _| {}).await?)
}

/// Renders the list of suggestions for [`source_field`], which has the newest snapshots on the dashboard's own server.
pub async fn render_suggestions(dashboard: &DashboardContext) -> Markup {
    let request = ListSnapshotsRequest { brief: true, local: true, ..ListSnapshotsRequest::default() };
    let listing = dashboard.target.stream(endpoints::LIST_SNAPSHOTS, &request, STALL_TIMEOUT, |_, _, _| {});
    let listed: Option<ListSnapshotsResponse> =
        tokio::time::timeout(SUGGESTIONS_TIMEOUT, listing).await.ok().and_then(Result::ok);
    let mut items = listed.map_or_default(|listed| listed.items);
    items.sort_by_key(|item| std::cmp::Reverse(item.created));
    html! { datalist id="sources" { @for item in items.iter().take(MAX_SUGGESTIONS) { option value=(item.name) {} } } }
}

/// Renders a field for the name of a snapshot or a moment. An empty field selects the live data.
pub fn source_field(label: &str, name: &str, value: &str) -> Markup {
    html! {
        label { (label) " " input.mono name=(name) value=(value) list="sources" placeholder="Live data" autocomplete="off" spellcheck="false"; }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_printable_keys_appear_in_commands() {
        assert_eq!(pasteable(r"/a\x20").as_deref(), Some("/a "));
        assert_eq!((pasteable(r"/a\x0arm"), pasteable(r"\xff")), (None, None));
        assert_eq!((positional("-a b"), positional("/a")), ("-- '-a b'".to_owned(), "/a".to_owned()));
    }
}
