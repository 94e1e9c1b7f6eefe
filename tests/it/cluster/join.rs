//! Servers that join a cluster with its token.

use std::time::Duration;

use quorate_base::error::ErrorCode;

use crate::kit::{Access, Cluster, Etcd, FaultHold, Node, Writer, delete_dir, eventually};

crate::matrix!(founders_begin_one_cluster_at_once: v3_4);
crate::matrix!(a_second_server_joins_with_the_token_and_both_vote: usual);

/// Waits until a server knows `count` members, and gives their number of voters from its own etcd.
#[track_caller]
pub fn wait_for_voters(node: &Node, count: usize) {
    eventually(&format!("{count} voters"), || node.sees_voters(count).then_some(()));
}

mod cases {
    use super::*;

    pub fn founders_begin_one_cluster_at_once(etcd: &Etcd) {
        let mut cluster = Cluster::founding(etcd, 3);
        cluster.start_ready();
        for node in cluster.nodes() {
            wait_for_voters(node, 3);
        }
        // The first is started again with the timing of a cluster.
        let id = |node: &Node| {
            eventually("a cluster id", || node.status_json()["member"]["cluster_id"].as_str().map(str::to_owned))
        };
        let ids = cluster.all(id);
        assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
        let begun = cluster.nodes().iter().filter(|node| node.has_event("founders-agreed"));
        assert_eq!(begun.count(), 1);
        cluster.stop();
    }

    pub fn a_second_server_joins_with_the_token_and_both_vote(etcd: &Etcd) {
        let mut cluster = Cluster::joining(etcd, 2).with(|node| node.env("QUORATE_TEST_JOIN_GRACE_MS", "4000"));
        cluster[0].start_ready();
        cluster[0].etcdctl(&["put", "before", "1"]);
        cluster[1].start_ready();
        for node in cluster.nodes() {
            wait_for_voters(node, 2);
            assert_eq!(node.etcdctl(&["get", "before", "--print-value-only"]), "1\n");
            assert_eq!(node.status_json()["member"]["members"], 2);
        }
        cluster[1].etcdctl(&["put", "after", "2"]);
        assert_eq!(cluster[0].etcdctl(&["get", "after", "--print-value-only"]), "2\n");

        // No third server follows, so the postponed warning is logged.
        cluster[0].wait_code(quorate_base::error::ErrorCode::NoFailureTolerated, &["WARN"]);
        cluster.stop();
    }
}

/// Each named step fails, or its process is killed, on the joiner. Afterwards the cluster serves, and a second try
/// works under the same name.
#[test]
fn a_join_that_is_interrupted_at_any_step_of_the_joiner_works_the_second_time() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 2);
    cluster[0].start_ready();
    for step in ["join::prove", "join::trust", "join::record", "join::start"] {
        for fault in ["return(eio)", "return(kill)"] {
            let env = cluster[1].env.clone();
            cluster[1].env.push(("FAILPOINTS".into(), format!("{step}={fault}")));
            let ran = cluster[1].run_server();
            assert_ne!(ran.code, Some(0), "{step}={fault}: {ran:?}");
            cluster[1].env = env;
            assert!(cluster[0].is_serving(), "{step}={fault}");
            cluster[0].etcdctl(&["put", "step", step]);
        }
    }
    join_and_wipe(&mut cluster);
    cluster[0].stop();
}

/// The faults hit the server that handles the join. If it is killed, the joiner waits until it has restarted.
#[test]
fn a_join_that_is_interrupted_at_any_step_of_the_other_server_goes_on_automatically() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 2);
    for step in ["join::add", "join::added", "join::promote"] {
        for fault in ["1*return(eio)", "1*return(kill)"] {
            let env = cluster[0].env.clone();
            cluster[0].env.push(("FAILPOINTS".into(), format!("{step}={fault}")));
            cluster[0].start_ready();
            cluster[1].start();
            if fault.contains("kill") {
                assert!(!cluster[0].wait_end().success(), "{step}={fault}");
                cluster[0].env.clone_from(&env);
                cluster[0].start();
            }
            cluster[1].wait_ready();
            cluster[0].wait_ready();
            cluster[0].env = env;
            wait_for_voters(&cluster[0], 2);
            cluster.stop();
            for number in 0..2 {
                delete_dir(&cluster[number].data_dir);
            }
        }
    }
}

/// The second server joins, and leaves by a removal.
fn join_and_wipe(cluster: &mut Cluster) {
    cluster[1].start_ready();
    wait_for_voters(&cluster[0], 2);
    cluster[1].stop();
}

