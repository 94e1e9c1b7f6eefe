//! The rows of the table in `token_table.md`. `encryption::token` tests those for encrypted snapshots.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use serde_json::Value;
use tempfile::TempDir;

use crate::kit::{Cluster, Etcd, Node, delete_dir, eventually};

const PASSWORD: &str = "k7Kp2mQ9vT4bN8sLw3";
const OTHER: &str = "another-Password-9x7Kp";
const SUBJECTS: [&str; 4] = ["CA", "token", "seal", "auth"];
const STATES: [&str; 3] = ["same", "missing", "wrong"];
const ACTS: [&str; 4] = ["start", "join", "reset", "restore"];

/// A row, and what is observed of it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Outcome {
    exit: String,
    cas: String,
    token: String,
}

/// The rows of an act: subject, state and outcome.
fn rows(act: &str) -> Vec<(&'static str, &'static str, Outcome)> {
    let page = include_str!("token_table.md");
    let mut found = Vec::new();
    for line in page.lines().filter(|line| line.starts_with("| ")) {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
        if cells.len() == 7 && cells[2] == act && SUBJECTS.contains(&cells[0]) {
            let outcome = Outcome { exit: cells[3].into(), cas: cells[4].into(), token: cells[5].into() };
            found.push((cells[0], cells[1], outcome));
        }
    }
    found
}

#[test]
fn the_table_has_every_combination_once() {
    for act in ACTS {
        let found: Vec<(&str, &str)> = rows(act).iter().map(|(subject, state, _)| (*subject, *state)).collect();
        let expected: Vec<_> = SUBJECTS.iter().flat_map(|subject| STATES.map(|state| (*subject, state))).collect();
        assert_eq!(found, expected, "{act}");
    }
}

/// The data directory of a stopped server of the cluster, with a snapshot. No server: it takes no slot.
struct Template {
    dir: TempDir,
    snapshot: PathBuf,
}

impl Template {
    /// With authentication, or without a seal anywhere but in the manifest.
    fn make(auth: Option<&[&str]>, has_record: bool) -> Self {
        let mut node = super::bootstrap::quick(&Etcd::usual()).env("QUORATE_TOKEN", PASSWORD);
        if !has_record {
            node.env.push(("FAILPOINTS".into(), "bootstrap::sealed=return(eio)".into()));
        }
        node.start_serving();
        if has_record {
            node.wait_ready();
        }
        node.etcdctl(&["put", "a", "1"]);
        if let Some(user) = auth {
            node.etcdctl(&[&["user", "add"], user].concat());
            node.etcdctl(&["user", "grant-role", "root", "root"]);
            node.etcdctl(&["auth", "enable"]);
        }
        node.quorate(&["etcd-snapshot", "save", "--name", "table"]).succeeds();
        node.stop();
        let dir = tempfile::tempdir().unwrap();
        crate::kit::copy_dir(&node.data_dir, &dir.path().join("data"));
        let snapshots = fs::read_dir(dir.path().join("data/server/db/snapshots")).unwrap();
        let snapshot = snapshots.flatten().map(|entry| entry.path()).find(|path| path.is_file()).unwrap();
        Self { dir, snapshot }
    }

    fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn ca(&self) -> Option<Vec<u8>> {
        fs::read(self.data_dir().join("server/tls/etcd/server-ca.crt")).ok()
    }

    fn usual() -> &'static Self {
        static MADE: OnceLock<Template> = OnceLock::new();
        MADE.get_or_init(|| Self::make(None, true))
    }

    fn for_auth(state: &str) -> Option<Self> {
        match state {
            "same" => Some(Self::make(Some(&["root:secret"]), true)),
            "wrong" => Some(Self::make(Some(&["root", "--no-password"]), true)),
            _ => None,
        }
    }

    /// A server with the data of this one.
    fn copy(&self) -> Node {
        let node = super::bootstrap::quick(&Etcd::usual());
        crate::kit::copy_dir(&self.data_dir(), &node.data_dir);
        node
    }
}

fn ca(node: &Node) -> Option<Vec<u8>> {
    fs::read(node.server_dir().join("tls/etcd/server-ca.crt")).ok()
}

fn password(node: &Node) -> Option<String> {
    let token = fs::read_to_string(node.server_dir().join("token")).ok()?;
    Some(token.trim().rsplit(':').next().unwrap().to_owned())
}

/// Gives a server the CAs of another cluster.
fn take_other_cas(node: &Node) -> Vec<u8> {
    let mut other = Node::new(&Etcd::usual());
    other.start_ready();
    other.stop();
    for file in ["server-ca.crt", "server-ca.key", "peer-ca.crt", "peer-ca.key"] {
        let path = |node: &Node| node.server_dir().join("tls/etcd").join(file);
        fs::copy(path(&other), path(node)).unwrap();
    }
    ca(&other).unwrap()
}

