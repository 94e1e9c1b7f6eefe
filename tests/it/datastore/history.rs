//! What servers do when their local copy and the shared database disagree.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::shared::{TOKEN, on_each, server};
use crate::kit::database::{Database, Kind};
use crate::kit::{Node, Timed};

on_each! {
    server_stops_when_another_has_written_over_its_lost_entry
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
