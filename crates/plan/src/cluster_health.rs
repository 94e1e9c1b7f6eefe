//! Finds the problems of a cluster, from the point of view of one of its servers.
//!
//! Each server is probed twice, through its launcher's control API and through its etcd, because either may respond
//! without the other. A missing response only shows that the server is unreachable from here. It never proves that the
//! quorum is lost, which is instead determined by whether any member has a leader.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_base::error::{ActionCondition, Advice, AdvisedAction, Diagnostic as _, ErrorCode, ServiceVerb};
use quorate_base::host::container_runtime;
use quorate_base::text::escape_control;
use quorate_base::version::EtcdVersion;

use crate::command::advise;
use crate::command::{CliInvocation, listed, on};
use crate::condition::{HealthCondition, HealthProblem, problem};
use crate::member_faults::MemberStall;
use crate::membership::{BlockedLink, ClusterSize, Member, MemberRole, blocked_links, check_names};

/// A larger difference between two servers' clocks is reported as a problem.
pub const MAX_CLOCK_SKEW: Duration = Duration::from_secs(1);
/// A member that stays a learner for longer than this is reported as a problem. A learner that is catching up is
/// normally promoted sooner.
pub const STUCK_LEARNER_THRESHOLD: Duration = Duration::from_secs(120);
/// Late requests to a server are only reported if there are at least this many.
const MIN_LATE_REQUESTS: usize = 3;
/// Late requests to a server are only reported if at least one in this many requests was late.
const LATE_REQUESTS_ONE_IN: usize = 7;

/// The result of probing a server's launcher.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LauncherReachability {
    /// The address of the control API is unknown, or the server may not have one.
    #[default]
    Unknown,
    Answers,
    /// The launcher did not respond, for the given reason.
    Silent(String),
    /// The launcher is running, but has not started etcd.
    Waits,
    /// The server at that address presented a certificate from another cluster.
    Foreign(String),
}

/// The measured offset of another server's clock from the local clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockDifference {
    /// The offset in milliseconds. It is positive if the other clock is ahead.
    pub millis: i64,
    /// The maximum error of the measurement.
    pub error: Duration,
}

/// Counts the most recent short requests to a server, to detect packet loss.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecentRequests {
    pub sent: usize,
    /// The number of requests that got no response, or that took long enough to suggest a TCP retransmission.
    pub late: usize,
}

/// One server's observations of a server in the cluster, covering both its etcd member and its launcher.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedServer {
    pub member: Member,
    /// Whether etcd has a leader, even if it is not responding to clients. This is only set for the local server, and
    /// is `None` if it is unknown.
    pub has_leader: Option<bool>,
    pub launcher: LauncherReachability,
    /// The URL of the server's control API.
    pub control_url: Option<String>,
    /// The most severe problem that the server reports in its own status.
    pub own_problem: Option<HealthProblem>,
    pub clock: Option<ClockDifference>,
    pub round_trip: Option<Duration>,
    pub requests: RecentRequests,
    /// How long the member has been a learner.
    pub learner_for: Option<Duration>,
}

impl ObservedServer {
    /// Returns the server's node name, or its member ID if it has no name yet.
    #[must_use]
    pub fn node(&self) -> &str {
        self.member.name()
    }
}

/// Whether the cluster has a quorum, and can therefore commit writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumStatus {
    Present,
    /// No responding member has a leader, including the local member.
    Lost,
    /// No member is serving, and it is unknown whether the local member has a leader.
    Unknown,
}

/// Determines whether the cluster has a quorum.
///
/// A member only has a leader while a quorum of voters keeps responding to that leader, because etcd runs Raft with
/// `CheckQuorum`. An unreachable client port is weaker evidence. etcd only opens the port once it has joined the
/// cluster, and a certificate problem can also lock the launcher out.
#[must_use]
pub fn quorum_seen(servers: &[ObservedServer]) -> QuorumStatus {
    let own = servers.iter().find(|server| server.member.is_self).and_then(|server| server.has_leader);
    if own == Some(true) || servers.iter().any(|server| server.member.serves()) {
        QuorumStatus::Present
    } else if own == Some(false) {
        QuorumStatus::Lost
    } else {
        QuorumStatus::Unknown
    }
}

