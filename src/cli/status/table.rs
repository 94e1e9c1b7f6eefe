//! Renders a server's status as text for an operator. It only formats the given status, and never contacts a server.

use std::fmt::Write as _;
use std::path::Path;

use console::Style;
use quorate_api::external::ExternalStatus;
use quorate_api::health_summary::HealthSummary;
use quorate_api::maintenance::MaintenanceMode;
use quorate_api::members::MemberRole;
use quorate_api::rolling::{LocalRollingStatus, RollingAction};
use quorate_api::status::{ClientListenerStatus, DrillsStatus, ServerStatus, ServerView, SnapshotsStatus};
use quorate_base::error::{ErrorCode, in_one_line, with_given_flags};
use quorate_base::text::{escape_control, format_ago, format_bytes, short_age};
use quorate_base::{clock, shell};
use quorate_config::Datastore;
use quorate_etcd::log_line::{parse_line, short};
use quorate_plan::check_row::EXPIRY_WARNING_DAYS;
use quorate_plan::client_access::ClientAccess;
use quorate_plan::command::CliInvocation;
use quorate_plan::condition::{HealthCondition, HealthProblem};
use quorate_plan::external::problems::is_fragmented;
use quorate_plan::incident::{Incident, IncidentCause};
use quorate_plan::restore::{RetiredReason, lacking};
use quorate_plan::rolling::StepState;
use quorate_recovery::retired::RetiredData;
use tracing::Level;

use crate::cli::output::{DEFAULT_WIDTH, plural, wrap_text};
use crate::cli::status::{archive, encryption, summary};
use crate::cli::{external_members, output, server_table};

/// The maximum number of etcd's warnings and errors to show.
const MAX_ETCD_LINES: usize = 5;
/// Incidents are only added to a short status as long as it keeps within this many lines.
const MAX_LINES: usize = 24;
/// A short status only shows the incidents of this many seconds.
const RECENT_INCIDENT_SECONDS: u64 = 86_400;
const MAX_RECENT_INCIDENTS: usize = 3;
/// The offset of the table's second column, in characters.
const COLUMN: usize = 13;

/// Applies `style` if standard output is a terminal and `NO_COLOR` is not set.
fn painted(text: &str, style: &Style) -> String {
    style.apply_to(text).to_string()
}

/// Formats a past timestamp, followed by its age.
fn past(rfc3339: &str) -> String {
    let now = clock::unix_seconds(clock::now());
    match clock::parse_rfc3339(rfc3339) {
        Some(at) => format!("{} ({})", output::timestamp(rfc3339), format_ago(clock::unix_seconds(at), now)),
        None => escape_control(rfc3339),
    }
}

/// Formats the age of a past timestamp.
fn age(rfc3339: &str) -> String {
    let at = clock::parse_rfc3339(rfc3339);
    let now = clock::unix_seconds(clock::now());
    at.map_or_else(|| escape_control(rfc3339), |at| format_ago(clock::unix_seconds(at), now))
}

/// Formats the time that remains until a timestamp. A verbose status has the timestamp too.
fn future(rfc3339: &str, is_verbose: bool) -> String {
    let Some(at) = clock::parse_rfc3339(rfc3339) else { return escape_control(rfc3339) };
    let left = short_age(clock::unix_seconds(at).saturating_sub(clock::unix_seconds(clock::now())));
    if is_verbose { format!("{} (in {left})", output::timestamp(rfc3339)) } else { format!("in {left}") }
}

/// Formats the result of the last restore drill, and the time of the next drill.
fn drilled(drill: &DrillsStatus, is_verbose: bool) -> String {
    let last = match &drill.last {
        None => "none yet".to_owned(),
        Some(last) if last.passed && !is_verbose => format!("passed {}", age(&last.at)),
        Some(last) if last.passed => format!("passed {}: {}", past(&last.at), escape_control(&last.snapshot)),
        Some(last) => {
            let failed = painted("FAILED", &Style::new().red().bold());
            let why = escape_control(last.failure.as_deref().unwrap_or("?"));
            let before = drill.last_success.as_deref().map_or_else(|| "never".into(), past);
            format!("{failed} {}: {}: {why}; last passed: {before}", past(&last.at), escape_control(&last.snapshot))
        }
    };
    match &drill.next {
        Some(at) => format!("{last}; next {}", future(at, is_verbose)),
        None => last,
    }
}

