//! Damages one member's database so that it disagrees with the other members, although their Raft logs are the same.
//!
//! The database stays a valid bbolt file, and the WAL is never changed.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use quorate_boltdb::edit::{BoltEditor, BucketPairs};

use super::{Node, eventually};

const META_BUCKET: &[u8] = b"meta";
/// The index of the last Raft entry that the database contains. At startup, etcd applies only the later entries.
const CONSISTENT_INDEX: &[u8] = b"consistent_index";
/// The term of that entry. etcd 3.4 does not store it.
const TERM: &[u8] = b"term";

/// Returns the database of a stopped server.
#[track_caller]
pub fn copy_database(node: &Node) -> Vec<u8> {
    fs::read(database_path(node)).unwrap()
}

/// Makes a stopped server lose the writes since [`copy_database`] returned `older`, so that its revision is too low.
///
/// etcd's initial corruption check passes, unless the server happens to apply later writes before that check.
#[track_caller]
pub fn lose_writes(node: &Node, older: &[u8]) {
    let path = database_path(node);
    let current = read_meta_bucket(&copy_database(node));

    fs::write(&path, older).unwrap();
    set_applied_entry(&path, &current);
}

/// Makes a stopped server apply the writes since [`copy_database`] returned `older` again at its next start, so that
/// its revision is too high.
///
/// Only unconditional writes, such as puts, are sure to take effect twice. etcd must not have saved a Raft snapshot
/// since the copy, because it does not start with a database that is older than that snapshot.
#[track_caller]
pub fn repeat_writes(node: &Node, older: &[u8]) {
    set_applied_entry(&database_path(node), &read_meta_bucket(older));
}

/// Replaces every occurrence of `from` in the database with `to`, which must have the same length.
///
/// The server may be running. etcd maps the file into memory, so it serves the new value at once. The test fails if
/// `from` is not in the file, or does not appear there after etcd's next commit.
#[track_caller]
pub fn change_value(node: &Node, from: &str, to: &str) {
    assert!(from.len() == to.len() && from != to, "`{to}` must differ from `{from}`, and have the same length");
    let path = database_path(node);

    eventually(&format!("`{from}` in {}", path.display()), || (replace_in_place(&path, from, to) > 0).then_some(()));

    // A concurrent commit may have copied the old value to another page.
    eventually(&format!("the last copy of `{from}`"), || (replace_in_place(&path, from, to) == 0).then_some(()));
}

fn database_path(node: &Node) -> PathBuf {
    node.etcd_dir().join("member/snap/db")
}

/// Reads the bucket through the tree, because free pages contain stale copies of it.
fn read_meta_bucket(database: &[u8]) -> BucketPairs {
    let file = tempfile::tempfile().unwrap();
    file.write_all_at(database, 0).unwrap();

    let mut editor = BoltEditor::open(&file).unwrap();
    editor.bucket(META_BUCKET).unwrap().clone()
}

/// Copies the index and the term of the last applied entry from the meta bucket `source` to the database at `path`.
#[track_caller]
fn set_applied_entry(path: &Path, source: &BucketPairs) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut editor = BoltEditor::open(&file).unwrap();
    let meta = editor.bucket(META_BUCKET).unwrap();
    assert_ne!(meta[CONSISTENT_INDEX], source[CONSISTENT_INDEX], "etcd has applied nothing since the copy");

    for key in [CONSISTENT_INDEX, TERM] {
        if let Some(value) = source.get(key) {
            meta.insert(key.to_vec(), value.clone());
        }
    }
    editor.commit(path).unwrap();
}

/// Overwrites each occurrence of `from` without replacing or truncating the file, and returns how many it found.
fn replace_in_place(path: &Path, from: &str, to: &str) -> usize {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let bytes = fs::read(path).unwrap();
    let matches = bytes.windows(from.len()).enumerate().filter(|(_, part)| *part == from.as_bytes());
    let offsets: Vec<u64> = matches.map(|(offset, _)| offset as u64).collect();

    let mut present = vec![0; from.len()];
    for offset in &offsets {
        // A running etcd may have reused a free page since the search.
        file.read_exact_at(&mut present, *offset).unwrap();
        if present == from.as_bytes() {
            file.write_all_at(to.as_bytes(), *offset).unwrap();
        }
    }
    offsets.len()
}