/// Returns the size of the cluster, counting the voters that are serving as reachable.
///
/// Having fewer reachable voters than a quorum does not prove that the quorum is lost. Use [`quorum_seen`] for that.
#[must_use]
pub fn size(servers: &[ObservedServer]) -> ClusterSize {
    ClusterSize::of(servers.iter().map(|server| &server.member))
}

/// Returns true if the other voters that are serving form a quorum without this server.
#[must_use]
pub fn others_serve(servers: &[ObservedServer]) -> bool {
    let serving = servers
        .iter()
        .filter(|server| !server.member.is_self && server.member.votes() && server.member.serves())
        .count();
    servers.len() > 1 && serving >= size(servers).quorum()
}

/// Returns the problems of the cluster, with causes before their consequences. A single server has no cluster problems.
///
/// `heartbeat` is the cluster's Raft heartbeat interval.
#[must_use]
pub fn assess(servers: &[ObservedServer], heartbeat: Duration, invocation: &CliInvocation) -> Vec<HealthProblem> {
    if servers.len() < 2 {
        return Vec::new();
    }

    let own = servers.iter().find(|server| server.member.is_self);
    if let Some(own) =
        own.filter(|own| own.has_leader == Some(true) && servers.iter().all(|server| server.member.report.is_none()))
    {
        return vec![local_fault_problem(own, invocation)];
    }

    let others = || servers.iter().filter(|server| !server.member.is_self);
    let blocked = blocked_links(servers.iter().map(|server| &server.member));
    let connected = servers.iter().filter(|server| !is_cut_off_from_leader(&server.member, &blocked));
    let mut problems: Vec<_> = connected.filter_map(|server| stall_problem(server, invocation)).collect();

    problems.extend(blocked.into_iter().map(blocked_link_problem));
    problems.extend(quorum_problem(servers, invocation));
    problems.extend(
        others().filter(|server| !server.member.serves()).map(|server| unreachable_member_problem(server, invocation)),
    );
    problems.extend(others().filter(|server| server.member.serves()).filter_map(unreachable_launcher_problem));

    // Every member has the same alarms, and a server that is serving reports them itself.
    let mut has_alarm = own.is_some_and(|own| own.member.serves());
    for failure in
        others().filter(|server| server.member.serves()).filter_map(|one| imminent_failure_problem(one, invocation))
    {
        let is_alarm =
            [ErrorCode::AlarmNoSpace, ErrorCode::AlarmCorrupt, ErrorCode::AlarmOther].contains(&failure.code);
        if !(is_alarm && std::mem::replace(&mut has_alarm, true)) {
            problems.push(failure);
        }
    }

    problems.extend(servers.iter().filter_map(|server| stuck_learner_problem(server, invocation)));
    problems.extend(duplicate_name_problem(servers));
    problems.extend(others().filter_map(clock_skew_problem));
    problems.extend(mixed_versions_problem(servers, invocation));
    problems.extend(others().filter_map(|server| slow_network_problem(server, heartbeat)));
    problems
}

/// Reports that no member responds, although the local etcd has a leader. The fault must be local, such as an expired
/// certificate, so the state of the other servers is unknown.
fn local_fault_problem(own: &ObservedServer, invocation: &CliInvocation) -> HealthProblem {
    let why = own.member.reason.as_deref().unwrap_or("no response");
    let message =
        format!("this server cannot query any member, including its own etcd, although that etcd has a leader: {why}");
    let next = advise("diagnose this server", invocation.action(&["doctor"]));
    problem(HealthCondition::Degraded, ErrorCode::MemberUnreachable, message, next).about(own.node())
}

