//! The dashboard while something is broken: a server, the quorum, the bucket or the database.

use std::fs;

use quorate_base::error::ErrorCode;

use super::{Pages, confirm_restore, has_no_barrier};
use crate::cluster::join::wait_for_voters;
use crate::cluster::witnesses::cluster_with_a_split;
use crate::datastore::shared;
use crate::kit::browser::Browser;
use crate::kit::database::{Database, Kind};
use crate::kit::s3::{ACCESS_KEY, BUCKET, Fault, SECRET_KEY, Store};
use crate::kit::{Cluster, Etcd, Node, eventually};

fn value(node: &Node) -> String {
    node.etcdctl(&["get", "a", "--print-value-only"]).trim().to_owned()
}

#[track_caller]
fn wait_for_value_on_three_voters(cluster: &Cluster, expected: &str) {
    for node in cluster.nodes() {
        eventually("three voters", || node.sees_voters(3).then_some(()));
        assert_eq!(value(node), expected, "on {}", node.name);
    }
}

/// Opens a page, and returns the class of its headline.
fn headline_class(browser: &Browser, pages: &Pages, page: &str) -> String {
    browser.open(&format!("{}{page}", pages.address));
    browser.script("return document.querySelector('#answer').className").as_str().unwrap().to_owned()
}

#[track_caller]
fn assert_no_page_is_green(browser: &Browser, pages: &Pages, state: &str) {
    for (page, name) in [("", "overview"), ("snapshots", "snapshots"), ("recurring", "recurring")] {
        assert_eq!(headline_class(browser, pages, page), "answer attention", "{name}");
        browser.assert_readable(&format!("{state}-{name}"));
    }
}

#[test]
fn restore_works_with_a_server_down_and_without_quorum() {
    let Some(browser) = Browser::start() else { return };
    let mut cluster = Cluster::founding(&Etcd::usual(), 3);
    cluster.start_ready();
    eventually("a write", || (cluster[0].quorate(&["etcdctl", "--", "put", "a", "1"]).code == Some(0)).then_some(()));
    eventually("a snapshot", || {
        (cluster[0].quorate(&["etcd-snapshot", "save", "--wait"]).code == Some(0)).then_some(())
    });
    let snapshot = cluster[0].quorate(&["etcd-snapshot", "ls", "-o", "name"]).out.lines().next().unwrap().to_owned();
    cluster[0].etcdctl(&["put", "a", "2"]);
    let pages = Pages::open(&cluster[0], &browser);
    let plan = format!("{}restore?name={snapshot}", pages.address);

    // The two servers that are left out here have a quorum, so a restore without them would split the cluster.
    browser.open(&format!("{plan}&exclude=node2&exclude=node3"));
    browser.wait("#answer", ErrorCode::QuorumAtRisk.name());
    browser.assert_readable("restore-refused");

    cluster[2].stop();
    browser.open(&pages.address);
    browser.wait("#servers", "unreachable");
    browser.assert_readable("server-down-overview");
    browser.open(&plan);
    browser.wait("#left-out", "node3");
    assert_eq!(browser.text("#no-quorum"), None);
    browser.assert_readable("server-down-restore");
    confirm_restore(&browser);
    assert_eq!(value(&cluster[1]), "1");
    cluster[2].start_ready();
    wait_for_value_on_three_voters(&cluster, "1");

    // node3 took no part in the restore, and its dashboard has never seen it.
    let elsewhere = Pages::open(&cluster[2], &browser);
    browser.wait("#restores", &snapshot);
    browser.click("#restores a");
    browser.wait("#confirmation", "undo");
    browser.assert_readable("undo");
    confirm_restore(&browser);
    wait_for_value_on_three_voters(&cluster, "2");
    drop(elsewhere);

    let id = cluster[0].status_json()["cluster_id"].as_str().unwrap().to_owned();
    cluster[1].stop();
    cluster[2].stop();
    browser.open(&pages.address);
    browser.wait("#problems", ErrorCode::NoQuorum.name());
    let servers = browser.wait("#servers", "running, no quorum");
    assert_eq!(servers.matches("unreachable").count(), 2, "{servers}");
    browser.wait("#cluster", &id);
    let commands = browser.script("return [...document.querySelectorAll('.command code')].map((it) => it.textContent)");
    let is_reset = |command: &str| command.starts_with("quorate restore");
    assert!(commands.as_array().unwrap().iter().any(|command| is_reset(command.as_str().unwrap())), "{commands}");
    browser.click(".command .copy");
    browser.wait(".command .copy", "Copied");
    browser.assert_readable("no-quorum-overview");
    has_no_barrier(&browser);
    assert!(!browser.text("#incidents").unwrap_or_default().contains("unknown so far"));
    browser.open(&format!("{}recurring", pages.address));
    browser.wait("h1", "quorum");
    browser.open(&format!("{}snapshots", pages.address));
    browser.assert_readable("no-quorum-snapshots");
    browser.layout_faults(360);
    let hidden = "const list = document.querySelector('#all .scroll'); return list.scrollWidth - list.clientWidth";
    assert_eq!(browser.script(hidden), 0, "Restore is off screen on a phone");
    browser.open(&plan);
    browser.wait("#left-out", "node2 and node3");
    browser.assert_readable("no-quorum-restore");
    has_no_barrier(&browser);
    browser.click("[name=without-quorum]");
    confirm_restore(&browser);
    browser.assert_readable("no-quorum-restored");
    assert_eq!(value(&cluster[0]), "1");
    cluster[0].etcdctl(&["put", "a", "3"]);
    // Together they are a quorum of the earlier cluster, and must still join the restored one.
    cluster.nodes_mut()[1..].iter_mut().for_each(Node::start);
    cluster.nodes_mut()[1..].iter_mut().for_each(Node::wait_ready);
    wait_for_value_on_three_voters(&cluster, "3");
    cluster.stop();
}

