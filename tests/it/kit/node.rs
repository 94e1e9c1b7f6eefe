//! A quorate server under test, with its directory, ports, log and processes, and the commands that tests run against
//! it.

use std::cell::Cell;
use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Instant;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use super::{
    Access, DEADLINE, Etcd, POLL, Ports, Ran, eventually, eventually_gone, eventually_or, executable, files_under,
    is_running, network, skip, try_http_get,
};

/// Where a server runs. A single server uses 127.0.0.1, and each server in a [`super::Cluster`] has its own address or
/// network namespace.
#[derive(Clone, Debug)]
pub struct Host {
    /// The value of `--node-ip`.
    pub address: IpAddr,
    /// The address that the server uses as its loopback address.
    pub loopback: IpAddr,
    /// The network namespace of the server's processes, or `None` for the test's own namespace.
    pub namespace: Option<String>,
    /// The file that the server's processes see as `/etc/hosts`, if they do not use the machine's file.
    pub hosts_file: Option<PathBuf>,
}

impl Default for Host {
    fn default() -> Self {
        let address = Ipv4Addr::LOCALHOST.into();
        Self { address, loopback: address, namespace: None, hosts_file: None }
    }
}

const INCIDENT_WINDOW: &str = "QUORATE_TEST_INCIDENT_WINDOW_MS";
/// The election timeout of a test cluster, in milliseconds. A busy machine exceeds the default of one second.
pub const PATIENT_ELECTION_MILLIS: u32 = 5000;
/// A root certificate that has signed nothing.
const UNUSED_ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/kit/unused-root.crt");

/// A server that runs under strace. The server must be stopped before strace is.
pub struct Traced(Child);

impl Traced {
    pub fn stop(mut self, node: &Node) {
        let pid = node.status_json()["launcher"]["pid"].as_i64().unwrap();
        kill(Pid::from_raw(i32::try_from(pid).unwrap()), Signal::SIGTERM).unwrap();
        eventually("the end", || self.0.try_wait().unwrap());
    }
}

impl Drop for Traced {
    fn drop(&mut self) {
        if self.0.try_wait().is_ok_and(|ended| ended.is_some()) {
            return;
        }
        // The test has failed, so kill the launcher. etcd exits along with it.
        let pid = self.0.id();
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
        for child in children.split_whitespace().filter_map(|pid| pid.parse().ok()) {
            let _ = kill(Pid::from_raw(child), Signal::SIGKILL);
        }
        let _ = self.0.wait();
    }
}

/// A quorate server with its own directory, ports and log. Its processes are killed when this value is dropped.
pub struct Node {
    pub dir: TempDir,
    pub name: String,
    pub host: Host,
    pub ports: Arc<Ports>,
    pub executable: PathBuf,
    pub etcd: Option<PathBuf>,
    /// Extra arguments for `quorate server`.
    pub args: Vec<String>,
    /// Extra environment variables for the server.
    pub env: Vec<(String, String)>,
    pub data_dir: PathBuf,
    launcher: Option<Child>,
    /// The length of the log at the last start.
    log_start: usize,
    /// Whether to leave it to the cluster to print the log of a failed test.
    pub(super) is_quiet: bool,
    is_in_cluster: bool,
    has_default_timing: bool,
}

impl Node {
    pub fn new(etcd: &Etcd) -> Self {
        Self::with_binary(Some(etcd.binary()))
    }

    pub fn with_binary(etcd: Option<PathBuf>) -> Self {
        let mut node = Self::part_of_cluster("node", Host::default(), Arc::new(Ports::claim()), etcd);
        node.is_in_cluster = false;
        // This variable runs all single-server tests on a different datastore.
        let datastore = std::env::var("QUORATE_TEST_DATASTORE").ok();
        node.args.extend(datastore.map(|endpoint| format!("--datastore-endpoint={endpoint}")));
        node
    }

