//! TCP relays that add latency. The relay to a database can also count traffic and stop forwarding.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use super::database::Database;

#[derive(Default)]
struct Controls {
    received: AtomicU64,
    swallows_commit: AtomicBool,
    is_silent: AtomicBool,
}

pub struct Relay {
    port: u16,
    is_postgres: bool,
    controls: Arc<Controls>,
}

impl Relay {
    /// Starts a relay that adds `round_trip` to every exchange with the database.
    pub fn start(database: &Database, round_trip: Duration) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (port, socket) = (listener.local_addr().unwrap().port(), database.socket());
        let controls = Arc::<Controls>::default();
        let of_threads = controls.clone();
        // The threads and their connections end when the test does.
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = UnixStream::connect(&socket) else { continue };
                client.set_nodelay(true).unwrap();
                let (to_client, to_server) = (client.try_clone().unwrap(), server.try_clone().unwrap());
                let (upstream, downstream) = (of_threads.clone(), of_threads.clone());
                let is_passed_up = move |bytes: &[u8]| {
                    if upstream.swallows_commit.load(Ordering::Relaxed)
                        && bytes.windows(9).any(|text| text == b"*/ COMMIT")
                    {
                        upstream.is_silent.store(true, Ordering::Relaxed);
                    }
                    !upstream.is_silent.load(Ordering::Relaxed)
                };
                let is_passed_down = move |bytes: &[u8]| {
                    downstream.received.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                    !downstream.is_silent.load(Ordering::Relaxed)
                };
                pump(client, to_server, round_trip / 2, is_passed_up, |server| server.shutdown(Shutdown::Both));
                pump(server, to_client, round_trip / 2, is_passed_down, |client| client.shutdown(Shutdown::Both));
            }
        });
        Self { port, is_postgres: database.kind().is_postgres(), controls }
    }

    /// Returns the `datastore-endpoint` that reaches the database `name` through this relay.
    pub fn endpoint(&self, name: &str) -> String {
        if self.is_postgres {
            format!("postgres://root@127.0.0.1:{}/{name}?sslmode=disable", self.port)
        } else {
            format!("mysql://root@tcp(127.0.0.1:{})/{name}?tls=false", self.port)
        }
    }

    /// Returns the number of bytes that the database has sent so far.
    pub fn received(&self) -> u64 {
        self.controls.received.load(Ordering::Relaxed)
    }

    /// Stops forwarding at the next `COMMIT` but keeps all connections open, as if the client's machine had lost power.
    pub fn fall_silent_at_commit(&self) {
        self.controls.swallows_commit.store(true, Ordering::Relaxed);
    }

    pub fn is_silent(&self) -> bool {
        self.controls.is_silent.load(Ordering::Relaxed)
    }
}

/// Returns an address that forwards to `server`, and delays each request by `round_trip`.
pub fn delayed(server: SocketAddr, round_trip: Duration) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let ends = [client, TcpStream::connect(server).unwrap()];
            for (from, to, delay) in [(&ends[0], &ends[1], round_trip), (&ends[1], &ends[0], Duration::ZERO)] {
                to.set_nodelay(true).unwrap();
                pump(
                    from.try_clone().unwrap(),
                    to.try_clone().unwrap(),
                    delay,
                    |_| true,
                    |to| to.shutdown(Shutdown::Both),
                );
            }
        }
    });
    address
}

/// Forwards one direction of a connection, with a delay that does not limit the throughput.
fn pump<W: Write + Send + 'static>(
    mut from: impl Read + Send + 'static,
    mut to: W,
    delay: Duration,
    is_passed: impl Fn(&[u8]) -> bool + Send + 'static,
    close: fn(&W) -> std::io::Result<()>,
) {
    let (sender, queue) = mpsc::sync_channel::<(Instant, Vec<u8>)>(256);
    std::thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        loop {
            let bytes = buffer_of(&mut from, &mut buffer);
            let is_end = bytes.is_empty();
            if is_passed(&bytes) {
                let _ = sender.send((Instant::now() + delay, bytes));
            }
            if is_end {
                return;
            }
        }
    });
    std::thread::spawn(move || {
        for (due, bytes) in queue {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            if bytes.is_empty() || to.write_all(&bytes).is_err() {
                let _ = close(&to);
                return;
            }
        }
    });
}

/// Reads the next bytes. The result is empty once the connection has closed.
fn buffer_of(from: &mut impl Read, buffer: &mut [u8]) -> Vec<u8> {
    let count = from.read(buffer).unwrap_or(0);
    buffer[..count].to_vec()
}

/// Passes each connection to `listener` on to the next of the `servers`.
pub fn balance(listener: TcpListener, servers: Vec<SocketAddr>) {
    std::thread::spawn(move || {
        for (client, server) in listener.incoming().flatten().zip(servers.iter().cycle()) {
            let Ok(server) = TcpStream::connect(server) else { continue };
            let pass = |mut from: TcpStream, mut to: TcpStream| {
                std::thread::spawn(move || {
                    let _ = std::io::copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Write);
                });
            };
            pass(client.try_clone().unwrap(), server.try_clone().unwrap());
            pass(server, client);
        }
    });
}
