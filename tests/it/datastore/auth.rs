//! Users and roles on the SQL datastores. `auth_differential` compares the rules themselves with etcd's.

use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::process::{Command, Stdio};

use etcd_client::{Client, ConnectOptions};
use serde_json::{Value, json};

use super::peers::{Peer, chunk};
use super::shared::{TOKEN, server, start_all, start_two};
use super::soak::start_released;
use super::{SQLITE, member, migrate, node, restore, save};
use crate::kit::client_urls::{AS_ROOT, enable_auth};
use crate::kit::database::{Database, Kind};
use crate::kit::{self, Etcd, Node, Ran, eventually};

const APP: &str = "--user=app:app-secret";
/// The sources of all services that the server implements.
const INTERFACES: [&str; 3] = [
    include_str!("../../../crates/sql/src/api/etcd.proto"),
    include_str!("../../../crates/sql/src/api/lock.proto"),
    include_str!("../../../crates/sql/src/api/election.proto"),
];

fn etcdctl(node: &Node, args: &[&str]) -> Ran {
    node.quorate(&[&["etcdctl", "--", "--command-timeout=60s", "--dial-timeout=60s"], args].concat())
}

#[track_caller]
fn assert_refused(ran: &Ran, error: &str) {
    assert!(ran.code != Some(0) && ran.err.contains(error), "{ran:?}");
}

#[track_caller]
fn assert_app_is_confined(node: &Node) {
    etcdctl(node, &[APP, "put", "/app/key", "value"]).succeeds();
    assert_refused(&etcdctl(node, &[APP, "get", "/other"]), "permission denied");
    assert_refused(&etcdctl(node, &["get", "/app/key"]), "permission denied");
}

/// Sends a POST request with the certificate and key that `files` names without their extension.
fn curl(node: &Node, files: &str, path: &str, token: &str, body: &Value) -> (u16, String) {
    let access = node.access();
    let output = Command::new("curl")
        .args([
            "-sS",
            "--noproxy",
            "*",
            "--http1.1",
            "--max-time",
            "60",
            "-w",
            "\n%{http_code}",
            "-d",
            &body.to_string(),
        ])
        .args(["-H", &format!("Authorization:{token}"), "--cacert"])
        .arg(access.tls.join("server-ca.crt"))
        .args(["--cert", &format!("{files}.crt"), "--key", &format!("{files}.key")])
        .arg(format!("https://{}:{}{path}", access.host, access.port))
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let (body, status) = text.rsplit_once('\n').unwrap();
    (status.parse().unwrap(), body.to_owned())
}

/// Issues a client certificate, and returns the path of its files without their extension.
fn issue_certificate(node: &Node, name: &str, more: &[&str]) -> String {
    let dir = node.dir.path().join(name).display().to_string();
    node.quorate(&[&["certificate", "client", name, "--out", &dir], more].concat()).succeeds();
    format!("{dir}/client")
}

fn schema_version(node: &Node) -> u8 {
    let mut version = [0];
    std::fs::File::open(member(node).join("state.db")).unwrap().read_exact_at(&mut version, 63).unwrap();
    version[0]
}

#[test]
fn users_survive_restores_and_migrations_in_both_directions() {
    let mut node = Node::new(&Etcd::usual()).arg(SQLITE);
    node.start_ready();
    // A client with a user name can connect before authentication is enabled.
    etcdctl(&node, &[APP, "get", "/other"]).succeeds();
    enable_auth(&node, "/app/");
    assert_app_is_confined(&node);
    // The launcher needs no password.
    node.status().succeeds();
    let saved = save(&node);
    node.quorate(&["etcd-snapshot", "verify", &saved, "--drill"]).succeeds();
    node.stop();
    assert_eq!(schema_version(&node), 2, "an earlier version must refuse the file");

    migrate(&node, "etcd").succeeds();
    node.start_ready();
    assert_app_is_confined(&node);
    etcdctl(&node, &[AS_ROOT, "user", "add", "late:late-password"]).succeeds();
    node.stop();
    migrate(&node, "sqlite").succeeds();
    assert_eq!(schema_version(&node), 2);
    node.start_ready();
    assert_app_is_confined(&node);
    etcdctl(&node, &["--user=late:late-password", "user", "get", "late"]).succeeds();
    node.stop();

    restore(&node, &saved);
    node.start_ready();
    assert_app_is_confined(&node);
    assert_refused(&etcdctl(&node, &["--user=late:late-password", "get", "a"]), "authentication failed");
    etcdctl(&node, &[AS_ROOT, "auth", "disable"]).succeeds();
    node.etcdctl(&["get", "/other"]);
    node.stop();
    assert_eq!(schema_version(&node), 1, "a downgrade is possible again");
}

