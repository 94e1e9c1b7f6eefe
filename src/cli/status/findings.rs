//! The rows of `quorate status` that ask for attention: problems, warnings and unfinished work. They are the same with
//! and without `--verbose`.

use std::fmt::Write as _;

use console::Style;
use quorate_api::external::ExternalStatus;
use quorate_api::maintenance::MaintenanceMode;
use quorate_api::rolling::{LocalRollingStatus, RollingAction};
use quorate_api::status::{ClientListenerStatus, ServerStatus};
use quorate_base::error::with_given_flags;
use quorate_base::text::escape_control;
use quorate_etcd::log_line::{parse_line, short};
use quorate_plan::client_access::ClientAccess;
use quorate_plan::condition::HealthProblem;
use quorate_plan::etcd_advisories::SecurityWarning;
use quorate_plan::external::problems::is_fragmented;
use quorate_plan::rolling::StepState;
use tracing::Level;

use super::rows::{StatusRows, painted, past};
use crate::cli::output::{self, DEFAULT_WIDTH, wrap_text};

/// The maximum number of etcd's warnings and errors to show.
const MAX_ETCD_LINES: usize = 5;

/// Adds each of the `problems` with its code and its next step.
pub(super) fn add_problems(rows: &mut StatusRows, status: &ServerStatus, problems: &[HealthProblem]) {
    for (index, problem) in problems.iter().enumerate() {
        rows.row("problem", format!("{} (code: {})", escape_control(&problem.message), problem.code));

        // Print a next step only once, even if several problems share it.
        let is_new = problems[..index].iter().all(|before| before.next != problem.next);
        if is_new && let Some(next) = problem.next.as_deref() {
            rows.next_step(next);
        }
    }

    // Earlier versions only report a reason.
    if let Some(reason) = &status.reason
        && status.problems.is_empty()
    {
        rows.row("problem", escape_control(reason));
    }
}

fn warning_label() -> String {
    painted("WARNING", &Style::new().yellow().bold())
}

pub(super) fn add_warning(rows: &mut StatusRows, warning: &SecurityWarning) {
    rows.row("warning", format!("{} (code: {})", escape_control(&warning.message), warning.code));
    rows.next_step(&warning.next);
}

/// Adds the URLs for clients, including the URLs for clients without a certificate.
pub(super) fn add_clients(rows: &mut StatusRows, status: &ServerStatus) {
    // The first of `client_urls` only works on this host.
    let mut urls = [std::slice::from_ref(&status.client_url), status.client_urls.get(1..).unwrap_or_default()].concat();
    urls.sort();
    rows.unwrapped_row("clients", &urls.join(","));
    status.client_listeners.iter().for_each(|listener| add_client_listener(rows, listener));
}

fn add_client_listener(rows: &mut StatusRows, listener: &ClientListenerStatus) {
    let access = match listener.access {
        ClientAccess::Password => "password",
        ClientAccess::Open => "open",
    };
    let refusal = listener.reason.as_ref().map_or_default(|why| format!(", NOT SERVED: {why}"));
    rows.row("", escape_control(&format!("{} ({access}){refusal}", listener.url)));

    if let Some(warning) = &listener.warning {
        rows.row("", format!("{}: {}", warning_label(), escape_control(warning)));
    }
}

/// Adds what the operator has begun or could do next, although nothing is wrong.
pub(super) fn add_pending_work(rows: &mut StatusRows, status: &ServerStatus) {
    match &status.external {
        Some(external) => add_external_work(rows, status, external),
        None => add_settings_work(rows, status),
    }

    if let Some(MaintenanceMode { until, ordered_on, .. }) = &status.maintenance {
        let until = output::timestamp(until);
        let node = escape_control(ordered_on);
        let end = with_given_flags("quorate maintenance off");
        rows.advice(
            "note",
            &format!("Maintenance mode is on until {until}, turned on from {node}. To end it now: {end}"),
        );
    }
    status.rolling.iter().for_each(|part| add_rolling(rows, part));
}

