//! `etcd-snapshot-encryption: token`: the token and the bucket recover everything, also after rotations.

use std::fs;
use std::io::Write as _;
use std::process::{Command, Stdio};

use quorate_base::error::ErrorCode;

use super::*;
use crate::kit::s3::Fault;
use crate::kit::{Cluster, delete_dir, eventually};
use crate::s3::basic::{fill, plain, restore};
use crate::snapshot::encryption_status::has_problem;
use crate::snapshot::save::STEPS;

fn server_ca(node: &Node) -> Vec<u8> {
    fs::read(node.server_dir().join("tls/etcd/server-ca.crt")).unwrap()
}

/// Runs the commands of the emergency procedure in docs/backup/encryption.md, and types the password when `age` asks
/// for it.
#[test]
fn the_emergency_procedure_needs_only_age_zstd_and_the_newest_token() {
    let store = Store::start();
    let mut node = started(&format!("{}{TOKEN_MODE}", store.config()));
    let name = save(&node);
    assert!(name.ends_with(".zst.age"), "{name}");
    node.quorate(&["token", "rotate"]).succeeds();
    let password = password_of(&node);
    node.stop();
    assert_no_plaintext(&store.path("prod"));
    assert_no_plaintext(&snapshot_dir(&node));

    let page = include_str!("../../../docs/backup/encryption.md");
    let section = page.split_once("## Decrypt a snapshot without quorate").unwrap().1;
    let commands = section.split("```").nth(1).unwrap().trim_start_matches("sh\n");
    let key_file = store.objects("prod/.keys").into_iter().find(|file| file.ends_with("-2.age")).unwrap();
    let commands = commands.replace("KEY-FILE", &key_file).replace("SNAPSHOT", name.trim_end_matches(".zst.age"));
    let path = format!("{}:{}", Etcd::usual().dir.display(), std::env::var("PATH").unwrap());
    // `age` reads a passphrase only from a terminal.
    let mut terminal = Command::new("script");
    terminal.args(["-qec", &format!("set -e\n{commands}"), "/dev/null"]).current_dir(store.path("prod"));
    let terminal = terminal.env("PATH", path).env("SHELL", "/bin/sh").stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = terminal.spawn().unwrap();
    let mut keyboard = child.stdin.take().unwrap();
    writeln!(keyboard, "{password}").unwrap();
    Ran::of(&child.wait_with_output().unwrap()).succeeds();
    let database = fs::read(store.path("prod/restored/member/snap/db")).unwrap();
    assert!(database.windows(SECRET_VALUE.len()).any(|found| found == SECRET_VALUE.as_bytes()));
}

#[test]
fn the_newest_token_opens_every_snapshot_and_an_old_token_only_the_old_ones() {
    let store = Store::start();
    let config = format!("{}{TOKEN_MODE}", store.config());
    let mut cluster = Cluster::joining(&Etcd::usual(), 3).with(|node| node.config(&config));
    cluster.start_in_order();
    eventually("three voters", || cluster[0].sees_voters(3).then_some(()));
    let (mut names, mut passwords) = (Vec::new(), Vec::new());
    let mut save_generation = |node: &Node, generation: &str| {
        node.etcdctl(&["put", "generation", generation]);
        names.push(save(node));
        passwords.push(password_of(node));
    };
    save_generation(&cluster[0], "0");

    // The first rotation misses a server, which then takes the next snapshot.
    cluster[2].stop();
    cluster[0].quorate(&["token", "rotate"]).succeeds();
    cluster[2].start_ready();
    eventually("the new token", || (password_of(&cluster[2]) == password_of(&cluster[0])).then_some(()));
    save_generation(&cluster[2], "1");

    // The second rotation is killed after it has been committed.
    let before = password_of(&cluster[0]);
    cluster[1].stop();
    cluster[1].env.push(("FAILPOINTS".into(), "token::written=return(kill)".into()));
    cluster[1].start_ready();
    assert_ne!(cluster[1].quorate(&["token", "rotate"]).code, Some(0));
    cluster[1].wait_end();
    cluster[1].env.pop();
    cluster[1].start_ready();
    assert_ne!(password_of(&cluster[1]), before);
    save_generation(&cluster[1], "2");
    let ca = server_ca(&cluster[0]);
    cluster.stop();

    let mut machine = new_machine(&store);
    for (held, password) in passwords.iter().enumerate() {
        for (generation, name) in names.iter().enumerate() {
            let ran = snapshots(&machine, &format!("get {name} generation --s3 --token={password}"));
            if generation <= held {
                assert_eq!(ran.succeeds(), format!("{generation}\n"));
            } else {
                ran.fails(ErrorCode::SnapshotKeyMissing, &[name, "--token-file"]);
            }
        }
    }
    // An old token cannot tell the newer snapshots from planted files, so it names what it skips.
    snapshots(&machine, &format!("get latest generation --s3 --token={}", passwords[0])).exits(0, &[&names[2]]);

    let preview = restore(&machine, "latest", &["--dry-run", &format!("--token={}", passwords[0])]);
    assert!(preview.succeeds().contains(&names[2]) && preview.out.contains("rotated"), "{preview:?}");

    // The newest token also recovers the CAs from the oldest snapshot.
    restore(&machine, &names[0], &[&format!("--token={}", passwords[2])]).succeeds();
    machine.start_ready();
    assert_eq!(machine.etcdctl(&["get", "generation", "--print-value-only"]), "0\n");
    assert_eq!((server_ca(&machine), &password_of(&machine)), (ca, &passwords[2]));

    // This server never had the earlier tokens, but passes their keys on when it rotates.
    machine.stop();
    let mut machine = machine.config(&config);
    machine.start_ready();
    machine.quorate(&["token", "rotate"]).succeeds();
    let line = format!("get {} generation --s3 --token={}", names[0], password_of(&machine));
    machine.stop();
    assert_eq!(snapshots(&new_machine(&store), &line).succeeds(), "0\n");
}

