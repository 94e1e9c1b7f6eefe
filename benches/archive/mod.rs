//! Measures the archive of changes. `replay` compares a point-in-time restore with Gardener's method, which restores a
//! snapshot and then sends each revision as a client transaction. `writes` compares etcd with the archive on and off,
//! `catch-up` measures the memory for a backlog of large values, `year` compares lookups in a year and in a week of
//! segments, `idle` counts what an idle server writes and uploads, `loss` measures how far the bucket falls behind,
//! `undelete` brings back a million keys, and `repair` undoes one mistake in a small and in a large database.
//!
//! The rest are about old and busy clusters. `prefix` reverts two of millions of keys, `week` compares a week of
//! segments with an hour, `pause` restores a snapshot that is mostly history, `names` replays keys whose names never
//! repeat, and `plain` compares the throughput with the archive in S3 with that of a plain etcd.
//!
//! Run it with `make bench`. `QUORATE_BENCH_MB` sets the size of the database, and `QUORATE_BENCH_CHANGES` the number
//! of changes. It prints medians and ratios, and sets no pass or fail limits.

#![allow(clippy::cast_precision_loss, reason = "counts are far below 2^53")]

mod loss;
mod names;
mod pause;
mod plain;
mod prefix;
mod repair;
mod undelete;
mod week;

use std::fs;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use etcd_client::{Txn, TxnOp};
use nix::sys::signal::Signal;

use crate::kit::past::{GeneratedPast, record_present};
use crate::kit::s3::{ACCESS_KEY, SECRET_KEY, Store};
use crate::kit::seaweedfs::SeaweedFs;
use crate::kit::{self, Etcd, Node, Ran, eventually, number};
use crate::measure::{self, fill_with, is_wanted, mib, processor_time, row, spread, status_field_of, value};

const VALUE_BYTES: usize = 2000;
/// The number of changes on which the baseline is timed. The result is scaled to all changes.
const BASELINE_CHANGES: usize = 20_000;
const QUIET: &str = "etcd-disable-snapshots: true\netcd-auto-defrag: false\netcd-archive-max-size: 16GiB\n";

type Measurement = fn(&Etcd);

const MEASUREMENTS: &[(&str, Measurement)] = &[
    ("writes", writes),
    ("replay", replay),
    ("catch-up", catch_up),
    ("year", year),
    ("idle", idle),
    ("loss", loss::run),
    ("repair", repair::run),
    ("undelete", undelete::run),
    ("prefix", prefix::run),
    ("week", week::run),
    ("pause", pause::run),
    ("names", names::run),
    ("plain", plain::run),
];

pub fn run() {
    let etcd = measure::default_etcd();
    println!("\nthe archive of changes, etcd {}, medians (min to max)\n", etcd.version());
    for (name, measure) in MEASUREMENTS {
        if is_wanted(name) {
            measure(&etcd);
        }
    }
}

/// Turns the archive on or off without restarting etcd, and waits until that has taken effect.
fn switch_archive(node: &Node, is_on: bool) {
    fs::write(node.config_path(), format!("{QUIET}etcd-archive: {is_on}\n")).unwrap();
    node.signal(Signal::SIGHUP);
    let revision = node.access().ask(async |client| Some(client.get("x", None).await.ok()?.header()?.revision()));
    eventually("the archive to follow its setting", || {
        let archive = node.status_json()["archive"].clone();
        (if is_on { archive["local"]["revision"].as_i64() >= revision } else { archive.is_null() }).then_some(())
    });
}

/// Runs a command that must succeed, and returns how long it took.
fn timed(node: &Node, args: &[&str]) -> Duration {
    nix::unistd::sync();
    let begun = Instant::now();
    node.quorate(args).succeeds();
    begun.elapsed()
}

fn revision(node: &Node) -> String {
    let read = || node.access().ask(async |client| Some(client.get("x", None).await.ok()?.header()?.revision()));
    eventually("the revision", read).to_string()
}

/// Returns the median of `one` divided by the median of `other`.
fn ratio(one: &[Duration], other: &[Duration]) -> f64 {
    spread(one).1 / spread(other).1
}

/// Returns the settings for uploads to the S3 server at `address`.
fn bucket_config(address: SocketAddr) -> String {
    format!("{}etcd-s3-access-key: {ACCESS_KEY}\netcd-s3-secret-key: '{SECRET_KEY}'\n", SeaweedFs::config_at(address))
}

