//! The commands of README.md and of the pages that a newcomer reads first, as they are typed.

use std::fs;
use std::process::{Command, Stdio};

use crate::install::machine::Machine;
use crate::kit::s3::Store;
use crate::kit::{Etcd, Node, Ran};
use crate::pages::{assert_released_links_work, broken_links, commands_of_section as commands};

/// What is typed on an installed server, in this order.
const TYPED: [(&str, &str); 9] = [
    ("docs/start/single-server.md", "Start a single server"),
    ("docs/reference/configuration.md", "Configuration"),
    ("docs/backup/snapshots.md", "Snapshots"),
    ("README.md", "Take snapshots"),
    ("README.md", "Reset or restore a server"),
    ("docs/recover/restore.md", "Restore a single server"),
    ("docs/operate/tokens-and-certificates.md", "The cluster token"),
    ("docs/operate/tokens-and-certificates.md", "Rotate the token"),
    ("docs/reference/commands.md", "Commands"),
];

#[test]
fn what_the_pages_say_about_installing_works_word_by_word() {
    let Some(machine) = Machine::boot() else { return };
    machine.must("mkdir -p /clone/target && ln -s /dist /clone/target/dist");
    let follow = |place: &str, page: &str, heading: &str, only: &str| {
        // What is made in the clone is there.
        let typed = |command: &&String| !command.starts_with("make ") && command.contains(only);
        for command in commands(page, heading).iter().filter(typed) {
            machine.must(&format!("cd {place} && {command}"));
        }
    };
    follow("/clone", "README.md", "Run it as a service", "");
    machine.must("echo a-password-of-ones-own >/etc/quorate/new-token");
    for (page, heading) in TYPED {
        follow("/clone", page, heading, "");
    }
    assert_eq!(broken_links(&machine.tree.root().join("usr/share/doc/quorate")), Vec::<String>::new());
    assert_released_links_work(&machine.tree.root().join("usr/share/doc/quorate/docs"));
    machine.must("test -s /usr/share/doc/quorate/manual/recover/lost-servers.html");
    follow("/dist", "docs/start/install.md", "Uninstall", "apt-get");

    follow("/dist", "docs/start/install.md", "With the tarball", "");
    follow("/dist", "docs/start/single-server.md", "Start a single server", "");
    assert_eq!(broken_links(&machine.tree.root().join("dist")), Vec::<String>::new());
    follow("/dist", "docs/start/install.md", "Uninstall", "quorate-uninstall.sh");
    follow("/dist", "docs/start/install.md", "With the package", "");
    follow("/dist", "docs/start/single-server.md", "Start a single server", "");
}

#[test]
fn what_it_says_about_trying_works() {
    let (made, typed): (Vec<_>, Vec<_>) =
        commands("README.md", "Quick start").into_iter().partition(|line| line.starts_with("make "));
    // The continuous integration makes the same.
    assert!(made.len() == 1 && made[0].starts_with("make run"));
    let mut node = Node::new(&Etcd::usual());
    node.data_dir = node.dir.path().join("data");
    node.start_ready();
    let built = node.dir.path().join("target/quick");
    fs::create_dir_all(&built).unwrap();
    std::os::unix::fs::symlink(&node.executable, built.join("quorate")).unwrap();
    let script: Vec<_> = typed.into_iter().filter(|line| !line.starts_with("INFO ")).collect();
    let script = format!("set -e\n{}", script.join("\n"));
    let mut command = Command::new("sh");
    command.args(["-c", &script]).current_dir(node.dir.path()).stdin(Stdio::null());
    let ran = Ran::of(&command.output().unwrap());
    assert!(ran.succeeds().ends_with("\n/app/greeting\nhello\n"), "{ran:?}");
    node.stop();
}

#[test]
fn what_is_said_about_another_machine_works() {
    let mut node = Node::new(&Etcd::usual()).listening();
    node.start_ready();
    let elsewhere = tempfile::tempdir().unwrap();
    let token = node.quorate(&["token", "show"]).succeeds().to_owned();
    fs::write(elsewhere.path().join("token"), token).unwrap();
    std::os::unix::fs::symlink(&node.executable, elsewhere.path().join("quorate")).unwrap();
    for command in commands("docs/reference/commands.md", "From another machine") {
        let command = command.replace("https://10.0.0.5:9345", &node.control_url());
        let path = format!("{}:/usr/bin:/bin", elsewhere.path().display());
        let ran = Command::new("sh").args(["-c", &command]).env("PATH", path).current_dir(elsewhere.path()).output();
        Ran::of(&ran.unwrap()).succeeds();
    }
    node.stop();
}

#[test]
fn what_is_said_about_object_storage_works() {
    let store = Store::start();
    // The short timeout is for tests of faults: on a busy machine the store needs longer to join parts.
    let mut node = Node::new(&Etcd::usual()).config(&store.config().replace("etcd-s3-timeout: 2s\n", ""));
    node.start_ready();
    let path = node.dir.path().join("bin");
    fs::create_dir_all(&path).unwrap();
    std::os::unix::fs::symlink(&node.executable, path.join("quorate")).unwrap();
    let mut command = Command::new("sh");
    let script = commands("docs/backup/s3.md", "Snapshots in object storage").join("\n");
    command.args(["-c", &format!("set -e\n{script}")]).stdin(Stdio::null());
    command.env("PATH", format!("{}:/usr/bin:/bin", path.display()));
    command.env("QUORATE_DATA_DIR", &node.data_dir).env("QUORATE_CONFIG", node.config_path());
    let ran = Ran::of(&command.output().unwrap());
    assert!(ran.succeeds().contains("s3://backups/prod/before-upgrade-node-"), "{ran:?}");
    node.stop();
}
