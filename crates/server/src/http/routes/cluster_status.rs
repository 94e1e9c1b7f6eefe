//! Builds the parts of the status and the metrics that describe all servers of the cluster. It has no routes of its
//! own.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};
use quorate_api::members::{MemberRole, QuorumSummary};
use quorate_api::status::{PolledStatus, Reachability, ServerStatus, ServerView};
use quorate_base::clock;
use quorate_etcd::settings::ListenAddresses;
use quorate_plan::cluster_health;
use quorate_plan::cluster_health::{LauncherReachability, ObservedServer};
use quorate_plan::membership::{ClusterSize, ListedMember, Member};
use quorate_services::cluster::poll::ServersView;
use quorate_services::state::ServerState;
use quorate_services::{condition, members};

/// Adds the list of servers, the cluster size and the number of tolerated failures to `status`.
pub(super) fn add_to_status(status: &mut ServerStatus, state: &ServerState, view: Option<&ServersView>) {
    status.servers = match view {
        Some(view) => {
            view.servers.iter().map(|seen| server_view(seen, view.statuses.get(&seen.member.listed.id))).collect()
        }
        None => status.member.as_ref().and_then(|_| own_server_view(state)).into_iter().collect(),
    };
    status.servers_seen = view.map(|view| clock::rfc3339(view.taken));
    status.size = quorum_summary(state, view);
    status.failures_tolerated = status.size.failures_tolerated;
    for server in status.servers.iter_mut().filter(|server| server.is_self) {
        // The other rows leave out the problems of the cluster too.
        server.health = Some(condition::assess_own(state).condition);
        server.version = Some(status.launcher.version.clone());
    }
}

/// Returns the size of the cluster. All counts are zero for a single server that is not serving.
fn quorum_summary(state: &ServerState, view: Option<&ServersView>) -> QuorumSummary {
    let single = || {
        let count = usize::from(state.context.facts().ok().is_some());
        ClusterSize { members: count, voters: count, reachable: count, dependable: count, shares_database: false }
    };
    members::quorum_summary(view.map_or_else(single, |view| cluster_health::size(&view.servers)))
}

/// Describes this server when there is no view of the cluster. Returns `None` if its etcd is not healthy.
fn own_server_view(state: &ServerState) -> Option<ServerView> {
    let facts = state.context.facts().ok()?;
    let listed = facts.member_list.iter().find(|listed| listed.id == facts.member_id)?;
    Some(ServerView {
        node: state.context.config.node_name.clone(),
        id: facts.member_id.clone(),
        name: listed.name.clone(),
        role: if facts.is_leader { MemberRole::Leader } else { MemberRole::Voter },
        is_self: true,
        reachable: Reachability::ControlApi,
        control_url: state.cluster.control_url(),
        peer_urls: listed.peer_urls.clone(),
        client_urls: listed.client_urls.clone(),
        etcd_version: Some(facts.version),
        revision: Some(facts.revision),
        raft_lag: Some(0),
        db_size: Some(facts.db_size),
        db_in_use: Some(facts.db_in_use),
        ..ServerView::default()
    })
}

/// Describes one server. `status` is the response of its launcher, if any.
pub(super) fn server_view(seen: &ObservedServer, status: Option<&PolledStatus>) -> ServerView {
    let Member { listed, node, is_self, is_unmanaged, role, report, reason, lag, .. } = seen.member.clone();

    let said = if seen.member.serves() { status.and_then(|status| status.member.as_ref()) } else { None };
    let numbers = report.as_ref().map(|report| [report.revision, report.db_size, report.db_in_use]);
    let numbers = numbers.or(said.map(|said| [said.revision, said.db_size, said.db_in_use]));
    let [revision, db_size, db_in_use] = numbers.map_or_default(|all| all.map(Some));

    let (reachable, silent) = match &seen.launcher {
        LauncherReachability::Answers => (Reachability::ControlApi, None),
        _ if report.is_none() => (Reachability::No, None),
        LauncherReachability::Unknown | LauncherReachability::Waits => (Reachability::Etcd, None),
        LauncherReachability::Silent(why) | LauncherReachability::Foreign(why) => {
            (Reachability::Etcd, Some(format!("its control API is not responding: {why}")))
        }
    };

    ServerView {
        node,
        id: listed.id,
        name: listed.name,
        role,
        is_learner: listed.is_learner,
        is_self,
        reachable,
        is_unmanaged,
        reason: reason.or(silent),
        health: status.map(|status| status.health),
        control_url: seen.control_url.as_ref().and_then(|url| url.parse().ok()),
        peer_urls: listed.peer_urls,
        client_urls: listed.client_urls,
        version: status.map(|status| status.launcher.version.clone()),
        etcd_version: report.map(|report| report.version),
        revision,
        raft_lag: lag,
        db_size,
        db_in_use,
        round_trip_ms: seen.round_trip.map(|taken| (taken.as_secs_f64() * 100_000.0).round() / 100.0),
        clock_offset_ms: seen.clock.map(|clock| clock.millis),
        certificates: status.map_or_default(|status| status.certificates.clone()),
        last_snapshot: status.and_then(|status| status.snapshots.last_good.clone()),
        is_listing_snapshots: status.is_some_and(|status| status.snapshots.is_unlisted),
        last_upload: status.and_then(|status| status.snapshots.s3.as_ref()?.last.clone()),
    }
}

