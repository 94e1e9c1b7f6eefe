//! The SQL datastores of a released version open whole: data directories, snapshots and database dumps, which
//! `tests/released/make.sh COMMIT sql` has written.

use std::fs;
use std::path::{Path, PathBuf};

use etcd_client::PutOptions;
use serde_json::Value;

use super::shared::server;
use super::{member, node, restore};
use crate::kit::database::{Database, Kind};
use crate::kit::{Node, eventually};
use crate::released::{pack, tar};

/// Relative to the root of the package, where tests run.
const FIXTURES: &str = "tests/released/47cd121d";
/// The low `snapshot-count` makes a shared database hold an image as well as entries.
const SHARED_OPTIONS: &str = "token: a-long-password-for-a-test\netcd-arg: snapshot-count=20\n";
const LEASE: i64 = 0x1ea5e;
/// Thirty years, so that the lease outlives the fixtures.
const LEASE_TTL: i64 = 946_080_000;
const KEYS: usize = 30;

fn unpack(name: &str, node: &mut Node) {
    fs::create_dir_all(&node.data_dir).unwrap();
    tar(&["-xz", "--no-same-owner", "-f"], &node.data_dir, &Path::new(FIXTURES).join(format!("{name}.tar.gz")));
    // It has other ports now, and need not look long for its original.
    node.env.push(("QUORATE_TEST_MOVED_MS".into(), "100".into()));
}

fn snapshots(node: &Node) -> Vec<Value> {
    let listed = node.quorate(&["etcd-snapshot", "ls", "--local", "-o", "json"]);
    serde_json::from_str::<Value>(listed.succeeds()).unwrap()["items"].as_array().unwrap().clone()
}

fn snapshot_named(node: &Node, base: &str) -> Value {
    snapshots(node).into_iter().find(|item| item["name"].as_str().unwrap().starts_with(base)).unwrap()
}

/// Writes keys with a history, a compaction, a lease, and a held and a zipped snapshot.
fn write_data(node: &Node) {
    let written = node.access().ask(async |client| {
        client.lease_grant(LEASE_TTL, Some(etcd_client::LeaseGrantOptions::new().with_id(LEASE))).await.ok()?;
        client.put("leased", "x", Some(PutOptions::new().with_lease(LEASE))).await.ok()?;
        client.put("deleted", "x", None).await.ok()?;
        let revision = client.delete("deleted", None).await.ok()?.header()?.revision();
        for number in 0..2 * KEYS {
            client.put(format!("k/{}", number % KEYS), number.to_string(), None).await.ok()?;
        }
        client.compact(revision + 10, Some(etcd_client::CompactionOptions::new().with_physical())).await.ok()
    });
    written.unwrap();
    node.quorate(&["etcd-snapshot", "save", "--name", "held"]).succeeds();
    node.quorate(&["etcd-snapshot", "hold", snapshot_named(node, "held-")["name"].as_str().unwrap()]).succeeds();
    node.quorate(&["etcd-snapshot", "save", "--name", "zipped", "--etcd-snapshot-compress=zip"]).succeeds();
}

/// Writes the fixtures, with the executable of `QUORATE_TEST_RELEASED`.
#[test]
#[ignore = "only tests/released/make.sh calls it"]
fn writes_the_sql_fixtures() {
    let variable = |name: &str| PathBuf::from(std::env::var(name).unwrap());
    let (released, to) = (variable("QUORATE_TEST_RELEASED"), variable("QUORATE_TEST_RELEASED_TO"));
    let fill = |mut node: Node| {
        node.executable.clone_from(&released);
        node.start_ready();
        write_data(&node);
        node
    };
    let mut sqlite = fill(node());
    sqlite.access().put("last").unwrap();
    // A copy of a running server is what a crash leaves: most of the data is still in the log.
    pack(&sqlite.data_dir, &to.join("sqlite-crashed.tar.gz"));
    sqlite.stop();
    pack(&sqlite.data_dir, &to.join("sqlite.tar.gz"));

    for kind in [Kind::Postgres, Kind::Mariadb] {
        let database = Database::start(kind).unwrap();
        let mut node = fill(server(&database, "n1", SHARED_OPTIONS));
        eventually("an image", || {
            (database.execute("cluster", "SELECT count(*) FROM quorate_image") != "0").then_some(())
        });
        node.access().put("last").unwrap();
        node.stop();
        pack(&node.data_dir, &to.join(format!("{}-server.tar.gz", kind.word())));
        let dump = zstd::encode_all(&database.dump("cluster")[..], 19).unwrap();
        fs::write(to.join(format!("{}.sql.zst", kind.word())), dump).unwrap();
    }
}

