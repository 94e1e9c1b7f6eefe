//! Lists all servers of a shared database, including the stopped servers that are missing from the member list.
//!
//! The list is built from the entries that servers publish in etcd. The rules are in `quorate_plan::roster`.

use quorate_etcd::client::{ClientError, EtcdClient};
use quorate_plan::membership::ListedMember;
use quorate_plan::roster::{RosterEntry, ServerRoster};

use crate::cluster::directory::{ServerEntry, is_node_name};
use crate::context::ServerContext;

/// Maximum number of entries that are read, because any client can write keys under the prefix.
const MAX_ENTRIES: i64 = 256;

/// Builds the roster by comparing the published entries with `members`, the servers that are running.
pub async fn read(etcd: &mut EtcdClient, members: &[ListedMember]) -> Result<ServerRoster, ClientError> {
    let prefix = ServerEntry::key("");
    let mut entries = Vec::new();
    let mut strangers = Vec::new();
    for key in etcd.own_keys_up_to(&prefix, MAX_ENTRIES).await?.names {
        let key = String::from_utf8_lossy(&key);
        let member_id = key.strip_prefix(&prefix).unwrap_or_default().to_owned();
        let is_running = members.iter().any(|member| member.id == member_id);
        match ServerEntry::read(etcd, &member_id).await? {
            // An entry without the flag may come from the snapshot of an etcd cluster, whose members never used this
            // database.
            Some(entry) if (entry.shares_database || is_running) && is_node_name(&entry.node) => {
                let node = entry.node;
                let control_url = entry.control_url.to_string();
                entries.push(RosterEntry { member_id, node, control_url, is_running });
            }
            _ if is_running => {}
            _ => strangers.push(member_id),
        }
    }
    let mut roster = ServerRoster::of(&entries);
    roster.obsolete.extend(strangers);
    Ok(roster)
}

/// Returns the node names of the servers that use the shared database but are not among `members`. With other
/// datastores, the member list is complete and the result is empty.
pub async fn stopped_nodes(context: &ServerContext, members: &[ListedMember]) -> Result<Vec<String>, ClientError> {
    if !context.binary.datastore.is_shared() {
        return Ok(Vec::new());
    }
    Ok(read(&mut context.etcd().await?, members).await?.stopped_nodes())
}

/// Deletes the entries of these members. A server that is still running, or is started again, publishes a new entry.
pub async fn delete_entries(etcd: &mut EtcdClient, member_ids: &[String]) -> Result<(), ClientError> {
    for member_id in member_ids {
        etcd.delete_own(&ServerEntry::key(member_id)).await?;
    }
    Ok(())
}
