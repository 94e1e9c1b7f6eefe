//! Measures how many seconds of writes a loss of all three servers would cost. It watches the bucket's files while a
//! client writes, and keeps the age of the oldest acknowledged write that they lack.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_plan::archive::index::{ArchiveIndex, StoredSegment};
use quorate_plan::archive::name::SegmentName;

use crate::kit::s3::Store;
use crate::kit::{Access, Cluster, Etcd, Node, eventually, files_under};

const WRITE_INTERVAL: Duration = Duration::from_millis(50);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The revision of each acknowledged write, and when it was acknowledged.
type Acknowledgements = Mutex<Vec<(i64, Instant)>>;

fn write_until(is_over: &AtomicBool, servers: &[Access], writes: &Acknowledgements) {
    for server in servers.iter().cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
        server.ask(async |client| {
            while !is_over.load(Ordering::Relaxed) {
                let revision = client.put("key", "value", None).await.ok()?.header()?.revision();
                writes.lock().unwrap().push((revision, Instant::now()));
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
            Some(())
        });
        std::thread::sleep(WRITE_INTERVAL);
    }
}

/// Returns when each write was acknowledged that the bucket cannot restore, oldest first.
fn unsafe_writes(store: &Store, writes: &Acknowledgements) -> Vec<Instant> {
    let dir = store.path("prod/.changes");
    let files = if dir.join("bases/.metadata").exists() { files_under(&dir) } else { Vec::new() };
    let names = files.iter().filter_map(|path| SegmentName::parse(path.strip_prefix(&dir).ok()?.to_str()?));
    let segments = names.map(|name| StoredSegment { name, size: 0, is_local: false }).collect();
    let index = ArchiveIndex { segments, bases: Vec::new() };
    let safe = index.timelines().first().and_then(|timeline| Some(index.runs(timeline).first()?.last));
    writes.lock().unwrap().iter().filter(|(revision, _)| Some(*revision) > safe).map(|(_, at)| *at).collect()
}

/// Prints the greatest loss during `period`.
fn measure(what: &str, aim: u64, period: Duration, store: &Store, writes: &Acknowledgements) {
    let (begun, mut worst) = (Instant::now(), Duration::ZERO);
    while begun.elapsed() < period {
        worst = worst.max(unsafe_writes(store, writes).first().map_or(Duration::ZERO, Instant::elapsed));
        std::thread::sleep(POLL_INTERVAL);
    }
    println!("  {what}: {:.1} s (aim at most {aim})", worst.as_secs_f64());
}

/// Starts three servers, and runs `act` while a client writes. Returns how many writes the bucket lacks afterwards.
fn with_cluster(etcd: &Etcd, settings: &str, act: impl FnOnce(&mut Cluster, &Store, &Acknowledgements)) -> usize {
    let store = Store::start();
    let config = store.config_without("timeout") + settings;
    let mut cluster = Cluster::founding(etcd, 3).with(|node| node.config(&config).env("QUORATE_TEST_VIEW_MS", "5000"));
    cluster.start_ready();
    let (servers, writes, is_over) = (cluster.all(Node::access), Acknowledgements::default(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| write_until(&is_over, &servers, &writes));
        act(&mut cluster, &store, &writes);
        cluster.stop();
        is_over.store(true, Ordering::Relaxed);
    });
    unsafe_writes(&store, &writes).len()
}

pub fn run(etcd: &Etcd) {
    println!("the oldest write that a loss of all servers would cost, at its worst");
    let after_stop = with_cluster(etcd, "", |cluster, store, writes| {
        measure("a new cluster with default settings", 12, Duration::from_secs(45), store, writes);
        let is_uploading = |node: &Node| node.status_json()["archive"]["is_uploading"] == true;
        let uploader = eventually("an uploader", || cluster.nodes().iter().position(is_uploading));
        cluster[uploader].kill_launcher();
        measure("the uploader has just died", 25, Duration::from_secs(40), store, writes);
    });
    with_cluster(etcd, "etcd-archive-interval: 1s\n", |_, store, writes| {
        // The first base is not part of the steady state.
        std::thread::sleep(Duration::from_secs(10));
        measure("etcd-archive-interval: 1s", 2, Duration::from_secs(20), store, writes);
    });
    println!("  after a clean stop: {after_stop} writes (aim 0)\n");
}
