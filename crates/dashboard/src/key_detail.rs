//! The page of one key. It shows the key's value beside its value in the live data or in another snapshot, and each
//! change in its history with the old and new values side by side.

use std::collections::HashSet;
use std::sync::Arc;

use axum::Extension;
use axum::extract::State;
use axum::response::Response;
use maud::{Markup, html};
use quorate_api::archive_search::ListedRevision;
use quorate_api::endpoints;
use quorate_api::keys::{KeyHistoryEntry, KeyHistoryRequest, KeyHistoryResponse, KeySource, KeyVersion};
use quorate_base::error::{AppError, with_given_flags};
use quorate_base::shell::quote;
use quorate_base::text::{escape_control, format_bytes};
use quorate_etcd::keys::QUORATE_KEY_PREFIX;
use quorate_snapshot::kubernetes::{self, fields};

use super::context::DashboardContext;
use super::document::RequestParams;
use super::key_archive;
use super::key_source::{self, format_revision, key_param, page_link};
use super::layout::{self, NavTab, PageLayout, breakable};
use super::next_step;
use super::sessions::BrowserSession;

const PAGE_CHANGES: usize = 10;

/// The key that the page shows.
struct ShownKey {
    /// The key, in its escaped form.
    key: String,
    from: KeySource,
    /// The source that the value is compared with.
    with: KeySource,
    /// The key's newest changes in the archive, which has their times.
    archived: Vec<ListedRevision>,
    /// True if the key is a Kubernetes Secret, and the operator has not asked for its contents.
    is_hidden: bool,
}

/// One of two values that are shown side by side.
struct ValuePane<'a> {
    title: String,
    /// The source in which the value was found.
    from: &'a KeySource,
    /// The revision at which the source has this value, or `None` for its newest revision.
    revision: Option<i64>,
    value: Option<&'a KeyVersion>,
    /// The text to show if there is no value.
    absence: &'static str,
}

/// Renders the page for the parameters `name`, `source`, `with`, `before` and `values`. The key is in `name`, because
/// `key` is reserved for the sign-in link.
pub async fn page(
    State(dashboard): State<Arc<DashboardContext>>,
    Extension(session): Extension<BrowserSession>,
    Extension(asked): Extension<RequestParams>,
) -> Response {
    let status = match dashboard.status().await {
        Ok(status) => status,
        Err(error) => return layout::unavailable_page(&session, NavTab::Keys, &error),
    };

    let with = KeySource { source: escape_control(asked.get("with").unwrap_or_default()), handle: String::new() };
    let key = key_param(&asked, "name");
    let is_hidden = kubernetes::is_secret(key.as_bytes()) && asked.get("values").is_none();
    let mut shown = ShownKey { key, from: key_source::from_params(&asked), with, archived: Vec::new(), is_hidden };
    let read = async |from: KeySource, before, limit| {
        let request = KeyHistoryRequest { from, key: key_param(&asked, "name"), before, limit };
        key_source::call(&dashboard, &status, &request.from, endpoints::KEY_HISTORY, &request).await
    };

    // Read the other source first, because the server keeps only the last snapshot open.
    let other =
        if shown.with.source == shown.from.source { None } else { Some(read(shown.with.clone(), None, 0).await) };

    // The extra change provides the old value for the last change on the page.
    let before: Option<i64> = asked.get("before").and_then(|text| text.parse().ok());
    let found = read(shown.from.clone(), before, PAGE_CHANGES + 1).await;
    if let Ok(found) = &found {
        shown.from.clone_from(&found.from);
    }
    if let Some(Ok(other)) = &other {
        shown.with.source.clone_from(&other.from.source);
    }

    let revisions = found.iter().flat_map(|found| &found.changes).map(|change| change.revision).collect();
    let (suggestions, archived) = tokio::join!(
        key_source::render_suggestions(&dashboard),
        key_archive::changes_of(&dashboard, &shown.key, revisions)
    );
    let last_revision = |found: &KeyHistoryResponse| found.revision.min(before.unwrap_or(i64::MAX).saturating_sub(1));
    shown.archived = archived;

    let contents = html! {
        (key_source::render_notice(&session))
        @match &found {
            Ok(found) => (shown.render_answer(found, other.as_ref().and_then(|other| other.as_ref().ok()))),
            Err(error) => (layout::error_heading(&error.to_report())),
        }
        section id="value" {
            form.filter action="key" {
                input type="hidden" name="name" value=(shown.key);
                (key_source::source_field("Snapshot or moment", "source", &shown.from.source))
                (key_source::source_field("Compare with", "with", &shown.with.source))
                button { "Show" }
                (suggestions)
            }
            @if let Ok(found) = &found { (shown.render_values(found, other.as_ref())) }
        }
        @if let Ok(found) = &found { section.stack id="history" { (shown.render_history(&found.changes, last_revision(found))) } }
    };

    let frame = PageLayout { title: &shown.key, tab: NavTab::Keys, session: &session, refresh: None };
    layout::page(&frame, Some(&status), &contents)
}

