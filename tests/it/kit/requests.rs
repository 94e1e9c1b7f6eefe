//! Sends common requests to a node over gRPC, which costs much less CPU time than starting `quorate etcdctl`.
//!
//! Each request goes to the node's own etcd. Reads are retried, and a write is sent only once.

use std::time::Duration;

use etcd_client::{Client, DeleteOptions, Error};
use serde_json::{Value, json};

use super::{Node, eventually};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

impl Node {
    #[track_caller]
    pub fn put(&self, key: &str, value: &str) {
        self.send(async |client| client.put(key, value, None).await).unwrap();
    }

    #[track_caller]
    pub fn delete(&self, key: &str) {
        self.send(async |client| client.delete(key, None).await).unwrap();
    }

    #[track_caller]
    pub fn delete_prefix(&self, prefix: &str) {
        self.send(async |client| client.delete(prefix, Some(DeleteOptions::new().with_prefix())).await).unwrap();
    }

    /// Returns the value of `key`, or an empty string if the key does not exist.
    #[track_caller]
    pub fn get(&self, key: &str) -> String {
        let found = eventually("a read", || self.send(async |client| client.get(key, None).await).ok());
        found.kvs().first().map(|pair| pair.value_str().unwrap().to_owned()).unwrap_or_default()
    }

    /// Waits until etcd responds, and then sends `request` on the same connection.
    #[track_caller]
    fn send<T: Send>(&self, request: impl AsyncFn(&mut Client) -> Result<T, Error> + Sync) -> Result<T, Error> {
        eventually("etcd to accept clients", || {
            self.access().ask_within(REQUEST_TIMEOUT, async |client| {
                // A learner rejects this request too.
                client.member_list().await.ok()?;
                Some(request(client).await)
            })
        })
    }

    /// Returns etcd's member list, with the field names of etcdctl's JSON, or `None` if etcd is not serving.
    pub fn members(&self) -> Option<Vec<Value>> {
        let list = self.access().ask(async |client| {
            // The member list comes from the local state, which a linearizable read brings up to date.
            client.get("x", None).await.ok()?;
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
