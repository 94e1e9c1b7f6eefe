//! Passwords and certificates, including the mistakes that people make with them.

use std::fs;
use std::process::Command;

use quorate_base::error::ErrorCode;

use crate::kit::external::ExternalCluster;
use crate::kit::{Etcd, Node, Ran, eventually, new_authority};

crate::matrix!(passwords_work_after_the_token_expires: usual);

mod cases {
    use super::*;

    pub fn passwords_work_after_the_token_expires(etcd: &Etcd) {
        let mut cluster = ExternalCluster::plain(etcd, 1);
        cluster.flags = vec!["--auth-token-ttl=3".into(), "--bcrypt-cost=4".into()];
        cluster.start();
        cluster.save(&["--user=root:unused"]).succeeds();
        for line in [
            "user add root:secret",
            "user grant-role root root",
            "user add reader:secret",
            "role add reader",
            "role grant-permission reader read a z",
            "user grant-role reader reader",
            "auth enable",
        ] {
            cluster.etcdctl(0, &line.split(' ').collect::<Vec<_>>()).succeeds();
        }
        let file = cluster.file("password");
        fs::write(&file, "\u{feff}secret\r\n").unwrap();
        cluster.save(&[]).fails(ErrorCode::EtcdAccessDenied, &["--user"]);
        cluster.save(&["--user=root:wrong"]).fails(ErrorCode::EtcdAccessDenied, &["password"]);
        cluster.save(&["--user=reader:secret"]).fails(ErrorCode::EtcdAccessDenied, &["grant-role"]);
        cluster.save(&["--user=root", "--password-file", &file]).exits(0, &["unencrypted"]);

        let config = format!("{}datastore-user: root\ndatastore-password-file: {file}\n", cluster.config());
        let mut node = Node::new(etcd).config(&config);
        node.start_ready();
        // The server polls less often than the token lasts. The log of etcd 3.4 does not show that it has expired.
        eventually("the token to expire", || {
            let log = fs::read_to_string(cluster.file("m0.log")).unwrap();
            (etcd.dir.ends_with("3.4") || log.contains("invalid auth token")).then_some(())
        });
        node.quorate(&["etcd-snapshot", "save"]).succeeds();
        node.quorate(&["etcdctl", "put", "key", "value"]).succeeds();
        node.stop();
    }
}

#[test]
fn tls_mistakes_are_named_and_a_renewed_certificate_is_used() {
    let mut cluster = ExternalCluster::with_tls(&Etcd::usual(), 1);
    cluster.start();
    let other_ca = cluster.file("other.crt");
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, "other");
    fs::write(&other_ca, params.signed_by(&rcgen::KeyPair::generate().unwrap(), &new_authority()).unwrap().pem())
        .unwrap();
    let save = |flags: &[&str]| cluster.snapshots(&[&["save", "--endpoints", &cluster.url(0)], flags].concat());
    save(&["--cacert", &other_ca]).fails(ErrorCode::EtcdTls, &["other.crt", "--cacert"]);
    save(&["--cacert=ca.crt"]).fails(ErrorCode::EtcdTls, &["--cert"]);
    save(&["--cacert=missing.crt"]).fails(ErrorCode::ReadFailed, &["missing.crt"]);
    save(&["--cert=server.crt", "--key=healthcheck-client.key"]).fails(ErrorCode::ReadFailed, &["server.crt"]);

    let client = [rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    cluster.issue("healthcheck-client", &[], &client, 2020);
    let mut node = Node::new(&Etcd::usual()).config(&cluster.config());
    node.start();
    node.hint(ErrorCode::EtcdTls, "datastore-certfile");
    assert_eq!(node.http_get("/livez").unwrap().0, 200);
    cluster.issue("healthcheck-client", &[], &client, 4000);
    node.wait_ready();
    node.stop();
}

/// rustls alone rejects each of these certificates.
#[test]
fn certificates_from_old_guides_work() {
    let mut cluster = ExternalCluster::with_tls(&Etcd::usual(), 1);
    let dir = cluster.dir.path().to_path_buf();
    let openssl = |line: &str| {
        Ran::of(&Command::new("openssl").args(line.split(' ')).current_dir(&dir).output().unwrap()).succeeds();
    };
    openssl("req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -keyout ca.key -out ca.crt");
    // Without extensions, these have no alternative names, and OpenSSL before 3.2 makes them X.509 version 1.
    for (name, subject) in [("server", "localhost"), ("healthcheck-client", "client")] {
        openssl(&format!("req -newkey rsa:2048 -nodes -subj /CN={subject} -keyout {name}.key -out {name}.csr"));
        openssl(&format!("x509 -req -in {name}.csr -CA ca.crt -CAkey ca.key -CAcreateserial -out {name}.crt"));
    }
    let by_name = cluster.url(0).replace("127.0.0.1", "localhost");
    for flags in [
        vec![],
        vec![format!("--cert-file={}", cluster.file("ca.crt")), format!("--key-file={}", cluster.file("ca.key"))],
    ] {
        cluster.kill_all();
        cluster.flags = flags;
        cluster.spawn_all();
        eventually("a backup", || {
            let ran = cluster.save_from(&by_name, &[]);
            assert_ne!(ran.error_code(), Some(ErrorCode::EtcdTls), "{ran:#?}");
            (ran.code == Some(0)).then_some(())
        });
        cluster.save(&[]).fails(ErrorCode::EtcdTls, &["127.0.0.1", "localhost"]);
    }
}
