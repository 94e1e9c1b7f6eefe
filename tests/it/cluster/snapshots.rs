//! Scheduled snapshots of a cluster: taken in turn, one upload a slot, and points in time kept in the bucket.

use std::collections::BTreeSet;
use std::os::unix::net::UnixStream;
use std::time::{SystemTime, UNIX_EPOCH};

use quorate_base::error::ErrorCode;
use quorate_plan::stagger::VoterRanking;
use serde_json::Value;

use crate::datastore::shared::server;
use crate::kit::database::{Database, Kind};
use crate::kit::s3::Store;
use crate::kit::{Cluster, Etcd, Node, eventually, http_get_over};

const HOUR: i64 = 3600;
/// Seconds from one turn to the next, and how long each server waits for the upload of those before it.
const STEP: i64 = 120;
const GRACE: i64 = 900;

fn now() -> i64 {
    i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()).unwrap()
}

/// The time is `at` on all servers, in seconds since 1970.
fn set_clocks(nodes: &[Node], at: i64) {
    for node in nodes {
        node.set_clock(at - now());
    }
}

fn items(node: &Node, args: &[&str]) -> Vec<Value> {
    let ran = node.quorate(&[&["etcd-snapshot", "ls", "-o", "json"], args].concat());
    serde_json::from_str::<Value>(ran.succeeds()).unwrap()["items"].as_array().unwrap().clone()
}

/// The nodes that uploaded the slot.
fn uploaded_by(node: &Node, slot: i64) -> Vec<String> {
    let all = items(node, &["--s3"]);
    let of_slot = all.iter().filter(|item| item["slot"] == slot);
    of_slot.map(|item| item["node"].as_str().unwrap().to_owned()).collect()
}

fn has_taken(node: &Node, slot: i64) -> bool {
    items(node, &["--local"]).iter().any(|item| item["slot"] == slot)
}

fn next(node: &Node) -> Option<i64> {
    let next = node.status_json()["snapshots"]["next"].as_str()?.to_owned();
    Some(chrono::DateTime::parse_from_rfc3339(&next).unwrap().timestamp())
}

/// The server that uploads the slot first, by its index.
fn first_of(voters: &[VoterRanking], slot: i64) -> usize {
    voters.iter().position(|voters| voters.place(u64::try_from(slot).unwrap()) == 0).unwrap()
}

