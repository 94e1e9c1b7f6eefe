//! The rules for Kubernetes objects at each entrance, with objects that the tests write themselves.

use quorate_base::error::ErrorCode;
use serde_json::{Value, json};

use super::gaps::crash;
use crate::archive::{archiving, flush, put, start_archiving};
use crate::kit::{Etcd, Node};

const MAP: &str = "/registry/configmaps/shop/settings";
const APP: &str = "/registry/example.com/apps/shop/web";
const SECRET: &str = "/registry/secrets/shop/password";

fn start() -> Node {
    let mut node = archiving(Node::new(&Etcd::usual()));
    start_archiving(&mut node);
    put(&node, "/registry/namespaces/shop", &object("shop", json!({})).to_string());
    node
}

fn object(uid: &str, mut fields: Value) -> Value {
    fields["metadata"]["uid"] = uid.into();
    fields
}

fn marked(mut object: Value) -> String {
    object["metadata"]["deletionTimestamp"] = "2027-01-01T00:00:00Z".into();
    object["metadata"]["finalizers"] = json!(["foregroundDeletion"]);
    object.to_string()
}

fn value(node: &Node, key: &str) -> String {
    node.etcdctl(&["get", key, "--print-value-only"]).trim_end().to_owned()
}

fn report(node: &Node, args: &[&str]) -> Value {
    serde_json::from_str(node.quorate(&[args, &["-ojson"]].concat()).succeeds()).unwrap()
}

#[test]
fn owner_and_dependent_return_as_they_were_before_their_marks() {
    let mut node = start();
    let app = object("app", json!({}));
    let map = object("map", json!({ "metadata": { "ownerReferences": [{ "uid": "app" }] } }));
    put(&node, APP, &app.to_string());
    put(&node, MAP, &map.to_string());

    put(&node, APP, &marked(app.clone()));
    node.quorate(&["undelete", APP, "--yes"]).fails(ErrorCode::NamespaceTerminating, &["quorate revert"]);
    put(&node, MAP, &marked(map.clone()));
    node.etcdctl(&["del", MAP]);
    node.quorate(&["undelete", MAP, "--yes"]).fails(ErrorCode::NamespaceTerminating, &[APP]);

    // After a compaction, the earlier values have to come from the archive.
    node.etcdctl(&["del", APP]);
    flush(&node);
    node.etcdctl(&["compaction", &node.revision().to_string()]);

    let notes = report(&node, &["undelete", MAP, "--dry-run"])["notes"].clone();
    let note = notes.as_array().unwrap().iter().filter_map(Value::as_str).find(|note| note.contains(APP)).unwrap();
    node.type_hint(&format!("{note} --yes"))[0].succeeds();
    assert_eq!([value(&node, APP), value(&node, MAP)], [app.to_string(), map.to_string()]);
    node.stop();
}

#[test]
fn namespace_returns_with_the_objects_of_the_same_command_but_no_routine_deletion() {
    let mut node = start();
    let (namespace, role, pod) = ("/registry/namespaces/shop", "/registry/clusterroles/shop", "/registry/pods/other/a");
    put(&node, MAP, &object("map", json!({})).to_string());
    put(&node, role, &object("role", json!({})).to_string());
    put(&node, pod, &object("pod", json!({ "metadata": { "ownerReferences": [{ "uid": "living" }] } })).to_string());

    let delete = |key: &str| node.access().ask(async |client| client.delete(key, None).await.ok()).unwrap();
    delete(role);
    put(&node, namespace, &marked(object("shop", json!({}))));
    for key in [MAP, pod, namespace] {
        delete(key);
    }

    let done = report(&node, &["undelete", "/registry/", "--yes"]);
    assert_eq!(done["keys"], json!([{ "key": role }, { "key": MAP }, { "key": namespace }]));
    assert!(done["notes"].to_string().contains(pod) && !value(&node, namespace).contains("deletion"), "{done:#}");
    node.stop();
}

#[test]
fn namespace_that_was_removed_just_before_an_outage_does_not_hide_other_deletions() {
    let mut node = archiving(Node::new(&Etcd::usual()).config("etcd-archive-interval: 1h\n")).with_clock(-3 * 3600);
    start_archiving(&mut node);
    let (namespace, pod) = ("/registry/namespaces/shop", "/registry/pods/other/a");
    put(&node, namespace, &object("shop", json!({})).to_string());
    put(&node, MAP, &object("map", json!({})).to_string());
    put(&node, pod, &object("pod", json!({ "metadata": { "ownerReferences": [{ "uid": "living" }] } })).to_string());

    put(&node, namespace, &marked(object("shop", json!({}))));
    node.etcdctl(&["del", MAP]);
    node.etcdctl(&["del", pod]);
    flush(&node);
    node.etcdctl(&["del", namespace]);

    crash(&mut node);
    node.set_clock(0);
    node.start_ready();

    let done = report(&node, &["undelete", "/registry/", "--yes"]);
    assert_eq!(done["keys"], json!([{ "key": MAP }, { "key": namespace }]), "{done:#}");
    assert!(done["notes"].to_string().contains("1 earlier deletion with 1 key"), "{done:#}");
    node.stop();
}

