//! Branch pages with a single child, which quorate 0.2.0 could write into a snapshot, and on which etcd panics.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use quorate_boltdb::database::BoltDatabase;

use super::{node, restore};
use crate::kit::{Etcd, MemberProcess, Node, Ports, eventually};

/// Written by the released version, after one key was put repeatedly with a value that fills a page.
fn released_snapshot() -> String {
    format!("{}/tests/released/47cd121d/single-child-branch.db.gz", env!("CARGO_MANIFEST_DIR"))
}

/// Starts a plain etcd on the data directory, deletes `key`, and compacts away its history. False if etcd exits
/// meanwhile.
fn survives_a_compaction(etcd: &Etcd, data: &Path) -> bool {
    let ports = Ports::claim();
    let [client, peer] = [ports.client(), ports.peer()].map(|port| format!("http://127.0.0.1:{port}"));
    let mut command = Command::new(etcd.binary());
    command.env_clear().arg("--data-dir").arg(data).arg(format!("--listen-peer-urls={peer}"));
    command.args(["--listen-client-urls", "--advertise-client-urls"].map(|flag| format!("{flag}={client}")));
    command.args(["--heartbeat-interval=10", "--election-timeout=100"]);
    let _process = MemberProcess::spawn(command.stdout(Stdio::null()).stderr(Stdio::null()));
    let etcdctl = |args: &[&str]| {
        let mut command = Command::new(etcd.dir.join("etcdctl"));
        let output = command.env_clear().arg(format!("--endpoints={client}")).args(args).output().unwrap();
        output.status.success().then_some(output.stdout)
    };
    let deleted = eventually("etcd to serve", || etcdctl(&["del", "key", "--write-out=json"]));
    let revision = serde_json::from_slice::<serde_json::Value>(&deleted).unwrap()["header"]["revision"].to_string();
    etcdctl(&["compact", &revision, "--physical"]).and_then(|_| etcdctl(&["put", "after", "1"])).is_some()
}

/// Restores with etcd's own tool, which repairs nothing.
fn restore_with_etcdutl(etcd: &Etcd, snapshot: &Path) -> PathBuf {
    let data = snapshot.with_extension("etcd");
    let mut command = Command::new(etcd.dir.join("etcdutl"));
    let output = command.args(["snapshot", "restore"]).arg(snapshot).arg("--data-dir").arg(&data).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    data
}

fn verified(node: &Node, snapshot: &str) -> serde_json::Value {
    let ran = node.quorate(&["etcd-snapshot", "verify", snapshot, "--skip-hash-check", "-o", "json"]);
    serde_json::from_str::<serde_json::Value>(ran.succeeds()).unwrap()["items"][0].clone()
}

/// The critical size is the first one at which the leaves do not fit under one branch.
#[test]
fn etcd_compacts_a_snapshot_that_has_just_outgrown_one_branch() {
    let Some(etcd) = Etcd::find("3.5") else { return };
    let mut node = node();
    node.start_ready();
    let image = node.access().ask(async |client| {
        for number in 0..200 {
            client.put("key", vec![b'x'; 3950], None).await.unwrap();
            if number < 90 {
                continue;
            }
            let (mut stream, mut image) = (client.snapshot().await.unwrap(), Vec::new());
            while let Some(message) = stream.message().await.unwrap() {
                image.extend_from_slice(message.blob());
            }
            let database = BoltDatabase::open_newest(&image[..]).unwrap();
            if database.right_edge(&database.top_level().unwrap()[&b"key"[..]]).unwrap().branches.len() == 2 {
                return Some(image);
            }
        }
        None
    });
    node.stop();
    let snapshot = node.dir.path().join("snapshot.db");
    fs::write(&snapshot, image.unwrap()).unwrap();
    assert_eq!(verified(&node, snapshot.to_str().unwrap())["needs_repair"], false);
    assert!(survives_a_compaction(&etcd, &restore_with_etcdutl(&etcd, &snapshot)));
}

#[test]
fn a_released_snapshot_with_a_single_child_branch_is_good_and_every_restore_repairs_it() {
    let Some(etcd) = Etcd::find("3.5") else { return };
    let (node, snapshot) = (Node::new(&etcd), released_snapshot());
    let item = verified(&node, &snapshot);
    assert!(item["status"] == "good" && item["needs_repair"] == true, "{item}");
    node.quorate(&["etcd-snapshot", "verify", &snapshot]).exits(0, &["quorate etcd-snapshot restore"]);

    let is_repaired = |data: &Path| {
        let file = File::open(data.join("member/snap/db")).unwrap();
        let database = BoltDatabase::open_newest(&file).unwrap();
        !database.leaves(&database.top_level().unwrap()[&b"key"[..]]).unwrap().has_single_child_branch
    };
    for bump in ["0", "1000"] {
        let data = node.dir.path().join(format!("bumped-by-{bump}"));
        let options = [format!("--data-dir-out={}", data.display()), format!("--bump-revision={bump}")];
        node.quorate(&["etcd-snapshot", "restore", &snapshot, "--target-version=3.5", &options[0], &options[1]])
            .succeeds();
        assert!(is_repaired(&data) && survives_a_compaction(&etcd, &data), "bumped by {bump}");
    }
    let mut node = node.arg("--cluster-reset-bump-revision=0");
    restore(&node, &snapshot);
    assert!(is_repaired(&node.etcd_dir()));
    node.args.clear();
    node.start_ready();
    node.etcdctl(&["del", "key"]);
    node.etcdctl(&["compact", &node.status_revision().to_string(), "--physical"]);
    node.etcdctl(&["put", "after", "1"]);
    node.stop();
}

/// Shows that the tests above would notice the panic.
#[test]
#[ignore = "tests etcd rather than quorate; make soak runs it"]
fn etcd_panics_on_the_released_snapshot_without_the_repair() {
    let Some(etcd) = Etcd::find("3.5") else { return };
    let dir = tempfile::tempdir().unwrap();
    let snapshot = dir.path().join("snapshot.db");
    fs::write(&snapshot, Command::new("gzip").args(["-dc", &released_snapshot()]).output().unwrap().stdout).unwrap();
    // bbolt rebalances its pages in a random order, and a few orders avoid the panic.
    let panics = |_| {
        let data = restore_with_etcdutl(&etcd, &snapshot);
        let has_survived = survives_a_compaction(&etcd, &data);
        fs::remove_dir_all(data).unwrap();
        !has_survived
    };
    assert!((0..5).any(panics));
}
