//! Reserves local ports, selects the loopback address, and finds out who uses a port.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use procfs::process::FDTarget;
use tokio::net::TcpSocket;

use crate::random::random_bytes;

/// Two ports on 127.0.0.1 that are reserved for a child process until this value is dropped.
///
/// The ports are bound, but nothing listens on them. The child can still bind them because it sets `SO_REUSEADDR`,
/// which only conflicts with a listening socket (socket(7)). Both Go (`setDefaultListenerSockopts` in
/// `net/sockopt_linux.go`) and tokio set that option.
#[derive(Debug)]
pub struct ReservedPorts {
    pub ports: [u16; 2],
    _held: [TcpSocket; 2],
}

impl ReservedPorts {
    pub fn new() -> io::Result<Self> {
        let held = [reserve_port()?, reserve_port()?];
        Ok(Self { ports: [held[0].local_addr()?.port(), held[1].local_addr()?.port()], _held: held })
    }
}

/// Binds a random port below the kernel's ephemeral range (`ip_local_port_range` in ip(7)). If none is free, the kernel
/// chooses a port.
fn reserve_port() -> io::Result<TcpSocket> {
    const FIRST: u16 = 10_000;
    const COUNT: u16 = 10_000;
    const ATTEMPTS: usize = 100;
    let bound = |port| {
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::LOCALHOST, port).into())?;
        // Set this only after binding. Otherwise the socket could share a port that another process has reserved.
        socket.set_reuseaddr(true)?;
        Ok(socket)
    };
    let ports = std::iter::repeat_with(|| random_bytes::<2>().map(|bytes| FIRST + u16::from_le_bytes(bytes) % COUNT));
    ports.take(ATTEMPTS).find_map(|port| bound(port.ok()?).ok()).map_or_else(|| bound(0), Ok)
}

/// Returns the loopback address of the same IP family as `address`.
#[must_use]
pub fn loopback_for(address: IpAddr) -> IpAddr {
    if let Some(address) = crate::faults::loopback() {
        return address;
    }
    match address {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(_) => IpAddr::V6(std::net::Ipv6Addr::LOCALHOST),
    }
}

/// Returns the addresses of this host at which other hosts are connected to `port`, with the most used address first.
#[must_use]
pub fn connected_addresses(port: u16) -> Vec<IpAddr> {
    let sockets = procfs::net::tcp().unwrap_or_default().into_iter().chain(procfs::net::tcp6().unwrap_or_default());

    let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
    for socket in sockets {
        let local = socket.local_address.ip().to_canonical();
        let is_from_elsewhere = !local.is_loopback() && socket.remote_address.ip().to_canonical() != local;
        if socket.state == procfs::net::TcpState::Established
            && socket.local_address.port() == port
            && is_from_elsewhere
        {
            *counts.entry(local).or_default() += 1;
        }
    }

    let mut addresses: Vec<IpAddr> = counts.keys().copied().collect();
    addresses.sort_by_key(|address| Reverse(counts.get(address).copied()));
    addresses
}

/// Returns the PID of the process whose listening TCP socket prevents binding `address`, if that process is visible.
#[must_use]
pub fn listener_on(address: SocketAddr) -> Option<i32> {
    let clashes = |local: &SocketAddr| {
        local.port() == address.port()
            && (local.ip() == address.ip() || local.ip().is_unspecified() || address.ip().is_unspecified())
    };
    let inodes: Vec<u64> = procfs::net::tcp()
        .unwrap_or_default()
        .into_iter()
        .chain(procfs::net::tcp6().unwrap_or_default())
        .filter(|entry| entry.state == procfs::net::TcpState::Listen && clashes(&entry.local_address))
        .map(|entry| entry.inode)
        .collect();
    if inodes.is_empty() {
        return None;
    }
    procfs::process::all_processes().ok()?.flatten().find_map(|process| {
        let holds = process
            .fd()
            .ok()?
            .flatten()
            .any(|fd| matches!(fd.target, FDTarget::Socket(inode) if inodes.contains(&inode)));
        holds.then_some(process.pid)
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn reserved_ports_are_there_for_a_listener_and_for_no_other_reservation() {
        let all: Vec<ReservedPorts> = (0..200).map(|_| ReservedPorts::new().unwrap()).collect();
        let ports: std::collections::BTreeSet<u16> = all.iter().flat_map(|reserved| reserved.ports).collect();
        assert!(ports.len() == 400 && ports.iter().all(|port| *port < 20_000), "{ports:?}");
        // The standard library's listener sets `SO_REUSEADDR`, as etcd does.
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, all[0].ports[0])).unwrap();
        TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    }

    #[test]
    fn a_listener_is_found_by_its_port() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let found = listener_on(listener.local_addr().unwrap());
        assert_eq!(found, i32::try_from(std::process::id()).ok());
    }
}
