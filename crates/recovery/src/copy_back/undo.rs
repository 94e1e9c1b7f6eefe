//! Finds the revisions that undo a revert, and the writes of other clients that lie between them. It only reads.

use std::collections::{BTreeMap, BTreeSet};

use super::selection::KeySelection;
use super::writer::KeyWriter;

/// The shortest range of revisions that is known to contain all transactions of a revert.
#[derive(Clone, Copy, Debug)]
pub struct UndoPeriod {
    /// Each key is only written if it is unchanged since the plan, so this revision has the values that were replaced.
    pub before: i64,
    /// The last revision, or `None` if etcd no longer responds.
    pub after: Option<i64>,
    /// False if etcd may have applied a transaction without confirming it.
    pub is_exact: bool,
}

impl UndoPeriod {
    /// Returns the period in which `writer` has written keys under `prefix`. `begun` is a revision from before that.
    pub fn of(writer: &mut KeyWriter<'_>, prefix: &[u8], begun: i64) -> Self {
        let written = &writer.written;
        match written.confirmed.first() {
            Some(first) if !written.may_have_more => {
                Self { before: first - 1, after: written.confirmed.last().copied(), is_exact: true }
            }
            _ => Self { before: begun, after: writer.head(prefix).ok().map(|head| head.revision), is_exact: false },
        }
    }

    /// Returns the keys that other clients have changed in this period, and that an undo of `selection` would revert.
    /// Returns `None` if etcd cannot be read.
    pub fn foreign_keys(
        self,
        selection: &KeySelection,
        deletes_created: bool,
        is_own_deletion: impl Fn(&[u8]) -> bool,
        writer: &mut KeyWriter<'_>,
    ) -> Option<BTreeSet<Vec<u8>>> {
        let after = self.after?;
        let own = writer.written.confirmed.clone();
        let mut foreign = BTreeSet::new();
        if (self.before + 1..=after).all(|revision| own.contains(&revision)) {
            return Some(foreign);
        }

        let (first, end) = selection.range();
        let mut earlier_leases = BTreeMap::new();
        let read = writer.each_in_range_at(self.before, first, &end, false, |pair| {
            earlier_leases.insert(pair.key().to_vec(), pair.lease());
        });
        read.ok()?;

        let read = writer.each_in_range_at(after, first, &end, false, |pair| {
            let is_covered = earlier_leases.remove(pair.key()).map_or(deletes_created, |lease| lease == 0);
            let is_foreign = pair.mod_revision() > self.before && !own.contains(&pair.mod_revision());
            if is_covered && is_foreign && pair.lease() == 0 {
                foreign.insert(pair.key().to_vec());
            }
        });
        read.ok()?;

        earlier_leases.retain(|key, lease| *lease == 0 && !is_own_deletion(key));
        foreign.extend(earlier_leases.into_keys());
        foreign.retain(|key| selection.contains(key));
        Some(foreign)
    }
}