#[test]
fn each_server_has_its_turn_one_uploads_and_the_bucket_keeps_points_in_time() {
    let store = Store::start();
    let first_slot = (now() / 60 + 30) * 60;
    let cron = format!("etcd-snapshot-schedule-cron: '{} * * * *'\n", first_slot / 60 % 60);
    let config = format!("{cron}{}etcd-s3-retention: 2\n", store.config());
    let mut cluster = Cluster::joining(&Etcd::usual(), 3)
        .with(|node| node.config(&config).env("TZ", "UTC").env("QUORATE_TEST_UPLOAD_MS", "300").with_clock(0));
    cluster.start_in_order();
    let ids: Vec<String> = cluster.all(Node::member_id);
    let voters: Vec<VoterRanking> =
        ids.iter().map(|id| VoterRanking::new(id, ids.iter().map(String::as_str))).collect();
    for (node, voters) in cluster.nodes().iter().zip(&voters) {
        let turn = first_slot + STEP * i64::try_from(voters.rank()).unwrap();
        eventually("the turn of each", || (next(node) == Some(turn)).then_some(()));
        // Who uploads depends on how many they are.
        node.wait_event("snapshot-scheduled", &["of 3"]);
    }

    // In the turn of the first one only it takes one; at the end all have one, and one is uploaded.
    let slot = first_slot;
    let by_rank = |rank: u64| voters.iter().position(|voters| voters.rank() == rank).unwrap();
    set_clocks(cluster.nodes(), slot + 1);
    eventually("the first turn", || has_taken(&cluster[by_rank(0)], slot).then_some(()));
    assert!(!has_taken(&cluster[by_rank(1)], slot) && !has_taken(&cluster[by_rank(2)], slot));
    set_clocks(cluster.nodes(), slot + 2 * STEP + 1);
    eventually("all turns", || cluster.all(|node| has_taken(node, slot)).iter().all(|taken| *taken).then_some(()));
    let first = first_of(&voters, slot);
    eventually("the upload", || (uploaded_by(&cluster[0], slot) == [cluster[first].name.clone()]).then_some(()));
    set_clocks(cluster.nodes(), slot + 3 * STEP + 2 * GRACE + 1);
    for other in (0..3).filter(|other| *other != first) {
        cluster[other].wait_event("slot-uploaded-already", &[]);
    }
    assert_eq!(uploaded_by(&cluster[0], slot).len(), 1);

    // All are listed from each of them.
    for node in cluster.nodes() {
        let all = items(node, &["--all-nodes", "--local"]);
        let servers: BTreeSet<&str> = all.iter().map(|item| item["server"].as_str().unwrap()).collect();
        assert_eq!(servers, BTreeSet::from(["node1", "node2", "node3"]), "{all:?}");
    }

    // The first one is down: the second one uploads, once.
    let slot = slot + HOUR;
    let first = first_of(&voters, slot);
    cluster[first].stop();
    let (down, up) = (cluster[first].name.clone(), (0..3).filter(|node| *node != first).collect::<Vec<_>>());
    let ran = cluster[up[0]].quorate(&["etcd-snapshot", "ls", "--all-nodes", "-o", "json"]);
    ran.fails(ErrorCode::ListIncomplete, &[&down]);
    assert!(ran.out.contains(&format!("\"server\": \"{}\"", cluster[up[1]].name)), "{}", ran.out);
    // The same for a program: one that is down hides nothing of the others.
    let socket = UnixStream::connect(cluster[up[0]].server_dir().join("quorate.sock")).unwrap();
    let (status, body) = http_get_over(socket, "/v1/snapshots/all");
    let answer: Value = serde_json::from_str(&body).unwrap();
    assert_eq!((status, &answer["items"][0]["node"]), (200, &cluster[up[0]].name.as_str().into()), "{body}");
    for listed in answer["items"].as_array().unwrap() {
        let (count, is_down) = (listed["items"].as_array().unwrap().len(), listed["node"] == *down);
        assert_eq!((count == 0, listed["failure"].is_object()), (is_down, is_down), "{body}");
    }
    set_clocks(cluster.nodes(), slot + 2 * STEP + 1);
    eventually("the turns of the others", || up.iter().all(|node| has_taken(&cluster[*node], slot)).then_some(()));
    assert!(uploaded_by(&cluster[up[0]], slot).is_empty());
    set_clocks(cluster.nodes(), slot + 3 * STEP + GRACE + 1);
    let uploads = eventually("the upload of the second", || {
        Some(uploaded_by(&cluster[up[0]], slot)).filter(|uploads| !uploads.is_empty())
    });
    assert!(uploads.len() == 1 && uploads[0] != down, "{uploads:?}");
    // Back, it takes its snapshot of the slot, and does not upload it.
    cluster[first].start_ready();
    // It counts its turn from when it has looked at what was missed.
    cluster[first].wait_event("snapshot-scheduled", &[]);
    set_clocks(cluster.nodes(), slot + 3 * STEP + GRACE + 3 * STEP);
    eventually("the missed one", || has_taken(&cluster[first], slot).then_some(()));
    cluster[first].wait_event("slot-uploaded-already", &[]);
    assert_eq!(uploaded_by(&cluster[0], slot).len(), 1);

    // Two points in time are kept, whichever servers uploaded them.
    let slots = [slot, slot + HOUR];
    set_clocks(cluster.nodes(), slots[1] + 2 * STEP + 1);
    // One that is just uploaded has no manifest yet.
    let kept = || -> BTreeSet<i64> {
        items(&cluster[0], &["--s3"]).iter().map(|item| item["slot"].as_i64().unwrap_or_default()).collect()
    };
    eventually("two slots in the bucket", || (kept() == BTreeSet::from(slots)).then_some(()));
    eventually("all turns", || cluster.all(|node| has_taken(node, slots[1])).iter().all(|taken| *taken).then_some(()));
    assert!(cluster.all(|node| has_taken(node, first_slot)).iter().all(|taken| *taken), "each keeps five on its disk");
    cluster.stop();
}

/// Servers that share a database are found in its table.
#[test]
fn servers_on_one_database_have_their_turns_too() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    let store = Store::start();
    let slot = (now() / 60 + 30) * 60;
    let config = format!(
        "token: 8a1c5e9bd0f24c7396ab3d5f7e810246\netcd-snapshot-schedule-cron: '{} * * * *'\n{}",
        slot / 60 % 60,
        store.config()
    );
    let mut nodes = ["node1", "node2"].map(|name| {
        server(&database, name, &config).env("TZ", "UTC").env("QUORATE_TEST_UPLOAD_MS", "300").with_clock(0)
    });
    for node in &mut nodes {
        node.start_ready();
    }
    for node in &nodes {
        node.wait_event("snapshot-scheduled", &["of 2"]);
    }
    set_clocks(&nodes, slot + STEP + 1);
    eventually("all turns", || nodes.iter().all(|node| has_taken(node, slot)).then_some(()));
    eventually("an upload", || (uploaded_by(&nodes[0], slot).len() == 1).then_some(()));
    set_clocks(&nodes, slot + 3 * STEP + GRACE + 1);
    eventually("the other one to leave it", || {
        nodes.iter().any(|node| node.count_events("slot-uploaded-already") == 1).then_some(())
    });
    assert_eq!(uploaded_by(&nodes[0], slot).len(), 1);
    let all = items(&nodes[1], &["--all-nodes", "--local"]);
    let servers: BTreeSet<&str> = all.iter().map(|item| item["server"].as_str().unwrap()).collect();
    assert_eq!(servers, BTreeSet::from(["node1", "node2"]), "{all:?}");
    nodes.iter_mut().for_each(Node::stop);
}
