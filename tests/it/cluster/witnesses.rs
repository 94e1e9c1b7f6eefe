//! Real damage together with a second event: a compaction that deletes it, a server that is down, or a member that
//! copies it. The healthy members must keep serving, and the only right copy must never be replaced.

use etcd_client::{Compare, CompareOp, Txn, TxnOp};
use quorate_base::error::ErrorCode;
use serde_json::Value;

use super::join::wait_for_voters;
use super::wrong_data::{
    EVIL, GOOD, assert_nobody_accused, save, served_value, servers, start_comparing, status_of, three_servers,
    wait_replaced,
};
use crate::archive::{json, put, revision};
use crate::kit::divergence::change_value;
use crate::kit::{Cluster, Etcd, Node, Ran, Writer, eventually, fake_etcd};

const ETCD_CHECK: [&str; 2] =
    ["--etcd-arg=experimental-compact-hash-check-enabled=true", "--etcd-arg=experimental-compact-hash-check-time=1s"];

const SHORT_LOG: &str = "--etcd-arg=snapshot-count=100";

/// Writes more than the 5,000 entries that etcd keeps after a Raft snapshot, so that a member which has missed them has
/// to copy the leader's database.
pub fn outrun_log(node: &Node) {
    let written = node.access().ask(async |client| {
        for _ in 0..110 {
            let puts = (0..50).map(|_| async { client.clone().put("/app/other", "1", None).await.map(drop) });
            futures_util::future::try_join_all(puts).await.ok()?;
        }
        Some(())
    });
    assert!(written.is_some());
}

fn compact(node: &Node) {
    node.etcdctl(&["compaction", "--physical", &revision(node).to_string()]);
}

pub fn lead(cluster: &Cluster, index: usize) {
    let node = &cluster[index];
    eventually("the move", || (node.quorate(&["member", "move-leader", &node.name]).code == Some(0)).then_some(()));
}

/// Writes the password, and changes it on the disk of the server at `index`.
fn damage(cluster: &Cluster, index: usize) {
    put(&cluster[index], "/app/password", GOOD);
    change_value(&cluster[index], GOOD, EVIL);
}

fn held_snapshots(node: &Node) -> Vec<String> {
    let listing = json(node, &["ls", "--local"]);
    let held = listing["items"].as_array().unwrap().iter().filter(|item| item["held"] == true);
    held.map(|item| item["name"].as_str().unwrap().to_owned()).collect()
}

fn problems_with(node: &Node, code: ErrorCode) -> Vec<Value> {
    let status = node.status_json();
    status["problems"].as_array().unwrap().iter().filter(|problem| problem["code"] == code.name()).cloned().collect()
}

/// The damaged member must be identified and replaced, and its snapshot must be marked as corrupt.
#[test]
fn damage_in_overwritten_history_is_repaired_without_an_alarm() {
    let mut cluster = three_servers("", &[]);
    let id = cluster[2].member_id();
    lead(&cluster, 2);

    damage(&cluster, 2);
    let damaged = save(&cluster[2], "damaged");
    put(&cluster[0], "/app/password", "overwritten");
    let writer = Writer::start(vec![cluster[0].access()], 1);
    compact(&cluster[0]);
    put(&cluster[0], "/app/later", "1");
    compact(&cluster[0]);

    wait_replaced(&mut cluster, 2, &id);
    writer.stop().verify(&cluster[2].access());
    assert_eq!(status_of(&cluster[2], "--local", &damaged).as_deref(), Some("corrupt"));
    cluster.all(|node| assert!(!node.log().contains("CORRUPT"), "{}", node.log()));
    cluster.stop();
}

