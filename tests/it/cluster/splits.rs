//! Resets and restores whose steps are run in the wrong order, on too many servers, or behind a network partition.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_base::error::{ActionCondition, AdvisedAction, ErrorCode};

use super::join::wait_for_voters;
use super::refused::replace;
use crate::kit::external::ExternalCluster;
use crate::kit::s3::{Fault, Store};
use crate::kit::{self, Cluster, Etcd, Node, Notifications, Ran, TOKEN, delete_dir, eventually};

const RESTORE_GOOD: [&str; 2] = ["--cluster-reset", "--cluster-reset-restore-path=good"];

pub(super) fn get(node: &Node, key: &str) -> String {
    node.etcdctl(&["get", key, "--print-value-only"]).trim().to_owned()
}

pub(super) fn in_one_line(ran: &Ran) -> String {
    format!("{} {}", ran.out, ran.err).split_whitespace().collect::<Vec<_>>().join(" ")
}

fn restore_file(node: &Node, file: &Path) {
    node.run_server_with(&["--cluster-reset", &format!("--cluster-reset-restore-path={}", file.display())]).succeeds();
}

/// Waits until all servers are voters of one cluster in which `key` has `value`.
#[track_caller]
pub(super) fn assert_one_cluster(cluster: &mut Cluster, value: &str) {
    let size = cluster.nodes().len();
    cluster.all_mut(Node::wait_ready);
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, size));
    assert_eq!(cluster.all(|node| get(node, "key")), vec![value; size]);
}

/// Returns three stopped servers whose `key` is `bad`. It is `good` in the snapshot of that name on node1.
fn stopped_after_a_mistake(mut cluster: Cluster) -> Cluster {
    cluster.start_ready();
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
    cluster[0].etcdctl(&["put", "key", "good"]);
    cluster[0].quorate(&["backup", "--name=good"]).succeeds();
    cluster[0].etcdctl(&["put", "key", "bad"]);
    cluster.stop();
    cluster
}

/// Copies the snapshot `name` from `node` to a file of its own.
fn exported(node: &Node, name: &str) -> PathBuf {
    let file = node.dir.path().join(format!("{name}.db"));
    node.quorate(&["etcd-snapshot", "export", name, file.to_str().unwrap()]).succeeds();
    file
}

fn conflict_advice(node: &Node) -> Vec<AdvisedAction> {
    let problems = node.status_json()["problems"].take();
    let conflict = problems.as_array().unwrap().iter().find(|problem| problem["code"] == "cluster-conflict").unwrap();
    serde_json::from_value(conflict["actions"].clone()).unwrap()
}

/// Starts node2 and node3, which get a write, and then node1. Returns the advice with which node1 waits.
pub(super) fn start_in_the_wrong_order(cluster: &mut Cluster) -> Vec<AdvisedAction> {
    cluster[1].start();
    cluster[2].start_ready();
    cluster[1].wait_ready();
    cluster[1].etcdctl(&["put", "late", "acknowledged"]);

    cluster[0].start();
    cluster[0].wait_blocked(&["node2", "node3"])
}

