//! Restores under a real kube-apiserver and controller manager, as docs/recover/kubernetes.md describes them.

use std::io::Write as _;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use super::{restore, restored, said, save};
use crate::kit::database::{Database, Kind};
use crate::kit::kubernetes::ControlPlane;
use crate::kit::{Etcd, Node};

const PODS: &str = "-n shop get pods --no-headers -o custom-columns=:metadata.name,:metadata.uid";
const OBJECTS: &str = "-n shop get deployments,replicasets,pods,services,serviceaccounts,widgets --no-headers \
    -o custom-columns=:kind,:metadata.name,:metadata.uid";
const CONFIG_MAPS: &str = "-n default get configmaps -o name";
const WARNING: &str = "kube-controller-manager";

#[test]
fn kubernetes_survives_restores_on_etcd() {
    restores(Node::new(&Etcd::usual()), GarbageCollector::Restarted);
}

#[test]
#[ignore = "a second control plane takes a minute; make soak runs it"]
fn kubernetes_survives_restores_on_sqlite() {
    restores(Node::new(&Etcd::usual()).arg("--datastore-endpoint=sqlite://"), GarbageCollector::KeptRunning);
}

#[test]
#[ignore = "a second control plane takes a minute; make soak runs it"]
fn kubernetes_survives_restores_on_postgresql() {
    let Some(database) = Database::start(Kind::Postgres) else { return };
    restores(
        Node::new(&Etcd::usual()).arg(&format!("--datastore-endpoint={}", database.endpoint("cluster"))),
        GarbageCollector::KeptRunning,
    );
}

/// What happens to the controllers between the deletion of a namespace and its copy. If they keep running, the copy
/// relies on their caches lagging by less than two seconds, which a machine that runs all tests cannot promise.
#[derive(Clone, Copy, PartialEq)]
enum GarbageCollector {
    Restarted,
    KeptRunning,
}

fn restores(mut node: Node, collector: GarbageCollector) {
    let Some(plane) = ControlPlane::prepare() else { return };
    node.start_ready();
    let _api_server = plane.start_api_server(&node.access());
    let controllers = plane.start_controllers();
    create_shop(&plane);
    let pods = plane.wait_until(PODS, |pods| pods.lines().count() == 3);
    let (objects, snapshot) = (plane.kubectl(OBJECTS), save(&node));
    check_warnings(&node, &snapshot);

    // A restore brings back the same Pods if the controllers are stopped.
    plane.kubectl("-n shop scale deployment web --replicas=0");
    plane.wait_for(PODS, "");
    drop(controllers);
    node.quorate(&["etcd", "snapshot-restore", "--name", &snapshot, "--yes"]).succeeds();
    plane.wait_for(OBJECTS, &objects);
    let mut controllers = plane.start_controllers();
    wait_for_controllers(&plane, "after-restore");
    assert_eq!(plane.kubectl(PODS), pods);

    // A deleted namespace comes back while the controllers run.
    plane.kubectl("delete namespace shop --wait=false");
    plane.wait_until("get namespaces -o name", |names| !names.contains("shop"));
    assert_eq!(plane.kubectl(PODS), "");
    if collector == GarbageCollector::Restarted {
        drop(controllers);
        controllers = plane.start_controllers();
        wait_for_controllers(&plane, "after-restart");
    }
    node.quorate(&["etcd-snapshot", "copy-back", &snapshot, "--namespace", "shop"]).succeeds();
    wait_for_controllers(&plane, "after-copy-back");
    assert_eq!(plane.kubectl(OBJECTS), objects);
    assert!(!plane.kubectl("-n shop get events -o name").contains("before-the-snapshot"));
    drop(controllers);

    // An API server that is never restarted follows an offline restore and its undo.
    plane.kubectl("-n default create configmap kept");
    node.stop();
    let ran = restore(&node, &snapshot, &[]);
    restored(&ran);
    assert!(said(&ran).contains(WARNING), "{}", ran.err);
    node.start_ready();
    plane.wait_for(CONFIG_MAPS, "");
    plane.apply(&json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "undone" } }));
    node.stop();
    restored(&node.run_server_with(&["--undo-reset"]));
    node.start_ready();
    plane.apply(&json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "later" } }));
    plane.wait_for(&format!("{CONFIG_MAPS} --chunk-size=0"), "configmap/kept\nconfigmap/later\n");
    node.stop();
}

fn create_shop(plane: &ControlPlane) {
    plane.apply(&json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": { "name": "widgets.example.com" },
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": { "plural": "widgets", "kind": "Widget" },
            "versions": [{ "name": "v1", "served": true, "storage": true, "schema": { "openAPIV3Schema": { "type": "object" } } }],
        },
    }));
    plane.kubectl("create namespace shop");
    plane.kubectl("-n shop create deployment web --image=example.invalid/web --replicas=3");
    plane.kubectl("-n shop create service clusterip web --tcp=80");
    let metadata = |name| json!({ "name": name, "namespace": "shop" });
    plane.apply(&json!({ "apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata("one") }));
    plane.apply(&json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": metadata("before-the-snapshot"),
        "involvedObject": metadata("web"),
    }));
}

/// Returns when the controllers have handled a change that came after everything else.
fn wait_for_controllers(plane: &ControlPlane, name: &str) {
    plane.kubectl(&format!("-n default create deployment {name} --image=example.invalid/web"));
    plane.wait_until("-n default get pods -o name", |pods| pods.contains(name));
}

/// Both dry runs and the confirmation say which programs to stop.
fn check_warnings(node: &Node, snapshot: &str) {
    let planned = node.quorate(&["etcd", "snapshot-restore", "--name", snapshot, "--dry-run", "-o", "json"]);
    let plan: Value = serde_json::from_str(planned.succeeds()).unwrap();
    assert!(plan["kubernetes"] == true && plan["notes"].to_string().contains(WARNING), "{plan:#}");
    assert!(restore(node, snapshot, &["--dry-run"]).succeeds().contains(WARNING));

    // `script` provides the terminal without which there is no question.
    let quorate = node.quorate_command(&["etcd", "snapshot-restore", "--name", snapshot]);
    let words = [quorate.get_program()].into_iter().chain(quorate.get_args());
    let line: Vec<String> = words.map(|word| format!("'{}'", word.display())).collect();
    let mut script = Command::new("script");
    script.envs(quorate.get_envs().filter_map(|(name, value)| Some((name, value?))));
    script.args(["--quiet", "--command", &line.join(" "), "/dev/null"]);
    let mut asking = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    asking.stdin.as_mut().unwrap().write_all(b"n\n").unwrap();
    let screen = String::from_utf8(asking.wait_with_output().unwrap().stdout).unwrap();
    assert!(screen.split_once("[y/N]").is_some_and(|(before, _)| before.contains(WARNING)), "{screen}");
}
