//! What a browser that has signed in over the network may and may not do, tested with bare requests.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use quorate_base::error::ErrorCode;

use super::curl;
use crate::kit::{Etcd, Node};

const PASSWORD: &str = "correct horse battery";

/// Every action, as its page and its fields. Each request also names an existing snapshot and confirms what it does.
const ACTIONS: [(&str, &str); 15] = [
    ("snapshots", "target=local"),
    ("snapshot", "act=verify"),
    ("snapshot", "act=hold"),
    ("snapshot", "act=release"),
    ("snapshot", "act=delete"),
    ("snapshot", "act=delete-damaged"),
    ("restore", "act=restore"),
    ("restore", "act=undo"),
    ("restore", "act=cancel"),
    ("copy-back", "source=latest&prefix=a"),
    ("recurring", "act=save"),
    ("recurring", "act=save-anyway"),
    ("recurring", "act=check"),
    ("space", "act=free"),
    ("space", "act=defrag"),
];
const SETTINGS: &str = "enabled=on&when=hours&hours=6&etcd-snapshot-retention=5&target=local";

struct Session {
    pages: String,
    cookie: String,
    form_key: String,
}

impl Session {
    fn sign_in(node: &Node, secret: &str) -> Self {
        let pages = format!("{}/ui/", node.control_url());
        let welcome = curl(&["-k", &pages, "--data-urlencode", &format!("secret={secret}")]);
        let cookie = welcome.lines().find_map(|line| line.strip_prefix("set-cookie: ")).expect(&welcome);
        let mut session = Self { pages, cookie: cookie.split(';').next().unwrap().to_owned(), form_key: String::new() };
        let page = session.get("recurring");
        session.form_key = page.split("name=\"form-key\" value=\"").nth(1).unwrap().split('"').next().unwrap().into();
        session
    }

    fn get(&self, page: &str) -> String {
        curl(&["-k", &format!("{}{page}", self.pages), "-b", &self.cookie])
    }

    fn post(&self, page: &str, fields: &str) -> String {
        let fields = format!("{fields}&form-key={}", self.form_key);
        curl(&["-k", &format!("{}{page}", self.pages), "-b", &self.cookie, "-d", &fields])
    }
}

fn sources_in(path: &Path) -> String {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| sources_in(&entry.unwrap().path())).collect(),
        Err(_) => fs::read_to_string(path).unwrap(),
    }
}

/// A new route or button has to be added to [`ACTIONS`], and so gets its test with the read-only password.
#[test]
fn every_action_is_in_the_table() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("crates/dashboard/src");
    let source = sources_in(&dir);
    let after = |marker: &str| -> BTreeSet<&str> {
        source.split(marker).skip(1).filter_map(|rest| rest.split('"').next()).collect()
    };
    let pages = ACTIONS.iter().map(|(page, _)| *page).chain(["sign-out"]).collect();
    assert_eq!(after("method=\"post\" action=\""), pages);
    let acts: BTreeSet<&str> = ACTIONS.iter().filter_map(|(_, fields)| fields.strip_prefix("act=")).collect();
    let buttons = &after("name=\"act\" value=\"") | &after("(act(\"");
    assert!(buttons.len() > 5 && buttons.is_subset(&acts), "{buttons:?}");
}

#[test]
fn password_only_reads_and_token_names_no_files() {
    let mut node = Node::new(&Etcd::usual()).listening();
    let file = node.dir.path().join("password");
    node = node.config(&format!("dashboard: true\ndashboard-password-file: {}\n", file.display()));
    node.run_server_with(&["--print-config"]).exits(0, &["dashboard-password-file", file.to_str().unwrap()]);
    node.start_ready();
    node.wait_log("`dashboard-password-file`");
    fs::write(&file, format!("{PASSWORD}\n")).unwrap();
    node.access().put_value("a", "1").unwrap();
    for name in ["--name=one", "--name=two"] {
        node.quorate(&["etcd-snapshot", "save", "--wait", name]).succeeds();
    }
    let list = || node.quorate(&["etcd-snapshot", "ls", "-o", "name"]).out;
    let before = list();
    let name = before.lines().next().unwrap();
    let operator = Session::sign_in(&node, node.quorate(&["token", "show"]).out.trim());
    let reader = Session::sign_in(&node, PASSWORD);
    node.wait_event("dashboard-signed-in", &["read_only=true"]);

    let is_refused = |answer: &str| answer.starts_with("HTTP/1.1 403") && answer.contains("session is read-only");
    for (page, fields) in ACTIONS {
        let answer =
            reader.post(page, &format!("{fields}&name={name}&typed={name}&confirmed={}&{SETTINGS}", node.name));
        assert!(is_refused(&answer), "{page} {fields}: {answer}");
    }
    for page in [&format!("download?name={name}"), &format!("restore?name={name}"), "restore?undo=1", "restore"] {
        assert!(is_refused(&reader.get(page)), "{page}");
    }
    for page in ["keys", "keys?source=latest", "key?name=a", "copy-back?source=latest&prefix=a"] {
        assert!(is_refused(&reader.get(page)), "{page}");
        assert!(operator.get(page).starts_with("HTTP/1.1 200"), "{page}");
    }
    assert!(!reader.get(&format!("snapshot?name={name}")).contains("href=\"key"));

    // Even with the token, nothing is destroyed without a confirmation.
    for (page, fields, confirmation) in [
        ("snapshot", "act=delete", "confirm=delete"),
        ("snapshot", "act=delete&confirmed=another-server", "confirm=delete"),
        ("space", "act=free", "confirm=free"),
        ("restore", "act=restore", "mistyped"),
    ] {
        let answer = operator.post(page, &format!("{fields}&name={name}"));
        assert!(answer.starts_with("HTTP/1.1 303") && answer.contains(confirmation), "{page} {fields}: {answer}");
    }
    assert!(operator.post("restore", "act=undo&undo=1").contains("mistyped"));

    let path = node.server_dir().join("db/snapshots").join(name);
    let path = path.to_str().unwrap();
    for act in ["check", "save", "save-anyway"] {
        let answer = operator.post("recurring", &format!("act={act}&etcd-s3-endpoint-ca={path}&{SETTINGS}"));
        assert!(answer.contains(ErrorCode::RequestRefused.name()), "{act}: {answer}");
    }
    for fields in [format!("name={path}&typed={path}"), format!("name=x&typed=x&snapshot={path}")] {
        let answer = operator.post("restore", &format!("act=restore&{fields}"));
        assert!(answer.contains(ErrorCode::SnapshotNotFound.name()), "{fields}: {answer}");
    }
    operator.post("snapshot", &format!("act=delete&name={path}&confirmed={}", node.name));
    assert_eq!(list(), before);
    assert!(node.retire().is_empty() && !node.dir.path().join("config.yaml.d/95-dashboard.yaml").exists());

    // One curl signs in 64 times, as a script that polls would.
    let secret = format!("secret={PASSWORD}");
    curl(&[&["-k", "--data-urlencode", &secret][..], &[reader.pages.as_str(); 64]].concat());
    assert!(reader.get("").starts_with("HTTP/1.1 403"), "the oldest read-only session ends");
    assert!(operator.get("").starts_with("HTTP/1.1 200"));
    node.stop();
}
