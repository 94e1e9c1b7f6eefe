//! Renders the layout that surrounds each page, and the components that several pages share.

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use maud::{Markup, html};
use quorate_api::client::ControlError;
use quorate_api::members::MemberRole;
use quorate_api::status::{Reachability, ServerStatus, ServerView};
use quorate_base::clock;
use quorate_base::error::{ErrorCode, ErrorReport};
use quorate_plan::condition::{HealthCondition, HealthProblem};
use quorate_plan::etcd_advisories::SecurityWarning;

use super::document::document;
pub use super::formatting::{
    breakable, capitalize, format_ago, format_duration, format_time, format_time_of_day, parse_time, spell_count,
    spell_number, with_thousands_separators,
};
use super::next_step;
use super::sessions::{BrowserSession, CSRF_FIELD};

/// The navigation tab that is highlighted for a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NavTab {
    Overview,
    Snapshots,
    Timeline,
    Keys,
    Recurring,
    Space,
    /// No tab is highlighted.
    Nowhere,
}

/// The settings for the header, navigation and footer of a page.
#[derive(Debug)]
pub struct PageLayout<'a> {
    pub title: &'a str,
    pub tab: NavTab,
    pub session: &'a BrowserSession,
    /// The automatic refresh interval in seconds, or `None` if the page does not refresh.
    pub refresh: Option<u32>,
}

/// Returns the CSS class for a health condition.
pub const fn condition_class(condition: HealthCondition) -> &'static str {
    match condition {
        HealthCondition::Healthy => "good",
        HealthCondition::Degraded => "attention",
        HealthCondition::Unhealthy => "broken",
    }
}

/// How a server's health is displayed.
#[derive(Clone, Copy, Debug)]
pub struct HealthLabel {
    /// The CSS class of the health indicator.
    pub class: &'static str,
    /// The text next to the indicator.
    pub words: &'static str,
}

/// Returns the CSS class and the text that describe a server's health. A server whose launcher responds is never shown
/// as unreachable.
pub fn health_label(status: &ServerStatus, server: &ServerView) -> HealthLabel {
    let lacks_quorum = status.problems.iter().any(|problem| problem.code == ErrorCode::NoQuorum);
    let (class, words) = match (server.role, server.reachable, server.health) {
        (MemberRole::Unreachable, Reachability::No, _) if status.external.is_some() => {
            ("unknown", "not reachable from here")
        }
        (MemberRole::Unreachable, Reachability::No, _) => ("broken", "unreachable"),
        (MemberRole::Unreachable, ..) if lacks_quorum => ("attention", "running, no quorum"),
        (MemberRole::Unreachable, ..) => ("attention", "running, not serving"),
        (.., Some(condition)) => (condition_class(condition), condition.word()),
        (.., None) => ("attention", "only etcd is responding"),
    };
    HealthLabel { class, words }
}

/// Returns a label that identifies the cluster by its ID, its datastore and its servers.
fn cluster_label(status: &ServerStatus) -> String {
    let id = status.member.as_ref().map(|member| &member.cluster_id).or(status.cluster_id.as_ref());
    let datastore =
        if status.datastore.is_etcd() { format!("etcd {}", status.etcd.version) } else { status.datastore.to_string() };
    let nodes: Vec<&str> = status.servers.iter().map(|server| server.node.as_str()).collect();
    let nodes = if nodes.is_empty() { status.node.clone() } else { nodes.join(", ") };
    format!("Cluster {} · {datastore} · {nodes}", id.map_or("(no ID yet)", String::as_str))
}

/// Renders the health indicators in the page header, one for each server.
fn health_indicators(status: &ServerStatus) -> Markup {
    let mut all: Vec<(&str, String)> = Vec::new();
    for server in &status.servers {
        let HealthLabel { class, words } = health_label(status, server);
        all.push((class, format!("{} {words}", server.node)));
    }
    if all.is_empty() {
        let condition = status.condition();
        all.push((condition_class(condition), format!("{} {}", status.node, condition.word())));
    }
    let words = all.iter().map(|(_, words)| words.as_str()).collect::<Vec<_>>().join(", ");
    html! { span.servers role="img" aria-label=(words) title=(words) { @for (class, _) in &all { i class=(class) {} } } }
}

/// Renders a complete page around `contents`. `status` is `None` if the server did not respond.
pub fn page(frame: &PageLayout<'_>, status: Option<&ServerStatus>, contents: &Markup) -> Response {
    let PageLayout { title, tab: current_tab, session, refresh } = frame;
    let node = status.map_or("", |status| status.node.as_str());
    let is_external = status.is_some_and(|status| status.external.is_some());

    let links = [
        (NavTab::Overview, "./", "Overview"),
        (NavTab::Snapshots, "snapshots", "Snapshots"),
        (NavTab::Timeline, "timeline", "Timeline"),
        (NavTab::Keys, "keys", "Keys"),
        (NavTab::Recurring, "recurring", "Schedule"),
        (NavTab::Space, "space", "Space"),
    ];
    let is_offered = |tab| match tab {
        NavTab::Space => !is_external,
        NavTab::Keys => !session.is_read_only(),
        _ => true,
    };

    let now = clock::unix_seconds(clock::now());
    // Keep the last known label, so that the page still identifies the cluster while its server is down.
    let cluster = session.remember_cluster(status.map(cluster_label));

    let body = html! {
        body.reads[session.is_read_only()] data-refresh=[refresh] {
            a.skip href="#content" { "Skip to content" }
            header.top id="top" {
                a.brand href="./" { "quorate " @if let Some(status) = status { (health_indicators(status)) } }
                nav aria-label="Pages" { ul {
                    @for (to, page, name) in links.into_iter().filter(|(to, ..)| is_offered(*to)) {
                        li { a href=(page) aria-current=[(to == *current_tab).then_some("page")] { (name) } }
                    }
                } }
                form.session.note method="post" action="sign-out" {
                    (csrf_field(session))
                    @if session.is_read_only() { span.badge id="read-only" title="Sign in with the token to make changes." { "read-only" } " " }
                    (node) " "
                    button.plain { "Sign out" }
                }
                @if let Some(cluster) = cluster { p.note id="cluster" { (cluster) } }
            }
            main id="content" {
                p.lost role="alert" hidden { "No connection. This page may be out of date. Retrying…" }
                (contents)
            }
            footer.foot.note id="foot" {
                span {
                    "Updated at " span id="read-at" { (format_time_of_day(now)) }
                    @match refresh { Some(1) => ", refreshes every second", Some(refresh) => { ", refreshes every " (refresh) " seconds" }, None => "" }
                }
                span { "Times in UTC" }
                @if let Some(status) = status { span { "quorate " (status.launcher.version) " on " (node) } }
            }
        }
    };

    document(title, &body).into_response()
}

