//! What a released version has written opens whole: data directories, snapshots and a bucket, which
//! `tests/released/make.sh` has made.

mod adopted;
mod backups;
mod calls;
mod defaults;
mod external;
mod fork;
mod imported_ca;
mod marks;
mod timelines;
mod upgrade;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::kit::s3::Store;
use crate::kit::{Cluster, Etcd, Node, eventually};

/// The commits whose data is kept.
const RELEASED: [&str; 1] = ["bb1b1c1"];

pub fn tar(args: &[&str], dir: &Path, archive: &Path) {
    let done = Command::new("tar").args(args).arg(archive).arg("-C").arg(dir).arg(".").status().unwrap();
    assert!(done.success(), "{}", archive.display());
}

pub fn pack(dir: &Path, archive: &Path) {
    tar(&["-cSz", "--exclude=*.sock", "--exclude=./data", "-f"], dir, archive);
}

fn unpack(commit: &str, name: &str, dir: &Path) {
    fs::create_dir_all(dir).unwrap();
    let archive = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(commit).join(name);
    tar(&["-xz", "--no-same-owner", "-f"], dir, &archive);
}

fn wait_for_voters(cluster: &Cluster) {
    cluster.nodes().iter().for_each(|node| eventually("three voters", || node.sees_voters(3).then_some(())));
}

fn get(node: &Node, key: &str) -> String {
    node.etcdctl(&["get", key, "--print-value-only"]).trim().to_owned()
}

/// The identity of a server, which its data has.
fn facts(node: &Node) -> Value {
    let status = node.status_json();
    let token = fs::read_to_string(node.server_dir().join("token")).unwrap();
    let member = &status["member"];
    json!({ "cluster_id": member["cluster_id"], "member_id": member["id"], "token": token.trim() })
}

/// Writes the archives, with the executable of `QUORATE_TEST_RELEASED`.
#[test]
#[ignore = "only tests/released/make.sh calls it"]
fn writes_what_is_kept() {
    let variable = |name: &str| PathBuf::from(std::env::var(name).unwrap());
    let (released, to) = (variable("QUORATE_TEST_RELEASED"), variable("QUORATE_TEST_RELEASED_TO"));
    let store = Store::start();
    let mut node = Node::new(&Etcd::usual());
    node.executable.clone_from(&released);
    node.start_ready();
    node.etcdctl(&["put", "a", "1"]);
    node.quorate(&["etcd-snapshot", "save", "--name", "plain"]).succeeds();
    node.quorate(&["etcd-snapshot", "save", "--name", "packed", "--etcd-snapshot-compress"]).succeeds();
    node.etcdctl(&["put", "a", "2"]);
    node.stop();
    node.run_server_with(&["--cluster-reset", "--cluster-reset-restore-path=plain"]).succeeds();
    let mut node = node.config(&store.config());
    node.start_ready();
    node.etcdctl(&["put", "b", "3"]);
    node.quorate(&["etcd-snapshot", "save", "--name", "uploaded"]).succeeds();
    fs::write(to.join("server.json"), format!("{:#}\n", facts(&node))).unwrap();
    node.stop();
    pack(&node.data_dir, &to.join("server.tar.gz"));
    pack(store.root.path(), &to.join("bucket.tar.gz"));

    let mut cluster = Cluster::joining(&Etcd::usual(), 3).with(|mut node| {
        node.executable.clone_from(&released);
        node
    });
    cluster.start_in_order();
    wait_for_voters(&cluster);
    cluster[0].etcdctl(&["put", "a", "1"]);
    cluster[0].quorate(&["etcd", "snapshot-save", "--name", "before"]).succeeds();
    cluster[0].etcdctl(&["put", "a", "2"]);
    cluster[0].quorate(&["etcd", "snapshot-restore", "--name", "before", "--yes"]).succeeds();
    cluster[0].quorate(&["rolling-restart"]).succeeds();
    wait_for_voters(&cluster);
    cluster.stop();
    pack(&cluster[0].data_dir, &to.join("member.tar.gz"));
}

#[test]
fn the_data_of_a_released_server_is_opened_whole() {
    let Some(etcd) = Etcd::find("3.5") else { return };
    for commit in RELEASED {
        let mut node = Node::new(&etcd);
        unpack(commit, "server.tar.gz", &node.data_dir);
        let written = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(commit).join("server.json");
        let written: Value = serde_json::from_str(&fs::read_to_string(written).unwrap()).unwrap();
        node.start_ready();
        assert_eq!((facts(&node), get(&node, "a"), get(&node, "b")), (written, "1".into(), "3".into()));
        let listed = node.quorate(&["etcd-snapshot", "ls", "--local", "-o", "json"]);
        let listed: Value = serde_json::from_str(listed.succeeds()).unwrap();
        let names: Vec<&str> =
            listed["items"].as_array().unwrap().iter().map(|item| item["name"].as_str().unwrap()).collect();
        for base in ["plain-", "packed-", "uploaded-"] {
            let name = names.iter().find(|name| name.starts_with(base)).unwrap();
            node.quorate(&["etcd-snapshot", "verify", name]).succeeds();
        }
        node.stop();
        // The data that its restore has replaced.
        node.run_server_with(&["--undo-reset"]).succeeds();
        node.start_ready();
        assert_eq!(get(&node, "a"), "2");
        node.stop();
    }
}

#[test]
fn the_snapshots_and_members_of_a_released_cluster_are_restored() {
    let Some(etcd) = Etcd::find("3.5") else { return };
    for commit in RELEASED {
        let mut member = Node::new(&etcd);
        unpack(commit, "member.tar.gz", &member.data_dir);
        // The others are gone.
        member.run_server_with(&["--cluster-reset"]).succeeds();
        member.start_ready();
        assert_eq!(get(&member, "a"), "1");
        member.stop();

        let store = Store::start();
        unpack(commit, "bucket.tar.gz", store.root.path());
        let mut empty = Node::new(&etcd).config(&store.config());
        let name = store.objects("prod").into_iter().find(|name| name.starts_with("uploaded-")).unwrap();
        empty.run_server_with(&["--cluster-reset", &format!("--cluster-reset-restore-path={name}")]).succeeds();
        empty.start_ready();
        assert_eq!((get(&empty, "a"), get(&empty, "b")), ("1".into(), "3".into()));
        empty.stop();
    }
}
