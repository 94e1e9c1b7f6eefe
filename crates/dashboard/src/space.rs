//! The Space page. It shows how full the database is, what uses the space, and how much can be reclaimed.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::response::{IntoResponse as _, Redirect, Response};
use maud::{Markup, html};
use quorate_api::endpoints;
use quorate_api::maintenance::{DefragRequest, DefragResult, ReclaimResult};
use quorate_api::rolling::{RollingAction, RollingRequest, RollingStatus};
use quorate_api::space::{PrefixSpace, SpaceReport, SpaceRequest};
use quorate_api::status::ServerStatus;
use quorate_base::error::ErrorCode;
use quorate_base::error::ErrorReport;
use quorate_base::text::format_bytes;
use quorate_plan::health::QUOTA_WARNING_PERCENT;
use quorate_plan::rolling::StepState;

use super::actions::{ActionKind, ActionOutcome, DashboardAction};
use super::context::DashboardContext;
use super::document::RequestParams;
use super::layout::{self, NavTab, PageLayout, breakable, spell_count, with_thousands_separators};
use super::sessions::BrowserSession;

/// How long the page waits for the measurement, which reads the whole database. For a large database, the page is shown
/// without it.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of prefixes in the table.
const MAX_PREFIXES: usize = 10;
/// The URL of the page that requires confirmation before the history is discarded.
const CONFIRMATION_URL: &str = "space?confirm=free";

/// Renders the Space page, or the confirmation for a compaction.
pub async fn page(
    State(dashboard): State<Arc<DashboardContext>>,
    Extension(session): Extension<BrowserSession>,
    Extension(asked): Extension<RequestParams>,
) -> Response {
    render_page(&dashboard, &session, asked.get("confirm") == Some("free"), None).await
}

async fn render_page(
    dashboard: &DashboardContext,
    session: &BrowserSession,
    is_confirming: bool,
    refused: Option<ErrorReport>,
) -> Response {
    let status = match dashboard.status().await {
        Ok(status) => status,
        Err(error) => return layout::unavailable_page(session, NavTab::Space, &error),
    };
    if status.external.is_some() {
        let frame = PageLayout { title: "Space", tab: NavTab::Nowhere, session, refresh: None };
        return layout::page(&frame, Some(&status), &super::external::space_help());
    }

    let action = dashboard.actions.last().filter(|action| action.what == ActionKind::Free);
    let rolling = match &action {
        Some(DashboardAction { end: Some(Ok(ActionOutcome::Rolling)), .. }) => {
            dashboard.target.get(endpoints::ROLLING_STATUS, REQUEST_TIMEOUT).await.ok()
        }
        _ => None,
    };
    let is_over = |status: &RollingStatus| status.steps.iter().all(|step| step.state.is_some_and(StepState::is_over));
    let is_running =
        action.as_ref().is_some_and(DashboardAction::is_running) || rolling.as_ref().is_some_and(|one| !is_over(one));

    let request = SpaceRequest { top: MAX_PREFIXES };
    // This is skipped while an action runs, because etcd does not respond during defragmentation.
    let measured = async {
        let asked = dashboard.target.stream(endpoints::SPACE, &request, MEASURE_TIMEOUT, |_, _, _| {});
        match tokio::time::timeout(MEASURE_TIMEOUT, asked).await {
            Ok(answer) => answer.map_err(|error| ErrorReport::of(&error.for_read_only_request()).to_string()),
            Err(_) => {
                Err("the database is too large to measure here. Run this command instead: quorate space".to_owned())
            }
        }
    };
    let (report, why) = match if is_running { Err(String::new()) } else { measured.await } {
        Ok(report) => (Some(report), String::new()),
        Err(why) => (None, why),
    };

    if is_confirming && !is_running {
        let frame = PageLayout { title: "Compact and defragment", tab: NavTab::Space, session, refresh: None };
        return layout::page(&frame, Some(&status), &render_confirmation(session, &status, report.as_ref()));
    }

    let contents = html! {
        (render_heading(&status, report.as_ref()))
        @if let Some(report) = &report { section.stack id="bar" { (render_usage_bar(report)) } }
        div.cols id="space" {
            section.stack {
                h2 { "Reclaim space" }
                @if let Some(report) = &refused { (layout::inline_error(report)) }
                @if let Some(action) = &action { (render_last_action(action, rolling.as_ref())) }
                @if !is_running { (render_reclaim_form(session, &status, report.as_ref())) }
            }
            @if let Some(report) = &report { section.stack { (render_prefix_table(&report.prefixes, "Usage by prefix", "keys and their history")) } }
            @if !why.is_empty() { section.stack { h2 { "Usage by prefix" } p { "Not measured: " (why) } } }
        }
    };

    let refresh = Some(if is_running { 1 } else { 60 });
    layout::page(&PageLayout { title: "Space", tab: NavTab::Space, session, refresh }, Some(&status), &contents)
}

