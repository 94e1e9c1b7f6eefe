//! The page that copies a key, or the keys with a prefix, back from a snapshot. Opening it only shows a preview.
//!
//! The confirmation carries the checksum of that preview, and the server writes nothing if the checksum is out of date.
//! For an external etcd, the page shows the command instead.

use std::sync::Arc;

use axum::Extension;
use axum::extract::State;
use axum::response::{IntoResponse as _, Redirect, Response};
use maud::{Markup, html};
use quorate_api::client::ControlError;
use quorate_api::endpoints;
use quorate_api::keys::{CopyKeysRequest, CopyKeysResponse, KeySource};
use quorate_base::error::ErrorReport;
use quorate_base::error::with_given_flags;
use quorate_base::shell::quote;
use quorate_base::text::{format_bytes, plural};
use quorate_plan::archive::moment::{Moment, is_moment};
use quorate_snapshot::kubernetes::REGISTRY_PREFIX;

use super::context::DashboardContext;
use super::document::RequestParams;
use super::key_source::{self, format_revision, key_param, page_link};
use super::layout::{self, NavTab, PageLayout, spell_count};
use super::next_step;
use super::sessions::BrowserSession;

/// The words for an action, which are the same as in `quorate revert`, `undelete` or `etcd-snapshot copy-back`.
struct ActionWords {
    imperative: &'static str,
    /// Follows the keys, as in "Copy two keys back".
    particle: &'static str,
    infinitive: &'static str,
}

impl ActionWords {
    const fn of(request: &CopyKeysRequest) -> Self {
        if request.revert {
            Self { imperative: "Revert", particle: "", infinitive: "revert" }
        } else if request.deleted {
            Self { imperative: "Bring", particle: " back", infinitive: "bring back" }
        } else {
            Self { imperative: "Copy", particle: " back", infinitive: "copy back" }
        }
    }
}

/// Renders the preview for the keys that the parameter `name` or `prefix` selects.
pub async fn page(
    State(dashboard): State<Arc<DashboardContext>>,
    Extension(session): Extension<BrowserSession>,
    Extension(asked): Extension<RequestParams>,
) -> Response {
    respond(&dashboard, &session, parse_request(&asked)).await
}

/// Copies the keys, if the form confirms the current preview.
pub async fn submit(
    State(dashboard): State<Arc<DashboardContext>>,
    Extension(session): Extension<BrowserSession>,
    Extension(form): Extension<RequestParams>,
) -> Response {
    let plan = form.get("plan").unwrap_or_default().to_owned();
    respond(&dashboard, &session, CopyKeysRequest { plan, ..parse_request(&form) }).await
}

fn parse_request(asked: &RequestParams) -> CopyKeysRequest {
    let exact = asked.get("name").is_some();
    CopyKeysRequest {
        from: key_source::from_params(asked),
        prefix: key_param(asked, selection_param(exact)),
        exact,
        deleted: asked.get("deleted").is_some(),
        revert: asked.get("revert").is_some(),
        // Skip leased keys for a moment, as `undelete` does, but copy them from a snapshot, as `copy-back` does.
        skip_leased: !exact && asked.get("source").is_some_and(is_moment),
        show_values: asked.get("values").is_some(),
        revision: asked.get("rev").and_then(|text| text.parse().ok()),
        overwrite: asked.get("overwrite").is_some(),
        ..CopyKeysRequest::default()
    }
}

const fn selection_param(is_exact: bool) -> &'static str {
    if is_exact { "name" } else { "prefix" }
}

/// Returns a link to the page that shows the selected key or keys.
fn back_link(request: &CopyKeysRequest) -> String {
    let page = if request.exact { "key" } else { "keys" };
    // A repair returns to the revision before the change.
    let before = match (key_source::pinned_point(&request.from.source), request.revision) {
        (Some(point), Some(revision)) if request.deleted || request.revert => {
            Some(KeySource { source: Moment::exact(point.timeline, revision).to_string(), handle: String::new() })
        }
        _ => None,
    };
    page_link(page, before.as_ref().unwrap_or(&request.from), &[(selection_param(request.exact), &request.prefix)])
}

