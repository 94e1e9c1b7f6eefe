//! Machines that are cloned, or that come back from an older image, with their cluster's bucket in their configuration.

use std::fs;

use quorate_base::clock;
use quorate_base::error::ErrorCode;
use quorate_plan::snapshot_name::taken_at;

use super::bucket::{copy_dir, uploading, uploading_config, wait_uploaded};
use super::{put, segments, wait_restorable};
use crate::kit::s3::{Fault, Seen, Store};
use crate::kit::{Cluster, Etcd, Node, TOKEN, eventually};
use crate::recovery::new_machine::{bare_machine, restore_from};

pub(super) fn machine(store: &Store) -> Node {
    let node = uploading(Node::new(&Etcd::usual()), store).arg(&format!("--token={TOKEN}"));
    node.env("QUORATE_TEST_BUCKET_CHECK_MS", "2000")
}

/// Returns a stopped server, and a stopped copy of it.
pub(super) fn original_and_copy(store: &Store, config: &str) -> [Node; 2] {
    let [mut original, copy] = [(); 2].map(|()| machine(store).config(config));
    original.start_ready();
    put(&original, "key", "shared");
    original.quorate(&["backup"]).succeeds();
    original.stop();
    copy_dir(&original.data_dir, &copy.data_dir);
    [original, copy]
}

pub(super) fn resume(node: &mut Node) {
    node.start_ready();
    wait_restorable(node);
}

pub(super) fn write(node: &Node, count: usize, value: &str) -> i64 {
    (0..count).map(|_| put(node, "key", value)).max().unwrap()
}

/// Takes a backup on a server whose disk lacks the snapshots that another copy of it has uploaded. A snapshot's name
/// ends with its second, and the bucket would reject a name from a second that the other copy has used.
pub(super) fn back_up_after_other_copy(node: &Node, store: &Store) {
    let snapshots = store.objects("prod").into_iter().filter(|name| name.starts_with("on-demand-"));
    let newest = snapshots.filter_map(|name| taken_at(&name)).max().unwrap();
    eventually("an unused second", || (clock::unix_seconds(clock::now()) > newest).then_some(()));
    node.quorate(&["backup"]).succeeds();
}

pub(super) fn timeline(node: &Node) -> String {
    node.status_json()["archive"]["timeline"].as_str().unwrap().to_owned()
}

pub(super) fn in_bucket(node: &Node, moment: &str) -> String {
    node.quorate(&["etcd-snapshot", "get", moment, "key", "--s3"]).succeeds().trim_end().to_owned()
}

/// Waits until the metrics say whether a restore on a new machine would ask or refuse.
pub fn wait_restore_blocked(node: &Node, is_blocked: bool) {
    let line = format!("quorate_restore_blocked {}", u8::from(is_blocked));
    eventually(&line, || node.http_get("/metrics")?.1.contains(&line).then_some(()));
}

pub(super) fn assert_restore_asks(store: &Store, choices: &[&str]) {
    restore_from(store, &bare_machine(), TOKEN, &[]).fails(ErrorCode::SnapshotAmbiguous, choices);
    let listed = machine(store).quorate_with(&[("QUORATE_TOKEN", TOKEN)], &["backups"]);
    let has_warned = ["ambiguous", "a restore would stop"].iter().any(|text| listed.err.contains(text));
    assert!(listed.code == Some(0) && has_warned, "{listed:#?}");
}

/// A restore must never return the clone's keys in place of the original's keys.
#[test]
fn clone_and_original_keep_separate_histories() {
    let store = Store::start();
    let [image, mut clone] = original_and_copy(&store, &uploading_config(&store));
    // The original moves to other ports, so that the clone cannot reach it.
    let mut original = machine(&store);
    copy_dir(&image.data_dir, &original.data_dir);
    resume(&mut original);
    resume(&mut clone);
    write(&clone, 8, "test");
    wait_uploaded(&clone);
    let written = write(&original, 3, "real");
    for (node, value) in [(&original, "real"), (&clone, "test")] {
        node.hint(ErrorCode::SnapshotAmbiguous, "backups abandon");
        wait_uploaded(node);
        node.wait_resolved(ErrorCode::EtcdWentBack);
        eventually("a timeline of its own", || {
            (node.quorate(&["etcd-snapshot", "get", "@latest", "key", "--s3"]).out.trim() == value).then_some(())
        });
    }
    assert!(!original.has_code(ErrorCode::EtcdWentBack));
    assert_restore_asks(&store, &[&timeline(&original), &timeline(&clone)]);
    wait_restore_blocked(&original, true);
    clone.stop();

    // The original stays on its own timeline, even if etcd's history can no longer be compared.
    let own = timeline(&original);
    original.etcdctl(&["compaction", &write(&original, 20, "real").to_string()]);
    original.stop();
    resume(&mut original);
    assert_eq!(timeline(&original), own);
    original.abandon_conflicts(ErrorCode::SnapshotAmbiguous);
    wait_restore_blocked(&original, false);
    let earlier = original.quorate(&["etcd-snapshot", "get", &format!("@{written}"), "key"]);
    assert_ne!(earlier.out.trim(), "test");
    clone = clone.config("");
    resume(&mut clone);
    clone.status().succeeds();
    clone.stop();
    original.stop();
    let mut new = bare_machine();
    restore_from(&store, &new, TOKEN, &[]).succeeds();
    new.start_ready();
    assert_eq!(new.etcdctl(&["get", "key", "--print-value-only"]).trim(), "real");
    new.stop();
}

