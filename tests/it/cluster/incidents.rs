//! Elections and stalls are explained afterwards, and `doctor --report` collects the evidence without private data.

use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_base::error::ErrorCode;
use serde_json::Value;

use super::join::wait_for_voters;
use super::partitions::{clients, leader_of};
use super::wrong_data::assert_nobody_accused;
use crate::kit::{Cluster, Etcd, Node, SlowSyncs, TOKEN, Writer, eventually, eventually_or, files_under};

const CAUSES: [&str; 5] = ["planned", "exit", "disk", "paused", "network"];
/// Long enough for the followers to elect another leader, and for the old leader to miss its quorum.
const FAULT: Duration = Duration::from_millis(3500);

fn start() -> Option<Cluster> {
    let mut cluster =
        Cluster::independent_in_network(&Etcd::usual(), 3)?.with_founders().with(Node::reporting_incidents);
    cluster.start_ready();
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
    Some(cluster)
}

fn incidents(node: &Node) -> Vec<Value> {
    node.status_json()["incidents"].as_array().cloned().unwrap_or_default()
}

fn term(node: &Node) -> Option<u64> {
    node.access().ask(async |client| Some(client.status().await.ok()?.raft_term()))
}

fn inject(cluster: &Cluster, leader: usize, cause: &str, wait_for_election: impl Fn()) {
    let node = &cluster[leader];
    match cause {
        "planned" => drop(node.quorate(&["member", "move-leader", &cluster[(leader + 1) % 3].name]).succeeds()),
        "exit" => drop(node.signal_child(Signal::SIGKILL)),
        "disk" => {
            let _slow =
                SlowSyncs::hanging(node.child_pid().unwrap(), &files_under(&node.etcd_dir().join("member/wal")));
            wait_for_election();
        }
        "paused" => {
            let etcd = node.signal_child(Signal::SIGSTOP);
            node.signal(Signal::SIGSTOP);
            wait_for_election();
            node.signal(Signal::SIGCONT);
            kill(Pid::from_raw(etcd), Signal::SIGCONT).unwrap();
        }
        _ => {
            cluster.network().isolate(leader);
            std::thread::sleep(FAULT);
            wait_for_election();
            cluster.network().heal();
        }
    }
}

/// Takes leadership away from the leader, and returns its name and another server's explanation once all serve again.
fn cause_election(cluster: &Cluster, cause: &str) -> (String, Value) {
    let leader = leader_of(cluster);
    let witness = &cluster[(leader + 2) % 3];
    let ended = eventually("the term", || term(witness));
    let wait_for_election = || eventually("an election", || term(witness).filter(|now| *now > ended).map(drop));
    inject(cluster, leader, cause, wait_for_election);
    wait_for_election();
    for access in clients(cluster) {
        eventually("a write on each server", || access.put("key"));
    }
    let explained = eventually("the incident", || {
        // The view of the other servers may be two seconds old.
        std::thread::sleep(Duration::from_millis(2100));
        let status = witness.status_json();
        status["servers"].as_array()?.iter().all(|server| server["reachable"] == "control-api").then_some(())?;
        status["incidents"].as_array()?.iter().find(|incident| incident["term"] == ended).cloned()
    });
    println!("{cause}: {explained}");
    (cluster[leader].name.clone(), explained)
}

