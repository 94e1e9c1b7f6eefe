//! Maps member IDs to the control URLs and node names of their servers.
//!
//! The directory is filled from the cluster record at startup, and then from the entries that servers publish in etcd.
//! Any client can write those entries, so their size and number are limited and node names are validated.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_config::Config;
use quorate_config::server_url::ServerUrl;
use quorate_etcd::client::{ClientError, EtcdClient};
use quorate_etcd::keys::{SERVER_KEY_PREFIX, UNMANAGED_KEY_PREFIX};
use quorate_plan::client_access::ClientAccess;
use quorate_plan::cluster_record::{ClusterRecord, MemberIdentity};
use quorate_plan::incarnation::Incarnation;
use quorate_plan::membership::ListedMember;
use serde::{Deserialize, Serialize};

/// An in-memory cache of each member's control URL and node name. It also holds this server's lineage and the cluster's
/// earlier incarnations.
#[derive(Debug, Default)]
pub struct ServerDirectory {
    urls: Mutex<BTreeMap<String, ServerUrl>>,
    /// The current node names. etcd only has the name that a member had when it was added.
    nodes: Mutex<BTreeMap<String, String>>,
    /// The URLs for clients without a certificate. Servers of earlier releases do not publish them.
    client_urls: Mutex<BTreeMap<String, PublishedClientUrls>>,
    /// The names of the members that quorate has not adopted.
    unmanaged: Mutex<BTreeMap<String, String>>,
    is_adopted: bool,
    lineage: Vec<MemberIdentity>,
    lives: Mutex<Vec<Incarnation>>,
}

/// The JSON value that a server publishes in etcd, under `/quorate/servers/<member id>`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServerEntry {
    pub(super) node: String,
    pub(super) control_url: ServerUrl,
    pub(super) peer_url: String,
    /// The quorate version.
    pub(super) version: String,
    pub(super) etcd_version: String,
    /// True for a server of a shared database, whose entry is kept while it is stopped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) shares_database: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) client_urls: Option<PublishedClientUrls>,
}

/// The URLs at which clients on other machines reach a server without a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PublishedClientUrls {
    password: Vec<String>,
    open: Vec<String>,
}

impl PublishedClientUrls {
    pub(super) fn of(config: &Config) -> Self {
        let urls = |access| {
            let remote =
                config.client_urls.iter().filter(|url| url.access == access && !url.is_local(config.node_ip()));
            remote.map(|url| config.advertised_client_url(url)).collect()
        };
        Self { password: urls(ClientAccess::Password), open: urls(ClientAccess::Open) }
    }
}

impl ServerEntry {
    /// Returns the etcd key of a member's entry.
    pub(super) fn key(member_id: &str) -> String {
        format!("{SERVER_KEY_PREFIX}{member_id}")
    }

    /// Reads a member's entry. Returns `None` if the entry is missing, too large or malformed.
    pub(super) async fn read(etcd: &mut EtcdClient, member_id: &str) -> Result<Option<Self>, ClientError> {
        let value = etcd.own_value(&Self::key(member_id)).await?.filter(|text| text.len() <= MAX_ENTRY_BYTES);
        Ok(value.and_then(|text| serde_json::from_slice(&text).ok()))
    }
}

/// Checks that `node` is a DNS label, as the configuration requires. Any client can write to etcd, and node names are
/// printed in suggested commands.
pub(super) fn is_node_name(node: &str) -> bool {
    (1..=63).contains(&node.len())
        && !node.starts_with('-')
        && node.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
}

/// Maximum size of an entry, in bytes.
const MAX_ENTRY_BYTES: usize = 4096;
/// Timeout for rereading the published entries. It is short because a read needs a quorum, and commands must also work
/// without one.
pub(super) const REFRESH_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum number of cached servers, well above the size of any real cluster.
const MAX_SERVERS: usize = 64;

