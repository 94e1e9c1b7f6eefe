//! Compares the SQLite, PostgreSQL and MariaDB datastores with etcd, by sending the same requests over TLS. It also
//! compares them with kine, the datastore of k3s, if kine has been built. Run it with `make bench`. It sets no pass or
//! fail limits.
//!
//! To check for regressions, set `QUORATE_BENCH_BASELINE` to an earlier quorate executable. Its throughput is then
//! measured in alternation with the other servers.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use etcd_client::{
    Client, CompactionOptions, Compare, CompareOp, ConnectOptions, GetOptions, Txn, TxnOp, WatchOptions,
};

use crate::kit::client_urls::{APP_USER, enable_auth};
use crate::kit::database::{Database, Kind, Setup};
use crate::kit::kine::Kine;
use crate::kit::{self, Access, Etcd, Node};
use crate::measure::{self, is_wanted, mib, processor_time, spread, status_field};

const RUNS: usize = 5;
const TIME: Duration = Duration::from_secs(3);
/// The number of keys under the listed prefix. The same number of keys is written under another prefix.
const PAGED: u64 = 50_000;
/// The number of keys for measuring the startup time.
const MANY: usize = 1_000_000;
/// Clients share connections, as they do in a Kubernetes API server.
const CLIENTS_PER_CONNECTION: usize = 16;
const VALUE: usize = 1024;

struct Server {
    name: &'static str,
    access: Access,
    pid: i32,
    /// The launcher, which archives the changes, if the server has one.
    launcher: Option<i32>,
}

/// The throughput in requests per second, and the server's CPU time per request in microseconds.
#[derive(Clone, Copy)]
struct Sample {
    rate: f64,
    cost: f64,
}

fn baseline_executable() -> Option<PathBuf> {
    std::env::var_os("QUORATE_BENCH_BASELINE").map(PathBuf::from)
}

impl Server {
    fn of(name: &'static str, node: &Node) -> Self {
        Self { name, access: node.access(), pid: node.child_pid().unwrap(), launcher: Some(node.launcher_pid()) }
    }

    fn of_kine(name: &'static str, kine: &Kine) -> Self {
        Self { name, access: kine.access.clone(), pid: kine.process.id().cast_signed(), launcher: None }
    }

    /// Returns the CPU time of all of the server's processes, in seconds.
    fn processor_time(&self) -> f64 {
        processor_time(self.pid) + self.launcher.map_or(0.0, processor_time)
    }
}

pub fn run() {
    let etcd = measure::default_etcd();
    println!("SQLite next to etcd {}: {RUNS} runs each, in turns, medians\n", etcd.version());
    let mut sqlite = Node::new(&etcd).arg("--datastore-endpoint=sqlite://");
    let mut plain = Node::new(&etcd);
    let mut baseline = baseline_executable().map(|executable| {
        let mut node = Node::new(&etcd).arg("--datastore-endpoint=sqlite://");
        node.executable = executable;
        node
    });
    for node in [&mut sqlite, &mut plain].into_iter().chain(&mut baseline) {
        node.start_serving();
    }
    let mut servers = vec![Server::of("quorate", &sqlite), Server::of("etcd", &plain)];
    servers.extend(baseline.iter().map(|node| Server::of("baseline", node)));
    // Use kine's default parameters, with both levels of durability.
    let kines = ["FULL", "NORMAL"].map(|sync| {
        let parameters = "_journal_mode=WAL&_busy_timeout=30000&_txlock=immediate&_stmt_cache_size=20&cache=shared";
        Kine::start(&format!("sqlite://state.db?_synchronous={sync}&{parameters}"), &sqlite.access())
    });
    for (kine, name) in kines.iter().flatten().zip(["kine, synchronous=FULL", "kine, as it comes"]) {
        servers.push(Server::of_kine(name, kine));
    }
    for server in servers.iter().filter(|_| is_wanted("pages")) {
        pages(server);
    }
    for (name, clients, writes) in
        [("create 1 KiB, 1 client", 1, 100), ("create, 64 clients", 64, 100), ("create, 500 clients", 500, 100)]
    {
        compare(name, &servers, |server, run| load(server, run, clients, writes, 0));
    }
    compare("3 of 4 write, 64 clients, 10 watchers", &servers, |server, run| load(server, run, 64, 75, 10));
    drop(kines);
    println!();
    servers.truncate(2);
    for server in servers.iter().filter(|_| is_wanted("compaction")) {
        compactions(server);
    }
    for node in [&mut sqlite, &mut plain].into_iter().chain(&mut baseline) {
        node.stop();
    }
    for kind in [Kind::Postgres, Kind::Mariadb] {
        if is_wanted(kind.word()) || is_wanted("idle") {
            shared(&etcd, kind);
        }
    }
    for arg in ["--datastore-endpoint=sqlite://", "--datastore-endpoint="].iter().filter(|_| is_wanted("starts")) {
        starts(Node::new(&etcd).arg(arg));
    }
    if is_wanted("authentication") {
        authentication(&etcd);
    }
    if is_wanted("snapshots") {
        snapshots(&etcd);
    }
}

