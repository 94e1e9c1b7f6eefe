//! How a connection to the database is made.

use std::time::Duration;

use sqlx::error::DatabaseError as DatabaseFailure;
use sqlx::mysql::{MySqlConnectOptions, MySqlConnection, MySqlSslMode};
use sqlx::postgres::{PgConnectOptions, PgConnection, PgSslMode};
use sqlx::{AssertSqlSafe, ConnectOptions as _, Connection as _, Row as _};

use super::error::{DatabaseError, of_statement};
use crate::config::datastore::{Encryption, Endpoint, Kind, Place};

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) enum Open {
    Postgres(Box<PgConnection>),
    Mysql(Box<MySqlConnection>),
}

/// SQLSTATE.
fn code_of(error: &sqlx::Error) -> String {
    error.as_database_error().and_then(DatabaseFailure::code).unwrap_or_default().into_owned()
}

/// PostgreSQL takes a setting with a dot from any user. A pooler refuses what it does not know at the start of a connection (PgBouncer,
/// `ignore_startup_parameters`).
const UNKNOWN_TO_POOLERS: (&str, &str) = ("quorate.direct", "1");

/// A connection to a server that can be written to, and whether a pooler is known to be in between. Makes the database if it is missing.
pub(super) async fn connect(endpoint: &Endpoint, number: usize, place: String) -> Result<(Open, bool), DatabaseError> {
    let at = endpoint.places.get(number).cloned().unwrap_or(Place::Host("localhost".into(), 0));
    let failed = |error| of_statement(&place, &error);
    let name = &endpoint.database;
    let mut is_pooled = false;
    let read_only = match endpoint.kind {
        Kind::Postgres => {
            let options = postgres(endpoint, &at);
            let mut first = PgConnection::connect_with(&options.clone().options([UNKNOWN_TO_POOLERS])).await;
            if first.as_ref().is_err_and(|error| code_of(error) == "08P01") {
                is_pooled = true;
                first = PgConnection::connect_with(&options).await;
            }
            let connected = match first {
                // invalid_catalog_name; PgBouncer says it as protocol_violation, which has other reasons, too.
                Err(error) if ["3D000", "08P01"].contains(&&*code_of(&error)) => {
                    let of_system = PgConnection::connect_with(&options.clone().database("postgres")).await;
                    let mut of_system = of_system.map_err(|_| failed(error))?;
                    let create = format!("CREATE DATABASE \"{}\"", name.replace('"', "\"\""));
                    let created = sqlx::raw_sql(AssertSqlSafe(create)).execute(&mut of_system).await;
                    // PgBouncer lets clients wait now, until it tries again (`server_login_retry`, 15 s).
                    match PgConnection::connect_with(&options).await {
                        // Another server may have made it a moment ago: duplicate_database, unique_violation.
                        Err(_)
                            if let Err(error) = created
                                && !["42P04", "23505"].contains(&&*code_of(&error)) =>
                        {
                            return Err(no_database(place, endpoint, &error));
                        }
                        connected => connected,
                    }
                }
                connected => connected,
            };
            let mut connection = connected.map_err(failed)?;
            const CHECK: &str = "SELECT CASE WHEN pg_is_in_recovery() OR current_setting('transaction_read_only') = 'on' THEN 1::bigint ELSE 0::bigint END";
            let row = sqlx::raw_sql(CHECK).fetch_one(&mut connection).await.map_err(failed)?;
            (row.try_get::<i64, _>(0).map_err(failed)?, Open::Postgres(Box::new(connection)))
        }
        Kind::Mysql => {
            let options = mysql(endpoint, &at);
            let connected = match MySqlConnection::connect_with(&options.clone().database(name)).await {
                // ER_BAD_DB_ERROR
                Err(error) if code_of(&error) == "42000" => {
                    let mut of_system = MySqlConnection::connect_with(&options).await.map_err(failed)?;
                    let create = format!("CREATE DATABASE IF NOT EXISTS `{}`", name.replace('`', "``"));
                    if let Err(error) = sqlx::raw_sql(AssertSqlSafe(create)).execute(&mut of_system).await {
                        return Err(no_database(place, endpoint, &error));
                    }
                    MySqlConnection::connect_with(&options.database(name)).await
                }
                connected => connected,
            };
            let mut connection = connected.map_err(failed)?;
            // Whatever the server has by default: `lock_journal` relies on it.
            const ISOLATION: &str = "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ";
            sqlx::raw_sql(ISOLATION).execute(&mut connection).await.map_err(failed)?;
            for (name, value) in &endpoint.settings {
                let set = format!("SET {name} = ?");
                sqlx::query(AssertSqlSafe(set)).bind(value).execute(&mut connection).await.map_err(failed)?;
            }
            let check = "SELECT CAST(@@global.read_only AS SIGNED)";
            let row = sqlx::query(check).fetch_one(&mut connection).await.map_err(failed)?;
            (row.try_get::<i64, _>(0).map_err(failed)?, Open::Mysql(Box::new(connection)))
        }
    };
    match read_only {
        (0, open) => Ok((open, is_pooled)),
        _ => Err(DatabaseError::ReadOnly(place)),
    }
}

