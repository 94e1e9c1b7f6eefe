//! Registers a new peer URL through another member, if this server has moved and its own etcd cannot serve.
//!
//! The health monitor normally updates the URL through the local etcd. That cannot work if the leader has moved too,
//! because each of the two then only has the other's old address.

use std::sync::Arc;
use std::time::Duration;

use quorate_base::job::blocking;
use quorate_base::random::with_jitter;
use quorate_etcd::client::{ClientError, EtcdClient};
use quorate_etcd::cluster::record_file;
use quorate_etcd::settings::ListenAddresses;
use quorate_plan::cluster_record::ClusterRecord;
use quorate_plan::membership::{free_peer_url, member_number};

use crate::context::ServerContext;

/// How long the local etcd gets before each attempt through the other members.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Keeps trying until the local member is healthy or the new URL is registered.
pub async fn run(context: Arc<ServerContext>) {
    let mut health = context.health.clone();
    tokio::select! {
        _ = health.wait_for(|health| health.facts().is_ok()) => {}
        () = register_if_moved(&context) => {}
    }
}

async fn register_if_moved(context: &ServerContext) {
    let data = context.data.clone();
    let wanted = ListenAddresses::peer_url(&context.config);
    let Ok(Ok(Some(record))) = blocking(move || record_file::load(&data)).await else { return };
    let has_moved = record.own_entry().is_some_and(|own| !own.peer_urls.is_empty() && !own.peer_urls.contains(&wanted));
    if !has_moved || !context.binary.datastore.is_etcd() {
        return;
    }
    loop {
        tokio::time::sleep(with_jitter(RETRY_INTERVAL)).await;
        let others = record.servers.iter().filter(|server| server.member_id != record.member_id);
        for url in others.flat_map(|server| &server.client_urls) {
            match register_through(context, &record, url, &wanted).await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => tracing::debug!(url, %error, "cannot update the peer URL through this member"),
            }
        }
    }
}

/// Returns true if the cluster has the peer URL `wanted` for this member, and false if `url` leads to another cluster.
async fn register_through(
    context: &ServerContext,
    record: &ClusterRecord,
    url: &str,
    wanted: &str,
) -> Result<bool, ClientError> {
    let mut etcd = EtcdClient::connect(&context.data, url).await?;
    if etcd.report().await?.cluster_id != record.cluster_id {
        return Ok(false);
    }
    let members = etcd.linearizable_member_list().await?;
    let id = member_number(&record.member_id);
    let wanted = free_peer_url(&members, id, wanted);
    if let Some(own) = members.iter().find(|member| member.number() == id && !member.peer_urls.contains(&wanted)) {
        etcd.update_peer_url(id, &wanted).await?;
        tracing::warn!(
            event = "peer-url-changed",
            found = own.peer_urls.join(","),
            wanted,
            "this server's address has changed; updated its peer URL through {url}"
        );
    }
    Ok(true)
}
