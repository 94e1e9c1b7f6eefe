//! Runs a plain etcd on each host of a [`Cluster`], as it would run before `quorate adopt`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::{Access, Cluster, Etcd, MemberProcess, Node, Ran, TOKEN, eventually_or};

/// Creates a CA as kubeadm does.
pub const KUBEADM_CA: &str = "openssl genrsa -traditional -out ca.key 2048 && openssl req -x509 -new -key ca.key -days 3650 -subj /CN=etcd-ca \
     -addext keyUsage=critical,digitalSignature,keyEncipherment,keyCertSign -addext subjectAltName=DNS:etcd-ca -out ca.crt";
/// Creates a CA as k3s does.
pub const K3S_CA: &str = "openssl ecparam -name prime256v1 -genkey -noout -out ca.key && openssl req -x509 -new -key ca.key -days 3650 \
     -subj /CN=etcd-server-ca@1700000000 -addext keyUsage=critical,digitalSignature,keyEncipherment,keyCertSign -out ca.crt";

pub fn shell(script: &str, dir: &Path) {
    let output = Command::new("sh").args(["-ec", script]).current_dir(dir).stdin(Stdio::null()).output().unwrap();
    Ran::of(&output).succeeds();
}

/// Runs the script `ca` in `dir`, and issues certificates for `addresses` under the names that the kit expects.
pub fn write_certificates(ca: &str, dir: &Path, addresses: &[String]) {
    shell(ca, dir);
    let names: Vec<String> = addresses.iter().map(|address| format!("IP:{address}")).collect();
    let issue = |name: &str, subject: &str, usage: &str| {
        let extensions =
            format!("extendedKeyUsage={usage}\nsubjectAltName=DNS:localhost,IP:127.0.0.1,{}\n", names.join(","));
        fs::write(dir.join("extensions"), extensions).unwrap();
        let script = format!(
            "openssl ecparam -name prime256v1 -genkey -noout -out {name}.sec1 && openssl pkcs8 -topk8 -nocrypt -in {name}.sec1 -out {name}.key
             openssl req -new -key {name}.key -subj {subject} -out {name}.csr
             openssl x509 -req -in {name}.csr -CA ca.crt -CAkey ca.key -CAcreateserial -days 365 -extfile extensions -out {name}.crt"
        );
        shell(&script, dir);
    };
    issue("server-client", "/CN=etcd", "serverAuth,clientAuth");
    issue("client", "/O=system:masters/CN=kube-apiserver-etcd-client", "clientAuth");
    for (from, to) in [("ca.crt", "server-ca.crt"), ("ca.crt", "peer-ca.crt")] {
        fs::copy(dir.join(from), dir.join(to)).unwrap();
    }
    for ending in ["crt", "key"] {
        fs::copy(dir.join(format!("server-client.{ending}")), dir.join(format!("peer-server-client.{ending}")))
            .unwrap();
    }
}

/// How the plain etcd is configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// Arguments, with certificates for clients and peers.
    Kubeadm,
    /// Environment variables, without TLS.
    Debian,
    /// A configuration file, with certificates but without `client-cert-auth`.
    Pigsty,
}

/// The plain members, called `old1`, `old2` and so on, and the servers on their hosts.
pub struct PlainCluster {
    // The processes must end before their directories are removed.
    processes: Vec<Option<MemberProcess>>,
    pub servers: Cluster,
    /// The host on which etcdctl runs, if that is not the test's own host. It never runs a server.
    pub client: Option<Node>,
    /// The flags of each member, which apply from its next start.
    pub flags: Vec<BTreeMap<String, String>>,
    pub etcd: Etcd,
    pub layout: Layout,
    /// Contains the certificates, and each member's data and log.
    pub dir: tempfile::TempDir,
}

impl PlainCluster {
    /// Prepares `count` members and their servers, without starting any of them.
    pub fn new(etcd: &Etcd, layout: Layout, count: usize) -> Self {
        Self::on(Cluster::founding(etcd, count), etcd, layout)
    }

    /// Like [`Self::new`], but each member and the clients have their own host. Skips the test and returns `None` if
    /// network namespaces are not allowed.
    pub fn in_network(etcd: &Etcd, layout: Layout, count: usize) -> Option<Self> {
        let mut servers = Cluster::independent_in_network(etcd, count)?.with_founders();
        let mut client = Node::new(etcd);
        client.host = servers.add_host();
        Some(Self { client: Some(client), ..Self::on(servers, etcd, layout) })
    }

