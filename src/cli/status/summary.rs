//! The answers at the top of `quorate status`: how many servers may fail, and how full the database is.

use quorate_api::health_summary::DatabaseUsage;
use quorate_api::status::ServerStatus;
use quorate_base::text::{escape_control, format_bytes};

use crate::cli::server_table;

/// Says how many servers are up, and how many may fail. The table of an external etcd has its own summary.
pub(super) fn servers(status: &ServerStatus) -> Option<String> {
    match status.servers.len() {
        _ if status.external.is_some() => None,
        0 if status.servers_seen.is_none() && status.member.is_none() => None,
        0 | 1 => Some("1 server; cannot tolerate any failure".to_owned()),
        _ => Some(server_table::status_summary(status)),
    }
}

/// Says how full a database is, and what fills it.
pub(super) fn database(status: &ServerStatus, database: DatabaseUsage) -> String {
    let size = database.size;
    let in_use = format_bytes(database.in_use);
    let usage = match database.percent_of_quota() {
        Some(percent) => match (format_bytes(database.quota), &status.space.forecast) {
            (quota, Some(forecast)) => format!("{percent}% of {quota}, {}", forecast.deadline()),
            (quota, None) => format!("{percent}% of {quota}: {}, with {in_use} in use", format_bytes(size)),
        },
        None if status.external.is_some() => format!("{}, with {in_use} in use", format_bytes(size)),
        None => format!("{}, with {in_use} in use; no quota", format_bytes(size)),
    };
    let findings = escape_control(&status.space.sentences().join(" "));
    if findings.is_empty() { usage } else { format!("{usage}. {findings}") }
}