/// Version 0.5.0 let a clone write to its original's timeline.
#[test]
fn timeline_with_two_writers_needs_a_choice() {
    let [store, other] = [(); 2].map(|()| Store::start());
    let [mut original, clone] = original_and_copy(&store, &uploading_config(&store));
    let mut clone = clone.config(&uploading_config(&other));
    let ends = [(&mut original, 2, "real"), (&mut clone, 5, "test")].map(|(node, count, value)| {
        resume(node);
        write(node, count, value);
        wait_uploaded(node);
        let end = format!("@{}:{}", write(node, count, value), timeline(node));
        node.stop();
        end
    });
    for path in segments(&other.path("prod")) {
        fs::copy(&path, store.path("prod").join(path.strip_prefix(other.path("prod")).unwrap())).unwrap();
    }
    assert_restore_asks(&store, &[&ends[0], &ends[1]]);
    let plan = restore_from(&store, &bare_machine(), TOKEN, &["--to", &ends[0], "--dry-run"]);
    assert!(!plan.succeeds().contains("no settings"), "{plan:#?}");
    assert_eq!(ends.map(|end| in_bucket(&original, &end)), ["real", "test"]);
}

/// Returns a server that has come back from an image, and lacks the value `lost`.
fn rolled_back(store: &Store, config: &str, restores: bool) -> Node {
    let [mut node, image] = original_and_copy(store, config);
    node.start_ready();
    if restores {
        node.quorate(&["restore", "latest", "--yes"]).succeeds();
    }
    write(&node, 11, "lost");
    eventually("a backup", || (node.quorate(&["backup"]).code == Some(0)).then_some(()));
    node.stop();
    copy_dir(&image.data_dir, &node.data_dir);
    node.start_ready();
    node.hint(ErrorCode::EtcdWentBack, "backups abandon");
    node
}

fn recover_lost_writes(node: &mut Node) {
    node.restore_conflict(ErrorCode::EtcdWentBack);
    assert_eq!(node.etcdctl(&["get", "key", "--print-value-only"]).trim(), "lost");
    node.stop();
}

/// A server that boots from an old image must not be healthy, and its data must not become the bucket's newest state.
#[test]
fn image_is_reported_until_its_lost_writes_are_recovered() {
    let store = Store::start();
    let mut node = rolled_back(&store, &uploading_config(&store), false);
    write(&node, 20, "since");
    node.stop();
    assert_restore_asks(&store, &[]);
    node.quorate(&["restore", "--yes"]).fails(ErrorCode::EtcdWentBack, &[]);
    node.start_ready();
    node.hint(ErrorCode::EtcdWentBack, "");
    node.quorate(&["restore", "--yes"]).fails(ErrorCode::EtcdWentBack, &[]);
    let lost = format!("@latest:{}", timeline(&node).replace("-2", "-1"));
    let plan = crate::recovery::json(&node.quorate(&["restore", &lost, "--dry-run", "-ojson"]));
    assert_eq!(plan["discards"]["prefixes"][0]["changes"], 20, "{plan}");
    assert!(plan["discards"]["complete"] == false && plan["lost_revisions"].is_null(), "{plan}");
    recover_lost_writes(&mut node);
    restore_from(&store, &bare_machine(), TOKEN, &["--dry-run"]).succeeds();
}

