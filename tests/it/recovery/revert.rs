//! `quorate revert`, which must return keys to their earlier values and change nothing else.

use std::process::Stdio;

use quorate_base::error::ErrorCode;

use super::undelete::{keys, put_leased};
use super::{json, value};
use crate::archive::{archiving, put, start_archiving};
use crate::kit::{Etcd, FaultHold, Node, Ran};

fn values(node: &Node) -> [String; 5] {
    ["/app/a", "/app/gone", "/app/new", "/app/lock", "/other"].map(|key| value(node, key))
}

#[test]
fn bad_writes_are_reverted_and_the_revert_is_undone() {
    let mut node = archiving(Node::new(&Etcd::usual()));
    start_archiving(&mut node);
    put(&node, "/app/a", "good");
    put_leased(&node, "/app/lock", "first");
    let good = put(&node, "/app/gone", "good").to_string();
    node.etcdctl(&["del", "/app/gone"]);
    put(&node, "/app/new", "created");
    let bad = put(&node, "/app/a", "bad");
    let held = crate::archive::revision(&node).to_string();
    put_leased(&node, "/app/lock", "second");
    node.quorate(&["revert", "/app/lock", "--to", &held, "--yes"]).fails(ErrorCode::KeysChanged, &["/app/lock"]);
    put(&node, "/other", "later");
    put_leased(&node, "/app/expired", "held");
    node.etcdctl(&["del", "/app/expired"]);

    node.quorate(&["undelete", "/app/a"]).fails(ErrorCode::KeyNotFound, &["quorate revert"]);
    node.quorate(&["revert", "/app/", "--yes"]).fails(ErrorCode::Usage, &["--to"]);
    node.quorate(&["revert", "--prefix=", "--to", &good, "--yes"]).fails(ErrorCode::Usage, &[]);
    node.quorate(&["revert", "/app/*", "--to", &good]).fails(ErrorCode::KeyNotFound, &["wildcard"]);
    node.quorate(&["undelete", "app/", "--until", &good]).fails(ErrorCode::KeyNotFound, &[&format!("--until={good}")]);
    node.quorate(&["revert", "/app/"]).fails(ErrorCode::Usage, &["/app/a", &format!("--to={}:", bad - 1)]);
    node.quorate(&["revert", "/app/", "--to=1798686808"]).fails(ErrorCode::Usage, &["2026-12-31T03:13:28Z"]);
    let skipped = node.quorate(&["revert", "/app/lock", "--to", &good, "--yes"]).out;
    let get = skipped.split_once("run:").unwrap().1.split_whitespace().collect::<Vec<_>>().join(" ");
    assert_eq!(node.type_hint(&get)[0].out.trim(), "first");
    let restore = json(&node.quorate(&["restore", "--to", &good, "--dry-run", "-ojson"]));
    let discards = serde_json::json!([{ "prefix": "/app/", "changes": 6 }, { "prefix": "/other", "changes": 1 }]);
    assert_eq!(restore["discards"]["prefixes"], discards);

    let done = json(&node.quorate(&["revert", "--prefix", "/app/", "--to", &good, "--yes", "-ojson"]));
    let lists = ["overwrite", "copy_back", "skipped_created", "skipped_leased"].map(|list| keys(&done[list]));
    assert_eq!(lists, [["/app/a"], ["/app/gone"], ["/app/new"], ["/app/lock"]]);
    assert_eq!(values(&node), ["good", "good", "created", "second", "later"]);
    assert_eq!(json(&node.quorate(&["revert", "/app/", "--to", &good, "--yes", "-ojson"]))["reverted"], 0);
    put(&node, "/app/later", "kept");
    node.type_hint(&format!("{} --yes", done["undo"].as_str().unwrap()))[0].succeeds();
    assert_eq!(values(&node), ["bad", "", "created", "second", "later"]);
    assert_eq!(value(&node, "/app/later"), "kept");

    let before = format!("--to={}", put(&node, "/app/later2", "old"));
    put(&node, "/app/later", "mistake");
    put(&node, "/app/later2", "wanted");
    let preview =
        |args: &[&str]| json(&node.quorate(&[&["revert", "/app/later", "--dry-run", "-ojson"], args].concat()));
    assert_eq!(keys(&preview(&[])["overwrite"]), ["/app/later"]);
    assert_eq!(keys(&preview(&[&before, "--exact"])["overwrite"]), ["/app/later"]);
    assert_eq!(keys(&preview(&[&before])["overwrite"]), ["/app/later", "/app/later2"]);
    let shows_values = |args: &[&str]| ["mistake", "kept"].map(|value| preview(args).to_string().contains(value));
    assert_eq!([shows_values(&[]), shows_values(&["--show-values"])], [[false; 2], [true; 2]]);

    // The printed commands carry out the plan that was shown, and leave later writes alone.
    let to = format!("--to={}", ["/plan/a", "/plan/b"].map(|key| put(&node, key, "good"))[1]);
    let until = format!("--until={}:", ["/plan/a", "/plan/b"].map(|key| put(&node, key, "bad"))[1]);
    node.quorate(&["revert", "/plan/"]).fails(ErrorCode::Usage, &[&until]);
    node.quorate(&["revert", "/plan/", &to]).fails(ErrorCode::Usage, &[&until]);
    let plan = node.quorate(&["revert", "/plan/", &to, "--dry-run"]).out;
    let command = plan.rsplit_once("run:").unwrap().1.split_whitespace().collect::<Vec<_>>().join(" ");
    put(&node, "/plan/b", "fixed");
    let conflict = &node.type_hint(&format!("{command} --yes"))[0];
    conflict.fails(ErrorCode::KeysChanged, &["/plan/b"]);
    assert_eq!(["/plan/a", "/plan/b"].map(|key| value(&node, key)), ["good", "fixed"]);
    let advice = conflict.err.lines().rfind(|line| line.contains("quorate revert")).unwrap();
    node.type_hint(&format!("{} --yes", &advice[advice.find("quorate revert").unwrap()..]))[0].succeeds();
    assert_eq!(value(&node, "/plan/b"), "good");
    node.stop();
}

