//! `quorate restore` on the wrong server, while another server still has the cluster's data.

use std::fs;

use quorate_base::error::ErrorCode;

use super::{cluster_record, json, restore, restored, value};
use crate::archive::{flush, put, wait_restorable};
use crate::cluster::join::wait_for_voters;
use crate::cluster::wrong_data::save;
use crate::kit::s3::{Fault, Seen, Store};
use crate::kit::{Cluster, Etcd, Node, Ran, TOKEN, delete_dir, eventually};
use crate::recovery::gaps::crash;
use crate::recovery::new_machine::{bare_machine, restore_from};

const FOLDER: &str = "s3://backups/prod/";
/// The ways to ask for the newest state.
const NEWEST: [&[&str]; 4] = [&[], &[FOLDER], &["@latest"], &["--to=latest"]];

/// Starts the cluster, uploads a snapshot, and then makes a write that reaches every server but not the bucket.
fn start_and_back_up(cluster: Cluster, store: &Store) -> Cluster {
    let mut cluster = cluster.with(|node| {
        node.env("QUORATE_TEST_PUBLISH_MS", "1000").config(&format!("{}etcd-s3-archive: false\n", store.config()))
    });
    cluster.start_ready();
    if !cluster[0].args.contains(&"--cluster-init".to_owned()) {
        eventually("the founder's restart", || cluster.nodes().iter().find(|node| node.has_event("timing-changed")));
    }
    cluster.all(wait_restorable);
    eventually("every server's address", || {
        let record = fs::read_to_string(cluster[0].server_dir().join("cluster.json")).ok()?;
        let published = cluster[0].etcdctl(&["get", "--prefix", "/quorate/servers/"]);
        let is_known = |node: &Node| record.contains(&node.control_url()) && published.contains(&node.control_url());
        cluster.nodes()[1..].iter().all(is_known).then_some(())
    });
    put(&cluster[0], "key", "in the bucket");
    cluster[0].quorate(&["backup"]).succeeds();
    put(&cluster[0], "key", "newest");
    assert_eq!(cluster.all(|node| value(node, "key")), ["newest"; 3]);
    cluster
}

/// Zeroes the database after its meta pages. The WAL stays as long as on the other servers.
fn damage(node: &Node) {
    let path = node.etcd_dir().join("member/snap/db");
    let mut bytes = fs::read(&path).unwrap();
    bytes[8192..].fill(0);
    fs::write(path, bytes).unwrap();
}

#[track_caller]
fn assert_newest_is_refused(node: &Node, flags: &[&str], code: ErrorCode, facts: &[&str]) {
    for source in NEWEST {
        restore(node, &[source, flags, &["--yes"]].concat()).fails(code, facts);
    }
}

/// Restoring a backup would make the survivor set aside the only complete copy of the data.
#[test]
fn damaged_or_empty_server_names_the_survivor() {
    let store = Store::start();
    let mut cluster = Cluster::founding(&Etcd::usual(), 3);
    // An announcement restarts the survivor, which then cannot object. This changes the error of a restore that
    // announces itself before it has looked for survivors.
    cluster[1].env.push(("FAILPOINTS".into(), "survey::announce=return(enospc)".into()));
    let mut cluster = start_and_back_up(cluster, &store);
    cluster[2].stop();
    cluster[0].stop();
    damage(&cluster[0]);
    for source in NEWEST {
        // The local archive is newer than the bucket, so the folder's refusal leads to the command without a source.
        let fact = if source == [FOLDER] { "quorate restore" } else { "node2" };
        restore(&cluster[0], &[source, &["--exclude=node3", "--yes"]].concat())
            .fails(ErrorCode::NewerDataElsewhere, &[fact]);
    }
    // Even without its bucket, the command must name the survivor. Suggesting a local backup would bypass that check.
    restore(&cluster[0], &["--exclude=node3", "--etcd-s3-secret-key=wrong", "--yes"])
        .fails(ErrorCode::NewerDataElsewhere, &["node2"]);
    cluster[0]
        .run_server_with(&["--cluster-reset", "--cluster-reset-restore-path=@latest"])
        .fails(ErrorCode::NewerDataElsewhere, &["node2", "--force"]);
    let plan = json(&restore(&cluster[0], &["@latest", "--exclude=node2,node3", "--dry-run", "-ojson"]));
    assert!(plan["notes"].to_string().contains("node2 is excluded"), "{plan:#}");

    delete_dir(&cluster[0].data_dir);
    eventually("the loss of the quorum", || (!cluster[1].is_serving()).then_some(()));
    assert_newest_is_refused(&cluster[0], &[], ErrorCode::NewerDataElsewhere, &["node2"]);
    restore(&cluster[0], &["on-demand", "--dry-run"]).succeeds();

    restore(&cluster[1], &[FOLDER, "--exclude=node1,node3", "--yes"]).fails(ErrorCode::NewerDataElsewhere, &[]);
    restored(&cluster[1], &["--exclude=node1,node3"], "reset");
    cluster[0].start_ready();
    assert_eq!(value(&cluster[0], "key"), "newest");
}

/// For a few seconds, the survivor's last health check and its view of the other servers still show a quorum.
#[test]
fn empty_server_does_not_report_a_quorum_that_was_just_lost() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 3).with(Node::with_default_timing);
    cluster.start_ready();
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
    cluster[2].stop();
    delete_dir(&cluster[2].data_dir);
    restore(&cluster[2], &["--yes"]).fails(ErrorCode::ClusterHasQuorum, &["node1"]);

    crash(&mut cluster[1]);
    restore(&cluster[2], &["--yes"]).fails(ErrorCode::NewerDataElsewhere, &["node1"]);
}

