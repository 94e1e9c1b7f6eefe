//! A peer that etcd marks as inactive after it has reconnected, as happens when a request to a pod's old address times
//! out.

use std::io::Read as _;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use quorate_base::datadir::DataDir;
use quorate_pki::PEER_LEAF;
use quorate_pki::tls::{TlsIdentity, provider};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::join::wait_for_voters;
use crate::kit::{Cluster, Etcd, Node, eventually};

crate::matrix!(late_failure_of_a_raft_message_does_not_block_joins: v3_5);

/// Listens on the peer port of a stopped server until a Raft message arrives, and returns that connection without
/// responding. The sender's request fails when the connection is dropped.
fn hold_raft_message(stopped: &Node) -> TcpStream {
    let TlsIdentity { chain, key } = TlsIdentity::load(&DataDir::new(&stopped.data_dir), PEER_LEAF).unwrap();
    let config = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions().unwrap();
    let config = Arc::new(config.with_no_client_auth().with_single_cert(chain, key).unwrap());
    let listener = TcpListener::bind((stopped.host.address, stopped.ports.peer())).unwrap();
    listener.set_nonblocking(true).unwrap();
    eventually("a Raft message", || {
        listener.incoming().map_while(Result::ok).take(20).find_map(|socket| {
            socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
            let mut stream = StreamOwned::new(ServerConnection::new(config.clone()).unwrap(), socket);
            let mut start = [0; 11];
            stream.read_exact(&mut start).ok()?;
            (&start == b"POST /raft ").then_some(stream.sock)
        })
    })
}

/// Returns the value of one of the metrics that the etcd of `node` keeps about the member `peer_id`.
fn peer_metric(node: &Node, name: &str, peer_id: &str) -> Option<u64> {
    let (_, page) = node.etcd_http_get("/metrics")?;
    let line = page.lines().find(|line| line.starts_with(name) && line.contains(&format!("Remote=\"{peer_id}\"")))?;
    line.rsplit(' ').next()?.parse().ok()
}

mod cases {
    use super::*;

    pub fn late_failure_of_a_raft_message_does_not_block_joins(etcd: &Etcd) {
        let mut cluster = Cluster::founding(etcd, 3);
        cluster.start_ready();
        cluster.all(|node| wait_for_voters(node, 3));
        let id = cluster[2].member_id();
        cluster[2].stop();
        let held = hold_raft_message(&cluster[2]);
        cluster[2].start_ready();
        cluster[2].etcdctl(&["put", "key", "value"]);
        let senders = &cluster.nodes()[..2];
        let disconnects = |node| peer_metric(node, "etcd_network_disconnected_peers_total", &id);
        let before: Vec<_> = senders
            .iter()
            .map(|node| {
                let is_active = || peer_metric(node, "etcd_network_active_peers", &id) == Some(1);
                eventually("the peer to be active", || is_active().then_some(()));
                (node, eventually("the metric", || disconnects(node)), node.log_end())
            })
            .collect();

        drop(held);
        let (sender, _, offset) = eventually("etcd to mark the peer as inactive", || {
            before.iter().find(|(node, count, _)| disconnects(node) > Some(*count))
        });
        let etcd_pid = sender.child_pid();
        let endpoint = sender.own_endpoint();
        let add = ["etcdctl", "--", &endpoint, "member", "add", "new", "--learner", "--peer-urls=https://127.0.0.9:1"];
        eventually("etcd to accept a member", || {
            let is_added = sender.quorate(&add).code == Some(0) || sender.members()?.len() == 4;
            is_added.then_some(())
        });
        sender.wait_event_from(*offset, "peer-reconnected", &[&id]);
        assert_eq!(sender.child_pid(), etcd_pid);
        cluster.stop();
    }
}
