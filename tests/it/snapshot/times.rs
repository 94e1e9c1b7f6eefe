//! Modification times, which a copy or a wrong clock can change, never stop or invalidate snapshots.

use std::fs;
use std::time::{Duration, SystemTime};

use crate::encryption::shell;
use crate::kit::{Etcd, Node, eventually};
use crate::snapshot::save::list;

#[test]
fn data_from_the_future_gets_scheduled_snapshots() {
    let mut node = Node::new(&Etcd::usual()).config("etcd-snapshot-schedule-cron: '@every 1m'\n");
    node.start_ready();
    node.stop();

    let later = SystemTime::now() + Duration::from_secs(9 * 3600);
    fs::File::open(node.etcd_dir().join("name")).unwrap().set_modified(later).unwrap();
    node.start_ready();
    eventually("a scheduled snapshot", || list(&node).pop());
    node.stop();
}

#[test]
fn copied_snapshots_stay_good_and_are_pruned() {
    let mut node = Node::new(&Etcd::usual());
    node.start_ready();
    for _ in 0..3 {
        node.quorate(&["etcd-snapshot", "save"]).succeeds();
    }
    node.stop();

    let db = node.server_dir().join("db");
    let copy = |command: &str| {
        shell(&db, &format!("mv snapshots before && {command} && rm -r before")).succeeds();
    };
    copy("mkdir snapshots && tar -C before -c . | tar -C snapshots -x");
    assert!(list(&node).iter().all(|item| item["status"] == "good"));

    copy("cp -r before snapshots");
    node.quorate(&["etcd-snapshot", "prune", "--keep-last=2"]).succeeds();
    assert_eq!(list(&node).iter().map(|item| &item["status"]).collect::<Vec<_>>(), ["good"; 2]);

    copy("cp -r before snapshots");
    let examined: serde_json::Value = serde_json::from_str(&node.quorate(&["doctor", "-o", "json"]).out).unwrap();
    let row = examined["items"].as_array().unwrap().iter().find(|row| row["check"] == "snapshots").unwrap();
    assert_eq!(row["result"], "ok", "{row}");

    copy("cp -r before snapshots");
    node.start_ready();
    eventually("the last good snapshot", || node.status_json()["snapshots"]["last_good"].is_object().then_some(()));
    node.stop();
}
