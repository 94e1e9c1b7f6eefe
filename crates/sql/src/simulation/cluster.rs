//! The simulated servers. Each runs the same steps as the real process, and runs the steps of `--rejoin` where a real
//! server would stop. It panics if it stops without a cause, or gives out revisions again without a bump.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _};
use parking_lot::Mutex;
use quorate_base::datadir::Datastore;
use quorate_base::durable;
use tokio::sync::Notify;

use super::database::{MemoryDatabase, NetworkPath};
use crate::engine::error::EngineError;
use crate::engine::forward_send::FORWARD_TIMEOUT;
use crate::engine::forwarding::WriteForwarder;
use crate::engine::handle::Engine;
use crate::engine::state::EngineSettings;
use crate::remote::error::DatabaseError;
use crate::remote::lineage::{CopyHistory, CopyVerdict};
use crate::remote::local_copy::{CopyError, CopySpec};
use crate::remote::servers::ServerMetadata;
use crate::remote::set_aside::DIR_PREFIX;
use crate::remote::tables::SharedDatabase;
use crate::remote::{local_copy, set_aside};
use crate::store::{SqliteStore, StoreError};

pub const SETTINGS: EngineSettings =
    EngineSettings { quota: None, shortest_lease: 1, election_timeout: Duration::ZERO };

/// A server with a real engine and a real local copy, which runs inside the test process.
pub struct SimulatedServer {
    pub route: Arc<NetworkPath>,
    pub member: PathBuf,
    number: usize,
    running: Mutex<Option<Engine>>,
    /// The number of times that the engine has started.
    life: AtomicU64,
    /// Notified to stop the engine, which then restarts unless `is_shut_down` is set.
    pub restart: Notify,
    pub is_shut_down: AtomicBool,
    /// The files that replace the local copy when the engine next stops, as if later writes had not reached the disk.
    pub files_after_crash: Mutex<Vec<(PathBuf, Vec<u8>)>>,
}

/// A copy that `--rejoin` has moved aside, but has not compared with the new copy yet.
struct ReplacedCopy {
    dir: PathBuf,
    history: CopyHistory,
}

impl SimulatedServer {
    pub fn new(memory: &Arc<MemoryDatabase>, member: PathBuf, number: usize) -> Arc<Self> {
        let route = NetworkPath {
            memory: memory.clone(),
            is_cut: AtomicBool::new(false),
            is_misrouted: AtomicBool::new(false),
            latency: 1 + memory.dice.below(3),
        };
        Arc::new(Self {
            route: Arc::new(route),
            member,
            number,
            running: Mutex::default(),
            life: AtomicU64::default(),
            restart: Notify::new(),
            is_shut_down: AtomicBool::new(false),
            files_after_crash: Mutex::default(),
        })
    }

    /// Returns the engine, or `None` while the server is restarting.
    pub fn engine(&self) -> Option<Engine> {
        self.running.lock().clone()
    }

    pub fn start_count(&self) -> u64 {
        self.life.load(Ordering::SeqCst)
    }

