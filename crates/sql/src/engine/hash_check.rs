//! Compares the servers' local copies by HashKV, as a second line of defence against divergence.
//!
//! The leader publishes the hash of its copy with its heartbeat. Each other server hashes its own copy at the same
//! revision and publishes the result, so every server can detect which copies differ from its own.

use std::time::{Duration, Instant};

use quorate_base::clock;
use quorate_base::error::ErrorReport;
use serde::{Deserialize, Serialize};

use super::availability::HEARTBEAT_INTERVAL;
use super::error::EngineError;
use super::handle::Engine;
use super::replica::ReplicaState;
use crate::remote::servers;
use crate::remote::servers::PublishedHash;

const COMPARE_INTERVAL: Duration = Duration::from_secs(300);
/// The time between two rounds is at least this many times the duration of a hash, so hashing takes at most 1% of the
/// time.
const DUTY_CYCLE: u32 = 100;

/// The state of a SQL datastore, as the server reports it to its launcher.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseStatus {
    /// The reason why writes cannot commit, if there is an outage.
    pub trouble: Option<ErrorReport>,
    /// The names of the servers whose data differs from this server's.
    pub differing: Vec<String>,
    /// The client URL of another server that has this server's member ID.
    pub clone_url: Option<String>,
    #[serde(default)]
    pub is_auth_enabled: bool,
}

impl DatabaseStatus {
    /// The route on the metrics port that returns this status.
    pub const PATH: &str = "/quorate/database";
}

/// The last comparison round that this server started as the leader.
struct HashRound {
    /// The IDs of the servers that were live.
    servers: Vec<u64>,
    next_at: Instant,
}

impl Engine {
    /// Returns the status that the launcher polls.
    #[must_use]
    pub(crate) fn database_status(&self) -> DatabaseStatus {
        let trouble = self.database_outage().map(|error| ErrorReport::of(&*error));
        let clone_url = self.shared.following.as_ref().and_then(|following| following.observer.lock().clone_url());
        let differing = self.differing_copies();
        DatabaseStatus { trouble, differing, clone_url, is_auth_enabled: self.auth_table().is_enabled }
    }

    /// Returns the names of the servers whose data differs from this server's.
    pub(super) fn differing_copies(&self) -> Vec<String> {
        servers::with_different_hash(&self.servers().unwrap_or_default(), self.identity().member_id)
    }

    /// Takes part in the hash comparisons. Returns only if the local copy is damaged or deleted.
    pub(super) async fn compare_copies(&self) -> EngineError {
        let Some(following) = &self.shared.following else { return std::future::pending().await };
        let mut round = None;
        let mut answered = None;
        loop {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            // A deleted file stays readable while it is open, so nothing else would detect the deletion.
            if let Err(error) = self.shared.store.check_in_place()
                && self.shared.store.dir().is_dir()
            {
                return error.into();
            }
            let hashed = if self.is_leader() {
                self.lead_round(following, &mut round).await
            } else {
                self.answer_round(following, &mut answered).await
            };
            if let Err(EngineError::Store(error)) = hashed
                && error.is_damaged()
            {
                return EngineError::Store(error);
            }
        }
    }

    /// Publishes a new hash if a round is due or the set of live servers has changed.
    async fn lead_round(&self, following: &ReplicaState, round: &mut Option<HashRound>) -> Result<(), EngineError> {
        let servers: Vec<u64> = following.live.borrow().iter().map(|server| server.id).collect();
        let begun = clock::monotonic();
        if round.as_ref().is_some_and(|last| last.servers == servers && begun < last.next_at) {
            return Ok(());
        }
        self.publish_hash(following, 0).await?;
        let pause = COMPARE_INTERVAL.max(begun.elapsed() * DUTY_CYCLE);
        *round = Some(HashRound { servers, next_at: begun + pause });
        Ok(())
    }

    /// Publishes this server's hash at the leader's revision, once for each hash that the leader publishes.
    async fn answer_round(
        &self,
        following: &ReplicaState,
        answered: &mut Option<PublishedHash>,
    ) -> Result<(), EngineError> {
        let leader = self.leader();
        let asked = following.live.borrow().iter().find(|server| server.id == leader).and_then(|one| one.facts.hash);
        let Some(asked) = asked.filter(|asked| *answered != Some(*asked)) else { return Ok(()) };
        // After another compaction, the hashes can no longer be compared.
        if self.compact_revision() <= asked.compacted {
            self.publish_hash(following, asked.revision).await?;
        }
        *answered = Some(asked);
        Ok(())
    }

    async fn publish_hash(&self, following: &ReplicaState, revision: i64) -> Result<(), EngineError> {
        let found = self.hash_kv(revision).await?;
        let hash = PublishedHash { revision: found.revision, compacted: found.compacted, hash: found.hash };
        let mut own = following.own.lock();
        own.facts.previous_hash = own.facts.hash.replace(hash);
        Ok(())
    }
}
