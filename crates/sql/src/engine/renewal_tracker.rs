//! Remembers the leases that clients renew through this server, so that a stall here cannot make another server expire
//! them. It never reads the clock itself.
//!
//! A renewal counts from the moment that it arrives, even if it cannot be committed. While this server is stalled,
//! clients may also be unable to send their renewals, so the time of the stall is credited to all of these leases.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

/// The server counts as stalled if a renewal is waiting, and none has been committed for this long.
const STALL_THRESHOLD: Duration = Duration::from_secs(1);
/// The limit on the credit that a lease gets after its client's last request. It keeps a server that never recovers
/// from protecting an abandoned lease forever.
const MAX_CREDIT: Duration = Duration::from_secs(30);
/// The TTL that is assumed while the local copy does not have the lease yet.
const UNKNOWN_TTL: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct TrackedLease {
    /// The lease's TTL, if the local copy has the lease.
    ttl: Option<Duration>,
    /// The number of renewals in flight.
    waiting: usize,
    /// The time until which the other servers are known to keep the lease.
    committed_until: Instant,
    /// The time until which the lease must last.
    expires: Instant,
    /// How much more time stalls can add to `expires`.
    credit: Duration,
}

/// The leases that were last granted or renewed through this server.
#[derive(Debug)]
pub(super) struct RenewalTracker {
    leases: HashMap<i64, TrackedLease>,
    /// The number of renewals in flight, for all leases.
    waiting: usize,
    /// When a renewal was last committed, or when the oldest of the renewals in flight arrived.
    last_progress: Instant,
    /// The end of the last stall that was credited.
    credited_until: Instant,
}

impl RenewalTracker {
    pub(super) fn new(now: Instant) -> Self {
        Self { leases: HashMap::new(), waiting: 0, last_progress: now, credited_until: now }
    }

    /// Records that a renewal has arrived. Each call must be followed by one call of [`Self::end`].
    pub(super) fn begin(&mut self, id: i64, ttl: Option<Duration>, now: Instant) {
        if self.waiting == 0 {
            self.last_progress = now;
        }
        self.waiting += 1;
        let new = TrackedLease { ttl, waiting: 0, committed_until: now, expires: now, credit: MAX_CREDIT };
        let lease = self.leases.entry(id).or_insert(new);
        lease.ttl = ttl;
        lease.waiting += 1;
    }

    /// Records the end of a renewal that arrived at `begun`. `committed` is the TTL in the response, which is zero for
    /// a lease that no longer exists, or `None` if the renewal failed.
    pub(super) fn end(&mut self, id: i64, begun: Instant, committed: Option<Duration>, now: Instant) {
        self.credit_waiting_time(now);
        self.waiting = self.waiting.saturating_sub(1);
        let Some(lease) = self.leases.get_mut(&id) else { return };
        lease.waiting = lease.waiting.saturating_sub(1);
        if let Some(ttl) = committed {
            lease.ttl = Some(ttl);
            lease.committed_until = begun + ttl;
            self.last_progress = now;
        }

        lease.expires = now + lease.ttl.unwrap_or_default();
        lease.credit = MAX_CREDIT;
        if lease.waiting == 0 && lease.expires <= now {
            self.leases.remove(&id);
        }
    }

    /// Extends all leases by the part of a stall from `since` to `now` that has not been credited yet.
    pub(super) fn credit_stall(&mut self, since: Instant, now: Instant) {
        let since = since.max(std::mem::replace(&mut self.credited_until, now));
        for lease in self.leases.values_mut().filter(|lease| lease.expires > since) {
            let credit = now.duration_since(since).min(lease.credit);
            lease.expires = (lease.expires + credit).min(now + lease.ttl.unwrap_or_default());
            lease.credit = lease.credit.saturating_sub(credit);
        }
    }

    fn credit_waiting_time(&mut self, now: Instant) {
        // The second condition keeps a burst of failures from visiting all leases for each failure.
        if self.waiting > 0 && now.duration_since(self.last_progress.max(self.credited_until)) > STALL_THRESHOLD {
            self.credit_stall(self.last_progress, now);
        }
    }

    /// Returns the remaining milliseconds of each lease that other servers may consider expired although it is not.
    pub(super) fn uncommitted(&mut self, now: Instant) -> BTreeMap<i64, u64> {
        if self.waiting > 0 && now.duration_since(self.last_progress) > STALL_THRESHOLD {
            self.credit_stall(self.last_progress, now);
        }
        self.leases.retain(|_, lease| lease.waiting > 0 || lease.expires > now);
        let remaining = |lease: &TrackedLease| {
            let time = if lease.waiting > 0 { lease.ttl.unwrap_or(UNKNOWN_TTL) } else { lease.expires - now };
            u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
        };
        let at_risk = self.leases.iter().filter(|(_, lease)| lease.committed_until <= now);
        at_risk.map(|(id, lease)| (*id, remaining(lease))).collect()
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::clock;

    use super::*;

    const TTL: Option<Duration> = Some(Duration::from_secs(3));

    /// Returns a tracker in which the leases 1 and 2 were renewed at second 0, and a function that returns each second.
    fn two_leases() -> (RenewalTracker, impl Fn(u64) -> Instant) {
        let start = clock::monotonic();
        let mut tracker = RenewalTracker::new(start);
        for id in [1, 2] {
            tracker.begin(id, TTL, start);
            tracker.end(id, start, TTL, start);
        }
        (tracker, move |seconds| start + Duration::from_secs(seconds))
    }

    #[test]
    fn committed_renewals_are_not_reported() {
        let (mut tracker, at) = two_leases();
        tracker.begin(1, TTL, at(1));
        assert!(tracker.uncommitted(at(1)).is_empty());
        tracker.end(1, at(1), TTL, at(1));
        assert!(tracker.uncommitted(at(5)).is_empty() && tracker.leases.is_empty());
    }

    #[test]
    fn a_stall_protects_waiting_and_unsent_renewals() {
        let (mut tracker, at) = two_leases();
        tracker.begin(1, TTL, at(1));
        assert_eq!(tracker.uncommitted(at(6)), BTreeMap::from([(1, 3000), (2, 2000)]));
        tracker.end(1, at(1), None, at(8));
        assert_eq!(tracker.uncommitted(at(9)), BTreeMap::from([(1, 2000), (2, 1000)]));
        assert!(tracker.uncommitted(at(11)).is_empty());
    }

    #[test]
    fn an_endless_stall_does_not_protect_an_abandoned_lease() {
        let (mut tracker, at) = two_leases();
        tracker.begin(1, TTL, at(1));
        assert!((2..33).all(|second| second < 3 || tracker.uncommitted(at(second)).contains_key(&2)));
        assert_eq!(tracker.uncommitted(at(34)), BTreeMap::from([(1, 3000)]));
    }

    #[test]
    fn unknown_and_revoked_leases_are_forgotten() {
        let (mut tracker, at) = two_leases();
        tracker.begin(9, None, at(0));
        assert_eq!(tracker.uncommitted(at(0)), BTreeMap::from([(9, 10_000)]));
        tracker.end(9, at(0), None, at(0));
        tracker.begin(1, TTL, at(0));
        tracker.end(1, at(0), Some(Duration::ZERO), at(0));
        assert_eq!(tracker.leases.keys().collect::<Vec<_>>(), [&2]);
    }
}
