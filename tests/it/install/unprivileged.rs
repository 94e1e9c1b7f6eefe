//! The package runs without root, with the commands that the manual prints.

use crate::install::machine::Machine;

/// Returns the indented blocks in the manual's page on running without root.
fn documented_blocks() -> Vec<String> {
    let page = include_str!("../../../docs/operate/without-root.md");
    let blocks = page.split("\n\n").filter(|block| block.starts_with("    "));
    blocks.map(|block| block.lines().flat_map(|line| [&line[4..], "\n"]).collect()).collect()
}

#[test]
fn existing_server_switches_to_an_ordinary_user() {
    let Some(machine) = Machine::boot() else { return };
    machine.must("apt-get install -y /dist/quorate_*.deb");
    machine.write("/etc/quorate/token", "7f3a9c2e51b8d0467f3a9c2e51b8d046");
    machine.must("chmod 600 /etc/quorate/token && echo 'token-file: /etc/quorate/token' >>/etc/quorate/config.yaml");
    machine.must("systemctl enable --now quorate-server && quorate etcdctl put key good");

    let blocks = documented_blocks();
    let [drop_in, switch, status] = blocks.as_slice() else { panic!("{blocks:?}") };
    machine.write("/etc/systemd/system/quorate-server.service.d/user.conf", drop_in);
    machine.must(&format!("set -e\n{switch}"));

    let process = machine.must(&format!("grep -E '^(Uid|CapEff)' /proc/{}/status", machine.main_pid()));
    assert!(!process.contains("Uid:\t0") && process.contains("CapEff:\t0000000000000000"), "{process}");

    machine.must(status);
    let as_user = |command: &str| machine.must(&status.replace("status", command));
    machine.must("systemctl reload quorate-server");
    for command in [
        "doctor",
        "certificate rotate-ca",
        "certificate rotate-ca --drop-old",
        "certificate client app",
        "rolling-restart",
        "backup --name good",
        "etcdctl put key bad",
    ] {
        as_user(command);
    }
    machine.must("apt-get install --reinstall -y /dist/quorate_*.deb && systemctl stop quorate-server");

    assert_ne!(machine.run("quorate restore good --yes").code, Some(0));
    as_user("restore good --yes");
    machine.must("systemctl start quorate-server");
    assert_eq!(machine.get("key"), "good");
    assert_eq!(machine.must("find /var/lib/quorate ! -user quorate"), "");
}
