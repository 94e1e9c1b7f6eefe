//! The archive stays within its limits, and gives way to everything else.

use std::fmt::Write as _;
use std::process::Stdio;

use quorate_base::error::ErrorCode;

use super::{archive_dir, archiving, flush, get, json, put, segments, start_archiving, value_at, wait_restorable};
use crate::kit::{Etcd, FaultHold, Mount, Node, eventually};

/// Returns about 100 KB of text that compresses to no less than half.
pub(super) fn noise(seed: u64) -> String {
    (0..6400)
        .fold((seed, String::new()), |(state, mut text), _| {
            let next = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            write!(text, "{:016x}", next ^ (next >> 29)).unwrap();
            (next, text)
        })
        .1
}

#[test]
fn the_size_limit_shortens_the_window() {
    let mut node = archiving(Node::new(&Etcd::usual())).config("etcd-archive-max-size: 1MiB\n");
    start_archiving(&mut node);
    let first = put(&node, "key", "first");
    for round in 0..10 {
        (0..4).for_each(|number| _ = put(&node, "key", &noise(round * 4 + number)));
        let current = put(&node, "round", &round.to_string());
        flush(&node);
        node.etcdctl(&["compaction", &current.to_string()]);
        wait_restorable(&node);
    }
    let size = || {
        segments(&archive_dir(&node)).iter().filter_map(|path| path.metadata().ok()).map(|one| one.len()).sum::<u64>()
    };
    eventually("pruning", || (size() <= 1 << 20).then_some(()));
    get(&node, &format!("@{first}"), "key").fails(ErrorCode::ArchiveGap, &[]);
    node.wait_event("archive-shortened", &["etcd-archive-max-size"]);
    eventually("the newest round", || (get(&node, "@latest", "round").out == "9\n").then_some(()));
    assert_eq!(json(&node, &["ls"])["items"].as_array().unwrap().len(), 0, "bases are not listed");
    node.stop();
}

#[test]
fn the_archive_leaves_room_on_a_small_disk() {
    let node = archiving(Node::new(&Etcd::usual())).env("QUORATE_TEST_ARCHIVE_DELAY_MS", "0");
    let dir = node.dir.path().join("small");
    let Some(disk) = Mount::tmpfs(&dir, "size=200m,mode=700") else { return };
    let mut node = node.config(&format!("etcd-snapshot-dir: {}\netcd-archive-interval: 1s\n", dir.display()));
    node.start_serving();
    node.hint(ErrorCode::ArchiveBehind, "free up space");
    node.quorate(&["etcd-snapshot", "save"]).succeeds();
    assert!(node.is_serving() && !dir.join(".changes").exists());
    disk.remount("size=900m");
    put(&node, "key", "value");
    wait_restorable(&node);
    assert_eq!(value_at(&node, "@latest", "key"), "value");
    node.stop();
}

/// A brief shortage must not erase the archive, and recording must resume as soon as there is space again.
#[test]
fn low_disk_space_only_costs_history_if_that_helps() {
    let node = Node::new(&Etcd::usual()).env("QUORATE_TEST_ARCHIVE_WARNED_MS", "120000");
    let dir = node.dir.path().join("small");
    let Some(disk) = Mount::tmpfs(&dir, "size=900m,mode=700") else { return };
    let mut node = node.config(&format!("etcd-snapshot-dir: {}\netcd-archive-interval: 1s\n", dir.display()));
    start_archiving(&mut node);
    let first = format!("@{}", put(&node, "key", "first"));
    wait_restorable(&node);
    put(&node, "key", "second");
    wait_restorable(&node);

    disk.remount("size=250m");
    put(&node, "key", "missed");
    node.wait_code(ErrorCode::ArchiveDiskLow, &[]);
    put(&node, "key", "missed too");
    let current = put(&node, "key", "compacted");
    node.etcdctl(&["compaction", &current.to_string()]);
    disk.remount("size=900m");
    wait_restorable(&node);
    node.wait_resolved(ErrorCode::ArchiveDiskLow);
    assert_eq!([value_at(&node, &first, "key"), value_at(&node, "@latest", "key")], ["first", "compacted"]);
    assert!(node.has_event("archive-skipped") && !node.has_event("archive-shortened"));

    // Padding makes the oldest segment worth deleting, without the cost of writing that much to etcd.
    node.stop();
    let oldest = segments(&dir.join(".changes")).remove(0);
    std::fs::write(&oldest, vec![0; 50 << 20]).unwrap();
    disk.remount("size=300m");
    node.start_ready();
    node.wait_event("archive-shortened", &["free-space", "first_revision="]);
    put(&node, "key", "last");
    wait_restorable(&node);
    assert!(!oldest.exists());
    assert_eq!(value_at(&node, "@latest", "key"), "last");
    node.stop();
}

#[test]
fn a_base_gives_way_to_a_snapshot_and_an_idle_archive_writes_nothing() {
    // The base stays held unless the save cancels it.
    let hold = FaultHold::new();
    let fault = format!("snapshot::received=1*{}", hold.action());
    let node = archiving(Node::new(&Etcd::usual())).env("FAILPOINTS", &fault);
    let mut node = node.config("etcd-archive-interval: 1s\n");
    node.start_serving();
    hold.wait_reached();
    node.quorate(&["etcd-snapshot", "save"]).succeeds();
    wait_restorable(&node);
    let files = segments(&archive_dir(&node));
    node.etcdctl(&["lease", "grant", "5"]);
    eventually("the lease to expire", || node.etcdctl(&["lease", "list"]).starts_with("found 0").then_some(()));
    assert_eq!(segments(&archive_dir(&node)), files);
    node.stop();
}

#[test]
fn an_archive_that_is_turned_off_expires() {
    let mut node = archiving(Node::new(&Etcd::usual())).with_clock(-8 * 86_400);
    start_archiving(&mut node);
    put(&node, "secret", "value");
    node.stop();
    node = node.config("etcd-archive: false\n");
    node.set_clock(0);
    node.start_ready();
    let is_empty = || std::fs::read_dir(archive_dir(&node).join("bases/.metadata")).unwrap().next().is_none();
    eventually("the files to be deleted", || (is_empty() && segments(&archive_dir(&node)).is_empty()).then_some(()));
    get(&node, "@latest", "secret").fails(ErrorCode::NoArchive, &[]);
    node.stop();
}

#[test]
fn segment_that_is_pruned_during_a_listing_is_no_error() {
    let mut node = archiving(Node::new(&Etcd::usual()));
    start_archiving(&mut node);
    for key in ["first", "second"] {
        put(&node, key, "value");
        flush(&node);
    }
    node.stop();

    let hold = FaultHold::new();
    let mut command = node.quorate_command(&["etcd-snapshot", "changes"]);
    command.env("FAILPOINTS", hold.at("archive::read")).stdout(Stdio::piped()).stderr(Stdio::piped());
    let listing = command.spawn().unwrap();

    hold.wait_reached();
    std::fs::remove_file(&segments(&archive_dir(&node))[0]).unwrap();
    hold.release();
    let listed = listing.wait_with_output().unwrap();
    assert!(listed.status.success() && String::from_utf8_lossy(&listed.stdout).contains("second"), "{listed:?}");
}