/// Makes the third server a damaged leader, and has the second copy its data. The first has the only right copy.
fn check_copy_of_damaged_leader(is_replaced: bool) {
    let mut cluster = three_servers("", &[SHORT_LOG]);
    let ids = cluster.all(Node::member_id);
    put(&cluster[0], "/app/password", GOOD);
    let before = save(&cluster[0], "before");

    cluster[1].stop();
    lead(&cluster, 2);
    change_value(&cluster[2], GOOD, EVIL);
    outrun_log(&cluster[0]);

    if is_replaced {
        crate::kit::delete_dir(cluster[1].etcd_dir());
    }
    cluster[1].start();
    eventually("the copy", || (served_value(&cluster[1], "/app/password")? == EVIL).then_some(()));
    for node in cluster.nodes() {
        node.hint(ErrorCode::CopiesDiffer, "members-differ");
    }

    // The transaction only succeeds on the healthy member, whose revision then differs too.
    if is_replaced {
        let compare = Compare::value("/app/password", CompareOp::Equal, GOOD);
        let txn = Txn::new().when([compare]).and_then([TxnOp::put("/app/checked", "1", None)]);
        assert_eq!(cluster[0].access().ask(async |client| Some(client.txn(txn).await.ok()?.succeeded())), Some(true));
        eventually("the proof of the other revision", || {
            (cluster[1].status_json()["snapshots"]["agreement"]["split"]["difference"] == "ahead").then_some(())
        });
        assert_nobody_accused(&cluster);

        // A server that loses its data must not end the split by rejoining.
        cluster[0].stop();
        crate::kit::delete_dir(cluster[0].etcd_dir());
        cluster[0].start();
        cluster[0].wait_log("would decide which data is kept");
        cluster[1].hint(ErrorCode::CopiesDiffer, "members-differ");
        return cluster.nodes_mut().iter_mut().for_each(Node::kill_launcher);
    }

    // The copy agrees with the healthy member once the damage is gone, which must not make it a witness of the past.
    compact(&cluster[0]);
    eventually("the holds", || {
        let [right, copy, wrong] = [0, 1, 2].map(|index| held_snapshots(&cluster[index]));
        let has_side = |held: &[String]| held.iter().any(|name| name.starts_with("members-differ"));
        (right.contains(&before) && has_side(&right) && has_side(&[copy, wrong].concat())).then_some(())
    });
    put(&cluster[0], "/app/password", "overwritten");
    for _ in 0..2 {
        put(&cluster[0], "/app/other", "1");
        compact(&cluster[0]);
    }
    eventually("the later agreement", || {
        cluster[1].status_json()["snapshots"]["agreement"]["copy"]["same_hashes"].get(&ids[0]).map(drop)
    });

    cluster[0].stop();
    cluster[0].start_ready();
    cluster[0].hint(ErrorCode::CopiesDiffer, "members-differ");
    assert_nobody_accused(&cluster);
    assert_eq!(cluster[0].member_id(), ids[0]);
    assert_eq!(status_of(&cluster[0], "--local", &before).as_deref(), Some("good"));

    for wrong in ["node2", "node3"] {
        cluster[0].hint(ErrorCode::CopiesDiffer, "member remove");
        let remove = ["member", "remove", wrong, "--may-return", "--yes", "--no-snapshot"];
        eventually("the removal", || (cluster[0].quorate(&remove).code == Some(0)).then_some(()));

        // The first server must not copy the damaged leader again.
        if wrong == "node2" {
            eventually("the refused join", || cluster[1].log().contains("could copy the wrong data").then_some(()));
        }
    }
    cluster[0].wait_resolved(ErrorCode::CopiesDiffer);

    // The last server to be removed exits if it asks for the reason before node1 has elected itself.
    cluster.nodes_mut()[..2].iter_mut().for_each(Node::kill_launcher);
}

/// The leader and its copy have the same damage, so they must not outvote the only intact member.
#[test]
fn returning_copy_of_a_damaged_leader_convicts_nobody() {
    check_copy_of_damaged_leader(false);
}

#[test]
fn replaced_copy_of_a_damaged_leader_convicts_nobody() {
    check_copy_of_damaged_leader(true);
}

