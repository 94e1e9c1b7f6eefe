//! Renders `quorate status --verbose`, which adds the members, IDs, processes, old data and incidents.

use quorate_api::health_summary::HealthSummary;
use quorate_api::members::MemberRole;
use quorate_api::status::{ServerStatus, ServerView};
use quorate_base::error::ErrorCode;
use quorate_base::text::{escape_control, format_bytes};
use quorate_config::Datastore;
use quorate_plan::check_row::EXPIRY_WARNING_DAYS;
use quorate_plan::condition::HealthProblem;

use super::rows::{StatusRows, past};
use super::summary::lacks_leader;
use super::{archive, backups, encryption, findings, old_data, summary};
use crate::cli::output::{self, plural};
use crate::cli::{external_members, server_table};

/// The offset of the table's second column, in characters.
const COLUMN: usize = 13;

/// `columns` is the width for the table of members.
pub(super) fn render(status: &ServerStatus, columns: usize) -> String {
    let health = HealthSummary::of(status);
    let mut rows = StatusRows::new(COLUMN);

    rows.row("health", summary::health(status, &health));
    findings::add_problems(&mut rows, status, &health.causes);
    if !health.causes.is_empty() {
        rows.row("", "To learn more about a problem: quorate explain CODE");
    }
    status.warnings.iter().for_each(|warning| findings::add_warning(&mut rows, warning));
    findings::add_pending_work(&mut rows, status);

    add_members(&mut rows, status, columns);
    let uncompared = status.uncompared.iter().map(|member| escape_control(&member.description()));
    rows.rows("hashes", uncompared);
    if let Some(database) = health.database {
        rows.row("database", summary::database(status, database));
        rows.row(
            "",
            format!("{} of the file's {} are in use", format_bytes(database.in_use), format_bytes(database.size)),
        );
    }
    add_backups(&mut rows, status, &health);

    if let Some(external) = &status.external {
        rows.row("etcd", format!("{}, external; quorate only reads from it", escape_control(&status.etcd.version)));
        rows.row("endpoints", external.endpoints.join(", "));
        rows.rows("cluster", status.cluster_id.clone());
    } else {
        findings::add_clients(&mut rows, status);
        add_etcd(&mut rows, status);
    }
    add_host(&mut rows, status);

    let incidents =
        status.incidents.iter().map(|one| format!("{} {}", output::timestamp(&one.time), one.description()));
    rows.rows("incidents", incidents);
    findings::add_log_lines(&mut rows, status);

    rows.text
}

fn add_members(rows: &mut StatusRows, status: &ServerStatus, columns: usize) {
    if status.external.is_some() && !status.servers.is_empty() {
        rows.text += &external_members::render(&status.servers, columns);
    } else if status.servers.len() > 1 {
        rows.row("servers", server_table::status_summary(status));
        rows.text += &server_table::render_status(status, columns);
    }
}

fn add_backups(rows: &mut StatusRows, status: &ServerStatus, health: &HealthSummary) {
    if let Some(risk) = &status.at_risk {
        rows.row("at risk", escape_control(&risk.to_string()));
        rows.rows("", risk.remedy().map(str::to_owned));
    }

    rows.row("snapshots", backups::snapshots(&status.snapshots, health, true));
    rows.rows("", backups::snapshot_warnings(&status.snapshots, health));
    rows.rows("drill", status.snapshots.drill.as_ref().map(backups::drill));
    if let Some(s3) = &status.snapshots.s3 {
        rows.row("s3", backups::uploads(s3, health, true));
    }

    rows.rows("changes", status.archive.iter().flat_map(archive::lines));
    rows.rows("encryption", status.encryption.iter().flat_map(encryption::lines));
}

/// Adds the local etcd's process, URLs and IDs.
fn add_etcd(rows: &mut StatusRows, status: &ServerStatus) {
    let etcd = &status.etcd;
    let pid = etcd.pid.map_or_default(|pid| format!(", pid {pid}"));
    let started = if etcd.pid.is_some() { etcd.started.as_ref() } else { None };
    let since = started.map_or_default(|at| format!(", since {}", past(at)));
    let state = if lacks_leader(status) { "running, without a leader".to_owned() } else { etcd.state.to_string() };
    rows.row("etcd", format!("{} {state}{pid}{since}", etcd.version));
    rows.row("peers", &status.peer_url);
    let Some(member) = &status.member else { return };
    let role = role(member.is_leader, status.datastore, &status.problems, &status.servers);
    rows.row("member", format!("{} ({}), {role}", member.name, member.id));
    let members = plural(member.members, "member");
    rows.row("cluster", format!("{}, {members}, epoch {}", member.cluster_id, member.epoch));
    // The server table comes from a different poll, so a second revision for this server could contradict it.
    let has_revision = |server: &ServerView| server.is_self && server.revision.is_some();
    if status.servers.len() <= 1 || !status.servers.iter().any(has_revision) {
        rows.row("revision", member.revision.to_string());
    }
    if !member.alarms.is_empty() {
        rows.row("alarms", member.alarms.join(", "));
    }
}

fn add_host(rows: &mut StatusRows, status: &ServerStatus) {
    if let Some(free) = status.disk.free {
        let p99 = status.disk.fsync_p99_ms;
        let fsync = p99.map_or_default(|p99| format!(", fsync p99 {p99:.1} ms at startup"));
        rows.row("disk", format!("{} free{fsync}", format_bytes(free)));
    }
    old_data::add(rows, status);
    let etcd = &status.etcd;
    if etcd.restarts > 0 || etcd.last_exit.is_some() {
        let last = etcd.last_exit.as_deref().map_or_default(|exit| format!("; last exit: {exit}"));
        rows.row("restarts", format!("{}{last}", etcd.restarts));
    }
    if let Some(first) = status.certificates.iter().min_by_key(|certificate| certificate.days_left) {
        let note = if first.days_left < EXPIRY_WARNING_DAYS { " - expires soon" } else { "" };
        rows.row("certificates", format!("valid for {} more days ({}){note}", first.days_left, first.name));
    }
    rows.row("data", &status.data_dir);
    let launcher = &status.launcher;
    rows.row("quorate", format!("{}, pid {}, since {}", launcher.version, launcher.pid, past(&launcher.started)));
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

#[cfg(test)]
mod tests {
    use quorate_plan::condition::HealthCondition;

    use super::*;

    #[test]
    fn stale_leadership_is_not_shown() {
        let own = |role| [ServerView { is_self: true, role, ..ServerView::default() }];
        let lost = [HealthProblem {
            code: ErrorCode::NoQuorum,
            condition: HealthCondition::Unhealthy,
            message: "etcd has no leader".to_owned(),
            next: None,
            actions: Vec::new(),
            about: None,
        }];
        let etcd = Datastore::Etcd;
        assert_eq!(role(true, etcd, &lost, &own(MemberRole::Leader)), "not serving");
        assert_eq!(role(true, etcd, &[], &own(MemberRole::Unreachable)), "role unknown");
        assert_eq!(role(true, etcd, &[], &own(MemberRole::Voter)), "voter");
        assert_eq!(role(true, Datastore::Postgres, &[], &own(MemberRole::Voter)), "follower");
        assert_eq!(role(false, etcd, &[], &own(MemberRole::Leader)), "leader");
        assert_eq!([true, false].map(|is_leader| role(is_leader, etcd, &[], &[])), ["leader", "voter"]);
    }
}
