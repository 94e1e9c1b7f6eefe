//! A bucket in which 0.6.0 separated a server from its clone still has both histories.
//! `tests/released/make.sh a2f35463 fork` creates the fixtures.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use quorate_base::error::ErrorCode;

use super::backups::KEEP_ARCHIVE;
use super::{get, pack, unpack};
use crate::archive::bucket::{uploading, uploading_config, wait_uploaded};
use crate::archive::{put, wait_restorable};
use crate::kit::s3::Store;
use crate::kit::{Etcd, Node, TOKEN, copy_dir, eventually};
use crate::recovery::new_machine::{bare_machine, restore_from};

const COMMIT: &str = "a2f35463";

/// The contents of `fork.json`, which has the last moment at which `key` had each of its values.
type Moments = BTreeMap<String, String>;

fn machine(etcd: &Etcd, store: &Store) -> Node {
    let config = format!("{}{KEEP_ARCHIVE}token: {TOKEN}\n", uploading_config(store));
    uploading(Node::new(etcd), store).config(&config).env("QUORATE_TEST_BUCKET_CHECK_MS", "2000")
}

fn moment(node: &Node, revision: i64) -> String {
    format!("@{revision}:{}", node.status_json()["archive"]["timeline"].as_str().unwrap())
}

fn released_bucket() -> (Store, Moments) {
    let store = Store::start();
    unpack(COMMIT, "fork-bucket.tar.gz", store.root.path());

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(COMMIT).join("fork.json");
    (store, serde_json::from_slice(&fs::read(path).unwrap()).unwrap())
}

/// Writes the fixtures, with the executable of `QUORATE_TEST_RELEASED`.
#[test]
#[ignore = "only tests/released/make.sh calls it"]
fn writes_the_fixtures() {
    let variable = |name: &str| PathBuf::from(std::env::var(name).unwrap());
    let to = variable("QUORATE_TEST_RELEASED_TO");
    let store = Store::start();
    let [mut image, mut original, mut clone] = [(); 3].map(|()| {
        let mut node = machine(&Etcd::find("3.6").unwrap(), &store);
        node.executable = variable("QUORATE_TEST_RELEASED");
        node
    });

    image.start_ready();
    let shared = put(&image, "key", "shared");
    image.quorate(&["backup"]).succeeds();
    let mut moments = Moments::from([("shared".to_owned(), moment(&image, shared))]);
    image.stop();

    // Both copies have new ports, so that neither can reach the other.
    for node in [&mut original, &mut clone] {
        copy_dir(&image.data_dir, &node.data_dir);
        node.start_ready();
        wait_restorable(node);
    }
    (0..8).for_each(|_| _ = put(&clone, "key", "test"));
    wait_uploaded(&clone);
    (0..3).for_each(|_| _ = put(&original, "key", "real"));

    for (node, value) in [(&original, "real"), (&clone, "test")] {
        node.hint(ErrorCode::SnapshotAmbiguous, "backups abandon");
        eventually("a timeline of its own", || {
            (node.quorate(&["etcd-snapshot", "get", "@latest", "key", "--s3"]).out.trim() == value).then_some(())
        });
    }
    for (node, value) in [(&original, "real"), (&clone, "test")] {
        let revision = put(node, "key", value);
        wait_uploaded(node);
        moments.insert(value.to_owned(), moment(node, revision));
    }
    clone.stop();
    original.stop();

    pack(&original.data_dir, &to.join("fork-server.tar.gz"));
    pack(store.root.path(), &to.join("fork-bucket.tar.gz"));
    fs::write(to.join("fork.json"), serde_json::to_string_pretty(&moments).unwrap() + "\n").unwrap();
}

#[test]
fn new_machine_is_asked_and_gets_the_chosen_history() {
    let Some(etcd) = Etcd::find("3.6") else { return };
    let (store, moments) = released_bucket();

    let reader = machine(&etcd, &store);
    for (value, moment) in &moments {
        assert_eq!(reader.quorate(&["etcd-snapshot", "get", moment, "key", "--s3"]).succeeds().trim(), value);
    }

    let mut node = bare_machine();
    node.etcd = Some(etcd.binary());
    let timeline = |value: &str| moments[value].split_once(':').unwrap().1;
    restore_from(&store, &node, TOKEN, &[]).fails(ErrorCode::SnapshotAmbiguous, &[timeline("real"), timeline("test")]);

    restore_from(&store, &node, TOKEN, &[&format!("--to={}", moments["real"])]).succeeds();
    node.start_ready();
    assert_eq!(get(&node, "key"), "real");
    node.stop();
}

#[test]
fn upgraded_server_stays_on_its_side_of_the_fork() {
    let Some(etcd) = Etcd::find("3.6") else { return };
    let (store, moments) = released_bucket();
    let mut node = machine(&etcd, &store);
    unpack(COMMIT, "fork-server.tar.gz", &node.data_dir);

    node.start_ready();
    assert_eq!(get(&node, "key"), "real");

    put(&node, "key", "upgraded");
    wait_uploaded(&node);
    for (moment, value) in [("@latest", "upgraded\n"), (&moments["test"], "test\n")] {
        assert_eq!(node.quorate(&["etcd-snapshot", "get", moment, "key", "--s3"]).succeeds(), value);
    }
    node.stop();
}
