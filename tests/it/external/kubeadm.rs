//! Backs up a kubeadm control plane, destroys it, and brings it back, with the commands of the manual.
//!
//! Each machine has its own network, host name, `/etc` and `/var/lib`, so the commands use their real paths. The test
//! starts the commands of the static pods in place of a kubelet.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::kit::kubernetes::find_programs;
use crate::kit::network::{Network, command_in};
use crate::kit::s3::{ACCESS_KEY, SECRET_KEY, Store};
use crate::kit::{Etcd, MemberProcess, Ran, copy_dir, eventually_or, executable};

const MANUAL: &str = include_str!("../../../docs/backup/existing-etcd.md");
const NAMES: [&str; 3] = ["cp1", "cp2", "cp3"];
/// The working directory on each machine.
const HOME: &str = "/var/lib/operator";
const ENCRYPTION_CONFIG: &str = "/etc/kubernetes/enc/enc.yaml";

/// A control plane node.
struct Machine {
    name: &'static str,
    namespace: String,
    programs: PathBuf,
    processes: Vec<MemberProcess>,
    quorate: Option<MemberProcess>,
    disk: tempfile::TempDir,
}

impl Machine {
    fn new(network: &Network, number: usize, programs: &Path) -> Self {
        let machine = Self {
            name: NAMES[number],
            namespace: network.namespace(number),
            programs: programs.to_owned(),
            processes: Vec::new(),
            quorate: None,
            disk: tempfile::tempdir().unwrap(),
        };
        for dir in ["/etc/quorate/config.yaml.d", HOME] {
            fs::create_dir_all(machine.path(dir)).unwrap();
        }
        for file in ["/etc/passwd", "/etc/group", "/etc/ld.so.cache"] {
            fs::copy(file, machine.path(file)).unwrap();
        }
        machine.write("/etc/hosts", "127.0.0.1 localhost\n");
        machine.write("/etc/quorate/config.yaml", &format!("etcd-binary: {}\n", Etcd::usual().binary().display()));
        machine
    }

