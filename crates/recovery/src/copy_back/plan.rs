//! Plans a repair by comparing the keys of an earlier moment with the running etcd. It only reads.
//! `quorate_plan::revert` decides what happens to each key.

use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::digest;
use etcd_client::KeyValue;
use quorate_api::copy_back::CopyBackSummary;
use quorate_api::keys::PlannedKey;
use quorate_base::error::{AppError, with_given_flags};
use quorate_base::text::format_bytes;
use quorate_boltdb::walk::CONTINUE;
use quorate_plan::defrag::packed_size;
use quorate_plan::health::is_near_quota;
use quorate_plan::revert::{KeyState, RepairAction, RepairPolicy};
use quorate_snapshot::browse::{SnapshotValue, ValueContent, ValueSource};
use quorate_snapshot::browse_error::browse_error;
use quorate_snapshot::display::{describe_value, escape_key};
use quorate_snapshot::kubernetes::fields;

use super::selection::KeySelection;
use super::writer::{KeyWriter, key_successor};

/// The number of selected keys that are compared in one range. etcd counts all keys of a range in every request.
const MAX_RANGE_KEYS: usize = 4000;
/// The number of keys of each kind that a preview lists.
pub const MAX_LISTED_KEYS: usize = 50;
const MAX_SHOWN_VALUE_BYTES: usize = 4096;
/// A smaller copy is no greater risk to the quota than any other write.
const MIN_CHECKED_BYTES: u64 = 1 << 20;

/// Keys that were selected from a snapshot, with information about their values.
pub type SelectedKeys = BTreeMap<Vec<u8>, SnapshotValue>;

/// The selected keys at an earlier moment.
pub struct EarlierKeys<'a> {
    pub keys: SelectedKeys,
    pub values: &'a dyn ValueSource,
}

/// What a repair changes, and what it leaves alone.
pub struct RepairPlan {
    pub policy: RepairPolicy,
    /// The keys to write.
    pub keys: SelectedKeys,
    /// The subset of `keys` that exists in etcd with a different value, each with its `mod_revision` there.
    pub differing: BTreeMap<Vec<u8>, i64>,
    /// The keys to delete, each with its `mod_revision` in etcd.
    pub surplus: BTreeMap<Vec<u8>, i64>,
    /// The keys that exist, and need no write.
    pub existing: Vec<Vec<u8>>,
    /// True if one of them had no lease, and has been deleted and created again.
    pub has_recreated: bool,
    pub kept_created: Vec<Vec<u8>>,
    pub leased: Vec<Vec<u8>>,
    /// The keys that have changed again after the changes that are reverted.
    pub conflicts: Vec<Vec<u8>>,
    /// The Kubernetes objects that would be deleted again, and whether each has an owner.
    pub left_out: BTreeMap<Vec<u8>, bool>,
    /// The warnings, most urgent first.
    pub notes: Vec<String>,
    namespaces: Vec<String>,
    /// Covers the values that the `differing` keys have in etcd.
    overwritten: digest::Context,
}

impl RepairPlan {
    /// `earlier` must have the digests of its values, unless `policy` keeps existing keys. With `until`, only the keys
    /// that differ in that later state are repaired, and only while they are still in it.
    pub fn new(
        policy: RepairPolicy,
        selection: &KeySelection,
        earlier: EarlierKeys<'_>,
        until: Option<&SelectedKeys>,
        writer: &mut KeyWriter<'_>,
    ) -> Result<Self, AppError> {
        Self::of_changed(policy, selection, None, earlier, until, writer)
    }

