//! A file that only backups need never keeps a server down that has data or is joining.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use quorate_base::error::ErrorCode;

use super::*;
use crate::archive::{archiving, put, wait_restorable};
use crate::kit::{Cluster, embedded_executable, eventually};

fn backup_files(node: &Node) -> Vec<PathBuf> {
    let is_data = |path: &PathBuf| {
        path.is_file() && ![".timelines", ".keys", ".metadata"].iter().any(|dir| path.to_string_lossy().contains(dir))
    };
    let mut files: Vec<PathBuf> = files_under(&snapshot_dir(node)).into_iter().filter(is_data).collect();
    files.sort();
    files
}

#[test]
fn missing_recipients_pause_backups_until_they_appear() {
    let key = AgeKey::generate();
    let recipients = fs::read(key.recipients()).unwrap();
    let mut node = archiving(Node::new(&Etcd::usual())).config(&key.config("token"));
    node.start_ready();
    wait_restorable(&node);
    node.stop();

    fs::remove_file(key.recipients()).unwrap();
    let before = backup_files(&node);
    node.start_serving();
    node.hint(ErrorCode::EncryptionUnavailable, "");
    put(&node, "key", "while paused");
    snapshots(&node, "save").fails(ErrorCode::EncryptionUnavailable, &[&key.recipients()]);
    node.stop();
    assert_eq!(backup_files(&node), before, "the token alone must not get a backup");

    // A lost quorum can be recovered without the file too.
    node.run_server_with(&["--cluster-reset"]).succeeds();
    assert_eq!(backup_files(&node), before);

    fs::write(key.recipients(), "").unwrap();
    node.start_serving();
    node.hint(ErrorCode::EncryptionUnavailable, "");
    node.run_server_with(&["--print-config"]).succeeds();

    // The keys arrive one at a time.
    let first = fs::read(AgeKey::generate().recipients()).unwrap();
    fs::write(key.recipients(), &first).unwrap();
    node.wait_resolved(ErrorCode::EncryptionUnavailable);
    fs::write(key.recipients(), [first, recipients].concat()).unwrap();
    eventually("a snapshot for the second key", || {
        let decrypt = format!("age -d -i {} {} >/dev/null", key.identity(), save(&node));
        (shell(&snapshot_dir(&node), &decrypt).code == Some(0)).then_some(())
    });

    // `systemctl reload` runs this check, and the server would reject that reload.
    fs::remove_file(key.recipients()).unwrap();
    node.run_server_with(&["--print-config"]).fails(ErrorCode::InvalidConfiguration, &[&key.recipients()]);

    put(&node, "key", "resumed");
    eventually("the archive", || (snapshots(&node, "get @latest key").out == "resumed\n").then_some(()));
    node.stop();
}

#[test]
fn missing_identity_pauses_nothing() {
    let key = AgeKey::generate();
    let mut node = started(&format!("{}etcd-snapshot-identity-file: {}\n", key.config("recipients"), key.identity()));
    node.stop();
    fs::remove_file(key.identity()).unwrap();

    node.start_ready();
    let name = save(&node);
    node.wait_healthy();
    assert!(node.status_json()["warnings"].to_string().contains(&key.identity()));
    snapshots(&node, &format!("get {name} {SECRET_KEY}")).fails(ErrorCode::SnapshotKeyMissing, &[&key.identity()]);

    // A key that the operator asks for must exist.
    snapshots(&node, &format!("ls --identity {}", key.identity())).fails(ErrorCode::InvalidConfiguration, &[]);
    node.stop();
}

#[test]
fn server_joins_before_its_backup_files_arrive() {
    let key = AgeKey::generate();
    let store = Store::start();
    let mut cluster = Cluster::joining(&Etcd::usual(), 2);
    let [s3_file, recipients] = ["s3.yaml", "recipients"].map(|name| cluster[1].dir.path().join(name));
    fs::write(&s3_file, "").unwrap();
    fs::set_permissions(&s3_file, fs::Permissions::from_mode(0o600)).unwrap();

    fs::write(cluster[0].config_path(), key.config("token")).unwrap();
    let late = format!(
        "{TOKEN_MODE}etcd-snapshot-recipients-file: {}\netcd-s3: true\netcd-s3-config-file: {}\n",
        recipients.display(),
        s3_file.display()
    );
    fs::write(cluster[1].config_path(), late).unwrap();
    cluster[0].start_ready();
    cluster[1].start_serving();
    for code in [ErrorCode::EncryptionUnavailable, ErrorCode::UploadsFailing] {
        cluster[1].hint(code, "");
    }

    fs::write(&s3_file, store.config_without("etcd-s3: ")).unwrap();
    fs::copy(key.recipients(), recipients).unwrap();
    eventually("an upload", || snapshots(&cluster[1], "save").out.contains("s3://").then_some(()));
    cluster[1].wait_resolved(ErrorCode::UploadsFailing);
    cluster.stop();
}

#[test]
fn founders_do_not_create_a_cluster_without_their_bucket() {
    let config = "etcd-s3: true\netcd-s3-config-file: /does/not/exist\n";
    let mut cluster = Cluster::founding(&Etcd::usual(), 2).with(|node| node.config(config));
    cluster.all_mut(Node::start);

    eventually("the wait", || cluster.nodes().iter().find(|node| node.has_event("bucket-waiting")));
    assert!(cluster.nodes().iter().all(|node| !node.etcd_dir().join("member").exists()));
}

#[test]
fn etcd_keeps_its_version_without_the_snapshot_before_an_upgrade() {
    let (Some(embedded), Some(newer)) = (embedded_executable(), Etcd::find("3.6")) else { return };
    let key = AgeKey::generate();
    let recipients = fs::read(key.recipients()).unwrap();
    let mut node = Node::with_binary(None).config(&format!("{}etcd-version: 3.5\n", key.config("token")));
    let plain_executable = std::mem::replace(&mut node.executable, embedded);
    let version = |node: &Node| node.status_json()["etcd"]["version"].as_str().unwrap()[..3].to_owned();
    node.start_ready();
    for _ in 0..4 {
        snapshots(&node, "save --name pre-upgrade").succeeds();
    }
    node.stop();

    fs::remove_file(key.recipients()).unwrap();
    node = node.config(&format!("{}etcd-version: 3.6\n", key.config("token")));
    node.start_ready();
    node.hint(ErrorCode::SnapshotsFailing, "restart");
    assert_eq!(version(&node), "3.5");
    node.stop();

    // Without the previous etcd, the start fails with a code that systemd retries.
    let embedded = std::mem::replace(&mut node.executable, plain_executable);
    node.env.push(("PATH".into(), "/nonexistent".into()));
    let binary = format!("--etcd-binary={}", newer.binary().display());
    for flags in [&[&binary, "--dry-run"][..], &[&binary]] {
        node.run_server_with(flags).fails(ErrorCode::SnapshotsFailing, &["3.5", &key.recipients()]);
    }

    fs::write(key.recipients(), recipients).unwrap();
    node.executable = embedded;
    node.start_ready();
    assert_eq!(version(&node), "3.6");
    // The server only prunes its own snapshots with that name.
    assert_eq!(snapshots(&node, "ls").succeeds().matches("pre-upgrade-").count(), 5);
    node.stop();
}