    fn path(&self, path: &str) -> PathBuf {
        self.disk.path().join(path.trim_start_matches('/'))
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.path(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap()
    }

    fn command(&self, script: &str) -> Command {
        let enter = format!(
            "hostname {} && mount --bind \"$0/var/lib\" /var/lib && mount --bind \"$0/etc\" /etc && cd {HOME} && {script}",
            self.name
        );
        let dirs = [executable().parent().unwrap().to_owned(), Etcd::usual().dir, self.programs.clone()];
        let path = format!("{}:/usr/bin:/bin", std::env::join_paths(dirs).unwrap().display());

        let mut command = command_in(&self.namespace, Path::new("unshare"));
        command.args(["--mount", "--uts", "sh", "-c", &enter]).arg(self.disk.path()).stdin(Stdio::null());
        command.env_clear().env("PATH", path).env("HOME", HOME).env("AWS_EC2_METADATA_DISABLED", "true");
        command.env("KUBECONFIG", "/etc/kubernetes/super-admin.conf").env("DATA", "/var/lib/etcd");
        command
    }

    fn run(&self, script: &str) -> Ran {
        Ran::of(&self.command(script).output().unwrap())
    }

    #[track_caller]
    fn wait_for(&self, script: &str) -> String {
        let describe = || format!("{script}: {:#?}\n{}", self.run(script), self.run("tail -n 8 *.log").out);
        eventually_or(describe, || Some(self.run(script)).filter(|ran| ran.code == Some(0))).out
    }

    fn spawn(&self, log: &str, command: &str) -> MemberProcess {
        let log = File::create(self.path(&format!("{HOME}/{log}.log"))).unwrap();
        MemberProcess::spawn(self.command(&format!("exec {command}")).stdout(Stdio::null()).stderr(log))
    }

    fn start_pod(&mut self, name: &str) {
        let pod: Value = serde_yaml::from_str(&self.read(&format!("/etc/kubernetes/manifests/{name}.yaml"))).unwrap();
        let words = pod["spec"]["containers"][0]["command"].as_array().unwrap().iter();
        let command: Vec<String> = words.map(|word| format!("'{}'", word.as_str().unwrap())).collect();
        self.processes.push(self.spawn(name, &command.join(" ")));
    }

    fn run_kubeadm(&self, number: usize) {
        let peers = NAMES.iter().zip(1..).map(|(name, number)| format!("{name}=https://10.77.0.{number}:2380"));
        let config = format!(
            "apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {{advertiseAddress: 10.77.0.{}}}
nodeRegistration: {{name: {}, criSocket: 'unix:///none'}}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v1.34.0
apiServer: {{extraArgs: [{{name: encryption-provider-config, value: {ENCRYPTION_CONFIG}}}]}}
etcd: {{local: {{extraArgs: [{{name: initial-cluster, value: '{}'}}, {{name: election-timeout, value: '5000'}}]}}}}
",
            number + 1,
            self.name,
            peers.collect::<Vec<_>>().join(",")
        );
        self.write(&format!("{HOME}/kubeadm.yaml"), &config);
        for phase in ["certs all", "etcd local", "control-plane all", "kubeconfig all"] {
            self.run(&format!("kubeadm init phase {phase} --config=kubeadm.yaml")).succeeds();
        }

        // A kubelet would have written these files.
        for file in ["config.yaml", "kubeadm-flags.env", "pki/kubelet.crt"] {
            self.write(&format!("/var/lib/kubelet/{file}"), self.name);
        }
    }

    /// Runs the commands of one section of the manual. `systemctl` starts the server as a plain process.
    fn follow(&mut self, heading: &str, skipped: &str) {
        let section = MANUAL.split_once(heading).unwrap().1.split("\n#").next().unwrap();
        let shipped = format!("{}/packaging/distributions", env!("CARGO_MANIFEST_DIR"));

        for command in section.lines().filter_map(|line| line.strip_prefix("       ")) {
            if command.starts_with("systemctl enable --now") {
                self.quorate = Some(self.spawn("quorate", "quorate server"));
                self.wait_for("quorate status --output json | grep -q cluster_id");
            } else if !command.contains(skipped) {
                let ran = self.run(&command.replace("/usr/share/quorate", &shipped));
                println!("{}# {command}\n{}{}", self.name, ran.succeeds(), ran.err);

                // The drill says how many nodes still lack their files.
                let is_incomplete = self.name != "cp3" && ran.err.contains("of the 3 control plane nodes");
                assert_eq!(ran.err.matches("warning").count(), usize::from(is_incomplete), "{ran:#?}");
            }
        }
    }

    /// Runs this machine's commands from the steps of a restore.
    fn follow_steps(&self, out: &str) {
        let steps = self.read(&format!("{HOME}/{out}/STEPS.txt"));
        let after = |text: &str, title: &str| text.split_once(title).unwrap_or_else(|| panic!("{steps}")).1.to_owned();

        let mut for_files = after(&steps, &format!("Files of {},", self.name));
        if self.path("/etc/kubernetes").exists() {
            for_files = after(&for_files, "has survived");
        }

        for part in [for_files, after(&steps, &format!("On {}:", self.name))] {
            let lines = part.lines().skip(1);
            for command in lines.map_while(|line| line.strip_prefix("      ")) {
                self.run(command).succeeds();
            }
        }
    }
}

fn set_encryption_keys(machines: &[Machine], names: &[&str]) {
    let keys: Vec<String> = names.iter().map(|name| format!("{{name: {name}, secret: '{name:A<43}='}}")).collect();
    let config = format!(
        "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\n\
         resources: [{{resources: [secrets], providers: [{{aescbc: {{keys: [{}]}}}}]}}]\n",
        keys.join(", ")
    );
    for machine in machines {
        machine.write(ENCRYPTION_CONFIG, &config);
    }
}

/// Starts or restarts etcd and the API server on every machine.
fn start_control_plane(machines: &mut [Machine]) {
    for machine in machines.iter_mut() {
        machine.processes.clear();
        machine.start_pod("etcd");
    }
    for machine in machines {
        machine.wait_for(
            "cd /etc/kubernetes/pki/etcd && \
             etcdctl --cacert ca.crt --cert healthcheck-client.crt --key healthcheck-client.key get key",
        );
        machine.start_pod("kube-apiserver");
        machine.wait_for("kubectl get --raw /readyz");
    }
}

fn restore_everywhere(machines: &mut [Machine], out: &str) {
    let source = machines[0].path(&format!("{HOME}/{out}"));
    for machine in machines.iter_mut() {
        machine.processes.clear();
    }
    for machine in &machines[1..] {
        copy_dir(&source, &machine.path(&format!("{HOME}/{out}")));
    }
    for machine in machines.iter() {
        machine.follow_steps(out);
    }
    start_control_plane(machines);
}

fn set_up_backups(machines: &mut [Machine], s3: &str, mut token: Option<String>) -> String {
    for machine in machines {
        machine.write("/etc/quorate/s3.yaml", s3);
        if let Some(token) = &token {
            machine.write("/etc/quorate/token", token);
        }
        machine.follow("## Back up kubeadm's etcd", if token.is_some() { "openssl" } else { "\n" });
        token = Some(machine.read("/etc/quorate/token"));
    }
    token.unwrap()
}

#[test]
fn the_bucket_and_the_token_bring_back_a_control_plane() {
    const SECRETS: &str = "kubectl get secrets -o go-template='{{range .items}}{{.data.value | base64decode}} {{end}}'";
    let Some(programs) = find_programs() else { return };
    let Some(network) = Network::new(3) else { return };
    let store = Store::start();
    network.share_loopback(store.endpoint().trim_start_matches("http://").parse().unwrap());
    let new_machines = || -> Vec<Machine> { (0..3).map(|number| Machine::new(&network, number, &programs)).collect() };

    let mut machines = new_machines();
    for (number, machine) in machines.iter().enumerate() {
        network.add_default_route(number);
        if number > 0 {
            for file in ["ca.crt", "ca.key", "sa.key", "sa.pub", "etcd/ca.crt", "etcd/ca.key"] {
                let path = format!("/etc/kubernetes/pki/{file}");
                machine.write(&path, &machines[0].read(&path));
            }
        }
        machine.run_kubeadm(number);
    }
    set_encryption_keys(&machines, &["first"]);
    start_control_plane(&mut machines);

    // Without the shipped file, the commands lead to it.
    machines[0].run("quorate backup").exits(6, &["kubeadm.yaml"]);
    let s3 = format!(
        "bucket: backups\nfolder: prod\naccess-key: {ACCESS_KEY}\nsecret-key: '{SECRET_KEY}'\nendpoint: {}\n",
        store.endpoint()
    );
    let token = set_up_backups(&mut machines, &s3, None);

    machines[0].wait_for("kubectl create secret generic a --from-literal=value=before");
    machines[0].wait_for("kubectl create serviceaccount robot");
    let robot = machines[0].wait_for("kubectl create token robot --duration=2h");
    let kubeconfigs = ["admin.conf", "kubelet.conf"].map(|name| machines[1].read(&format!("/etc/kubernetes/{name}")));
    let before_rotation = machines[0].wait_for("date +%Y-%m-%dT%H:%M:%S.%3NZ");

    // That time is only exact if the next write is recorded live, which etcd's restart could prevent.
    machines[0].wait_for("kubectl create configmap next");
    machines[0].wait_for("quorate etcd-snapshot get s3://backups/prod/ /registry/configmaps/default/next >/dev/null");

    // Rotate the key as Kubernetes' documentation does, and drop the old key.
    set_encryption_keys(&machines, &["second", "first"]);
    start_control_plane(&mut machines);
    machines[0].wait_for("kubectl get secrets -A -o json | kubectl replace -f -");
    set_encryption_keys(&machines, &["second"]);
    machines[0].wait_for("kubectl create secret generic b --from-literal=value=after");
    for machine in &machines {
        machine.wait_for("quorate backup --name rotated");
    }
    machines[0].wait_for("kubectl create secret generic c --from-literal=value=last");
    let last_write = "etcd-snapshot get s3://backups/prod/ /registry/secrets/default/c";
    machines[0].wait_for(&format!("quorate {last_write} >/dev/null"));

    drop(machines);
    let mut machines = new_machines();
    machines[0].write(&format!("{HOME}/token"), &token);
    machines[0].write(&format!("{HOME}/s3.yaml"), &s3);
    machines[0].follow("### Recover kubeadm on new machines", "\n");
    println!("{}", machines[0].read(&format!("{HOME}/restored/STEPS.txt")));
    restore_everywhere(&mut machines, "restored");

    assert_eq!(machines[2].wait_for(SECRETS), "before after last ");
    for (kubeconfig, user) in kubeconfigs.iter().zip(["kubernetes-admin", "system:node:cp2"]) {
        machines[0].write(&format!("{HOME}/old.conf"), kubeconfig);
        assert!(machines[0].wait_for("kubectl --kubeconfig old.conf auth whoami").contains(user));
    }
    let with_token =
        "--kubeconfig /dev/null -s https://10.77.0.3:6443 --certificate-authority /etc/kubernetes/pki/ca.crt";
    let user = machines[0].wait_for(&format!("kubectl {with_token} --token {} auth whoami", robot.trim()));
    assert!(user.contains("system:serviceaccount:default:robot"), "{user}");

    set_up_backups(&mut machines, &s3, Some(token));
    machines[0].wait_for("quorate status");

    let earlier = machines[0].run(&format!("quorate restore --to {} --members-out earlier", before_rotation.trim()));
    earlier.succeeds();
    restore_everywhere(&mut machines, "earlier");
    assert_eq!(machines[1].wait_for(SECRETS), "before ");
    machines[0].wait_for("quorate backup --name afterwards && quorate status");
}