/// Its token file has another password than the record in etcd was sealed with.
fn take_other_token(node: &Node) {
    let path = node.server_dir().join("token");
    let text = fs::read_to_string(&path).unwrap();
    fs::write(&path, text.replace(PASSWORD, OTHER)).unwrap();
    let _ = fs::remove_file(node.server_dir().join("token.json"));
}

/// Starts the server, checks that it serves and has one seal, and stops it; or sees it refuse.
fn start(node: &mut Node) -> i32 {
    node.start();
    let code = eventually("the server to be ready or to end", || {
        if node.is_serving() {
            return Some(0);
        }
        node.has_ended()
    });
    if code == 0 {
        node.quorate(&["etcd-snapshot", "save", "--name", "after"]).succeeds();
        let stored = node.server_dir().join("token.json");
        eventually("the seal to be checked", || {
            let text = fs::read_to_string(&stored).ok()?;
            let state: Value = serde_json::from_str(&text).ok()?;
            (state["generation"].as_u64() > Some(0)).then_some(())
        });
        node.stop();
    }
    code
}

struct Case {
    node: Node,
    ca_before: Option<Vec<u8>>,
    ca_elsewhere: Option<Vec<u8>>,
    token_before: Option<String>,
    given: Option<&'static str>,
}

impl Case {
    fn observe(&self, exit: i32) -> Outcome {
        let (cas, token) = (ca(&self.node), password(&self.node));
        let cas = match cas {
            None => "none",
            Some(now) if Some(&now) == self.ca_before.as_ref() && self.ca_elsewhere.as_ref() == Some(&now) => {
                "as found"
            }
            Some(now) if Some(&now) == self.ca_before.as_ref() => "kept",
            Some(now) if self.ca_elsewhere.as_ref() == Some(&now) => "from the snapshot",
            Some(now) if now == Template::usual().ca().unwrap() => "from the data",
            Some(_) => "new",
        };
        let token = match token {
            None => "none",
            Some(now) if Some(&now) == self.token_before.as_ref() => "kept",
            Some(now) if self.given == Some(now.as_str()) => "given",
            Some(_) => "new",
        };
        Outcome { exit: exit.to_string(), cas: cas.into(), token: token.into() }
    }
}

/// A server of the cluster, in the state that the row describes.
fn member(subject: &str, state: &str) -> Case {
    let template = if subject == "auth" { Template::for_auth(state) } else { None };
    let without_record = (subject == "seal" && state == "missing").then(|| Template::make(None, false));
    let template = template.as_ref().or(without_record.as_ref()).unwrap_or_else(|| Template::usual());
    let mut node = template.copy();
    let mut elsewhere = None;
    match (subject, state) {
        ("CA", "missing") => delete_dir(node.server_dir().join("tls/etcd")),
        ("CA", "wrong") => elsewhere = Some(take_other_cas(&node)),
        ("seal", "wrong") => take_other_token(&node),
        _ => {}
    }
    let given = match (subject, state) {
        ("token", "same") => Some(PASSWORD),
        ("token", "wrong") => Some(OTHER),
        _ => None,
    };
    node.args.extend(given.map(|given| format!("--token={given}")));
    Case { ca_before: ca(&node), ca_elsewhere: elsewhere, token_before: password(&node), given, node }
}

#[test]
fn each_row_of_a_start_is_true() {
    for (subject, state, expected) in rows("start") {
        let mut case = member(subject, state);
        let exit = start(&mut case.node);
        assert_eq!(case.observe(exit), expected, "{subject} {state}: {}", case.node.log());
    }
}

#[test]
fn each_row_of_a_reset_is_true() {
    for (subject, state, expected) in rows("reset") {
        let mut case = member(subject, state);
        let ran = case.node.run_server_with(&["--cluster-reset"]);
        assert_eq!(case.observe(ran.code.unwrap()), expected, "{subject} {state}: {ran:?}");
        assert_eq!(start(&mut case.node), 0, "{subject} {state}: {}", case.node.log());
    }
}

