//! Polls every server of the cluster once, querying all etcd members and launchers concurrently.
//!
//! The result is a `ServersView` with each server's role, status, round-trip time and clock offset. An unreachable
//! server is recorded as such and never fails the poll. `view` decides when to poll.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::join_all;
use quorate_api::client::RemoteError;
use quorate_api::cluster::ServerTime;
use quorate_api::endpoints;
use quorate_api::status::PolledStatus;
use quorate_base::error::causes;
use quorate_base::text::escape_control;
use quorate_base::{clock, faults};
use quorate_config::server_url::ServerUrl;
use quorate_etcd::members::STATUS_TIMEOUT;
use quorate_plan::cluster_health;
use quorate_plan::cluster_health::{
    ClockDifference, LauncherReachability, ObservedServer, QuorumStatus, RecentRequests,
};
use quorate_plan::command::CliInvocation;
use quorate_plan::condition::{HealthCondition, HealthProblem};
use quorate_plan::incident::ELECTION_WINDOW;
use quorate_plan::member_faults::MemberFaults;
use quorate_plan::membership::{ClusterSize, ListedMember, Member, MemberRole, member_number};

use crate::cluster::directory::REFRESH_TIMEOUT;
use crate::cluster::read_probe;
use crate::cluster::service::ClusterService;
use crate::etcd_metrics;
use crate::members::view::MembershipView;

/// The usual timeout for connecting to a launcher, and for each request to it.
const LAUNCHER_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of round trips that are timed per poll. Only the shortest counts, because slower ones include scheduling
/// delays on a busy machine.
const ROUND_TRIP_SAMPLES: usize = 5;
/// Only two round trips are timed if they take longer than this, so that a slow link does not delay the poll.
const SAMPLING_TIMEOUT: Duration = Duration::from_millis(700);
/// Maximum length of a message that is taken from another server, in characters.
const MAX_TEXT_CHARS: usize = 600;
/// Timeout for fetching etcd's metrics page, which normally takes milliseconds.
pub(super) const METRICS_PAGE_TIMEOUT: Duration = Duration::from_secs(1);
/// A request counts as late if it takes this much longer than the fastest request. That suggests packet loss, because
/// TCP waits at least 200 ms before it retransmits (`TCP_RTO_MIN` in Linux).
const LATE_THRESHOLD: Duration = Duration::from_millis(190);
/// Number of recent requests per server that are kept to detect packet loss.
const MAX_RECENT_REQUESTS: usize = 20;
/// Number of election timeouts after etcd starts during which a missing leader is not reported.
const STARTUP_GRACE_ELECTIONS: u32 = 4;

/// The result of polling one launcher.
struct LauncherReport {
    status: PolledStatus,
    round_trip: Duration,
    /// For each timed request, whether it was late.
    late: Vec<bool>,
    clock: Option<ClockDifference>,
}

/// Returns the problem that another server gives as its reason for being unhealthy, with the text escaped and
/// truncated.
fn unhealthy_reason(status: &PolledStatus) -> Option<HealthProblem> {
    let found = status.problems.first().filter(|problem| problem.condition == HealthCondition::Unhealthy)?;
    let text = |text: &str| escape_control(text).chars().take(MAX_TEXT_CHARS).collect::<String>();
    Some(HealthProblem { message: text(&found.message), next: found.next.as_deref().map(text), ..found.clone() })
}

/// The state of all servers, as observed by one poll.
#[derive(Clone, Debug)]
pub struct ServersView {
    /// When the poll finished.
    pub taken: SystemTime,
    pub servers: Vec<ObservedServer>,
    /// The status that each of the other launchers reported, by member ID. Unreachable launchers are missing.
    pub statuses: BTreeMap<String, PolledStatus>,
}

