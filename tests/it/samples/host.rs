//! Hosts that look like the machines in the manual, so that their output needs no editing.
//!
//! Each host has its own network, host name, `/etc`, `/var/lib` and `/usr/local/bin`, so quorate runs with its default
//! paths and ports. The files are in memory, and are only visible to the host's processes.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::Value;
use tempfile::TempDir;

use crate::kit::s3::Store;
use crate::kit::{Etcd, MemberProcess, Network, Ran, eventually_or, executable, minor_of_new_clusters, network, skip};

pub const S3_HOST: &str = "minio.example.com";
const S3_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 9);
/// The network has three hosts, followed by the S3 server.
const S3_NODE: usize = 3;

/// Sets up a host in new namespaces, and keeps them alive until its standard input is closed. The overlay hides that
/// the data is on a tmpfs, which `doctor` would report.
const BOOT_SCRIPT: &str = r#"
mount -t tmpfs -o size=100g,mode=755 tmpfs "$DIR"
cd "$DIR"
mkdir bin etc etc/quorate root run lower upper work

for program in "$QUORATE" "$ETCD_DIR/etcd" "$ETCD_DIR/etcdctl"; do
    touch "bin/${program##*/}"
    mount --bind "$program" "bin/${program##*/}"
done
cp /etc/passwd /etc/group etc/
touch root/.profile
tr -d - </proc/sys/kernel/random/uuid >etc/machine-id
printf '127.0.0.1 localhost\n%s\n' "$S3_HOSTS_LINE" >etc/hosts
echo "$NAME" >/proc/sys/kernel/hostname

mount -c -t overlay -o lowerdir=lower,upperdir=upper,workdir=work overlay /var/lib
mount -c --rbind bin /usr/local/bin
for name in run root etc; do mount -c --bind $name /$name; done
echo ready
exec cat
"#;

/// A private network for up to three hosts, from node1 at 10.0.0.1 to node3 at 10.0.0.3, and for an S3 server.
pub struct Site {
    network: Network,
    etcd: Etcd,
}

impl Site {
    /// Checks whether this machine can run hosts, and skips the test if it cannot.
    pub fn is_supported() -> bool {
        if Etcd::find(minor_of_new_clusters()).is_none() || Network::new(0).is_none() {
            return false;
        }
        let can_mount = Command::new("unshare").args(["--mount", "--uts", "true"]).status().unwrap().success();
        let has_overlay = fs::read_to_string("/proc/filesystems").unwrap().contains("overlay");
        if !(can_mount && has_overlay) {
            skip("mount namespaces with an overlay are not possible here");
        }
        can_mount && has_overlay
    }

    pub fn new() -> Self {
        let network = Network::new(S3_NODE + 1).unwrap();
        for node in 0..=S3_NODE {
            let address = if node == S3_NODE { S3_ADDRESS.to_string() } else { format!("10.0.0.{}", node + 1) };
            network.replace_address(node, &address);
            network.add_default_route(node);
        }
        Self { network, etcd: Etcd::find(minor_of_new_clusters()).unwrap() }
    }

    /// Starts an S3 server at [`S3_HOST`], on port 9000.
    pub fn start_store(&self) -> Store {
        let start = || Store::start_tls_as(S3_HOST, SocketAddr::from((S3_ADDRESS, 9000)));
        network::inside(Some(&self.network.namespace(S3_NODE)), start)
    }

    /// Boots the host with this number, from 1 to 3, on an empty disk.
    pub fn boot(&self, number: usize) -> Host {
        let dir = tempfile::Builder::new().prefix("quorate-test-").tempdir().unwrap();
        let name = format!("node{number}");

        let mut command = network::command_in(&self.network.namespace(number - 1), Path::new("unshare"));
        command.args(["--mount", "--uts", "sh", "-ec", BOOT_SCRIPT]);
        command.env("DIR", dir.path()).env("NAME", &name).env("S3_HOSTS_LINE", format!("{S3_ADDRESS} {S3_HOST}"));
        command.env("QUORATE", executable()).env("ETCD_DIR", &self.etcd.dir);
        let mut init = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();

        let mut line = String::new();
        BufReader::new(init.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "ready\n", "{name} did not boot");
        Host { name, service: None, init, dir }
    }
}

pub struct Host {
    pub name: String,
    /// The running quorate server or plain etcd.
    service: Option<MemberProcess>,
    /// The process that holds the namespaces.
    init: Child,
    dir: TempDir,
}

impl Host {
    /// Returns a command that runs a shell script as root on this host.
    pub fn command(&self, script: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--target={}", self.init.id())).args(["--mount", "--uts", "--net", "/bin/sh", "-ec"]);
        command.arg(format!("cd; . ./.profile; {script}")).stdin(Stdio::null());
        command.env_clear().envs([
            ("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"),
            ("HOME", "/root"),
            ("SHELL", "/bin/sh"),
            ("TERM", "xterm"),
            ("TZ", "UTC"),
            ("GOMAXPROCS", "1"),
            ("GOGC", "400"),
            ("AWS_EC2_METADATA_DISABLED", "true"),
            ("SSL_CERT_FILE", "/etc/ssl/certs/ca-certificates.crt"),
        ]);
        command
    }

    /// Runs a shell script, asserts that it succeeds, and returns its standard output.
    #[track_caller]
    pub fn run(&self, script: &str) -> String {
        Ran::of(&self.command(script).output().unwrap()).succeeds().to_owned()
    }

    /// Repeats a shell script until it succeeds.
    #[track_caller]
    pub fn retry(&self, script: &str) {
        let attempt = || Ran::of(&self.command(script).output().unwrap());
        eventually_or(|| format!("`{script}`: {:#?}", attempt()), || (attempt().code == Some(0)).then_some(()));
    }

    /// Returns the path at which the test finds a file of this host.
    pub fn path(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.init.id()).into()
    }

    /// Writes a file that only root can read.
    pub fn write(&self, path: &str, text: &str) {
        let path = self.path(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    }

    /// Starts `quorate server`, without waiting for it.
    pub fn start(&mut self) {
        // Notice changes sooner than by default, and stay healthy after the elections that a busy machine causes.
        self.start_service(
            "QUORATE_TEST_VIEW_MS=2000 QUORATE_TEST_BUCKET_CHECK_MS=15000 QUORATE_TEST_BUCKET_WATCH_DELAY_MS=2000 \
             QUORATE_TEST_INCIDENT_WINDOW_MS=0 exec quorate server",
        );
    }

    /// Starts a shell script that ends by executing a service.
    pub fn start_service(&mut self, script: &str) {
        assert!(self.service.is_none(), "already started");
        let log = File::options().create(true).append(true).open(self.dir.path().join("log")).unwrap();
        self.service = Some(MemberProcess::spawn(self.command(script).stdout(log.try_clone().unwrap()).stderr(log)));
    }

    pub fn stop(&mut self) {
        self.service.take().unwrap().stop();
    }

    /// Waits until the server's status, as JSON, fulfills `condition`.
    #[track_caller]
    pub fn wait_for_status(&self, what: &str, condition: impl Fn(&Value) -> bool) {
        let status = || Ran::of(&self.command("exec quorate status -o json").output().unwrap());
        eventually_or(
            || format!("{what} on {}: {}", self.name, status().out),
            || serde_json::from_str::<Value>(&status().out).ok().filter(|status| condition(status)),
        );
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.service = None;
        let _ = self.init.kill();
        let _ = self.init.wait();

        if std::thread::panicking() {
            let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            println!("---- log of {} ----\n{log}", self.name);
        }
    }
}