/// A server whose whole data directory is gone joins again, as a new member in place of the old one.
#[test]
fn a_wiped_server_replaces_its_earlier_member() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 3);
    cluster.start_in_order();
    cluster[0].etcdctl(&["put", "a", "1"]);
    let id = cluster[2].member_id();
    // While it is down and its URL answers nothing, it is not replaced.
    cluster[2].stop();
    delete_dir(&cluster[2].data_dir);
    // The removal of the old member fails once; the server that joins waits and tries again.
    cluster[0].stop();
    cluster[0].env.push(("FAILPOINTS".into(), "join::remove=1*return(eio)".into()));
    cluster[0].start_ready();
    cluster[1].wait_ready();
    cluster[2].start_ready();
    wait_for_voters(&cluster[0], 3);
    assert_ne!(cluster[2].member_id(), id);
    assert_eq!(cluster[2].etcdctl(&["get", "a", "--print-value-only"]), "1\n");
    cluster.stop();
}

/// The bucket shows that the cluster exists, but `doctor` must not advise a restore or an empty cluster because of
/// that.
#[test]
fn doctor_tells_a_wiped_server_only_to_start() {
    let store = crate::kit::s3::Store::start();
    let cluster = Cluster::independent(&Etcd::usual(), 3);
    let urls: Vec<String> = cluster.nodes().iter().map(Node::control_url).collect();
    let mut cluster = cluster.with(|node| {
        let own = format!("node-name: {}\nnode-ip: {}\n", node.name, node.host.address);
        let shared = format!("server: [{}]\nsupervisor-port: {}\n", urls.join(", "), node.ports.supervisor());
        node.config(&format!("{}{own}{shared}token: {}\n", store.config(), crate::kit::TOKEN))
    });
    cluster.start_ready();
    cluster[0].etcdctl(&["put", "a", "1"]);
    cluster[0].quorate(&["backup", "--wait"]).succeeds();

    for lost in [cluster[2].etcd_dir(), cluster[2].data_dir.clone()] {
        cluster[2].stop();
        delete_dir(lost);

        let advice = cluster[2].quorate(&["doctor", "-o", "json"]).out;
        assert!(advice.contains("will copy it from the other servers"), "{advice}");
        for harmful in ["restore", "--new-cluster", "--cluster-reset"] {
            assert!(!advice.contains(harmful), "{advice}");
        }

        cluster[2].start_ready();
        wait_for_voters(&cluster[2], 3);
    }
    cluster.stop();
}

/// Two at once wait for each other, and both vote in the end.
#[test]
fn two_servers_that_join_at_once_are_queued() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 3);
    cluster[0].start_ready();
    cluster[1].start();
    cluster[2].start();
    cluster.all_mut(Node::wait_ready);
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
    cluster.stop();
}

/// After a full stop the servers come back in any order, and none waits for "the first one".
#[test]
fn a_cluster_that_was_stopped_starts_in_any_order() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 3);
    cluster.start_in_order();
    cluster[1].etcdctl(&["put", "a", "1"]);
    let id = cluster[0].status_json()["member"]["cluster_id"].clone();
    for order in [[2, 1, 0], [1, 0, 2]] {
        cluster.stop();
        // The first two are a quorum.
        cluster[order[0]].start();
        cluster[order[1]].start();
        cluster[order[0]].wait_ready();
        cluster[order[1]].wait_ready();
        cluster[order[2]].start_ready();
        cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
        assert_eq!(cluster[order[2]].etcdctl(&["get", "a", "--print-value-only"]), "1\n");
        assert!(
            cluster.all(|node| node.status_json()["member"]["cluster_id"] == id).into_iter().all(|is_same| is_same)
        );
    }
    cluster.stop();
}

/// An operator who has lost the quorum needs the snapshots in the status to decide on a restore.
#[test]
fn a_server_that_starts_without_a_quorum_knows_its_snapshots_and_their_schedule() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 2);
    cluster.start_in_order();
    cluster[1].etcdctl(&["put", "a", "1"]);
    cluster[1].quorate(&["etcd-snapshot", "save"]).succeeds();
    cluster.stop();

    // A slow disk must not make the snapshots seem absent.
    let hold = FaultHold::new();
    cluster[1].env.push(("FAILPOINTS".into(), hold.at("disk::sample")));
    cluster[1].start();
    let status = || cluster[1].quorate(&["status"]).out;
    let first = eventually("a status", || Some(status()).filter(|out| !out.is_empty()));
    assert!(first.contains("still listing"), "{first}");

    hold.release();
    let listed = eventually("the snapshots", || Some(status()).filter(|out| !out.contains("still listing")));
    assert!(listed.contains("last good") && !listed.contains("no schedule"), "{listed}");
    cluster[1].stop();
}

