//! Evaluates etcd's write requests in a batch: puts, deletions, transactions, leases, compactions and alarms.
//!
//! The semantics follow etcd's `server/etcdserver/txn/txn.go` and `storage/mvcc/kvstore_txn.go`.

use std::collections::BTreeSet;
use std::time::Instant;

use bytes::Bytes;
use quorate_base::random::random_bytes;
use quorate_boltdb::{keyspace, schema};

use super::staged_leases::LeaseChange;
use super::{AppliedEffect, BatchResult, SCHEDULED_COMPACTION_KEY, WriteBatch};
use crate::api::proto::request_op::Request;
use crate::api::proto::response_op::Response;
use crate::api::proto::{
    AlarmType, Compare, DeleteRangeRequest, DeleteRangeResponse, KeyValue, LeaseGrantResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use crate::engine::alarm_store::{self, RaisedAlarms};
use crate::engine::error::EngineError;
use crate::engine::key_index::KeyVersion;
use crate::engine::key_range::KeyRange;
use crate::engine::lease_store::MAX_TTL_SECONDS;
use crate::engine::range::{self, RangeSelection, check_revision};
use crate::engine::response_budget::BudgetedResponse;
use crate::engine::txn_compare::holds;
use crate::remote::entry::{EntryBucket, EntryPair};
use crate::store;

impl WriteBatch<'_> {
    /// Returns the revision that a transaction sees. As in etcd, that is the new revision once the transaction has made
    /// a change.
    fn visible_revision(&self) -> i64 {
        self.revision + i64::from(!self.events.is_empty())
    }

    fn read_value(&self, version: &KeyVersion) -> BatchResult<Bytes> {
        if let Some(value) = self.shared.values.cached(version) {
            return Ok(value);
        }
        let read = store::value(self.connection, version.row)
            .and_then(|value| value.map(|value| version.verify(&value).map(|()| value)).transpose())
            .map_err(|source| self.shared.note_damage(self.shared.store.sqlite_error("read", source)))?;
        Ok(Bytes::from(read.ok_or(EngineError::Compacted)?))
    }

    fn read_key_value(&self, key: &Bytes, version: &KeyVersion) -> BatchResult<KeyValue> {
        Ok(range::key_value(key.clone(), version, self.read_value(version)?))
    }

    fn lease_ttl(&self, id: i64) -> Option<i64> {
        self.leases.over(&self.shared.leases()).ttl(id)
    }

    fn has_lease(&self, id: i64) -> bool {
        self.lease_ttl(id).is_some()
    }

    /// Rejects a write while a `CORRUPT` alarm is active, or while a `NOSPACE` alarm is active and the write
    /// `needs_space`.
    fn check_alarms(&self, needs_space: bool) -> BatchResult<()> {
        match self.shared.alarms.raised() {
            RaisedAlarms { corrupt: true, .. } => Err(EngineError::Corrupt),
            RaisedAlarms { no_space: true, .. } if needs_space => Err(EngineError::NoSpace),
            _ => Ok(()),
        }
    }

    /// Applies a put as its own revision.
    pub fn put(&mut self, request: &PutRequest) -> BatchResult<BudgetedResponse<PutResponse>> {
        self.check_alarms(true)?;
        if request.lease != 0 && !self.has_lease(request.lease) {
            return Err(EngineError::LeaseNotFound);
        }
        let mut answer = self.put_one(request)?;
        self.end_revision();
        answer.header = Some(self.header(self.revision));
        Ok(BudgetedResponse { response: answer, permit: std::mem::take(&mut self.share).into_permit() })
    }

    /// Applies a put within the current revision.
    fn put_one(&mut self, request: &PutRequest) -> BatchResult<PutResponse> {
        let revision = self.revision + 1;
        let before = self.newest_version(&request.key);
        if before.is_none() && (request.ignore_value || request.ignore_lease) {
            // An earlier operation in the transaction has deleted the key. etcd 3.6 panics in this case.
            return Err(EngineError::KeyNotFound);
        }

        let value = match before {
            Some(before) if request.ignore_value => self.read_value(&before)?,
            // Copy the value, because a slice would keep the whole request's buffer alive in the cache.
            _ => Bytes::copy_from_slice(&request.value),
        };
        let lease = match before {
            Some(before) if request.ignore_lease => before.lease,
            _ => request.lease,
        };
        let prev_kv = match before {
            Some(before) if request.prev_kv => {
                self.shared.room.try_reserve(&mut self.share, request.key.len() as u64 + u64::from(before.size))?;
                Some(self.read_key_value(&request.key, &before)?)
            }
            _ => None,
        };

        let version = KeyVersion {
            revision,
            created: before.map_or(revision, |before| before.created),
            changes: before.map_or(1, |before| before.changes + 1),
            lease,
            row: self.next_row,
            size: u32::try_from(value.len()).unwrap_or(u32::MAX),
            is_deletion: false,
            value_check: 0,
        };
        self.add_version(&request.key, &value, version)?;

        let key = self.events.last().map_or_default(|event| event.key.clone());
        self.reassign_lease(&key, before.map_or(0, |before| before.lease), lease);
        Ok(PutResponse { header: Some(ResponseHeader { revision, ..ResponseHeader::default() }), prev_kv })
    }

    /// Deletes a range of keys as its own revision.
    pub fn delete_range(&mut self, request: &DeleteRangeRequest) -> BatchResult<BudgetedResponse<DeleteRangeResponse>> {
        self.check_alarms(false)?;
        let mut answer = self.delete_keys(request)?;
        self.end_revision();
        answer.header = Some(self.header(self.revision));
        Ok(BudgetedResponse { response: answer, permit: std::mem::take(&mut self.share).into_permit() })
    }

    fn delete_keys(&mut self, request: &DeleteRangeRequest) -> BatchResult<DeleteRangeResponse> {
        let range = KeyRange::of(&request.key, &request.range_end);
        let found = self.shared.index().collect_range(&range, i64::MAX);
        let mut prev_kvs = Vec::new();
        if request.prev_kv {
            let bytes = found.iter().map(|(key, version)| key.len() as u64 + u64::from(version.size)).sum();
            self.shared.room.try_reserve(&mut self.share, bytes)?;
            prev_kvs =
                found.iter().map(|(key, version)| self.read_key_value(key, version)).collect::<Result<_, _>>()?;
        }
        for (key, version) in &found {
            self.delete_key(key, version.lease)?;
        }
        let deleted = i64::try_from(found.len()).unwrap_or(i64::MAX);
        let header = Some(ResponseHeader { revision: self.visible_revision(), ..ResponseHeader::default() });
        Ok(DeleteRangeResponse { header, deleted, prev_kvs })
    }

    fn delete_key(&mut self, key: &Bytes, lease: i64) -> BatchResult<()> {
        let revision = self.revision + 1;
        let row = self.next_row;
        let deletion =
            KeyVersion { revision, created: 0, changes: 0, lease: 0, row, size: 0, is_deletion: true, value_check: 0 };
        self.add_version(key, &Bytes::new(), deletion)?;
        self.reassign_lease(key, lease, 0);
        Ok(())
    }

    /// Runs a transaction. All of its changes share one revision.
    pub fn txn(&mut self, request: &TxnRequest) -> BatchResult<BudgetedResponse<TxnResponse>> {
        let has_put = has_operation(request, &|one| matches!(one, Request::RequestPut(_)));
        if has_put || has_operation(request, &|one| !matches!(one, Request::RequestRange(_))) {
            self.check_alarms(has_put)?;
        }
        let mut path = Vec::new();
        self.choose_branches(request, &mut path)?;
        self.check_branches(request, &mut path.iter().copied())?;
        let mut answer = self.run_branches(request, &mut path.into_iter())?;
        self.end_revision();
        answer.header = Some(self.header(self.revision));
        Ok(BudgetedResponse { response: answer, permit: std::mem::take(&mut self.share).into_permit() })
    }

    /// Appends to `path` whether the comparisons hold, first for `request` and then for each nested transaction in
    /// execution order. All comparisons see the state before the transaction.
    fn choose_branches(&self, request: &TxnRequest, path: &mut Vec<bool>) -> BatchResult<()> {
        let mut is_true = true;
        for compare in &request.compare {
            is_true = is_true && self.comparison_holds(compare)?;
        }
        path.push(is_true);
        for operation in branch(request, is_true) {
            if let Some(Request::RequestTxn(inner)) = &operation.request {
                self.choose_branches(inner, path)?;
            }
        }
        Ok(())
    }

    fn comparison_holds(&self, compare: &Compare) -> BatchResult<bool> {
        let range = KeyRange::of(&compare.key, &compare.range_end);
        let found = self.shared.index().collect_range(&range, i64::MAX);
        holds(compare, &found, &mut |version| self.read_value(version))
    }

    /// Checks the revisions, keys and leases that the chosen branches refer to, before anything is changed.
    fn check_branches(&self, request: &TxnRequest, path: &mut impl Iterator<Item = bool>) -> BatchResult<()> {
        for operation in branch(request, path.next().unwrap_or_default()) {
            match &operation.request {
                Some(Request::RequestRange(one)) => {
                    check_revision(one.revision, self.revision, self.shared.compacted())?;
                }
                Some(Request::RequestPut(one)) => {
                    if (one.ignore_value || one.ignore_lease) && self.newest_version(&one.key).is_none() {
                        return Err(EngineError::KeyNotFound);
                    }
                    if one.lease != 0 && !self.has_lease(one.lease) {
                        return Err(EngineError::LeaseNotFound);
                    }
                }
                Some(Request::RequestTxn(inner)) => self.check_branches(inner, path)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Runs the operations of the branches that `path` selects, including those of nested transactions.
    fn run_branches(
        &mut self,
        request: &TxnRequest,
        path: &mut impl Iterator<Item = bool>,
    ) -> BatchResult<TxnResponse> {
        let succeeded = path.next().unwrap_or_default();
        let mut responses = Vec::new();
        for operation in branch(request, succeeded) {
            let response = match &operation.request {
                Some(Request::RequestRange(one)) => Some(Response::ResponseRange(self.range(one)?)),
                Some(Request::RequestPut(one)) => Some(Response::ResponsePut(self.put_one(one)?)),
                Some(Request::RequestDeleteRange(one)) => Some(Response::ResponseDeleteRange(self.delete_keys(one)?)),
                Some(Request::RequestTxn(inner)) => Some(Response::ResponseTxn(self.run_branches(inner, path)?)),
                None => None,
            };
            responses.push(ResponseOp { response });
        }
        Ok(TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses })
    }

    fn range(&mut self, request: &RangeRequest) -> BatchResult<RangeResponse> {
        let newest = self.visible_revision();
        let at = if request.revision > 0 { request.revision } else { newest };
        let mut selection = RangeSelection::of(&self.shared.index(), request, at);
        self.shared.room.try_reserve(&mut self.share, selection.prepare_and_measure(request))?;
        range::respond(request, selection, newest, &mut |version| self.read_value(version))
    }

    /// Grants a lease. If `id` is 0, the server chooses the ID. A TTL below the minimum is raised to the minimum.
    pub fn grant(&mut self, id: i64, ttl: i64) -> BatchResult<LeaseGrantResponse> {
        self.check_alarms(true)?;
        if ttl > MAX_TTL_SECONDS {
            return Err(EngineError::LeaseTtlTooLarge);
        }
        let id = match id {
            0 => self.unused_lease_id()?,
            chosen if self.has_lease(chosen) => return Err(EngineError::LeaseExists),
            chosen => chosen,
        };
        let ttl = ttl.max(self.shared.settings.shortest_lease);
        let (key, value) = schema::lease_pair(id, ttl);
        self.set_pair(EntryPair { bucket: EntryBucket::Lease, key: &key, value: Some(&value) })?;
        self.leases.push(id, LeaseChange::Granted(ttl));
        Ok(LeaseGrantResponse { header: Some(self.current_header()), id, ttl, error: String::new() })
    }

    fn unused_lease_id(&self) -> BatchResult<i64> {
        loop {
            let bytes = random_bytes::<8>().map_err(|_| EngineError::TimedOut)?;
            let id = i64::from_be_bytes(bytes) & i64::MAX;
            if id != 0 && !self.has_lease(id) {
                return Ok(id);
            }
        }
    }

    /// Revokes a lease, and deletes its keys in key order in a single revision.
    pub fn revoke(&mut self, id: i64) -> BatchResult<()> {
        if self.shared.alarms.raised().corrupt {
            return Err(EngineError::Corrupt);
        }
        if !self.has_lease(id) {
            return Err(EngineError::LeaseNotFound);
        }
        let keys: BTreeSet<Bytes> = self.leases.over(&self.shared.leases()).key_sets(id).flatten().cloned().collect();
        self.leases.push(id, LeaseChange::Revoked);
        self.set_pair(EntryPair { bucket: EntryBucket::Lease, key: &id.to_be_bytes(), value: None })?;
        for key in keys {
            // Skip a key if only an older version of it was attached to this lease.
            if self.newest_version(&key).is_some_and(|newest| newest.lease == id) {
                self.delete_key(&key, 0)?;
            }
        }
        self.end_revision();
        Ok(())
    }

    /// Renews a lease through the journal, so that all servers of a shared database renew it. Returns its TTL, or
    /// `None` if it does not exist.
    pub(in crate::engine) fn renew(&mut self, id: i64) -> Option<i64> {
        let ttl = self.lease_ttl(id)?;
        self.leases.push(id, LeaseChange::Renewed);
        if let Some(draft) = &mut self.draft {
            draft.push(EntryPair { bucket: EntryBucket::Renewal, key: &id.to_be_bytes(), value: None });
        }
        Some(ttl)
    }

    /// Revokes a lease that had expired at `due`, unless it has been renewed since.
    pub fn expire(&mut self, id: i64, due: Instant) -> BatchResult<()> {
        let is_over = self.leases.over(&self.shared.leases()).is_expired(id, due);
        if is_over { self.revoke(id) } else { Ok(()) }
    }

    /// Records a compaction up to `revision`, and returns the current revision. The rows are deleted later, in the
    /// background.
    pub fn schedule_compaction(&mut self, revision: i64) -> BatchResult<i64> {
        let is_covered =
            |news: &AppliedEffect| matches!(news, AppliedEffect::Compaction(scheduled) if revision <= *scheduled);
        if revision <= self.shared.compacted() || self.news.iter().any(is_covered) {
            return Err(EngineError::Compacted);
        }
        if revision > self.revision {
            return Err(EngineError::FutureRevision);
        }
        let mark = keyspace::revision_key(revision);
        self.set_pair(EntryPair { bucket: EntryBucket::Meta, key: SCHEDULED_COMPACTION_KEY, value: Some(&mark) })?;
        self.news.push(AppliedEffect::Compaction(revision));
        Ok(self.revision)
    }

    /// Raises or disarms an alarm. Returns whether that changed anything.
    pub fn set_alarm(&mut self, member: u64, kind: AlarmType, is_raised: bool) -> BatchResult<bool> {
        let key = alarm_store::encode_key(member, kind);
        let in_this_batch = self.news.iter().rev().find_map(|news| match *news {
            AppliedEffect::Alarm(of, alarm, is_raised) if (of, alarm) == (member, kind) => Some(is_raised),
            _ => None,
        });
        if in_this_batch.unwrap_or_else(|| self.shared.alarms.has(member, kind)) == is_raised {
            return Ok(false);
        }
        self.set_pair(EntryPair { bucket: EntryBucket::Alarm, key: &key, value: is_raised.then_some(b"") })?;
        self.news.push(AppliedEffect::Alarm(member, kind, is_raised));
        Ok(true)
    }
}

/// Returns the operations of the success branch or the failure branch.
fn branch(request: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &request.success } else { &request.failure }
}

/// Checks whether any operation in either branch satisfies `is_wanted`, including the operations of nested
/// transactions.
fn has_operation(request: &TxnRequest, is_wanted: &dyn Fn(&Request) -> bool) -> bool {
    request.success.iter().chain(&request.failure).filter_map(|operation| operation.request.as_ref()).any(|one| {
        match one {
            Request::RequestTxn(inner) => has_operation(inner, is_wanted),
            other => is_wanted(other),
        }
    })
}
