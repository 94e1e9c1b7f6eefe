//! The method that `quorate restore` chooses in each situation.

use std::fs;

use quorate_base::error::ErrorCode;

use super::gaps::crash;
use super::{cluster_record, json, restore, restored, three_servers, value};
use crate::archive::{archiving, flush, put, start_archiving, wait_restorable};
use crate::datastore::shared::{TOKEN, server, start_all, start_two};
use crate::kit::database::{Database, Kind};
use crate::kit::external::ExternalCluster;
use crate::kit::s3::Store;
use crate::kit::{Etcd, Node, copy_dir, delete_dir, eventually};
use crate::restore::coordinated::leave_undecided;
use crate::restore::save;

#[test]
fn a_running_cluster_returns_to_a_moment_and_back() {
    let mut cluster = three_servers();
    let good = put(&cluster[0], "key", "good").to_string();
    put(&cluster[0], "key", "bad");
    restore(&cluster[1], &["--yes"]).fails(ErrorCode::RestoreNotNeeded, &["undelete", "--to"]);
    restore(&cluster[1], &["--undo", "--yes"]).fails(ErrorCode::NoEarlierData, &[]);
    restore(&cluster[1], &["--to", &good]).fails(ErrorCode::Usage, &["1 later change so far", "--yes"]);
    let plan = json(&restore(&cluster[1], &["--to", &good, "--dry-run", "-o", "json"]));
    assert_eq!((plan["servers"].as_array().unwrap().len(), &plan["lost_revisions"]), (3, &1.into()), "{plan:#}");
    assert_eq!(value(&cluster[0], "key"), "bad");

    restored(&cluster[1], &["--to", &good], "online");
    assert_eq!(cluster.all(|node| value(node, "key")), ["good"; 3]);
    restored(&cluster[2], &["--undo"], "online-undo");
    assert_eq!(cluster.all(|node| value(node, "key")), ["bad"; 3]);
    restore(&cluster[0], &["--undo"]).fails(ErrorCode::Usage, &["an undo", "--yes"]);
    cluster.stop();
}

#[test]
fn discarded_changes_are_incomplete_if_the_archive_ends_before_the_data() {
    let mut node = archiving(Node::new(&Etcd::usual()));
    start_archiving(&mut node);
    let good = put(&node, "key", "good").to_string();
    put(&node, "key", "archived");

    let assert_complete = |node: &Node, expected: bool| {
        let plan = json(&restore(node, &["--to", &good, "--dry-run", "-ojson"]));
        assert_eq!(plan["discards"]["prefixes"][0]["changes"], 1, "{plan:#}");
        assert_eq!(plan["discards"]["complete"], expected, "{plan:#}");
        plan
    };
    assert_complete(&node, true);
    node.stop();
    assert_complete(&node, true);

    // With this interval, etcd leaves the write in its WAL until it stops.
    node = node.arg("--etcd-archive=false").arg("--etcd-arg=backend-batch-interval=1h");
    node.start_ready();
    put(&node, "other", "not archived");
    assert_complete(&node, false);

    crash(&mut node);
    assert!(assert_complete(&node, false)["lost_revisions"].is_null());

    node.start_ready();
    node.stop();
    assert!(assert_complete(&node, false)["lost_revisions"].as_u64() >= Some(2));
}

/// The archive ends at the same revision as the data, but its last write is not the write that the data has.
#[test]
fn discarded_changes_are_not_taken_from_the_timeline_that_a_rollback_has_lost() {
    let mut node = archiving(Node::new(&Etcd::usual()));
    start_archiving(&mut node);
    let good = put(&node, "key", "good").to_string();
    node.stop();

    let images = tempfile::tempdir().unwrap();
    let image = images.path().join("etcd");
    copy_dir(&node.etcd_dir(), &image);

    node.start_ready();
    let archived = put(&node, "before", "archived");
    flush(&node);
    node.stop();

    delete_dir(node.etcd_dir());
    copy_dir(&image, &node.etcd_dir());
    node = node.arg("--etcd-archive=false");
    node.start_ready();
    node.hint(ErrorCode::EtcdWentBack, "");
    assert_eq!(put(&node, "after", "not archived"), archived);
    node.stop();

    let plan = json(&restore(&node, &["--to", &good, "--dry-run", "-ojson"]));
    assert!(plan["lost_revisions"].is_null() && plan["discards"].is_null(), "{plan:#}");
}

