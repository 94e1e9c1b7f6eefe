//! Runs statements and transactions on PostgreSQL or MySQL, each with a deadline.
//!
//! A client borrows a connection from the pool for one statement or one transaction. It never reuses a connection whose
//! state is unknown, even if the future that was using it is dropped.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_base::datastore_endpoint::DatabaseKind;
use sqlx::error::DatabaseError as DatabaseFailure;
use sqlx::{AssertSqlSafe, Column as _, Executor as _, Row as _};

use super::abandoned::SessionState;
use super::connection::DbConnection;
use super::error::{DatabaseError, classify_error};
use super::pool::{ConnectionPool, PooledConnection};
use super::session::DbSession;
use super::tables::DatabaseResult;

const STATEMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for a statement that moves or deletes megabytes. Work that grows with the data is split into such
/// statements.
const BULK_TIMEOUT: Duration = Duration::from_secs(60);

/// A value to bind to a statement's parameter.
#[derive(Clone, Copy, Debug)]
pub(super) enum SqlValue<'a> {
    Number(i64),
    Bytes(&'a [u8]),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StatementKind {
    Read,
    /// A query that locks a row, and so ends with a commit like a write.
    LockingRead,
    /// A query of which only the presence of a row matters.
    Exists,
    Write,
    /// Transaction control, which is sent unprepared and may consist of several statements.
    Control,
}

impl StatementKind {
    const fn is_plain_query(self) -> bool {
        matches!(self, Self::Read | Self::Exists)
    }
}

/// A statement with `?` for each value.
#[derive(Clone, Copy, Debug)]
pub(super) struct SqlStatement<'a> {
    text: &'a str,
    values: &'a [SqlValue<'a>],
    purpose: StatementKind,
    timeout: Duration,
}

impl<'a> SqlStatement<'a> {
    /// Creates a query that returns rows.
    pub(super) fn read(text: &'a str, values: &'a [SqlValue<'a>]) -> Self {
        Self { text, values, purpose: StatementKind::Read, timeout: STATEMENT_TIMEOUT }
    }

    /// Creates a statement that changes data. It is not retried after a lost connection.
    pub(super) fn write(text: &'a str, values: &'a [SqlValue<'a>]) -> Self {
        Self { purpose: StatementKind::Write, ..Self::read(text, values) }
    }

    /// Creates a query that locks a row. It is not retried after a lost connection.
    pub(super) fn locking_read(text: &'a str, values: &'a [SqlValue<'a>]) -> Self {
        Self { purpose: StatementKind::LockingRead, ..Self::read(text, values) }
    }

    /// Creates a query whose columns are not decoded. Its result shows whether it matched any row.
    pub(super) fn exists(text: &'a str) -> Self {
        Self { purpose: StatementKind::Exists, ..Self::read(text, &[]) }
    }

    pub(super) fn control(text: &'a str) -> Self {
        Self { purpose: StatementKind::Control, ..Self::read(text, &[]) }
    }

    /// Gives the statement the longer timeout for large amounts of data.
    pub(super) fn bulk(self) -> Self {
        Self { timeout: BULK_TIMEOUT, ..self }
    }
}

/// A result row. It holds the column named `data`, and all other columns as numbers, with 0 for NULL.
#[derive(Debug, Default)]
pub(super) struct ResultRow {
    numbers: Vec<i64>,
    pub(super) data: Option<Vec<u8>>,
}

impl ResultRow {
    /// Returns a numeric column by index, not counting the column `data`.
    pub(super) fn number(&self, index: usize) -> i64 {
        self.numbers.get(index).copied().unwrap_or_default()
    }
}

#[derive(Debug, Default)]
pub(super) struct StatementResult {
    /// Whether the statement matched any row. An insert of an existing key matches none.
    pub(super) has_matched: bool,
    pub(super) rows: Vec<ResultRow>,
}

/// One task's access to the shared database. `statements` implements `DatabaseTables` for it.
pub(super) struct JournalClient {
    pub(super) pool: Arc<ConnectionPool>,
    /// The connection of the open transaction, if there is one.
    transaction: Option<ConnectionGuard>,
    /// How many journal rows the next page lists.
    pub(super) page_rows: usize,
    /// Whether commits wait for a standby, and when the database last reported that.
    pub(super) replication: Option<(bool, Instant)>,
}

/// A connection borrowed from the pool. If it is dropped without being returned, its session counts as abandoned.
struct ConnectionGuard {
    pool: Arc<ConnectionPool>,
    checkout: Option<PooledConnection>,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        if let Some(PooledConnection { connection, permit }) = self.checkout.take() {
            self.pool.clear();
            self.pool.abandoned.add(connection, permit);
        }
    }
}

impl ConnectionGuard {
    fn connection(&mut self) -> DatabaseResult<&mut DbSession> {
        self.checkout.as_mut().map(|held| &mut held.connection).ok_or_else(|| DatabaseError::Silent(String::new()))
    }

    fn return_to_pool(mut self) {
        if let Some(checkout) = self.checkout.take() {
            self.pool.put(checkout);
        }
    }

    async fn run(&mut self, statement: SqlStatement<'_>) -> DatabaseResult<StatementResult> {
        let is_pooled = self.pool.is_pooled.load(Ordering::Relaxed);
        let connection = self.connection()?;
        let host = connection.host;
        match tokio::time::timeout(statement.timeout, execute(connection, statement, is_pooled)).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(error)) => {
                let error = classify_error(&self.pool.host_address(host), &error);
                self.pool.is_pooled.fetch_or(matches!(error, DatabaseError::Pooled(_)), Ordering::Relaxed);
                Err(error)
            }
            Err(_) => Err(DatabaseError::Silent(self.pool.host_address(host))),
        }
    }

