//! Every form can be submitted as it first appears. Either it works, or the browser asks for the missing field.

use super::Pages;
use crate::archive::{archiving, flush, put, wait_restorable};
use crate::kit::browser::Browser;
use crate::kit::{Etcd, Node, eventually};
use crate::s3::basic::{name_of, save};

const FORMS: &str = "document.querySelectorAll('main form')";
const CONFIRMATION: &str = "document.querySelector('main form#confirm')";

/// Submits the form that the expression `form` selects, with its first button, and asserts that nothing has failed. It
/// does nothing if there is no such form, or if the browser asks for a required field.
fn submit(browser: &Browser, form: &str) {
    let script = format!(
        "const form = {form};
         if (!form || !form.checkValidity()) return false;
         window.isBefore = true;
         form.requestSubmit([...form.elements].find((field) => field.type === 'submit' && !field.disabled));
         return true"
    );
    if browser.script(&script) == false {
        return;
    }

    // A link to a part of the same page loads nothing.
    let is_done = "return (!window.isBefore || location.hash !== '') && !document.querySelector('main progress')";
    eventually("the result", || (browser.script(is_done) == true).then_some(()));

    let text = browser.wait("main", "");
    let has_failed = browser.script("return !!document.querySelector('main .broken, [role=alert]:not([hidden])')");
    assert!(has_failed == false, "{form} at {}:\n{text}", browser.script("return location.href"));
}

#[test]
fn untouched_forms_work_or_ask_for_input() {
    let Some(browser) = Browser::start() else { return };
    let mut node = archiving(Node::new(&Etcd::usual()));
    node.start_ready();
    wait_restorable(&node);
    put(&node, "/app/key", "old");
    let name = name_of(&save(&node, &["--name=first"]));
    put(&node, "/app/key", "new");
    flush(&node);

    let pages = Pages::open(&node, &browser);
    let open = |page: &str| {
        browser.open("about:blank");
        browser.open(&format!("{}{page}", pages.address));
        browser.wait("main form", "");
    };

    for page in [
        "snapshots".to_owned(),
        "recurring".to_owned(),
        "timeline".to_owned(),
        format!("snapshot?name={name}"),
        format!("keys?source={name}"),
        format!("key?source={name}&name=/app/key"),
        format!("copy-back?source={name}&name=/app/key&overwrite=on"),
        format!("restore?name={name}"),
        "space".to_owned(),
    ] {
        open(&page);
        for index in 0..browser.script(&format!("return {FORMS}.length")).as_u64().unwrap() {
            open(&page);
            submit(&browser, &format!("{FORMS}[{index}]"));
            submit(&browser, CONFIRMATION);
        }
    }

    open(&format!("snapshot?name={name}"));
    browser.click("button[value=delete]");
    browser.wait("form#confirm", "");
    submit(&browser, CONFIRMATION);

    assert_eq!(node.etcdctl(&["get", "/app/key", "--print-value-only"]), "old\n");
    let listed = node.quorate(&["etcd-snapshot", "ls"]);
    assert!(listed.succeeds().contains("on-demand-") && !listed.out.contains(&name), "{listed:?}");
    node.stop();
}