#[test]
fn a_rotation_reports_a_key_file_that_is_not_in_the_bucket_yet() {
    let store = Store::start();
    let mut node = Node::new(&Etcd::usual()).config(&format!("{}{TOKEN_MODE}", store.config()));
    node = node.env("QUORATE_TEST_LOOK_MS", "200");
    node.start_ready();
    let name = save(&node);
    let weak = node.dir.path().join("weak");
    fs::write(&weak, "password1").unwrap();
    node.quorate(&["token", "rotate", "--token-file", weak.to_str().unwrap()])
        .fails(ErrorCode::EncryptionUnavailable, &[]);
    store.inject(Fault::Answer(403, "AccessDenied", "no", Vec::new()), 0, usize::MAX, |seen| seen.is("PUT", "/.keys/"));
    let rotated: Value = serde_json::from_str(node.quorate(&["token", "rotate", "-o", "json"]).succeeds()).unwrap();
    assert_eq!(rotated["key_file_failure"]["code"], "backup-keys-not-stored");
    // No snapshot is uploaded before its key file.
    snapshots(&node, "save").fails(ErrorCode::UploadPending, &[]);
    assert_eq!(store.objects("prod"), [name.as_str()]);
    // The problem is still reported while the first attempt after a restart is under way.
    node.stop();
    store.heal();
    store.inject(Fault::Silence, 0, usize::MAX, |seen| seen.query.contains(".keys"));
    node.start_ready();
    assert!(has_problem(&node, ErrorCode::BackupKeysNotStored));
    store.heal();
    eventually("the key file", || (store.objects("prod/.keys").len() == 2).then_some(()));

    // Files that anyone could have written do not hide the real key file.
    let real = store.objects("prod/.keys").into_iter().find(|file| file.ends_with("-2.age")).unwrap();
    fs::write(store.path(&format!("prod/.keys/{}", real.replace("-2.", "-99."))), "junk").unwrap();
    let line = format!("verify {name} --s3 -o json --token={}", password_of(&node));
    let verified: Value = serde_json::from_str(snapshots(&new_machine(&store), &line).succeeds()).unwrap();
    assert_eq!((&verified["items"][0]["opened"], &verified["items"][0]["signature"]), (&true.into(), &"valid".into()));
    node.stop();
}