/// Without its file, the server cannot know that its member is a copy.
#[test]
fn copy_that_has_lost_its_record_convicts_nobody() {
    let mut cluster = three_servers("", &[]);
    put(&cluster[0], "/app/password", GOOD);
    cluster[1].stop();
    lead(&cluster, 2);
    change_value(&cluster[2], GOOD, EVIL);
    crate::kit::delete_dir(cluster[1].etcd_dir());
    cluster[1].start();
    cluster.all(|node| node.hint(ErrorCode::CopiesDiffer, "members-differ"));
    cluster.all(|node| wait_for_voters(node, 3));

    cluster[1].stop();
    std::fs::remove_file(cluster[1].server_dir().join("agreement.json")).unwrap();
    cluster[1].start_ready();
    assert!(cluster[1].status_json()["snapshots"]["agreement"]["copy"].is_object());

    put(&cluster[0], "/app/other", "1");
    compact(&cluster[0]);
    cluster.all(|node| node.hint(ErrorCode::CopiesDiffer, "members-differ"));
    assert_nobody_accused(&cluster);
    cluster.nodes_mut().iter_mut().for_each(Node::kill_launcher);
}

/// All logs end at the same entry, so the server that runs the undo would otherwise use its own data.
#[test]
fn undo_skips_the_previous_data_of_a_marked_member() {
    let mut cluster = three_servers("", &[]);
    put(&cluster[0], "/app/other", "1");
    let before = save(&cluster[0], "before");
    cluster[0].quorate(&["maintenance", "on"]).succeeds();
    damage(&cluster, 2);
    compact(&cluster[0]);
    cluster.all(|node| node.wait_event("member-differs", &["node3"]));

    cluster[0].quorate(&["restore", &before, "--yes"]).succeeds();
    cluster.all(|node| node.wait_resolved(ErrorCode::CopiesDiffer));
    cluster[2].quorate(&["restore", "--undo", "--yes"]).succeeds();
    cluster.all(|node| assert_eq!(eventually("the value", || served_value(node, "/app/password")), GOOD));
    cluster.stop();
}

/// Calls the control API of `node` with curl.
fn curl(node: &Node, args: &[&str]) -> Ran {
    let mut curl = std::process::Command::new("curl");
    curl.args(["-s", "--noproxy", "*", "--unix-socket"]).arg(node.server_dir().join("quorate.sock"));
    Ran::of(&curl.args(args).output().unwrap())
}

/// Sends the request with which the dashboard previews a copy of the keys in `snapshot`.
fn preview_in_dashboard(node: &Node, snapshot: &str) -> Ran {
    let request = serde_json::json!({ "source": snapshot, "prefix": "/app/", "overwrite": true });
    curl(node, &["http://localhost/v1/keys/copy-back", "-d", &request.to_string()])
}

/// Returns three servers of which node2 has copied the damaged data of node3, and the name of an earlier snapshot.
pub fn cluster_with_a_split() -> (Cluster, String) {
    let mut cluster = three_servers("", &[]);
    put(&cluster[0], "/app/password", GOOD);
    let before = save(&cluster[0], "before");

    cluster[1].stop();
    lead(&cluster, 2);
    change_value(&cluster[2], GOOD, EVIL);
    crate::kit::delete_dir(cluster[1].etcd_dir());
    cluster[1].start();
    cluster.all(|node| node.hint(ErrorCode::CopiesDiffer, "members-differ"));
    (cluster, before)
}

