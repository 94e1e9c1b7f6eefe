//! Applies the session settings that the protocol needs to each new connection, and checks the settings that a session
//! cannot change.

use std::collections::HashMap;
use std::time::Instant;

use sqlx::{AssertSqlSafe, Executor as _, Row as _};

use super::connection::DbConnection;
use super::error::{DatabaseError, classify_error};
use super::tables::DatabaseResult;

/// How long a statement waits for a lock. It is shorter than the client's timeout, so the database gives up first.
const LOCK_TIMEOUT_SECONDS: u32 = 4;
/// How long the database waits for a server that stops responding during a transaction. This limits how long that
/// server can block the other servers.
const SILENCE_TIMEOUT_SECONDS: u32 = 5;
/// The limit on data in one row. It is lowered if MySQL's `max_allowed_packet` requires that.
const MAX_PART_BYTES: usize = 3 << 20;
/// The smallest `max_allowed_packet` that quorate accepts from MySQL.
const MIN_PACKET_BYTES: usize = 256 << 10;

/// Databases that use the same wire protocol but lack the locks that keep a restore from racing with a write. Each pair
/// is a marker in the version string and the product name.
const UNSUPPORTED_PRODUCTS: [(&str, &str); 4] =
    [("CockroachDB", "CockroachDB"), ("-YB-", "YugabyteDB"), ("TiDB", "TiDB"), ("Vitess", "Vitess")];

/// A configured connection.
pub(super) struct DbSession {
    pub(super) open: DbConnection,
    pub(super) settings: SessionSettings,
    /// The comment that starts each statement. It identifies the session in the database's list of sessions.
    pub(super) tag: String,
    /// The index of the connection's host in the endpoint.
    pub(super) host: usize,
    /// When the connection was last returned to the pool, or `None` for a new connection.
    pub(super) idle_since: Option<Instant>,
}

/// The properties of the database that affect how a session must write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SessionSettings {
    /// The limit on bytes in one row.
    pub(super) part_bytes: usize,
    /// Whether PostgreSQL has `synchronous_commit=off`, which quorate must override for its commits to be durable.
    commits_asynchronously: bool,
}

impl SessionSettings {
    /// Returns the SQL that starts a PostgreSQL transaction with the settings that the protocol needs, even behind a
    /// pooler.
    pub(super) fn begin_postgres(self) -> String {
        let durable = if self.commits_asynchronously { "; SET LOCAL synchronous_commit = on" } else { "" };
        format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = '{LOCK_TIMEOUT_SECONDS}s'; \
             SET LOCAL statement_timeout = '60s'; \
             SET LOCAL idle_in_transaction_session_timeout = '{SILENCE_TIMEOUT_SECONDS}s'{durable}"
        )
    }
}

/// The database's settings by name.
type Variables = HashMap<String, String>;

/// The statement that configures a session, and the conclusions drawn from the database's settings.
#[derive(Debug, PartialEq, Eq)]
struct SessionPlan {
    settings: SessionSettings,
    statement: String,
    warnings: Vec<String>,
}

/// The result of configuring a new connection.
pub(super) struct SessionSetup {
    pub(super) settings: SessionSettings,
    /// Warnings about database settings that can lose acknowledged writes.
    pub(super) warnings: Vec<String>,
}