impl ServersView {
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.servers.iter().map(|server| &server.member)
    }

    /// Returns true if every member votes and has no faults, and every launcher responds without delays.
    pub(super) fn is_steady(&self) -> bool {
        self.servers.iter().all(|server| {
            matches!(server.member.role, MemberRole::Leader | MemberRole::Voter)
                && !matches!(
                    server.launcher,
                    LauncherReachability::Silent(_) | LauncherReachability::Foreign(_) | LauncherReachability::Waits
                )
                && server.requests.late == 0
                && server.member.faults == MemberFaults::default()
        })
    }

    /// Returns true if the view shows no problems at all. Any problem justifies polling again, because a server that
    /// was down a moment ago may be back.
    pub(super) fn has_no_problems(&self) -> bool {
        self.is_steady() && cluster_health::assess(&self.servers, Duration::MAX, &CliInvocation::default()).is_empty()
    }

    /// Returns true if there is a leader although fewer than a quorum of voters respond. This state is transient,
    /// because either more voters respond or the leader steps down.
    pub(super) fn is_quorum_in_doubt(&self) -> bool {
        cluster_health::quorum_seen(&self.servers) == QuorumStatus::Present
            && !cluster_health::size(&self.servers).has_quorum()
    }

    /// Returns true if the view covers exactly these members, with the same learners.
    pub(super) fn matches_members(&self, members: &[ListedMember]) -> bool {
        let shown: Vec<_> = self.members().map(|member| (&member.listed.id, member.listed.is_learner)).collect();
        shown.len() == members.len() && members.iter().all(|member| shown.contains(&(&member.id, member.is_learner)))
    }
}

/// The last known member list, which is used even while the local etcd does not respond.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownMembers {
    /// This server's member ID.
    pub(super) own: String,
    pub(super) members: Vec<ListedMember>,
}

/// Observations that span several polls, by member ID.
#[derive(Debug, Default)]
pub(super) struct PollHistory {
    /// When each learner was first seen.
    learners: BTreeMap<String, Instant>,
    /// For each recent request, whether it was late.
    requests: BTreeMap<String, VecDeque<bool>>,
}

impl PollHistory {
    fn forget_former_members(&mut self, members: &[ListedMember]) {
        self.learners.retain(|id, _| members.iter().any(|member| member.is_learner && member.id == *id));
        self.requests.retain(|id, _| members.iter().any(|member| member.id == *id));
    }

    fn add_requests(&mut self, id: &str, late: &[bool]) -> RecentRequests {
        let all = self.requests.entry(id.to_owned()).or_default();
        all.extend(late);
        all.drain(..all.len().saturating_sub(MAX_RECENT_REQUESTS));
        RecentRequests { sent: all.len(), late: all.iter().filter(|late| **late).count() }
    }
}

/// Returns how long a problem's evidence counts. Tests that cause many elections set it to zero.
pub(crate) fn problem_window() -> Duration {
    faults::tunable("QUORATE_TEST_INCIDENT_WINDOW_MS", ELECTION_WINDOW)
}

/// Returns false in tests that expect a healthy cluster, because their shared processor delays requests.
fn counts_late_requests() -> bool {
    !problem_window().is_zero()
}

/// Checks whether the local etcd has a leader. Returns `None` if that is unknown, or if etcd has only just started.
///
/// This reads the metrics page, because etcd does not serve client requests until the member has joined a quorum
/// (`StartEtcd` in embed/etcd.go and `ReadyNotify` in embed/serve.go, in 3.4 to 3.7).
async fn has_leader(service: &ClusterService) -> Option<bool> {
    let config = &service.context.config;
    let child = service.context.child.borrow().clone();
    if !child.state.is_alive() {
        return None;
    }

    let started = child.started?;
    let page = service.context.metrics.page(Duration::ZERO, METRICS_PAGE_TIMEOUT).await?;
    let found = etcd_metrics::has_leader(&page)?;
    let elections = Duration::from_millis(config.cluster_timing().1.into()) * STARTUP_GRACE_ELECTIONS;
    let is_new = clock::now().duration_since(started).is_ok_and(|age| age < elections);
    Some(found).filter(|found| *found || !is_new)
}

