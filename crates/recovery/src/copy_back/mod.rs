//! Copies keys from a backup into the running etcd, for `copy-back`, `undelete`, `revert` and the dashboard. Start at
//! `KeysToWrite`.
//!
//! Unless keys are to be overwritten unconditionally, each transaction checks that its keys are as they were when they
//! were compared. A key that a client writes in the meantime is therefore left alone. Keys are copied without their
//! leases, because no client would renew them.

pub mod namespaces;
pub mod revert;
pub mod undo;
pub mod writer;

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use aws_lc_rs::digest;
use etcd_client::KeyValue;
use quorate_api::copy_back::CopyBackSummary;
use quorate_base::error::AppError;
use quorate_base::job::JobControl;
use quorate_snapshot::browse::{BrowseError, SnapshotValue, ValueSource};
use quorate_snapshot::display::escape_key;

use self::namespaces::{CACHE_SYNC_INTERVAL, SelectedKeys};
use self::writer::{KeyBatch, KeyRequestFailed, KeyWrite, KeyWriteOutcome, KeyWriter, key_successor};

/// The number of selected keys that are compared in one range. etcd counts all keys of a range in every request.
const MAX_RANGE_KEYS: usize = 4000;

/// What happens to a selected key that exists in etcd with a different value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExistingKeys {
    Keep,
    Overwrite,
    /// Overwrite the key, unless it changes after the comparison.
    OverwriteUnchanged,
}

impl ExistingKeys {
    #[must_use]
    pub const fn overwritten_if(is_overwritten: bool) -> Self {
        if is_overwritten { Self::Overwrite } else { Self::Keep }
    }
}

/// The keys that need to be written.
pub struct KeysToWrite {
    pub keys: SelectedKeys,
    /// The subset of `keys` that exists in etcd with a different value, each with its `mod_revision` there.
    pub differing: BTreeMap<Vec<u8>, i64>,
    /// A SHA-256 of the values that the `differing` keys have in etcd.
    pub differing_values_digest: Vec<u8>,
    /// The keys to delete, each with its `mod_revision` in etcd.
    pub surplus: BTreeMap<Vec<u8>, i64>,
    existing: ExistingKeys,
}

impl KeysToWrite {
    /// Compares `keys` with the running etcd. Keys that need no write are dropped and counted in `summary`. `see`
    /// receives each key that exists.
    ///
    /// Keys for which `range_prefix` returns the same prefix are read from etcd together.
    pub fn compare(
        mut keys: SelectedKeys,
        range_prefix: impl Fn(&[u8]) -> &[u8],
        existing: ExistingKeys,
        writer: &mut KeyWriter<'_>,
        summary: &mut CopyBackSummary,
        mut see: impl FnMut(&SnapshotValue, &KeyValue),
    ) -> Result<Self, AppError> {
        let mut ranges: Vec<(&[u8], &[u8], usize)> = Vec::new();
        for key in keys.keys() {
            match ranges.last_mut() {
                Some((first, last, count)) if *count < MAX_RANGE_KEYS && range_prefix(first) == range_prefix(key) => {
                    (*last, *count) = (key, *count + 1);
                }
                _ => ranges.push((key, key, 1)),
            }
        }
        let ranges: Vec<_> = ranges.into_iter().map(|(first, last, _)| (first.to_vec(), key_successor(last))).collect();
        let (mut differing, mut differing_values) = (BTreeMap::new(), digest::Context::new(&digest::SHA256));
        let is_kept = existing == ExistingKeys::Keep;
        for (first, end) in ranges {
            writer.each_in_range(&first, &end, !is_kept, |live| {
                let Some(saved) = keys.get(live.key()) else { return };
                see(saved, live);
                if is_kept || saved.content.is_of(live.value()) {
                    keys.remove(live.key());
                    summary.existing += 1;
                } else {
                    differing.insert(live.key().to_vec(), live.mod_revision());
                    differing_values.update(&live.value().len().to_be_bytes());
                    differing_values.update(live.value());
                }
            })?;
        }
        let differing_values_digest = differing_values.finish().as_ref().to_vec();
        Ok(Self { keys, differing, differing_values_digest, surplus: BTreeMap::new(), existing })
    }