/// Measures what authentication costs on SQLite, and how much a burst of logins delays writes on SQLite and on etcd.
fn authentication(etcd: &Etcd) {
    let mut nodes = ["sqlite://", "sqlite://", ""].map(|endpoint| {
        let mut node = Node::new(etcd).arg(&format!("--datastore-endpoint={endpoint}"));
        node.start_serving();
        node
    });
    for node in [&nodes[0], &nodes[2]] {
        enable_auth(node, "/load/");
    }
    let login = ConnectOptions::new().with_user(APP_USER.0, APP_USER.1);
    let servers = [Server::of("authentication on", &nodes[0]), Server::of("authentication off", &nodes[1])];
    println!();
    for (name, writes) in [("authentication: create, 64 clients", 100), ("authentication: read, 64 clients", 1)] {
        compare(name, &servers, |server, run| {
            let options = if server.pid == servers[0].pid { login.clone() } else { ConnectOptions::new() };
            load_with(server, &options, run, 64, writes, 0)
        });
    }
    for (name, node) in [("quorate", &nodes[0]), ("etcd", &nodes[2])] {
        let runs: Vec<_> =
            (0..RUNS).map(|_| [0, 64].map(|burst| write_latency(&node.access(), &login, burst))).collect();
        let [quiet, busy] = [0, 1].map(|case| median(runs.iter().map(|run| run[case])));
        println!(
            "{name}: p99 write latency is {quiet:.2} ms, and {busy:.2} ms while 64 clients log in ({:.2} times)",
            busy / quiet
        );
    }
    nodes.iter_mut().for_each(Node::stop);
}

/// Returns the p99 latency of one client's writes in milliseconds, while `burst` other clients keep logging in.
fn write_latency(access: &Access, login: &ConnectOptions, burst: usize) -> f64 {
    runtime().block_on(async {
        let mut writer = access.connect_with(login.clone()).await.unwrap();
        let (begun, mut logins, mut took) = (Instant::now(), tokio::task::JoinSet::new(), Vec::new());
        for _ in 0..burst {
            let (access, login) = (access.clone(), login.clone());
            logins.spawn(async move {
                while begun.elapsed() < TIME {
                    let _ = Box::pin(access.connect_with(login.clone())).await;
                }
            });
        }
        while begun.elapsed() < TIME {
            let sent = Instant::now();
            writer.put("/load/latency", "x", None).await.unwrap();
            took.push(sent.elapsed());
        }
        logins.join_all().await;
        took.sort_unstable();
        took[took.len() * 99 / 100].as_secs_f64() * 1000.0
    })
}

/// Compares snapshots of the same 850 MiB of values from SQLite and from etcd.
fn snapshots(etcd: &Etcd) {
    const KEYS: usize = (850 << 20) / VALUE;
    let [mut sqlite, mut plain] = ["sqlite://", ""].map(|endpoint| {
        let mut node = Node::new(etcd).arg(&format!("--datastore-endpoint={endpoint}"));
        node.start_serving();
        measure::fill_with(&node, KEYS, VALUE);
        node
    });
    let with_quorate = |node: &Node| {
        let begun = Instant::now();
        node.quorate(&["etcd-snapshot", "save", "--wait"]).succeeds();
        let took = begun.elapsed();
        std::fs::remove_dir_all(node.server_dir().join("db/snapshots")).unwrap();
        took
    };
    let with_etcdctl = |node: &Node| {
        let (path, begun) = (node.dir.path().join("snapshot.db"), Instant::now());
        measure::plain_etcdctl(node, &["snapshot", "save", path.to_str().unwrap()]).succeeds();
        let took = begun.elapsed();
        std::fs::remove_file(path).unwrap();
        took
    };
    let runs: Vec<[Duration; 3]> =
        (0..RUNS).map(|_| [with_quorate(&sqlite), with_etcdctl(&sqlite), with_etcdctl(&plain)]).collect();
    let [saved, streamed, baseline] = [0, 1, 2].map(|case| runs.iter().map(|run| run[case]).collect::<Vec<_>>());
    println!("\nA snapshot of 850 MiB");
    measure::row("etcd-snapshot save, SQLite", &saved, Some(0.75 * spread(&baseline).1), None);
    measure::row("etcdctl snapshot save, SQLite", &streamed, None, None);
    measure::row("etcdctl snapshot save, etcd", &baseline, None, Some(&saved));
    sqlite.stop();
    plain.stop();
}