/// Returns the role of the local member.
///
/// `is_leader` comes from the last health check, which can be several seconds older than the problems and the server
/// table. It is only used if they provide no role, so that the status does not contradict itself.
fn role(is_leader: bool, datastore: Datastore, problems: &[HealthProblem], servers: &[ServerView]) -> &'static str {
    if problems.iter().any(|problem| matches!(problem.code, ErrorCode::NoQuorum | ErrorCode::EtcdNotServing)) {
        return "not serving";
    }
    match servers.iter().find(|server| server.is_self).map(|server| server.role) {
        Some(MemberRole::Unreachable) => "role unknown",
        Some(role) => server_table::role_word(role, datastore),
        None if is_leader => "leader",
        None => server_table::role_word(MemberRole::Voter, datastore),
    }
}

/// Returns the label of a health condition, in color on a terminal.
fn condition_label(condition: HealthCondition) -> String {
    match condition {
        HealthCondition::Healthy => painted("healthy", &Style::new().green()),
        HealthCondition::Degraded => painted("DEGRADED", &Style::new().yellow().bold()),
        HealthCondition::Unhealthy => painted("NOT HEALTHY", &Style::new().red().bold()),
    }
}

/// Returns the command that returns to an old data directory, if there is such a command.
fn return_command(old: &RetiredData, status: &ServerStatus) -> Option<String> {
    if status.problems.iter().any(|problem| problem.code == ErrorCode::OperationUndecided) {
        return None;
    }
    if let Some(operation) = &old.operation {
        return Some(format!("quorate etcd snapshot-restore --undo {operation}"));
    }
    // The old data of one server in a cluster has no quorum on its own, so a reset must follow.
    let needs_reset = is_etcd_cluster(status) && old.undo.starts_with("--undo");
    let then = if needs_reset { " && quorate server --cluster-reset" } else { "" };
    (!old.undo.is_empty()).then(|| format!("quorate server {}{then}", old.undo))
}

/// Checks whether etcd is running, but has no quorum.
fn lacks_leader(status: &ServerStatus) -> bool {
    status.etcd.pid.is_some() && status.problems.iter().any(|problem| problem.code == ErrorCode::NoQuorum)
}

/// Checks whether there are several servers that each have their own etcd.
fn is_etcd_cluster(status: &ServerStatus) -> bool {
    status.servers.len() > 1 && !status.datastore.is_shared()
}

/// Explains how to use the commands that return to old data. Returns an empty string if there are no such commands.
fn return_advice(status: &ServerStatus) -> String {
    let usable: Vec<_> = status.old_data.iter().filter(|old| return_command(old, status).is_some()).collect();
    if usable.is_empty() {
        return String::new();
    }
    let offline = usable.iter().filter(|old| old.operation.is_none()).count();
    let which = if offline == usable.len() { "Before you run it" } else { "Before a `quorate server` command" };
    let preparation = if offline == 0 {
        String::new()
    } else if is_etcd_cluster(status) {
        // The other servers block an offline undo while they have a quorum. They rejoin this server afterwards.
        format!(" {which}, stop quorate on all servers. Afterwards, start this server first.")
    } else if status.datastore.is_shared() {
        format!(" {which}, stop quorate here. If it would discard later writes, it also needs --force.")
    } else {
        format!(" {which}, stop quorate.")
    };
    format!("To return to a directory, run the command below its name.{preparation}")
}

/// The text of a two-column table in which the second column wraps.
#[derive(Default)]
struct StatusTable(String);

impl StatusTable {
    fn row(&mut self, name: &str, value: impl AsRef<str>) {
        let _ = writeln!(self.0, "{name:<COLUMN$}{}", wrap_text(value.as_ref(), COLUMN, DEFAULT_WIDTH));
    }

    /// Adds a command on its own indented line. It is never wrapped, so that it can be copied.
    fn command(&mut self, command: &str) {
        let _ = writeln!(self.0, "{:COLUMN$}  {command}", "");
    }