    /// Creates a server of a cluster, whose servers share their ports.
    pub(super) fn part_of_cluster(name: &str, host: Host, ports: Arc<Ports>, etcd: Option<PathBuf>) -> Self {
        let dir = tempfile::Builder::new().prefix("quorate-test-").tempdir().unwrap();
        fs::write(dir.path().join("config.yaml"), "").unwrap();
        let data_dir = dir.path().join("data");
        Self {
            name: name.to_owned(),
            host,
            ports,
            executable: executable(),
            etcd,
            args: Vec::new(),
            // Poll the other servers more often than the default of ten seconds. Many tests cause elections, or share
            // a busy disk, and still expect a healthy server.
            env: [("QUORATE_TEST_VIEW_MS", "2000"), (INCIDENT_WINDOW, "0")]
                .map(|(name, ms)| (name.into(), ms.into()))
                .into(),
            data_dir,
            launcher: None,
            log_start: 0,
            is_quiet: false,
            is_in_cluster: true,
            has_default_timing: std::env::var_os("QUORATE_TEST_DEFAULT_TIMING").is_some_and(|value| value == "1"),
            dir,
        }
    }

    /// Returns the extra variables for the server.
    fn environment(&self) -> impl Iterator<Item = (&str, &str)> {
        self.env.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Lets frequent elections and a slow disk degrade the server, as they do outside of tests.
    pub fn reporting_incidents(mut self) -> Self {
        self.env.retain(|(name, _)| name != INCIDENT_WINDOW);
        self.with_default_timing()
    }

    /// Keeps quorate's default election timeout. Use it on all servers of a test that is about timing or about the
    /// defaults, or that also runs a released executable.
    pub fn with_default_timing(mut self) -> Self {
        self.has_default_timing = true;
        self
    }

    /// Returns the election timeout that this server uses in a cluster, unless it is configured.
    pub fn election_millis(&self) -> u32 {
        if self.has_default_timing { quorate_config::DEFAULT_ELECTION_MILLIS } else { PATIENT_ELECTION_MILLIS }
    }

    /// Turns off the archive of changes, which is on by default. `reason` says why the test cannot work with it.
    pub fn without_archive(self, reason: &str) -> Self {
        assert!(!reason.is_empty(), "a test needs a reason to turn off the archive");
        self.arg("--etcd-archive=false")
    }

    /// Keeps the server from checking the bucket, and from uploading anything that the test or the schedule has not
    /// asked for. `reason` says why the test needs the bucket to itself.
    pub fn without_automatic_uploads(self, reason: &str) -> Self {
        assert!(!reason.is_empty(), "a test needs a reason to turn off automatic uploads");
        self.env("QUORATE_ETCD_S3_ARCHIVE", "false").env("QUORATE_TEST_BUCKET_WATCH_DELAY_MS", "86400000")
    }

    pub fn arg(mut self, arg: &str) -> Self {
        self.args.push(arg.to_owned());
        self
    }

    /// Enables the remote listener.
    pub fn listening(self) -> Self {
        let port = format!("--supervisor-port={}", self.ports.supervisor());
        self.arg(&port)
    }

    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.env.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Sets the server's wall clock `ahead` seconds ahead. The scheduler also reads the clock more often, so that
    /// [`Self::set_clock`] takes effect quickly.
    pub fn with_clock(mut self, ahead: i64) -> Self {
        self.take_clock(ahead);
        self
    }

    /// Applies [`Self::with_clock`] to an existing server, from its next start.
    pub fn take_clock(&mut self, ahead: i64) {
        self.set_clock(ahead);
        let path = self.clock_path().display().to_string();
        self.env.push(("QUORATE_TEST_CLOCK_FILE".into(), path));
        self.env.push(("QUORATE_TEST_LOOK_MS".into(), "100".into()));
    }

    /// Changes the clock offset of a running server that was set up with [`Self::with_clock`].
    pub fn set_clock(&self, ahead: i64) {
        let new = self.dir.path().join("clock.new");
        fs::write(&new, ahead.to_string()).unwrap();
        fs::rename(new, self.clock_path()).unwrap();
    }

    fn clock_path(&self) -> PathBuf {
        self.dir.path().join("clock")
    }

    /// Replaces the configuration file with `yaml`.
    pub fn config(self, yaml: &str) -> Self {
        fs::write(self.config_path(), yaml).unwrap();
        self
    }

    pub fn config_path(&self) -> PathBuf {
        self.dir.path().join("config.yaml")
    }

    /// Returns the URL of the remote listener.
    pub fn control_url(&self) -> String {
        format!("https://{}", SocketAddr::new(self.host.address, self.ports.supervisor()))
    }

    pub fn server_dir(&self) -> PathBuf {
        self.data_dir.join("server")
    }

    pub fn etcd_dir(&self) -> PathBuf {
        self.server_dir().join("db/etcd")
    }

    /// Checks whether the server still has to save the snapshot that follows a rotation.
    pub fn owes_rotation_snapshot(&self) -> bool {
        self.server_dir().join("rotation-snapshot.pending").exists()
    }

    pub fn log_path(&self) -> PathBuf {
        self.dir.path().join("log")
    }

    /// Returns the log of all starts. Use it to check that something was never logged, and use
    /// [`Self::log_since_start`] to check the current run.
    pub fn log(&self) -> String {
        self.log_from(0)
    }

    /// Returns the log since the last [`Self::start`].
    pub fn log_since_start(&self) -> String {
        self.log_from(self.log_start)
    }

    /// Returns the current length of the log, as an offset for [`Self::log_from`] and [`Self::wait_log_from`].
    pub fn log_end(&self) -> usize {
        fs::metadata(self.log_path()).map_or(0, |log| usize::try_from(log.len()).unwrap())
    }

    pub fn log_from(&self, offset: usize) -> String {
        let log = fs::read(self.log_path()).unwrap_or_default();
        String::from_utf8_lossy(log.get(offset..).unwrap_or_default()).into_owned()
    }

    /// Waits until the log since the last start contains `text`, and returns that part of the log.
    #[track_caller]
    pub fn wait_log(&self, text: &str) -> String {
        self.wait_log_from(self.log_start, text)
    }

    /// Waits until the log contains `text` after an `offset` from [`Self::log_end`], and returns the log from that
    /// offset.
    #[track_caller]
    pub fn wait_log_from(&self, offset: usize, text: &str) -> String {
        eventually(&format!("`{text}` in the log"), || Some(self.log_from(offset)).filter(|log| log.contains(text)))
    }

    /// Returns the `quorate server` command with this node's ports and paths.
    pub fn server_command(&self) -> Command {
        let mut command = self.bare_command();
        command.arg("server").arg("--data-dir").arg(&self.data_dir).arg("--config").arg(self.config_path());
        if let Some(etcd) = &self.etcd {
            command.arg("--etcd-binary").arg(etcd);
        }
        for (option, port) in [
            ("etcd-client-port", self.ports.client()),
            ("etcd-peer-port", self.ports.peer()),
            ("etcd-metrics-port", self.ports.etcd_metrics()),
            ("metrics-port", self.ports.metrics()),
        ]
        .into_iter()
        // A single server only opens the remote listener if its cluster record lists other servers.
        .chain((self.is_in_cluster || self.knows_others()).then_some(("supervisor-port", self.ports.supervisor())))
        {
            if !self.args.iter().any(|arg| arg.starts_with(&format!("--{option}="))) {
                command.arg(format!("--{option}={port}"));
            }
        }
        if !self.args.iter().any(|arg| arg.starts_with("--node-ip")) {
            command.arg(format!("--node-ip={}", self.host.address));
        }
        if !self.args.iter().any(|arg| arg.starts_with("--node-name")) {
            command.arg(format!("--node-name={}", self.name));
        }
        command.args(&self.args).envs(self.environment());
        command
    }

    /// Returns a `quorate datastore migrate` command with `args` and with the options and variables of the server.
    pub fn migrate_command(&self, args: &[&str]) -> Command {
        self.with_server_flags(&[&["datastore", "migrate"], args].concat())
    }

    /// Returns a command with the server's flags and environment.
    pub fn with_server_flags(&self, args: &[&str]) -> Command {
        let mut command = self.bare_command();
        command.args(args).args(self.server_command().get_args().skip_while(|arg| *arg != "server").skip(1));
        command.envs(self.environment());
        command
    }

    fn knows_others(&self) -> bool {
        let record = fs::read(self.server_dir().join("cluster.json")).unwrap_or_default();
        let record: serde_json::Value = serde_json::from_slice(&record).unwrap_or_default();
        record["servers"].as_array().is_some_and(|servers| servers.len() > 1)
    }

    fn bare_command(&self) -> Command {
        self.command_of(&self.executable)
    }

    /// Returns a command that runs `program` on this node's host, without any environment variables that would affect
    /// quorate.
    pub(super) fn command_of(&self, program: &std::path::Path) -> Command {
        let mut command = match (&self.host.namespace, &self.host.hosts_file) {
            (Some(namespace), None) => network::command_in(namespace, program),
            (Some(namespace), Some(hosts_file)) => {
                let inner = super::dns::command_with_hosts(hosts_file, program);
                let mut command = network::command_in(namespace, inner.get_program().as_ref());
                command.args(inner.get_args());
                command
            }
            (None, Some(hosts_file)) => super::dns::command_with_hosts(hosts_file, program),
            (None, None) => Command::new(program),
        };
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if text.starts_with("QUORATE_")
                || text.starts_with("ETCD")
                || text == "FAILPOINTS"
                || text.starts_with("AWS_")
                || text.starts_with("PG")
                || text.to_uppercase().ends_with("_PROXY")
                || text == "NOTIFY_SOCKET"
            {
                command.env_remove(&name);
            }
        }
        if self.host.loopback != IpAddr::from(Ipv4Addr::LOCALHOST) {
            command.env("QUORATE_TEST_LOOPBACK", self.host.loopback.to_string());
        }
        if !self.has_default_timing {
            command.env("QUORATE_TEST_ELECTION_MS", PATIENT_ELECTION_MILLIS.to_string());
        }
        // Reading the machine's root certificates takes longer than most commands do. Benchmarks include that time.
        if cfg!(feature = "fault-injection") {
            command.env("SSL_CERT_FILE", UNUSED_ROOT).env_remove("SSL_CERT_DIR");
        }
        command.stdin(Stdio::null());
        command
    }

