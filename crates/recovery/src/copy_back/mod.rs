//! Copies keys from a snapshot back into the running etcd, for `quorate etcd-snapshot copy-back` and the dashboard.
//! Start at `KeysToWrite`.
//!
//! Existing keys are never changed unless the writer was told to overwrite them. Each transaction checks that its keys
//! do not exist, so this also protects a key that a client writes during the copy. Keys are copied without their
//! leases, because no client would renew them.

pub mod namespaces;
pub mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use aws_lc_rs::digest;
use quorate_api::copy_back::CopyBackSummary;
use quorate_base::error::AppError;
use quorate_base::job::JobControl;
use quorate_snapshot::browse;
use quorate_snapshot::browse::BrowseError;
use quorate_snapshot::display::escape_key;
use quorate_snapshot::file::SnapshotFile;

use self::namespaces::{CACHE_SYNC_INTERVAL, SelectedKeys};
use self::writer::{KeyBatch, KeyRequestFailed, KeyWriteOutcome, KeyWriter};

/// The keys of a snapshot that need to be written.
pub struct KeysToWrite {
    pub keys: SelectedKeys,
    /// The subset of `keys` that exists in etcd with a different value.
    pub differing: BTreeSet<Vec<u8>>,
    /// A SHA-256 of the values that the `differing` keys have in etcd.
    pub differing_values_digest: Vec<u8>,
}

impl KeysToWrite {
    /// Compares `keys` with the running etcd. Keys that need no write are dropped and counted in `summary`.
    ///
    /// Keys for which `range_prefix` returns the same prefix are read from etcd as one range.
    pub fn compare(
        mut keys: SelectedKeys,
        range_prefix: impl Fn(&[u8]) -> &[u8],
        writer: &mut KeyWriter<'_>,
        summary: &mut CopyBackSummary,
    ) -> Result<Self, AppError> {
        let mut ranges: BTreeMap<&[u8], [Vec<u8>; 2]> = BTreeMap::new();
        for key in keys.keys() {
            let [_, last] = ranges.entry(range_prefix(key)).or_insert_with(|| [key.clone(), Vec::new()]);
            last.clone_from(key);
        }
        let ranges: Vec<_> = ranges.into_values().collect();
        let mut differing = BTreeSet::new();
        let mut differing_values = digest::Context::new(&digest::SHA256);
        let may_overwrite = writer.overwrite;
        for [first, last] in ranges {
            writer.each_between(&first, &last, |key, value| match keys.get(key) {
                Some(saved) if !may_overwrite || saved.content.is_of(value) => {
                    keys.remove(key);
                    summary.existing += 1;
                }
                Some(_) => {
                    differing.insert(key.to_vec());
                    differing_values.update(&value.len().to_be_bytes());
                    differing_values.update(value);
                }
                None => {}
            })?;
        }
        Ok(Self { keys, differing, differing_values_digest: differing_values.finish().as_ref().to_vec() })
    }

    /// Completes `summary` for a dry run, as if every key had been written.
    pub fn count_dry_run(&self, summary: &mut CopyBackSummary) {
        self.keys.keys().for_each(|key| self.count_as_written(key, summary));
        summary.complete = true;
    }

    /// Adds a key to `summary` that was written, or would be written in a dry run.
    fn count_as_written(&self, key: &[u8], summary: &mut CopyBackSummary) {
        let Some(value) = self.keys.get(key) else { return };
        if self.differing.contains(key) {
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
        snapshot: &SnapshotFile,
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
                KeyWriteOutcome::Exists => summary.existing += 1,
                KeyWriteOutcome::Unknown => summary.unknown += 1,
                KeyWriteOutcome::TooLarge => summary.too_large.push(escape_key(key)),
            });
            progress(sent, all);
            failure = written.err();
            if failure.is_some() { ControlFlow::Break(()) } else { job.flow() }
        };
        let mut write_stage = |keys: &SelectedKeys| {
            let (mut batch, mut flow) = (KeyBatch::default(), job.flow());
            browse::each_value(snapshot, keys, |key, value| {
                if !batch.has_room(key, value) {
                    flow = send(std::mem::take(&mut batch));
                }
                batch.push(key, value);
                flow
            })?;
            Ok::<_, BrowseError>(flow.is_continue() && send(batch).is_continue())
        };
        if namespaces.is_empty() {
            write_stage(&self.keys)?;
            return Ok(failure);
        }
        for (number, keys) in namespaces::split_into_stages(snapshot, self.keys.clone(), namespaces)?.iter().enumerate()
        {
            if number > 0 {
                std::thread::sleep(CACHE_SYNC_INTERVAL);
            }
            if !write_stage(keys)? {
                break;
            }
        }
        Ok(failure)
    }
}
