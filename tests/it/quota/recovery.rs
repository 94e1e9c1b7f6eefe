//! A full database recovers by itself, unless the operator has asked for something else.

use std::time::{Duration, Instant};

use quorate_base::error::ErrorCode;

use super::{SQLITE, hot_key, node, sessions, start_cluster, unwrapped, write};
use crate::kit::{Node, eventually};

fn wait_for_writes(node: &Node) -> Duration {
    let began = Instant::now();
    eventually("a write", || node.access().put("after"));
    println!("writes were accepted again after {:?}", began.elapsed());
    began.elapsed()
}

fn recover_after_deletion(mut node: Node) -> Duration {
    node.start_ready();
    // The first alarm may be due to free pages.
    eventually("a database that its keys fill", || {
        let existing = node.etcdctl(&["get", "--prefix", "--keys-only", "/app/"]).split_whitespace().count();
        assert!(!write(&node.access(), 300, sessions(2000).skip(existing)));
        node.quorate(&["space", "--free", "--wait"]).code.filter(|code| *code != 0)
    });
    eventually("the largest prefix", || unwrapped(&node, &["status"]).contains("/app/prod/sessions/").then_some(()));
    let shown = unwrapped(&node, &["space"]);
    assert!(shown.contains("/app/prod/sessions/") && !shown.contains("--free"), "{shown}");
    // Deleting every third key leaves gaps all over the file.
    node.etcdctl(&["del", "--prefix", "/app/prod/sessions/0-"]);
    let keys = |node: &Node| node.etcdctl(&["get", "--prefix", "--keys-only", "/app/"]);
    let (kept, took) = (keys(&node), wait_for_writes(&node));
    assert_eq!(keys(&node), kept);
    node.wait_resolved(ErrorCode::AlarmNoSpace);
    node.quorate(&["undelete", "/app/", "--dry-run"]).exits(0, &["quota", "quorate space"]);
    node.stop();
    took
}

#[test]
fn deleting_keys_ends_the_alarm() {
    recover_after_deletion(node());
}

#[test]
#[ignore = "make soak"]
fn deleting_keys_ends_the_alarm_within_a_minute_on_sqlite() {
    assert!(recover_after_deletion(node().arg(SQLITE)) < Duration::from_secs(60));
}

#[test]
#[ignore = "make soak"]
fn full_cluster_recovers_while_the_member_with_the_alarm_is_down() {
    let mut cluster = start_cluster();
    cluster[0].quorate(&["maintenance", "on"]).succeeds();
    assert!(!write(&cluster[2].access(), 500, hot_key(3000)));
    cluster[2].stop();
    cluster[0].quorate(&["maintenance", "off"]).succeeds();
    assert!(wait_for_writes(&cluster[0]) < Duration::from_secs(60));
    cluster[2].start_ready();
    assert!(wait_for_writes(&cluster[2]) < Duration::from_secs(60));
    cluster.stop();
}

#[test]
fn history_is_kept_if_the_operator_has_asked_for_that() {
    let settings = ["--etcd-auto-defrag=false", "--etcd-arg=auto-compaction-retention=2h"];
    let mut nodes = [node(), node().arg(settings[0]), node().arg(settings[1]), node()];
    nodes.iter_mut().for_each(Node::start_ready);
    nodes[0].quorate(&["maintenance", "on"]).succeeds();
    for node in &nodes[..3] {
        assert!(!write(&node.access(), 1000, hot_key(3000)));
    }
    // The last server has the default settings, and is filled last, so the other servers have had as much time.
    write(&nodes[3].access(), 1000, hot_key(1100));
    nodes[3].wait_event("history-shortened", &[]);
    wait_for_writes(&nodes[3]);
    for node in &nodes[..3] {
        node.etcdctl(&["get", "--rev=1", "any"]);
    }
    nodes[0].quorate(&["maintenance", "off"]).succeeds();
    wait_for_writes(&nodes[0]);
    nodes.iter_mut().for_each(Node::stop);
}
