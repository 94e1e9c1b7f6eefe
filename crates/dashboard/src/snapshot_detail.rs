//! The detail page of one snapshot. It shows whether the snapshot can be restored, what it contains and where its
//! copies are. It also handles downloading, verifying, holding and deleting the snapshot.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{AppendHeaders, IntoResponse as _, Redirect, Response};
use maud::{Markup, html};
use quorate_api::client::ControlTarget;
use quorate_api::endpoint::Stream;
use quorate_api::endpoints;
use quorate_api::snapshots::{
    ContentsRequest, ContentsResponse, HoldSnapshotsRequest, SnapshotFileRequest, VerifyRequest, VerifyResponse,
};
use quorate_api::status::ServerStatus;
use quorate_base::clock;
use quorate_base::error::{AppError, ErrorReport, with_given_flags};
use quorate_base::shell::quote;
use quorate_base::text::format_bytes;
use quorate_snapshot::status::SnapshotStatus;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::catalog::{self, BUCKET_LABEL, CatalogWithStatus, InventoryEntry, SnapshotCopy};
use super::context::DashboardContext;
use super::deletion::{CONFIRM_PARAMETER, DeletionScope};
use super::document::{RequestParams, link, link_with_all};
use super::layout::{
    self, NavTab, PageLayout, breakable, format_ago, format_time, parse_time, spell_count, with_thousands_separators,
};
use super::sessions::BrowserSession;
use super::snapshot_list::status_badge;
use super::{encryption, next_step, space};

/// The timeout for requests about a snapshot. It is long because the server may have to read one or two whole
/// snapshots.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// The maximum number of prefixes in the table.
const MAX_PREFIXES: usize = 10;
/// The number of recent snapshots that are offered for comparison.
const MAX_COMPARISON_CHOICES: usize = 50;

/// Optional parts of the page: the error of a failed request, and the snapshot's contents.
#[derive(Default)]
struct PageExtras {
    refused: Option<ErrorReport>,
    contents: Option<ContentsResponse>,
}

/// Renders the page for the snapshot that the `name` parameter selects.
pub async fn page(
    State(dashboard): State<Arc<DashboardContext>>,
    Extension(session): Extension<BrowserSession>,
    Extension(asked): Extension<RequestParams>,
) -> Response {
    render_page(&dashboard, &session, &asked, PageExtras::default()).await
}

async fn render_page(
    dashboard: &DashboardContext,
    session: &BrowserSession,
    asked: &RequestParams,
    mut more: PageExtras,
) -> Response {
    let CatalogWithStatus { status, catalog: found } = match catalog::collect_with_status(dashboard).await {
        Ok(found) => found,
        Err(error) => return layout::unavailable_page(session, NavTab::Snapshots, &error),
    };

    let now = clock::unix_seconds(clock::now());
    let name = asked.get("name").unwrap_or_default();
    let (others, row): (Vec<InventoryEntry>, Vec<InventoryEntry>) =
        found.rows.into_iter().filter(|row| !row.is_namesake).partition(|row| row.name != name);

    if let (Some(row), Some(_)) = (row.first(), asked.get("look")) {
        let request =
            ContentsRequest { name: name.to_owned(), with: asked.get("with").map(str::to_owned), top: MAX_PREFIXES };
        match call_server_with_copy(dashboard, &status, row, endpoints::SNAPSHOT_CONTENTS, &request).await {
            Ok(contents) => more.contents = Some(contents),
            Err(error) => more.refused = Some(error.to_report()),
        }
    }

    let (code, contents) = match row.first() {
        Some(row) => {
            let deletion = asked.get(CONFIRM_PARAMETER).and_then(DeletionScope::from_button_value);
            let confirmation = deletion.and_then(|scope| scope.confirmation(session, row, now));
            (StatusCode::OK, confirmation.unwrap_or_else(|| render_details(session, &status, row, &others, now, &more)))
        }
        None => (
            StatusCode::NOT_FOUND,
            html! { section.answer id="answer" { h1 { "There is no snapshot with this name." } p { span.mono { (name) } } p { a href="snapshots" { "Show all snapshots" } } } },
        ),
    };

    let title = if name.is_empty() { "Snapshot" } else { name };
    let frame = PageLayout { title, tab: NavTab::Snapshots, session, refresh: None };
    (code, layout::page(&frame, Some(&status), &contents)).into_response()
}

