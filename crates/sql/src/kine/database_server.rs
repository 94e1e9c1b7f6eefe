//! Reads kine's table from PostgreSQL or MySQL, in a single read-only transaction.
//!
//! The first query returns only the ID of each key's newest row. The rows are then fetched by primary key in small
//! batches, so the database never has to sort or buffer all the values, and older rows are never transferred.

use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use quorate_base::datastore_endpoint::{DatabaseEndpoint, DatabaseKind};
use sqlx::mysql::MySqlRow;
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Row as _};
use tokio::time::timeout;

use super::convert::{KineRow, RowConverter};
use super::error::KineError;
use crate::remote::connection::{CONNECT_TIMEOUT, DbConnection, connect_to_existing};
use crate::remote::error::{DatabaseError, classify_error};
use crate::remote::process_list::list_neighbours;

/// The number of rows that one query fetches. MariaDB turns a list of 1,000 or more values into a subquery.
const BATCH_ROWS: usize = 500;
/// How long to wait for the next row of a result. Grouping a table that was never compacted can take minutes.
const ROW_TIMEOUT: Duration = Duration::from_secs(600);

/// The SQL that differs between the two kinds of database.
struct Dialect {
    /// The name of the 64-bit integer type in a cast.
    integer: &'static str,
    /// An expression that returns the column `name` as bytes.
    name_bytes: &'static str,
    begin: &'static [&'static str],
}

const POSTGRES: Dialect = Dialect {
    integer: "BIGINT",
    name_bytes: "convert_to(name, 'UTF8')",
    begin: &["BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"],
};

/// Describes another client's session on this PostgreSQL database, if the user can see any.
const OTHER_POSTGRES_SESSION: &str = "\
    SELECT concat('session ', pid, ' of the user ', usename, ' from ' || host(client_addr)) \
    FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid() \
    AND usename IS NOT NULL AND COALESCE(backend_type, 'client backend') = 'client backend' LIMIT 1";

const MYSQL: Dialect = Dialect {
    integer: "SIGNED",
    name_bytes: "CAST(name AS BINARY)",
    begin: &["SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ", "START TRANSACTION READ ONLY"],
};

/// How a query is sent.
#[derive(Clone, Copy)]
enum Protocol {
    /// As plain text, which also works outside a transaction behind a connection pooler.
    Text,
    /// As a prepared statement, whose results have values in binary form.
    Binary,
}

enum ResultRow {
    Postgres(PgRow),
    Mysql(MySqlRow),
}

impl ResultRow {
    fn number(&self, column: usize) -> sqlx::Result<Option<i64>> {
        match self {
            Self::Postgres(row) => row.try_get(column),
            Self::Mysql(row) => row.try_get(column),
        }
    }

    fn bytes(&self, column: usize) -> sqlx::Result<&[u8]> {
        let bytes: Option<&[u8]> = match self {
            Self::Postgres(row) => row.try_get(column)?,
            Self::Mysql(row) => row.try_get(column)?,
        };
        Ok(bytes.unwrap_or_default())
    }

    fn text(&self, column: usize) -> sqlx::Result<String> {
        match self {
            Self::Postgres(row) => row.try_get_unchecked(column),
            Self::Mysql(row) => row.try_get_unchecked(column),
        }
    }

    fn to_kine_row(&self) -> sqlx::Result<KineRow<'_>> {
        Ok(KineRow {
            id: self.number(0)?.unwrap_or(0),
            is_created: self.number(1)?.is_some_and(|flag| flag != 0),
            is_deleted: self.number(2)? != Some(0),
            create_revision: self.number(3)?.unwrap_or(0),
            ttl: self.number(4)?.unwrap_or(0),
            name: self.bytes(5)?,
            value: self.bytes(6)?,
        })
    }
}

/// Why a query stopped early.
enum QueryError {
    Driver(sqlx::Error),
    Import(KineError),
}

impl From<sqlx::Error> for QueryError {
    fn from(error: sqlx::Error) -> Self {
        Self::Driver(error)
    }
}

/// A connection to a database that may contain kine's table.
pub(super) struct DatabaseServer {
    connection: DbConnection,
    dialect: &'static Dialect,
    /// Describes the database, for messages.
    place: String,
    /// The address of the connected host, for messages.
    host: String,
}

impl DatabaseServer {
    /// Connects to the first host that responds and is not a PostgreSQL standby. `place` describes the database.
    pub(super) async fn connect(endpoint: &DatabaseEndpoint, place: &str) -> Result<Self, KineError> {
        let mut failures = Vec::new();
        for number in 0..endpoint.places.len() {
            match Self::connect_to_host(endpoint, number, place).await {
                Ok(server) => return Ok(server),
                Err(failure) => failures.push(failure),
            }
        }
        // If there is a primary, its failure is the one to report.
        let failure = failures.into_iter().min_by_key(|failure| matches!(failure, KineError::Standby(_)));
        Err(failure.unwrap_or_else(|| KineError::InvalidSource("it names no host".into())))
    }