/// Sends `count` transactions of one put each, which overwrite `keys` keys. Returns their latencies in ascending order.
fn send_puts(node: &Node, clients: usize, count: usize, keys: usize) -> Vec<Duration> {
    let send = async {
        let (mut tasks, client) = (tokio::task::JoinSet::new(), node.access().client().await);
        for worker in 0..clients {
            let mut client = client.clone();
            tasks.spawn(async move {
                let mut latencies = Vec::new();
                for change in (worker..count).step_by(clients) {
                    let key = format!("/registry/pods/team-{}/web-{}", change % keys % 50, change % keys);
                    let txn = Txn::new().and_then([TxnOp::put(key, value(change as u64 + 7, VALUE_BYTES), None)]);
                    let begun = Instant::now();
                    while client.txn(txn.clone()).await.is_err() {}
                    latencies.push(begun.elapsed());
                }
                latencies
            });
        }
        tasks.join_all().await.concat()
    };
    let mut latencies = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(send);
    latencies.sort();
    latencies
}

fn writes(etcd: &Etcd) {
    const RUNS: usize = 7;
    for (clients, count) in [(1, 3000), (64, 30_000)] {
        let mut node = Node::new(etcd).config(QUIET);
        node.start_serving();
        let (mut took, mut p99, mut cpu) = ([vec![], vec![]], [vec![], vec![]], [[0.0; 2]; 2]);
        for run in 0..2 * RUNS {
            // The order is off, on, on, off, so that a drift in the machine's speed affects both sides alike.
            let side = run.div_ceil(2) % 2;
            // Each run gets a new archive, because bases are ten minutes apart on one timeline.
            let archive = node.server_dir().join("db/snapshots/.changes");
            node.stop();
            let _ = fs::remove_dir_all(archive);
            node.start_serving();
            switch_archive(&node, side == 1);
            let pids = [node.launcher_pid(), node.child_pid().unwrap()];
            let (before, begun) = (pids.map(processor_time), Instant::now());
            let latencies = send_puts(&node, clients, count, 1000);
            took[side].push(begun.elapsed());
            p99[side].push(latencies[count * 99 / 100]);
            node.quorate(&["etcd-snapshot", "changes", "--windows"]);
            for (process, pid) in pids.into_iter().enumerate() {
                cpu[side][process] += (processor_time(pid) - before[process]) * 1e6 / (RUNS * count) as f64;
            }
            switch_archive(&node, false);
            let revision =
                node.access().ask(async |client| Some(client.get("x", None).await.ok()?.header()?.revision()));
            node.etcdctl(&["compaction", "--physical", &revision.unwrap().to_string()]);
        }
        println!("{count} puts of {VALUE_BYTES} bytes from {clients} clients");
        for (side, name) in ["archive off", "archive on"].into_iter().enumerate() {
            row(&format!("  {name}: all puts"), &took[side], None, None);
            row(&format!("  {name}: p99"), &p99[side], None, None);
            println!("  {name}: CPU per put: launcher {:.0} µs, etcd {:.0} µs", cpu[side][0], cpu[side][1]);
        }
        println!("  throughput on / off {:.2} (aim at least 0.95)", spread(&took[0]).1 / spread(&took[1]).1);
        println!("  p99 on / off {:.2} (aim at most 1.10)\n", spread(&p99[1]).1 / spread(&p99[0]).1);
        node.stop();
    }
}

fn replay(etcd: &Etcd) {
    const RUNS: usize = 3;
    let size = |name, usual| usize::try_from(number(name, usual)).unwrap();
    let (megabytes, changes) = (size("QUORATE_BENCH_MB", 850), size("QUORATE_BENCH_CHANGES", 1_000_000));
    let mut node = Node::new(etcd).config(QUIET);
    node.start_serving();
    // With its key and its share of a page, each value takes about 4 KiB in etcd's database.
    let keys = (megabytes << 20) / 4115;
    fill_with(&node, keys, VALUE_BYTES);
    let saved = node.quorate(&["etcd-snapshot", "save", "-o", "json"]);
    let name =
        serde_json::from_str::<serde_json::Value>(saved.succeeds()).unwrap()["name"].as_str().unwrap().to_owned();
    let snapshot = node.server_dir().join("db/snapshots").join(name);

    let dir = node.dir.path().join("built");
    let begun = Instant::now();
    let mut restore = Command::new(etcd.dir.join("etcdutl"));
    Ran::of(&restore.args(["snapshot", "restore"]).arg(&snapshot).arg("--data-dir").arg(&dir).output().unwrap())
        .succeeds();
    let restored = begun.elapsed();
    let replayed: Duration = send_puts(&node, 1, BASELINE_CHANGES, keys).iter().sum();
    let baseline = restored + replayed.mul_f64(changes as f64 / BASELINE_CHANGES as f64);

    switch_archive(&node, true);
    send_puts(&node, 256, changes, keys);
    node.stop();
    let (mut ours, mut memory) = (Vec::new(), 0);
    for _ in 0..RUNS {
        fs::remove_dir_all(&dir).unwrap();
        nix::unistd::sync();
        let begun = Instant::now();
        let mut command = node.quorate_command(&["etcd-snapshot", "restore", "@latest", "--data-dir-out"]);
        let mut child = command.arg(&dir).stdout(Stdio::null()).spawn().unwrap();
        while child.try_wait().unwrap().is_none() {
            memory = memory.max(status_field_of(child.id().cast_signed(), "VmHWM:").unwrap_or(0));
            std::thread::sleep(Duration::from_millis(20));
        }
        assert!(child.wait().unwrap().success());
        ours.push(begun.elapsed());
    }
    assert!(!node.has_event("archive-skipped") && node.count_events("archive-base-saved") == 1, "{}", node.log());
    println!("{:.0} MiB and {changes} changes, to a data directory", mib(fs::metadata(snapshot).unwrap().len()));
    row("  quorate etcd-snapshot restore @latest", &ours, None, None);
    row("  etcdutl and one transaction per change, scaled", &[baseline], None, None);
    println!("  ratio {:.3} (aim at most 0.100)", spread(&ours).1 / spread(&[baseline]).1);
    println!("  peak resident memory {:.0} MiB (aim at most 320)\n", mib(memory));
}