impl ServerDirectory {
    /// Creates a directory from the cluster record in `cluster.json`.
    #[must_use]
    pub fn from_record(record: Option<&ClusterRecord>) -> Self {
        let directory = Self {
            urls: Mutex::default(),
            nodes: Mutex::default(),
            client_urls: Mutex::default(),
            unmanaged: Mutex::default(),
            is_adopted: false,
            lineage: record.map_or_default(|record| record.lineage.clone()),
            lives: Mutex::new(record.map_or_default(|record| record.lives.clone())),
        };
        for server in record.map_or_default(|record| record.servers.as_slice()) {
            if let Some(url) = server.control_url.as_ref().and_then(|text| text.parse().ok()) {
                directory.set_control_url(&server.member_id, url);
            }
            if let Some(node) = &server.node {
                directory.set_node(&server.member_id, node);
            }
            if server.is_unmanaged {
                directory.set_unmanaged(&server.member_id, &server.name);
            }
        }
        directory
    }

    /// Notes whether this server's member was adopted. Plain members that are added to such a cluster have no mark.
    #[must_use]
    pub fn adopted_if(self, is_adopted: bool) -> Self {
        Self { is_adopted, ..self }
    }

    /// Checks whether `member`, which has published no entry, was added without quorate. A member that has joined
    /// through quorate has a random suffix after its node name.
    fn is_added_by_hand(&self, member: &ListedMember) -> bool {
        self.is_adopted
            && !member.name.is_empty()
            && quorate_plan::membership::node_name(&member.name) == member.name
            && self.control_url(&member.id).is_none()
    }

    /// Records a member's control URL, unless the cache is full.
    pub fn set_control_url(&self, member_id: &str, url: ServerUrl) {
        let mut urls = self.urls.lock();
        if !member_id.is_empty() && (urls.len() < MAX_SERVERS || urls.contains_key(member_id)) {
            urls.insert(member_id.to_owned(), url);
        }
        self.unmanaged.lock().remove(member_id);
    }

    /// Records that a member has no launcher, because it has not been adopted or has been given back.
    fn set_unmanaged(&self, member_id: &str, name: &str) {
        self.urls.lock().remove(member_id);
        self.nodes.lock().remove(member_id);
        self.client_urls.lock().remove(member_id);
        self.unmanaged.lock().insert(member_id.to_owned(), name.to_owned());
    }

    /// Returns the names of the members that quorate does not run, by member ID.
    #[must_use]
    pub fn unmanaged(&self) -> BTreeMap<String, String> {
        self.unmanaged.lock().clone()
    }

    /// Drops the node names of servers that are no longer in `members`. If the cache is full, it also drops their URLs
    /// to make room for joining servers.
    pub(super) fn forget_former_members(&self, members: &[ListedMember]) {
        let mut urls = self.urls.lock();
        if urls.len() >= MAX_SERVERS {
            urls.retain(|id, _| members.iter().any(|member| member.id == *id));
        }
        let mut nodes = self.nodes.lock();
        nodes.retain(|id, _| members.iter().any(|member| member.id == *id));
        self.client_urls.lock().retain(|id, _| members.iter().any(|member| member.id == *id));
        self.unmanaged.lock().retain(|id, _| members.iter().any(|member| member.id == *id));
    }

    /// Records a member's node name, unless it is invalid or the cache is full.
    pub(super) fn set_node(&self, member_id: &str, node: &str) {
        let mut nodes = self.nodes.lock();
        if is_node_name(node) && (nodes.len() < MAX_SERVERS || nodes.contains_key(member_id)) {
            nodes.insert(member_id.to_owned(), node.to_owned());
        }
    }

    /// Returns a member's current node name, if its server has published it.
    #[must_use]
    pub fn node(&self, member_id: &str) -> Option<String> {
        self.nodes.lock().get(member_id).cloned()
    }

    /// Returns all known node names by member ID.
    #[must_use]
    pub fn nodes(&self) -> BTreeMap<String, String> {
        self.nodes.lock().clone()
    }

