//! The archive of changes, and point-in-time recovery from it.

pub mod at_risk;
pub mod bucket;
pub mod copies;
mod damage;
pub mod damaged_bucket;
mod encryption;
mod exact;
mod forks;
mod history;
mod limits;
mod long_running;
pub mod moves;
mod old_and_busy;
mod overtaken;
mod recording;
mod restore;
mod rotation;
mod status;
pub mod users;

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::kit::{Node, Ran, eventually, files_under};

/// Shortens the pause between two base snapshots, so that the archive can be restored again soon after a gap.
pub fn archiving(node: Node) -> Node {
    node.env("QUORATE_TEST_ARCHIVE_BASE_MS", "500")
}

/// Starts a server, and waits until its archive can restore the newest change.
pub fn start_archiving(node: &mut Node) {
    node.start_ready();
    wait_restorable(node);
}

/// Waits until the newest change can be restored.
pub fn wait_restorable(node: &Node) {
    eventually("a restorable archive", || {
        let current = revision(node);
        node.quorate(&["etcd-snapshot", "changes", "--windows"]);
        (node.status_json()["archive"]["local"]["revision"].as_i64()? >= current).then_some(())
    });
}

pub fn revision(node: &Node) -> i64 {
    node.revision()
}

/// Writes a key, and returns the revision of the write.
pub fn put(node: &Node, key: &str, value: &str) -> i64 {
    eventually("a write", || {
        node.access().ask(async |client| Some(client.put(key, value, None).await.ok()?.header()?.revision()))
    })
}

/// Ends the open segment.
pub fn flush(node: &Node) {
    node.quorate(&["etcd-snapshot", "changes", "--windows"]).succeeds();
}

fn get(node: &Node, moment: &str, key: &str) -> Ran {
    node.quorate(&["etcd-snapshot", "get", moment, key])
}

#[track_caller]
pub fn value_at(node: &Node, moment: &str, key: &str) -> String {
    get(node, moment, key).succeeds().trim_end().to_owned()
}

#[track_caller]
pub fn json(node: &Node, args: &[&str]) -> Value {
    serde_json::from_str(node.quorate(&[&["etcd-snapshot"], args, &["-o", "json"]].concat()).succeeds()).unwrap()
}

pub fn archive_dir(node: &Node) -> PathBuf {
    node.server_dir().join("db/snapshots/.changes")
}

/// Returns the segments below `dir`, oldest first within each timeline.
pub fn segments(dir: &Path) -> Vec<PathBuf> {
    let is_segment = |path: &PathBuf| path.file_name().unwrap().to_string_lossy().starts_with('0');
    let mut all: Vec<PathBuf> = if dir.exists() { files_under(dir) } else { Vec::new() };
    all.retain(is_segment);
    all.sort();
    all
}

/// Returns the time of the newest change to `key`, in RFC 3339 format.
#[track_caller]
pub fn time_of(node: &Node, key: &str) -> String {
    json(node, &["changes", "--prefix", key, "--limit=1"])["changes"][0]["time"].as_str().unwrap().to_owned()
}
