//! Renews leases, and revokes the leases that have expired.
//!
//! On a shared database, a renewal is a write, so it can be delayed by the database or by the server that received it.
//! Before a server expires a lease, it therefore appends an entry, which shows that appends work. It then waits until
//! every live server has published a heartbeat that is newer than that entry. Such a heartbeat lists the renewals that
//! its server has received but not committed (`renewal_tracker`), and those leases are extended.

use std::time::{Duration, Instant};

use quorate_base::backoff::Backoff;
use quorate_base::clock;

use super::batch::{EXPIRY_KEY, WriteBatch};
use super::error::EngineError;
use super::handle::Engine;
use super::lease_store::{RenewalOutcome, ttl_duration};
use super::replica::ReplicaState;
use crate::api::proto::{LeaseGrantRequest, LeaseGrantResponse};
use crate::auth::access::{Caller, KeyOperation};
use crate::remote::servers::{RenewalReport, ServerMetadata};
use crate::remote::tables::{DatabaseTables, ServerRow};

/// How often the engine checks for expired leases (etcd `lessor.go`, `runLoop`).
const EXPIRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long a server that is not the leader waits before it revokes an expired lease itself.
const FOLLOWER_EXPIRY_DELAY: Duration = Duration::from_secs(3);
/// How long a round waits for the other servers' heartbeats. A silent server leaves the member list sooner than that.
const REPORT_TIMEOUT: Duration = Duration::from_secs(20);
/// The first pause between two reads of the heartbeats. It doubles up to `EXPIRY_INTERVAL`.
const MIN_REPORT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A renewal in flight. If it is dropped without a result, it counts as failed.
struct PendingRenewal<'r> {
    following: &'r ReplicaState,
    id: i64,
    begun: Instant,
    committed: Option<Duration>,
}

impl<'r> PendingRenewal<'r> {
    fn begin(following: &'r ReplicaState, id: i64, ttl: Option<Duration>) -> Self {
        let begun = clock::monotonic();
        following.renewals.lock().begin(id, ttl, begun);
        Self { following, id, begun, committed: None }
    }

    fn commit(mut self, ttl: i64) {
        self.committed = Some(ttl_duration(ttl));
    }
}

impl Drop for PendingRenewal<'_> {
    fn drop(&mut self) {
        self.following.renewals.lock().end(self.id, self.begun, self.committed, clock::monotonic());
    }
}

impl Engine {
    /// Grants a lease.
    pub(crate) async fn grant(
        &self,
        caller: &Caller,
        request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, EngineError> {
        let begun = clock::monotonic();
        let response = self.commit_grant(caller, request).await?;
        if let Some(following) = &self.shared.following {
            // The client cannot renew the lease before it has this response, which may be much later than the commit.
            let mut renewal = PendingRenewal::begin(following, response.id, None);
            renewal.begun = begun;
            renewal.commit(response.ttl);
        }
        Ok(response)
    }

    /// Renews a lease. Returns its TTL in seconds, or 0 if the lease no longer exists.
    pub(crate) async fn keep_alive(&self, caller: &Caller, id: i64) -> Result<i64, EngineError> {
        const MAX_ATTEMPTS: u32 = 500;
        let permitted =
            self.authorize_leases(caller, |access, leases| access.require_lease(KeyOperation::Write, leases, id));
        if let Some(following) = &self.shared.following {
            let ttl = self.shared.leases().get(id).map(|lease| ttl_duration(lease.ttl));
            // The commit checks the permissions again, because the local copy may be out of date.
            let renewal = permitted.is_ok().then(|| PendingRenewal::begin(following, id, ttl));
            let ttl = self.commit_renewal(caller, id).await?;
            if let Some(renewal) = renewal {
                renewal.commit(ttl);
            }
            return Ok(ttl);
        }
        permitted?;
        for _ in 0..MAX_ATTEMPTS {
            let renewal = self.shared.leases().renew(id, clock::monotonic());
            match renewal {
                RenewalOutcome::Renewed(ttl) => return Ok(ttl),
                RenewalOutcome::Unknown => return Ok(0),
                // Wait for the revocation, so that the client never sees the lease gone while its keys still exist.
                RenewalOutcome::Ending => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
        Err(EngineError::TimedOut)
    }

    /// Revokes leases as they expire. Never returns.
    pub(super) async fn expire_leases(&self) {
        let mut tables = self.shared.following.as_ref().map(|following| following.database.clone().tables());
        loop {
            tokio::time::sleep(EXPIRY_INTERVAL).await;
            let now = clock::monotonic();
            let due = if self.is_leader() { Some(now) } else { now.checked_sub(FOLLOWER_EXPIRY_DELAY) };
            let Some(due) = due.filter(|due| self.leader() != 0 && self.shared.leases().has_expired(*due)) else {
                continue;
            };
            if let Some((following, tables)) = self.shared.following.as_ref().zip(tables.as_mut())
                && !self.apply_uncommitted_renewals(following, &mut **tables).await.unwrap_or(false)
            {
                continue;
            }
            // A lease that has expired after `due` must wait for the next round, because the reports do not cover it.
            let expired = self.shared.leases().expired(due);
            if !expired.is_empty() {
                // If this fails, the next round finds the same leases.
                let _ = self.write(move |batch| expired.iter().try_for_each(|id| batch.expire(*id, due))).await;
            }
        }
    }

    /// Extends the leases whose renewals are held up on any server. Returns false unless all live servers have reported
    /// them.
    async fn apply_uncommitted_renewals(
        &self,
        following: &ReplicaState,
        tables: &mut dyn DatabaseTables,
    ) -> Result<bool, EngineError> {
        let announce = |batch: &mut WriteBatch<'_>| {
            batch.annotate(EXPIRY_KEY, b"");
            Ok(batch.next_seq())
        };
        let announced = self.write(announce).await?;

        let begun = clock::monotonic();
        let mut backoff = Backoff::new(MIN_REPORT_POLL_INTERVAL, EXPIRY_INTERVAL);
        while begun.elapsed() < REPORT_TIMEOUT {
            let reports = self.reports_of_others(following, tables.servers().await?);
            if reports.iter().all(|report| report.as_of >= announced) {
                let own = following.uncommitted_renewals();
                let mut leases = self.shared.leases();
                let now = clock::monotonic();
                for (id, millis) in reports.into_iter().flat_map(|report| report.remaining).chain(own) {
                    leases.extend_to(id, Duration::from_millis(millis), now);
                }
                return Ok(true);
            }
            backoff.wait().await;
        }

        Ok(false)
    }

    /// Returns the reports of the other running servers, except those whose version makes none.
    fn reports_of_others(&self, following: &ReplicaState, rows: Vec<ServerRow>) -> Vec<RenewalReport> {
        let observer = following.observer.lock();
        let is_running = |row: &ServerRow| row.id != self.identity().member_id && !observer.is_gone(row);
        let facts = rows.into_iter().filter(is_running).map(|row| serde_json::from_slice::<ServerMetadata>(&row.facts));
        facts
            .flatten()
            .filter(|facts| facts.cluster == self.identity().cluster_id)
            .filter_map(|facts| facts.renewals)
            .collect()
    }
}
