//! Compares uploads and downloads with `rclone copyto` at its default settings, using an in-process S3 server. It also
//! measures the launcher's memory during transfers, and the number of requests for listing and pruning. The case
//! `one-shot` compares a backup of an external etcd with a script around etcdctl.
//!
//! Run it with `make bench`. `QUORATE_BENCH_MB` sets the size of the database. It prints medians and ratios, and sets
//! no pass or fail limits.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::kit::s3::{ACCESS_KEY, BUCKET, SECRET_KEY, Store};
use crate::kit::{self, Etcd, Node, Ran};
use crate::measure::{self, fill, is_wanted, mib, rclone, row, runs, spread, status_field_of};

pub fn run() {
    let megabytes: usize = std::env::var("QUORATE_BENCH_MB").map_or(1024, |text| text.parse().unwrap());
    let store = Store::start();
    let etcd = measure::default_etcd();
    println!("\nobject storage, etcd {}, {} runs each, medians (min to max)\n", etcd.version(), runs());
    let config = format!(
        "node-name: node\n{}etcd-s3-timeout: 30s\netcd-disable-snapshots: true\n",
        store.config().replace("etcd-s3-timeout: 2s\n", "")
    );
    let mut node = Node::new(&etcd).config(&config);
    node.start_serving();
    fill(&node, megabytes << 20);
    if is_wanted("one-shot") {
        one_shot(&store, &node, &etcd);
    }
    if is_wanted("transfers") {
        transfers(&store, &mut node);
        listing(&store, &node);
    }
}

/// Compares a one-shot backup with the script that it replaces. Both use the node's etcd as an external etcd.
fn one_shot(store: &Store, node: &Node, etcd: &Etcd) {
    let (dir, tls) = (node.dir.path(), node.access().tls);
    let files = [("cacert", "server-ca.crt"), ("cert", "client.crt"), ("key", "client.key")];
    let mut flags = files.map(|(flag, name)| format!("--{flag}={}", tls.join(name).display())).to_vec();
    flags.push(format!("--endpoints=https://127.0.0.1:{}", node.ports.client()));
    let endpoint = store.endpoint();
    let s3 = [
        ("endpoint", &*endpoint),
        ("bucket", BUCKET),
        ("folder", "once"),
        ("access-key", ACCESS_KEY),
        ("secret-key", SECRET_KEY),
    ];
    let s3 = s3.map(|(name, value)| format!("--s3-{name}={value}"));
    let (mut ours, mut theirs, mut memory, mut size) = (Vec::new(), Vec::new(), 0, 0);
    for _ in 0..runs() {
        nix::unistd::sync();
        let begun = Instant::now();
        let mut command = kit::external::snapshot_command(dir);
        let mut child = command
            .args(["save", "--s3", "--keep-last=1", "-q"])
            .args(&flags)
            .args(&s3)
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let pid = child.id().cast_signed();
        while child.try_wait().unwrap().is_none() {
            memory = memory.max(status_field_of(pid, "VmHWM:").unwrap_or(0));
            std::thread::sleep(Duration::from_millis(20));
        }
        assert!(child.wait().unwrap().success());
        ours.push(begun.elapsed());

        nix::unistd::sync();
        let (begun, file) = (Instant::now(), dir.join("script.db"));
        let save = Command::new(etcd.dir.join("etcdctl")).args(&flags).args(["snapshot", "save"]).arg(&file).output();
        Ran::of(&save.unwrap()).succeeds();
        Ran::of(&Command::new(etcd.dir.join("etcdutl")).args(["snapshot", "status"]).arg(&file).output().unwrap())
            .succeeds();
        rclone(file.to_str().unwrap(), &format!(":s3:{BUCKET}/script.db"), &store.endpoint());
        theirs.push(begun.elapsed());
        size = fs::metadata(&file).unwrap().len();
        fs::remove_file(file).unwrap();
        fs::remove_file(store.path("script.db")).unwrap();
    }
    println!("snapshot of {:.0} MiB", mib(size));
    row("one-shot backup: quorate", &ours, None, None);
    row("etcdctl snapshot save, etcdutl snapshot status, rclone copyto", &theirs, None, Some(&ours));
    println!("peak resident memory of the one-shot backup: {:.1} MiB (aim 96)", mib(memory));
}

/// Returns the `took_ms` value of each log line that contains `line`.
fn took(log: &str, line: &str) -> Vec<Duration> {
    let said = log.lines().filter(|found| found.contains(line)).filter_map(|found| {
        let (_, rest) = found.split_once("took_ms=")?;
        rest.split_whitespace().next()?.parse().ok()
    });
    said.map(Duration::from_millis).collect()
}

fn transfers(store: &Store, node: &mut Node) {
    let pid = node.launcher_pid();
    let idle = status_field_of(pid, "RssAnon:").unwrap();
    let (peak, stop) = watched(pid);
    let mut theirs_up = Vec::new();
    let mut name = String::new();
    for run in 0..runs() {
        if !name.is_empty() {
            node.quorate(&["etcd-snapshot", "delete", "--force", &name]).succeeds();
        }
        let saved = node.quorate(&["etcd-snapshot", "save", "-o", "json"]);
        let item: serde_json::Value = serde_json::from_str(saved.succeeds()).unwrap();
        item["name"].as_str().unwrap().clone_into(&mut name);
        let path = node.server_dir().join("db/snapshots").join(&name);
        nix::unistd::sync();
        theirs_up.push(rclone(path.to_str().unwrap(), &format!(":s3:{BUCKET}/rclone-{run}"), &store.endpoint()));
        fs::remove_file(store.path(&format!("rclone-{run}"))).unwrap();
        nix::unistd::sync();
    }
    stop.store(true, Ordering::Relaxed);
    let most = peak.join().unwrap();
    let size = fs::metadata(node.server_dir().join("db/snapshots").join(&name)).unwrap().len();
    println!("snapshot of {:.0} MiB", mib(size));
    let ours_up = took(&node.log(), "snapshot uploaded and verified");
    row("upload, verified: quorate", &ours_up, None, None);
    row("upload: rclone copyto", &theirs_up, None, Some(&ours_up));
    println!(
        "launcher's anonymous memory during saves and uploads: {:.1} MiB more (aim 96)",
        mib(most.saturating_sub(idle))
    );
    node.stop();
    downloads(node, &store.endpoint(), &name);
}