    fn on(servers: Cluster, etcd: &Etcd, layout: Layout) -> Self {
        let dir = tempfile::Builder::new().prefix("quorate-test-").tempdir().unwrap();
        let count = servers.nodes().len();
        let urls: Vec<String> = servers.nodes().iter().map(Node::control_url).collect();
        let servers = servers.with(|node| configured(node, etcd, layout, &urls));
        let addresses: Vec<String> = servers.nodes().iter().map(|node| node.host.address.to_string()).collect();
        write_certificates(KUBEADM_CA, dir.path(), &addresses);
        let scheme = if layout == Layout::Debian { "http" } else { "https" };
        let (client, peer) = (servers[0].ports.client(), servers[0].ports.peer());
        let members =
            addresses.iter().zip(1..).map(|(address, number)| format!("old{number}={scheme}://{address}:{peer}"));
        let members = members.collect::<Vec<_>>().join(",");
        let flags_of = |(address, number): (&String, usize)| {
            let mut flags = BTreeMap::new();
            let mut set = |key: &str, value: String| flags.insert(key.to_owned(), value);
            set("name", format!("old{number}"));
            set("data-dir", dir.path().join(format!("data{number}")).display().to_string());
            set("initial-cluster", members.clone());
            set("max-request-bytes", "3000000".into());
            set("election-timeout", "2000".into());
            set("logger", "zap".into());
            for key in ["listen-client-urls", "advertise-client-urls"] {
                set(key, format!("{scheme}://{address}:{client}"));
            }
            for key in ["listen-peer-urls", "initial-advertise-peer-urls"] {
                set(key, format!("{scheme}://{address}:{peer}"));
            }
            let files =
                [("cert-file", "server-client.crt"), ("key-file", "server-client.key"), ("trusted-ca-file", "ca.crt")];
            for prefix in ["", "peer-"].into_iter().filter(|_| layout != Layout::Debian) {
                for (key, name) in files {
                    set(&format!("{prefix}{key}"), dir.path().join(name).display().to_string());
                }
                set(&format!("{prefix}client-cert-auth"), (layout == Layout::Kubeadm).to_string());
            }
            flags
        };
        let flags = addresses.iter().zip(1..).map(flags_of).collect();
        Self {
            processes: (0..count).map(|_| None).collect(),
            servers,
            client: None,
            flags,
            etcd: etcd.clone(),
            layout,
            dir,
        }
    }

    /// Starts all members, and waits until they serve.
    pub fn started(mut self) -> Self {
        (0..self.flags.len()).for_each(|member| self.spawn(member));
        (0..self.flags.len()).for_each(|member| self.wait_serving(member));
        self
    }

