//! The role for Ansible: three hosts become one cluster, a second run changes nothing, and a new configuration is
//! applied.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::json;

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

    // The inventory only has names. Each host maps its own name to 127.0.1.1, and has its default route elsewhere.
    let mut inventory = "[quorate]\n".to_owned();
    for (index, machine) in machines.iter().enumerate() {
        let name = format!("etcd-{}", index + 1);
        let _ = writeln!(inventory, "{name} ansible_user=root");
        fs::write(dir.path().join(&name), machine.leader().unwrap().to_string()).unwrap();

        let address =
            |other: usize| if other == index { "127.0.1.1".into() } else { network.address(other).to_string() };
        let hosts: String = (0..3).map(|other| format!("{} etcd-{}\n", address(other), other + 1)).collect();
        machine.must(&format!("hostname {name} && printf '{hosts}' >>/etc/hosts"));
        network.add_vpn(index);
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

/// Runs only the role's tasks for the options, on this machine, and returns the configuration file of the first host.
fn render(inventory: &str, play_vars: &str, args: &[&str]) -> Option<Result<serde_json::Value, Ran>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let program = root.join("target/tools/pypi/bin/ansible-playbook");
    if !program.exists() {
        skip("there is no Ansible (make pypi)");
        return None;
    }

    let dir = tempfile::tempdir().unwrap();
    let role = root.join("packaging/ansible/roles/quorate").display().to_string();
    let play = format!(
        "- hosts: quorate
  gather_facts: false
  vars: {{ansible_python_interpreter: '{{{{ ansible_playbook_python }}}}', {play_vars}}}
  tasks:
    - import_role: {{name: {role}, tasks_from: options.yaml}}
    - template: {{src: {role}/templates/config.yaml.j2, dest: '{{{{ playbook_dir }}}}/{{{{ inventory_hostname }}}}.yaml'}}
"
    );
    fs::write(dir.path().join("play.yaml"), play).unwrap();
    fs::write(dir.path().join("inventory.ini"), format!("[quorate]\n{inventory}\n")).unwrap();

    let mut command = Command::new(program);
    command.args(["--connection=local", "-i", "inventory.ini", "play.yaml"]).args(args).current_dir(dir.path());
    command.env("ANSIBLE_HOME", dir.path()).env("LC_ALL", "C.UTF-8").stdin(Stdio::null());
    let ran = Ran::of(&command.output().unwrap());

    let text = fs::read_to_string(dir.path().join("a.yaml"));
    Some(text.map(|text| serde_yaml::from_str(&text).unwrap()).map_err(|_| ran))
}

#[test]
fn options_follow_the_inventory_and_the_variables() {
    let public = "a ansible_host=192.0.2.1 private_ip=10.0.0.1\nb ansible_host=192.0.2.2 private_ip=10.0.0.2";
    let private = "quorate_address: '{{ private_ip }}'";
    let own_options = "quorate_config: {supervisor-port: 9445, etcd-user: etcd, node-ip: ['{{ private_ip }}']}";

    for (inventory, play_vars, args, expected) in [
        (
            "a ansible_host=fd00:9::1\nb ansible_host=fd00:9::2",
            "",
            &["--limit=a"][..],
            json!({"node-ip": "fd00:9::1", "server": ["https://[fd00:9::1]:9345", "https://[fd00:9::2]:9345"]}),
        ),
        (
            public,
            private,
            &[],
            json!({"node-ip": "10.0.0.1", "server": ["https://10.0.0.1:9345", "https://10.0.0.2:9345"]}),
        ),
        (
            public,
            own_options,
            &[],
            json!({"etcd-user": "etcd", "server": ["https://10.0.0.1:9445", "https://10.0.0.2:9445"]}),
        ),
        (public, "quorate_config: {datastore-endpoint: 'postgres://db/etcd'}", &[], json!({"server": null})),
        ("a ansible_host=localhost", "", &[], json!({"advertise-host": "localhost", "node-ip": null, "server": null})),
    ] {
        let Some(options) = render(inventory, play_vars, args) else { return };
        let options = options.unwrap();
        for (name, value) in expected.as_object().unwrap() {
            assert_eq!(options[name], *value, "{name} with {play_vars}: {options}");
        }
    }

    // The address of a host that is left out is unknown, if it comes from the play's variables.
    assert!(render(public, private, &["--limit=a"]).unwrap().unwrap_err().out.contains("all hosts"));
}
