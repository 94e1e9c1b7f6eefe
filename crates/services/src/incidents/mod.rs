//! Records the evidence about elections and stalls, which `quorate_plan::incident` explains. Recording writes nothing
//! to etcd, and no repair depends on it.
//!
//! The recorder has its own thread, so that a late timer shows that the machine did not run, and not that the runtime
//! was busy.

mod journal;
mod process_probe;
mod recorder;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_base::{clock, faults};
use quorate_plan::condition::HealthProblem;
use quorate_plan::incident::{self, ClusterEvidence, Incident, ServerEvidence};
use quorate_plan::membership::Member;
use tokio::sync::oneshot;

pub use self::journal::{IncidentJournal, stored_evidence};
use self::recorder::Recorder;
use crate::cluster::poll::problem_window;
use crate::cluster::view::ViewService;
use crate::context::ServerContext;
use crate::database_lock::DatabaseLock;
use crate::etcd_metrics::{self, MAX_SAMPLE_AGE};

/// The interval between the recorder's looks. A pause is measured up to this much too short.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);
const DISK_SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

/// The recorder's thread. It takes a last look and ends when `stop` is dropped.
#[derive(Debug)]
struct RecorderThread {
    stop: mpsc::Sender<()>,
    ended: oneshot::Receiver<()>,
}

/// Records this server's evidence, and combines it with the other servers' evidence.
#[derive(Debug)]
pub struct IncidentService {
    context: Arc<ServerContext>,
    view: Arc<ViewService>,
    pub journal: Arc<IncidentJournal>,
    thread: Mutex<Option<RecorderThread>>,
    /// The last evidence of each other member, by its ID. It keeps explaining earlier incidents during an outage.
    others: Mutex<BTreeMap<String, ServerEvidence>>,
}

impl IncidentService {
    /// Loads the earlier evidence, and starts recording. This blocks.
    pub fn start(
        context: Arc<ServerContext>,
        view: Arc<ViewService>,
        lock: Arc<DatabaseLock>,
    ) -> std::io::Result<Self> {
        let journal = Arc::new(IncidentJournal::load(&context));
        let (stop, stopped) = mpsc::channel();
        let (end, ended) = oneshot::channel();

        let own_context = context.clone();
        let own_journal = journal.clone();
        std::thread::Builder::new().name("incidents".into()).spawn(move || {
            let mut recorder = Recorder::new(&own_context, &own_journal, &lock);
            let mut is_stopped = false;
            while !is_stopped {
                let begun = clock::monotonic();
                is_stopped = stopped.recv_timeout(LOOK_INTERVAL) != Err(RecvTimeoutError::Timeout);
                recorder.look(begun.elapsed().saturating_sub(LOOK_INTERVAL));
            }

            drop(recorder);
            drop(own_context);
            let _ = end.send(());
        })?;
        Ok(Self {
            context,
            view,
            journal,

            others: Mutex::default(),
            thread: Mutex::new(Some(RecorderThread { stop, ended })),
        })
    }

    /// Records that etcd has stopped, and saves the evidence. Call this once, after etcd is gone.
    pub async fn finish(&self) {
        let Some(RecorderThread { stop, ended }) = self.thread.lock().take() else { return };
        drop(stop);
        let _ = tokio::time::timeout(FINISH_TIMEOUT, ended).await;
        self.journal.save_briefly(self.view.has_others()).await;
    }

    /// Returns the evidence of this server, and the last evidence of the other members.
    fn cluster_evidence(&self) -> ClusterEvidence {
        let own = self.journal.evidence();
        let view = self.view.latest();
        let mut others = self.others.lock();
        if let Some(view) = &view {
            others.retain(|id, _| view.members().any(|member| member.listed.id == *id));
            for evidence in others.values_mut() {
                evidence.is_outdated = true;
                evidence.slow_sync_ms = None;
            }
            others.extend(view.statuses.iter().filter_map(|(id, status)| Some((id.clone(), status.evidence.clone()?))));
        }
        let theirs: Vec<_> = others.values().filter(|evidence| evidence.epoch == own.epoch).cloned().collect();
        let external = self.context.external.as_ref().map(|service| service.view());
        let members: Vec<&Member> =
            view.iter().flat_map(|view| view.members()).chain(external.iter().flat_map(|view| &view.members)).collect();
        ClusterEvidence {
            servers: std::iter::once(own).chain(theirs).collect(),
            nodes: members.iter().map(|member| (member.listed.id.clone(), member.node.clone())).collect(),
            voters: members.iter().filter(|member| member.votes()).count().max(1),
            is_external: external.is_some(),
        }
    }

    /// Returns the incidents of the whole cluster, newest first.
    #[must_use]
    pub fn incidents(&self) -> Vec<Incident> {
        incident::explain(&self.cluster_evidence())
    }

    /// Returns the slow disks of the cluster, and whether this server has seen too many elections since it started.
    pub(crate) fn problems(&self) -> Vec<HealthProblem> {
        let cluster = self.cluster_evidence();
        let started = self.context.started;
        let since = clock::now().checked_sub(problem_window()).map_or(started, |since| since.max(started));
        let invocation = &self.context.config.invocation;
        incident::problems(&cluster.servers, &incident::explain(&cluster), clock::unix_millis(since), invocation)
    }

    /// Samples the duration of etcd's syncs. An idle etcd does not sync, so its metrics are not fetched.
    async fn watch_disk(&self) {
        let context = &self.context;
        if context.external.is_some() || context.binary.datastore.is_shared() || problem_window().is_zero() {
            return std::future::pending().await;
        }
        let mut sampled_at = None;
        loop {
            tokio::time::sleep(faults::tunable("QUORATE_TEST_DISK_SAMPLE_MS", DISK_SAMPLE_INTERVAL)).await;
            let revision = context.health.borrow().facts().ok().map(|facts| facts.revision);
            if (revision.is_none() || revision != sampled_at)
                && let Some(page) = context.metrics.page(MAX_SAMPLE_AGE, METRICS_TIMEOUT).await
                && let Some(totals) = etcd_metrics::sync_totals(&page)
            {
                sampled_at = revision;
                self.journal.slow_disk.lock().add(clock::unix_millis(clock::now()), totals);
            }
        }
    }
}

/// Saves the evidence and samples the disk until the server stops.
pub async fn run(service: Arc<IncidentService>) {
    tokio::join!(service.journal.keep_saved(|| service.view.has_others()), service.watch_disk());
}
