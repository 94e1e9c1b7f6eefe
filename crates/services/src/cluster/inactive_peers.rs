//! Reconnects peers that the local etcd regards as inactive although they are reachable, because such a peer blocks
//! joins and removals. [`quorate_etcd::peer_status`] explains how that happens. This never restarts etcd.

use std::sync::Arc;
use std::time::Duration;

use quorate_base::random::with_jitter;
use quorate_etcd::client::MemberHealth;
use quorate_etcd::{peer, peer_status};

use crate::cluster::poll::METRICS_PAGE_TIMEOUT;
use crate::context::ServerContext;
use crate::etcd_metrics::MAX_SAMPLE_AGE;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Checks the local etcd's peers until the server stops.
pub async fn run(context: Arc<ServerContext>) {
    loop {
        tokio::time::sleep(with_jitter(CHECK_INTERVAL)).await;
        if let Ok(own) = context.facts()
            && own.member_list.len() > 1
            && context.binary.datastore.is_etcd()
        {
            reconnect_reachable(&context, &own).await;
        }
    }
}

async fn reconnect_reachable(context: &ServerContext, own: &MemberHealth) {
    let peer_url = |id: &str| own.member_list.iter().find(|member| member.id == id)?.peer_urls.first();
    let Some(own_url) = peer_url(&own.member_id) else { return };
    let Some(page) = context.metrics.page(MAX_SAMPLE_AGE, METRICS_PAGE_TIMEOUT).await else { return };
    let inactive: Vec<_> = peer_status::inactive_peers(&page).filter_map(|id| Some((id, peer_url(id)?))).collect();
    for (id, url) in inactive {
        // etcd is right about a peer that does not respond.
        if peer::probe_etcd(&context.data, url).await.is_err() {
            continue;
        }
        // The peer may have returned since the sample was taken.
        let Some(current) = context.metrics.page(Duration::ZERO, METRICS_PAGE_TIMEOUT).await else { return };
        if !peer_status::inactive_peers(&current).any(|inactive| inactive == id) {
            continue;
        }
        match peer_status::reconnect(&context.data, own, own_url, id).await {
            Ok(()) => tracing::info!(
                event = "peer-reconnected",
                id,
                "etcd regarded the reachable member at {url} as inactive, so it was made to reconnect"
            ),
            Err(error) => tracing::debug!(id, %error, "cannot make an inactive member reconnect"),
        }
    }
}
