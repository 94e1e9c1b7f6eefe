//! Limits the total memory of large responses. The etcd API returns a range as a single message, however large it is.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use super::error::EngineError;

/// Responses below this size do not count against the budget.
const MIN_COUNTED_BYTES: u64 = 1 << 20;
/// The budget for the keys and values of all large responses in flight. A response that exceeds it is sent alone.
const BUDGET_KIB: u32 = 128 << 10;
/// How long a read waits for its share of the budget. This matches etcd's request timeout.
const ACQUIRE_TIMEOUT: Duration = if cfg!(test) { Duration::from_millis(20) } else { Duration::from_secs(7) };

/// How many long key scans may run at once. They use memory before the size of their response is known.
const MAX_LONG_SCANS: usize = 4;

/// The size of the largest message that etcd sends and that clients accept (`maxSendBytes` in etcd's
/// `server/etcdserver/api/v3rpc/grpc.go`).
const MAX_RESPONSE_BYTES: u64 = i32::MAX.unsigned_abs() as u64;

/// The memory budget that all large responses share. It also limits the number of long key scans that run at once.
#[derive(Debug)]
pub struct ResponseBudget {
    free: Arc<Semaphore>,
    lists: Semaphore,
}

/// One response's share of the budget. It is released when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct BudgetPermit(#[allow(dead_code, reason = "it only has to exist")] Arc<OwnedSemaphorePermit>);

/// A response together with its share of the budget, which must be held until the response has been sent.
#[derive(Debug)]
pub struct BudgetedResponse<T> {
    pub response: T,
    /// The permit, or `None` if the response is small enough to need none.
    pub permit: Option<BudgetPermit>,
}

/// The share of the budget that a response has reserved while it is being built.
#[derive(Debug, Default)]
pub struct BudgetReservation {
    bytes: u64,
    permit: Option<OwnedSemaphorePermit>,
}

impl BudgetReservation {
    /// Converts the reservation to a permit. Returns `None` if the response is small enough to need none.
    #[must_use]
    pub fn into_permit(self) -> Option<BudgetPermit> {
        self.permit.map(|permit| BudgetPermit(Arc::new(permit)))
    }

    /// Converts the reservation to a permit for a response of this size, and releases the rest.
    #[must_use]
    pub fn shrink_to(self, bytes: u64) -> Option<BudgetPermit> {
        let mut all = self.permit?;
        let kib = needed_kib(bytes).unwrap_or(BUDGET_KIB) as usize;
        let part = (kib > 0).then(|| all.split(kib))?;
        Some(BudgetPermit(Arc::new(part.unwrap_or(all))))
    }
}

/// Returns the KiB that a response of this size must reserve. A response that exceeds the budget reserves all of it.
fn needed_kib(bytes: u64) -> Result<u32, EngineError> {
    match bytes {
        ..MIN_COUNTED_BYTES => Ok(0),
        MIN_COUNTED_BYTES..=MAX_RESPONSE_BYTES => Ok(u32::try_from(bytes >> 10).unwrap_or(u32::MAX).min(BUDGET_KIB)),
        _ => Err(EngineError::ResponseTooLarge(bytes, MAX_RESPONSE_BYTES)),
    }
}

impl Default for ResponseBudget {
    fn default() -> Self {
        Self { free: Arc::new(Semaphore::new(BUDGET_KIB as usize)), lists: Semaphore::new(MAX_LONG_SCANS) }
    }
}

async fn within_timeout<T>(permit: impl Future<Output = Result<T, AcquireError>>) -> Result<T, EngineError> {
    match tokio::time::timeout(ACQUIRE_TIMEOUT, permit).await {
        Ok(permit) => permit.map_err(|_| EngineError::Stopped),
        Err(_) => Err(EngineError::TooManyRequests),
    }
}

