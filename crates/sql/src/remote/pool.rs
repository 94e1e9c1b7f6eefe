//! Pools a server's connections to the shared database. The pool enforces the connection limit and finds the host that
//! accepts writes.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_base::clock;
use quorate_base::datastore_endpoint::DatabaseEndpoint;
use quorate_base::random::random_bytes;
use sqlx::Connection as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::abandoned::AbandonedSessions;
use super::connection::{CONNECT_TIMEOUT, DbConnection, NewConnection, connect};
use super::error::DatabaseError;
use super::session::{self, DbSession, SessionSetup};
use super::tables::DatabaseResult;
use crate::log::{LogLevel, log};

/// One connection each for writes, reads, heartbeats and images.
const MAX_CONNECTIONS: usize = 4;
/// A connection that was idle for longer is closed, because a proxy or the database may have dropped it silently.
/// The poll for new entries keeps one connection in use.
const IDLE_TTL: Duration = Duration::from_secs(2);
/// How long a statement waits for one of the connections to become free.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(60);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The connections to a PostgreSQL or MySQL database. It implements `SharedDatabase`.
pub struct ConnectionPool {
    pub(super) endpoint: Arc<DatabaseEndpoint>,
    /// Whether an external pooler such as PgBouncer was detected. A pooler gives each transaction a different session,
    /// so no session state outlasts a transaction.
    pub(super) is_pooled: AtomicBool,
    pub(super) abandoned: AbandonedSessions,
    free: Arc<Semaphore>,
    idle: Mutex<Vec<DbSession>>,
    /// The indexes of the endpoint's hosts that the pool may use.
    hosts: Range<usize>,
    /// The index of the host to try first.
    preferred: AtomicUsize,
    /// The number of connections that have been opened.
    opened: AtomicUsize,
    /// The warnings about the database's settings that were already logged.
    warned: Mutex<Vec<String>>,
}

/// A connection that is in use, with its share of the connection limit.
pub(super) struct PooledConnection {
    pub(super) connection: DbSession,
    pub(super) permit: OwnedSemaphorePermit,
}

/// An attempt to connect to one host. If it fails or its caller gives up, the next attempt starts with another host.
struct ConnectAttempt<'p> {
    pool: &'p ConnectionPool,
    host: usize,
    has_failed: bool,
}

impl Drop for ConnectAttempt<'_> {
    fn drop(&mut self) {
        if self.has_failed {
            self.pool.avoid(self.host);
        }
    }
}

impl std::fmt::Debug for ConnectionPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Pool")
    }
}

impl ConnectionPool {
    /// Creates a pool of at most `limit` connections. As in kine, 0 means no limit.
    #[must_use]
    pub fn new(endpoint: Arc<DatabaseEndpoint>, limit: usize) -> Arc<Self> {
        let limit = if limit == 0 { MAX_CONNECTIONS } else { limit.min(MAX_CONNECTIONS) };
        Self::with_hosts(0..endpoint.places.len(), endpoint, limit)
    }

    /// Creates a pool of one connection to one of the endpoint's hosts.
    pub(super) fn for_host(endpoint: Arc<DatabaseEndpoint>, host: usize) -> Arc<Self> {
        Self::with_hosts(host..host + 1, endpoint, 1)
    }

    fn with_hosts(hosts: Range<usize>, endpoint: Arc<DatabaseEndpoint>, limit: usize) -> Arc<Self> {
        Arc::new(Self {
            endpoint,
            is_pooled: AtomicBool::new(false),
            abandoned: AbandonedSessions::new(limit),
            free: Arc::new(Semaphore::new(limit)),
            idle: Mutex::default(),
            preferred: AtomicUsize::new(hosts.start),
            opened: AtomicUsize::new(0),
            hosts,
            warned: Mutex::default(),
        })
    }

    /// Returns the address that the next connection tries first.
    pub(super) fn preferred_address(&self) -> String {
        self.host_address(self.preferred.load(Ordering::Relaxed))
    }

    /// Formats the address of the host with this index, for messages.
    pub(super) fn host_address(&self, host: usize) -> String {
        self.endpoint.places.get(host).map_or_default(ToString::to_string)
    }

