//! The dashboard of a server that cannot open its own snapshots.

use std::fs;

use super::{Pages, downloaded, has_no_barrier};
use crate::kit::browser::Browser;
use crate::kit::s3::Store;
use crate::kit::{Etcd, Node};
use crate::snapshot::encryption_status::OperatorKey;
use crate::snapshot::save::{list, path_of, save};

#[test]
fn snapshots_without_a_key_are_listed_verified_and_downloaded_but_not_opened() {
    let Some(browser) = Browser::start() else { return };
    let (store, key) = (Store::start(), OperatorKey::generate());
    let mut node = Node::new(&Etcd::usual()).config(&(store.config() + &key.config()));
    node.start_ready();
    let [local, in_s3] = ["local", "in-s3"].map(|name| save(&node, &["--name", name]));
    fs::remove_file(path_of(&in_s3)).unwrap();
    let pages = Pages::open(&node, &browser);
    let open = |page: &str| browser.open(&format!("{}{page}", pages.address));
    open("snapshots");
    browser.wait("#encryption", "1 recipient");
    browser.wait("#all", "no key here");
    has_no_barrier(&browser);
    for saved in [&local, &in_s3] {
        let name = saved["name"].as_str().unwrap();
        open(&format!("snapshot?name={name}"));
        browser.wait("#details", "(safe)");
        browser.click("button[value='verify']");
        browser.wait("#notice", "not opened");
        assert_eq!(downloaded(&browser, name), saved["size"]);
        for page in ["snapshot?look=yes&name", "keys?source", "restore?name"] {
            open(&format!("{page}={name}"));
            assert!(browser.wait("main", "snapshot-key-missing").contains("--identity"), "{page}");
        }
    }
    assert!(list(&node).iter().all(|item| item["status"] == "good"));

    // Saving the settings keeps encryption on.
    open("recurring");
    browser.fill("#etcd-snapshot-retention", "7");
    browser.click("button[value='save']");
    browser.wait("#answer", "seven snapshots");
    assert_eq!(save(&node, &[])["encrypted"], true);
    node.stop();
}
