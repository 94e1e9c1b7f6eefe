//! Determines which servers take part in a restore of all servers. Every member takes part unless it is excluded.
//!
//! A minority may only restore on explicit request, and only while no reachable server has a quorum. The minority then
//! votes on its own. If the other servers were merely partitioned, the result is the same as after `--cluster-reset`,
//! and both sides report `cluster-conflict`.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::client::other_servers;
use quorate_api::restore_all::{NewClusterMember, RestoreRequest};
use quorate_base::error::AppError;
use quorate_base::host;
use quorate_base::job::blocking;
use quorate_config::server_url::ServerUrl;
use quorate_etcd::cluster::record_file;
use quorate_etcd::settings::ListenAddresses;
use quorate_plan::cluster_record::ServerRecord;
use quorate_plan::membership::{check_names, quorum, recorded_node};
use quorate_plan::rejoin::{LocalMemberState, SurveyRequest};
use quorate_recovery::adopt;
use quorate_recovery::survey::ClusterSurvey;

use crate::restore_all::error::RestoreAllError;
use crate::state::ServerState;

/// Timeout for the linearizable read that tests for a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

/// The servers that take part in a restore, and what the survey found out about them.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RestoreParticipants {
    /// The number of members that a majority is calculated from. It counts all members, or only `servers` in a restore
    /// without quorum.
    pub(super) members: usize,
    /// The members of the new cluster, with this server first.
    pub(super) servers: Vec<NewClusterMember>,
    /// The node names of the members that do not take part.
    pub(super) excluded: Vec<String>,
    /// The free space on the data disk in bytes, by node name, for the servers that reported it.
    pub(super) free: BTreeMap<String, u64>,
    /// The nodes among `servers` that still run version 0.1.0.
    pub(super) outdated: Vec<String>,
    /// True if `servers` are a minority of the cluster.
    pub(super) without_quorum: bool,
}

/// Surveys all servers and returns the participants.
///
/// # Errors
/// Fails if a server is unreachable and not excluded, or if too many servers are excluded.
pub(super) async fn find(state: &ServerState, restore: &RestoreRequest) -> Result<RestoreParticipants, AppError> {
    let data = state.context.data.clone();
    let config = &state.context.config;
    let record = blocking(move || record_file::load(&data)).await??.unwrap_or_default();

    // Without a quorum, lost members cannot be adopted or removed, so they must not prevent a restore.
    if let Err(refusal) = state.context.require_all_managed("restore the cluster").await {
        if has_quorum(state).await {
            return Err(refusal.into());
        }
        adopt::require_unmanaged_stopped(&record).await?;
    }

    let others = if state.context.binary.datastore.is_shared() {
        // The other servers do not take part, because they load whatever this server writes to the shared database.
        Vec::new()
    } else {
        // Without a quorum, the members come from the cluster record.
        other_servers::merge_with_live_members(record.clone(), state.cluster.info().await.ok())
    };

    // A member that has just joined may not have published its control URL or its name yet.
    let control_url = |server: &ServerRecord| {
        let published = server.control_url.as_ref().and_then(|url| url.parse::<ServerUrl>().ok());
        published.or_else(|| config.control_url().with_host_of(server.peer_urls.first()?))
    };
    let urls: Vec<ServerUrl> = others.iter().filter_map(control_url).collect();

    let own = LocalMemberState { cluster_id: record.cluster_id.clone(), ..LocalMemberState::default() };
    let request = SurveyRequest::of(&record.member_id, &own);
    let mut survey = ClusterSurvey::new(&state.context.config);
    survey.query(&state.context.data, &urls, &[], &request, |_| false).await;
    let answering = survey.urls_in_cluster(&record.cluster_id);

    let known = others.into_iter().map(|other| {
        let url = control_url(&other);
        // Identify a member without a name by its address.
        let named = match (recorded_node(&other), &url) {
            ("", Some(url)) => url.host.clone(),
            (name, _) => name.to_owned(),
        };
        // Check the member name, because a different server may have taken over the address.
        let is_it =
            |url: &ServerUrl| other.name.is_empty() || survey.member_at(url).is_none_or(|name| name == other.name);
        let url = url.filter(|url| answering.contains(url) && is_it(url));
        let node = url.as_ref().and_then(|url| survey.node_at(url)).unwrap_or(named);
        let answering = url.and_then(|url| {
            let name = Some(other.name).filter(|name| !name.is_empty()).or_else(|| survey.member_at(&url))?;
            Some((name, other.peer_urls, url))
        });
        (node, answering)
    });

    let own = NewClusterMember {
        node: config.node_name.clone(),
        name: state.context.member_name.clone(),
        peer_urls: vec![ListenAddresses::peer_url(config)],
        control_url: config.control_url(),
    };

    let known: Vec<(String, Option<ReachableMember>)> = known.collect();
    let mut exclude = restore.exclude.clone();
    if restore.exclude_unreachable {
        let silent = known.iter().filter(|(node, answering)| answering.is_none() && !restore.exclude.contains(node));
        exclude.extend(silent.map(|(node, _)| node.clone()));
    }

    let allows_minority = restore.without_quorum
        && !exclude.is_empty()
        && !survey.answers().iter().any(|answer| answer.has_quorum)
        && !has_quorum(state).await;
    let mut participants = choose(own, known, &exclude, allows_minority)?;
    check_names(participants.servers.iter().map(|server| server.node.as_str()))?;

    let free = |server: &NewClusterMember| {
        let is_own = server.node == config.node_name;
        let free = if is_own {
            host::free_bytes(&state.context.data.storage())
        } else {
            survey.free_bytes_at(&server.control_url)
        };
        Some((server.node.clone(), free?))
    };
    participants.free = participants.servers.iter().filter_map(free).collect();

    let outdated = participants.servers.iter().filter(|server| survey.is_version_0_1_at(&server.control_url));
    participants.outdated = outdated.map(|server| server.node.clone()).collect();
    Ok(participants)
}

