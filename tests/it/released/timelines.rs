//! What 0.4.0 to 0.7.0 wrote still opens: timeline records, the settings that they save, and the data of etcd 3.6.
//! `tests/released/make.sh COMMIT timelines` creates the fixtures.
//!
//! The server in the fixtures was rolled back twice, and the second rollback was undone.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use quorate_snapshot::catalog::records;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::backups::KEEP_ARCHIVE;
use super::{facts, get, pack, unpack};
use crate::archive::at_risk::wait_at_risk;
use crate::archive::bucket::{uploading, uploading_config, wait_uploaded};
use crate::archive::{put, start_archiving, value_at, wait_restorable};
use crate::encryption::TOKEN_MODE;
use crate::kit::s3::Store;
use crate::kit::{Etcd, Node, TOKEN, eventually, files_under};
use crate::recovery::new_machine::{bare_machine, restore_from};

const COMMITS: [&str; 4] = ["91174759", "589f65bc", "a2f35463", "922786d1"];

/// The contents of `server.json`.
#[derive(Deserialize, Serialize)]
struct ReleasedServer {
    identity: Value,
    timeline: Value,
    /// The moment at which `key` had each of its values.
    moments: BTreeMap<String, String>,
}

impl ReleasedServer {
    fn read(commit: &str) -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(commit).join("server.json");
        serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
    }
}

fn server(etcd: &Etcd, store: &Store) -> Node {
    let settings = format!("{TOKEN_MODE}{KEEP_ARCHIVE}etcd-snapshot-retention: 17\ntoken: {TOKEN}\nnode-name: node\n");
    uploading(Node::new(etcd), store).config(&(uploading_config(store) + &settings))
}

fn timeline(node: &Node) -> Value {
    node.status_json()["archive"]["timeline"].clone()
}

fn released_bucket(commit: &str) -> Store {
    let store = Store::start();
    unpack(commit, "bucket.tar.gz", store.root.path());
    store
}

/// Writes the fixtures, with the executable of `QUORATE_TEST_RELEASED`.
#[test]
#[ignore = "only tests/released/make.sh calls it"]
fn writes_the_fixtures() {
    let variable = |name: &str| PathBuf::from(std::env::var(name).unwrap());
    let (store, to) = (Store::start(), variable("QUORATE_TEST_RELEASED_TO"));
    let mut node = server(&Etcd::find("3.6").unwrap(), &store);
    node.executable = variable("QUORATE_TEST_RELEASED");
    start_archiving(&mut node);
    let mut moments = BTreeMap::new();
    let mut write = |node: &Node, value: &str| {
        let revision = put(node, "key", value);
        wait_uploaded(node);
        moments.insert(value.to_owned(), format!("@{revision}:{}", timeline(node).as_str().unwrap()));
        format!("--to={revision}")
    };
    let restore = |node: &mut Node, target: &str| {
        let count = || files_under(&store.path("prod/.timelines")).len();
        let before = count();
        node.quorate(&["restore", target, "--yes"]).succeeds();
        node.wait_ready();
        wait_restorable(node);
        eventually("the timeline record", || (count() > before).then_some(()));
    };
    let first = write(&node, "first");
    write(&node, "rolled back");
    node.quorate(&["backup"]).succeeds();
    restore(&mut node, &first);
    let second = write(&node, "second");
    write(&node, "brought back");
    restore(&mut node, &second);
    write(&node, "undone");
    restore(&mut node, "--undo");
    node.quorate(&["backup"]).succeeds();
    write(&node, "newest");
    let described = ReleasedServer { identity: facts(&node), timeline: timeline(&node), moments };
    node.stop();
    pack(&node.data_dir, &to.join("server.tar.gz"));
    pack(store.root.path(), &to.join("bucket.tar.gz"));
    fs::write(to.join("server.json"), serde_json::to_string_pretty(&described).unwrap() + "\n").unwrap();
}

#[test]
fn backups_form_one_history_in_which_every_moment_opens() {
    for commit in COMMITS {
        let store = released_bucket(commit);
        let local = Node::new(&Etcd::usual()).config("node-name: node\n");
        unpack(commit, "server.tar.gz", &local.data_dir);
        let snapshots = local.server_dir().join("db/snapshots");
        assert_eq!(records::read_local(&snapshots).unwrap().len(), files_under(&snapshots.join(".timelines")).len());
        for node in [local, server(&Etcd::usual(), &store)] {
            let listed: Value = serde_json::from_str(node.quorate(&["backups", "-ojson"]).succeeds()).unwrap();
            assert_eq!(listed["histories"].as_array().unwrap().len(), 1, "{listed:#}");
            assert_eq!(["latest", "@latest"].map(|name| value_at(&node, name, "key")), ["brought back", "newest"]);
            for (value, moment) in ReleasedServer::read(commit).moments {
                assert_eq!(value_at(&node, &moment, "key"), value, "{moment}");
            }
        }
    }
}

#[test]
fn upgraded_server_continues_its_timeline_and_can_undo() {
    let Some(etcd) = Etcd::find("3.6") else { return };
    for commit in COMMITS {
        let (released, store) = (ReleasedServer::read(commit), released_bucket(commit));
        let mut node = server(&etcd, &store);
        unpack(commit, "server.tar.gz", &node.data_dir);
        node.start_ready();
        assert_eq!((facts(&node), get(&node, "key")), (released.identity, "newest".into()));
        put(&node, "key", "upgraded");
        wait_uploaded(&node);
        assert_eq!(timeline(&node), released.timeline);
        assert_eq!(node.quorate(&["etcd-snapshot", "get", "@latest", "key", "--s3"]).succeeds(), "upgraded\n");
        node.quorate(&["restore", "--undo", "--yes"]).succeeds();
        node.wait_ready();
        assert_eq!(get(&node, "key"), "undone");
        node.stop();
    }
}

#[test]
fn upgraded_server_fills_an_empty_bucket_but_does_not_upload_its_archive() {
    let Some(etcd) = Etcd::find("3.6") else { return };
    let store = Store::start();
    let mut node = Node::new(&etcd).config(&format!("{}{TOKEN_MODE}token: {TOKEN}\nnode-name: node\n", store.config()));
    unpack("91174759", "server.tar.gz", &node.data_dir);
    node.start_ready();
    assert_eq!(wait_at_risk(&node, "nothing")["uploads"], "snapshots");
    node.stop();
    assert!(!store.path("prod/.changes").exists());
}

#[test]
fn bare_machine_gets_the_newest_data_and_the_saved_settings() {
    let Some(etcd) = Etcd::find("3.6") else { return };
    for commit in COMMITS {
        let (store, mut node) = (released_bucket(commit), bare_machine());
        node.etcd = Some(etcd.binary());
        restore_from(&store, &node, TOKEN, &[]).succeeds();
        let written = fs::read_to_string(node.config_path()).unwrap().replace(['"', '\''], "");
        for setting in ["etcd-snapshot-retention: 17\n", TOKEN_MODE, KEEP_ARCHIVE] {
            assert!(written.contains(setting), "{setting} is not in:\n{written}");
        }
        node.start_ready();
        assert_eq!(get(&node, "key"), "newest");
        node.stop();
    }
}
