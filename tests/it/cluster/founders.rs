//! First starts with closed ports, wrong tokens and missing founders.

use quorate_base::error::ErrorCode;

use super::join::wait_for_voters;
use super::refused::replace;
use crate::kit::{Cluster, Etcd, Node, Notifications, TOKEN};

#[test]
fn start_job_of_each_founder_ends_with_a_healthy_cluster() {
    let mut cluster = Cluster::founding(&Etcd::usual(), 3);
    let systemd: Vec<Notifications> = cluster.nodes_mut().iter_mut().map(Notifications::of).collect();
    cluster.nodes_mut().iter_mut().for_each(Node::start);

    std::thread::scope(|scope| {
        for (node, systemd) in cluster.nodes().iter().zip(&systemd) {
            scope.spawn(move || {
                systemd.wait_ready();
                let status = node.status_json();
                assert_eq!(status["size"]["reachable"], 3, "{status:#}");

                // A busy machine can look like a slow network.
                let mut problems = status["problems"].as_array().unwrap().iter();
                assert!(problems.all(|problem| problem["code"] == "peer-round-trip"), "{status:#}");
            });
        }
    });
    assert!(cluster[0].has_event("timing-changed"));

    // A later removal is deliberate, although `server` still lists that founder.
    cluster[0].quorate(&["member", "remove", "node3", "--yes"]).succeeds();
    cluster[0].quorate(&["member", "remove", "node2", "--yes"]).succeeds();
    cluster[0].stop();
    cluster[0].start_ready();
    cluster[0].wait_healthy();
    cluster[0].stop();
}

#[test]
fn founders_wait_for_a_closed_port_and_report_it() {
    let Some(cluster) = Cluster::independent_in_network(&Etcd::usual(), 3) else { return };
    let mut cluster = cluster.with_founders().with(|node| node.env("QUORATE_TEST_FORMATION_MS", "3000"));
    let systemd = Notifications::of(&mut cluster[0]);
    let peer_port = cluster[0].ports.peer();

    // No founder could join the first founder, so it creates no cluster.
    if !cluster.network().close_port(1, 0, peer_port) {
        return;
    }
    cluster.nodes_mut().iter_mut().for_each(Node::start);
    for node in &cluster.nodes()[..2] {
        node.wait_event("founders-waiting", &["peer-unreachable", "node2", &format!("open port {peer_port}")]);
    }
    assert!(!cluster[0].has_event("founders-agreed"));

    // Now only node3 cannot join, and keeps trying.
    cluster[2].stop();
    cluster.network().heal();
    cluster.network().close_port(0, 2, peer_port);
    cluster[2].start();
    cluster[2].wait_event("join-waiting", &["peer-unreachable"]);
    systemd.wait_ready();
    wait_for_voters(&cluster[1], 2);
    for node in &cluster.nodes()[..2] {
        node.hint(ErrorCode::NoFailureTolerated, "the missing servers");
    }

    cluster.network().heal();
    cluster[2].wait_ready();
    cluster.nodes().iter().for_each(Node::wait_healthy);
    cluster.stop();
}

#[test]
fn cluster_is_degraded_until_it_has_its_founders_or_a_shorter_list() {
    let mut cluster = Cluster::founding(&Etcd::usual(), 5);
    cluster[0].args.push("--new-cluster".into());
    (0..3).for_each(|number| cluster[number].start());
    (0..3).for_each(|number| cluster[number].wait_ready());
    cluster[0].args.pop();

    cluster[1].stop();
    cluster[1].start_ready();
    for node in &cluster.nodes()[..3] {
        node.hint(ErrorCode::MemberUnreachable, "remove them from `server`");
    }

    let present = cluster.all(Node::control_url)[..3].join(",");
    cluster[1].stop();
    replace(&mut cluster[1], "server", &present);
    cluster[1].start_ready();
    cluster[1].wait_healthy();
    cluster.stop();
}

#[test]
fn founders_with_different_tokens_wait_for_one_corrected_server() {
    let mut cluster = Cluster::founding(&Etcd::usual(), 3);
    let urls = cluster.all(Node::control_url);
    replace(&mut cluster[1], "token", "a-mistyped-password");
    cluster.nodes_mut().iter_mut().for_each(Node::start);

    cluster[0].wait_event("founders-waiting", &[&format!("{} has a different token", urls[1]), "the same token"]);
    cluster[1].wait_event("founders-waiting", &[&format!("{} has a different token", urls[0])]);
    // This is long enough for more than ten rounds, after which a server would block an address.
    std::thread::sleep(std::time::Duration::from_secs(4));
    for node in cluster.nodes() {
        assert!(!node.log().contains("failures=10"), "{}", node.name);
    }

    cluster[1].stop();
    replace(&mut cluster[1], "token", TOKEN);
    cluster[1].start();
    cluster.all_mut(Node::wait_ready);
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
    cluster.stop();
}

#[test]
fn first_server_without_a_bucket_is_told_to_replace_cluster_init() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 2);
    let has_warning = |node: &Node| node.status_json()["warnings"].to_string().contains("cluster-init-unsafe");
    cluster[0].start_ready();
    assert!(!has_warning(&cluster[0]), "a single server has no cluster to rejoin");

    cluster[1].start_ready();
    let next = cluster[0].wait_warning(ErrorCode::ClusterInitUnsafe);
    let urls = cluster.all(Node::control_url);
    assert!(next.contains(&format!("server: [{}]", urls.join(", "))), "{next}");
    let doctor = cluster[0].quorate(&["doctor"]);
    assert!(doctor.out.contains("cluster-init"), "{doctor:#?}");

    cluster[0].stop();
    cluster[0].args.retain(|arg| arg != "--cluster-init");
    replace(&mut cluster[0], "server", &urls.join(","));
    cluster[0].start_ready();
    assert!(!has_warning(&cluster[0]) && !has_warning(&cluster[1]));
    cluster.stop();
}