/// Returns a server that has a usable copy, preferably the dashboard's own server. That server is also used if the
/// snapshot is only in the bucket.
pub async fn server_with_copy(
    dashboard: &DashboardContext,
    status: &ServerStatus,
    row: &InventoryEntry,
) -> Result<ControlTarget, AppError> {
    let places: Vec<&str> =
        row.undamaged_copies().map(SnapshotCopy::place).filter(|place| *place != BUCKET_LABEL).collect();
    match places.first() {
        Some(node) if !places.contains(&status.node.as_str()) => dashboard.target_for_node(node).await,
        _ => Ok(dashboard.target.clone()),
    }
}

async fn call_server_with_copy<R: Serialize, T: DeserializeOwned + Send>(
    dashboard: &DashboardContext,
    status: &ServerStatus,
    row: &InventoryEntry,
    endpoint: Stream<R, T>,
    request: &R,
) -> Result<T, AppError> {
    let target = server_with_copy(dashboard, status, row).await?;
    Ok(target.stream(endpoint, request, REQUEST_TIMEOUT, |_, _, _| {}).await?)
}

/// Returns the CSS class and the heading, which states whether the snapshot can be restored.
fn heading(row: &InventoryEntry) -> (&'static str, &'static str) {
    match row.status.known() {
        Some(SnapshotStatus::Good) if row.lacks_key() => {
            ("", "This snapshot is intact, but the server has no key that opens it.")
        }
        Some(SnapshotStatus::Good) if row.protection.as_ref().is_some_and(|found| found.warning_label().is_some()) => {
            ("attention", "This snapshot is intact, but its origin cannot be confirmed.")
        }
        Some(SnapshotStatus::Good) if row.keys == Some(0) => {
            ("", "This snapshot is good, but has no keys. Restoring it needs --allow-empty.")
        }
        Some(SnapshotStatus::Good) => ("good", "This snapshot is good and can be restored."),
        Some(SnapshotStatus::Unverified) => {
            ("", "This snapshot has not been verified yet. It will be verified before a restore.")
        }
        Some(SnapshotStatus::Changed) => ("attention", "This snapshot has changed since it was verified."),
        Some(SnapshotStatus::Partial) => ("broken", "This snapshot is incomplete and cannot be restored."),
        Some(SnapshotStatus::Unreadable) => ("attention", "This snapshot's manifest cannot be read."),
        _ => ("broken", "This snapshot is corrupt and cannot be restored."),
    }
}

fn render_details(
    session: &BrowserSession,
    status: &ServerStatus,
    row: &InventoryEntry,
    others: &[InventoryEntry],
    now: u64,
    more: &PageExtras,
) -> Markup {
    let (class, title) = heading(row);
    let writes = catalog::revisions_since(row.comparable_revision(status), status);
    let act = |act: &str, words: &str, class: &str, is_disabled: bool| {
        html! { button name="act" value=(act) class=[(!class.is_empty()).then_some(class)] disabled[is_disabled || session.is_read_only()] { (words) } }
    };

    html! {
        section.answer.(class) id="answer" {
            (layout::page_heading(class, title))
            p {
                strong.mono { (row.name) } ", taken " (format_ago(row.at, now)) " (" (format_time(row.at, now)) ")."
                @match writes {
                    Some(0) => " Nothing has been written since then.",
                    Some(1) => " It is 1 revision behind the current data.",
                    Some(writes) => { " It is " (with_thousands_separators(writes)) " revisions behind the current data." }
                    None => "",
                }
            }
            @for copy in row.damaged_copies() { p { span.is.broken { "The copy on " (copy.place()) " is " (copy.status) " and cannot be restored." } } }
            @if let Some(why) = row.protection.as_ref().and_then(|found| found.ignored.as_ref()) {
                p { "It is only restored by its full name, because " (why) "." }
            }
            @if row.lacks_key() {
                p { "The dashboard never takes a private key. To restore the snapshot, run:" }
                (next_step::render_command(&with_given_flags(&restore_command(status, &row.name))))
            }
            @if let Some(notice) = session.take_notice() { p role="status" id="notice" { strong { (notice) } } }
            @if let Some(report) = &more.refused { div role="alert" { (layout::inline_error(report)) } }
            form.actions method="post" action="snapshot" {
                (layout::csrf_field(session))
                input type="hidden" name="name" value=(row.name);
                a.button.first href=(link("restore", "name", &row.name)) { "Restore" }
                @if !session.is_read_only() { a.button href=(link("keys", "source", &row.name)) { "Browse keys" } }
                a.button href=(link("download", "name", &row.name)) { "Download" }
                (act("verify", "Verify again", "", false))
                @if row.held { (act("release", "Release", "", false)) } @else { (act("hold", "Hold", "", false)) }
                @if row.damaged_copies().next().is_some() { (act("delete-damaged", "Delete the damaged copy…", "", false)) }
                (act("delete", "Delete…", "danger", row.held))
                @if row.held { span.note { "This snapshot is held. Release it before you delete it." } }
            }
        }
        div.cols id="details" {
            section.stack { h2 { "Verification" } (render_verification(row, now)) }
            section.stack { h2 { "Details" } (render_facts(row)) }
        }
        div.cols id="contents" {
            section.stack { (render_contents(session, row, others, now, more.contents.as_ref())) }
            @if let Some(contents) = &more.contents {
                section.stack { (space::render_prefix_table(&contents.prefixes, "Keys by prefix", "including history")) }
            }
        }
    }
}

