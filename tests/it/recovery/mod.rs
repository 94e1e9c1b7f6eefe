//! `quorate backup`, `backups`, `restore`, `undelete` and `revert`, and the recovery of a server that is running.

pub mod agreement;
mod early_start;
pub mod gaps;
mod handover;
mod if_new;
mod input;
mod kubernetes;
mod model;
pub mod new_machine;
mod newest;
mod objects;
mod requests;
mod restore;
mod revert;
mod survivors;
pub mod undelete;
mod undo;

use serde_json::Value;

use crate::archive::{archiving, wait_restorable};
use crate::kit::{Cluster, Etcd, Node, Ran, eventually};

/// Starts a cluster, and waits until its founder has restarted etcd, and every archive can be restored.
fn three_servers() -> Cluster {
    let mut cluster = Cluster::founding(&Etcd::usual(), 3).with(archiving);
    cluster.start_ready();
    eventually("the founder's restart", || cluster.nodes().iter().find(|node| node.has_event("timing-changed")));
    cluster.all(wait_restorable);
    cluster
}

#[track_caller]
pub fn json(ran: &Ran) -> Value {
    serde_json::from_str(ran.succeeds()).unwrap()
}

/// Runs `quorate restore`. For a stopped server, it repeats the server's flags, as the help asks.
pub fn restore(node: &Node, args: &[&str]) -> Ran {
    if node.is_started() {
        return node.quorate(&[&["restore"], args].concat());
    }
    Ran::of(&node.with_server_flags(&[&["restore"], args].concat()).output().unwrap())
}

/// Runs a confirmed restore, checks that it has used `method`, and returns its result.
#[track_caller]
fn restored(node: &Node, args: &[&str], method: &str) -> Value {
    let result = json(&restore(node, &[args, &["--yes", "-o", "json"]].concat()));
    assert_eq!(result["method"], method, "{result:#}");
    result
}

fn cluster_record(node: &Node) -> Value {
    serde_json::from_slice(&std::fs::read(node.server_dir().join("cluster.json")).unwrap()).unwrap()
}

/// Returns the value of a key, or an empty string if it does not exist.
pub fn value(node: &Node, key: &str) -> String {
    let found = eventually("a read", || node.access().ask(async |client| client.get(key, None).await.ok()));
    found.kvs().first().map_or_default(|pair| pair.value_str().unwrap().to_owned())
}
