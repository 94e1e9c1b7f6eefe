//! A restore of all servers that cannot be decided, because most of them are gone.

use std::fs;

use quorate_base::error::ErrorCode;
use serde_json::{Value, json};

use super::steps::Template;
use super::{keys, restore};
use crate::kit::{Node, eventually};

const ID: &str = "operation-1";

/// A server that has prepared its new data for a restore of three servers; the others are gone.
fn undecided(template: &Template, has_stopped: bool) -> Node {
    let mut node = template.copy();
    leave_undecided(&mut node, &template.name, has_stopped);
    node
}

/// Prepares a restore of `snapshot` on a stopped server, as part of a restore of three servers whose other two servers
/// are gone.
pub fn leave_undecided(node: &mut Node, snapshot: &str, has_stopped: bool) {
    node.env = vec![("FAILPOINTS".into(), "restore::old_aside=return(kill)".into())];
    assert_eq!(restore(node, snapshot, &[]).code, None);
    node.env.clear();
    let path = node.server_dir().join("db/restore/journal.json");
    let mut journal: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    journal["operation"] = json!(ID);
    fs::write(path, journal.to_string()).unwrap();
    let vote = json!({
        "version": 1, "operation": ID, "coordinator": "node2", "started": "2026-01-01T00:00:00Z", "snapshot": "s", "members": 3,
        "participants": {&node.name: "https://127.0.0.1:1", "node2": "https://127.0.0.1:2", "node3": "https://127.0.0.1:3"},
        "voter": {"has_stopped": has_stopped, "promised": null, "accepted": null, "decided": null}, "failure": null,
    });
    fs::write(node.server_dir().join("db/restore-vote.json"), vote.to_string()).unwrap();
}

#[test]
fn without_a_majority_clients_are_kept_out_until_the_lost_servers_are_excluded() {
    let template = Template::new();
    let mut node = undecided(&template, true);
    for _ in 0..2 {
        node.start();
        node.wait_event("restore-trying", &[ID]);
        let problem = eventually("the problem to be reported", || {
            let status: Value = serde_json::from_str(&node.status().out).ok()?;
            let problems = status["problems"].as_array()?.clone();
            problems.into_iter().find(|problem| problem["code"] == ErrorCode::OperationUndecided.name())
        });
        assert!(problem["next"].as_str().unwrap().contains("node2 and node3"), "{problem}");
        assert!(!node.is_serving());
        node.stop();
    }
    for args in [&["--cluster-reset"][..], &["--undo-reset"]] {
        node.run_server_with(args).fails(ErrorCode::OperationUndecided, &[ID, "--force"]);
    }
    node.start();
    let hint = node.hint(ErrorCode::OperationUndecided, "--exclude");
    node.type_hint(&format!("{hint} --yes"))[0].succeeds();
    eventually("the server to serve", || node.is_serving().then_some(()));
    assert_eq!(keys(&node), "a b", "the previous data");
    node.stop();
}

/// Also if the server is started first.
#[test]
fn what_was_only_prepared_is_removed() {
    let template = Template::new();
    let staged = "db/restore/etcd/member/snap/db";
    let mut node = undecided(&template, false);
    assert_eq!(node.run_server_with(&["--cluster-reset"]).code, Some(0));
    node.start_ready();
    assert_eq!(keys(&node), "a b");
    node.stop();
    let mut node = undecided(&template, false).env("QUORATE_TEST_TAKEOVER_MS", "1000");
    assert!(node.server_dir().join(staged).exists());
    node.start_ready();
    node.wait_event("restore-discarded", &[ID]);
    eventually("the files to be removed", || (!node.server_dir().join(staged).exists()).then_some(()));
    assert_eq!(keys(&node), "a b");
    node.stop();
}
