//! Measures how servers on a shared PostgreSQL or MySQL database affect each other. Run it with `make bench`. It sets
//! no pass or fail limits.

use std::time::{Duration, Instant};

use etcd_client::{Compare, CompareOp, Txn, TxnOp};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::kit::database::{Database, Kind, Setup};
use crate::kit::relay::Relay;
use crate::kit::{Access, Node};
use crate::measure::{self, mib, processor_time, spread};

const RUNS: usize = 5;
const TIME: Duration = Duration::from_secs(3);
const CLIENTS: usize = 64;
/// Six connections divide evenly among one, two and three servers.
const CONNECTIONS: usize = 6;

/// `make bench BENCHES=shared ONLY=Postgres18` only measures the databases whose name contains the argument.
pub fn run() {
    let only = measure::arguments().next().unwrap_or_default();
    for kind in [Kind::Postgres18, Kind::Mysql].into_iter().filter(|kind| format!("{kind:?}").contains(&only)) {
        let Some(database) = Database::start_with(kind, Setup { is_durable: true, ..Setup::default() }) else {
            continue;
        };
        println!("\n{kind:?}, which syncs each commit");
        throughput(&database);
        distant_server(&database);
        keep_alives(&database);
        catching_up(&database);
    }
}

fn start(endpoint: &str) -> Node {
    let lines = format!("token: a-long-password-for-a-test\ndatastore-endpoint: \"{endpoint}\"\n");
    let mut node = Node::new(&measure::default_etcd()).listening().config(&lines);
    node.start_serving();
    node
}

/// Creates 1 KiB values through these servers for `time`, in the way Kubernetes does. Returns the number of keys
/// created.
async fn create_keys(accesses: Vec<Access>, prefix: String, time: Duration) -> u32 {
    let mut connections = Vec::new();
    for access in accesses.iter().cycle().take(CONNECTIONS) {
        connections.push(access.connect_for(10 * TIME).await.unwrap());
    }
    let (begun, mut clients) = (Instant::now(), JoinSet::new());
    for (number, mut client) in connections.into_iter().cycle().take(CLIENTS).enumerate() {
        let prefix = format!("{prefix}/{number}");
        clients.spawn(async move {
            let mut count = 0;
            while begun.elapsed() < time {
                let key = format!("{prefix}/{count}");
                let is_new = Compare::mod_revision(key.as_str(), CompareOp::Equal, 0);
                client.txn(Txn::new().when([is_new]).and_then([TxnOp::put(key, vec![7; 1024], None)])).await.unwrap();
                count += 1;
            }
            count
        });
    }
    clients.join_all().await.into_iter().sum()
}

fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples[samples.len() / 2]
}

/// Measures throughput while three servers are running and the clients use one, two or all of them. A single server is
/// the baseline, which shows the cost of keeping three copies on one machine.
fn throughput(database: &Database) {
    let mut alone = [start(&database.endpoint("alone"))];
    let mut three = [(); 3].map(|()| start(&database.endpoint("three")));
    let cases: [(&str, &[Node], usize); 4] = [
        ("through 1 of 3 servers", &three, 1),
        ("through 2 of 3", &three, 2),
        ("through 3 of 3", &three, 3),
        ("a server alone", &alone, 1),
    ];
    let mut samples = vec![(Vec::new(), Vec::new()); cases.len()];
    for run in 0..RUNS {
        for ((name, nodes, used), (rates, costs)) in cases.iter().zip(&mut samples) {
            let cpu = || nodes.iter().map(|node| processor_time(node.child_pid().unwrap())).sum::<f64>();
            let (accesses, before) = (nodes[..*used].iter().map(Node::access).collect(), cpu());
            let count =
                f64::from(Runtime::new().unwrap().block_on(create_keys(accesses, format!("{name}/{run}"), TIME)));
            rates.push(count / TIME.as_secs_f64());
            costs.push((cpu() - before) * 1e6 / count);
        }
    }
    let baseline = median(samples[0].0.clone());
    for ((name, ..), (rates, costs)) in cases.iter().zip(samples) {
        let (rate, cost) = (median(rates), median(costs));
        println!(
            "    64 clients, {name:<24} {rate:>6.0}/s ({:.2} of the first), {cost:.0} µs of CPU in all servers",
            rate / baseline
        );
    }
    alone.iter_mut().chain(&mut three).for_each(Node::stop);
}

