//! Finds the keys under a prefix that have changed since a point, so that a revert need not compare all other keys.
//!
//! This is only a shortcut. It needs every revision on the timeline that etcd is serving, so it never crosses a gap or
//! a restore.

use std::collections::BTreeSet;

use quorate_base::error::AppError;
use quorate_etcd::keys::QUORATE_KEY_PREFIX;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_snapshot::archive::restore::ReplayProgress;

use super::request::OpenArchive;
use crate::copy_back::selection::KeySelection;
use crate::copy_back::writer::KeyWriter;

/// Comparing up to this many keys with etcd is quicker than reading many segments.
const MAX_COMPARED_KEYS: u64 = 20_000;
/// Comparing one key takes about as long as reading this many bytes of segments.
const SEGMENT_BYTES_PER_KEY: u64 = 1000;

/// Returns the keys of `selection` that have changed after `point` and up to `last`, or `None` if all selected keys
/// have to be compared.
pub(super) async fn find(
    archive: &mut OpenArchive,
    selection: &KeySelection,
    point: &ArchivePoint,
    last: &ArchivePoint,
    progress: &mut ReplayProgress<'_>,
) -> Option<BTreeSet<Vec<u8>>> {
    let OpenArchive { reader, datastore: Some(datastore), .. } = archive else { return None };
    // The checks for a namespace need all of its objects.
    let is_prefix = !selection.is_exact && selection.namespaces.is_empty();
    if !is_prefix || !datastore.has_passed(point) || !datastore.has_passed(last) {
        return None;
    }

    let mut max_bytes = u64::MAX;
    if !reader.has_few_changes(point, last.revision) {
        let (first, end) = selection.range();
        let count = datastore.count(first, &end).await.filter(|count| *count > MAX_COMPARED_KEYS)?;
        max_bytes = count.saturating_mul(SEGMENT_BYTES_PER_KEY);
    }

    let is_selected = |key: &[u8]| selection.contains(key);
    Box::pin(reader.changed_keys(point, last.revision, &is_selected, max_bytes, progress)).await
}

/// Returns the number of clients' keys under `prefix` that exist in etcd, and are not in `changed`.
pub(super) fn count_untouched(
    prefix: &[u8],
    changed: &BTreeSet<Vec<u8>>,
    writer: &mut KeyWriter<'_>,
) -> Result<usize, AppError> {
    let own = QUORATE_KEY_PREFIX.as_bytes();
    let mut others = if own.starts_with(prefix) { writer.count(own)? } else { 0 };
    writer.each_of(&changed.iter().cloned().collect::<Vec<_>>(), |_| others += 1)?;

    Ok(writer.count(prefix)?.saturating_sub(others))
}
