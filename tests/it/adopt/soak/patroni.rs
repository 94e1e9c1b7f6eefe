//! Debian's etcd moves in and out under Debian's Patroni, on three booted systems with real units and users. The
//! commands come from docs/migrate/etcd.md, and are typed on a terminal.

use std::fs;
use std::path::Path;
use std::thread;

use serde_json::Value;

use crate::adopt::json;
use crate::install::machine::Machine;
use crate::kit::{Network, Ran, TOKEN, copy_dir, eventually_or, skip, target};

const ETCD_DATA: &str = "/var/lib/etcd/default/member";
const PATRONI_DROP_IN: &str = "/etc/systemd/system/patroni.service.d/etcd.conf";
const QUORATE_DATA: &str = "/var/lib/quorate/server/db/etcd/member";

/// Returns the indented blocks in a section of the manual's page, as lists of lines.
fn manual_blocks(heading: &str) -> Vec<Vec<String>> {
    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/migrate/etcd.md")).unwrap();
    let section = page.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    let blocks = section.split("\n\n").filter(|block| block.starts_with("    "));
    blocks.map(|block| block.lines().map(|line| line.trim().replace("10.0.0.", "10.77.0.")).collect()).collect()
}

/// Types a command on a terminal, and answers yes to its question. The result has all output in `out`.
fn type_command(machine: &Machine, command: &str) -> Ran {
    let ran = machine.run(&format!("echo y | timeout 120 script -qec 'stty cols 80 rows 24; {command}' /dev/null"));
    println!("# {command}\n{}", ran.out);
    ran
}

