//! The token of a cluster of several servers.

use std::fs;

use quorate_base::error::ErrorCode;
use serde_json::Value;

use crate::kit::{Cluster, Etcd, Node, eventually};
use crate::launch::bootstrap::{one_record, records};

fn shown(node: &Node) -> String {
    node.quorate(&["token", "show"]).succeeds().trim().to_owned()
}

fn rotate(node: &Node) -> Value {
    serde_json::from_str(node.quorate(&["token", "rotate", "-o", "json"]).succeeds()).unwrap()
}

/// Three servers that vote, and check often.
fn three(etcd: &Etcd) -> Cluster {
    let mut cluster = Cluster::joining(etcd, 3).with(|node| node.env("QUORATE_TEST_BOOTSTRAP_MS", "200"));
    cluster.start_in_order();
    cluster
}

/// They are started again without the token of their first start.
fn forget_configured(node: &mut Node) {
    node.args.retain(|arg| !arg.starts_with("--token="));
}

#[test]
fn a_rotation_reaches_every_server_and_the_old_token_admits_none() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 3).with(|node| node.env("QUORATE_TEST_BOOTSTRAP_MS", "200"));
    cluster[0].start_ready();
    cluster[1].start_ready();
    let (key, _) = one_record(&cluster[0], &[]);
    let old = shown(&cluster[0]);
    let done = rotate(&cluster[0]);
    assert_eq!(done["is_configured"], true);
    let servers = done["servers"].as_array().unwrap();
    assert_eq!(servers.len(), 1, "{done}");
    assert_eq!(servers[0]["node"], "node2");
    assert!(servers[0]["name"].as_str().unwrap().starts_with("node2-") && servers[0]["failure"].is_null(), "{done}");
    let new = shown(&cluster[0]);
    assert_ne!(new, old);
    assert_eq!(shown(&cluster[1]), new, "at once");
    assert_eq!(fs::read_to_string(cluster[1].server_dir().join("token")).unwrap().trim(), new);
    one_record(&cluster[0], &[&key]);
    // From the other one, too.
    assert!(rotate(&cluster[1])["servers"][0]["failure"].is_null());
    let new = shown(&cluster[1]);
    assert_eq!(shown(&cluster[0]), new);
    // A server with the old token is refused, and one with the new joins.
    let ran = cluster[2].run_server();
    ran.fails(ErrorCode::WrongToken, &[]);
    forget_configured(&mut cluster[2]);
    cluster[2].args.push(format!("--token={new}"));
    cluster[2].start_ready();
    assert_eq!(shown(&cluster[2]), new);
    for node in cluster.nodes() {
        let log = node.log();
        for token in [&old, &new] {
            assert!(!log.contains(token.rsplit(':').next().unwrap()));
        }
    }
    for number in 0..3 {
        forget_configured(&mut cluster[number]);
    }
    cluster.stop();
}

#[test]
fn a_server_that_was_away_learns_the_new_token() {
    let mut cluster = three(&Etcd::usual());
    one_record(&cluster[0], &[]);
    cluster[2].stop();
    let done = rotate(&cluster[0]);
    let failures: Vec<bool> =
        done["servers"].as_array().unwrap().iter().map(|server| server["failure"].is_null()).collect();
    assert_eq!(failures, [true, false], "{done}");
    let new = shown(&cluster[0]);
    let (key, value) = one_record(&cluster[0], &[]);
    forget_configured(&mut cluster[2]);
    cluster[2].start_ready();
    cluster[2].wait_event("token-learned", &["generation=2"]);
    assert_eq!(shown(&cluster[2]), new);
    // It has changed nothing.
    assert_eq!(records(&cluster[0]), [(key, value)]);
    // One that has lost its data, too, is given the new token.
    cluster[2].stop();
    rotate(&cluster[0]);
    let new = shown(&cluster[0]);
    crate::kit::delete_dir(cluster[2].server_dir().join("db"));
    cluster[2].args.push(format!("--token={new}"));
    cluster[2].start_ready();
    assert_eq!(shown(&cluster[2]), new);
    // Without a quorum there is no rotation, and nothing is changed.
    cluster[1].stop();
    cluster[2].stop();
    eventually("the loss of the quorum to be known", || {
        let ran = cluster[0].quorate(&["token", "rotate"]);
        assert_ne!(ran.code, Some(0));
        (ran.error_code() == Some(ErrorCode::EtcdUnreachable)).then_some(())
    });
    assert_eq!(shown(&cluster[0]), new);
    cluster[0].stop();
}

/// Rotations on several servers at once: whichever wins, all have its token in the end, and one record.
#[test]
fn rotations_at_the_same_time_end_with_one_token() {
    let mut cluster = three(&Etcd::usual());
    one_record(&cluster[0], &[]);
    for _ in 0..3 {
        let codes = cluster.all(|node| node.quorate(&["token", "rotate"]).code);
        assert!(codes.contains(&Some(0)), "{codes:?}");
        assert!(codes.iter().all(|code| [Some(0), Some(75)].contains(code)), "{codes:?}");
        eventually("one token everywhere", || {
            let tokens = cluster.all(shown);
            (tokens[0] == tokens[1] && tokens[1] == tokens[2]).then_some(())
        });
        one_record(&cluster[0], &[]);
    }
    cluster.stop();
}

/// Several servers find the record missing at the same moment, again and again: there is never more than one.
#[test]
fn several_servers_put_one_record_back() {
    let mut cluster = three(&Etcd::usual());
    let (mut key, _) = one_record(&cluster[0], &[]);
    for _ in 0..10 {
        cluster[0].etcdctl(&["del", &key]);
        key = eventually("the record", || {
            let found = records(&cluster[1]);
            assert!(found.len() <= 1, "{found:?}");
            found.into_iter().map(|(key, _)| key).next()
        });
    }
    // And it stays.
    std::thread::sleep(std::time::Duration::from_millis(600));
    assert_eq!(one_record(&cluster[2], &[]).0, key);
    cluster.stop();
}

#[test]
fn a_server_that_has_just_left_is_not_promised_the_new_token() {
    let mut cluster = three(&Etcd::usual());
    cluster[2].quorate(&["member", "leave", "--yes"]).succeeds();
    cluster[2].wait_end();
    eventually("the removal on the first server", || cluster[0].sees_voters(2).then_some(()));
    let servers = rotate(&cluster[0])["servers"].clone();
    assert!(servers[0]["node"] == "node2" && servers[1].is_null(), "{servers}");
    cluster.stop();
}
