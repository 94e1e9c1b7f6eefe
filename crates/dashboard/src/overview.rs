//! The overview page. It shows whether the cluster is healthy and, if it is not, what is wrong and how to fix it.

use std::sync::Arc;

use axum::Extension;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use maud::{Markup, html};
use quorate_api::members::MemberRole;
use quorate_api::status::{Reachability, ServerStatus, ServerView};
use quorate_base::clock;
use quorate_base::error::ErrorCode;
use quorate_base::text::{format_bytes, short_age};
use quorate_plan::at_risk::DataAtRisk;
use quorate_plan::check_row::EXPIRY_WARNING_DAYS;
use quorate_plan::condition::HealthCondition;

use super::backups::{self, UploadSummary};
use super::context::DashboardContext;
use super::layout::{
    self, DisplayedProblem, HealthLabel, NavTab, PageLayout, condition_class, format_ago, format_duration, format_time,
    health_label, parse_time, spell_count, spell_number, with_thousands_separators,
};
use super::sessions::BrowserSession;
use super::{charts, incidents, timeline, undo};

/// The refresh interval in seconds: first without issues, then with issues.
const REFRESH_SECONDS: [u32; 2] = [10, 5];

/// Renders the overview page.
pub async fn page(
    State(dashboard): State<Arc<DashboardContext>>,
    Extension(session): Extension<BrowserSession>,
) -> Response {
    let status = match dashboard.status().await {
        Ok(status) => status,
        Err(error) => return layout::unavailable_page(&session, NavTab::Overview, &error),
    };
    let now = clock::unix_seconds(clock::now());
    let answering = dashboard.answering_servers(&status).await;
    let mut issues: Vec<DisplayedProblem> = status.problems.iter().map(DisplayedProblem::from).collect();
    for issue in backups::issues(&answering) {
        if !issues.contains(&issue) {
            issues.push(issue);
        }
    }
    issues.extend(status.warnings.iter().map(DisplayedProblem::from));
    let uploads = UploadSummary::from_servers(&answering);
    let (class, title) = heading(&status, &issues, backups::has_snapshot(&answering));
    let contents = html! {
        section.answer.(class) id="answer" aria-live="polite" {
            (layout::page_heading(class, &title))
            p { (status_summary(&status, now)) }
            (super::space::render_outlook(&status))
            @if status.problems.iter().any(|problem| problem.code == ErrorCode::NoQuorum) && !session.is_read_only() && status.external.is_none() {
                p { "If the other servers are lost, run " code { "quorate restore" } " on this server, which keeps all of its writes. To go back to older data instead, " a href="snapshots#all" { "restore a snapshot without them" } "." }
            }
        }
        (layout::render_issues(&issues))
        (render_key_figures(&status, uploads, now))
        (undo::render_section(&answering, now).await)
        (render_server_table(&status))
        (incidents::render_section(&status.incidents, now))
        (charts::cached_charts(&dashboard, &status).await)
    };
    let frame = PageLayout {
        title: &title,
        tab: NavTab::Overview,
        session: &session,
        refresh: Some(REFRESH_SECONDS[usize::from(!issues.is_empty())]),
    };
    layout::page(&frame, Some(&status), &contents)
}

/// Renders the 404 page.
pub async fn not_found(
    State(dashboard): State<Arc<DashboardContext>>,
    Extension(session): Extension<BrowserSession>,
) -> Response {
    let contents =
        html! { section.answer id="answer" { h1 { "Page not found." } p { a href="./" { "Go to the overview" } } } };
    let frame = PageLayout { title: "Page not found", tab: NavTab::Nowhere, session: &session, refresh: None };
    (StatusCode::NOT_FOUND, layout::page(&frame, dashboard.status().await.ok().as_ref(), &contents)).into_response()
}

/// Returns the CSS class and the sentence for the page's heading.
fn heading(status: &ServerStatus, issues: &[DisplayedProblem], has_snapshot: bool) -> (&'static str, String) {
    let size = status.size;
    match (status.condition(), issues.first()) {
        (_, Some(worst)) => (worst.class, layout::headline(&worst.message)),
        (HealthCondition::Healthy, None) if !has_snapshot => {
            ("attention", "Clients are being served, but there is no backup yet.".to_owned())
        }
        (HealthCondition::Healthy, None) if status.external.is_some() => {
            ("good", format!("Healthy: {} is backing up an external etcd.", status.node))
        }
        (HealthCondition::Healthy, None) if size.voters > 1 => {
            let tolerance = match status.failures_tolerated {
                0 => "cannot lose any".to_owned(),
                1 => "can lose one".to_owned(),
                more => format!("can lose {}", spell_number(more)),
            };
            let (up, all) = (size.reachable, size.voters);
            ("good", format!("Healthy: {up} of {all} servers are up. The cluster {tolerance}."))
        }
        (HealthCondition::Healthy, None) => ("good", format!("Healthy: {} is up.", status.node)),
        (condition, None) => {
            (condition_class(condition), layout::headline(status.reason.as_deref().unwrap_or("something is wrong")))
        }
    }
}

