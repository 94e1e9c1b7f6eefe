//! Rollbacks after which clients write past the lost revisions before the servers have compared etcd with the backups.

use std::time::Duration;

use etcd_client::{Client, CompactionOptions};
use quorate_base::clock;
use quorate_base::error::ErrorCode;
use quorate_plan::archive::clock::CLOCK_TOLERANCE_MS;

use super::copies::{original_and_copy, write};
use super::{archiving, flush, start_archiving};
use crate::kit::s3::Store;
use crate::kit::{Cluster, Etcd, Node, copy_dir, delete_dir, eventually};
use crate::recovery::{json, restore, value};
use crate::restore::save;

const SURVEY_DELAY: &str = "QUORATE_TEST_SURVEY_DELAY_MS";

fn take_image(node: &Node) {
    copy_dir(&node.etcd_dir(), &node.dir.path().join("image"));
}

fn boot_image(node: &Node) {
    delete_dir(node.etcd_dir());
    copy_dir(&node.dir.path().join("image"), &node.etcd_dir());
}

/// Waits for longer than the servers' clocks may differ, so that the order of a backup and a start is certain.
fn wait_out_clock_tolerance() {
    let until = clock::now() + Duration::from_millis(CLOCK_TOLERANCE_MS + 100);
    eventually("a later time", || (clock::now() > until).then_some(()));
}

/// The rollback only shows once the last member has started. A snapshot from before that is not part of the loss.
#[test]
fn cluster_without_an_archive_reports_a_rollback_that_clients_have_overtaken() {
    let mut cluster = Cluster::founding(&Etcd::usual(), 3).with(|node| node.arg("--etcd-archive=false"));
    cluster.start_ready();
    write(&cluster[0], 1, "shared");
    cluster.stop();
    cluster.all(take_image);

    cluster.start_ready();
    let lost = write(&cluster[0], 10, "lost");
    let snapshot = save(&cluster[0]);
    cluster.stop();
    cluster.all(boot_image);
    wait_out_clock_tolerance();

    let mut cluster = cluster.with(|node| node.env(SURVEY_DELAY, "10000"));
    cluster.nodes_mut()[..2].iter_mut().for_each(Node::start);
    cluster.nodes_mut()[..2].iter_mut().for_each(Node::wait_ready);
    assert!(write(&cluster[0], 20, "since") > lost);

    wait_out_clock_tolerance();
    save(&cluster[0]);
    cluster[2].start_ready();
    cluster[0].hint(ErrorCode::EtcdWentBack, &snapshot);

    let plan = json(&cluster[0].quorate(&["restore", &snapshot, "--dry-run", "-ojson"]));
    assert!(plan["lost_revisions"].is_null(), "{plan:#}");
    cluster.stop();
}

/// The archive has no segments to compare, because it was off when the writes were lost.
#[test]
fn new_archive_reports_an_overtaken_rollback_behind_a_local_snapshot() {
    let mut node = archiving(Node::new(&Etcd::usual())).config("etcd-archive: false\n");
    node.start_ready();
    write(&node, 1, "shared");
    node.stop();
    take_image(&node);

    node.start_ready();
    let lost = write(&node, 3, "lost");
    let snapshot = save(&node);
    node.stop();
    boot_image(&node);
    wait_out_clock_tolerance();

    let mut node = node.arg("--etcd-archive=true").env(SURVEY_DELAY, "5000");
    node.start_ready();
    assert!(write(&node, 6, "since") > lost);
    node.hint(ErrorCode::EtcdWentBack, &snapshot);
    node.stop();
}

/// The local archive has gone back with the disk, and the bucket only has snapshots.
#[test]
fn archive_reports_an_overtaken_rollback_behind_a_snapshot_in_the_bucket() {
    let store = Store::start();
    let [mut node, image] = original_and_copy(&store, &format!("{}etcd-s3-archive: false\n", store.config()));

    node.start_ready();
    let lost = write(&node, 3, "lost");
    eventually("a backup", || (node.quorate(&["backup"]).code == Some(0)).then_some(()));
    node.stop();
    delete_dir(&node.data_dir);
    copy_dir(&image.data_dir, &node.data_dir);
    wait_out_clock_tolerance();

    let mut node = node.env(SURVEY_DELAY, "5000");
    node.start_ready();
    assert!(write(&node, 6, "since") > lost);
    node.restore_conflict(ErrorCode::EtcdWentBack);
    assert_eq!(value(&node, "key"), "lost");
    node.stop();
}

#[test]
fn archive_without_a_bucket_reports_a_rollback_that_clients_have_overtaken() {
    let mut node = archiving(Node::new(&Etcd::usual()));
    start_archiving(&mut node);
    write(&node, 1, "shared");
    node.stop();
    take_image(&node);

    node.start_ready();
    let lost = write(&node, 3, "lost");
    flush(&node);
    node.stop();
    boot_image(&node);

    // Nothing compares etcd with the backups during this run.
    let mut node = node.config("etcd-archive: false\n").env(SURVEY_DELAY, "3600000");
    node.start_ready();
    assert!(write(&node, 6, "since") > lost);
    node.stop();

    let mut node = node.arg("--etcd-archive=true").env(SURVEY_DELAY, "0");
    node.start_ready();
    node.hint(ErrorCode::EtcdWentBack, "");
    node.stop();
}

/// Nothing reports this rollback, and the data ends at the snapshot's revision, so only their contents differ.
#[test]
fn plan_counts_no_changes_after_a_snapshot_that_the_data_does_not_continue() {
    for node in [Node::new(&Etcd::usual()), Node::new(&Etcd::usual()).arg("--datastore-endpoint=sqlite://")] {
        let mut node = node.arg("--etcd-archive=false").env(SURVEY_DELAY, "3600000");
        node.start_serving();
        write(&node, 1, "shared");
        let shared = save(&node);
        node.stop();
        take_image(&node);

        node.start_serving();
        let end = write(&node, 10, "lost");
        let lost = save(&node);
        node.stop();
        boot_image(&node);

        node.start_serving();
        while write(&node, 1, "since") < end {}

        let counts = |node: &Node| {
            [&shared, &lost]
                .map(|snapshot| json(&restore(node, &[snapshot, "--dry-run", "-ojson"]))["lost_revisions"].as_u64())
        };
        let online = counts(&node);
        node.stop();

        for [after_shared, after_lost] in [online, counts(&node)] {
            assert!(after_shared > Some(0));
            assert_eq!(after_lost, None);
        }

        // The compaction removes every write that differs.
        node.start_serving();
        let newest = write(&node, 1, "newest");
        let compact = async |client: &mut Client| {
            client.compact(newest, Some(CompactionOptions::new().with_physical())).await.ok()
        };
        node.access().ask(compact).unwrap();
        node.stop();

        let plan = json(&restore(&node, &[&lost, "--dry-run", "-ojson"]));
        assert!(plan["loss"]["is_minimum"] == true || plan["lost_revisions"].is_null(), "{plan:#}");
    }
}
