//! A stacked etcd moves in and out under a real kube-apiserver, with the certificates and flags that kubeadm generates.
//!
//! Each host is a network namespace and a directory. kubeadm runs with that directory as its root, so it never touches
//! this machine's `/etc`. The test starts the commands of the static pods in place of a kubelet.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::Value;

use crate::adopt::{ALL, json, wait_for_unmanaged};
use crate::kit::kubernetes::find_programs;
use crate::kit::network::command_in;
use crate::kit::{Cluster, Etcd, MemberProcess, Ran, TOKEN, eventually, eventually_or};

const NAMES: [&str; 3] = ["cp1", "cp2", "cp3"];
const PKI: &str = "etc/kubernetes/pki";
/// The pause between two runs of kubectl, which leaves CPU time for the servers.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// A control plane host.
struct KubeadmHost {
    root: PathBuf,
    namespace: String,
    /// The directory with the programs of Kubernetes.
    programs: PathBuf,
    etcd: Etcd,
}

impl KubeadmHost {
    fn command(&self, program: &Path) -> Command {
        let mut command = command_in(&self.namespace, program);
        command.env_clear().env("HOME", &self.root).stdin(Stdio::null());
        command
    }

    fn file(&self, path: &str) -> String {
        self.root.join(path).display().to_string()
    }

    /// Generates the certificates, the manifests and a kubeconfig. An existing CA is kept.
    fn run_kubeadm(&self, member: usize) {
        let peers = NAMES.iter().zip(1..).map(|(name, number)| format!("{name}=https://10.77.0.{number}:2380"));
        // Without a version, kubeadm would look up the latest release.
        let config = format!(
            "apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {{advertiseAddress: 10.77.0.{}}}
nodeRegistration: {{name: {}, criSocket: 'unix:///none'}}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v1.34.0
etcd: {{local: {{extraArgs: [{{name: initial-cluster, value: '{}'}}]}}}}
",
            member + 1,
            NAMES[member],
            peers.collect::<Vec<_>>().join(",")
        );
        fs::write(self.file("kubeadm.yaml"), config).unwrap();
        for phase in ["certs all", "etcd local", "control-plane apiserver", "kubeconfig super-admin"] {
            let mut kubeadm = self.command(&self.programs.join("kubeadm"));
            kubeadm.args(["init", "phase"]).args(phase.split(' ')).arg("--rootfs").arg(&self.root);
            Ran::of(&kubeadm.arg("--config=/kubeadm.yaml").output().unwrap()).succeeds();
        }
    }

    /// Returns the command of a static pod, with its paths moved into this host's directory.
    fn pod_command(&self, name: &str) -> Command {
        let manifest = fs::read_to_string(self.file(&format!("etc/kubernetes/manifests/{name}.yaml"))).unwrap();
        let pod: Value = serde_yaml::from_str(&manifest).unwrap();
        let flags = pod["spec"]["containers"][0]["command"].as_array().unwrap().iter().skip(1);
        let mut command = self.command(&if name == "etcd" { self.etcd.binary() } else { self.programs.join(name) });
        command.args(flags.map(|flag| flag.as_str().unwrap().replace("=/", &format!("={}/", self.root.display()))));
        command
    }

    fn start_pod(&self, name: &str) -> MemberProcess {
        let log = File::create(self.file(&format!("{name}.log"))).unwrap();
        MemberProcess::spawn(self.pod_command(name).stdout(Stdio::null()).stderr(log))
    }

    /// Repeats a command until it succeeds. If it never does, the failure shows the end of the pod's log.
    #[track_caller]
    fn wait_for(&self, pod: &str, run: impl Fn() -> Ran) -> Ran {
        let describe = || {
            let log = fs::read_to_string(self.file(&format!("{pod}.log"))).unwrap();
            format!("{pod}: {:?}\n{:#?}", run(), log.lines().rev().take(10).collect::<Vec<_>>())
        };
        eventually_or(describe, || Some(run()).filter(|ran| ran.code == Some(0)))
    }

