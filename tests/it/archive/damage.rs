//! Gaps and damaged files: a moment is either exact or refused.

use std::fs;

use nix::sys::signal::Signal;
use quorate_base::error::ErrorCode;

use super::{
    archive_dir, archiving, flush, get, json, put, segments, start_archiving, time_of, value_at, wait_restorable,
};
use crate::kit::external::ExternalCluster;
use crate::kit::{Etcd, Node, eventually};

#[test]
fn each_segment_in_turn_is_missing_truncated_altered_or_foreign() {
    let [mut node, mut other] = [(); 2].map(|()| archiving(Node::new(&Etcd::usual())));
    let [revisions, _] = [(&mut node, "v"), (&mut other, "other")].map(|(node, value)| {
        start_archiving(node);
        let revisions = [0, 1, 2].map(|number| {
            let revision = put(node, "key", &format!("{value}{number}"));
            flush(node);
            revision
        });
        put(node, "last", "1");
        node.stop();
        revisions
    });
    let newest = |node: &Node| segments(&archive_dir(node)).into_iter().rev().skip(1).take(3).rev().collect::<Vec<_>>();
    for (number, (path, foreign)) in newest(&node).iter().zip(newest(&other)).enumerate() {
        let good = fs::read(path).unwrap();
        let mut altered = good.clone();
        altered[good.len() - 10] ^= 1;
        for contents in [None, Some(good[..good.len() / 2].to_vec()), Some(altered), Some(fs::read(foreign).unwrap())] {
            contents.as_ref().map_or_else(|| fs::remove_file(path), |bytes| fs::write(path, bytes)).unwrap();
            let before = format!("@{}:", revisions[number] - 1);
            for moment in ["@latest".to_owned(), format!("@{}", revisions[number]), "@now".to_owned()] {
                get(&node, &moment, "key").fails(ErrorCode::ArchiveGap, &[&before]);
            }
            if number > 0 {
                assert_eq!(value_at(&node, &format!("@{}", revisions[number] - 1), "key"), format!("v{}", number - 1));
            }
            let code = if contents.is_some() { ErrorCode::ChangesCorrupt } else { ErrorCode::ArchiveGap };
            node.quorate(&["etcd-snapshot", "verify", "--changes"]).fails(code, &[]);
        }
        // Another server's copy of the same revisions takes the place of a damaged file.
        let copy = path.to_string_lossy().replace("-node.", "-a.");
        fs::write(&copy, &good).unwrap();
        assert_eq!(value_at(&node, "@latest", "key"), "v2");
        fs::rename(copy, path).unwrap();
    }

    let base = fs::read_dir(archive_dir(&node).join("bases")).unwrap().flatten().map(|entry| entry.path());
    let base = base.into_iter().find(|path| path.is_file()).unwrap();
    let bytes = fs::read(&base).unwrap();
    fs::write(&base, &bytes[..bytes.len() - 9]).unwrap();
    get(&node, "@latest", "key").fails(ErrorCode::ArchiveGap, &["archive-base"]);
    // The server notices that it has no usable base, and takes a new one.
    node.start_ready();
    wait_restorable(&node);
    assert_eq!(value_at(&node, "@latest", "key"), "v2");
    node.stop();
}

