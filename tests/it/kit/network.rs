//! A virtual network for several servers, with links that can be cut or delayed. Each server has its own network
//! namespace, and a bridge in another namespace connects them.
//!
//! Nothing is created in the host's namespace, so tests never interfere with each other and need no free addresses.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use nix::libc;

use super::{skip, skip_optional};

const NAMESPACES: &str = "/run/netns";
const PREFIX: &str = "quorate-test";
/// A MAC address that no interface has, so packets that are sent to it are lost.
const UNUSED_MAC: &str = "02:00:00:00:00:fe";
/// The priority of the routing rule that blocks a port.
const CLOSED_PORT: &str = "100";
/// The group of the interfaces that delay packets.
const DELAY_GROUP: &str = "7";

/// A set of connected network namespaces, which are removed when this value is dropped.
#[derive(Debug)]
pub struct Network {
    /// The prefix of the namespaces' names, `quorate-test-PID-NUMBER`.
    name: String,
    nodes: usize,
}

impl Network {
    /// Creates a network of `nodes` nodes. Skips the test and returns `None` if namespaces are not allowed.
    pub fn new(nodes: usize) -> Option<Self> {
        static NUMBER: AtomicUsize = AtomicUsize::new(0);
        if !nix::unistd::geteuid().is_root() {
            skip("network namespaces need root");
            return None;
        }
        remove_abandoned();
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let network = Self { name: format!("{PREFIX}-{}-{number}", std::process::id()), nodes };
        let bridge = network.bridge();
        let is_allowed = run("ip", &["netns", "add", &bridge]).is_some()
            && run("ip", &["-n", &bridge, "link", "add", "bridge", "type", "bridge"]).is_some();
        if !is_allowed {
            skip("network namespaces with a bridge are not allowed here");
            return None;
        }
        must(&["-n", &bridge, "link", "set", "bridge", "up"]);
        for node in 0..nodes {
            network.add(node);
        }
        Some(network)
    }

    /// Adds a node and returns its index.
    pub fn grow(&mut self) -> usize {
        self.nodes += 1;
        self.add(self.nodes - 1);
        self.nodes - 1
    }

    fn add(&self, node: usize) {
        let (bridge, namespace, port) = (self.bridge(), self.namespace(node), format!("node{node}"));
        must(&["netns", "add", &namespace]);
        let pair = ["type", "veth", "peer", "name", "eth0", "netns", &namespace];
        must(&[&["-n", &bridge, "link", "add", &port][..], &pair].concat());
        must(&["-n", &bridge, "link", "set", &port, "master", "bridge", "up"]);
        must(&["-n", &namespace, "address", "add", &format!("{}/24", self.address(node)), "dev", "eth0"]);
        must(&["-n", &namespace, "link", "set", "lo", "up"]);
        must(&["-n", &namespace, "link", "set", "eth0", "up"]);
    }

    fn bridge(&self) -> String {
        format!("{}-bridge", self.name)
    }

    /// Returns the name of a node's namespace. Nodes are numbered from 0.
    pub fn namespace(&self, node: usize) -> String {
        assert!(node < self.nodes);
        format!("{}-node{node}", self.name)
    }

    /// Returns a node's IP address.
    pub fn address(&self, node: usize) -> IpAddr {
        assert!(node < self.nodes);
        Ipv4Addr::new(10, 77, 0, u8::try_from(node + 1).unwrap()).into()
    }

    /// Adds or removes a node's address, to simulate a boot during which the network is not up yet.
    pub fn set_address(&self, node: usize, is_there: bool) {
        let (act, address) = (if is_there { "add" } else { "del" }, format!("{}/24", self.address(node)));
        must(&["-n", &self.namespace(node), "address", act, &address, "dev", "eth0"]);
    }

    /// Gives a node `address` instead of its usual address, which the other methods of this type then cannot use.
    pub fn replace_address(&self, node: usize, address: &str) {
        self.set_address(node, false);
        must(&["-n", &self.namespace(node), "address", "add", &format!("{address}/24"), "dev", "eth0"]);
    }

    /// Gives a node an address in a second network, such as a network for clients, and returns that address.
    pub fn add_second_address(&self, node: usize) -> IpAddr {
        let address = Ipv4Addr::new(10, 78, 0, u8::try_from(node + 1).unwrap());
        must(&["-n", &self.namespace(node), "address", "add", &format!("{address}/24"), "dev", "eth0"]);
        address.into()
    }

