//! Real handshakes with every listener, for each kind of CA and each issuer of the client's certificate.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;

use quorate_base::error::ErrorCode;
use quorate_pki::tls::{AcceptAnyServerCert, TlsIdentity, provider};

use super::organization::Organization;
use super::{rotate, warnings};
use crate::kit::plain::{Layout, PlainCluster};
use crate::kit::{Etcd, Node, eventually};

const SERVER: &str = "client token";
const EVERYTHING: &str = "client peer token";

#[track_caller]
fn assert_access(organization: &Organization, node: &Node, stage: &str, expected: &[(&str, &str)]) {
    // A rotation does not wait for the listener on port 9345 to load its new files.
    for (issuer, expected) in expected {
        let access = || organization.access(node, issuer);
        crate::kit::eventually_or(
            || format!("`{expected}` for {issuer} {stage}, instead of `{}`", access()),
            || (access() == *expected).then_some(()),
        );
    }
}

#[test]
fn each_listener_only_trusts_the_cas_that_were_meant() {
    let organization = Organization::new();
    for name in ["one", "two", "peers", "vpn"] {
        organization.add_ca(name);
    }
    let mut node = Node::new(&Etcd::usual()).listening();
    node.start_ready();
    organization.copy_server_ca(&node, "generated");
    let check = |stage, expected: &[_]| assert_access(&organization, &node, stage, expected);
    check("at first", &[("generated", SERVER), ("one", ""), ("root", ""), ("vpn", "")]);

    let printed = rotate(&node, &["--ca-dir", &organization.ca_dir("one", "peers")]);
    assert!(printed.contains("--sign") && !printed.contains("warning"), "{printed}");
    check("before signing", &[("generated", SERVER), ("one", SERVER), ("peers", "peer"), ("root", ""), ("vpn", "")]);

    rotate(&node, &["--sign"]);
    rotate(&node, &["--drop-old"]);
    check("with an intermediate", &[("generated", ""), ("one", SERVER), ("peers", "peer"), ("root", ""), ("vpn", "")]);
    assert_eq!(warnings(&node, ErrorCode::CaRotationUnfinished), "");

    // Clients still receive the chain. The server also sends it to clients that only have the root.
    let for_clients = node.server_dir().join("tls/etcd/server-ca.crt");
    let root = fs::read_to_string(organization.path("root.crt")).unwrap();
    assert!(fs::read_to_string(&for_clients).unwrap().contains(&root));
    organization.run(&format!(
        "for trusted in root.crt {}; do
             curl -sf --noproxy '*' --cacert $trusted --cert one-O=app-CN=app.pem https://127.0.0.1:{}/version
         done",
        for_clients.display(),
        node.ports.client()
    ));

    rotate(&node, &["--ca-dir", &organization.ca_dir("two", "peers")]);
    check("between intermediates", &[("one", SERVER), ("two", SERVER), ("root", ""), ("vpn", "")]);
    assert!(rotate(&node, &["--drop-old", "--dry-run"]).contains("CN=one"));
    assert_open_connection_ends(&organization, &node, || assert!(rotate(&node, &["--drop-old"]).contains("CN=one")));
    check("with its sibling", &[("one", ""), ("two", SERVER), ("peers", "peer"), ("root", ""), ("vpn", "")]);

    // A root admits everything below it, and the command says so.
    assert!(rotate(&node, &["--ca-dir", &organization.ca_dir("root", "root")]).contains("is a root CA"));
    assert!(rotate(&node, &["--drop-old"]).contains("nothing was revoked"));
    check("with the root", &[("two", EVERYTHING), ("root", EVERYTHING), ("vpn", EVERYTHING), ("generated", "")]);

    rotate(&node, &[]);
    rotate(&node, &["--drop-old"]);
    organization.copy_server_ca(&node, "last");
    check("at last", &[("last", SERVER), ("generated", ""), ("two", ""), ("root", ""), ("vpn", "")]);
    node.stop();
}

