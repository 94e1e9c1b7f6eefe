//! The backups that 0.3.0 wrote still open: an archive with two timelines, signed and encrypted snapshots, and a SQLite
//! directory with users. `tests/released/make.sh 892be88e backups` creates the fixtures.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{get, pack, unpack};
use crate::archive::bucket::{uploading, uploading_config, wait_uploaded};
use crate::archive::{json, put, start_archiving, time_of, value_at, wait_restorable};
use crate::encryption::TOKEN_MODE;
use crate::kit::client_urls::{AS_ROOT, enable_auth};
use crate::kit::s3::Store;
use crate::kit::{Etcd, Node, TOKEN, eventually};
use crate::s3::basic::{name_of, restore, save};

const COMMIT: &str = "892be88e";
const SQLITE: &str = "--datastore-endpoint=sqlite://";
const AS_APP: &str = "--user=app:app-secret";
/// Keeps a server from pruning the fixtures, however old they are.
pub const KEEP_ARCHIVE: &str = "etcd-archive-retention: 36500d\n";

/// The contents of `history.json`, which describes the backups.
#[derive(Deserialize, Serialize)]
struct History {
    /// A snapshot of the first timeline that is signed but not encrypted. `key` is `signed` in it.
    signed_snapshot: String,
    /// The newest snapshot, which belongs to the second timeline. `key` is `encrypted` in it.
    encrypted_snapshot: String,
    /// Every write to `key`, oldest first.
    writes: Vec<KeyWrite>,
}

#[derive(Deserialize, Serialize)]
struct KeyWrite {
    value: String,
    revision: i64,
    time: String,
    /// 0 before the restore, and 1 after it.
    timeline: usize,
}

impl History {
    fn read() -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(COMMIT).join("history.json");
        serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
    }

    #[track_caller]
    fn assert_snapshots_open(&self, node: &Node) {
        for (name, value) in [(&self.signed_snapshot, "signed"), (&self.encrypted_snapshot, "encrypted")] {
            assert_eq!(value_at(node, name, "key"), value);
            node.quorate(&["etcd-snapshot", "verify", name, "--require-signature"]).succeeds();
        }
    }

    /// Asserts that each write to `timelines` can be read by its revision and by its time.
    #[track_caller]
    fn assert_moments_open(&self, node: &Node, timelines: &[usize]) {
        for write in self.writes.iter().filter(|write| timelines.contains(&write.timeline)) {
            for moment in [format!("@{}", write.revision), format!("@{}", write.time)] {
                assert_eq!(value_at(node, &moment, "key"), write.value, "{moment}");
            }
        }
    }

    #[track_caller]
    fn assert_all_opens(&self, node: &Node) {
        assert_eq!(["latest", "@latest"].map(|name| value_at(node, name, "key")), ["encrypted", "newest"]);
        self.assert_snapshots_open(node);
        self.assert_moments_open(node, &[0, 1]);
        node.quorate(&["etcd-snapshot", "verify", "--changes"]).succeeds();
    }
}

/// Writes the fixtures, with the executable of `QUORATE_TEST_RELEASED`.
#[test]
#[ignore = "only tests/released/make.sh calls it"]
fn writes_the_fixtures() {
    let variable = |name: &str| PathBuf::from(std::env::var(name).unwrap());
    let (released, to) = (variable("QUORATE_TEST_RELEASED"), variable("QUORATE_TEST_RELEASED_TO"));
    let write = |node: &Node, value: &str, timeline| {
        let revision = put(node, "key", value);
        wait_uploaded(node);
        KeyWrite { value: value.to_owned(), revision, time: time_of(node, "key"), timeline }
    };
    let store = Store::start();
    let mut node = uploading(Node::new(&Etcd::usual()), &store).arg(&format!("--token={TOKEN}"));
    node.executable.clone_from(&released);
    start_archiving(&mut node);
    let mut writes = vec![write(&node, "signed", 0)];
    let signed_snapshot = name_of(&save(&node, &[]));
    writes.push(write(&node, "plain segment", 0));
    node.stop();

    let mut node = node.config(&(uploading_config(&store) + TOKEN_MODE));
    node.start_ready();
    wait_restorable(&node);
    let restored = write(&node, "restored", 0);
    let target = format!("--to-revision={}", restored.revision);
    writes.extend([restored, write(&node, "discarded", 0)]);
    node.quorate(&["etcd", "snapshot-restore", &target, "--yes"]).succeeds();
    node.wait_ready();
    wait_restorable(&node);
    writes.push(write(&node, "encrypted", 1));
    let encrypted_snapshot = name_of(&save(&node, &[]));
    writes.extend(["encrypted segment", "newest"].map(|value| write(&node, value, 1)));
    node.stop();
    pack(&node.data_dir, &to.join("server.tar.gz"));
    pack(store.root.path(), &to.join("bucket.tar.gz"));
    let history = History { signed_snapshot, encrypted_snapshot, writes };
    fs::write(to.join("history.json"), serde_json::to_string_pretty(&history).unwrap() + "\n").unwrap();

    let mut sqlite = Node::new(&Etcd::usual()).arg(SQLITE);
    sqlite.executable = released;
    start_archiving(&mut sqlite);
    put(&sqlite, "/other", "private");
    enable_auth(&sqlite, "/app/");
    sqlite.etcdctl(&[AS_APP, "put", "/app/key", "saved"]);
    save(&sqlite, &[]);
    sqlite.etcdctl(&[AS_APP, "put", "/app/key", "newest"]);
    assert_eq!(value_at(&sqlite, "@latest", "/app/key"), "newest");
    sqlite.stop();
    pack(&sqlite.data_dir, &to.join("sqlite-users.tar.gz"));
}