#[test]
fn a_lost_quorum_is_recovered_while_the_survivor_runs() {
    let mut cluster = three_servers();
    cluster[2].stop();
    restore(&cluster[2], &["--yes"]).fails(ErrorCode::ClusterHasQuorum, &["start"]);
    restore(&cluster[2], &["--to=latest", "--yes"]).fails(ErrorCode::ClusterHasQuorum, &["node1"]);
    put(&cluster[0], "deleted", "value");
    cluster[0].etcdctl(&["del", "deleted"]);
    put(&cluster[0], "key", "acknowledged");
    cluster[1].kill_launcher();
    let launcher = cluster[0].launcher_pid();

    restore(&cluster[0], &["--yes"]).fails(ErrorCode::ServerUnreachable, &["--exclude node2 --exclude node3"]);
    let result = restored(&cluster[0], &["--exclude=node2,node3"], "reset");
    assert_eq!((&result["needs_start"], cluster[0].launcher_pid()), (&false.into(), launcher));
    assert_eq!(value(&cluster[0], "key"), "acknowledged");
    let problems = cluster[0].status_json()["problems"].to_string();
    assert!(problems.contains("no-failure-tolerated") && problems.contains(&cluster[2].control_url()), "{problems}");
    assert!(cluster[0].is_serving());
    cluster[1].start_ready();
    cluster[2].start_ready();
    eventually("a healthy cluster", || (cluster[0].status().code == Some(0)).then_some(()));
    assert_eq!(value(&cluster[2], "key"), "acknowledged");
    cluster[0].quorate(&["undelete", "deleted", "--yes"]).succeeds();
    assert_eq!(value(&cluster[0], "deleted"), "value");

    // A later removal is deliberate, even after a restart.
    cluster[2].stop();
    cluster[0].quorate(&["member", "remove", "node3", "--yes"]).succeeds();
    cluster[0].stop();
    cluster[0].start_ready();
    let problems = cluster[0].status_json()["problems"].to_string();
    assert!(!problems.contains(&cluster[2].control_url()), "{problems}");
    cluster[0].stop();
    cluster[1].stop();
}

/// The emptied servers may have had writes that the survivor lacks, so the plan must not promise to lose nothing.
#[test]
fn the_plan_names_the_servers_whose_writes_may_be_lost() {
    let mut cluster = three_servers();
    cluster.stop();
    for index in [1, 2] {
        delete_dir(&cluster[index].data_dir);
    }
    cluster.nodes_mut().iter_mut().for_each(Node::start);
    for index in [1, 2] {
        cluster[index].wait_event("join-waiting", &[]);
    }
    let plan = json(&restore(&cluster[0], &["--dry-run", "-o", "json"]));
    assert_eq!(plan["method"], "reset");
    assert!(plan["loses"].as_str().unwrap().contains("node2 and node3"), "{plan:#}");
}

#[test]
fn a_server_without_quorum_restores_a_moment_and_never_discards_newer_data_by_default() {
    let mut cluster = three_servers();
    let older = put(&cluster[2], "key", "older").to_string();
    flush(&cluster[2]);
    cluster[2].stop();
    let good = put(&cluster[0], "key", "good").to_string();
    put(&cluster[0], "key", "bad");
    flush(&cluster[0]);
    cluster[1].stop();
    restore(&cluster[2], &["--yes", "--exclude=node2"]).fails(ErrorCode::NewerDataElsewhere, &["node1"]);
    let plan = json(&restore(&cluster[2], &["--to", &older, "--exclude=node1,node2", "--dry-run", "-ojson"]));
    assert!(plan["lost_revisions"].is_null() && plan["notes"].to_string().contains("node1"), "{plan:#}");
    let result = restored(&cluster[0], &["--to", &good, "--exclude=node2,node3"], "online");
    assert!(result["lost_revisions"].is_null(), "{result:#}");
    assert_eq!(value(&cluster[0], "key"), "good");
    cluster[0].stop();
}

#[test]
fn stopped_servers_are_reset_restored_and_undone() {
    let mut cluster = three_servers();
    let good = put(&cluster[0], "key", "good").to_string();
    put(&cluster[0], "key", "bad");
    flush(&cluster[0]);
    cluster.stop();
    let (node, others) = (&mut cluster[0], "--exclude=node2,node3");
    let plan = json(&restore(node, &["--dry-run", "-o", "json"]));
    assert_eq!(plan["method"], "reset", "{plan:#}");
    assert_eq!(restored(node, &["--to", &good, others], "offline")["needs_start"], true);
    node.start_ready();
    assert_eq!(value(node, "key"), "good");
    node.stop();
    restored(node, &["--undo"], "offline-undo-and-reset");
    node.start_ready();
    assert_eq!(value(node, "key"), "bad");
    node.stop();
}