    pub fn file(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    pub fn data_dir(&self, member: usize) -> PathBuf {
        self.flags[member]["data-dir"].clone().into()
    }

    /// Returns the command that runs a plain member.
    pub fn command(&self, member: usize) -> Command {
        let (mut command, flags) = (self.servers[member].command_of(&self.etcd.binary()), &self.flags[member]);
        command.env_clear().env("GOMAXPROCS", "1").stdin(Stdio::null());
        match self.layout {
            Layout::Kubeadm => command.args(flags.iter().map(|(key, value)| format!("--{key}={value}"))),
            Layout::Debian => command.env("ETCD_NOT_A_FLAG", "1").envs(
                flags.iter().map(|(key, value)| (format!("ETCD_{}", key.to_uppercase().replace('-', "_")), value)),
            ),
            Layout::Pigsty => {
                let path = self.file(&format!("etcd{member}.conf"));
                fs::write(&path, configuration_file(flags)).unwrap();
                command.args(["--config-file", &path])
            }
        };
        command
    }

    pub fn spawn(&mut self, member: usize) {
        let mut command = self.command(member);
        self.spawn_command(member, &mut command);
    }

    /// Runs `command` in place of a plain member.
    pub fn spawn_command(&mut self, member: usize, command: &mut Command) {
        let log = File::create(self.file(&format!("log{member}"))).unwrap();
        self.processes[member] = Some(MemberProcess::spawn(command.stdout(Stdio::null()).stderr(log)));
    }

    /// Waits until the member's client URL serves a linearizable read. Needing a password counts too.
    pub fn wait_serving(&self, member: usize) {
        let log = || fs::read_to_string(self.file(&format!("log{member}"))).unwrap_or_default();
        eventually_or(log, || {
            let read = self.etcdctl(&[member], &["get", "x"]);
            (read.code == Some(0) || read.err.contains("user name") || read.err.contains("permission denied"))
                .then_some(())
        });
    }

    pub fn start(&mut self, member: usize) {
        self.spawn(member);
        self.wait_serving(member);
    }

    pub fn stop(&mut self, member: usize) {
        self.processes[member].take().into_iter().for_each(MemberProcess::stop);
    }

    /// Returns the access that clients had before quorate. It only works with certificates.
    pub fn access(&self) -> Vec<Access> {
        let of = |node: &Node| Access {
            tls: self.dir.path().to_owned(),
            host: node.host.address,
            port: node.ports.client(),
            namespace: None,
        };
        self.servers.nodes().iter().map(of).collect()
    }

    /// Returns an etcdctl command with the URLs of `members`, and the certificate that clients had before quorate.
    pub fn etcdctl_command(&self, members: &[usize], args: &[&str]) -> Command {
        let urls: Vec<&str> =
            members.iter().map(|member| self.flags[*member]["advertise-client-urls"].as_str()).collect();
        self.etcdctl_at(&urls.join(","), args)
    }

    /// Like [`Self::etcdctl_command`], but with any endpoints.
    pub fn etcdctl_at(&self, endpoints: &str, args: &[&str]) -> Command {
        let mut command = self.client_command(&self.etcd.dir.join("etcdctl"));
        command.env_clear().stdin(Stdio::null()).arg(format!("--endpoints={endpoints}"));
        let files = [("cacert", "ca.crt"), ("cert", "client.crt"), ("key", "client.key")];
        let files = files.into_iter().filter(|_| self.layout != Layout::Debian);
        command.args(files.map(|(flag, name)| format!("--{flag}={}", self.file(name)))).args(args);
        command
    }

    /// Returns a command that runs `program` on the clients' host.
    pub fn client_command(&self, program: &Path) -> Command {
        self.client.as_ref().map_or_else(|| Command::new(program), |client| client.command_of(program))
    }

    pub fn etcdctl(&self, members: &[usize], args: &[&str]) -> Ran {
        let mut command = self.etcdctl_command(members, &["--command-timeout=20s"]);
        Ran::of(&command.args(args).output().unwrap())
    }

    /// Runs `quorate adopt --yes` on a member's host.
    pub fn adopt(&self, member: usize, args: &[&str]) -> Ran {
        self.servers[member].quorate(&[&["adopt", "--yes"], args].concat())
    }

    /// Takes a member over, with the three commands of the manual.
    #[track_caller]
    pub fn take_over(&mut self, member: usize, args: &[&str]) {
        self.adopt(member, args).succeeds();
        self.stop(member);
        self.servers[member].start_ready();
    }

    /// Gives a member back, with the three commands of the manual.
    #[track_caller]
    pub fn give_back(&mut self, member: usize, args: &[&str]) {
        self.servers[member].stop();
        self.adopt(member, &[&["--undo"], args].concat()).succeeds();
        self.start(member);
    }
}

/// Repeats the server's flags in its configuration file, where `quorate adopt` finds them.
fn configured(node: Node, etcd: &Etcd, layout: Layout, servers: &[String]) -> Node {
    let (ports, binary) = (node.ports.clone(), etcd.binary());
    let client = if layout == Layout::Debian { ports.dashboard() } else { ports.client() };
    let yaml = format!(
        "token: {TOKEN}\nserver: [{}]\nnode-name: {}\nnode-ip: {}\netcd-binary: {}\netcd-client-port: {client}\n\
         etcd-peer-port: {}\netcd-metrics-port: {}\nmetrics-port: {}\nsupervisor-port: {}\n",
        servers.join(", "),
        node.name,
        node.host.address,
        binary.display(),
        ports.peer(),
        ports.etcd_metrics(),
        ports.metrics(),
        ports.supervisor(),
    );
    node.arg(&format!("--etcd-client-port={client}")).config(&yaml)
}

fn configuration_file(flags: &BTreeMap<String, String>) -> String {
    let (mut text, mut client, mut peer) = (String::new(), String::new(), String::new());
    for (key, value) in flags {
        let is_tls = key.ends_with("-file") || key.ends_with("cert-auth");
        match key.strip_prefix("peer-") {
            Some(key) => writeln!(peer, "  {key}: {value}"),
            None if is_tls => writeln!(client, "  {key}: {value}"),
            None => writeln!(text, "{key}: {value}"),
        }
        .unwrap();
    }
    format!("{text}client-transport-security:\n{client}peer-transport-security:\n{peer}")
}
