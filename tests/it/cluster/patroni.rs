//! Runs Patroni with PostgreSQL as the user `postgres`. Patroni connects with its own certificate or with a password,
//! and operations on the cluster must neither change the primary nor lose a row.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::join::wait_for_voters;
use crate::kit::client_urls::{APP_USER, AS_ROOT, ClientUrl, enable_auth};
use crate::kit::{Cluster, Etcd, Node, Ports, Ran, eventually, eventually_or, skip, try_http_get};
use crate::pages::blocks_of_section;

/// A member of the PostgreSQL cluster.
struct Member {
    process: Child,
    ports: Ports,
    log: PathBuf,
}

impl Member {
    fn postgres(&self) -> u16 {
        self.ports.client()
    }

    /// What Patroni's REST API says of it.
    fn state(&self) -> Option<serde_json::Value> {
        let (_, body) = try_http_get(([127, 0, 0, 1], self.ports.peer()).into(), "/patroni")?;
        serde_json::from_str(&body).ok()
    }

    /// Adds the end of Patroni's log to `what`, because the summary of a test run only shows the failure's message.
    fn describe(&self, what: &str) -> String {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        format!("{what}. Patroni's log ends with: {}", lines[lines.len().saturating_sub(15)..].join(" | "))
    }

    /// Waits without calling the REST API, whose handler connects to PostgreSQL while the bootstrap is starting it.
    fn wait_for_bootstrap(&self) {
        let is_done = || fs::read_to_string(&self.log).unwrap().contains("initialized a new cluster");
        eventually_or(|| self.describe("the bootstrap"), || is_done().then_some(()));
    }

    fn is_primary(&self) -> bool {
        self.state().is_some_and(|state| state["role"] == "primary" && state["state"] == "running")
    }

    fn is_replica(&self) -> bool {
        self.state().is_some_and(|state| state["role"] == "replica" && state["replication_state"] == "streaming")
    }
}

/// The primary and the replica change places, as with `patronictl switchover`.
fn switch_over(members: &[Member; 2], primary: usize) {
    let (rest, leader) = (members[primary].ports.peer(), primary + 1);
    let order = format!(r#"{{"leader": "pg{leader}", "candidate": "pg{}"}}"#, 3 - leader);
    // The replica may not be synchronous again yet.
    eventually("the switchover", || {
        let mut curl = Command::new("curl");
        curl.args(["-sf", "--noproxy", "*", "--max-time", "60", "-d", &order]);
        curl.arg(format!("http://127.0.0.1:{rest}/switchover")).output().unwrap().status.success().then_some(())
    });
    eventually("the other primary", || members[1 - primary].is_primary().then_some(()));
    eventually("the former one to follow", || members[primary].is_replica().then_some(()));
}

impl Drop for Member {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}:\n{}", self.log.display(), fs::read_to_string(&self.log).unwrap_or_default());
        }
        // It stops its PostgreSQL.
        let _ = nix::sys::signal::kill(
            nix::unistd::Pid::from_raw(self.process.id().cast_signed()),
            nix::sys::signal::Signal::SIGTERM,
        );
        let _ = self.process.wait();
    }
}

fn binaries() -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").ok()?.flatten();
    versions.map(|version| version.path().join("bin")).find(|dir| dir.join("postgres").exists())
}

