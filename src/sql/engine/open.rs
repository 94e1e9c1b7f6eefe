//! Opens the engine, and runs what works in the background.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::following::Following;
use super::handle::Engine;
use super::refusal::Refusal;
use super::shared::Settings;
use super::{load, writer};
use crate::clock;
use crate::sql::remote::copy;
use crate::sql::remote::journal::Journal;
use crate::sql::remote::pool::Pool;
use crate::sql::remote::servers::{Facts, Server};
use crate::sql::store::Store;

/// How often expired leases are looked for (etcd `lessor.go`, `runLoop`).
const EXPIRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long a lease may be over before another server than the leader ends it.
const AFTER_LEADER: Duration = Duration::from_secs(3);

impl Engine {
    /// Loads the database in the directory `member`, and starts the thread that writes. Blocks.
    pub fn open(member: &Path, settings: Settings) -> Result<Self, Refusal> {
        let shared = load::load(Store::open_standalone(member)?, settings, None)?;
        shared.store.begin_session()?;
        writer::start(Arc::new(shared), None)
    }

    /// The same for the copy of a database that others write to, too. Returns when it has all that they have written.
    pub fn follow_others(member: &Path, settings: Settings, pool: Arc<Pool>, facts: Facts) -> Result<Self, Refusal> {
        let store = Store::open(member)?;
        let (position, identity) = copy::known(&store)?;
        let facts = Facts { since: position.seq, cluster: identity.cluster_id, ..facts };
        let own = Server { id: identity.member_id, facts };
        let following = Following::new(pool.clone(), own, position);
        let shared = Arc::new(load::load(store, settings, Some(following))?);
        writer::start(shared, Some(Journal::new(pool, position)))
    }

    /// Runs what works in the background, until the writer ends. Returns why it did.
    pub async fn run(&self) -> Refusal {
        let mut failure = self.shared.failure.subscribe();
        let ended = async move {
            match failure.wait_for(Option::is_some).await.map(|failure| failure.clone()) {
                Ok(Some(failure)) => failure,
                _ => Refusal::Stopped,
            }
        };
        tokio::select! {
            failure = ended => failure,
            () = self.expire_leases() => Refusal::Stopped,
            () = self.finish_compaction() => Refusal::Stopped,
            failure = self.follow() => failure,
        }
    }

    async fn expire_leases(&self) {
        loop {
            tokio::time::sleep(EXPIRY_INTERVAL).await;
            let now = clock::monotonic();
            // Where several servers could do it, the others wait for the leader.
            let due = if self.leads() { Some(now) } else { now.checked_sub(AFTER_LEADER) };
            let expired = due.map(|due| self.shared.leases().expired(due)).unwrap_or_default();
            if !expired.is_empty() {
                // What fails is tried again.
                let _ = self.write(move |batch| expired.iter().try_for_each(|id| batch.expire(*id))).await;
            }
        }
    }
}