#[test]
fn each_row_of_a_restore_is_true() {
    for (subject, state, expected) in rows("restore") {
        let auth = if subject == "auth" { Template::for_auth(state) } else { None };
        let without_record = (subject == "seal" && state == "missing").then(|| Template::make(None, false));
        let template = auth.as_ref().or(without_record.as_ref()).unwrap_or_else(|| Template::usual());
        let mut node = match (subject, state) {
            ("CA", "same") => template.copy(),
            _ => super::bootstrap::quick(&Etcd::usual()),
        };
        if (subject, state) == ("CA", "wrong") {
            node.start_ready();
            // An unused server would take the CAs of the snapshot.
            node.etcdctl(&["put", "own", "1"]);
            node.stop();
        }
        let given = match (subject, state) {
            ("token", "missing") => None,
            ("token" | "seal", "wrong") => Some(OTHER),
            _ => Some(PASSWORD),
        };
        node.args.extend(given.map(|given| format!("--token={given}")));
        let snapshot = if without_record.is_some() {
            // Without its manifest.
            let copied = node.dir.path().join("copied.db");
            fs::copy(&template.snapshot, &copied).unwrap();
            copied
        } else {
            template.snapshot.clone()
        };
        let mut case =
            Case { ca_before: ca(&node), ca_elsewhere: template.ca(), token_before: password(&node), given, node };
        if (subject, state) == ("CA", "same") {
            case.ca_elsewhere = None;
        }
        let restore = format!("--cluster-reset-restore-path={}", snapshot.display());
        let ran = case.node.run_server_with(&["--cluster-reset", &restore]);
        assert_eq!(case.observe(ran.code.unwrap()), expected, "{subject} {state}: {ran:?}");
        if ran.code == Some(0) {
            assert_eq!(start(&mut case.node), 0, "{subject} {state}: {}", case.node.log());
        } else {
            // With another identity, if that is intended.
            let again = case.node.run_server_with(&["--cluster-reset", &restore, "--new-identity"]);
            again.succeeds();
            assert_eq!(start(&mut case.node), 0, "{subject} {state}: {}", case.node.log());
        }
    }
}

/// A founder and a server that is to join it, in the state that the row describes.
fn joiner(subject: &str, state: &str) -> (Cluster, Option<Vec<u8>>) {
    let mut cluster = Cluster::joining(&Etcd::usual(), 2);
    if (subject, state) == ("seal", "missing") {
        cluster[0].env.push(("FAILPOINTS".into(), "bootstrap::sealed=return(eio)".into()));
    }
    cluster[0].start_serving();
    let user = match (subject, state) {
        ("auth", "same") => Some(&["root:secret"][..]),
        ("auth", "wrong") => Some(&["root", "--no-password"][..]),
        _ => None,
    };
    if let Some(user) = user {
        cluster[0].etcdctl(&[&["user", "add"], user].concat());
        cluster[0].etcdctl(&["user", "grant-role", "root", "root"]);
        cluster[0].etcdctl(&["auth", "enable"]);
    }
    if (subject, state) == ("seal", "wrong") {
        cluster[0].wait_event("bootstrap-stored", &[]);
        let (key, value) = super::bootstrap::one_record(&cluster[0], &[]);
        cluster[0].etcdctl(&["put", &key, &value.replacen("\"generation\":1", "\"generation\":9", 1)]);
    }
    let elsewhere = ca(&cluster[0]);
    let tls = |node: &Node| node.server_dir().join("tls/etcd");
    let give = |files: &Path| {
        fs::create_dir_all(tls(&cluster[1])).unwrap();
        for file in ["server-ca.crt", "server-ca.key", "peer-ca.crt", "peer-ca.key"] {
            fs::copy(files.join(file), tls(&cluster[1]).join(file)).unwrap();
        }
    };
    match (subject, state) {
        ("CA", "same") => give(&tls(&cluster[0])),
        ("CA", "wrong") => give(&Template::usual().data_dir().join("server/tls/etcd")),
        _ => {}
    }
    if subject == "token" && state != "same" {
        cluster[1].args.retain(|arg| !arg.starts_with("--token="));
    }
    if (subject, state) == ("token", "wrong") {
        cluster[1].args.push(format!("--token={OTHER}"));
    }
    (cluster, elsewhere)
}

#[test]
fn each_row_of_a_join_is_true() {
    for (subject, state, expected) in rows("join") {
        let (mut cluster, elsewhere) = joiner(subject, state);
        let given = cluster[0].args.iter().find_map(|arg| arg.strip_prefix("--token=")).unwrap().to_owned();
        let ca_before = ca(&cluster[1]);
        let node = &mut cluster[1];
        node.start();
        let exit =
            eventually(
                "the server to be ready or to end",
                || {
                    if node.is_serving() { Some(0) } else { node.has_ended() }
                },
            );
        let cas = match ca(node) {
            None => "none",
            now if now == ca_before => "kept",
            now if now == elsewhere => "from the cluster",
            Some(_) => "new",
        };
        let token = match password(node) {
            None => "none",
            Some(now) if now == given => "given",
            Some(_) => "new",
        };
        let found = Outcome { exit: exit.to_string(), cas: cas.into(), token: token.into() };
        assert_eq!(found, expected, "{subject} {state}: {}", node.log());
        if exit == 0 {
            cluster.stop();
        } else {
            cluster[0].stop();
        }
    }
}