#[test]
fn certificates_identify_users_but_do_not_open_the_routes_between_servers() {
    let mut node = node();
    node.start_ready();
    let nameless = issue_certificate(&node, "nameless", &[]);
    let [app, root, impostor] =
        ["app", "root", "etcd-server"].map(|user| issue_certificate(&node, user, &["--user", user]));
    let own = node.access().tls.join("server-client").display().to_string();
    for path in ["/quorate/entries/1", "/quorate/forward"] {
        for files in [&nameless, &root, &impostor] {
            assert_eq!(
                curl(&node, files, path, "", &json!({})),
                (403, "only other quorate servers may call this route\n".into())
            );
        }
    }
    assert_eq!(curl(&node, &own, "/quorate/entries/1", "", &json!({})).0, 204);

    enable_auth(&node, "/app/");
    let with = |files: &str, args: &[&str]| {
        etcdctl(&node, &[&[&format!("--cert={files}.crt")[..], &format!("--key={files}.key")], args].concat())
    };
    with(&app, &["put", "/app/key", "value"]).succeeds();
    assert_refused(&with(&app, &["put", "/other", "value"]), "permission denied");
    assert_refused(&with(&nameless, &["lease", "grant", "60"]), "user name is empty");
    // A token takes precedence over the certificate.
    assert_refused(&with(&root, &[APP, "put", "/other", "value"]), "permission denied");

    // The gateway only accepts passwords.
    let read = json!({ "key": "L2FwcC9rZXk=" });
    let (status, text) = curl(&node, &root, "/v3/kv/range", "", &read);
    assert!(status == 400 && text.contains("CommonName"), "{status} {text}");
    let login = json!({ "name": "app", "password": "app-secret" });
    let login: Value = serde_json::from_str(&curl(&node, &nameless, "/v3/auth/authenticate", "", &login).1).unwrap();
    let token = format!(" Bearer {}", login["token"].as_str().unwrap());
    assert_eq!(curl(&node, &nameless, "/v3/kv/range", &token, &read).0, 200);
    // A login outlives a restart of the server.
    node.stop();
    node.start_ready();
    assert_eq!(curl(&node, &nameless, "/v3/kv/range", &token, &read).0, 200);
    assert!(!node.log().contains("app-secret") && !node.log().contains(token.trim_start_matches(" Bearer ")));
    node.stop();
}

#[test]
fn a_login_and_a_revocation_apply_to_every_server() {
    let Some(database) = Database::start(Kind::Mariadb) else { return };
    let [mut one, mut two] = start_two(&database);
    enable_auth(&one, "/app/");
    let files = issue_certificate(&one, "program", &[]);
    let login = json!({ "name": "app", "password": "app-secret" });
    let login: Value = serde_json::from_str(&curl(&one, &files, "/v3/auth/authenticate", "", &login).1).unwrap();
    let token = login["token"].as_str().unwrap();
    // Writing through both servers in turn makes one of them forward its writes.
    let statuses = |key: &str| {
        let calls = [(&two, "put"), (&one, "put"), (&two, "put"), (&one, "range"), (&two, "range")];
        calls.map(|(node, call)| curl(node, &files, &format!("/v3/kv/{call}"), token, &json!({ "key": key })).0)
    };
    let (permitted, forbidden) = ("L2FwcC9rZXk=", "L290aGVy");
    assert_eq!((statuses(permitted), statuses(forbidden)), ([200; 5], [403; 5]));
    etcdctl(&one, &[AS_ROOT, "user", "revoke-role", "app", "app"]).succeeds();
    assert_eq!(statuses(permitted), [403; 5]);
    etcdctl(&two, &[AS_ROOT, "user", "delete", "app"]).succeeds();
    assert_eq!(statuses(permitted), [401; 5]);

    // A new server gets the CAs and the users although it has no password.
    let mut three = server(&database, "n3", TOKEN);
    three.start_ready();
    assert_refused(&etcdctl(&three, &["get", "/app/key"]), "permission denied");
    eventually("three servers in the status", || (three.status_json()["size"]["reachable"] == 3).then_some(()));
    for node in [&mut one, &mut two, &mut three] {
        node.stop();
    }
}

