//! Limits the number of calls in flight and the memory that they hold, across all connections.
//!
//! A call that does not fit is rejected immediately. It must not wait, because its unread body would fill the HTTP/2
//! flow control window of its connection and so stall the calls that it is waiting for.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::engine::error::EngineError;

/// The limit on unary calls in flight. A kube-apiserver has at most 600 requests in flight by default.
const MAX_UNARY_CALLS: usize = 16_384;
const MAX_STREAMS: usize = 32_768;
const MAX_SNAPSHOTS: usize = 8;
const MAX_BYTES: usize = 256 << 20;
/// If `max-request-bytes` is raised, the budget grows so that it still holds this many messages of the largest size.
const MIN_LARGEST_MESSAGES: usize = 16;
/// Only calls up to this size may use the last eighth of the budget, so that they keep working during a flood of large
/// requests.
const SMALL_CALL_BYTES: usize = 64 << 10;

/// The categories of calls, each of which has its own limit on calls in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// One request and one response.
    Unary,
    /// One request whose response may take indefinitely, such as a call for a lock. It counts as a stream, so that
    /// waiting clients cannot keep out the call that releases the lock.
    Waiting,
    /// A call that may stay open indefinitely, such as a watch.
    Stream,
    /// A stream that also needs a temporary copy of the database.
    Snapshot,
}

impl CallKind {
    /// Checks whether the call has exactly one request and one response.
    pub fn is_unary(self) -> bool {
        matches!(self, Self::Unary | Self::Waiting)
    }
}

/// Counts the calls in flight and the memory that they hold.
#[derive(Debug, Default)]
pub struct RequestBudget {
    max_bytes: usize,
    bytes: AtomicUsize,
    unary_calls: AtomicUsize,
    streams: AtomicUsize,
    snapshots: AtomicUsize,
}

/// Adds `amount` to the counter, unless that would exceed `limit`.
fn try_add(counter: &AtomicUsize, amount: usize, limit: usize) -> Result<(), EngineError> {
    let add = |used: usize| used.checked_add(amount).filter(|sum| *sum <= limit);
    counter.try_update(Ordering::Relaxed, Ordering::Relaxed, add).map(drop).map_err(|_| EngineError::TooManyRequests)
}

impl RequestBudget {
    pub fn new(max_message_bytes: usize) -> Arc<Self> {
        let max_bytes = MAX_BYTES.max(max_message_bytes.saturating_mul(MIN_LARGEST_MESSAGES));
        Arc::new(Self { max_bytes, ..Self::default() })
    }

    fn counter_and_limit(&self, kind: CallKind) -> (&AtomicUsize, usize) {
        match kind {
            CallKind::Unary => (&self.unary_calls, MAX_UNARY_CALLS),
            CallKind::Stream | CallKind::Waiting => (&self.streams, MAX_STREAMS),
            CallKind::Snapshot => (&self.snapshots, MAX_SNAPSHOTS),
        }
    }

    /// Admits a new call, which holds no memory yet.
    pub fn admit(self: &Arc<Self>, kind: CallKind) -> Result<CallReservation, EngineError> {
        if self.bytes.load(Ordering::Relaxed) >= self.max_bytes {
            return Err(EngineError::TooManyRequests);
        }
        let (calls, limit) = self.counter_and_limit(kind);
        try_add(calls, 1, limit)?;
        Ok(CallReservation(Some(Arc::new(HeldShare { budget: self.clone(), kind, bytes: AtomicUsize::new(0) }))))
    }
}

/// One call's share of the [`RequestBudget`]. It is released when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct CallReservation(Option<Arc<HeldShare>>);

#[derive(Debug)]
struct HeldShare {
    budget: Arc<RequestBudget>,
    kind: CallKind,
    bytes: AtomicUsize,
}

impl CallReservation {
    /// The reservation for calls that are not counted and never rejected.
    pub const EXEMPT: Self = Self(None);

    /// Ensures that at least `bytes` are reserved for this call.
    pub fn grow_to(&self, bytes: usize) -> Result<(), EngineError> {
        let Some(held) = &self.0 else { return Ok(()) };
        let missing = bytes.saturating_sub(held.bytes.load(Ordering::Relaxed));
        if missing > 0 {
            let max_bytes = held.budget.max_bytes;
            let limit = if bytes <= SMALL_CALL_BYTES { max_bytes } else { max_bytes - max_bytes / 8 };
            try_add(&held.budget.bytes, missing, limit)?;
            held.bytes.fetch_add(missing, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Reserves memory like [`Self::grow_to`], but never fails, because the memory is already in use. If this exceeds
    /// the budget, new calls are rejected until enough memory is released.
    pub fn overdraw_to(&self, bytes: usize) {
        let Some(held) = &self.0 else { return };
        let before = held.bytes.fetch_max(bytes, Ordering::Relaxed);
        held.budget.bytes.fetch_add(bytes.saturating_sub(before), Ordering::Relaxed);
    }
}

impl Drop for HeldShare {
    fn drop(&mut self) {
        self.budget.bytes.fetch_sub(*self.bytes.get_mut(), Ordering::Relaxed);
        self.budget.counter_and_limit(self.kind).0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_call_has_its_own_limit() {
        let budget = RequestBudget::new(0);
        let mut open = Vec::new();
        for kind in [CallKind::Stream, CallKind::Snapshot, CallKind::Unary] {
            open.extend((0..budget.counter_and_limit(kind).1).map(|_| budget.admit(kind).unwrap()));
            assert!(matches!(budget.admit(kind), Err(EngineError::TooManyRequests)));
            open.pop();
            open.push(budget.admit(kind).unwrap());
        }
    }

    #[test]
    fn small_calls_are_served_while_large_requests_are_rejected() {
        let budget = RequestBudget::new(2 << 20);
        let call = || budget.admit(CallKind::Unary).unwrap();
        let flood = call();
        flood.grow_to(MAX_BYTES / 8 * 7).unwrap();
        assert!(matches!(call().grow_to(SMALL_CALL_BYTES + 1), Err(EngineError::TooManyRequests)));
        call().grow_to(SMALL_CALL_BYTES).unwrap();
        CallReservation::EXEMPT.grow_to(MAX_BYTES).unwrap();
        flood.overdraw_to(MAX_BYTES);
        assert!(budget.admit(CallKind::Unary).is_err());
        drop(flood);
        assert_eq!(budget.bytes.load(Ordering::Relaxed), 0);
    }
}
