//! Opens a connection to PostgreSQL.

use sqlx::postgres::PgConnection;
use sqlx::{AssertSqlSafe, Row as _};

use super::login_error::LoginError;
use super::postgres_login::PostgresLogin;
use super::target::ConnectTarget;
use crate::remote::error::{DatabaseError, classify_error};

/// A setting that detects a connection pooler. PostgreSQL accepts a setting with a dot from any user, whereas a pooler
/// rejects unknown settings at the start of a connection.
const UNKNOWN_TO_POOLERS: (&str, &str) = ("quorate.direct", "1");

// SQLSTATE codes, from appendix A of PostgreSQL's manual.

/// `protocol_violation` from PgBouncer, and `feature_not_supported` from RDS Proxy.
const REFUSED_BY_POOLER: [&str; 2] = ["08P01", "0A000"];
const NO_SUCH_DATABASE: &str = "3D000";
/// PgBouncer reports a missing database as `protocol_violation`, which has other causes too.
const MAYBE_NO_SUCH_DATABASE: [&str; 2] = [NO_SUCH_DATABASE, "08P01"];
/// `duplicate_database` and `unique_violation`: another server has just created the database.
const CREATED_BY_ANOTHER: [&str; 2] = ["42P04", "23505"];
/// The codes for an unknown name, an invalid value, a setting that cannot be changed, an invalid name, and a syntax
/// error in `options`.
const BAD_SETTING: [&str; 5] = ["42704", "22023", "55P02", "42602", "42601"];
const INSUFFICIENT_PRIVILEGE: [&str; 1] = ["42501"];

/// A connection to PostgreSQL that has passed all checks.
pub(super) struct PostgresConnection {
    pub connection: PgConnection,
    /// Whether a pooler such as PgBouncer is known to be between this server and the database.
    pub is_pooled: bool,
}

/// Logs in, detects a pooler, creates the database if it is missing, and checks that the user can write to it.
pub(super) async fn open(target: &ConnectTarget<'_>) -> Result<PostgresConnection, DatabaseError> {
    let endpoint = target.endpoint;
    let login = PostgresLogin { target, database: &endpoint.database, settings: &endpoint.settings };
    let mut with_probe = endpoint.settings.clone();
    with_probe.push((UNKNOWN_TO_POOLERS.0.to_owned(), UNKNOWN_TO_POOLERS.1.to_owned()));
    let mut first = PostgresLogin { settings: &with_probe, ..login }.run().await;
    let is_pooled = first.as_ref().is_err_and(|failure| failure.has_state(&REFUSED_BY_POOLER));
    if is_pooled {
        first = login.run().await;
    }
    let mut connection = match first {
        Ok(connection) => connection,
        Err(failure) if failure.has_state(&MAYBE_NO_SUCH_DATABASE) => create_database(&login, failure).await?,
        Err(failure) => return Err(explain_login_error(target, failure)),
    };
    check_writable(target, &mut connection).await?;
    check_privileges(target, &mut connection).await?;
    Ok(PostgresConnection { connection, is_pooled })
}

/// Logs in to a database that must already exist.
pub(super) async fn open_existing(target: &ConnectTarget<'_>) -> Result<PgConnection, DatabaseError> {
    let login = PostgresLogin { target, database: &target.endpoint.database, settings: &target.endpoint.settings };
    login.run().await.map_err(|failure| explain_login_error(target, failure))
}

/// Creates the database and connects to it. `missing` is the failure of the first attempt to connect.
async fn create_database(login: &PostgresLogin<'_>, missing: LoginError) -> Result<PgConnection, DatabaseError> {
    let target = login.target;
    let name = quote_identifier(login.database);
    let cannot_create = |failure: LoginError| match failure.server_message() {
        // Other errors, such as a standby or a shutdown, are not solved by creating the database by hand.
        Some(message) if failure.has_state(&["42501", "28000", "28P01", NO_SUCH_DATABASE]) => target.misconfigured(
            format!("the database {name} does not exist, and quorate cannot create it: {message}"),
            format!(
                "as an administrator, run: CREATE DATABASE {name} OWNER {};",
                quote_identifier(&target.endpoint.user)
            ),
        ),
        _ => explain_login_error(target, failure),
    };

    let mut of_system = match (PostgresLogin { database: "postgres", ..*login }).run().await {
        Ok(connection) => connection,
        Err(failure) if missing.has_state(&[NO_SUCH_DATABASE]) => return Err(cannot_create(failure)),
        Err(_) => return Err(explain_login_error(target, missing)),
    };

    let created = sqlx::raw_sql(AssertSqlSafe(format!("CREATE DATABASE {name}"))).execute(&mut of_system).await;
    drop(of_system);

    // After the failed login, PgBouncer makes clients wait until it tries again (`server_login_retry`, 15 s).
    match (login.run().await, created.map_err(LoginError::from)) {
        (Ok(connection), _) => Ok(connection),
        (Err(_), Err(failure)) if !failure.has_state(&CREATED_BY_ANOTHER) => Err(cannot_create(failure)),
        (Err(failure), _) => Err(explain_login_error(target, failure)),
    }
}