/// Compares downloads of the snapshot `name`. The server must be stopped.
pub fn downloads(node: &Node, endpoint: &str, name: &str) {
    let (mut ours, mut theirs, mut memory) = (Vec::new(), Vec::new(), Vec::new());
    let to: PathBuf = node.dir.path().join("rclone-download");
    for _ in 0..runs() {
        nix::unistd::sync();
        theirs.push(rclone(&format!(":s3:{BUCKET}/prod/{name}"), to.to_str().unwrap(), endpoint));
        fs::remove_file(&to).unwrap();
        nix::unistd::sync();
        let (said, most) = dry_run(node, &format!("s3://{BUCKET}/prod/{name}"));
        ours.extend(took(&said, "downloaded the snapshot and verified its checksum"));
        memory.push(most);
    }
    row("download, checked and safe on disk: quorate", &ours, None, None);
    row("download: rclone copyto", &theirs, None, Some(&ours));
    println!(
        "most anonymous memory of the command that downloads: {:.1} MiB (aim 96)",
        mib(memory.into_iter().max().unwrap())
    );
}

/// Runs a dry run of a restore, which downloads the snapshot just as a real restore does, onto the same disk as the
/// data. Returns the log and the peak anonymous memory.
fn dry_run(node: &Node, url: &str) -> (String, u64) {
    let mut command = node.server_command();
    command.args(["--cluster-reset", &format!("--cluster-reset-restore-path={url}"), "--dry-run", "--verbose"]);
    let log = node.dir.path().join("dry.err");
    command.env("TMPDIR", node.dir.path()).stdout(Stdio::null()).stderr(fs::File::create(&log).unwrap());
    let mut child = command.spawn().unwrap();
    let (peak, stop) = watched(child.id().cast_signed());
    assert!(child.wait().unwrap().success(), "{}", fs::read_to_string(&log).unwrap());
    stop.store(true, Ordering::Relaxed);
    (fs::read_to_string(&log).unwrap(), peak.join().unwrap())
}

/// Tracks a process's peak anonymous memory on a thread, until the returned flag is set.
fn watched(pid: i32) -> (std::thread::JoinHandle<u64>, Arc<AtomicBool>) {
    let stop = Arc::new(AtomicBool::new(false));
    let report = stop.clone();
    let watching = std::thread::spawn(move || {
        let mut most = 0;
        while !report.load(Ordering::Relaxed) {
            most = status_field_of(pid, "RssAnon:").map_or(most, |now| now.max(most));
            std::thread::sleep(Duration::from_millis(20));
        }
        most
    });
    (watching, stop)
}

/// Measures listing and pruning with ten thousand snapshots and their manifests.
fn listing(store: &Store, node: &Node) {
    let folder = store.path("prod/.metadata");
    let plant = |number: u64| {
        let name = format!("on-demand-node-{}", 1_600_000_000 + number);
        fs::write(store.path(&format!("prod/{name}")), &name).unwrap();
        let created = kit_time(1_600_000_000 + number);
        let manifest = serde_json::json!({
            "version": 1, "name": name, "base": "on-demand", "node": "node", "size": name.len(), "created": created, "revision": 7,
            "sha256": "00", "object": { "etag": "", "crc64nvme": "", "verified_by": "MD5" },
        });
        fs::write(folder.join(format!("{name}.json")), manifest.to_string()).unwrap();
    };
    (0..9_999).for_each(plant);
    let ls = || {
        store.seen();
        let begun = Instant::now();
        node.quorate(&["etcd-snapshot", "ls", "--s3", "-o", "json"]).succeeds();
        (begun.elapsed(), store.seen().len())
    };
    let (first, asked_first) = ls();
    println!("ls of 10,000 remote snapshots, for the first time: {:.0} ms, {asked_first} requests", spread(&[first]).1);
    let mut samples = Vec::new();
    let mut asked = 0;
    for _ in 0..runs() {
        let (took, requests) = ls();
        samples.push(took);
        asked = requests;
    }
    row("ls of 10,000 remote snapshots, nothing changed", &samples, None, None);
    println!("requests: {asked} (aim 22)");
    store.seen();
    let begun = Instant::now();
    let pruned = node.quorate(&["etcd-snapshot", "prune", "--s3", "--s3-retention=9000"]);
    let gone = pruned.succeeds().lines().count();
    let deletes = store.seen().iter().filter(|seen| seen.is("POST", "delete")).count();
    println!("prune of {gone}: {:.0} ms, {deletes} requests to delete (aim 3)", spread(&[begun.elapsed()]).1);
}

fn kit_time(unix: u64) -> String {
    chrono::DateTime::from_timestamp(i64::try_from(unix).unwrap(), 0).unwrap().to_rfc3339()
}