#[test]
fn object_without_an_unmarked_value_is_left_out() {
    let mut node = start();
    put(&node, MAP, &object("map", json!({})).to_string());
    put(&node, SECRET, &marked(object("secret", json!({}))));
    node.quorate(&["etcd-snapshot", "save"]).succeeds();
    node.etcdctl(&["del", MAP]);
    node.etcdctl(&["del", SECRET]);

    node.quorate(&["undelete", "--all", "--yes"]).fails(ErrorCode::NamespaceTerminating, &[SECRET]);
    assert!(!value(&node, MAP).is_empty() && value(&node, SECRET).is_empty());

    let copied = node.quorate(&["etcd-snapshot", "copy-back", "latest", "--prefix", SECRET, "--dry-run"]);
    assert!(copied.code == Some(0) && copied.err.contains("will delete"), "{copied:#?}");
    node.stop();
}

#[test]
fn plan_warns_about_old_encryption_keys_and_volumes_without_claims() {
    let mut node = start();
    let volume = "/registry/persistentvolumes/disk";
    let claim = json!({ "namespace": "shop", "name": "data", "uid": "claim" });
    let spec = json!({ "spec": { "persistentVolumeReclaimPolicy": "Delete", "claimRef": claim } });
    put(&node, volume, &object("disk", spec).to_string());
    put(&node, SECRET, "k8s:enc:aescbc:v1:old:secret");
    put(&node, "/registry/secrets/shop/other", "k8s:enc:aescbc:v1:new:secret");
    node.etcdctl(&["del", volume]);
    node.etcdctl(&["del", SECRET]);

    let done = report(&node, &["undelete", "/registry/", "--yes"]);
    let [encryption, disk] = [0, 1].map(|at| done["notes"][at].as_str().unwrap());
    assert!(encryption.contains("aescbc:v1:old") && disk.contains("delete the disk"), "{done:#}");
    node.type_hint(encryption)[0].succeeds();
    assert_eq!(value(&node, SECRET), "");
    node.stop();
}

#[test]
fn revert_and_the_views_see_past_routine_writes() {
    let mut node = start();
    let app = |uid, generation: u8, status: u8| {
        let fields =
            json!({ "metadata": { "generation": generation }, "spec": { "size": generation }, "status": status });
        object(uid, fields).to_string()
    };
    let other = "/registry/example.com/apps/shop/other";
    put(&node, other, &app("other", 1, 0));
    put(&node, APP, &app("web", 1, 0));
    put(&node, APP, &app("web", 2, 0));
    for status in 1..4 {
        put(&node, APP, &app("web", 2, status));
        put(&node, other, &app("other", 1, status));
        put(&node, "/registry/leases/kube-system/scheduler", &status.to_string());
    }

    let planned = node.quorate(&["revert", "/registry/example.com/", "--dry-run", "--show-values"]);
    assert!(planned.succeeds().contains("+ spec.size: 1"), "{planned:#?}");
    node.type_hint(&format!("{} --yes", planned.out.lines().last().unwrap().trim()))[0].succeeds();
    assert_eq!([value(&node, APP), value(&node, other)], [app("web", 1, 0), app("other", 1, 3)]);

    let listed = node.quorate(&["etcd-snapshot", "changes"]);
    assert!(!listed.succeeds().contains("leases") && listed.err.contains("3 routine changes"), "{listed:#?}");
    assert!(node.quorate(&["etcd-snapshot", "changes", "--prefix=/registry/leases/"]).succeeds().contains("scheduler"));
    assert!(report(&node, &["etcd-snapshot", "changes"]).to_string().contains("scheduler"));

    for password in ["first", "second"] {
        put(&node, SECRET, &object("secret", json!({ "data": { "password": password } })).to_string());
    }
    let history = |more: &[&str]| node.quorate(&[&["etcd-snapshot", "history", "@latest", SECRET], more].concat()).out;
    assert!(history(&[]).contains("TIME") && !history(&[]).contains("password"), "{}", history(&[]));
    assert!(history(&["--show-values"]).contains("+ data.password: second"));
    node.stop();
}
