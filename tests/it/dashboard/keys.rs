//! The key browser: searching, values and their history, and copying keys back.

use etcd_client::{Txn, TxnOp};
use quorate_base::clock;
use quorate_base::error::ErrorCode;
use quorate_base::text::is_control;

use super::{Pages, has_no_barrier};
use crate::kit::browser::Browser;
use crate::kit::external::ExternalCluster;
use crate::kit::{Cluster, Etcd, Node};
use crate::snapshot::binary_values::config_map;

fn put(node: &Node, key: &[u8], value: &[u8]) {
    node.access().ask(async |client| client.put(key, value, None).await.ok()).unwrap();
}

fn get(node: &Node, key: &[u8]) -> Option<Vec<u8>> {
    let found = node.access().ask(async |client| client.get(key, None).await.ok()).unwrap();
    found.kvs().first().map(|pair| pair.value().to_vec())
}

/// Writes the keys `/app/000` to `/app/119`, which fill more than two pages.
fn fill(node: &Node) {
    let puts: Vec<TxnOp> = (0..120).map(|number| TxnOp::put(format!("/app/{number:03}"), "old", None)).collect();
    node.access().ask(async |client| client.txn(Txn::new().and_then(puts)).await.ok()).unwrap();
}

fn save(node: &Node, base: &str) -> String {
    node.quorate(&["etcd-snapshot", "save", "--wait", "--name", base]).succeeds();
    let names = node.quorate(&["etcd-snapshot", "ls", "-o", "name"]).out;
    names.lines().find(|name| name.starts_with(base)).unwrap().to_owned()
}

fn texts(browser: &Browser, css: &str) -> Vec<String> {
    let script = format!("return [...document.querySelectorAll({css:?})].map((one) => one.textContent)");
    serde_json::from_value(browser.script(&script)).unwrap()
}

/// Follows the pages of a listing that starts at `/app/FIRST`, and checks that it has every key up to `/app/119`.
#[track_caller]
fn assert_pages_are_complete(browser: &Browser, first: usize) {
    let expected: Vec<String> = (first..120).map(|number| format!("/app/{number:03}")).collect();
    for (index, page) in expected.chunks(50).enumerate() {
        if index > 0 {
            browser.click("[rel=next]");
        }
        browser.wait("#keys tbody th", &page[0]);
        assert_eq!(texts(browser, "#keys tbody th"), page);
    }
    assert_eq!(browser.text("[rel=next]"), None);
}

#[track_caller]
fn assert_page_is_safe(browser: &Browser, name: &str) {
    let html = browser.script("return document.documentElement.outerHTML");
    assert!(html.as_str().unwrap().chars().all(|c| c == '\n' || !is_control(c)), "{html}");
    assert_eq!(browser.text("main img"), None);
    has_no_barrier(browser);
    browser.assert_readable(name);
}

