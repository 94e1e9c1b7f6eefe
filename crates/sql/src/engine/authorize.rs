//! Checks the permissions of calls that do not go through a write batch, and commits changes to users and roles.
//!
//! On a shared database, the local copy of the users and roles may be slightly out of date. A call is therefore only
//! refused after the copy has caught up.

use std::sync::Arc;
use std::time::Duration;

use super::error::EngineError;
use super::handle::Engine;
use super::lease_store::LeaseStore;
use crate::api::proto::ResponseHeader;
use crate::auth::AuthError;
use crate::auth::access::{Caller, CallerPermissions};
use crate::auth::change::AuthChange;
use crate::auth::table::AuthTable;

/// How long a permission check waits for the shared database before it relies on the local copy.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

type Verdict = Result<(), AuthError>;

impl Engine {
    /// Returns the users and roles as of the newest durable batch.
    pub(crate) fn auth_table(&self) -> Arc<AuthTable> {
        self.shared.auth.read().clone()
    }

    /// Checks a caller against the local copy, without waiting for the shared database.
    pub(crate) fn authorize_locally(
        &self,
        caller: &Caller,
        require: impl Fn(CallerPermissions<'_>) -> Verdict,
    ) -> Verdict {
        let table = self.shared.auth.read();
        match table.access(caller)? {
            CallerPermissions::Full => Ok(()),
            access => require(access),
        }
    }

    /// Checks a caller like [`Self::authorize_locally`], for permissions that depend on the keys of leases.
    pub(crate) fn authorize_leases(
        &self,
        caller: &Caller,
        require: impl Fn(CallerPermissions<'_>, &LeaseStore) -> Verdict,
    ) -> Verdict {
        self.authorize_locally(caller, |access| require(access, &self.shared.leases()))
    }

    /// Checks a caller for a call that may see slightly stale data, such as a serializable read. It only queries the
    /// shared database before a refusal.
    pub(crate) async fn authorize_stale(
        &self,
        caller: &Caller,
        require: impl Fn(CallerPermissions<'_>) -> Verdict,
    ) -> Verdict {
        match self.authorize_locally(caller, &require) {
            // No change to the users can help these callers, so an unauthenticated client causes no query.
            Err(_) if !matches!(caller, Caller::Anonymous | Caller::InvalidToken | Caller::Rejected(_)) => {
                self.authorize(caller, require).await
            }
            verdict => verdict,
        }
    }

    /// Checks a caller against the newest users and roles.
    pub(crate) async fn authorize(
        &self,
        caller: &Caller,
        require: impl Fn(CallerPermissions<'_>) -> Verdict,
    ) -> Verdict {
        self.catch_up_for(caller).await;
        self.authorize_locally(caller, require)
    }

    /// Brings the local copy up to date if that could change the caller's permissions. If the shared database is
    /// unavailable, later checks use the local copy, as an etcd member without a quorum does.
    pub(crate) async fn catch_up_for(&self, caller: &Caller) {
        // Once a user exists, another server may enable authentication at any moment.
        let has_users = !self.shared.auth.read().users.is_empty();
        if has_users && !caller.is_always_permitted() && self.database_outage().is_none() {
            let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, self.read_barrier()).await;
        }
    }

    /// Commits a change to the users and roles, which requires the role `root`.
    pub(crate) async fn change_auth(&self, caller: Caller, change: AuthChange) -> Result<ResponseHeader, EngineError> {
        // An earlier version would stop when it reads the journal entry.
        let outdated = self.servers().into_iter().flatten().filter(|server| !server.facts.supports_auth);
        let outdated = outdated.map(|server| server.facts.name).collect::<Vec<_>>().join(", ");
        self.write(move |batch| {
            batch.auth.access(&caller)?.require_root()?;
            let writes = change.plan(&batch.auth)?;
            if !writes.is_empty() && !outdated.is_empty() {
                return Err(AuthError::OutdatedServers(outdated.clone()).into());
            }
            writes.iter().try_for_each(|write| batch.set_pair(write.as_pair()))?;
            Ok(batch.current_header())
        })
        .await
    }
}
