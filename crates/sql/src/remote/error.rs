//! The errors of a shared database, and their classification.

use quorate_base::error::diagnostic;
use quorate_plan::command::{CliInvocation, service};

/// The reason why the shared database cannot be used. `place` and most unnamed fields hold the database's address.
#[derive(Debug, thiserror::Error)]
pub enum DatabaseError {
    /// The connection could not be established, or was lost.
    #[error("the database at {place} is unreachable: {why}")]
    Unreachable { place: String, why: String },
    /// A connection attempt or a statement timed out.
    #[error("the database at {0} did not respond")]
    Silent(String),
    /// The database rejected the login or a statement.
    #[error("the database at {place} rejected the request: {why}")]
    Refused { place: String, why: String },
    /// The database, a schema or a privilege is missing, or the server rejects a parameter. `next` is the exact remedy.
    #[error("the database at {place} cannot be used: {why}")]
    Misconfigured { place: String, why: String, next: String },
    /// The TLS setup failed. This is retried like an outage, because the database may get a new certificate at any
    /// time.
    #[error("cannot set up TLS with the database at {place}: {why}")]
    Tls { place: String, why: String, next: String },
    #[error("the database at {0} is read-only, because it is a standby or is configured that way")]
    ReadOnly(String),
    /// A prepared statement disappeared between transactions, which reveals a connection pooler.
    #[error("the database at {0} is behind a connection pooler")]
    Pooled(String),
    #[error("the database at {0} is full")]
    Full(String),
    #[error("quorate's tables are missing from the database at {0}")]
    Unprepared(String),
    /// A deadlock, a serialization failure, or another lost race. Nothing was changed.
    #[error("a transaction in the database at {0} conflicted with another transaction")]
    Conflict(String),
    #[error("another session holds a lock on quorate's tables in the database at {0}")]
    Locked(String),
    #[error("commits are not completing in the database at {0}")]
    CommitHangs(String),
    #[error("the database at {0} is waiting for a synchronous standby and cannot commit")]
    NoStandby(String),
    #[error("the database at {place} is not supported: {why}")]
    Unsupported { place: String, why: String, remedy: String },
    #[error("the checkpoint of the data in the database at {0} is damaged")]
    DamagedImage(String),
    #[error("the database at {0} has a `kine` table, so it belongs to k3s or RKE2")]
    OfKine(String),
    #[error(
        "the database at {place} lacks this server's last change: this server is at entry {known}, but the database \
         is at entry {newest}"
    )]
    WentBack { place: String, known: i64, newest: i64 },
    /// A former primary has come back after a failover.
    #[error("the databases at {0} and {1} both accept writes, and have different data")]
    TwoPrimaries(String, String),
    #[error("the server at {0} has the same member ID, so one data directory is a copy of the other")]
    Cloned(String),
    #[error("the database has data that cannot be read")]
    Malformed(#[from] super::entry::MalformedEntry),
    /// The local copy is so old that the journal entries after it have been trimmed.
    #[error("this server needs the journal entries after {0}, but they have been trimmed from the database")]
    Trimmed(i64),
}

