//! What `keys`, `ls`, `status`, `doctor` and drills report about encrypted snapshots.

use std::fs;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;
use quorate_base::error::ErrorCode;
use serde_json::{Value, json};

use super::save::{everything, list, path_of, save};
use crate::kit::external::ExternalCluster;
use crate::kit::s3::Store;
use crate::kit::{Etcd, Node, eventually};

pub const TOKEN_MODE: &str = "etcd-snapshot-encryption: token\n";

/// An operator's age key, in files outside any data directory.
pub struct OperatorKey {
    _dir: tempfile::TempDir,
    pub identity: String,
    pub recipients: String,
}

impl OperatorKey {
    pub fn generate() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [identity, recipients] = ["key", "recipients"].map(|name| dir.path().join(name).display().to_string());
        assert!(Command::new("age-keygen").args(["-o", &identity]).output().unwrap().status.success());
        let public = Command::new("age-keygen").args(["-y", &identity]).output().unwrap().stdout;
        fs::write(&recipients, [b"# safe\n", &public[..]].concat()).unwrap();
        Self { _dir: dir, identity, recipients }
    }

    /// Returns the configuration with which only this key opens the backups.
    pub fn config(&self) -> String {
        format!("etcd-snapshot-encryption: recipients\netcd-snapshot-recipients-file: {}\n", self.recipients)
    }
}

pub fn has_problem(node: &Node, code: ErrorCode) -> bool {
    node.status_json()["problems"].as_array().unwrap().iter().any(|problem| problem["code"] == code.name())
}

/// Removes the signature from the manifest of a local snapshot.
pub fn remove_signature(path: &Path) {
    let name = path.file_name().unwrap().to_str().unwrap();
    let manifest = path.with_file_name(".metadata").join(format!("{name}.json"));
    let mut fields: Value = serde_json::from_slice(&fs::read(&manifest).unwrap()).unwrap();
    fields.as_object_mut().unwrap().remove("signature").unwrap();
    fs::write(manifest, fields.to_string()).unwrap();
}

fn keys(node: &Node, args: &[&str]) -> Value {
    serde_json::from_str(node.quorate(&[&["etcd-snapshot", "keys", "-o", "json"], args].concat()).succeeds()).unwrap()
}

fn key_rows(report: &Value) -> Value {
    report["items"].as_array().unwrap().iter().map(|key| json!([key["kind"], key["snapshots"], key["here"]])).collect()
}

fn reconfigure(node: &Node, yaml: &str, mode: &str) {
    fs::write(node.config_path(), yaml).unwrap();
    node.signal(Signal::SIGHUP);
    eventually("the new mode", || (node.status_json()["encryption"]["mode"] == mode).then_some(()));
}

#[test]
fn keys_and_ls_show_which_key_opens_which_snapshot() {
    let (store, key) = (Store::start(), OperatorKey::generate());
    let node = Node::new(&Etcd::usual()).config(&store.config()).arg("--etcd-disable-snapshots");
    let mut node = node.without_archive("automatic backups would add a snapshot after the rotation to the counts");
    node.start_ready();
    assert_eq!(key_rows(&keys(&node, &[])), json!([["token", 0, true]]));
    let plain = save(&node, &["--name", "plain"]);
    assert_eq!((&list(&node)[0]["encrypted"], &list(&node)[0]["signature"]), (&json!(false), &Value::Null));
    let status = node.quorate(&["status"]).out.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(status.contains("encryption is off"), "{status}");
    remove_signature(&path_of(&plain));

    reconfigure(&node, &(store.config() + TOKEN_MODE), "token");
    save(&node, &["--name", "first"]);
    node.quorate(&["token", "rotate"]).succeeds();
    save(&node, &["--name", "second", "--s3=false"]);
    reconfigure(&node, &(store.config() + &key.config()), "recipients");
    assert_eq!(key_rows(&keys(&node, &[]))[2], json!(["recipient", 0, false]));
    let sealed = save(&node, &["--name", "sealed"]);

    let report = keys(&node, &[]);
    assert_eq!(key_rows(&report), json!([["token", 1, true], ["former-token", 1, true], ["recipient", 1, false]]));
    assert_eq!((&report["plain_snapshots"], &report["without_key"]), (&json!(1), &json!([sealed["name"]])));
    assert_eq!(
        key_rows(&keys(&node, &["--s3", "--identity", &key.identity])),
        json!([["token", 0, true], ["former-token", 1, true], ["recipient", 1, true]])
    );
    let table = node.quorate(&["etcd-snapshot", "keys", "--local"]).succeeds().to_owned();
    assert!(table.contains("recipient (safe)") && table.contains(sealed["name"].as_str().unwrap()), "{table}");

    let listed = list(&node);
    let local = |saved: &Value| listed.iter().find(|item| item["location"] == saved["location"]).unwrap();
    assert!(local(&plain)["signature"] == "none" && local(&plain)["ignored"].is_string(), "{listed:#?}");
    assert!(local(&sealed)["signature"] == "valid" && local(&sealed)["encrypted"] == true, "{listed:#?}");
    let table = node.quorate(&["etcd-snapshot", "ls"]).succeeds().to_owned();
    assert!(table.contains("good, encrypted") && table.contains("local unsigned, ignored"), "{table}");
    let status = &node.status_json()["encryption"];
    assert_eq!((&status["plain_snapshots"], &status["recipients"][0]["label"]), (&json!(1), &json!("safe")));
    node.stop();
}

