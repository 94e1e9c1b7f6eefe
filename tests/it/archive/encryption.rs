//! Encrypted and signed archives: nothing plain reaches the bucket, a server works without being able to read its own
//! segments, and planted files have no effect.

use std::fs;
use std::path::{Path, PathBuf};

use nix::sys::signal::Signal;
use quorate_base::error::ErrorCode;
use quorate_boltdb::keyspace::{KeyChange, KeyRecord, Revision};
use quorate_plan::archive::name::SegmentName;
use quorate_snapshot::archive::protect::ProtectedSegment;
use quorate_snapshot::archive::segment::{RevisionTime, SegmentBuilder};
use quorate_snapshot::protection::new_backup::BackupProtection;
use serde_json::Value;

use super::bucket::{copy_dir, uploading, uploading_config, wait_uploaded};
use super::{archive_dir, archiving, flush, get, json, put, segments, start_archiving, value_at, wait_restorable};
use crate::encryption::{
    AgeKey, SECRET_KEY, SECRET_VALUE, TOKEN_MODE, assert_no_plaintext, new_machine, password_of, read_manifest, shell,
    snapshot_dir, snapshots, write_manifest,
};
use crate::kit::external::ExternalCluster;
use crate::kit::s3::{Fault, Store};
use crate::kit::{Etcd, Node, eventually, files_under};

fn node_with(store: &Store, config: &str) -> Node {
    uploading(Node::new(&Etcd::usual()), store).config(&(uploading_config(store) + config))
}

fn reload(node: &Node, config: &str) {
    let before = node.count_events("reload-ended");
    fs::write(node.config_path(), config).unwrap();
    node.signal(Signal::SIGHUP);
    eventually("the reload", || (node.count_events("reload-ended") > before).then_some(()));
}

fn refuse_writes(store: &Store) {
    store.inject(Fault::Answer(403, "AccessDenied", "no", Vec::new()), 0, usize::MAX, |seen| seen.method != "GET");
}

fn is_encrypted(path: &Path) -> bool {
    path.extension().is_some_and(|end| end == "age") && fs::read(path).unwrap().starts_with(b"age-encryption.org/v1\n")
}

fn bases(archive: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(archive.join("bases")).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("archive-base")).collect()
}

fn windows(node: &Node) -> Vec<Value> {
    json(node, &["changes", "--windows"])["windows"].as_array().unwrap().clone()
}

fn newest_name(archive: &Path) -> SegmentName {
    SegmentName::parse(segments(archive).pop().unwrap().strip_prefix(archive).unwrap().to_str().unwrap()).unwrap()
}

/// Adds a well-formed but unsigned segment that sets `key` to `planted` in the revision after `previous`.
fn plant_segment(archive: &Path, previous: &SegmentName, ms: u64) -> PathBuf {
    let main = previous.last + 1;
    let mut builder = SegmentBuilder::new(previous.timeline.clone(), "a".into(), main, None);
    let record = KeyRecord { revision: Revision { main, sub: 0 }, is_tombstone: false, key: b"key" };
    let change = KeyChange { record, create_revision: main, version: 1, lease: 0, value: b"planted" };
    builder.push(RevisionTime { ms, is_late: false }, [change].into_iter());
    let compressed = builder.encode([].into()).unwrap();
    let file = ProtectedSegment::new(&builder, compressed, &BackupProtection::default()).unwrap();
    let path = archive.join(file.name.path());
    fs::write(&path, file.bytes).unwrap();
    path
}

#[test]
fn the_newest_token_and_the_bucket_restore_a_moment_across_a_rotation() {
    let store = Store::start();
    let mut node = node_with(&store, TOKEN_MODE);
    start_archiving(&mut node);
    put(&node, SECRET_KEY, SECRET_VALUE);
    wait_uploaded(&node);
    let old = password_of(&node);
    node.quorate(&["token", "rotate"]).succeeds();
    let wanted = put(&node, "key", "wanted");
    put(&node, "key", "mistake");
    wait_uploaded(&node);
    let (new, ca) = (password_of(&node), fs::read(node.access().tls.join("server-ca.crt")).unwrap());
    assert_eq!(value_at(&node, "@latest", SECRET_KEY), SECRET_VALUE);
    node.stop();
    assert_eq!((windows(&node).len(), bases(&store.path("prod/.changes")).len()), (1, 1));
    assert_no_plaintext(&snapshot_dir(&node));
    assert_no_plaintext(&store.path("prod"));

    let mut machine = new_machine(&store);
    let read = |token: &str| snapshots(&machine, &format!("get @latest {SECRET_KEY} --token={token}"));
    read(&old).exits(0, &["ignoring"]);
    read("0123456789abcdef0123456789abcdef").fails(ErrorCode::SnapshotKeyMissing, &[]);
    get(&machine, "@latest", "key").fails(ErrorCode::SnapshotKeyMissing, &[]);
    machine.run_server_with(&["--cluster-reset", &format!("--to-revision={wanted}"), "--token", &new]).succeeds();
    machine.start_ready();
    assert_eq!(machine.etcdctl(&["get", "key", "--print-value-only"]), "wanted\n");
    assert_eq!(machine.etcdctl(&["get", SECRET_KEY, "--print-value-only"]).trim_end(), SECRET_VALUE);
    assert_eq!(fs::read(machine.access().tls.join("server-ca.crt")).unwrap(), ca);
    machine.stop();
}

