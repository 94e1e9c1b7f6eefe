//! Finds the other servers in a server's cluster, and sends the same request to all of them.
//!
//! The requests run concurrently and each has its own timeout, so a server that fails never hides the other servers'
//! responses.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_base::error::{AppError, Diagnostic as _, ErrorCode, diagnostic, verbatim};
use quorate_config::server_url::ServerUrl;
use quorate_etcd::cluster::record_file;
use quorate_plan::cluster_record::{ClusterRecord, ServerRecord};
use quorate_plan::membership::recorded_node;
use serde::de::DeserializeOwned;

use crate::client::remote::{ControlCredentials, RemoteConnection};
use crate::client::target::ControlTarget;
use crate::cluster::{ClusterInfo, ClusterMember};
use crate::endpoint::Get;
use crate::endpoints;
use crate::snapshots::LocalSnapshots;

/// The per-server timeout for CLI commands, which can afford to wait.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the target server may take to list the members of its cluster.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends requests to another server's control API. Tests replace it with a fake.
trait AskServer {
    /// Sends a `GET` request to `server` and returns the parsed response.
    fn get<T: DeserializeOwned + Send>(
        &self,
        server: &ServerRecord,
        endpoint: Get<T>,
    ) -> impl Future<Output = Result<T, AppError>> + Send;
}

/// One server's response, or the error that occurred instead.
#[derive(Debug)]
pub struct ServerResponse<T> {
    /// The name of the server.
    pub node: String,
    pub answer: Result<T, AppError>,
}

#[derive(Debug, thiserror::Error)]
enum ServerQueryError {
    #[error("its control URL is unknown")]
    NoUrl,
    #[error("it did not respond within {} s", .0.as_secs())]
    Timeout(Duration),
}

diagnostic!(ServerQueryError => NoAnswer(verbatim("on that server, check that quorate is running: quorate status")));

/// Lists the other servers in the cluster of `target`. It uses the live member list if that is available. For a local
/// target, it falls back to the cluster record.
pub async fn list(target: &ControlTarget) -> Result<Vec<ServerRecord>, AppError> {
    let present = target.get(endpoints::CLUSTER, CLUSTER_TIMEOUT).await;
    // The members of an external etcd do not run quorate.
    if present.as_ref().is_err_and(|error| error.code() == ErrorCode::EtcdExternal) {
        return Ok(Vec::new());
    }
    match target {
        ControlTarget::Local(data) => {
            Ok(merge_with_live_members(record_file::load(data)?.unwrap_or_default(), present.ok()))
        }
        ControlTarget::Remote { .. } => {
            let info = present?;
            // Identify the target's own member, so that it is left out of the list.
            let own = info.members.iter().find(|member| member.control_url.as_ref() == Some(&info.control_url));
            let member_id = own.map_or_default(|member| member.id.clone());
            Ok(merge_with_live_members(ClusterRecord { member_id, ..ClusterRecord::default() }, Some(info)))
        }
    }
}

/// Returns all servers except the owner of `record`. If the live member list `present` is given, it takes precedence,
/// and missing control URLs are taken from the record or derived from the peer URL.
pub fn merge_with_live_members(record: ClusterRecord, present: Option<ClusterInfo>) -> Vec<ServerRecord> {
    let own = record.member_id;
    let url_of = |id: &str| record.servers.iter().find(|server| server.member_id == id)?.control_url.clone();
    let present = present.map(|info| {
        let here = info.control_url;
        let server = |member: ClusterMember| {
            let known = member.control_url.map(|url| url.to_string()).or_else(|| url_of(&member.id));
            ServerRecord {
                control_url: known.or_else(|| Some(here.with_host_of(member.peer_urls.first()?)?.to_string())),
                node: member.node,
                name: member.name,
                member_id: member.id,
                peer_urls: member.peer_urls,
                ..ServerRecord::default()
            }
        };
        info.members.into_iter().map(server).collect()
    });
    let all: Vec<ServerRecord> = present.unwrap_or_else(|| record.servers.clone());
    all.into_iter().filter(|server| server.member_id != own).collect()
}