fn catch_up(etcd: &Etcd) {
    const WRITES: u64 = 400;
    const LARGE_VALUE_BYTES: usize = 1_400_000;
    let mut node = Node::new(etcd).config(QUIET);
    node.start_ready();
    switch_archive(&node, true);
    switch_archive(&node, false);
    node.access().ask(async |client| {
        for number in 0..WRITES {
            client.put("large", value(number, LARGE_VALUE_BYTES), None).await.unwrap();
        }
        Some(())
    });
    let begun = Instant::now();
    switch_archive(&node, true);
    let (took, memory) = (begun.elapsed(), status_field_of(node.launcher_pid(), "VmHWM:").unwrap());
    assert!(!node.has_event("archive-skipped") && node.count_events("archive-base-saved") == 1, "{}", node.log());
    println!("a backlog of {WRITES} puts of {LARGE_VALUE_BYTES} bytes");
    row("  until all of it is archived", &[took], None, None);
    println!("  peak resident memory of the launcher {:.0} MiB (aim at most 900)\n", mib(memory));
    node.stop();
}

fn idle(etcd: &Etcd) {
    const PERIOD: Duration = Duration::from_secs(130);
    const SETTLE_PERIOD: Duration = Duration::from_secs(20);
    let store = Store::start();
    let mut node = Node::new(etcd).config(&format!("{}{QUIET}etcd-s3-archive: true\n", store.config()));
    node.start_ready();
    let revision = node.revision();
    eventually("the upload", || (node.status_json()["archive"]["s3"]["revision"].as_i64()? >= revision).then_some(()));
    let archive = node.server_dir().join("db/snapshots/.changes");
    // quorate's own writes at startup are archived when the first interval ends.
    std::thread::sleep(SETTLE_PERIOD);
    drop(store.seen());
    let files = kit::files_under(&archive).len();
    std::thread::sleep(PERIOD);
    let (listings, others): (Vec<_>, Vec<_>) = store.seen().into_iter().partition(|seen| seen.is("GET", "list-type"));
    let files = kit::files_under(&archive).len() - files;
    println!("idle for {} s: {} S3 listings (aim 1 a minute, and 7 every 100 s)", PERIOD.as_secs(), listings.len());
    println!("{} other S3 requests and {files} new files in the archive (aim 0)", others.len());
    node.stop();
}

/// Runs `command`, and returns its peak resident memory in bytes.
fn peak_memory(mut command: Command) -> u64 {
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let mut peak = 0;
    loop {
        peak = peak.max(status_field_of(child.id().cast_signed(), "VmHWM:").unwrap_or(0));
        if let Some(status) = child.try_wait().unwrap() {
            assert!(status.success());
            return peak;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn year(etcd: &Etcd) {
    let store = Store::start();
    let mut node = Node::new(etcd).config(&format!("{}etcd-s3-archive: true\n", store.config()));
    let present = record_present(&mut node);
    let [week, year] = [7, 365].map(|days| {
        GeneratedPast::serve(&store, days);
        ["@latest", &present].map(|moment| {
            let args = ["etcd-snapshot", "get", moment, "key", "--s3"];
            node.quorate(&args).succeeds();
            store.seen();
            (peak_memory(node.quorate_command(&args)), store.seen().len())
        })
    });
    println!("reading a key from the bucket, with a segment every 10 s, daily snapshots and cached manifests");
    for (name, (week, year)) in ["@latest", "a time"].into_iter().zip(week.into_iter().zip(year)) {
        println!(
            "  {name:<8} a week {} requests, {:.1} MiB; a year {} requests, {:.1} MiB; ratios {:.2} and {:.2} (aim at most 2)",
            week.1,
            mib(week.0),
            year.1,
            mib(year.0),
            year.1 as f64 / week.1 as f64,
            year.0 as f64 / week.0 as f64
        );
    }
    println!();
}
