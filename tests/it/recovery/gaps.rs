//! A server whose archive lacks changes must get them elsewhere or refuse, and never answer with outdated values.

use std::fs;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::Signal;
use quorate_base::error::ErrorCode;
use quorate_plan::archive::deletions::MAX_PAUSE_MS;

use super::{restored, three_servers, value};
use crate::archive::{
    archive_dir, archiving, flush, put, revision, segments, start_archiving, time_of, wait_restorable,
};
use crate::kit::{Etcd, Node, delete_dir, eventually_gone};

fn put_and_delete(node: &Node, value: &str) {
    put(node, "key", value);
    node.etcdctl(&["del", "key"]);
}

pub fn crash(node: &mut Node) {
    let etcd = node.child_pid().unwrap();
    node.kill_launcher();
    let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(etcd), Signal::SIGKILL);
    assert!(eventually_gone(etcd));
}

#[test]
fn deletions_whose_times_were_lost_in_a_crash_are_not_combined() {
    let mut node = archiving(Node::new(&Etcd::usual()).config("etcd-archive-interval: 1h\n"));
    start_archiving(&mut node);
    put(&node, "keys/unwanted", "value");
    put(&node, "keys/wanted", "value");
    flush(&node);
    node.etcdctl(&["del", "keys/unwanted"]);
    let preview = format!("--since={}", revision(&node));
    // Only a pause of this length makes the deletions unrelated.
    std::thread::sleep(Duration::from_millis(MAX_PAUSE_MS + 1000));
    node.etcdctl(&["del", "keys/wanted"]);
    let since = format!("--since={}", revision(&node));
    crash(&mut node);
    node.start_ready();
    node.quorate(&["undelete", "keys/", "--yes"]).fails(ErrorCode::ArchiveGap, &[&preview, "--dry-run"]);
    let plan = super::json(&node.quorate(&["undelete", "keys/", &preview, "--dry-run", "-ojson"])).to_string();
    assert!(plan.contains("keys/unwanted") && plan.contains("keys/wanted"), "{plan}");
    node.quorate(&["undelete", "keys/", &since, "--yes"]).succeeds();
    assert_eq!([value(&node, "keys/unwanted"), value(&node, "keys/wanted")], ["", "value"]);
    node.stop();
}

#[test]
fn deletion_that_a_long_outage_has_split_names_its_first_part() {
    let mut node = archiving(Node::new(&Etcd::usual()).config("etcd-archive-interval: 1h\n")).with_clock(-3 * 3600);
    start_archiving(&mut node);
    put(&node, "keys/first", "value");
    put(&node, "keys/second", "value");
    node.etcdctl(&["del", "keys/first"]);
    let first = revision(&node);
    flush(&node);
    node.etcdctl(&["del", "keys/second"]);

    crash(&mut node);
    node.set_clock(0);
    node.start_ready();
    assert_undelete_names_the_first_part(&node, first);
    node.stop();
}

/// Checks that `undelete` reports the deletion of `keys/first` in the revision `first` whenever it selects
/// `keys/second`, which the next revision has deleted.
pub fn assert_undelete_names_the_first_part(node: &Node, first: i64) {
    let late_part = format!("--since={}", first + 1);
    let preview = node.quorate(&["undelete", "keys/", &late_part, "--dry-run"]);
    let text = format!("{} {}", preview.succeeds(), preview.err).replace('\n', " ");
    assert!(text.contains(&format!("revision {first} ")), "{preview:#?}");

    let since = &format!("--since={first}");
    let undeleted = node.quorate(&["undelete", "keys/", "--yes"]);
    assert!(undeleted.succeeds().contains("1 other deletion"), "{undeleted:#?}");
    assert!(undeleted.err.contains(since), "{undeleted:#?}");
    assert_eq!([value(node, "keys/first"), value(node, "keys/second")], ["", "value"]);

    node.quorate(&["undelete", "keys/", since, "--all-deletions", "--yes"]).succeeds();
    assert_eq!(value(node, "keys/first"), "value");
}

