//! Finds and corrects peers that etcd wrongly regards as inactive.
//!
//! etcd marks a peer as inactive when any request to it fails, and as active only when a Raft stream connects or a
//! message outside the streams is delivered (`peerStatus` in `server/etcdserver/api/rafthttp`, 3.4 to 3.7). If a
//! request to a restarted peer's old address times out after the new streams have connected, the peer stays inactive
//! although replication works. The member then rejects membership changes with `unhealthy cluster`. See
//! <https://github.com/etcd-io/etcd/issues/14523>.

use quorate_base::datadir::DataDir;

use crate::client::MemberHealth;
use crate::peer::{ProbeError, get_with_headers};

/// Returns the IDs of the peers that a member's metrics page lists as inactive. The page also has removed members.
pub fn inactive_peers(metrics_page: &str) -> impl Iterator<Item = &str> {
    peers_with_gauge(metrics_page, "} 0")
}

/// Returns the IDs of the peers that a member's metrics page lists as active. A peer that has never connected is
/// neither active nor inactive.
pub fn active_peers(metrics_page: &str) -> impl Iterator<Item = &str> {
    peers_with_gauge(metrics_page, "} 1")
}

fn peers_with_gauge<'a>(metrics_page: &'a str, line_end: &'static str) -> impl Iterator<Item = &'a str> {
    metrics_page.lines().filter_map(move |line| {
        let labels = line.strip_prefix("etcd_network_active_peers{")?.strip_suffix(line_end)?;
        labels.split(',').find_map(|label| label.strip_prefix("Remote=\"")?.strip_suffix('"'))
    })
}

/// Makes the peer `peer_id` reconnect to the local member at `own_peer_url`, which then marks the peer as active.
///
/// etcd has no API for this, and a restart could cost the cluster its quorum. Instead, this requests the peer's stream
/// of log entries. etcd closes the existing stream, and ends the response when the peer has reconnected. Raft resends
/// any entries that were sent to this request in the meantime.
pub async fn reconnect(
    data: &DataDir,
    own: &MemberHealth,
    own_peer_url: &str,
    peer_id: &str,
) -> Result<(), ProbeError> {
    let headers = [
        ("X-Etcd-Cluster-ID", own.cluster_id.as_str()),
        ("X-Raft-To", own.member_id.as_str()),
        ("X-Server-Version", own.version.as_str()),
    ];
    get_with_headers(data, own_peer_url, &format!("/raft/stream/msgapp/{peer_id}"), &headers).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_peers_with_a_zero_gauge_are_inactive() {
        let page = r#"# TYPE etcd_network_active_peers gauge
etcd_network_active_peers{Local="a1",Remote="b2"} 1
etcd_network_active_peers{Local="a1",Remote="c3"} 0
etcd_network_disconnected_peers_total{Local="a1",Remote="d4"} 0
"#;
        assert_eq!(inactive_peers(page).collect::<Vec<_>>(), ["c3"]);
        assert_eq!(active_peers(page).collect::<Vec<_>>(), ["b2"]);
    }
}