    /// Like [`Self::new`]. If the selected keys that have `changed` are known, it reads no other keys from etcd.
    pub(super) fn of_changed(
        policy: RepairPolicy,
        selection: &KeySelection,
        changed: Option<&BTreeSet<Vec<u8>>>,
        EarlierKeys { keys: mut earlier, values }: EarlierKeys<'_>,
        until: Option<&SelectedKeys>,
        writer: &mut KeyWriter<'_>,
    ) -> Result<Self, AppError> {
        let mut plan = Self {
            policy,
            keys: SelectedKeys::new(),
            differing: BTreeMap::new(),
            surplus: BTreeMap::new(),
            existing: Vec::new(),
            has_recreated: false,
            kept_created: Vec::new(),
            leased: Vec::new(),
            conflicts: Vec::new(),
            left_out: BTreeMap::new(),
            notes: Vec::new(),
            namespaces: selection.namespaces.clone(),
            overwritten: digest::Context::new(&digest::SHA256),
        };

        if policy.is_revert() {
            let is_created = |key: &[u8]| {
                selection.contains(key) && !earlier.contains_key(key) && until.is_none_or(|all| all.contains_key(key))
            };
            let add_created = |live: &KeyValue| {
                if is_created(live.key()) {
                    plan.add(live.key(), None, Some(live), until);
                }
            };
            if let Some(changed) = changed {
                let created: Vec<_> = changed.iter().filter(|key| is_created(key)).cloned().collect();
                writer.each_of(&created, add_created)?;
            } else {
                let (first, end) = selection.range();
                writer.each_in_range(first, &end, false, add_created)?;
            }
        }

        earlier.retain(|key, saved| {
            until.and_then(|all| all.get(key)).is_none_or(|it| it.mod_revision != saved.mod_revision)
        });
        let (keys, ranges) = match changed {
            Some(_) => (earlier.keys().cloned().collect(), Vec::new()),
            None => (Vec::new(), ranges(&earlier, selection)),
        };
        let mut compare = |live: &KeyValue| {
            if earlier.get(live.key()).is_some_and(|saved| !plan.add(live.key(), Some(saved), Some(live), until)) {
                earlier.remove(live.key());
            }
        };
        writer.each_of(&keys, &mut compare)?;
        for (first, end) in ranges {
            writer.each_in_range(&first, &end, !policy.keeps_existing(), &mut compare)?;
        }
        earlier.retain(|key, saved| plan.differing.contains_key(key) || plan.add(key, Some(saved), None, until));

        plan.leased.sort_unstable();
        plan.conflicts.sort_unstable();
        plan.keys = earlier;

        plan.check_objects(values, writer)?;
        Ok(plan)
    }

    /// Adds one key to the plan. Returns true if the repair writes its earlier value.
    fn add(
        &mut self,
        key: &[u8],
        saved: Option<&SnapshotValue>,
        live: Option<&KeyValue>,
        until: Option<&SelectedKeys>,
    ) -> bool {
        let then = KeyState::of(saved.map(|saved| saved.lease));
        let now = KeyState::of(live.map(KeyValue::lease));
        let mut action = self.policy.decide(then, now);
        if let Some((saved, live)) = saved.zip(live) {
            self.has_recreated |= saved.lease == 0 && saved.create_revision != live.create_revision();
            if saved.content.is_of(live.value()) {
                action = RepairAction::Nothing;
            }
        }

        let has_changed = until.is_some_and(|all| match (all.get(key), live) {
            // The expiry of a lease is nobody's write.
            (Some(later), None) => later.lease == 0,
            (later, _) => later.map(|later| later.mod_revision) != live.map(KeyValue::mod_revision),
        });

        match action {
            RepairAction::Nothing => self.existing.push(key.to_vec()),
            RepairAction::KeepCreated => self.kept_created.push(key.to_vec()),
            RepairAction::SkipLeased => self.leased.push(key.to_vec()),
            _ if has_changed => self.conflicts.push(key.to_vec()),
            RepairAction::Delete => self.surplus.extend(live.map(|live| (key.to_vec(), live.mod_revision()))),
            RepairAction::Write => {
                if let Some(live) = live {
                    self.differing.insert(key.to_vec(), live.mod_revision());
                    self.overwritten.update(&live.value().len().to_be_bytes());
                    self.overwritten.update(live.value());
                }
                return true;
            }
        }
        false
    }

    /// Returns the keys that are written or deleted.
    pub fn changed_keys(&self) -> impl Iterator<Item = &Vec<u8>> + Clone {
        self.keys.keys().chain(self.surplus.keys())
    }