/// Configures a new connection, and checks the database's settings.
pub(super) async fn configure(open: &mut DbConnection, is_pooled: bool, place: &str) -> DatabaseResult<SessionSetup> {
    const POSTGRES: &str = "SELECT 'version', version() \
        UNION ALL SELECT 'fsync', current_setting('fsync', true) \
        UNION ALL SELECT 'synchronous_commit', current_setting('synchronous_commit', true)";
    // A global `sql_select_limit` would also cut off this list.
    const MYSQL: &str = "SET SESSION sql_select_limit = 18446744073709551615; SHOW VARIABLES WHERE Variable_name IN ('version', 'max_allowed_packet', \
        'innodb_flush_log_at_trx_commit', 'log_bin', 'sync_binlog', 'wsrep_on', 'group_replication_single_primary_mode', \
        'max_execution_time', 'max_statement_time')";

    let failed = |error| classify_error(place, &error);
    macro_rules! variables {
        ($connection:expr, $query:expr) => {{
            let rows = (&mut **$connection).fetch_all(sqlx::raw_sql($query)).await.map_err(failed)?;
            let pairs = rows.iter().filter_map(|row| {
                Some((row.try_get_unchecked::<String, _>(0).ok()?, row.try_get_unchecked::<String, _>(1).ok()?))
            });
            pairs.collect::<Variables>()
        }};
    }

    let plan = match open {
        DbConnection::Postgres(connection) => {
            let plan = plan_postgres(&variables!(connection, POSTGRES), place)?;
            // Behind a pooler these would end up in other clients' sessions, so each transaction sets them instead.
            if !is_pooled {
                let statement = sqlx::raw_sql(AssertSqlSafe(plan.statement.clone()));
                (&mut **connection).execute(statement).await.map_err(failed)?;
            }
            plan
        }
        DbConnection::Mysql(connection) => {
            let plan = plan_mysql(&variables!(connection, MYSQL), place)?;
            let statement = sqlx::raw_sql(AssertSqlSafe(plan.statement.clone()));
            (&mut **connection).execute(statement).await.map_err(failed)?;
            plan
        }
    };

    Ok(SessionSetup { settings: plan.settings, warnings: plan.warnings })
}

fn check_product(variables: &Variables, place: &str) -> DatabaseResult<()> {
    let version = variables.get("version").map_or("", String::as_str);
    match UNSUPPORTED_PRODUCTS.iter().find(|(marker, _)| version.contains(marker)) {
        None => Ok(()),
        Some((_, product)) => Err(DatabaseError::Unsupported {
            place: place.to_owned(),
            why: format!("it is {product}, which lacks the locks that quorate relies on"),
            remedy: "use PostgreSQL, MySQL or MariaDB".to_owned(),
        }),
    }
}

fn durability_warning(name: &str, value: &str, safe: &str) -> String {
    format!("the database has {name}={value}, so a crash of its machine can lose acknowledged writes; set it to {safe}")
}

fn plan_postgres(variables: &Variables, place: &str) -> DatabaseResult<SessionPlan> {
    check_product(variables, place)?;
    let is_off = |name| variables.get(name).is_some_and(|value| value == "off");
    let commits_asynchronously = is_off("synchronous_commit");
    let durable = if commits_asynchronously { ", ('synchronous_commit', 'on')" } else { "" };
    // The keep-alives end a session whose machine died in the middle of sending a statement.
    let statement = format!(
        "SELECT set_config(name, value, false) FROM (VALUES ('default_transaction_isolation', 'read committed'), \
         ('lock_timeout', '{LOCK_TIMEOUT_SECONDS}s'), ('statement_timeout', '60s'), ('transaction_timeout', '0'), \
         ('tcp_keepalives_idle', '4'), ('tcp_keepalives_interval', '1'), ('tcp_keepalives_count', '4'), \
         ('tcp_user_timeout', '8s'){durable}) AS wanted (name, value) WHERE current_setting(name, true) IS NOT NULL"
    );
    Ok(SessionPlan {
        settings: SessionSettings { part_bytes: MAX_PART_BYTES, commits_asynchronously },
        statement,
        warnings: is_off("fsync").then(|| durability_warning("fsync", "off", "on")).into_iter().collect(),
    })
}