    /// Waits for a free connection, and opens a new one if none is idle.
    pub(super) async fn take(&self) -> DatabaseResult<PooledConnection> {
        let permit = tokio::time::timeout(ACQUIRE_TIMEOUT, self.free.clone().acquire_owned()).await;
        let permit = permit.ok().and_then(Result::ok).ok_or_else(|| DatabaseError::Silent(self.preferred_address()))?;
        let connection = match self.take_idle() {
            Some(connection) => connection,
            None => self.connect_to_any().await?,
        };
        Ok(PooledConnection { connection, permit })
    }

    fn take_idle(&self) -> Option<DbSession> {
        let mut idle = self.idle.lock();
        let is_stale = |connection: &mut DbSession| connection.idle_since.is_some_and(|at| at.elapsed() > IDLE_TTL);
        for stale in idle.extract_if(.., is_stale) {
            // Close the connection cleanly, to keep "aborted connection" out of the database's log.
            tokio::spawn(tokio::time::timeout(CLOSE_TIMEOUT, async move {
                match stale.open {
                    DbConnection::Postgres(open) => open.close().await,
                    DbConnection::Mysql(open) => open.close().await,
                }
            }));
        }
        idle.pop()
    }

    /// Returns a healthy connection to the pool, or closes it if the pool has moved to another host.
    pub(super) fn put(&self, PooledConnection { connection, permit }: PooledConnection) {
        if connection.host == self.preferred.load(Ordering::Relaxed) {
            self.idle.lock().push(DbSession { idle_since: Some(clock::monotonic()), ..connection });
        }
        drop(permit);
    }

    /// Drops the idle connections after a failure, because whatever broke one connection probably broke them all.
    pub(super) fn clear(&self) {
        self.idle.lock().clear();
    }

    /// Makes the next connection try the other hosts before `host`, unless the pool has already moved on.
    pub(super) fn avoid(&self, host: usize) {
        let next = if host + 1 < self.hosts.end { host + 1 } else { self.hosts.start };
        if next != host && self.preferred.compare_exchange(host, next, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            self.clear();
        }
    }

    /// Connects to the first host that accepts writes, starting with the host that last did.
    async fn connect_to_any(&self) -> DatabaseResult<DbSession> {
        let first = self.preferred.load(Ordering::Relaxed);
        let opened = self.opened.load(Ordering::Relaxed);
        let mut failures = Vec::new();
        for host in (first..self.hosts.end).chain(self.hosts.start..first) {
            let mut attempt = ConnectAttempt { pool: self, host, has_failed: true };
            let connected = tokio::time::timeout(CONNECT_TIMEOUT, self.connect_to(host)).await;
            match connected.unwrap_or_else(|_| Err(DatabaseError::Silent(self.host_address(host)))) {
                Ok(connection) => {
                    attempt.has_failed = false;
                    // A former primary that wakes up must not displace a host that another task has found meanwhile.
                    if self.opened.fetch_add(1, Ordering::Relaxed) == opened {
                        self.preferred.store(host, Ordering::Relaxed);
                    }
                    return Ok(connection);
                }
                Err(failure) => failures.push(failure),
            }
        }
        // A standby is expected to be read-only, so the primary's failure is the one to report.
        let failure = failures.into_iter().min_by_key(|failure| matches!(failure, DatabaseError::ReadOnly(_)));
        Err(failure.unwrap_or_else(|| DatabaseError::Silent(self.preferred_address())))
    }

    async fn connect_to(&self, host: usize) -> DatabaseResult<DbSession> {
        let place = self.host_address(host);
        let NewConnection { mut open, is_pooled } = connect(&self.endpoint, host, place.clone()).await?;
        let is_pooled = self.is_pooled.fetch_or(is_pooled, Ordering::Relaxed) || is_pooled;
        let SessionSetup { settings, warnings } = session::configure(&mut open, is_pooled, &place).await?;
        for warning in warnings {
            let mut warned = self.warned.lock();
            if !warned.contains(&warning) {
                log(LogLevel::Warn, &warning, &[("database", &place)]);
                warned.push(warning);
            }
        }
        let id = random_bytes::<8>().map_err(|error| DatabaseError::Unreachable { place, why: error.to_string() })?;
        Ok(DbSession { open, settings, tag: format!("/* quorate {} */", hex::encode(id)), host, idle_since: None })
    }
}