#[test]
fn failed_read_of_a_segment_is_not_reported_as_damage() {
    let mut node = Node::new(&Etcd::usual());
    start_archiving(&mut node);
    put_and_delete(&node, "value");
    flush(&node);
    let (segment, undelete) = (segments(&archive_dir(&node)).pop().unwrap(), ["undelete", "key", "--yes"]);
    for (errno, code) in [("ENOMEM", ErrorCode::OutOfMemory), ("EIO", ErrorCode::ReadFailed)] {
        let (plain, mut strace) = (node.quorate_command(&undelete), Command::new("strace"));
        strace.args(["-f", "-qq", "-o/dev/null", "-e", &format!("inject=read:error={errno}"), "-P"]).arg(&segment);
        strace.envs(plain.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let output = strace.arg(plain.get_program()).args(plain.get_args()).output().unwrap();
        let report = String::from_utf8_lossy(&output.stderr);
        assert!(report.contains(&format!("code: {code}")) && report.contains("intact"), "{report}");
    }
    node.quorate(&undelete).succeeds();
    node.stop();
}

#[test]
fn unreadable_or_missing_segment_is_refused_until_it_is_accepted() {
    let mut node = Node::new(&Etcd::usual());
    start_archiving(&mut node);
    put_and_delete(&node, "outdated");
    put(&node, "key", "outdated");
    node.quorate(&["backup"]).succeeds();
    put_and_delete(&node, "last");
    flush(&node);
    let missing = segments(&archive_dir(&node)).pop().unwrap();
    put(&node, "other", "later");
    flush(&node);

    fs::remove_file(&missing).unwrap();
    fs::create_dir(&missing).unwrap();
    node.quorate(&["etcd-snapshot", "changes"]).fails(ErrorCode::ReadFailed, &["may be intact"]);
    node.quorate(&["undelete", "key", "--yes"]).fails(ErrorCode::ReadFailed, &["--accept-loss"]);
    fs::remove_dir(&missing).unwrap();
    node.quorate(&["undelete", "key", "--yes"]).fails(ErrorCode::ArchiveGap, &["--accept-loss"]);
    node.quorate(&["revert", "key", "--dry-run"]).fails(ErrorCode::ArchiveGap, &["--accept-loss"]);
    assert!(node.quorate(&["undelete", "key", "--dry-run", "--accept-gap"]).succeeds().contains("outdated"));
    assert_eq!(crate::archive::json(&node, &["changes"])["gaps"].as_array().unwrap().len(), 1);
    assert_eq!(value(&node, "key"), "");

    // A snapshot has etcd's history since the last compaction.
    node.quorate(&["backup"]).succeeds();
    node.quorate(&["undelete", "key", "--yes"]).succeeds();
    assert_eq!(value(&node, "key"), "last");
    node.stop();
}

#[test]
fn repair_needs_no_snapshot_until_etcd_has_compacted_the_values() {
    let mut node = Node::new(&Etcd::usual());
    start_archiving(&mut node);
    put(&node, "config", "good");
    put(&node, "key", "value");
    let saved = super::json(&node.quorate(&["backup", "-ojson"]));
    put(&node, "config", "bad");
    node.etcdctl(&["del", "key"]);
    let to = (revision(&node) - 2).to_string();
    let repairs = [vec!["undelete", "key"], vec!["revert", "config", "--to", &to], vec!["revert", "config"]];
    let reads_snapshot = |args: &[&str]| {
        let (plain, mut strace) = (node.quorate_command(args), Command::new("strace"));
        strace.args(["-f", "-qq", "-etrace=openat"]).arg(plain.get_program()).args(plain.get_args());
        strace.envs(plain.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let ran = crate::kit::Ran::of(&strace.args(["--dry-run", "--show-values"]).output().unwrap());
        assert!(ran.succeeds().contains(if args[0] == "revert" { "good" } else { "value" }), "{ran:?}");
        ran.err.contains(&format!("{}\", O_RDONLY", saved["name"].as_str().unwrap()))
    };
    assert_eq!(repairs.each_ref().map(|args| reads_snapshot(args)), [false; 3]);
    flush(&node);
    node.etcdctl(&["compact", "--physical", &revision(&node).to_string()]);
    assert_eq!(repairs.each_ref().map(|args| reads_snapshot(args)), [true; 3]);
    node.stop();
}

#[test]
fn reset_archives_the_writes_before_a_crash() {
    let mut node = archiving(Node::new(&Etcd::usual()).config("etcd-archive-interval: 1h\n"));
    start_archiving(&mut node);
    put_and_delete(&node, "outdated");
    flush(&node);
    put_and_delete(&node, "last");
    let last = revision(&node);
    crash(&mut node);
    node.run_server_with(&["--cluster-reset"]).succeeds();
    assert_eq!(crate::archive::value_at(&node, &format!("@{}", last - 1), "key"), "last");
    node.start_ready();
    node.quorate(&["undelete", "key", "--yes"]).succeeds();
    assert_eq!(value(&node, "key"), "last");
    node.stop();
}

#[test]
fn server_with_a_gap_names_the_servers_that_have_the_changes() {
    let mut cluster = three_servers();
    put(&cluster[0], "other", "first");
    put_and_delete(&cluster[0], "outdated");
    flush(&cluster[2]);
    cluster[2].stop();
    put(&cluster[0], "config", "good");
    put_and_delete(&cluster[0], "last");
    let (time, bad) = (time_of(&cluster[0], "key"), put(&cluster[0], "config", "bad"));
    let restore = ["restore", "--to", &time, "--dry-run"];
    let refusals = |node: &Node| {
        node.quorate(&["undelete", "key", "--yes"]).fails(ErrorCode::ArchiveGap, &["node1", "node2"]);
        node.quorate(&["revert", "config", "--to", &time, "--yes"]).fails(ErrorCode::ArchiveGap, &["node1"]);
        node.quorate(&restore).fails(ErrorCode::ArchiveGap, &["node1"]);
        node.quorate(&["etcd-snapshot", "changes"]).exits(0, &["missing", "node1"]);
    };

    // The server catches up, but has no times for the changes that it has missed.
    cluster[2].start_ready();
    cluster[2].quorate(&restore).fails(ErrorCode::ArchiveGap, &["outdated", "node1"]);
    let accepted = cluster[2].quorate(&[&restore[..], &["--accept-loss"]].concat());
    assert!(accepted.succeeds().contains("outdated"), "{accepted:#?}");
    cluster[2].quorate(&["revert", "config", "--to", &(bad - 1).to_string(), "--dry-run"]).succeeds();

    // On a new disk, it has neither the changes nor etcd's history.
    cluster[0].etcdctl(&["compact", "--physical", &put(&cluster[0], "other", "later").to_string()]);
    cluster[2].stop();
    delete_dir(cluster[2].server_dir().join("db/snapshots"));
    cluster[2].start_ready();
    wait_restorable(&cluster[2]);
    refusals(&cluster[2]);
    assert_eq!([value(&cluster[0], "key"), value(&cluster[0], "config")], ["", "bad"]);
    restored(&cluster[0], &["--to", &time], "online");
    assert_eq!(value(&cluster[2], "config"), "good");
    cluster.stop();
}