    /// Reads from this host's member, with the URL and the certificate of its API server.
    #[track_caller]
    fn etcd_get(&self, args: &[&str]) -> Ran {
        self.wait_for("etcd", || {
            let mut etcdctl = self.command(&self.etcd.dir.join("etcdctl"));
            etcdctl
                .current_dir(self.root.join(PKI))
                .args(["--endpoints=https://127.0.0.1:2379", "--cacert=etcd/ca.crt"]);
            etcdctl.args(["--cert=apiserver-etcd-client.crt", "--key=apiserver-etcd-client.key", "get"]).args(args);
            Ran::of(&etcdctl.output().unwrap())
        })
    }

    #[track_caller]
    fn wait_for_api_server(&self) {
        self.wait_for("kube-apiserver", || self.kubectl(&["get", "--raw", "/readyz"]));
    }

    fn kubectl(&self, args: &[&str]) -> Ran {
        let mut kubectl = self.command(&self.programs.join("kubectl"));
        kubectl.arg("--kubeconfig").arg(self.file("etc/kubernetes/super-admin.conf")).arg("--request-timeout=60s");
        Ran::of(&kubectl.args(args).output().unwrap())
    }
}

/// Creates config maps through an API server. A failed write is not repeated, because the next write has a new name.
#[derive(Default)]
struct ConfigMapWriter {
    acknowledged: AtomicUsize,
    is_over: AtomicBool,
}

/// Prints what identifies a version of an object.
const IDENTITY: &str = "{.metadata.name},{.metadata.uid},{.metadata.resourceVersion},{.data.number}";

impl ConfigMapWriter {
    /// Writes until it is stopped, and returns the [`IDENTITY`] of each config map that was acknowledged.
    fn run(&self, host: &KubeadmHost) -> Vec<String> {
        let (mut ledger, output) = (Vec::new(), format!("-o=jsonpath={IDENTITY}"));
        for number in (0..u32::MAX).take_while(|_| !self.is_over.load(Ordering::Relaxed)) {
            let (name, data) = (format!("write-{number}"), format!("--from-literal=number={number}"));
            let created = host.kubectl(&["-n=ledger", "create", "configmap", &name, &data, &output]);
            if created.code == Some(0) {
                ledger.push(created.out);
                self.acknowledged.fetch_add(1, Ordering::Relaxed);
            } else {
                println!("write {number} failed: {}", created.err.trim());
            }
            thread::sleep(WRITE_INTERVAL);
        }
        ledger
    }

    #[track_caller]
    fn wait_for_more(&self) {
        let enough = self.acknowledged.load(Ordering::Relaxed) + 5;
        eventually("more config maps", || (self.acknowledged.load(Ordering::Relaxed) >= enough).then_some(()));
    }
}

/// Stops the writer even if the test fails, because its thread is joined.
struct StopOnDrop<'a>(&'a ConfigMapWriter);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::Relaxed);
    }
}

/// Runs kubeadm on each server's host, and gives the server the manual's configuration. `adopt` has to find the
/// addresses and etcd's ports.
fn prepare_hosts(servers: &Cluster, etcd: &Etcd, programs: &Path) -> Vec<KubeadmHost> {
    let mut hosts: Vec<KubeadmHost> = Vec::new();
    for (member, server) in servers.nodes().iter().enumerate() {
        servers.network().add_default_route(member);
        let config = format!(
            "token: {TOKEN}\nserver: [https://10.77.0.1:9345, https://10.77.0.2:9345, https://10.77.0.3:9345]\n\
             node-name: {}\netcd-binary: {}\nmetrics-port: {}\n",
            NAMES[member],
            etcd.binary().display(),
            server.ports.metrics()
        );
        fs::write(server.config_path(), config).unwrap();
        let (root, namespace) = (server.dir.path().join("root"), servers.network().namespace(member));
        let host = KubeadmHost { root, namespace, programs: programs.to_owned(), etcd: etcd.clone() };
        fs::create_dir_all(host.root.join(PKI).join("etcd")).unwrap();
        if let Some(first) = hosts.first() {
            for path in ["crt", "key"].map(|ending| format!("{PKI}/etcd/ca.{ending}")) {
                fs::copy(first.file(&path), host.file(&path)).unwrap();
            }
        }
        host.run_kubeadm(member);
        hosts.push(host);
    }
    hosts
}