#[test]
fn restored_server_waits_for_a_choice_and_can_join_the_previous_cluster() {
    let mut cluster = stopped_after_a_mistake(Cluster::joining(&Etcd::usual(), 3));
    let restored = cluster[0].run_server_with(&RESTORE_GOOD);
    assert!(in_one_line(&restored).contains("only after this server"), "{restored:#?}");
    std::fs::remove_file(cluster[0].server_dir().join("db/reset-flag")).unwrap();

    let systemd = Notifications::of(&mut cluster[0]);
    let advice = start_in_the_wrong_order(&mut cluster);
    let line = systemd.wait_status("--rejoin");
    assert!(line.contains("--cluster-reset --force") && !systemd.is_ready(), "{line}");
    cluster[0].wait_event("rejoin-waiting", &["cluster-conflict", "--rejoin", "--cluster-reset --force"]);
    cluster[0].quorate(&["restore", "--yes"]).fails(ErrorCode::ClusterConflict, &["--rejoin"]);

    // An operator must be able to copy the command from a line of its own.
    let status = cluster[0].quorate(&["status"]);
    let is_command = |line: &str| line.trim().starts_with("systemctl stop") && line.ends_with("quorate-server");
    assert!(status.err.lines().any(is_command), "{status:#?}");

    // The previous cluster has a write that node1 lacks, so neither its absence nor a restart ends the wait.
    cluster.stop();
    cluster[0].run_server_with(&["--dry-run"]).fails(ErrorCode::ClusterConflict, &["node2"]);
    cluster[0].run_server_with(&RESTORE_GOOD).fails(ErrorCode::ClusterConflict, &["node2"]);
    cluster[0].run_server_with(&["--rejoin"]).fails(ErrorCode::ServerUnreachable, &["Nothing was changed"]);
    cluster[0].start();
    cluster[0].wait_blocked(&["node2", "node3"]);
    assert!(!cluster[0].has_event("data-resumed"));

    // Rejoining the waiting server does not end its wait.
    let rejoin = cluster[1].run_server_with(&["--rejoin", "--dry-run"]);
    rejoin.succeeds();
    assert!(in_one_line(&rejoin).contains("node1 is not serving"), "{rejoin:#?}");

    // The waiting server keeps nobody else from starting.
    cluster[1].start();
    cluster[2].start_ready();
    cluster[1].wait_ready();
    cluster.keep_side(0, &advice, ActionCondition::KeepOtherSide);
    assert_one_cluster(&mut cluster, "bad");
    assert_eq!(get(&cluster[0], "late"), "acknowledged");
    cluster[0].wait_healthy();
    cluster.stop();
}

#[test]
fn operator_keeps_the_restored_data_and_the_bucket_follows() {
    let store = Store::start();
    let config = store.config_without("timeout");
    let mut cluster = stopped_after_a_mistake(Cluster::founding(&Etcd::usual(), 3).with(|node| node.config(&config)));
    let restore = ["restore", "good", "--yes", "--exclude=node2,node3"];
    Ran::of(&cluster[0].with_server_flags(&restore).output().unwrap()).succeeds();

    let advice = start_in_the_wrong_order(&mut cluster);
    cluster[1].quorate(&["backup"]).succeeds();
    cluster.keep_side(0, &advice, ActionCondition::KeepThisSide);
    assert_one_cluster(&mut cluster, "good");
    cluster[1].hint(ErrorCode::WritesNotInCluster, "");

    cluster[0].quorate(&["backup"]).succeeds();
    cluster.stop();
    let mut new_machine = Node::new(&Etcd::usual()).config(&config).arg(&format!("--token={TOKEN}"));
    Ran::of(&new_machine.with_server_flags(&["restore", "--yes"]).output().unwrap()).succeeds();
    new_machine.start_ready();
    assert_eq!([get(&new_machine, "key"), get(&new_machine, "late")], ["good", ""]);
    new_machine.stop();
}

#[test]
fn kept_reset_names_the_command_that_settles_the_bucket() {
    let store = Store::start();
    let config = store.config_without("timeout");
    let mut cluster = stopped_after_a_mistake(Cluster::joining(&Etcd::usual(), 3).with(|node| node.config(&config)));
    cluster[0].run_server_with(&["--cluster-reset"]).succeeds();

    let advice = start_in_the_wrong_order(&mut cluster);
    cluster[1].quorate(&["backup"]).succeeds();
    cluster.keep_side(0, &advice, ActionCondition::KeepThisSide);
    assert_one_cluster(&mut cluster, "bad");
    assert_eq!(get(&cluster[1], "late"), "");
    cluster[0].abandon_conflicts(ErrorCode::EtcdWentBack);
    cluster.stop();
}