/// Tests for a quorum with a linearizable read, because the quorum may have been lost since the last health check.
async fn has_quorum(state: &ServerState) -> bool {
    let read = async { state.context.etcd().await?.revision().await };
    matches!(tokio::time::timeout(state.context.config.peer_timeout(QUORUM_TIMEOUT), read).await, Ok(Ok(_)))
}

/// The member name, peer URLs and control URL of a member that responded.
type ReachableMember = (String, Vec<String>, ServerUrl);

/// Selects the participants. `others` pairs each node name with the member's details, or with `None` if the server did
/// not respond.
fn choose(
    own: NewClusterMember,
    others: Vec<(String, Option<ReachableMember>)>,
    exclude: &[String],
    allows_minority: bool,
) -> Result<RestoreParticipants, RestoreAllError> {
    if let Some(unknown) = exclude.iter().find(|node| !others.iter().any(|(known, _)| known == *node)) {
        return Err(RestoreAllError::UnknownNode(unknown.clone()));
    }

    let members = others.len() + 1;
    let mut servers = vec![own];
    let mut silent = Vec::new();
    for (node, answering) in others.into_iter().filter(|(node, _)| !exclude.contains(node)) {
        match answering {
            Some((name, peer_urls, control_url)) => {
                servers.push(NewClusterMember { node, name, peer_urls, control_url });
            }
            None => silent.push(node),
        }
    }

    if !silent.is_empty() {
        return Err(RestoreAllError::Silent { nodes: silent });
    }

    let without_quorum = servers.len() < quorum(members);
    if without_quorum && !allows_minority {
        return Err(RestoreAllError::TooManyExcluded { nodes: exclude.to_vec(), members });
    }

    let members = if without_quorum { servers.len() } else { members };
    Ok(RestoreParticipants {
        members,
        servers,
        excluded: exclude.to_vec(),
        free: BTreeMap::new(),
        outdated: Vec::new(),
        without_quorum,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(node: &str) -> NewClusterMember {
        let control_url = format!("https://{node}:9345").parse().unwrap();
        NewClusterMember { node: node.into(), name: format!("{node}-1"), peer_urls: Vec::new(), control_url }
    }

    #[test]
    fn no_member_is_left_out_unless_it_is_excluded() {
        let other = |node: &str, answers: bool| {
            let NewClusterMember { name, peer_urls, control_url, .. } = server(node);
            (node.to_owned(), answers.then_some((name, peer_urls, control_url)))
        };
        let chosen = |others: &[(&str, bool)], exclude: &[&str]| {
            let exclude: Vec<String> = exclude.iter().map(|node| (*node).to_owned()).collect();
            let others = others.iter().map(|(node, answers)| other(node, *answers)).collect();
            let found = choose(server("a"), others, &exclude, false);
            found.map(|found| found.servers.into_iter().map(|server| server.node).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(chosen(&[("b", true), ("c", true)], &[]).unwrap(), "a b c");
        assert_eq!(chosen(&[("b", true), ("c", false)], &["c"]).unwrap(), "a b");
        assert_eq!(chosen(&[("b", true), ("c", true)], &["c"]).unwrap(), "a b");
        assert!(
            matches!(chosen(&[("b", true), ("c", false)], &[]), Err(RestoreAllError::Silent { nodes }) if nodes == ["c"])
        );
        assert!(matches!(chosen(&[("b", true)], &["d"]), Err(RestoreAllError::UnknownNode(node)) if node == "d"));
        let too_many = chosen(&[("b", false), ("c", false)], &["b", "c"]);
        assert!(matches!(too_many, Err(RestoreAllError::TooManyExcluded { members: 3, .. })));
    }

    #[test]
    fn only_a_minority_votes_on_its_own() {
        for (size, down, expected) in [(3, 1, (3, false)), (3, 2, (1, true)), (2, 1, (1, true)), (5, 3, (2, true))] {
            let other = |number: usize| {
                let NewClusterMember { node, name, peer_urls, control_url } = server(&format!("n{number}"));
                (node, (number > down).then_some((name, peer_urls, control_url)))
            };
            let exclude: Vec<String> = (1..=down).map(|number| format!("n{number}")).collect();
            let found = choose(server("a"), (1..size).map(other).collect(), &exclude, true).unwrap();
            assert_eq!((found.members, found.without_quorum), expected, "{down} of {size} are down");
        }
    }
}
