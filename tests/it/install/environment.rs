//! Commands use the settings that systemd gives the service through its environment files.

use quorate_base::error::ErrorCode;

use crate::install::machine::Machine;
use crate::kit::s3::{ACCESS_KEY, SECRET_KEY, Store};
use crate::kit::{Network, network};

const DEFAULTS: &str = "/etc/default/quorate-server";
const SERVER_ENV: &str = "/etc/quorate/server.env";
const OVERRIDE: &str = "/etc/systemd/system/quorate-server.service.d/override.conf";

#[test]
fn commands_use_the_settings_of_the_service() {
    let Some(network) = Network::new(1) else { return };
    let Some(machines) = Machine::boot_all(&network, 1) else { return };
    let machine = &machines[0];
    let store = network::inside(Some(&network.namespace(0)), Store::start);

    machine.must("apt-get install -y /dist/quorate_*.deb");
    machine.write(
        "/srv/quorate.yaml",
        &(store.config_without("-key") + "data-dir: /srv/from-config\nnode-ip: 10.77.0.1\n"),
    );
    machine.write(DEFAULTS, "QUORATE_CONFIG=/srv/quorate.yaml\r\nQUORATE_DATA_DIR=/srv/earlier\r\n");
    let variables = format!(
        "# Keys\n QUORATE_DATA_DIR = srv/x\nAWS_ACCESS_KEY_ID={ACCESS_KEY}\nAWS_SECRET_ACCESS_KEY='{SECRET_KEY}'\n\
         export QUORATE_NODE_NAME=ignored\n# \\\nQUORATE_TLS_SAN=by.version\nQUORATE_ON_EVENT=\"true \\$1\" a\\\nb # c\n"
    );
    machine.write(SERVER_ENV, &variables);
    machine.must("systemctl start quorate-server");

    assert_settings_agree(machine);
    assert_etcdctl_gets_no_proxy(machine, &variables);
    assert_restores_reach_the_service(machine);
    assert_operations_are_not_inherited(machine, &variables);
    assert_other_settings_are_noticed(machine);
}

fn setting(machine: &Machine, command: &str, name: &str) -> String {
    let printed = machine.must(&format!("{command} --print-config"));
    printed.lines().find_map(|line| line.strip_prefix(&format!("{name}: "))).unwrap().to_owned()
}

fn assert_settings_agree(machine: &Machine) {
    for (command, expected) in [
        ("quorate server", format!("/srv/x  # {SERVER_ENV}:2")),
        ("quorate server --config /srv/quorate.yaml", format!("/srv/x  # {SERVER_ENV}:2")),
        ("QUORATE_DATA_DIR=/srv/y quorate server", "/srv/y  # environment QUORATE_DATA_DIR".into()),
        ("quorate server -d /srv/z", "/srv/z  # command line --data-dir".into()),
        ("quorate server --config /etc/quorate/config.yaml", "/var/lib/quorate  # default".into()),
    ] {
        assert_eq!(setting(machine, command, "data-dir"), expected, "{command}");
    }

    // The installed systemd is the reference for the syntax.
    let of_service = machine.must(&format!("tr '\\0' '\\n' </proc/{}/environ", machine.main_pid()));
    let variable = |name: &str| of_service.lines().find_map(|line| line.strip_prefix(&format!("{name}=")));
    let printed = |name| setting(machine, "quorate server", name);
    assert!(printed("on-event").starts_with(&format!("'{}'", variable("QUORATE_ON_EVENT").unwrap())));
    assert_eq!(printed("tls-san").contains("by.version"), variable("QUORATE_TLS_SAN").is_some());
    assert_eq!(printed("node-name").contains("ignored"), variable("QUORATE_NODE_NAME").is_some());
}

fn assert_etcdctl_gets_no_proxy(machine: &Machine, variables: &str) {
    machine.write(SERVER_ENV, &format!("{variables}HTTPS_PROXY=http://127.0.0.1:9\n"));
    machine.must("quorate etcdctl endpoint health --cluster");
    machine.write(SERVER_ENV, variables);
}

fn assert_restores_reach_the_service(machine: &Machine) {
    machine.must("quorate etcdctl put key good");
    machine.must("quorate backup --name good && rm /srv/x/server/db/snapshots/good-*");
    machine.write("/root/cluster.yml", "nodes: [{address: 10.77.0.1, role: [etcd]}]\n");

    for restore in [
        "quorate server --cluster-reset --cluster-reset-restore-path=good",
        "quorate restore good --yes",
        "quorate etcd snapshot-restore --name good --config /root/cluster.yml --yes",
    ] {
        machine.must("quorate etcdctl put key bad");
        machine.must(&format!("systemctl stop quorate-server && cd /root && {restore}"));
        machine.must("systemctl start quorate-server");
        assert_eq!(machine.get("key"), "good", "{restore}");
    }
    machine.must("test ! -e /var/lib/quorate/server && test ! -e /srv/from-config && test ! -e /root/srv");
}

fn assert_operations_are_not_inherited(machine: &Machine, variables: &str) {
    machine.must("quorate etcdctl put key newest");
    machine.must("systemctl stop quorate-server");

    machine.write(SERVER_ENV, &format!("{variables}QUORATE_CLUSTER_RESET_RESTORE_PATH=good\n"));
    machine.run("quorate server --cluster-reset").exits(0, &["QUORATE_CLUSTER_RESET_RESTORE_PATH"]);
    machine.write(SERVER_ENV, variables);

    machine.must("systemctl start quorate-server");
    assert_eq!(machine.get("key"), "newest");
}

