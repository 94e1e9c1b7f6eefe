//! What 0.5.0 wrote with its default settings for S3 still opens. `tests/released/make.sh 589f65bc defaults` creates
//! the fixtures: a single server that was killed, and the bucket of three servers whose uploader changed.

use std::path::PathBuf;

use super::backups::KEEP_ARCHIVE;
use super::{get, pack, unpack};
use crate::archive::bucket::wait_uploaded;
use crate::archive::moves::warns_of_move;
use crate::archive::{archiving, put, start_archiving};
use crate::kit::s3::Store;
use crate::kit::{Cluster, Etcd, Node, TOKEN, etcds_on, eventually};
use crate::recovery::new_machine::{bare_machine, restore_from};

const COMMIT: &str = "589f65bc";

fn with_bucket(node: Node, store: &Store) -> Node {
    let config = format!("{}{KEEP_ARCHIVE}token: {TOKEN}\n", store.config());
    archiving(node).env("QUORATE_TEST_ARCHIVE_LIST_MS", "3000").config(&config)
}

/// Writes the fixtures, with the executable of `QUORATE_TEST_RELEASED`.
#[test]
#[ignore = "only tests/released/make.sh calls it"]
fn writes_the_fixtures() {
    let variable = |name: &str| PathBuf::from(std::env::var(name).unwrap());
    let (etcd, to) = (Etcd::find("3.6").unwrap(), variable("QUORATE_TEST_RELEASED_TO"));
    let released = |mut node: Node, store: &Store| {
        node.executable = variable("QUORATE_TEST_RELEASED");
        with_bucket(node, store)
    };

    let store = Store::start();
    let mut node = released(Node::new(&etcd), &store);
    start_archiving(&mut node);
    let out = node.dir.path().join("exported").display().to_string();
    node.quorate(&["certificate", "client", "app", "--out", &out]).succeeds();
    put(&node, "deleted", "value");
    node.etcdctl(&["del", "deleted"]);
    wait_uploaded(&node);
    put(&node, "key", "just before the crash");
    node.kill_launcher();
    eventually("etcd to exit", || etcds_on(&node.etcd_dir()).is_empty().then_some(()));
    pack(&node.data_dir, &to.join("killed-server.tar.gz"));
    pack(store.root.path(), &to.join("killed-server-bucket.tar.gz"));

    let store = Store::start();
    let mut cluster = Cluster::founding(&etcd, 3).with(|node| released(node, &store));
    cluster.start_ready();
    put(&cluster[0], "first", "1");
    wait_uploaded(&cluster[0]);
    let is_uploading = |node: &Node| node.status_json()["archive"]["is_uploading"] == true;
    let uploader = eventually("an uploader", || cluster.nodes().iter().position(is_uploading));
    cluster[uploader].kill_launcher();
    let survivor = &cluster[(uploader + 1) % 3];
    put(survivor, "second", "2");
    wait_uploaded(survivor);
    drop(cluster);
    pack(store.root.path(), &to.join("cluster-bucket.tar.gz"));
}

#[test]
fn killed_server_keeps_its_history_and_continues_its_uploads() {
    let Some(etcd) = Etcd::find("3.6") else { return };
    let store = Store::start();
    let mut node = with_bucket(Node::new(&etcd), &store);
    unpack(COMMIT, "killed-server.tar.gz", &node.data_dir);
    unpack(COMMIT, "killed-server-bucket.tar.gz", store.root.path());
    node.start_ready();
    assert_eq!(get(&node, "key"), "just before the crash");
    wait_uploaded(&node);
    node.quorate(&["undelete", "deleted", "--since=2026-12-01T00:00:00Z", "--yes"]).succeeds();
    wait_uploaded(&node);
    assert_eq!(node.quorate(&["etcd-snapshot", "get", "@latest", "deleted", "--s3"]).succeeds(), "value\n");
    let listed: serde_json::Value = serde_json::from_str(node.quorate(&["backups", "-ojson"]).succeeds()).unwrap();
    assert_eq!(listed["histories"].as_array().unwrap().len(), 1, "{listed:#}");
    // The unpacked directory is a copy, although 0.5.0 did not record its machine.
    eventually("the warning", || warns_of_move(&node).then_some(()));
    node.stop();
    assert!(restore_from(&store, &bare_machine(), TOKEN, &["--dry-run"]).succeeds().contains("another machine"));
}

#[test]
fn segments_of_two_uploaders_are_restored_as_one_history() {
    let Some(etcd) = Etcd::find("3.6") else { return };
    let (store, mut node) = (Store::start(), bare_machine());
    unpack(COMMIT, "cluster-bucket.tar.gz", store.root.path());
    node.etcd = Some(etcd.binary());
    restore_from(&store, &node, TOKEN, &[]).succeeds();
    node.start_ready();
    assert_eq!([get(&node, "first"), get(&node, "second")], ["1", "2"]);
    node.stop();
}
