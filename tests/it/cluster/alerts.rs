//! `packaging/monitoring`: the rules pass their own tests, what they name exists, and each alert fires for what it is
//! meant for.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::kit::prometheus::{Prometheus, program};
use crate::kit::s3::{Fault, Store};
use crate::kit::{Cluster, Etcd, Mount, Node, eventually, http_get};
use crate::matrix;

const DAY: i64 = 86_400;

matrix!(each_metric_of_the_rules_and_the_dashboard_exists: v3_4);

mod cases {
    use super::*;

    pub fn each_metric_of_the_rules_and_the_dashboard_exists(etcd: &Etcd) {
        let store = Store::start();
        let mut cluster =
            Cluster::joining(etcd, 2).with(|node| node.config(&(store.config() + "etcd-archive: true\n")));
        cluster.start_in_order();
        cluster[0].quorate(&["etcd-snapshot", "save"]).succeeds();
        let named: BTreeSet<&str> = [
            include_str!("../../../packaging/monitoring/alerts.yaml"),
            include_str!("../../../packaging/monitoring/dashboard.json"),
        ]
        .iter()
        .flat_map(|text| text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == ':')))
        .filter(|word| word.starts_with("quorate_") || word.starts_with("etcd_"))
        // The tests of an external etcd cover its metric, and `quota::forecast` covers the forecast.
        .filter(|word| !word.starts_with("quorate_external_") && *word != "quorate_etcd_db_full_in_seconds")
        .collect();
        assert!(named.len() > 20, "{named:?}");
        // Metrics about the other server only appear after it has been polled.
        eventually("each metric", || {
            let page = cluster[0].http_get("/metrics")?.1 + &etcd_metrics(&cluster[0]);
            let is_there = |name: &&&str| page.lines().any(|line| line.split(['{', ' ']).next() == Some(name));
            let missing: Vec<_> = named.iter().filter(|name| !is_there(name)).collect();
            missing.is_empty().then_some(()).or_else(|| {
                println!("missing: {missing:?}");
                None
            })
        });
        cluster.stop();
    }
}

fn etcd_metrics(node: &Node) -> String {
    let address = (node.host.loopback, node.ports.etcd_metrics()).into();
    crate::kit::try_http_get(address, "/metrics").map_or_default(|(_, page)| page)
}

#[test]
fn the_rules_pass_their_tests() {
    let Some(promtool) = program("promtool") else { return };
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("packaging/monitoring");
    for args in [["check", "rules", "alerts.yaml"], ["test", "rules", "alerts.test.yaml"]] {
        let ran = Command::new(&promtool).args(args).current_dir(&dir).output().unwrap();
        assert!(
            ran.status.success(),
            "{}{}",
            String::from_utf8_lossy(&ran.stdout),
            String::from_utf8_lossy(&ran.stderr)
        );
    }
}

#[test]
fn a_cluster_that_loses_one_server_after_the_other() {
    let mut cluster = Cluster::founding(&Etcd::usual(), 5).with(|node| node.with_clock(0));
    cluster.start_ready();
    let nodes: Vec<&Node> = cluster.nodes().iter().collect();
    // A slow disk would be the cause of changing leaders.
    let Some(prometheus) = Prometheus::start(&nodes, false) else { return cluster.stop() };
    cluster[4].set_clock(5);
    // At first not all servers have looked at each other; in reality the rule waits ten minutes.
    eventually("the clock of node5 alone to be wrong", || {
        let wrong = prometheus.firing().into_iter().filter(|(name, _)| name == "QuorateClockOffset warning");
        (wrong.map(|(_, node)| node).collect::<Vec<_>>() == ["node5"]).then_some(())
    });
    cluster[4].set_clock(0);
    eventually("QuorateLeaderChanges", || {
        cluster[0].quorate(&["member", "move-leader"]);
        prometheus.firing().iter().any(|(name, _)| name == "QuorateLeaderChanges warning").then_some(())
    });
    cluster[4].stop();
    // The alert may fire for the first server too, because its etcd is restarted with the timing settings of a cluster.
    eventually("QuorateServerDown of node5", || {
        let mut firing = prometheus.firing().into_iter();
        firing.any(|(name, node)| name == "QuorateServerDown warning" && node == "node5").then_some(())
    });
    cluster[3].stop();
    prometheus.wait_for("QuorateNoFailureTolerated critical");
    cluster[2].stop();
    prometheus.wait_for("QuorateClusterDown critical");
    cluster.stop();
}