fn assert_other_settings_are_noticed(machine: &Machine) {
    // A user who cannot read the files is only told so by a reset or a restore.
    machine
        .must("systemctl stop quorate-server && cd /etc/quorate && chmod 755 . config.yaml.d && install -m 644 /dev/null config.yaml");
    let as_user = |command: &str| machine.run(&format!("runuser -u nobody -- quorate {command} -d /tmp/own")).err;
    assert!(!as_user("etcd-snapshot ls").contains(SERVER_ENV));
    for command in ["server --cluster-reset", "restore /tmp/none --yes"] {
        let said = as_user(command);
        assert!(said.contains(SERVER_ENV), "{command}: {said}");
    }

    // The service does not read the files that its unit leaves out.
    machine.write(OVERRIDE, "[Service]\nEnvironmentFile=\n");
    machine.must("systemctl daemon-reload && systemctl start quorate-server");
    machine.must("test -d /var/lib/quorate/server/db/etcd/member && systemctl stop quorate-server");
    machine
        .run("quorate server --cluster-reset")
        .fails(ErrorCode::InvalidConfiguration, &["/var/lib/quorate", "/srv/x"]);

    // Commands never apply the unit's own settings, so a reset refuses to guess.
    machine.must(&format!("rm {DEFAULTS} {SERVER_ENV}"));
    machine.write(OVERRIDE, "[Service]\nEnvironment=QUORATE_DATA_DIR=/srv/x\n");
    machine.run("quorate server --cluster-reset").fails(ErrorCode::InvalidConfiguration, &[OVERRIDE, "/srv/x"]);
    machine.must("quorate server --cluster-reset --dry-run -d /srv/x");

    // An environment file overrides the unit's variables, but not its flags.
    let reset = "quorate server --cluster-reset --dry-run";
    machine.write(DEFAULTS, "QUORATE_DATA_DIR=/var/lib/quorate\n");
    machine.must(reset);
    machine.write(OVERRIDE, "[Service]\nExecStart=\nExecStart=/usr/bin/quorate server -d /srv/x\n");
    machine.run(reset).fails(ErrorCode::InvalidConfiguration, &[OVERRIDE, "/srv/x"]);

    // The flags may come from variables and specifiers.
    machine.write(DEFAULTS, "DIR=/srv/x\nOPTIONS=--debug --data-dir /srv/x\n");
    let command = |flags: &str| format!("[Service]\nExecStart=\nExecStart=/usr/bin/quorate server {flags}\n");
    for flags in ["--data-dir $DIR", "--data-dir=${DIR}", "$OPTIONS"] {
        machine.write(OVERRIDE, &command(flags));
        machine.run(reset).fails(ErrorCode::InvalidConfiguration, &[OVERRIDE, "/srv/x"]);
    }
    machine.write(OVERRIDE, &command("--data-dir %S/quorate"));
    let accepted = machine.run(reset);
    accepted.exits(0, &[]);
    assert!(!accepted.err.contains(OVERRIDE), "{}", accepted.err);
    machine.write(DEFAULTS, "QUORATE_DATA_DIR=/var/lib/quorate\n");

    // A value that only systemd can expand may name any directory.
    for flags in ["--data-dir /var/lib/quorate%m", "--config /etc/quorate/%H.yaml"] {
        machine.write(DEFAULTS, "");
        machine.write(OVERRIDE, &command(flags));
        machine.run(reset).fails(ErrorCode::InvalidConfiguration, &[OVERRIDE, "--data-dir"]);
    }
    machine.write(DEFAULTS, "QUORATE_DATA_DIR=/var/lib/quorate\n");

    // A wrapper script is only refused if it names another directory.
    machine.write(OVERRIDE, "[Service]\nExecStart=\nExecStart=/srv/start\n");
    machine.write("/srv/start", "#!/bin/sh\nexec quorate server --data-dir /srv/x\n");
    machine.run(reset).fails(ErrorCode::InvalidConfiguration, &[OVERRIDE, "/srv/x"]);
    machine.write("/srv/start", "#!/bin/sh\nexec quorate server\n");
    machine.run(reset).exits(0, &["/srv/start"]);

    // A further environment file overrides the usual files. With another configuration, that is only a warning.
    machine.write("/srv/more.env", "QUORATE_DATA_DIR=/srv/x\n");
    machine.write(OVERRIDE, "[Service]\nEnvironmentFile=/srv/more.env\n");
    machine.run(reset).fails(ErrorCode::InvalidConfiguration, &["/srv/more.env:1", "/srv/x"]);
    machine.run(&format!("{reset} --config /dev/null")).exits(0, &["/srv/more.env:1"]);

    // The configuration file that the unit names is the service's file too.
    machine.write(OVERRIDE, "[Service]\nExecStart=\nExecStart=/usr/bin/quorate server --config /srv/quorate.yaml\n");
    assert!(setting(machine, "quorate server --config /srv/quorate.yaml", "data-dir").contains(DEFAULTS));
    machine.must(&format!("rm {DEFAULTS}"));
    machine.run(reset).fails(ErrorCode::InvalidConfiguration, &[OVERRIDE, "/srv/from-config"]);
}
