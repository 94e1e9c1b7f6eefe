//! A reset keeps writes that had no quorum. They must not become part of the previous cluster's history.

use quorate_base::error::{ActionCondition, ErrorCode};
use serde_json::{Value, json};

use super::join::wait_for_voters;
use super::splits::{assert_one_cluster, get, in_one_line, start_in_the_wrong_order};
use super::witnesses::lead;
use crate::archive::{archive_dir, flush, put, revision, segments, value_at, wait_restorable};
use crate::dashboard::assert_pages_show;
use crate::kit::s3::Store;
use crate::kit::{Cluster, Etcd, Node, Ran};
use crate::recovery::gaps::{assert_undelete_names_the_first_part, crash};

const PREVIEW_REVERT: [&str; 4] = ["revert", "key", "--dry-run", "--show-values"];

fn three_servers_with(store: &Store) -> Cluster {
    let config = store.config_without("timeout");
    Cluster::joining(&Etcd::usual(), 3).with(|node| node.config(&config))
}

/// Returns three stopped servers. node1 has been reset with the value `in-doubt` of `key`, which had no quorum.
fn reset_with_an_uncommitted_write(mut cluster: Cluster) -> Cluster {
    leave_an_uncommitted_write(&mut cluster);
    reset(&cluster[0]);
    cluster
}

/// Stops all servers. Only the log of node1 has the value `in-doubt` of `key`.
fn leave_an_uncommitted_write(cluster: &mut Cluster) {
    cluster.start_ready();
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
    lead(cluster, 0);
    put(&cluster[0], "key", "committed");
    put(&cluster[0], "deleted", "value");
    cluster[0].etcdctl(&["del", "deleted"]);
    wait_restorable(&cluster[0]);
    flush(&cluster[1]);

    crash(&mut cluster[1]);
    crash(&mut cluster[2]);
    let refused = cluster[0].quorate(&["etcdctl", "--", "--command-timeout=1s", "put", "key", "in-doubt"]);
    assert_ne!(refused.code, Some(0));
    cluster[0].stop();
}

fn reset(node: &Node) {
    let reset = node.run_server_with(&["--cluster-reset", "--verbose"]);
    reset.succeeds();
    assert!(in_one_line(&reset).contains("even if its client saw an error"), "{reset:#?}");
}

/// Starts the server that was reset, and returns the moment of the uncommitted write.
fn serve_uncommitted_write(cluster: &mut Cluster) -> String {
    let record = std::fs::read_to_string(cluster[1].server_dir().join("cluster.json")).unwrap();
    let record: Value = serde_json::from_str(&record).unwrap();

    cluster[0].start_ready();
    wait_restorable(&cluster[0]);
    let key: Value = serde_json::from_str(&cluster[0].etcdctl(&["get", "key", "-w", "json"])).unwrap();
    format!("@{}:{}-1", key["kvs"][0]["mod_revision"], record["cluster_id"].as_str().unwrap())
}

/// Starts node2 and node3, which put another write at the revision of the uncommitted write.
fn continue_previous_cluster(cluster: &mut Cluster) {
    cluster[1].start();
    cluster[2].start_ready();
    cluster[1].wait_ready();
    put(&cluster[1], "late", "acknowledged");
    wait_restorable(&cluster[1]);
}

/// Checks that all servers have continued the archive of the previous cluster, which node1 has rejoined.
fn assert_archive_continues(cluster: &mut Cluster) {
    assert_one_cluster(cluster, "committed");
    put(&cluster[0], "later", "1");
    for node in cluster.nodes() {
        wait_restorable(node);
        assert!(!node.has_event("archive-forked"));
    }
}

/// Discards etcd's history, so that commands have to use the backups.
fn compact(node: &Node) {
    node.etcdctl(&["compact", "--physical", &put(node, "other", "1").to_string()]);
}

/// Checks whether a command has warned that its result is from the cluster before the reset.
fn warns_of_other_writes(ran: &Ran) -> bool {
    ran.succeeds();
    in_one_line(ran).contains("before a reset")
}