async fn respond(dashboard: &DashboardContext, session: &BrowserSession, mut request: CopyKeysRequest) -> Response {
    let status = match dashboard.status().await {
        Ok(status) => status,
        Err(error) => return layout::unavailable_page(session, NavTab::Keys, &error),
    };

    request.requested_by.clone_from(&session.requester);
    let words = ActionWords::of(&request);
    let title = format!("{} keys{}", words.imperative, words.particle);
    let frame = PageLayout { title: &title, tab: NavTab::Keys, session, refresh: None };
    if status.external.is_some() {
        return layout::page(&frame, Some(&status), &render_external_help(&request));
    }

    let contents = match key_source::call(dashboard, &status, &request.from, endpoints::COPY_KEYS, &request).await {
        Ok(answer) if request.revert && !answer.revert => {
            layout::error_heading(&ErrorReport::of(&ControlError::Outdated))
        }
        Ok(answer) => {
            request.from.clone_from(&answer.from);
            if !answer.summary.dry_run {
                let written = plural(answer.summary.copied + answer.summary.overwritten, "key");
                let mut notice = if request.revert {
                    format!("Reverted {written}.")
                } else if request.deleted {
                    format!("Brought back {written}.")
                } else {
                    format!("{}.", layout::capitalize(&answer.summary.to_text()))
                };
                if !answer.summary.complete {
                    notice = format!(
                        "{notice} Not reverted, because they have changed again: {}",
                        answer.skipped_changed.join(", ")
                    );
                }
                session.leave_notice(notice);
                return Redirect::to(&back_link(&request)).into_response();
            }

            render_preview(session, &request, &answer)
        }
        Err(error) => html! {
            (layout::error_heading(&error.to_report()))
            section id="back" { a.button href=(back_link(&request)) { "Back to the keys" } }
        },
    };

    layout::page(&frame, Some(&status), &contents)
}