/// These are the rows for encrypted snapshots in `launch/token_table.md`.
#[test]
fn a_restore_needs_a_key_and_is_refused_before_anything_changes() {
    let (store, spare) = (Store::start(), AgeKey::generate());
    let mut node = started(&format!("{}{}", store.config(), spare.config("true")));
    let name = save(&node);
    node.stop();
    let page = include_str!("../launch/token_table.md");
    let rows: Vec<Vec<&str>> = page
        .lines()
        .filter_map(|line| Some(line.strip_prefix("| key |")?.split('|').map(str::trim).collect()))
        .filter(|row: &Vec<&str>| row[1] == "restore")
        .collect();
    assert_eq!(rows.len(), 4);
    for row in rows {
        let flags = match row[0] {
            "same" => vec![format!("--token={PASSWORD}")],
            "wrong" => vec![format!("--token={}", PASSWORD.replace('0', "7"))],
            "recipient" => vec![format!("--identity={}", spare.identity())],
            _ => Vec::new(),
        };
        let machine = new_machine(&store);
        let ran = restore(&machine, &name, &flags.iter().map(String::as_str).collect::<Vec<_>>());
        let (cas, token) = match fs::read_to_string(machine.server_dir().join("token")) {
            Err(_) => ("none", "none"),
            Ok(token) => (
                if server_ca(&machine) == server_ca(&node) { "from the snapshot" } else { "new" },
                if token.contains(PASSWORD) { "given" } else { "new" },
            ),
        };
        assert_eq!([&ran.code.unwrap().to_string(), cas, token], row[2..5], "{row:?}: {ran:?}");
        if ran.code != Some(0) {
            ran.fails(ErrorCode::SnapshotKeyMissing, &["--identity", "(safe)"]);
            assert!(!machine.etcd_dir().join("member").exists());
        }
    }
    // The snapshot that a restore takes first is encrypted too.
    restore(&node, "latest", &[]).succeeds();
    assert_eq!(snapshots(&node, &format!("get pre-restore {SECRET_KEY}")).succeeds().trim(), SECRET_VALUE);
    assert_no_plaintext(&snapshot_dir(&node));
}

#[test]
fn a_crash_at_any_step_of_a_save_leaves_no_plaintext() {
    let mut node = started(TOKEN_MODE);
    // A database of this size is copied directly, unless that is turned off.
    fill(&node, 180, plain);
    node.stop();
    let mut node = node.without_archive("a base snapshot would trigger the injected crash before the save does");
    let writes = ["snapshot::write=3*off->return(kill)".to_owned()];
    for fault in STEPS.map(|step| format!("snapshot::{step}=return(kill)")).into_iter().chain(writes) {
        for copies in ["true", "false"] {
            node.env = vec![("FAILPOINTS".into(), fault.clone()), ("QUORATE_ETCD_SNAPSHOT_COPY".into(), copies.into())];
            node.start_ready();
            snapshots(&node, "save").fails(ErrorCode::OutcomeUnknown, &[]);
            node.wait_end();
            assert_no_plaintext(&snapshot_dir(&node));
        }
    }
    // A snapshot that lost its manifest in the crash can still be read by its name.
    snapshots(&node, "verify --all").succeeds();
    assert_no_plaintext(&snapshot_dir(&node));
}

#[test]
fn the_emergency_snapshot_is_encrypted_although_the_token_file_is_gone() {
    let elsewhere = tempfile::tempdir().unwrap();
    let mut node = started(&format!("{TOKEN_MODE}etcd-snapshot-dir: {}\n", elsewhere.path().display()));
    save(&node);
    fs::remove_file(node.server_dir().join("token")).unwrap();
    delete_dir(node.etcd_dir());
    let is_rescue = |path: &PathBuf| path.to_string_lossy().contains(".metadata/rescue-");
    eventually("the emergency snapshot", || files_under(elsewhere.path()).iter().any(is_rescue).then_some(()));
    node.signal(nix::sys::signal::Signal::SIGTERM);
    node.wait_end();
    assert_no_plaintext(elsewhere.path());
    let line = format!("get rescue {SECRET_KEY} --token={PASSWORD}");
    assert_eq!(snapshots(&node, &line).succeeds().trim(), SECRET_VALUE);
}

#[test]
fn a_server_that_backs_up_an_external_etcd_can_rotate_its_token() {
    let (store, mut etcd) = (Store::start(), crate::kit::external::ExternalCluster::plain(&Etcd::usual(), 1));
    let mut node = Node::new(&Etcd::usual()).config(&format!("{}{}{TOKEN_MODE}", etcd.config(), store.config()));
    node = node.env("QUORATE_TOKEN", PASSWORD);
    etcd.start();
    etcd.put(SECRET_KEY, SECRET_VALUE);
    node.start_ready();
    let old = save(&node);
    node.quorate(&["token", "rotate"]).succeeds();
    // The configuration still has the old token.
    node.stop();
    node.start_ready();
    let (new, password) = (save(&node), password_of(&node));
    node.stop();
    let get = |name: &str, token: &str| {
        snapshots(&new_machine(&store), &format!("get {name} {SECRET_KEY} --s3 --token={token}"))
    };
    assert_eq!(get(&old, &password).succeeds().trim(), SECRET_VALUE);
    get(&new, PASSWORD).fails(ErrorCode::SnapshotKeyMissing, &[]);
}
