//! Tracks the expiry times of leases and the keys attached to them. The semantics follow etcd's
//! `server/lease/lessor.go`.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use bytes::Bytes;

/// etcd's `MaxLeaseTTL`, in seconds.
pub const MAX_TTL_SECONDS: i64 = 9_000_000_000;
/// The limit on leases that expire in one round (half of etcd's `defaultLeaseRevokeRate`).
const MAX_EXPIRIES_PER_ROUND: usize = 500;

/// A lease and the keys that are deleted when it ends.
#[derive(Clone, Debug)]
pub struct Lease {
    /// The granted time to live, in seconds.
    pub ttl: i64,
    pub expires: Instant,
    pub keys: BTreeSet<Bytes>,
}

impl Lease {
    /// Returns a lease without keys that expires `ttl` seconds after `now`.
    #[must_use]
    pub fn granted(ttl: i64, now: Instant) -> Self {
        Self { ttl, expires: add_seconds(now, ttl), keys: BTreeSet::new() }
    }
}

/// Converts a TTL in seconds to at most a century, because the largest TTL could overflow an `Instant`.
pub(super) fn ttl_duration(seconds: i64) -> Duration {
    const CENTURY: u64 = 100 * 365 * 86_400;
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0).min(CENTURY))
}

fn add_seconds(now: Instant, seconds: i64) -> Instant {
    now + ttl_duration(seconds)
}

/// Gives permission checks access to the keys that are attached to leases.
pub trait LeaseKeys {
    /// Checks whether `check` accepts the keys of a lease, which it may get in several sets.
    fn all_pass(&self, id: i64, check: &dyn Fn(&BTreeSet<Bytes>) -> bool) -> bool;
}

impl LeaseKeys for LeaseStore {
    fn all_pass(&self, id: i64, check: &dyn Fn(&BTreeSet<Bytes>) -> bool) -> bool {
        self.get(id).is_none_or(|lease| check(&lease.keys))
    }
}

/// All committed leases by ID, in memory. Expiry times are never stored on disk.
#[derive(Debug, Default)]
pub struct LeaseStore {
    all: HashMap<i64, Lease>,
}

/// The result of a keep-alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalOutcome {
    /// The lease was renewed for this many seconds.
    Renewed(i64),
    /// The lease does not exist.
    Unknown,
    /// The lease has expired, and is about to be revoked.
    Ending,
}

impl LeaseStore {
    #[must_use]
    pub fn get(&self, id: i64) -> Option<&Lease> {
        self.all.get(&id)
    }

    pub fn insert(&mut self, id: i64, lease: Lease) {
        self.all.insert(id, lease);
    }

    pub fn remove(&mut self, id: i64) -> Option<Lease> {
        self.all.remove(&id)
    }

    /// Attaches a key to a lease. If the lease does not exist, this does nothing, and the key never expires.
    pub fn attach(&mut self, id: i64, key: Bytes) {
        if let Some(lease) = self.all.get_mut(&id) {
            lease.keys.insert(key);
        }
    }

    pub fn detach(&mut self, id: i64, key: &[u8]) {
        if let Some(lease) = self.all.get_mut(&id) {
            lease.keys.remove(key);
        }
    }

    /// Resets a lease to its full TTL, unless it has already expired.
    pub fn renew(&mut self, id: i64, now: Instant) -> RenewalOutcome {
        match self.all.get_mut(&id) {
            None => RenewalOutcome::Unknown,
            Some(lease) if lease.expires <= now => RenewalOutcome::Ending,
            Some(lease) => {
                lease.expires = add_seconds(now, lease.ttl);
                RenewalOutcome::Renewed(lease.ttl)
            }
        }
    }

    /// Renews a lease like [`Self::renew`], even if it has expired but is not revoked yet. With a shared database, the
    /// journal decides whether the renewal or the revocation came first.
    pub fn renew_even_if_expired(&mut self, id: i64, now: Instant) {
        self.extend_to(id, Duration::MAX, now);
    }