#[test]
fn abandoned_reset_leaves_no_write_in_the_archive_of_the_previous_cluster() {
    let mut cluster = reset_with_an_uncommitted_write(Cluster::joining(&Etcd::usual(), 3));

    let advice = start_in_the_wrong_order(&mut cluster);
    cluster.keep_side(0, &advice, ActionCondition::KeepOtherSide);
    assert_archive_continues(&mut cluster);
    cluster[0].wait_healthy();
    cluster.stop();
}

#[test]
fn reset_that_has_served_leaves_no_write_in_the_archive_or_the_bucket() {
    let store = Store::start();
    let mut cluster = reset_with_an_uncommitted_write(three_servers_with(&store));
    let moment = serve_uncommitted_write(&mut cluster);
    cluster[0].stop();

    continue_previous_cluster(&mut cluster);
    cluster[0].run_server_with(&["--rejoin", "--yes"]).succeeds();
    cluster[0].start();
    assert_archive_continues(&mut cluster);
    assert_eq!(value_at(&cluster[0], &moment, "key"), "committed");

    put(&cluster[0], "key", "overwritten");
    compact(&cluster[0]);
    cluster[0].quorate(&["revert", "key", "--to", moment.trim_start_matches('@'), "--yes"]).succeeds();
    assert_eq!(get(&cluster[0], "key"), "committed");
    cluster.stop();
}

#[test]
fn keys_can_be_repaired_across_the_uncommitted_write_on_every_server() {
    let store = Store::start();
    let mut cluster = reset_with_an_uncommitted_write(three_servers_with(&store));
    let moment = serve_uncommitted_write(&mut cluster);
    assert_eq!(value_at(&cluster[0], &moment, "key"), "in-doubt");

    assert!(!warns_of_other_writes(&cluster[0].quorate(&["etcd-snapshot", "get", &moment, "key"])));
    assert!(!warns_of_other_writes(&cluster[0].quorate(&["etcd-snapshot", "changes"])));

    cluster[1].start();
    wait_for_voters(&cluster[0], 2);
    cluster[1].wait_ready();
    wait_restorable(&cluster[1]);
    compact(&cluster[0]);
    for node in &cluster.nodes()[..2] {
        assert!(node.quorate(&PREVIEW_REVERT).succeeds().contains("committed"));
    }
    cluster[1].quorate(&["undelete", "deleted", "--yes"]).succeeds();
    assert_eq!(get(&cluster[0], "deleted"), "value");
    cluster[1].stop();
    cluster[0].stop();
}

#[test]
fn deletion_that_a_late_reset_has_split_names_its_first_part() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 3).with(|node| node.with_clock(-3 * 3600));
    cluster.start_ready();
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
    lead(&cluster, 0);
    put(&cluster[0], "keys/first", "value");
    put(&cluster[0], "keys/second", "value");
    cluster[0].etcdctl(&["del", "keys/first"]);
    let first = revision(&cluster[0]);
    wait_restorable(&cluster[0]);

    crash(&mut cluster[1]);
    crash(&mut cluster[2]);
    let refused = cluster[0].quorate(&["etcdctl", "--", "--command-timeout=1s", "del", "keys/second"]);
    assert_ne!(refused.code, Some(0));
    cluster[0].stop();

    cluster[0].set_clock(0);
    reset(&cluster[0]);
    cluster[0].start_ready();
    wait_restorable(&cluster[0]);
    assert_undelete_names_the_first_part(&cluster[0], first);
    cluster[0].stop();
}

/// Reverts `key` to `moment`, and returns the value that it then has.
fn value_after_revert(node: &Node, moment: &str) -> String {
    put(node, "key", "overwritten");
    node.quorate(&["revert", "key", "--to", moment, "--yes"]).succeeds();
    get(node, "key")
}

/// Checks that no command takes `revision` from the previous cluster, unless its timeline is named.
fn assert_bare_revision_is_refused(node: &Node, revision: &str) {
    let moment = format!("@{revision}");
    for command in [
        &["etcd-snapshot", "get", &moment, "key"][..],
        &["restore", "--to", revision, "--dry-run"],
        &["etcd", "snapshot-restore", "--name", &moment, "--yes"],
    ] {
        node.quorate(command).fails(ErrorCode::SnapshotAmbiguous, &[&format!("{moment}:")]);
    }
}

