//! Identifies this machine by its host name, its addresses and its machine ID.

use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};

use crate::host::files::read_small;

/// The directory in which RKE1 stores its snapshots.
pub const RKE1_SNAPSHOT_DIR: &str = "/opt/rke/etcd-snapshots";
const RKE1_DIR_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// The facts about this host that are needed to fill in defaults and validate a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostFacts {
    pub hostname: String,
    /// The IP addresses of all network interfaces.
    pub addresses: Vec<IpAddr>,
    /// The source address of the default route, if there is one.
    pub default_address: Option<IpAddr>,
    /// The snapshot directory of RKE1, if it exists.
    pub rke1_snapshots: Option<PathBuf>,
}

impl HostFacts {
    /// Collects the facts about this host, without sending any network packets.
    #[must_use]
    pub fn observe() -> Self {
        let addresses = interface_addresses();
        let hostname = nix::unistd::gethostname().map_or_default(|name| name.to_string_lossy().into_owned());
        // The path may be a symbolic link to this server's own snapshot directory, on a share that hangs.
        let resolve = || std::fs::canonicalize(RKE1_SNAPSHOT_DIR).ok().filter(|dir| dir.is_dir());
        let rke1_snapshots = crate::job::within(RKE1_DIR_TIMEOUT, resolve).unwrap_or(Some(RKE1_SNAPSHOT_DIR.into()));
        Self { hostname, addresses, default_address: default_address(), rke1_snapshots }
    }

    /// Checks whether `address` is a loopback address or belongs to an interface of this host.
    #[must_use]
    pub fn has_address(&self, address: IpAddr) -> bool {
        address.is_loopback() || self.addresses.contains(&address)
    }
}

fn interface_addresses() -> Vec<IpAddr> {
    nix::ifaddrs::getifaddrs().map_or_default(|interfaces| {
        interfaces
            .filter_map(|interface| {
                let address = interface.address?;
                address
                    .as_sockaddr_in()
                    .map(|v4| IpAddr::V4(v4.ip()))
                    .or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
            })
            .collect()
    })
}

/// Checks whether a server could listen on `address` now.
#[must_use]
pub fn can_listen_on(address: IpAddr) -> bool {
    // A new IPv6 address is listed before it can be used, and `ip_nonlocal_bind` allows binding to any address.
    let listed = interface_addresses();
    (address.is_loopback() || listed.is_empty() || listed.contains(&address))
        && !UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
}

/// Returns the source address of the default route.
fn default_address() -> Option<IpAddr> {
    // These are documentation networks (RFC 5737, RFC 3849), which are unassigned but are routed like any remote
    // address.
    ["192.0.2.1", "2001:db8::1"].iter().find_map(|far| source_address(far.parse().ok()?))
}

/// Returns the address from which this host connects to `far`. Connecting a UDP socket sends nothing, but makes the
/// kernel choose a route and a source address.
#[must_use]
pub fn source_address(far: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if far.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect((far, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|address| !address.is_unspecified())
}

/// Returns the interface that has `address`, if that is a temporary IPv6 address.
#[must_use]
pub fn interface_of_temporary_address(address: IpAddr) -> Option<String> {
    find_temporary_address(&std::fs::read_to_string("/proc/net/if_inet6").ok()?, address)
}

/// Searches the kernel's table, whose columns are the address, the interface's index, the prefix length, the scope, the
/// flags and the interface's name.
fn find_temporary_address(table: &str, address: IpAddr) -> Option<String> {
    const IFA_F_TEMPORARY: u32 = 1;
    let IpAddr::V6(address) = address else { return None };

    table.lines().find_map(|line| {
        let [digits, _, _, _, flags, interface] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
        let is_temporary = u32::from_str_radix(flags, 16).ok()? & IFA_F_TEMPORARY != 0;
        (is_temporary && u128::from_str_radix(digits, 16) == Ok(address.to_bits())).then(|| interface.to_owned())
    })
}

/// Returns the time since this machine has booted.
#[must_use]
pub fn uptime() -> Option<std::time::Duration> {
    <procfs::Uptime as procfs::Current>::current().ok().map(|uptime| uptime.uptime_duration())
}

/// Returns the ID of this machine or container (machine-id(5)). Falls back to the host name.
#[must_use]
pub fn machine_id() -> String {
    ["/etc/machine-id", "/var/lib/dbus/machine-id"]
        .iter()
        .filter_map(|path| read_small(Path::new(path)).ok())
        .map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned())
        .find(|id| !id.is_empty())
        .unwrap_or_else(|| nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_always_ours() {
        let facts =
            HostFacts { hostname: String::new(), addresses: vec![], default_address: None, rke1_snapshots: None };
        assert!(facts.has_address("127.0.0.9".parse().unwrap()));
        assert!(!facts.has_address("192.0.2.7".parse().unwrap()));
    }

    #[test]
    fn temporary_addresses_are_told_from_stable_addresses() {
        let table = "20010db8000000000000000000000001 02 40 00 00     eth0\n\
                     20010db800000000000000000000abcd 02 40 00 01     eth0\n";
        for (address, expected) in [("2001:db8::1", None), ("2001:db8::abcd", Some("eth0")), ("10.0.0.1", None)] {
            assert_eq!(find_temporary_address(table, address.parse().unwrap()).as_deref(), expected, "{address}");
        }
    }
}
