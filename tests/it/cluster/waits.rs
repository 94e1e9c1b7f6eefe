//! What a server that joins waits for, instead of ending, and how it finds out who is meant by a URL.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use quorate_base::error::ErrorCode;

use super::join::wait_for_voters;
use super::refused::replace;
use crate::kit::dns::Dns;
use crate::kit::relay::balance;
use crate::kit::{Cluster, Etcd, Node, eventually};

fn control(node: &Node) -> SocketAddr {
    SocketAddr::new(node.host.address, node.ports.supervisor())
}

/// Answers each connection to an address with a text, until it is stopped.
struct Impostor {
    address: SocketAddr,
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Impostor {
    fn start(address: SocketAddr, answer: &'static str) -> Self {
        let listener = TcpListener::bind(address).unwrap();
        let is_stopped = Arc::<AtomicBool>::default();
        let stopped = is_stopped.clone();
        let thread = std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                if stopped.load(Ordering::Relaxed) {
                    return;
                }
                let _ = stream.read(&mut [0; 4096]).and_then(|_| stream.write_all(answer.as_bytes()));
            }
        });
        Self { address, is_stopped, thread }
    }

    fn stop(self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        let _ = TcpStream::connect(self.address);
        self.thread.join().unwrap();
    }
}

/// A restarting server accepts connections and closes them during the handshake. That must not end a join, and neither
/// must an entry in `server` at which another service is now listening.
#[test]
fn a_joiner_waits_for_a_server_that_hangs_up_and_passes_over_one_that_is_none() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 2);
    let first = cluster[0].control_url();
    let elsewhere = SocketAddr::from((Ipv4Addr::new(127, 0, 0, 9), cluster[0].ports.supervisor()));
    let retired = Impostor::start(elsewhere, "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
    let restarting = Impostor::start(control(&cluster[0]), "");
    replace(&mut cluster[1], "server", &format!("https://{elsewhere},{first}"));
    cluster[1].start();
    cluster[1].wait_event("join-waiting", &[&first]);
    // The status must show what the server is waiting for, instead of advising to start it.
    let status = eventually("what it waits for in the status", || {
        Some(cluster[1].quorate(&["status"])).filter(|status| status.err.contains(&first))
    });
    status.fails_with(ErrorCode::EtcdNotServing, 6, &[&cluster[1].launcher_pid().to_string()]);
    restarting.stop();
    cluster[0].start_ready();
    cluster[1].wait_ready();
    wait_for_voters(&cluster[0], 2);
    retired.stop();
    cluster.stop();
}

/// In RKE2's high-availability setup, every server has the load balancer's address in `tls-san`. A server must not
/// mistake that address for its own.
#[test]
fn a_load_balancer_in_front_of_all_servers_is_a_cluster_to_join() {
    let mut cluster = Cluster::joining(&Etcd::usual(), 2);
    let Some(dns) = Dns::for_cluster(&mut cluster) else { return };
    let address = Ipv4Addr::new(127, 0, 0, 9);
    dns.add("balancer.test", address);
    let port = cluster[0].ports.supervisor();
    // The first connection leads back to the server that joins.
    balance(TcpListener::bind((address, port)).unwrap(), vec![control(&cluster[1]), control(&cluster[0])]);
    for node in cluster.nodes_mut() {
        node.args.extend(["--tls-san=balancer.test".into(), format!("--node-external-ip={address}")]);
    }
    replace(&mut cluster[1], "server", &format!("https://balancer.test:{port}"));
    cluster[0].start_ready();
    cluster[1].start_ready();
    wait_for_voters(&cluster[0], 2);
    // A server that has data starts whatever `server` is set to, even next to `cluster-init` or if it is the server's
    // own URL.
    let own = cluster[1].control_url();
    for (server, more) in [(format!("https://{address}:{port}"), "--cluster-init"), (own, "--debug")] {
        cluster[1].stop();
        replace(&mut cluster[1], "server", &server);
        cluster[1].args.push(more.into());
        cluster[1].start_ready();
    }
    cluster.stop();
}

/// `server` may list full names while the hosts have short names. Each founder must still find itself in the list.
#[test]
fn founders_find_themselves_in_a_list_of_other_names() {
    let mut cluster = Cluster::founding(&Etcd::usual(), 2);
    let Some(dns) = Dns::for_cluster(&mut cluster) else { return };
    dns.add("first.example.test", Ipv4Addr::new(127, 0, 0, 2));
    dns.add("second.example.test", Ipv4Addr::new(127, 0, 0, 3));
    let port = cluster[0].ports.supervisor();
    let list = format!("https://first.example.test:{port},https://second.example.test:{port}");
    for node in cluster.nodes_mut() {
        replace(node, "server", &list);
    }
    cluster.start_ready();
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 2));
    assert_eq!(cluster.nodes().iter().filter(|node| node.has_event("founders-agreed")).count(), 1);
    cluster.stop();
}

/// The founders must report the token as the cause, and keep responding to probes while they wait.
#[test]
fn founders_with_the_token_of_another_cluster_say_so() {
    let mut cluster = Cluster::founding(&Etcd::usual(), 2);
    for node in cluster.nodes_mut() {
        replace(node, "token", &format!("K10{}::server:a-password", "0".repeat(64)));
        node.start();
    }
    for node in cluster.nodes() {
        node.wait_event("founders-waiting", &["the CA hash of an existing cluster", "only the token's password"]);
        assert_eq!(node.http_get("/livez"), Some((200, "ok\n".into())));
        let (status, why) = node.http_get("/readyz").unwrap();
        assert!(status == 503 && why.contains("the token contains the CA hash"), "{status}: {why}");
    }
    cluster.stop();
}
