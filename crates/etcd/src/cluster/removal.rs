//! Records in etcd why each member was removed, and whether it may return.
//!
//! The record is written under `PREFIX` before the member is removed, and the removed server copies it into its own
//! `cluster.json`. A record for a member that is still in the cluster has no effect, because it only means that the
//! removal was interrupted. A removed server reads its record from the other members using its launcher certificate,
//! which stays valid.

use std::time::Duration;

use quorate_base::datadir::DataDir;
use quorate_base::job::first_some;
use quorate_plan::cluster_record::MemberRemoval;

use crate::client::{ClientError, EtcdClient};
use crate::cluster::etcd_entry::ClusterEntry;

/// The key prefix. It is followed by the member ID in hexadecimal.
const PREFIX: &str = "/quorate/removed/";
/// The maximum number of removal records to read.
const MAX_REMOVALS: i64 = 1000;
/// Larger values are ignored, because any etcd client can write to these keys.
const MAX_VALUE_BYTES: usize = 4096;
/// The maximum number of client URLs to query.
const MAX_URLS: usize = 64;

fn record_key(member: u64) -> String {
    format!("{PREFIX}{member:x}")
}

/// Parses a removal record. Returns `None` if another client has written something else to the key.
fn parse(value: &[u8]) -> Option<MemberRemoval> {
    if value.len() > MAX_VALUE_BYTES {
        return None;
    }

    serde_json::from_slice(value).ok()
}

/// Writes the removal record for `member`, replacing any earlier record.
pub async fn announce(client: &mut EtcdClient, member: u64, removal: &MemberRemoval) -> Result<(), ClientError> {
    client.put(&record_key(member), serde_json::to_vec(removal).unwrap_or_default()).await
}

/// Deletes the removal record for `member`, after the removal has failed.
pub async fn withdraw(client: &mut EtcdClient, member: u64) -> Result<(), ClientError> {
    client.delete(&record_key(member)).await
}

/// Returns all removal records, each with its member ID.
pub async fn read_all(client: &mut EtcdClient) -> Result<Vec<(u64, MemberRemoval)>, ClientError> {
    let found = client.get_prefix(PREFIX, MAX_REMOVALS).await?;
    let removal = |(key, value): &(String, Vec<u8>)| {
        let member = u64::from_str_radix(key.strip_prefix(PREFIX)?, 16).ok()?;
        Some((member, parse(value)?))
    };
    Ok(found.iter().filter_map(removal).collect())
}

/// Returns the removal record for `member`, if there is one.
pub async fn read(client: &mut EtcdClient, member: u64) -> Result<Option<MemberRemoval>, ClientError> {
    let found = client.get_prefix(&record_key(member), 1).await?;
    let own = found.iter().find(|(found, _)| *found == record_key(member));
    Ok(own.and_then(|(_, value)| parse(value)))
}

/// The status of a member that etcd reports as removed, according to another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RemovalStatus {
    /// The member is still in the cluster.
    Member,
    /// The member has been removed. The value is its removal record, if there is one.
    Removed(Option<MemberRemoval>),
}

impl RemovalStatus {
    /// Returns the removal record, if the member was removed and has one.
    #[must_use]
    pub fn removal(self) -> Option<MemberRemoval> {
        match self {
            Self::Removed(removal) => removal,
            Self::Member => None,
        }
    }
}

/// Asks the etcd members at `client_urls` concurrently whether `member` was removed from the cluster `cluster_id`.
/// Returns the first response that is backed by a quorum, or `None` if there is none within `timeout`.
pub async fn query_members(
    data: &DataDir,
    client_urls: &[String],
    cluster_id: &str,
    member: u64,
    timeout: Duration,
) -> Option<RemovalStatus> {
    let urls = client_urls.iter().take(MAX_URLS);
    let asked =
        urls.map(|url| async move { query_member(data, url, cluster_id, member, timeout).await.ok().flatten() });
    tokio::time::timeout(timeout, first_some(asked)).await.ok().flatten()
}

/// Asks the etcd at `url` whether `member` was removed. Returns `None` if that etcd is the member itself, or belongs to
/// an unrelated cluster.
async fn query_member(
    data: &DataDir,
    url: &str,
    cluster_id: &str,
    member: u64,
    timeout: Duration,
) -> Result<Option<RemovalStatus>, ClientError> {
    let mut client = EtcdClient::connect_for(data, url, timeout).await?;
    let report = client.report().await?;
    if report.member_id == member
        || (report.cluster_id != cluster_id && !serves_later_incarnation(&mut client, cluster_id).await?)
    {
        return Ok(None);
    }
    let members = client.linearizable_member_list().await?;
    if members.iter().any(|listed| listed.number() == member) {
        return Ok(Some(RemovalStatus::Member));
    }
    Ok(Some(RemovalStatus::Removed(read(&mut client, member).await?)))
}

/// Returns whether this etcd serves a later incarnation of the cluster, which means that the cluster was reset or
/// restored after the removal.
async fn serves_later_incarnation(client: &mut EtcdClient, cluster_id: &str) -> Result<bool, ClientError> {
    let entry = ClusterEntry::read(client).await?;
    Ok(entry.is_some_and(|entry| entry.lives.iter().any(|life| life.cluster_id == cluster_id)))
}

#[cfg(test)]
mod tests {
    use quorate_plan::cluster_record::RemovedBy;

    use super::*;

    #[test]
    fn what_other_clients_write_there_is_not_believed() {
        let removal = MemberRemoval {
            node: "node1".into(),
            by: RemovedBy::Person,
            may_return: false,
            at: "2026-11-21T03:04:05Z".into(),
        };
        let text = serde_json::to_string(&removal).unwrap();
        assert!(text.contains(r#""by":"person""#), "{text}");
        assert_eq!(parse(text.as_bytes()), Some(removal));
        assert_eq!(parse(format!("{text}{}", " ".repeat(MAX_VALUE_BYTES)).as_bytes()), None);
        for other in ["", "{}", r#"{"node":"n","by":"nobody","may_return":true,"at":""}"#] {
            assert_eq!(parse(other.as_bytes()), None);
        }
        assert_eq!(record_key(0x0ab), "/quorate/removed/ab");
    }
}