fn assert_has_the_data(node: &Node) {
    let get = |key: &str| node.etcdctl(&["get", key, "--print-value-only"]).trim().to_owned();
    assert_eq!(["k/0", "k/29", "deleted", "last"].map(get), ["30", "59", "", "x"]);
    assert_eq!(node.etcdctl(&["get", "k/", "--prefix", "--keys-only"]).split_whitespace().count(), KEYS);
    let lease = node.etcdctl(&["lease", "timetolive", &format!("{LEASE:x}"), "--keys"]);
    assert!(lease.contains("leased") && lease.contains(&LEASE_TTL.to_string()), "{lease}");
    assert_ne!(node.quorate(&["etcdctl", "--", "get", "deleted", "--rev=4"]).code, Some(0), "the compaction is lost");
    eventually("a write", || node.access().put("upgraded"));
}

fn assert_has_the_snapshots(node: &Node) {
    assert_eq!(snapshot_named(node, "held-")["held"], true);
    assert_eq!(snapshot_named(node, "zipped-")["compression"], "zip");
    node.quorate(&["etcd-snapshot", "verify", "--all"]).succeeds();
}

#[test]
fn sqlite_is_opened_whole_and_its_snapshots_are_restored() {
    let mut node = node();
    unpack("sqlite", &mut node);
    node.start_ready();
    assert_has_the_data(&node);
    assert_has_the_snapshots(&node);
    let zipped = snapshot_named(&node, "zipped-");
    node.stop();
    restore(&node, zipped["name"].as_str().unwrap());
    node.start_ready();
    assert_eq!(["k/29", "last"].map(|key| node.etcdctl(&["get", key, "--print-value-only"])), ["59\n", ""]);
    node.stop();
}

#[test]
fn sqlite_is_opened_whole_after_a_crash() {
    let mut node = node();
    unpack("sqlite-crashed", &mut node);
    assert!(fs::metadata(member(&node).join("state.db-wal")).unwrap().len() > 0);
    node.start_ready();
    assert_has_the_data(&node);
    node.stop();
}

/// The released server is upgraded with its local copy, and a new server joins with nothing but the database.
fn a_dump_is_opened_whole(kind: Kind) {
    let Some(database) = Database::start(kind) else { return };
    let dump = fs::File::open(Path::new(FIXTURES).join(format!("{}.sql.zst", kind.word()))).unwrap();
    database.load_dump("cluster", &zstd::decode_all(dump).unwrap());
    let [mut upgraded, mut new] = ["n1", "n2"].map(|name| server(&database, name, SHARED_OPTIONS));
    unpack(&format!("{}-server", kind.word()), &mut upgraded);
    for node in [&mut upgraded, &mut new] {
        node.start_ready();
        assert_has_the_data(node);
    }
    assert_has_the_snapshots(&upgraded);
    assert!(upgraded.retire().is_empty(), "its local copy was set aside");
    new.stop();
    upgraded.stop();
}

#[test]
fn a_postgres_dump_is_opened_whole() {
    a_dump_is_opened_whole(Kind::Postgres);
}

#[test]
fn a_mariadb_dump_is_opened_whole() {
    a_dump_is_opened_whole(Kind::Mariadb);
}