fn explain_login_error(target: &ConnectTarget<'_>, failure: LoginError) -> DatabaseError {
    let endpoint = target.endpoint;
    let has_settings = !endpoint.settings.is_empty() || endpoint.options.server_arguments.is_some();
    let grant = format!(
        "GRANT CONNECT ON DATABASE {} TO {};",
        quote_identifier(&endpoint.database),
        quote_identifier(&endpoint.user)
    );
    let next = match (has_settings, failure.has_state(&INSUFFICIENT_PRIVILEGE)) {
        (true, true) => format!("remove the setting from datastore-endpoint, or as an administrator, run: {grant}"),
        (false, true) => format!("as an administrator, run: {grant}"),
        (true, false) if failure.has_state(&BAD_SETTING) => {
            "correct or remove this setting in datastore-endpoint or PGOPTIONS".to_owned()
        }
        _ => return failure.explain(target),
    };
    target.misconfigured(failure.server_message().unwrap_or_default(), next)
}

async fn check_writable(target: &ConnectTarget<'_>, connection: &mut PgConnection) -> Result<(), DatabaseError> {
    const IS_READ_ONLY: &str = "SELECT pg_is_in_recovery() OR current_setting('transaction_read_only') = 'on'";
    let row = sqlx::raw_sql(IS_READ_ONLY).fetch_one(connection).await;
    match row.and_then(|row| row.try_get::<bool, _>(0)) {
        Ok(false) => Ok(()),
        Ok(true) => Err(DatabaseError::ReadOnly(target.label.clone())),
        Err(error) => Err(classify_error(&target.label, &error)),
    }
}

/// What the user may do in the schema that holds quorate's tables.
struct Privileges {
    user: String,
    search_path: String,
    /// `None` if the search path names no schema that exists and that the user may use.
    schema: Option<String>,
    may_create: Option<bool>,
    /// `None` if the tables do not exist yet.
    may_read: Option<bool>,
}

/// Reports a missing privilege with the statement that grants it, because PostgreSQL's own message names neither the
/// privilege nor the user.
async fn check_privileges(target: &ConnectTarget<'_>, connection: &mut PgConnection) -> Result<(), DatabaseError> {
    const QUERY: &str = "SELECT current_user::text, current_setting('search_path'), current_schema()::text, \
        has_schema_privilege(current_schema(), 'CREATE'), has_table_privilege(to_regclass('quorate_journal'), 'SELECT')";

    let found = sqlx::raw_sql(QUERY).fetch_one(connection).await.and_then(|row| {
        Ok(Privileges {
            user: row.try_get(0)?,
            search_path: row.try_get(1)?,
            schema: row.try_get(2)?,
            may_create: row.try_get(3)?,
            may_read: row.try_get(4)?,
        })
    });
    let Privileges { user, search_path, schema, may_create, may_read } = match found {
        Ok(privileges) => privileges,
        // The check only improves a message, so a database that lacks these functions is not rejected here.
        Err(sqlx::Error::Database(_) | sqlx::Error::ColumnDecode { .. }) => return Ok(()),
        Err(error) => return Err(classify_error(&target.label, &error)),
    };

    let user = quote_identifier(&user);
    let (why, statement) = match (schema.as_deref().map(quote_identifier), may_read, may_create) {
        (_, Some(true), _) | (_, None, Some(true)) => return Ok(()),
        (Some(schema), Some(false), _) => (
            format!("{user} does not have permission to use quorate's tables"),
            format!("GRANT ALL ON ALL TABLES IN SCHEMA {schema} TO {user};"),
        ),
        (Some(schema), None, _) => (
            format!("{user} does not have permission to create tables in the schema {schema}"),
            format!("GRANT USAGE, CREATE ON SCHEMA {schema} TO {user};"),
        ),
        (None, ..) => {
            // The names in the search path are already quoted where that is needed.
            let mut names = search_path.split(',').map(str::trim);
            let schema = names.find(|name| !matches!(name.trim_matches('"'), "" | "$user")).unwrap_or(&user);
            (
                format!("the search path ({search_path}) has no schema that {user} has permission to use"),
                format!("CREATE SCHEMA IF NOT EXISTS {schema}; GRANT USAGE, CREATE ON SCHEMA {schema} TO {user};"),
            )
        }
    };

    let database = quote_identifier(&target.endpoint.database);
    Err(target
        .misconfigured(why, format!("as an administrator, connect to the database {database} and run: {statement}")))
}

fn quote_identifier(identifier: &str) -> String {
    format!("\"{}\"", identifier.replace('"', "\"\""))
}
