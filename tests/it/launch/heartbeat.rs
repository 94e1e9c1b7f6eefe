//! `heartbeat-url`: when it is requested, and that it stays secret.

use std::fs;

use nix::sys::signal::Signal;
use quorate_base::error::ErrorCode;

use crate::kit::external::ExternalCluster;
use crate::kit::http_mock::HttpMock;
use crate::kit::s3::{Fault, Store};
use crate::kit::{Etcd, Node, eventually, files_under};

const SECRET: &str = "Zq7-ping-key";

fn wait_for_requests(monitor: &HttpMock, count: usize) -> Vec<String> {
    eventually("heartbeats", || Some(monitor.requests()).filter(|requests| requests.len() >= count))
}

fn reload(node: &Node, config: &str) {
    let end = node.log_end();
    fs::write(node.config_path(), config).unwrap();
    node.signal(Signal::SIGHUP);
    node.wait_event_from(end, "reload-ended", &[]);
}

#[test]
fn heartbeat_follows_the_backups_and_reloads_and_stays_secret() {
    let (store, monitor) = (Store::start(), HttpMock::start(|_| (200, "OK".into())));
    let config = |url: &str| format!("{}heartbeat-url: {url}/{SECRET}?status=up\n", store.config());
    let mut node = Node::new(&Etcd::usual())
        .config(&config(&monitor.url))
        .arg("--debug")
        .env("QUORATE_TEST_HEARTBEAT_MS", "200")
        .env("QUORATE_TEST_UPLOAD_MS", "300");
    node.start_ready();
    let requests = wait_for_requests(&monitor, 2);
    assert!(requests[0].starts_with(&format!("GET /{SECRET}?status=up HTTP/1.1")), "{requests:?}");

    let end = node.log_end();
    store.inject(Fault::Answer(403, "AccessDenied", "Access Denied", vec![]), 0, usize::MAX, |seen| {
        seen.method == "PUT"
    });
    node.quorate(&["etcd-snapshot", "save"]).fails(ErrorCode::UploadPending, &[]);
    node.wait_event_from(end, "heartbeat-withheld", &[]);
    let count = monitor.requests().len();
    store.seen();
    eventually("another failed upload", || store.seen().iter().any(|seen| seen.method == "PUT").then_some(()));
    assert_eq!(monitor.requests().len(), count);
    store.heal();
    wait_for_requests(&monitor, count + 1);

    let broken = HttpMock::start(|_| (404, String::new()));
    reload(&node, &config(&broken.url));
    node.wait_code(ErrorCode::HeartbeatFailed, &["404"]);
    wait_for_requests(&broken, 2);
    let printed = node.quorate(&["server", "--print-config"]).out;
    let status = node.status_json().to_string();
    assert!(!status.contains("heartbeat-failed"), "{status}");
    reload(&node, &config("monitor"));
    node.wait_code(ErrorCode::InvalidConfiguration, &[]);
    node.stop();

    let read = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    for text in files_under(store.root.path()).into_iter().map(read).chain([printed, status, node.log()]) {
        assert!(!text.contains(SECRET), "{text}");
    }
}

/// The object store serves as a monitor with TLS.
#[test]
fn external_etcd_has_a_heartbeat_over_https_while_it_is_serving() {
    let (monitor, mut cluster) = (Store::start_tls(), ExternalCluster::plain(&Etcd::usual(), 1));
    monitor.inject(Fault::Body("OK"), 0, usize::MAX, |_| true);
    let trusted = monitor.root.path().join("trusted.pem");
    fs::write(&trusted, "").unwrap();
    let mut node = Node::with_binary(None)
        .config(&format!("{}heartbeat-url: https://a:b@{}/{SECRET}\n", cluster.config(), monitor.address))
        .env("SSL_CERT_FILE", trusted.to_str().unwrap())
        .env("QUORATE_TEST_HEARTBEAT_MS", "200");
    node.start();
    node.wait_event("heartbeat-withheld", &[]);
    cluster.start();
    node.wait_code(ErrorCode::HeartbeatFailed, &["certificate"]);
    assert!(monitor.seen().is_empty());
    fs::write(&trusted, monitor.ca.as_ref().unwrap()).unwrap();
    node.wait_event("heartbeat-sent", &[]);
    let request = monitor.seen().remove(0);
    assert!(request.is("GET", SECRET) && request.headers["authorization"] == "Basic YTpi", "{request:?}");
    node.stop();
    assert!(!node.log().contains(SECRET));
}
