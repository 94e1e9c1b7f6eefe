//! Validates requests without looking at the data, and estimates the space that they need.
//!
//! The checks run in the same order as in etcd's `server/etcdserver/api/v3rpc/key.go`, so clients get the same error.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::error::EngineError;
use crate::api::proto::request_op::Request;
use crate::api::proto::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, range_request as range};

type ValidationResult<T = ()> = Result<T, EngineError>;

/// The bytes that each key-value pair counts against the quota in addition to its size (`kvOverhead` in etcd's
/// `server/storage/quota.go`).
const KV_OVERHEAD_BYTES: u64 = 256;

/// Checks that a range request has a key and valid sort options.
pub fn range(request: &RangeRequest) -> ValidationResult {
    if request.key.is_empty() {
        return Err(EngineError::NoKey);
    }
    let known = range::SortOrder::try_from(request.sort_order).is_ok()
        && range::SortTarget::try_from(request.sort_target).is_ok();
    if known { Ok(()) } else { Err(EngineError::SortOption) }
}

/// Checks that a put has a key, and does not both set and ignore its value or its lease.
pub fn put(request: &PutRequest) -> ValidationResult {
    match request {
        _ if request.key.is_empty() => Err(EngineError::NoKey),
        _ if request.ignore_value && !request.value.is_empty() => Err(EngineError::ValueGiven),
        _ if request.ignore_lease && request.lease != 0 => Err(EngineError::LeaseGiven),
        _ => Ok(()),
    }
}

/// Checks that a delete request has a key.
pub fn delete(request: &DeleteRangeRequest) -> ValidationResult {
    if request.key.is_empty() { Err(EngineError::NoKey) } else { Ok(()) }
}

/// Checks a transaction and all of its operations. `most` is `max-txn-ops`, which limits the operations of each level
/// plus those of the enclosing levels.
pub fn txn(request: &TxnRequest, most: usize) -> ValidationResult {
    check_operations(request, most)?;
    check_intervals(&request.success)?;
    check_intervals(&request.failure)?;
    Ok(())
}

fn check_operations(request: &TxnRequest, most: usize) -> ValidationResult {
    let count = request.compare.len().max(request.success.len()).max(request.failure.len());
    let left = most.checked_sub(count).ok_or(EngineError::TooManyOperations)?;
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(EngineError::NoKey);
    }
    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(Request::RequestRange(one)) => range(one)?,
            Some(Request::RequestPut(one)) => put(one)?,
            Some(Request::RequestDeleteRange(one)) => delete(one)?,
            Some(Request::RequestTxn(one)) => check_operations(one, left)?,
            None => return Err(EngineError::KeyNotFound),
        }
    }
    Ok(())
}

/// The keys that a branch puts, and the ranges that it deletes.
#[derive(Default)]
struct BranchWrites<'r> {
    puts: BTreeSet<&'r Bytes>,
    deleted: Vec<(&'r Bytes, &'r Bytes)>,
}

impl<'r> BranchWrites<'r> {
    /// Checks whether the branch deletes `key`. As in etcd's `checkIntervals`, the range end `\0` is compared
    /// literally, so an open-ended deletion overlaps with no key.
    fn is_deleted(&self, key: &Bytes) -> bool {
        self.deleted.iter().any(|(start, end)| if end.is_empty() { key == *start } else { *start <= key && key < *end })
    }

    fn put(&mut self, key: &'r Bytes) -> ValidationResult {
        if self.is_deleted(key) || !self.puts.insert(key) { Err(EngineError::DuplicateKey) } else { Ok(()) }
    }
}

/// Checks that a branch does not put a key twice, or both put and delete it.
fn check_intervals(branch: &[RequestOp]) -> ValidationResult<BranchWrites<'_>> {
    let mut touched = BranchWrites::default();
    let requests = || branch.iter().filter_map(|operation| operation.request.as_ref());

    for request in requests() {
        if let Request::RequestDeleteRange(one) = request {
            touched.deleted.push((&one.key, &one.range_end));
        }
    }

    for request in requests() {
        let Request::RequestTxn(one) = request else { continue };
        let then = check_intervals(&one.success)?;
        let otherwise = check_intervals(&one.failure)?;
        for key in &then.puts {
            touched.put(key)?;
        }
        for key in &otherwise.puts {
            // Only one of the two branches runs.
            if then.puts.contains(key) {
                continue;
            }
            touched.put(key)?;
        }
        touched.deleted.extend(then.deleted);
        touched.deleted.extend(otherwise.deleted);
    }

    for request in requests() {
        if let Request::RequestPut(one) = request {
            touched.put(&one.key)?;
        }
    }

    Ok(touched)
}

/// Returns the bytes that a put counts against the quota, calculated as in etcd.
#[must_use]
pub fn put_cost(request: &PutRequest) -> u64 {
    KV_OVERHEAD_BYTES + request.key.len() as u64 + request.value.len() as u64
}

/// Returns the bytes that the larger branch of a transaction counts against the quota.
#[must_use]
pub fn txn_cost(request: &TxnRequest) -> u64 {
    let cost = |branch: &[RequestOp]| -> u64 {
        let requests = branch.iter().filter_map(|operation| operation.request.as_ref());
        requests
            .map(|request| match request {
                Request::RequestPut(one) => put_cost(one),
                Request::RequestTxn(one) => txn_cost(one),
                _ => 0,
            })
            .sum()
    };
    cost(&request.success).max(cost(&request.failure))
}

/// Checks whether both branches contain only range requests. Like etcd, it treats a nested transaction as a write
/// (`txn.go`, `IsTxnReadonly`).
#[must_use]
pub fn is_read_only(request: &TxnRequest) -> bool {
    let mut all = request.success.iter().chain(&request.failure);
    all.all(|operation| matches!(operation.request, Some(Request::RequestRange(_))))
}