    async fn connect_to_host(endpoint: &DatabaseEndpoint, number: usize, place: &str) -> Result<Self, KineError> {
        let host = endpoint.places[number].to_string();
        let connected = timeout(CONNECT_TIMEOUT, connect_to_existing(endpoint, number, host.clone())).await;
        let connected = connected.unwrap_or_else(|_| Err(DatabaseError::Silent(host.clone())));
        let connection = connected.map_err(|source| KineError::Database { place: place.to_owned(), source })?;
        let is_postgres = endpoint.kind == DatabaseKind::Postgres;
        let dialect = if is_postgres { &POSTGRES } else { &MYSQL };
        let mut server = Self { connection, dialect, place: place.to_owned(), host };
        if is_postgres && server.number("SELECT pg_is_in_recovery()::int::bigint".into()).await? == 1 {
            return Err(KineError::Standby(server.place));
        }
        Ok(server)
    }

    /// Returns the highest ID in the table, or 0 if it is empty.
    pub(super) async fn last_id(&mut self) -> Result<i64, KineError> {
        self.number(format!("SELECT CAST(MAX(id) AS {}) FROM kine", self.dialect.integer)).await
    }

    /// Describes another session that is connected to this database. Returns `None` if there is none, or if the server
    /// does not reveal its sessions.
    pub(super) async fn holder(&mut self) -> Option<String> {
        if let DbConnection::Mysql(connection) = &mut self.connection {
            let other = timeout(ROW_TIMEOUT, list_neighbours(connection)).await.ok()?.ok()?.pop()?;
            return Some(format!("session {} of the user {} from {}", other.id, other.user, other.host));
        }
        let mut session = None;
        let query = self.query(OTHER_POSTGRES_SESSION.into(), Protocol::Text, |row| {
            session = Some(row.text(0)?);
            Ok(())
        });
        query.await.ok().and(session)
    }

    /// Passes the newest row of each key to `converter`.
    pub(super) async fn read(&mut self, converter: &mut RowConverter<'_>) -> Result<(), KineError> {
        for statement in self.dialect.begin {
            self.execute(statement).await?;
        }
        let Dialect { integer, name_bytes, .. } = self.dialect;
        // The database groups the names, because its collation decides which names are the same key to kine. With
        // MySQL, names that differ only in case are the same key.
        let newest = format!("SELECT CAST(MAX(id) AS {integer}) FROM kine GROUP BY name");
        let mut ids = Vec::new();
        let collect = |row: &ResultRow| {
            ids.extend(row.number(0)?);
            Ok(())
        };
        self.query(newest, Protocol::Binary, collect).await?;
        ids.sort_unstable();
        converter.expect_rows(ids.len());
        let numbers = ["id", "created", "deleted", "create_revision", "lease"];
        let numbers = numbers.map(|column| format!("CAST({column} AS {integer})")).join(", ");
        for batch in ids.chunks(BATCH_ROWS) {
            let list = batch.iter().map(i64::to_string).collect::<Vec<_>>().join(",");
            let rows = format!("SELECT {numbers}, {name_bytes}, value FROM kine WHERE id IN ({list}) ORDER BY kine.id");
            self.query(rows, Protocol::Binary, |row| converter.add(&row.to_kine_row()?).map_err(QueryError::Import))
                .await?;
        }
        self.execute("ROLLBACK").await
    }

    async fn execute(&mut self, statement: &str) -> Result<(), KineError> {
        self.query(statement.to_owned(), Protocol::Text, |_| Ok(())).await
    }

    /// Runs a query whose result is one number, and returns 0 for NULL.
    async fn number(&mut self, sql: String) -> Result<i64, KineError> {
        let mut number = None;
        let query = self.query(sql, Protocol::Text, |row| {
            number = row.number(0)?;
            Ok(())
        });
        query.await?;
        Ok(number.unwrap_or(0))
    }

    /// Runs a query, and calls `visit` for each row as it arrives.
    async fn query(
        &mut self,
        sql: String,
        protocol: Protocol,
        mut visit: impl FnMut(&ResultRow) -> Result<(), QueryError>,
    ) -> Result<(), KineError> {
        let mut rows = stream_rows(&mut self.connection, sql, protocol);
        let source = loop {
            let visited = match timeout(ROW_TIMEOUT, rows.next()).await {
                Ok(None) => return Ok(()),
                Ok(Some(row)) => row.map_err(QueryError::Driver).and_then(|row| visit(&row)),
                Err(_) => break DatabaseError::Silent(self.host.clone()),
            };
            match visited {
                Ok(()) => {}
                Err(QueryError::Driver(error)) => break classify_error(&self.host, &error),
                Err(QueryError::Import(error)) => return Err(error),
            }
        };

        let place = self.place.clone();
        Err(match source {
            DatabaseError::Unprepared(_) => KineError::NotKine { place, why: "it has no table named `kine`" },
            source => KineError::Database { place, source },
        })
    }
}

fn stream_rows(
    connection: &mut DbConnection,
    sql: String,
    protocol: Protocol,
) -> BoxStream<'_, sqlx::Result<ResultRow>> {
    let sql = AssertSqlSafe(sql);
    match connection {
        DbConnection::Postgres(connection) => {
            let rows = match protocol {
                Protocol::Text => sqlx::raw_sql(sql).fetch(&mut **connection),
                Protocol::Binary => sqlx::query(sql).persistent(false).fetch(&mut **connection),
            };
            rows.map_ok(ResultRow::Postgres).boxed()
        }
        DbConnection::Mysql(connection) => {
            let rows = match protocol {
                Protocol::Text => sqlx::raw_sql(sql).fetch(&mut **connection),
                Protocol::Binary => sqlx::query(sql).persistent(false).fetch(&mut **connection),
            };
            rows.map_ok(ResultRow::Mysql).boxed()
        }
    }
}