    /// Adds a default route, which a server uses to detect its own address.
    pub fn add_default_route(&self, node: usize) {
        must(&["-n", &self.namespace(node), "route", "add", "default", "dev", "eth0"]);
    }

    /// Makes packets from `from` to `to` use a second source address, as if they passed through NAT. Returns that
    /// address.
    pub fn send_from_other_address(&self, from: usize, to: usize) -> String {
        let (namespace, other) = (self.namespace(from), format!("10.77.0.{}", 101 + from));
        must(&["-n", &namespace, "address", "add", &format!("{other}/24"), "dev", "eth0"]);
        must(&["-n", &namespace, "route", "add", &self.address(to).to_string(), "dev", "eth0", "src", &other]);
        other
    }

    /// Silently drops all packets from `from` to `to`, including those on open connections.
    pub fn cut(&self, from: usize, to: usize) {
        let (namespace, address) = (self.namespace(from), self.address(to).to_string());
        must(&[
            "-n",
            &namespace,
            "neigh",
            "replace",
            &address,
            "lladdr",
            UNUSED_MAC,
            "dev",
            "eth0",
            "nud",
            "permanent",
        ]);
    }

    /// Stops `from` from connecting to a port on `to`, as a firewall would. Connections in the other direction still
    /// work. Skips the test and returns false if the kernel does not support such rules.
    pub fn close_port(&self, from: usize, to: usize, port: u16) -> bool {
        let namespace = self.namespace(from);
        let rule = format!("rule add priority {CLOSED_PORT} to {} ipproto tcp dport {port} prohibit", self.address(to));
        let is_done = run("ip", &["-n", &namespace].into_iter().chain(rule.split(' ')).collect::<Vec<_>>()).is_some();
        if !is_done {
            skip_optional("this kernel cannot close a port for one node (ip rule)");
        }
        is_done
    }

    /// Drops the packets that arrive at a port, as a firewall does, until [`Self::accept_incoming`] is called. Skips
    /// the test and returns false if iptables does not work.
    pub fn drop_incoming(&self, node: usize, port: u16) -> bool {
        let is_done = self.iptables(node, &format!("-A INPUT -i eth0 -p tcp --dport {port} -j DROP"));
        if !is_done {
            skip_optional("this machine cannot drop the packets to a port (iptables)");
        }
        is_done
    }

    pub fn accept_incoming(&self, node: usize) {
        assert!(self.iptables(node, "-F INPUT"));
    }

    fn iptables(&self, node: usize, args: &str) -> bool {
        ["iptables", "iptables-legacy"].iter().any(|program| {
            let done = command_in(&self.namespace(node), Path::new(program)).args(args.split(' ')).output();
            done.is_ok_and(|done| done.status.success())
        })
    }

    /// Lets every node reach a server on the test's own loopback `address`, such as a bucket, during any partition.
    pub fn share_loopback(&self, address: std::net::SocketAddr) {
        for node in 0..self.nodes {
            let listener = inside(Some(&self.namespace(node)), || std::net::TcpListener::bind(address).unwrap());
            super::relay::balance(listener, vec![address]);
        }
    }

    /// Drops all packets between two nodes, in both directions.
    pub fn partition(&self, a: usize, b: usize) {
        self.cut(a, b);
        self.cut(b, a);
    }

    /// Cuts a node off from all other nodes.
    pub fn isolate(&self, node: usize) {
        for other in (0..self.nodes).filter(|other| *other != node) {
            self.partition(node, other);
        }
    }

    /// Removes all cuts and delays, and reopens a closed port on each node.
    pub fn heal(&self) {
        for node in 0..self.nodes {
            must(&["-n", &self.namespace(node), "neigh", "flush", "dev", "eth0", "nud", "permanent"]);
            // These commands fail if there is no delay or rule to remove.
            let _ = run("ip", &["-n", &self.namespace(node), "link", "delete", "group", DELAY_GROUP]);
            let _ = run("ip", &["-n", &self.namespace(node), "rule", "delete", "priority", CLOSED_PORT]);
        }
    }