/// Returns a name to display for `server`: its node name, or else its peer URL or member ID.
pub fn display_name(server: &ServerRecord) -> String {
    match (recorded_node(server), server.peer_urls.first()) {
        ("", Some(url)) => url.clone(),
        ("", None) => format!("member {}", server.member_id),
        (name, _) => name.to_owned(),
    }
}

/// Lists the local snapshots of each other server. `timeout` applies to each server separately.
///
/// # Errors
/// Fails if the list of servers cannot be determined.
pub async fn snapshots(
    target: &ControlTarget,
    timeout: Duration,
) -> Result<Vec<ServerResponse<LocalSnapshots>>, AppError> {
    get(target, endpoints::BRIEF_LOCAL_SNAPSHOTS, timeout).await
}

/// Sends a `GET` request to each other server and returns their responses.
///
/// # Errors
/// Fails if the list of servers cannot be determined.
pub async fn get<T: DeserializeOwned + Send + 'static>(
    target: &ControlTarget,
    endpoint: Get<T>,
    timeout: Duration,
) -> Result<Vec<ServerResponse<T>>, AppError> {
    Ok(query_all(&RemoteServers(target), &list(target).await?, endpoint, timeout).await)
}

/// Queries all `servers` concurrently, each with a timeout, and returns their responses in the same order.
async fn query_all<T: DeserializeOwned + Send>(
    asking: &(impl AskServer + Sync),
    servers: &[ServerRecord],
    endpoint: Get<T>,
    timeout: Duration,
) -> Vec<ServerResponse<T>> {
    let ask = |server| async move {
        let asked = tokio::time::timeout(timeout, asking.get(server, endpoint)).await;
        ServerResponse {
            node: display_name(server),
            answer: asked.unwrap_or_else(|_| Err(ServerQueryError::Timeout(timeout).into())),
        }
    };
    join_all(servers.iter().map(ask)).await
}

/// Returns the target for sending requests to `server`. It reuses the credentials of a remote `target`, and uses this
/// node's launcher certificate for a local `target`.
pub async fn target_for(target: &ControlTarget, server: &ServerRecord) -> Result<ControlTarget, AppError> {
    let (url, credentials) = url_and_credentials(target, server).await?;
    Ok(ControlTarget::Remote { url, credentials })
}

async fn url_and_credentials(
    target: &ControlTarget,
    server: &ServerRecord,
) -> Result<(ServerUrl, ControlCredentials), AppError> {
    let url = server.control_url.as_ref().and_then(|url| url.parse().ok()).ok_or(ServerQueryError::NoUrl)?;
    let credentials = match target {
        ControlTarget::Remote { credentials, .. } => credentials.clone(),
        ControlTarget::Local(data) => ControlCredentials::of_launcher(data).await?,
    };
    Ok((url, credentials))
}

/// Sends requests over the network, with credentials that are derived from the given target.
struct RemoteServers<'a>(&'a ControlTarget);