    /// Completes `summary` for a dry run, as if every key had been written.
    pub fn count_dry_run(&self, summary: &mut CopyBackSummary) {
        self.keys.keys().chain(self.surplus.keys()).for_each(|key| self.count_as_written(key, summary));
        summary.complete = true;
    }

    /// Adds a key to `summary` that was written, or would be written in a dry run.
    fn count_as_written(&self, key: &[u8], summary: &mut CopyBackSummary) {
        let Some(value) = self.keys.get(key) else {
            summary.deleted += 1;
            return;
        };
        if self.differing.contains_key(key) {
            summary.overwritten += 1;
        } else {
            summary.copied += 1;
        }
        summary.bytes += value.length;
        summary.without_lease += usize::from(value.lease != 0);
    }

    /// Writes the keys until they are done or `job` is cancelled. Returns the failed request if etcd stops accepting
    /// them. `progress` receives the number of bytes sent, and the total.
    pub fn write(
        &self,
        values: &dyn ValueSource,
        namespaces: &[String],
        writer: &mut KeyWriter<'_>,
        job: &JobControl,
        summary: &mut CopyBackSummary,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Option<KeyRequestFailed>, BrowseError> {
        let all = self.keys.values().map(|value| value.length).sum();
        let (mut sent, mut failure) = (0, None);
        let mut send = |batch: KeyBatch| {
            sent += batch.value_bytes();
            let written = writer.write(batch, &mut |outcome, key| match outcome {
                KeyWriteOutcome::Written => self.count_as_written(key, summary),
                KeyWriteOutcome::Changed => {
                    summary.existing += 1;
                    summary.changed.push(key.to_vec());
                }
                KeyWriteOutcome::Unknown => summary.unknown += 1,
                KeyWriteOutcome::TooLarge => summary.too_large.push(escape_key(key)),
            });
            progress(sent, all);
            failure = written.err();
            if failure.is_some() { ControlFlow::Break(()) } else { job.flow() }
        };
        let mut batch = KeyBatch::default();
        // `None` ends the batch.
        let mut add = |write: Option<KeyWrite>| {
            let is_full = write.as_ref().is_none_or(|write| !batch.has_room(write));
            let flow = if is_full { send(std::mem::take(&mut batch)) } else { job.flow() };
            if let Some(write) = write {
                batch.push(write);
            }
            flow
        };
        let stages =
            (!namespaces.is_empty()).then(|| namespaces::split_into_stages(values, self.keys.clone(), namespaces));
        let stages = stages.transpose()?;
        let mut flow = job.flow();
        for (number, keys) in stages.as_deref().unwrap_or(std::slice::from_ref(&self.keys)).iter().enumerate() {
            if number > 0 {
                std::thread::sleep(CACHE_SYNC_INTERVAL);
            }
            values.each_value(keys, &mut |key, value| {
                flow = add(Some(self.put(key, value)));
                flow
            })?;
            if flow.is_break() || add(None).is_break() {
                return Ok(failure);
            }
        }
        let mut deletions = self.surplus.iter().map(|(key, expected)| KeyWrite {
            key: key.clone(),
            value: None,
            expected: Some(*expected),
        });
        if deletions.try_for_each(|write| add(Some(write))).is_continue() {
            let _ = add(None);
        }
        Ok(failure)
    }

    fn put(&self, key: &[u8], value: &[u8]) -> KeyWrite {
        let expected = self.differing.get(key).copied().unwrap_or(0);
        let expected = (self.existing != ExistingKeys::Overwrite).then_some(expected);
        KeyWrite { key: key.to_vec(), value: Some(value.to_vec()), expected }
    }
}
