//! RKE2's page "Backup and Restore", in its own order, with quorate's name, paths and unit. `datastore::history` covers
//! its last section, in which an external database is restored from a dump.

use quorate_base::error::ErrorCode;

use crate::install::machine::Machine;
use crate::kit::s3::{ACCESS_KEY, BUCKET, SECRET_KEY, Store};
use crate::kit::{Network, Ran, eventually, network};

const DB: &str = "/var/lib/quorate/server/db";
const TOKEN_FILE: &str = "/var/lib/quorate/server/token";
const READ_CA: &str = "cat /var/lib/quorate/server/tls/etcd/server-ca.crt";
const START: &str = "systemctl start quorate-server";
const STOP: &str = "systemctl stop quorate-server";

#[test]
fn backup_and_restore_page_works_as_typed() {
    let Some(network) = Network::new(3) else { return };
    let Some(machines) = Machine::boot_all(&network, 3) else { return };
    let store = network::inside(Some(&network.namespace(0)), Store::start);

    install(&machines, &network);
    let snapshot = creating_snapshots(&machines[0]);
    cluster_reset(&machines);
    restoring_to_existing_nodes(&machines, &snapshot);
    restoring_to_new_nodes(&machines, &snapshot);
    s3_support(&machines, &store);
    snapshot_configuration(&machines[0]);
    backup_with_sqlite(&machines[2]);
}

/// Sets the servers up as RKE2's guide to high availability does, with the token that the first server generates.
fn install(machines: &[Machine], network: &Network) {
    for (number, machine) in machines.iter().enumerate() {
        let role = if number == 0 {
            "cluster-init: true".to_owned()
        } else {
            let token = machines[0].must(&format!("cat {TOKEN_FILE}"));
            format!("server: https://{}:9345\ntoken: {token}", network.address(0))
        };

        machine.must("apt-get install -y /dist/quorate_*.deb");
        let settings = format!("node-name: node{}\nnode-ip: {}\n{role}\n", number + 1, network.address(number));
        machine.write("/etc/quorate/config.yaml.d/10-node.yaml", &settings);
        machine.must("systemctl enable --now quorate-server");
    }
    assert_cluster_has(machines, "");
}

#[track_caller]
fn assert_cluster_has(machines: &[Machine], value: &str) {
    for machine in machines {
        machine.wait_for_voters(machines.len());
        assert_eq!(machine.get("key"), value);
    }
}

fn on_all(machines: &[Machine], command: &str) {
    for machine in machines {
        machine.must(command);
    }
}

#[track_caller]
fn assert_can_be_restarted(ran: &Ran) {
    ran.succeeds();
    let said = ran.err.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(said.contains(&format!("quorate can be restarted without the flags: {START}")), "{}", ran.err);
}

fn save(machine: &Machine, arguments: &str) {
    // A server may still be restarting its etcd for the timing of a cluster.
    let command = format!("quorate etcd-snapshot save {arguments}");
    eventually(&command, || (machine.run(&command).code == Some(0)).then_some(()));
}

/// Returns the path of the snapshot, in which `key` is `saved`.
fn creating_snapshots(first: &Machine) -> String {
    let settings = first.must("quorate server --print-config");
    for default in ["etcd-disable-snapshots: false", "schedule-cron: '0 */12 * * *'", "etcd-snapshot-retention: 5"] {
        assert!(settings.contains(default), "{settings}");
    }

    first.must("quorate etcdctl put key saved");
    save(first, "--name pre-upgrade-snapshot");
    first.must(&format!("ls {DB}/snapshots/pre-upgrade-snapshot-* | tail -n 1")).trim().to_owned()
}

fn cluster_reset(machines: &[Machine]) {
    let (first, others) = machines.split_first().unwrap();
    first.must("quorate etcdctl put key later");
    on_all(others, STOP);

    first.must(STOP);
    assert_can_be_restarted(&first.run("quorate server --cluster-reset"));
    first.must(START);
    assert_cluster_has(&machines[..1], "later");

    on_all(others, START);
    assert_cluster_has(machines, "later");
}

fn restoring_to_existing_nodes(machines: &[Machine], snapshot: &str) {
    let (first, others) = machines.split_first().unwrap();
    let restore = format!("quorate server \\\n  --cluster-reset \\\n  --cluster-reset-restore-path={snapshot}");
    let old_dirs = || first.must(&format!("ls -d {DB}/etcd-old-*")).lines().count();
    let before = old_dirs();

    on_all(machines, STOP);
    assert_can_be_restarted(&first.run(&restore));
    assert_eq!(old_dirs(), before + 1);
    assert_eq!(first.must(&format!("stat -c %s {DB}/reset-flag")), "0\n");
    first.run(&restore).fails(ErrorCode::ResetFlag, &[]);

    first.must(START);
    first.must(&format!("test ! -e {DB}/reset-flag"));
    assert_eq!(first.must(&format!("stat -c %U /proc/{}", first.etcds()[0])), "quorate\n");

    on_all(others, &format!("rm -rf {DB}"));
    on_all(others, START);
    assert_cluster_has(machines, "saved");
}