fn lost_data_is_replaced_by_the_newest_backup(mut node: Node, database: &str) {
    start_archiving(&mut node);
    put(&node, "key", "in the snapshot");
    let saved = json(&node.quorate(&["backup", "-o", "json"]));
    let newest = put(&node, "key", "in the archive");
    flush(&node);
    let listed = json(&node.quorate(&["backups", "-o", "json"]));
    assert_eq!(listed["histories"][0]["newest"]["revision"], newest, "{listed:#}");
    let text = node.quorate(&["backups"]).succeeds().to_owned();
    assert!(text.contains(saved["name"].as_str().unwrap()), "{text}");
    assert!(!text.contains(listed["histories"][0]["timeline"].as_str().unwrap()), "there is no choice: {text}");
    node.stop();
    restore(&node, &["--yes"]).fails(ErrorCode::RestoreNotNeeded, &["start"]);

    fs::write(node.etcd_dir().join(database), vec![7; 65_536]).unwrap();
    assert_ne!(node.run_server_with(&["--dry-run"]).code, Some(0));
    assert!(restored(&node, &[], "offline")["notes"].to_string().contains("damaged"));
    start_archiving(&mut node);
    assert_eq!(value(&node, "key"), "in the archive");
    put(&node, "key", "after the restore");
    flush(&node);
    node.stop();

    fs::remove_dir_all(node.etcd_dir()).unwrap();
    let plan = json(&restore(&node, &[saved["name"].as_str().unwrap(), "--dry-run", "-ojson"]));
    let reached = format!("at least revision {}", cluster_record(&node)["revision"]);
    assert!(plan["notes"].to_string().contains(&reached), "{plan:#}");
    restored(&node, &[], "offline");
    node.start_ready();
    assert_eq!(value(&node, "key"), "after the restore");
    node.stop();
}

#[test]
fn damaged_or_missing_etcd_data_is_replaced_by_the_newest_backup() {
    lost_data_is_replaced_by_the_newest_backup(archiving(Node::new(&Etcd::usual())), "member/snap/db");
}

#[test]
fn damaged_or_missing_sqlite_data_is_replaced_by_the_newest_backup() {
    let node = Node::new(&Etcd::usual()).config("datastore-endpoint: sqlite\n");
    lost_data_is_replaced_by_the_newest_backup(archiving(node), "member/state.db");
}

#[test]
fn a_restore_without_its_majority_is_only_given_up_with_exclude() {
    let mut node = Node::new(&Etcd::usual());
    node.start_ready();
    put(&node, "key", "saved");
    let snapshot = save(&node);
    put(&node, "key", "later");
    node.stop();
    leave_undecided(&mut node, &snapshot, true);
    restore(&node, &["--yes"]).fails(ErrorCode::OperationUndecided, &["start"]);
    node.quorate(&["space", "--delete-old", "etcd-old-1"]).fails(ErrorCode::OperationUndecided, &[]);
    node.start();
    eventually("the undecided restore", || node.status().out.contains("operation-undecided").then_some(()));
    restore(&node, &[&snapshot, "--yes"]).fails(ErrorCode::OperationUndecided, &["--exclude"]);
    for (args, method) in [(&[][..], "reset"), (&["--undo"], "reset"), (&[&snapshot], "offline")] {
        assert_eq!(json(&restore(&node, &[args, &["--dry-run", "-o", "json"]].concat()))["method"], method);
    }
    node.kill_launcher();
}

#[test]
fn a_shared_database_is_restored_online_and_refilled_after_its_loss() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    let [mut first, mut second] = start_two(&database);
    wait_restorable(&first);
    let good = put(&first, "key", "good").to_string();
    put(&second, "key", "bad");
    eventually("both servers in the member list", || (first.members()?.len() == 2).then_some(()));
    assert_eq!(restored(&first, &["--to", &good], "online")["servers"].as_array().unwrap().len(), 2);
    assert_eq!(value(&second, "key"), "good");
    first.quorate(&["backup"]).succeeds();
    first.stop();
    // Imitate a stop before n2 has published its address in the restored cluster.
    let mut record = cluster_record(&first);
    for server in record["servers"].as_array_mut().unwrap() {
        server["control_url"].take();
    }
    record["former_servers"] = vec![second.control_url()].into();
    std::fs::write(first.server_dir().join("cluster.json"), record.to_string()).unwrap();
    put(&second, "key", "newest");
    restore(&first, &["--yes"]).fails(ErrorCode::RestoreNotNeeded, &["database"]);

    // A server keeps running while its database is unreachable, but stops once it finds the database empty.
    database.execute("postgres", "ALTER DATABASE cluster ALLOW_CONNECTIONS false");
    database.execute("postgres", "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'cluster'");
    let refill = [&format!("--datastore-endpoint={}", database.endpoint("replacement")), "--yes"];
    restore(&first, &refill).fails(ErrorCode::NewerDataElsewhere, &["--exclude n2"]);
    delete_dir(first.etcd_dir());
    restore(&first, &refill).fails(ErrorCode::NewerDataElsewhere, &["--exclude n2"]);
    second.stop();
    database.execute("postgres", "DROP DATABASE cluster WITH (FORCE)");
    let plan = json(&restore(&first, &["--dry-run", "-ojson"]));
    assert!(plan["notes"].to_string().contains("copy on n2"), "{plan:#}");
    restored(&second, &[], "reset");
    second.start_ready();
    first.start_ready();
    assert_eq!(value(&first, "key"), "newest");
    second.stop();
    first.stop();
}