/// Reports a cluster that has lost its quorum, or that would lose it after one more failure.
fn quorum_problem(servers: &[ObservedServer], invocation: &CliInvocation) -> Option<HealthProblem> {
    let size = size(servers);
    if size.shares_database {
        return None;
    }

    let ClusterSize { voters, reachable, dependable, .. } = size;
    let down: Vec<&ObservedServer> = servers
        .iter()
        .filter(|server| server.member.votes() && !server.member.serves() && !server.member.is_self)
        .collect();
    match quorum_seen(servers) {
        QuorumStatus::Lost => return Some(no_quorum_problem(&down, invocation)),
        // The reason why the local etcd does not respond is reported separately.
        QuorumStatus::Unknown => return None,
        QuorumStatus::Present if size.failures_tolerated() > 0 => return None,
        QuorumStatus::Present => {}
    }

    let names: Vec<&str> = down.iter().map(|server| server.node()).collect();
    let third = "if a server was left out of a restore or reset, start it. Otherwise, add another server: set \
         `server` and `token` in its configuration, and start it";
    let (message, next) = match (voters, down.first()) {
        (1, _) => (
            "the cluster cannot tolerate a failure: it has only one voting member, and the other members are learners"
                .to_owned(),
            third.into(),
        ),
        (2, _) => (
            "the cluster cannot tolerate a failure: it has two voting members, and quorum requires both".to_owned(),
            third.into(),
        ),
        (_, Some(first)) if !size.has_quorum() => (
            format!(
                "only {reachable} of {voters} voting members can be reached from this server, and quorum requires {}: \
                 {} {} not responding",
                size.quorum(),
                listed(&names),
                singular_or_plural(&names, "is", "are")
            ),
            advise(
                &format!("check whether each of these servers is running, for example on {}", first.node()),
                check_service(first.node()),
            ),
        ),
        (_, Some(_)) => (
            format!(
                "the cluster cannot tolerate another failure: quorum requires {} of {voters} voting members, and {} \
                 {} not serving",
                size.quorum(),
                listed(&names),
                singular_or_plural(&names, "is", "are")
            ),
            restore_redundancy_step(&down, invocation),
        ),
        (_, None) if dependable < reachable => (
            format!(
                "the cluster cannot tolerate a failure: quorum requires {} of {voters} voting members, and only \
                 {dependable} can be relied on to commit writes",
                size.quorum()
            ),
            "do not stop a working server until the other problems are fixed".into(),
        ),
        (_, None) => (
            format!(
                "the cluster cannot tolerate another failure: {reachable} of {voters} voting members are serving, \
                 and this server is not"
            ),
            advise("check this server's log", AdvisedAction::service(ServiceVerb::Log)),
        ),
    };

    Some(problem(HealthCondition::Degraded, ErrorCode::NoFailureTolerated, message, next))
}

/// Checks whether a follower's link to the leader is blocked, which explains why it makes no progress.
fn is_cut_off_from_leader(member: &Member, blocked: &[BlockedLink<'_>]) -> bool {
    let has_leader = |link: &BlockedLink<'_>| [link.from.role, link.to.role].contains(&MemberRole::Leader);
    member.role != MemberRole::Leader && blocked.iter().any(|link| link.involves(member) && has_leader(link))
}

fn stall_problem(server: &ObservedServer, invocation: &CliInvocation) -> Option<HealthProblem> {
    if !server.member.serves() {
        return None;
    }

    let node = server.node();
    let stall = server.member.faults.stall?;

    let remove = invocation.action(&["member", "remove", node]).when(ActionCondition::ServersLost);
    let port = if stall == MemberStall::Raft { ", and check that the other servers reach its peer port" } else { "" };
    let text = format!(
        "check the data disk of {node}, for example with dmesg and iostat -x{port}. If the fault cannot be repaired, \
         remove that server: {remove}"
    );
    let message = format!("{node} cannot persist writes: {}", stall.evidence());
    Some(problem(HealthCondition::Degraded, ErrorCode::MemberStalled, message, Advice::new(text, [remove])).about(node))
}

fn blocked_link_problem(link: BlockedLink<'_>) -> HealthProblem {
    let from = link.from.name();
    let to = link.to.name();
    let url = escape_control(&link.failure.url);
    let reason = escape_control(&link.failure.reason);
    let message = format!("{from} cannot connect to the peer port of {to} at {url}: {reason}");
    let next = format!("check the firewalls and routes between {from} and {to}");
    problem(HealthCondition::Degraded, ErrorCode::PeerLinkBlocked, message, next).about(to)
}

fn check_service(node: &str) -> AdvisedAction {
    AdvisedAction::service_on(node, ServiceVerb::Status)
}

/// Returns `one` if there is exactly one node, and `several` otherwise.
fn singular_or_plural<'a>(nodes: &[&str], one: &'a str, several: &'a str) -> &'a str {
    if nodes.len() == 1 { one } else { several }
}

/// Splits the node names into those whose launcher does not respond and those whose launcher does.
fn split_by_launcher_reachability<'a>(down: &[&'a ObservedServer]) -> (Vec<&'a str>, Vec<&'a str>) {
    let names = |does_answer: bool| {
        let is_wanted =
            |server: &&ObservedServer| matches!(server.launcher, LauncherReachability::Answers) == does_answer;
        down.iter().copied().filter(is_wanted).map(ObservedServer::node).collect()
    };
    (names(false), names(true))
}

