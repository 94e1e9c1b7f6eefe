//! A group of servers that a test starts, stops and inspects together.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::{Index, IndexMut};
use std::sync::Arc;

use super::{Etcd, Host, Network, Node, Ports};

/// The token's password in every test cluster.
pub const TOKEN: &str = "8a1c5e9bd0f24c7396ab3d5f7e810246";
/// How many lines of each log are printed when a test fails.
const LAST_LINES: usize = 50;
/// How many times a repeated log line is printed.
const MAX_REPEATED: usize = 2;

/// Servers named `node1`, `node2` and so on. They use the same ports on different addresses, starting at 127.0.0.2, or
/// at 10.77.0.1 in a [`Network`].
pub struct Cluster {
    // The nodes must be dropped before the network, because their processes use it until they exit.
    nodes: Vec<Node>,
    network: Option<Network>,
}

impl Cluster {
    /// Creates `count` independent servers on loopback addresses. Each of them starts its own single-member cluster.
    pub fn independent(etcd: &Etcd, count: usize) -> Self {
        assert!((1..=5).contains(&count), "127.0.0.2 to 127.0.0.6");
        let host = |node: usize| {
            let address = IpAddr::from(Ipv4Addr::new(127, 0, 0, u8::try_from(node + 2).unwrap()));
            Host { address, loopback: address, ..Host::default() }
        };
        Self::on(etcd, count, host, None)
    }

    /// Creates `count` independent servers, each in its own network namespace. Skips the test and returns `None` if
    /// namespaces are not allowed.
    pub fn independent_in_network(etcd: &Etcd, count: usize) -> Option<Self> {
        let network = Network::new(count)?;
        let host = |node: usize| Host {
            address: network.address(node),
            namespace: Some(network.namespace(node)),
            ..Host::default()
        };
        let hosts: Vec<Host> = (0..count).map(host).collect();
        Some(Self::on(etcd, count, |node| hosts[node].clone(), Some(network)))
    }

    /// Creates `count` servers for one cluster. The first server creates the cluster, and the rest join it when they
    /// are started.
    pub fn joining(etcd: &Etcd, count: usize) -> Self {
        Self::independent(etcd, count).with_joiners()
    }

    /// Creates `count` founders, which have the same configuration and bootstrap one cluster together.
    pub fn founding(etcd: &Etcd, count: usize) -> Self {
        Self::independent(etcd, count).with_founders()
    }

    /// Configures all servers as founders of one cluster.
    pub fn with_founders(mut self) -> Self {
        let list: Vec<String> = self.nodes.iter().map(Node::control_url).collect();
        for node in &mut self.nodes {
            node.args.extend([format!("--token={TOKEN}"), format!("--server={}", list.join(","))]);
        }
        self
    }

    /// Configures the first server to create a cluster, and the rest to join it.
    pub fn with_joiners(mut self) -> Self {
        let first = self.nodes[0].control_url();
        for (number, node) in self.nodes.iter_mut().enumerate() {
            node.args.push(format!("--token={TOKEN}"));
            node.args.push(if number == 0 { "--cluster-init".into() } else { format!("--server={first}") });
        }
        self
    }

    fn on(etcd: &Etcd, count: usize, host: impl Fn(usize) -> Host, network: Option<Network>) -> Self {
        let ports = Arc::new(Ports::claim());
        let node = |number: usize| {
            let name = format!("node{}", number + 1);
            let mut node = Node::part_of_cluster(&name, host(number), Arc::clone(&ports), Some(etcd.binary()));
            node.is_quiet = true;
            node
        };
        Self { nodes: (0..count).map(node).collect(), network }
    }

