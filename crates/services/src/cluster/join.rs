//! Handles another server's request to join the cluster.
//!
//! This server checks that the joiner's settings are compatible and that the voters can reach it, and only then adds it
//! as a learner. A join that fails these checks changes nothing. Learners do not count towards the quorum, so a join
//! cannot take down a single-server cluster.

use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_adoption::UnmanagedMembers;
use quorate_api::cluster::{AbortJoinRequest, JoinRequest, JoinResponse, JoinerProbeRequest};
use quorate_api::endpoints;
use quorate_base::datastore_endpoint::EtcdUrl;
use quorate_base::error::{AppError, ErrorCode, ErrorReport, system_error};
use quorate_base::shell::quote;
use quorate_base::{clock, faults, random};
use quorate_etcd::client::EtcdClient;
use quorate_etcd::members::MembershipRefusal;
use quorate_etcd::peer;
use quorate_plan::command::CliInvocation;
use quorate_plan::etcd_version::changes_passwords;
use quorate_plan::join;
use quorate_plan::join::{CommonSettings, JoinStep};
use quorate_plan::membership::{ListedMember, Member, member_number, quorum};
use quorate_recovery::adopt::resolve;

use crate::agreement::splits::{is_side_being_removed, open_split};
use crate::cluster::error::ClusterError;
use crate::cluster::service::ClusterService;
use crate::{members, upgrade};

/// How long a join is retried while etcd rejects it for a temporary reason.
const JOIN_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a successful probe from all voters stays valid, provided that the member list does not change.
const PROBE_TTL: Duration = Duration::from_secs(10);
/// How often the voters are polled while etcd rejects the join.
const VOTER_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Delay between attempts to add the learner.
const RETRY_DELAY: Duration = Duration::from_millis(400);

/// Decrements the number of joins in progress when it is dropped.
struct JoinCountGuard<'a>(&'a ClusterService);