/// Returns the command that restores the snapshot `name` with a private key.
fn restore_command(status: &ServerStatus, name: &str) -> String {
    let name = quote(name);
    match status.external {
        Some(_) => format!("quorate etcd-snapshot restore {name} --members-out DIR --identity FILE"),
        None => format!("quorate restore {name} --identity FILE"),
    }
}

/// Renders the snapshot's contents and its differences from another snapshot. They are only loaded on request, because
/// both files have to be read.
fn render_contents(
    session: &BrowserSession,
    row: &InventoryEntry,
    others: &[InventoryEntry],
    now: u64,
    contents: Option<&ContentsResponse>,
) -> Markup {
    let differences = contents.and_then(|contents| contents.differences.as_ref());
    let with = differences.map(|found| found.with.as_str());
    let keys = |number: u64| spell_count(usize::try_from(number).unwrap_or(usize::MAX), "key");

    html! {
        h2 { "Contents" }
        form.filter action="snapshot" {
            input type="hidden" name="name" value=(row.name);
            input type="hidden" name="look" value="yes";
            label { "Compare with "
                select name="with" {
                    option value="" { "(none)" }
                    @for other in others.iter().take(MAX_COMPARISON_CHOICES) {
                        option value=(other.name) selected[with == Some(&other.name)] { (format_time(other.at, now)) ": " (other.name) }
                    }
                }
            }
            button { "Show" }
        }
        @if let Some(contents) = contents {
            p { (layout::capitalize(&keys(contents.keys))) ", totalling " (format_bytes(contents.key_bytes)) ", at revision " (with_thousands_separators(contents.revision.unsigned_abs())) "." }
        }
        @if let Some(found) = differences {
            p {
                "In " strong.mono { (found.with) } ": " (with_thousands_separators(found.added)) " added, " (with_thousands_separators(found.removed)) " removed, "
                (with_thousands_separators(found.changed)) " changed."
            }
            @if !found.first.is_empty() {
                div.scroll role="region" aria-label="Changed keys" tabindex="0" { table {
                    thead { tr { th scope="col" { "Key" } th scope="col" { "Change" } } }
                    tbody { @for key in &found.first { tr {
                        th.name scope="row" {
                            @if session.is_read_only() || key.escaped_key.is_empty() { span.mono { (breakable(&key.key)) } }
                            @else { a.mono href=(link_with_all("key", &[("source", &row.name), ("with", &found.with), ("name", &key.escaped_key)])) { (breakable(&key.escaped_key)) } }
                        }
                        td { (key.how) }
                    } } }
                } }
                @if found.first.len() < usize::try_from(found.added + found.removed + found.changed).unwrap_or(usize::MAX) {
                    p { "Only the first keys are shown. To list all of them, run:" }
                    (next_step::render_command(&with_given_flags(&format!("quorate etcd-snapshot diff {} {}", quote(&row.name), quote(&found.with)))))
                }
            }
        }
    }
}