/// A restore ends a split without showing which side was wrong, so no later command may choose a side silently.
#[test]
fn backups_stay_disputed_after_a_restore_has_ended_a_split() {
    let (mut cluster, before) = cluster_with_a_split();

    let wrong = &cluster[2];
    let damaged = save(wrong, "damaged");
    let cluster_id = wrong.status_json()["snapshots"]["agreement"]["split"]["cluster_id"].take();
    let moment = format!("@{}:{}-1", put(wrong, "/app/other", "1"), cluster_id.as_str().unwrap());
    let plan = |source: &[&str]| wrong.quorate(&[&["restore", "--dry-run"], source].concat());
    plan(&["latest"]).fails(ErrorCode::CopiesDiffer, &["node1", "--accept-loss"]);
    plan(&[&moment]).fails(ErrorCode::CopiesDiffer, &["node1"]);

    cluster[2].stop();
    let reset = cluster[2].run_server_with(&["--cluster-reset", "--force", "--dry-run"]);
    assert!(format!("{}{}", reset.succeeds(), reset.err).contains("may be wrong"), "{reset:#?}");
    cluster[2].start_ready();

    let wrong = &cluster[2];
    let plan = |source: &[&str]| wrong.quorate(&[&["restore", "--dry-run"], source].concat());
    cluster.all(|node| wait_for_voters(node, 3));
    let restored = cluster[0].quorate(&["restore", &before, "--yes"]);
    let printed = format!("{} {}", restored.succeeds(), restored.err);
    assert!(printed.contains("DIRECTORY") && !printed.contains("--undo"), "{restored:#?}");
    cluster.all(|node| node.wait_resolved(ErrorCode::CopiesDiffer));
    assert_eq!(served_value(wrong, "/app/password").as_deref(), Some(GOOD));

    plan(&["damaged"]).fails(ErrorCode::CopiesDiffer, &[]);
    cluster[0].quorate(&["restore", "damaged", "--dry-run"]).fails(ErrorCode::CopiesDiffer, &[]);
    plan(&[&moment]).fails(ErrorCode::CopiesDiffer, &[]);
    cluster.all(|node| node.quorate(&["restore", "--undo", "--yes"]).fails(ErrorCode::CopiesDiffer, &["export"]));
    eventually("the disputed data", || (wrong.status_json()["old_data"][0]["is_disputed"] == true).then_some(()));
    let status = wrong.quorate(&["status", "--verbose"]);
    assert!(status.out.contains("etcd-snapshot export") && !status.out.contains("--undo"), "{status:#?}");
    let offered = curl(wrong, &["http://localhost/v1/restore/undoable"]);
    assert_eq!(offered.out.trim(), "[]");

    let mut entries = std::fs::read_dir(wrong.server_dir().join("db")).unwrap().map(|entry| entry.unwrap().path());
    let retired = entries.find(|path| path.to_string_lossy().contains("etcd-old-")).unwrap().display().to_string();
    let copied = wrong.dir.path().join(&damaged).display().to_string();
    std::fs::copy(wrong.server_dir().join("db/snapshots").join(&damaged), &copied).unwrap();
    let renamed = wrong.dir.path().join("renamed.db").display().to_string();
    std::fs::copy(&copied, &renamed).unwrap();
    let export = wrong.dir.path().join("export.db").display().to_string();
    for ran in [
        plan(&[&damaged]),
        preview_in_dashboard(wrong, &damaged),
        cluster[0].quorate(&["restore", &copied, "--dry-run"]),
        cluster[0].quorate(&["restore", &renamed, "--dry-run"]),
        cluster[0].quorate(&["etcd-snapshot", "copy-back", &renamed, "--prefix", "/app/", "--dry-run"]),
        wrong.quorate(&["etcd-snapshot", "export", &retired, &format!("{export}.old")]),
        wrong.quorate(&["etcd-snapshot", "copy-back", &retired, "--prefix", "/app/", "--dry-run"]),
        plan(&[&moment, "--accept-loss"]),
        wrong.quorate(&["etcd-snapshot", "export", &moment, &export]),
        wrong.quorate(&["etcd-snapshot", "copy-back", &damaged, "--prefix", "/app/", "--dry-run"]),
    ] {
        ran.succeeds();
        let printed = format!("{} {}", ran.out, ran.err).split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(printed.contains("may be wrong"), "{ran:#?}");
    }

    wrong.quorate(&["etcd-snapshot", "verify", &format!("{export}.old")]).succeeds();

    // The new cluster's backups are not affected.
    save(wrong, "later");
    plan(&["latest"]).succeeds();
    cluster.stop();
}