diagnostic! { DatabaseError {
    Self::Unreachable { .. } | Self::Silent(_) => DatabaseUnreachable(
        "check that the database is running and that datastore-endpoint is correct"
    ),
    Self::Pooled(_) => DatabaseUnreachable(
        "try again, because quorate adapts to a pooler once it has detected it. If the error persists, set the pooler \
         to session or transaction mode, or point datastore-endpoint directly to the database"
    ),
    Self::Refused { .. } => DatabaseRefused(
        "check the user and password in datastore-endpoint, and the user's permissions"
    ),
    Self::Misconfigured { next, .. } => DatabaseRefused("{next}"),
    Self::Tls { next, .. } => DatabaseUnreachable("{next}"),
    Self::ReadOnly(_) => DatabaseRefused("make the database writable, or point datastore-endpoint to the primary"),
    Self::Full(_) => NoSpace("free up disk space on the database server"),
    Self::Unprepared(_) => DatabaseMissing(
        "if a dump is being loaded, wait for it to finish. If the tables were dropped, restart this server to see the \
         recovery options: systemctl restart quorate-server"
    ),
    Self::TwoPrimaries(behind, _) => DatabaseRefused(
        "stop the former primary, or remove it from datastore-endpoint. The host with fewer writes is {behind}"
    ),
    Self::Conflict(_) => DatabaseUnreachable("try again"),
    Self::Locked(_) => DatabaseUnreachable(
        "find the session and terminate it; see pg_locks in PostgreSQL, or SHOW PROCESSLIST in MySQL"
    ),
    Self::CommitHangs(_) => DatabaseUnreachable("check the database's disk space, locks and synchronous standbys"),
    Self::NoStandby(_) => DatabaseUnreachable(
        "if a standby has been promoted, stop this former primary. Otherwise, start the standby, or remove it from the \
         database's list of synchronous standbys"
    ),
    Self::Unsupported { remedy, .. } => DatastoreUnfit("{remedy}"),
    Self::DamagedImage(_) => DatabaseDamaged(
        "start any server that still has its local copy, so that it stores a new checkpoint. If no server has a \
         local copy, restore the newest backup: quorate restore @latest"
    ),
    Self::OfKine(_) => DatastoreUnfit(
        "set datastore-endpoint to another database, because quorate never shares a database with kine. To \
         copy kine's keys to the new database, then run: quorate datastore migrate --from KINE_ENDPOINT"
    ),
    Self::WentBack { .. } => DatabaseWentBack(recovery_options(&CliInvocation::default())),
    Self::Cloned(_) => MemberCloned(
        "on the cloned server, move the data directory aside, set a unique node-name, and start the server with the \
         token"
    ),
    Self::Malformed(_) => DataUnreadable("run the version of quorate that wrote the data"),
    Self::Trimmed(_) => DatabaseMissing("restart the server, so that it fetches a new local copy"),
}}

/// Describes the operator's options when the database lacks changes that this server has. The text spans several
/// indented lines, so that the two opposite remedies cannot be confused.
#[must_use]
pub fn recovery_options(invocation: &CliInvocation) -> String {
    let start = service("start");
    format!(
        "check that datastore-endpoint points to the right database.\n    \
         If it does, the database was restored or emptied, or a standby that was\n    \
         behind took over. Choose which data to keep.\n    \
         If another server is still serving, or you loaded a dump on purpose, keep\n    \
         the database's data. Run this on each server that has stopped:\n      \
         {} && {start}\n    \
         If all servers have stopped, keep their data. Run this on the server that\n    \
         is at the highest entry:\n      \
         {} && {start}",
        invocation.server("--rejoin"),
        invocation.server("--cluster-reset"),
    )
}

impl DatabaseError {
    /// Checks whether a retry may succeed.
    #[must_use]
    pub const fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Unreachable { .. }
                | Self::Tls { .. }
                | Self::Silent(_)
                | Self::Pooled(_)
                | Self::ReadOnly(_)
                | Self::Full(_)
                | Self::Unprepared(_)
                | Self::Conflict(_)
                | Self::Locked(_)
                | Self::CommitHangs(_)
                | Self::NoStandby(_)
                | Self::DamagedImage(_)
                | Self::TwoPrimaries(..)
        )
    }

    /// Checks whether a running server can no longer use its local copy. A running server retries after any other
    /// error, even a rejection, because PostgreSQL with a full disk rejects new connections without a specific code.
    #[must_use]
    pub(crate) const fn invalidates_copy(&self) -> bool {
        matches!(self, Self::WentBack { .. } | Self::Malformed(_) | Self::Trimmed(_))
    }

    /// Checks whether the operation is known to have had no effect, because the database rejected it or it was never
    /// sent.
    #[must_use]
    pub(crate) const fn had_no_effect(&self) -> bool {
        matches!(
            self,
            Self::Refused { .. }
                | Self::Misconfigured { .. }
                | Self::ReadOnly(_)
                | Self::Full(_)
                | Self::Pooled(_)
                | Self::Unprepared(_)
                | Self::Conflict(_)
                | Self::Locked(_)
                | Self::CommitHangs(_)
                | Self::NoStandby(_)
        )
    }

    /// Checks whether a commit may be waiting for a standby, which is how a deposed primary behaves.
    #[must_use]
    pub(crate) const fn may_be_deposed(&self) -> bool {
        matches!(self, Self::Silent(_) | Self::CommitHangs(_) | Self::NoStandby(_))
    }

    /// Checks whether a restart would fail in the same way until an operator intervenes.
    #[must_use]
    pub(crate) const fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::OfKine(_) | Self::Unsupported { .. } | Self::WentBack { .. } | Self::Malformed(_) | Self::Cloned(_)
        )
    }
}

