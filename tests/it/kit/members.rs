//! Reads a node's member list over gRPC. Tests poll it, which would cost much more CPU time with `quorate etcdctl`.

use serde_json::{Value, json};

use super::{Node, eventually};

impl Node {
    /// Returns etcd's member list, with the field names of etcdctl's JSON, or `None` if etcd is not serving.
    pub fn members(&self) -> Option<Vec<Value>> {
        let list = self.access().ask(async |client| {
            // The member list comes from the local state, which a linearizable read brings up to date.
            match client.get("x", None).await {
                Ok(_) => {}
                // etcd checks the permissions only after it has caught up.
                Err(etcd_client::Error::GRpcStatus(status)) if status.code() == tonic::Code::PermissionDenied => {}
                Err(_) => return None,
            }
            client.member_list().await.ok()
        })?;
        let describe = |member: &etcd_client::Member| {
            json!({
                "ID": member.id(),
                "name": Some(member.name()).filter(|name| !name.is_empty()),
                "peerURLs": member.peer_urls(),
                "clientURLs": member.client_urls(),
                "isLearner": member.is_learner(),
            })
        };
        Some(list.members().iter().map(describe).collect())
    }

    /// Waits until etcd is serving, and returns its member list.
    #[track_caller]
    pub fn listed_members(&self) -> Vec<Value> {
        eventually("the list of members", || self.members())
    }

    /// Returns whether the cluster has exactly `count` members, all of which are voters and have started.
    pub fn sees_voters(&self, count: usize) -> bool {
        let is_voter = |member: &Value| member["isLearner"] != true && member["name"].is_string();
        self.members().is_some_and(|members| members.len() == count && members.iter().all(is_voter))
    }
}
