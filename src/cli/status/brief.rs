//! Renders the default text of `quorate status`: the verdict, then each problem with its next step, and then a few rows
//! about the servers and the backups. It leaves out IDs and revisions, but never a warning.

use quorate_api::health_summary::{HealthSummary, is_consequence};
use quorate_api::status::ServerStatus;
use quorate_base::clock;
use quorate_base::error::{ErrorCode, with_given_flags};
use quorate_base::text::{escape_control, format_ago};
use quorate_plan::at_risk::{DataAtRisk, RiskExtent};
use quorate_plan::incident::{Incident, IncidentCause};
use quorate_plan::restore::lacking;

use super::rows::{StatusRows, age};
use super::summary::{is_down, lacks_leader};
use super::{backups, findings, summary};

/// The offset of the table's second column, in characters.
const COLUMN: usize = 10;
/// Only the incidents of this many seconds are shown.
const RECENT_INCIDENT_SECONDS: u64 = 86_400;
/// The age of the bucket's last check is only shown if it exceeds this.
const FRESH_CHECK_SECONDS: u64 = 120;

pub(super) fn render(status: &ServerStatus) -> String {
    let health = HealthSummary::of(status);
    let mut rows = StatusRows::new(COLUMN);

    rows.row("health", summary::health(status, &health));
    let causes = status.problems.iter().filter(|problem| !is_consequence(problem, &status.problems));
    findings::add_problems(&mut rows, status, &causes.cloned().collect::<Vec<_>>());
    add_warnings(&mut rows, status);

    rows.rows("servers", summary::servers(status));
    if let Some(external) = &status.external {
        rows.unwrapped_row("endpoints", &external.endpoints.join(","));
    } else if !is_down(status) || !status.client_listeners.is_empty() {
        findings::add_clients(&mut rows, status);
    }
    rows.rows("database", health.database.map(|database| summary::database(status, database)));

    rows.rows("backups", backups::lines(status, &health));
    if let Some(risk) = &status.at_risk {
        add_risk(&mut rows, risk, is_down(status));
    }

    findings::add_pending_work(&mut rows, status);
    add_undone_writes(&mut rows, status);
    rows.rows("incident", last_incident(status, &health));

    // Without a quorum, etcd only logs the requests that have timed out.
    if !lacks_leader(status) {
        findings::add_log_lines(&mut rows, status);
    }

    rows.text
}

/// Adds the warnings, except for those that [`add_undone_writes`] covers.
fn add_warnings(rows: &mut StatusRows, status: &ServerStatus) {
    let has_undone = status.old_data.iter().any(|old| old.is_undone && old.missing.is_some());
    for warning in &status.warnings {
        if warning.code != ErrorCode::WritesNotInCluster || !has_undone {
            findings::add_warning(rows, warning);
        }
    }
}

/// Adds a note for the writes that an operator has discarded on purpose.
fn add_undone_writes(rows: &mut StatusRows, status: &ServerStatus) {
    let now = clock::unix_seconds(clock::now());
    for old in status.old_data.iter().filter(|old| old.is_undone) {
        let Some(missing) = old.missing else { continue };
        let writes = lacking(missing.writes);
        let details = with_given_flags("quorate status --verbose");
        rows.advice("note", &format!("An undo {} discarded {writes}. Details: {details}", format_ago(old.second, now)));
    }
}

fn add_risk(rows: &mut StatusRows, risk: &DataAtRisk, is_down: bool) {
    // The bucket has a backup, and only the comparison with a server that is down is missing.
    if is_down && risk.extent == RiskExtent::Unknown && risk.safe_point.is_some() {
        return;
    }

    let checked_seconds_ago = risk.checked_seconds_ago.filter(|seconds| *seconds > FRESH_CHECK_SECONDS);
    rows.row("at risk", escape_control(&DataAtRisk { checked_seconds_ago, ..risk.clone() }.to_string()));
    rows.rows("", risk.remedy().map(str::to_owned));
}

/// Describes the last unplanned incident of the day, and counts the earlier incidents.
fn last_incident(status: &ServerStatus, health: &HealthSummary) -> Option<String> {
    let oldest = clock::unix_seconds(clock::now()).saturating_sub(RECENT_INCIDENT_SECONDS);
    let is_recent = |one: &&Incident| clock::parse_rfc3339(&one.time).map(clock::unix_seconds) > Some(oldest);
    let unplanned = status.incidents.iter().filter(|one| one.cause != IncidentCause::Planned);
    let mut recent = unplanned.filter(is_recent).filter(|one| health.shows(one));

    let last = recent.next()?;
    let earlier = match recent.count() {
        0 => String::new(),
        count => format!(" Add --verbose to see {count} more from the last day."),
    };
    Some(format!("{}: {}{earlier}", age(&last.time), last.description()))
}