/// The abandoned writes may be a clone's, so only a full name or a timeline selects them, never a moment or `latest`.
#[test]
fn image_with_an_accepted_loss_does_not_select_the_lost_writes() {
    let store = Store::start();
    let mut node = rolled_back(&store, &uploading_config(&store), false);
    let lost = timeline(&node).replace("-2", "-1");
    let name = store.objects("prod").into_iter().filter(|name| name.starts_with("on-demand")).max().unwrap();
    let assert_only_by_name = |node: &Node| {
        for word in ["latest", "on-demand"] {
            node.quorate(&["restore", word, "--yes"]).fails(ErrorCode::SnapshotAmbiguous, &[&name]);
        }
        assert_eq!(in_bucket(node, &name), "lost");
    };
    assert_only_by_name(&node);
    node.abandon_conflicts(ErrorCode::EtcdWentBack);
    assert_only_by_name(&node);
    let moment = format!("@{}", super::revision(&node) + 5);
    node.quorate(&["etcd-snapshot", "get", &moment, "key"]).fails(ErrorCode::SnapshotAmbiguous, &[&lost]);
    assert_eq!(in_bucket(&node, &format!("{moment}:{lost}")), "lost");
    node.stop();
}

/// A follower must report the loss even if it listed the bucket before the record of the reset was uploaded.
#[test]
fn reset_behind_the_bucket_is_reported_by_every_server() {
    let store = Store::start();
    let mut cluster = Cluster::joining(&Etcd::usual(), 2).with(|node| uploading(node, &store));
    // The region tells the requests of the two servers apart.
    let config = format!("{}etcd-s3-region: eu-west-1\n", store.config_without("region"));
    fs::write(cluster[1].config_path(), config).unwrap();
    let (first, image) = (&mut cluster[0], machine(&store));
    first.start_ready();
    put(first, "key", "shared");
    first.stop();
    copy_dir(&first.data_dir, &image.data_dir);
    resume(first);
    write(first, 11, "lost");
    wait_uploaded(first);
    first.stop();
    copy_dir(&image.data_dir, &first.data_dir);
    let is_from_first = |seen: &Seen| seen.headers.get("authorization").is_some_and(|it| !it.contains("eu-west-1"));
    store.inject(Fault::Answer(403, "AccessDenied", "denied", Vec::new()), 0, usize::MAX, is_from_first);
    first.run_server_with(&["--cluster-reset"]).succeeds();
    cluster.nodes_mut().iter_mut().for_each(Node::start_serving);
    eventually("the follower's survey", || {
        (cluster[1].status_json()["snapshots"]["timeline_record"] == "uploaded").then_some(())
    });
    store.heal();
    cluster.all(|node| node.hint(ErrorCode::EtcdWentBack, "backups abandon"));
    cluster.stop();
}

#[test]
fn image_from_before_a_restore_is_reported() {
    let store = Store::start();
    recover_lost_writes(&mut rolled_back(&store, &uploading_config(&store), true));
}

#[test]
fn image_without_streaming_prunes_nothing_until_the_loss_is_accepted() {
    for option in ["etcd-s3-archive", "etcd-archive"] {
        let store = Store::start();
        let mut node = rolled_back(&store, &format!("{}{option}: false\n", store.config()), false);
        let snapshots = || store.objects("prod").iter().filter(|name| name.starts_with("on-demand")).count();
        back_up_after_other_copy(&node, &store);
        node.quorate(&["etcd-snapshot", "prune", "--keep-last=1", "--s3-retention=1"]).succeeds();
        assert_eq!(snapshots(), 3, "{option}");
        node.abandon_conflicts(ErrorCode::EtcdWentBack);
        node.quorate(&["etcd-snapshot", "prune", "--keep-last=1", "--s3-retention=1"]).succeeds();
        assert_eq!(snapshots(), 1, "{option}");
        node.stop();
    }
}

/// A manual `prune` must pause during a conflict, as the server's own retention does.
#[test]
fn prune_leaves_the_bucket_alone_during_a_conflict() {
    let store = Store::start();
    let mut node = rolled_back(&store, &format!("{}etcd-s3-archive: false\n", store.config()), false);
    for _ in 0..3 {
        back_up_after_other_copy(&node, &store);
    }
    let snapshots = || store.objects("prod").iter().filter(|name| name.starts_with("on-demand")).count();
    let before = snapshots();

    let pruned = node.quorate(&["etcd-snapshot", "prune", "--keep-last=1", "--s3-retention=1"]);
    pruned.succeeds();
    assert!(pruned.err.contains("quorate backups"), "{pruned:?}");
    assert_eq!(snapshots(), before);

    // The disk keeps the newest snapshot, and the snapshot on the timeline that the other copy has continued.
    let local = super::json(&node, &["ls", "--local"]).to_string();
    assert_eq!(local.matches("\"name\":\"on-demand").count(), 2, "{local}");
    node.stop();
}