/// Reports a lost quorum, and advises checking the other servers before a reset.
///
/// A network partition looks exactly like the failure of all other servers. A reset on a partitioned server would start
/// a second incarnation of a cluster that is still serving.
fn no_quorum_problem(down: &[&ObservedServer], invocation: &CliInvocation) -> HealthProblem {
    let (silent, running) = split_by_launcher_reachability(down);
    let names = listed(&silent);
    let in_words = |one, several| singular_or_plural(&silent, one, several);
    let reset = invocation.action(&["restore"]).when(ActionCondition::ServersLost);
    let log = AdvisedAction::service(ServiceVerb::Log);

    if down.iter().any(|server| server.member.is_unmanaged) {
        let message = format!("this server has no quorum, because {names} {} not responding", in_words("is", "are"));
        return problem(HealthCondition::Unhealthy, ErrorCode::NoQuorum, message, unmanaged_step(down));
    }

    let (seen, next) = match silent.first().map(|first| format!("on {first}: {}", check_service(first))) {
        None => (
            format!("etcd has no leader, here or on {}", listed(&running)),
            format!(
                "wait a few seconds for a leader election. If there is still no leader, check the log on each \
                 server: {log}"
            ),
        ),
        Some(look) if down.iter().all(|server| matches!(server.launcher, LauncherReachability::Waits)) => (
            format!("{names} {} not started etcd", in_words("is running but has", "are running but have")),
            format!(
                "check what {waiting} for {look}. If {waiting} for this server because of missing or older data, \
                 reset this server so that the other servers can join it: {reset}",
                waiting = in_words("it is waiting", "they are waiting")
            ),
        ),
        Some(look) => (
            format!("{names} {} not responding", in_words("is", "are")),
            format!(
                "{}. If {} permanently lost, run this here: {reset}. If this server may only be cut off from the \
                 network, wait instead, and check {look}",
                start_step(&silent),
                if silent.len() == 2 { "both are" } else { in_words("it is", "they are") }
            ),
        ),
    };

    let message = format!("this server has no quorum, because {seen}");
    let actions = silent.iter().map(|node| check_service(node)).chain([if silent.is_empty() { log } else { reset }]);
    problem(HealthCondition::Unhealthy, ErrorCode::NoQuorum, message, Advice::new(next, actions))
}

/// Returns the sentence that asks for the `silent` servers to be started.
fn start_step(silent: &[&str]) -> String {
    let step = format!("start quorate on {}", listed(silent));
    // The command that starts a container also restarts it, which would stop a server that is only cut off.
    if container_runtime().is_some() { step } else { format!("{step}: {}", AdvisedAction::service(ServiceVerb::Start)) }
}

/// Returns the next step if some of the servers that are `down` have not been adopted.
fn unmanaged_step(down: &[&ObservedServer]) -> Advice {
    let nodes: Vec<&str> = down.iter().filter(|one| one.member.is_unmanaged).map(|one| one.node()).collect();
    let text = format!(
        "quorate does not run {0}, so check the etcd service there. If you are adopting {0}, start quorate there",
        listed(&nodes)
    );
    text.into()
}

/// Returns the next step that lets the cluster tolerate a failure again. `down` must not be empty.
fn restore_redundancy_step(down: &[&ObservedServer], invocation: &CliInvocation) -> Advice {
    if down.iter().any(|server| server.member.is_unmanaged) {
        return unmanaged_step(down);
    }
    let (silent, _) = split_by_launcher_reachability(down);
    if let Some(foreign) = down.iter().find(|server| matches!(server.launcher, LauncherReachability::Foreign(_))) {
        return rejoin_step(foreign.node(), invocation);
    }
    match silent.first() {
        Some(first) => {
            let remove = invocation.action(&["member", "remove", first]).when(ActionCondition::ServersLost);
            let text = format!(
                "{}. If {first} is permanently lost, remove it: {remove}. If it may only be cut off from the network, \
                 check on {first}: {}",
                start_step(&silent),
                check_service(first)
            );
            Advice::new(text, silent.iter().map(|node| check_service(node)).chain([remove]))
        }
        // The launcher is running, so the server's own problem needs to be fixed.
        None => down.first().map_or_default(|server| unhealthy_etcd_step(server, invocation)),
    }
}

