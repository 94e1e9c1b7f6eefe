//! docs/recover/symptoms.md and docs/operate/maintenance.md on three booted Debians with one network: what is typed
//! there is typed here, `systemctl` and `apt-get` included.

use std::thread;

use crate::cluster::disasters::{commands, commands_of};
use crate::cluster::operations;
use crate::install::machine::Machine;
use crate::kit::{Network, eventually};

/// Types the commands of a section. Those that start several servers are typed on all of them at once.
#[track_caller]
fn follow(machines: &[Machine], heading: &str) {
    run(machines, &commands(heading));
}

#[track_caller]
fn run(machines: &[Machine], commands: &[(usize, &'static str)]) {
    let starts = |(_, command): &(usize, &str)| {
        command.starts_with("systemctl start") || command.starts_with("systemctl enable")
    };
    for group in commands.chunk_by(|first, second| starts(first) && starts(second)) {
        println!("{group:?}");
        thread::scope(|scope| {
            let typed: Vec<_> =
                group.iter().map(|(node, line)| scope.spawn(move || type_command(&machines[*node], line))).collect();
            for typed in typed {
                typed.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            }
        });
    }
    has_voters(machines);
}

fn type_command(machine: &Machine, line: &str) {
    // The other servers need a moment to notice that a server is back.
    if line == "quorate status" {
        eventually("a healthy server", || (machine.run(line).code == Some(0)).then_some(()));
    } else {
        machine.must(&format!("cd /dist && {line}"));
    }
}

/// Every server sees three voters, and the data.
#[track_caller]
fn has_voters(machines: &[Machine]) {
    for machine in machines {
        machine.wait_for_voters(3);
        assert_eq!(machine.must("quorate etcdctl get a --print-value-only"), "1\n");
    }
}

#[test]
fn each_disaster_is_over_after_what_its_page_says() {
    let Some(network) = Network::new(3) else { return };
    let Some(machines) = Machine::boot_all(&network, 3) else { return };
    for (number, machine) in machines.iter().enumerate() {
        let others = if number == 0 { "cluster-init: true" } else { "server: https://10.77.0.1:9345" };
        machine.must("apt-get install -y /dist/quorate_*.deb");
        let address = network.address(number);
        machine.must(&format!(
            "printf 'node-name: node{}\\nnode-ip: {address}\\ntoken: a-token-of-three\\n{others}\\n' >>/etc/quorate/config.yaml",
            number + 1
        ));
        machine.must("systemctl enable --now quorate-server");
    }
    machines[0].must("quorate etcdctl put a 1");
    has_voters(&machines);

    machines[2].must("systemctl stop quorate-server && rm -rf /var/lib/quorate");
    follow(&machines, "One server is lost");

    machines[1].must("systemctl kill -s KILL quorate-server; systemctl stop quorate-server");
    machines[2].must("systemctl stop quorate-server && rm -rf /var/lib/quorate/server/db");
    follow(&machines, "The quorum is lost");

    for heading in ["Change the configuration", "Upgrade quorate or etcd"] {
        run(&machines, &commands_of(operations::PAGE, heading));
    }

    machines[0].must("quorate etcd-snapshot save --name before-upgrade");
    machines[1].must("quorate etcdctl put a wrong");
    follow(&machines, "Wrong data was written");

    machines[0].must("quorate etcdctl put a 0");
    machines[0].must("quorate etcd snapshot-save --name too-old");
    machines[0].must("quorate etcdctl put a 1");
    machines[0].must("quorate etcd snapshot-restore --name too-old --yes");
    follow(&machines, "Undo a restore of all servers");

    follow(&machines, "The token is lost");

    for machine in &machines {
        machine.must("systemctl stop quorate-server");
    }
    follow(&machines, "Certificates have expired");
}
