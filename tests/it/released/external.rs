//! The archive that 0.7.0 recorded from an external etcd still opens, and an upgraded server continues it.
//! `tests/released/make.sh 922786d1 external` creates the fixtures.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::backups::KEEP_ARCHIVE;
use super::{pack, unpack};
use crate::encryption::TOKEN_MODE;
use crate::kit::external::ExternalCluster;
use crate::kit::s3::Store;
use crate::kit::{Etcd, Node, TOKEN, eventually};

const COMMIT: &str = "922786d1";

/// The contents of `external.json`.
#[derive(Deserialize, Serialize)]
struct ExternalArchive {
    timeline: Value,
    /// The moment at which `key` had each of its values.
    moments: BTreeMap<String, String>,
}

impl ExternalArchive {
    fn read() -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(COMMIT).join("external.json");
        serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
    }

    #[track_caller]
    fn assert_moments_open(&self, node: &Node, flags: &[&str]) {
        for (value, moment) in &self.moments {
            let read = node.quorate(&[&["etcd-snapshot", "get", moment, "key"], flags].concat());
            assert_eq!(read.succeeds().trim_end(), value);
        }
    }
}

fn backup_config(store: &Store) -> String {
    let archive = "etcd-archive: true\netcd-s3-archive: true\netcd-archive-interval: 1s\n";
    format!("{}{archive}{KEEP_ARCHIVE}{TOKEN_MODE}token: {TOKEN}\n", store.config())
}

fn watcher(cluster: &ExternalCluster, store: &Store) -> Node {
    Node::with_binary(None).config(&(cluster.config() + &backup_config(store)))
}

fn timeline(node: &Node) -> Value {
    node.status_json()["archive"]["timeline"].clone()
}

/// Writes `value`, waits until the bucket has it, and returns its moment.
fn write(cluster: &ExternalCluster, node: &Node, value: &str) -> String {
    cluster.put("key", value);
    let revision = cluster.status(0)["header"]["revision"].as_i64().unwrap();

    eventually("the upload", || (node.status_json()["archive"]["s3"]["revision"].as_i64()? >= revision).then_some(()));
    format!("@{revision}:{}", timeline(node).as_str().unwrap())
}

/// Writes the fixtures, with the executable of `QUORATE_TEST_RELEASED`.
#[test]
#[ignore = "only tests/released/make.sh calls it"]
fn writes_the_fixtures() {
    let variable = |name: &str| PathBuf::from(std::env::var(name).unwrap());
    let to = variable("QUORATE_TEST_RELEASED_TO");
    let store = Store::start();
    let mut cluster = ExternalCluster::plain(&Etcd::usual(), 1);
    let mut node = watcher(&cluster, &store);
    node.executable = variable("QUORATE_TEST_RELEASED");
    cluster.start();
    node.start_ready();

    let mut moments = BTreeMap::new();
    for value in ["first", "second", "newest"] {
        moments.insert(value.to_owned(), write(&cluster, &node, value));
        if value == "second" {
            node.quorate(&["backup"]).succeeds();
        }
    }

    let described = ExternalArchive { timeline: timeline(&node), moments };
    node.stop();
    cluster.kill_all();

    pack(&cluster.data_dir(0), &to.join("external-etcd.tar.gz"));
    pack(&node.data_dir, &to.join("external-server.tar.gz"));
    pack(store.root.path(), &to.join("external-bucket.tar.gz"));
    fs::write(to.join("external.json"), serde_json::to_string_pretty(&described).unwrap() + "\n").unwrap();
}

#[test]
fn every_moment_opens_from_the_bucket_alone() {
    let store = Store::start();
    unpack(COMMIT, "external-bucket.tar.gz", store.root.path());
    let reader = Node::with_binary(None).config(&backup_config(&store));

    ExternalArchive::read().assert_moments_open(&reader, &["--s3"]);
    for (name, value) in [("latest", "second\n"), ("@latest", "newest\n")] {
        assert_eq!(reader.quorate(&["etcd-snapshot", "get", "--s3", name, "key"]).succeeds(), value);
    }
}

#[test]
fn upgraded_server_continues_the_archive() {
    let Some(etcd) = Etcd::find("3.6") else { return };
    let store = Store::start();
    let mut cluster = ExternalCluster::plain(&etcd, 1);
    let mut node = watcher(&cluster, &store);
    unpack(COMMIT, "external-etcd.tar.gz", &cluster.data_dir(0));
    unpack(COMMIT, "external-server.tar.gz", &node.data_dir);
    unpack(COMMIT, "external-bucket.tar.gz", store.root.path());

    cluster.start();
    node.start_ready();
    let mut released = ExternalArchive::read();
    released.moments.insert("upgraded".into(), write(&cluster, &node, "upgraded"));

    assert_eq!(timeline(&node), released.timeline);
    released.assert_moments_open(&node, &[]);
    released.assert_moments_open(&node, &["--s3"]);
    node.stop();
}
