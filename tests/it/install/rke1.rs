//! RKE1's page "Backups and Disaster Recovery", and Rancher's page about its backups on RKE1, each in its own order.
//! `snapshot::rke1` covers the details of `cluster.yml` and of the schedule.

use std::fs;

use quorate_base::error::ErrorCode;

use crate::install::machine::Machine;
use crate::kit::events::lines_of;
use crate::kit::s3::{ACCESS_KEY, BUCKET, SECRET_KEY, Store};
use crate::kit::{Network, TOKEN, eventually, network};

const SNAPSHOTS: &str = "/opt/rke/etcd-snapshots";

fn install(machine: &Machine) {
    machine.must("apt-get install -y /dist/quorate_*.deb");
    machine.write("/etc/quorate/token", TOKEN);
}

/// Does what `rke up` does with a `cluster.yml`, which is in the operator's home directory.
fn apply(machines: &[Machine], name: &str, cluster_yml: &str) {
    for machine in machines {
        machine.write(&format!("/root/{name}"), cluster_yml);
        machine.run(&format!("cd /root && quorate up --config {name}")).fails(ErrorCode::Usage, &["quorate server"]);

        let own = "token-file: /etc/quorate/token\netcd-user: quorate\n";
        machine.write("/etc/quorate/config.yaml", &format!("{cluster_yml}{own}"));
        machine.must("systemctl restart --no-block quorate-server");
    }

    for machine in machines {
        // This returns once the restart is complete.
        machine.must("systemctl start quorate-server");
    }
    for machine in machines {
        machine.wait_for_voters(machines.len());
    }
}

fn nodes(network: &Network, etcd: &[usize]) -> String {
    let node = |index: &usize| {
        let address = network.address(*index);
        format!("  - {{address: {address}, hostname_override: node{}, user: ubuntu, role: [etcd]}}\n", index + 1)
    };
    format!("nodes:\n{}", etcd.iter().map(node).collect::<String>())
}

/// Runs a command that `rke` would have run, in the directory of `cluster.yml`.
#[track_caller]
fn rke(machine: &Machine, arguments: &str) -> String {
    machine.must(&format!("cd /root && quorate {arguments}"))
}

fn journal(machine: &Machine) -> String {
    machine.must("journalctl --no-pager -o cat -u quorate-server")
}

fn s3_flags(store: &Store) -> String {
    let keys = format!("--access-key {ACCESS_KEY} --secret-key '{SECRET_KEY}'");
    format!("--s3 {keys} --bucket-name {BUCKET} --s3-endpoint {}", store.endpoint())
}

fn s3_settings(store: &Store) -> String {
    format!(
        "      s3backupconfig:\n        access_key: {ACCESS_KEY}\n        secret_key: \"{SECRET_KEY}\"\n        \
         bucket_name: {BUCKET}\n        region: \"\"\n        endpoint: {}\n",
        store.endpoint()
    )
}

fn has_object(store: &Store, folder: &str, base: &str) -> bool {
    store.objects(folder).iter().any(|name| name.starts_with(base))
}