/// Renders the confirmation form, which shows what a compaction will discard.
fn render_confirmation(session: &BrowserSession, status: &ServerStatus, report: Option<&SpaceReport>) -> Markup {
    let revision = report.map(|report| report.revision).or(status.member.as_ref().map(|member| member.revision));

    html! {
        section.answer.attention id="answer" {
            (layout::page_heading("attention", "Discard the history of all keys?"))
            p id="loss" {
                @match revision {
                    Some(revision) => { "All revisions before " (with_thousands_separators(revision.unsigned_abs())) " will be lost" }
                    None => "All revisions before the current one will be lost",
                }
                @if let Some(report) = report {
                    ": " (with_thousands_separators(report.records.saturating_sub(report.keys + report.own_keys))) " old versions of keys, or "
                    (format_bytes(report.history_bytes()))
                }
                ". This cannot be undone. Current values and snapshots are kept."
            }
            p { "Clients that read or watch from an older revision get the error " code { "compacted" } " and must list their keys again." }
        }
        form.actions id="confirm" method="post" action="space" {
            (layout::csrf_field(session))
            input type="hidden" name="confirmed" value="yes";
            button.danger.first name="act" value="free" disabled[session.is_read_only()] { "Discard the history" }
            a.button href="space" { "Cancel" }
        }
    }
}

fn render_heading(status: &ServerStatus, report: Option<&SpaceReport>) -> Markup {
    let Some(member) = &status.member else {
        return html! { section.answer.attention id="answer" { (layout::page_heading("attention", "The size is unknown, because this server is not serving.")) } };
    };

    let size = member.db_size.unsigned_abs();
    let in_use = member.db_in_use.unsigned_abs();
    let (size, in_use) = report.map_or((size, in_use), |report| (report.size, report.in_use));

    let share = (size * 100).checked_div(member.db_quota);
    let (class, title) = match share {
        Some(share)
            if status.problems.iter().any(|one| matches!(one.code, ErrorCode::QuotaNear | ErrorCode::AlarmNoSpace)) =>
        {
            ("attention", format!("Space is running low: the database uses {share}% of its quota."))
        }
        Some(share) if status.space.forecast.is_some() => {
            ("attention", format!("The database is growing, and uses {share}% of its quota."))
        }
        Some(QUOTA_WARNING_PERCENT..) => {
            ("good", "There is enough space, because etcd reuses the free pages.".to_owned())
        }
        Some(share) => ("good", format!("There is enough space: the database uses {share}% of its quota.")),
        None => ("good", "The database has no quota.".to_owned()),
    };

    let history = report.map_or(0, SpaceReport::history_bytes);
    let free = size.saturating_sub(in_use) + history;
    html! {
        section.answer.(class) id="answer" {
            (layout::page_heading(class, &title))
            p {
                "Its size is " (format_bytes(size))
                @if free > 0 { ", of which about " (format_bytes(free)) " can be reclaimed." } @else { ", and there is nothing to reclaim." }
            }
            (render_outlook(status))
        }
    }
}

/// Renders the forecast and its cause, if there is anything to say.
pub(super) fn render_outlook(status: &ServerStatus) -> Markup {
    let text = status.space.paragraph();
    html! { @if !text.is_empty() { p id="outlook" { (breakable(&text)) } } }
}

