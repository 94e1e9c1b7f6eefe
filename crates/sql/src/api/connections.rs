//! Limits the server's connections, so that clients can neither exhaust its file descriptors nor lock out the launcher.
//!
//! A connection is anonymous until its TLS handshake finishes. If there are too many anonymous connections, the oldest
//! is closed, so idle connections cannot block new connections. After the handshake, launchers and other servers are
//! recognised by their certificates and use slots that are reserved for them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use parking_lot::Mutex;
use quorate_pki::leaf::{LAUNCHER_ORGANIZATION, LEAF_PROFILES, SERVER_LEAF};
use tokio::sync::oneshot;
use x509_parser::prelude::{FromDer as _, X509Certificate};

const MAX_CLIENT_CONNECTIONS: usize = 16_384;
const MAX_CLUSTER_CONNECTIONS: usize = 256;
const MAX_HANDSHAKES: usize = 1024;
const MAX_METRICS_CONNECTIONS: usize = 256;
/// The usual soft limit on open files, which is assumed if the real limit cannot be read.
const USUAL_OPEN_FILES: u64 = 1024;

/// A request extension that describes the other end of the connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConnectionOrigin {
    /// A launcher or another server, with the common name of its certificate. It is exempt from the request budget.
    Cluster(Bytes),
    /// A client over TLS, with the common name of its certificate, which may be empty.
    Client(Bytes),
    /// A client without a certificate, which the launcher has relayed to the Unix socket.
    Relayed,
    /// A client that the launcher has relayed from a password URL.
    MustLogIn,
    /// A client on a TCP listener without TLS. The launcher never configures such a listener for clients.
    Plaintext,
}

impl ConnectionOrigin {
    /// Classifies a TLS client by its verified certificate. Certificates that are issued to client programs always have
    /// an organization that differs from the launcher's.
    pub fn of_certificate(der: Option<&[u8]>) -> Self {
        let Some(Ok((_, certificate))) = der.map(X509Certificate::from_der) else { return Self::Client(Bytes::new()) };
        let subject = certificate.subject();
        let common_name = subject.iter_common_name().next().and_then(|name| name.as_str().ok()).unwrap_or_default();
        let is_cluster = match subject.iter_organization().next() {
            Some(organization) => organization.as_str().is_ok_and(|name| name == LAUNCHER_ORGANIZATION),
            None => {
                LEAF_PROFILES.iter().any(|profile| profile.name == SERVER_LEAF && profile.common_name == common_name)
            }
        };
        let common_name = Bytes::copy_from_slice(common_name.as_bytes());
        if is_cluster { Self::Cluster(common_name) } else { Self::Client(common_name) }
    }

    pub fn is_cluster(&self) -> bool {
        matches!(self, Self::Cluster(_))
    }

    /// Checks whether the routes below `/quorate/` may be called. Without TLS, servers have no certificates, and only
    /// the forward key protects those routes.
    pub fn may_call_peer_routes(&self) -> bool {
        matches!(self, Self::Cluster(_) | Self::Plaintext)
    }

    /// Returns the user name in the client's certificate, if there is one.
    pub fn common_name(&self) -> Option<&Bytes> {
        match self {
            Self::Cluster(name) | Self::Client(name) => Some(name).filter(|name| !name.is_empty()),
            Self::Relayed | Self::MustLogIn | Self::Plaintext => None,
        }
    }
}

/// The limits on concurrent connections of each type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionLimits {
    pub clients: usize,
    /// The slots that are reserved for launchers and other servers.
    pub cluster: usize,
    pub handshakes: usize,
    pub metrics: usize,
}

impl ConnectionLimits {
    /// Raises the soft limit on open files to the hard limit, as the Go runtime does for etcd, and returns the limits
    /// that fit.
    pub fn for_this_process() -> Self {
        let open_files = getrlimit(Resource::RLIMIT_NOFILE).map_or(USUAL_OPEN_FILES, |(soft, hard)| {
            if setrlimit(Resource::RLIMIT_NOFILE, hard, hard).is_ok() { hard } else { soft }
        });
        Self::for_open_files(usize::try_from(open_files).unwrap_or(usize::MAX))
    }

    /// Returns limits that leave at least a quarter of the file descriptors for the datastore.
    fn for_open_files(open_files: usize) -> Self {
        Self {
            clients: MAX_CLIENT_CONNECTIONS.min(open_files / 2),
            cluster: MAX_CLUSTER_CONNECTIONS.min(open_files / 16),
            handshakes: MAX_HANDSHAKES.min(open_files / 8),
            metrics: MAX_METRICS_CONNECTIONS.min(open_files / 16),
        }
    }
}

/// A bounded set of anonymous connections. When it is full, a new connection evicts the oldest.
#[derive(Debug)]
pub struct EvictionQueue {
    limit: usize,
    state: Mutex<QueueState>,
}

#[derive(Debug, Default)]
struct QueueState {
    next_number: u64,
    /// Dropping a sender evicts its connection.
    entries: BTreeMap<u64, oneshot::Sender<()>>,
}

/// A connection's place in an [`EvictionQueue`].
#[derive(Debug)]
pub struct QueueEntry {
    queue: Arc<EvictionQueue>,
    number: u64,
    evicted: oneshot::Receiver<()>,
}

impl EvictionQueue {
    pub fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, state: Mutex::default() })
    }

    /// Adds a connection, and evicts the oldest connection if the queue is full.
    pub fn enter(self: &Arc<Self>) -> QueueEntry {
        let (sender, evicted) = oneshot::channel();
        let mut state = self.state.lock();
        if state.entries.len() >= self.limit {
            state.entries.pop_first();
        }
        let number = state.next_number;
        state.next_number += 1;
        state.entries.insert(number, sender);
        QueueEntry { queue: self.clone(), number, evicted }
    }
}

impl QueueEntry {
    /// Runs `work` and then leaves the queue. Returns `None` if the connection is evicted first.
    pub async fn run<T>(mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            _ = &mut self.evicted => None,
            done = work => Some(done),
        }
    }
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        self.queue.state.lock().entries.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_file_descriptors_for_the_datastore() {
        for (open_files, expected_clients) in [(256, 128), (1024, 512), (524_288, 16_384), (usize::MAX, 16_384)] {
            let ConnectionLimits { clients, cluster, handshakes, metrics } =
                ConnectionLimits::for_open_files(open_files);
            assert_eq!(clients, expected_clients);
            assert!(cluster > 0 && clients + cluster + handshakes + metrics <= open_files / 4 * 3, "{open_files}");
        }
    }

    #[tokio::test]
    async fn full_queue_evicts_its_oldest_connection() {
        let queue = EvictionQueue::new(2);
        let [first, second, third] = [(); 3].map(|()| queue.enter());
        assert_eq!(first.run(async { 1 }).await, None);
        assert_eq!(third.run(async { 3 }).await, Some(3));
        let _fourth = queue.enter();
        assert_eq!(second.run(async { 2 }).await, Some(2));
    }
}