    /// Adds the problems with their codes and next steps, each after a blank line.
    fn problems(&mut self, problems: &[HealthProblem]) {
        for (index, problem) in problems.iter().enumerate() {
            self.0.push('\n');
            let text = format!("{}: {}", condition_label(problem.condition), escape_control(&problem.message));
            self.row(if index == 0 { "problems" } else { "" }, text);
            self.row("", format!("code: {}", problem.code));
            // Print a next step only once, even if several problems share it.
            let is_new = problems[..index].iter().all(|before| before.next != problem.next);
            if is_new && let Some(next) = problem.next.as_deref() {
                self.0 += &output::format_next_step(next, COLUMN);
            }
        }
        if !problems.is_empty() {
            self.0.push('\n');
            self.row("", "To learn more about a problem: quorate explain CODE");
        }
    }

    fn summary(&mut self, status: &ServerStatus, health: &HealthSummary) {
        let writes = health.writes.map(|clause| format!(", and {clause}")).unwrap_or_default();
        self.row("health", condition_label(health.condition) + &writes);
        if let Some(servers) = summary::servers(status) {
            self.row("servers", servers);
        }
        if let Some(risk) = &status.at_risk {
            self.row("at risk", escape_control(&risk.to_string()));
            risk.remedy().iter().for_each(|remedy| self.row("", remedy));
        }
        if let Some(database) = health.database {
            self.row("database", summary::database(status, database));
        }
    }

    fn findings(&mut self, status: &ServerStatus) {
        if let Some(reason) = &status.reason
            && status.problems.is_empty()
        {
            // Earlier versions only report a reason.
            self.row("problems", escape_control(reason));
        }
        for (index, warning) in status.warnings.iter().enumerate() {
            self.0.push('\n');
            let label = painted("WARNING", &Style::new().yellow().bold());
            let name = if index == 0 { "warnings" } else { "" };
            self.row(name, format!("{label}: {}", escape_control(&warning.message)));
            self.row("", format!("code: {}", warning.code));
            self.0 += &output::format_next_step(&warning.next, COLUMN);
        }
    }

    fn etcd(&mut self, status: &ServerStatus) {
        let etcd = &status.etcd;
        let is_selected = status.pending_restart.iter().any(|option| option == "etcd-version");
        let is_mixed = status.servers.iter().any(|server| server.is_unmanaged);
        if !is_selected
            && !is_mixed
            && let Some(newer) = etcd.available_upgrade
        {
            let minor = newer.minor_text();
            self.row(
                "upgrade",
                format!("etcd {newer} is available. To upgrade, set `etcd-version: {minor}` on every server, and run:"),
            );
            self.command(&with_given_flags("quorate upgrade-check && quorate rolling-restart"));
        }

        let datastore = status.datastore;
        let configured = status.configured_datastore;
        if datastore != configured {
            self.row(
                "datastore",
                format!(
                    "{datastore}, but the configuration specifies {configured}. Either set datastore-endpoint to {}, \
                     or migrate the data:",
                    datastore.endpoint()
                ),
            );
            self.command(&with_given_flags(&format!("quorate datastore migrate --to={}", configured.word())));
        } else if datastore.is_shared() {
            self.row("datastore", format!("{datastore} (shared database)"));
        } else if datastore == Datastore::Sqlite {
            self.row("datastore", datastore.to_string());
        }

        // The first of `client_urls` only works on this host. The line is never wrapped, so that it can be copied.
        let urls = [std::slice::from_ref(&status.client_url), status.client_urls.get(1..).unwrap_or_default()].concat();
        let _ = writeln!(self.0, "{:<COLUMN$}{}", "clients", urls.join(","));
        status.client_listeners.iter().for_each(|listener| self.client_listener(listener));

        if !status.pending_restart.is_empty() {
            let options = escape_control(&status.pending_restart.join(", "));
            self.row("restart", format!("required, because the server is still using its old settings for {options}:"));
            self.command(&with_given_flags("quorate rolling-restart"));
        }
    }