/// Returns the text below the heading, about client service and the last snapshot.
fn status_summary(status: &ServerStatus, now: u64) -> String {
    let clients = match status.condition() {
        _ if status.external.is_some() => "quorate does not run this etcd, and only reads from it. ".to_owned(),
        HealthCondition::Healthy => String::new(),
        HealthCondition::Degraded => "Clients are being served. ".to_owned(),
        HealthCondition::Unhealthy if status.why_not_ready().is_none() => "Clients can only read. ".to_owned(),
        HealthCondition::Unhealthy => format!("{} is not serving clients. ", status.node),
    };
    let last = match (&status.snapshots.last_good, &status.snapshots.last_failure) {
        (_, Some(_)) if status.snapshots.failures > 0 => "The last snapshot failed.".to_owned(),
        (Some(last), _) => {
            let at = parse_time(&last.created).map_or_else(|| last.created.clone(), |at| format_time(at, now));
            format!("The last good snapshot on {} was taken at {at}.", status.node)
        }
        (None, _) => format!("There is no good snapshot on {}.", status.node),
    };
    clients + &last
}

fn render_key_figure(name: &str, value: &str, more: &str) -> Markup {
    html! { div { dt { (name) } dd { (value) } dd { (more) } } }
}

/// Renders the row of key figures.
fn render_key_figures(status: &ServerStatus, uploads: Option<UploadSummary>, now: u64) -> Markup {
    let snapshots = &status.snapshots;
    let ago = |at: Option<u64>| at.map_or_else(|| "never".to_owned(), |at| format_ago(at, now));
    let last = snapshots.last_good.as_ref();
    let last_at = last.and_then(|last| parse_time(&last.created));
    let verified_at = snapshots.last_verified.as_deref().and_then(parse_time);
    let drill = snapshots.drill.as_ref().and_then(|drill| drill.last.as_ref());
    let drill = drill.map_or_else(String::new, |drill| {
        let at = parse_time(&drill.at).map_or_else(String::new, |at| format_time(at, now));
        format!("drill {} at {at}", if drill.passed { "passed" } else { "FAILED" })
    });
    let next_at = snapshots.next.as_deref().and_then(parse_time);
    let next = match next_at {
        Some(at) => (format!("in {}", format_duration(at.saturating_sub(now))), format_time(at, now)),
        None if snapshots.is_scheduled == Some(true) => {
            ("scheduled".to_owned(), "once the server is serving".to_owned())
        }
        None => ("none".to_owned(), "no schedule".to_owned()),
    };
    let is_partly_seen = status.external.is_some() && status.size.reachable < status.size.voters;
    let days = status.certificates.iter().min_by_key(|certificate| certificate.days_left);
    html! {
        section id="facts" aria-label="Key figures" {
            dl.facts {
                div {
                    dt { "Failures tolerated" }
                    dd { @if status.failures_tolerated > 0 { (status.failures_tolerated) } @else if is_partly_seen { "unknown" } @else { "none" } }
                    dd { @if status.size.voters > 1 { "of " (spell_count(status.size.voters, "server")) } @else { "single server" } }
                }
                @if let Some(risk) = &status.at_risk { (risk_key_figure(risk)) }
                (render_key_figure("Last good snapshot", &ago(last_at), &last.map_or_else(String::new, |last| format_bytes(last.size))))
                @if let Some(uploads) = uploads {
                    div {
                        dt { "Last snapshot upload" }
                        dd { (ago(uploads.last)) }
                        @let pending = uploads.describe_pending();
                        dd { @if uploads.is_archive_failing { span.is.attention { (pending) } } @else { (pending) } }
                    }
                }
                (render_key_figure("Last verified", &ago(verified_at), &drill))
                (render_key_figure("Next snapshot", &next.0, &next.1))
                (timeline::render_key_figure(status, now))
                (database_key_figure(status))
                @if let Some(first) = days {
                    div {
                        dt { "Certificates" }
                        @let words = format!("{} days left", first.days_left);
                        dd { @if first.days_left < EXPIRY_WARNING_DAYS { span.is.attention { (words) } } @else { (words) } }
                        dd { (first.name) }
                    }
                }
            }
        }
    }
}