/// node2 and node3 would keep their data, and serve beside node1 as soon as node3 is back.
#[test]
fn one_server_that_has_served_since_the_restore_blocks_the_restored_server() {
    let mut cluster = stopped_after_a_mistake(Cluster::joining(&Etcd::usual(), 3));
    cluster[0].run_server_with(&RESTORE_GOOD).succeeds();
    cluster[1].start();
    cluster[2].start_ready();
    cluster[1].wait_ready();
    cluster[1].etcdctl(&["put", "late", "acknowledged"]);
    cluster[2].stop();
    cluster[1].stop();

    // A server that does not respond yet cannot block node1.
    cluster[1].start();
    cluster[1].wait_event("data-resumed", &[]);
    cluster[0].start();
    let advice = cluster[0].wait_blocked(&["node2"]);

    cluster[2].start_ready();
    cluster.keep_side(0, &advice, ActionCondition::KeepOtherSide);
    assert_one_cluster(&mut cluster, "bad");
    assert_eq!(get(&cluster[0], "late"), "acknowledged");
    cluster.stop();
}

/// A playbook is run again, after its first run has started the other servers too early.
#[test]
fn repeated_restore_replaces_the_writes_since_the_first_attempt() {
    let mut cluster = stopped_after_a_mistake(Cluster::joining(&Etcd::usual(), 3));
    cluster[0].run_server_with(&RESTORE_GOOD).succeeds();
    cluster[1].start();
    cluster[2].start_ready();
    cluster[2].etcdctl(&["put", "key", "worse"]);
    cluster.stop();

    std::fs::remove_file(cluster[0].server_dir().join("db/reset-flag")).unwrap();
    cluster[0].run_server_with(&RESTORE_GOOD).succeeds();
    cluster.start_in_order();
    assert_one_cluster(&mut cluster, "good");
    cluster[2].hint(ErrorCode::WritesNotInCluster, "");
    cluster.stop();
}

#[test]
fn same_snapshot_on_every_server_ends_as_one_cluster() {
    let mut cluster = stopped_after_a_mistake(Cluster::joining(&Etcd::usual(), 3));
    let file = exported(&cluster[0], "good");

    for starts_together in [true, false] {
        cluster.all(|node| restore_file(node, &file));
        if starts_together {
            cluster.start_ready();
        } else {
            for number in [2, 0, 1] {
                cluster[number].start_ready();
            }
        }
        assert_one_cluster(&mut cluster, "good");

        for node in cluster.nodes() {
            node.wait_healthy();
            let has_previous_data = |dir: &PathBuf| {
                node.quorate(&["etcd-snapshot", "get", dir.to_str().unwrap(), "key"]).out.contains("bad")
            };
            assert!(node.retire().iter().any(has_previous_data), "{}", node.name);
        }
        cluster[1].etcdctl(&["put", "key", "bad"]);
        cluster.stop();
    }
}

/// Each of these machines creates its own CAs, so they can only recognize each other by the token.
#[test]
fn snapshot_of_plain_etcd_on_every_new_machine_ends_as_one_cluster() {
    let mut plain = ExternalCluster::plain(&Etcd::usual(), 1);
    plain.start();
    plain.put("key", "imported");
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("snapshot.db");
    plain.etcdctl(0, &["snapshot", "save", file.to_str().unwrap()]).succeeds();
    plain.kill_all();

    let mut cluster = Cluster::founding(&Etcd::usual(), 3);
    cluster.all(|node| restore_file(node, &file));
    cluster.start_ready();
    assert_one_cluster(&mut cluster, "imported");
    cluster.nodes().iter().for_each(Node::wait_healthy);
    cluster.stop();
}

#[test]
fn of_different_data_one_serves_and_the_operator_can_choose_the_other() {
    let mut cluster = stopped_after_a_mistake(Cluster::founding(&Etcd::usual(), 3));
    cluster[0].run_server_with(&RESTORE_GOOD).succeeds();
    cluster[1].run_server_with(&["--cluster-reset"]).succeeds();

    cluster[1].start_ready();
    let refusal = cluster[0].run_server_with(&["--log-format=json"]).report().unwrap();
    assert_eq!(refusal.code, ErrorCode::ClusterConflict);

    cluster.keep_side(0, &refusal.actions, ActionCondition::KeepThisSide);
    cluster[2].start();
    assert_one_cluster(&mut cluster, "good");
    cluster.stop();
}

