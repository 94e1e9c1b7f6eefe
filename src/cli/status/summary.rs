//! The answers of `quorate status`: whether clients are served, which servers are up, and how full the database is.

use std::collections::BTreeSet;

use console::Style;
use quorate_api::health_summary::{DatabaseUsage, HealthSummary, is_consequence};
use quorate_api::members::MemberRole;
use quorate_api::status::{Reachability, ServerStatus, ServerView};
use quorate_base::error::ErrorCode;
use quorate_base::text::{escape_control, format_bytes};
use quorate_plan::condition::HealthCondition;

use super::rows::painted;
use crate::cli::server_table;

fn has_problem(status: &ServerStatus, codes: &[ErrorCode]) -> bool {
    status.problems.iter().any(|problem| codes.contains(&problem.code))
}

/// Checks whether etcd is running, but has no quorum.
pub(super) fn lacks_leader(status: &ServerStatus) -> bool {
    status.etcd.pid.is_some() && has_problem(status, &[ErrorCode::NoQuorum])
}

/// Checks whether the server serves neither reads nor writes.
pub(super) fn is_down(status: &ServerStatus) -> bool {
    has_problem(status, &[ErrorCode::NoQuorum, ErrorCode::EtcdNotServing])
}

/// Returns the verdict, and what it means for clients. For a healthy cluster, it says how many servers may fail.
pub(super) fn health(status: &ServerStatus, health: &HealthSummary) -> String {
    let label = match health.condition {
        HealthCondition::Healthy => painted("healthy", &Style::new().green()),
        HealthCondition::Degraded => painted("DEGRADED", &Style::new().yellow().bold()),
        HealthCondition::Unhealthy if is_down(status) => painted("DOWN", &Style::new().red().bold()),
        HealthCondition::Unhealthy => painted("NOT HEALTHY", &Style::new().red().bold()),
    };

    let total = status.servers.len();
    let up = status.servers.iter().filter(|server| server.role != MemberRole::Unreachable).count();
    let meaning = match health.writes {
        None => "etcd is external, and quorate only reads from it".to_owned(),
        Some(writes) if health.condition != HealthCondition::Healthy => writes.to_owned(),
        Some(writes) if total <= 1 => format!("{writes}, and {} is the only server", escape_control(&status.node)),
        Some(_) => format!("{up} of {total} servers are up, and {}", tolerance(status)),
    };
    format!("{label}: {meaning}")
}

fn tolerance(status: &ServerStatus) -> String {
    match status.size.failures_tolerated {
        0 => "none may fail".to_owned(),
        1 => "one may fail".to_owned(),
        count => format!("{count} may fail"),
    }
}

/// Returns the lines of the row `servers`: their names, followed by what is known about each absent server.
pub(super) fn servers(status: &ServerStatus) -> Vec<String> {
    if status.servers.len() <= 1 && status.external.is_none() {
        return Vec::new();
    }

    let absences: Vec<_> = status.problems.iter().filter(|problem| is_consequence(problem, &status.problems)).collect();
    let is_explained =
        |server: &ServerView| absences.iter().any(|problem| problem.about.as_ref() == Some(&server.node));
    let listed = status.servers.iter().filter(|server| !is_explained(server));
    let mut names = listed.map(|server| describe_server(status, server)).collect::<Vec<_>>().join(", ");

    // Otherwise, the verdict or a problem has already said how many servers may fail.
    let is_said = status.healthy || has_problem(status, &[ErrorCode::NoQuorum, ErrorCode::NoFailureTolerated]);
    if !is_said && status.external.is_none() && status.size.has_quorum {
        names = format!("{names}; {}", tolerance(status));
    }

    let mut lines = vec![server_table::staleness(status).unwrap_or_default() + &names];
    lines.extend(absences.iter().map(|problem| escape_control(&problem.message)));
    if status.external.is_none() {
        lines.extend(status.servers.iter().filter(|server| server.is_unmanaged).filter_map(server_table::server_note));
    }
    lines.extend(differing_releases(status));
    lines.retain(|line| !line.is_empty());
    lines
}

fn describe_server(status: &ServerStatus, server: &ServerView) -> String {
    let name = [&server.node, &server.name].into_iter().find(|name| !name.is_empty()).unwrap_or(&server.id);
    let responds = server.is_self || server.reachable != Reachability::No;
    let role = match server.role {
        MemberRole::Unreachable if responds => Some(server_table::NOT_SERVING),
        // The problems are newer than the roles.
        _ if server.is_self && is_down(status) => Some(server_table::NOT_SERVING),
        MemberRole::Voter => None,
        role => Some(role.word()),
    };

    let is_this_one = server.is_self && status.external.is_none();
    let traits: Vec<&str> = is_this_one.then_some("this one").into_iter().chain(role).collect();
    let name = escape_control(name);
    if traits.is_empty() { name } else { format!("{name} ({})", traits.join(", ")) }
}

/// Says which release of quorate each server runs, unless they all run the same release.
fn differing_releases(status: &ServerStatus) -> Option<String> {
    let known: Vec<_> = status.servers.iter().filter_map(|one| Some((&one.node, one.version.as_ref()?))).collect();
    let releases: BTreeSet<_> = known.iter().map(|(_, version)| version).collect();

    let each: Vec<String> = known.iter().map(|(node, version)| format!("{version} on {node}")).collect();
    (releases.len() > 1).then(|| escape_control(&format!("quorate's releases differ: {}", each.join(", "))))
}

/// Says how full a database is, and what fills it.
pub(super) fn database(status: &ServerStatus, database: DatabaseUsage) -> String {
    let size = format_bytes(database.size);
    let quota = format_bytes(database.quota);
    let usage = match (database.percent_of_quota(), &status.space.forecast) {
        (Some(percent), Some(forecast)) => format!("{percent}% of {quota}, {}", forecast.deadline()),
        (Some(0), None) => format!("{size} of {quota}"),
        (Some(percent), None) => format!("{percent}% of {quota}"),
        (None, _) if status.external.is_some() => size,
        (None, _) => format!("{size}, with no quota"),
    };

    let datastore = match status.datastore {
        datastore if datastore.is_etcd() => String::new(),
        datastore if datastore.is_shared() => format!("{datastore} (shared database): "),
        datastore => format!("{datastore}: "),
    };

    let findings = escape_control(&status.space.sentences().join(" "));
    if findings.is_empty() { format!("{datastore}{usage}") } else { format!("{datastore}{usage}. {findings}") }
}