#[test]
fn status_warns_until_the_operator_has_the_current_token() {
    const WARNING: ErrorCode = ErrorCode::BackupKeyOnlyHere;
    let mut node = Node::new(&Etcd::usual()).arg("--etcd-snapshot-encryption=token");
    node.args.push("--token=5f1d0c7a9b3e48d2a6c4e8f0b1d3a579".into());
    node.start_ready();
    assert!(!has_problem(&node, WARNING), "the token is configured");

    // The commands enforce signatures too, although only the server's flags turn encryption on.
    let unsigned = save(&node, &[]);
    remove_signature(&path_of(&unsigned));
    assert!(list(&node)[0]["ignored"].is_string());
    node.quorate(&["etcd-snapshot", "status", "latest"]).fails(ErrorCode::NoGoodSnapshot, &[]);

    node.quorate(&["token", "rotate"]).succeeds();
    node.stop();
    node.start_ready();
    assert!(has_problem(&node, WARNING), "the configured token is outdated");
    node.quorate(&["status", "--ready"]).succeeds();
    assert!(node.quorate(&["doctor"]).out.contains("quorate token show"));
    node.follow(WARNING, "token show");
    assert!(!has_problem(&node, WARNING));

    let supplied = node.config_path().with_file_name("new-token");
    fs::write(&supplied, "0b9e7d5c3a1f48e6b2d4c6a8e0f13579\n").unwrap();
    node.quorate(&["token", "rotate", "--token-file", supplied.to_str().unwrap()]).succeeds();
    assert!(!has_problem(&node, WARNING), "the operator supplied the token");

    node.quorate(&["token", "rotate"]).succeeds();
    assert!(has_problem(&node, WARNING));
    node.stop();
    node.quorate(&["token", "show"]).succeeds();
    node.start_ready();
    assert!(!has_problem(&node, WARNING), "the token was shown while the server was stopped");
    node.stop();
}

#[test]
fn status_reports_a_key_file_that_cannot_be_stored() {
    let mut node = Node::new(&Etcd::usual()).config(TOKEN_MODE).env("QUORATE_TEST_LOOK_MS", "100");
    node.start_ready();
    let in_the_way = node.server_dir().join("db/snapshots/.keys");
    fs::remove_dir_all(&in_the_way).unwrap();
    fs::write(&in_the_way, "").unwrap();
    node.quorate(&["token", "rotate"]).succeeds();
    assert!(has_problem(&node, ErrorCode::BackupKeysNotStored));
    node.quorate(&["status", "--ready"]).succeeds();
    fs::remove_file(in_the_way).unwrap();
    node.wait_resolved(ErrorCode::BackupKeysNotStored);
    node.stop();
}

#[test]
fn a_server_of_an_external_etcd_reports_encryption_and_drills_encrypted_snapshots() {
    let mut cluster = ExternalCluster::plain(&Etcd::usual(), 1);
    let config = cluster.config() + TOKEN_MODE;
    let mut node = Node::new(&Etcd::usual()).config(&config).env("QUORATE_TEST_LOOK_MS", "100").with_clock(0);
    cluster.start();
    node.start_ready();
    save(&node, &[]);
    assert!(has_problem(&node, ErrorCode::BackupKeyOnlyHere));
    node.quorate(&["token", "show"]).succeeds();
    assert!(!has_problem(&node, ErrorCode::BackupKeyOnlyHere));
    assert!(node.quorate(&["doctor"]).out.contains("encryption"));
    reconfigure(&node, &(config + "etcd-snapshot-drill-cron: '* * * * *'\n"), "token");
    node.set_clock(120);
    node.wait_event("drill-passed", &[".zst.age"]);
    node.stop();
}

#[test]
fn commands_that_open_a_snapshot_need_the_key_and_leave_the_directory_unchanged() {
    let key = OperatorKey::generate();
    let mut node = Node::new(&Etcd::usual()).config(&key.config());
    node.start_ready();
    node.etcdctl(&["put", "a", "1"]);
    let path = path_of(&save(&node, &[]));
    let dir = path.parent().unwrap();
    let contents = || everything(dir).into_iter().map(|file| (fs::read(&file).unwrap(), file)).collect::<Vec<_>>();
    let before = contents();
    let out = tempfile::tempdir().unwrap();
    let [file, data] = ["plain.db", "data"].map(|name| out.path().join(name).display().to_string());
    let commands: [&[&str]; 4] = [
        &["verify", "--drill", "latest"],
        &["status", "latest"],
        &["export", "latest", &file],
        &["restore", "latest", "--data-dir-out", &data],
    ];
    for command in commands {
        node.quorate(&[&["etcd-snapshot"], command].concat()).fails(ErrorCode::SnapshotKeyMissing, &["--identity"]);
    }
    assert_eq!(node.status_json()["snapshots"]["drill"], Value::Null, "a missing key is not a failed drill");
    for command in commands {
        node.quorate(&[&["etcd-snapshot", "--identity", &key.identity], command].concat()).succeeds();
    }
    assert_eq!(node.status_json()["snapshots"]["drill"]["last"]["passed"], true);
    assert!(contents() == before);

    // On a machine without a data directory, the drill of a plain snapshot would run in the snapshot directory.
    let modified = || fs::metadata(dir).unwrap().modified().unwrap();
    let (before, etcd) = (modified(), Etcd::usual().binary());
    let config = out.path().join("config.yaml");
    fs::write(&config, format!("data-dir: {}/none\netcd-binary: {}\n", out.path().display(), etcd.display())).unwrap();
    let mut drill = Command::new(crate::kit::executable());
    drill.args(["etcd-snapshot", "verify", "--drill", "--identity", &key.identity, "--config"]).arg(config);
    crate::kit::Ran::of(&drill.arg("--dir").arg(dir).arg(&path).output().unwrap()).succeeds();
    assert_eq!(modified(), before);
    node.stop();
}