/// If the database fails right after a restore, a running server still reports the previous cluster ID. Its newer
/// writes must not be discarded without a warning.
#[test]
fn newer_copy_with_an_outdated_cluster_id_blocks_a_refill() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    let [mut first, mut second] = start_two(&database);
    eventually("n2 in n1's record", || {
        cluster_record(&first).to_string().contains(&second.control_url()).then_some(())
    });
    put(&first, "key", "old");
    first.stop();
    put(&second, "key", "newest");

    let offset = second.log_end();
    database.execute("postgres", "ALTER DATABASE cluster ALLOW_CONNECTIONS false");
    database.execute("postgres", "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'cluster'");
    second.wait_log_from(offset, "etcd is no longer healthy");

    // Imitate an outage that began before n2's first health check in a restored cluster.
    let mut record = cluster_record(&second);
    record["cluster_id"] = "1".into();
    std::fs::write(second.server_dir().join("cluster.json"), record.to_string()).unwrap();

    let refill = [&format!("--datastore-endpoint={}", database.endpoint("replacement")), "--yes"];
    restore(&first, &refill).fails(ErrorCode::NewerDataElsewhere, &["--exclude n2"]);
    second.stop();
}

/// A copy follows a restore before its server records the new cluster ID. The backups of the restored cluster must not
/// replace that copy, because it may have later writes.
#[test]
fn copy_with_an_outdated_cluster_id_is_not_replaced_by_its_own_backups() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    let [mut first, mut second] = start_two(&database);
    wait_restorable(&first);
    let good = put(&first, "key", "good").to_string();
    put(&second, "key", "bad");
    eventually("both servers in the member list", || (first.members()?.len() == 2).then_some(()));

    let outdated = cluster_record(&second);
    restored(&first, &["--to", &good], "online");
    assert_eq!(value(&second, "key"), "good");
    wait_restorable(&second);
    first.stop();
    second.stop();

    second = second.arg("--etcd-archive=false");
    second.start_ready();
    put(&second, "key", "not archived");
    second.stop();
    std::fs::write(second.server_dir().join("cluster.json"), outdated.to_string()).unwrap();
    database.execute("postgres", "DROP DATABASE cluster WITH (FORCE)");

    restored(&second, &[], "reset");
    second.start_ready();
    assert_eq!(value(&second, "key"), "not archived");
    eventually("the reset's timeline record", || second.has_event("timeline-recorded").then_some(()));
    assert!(second.status_json()["snapshots"]["other_timelines"].is_null());
    second.stop();
}

/// The database fails before the backups have a record of the undo, so the undone cluster's backups seem newer.
#[test]
fn copy_that_has_followed_an_undo_is_not_replaced_by_the_undone_backups() {
    for is_record_outdated in [true, false] {
        let Some(database) = Database::start(Kind::Postgres) else { return };
        let store = Store::start();
        let mut nodes = ["n1", "n2"].map(|name| server(&database, name, &format!("{TOKEN}{}", store.config())));
        start_all(&mut nodes);
        let [mut first, mut second] = nodes;
        wait_restorable(&first);
        wait_restorable(&second);
        let good = put(&first, "key", "good").to_string();
        put(&second, "key", "bad");
        eventually("both servers in the member list", || (first.members()?.len() == 2).then_some(()));

        let original = cluster_record(&second)["cluster_id"].clone();
        let wait_for_record = |node: &Node, is_original: bool| {
            let has_followed = || (cluster_record(node)["cluster_id"] == original) == is_original;
            eventually("the cluster ID in n2's record", || has_followed().then_some(()));
        };

        flush(&first);
        first.stop();
        restored(&first, &["--to", &good], "offline");
        first.start_ready();
        wait_for_record(&second, false);
        put(&second, "key", "undone");
        wait_restorable(&second);
        second.quorate(&["backup"]).succeeds();
        first.stop();
        second.stop();
        let outdated = cluster_record(&second);

        second = second.env("QUORATE_TEST_SURVEY_DELAY_MS", "3600000");
        second.start_serving();
        restored(&first, &["--undo"], "offline-undo");
        wait_for_record(&second, true);
        put(&second, "key", "not archived");
        crash(&mut second);
        database.execute("postgres", "DROP DATABASE cluster WITH (FORCE)");
        if is_record_outdated {
            std::fs::write(second.server_dir().join("cluster.json"), outdated.to_string()).unwrap();
        }

        restore(&second, &["--to=latest", "--yes"]).fails(ErrorCode::NewerDataElsewhere, &["--accept-loss"]);
        let result = restored(&second, &[], "reset");
        assert!(!result["notes"].to_string().contains("newer data"), "{result:#}");

        second = second.env("QUORATE_TEST_SURVEY_DELAY_MS", "0");
        second.start_ready();
        assert_eq!(value(&second, "key"), "not archived");
        second.stop();
    }
}

