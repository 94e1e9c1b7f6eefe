//! The role for Ansible: three hosts become one cluster, a second run changes nothing, and a new configuration is
//! applied.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::install::machine::Machine;
use crate::kit::{Network, Ran, skip};

/// Passes for ssh: enters the Debian whose name is the last argument but one.
const SSH: &str = r#"#!/bin/sh
for last; do host=$command command=$last; done
exec nsenter -t "$(cat "$(dirname "$0")/$host")" -a env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LC_ALL=C.UTF-8 sh -c "$command"
"#;

struct Playbook {
    program: PathBuf,
    dir: tempfile::TempDir,
}

impl Playbook {
    /// Gives how many tasks have changed something, on all hosts.
    #[track_caller]
    fn run(&self, more: &str) -> usize {
        let file = |name: &str| self.dir.path().join(name);
        let mut command = Command::new(&self.program);
        command.arg("-i").arg(file("inventory.ini")).args(["-e", more]).arg("packaging/ansible/site.yaml");
        command.env("ANSIBLE_SSH_EXECUTABLE", file("ssh")).env("ANSIBLE_SSH_TRANSFER_METHOD", "piped");
        command.env("ANSIBLE_HOME", self.dir.path()).env("ANSIBLE_SSH_ARGS", "").env("LC_ALL", "C.UTF-8");
        let ran = Ran::of(&command.current_dir(env!("CARGO_MANIFEST_DIR")).stdin(Stdio::null()).output().unwrap());
        let recap = ran.succeeds().split("PLAY RECAP").nth(1).unwrap();
        println!("{recap}");
        let changed = recap.split_whitespace().filter_map(|word| word.strip_prefix("changed=")?.parse::<usize>().ok());
        changed.sum()
    }
}

#[test]
fn the_role_makes_a_cluster_and_its_second_run_changes_nothing() {
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/tools/pypi/bin/ansible-playbook");
    if !program.exists() {
        return skip("there is no Ansible (make pypi)");
    }
    let Some(network) = Network::new(3) else { return };
    let Some(machines) = Machine::boot_all(&network, 3) else { return };
    let dir = tempfile::tempdir().unwrap();
    let package = fs::read_dir(machines[0].tree.root().join("dist")).unwrap().flatten().map(|entry| entry.path());
    let package = package.into_iter().find(|path| path.extension().is_some_and(|ending| ending == "deb")).unwrap();
    let mut inventory = "[quorate]\n".to_owned();
    for (index, machine) in machines.iter().enumerate() {
        let address = network.address(index).to_string();
        let _ = writeln!(inventory, "etcd-{} ansible_host={address} ansible_user=root", index + 1);
        fs::write(dir.path().join(address), machine.leader().unwrap().to_string()).unwrap();
        machine.must(&format!("hostname etcd-{}", index + 1));
    }
    let vars = format!("quorate_package={}\nquorate_token=a-token-of-three", package.display());
    let _ = writeln!(inventory, "[quorate:vars]\n{vars}");
    fs::write(dir.path().join("inventory.ini"), inventory).unwrap();
    fs::write(dir.path().join("ssh"), SSH).unwrap();
    fs::set_permissions(dir.path().join("ssh"), fs::Permissions::from_mode(0o755)).unwrap();
    let playbook = Playbook { program, dir };

    assert!(playbook.run("{}") > 0);
    machines[0].must("quorate etcdctl put a 1");
    for machine in &machines {
        assert_eq!(machine.must("quorate etcdctl get a --print-value-only"), "1\n");
    }
    assert_eq!(playbook.run("{}"), 0);
    playbook.run(r#"{"quorate_config": {"etcd-quota-backend-bytes": "4GiB"}}"#);
    // Restarted, one after the other.
    let status: serde_json::Value = serde_json::from_str(&machines[1].run("quorate status -o json").out).unwrap();
    assert_eq!(status["member"]["db_quota"], 4_u64 << 30);
}