impl AskServer for RemoteServers<'_> {
    async fn get<T: DeserializeOwned + Send>(&self, server: &ServerRecord, endpoint: Get<T>) -> Result<T, AppError> {
        let (url, credentials) = url_and_credentials(self.0, server).await?;
        Ok(RemoteConnection::open(&url, &credentials).await?.get(endpoint).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshots::SnapshotEntry;

    /// Fake servers that each list one snapshot named after the server. The server `down` fails, and `slow` never
    /// responds.
    struct FakeServers;

    impl AskServer for FakeServers {
        async fn get<T: DeserializeOwned + Send>(
            &self,
            server: &ServerRecord,
            endpoint: Get<T>,
        ) -> Result<T, AppError> {
            assert_eq!(endpoint.uri(), "/v1/snapshots?brief=true");
            match display_name(server).as_str() {
                "down" => Err(ServerQueryError::NoUrl.into()),
                "slow" => std::future::pending().await,
                node => {
                    let item = SnapshotEntry { name: format!("s-{node}-7"), created: 7, ..SnapshotEntry::default() };
                    let listed = LocalSnapshots { node: node.into(), dir: "/snapshots".into(), items: vec![item] };
                    Ok(serde_json::from_value(serde_json::to_value(listed).unwrap()).unwrap())
                }
            }
        }
    }

    fn servers(names: &[&str]) -> Vec<ServerRecord> {
        let one = |name: &&str| ServerRecord { name: format!("{name}-0a1b2c3d"), ..ServerRecord::default() };
        names.iter().map(one).collect()
    }

    #[tokio::test]
    async fn one_that_cannot_be_asked_hides_no_other() {
        let names = ["node-2", "down", "slow", "node-5"];
        let answers =
            query_all(&FakeServers, &servers(&names), endpoints::BRIEF_LOCAL_SNAPSHOTS, Duration::from_millis(50))
                .await;
        let found: Vec<_> = answers
            .iter()
            .map(|answer| (&*answer.node, answer.answer.as_ref().ok().map(|it| it.items.len())))
            .collect();
        assert_eq!(found, [("node-2", Some(1)), ("down", None), ("slow", None), ("node-5", Some(1))]);
    }

    #[test]
    fn the_present_members_are_asked_at_their_last_known_urls() {
        let server = |id: &str, url: Option<&str>| ServerRecord {
            name: format!("node-{id}-0a1b2c3d"),
            member_id: id.into(),
            control_url: url.map(str::to_owned),
            ..ServerRecord::default()
        };
        let record = ClusterRecord {
            member_id: "1".into(),
            servers: vec![server("1", None), server("2", Some("https://a:9345")), server("4", None)],
            ..ClusterRecord::default()
        };
        let ids = |servers: &[ServerRecord]| servers.iter().map(|server| server.member_id.clone()).collect::<Vec<_>>();
        assert_eq!(ids(&merge_with_live_members(record.clone(), None)), ["2", "4"]);
        let member = |id: &str, url: Option<&str>, peer: &str| {
            let name = format!("node-{id}-0a1b2c3d");
            serde_json::json!({ "name": name, "id": id, "peer_urls": [peer], "is_learner": false, "control_url": url })
        };
        let info = serde_json::json!({
            "cluster_id": "c", "epoch": 1, "lineage": [], "node": "node-1", "control_url": "https://d:93", "version": "1",
            "etcd_version": "3.5.30", "heartbeat_ms": 100, "election_ms": 1000, "db_size": 1,
            "members": [
                member("1", None, "https://d:2380"), member("2", None, "https://a:2380"), member("3", Some("https://c:1"), "https://c:2380"),
                // These members have no known control URL. It is derived from the peer's host and the local port,
                // unless that would point at this server.
                member("5", None, "https://e:2380"), member("6", None, "https://d:2390"),
            ],
        });
        let others = merge_with_live_members(record, Some(serde_json::from_value(info).unwrap()));
        assert_eq!(ids(&others), ["2", "3", "5", "6"]);
        let urls: Vec<_> = others.iter().map(|server| server.control_url.as_deref()).collect();
        assert_eq!(urls, [Some("https://a:9345"), Some("https://c:1"), Some("https://e:93"), None]);
    }

    #[test]
    fn a_server_has_a_name_for_people() {
        let url = "https://10.0.0.2:2380";
        for (name, urls, expected) in [
            ("node-1-0a1b2c3d", vec![url.to_owned()], "node-1"),
            ("foreign", vec![], "foreign"),
            ("", vec![url.to_owned()], url),
            ("", vec![], "member 7"),
        ] {
            let server =
                ServerRecord { name: name.into(), member_id: "7".into(), peer_urls: urls, ..ServerRecord::default() };
            assert_eq!(display_name(&server), expected);
        }
    }
}
