//! Restores of all servers from encrypted snapshots, and what the servers tell each other about keys.

use std::fs;
use std::io::BufReader;

use quorate_base::error::ErrorCode;
use quorate_pki::backup::parse_identities;
use quorate_pki::backup::stream::AgeHeader;
use serde_json::Value;

use super::join::wait_for_voters;
use crate::kit::s3::Store;
use crate::kit::{Cluster, Etcd, Node, Ran, eventually};
use crate::snapshot::encryption_status::{OperatorKey, TOKEN_MODE, has_problem, remove_signature};
use crate::snapshot::save::{list, path_of, save};

fn restore(node: &Node, args: &[&str]) -> Ran {
    node.quorate(&[&["etcd", "snapshot-restore", "--yes"], args].concat())
}

fn wait_for_all(cluster: &Cluster) {
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, cluster.nodes().len()));
}

#[track_caller]
fn assert_value(cluster: &Cluster, expected: &str) {
    wait_for_all(cluster);
    for node in cluster.nodes() {
        assert_eq!(node.etcdctl(&["get", "a", "--print-value-only"]).trim(), expected, "on {}", node.name);
    }
}

/// Rotates the token of the first server before the second server joins, so that only the first has the former key.
fn rotate_and_join(cluster: &mut Cluster) {
    cluster[0].quorate(&["token", "rotate"]).succeeds();
    let token = cluster[0].quorate(&["token", "show"]).succeeds().trim().to_owned();
    cluster[1].args.retain(|arg| !arg.starts_with("--token="));
    cluster[1].args.push(format!("--token={token}"));
    cluster[1].start_ready();
    wait_for_all(cluster);
}

fn in_token_mode(config: &str) -> Cluster {
    Cluster::joining(&Etcd::usual(), 2).with(|mut node| {
        node.args.retain(|arg| !arg.starts_with("--token="));
        node.config(&format!("{TOKEN_MODE}{config}"))
    })
}

#[test]
fn a_snapshot_under_a_former_token_is_restored_by_servers_that_never_had_it() {
    let mut cluster = in_token_mode("");
    cluster[0].start_ready();
    cluster[0].etcdctl(&["put", "a", "old"]);
    let old = save(&cluster[0], &["--name", "old"]);
    rotate_and_join(&mut cluster);
    cluster[0].etcdctl(&["put", "a", "new"]);

    // The coordinator has neither the snapshot nor its key.
    restore(&cluster[1], &["--name", "old"]).succeeds();
    assert_value(&cluster, "old");
    restore(&cluster[1], &["--undo"]).succeeds();
    assert_value(&cluster, "new");
    // The participant lacks the key.
    restore(&cluster[0], &["--name", old["name"].as_str().unwrap()]).succeeds();
    assert_value(&cluster, "old");

    let saved = cluster[0].quorate(&["etcd", "snapshot-save", "--name", "all"]);
    assert!(saved.succeeds().contains("encrypted for the token"), "{}", saved.out);

    cluster[0].quorate(&["token", "rotate"]).succeeds();
    assert_eq!(cluster.all(|node| has_problem(node, ErrorCode::BackupKeyOnlyHere)), [true; 2]);
    cluster[1].quorate(&["token", "show"]).succeeds();
    cluster[0].wait_resolved(ErrorCode::BackupKeyOnlyHere);
    cluster.stop();
}

#[test]
fn the_former_key_comes_from_the_bucket_and_an_unsigned_snapshot_never_wins() {
    let store = Store::start();
    let mut cluster = in_token_mode(&store.config());
    cluster[0].start_ready();
    cluster[0].etcdctl(&["put", "a", "signed"]);
    let signed = save(&cluster[0], &["--name", "daily"]);
    fs::remove_file(path_of(&signed)).unwrap();
    rotate_and_join(&mut cluster);

    // The first server stops requiring signatures, so it offers its unsigned snapshot.
    cluster[0].stop();
    fs::write(cluster[0].config_path(), "").unwrap();
    cluster[0].start_ready();
    wait_for_all(&cluster);
    cluster[0].etcdctl(&["put", "a", "unsigned"]);
    let unsigned = save(&cluster[0], &["--name", "daily"]);
    let name = unsigned["name"].as_str().unwrap();
    remove_signature(&path_of(&unsigned));
    remove_signature(&path_of(&save(&cluster[0], &["--name", "only"])));

    restore(&cluster[1], &["--name", "only"]).fails(ErrorCode::NoGoodSnapshot, &["only-node1-", "on node1"]);
    let plan = restore(&cluster[1], &["--name", name, "--dry-run", "-o", "json"]);
    let plan: Value = serde_json::from_str(plan.succeeds()).unwrap();
    assert!(plan["source_notes"][0].as_str().unwrap().contains(name), "{plan:#}");
    let restored = restore(&cluster[1], &["--name", "daily"]);
    restored.succeeds();
    assert!(restored.err.contains(name), "the skipped snapshot is named: {}", restored.err);
    assert_value(&cluster, "signed");
    cluster.stop();
}