    /// Starts the server under strace and waits until it is ready. The system call `call` is tampered with in both
    /// quorate and etcd, as `how` describes (see `inject` in strace(1)). Skips the test and returns `None` if tracing
    /// is not possible.
    pub fn start_traced(&self, call: &str, how: &str) -> Option<Traced> {
        let inner = self.server_command();
        let mut command = Command::new("strace");
        command
            .args([
                "-f",
                "-qq",
                "-o",
                "/dev/null",
                "-e",
                &format!("trace={call}"),
                "-e",
                &format!("inject={call}:{how}"),
            ])
            .arg(inner.get_program())
            .args(inner.get_args())
            .envs(inner.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let log = File::create(self.log_path()).unwrap();
        let Ok(mut strace) = command.stdout(log.try_clone().unwrap()).stderr(log).spawn() else {
            skip("strace is not there");
            return None;
        };
        let is_ready = eventually("a start under strace", || {
            if strace.try_wait().unwrap().is_some() {
                return Some(false);
            }
            (self.status().code == Some(0)).then_some(true)
        });
        if !is_ready {
            skip("strace may not trace here");
        }
        is_ready.then_some(Traced(strace))
    }

    /// Starts the server without waiting for it. Its output goes to the log file.
    pub fn start(&mut self) {
        self.start_command(self.server_command());
    }

    /// Starts the server with a modified [`Self::server_command`].
    pub fn start_command(&mut self, mut command: Command) {
        assert!(self.launcher.is_none(), "already started");
        self.log_start = self.log_end();
        let log = File::options().create(true).append(true).open(self.log_path()).unwrap();
        command.stdout(log.try_clone().unwrap()).stderr(log);
        self.launcher = Some(command.spawn().unwrap());
    }

    /// Takes over a launcher that the test started itself, for example to redirect its output.
    pub fn adopt(&mut self, launcher: Child) {
        assert!(self.launcher.replace(launcher).is_none());
    }

    /// Starts the server, and waits until it is ready for clients and has settled. See [`Self::wait_ready`].
    #[track_caller]
    pub fn start_ready(&mut self) {
        self.start();
        self.wait_ready();
    }

    /// Waits until the server is ready for clients, and has stored its sealed CAs, its timeline record and its first
    /// base snapshot. From then on, only a client changes the revision of a single server.
    #[track_caller]
    pub fn wait_ready(&mut self) {
        self.wait_serving();

        let missing = Cell::new("");
        let what = || format!("the server's {}. If it cannot store that, call start_serving", missing.get());
        eventually_or(what, || {
            self.assert_running();
            missing.set(self.unsettled_work().unwrap_or(if self.is_serving() { "" } else { "readiness" }));
            missing.get().is_empty().then_some(())
        });
    }

    /// Starts the server, and only waits until it is ready for clients. Use it if the test is about the first moments
    /// of a server, or keeps the server from settling.
    #[track_caller]
    pub fn start_serving(&mut self) {
        self.start();
        self.wait_serving();
    }

    /// Waits until `/readyz` reports that the server is ready for clients.
    #[track_caller]
    pub fn wait_serving(&mut self) {
        eventually("the server to be ready", || {
            self.assert_running();
            self.is_serving().then_some(())
        });
    }

    fn assert_running(&mut self) {
        if let Some(status) = self.launcher.as_mut().unwrap().try_wait().unwrap() {
            panic!("the server ended with {status}:\n{}", self.log_since_start());
        }
    }

    /// Returns etcd's current revision.
    #[track_caller]
    pub fn revision(&self) -> i64 {
        eventually("the revision", || {
            self.access().ask(async |client| Some(client.get("x", None).await.ok()?.header()?.revision()))
        })
    }

    /// Runs the server until it exits. Use this for a start that must fail.
    pub fn run_server(&self) -> Ran {
        self.run_server_with(&[])
    }

    /// Runs the server with extra arguments until it exits. Use this for a reset, which exits by itself.
    pub fn run_server_with(&self, args: &[&str]) -> Ran {
        let log = self.dir.path().join("run.err");
        let out = self.dir.path().join("run.out");
        let mut command = self.server_command();
        command.args(args);
        let mut child =
            command.stdout(File::create(&out).unwrap()).stderr(File::create(&log).unwrap()).spawn().unwrap();
        let begun = Instant::now();
        let status = loop {
            if let Some(status) = child.try_wait().unwrap() {
                break status;
            }
            if begun.elapsed() > DEADLINE {
                let _ = kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGTERM);
                let _ = child.wait();
                panic!("the server was to end automatically:\n{}", fs::read_to_string(&log).unwrap());
            }
            std::thread::sleep(POLL);
        };
        Ran { code: status.code(), out: fs::read_to_string(out).unwrap(), err: fs::read_to_string(log).unwrap() }
    }

