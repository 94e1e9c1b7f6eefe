//! Three servers with a week of backups and the default settings stay healthy under a steady load, and through the
//! operations that such a cluster sees. `make soak-old-cluster` runs this for `SOAK` seconds.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::archive::bucket::wait_uploaded;
use crate::archive::{put, revision};
use crate::cluster::join::wait_for_voters;
use crate::cluster::wrong_data::assert_nobody_accused;
use crate::kit::old_cluster::record_past;
use crate::kit::s3::{ACCESS_KEY, SECRET_KEY};
use crate::kit::seaweedfs::SeaweedFs;
use crate::kit::{Cluster, Etcd, Node, Ran, TOKEN, Writer, copy_dir, delete_dir, eventually_or, number};
use crate::recovery::new_machine::bare_machine;
use crate::recovery::value;

const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
/// Each writes about 25 times a second.
const WRITERS: u64 = 4;
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The keys that replace the bucket's first keys.
const NEW_KEYS: [&str; 2] = ["QUORATENEWKEY", "another secret"];

fn write_credentials(path: &Path, [access_key, secret_key]: [&str; 2]) {
    fs::write(path, format!("[default]\naws_access_key_id={access_key}\naws_secret_access_key={secret_key}\n"))
        .unwrap();
}

/// Starts three servers that have the backups of a week, as the bucket does.
fn start_old_cluster(store: &SeaweedFs, credentials: &Path) -> Cluster {
    let mut cluster = Cluster::joining(&Etcd::usual(), 3).with(Node::with_default_timing).with(|mut node| {
        node.env.retain(|(name, _)| name != "QUORATE_TEST_VIEW_MS");
        node.env("AWS_SHARED_CREDENTIALS_FILE", credentials.to_str().unwrap())
    });
    record_past(&mut cluster[0], TOKEN, WEEK);
    let backups = cluster[0].server_dir().join("db/snapshots");
    store.upload(&backups);

    let mut cluster = cluster.with(|node| node.config(&SeaweedFs::config_at(store.address)));
    for node in &cluster.nodes()[1..] {
        fs::create_dir_all(node.server_dir().join("db")).unwrap();
        copy_dir(&backups, &node.server_dir().join("db/snapshots"));
    }
    cluster.start_in_order();
    cluster.all(|node| wait_for_voters(node, 3));
    cluster
}

fn resident_mib(node: &Node) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", node.launcher_pid())).unwrap();
    let size = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    size.trim().trim_end_matches(" kB").parse::<u64>().unwrap() / 1024
}

/// Waits until the cluster is healthy after `event`, and asserts that it stays healthy for `period`. Returns the median
/// RSS of each launcher in MiB.
fn stay_healthy(cluster: &Cluster, event: &str, period: Duration) -> Vec<u64> {
    let unhealthy = || cluster.all(Node::status_json).into_iter().find(|status| status["health"] != "healthy");
    let begun = Instant::now();
    eventually_or(|| format!("health after {event}: {:#?}", unhealthy()), || unhealthy().is_none().then_some(()));
    let settled = begun.elapsed();

    let mut samples = vec![Vec::new(); 3];
    while begun.elapsed() < settled + period {
        if let Some(status) = unhealthy() {
            panic!("unhealthy {:?} after {event}: {status:#}", begun.elapsed());
        }
        for (node, samples) in cluster.nodes().iter().zip(&mut samples) {
            samples.push(resident_mib(node));
        }
        std::thread::sleep(CHECK_INTERVAL);
    }

    for samples in &mut samples {
        samples.sort_unstable();
    }
    let medians = samples.iter().map(|samples| samples[samples.len() / 2]).collect();
    println!("after {event}: healthy within {settled:.0?}, and the launchers use {medians:?} MiB");
    medians
}