/// Compares two servers on a shared database with kine, which uses another database on the same database server.
fn shared(etcd: &Etcd, kind: Kind) {
    let Some(database) = Database::start_with(kind, Setup { is_durable: true, ..Setup::default() }) else { return };
    println!("\n{kind:?}, which syncs each commit");
    let start_two = |name: &str, executable: PathBuf| {
        let endpoint = database.endpoint(name);
        let config = format!("token: a-long-password-for-a-test\ndatastore-endpoint: \"{endpoint}\"\n");
        [0, 1].map(|_| {
            let mut node = Node::new(etcd).listening().config(&config);
            node.executable.clone_from(&executable);
            node.start_serving();
            node
        })
    };
    let mut pairs = vec![("quorate", start_two("quorate", kit::executable()))];
    pairs.extend(baseline_executable().map(|executable| ("baseline", start_two("baseline", executable))));
    // The clients use the server that started last and is therefore not the leader, which is the slower case.
    let mut servers: Vec<Server> = pairs.iter().map(|(name, [_, follower])| Server::of(name, follower)).collect();
    let access = servers[0].access.clone();
    let kine = Kine::start(&database.endpoint_of_kine(), &access);
    if let Some(kine) = &kine {
        servers.push(Server::of_kine("kine", kine));
    }
    for (name, clients) in [("create 1 KiB, 1 client", 1), ("create, 64 clients", 64)] {
        compare(&format!("{}: {name}", kind.word()), &servers, |server, run| load(server, run, clients, 100, 0));
    }
    let reads =
        |name: &str| compare(&format!("{}: {name}", kind.word()), &servers, |one, run| load(one, run, 64, 0, 0));
    reads("read, 64 clients");
    if kind.is_postgres() {
        // Each group of linearizable reads then needs a commit.
        let _standby = database.synchronous_standby(0);
        reads("read with a synchronous standby, 64 clients");
        database.require_standby(false);
    }
    for (name, [leader, follower]) in &pairs {
        let took = events(&follower.access(), &leader.access(), 1000, Duration::ZERO);
        println!("{name}: an event reaches a watcher at the other server in {:.2} ms", spread(&took).1);
    }
    if is_wanted("idle") {
        let [leader, follower] = &pairs[0].1;
        let took = events(&follower.access(), &leader.access(), RUNS, Duration::from_secs(60));
        println!("quorate: after an idle minute in {:.1} ms", spread(&took).1);
    }
    pairs.iter_mut().flat_map(|(_, nodes)| nodes).for_each(Node::stop);
}

/// Measures the time from a write through one server until a watcher on another server receives the event.
fn events(writer: &Access, watcher: &Access, count: usize, idle: Duration) -> Vec<Duration> {
    runtime().block_on(async {
        let (mut writer, mut watcher) = (writer.client().await, watcher.client().await);
        let mut stream = watcher.watch("event", None).await.unwrap();
        let mut took = Vec::new();
        for number in 0..count {
            tokio::time::sleep(idle).await;
            let begun = Instant::now();
            writer.put("event", number.to_string(), None).await.unwrap();
            while stream.message().await.unwrap().unwrap().events().is_empty() {}
            took.push(begun.elapsed());
        }
        took
    })
}

fn median(samples: impl Iterator<Item = f64>) -> f64 {
    let mut all: Vec<f64> = samples.collect();
    all.sort_by(f64::total_cmp);
    all[all.len() / 2]
}

