//! The overview page. It shows whether the cluster is healthy and, if it is not, what is wrong and how to fix it.

use std::sync::Arc;

use axum::Extension;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use maud::{Markup, html};
use quorate_api::health_summary::HealthSummary;
use quorate_api::members::MemberRole;
use quorate_api::status::{Reachability, ServerStatus, ServerView};
use quorate_base::clock;
use quorate_base::error::ErrorCode;
use quorate_base::text::{format_bytes, short_age};
use quorate_plan::at_risk::DataAtRisk;
use quorate_plan::check_row::EXPIRY_WARNING_DAYS;
use quorate_plan::condition::HealthCondition;

use super::context::DashboardContext;
use super::layout::{
    self, DisplayedProblem, HealthLabel, NavTab, PageLayout, condition_class, format_ago, format_time, health_label,
    parse_time, spell_count, spell_number, with_thousands_separators,
};
use super::sessions::BrowserSession;
use super::{charts, incidents, undo};

/// The refresh interval in seconds: first without issues, then with issues.
const REFRESH_SECONDS: [u32; 2] = [10, 5];

/// Renders the overview page.
pub async fn page(
    State(dashboard): State<Arc<DashboardContext>>,
    Extension(session): Extension<BrowserSession>,
) -> Response {
    let status = match dashboard.fresh_status().await {
        Ok(status) => status,
        Err(error) => return layout::unavailable_page(&session, NavTab::Overview, &error),
    };

    let now = clock::unix_seconds(clock::now());
    let answering = dashboard.answering_servers(&status).await;
    let (title, summary) = render_summary(&status, !session.is_read_only(), now);
    let has_issues = !(status.healthy && status.warnings.is_empty());

    let contents = html! {
        (summary)
        (undo::render_section(&answering, now).await)
        (render_server_table(&status))
        (incidents::render_section(&status, now))
        (charts::render(&dashboard, &status, &answering).await)
    };

    let frame = PageLayout {
        title: &title,
        tab: NavTab::Overview,
        session: &session,
        refresh: Some(REFRESH_SECONDS[usize::from(has_issues)]),
    };
    layout::page(&frame, Some(&status), &contents)
}

/// Renders the verdict, the problems and the key figures, and returns them with the page's title.
#[must_use]
pub fn render_summary(status: &ServerStatus, may_restore: bool, now: u64) -> (String, Markup) {
    let health = HealthSummary::of(status);
    let mut issues: Vec<DisplayedProblem> = health.causes.iter().map(DisplayedProblem::from).collect();
    let class = condition_class(health.condition);
    let title = heading(status);
    issues.extend(status.warnings.iter().map(DisplayedProblem::from));
    let summary = html! {
        section.answer.(class) id="answer" aria-live="polite" {
            (layout::page_heading(class, &title))
            p { (health.writes.map_or_else(|| "quorate does not run this etcd, and only reads from it".to_owned(), layout::capitalize)) "." }
            (super::space::render_outlook(status))
            @if status.problems.iter().any(|problem| problem.code == ErrorCode::NoQuorum) && may_restore && status.external.is_none() {
                p { "If the other servers are lost, run " code { "quorate restore" } " on this server, which keeps all of its writes. To go back to older data instead, " a href="snapshots#all" { "restore a snapshot without them" } "." }
            }
        }
        (layout::render_issues(&issues))
        (render_key_figures(status, &health, now))
    };
    (title, summary)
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

/// Returns the sentence for the page's heading, which names the most severe problem.
pub fn heading(status: &ServerStatus) -> String {
    let size = status.size;
    let worst = HealthSummary::of(status).causes.first().map(DisplayedProblem::from);

    match (status.condition(), worst) {
        (_, Some(worst)) => layout::headline(&worst.message),
        (HealthCondition::Healthy, None) if status.external.is_some() => {
            format!("Healthy: {} is backing up an external etcd.", status.node)
        }
        (HealthCondition::Healthy, None) if size.voters > 1 => {
            let tolerance = match status.failures_tolerated {
                0 => "cannot lose any".to_owned(),
                1 => "can lose one".to_owned(),
                more => format!("can lose {}", spell_number(more)),
            };
            let up = size.reachable;
            let all = size.voters;
            format!("Healthy: {up} of {all} servers are up. The cluster {tolerance}.")
        }
        (HealthCondition::Healthy, None) => format!("Healthy: {} is up.", status.node),
        (_, None) => layout::headline(status.reason.as_deref().unwrap_or("something is wrong")),
    }
}

fn render_key_figure(name: &str, value: &str, more: &str) -> Markup {
    html! { div { dt { (name) } dd { (value) } dd { (more) } } }
}

/// Renders the row of key figures.
fn render_key_figures(status: &ServerStatus, health: &HealthSummary, now: u64) -> Markup {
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
                (backups_key_figure(status, health, now))
                (database_key_figure(status, health))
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

fn backups_key_figure(status: &ServerStatus, health: &HealthSummary, now: u64) -> Markup {
    let taken = health.snapshot.iter().chain(&health.upload).filter_map(|last| parse_time(&last.created)).max();
    let taken = taken.map(|at| format_ago(at, now));
    let absence = if health.is_listing_snapshots { "not listed yet" } else { "none yet" };
    html! {
        div {
            dt { "Backups" }
            @if let Some(from_ms) = health.restorable_from_ms {
                dd { a href="timeline" { "since " (format_time(from_ms / 1000, now)) } }
                dd { @if let Some(taken) = taken { "last snapshot " (taken) } @else { "in the archive of changes" } }
            } @else {
                dd { a href="snapshots" { (taken.as_deref().unwrap_or(absence)) } }
            }
            @if status.snapshots.failures > 0 { dd { span.is.attention { "the last snapshot failed" } } }
        }
    }
}

fn database_key_figure(status: &ServerStatus, health: &HealthSummary) -> Markup {
    let Some(database) = health.database else {
        return render_key_figure("Database", "unknown", "the server is not serving");
    };
    let size = database.size;
    match database.percent_of_quota() {
        Some(share) => {
            let of = format!("{} of {}", format_bytes(size), format_bytes(database.quota));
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
                        th.n scope="col" { "Database" }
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