/// Without a mark, the stored split would dispute the backups of the remaining member.
#[test]
fn member_that_is_removed_just_before_a_crash_is_still_marked() {
    let mut cluster = servers(2, "", &[]);
    let wrong_id = cluster[1].member_id();
    damage(&cluster, 1);
    compact(&cluster[0]);
    cluster[0].hint(ErrorCode::CopiesDiffer, "members-differ");

    // The frozen server cannot notice the removal, which its etcd applies all the same.
    let access = cluster[0].access();
    lead(&cluster, 0);
    cluster[0].signal(nix::sys::signal::Signal::SIGSTOP);
    let id = u64::from_str_radix(&wrong_id, 16).unwrap();
    eventually("the removal", || access.ask(async |client| client.member_remove(id).await.ok()));
    // etcd only records that the removal was committed when it writes the next entry.
    eventually("a write", || access.put("/app/other"));
    cluster.nodes_mut().iter_mut().for_each(Node::kill_launcher);

    cluster[0].start_ready();
    eventually("the mark", || {
        (cluster[0].status_json()["snapshots"]["agreement"]["marks"][0]["member_id"] == wrong_id).then_some(())
    });
    save(&cluster[0], "later");
    cluster[0].quorate(&["restore", "latest", "--dry-run"]).succeeds();
    cluster[0].stop();
}

#[test]
fn copy_is_noticed_without_etcds_log() {
    check_copy_without_etcds_log("");
}

/// An etcd that takes more than a second to fail is restarted without a limit.
#[test]
fn copy_is_noticed_without_etcds_log_if_the_check_is_slow() {
    check_copy_without_etcds_log("sleep 1.1");
}

/// `prelude` is a shell command that runs before each start of etcd.
fn check_copy_without_etcds_log(prelude: &str) {
    let dir = tempfile::tempdir().unwrap();
    let etcd = Etcd::usual();
    let quiet = format!("{prelude}\nexec {} \"$@\" 2>/dev/null", etcd.binary().display());
    let binary = fake_etcd(dir.path(), &etcd.version(), &quiet);
    let mut cluster = start_comparing(Cluster::founding(&etcd, 3).with(|mut node| {
        node.etcd = Some(binary.clone());
        node.arg(SHORT_LOG)
    }));
    let says = |args: &[&str]| cluster[0].quorate(args).out.contains("node2 is not compared").then_some(());
    eventually("the note about node2", || says(&["status", "--verbose"]));
    assert!(cluster[0].quorate(&["doctor"]).out.contains("not compared"));

    // The member has the value when it stops, so etcd's initial check ends it once the leader's value is wrong.
    put(&cluster[0], "/app/password", GOOD);
    eventually("the value", || served_value(&cluster[1], "/app/password"));
    cluster[1].stop();
    lead(&cluster, 2);
    change_value(&cluster[2], GOOD, EVIL);
    outrun_log(&cluster[0]);

    cluster[1].start();
    cluster[0].hint(ErrorCode::CopiesDiffer, "members-differ");
    assert_nobody_accused(&cluster);
    cluster.stop();
}