/// Renders a bar that shows keys, history and free pages as shares of the quota.
#[allow(clippy::cast_precision_loss, reason = "a picture")]
fn render_usage_bar(report: &SpaceReport) -> Markup {
    let keys = report.key_bytes + report.own_key_bytes;
    let history = report.bytes.saturating_sub(keys);
    let free = report.size.saturating_sub(report.in_use);

    // The parts add up to less than the file size, because pages have overhead beyond their records.
    let all = report.quota.max(report.size).max(1);
    let width = |bytes: u64| format!("{:.2}", bytes as f64 * 100.0 / all as f64);
    let said = format!(
        "Keys {}, history {}, free pages {}, of {}",
        format_bytes(keys),
        format_bytes(history),
        format_bytes(free),
        format_bytes(all)
    );
    let fact = |class: &str, name: &str, value: u64, more: &str| {
        html! { div { dt { i.key.(class) {} (name) } dd { (format_bytes(value)) } dd { (more) } } }
    };

    html! {
        svg.bar.tall viewBox="0 0 100 1" preserveAspectRatio="none" role="img" aria-label=(said) {
            rect x="0" width=(width(keys)) height="1" {}
            rect.second x=(width(keys)) width=(width(history)) height="1" {}
            rect.third x=(width(keys + history)) width=(width(free)) height="1" {}
            @if report.quota > 0 { path d={ "M" (QUOTA_WARNING_PERCENT) " 0V1" } {} }
        }
        @if report.quota > 0 { p.note { "The whole bar is the quota of " (format_bytes(report.quota)) ". The orange line marks " (QUOTA_WARNING_PERCENT) "%, the warning threshold." } }
        dl.facts.four {
            (fact("first-part", "Keys", keys, &format!("current values of {} keys", with_thousands_separators(report.keys))))
            (fact("second", "History", history, "older values; compaction removes them"))
            (fact("third", "Free pages", free, "unused; defragmentation reclaims them"))
            @if report.quota > 0 { (fact("rest", "Remaining", report.quota.saturating_sub(report.size), "writes are rejected when this reaches zero")) }
        }
    }
}

fn render_reclaim_form(session: &BrowserSession, status: &ServerStatus, report: Option<&SpaceReport>) -> Markup {
    let servers = status.servers.len().max(1);
    let of_status =
        status.member.as_ref().map_or(0, |member| (member.db_size - member.db_in_use).max(0).unsigned_abs());
    let unused = report.map_or(of_status, |report| report.size.saturating_sub(report.in_use));
    let each = if servers > 1 { " on each server" } else { "" };

    html! {
        form method="post" action="space" {
            (layout::csrf_field(session))
            dl.choices {
                div {
                    dt { "Compact and defragment" }
                    dd { "Discards all history, then removes the free pages. Clients that read older revisions get \
                         the error " code { "compacted" } "." }
                    dd { button.first name="act" value="free" disabled[session.is_read_only()] { "Compact and defragment…" } }
                }
                div {
                    dt { "Defragment" }
                    dd {
                        "Removes only the free pages, and keeps all keys and their history. "
                        @if unused > 0 { "This frees about " (format_bytes(unused)) (each) "." } @else if report.is_some() || status.member.is_some() { "There are no free pages at the moment." }
                    }
                    dd { button name="act" value="defrag" disabled[session.is_read_only()] { "Defragment" } }
                }
            }
        }
        p.note {
            @if servers > 1 { "Servers are defragmented one at a time. " }
            "A server pauses requests while it defragments, for a few seconds per GiB in use."
        }
    }
}