    /// Restarts the server whenever it stops. Panics on a failure that no injected fault explains.
    pub async fn supervise(self: Arc<Self>) {
        let database: Arc<dyn SharedDatabase> = self.route.clone();
        let (name, peer_urls) = (format!("n{}", self.number), [format!("https://10.0.0.{}:2380", self.number)]);
        // The revision that this server last served from a history that has been rolled back.
        let (mut replaced, mut lost_revision) = (Vec::new(), None);
        while !self.is_shut_down.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(5)).await;
            let old = match local_copy::read_history(&self.member) {
                Err(StoreError::Missing(_)) => None,
                // A client still holds the previous engine.
                Err(StoreError::InUse(_)) => continue,
                history => Some(history.unwrap()),
            };
            let was_removed = |old: &CopyHistory| self.route.memory.state.lock().was_removed(old.position);
            let spec = CopySpec { member: &self.member, name: &name, peer_urls: &peer_urls };
            let ensured = local_copy::ensure(&database, spec).await;
            // The copy was moved aside without an operator.
            if let Some(old) = old.as_ref().filter(|old| set_aside_histories(&self.member).contains(old)) {
                lost_revision = lost_revision.max(was_removed(old).then_some(old.version.revision));
            }
            match ensured {
                Ok(true) => {
                    let Some(engine) = self.open(&database).await else { continue };
                    if replaced.is_empty() {
                        self.serve(engine, &mut lost_revision).await;
                        continue;
                    }
                    engine.stop().await;
                    drop(engine);
                    // The writer thread may still hold the lock of the new copy.
                    replaced.retain(|ReplacedCopy { dir, history }| {
                        local_copy::judge_replaced(&self.member, dir, Some(history)).is_err()
                    });
                }
                Err(CopyError::Database(DatabaseError::WentBack { .. })) => {
                    let history = old.filter(was_removed).unwrap_or_else(|| panic!("{name} has stopped for no reason"));
                    set_aside::record_served_revision(&self.member, history.version.revision).unwrap();
                    // The real verdict is recorded later, so this one must not count as a report.
                    let dir = set_aside::move_aside(&self.member, Datastore::Postgres, CopyVerdict::Unknown).unwrap();
                    replaced.push(ReplacedCopy { dir, history });
                }
                Err(CopyError::Database(error)) if error.is_transient() => {}
                other => panic!("{name} cannot start: {other:?}"),
            }
        }
    }

    async fn open(&self, database: &Arc<dyn SharedDatabase>) -> Option<Engine> {
        let (member, database) = (self.member.clone(), database.clone());
        let facts = ServerMetadata { forward_key: format!("key of n{}", self.number), ..ServerMetadata::default() };
        let open = move || Engine::open_replica(&member, SETTINGS, database, facts);
        match tokio::task::spawn_blocking(open).await.unwrap() {
            Ok(engine) => Some(engine),
            Err(EngineError::Database(error)) if !matches!(*error, DatabaseError::Malformed(_)) => None,
            Err(refusal) => panic!("n{} cannot open its copy: {refusal}", self.number),
        }
    }

    async fn serve(&self, engine: Engine, lost_revision: &mut Option<i64>) {
        engine.register().await;
        if engine.bump_past_replaced_copy(None).await.is_err() {
            return engine.stop().await;
        }
        if let Some(lost) = lost_revision.take() {
            assert!(engine.compact_revision() > lost, "n{} lets watches resume from a lost history", self.number);
        }
        self.life.fetch_add(1, Ordering::SeqCst);
        *self.running.lock() = Some(engine.clone());
        let ended = tokio::select! {
            refusal = engine.run() => Some(refusal),
            () = self.restart.notified() => None,
        };
        *self.running.lock() = None;
        engine.stop().await;
        drop(engine);
        match ended {
            None => {}
            Some(EngineError::Database(error)) if !matches!(*error, DatabaseError::Malformed(_)) => {}
            Some(refusal) => panic!("n{} has ended: {refusal}", self.number),
        }
        let files = std::mem::take(&mut *self.files_after_crash.lock());
        if !files.is_empty() {
            while matches!(SqliteStore::open(&self.member), Err(StoreError::InUse(_))) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            set_aside::discard(&self.member).unwrap();
            for (path, contents) in files {
                durable::write_file(&path, &contents, durable::PRIVATE_FILE_MODE).unwrap();
            }
        }
    }
}

/// Returns the directories of the copies that a server has set aside.
pub fn set_aside_dirs(member: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(member).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(DIR_PREFIX))
        .map(|entry| entry.path())
        .collect()
}

fn set_aside_histories(member: &Path) -> Vec<CopyHistory> {
    set_aside_dirs(member).iter().map(|dir| local_copy::read_history(&dir.join("member")).unwrap()).collect()
}

/// A connection to another server that loses and delays messages, and breaks when that server restarts.
pub struct SimulatedPeer {
    server: Arc<SimulatedServer>,
    life: u64,
}

impl SimulatedPeer {
    pub fn connect(server: &Arc<SimulatedServer>) -> Arc<dyn WriteForwarder> {
        Arc::new(Self { server: server.clone(), life: server.start_count() })
    }
}

impl WriteForwarder for SimulatedPeer {
    fn send(&self, request: Bytes) -> BoxFuture<'static, Option<Bytes>> {
        let (server, life, memory) = (self.server.clone(), self.life, self.server.route.memory.clone());
        let is_broken = memory.fails(15);
        let exchange = async move {
            memory.dice.pause(if is_broken { 30 } else { 2 }).await;
            let engine = server.engine().filter(|_| server.start_count() == life)?;
            let reply = engine.receive_forwarded(request).await;
            drop(engine);
            if memory.fails(300) {
                tokio::time::sleep(FORWARD_TIMEOUT + Duration::from_millis(50)).await;
            }
            reply.filter(|_| !memory.fails(30))
        };
        // The request is on its way even if the sender stops waiting.
        async move {
            let exchange = tokio::spawn(exchange);
            if is_broken { None } else { exchange.await.unwrap() }
        }
        .boxed()
    }
}
