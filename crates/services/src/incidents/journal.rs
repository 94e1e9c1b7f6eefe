//! Holds this server's evidence in memory, and copies it to `server/cache/incidents.json` in the background, so that
//! recording never waits for a disk that hangs. A reset or restore discards the evidence, because terms start over.

use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_base::datadir::DataDir;
use quorate_base::{clock, host};
use quorate_plan::incident::{Observation, ObservedEvent, ServerEvidence, SlowDiskDetector};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::cache_file;
use crate::context::ServerContext;

const FILE_VERSION: u32 = 1;
/// The shortest time between two writes of the file.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);
const SAVE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
struct EvidenceFile {
    version: u32,
    evidence: ServerEvidence,
}

/// This server's evidence about elections and stalls.
#[derive(Debug)]
pub struct IncidentJournal {
    path: PathBuf,
    evidence: Mutex<ServerEvidence>,
    pub(super) slow_disk: Mutex<SlowDiskDetector>,
    changed: Notify,
    /// The observations that the file has. The lock is held during a write.
    saved: tokio::sync::Mutex<Vec<Observation>>,
}

/// Checks whether an event says more than that a sole member has started or stopped.
const fn is_notable(event: &ObservedEvent) -> bool {
    use ObservedEvent::{Leader, LeaderLost, Start, Stop};
    !matches!(event, Start | Stop | LeaderLost | Leader { is_own: true, .. })
}

fn path(data: &DataDir) -> PathBuf {
    data.cache().join("incidents.json")
}

/// Returns the evidence that a server has last saved, unless it is unreadable. This blocks.
#[must_use]
pub fn stored_evidence(data: &DataDir) -> Option<ServerEvidence> {
    Some(host::read_versioned::<EvidenceFile>(&path(data), FILE_VERSION).ok()??.evidence)
}

impl IncidentJournal {
    /// Loads the evidence of earlier runs, unless it is unreadable. This blocks.
    #[must_use]
    pub fn load(context: &ServerContext) -> Self {
        let path = path(&context.data);
        let stored = stored_evidence(&context.data).filter(|evidence| evidence.epoch == context.epoch);
        let observations = stored.unwrap_or_default().observations;
        let mut evidence = ServerEvidence {
            node: context.config.node_name.clone(),
            epoch: context.epoch,
            election_ms: context.config.cluster_timing().1.into(),
            observations,
            ..ServerEvidence::default()
        };
        evidence.add(Observation::at(clock::unix_millis(clock::now()), ObservedEvent::Start));
        let saved = evidence.observations.clone().into();
        Self { path, evidence: Mutex::new(evidence), slow_disk: Mutex::default(), changed: Notify::new(), saved }
    }

    pub(super) fn add(&self, observation: Observation) {
        self.evidence.lock().add(observation);
        self.changed.notify_one();
    }

    /// Records the leader of an external etcd, unless it is already known.
    pub(crate) fn observe_leader(&self, term: u64, id: &str) {
        if self.evidence.lock().leaders().next_back().is_none_or(|known| known.term != term) {
            let event = ObservedEvent::Leader { term, id: id.to_owned(), is_own: false };
            self.add(Observation::at(clock::unix_millis(clock::now()), event));
        }
    }

    #[must_use]
    pub fn evidence(&self) -> ServerEvidence {
        let taken_ms = clock::unix_millis(clock::now());
        let slow_sync_ms = self.slow_disk.lock().slow_sync_ms(taken_ms);
        ServerEvidence { taken_ms, slow_sync_ms, ..self.evidence.lock().clone() }
    }

    async fn save(&self, has_peers: bool) {
        let mut saved = self.saved.lock().await;
        let evidence = self.evidence();
        if *saved == evidence.observations
            || !(has_peers || evidence.observations.iter().any(|one| is_notable(&one.event)))
        {
            return;
        }
        saved.clone_from(&evidence.observations);
        cache_file::write(self.path.clone(), &EvidenceFile { version: FILE_VERSION, evidence }).await;
    }

    /// Saves the evidence whenever it changes. A sole member only needs the file once something has happened.
    pub(super) async fn keep_saved(&self, has_peers: impl Fn() -> bool) {
        loop {
            self.changed.notified().await;
            tokio::time::sleep(SAVE_INTERVAL).await;
            self.save(has_peers()).await;
        }
    }

    /// Saves the evidence, but does not wait long for the disk.
    pub(super) async fn save_briefly(&self, has_peers: bool) {
        let _ = tokio::time::timeout(SAVE_TIMEOUT, self.save(has_peers)).await;
    }
}
