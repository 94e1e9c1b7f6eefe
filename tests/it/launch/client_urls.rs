//! Tests `client-urls-password` and `client-urls-open`, the URLs for clients without a certificate.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use nix::sys::signal::Signal;
use quorate_base::error::ErrorCode;
use serde_json::{Value, json};

use crate::kit::client_urls::{APP_USER, AS_ROOT, ClientUrl, enable_auth};
use crate::kit::{DEADLINE, Etcd, Node, Ports, Ran, eventually, skip};
use crate::restore::coordinated::leave_undecided;
use crate::restore::save;

const PASSWORD: &str = "client-urls-password";
const OPEN: &str = "client-urls-open";
const LOGIN_REQUIRED: &str = "user name is empty";
/// A JSON request that sets `/app/a` to `1`.
const PUT: &str = r#"{"key": "L2FwcC9h", "value": "MQ=="}"#;

fn on_sqlite() -> Node {
    Node::new(&Etcd::usual()).arg("--datastore-endpoint=sqlite://")
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// Opens a plain HTTP connection and completes one request on it, so that the relay has admitted it.
fn open_connection(url: &ClientUrl) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", url.ports.client())).unwrap();
    stream.set_read_timeout(Some(DEADLINE / 2)).unwrap();
    stream.write_all(b"GET /version HTTP/1.1\r\nHost: test\r\n\r\n").unwrap();
    let mut start = [0; 12];
    stream.read_exact(&mut start).unwrap();
    assert_eq!(&start, b"HTTP/1.1 200");
    stream
}

#[track_caller]
fn wait_until_closed(mut stream: TcpStream) {
    stream.read_to_end(&mut Vec::new()).expect("the relay must close the connection");
}

/// Checks that a user can read, write and watch over gRPC, and that an anonymous client cannot.
async fn check_grpc(url: &ClientUrl) {
    let mut client = url.connect(Some(APP_USER)).await.unwrap();
    let mut watch = client.watch("/app/large", None).await.unwrap();
    assert!(watch.message().await.unwrap().unwrap().created());
    // The value is larger than the relay's buffers.
    let value = vec![7; 300_000];
    client.put("/app/large", value.clone(), None).await.unwrap();
    assert!(watch.message().await.unwrap().unwrap().events()[0].kv().unwrap().value() == value);
    assert!(client.get("/other", None).await.unwrap_err().to_string().contains("permission denied"));

    let mut anonymous = url.connect(None).await.unwrap();
    for error in [
        anonymous.get("/app/large", None).await.unwrap_err(),
        anonymous.lease_grant(60, None).await.unwrap_err(),
        anonymous.member_list().await.unwrap_err(),
        anonymous.compact(1, None).await.unwrap_err(),
    ] {
        assert!(error.to_string().contains(LOGIN_REQUIRED), "{error}");
    }
}

