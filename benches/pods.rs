//! Measures how long the chart's cluster takes to recover when pods or volumes are replaced, beside plain etcd on DNS
//! names, with a 30-second DNS cache. Run it with `make bench`. It prints medians and sets no pass or fail limits.
//!
//! The argument `quorate` or `etcd` measures only that cluster, and a number sets the number of runs.

#[allow(dead_code, reason = "the tests use the rest")]
#[path = "../tests/containers/kit/mod.rs"]
mod kit;

use std::fs;
use std::time::{Duration, Instant};

use kit::{DnsCache, Node, Release, Writer, eventually, repository, require};

const RUNS: usize = 5;

#[derive(Clone, Copy)]
enum Event {
    OnePod,
    RollingUpdate,
    TwoPods,
    AllPods,
    LostVolume,
}

impl Event {
    fn description(self) -> &'static str {
        match self {
            Self::OnePod => "one pod is replaced (aim: ready at most 3 s later than plain etcd)",
            Self::RollingUpdate => "rolling update (aim: each pod ready at most 3 s later than plain etcd)",
            Self::TwoPods => "two pods are replaced (aim: pause at most 5 s longer than plain etcd)",
            Self::AllPods => "all pods are replaced (aim: pause at most 5 s longer than plain etcd)",
            Self::LostVolume => "one volume is lost (aim: ready, with three voters, within 90 s)",
        }
    }

    /// Returns the pods that the event replaces. They rotate with the run, so that the leader is sometimes included.
    fn pods(self, run: usize) -> Vec<usize> {
        let count = match self {
            Self::OnePod | Self::LostVolume => 1,
            Self::TwoPods => 2,
            Self::RollingUpdate | Self::AllPods => 3,
        };
        (run..run + count).map(|pod| pod % 3).collect()
    }
}

/// The events that plain etcd survives without help.
const REPLACEMENTS: [Event; 4] = [Event::OnePod, Event::RollingUpdate, Event::TwoPods, Event::AllPods];

struct Sample {
    /// The time from the command until all pods are ready, which includes the three seconds of the `preStop` hook.
    /// A rolling update also includes `minReadySeconds` before each pod.
    ready: Duration,
    /// The longest time between two acknowledged writes.
    pause: Duration,
    /// The number of attempts to write that failed or took more than two seconds, and were retried.
    retries: usize,
}

pub fn run() {
    let is_given = |name: &str| crate::measure::arguments().any(|argument| argument == name);
    let runs = crate::measure::arguments().find_map(|argument| argument.parse().ok()).unwrap_or(RUNS);
    println!("three pods behind a Service, {runs} runs each, medians (min to max)");
    if !is_given("quorate") {
        plain_etcd(runs);
    }
    if !is_given("etcd") {
        quorate(runs);
    }
}

fn plain_etcd(runs: usize) {
    let Some(node) = Node::start(DnsCache::Usual) else { return };
    let root = node.path("etcd-image");
    fs::create_dir(&root).unwrap();
    fs::copy(repository("target/etcd/3.6/etcd"), root.join("etcd")).unwrap();
    node.import_root("etcd:test", &root, &serde_json::json!({ "Entrypoint": ["/etcd"] }));
    fs::copy(repository("benches/plain-etcd.yaml"), node.path("etcd.yaml")).unwrap();
    node.run("kubectl create -f etcd.yaml").succeeds();
    println!("\nplain etcd");
    // The objects have the same names as the chart's objects.
    report(&Release { node: &node }, &REPLACEMENTS, runs);
}

fn quorate(runs: usize) {
    let Some(node) = Node::start(DnsCache::Usual) else { return };
    node.add_volumes(runs);
    println!("\nquorate");
    // Like plain etcd, pace a rolling update with `minReadySeconds`, so that readiness shows the startup time.
    let release = Release::install(&node, "clients=open,readinessDelaySeconds=0");
    report(&release, &[&REPLACEMENTS[..], &[Event::LostVolume]].concat(), runs);
}

fn report(release: &Release, events: &[Event], runs: usize) {
    release.node.wait_rolled_out("etcd", 3);
    let writer = Writer::start(&release.open_client());
    for &event in events {
        let samples: Vec<Sample> = (0..runs).map(|run| measure(release, &writer, event, run)).collect();
        writer.verify();
        println!("  {}", event.description());
        row("all pods ready", samples.iter().map(|sample| sample.ready));
        row("longest pause of writes", samples.iter().map(|sample| sample.pause));
        println!("    {:<26}{:>6}", "retries in all runs", samples.iter().map(|sample| sample.retries).sum::<usize>());
    }
}

fn row(name: &str, samples: impl Iterator<Item = Duration>) {
    let mut seconds: Vec<f64> = samples.map(|sample| sample.as_secs_f64()).collect();
    seconds.sort_by(f64::total_cmp);
    let (low, median, high) = (seconds[0], seconds[seconds.len() / 2], seconds[seconds.len() - 1]);
    println!("    {name:<26}{median:>6.1} s    ({low:.1} to {high:.1})");
}

fn measure(release: &Release, writer: &Writer, event: Event, run: usize) -> Sample {
    wait_for_dns(release);
    writer.wait_for_more(20);
    let (pods, before) = (event.pods(run), release.pods());
    let (last_write, begun) = (writer.count() - 1, Instant::now());
    match event {
        Event::OnePod | Event::TwoPods | Event::AllPods => release.replace_pods(&pods),
        Event::RollingUpdate => drop(release.node.run("kubectl rollout restart statefulset etcd").succeeds()),
        Event::LostVolume => release.lose_volumes(&pods),
    }
    eventually("the new pods", || {
        let now = release.pods();
        pods.iter().map(|pod| format!("etcd-{pod}")).try_for_each(|name| {
            let pod = now.get(&name).ok_or(&name)?;
            let is_new = pod["metadata"]["uid"] != before[&name]["metadata"]["uid"];
            require(is_new && pod["status"]["containerStatuses"][0]["ready"] == true, name)
        })
    });
    if matches!(event, Event::LostVolume) {
        release.wait_healthy(3);
    }
    let ready = begun.elapsed();

    writer.wait_for_more(10);
    let writes = &writer.acknowledgements()[last_write..];
    let pause = writes.windows(2).map(|pair| pair[1].at - pair[0].at).max().unwrap();
    Sample { ready, pause, retries: writes[1..].iter().map(|write| write.failures).sum() }
}

/// Waits until the DNS cache has no stale answers from the previous run.
fn wait_for_dns(release: &Release) {
    for (name, pod) in release.pods() {
        eventually("DNS to catch up", || {
            let answer = release.node.run(&format!("getent hosts {name}.etcd-headless.default.svc.cluster.local"));
            require(answer.out.split_whitespace().next() == pod["status"]["podIP"].as_str(), &answer.out)
        });
    }
}