#[test]
fn disaster_recovery_page_works_as_typed() {
    let Some(network) = Network::new(2) else { return };
    let Some(machines) = Machine::boot_all(&network, 2) else { return };
    let store = network::inside(Some(&network.namespace(0)), Store::start);
    let [old, new] = &machines[..] else { panic!("there are two machines") };
    machines.iter().for_each(install);

    // One-time snapshots, and the recurring snapshots with the period that the page's log shows.
    let recurring = "services:\n    etcd:\n      snapshot: true\n      creation: 1m0s\n      retention: 24h\n";
    apply(&machines[..1], "cluster.yml", &(nodes(&network, &[0]) + recurring));
    old.must("quorate etcdctl put key saved");
    rke(old, "etcd snapshot-save --config cluster.yml");
    old.must(&format!("ls {SNAPSHOTS}/rke_etcd_snapshot_*"));

    let s3 = s3_flags(&store);
    rke(old, &format!("etcd snapshot-save --config cluster.yml {s3} --name snapshot-name"));
    assert!(has_object(&store, "", "snapshot-name"));

    assert!(lines_of(&journal(old), "rolling-backups")[0].contains("creation=1m0s"));
    eventually("a recurring snapshot", || journal(old).contains("Created backup").then_some(()));
    old.must(&format!("ls {SNAPSHOTS}/etcd-snapshot-*"));

    // Recurring backups to S3.
    let backup = "services:\n  etcd:\n    backup_config:\n      interval_hours: 12\n      retention: 6\n";
    apply(&machines[..1], "cluster.yml", &(nodes(&network, &[0]) + backup + &s3_settings(&store)));
    rke(old, "etcd snapshot-save --name mysnapshot --config cluster.yml");
    assert!(has_object(&store, "", "mysnapshot"));

    // Disaster recovery, from the disk and from S3.
    old.must(&format!("rm {SNAPSHOTS}/snapshot-name*"));
    for arguments in ["--name mysnapshot".to_owned(), format!("{s3} --name snapshot-name")] {
        old.must("quorate etcdctl put key later");
        rke(old, &format!("etcd snapshot-restore --config cluster.yml {arguments}"));
        assert_eq!(old.get("key"), "saved");
    }

    // The example, in which the snapshot is carried to a new node.
    old.must("quorate etcdctl put key carried");
    rke(old, "etcd snapshot-save --name snapshot.db --config cluster.yml");
    old.must(&format!("cp {SNAPSHOTS}/snapshot.db /root/snapshot.db && systemctl stop quorate-server"));
    new.must("mkdir -p /opt/rke/etcdbackup");
    fs::copy(old.tree.root().join("root/snapshot.db"), new.tree.root().join("opt/rke/etcdbackup/snapshot.db")).unwrap();

    let edited = nodes(&network, &[1]);
    new.write("/root/cluster.yml", &edited);
    new.write("/etc/quorate/config.yaml.d/token.yaml", "token-file: /etc/quorate/token\n");
    let restore = "etcd snapshot-restore --name snapshot.db --config cluster.yml";
    new.run(&format!("cd /root && quorate {restore}")).fails(ErrorCode::Usage, &["--yes"]);
    new.must("test ! -e /var/lib/quorate/server/db/etcd/member");
    rke(new, &format!("{restore} --yes"));

    apply(&machines[1..], "cluster.yml", &edited);
    assert_eq!(new.get("key"), "carried");
    let [old_ca, new_ca] = [old, new].map(|one| one.must("cat /var/lib/quorate/server/tls/etcd/server-ca.crt"));
    assert_eq!(new_ca, old_ca);

    // A stopped server is restored from S3 in the same way.
    rke(old, &format!("etcd snapshot-restore --config cluster.yml {s3} --name snapshot-name --yes"));
    old.must("systemctl start quorate-server");
    assert_eq!(old.get("key"), "saved");
}

#[test]
fn rancher_backup_page_works_as_typed() {
    const FILE: &str = "rancher-cluster.yml";
    let Some(network) = Network::new(3) else { return };
    let Some(machines) = Machine::boot_all(&network, 3) else { return };
    let store = network::inside(Some(&network.namespace(0)), || Store::start_tls_on(network.address(0)));
    machines.iter().for_each(install);

    // Option A, in the form for RKE 0.1, and then in the current form.
    let nodes = nodes(&network, &[0, 1, 2]);
    let legacy = "services:\n  etcd:\n    snapshot: true\n    creation: 6h0s\n    retention: 24h\n";
    apply(&machines, FILE, &format!("{nodes}{legacy}"));

    let backup =
        "services:\n  etcd:\n    backup_config:\n      enabled: true\n      interval_hours: 6\n      retention: 60\n";
    let ca: String = store.ca.iter().flat_map(|pem| pem.lines()).map(|line| format!("          {line}\n")).collect();
    let more = format!("        folder: folder-name\n        custom_ca: |-\n{ca}");
    apply(&machines, FILE, &format!("{nodes}{backup}{}{more}", s3_settings(&store)));
    for machine in &machines {
        let journal = journal(machine);
        for retention in ["retention=24h0m0s", "retention=60"] {
            let is_announced = |line: &&str| line.contains("creation=6h0m0s") && line.contains(retention);
            assert!(lines_of(&journal, "rolling-backups").iter().any(is_announced), "{journal}");
        }
    }

    // Option B, on the disks and in S3.
    machines[0].must("quorate etcdctl put key saved");
    rke(&machines[0], &format!("etcd snapshot-save \\\n --name upgrade.db \\\n --config {FILE}"));
    let s3 = s3_flags(&store);
    rke(&machines[0], &format!("etcd snapshot-save --config {FILE} --name snapshot-name {s3} --folder other-folder"));
    assert!(has_object(&store, "folder-name", "upgrade.db") && has_object(&store, "other-folder", "snapshot-name"));

    // Each node has a file with the plain name, which can be copied to a safe location.
    for machine in &machines {
        machine.must(&format!("cp {SNAPSHOTS}/upgrade.db /root/copy.db && ls {SNAPSHOTS}/snapshot-name"));
        assert_eq!(machine.must("quorate etcd-snapshot get /root/copy.db key"), "saved\n");
    }
}
