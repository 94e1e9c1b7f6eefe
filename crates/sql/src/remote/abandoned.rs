//! Terminates the database sessions that this server has abandoned, for example after a timeout.
//!
//! Closing a connection does not stop its statement, so every timeout would otherwise leave one more session behind. A
//! session that cannot be terminated counts against the connection limit, and no new write is sent until it is gone.

use std::time::Duration;

use parking_lot::Mutex;
use sqlx::{AssertSqlSafe, Executor as _, Row as _};
use tokio::sync::OwnedSemaphorePermit;

use super::connection::DbConnection;
use super::process_list::list_sessions;
use super::session::DbSession;

/// How many times to check for a terminated session, because it usually takes a moment to disappear.
const MAX_CHECKS: u32 = 4;
const CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// The number of abandoned sessions that are tracked. Beyond that, the oldest session is forgotten.
const MAX_SESSIONS: usize = 16;

/// What an abandoned session is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SessionState {
    Gone,
    Running,
    /// The session's commit is waiting for a synchronous standby. Terminating the session would make that commit
    /// visible although no standby has it, so the session is left alone.
    WaitingForStandby,
}

struct AbandonedSession {
    tag: String,
    host: usize,
    permit: Option<OwnedSemaphorePermit>,
}

/// The sessions whose connections were dropped, but which may still be running a statement in the database.
pub(super) struct AbandonedSessions {
    sessions: Mutex<Vec<AbandonedSession>>,
    connection_limit: usize,
}

impl AbandonedSessions {
    pub(super) fn new(connection_limit: usize) -> Self {
        Self { sessions: Mutex::default(), connection_limit }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sessions.lock().is_empty()
    }

    /// Closes a connection and records its session. The session keeps its share of the connection limit if possible.
    pub(super) fn add(&self, connection: DbSession, permit: OwnedSemaphorePermit) {
        let mut sessions = self.sessions.lock();
        if sessions.len() == MAX_SESSIONS {
            sessions.remove(0);
        }
        // One connection must stay available to terminate the sessions.
        let held = sessions.iter().filter(|session| session.permit.is_some()).count();
        let keeps_permit = held + 1 < self.connection_limit;
        let permit = keeps_permit.then_some(permit);
        sessions.push(AbandonedSession { tag: connection.tag, host: connection.host, permit });
    }

    /// Terminates the abandoned sessions through `connection`, and returns the worst state that any of them is still
    /// in.
    pub(super) async fn terminate(&self, connection: &mut DbSession, is_pooled: bool) -> sqlx::Result<SessionState> {
        // Sessions on a former primary no longer matter.
        self.sessions.lock().retain(|session| session.host == connection.host);
        let mut worst = SessionState::Gone;
        for _ in 0..MAX_CHECKS {
            worst = SessionState::Gone;
            let tags: Vec<String> = self.sessions.lock().iter().map(|session| session.tag.clone()).collect();
            for tag in tags {
                let state = match end_session(&mut connection.open, &tag, is_pooled).await {
                    // This user may not list or terminate sessions. The database's own timeouts still apply.
                    Err(sqlx::Error::Database(_)) => SessionState::Gone,
                    state => state?,
                };
                if state == SessionState::Gone {
                    self.sessions.lock().retain(|session| session.tag != tag);
                }
                worst = worst.max(state);
            }
            if worst != SessionState::Running {
                break;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        Ok(worst)
    }
}

/// Terminates the session whose statements start with `tag`, and returns what it was doing.
async fn end_session(open: &mut DbConnection, tag: &str, is_pooled: bool) -> sqlx::Result<SessionState> {
    let raw = |text: String| sqlx::raw_sql(AssertSqlSafe(text));
    match open {
        DbConnection::Postgres(connection) => {
            // An idle session behind a pooler belongs to the pooler.
            let query = format!(
                "SELECT state = 'idle', CASE WHEN wait_event = 'SyncRep' THEN NULL \
                 WHEN state = 'idle' AND {is_pooled} THEN false ELSE pg_terminate_backend(pid) END IS NULL \
                 FROM pg_stat_activity WHERE query LIKE '{tag}%'"
            );

            let mut worst = SessionState::Gone;
            for row in (&mut **connection).fetch_all(raw(query)).await? {
                let is_idle: Option<bool> = row.try_get(0)?;
                let waits_for_standby: bool = row.try_get(1)?;
                if waits_for_standby {
                    worst = SessionState::WaitingForStandby;
                } else if is_idle != Some(true) {
                    worst = worst.max(SessionState::Running);
                }
            }
            Ok(worst)
        }
        // An idle session has no statement to find it by, but `wait_timeout` ends it.
        DbConnection::Mysql(connection) => {
            let sessions = list_sessions(connection).await?;
            let Some(session) = sessions.iter().find(|session| session.statement.starts_with(tag)) else {
                return Ok(SessionState::Gone);
            };
            if session.state.to_lowercase().contains("semi-sync") {
                return Ok(SessionState::WaitingForStandby);
            }

            (&mut **connection).execute(raw(format!("KILL {}", session.id))).await?;
            Ok(SessionState::Running)
        }
    }
}