    /// Adds the local etcd's process, URLs and IDs.
    fn etcd_details(&mut self, status: &ServerStatus) {
        let etcd = &status.etcd;
        let pid = etcd.pid.map(|pid| format!(", pid {pid}")).unwrap_or_default();
        let started = if etcd.pid.is_some() { etcd.started.as_ref() } else { None };
        let since = started.map(|at| format!(", since {}", past(at))).unwrap_or_default();
        let state = if lacks_leader(status) { "running, without a leader".to_owned() } else { etcd.state.to_string() };
        self.row("etcd", format!("{} {state}{pid}{since}", etcd.version));
        self.row("peers", &status.peer_url);
        let Some(member) = &status.member else { return };
        let role = role(member.is_leader, status.datastore, &status.problems, &status.servers);
        self.row("member", format!("{} ({}), {role}", member.name, member.id));
        let members = plural(member.members, "member");
        self.row("cluster", format!("{}, {members}, epoch {}", member.cluster_id, member.epoch));
        // The server table comes from a different poll, so a second revision for this server could contradict it.
        let has_revision = |server: &ServerView| server.is_self && server.revision.is_some();
        if status.servers.len() <= 1 || !status.servers.iter().any(has_revision) {
            self.row("revision", member.revision.to_string());
        }
        if !member.alarms.is_empty() {
            self.row("alarms", member.alarms.join(", "));
        }
    }

    fn external_etcd(&mut self, status: &ServerStatus, external: &ExternalStatus) {
        self.row("etcd", format!("{}, external; quorate only reads from it", escape_control(&status.etcd.version)));
        self.row("endpoints", external.endpoints.join(", "));
        if let Some(id) = &status.cluster_id {
            let before =
                external.previous_cluster_id.as_ref().map(|id| format!(" (changed from {id} in the last day)"));
            self.row("cluster", format!("{id}{}", before.unwrap_or_default()));
        }
        if !status.pending_restart.is_empty() {
            self.row("restart", format!("required to apply {}", escape_control(&status.pending_restart.join(", "))));
        }
        let bytes = |size: Option<i64>| size.map_or(0, i64::unsigned_abs);
        if status.servers.iter().any(|member| is_fragmented(bytes(member.db_size), bytes(member.db_in_use))) {
            self.row("defrag", "the database is mostly free pages. To reclaim them, which pauses each member in turn:");
            self.command(&with_given_flags("quorate etcdctl defrag --cluster"));
        }
    }

    /// Adds a URL for clients without a certificate, below the row of the regular client URL.
    fn client_listener(&mut self, listener: &ClientListenerStatus) {
        let access = match listener.access {
            ClientAccess::Password => "password",
            ClientAccess::Open => "open",
        };
        let refusal = listener.reason.as_ref().map(|why| format!(", NOT SERVED: {why}")).unwrap_or_default();
        self.row("", escape_control(&format!("{} ({access}){refusal}", listener.url)));
        if let Some(warning) = &listener.warning {
            const INDENT: usize = COLUMN + 2;
            let text = format!("{}: {}", painted("WARNING", &Style::new().yellow().bold()), escape_control(warning));
            let _ = writeln!(self.0, "{:INDENT$}{}", "", wrap_text(&text, INDENT, DEFAULT_WIDTH));
        }
    }