/// A snapshot in the bucket proves that writes were lost, even if it was taken before the archive was turned on.
#[test]
fn image_without_a_snapshot_from_before_the_archive_is_reported() {
    let store = Store::start();
    let [mut node, image] = original_and_copy(&store, &format!("{}etcd-archive: false\n", store.config()));
    node.start_ready();
    write(&node, 11, "lost");
    node.quorate(&["backup"]).succeeds();
    node.stop();
    copy_dir(&image.data_dir, &node.data_dir);
    node = node.config(&uploading_config(&store));
    node.start_ready();
    node.hint(ErrorCode::EtcdWentBack, "backups abandon");
    recover_lost_writes(&mut node);
}

#[test]
fn restarted_clone_uploads_nothing_before_the_record_of_its_move() {
    let store = Store::start();
    let [_original, mut clone] = original_and_copy(&store, &uploading_config(&store));
    let is_record = |seen: &Seen| seen.method == "PUT" && seen.path.contains(".timelines/");
    store.inject(Fault::Answer(403, "AccessDenied", "denied", Vec::new()), 0, usize::MAX, is_record);
    for _ in 0..2 {
        resume(&mut clone);
        write(&clone, 1, "test");
        assert_ne!(clone.quorate(&["backup"]).code, Some(0));
        clone.stop();
    }
    assert_eq!(in_bucket(&machine(&store), "latest"), "shared");
}

/// If the bucket cannot be listed at startup, new writes must not hide the rollback.
#[test]
fn image_without_an_archive_is_reported_after_it_has_overtaken_the_bucket() {
    let store = Store::start();
    let [mut node, image] = original_and_copy(&store, &format!("{}etcd-archive: false\n", store.config()));
    node.start_ready();
    write(&node, 5, "lost");
    node.quorate(&["backup"]).succeeds();
    node.stop();
    copy_dir(&image.data_dir, &node.data_dir);
    store.inject(Fault::Answer(403, "AccessDenied", "denied", Vec::new()), 0, usize::MAX, |_| true);
    node = node.env("QUORATE_TEST_CLOCK_SHIFT", "60");
    node.start_ready();
    eventually("the survey", || (node.status_json()["snapshots"]["timeline_record"] == "failed").then_some(()));
    write(&node, 10, "since");
    node.stop();
    store.heal();
    node.start_ready();
    node.hint(ErrorCode::EtcdWentBack, "backups abandon");
    node.stop();
}

/// Without the archive, another node's name on a new timeline does not prove that the timeline belongs to this cluster.
#[test]
fn image_with_another_name_is_not_followed_by_its_original() {
    let store = Store::start();
    let [mut original, clone] = original_and_copy(&store, &format!("{}etcd-archive: false\n", store.config()));
    original.start_ready();
    write(&original, 11, "real");
    original.quorate(&["backup"]).succeeds();
    original.stop();
    let mut clone = clone.arg("--node-name=clone");
    clone.start_ready();
    clone.hint(ErrorCode::EtcdWentBack, "backups abandon");
    clone.quorate(&["backup"]).succeeds();
    let theirs = clone.status_json()["snapshots"]["timeline"].clone();
    clone.stop();
    original.start_ready();
    original.hint(ErrorCode::SnapshotAmbiguous, "backups abandon");
    assert_ne!(original.status_json()["snapshots"]["timeline"], theirs);
    original.stop();
}

#[test]
fn staging_keeps_its_token_unless_the_plan_says_otherwise() {
    let store = Store::start();
    original_and_copy(&store, &uploading_config(&store));
    let mut staging = Node::new(&Etcd::usual());
    staging.start_ready();
    put(&staging, "key", "staging");
    let (token, file) = (staging.quorate(&["token", "show"]).out, staging.dir.path().join("prod.db"));
    let export = ["etcd-snapshot", "export", "@latest", file.to_str().unwrap(), "--s3"];
    machine(&store).quorate_with(&[("QUORATE_TOKEN", TOKEN)], &export).succeeds();
    staging.quorate(&["restore", file.to_str().unwrap(), "--yes"]).succeeds();
    assert_eq!(staging.etcdctl(&["get", "key", "--print-value-only"]).trim(), "shared");
    assert_eq!(staging.quorate(&["token", "show"]).out, token);
    staging.stop();
    let plan = restore_from(&store, &staging, TOKEN, &["--dry-run", "--accept-loss"]);
    assert!(plan.succeeds().contains("replaces this server's own token"), "{plan:#?}");
}