/// Checks that a user can write through the JSON gateway, and that an anonymous client cannot use it.
fn check_json(url: &ClientUrl) {
    let login = format!(r#"{{"name": "{}", "password": "{}"}}"#, APP_USER.0, APP_USER.1);
    let (_, response) = url.curl("/v3/auth/authenticate", &["-d", &login]).unwrap();
    let token = serde_json::from_str::<Value>(&response).unwrap()["token"].as_str().unwrap().to_owned();
    let header = format!("Authorization: {token}");
    for framing in ["Expect: 100-continue", "Transfer-Encoding: chunked"] {
        assert_eq!(url.curl("/v3/kv/put", &["-H", &header, "-H", framing, "-d", PUT]).unwrap().0, 200, "{framing}");
    }
    // Without a valid Accept header, etcd would treat the gateway's own certificate as the client's login.
    for accept in ["Accept: */*", "Accept:", "Accept: é"] {
        let (_, body) = url.curl("/v3/lease/grant", &["-H", accept, "-d", r#"{"TTL": 60}"#]).unwrap();
        assert!(body.contains(LOGIN_REQUIRED), "{accept}: {body}");
    }
    let websocket = ["-H", "Connection: Upgrade", "-H", "Upgrade: WebSocket"];
    assert_eq!(url.curl("/v3/lease/grant", &websocket).unwrap().0, 501);
    assert_eq!(url.curl("/debug/vars", &[]).unwrap().0, 404);
}

fn password_urls_are_served_only_with_authentication(mut node: Node) {
    let [https, http] = ["https", "http"].map(|scheme| ClientUrl::add(&mut node, PASSWORD, scheme));
    node.start_ready();
    node.etcdctl(&["put", "a", "1"]);
    let without_users = save(&node);
    assert!(!https.is_served() && !http.is_served());
    node.hint(ErrorCode::ClientUrlsNotServed, "auth enable");
    assert_eq!(https.status(&node).unwrap()["is_served"], false);

    enable_auth(&node, "/app/");
    for url in [&https, &http] {
        url.wait_served();
        block_on(check_grpc(url));
        check_json(url);
    }
    node.wait_resolved(ErrorCode::ClientUrlsNotServed);
    assert_eq!(https.status(&node).unwrap()["is_served"], true);
    assert!(node.quorate(&["status"]).out.contains(&https.url));

    let connection = open_connection(&http);
    node.signal_child(Signal::SIGKILL);
    wait_until_closed(connection);
    http.wait_served();

    let connection = open_connection(&http);
    node.etcdctl(&[AS_ROOT, "auth", "disable"]);
    assert!(!https.is_served() && !http.is_served());
    wait_until_closed(connection);
    node.hint(ErrorCode::ClientUrlsNotServed, "auth enable");

    node.etcdctl(&["auth", "enable"]);
    http.wait_served();
    let connection = open_connection(&http);
    node.quorate(&["etcd", "snapshot-restore", "--name", &without_users, "--yes"]).succeeds();
    wait_until_closed(connection);
    node.wait_ready();
    assert!(!https.is_served() && !http.is_served());
    node.hint(ErrorCode::ClientUrlsNotServed, "auth enable");
    enable_auth(&node, "/app/");
    https.wait_served();
    node.stop();
}

fn open_urls_survive_a_killed_child(mut node: Node) {
    // The socket's path is longer than a socket address can hold.
    node.data_dir = node.dir.path().join("d".repeat(120));
    let urls = ["https", "http"].map(|scheme| ClientUrl::add(&mut node, OPEN, scheme));
    node.start_ready();
    let connection = open_connection(&urls[1]);
    node.signal_child(Signal::SIGKILL);
    wait_until_closed(connection);
    for url in &urls {
        url.wait_served();
        assert_eq!(url.curl("/v3/kv/put", &["-d", PUT]).unwrap().0, 200);
        let found = block_on(async { url.connect(None).await.unwrap().get("/app/a", None).await.unwrap() });
        assert_eq!(found.kvs()[0].value(), b"1");
        assert_eq!(url.curl("/v3/kv/put", &["-H", "Origin: https://example.com", "-d", PUT]).unwrap().0, 403);
    }
    node.stop();
    assert!(!node.log().contains("unix://clients:0"), "etcd's warnings about the socket are hidden");
}

mod cases {
    use super::*;

    pub fn password_urls_on_etcd(etcd: &Etcd) {
        let mut node = Node::new(etcd);
        let version: quorate_base::version::EtcdVersion = etcd.version().parse().unwrap();
        if version >= "3.4.42".parse().unwrap() {
            return password_urls_are_served_only_with_authentication(node);
        }
        let url = ClientUrl::add(&mut node, PASSWORD, "http");
        node.start_ready();
        enable_auth(&node, "/app/");
        assert!(!url.is_served());
        node.hint(ErrorCode::ClientUrlsNotServed, "3.4.42");
        node.stop();
    }

    pub fn open_urls_on_etcd(etcd: &Etcd) {
        open_urls_survive_a_killed_child(Node::new(etcd));
    }
}

crate::matrix!(
    password_urls_on_etcd: v3_7,
    open_urls_on_etcd: usual,
);

#[test]
fn password_urls_on_sqlite() {
    password_urls_are_served_only_with_authentication(on_sqlite());
}

#[test]
fn open_urls_on_sqlite() {
    open_urls_survive_a_killed_child(on_sqlite());
}

fn no_url_is_served_during_an_undecided_restore(mut node: Node) {
    let urls = [PASSWORD, OPEN].map(|option| ClientUrl::add(&mut node, option, "http"));
    node.start_ready();
    node.etcdctl(&["put", "a", "1"]);
    enable_auth(&node, "/app/");
    urls.iter().for_each(ClientUrl::wait_served);
    let snapshot = save(&node);
    node.stop();
    leave_undecided(&mut node, &snapshot, true);
    node.start();
    node.wait_event("restore-trying", &[]);
    eventually("etcd to serve the restored data", || {
        node.etcd_http_get("/health").filter(|(status, _)| *status == 200)
    });
    for url in &urls {
        assert!(!url.is_served());
        assert!(block_on(async { url.connect(None).await?.status().await }).is_err());
        let status = url.status(&node).unwrap();
        assert!(status["reason"].as_str().unwrap().contains("restore"), "{status}");
    }
    node.stop();
}

#[test]
fn undecided_restore_on_etcd() {
    no_url_is_served_during_an_undecided_restore(Node::new(&Etcd::usual()));
}

#[test]
fn undecided_restore_on_sqlite() {
    no_url_is_served_during_an_undecided_restore(on_sqlite());
}

/// Returns how many bootstrap records a client of `url` can read at `revision`.
fn records_at(url: &ClientUrl, revision: i64) -> usize {
    let options = etcd_client::GetOptions::new().with_prefix().with_revision(revision);
    let found = block_on(async { url.connect(None).await.unwrap().get("/quorate/bootstrap/", Some(options)).await });
    found.map_or(0, |found| found.kvs().len())
}

fn weak_seal_keeps_open_urls_closed_until_it_is_compacted(node: Node) {
    let mut node = node.env("QUORATE_TOKEN", "password");
    let url = ClientUrl::add(&mut node, OPEN, "http");
    node.start_ready();
    assert!(!url.is_served());
    node.hint(ErrorCode::ClientUrlsNotServed, "token rotate");
    let weak_revision = node.status_revision();
    // Leave revisions without any record between the weak seal and the next seal.
    node.etcdctl(&["del", "--prefix", "/quorate/bootstrap/"]);
    node.etcdctl(&["put", "a", "1"]);
    node.quorate(&["token", "rotate"]).succeeds();
    assert!(!url.is_served());
    node.stop();
    node.start_ready();
    assert!(!url.is_served());
    assert!(url.status(&node).unwrap()["reason"].as_str().unwrap().contains("history"));
    node.follow(ErrorCode::ClientUrlsNotServed, "space --free");
    url.wait_served();
    assert_eq!((records_at(&url, weak_revision), records_at(&url, 0)), (0, 1));

    // The seal of an earlier strong token may stay in the history.
    node.quorate(&["token", "rotate"]).succeeds();
    assert!(url.is_served());
    node.stop();
}

#[test]
fn weak_seal_on_etcd() {
    weak_seal_keeps_open_urls_closed_until_it_is_compacted(Node::new(&Etcd::usual()));
}

#[test]
fn weak_seal_on_sqlite() {
    weak_seal_keeps_open_urls_closed_until_it_is_compacted(on_sqlite());
}

#[test]
fn status_shows_that_a_removed_url_needs_a_restart() {
    let ports = Ports::claim();
    let config = format!("{PASSWORD}: http://127.0.0.1:{}\n", ports.client());
    let mut node = Node::new(&Etcd::usual()).config(&config);
    node.start_ready();
    let original = fs::read_to_string(node.config_path()).unwrap();
    let reload = |text: &str, expected: Value| {
        fs::write(node.config_path(), text).unwrap();
        node.signal(Signal::SIGHUP);
        eventually("the reload", || (node.status_json()["pending_restart"] == expected).then_some(()));
        node.quorate(&["status"]).out
    };
    assert!(reload(&original.replace(&config, ""), json!([PASSWORD])).contains("rolling-restart"));
    assert!(!reload(&original, json!([])).contains("rolling-restart"));
    node.stop();
}

fn restore_notes_a_change_of_authentication(mut node: Node) {
    let has_note = |ran: Ran, note: &str| {
        ran.succeeds();
        let words = format!("{} {}", ran.out, ran.err).split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(words.contains(note), "{words}");
    };
    let (disables, enables) = ("authentication is enabled now", "programs must log in");
    node.start_ready();
    node.etcdctl(&["put", "a", "1"]);
    let without_auth = save(&node);
    enable_auth(&node, "/app/");
    let with_auth = save(&node);
    has_note(node.quorate(&["etcd", "snapshot-restore", "--name", &without_auth, "--dry-run"]), disables);
    let restored = node.quorate(&["etcd", "snapshot-restore", "--name", &without_auth, "--yes"]);
    assert!(restored.err.contains("Authentication is disabled"), "the closing lines repeat it: {}", restored.err);
    has_note(restored, disables);
    node.wait_ready();
    has_note(node.quorate(&["etcd", "snapshot-restore", "--name", &with_auth, "--dry-run"]), enables);
    enable_auth(&node, "/app/");
    node.stop();
    let path = format!("--cluster-reset-restore-path={without_auth}");
    has_note(node.run_server_with(&["--cluster-reset", &path, "--dry-run"]), disables);
    has_note(node.run_server_with(&["--cluster-reset", &path]), disables);
}

#[test]
fn authentication_note_on_etcd() {
    restore_notes_a_change_of_authentication(Node::new(&Etcd::usual()));
}

#[test]
fn authentication_note_on_sqlite() {
    restore_notes_a_change_of_authentication(on_sqlite());
}

#[test]
fn renewed_certificate_is_presented_without_a_restart() {
    let mut node = Node::new(&Etcd::usual());
    let mut url = ClientUrl::add(&mut node, OPEN, "https");
    node.start_ready();
    let port = url.ports.client();
    url.url = format!("https://renewed.example:{port}");
    let resolve = format!("renewed.example:{port}:127.0.0.1");
    let fetch = || url.curl("/version", &["--resolve", &resolve]);
    assert_eq!(fetch(), None);
    fs::write(node.config_path(), "tls-san: renewed.example\n").unwrap();
    node.signal(Signal::SIGHUP);
    eventually("the new name in the certificate", fetch);
    node.stop();
}

#[test]
fn taken_port_and_exposed_url_are_reported() {
    let ports = Ports::claim();
    let url = format!("http://0.0.0.0:{}", ports.client());
    let mut node = Node::new(&Etcd::usual()).config(&format!("{PASSWORD}: {url}\n"));
    let taken = TcpListener::bind(("127.0.0.1", ports.client())).unwrap();
    node.run_server_with(&["--dry-run"]).fails(ErrorCode::PortInUse, &[PASSWORD]);
    node.run_server().fails(ErrorCode::PortInUse, &[PASSWORD]);
    drop(taken);
    node.start_ready();
    node.wait_event("client-url-exposed", &[&url]);
    assert!(node.status_json()["client_listeners"][0]["warning"].is_string());
    assert!(node.quorate(&["status"]).out.contains("WARNING"));
    assert!(node.quorate(&["doctor"]).out.contains(&url));
    // The running server's own port is not a conflict.
    node.run_server_with(&["--dry-run"]).succeeds();
    node.stop();
}

#[test]
fn socket_is_private_to_etcd_user_and_cannot_be_redirected() {
    if !nix::unistd::geteuid().is_root() {
        return skip("running etcd as another user needs root");
    }
    let mut node = Node::new(&Etcd::usual()).arg("--etcd-user=nobody");
    fs::set_permissions(node.dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let url = ClientUrl::add(&mut node, OPEN, "http");
    node.start_ready();
    url.wait_served();
    let dir = node.server_dir().join("clients");
    let (found, nobody) = (fs::metadata(&dir).unwrap(), nix::unistd::User::from_name("nobody").unwrap().unwrap());
    assert_eq!((found.uid(), found.mode() & 0o777), (nobody.uid.as_raw(), 0o700));
    fs::remove_file(dir.join("clients:0")).unwrap();
    std::os::unix::fs::symlink("../quorate.sock", dir.join("clients:0")).unwrap();
    assert_eq!(url.curl("/metrics", &[]), None);
    node.stop();
}
