//! Input that a command could misread: times, etcdctl's variables, secrets and files in the syntax of a shell.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;

use quorate_base::error::ErrorCode;

use crate::archive::{archiving, put, start_archiving};
use crate::encryption::AgeKey;
use crate::kit::external::{ExternalCluster, snapshot_command};
use crate::kit::s3::{ACCESS_KEY, BUCKET, SECRET_KEY, Store};
use crate::kit::{Etcd, Node, Ran, TOKEN};

#[test]
fn doubtful_times_are_refused_or_explained() {
    let mut node = archiving(Node::new(&Etcd::usual()));
    start_archiving(&mut node);
    put(&node, "key", "value");
    for command in [&["restore", "--dry-run", "--to"][..], &["etcd", "snapshot-restore", "--dry-run", "--to-time"]] {
        let ran = node.quorate_with(&[("TZ", "Asia/Seul")], &[command, &["2026-03-02 14:03:00"]].concat());
        ran.fails(ErrorCode::Usage, &["Asia/Seul"]);
    }
    node.quorate(&["etcd-snapshot", "changes", "--since=1772456580"]).exits(0, &["revision", "Unix time"]);
    node.quorate(&["etcd-snapshot", "changes", "--since=1h", "--until=2h"]).exits(0, &["empty"]);
    node.stop();
}

#[test]
fn bucket_without_its_folder_is_answered_with_the_folder() {
    let store = Store::start();
    let mut node = Node::new(&Etcd::usual()).config(&store.config());
    node.start_ready();
    put(&node, "key", "value");
    node.quorate(&["backup"]).succeeds();
    let (root, folder) = (format!("s3://{BUCKET}"), format!("s3://{BUCKET}/prod/"));
    node.quorate(&["backups", &root]).exits(0, &[&folder]);
    node.quorate(&["restore", &root, "--dry-run"]).fails(ErrorCode::NoGoodSnapshot, &[&folder]);
    let mistyped = node.quorate(&["backups", "s3://bakups/prod/"]);
    assert!(mistyped.code != Some(0) && !mistyped.err.contains("found no backups"), "{mistyped:#?}");
    node.stop();
}

#[test]
fn a_password_is_not_sent_in_the_clear_if_a_variable_asks_for_tls() {
    let (dir, listener) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let mut command = snapshot_command(dir.path());
    command.env("ETCDCTL_ENDPOINTS", listener.local_addr().unwrap().to_string()).env("ETCDCTL_USER", "root:example");
    command.env("ETCDCTL_INSECURE_TRANSPORT", "false").env("ETCDCTL_DIAL_TIMEOUT", "5s");
    let child = command.arg("save").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut first = [0];
    listener.accept().unwrap().0.read_exact(&mut first).unwrap();
    drop(listener);
    let ran = Ran::of(&child.wait_with_output().unwrap());
    assert_eq!(first, [0x16], "the connection does not begin with a TLS handshake");
    assert!(ran.err.contains("ETCDCTL_DIAL_TIMEOUT"), "{ran:#?}");
}

