//! Reserves ports for a server, so that tests in different processes never use the same ports.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

/// Six consecutive free ports, which are reserved until this value is dropped.
#[derive(Debug)]
pub struct Ports {
    pub base: u16,
    _claim: nix::fcntl::Flock<File>,
}

impl Ports {
    pub fn claim() -> Self {
        // Stay below the kernel's ephemeral port range.
        const FIRST: u16 = 20_000;
        const BLOCKS: u16 = 1_200;
        // All test processes must share this directory, whatever their TMPDIR is.
        let dir = std::path::Path::new("/tmp/quorate-test-ports");
        fs::create_dir_all(dir).unwrap();
        let start = u16::try_from(std::process::id() % u32::from(BLOCKS)).unwrap();
        for step in 0..BLOCKS {
            let base = FIRST + ((start + step) % BLOCKS) * 10;
            let file = File::options().create(true).append(true).open(dir.join(base.to_string())).unwrap();
            let Ok(claim) = nix::fcntl::Flock::lock(file, nix::fcntl::FlockArg::LockExclusiveNonblock) else {
                continue;
            };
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