    /// Updates the control URLs and node names of `members` from their entries in etcd.
    pub(super) async fn load_published(
        &self,
        etcd: &mut EtcdClient,
        members: impl Iterator<Item = &ListedMember>,
    ) -> Result<(), ClientError> {
        for member in members {
            if let Some(entry) = ServerEntry::read(etcd, &member.id).await? {
                self.set_node(&member.id, &entry.node);
                self.set_control_url(&member.id, entry.control_url);
                let mut client_urls = self.client_urls.lock();
                client_urls.remove(&member.id);
                let has_room = client_urls.len() < MAX_SERVERS;
                if has_room && let Some(urls) = entry.client_urls {
                    client_urls.insert(member.id.clone(), urls);
                }
            } else if self.is_added_by_hand(member)
                || etcd.own_value(&format!("{UNMANAGED_KEY_PREFIX}{}", member.id)).await?.is_some()
            {
                self.set_unmanaged(&member.id, &member.name);
            }
        }
        Ok(())
    }

    /// Returns a member's URLs of this kind, or `None` if its server has not published them.
    #[must_use]
    pub fn client_urls(&self, member_id: &str, access: ClientAccess) -> Option<Vec<String>> {
        self.client_urls.lock().get(member_id).map(|urls| match access {
            ClientAccess::Password => urls.password.clone(),
            ClientAccess::Open => urls.open.clone(),
        })
    }

    /// Rereads the entries of `members`, in case a server has just changed its name, address or port. Keeps the cached
    /// values if etcd does not respond promptly.
    pub async fn refresh(&self, etcd: &mut EtcdClient, members: &[ListedMember]) {
        let _ = tokio::time::timeout(REFRESH_TIMEOUT, self.load_published(etcd, members.iter())).await;
    }

    /// Returns the URL of the control API of a member's server, if it is known.
    #[must_use]
    pub fn control_url(&self, member_id: &str) -> Option<ServerUrl> {
        self.urls.lock().get(member_id).cloned()
    }

    /// Returns all known control URLs by member ID.
    #[must_use]
    pub fn urls(&self) -> BTreeMap<String, String> {
        let urls = self.urls.lock();
        urls.iter().map(|(id, url)| (id.clone(), url.to_string())).collect()
    }

    /// Returns the cluster's earlier incarnations.
    #[must_use]
    pub fn incarnations(&self) -> Vec<Incarnation> {
        self.lives.lock().clone()
    }

    /// Replaces the list of earlier incarnations. This is used if the cluster record did not contain them.
    pub fn set_incarnations(&self, lives: &[Incarnation]) {
        lives.clone_into(&mut self.lives.lock());
    }

    /// Returns the identities that this server's data directory had in earlier clusters.
    #[must_use]
    pub fn lineage(&self) -> Vec<MemberIdentity> {
        self.lineage.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_joins_after_many_others_have_failed_to_is_learned() {
        let directory = ServerDirectory::default();
        let url = || "https://10.0.0.1:9345".parse::<ServerUrl>().unwrap();
        (0..MAX_SERVERS + 5).for_each(|number| directory.set_control_url(&format!("{number:x}"), url()));
        let member = |id: &str| ListedMember { id: id.into(), ..ListedMember::default() };
        directory.forget_former_members(&[member("1"), member("ab")]);
        directory.set_control_url("ab", url());
        assert_eq!(directory.urls().into_keys().collect::<Vec<_>>(), ["1", "ab"]);
    }

    #[test]
    fn a_node_name_from_etcd_is_a_dns_label_or_nothing() {
        let directory = ServerDirectory::default();
        for (node, expected) in
            [("db-2", Some("db-2")), ("x; rm -rf /", Some("db-2")), ("", Some("db-2")), ("b", Some("b"))]
        {
            directory.set_node("1", node);
            assert_eq!(directory.node("1").as_deref(), expected, "{node}");
        }
    }
}
