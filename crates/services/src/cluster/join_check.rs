//! Checks in advance whether a new server could join.
//!
//! The check reports whether every server can reach the new peer URL, and which token prefix, etcd version and timing
//! the new server needs. It changes nothing.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::cluster::{AddCheckResponse, JoinRequirements, PeerProbeRequest, PeerProbeResult};
use quorate_api::endpoints;
use quorate_base::error::AppError;
use quorate_base::job::blocking;
use quorate_etcd::peer;
use quorate_etcd::peer::{PeerProbe, ProbeError};
use quorate_pki::{SERVER_CA, token};
use quorate_plan::join::CommonSettings;
use quorate_plan::membership::ListedMember;

use crate::cluster::join::AbsentVoters;
use crate::cluster::service::ClusterService;

/// Timeout for each server's probe, including that server's own retries.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);

/// Probes a peer URL from this server, and reports what is listening there.
pub async fn probe_peer_url(service: &ClusterService, request: &PeerProbeRequest) -> Result<PeerProbe, ProbeError> {
    peer::look(&service.context.data, &request.peer_url).await
}

/// Probes the peer URL from every server concurrently, and reports whether a new server could join with it.
///
/// # Errors
/// Fails if this server is not serving, its datastore does not support joins, or the URL is invalid.
pub async fn check(service: &Arc<ClusterService>, request: PeerProbeRequest) -> Result<AddCheckResponse, AppError> {
    service.check_joinable()?;
    let facts = service.facts()?;

    // Probe locally first, so that an invalid URL fails the whole request.
    let here = probe_peer_url(service, &request).await?;
    let others = facts.member_list.iter().filter(|member| member.id != facts.member_id);
    let mut answers = service.post_to_members(others, endpoints::PROBE_PEER, &request, PROBE_TIMEOUT).await?;

    let looked = |member: &ListedMember| {
        let (found, failure) = match answers.remove(&member.id) {
            None => (Some(here.clone()), None),
            Some(Ok(found)) => (Some(found), None),
            Some(Err(failure)) => (None, Some(failure.to_report())),
        };
        PeerProbeResult { node: service.context.node_of(member), found, failure }
    };
    let servers: Vec<PeerProbeResult> = facts.member_list.iter().map(looked).collect();

    let waits = AbsentVoters::default().describe(service, &facts.member_list).await;
    let wanted = request.peer_url.trim_end_matches('/');
    let has_it = |member: &&ListedMember| member.peer_urls.iter().any(|url| url.trim_end_matches('/') == wanted);
    let member = facts.member_list.iter().find(has_it).map(|member| member.name.clone());
    let is_ready = member.is_none()
        && waits.is_none()
        && servers.iter().all(|server| matches!(server.found, Some(PeerProbe::Free | PeerProbe::Joiner)));

    let CommonSettings { etcd_version, heartbeat, election } = service.settings();
    let authority = service.context.data.certificate(SERVER_CA).certificate;
    let hash = blocking(move || token::hash_of(&authority)).await?;
    let needs = JoinRequirements {
        token_prefix: hash.map(|hash| format!("K10{hash}"))?,
        etcd_version,
        heartbeat_ms: heartbeat,
        election_ms: election,
        db_size: u64::try_from(facts.db_size).unwrap_or(0),
    };

    Ok(AddCheckResponse { peer_url: request.peer_url, servers, member, waits, is_ready, needs })
}
