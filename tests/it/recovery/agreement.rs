//! Different commands must give the same answer about the same server.

use std::fs;
use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use quorate_base::error::ErrorCode;
use quorate_base::shell::quote;
use serde_json::Value;

use super::{json, restore, restored};
use crate::archive::{archiving, flush, put, start_archiving};
use crate::kit::client_urls::enable_auth;
use crate::kit::s3::Store;
use crate::kit::{Etcd, Node, TOKEN, eventually, eventually_or};

#[test]
fn prompt_warns_about_a_snapshot_in_the_bucket_and_downloads_it_once() {
    let store = Store::start();
    let mut node = Node::new(&Etcd::usual()).config(&store.config());
    node.start_ready();
    put(&node, "key", "value");
    let saved = json(&node.quorate(&["backup", "--name=pre-auth", "-ojson"]));
    let name = saved["name"].as_str().unwrap();
    fs::remove_file(node.server_dir().join("db/snapshots").join(name)).unwrap();
    enable_auth(&node, "/app/");

    let downloads = || {
        let is_data = |path: &str| path.ends_with(&format!("/prod/{name}"));
        store.seen().iter().filter(|seen| seen.method == "GET" && is_data(&seen.path)).count()
    };
    let before = downloads();
    assert!(restore(&node, &[name, "--dry-run"]).succeeds().contains("authentication"));
    let once = downloads() - before;
    restore(&node, &[name]).fails(ErrorCode::Usage, &["authentication", "--yes"]);
    let before = downloads();
    restored(&node, &[name], "online");
    assert!(once > 0 && downloads() - before <= once, "{:#?}", store.seen());
    node.stop();
}

#[test]
fn start_dry_run_doctor_and_restore_agree_about_the_data() {
    let mut node = archiving(Node::new(&Etcd::usual()));
    node.run_server_with(&["--dry-run"]).succeeds();
    let foreign = tempfile::tempdir().unwrap();
    if std::os::unix::fs::chown(foreign.path(), Some(65534), None).is_ok() {
        let flag = format!("--etcd-snapshot-dir={}", foreign.path().display());
        let [predicted, real] = [&[&flag, "--dry-run"][..], &[&flag]].map(|args| node.run_server_with(args));
        assert!(predicted.code != Some(0) && predicted.error_code() == real.error_code(), "{predicted:?} {real:?}");
    }
    start_archiving(&mut node);
    put(&node, "key", &"x".repeat(8192));
    flush(&node);
    node.run_server_with(&["--dry-run"]).succeeds();
    node.stop();
    let doctor = |check: &str| {
        let found: Value = serde_json::from_str(&node.quorate(&["doctor", "-ojson"]).out).unwrap();
        found["items"].as_array().unwrap().iter().find(|row| row["check"] == check).unwrap()["result"].clone()
    };
    node.run_server_with(&["--dry-run"]).succeeds();
    assert!(doctor("data") == "ok" && doctor("snapshots") != "bad");

    let all_refuse = |code| {
        node.run_server_with(&["--dry-run"]).fails(code, &["quorate restore"]);
        assert_eq!(doctor("data"), "bad");
        node.run_server().fails(code, &["quorate restore"]);
        assert_eq!(json(&restore(&node, &["--dry-run", "-ojson"]))["method"], "offline");
    };
    let wal = node.etcd_dir().join("member/wal/0000000000000000-0000000000000000.wal");
    let wal = fs::OpenOptions::new().write(true).open(wal).unwrap();
    for length in [4096, 64_000_000] {
        wal.set_len(length).unwrap();
    }
    all_refuse(ErrorCode::DataIncomplete);
    fs::remove_dir_all(node.etcd_dir()).unwrap();
    all_refuse(ErrorCode::DataLost);
}

/// Runs `command` on a terminal, and calls `meanwhile` before it answers the prompt with yes. Returns the output of the
/// command as an error if it fails.
pub fn confirmed_after(command: &Command, meanwhile: impl FnOnce()) -> Result<(), String> {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let line = words.map(|word| quote(word.to_str().unwrap())).collect::<Vec<_>>().join(" ");
    let (mut terminal, screen) = (Command::new("script"), tempfile::NamedTempFile::new().unwrap());
    terminal.args(["-qec", &line, "/dev/null"]).env("SHELL", "/bin/sh");
    terminal.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let mut child = terminal.stdin(Stdio::piped()).stdout(screen.reopen().unwrap()).spawn().unwrap();
    let (mut keyboard, output) = (child.stdin.take().unwrap(), || fs::read_to_string(screen.path()).unwrap());
    eventually_or(|| format!("the prompt: {}", output()), || output().contains("[y/N]").then_some(()));
    meanwhile();
    writeln!(keyboard, "y").unwrap();
    if child.wait().unwrap().success() { Ok(()) } else { Err(output()) }
}