#[test]
fn deleted_keys_are_found_previewed_and_copied_back() {
    let Some(browser) = Browser::start() else { return };
    let mut node = Node::new(&Etcd::usual()).config("etcd-snapshot-compress: true\n");
    node.start_ready();
    fill(&node);
    put(&node, b"/apple", b"outside the prefix");
    let before = save(&node, "before");
    node.etcdctl(&["del", "/app/000", "/app/060"]);
    put(&node, b"/app/060", b"new");
    let after = save(&node, "after");
    let pages = Pages::open(&node, &browser);

    browser.click("nav a[href=keys]");
    browser.write("[name=prefix]", " /app/ ");
    browser.click("#keys button");
    browser.wait("h1", "60 keys");
    assert_pages_are_complete(&browser, 60);
    // The first page of this snapshot consists of keys that were deleted.
    browser.open(&format!("{}keys?source={after}&prefix=/app/", pages.address));
    assert_pages_are_complete(&browser, 60);
    assert_eq!(browser.wait("#keys tbody td", ""), "same");

    browser.open(&format!("{}snapshot?name={before}", pages.address));
    browser.click("#answer a[href^=keys]");
    browser.write("[name=prefix]", "/app/");
    browser.click("#keys button");
    browser.wait("h1", "/app/");
    browser.wait("#keys tbody td", "missing");
    assert_page_is_safe(&browser, "keys");
    assert_pages_are_complete(&browser, 0);
    browser.click("#copy-back");
    browser.wait("h1", "Copy 60 keys");
    assert_page_is_safe(&browser, "copy-back");
    assert_eq!(get(&node, b"/app/000"), None, "the preview wrote a key");

    // A client creates one of the keys after the preview.
    put(&node, b"/app/001", b"newer");
    browser.click("#confirm button");
    browser.wait("#outdated", "");
    browser.wait("h1", "Copy 59 keys");
    assert_eq!(get(&node, b"/app/000"), None, "an outdated preview was carried out");
    browser.click("#confirm button");
    browser.wait("#notice", "59 keys");
    node.wait_event("keys-copied-back", &["copied=59", "overwritten=0"]);
    for (key, value) in [("/app/000", "old"), ("/app/001", "newer"), ("/app/059", "old"), ("/app/060", "new")] {
        assert_eq!(get(&node, key.as_bytes()).unwrap(), value.as_bytes(), "{key}");
    }
    browser.click("#copy-back");
    browser.click("#overwrite");
    browser.wait("h1", "Copy two keys");
    // A client changes a value that the preview was going to overwrite.
    put(&node, b"/app/060", b"newest");
    browser.click("#confirm button");
    browser.wait("#outdated", "");
    assert_eq!(get(&node, b"/app/060").unwrap(), b"newest", "a write after the preview was overwritten");
    browser.click("#confirm button");
    browser.wait("#notice", "2 keys");
    assert_eq!(get(&node, b"/app/060").unwrap(), b"old");

    let path = node.server_dir().join("db/snapshots").join(&before);
    for (page, code) in [
        ("keys?source=no-such-snapshot".to_owned(), ErrorCode::SnapshotNotFound),
        (format!("keys?source={}", path.display()), ErrorCode::RequestRefused),
        ("key?source=latest".to_owned(), ErrorCode::RequestRefused),
        ("copy-back?source=latest".to_owned(), ErrorCode::RequestRefused),
        ("copy-back?source=latest&prefix=/quorate/".to_owned(), ErrorCode::RequestRefused),
        ("copy-back?source=latest&prefix=/q".to_owned(), ErrorCode::KeyNotFound),
        ("copy-back?source=latest&prefix=/app/&rev=99999".to_owned(), ErrorCode::RevisionUnavailable),
    ] {
        browser.open(&format!("{}{page}", pages.address));
        browser.wait("#answer.broken", code.name());
    }
    node.stop();
}

#[test]
fn times_are_in_utc_and_links_keep_the_data_that_the_page_showed() {
    let Some(browser) = Browser::start() else { return };
    let mut node = Node::new(&Etcd::usual()).env("TZ", "JST-9");
    node.start_ready();
    put(&node, b"/k", b"good");
    let pages = Pages::open(&node, &browser);
    let link_in = |source: &str| {
        browser.open(&format!("{}keys?values=on&prefix=/k&source={source}", pages.address));
        browser.wait("#keys tbody", "good");
        browser.script("return document.querySelector('#keys tbody a').href").as_str().unwrap().to_owned()
    };
    save(&node, "first");
    let mut links = vec![link_in("latest"), link_in("@latest"), link_in("now")];
    let utc = quorate_plan::archive::moment::to_utc(clock::unix_millis(clock::now()));
    links.push(link_in(&utc.format("@%Y-%m-%dT%H:%M:%S%.3f").to_string()));
    browser.wait("#answer h1", " UTC");

    put(&node, b"/k", b"bad");
    save(&node, "second");
    // The server keeps only one snapshot open, so it has to look up each of these names again.
    for link in links {
        browser.open(&link);
        assert_eq!(texts(&browser, "#value pre"), ["good", "bad"], "{link}");
    }
    node.stop();
}

