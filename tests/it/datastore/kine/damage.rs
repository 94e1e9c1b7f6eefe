//! Sources that are damaged or outdated, which an import must never accept without a word.

use std::fs;
use std::os::unix::fs::FileExt as _;

use quorate_base::error::ErrorCode;
use rusqlite::Connection;

use super::{all_keys, fixture, import, text};
use crate::kit::{Etcd, Node};

const PAGE_BYTES: usize = 4096;

#[test]
fn a_lost_write_to_the_table_or_its_index_is_refused() {
    let (mut node, dir) = (Node::new(&Etcd::usual()), tempfile::tempdir().unwrap());
    // The second page is the table, and the third page is its index.
    for page in [1, 2] {
        let file = dir.path().join(format!("state{page}.db"));
        let run = |statements| Connection::open(&file).unwrap().execute_batch(statements).unwrap();
        run(
            "CREATE TABLE kine (id INTEGER PRIMARY KEY, name, created, deleted, create_revision, prev_revision, lease, \
             value, old_value); CREATE INDEX by_name ON kine (name); \
             INSERT INTO kine VALUES (1, '/registry/a', 1, 0, 0, 0, 0, 'x', NULL)",
        );
        let old = fs::read(&file).unwrap();
        run("INSERT INTO kine VALUES (2, '/registry/b', 1, 0, 0, 0, 0, 'x', NULL)");
        let damaged = fs::File::options().write(true).open(&file).unwrap();
        damaged.write_all_at(&old[page * PAGE_BYTES..][..PAGE_BYTES], (page * PAGE_BYTES) as u64).unwrap();
        drop(damaged);
        import(&node, &["--from", text(&file)]).fails(ErrorCode::ImportSourceSuspect, &["by_name", "--force"]);
    }
    import(&node, &["--from", text(&dir.path().join("state2.db")), "--force"]).exits(0, &["damaged"]);
    node.start_ready();
    assert_eq!(all_keys(&node).len(), 2);
    node.stop();
}

#[test]
fn a_file_next_to_an_embedded_etcd_is_refused() {
    let (node, k3s) = (Node::new(&Etcd::usual()), tempfile::tempdir().unwrap());
    let file = fixture::stopped_sqlite(&k3s.path().join("server/db"));
    fs::create_dir_all(k3s.path().join("server/db/etcd/member/wal")).unwrap();
    let args = ["--from", text(k3s.path()), "--dry-run"];
    import(&node, &args).fails(ErrorCode::ImportSourceSuspect, &["db/etcd", "snapshot"]);
    assert!(import(&node, &[&args[..], &["--force"]].concat()).succeeds().contains("db/etcd"));
    fs::rename(&file, file.with_extension("db.migrated")).unwrap();
    import(&node, &args).fails(ErrorCode::ImportSourceNotFound, &["db/etcd", "snapshot"]);
}

#[test]
fn an_unused_part_of_the_log_is_pointed_out() {
    let (node, dir) = (Node::new(&Etcd::usual()), tempfile::tempdir().unwrap());
    let file = fixture::stopped_sqlite(dir.path());
    let (log, args) = (dir.path().join("state.db-wal"), ["--from", text(&file), "--dry-run"]);
    let whole = fs::read(&log).unwrap();
    assert!(!import(&node, &args).succeeds().contains("state.db-wal"));
    let mut flipped = whole.clone();
    flipped[whole.len() - 100] ^= 1;
    for damaged in [&flipped[..], &whole[..whole.len() - 100]] {
        fs::write(&log, damaged).unwrap();
        assert!(import(&node, &args).succeeds().contains("state.db-wal"));
    }
}