#[test]
fn changing_the_encryption_keeps_the_timeline_and_encrypts_the_backlog() {
    let (store, key) = (Store::start(), AgeKey::generate());
    let (mut node, plain, bucket) = (node_with(&store, ""), uploading_config(&store), store.path("prod/.changes"));
    start_archiving(&mut node);
    wait_uploaded(&node);
    refuse_writes(&store);
    let backlog = put(&node, "key", "backlog");
    flush(&node);
    let before = files_under(&bucket);
    reload(&node, &format!("{plain}{TOKEN_MODE}"));
    node.wait_event("archive-base-saved", &["Unencrypted"]);
    store.heal();
    put(&node, "key", "token");
    wait_uploaded(&node);
    reload(&node, &format!("{plain}{}", key.config("token")));
    put(&node, "key", "spare key");
    wait_uploaded(&node);
    assert!(segments(&bucket).iter().chain(&bases(&bucket)).all(|path| before.contains(path) || is_encrypted(path)));
    let newest = segments(&bucket).pop().unwrap();
    let command = format!("age -d -i {} {} | zstd -d | grep -ac 'spare key'", key.identity(), newest.display());
    shell(&bucket, &command).succeeds();

    reload(&node, &plain);
    put(&node, "key", "plain again");
    wait_uploaded(&node);
    assert!(!is_encrypted(&segments(&bucket).pop().unwrap()));
    for (revision, value) in (backlog..).zip(["backlog", "token", "spare key", "plain again"]) {
        let read = snapshots(&node, &format!("get @{revision} key --s3"));
        assert!(read.succeeds().trim_end() == value && !read.err.contains("note:"), "{read:#?}");
    }
    assert_eq!((windows(&node).len(), &json(&node, &["verify", "--changes"])["gaps"]), (1, &0.into()));
    node.stop();
}

#[test]
fn a_plain_base_is_never_uploaded_once_encryption_is_on() {
    let store = Store::start();
    let mut node = archiving(Node::new(&Etcd::usual())).env("QUORATE_TEST_ARCHIVE_LIST_MS", "3000");
    start_archiving(&mut node);
    put(&node, SECRET_KEY, SECRET_VALUE);
    flush(&node);
    reload(&node, &(uploading_config(&store) + TOKEN_MODE));
    wait_uploaded(&node);
    assert_eq!(snapshots(&node, &format!("get @latest {SECRET_KEY} --s3")).succeeds().trim_end(), SECRET_VALUE);
    node.stop();
    assert_no_plaintext(&store.path("prod"));
}

#[test]
fn a_failed_or_interrupted_write_leaves_nothing_plain() {
    let mut node = archiving(Node::new(&Etcd::usual())).config(TOKEN_MODE).env("QUORATE_TEST_ARCHIVE_DELAY_MS", "0");
    start_archiving(&mut node);
    node.stop();
    // A file takes the place of the directory for the key file, which must precede the segment.
    let keys = snapshot_dir(&node).join(".keys");
    fs::remove_dir_all(&keys).unwrap();
    fs::write(&keys, "").unwrap();
    let before = segments(&archive_dir(&node));
    node = node.arg("--etcd-archive-interval=1s").env("FAILPOINTS", "archive::segment=return(kill)");
    node.start_ready();
    put(&node, SECRET_KEY, SECRET_VALUE);
    node.wait_code(ErrorCode::ArchiveBehind, &[]);
    fs::remove_file(&keys).unwrap();
    node.wait_end();
    assert_eq!(segments(&archive_dir(&node)), before);
    assert_no_plaintext(&snapshot_dir(&node));

    node = node.env("FAILPOINTS", "");
    node.start_ready();
    wait_restorable(&node);
    assert_eq!(value_at(&node, "@latest", SECRET_KEY), SECRET_VALUE);
    node.stop();
    assert_no_plaintext(&snapshot_dir(&node));
}

