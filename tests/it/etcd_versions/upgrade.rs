//! A cluster moves between the embedded versions while clients write.

use std::fs;
use std::path::Path;

use quorate_base::error::ErrorCode;

use super::{running_minor, set_version, with_embedded};
use crate::cluster::join::wait_for_voters;
use crate::kit::{self, Cluster, Etcd, Node, Writer, embedded_executable, eventually_or};

#[track_caller]
fn assert_all_run(cluster: &Cluster, minor: &str) {
    cluster.all(|node| wait_for_voters(node, 3));
    assert_eq!(cluster.all(running_minor), [minor; 3]);
}

/// Repeats `upgrade-check` until it passes, because a cluster needs a moment to notice that it is healthy again.
#[track_caller]
fn wait_until_ready_for_upgrade(node: &Node) {
    let check = || node.quorate(&["upgrade-check"]);
    eventually_or(|| format!("{:?}", check()), || (check().code == Some(0)).then_some(()));
}

/// Wipes the last server, which then joins again with nothing but its configuration.
fn replace_server(cluster: &mut Cluster) {
    cluster[2].stop();
    fs::remove_dir_all(&cluster[2].data_dir).unwrap();
    cluster[2].start_ready();
}

/// Follows the manual's steps for the upgrade from 3.5 to 3.6.
fn upgrade_etcd(cluster: &Cluster) {
    cluster[0].quorate(&["etcd-snapshot", "save"]).succeeds();
    cluster.all(|node| set_version(node, "3.6"));
    wait_until_ready_for_upgrade(&cluster[0]);
    cluster[0].quorate(&["rolling-restart"]).succeeds();
    assert_all_run(cluster, "3.6");
}

#[test]
fn cluster_is_upgraded_and_downgraded_with_one_setting() {
    let Some(executable) = embedded_executable() else { return };
    let mut cluster = Cluster::joining(&Etcd::usual(), 3).with(|node| with_embedded(node, &executable));
    set_version(&cluster[0], "3.5");
    cluster.start_in_order();
    set_version(&cluster[0], "");
    assert_all_run(&cluster, "3.5");
    let writer = Writer::start(cluster.all(Node::access), 57);
    writer.wait_for_more(50);
    cluster[0].wait_resolved(ErrorCode::NoFailureTolerated);
    let status = cluster[0].status_json();
    assert!(status["etcd"]["available_upgrade"].as_str().unwrap().starts_with("3.6."), "{status}");
    assert!(cluster[0].quorate(&["status"]).out.contains("3.6"));

    set_version(&cluster[0], "3.6");
    let check = cluster[0].quorate(&["upgrade-check", "-o", "json"]);
    let forgotten = check.out.lines().filter(|line| line.contains("etcd-version differs"));
    assert_eq!((check.code, forgotten.count()), (Some(1), 2), "{check:?}");
    assert!(cluster[1].quorate(&["upgrade-check"]).out.contains("node1: this server would run etcd 3.6"));

    // The contacted server is upgraded first, which must not upgrade a server that joins.
    cluster[0].stop();
    cluster[0].start_ready();
    cluster[0].hint(ErrorCode::EtcdMinorsDiffer, "etcd-version");
    replace_server(&mut cluster);
    assert_eq!(cluster.all(running_minor), ["3.6", "3.5", "3.5"]);
    upgrade_etcd(&cluster);
    for node in cluster.nodes() {
        assert!(node.quorate(&["etcd-snapshot", "ls"]).succeeds().contains("pre-upgrade-"));
        assert!(node.status_json()["etcd"]["available_upgrade"].is_null());
    }
    writer.wait_for_more(50);

    // etcd rejects the request until it has raised the version of the cluster.
    let enable = || cluster[0].quorate(&["etcdctl", "--", "downgrade", "enable", "3.5"]);
    eventually_or(|| format!("{:?}", enable()), || (enable().code == Some(0)).then_some(()));
    cluster.all(|node| set_version(node, "3.5"));
    wait_until_ready_for_upgrade(&cluster[0]);
    cluster[0].quorate(&["rolling-restart"]).succeeds();
    assert_all_run(&cluster, "3.5");
    writer.wait_for_more(50);
    writer.stop().verify(&cluster[2].access());
    cluster.stop();
}

/// Replaces the executable at `installed`, as a package manager does.
fn install(executable: &Path, installed: &Path) {
    let new = installed.with_extension("new");
    fs::copy(executable, &new).unwrap();
    fs::rename(new, installed).unwrap();
}

#[test]
#[ignore = "needs the released executable; make soak builds it"]
fn released_cluster_keeps_its_etcd_until_it_is_upgraded() {
    let Some(current) = embedded_executable() else { return };
    let released = kit::target().join("released/892be88e/quorate");
    let Some(outdated) = Etcd::outdated().filter(|_| released.exists()) else {
        return kit::skip("the released executable or its etcd is missing (make soak builds them)");
    };
    let dir = tempfile::tempdir().unwrap();
    let installed = dir.path().join("quorate");
    install(&released, &installed);
    let mut embed = std::process::Command::new("packaging/embed.sh");
    assert!(embed.arg(&installed).arg(outdated.binary().parent().unwrap()).status().unwrap().success());
    let mut cluster =
        Cluster::founding(&outdated, 3).with(|node| with_embedded(node, &installed).with_default_timing());
    cluster.start_ready();
    assert_all_run(&cluster, "3.5");
    let writer = Writer::start(cluster.all(Node::access), 57).at_full_rate();
    writer.wait_for_more(200);

    cluster[0].quorate(&["etcd-snapshot", "save"]).succeeds();
    install(&current, &installed);
    wait_until_ready_for_upgrade(&cluster[0]);
    cluster[0].quorate(&["rolling-restart"]).succeeds();
    assert_all_run(&cluster, "3.5");
    assert!(cluster.all(|node| node.status_json()["etcd"]["available_upgrade"].is_string()) == [true; 3]);
    writer.wait_for_more(200);

    replace_server(&mut cluster);
    assert_all_run(&cluster, "3.5");
    upgrade_etcd(&cluster);
    cluster.all(|node| set_version(node, ""));
    replace_server(&mut cluster);
    assert_all_run(&cluster, "3.6");
    writer.wait_for_more(200);
    let ledger = writer.stop();
    println!("{} writes, longest gap {:?}", ledger.acknowledged, ledger.longest_gap);
    cluster.all(|node| ledger.verify(&node.access()));
    cluster.stop();
}