/// Classifies a driver error from the database at `place` by its SQLSTATE or MySQL error number.
pub(crate) fn classify_error(place: &str, source: &sqlx::Error) -> DatabaseError {
    let place = place.to_owned();
    // Use the inner message, without the prefix that sqlx adds.
    let why = match source {
        sqlx::Error::Io(error) => error.to_string(),
        sqlx::Error::Database(error) => error.message().to_owned(),
        other => other.to_string(),
    };
    let Some(code) = source.as_database_error().map(|error| error.code().unwrap_or_default().into_owned()) else {
        return DatabaseError::Unreachable { place, why };
    };

    // The SQLSTATE codes are from appendix A of PostgreSQL's manual. MySQL identifies most errors by its own numbers.
    let number = source
        .as_database_error()
        .and_then(|error| error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>())
        .map(sqlx::mysql::MySqlDatabaseError::number);
    let constraint = source.as_database_error().and_then(|error| error.constraint());

    match (code.as_str(), number) {
        // disk_full; ER_DISK_FULL, ER_RECORD_FILE_FULL.
        ("53100", _) | (_, Some(1021 | 1114)) => DatabaseError::Full(place),
        // read_only_sql_transaction; ER_OPTION_PREVENTS_STATEMENT, ER_READ_ONLY_MODE.
        ("25006", _) | (_, Some(1290 | 1836)) => DatabaseError::ReadOnly(place),
        // undefined_table; ER_NO_SUCH_TABLE.
        ("42P01", _) | (_, Some(1146)) => DatabaseError::Unprepared(place),
        // invalid_sql_statement_name, duplicate_prepared_statement.
        ("26000" | "42P05", None) => DatabaseError::Pooled(place),
        // serialization_failure, deadlock_detected; ER_LOCK_DEADLOCK (also Galera),
        // ER_TRANSACTION_ROLLBACK_DURING_COMMIT.
        // duplicate_table and duplicate_object mean that two servers have created a table at the same time.
        ("40001" | "40P01" | "42P07" | "42710", None) | (_, Some(1213 | 3101)) => DatabaseError::Conflict(place),
        // So does a unique_violation in PostgreSQL's own catalog.
        ("23505", None) if constraint.is_some_and(|name| name.starts_with("pg_")) => DatabaseError::Conflict(place),
        // lock_not_available; ER_LOCK_WAIT_TIMEOUT.
        ("55P03", None) | (_, Some(1205)) => DatabaseError::Locked(place),
        // Connection exceptions, too many connections, shutting down or starting, and a transaction that was idle too
        // long.
        (code, None) if ["08", "53", "57", "40", "25P03"].iter().any(|class| code.starts_with(class)) => {
            DatabaseError::Unreachable { place, why }
        }
        // Too many connections, shutdown, a per-user limit, Galera not ready, and a session that was killed or timed
        // out.
        (_, Some(1040 | 1053 | 1203 | 1226 | 1047 | 1317 | 1927 | 4031)) => DatabaseError::Unreachable { place, why },
        _ => DatabaseError::Refused { place, why },
    }
}
