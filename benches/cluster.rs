//! Measures how long servers take to join, bootstrap and restore a cluster, and how long clients are interrupted when a
//! server stops. Run it with `make bench`. It prints medians and sets no pass or fail limits.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::kit::{self, Access, Cluster, Etcd, Node, Writer, eventually};
use crate::measure::{self, end, etcd_flags, fill, mib, plain_etcd, processor_time, row, runs, status_field};

const IDLE: Duration = Duration::from_secs(60);
/// How long to wait before adding a member. etcd only accepts a new member once the existing members have been
/// connected for five seconds.
const SETTLED: Duration = Duration::from_millis(5_500);

pub fn run() {
    let etcd = measure::default_etcd();
    println!("clusters of etcd {}, {} runs each, medians (min to max)\n", etcd.version(), runs());
    // An argument selects one benchmark, as in `make bench BENCHES=cluster ONLY=restores`.
    if measure::arguments().any(|arg| arg == "restores") {
        return restores(&etcd);
    }
    if measure::arguments().any(|arg| arg == "returns") {
        return returns(&etcd);
    }
    if measure::arguments().any(|arg| arg == "upkeep") {
        return upkeep(&etcd);
    }
    if measure::arguments().any(|arg| arg == "idle") {
        return idle(&etcd);
    }
    let joins: Vec<[Duration; 2]> = (0..runs()).map(|_| joins(&etcd)).collect();
    let column = |number: usize| joins.iter().map(|join| join[number]).collect::<Vec<_>>();
    row("second server: from exec to voter", &column(0), Some(1500.0), None);
    row("third server: from exec to voter", &column(1), Some(1500.0), None);
    let founded: Vec<Duration> = (0..runs()).map(|_| founders(&etcd)).collect();
    row("three founders: from nothing to three voters", &founded, Some(3000.0), None);
    restores(&etcd);
    returns(&etcd);
    let (stops, kills) = stops_and_kills(&etcd);
    row("longest gap of a writer: leader stops", &stops, Some(300.0), None);
    row("longest gap of a writer: leader is killed", &kills, None, Some(&stops));
    upkeep(&etcd);
    idle(&etcd);
}

/// Creates three servers in network namespaces. They need namespaces because a build without fault injection always
/// uses 127.0.0.1 as its loopback address.
fn network(etcd: &Etcd) -> Cluster {
    Cluster::independent_in_network(etcd, 3).expect("network namespaces, which need root")
}

/// Measures how long a second and then a third server take to join an idle cluster.
fn joins(etcd: &Etcd) -> [Duration; 2] {
    let mut cluster = network(etcd).with_joiners();
    cluster[0].start_serving();
    let took = [1, 2].map(|number| {
        std::thread::sleep(SETTLED);
        let begun = Instant::now();
        cluster[number].start_serving();
        begun.elapsed()
    });
    cluster.stop();
    took
}

fn founders(etcd: &Etcd) -> Duration {
    let mut cluster = network(etcd).with_founders();
    let begun = Instant::now();
    cluster.all_mut(Node::start_serving);
    let took = begun.elapsed();
    assert!(cluster[1].sees_voters(3));
    cluster.stop();
    took
}