impl Drop for JoinCountGuard<'_> {
    fn drop(&mut self) {
        self.0.joining.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Adds the requesting server to the cluster as a learner, replacing its previous member if it has one. `progress`
/// receives a description of what the join is waiting for.
pub async fn join(
    service: &ClusterService,
    request: &JoinRequest,
    progress: impl Fn(String),
) -> Result<JoinResponse, AppError> {
    service.check_joinable()?;
    let others = service.joining.fetch_add(1, Ordering::Relaxed);
    let _counted = JoinCountGuard(service);

    let facts = service.facts()?;
    require_managed_host(service, &facts.member_list, request).await?;

    let theirs = CommonSettings {
        etcd_version: request.etcd_version,
        heartbeat: request.heartbeat_ms,
        election: request.election_ms,
    };
    // During an upgrade, the member with the oldest etcd determines which versions may join.
    let mut ours = service.settings();
    for (_, version) in upgrade::member_versions(&service.context, &facts.member_list).await {
        ours.etcd_version = ours.etcd_version.min(version);
    }
    join::compare(&theirs, &ours)?;

    let has_authentication = changes_passwords(ours.etcd_version, theirs.etcd_version)
        && upgrade::has_authentication(&service.context).await?;
    join::check_passwords(theirs.etcd_version, ours.etcd_version, has_authentication)?;

    let begun = clock::monotonic();
    let mut probed = None;
    let mut absent = AbsentVoters::default();
    loop {
        let mut etcd = service.etcd().await?;
        let listed = etcd.linearizable_member_list().await?;
        let step = join::plan(&listed, |member| service.context.node_of(member), &request.node, &request.peer_url)?;

        // Reuse a recent probe, because this loop runs several times a second while etcd rejects the join.
        let is_fresh = |(members, at): &(Vec<ListedMember>, Instant)| *members == listed && at.elapsed() < PROBE_TTL;
        if !probed.as_ref().is_some_and(is_fresh) {
            progress(format!("checking that every server can reach {}", request.peer_url));
            probe_from_all(service, &listed, request, &step).await?;
            probed = Some((listed.clone(), clock::monotonic()));
        }

        match step {
            JoinStep::Add if is_side_being_removed(&service.context, &listed, &request.node) => {
                return Err(ClusterError::SideRemains { node: request.node.clone() }.into());
            }
            JoinStep::Add => {}
            JoinStep::RemoveLearner(id) => remove_previous_member(&mut etcd, &id).await?,
            JoinStep::ReplaceVoter(id) => remove_previous_voter(service, &mut etcd, &listed, &id).await?,
        }

        faults::point("join::add").map_err(system_error("add the member"))?;
        let error = match etcd.add_learner(&request.peer_url).await {
            Ok((learner, all)) => {
                tracing::info!(
                    event = "member-added",
                    node = request.node,
                    id = learner.id,
                    peer_url = request.peer_url,
                    "added a joining server as a learner"
                );
                service.context.directory.set_control_url(&learner.id, request.control_url.clone());
                service.has_learner.send_replace(true);
                faults::point("join::added").map_err(system_error("respond to the joining server"))?;
                return Ok(JoinResponse { member_id: learner.id, info: service.info_with_members(&facts, &all) });
            }
            Err(error) => error,
        };

        let why = match error.refusal() {
            Some(refusal @ MembershipRefusal::TooManyLearners) => {
                let before = if others > 0 { format!(" ({others} ahead of this server)") } else { String::new() };
                progress(format!("waiting for another server to finish joining{before}"));
                refusal.to_string()
            }
            Some(refusal @ (MembershipRefusal::UnhealthyCluster | MembershipRefusal::NotEnoughStarted)) => {
                // The joiner's previous member has been removed by now, so leave it out.
                let others: Vec<_> =
                    listed.into_iter().filter(|member| !member.peer_urls.contains(&request.peer_url)).collect();
                let why = absent.describe(service, &others).await.unwrap_or_else(|| refusal.to_string());
                progress(format!("waiting: {why}"));
                why
            }
            // etcd derives the member ID from the peer URL and the time in seconds, so the previous member may have the
            // same ID. The next attempt lists the members again.
            Some(refusal) if refusal.is_temporary() || may_be_from_earlier_attempt(refusal) => {
                progress(format!("waiting: {refusal}"));
                refusal.to_string()
            }
            _ => return Err(error.into()),
        };

        if begun.elapsed() >= JOIN_TIMEOUT {
            return Err(ClusterError::Timeout { minutes: JOIN_TIMEOUT.as_secs() / 60, why }.into());
        }
        tokio::time::sleep(random::with_jitter(RETRY_DELAY)).await;
    }
}

/// Rejects a joiner on the host of a member that has not been adopted, because `quorate adopt` has been skipped there.
async fn require_managed_host(
    service: &ClusterService,
    members: &[ListedMember],
    request: &JoinRequest,
) -> Result<(), UnmanagedMembers> {
    let unmanaged = service.context.directory.unmanaged();
    let Ok(joiner) = EtcdUrl::parse(&request.peer_url, true) else { return Ok(()) };

    for member in members.iter().filter(|member| unmanaged.contains_key(&member.id)) {
        for url in member.peer_urls.iter().filter_map(|url| EtcdUrl::parse(url, true).ok()) {
            let is_joiner = |address: &IpAddr| address.to_string() == joiner.host;
            if url.port == joiner.port && (url.host == joiner.host || resolve(&url.host).await.iter().any(is_joiner)) {
                return Err(UnmanagedMembers::Joining { name: member.name.clone() });
            }
        }
    }
    Ok(())
}

/// Finds the unreachable voters that prevent etcd from accepting another member, and caches the result briefly.
#[derive(Debug, Default)]
pub(super) struct AbsentVoters {
    described: Option<(Instant, Option<String>)>,
}

impl AbsentVoters {
    /// Returns a message that names the unreachable voters and the commands that remove them, or `None` if all voters
    /// respond. The voters are polled at most once per `VOTER_POLL_INTERVAL`.
    pub(super) async fn describe(&mut self, service: &ClusterService, listed: &[ListedMember]) -> Option<String> {
        if let Some((_, described)) = self.described.as_ref().filter(|(at, _)| at.elapsed() < VOTER_POLL_INTERVAL) {
            return described.clone();
        }
        let voters = listed.iter().filter(|member| !member.is_learner).cloned().collect();
        let voters = members::query_status(&service.context, voters).await;
        let absent: Vec<&Member> = voters.iter().filter(|voter| voter.report.is_none()).collect();
        let config = &service.context.config;
        let described = describe_absent(&absent, &config.node_name, &config.invocation);
        self.described = Some((clock::monotonic(), described.clone()));
        described
    }
}

fn describe_absent(absent: &[&Member], node: &str, invocation: &CliInvocation) -> Option<String> {
    let named = |member: &&Member| format!("{} at {}", member.name(), member.listed.peer_urls.join(","));
    let remove = |member: &&Member| invocation.command(&format!("member remove {}", quote(member.name())));
    let (names, commands): (Vec<String>, Vec<String>) = absent.iter().map(|one| (named(one), remove(one))).unzip();
    (!absent.is_empty()).then(|| {
        format!(
            "etcd accepts no new members until it can reach {}. If quorate is not running there, start it. If that \
             server is permanently lost, run this on {node}: {}",
            names.join(" and "),
            commands.join("; ")
        )
    })
}

/// Returns true if the rejection may have been caused by an earlier attempt of the same joiner.
fn may_be_from_earlier_attempt(refusal: MembershipRefusal) -> bool {
    matches!(
        refusal,
        MembershipRefusal::MemberNotFound | MembershipRefusal::MemberIdExists | MembershipRefusal::PeerUrlExists
    )
}

async fn remove_previous_member(etcd: &mut EtcdClient, id: &str) -> Result<(), AppError> {
    faults::point("join::remove").map_err(system_error("remove the previous member"))?;
    etcd.remove_member(member_number(id)).await?;
    tracing::info!(event = "member-replaced", id, "removed the previous member of a server that is rejoining");
    Ok(())
}

/// Removes the old voter of a server that has lost its data and is rejoining. Fails if the remaining voters would not
/// have a quorum, or if the members differ and the operator has yet to choose.
async fn remove_previous_voter(
    service: &ClusterService,
    etcd: &mut EtcdClient,
    listed: &[ListedMember],
    id: &str,
) -> Result<(), AppError> {
    // The removal would count as the operator's choice against that member's side.
    let split = open_split(&service.context, &service.facts()?);
    if let Some(member) = listed.iter().find(|member| member.id == id)
        && split.is_some_and(|split| split.involves(id))
    {
        return Err(ClusterError::SideUndecided { node: service.context.node_of(member) }.into());
    }

    let others: Vec<ListedMember> =
        listed.iter().filter(|other| other.id != id && !other.is_learner).cloned().collect();
    let voters = others.len();
    let reachable =
        members::query_status(&service.context, others).await.iter().filter(|other| other.report.is_some()).count();
    if voters == 0 || reachable < quorum(voters) {
        let member = listed.iter().find(|member| member.id == id);
        return Err(ClusterError::CannotReplace {
            member: member.map_or_default(|member| member.name.clone()),
            peer_url: member.map_or_default(|member| member.peer_urls.join(",")),
            why: format!("{reachable} of {voters} responded"),
        }
        .into());
    }
    remove_previous_member(etcd, id).await
}

/// Has every voter probe the joiner's peer URL. Each voter that responds must be able to reach the joiner. Together
/// with the joiner, those voters must form a quorum of the enlarged cluster.
async fn probe_from_all(
    service: &ClusterService,
    listed: &[ListedMember],
    request: &JoinRequest,
    step: &JoinStep,
) -> Result<(), AppError> {
    let own = service.facts()?.member_id;
    let replaced = match step {
        JoinStep::ReplaceVoter(id) => Some(id.as_str()),
        _ => None,
    };
    let probe = JoinerProbeRequest { peer_url: request.peer_url.clone(), nonce: request.nonce.clone() };
    let voters: Vec<&ListedMember> =
        listed.iter().filter(|member| !member.is_learner && Some(member.id.as_str()) != replaced).collect();

    let mut reachable = 0;
    for voter in &voters {
        let failed = |why: String, remedy: Option<String>| ClusterError::PeerUnreachable {
            peer_url: request.peer_url.clone(),
            from: voter.name.clone(),
            why,
            remedy,
        };

        if voter.id == own {
            self::probe(service, &probe)
                .await
                .map_err(|error| failed(error.to_string(), ErrorReport::of(&error).next))?;
            reachable += 1;
            continue;
        }

        let Some(url) = service.context.directory.control_url(&voter.id) else {
            tracing::warn!(
                member = voter.name,
                "skipping the connectivity check from this member, because its control URL is unknown"
            );
            continue;
        };

        match service.connect(&url).await {
            Ok(mut connection) => match connection.post(endpoints::PROBE_JOINER, &probe).await {
                Ok(()) => reachable += 1,
                Err(error) if error.refusal().is_some_and(|report| report.code == ErrorCode::PeerUnreachable) => {
                    let remedy = error.refusal().and_then(|report| report.next.clone());
                    return Err(failed(error.to_string(), remedy).into());
                }
                Err(error) => {
                    tracing::warn!(member = voter.name, %error, "cannot run the connectivity check from this member");
                }
            },
            Err(error) => {
                tracing::warn!(member = voter.name, %error, "cannot run the connectivity check from this member");
            }
        }
    }

    check_unreached(service, &voters, request).await?;

    // The joiner counts as reachable, because it has just sent this request.
    let needed = quorum(voters.len() + 1);
    if reachable + 1 < needed {
        return Err(ClusterError::TooFewVoters { reachable, voters: voters.len(), needed: needed - 1 }.into());
    }
    Ok(())
}

/// Rejects the join if the joiner could not reach a running voter, because the two members would be cut off from each
/// other.
async fn check_unreached(
    service: &ClusterService,
    voters: &[&ListedMember],
    request: &JoinRequest,
) -> Result<(), AppError> {
    let reason = |member: &ListedMember| request.unreached.iter().find(|other| member.peer_urls.contains(&other.url));
    let suspects: Vec<ListedMember> =
        voters.iter().filter(|voter| reason(voter).is_some()).map(|voter| (*voter).clone()).collect();
    if suspects.is_empty() {
        return Ok(());
    }
    match members::query_status(&service.context, suspects).await.into_iter().find(|suspect| suspect.report.is_some()) {
        Some(Member { listed, .. }) => Err(ClusterError::MemberUnreachable {
            node: request.node.clone(),
            member: listed.name.clone(),
            peer_url: listed.peer_urls.join(","),
            why: reason(&listed).map_or_default(|reason| reason.why.clone()),
            is_address_rejected: reason(&listed).is_some_and(|reason| reason.is_address_rejected),
        }
        .into()),
        None => Ok(()),
    }
}

/// Checks that this server can reach the joiner's launcher at its peer URL.
pub async fn probe(service: &ClusterService, request: &JoinerProbeRequest) -> Result<(), peer::ProbeError> {
    peer::probe(&service.context.data, &request.peer_url, &request.nonce).await
}

/// Removes the learner of a join that was aborted before the joiner started etcd.
pub async fn abort(service: &ClusterService, request: &AbortJoinRequest) -> Result<(), AppError> {
    let mut etcd = service.etcd().await?;
    let listed = etcd.linearizable_member_list().await?;
    let is_it = |member: &&ListedMember| {
        member.id == request.member_id && member.is_learner && member.peer_urls.contains(&request.peer_url)
    };
    match listed.iter().find(is_it) {
        Some(member) => remove_previous_member(&mut etcd, &member.id).await,
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_for_absent_members_has_their_names_and_the_command() {
        let listed = ListedMember {
            id: "1a2b".into(),
            peer_urls: vec!["https://10.0.0.3:2380".into()],
            ..ListedMember::default()
        };
        let member = |node: &str| Member { node: node.into(), listed: listed.clone(), ..Member::default() };
        let invocation = CliInvocation { common: " --data-dir=/srv/x".into(), ..CliInvocation::default() };
        let described = |absent: &[&Member]| describe_absent(absent, "n1", &invocation);
        assert_eq!(described(&[]), None);
        let (named, unnamed) = (member("n3"), member(""));
        let one = described(&[&named]).unwrap();
        assert!(one.contains("n3 at https://10.0.0.3:2380") && one.contains("on n1: "), "{one}");
        assert!(one.ends_with("quorate member remove n3 --data-dir=/srv/x"), "{one}");
        let two = described(&[&named, &unnamed]).unwrap();
        assert!(two.contains("; quorate member remove 1a2b --data-dir=/srv/x"), "{two}");
    }
}
