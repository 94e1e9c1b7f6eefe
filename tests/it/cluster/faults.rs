//! A client writes while random faults hit the servers: what was acknowledged to it is never lost.
//!
//! The full run does it for half a minute with one seed, `make soak` for three with another each time. The seed is
//! printed; the same one gives the same faults again.

use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use quorate_base::error::ErrorCode;

use super::clones::{copy, without_server};
use super::join::wait_for_voters;
use super::partitions::{clients, voters, wait_for_agreement};
use crate::kit::{Cluster, Etcd, Node, Writer, delete_dir, eventually, number};

/// What happens to a server, by its number, and after a random time.
type Fault = fn(&mut Cluster, usize, &Writer, u64);

const FAULTS: [(&str, Fault); 15] = [
    ("etcd is killed", |cluster, node, _, _| {
        cluster[node].signal_child(Signal::SIGKILL);
    }),
    ("a launcher is killed", |cluster, node, _, _| {
        cluster[node].kill_launcher();
        cluster[node].start();
    }),
    ("all launchers are killed", |cluster, _, _, _| {
        cluster.nodes_mut().iter_mut().for_each(Node::kill_launcher);
        cluster.nodes_mut().iter_mut().for_each(Node::start);
    }),
    ("etcd and its launcher are frozen", |cluster, node, _, _| {
        let etcd = cluster[node].signal_child(Signal::SIGSTOP);
        cluster[node].signal(Signal::SIGSTOP);
        std::thread::sleep(Duration::from_millis(1500));
        cluster[node].signal(Signal::SIGCONT);
        let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(etcd), Signal::SIGCONT);
    }),
    ("a server is cut off", |cluster, node, _, _| {
        cluster.network().isolate(node);
        std::thread::sleep(Duration::from_millis(1500));
        cluster.network().heal();
    }),
    ("a server is restarted", |cluster, node, _, _| {
        cluster[node].stop();
        cluster[node].start();
    }),
    ("the data of a server is deleted", |cluster, node, _, _| {
        cluster[node].stop();
        delete_dir(cluster[node].server_dir().join("db/etcd"));
        cluster[node].start();
    }),
    ("the cluster is reset to one server", |cluster, node, writer, _| {
        // What is acknowledged without the first one is on both others.
        cluster[(node + 1) % 3].stop();
        writer.wait_for_more(3);
        cluster[(node + 2) % 3].stop();
        cluster[node].stop();
        let ran = cluster[node].run_server_with(&["--cluster-reset"]);
        assert_eq!(ran.code, Some(0), "{ran:#?}");
        cluster[node].start_ready();
        cluster.nodes_mut().iter_mut().filter(|node| !node.is_started()).for_each(Node::start);
    }),
    ("all servers are restored", |cluster, node, writer, _| {
        writer.paused(|| {
            save_on_all(&cluster[node]);
            cluster[(node + 1) % 3].quorate(&RESTORE).succeeds();
        });
    }),
    ("a restore of all servers is interrupted", |cluster, node, writer, random| {
        // Cancelled, it has changed nothing; otherwise it is undone.
        writer.paused(|| {
            let restore = begin_restore(&cluster[node]);
            std::thread::sleep(Duration::from_millis(random % 1000));
            let pid = nix::unistd::Pid::from_raw(i32::try_from(restore.id()).unwrap());
            // It may have ended.
            let _ = nix::sys::signal::kill(pid, Signal::SIGINT);
            let ended = restore.wait_with_output().unwrap();
            let shown = String::from_utf8(ended.stderr).unwrap();
            println!("{shown}");
            // The signal may have ended it before it asked for anything.
            let is_unchanged = (!ended.status.success() && shown.is_empty())
                || ["nothing was changed", "code: cancelled", "code: snapshot-not-found"]
                    .iter()
                    .any(|said| shown.contains(said));
            if !is_unchanged {
                cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
                cluster[node].quorate(&["etcd", "snapshot-restore", "--undo", "--yes"]).succeeds();
            }
        });
    }),
    ("a server is killed in a restore of all", |cluster, node, writer, random| {
        writer.paused(|| {
            save_on_all(&cluster[node]);
            let mut restore = begin_restore(&cluster[node]);
            std::thread::sleep(Duration::from_millis(random % 2000));
            let killed = (node + 1) % 3;
            cluster[killed].kill_launcher();
            cluster[killed].start();
            // It is completed, or rolled back.
            eventually("the restore to end", || restore.try_wait().unwrap());
        });
    }),
    ("a server that is cut off is reset", |cluster, node, writer, _| {
        // Nothing is written meanwhile, so whichever side goes on has all that was acknowledged.
        writer.paused(|| {
            cluster.network().isolate(node);
            cluster[node].stop();
            let ran = cluster[node].run_server_with(&["--cluster-reset"]);
            assert_eq!(ran.code, Some(0), "{ran:#?}");
            cluster[node].start_ready();
            cluster.network().heal();
            let other = (node + 1) % 3;
            cluster[other].stop();
            cluster[other].start_ready();
            cluster[node].stop();
            // It returns to the others, unless these have joined it.
            let ran = cluster[node].run_server_with(&["--undo-reset"]);
            assert!(ran.code == Some(0) || ran.error_code() == Some(ErrorCode::ClusterHasQuorum), "{ran:#?}");
            // If no server is left that serves this data, the command says what makes it that of all servers.
            if ran.code == Some(0) && format!("{}{}", ran.out, ran.err).contains("--cluster-reset") {
                let reset = cluster[node].run_server_with(&["--cluster-reset"]);
                // One that has kept this data, and more of it, is enough for a quorum; or the others have theirs back
                // by now.
                let is_needless =
                    matches!(reset.error_code(), Some(ErrorCode::NewerDataElsewhere | ErrorCode::ClusterHasQuorum));
                assert!(reset.code == Some(0) || is_needless, "{reset:#?}");
            }
            cluster[node].start();
        });
    }),
    ("a server is cloned while it runs", |cluster, node, _, _| {
        let mut clone = Node::new(&Etcd::usual());
        clone.host = cluster.add_host();
        clone.name.clone_from(&cluster[node].name);
        clone.ports = Arc::clone(&cluster[node].ports);
        clone.args.clone_from(&cluster[node].args);
        without_server(&mut clone);
        copy(&cluster[node], &clone);
        clone.run_server().fails(ErrorCode::MemberCloned, &[]);
    }),
    ("a snapshot is saved", |cluster, node, _, _| {
        ends_honestly(&cluster[node], &["etcd-snapshot", "save"]);
    }),
    ("a database is defragmented", |cluster, node, _, _| {
        ends_honestly(&cluster[node], &["defrag"]);
    }),
];

