//! The verdicts that `quorate status`, `quorate doctor` and the dashboard present. They are derived from a
//! [`ServerStatus`] alone, so they also work for a server that runs an earlier version.

use quorate_base::error::ErrorCode;
use quorate_plan::condition::{HealthCondition, HealthProblem};
use quorate_plan::incident::{Incident, IncidentCause};

use crate::members::MemberRole;
use crate::status::{GoodSnapshot, ServerStatus};

/// What a server's status means for an operator.
#[derive(Clone, Debug)]
pub struct HealthSummary {
    pub condition: HealthCondition,
    /// One problem for each cause, most severe first.
    pub causes: Vec<HealthProblem>,
    /// A clause that says whether clients can write. It is `None` for an external etcd, to which quorate never writes.
    pub writes: Option<&'static str>,
    /// The fullest database, because a single full member makes the whole cluster read-only.
    pub database: Option<DatabaseUsage>,
    /// The newest good snapshot of any server that responds.
    pub snapshot: Option<GoodSnapshot>,
    /// True if such a server has not listed its snapshots yet, so that it may have a newer snapshot.
    pub is_listing_snapshots: bool,
    /// The newest upload of any such server to the configured bucket and folder.
    pub upload: Option<GoodSnapshot>,
    /// The oldest moment of this cluster that the archive can restore, in Unix milliseconds.
    pub restorable_from_ms: Option<u64>,
}

/// The size of a database, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct DatabaseUsage {
    pub size: u64,
    pub in_use: u64,
    /// The quota, or 0 if there is no limit.
    pub quota: u64,
}

impl DatabaseUsage {
    #[must_use]
    pub const fn percent_of_quota(self) -> Option<u64> {
        self.size.saturating_mul(100).checked_div(self.quota)
    }
}

impl HealthSummary {
    #[must_use]
    pub fn of(status: &ServerStatus) -> Self {
        let others = || status.servers.iter().filter(|server| !server.is_self);
        let database = status.member.as_ref().map(|member| {
            let sizes = others().filter_map(|server| server.db_size.zip(server.db_in_use));
            let (size, in_use) = sizes.fold((member.db_size, member.db_in_use), Ord::max);
            DatabaseUsage { size: size.unsigned_abs(), in_use: in_use.unsigned_abs(), quota: member.db_quota }
        });

        let snapshots = others().flat_map(|server| &server.last_snapshot).chain(&status.snapshots.last_good);
        let uploads = status.snapshots.s3.iter().flat_map(|s3| {
            let all = others().flat_map(|server| &server.last_upload).chain(&s3.last);
            all.filter(|upload| upload.name.starts_with(&s3.place))
        });

        let windows = status.archive.iter().flat_map(|archive| {
            let all = archive.s3.iter().chain([&archive.local]).flat_map(|store| &store.windows);
            all.filter(|window| {
                archive.timeline.iter().chain(&archive.earlier_timelines).any(|own| *own == window.timeline)
            })
        });

        Self {
            condition: status.condition(),
            causes: merge_consequences(&status.problems),
            writes: status.external.is_none().then(|| describe_writes(status)),
            database,
            snapshot: snapshots.max_by_key(|snapshot| &snapshot.created).cloned(),
            is_listing_snapshots: status.snapshots.is_unlisted || others().any(|server| server.is_listing_snapshots),
            upload: uploads.max_by_key(|upload| &upload.created).cloned(),
            restorable_from_ms: windows.map(|window| window.from_ms).min(),
        }
    }

    #[must_use]
    pub const fn has_backup(&self) -> bool {
        self.snapshot.is_some() || self.upload.is_some() || self.restorable_from_ms.is_some()
    }

    /// Checks whether a summary should mention `incident`. An unknown cause would only distract from a problem that
    /// names the absent servers.
    #[must_use]
    pub fn shows(&self, incident: &Incident) -> bool {
        let explains = |problem: &HealthProblem| {
            matches!(problem.code, ErrorCode::NoQuorum | ErrorCode::NoFailureTolerated | ErrorCode::MemberUnreachable)
        };
        incident.cause != IncidentCause::Unknown || !self.causes.iter().any(explains)
    }
}

/// Checks whether `problem` is an unreachable member, and `cause` is a problem with the quorum whose advice covers it.
fn covers(cause: &HealthProblem, problem: &HealthProblem) -> bool {
    matches!(cause.code, ErrorCode::NoQuorum | ErrorCode::NoFailureTolerated)
        && problem.code == ErrorCode::MemberUnreachable
        && !problem.actions.is_empty()
        && problem.actions.iter().all(|action| cause.actions.contains(action))
}

/// Checks whether `problem` only adds a detail to another of the `problems`.
#[must_use]
pub fn is_consequence(problem: &HealthProblem, problems: &[HealthProblem]) -> bool {
    problems.iter().any(|cause| covers(cause, problem))
}

/// Appends the message of each consequence to the message of its cause.
fn merge_consequences(problems: &[HealthProblem]) -> Vec<HealthProblem> {
    let mut causes: Vec<HealthProblem> = Vec::new();
    for problem in problems {
        match causes.iter_mut().find(|cause| covers(cause, problem)) {
            Some(cause) => cause.message = format!("{}. {}", cause.message, problem.message),
            None => causes.push(problem.clone()),
        }
    }
    causes
}

fn describe_writes(status: &ServerStatus) -> &'static str {
    use ErrorCode::{
        AlarmCorrupt, AlarmNoSpace, ClientUrlsNotServed, ClientsRefused, EtcdNotServing, MemberStalled, NoQuorum,
        OperationUndecided,
    };
    let has_any = |codes: &[ErrorCode]| status.problems.iter().any(|problem| codes.contains(&problem.code));

    // A stalled member still answers reads until the first write arrives.
    let is_leader = |node: &str| status.servers.iter().any(|one| one.node == node && one.role == MemberRole::Leader);
    let stalls = status.problems.iter().filter(|problem| problem.code == MemberStalled);
    let stalled: Vec<&str> = stalls.filter_map(|problem| problem.about.as_deref()).collect();
    let may_hang = stalled.iter().any(|node| *node == status.node || is_leader(node))
        || (!stalled.is_empty() && status.size.reachable < status.size.quorum + stalled.len());

    if has_any(&[NoQuorum, EtcdNotServing]) {
        "clients cannot write to or read from this server"
    } else if has_any(&[AlarmNoSpace, AlarmCorrupt, OperationUndecided]) {
        "clients cannot write to this server"
    } else if status.condition() == HealthCondition::Unhealthy {
        "clients cannot rely on this server"
    } else if may_hang {
        "writes to this server may hang"
    } else if has_any(&[ClientUrlsNotServed, ClientsRefused]) {
        "some clients cannot connect"
    } else if status.condition() == HealthCondition::Degraded {
        "clients can still write"
    } else {
        "clients can write"
    }
}
