//! Lists the sessions of a MySQL or MariaDB server.
//!
//! This uses `SHOW PROCESSLIST`. MySQL fails any query of `information_schema.processlist` with error 3854 while some
//! session runs a statement that contains binary data, and `performance_schema` can be turned off.

use sqlx::mysql::MySqlRow;
use sqlx::{MySqlConnection, Row as _};

/// A session that the connected user is allowed to see.
pub(crate) struct MysqlSession {
    pub id: u64,
    pub user: String,
    pub host: String,
    /// Empty if the session has not selected a database.
    pub database: String,
    pub state: String,
    /// The first 100 characters of the running statement, or an empty string if the session is idle.
    pub statement: String,
}

pub(crate) async fn list_sessions(connection: &mut MySqlConnection) -> sqlx::Result<Vec<MysqlSession>> {
    sqlx::raw_sql("SHOW PROCESSLIST").fetch_all(connection).await?.iter().map(parse_row).collect()
}

/// Lists the other sessions that have selected the same database as `connection`.
pub(crate) async fn list_neighbours(connection: &mut MySqlConnection) -> sqlx::Result<Vec<MysqlSession>> {
    let mut sessions = list_sessions(connection).await?;
    let own = sqlx::raw_sql("SELECT CONNECTION_ID(), DATABASE()").fetch_one(connection).await?;
    let id: u64 = own.try_get_unchecked(0)?;
    let database = text(&own, 1)?;

    sessions.retain(|session| session.id != id && session.database == database);
    Ok(sessions)
}

fn parse_row(row: &MySqlRow) -> sqlx::Result<MysqlSession> {
    Ok(MysqlSession {
        id: row.try_get_unchecked(0)?,
        user: text(row, 1)?,
        host: text(row, 2)?,
        database: text(row, 3)?,
        state: text(row, 6)?,
        statement: text(row, 7)?,
    })
}

fn text(row: &MySqlRow, column: usize) -> sqlx::Result<String> {
    let bytes: Option<&[u8]> = row.try_get_unchecked(column)?;
    Ok(String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned())
}