impl ShownKey {
    fn render_answer(&self, found: &KeyHistoryResponse, other: Option<&KeyHistoryResponse>) -> Markup {
        let here = key_source::label(&self.from);
        let there = key_source::label(&self.with);
        let sentence = match (&found.current, other.map(|other| &other.current)) {
            (None, None) => format!("This key does not exist in {here}."),
            (Some(_), None) => format!("This key exists in {here}."),
            (None, Some(None)) => format!("This key does not exist in {here} or in {there}."),
            (None, Some(Some(_))) => format!("This key exists in {there}, but not in {here}."),
            (Some(_), Some(None)) => format!("This key exists in {here}, but not in {there}."),
            (Some(value), Some(Some(other))) if value.sha256 == other.sha256 => {
                format!("This key has the same value in {here} and in {there}.")
            }
            (Some(_), Some(Some(_))) => format!("This key has different values in {here} and in {there}."),
        };
        let parent = self.key.trim_end_matches('/').rfind('/').map_or("", |slash| &self.key[..=slash]);
        html! {
            section.answer id="answer" {
                h1 { span.mono { (breakable(&self.key)) } }
                (key_source::render_warning(found.warning.as_deref()))
                (key_source::render_warning(other.and_then(|other| other.warning.as_deref())))
                p { (sentence) " " a href=(page_link("keys", &self.from, &[("prefix", parent)])) { "Show nearby keys" } }
            }
        }
    }

    fn render_values(
        &self,
        found: &KeyHistoryResponse,
        other: Option<&Result<KeyHistoryResponse, AppError>>,
    ) -> Markup {
        fn pane<'a>(from: &'a KeySource, found: &'a KeyHistoryResponse) -> ValuePane<'a> {
            let title = format!("In {}", key_source::label(from));
            let revision = (!from.is_live()).then_some(found.revision);
            ValuePane { title, from, revision, value: found.current.as_ref(), absence: "The key does not exist." }
        }
        let own = pane(&self.from, found);
        html! {
            h2 { "Value" }
            @if self.is_hidden {
                p { "The contents of a Secret are hidden. " a id="reveal" href=(page_link("key", &self.from, &[("name", &self.key), ("with", &self.with.source), ("values", "on")])) { "Show the contents" } }
            }
            @match other {
                Some(Ok(other)) => (self.render_pair(&own, &pane(&self.with, other))),
                Some(Err(error)) => div.cols.near { (self.render_pane(&own, None)) div { (layout::inline_error(&error.to_report())) } },
                None => (self.render_pane(&own, None)),
            }
        }
    }

    /// Renders the changes up to `last_revision`, which are ordered newest first.
    fn render_history(&self, changes: &[KeyHistoryEntry], last_revision: i64) -> Markup {
        let older = (changes.len() > PAGE_CHANGES).then(|| changes[PAGE_CHANGES - 1].revision.to_string());
        let values = if kubernetes::is_secret(self.key.as_bytes()) && !self.is_hidden { "on" } else { "" };
        let valid_until =
            |index: usize| index.checked_sub(1).map_or(last_revision, |newer| changes[newer].revision - 1);
        html! {
            h2 { "History" }
            p.note {
                @if self.from.is_live() { "The live history ends where the key was last created or compacted. To see a deletion, choose a snapshot or a moment." }
                @else if changes.is_empty() { "This source has no changes to the key." }
                @else { "The newest change is first. Changes that had been compacted are not shown." }
            }
            @for (index, change) in changes.iter().enumerate().take(PAGE_CHANGES) { (self.render_change(change, changes.get(index + 1), valid_until(index))) }
            @if let Some(before) = older {
                div.pages { a.button rel="next" href={ (page_link("key", &self.from, &[("name", &self.key), ("with", &self.with.source), ("before", &before), ("values", values)])) "#history" } { "Older changes" } }
            }
        }
    }

    /// Renders one change. `valid_until` is the last revision before the next change.
    fn render_change(&self, change: &KeyHistoryEntry, previous: Option<&KeyHistoryEntry>, valid_until: i64) -> Markup {
        let is_creation = change.put.as_ref().is_some_and(|put| put.version == 1);
        let (verb, absence) = match &change.put {
            _ if is_creation => ("Created", "The key did not exist."),
            Some(_) => ("Changed", "The old value has been compacted."),
            None => ("Deleted", "The old value has been compacted."),
        };

        let pane = |title: &str, revision, value, absence| ValuePane {
            title: title.to_owned(),
            from: &self.from,
            revision: Some(revision),
            value,
            absence,
        };
        // Each value is addressed by its last revision, because its first revision may have been compacted.
        let old = pane("Old value", change.revision - 1, previous.and_then(|previous| previous.put.as_ref()), absence);
        let new = pane("New value", valid_until, change.put.as_ref(), "The key was deleted.");

        // Without a revision bump, two timelines can have the same revision.
        let archived: Vec<_> = self.archived.iter().filter(|one| one.revision == change.revision).collect();

        html! {
            div.change {
                h3 {
                    (verb) " at revision " (format_revision(change.revision))
                    @if let [ListedRevision { time_ms, is_late: false, is_lost_in_reset: false, is_uncertain: false, .. }] = archived.as_slice() { " " span.note { (key_source::format_recorded(*time_ms)) } }
                }
                (self.render_pair(&old, &new))
            }
        }
    }

