//! A server into which 0.7.0 imported an organization's intermediate CAs still trusts only those CAs.
//! `tests/released/make.sh 922786d1 imported_ca` creates the fixtures, which include the organization's keys.

use std::path::PathBuf;

use super::backups::KEEP_ARCHIVE;
use super::{get, pack, unpack};
use crate::archive::bucket::{uploading, uploading_config, wait_uploaded};
use crate::archive::put;
use crate::kit::s3::Store;
use crate::kit::{Etcd, Node, TOKEN, eventually};
use crate::recovery::new_machine::{bare_machine, restore_from};
use crate::trust::organization::Organization;
use crate::trust::rotate;

const COMMIT: &str = "922786d1";

fn server(store: &Store) -> Node {
    let config = format!("{}{KEEP_ARCHIVE}token: {TOKEN}\n", uploading_config(store));
    uploading(Node::new(&Etcd::usual()), store).config(&config).listening()
}

fn released_bucket() -> Store {
    let store = Store::start();
    unpack(COMMIT, "ca-bucket.tar.gz", store.root.path());
    store
}

#[track_caller]
fn assert_only_the_imported_cas_are_trusted(node: &Node) {
    let organization = Organization::new();
    unpack(COMMIT, "ca-organization.tar.gz", &organization.path(""));

    for (issuer, expected) in [("one", "client token"), ("peers", "peer"), ("root", ""), ("vpn", "")] {
        assert_eq!(organization.access(node, issuer), expected, "{issuer}");
    }
}

/// Writes the fixtures, with the executable of `QUORATE_TEST_RELEASED`.
#[test]
#[ignore = "only tests/released/make.sh calls it"]
fn writes_the_fixtures() {
    let variable = |name: &str| PathBuf::from(std::env::var(name).unwrap());
    let to = variable("QUORATE_TEST_RELEASED_TO");

    // A server cannot renew these certificates, so they must outlast the fixtures.
    let organization = Organization::new();
    organization.run("openssl req -x509 -key root.key -days 36500 -subj /DC=com/DC=example/CN=root -out root.crt");
    for name in ["one", "peers", "vpn"] {
        organization.add_ca(name);
        organization.certify(name, 36_000, "");
    }
    pack(&organization.path(""), &to.join("ca-organization.tar.gz"));

    let store = Store::start();
    let mut node = server(&store);
    node.executable = variable("QUORATE_TEST_RELEASED");
    node.start_ready();
    rotate(&node, &["--ca-dir", &organization.ca_dir("one", "peers"), "--sign"]);
    rotate(&node, &["--drop-old"]);
    eventually("the snapshot after the rotation", || (!node.owes_rotation_snapshot()).then_some(()));

    put(&node, "key", "imported");
    node.quorate(&["backup"]).succeeds();
    wait_uploaded(&node);
    node.stop();

    pack(&node.data_dir, &to.join("ca-server.tar.gz"));
    pack(store.root.path(), &to.join("ca-bucket.tar.gz"));
}

#[test]
fn upgraded_server_trusts_only_the_imported_cas() {
    let store = released_bucket();
    let mut node = server(&store);
    unpack(COMMIT, "ca-server.tar.gz", &node.data_dir);

    node.start_ready();
    assert_eq!(get(&node, "key"), "imported");
    assert_only_the_imported_cas_are_trusted(&node);
    node.stop();
}

#[test]
fn new_machine_trusts_only_the_imported_cas() {
    let store = released_bucket();
    let mut node = bare_machine().listening();
    restore_from(&store, &node, TOKEN, &[]).succeeds();

    node.start_ready();
    assert_eq!(get(&node, "key"), "imported");
    assert_only_the_imported_cas_are_trusted(&node);
    node.stop();
}