/// Installs and configures etcd, Patroni and quorate on the host with this `number`, without starting them.
fn install(machine: &Machine, number: usize, packages: &Path) {
    // All copies of the test system have the same host name, which is quorate's default node name.
    machine.must(&format!("echo db{number} >/etc/hostname && hostname -F /etc/hostname"));
    copy_dir(packages, &machine.tree.root().join("packages"));
    // Otherwise, the packages would start a single-member etcd and create a PostgreSQL cluster.
    machine.must(
        "set -e
         printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
         mkdir -p /etc/postgresql-common/createcluster.d
         echo 'create_main_cluster = false' >/etc/postgresql-common/createcluster.d/patroni.conf
         DEBIAN_FRONTEND=noninteractive apt-get install -y /packages/*.deb /dist/quorate_*.deb
         rm -r /usr/sbin/policy-rc.d /packages",
    );
    let append = |path: &str, text: &str| machine.must(&format!("cat >>{path} <<'END'\n{text}\nEND"));
    let address = format!("10.77.0.{number}");
    let etcd = format!(
        "ETCD_NAME=\"db{number}\"
ETCD_LISTEN_CLIENT_URLS=\"http://{address}:2379,http://127.0.0.1:2379\"
ETCD_ADVERTISE_CLIENT_URLS=\"http://{address}:2379\"
ETCD_LISTEN_PEER_URLS=\"http://{address}:2380\"
ETCD_INITIAL_ADVERTISE_PEER_URLS=\"http://{address}:2380\"
ETCD_INITIAL_CLUSTER=\"db1=http://10.77.0.1:2380,db2=http://10.77.0.2:2380,db3=http://10.77.0.3:2380\""
    );
    append("/etc/default/etcd", &etcd);
    // Patroni keeps its default timings, and discovers the members.
    let patroni = format!(
        "scope: demo
name: db{number}
restapi: {{listen: '{address}:8008', connect_address: '{address}:8008'}}
etcd3: {{hosts: '10.77.0.1:2379,10.77.0.2:2379,10.77.0.3:2379'}}
bootstrap:
  dcs: {{ttl: 30, loop_wait: 10, retry_timeout: 10}}
  initdb: [{{encoding: UTF8}}, {{locale: C}}]
postgresql:
  listen: {address}:5432
  connect_address: {address}:5432
  data_dir: /var/lib/postgresql/demo
  bin_dir: /usr/lib/postgresql/15/bin
  use_unix_socket: true
  authentication: {{superuser: {{username: postgres}}, replication: {{username: replicator, password: secret}}}}
  parameters: {{unix_socket_directories: /var/run/postgresql}}
  pg_hba: [local all all peer, host replication replicator 10.77.0.0/24 md5]"
    );
    append("/etc/patroni/config.yml", &patroni);
    machine.write(PATRONI_DROP_IN, "[Unit]\nRequires=etcd.service\nAfter=etcd.service\n");
    machine.must("systemctl daemon-reload");
    machine.must(&format!("umask 077 && echo {TOKEN} >/etc/quorate/token"));
    append("/etc/quorate/config.yaml", &manual_blocks("Adopt a cluster")[0].join("\n"));
}

fn sql(machine: &Machine, query: &str) -> Ran {
    machine.run(&format!("cd / && runuser -u postgres -- psql -qAt -c '{query}'"))
}

fn patroni_log(machine: &Machine) -> String {
    machine.must("journalctl --no-pager -o cat -u patroni")
}

#[track_caller]
fn wait_for_output(machine: &Machine, run: impl Fn() -> Ran, expected: &str) {
    eventually_or(
        || format!("{expected}: {:?}\n{}", run(), patroni_log(machine)),
        || (run().out.trim() == expected).then_some(()),
    );
}

/// Returns Patroni's leader lock from this host's member, with its lease and its revisions.
#[track_caller]
fn leader_lock(machine: &Machine) -> Value {
    let get = || machine.run("etcdctl get /service/demo/leader -w json");
    json(&eventually_or(|| format!("{:?}", get()), || Some(get()).filter(|ran| ran.code == Some(0))))["kvs"][0].clone()
}

/// Three Patroni members, whose primary is on the first host.
struct PatroniCluster<'a> {
    machines: &'a [Machine],
    lock: Value,
    primary_start: String,
    rows: usize,
}

impl<'a> PatroniCluster<'a> {
    fn start(machines: &'a [Machine]) -> Self {
        for (machine, is_replica) in machines.iter().zip(["f", "t", "t"]) {
            machine.must("systemctl start patroni");
            wait_for_output(machine, || sql(machine, "SELECT pg_is_in_recovery()"), is_replica);
        }
        sql(&machines[0], "CREATE TABLE ledger (number int)").succeeds();
        let primary_start = sql(&machines[0], "SELECT pg_postmaster_start_time()").succeeds().to_owned();
        let lock = leader_lock(&machines[0]);
        assert!(lock["lease"].is_number(), "{lock}");
        Self { machines, lock, primary_start, rows: 0 }
    }

    /// Waits for Patroni's next renewal of its lock. Asserts that the member on `changed` serves the original lock,
    /// that the primary was never demoted, and that a new row reaches the replicas.
    #[track_caller]
    fn verify(&mut self, changed: &Machine) {
        let primary = &self.machines[0];
        let renewals = || patroni_log(primary).matches("the leader with the lock").count();
        let before = renewals();
        eventually_or(|| format!("a renewal:\n{}", patroni_log(primary)), || (renewals() > before).then_some(()));
        let log = patroni_log(primary);
        assert_eq!(leader_lock(changed), self.lock, "{log}");
        assert!(!log.to_lowercase().contains("demot"), "{log}");
        assert_eq!(sql(primary, "SELECT pg_postmaster_start_time()").succeeds(), self.primary_start, "{log}");
        self.rows += 1;
        sql(primary, &format!("INSERT INTO ledger VALUES ({})", self.rows)).succeeds();
        for machine in self.machines {
            wait_for_output(machine, || sql(machine, "SELECT count(*) FROM ledger"), &self.rows.to_string());
        }
    }
}

/// Asserts that the host's only etcd runs as `user`, and that everything in `data` belongs to that user and its group.
#[track_caller]
fn assert_runs_as(machine: &Machine, user: &str, data: &str) {
    let [pid] = &machine.etcds()[..] else { panic!("expected one etcd: {:?}", machine.etcds()) };
    assert_eq!(machine.must(&format!("stat -c %U /proc/{pid}")).trim(), user);
    machine.must(&format!("test -s {data}/snap/db"));
    assert_eq!(machine.must(&format!("find {data} -printf '%u:%g\\n' | sort -u")).trim(), format!("{user}:{user}"));
}

/// Follows the three steps under "etcd without TLS".
fn add_peer_certificate(machine: &Machine, is_last: bool) {
    let refusal = type_command(machine, "quorate adopt");
    let settings: Vec<&str> =
        refusal.out.lines().map(str::trim).filter(|line| line.starts_with("ETCD_PEER_")).collect();
    assert_eq!((refusal.code, settings.len()), (Some(4), 3), "{refusal:?}");

    // Even a restart of etcd would restart Patroni, so the first plan must name it.
    assert!(refusal.out.contains("patroni.service"), "{refusal:?}");
    let edit = "s/^Requires=etcd.service/After=quorate-server.service/";
    machine.must(&format!("sed -i '{edit}' {PATRONI_DROP_IN} && systemctl daemon-reload"));

    machine.must(&format!("echo '{}' >>/etc/default/etcd && systemctl restart etcd", settings.join("\n")));
    let recorded = type_command(machine, "quorate adopt");
    assert_eq!(recorded.code, Some(if is_last { 0 } else { 4 }), "{recorded:?}");
    assert!(recorded.out.contains("db3") && !recorded.out.contains("patroni.service"), "{recorded:?}");
}

fn take_over(machine: &Machine) {
    for command in &manual_blocks("Adopt a cluster")[1] {
        type_command(machine, command.split(" --ca-key").next().unwrap()).succeeds();
    }
    assert_runs_as(machine, "quorate", QUORATE_DATA);
    assert_ne!(type_command(machine, "systemctl start etcd").code, Some(0));
    // The ports are taken too, so check that the unit also fails while quorate is stopped.
    machine.must("systemctl stop quorate-server");
    assert_ne!(type_command(machine, "systemctl start etcd").code, Some(0));
    assert_eq!(machine.run("systemctl is-failed etcd").out, "failed\n");
    machine.must(&format!("test -f {ETCD_DATA} && timeout 120 systemctl start quorate-server"));
    type_command(machine, "systemctl mask etcd").succeeds();
}

fn give_back(machine: &Machine) {
    type_command(machine, "systemctl unmask etcd").succeeds();
    for command in &manual_blocks("Give a member back")[0] {
        type_command(machine, command).succeeds();
    }
    assert_runs_as(machine, "etcd", ETCD_DATA);
    machine.must(&format!("! test -e {QUORATE_DATA}"));
}

#[test]
#[ignore = "slow: make soak-adopt"]
fn primary_keeps_its_lock_while_debians_etcd_moves_in_and_out() {
    let packages = target().join("tools/test-packages");
    if !packages.join(".complete").exists() {
        return skip("Debian's etcd and Patroni are not in target/tools/test-packages (make soak-adopt fetches them)");
    }
    let Some(network) = Network::new(3) else { return };
    (0..3).for_each(|node| network.add_default_route(node));
    let Some(machines) = Machine::boot_all(&network, 3) else { return };
    thread::scope(|scope| {
        for (machine, number) in machines.iter().zip(1..) {
            let packages = &packages;
            scope.spawn(move || install(machine, number, packages));
        }
    });
    // A start of etcd only ends once there is a quorum.
    for command in ["systemctl start --no-block etcd", "systemctl start etcd"] {
        for machine in &machines {
            machine.must(command);
        }
    }
    assert_runs_as(&machines[0], "etcd", ETCD_DATA);
    let mut patroni = PatroniCluster::start(&machines);

    for (machine, is_last) in machines.iter().zip([false, false, true]) {
        add_peer_certificate(machine, is_last);
        patroni.verify(machine);
    }
    // The last host is already prepared, so it goes first.
    for machine in machines.iter().rev() {
        take_over(machine);
        patroni.verify(machine);
    }
    for machine in &machines {
        let status = || machine.run("quorate status");
        eventually_or(|| format!("{:?}", status()), || (status().code == Some(0)).then_some(()));
    }
    for machine in &machines {
        give_back(machine);
        patroni.verify(machine);
    }
    let members = json(&machines[0].run("etcdctl member list -w json"));
    for member in members["members"].as_array().unwrap() {
        assert!(member["peerURLs"][0].as_str().unwrap().starts_with("http://"), "{member}");
    }
}
