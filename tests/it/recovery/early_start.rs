//! Servers that were started once before they were configured, as `install.sh` does by default.

use std::fs;

use quorate_base::error::ErrorCode;

use super::new_machine::{bare_machine, lost_cluster, restore_from};
use super::{json, value};
use crate::archive::bucket::{uploading, uploading_config, wait_uploaded};
use crate::archive::{put, start_archiving};
use crate::cluster::join::wait_for_voters;
use crate::kit::s3::{Fault, Store};
use crate::kit::{Cluster, Etcd, Node, TOKEN};

fn start_once(node: &mut Node) {
    start_archiving(node);
    node.stop();
}

fn ca(node: &Node) -> String {
    fs::read_to_string(node.server_dir().join("tls/etcd/server-ca.crt")).unwrap()
}

fn point_at(node: &Node, url: &str, token: &str) {
    let file = node.dir.path().join("token");
    fs::write(&file, token).unwrap();
    fs::write(node.config_path(), format!("server: {url}\ntoken-file: {}\n", file.display())).unwrap();
}

#[test]
fn founders_that_are_restarted_one_at_a_time_form_one_cluster() {
    let mut cluster = Cluster::independent(&Etcd::usual(), 3);
    cluster.all_mut(start_archiving);
    put(&cluster[2], "key", "a first test");
    let mut cluster = cluster.with_founders();
    cluster[1].env.push(("FAILPOINTS".into(), "leave::moved=2*off->return(kill)".into()));
    for node in &mut cluster.nodes_mut()[..2] {
        node.stop();
        node.start();
        node.wait_event("join-waiting", &[]);
        assert!(node.retire().is_empty());
    }
    cluster[2].stop();
    cluster[2].start();
    assert!(!cluster[2].hint(ErrorCode::ClusterConflict, "token show").contains("--rejoin"));
    cluster[2].stop();
    cluster[2].run_server_with(&["--rejoin"]).fails(ErrorCode::ClusterConflict, &["token show", "--force"]);
    cluster[2].run_server_with(&["--rejoin", "--force"]).succeeds();
    cluster[2].start();

    assert_eq!(cluster[1].wait_end().code(), None);
    cluster[1].env.pop();
    cluster[1].start();
    cluster.all(|node| wait_for_voters(node, 3));
    assert_eq!(cluster.all(|node| node.retire().len()), [1; 3]);
}

#[test]
fn first_server_takes_its_configured_token_unless_its_own_token_was_shown() {
    let store = Store::start();
    let mut cluster = Cluster::independent(&Etcd::usual(), 2).with(|node| uploading(node, &store));
    cluster.all_mut(start_once);
    point_at(&cluster[1], &cluster[0].control_url(), TOKEN);
    cluster[1].start();

    let first = &mut cluster.nodes_mut()[0];
    let file = first.dir.path().join("token");
    first.args.extend(["--cluster-init".to_owned(), format!("--token-file={}", file.display())]);
    // The backups of all earlier clusters are empty, and must not block the next cluster.
    for password in ["a-first-long-and-random-password", "a-second-long-and-random-password"] {
        fs::write(&file, password).unwrap();
        start_archiving(first);
        wait_uploaded(first);
        assert!(fs::read_to_string(first.server_dir().join("token")).unwrap().contains(password));
        first.stop();
    }
    first.start_ready();
    first.quorate(&["token", "show"]).succeeds();
    first.stop();
    fs::write(&file, TOKEN).unwrap();
    first.start_ready();
    assert_eq!(first.retire().len(), 2);
    first.hint(ErrorCode::WrongToken, "token rotate");
    first.quorate(&["token", "rotate", "--token-file", file.to_str().unwrap()]).succeeds();
    first.wait_resolved(ErrorCode::WrongToken);
    wait_for_voters(first, 2);
}

