//! What is inside a snapshot, without restoring it; and data directories for any etcd.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use quorate_base::error::ErrorCode;

use super::{save, snapshot_dir};
use crate::kit::{Etcd, Mount, Node, Ports, eventually};

crate::on_every_etcd!(keys_are_listed_read_followed_and_compared);

fn keys_are_listed_read_followed_and_compared(etcd: &Etcd) {
    let minor = etcd.minor;
    let mut node = Node::new(etcd);
    node.start_ready();
    let start = node.revision();
    for (key, value) in [("app/a", "1"), ("app/a", "2"), ("app/b", "1"), ("other", "\u{1b}[2J")] {
        node.etcdctl(&["put", key, value]);
    }
    let first = save(&node);
    node.etcdctl(&["del", "app/a"]);
    node.etcdctl(&["put", "app/b", "2"]);
    node.etcdctl(&["put", "app/c", "1"]);
    let second = snapshot_dir(&node).join(save(&node));
    let second = second.to_str().unwrap();
    node.stop();
    let ask = |args: &[&str]| node.quorate(&[&["etcd-snapshot"], args].concat());
    assert_eq!(ask(&["get", &first, "app/a"]).succeeds(), "2\n");
    let rev = |changes: i64| format!("--rev={}", start + changes);
    assert_eq!(ask(&["get", &first, "app/a", &rev(1)]).succeeds(), "1\n");
    ask(&["get", second, "app/a"]).fails(ErrorCode::KeyNotFound, &["app/a"]);
    ask(&["get", "none", "app/a"]).fails(ErrorCode::SnapshotNotFound, &["none"]);
    let listed = ask(&["ls", &first, "app/"]);
    let keys: Vec<&str> =
        listed.succeeds().lines().skip(1).map(|line| line.split_whitespace().last().unwrap()).collect();
    assert_eq!(keys, ["app/a", "app/b"]);
    // What is not known is an error, as etcd's, and never today's value.
    for asked in [&["get", &first, "app/a"][..], &["history", &first, "app/a"], &["ls", &first]] {
        assert_eq!(ask(&[asked, &[&rev(4)]].concat()).code, Some(0), "the newest");
        ask(&[asked, &[&rev(5)]].concat()).fails(ErrorCode::RevisionUnavailable, &[&format!(" {}", start + 4)]);
    }
    let early = ask(&["ls", &first, &rev(1), "app/", "-o", "json"]);
    let early: serde_json::Value = serde_json::from_str(early.succeeds()).unwrap();
    assert_eq!((&early["keys"][0]["key"], early["keys"].as_array().unwrap().len()), (&"app/a".into(), 1));
    let history = ask(&["history", second, "app/a"]);
    let history: Vec<&str> = history.succeeds().lines().skip(1).collect();
    assert_eq!(history.len(), 3, "{history:?}");
    assert!(history[0].ends_with(" 1") && history[1].ends_with(" 2") && history[2].ends_with("deleted"), "{history:?}");
    let table = ask(&["history", &first, "other"]);
    assert!(!table.succeeds().contains('\u{1b}'), "nothing in a value moves the cursor: {table:?}");
    let diff = ask(&["diff", &first, second]);
    assert_eq!(diff.succeeds(), "- app/a\n~ app/b\n+ app/c\n");
    assert_eq!(ask(&["diff", &first, &first]).succeeds(), "");
    let status = ask(&["status", &first, "-o", "json"]);
    let status: serde_json::Value = serde_json::from_str(status.succeeds()).unwrap();
    let tool = etcd.dir.join(if minor == "3.4" { "etcdctl" } else { "etcdutl" });
    let theirs = Command::new(tool)
        .env("ETCDCTL_API", "3")
        .args(["snapshot", "status", "-w", "json"])
        .arg(snapshot_dir(&node).join(&first))
        .output()
        .unwrap();
    let theirs: serde_json::Value = serde_json::from_slice(&theirs.stdout).unwrap();
    for field in ["hash", "revision"] {
        assert_eq!(status[field], theirs[field], "{minor} {field}");
    }
    assert!(status["members"][0]["name"].as_str().unwrap().starts_with("node-"), "{status}");
    let table = ask(&["status", &first]);
    assert!(table.succeeds().contains("SHA-256"), "{table:?}");
}

crate::on_every_etcd!(data_directories_for_a_cluster_are_made);