    /// Runs a quorate command against this node's data directory.
    pub fn quorate(&self, args: &[&str]) -> Ran {
        self.quorate_with(&[], args)
    }

    /// Runs a quorate command against this node's data directory, with extra environment variables.
    pub fn quorate_with(&self, env: &[(&str, &str)], args: &[&str]) -> Ran {
        Ran::of(&self.quorate_command(args).envs(env.iter().copied()).output().unwrap())
    }

    /// Returns the command that [`Self::quorate`] runs.
    pub fn quorate_command(&self, args: &[&str]) -> Command {
        let mut command = self.bare_command();
        let (verb, rest) = args.split_first().unwrap();
        command.arg(verb).arg("--data-dir").arg(&self.data_dir).arg("--config").arg(self.config_path()).args(rest);
        command
    }

    pub fn status(&self) -> Ran {
        self.quorate(&["status", "-o", "json"])
    }

    /// Waits until `quorate status` exits with 0.
    #[track_caller]
    pub fn wait_healthy(&self) {
        eventually("a healthy server", || (self.status().code == Some(0)).then_some(()));
    }

    /// Returns whether the server is ready for clients, which means that it is healthy or degraded.
    pub fn is_serving(&self) -> bool {
        self.http_get("/readyz").is_some_and(|(code, _)| code == 200)
    }