    /// Makes a lease last for at least `remaining`, up to its full TTL.
    pub fn extend_to(&mut self, id: i64, remaining: Duration, now: Instant) {
        if let Some(lease) = self.all.get_mut(&id) {
            lease.expires = lease.expires.max(now + remaining.min(ttl_duration(lease.ttl)));
        }
    }

    /// Extends each lease by the length of an outage that ended `now`, up to its full TTL.
    pub fn extend_all(&mut self, outage: Duration, now: Instant) {
        for lease in self.all.values_mut() {
            lease.expires = (lease.expires + outage).min(add_seconds(now, lease.ttl)).max(lease.expires);
        }
    }

    /// Resets all leases to their full TTL plus `extra`. This is done at startup, because clients could not renew them
    /// while the server was down.
    pub fn renew_all(&mut self, now: Instant, extra: Duration) {
        for lease in self.all.values_mut() {
            lease.expires = add_seconds(now, lease.ttl) + extra;
        }
    }

    #[must_use]
    pub fn is_expired(&self, id: i64, now: Instant) -> bool {
        self.all.get(&id).is_some_and(|lease| lease.expires <= now)
    }

    #[must_use]
    pub fn has_expired(&self, now: Instant) -> bool {
        self.all.values().any(|lease| lease.expires <= now)
    }

    /// Returns the IDs of a limited number of expired leases, in order of expiry.
    #[must_use]
    pub fn expired(&self, now: Instant) -> Vec<i64> {
        let over = self.all.iter().filter(|(_, lease)| lease.expires <= now);
        let mut over: Vec<(Instant, i64)> = over.map(|(id, lease)| (lease.expires, *id)).collect();
        over.sort_unstable();
        over.into_iter().take(MAX_EXPIRIES_PER_ROUND).map(|(_, id)| id).collect()
    }

    /// Returns the IDs of all leases, in order of expiry.
    #[must_use]
    pub fn ids(&self) -> Vec<i64> {
        let mut all: Vec<(Instant, i64)> = self.all.iter().map(|(id, lease)| (lease.expires, *id)).collect();
        all.sort_unstable();
        all.into_iter().map(|(_, id)| id).collect()
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::clock;

    use super::*;

    #[test]
    fn a_lease_ends_after_its_time_and_not_before() {
        let (begun, mut leases) = (clock::monotonic(), LeaseStore::default());
        leases.insert(7, Lease::granted(5, begun));
        let after = |seconds| begun + Duration::from_secs(seconds);
        assert!(leases.expired(after(4)).is_empty());
        assert_eq!(leases.renew(7, after(4)), RenewalOutcome::Renewed(5));
        assert!(leases.expired(after(8)).is_empty());
        assert_eq!(leases.expired(after(9)), [7]);
        assert_eq!(
            (leases.renew(7, after(9)), leases.renew(8, after(9))),
            (RenewalOutcome::Ending, RenewalOutcome::Unknown)
        );
        leases.renew_all(after(100), Duration::from_secs(1));
        assert!(leases.expired(after(105)).is_empty() && leases.is_expired(7, after(106)));
        leases.insert(8, Lease::granted(MAX_TTL_SECONDS, begun));
        assert_eq!(leases.ids(), [7, 8]);
    }

    #[test]
    fn an_outage_does_not_count_against_a_lease() {
        let (begun, mut leases) = (clock::monotonic(), LeaseStore::default());
        let after = |seconds| begun + Duration::from_secs(seconds);
        leases.insert(1, Lease::granted(2, begun));
        leases.insert(2, Lease::granted(10, begun));
        leases.insert(3, Lease::granted(10, after(20)));
        // The outage lasts from second 3 to second 20.
        leases.extend_all(Duration::from_secs(17), after(20));
        assert_eq!(leases.expired(after(26)), [1]);
        assert_eq!(leases.expired(after(27)), [1, 2]);
        assert_eq!(leases.expired(after(30)), [1, 2, 3]);
    }
}