/// Three directories for three members, as with etcdutl: they make one cluster with all keys.
fn data_directories_for_a_cluster_are_made(etcd: &Etcd) {
    let mut node = Node::new(etcd);
    node.start_ready();
    let start = node.revision();
    node.etcdctl(&["put", "a", "1"]);
    let name = save(&node);
    node.stop();
    let ports: Vec<Ports> = (0..3).map(|_| Ports::claim()).collect();
    let peer = |index: usize| format!("http://127.0.0.1:{}", ports[index].peer());
    let client = |index: usize| format!("http://127.0.0.1:{}", ports[index].client());
    let cluster: Vec<String> = (0..3).map(|index| format!("m{index}={}", peer(index))).collect();
    let cluster = format!("--initial-cluster={}", cluster.join(","));
    let dir = tempfile::tempdir().unwrap();
    let mut children = Vec::new();
    for index in 0..3 {
        let out = dir.path().join(format!("m{index}"));
        let (out_arg, name_arg) = (format!("--data-dir-out={}", out.display()), format!("--name=m{index}"));
        let urls = format!("--initial-advertise-peer-urls={}", peer(index));
        let args = ["etcd-snapshot", "restore", &name, &out_arg, &name_arg, &cluster, &urls, "--bump-revision=1000"];
        let made = node.quorate(&args);
        assert!(
            made.succeeds().contains("1 key") && made.out.contains(&format!("revision {}", start + 1001)),
            "{made:?}"
        );
        node.quorate(&args).fails(ErrorCode::DirectoryNotEmpty, &[out.to_str().unwrap()]);
        let child = Command::new(etcd.binary())
            .env_clear()
            .arg(format!("--name=m{index}"))
            .arg(format!("--data-dir={}", out.display()))
            .args(["--listen-client-urls", "--advertise-client-urls"].map(|flag| format!("{flag}={}", client(index))))
            .args(["--listen-peer-urls", "--initial-advertise-peer-urls"].map(|flag| format!("{flag}={}", peer(index))))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        children.push(child);
    }
    let ask = |index: usize| {
        let ran = Command::new(etcd.dir.join("etcdctl"))
            .env("ETCDCTL_API", "3")
            .args(["--endpoints", &client(index), "get", "a", "--print-value-only"])
            .output()
            .unwrap();
        (String::from_utf8_lossy(&ran.stdout).trim() == "1").then_some(())
    };
    (0..3).for_each(|index| eventually("each member to have the key", || ask(index)));
    for mut child in children {
        child.kill().unwrap();
        child.wait().unwrap();
    }
}

#[test]
fn what_does_not_go_together_is_a_usage_error() {
    let node = Node::new(&Etcd::usual());
    let seed = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus/bolt/etcd-3.7");
    let (seed, out) = (seed.to_str().unwrap(), node.dir.path().join("out"));
    let out_arg = format!("--data-dir-out={}", out.display());
    let ask = |more: &[&str]| node.quorate(&[&["etcd-snapshot", "restore", seed, &out_arg], more].concat());
    ask(&[]).fails(ErrorCode::SnapshotUnhashed, &[seed]);
    ask(&["--name=x"]).fails(ErrorCode::InvalidMembership, &["x"]);
    ask(&["--initial-cluster=x"]).fails(ErrorCode::InvalidMembership, &["NAME=URL"]);
    ask(&["--initial-cluster=default=host:1"]).fails(ErrorCode::InvalidMembership, &["host:1"]);
    ask(&["--initial-advertise-peer-urls=http://other:1"])
        .fails(ErrorCode::InvalidMembership, &["--initial-advertise-peer-urls", "default"]);
    ask(&["--target-version=2.3"]).fails(ErrorCode::Usage, &["3.4", "3.7"]);
    ask(&["--skip-hash-check", "--target-version=3.5"]).fails(ErrorCode::SnapshotNeedsOtherEtcd, &["3.7"]);
    assert!(!out.exists());
    fs::create_dir(&out).unwrap();
    ask(&["--skip-hash-check", "--target-version=3.6"]).succeeds();
    assert!(out.join("member/snap/db").exists());
    assert_eq!(
        fs::read_dir(node.dir.path())
            .unwrap()
            .flatten()
            .filter(|entry| entry.file_name().to_string_lossy().starts_with(".tmp"))
            .count(),
        0
    );
}

/// The root of a volume cannot be renamed to: it is built inside. What a killed run left goes with the next one,
/// wherever it was built.
#[test]
fn the_output_may_be_the_root_of_a_volume() {
    let node = Node::new(&Etcd::usual());
    let seed = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus/bolt/etcd-3.5");
    let seed = seed.to_str().unwrap();
    let volume = node.dir.path().join("volume");
    let Some(_mount) = Mount::tmpfs(&volume, "size=200m,mode=750") else { return };
    fs::create_dir(volume.join("lost+found")).unwrap();
    fs::write(volume.join(".keep"), "").unwrap();
    let names = |dir: &std::path::Path| {
        let mut names: Vec<_> = fs::read_dir(dir).unwrap().flatten().map(|entry| entry.file_name()).collect();
        names.sort();
        names
    };
    for (out, before) in [(volume.clone(), &[".keep", "lost+found"][..]), (node.dir.path().join("volume2/out"), &[])] {
        fs::create_dir_all(out.parent().unwrap()).unwrap();
        let is_volume = out == volume;
        let watched = if is_volume { out.clone() } else { out.parent().unwrap().to_path_buf() };
        let out_arg = format!("--data-dir-out={}", out.display());
        let args = ["etcd-snapshot", "restore", seed, "--skip-hash-check", &out_arg];
        for fault in ["restore::copy=return(kill)", "restore::built=return(kill)"] {
            assert_eq!(node.quorate_with(&[("FAILPOINTS", fault)], &args).code, None);
            assert_eq!(names(&watched).len(), before.len() + 1, "one hidden directory: {:?}", names(&watched));
        }
        let ran = node.quorate_with(&[("FAILPOINTS", "restore::built=return(eio)")], &args);
        ran.fails(ErrorCode::WriteFailed, &[]);
        assert!(!ran.err.contains("/proc/self"), "{}", ran.err);
        assert_eq!(names(&watched), before);
        node.quorate(&args).succeeds();
        let mut expected = vec!["member", "name"];
        expected.extend(before);
        expected.sort_unstable();
        assert_eq!(names(&out), expected);
        assert!(out.join("member/snap/db").is_file());
        node.quorate(&args).fails(ErrorCode::DirectoryNotEmpty, &[out.to_str().unwrap()]);
    }
    assert_eq!(fs::metadata(&volume).unwrap().permissions().mode() & 0o777, 0o750, "it is as it was");
}
