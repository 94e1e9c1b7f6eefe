//! A member that 0.6.0 adopted keeps its data, its settings and its clients, and can still be given back.
//! `tests/released/make.sh a2f35463 adopted` creates the fixtures.

use std::fs;
use std::path::{Path, PathBuf};

use super::{pack, unpack};
use crate::kit::plain::{Layout, PlainCluster, write_certificates};
use crate::kit::{Etcd, Node};

const COMMIT: &str = "a2f35463";

fn plain_member(etcd: &Etcd) -> PlainCluster {
    PlainCluster::new(etcd, Layout::Kubeadm, 1)
}

fn drop_in_dir(server: &Node) -> PathBuf {
    server.config_path().with_extension("yaml.d")
}

fn value(plain: &PlainCluster, key: &str) -> String {
    plain.etcdctl(&[0], &["get", key, "--print-value-only"]).succeeds().trim().to_owned()
}

/// Writes the fixtures, with the executable of `QUORATE_TEST_RELEASED`.
#[test]
#[ignore = "only tests/released/make.sh calls it"]
fn writes_the_fixtures() {
    let variable = |name: &str| PathBuf::from(std::env::var(name).unwrap());
    let to = variable("QUORATE_TEST_RELEASED_TO");

    let mut plain = plain_member(&Etcd::find("3.6").unwrap()).started();
    plain.servers[0].executable = variable("QUORATE_TEST_RELEASED");
    plain.etcdctl(&[0], &["put", "before", "plain"]).succeeds();

    let key = format!("--ca-key={}", plain.file("ca.key"));
    plain.take_over(0, &[&key]);
    plain.etcdctl(&[0], &["put", "after", "adopted"]).succeeds();
    plain.servers[0].quorate(&["backup"]).succeeds();
    plain.servers[0].stop();

    fs::remove_file(plain.file("log0")).unwrap();
    pack(&plain.servers[0].data_dir, &to.join("adopted-server.tar.gz"));
    pack(&drop_in_dir(&plain.servers[0]), &to.join("adopted-config.tar.gz"));
    pack(plain.dir.path(), &to.join("adopted-etcd.tar.gz"));
}

/// Makes the unpacked adoption record point to the unpacked files of the previous service, and to this test's user
/// and port.
fn relocate(server: &Node, previous: &Path) {
    let path = server.server_dir().join("adoption.json");
    let text = fs::read_to_string(&path).unwrap();
    let record: serde_json::Value = serde_json::from_str(&text).unwrap();
    let original = Path::new(record["data_dir"].as_str().unwrap()).parent().unwrap();

    let moved = text.replace(original.to_str().unwrap(), previous.to_str().unwrap());
    let mut record: serde_json::Value = serde_json::from_str(&moved).unwrap();
    record["uid"] = nix::unistd::geteuid().as_raw().into();
    record["gid"] = nix::unistd::getegid().as_raw().into();
    record["peer_url"] = format!("https://{}:{}", server.host.address, server.ports.peer()).into();
    fs::write(path, record.to_string()).unwrap();
}

#[test]
fn adopted_member_serves_its_old_clients_and_is_given_back() {
    let Some(etcd) = Etcd::find("3.6") else { return };
    let mut plain = plain_member(&etcd);
    unpack(COMMIT, "adopted-server.tar.gz", &plain.servers[0].data_dir);
    unpack(COMMIT, "adopted-config.tar.gz", &drop_in_dir(&plain.servers[0]));
    unpack(COMMIT, "adopted-etcd.tar.gz", plain.dir.path());
    relocate(&plain.servers[0], plain.dir.path());

    // The previous service's certificates last a year, so renew them with its CA, as their operator would have.
    write_certificates("test -f ca.key", plain.dir.path(), &[plain.servers[0].host.address.to_string()]);

    plain.servers[0].start_ready();
    assert_eq!([value(&plain, "before"), value(&plain, "after")], ["plain", "adopted"]);
    let flags = fs::read_to_string(plain.servers[0].etcd_dir().join("config")).unwrap();
    assert!(flags.contains("max-request-bytes=3000000"), "{flags}");
    plain.servers[0].quorate(&["etcd-snapshot", "verify", "latest"]).succeeds();

    plain.etcdctl(&[0], &["put", "after", "upgraded"]).succeeds();
    plain.give_back(0, &[]);
    assert_eq!([value(&plain, "before"), value(&plain, "after")], ["plain", "upgraded"]);
}