#[test]
fn failing_bucket_is_never_green_and_keys_are_never_sent_back() {
    const WRONG_SECRET: &str = "a-wrong-secret";
    let Some(browser) = Browser::start() else { return };
    let store = Store::start();
    let mut node = Node::new(&Etcd::usual()).config("datastore-endpoint: \"sqlite://\"\netcd-s3-timeout: 2s\n");
    // A value that an earlier version has saved, and that then locked the page.
    let file = node.dir.path().join("config.yaml.d/95-dashboard.yaml");
    node.start_ready();
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(&file, "etcd-s3-folder: ${HOME}\n").unwrap();
    node.access().put_value("a", "1").unwrap();
    let pages = Pages::open(&node, &browser);
    browser.wait("#cluster", "SQLite");
    assert!(!browser.wait("#servers", "healthy").contains("leader"));
    let has_no_key = || {
        let page = browser.script("return document.documentElement.outerHTML").to_string();
        assert!([ACCESS_KEY, SECRET_KEY, WRONG_SECRET].iter().all(|key| !page.contains(key)), "{page}");
    };
    let is_saved = |text: &str| fs::read_to_string(&file).unwrap().contains(text);

    browser.open(&format!("{}recurring", pages.address));
    browser.fill("[name=cron]", "0 3 * * *");
    browser.click("[name=target][value=both]");
    browser.fill("#etcd-s3-endpoint", &store.endpoint());
    browser.fill("#etcd-s3-bucket", BUCKET);
    browser.fill("#etcd-s3-folder", "{{ x }}");
    browser.fill("#etcd-s3-access-key", ACCESS_KEY);
    browser.fill("#etcd-s3-secret-key", WRONG_SECRET);
    browser.click("[value=save]");
    browser.wait("#refused", "“Folder”");
    has_no_key();
    browser.fill("#etcd-s3-folder", "prod");
    browser.click("[value=save]");
    browser.wait("#checked", "Snapshots cannot be stored");
    has_no_key();
    assert!(!is_saved(BUCKET));
    browser.assert_readable("s3-check-failed");
    has_no_barrier(&browser);

    browser.click("[value=save-anyway]");
    browser.wait("#saved", "Saved");
    assert!(["0 3 * * *", "prod", WRONG_SECRET].into_iter().all(is_saved), "something that was typed is lost");
    browser.wait("#problems", ErrorCode::UploadsFailing.name());
    // No upload has failed yet, so only the recorded check can keep the problem across a restart.
    node.stop();
    node.start_ready();
    node.wait_code(ErrorCode::UploadsFailing, &["check"]);
    node.quorate(&["etcd-snapshot", "save", "--wait", "--name=first"]).fails(ErrorCode::UploadPending, &[]);
    assert_no_page_is_green(&browser, &pages, "s3-failing");
    browser.wait("#uploads", "One upload ");
    has_no_key();

    // The corrected key makes the upload go through without waiting for its next retry.
    browser.fill("#etcd-s3-secret-key", SECRET_KEY);
    browser.click("[value=save]");
    browser.wait("#saved", "Saved");
    node.wait_resolved(ErrorCode::UploadsFailing);
    for page in ["", "snapshots", "recurring"] {
        eventually("a green page", || (headline_class(&browser, &pages, page) == "answer good").then_some(()));
    }

    // A single failed upload is enough, although the bucket can still be listed.
    let denied = Fault::Answer(403, "AccessDenied", "Access Denied", vec![]);
    store.inject(denied, 0, usize::MAX, |seen| seen.method == "PUT");
    node.quorate(&["etcd-snapshot", "save", "--wait", "--name=second"]).fails(ErrorCode::UploadPending, &[]);
    node.status().exits(1, &[]);
    node.hint(ErrorCode::UploadsFailing, "s3-check");
    assert_no_page_is_green(&browser, &pages, "upload-failed");
    store.heal();
    node.quorate(&["etcd-snapshot", "save", "--wait", "--name=third"]).succeeds();

    fs::write(store.path("prod/README.txt"), "hello").unwrap();
    browser.open(&format!("{}snapshots", pages.address));
    browser.wait("#other-files", "README.txt");
    assert!(!browser.wait("#all tbody", "first-").contains("README"));

    let first = store.objects("prod").into_iter().find(|name| name.contains("first-")).unwrap();
    let copies = [store.path(&format!("prod/{first}")), node.server_dir().join("db/snapshots").join(&first)];
    browser.open(&format!("{}snapshot?name={first}", pages.address));
    browser.click("[value=delete]");
    let listed = browser.wait("#confirm", &format!("s3://{BUCKET}/prod/{first}"));
    assert!(listed.contains(copies[1].to_str().unwrap()) && copies.iter().all(|copy| copy.exists()), "{listed}");
    browser.assert_readable("delete");
    browser.click("#confirm .first");
    browser.wait("#notice", &first);
    assert!(copies.iter().all(|copy| !copy.exists()));
    node.stop();
}

