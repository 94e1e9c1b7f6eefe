//! Limits the relay's connections, so that clients without a certificate cannot use up the launcher's memory or file
//! descriptors, and one address cannot take all connections.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit};
use parking_lot::Mutex;
use quorate_base::clock;

const MAX_CONNECTIONS: usize = 4096;
/// The limit on open files to assume if the real limit cannot be read.
const DEFAULT_OPEN_FILES: u64 = 1024;
/// The minimum time between two warnings about rejected connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Counts {
    total: usize,
    by_address: HashMap<IpAddr, usize>,
    last_warning: Option<Instant>,
}

/// Counts the open connections on all URLs of the relay.
pub(super) struct ConnectionLimits {
    max_total: usize,
    counts: Arc<Mutex<Counts>>,
}

/// Permission for one connection, which counts towards the limits until this value is dropped.
pub(super) struct ConnectionSlot {
    address: IpAddr,
    counts: Arc<Mutex<Counts>>,
}

impl ConnectionLimits {
    /// Returns limits that leave half of the process's file descriptors free. Each connection uses two descriptors.
    pub(super) fn for_this_process() -> Self {
        let open_files = getrlimit(Resource::RLIMIT_NOFILE).map_or(DEFAULT_OPEN_FILES, |(soft, _)| soft);
        Self::new(usize::try_from(open_files / 4).unwrap_or(usize::MAX).min(MAX_CONNECTIONS))
    }

    fn new(max_total: usize) -> Self {
        Self { max_total, counts: Arc::default() }
    }

    /// Returns a slot for a new connection, or `None` if a limit has been reached. One address can use a quarter of all
    /// slots.
    pub(super) fn acquire(&self, address: IpAddr) -> Option<ConnectionSlot> {
        let mut counts = self.counts.lock();
        let total = counts.total;
        let from_address = counts.by_address.get(&address).copied().unwrap_or(0);
        if total >= self.max_total || from_address >= self.max_total / 4 {
            if counts.last_warning.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                counts.last_warning = Some(clock::monotonic());
                tracing::warn!(
                    event = "client-limit-reached",
                    %address,
                    from_address,
                    total,
                    "too many clients without a certificate are connected; rejecting new connections"
                );
            }
            return None;
        }
        counts.total += 1;
        counts.by_address.insert(address, from_address + 1);
        Some(ConnectionSlot { address, counts: self.counts.clone() })
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        counts.total -= 1;
        if let Some(count) = counts.by_address.remove(&self.address).filter(|count| *count > 1) {
            counts.by_address.insert(self.address, count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_limited_per_address_and_in_total() {
        let limits = ConnectionLimits::new(8);
        let acquire = |host: u8| limits.acquire([10, 0, 0, host].into());
        let mut slots: Vec<_> = [1, 1, 1].into_iter().filter_map(acquire).collect();
        assert_eq!(slots.len(), 2);
        slots.extend([2, 2, 3, 3, 4, 4, 5].into_iter().filter_map(acquire));
        assert_eq!(slots.len(), 8);
        slots.pop();
        assert!(acquire(1).is_none() && acquire(5).is_some());
        slots.clear();
        assert!(limits.counts.lock().by_address.is_empty());
    }
}