/// Compares two ways to restore a large snapshot to three servers: a cluster-wide restore, and a restore on one server
/// that the other two then copy.
fn restores(etcd: &Etcd) {
    let megabytes: usize = std::env::var("QUORATE_BENCH_MB").map_or(1024, |text| text.parse().unwrap());
    let mut cluster =
        network(etcd).with_founders().with(|node| node.config("etcd-disable-snapshots: true\netcd-old-retention: 0\n"));
    cluster.all_mut(Node::start_serving);
    fill(&cluster[0], megabytes << 20);
    cluster[0].quorate(&["etcd", "snapshot-save", "--name", "large"]).succeeds();
    let name = cluster[0].quorate(&["etcd-snapshot", "ls", "-o", "name"]).succeeds().trim().to_owned();
    let (mut all, mut outages, mut one) = (Vec::new(), Vec::new(), Vec::new());
    for run in 0..runs() {
        // Start both measurements from a cluster whose members have been connected for a while.
        std::thread::sleep(SETTLED);
        let writer = start_writer(&cluster, run);
        let begun = Instant::now();
        cluster[0].quorate(&["etcd", "snapshot-restore", "--name", "large", "--yes"]).succeeds();
        writer.wait_for_more(10);
        outages.push(writer.stop().longest_gap);
        wait_for_one_hash(&cluster);
        all.push(begun.elapsed());
        std::thread::sleep(SETTLED);
        let begun = Instant::now();
        cluster.stop();
        let restore = format!("--cluster-reset-restore-path={name}");
        assert_eq!(cluster[0].run_server_with(&["--cluster-reset", &restore]).code, Some(0));
        cluster.all_mut(Node::start_serving);
        wait_for_one_hash(&cluster);
        one.push(begun.elapsed());
    }
    cluster.stop();
    let plain = plain_restarts(&cluster);
    println!("a snapshot of {megabytes} MiB");
    row("restored on all: to three voters with one hash", &all, Some(15000.0), None);
    row("  of which no write was acknowledged", &outages, Some(3000.0), None);
    row("  plain etcds, killed and restarted (aim 1.5)", &plain, None, Some(&outages));
    row("restored on one, copied by two", &one, None, Some(&all));
}

/// Starts a writer that has all endpoints, and waits for its first writes.
fn start_writer(cluster: &Cluster, run: usize) -> Writer {
    let tls = cluster[0].access().tls;
    let accesses = cluster.nodes().iter().map(|node| Access { tls: tls.clone(), ..node.access() }).collect();
    let writer = Writer::with_timeout(accesses, run as u64, Duration::from_millis(200)).at_full_rate();
    writer.wait_for_more(50);
    writer
}

/// Runs the etcds of a stopped cluster without quorate, and measures the downtime when all of them are restarted. They
/// are killed, because a leader that gets SIGTERM would wait several seconds for a successor.
fn plain_restarts(cluster: &Cluster) -> Vec<Duration> {
    let start = || cluster.all(|node| plain_etcd(node, &etcd_flags(node), &[]));
    let (mut etcds, mut outages) = (start(), Vec::new());
    eventually("a write", || cluster[0].access().put("x"));
    for run in runs()..2 * runs() {
        std::thread::sleep(SETTLED);
        let writer = start_writer(cluster, run);
        for etcd in &mut etcds {
            etcd.kill().unwrap();
            etcd.wait().unwrap();
        }
        etcds = start();
        writer.wait_for_more(50);
        outages.push(writer.stop().longest_gap);
    }
    etcds.iter_mut().for_each(end);
    outages
}

/// Measures how long a server that has lost its data takes to become a voter again, compared with a plain etcd that is
/// added as a learner manually.
fn returns(etcd: &Etcd) {
    let megabytes: usize = std::env::var("QUORATE_BENCH_MB").map_or(1024, |text| text.parse().unwrap());
    let mut cluster = network(etcd).with_founders().with(|node| node.config("etcd-disable-snapshots: true\n"));
    cluster.all_mut(Node::start_serving);
    fill(&cluster[0], megabytes << 20);
    let (mut returns, mut plain) = (Vec::new(), Vec::new());
    for _ in 0..runs() {
        std::thread::sleep(SETTLED);
        let flags = etcd_flags(&cluster[2]);
        cluster[2].stop();
        std::fs::remove_dir_all(cluster[2].etcd_dir().join("member")).unwrap();
        plain.push(plain_learner(&cluster, &flags));
        std::thread::sleep(SETTLED);
        kit::delete_dir(cluster[2].server_dir().join("db"));
        let begun = Instant::now();
        cluster[2].start_serving();
        returns.push(begun.elapsed());
    }
    println!("{megabytes} MiB are copied to a server without data");
    row("quorate comes back", &returns, None, None);
    row("a plain etcd is added, and promoted", &plain, None, Some(&returns));
    cluster.stop();
}