/// Each step of founding fails, or its process is killed, on the server that proposes itself and on another one. One
/// cluster begins.
#[test]
fn founders_that_are_interrupted_begin_one_cluster() {
    for (number, step) in [(0, "founding::grant"), (1, "founding::grant"), (0, "founding::begin")] {
        for fault in ["1*return(eio)", "1*return(kill)"] {
            let mut cluster = Cluster::founding(&Etcd::usual(), 3);
            cluster[number].env.push(("FAILPOINTS".into(), format!("{step}={fault}")));
            cluster.all_mut(Node::start);
            if number == 0 || fault.contains("kill") {
                assert!(!cluster[number].wait_end().success(), "{step}={fault}");
                cluster[number].env.clear();
                cluster[number].start();
            }
            cluster.all_mut(Node::wait_ready);
            cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
            cluster.stop();
        }
    }
}

/// Founders never begin without all of them, and one that was wiped finds the cluster again.
#[test]
fn founders_wait_for_all_and_a_wiped_one_joins_its_cluster_again() {
    let mut cluster = Cluster::founding(&Etcd::usual(), 3);
    let silent = cluster[0].control_url();
    cluster[1].start();
    cluster[2].start();
    for number in [1, 2] {
        cluster[number].wait_event("founders-waiting", &[&silent]);
    }
    for args in [&["undelete", "/app/", "--yes"][..], &["member", "remove", "node1", "--yes"], &["space"]] {
        cluster[1].quorate(args).fails_with(ErrorCode::EtcdNotServing, 6, &[&silent]);
    }
    assert!(cluster.nodes().iter().all(|node| !node.etcd_dir().join("member").exists()));
    cluster[0].start();
    cluster.all_mut(Node::wait_ready);
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
    let id = cluster[1].status_json()["member"]["cluster_id"].clone();

    eventually("the founder's restart", || cluster.nodes().iter().find(|node| node.has_event("timing-changed")));
    for node in cluster.nodes() {
        wait_for_voters(node, 3);
        // A busy machine may cause other warnings, such as slow writes.
        let about_join = ["peer", "member", "learner", "tolerate", "healthy"];
        let is_alarming = |line: &&str| {
            let is_warning = line.contains(" WARN ") && !line.contains("event=disk-slow");
            line.contains("SIGKILL") || (is_warning && about_join.iter().any(|word| line.contains(word)))
        };
        let log = node.log_since_start();
        assert_eq!(log.lines().filter(is_alarming).collect::<Vec<_>>(), [""; 0], "{}", node.name);
    }

    // A snapshot on any server is enough for an upgrade.
    eventually("a snapshot", || (cluster[1].quorate(&["backup"]).code == Some(0)).then_some(()));
    eventually("the check to pass", || (cluster[2].quorate(&["upgrade-check"]).code == Some(0)).then_some(()));

    // The one that has begun the cluster loses its data and its record, while the cluster lives: it begins no second
    // one.
    cluster[0].stop();
    delete_dir(cluster[0].etcd_dir());
    std::fs::remove_file(cluster[0].server_dir().join("cluster.json")).unwrap();
    cluster[0].start_ready();
    assert_eq!(cluster[0].status_json()["member"]["cluster_id"], id);
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
    // It is wiped while the rest is down: it waits for them, and begins nothing.
    cluster.stop();
    delete_dir(&cluster[0].data_dir);
    cluster[0].start();
    cluster[0].wait_event("founders-waiting", &[]);
    assert!(!cluster[0].etcd_dir().join("member").exists());
    cluster[1].start();
    // It has the data and no quorum, and says that there is a cluster.
    cluster[0].wait_event("join-waiting", &[]);
    cluster[2].start();
    cluster.all_mut(Node::wait_ready);
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
    assert_eq!(cluster[0].status_json()["member"]["cluster_id"], id);
    cluster.stop();
}