fn render_last_action(action: &DashboardAction, rolling: Option<&RollingStatus>) -> Markup {
    let took = |done: &DefragResult| {
        format!("{} before, {} now", format_bytes(done.before.file), format_bytes(done.after.file))
    };
    match (&action.end, rolling) {
        (None, _) => action.render_progress("Reclaim space"),
        (Some(Err(report)), _) => layout::inline_error(report),
        (Some(Ok(ActionOutcome::Reclaimed(done))), _) => html! { p { span.is.good { "Done" } ": " (took(done)) } },
        (Some(Ok(_)), Some(status)) => {
            let done = status.steps.iter().filter(|step| step.state == Some(StepState::Done)).count();
            html! {
                p { "Done on " (done) " of " (spell_count(status.steps.len(), "server")) "." }
                ul { @for step in &status.steps { li {
                    (step.node) ": " (step.state.map_or("no response", StepState::word))
                    @if let Some(done) = &step.defragmented { ", " (took(done)) }
                    @if let Some(report) = &step.failure { ", " (report.message) }
                } } }
            }
        }
        (Some(Ok(_)), None) => Markup::default(),
    }
}

/// Renders a table with a bar for the space that each key prefix uses.
pub fn render_prefix_table(all: &[PrefixSpace], title: &str, note: &str) -> Markup {
    let most = all.iter().map(|prefix| prefix.bytes).max().unwrap_or(0).max(1);
    #[allow(clippy::cast_precision_loss, reason = "a picture")]
    let width = |bytes: u64| format!("{:.2}", bytes as f64 * 100.0 / most as f64);
    let row = |prefix: &PrefixSpace| {
        let PrefixSpace { name, keys, key_bytes, bytes, .. } = prefix;
        html! { tr {
            th.name scope="row" { @if name.is_empty() { "other keys" } @else { span.mono { (breakable(name)) } } }
            td.n { (format_bytes(*bytes)) }
            td { svg.bar viewBox="0 0 100 1" preserveAspectRatio="none" aria-hidden="true" {
                rect x="0" width=(width(*key_bytes)) height="1" {}
                rect.second x=(width(*key_bytes)) width=(width(bytes.saturating_sub(*key_bytes))) height="1" {}
            } }
            td.n { (with_thousands_separators(*keys)) }
        } }
    };
    html! {
        div.head { h2 { (title) } span.note { (note) } }
        div.scroll role="region" aria-label="Space by prefix" tabindex="0" { table {
            thead { tr { th scope="col" { "Prefix" } th.n scope="col" { "Size" } th scope="col" { "Keys and history" } th.n scope="col" { "Keys" } } }
            tbody { @for prefix in all { (row(prefix)) } }
        } }
    }
}

/// Handles the *Compact and defragment* and *Defragment* buttons.
pub async fn submit(
    State(dashboard): State<Arc<DashboardContext>>,
    Extension(session): Extension<BrowserSession>,
    Extension(form): Extension<RequestParams>,
) -> Response {
    let is_free = match (form.get("act"), form.get("confirmed")) {
        (Some("free"), Some(_)) => true,
        (Some("free"), None) => return Redirect::to(CONFIRMATION_URL).into_response(),
        (Some("defrag"), _) => false,
        _ => return Redirect::to("space").into_response(),
    };

    let has_others = dashboard.status().await.is_ok_and(|status| status.servers.len() > 1);
    let actions = &dashboard.actions;
    let target = &dashboard.target;
    let alone = DefragRequest { wait: true };
    let ordered = if has_others {
        let act = if is_free { RollingAction::Free } else { RollingAction::Defrag };
        let request = RollingRequest { act, is_dry_run: false };
        actions.start(ActionKind::Free, target, endpoints::START_ROLLING, request, |_: RollingStatus| {
            ActionOutcome::Rolling
        })
    } else if is_free {
        actions.start(ActionKind::Free, target, endpoints::RECLAIM_SPACE, alone, |done: ReclaimResult| {
            ActionOutcome::Reclaimed(done.defragmented)
        })
    } else {
        actions.start(ActionKind::Free, target, endpoints::DEFRAGMENT, alone, |done: DefragResult| {
            ActionOutcome::Reclaimed(done)
        })
    };

    match ordered {
        Ok(()) => Redirect::to("space").into_response(),
        Err(refusal) => render_page(&dashboard, &session, false, Some(refusal.to_report())).await,
    }
}
