//! The pages before a restore or an undo: the dry run, its failure, and the confirmation, which shows what will be lost
//! and which servers are left out.

use maud::{Markup, html};
use quorate_api::restore_all::{RestorePlan, RestoreRole};
use quorate_api::status::ServerStatus;
use quorate_base::clock;
use quorate_base::error::{ErrorReport, with_given_flags};
use quorate_base::shell::quote;
use quorate_base::text::format_bytes;
use quorate_plan::command::listed;
use quorate_plan::membership::quorum;
use quorate_plan::restore::hazards::STOP_CONTROLLERS;
use quorate_plan::restore::note::{NoteKind, PlanNote};
use quorate_snapshot::provenance::BackupOrigin;

use super::actions::{DashboardAction, PlanInputs, RestorePoint, RestoreSubject, SubjectParameter};
use super::catalog::revisions_since;
use super::document::link;
use super::layout::{self, capitalize, format_time, spell_count, with_thousands_separators};
use super::sessions::BrowserSession;
use super::{next_step, undo};

/// The parameter that names a server to leave out.
pub const EXCLUDE_PARAMETER: &str = "exclude";
/// The field that names a server which the operator has left out, as opposed to a server that does not respond.
pub const CHOSEN_FIELD: &str = "chosen";
/// The checkbox that confirms a restore by a minority of the servers.
pub const WITHOUT_QUORUM_FIELD: &str = "without-quorum";
const STEPS: [&str; 4] = ["Plan", "Confirmation", "Progress", "Result"];

/// Renders the four steps of a restore, and highlights the step with the index `current`.
pub fn render_steps(current: usize) -> Markup {
    html! { ol.steps { @for (step, name) in STEPS.iter().enumerate() { li aria-current=[(step == current).then_some("step")] { (name) } } } }
}

/// Returns the URL of the plan for `subject` without the servers in `exclude`.
pub fn plan_url(subject: &RestoreSubject, exclude: &[String]) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(subject.parameters().into_iter().map(|parameter| (parameter.name, parameter.value)));
    query.extend_pairs(exclude.iter().map(|node| (EXCLUDE_PARAMETER, node)));
    format!("restore?{}", query.finish())
}

fn render_subject_fields(subject: &RestoreSubject) -> Markup {
    html! { @for SubjectParameter { name, value } in subject.parameters() { input type="hidden" name=(name) value=(value); } }
}

/// Returns the sorted names of the servers that do not take part.
pub fn left_out_servers(plan: &RestorePlan) -> Vec<&str> {
    let excluded = plan.servers.iter().filter(|server| server.role == RestoreRole::Excluded);
    let stopped = plan.sharing.iter().flat_map(|sharing| &sharing.stopped);
    let mut nodes: Vec<&str> = excluded.map(|server| server.node.as_str()).chain(stopped.map(String::as_str)).collect();
    nodes.sort_unstable();
    nodes
}

/// Describes where the data is restored, as in "on all three servers" or "without node3".
pub fn describe_scope(plan: &RestorePlan) -> String {
    let sharing = plan.sharing.as_ref().map_or(0, |sharing| sharing.running.len());
    match (left_out_servers(plan).as_slice(), plan.servers.len() + sharing) {
        ([], 1) => "on this server".to_owned(),
        ([], 2) => "on both servers".to_owned(),
        ([], servers) => format!("on all {}", spell_count(servers, "server")),
        (nodes, _) => format!("without {}", listed(nodes)),
    }
}

fn is_without_quorum(plan: &RestorePlan) -> bool {
    plan.servers.iter().filter(|server| server.role == RestoreRole::Restores).count() < quorum(plan.servers.len())
}

/// Renders the progress of the dry run.
pub fn dry_run_progress(action: &DashboardAction, subject: &RestoreSubject) -> Markup {
    html! {
        section.answer id="answer" aria-live="polite" { (render_steps(0)) h1 { "Testing " @if let RestoreSubject::Snapshot(_) = subject { "snapshot " } (subject.name()) "…" } p { "Nothing has changed yet." } }
        section id="progress" { (action.render_progress("Restore")) }
    }
}

/// Renders a failed dry run or restore, with the ways to continue.
pub fn render_failure(status: &ServerStatus, inputs: &PlanInputs, report: &ErrorReport) -> Markup {
    let subject = &inputs.subject;
    let value = &inputs.subject.argument();
    let command = match inputs.subject {
        RestoreSubject::Undo(_) => format!("quorate etcd snapshot-restore --undo {}", quote(value)),
        _ => format!("quorate restore {}", quote(value)),
    };
    let others: Vec<&str> =
        status.servers.iter().filter(|server| !server.is_self).map(|server| server.node.as_str()).collect();

    html! {
        (layout::error_heading(report))
        section.stack id="retry" {
            p { a.button id="again" href=(plan_url(&inputs.subject, &inputs.exclude)) { "Try again" } }
            @if !others.is_empty() && !status.datastore.is_shared() {
                form.stack action="restore" {
                    (render_subject_fields(subject))
                    fieldset.options {
                        legend { "Exclude servers" }
                        @for node in others {
                            label { input type="checkbox" name=(EXCLUDE_PARAMETER) value=(node) checked[inputs.exclude.iter().any(|it| it == node)]; (node) }
                        }
                    }
                    div.actions { button { "Try without these servers" } }
                }
            }
            p { "To use other options, add them to this command:" }
            (next_step::render_command(&with_given_flags(&command)))
        }
    }
}