#[test]
fn a_database_that_fills_up() {
    let mut node = Node::new(&Etcd::usual()).config("etcd-quota-backend-bytes: 8MiB\netcd-auto-defrag: false\n");
    node.start_ready();
    let Some(prometheus) = Prometheus::start(&[&node], true) else { return node.stop() };
    let value = "x".repeat(30_000);
    let mut number = 0;
    // A busy machine may answer too late; only etcd's own word says that the database is full.
    let mut put = || {
        number += 1;
        let key = number.to_string();
        let put = node.access().ask(async |client| Some(client.put(key, value.as_str(), None).await));
        put.and_then(Result::err).is_some_and(|error| error.to_string().contains("database space exceeded"))
    };
    let limit = 8.0 * 1024.0 * 1024.0 * 0.9;
    // The status of the server has the size of some seconds ago.
    let db_size = || {
        let page = etcd_metrics(&node);
        page.lines().find_map(|line| line.strip_prefix("etcd_mvcc_db_total_size_in_use_in_bytes "))?.parse::<f64>().ok()
    };
    eventually("a database near its quota", || {
        (0..5).for_each(|_| assert!(!put()));
        // Hashing commits the pending writes, which updates the size.
        node.access().ask(async |client| client.hash().await.ok())?;
        if db_size()? >= limit * 0.9 {
            // Free pages could otherwise take the last tenth of the quota.
            node.access().ask(async |client| client.defragment().await.ok())?;
        }
        (db_size()? >= limit).then_some(())
    });
    prometheus.wait_for("QuorateDatabaseNearQuota warning");
    eventually("a full database", || (0..5).any(|_| put()).then_some(()));
    prometheus.wait_for("QuorateDatabaseFull critical");
    node.stop();
}

#[test]
fn certificates_that_expire() {
    let mut node = Node::new(&Etcd::usual()).with_clock(0);
    node.start_ready();
    node.stop();
    for (days_left, alert) in [(20, "QuorateCertificateExpires warning"), (5, "QuorateCertificateExpires critical")] {
        // Move the clock close to the expiry of the CA, which is valid for ten years. etcd has the real time, so it
        // does not become ready.
        node.set_clock((3650 - days_left) * DAY);
        node.start();
        let Some(prometheus) = Prometheus::start(&[&node], false) else { return node.stop() };
        prometheus.wait_for(alert);
        node.stop();
    }
}

#[test]
fn snapshots_that_are_old_fail_or_stay_here() {
    let store = Store::start();
    let mut node =
        Node::new(&Etcd::usual()).config(&store.config()).with_clock(-2 * DAY).env("QUORATE_TEST_UPLOAD_MS", "20");
    node.start_ready();
    store.inject(Fault::Close, 0, usize::MAX, |_| true);
    let Some(prometheus) = Prometheus::start(&[&node], false) else { return node.stop() };
    node.quorate(&["etcd-snapshot", "save"]);
    prometheus.wait_for("QuorateUploadsFail warning");
    prometheus.wait_for("QuorateSnapshotOld warning");
    // Their directory cannot be written any more.
    let snapshots = node.server_dir().join("db/snapshots");
    fs::rename(&snapshots, node.dir.path().join("gone")).unwrap();
    fs::write(&snapshots, "").unwrap();
    for _ in 0..2 {
        assert_ne!(node.quorate(&["etcd-snapshot", "save"]).code, Some(0));
    }
    prometheus.wait_for("QuorateSnapshotsFail warning");
    node.stop();
}

#[test]
fn a_disk_that_is_almost_full() {
    let mut node = Node::new(&Etcd::usual());
    fs::create_dir_all(&node.data_dir).unwrap();
    let Some(_mount) = Mount::tmpfs(&node.data_dir, "size=200m") else { return };
    node.start_serving();
    let Some(prometheus) = Prometheus::start(&[&node], false) else { return node.stop() };
    prometheus.wait_for("QuorateDiskAlmostFull critical");
    node.stop();
}

#[test]
fn a_disk_that_is_slow() {
    let node = Node::new(&Etcd::usual());
    let Some(traced) = node.start_traced("fdatasync", "delay_enter=200000") else { return };
    let Some(prometheus) = Prometheus::start(&[&node], true) else { return traced.stop(&node) };
    eventually("QuorateDiskSlow", || {
        node.etcdctl(&["put", "a", "1"]);
        prometheus.firing().iter().any(|(name, _)| name == "QuorateDiskSlow warning").then_some(())
    });
    assert!(http_get(node.ports.metrics(), "/metrics").1.contains("quorate_etcd_wal_fsync_p99_seconds"));
    traced.stop(&node);
}