/// Renders what would be lost if all servers died now.
fn risk_key_figure(risk: &DataAtRisk) -> Markup {
    let checked = risk.checked_seconds_ago.map(|age| format!("bucket checked {} ago", short_age(age)));
    html! {
        div {
            dt { "At risk" }
            dd { @if risk.is_overdue { span.is.attention { (risk.loss()) } } @else { (risk.loss()) } }
            dd title=[risk.remedy()] { (risk.cause().or(checked.as_deref()).unwrap_or_default()) }
        }
    }
}

fn database_key_figure(status: &ServerStatus) -> Markup {
    let Some(member) = &status.member else {
        return render_key_figure("Database", "unknown", "the server is not serving");
    };
    let size = u64::try_from(member.db_size).unwrap_or(0);
    match (size * 100).checked_div(member.db_quota) {
        Some(share) => {
            let of = format!("{} of {}", format_bytes(size), format_bytes(member.db_quota));
            render_key_figure("Database", &format!("{share}% of the quota"), &of)
        }
        None => {
            render_key_figure("Database", &format_bytes(size), if status.external.is_some() { "" } else { "no quota" })
        }
    }
}

/// Builds a table row from the server's own status, because the list of servers is empty until the server has polled
/// its cluster.
fn own_server_view(status: &ServerStatus) -> ServerView {
    let member = status.member.as_ref();
    ServerView {
        node: status.node.clone(),
        role: if member.is_some_and(|member| member.is_leader) { MemberRole::Leader } else { MemberRole::Voter },
        is_self: true,
        reachable: Reachability::ControlApi,
        health: Some(status.condition()),
        client_urls: vec![status.client_url.clone()],
        version: Some(status.launcher.version.clone()),
        etcd_version: Some(status.etcd.version.clone()),
        revision: member.map(|member| member.revision),
        db_size: member.map(|member| member.db_size),
        ..ServerView::default()
    }
}

fn render_server_table(status: &ServerStatus) -> Markup {
    let all = if status.servers.is_empty() && status.external.is_none() {
        vec![own_server_view(status)]
    } else {
        status.servers.clone()
    };
    let dash = || "–".to_owned();
    // A SQL datastore has neither Raft roles nor its own etcd version.
    let is_etcd = status.datastore.is_etcd();
    html! {
        section id="servers" {
            div.head { h2 { "Servers" } }
            div.scroll role="region" aria-label="Servers" tabindex="0" {
                table {
                    thead { tr {
                        th scope="col" { "Server" } th scope="col" { "Health" }
                        @if is_etcd { th scope="col" { "Role" } th.n scope="col" { "Lag" } }
                        th.n scope="col" { "Revision" } th.n scope="col" { "Database" }
                        th.n scope="col" { "Clock offset" } th.n scope="col" { "Certificates" }
                        @if is_etcd { th scope="col" { "etcd" } }
                        th scope="col" { "quorate" }
                    } }
                    tbody { @for server in &all {
                        @let HealthLabel { class, words } = health_label(status, server);
                        tr {
                            th scope="row" {
                                strong { (server.node) } " "
                                span.note { (host_of_url(server.client_urls.first().or(server.peer_urls.first()))) }
                            }
                            td { span.is.(class) title=[&server.reason] { (words) } }
                            @if is_etcd { td { (role_label(server)) } td.n { (server.raft_lag.map_or_else(dash, with_thousands_separators)) } }
                            td.n { (server.revision.map_or_else(dash, |revision| with_thousands_separators(revision.unsigned_abs()))) }
                            td.n { (server.db_size.map_or_else(dash, |size| format_bytes(size.unsigned_abs()))) }
                            td.n { (server.clock_offset_ms.map_or_else(dash, |offset| format!("{offset:+} ms"))) }
                            td.n { (min_certificate_days_left(status, server).map_or_else(dash, |days| format!("{days} days"))) }
                            @if is_etcd { td { (server.etcd_version.clone().unwrap_or_else(dash)) } }
                            td { (server.version.clone().unwrap_or_else(dash)) }
                        }
                    } }
                }
            }
        }
    }
}

fn role_label(server: &ServerView) -> &'static str {
    match server.role {
        _ if server.is_learner => "learner",
        MemberRole::Unreachable => "voter",
        role => role.word(),
    }
}

fn min_certificate_days_left(status: &ServerStatus, server: &ServerView) -> Option<u64> {
    let certificates = if server.is_self { &status.certificates } else { &server.certificates };
    certificates.iter().map(|certificate| certificate.days_left).min()
}

/// Returns the host part of a URL.
fn host_of_url(url: Option<&String>) -> &str {
    let url = url.map_or("", |url| url.rsplit("//").next().unwrap_or_default());
    url.rsplit_once(':').map_or(url, |(host, _)| host)
}
