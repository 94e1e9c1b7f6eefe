//! Reserves ports for a server, so that tests in different processes never use the same ports.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{self, UnixDatagram};

/// Six consecutive free ports, which are reserved until this value is dropped.
#[derive(Debug)]
pub struct Ports {
    pub base: u16,
    _claim: UnixDatagram,
}

impl Ports {
    pub fn claim() -> Self {
        // Stay below the kernel's ephemeral port range.
        const FIRST: u16 = 20_000;
        const BLOCKS: u16 = 1_200;
        let start = u16::try_from(std::process::id() % u32::from(BLOCKS)).unwrap();
        for step in 0..BLOCKS {
            let base = FIRST + ((start + step) % BLOCKS) * 10;
            // Like a port, an abstract socket is shared by all users, and leaves no file behind.
            let name = net::SocketAddr::from_abstract_name(format!("quorate-test-ports-{base}")).unwrap();
            let Ok(claim) = UnixDatagram::bind_addr(&name) else { continue };
            if (0..6).all(|offset| TcpListener::bind(("0.0.0.0", base + offset)).is_ok()) {
                return Self { base, _claim: claim };
            }
        }
        panic!("no free ports");
    }

    /// Returns an address that refuses connections for as long as these ports are reserved and unused. A port that was
    /// bound and released would not do, because the kernel may give it to another test.
    pub fn closed_address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.base).into()
    }

    pub fn client(&self) -> u16 {
        self.base
    }
    pub fn peer(&self) -> u16 {
        self.base + 1
    }
    pub fn etcd_metrics(&self) -> u16 {
        self.base + 2
    }
    pub fn metrics(&self) -> u16 {
        self.base + 3
    }
    pub fn supervisor(&self) -> u16 {
        self.base + 4
    }
    pub fn dashboard(&self) -> u16 {
        self.base + 5
    }
}