/// Returns the URLs for clients: this server's local URL, followed by the URLs of the other voters.
pub(super) fn client_urls(state: &ServerState) -> Vec<String> {
    let local = ListenAddresses::local_client_url(&state.context.config);
    let (own, members): (String, Vec<ListedMember>) = match (state.context.facts().ok(), state.view.latest()) {
        (Some(facts), _) => (facts.member_id, facts.member_list),
        (None, Some(view)) => {
            let own = view.members().find(|member| member.is_self).map(|member| member.listed.id.clone());
            (own.unwrap_or_default(), view.members().map(|member| member.listed.clone()).collect())
        }
        (None, None) => return vec![local],
    };
    state.incarnation.borrow().client_urls(&state.context, local, &own, &members)
}

type Labels = [(&'static str, String); 1];

/// Registers the cluster-wide metrics.
pub(super) fn register_metrics(registry: &mut Registry, state: &ServerState) {
    let view = state.view.latest();
    let size = quorum_summary(state, view.as_deref());
    let reachable =
        view.as_ref().map_or(size.reachable, |view| view.members().filter(|member| member.serves()).count());
    let external = state.context.external.as_ref().map(|service| service.view());
    let (size, reachable) = external.as_ref().map_or((size, reachable), |view| {
        let serving = view.members.iter().filter(|member| member.serves());
        (members::quorum_summary(ClusterSize::of(&view.members)), serving.count())
    });
    let is_tolerance_known = external.is_none_or(|view| view.is_complete);

    for (name, help, count) in [
        ("cluster_members", "Number of members, including learners", size.members),
        ("cluster_voters", "Number of voting members", size.voters),
        ("cluster_learners", "Number of learners", size.members - size.voters),
        ("cluster_reachable", "Number of members whose etcd responds to this server and has a leader", reachable),
        (
            "cluster_failures_tolerated",
            "Number of additional voting members that the cluster can lose",
            size.failures_tolerated,
        ),
    ] {
        if name == "cluster_failures_tolerated" && !is_tolerance_known {
            continue;
        }
        let gauge = Gauge::<i64>::default();
        gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
        registry.register(name, help, gauge);
    }

    let help = "Number of leader changes seen by this server's health check";
    registry.register("cluster_leader_changes", help, ConstCounter::new(state.view.leader_changes()));

    let round_trips = Family::<Labels, Gauge<f64, AtomicU64>>::default();
    let offsets = Family::<Labels, Gauge<f64, AtomicU64>>::default();
    for server in view.iter().flat_map(|view| &view.servers) {
        let Some(round_trip) = server.round_trip else { continue };
        let labels = [("node", server.node().to_owned())];
        round_trips.get_or_create(&labels).set(round_trip.as_secs_f64());
        if let Some(clock) = server.clock {
            #[allow(clippy::cast_precision_loss, reason = "Prometheus counts in floats")]
            offsets.get_or_create(&labels).set(clock.millis as f64 / 1000.0);
        }
    }

    let help = "Round-trip time to another server's control API";
    registry.register_with_unit("cluster_server_round_trip", help, Unit::Seconds, round_trips);
    let help = "How far another server's clock is ahead of this server's clock";
    registry.register_with_unit("cluster_server_clock_offset", help, Unit::Seconds, offsets);
}