fn compare(name: &str, servers: &[Server], measure: impl Fn(&Server, usize) -> Sample) {
    if !is_wanted(name) {
        return;
    }
    let mut samples = vec![Vec::new(); servers.len()];
    for run in 0..RUNS {
        for (server, samples) in servers.iter().zip(&mut samples) {
            samples.push(measure(server, run));
        }
    }
    println!("{name}");
    let all: Vec<(f64, f64)> = samples
        .iter()
        .map(|samples| (median(samples.iter().map(|one| one.rate)), median(samples.iter().map(|one| one.cost))))
        .collect();
    for (server, (rate, cost)) in servers.iter().zip(&all) {
        println!(
            "    {:<24} {rate:>7.0}/s, {cost:>5.0} µs of processor time each; quorate is {:.2} times as fast, at {:.2} times the cost",
            server.name,
            all[0].0 / rate,
            all[0].1 / cost
        );
    }
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Runtime::new().unwrap()
}

/// Measures throughput. `writes` percent of each client's requests create a key, and the rest read the client's latest
/// key.
fn load(server: &Server, run: usize, clients: usize, writes: u64, watchers: usize) -> Sample {
    load_with(server, &ConnectOptions::new(), run, clients, writes, watchers)
}

/// Measures like [`load`], with clients that connect with `options`.
fn load_with(
    server: &Server,
    options: &ConnectOptions,
    run: usize,
    clients: usize,
    writes: u64,
    watchers: usize,
) -> Sample {
    let requests = Arc::new(AtomicU64::new(0));
    runtime().block_on(async {
        let mut connections = Vec::new();
        for _ in 0..clients.div_ceil(CLIENTS_PER_CONNECTION) {
            connections.push(server.access.connect_with(options.clone().with_timeout(10 * TIME)).await.unwrap());
        }
        let mut watching = tokio::task::JoinSet::new();
        let events: Vec<_> = (0..watchers).map(|_| Arc::new(AtomicU64::new(0))).collect();
        for (number, events) in events.iter().cloned().enumerate() {
            let mut client = connections[number % connections.len()].clone();
            let mut stream = client.watch("/load/", Some(WatchOptions::new().with_prefix())).await.unwrap();
            // The first response confirms that the watch exists.
            stream.message().await.unwrap();
            watching.spawn(async move {
                while let Ok(Some(response)) = stream.message().await {
                    events.fetch_add(response.events().len() as u64, Ordering::Relaxed);
                }
            });
        }
        let (before, begun) = (server.processor_time(), Instant::now());
        let mut tasks = tokio::task::JoinSet::new();
        for number in 0..clients {
            let (client, requests) = (connections[number / CLIENTS_PER_CONNECTION].clone(), requests.clone());
            let prefix = format!("/load/{clients}-{writes}-{watchers}-{run}/{number}/");
            tasks.spawn(client_of(client, prefix, writes, begun, requests));
        }
        let created: u64 = tasks.join_all().await.into_iter().sum();
        // Delivering the events is part of the work, and a server that drops them must not look fast.
        while let Some(seen) = events.iter().map(|seen| seen.load(Ordering::Relaxed)).find(|seen| *seen < created) {
            assert!(begun.elapsed() < 10 * TIME, "a watcher of {} got {seen} of {created} events", server.name);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let (took, cost) = (begun.elapsed().as_secs_f64(), server.processor_time() - before);
        let done = f64::from(u32::try_from(requests.load(Ordering::Relaxed)).unwrap());
        Sample { rate: done / took, cost: cost * 1e6 / done }
    })
}

/// Sends one client's requests until the time is up, and returns the number of keys that it created.
async fn client_of(mut client: Client, prefix: String, writes: u64, begun: Instant, requests: Arc<AtomicU64>) -> u64 {
    let (mut key, mut created) = (format!("{prefix}0"), 0);
    for number in 0u64.. {
        if begun.elapsed() > TIME {
            break;
        }
        if number * 37 % 100 < writes {
            key = format!("{prefix}{number}");
            create(&mut client, &key).await;
            created += 1;
        } else {
            client.get(key.as_str(), None).await.unwrap();
        }
        requests.fetch_add(1, Ordering::Relaxed);
    }
    created
}

async fn create(client: &mut Client, key: &str) {
    let is_new = Compare::mod_revision(key, CompareOp::Equal, 0);
    let value = vec![key.as_bytes()[key.len() - 1]; VALUE];
    client.txn(Txn::new().when([is_new]).and_then([TxnOp::put(key, value, None)])).await.unwrap();
}

/// Returns the number of bytes that the process has caused to be written to disk.
#[allow(clippy::cast_precision_loss)]
fn written(pid: i32) -> f64 {
    procfs::process::Process::new(pid).unwrap().io().unwrap().write_bytes as f64
}

/// Writes 100,000 keys, and measures how long it takes to fetch the first page of a list, as a Kubernetes API server
/// does.
#[allow(clippy::cast_precision_loss)]
fn pages(server: &Server) {
    let access = &server.access;
    let before = written(server.pid);
    runtime().block_on(async {
        let mut tasks = tokio::task::JoinSet::new();
        for worker in 0..64 {
            let mut client = access.connect_for(100 * TIME).await.unwrap();
            tasks.spawn(async move {
                for number in (worker..PAGED).step_by(64) {
                    create(&mut client, &format!("/paged/{number:08}")).await;
                    create(&mut client, &format!("/other/{number:08}")).await;
                }
            });
        }
        tasks.join_all().await;
        let kib = (written(server.pid) - before) / (2 * PAGED) as f64 / VALUE as f64;
        let memory = mib(status_field(server.pid, "VmRSS:"));
        let mut client = access.connect_for(100 * TIME).await.unwrap();
        let revision = client.get("/paged/", None).await.unwrap().header().unwrap().revision();
        create(&mut client, "/other/new").await;
        let mut took = [Vec::new(), Vec::new()];
        for (old, took) in [0, revision].into_iter().zip(&mut took) {
            for _ in 0..RUNS * 5 {
                let begun = Instant::now();
                let page = GetOptions::new().with_prefix().with_limit(500).with_revision(old);
                let answer = client.get("/paged/", Some(page)).await.unwrap();
                took.push(begun.elapsed());
                assert_eq!(answer.kvs().len(), 500);
            }
        }
        println!(
            "{:<24} 100,000 keys: {memory:.0} MiB of memory, {kib:.1} KiB written for each KiB; 500 of 50,000 keys: {:.1} ms, at an old revision {:.1} ms",
            server.name,
            spread(&took[0]).1,
            spread(&took[1]).1
        );
    });
}

/// Compares the p99 write latency with and without a concurrent compaction of the earlier writes.
fn compactions(server: &Server) {
    let slowest = |is_compacted: bool| {
        runtime().block_on(async {
            let took = Arc::new(Mutex::new(Vec::new()));
            let mut client = server.access.connect_for(10 * TIME).await.unwrap();
            let begun = Instant::now();
            let mut tasks = tokio::task::JoinSet::new();
            for number in 0..16 {
                let (mut client, took) = (client.clone(), took.clone());
                tasks.spawn(async move {
                    for write in 0u64.. {
                        let begins = Instant::now();
                        if begun.elapsed() > TIME {
                            return;
                        }
                        client.put(format!("/again/{number}/{}", write % 100), vec![1; VALUE], None).await.unwrap();
                        took.lock().unwrap().push(begins.elapsed());
                    }
                });
            }
            if is_compacted {
                let revision = client.get("x", None).await.unwrap().header().unwrap().revision();
                let physical = Some(CompactionOptions::new().with_physical());
                client.compact(revision, physical).await.unwrap();
            }
            tasks.join_all().await;
            let mut took = took.lock().unwrap().clone();
            took.sort();
            took[took.len() * 99 / 100].as_secs_f64() * 1000.0
        })
    };
    let pairs: Vec<[f64; 2]> = (0..RUNS).map(|_| [false, true].map(slowest)).collect();
    let [without, with] = [0, 1].map(|which| median(pairs.iter().map(|pair| pair[which])));
    println!(
        "{:<24} slowest percent of writes: {without:.1} ms, during a compaction {with:.1} ms: {:.2} times",
        server.name,
        with / without
    );
}

/// Measures how long a server with a million keys takes to become ready.
fn starts(mut node: Node) {
    node.start_serving();
    measure::fill_with(&node, MANY, VALUE);
    node.stop();
    let took: Vec<Duration> = (0..RUNS)
        .map(|_| {
            let begun = Instant::now();
            node.start_serving();
            let took = begun.elapsed();
            node.stop();
            took
        })
        .collect();
    node.start_serving();
    let name = node.status_json()["datastore"].as_str().unwrap().to_owned();
    println!("{name:<24} ready with 1,000,000 keys of 1 KiB after {:.0} ms", spread(&took).1);
    node.stop();
}