/// Asserts that the API server lists every write of the ledger unchanged, and that every member has stored it.
fn verify(hosts: &[KubeadmHost], ledger: &[String]) {
    let output = format!("-o=jsonpath={{range .items[*]}}{IDENTITY};{{end}}");
    let listed = hosts[0].kubectl(&["-n=ledger", "get", "configmaps", &output]);
    let listed: BTreeSet<&str> = listed.succeeds().split(';').collect();
    let lost: Vec<_> = ledger.iter().filter(|write| !listed.contains(write.as_str())).collect();
    assert!(lost.is_empty(), "the API server has lost {lost:?}");
    // The API server may have answered from its cache.
    for host in hosts {
        let keys = host.etcd_get(&["/registry/configmaps/ledger/", "--prefix", "--keys-only"]).out;
        let stored: BTreeSet<&str> = keys.lines().filter_map(|key| key.rsplit('/').next()).collect();
        let lost: Vec<_> = ledger.iter().filter(|write| !stored.contains(write.split(',').next().unwrap())).collect();
        assert!(lost.is_empty(), "{} has lost {lost:?}", host.namespace);
    }
}

#[test]
#[ignore = "slow: make soak-adopt"]
fn api_server_keeps_running_and_loses_no_write_while_its_etcd_moves_in_and_out() {
    let (Some(programs), Some(etcd)) = (find_programs(), Etcd::find("3.6")) else { return };
    let Some(mut servers) = Cluster::independent_in_network(&etcd, 3) else { return };
    let hosts = prepare_hosts(&servers, &etcd, &programs);
    let mut members: Vec<_> = hosts.iter().map(|host| Some(host.start_pod("etcd"))).collect();
    let cluster_id = |host: &KubeadmHost| json(&host.etcd_get(&["x", "-w", "json"]))["header"]["cluster_id"].clone();
    let first_id = cluster_id(&hosts[0]);
    // Nothing restarts this process, so every later write proves that it is still running.
    let _api_server = hosts[0].start_pod("kube-apiserver");
    hosts[0].wait_for_api_server();
    hosts[0].kubectl(&["create", "namespace", "ledger"]).succeeds();

    let writer = ConfigMapWriter::default();
    let ledger = thread::scope(|scope| {
        let (writing, stop) = (scope.spawn(|| writer.run(&hosts[0])), StopOnDrop(&writer));
        writer.wait_for_more();
        let key = hosts[0].file(&format!("{PKI}/etcd/ca.key"));
        for member in ALL {
            let (server, ca_key) = (&mut servers[member], if member == 0 { &["--ca-key", &key][..] } else { &[] });
            server.quorate(&[&["adopt", "--yes"], ca_key].concat()).succeeds();
            // A kubelet takes a while to notice that a manifest is gone, so quorate starts before etcd has stopped.
            server.start_command(server.quorate_command(&["server"]));
            server.wait_event("adoption-waiting", &[]);
            members[member].take().unwrap().stop();
            server.wait_ready();
            wait_for_unmanaged(server, &NAMES[member + 1..]);
            assert_eq!(cluster_id(&hosts[member]), first_id);
            writer.wait_for_more();
        }
        hosts[0].wait_for_api_server();
        for member in ALL {
            servers[member].stop();
            servers[member].quorate(&["adopt", "--undo"]).succeeds();
            members[member] = Some(hosts[member].start_pod("etcd"));
            assert_eq!(cluster_id(&hosts[member]), first_id);
            writer.wait_for_more();
        }
        drop(stop);
        writing.join().unwrap()
    });
    hosts[0].wait_for_api_server();
    println!("The API server acknowledged {} writes.", ledger.len());
    verify(&hosts, &ledger);
}