/// Asserts that a launcher from the CA `one` cannot keep using its connection after `drop_ca`.
fn assert_open_connection_ends(organization: &Organization, node: &Node, drop_ca: impl FnOnce() + Send) {
    let file = organization.issue("one", "/O=quorate:launcher/CN=root");
    let TlsIdentity { chain, key } = TlsIdentity::read("one", &file, &file).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions().unwrap();
    let config = config.dangerous().with_custom_certificate_verifier(Arc::new(AcceptAnyServerCert(provider())));
    let config = Arc::new(config.with_client_auth_cert(chain, key).unwrap());

    let connection = rustls::ClientConnection::new(config, "localhost".try_into().unwrap()).unwrap();
    let socket = TcpStream::connect((node.host.address, node.ports.supervisor())).unwrap();
    let mut stream = rustls::StreamOwned::new(connection, socket);
    let mut is_answered = || {
        let sent = stream.write_all(b"GET /ping HTTP/1.1\r\nHost: localhost\r\n\r\n");
        sent.and_then(|()| stream.read(&mut [0; 4096])).is_ok_and(|count| count > 0)
    };

    assert!(is_answered());
    std::thread::scope(|scope| {
        scope.spawn(drop_ca);
        eventually("the end of the connection", || (!is_answered()).then_some(()));
    });
}

#[test]
fn adopted_etcd_keeps_its_trust_on_its_own_ports_until_it_is_dropped() {
    let mut plain = PlainCluster::new(&Etcd::usual(), Layout::Kubeadm, 1);
    let organization = Organization::new();
    organization.add_ca("one");
    organization.add_ca("vpn");
    let root = organization.path("root").display().to_string();
    let address = plain.servers[0].host.address.to_string();
    crate::kit::plain::write_certificates(
        &format!("cp {root}.crt ca.crt; cp {root}.key ca.key"),
        plain.dir.path(),
        &[address],
    );
    organization.run("cat one.key one.crt >one.pem");
    plain.start(0);

    let with_root = plain.adopt(0, &["--dry-run", "--ca-key", &plain.file("ca.key")]);
    assert!(with_root.succeeds().contains("is a root CA"), "{with_root:?}");
    plain.take_over(0, &["--ca-key", organization.path("one.pem").to_str().unwrap()]);

    let node = &plain.servers[0];
    let check = |stage, expected: &[_]| assert_access(&organization, node, stage, expected);
    check("after the adoption", &[("one", EVERYTHING), ("root", "client peer"), ("vpn", "client peer")]);
    assert!(warnings(node, ErrorCode::CaRotationUnfinished).contains("CN=root"));
    assert!(node.quorate(&["doctor"]).out.contains("CN=root"));

    rotate(node, &[]);
    organization.copy_server_ca(node, "generated");
    check("during the rotation", &[("generated", EVERYTHING), ("one", EVERYTHING), ("vpn", "client peer")]);
    plain.etcdctl(&[0], &["put", "old", "client"]).succeeds();

    let printed = rotate(node, &["--drop-old"]);
    assert!(printed.contains("CN=root") && printed.contains("CN=one"), "{printed}");
    check("after the rotation", &[("generated", SERVER), ("one", ""), ("root", ""), ("vpn", "")]);
    assert_eq!(warnings(node, ErrorCode::CaRotationUnfinished), "");
    plain.servers.stop();
}

/// A SQL datastore serves its clients and the other servers on the same port.
#[test]
fn routes_between_sql_servers_do_not_share_the_wider_trust() {
    let organization = Organization::new();
    for name in ["one", "vpn"] {
        organization.add_ca(name);
    }
    let mut node = Node::with_binary(None).listening().arg("--datastore-endpoint=sqlite://");
    node.start_ready();
    node.stop();

    // 0.6.0 left these files after a rotation to the CA `one`.
    organization.run(&format!("cp {}/* {}", organization.ca_dir("one", "one"), node.access().tls.display()));
    node.start_ready();
    let expected = [("one", "client token routes"), ("root", "client"), ("vpn", "client")];
    assert_access(&organization, &node, "after the upgrade", &expected);

    assert!(rotate(&node, &["--drop-old"]).contains("CN=root"));
    assert_access(&organization, &node, "at last", &[expected[0], ("root", ""), ("vpn", "")]);
    node.stop();
}