#[test]
fn only_an_unused_server_joins_without_being_asked() {
    let mut cluster = Cluster::independent(&Etcd::usual(), 3);
    cluster.all_mut(start_archiving);
    // The lease leaves no trace in the database.
    let granted = cluster[2].etcdctl(&["lease", "grant", "60"]);
    cluster[2].etcdctl(&["lease", "revoke", granted.split(' ').nth(1).unwrap()]);
    let (url, token) = (cluster[0].control_url(), cluster[0].quorate(&["token", "show"]).out);
    for node in &mut cluster.nodes_mut()[1..] {
        node.stop();
        point_at(node, &url, TOKEN);
        node.start();
    }
    cluster[1].wait_event("join-waiting", &[]);
    assert!(cluster[1].retire().is_empty());
    point_at(&cluster[1], &url, &token);
    wait_for_voters(&cluster[0], 2);

    put(&cluster[2], "key", "only here");
    cluster[2].hint(ErrorCode::ClusterConflict, "--rejoin");
    cluster[2].run_server_with(&["--rejoin", "--yes"]).fails(ErrorCode::WrongToken, &[]);
    point_at(&cluster[2], &url, &token);
    cluster[2].follow(ErrorCode::ClusterConflict, "--rejoin");
    cluster[2].hint(ErrorCode::WritesNotInCluster, "copy-back");
    assert_eq!(cluster.all(ca), vec![ca(&cluster[0]); 3]);
}

#[test]
fn restore_takes_the_cas_and_settings_unless_a_certificate_was_exported() {
    let store = Store::start();
    lost_cluster(&store);
    let mut unused = Node::new(&Etcd::usual());
    start_once(&mut unused);
    let own = ca(&unused);
    assert!(json(&restore_from(&store, &unused, TOKEN, &[]))["writes"][0].is_string());
    assert_ne!(ca(&unused), own);

    let mut used = bare_machine().config("");
    start_once(&mut used);
    used.quorate(&["certificate", "client", "app", "--out=-"]).succeeds();
    let own = ca(&used);
    assert!(json(&restore_from(&store, &used, TOKEN, &[]))["notes"].to_string().contains("etcd-s3"));
    assert_eq!(ca(&used), own);
    fs::rename(used.server_dir().join("tls/etcd"), used.server_dir().join("tls/etcd-old")).unwrap();
    json(&restore_from(&store, &used, TOKEN, &[]));
    assert_eq!(ca(&used), ca(&unused));

    let mut automatic = Node::new(&Etcd::usual());
    start_once(&mut automatic);
    let mut automatic = automatic.config(&format!("{}restore-if-new: true\n", uploading_config(&store)));
    let mistyped = format!("--token={TOKEN}0");
    automatic.run_server().fails(ErrorCode::WrongToken, &["restore-if-new", "--new-cluster"]);
    for flag in ["--cluster-init", "--restore-if-new=/import/a.db", "--etcd-snapshot-encryption=token"] {
        automatic
            .run_server_with(&[&mistyped, flag])
            .fails(ErrorCode::WrongToken, &["restore-if-new", "--new-cluster"]);
    }
    assert!(automatic.retire().is_empty());
    let file = automatic.dir.path().join("token");
    automatic.args.push(format!("--token-file={}", file.display()));
    store.inject(Fault::Answer(403, "AccessDenied", "no", Vec::new()), 0, usize::MAX, |_| true);
    automatic.start();
    automatic.wait_event("token-file-awaited", &[]);
    fs::write(&file, TOKEN).unwrap();
    automatic.wait_event("bucket-waiting", &[]);
    store.heal();
    automatic.wait_ready();
    assert_eq!((value(&automatic, "key"), ca(&automatic)), ("newest".to_owned(), ca(&unused)));

    let mut first = Node::new(&Etcd::usual());
    start_once(&mut first);
    let first = first.config(&format!("{}restore-if-new: true\ntoken: {TOKEN}\n", uploading_config(&store)));
    first.run_server_with(&["--cluster-init"]).fails(ErrorCode::SnapshotsExist, &["cluster-init"]);
}