    /// Applies `change` to each server's configuration.
    pub fn with(mut self, mut change: impl FnMut(Node) -> Node) -> Self {
        self.nodes = self.nodes.drain(..).map(&mut change).collect();
        self
    }

    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("a cluster in a network")
    }

    /// Adds a host to the network, for a server that is not part of this group.
    pub fn add_host(&mut self) -> Host {
        let network = self.network.as_mut().expect("a cluster in a network");
        let node = network.grow();
        Host { address: network.address(node), namespace: Some(network.namespace(node)), ..Host::default() }
    }

    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    pub fn nodes_mut(&mut self) -> &mut [Node] {
        &mut self.nodes
    }

    /// Runs `act` on every server concurrently, and returns the results in order. The first panic is propagated.
    #[track_caller]
    pub fn all<T: Send>(&self, act: impl Fn(&Node) -> T + Sync) -> Vec<T> {
        std::thread::scope(|scope| {
            let act = &act;
            let threads: Vec<_> = self.nodes.iter().map(|node| scope.spawn(move || act(node))).collect();
            // Join all threads before propagating a panic.
            let results: Vec<_> = threads.into_iter().map(std::thread::ScopedJoinHandle::join).collect();
            results.into_iter().map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
        })
    }

    #[track_caller]
    pub fn all_mut<T: Send>(&mut self, act: impl Fn(&mut Node) -> T + Sync) -> Vec<T> {
        std::thread::scope(|scope| {
            let act = &act;
            let threads: Vec<_> = self.nodes.iter_mut().map(|node| scope.spawn(move || act(node))).collect();
            let results: Vec<_> = threads.into_iter().map(std::thread::ScopedJoinHandle::join).collect();
            results.into_iter().map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
        })
    }

    /// Starts all servers at once, and waits until all are ready.
    #[track_caller]
    pub fn start_ready(&mut self) {
        self.nodes.iter_mut().for_each(Node::start);
        self.all_mut(Node::wait_ready);
    }

    /// Starts the servers one at a time, and waits for each to be ready before starting the next.
    #[track_caller]
    pub fn start_in_order(&mut self) {
        self.nodes.iter_mut().for_each(Node::start_ready);
    }

    #[track_caller]
    /// Stops all servers that are running.
    pub fn stop(&mut self) {
        self.all_mut(|node| {
            if node.is_started() {
                node.stop();
            }
        });
    }

    /// Returns the server whose etcd is the leader, provided that all responding servers agree on it.
    pub fn leader(&self) -> Option<&Node> {
        let members = self.all(|node| {
            let status: serde_json::Value = serde_json::from_str(&node.status().out).ok()?;
            Some(status["member"].clone()).filter(serde_json::Value::is_object)
        });
        let named: Vec<&str> = members.iter().flatten().filter_map(|member| member["leader_id"].as_str()).collect();
        let leader = named.first()?;
        let is_agreed = named.iter().all(|name| name == leader);
        let leads = |member: &Option<serde_json::Value>| {
            member.as_ref().is_some_and(|member| member["is_leader"] == true && member["id"] == **leader)
        };
        self.nodes.get(members.iter().position(leads)?).filter(|_| is_agreed)
    }

    /// Returns the last lines of every log, merged by time and prefixed with the server's name.
    pub fn timeline(&self) -> String {
        interleave(self.nodes.iter().map(|node| (node.name.as_str(), node.log())))
    }
}

impl Index<usize> for Cluster {
    type Output = Node;

    fn index(&self, node: usize) -> &Node {
        &self.nodes[node]
    }
}

impl IndexMut<usize> for Cluster {
    fn index_mut(&mut self, node: usize) -> &mut Node {
        &mut self.nodes[node]
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("---- the last {LAST_LINES} lines of each server ----\n{}", self.timeline());
        }
    }
}

/// Merges logs by time. A line without a timestamp, such as a panic message, stays after the line before it.
fn interleave<'a>(logs: impl Iterator<Item = (&'a str, String)>) -> String {
    let mut lines = Vec::new();
    for (name, log) in logs {
        let mut seen: HashMap<&str, usize> = HashMap::new();
        // Drop repeats, because etcd logs some lines several times a second.
        let mut all: Vec<&str> = Vec::new();
        for line in log.lines() {
            let times = seen.entry(time_of(line).map_or(line, |time| &line[time.len()..])).or_default();
            *times += 1;
            if *times <= MAX_REPEATED {
                all.push(line);
            }
        }
        let mut last = String::new();
        for line in &all[all.len().saturating_sub(LAST_LINES)..] {
            if let Some(time) = time_of(line) {
                time.clone_into(&mut last);
            }
            lines.push((last.clone(), format!("{name}: {line}\n")));
        }
    }
    // The sort is stable, so lines with the same timestamp keep their order.
    lines.sort_by(|(one, _), (other, _)| one.cmp(other));
    lines.into_iter().map(|(_, line)| line).collect()
}

/// Returns the timestamp at the start of a text or JSON log line, such as `2026-11-21T03:04:05.678Z`.
fn time_of(line: &str) -> Option<&str> {
    let line = line.strip_prefix("{\"time\":\"").unwrap_or(line);
    let time = line.get(..24)?;
    (time.ends_with('Z') && time.as_bytes()[10] == b'T').then_some(time)
}

#[test]
fn lines_are_in_the_order_of_their_times() {
    let one = "2026-11-21T03:04:05.000Z INFO a\n  more of a\n2026-11-21T03:04:07.000Z INFO c\n".to_owned();
    let two = "{\"time\":\"2026-11-21T03:04:06.000Z\",\"message\":\"b\"}\n".to_owned();
    let text = interleave([("one", one), ("two", two)].into_iter());
    let order: Vec<&str> = text.lines().map(|line| &line[..4]).collect();
    assert_eq!(order, ["one:", "one:", "two:", "one:"], "{text}");
    let long: String = (0..200).map(|number| format!("line {number}\n")).collect();
    assert_eq!(interleave([("one", long)].into_iter()).lines().count(), LAST_LINES);
}
