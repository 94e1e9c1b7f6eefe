//! Certificates for programs: made on demand, and kept fresh as the configuration lists them.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use nix::sys::signal::Signal;
use quorate_base::error::ErrorCode;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};

use crate::kit::{self, Access, Etcd, Node, Ran, eventually};
use crate::pages::blocks_of_section;

const USER: &str = "nobody";

/// A server whose directory others can enter, as /var/lib; `None` without root.
fn node() -> Option<(Node, PathBuf)> {
    if !nix::unistd::geteuid().is_root() {
        kit::skip("files of another user need root");
        return None;
    }
    let node = Node::new(&Etcd::usual());
    fs::set_permissions(node.dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let mut clients = node.data_dir.file_name().unwrap().to_owned();
    clients.push("-clients");
    let clients = node.data_dir.with_file_name(clients);
    Some((node, clients))
}

/// What the JSON gateway answers a program of [`USER`], with the files in `dir`. Patroni, APISIX and etcd3gw connect
/// so.
fn gateway(node: &Node, dir: &Path, path: &str, body: &str) -> String {
    let user = nix::unistd::User::from_name(USER).unwrap().unwrap();
    let mut command = Command::new("curl");
    command.uid(user.uid.as_raw()).gid(user.gid.as_raw()).current_dir("/");
    command.args(["-sS", "--max-time", "10", "--cacert"]).arg(dir.join("server-ca.crt"));
    command.arg("--cert").arg(dir.join("client.crt")).arg("--key").arg(dir.join("client.key"));
    let url = format!("https://127.0.0.1:{}/v3/{path}", node.access().port);
    let output = command.args(["-d", body, &url]).output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

const PUT: (&str, &str) = ("kv/put", r#"{"key":"a2V5","value":"dmFsdWU="}"#);

/// Replaces the certificate in `dir` by one that expired a minute ago.
fn expire(node: &Node, dir: &Path) {
    let read = |path: PathBuf| fs::read_to_string(path).unwrap();
    let tls = node.server_dir().join("tls/etcd");
    let ca_key = KeyPair::from_pem(&read(tls.join("server-ca.key"))).unwrap();
    let ca = Issuer::from_ca_cert_pem(&read(tls.join("server-ca.crt")), ca_key).unwrap();
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "patroni");
    let now = SystemTime::now();
    params.not_before = (now - Duration::from_secs(3600)).into();
    params.not_after = (now - Duration::from_secs(60)).into();
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::from_pem(&read(dir.join("client.key"))).unwrap();
    fs::write(dir.join("client.crt"), params.signed_by(&key, &ca).unwrap().pem()).unwrap();
}

#[test]
fn a_program_of_another_user_connects_also_with_authentication_on() {
    let Some((mut node, clients)) = node() else { return };
    node.start_ready();
    let make = ["certificate", "client", "patroni", "--owner", USER];
    let dir = clients.join("patroni");
    let said = node.quorate(&make);
    for name in ["server-ca.crt", "client.crt", "client.key"] {
        assert!(said.succeeds().contains(&*dir.join(name).to_string_lossy()), "{said:?}");
    }
    // The line that it prints is one of a configuration, and so is what `--print-config` makes of it.
    let line = said.err.split("reload:").nth(1).unwrap().trim().lines().next().unwrap();
    for text in [line.to_owned(), String::new()] {
        if !text.is_empty() {
            fs::write(node.config_path(), text).unwrap();
        }
        let printed = node.run_server_with(&["--print-config"]).succeeds().to_owned();
        assert!(printed.contains(r#""name":"patroni""#), "{printed}");
        let kept: Vec<&str> = printed.lines().filter(|line| line.starts_with("client-cert")).collect();
        fs::write(node.config_path(), kept.join("\n")).unwrap();
    }
    fs::write(node.config_path(), "").unwrap();
    let key = fs::metadata(dir.join("client.key")).unwrap();
    assert_eq!((key.uid(), key.mode() & 0o777), (65534, 0o600));
    assert!(gateway(&node, &dir, PUT.0, PUT.1).contains("revision"));

    // Repeated, it renews the certificate for the same key: what reads both files at any moment has a pair.
    let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap();
    let before = (read("client.key"), read("client.crt"));
    node.quorate(&make).succeeds();
    assert!(before.0 == read("client.key") && before.1 != read("client.crt"));
    let file = dir.join("client.crt").to_string_lossy().into_owned();
    let checked = node.quorate(&["certificate", "check", &file]);
    assert!(checked.succeeds().contains("patroni") && checked.out.contains("364"), "{checked:?}");

    // etcd's gateway refuses a certificate with a common name then.
    for command in [&["user", "add", "root:pw"][..], &["role", "add", "root"], &["user", "grant-role", "root", "root"]]
    {
        node.etcdctl(command);
    }
    node.etcdctl(&["auth", "enable"]);
    let login = ("auth/authenticate", r#"{"name":"root","password":"pw"}"#);
    assert!(gateway(&node, &dir, login.0, login.1).contains("token"));
    let named = clients.join("named");
    let out = named.to_string_lossy().into_owned();
    node.quorate(&["certificate", "client", "x", "--user", "root", "--owner", USER, "--out", &out]).succeeds();
    assert!(gateway(&node, &named, login.0, login.1).contains("CommonName"));
    node.stop();

    // The files of others are not replaced, and a wrong owner or name is reported.
    node.quorate(&["certificate", "client", "coredns", "--out", &out])
        .fails(ErrorCode::OtherCertificate, &[&out, "mv "]);
    node.quorate(&["certificate", "client", "x", "--owner", "no-such-user"])
        .fails(ErrorCode::OwnerNotFound, &["no-such-user"]);
    node.quorate(&["certificate", "client", "quorate:launcher"]).exits(2, &["letters"]);
    // The server need not run. A user that cannot enter the directory is named.
    let closed = node.dir.path().join("closed");
    fs::create_dir(&closed).unwrap();
    fs::set_permissions(&closed, fs::Permissions::from_mode(0o700)).unwrap();
    let out = closed.join("x").to_string_lossy().into_owned();
    let said = node.quorate(&["certificate", "client", "x", "--owner", USER, "--out", &out]);
    said.exits(0, &[USER, "cannot access", &closed.to_string_lossy()]);
}

#[test]
fn what_the_configuration_lists_is_kept_fresh_and_what_cannot_be_is_a_problem() {
    let Some((node, clients)) = node() else { return };
    let ran = node.dir.path().join("ran");
    let list = |owner: &str| {
        let command = format!("echo $PROGRAM >> {}", ran.display());
        format!("client-certificates:\n- coredns\n- {{name: patroni, owner: {owner}, command: '{command}'}}\n")
    };
    let mut node = node.config(&list("no-such-user")).env("QUORATE_TEST_CERTIFICATE_MS", "200");
    node.start_ready();
    let problem = |code: ErrorCode| {
        let status = node.status_json();
        let problems = status["problems"].as_array().unwrap().clone();
        problems.into_iter().find(|problem| problem["code"] == code.name()).map(|found| found.to_string())
    };
    let failing = eventually("the problem", || problem(ErrorCode::ClientCertificateFailing));
    assert!(failing.contains("patroni") && failing.contains("no-such-user"), "{failing}");

    fs::write(node.config_path(), list(USER)).unwrap();
    node.signal(Signal::SIGHUP);
    let dir = clients.join("patroni");
    eventually("a certificate", || gateway(&node, &dir, PUT.0, PUT.1).contains("revision").then_some(()));
    eventually("the command", || fs::read_to_string(&ran).ok().filter(|text| text == "patroni\n"));
    eventually("no problem", || problem(ErrorCode::ClientCertificateFailing).is_none().then_some(()));
    let checked = node.quorate(&["certificate", "check"]);
    assert!(checked.succeeds().contains("client/patroni") && checked.out.contains("client/coredns"), "{checked:?}");

    // A copy that nothing renews: etcd's log is the only trace, and the status has it.
    let copy = clients.join("copy");
    fs::create_dir(&copy).unwrap();
    for name in ["server-ca.crt", "client.crt", "client.key"] {
        fs::copy(dir.join(name), copy.join(name)).unwrap();
        fs::set_permissions(copy.join(name), fs::Permissions::from_mode(0o644)).unwrap();
    }
    expire(&node, &copy);
    assert!(!gateway(&node, &copy, PUT.0, PUT.1).contains("revision"));
    let refused = eventually("the refused client", || problem(ErrorCode::ClientsRefused));
    assert!(refused.contains("127.0.0.1"), "{refused}");
    assert!(node.http_get("/metrics").unwrap().1.contains("quorate_refused_clients 1"));
    let checked = node.quorate(&["certificate", "check", &copy.join("client.crt").to_string_lossy()]);
    assert!(checked.code == Some(1) && checked.out.contains("expired"), "{checked:?}");
    let hint = node.hint(ErrorCode::ClientsRefused, "certificate client");
    node.type_hint(&hint.replace("NAME", "new").replace("USER", USER))[0].succeeds();
    assert!(gateway(&node, &clients.join("new"), PUT.0, PUT.1).contains("revision"));

    // One that expires here is renewed, with its key; new CAs reach the program, too.
    let key = fs::read(dir.join("client.key")).unwrap();
    expire(&node, &dir);
    eventually("a renewal", || gateway(&node, &dir, PUT.0, PUT.1).contains("revision").then_some(()));
    assert_eq!(fs::read(dir.join("client.key")).unwrap(), key);
    node.quorate(&["certificate", "rotate-ca"]).succeeds();
    node.quorate(&["certificate", "rotate-ca", "--drop-old"]).succeeds();
    eventually("the new CA", || gateway(&node, &dir, PUT.0, PUT.1).contains("revision").then_some(()));
    node.quorate(&["certificate", "rotate"]).succeeds();
    eventually("a new key", || (fs::read(dir.join("client.key")).ok()? != key).then_some(()));
    eventually("a pair", || gateway(&node, &dir, PUT.0, PUT.1).contains("revision").then_some(()));
    node.stop();
}

/// docs/start/clients.md: the programs that can run here, with the files of the page.
#[test]
fn what_the_page_about_clients_says_connects() {
    let Some((node, clients)) = node() else { return };
    let page = "docs/start/clients.md";
    let list = blocks_of_section(page, "On a server", "yaml").concat();
    // These users come with their programs.
    let owner = format!("owner: {USER}");
    let list = list.replace("owner: postgres", &owner).replace("owner: coredns", &owner);
    let mut node = node.config(&list.replace("systemctl restart coredns", "true"));
    node.start_ready();
    let dir = clients.join("patroni");
    eventually("the files", || dir.join("client.crt").exists().then_some(()));
    let port = node.access().port.to_string();
    let here = |text: String| {
        let text = text.replace("/var/lib/quorate-clients/patroni", &dir.to_string_lossy());
        let text = text.replace("/var/lib/quorate-clients/reports", &dir.to_string_lossy());
        text.replace("10.0.0.1", "127.0.0.1").replace("2379", &port)
    };
    let curl = here(blocks_of_section(page, "curl", "sh").concat());
    let ran = Ran::of(&Command::new("sh").args(["-ec", &curl]).output().unwrap());
    assert!(ran.succeeds().contains("YmFy"), "{ran:?}");
    // The files that the other sections name are these.
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(page)).unwrap();
    for name in text
        .split("/var/lib/quorate-clients/")
        .skip(1)
        .filter_map(|rest| rest.split([' ', '"', '\n', '`', ')', ',']).next())
    {
        let file = name.split('/').nth(1).unwrap_or_default();
        assert!(["", "server-ca.crt", "client.crt", "client.key"].contains(&file), "{name}");
    }
    let python = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/tools/pypi/bin/python");
    if python.exists() {
        let script = here(blocks_of_section(page, "Python", "python").concat());
        let ran = Ran::of(
            &Command::new(python)
                .args(["-c", &script])
                .env_remove("REQUESTS_CA_BUNDLE")
                .env_remove("CURL_CA_BUNDLE")
                .output()
                .unwrap(),
        );
        assert!(ran.succeeds().contains("bar"), "{ran:?}");
    } else {
        kit::skip("there is no etcd3gw (make pypi)");
    }
    node.stop();
}

/// Follows docs/operate/access.md on etcd and on SQLite, with a program whose certificate names its user.
#[test]
fn a_certificate_that_names_a_user_has_the_rights_of_its_role() {
    for endpoint in ["etcd://", "sqlite://"] {
        follow_the_guide_for_users(Node::new(&Etcd::usual()).config(&format!("datastore-endpoint: \"{endpoint}\"\n")));
    }
}

fn follow_the_guide_for_users(mut node: Node) {
    node.start_ready();
    let bin = node.dir.path().join("bin");
    fs::create_dir(&bin).unwrap();
    std::os::unix::fs::symlink(&node.executable, bin.join("quorate")).unwrap();
    for section in ["Enable authentication", "Reset a lost root password"] {
        let script = blocks_of_section("docs/operate/access.md", section, "sh").concat();
        let mut command = Command::new("sh");
        command.args(["-ec", &script]).env("PATH", format!("{}:/usr/bin:/bin", bin.display()));
        command.env("QUORATE_DATA_DIR", &node.data_dir).env("QUORATE_CONFIG", node.config_path());
        Ran::of(&command.output().unwrap()).succeeds();
    }
    node.etcdctl(&["--user=root:NEW", "user", "get", "reports"]);
    let tls = node.dir.path().join("reports");
    let out = tls.to_string_lossy().into_owned();
    node.quorate(&["certificate", "client", "reports", "--user", "reports", "--out", &out]).succeeds();
    let access = Access { tls, ..node.access() };
    assert!(access.put("/reports/a").is_some());
    assert!(access.put("/others/a").is_none());
    node.stop();
}

#[test]
fn common_ways_to_list_programs_are_accepted_or_explained() {
    let print = |yaml: &str| Node::new(&Etcd::usual()).config(yaml).run_server_with(&["--print-config"]);
    let listed = print("client-certificates: patroni, apisix\n");
    assert!(listed.succeeds().contains("client-certificates: [patroni, apisix]"), "{listed:?}");
    for entry in
        ["- patroni:\n      owner: postgres", "- patroni:\n    owner: postgres", "patroni:\n    owner: postgres"]
    {
        print(&format!("client-certificates:\n  {entry}\n"))
            .fails(ErrorCode::InvalidConfiguration, &["- name: patroni"]);
    }
    let wrong = print("client-certificates: two words\n");
    wrong.fails(ErrorCode::InvalidConfiguration, &[]);
    assert_eq!(wrong.err.matches("two words").count(), 1, "{}", wrong.err);
}

#[test]
fn exported_certificate_is_reported_until_it_is_reissued_or_revoked() {
    let mut node = Node::new(&Etcd::usual());
    node.start_ready();
    let out = format!("--out={}", node.dir.path().join("app").display());
    let is_reported = || {
        let status = node.status_json();
        assert_eq!(status["health"], "healthy");
        let code = ErrorCode::ExportedCertificateExpiring.name();
        status["warnings"].as_array().unwrap().iter().any(|warning| warning["code"] == code)
    };
    // The manual issues such a certificate to reset the root password.
    node.quorate(&["certificate", "client", "admin", "--days=1", "--out=-"]).succeeds();
    assert!(!is_reported() && node.quorate(&["certificate", "check"]).code == Some(0));
    node.quorate(&["certificate", "client", "app", "--days=30", &out]).succeeds();
    assert!(is_reported() && node.quorate(&["doctor"]).succeeds().contains("exported for app"));
    assert!(node.quorate(&["certificate", "check"]).out.contains("exported/app"));
    assert!(node.http_get("/metrics").unwrap().1.contains("certificate_days_left{name=\"exported/app\"} 29"));
    node.quorate(&["certificate", "client", "app", "--out=-"]).succeeds();
    assert!(!is_reported());
    node.quorate(&["certificate", "client", "app", "--days=30", "--out=-"]).succeeds();
    assert!(is_reported());
    node.quorate(&["certificate", "rotate-ca"]).succeeds();
    assert!(is_reported());
    node.quorate(&["certificate", "rotate-ca", "--drop-old"]).succeeds();
    assert!(!is_reported());
    node.stop();
}