fn restoring_to_new_nodes(machines: &[Machine], snapshot: &str) {
    let (first, others) = machines.split_first().unwrap();
    let ca = first.must(READ_CA);
    let token = first.must(&format!("cp {snapshot} /root/snapshot && cp {TOKEN_FILE} /root/token && cat /root/token"));
    on_all(machines, &format!("{STOP} && rm -rf /var/lib/quorate"));

    // The page lacks the backslash before `--token`, so the shell runs that line as a separate command.
    let pasted = first.run(&format!(
        "{STOP}\nquorate server \\\n  --cluster-reset \\\n  --cluster-reset-restore-path=/root/snapshot\n  --token={token}"
    ));
    assert_ne!(first.must(READ_CA), ca);
    let (_, warning) = pasted.err.split_once("WARNING").unwrap_or_else(|| panic!("{pasted:#?}"));
    for command in warning.lines().filter_map(|line| line.strip_prefix("    ")) {
        first.must(&command.replace("=FILE", "=/root/token"));
    }
    assert_eq!(first.must(READ_CA), ca);

    on_all(machines, START);
    assert_cluster_has(machines, "saved");
    for machine in others {
        assert_eq!(machine.must(READ_CA), ca);
    }
}

fn s3_support(machines: &[Machine], store: &Store) {
    let first = &machines[0];
    // The page relies on the default endpoint, which is AWS.
    first.write("/etc/quorate/config.yaml.d/20-s3.yaml", &format!("etcd-s3-endpoint: {}\n", store.endpoint()));
    first.must("systemctl reload quorate-server");
    first.must("quorate etcdctl put key uploaded");

    let flags = format!("--s3 --s3-bucket={BUCKET} --s3-access-key={ACCESS_KEY} --s3-secret-key='{SECRET_KEY}'");
    save(first, &flags);
    let uploaded = first.must(&format!("quorate etcd-snapshot ls {flags} | grep s3://"));
    let name = uploaded.split_whitespace().next().unwrap();
    assert_eq!(store.objects(""), [name]);
    first.must("quorate etcdctl put key later");

    on_all(machines, STOP);
    first.must(&format!("rm {DB}/snapshots/{name}"));
    let flags = flags.replace("--s3", "--etcd-s3");
    assert_can_be_restarted(
        &first.run(&format!("quorate server --cluster-reset --cluster-reset-restore-path={name} {flags}")),
    );
    first.must(START);
    assert_cluster_has(&machines[..1], "uploaded");
}

fn snapshot_configuration(first: &Machine) {
    let options = "etcd-snapshot-schedule-cron: '* * * * *'\netcd-snapshot-retention: 2\n\
                   etcd-snapshot-dir: /srv/snapshots\netcd-snapshot-compress: true\n";
    first.write("/etc/quorate/config.yaml.d/30-snapshots.yaml", options);
    first.must(STOP);
    assert_can_be_restarted(&first.run("QUORATE_CLUSTER_RESET=true quorate server"));
    first.must(START);

    let names = |base: &str| -> Vec<String> {
        let listed = first.must("quorate etcd-snapshot ls -d /var/lib/quorate");
        listed.split_whitespace().filter(|word| word.starts_with(base)).map(str::to_owned).collect()
    };
    eventually("a scheduled snapshot", || names("etcd-snapshot-").pop());
    first.write("/etc/quorate/config.yaml.d/40-off.yaml", "etcd-disable-snapshots: true\n");
    first.must("systemctl restart quorate-server");

    for (base, flag) in [("on-demand-", ""), ("etcd-snapshot-", "--name etcd-snapshot")] {
        (0..2).for_each(|_| save(first, flag));
        let newest = names(base).pop().unwrap();
        first.must(&format!("quorate etcd-snapshot prune {flag} --etcd-snapshot-retention 1"));
        assert_eq!(names(base), [newest.as_str()]);
        first.must(&format!("test -s /srv/snapshots/{newest} && echo {newest} | grep -q zst$"));
    }
}

fn backup_with_sqlite(machine: &Machine) {
    machine.write("/etc/quorate/config.yaml.d/10-node.yaml", "datastore-endpoint: sqlite://\n");
    machine.must(&format!("rm -rf /var/lib/quorate && {START}"));
    machine.must("quorate etcdctl put key copied");
    machine.must(&format!("{STOP} && cp -a {DB} {TOKEN_FILE} /root/"));

    machine.must("rm -rf /var/lib/quorate && mkdir -p /var/lib/quorate/server");
    machine.must(&format!("cp -a /root/db /root/token /var/lib/quorate/server/ && {START}"));
    assert_eq!(machine.get("key"), "copied");
}