fn distant_server(database: &Database) {
    let relay = Relay::start(database, Duration::from_millis(5));
    let mut nodes = [start(&database.endpoint("distant")), start(&relay.endpoint("distant"))];
    // A nested transaction is never forwarded, so it shows what every write costs when the servers cannot reach each
    // other.
    for (name, is_nested) in [("forwarded", false), ("not forwarded", true)] {
        let (mut took, failures) = Runtime::new().unwrap().block_on(async {
            let load = tokio::spawn(create_keys(vec![nodes[0].access()], name.to_owned(), 3 * TIME));
            let (mut client, mut took, mut failures) = (nodes[1].access().client().await, Vec::new(), 0);
            while !load.is_finished() {
                let (put, begun) = (TxnOp::put("distant", "1", None), Instant::now());
                let operation = if is_nested { TxnOp::txn(Txn::new().and_then([put])) } else { put };
                failures += u32::from(client.txn(Txn::new().and_then([operation])).await.is_err());
                took.push(begun.elapsed());
            }
            (took, failures)
        });
        took.sort();
        let (middle, p99) = (took[took.len() / 2], took[took.len() * 99 / 100]);
        println!(
            "    a client 5 ms away, {name:<16} median {middle:.1?}, p99 {p99:.1?}, {failures} of {} failed",
            took.len()
        );
    }
    nodes.iter_mut().for_each(Node::stop);
}

fn keep_alives(database: &Database) {
    const LEASES: usize = 1000;
    let mut nodes = [(); 2].map(|()| start(&database.endpoint("leases")));
    let ids = Runtime::new().unwrap().block_on(async {
        let (mut client, mut ids) = (nodes[1].access().client().await, Vec::new());
        for _ in 0..LEASES {
            ids.push(client.lease_grant(600, None).await.unwrap().id());
        }
        ids
    });
    let renew = |_| {
        let begun = Instant::now();
        assert_eq!(renew_on_one_stream(&nodes[1].access(), &ids), LEASES);
        begun.elapsed()
    };
    let took: Vec<Duration> = (0..RUNS).map(renew).collect();
    println!("    1,000 keep-alives on one stream are answered in {:.0} ms", spread(&took).1);
    nodes.iter_mut().for_each(Node::stop);
}

/// Renews the leases `ids` on a single stream, and returns how many were renewed. It uses the JSON gateway, because the
/// client library opens a stream for each lease.
fn renew_on_one_stream(access: &Access, ids: &[i64]) -> usize {
    let body: String = ids.iter().map(|id| format!("{{\"ID\":\"{id}\"}}")).collect();
    let file = |name: &str| access.tls.join(name);
    let mut curl = std::process::Command::new("curl");
    curl.arg("--cacert")
        .arg(file("server-ca.crt"))
        .arg("--cert")
        .arg(file("client.crt"))
        .arg("--key")
        .arg(file("client.key"));
    let output = curl
        .args([
            "--silent",
            "--noproxy",
            "*",
            "--data",
            &body,
            &format!("https://{}:{}/v3/lease/keepalive", access.host, access.port),
        ])
        .output()
        .unwrap();
    String::from_utf8_lossy(&output.stdout).matches("\"TTL\"").count()
}

fn catching_up(database: &Database) {
    let relay = Relay::start(database, Duration::ZERO);
    let [mut writer, mut late] = [start(&database.endpoint("behind")), start(&relay.endpoint("behind"))];
    late.stop();
    Runtime::new().unwrap().block_on(async {
        let mut client = writer.access().client().await;
        for number in 0..100 {
            client.put(format!("large/{number}"), vec![number; 1 << 20], None).await.unwrap();
        }
    });
    let (before, begun) = (relay.received(), Instant::now());
    late.start_serving();
    println!(
        "    catching up on 100 MiB transfers {:.1} MiB, in {:.1?}",
        mib(relay.received() - before),
        begun.elapsed()
    );
    late.stop();
    writer.stop();
}
