//! No secret reaches a log, an output, a report or a leftover file, and no URL opens before authentication is enabled.

use std::fs;
use std::io::Write as _;
use std::process::{Command, Stdio};

use quorate_base::error::ErrorCode;
use quorate_base::shell::quote;

use crate::kit::client_urls::ClientUrl;
use crate::kit::plain::{Layout, PlainCluster};
use crate::kit::s3::{ACCESS_KEY, SECRET_KEY, Store};
use crate::kit::{Etcd, Node, eventually, eventually_or};

const VALUE: &str = "markerOfTheValue";
const PASSWORD: &str = "markerOfThePassword";
const TOKEN: &str = "markerOfTheToken7f3a9c2e51b8d046";
/// The start of every bcrypt hash, as text and in base64.
const HASHES: [&str; 2] = ["$2a$10$", "JDJhJDEw"];

#[test]
fn secrets_stay_out_of_everything_that_etcd_and_quorate_write() {
    live_with_secrets(Node::new(&Etcd::usual()));
}

#[test]
fn secrets_stay_out_of_everything_that_a_sql_datastore_writes() {
    live_with_secrets(Node::new(&Etcd::usual()).arg("--datastore-endpoint=sqlite://"));
}

fn live_with_secrets(node: Node) {
    let store = Store::start();
    let temporary = tempfile::tempdir().unwrap();
    let variables = [("QUORATE_LOG", "trace"), ("TMPDIR", temporary.path().to_str().unwrap())];
    let password_file = node.dir.path().join("root-password");
    fs::write(&password_file, PASSWORD).unwrap();

    let settings = format!("debug: true\ntoken: {TOKEN}\nroot-password-file: {}\n", password_file.display());
    let mut node = node.config(&(crate::archive::bucket::uploading_config(&store) + &settings));
    node.env.extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let url = ClientUrl::add(&mut node, "client-urls-password", "https");
    node.start_ready();

    // etcd logs the token of a request that it rejects.
    let login = format!(r#"{{"name":"root","password":"{PASSWORD}"}}"#);
    let (_, answer) = url.curl("/v3/auth/authenticate", &["-d", &login]).unwrap();
    let answer: serde_json::Value = serde_json::from_str(&answer).unwrap();
    let login_token = answer["token"].as_str().unwrap();
    let (secret_part, _) = login_token.split_once('.').unwrap_or((login_token, ""));
    url.curl("/v3/kv/range", &["-d", r#"{"key":"YQ=="}"#, "-H", &format!("Authorization: {secret_part}.1")]).unwrap();

    let as_root = format!("--user=root:{PASSWORD}");
    node.etcdctl(&[&as_root, "user", "add", &format!("app:{PASSWORD}")]);
    node.etcdctl(&[&as_root, "put", "kept", VALUE]);
    node.etcdctl(&[&as_root, "put", "key", VALUE]);
    node.etcdctl(&[&as_root, "del", "key"]);
    let revision = node.status_revision();
    eventually("the upload", || (node.status_json()["archive"]["s3"]["revision"].as_i64()? >= revision).then_some(()));

    let mut written = String::new();
    for command in [
        "backup",
        "undelete key --yes",
        "etcd-snapshot verify latest",
        "etcd-snapshot s3-check",
        "server --print-config",
        "status -o json",
        "doctor --report -",
        "certificate rotate-ca",
        "restore latest --yes",
        "token rotate",
    ] {
        eventually("a serving server", || node.is_serving().then_some(()));
        let ran = node.quorate_with(&variables, &command.split(' ').collect::<Vec<_>>());
        assert_eq!(ran.code, Some(0), "{command}: {ran:?}");
        written.extend([ran.out, ran.err]);
    }
    written += &node.http_get("/metrics").unwrap().1;
    node.stop();

    let offline = node.run_server_with(&["--cluster-reset", "--cluster-reset-restore-path=latest"]);
    written.extend([offline.succeeds(), &offline.err, &node.log()]);
    assert!(written.contains("DEBUG"));

    for secret in [VALUE, PASSWORD, TOKEN, ACCESS_KEY, SECRET_KEY, secret_part, "PRIVATE KEY"].iter().chain(&HASHES) {
        assert_eq!(written.lines().find(|line| line.contains(secret)), None, "{secret}");
    }
    assert_eq!(fs::read_dir(temporary.path()).unwrap().count(), 0);
}

#[test]
fn interrupted_adoption_leaves_no_key_behind() {
    let plain = PlainCluster::new(&Etcd::usual(), Layout::Kubeadm, 1).started();
    let temporary = tempfile::tempdir().unwrap();
    let adopt = plain.servers[0].quorate_command(&["adopt", "--ca-key", &plain.file("ca.key")]);

    // `script` provides the terminal, which turns the character below into SIGINT.
    let words = std::iter::once(adopt.get_program()).chain(adopt.get_args());
    let line = words.map(|word| quote(word.to_str().unwrap())).collect::<Vec<_>>().join(" ");
    let screen = tempfile::NamedTempFile::new().unwrap();
    let mut terminal = Command::new("script");
    terminal.args(["-qec", &format!("exec {line}"), "/dev/null"]).env("SHELL", "/bin/sh");
    terminal.envs(adopt.get_envs().filter_map(|(name, value)| Some((name, value?)))).env("TMPDIR", temporary.path());
    let mut child = terminal.stdin(Stdio::piped()).stdout(screen.reopen().unwrap()).spawn().unwrap();
    let output = || fs::read_to_string(screen.path()).unwrap();
    eventually_or(|| format!("the prompt: {}", output()), || output().contains("[y/N]").then_some(()));

    // Even SIGKILL would leave neither the key of a CA nor the token.
    let found = Command::new("find").arg(temporary.path()).args(["-type", "f", "-printf", "%f "]).output().unwrap();
    let files = String::from_utf8(found.stdout).unwrap();
    assert!(files.contains("launcher.crt") && !files.contains("-ca.key") && !files.contains("token"), "{files}");

    child.stdin.as_mut().unwrap().write_all(b"\x03").unwrap();
    eventually("the exit", || child.try_wait().unwrap());
    assert_eq!(fs::read_dir(temporary.path()).unwrap().count(), 0);
}

#[test]
fn open_url_and_readiness_wait_for_the_root_password() {
    let mut node = Node::new(&Etcd::usual());
    let url = ClientUrl::add(&mut node, "client-urls-open", "http");
    let file = node.dir.path().join("root-password");
    node.args.push(format!("--root-password-file={}", file.display()));
    let read = || url.curl("/v3/kv/range", &["-d", r#"{"key":"YQ=="}"#]).map(|(status, _)| status);

    // The first attempt fails. The server is ready, and says why the URL is closed.
    node.start_ready();
    let status = node.status();
    assert!(status.out.contains("root-password-file") && status.out.contains("client-urls-open"), "{status:?}");
    assert_eq!(read(), None);
    node.stop();

    fs::write(&file, PASSWORD).unwrap();
    node.start();
    eventually("readiness", || {
        assert_ne!(read(), Some(200), "an anonymous client was served");
        node.http_get("/readyz").filter(|(status, _)| *status == 200)
    });
    node.etcdctl(&[&format!("--user=root:{PASSWORD}"), "user", "add", "app:secret"]);
    assert!(url.is_served() && read() != Some(200));
    node.stop();

    // Authentication is enabled, so the file is not needed.
    fs::remove_file(&file).unwrap();
    node.start_ready();
    assert!(url.is_served());
    assert!(!node.has_code(ErrorCode::RootNotSetUp));
    node.stop();
}