/// Lets the previous cluster continue after the reset, and starts node1 with the segments of both clusters. Returns the
/// moment of the uncommitted write.
fn start_with_both_archives(cluster: &mut Cluster) -> String {
    let moment = serve_uncommitted_write(cluster);
    compact(&cluster[0]);
    cluster[0].stop();

    continue_previous_cluster(cluster);
    put(&cluster[1], "late", "after the last kept revision");
    wait_restorable(&cluster[1]);
    flush(&cluster[1]);
    cluster[1].stop();
    cluster[2].stop();

    // node1 would also see these segments in a shared directory or in the bucket.
    let theirs = archive_dir(&cluster[1]);
    let ours = archive_dir(&cluster[0]);
    for segment in segments(&theirs) {
        std::fs::copy(&segment, ours.join(segment.strip_prefix(&theirs).unwrap())).unwrap();
    }

    cluster[0].start_ready();
    moment
}

fn assert_revert_undoes_the_uncommitted_write(node: &Node) {
    let preview = node.quorate(&PREVIEW_REVERT);
    assert!(preview.succeeds().contains("in-doubt") && preview.out.contains("committed"), "{preview:#?}");
    assert!(!warns_of_other_writes(&preview), "{preview:#?}");
}

/// Returns the result of `changes -o json` with these arguments.
fn listed_changes(node: &Node, args: &[&str]) -> Value {
    serde_json::from_str(node.quorate(&[&["etcd-snapshot", "changes", "-o", "json"], args].concat()).succeeds())
        .unwrap()
}

/// Describes each listed write from `revision` on, such as "+1 late discarded" for the revision after it.
fn writes_from(listed: &Value, revision: &str) -> Vec<String> {
    let mut writes = Vec::new();
    for change in listed["changes"].as_array().unwrap() {
        let offset = change["revision"].as_i64().unwrap() - revision.parse::<i64>().unwrap();
        let key = change.get("created").or(change.get("updated")).map(|keys| keys["keys"][0]["key"].as_str().unwrap());
        let fate = ["discarded", "uncertain"].into_iter().find(|fate| change[format!("is_{fate}")] == true);

        if offset >= 0
            && let Some(key @ ("key" | "late")) = key
        {
            writes.push(format!("+{offset} {key} {}", fate.unwrap_or("kept")));
        }
    }

    writes.sort();
    writes
}

/// Checks whether the list refers to another server for `revision`.
fn has_gap_at(listed: &Value, revision: i64) -> bool {
    listed["gaps"].as_array().unwrap().iter().any(|gap| {
        let range = gap["first_revision"].as_i64().unwrap()..=gap["last_revision"].as_i64().unwrap();
        range.contains(&revision) && gap["servers"] != json!([])
    })
}

fn remove_provisional_segment(node: &Node) {
    let mut files = segments(&archive_dir(node)).into_iter();
    std::fs::remove_file(files.find(|path| path.to_string_lossy().contains(".provisional.")).unwrap()).unwrap();
}