/// Returns the next step for a server that now belongs to another cluster. This happens if the first server loses its
/// disk while `cluster-init` is still in its configuration.
fn rejoin_step(node: &str, invocation: &CliInvocation) -> Advice {
    let rejoin = AdvisedAction::quorate_on(node, ["server", "--rejoin"]);
    let rejoin = rejoin.when(ActionCondition::Reconfigured).while_stopped();
    let text = format!(
        "if {node} has lost its data, make it rejoin this cluster. In its configuration, replace `cluster-init` with \
         `server`, set to the URL of another server. Set `token` to the output of this command on this server: {}. \
         Then run on {node}: {rejoin}",
        invocation.action(&["token", "show"]),
    );
    Advice::new(text, rejoin.actions)
}

/// Returns the next step for a server whose launcher responds, but whose etcd is unhealthy.
fn unhealthy_etcd_step(server: &ObservedServer, invocation: &CliInvocation) -> Advice {
    let node = server.node();
    match (&server.own_problem, &server.control_url) {
        (Some(HealthProblem { next: Some(next), actions, .. }), _) => {
            let there = |one: AdvisedAction| AdvisedAction { server: one.server.or(Some(node.to_owned())), ..one };
            Advice { text: on(node, next), actions: actions.iter().cloned().map(there).collect() }
        }
        (_, Some(url)) => advise("check its status", invocation.action(&["status", &format!("--etcd-server={url}")])),
        (_, None) => advise(&format!("on {node}"), check_service(node)),
    }
}

fn unreachable_member_problem(server: &ObservedServer, invocation: &CliInvocation) -> HealthProblem {
    let node = server.node();
    let why = server.member.reason.as_deref().unwrap_or("no response");

    let (message, next) = match (&server.launcher, &server.own_problem) {
        _ if server.member.is_unmanaged => (format!("{node} is unreachable: {why}"), unmanaged_step(&[server])),
        (LauncherReachability::Answers, Some(own)) => {
            (format!("etcd on {node} is not serving: {}", own.message), unhealthy_etcd_step(server, invocation))
        }
        (LauncherReachability::Answers, None) => (
            format!("quorate is running on {node}, but its etcd is unreachable: {why}"),
            unhealthy_etcd_step(server, invocation),
        ),
        (LauncherReachability::Foreign(why), _) => (
            format!("{node} belongs to another cluster: its certificate was not issued by this cluster's CA ({why})"),
            rejoin_step(node, invocation),
        ),
        (LauncherReachability::Waits, _) => (
            format!("{node} is running but has not started etcd"),
            advise(&format!("check what it is waiting for on {node}"), check_service(node)),
        ),
        (LauncherReachability::Silent(_) | LauncherReachability::Unknown, _) => (
            format!("{node} is unreachable: {why}"),
            Advice::new(
                format!(
                    "check whether quorate is running on {node}: {}. If it is, check the network connection to that server",
                    check_service(node)
                ),
                [check_service(node)],
            ),
        ),
    };

    problem(HealthCondition::Degraded, ErrorCode::MemberUnreachable, message, next).about(node)
}

/// Reports a server whose etcd still responds but is about to fail, for example because its data is gone or its disk is
/// full.
fn imminent_failure_problem(server: &ObservedServer, invocation: &CliInvocation) -> Option<HealthProblem> {
    // The member is serving now, so earlier reports that it was not serving or had no leader are stale.
    let is_over = |code| [ErrorCode::EtcdNotServing, ErrorCode::NoQuorum].contains(&code);
    let own = server.own_problem.as_ref();
    let own =
        own.filter(|own| own.condition == HealthCondition::Unhealthy && own.about.is_none() && !is_over(own.code))?;
    let message = format!("{} is unhealthy: {}", server.node(), own.message);
    Some(
        problem(HealthCondition::Degraded, own.code, message, unhealthy_etcd_step(server, invocation))
            .about(server.node()),
    )
}

fn unreachable_launcher_problem(server: &ObservedServer) -> Option<HealthProblem> {
    let (LauncherReachability::Silent(why) | LauncherReachability::Foreign(why)) = &server.launcher else {
        return None;
    };
    let node = server.node();
    let found = problem(
        HealthCondition::Degraded,
        ErrorCode::LauncherUnreachable,
        format!("quorate on {node} is not responding, although its etcd is serving: {why}"),
        Advice::new(
            format!(
                "on {node}: {}. Also check that its supervisor-port is reachable from this server",
                check_service(node)
            ),
            [check_service(node)],
        ),
    );
    Some(found.about(node))
}