    async fn begin(&mut self, then: &str) -> DatabaseResult<()> {
        let connection = self.connection()?;
        let begin = match connection.open {
            DbConnection::Postgres(_) => connection.settings.begin_postgres(),
            DbConnection::Mysql(_) => "BEGIN".to_owned(),
        };
        let text = if then.is_empty() { begin } else { format!("{begin}; {then}") };
        self.run(SqlStatement::control(&text)).await.map(drop)
    }

    /// Rolls back and returns the connection to the pool after a conflict or a lock timeout. After any other error, it
    /// abandons the connection.
    async fn recover(mut self, error: &DatabaseError) {
        let is_usable = matches!(error, DatabaseError::Conflict(_) | DatabaseError::Locked(_));
        if is_usable && self.run(SqlStatement::control("ROLLBACK")).await.is_ok() {
            self.return_to_pool();
        }
    }
}

impl JournalClient {
    pub(super) fn new(pool: Arc<ConnectionPool>) -> Self {
        Self { pool, transaction: None, page_rows: usize::MAX, replication: None }
    }

    pub(super) fn kind(&self) -> DatabaseKind {
        self.pool.endpoint.kind
    }

    pub(super) fn is_in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// Borrows a connection, and first uses it to terminate any abandoned sessions. A write fails while such a session
    /// remains.
    async fn borrow(&self, purpose: StatementKind) -> DatabaseResult<ConnectionGuard> {
        let pool = &self.pool;
        let mut borrowed = ConnectionGuard { pool: pool.clone(), checkout: Some(pool.take().await?) };
        let connection = borrowed.connection()?;
        let is_read = purpose.is_plain_query();
        if pool.abandoned.is_empty() || (is_read && connection.idle_since.is_some()) {
            return Ok(borrowed);
        }
        let host = connection.host;
        let place = pool.host_address(connection.host);
        let ending = pool.abandoned.terminate(connection, pool.is_pooled.load(Ordering::Relaxed));
        let ended = tokio::time::timeout(STATEMENT_TIMEOUT, ending).await;
        let ended = ended.map_err(|_| DatabaseError::Silent(place.clone()))?;
        let refusal = match ended.map_err(|error| classify_error(&place, &error))? {
            SessionState::Running if !is_read => DatabaseError::CommitHangs(place),
            SessionState::WaitingForStandby if !is_read => {
                // The standby may have been promoted. If no other host accepts writes, the pool returns to this host.
                pool.avoid(host);
                DatabaseError::NoStandby(place)
            }
            _ => return Ok(borrowed),
        };
        borrowed.return_to_pool();
        Err(refusal)
    }

    /// Returns the limit on bytes in one row. Connects if necessary.
    pub(super) async fn part_bytes(&mut self) -> DatabaseResult<usize> {
        if let Some(transaction) = &mut self.transaction {
            return Ok(transaction.connection()?.settings.part_bytes);
        }
        let mut borrowed = self.borrow(StatementKind::Read).await?;
        let bytes = borrowed.connection()?.settings.part_bytes;
        borrowed.return_to_pool();
        Ok(bytes)
    }

    /// Runs a statement in the open transaction, or else on its own. A failure ends the transaction.
    pub(super) async fn run(&mut self, statement: SqlStatement<'_>) -> DatabaseResult<StatementResult> {
        if let Some(mut transaction) = self.transaction.take() {
            let reply = transaction.run(statement).await;
            match &reply {
                Ok(_) => self.transaction = Some(transaction),
                Err(error) => transaction.recover(error).await,
            }
            return reply;
        }

        let mut may_repeat = true;
        loop {
            let mut borrowed = self.borrow(statement.purpose).await?;
            let was_idle = borrowed.connection()?.idle_since.is_some();
            let error = match self.run_alone(&mut borrowed, statement).await {
                Ok(reply) => {
                    borrowed.return_to_pool();
                    return Ok(reply);
                }
                Err(error) => error,
            };

            borrowed.recover(&error).await;
            let is_worth_repeating = match error {
                DatabaseError::Pooled(_) => true,
                // The connection may have been cut while it was idle.
                DatabaseError::Unreachable { .. } => was_idle && statement.purpose.is_plain_query(),
                _ => false,
            };
            if !(is_worth_repeating && std::mem::take(&mut may_repeat)) {
                return Err(error);
            }
        }
    }