fn render_preview(session: &BrowserSession, request: &CopyKeysRequest, preview: &CopyKeysResponse) -> Markup {
    let summary = &preview.summary;
    let written = summary.copied + summary.overwritten;
    let keys = spell_count(written, "key");
    let words = ActionWords::of(request);

    let revision = request.revision.map_or_default(|revision| revision.to_string());
    let selection = [
        (selection_param(request.exact), &*request.prefix),
        ("rev", &revision),
        ("deleted", if request.deleted { "on" } else { "" }),
        ("revert", if request.revert { "on" } else { "" }),
    ];
    let values = [("overwrite", if request.overwrite { "on" } else { "" }), ("values", "on")];
    let with_overwrite =
        |value| page_link("copy-back", &request.from, &[&selection[..], &[("overwrite", value)]].concat());

    let (class, title) = match written {
        0 => ("", format!("There is nothing to {}.", words.infinitive)),
        _ => ("attention", format!("{} {keys}{}?", words.imperative, words.particle)),
    };

    html! {
        section.answer.(class) id="answer" {
            (layout::page_heading(class, &title))
            @if !request.plan.is_empty() { p id="outdated" role="alert" { strong { "Nothing was written, because the data has changed since the preview. This is a new preview." } } }
            @if request.deleted || request.revert { p { "You have selected exactly the keys that were " (if request.deleted { "deleted" } else { "changed" }) " in revision " (format_revision(preview.revision + 1)) "." } }
            @else { p {
                (if request.exact { "You have selected the key " } else { "You have selected the keys with the prefix " })
                strong.mono { (request.prefix) } " in " @if key_source::pinned_point(&request.from.source).is_some() { "the archive" } @else { strong.mono { (request.from.source) } } ", at revision " (format_revision(preview.revision)) "."
            } }
        }
        form.stack id="confirm" method="post" action="copy-back" {
            (layout::csrf_field(session))
            @for (name, value) in selection { input type="hidden" name=(name) value=(value); }
            input type="hidden" name="source" value=(request.from.source);
            input type="hidden" name="handle" value=(request.from.handle);
            input type="hidden" name="plan" value=(preview.plan);
            @if request.overwrite { input type="hidden" name="overwrite" value="on"; }
            ul {
                @if summary.copied > 0 { li { (layout::capitalize(&spell_count(summary.copied, "missing key"))) " will be created." } }
                @if summary.overwritten > 0 {
                    li {
                        strong { (layout::capitalize(&spell_count(summary.overwritten, "existing key"))) " will be overwritten." }
                        @if !request.revert { " To keep the current values, take a snapshot first, or " a id="keep" href=(with_overwrite("")) { "copy only missing keys" } "." }
                    }
                }
                @if summary.existing > 0 {
                    li {
                        (layout::capitalize(&spell_count(summary.existing, "existing key"))) " will be left unchanged"
                        @if request.overwrite || request.revert { ", because the values are the same." }
                        @else { ". " a id="overwrite" href=(with_overwrite("on")) { "Also overwrite keys that have a different value" } }
                    }
                }
                @if summary.without_lease > 0 { li { "Leases are not copied, so " (spell_count(summary.without_lease, "key")) " will no longer expire. Delete any key that was a lock." } }
                @if !preview.skipped_leased.is_empty() { li id="leased" { "Keys with a lease are skipped, because they would never expire: " span.mono { (preview.skipped_leased.join(", ")) } } }
                @if !preview.skipped_changed.is_empty() { li id="changed" {
                    "Keys that have changed again since are skipped: " span.mono { (preview.skipped_changed.join(", ")) }
                    ". To overwrite them too, " a href=(back_link(request)) { "choose their earlier values" } "."
                } }
                @for note in &preview.notes { li { strong { (layout::capitalize(note)) } } }
                @if preview.first.iter().any(|planned| planned.key.starts_with(REGISTRY_PREFIX)) {
                    li {
                        "This bypasses Kubernetes' admission control, and objects whose owner is gone will be garbage collected again. To bring back a whole namespace, use "
                        code { "quorate undelete --namespace" } "."
                    }
                }
            }
            div.actions {
                @if written > 0 { button.first.danger[summary.overwritten > 0] { (words.imperative) " " (keys) (words.particle) " (" (format_bytes(summary.bytes)) ")" } }
                a.button href=(back_link(request)) { (if written > 0 { "Cancel" } else { "Back to the keys" }) }
            }
        }
        @if written > 0 { section id="planned" {
            h2 { @if written > preview.first.len() { "The first " (preview.first.len()) " keys" } @else { "Keys" } " that will be written" }
            @if !request.show_values { p { a id="values" href=(page_link("copy-back", &request.from, &[&selection[..], &values].concat())) { "Show the values" } } }
            div.scroll role="region" aria-label="Keys that will be written" tabindex="0" { table.keys {
                thead { tr { th scope="col" { "Key" } th scope="col" { "Action" } @if request.show_values { th scope="col" { "Now" } th scope="col" { "Afterwards" } } } }
                tbody { @for planned in &preview.first { tr {
                    th scope="row" { a.mono href=(page_link("key", &request.from, &[("name", &planned.key)])) { (key_source::render_listed_key(&planned.key)) } }
                    td { (if planned.overwrites { "overwrite" } else { "create" }) @if planned.had_lease { ", without its lease" } }
                    @if !planned.differences.is_empty() { @for sign in ['-', '+'] { td.mono {
                        @for line in planned.differences.iter().filter_map(|line| line.strip_prefix(sign)) { div { (line.trim_start()) } }
                    } } }
                    @else if request.show_values { @for value in [&planned.current, &planned.restored] { td.mono { (value.as_deref().unwrap_or("–")) } } }
                } } }
            } }
        } }
    }
}

fn render_external_help(request: &CopyKeysRequest) -> Markup {
    let prefix = key_source::pasteable(&request.prefix).unwrap_or_else(|| "PREFIX".to_owned());
    let keys = quote(&format!("--prefix={prefix}"));
    let source = &request.from.source;
    let last = key_source::pinned_point(source).map(|point| point.revision);
    let command = request.command_line(&keys, source, last);
    // The flags of this server follow the command's name, because the keys can contain any text.
    let (name, arguments) = command.split_at(command.find(&format!(" {keys}")).unwrap_or(command.len()));
    let command = with_given_flags(name) + arguments;
    html! {
        section.answer id="answer" {
            (layout::page_heading("", "Copy these keys back from the command line."))
            p { "quorate does not run this etcd, so the dashboard never writes to it." }
        }
        section.stack id="commands" {
            @if request.exact { p { "The command selects keys by prefix, so it also copies any longer keys that start with this key." } }
            p { "To see how many keys would be written, run:" }
            (next_step::render_command(&format!("{command} --dry-run")))
            p { "To copy them, run:" }
            (next_step::render_command(&command))
        }
    }
}
