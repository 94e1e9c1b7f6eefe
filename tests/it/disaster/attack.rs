//! An attacker with a server's token and access key destroys the servers and the contents of a versioned bucket, and
//! leaves forged backups behind.

use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use quorate_base::clock;
use quorate_base::error::ErrorCode;

use crate::archive::bucket::wait_uploaded;
use crate::archive::{archiving, put, start_archiving};
use crate::encryption::TOKEN_MODE;
use crate::kit::bucket_proxy::{BucketProxy, Conditions};
use crate::kit::external::ExternalCluster;
use crate::kit::old_cluster::record_past;
use crate::kit::s3::{ACCESS_KEY, SECRET_KEY, Store};
use crate::kit::seaweedfs::SeaweedFs;
use crate::kit::{Cluster, Etcd, Node, TOKEN, Writer, eventually, number};
use crate::s3::others::Moto;

const FOLDER: &str = "s3://backups/prod/";

fn config(moto: &Moto) -> String {
    format!("{}{TOKEN_MODE}etcd-s3-archive: true\netcd-archive-interval: 1s\n", moto.config("backups"))
}

fn versioned_store() -> Option<Moto> {
    let moto = Moto::start()?;
    let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    moto.request("PUT", "backups?versioning", enabled);
    Some(moto)
}

fn server(moto: &Moto) -> Node {
    archiving(Node::new(&Etcd::usual())).config(&config(moto)).arg(&format!("--token={TOKEN}"))
}

/// Returns the beginning of the next second once it is over, because the store only has whole seconds.
fn quiet_moment() -> String {
    let second = clock::unix_seconds(SystemTime::now()) + 1;
    eventually("the end of that second", || (clock::unix_seconds(SystemTime::now()) > second).then_some(()));
    clock::rfc3339(SystemTime::UNIX_EPOCH + Duration::from_secs(second))
}

/// Overwrites or deletes every object, after it has continued the cluster's history with its own writes.
fn attack(moto: &Moto) {
    let originals = moto.keys("prod/");

    let mut forger = server(moto);
    forger.with_server_flags(&["restore", FOLDER, "--yes"]).output().unwrap();
    start_archiving(&mut forger);
    put(&forger, "forged", "1");
    forger.quorate(&["backup"]).succeeds();
    wait_uploaded(&forger);
    forger.stop();

    for (number, key) in originals.iter().enumerate() {
        moto.request(if number % 2 == 0 { "DELETE" } else { "PUT" }, &format!("backups/{key}"), "");
    }
}

#[test]
fn one_command_with_a_read_only_key_undoes_an_attack_on_the_bucket() {
    let Some(moto) = versioned_store() else { return };

    let mut lost = server(&moto);
    start_archiving(&mut lost);
    let writer = Writer::start(vec![lost.access()], 1);
    writer.wait_for_more(20);
    lost.quorate(&["backup"]).succeeds();
    writer.wait_for_more(20);
    let ledger = writer.stop();
    wait_uploaded(&lost);
    lost.kill_launcher();

    let as_of = format!("--etcd-s3-as-of={}", quiet_moment());
    attack(&moto);

    let proxy = BucketProxy::start(moto.endpoint.parse().unwrap());
    proxy.set(Conditions { only_reads_versions: true, ..Conditions::default() });
    let config = config(&moto).replace(&moto.endpoint, &proxy.address.to_string());
    let mut cluster = Cluster::founding(&Etcd::usual(), 3).with(|node| archiving(node).config(&config));

    for command in [
        &["backups"][..],
        &["etcd-snapshot", "ls"],
        &["etcd-snapshot", "verify", "--all"],
        &["etcd-snapshot", "verify", "--changes"],
        &["etcd-snapshot", "verify", "--drill", FOLDER],
    ] {
        let etcd = Etcd::usual().binary().display().to_string();
        cluster[0]
            .quorate_with(&[("QUORATE_TOKEN", TOKEN), ("QUORATE_ETCD_BINARY", &etcd)], &[command, &[&as_of]].concat())
            .succeeds();
    }
    cluster[0].quorate(&["etcd-snapshot", "prune", &as_of]).fails(ErrorCode::Usage, &[]);

    let restored =
        crate::kit::Ran::of(&cluster[0].with_server_flags(&["restore", FOLDER, "--yes", &as_of]).output().unwrap());
    restored.succeeds();
    let printed = format!("{} {}", restored.out, restored.err).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(printed.contains("before the intrusion") && printed.contains("rotate-ca"), "{restored:#?}");
    assert!(proxy.requests().iter().all(|line| line.contains("?versions") || line.contains("versionId=")));

    cluster.start_in_order();
    ledger.verify(&cluster[2].access());
    assert_eq!(cluster[2].etcdctl(&["get", "forged"]), "");
    cluster[1].quorate(&["backup"]).succeeds();
    cluster[2].stop();
    cluster[2].start_ready();
    cluster.all(|node| node.hint(ErrorCode::BackupsAtRisk, "backups confirm"));
    assert_eq!(proxy.requests(), [""; 0]);

    proxy.set(Conditions::default());
    cluster[1].quorate(&["backups", "confirm", "--yes"]).succeeds();
    for node in cluster.nodes() {
        eventually("the uploads", || node.status_json()["archive"]["s3"].is_object().then_some(()));
    }
    cluster.nodes_mut().iter_mut().for_each(Node::kill_launcher);
}

