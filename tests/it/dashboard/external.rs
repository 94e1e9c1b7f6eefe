//! The dashboard of a server that backs up an external etcd.

use super::{Pages, has_no_barrier};
use crate::kit::browser::Browser;
use crate::kit::external::ExternalCluster;
use crate::kit::{Etcd, Node};

#[test]
fn pages_show_the_members_and_commands_instead_of_buttons() {
    let Some(browser) = Browser::start() else { return };
    let mut cluster = ExternalCluster::plain(&Etcd::usual(), 1);
    let mut node = Node::new(&Etcd::usual()).config(&cluster.config());
    cluster.start();
    node.start_ready();
    node.quorate(&["etcd-snapshot", "save"]).succeeds();
    let pages = Pages::of(&node);
    browser.open(&pages.first);
    browser.wait("#answer", "external etcd");
    browser.wait("#servers", "m0");
    assert!(!browser.text("nav").unwrap().contains("Space"));
    browser.open(&format!("{}snapshots", pages.address));
    browser.click("a[href^='restore']");
    assert!(browser.wait("#commands", "--members-out").contains("on-demand-node-"));
    has_no_barrier(&browser);
    browser.open(&format!("{}recurring", pages.address));
    browser.wait("#answer", "12 hours");
    node.stop();
}