/// The section `etcd3` is that of docs/start/clients.md. The times are those that docs/recover/restore.md has for a
/// slow restore, as one on a busy machine is: a primary demotes itself after `retry_timeout` without etcd
/// (`_handle_dcs_error` in patroni/ha.py).
fn start(name: &str, etcd: &str, dir: &Path, patroni: &Path, bin: &Path) -> Member {
    let ports = Ports::claim();
    let (postgres, rest, data) = (ports.client(), ports.peer(), dir.join(name));
    let config = format!(
        "scope: demo
name: {name}
restapi: {{listen: '127.0.0.1:{rest}', connect_address: '127.0.0.1:{rest}'}}
{etcd}
bootstrap:
  dcs: {{ttl: 130, loop_wait: 2, retry_timeout: 60, synchronous_mode: true}}
  initdb: [{{encoding: UTF8}}, {{locale: C}}, no-sync]
postgresql:
  listen: 127.0.0.1:{postgres}
  connect_address: 127.0.0.1:{postgres}
  data_dir: {data}
  bin_dir: {bin}
  authentication: {{superuser: {{username: postgres, password: a}}, replication: {{username: replicator, password: b}}}}
  parameters: {{unix_socket_directories: ''}}
  pg_hba: [host all all 127.0.0.1/32 md5, host replication replicator 127.0.0.1/32 md5]
",
        data = data.display(),
        bin = bin.display(),
    );
    let path = dir.join(format!("{name}.yaml"));
    fs::write(&path, config).unwrap();
    let user = nix::unistd::User::from_name("postgres").unwrap().unwrap();
    let log = dir.join(format!("{name}.log"));
    let file = fs::File::create(&log).unwrap();
    let mut command = Command::new(patroni);
    command.arg(&path).uid(user.uid.as_raw()).gid(user.gid.as_raw()).current_dir(dir).env("HOME", dir);
    command.env("PATH", "/usr/bin:/bin").stdin(Stdio::null()).stdout(file.try_clone().unwrap()).stderr(file);
    Member { process: command.spawn().unwrap(), ports, log }
}

fn sql(bin: &Path, port: u16, query: &str) -> Ran {
    let mut command = Command::new(bin.join("psql"));
    command.args(["-qAt", "-h", "127.0.0.1", "-U", "postgres", "-p", &port.to_string(), "-c", query, "postgres"]);
    Ran::of(&command.env("PGPASSWORD", "a").env("PGCONNECT_TIMEOUT", "5").output().unwrap())
}

/// The programs that a test needs, and a directory that belongs to the user `postgres`.
struct Installation {
    patroni: PathBuf,
    bin: PathBuf,
    dir: tempfile::TempDir,
}

/// Finds Patroni and PostgreSQL. Skips the test and returns `None` if they cannot be run.
fn find_installation() -> Option<Installation> {
    let patroni = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/tools/pypi/bin/patroni");
    let (Some(bin), true, true) = (binaries(), patroni.exists(), nix::unistd::geteuid().is_root()) else {
        skip("there is no Patroni, PostgreSQL or root (make pypi; apt-get install postgresql)");
        return None;
    };
    let user = nix::unistd::User::from_name("postgres").unwrap().unwrap();
    let mut version = Command::new(&patroni);
    version.arg("--version").uid(user.uid.as_raw()).gid(user.gid.as_raw()).current_dir("/");
    if !version.output().is_ok_and(|ran| ran.status.success()) {
        skip("the user postgres cannot run programs in this directory");
        return None;
    }
    // The user `postgres` must be able to reach this directory, so it cannot be in the test user's home.
    let dir = tempfile::Builder::new().prefix("quorate-test-").tempdir().unwrap();
    nix::unistd::chown(dir.path(), Some(user.uid), Some(user.gid)).unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    Some(Installation { patroni, bin, dir })
}

/// Runs Patroni with the settings in docs/operate/access.md, with which it discovers the endpoints.
fn becomes_primary_with_a_password(mut node: Node) {
    let Some(Installation { patroni, bin, dir }) = find_installation() else { return };
    let url = ClientUrl::add(&mut node, "client-urls-password", "https");
    node.start_ready();
    enable_auth(&node, "/service/");
    let ca_file = dir.path().join("server-ca.crt");
    fs::copy(node.server_dir().join("tls/etcd/server-ca.crt"), &ca_file).unwrap();
    fs::set_permissions(&ca_file, fs::Permissions::from_mode(0o644)).unwrap();
    let section = blocks_of_section("docs/operate/access.md", "Patroni", "yaml")
        .concat()
        .replace("10.0.0.1:2389, 10.0.0.2:2389, 10.0.0.3:2389", &format!("127.0.0.1:{}", url.ports.client()))
        .replace("/etc/patroni/server-ca.crt", &ca_file.to_string_lossy())
        .replace("username: patroni", &format!("username: {}", APP_USER.0))
        .replace("SECRET", APP_USER.1);
    let member = start("pg1", &section, dir.path(), &patroni, &bin);
    member.wait_for_bootstrap();
    eventually_or(|| member.describe("a primary"), || member.is_primary().then_some(()));
    assert_eq!(node.etcdctl(&[AS_ROOT, "get", "/service/demo/leader", "--print-value-only"]), "pg1\n");
    // Patroni learns about this change through its watch.
    let config =
        r#"{"ttl": 130, "loop_wait": 2, "retry_timeout": 60, "postgresql": {"parameters": {"work_mem": "7MB"}}}"#;
    node.etcdctl(&[AS_ROOT, "put", "/service/demo/config", config]);
    eventually("the new setting", || (sql(&bin, member.postgres(), "SHOW work_mem").out == "7MB\n").then_some(()));
    drop(member);
    node.stop();
}