#[test]
fn key_that_changes_after_the_plan_is_left_alone() {
    let mut node = archiving(Node::new(&Etcd::usual()).config("datastore-endpoint: sqlite\n"));
    start_archiving(&mut node);
    let good = ["/app/a", "/app/gone", "/app/lock"].map(|key| put(&node, key, "good"))[2].to_string();
    node.etcdctl(&["del", "/app/gone"]);
    for key in ["/app/a", "/app/lock", "/app/new", "/app/surplus"] {
        put(&node, key, "bad");
    }
    let hold = FaultHold::new();
    let mut command = node.quorate_command(&["revert", "/app/", "--to", &good, "--delete-created", "--yes", "-ojson"]);
    command.env("FAILPOINTS", hold.at("copy_back::transaction")).stdout(Stdio::piped()).stderr(Stdio::piped());
    let reverting = command.spawn().unwrap();
    hold.wait_reached();
    for key in ["/app/a", "/app/gone", "/app/new"] {
        put(&node, key, "fixed");
    }
    hold.release();
    let ran = Ran::of(&reverting.wait_with_output().unwrap());
    ran.fails(ErrorCode::KeysChanged, &["3 keys", "/app/new"]);
    assert_eq!(values(&node), ["fixed", "fixed", "fixed", "good", ""]);
    assert_eq!(value(&node, "/app/surplus"), "");

    let done = serde_json::Deserializer::from_str(&ran.out).into_iter::<serde_json::Value>().next().unwrap().unwrap();
    node.type_hint(&format!("{} --yes", done["undo"].as_str().unwrap()))[0].succeeds();
    assert_eq!(values(&node), ["fixed", "fixed", "fixed", "bad", ""]);
    node.stop();
}

#[test]
fn undo_keeps_what_other_clients_wrote_during_the_revert() {
    let mut node = archiving(Node::new(&Etcd::usual()));
    start_archiving(&mut node);
    let good = ["/app/a", "/app/b", "/app/gone", "/app/same"].map(|key| put(&node, key, "good"))[3].to_string();
    node.etcdctl(&["del", "/app/gone"]);
    put(&node, "/app/surplus", "bad");
    let hold = FaultHold::new();
    let mut command = node.quorate_command(&["revert", "/app/", "--to", &good, "--delete-created", "--yes", "-ojson"]);
    let at_second_transaction = hold.at("copy_back::transaction").replacen('=', "=1*off->", 1);
    command.env("FAILPOINTS", at_second_transaction).stdout(Stdio::piped()).stderr(Stdio::piped());
    let reverting = command.spawn().unwrap();
    hold.wait_reached();
    for key in ["/app/a", "/app/new", "/other"] {
        put(&node, key, "later");
    }
    node.etcdctl(&["del", "/app/b"]);
    put_leased(&node, "/app/lock", "held");
    hold.release();
    let ran = Ran::of(&reverting.wait_with_output().unwrap());
    assert_eq!(keys(&json(&ran)["undo_conflicts"]), ["/app/a", "/app/b", "/app/new"]);
    node.type_hint(&format!("{} --yes", json(&ran)["undo"].as_str().unwrap()))[0].succeeds();
    let values = ["a", "b", "new", "gone", "surplus"].map(|key| value(&node, &format!("/app/{key}")));
    assert_eq!(values, ["later", "", "later", "", "bad"]);
    node.quorate(&["revert", "/app/", "--to", &good, "--except=/app/s", "--yes"]).fails(ErrorCode::KeyNotFound, &[]);

    // The advice is about the named key, although a longer key was overwritten later.
    let overwritten = ["old", "new"].map(|value| put(&node, "/named", value))[1];
    for value in ["old", "new"] {
        put(&node, "/named2", value);
    }
    let until = format!("--until={overwritten}:");
    node.quorate(&["undelete", "/named"]).fails(ErrorCode::KeyNotFound, &["--exact /named", &until]);
    node.stop();
}