    /// Returns the counts before anything has been written.
    #[must_use]
    pub fn summary(&self) -> CopyBackSummary {
        let namespaces = self.namespaces.clone();
        let existing = self.existing.len();
        CopyBackSummary {
            namespaces,
            existing,
            keys: self.keys.len() + self.surplus.len() + existing,
            ..Default::default()
        }
    }

    /// Returns a checksum of the keys and values to write, and of the live values that they overwrite.
    #[must_use]
    pub fn checksum(&self) -> String {
        let mut checksum = self.overwritten.clone();
        for (key, saved) in &self.keys {
            checksum.update(&key.len().to_be_bytes());
            checksum.update(key);
            checksum.update(&[u8::from(self.differing.contains_key(key))]);
            if let ValueContent::Digest(value) = &saved.content {
                checksum.update(value);
            }
        }
        hex::encode(checksum.finish())
    }

    /// Lists the first keys that change. With `values`, the list has their current and their earlier values.
    pub fn preview(
        &self,
        values: Option<&dyn ValueSource>,
        writer: &mut KeyWriter<'_>,
    ) -> Result<Vec<PlannedKey>, AppError> {
        let describe = |value: &[u8]| describe_value(value, MAX_SHOWN_VALUE_BYTES).to_line();
        let mut restored = BTreeMap::new();
        if let Some(values) = values {
            let first = self.keys.iter().take(MAX_LISTED_KEYS).map(|(key, saved)| (key.clone(), saved.clone()));
            let read = values.each_value(&first.collect(), &mut |key, value| {
                restored.insert(key.to_vec(), (describe(value), fields::lines_of(key, value)));
                CONTINUE
            });
            read.map_err(browse_error(values.path()))?;
        }

        let planned = |key: &Vec<u8>| {
            let current = if values.is_some() { writer.read_value(key)? } else { None };
            let (restored, new_lines) = restored.remove(key).unzip();

            // A missing key has no lines, whereas a value that is not a readable object cannot be compared.
            let old_lines = current.as_ref().map_or(Some(Vec::new()), |value| fields::lines_of(key, value));
            let lines = old_lines.zip(new_lines.unwrap_or(Some(Vec::new())));
            Ok(PlannedKey {
                differences: lines.map_or_default(|(old, new)| fields::differences(&old, &new)),
                key: escape_key(key),
                overwrites: self.differing.contains_key(key),
                had_lease: self.keys.get(key).is_some_and(|saved| saved.lease != 0),
                current: current.as_deref().map(describe),
                restored,
            })
        };
        self.changed_keys().take(MAX_LISTED_KEYS).map(planned).collect()
    }

    /// Adds a note if the keys may not fit in the quota, because a full database rejects the writes of all clients.
    /// `usage` returns the bytes in use and the quota.
    pub fn check_quota(&mut self, usage: impl FnOnce() -> Option<(u64, u64)>) {
        let bytes = self.keys.iter().map(|(key, saved)| key.len() as u64 + saved.length).sum();
        let needed = packed_size(self.keys.len() as u64, bytes);
        if needed >= MIN_CHECKED_BYTES
            && let Some((in_use, quota)) = usage()
            && is_near_quota(in_use + needed, quota)
        {
            self.notes.push(format!(
                "these keys need about {}, and {} of the quota is left. If the database fills, etcd rejects all writes. \
                 To see how to make room, run: {}",
                format_bytes(needed),
                format_bytes(quota.saturating_sub(in_use)),
                with_given_flags("quorate space")
            ));
        }
    }
}

/// Returns the start and the end of each range in which `keys` are read from etcd.
fn ranges(keys: &SelectedKeys, selection: &KeySelection) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut ranges: Vec<(&[u8], &[u8], usize)> = Vec::new();
    for key in keys.keys() {
        match ranges.last_mut() {
            Some((first, last, count))
                if *count < MAX_RANGE_KEYS && selection.range_prefix(first) == selection.range_prefix(key) =>
            {
                (*last, *count) = (key, *count + 1);
            }
            _ => ranges.push((key, key, 1)),
        }
    }
    ranges.into_iter().map(|(first, last, _)| (first.to_vec(), key_successor(last))).collect()
}