#[test]
fn password_login_on_etcd() {
    becomes_primary_with_a_password(Node::new(&Etcd::usual()));
}

#[test]
fn password_login_on_sqlite() {
    becomes_primary_with_a_password(Node::new(&Etcd::usual()).arg("--datastore-endpoint=sqlite://"));
}

#[test]
fn the_primary_stays_through_a_rolling_restart_and_a_restore_from_before_it_was_one() {
    let Some(Installation { patroni, bin, dir }) = find_installation() else { return };
    let mut cluster = Cluster::joining(&Etcd::usual(), 3);
    cluster.start_in_order();
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
    let files = dir.path().join("etcd");
    let out = files.to_string_lossy().into_owned();
    cluster[0].quorate(&["certificate", "client", "patroni", "--owner", "postgres", "--out", &out]).succeeds();

    let mut section = blocks_of_section("docs/start/clients.md", "Patroni", "yaml").concat();
    for (number, node) in cluster.nodes().iter().enumerate() {
        let address = format!("{}:{}", node.host.address, node.ports.client());
        section = section.replace(&format!("10.0.0.{}:2379", number + 1), &address);
    }
    let section = section.replace("/var/lib/quorate-clients/patroni", &out);
    let members = ["pg1", "pg2"].map(|name| start(name, &section, dir.path(), &patroni, &bin));
    let primary = eventually("a primary", || members.iter().position(Member::is_primary));
    eventually("the replica", || members[1 - primary].is_replica().then_some(()));
    sql(&bin, members[primary].postgres(), "CREATE TABLE t (n int PRIMARY KEY)").succeeds();
    let timeline = |primary: usize| members[primary].state().unwrap()["timeline"].clone();
    let first = timeline(primary);

    let mut written = 0;
    let mut write = |primary: usize, count: i32| {
        for _ in 0..count {
            written += 1;
            sql(&bin, members[primary].postgres(), &format!("INSERT INTO t VALUES ({written})")).succeeds();
        }
        written
    };
    write(primary, 5);
    cluster[0].quorate(&["rolling-restart"]).succeeds();
    write(primary, 5);
    assert_eq!(timeline(primary), first, "there was a failover");
    cluster[0].quorate(&["etcd", "snapshot-save", "--name", "before"]).succeeds();
    switch_over(&members, primary);
    let primary = 1 - primary;
    let second = timeline(primary);
    write(primary, 5);
    cluster[0].quorate(&["etcd", "snapshot-restore", "--name", "before", "--yes"]).succeeds();
    // Patroni looks at its lock every two seconds (`loop_wait`). There is no event for a failover that does not come:
    // rows are written at a steady pace meanwhile, and each finds the same primary.
    let restored = std::time::Instant::now();
    while restored.elapsed() < std::time::Duration::from_secs(15) {
        write(primary, 1);
        assert!(members[primary].is_primary());
        std::thread::sleep(std::time::Duration::from_millis(500));
    }
    let written = write(primary, 1);
    let count = sql(&bin, members[primary].postgres(), "SELECT count(*) FROM t");
    assert_eq!(count.succeeds(), format!("{written}\n"));
    assert_eq!(timeline(primary), second, "there was a failover");
    drop(members);
    cluster.stop();
}
