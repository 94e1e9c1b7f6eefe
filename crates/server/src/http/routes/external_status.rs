//! Fills in the parts of the status that describe an external etcd. It has no routes of its own.

use quorate_api::external::ExternalStatus;
use quorate_api::status::{ServerStatus, ServerView};
use quorate_base::clock;
use quorate_plan::cluster_health::ObservedServer;
use quorate_plan::condition::HealthCondition;
use quorate_plan::membership::ClusterSize;
use quorate_services::external::ExternalService;
use quorate_services::members::quorum_summary;

use crate::http::routes::cluster_status::server_view;

/// Replaces everything in `status` that would describe a local etcd process.
pub(super) fn describe_external(status: &mut ServerStatus, service: &ExternalService) {
    let view = service.view();
    let record = service.record();
    let external =
        ExternalStatus::new(&service.etcd.config, record.previous_cluster.map(|previous| previous.cluster_id));

    status.client_urls.clone_from(&external.endpoints);
    status.client_url = external.endpoints.first().cloned().unwrap_or_default();
    status.local_client_url.clone_from(&status.client_url);
    status.peer_url.clear();
    status.etcd.state = "external".into();
    status.etcd.version = view.version();
    status.cluster_id = Some(record.cluster_id).filter(|id| !id.is_empty());
    status.disk.fsync_p99_ms = None;

    let describe = |member: &quorate_plan::membership::Member| ServerView {
        health: member.serves().then_some(HealthCondition::Healthy),
        ..server_view(&ObservedServer { member: member.clone(), ..ObservedServer::default() }, None)
    };
    status.servers = view.members.iter().map(describe).collect();
    if let Some(member) = &mut status.member {
        member.name = status.servers.iter().find(|one| one.id == member.id).map_or_default(|one| one.name.clone());
    }
    status.servers_seen = view.taken.map(clock::rfc3339);

    status.size = quorum_summary(ClusterSize::of(&view.members));
    // A leader proves that there is a quorum, even if fewer voters are reachable from here.
    status.size.has_quorum = view.serving.is_some();
    status.failures_tolerated = status.size.failures_tolerated;

    status.external = Some(external);
}