const RESTORE: [&str; 5] = ["etcd", "snapshot-restore", "--name", "soak", "--yes"];

/// The etcd of one of them may still be starting after the fault before.
fn save_on_all(node: &Node) {
    let save = || node.quorate(&["etcd", "snapshot-save", "--name", "soak"]);
    eventually("a snapshot of each server", || (save().code == Some(0)).then_some(()));
}

fn begin_restore(node: &Node) -> Child {
    node.quorate_command(&RESTORE).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
}

/// The etcd of this server may still be starting after the fault before.
fn ends_honestly(node: &Node, args: &[&str]) {
    let ran = node.quorate(args);
    assert!(ran.code == Some(0) || ran.error_code().is_some(), "{args:?}: {ran:#?}");
}

/// `SplitMix64`, one step.
fn next(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let number = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

#[test]
fn nothing_acknowledged_is_lost_whatever_happens() {
    let seed = number("QUORATE_TEST_SEED", 17);
    println!("QUORATE_TEST_SEED={seed}");
    let Some(mut cluster) = voters(3) else { return };
    let writer = Writer::with_timeout(clients(&cluster), seed, Duration::from_millis(500));
    // An empty snapshot is not restored.
    writer.wait_for_more(1);
    let (begun, mut state) = (Instant::now(), seed);
    let limit = Duration::from_secs(number("QUORATE_TEST_FAULT_SECONDS", 30));
    let mut count = 0;
    while begun.elapsed() < limit {
        let pick = |state: &mut u64, of: usize| usize::try_from(next(state) % of as u64).unwrap();
        let (fault, node) = (pick(&mut state, FAULTS.len()), pick(&mut state, 3));
        let (name, inject) = FAULTS[fault];
        println!("{:.1} s: {name} ({})", begun.elapsed().as_secs_f32(), cluster[node].name);
        inject(&mut cluster, node, &writer, next(&mut state));
        writer.wait_for_more(10);
        // One after the other: without a quorum a server cannot get its data back.
        cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
        count += 1;
    }
    let ledger = writer.stop();
    println!("{count} faults, {} writes, the longest gap {:?}", ledger.acknowledged, ledger.longest_gap);
    wait_for_agreement(&cluster);
    for client in clients(&cluster) {
        ledger.verify(&client);
    }
    cluster.stop();
}
