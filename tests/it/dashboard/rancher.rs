//! The tasks on Rancher's page "Backing up etcd", in its own order. `s3::credentials` covers instance roles.

use super::Pages;
use crate::kit::browser::Browser;
use crate::kit::s3::Store;
use crate::kit::{Etcd, Node, eventually};

#[test]
fn backup_page_works_as_described() {
    let Some(browser) = Browser::start() else { return };
    let store = Store::start();
    let mut node = Node::new(&Etcd::usual()).with_clock(0);
    node.start_ready();
    let pages = Pages::open(&node, &browser);
    let open = |page: &str| browser.open(&format!("{}{page}", pages.address));
    let save = || {
        browser.click("[value=save]");
        browser.wait("#saved", "Saved and applied");
    };

    // Recurring snapshots are on by default, and go to the local disk.
    open("recurring");
    browser.wait("h1", "every 12 hours");
    browser.click("[name=enabled]");
    save();
    eventually("no schedule", || (node.status_json()["snapshots"]["is_scheduled"] == false).then_some(()));

    // The period, the retention count and the S3 target.
    open("recurring");
    browser.click("[name=enabled]");
    browser.click("[name=when][value=hours]");
    browser.fill("[name=hours]", "1");
    browser.fill("[name=etcd-snapshot-retention]", "6");
    browser.click("[name=target][value=both]");
    for line in store.config().lines().filter(|line| line.contains("etcd-s3-") && !line.contains("timeout")) {
        let (name, value) = line.split_once(": ").unwrap();
        browser.fill(&format!("[name={name}]"), value.trim_matches('\''));
    }
    save();
    browser.wait("#answer", "keeps six snapshots");

    let uploaded = |base: &str| store.objects("prod").into_iter().find(|name| name.starts_with(base));
    node.set_clock(3600);
    let recurring = eventually("a recurring snapshot", || uploaded("etcd-snapshot-"));

    // A one-time snapshot needs nothing but clicks, and goes to the selected target.
    open("");
    browser.click("main a[href='snapshots#now']");
    browser.click("#now button.first");
    browser.wait("#now", "Saved and verified");
    let one_time = eventually("the upload", || uploaded("on-demand-"));

    // The list has both snapshots, with the time of their creation.
    open("snapshots");
    let table = browser.wait("#all tbody", &one_time);
    assert!(table.contains(&recurring), "{table}");
    assert!(browser.wait("#all tbody td.nowrap", ":").contains(|c: char| c.is_ascii_digit()));
    node.stop();
}