/// Lists that differ are refused, naming both; the order is of no importance. `--new-cluster` on one lowers "all" to a
/// majority. A member that has not started yet, as one of two that join at once may be, ends no join.
#[test]
fn founders_with_other_lists_are_refused_and_a_majority_begins_on_request() {
    let mut cluster = Cluster::founding(&Etcd::usual(), 3);
    let urls: Vec<String> = cluster.nodes().iter().map(Node::control_url).collect();
    let server = |node: &mut Node, list: &[&String]| {
        let list: Vec<&str> = list.iter().map(|url| url.as_str()).collect();
        node.args.retain(|arg| !arg.starts_with("--server="));
        node.args.push(format!("--server={}", list.join(",")));
    };
    server(&mut cluster[1], &[&urls[0], &urls[1]]);
    cluster[1].start();
    server(&mut cluster[0], &[&urls[2], &urls[0], &urls[1]]);
    cluster[0].run_server().fails(quorate_base::error::ErrorCode::FoundersDiffer, &[&urls[2], &urls[1]]);
    cluster[1].stop();
    server(&mut cluster[1], &[&urls[1], &urls[2], &urls[0]]);
    cluster[1].start();
    cluster[0].args.push("--new-cluster".into());
    cluster[0].start();
    cluster[0].wait_ready();
    cluster[1].wait_ready();
    wait_for_voters(&cluster[1], 2);
    // The late one joins. Before all founders vote, the etcd that began the cluster accepts members next to one that
    // has not started.
    eventually("a member that has not started", || {
        let add = ["etcdctl", "--", "member", "add", "absent", "--peer-urls=https://127.0.0.9:2380"];
        (cluster[0].quorate(&add).code == Some(0)).then_some(())
    });
    let own = format!("https://{}:{}", cluster[2].host.address, cluster[2].ports.peer());
    eventually("a check that names the command", || {
        let found = cluster[0].quorate(&["member", "add-check", &own, "-o", "json"]);
        let found: serde_json::Value = serde_json::from_str(&found.out).ok()?;
        found["waits"].as_str()?.contains("quorate member remove ").then_some(())
    });
    cluster[2].start_ready();
    let members = cluster[0].listed_members();
    let absent = members.iter().find(|member| !member["name"].is_string()).and_then(|member| member["ID"].as_u64());
    cluster[0].quorate(&["member", "remove", &format!("{:x}", absent.unwrap()), "--yes"]).succeeds();
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
    cluster.stop();
}

/// A client that has all endpoints, and goes on elsewhere after half a second, loses nothing while servers join, are
/// restarted and leave one by one.
#[test]
fn a_writer_goes_on_while_the_cluster_grows_and_shrinks() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 5);
    cluster[0].start_ready();
    // All certificates of clients are of the same CA.
    let tls = cluster[0].access().tls;
    let accesses: Vec<Access> =
        cluster.nodes().iter().map(|node| Access { tls: tls.clone(), ..node.access() }).collect();
    let writer = Writer::with_timeout(accesses.clone(), 16, Duration::from_millis(500));
    writer.wait_for_more(20);
    for number in 1..5 {
        cluster[number].start_ready();
        writer.wait_for_more(20);
    }
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 5));
    for number in 0..5 {
        cluster[number].stop();
        writer.wait_for_more(20);
        cluster[number].start_ready();
        wait_for_voters(&cluster[number], 5);
    }
    cluster[4].kill_launcher();
    writer.wait_for_more(20);
    cluster[0].quorate(&["member", "remove", "node5", "--yes"]).succeeds();
    writer.wait_for_more(20);
    cluster[3].quorate(&["member", "leave", "--yes"]).succeeds();
    writer.wait_for_more(20);
    wait_for_voters(&cluster[0], 3);
    let ledger = writer.stop();
    println!("the longest time between two acknowledged writes: {:?}", ledger.longest_gap);
    ledger.verify(&cluster[1].access());
    assert_eq!(cluster[3].wait_end().code(), Some(4));
    for number in 0..3 {
        cluster[number].stop();
    }
}

/// Two minors of etcd in one cluster: a joiner may be one minor newer.
#[test]
fn a_joiner_may_be_one_minor_newer() {
    let (Some(older), Some(newer)) = (Etcd::find("3.5"), Etcd::find("3.6")) else { return };
    let mut cluster = Cluster::joining(&older, 2);
    cluster[0].start_ready();
    cluster[1].etcd = Some(newer.binary());
    cluster[1].start_ready();
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 2));
    cluster.stop();
}

/// After a reset of one server the others join it, once their old data and their record of the old cluster are moved
/// away.
#[test]
fn after_a_reset_of_one_the_others_join_it() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 2);
    cluster[0].start_ready();
    cluster[1].start_ready();
    cluster[1].etcdctl(&["put", "a", "1"]);
    cluster.stop();
    cluster[0].run_server_with(&["--cluster-reset"]).succeeds();
    cluster[0].start_ready();
    for name in ["db/etcd", "cluster.json"] {
        let path = cluster[1].server_dir().join(name);
        std::fs::rename(&path, path.with_extension("old")).unwrap();
    }
    cluster[1].start_ready();
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 2));
    assert_eq!(cluster[1].etcdctl(&["get", "a", "--print-value-only"]), "1\n");
    let ids = cluster.all(|node| {
        eventually("a cluster id", || node.status_json()["member"]["cluster_id"].as_str().map(str::to_owned))
    });
    assert_eq!(ids[0], ids[1]);
    cluster.stop();
}
