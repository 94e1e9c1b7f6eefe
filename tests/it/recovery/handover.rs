//! Emergency commands that a running server carries out itself.

use std::fs;

use quorate_base::error::ErrorCode;

use super::{restored, three_servers, value};
use crate::archive::{archiving, flush, put, start_archiving};
use crate::kit::{Etcd, Node, eventually};

#[test]
fn server_flags_are_only_handed_over_with_yes() {
    let mut cluster = three_servers();
    put(&cluster[0], "key", "kept");
    cluster[0].quorate(&["backup", "--name=before"]).succeeds();
    cluster[0].run_server_with(&["--cluster-reset"]).fails(ErrorCode::DataDirInUse, &["--yes"]);
    cluster[0].run_server_with(&["--cluster-reset", "--yes"]).fails(ErrorCode::ClusterHasQuorum, &[]);

    let etcd = cluster[2].child_pid();
    cluster[2].run_server_with(&["--rejoin", "--yes"]).fails(ErrorCode::ServerUnreachable, &["rejoin"]);
    assert_eq!(cluster[2].child_pid(), etcd);

    cluster[1].kill_launcher();
    cluster[2].kill_launcher();
    cluster[0].run_server_with(&["--cluster-reset", "--yes"]).succeeds();
    assert_eq!(value(&cluster[0], "key"), "kept");
    put(&cluster[0], "key", "after the reset");
    cluster[0].run_server_with(&["--cluster-reset", "--cluster-reset-restore-path=before", "--yes"]).succeeds();
    assert_eq!(value(&cluster[0], "key"), "kept");
    cluster[0].run_server_with(&["--undo-reset", "--yes"]).succeeds();
    assert_eq!(value(&cluster[0], "key"), "after the reset");
    cluster[0].stop();
}

/// Returns a server that has lost its data, and is waiting instead of exiting.
fn waiting_server() -> Node {
    let mut node = archiving(Node::new(&Etcd::usual())).config("wait-on-refusal: true\n");
    start_archiving(&mut node);
    put(&node, "key", "backed up");
    flush(&node);
    node.stop();
    fs::remove_dir_all(node.etcd_dir()).unwrap();
    node.start();
    node.wait_event("refusal-waiting", &[]);
    eventually("the reason in the status", || {
        let status = node.quorate(&["status"]);
        (status.code != Some(0) && format!("{}{}", status.out, status.err).contains("quorate restore")).then_some(())
    });
    node
}

#[test]
fn a_server_that_waits_after_a_refusal_is_restored_in_place() {
    let mut node = waiting_server();
    assert_eq!(restored(&node, &[], "offline")["needs_start"], false);
    assert_eq!(value(&node, "key"), "backed up");
    node.stop();
}

#[test]
fn a_server_that_waits_after_a_refusal_can_begin_a_new_cluster() {
    let mut node = waiting_server();
    node.run_server_with(&["--new-cluster", "--yes"]).succeeds();
    assert_eq!(value(&node, "key"), "");
    node.stop();
}