/// Returns the path of every gRPC method, such as `etcdserverpb.KV/Range`.
fn all_methods() -> Vec<String> {
    let (mut package, mut service, mut methods) = ("", "", Vec::new());
    for line in INTERFACES.iter().flat_map(|text| text.lines()) {
        match line.split([' ', '(', ';']).filter(|word| !word.is_empty()).collect::<Vec<_>>()[..] {
            ["package", name] => package = name,
            ["service", name, ..] => service = name,
            ["rpc", name, ..] => methods.push(format!("{package}.{service}/{name}")),
            _ => {}
        }
    }
    methods
}

/// Calls a gRPC method without credentials, and returns the headers and trailers of the response.
fn call_anonymously(server: &Peer, method: &str) -> String {
    // Where a request is invalid without a key, it has the key `k`.
    let message: &[u8] = match method.rsplit('/').next().unwrap() {
        "Range" | "RangeStream" | "Put" | "DeleteRange" | "Unlock" => b"\x0a\x01k",
        "Txn" => b"\x0a\x03\x1a\x01k",
        "Proclaim" | "Resign" => b"\x0a\x03\x12\x01k",
        _ => b"",
    };
    let mut curl = Command::new("curl")
        .args(["-sS", "--noproxy", "*", "--http2-prior-knowledge", "--max-time", "60", "-D", "-", "-o", "/dev/null"])
        .args(["-H", "content-type: application/grpc", "--data-binary", "@-", &format!("{}/{method}", server.url())])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let frame = [&[0, 0, 0, 0, u8::try_from(message.len()).unwrap()], message].concat();
    curl.stdin.take().unwrap().write_all(&frame).unwrap();
    String::from_utf8(curl.wait_with_output().unwrap().stdout).unwrap().replace("%20", " ")
}

