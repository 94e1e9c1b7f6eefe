//! Runs an etcd without quorate, as an additional member of a node's cluster.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Access, DEADLINE, Etcd, Node, Ports, eventually, eventually_or, try_http_get};

/// Returns the command for an etcd that joins `cluster` (etcd's `initial-cluster`). It uses the certificates in `tls`
/// and listens on the given client and peer URLs.
pub fn member_command(
    etcd: &Etcd,
    name: &str,
    data: &Path,
    tls: &Path,
    [client, peer]: &[String; 2],
    cluster: &str,
) -> Command {
    let mut command = Command::new(etcd.binary());
    command.env_clear().arg(format!("--name={name}")).arg(format!("--data-dir={}", data.display()));
    command.args(["--listen-client-urls", "--advertise-client-urls"].map(|flag| format!("{flag}={client}")));
    command.args(["--listen-peer-urls", "--initial-advertise-peer-urls"].map(|flag| format!("{flag}={peer}")));
    command.arg(format!("--initial-cluster={cluster}")).arg("--initial-cluster-state=existing");
    command.args(["--client-cert-auth", "--peer-client-cert-auth", "--logger=zap"]);
    for (flag, name) in [
        ("cert-file", "server-client.crt"),
        ("key-file", "server-client.key"),
        ("trusted-ca-file", "server-ca.crt"),
        ("peer-cert-file", "peer-server-client.crt"),
        ("peer-key-file", "peer-server-client.key"),
        ("peer-trusted-ca-file", "peer-ca.crt"),
    ] {
        command.arg(format!("--{flag}={}", tls.join(name).display()));
    }
    command
}

/// The process of an etcd member, which is killed when this value is dropped.
pub struct MemberProcess(Child);

impl MemberProcess {
    pub fn spawn(command: &mut Command) -> Self {
        Self(command.spawn().unwrap())
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.0.id().cast_signed()), signal).unwrap();
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn stop(mut self) {
        self.signal(Signal::SIGTERM);
        eventually("the member to end", || self.0.try_wait().unwrap());
    }
}

impl Drop for MemberProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs a [`member_command`], and restarts it whenever it exits, until `look` confirms that it has joined.
pub fn start_joining<T>(mut command: Command, mut look: impl FnMut() -> Option<T>) -> (MemberProcess, T) {
    let log = tempfile::Builder::new().append(true).tempfile().unwrap();
    let output = || log.as_file().try_clone().unwrap();
    command.stdin(Stdio::null()).stdout(output()).stderr(output());
    let (mut process, begun) = (MemberProcess::spawn(&mut command), Instant::now());
    let logged = || fs::read_to_string(log.path()).unwrap();
    let what = || format!("the member to join: {}", logged());
    let found = eventually_or(what, || {
        // etcd exits if the other members do not confirm a compatible version in time. That happens on a busy machine,
        // or while the server is restarting its etcd.
        if process.0.try_wait().unwrap().is_some() {
            assert!(begun.elapsed() < DEADLINE / 2, "etcd ended: {}", logged());
            process = MemberProcess::spawn(&mut command);
        }
        look()
    });
    (process, found)
}

/// An etcd without quorate that is a member of a node's cluster and uses that node's certificates.
pub struct BareEtcd {
    process: MemberProcess,
    pub access: Access,
    _ports: Ports,
    _dir: tempfile::TempDir,
}

impl BareEtcd {
    /// Adds a member to the cluster of `node`, starts it, and waits until it serves clients.
    pub fn join(node: &Node, etcd: &Etcd, name: &str) -> Self {
        let (ports, dir) = (Ports::claim(), tempfile::tempdir().unwrap());
        let (client, peer) = (ports.client(), format!("https://127.0.0.1:{}", ports.peer()));
        let tls = node.server_dir().join("tls/etcd");
        // List the members first, because once the new member is added, the cluster may not respond until it has
        // started. A member that has just joined has no name until it publishes one.
        let mut cluster: Vec<String> = eventually("all members to have names", || {
            let list = node.etcdctl(&["member", "list"]);
            let members: Vec<Vec<&str>> = list.lines().map(|line| line.split(", ").collect()).collect();
            let are_named = members.iter().all(|fields| !fields[2].is_empty());
            are_named.then(|| members.iter().map(|fields| format!("{}={}", fields[2], fields[3])).collect())
        });
        cluster.push(format!("{name}={peer}"));
        // etcd cannot join until the cluster version is decided, and it cannot be decided once there is a second voter
        // that is not running.
        eventually("the version of the cluster to be decided", || {
            // This can fail, because the server restarts its etcd once there is another voter.
            let (_, metrics) = try_http_get((Ipv4Addr::LOCALHOST, node.ports.etcd_metrics()).into(), "/metrics")?;
            metrics.contains("etcd_cluster_version{").then_some(())
        });
        eventually("the member to be added", || {
            let ran = node.quorate(&["etcdctl", "--", "member", "add", name, &format!("--peer-urls={peer}")]);
            // The new voter can cost the cluster its quorum before etcdctl has its response.
            let is_listed = || node.access().members().is_some_and(|names| names.len() == cluster.len());
            (ran.code == Some(0) || is_listed()).then_some(())
        });
        let urls = [format!("https://127.0.0.1:{client}"), peer];
        let mut command = member_command(etcd, name, &dir.path().join("data"), &tls, &urls, &cluster.join(","));
        // Use the timing for a cluster, which the server also switches to once there is another voter.
        command.arg("--heartbeat-interval=100").arg(format!("--election-timeout={}", node.election_millis()));
        let access = node.access().at_port(client);
        let (process, _) = start_joining(command, || access.hash_kv());
        Self { process, access, _ports: ports, _dir: dir }
    }

    /// Sends SIGKILL.
    pub fn kill(&self) {
        self.process.signal(Signal::SIGKILL);
    }
}
