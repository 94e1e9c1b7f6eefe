//! Evaluates the comparisons of a transaction, for both read-only and writing transactions.

use bytes::Bytes;

use super::error::EngineError;
use super::key_index::KeyVersion;
use crate::api::proto::Compare;
use crate::api::proto::compare::{CompareResult, CompareTarget, TargetUnion};

/// Checks whether a transaction's comparison holds for all the keys in `found`. If there are none, it is evaluated
/// against a key whose revisions, version and lease are 0 (etcd's `applyCompare`).
pub(super) fn holds(
    compare: &Compare,
    found: &[(Bytes, KeyVersion)],
    value: &mut dyn FnMut(&KeyVersion) -> Result<Bytes, EngineError>,
) -> Result<bool, EngineError> {
    const MISSING: KeyVersion = KeyVersion {
        revision: 0,
        created: 0,
        changes: 0,
        lease: 0,
        row: 0,
        size: 0,
        is_deletion: false,
        value_check: 0,
    };

    let target = CompareTarget::try_from(compare.target).ok();
    if found.is_empty() {
        // A comparison of values always fails for a missing key, because the API cannot express "no value".
        return Ok(target != Some(CompareTarget::Value)
            && holds_for_version(compare, target, &MISSING, &mut |_| Ok(Bytes::new()))?);
    }

    for (_, version) in found {
        if !holds_for_version(compare, target, version, value)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn holds_for_version(
    compare: &Compare,
    target: Option<CompareTarget>,
    version: &KeyVersion,
    value: &mut dyn FnMut(&KeyVersion) -> Result<Bytes, EngineError>,
) -> Result<bool, EngineError> {
    let union = compare.target_union.as_ref();
    let order = match target {
        Some(CompareTarget::Value) => {
            let wanted: &[u8] = if let Some(TargetUnion::Value(wanted)) = union { wanted } else { &[] };
            value(version)?[..].cmp(wanted)
        }
        Some(CompareTarget::Version) => {
            version.changes.cmp(&if let Some(TargetUnion::Version(wanted)) = union { *wanted } else { 0 })
        }
        Some(CompareTarget::Create) => {
            version.created.cmp(&if let Some(TargetUnion::CreateRevision(wanted)) = union { *wanted } else { 0 })
        }
        Some(CompareTarget::Mod) => {
            version.revision.cmp(&if let Some(TargetUnion::ModRevision(wanted)) = union { *wanted } else { 0 })
        }
        Some(CompareTarget::Lease) => {
            version.lease.cmp(&if let Some(TargetUnion::Lease(wanted)) = union { *wanted } else { 0 })
        }
        None => std::cmp::Ordering::Equal,
    };

    Ok(match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        // etcd also treats an unknown operator as true.
        Err(_) => true,
    })
}
