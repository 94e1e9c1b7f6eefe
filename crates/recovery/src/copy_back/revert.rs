//! Plans a revert by comparing the keys of an earlier moment with the running etcd. `quorate_plan::revert` decides what
//! happens to each key.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::copy_back::CopyBackSummary;
use quorate_base::error::AppError;
use quorate_etcd::browse::range_end;
use quorate_plan::revert::{self, KeyState, RevertAction};

use super::namespaces::SelectedKeys;
use super::writer::KeyWriter;
use super::{ExistingKeys, KeysToWrite};

/// The keys that a revert may change.
pub struct RevertScope<'a> {
    /// A prefix that all of them share.
    pub prefix: &'a [u8],
    pub is_selected: &'a dyn Fn(&[u8]) -> bool,
    /// See [`KeysToWrite::compare`].
    pub range_prefix: &'a dyn Fn(&[u8]) -> &[u8],
    /// If set, only the keys that differ in this later state are reverted, and only while they are still in it.
    pub until: Option<&'a SelectedKeys>,
    pub deletes_created: bool,
}

/// What a revert changes, and what it leaves although it differs.
pub struct RevertPlan {
    pub writes: KeysToWrite,
    pub kept_created: Vec<Vec<u8>>,
    pub leased: Vec<Vec<u8>>,
    /// The keys that have changed again after [`RevertScope::until`].
    pub changed: Vec<Vec<u8>>,
    /// The number of keys that already have their earlier value.
    pub unchanged: usize,
}

const fn state_of(lease: i64) -> KeyState {
    if lease == 0 { KeyState::Present } else { KeyState::Leased }
}

impl RevertPlan {
    /// `earlier` must have all keys in `scope`, with the digests of their values.
    pub fn compare(
        mut earlier: SelectedKeys,
        scope: &RevertScope<'_>,
        writer: &mut KeyWriter<'_>,
    ) -> Result<Self, AppError> {
        let (mut surplus, mut kept_created, mut leased) = (BTreeMap::new(), Vec::new(), Vec::new());
        let until = |key: &[u8]| Some(scope.until?.get(key).map_or(0, |later| later.mod_revision));
        writer.each_in_range(scope.prefix, &range_end(scope.prefix), false, |live| {
            let key = live.key();
            if (scope.is_selected)(key) && !earlier.contains_key(key) && until(key) != Some(0) {
                match revert::decide(KeyState::Missing, state_of(live.lease()), false, scope.deletes_created) {
                    RevertAction::Delete => _ = surplus.insert(key.to_vec(), live.mod_revision()),
                    RevertAction::SkipLeased => leased.push(key.to_vec()),
                    _ => kept_created.push(key.to_vec()),
                }
            }
        })?;
        earlier.retain(|key, saved| until(key) != Some(saved.mod_revision));
        let (mut leased_now, mut summary) = (BTreeSet::new(), CopyBackSummary::default());
        let (range_prefix, existing) = (scope.range_prefix, ExistingKeys::OverwriteUnchanged);
        let mut writes = KeysToWrite::compare(earlier, range_prefix, existing, writer, &mut summary, |_, live| {
            leased_now.extend((live.lease() != 0).then(|| live.key().to_vec()));
        })?;
        let differing = &writes.differing;
        let skipped = writes.keys.extract_if(.., |key, saved| {
            let now = match (differing.contains_key(key), leased_now.contains(key)) {
                (false, _) => KeyState::Missing,
                (true, is_leased) => state_of(is_leased.into()),
            };
            revert::decide(state_of(saved.lease), now, false, scope.deletes_created) != RevertAction::Write
        });
        leased.extend(skipped.map(|(key, _)| key));
        leased.sort_unstable();
        let has_changed = |key: &[u8], now: i64| until(key).is_some_and(|then| then != now);
        let rewritten = writes.keys.extract_if(.., |key, _| has_changed(key, differing.get(key).copied().unwrap_or(0)));
        let mut changed: Vec<Vec<u8>> = rewritten.map(|(key, _)| key).collect();
        changed.extend(surplus.extract_if(.., |key, now| has_changed(key, *now)).map(|(key, _)| key));
        writes.differing.retain(|key, _| writes.keys.contains_key(key));
        writes.surplus = surplus;
        Ok(Self { writes, kept_created, leased, changed, unchanged: summary.existing })
    }
}