    /// Fetches a page from the launcher's monitoring port. Returns `None` if there is no response.
    pub fn http_get(&self, path: &str) -> Option<(u16, String)> {
        self.http_get_at(self.ports.metrics(), path)
    }

    /// Fetches a page from etcd's metrics port. Returns `None` if there is no response.
    pub fn etcd_http_get(&self, path: &str) -> Option<(u16, String)> {
        self.http_get_at(self.ports.etcd_metrics(), path)
    }

    fn http_get_at(&self, port: u16, path: &str) -> Option<(u16, String)> {
        let address = SocketAddr::new(self.loopback(), port);
        network::inside(self.host.namespace.as_deref(), || try_http_get(address, path))
    }

    /// Returns the address that the server uses as its loopback address.
    fn loopback(&self) -> IpAddr {
        let is_ipv6 = self.args.iter().filter_map(|arg| arg.strip_prefix("--node-ip=")).any(|ip| ip.contains(':'));
        if is_ipv6 { Ipv6Addr::LOCALHOST.into() } else { self.host.loopback }
    }

    pub fn status_json(&self) -> serde_json::Value {
        serde_json::from_str(&self.status().out).unwrap()
    }

    /// Returns the member ID from the status. It waits because the status has no member while etcd is restarting, as it
    /// does after a join.
    #[track_caller]
    pub fn member_id(&self) -> String {
        eventually("the member in the status", || self.status_json()["member"]["id"].as_str().map(str::to_owned))
    }