#[test]
fn server_that_is_older_than_the_backups_does_not_block_them() {
    let store = Store::start();
    let mut cluster = start_and_back_up(Cluster::founding(&Etcd::usual(), 3), &store);
    cluster[1].stop();
    put(&cluster[0], "key", "missed by node2");
    flush(&cluster[0]);
    cluster[2].stop();
    cluster[0].stop();
    damage(&cluster[0]);
    cluster[1].start();
    eventually("node2's status", || cluster[1].status().out.contains("peer_url").then_some(()));
    restored(&cluster[0], &["--exclude=node3"], "offline");
    cluster[0].start_ready();
    assert_eq!(value(&cluster[0], "key"), "missed by node2");

    let old = eventually("the comparison of node2's old data", || {
        let old = cluster[1].retire().pop()?;
        fs::read_to_string(old.join("retired.json")).ok()?.contains("\"compared_with\":\"").then_some(old)
    });
    assert!(!old.join("missing-writes.json").exists());
}

/// The first server has no `server` option, so it must ask the servers that the backup lists, or it would create a
/// second cluster.
#[test]
fn emptied_first_server_finds_its_running_cluster_through_the_backup() {
    let store = Store::start();
    let mut cluster = start_and_back_up(Cluster::joining(&Etcd::usual(), 3), &store);
    cluster[0].stop();
    delete_dir(&cluster[0].data_dir);
    put(&cluster[1], "key", "without node1");
    assert_newest_is_refused(&cluster[0], &[], ErrorCode::ClusterHasQuorum, &["--exclude node2 --exclude node3"]);
    restore(&cluster[0], &["--yes", "--exclude=node2,node33"]).fails(ErrorCode::ClusterHasQuorum, &["--exclude node3"]);
    for named in ["latest", "s3://backups/prod/on-demand"] {
        restore(&cluster[0], &[named, "--yes"])
            .fails(ErrorCode::ClusterHasQuorum, &["--exclude node2 --exclude node3"]);
    }
    restore(&cluster[0], &["latest", "--dry-run", "--exclude=node2,node3"]).succeeds();
    let reset = |backup: &str| {
        cluster[0].run_server_with(&["--cluster-reset", &format!("--cluster-reset-restore-path={backup}"), "--dry-run"])
    };
    reset("on-demand").succeeds();
    reset("latest").fails(ErrorCode::ClusterHasQuorum, &["--force"]);
    assert!(!cluster[0].etcd_dir().exists());
    restore(&cluster[0], &["--dry-run", "--exclude=node2,node3"]).succeeds();

    let automatic =
        Node::new(&Etcd::usual()).config(&format!("{}restore-if-new: true\ntoken: {TOKEN}\n", store.config()));
    automatic.run_server().fails(ErrorCode::ClusterHasQuorum, &["`server`"]);
    let bare = bare_machine();
    restore_from(&store, &bare, TOKEN, &[]).fails(ErrorCode::ClusterHasQuorum, &["--copy"]);
    restore_from(&store, &bare, TOKEN, &["--new-identity"]).fails(ErrorCode::ClusterHasQuorum, &["--exclude node2"]);
    let tokenless = Node::new(&Etcd::usual()).config(&store.config());
    let plan = json(&restore(&tokenless, &["s3://backups/prod/latest", "--new-identity", "--dry-run", "-ojson"]));
    assert!(plan["notes"].to_string().contains("not asked"), "{plan:#}");
    restore_from(&store, &bare, TOKEN, &["--copy"]).succeeds();

    cluster[1].stop();
    cluster[2].stop();
    let result = restored(&cluster[0], &[], "offline");
    assert!(result["notes"].to_string().contains(&cluster[1].control_url()), "{result:#}");

    delete_dir(&cluster[0].data_dir);
    restored(&cluster[0], &["latest"], "offline");
    let record = cluster_record(&cluster[0]);
    assert!(record["former_servers"].to_string().contains(&cluster[1].control_url()), "{record:#}");
    // The other servers compare their data with this state when they return.
    assert!(record["lives"][0]["restored"]["revision"].is_i64(), "{record:#}");
}

/// The restore must not fail after its download just because it can no longer announce itself to that server.
#[test]
fn server_that_stops_during_a_restore_counts_as_silent() {
    let store = Store::start();
    let mut cluster = Cluster::joining(&Etcd::usual(), 2).with(|node| node.config(&store.config()));
    cluster.start_in_order();
    cluster.all(|node| wait_for_voters(node, 2));
    put(&cluster[0], "key", "value");
    let name = save(&cluster[0], "named");
    cluster[0].stop();
    eventually("the loss of the quorum", || (!cluster[1].is_serving()).then_some(()));

    // The download waits for a timeout before it tries again.
    let object = format!("/backups/prod/{name}");
    let is_download = move |seen: &Seen| seen.method == "GET" && seen.path == object;
    store.inject(Fault::Silence, 0, 2, is_download.clone());
    store.seen();
    let mut command = cluster[0].server_command();
    command.args(["--cluster-reset", &format!("--cluster-reset-restore-path={FOLDER}{name}"), "--yes"]);
    let restoring = std::thread::spawn(move || Ran::of(&command.output().unwrap()));

    eventually("the download", || store.seen().iter().any(&is_download).then_some(()));
    cluster[1].kill_launcher();
    restoring.join().unwrap().exits(0, &["no longer responds"]);
}