/// Adds the third server as a plain etcd with `flags`, and removes it again. Returns the time until it was a voter and
/// accepted a write. The write matters because etcd promotes a learner that has only 90% of the log.
fn plain_learner(cluster: &Cluster, flags: &str) -> Duration {
    let node = &cluster[2];
    let remove = || {
        let members = cluster[0].members().unwrap();
        let is_own =
            |member: &&serde_json::Value| member["peerURLs"].to_string().contains(&node.host.address.to_string());
        let id = members.iter().find(is_own).and_then(|member| member["ID"].as_u64()).unwrap();
        let id = format!("{id:x}");
        eventually("the member to be removed", || {
            (cluster[0].quorate(&["etcdctl", "--", "member", "remove", &id]).code == Some(0)).then_some(())
        });
    };
    remove();
    std::thread::sleep(SETTLED);
    let url = format!("https://{}:{}", node.host.address, node.ports.peer());
    let begun = Instant::now();
    let added =
        measure::plain_etcdctl(&cluster[0], &["member", "add", "plain", "--learner", &format!("--peer-urls={url}")]);
    let added = added.succeeds();
    let initial = added.lines().find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER=")).unwrap().trim_matches('"');
    let initial = format!("--initial-cluster={initial}");
    let mut etcd = plain_etcd(node, flags, &["--name=plain", "--initial-cluster-state=existing", &initial]);
    let learners = || -> Option<Vec<String>> {
        let members = cluster[0].members()?;
        let learners = members.iter().filter(|member| member["isLearner"] == true);
        learners.map(|member| Some(format!("{:x}", member["ID"].as_u64()?))).collect()
    };
    let id = learners().unwrap().remove(0);
    eventually("the learner to be promoted", || {
        // The leader's launcher may already have promoted it.
        let is_promoted = measure::plain_etcdctl(&cluster[0], &["member", "promote", &id]).code == Some(0);
        (is_promoted || learners().is_some_and(|learners| !learners.contains(&id))).then_some(())
    });
    eventually("it to accept a write", || node.access().put("x"));
    let took = begun.elapsed();
    remove();
    end(&mut etcd);
    took
}

/// Waits until there are three voters with the same contents.
fn wait_for_one_hash(cluster: &Cluster) {
    eventually("three voters with the same contents", || {
        let hashes: Vec<u32> = cluster.nodes().iter().filter_map(|node| node.access().hash_kv()).collect();
        let is_one = hashes.len() == 3 && hashes.iter().all(|hash| *hash == hashes[0]);
        (is_one && cluster.nodes().iter().all(|node| node.sees_voters(3))).then_some(())
    });
}

/// Compares the CPU time of idle launchers with the earlier build that `QUORATE_BENCH_BASELINE` names, at the same
/// time.
fn idle(etcd: &Etcd) {
    let Some(released) = std::env::var_os("QUORATE_BENCH_BASELINE").filter(|path| Path::new(path).exists()) else {
        return println!("idle CPU time: skipped, because QUORATE_BENCH_BASELINE names no executable");
    };
    let mut clusters = [None, Some(released)].map(|executable| {
        let mut cluster = network(etcd).with_founders();
        for node in cluster.nodes_mut() {
            node.env.clear();
            node.executable = executable.clone().map_or(node.executable.clone(), Into::into);
        }
        cluster.all_mut(Node::start_serving);
        cluster
    });
    std::thread::sleep(IDLE / 2);
    let used = |cluster: &Cluster| cluster.all(|node| processor_time(node.launcher_pid())).iter().sum::<f64>();
    let before = clusters.each_ref().map(used);
    std::thread::sleep(IDLE * 2);
    let [ours, theirs] = [0, 1].map(|index| used(&clusters[index]) - before[index]);
    println!(
        "three idle launchers: {ours:.2} s of CPU time, and {theirs:.2} s in the baseline: {:.2} (aim 1.0)",
        ours / theirs
    );
    clusters.iter_mut().for_each(Cluster::stop);
}