    /// Waits until the status has a revision, and returns it.
    #[track_caller]
    pub fn status_revision(&self) -> i64 {
        eventually("the revision in the status", || self.status_json()["member"]["revision"].as_i64())
    }

    /// Runs `quorate etcdctl` as a user would, asserts that it succeeds, and returns its output.
    #[track_caller]
    pub fn etcdctl(&self, args: &[&str]) -> String {
        // Raise etcdctl's timeouts, which a busy machine can exceed. These must be flags, because most of its commands
        // start their timer before they read the environment.
        let patient = ["etcdctl", "--", "--command-timeout=60s", "--dial-timeout=20s"];
        let run = || self.quorate(&[&patient, args].concat());
        if matches!(args, ["get" | "endpoint", ..] | ["member" | "lease", "list", ..]) {
            // Reads are safe to retry.
            return eventually("etcdctl", || Some(run()).filter(|ran| ran.code == Some(0))).out;
        }
        run().succeeds().to_owned()
    }

    /// Returns the flag that keeps etcdctl on this server. By default, it may pick any server of the cluster.
    pub fn own_endpoint(&self) -> String {
        let access = self.access();
        format!("--endpoints=https://{}:{}", access.host, access.port)
    }

    /// Removes a member with etcdctl, without telling quorate. It retries because etcd rejects a removal for five
    /// seconds after a join, and it checks the member list in case a response was lost.
    pub fn remove_with_etcdctl(&self, id: &str) {
        eventually("the member to leave", || {
            let removed = self.quorate(&["etcdctl", "--", "member", "remove", id]);
            (removed.code == Some(0) || !self.etcdctl(&["member", "list"]).contains(id)).then_some(())
        });
    }

    pub fn launcher_pid(&self) -> i32 {
        self.launcher.as_ref().unwrap().id().cast_signed()
    }

    /// Returns the process ID of the child, as recorded in `server/child.json`.
    pub fn child_pid(&self) -> Option<i32> {
        let bytes = fs::read(self.server_dir().join("child.json")).ok()?;
        let value: serde_json::Value = serde_json::from_slice(&bytes).ok()?;
        value["pid"].as_i64().and_then(|pid| i32::try_from(pid).ok())
    }