#[test]
fn a_server_keeps_an_archive_that_only_the_recipients_can_read() {
    let (store, key) = (Store::start(), AgeKey::generate());
    let (mut node, identity) = (node_with(&store, &key.config("recipients")), format!("--identity={}", key.identity()));
    start_archiving(&mut node);
    put(&node, SECRET_KEY, SECRET_VALUE);
    wait_uploaded(&node);
    node.stop();
    node.start_ready();
    let last = put(&node, "key", "after a restart");
    wait_uploaded(&node);
    assert!(windows(&node).len() == 1 && !node.has_event("archive-forked") && !node.has_event("archive-skipped"));
    let socket = node.server_dir().join("quorate.sock").display().to_string();
    let search =
        format!(r#"curl -s --unix-socket {socket} -d '{{"changes":{{}}}}' http://localhost/v1/archive/search"#);
    let found = shell(node.dir.path(), &search);
    assert!(found.out.contains("snapshot-key-missing") && found.out.contains("first_revision"), "{found:#?}");
    node.stop();

    let files = || [files_under(&snapshot_dir(&node)), files_under(&store.path("prod"))].concat();
    let contents = || files().into_iter().map(|path| (fs::read(&path).ok(), path)).collect::<Vec<_>>();
    let before = contents();
    for line in ["get @latest key", "get @now key --s3", "changes"] {
        snapshots(&node, line).fails_with(ErrorCode::SnapshotKeyMissing, 4, &[".zst.age", "--identity", "(safe)"]);
        snapshots(&node, &format!("{line} {identity}")).succeeds();
    }
    let restore = ["--cluster-reset", &format!("--to-revision={last}")];
    node.run_server_with(&restore).fails(ErrorCode::SnapshotKeyMissing, &[]);
    assert!(snapshots(&node, "verify --changes").succeeds().contains("intact, not opened"));
    let opened = [&["verify", "--changes"][..], &["verify", "--changes", &identity]].map(|args| json(&node, args));
    assert!(opened[0]["opened"] == false && opened[1]["opened"] == true, "{opened:?}");
    assert!(contents() == before, "a missing key changes nothing");
    assert_no_plaintext(&snapshot_dir(&node));
    assert_no_plaintext(&store.path("prod"));

    for path in [segments(&archive_dir(&node)).pop().unwrap(), bases(&store.path("prod/.changes")).remove(0)] {
        let good = fs::read(&path).unwrap();
        fs::write(&path, [&good[..good.len() - 1], &[!good[good.len() - 1]]].concat()).unwrap();
        let name = path.file_name().unwrap().to_str().unwrap();
        snapshots(&node, "verify --changes").fails(ErrorCode::ChangesCorrupt, &[name]);
        fs::write(&path, good).unwrap();
    }
    node.run_server_with(&[&restore[..], &[&identity]].concat()).succeeds();
}

/// Each new history is as long as the history that it replaces, so only the fingerprints reveal the rollback.
#[test]
fn a_rollback_is_detected_without_decrypting_a_segment() {
    let (store, key) = (Store::start(), AgeKey::generate());
    let mut cluster = ExternalCluster::plain(&Etcd::usual(), 1);
    let config = [cluster.config(), uploading_config(&store), key.config("recipients")].concat();
    let mut node = uploading(Node::with_binary(None), &store).config(&format!("{config}etcd-archive: true\n"));
    let latest = |node: &Node| {
        let line = format!("get @latest key --s3 --identity={}", key.identity());
        snapshots(node, &line).out.trim_end().to_owned()
    };
    let empty = tempfile::tempdir().unwrap();
    cluster.start();
    for (round, value) in ["first", "second", "third"].into_iter().enumerate() {
        (0..3 + round).for_each(|_| cluster.put("key", "before the start"));
        node.start_ready();
        node.wait_event("archive-started", &[&format!("-{}", round + 1)]);
        node.wait_event("archive-base-saved", &[]);
        cluster.put("key", value);
        eventually("the upload", || {
            let newest = segments(&store.path("prod/.changes")).pop()?;
            (newest.parent()?.to_str()?.ends_with(&format!("-{}", round + 1)) && latest(&node) == value).then_some(())
        });
        node.stop();
        cluster.wipe();
        // In the last round, only the bucket knows the previous history.
        if round == 1 {
            copy_dir(empty.path(), &archive_dir(&node));
        }
    }
}

#[test]
fn planted_files_change_nothing_and_age_out() {
    let store = Store::start();
    let mut node = node_with(&store, TOKEN_MODE).env("QUORATE_TEST_ARCHIVE_PRUNE_MS", "0");
    start_archiving(&mut node);
    put(&node, "key", "real");
    wait_uploaded(&node);
    node.stop();
    let (before, token) = (windows(&node), password_of(&node));
    let (mut recent, mut ancient, mut renamed) = (Vec::new(), Vec::new(), Vec::new());
    for archive in [archive_dir(&node), store.path("prod/.changes")] {
        let (newest, base) = (newest_name(&archive), bases(&archive).remove(0));
        recent.push(plant_segment(&archive, &newest, newest.last_ms + 1));
        ancient.push(plant_segment(&archive, &newest, 1000));
        let ahead = archive.join(SegmentName { last: newest.last + 1000, ..newest.clone() }.path());
        fs::copy(archive.join(newest.path()), &ahead).unwrap();
        let (dir, name) = (archive.join("bases"), "archive-base-a-4000000000.zst.age");
        let mut manifest = read_manifest(&dir, base.file_name().unwrap().to_str().unwrap());
        (manifest["name"], manifest["revision"], manifest["verification"]) = (name.into(), 5000.into(), Value::Null);
        (manifest["created"], manifest["timeline"]) =
            ("2096-10-02T07:06:40Z".into(), newest.timeline.next().to_string().into());
        fs::copy(&base, dir.join(name)).unwrap();
        write_manifest(&dir, name, &manifest);
        renamed.extend([ahead, dir.join(name)]);
    }
    assert_eq!(windows(&node), before);
    let machine = new_machine(&store);
    for read in [get(&node, "@now", "key"), snapshots(&machine, &format!("get @latest key --token={token}"))] {
        read.exits(0, &["archive-base-a-4000000000", recent[0].file_name().unwrap().to_str().unwrap()]);
        assert_eq!(read.out, "real\n");
    }
    snapshots(&node, "verify --changes")
        .fails(ErrorCode::SnapshotSignatureInvalid, &[ancient[0].file_name().unwrap().to_str().unwrap()]);

    node.start_ready();
    node.wait_event("archive-file-ignored", &[]);
    let next = put(&node, "key", "next");
    wait_uploaded(&node);
    eventually("the old files to be pruned", || {
        put(&node, "other", "");
        ancient.iter().all(|path| !path.exists()).then_some(())
    });
    assert_eq!(snapshots(&node, &format!("get @{next} key --s3")).succeeds(), "next\n");
    assert!(!node.has_event("archive-forked") && recent.iter().chain(&renamed).all(|path| path.exists()));
    node.stop();
    for path in &renamed {
        fs::remove_file(path).unwrap();
    }
    assert_eq!(json(&node, &["verify", "--changes"])["signatures"]["ignored"], 2);
    assert_eq!(windows(&node)[0]["from"], before[0]["from"]);
}

#[test]
fn without_encryption_a_replay_warns_unless_signatures_are_required() {
    let mut node = archiving(Node::new(&Etcd::usual()));
    start_archiving(&mut node);
    put(&node, "key", "real");
    node.stop();
    let (archive, required) = (archive_dir(&node), "etcd-snapshot-require-signature: true\n");
    assert!(!get(&node, "@latest", "key").err.contains("cannot confirm"));
    let newest = newest_name(&archive);
    let planted = plant_segment(&archive, &newest, newest.last_ms + 1);
    let name = planted.file_name().unwrap().to_str().unwrap();
    for (config, value, word) in [("", "planted\n", "cannot confirm"), (required, "real\n", "ignoring")] {
        node = node.config(config);
        let read = get(&node, "@latest", "key");
        read.exits(0, &[name, word]);
        assert_eq!(read.out, value);
    }

    // Append an empty skippable frame, so that the base is still a good snapshot, but no longer the signed file.
    let base = bases(&archive).remove(0);
    fs::write(&base, [fs::read(&base).unwrap(), b"\x50\x2a\x4d\x18\0\0\0\0".to_vec()].concat()).unwrap();
    let name = base.file_name().unwrap().to_str().unwrap();
    node = node.config("");
    get(&node, "@latest", "key").exits(0, &[name]);
    node = node.config(required);
    get(&node, "@latest", "key").fails(ErrorCode::ArchiveGap, &[name]);
}