/// Polls the etcd of every member, and every launcher whose control URL is known.
pub(super) async fn poll_servers(
    service: &ClusterService,
    known: &KnownMembers,
    before: &mut PollHistory,
) -> ServersView {
    let directory = &service.context.directory;
    directory.forget_former_members(&known.members);
    before.forget_former_members(&known.members);

    let others = || known.members.iter().filter(|member| member.id != known.own);
    if service.facts().is_ok() {
        let are_known = others().all(|member| directory.control_url(&member.id).is_some());
        let learn = async { directory.load_published(&mut service.etcd().await?, known.members.iter()).await };
        let _ = tokio::time::timeout(if are_known { REFRESH_TIMEOUT } else { LAUNCHER_TIMEOUT }, learn).await;
    }

    let etcds =
        MembershipView::query(&service.context, member_number(&known.own), known.members.clone(), STATUS_TIMEOUT);
    let ids: Vec<String> = others().map(|member| member.id.clone()).collect();
    let (MembershipView { members, .. }, mut launchers) = tokio::join!(etcds, poll_launchers(service, ids));

    // Check for a leader only now, because a leader may have stepped down while the poll waited for unreachable
    // servers.
    let has_leader = if ClusterSize::of(&members).has_quorum() { None } else { has_leader(service).await };

    let mut view = ServersView { taken: clock::now(), servers: Vec::new(), statuses: BTreeMap::new() };
    for member in members {
        let id = member.listed.id.clone();
        let since = (!member.votes()).then(|| *before.learners.entry(id.clone()).or_insert_with(clock::monotonic));
        let own_url = if member.is_self { service.control_url() } else { None };
        let url = own_url.or_else(|| directory.control_url(&id));
        let mut server = ObservedServer {
            member,
            control_url: url.map(|url| url.to_string()),
            learner_for: since
                .map(|since| since.elapsed() + faults::tunable("QUORATE_TEST_LEARNER_AGE_MS", Duration::ZERO)),
            ..ObservedServer::default()
        };

        match launchers.remove(&id) {
            None if server.member.is_self => complete_own_entry(&mut server, has_leader),
            None => {}
            Some(Ok(report)) if runs_other_member(&report.status, &id, &known.members) => {
                server.launcher = LauncherReachability::Silent("another server is using its address".into());
            }
            Some(Ok(report)) => {
                apply_launcher_report(service, &mut server, &report);
                if counts_late_requests() {
                    server.requests = before.add_requests(&id, &report.late);
                }
                view.statuses.insert(id, report.status);
            }
            Some(Err(why)) => {
                // Forget its earlier requests, so that an outage is not mistaken for packet loss.
                before.requests.remove(&id);
                server.launcher = why;
            }
        }

        view.servers.push(server);
    }

    let probes: Vec<_> =
        view.servers.iter_mut().map(|server| add_faults(service, &mut server.member, &view.statuses)).collect();
    join_all(probes).await;

    view.servers.sort_by_key(|server| (server.member.node.clone(), server.member.id()));
    learn_whether_token_is_copied(service, &view).await;
    view
}

async fn add_faults(service: &ClusterService, member: &mut Member, statuses: &BTreeMap<String, PolledStatus>) {
    member.faults = read_probe::faults_of(&service.context, member, statuses.get(&member.listed.id)).await;
}

/// Lets `quorate token show` on one server resolve `backup-key-only-here` on all servers.
async fn learn_whether_token_is_copied(service: &ClusterService, view: &ServersView) {
    let reports = view.statuses.values().filter_map(|status| status.encryption.as_ref());
    let copied: Vec<_> =
        reports.filter(|report| report.is_token_copied).filter_map(|report| report.token_key.clone()).collect();
    service.context.copied_tokens.learn(service.context.token.password(), &copied).await;
}

/// Returns true if the launcher at the address of member `id` runs a different member of this cluster.
fn runs_other_member(status: &PolledStatus, id: &str, members: &[ListedMember]) -> bool {
    status.member.as_ref().is_some_and(|said| said.id != id && members.iter().any(|member| member.id == said.id))
}

/// Completes the entry for this server. `has_leader` comes from etcd's metrics, and is newer than the member's status
/// report.
fn complete_own_entry(server: &mut ObservedServer, has_leader: Option<bool>) {
    let member = &mut server.member;
    if has_leader == Some(false) && member.serves() {
        member.lose_leader();
    }
    server.has_leader = member.report.as_ref().map(|_| member.serves()).or(has_leader);
    server.launcher = LauncherReachability::Answers;
}

/// Completes another server's entry from its launcher's report. The report also supplies the node name, and the
/// member's role if its etcd is unreachable from here.
fn apply_launcher_report(service: &ClusterService, server: &mut ObservedServer, report: &LauncherReport) {
    server.launcher = LauncherReachability::Answers;
    server.own_problem = unhealthy_reason(&report.status);
    server.round_trip = Some(report.round_trip);
    server.clock = report.clock;
    let member = &mut server.member;
    // A launcher only reports its member ID while its etcd is serving.
    let said = report.status.member.as_ref().filter(|said| said.id == member.listed.id);
    if said.is_some() || member.node.is_empty() {
        service.context.directory.set_node(&member.listed.id, &report.status.node);
        member.node = service.context.node_of(&member.listed);
    }
    if let Some(said) = said.filter(|said| member.report.is_none() && said.leader_id != "0") {
        member.role = if said.is_leader { MemberRole::Leader } else { MemberRole::Voter };
    }
}

