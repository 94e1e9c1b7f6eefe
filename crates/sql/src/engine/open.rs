//! Opens the engine and runs its background tasks.

use std::path::Path;
use std::sync::Arc;

use super::error::EngineError;
use super::handle::Engine;
use super::replica::ReplicaState;
use super::state::EngineSettings;
use super::{load, writer};
use crate::remote::journal::JournalCursor;
use crate::remote::servers::{LiveServer, ServerMetadata};
use crate::remote::tables::{JournalPosition, SharedDatabase};
use crate::store;
use crate::store::SqliteStore;

impl Engine {
    /// Loads the SQLite datastore in the directory `member`, and starts the writer thread. This call blocks.
    pub fn open(member: &Path, settings: EngineSettings) -> Result<Self, EngineError> {
        let shared = load::load(SqliteStore::open_standalone(member)?, settings, None)?;
        shared.store.begin_session()?;
        writer::start(Arc::new(shared), None)
    }

    /// Opens the engine like [`Self::open`], on the local copy of a shared database. Blocks until the copy has caught
    /// up. `facts` is the metadata that this server publishes.
    pub fn open_replica(
        member: &Path,
        settings: EngineSettings,
        database: Arc<dyn SharedDatabase>,
        facts: ServerMetadata,
    ) -> Result<Self, EngineError> {
        let store = SqliteStore::open(member)?;
        let connection = store.connect()?;
        let number = |name| {
            store::setting(&connection, name)
                .map(Option::unwrap_or_default)
                .map_err(|error| store.sqlite_error("read", error))
        };
        let position = JournalPosition { seq: number(store::SEQ_SETTING)?, mark: number(store::MARK_SETTING)? };
        let cluster = number("cluster")?.cast_unsigned();
        let facts = ServerMetadata { since: position.seq, cluster, supports_auth: true, ..facts };
        let own = LiveServer { id: number("member")?.cast_unsigned(), facts };
        drop(connection);
        let following = ReplicaState::new(database.clone(), own, position);
        let shared = Arc::new(load::load(store, settings, Some(following))?);
        writer::start(shared, Some(JournalCursor::new(database, position)))
    }

    /// Runs the background tasks until the engine can no longer serve, and returns the reason.
    pub(crate) async fn run(&self) -> EngineError {
        let mut failure = self.shared.failure.subscribe();
        let ended = async move {
            match failure.wait_for(Option::is_some).await.map(|failure| failure.clone()) {
                Ok(Some(failure)) => failure,
                _ => EngineError::Stopped,
            }
        };
        tokio::select! {
            failure = ended => failure,
            () = self.expire_leases() => EngineError::Stopped,
            () = self.run_compactions() => EngineError::Stopped,
            failure = self.replicate() => failure,
            failure = self.compare_copies() => failure,
        }
    }
}