#[test]
fn shared_database_is_undone_from_any_server_and_its_outage_is_readable() {
    let Some(browser) = Browser::start() else { return };
    let Some(mut database) = Database::start(Kind::Postgres) else { return };
    let [mut node, mut other] = shared::start_two(&database);
    other.etcdctl(&["put", "a", "1"]);
    other.quorate(&["etcd-snapshot", "save", "--wait"]).succeeds();
    other.etcdctl(&["put", "a", "2"]);
    other.quorate(&["etcd", "snapshot-restore", "--name=latest", "--yes"]).succeeds();
    assert_eq!(value(&node), "1");
    // Only the other server has the previous data.
    let pages = Pages::open(&node, &browser);
    browser.click("#restores a");
    confirm_restore(&browser);
    eventually("the previous data", || (value(&node) == "2").then_some(()));
    other.stop();

    browser.open(&pages.address);
    database.crash();
    browser.wait("#problems", ErrorCode::EtcdNotServing.name());
    for (page, name) in [("", "overview"), ("recurring", "recurring"), ("space", "space")] {
        assert_ne!(headline_class(&browser, &pages, page), "answer good", "{name}");
        browser.wait("#cluster", "PostgreSQL");
        browser.assert_readable(&format!("database-down-{name}"));
    }

    // The check itself has to notice both kinds of fault.
    browser.open(&pages.address);
    browser.script("document.body.dataset.refresh = ''; clearTimeout(timer)");
    browser.script("document.querySelector('#problems .is').style.whiteSpace = 'nowrap'");
    browser.script("document.querySelector('#problems .is').append(' and more'.repeat(30))");
    let faults = browser.layout_faults(1280).join("\n");
    assert!(faults.contains("px wide") && faults.contains("overlaps"), "{faults}");
    node.stop();
}

/// The servers refuse that undo, because it would have to choose a side.
#[test]
fn restore_that_ends_a_split_offers_no_undo() {
    let Some(browser) = Browser::start() else { return };
    let (cluster, snapshot) = cluster_with_a_split();
    cluster.all(|node| wait_for_voters(node, 3));
    let pages = Pages::open(&cluster[0], &browser);

    browser.open(&format!("{}restore?name={snapshot}", pages.address));
    browser.wait("#confirmation", "");
    let plan = browser.wait("body", "An undo will be refused");
    assert!(!plan.contains("you can undo"), "{plan}");

    confirm_restore(&browser);
    browser.wait("#undo", "quorate status --verbose");
    assert_eq!(browser.text("#undo a"), None);
}