/// Each server only records the new cluster ID at its next health check.
#[test]
fn servers_that_follow_a_restore_report_no_conflict() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    let mut nodes = ["n1", "n2", "n3"].map(|name| server(&database, name, TOKEN).env("QUORATE_TEST_LIVES_MS", "50"));
    start_all(&mut nodes);
    let [mut first, followers @ ..] = nodes;
    put(&first, "key", "good");
    let snapshot = save(&first);
    first.stop();

    for _ in 0..3 {
        for node in &followers {
            let knows_other = || {
                let record = cluster_record(node).to_string();
                followers.iter().all(|other| record.contains(&other.control_url()))
            };
            eventually("the other server in the record", || knows_other().then_some(()));
        }

        restored(&first, &[&snapshot], "offline");
        let restored_id = cluster_record(&first)["cluster_id"].clone();
        for node in &followers {
            eventually("the new cluster ID", || (cluster_record(node)["cluster_id"] == restored_id).then_some(()));
        }
    }

    for mut node in followers {
        node.stop();
        assert!(!node.has_code(ErrorCode::ClusterConflict));
    }
}

/// After a restore without a bump, the newer copy has the lower revision.
#[test]
fn copy_that_has_followed_a_restore_without_a_bump_blocks_a_refill() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    let [mut first, mut second] = start_two(&database);
    eventually("n2 in n1's record", || {
        cluster_record(&first).to_string().contains(&second.control_url()).then_some(())
    });
    second.stop();
    second.args.push("--cluster-reset-bump-revision=0".into());
    second.start_ready();

    put(&second, "key", "good");
    second.quorate(&["backup", "--name=good"]).succeeds();
    for _ in 0..50 {
        put(&first, "key", "bad");
    }
    first.stop();
    let outdated = cluster_record(&second);
    restore(&second, &["good", "--yes"]).succeeds();
    put(&second, "key", "newest");

    let offset = second.log_end();
    database.execute("postgres", "ALTER DATABASE cluster ALLOW_CONNECTIONS false");
    database.execute("postgres", "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'cluster'");
    second.wait_log_from(offset, "etcd is no longer healthy");

    // Imitate a server that has followed the restore, both before and after its next health check.
    let mut updated = cluster_record(&second);
    updated["lives"] = serde_json::json!([]);
    let refill = [&format!("--datastore-endpoint={}", database.endpoint("replacement")), "--yes"];
    for record in [outdated, updated] {
        std::fs::write(second.server_dir().join("cluster.json"), record.to_string()).unwrap();
        restore(&first, &refill).fails(ErrorCode::NewerDataElsewhere, &["--exclude n2"]);
    }
    second.stop();
}

#[test]
fn an_external_etcd_only_gets_data_directories() {
    let mut cluster = ExternalCluster::plain(&Etcd::usual(), 1);
    cluster.start();
    let mut node = Node::new(&Etcd::usual()).config(&cluster.config());
    node.start_ready();
    cluster.put("key", "saved");
    node.quorate(&["backup"]).succeeds();
    restore(&node, &["--yes"]).fails(ErrorCode::EtcdExternal, &["--members-out"]);
    let out = node.dir.path().join("members");
    let result = restored(&node, &["--members-out", out.to_str().unwrap()], "build-members");
    assert_eq!(result["keys"], 1);
    assert!(out.join(result["servers"][0].as_str().unwrap()).join("member/snap/db").is_file());
    assert_eq!(restored(&node, &["--undo"], "show-undo-steps")["steps"].as_array().unwrap().len(), 3);
    node.stop();
}
