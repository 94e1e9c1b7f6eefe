//! Reconnects peers that the local etcd regards as inactive although they are reachable, because such a peer blocks
//! joins and removals. [`quorate_etcd::peer_status`] explains how that happens. This never restarts etcd.

use std::time::Duration;

use quorate_etcd::peer_status;

use crate::cluster::poll::METRICS_PAGE_TIMEOUT;
use crate::context::ServerContext;

/// Makes the peer `id`, which has just responded at `url`, reconnect if etcd still regards it as inactive.
pub(super) async fn reconnect(context: &ServerContext, id: &str, url: &str) {
    let Ok(own) = context.facts() else { return };
    let listed = own.member_list.iter().find(|member| member.id == own.member_id);
    let Some(own_url) = listed.and_then(|member| member.peer_urls.first()) else { return };
    let Some(current) = context.metrics.page(Duration::ZERO, METRICS_PAGE_TIMEOUT).await else { return };
    if !peer_status::inactive_peers(&current).any(|inactive| inactive == id) {
        return;
    }
    match peer_status::reconnect(&context.data, &own, own_url, id).await {
        Ok(()) => tracing::info!(
            event = "peer-reconnected",
            id,
            "etcd regarded the reachable member at {url} as inactive, so it was made to reconnect"
        ),
        Err(error) => tracing::debug!(id, %error, "cannot make an inactive member reconnect"),
    }
}