fn stuck_learner_problem(server: &ObservedServer, invocation: &CliInvocation) -> Option<HealthProblem> {
    let waited = server.learner_for.filter(|waited| *waited > STUCK_LEARNER_THRESHOLD)?;
    let node = server.node();
    let log = AdvisedAction::service_on(node, ServiceVerb::Log);
    let remove = invocation.action(&["member", "remove", node]).when(ActionCondition::ServersLost);
    let found = problem(
        HealthCondition::Degraded,
        ErrorCode::LearnerPresent,
        format!(
            "{node} has been a learner for {} s; it cannot vote, and no other server can join until it is promoted",
            waited.as_secs()
        ),
        Advice::new(
            format!("check the log on {node}: {log}. If the learner makes no progress, remove it: {remove}"),
            [log, remove],
        ),
    );
    Some(found.about(node))
}

fn duplicate_name_problem(servers: &[ObservedServer]) -> Option<HealthProblem> {
    let same = check_names(servers.iter().filter(|server| server.member.serves()).map(ObservedServer::node)).err()?;
    Some(problem(HealthCondition::Degraded, same.code(), same.to_string(), same.next_step()?))
}

fn clock_skew_problem(server: &ObservedServer) -> Option<HealthProblem> {
    let ClockDifference { millis, error } = server.clock?;
    let offset = Duration::from_millis(millis.unsigned_abs());
    if offset.saturating_sub(error) <= MAX_CLOCK_SKEW {
        return None;
    }
    let node = server.node();
    let seconds = offset.as_secs_f64();
    let direction = if millis > 0 { "ahead of" } else { "behind" };
    let found = problem(
        HealthCondition::Degraded,
        ErrorCode::ClockOffset,
        format!("the clock on {node} is {seconds:.1} s {direction} this server's clock"),
        "synchronize both clocks, for example with chrony, and check the result with timedatectl".to_owned(),
    );
    Some(found.about(node))
}

/// Reports members that run different minor versions of etcd.
fn mixed_versions_problem(servers: &[ObservedServer], invocation: &CliInvocation) -> Option<HealthProblem> {
    let mut nodes: BTreeMap<(u32, u32), Vec<&str>> = BTreeMap::new();
    for server in servers {
        if let Some(EtcdVersion { major, minor, .. }) = server.member.version() {
            nodes.entry((major, minor)).or_default().push(server.node());
        }
    }
    if nodes.len() < 2 {
        return None;
    }

    let oldest = nodes.values().next().map_or_default(|on| listed(on));
    let each = nodes.iter().map(|((major, minor), on)| format!("{major}.{minor} on {}", listed(on)));
    Some(problem(
        HealthCondition::Degraded,
        ErrorCode::EtcdMinorsDiffer,
        format!("the members run different minor versions of etcd: {}", each.collect::<Vec<_>>().join("; ")),
        format!(
            "to finish the upgrade, select the newer version on {oldest} with etcd-version or etcd-binary. To go back, \
             select the older version on every server instead. Then restart all servers, one at a time: {}{}",
            invocation.command("rolling-restart"),
            if nodes.contains_key(&(3, 4)) {
                ". If etcd authentication is enabled, stop all servers first and then start them instead"
            } else {
                ""
            }
        ),
    ))
}

