//! Reports a database that is close to its quota, or will reach it soon.
//!
//! The messages name no keys, because `/readyz?verbose` shows them without credentials.

use std::fmt;

use quorate_base::error::{Advice, ErrorCode};
use quorate_base::text::format_bytes;

use crate::command::{advise, listed};
use crate::condition::{HealthCondition, HealthProblem, problem};
use crate::health::facts::{ServerFacts, is_near_quota};
use crate::space::obstacle::ObstacleReason;
use crate::space::outlook::rough_duration;

/// A database that is at least half full is a problem if it will be full within this many seconds.
const MAX_FILLING_SECONDS: u64 = 86_400;
/// A database that is at least a tenth full is a problem if it will be full within this many seconds. In an emptier
/// database, a short import would look like a runaway writer.
const MAX_URGENT_SECONDS: u64 = 3600;

/// The servers whose quota the database fills, although another server's quota would leave room.
pub(super) struct SmallQuota<'a> {
    nodes: Vec<&'a str>,
    smallest: u64,
    largest: u64,
}

impl<'a> SmallQuota<'a> {
    pub fn of(seen: &'a ServerFacts) -> Option<Self> {
        // A quota of 0 is no limit.
        let largest = seen.quotas.values().copied().max_by_key(|quota| quota.wrapping_sub(1))?;
        let has_raised = |node: &String| seen.alarmed_nodes.get("NOSPACE").is_some_and(|nodes| nodes.contains(node));
        let small = seen
            .quotas
            .iter()
            .filter(|(node, quota)| **quota != largest && (has_raised(node) || is_near_quota(seen.db_size, **quota)));

        let smallest = small.clone().map(|(_, quota)| *quota).min()?;
        let nodes = small.map(|(node, _)| node.as_str()).collect();
        (!is_near_quota(seen.db_size, largest)).then_some(Self { nodes, smallest, largest })
    }
}

impl fmt::Display for SmallQuota<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let size = format_bytes(self.smallest);
        match self.nodes.as_slice() {
            [node] => write!(f, "the quota of {node} is only {size}"),
            nodes => write!(f, "the quotas of {} are as small as {size}", listed(nodes)),
        }
    }
}

pub(super) fn assess(seen: &ServerFacts) -> Option<HealthProblem> {
    if seen.alarms.iter().any(|alarm| alarm == "NOSPACE") {
        return None;
    }

    let used = seen.db_size.saturating_sub(seen.db_reusable);
    let fills_within =
        |seconds, share| seen.db_size >= seen.db_quota / share && seen.db_full_in.is_some_and(|left| left < seconds);
    let (code, next) = if is_near_quota(used, seen.db_quota) {
        (ErrorCode::QuotaNear, reclaim_space_step(seen))
    } else if fills_within(MAX_FILLING_SECONDS, 2) || fills_within(MAX_URGENT_SECONDS, 10) {
        let text = "stop the growth, or raise the quota. To see what is growing";
        (ErrorCode::QuotaFilling, advise(text, seen.invocation.action(&["space"])))
    } else {
        return None;
    };

    let forecast = seen.db_full_in.map(|seconds| format!(", and will be full in about {}", rough_duration(seconds)));
    let message = format!(
        "the database is using {} of its {} quota{}; etcd rejects writes once the quota is reached{}",
        format_bytes(used),
        format_bytes(seen.db_quota),
        forecast.unwrap_or_default(),
        obstacle_sentence(seen)
    );
    Some(problem(HealthCondition::Degraded, code, message, next))
}

/// Returns the text to append to a problem if the automatic repair is postponed.
pub(super) fn obstacle_sentence(seen: &ServerFacts) -> String {
    let obstacle = seen.reclaim_obstacle.as_ref();
    obstacle.map_or_default(|obstacle| format!(". Space is not being reclaimed, because {}", obstacle.cause()))
}

/// Returns the next step for a database that has reached, or is close to, its quota.
pub(super) fn reclaim_space_step(seen: &ServerFacts) -> Advice {
    let look = seen.invocation.action(&["space"]);
    let free = seen.invocation.action(&["space", "--free"]);
    if seen.external.is_some() {
        return advise("see what is using the space, and how to reclaim it", look);
    }
    if let Some(SmallQuota { nodes, largest, .. }) = SmallQuota::of(seen) {
        let value = if largest == 0 { "the other servers' value".to_owned() } else { largest.to_string() };
        return format!("on {}, set etcd-quota-backend-bytes to {value}, and restart the server", listed(&nodes))
            .into();
    }

    let text = match seen.reclaim_obstacle.as_ref().map(|obstacle| obstacle.reason) {
        Some(ObstacleReason::OpenSnapshot) => {
            return "wait for the snapshot, or stop the program that is reading it, such as etcdctl snapshot save. \
                    The space is then reclaimed automatically"
                .into();
        }
        Some(_) => format!(
            "see which keys fill the database: {look}. Stop the client that writes them, because it could otherwise \
             crash etcd. Then reclaim the space: {free}"
        ),
        None => format!(
            "see what is using the space: {look}. Delete any keys that are not needed, and reclaim the space: {free}"
        ),
    };
    Advice::new(text, [look, free])
}
