//! A mistake in the encryption options never results in a plain snapshot.

use std::fs;

use nix::sys::signal::Signal;
use quorate_base::error::ErrorCode;

use super::*;
use crate::kit::{Cluster, eventually};

#[test]
fn a_broken_key_configuration_is_an_error() {
    let key = AgeKey::generate();
    let private = fs::read_to_string(key.identity()).unwrap();
    for (config, fact) in [
        ("etcd-snapshot-encryption: age\n".to_owned(), "token, recipients"),
        ("etcd-snapshot-encryption: recipients\n".to_owned(), "etcd-snapshot-recipients-file"),
        (format!("etcd-snapshot-recipients-file: {}\n", key.recipients()), "etcd-snapshot-encryption"),
        (format!("{TOKEN_MODE}etcd-snapshot-recipients-file: /does/not/exist\n"), "/does/not/exist"),
        (format!("{TOKEN_MODE}etcd-snapshot-recipients-file: /dev/zero\n"), "regular file"),
        (format!("{TOKEN_MODE}etcd-snapshot-recipients-file: {}\n", key.identity()), "private key"),
        (format!("{TOKEN_MODE}etcd-snapshot-identity-file: {}\n", key.recipients()), "public key"),
        (format!("{TOKEN_MODE}etcd-snapshot-compress: zip\n"), "zip"),
        (format!("{TOKEN_MODE}token: password1\n"), "quorate token rotate"),
        (format!("{}etcd-snapshot-drill-cron: '@daily'\n", key.config("recipients")), "--identity"),
    ] {
        let ran = Node::new(&Etcd::usual()).config(&config).run_server();
        ran.fails(ErrorCode::InvalidConfiguration, &[fact]);
        assert!(!ran.err.contains(private.lines().last().unwrap()));
    }
    let ran = Node::new(&Etcd::usual()).run_server_with(&["--etcd-snapshot-encryption="]);
    assert_eq!(ran.code, Some(2), "{ran:?}");
}

#[test]
fn a_reload_turns_encryption_on_and_keeps_the_recipients_if_their_file_breaks() {
    let (first, second) = (AgeKey::generate(), AgeKey::generate());
    let mut node = started("");
    let plain = save(&node);
    let reload = |node: &Node, outcome: &str| {
        let offset = node.log_end();
        node.signal(Signal::SIGHUP);
        node.wait_log_from(offset, outcome);
    };
    let opens = |key: &AgeKey, name: &str| {
        shell(&snapshot_dir(&node), &format!("age -d -i {} {name} >/dev/null", key.identity())).code == Some(0)
    };
    snapshots(&node, "save --encryption=token").fails(ErrorCode::Usage, &["--encryption"]);
    let untidy = fs::read_to_string(first.recipients()).unwrap().to_uppercase().replace('\n', " \r\n");
    fs::write(first.recipients(), format!("\u{feff}{untidy}")).unwrap();
    fs::write(node.config_path(), first.config("' Token'")).unwrap();
    snapshots(&node, "save").fails(ErrorCode::EncryptionUnavailable, &["reload"]);
    reload(&node, "event=backup-encryption");
    snapshots(&node, "save --snapshot-compress=zip").fails(ErrorCode::Usage, &["zip"]);
    assert!(snapshots(&node, "save --snapshot-compress=none").succeeds().contains("the token and 1 recipient"));

    fs::write(first.recipients(), "age1typo\n").unwrap();
    reload(&node, "code=invalid-configuration");
    assert!(opens(&first, &save(&node)));
    fs::copy(second.recipients(), first.recipients()).unwrap();
    reload(&node, "event=backup-encryption");
    let name = save(&node);
    assert_eq!([opens(&first, &name), opens(&second, &name)], [false, true]);
    assert_eq!(snapshots(&node, &format!("get {plain} {SECRET_KEY}")).succeeds().trim(), SECRET_VALUE);
    node.stop();
}

#[test]
fn a_server_that_does_not_encrypt_like_the_others_is_reported() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 2);
    fs::write(cluster[0].config_path(), TOKEN_MODE).unwrap();
    fs::write(cluster[1].config_path(), "etcd-archive: true\n").unwrap();
    cluster.start_in_order();
    cluster.all(|node| node.hint(ErrorCode::EncryptionDiffers, "etcd-snapshot-encryption"));
    eventually("an unencrypted archive file", || {
        let keys: Value = serde_json::from_str(snapshots(&cluster[1], "keys -o json").succeeds()).unwrap();
        (keys["plain_archive_files"].as_u64() > Some(0)).then_some(())
    });
    fs::write(cluster[1].config_path(), TOKEN_MODE).unwrap();
    cluster[1].signal(Signal::SIGHUP);
    cluster[1].wait_resolved(ErrorCode::EncryptionDiffers);
    cluster.stop();
}