fn plan_mysql(variables: &Variables, place: &str) -> DatabaseResult<SessionPlan> {
    check_product(variables, place)?;
    let value = |name: &str| variables.get(name).map(String::as_str);
    let packet = value("max_allowed_packet").and_then(|bytes| bytes.parse().ok()).unwrap_or(MIN_PACKET_BYTES);
    if packet < MIN_PACKET_BYTES {
        return Err(DatabaseError::Unsupported {
            place: place.to_owned(),
            why: format!("its max_allowed_packet is {packet}, but quorate needs at least {MIN_PACKET_BYTES}"),
            remedy: "as the database's administrator, run: SET GLOBAL max_allowed_packet = 16777216".to_owned(),
        });
    }

    // REPEATABLE READ makes an append lock the entry that it follows. MySQL has no timeout for idle transactions,
    // so `wait_timeout` serves as one; the pool closes idle connections sooner than that.
    let mut statement = format!(
        "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ; \
         SET SESSION autocommit = 1, completion_type = 0, sql_safe_updates = 0, sql_big_selects = 1, \
         unique_checks = 1, innodb_lock_wait_timeout = {LOCK_TIMEOUT_SECONDS}, \
         lock_wait_timeout = {LOCK_TIMEOUT_SECONDS}, wait_timeout = {SILENCE_TIMEOUT_SECONDS}, \
         net_read_timeout = {SILENCE_TIMEOUT_SECONDS}"
    );
    // With several writable nodes, a read has to wait for the commits of the other nodes.
    for (is_needed, setting) in [
        (value("wsrep_on") == Some("ON"), ", wsrep_sync_wait = 7"),
        (value("group_replication_single_primary_mode") == Some("OFF"), ", group_replication_consistency = 'BEFORE'"),
        (value("max_execution_time").is_some(), ", max_execution_time = 60000"),
        (value("max_statement_time").is_some(), ", max_statement_time = 60"),
    ] {
        if is_needed {
            statement.push_str(setting);
        }
    }

    let mut warnings = Vec::new();
    // MariaDB's 3 also syncs each commit.
    if let Some(unsafe_value @ ("0" | "2")) = value("innodb_flush_log_at_trx_commit") {
        warnings.push(durability_warning("innodb_flush_log_at_trx_commit", unsafe_value, "1"));
    }
    if let Some(interval) = value("sync_binlog").filter(|interval| *interval != "1" && value("log_bin") == Some("ON")) {
        warnings.push(durability_warning("sync_binlog", interval, "1"));
    }

    let settings = SessionSettings { part_bytes: MAX_PART_BYTES.min(packet / 4 * 3), commits_asynchronously: false };
    Ok(SessionPlan { settings, statement, warnings })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(pairs: &[(&str, &str)]) -> Variables {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn rows_fit_into_a_packet() {
        for (packet, expected) in [("67108864", Some(3 << 20)), ("1048576", Some(768 << 10)), ("65536", None)] {
            let plan = plan_mysql(&variables(&[("max_allowed_packet", packet)]), "db");
            assert_eq!(plan.ok().map(|plan| plan.settings.part_bytes), expected, "{packet}");
        }
    }

    #[test]
    fn unsafe_durability_settings_are_named() {
        for (pairs, expected) in [
            (&[("innodb_flush_log_at_trx_commit", "1"), ("log_bin", "OFF"), ("sync_binlog", "0")][..], None),
            (&[("innodb_flush_log_at_trx_commit", "2")], Some("innodb_flush_log_at_trx_commit=2")),
            (&[("log_bin", "ON"), ("sync_binlog", "0")], Some("sync_binlog=0")),
        ] {
            let warnings = plan_mysql(&variables(pairs), "db").unwrap().warnings;
            assert_eq!(warnings.len(), usize::from(expected.is_some()), "{pairs:?}");
            assert!(expected.is_none_or(|name| warnings[0].contains(name)), "{warnings:?}");
        }
        let plan = plan_postgres(&variables(&[("fsync", "off"), ("synchronous_commit", "off")]), "db").unwrap();
        assert!(plan.warnings[0].contains("fsync=off"));
        assert!(plan.statement.contains("synchronous_commit") && plan.settings.commits_asynchronously);
    }

    #[test]
    fn galera_reads_wait_for_other_nodes() {
        let waits = |state| plan_mysql(&variables(&[("wsrep_on", state)]), "db").unwrap().statement.contains("wsrep");
        assert!(waits("ON") && !waits("OFF"));
    }

    #[test]
    fn databases_without_the_needed_locks_are_refused() {
        let version = |text| variables(&[("version", text)]);
        assert!(plan_postgres(&version("CockroachDB CCL v24.1.0"), "db").is_err());
        assert!(plan_mysql(&version("8.0.11-TiDB-v8.1.0"), "db").is_err());
        assert!(plan_postgres(&version("PostgreSQL 18.1 on x86_64"), "db").is_ok());
        assert!(plan_mysql(&version("10.11.6-MariaDB"), "db").is_ok());
    }
}