    pub fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.launcher_pid()), signal).unwrap();
    }

    pub fn signal_child(&self, signal: Signal) -> i32 {
        // Retry, because the child may have exited and be restarting.
        eventually("a child to signal", || {
            let pid = self.child_pid()?;
            kill(Pid::from_raw(pid), signal).ok().map(|()| pid)
        })
    }

    /// Waits for the launcher to exit.
    #[track_caller]
    pub fn wait_end(&mut self) -> ExitStatus {
        let mut launcher = self.launcher.take().unwrap();
        eventually("the launcher to end", || launcher.try_wait().unwrap())
    }

    /// Returns the launcher's exit code if it has exited.
    pub fn has_ended(&mut self) -> Option<i32> {
        let status = self.launcher.as_mut()?.try_wait().unwrap()?;
        self.launcher = None;
        status.code()
    }

    pub fn is_started(&self) -> bool {
        self.launcher.is_some()
    }

    /// Restarts the server if it has exited or was killed, as systemd would. Fault points are disabled for the new run.
    pub fn revive(&mut self) {
        if self.launcher.as_mut().is_some_and(|launcher| launcher.try_wait().unwrap().is_some()) {
            self.launcher = None;
            self.env.retain(|(name, _)| name != "FAILPOINTS");
            self.start();
        }
    }

    /// Sends SIGTERM, and asserts that the launcher exits with code 0 and that etcd is gone.
    #[track_caller]
    pub fn stop(&mut self) {
        let child = self.child_pid();
        self.signal(Signal::SIGTERM);
        let status = self.wait_end();
        assert_eq!(status.code(), Some(0), "{status} {}", self.log_since_start());
        if let Some(pid) = child {
            assert!(!is_running(pid), "etcd {pid} is still there after a stop");
        }
    }

    /// Kills the launcher with SIGKILL.
    pub fn kill_launcher(&mut self) {
        self.signal(Signal::SIGKILL);
        assert_eq!(self.wait_end().signal(), Some(9));
    }

    /// Returns the connection details for a client on the same host.
    pub fn access(&self) -> Access {
        Access {
            tls: self.server_dir().join("tls/etcd"),
            host: self.loopback(),
            port: self.ports.client(),
            namespace: self.host.namespace.clone(),
        }
    }

    /// Returns the connection details for a client on the host of `other`.
    pub fn access_from(&self, other: &Self) -> Access {
        Access { host: self.host.address, namespace: other.host.namespace.clone(), ..self.access() }
    }

    /// Returns the directories of retired data.
    pub fn retire(&self) -> Vec<PathBuf> {
        let found = fs::read_dir(self.server_dir().join("db")).unwrap().flatten().map(|entry| entry.path());
        found.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("etcd-old-")).collect()
    }

    /// Returns every file in the data directory with its modification time. Compare two results to check that nothing
    /// was changed.
    pub fn files_with_times(&self) -> Vec<(std::time::SystemTime, PathBuf)> {
        let stat = |path: &PathBuf| fs::symlink_metadata(path).unwrap().modified().unwrap();
        let mut all: Vec<_> = self.files().into_iter().map(|path| (stat(&path), path)).collect();
        all.sort();
        all
    }

    /// Returns every file and directory under the data directory.
    pub fn files(&self) -> Vec<PathBuf> {
        // Rewriting a cache file changes the order of its directory on tmpfs.
        let mut files = files_under(&self.data_dir);
        files.sort();
        files
    }

    /// Like [`Self::files`], but without the cache, to which any command that lists the bucket may add a file.
    pub fn files_outside_cache(&self) -> Vec<PathBuf> {
        self.files().into_iter().filter(|path| !path.starts_with(self.server_dir().join("cache"))).collect()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let child = self.child_pid();
        if let Some(mut launcher) = self.launcher.take() {
            let _ = launcher.kill();
            let _ = launcher.wait();
        }
        // Only kill the recorded process if it uses this node's directory, because its ID may have been reused.
        if let Some(pid) = child.filter(|pid| mentions(*pid, &self.data_dir)) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            let _ = eventually_gone(pid);
        }
        if std::thread::panicking() && !self.is_quiet {
            println!("---- log of the server ----\n{}", self.log_since_start());
        }
    }
}

fn mentions(pid: i32, dir: &Path) -> bool {
    fs::read(format!("/proc/{pid}/cmdline"))
        .is_ok_and(|line| String::from_utf8_lossy(&line).contains(&*dir.to_string_lossy()))
}
