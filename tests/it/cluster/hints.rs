//! The commands that `quorate` prints, typed as they are printed.

use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate::error::Code;
use serde_json::Value;

use crate::kit::{Cluster, Etcd, Timed, eventually};

fn first_problem(status: &Value) -> Option<(&str, &str)> {
    let first = status["problems"].as_array()?.first()?;
    Some((first["code"].as_str()?, first["next"].as_str()?))
}

/// Two of three servers lose their power, and are lost for good. What was seen of them is old at once, and is not shown as the present; the
/// reset is printed with all of its steps; and while the first new server joins, the one that serves never calls itself lost.
#[test]
fn the_loss_of_most_servers_is_seen_at_once_and_its_hint_works() {
    let _timed = Timed::start();
    // The others are asked only on request.
    let mut cluster = Cluster::joining(&Etcd::usual(), 3).with(|node| node.env("QUORATE_TEST_VIEW_MS", "60000"));
    cluster.start_in_order();
    eventually("a healthy cluster", || (cluster[0].status().code == Some(0)).then_some(()));
    cluster[0].etcdctl(&["put", "a", "1"]);
    for number in [1, 2] {
        let etcd = cluster[number].child_pid().unwrap();
        cluster[number].kill_launcher();
        let _ = kill(Pid::from_raw(etcd), Signal::SIGKILL);
    }
    let begun = Instant::now();
    eventually("the loss in the status", || (cluster[0].status().code == Some(1)).then_some(()));
    assert!(begun.elapsed() < Duration::from_secs(8), "the last look is {:?} old", begun.elapsed());
    let next = eventually("the loss of the quorum", || {
        let status = cluster[0].status_json();
        first_problem(&status).filter(|(code, _)| *code == "no-quorum").map(|(_, next)| next.to_owned())
    });
    // First the others and the network, then the reset.
    let (before, line) = next.split_once("reset this server: ").unwrap();
    assert!(before.contains("on node2: systemctl status quorate-server") && before.contains("network"), "{next}");
    assert!(line.starts_with("systemctl stop quorate-server && quorate server "), "{line}");
    cluster[0].follow(Code::NoQuorum, "--cluster-reset");
    assert_eq!(cluster[0].etcdctl(&["get", "a", "--print-value-only"]), "1\n");
    cluster[1].start();
    eventually("the first server to join", || {
        let status = cluster[0].status_json();
        assert_ne!(first_problem(&status).map(|(code, _)| code), Some("no-quorum"), "{status:#}");
        let servers = status["servers"].as_array()?;
        let is_voter = |server: &Value| ["leader", "voter"].iter().any(|role| server["role"] == *role);
        (servers.len() == 2 && servers.iter().all(is_voter)).then_some(())
    });
    cluster[0].stop();
    cluster[1].kill_launcher();
}
