//! What servers do when their local copy and the shared database disagree.

use etcd_client::{CompactionOptions, DeleteOptions, GetOptions, Txn, TxnOp};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::shared::{TOKEN, on_each, server, server_at};
use crate::kit::database::{Database, Kind, Proxy};
use crate::kit::{Node, Timed, eventually};

on_each! {
    server_stops_when_another_has_written_over_its_lost_entry
    deleted_keys_stay_deleted_when_connections_drop_during_compaction
}

fn start_all(nodes: &mut [Node]) {
    nodes.iter_mut().for_each(Node::start);
    nodes.iter_mut().for_each(Node::wait_ready);
}

/// After an asynchronous failover, another server reuses the sequence numbers of the entries that were lost.
fn server_stops_when_another_has_written_over_its_lost_entry(kind: Kind) {
    let _timed = Timed::start();
    let Some(database) = Database::start(kind) else { return };
    let mut nodes = ["n1", "n2"].map(|name| server(&database, name, TOKEN));
    start_all(&mut nodes);
    let [ahead, behind] = &mut nodes;
    behind.stop();
    let replicated = database.execute("cluster", "SELECT max(seq) FROM quorate_journal");
    ahead.access().put_value("owner", "n1").unwrap();
    let frozen = Pid::from_raw(ahead.signal_child(Signal::SIGSTOP));
    database.execute("cluster", &format!("DELETE FROM quorate_journal WHERE seq > {replicated}"));
    behind.start_ready();
    for number in 0..10 {
        behind.access().put_value(&format!("other/{number}"), "1").unwrap();
    }
    kill(frozen, Signal::SIGCONT).unwrap();

    assert_eq!(ahead.wait_end().code(), Some(4), "{}", ahead.log());
    assert!(ahead.log().contains("code: database-went-back"), "{}", ahead.log());
    assert_eq!(behind.etcdctl(&["get", "owner"]), "");
    behind.stop();
}

fn count_keys(node: &Node, prefix: &str) -> i64 {
    let options = || Some(GetOptions::new().with_prefix().with_count_only());
    eventually("a read", || node.access().ask(async |client| Some(client.get(prefix, options()).await.ok()?.count())))
}

/// Rows that a compaction left behind used to outlive the tombstones above them.
fn deleted_keys_stay_deleted_when_connections_drop_during_compaction(kind: Kind) {
    let _timed = Timed::start();
    let Some(database) = Database::start(kind) else { return };
    let proxy = Proxy::start(&database, 99, 25);
    let mut node = server_at(&database.endpoint_through(&proxy, "cluster"), "n1", TOKEN);
    node.start_ready();
    let compact = |node: &Node| {
        eventually("a compaction", || {
            node.access().ask(async |client| {
                let revision = client.put("tick", "1", None).await.ok()?.header()?.revision();
                client.compact(revision, Some(CompactionOptions::new().with_physical())).await.ok()
            })
        });
    };
    for value in ["old", "new"] {
        for group in 0..30 {
            let puts: Vec<_> = (0..100).map(|key| TxnOp::put(format!("key/{group}/{key}"), value, None)).collect();
            let write = || node.access().ask(async |client| client.txn(Txn::new().and_then(puts.clone())).await.ok());
            eventually("a write", write);
        }
    }
    compact(&node);
    let all = || Some(DeleteOptions::new().with_prefix());
    eventually("the deletion", || node.access().ask(async |client| client.delete("key/", all()).await.ok()));
    compact(&node);
    node.stop();

    node.start_ready();
    assert_eq!(count_keys(&node, "key/"), 0);
    node.stop();
}
