//! What the cluster reports to its operators, and what it leaves alone in maintenance mode.

use std::fs;

use quorate_base::error::ErrorCode;
use serde_json::Value;

use super::join::wait_for_voters;
use crate::kit::{Cluster, Etcd, eventually};

#[test]
fn the_command_of_the_operator_learns_of_a_lost_member_and_a_lost_quorum() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 3).with(|node| node.env("QUORATE_TEST_EVENT_MS", "4000"));
    let events_file = cluster[0].dir.path().join("events");
    fs::write(cluster[0].config_path(), format!("on-event: cat >>{}\n", events_file.display())).unwrap();
    cluster.start_in_order();
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
    let wait_for = |event: &str, code: ErrorCode| {
        eventually(&format!("{event} {}", code.name()), || {
            let lines = fs::read_to_string(&events_file).unwrap_or_default();
            let mut events = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
            events.find(|found| found["event"] == event && found["code"] == code.name())
        })
    };
    cluster[1].stop();
    let lost = wait_for("problem-began", ErrorCode::MemberUnreachable);
    assert_eq!((lost["node"].as_str(), lost["condition"].as_str()), (Some("node1"), Some("degraded")));
    assert!(lost["message"].as_str().unwrap().contains("node2"));
    cluster[2].stop();
    wait_for("problem-began", ErrorCode::NoQuorum);
    cluster[1].start();
    wait_for("problem-ended", ErrorCode::NoQuorum);
    cluster.stop();
}

#[test]
fn maintenance_mode_is_seen_by_all_servers_and_ends_in_time() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 2).with(|node| node.with_clock(0));
    cluster.start_in_order();
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 2));
    let is_on = |node: usize| !cluster[node].status_json()["maintenance"].is_null();
    assert!(!is_on(0));
    cluster[0].quorate(&["maintenance", "on", "--for", "3h"]).succeeds();
    eventually("the other server to see it", || is_on(1).then_some(()));
    let table = cluster[1].quorate(&["status"]).out;
    assert!(table.contains("maintenance"), "{table}");
    for node in cluster.nodes() {
        node.set_clock(3 * 3600 + 1);
    }
    eventually("its end", || (!is_on(0) && !is_on(1)).then_some(()));
    cluster[1].quorate(&["maintenance", "on"]).succeeds();
    eventually("the other server to see it", || is_on(0).then_some(()));
    cluster[0].quorate(&["maintenance", "off"]).succeeds();
    eventually("its end", || (!is_on(0) && !is_on(1)).then_some(()));
    cluster.stop();
}