#[test]
fn elections_are_explained_and_reported_without_private_data() {
    let Some(mut cluster) = start() else { return };
    cluster[0].etcdctl(&["put", "/PRIVATE-KEY", "PRIVATE-VALUE"]);
    let healthy =
        eventually("a healthy status", || Some(cluster[0].quorate(&["status"])).filter(|ran| ran.code == Some(0)));
    assert!(healthy.out.lines().count() <= 12 && healthy.out.contains("one may fail"), "{}", healthy.out);

    let writer = Writer::with_timeout(clients(&cluster), 74, Duration::from_millis(500));
    let mut explained = Vec::new();
    for cause in CAUSES {
        let (leader, incident) = cause_election(&cluster, cause);
        assert_eq!(incident["node"], leader);
        // A busy machine can starve the leader at the same time.
        assert!([cause, "unknown", "paused"].contains(&incident["cause"].as_str().unwrap()), "{cause}: {incident}");
        explained.extend((incident["cause"] == cause).then_some(incident));
    }
    let _ = writer.stop();
    assert!(explained.len() >= 3, "{explained:#?}");
    cluster[1].hint(ErrorCode::FrequentElections, "");
    let listed = incidents(&cluster[1]);
    let evidence =
        listed.iter().find(|one| one["cause"] == explained[2]["cause"]).unwrap()["evidence"].as_str().unwrap();
    for args in [&["status", "--verbose"][..], &["doctor"]] {
        let shown = cluster[1].quorate(args).out.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(shown.contains(evidence), "{evidence}: {shown}");
    }

    // The evidence survives a restart. The report needs neither a quorum nor a local server.
    cluster.stop();
    assert_nobody_accused(&cluster);
    cluster[2].args.push("--on-event=true PRIVATE-COMMAND".into());
    cluster[2].start();
    eventually("a status", || cluster[2].status().out.contains("\"incidents\"").then_some(()));
    let link = cluster[0].dir.path().join("link");
    std::os::unix::fs::symlink("elsewhere", &link).unwrap();
    cluster[0].quorate(&["doctor", "--report", link.to_str().unwrap()]).fails(ErrorCode::Usage, &["regular file"]);
    let report = cluster[0].quorate(&["doctor", "--report=-"]).succeeds().to_owned();
    assert!(!report.contains("PRIVATE") && !report.contains(TOKEN), "{report}");
    let report: Value = serde_json::from_str(&report).unwrap();
    let servers = report["servers"].as_array().unwrap();
    let reached: Vec<_> = servers.iter().filter(|server| server["error"].is_null()).collect();
    assert!(servers.len() == 3 && reached.len() == 1 && reached[0]["node"] == "node3", "{report:#}");
    assert_eq!(reached[0]["diagnostics"]["settings"]["on-event"][0], "***");
    assert!(reached[0]["status"]["incidents"].as_array().unwrap().len() >= CAUSES.len(), "{report:#}");
    assert!(cluster[0].server_dir().join("cache/history.json").exists(), "the cache works without S3");
    assert!(servers[0]["evidence"].is_object() && report["incidents"].as_array().unwrap().len() >= CAUSES.len());
    cluster[2].stop();
}

#[test]
fn disk_that_stays_slow_degrades_the_server() {
    let mut node = Node::new(&Etcd::usual()).reporting_incidents().env("QUORATE_TEST_DISK_SAMPLE_MS", "1000");
    node.start_ready();
    let writer = Writer::start(vec![node.access()], 75);
    let wal = files_under(&node.etcd_dir().join("member/wal"));
    let slow = SlowSyncs::of(node.child_pid().unwrap(), &wal, Duration::from_millis(300));
    node.hint(ErrorCode::DiskSlow, "");
    assert!(node.is_serving());
    drop(slow);
    eventually("the end of the problem", || (node.status().code == Some(0)).then_some(()));
    let _ = writer.stop();
    node.signal_child(Signal::SIGKILL);
    eventually_or(
        || format!("the exit in {:#?}", incidents(&node)),
        || incidents(&node).into_iter().find(|one| one["cause"] == "exit"),
    );
    node.stop();
}

#[test]
#[ignore = "make soak"]
fn nine_of_ten_elections_have_the_right_cause() {
    let Some(mut cluster) = start() else { return };
    let writer = Writer::with_timeout(clients(&cluster), 76, Duration::from_millis(500));
    let mut right = [0; CAUSES.len()];
    for (index, cause) in CAUSES.into_iter().enumerate().cycle().take(10 * CAUSES.len()) {
        let (leader, incident) = cause_election(&cluster, cause);
        assert!(incident["node"] == leader && [cause, "unknown"].contains(&incident["cause"].as_str().unwrap()));
        right[index] += usize::from(incident["cause"] == cause);
    }
    writer.stop().verify(&cluster[0].access());
    println!("right causes out of ten, for {CAUSES:?}: {right:?}");
    assert!(right.iter().all(|count| *count >= 9));
    cluster.stop();
    assert_nobody_accused(&cluster);
}

#[test]
#[ignore = "make soak"]
fn routine_work_causes_only_planned_incidents() {
    let Some(mut cluster) = start() else { return };
    let (writer, begun) = (Writer::start(clients(&cluster), 77), Instant::now());
    for (round, node) in cluster.nodes().iter().cycle().enumerate() {
        node.quorate(if round % 4 == 3 { &["rolling-restart"] } else { &["backup"] }).succeeds();
        writer.wait_for_more(100);
        // Each server checks its member every ten seconds, so a false alarm needs that long to appear.
        std::thread::sleep(Duration::from_secs(10));
        for node in cluster.nodes() {
            let status = node.status_json();
            assert_eq!(status["health"], "healthy", "{status:#}");
            assert!(status["incidents"].as_array().unwrap().iter().all(|one| one["cause"] == "planned"), "{status:#}");
        }
        if begun.elapsed() > Duration::from_secs(600) {
            break;
        }
    }
    assert!(incidents(&cluster[0]).len() >= 3, "the rolling restarts have moved the leader");
    writer.stop().verify(&cluster[0].access());
    cluster.stop();
    assert_nobody_accused(&cluster);
}