#[test]
fn an_etcdctl_script_carries_over() {
    let mut cluster = ExternalCluster::with_tls(&Etcd::usual(), 1);
    cluster.start();
    let (config, endpoints) = (cluster.file("backup.yaml"), cluster.endpoints());
    fs::write(&config, "etcd-snapshot-compress: true\n").unwrap();
    let save = |args: &[&str]| {
        let mut command = snapshot_command(cluster.dir.path());
        // etcd's own certificate stands in for its CA.
        for (name, file) in [("CACERT", "server.crt"), ("CERT", "server.crt"), ("KEY", "server.key")] {
            command.env(format!("ETCDCTL_{name}"), cluster.file(file));
        }
        command.env("ETCDCTL_ENDPOINTS", &endpoints).args(["save", "--config", &config]);
        Ran::of(&command.args(args).output().unwrap())
    };
    save(&[]).fails(ErrorCode::NotRunning, &["ETCDCTL_ENDPOINTS", "--endpoints"]);
    let dated = |name| save(&["--endpoints", &endpoints, "--dir=backups", "--keep-last=1", "--name", name]);
    assert!(!dated("etcd-2026-03-01").err.contains("warning"));
    dated("etcd-2026-03-02").exits(0, &["etcd-2026-03-01", "date"]);
    save(&["--dial-timeout=5s"]).exits(2, &["etcdctl"]);

    let mut command = snapshot_command(cluster.dir.path());
    command.args(["save", "--endpoints", &endpoints, "--cacert=/dev/stdin"]).args(&cluster.tls_flags()[1..]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(&fs::read(cluster.file("ca.crt")).unwrap()).unwrap();
    Ran::of(&child.wait_with_output().unwrap()).succeeds();
}

#[test]
fn a_secret_in_place_of_its_file_is_never_printed() {
    let dir = tempfile::tempdir().unwrap();
    let (key, pem) = ("AGE-SECRET-KEY-1HUNTER2QQ", "-----BEGIN EC PRIVATE KEY-----\nHUNTER2");
    let run = |variable: Option<(&str, &str)>, args: &[&str]| {
        let ran = Ran::of(&snapshot_command(dir.path()).envs(variable).args(args).output().unwrap());
        let printed = format!("{}{}", ran.out, ran.err);
        assert!(ran.code != Some(0) && !printed.contains("HUNTER2") && printed.contains("path of a file"), "{ran:#?}");
    };
    for (flag, secret) in [("identity", key), ("token-file", "HUNTER2"), ("password-file", "HUNTER2"), ("key", pem)] {
        run(None, &["save", "--endpoints=127.0.0.1:1", &format!("--{flag}={secret}")]);
    }
    for variable in [("QUORATE_ETCD_SNAPSHOT_IDENTITY_FILE", key), ("QUORATE_TOKEN_FILE", "HUNTER2")] {
        run(Some(variable), &["save", "--endpoints=127.0.0.1:1"]);
    }
    fs::write(dir.path().join("token"), format!("TOKEN={TOKEN}\n")).unwrap();
    let ran = Ran::of(&snapshot_command(dir.path()).args(["ls", "--token-file=token"]).output().unwrap());
    assert!(ran.err.contains("part of the token") && !ran.err.contains(TOKEN), "{ran:#?}");
}

#[test]
fn a_comment_in_the_s3_file_is_refused_unless_a_server_already_relies_on_it() {
    let (store, node) = (Store::start(), Node::new(&Etcd::usual()));
    let file = node.dir.path().join("s3.env");
    let write = |folder: &str| {
        let keys = format!("AWS_ACCESS_KEY_ID={ACCESS_KEY}\nAWS_SECRET_ACCESS_KEY='{SECRET_KEY}'\n");
        let place = format!("AWS_ENDPOINT_URL={}\nQUORATE_ETCD_S3_BUCKET={BUCKET}\n", store.endpoint());
        fs::write(&file, format!("QUORATE_ETCD_S3_FOLDER={folder}\n{keys}{place}")).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    };
    let mut node = node.config(&format!("etcd-s3: true\netcd-s3-config-file: {}\n", file.display()));
    for folder in ["prod # main site", "$CLUSTER"] {
        write(folder);
        let mut command = snapshot_command(node.dir.path());
        Ran::of(&command.args(["ls", "--s3", "--s3-config-file=s3.env"]).output().unwrap()).exits(2, &["s3.env:1"]);
        node.run_server().exits(2, &["s3.env:1"]);
    }
    write("'prod # main site'");
    node.start_ready();
    node.stop();
    write("prod # main site");
    node.start_ready();
    node.wait_log("s3.env:1");
    node.quorate(&["backup"]).exits(0, &["s3.env:1"]);
    assert_eq!(store.objects("prod # main site").len(), 1);
    node.stop();
}

#[test]
fn several_identities_and_a_relative_data_directory_are_accepted() {
    let (key, other) = (AgeKey::generate(), AgeKey::generate());
    let mut node = Node::new(&Etcd::usual()).config(&key.config("recipients"));
    node.start_ready();
    put(&node, "key", "value");
    node.quorate(&["backup"]).succeeds();
    let identities = ["--identity", &other.identity(), "--identity", &key.identity()];
    let read = node.quorate(&[&["etcd-snapshot", "get", "latest", "key"], &identities[..]].concat());
    assert_eq!(read.succeeds(), "value\n");
    node.stop();

    fs::rename(node.etcd_dir(), node.dir.path().join("copy")).unwrap();
    let mut command = node.quorate_command(&["etcd-snapshot", "get", "./copy", "key"]);
    command.current_dir(node.dir.path()).env("QUORATE_ETCD_BINARY", Etcd::usual().binary());
    assert_eq!(Ran::of(&command.output().unwrap()).succeeds(), "value\n");
}