impl ResponseBudget {
    /// Waits until the budget can hold a response of this size. Returns `None` if the response is small enough to need
    /// no permit.
    pub async fn acquire(&self, bytes: u64) -> Result<Option<BudgetPermit>, EngineError> {
        let kib = needed_kib(bytes)?;
        if kib == 0 {
            return Ok(None);
        }
        let permit = within_timeout(self.free.clone().acquire_many_owned(kib)).await?;
        Ok(Some(BudgetPermit(Arc::new(permit))))
    }

    /// Waits for a permit like [`Self::acquire`], from a thread that may block.
    pub fn acquire_blocking(&self, bytes: u64) -> Result<Option<BudgetPermit>, EngineError> {
        tokio::runtime::Handle::current().block_on(self.acquire(bytes))
    }

    /// Reserves `bytes` more for a response. It fails instead of waiting, because waiting would block all writes.
    pub fn try_reserve(&self, share: &mut BudgetReservation, bytes: u64) -> Result<(), EngineError> {
        share.bytes = share.bytes.saturating_add(bytes);
        let held = share.permit.as_ref().map_or(0, |permit| u32::try_from(permit.num_permits()).unwrap_or(u32::MAX));
        let missing = needed_kib(share.bytes)?.saturating_sub(held);
        if missing > 0 {
            let more = self.free.clone().try_acquire_many_owned(missing).map_err(|_| EngineError::TooManyRequests)?;
            match &mut share.permit {
                Some(permit) => permit.merge(more),
                none => *none = Some(more),
            }
        }
        Ok(())
    }

    /// Waits until another long key scan may run.
    pub async fn acquire_scan_slot(&self) -> Result<SemaphorePermit<'_>, EngineError> {
        within_timeout(self.lists.acquire()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn large_answers_wait_for_each_other_and_small_ones_do_not() {
        let room = ResponseBudget::default();
        assert!(matches!(room.acquire(MAX_RESPONSE_BYTES + 1).await, Err(EngineError::ResponseTooLarge(..))));
        let all = room.acquire(MAX_RESPONSE_BYTES).await.unwrap();
        assert!(all.is_some() && room.acquire(MIN_COUNTED_BYTES - 1).await.unwrap().is_none());
        assert!(matches!(room.acquire(MIN_COUNTED_BYTES).await, Err(EngineError::TooManyRequests)));
        let copy = all.clone();
        drop(all);
        assert!(room.acquire(MIN_COUNTED_BYTES).await.is_err());
        drop(copy);
        let halves = [room.acquire(u64::from(BUDGET_KIB) << 9).await, room.acquire(u64::from(BUDGET_KIB) << 9).await];
        assert!(halves.iter().all(Result::is_ok));
        drop(halves);
        let (mut one, mut other) = (BudgetReservation::default(), BudgetReservation::default());
        for _ in 0..3 {
            room.try_reserve(&mut one, MIN_COUNTED_BYTES / 2).unwrap();
        }
        assert_eq!(room.free.available_permits(), BUDGET_KIB as usize - 1536);
        // A single response may exceed the whole budget.
        room.try_reserve(&mut one, u64::from(BUDGET_KIB) << 10).unwrap();
        room.try_reserve(&mut one, u64::from(BUDGET_KIB) << 10).unwrap();
        assert!(matches!(room.try_reserve(&mut other, MIN_COUNTED_BYTES), Err(EngineError::TooManyRequests)));
        assert!(matches!(room.try_reserve(&mut one, MAX_RESPONSE_BYTES), Err(EngineError::ResponseTooLarge(..))));
        drop(one.into_permit());
        assert_eq!(room.free.available_permits(), BUDGET_KIB as usize);
        let mut lists = Vec::new();
        for _ in 0..MAX_LONG_SCANS {
            lists.push(room.acquire_scan_slot().await.unwrap());
        }
        assert!(matches!(room.acquire_scan_slot().await, Err(EngineError::TooManyRequests)));
        lists.pop();
        assert!(room.acquire_scan_slot().await.is_ok());
    }
}