fn add_settings_work(rows: &mut StatusRows, status: &ServerStatus) {
    let is_selected = status.pending_restart.iter().any(|option| option == "etcd-version");
    let is_mixed = status.servers.iter().any(|server| server.is_unmanaged);
    if !is_selected
        && !is_mixed
        && let Some(newer) = status.etcd.available_upgrade
    {
        let minor = newer.minor_text();
        rows.row(
            "upgrade",
            format!("etcd {newer} is available. To upgrade, set `etcd-version: {minor}` on every server, and run:"),
        );
        rows.command(&with_given_flags("quorate upgrade-check && quorate rolling-restart"));
    }

    let datastore = status.datastore;
    let configured = status.configured_datastore;
    if datastore != configured {
        rows.row(
            "datastore",
            format!(
                "{datastore}, but the configuration specifies {configured}. Either set datastore-endpoint to {}, or \
                 migrate the data:",
                datastore.endpoint()
            ),
        );
        rows.command(&with_given_flags(&format!("quorate datastore migrate --to={}", configured.word())));
    }

    if !status.pending_restart.is_empty() {
        let options = escape_control(&status.pending_restart.join(", "));
        rows.row("restart", format!("required, because the server is still using its old settings for {options}:"));
        rows.command(&with_given_flags("quorate rolling-restart"));
    }
}

fn add_external_work(rows: &mut StatusRows, status: &ServerStatus, external: &ExternalStatus) {
    if let Some((id, before)) = status.cluster_id.as_ref().zip(external.previous_cluster_id.as_ref()) {
        rows.row("note", format!("The cluster's ID has changed from {before} to {id} in the last day."));
    }
    if !status.pending_restart.is_empty() {
        rows.row("restart", format!("required to apply {}", escape_control(&status.pending_restart.join(", "))));
    }

    let bytes = |size: Option<i64>| size.map_or(0, i64::unsigned_abs);
    if status.servers.iter().any(|member| is_fragmented(bytes(member.db_size), bytes(member.db_in_use))) {
        rows.row("defrag", "the database is mostly free pages. To reclaim them, which pauses each member in turn:");
        rows.command(&with_given_flags("quorate etcdctl defrag --cluster"));
    }
}

/// Adds a row for a rolling operation that is unfinished or has failed on this server.
fn add_rolling(rows: &mut StatusRows, part: &LocalRollingStatus) {
    let LocalRollingStatus { operation, step } = part;
    let Some(state) = step.state else { return };
    if state == StepState::Done {
        return;
    }

    let why = step.failure.as_ref().map(|report| format!(": {}", escape_control(&report.message)));
    let what = match operation.act {
        RollingAction::Defrag => "defragmentation of all servers",
        RollingAction::Free => "compaction and defragmentation of all servers",
        RollingAction::RenewCertificates => "certificate rotation on all servers",
        RollingAction::TrustCa => "CA rotation (trusting the new CAs)",
        RollingAction::SignWithCa => "CA rotation (issuing certificates from the new CAs)",
        RollingAction::DropOldCa => "CA rotation (dropping the old CAs)",
        RollingAction::Restart => "restart of all servers",
    };

    let ordered_on = escape_control(&operation.ordered_on);
    let ordered = past(&operation.started);
    rows.row(
        "operation",
        format!(
            "{what}, started on {ordered_on} at {ordered}; on this server: {}{}",
            state.word(),
            why.unwrap_or_default()
        ),
    );
}

pub(super) fn add_log_lines(rows: &mut StatusRows, status: &ServerStatus) {
    let lines = important(&status.etcd.last_lines);
    if !lines.is_empty() {
        rows.text.push_str("recent etcd log lines:\n");
        for line in lines {
            let _ = writeln!(rows.text, "  {}", wrap_text(&short(line), 8, DEFAULT_WIDTH));
        }
    }
}

/// Returns the last warnings and errors in etcd's log, or only the last line if there are none.
fn important(lines: &[String]) -> Vec<&String> {
    let found: Vec<_> = lines.iter().filter(|line| parse_line(line).level <= Level::WARN).collect();
    match found.len() {
        0 => lines.last().into_iter().collect(),
        count => found[count.saturating_sub(MAX_ETCD_LINES)..].to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_the_last_lines_of_etcd_those_that_matter_are_shown() {
        let line = |level: &str, text: &str| format!(r#"{{"level":"{level}","msg":"{text}"}}"#);
        let lines = [line("info", "a"), line("warn", "b"), line("fatal", "c"), line("info", "d")];
        assert_eq!(important(&lines), [&lines[1], &lines[2]]);
        assert_eq!(important(&lines[..1]), [&lines[0]]);
        assert_eq!(important(&[]), Vec::<&String>::new());
    }
}
