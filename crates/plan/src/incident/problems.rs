//! Reports the incidents that keep happening as health problems. A single past incident is no problem.

use std::time::Duration;

use quorate_base::error::ErrorCode;
use quorate_base::text::escape_control;

use crate::command::{CliInvocation, advise};
use crate::condition::HealthCondition::Degraded;
use crate::condition::{HealthProblem, problem};
use crate::incident::evidence::ServerEvidence;
use crate::incident::finding::Incident;

/// How long an unplanned election counts towards `frequent-elections`.
pub const ELECTION_WINDOW: Duration = Duration::from_secs(600);
const MIN_FREQUENT_ELECTIONS: usize = 3;

/// Returns the problems. `incidents` is sorted newest first, and only the elections after `since_ms` count.
#[must_use]
pub fn problems(
    servers: &[ServerEvidence],
    incidents: &[Incident],
    since_ms: u64,
    invocation: &CliInvocation,
) -> Vec<HealthProblem> {
    let slow_disk = |server: &ServerEvidence| {
        let node = escape_control(&server.node);
        let mean_ms = server.slow_sync_ms?;
        let message = format!("the disk of {node} is slow: etcd's syncs take {mean_ms} ms on average");
        let next = format!("check what else is using that disk. On {node}: iostat -x 5");
        Some(problem(Degraded, ErrorCode::DiskSlow, message, &next).about(&node))
    };
    let mut found: Vec<HealthProblem> = servers.iter().filter_map(slow_disk).collect();

    let recent: Vec<_> = incidents.iter().filter(|one| one.is_unplanned_election && one.at_ms > since_ms).collect();
    if recent.len() >= MIN_FREQUENT_ELECTIONS
        && let Some(last) = recent.first()
    {
        let count = recent.len();
        let minutes = ELECTION_WINDOW.as_secs() / 60;
        let message = format!(
            "there were {count} unplanned elections in the last {minutes} minutes. Most recently, {}",
            last.description().trim_end_matches('.')
        );
        let next = advise("see their causes", invocation.action(&["status", "--verbose"]));
        found.push(problem(Degraded, ErrorCode::FrequentElections, message, next));
    }

    found
}