/// Three clusters can still come from servers that cannot reach each other.
#[test]
fn three_clusters_are_reported_everywhere_and_the_advice_merges_them() {
    let Some(cluster) = Cluster::independent_in_network(&Etcd::usual(), 3) else { return };
    let mut cluster = stopped_after_a_mistake(cluster.with_founders());
    let file = exported(&cluster[0], "good");

    cluster.network().isolate(0);
    cluster.network().isolate(1);
    cluster.all(|node| restore_file(node, &file));
    cluster.start_ready();
    cluster[1].etcdctl(&["put", "key", "chosen"]);
    cluster.network().heal();
    for node in cluster.nodes() {
        node.hint(ErrorCode::ClusterConflict, "2 different clusters");
    }

    for command in [&["backup"][..], &["backups"], &["undelete", "a"], &["revert", "a"], &["restore", "--dry-run"]] {
        let ran = cluster[1].quorate(command);
        assert!(in_one_line(&ran).contains("(code: cluster-conflict)"), "{command:?}: {ran:#?}");
    }

    let refused = cluster[0].run_server_with(&["--rejoin", "--yes"]);
    refused.fails(ErrorCode::ClusterConflict, &["first stop quorate"]);
    assert!(!refused.err.contains("--rejoin"), "{refused:#?}");

    let actions = conflict_advice(&cluster[1]);
    cluster.keep_side(1, &actions, ActionCondition::KeepThisSide);
    assert_one_cluster(&mut cluster, "chosen");
    cluster.stop();
}

#[test]
fn split_is_reported_by_the_side_that_does_not_know_the_other() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 2).with(|node| node.env("QUORATE_TEST_LIVES_MS", "3600000"));
    cluster[0].start_ready();
    cluster[0].etcdctl(&["put", "key", "good"]);
    cluster[0].quorate(&["backup", "--name=good"]).succeeds();

    let path = format!("--cluster-reset-restore-path={}", exported(&cluster[0], "good").display());
    cluster[1].run_server_with(&["--cluster-reset", &path, "--force"]).succeeds();
    cluster[1].start_ready();
    cluster[1].hint(ErrorCode::ClusterConflict, "node1");
    cluster[0].hint(ErrorCode::ClusterConflict, "node2");
    cluster[1].etcdctl(&["put", "key", "chosen"]);

    let advice = conflict_advice(&cluster[0]);
    cluster.keep_side(0, &advice, ActionCondition::KeepOtherSide);
    assert_one_cluster(&mut cluster, "chosen");
    cluster.stop();
}

/// These events look like a split to a recovered server, but none of them may leave it waiting.
#[test]
fn harmless_events_never_block_a_recovered_server() {
    let mut cluster = stopped_after_a_mistake(Cluster::founding(&Etcd::usual(), 3));

    // One server of the previous cluster is running without a quorum, and another is unreachable.
    cluster[0].run_server_with(&RESTORE_GOOD).succeeds();
    cluster[1].start();
    cluster[1].wait_event("data-resumed", &[]);
    cluster[0].start_ready();

    // A server that has served restarts after a crash, even if its reset flag is back.
    cluster[0].etcdctl(&["put", "key", "newer"]);
    cluster[2].start();
    assert_one_cluster(&mut cluster, "newer");
    cluster[0].kill_launcher();
    std::fs::write(cluster[0].server_dir().join("db/reset-flag"), "").unwrap();
    cluster[0].start_ready();

    // All servers start at the same moment, and one of them has lost its disk.
    cluster.stop();
    cluster[0].run_server_with(&RESTORE_GOOD).succeeds();
    delete_dir(&cluster[2].data_dir);
    cluster.start_ready();
    assert_one_cluster(&mut cluster, "good");

    // `server` also lists an unrelated cluster with another token.
    cluster.stop();
    cluster[0].run_server_with(&RESTORE_GOOD).succeeds();
    delete_dir(&cluster[2].data_dir);
    cluster[2].args.retain(|arg| !arg.starts_with("--server="));
    cluster[2].args.push("--cluster-init".into());
    replace(&mut cluster[2], "token", "the-token-of-another-cluster");
    cluster[2].start_ready();
    cluster[0].start_ready();

    assert!(!cluster[0].log().contains("would split the cluster"));
    cluster.stop();
}

