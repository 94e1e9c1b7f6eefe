//! Compares the relay for clients without a certificate with a direct mutual TLS connection to the same server. Run it
//! with `make bench`. It sets no pass or fail limits.
//!
//! Authentication is on, and all clients log in as the same user, so only the route differs. To run a subset, pass part
//! of a name, as in `make bench BENCHES=relay ONLY=sqlite`.

use std::fs;
use std::time::{Duration, Instant};

use etcd_client::{Certificate, Client, ConnectOptions, Identity, TlsOptions};

use crate::kit::client_urls::{APP_USER, ClientUrl, enable_auth};
use crate::kit::{self, Node};
use crate::measure::{self, is_wanted, processor_time};

const RUNS: usize = 5;
const RUN_TIME: Duration = Duration::from_secs(2);
const CLIENTS_PER_CONNECTION: usize = 16;
const MIN_RATIO: f64 = 0.85;

struct Workload {
    name: &'static str,
    clients: usize,
    value_bytes: usize,
    is_write: bool,
}

const WORKLOADS: [Workload; 4] = [
    Workload { name: "get 1 KiB, 1 client", clients: 1, value_bytes: 1 << 10, is_write: false },
    Workload { name: "get 1 KiB, 64 clients", clients: 64, value_bytes: 1 << 10, is_write: false },
    Workload { name: "get 256 KiB, 16 clients", clients: 16, value_bytes: 256 << 10, is_write: false },
    Workload { name: "put 1 KiB, 64 clients", clients: 64, value_bytes: 1 << 10, is_write: true },
];

/// The throughput in requests per second, and the CPU time per request of each process in microseconds.
#[derive(Clone, Copy)]
struct Sample {
    rate: f64,
    launcher_cpu: f64,
    child_cpu: f64,
}

pub fn run() {
    let etcd = measure::default_etcd();
    println!("The relay next to direct mutual TLS, etcd {}: {RUNS} runs each, in turns, medians", etcd.version());
    for (datastore, endpoint) in [("etcd", ""), ("sqlite", "sqlite://")] {
        let name = |workload: &Workload| format!("{datastore}, {}", workload.name);
        let workloads: Vec<&Workload> = WORKLOADS.iter().filter(|workload| is_wanted(&name(workload))).collect();
        if workloads.is_empty() {
            continue;
        }
        let mut node = Node::new(&etcd).arg(&format!("--datastore-endpoint={endpoint}"));
        let urls = ["https", "http"].map(|scheme| ClientUrl::add(&mut node, "client-urls-password", scheme));
        node.start_serving();
        enable_auth(&node, "/bench/");
        urls.iter().for_each(ClientUrl::wait_served);
        for workload in workloads {
            println!("\n{}", name(workload));
            compare(&node, &urls, workload);
        }
        node.stop();
    }
}

fn compare(node: &Node, [https, http]: &[ClientUrl; 2], workload: &Workload) {
    let routes = [("direct, mutual TLS", None), ("relay, https", Some(https)), ("relay, http", Some(http))];
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let runs: Vec<[Sample; 3]> =
        (0..RUNS).map(|_| routes.map(|(_, url)| runtime.block_on(sample(node, url, workload)))).collect();
    let median = |route: usize| {
        let mut samples: Vec<Sample> = runs.iter().map(|run| run[route]).collect();
        samples.sort_by(|a, b| a.rate.total_cmp(&b.rate));
        samples[RUNS / 2]
    };
    for (route, (name, url)) in routes.into_iter().enumerate() {
        let Sample { rate, launcher_cpu, child_cpu } = median(route);
        let ratio = url.map(|_| format!("   relay / direct: {:.2}   aim > {MIN_RATIO}", rate / median(0).rate));
        println!(
            "  {name:<20} {rate:>7.0} /s   CPU per request: launcher {launcher_cpu:>4.0} µs, child {child_cpu:>4.0} µs{}",
            ratio.unwrap_or_default()
        );
    }
}

/// Logs in through the relay, or on etcd's own port if `url` is `None`.
async fn connect(node: &Node, url: Option<&ClientUrl>) -> Client {
    if let Some(url) = url {
        return url.connect(Some(APP_USER)).await.unwrap();
    }
    let access = node.access();
    let file = |name: &str| fs::read(access.tls.join(name)).unwrap();
    let tls = TlsOptions::new()
        .ca_certificate(Certificate::from_pem(file("server-ca.crt")))
        .identity(Identity::from_pem(file("client.crt"), file("client.key")));
    let options = ConnectOptions::new().with_tls(tls).with_timeout(kit::DEADLINE).with_user(APP_USER.0, APP_USER.1);
    Client::connect([format!("https://{}:{}", access.host, access.port)], Some(options)).await.unwrap()
}

async fn sample(node: &Node, url: Option<&ClientUrl>, workload: &Workload) -> Sample {
    let (value, is_write) = (vec![b'x'; workload.value_bytes], workload.is_write);
    let mut connections = Vec::new();
    for _ in 0..workload.clients.div_ceil(CLIENTS_PER_CONNECTION) {
        connections.push(connect(node, url).await);
    }
    connections[0].put("/bench/read", value.clone(), None).await.unwrap();
    let cpu_times = || [node.launcher_pid(), node.child_pid().unwrap()].map(processor_time);
    let (cpu_before, started) = (cpu_times(), Instant::now());
    let mut clients = tokio::task::JoinSet::new();
    for number in 0..workload.clients {
        let (mut client, value) = (connections[number / CLIENTS_PER_CONNECTION].kv_client(), value.clone());
        clients.spawn(async move {
            let mut requests = 0_u32;
            while started.elapsed() < RUN_TIME {
                if is_write {
                    client.put(format!("/bench/{number}"), value.clone(), None).await.unwrap();
                } else {
                    client.get("/bench/read", None).await.unwrap();
                }
                requests += 1;
            }
            requests
        });
    }
    let requests = f64::from(clients.join_all().await.into_iter().sum::<u32>());
    let (rate, cpu_after) = (requests / started.elapsed().as_secs_f64(), cpu_times());
    let [launcher_cpu, child_cpu] = [0, 1].map(|process| (cpu_after[process] - cpu_before[process]) * 1e6 / requests);
    Sample { rate, launcher_cpu, child_cpu }
}