#[test]
fn a_private_key_restores_all_servers_without_reaching_them() {
    let (store, key) = (Store::start(), OperatorKey::generate());
    let config = store.config() + &key.config() + "debug: true\n";
    let mut cluster =
        Cluster::joining(&Etcd::usual(), 2).with(|node| node.config(&config).env("QUORATE_TEST_TAKEOVER_MS", "3000"));
    cluster.start_in_order();
    wait_for_all(&cluster);
    cluster[0].etcdctl(&["put", "a", "in-s3"]);
    fs::remove_file(path_of(&save(&cluster[0], &["--name", "in-s3"]))).unwrap();
    cluster[0].etcdctl(&["put", "a", "on-node2"]);
    let path = path_of(&save(&cluster[1], &["--name", "on-node2", "--s3=false"]));
    cluster[0].etcdctl(&["put", "a", "later"]);

    let wrong = OperatorKey::generate();
    for (node, name) in [(0, "in-s3"), (0, "on-node2"), (1, "on-node2")] {
        restore(&cluster[node], &["--name", name]).fails(ErrorCode::SnapshotKeyMissing, &["(safe)", "--identity"]);
        restore(&cluster[node], &["--name", name, "--identity", &wrong.identity])
            .fails(ErrorCode::SnapshotKeyMissing, &[]);
    }
    assert_value(&cluster, "later");
    assert!(list(&cluster[1]).iter().all(|item| item["status"] == "good"));
    let all = cluster[0].quorate(&["etcd-snapshot", "ls", "--all-nodes", "-o", "json"]);
    let all: Value = serde_json::from_str(all.succeeds()).unwrap();
    let other = all["items"].as_array().unwrap().iter().find(|item| item["server"] == "node2").unwrap();
    assert!(other["encrypted"] == true && other["signature"] == "valid", "{other:#}");

    restore(&cluster[0], &["--name", "in-s3", "--identity", &key.identity]).succeeds();
    assert_value(&cluster, "in-s3");

    // A participant crashes while it swaps its data, and loses the file key with its memory.
    cluster[1].stop();
    cluster[1].env.push(("FAILPOINTS".into(), "restore::old_aside=return(kill)".into()));
    cluster[1].start_ready();
    wait_for_all(&cluster);
    let args = ["etcd", "snapshot-restore", "--yes", "--name", "on-node2", "--identity", &key.identity];
    let mut command = cluster[0].quorate_command(&args);
    let restoring = std::thread::spawn(move || Ran::of(&command.output().unwrap()));
    cluster[1].wait_end();
    cluster[1].env.retain(|(name, _)| name != "FAILPOINTS");
    cluster[1].start();
    let restored = restoring.join().unwrap();
    if restored.code != Some(0) {
        restored.fails(ErrorCode::ResetRolledBack, &[]);
        cluster.nodes_mut().iter_mut().for_each(Node::revive);
        assert_value(&cluster, "in-s3");
        restore(&cluster[0], &args[3..]).succeeds();
    }
    assert_value(&cluster, "on-node2");

    // No server has kept the key.
    restore(&cluster[1], &["--name", path.to_str().unwrap()]).fails(ErrorCode::SnapshotKeyMissing, &[]);
    cluster.stop();
    let identity = parse_identities(&fs::read_to_string(&key.identity).unwrap()).unwrap();
    let header = AgeHeader::read(&mut BufReader::new(fs::File::open(&path).unwrap())).unwrap();
    let file_key = serde_json::to_value(header.unwrap_key(&identity[0]).unwrap()).unwrap();
    for node in cluster.nodes() {
        let is_small = |file: &std::path::PathBuf| file.metadata().is_ok_and(|it| it.is_file() && it.len() < 1 << 20);
        for file in node.files().into_iter().filter(is_small).chain([node.log_path()]) {
            let text = String::from_utf8_lossy(&fs::read(&file).unwrap()).into_owned();
            assert!(!text.contains(file_key.as_str().unwrap()), "{}", file.display());
        }
    }
}

#[test]
fn a_moment_that_the_server_cannot_open_is_exported_first() {
    let key = OperatorKey::generate();
    let mut node = Node::new(&Etcd::usual()).config(&(key.config() + "etcd-archive: true\n"));
    node.start_ready();
    node.etcdctl(&["put", "a", "1"]);
    eventually("a base", || node.status_json()["archive"]["local"]["revision"].as_i64().filter(|at| *at > 0));
    restore(&node, &["--name", "@latest", "--identity", &key.identity])
        .fails(ErrorCode::SnapshotKeyMissing, &["etcd-snapshot export", "@latest"]);
    let file = node.config_path().with_file_name("moment.db").display().to_string();
    node.quorate(&["etcd-snapshot", "export", "@latest", &file, "--identity", &key.identity]).succeeds();
    node.etcdctl(&["put", "a", "2"]);
    restore(&node, &["--name", &file]).succeeds();
    assert_eq!(node.etcdctl(&["get", "a", "--print-value-only"]), "1\n");
    node.stop();
}