    fn snapshots(&mut self, snapshots: &SnapshotsStatus, health: &HealthSummary, is_verbose: bool) {
        let when = |at: &str| if is_verbose { past(at) } else { age(at) };
        let last = health.snapshot.as_ref().map_or_else(
            || {
                if health.restorable_from_ms.is_some() {
                    "none on the running servers, except in the archive"
                } else {
                    "no running server has a good snapshot yet"
                }
                .into()
            },
            |last| {
                format!("last good {}, revision {}, {}", when(&last.created), last.revision, format_bytes(last.size))
            },
        );

        let next = match (&snapshots.next, snapshots.is_scheduled) {
            (Some(at), _) => format!("next {}", future(at, is_verbose)),
            (None, Some(true)) => "the next snapshot will be scheduled once etcd is serving".to_owned(),
            (None, _) => "no schedule".to_owned(),
        };
        self.row("snapshots", format!("{last}; {next}"));

        if let Some(failure) = &snapshots.last_failure
            && snapshots.failures > 0
        {
            let failed = plural(snapshots.failures, "snapshot");
            self.row("", format!("{failed} FAILED in a row; last error: {failure}"));
        }
        if !snapshots.other_timelines.is_empty() {
            let others = snapshots.other_timelines.join(", ");
            self.row(
                "",
                format!("also found backups that are not in this cluster's history ({others}); see quorate backups"),
            );
        }

        if let Some(drill) = &snapshots.drill {
            self.row("drill", drilled(drill, is_verbose));
        }

        let Some(s3) = &snapshots.s3 else { return };
        let last = health.upload.as_ref().map_or_else(
            || "for its snapshots, see quorate backups".to_owned(),
            |last| {
                format!("last upload {}, revision {}, {}", when(&last.created), last.revision, format_bytes(last.size))
            },
        );
        let place = if s3.place.is_empty() { "invalid settings" } else { &s3.place };
        self.row("s3", format!("{}: {last}", escape_control(place)));

        if let Some(first) = s3.pending.iter().max_by_key(|pending| pending.failures) {
            // Do not repeat an error that is already shown as a problem.
            let is_new = |why: &String| !health.causes.iter().any(|problem| problem.message.contains(why));
            let why = first.last_failure.as_deref().map(in_one_line).filter(is_new);
            let why = why.map_or_else(String::new, |why| format!("; last error: {}", escape_control(&why)));
            self.row("", format!("{} NOT YET UPLOADED{why}", plural(s3.pending.len(), "snapshot")));
        }
    }

    /// Adds a row for a rolling operation that is unfinished or has failed on this server.
    fn rolling(&mut self, part: &LocalRollingStatus) {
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
        self.row(
            "operation",
            format!(
                "{what}, started on {ordered_on} at {ordered}; on this server: {}{}",
                state.word(),
                why.unwrap_or_default()
            ),
        );
    }

    /// Adds the old data directories, each with the command that returns to it. The advice is printed only once.
    fn old_data(&mut self, status: &ServerStatus) {
        let Some(first) = status.old_data.first() else { return };
        let parent = first.path.parent().unwrap_or_else(|| Path::new("/"));
        let shown = |path: &Path| escape_control(&path.display().to_string());

        self.row("old data", format!("in {}", shown(parent)));
        let advice = return_advice(status);
        if !advice.is_empty() {
            self.row("", advice);
        }

        let now = clock::unix_seconds(clock::now());
        for old in &status.old_data {
            let name = shown(old.path.strip_prefix(parent).unwrap_or(&old.path));
            let revision = old.revision.map(|revision| format!(", revision {revision}")).unwrap_or_default();
            let size = format_bytes(old.bytes);
            let age = format_ago(old.second, now);
            let why = old.reason.map_or("replaced", RetiredReason::words);
            let missing = old.missing.map(|missing| {
                let writes = lacking(missing.writes);
                format!(". It has {writes} that its replacement did NOT have, so it is never deleted automatically.")
            });
            self.row("", format!("{name}: {size}{revision}, {why} ({age}){}", missing.unwrap_or_default()));
            if let Some(command) = return_command(old, status) {
                self.command(&escape_control(&with_given_flags(&command)));
            }
        }

        let deletable: Vec<_> = status.old_data.iter().filter(|old| old.missing.is_none()).collect();
        let (what, path) = match deletable[..] {
            [] => return,
            [only] => ("the old data", only.path.clone()),
            _ => ("the directories that you no longer need", parent.join("NAME")),
        };
        if status.member.is_some() {
            self.row("", format!("Once you have checked the current data, delete {what}:"));
            let command = CliInvocation::default().delete_old(&shell::quote_path(&path));
            self.command(&escape_control(&with_given_flags(&command)));
        } else {
            // Do not suggest deletion yet, because the current data may belong to a restore that is still in progress.
            self.row("", "Keep the old data until etcd is serving the current data.");
        }
    }

    /// Adds only the size of the old data, unless it has writes that the cluster lacks.
    fn old_data_summary(&mut self, status: &ServerStatus) {
        if status.old_data.iter().any(|old| old.missing.is_some() && !old.is_undone) {
            self.old_data(status);
        } else if !status.old_data.is_empty() && status.member.is_some() {
            let size = format_bytes(status.old_data.iter().map(|old| old.bytes).sum());
            self.row("old data", format!("{size} from before recoveries; see status --verbose"));
        }
    }

