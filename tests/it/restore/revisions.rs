//! Clients never see the revision go backwards.

use etcd_client::WatchOptions;

use super::{keys, restore, restored, said, save, snapshot_dir};
use crate::kit::{Etcd, Node};

/// Asserts that the revision is above `seen`, and that a watcher which has seen it must list its keys again.
#[track_caller]
pub fn assert_watcher_relists(node: &Node, seen: i64) {
    let resumed = node.access().ask(async |client| {
        let revision = client.get("a", None).await.ok()?.header()?.revision();
        assert!(seen < revision && revision < 1 << 53, "{seen} was seen, and the revision is {revision}");
        let from = WatchOptions::new().with_all_keys().with_start_revision(seen + 1);
        let mut stream = client.watch("", Some(from)).await.ok()?;
        loop {
            let response = stream.message().await.ok()??;
            if response.canceled() || !response.events().is_empty() {
                return Some(response.compact_revision());
            }
        }
    });
    assert!(resumed > Some(seen), "{resumed:?}");
}

/// Returns the revision of the write.
pub fn write(node: &Node, key: &str) -> i64 {
    node.access().ask(async |client| Some(client.put(key, "1", None).await.ok()?.header()?.revision())).unwrap()
}

#[test]
fn three_restores_in_a_row_raise_the_revision_even_on_an_empty_machine() {
    let mut node = Node::new(&Etcd::usual());
    node.start_ready();
    write(&node, "a");
    let name = save(&node);
    let mut seen = write(&node, "b");
    node.stop();
    restored(&restore(&node, &name, &[]));
    node.start_ready();
    assert_watcher_relists(&node, seen);
    seen = write(&node, "c");
    node.quorate(&["etcd", "snapshot-restore", "--name", &name]).succeeds();
    assert_watcher_relists(&node, seen);
    seen = write(&node, "d");
    node.stop();
    let (mut empty, path) = (Node::new(&Etcd::usual()), snapshot_dir(&node).join(&name));
    restored(&restore(&empty, path.to_str().unwrap(), &[]));
    empty.start_ready();
    assert_watcher_relists(&empty, seen);
    empty.stop();
}

#[test]
fn undo_raises_the_revision_on_etcd_and_on_sqlite() {
    for endpoint in ["", "sqlite://"] {
        let mut node = Node::new(&Etcd::usual()).arg(&format!("--datastore-endpoint={endpoint}"));
        node.start_ready();
        write(&node, "a");
        let name = save(&node);
        write(&node, "b");
        // The last write is then only in the log, which must be applied before the bump.
        node.signal_child(nix::sys::signal::Signal::SIGSTOP);
        node.kill_launcher();
        restored(&restore(&node, &name, &[]));
        node.start_ready();
        let seen = write(&node, "c");
        node.stop();
        let ran = node.run_server_with(&["--undo-reset"]);
        restored(&ran);
        assert!(!said(&ran).contains("kube-"), "{}", ran.err);
        node.start_ready();
        assert_eq!(keys(&node), "a b");
        assert_watcher_relists(&node, seen);
        node.quorate(&["etcd-snapshot", "verify", &save(&node), "--against-live"]).succeeds();
        node.stop();
        // Data that was retired while the clock was ahead must not pass for the newest.
        let retired = node.retire().remove(0);
        std::fs::rename(&retired, retired.with_file_name("etcd-old-4000000000")).unwrap();
        let unbumped = restore(&node, &name, &["--cluster-reset-bump-revision=0"]);
        assert!(said(&unbumped).contains("kube-apiserver"), "{unbumped:?}");
        let unbumped = node.run_server_with(&["--undo-reset", "--cluster-reset-bump-revision=0"]);
        assert!(said(&unbumped).contains("kube-apiserver"), "{unbumped:?}");
        assert_eq!(node.retire().iter().filter(|old| old.ends_with("etcd-old-4000000000")).count(), 1);
    }
}