/// A plan that waits for the operator's confirmation.
pub struct RestoreConfirmation<'a> {
    pub inputs: &'a PlanInputs,
    pub plan: &'a RestorePlan,
    pub point: &'a RestorePoint,
    /// True if the operator's previous confirmation did not match.
    pub is_mistyped: bool,
}

impl RestoreConfirmation<'_> {
    /// Renders the plan and the confirmation form.
    pub fn render(&self, session: &BrowserSession, status: &ServerStatus, now: u64) -> Markup {
        let plan = self.plan;
        let loss = self.describe_lost_writes(status, now);
        let question = match &self.point.undone {
            Some(undone) => {
                format!("Undo the restore from {} {}?", undo::format_start_time(undone, now), describe_scope(plan))
            }
            None => format!("Restore {} {}?", self.inputs.subject.name(), describe_scope(plan)),
        };

        // The description of the backup and the confirmation have their own places for some notes.
        let mut notes = plan.notes_with_kinds();
        notes.retain(|note| !matches!(note.kind, NoteKind::Origin | NoteKind::Kubernetes));
        notes.sort_by_key(|note| note.kind);
        let (warnings, notes): (Vec<_>, Vec<_>) = notes.into_iter().partition(|note| note.kind.is_warning());

        html! {
            @if self.is_mistyped {
                section.answer.attention id="refused" role="alert" { h2.marked.attention { "The confirmation did not match, so nothing was changed." } }
            }
            section.answer id="answer" { (render_steps(1)) h1 { (question) } p { (loss) " Nothing has changed yet." } }
            @if !warnings.is_empty() {
                section.answer.attention id="warnings" role="alert" { @for note in &warnings { p { strong { (as_sentence(note)) } } } }
            }
            div.cols id="plan" {
                section.stack { h2 { "Plan for each server" } (render_server_table(plan)) }
                section.stack {
                    h2 { "What will happen" }
                    ul {
                        @if self.is_moment() { li { "The cluster returns to " (plan.snapshot) "." } }
                        @if let Some(taken) = self.snapshot_time() { li id="taken" { "The snapshot was taken at " (format_time(taken, now)) "." } }
                        @if let Some(origin) = plan.origin.as_ref().and_then(BackupOrigin::cluster_to_mention) { li id="origin" { "The data is from " (origin) "." } }
                        @if self.is_on_earlier_timeline(status) { li id="earlier" { "This moment is from before the last restore or reset." } }
                        li { "The data passed a test restore: " (spell_count(usize::try_from(plan.keys).unwrap_or(usize::MAX), "key")) " at revision " (with_thousands_separators(plan.revision.unsigned_abs())) "." }
                        @if let Some(discards) = &plan.discards { li id="discards" { "This discards " (discards) "." } }
                        @if plan.dropped.keys > 0 { li id="leases" { "All leases are deleted, together with their keys. To keep them, run " code { "quorate restore" } " with " code { "--keep-leases" } " instead." } }
                        li { "The servers prepare the new data in the background. Clients are then interrupted for a few seconds." }
                        li { "Watches end with the error " code { "compacted" } ", so clients list their keys again." }
                        @if !plan.ends_split { li { "The current data is kept, so you can undo this." } }
                        @if let RestoreSubject::Snapshot(name) | RestoreSubject::Moment { name, .. } = &self.inputs.subject {
                            li { "If only some keys were deleted or overwritten, " a id="instead" href=(link("keys", "source", name)) { "copy those keys back instead" } ". That keeps all other writes." }
                        }
                        @for note in &notes { li { (as_sentence(note)) } }
                    }
                }
            }
            section.answer.attention id="confirmation" {
                h2.marked.attention { (loss) }
                (warning_about_servers(plan))
                @if plan.kubernetes { p id="kubernetes" { strong { (capitalize(STOP_CONTROLLERS)) "." } } }
                p id="typed-note" { "To confirm, type " strong.mono { (self.inputs.subject.confirmation()) } }
            }
            (self.render_form(session))
        }
    }

    const fn is_moment(&self) -> bool {
        matches!(self.inputs.subject, RestoreSubject::Moment { .. })
    }

    /// Returns when the snapshot was taken, in Unix seconds. The name of a moment already has its time.
    fn snapshot_time(&self) -> Option<u64> {
        let origin = self.plan.origin.as_ref().filter(|origin| origin.moment.is_none())?;
        origin.time.as_deref().and_then(clock::parse_rfc3339).map(clock::unix_seconds)
    }

    fn is_on_earlier_timeline(&self, status: &ServerStatus) -> bool {
        let RestoreSubject::Moment { point, .. } = &self.inputs.subject else { return false };
        status.archive.iter().flat_map(|archive| &archive.timeline).any(|current| *current != point.timeline)
    }

    /// Describes the writes that will be lost.
    fn describe_lost_writes(&self, status: &ServerStatus, now: u64) -> String {
        let since = match &self.point.undone {
            Some(undone) => format!("the restore at {}", undo::format_start_time(undone, now)),
            None if self.is_moment() => "this moment".to_owned(),
            None => "this snapshot".to_owned(),
        };

        let is_minimum = self.plan.loss.is_some_and(|loss| loss.is_minimum);
        let start = self.plan.loss.map_or(self.point.revision, |loss| loss.after_revision);
        match if is_minimum { None } else { revisions_since(start, status) } {
            Some(0) => format!("Nothing has been written since {since}. Any new writes will be lost."),
            Some(1) => format!("All writes since {since} will be lost: 1 revision."),
            Some(lost) => {
                format!("All writes since {since} will be lost: {} revisions.", with_thousands_separators(lost))
            }
            None => format!("All writes since {since} will be lost."),
        }
    }

    fn render_form(&self, session: &BrowserSession) -> Markup {
        let plan = self.plan;
        let subject = &self.inputs.subject;
        let (act, verb, back) = match subject {
            RestoreSubject::Snapshot(name) => ("restore", "Restore", link("snapshot", "name", name)),
            RestoreSubject::Moment { name, .. } => ("restore", "Restore", link("timeline", "at", name)),
            RestoreSubject::Undo(_) => ("undo", "Undo the restore", "snapshots".to_owned()),
        };

        html! {
            form.stack id="confirm" method="post" action="restore" data-restarts {
                (layout::csrf_field(session))
                (render_subject_fields(subject))
                @for server in plan.servers.iter().filter(|server| server.role == RestoreRole::Excluded) {
                    input type="hidden" name=(EXCLUDE_PARAMETER) value=(server.node);
                }
                @for node in &self.inputs.exclude { input type="hidden" name=(CHOSEN_FIELD) value=(node); }
                @if is_without_quorum(plan) {
                    div.options { label {
                        input type="checkbox" name=(WITHOUT_QUORUM_FIELD) required;
                        "I have checked that no clients are being served by " (listed(&left_out_servers(plan))) "."
                    } }
                }
                div.typed {
                    label for="typed" { "Confirmation" }
                    input.mono id="typed" name="typed" required autocomplete="off" autocapitalize="none" spellcheck="false" aria-describedby="typed-note";
                }
                div.actions { button.danger.first name="act" value=(act) { (verb) " " (describe_scope(plan)) } " " a.button href=(back) { "Cancel" } }
            }
        }
    }
}