#[test]
fn list_of_changes_tells_the_writes_that_a_reset_has_kept_from_those_of_the_previous_cluster() {
    let mut cluster = reset_with_an_uncommitted_write(Cluster::joining(&Etcd::usual(), 3));
    let moment = start_with_both_archives(&mut cluster);
    let (revision, timeline) = moment.trim_start_matches('@').split_once(':').unwrap();
    let node = &mut cluster[0];
    let expected = ["+0 key kept", "+0 late discarded", "+1 late discarded"];

    assert_eq!(writes_from(&listed_changes(node, &[]), revision), expected, "during the conflict");
    let backups = node.quorate(&["backups", "--verbose"]);
    assert!(in_one_line(&backups).contains("discarded at least"), "{backups:#?}");

    node.quorate(&["backups", "abandon", timeline, "--yes"]).succeeds();
    let listed = listed_changes(node, &[]);
    assert_eq!(writes_from(&listed, revision), expected);
    assert_eq!(listed["gaps"], json!([]));
    assert!(node.quorate(&["etcd-snapshot", "changes"]).succeeds().contains("late (lost in a reset)"));

    assert_pages_show(node, &["timeline".to_owned()], "lost in a reset");

    let of_previous = listed_changes(node, &[&format!("--until=latest:{timeline}")]);
    assert_eq!(writes_from(&of_previous, revision), ["+0 late kept", "+1 late kept"]);

    let kept = listed["changes"].as_array().unwrap().iter().find(|change| change["timeline"] != timeline).unwrap();
    let of_current = listed_changes(node, &[&format!("--until=latest:{}", kept["timeline"].as_str().unwrap())]);
    assert_eq!(writes_from(&of_current, revision), ["+0 key kept"]);

    // The current cluster has written `other` at the revision that this restore selects.
    let after_kept = format!("@{}:{timeline}", revision.parse::<i64>().unwrap() + 1);
    let plan = node.quorate(&["restore", "--to", &after_kept, "--dry-run", "-o", "json"]);
    let plan: Value = serde_json::from_str(plan.succeeds()).unwrap();
    assert_eq!(plan["discards"], json!({ "prefixes": [{ "prefix": "other", "changes": 1 }], "complete": false }));

    // The other servers of the new cluster do not have the provisional segment.
    remove_provisional_segment(node);
    let listed = listed_changes(node, &[]);
    assert_eq!(writes_from(&listed, revision), ["+0 late uncertain", "+1 late discarded"]);
    assert_eq!(listed["gaps"][0]["first_revision"].to_string(), revision, "{listed:#}");
    assert_pages_show(node, &["timeline".to_owned()], "possibly lost in a reset");

    // A key that was lost is still not a prefix.
    put(node, "lateral", "1");
    node.quorate(&["revert", "late", "--dry-run"]).fails(ErrorCode::KeyNotFound, &["the key late", "discarded"]);
    node.stop();
}

#[test]
fn only_a_named_timeline_selects_the_writes_with_which_the_previous_cluster_has_continued() {
    let mut cluster = reset_with_an_uncommitted_write(Cluster::joining(&Etcd::usual(), 3));
    let moment = start_with_both_archives(&mut cluster);
    let (revision, timeline) = moment.trim_start_matches('@').split_once(':').unwrap();
    let node = &mut cluster[0];

    assert_revert_undoes_the_uncommitted_write(node);
    assert_eq!(value_at(node, &moment, "key"), "committed");

    // The commands that quorate suggests must not select the other side either.
    let preview = node.quorate(&PREVIEW_REVERT);
    assert!(!in_one_line(&preview).contains(timeline) && !preview.out.contains(timeline), "{preview:#?}");

    // The other servers of the new cluster do not have the provisional segment.
    remove_provisional_segment(node);
    assert_revert_undoes_the_uncommitted_write(node);
    node.quorate(&["undelete", "deleted", "--yes"]).succeeds();
    assert_eq!(get(node, "deleted"), "value");

    // Once the conflict is settled, the previous timeline is part of this cluster's past again.
    node.quorate(&["backups", "abandon", timeline, "--yes"]).succeeds();
    let after_kept = (revision.parse::<i64>().unwrap() + 1).to_string();
    assert_bare_revision_is_refused(node, revision);
    assert_bare_revision_is_refused(node, &after_kept);

    for command in [
        &["etcd-snapshot", "get", &moment, "key"][..],
        &["etcd-snapshot", "get", &format!("@{after_kept}:{timeline}"), "key"],
        &["etcd-snapshot", "changes"],
        &["etcd-snapshot", "history", &moment, "key"],
        &["restore", "--to", &moment, "--dry-run"],
    ] {
        let ran = node.quorate(command);
        assert!(warns_of_other_writes(&ran), "{command:?}: {ran:#?}");
    }

    let pages = ["keys?prefix=key", "key?name=key", "copy-back?name=key&overwrite=on"];
    assert_pages_show(node, &pages.map(|page| format!("{page}&source={moment}")), "before a reset");

    assert_eq!(value_after_revert(node, revision), "in-doubt");
    assert_eq!(value_after_revert(node, &after_kept), "in-doubt");
    assert_eq!(value_after_revert(node, moment.trim_start_matches('@')), "committed");

    node.stop();
    node.run_server_with(&["--cluster-reset", &format!("--cluster-reset-restore-path=@{revision}")])
        .fails(ErrorCode::SnapshotAmbiguous, &[&moment]);
}

