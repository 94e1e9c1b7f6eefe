//! Runs a plain etcd cluster that quorate does not manage, with certificates in kubeadm's layout.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rcgen::{CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, KeyPair};
use serde_json::Value;

use super::{Access, Etcd, MemberProcess, Ports, Ran, eventually_or, executable, new_authority};

/// A cluster whose members are named `m0`, `m1` and so on. Its processes are killed when this value is dropped.
pub struct ExternalCluster {
    processes: Vec<Option<MemberProcess>>,
    pub etcd: Etcd,
    pub dir: tempfile::TempDir,
    /// Extra flags for the members that start from now on.
    pub flags: Vec<String>,
    authority: Option<CertifiedIssuer<'static, KeyPair>>,
    ports: Vec<Ports>,
}

impl ExternalCluster {
    /// Prepares a cluster that serves plain HTTP, without starting it.
    pub fn plain(etcd: &Etcd, members: usize) -> Self {
        Self {
            processes: (0..members).map(|_| None).collect(),
            etcd: etcd.clone(),
            dir: tempfile::Builder::new().prefix("quorate-test-").tempdir().unwrap(),
            flags: Vec::new(),
            authority: None,
            ports: (0..members).map(|_| Ports::claim()).collect(),
        }
    }

    /// Prepares a cluster that requires client certificates, without starting it.
    pub fn with_tls(etcd: &Etcd, members: usize) -> Self {
        let authority = new_authority();
        let mut cluster = Self::plain(etcd, members);
        fs::write(cluster.file("ca.crt"), authority.pem()).unwrap();
        cluster.authority = Some(authority);
        let both = [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        cluster.issue("server", &["localhost", "127.0.0.1"], &both, 4000);
        cluster.issue("healthcheck-client", &[], &both[1..], 4000);
        cluster
    }

    /// Writes `NAME.crt` and `NAME.key`. The certificate expires at the start of `year`.
    pub fn issue(&self, name: &str, hosts: &[&str], purposes: &[ExtendedKeyUsagePurpose], year: i32) {
        let mut params =
            CertificateParams::new(hosts.iter().map(|host| (*host).to_owned()).collect::<Vec<_>>()).unwrap();
        params.distinguished_name.push(DnType::CommonName, format!("kube-etcd-{name}"));
        params.extended_key_usages = purposes.to_vec();
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, self.authority.as_ref().unwrap()).unwrap();
        fs::write(self.file(&format!("{name}.key")), key.serialize_pem()).unwrap();
        fs::write(self.file(&format!("{name}.crt")), certificate.pem()).unwrap();
    }