fn as_sentence(note: &PlanNote) -> String {
    format!("{}.", capitalize(note.message.trim_end_matches('.')))
}

fn warning_about_servers(plan: &RestorePlan) -> Markup {
    let nodes = left_out_servers(plan);
    html! {
        @if !nodes.is_empty() {
            p id="left-out" {
                strong { "Excluded: " (listed(&nodes)) ". " }
                "When an excluded server comes back, it replaces its data with the restored data."
            }
        }
        @if is_without_quorum(plan) {
            p id="no-quorum" {
                strong { "The cluster has no quorum. " }
                "The remaining servers will form a new cluster. If the excluded servers are still running behind a \
                 network partition, there will be two clusters with different data."
            }
        }
    }
}

fn render_server_table(plan: &RestorePlan) -> Markup {
    let size = |bytes: Option<u64>| bytes.map_or_else(|| "–".into(), format_bytes);
    let row = |node: &str, action: &str, needed: Option<u64>, free: Option<u64>| {
        html! { tr { th scope="row" { (node) } td { (action) } td.n { (size(needed)) } td.n { (size(free)) } } }
    };
    let mut servers: Vec<_> = plan.servers.iter().collect();
    servers.sort_by_key(|server| &server.node);

    html! {
        div.scroll role="region" aria-label="Plan by server" tabindex="0" { table {
            thead { tr { th scope="col" { "Server" } th scope="col" { "Action" } th.n scope="col" { "Space needed" } th.n scope="col" { "Space free" } } }
            tbody {
                @for server in servers {
                    @match server.role {
                        RestoreRole::Restores => (row(&server.node, "restores the data", Some(server.needed), server.free)),
                        RestoreRole::Excluded => (row(&server.node, "excluded; copies the data when it comes back", None, None)),
                    }
                }
                @if let Some(sharing) = &plan.sharing {
                    @for node in &sharing.running { (row(node, "loads the data from the shared database", None, None)) }
                    @for node in &sharing.stopped { (row(node, "stopped; loads the data when it starts", None, None)) }
                }
            }
        } }
    }
}