fn released_bucket() -> Store {
    let store = Store::start();
    unpack(COMMIT, "bucket.tar.gz", store.root.path());
    store
}

/// Returns a machine that has nothing but the token and the settings for the bucket.
fn new_machine(store: &Store, name: &str) -> Node {
    let config = format!("{}{TOKEN_MODE}{KEEP_ARCHIVE}token: {TOKEN}\nnode-name: {name}\n", uploading_config(store));
    let mut node = uploading(Node::new(&Etcd::usual()), store).config(&config);
    name.clone_into(&mut node.name);
    node
}

#[test]
fn data_directory_opens_without_the_bucket() {
    let history = History::read();
    let mut node = Node::new(&Etcd::usual()).config(&format!("{TOKEN_MODE}{KEEP_ARCHIVE}node-name: node\n"));
    unpack(COMMIT, "server.tar.gz", &node.data_dir);
    history.assert_all_opens(&node);
    node.run_server_with(&["--undo-reset"]).succeeds();
    node.start_ready();
    assert_eq!(get(&node, "key"), "discarded");
    node.stop();
}

#[test]
fn upgraded_server_continues_its_timeline() {
    let (history, store) = (History::read(), released_bucket());
    let mut node = new_machine(&store, "node");
    unpack(COMMIT, "server.tar.gz", &node.data_dir);
    node.start_ready();
    assert_eq!(get(&node, "key"), "newest");
    put(&node, "key", "upgraded");
    wait_uploaded(&node);
    assert_eq!(node.quorate(&["etcd-snapshot", "get", "@latest", "key", "--s3"]).succeeds(), "upgraded\n");
    assert_eq!(json(&node, &["changes", "--windows"])["windows"].as_array().unwrap().len(), 2);
    history.assert_snapshots_open(&node);
    history.assert_moments_open(&node, &[0, 1]);
    node.stop();
}

#[test]
fn bucket_opens_on_a_new_machine() {
    let (history, store) = (History::read(), released_bucket());
    for name in ["node", "replacement"] {
        let node = new_machine(&store, name);
        // `verify` reports a missing data directory as a location that it cannot list.
        fs::create_dir_all(node.server_dir().join("db/snapshots")).unwrap();
        history.assert_all_opens(&node);
    }
    let mut node = new_machine(&store, "replacement");
    restore(&node, "@latest", &[]).succeeds();
    node.start_ready();
    assert_eq!(get(&node, "key"), "newest");
    node.stop();
}

#[test]
fn sqlite_users_log_in_before_and_after_a_restore() {
    let assert_users_work = |node: &Node| {
        assert_eq!(node.etcdctl(&["get", "/app/key", "--print-value-only", AS_APP]), "newest\n");
        assert_eq!(node.etcdctl(&["get", "/other", "--print-value-only", AS_ROOT]), "private\n");
        for (user, error) in [(AS_APP, "permission denied"), ("--user=app:wrong", "authentication failed")] {
            eventually(error, || {
                node.quorate(&["etcdctl", "--", "get", "/other", user]).err.contains(error).then_some(())
            });
        }
    };
    let mut node = Node::new(&Etcd::usual()).arg(SQLITE).config(KEEP_ARCHIVE);
    unpack(COMMIT, "sqlite-users.tar.gz", &node.data_dir);
    assert_eq!(["latest", "@latest"].map(|name| value_at(&node, name, "/app/key")), ["saved", "newest"]);
    node.start_ready();
    assert_users_work(&node);
    node.stop();
    restore(&node, "@latest", &[]).succeeds();
    node.start_ready();
    assert_users_work(&node);
    node.stop();
}