    /// Adds one row for each incident. `time` formats its RFC 3339 timestamp.
    fn incidents<'a>(&mut self, incidents: impl IntoIterator<Item = &'a Incident>, time: impl Fn(&str) -> String) {
        for (index, incident) in incidents.into_iter().enumerate() {
            let text = format!("{}  {}", time(&incident.time), incident.description());
            let name = if index == 0 { "incidents" } else { "" };
            let text = wrap_text(&text, COLUMN + 2, DEFAULT_WIDTH);
            let _ = writeln!(self.0, "{name:<COLUMN$}{text}");
        }
    }

    /// Adds as many recent unplanned incidents as fit, and at least the last.
    fn recent_incidents(&mut self, status: &ServerStatus) {
        let oldest = clock::unix_seconds(clock::now()).saturating_sub(RECENT_INCIDENT_SECONDS);
        let is_recent = |one: &&Incident| clock::parse_rfc3339(&one.time).map(clock::unix_seconds) > Some(oldest);
        let recent = status.incidents.iter().filter(is_recent).filter(|one| one.cause != IncidentCause::Planned);
        let time_of_day = |at: &str| output::timestamp(at).chars().skip("2026-01-01T".len()).take(5).collect();
        for count in (1..=MAX_RECENT_INCIDENTS).rev() {
            let mut rows = Self::default();
            rows.incidents(recent.clone().take(count), time_of_day);
            // One line is left for the advice about --verbose.
            if count == 1 || self.0.lines().count() + rows.0.lines().count() < MAX_LINES || !status.healthy {
                self.0 += &rows.0;
                return;
            }
        }
    }

    fn host(&mut self, status: &ServerStatus) {
        if let Some(free) = status.disk.free {
            let p99 = status.disk.fsync_p99_ms;
            let fsync = p99.map(|p99| format!(", fsync p99 {p99:.1} ms at startup")).unwrap_or_default();
            self.row("disk", format!("{} free{fsync}", format_bytes(free)));
        }
        self.old_data(status);
        let etcd = &status.etcd;
        if etcd.restarts > 0 || etcd.last_exit.is_some() {
            let last = etcd.last_exit.as_deref().map(|exit| format!("; last exit: {exit}")).unwrap_or_default();
            self.row("restarts", format!("{}{last}", etcd.restarts));
        }
        if let Some(first) = status.certificates.iter().min_by_key(|certificate| certificate.days_left) {
            let note = if first.days_left < EXPIRY_WARNING_DAYS { " - expires soon" } else { "" };
            self.row("certificates", format!("valid for {} more days ({}){note}", first.days_left, first.name));
        }
        self.row("data", &status.data_dir);
        let launcher = &status.launcher;
        self.row("quorate", format!("{}, pid {}, since {}", launcher.version, launcher.pid, past(&launcher.started)));
    }

    fn log_lines(&mut self, status: &ServerStatus) {
        let lines = important(&status.etcd.last_lines);
        if !lines.is_empty() {
            self.0.push_str("recent etcd log lines:\n");
            for line in lines {
                let _ = writeln!(self.0, "  {}", wrap_text(&short(line), 8, DEFAULT_WIDTH));
            }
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

pub(super) fn render(status: &ServerStatus, columns: usize, is_verbose: bool) -> String {
    let mut rows = StatusTable::default();
    let health = HealthSummary::of(status);
    rows.summary(status, &health);
    rows.problems(&health.causes);
    rows.findings(status);

    if status.external.is_some() && !status.servers.is_empty() {
        rows.0 += &external_members::render(&status.servers, columns);
    } else if status.servers.len() > 1 {
        rows.0 += &server_table::render_status(status, columns);
    } else {
        rows.0.push('\n');
    }

    match &status.external {
        Some(external) => rows.external_etcd(status, external),
        None => rows.etcd(status),
    }

    rows.snapshots(&status.snapshots, &health, is_verbose);
    for (index, line) in status.archive.iter().flat_map(archive::lines).enumerate() {
        rows.row(if index == 0 { "changes" } else { "" }, line);
    }
    for (index, line) in status.encryption.iter().flat_map(|one| encryption::lines(one, is_verbose)).enumerate() {
        rows.row(if index == 0 { "encryption" } else { "" }, line);
    }

    if let Some(MaintenanceMode { until, ordered_on, .. }) = &status.maintenance {
        let until = output::timestamp(until);
        let node = escape_control(ordered_on);
        rows.row("maintenance", format!("on until {until}, turned on from {node}. To end it now:"));
        rows.command(&with_given_flags("quorate maintenance off"));
    }
    status.rolling.iter().for_each(|part| rows.rolling(part));

    if is_verbose {
        if status.external.is_none() {
            rows.etcd_details(status);
        }
        rows.host(status);
        rows.incidents(&status.incidents, output::timestamp);
    } else {
        rows.old_data_summary(status);
        rows.recent_incidents(status);
        rows.row("more", "To see all details, add --verbose.");
    }

    // Without a quorum, etcd only logs the requests that have timed out.
    if is_verbose || !lacks_leader(status) {
        rows.log_lines(status);
    }

    rows.0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(code: ErrorCode, message: &str, next: &str) -> HealthProblem {
        let (message, next) = (message.to_owned(), Some(next.to_owned()));
        HealthProblem { code, condition: HealthCondition::Degraded, message, next, actions: Vec::new(), about: None }
    }

    #[test]
    fn problems_advice_and_commands_are_set_apart() {
        let reset = "systemctl stop quorate-server && quorate server --cluster-reset && systemctl start quorate-server";
        let next = format!("check n2 (on n2: systemctl status quorate-server). If it is lost, reset: {reset}");
        let mut rows = StatusTable::default();
        rows.problems(&[
            problem(ErrorCode::NoQuorum, "no quorum", &next),
            problem(ErrorCode::MemberUnreachable, "n2 is unreachable", "quorate doctor"),
            problem(ErrorCode::MemberUnreachable, "n3 is unreachable", "quorate doctor"),
        ]);
        let text = console::strip_ansi_codes(&rows.0);
        let lines: Vec<&str> = text.lines().map(|line| line.get(COLUMN..).unwrap_or_default()).collect();
        let expected = [
            "",
            "DEGRADED: no quorum",
            "code: no-quorum",
            "next: check n2. On n2:",
            "  systemctl status quorate-server",
            "If it is lost, reset:",
            &format!("  {reset}"),
            "",
            "DEGRADED: n2 is unreachable",
            "code: member-unreachable",
            "next:",
            "  quorate doctor",
            "",
            "DEGRADED: n3 is unreachable",
            "code: member-unreachable",
            "",
            "To learn more about a problem: quorate explain CODE",
        ];
        assert_eq!(lines, expected);
    }

    /// Regression test: "etcd has no leader" was followed by "leader of 3 members".
    #[test]
    fn stale_leadership_is_not_shown() {
        let own = |role| [ServerView { is_self: true, role, ..ServerView::default() }];
        let lost = [problem(ErrorCode::NoQuorum, "etcd has no leader", "wait")];
        let etcd = Datastore::Etcd;
        assert_eq!(role(true, etcd, &lost, &own(MemberRole::Leader)), "not serving");
        assert_eq!(role(true, etcd, &[], &own(MemberRole::Unreachable)), "role unknown");
        assert_eq!(role(true, etcd, &[], &own(MemberRole::Voter)), "voter");
        assert_eq!(role(true, Datastore::Postgres, &[], &own(MemberRole::Voter)), "follower");
        assert_eq!(role(false, etcd, &[], &own(MemberRole::Leader)), "leader");
        assert_eq!([true, false].map(|is_leader| role(is_leader, etcd, &[], &[])), ["leader", "voter"]);
    }

    #[test]
    fn of_the_last_lines_of_etcd_those_that_matter_are_shown() {
        let line = |level: &str, text: &str| format!(r#"{{"level":"{level}","msg":"{text}"}}"#);
        let lines = [line("info", "a"), line("warn", "b"), line("fatal", "c"), line("info", "d")];
        assert_eq!(important(&lines), [&lines[1], &lines[2]]);
        assert_eq!(important(&lines[..1]), [&lines[0]]);
        assert_eq!(important(&[]), Vec::<&String>::new());
    }
}
