//! History alone does not fill the database.

use serde_json::json;

use super::{SQLITE, hot_key, node, sessions, start_cluster, unwrapped, with_quota, write};
use crate::archive::{revision, start_archiving, value_at, wait_restorable};
use crate::datastore::shared;
use crate::kit::database::{Database, Kind};
use crate::kit::kubernetes::ControlPlane;
use crate::kit::{Etcd, Node, eventually};

crate::matrix!(hot_key_is_never_rejected: usual);

mod cases {
    use super::*;

    pub fn hot_key_is_never_rejected(etcd: &Etcd) {
        let mut node = with_quota(Node::new(etcd));
        start_archiving(&mut node);
        overwrite(std::slice::from_ref(&node), 18, 1200);
        node.stop();
    }
}

/// Writes more history than the quota holds.
fn overwrite(nodes: &[Node], per_second: u32, times: usize) {
    let first = revision(&nodes[0]);
    assert!(write(&nodes[0].access(), per_second, hot_key(times)), "a write was rejected");
    for node in nodes {
        let kept =
            eventually("the shortened history", || node.status_json()["space"]["shortened"]["kept_seconds"].as_u64());
        println!("{}: {}", node.name, node.quorate(&["status"]).out);
        assert!(kept >= 10 && unwrapped(node, &["status"]).contains("shortened"));
        assert_has_every_revision(node, first);
    }
    assert!(value_at(&nodes[0], &format!("@{}", first + 20), "/jobs/state").starts_with('x'));
}

fn assert_has_every_revision(node: &Node, first: i64) {
    wait_restorable(node);
    let local = &node.status_json()["archive"]["local"];
    assert!(local["gaps"] == 0 && local["windows"][0]["first_revision"].as_i64().unwrap() <= first, "{local}");
}

#[test]
#[ignore = "make soak"]
fn cluster_survives_a_key_that_would_fill_it_in_half_a_minute() {
    let mut cluster = start_cluster();
    cluster.all(wait_restorable);
    overwrite(cluster.nodes(), 33, 3000);
    cluster.stop();
}

#[test]
#[ignore = "make soak"]
fn sqlite_survives_a_hot_key_beside_much_live_data() {
    let mut node = node().arg(SQLITE);
    start_archiving(&mut node);
    assert!(write(&node.access(), 500, sessions(600)));
    overwrite(std::slice::from_ref(&node), 15, 1200);
    node.stop();
}

#[test]
#[ignore = "make soak"]
fn shared_database_survives_a_hot_key() {
    for database in [Kind::Postgres, Kind::Mariadb].into_iter().filter_map(Database::start) {
        let mut nodes = ["n1", "n2"].map(|name| with_quota(shared::server(&database, name, shared::TOKEN)));
        nodes.iter_mut().for_each(Node::start_ready);
        nodes.iter().for_each(wait_restorable);
        overwrite(&nodes, 25, 1600);
        nodes.iter_mut().for_each(Node::stop);
    }
}

#[test]
#[ignore = "make soak"]
fn kubernetes_can_update_a_large_config_map_for_ever() {
    const UPDATES: usize = 300;
    let Some(plane) = ControlPlane::prepare() else { return };
    let mut node = Node::new(&Etcd::usual()).arg("--etcd-quota-backend-bytes=48MiB");
    start_archiving(&mut node);
    let api_server = plane.start_api_server(&node.access());
    plane.wait_until("create configmap large --from-literal=round=0", |_| true);
    let watcher = plane.start_watch("configmap large -o custom-columns=:data.round --no-headers");
    eventually("the watch", || (plane.watched().trim() == "0").then_some(()));
    let (first, file) = (revision(&node), node.dir.path().join("patch.json"));
    for round in 1..=UPDATES {
        std::fs::write(
            &file,
            json!({ "data": { "round": round.to_string(), "blob": "x".repeat(500_000) } }).to_string(),
        )
        .unwrap();
        plane.kubectl(&format!("patch configmap large --type=merge --patch-file={}", file.display()));
        // Ten seconds of history must fit in the quota.
        std::thread::sleep(std::time::Duration::from_millis(200));
    }
    let rounds: Vec<String> = (0..=UPDATES).map(|round| round.to_string()).collect();
    eventually("every update at the watcher", || plane.watched().split_whitespace().eq(&rounds).then_some(()));
    assert!(node.has_event("history-shortened") && !node.has_event("alarm-cleared"));
    drop((watcher, api_server));
    assert_has_every_revision(&node, first);
    for moment in [first + 10, revision(&node)] {
        node.quorate(&["etcd-snapshot", "verify", "--drill", &format!("@{moment}")]).succeeds();
    }
    node.stop();
}