/// Clearing the alarm must not wait for the server that is down, and the status must list the alarm only once.
#[test]
fn alarm_ends_with_the_repair_although_one_of_five_is_down() {
    let mut cluster = servers(5, "", &ETCD_CHECK);
    let id = cluster[2].member_id();
    cluster[0].quorate(&["maintenance", "on"]).succeeds();
    cluster[4].stop();
    lead(&cluster, 0);

    damage(&cluster, 2);
    put(&cluster[0], "/app/password", "overwritten");
    compact(&cluster[0]);

    // Maintenance mode keeps the member until etcd has raised its alarm.
    cluster[2].wait_event("data-retired", &[]);
    assert!(problems_with(&cluster[0], ErrorCode::AlarmCorrupt).len() <= 1);
    cluster[2].wait_ready();
    assert_ne!(cluster[2].member_id(), id);

    let cleared = || cluster.nodes().iter().map(|node| node.count_events("alarm-cleared")).sum::<usize>();
    eventually("writes to be accepted again", || cluster[0].access().put("/app/after").filter(|()| cleared() > 0));
    std::thread::sleep(std::time::Duration::from_secs(5));
    assert_eq!(cluster[0].etcdctl(&["alarm", "list"]), "");
    cluster.nodes_mut()[..4].iter_mut().for_each(Node::kill_launcher);
}

#[test]
fn marked_member_does_not_stay_the_leader() {
    let mut cluster = three_servers("", &[]);
    cluster[0].quorate(&["maintenance", "on"]).succeeds();
    lead(&cluster, 2);
    let is_deposed = || cluster.leader().filter(|leader| leader.name != "node3").map(drop);

    damage(&cluster, 2);
    compact(&cluster[0]);
    cluster[0].hint(ErrorCode::CopiesDiffer, "node3");
    eventually("another leader", is_deposed);

    for _ in 0..4 {
        assert!(!cluster[0].quorate(&["member", "move-leader"]).succeeds().contains("node3"));
    }
    cluster[0].quorate(&["member", "move-leader", "node3"]).exits(0, &["wrong data"]);
    eventually("another leader", is_deposed);
    cluster.stop();
}

/// The status must list the alarm once, and advise raising the quota instead of deleting keys.
#[test]
fn smaller_quota_is_named_as_the_cause_of_the_alarm() {
    let mut cluster = Cluster::founding(&Etcd::usual(), 3).with(|node| {
        let quota = if node.name == "node3" { "1MiB" } else { "1GiB" };
        node.config(&format!("etcd-quota-backend-bytes: {quota}\n"))
    });
    cluster.start_ready();
    cluster.all(|node| wait_for_voters(node, 3));
    eventually("the warning", || cluster[0].status_json()["warnings"].to_string().contains("quota").then_some(()));

    cluster[0].access().put_value("/big", &"x".repeat(1_300_000));
    for node in cluster.nodes() {
        let next = node.hint(ErrorCode::AlarmNoSpace, "on node3, set etcd-quota-backend-bytes");
        assert!(!next.contains("Delete"), "{next}");
        assert_eq!(problems_with(node, ErrorCode::AlarmNoSpace).len(), 1);
    }
    cluster.stop();
}

#[test]
fn restarts_and_crashes_during_compactions_accuse_nobody() {
    let slow = ["--etcd-arg=experimental-compaction-batch-limit=5", SHORT_LOG];
    let mut cluster = three_servers("", &slow);

    for round in 0..6 {
        for key in 0..300 {
            cluster[0].access().put(&format!("/app/{}", key % 50));
        }
        cluster[0].etcdctl(&["compaction", &(revision(&cluster[0]) - 5).to_string()]);

        let victim = &mut cluster[1 + round % 2];
        if round % 3 == 0 {
            victim.stop();
            victim.start_ready();
        } else {
            victim.signal_child(nix::sys::signal::Signal::SIGKILL);
        }
        cluster.all(|node| wait_for_voters(node, 3));
    }

    for _ in 0..2 {
        put(&cluster[0], "/app/last", "1");
        compact(&cluster[0]);
        std::thread::sleep(std::time::Duration::from_secs(2));
    }
    let last = revision(&cluster[0]);
    for node in cluster.nodes() {
        eventually("the agreement", || {
            (node.status_json()["snapshots"]["agreement"]["agreed"]["revision"] == last).then_some(())
        });
        assert!(!node.has_code(ErrorCode::CopiesDiffer) && !node.has_code(ErrorCode::PeerLinkBlocked));
    }
    assert_nobody_accused(&cluster);
    cluster.stop();
}
