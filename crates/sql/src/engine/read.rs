//! Serves range requests and read-only transactions. They never wait for the writer's transaction.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_base::job::blocking;

use super::change::ChangeEvent;
use super::error::EngineError;
use super::handle::Engine;
use super::key_index::KeyVersion;
use super::key_range::KeyRange;
use super::range::{self, RangeSelection, check_revision};
use super::response_budget::BudgetedResponse;
use super::state::EngineState;
use super::txn_compare::holds;
use crate::api::proto::request_op::Request;
use crate::api::proto::response_op::Response;
use crate::api::proto::{KeyValue, RangeRequest, RangeResponse, ResponseHeader, ResponseOp, TxnRequest, TxnResponse};
use crate::auth::AuthError;
use crate::auth::access::{Caller, CallerPermissions, KeyOperation};

/// How many keys are scanned each time the index is locked. A range that needs more than two steps continues on a
/// blocking thread.
pub(super) const KEYS_PER_STEP: usize = 2000;
/// How many times a read of the newest revision is attempted if compactions keep removing that revision.
const MAX_READ_ATTEMPTS: u32 = 20;

impl Engine {
    /// Serves a range request of the server itself, which needs no permission.
    pub async fn range(&self, request: &RangeRequest) -> Result<BudgetedResponse<RangeResponse>, EngineError> {
        self.range_as(&Caller::Server, request).await
    }

    /// Serves a range request. It is linearizable unless the request is marked as serializable.
    pub(crate) async fn range_as(
        &self,
        caller: &Caller,
        request: &RangeRequest,
    ) -> Result<BudgetedResponse<RangeResponse>, EngineError> {
        self.prepare_range(caller, request).await?;
        for _ in 0..MAX_READ_ATTEMPTS {
            let newest = self.shared.revision();
            match self.range_at(request, newest).await {
                Err(EngineError::Compacted) if request.revision <= 0 => {}
                done => {
                    // The data may have been written after a revocation that the first check did not see.
                    self.authorize_range(caller, request)?;
                    let mut answer = done?;
                    answer.response.header = Some(ResponseHeader { revision: newest, ..self.shared.header() });
                    return Ok(answer);
                }
            }
        }
        Err(EngineError::TimedOut)
    }

    /// Checks the caller's permissions, and waits for the newest data unless the request is serializable.
    pub(super) async fn prepare_range(&self, caller: &Caller, request: &RangeRequest) -> Result<(), EngineError> {
        if request.serializable {
            return Ok(self.authorize_stale(caller, |access| require_range(access, request)).await?);
        }
        self.read_barrier().await?;
        self.authorize_range(caller, request)
    }

    pub(super) fn authorize_range(&self, caller: &Caller, request: &RangeRequest) -> Result<(), EngineError> {
        Ok(self.authorize_locally(caller, |access| require_range(access, request))?)
    }

    async fn range_at(
        &self,
        request: &RangeRequest,
        newest: i64,
    ) -> Result<BudgetedResponse<RangeResponse>, EngineError> {
        let at = if request.revision > 0 { request.revision } else { newest };
        check_revision(at, newest, self.shared.compacted())?;

        let mut selection = RangeSelection::default();
        // A typical page takes one step to collect its keys, and another to count the rest.
        let is_long = (0..2).all(|_| selection.step(&self.shared.index(), request, at, KEYS_PER_STEP));
        let mut collecting = None;
        if is_long {
            if selection.entries.len() >= KEYS_PER_STEP {
                collecting = Some(self.shared.room.acquire_scan_slot().await?);
            }
            let shared = self.shared.clone();
            let request = request.clone();
            let rest = move || {
                while selection.step(&shared.index(), &request, at, KEYS_PER_STEP) {}
                selection
            };
            selection = blocking(rest).await.map_err(|_| EngineError::Stopped)?;
        }

        let room = self.shared.room.acquire(selection.prepare_and_measure(request)).await?;
        drop(collecting);

        let versions = selection.entries.iter().map(|(_, version)| version);
        let missing = if range::needs_values(request) { self.uncached_rows(versions) } else { Vec::new() };
        let read = self.read_rows(missing).await?;
        let answer =
            range::respond(request, selection, newest, &mut |version| find_value(&self.shared, &read, version))?;

        // A compaction during the read may have removed keys from the result.
        check_revision(at, newest, self.shared.compacted())?;
        Ok(BudgetedResponse { response: answer, permit: room })
    }

