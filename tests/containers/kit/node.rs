//! A one-node Kubernetes that runs real pods, started by `node.sh`.
//!
//! Only one node runs at a time, and it ends with all of its processes when it is dropped or the test is killed.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{Ran, eventually, executable, has, repository, require, skip, skip_optional, skip_without_conda};

/// The address at which pods reach the node.
const ADDRESS: &str = "10.244.0.1";
/// The exit code with which `node.sh` reports that this machine cannot run a node.
const UNSUPPORTED: i32 = 3;

static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// How long the cluster's DNS caches answers, including the answer that a name does not exist.
#[derive(Clone, Copy)]
pub enum DnsCache {
    /// 30 seconds, as with kubeadm.
    Usual = 30,
    /// 2 seconds, for tests that are not about DNS.
    Short = 2,
}

/// The node. Its commands are split at spaces, so no argument can contain a space.
///
/// Its default namespace enforces the `restricted` Pod Security Standard, and it has the image `quorate:test`.
pub struct Node {
    pub(super) cache: DnsCache,
    holder: Child,
    daemons: Vec<Child>,
    dir: TempDir,
    _turn: MutexGuard<'static, ()>,
}

impl Node {
    /// Starts the node. If this machine cannot run it, this reports the test as skipped and returns `None`.
    pub fn start(cache: DnsCache) -> Option<Self> {
        Self::start_with_ip_version(cache, 4)
    }

    /// Starts a node whose pods and Services have only IPv4 or only IPv6 addresses. A bucket needs IPv4.
    pub fn start_with_ip_version(cache: DnsCache, version: u8) -> Option<Self> {
        let from_conda = ["kubernetes/bin/kubelet", "helm/bin/helm", "cluster-dns/bin/coredns"];
        let others =
            [repository("target/tools/containerd/containerd"), repository("target/etcd/3.6/etcd"), executable()];
        if !from_conda.iter().all(|path| has(&repository("target/tools").join(path), skip_without_conda))
            || !others.iter().all(|path| has(path, skip))
        {
            return None;
        }
        let turn = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("node.log");
        let mut holder = script(dir.path());
        holder.arg("hold").env("DNS_TTL", (cache as u32).to_string()).env("IP_VERSION", version.to_string());
        let holder = holder.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(File::create(&log).unwrap());
        let mut node = Self { cache, holder: holder.spawn().unwrap(), daemons: Vec::new(), dir, _turn: turn };
        if BufReader::new(node.holder.stdout.take().unwrap()).lines().next().is_none() {
            let (code, log) = (node.holder.wait().unwrap().code(), fs::read_to_string(log).unwrap());
            assert_eq!(code, Some(UNSUPPORTED), "the node did not start: {log}");
            skip_optional(log.lines().last().unwrap());
            return None;
        }
        node.run("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted").succeeds();
        node.add_volumes(12);
        node.import_image("quorate:test", &executable());
        Some(node)
    }

