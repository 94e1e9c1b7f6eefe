//! Compares a server that has a week of segments, on its disk and in a distant bucket, with a server that has an hour.
//! It measures the launcher under a steady writer, and the commands with which an operator repairs a recent mistake.

use std::time::{Duration, Instant};

use super::{bucket_config, ratio, revision, timed};
use crate::dashboard::DashboardClient;
use crate::kit::old_cluster::record_past;
use crate::kit::seaweedfs::SeaweedFs;
use crate::kit::{self, Etcd, Node, TOKEN, Writer, eventually};
use crate::measure::{self, mib, plain_etcdctl, processor_time, row, status_field};

const ROUND_TRIP: Duration = Duration::from_millis(30);
/// The time for the work that a launcher only does after its start.
const SETTLE_PERIOD: Duration = Duration::from_secs(30);
const LOAD_PERIOD: Duration = Duration::from_secs(60);
const OPERATIONS: [&str; 4] = ["backups", "undelete", "revert", "a key's page"];

struct Costs {
    /// The launcher's share of one core.
    cpu: f64,
    memory: u64,
    /// The times of each of the [`OPERATIONS`].
    times: [Vec<Duration>; 4],
}

/// Makes two mistakes under `prefix`, and returns the time of each of the [`OPERATIONS`].
fn repair(node: &Node, dashboard: &DashboardClient, prefix: &str) -> [Duration; 4] {
    let [deleted, overwritten] = ["deleted", "overwritten"].map(|name| format!("{prefix}/{name}"));
    for key in [&deleted, &overwritten] {
        plain_etcdctl(node, &["put", key, "good"]).succeeds();
    }
    let before = revision(node);
    plain_etcdctl(node, &["put", &overwritten, "bad"]).succeeds();
    plain_etcdctl(node, &["del", &deleted]).succeeds();

    let backups = timed(node, &["backups"]);
    let begun = Instant::now();
    let page = dashboard.get(&format!("key?source=&name={overwritten}"));
    let viewed = begun.elapsed();
    assert!(page.contains("bad") && page.contains(" UTC"), "{page}");

    let undelete = timed(node, &["undelete", &deleted, "--yes"]);
    let revert = timed(node, &["revert", &overwritten, "--to", &before, "--yes"]);
    for key in [&deleted, &overwritten] {
        assert_eq!(plain_etcdctl(node, &["get", key, "--print-value-only"]).succeeds().trim(), "good");
    }
    [backups, undelete, revert, viewed]
}

fn measure(etcd: &Etcd, period: Duration) -> Option<Costs> {
    let store = SeaweedFs::start()?;
    let mut node = Node::new(etcd).arg(&format!("--token={TOKEN}"));
    record_past(&mut node, TOKEN, period);
    store.upload(&node.server_dir().join("db/snapshots"));

    let distant = kit::relay::delayed(store.address, ROUND_TRIP);
    let mut node = node.config(&format!("{}etcd-s3-archive: true\n", bucket_config(distant)));
    node.start_serving();
    let started = node.status_revision();
    eventually("the upload", || node.status_json()["archive"]["s3"]["revision"].as_i64().filter(|at| *at >= started));

    let writer = Writer::start(vec![node.access()], 1);
    std::thread::sleep(SETTLE_PERIOD);
    let pid = node.launcher_pid();
    let before = processor_time(pid);
    std::thread::sleep(LOAD_PERIOD);
    let cpu = (processor_time(pid) - before) / LOAD_PERIOD.as_secs_f64();
    let memory = status_field(pid, "VmRSS:");

    let dashboard = DashboardClient::open(&node);
    let runs: Vec<_> = (0..measure::runs()).map(|run| repair(&node, &dashboard, &format!("/app/{run}"))).collect();
    let times = [0, 1, 2, 3].map(|operation| runs.iter().map(|run| run[operation]).collect());

    writer.stop().verify(&node.access());
    node.status().succeeds();
    dashboard.close();
    node.stop();
    Some(Costs { cpu, memory, times })
}

pub fn run(etcd: &Etcd) {
    let [Some(hour), Some(week)] = [1, 7 * 24].map(|hours| measure(etcd, Duration::from_secs(hours * 3600))) else {
        return;
    };

    println!("a week of segments against an hour, with {ROUND_TRIP:?} for each request (aim at most 1.5)");
    for ((name, hour), week) in OPERATIONS.iter().zip(&hour.times).zip(&week.times) {
        row(&format!("  {name}, a week"), week, None, None);
        row(&format!("  {name}, an hour"), hour, None, None);
        println!("  ratio {:.2}", ratio(week, hour));
    }

    let [week_cpu, hour_cpu] = [week.cpu, hour.cpu].map(|share| share * 100.0);
    println!("  the launcher's CPU: {week_cpu:.1}% and {hour_cpu:.1}% of a core, ratio {:.2}", week_cpu / hour_cpu);
    let [week_mib, hour_mib] = [week.memory, hour.memory].map(mib);
    println!("  the launcher's RSS: {week_mib:.0} and {hour_mib:.0} MiB, ratio {:.2}\n", week_mib / hour_mib);
}