fn no_database(place: String, endpoint: &Endpoint, source: &sqlx::Error) -> DatabaseError {
    let why = source.as_database_error().map_or_else(|| source.to_string(), |error| error.message().to_owned());
    let (name, user) = (&endpoint.database, &endpoint.user);
    let why = format!("there is no database `{name}` that `{user}` may use, and it cannot be created: {why}");
    let next = format!("as its administrator: CREATE DATABASE {name}, and give {user} all rights there");
    DatabaseError::Misconfigured { place, why, next }
}

/// The place, the password and the files: both libraries have the same methods for them, but for the CA.
macro_rules! reach {
    ($options:expr, $endpoint:expr, $at:expr, $ca:ident) => {{
        let mut options = match $at {
            Place::Host(host, port) => $options.host(host).port(*port),
            Place::Socket(path) => $options.socket(path),
        };
        if !$endpoint.password.reveal().is_empty() {
            options = options.password($endpoint.password.reveal());
        }
        if let Some(file) = &$endpoint.ca_file {
            options = options.$ca(file);
        }
        if let Some(file) = &$endpoint.cert_file {
            options = options.ssl_client_cert(file);
        }
        if let Some(file) = &$endpoint.key_file {
            options = options.ssl_client_key(file);
        }
        options
    }};
}

fn postgres(endpoint: &Endpoint, at: &Place) -> PgConnectOptions {
    let mut options = PgConnectOptions::new_without_pgpass()
        .username(&endpoint.user)
        .database(&endpoint.database)
        .application_name("quorate")
        // PgBouncer refuses it.
        .extra_float_digits(None)
        .ssl_mode(match endpoint.encryption {
            Encryption::Off => PgSslMode::Disable,
            Encryption::Preferred => PgSslMode::Prefer,
            Encryption::Required => PgSslMode::Require,
            Encryption::Authority => PgSslMode::VerifyCa,
            Encryption::Name => PgSslMode::VerifyFull,
        })
        .disable_statement_logging();
    // PgBouncer refuses the parameter, also without a value.
    if !endpoint.settings.is_empty() {
        options = options.options(endpoint.settings.iter().map(|(name, value)| (name, value)));
    }
    reach!(options, endpoint, at, ssl_root_cert)
}

/// Without the database, which may be missing.
fn mysql(endpoint: &Endpoint, at: &Place) -> MySqlConnectOptions {
    let options = MySqlConnectOptions::new()
        .username(&endpoint.user)
        .ssl_mode(match endpoint.encryption {
            Encryption::Off => MySqlSslMode::Disabled,
            Encryption::Preferred => MySqlSslMode::Preferred,
            Encryption::Required => MySqlSslMode::Required,
            Encryption::Authority => MySqlSslMode::VerifyCa,
            Encryption::Name => MySqlSslMode::VerifyIdentity,
        })
        .disable_statement_logging();
    reach!(options, endpoint, at, ssl_ca)
}
