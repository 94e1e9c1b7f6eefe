//! DNS names for the servers of a cluster on loopback addresses. Each server runs in its own mount namespace, in which
//! `/etc/hosts` is a file of the test.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use tempfile::NamedTempFile;

use super::{Cluster, Node, skip};

/// The names of a cluster's servers, such as `node1.test`.
pub struct Dns(NamedTempFile);

impl Dns {
    /// Gives each server a name that leads to its address. Skips the test and returns `None` if mount namespaces are
    /// not allowed.
    pub fn for_cluster(cluster: &mut Cluster) -> Option<Self> {
        let dns = Self(NamedTempFile::new().unwrap());
        if !command_with_hosts(dns.0.path(), Path::new("true")).output().is_ok_and(|ran| ran.status.success()) {
            skip("mount namespaces are not allowed here");
            return None;
        }
        for node in cluster.nodes_mut() {
            node.host.hosts_file = Some(dns.0.path().to_owned());
        }
        dns.update(cluster.nodes());
        Some(dns)
    }

    /// Points the names of `nodes` at their current addresses, and removes all other names.
    pub fn update(&self, nodes: &[Node]) {
        let lines = nodes.iter().map(|node| format!("{} {}\n", node.host.address, node.dns_name()));
        fs::write(self.0.path(), lines.fold("127.0.0.1 localhost\n".to_owned(), |text, line| text + &line)).unwrap();
    }

    /// Adds a name, which lasts until the next update.
    pub fn add(&self, name: &str, address: Ipv4Addr) {
        let known = fs::read_to_string(self.0.path()).unwrap();
        fs::write(self.0.path(), format!("{known}{address} {name}\n")).unwrap();
    }
}

impl Node {
    pub fn dns_name(&self) -> String {
        format!("{}.test", self.name)
    }

    /// Moves a stopped server to the address 127.0.0.`last`.
    pub fn move_to(&mut self, last: u8) {
        self.host.address = Ipv4Addr::new(127, 0, 0, last).into();
        self.host.loopback = self.host.address;
    }
}

/// Returns a command that runs `program` with `hosts_file` as its only source of names. The program keeps the process
/// ID of the command.
pub(super) fn command_with_hosts(hosts_file: &Path, program: &Path) -> Command {
    let script = r#"mount --bind "$0" /etc/hosts && mount --bind /dev/null /etc/resolv.conf && exec "$@""#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script]).arg(hosts_file).arg(program);
    command
}