    /// Delays all packets that a node sends. They pass through this process, because many kernels lack netem. Skips the
    /// test and returns false if there are no TUN devices.
    pub fn delay(&self, node: usize, milliseconds: u32) -> bool {
        for other in (0..self.nodes).filter(|other| *other != node) {
            let name = format!("slow{node}to{other}");
            let [Some(from), Some(to)] = [node, other].map(|end| self.add_tunnel(end, &name)) else {
                skip_optional("this machine cannot delay packets (/dev/net/tun)");
                return false;
            };
            let [source, target] = [node, other].map(|end| self.address(end).to_string());
            must(&["-n", &self.namespace(node), "route", "add", &target, "dev", &name, "src", &source]);
            forward_late(from, to, Duration::from_millis(milliseconds.into()));
        }
        true
    }

    fn add_tunnel(&self, node: usize, name: &str) -> Option<File> {
        let namespace = self.namespace(node);
        let tunnel = inside(Some(&namespace), || {
            // This is a `struct ifreq` with a name and flags.
            let mut request = [0u8; 40];
            request[..name.len()].copy_from_slice(name.as_bytes());
            request[16..18].copy_from_slice(&i16::try_from(libc::IFF_TUN | libc::IFF_NO_PI).unwrap().to_ne_bytes());
            let tunnel = File::options().read(true).write(true).open("/dev/net/tun").ok()?;
            #[allow(unsafe_code, reason = "no dependency wraps this call")]
            // SAFETY: The descriptor is open, and the buffer is as large as the structure.
            let result = unsafe { libc::ioctl(tunnel.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
            // The responses take another route.
            for device in ["all", "eth0", name] {
                let _ = std::fs::write(format!("/proc/sys/net/ipv4/conf/{device}/rp_filter"), "0");
            }
            (result == 0).then_some(tunnel)
        })?;
        must(&["-n", &namespace, "link", "set", name, "group", DELAY_GROUP, "up"]);
        Some(tunnel)
    }

    /// Gives a node a second address with the default route, as a VPN does. The other nodes cannot reach that address.
    pub fn add_vpn(&self, node: usize) {
        must(&["-n", &self.namespace(node), "address", "add", "100.64.0.9/24", "dev", "eth0"]);
        must(&["-n", &self.namespace(node), "route", "replace", "default", "dev", "eth0", "src", "100.64.0.9"]);
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for namespace in (0..self.nodes).map(|node| self.namespace(node)).chain([self.bridge()]) {
            let _ = run("ip", &["netns", "delete", &namespace]);
        }
    }
}

/// Runs `act` on a thread inside `namespace`, or directly if `namespace` is `None`.
pub fn inside<T: Send>(namespace: Option<&str>, act: impl FnOnce() -> T + Send) -> T {
    let Some(namespace) = namespace else { return act() };
    let in_thread = || {
        let file = std::fs::File::open(path_of(namespace)).unwrap();
        nix::sched::setns(file.as_fd(), nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        act()
    };
    std::thread::scope(|scope| scope.spawn(in_thread).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

/// Returns a command that runs `program` in a network namespace. The program keeps the process ID of the command.
pub fn command_in(namespace: &str, program: &Path) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", path_of(namespace).display())).arg("--").arg(program);
    command
}

pub fn path_of(namespace: &str) -> PathBuf {
    Path::new(NAMESPACES).join(namespace)
}

/// Removes the namespaces that killed test processes have left behind.
fn remove_abandoned() {
    for entry in std::fs::read_dir(NAMESPACES).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let pid = name.strip_prefix(PREFIX).and_then(|rest| rest.split('-').nth(1));
        if pid.is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
            let _ = run("ip", &["netns", "delete", &name]);
        }
    }
}

/// Copies packets from one tunnel to the other after `delay`, until a tunnel is deleted.
fn forward_late(mut from: File, mut to: File, delay: Duration) {
    let (queue, queued) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut packet = [0; 2048];
        while let Ok(length) = from.read(&mut packet) {
            let _ = queue.send((Instant::now() + delay, packet[..length].to_vec()));
        }
    });
    std::thread::spawn(move || {
        for (due, packet) in queued {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let _ = to.write_all(&packet);
        }
    });
}

fn must(args: &[&str]) {
    run("ip", args).unwrap_or_else(|| panic!("ip {args:?} failed"));
}

fn run(program: &str, args: &[&str]) -> Option<Output> {
    Command::new(program).args(args).output().ok().filter(|output| output.status.success())
}

/// Runs `act` in the network namespace. It uses a new thread, because the caller's thread may already have a runtime.
pub fn block_on<T: Send>(namespace: Option<&str>, act: impl AsyncFnOnce() -> T + Send) -> T {
    let run = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(act());
    let ended = std::thread::scope(|scope| scope.spawn(|| inside(namespace, run)).join());
    ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
