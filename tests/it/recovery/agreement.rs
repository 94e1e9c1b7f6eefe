//! Different commands must give the same answer about the same server.

use std::fs;

use quorate_base::error::ErrorCode;
use serde_json::Value;

use super::{json, restore, restored};
use crate::archive::{archiving, flush, put, start_archiving};
use crate::kit::client_urls::enable_auth;
use crate::kit::s3::Store;
use crate::kit::{Etcd, Node};

#[test]
fn prompt_warns_about_a_snapshot_in_the_bucket_and_downloads_it_once() {
    let store = Store::start();
    let mut node = Node::new(&Etcd::usual()).config(&store.config());
    node.start_ready();
    put(&node, "key", "value");
    let saved = json(&node.quorate(&["backup", "--name=pre-auth", "-ojson"]));
    let name = saved["name"].as_str().unwrap();
    fs::remove_file(node.server_dir().join("db/snapshots").join(name)).unwrap();
    enable_auth(&node, "/app/");

    let downloads = || {
        let is_data = |path: &str| path.ends_with(&format!("/prod/{name}"));
        store.seen().iter().filter(|seen| seen.method == "GET" && is_data(&seen.path)).count()
    };
    let before = downloads();
    assert!(restore(&node, &[name, "--dry-run"]).succeeds().contains("authentication"));
    let once = downloads() - before;
    restore(&node, &[name]).fails(ErrorCode::Usage, &["authentication", "--yes"]);
    let before = downloads();
    restored(&node, &[name], "online");
    assert!(once > 0 && downloads() - before <= once, "{:#?}", store.seen());
    node.stop();
}

#[test]
fn start_dry_run_doctor_and_restore_agree_about_the_data() {
    let mut node = archiving(Node::new(&Etcd::usual()));
    node.run_server_with(&["--dry-run"]).succeeds();
    start_archiving(&mut node);
    put(&node, "key", &"x".repeat(8192));
    flush(&node);
    node.run_server_with(&["--dry-run"]).succeeds();
    node.stop();
    let doctor = |check: &str| {
        let found: Value = serde_json::from_str(&node.quorate(&["doctor", "-ojson"]).out).unwrap();
        found["items"].as_array().unwrap().iter().find(|row| row["check"] == check).unwrap()["result"].clone()
    };
    node.run_server_with(&["--dry-run"]).succeeds();
    assert!(doctor("data") == "ok" && doctor("snapshots") != "bad");

    let all_refuse = |code| {
        node.run_server_with(&["--dry-run"]).fails(code, &["quorate restore"]);
        assert_eq!(doctor("data"), "bad");
        node.run_server().fails(code, &["quorate restore"]);
        assert_eq!(json(&restore(&node, &["--dry-run", "-ojson"]))["method"], "offline");
    };
    let wal = node.etcd_dir().join("member/wal/0000000000000000-0000000000000000.wal");
    let wal = fs::OpenOptions::new().write(true).open(wal).unwrap();
    for length in [4096, 64_000_000] {
        wal.set_len(length).unwrap();
    }
    all_refuse(ErrorCode::DataIncomplete);
    fs::remove_dir_all(node.etcd_dir()).unwrap();
    all_refuse(ErrorCode::DataLost);
}