/// The confirmation only covers the plan that was shown, so a replaced file or a newer backup must stop the restore.
#[test]
fn backups_that_change_during_the_prompt_stop_the_restore() {
    let store = Store::start();
    let machine = || Node::new(&Etcd::usual()).config(&format!("{}token: {TOKEN}\n", store.config()));
    let mut node = machine();
    node.start_ready();
    let [planned, other] = ["planned", "other"].map(|value| {
        put(&node, "key", value);
        let saved = json(&node.quorate(&["backup", "-ojson"]));
        let file = node.dir.path().join(value);
        fs::copy(node.server_dir().join("db/snapshots").join(saved["name"].as_str().unwrap()), &file).unwrap();
        file
    });
    let online = node.quorate_command(&["restore", planned.to_str().unwrap()]);
    let output = confirmed_after(&online, || {
        fs::rename(&other, &planned).unwrap();
        // Another plan makes the server forget the first plan's verification.
        node.quorate(&["restore", "latest", "--dry-run"]).succeeds();
    })
    .unwrap_err();
    assert!(output.contains(ErrorCode::DatabaseChanged.name()), "{output}");
    node.stop();

    let new = machine();
    let output = confirmed_after(&new.with_server_flags(&["restore"]), || {
        node.start_ready();
        put(&node, "key", "last");
        node.quorate(&["backup"]).succeeds();
        node.stop();
    })
    .unwrap_err();
    assert!(output.contains(ErrorCode::NewerDataElsewhere.name()), "{output}");
}

#[test]
fn restore_of_the_newest_state_never_loses_writes_during_the_prompt() {
    for datastore in ["", "datastore-endpoint: sqlite\n"] {
        let mut node = archiving(Node::new(&Etcd::usual()).config(datastore));
        start_archiving(&mut node);
        let value = || node.etcdctl(&["get", "key", "--print-value-only"]).trim().to_owned();
        put(&node, "key", "planned");
        let restore = node.quorate_command(&["restore", "--to", "latest"]);
        let output = confirmed_after(&restore, || _ = put(&node, "key", "later")).unwrap_err();
        assert!(output.contains(ErrorCode::NewerDataElsewhere.name()), "{datastore}{output}");
        assert_eq!(value(), "later", "{datastore}");

        let rke1_restore = node.quorate_command(&["etcd", "snapshot-restore", "--name", "@latest"]);
        confirmed_after(&rke1_restore, || _ = put(&node, "key", "last")).unwrap();

        // The revision bump of that restore does not count as a write. The new timeline's first base does count as a
        // newer backup, and may be saved during the prompt.
        let bases = node.count_events("archive-base-saved");
        if let Err(output) = confirmed_after(&restore, || {}) {
            assert!(node.count_events("archive-base-saved") > bases, "{output}");
            confirmed_after(&restore, || {}).unwrap();
        }
        assert_eq!(value(), "last", "{datastore}");
        node.stop();
    }
}

/// A time that is rounded down to the second would select the state before the last write.
#[test]
fn listed_times_select_the_newest_state() {
    let mut node = archiving(Node::new(&Etcd::usual()));
    start_archiving(&mut node);
    let started = Instant::now();
    // A period never ends before its base, whose time is rounded up to the second.
    let write = || {
        let revision = put(&node, "key", "newest");
        (started.elapsed() > Duration::from_secs(2)).then_some(revision)
    };
    let revision = eventually("a write after the base", write);
    node.quorate(&["backup"]).succeeds();
    let backups = node.quorate(&["backups"]).succeeds().to_owned();
    let windows = node.quorate(&["etcd-snapshot", "changes", "--windows"]).succeeds().to_owned();
    let newest = backups.split_once(" is from ").unwrap().1.split_once(" (").unwrap().0;
    let end = backups.split_once("any time").unwrap().1.lines().next().unwrap().split_once(" to ").unwrap().1;
    for time in [newest, end, windows.lines().last().unwrap().rsplit("  ").nth(1).unwrap()] {
        let plan = json(&restore(&node, &["--to", time, "--dry-run", "-ojson"]));
        assert_eq!(plan["source"]["revision"], revision, "{time}");
    }
    node.stop();
}