fn replace_server(cluster: &mut Cluster, index: usize) {
    cluster[index].kill_launcher();
    let name = cluster[index].name.clone();
    eventually_or(
        || format!("the removal of {name}"),
        || (cluster[0].quorate(&["member", "remove", &name, "--yes"]).code == Some(0)).then_some(()),
    );

    delete_dir(&cluster[index].data_dir);
    cluster[index].start_ready();
    cluster.all(|node| wait_for_voters(node, 3));
}

fn revert_prefix(node: &Node) {
    let before = revision(node).to_string();
    put(node, "/registry/leases/kube-node-lease/node-7", "bad");
    node.etcdctl(&["del", "/registry/leases/kube-node-lease/node-8"]);

    node.quorate(&["revert", "/registry/", "--to", &before, "--yes"]).succeeds();
    for key in ["/registry/leases/kube-node-lease/node-7", "/registry/leases/kube-node-lease/node-8"] {
        assert!(value(node, key).contains("renewal"), "{key}");
    }
}

/// Runs `act` while all `writers` are paused.
fn while_paused(writers: &[Writer], act: &dyn Fn()) {
    match writers {
        [] => act(),
        [first, others @ ..] => first.paused(|| while_paused(others, act)),
    }
}

fn restore_moment(node: &Node) {
    let before = revision(node).to_string();
    put(node, "/mistake", "made");
    node.quorate(&["restore", "--to", &before, "--yes"]).succeeds();
    assert_eq!(value(node, "/mistake"), "");
}

fn recover_from_bucket(store: SocketAddr, credentials: &Path) -> Node {
    let mut node = bare_machine().env("AWS_SHARED_CREDENTIALS_FILE", credentials.to_str().unwrap());
    let mut command = node.with_server_flags(&["restore", "s3://backups/prod", "--yes", "--copy", "--token", TOKEN]);
    command.env("AWS_SHARED_CREDENTIALS_FILE", credentials).env("AWS_ENDPOINT_URL", format!("http://{store}"));
    Ran::of(&command.output().unwrap()).succeeds();
    node.start_ready();
    node
}

#[test]
#[ignore = "make soak"]
fn old_cluster_stays_healthy_under_a_steady_load() {
    let Some(store) = SeaweedFs::start() else { return };
    let dir = tempfile::tempdir().unwrap();
    let credentials = dir.path().join("credentials");
    write_credentials(&credentials, [ACCESS_KEY, SECRET_KEY]);

    let mut cluster = start_old_cluster(&store, &credentials);
    let writers: Vec<Writer> = (0..WRITERS).map(|seed| Writer::start(cluster.all(Node::access), seed)).collect();
    let period = Duration::from_secs(number("QUORATE_TEST_SOAK_SECONDS", 1800)) / 5;
    let first = stay_healthy(&cluster, "the start", period);

    replace_server(&mut cluster, 2);
    stay_healthy(&cluster, "replacing a server", period);

    let store = store.with_keys(NEW_KEYS[0], NEW_KEYS[1]);
    write_credentials(&credentials, NEW_KEYS);
    wait_uploaded(&cluster[0]);
    stay_healthy(&cluster, "rotating the keys", period);

    revert_prefix(&cluster[2]);
    stay_healthy(&cluster, "reverting a prefix", period);

    while_paused(&writers, &|| restore_moment(&cluster[1]));
    let last = stay_healthy(&cluster, "restoring a moment", period);
    assert!(first.iter().zip(&last).all(|(first, last)| 2 * last <= 3 * first), "{first:?} MiB, then {last:?} MiB");

    let ledgers: Vec<_> = writers.into_iter().map(Writer::stop).collect();
    wait_uploaded(&cluster[0]);
    assert_nobody_accused(&cluster);
    cluster.all_mut(Node::kill_launcher);

    let mut recovered = recover_from_bucket(store.address, &credentials);
    for ledger in &ledgers {
        ledger.verify(&recovered.access());
    }
    println!("the recovery has all {} writes", ledgers.iter().map(|ledger| ledger.acknowledged).sum::<u64>());
    recovered.stop();
}