#[test]
fn running_cluster_goes_back_with_its_bucket_and_moves_to_another_folder() {
    let Some(moto) = versioned_store() else { return };
    let mut cluster = Cluster::founding(&Etcd::usual(), 3).with(|node| archiving(node).config(&config(&moto)));
    cluster.start_ready();
    put(&cluster[0], "key", "good");
    let saved: serde_json::Value = serde_json::from_str(cluster[0].quorate(&["backup", "-ojson"]).succeeds()).unwrap();
    let snapshot = format!("{FOLDER}{}", saved["name"].as_str().unwrap());
    wait_uploaded(&cluster[0]);

    let as_of = format!("--s3-as-of={}", quiet_moment());
    put(&cluster[0], "key", "evil");
    wait_uploaded(&cluster[0]);

    // Without a source, the servers' own data is not a candidate.
    cluster[1].quorate(&["restore", "--undo", "--yes", &as_of]).fails(ErrorCode::Usage, &["--s3-as-of"]);
    cluster[1].quorate(&["restore", "--yes", &as_of]).succeeds();
    assert_eq!(cluster[2].etcdctl(&["get", "key", "--print-value-only"]), "good\n");
    cluster.all(|node| node.hint(ErrorCode::BackupsAtRisk, "backups confirm"));

    // Options on the command line do not lift the ban.
    let ran = cluster[0].quorate(&["etcd-snapshot", "save", "--s3", "--wait"]);
    assert!(ran.code != Some(0) && ran.err.contains("not written to"), "{ran:#?}");
    cluster[0].quorate(&["restore", &snapshot, "--yes"]).fails(ErrorCode::SnapshotAmbiguous, &["forged"]);

    for node in cluster.nodes() {
        let text = std::fs::read_to_string(node.config_path()).unwrap();
        std::fs::write(node.config_path(), text.replace("folder: prod", "folder: prod-2")).unwrap();
        node.signal(nix::sys::signal::Signal::SIGHUP);
    }
    put(&cluster[0], "key", "protected again");
    wait_uploaded(&cluster[0]);
    cluster.all(|node| node.wait_resolved(ErrorCode::BackupsAtRisk));
    cluster.stop();
}

#[test]
fn service_of_an_external_etcd_avoids_the_attacked_folder() {
    let Some(moto) = versioned_store() else { return };
    let mut cluster = ExternalCluster::plain(&Etcd::usual(), 1);
    cluster.start();
    cluster.put("key", "good");

    let proxy = BucketProxy::start(moto.endpoint.parse().unwrap());
    let bucket = moto.config("backups").replace(&moto.endpoint, &proxy.address.to_string());
    let mut service = Node::new(&Etcd::usual()).config(&format!("{}{bucket}", cluster.config()));
    service.start_ready();
    eventually("a backup", || (service.quorate(&["backup"]).code == Some(0)).then_some(()));
    let as_of = format!("--s3-as-of={}", quiet_moment());

    cluster.put("key", "evil");
    service.quorate(&["backup"]).succeeds();
    quiet_moment();

    let out = cluster.file("");
    let members_out = |name: &str| format!("--members-out={out}/{name}");
    service.quorate(&["restore", &members_out("planned"), &as_of, "--dry-run"]).succeeds();
    assert!(!service.server_dir().join("suspect-folder.json").exists());

    let restored = service.quorate(&["restore", &members_out("restored"), &as_of]);
    assert!(restored.succeeds().contains("etcd-s3-folder in every service"), "{restored:#?}");
    service.hint(ErrorCode::BackupsAtRisk, "backups confirm");
    service.quorate(&["restore", FOLDER, &members_out("again")]).fails(ErrorCode::SnapshotAmbiguous, &["forged"]);
    let local = service.quorate(&["restore", "latest", &members_out("local")]);
    assert!(local.code == Some(0) && local.err.contains("attacker's"), "{local:#?}");

    service.stop();
    proxy.requests();
    service.quorate(&["backup"]).exits(0, &["not uploaded"]);

    cluster.kill_all();
    crate::kit::delete_dir(cluster.data_dir(0).join("member"));
    let built = std::fs::read_dir(cluster.file("restored")).unwrap().map(|entry| entry.unwrap().path().join("member"));
    std::fs::rename(built.into_iter().find(|path| path.is_dir()).unwrap(), cluster.data_dir(0).join("member")).unwrap();
    cluster.start();
    service.start_ready();
    service.hint(ErrorCode::BackupsAtRisk, "backups confirm");
    service.quorate(&["backup"]).succeeds();
    assert_eq!(proxy.requests(), [""; 0]);
    service.quorate(&["restore", FOLDER, &members_out("retried"), &as_of]).succeeds();

    service.quorate(&["backups", "confirm", "--yes"]).succeeds();
    service.wait_resolved(ErrorCode::BackupsAtRisk);
    service.quorate(&["backup"]).succeeds();
    assert!(proxy.requests().iter().any(|line| line.starts_with("PUT")));
    service.stop();
}