    /// Returns the path of a file in the cluster's directory.
    pub fn file(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    pub fn url(&self, member: usize) -> String {
        let scheme = if self.authority.is_some() { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{}", self.ports[member].client())
    }

    pub fn endpoints(&self) -> String {
        (0..self.ports.len()).map(|member| self.url(member)).collect::<Vec<_>>().join(",")
    }

    pub fn data_dir(&self, member: usize) -> PathBuf {
        self.dir.path().join(format!("m{member}"))
    }

    /// Returns etcdctl's flags for the certificates.
    pub fn tls_flags(&self) -> Vec<String> {
        let files = [("cacert", "ca.crt"), ("cert", "healthcheck-client.crt"), ("key", "healthcheck-client.key")];
        let files = files.into_iter().filter(|_| self.authority.is_some());
        files.map(|(flag, name)| format!("--{flag}={}", self.file(name))).collect()
    }

    /// Returns the configuration of a quorate server that monitors all members.
    pub fn config(&self) -> String {
        let option = |flag: String| {
            let flag = flag.replace("--cacert=", "datastore-cafile: ").replace("--cert=", "datastore-certfile: ");
            flag.replace("--key=", "datastore-keyfile: ") + "\n"
        };
        format!(
            "datastore-endpoint: {}\n{}",
            self.endpoints(),
            self.tls_flags().into_iter().map(option).collect::<String>()
        )
    }

    /// Returns the access to the first member, with copies of the certificates under the names that [`Access`] uses.
    pub fn access(&self) -> Access {
        for (from, to) in [
            ("ca.crt", "server-ca.crt"),
            ("healthcheck-client.crt", "client.crt"),
            ("healthcheck-client.key", "client.key"),
        ] {
            fs::copy(self.file(from), self.file(to)).unwrap();
        }
        Access {
            tls: self.dir.path().to_path_buf(),
            host: Ipv4Addr::LOCALHOST.into(),
            port: self.ports[0].client(),
            namespace: None,
        }
    }

    fn spawn(&mut self, member: usize) {
        let peer = |member: usize| format!("http://127.0.0.1:{}", self.ports[member].peer());
        let all: Vec<String> = (0..self.ports.len()).map(|member| format!("m{member}={}", peer(member))).collect();
        let mut command = Command::new(self.etcd.binary());
        command.env_clear().arg(format!("--name=m{member}")).arg("--data-dir").arg(self.data_dir(member));
        command.args(
            ["--listen-client-urls", "--advertise-client-urls"].map(|flag| format!("{flag}={}", self.url(member))),
        );
        command.args(
            ["--listen-peer-urls", "--initial-advertise-peer-urls"].map(|flag| format!("{flag}={}", peer(member))),
        );
        command.arg(format!("--initial-cluster={}", all.join(","))).arg("--logger=zap");
        let election_millis = if all.len() > 1 { super::PATIENT_ELECTION_MILLIS } else { 500 };
        command.arg(format!("--election-timeout={election_millis}"));
        if self.authority.is_some() {
            let files = [("cert-file", "server.crt"), ("key-file", "server.key"), ("trusted-ca-file", "ca.crt")];
            command.arg("--client-cert-auth").args(files.map(|(flag, name)| format!("--{flag}={}", self.file(name))));
        }
        let log = File::create(self.file(&format!("m{member}.log"))).unwrap();
        command.args(&self.flags).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.processes[member] = Some(MemberProcess::spawn(&mut command));
    }

    /// Starts the members that are not running, without waiting for them.
    pub fn spawn_all(&mut self) {
        for member in 0..self.processes.len() {
            if self.processes[member].is_none() {
                self.spawn(member);
            }
        }
    }

    /// Starts the members that are not running, and waits until each serves reads and the cluster version is decided.
    pub fn start(&mut self) {
        self.spawn_all();
        for member in 0..self.processes.len() {
            let log = || fs::read_to_string(self.file(&format!("m{member}.log"))).unwrap();
            let decided = format!("\"cluster-version\":\"{}", self.etcd.minor);
            eventually_or(log, || {
                (log().contains(&decided) && self.etcdctl(member, &["get", "x"]).code == Some(0)).then_some(())
            });
        }
    }

    pub fn kill(&mut self, member: usize) {
        self.processes[member] = None;
    }

    pub fn kill_all(&mut self) {
        self.processes.fill_with(|| None);
    }

    /// Replaces the cluster with an empty one that has the same cluster ID.
    pub fn wipe(&mut self) {
        self.kill_all();
        (0..self.processes.len()).for_each(|member| fs::remove_dir_all(self.data_dir(member)).unwrap());
        self.start();
    }

    pub fn etcdctl(&self, member: usize, args: &[&str]) -> Ran {
        let mut command = Command::new(self.etcd.dir.join("etcdctl"));
        command.env_clear().arg(format!("--endpoints={}", self.url(member))).args(self.tls_flags());
        Ran::of(&command.args(["--command-timeout=30s", "--dial-timeout=5s"]).args(args).output().unwrap())
    }

    #[track_caller]
    pub fn put(&self, key: &str, value: &str) {
        self.etcdctl(0, &["put", key, value]).succeeds();
    }

    /// Returns the member's response to a status request.
    pub fn status(&self, member: usize) -> Value {
        let all: Value =
            serde_json::from_str(self.etcdctl(member, &["endpoint", "status", "-w", "json"]).succeeds()).unwrap();
        all[0]["Status"].clone()
    }

    /// Runs `quorate etcd-snapshot save` on all endpoints, in the cluster's directory.
    pub fn save(&self, args: &[&str]) -> Ran {
        self.save_from(&self.endpoints(), args)
    }

    /// Runs `quorate etcd-snapshot save` on the given endpoints, in the cluster's directory.
    pub fn save_from(&self, endpoints: &str, args: &[&str]) -> Ran {
        let mut command = snapshot_command(self.dir.path());
        Ran::of(&command.args(["save", "--endpoints", endpoints]).args(self.tls_flags()).args(args).output().unwrap())
    }

    /// Runs `quorate etcd-snapshot` in the cluster's directory, without any connection flags.
    pub fn snapshots(&self, args: &[&str]) -> Ran {
        Ran::of(&snapshot_command(self.dir.path()).args(args).output().unwrap())
    }
}

/// Returns `quorate etcd-snapshot` as it runs in `dir` on a machine without a server or a configuration.
pub fn snapshot_command(dir: &Path) -> Command {
    let mut command = Command::new(executable());
    command.env_clear().env("AWS_EC2_METADATA_DISABLED", "true").env("TMPDIR", dir).current_dir(dir);
    command.env("QUORATE_DATA_DIR", dir.join("no-data-dir")).stdin(Stdio::null()).arg("etcd-snapshot");
    command
}