    /// Returns the versions whose values are not cached.
    pub(super) fn uncached_rows<'v>(&self, versions: impl Iterator<Item = &'v KeyVersion>) -> Vec<KeyVersion> {
        versions.filter(|version| self.shared.values.cached(version).is_none()).copied().collect()
    }

    pub(super) async fn read_rows(&self, rows: Vec<KeyVersion>) -> Result<HashMap<i64, Bytes>, EngineError> {
        if rows.is_empty() {
            return Ok(HashMap::new());
        }
        let shared = self.shared.clone();
        let read = blocking(move || shared.values.read(&shared.store, &rows)).await;
        read.map_err(|_| EngineError::Stopped)?.map_err(|error| self.shared.note_damage(error))
    }

    /// Serves a transaction that contains only range requests. All of it reads the same revision. As in etcd, it is
    /// linearizable unless all of its ranges are serializable.
    pub(crate) async fn read_txn(
        &self,
        caller: &Caller,
        request: TxnRequest,
    ) -> Result<BudgetedResponse<TxnResponse>, EngineError> {
        // etcd also treats a transaction without any range as serializable, but clients use those to check a lock.
        if ranges_of(&request).next().is_some() && ranges_of(&request).all(|range| range.serializable) {
            self.authorize_stale(caller, |access| access.require_txn(&request, &*self.shared.leases())).await?;
        } else {
            self.read_barrier().await?;
        }

        let engine = self.clone();
        let caller = caller.clone();
        blocking(move || {
            for _ in 0..MAX_READ_ATTEMPTS {
                // Permissions are published before revisions, so this check is at least as new as the data.
                let newest = engine.shared.revision();
                engine.authorize_leases(&caller, |access, leases| access.require_txn(&request, leases))?;
                match read_txn(&engine.shared, &request, newest) {
                    // Retry if a compaction overtook a read of the newest revision. A request for an explicit revision
                    // gets the error.
                    Err(EngineError::Compacted) if ranges_of(&request).all(|range| range.revision == 0) => {}
                    done => return done,
                }
            }
            Err(EngineError::TimedOut)
        })
        .await
        .map_err(|_| EngineError::Stopped)?
    }

    /// Returns the previous key-value pair of each event, for watches with `prev_kv`.
    pub async fn previous_values(&self, events: &[&ChangeEvent]) -> Result<Vec<Option<KeyValue>>, EngineError> {
        let compacted = self.shared.compacted();
        // The previous value is no longer available if the event's revision was compacted.
        let known = |event: &ChangeEvent| if event.version.revision > compacted { event.previous } else { None };
        let versions: Vec<KeyVersion> = events.iter().filter_map(|event| known(event)).collect();
        let read = self.read_rows(self.uncached_rows(versions.iter())).await?;
        Ok(events
            .iter()
            .map(|event| {
                let version = known(event)?;
                let value = find_value(&self.shared, &read, &version).ok()?;
                Some(range::key_value(event.key.clone(), &version, value))
            })
            .collect())
    }
}

fn require_range(access: CallerPermissions<'_>, request: &RangeRequest) -> Result<(), AuthError> {
    access.require_range(KeyOperation::Read, &request.key, &request.range_end)
}

pub(super) fn find_value(
    shared: &Arc<EngineState>,
    read: &HashMap<i64, Bytes>,
    version: &KeyVersion,
) -> Result<Bytes, EngineError> {
    if let Some(value) = read.get(&version.row).cloned().or_else(|| shared.values.cached(version)) {
        return Ok(value);
    }
    // The value was evicted from the cache after the missing rows were read.
    let mut read = shared.values.read(&shared.store, &[*version]).map_err(|error| shared.note_damage(error))?;
    read.remove(&version.row).ok_or(EngineError::Compacted)
}

/// Returns the range requests in both branches of a transaction.
fn ranges_of(request: &TxnRequest) -> impl Iterator<Item = &RangeRequest> {
    request.success.iter().chain(&request.failure).filter_map(|operation| match &operation.request {
        Some(Request::RequestRange(range)) => Some(range),
        _ => None,
    })
}

fn read_txn(
    shared: &Arc<EngineState>,
    request: &TxnRequest,
    newest: i64,
) -> Result<BudgetedResponse<TxnResponse>, EngineError> {
    let nothing = HashMap::new();
    let mut value = |version: &KeyVersion| find_value(shared, &nothing, version);

    let mut succeeded = true;
    for compare in &request.compare {
        let found = shared.index().collect_range(&KeyRange::of(&compare.key, &compare.range_end), newest);
        succeeded = succeeded && holds(compare, &found, &mut value)?;
    }

    let branch = if succeeded { &request.success } else { &request.failure };
    let ranges = || {
        branch.iter().filter_map(|operation| match &operation.request {
            Some(Request::RequestRange(range)) => Some(range),
            _ => None,
        })
    };
    ranges().try_for_each(|range| check_revision(range.revision, newest, shared.compacted()))?;

    let select = |range: &RangeRequest| {
        let at = if range.revision > 0 { range.revision } else { newest };
        let mut selection = RangeSelection::of(&shared.index(), range, at);
        (selection.prepare_and_measure(range), selection)
    };
    let selections: Vec<(u64, RangeSelection)> = ranges().map(select).collect();
    let room = shared.room.acquire_blocking(selections.iter().map(|(cost, _)| cost).sum())?;

    let mut responses = Vec::new();
    for (range, (_, selection)) in ranges().zip(selections) {
        let answer = range::respond(range, selection, newest, &mut value)?;
        responses.push(ResponseOp { response: Some(Response::ResponseRange(answer)) });
    }

    check_revision(newest, newest, shared.compacted())?;
    let header = Some(ResponseHeader { revision: newest, ..shared.header() });
    Ok(BudgetedResponse { response: TxnResponse { header, succeeded, responses }, permit: room })
}