#[test]
fn every_method_refuses_an_anonymous_caller() {
    const ANONYMOUS: &str = "etcdserver: user name is empty";
    let mut server = Peer::sqlite();
    server.call("auth/user/add", &json!({ "name": "root", "password": "secret" }));
    server.call("auth/user/grant", &json!({ "user": "root", "role": "root" }));
    assert_eq!(server.call("auth/enable", &json!({})).0, 200);
    let methods = all_methods();
    assert!(methods.len() >= 48, "{methods:?}");
    for method in methods.iter().filter(|method| !method.ends_with("/Watch")) {
        let expected = if method.ends_with("/Authenticate") { "authentication failed" } else { ANONYMOUS };
        let response = call_anonymously(&server, method);
        assert!(response.contains(expected), "{method}: {response}");
    }
    server.with_client(async |client| {
        let refusal = client.watch("k", None).await.unwrap().message().await.unwrap().unwrap();
        assert!(refusal.canceled() && refusal.cancel_reason().ends_with(ANONYMOUS), "{refusal:?}");
    });
    // The gateway has its own handlers for the streams.
    for path in ["lease/keepalive", "maintenance/snapshot", "election/observe"] {
        let (status, text) = server.request(&format!("POST /v3/{path}"), "", "{}");
        assert!(status >= 400 && text.contains(ANONYMOUS), "{path}: {status} {text}");
    }
    let mut watch = server.stream("watch", r#"{"create_request":{"key":"aw=="}}"#);
    while std::io::BufRead::skip_until(&mut watch, b'\n').unwrap() > 2 {}
    assert!(String::from_utf8(chunk(&mut watch).unwrap()).unwrap().contains(ANONYMOUS));
}

/// Watches and keep-alives are streams, which the differential test does not cover.
#[test]
fn streams_need_the_same_permissions_as_in_etcd() {
    let Some(etcd) = Etcd::find("3.6") else { return };
    let outcomes = [Peer::etcd(&etcd), Peer::sqlite()].map(|mut server| {
        for (path, request) in [
            ("lease/grant", json!({ "ID": 1, "TTL": 600 })),
            ("lease/grant", json!({ "ID": 2, "TTL": 600 })),
            ("kv/put", json!({ "key": "YQ==", "lease": 1 })),
            ("kv/put", json!({ "key": "eg==", "lease": 2 })),
            ("auth/user/add", json!({ "name": "root", "password": "secret" })),
            ("auth/user/grant", json!({ "user": "root", "role": "root" })),
            ("auth/user/add", json!({ "name": "app", "password": "secret" })),
            ("auth/role/add", json!({ "name": "app" })),
            ("auth/role/grant", json!({ "name": "app", "perm": { "permType": "READWRITE", "key": "YQ==" } })),
            ("auth/user/grant", json!({ "user": "app", "role": "app" })),
            ("auth/enable", json!({})),
        ] {
            assert_eq!(server.call(path, &request).0, 200, "{path}");
        }
        tokio::runtime::Runtime::new().unwrap().block_on(Box::pin(async {
            let options = ConnectOptions::new().with_user("app", "secret");
            let mut client = Client::connect([server.url()], Some(options)).await.unwrap();
            let mut outcomes = Vec::new();
            for (key, lease) in [("a", 1), ("z", 2)] {
                let created = client.watch(key, None).await.unwrap().message().await.unwrap().unwrap();
                outcomes.push(created.cancel_reason().to_owned());
                outcomes.push(match client.lease_keep_alive(lease).await {
                    Err(etcd_client::Error::GRpcStatus(status)) => status.message().to_owned(),
                    other => other.map(|_| String::new()).unwrap(),
                });
            }
            outcomes
        }))
    });
    assert_eq!(outcomes[1], outcomes[0]);
    assert_eq!(
        outcomes[1].iter().map(|text| text.ends_with("permission denied")).collect::<Vec<_>>(),
        [false, false, true, true]
    );
}

#[test]
#[ignore = "needs the released executable; make soak builds it"]
fn a_released_version_never_serves_data_with_users() {
    let released = kit::target().join("released/47cd121d/quorate");
    if !released.exists() {
        return kit::skip("the released executable was not built (scripts/build-released.sh)");
    }
    // Starts the released version, and checks that it gives up without ever becoming ready.
    let assert_never_serves = |node: &mut Node| {
        let mut command = Command::new(&released);
        let present = node.server_command();
        command.args(present.get_args()).envs(present.get_envs().filter_map(|(name, value)| Some((name, value?))));
        node.start_command(command);
        eventually("the released version to give up", || {
            assert!(node.access().ask(async |client| client.get("/app/key", None).await.ok()).is_none());
            node.has_ended()
        });
    };
    let mut sqlite = node();
    sqlite.start_ready();
    enable_auth(&sqlite, "/app/");
    // After a crash, the new schema version is only in the write-ahead log.
    sqlite.signal_child(nix::sys::signal::Signal::SIGSTOP);
    sqlite.kill_launcher();
    assert_never_serves(&mut sqlite);

    let Some(database) = Database::start(Kind::Postgres) else { return };
    let [mut new, mut old] = ["n1", "n2"].map(|name| server(&database, name, TOKEN));
    start_all(std::slice::from_mut(&mut new));
    start_released(&mut old, &released);
    eventually("both servers", || (new.access().members()?.len() == 2).then_some(()));
    // The released server does not implement roles.
    let only_new = new.own_endpoint();
    assert_refused(&etcdctl(&new, &[&only_new, "role", "add", "app"]), "earlier version of quorate is running on n2");
    old.stop();
    eventually("one server", || (new.access().members()?.len() == 1).then_some(()));
    enable_auth(&new, "/app/");
    assert_never_serves(&mut old);
    old.start_ready();
    assert_app_is_confined(&old);
    old.stop();
    new.stop();
}
