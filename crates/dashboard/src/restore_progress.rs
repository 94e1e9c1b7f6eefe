//! The pages during and after a restore or an undo.

use maud::{Markup, html};
use quorate_api::restore_all::{RestoreOutcome, RestorePlan};
use quorate_api::status::{RecordUpload, ServerStatus};
use quorate_base::text::format_bytes;
use quorate_plan::command::listed;

use super::actions::{DashboardAction, RestoreSubject};
use super::document::link;
use super::layout::{self, HealthLabel, capitalize, health_label, with_thousands_separators};
use super::restore_plan::{describe_scope, left_out_servers, render_steps};
use super::sessions::BrowserSession;

/// Renders a restore that is not decided yet. It can be cancelled while `running` is still running.
pub fn render_running(session: &BrowserSession, running: &DashboardAction, outcome: &RestoreOutcome) -> Markup {
    let is_preparing = running.is_running();
    html! {
        section.answer id="answer" aria-live="polite" {
            (render_steps(2))
            @if is_preparing { h1 { "The new data is being prepared." } p { "Nothing has changed yet." } }
            @else {
                h1 { "The servers are starting with the new data." }
                p { "Clients have to wait during this step. If any server fails to start, all servers roll back to the previous data." }
            }
        }
        section id="progress" {
            @if is_preparing { (running.render_progress("Restore")) }
            @if !outcome.progress.is_empty() {
                div.scroll role="region" aria-label="Progress by server" tabindex="0" { table {
                    thead { tr { th scope="col" { "Server" } th scope="col" { "Step" } th scope="col" { "Progress" } th.n scope="col" { "Done" } } }
                    tbody { @for (node, step) in &outcome.progress { tr {
                        th scope="row" { (node) }
                        td { (step.step) }
                        td { @if step.total > 0 { progress value=(step.done) max=(step.total) aria-label=(node) {} } }
                        td.n { @if step.total > 0 { (format_bytes(step.done)) " of " (format_bytes(step.total)) } }
                    } } }
                } }
            }
            @if is_preparing {
                form.actions method="post" action="restore" data-restarts { (layout::csrf_field(session)) button name="act" value="cancel" { "Cancel the restore" } }
            }
        }
    }
}

/// Renders the result of a committed restore, with a link to undo it.
pub fn render_restored(status: &ServerStatus, subject: &RestoreSubject, plan: &RestorePlan) -> Markup {
    let left_out = left_out_servers(plan);
    html! {
        section.answer.good id="answer" {
            (render_steps(3))
            h1.marked.good { (capitalize(&subject.name())) " has been restored " (describe_scope(plan)) "." }
            p { "The data that it replaced has been kept." }
            @if let Some(warning) = status.snapshots.timeline_record.and_then(RecordUpload::warning) { p { (capitalize(warning)) "." } }
            @if !left_out.is_empty() { p { "Start " (listed(&left_out)) " when you can. Each server then copies the restored data automatically." } }
        }
        section id="outcome" {
            @if !status.servers.is_empty() {
                div.scroll role="region" aria-label="Result by server" tabindex="0" { table {
                    thead { tr { th scope="col" { "Server" } th scope="col" { "Health" } th.n scope="col" { "Revision" } } }
                    tbody { @for server in &status.servers {
                        @let HealthLabel { class, words } = health_label(status, server);
                        tr {
                            th scope="row" { (server.node) }
                            td { span.is.(class) { (if server.is_learner { "copying the data" } else { words }) } }
                            td.n { (server.revision.map_or_else(|| "–".into(), |revision| with_thousands_separators(revision.unsigned_abs()))) }
                        }
                    } }
                } }
                p.note { "If a server is not healthy, the " a href="./" { "Overview" } " page shows why." }
            }
        }
        @if let (RestoreSubject::Snapshot(_) | RestoreSubject::Moment { .. }, Some(operation)) = (subject, &plan.operation) {
            section.stack id="undo" {
                h2 { "Undo" }
                @if plan.ends_split {
                    p {
                        "The members differed in their data, so an undo would have to choose a side. To go back, run "
                        code.nowrap { "quorate status --verbose" } " on a server that had the correct data."
                    }
                } @else {
                    p { "You can return to the previous data now, or later from the Overview or Snapshots page." }
                    p { a.button href=(link("restore", "undo", operation)) { "Undo the restore…" } }
                }
            }
        }
    }
}
