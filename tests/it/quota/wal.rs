//! The write-ahead log can fill a disk, whatever the quota.

use quorate_base::error::ErrorCode;

use crate::kit::{Etcd, Mount, Node, eventually, files_under};

#[test]
#[ignore = "make soak"]
fn large_log_is_named_and_the_advice_shrinks_it() {
    let mut node = Node::new(&Etcd::usual()).without_archive("only etcd's own files matter");
    std::fs::create_dir_all(node.etcd_dir()).unwrap();
    let Some(_mount) = Mount::tmpfs(&node.etcd_dir(), "size=800m") else { return };
    node.start_ready();
    let wal = node.etcd_dir().join("member/wal");
    let log_bytes = || files_under(&wal).iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum::<u64>();
    while log_bytes() < 545 << 20 {
        assert!(crate::snapshot::space::write_history(&node, "large", 300));
        node.quorate(&["space", "--free"]).succeeds();
    }
    let hint = node.hint(ErrorCode::DiskLow, "write-ahead log");
    node.stop();
    node.args.extend(hint.split(' ').filter(|word| word.contains('=')).map(|flag| format!("--etcd-arg={flag}")));
    node.start_ready();
    eventually("a smaller log", || (log_bytes() < 200 << 20).then_some(()));
    node.wait_resolved(ErrorCode::DiskLow);
    node.stop();
    node.start_ready();
    assert_eq!(node.etcdctl(&["get", "large", "--print-value-only"]).trim().len(), 100_000);
    node.stop();
}