    fn render_pair(&self, left: &ValuePane<'_>, right: &ValuePane<'_>) -> Markup {
        let is_readable = |(old, new): &(&KeyVersion, &KeyVersion)| !old.fields.is_empty() && !new.fields.is_empty();
        let objects = left.value.zip(right.value).filter(is_readable).filter(|_| !self.is_hidden);
        let differences = objects.map_or_default(|(old, new)| fields::differences(&old.fields, &new.fields));
        html! {
            @if !differences.is_empty() {
                p.note { "Only the first value has the lines with -, and only the second has those with +." }
                pre.mono.differences tabindex="0" { span { (differences.join("\n")) } }
            }
            div.cols.near { (self.render_pane(left, right.value)) (self.render_pane(right, left.value)) }
        }
    }

    /// Renders a value with the ways to copy it. Lines that `other` does not have are highlighted.
    fn render_pane(&self, pane: &ValuePane<'_>, other: Option<&KeyVersion>) -> Markup {
        let revision = pane.revision.map_or_default(|revision| revision.to_string());
        let is_inexact =
            |shown: &KeyVersion| shown.value.binary.is_some() || shown.value.is_escaped || shown.value.is_truncated;
        html! {
            div.pane {
                (render_value(pane, other, self.is_hidden))
                @if pane.value.is_some_and(is_inexact) { (self.render_exact_bytes(pane)) }
                @if pane.value.is_some() && !pane.from.is_live() && !self.key.starts_with(QUORATE_KEY_PREFIX) {
                    p { a.copy-back href=(page_link("copy-back", pane.from, &[("name", &self.key), ("rev", &revision), ("overwrite", "on")])) { "Copy this value back…" } }
                }
            }
        }
    }

    fn render_exact_bytes(&self, pane: &ValuePane<'_>) -> Markup {
        let Some(key) = key_source::pasteable(&self.key) else {
            return html! { p.note { "This key cannot be typed in a shell, so use an etcd client library to read the exact bytes." } };
        };
        let command = if pane.from.is_live() {
            format!("{} get --print-value-only", with_given_flags("quorate etcdctl"))
        } else {
            format!("{} {}", with_given_flags("quorate etcd-snapshot get"), quote(&pane.from.source))
        };
        let revision = pane.revision.map_or_default(|revision| format!(" --rev={revision}"));
        let command = format!("{command}{revision} {} | head -c -1 > value.bin", key_source::positional(&key));
        html! { details { summary { "Save the exact bytes" } (next_step::render_command(&command)) } }
    }
}

fn render_value(pane: &ValuePane<'_>, other: Option<&KeyVersion>, is_hidden: bool) -> Markup {
    let Some(shown) = pane.value else { return html! { p { strong { (pane.title) } } p.note { (pane.absence) } } };
    let value = &shown.value;
    let other_lines: Option<HashSet<&str>> = other.map(|other| other.value.text.lines().collect());
    let differs = |line: &str| other_lines.as_ref().is_some_and(|lines| !lines.contains(line.trim_end_matches('\n')));
    let ends_with_newline = |shown: &KeyVersion| shown.value.binary.is_none() && shown.value.text.ends_with('\n');
    html! {
        p { strong { (pane.title) } }
        p.note {
            (format_bytes(shown.size)) ", version " (shown.version) ", written at revision " (format_revision(shown.mod_revision))
            @if shown.has_lease { ", with a lease" }
        }
        @if let Some(what) = &value.binary { p { (what) @if !value.text.is_empty() && !is_hidden { ". It contains these strings:" } } }
        @if !value.text.is_empty() && !is_hidden {
            pre.mono tabindex="0" { span { @for line in value.text.split_inclusive('\n') { @if differs(line) { mark { (line) } } @else { (line) } } } }
        }
        @if shown.size == 0 { p.note { "The value is empty." } }
        @if ends_with_newline(shown) && other.is_some_and(|other| !ends_with_newline(other)) { p.note { "Only this value ends with a newline." } }
        @if value.is_escaped { p.note { r"Control characters are shown as \xNN." } }
        @if value.is_truncated { p.note { "Only the start of the value is shown." } }
    }
}
