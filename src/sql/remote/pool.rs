//! The connections that one server shares between what it does in the database: no more at the same time than its configuration allows.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::connection::Open;
use crate::config::datastore::Endpoint;

/// Entries, reads, what the others do, and images: each has one statement at a time.
pub const MOST_CONNECTIONS: usize = 4;

pub struct Pool {
    pub(super) endpoint: Arc<Endpoint>,
    /// A pooler gives each transaction another connection (PgBouncer, `pool_mode=transaction`), so that a prepared statement is there within
    /// one alone.
    pub(super) is_pooled: AtomicBool,
    free: Arc<Semaphore>,
    idle: Mutex<Vec<Idle>>,
}

/// A connection, and the number of its place in the endpoint.
pub(super) type Idle = (Open, usize);

impl std::fmt::Debug for Pool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Pool")
    }
}

impl Pool {
    /// With up to `most` connections; 0 is no limit, as kine has it.
    #[must_use]
    pub fn new(endpoint: Arc<Endpoint>, most: usize) -> Arc<Self> {
        let most = if most == 0 { MOST_CONNECTIONS } else { most.min(MOST_CONNECTIONS) };
        let free = Arc::new(Semaphore::new(most));
        Arc::new(Self { endpoint, is_pooled: AtomicBool::new(false), free, idle: Mutex::default() })
    }

    /// Waits until a connection may be used: one that is idle, or a new one.
    pub(super) async fn take(&self) -> (Option<OwnedSemaphorePermit>, Option<Idle>) {
        // There is always one: nothing closes the semaphore.
        let permit = self.free.clone().acquire_owned().await.ok();
        (permit, self.idle.lock().pop())
    }

    /// To be called before its permit is given back.
    pub(super) fn put(&self, idle: Idle) {
        self.idle.lock().push(idle);
    }

    /// After a failure: what has ended one connection has ended the others, too, and each would fail a request.
    pub(super) fn clear(&self) {
        let ended = std::mem::take(&mut *self.idle.lock());
        drop(ended);
    }
}