/// Measures the launchers' idle memory and CPU use, and how long rolling operations interrupt a writer that has all
/// endpoints and a timeout of 500 ms.
fn upkeep(etcd: &Etcd) {
    let mut cluster = network(etcd).with_founders();
    cluster.all_mut(Node::start_serving);
    cluster.nodes().iter().for_each(|node| eventually("three voters", || node.sees_voters(3).then_some(())));
    std::thread::sleep(SETTLED);
    let before = cluster.all(|node| processor_time(node.launcher_pid()));
    std::thread::sleep(IDLE);
    let after = cluster.all(|node| processor_time(node.launcher_pid()));
    let percent = before.iter().zip(&after).map(|(before, after)| (after - before) / IDLE.as_secs_f64() * 100.0);
    let memory = cluster.all(|node| mib(status_field(node.launcher_pid(), "VmRSS:")));
    let most = |values: &mut dyn Iterator<Item = f64>| values.fold(0.0, f64::max);
    println!(
        "{:<48} {:>9.1} MiB   aim < 24 MiB",
        "launcher's memory, idle in a cluster, the most",
        most(&mut memory.into_iter())
    );
    println!("{:<48} {:>9.2} %     aim < 0.5 %", "launcher's processor time there, of a core", most(&mut { percent }));
    for command in [&["defrag", "--all-nodes"][..], &["certificate", "rotate"], &["rolling-restart"]] {
        let gaps: Vec<Duration> = (0..runs())
            .map(|run| {
                let accesses = cluster.nodes().iter().map(Node::access).collect();
                let writer = Writer::with_timeout(accesses, run as u64, Duration::from_millis(500)).at_full_rate();
                writer.wait_for_more(50);
                cluster[run % 3].quorate(command).succeeds();
                writer.wait_for_more(50);
                writer.stop().longest_gap
            })
            .collect();
        row(&format!("longest gap of a writer: {}", command.join(" ")), &gaps, Some(600.0), None);
    }
    cluster.stop();
}

/// Measures the longest gap that a writer with a timeout of 500 ms sees when the leader is stopped, and when it is
/// killed.
fn stops_and_kills(etcd: &Etcd) -> (Vec<Duration>, Vec<Duration>) {
    let mut cluster = network(etcd).with_founders();
    cluster.all_mut(Node::start_serving);
    eventually("three voters", || cluster[0].sees_voters(3).then_some(()));
    let (mut stops, mut kills) = (Vec::new(), Vec::new());
    for (is_kill, gaps) in [(false, &mut stops), (true, &mut kills)] {
        for run in 0..runs() {
            std::thread::sleep(Duration::from_secs(1));
            let name = eventually("a leader", || cluster.leader().map(|node| node.name.clone()));
            let leader = cluster.nodes().iter().position(|node| node.name == name).unwrap();
            let others = (0..3).filter(|number| *number != leader);
            let accesses: Vec<Access> = others.map(|number| cluster[number].access()).collect();
            let seed = u64::try_from(run).unwrap() * 2 + u64::from(is_kill);
            let writer = Writer::with_timeout(accesses, seed, Duration::from_millis(500)).at_full_rate();
            writer.wait_for_more(50);
            if is_kill {
                cluster[leader].kill_launcher();
            } else {
                cluster[leader].stop();
            }
            writer.wait_for_more(200);
            gaps.push(writer.stop().longest_gap);
            cluster[leader].start_serving();
        }
    }
    cluster.stop();
    (stops, kills)
}