/// Runs `checks` on node3, while a client keeps writing to node1.
fn while_writing(cluster: &mut Cluster, checks: impl FnOnce(&mut Node) + Send) {
    let [majority, _, minority] = cluster.nodes_mut() else { panic!("three servers are needed") };
    let is_writing = AtomicBool::new(true);

    std::thread::scope(|scope| {
        scope.spawn(|| {
            while is_writing.load(Ordering::Relaxed) {
                majority.quorate(&["etcdctl", "put", "key", "majority", &majority.own_endpoint()]);
                majority.quorate(&["backups"]);
                // This paces the writes, and waits for nothing.
                std::thread::sleep(Duration::from_millis(500));
            }
        });
        let checked = scope.spawn(|| checks(minority)).join();
        is_writing.store(false, Ordering::Relaxed);
        checked.unwrap();
    });
}

#[test]
fn minority_is_not_recovered_while_the_bucket_gains_writes() {
    let store = Store::start();
    let Some(cluster) = Cluster::independent_in_network(&Etcd::usual(), 3) else { return };
    cluster.network().share_loopback(store.address);
    let config = store.config_without("timeout");
    let mut cluster =
        cluster.with_joiners().with(|node| node.config(&config).env("QUORATE_TEST_LATE_WRITES_MS", "500"));
    cluster.start_in_order();
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
    cluster[2].etcdctl(&["put", "key", "good"]);
    cluster[2].quorate(&["backup", "--name=good"]).succeeds();
    let exclude = "--exclude=node1,node2";

    cluster.network().isolate(2);
    while_writing(&mut cluster, |minority| {
        minority.hint(ErrorCode::NoQuorum, "do not recover");
        let status = minority.quorate(&["status"]);
        assert!(in_one_line(&status).contains("archived a write"), "{status:#?}");
        let plan = minority.quorate(&["restore", "good", "--dry-run"]);
        assert!(in_one_line(&plan).contains("archived a write"), "{plan:#?}");

        let online = minority.quorate(&["restore", "good", "--yes", exclude]);
        online.fails(ErrorCode::ClusterHasQuorum, &["--accept-loss"]);
        minority.run_server_with(&["--cluster-reset", "--yes"]).fails(ErrorCode::ClusterHasQuorum, &["--force"]);
    });

    // node3 is reset while all servers are stopped, but the majority starts first.
    cluster.stop();
    cluster[2].env.push(("QUORATE_TEST_BUCKET_WATCH_MS".into(), "1000".into()));
    cluster[2].run_server_with(&["--cluster-reset"]).succeeds();
    cluster[2].env.pop();
    let reset_at = std::time::SystemTime::now();
    cluster[0].start();
    cluster[1].start_ready();
    while_writing(&mut cluster, |minority| {
        eventually("a write well after the reset", || {
            let uploads = kit::files_under(&store.path("prod/.changes"));
            let newest = uploads.iter().filter_map(|path| path.metadata().ok()?.modified().ok()).max()?;
            (newest > reset_at + Duration::from_secs(20)).then_some(())
        });
        minority.start();
        minority.wait_blocked(&[]);
    });
    cluster[2].stop();
    cluster[2].run_server_with(&["--undo-reset"]).succeeds();

    // A bucket that does not respond stops nothing, and neither do writes that have ended.
    cluster.stop();
    store.inject(Fault::Delay(Duration::from_secs(3600)), 0, usize::MAX, |_| true);
    let plan = cluster[2].run_server_with(&["--cluster-reset", "--dry-run", "--force"]);
    assert!(!plan.succeeds().contains("archived a write"), "{plan:#?}");
    store.heal();
    cluster[2].env.push(("QUORATE_TEST_BUCKET_WATCH_MS".into(), "3000".into()));
    cluster[2].run_server_with(&["--cluster-reset"]).succeeds();
}
