//! A batch's changes to leases. They are applied only after the commit, so that clients never see a grant or a
//! revocation that may still fail, and so that a slow commit does not use up a lease's TTL.

use std::collections::{BTreeSet, HashMap};
use std::time::Instant;

use bytes::Bytes;

use crate::engine::lease_store::{Lease, LeaseKeys, LeaseStore};

/// A change to the lease with a given ID.
#[derive(Debug)]
pub(super) enum LeaseChange {
    /// The lease was granted with this TTL.
    Granted(i64),
    Renewed,
    Revoked,
    Attached(Bytes),
    Detached(Bytes),
}

/// The combined effect of a batch's changes on one lease.
#[derive(Debug, Default)]
struct StagedLease {
    /// Whether the committed lease, if there is one, was revoked.
    is_replaced: bool,
    /// The TTL, if the batch has granted the lease and has not revoked it again.
    granted: Option<i64>,
    is_renewed: bool,
    attached: BTreeSet<Bytes>,
}

/// The changes to leases in the order in which they were made, and their combined effect.
#[derive(Debug, Default)]
pub(in crate::engine) struct StagedLeases {
    changes: Vec<(i64, LeaseChange)>,
    leases: HashMap<i64, StagedLease>,
}

impl StagedLeases {
    pub(super) fn push(&mut self, id: i64, change: LeaseChange) {
        let lease = self.leases.entry(id).or_default();
        match &change {
            LeaseChange::Granted(ttl) => lease.granted = Some(*ttl),
            LeaseChange::Renewed => lease.is_renewed = true,
            LeaseChange::Revoked => *lease = StagedLease { is_replaced: true, ..StagedLease::default() },
            LeaseChange::Attached(key) => drop(lease.attached.insert(key.clone())),
            LeaseChange::Detached(key) => drop(lease.attached.remove(key)),
        }
        self.changes.push((id, change));
    }

    /// Returns the number of changes, which can be passed to [`Self::truncate`].
    pub(super) fn len(&self) -> usize {
        self.changes.len()
    }

    /// Discards the changes after the first `length`.
    pub(super) fn truncate(&mut self, length: usize) {
        if length < self.changes.len() {
            for (id, change) in std::mem::take(self).changes.into_iter().take(length) {
                self.push(id, change);
            }
        }
    }

    pub(in crate::engine) fn apply(self, store: &mut LeaseStore, now: Instant) {
        for (id, change) in self.changes {
            match change {
                LeaseChange::Granted(ttl) => store.insert(id, Lease::granted(ttl, now)),
                LeaseChange::Renewed => store.renew_even_if_expired(id, now),
                LeaseChange::Revoked => drop(store.remove(id)),
                LeaseChange::Attached(key) => store.attach(id, key),
                LeaseChange::Detached(key) => store.detach(id, &key),
            }
        }
    }

    /// Returns the leases as they will be after the commit. `committed` holds the leases before the batch.
    pub(in crate::engine) const fn over<'l>(&'l self, committed: &'l LeaseStore) -> BatchLeases<'l> {
        BatchLeases { committed, staged: self }
    }
}

/// The leases as the next write in a batch sees them.
pub(in crate::engine) struct BatchLeases<'l> {
    committed: &'l LeaseStore,
    staged: &'l StagedLeases,
}

impl BatchLeases<'_> {
    fn surviving(&self, id: i64) -> Option<&Lease> {
        let is_replaced = self.staged.leases.get(&id).is_some_and(|staged| staged.is_replaced);
        if is_replaced { None } else { self.committed.get(id) }
    }

    /// Returns the TTL of a lease, or `None` if the lease does not exist.
    pub(super) fn ttl(&self, id: i64) -> Option<i64> {
        self.staged.leases.get(&id).and_then(|staged| staged.granted).or_else(|| Some(self.surviving(id)?.ttl))
    }

    /// Checks whether a lease had expired at `due`, and has not been renewed since.
    pub(super) fn is_expired(&self, id: i64, due: Instant) -> bool {
        self.staged.leases.get(&id).is_none_or(|staged| !staged.is_renewed && !staged.is_replaced)
            && self.committed.is_expired(id, due)
    }

    /// Returns the keys that are attached to a lease, and also the committed keys that this batch has detached.
    pub(super) fn key_sets(&self, id: i64) -> impl Iterator<Item = &BTreeSet<Bytes>> {
        let attached = self.staged.leases.get(&id).map(|staged| &staged.attached);
        self.surviving(id).map(|lease| &lease.keys).into_iter().chain(attached)
    }
}

impl LeaseKeys for BatchLeases<'_> {
    fn all_pass(&self, id: i64, check: &dyn Fn(&BTreeSet<Bytes>) -> bool) -> bool {
        self.key_sets(id).all(check)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_base::clock;

    use super::*;

    proptest! {
        #[test]
        fn a_batch_sees_the_leases_that_its_commit_leaves(
            steps in prop::collection::vec((1..3_i64, 0..3_u8, 0..3_u8), 0..20),
            kept in 0..20_usize,
        ) {
            let (now, mut store, mut staged) = (clock::monotonic(), LeaseStore::default(), StagedLeases::default());
            store.insert(1, Lease::granted(5, now));
            store.attach(1, Bytes::from_static(b"old"));
            for (id, kind, number) in steps {
                let change = match kind {
                    _ if staged.over(&store).ttl(id).is_none() => LeaseChange::Granted(number.into()),
                    0 => LeaseChange::Revoked,
                    1 => LeaseChange::Renewed,
                    _ => LeaseChange::Attached(vec![number].into()),
                };
                staged.push(id, change);
            }
            staged.truncate(kept);
            let seen = [1, 2].map(|id| {
                let leases = staged.over(&store);
                leases.ttl(id).map(|ttl| (ttl, leases.key_sets(id).flatten().cloned().collect::<BTreeSet<_>>()))
            });
            staged.apply(&mut store, now);
            prop_assert_eq!(seen, [1, 2].map(|id| store.get(id).map(|lease| (lease.ttl, lease.keys.clone()))));
        }
    }
}