    /// Returns the path of a file in the working directory of the node's commands.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn command(&self, line: &str) -> Command {
        let mut command = script(self.dir.path());
        command.arg("run").args(line.split_whitespace());
        command
    }

    pub fn run(&self, line: &str) -> Ran {
        Ran::of(&mut self.command(line))
    }

    /// Runs a line with `bash`, which fails if any of its commands fails.
    pub fn shell(&self, line: &str) -> Ran {
        Ran::of(self.command("bash -e -o pipefail -c").arg(line))
    }

    /// Returns a Kubernetes object, or a list of objects.
    pub fn get(&self, what: &str) -> Value {
        serde_json::from_str(&self.run(&format!("kubectl get {what} -o json")).succeeds()).unwrap()
    }

    /// Waits until a `StatefulSet` has exactly `replicas` pods, all of which are ready and up to date.
    pub fn wait_rolled_out(&self, name: &str, replicas: usize) {
        eventually("the pods to be ready", || {
            let set = self.get(&format!("statefulset {name}"));
            let status = &set["status"];
            let is_current = status["observedGeneration"] == set["metadata"]["generation"];
            let counts = ["replicas", "readyReplicas", "updatedReplicas"];
            require(
                is_current && counts.iter().all(|count| status[count].as_u64().unwrap_or(0) == replicas as u64),
                status,
            )
        });
    }

    /// Adds empty volumes. A volume is never used again after its claim is deleted.
    pub fn add_volumes(&self, count: usize) {
        Ran::of(script(self.dir.path()).args(["volumes", &count.to_string()])).succeeds();
    }

    /// Imports an image that has the files of the shipped image, with `program` as its entry point.
    pub fn import_image(&self, name: &str, program: &Path) {
        let root = tempfile::tempdir_in(self.dir.path()).unwrap();
        Ran::of(Command::new(repository("packaging/container/root.sh")).arg(program).arg(root.path())).succeeds();
        let config = json!({ "Entrypoint": ["/usr/bin/quorate"], "Cmd": ["server"], "Env": ["PATH=/usr/bin"] });
        self.import_root(name, root.path(), &config);
    }

    /// Imports the directory `root` as an image with one layer and the given OCI configuration.
    pub fn import_root(&self, name: &str, root: &Path, config: &Value) {
        Ran::of(script(self.dir.path()).args(["image", name]).arg(root).arg(config.to_string())).succeeds();
    }

    /// Starts an S3 server with an empty bucket, and returns the chart's values for using that bucket.
    pub fn start_bucket(&mut self) -> Option<String> {
        let weed = repository("target/tools/seaweedfs/bin/weed");
        if !has(&weed, skip_without_conda) {
            return None;
        }
        let credentials = json!([{ "accessKey": "test-key", "secretKey": "test-secret" }]);
        let users = json!({ "identities": [{ "name": "test", "credentials": credentials, "actions": ["Admin"] }] });
        fs::write(self.path("s3.json"), users.to_string()).unwrap();
        fs::create_dir(self.path("s3")).unwrap();
        let flags = format!(
            "server -s3 -s3.config=s3.json -dir=s3 -ip={ADDRESS} -ip.bind={ADDRESS} -master.volumeSizeLimitMB=64 \
             -volume.max=30 -volume.minFreeSpace=0 -s3.port.iceberg=0"
        );
        let mut server = self.command("");
        server.arg(weed).args(flags.split_whitespace()).stdout(Stdio::null()).stderr(Stdio::null());
        self.daemons.push(server.spawn().unwrap());

        let create = format!("curl -fsS -m 10 -X POST http://{ADDRESS}:8888/buckets/backups/");
        eventually("the bucket", || self.run(&create).result());
        eventually("the S3 port", || self.run(&format!("curl -sS -m 10 http://{ADDRESS}:8333/")).result());
        let keys = "--from-literal=AWS_ACCESS_KEY_ID=test-key --from-literal=AWS_SECRET_ACCESS_KEY=test-secret";
        self.run(&format!("kubectl create secret generic s3 {keys}")).succeeds();
        Some(format!("s3.bucket=backups,s3.endpoint=http://{ADDRESS}:8333,s3.existingSecret=s3"))
    }

    fn print_state(&self) {
        let commands = "kubectl get pods,pvc -o wide
            kubectl get events --field-selector type=Warning | tail -n 20
            for pod in $(kubectl get pods -o name); do echo \"== $pod\"; kubectl logs --tail=60 $pod || true; done |
                cut -c 1-500";
        let ran = self.shell(commands);
        println!("{}{}", ran.out, ran.err);
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_state();
        }
        // `wait` closes the script's standard input, which makes the script remove the node.
        for process in std::iter::once(&mut self.holder).chain(&mut self.daemons) {
            let _ = process.wait();
        }
    }
}

/// Returns a command that runs `node.sh` for the node whose working directory is `dir`.
pub(super) fn script(dir: &Path) -> Command {
    let mut command = Command::new(repository("tests/containers/node.sh"));
    command.env("STATE", dir.join("node")).current_dir(dir);
    command
}
