//! Restores to a moment, and the timelines that they create.

use quorate_base::error::ErrorCode;

use super::{archiving, get, json, put, start_archiving, time_of, value_at, wait_restorable};
use crate::kit::kubernetes::ControlPlane;
use crate::kit::{Cluster, Etcd, Node, eventually};

fn live(node: &Node, key: &str) -> String {
    node.etcdctl(&["get", key, "--print-value-only"]).trim_end().to_owned()
}

#[test]
fn a_mistaken_restore_can_be_left_again() {
    let mut node = archiving(Node::new(&Etcd::usual()));
    start_archiving(&mut node);
    let lease = node.access().ask(async |client| client.lease_grant(600, None).await.ok()).unwrap().id();
    node.etcdctl(&["put", "lock", "held", &format!("--lease={lease:x}")]);
    put(&node, "key", "early");
    let early = time_of(&node, "key");
    put(&node, "key", "wanted");
    let wanted = time_of(&node, "key");
    node.stop();

    let restore = |node: &Node, args: &[&str]| node.run_server_with(&[&["--cluster-reset"], args].concat());
    node.run_server_with(&["--to-time", &early]).exits(2, &["cluster-reset"]);
    restore(&node, &["--to-time", "-1h"]).fails(ErrorCode::ArchiveGap, &[]);
    restore(&node, &["--to-time", &early, "--dry-run"]).succeeds();
    restore(&node, &["--to-time", &early]).succeeds();
    node.start_ready();
    // A lock that was taken after the base is released like any other lock.
    assert_eq!([live(&node, "key"), live(&node, "lock")], ["early", ""]);
    wait_restorable(&node);
    put(&node, "key", "mistake");
    assert_eq!(
        [value_at(&node, "@latest", "key"), value_at(&node, &format!("@{wanted}"), "key")],
        ["mistake", "wanted"]
    );

    node.quorate(&["etcd", "snapshot-restore", "--to-time", &wanted, "--keep-leases", "--yes"]).succeeds();
    node.wait_ready();
    assert_eq!([live(&node, "key"), live(&node, "lock")], ["wanted", "held"]);
    assert!(node.etcdctl(&["lease", "timetolive", &format!("{lease:x}")]).contains("TTL(600s)"));
    wait_restorable(&node);
    assert_eq!(json(&node, &["changes", "--windows"])["windows"].as_array().unwrap().len(), 3);
    node.stop();

    node.run_server_with(&["--undo-reset"]).succeeds();
    node.start_ready();
    put(&node, "undone", "1");
    wait_restorable(&node);
    assert_eq!([value_at(&node, "@latest", "key"), value_at(&node, "@latest", "undone")], ["mistake", "1"]);
    let out = node.dir.path().join("out").display().to_string();
    node.quorate(&["etcd-snapshot", "restore", "--to-time", &early, "--data-dir-out", &out]).succeeds();
    assert!(!node.files().iter().any(|path| path.to_string_lossy().contains("revision-")), "replays are temporary");
    node.stop();
}

#[test]
fn all_servers_are_restored_to_a_revision() {
    let mut cluster = Cluster::founding(&Etcd::usual(), 3).with(archiving);
    cluster.start_ready();
    wait_restorable(&cluster[1]);
    let good = put(&cluster[0], "key", "good");
    put(&cluster[2], "key", "bad");
    cluster[1].quorate(&["etcd", "snapshot-restore", &format!("--to-revision={good}"), "--yes"]).succeeds();
    cluster.all_mut(Node::wait_ready);
    assert_eq!(cluster.all(|node| live(node, "key")), ["good"; 3]);
    assert_eq!(value_at(&cluster[1], &format!("@{}", good + 1), "key"), "bad");
    cluster.stop();
}

#[test]
fn a_drill_replays_the_archive() {
    let node = archiving(Node::new(&Etcd::usual())).env("QUORATE_TEST_LOOK_MS", "100");
    let mut node =
        node.config("etcd-snapshot-drill-cron: '@yearly'\netcd-disable-snapshots: true\netcd-archive: true\n");
    start_archiving(&mut node);
    put(&node, "key", "saved");
    node.quorate(&["etcd-snapshot", "save"]).succeeds();
    let archived = put(&node, "key", "archived");
    // The first drill is due one period after this file was written.
    let name = std::fs::File::open(node.etcd_dir().join("name")).unwrap();
    name.set_modified(std::time::SystemTime::UNIX_EPOCH).unwrap();
    node.wait_event("archive-drill-passed", &["reproduced=", &format!("revision={archived}")]);
    node.wait_event("drill-passed", &[]);
    node.stop();
}

#[test]
fn kubernetes_gets_back_a_namespace_that_no_snapshot_has() {
    const OBJECTS: &str = "-n shop get configmaps,serviceaccounts -o custom-columns=:metadata.name,:metadata.uid";
    let Some(plane) = ControlPlane::prepare() else { return };
    let mut node = archiving(Node::new(&Etcd::usual()));
    start_archiving(&mut node);
    let _api_server = plane.start_api_server(&node.access());
    let controllers = plane.start_controllers();
    node.quorate(&["etcd-snapshot", "save"]).succeeds();
    plane.kubectl("create namespace shop");
    plane.kubectl("-n shop create configmap prices --from-literal=tea=3");
    plane.wait_until("-n shop get serviceaccount default", |_| true);
    drop(controllers);
    let objects = plane.kubectl(OBJECTS);
    plane.kubectl("delete namespace shop --wait=false");
    let controllers = plane.start_controllers();
    plane.wait_until("get namespaces -o name", |all| !all.contains("shop"));
    drop(controllers);
    get(&node, "latest", "/registry/namespaces/shop").fails(ErrorCode::KeyNotFound, &[]);

    let undo = json(&node, &["changes", "--deleted", "--since=1h"])["undo"].as_str().unwrap().to_owned();
    assert!(undo.contains("--namespace=shop"), "{undo}");
    node.type_hint(undo.trim_end_matches(" --dry-run"))[0].succeeds();
    plane.wait_for("get namespace shop -o jsonpath={.status.phase}", "Active");
    eventually("the objects", || (plane.kubectl(OBJECTS) == objects).then_some(()));
    node.stop();
}
