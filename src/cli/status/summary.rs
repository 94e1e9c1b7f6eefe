//! The answers at the top of `quorate status`: whether clients can write, how many servers may fail, and how full the
//! database is.

use quorate_api::members::MemberRole;
use quorate_api::status::ServerStatus;
use quorate_base::error::ErrorCode;
use quorate_base::text::{escape_control, format_bytes};
use quorate_plan::condition::HealthCondition;

use crate::cli::server_table;

/// Returns a clause that follows the health and says whether clients can write.
pub(super) fn writes(status: &ServerStatus) -> &'static str {
    use ErrorCode::{
        AlarmCorrupt, AlarmNoSpace, ClientUrlsNotServed, ClientsRefused, EtcdNotServing, MemberStalled, NoQuorum,
        OperationUndecided,
    };
    let with_code = |code| status.problems.iter().filter(move |problem| problem.code == code);
    let is_blocked = [NoQuorum, EtcdNotServing, AlarmNoSpace, AlarmCorrupt, OperationUndecided]
        .into_iter()
        .any(|code| with_code(code).next().is_some());
    // A stalled member still answers reads until the first write arrives.
    let is_leader = |node: &str| status.servers.iter().any(|one| one.node == node && one.role == MemberRole::Leader);
    let stalled: Vec<&str> = with_code(MemberStalled).filter_map(|problem| problem.about.as_deref()).collect();
    let may_hang = stalled.iter().any(|node| *node == status.node || is_leader(node))
        || (!stalled.is_empty() && status.size.reachable < status.size.quorum + stalled.len());
    match status.condition() {
        // quorate never writes to an external etcd, so it has no evidence about writes.
        _ if status.external.is_some() => "",
        _ if is_blocked => ", and clients cannot write to this server",
        HealthCondition::Unhealthy => ", and clients cannot rely on this server",
        _ if may_hang => ", and writes to this server may hang",
        _ if [ClientUrlsNotServed, ClientsRefused].into_iter().any(|code| with_code(code).next().is_some()) => {
            ", and some clients cannot connect"
        }
        HealthCondition::Degraded => ", but clients can write",
        HealthCondition::Healthy => ", and clients can write",
    }
}

/// Says how many servers are up, and how many may fail. The table of an external etcd has its own summary.
pub(super) fn servers(status: &ServerStatus) -> Option<String> {
    match status.servers.len() {
        _ if status.external.is_some() => None,
        0 if status.servers_seen.is_none() && status.member.is_none() => None,
        0 | 1 => Some("1 server; cannot tolerate any failure".to_owned()),
        _ => Some(server_table::status_summary(status)),
    }
}

/// Says how full the fullest database is, because a single full member makes the whole cluster read-only.
pub(super) fn database(status: &ServerStatus) -> Option<String> {
    let member = status.member.as_ref()?;
    let others = status.servers.iter().filter(|server| !server.is_self);
    let sizes = others.filter_map(|server| server.db_size.zip(server.db_in_use));
    let (size, in_use) = sizes.fold((member.db_size, member.db_in_use), Ord::max);
    let (size, in_use) = (size.unsigned_abs(), format_bytes(in_use.unsigned_abs()));
    let usage = match size.saturating_mul(100).checked_div(member.db_quota) {
        Some(percent) => match (format_bytes(member.db_quota), &status.space.forecast) {
            (quota, Some(forecast)) => format!("{percent}% of {quota}, {}", forecast.deadline()),
            (quota, None) => format!("{percent}% of {quota}: {}, with {in_use} in use", format_bytes(size)),
        },
        None if status.external.is_some() => format!("{}, with {in_use} in use", format_bytes(size)),
        None => format!("{}, with {in_use} in use; no quota", format_bytes(size)),
    };
    let findings = escape_control(&status.space.sentences().join(" "));
    Some(if findings.is_empty() { usage } else { format!("{usage}. {findings}") })
}