/// This runs on SQLite, so that both kinds of datastore are browsed by a test.
#[test]
fn history_shows_old_and_new_values_and_binary_keys_are_copied_exactly() {
    const KEY: &[u8] = b"/odd/<img src=x>\x1b\xff ";
    let Some(browser) = Browser::start() else { return };
    let mut node = Node::new(&Etcd::usual()).config("datastore-endpoint: \"sqlite://\"\n");
    node.start_ready();
    put(&node, b"/db-host", b"first");
    let (old_object, longer_key) = (config_map(b"replicas=3\x1b"), [KEY, b"2"].concat());
    put(&node, KEY, &old_object);
    put(&node, &longer_key, b"k8s:enc:aescbc:v1:key1:\x1b\xff");
    let first = save(&node, "first");
    put(&node, b"/other", b"");
    node.access()
        .ask(async |client| {
            let revision = client.get("/other", None).await.ok()?.header()?.revision();
            client.compact(revision, None).await.ok()
        })
        .unwrap();
    put(&node, KEY, &config_map(b"replicas=0\x1b"));
    node.etcdctl(&["del", "--prefix", "/odd/"]);
    for number in 0..12 {
        put(&node, b"/db-host", format!("port: 5432\nhost: db{number}\u{202e}<img src=x>").as_bytes());
    }
    put(&node, b"/db-host", b"port: 5432\nhost: wrong");
    let second = save(&node, "second");
    let pages = Pages::open(&node, &browser);

    for source in ["", &second] {
        browser.open(&format!("{}key?source={source}&name=/db-host", pages.address));
        let changed = texts(&browser, ".change:first-of-type mark");
        assert_eq!(changed, [r"host: db11\xe2\x80\xae<img src=x>", "host: wrong"], "{source}");
        assert_eq!(texts(&browser, ".change").len(), 10);
        browser.click("[rel=next]");
        browser.wait("#history", "Created");
        assert_eq!(texts(&browser, ".change").len(), 4);
    }

    browser.open(&format!("{}snapshot?name={first}&look=yes&with={second}", pages.address));
    browser.click("#contents tbody a");
    browser.wait("#answer", "different values");
    assert_eq!(texts(&browser, "#value mark").last().unwrap(), "host: wrong");

    browser.open(&format!("{}keys?source={first}&prefix=/odd/&values=on", pages.address));
    let listed = browser.wait("#keys tbody", "ConfigMap shop/settings (v1");
    assert!(listed.contains("encrypted at rest") && listed.contains(r"<img src=x>\x1b\xff\x20"), "{listed}");
    assert_page_is_safe(&browser, "binary-keys");
    browser.click("#keys tbody a");
    browser.wait("#answer", "but not in the live data");
    browser.fill("[name=source]", &second);
    browser.click("#value button");
    browser.wait(".change h3", "Deleted");
    assert_page_is_safe(&browser, "key");
    // Copy the first value, which was written before the compaction and is only in the history of this snapshot.
    browser.click(".change:nth-of-type(3) .copy-back");
    browser.wait("h1", "Copy one key");
    browser.click("#confirm button");
    browser.wait("#notice", "1 key");
    assert_eq!((get(&node, KEY), get(&node, &longer_key)), (Some(old_object), None));
    node.stop();
}

#[test]
fn snapshot_of_another_server_is_browsed_and_stays_readable_without_quorum() {
    let Some(browser) = Browser::start() else { return };
    let mut cluster = Cluster::joining(&Etcd::usual(), 2);
    cluster.start_in_order();
    put(&cluster[0], b"/a", b"1");
    let (own, theirs) = (save(&cluster[0], "own"), save(&cluster[1], "theirs"));
    cluster[0].etcdctl(&["del", "/a"]);
    let pages = Pages::open(&cluster[0], &browser);
    browser.wait("#cluster", &cluster[1].name);
    browser.open(&format!("{}keys?source={theirs}&prefix=/a", pages.address));
    browser.click("#copy-back");
    browser.click("#confirm button");
    browser.wait("#notice", "1 key");
    assert_eq!(get(&cluster[0], b"/a").unwrap(), b"1");

    cluster[1].stop();
    browser.open(&format!("{}keys?source={own}&prefix=/a", pages.address));
    browser.wait("#not-compared", ErrorCode::EtcdRequestFailed.name());
    assert_eq!(texts(&browser, "#keys tbody th"), ["/a"]);
    cluster[0].stop();
}

#[test]
fn external_etcd_is_browsed_but_never_written() {
    let Some(browser) = Browser::start() else { return };
    let mut cluster = ExternalCluster::plain(&Etcd::usual(), 1);
    let mut node = Node::new(&Etcd::usual()).config(&cluster.config());
    cluster.start();
    cluster.put("/it's", "saved");
    node.start_ready();
    node.quorate(&["etcd-snapshot", "save"]).succeeds();
    cluster.put("/it's", "current");
    let pages = Pages::of(&node);
    browser.open(&pages.first);
    browser.open(&format!("{}keys?values=on", pages.address));
    browser.wait("#keys tbody", "current");
    browser.open(&format!("{}key?source=latest&name=/it's", pages.address));
    assert_eq!(texts(&browser, "#value pre"), ["saved", "current"]);
    browser.click("#value .copy-back");
    browser.wait("#commands", r"'--prefix=/it'\''s'");
    assert_eq!(browser.text("#confirm"), None);

    let socket = node.server_dir().join("quorate.sock");
    let request = r#"{"source":"latest","prefix":"/","overwrite":true}"#;
    let answer =
        super::curl(&["--unix-socket", socket.to_str().unwrap(), "http://localhost/v1/keys/copy-back", "-d", request]);
    assert!(answer.contains(ErrorCode::EtcdExternal.name()), "{answer}");
    node.stop();
}
