//! Measures whether a replay depends on the number of key names that have ever been used, as in a queue.
//!
//! etcd would need many minutes to accept these changes, so the segments are written directly.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use quorate_base::secret::Secret;
use quorate_boltdb::keyspace::{KeyChange, KeyRecord, Revision};
use quorate_pki::backup::TokenKey;
use quorate_snapshot::archive::protect::ProtectedSegment;
use quorate_snapshot::archive::segment::{RevisionTime, SegmentBuilder};
use quorate_snapshot::archive::store::LocalArchive;
use quorate_snapshot::protection::new_backup::BackupProtection;

use super::{QUIET, ratio, switch_archive, timed};
use crate::kit::{Etcd, Node, TOKEN};
use crate::measure::{plain_etcdctl, row};

const RUNS: usize = 3;
/// Each round creates its keys in one revision, and deletes them in the next.
const ROUNDS: usize = 8000;
const KEYS_PER_ROUND: usize = 1000;
const ROUNDS_PER_SEGMENT: usize = 100;

fn changes(keys: &[String], main: i64, is_tombstone: bool) -> impl Iterator<Item = KeyChange<'_>> {
    (0..).zip(keys).map(move |(sub, key)| KeyChange {
        record: KeyRecord { revision: Revision { main, sub }, is_tombstone, key: key.as_bytes() },
        create_revision: if is_tombstone { 0 } else { main },
        version: i64::from(!is_tombstone),
        lease: 0,
        value: if is_tombstone { b"" } else { b"v" },
    })
}

/// Appends the rounds to the archive of a stopped server. The key names repeat after `distinct_rounds`.
fn append_rounds(node: &Node, distinct_rounds: usize) {
    let archive = LocalArchive(node.server_dir().join("db/snapshots"));
    let last = archive.list().unwrap().index.segments.into_iter().max_by_key(|one| one.name.last).unwrap().name;
    let signer = Some(TokenKey::derive(&Secret::new(TOKEN.to_owned())).unwrap());
    let protection = BackupProtection { recipients: Vec::new(), encryption: None, signer };

    let time = RevisionTime { ms: last.last_ms, is_late: false };
    let mut revision = last.last;
    let mut builder = SegmentBuilder::new(last.timeline, last.writer, revision + 1, None);
    for round in 1..=ROUNDS {
        let name = |number| format!("/queue/{:08}/{number:03}", round % distinct_rounds);
        let keys: Vec<String> = (0..KEYS_PER_ROUND).map(name).collect();
        for is_tombstone in [false, true] {
            revision += 1;
            builder.push(time, changes(&keys, revision, is_tombstone));
        }

        if round % ROUNDS_PER_SEGMENT == 0 {
            let file = ProtectedSegment::new(&builder, builder.encode(BTreeMap::new()).unwrap(), &protection).unwrap();
            fs::write(archive.segment_path(&file.name), file.bytes).unwrap();
            builder = builder.successor();
        }
    }
}

fn measure(etcd: &Etcd, distinct_rounds: usize) -> Vec<Duration> {
    let mut node = Node::new(etcd).config(QUIET).arg(&format!("--token={TOKEN}"));
    node.start_ready();
    switch_archive(&node, true);
    plain_etcdctl(&node, &["put", "key", "value"]).succeeds();
    node.stop();
    append_rounds(&node, distinct_rounds);

    let export = |run| {
        let file = node.dir.path().join(format!("{run}.db"));
        timed(&node, &["etcd-snapshot", "export", "@latest", file.to_str().unwrap()])
    };
    let times: Vec<_> = (0..RUNS).map(export).collect();

    let changes = 2 * ROUNDS * KEYS_PER_ROUND;
    let names = distinct_rounds * KEYS_PER_ROUND;
    row(&format!("replay {changes} changes to {names} names"), &times, None, None);
    times
}

pub fn run(etcd: &Etcd) {
    let [repeated, unique] = [10, ROUNDS].map(|distinct_rounds| measure(etcd, distinct_rounds));
    println!("  ratio {:.2} (aim at most 1.3)\n", ratio(&unique, &repeated));
}
