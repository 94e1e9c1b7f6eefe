//! Samples the database size, fsync latency and round-trip times every twenty minutes, for the dashboard's charts.
//!
//! Seven days of samples are kept in `server/cache/history.json`, so they survive a restart. No decision depends on
//! them.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_api::history::{HistorySample, MetricsHistory, SAMPLE_INTERVAL_SECS};
use quorate_base::job::blocking;
use quorate_base::{clock, faults, host};
use serde::{Deserialize, Serialize};

use crate::cache_file;
use crate::cluster::view::ViewService;
use crate::context::ServerContext;
use crate::etcd_metrics::{LatencyHistogram, MAX_SAMPLE_AGE};

/// Maximum number of samples, which covers seven days.
const MAX_SAMPLES: usize = 504;
const FILE_VERSION: u32 = 1;

/// The contents of `history.json`.
#[derive(Default, Serialize, Deserialize)]
struct HistoryFile {
    version: u32,
    samples: VecDeque<HistorySample>,
}

/// Holds the samples for the dashboard's charts.
#[derive(Debug)]
pub struct HistoryService {
    context: Arc<ServerContext>,
    view: Arc<ViewService>,
    samples: Mutex<VecDeque<HistorySample>>,
    /// etcd's fsync histogram at the time of the last stored sample.
    fsyncs: Mutex<LatencyHistogram>,
}

impl HistoryService {
    #[must_use]
    pub fn new(context: Arc<ServerContext>, view: Arc<ViewService>) -> Self {
        Self { context, view, samples: Mutex::default(), fsyncs: Mutex::default() }
    }

    fn path(&self) -> PathBuf {
        self.context.data.cache().join("history.json")
    }

    /// Returns the stored samples, oldest first, followed by the current values if etcd is serving.
    pub async fn to_response(&self) -> MetricsHistory {
        let current = self.take_sample().await.map(|(sample, _)| sample);
        MetricsHistory {
            node: self.context.config.node_name.clone(),
            quota: self.context.quota(),
            samples: self.samples.lock().iter().cloned().chain(current).collect(),
        }
    }

    /// Returns the current values and etcd's fsync histogram, or `None` if etcd is not serving.
    async fn take_sample(&self) -> Option<(HistorySample, LatencyHistogram)> {
        let facts = self.context.facts().ok()?;
        let fsyncs = self.context.metrics.fsync_histogram(MAX_SAMPLE_AGE).await;
        let fsync_ms = fsyncs.since(&self.fsyncs.lock()).quantile_99().filter(|seconds| seconds.is_finite());
        let view = self.view.latest();
        let round_trips: BTreeMap<String, f64> = view
            .iter()
            .flat_map(|view| &view.servers)
            .filter_map(|server| Some((server.node().to_owned(), server.round_trip?.as_secs_f64() * 1000.0)))
            .collect();
        let sample = HistorySample {
            at: clock::unix_seconds(clock::now()),
            db_size: u64::try_from(facts.db_size).unwrap_or(0),
            fsync_ms: fsync_ms.map(|seconds| seconds * 1000.0),
            round_trips,
        };
        Some((sample, fsyncs))
    }

    fn add(&self, sample: HistorySample) -> HistoryFile {
        let mut samples = self.samples.lock();
        // Drop samples that are dated in the future because the clock was ahead.
        samples.retain(|known| known.at < sample.at);
        samples.push_back(sample);
        while samples.len() > MAX_SAMPLES {
            samples.pop_front();
        }
        HistoryFile { version: FILE_VERSION, samples: samples.clone() }
    }
}

/// Loads the stored samples, and then takes a sample at each interval. Never returns.
pub async fn run(service: Arc<HistoryService>) {
    let path = service.path();
    // Start with no samples if the file cannot be read.
    let read = blocking(move || host::read_versioned::<HistoryFile>(&path, FILE_VERSION).ok().flatten()).await;
    if let Ok(Some(HistoryFile { samples, .. })) = read {
        *service.samples.lock() = samples;
    }
    let interval = faults::tunable("QUORATE_TEST_SAMPLE_MS", Duration::from_secs(SAMPLE_INTERVAL_SECS));
    let mut health = service.context.health.clone();
    let _ = health.wait_for(|health| health.facts().is_ok()).await;
    loop {
        if let Some((sample, fsyncs)) = service.take_sample().await {
            *service.fsyncs.lock() = fsyncs;
            cache_file::write(service.path(), &service.add(sample)).await;
        }
        service.context.scheduler.sleep(interval).await;
    }
}