#[test]
fn a_crash_is_caught_up_on_and_a_compaction_leaves_a_gap() {
    let mut cluster = ExternalCluster::plain(&Etcd::usual(), 1);
    let mut node = archiving(Node::with_binary(None)).config(&cluster.config());
    cluster.start();
    cluster.put("key", "0");
    node.start_ready();
    assert!(node.status_json()["archive"].is_null(), "an external etcd is only archived on request");
    node = node.config(&format!("{}etcd-archive: true\netcd-archive-interval: 1h\n", cluster.config()));
    node.signal(Signal::SIGHUP);
    node.wait_event("archive-base-saved", &[]);
    let raft_index = || cluster.status(0)["raftIndex"].as_u64().unwrap();
    let before = raft_index();
    cluster.put("key", "stored");
    flush(&node);
    cluster.put("key", "pending");
    node.kill_launcher();
    cluster.put("key", "missed");

    node.start_ready();
    let latest =
        |node: &Node| eventually("@latest", || get(node, "@latest", "key").out.strip_suffix('\n').map(str::to_owned));
    eventually("the missed changes", || (latest(&node) == "missed").then_some(()));
    assert_eq!(value_at(&node, "@4", "key"), "pending");
    let changes = json(&node, &["changes"])["changes"].clone();
    let is_late: Vec<_> = changes.as_array().unwrap().iter().map(|one| one["is_late"].as_bool().unwrap()).collect();
    assert_eq!(is_late, [true, false, true, true]);
    assert!(
        get(&node, &format!("@{}", changes[1]["time"].as_str().unwrap()), "key").err.contains("not being recorded")
    );
    assert_eq!(raft_index(), before + 3, "archiving writes nothing");

    let stopped = time_of(&node, "key");
    node.stop();
    (6..=8).for_each(|revision| cluster.put("key", &revision.to_string()));
    cluster.etcdctl(0, &["compaction", "8"]).succeeds();
    node.start_ready();
    node.wait_event("archive-skipped", &[]);
    node.wait_event("archive-base-saved", &[]);
    for moment in ["@6".to_owned(), format!("@{stopped}")] {
        get(&node, &moment, "key").fails(ErrorCode::ArchiveGap, &["@5:", "@8:"]);
    }
    assert_eq!(node.status_json()["archive"]["local"]["gaps"], 1);

    // etcd comes back with the same cluster ID and a different history that is just as long.
    cluster.put("key", "9");
    node.stop();
    cluster.wipe();
    (2..=10).for_each(|_| cluster.put("key", "rewritten"));
    node.start_ready();
    node.wait_event("archive-forked", &[]);
    node.wait_event("archive-base-saved", &[]);
    assert_eq!([latest(&node), value_at(&node, "@9", "key")], ["rewritten", "9"]);
    node.stop();
}

#[test]
fn a_failed_write_is_reported_and_loses_nothing() {
    let mut node = archiving(Node::new(&Etcd::usual())).config("etcd-archive-interval: 1s\n");
    start_archiving(&mut node);
    node.stop();
    node = node.env("FAILPOINTS", "archive::segment=return(eio)").env("QUORATE_TEST_ARCHIVE_DELAY_MS", "0");
    node.start_ready();
    put(&node, "key", "value");
    node.wait_code(ErrorCode::ArchiveBehind, &[]);
    assert!(node.is_serving());
    get(&node, "@now", "key").fails(ErrorCode::ArchiveGap, &["could not be archived"]);
    node.stop();

    node = node.env("FAILPOINTS", "archive::segment=2*return(enospc)");
    node.start_ready();
    wait_restorable(&node);
    assert_eq!(value_at(&node, "@latest", "key"), "value");
    node.wait_resolved(ErrorCode::ArchiveBehind);
    node.stop();
}

#[test]
fn a_running_server_notices_a_deleted_segment_and_takes_a_new_base() {
    let mut node = archiving(Node::new(&Etcd::usual())).env("QUORATE_TEST_ARCHIVE_LIST_MS", "0");
    start_archiving(&mut node);
    for value in ["kept", "lost"] {
        put(&node, "key", value);
        flush(&node);
    }
    fs::remove_file(segments(&archive_dir(&node)).pop().unwrap()).unwrap();
    eventually("the gap", || {
        put(&node, "key", "new");
        flush(&node);
        (node.status_json()["archive"]["local"]["gaps"] == 1).then_some(())
    });
    // The gap is reported before its base has been saved.
    eventually("the new base", || (get(&node, "@latest", "key").code == Some(0)).then_some(()));
    assert_eq!(value_at(&node, "@latest", "key"), "new");
    node.stop();
}