/// Reports a round trip that takes longer than the `heartbeat` interval or, failing that, signs of packet loss.
fn slow_network_problem(server: &ObservedServer, heartbeat: Duration) -> Option<HealthProblem> {
    let node = server.node();
    let RecentRequests { sent, late } = server.requests;

    if let Some(taken) = server.round_trip.filter(|taken| *taken > heartbeat) {
        let taken = taken.as_millis();
        let allowed = heartbeat.as_millis();
        let found = problem(
            HealthCondition::Degraded,
            ErrorCode::PeerRoundTrip,
            format!(
                "the round-trip time to {node} is {taken} ms, which exceeds the heartbeat interval of {allowed} ms"
            ),
            "on every server, raise etcd-heartbeat-interval to the round-trip time, and etcd-election-timeout to ten \
             times that value"
                .to_owned(),
        );
        return Some(found.about(node));
    }

    // The round-trip time is the minimum over successful requests, so it does not reveal packet loss.
    if late < MIN_LATE_REQUESTS || late * LATE_REQUESTS_ONE_IN < sent {
        return None;
    }

    let found = problem(
        HealthCondition::Degraded,
        ErrorCode::PeerRoundTrip,
        format!("{late} of the last {sent} requests to {node} were slow or timed out, which suggests packet loss"),
        "check the load on both servers, and check the network between them for errors and dropped packets: ip -s link"
            .to_owned(),
    );
    Some(found.about(node))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::fixtures::{running, servers};

    const HEARTBEAT: Duration = Duration::from_millis(100);

    fn found(servers: &[ObservedServer]) -> Vec<&'static str> {
        let problems = assess(servers, HEARTBEAT, &CliInvocation::default());
        assert!(problems.iter().all(|problem| problem.next.is_some()));
        problems.iter().map(|problem| problem.code.name()).collect()
    }

    #[test]
    fn what_a_cluster_survives_is_said() {
        let (lost, risk, down) = ("no-quorum", "no-failure-tolerated", "member-unreachable");
        let table: &[(&str, &[&str])] = &[
            ("V", &[]),
            ("v", &[]),
            ("VL", &[risk]),
            ("VV", &[risk]),
            ("VVL", &[risk]),
            ("VVV", &[]),
            ("VVv", &[risk, down]),
            // A leader proves that there is a quorum, even if voters do not respond. After a reset, a new voter takes
            // several seconds to open its client port.
            ("Vv", &[risk, down]),
            ("Vvv", &[risk, down, down]),
            ("xVv", &[risk, down]),
            // If the local etcd does not respond, for example because of an expired certificate, the quorum is unknown.
            ("vvv", &[down, down]),
            ("vxx", &[down, down]),
            ("xxv", &[lost, down, down]),
            ("xvv", &[lost, down, down]),
            ("vVV", &[risk]),
            ("VVVV", &[]),
            ("VVVv", &[risk, down]),
            ("VVVVv", &[down]),
            ("VVVvv", &[risk, down, down]),
        ];
        for (text, expected) in table {
            assert_eq!(found(&servers(text)), *expected, "{text}");
        }
    }

    #[test]
    fn blocked_link_to_the_leader_is_not_blamed_on_the_disk() {
        for (stall, from, expected) in [
            (MemberStall::Raft, 1, &["peer-link-blocked", "no-failure-tolerated"][..]),
            (MemberStall::Raft, 2, &["member-stalled", "peer-link-blocked", "no-failure-tolerated"]),
            (MemberStall::Disk, 1, &["member-stalled", "no-failure-tolerated"]),
        ] {
            let members = crate::fixtures::with_blocked_links(crate::fixtures::members("VVV"), &[[from, 3]]);
            let mut all: Vec<_> =
                servers("VVV").into_iter().zip(members).map(|(one, member)| ObservedServer { member, ..one }).collect();
            all[2].member.faults.stall = Some(stall);
            assert_eq!(found(&all), expected, "{stall:?} {from}");
        }
    }

    #[test]
    fn what_needs_attention_in_a_cluster_that_survives_a_failure() {
        type Change = fn(&mut ObservedServer);
        let clock = |millis, error| Some(ClockDifference { millis, error: Duration::from_millis(error) });
        let table: &[(Change, &[&str])] = &[
            (|_| {}, &[]),
            (|one| one.member.node = "node1".into(), &["node-name-taken"]),
            (|one| one.launcher = LauncherReachability::Unknown, &[]),
            (|one| one.launcher = LauncherReachability::Silent("late".into()), &["launcher-unreachable"]),
            (|one| one.round_trip = Some(HEARTBEAT), &[]),
            (|one| one.round_trip = Some(HEARTBEAT * 2), &["peer-round-trip"]),
            (|one| one.requests = RecentRequests { sent: 20, late: 2 }, &[]),
            (|one| one.requests = RecentRequests { sent: 20, late: 5 }, &["peer-round-trip"]),
            (|one| one.learner_for = Some(STUCK_LEARNER_THRESHOLD), &[]),
            (|one| one.learner_for = Some(STUCK_LEARNER_THRESHOLD * 2), &["learner-present"]),
            (|one| one.member.report = Some(running("3.5.1")), &[]),
            (|one| one.member.report = Some(running("3.6.1")), &["etcd-minors-differ"]),
            (|one| one.member.report = None, &[]),
        ];
        for (number, (change, expected)) in table.iter().enumerate() {
            let mut all = servers("VVV");
            change(&mut all[2]);
            assert_eq!(found(&all), *expected, "{number}");
        }
        for (difference, is_problem) in
            [(clock(1000, 0), false), (clock(1001, 0), true), (clock(-5000, 10), true), (clock(2000, 1500), false)]
        {
            let mut all = servers("VVV");
            all[1].clock = difference;
            assert_eq!(found(&all) == ["clock-offset"], is_problem, "{difference:?}");
        }
        let mut all = servers("VVV");
        all[1].clock = clock(-2500, 0);
        let message = &assess(&all, HEARTBEAT, &CliInvocation::default())[0].message;
        assert_eq!(message, "the clock on node2 is 2.5 s behind this server's clock");
    }

    /// A reset on a partitioned server takes the cluster over from the majority, so it is never the first advice.
    #[test]
    fn reset_is_only_advised_for_lost_servers_and_with_a_warning_about_the_network() {
        let found = assess(&servers("xvv"), HEARTBEAT, &CliInvocation::default()).remove(0);
        let next = found.next.unwrap();
        let order = [
            "systemctl start quorate-server",
            "permanently lost",
            "quorate restore",
            "network, wait",
            "check on node2",
        ];
        let places = order.map(|part| next.find(part).unwrap_or_else(|| panic!("{part} in {next}")));
        assert!(places.is_sorted(), "{next}");
    }

    /// If a server has created a new cluster on a replaced disk, the other servers must not blame the network.
    #[test]
    fn a_server_with_another_cluster_is_distinguished_from_one_that_is_off() {
        let mut all = servers("VVv");
        all[2].launcher = LauncherReachability::Foreign("UnknownIssuer".into());
        let problems = assess(&all, HEARTBEAT, &CliInvocation::default());
        assert!(
            problems.iter().any(|found| found.message.starts_with("node3 belongs to another cluster")),
            "{problems:?}"
        );
        let next = problems.iter().map(|found| found.next.as_deref().unwrap_or_default());
        assert!(next.clone().all(|next| next.contains("on node3: ") && next.contains("cluster-init")), "{problems:?}");
    }

    #[test]
    fn a_launcher_that_can_ask_no_server_looks_for_the_fault_here() {
        let mut all = servers("vvv");
        all[0].has_leader = Some(true);
        let problems = assess(&all, HEARTBEAT, &CliInvocation::default());
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert!(problems[0].next.as_deref().unwrap().ends_with("quorate doctor"), "{problems:?}");
    }

    #[test]
    fn what_another_server_knows_of_itself_is_said_with_its_own_remedy() {
        let mut all = servers("VVx");
        let full = problem(HealthCondition::Unhealthy, ErrorCode::DiskFull, "0 B free".into(), "rm -r /old".to_owned());
        all[2].own_problem = Some(full);
        for found in assess(&all, HEARTBEAT, &CliInvocation::default()) {
            assert_eq!(found.next.as_deref(), Some("on node3: rm -r /old"), "{found:?}");
        }
        // The problem is also reported while the server's etcd still responds.
        let mut serving = servers("VVV");
        serving[2].own_problem.clone_from(&all[2].own_problem);
        assert_eq!(found(&serving), ["disk-full"]);
        all[2].own_problem = None;
        all[2].control_url = Some("https://10.0.0.3:9345".into());
        for found in assess(&all, HEARTBEAT, &CliInvocation::default()) {
            let next = "check its status: quorate status --etcd-server=https://10.0.0.3:9345";
            assert_eq!(found.next.as_deref(), Some(next), "{found:?}");
        }
    }

    proptest! {
        #[test]
        fn nothing_is_said_only_if_a_voter_may_fail(text in "[Vvx]{2,7}") {
            let all = servers(&text);
            let serving = all.iter().filter(|server| server.member.serves()).count();
            let survives = serving >= all.len() / 2 + 2;
            let is_known = serving > 0 || all[0].has_leader.is_some();
            let codes = found(&all);
            let says = codes.iter().any(|code| ["no-quorum", "no-failure-tolerated"].contains(code));
            prop_assert_eq!(says, !survives && is_known);
            prop_assert_eq!(codes.contains(&"no-quorum"), serving == 0 && all[0].has_leader == Some(false));
        }
    }
}