    async fn run_alone(
        &self,
        borrowed: &mut ConnectionGuard,
        statement: SqlStatement<'_>,
    ) -> DatabaseResult<StatementResult> {
        if !self.pool.is_pooled.load(Ordering::Relaxed) {
            return borrowed.run(statement).await;
        }
        // Only a transaction keeps a pooler from changing the session between preparing and executing.
        borrowed.begin("").await?;
        let reply = borrowed.run(statement).await?;
        borrowed.run(SqlStatement { timeout: statement.timeout, ..SqlStatement::control("COMMIT") }).await?;
        Ok(reply)
    }

    /// Starts a transaction, and runs the statements `then` in the same round trip.
    pub(super) async fn begin(&mut self, then: &str) -> DatabaseResult<()> {
        let mut borrowed = self.borrow(StatementKind::Write).await?;
        let begun = borrowed.begin(then).await;
        match &begun {
            Ok(()) => self.transaction = Some(borrowed),
            Err(error) => borrowed.recover(error).await,
        }
        begun
    }

    /// Commits or rolls back the open transaction. Fails with a conflict if an earlier failure has already ended it.
    pub(super) async fn end(&mut self, how: TransactionEnd) -> DatabaseResult<()> {
        let Some(mut transaction) = self.transaction.take() else {
            return Err(DatabaseError::Conflict(self.pool.preferred_address()));
        };
        let statement = match how {
            TransactionEnd::Commit => SqlStatement::control("COMMIT"),
            TransactionEnd::BulkCommit => SqlStatement::control("COMMIT").bulk(),
            TransactionEnd::Rollback => SqlStatement::control("ROLLBACK"),
        };
        transaction.run(statement).await?;
        transaction.return_to_pool();
        Ok(())
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum TransactionEnd {
    Commit,
    /// A commit of many megabytes.
    BulkCommit,
    Rollback,
}

async fn execute(
    connection: &mut DbSession,
    statement: SqlStatement<'_>,
    is_pooled: bool,
) -> sqlx::Result<StatementResult> {
    // The two drivers have the same methods, but no common trait that is practical to use.
    macro_rules! on {
        ($open:expr, $text:expr) => {{
            let text = AssertSqlSafe(format!("{} {}", connection.tag, $text));
            if statement.purpose == StatementKind::Control {
                return $open.execute(sqlx::raw_sql(text)).await.map(|_| StatementResult::default());
            }

            let mut query = sqlx::query(text).persistent(!is_pooled);
            for value in statement.values {
                query = match *value {
                    SqlValue::Number(number) => query.bind(number),
                    SqlValue::Bytes(bytes) => query.bind(bytes),
                };
            }

            if statement.purpose == StatementKind::Write {
                return match $open.execute(query).await {
                    Ok(done) => Ok(StatementResult { has_matched: done.rows_affected() > 0, rows: Vec::new() }),
                    Err(error) if is_mysql_duplicate(&error) => Ok(StatementResult::default()),
                    Err(error) => Err(error),
                };
            }

            let found = $open.fetch_all(query).await?;
            let mut rows = Vec::new();
            if statement.purpose == StatementKind::Exists {
                return Ok(StatementResult { has_matched: !found.is_empty(), rows });
            }

            for found in found {
                let mut row = ResultRow::default();
                for column in found.columns() {
                    if column.name() == "data" {
                        row.data = found.try_get(column.ordinal())?;
                    } else {
                        row.numbers.push(found.try_get::<Option<i64>, _>(column.ordinal())?.unwrap_or_default());
                    }
                }
                rows.push(row);
            }
            Ok(StatementResult { has_matched: !rows.is_empty(), rows })
        }};
    }

    match &mut connection.open {
        DbConnection::Postgres(open) => on!((&mut **open), number_placeholders(statement.text)),
        DbConnection::Mysql(open) => on!((&mut **open), statement.text),
    }
}

/// Replaces each `?` with PostgreSQL's numbered placeholders, starting with `$1`.
fn number_placeholders(text: &str) -> String {
    let mut parts = text.split('?');
    let first = parts.next().unwrap_or_default().to_owned();
    parts.enumerate().fold(first, |text, (number, part)| format!("{text}${}{part}", number + 1))
}

/// Checks for MySQL's duplicate key error, which leaves the transaction usable and so serves as `ON CONFLICT DO
/// NOTHING`.
fn is_mysql_duplicate(error: &sqlx::Error) -> bool {
    let failure = error.as_database_error();
    failure.is_some_and(DatabaseFailure::is_unique_violation)
        && failure.is_some_and(|failure| failure.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>().is_some())
}