#[test]
fn reset_record_without_the_committed_revision_protects_the_same_revisions() {
    let mut cluster = reset_with_an_uncommitted_write(Cluster::joining(&Etcd::usual(), 3));

    // Version 0.7.0 did not write this field.
    let path = cluster[0].server_dir().join("timeline.json");
    let mut served: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    served["origin"].as_object_mut().unwrap().remove("committed").unwrap();
    std::fs::write(&path, served.to_string()).unwrap();

    let moment = start_with_both_archives(&mut cluster);
    let (revision, timeline) = moment.trim_start_matches('@').split_once(':').unwrap();
    let node = &mut cluster[0];
    assert_revert_undoes_the_uncommitted_write(node);

    node.quorate(&["backups", "abandon", timeline, "--yes"]).succeeds();
    assert_bare_revision_is_refused(node, revision);
    assert_eq!(value_after_revert(node, revision), "in-doubt");
    node.stop();
}

#[test]
fn rejoined_server_without_the_record_of_a_reset_does_not_select_its_own_discarded_writes() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 3);
    leave_an_uncommitted_write(&mut cluster);
    continue_previous_cluster(&mut cluster);
    flush(&cluster[1]);
    cluster[1].stop();
    cluster[2].stop();

    reset(&cluster[0]);
    let moment = serve_uncommitted_write(&mut cluster);
    let (revision, _) = moment.trim_start_matches('@').split_once(':').unwrap();
    let missed = [put(&cluster[0], "missed", "1"), put(&cluster[0], "missed", "2")];
    wait_restorable(&cluster[0]);
    cluster[1].run_server_with(&["--rejoin", "--yes"]).succeeds();
    cluster[1].start();
    wait_for_voters(&cluster[0], 2);
    cluster[1].wait_ready();
    wait_restorable(&cluster[1]);

    assert_bare_revision_is_refused(&cluster[1], revision);
    assert_eq!(value_at(&cluster[1], &moment, "key"), "committed");
    assert_eq!(value_after_revert(&cluster[1], revision), "in-doubt");

    // Another server only lists its newest 50 revisions at a time.
    for value in 0..51 {
        put(&cluster[0], "missed", &value.to_string());
    }
    wait_restorable(&cluster[1]);
    let listed = listed_changes(&cluster[1], &["--prefix=missed", "--limit=100"]);
    for revision in missed {
        assert!(has_gap_at(&listed, revision), "{revision}: {listed:#}");
    }
    cluster[1].stop();
    cluster[0].stop();
}

#[test]
fn reset_server_keeps_to_its_own_writes_if_the_previous_cluster_has_continued_first() {
    let store = Store::start();
    let mut cluster = three_servers_with(&store);
    leave_an_uncommitted_write(&mut cluster);
    continue_previous_cluster(&mut cluster);
    flush(&cluster[1]);
    cluster[1].stop();
    cluster[2].stop();

    reset(&cluster[0]);
    let before_start = listed_changes(&cluster[0], &["--s3", "--prefix=late"]);
    let late = &before_start["changes"][0];
    assert!(late["is_discarded"] == true || late["is_uncertain"] == true, "{before_start:#}");

    serve_uncommitted_write(&mut cluster);
    compact(&cluster[0]);
    assert_revert_undoes_the_uncommitted_write(&cluster[0]);
    cluster[0].stop();
}

#[test]
fn server_without_the_record_of_a_reset_notes_that_its_changes_may_be_discarded() {
    let mut cluster = reset_with_an_uncommitted_write(Cluster::joining(&Etcd::usual(), 3));
    cluster[0].start_ready();
    cluster[1].start_ready();
    wait_restorable(&cluster[1]);

    let has_note = |node: &Node| {
        let listed = node.quorate(&["etcd-snapshot", "changes"]);
        assert!(listed.succeeds().contains("key"), "{listed:#?}");
        in_one_line(&listed).contains("no record")
    };
    assert_eq!([has_note(&cluster[0]), has_note(&cluster[1])], [false, true]);
    cluster[1].stop();
    cluster[0].stop();
}