/// Polls the launchers of these members concurrently. Members without a known control URL are omitted from the result.
async fn poll_launchers(
    service: &ClusterService,
    ids: Vec<String>,
) -> BTreeMap<String, Result<LauncherReport, LauncherReachability>> {
    let asked = ids.into_iter().map(|id| async move {
        let url = service.context.directory.control_url(&id)?;
        Some((id, poll_launcher(service, &url).await))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// Awaits one step of polling a launcher.
async fn within<T>(
    limit: Duration,
    step: impl Future<Output = Result<T, RemoteError>>,
) -> Result<T, LauncherReachability> {
    let late = |_| LauncherReachability::Silent(format!("no response within {} ms", limit.as_millis()));
    let silent = |error: RemoteError| match &error {
        RemoteError::NotTrusted { why, .. } => LauncherReachability::Foreign(why.clone()),
        RemoteError::NotReady { .. } => LauncherReachability::Waits,
        _ => LauncherReachability::Silent(
            causes(&error).last().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}")),
        ),
    };
    tokio::time::timeout(limit, step).await.map_err(late)?.map_err(silent)
}

async fn poll_launcher(service: &ClusterService, url: &ServerUrl) -> Result<LauncherReport, LauncherReachability> {
    let limit = service.context.config.peer_timeout(LAUNCHER_TIMEOUT);
    let mut connection = within(limit, service.connect(url)).await?;
    let mut round_trip = limit;
    let mut offset = None;
    let mut all = Vec::with_capacity(ROUND_TRIP_SAMPLES);
    while all.len() < 2 || (all.len() < ROUND_TRIP_SAMPLES && all.iter().sum::<Duration>() < SAMPLING_TIMEOUT) {
        let sent = clock::now();
        let begun = clock::monotonic();
        let answer: ServerTime = within(limit, connection.get(endpoints::TIME)).await?;
        let taken = begun.elapsed();
        all.push(taken);
        if taken < round_trip {
            round_trip = taken;
            offset = clock_difference(&answer, sent, taken);
        }
    }
    // This route omits the server's own view of the other servers.
    let status = within(limit + round_trip, connection.get(endpoints::POLLED_STATUS)).await?;
    let late = all.into_iter().map(|taken| taken >= round_trip + LATE_THRESHOLD).collect();
    Ok(LauncherReport { status, round_trip, late, clock: offset })
}

/// Estimates the other server's clock offset. Its clock is assumed to have been read halfway through the round trip, so
/// the error is at most half the round trip.
fn clock_difference(answer: &ServerTime, sent: SystemTime, round_trip: Duration) -> Option<ClockDifference> {
    let theirs = clock::parse_rfc3339(&answer.time)?;
    let ours = sent.checked_add(round_trip / 2)?;
    let millis = |span: Duration| i64::try_from(span.as_millis()).unwrap_or(i64::MAX);
    let millis = match theirs.duration_since(ours) {
        Ok(ahead) => millis(ahead),
        Err(behind) => -millis(behind.duration()),
    };
    Some(ClockDifference { millis, error: round_trip / 2 })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The shortest round trip alone would not reveal that a quarter of the packets are lost.
    #[test]
    fn late_requests_are_remembered_over_several_looks() {
        let mut before = PollHistory::default();
        let look = [false, true, false, false, false];
        let counts = [1, 2, 3, 4, 4].map(|late| RecentRequests { sent: (late * 5).min(20), late });
        let seen = [0; 5].map(|_| before.add_requests("1", &look));
        assert_eq!(seen, counts);
        assert_eq!(before.add_requests("2", &[false]), RecentRequests { sent: 1, late: 0 });
        before.forget_former_members(&[ListedMember { id: "2".into(), ..ListedMember::default() }]);
        assert_eq!(before.requests.len(), 1);
    }

    #[test]
    fn clocks_are_compared_in_the_middle_of_the_round_trip() {
        let sent = clock::parse_rfc3339("2026-11-21T03:04:05Z").unwrap();
        let compare = |time: &str, millis| {
            let answer = ServerTime { time: time.into() };
            clock_difference(&answer, sent, Duration::from_millis(millis))
                .map(|found| (found.millis, found.error.as_millis()))
        };
        assert_eq!(compare("2026-11-21T03:04:05.050Z", 100), Some((0, 50)));
        assert_eq!(compare("2026-11-21T03:04:07.000Z", 0), Some((2000, 0)));
        assert_eq!(compare("2026-11-21T03:04:03.000Z", 200), Some((-2100, 100)));
        assert_eq!(compare("now", 100), None);
    }
}