#[test]
fn earlier_state_needs_versions_and_a_flag() {
    let Some(moto) = Moto::start() else { return };
    moto.request("PUT", "backups/prod/snapshot", "");
    let node = Node::new(&Etcd::usual()).config(&moto.config("backups"));
    node.quorate(&["etcd-snapshot", "ls", "--s3-as-of=1h"]).fails(ErrorCode::S3Unsupported, &["no versions"]);

    let store = Store::start();
    let node = Node::new(&Etcd::usual()).config(&store.config());
    node.quorate(&["backups", "--s3-as-of=1h"]).fails(ErrorCode::S3Unsupported, &["no versions"]);

    assert_eq!(node.run_server_with(&["--etcd-s3-as-of=1h"]).code, Some(2));
    assert_eq!(node.run_server_with(&["--cluster-reset", "--etcd-s3-as-of=1h"]).code, Some(2));
    assert_eq!(node.config("etcd-s3-as-of: 2026-01-01T00:00:00Z\n").run_server().code, Some(2));
}

#[test]
fn deleted_backups_come_back_from_seaweedfs() {
    recover_deleted_past(Duration::from_secs(600));
}

/// `QUORATE_TEST_DAYS` selects a longer period.
#[test]
#[ignore = "make soak"]
fn day_of_deleted_backups_comes_back_from_seaweedfs() {
    recover_deleted_past(Duration::from_secs(24 * 3600 * number("QUORATE_TEST_DAYS", 1)));
}

/// Returns the paths of all files below `dir`, each after `prefix`.
fn files_below(dir: &Path, prefix: &str) -> Vec<String> {
    let files = |entry: std::fs::DirEntry| {
        let name = format!("{prefix}{}", entry.file_name().display());
        if entry.path().is_dir() { files_below(&entry.path(), &format!("{name}/")) } else { vec![name] }
    };
    std::fs::read_dir(dir).unwrap().map(Result::unwrap).flat_map(files).collect()
}

/// Recovers the backups of `period` before and after their deletion, and prints both times.
fn recover_deleted_past(period: Duration) {
    let Some(store) = SeaweedFs::start() else { return };
    let new_server = || archiving(Node::new(&Etcd::usual())).arg(&format!("--token={TOKEN}"));
    let mut lost = new_server();
    record_past(&mut lost, TOKEN, period);
    let backups = lost.server_dir().join("db/snapshots");
    store.upload(&backups);

    let recover = |flags: &[&str]| {
        let keys = format!("etcd-s3-access-key: {ACCESS_KEY}\netcd-s3-secret-key: {SECRET_KEY}\n");
        let node = new_server().config(&(SeaweedFs::config_at(store.address) + &keys));
        let mut command = node.with_server_flags(&[&["restore", FOLDER, "--yes", "-ojson"], flags].concat());

        let begun = Instant::now();
        let ran = crate::kit::Ran::of(&command.output().unwrap());
        let result: serde_json::Value = serde_json::from_str(ran.succeeds()).unwrap();
        (result["source"]["revision"].as_i64().unwrap(), begun.elapsed())
    };
    let (expected, usual) = recover(&[]);

    store.enable_versioning();
    let as_of = format!("--s3-as-of={}", quiet_moment());
    let files = files_below(&backups, "");
    store.delete(&files);

    let (revision, took) = recover(&[&as_of]);
    assert_eq!(revision, expected);
    println!("{} objects: {usual:.1?} before their deletion, and {took:.1?} with --s3-as-of", files.len());
}