/// Renders the hidden CSRF token field that every POST form must contain.
pub fn csrf_field(session: &BrowserSession) -> Markup {
    html! { input type="hidden" name=(CSRF_FIELD) value=(session.csrf_token.reveal()); }
}

/// Renders the heading of a page, with a health indicator unless `class` is empty.
pub fn page_heading(class: &str, text: &str) -> Markup {
    html! { @if class.is_empty() { h1 { (text) } } @else { h1.marked.(class) { (text) } } }
}

/// Shortens a message to a sentence that fits in a heading. The caller must show the full message below it.
pub fn headline(message: &str) -> String {
    const MAX_BYTES: usize = 100;
    let is_long_enough = |(at, _): &(usize, &str)| *at > "on a-node-name".len();
    let end = if message.len() > MAX_BYTES { message.match_indices(": ").find(is_long_enough) } else { None };
    let short = end.and_then(|(at, _)| message.get(..at)).unwrap_or(message);
    format!("{}.", capitalize(short.trim_end_matches('.')))
}

/// Something that needs the operator's attention. It is either a problem from the status, or a failure that the status
/// does not report as a problem yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DisplayedProblem {
    /// The CSS class for the severity.
    pub class: &'static str,
    pub message: String,
    /// The suggested next step.
    pub next: Option<String>,
    pub code: Option<ErrorCode>,
}

/// Puts a word before `message` if it begins with the name `node`, and capitalizing it would change that name.
fn with_protected_name(message: String, node: Option<&str>) -> String {
    let is_changed = message.split(' ').next() == node && capitalize(&message) != message;
    if is_changed { format!("server {message}") } else { message }
}

impl From<&HealthProblem> for DisplayedProblem {
    fn from(problem: &HealthProblem) -> Self {
        let HealthProblem { code, condition, message, next, about, .. } = problem.clone();
        let message = with_protected_name(message, about.as_deref());
        Self { class: condition_class(condition), message, next, code: Some(code) }
    }
}

impl From<&SecurityWarning> for DisplayedProblem {
    fn from(warning: &SecurityWarning) -> Self {
        let SecurityWarning { code, message, next } = warning.clone();
        Self { class: condition_class(HealthCondition::Degraded), message, next: Some(next), code: Some(code) }
    }
}

/// Renders the issues with their next steps. Renders nothing if there are no issues.
pub fn render_issues(issues: &[DisplayedProblem]) -> Markup {
    html! {
        @if !issues.is_empty() {
            section id="problems" {
                div.head { h2 { "What to do" } }
                ol.problems {
                    @for issue in issues {
                        li {
                            div {
                                span.is.(issue.class) { (capitalize(&issue.message)) }
                                @if let Some(code) = issue.code { br; span.note { "Code: " (code.name()) } }
                            }
                            @if let Some(next) = &issue.next { (next_step::render(next)) }
                        }
                    }
                }
            }
        }
    }
}

/// Renders the causes, the next step and the code of an error, without its message.
pub fn error_details(report: &ErrorReport) -> Markup {
    html! {
        @for why in &report.because { p { "Cause: " (why) } }
        @if let Some(next) = &report.next { (next_step::render(next)) }
        p.note { "Code: " code { (report.code.name()) } }
    }
}

/// Renders an error with its message, for use within a page.
pub fn inline_error(report: &ErrorReport) -> Markup {
    html! { p { span.is.broken { (capitalize(&report.message)) } } (error_details(report)) }
}

/// Renders an error as the heading section of a page.
pub fn error_heading(report: &ErrorReport) -> Markup {
    html! { section.answer.broken id="answer" { (page_heading("broken", &(capitalize(&report.message) + "."))) (error_details(report)) } }
}

/// Renders the 503 page that is shown if the server does not respond.
pub fn unavailable_page(session: &BrowserSession, tab: NavTab, error: &ControlError) -> Response {
    let contents = error_heading(&ErrorReport::of(error));
    let frame = PageLayout { title: "No response", tab, session, refresh: Some(5) };
    (StatusCode::SERVICE_UNAVAILABLE, page(&frame, None, &contents)).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headline_keeps_the_case_of_a_server_name() {
        for (message, node, expected) in [
            ("b is unreachable", Some("b"), "Server b is unreachable."),
            ("node2 is unreachable", Some("node2"), "node2 is unreachable."),
            ("the clock on b is wrong", Some("b"), "The clock on b is wrong."),
            ("a snapshot has failed", None, "A snapshot has failed."),
        ] {
            assert_eq!(headline(&with_protected_name(message.to_owned(), node)), expected);
        }
    }
}