/// Sends the snapshot file exactly as it is stored.
pub async fn download(
    State(dashboard): State<Arc<DashboardContext>>,
    Extension(session): Extension<BrowserSession>,
    Extension(asked): Extension<RequestParams>,
) -> Response {
    let name = asked.get("name").unwrap_or_default();
    let found = async {
        let CatalogWithStatus { status, catalog: found } = catalog::collect_with_status(&dashboard).await?;
        let Some(row) = found.named(name) else { return Ok(None) };
        let server = server_with_copy(&dashboard, &status, row).await?;
        Ok::<_, AppError>(Some(
            server.file(endpoints::SNAPSHOT_FILE, &SnapshotFileRequest { name: name.into() }).await?,
        ))
    };

    let refused = match Box::pin(found).await {
        Ok(Some(file)) => {
            let attachment = format!("attachment; filename=\"{}\"", name.replace(['"', '\\'], ""));
            let kind = (CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
            let named = HeaderValue::from_bytes(attachment.as_bytes()).ok().map(|name| (CONTENT_DISPOSITION, name));
            return (AppendHeaders([Some(kind), named].into_iter().flatten()), Body::from_stream(file)).into_response();
        }
        Ok(None) => None,
        Err(error) => Some(error.to_report()),
    };

    render_page(&dashboard, &session, &asked, PageExtras { refused, contents: None }).await
}

fn render_verification(row: &InventoryEntry, now: u64) -> Markup {
    let manifest = row.manifest.as_ref();
    let found = manifest.and_then(|manifest| manifest.verification.as_ref());
    html! {
        dl.pairs {
            dt { "Status" }
            dd {
                (status_badge(&row.status))
                @if let Some(at) = found.and_then(|found| parse_time(&found.at)) { ", last verified " (format_time(at, now)) }
                @if let Some(why) = found.and_then(|found| found.finding.as_ref()) { br; (why) }
            }
            @if let Some(manifest) = manifest.filter(|manifest| !manifest.sha256.is_empty()) {
                dt { "SHA-256" } dd.mono { (manifest.sha256) }
                dt { "HashKV" } dd.mono { (manifest.hash_kv) }
            }
        }
    }
}

fn render_facts(row: &InventoryEntry) -> Markup {
    let manifest = row.manifest.clone().unwrap_or_default();
    let labels = manifest.labels.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(", ");
    let packed = if manifest.compression.is_empty() {
        "not compressed".into()
    } else {
        format!("compressed with {}", manifest.compression)
    };

    html! {
        dl.pairs {
            dt { "Location" }
            dd { @for copy in &row.copies { div { span.mono { (copy.location) } " on " (copy.place()) } } }
            dt { "Held" } dd { (if row.held { "yes" } else { "no" }) }
            @if !manifest.reason.is_empty() { dt { "Reason" } dd { (manifest.reason) } }
            @if !labels.is_empty() { dt { "Labels" } dd { (labels) } }
            @if let Some(revision) = row.revision { dt { "Revision" } dd { (with_thousands_separators(revision.unsigned_abs())) } }
            @if let Some(keys) = row.keys { dt { "Keys" } dd { (with_thousands_separators(keys)) } }
            dt { "Size" } dd { (format_bytes(row.size)) ", " (packed) }
            (encryption::render_facts(row))
            @if !manifest.etcd_version.is_empty() {
                dt { "etcd" } dd { (manifest.etcd_version) ", cluster " span.mono { (manifest.cluster_id) } }
            }
        }
    }
}

/// Verifies, holds, releases or deletes a snapshot. Only a name from the list is passed on to the server, never a path.
pub async fn submit(
    State(dashboard): State<Arc<DashboardContext>>,
    Extension(session): Extension<BrowserSession>,
    Extension(form): Extension<RequestParams>,
) -> Response {
    match Box::pin(apply_change(&dashboard, &session, &form)).await {
        Ok(next_page) => Redirect::to(&next_page).into_response(),
        Err(error) => {
            render_page(&dashboard, &session, &form, PageExtras { refused: Some(error.to_report()), contents: None })
                .await
        }
    }
}

/// Performs the requested change, and returns the URL of the page to show next.
async fn apply_change(
    dashboard: &DashboardContext,
    session: &BrowserSession,
    form: &RequestParams,
) -> Result<String, AppError> {
    let name = form.get("name").unwrap_or_default();
    let act = form.get("act").unwrap_or_default();
    let page = link("snapshot", "name", name);
    let CatalogWithStatus { status, catalog: found } = catalog::collect_with_status(dashboard).await?;
    let Some(row) = found.named(name) else { return Ok(page) };

    if let Some(scope) = DeletionScope::from_button_value(act) {
        if !scope.is_confirmed(row, form) {
            return Ok(format!("{page}&{CONFIRM_PARAMETER}={}", scope.button_value()));
        }
        session.leave_notice(scope.delete(dashboard, &status, row).await?);
        return Ok("snapshots".to_owned());
    }

    match act {
        "hold" | "release" => {
            let request = HoldSnapshotsRequest {
                names: vec![row.name.clone()],
                held: act == "hold",
                // The bucket may have another snapshot with this name.
                local: !row.copies.iter().any(SnapshotCopy::is_in_s3),
                ..HoldSnapshotsRequest::default()
            };
            if let Some(failure) =
                call_server_with_copy(dashboard, &status, row, endpoints::HOLD_SNAPSHOTS, &request).await?.failure
            {
                return Err(failure.into());
            }
        }
        "verify" => {
            let request = VerifyRequest { name: row.name.clone() };
            let verified: VerifyResponse =
                call_server_with_copy(dashboard, &status, row, endpoints::VERIFY_SNAPSHOT, &request).await?;
            if verified.is_unopened {
                session.leave_notice("Intact, not opened: the file matches the SHA-256 in its manifest.".to_owned());
            }
        }
        _ => {}
    }

    Ok(page)
}
