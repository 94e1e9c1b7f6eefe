//! Samples the local etcd's Prometheus metrics for all services. Each reader says how old the sample may be.
//!
//! A sample is never reused after etcd has exited, or after a later request for the page has failed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use parking_lot::Mutex;
use quorate_api::client::{HttpResponse, request};
use quorate_config::Config;
use quorate_etcd::child::handle::ChildStatus;
use quorate_etcd::settings::ListenAddresses;
use quorate_plan::incident::SyncTotals;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::Instant;

/// Timeout for fetching the page, which normally takes milliseconds.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The age up to which a sample is good enough for statistics and routine checks.
pub const MAX_SAMPLE_AGE: Duration = Duration::from_secs(5);
const FSYNC_METRIC: &str = "etcd_disk_wal_fsync_duration_seconds";

/// A Prometheus histogram. Each bucket is an upper bound in seconds and the cumulative number of observations.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LatencyHistogram(Vec<(f64, f64)>);

impl LatencyHistogram {
    fn parse(page: &str, name: &str) -> Self {
        let prefix = format!("{name}_bucket{{le=\"");
        let buckets = page
            .lines()
            .filter_map(|line| line.strip_prefix(&prefix)?.split_once("\"} "))
            .filter_map(|(bound, count)| Some((bound.parse().ok()?, count.parse().ok()?)));
        Self(buckets.collect())
    }

    /// Returns the observations that were made since `before`, or all observations if etcd has restarted in between.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        let earlier = |index: usize| before.0.get(index).map_or(0.0, |(_, count)| *count);
        if self.0.iter().enumerate().any(|(index, (_, count))| *count < earlier(index)) {
            return self.clone();
        }
        Self(self.0.iter().enumerate().map(|(index, (bound, count))| (*bound, count - earlier(index))).collect())
    }

    /// Returns the upper bound of the bucket that contains the p99, in seconds, or `None` if there are no observations.
    #[must_use]
    pub fn quantile_99(&self) -> Option<f64> {
        let total = self.0.last().map(|(_, count)| *count).filter(|total| *total > 0.0)?;
        self.0.iter().find(|(_, count)| *count >= 0.99 * total).map(|(bound, _)| *bound)
    }
}

/// Returns whether a metrics page shows a leader, or `None` if it lacks that metric.
pub(crate) fn has_leader(page: &str) -> Option<bool> {
    Some(page.lines().find_map(|line| line.strip_prefix("etcd_server_has_leader "))?.trim() != "0")
}

/// Returns the number and the total duration of the WAL syncs on a metrics page.
pub(crate) fn sync_totals(page: &str) -> Option<SyncTotals> {
    let value =
        |suffix| page.lines().find_map(|line| line.strip_prefix(FSYNC_METRIC)?.strip_prefix(suffix)?.parse().ok());
    // Prometheus writes large counts with an exponent.
    let count = Duration::try_from_secs_f64(value("_count ")?).ok()?.as_secs();
    Some(SyncTotals { count, time: Duration::try_from_secs_f64(value("_sum ")?).ok()? })
}

/// Returns the number of snapshots that etcd is sending to clients and to other members.
///
/// `etcd_mvcc_db_open_read_transactions` cannot be used, because it includes short reads, and is only updated at a
/// commit, which a full database never makes.
pub(crate) fn open_snapshots(page: &str) -> u64 {
    let sum = |name: &str, label: &str| {
        let lines = page.lines().filter(|line| line.starts_with(name) && line.contains(label));
        let count = |line: &str| Duration::try_from_secs_f64(line.rsplit_once(' ')?.1.parse().ok()?).ok();
        lines.filter_map(count).map(|count| count.as_secs()).sum::<u64>()
    };
    let calls = |name| sum(name, "grpc_method=\"Snapshot\"");
    calls("grpc_server_started_total{").saturating_sub(calls("grpc_server_handled_total{"))
        + sum("etcd_network_snapshot_send_inflights_total{", "")
}

/// Checks whether etcd has compacted its index, but is still deleting those revisions from the database.
pub(crate) fn is_compacting(page: &str) -> bool {
    let count = |name: &str| page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok());
    let begun = count("etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds_count");
    count("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count").is_some_and(|done| begun > Some(done))
}

#[derive(Debug)]
struct Sample {
    page: Arc<str>,
    requested: Instant,
    /// The generation of the etcd process at that time.
    generation: u64,
}

/// The latest sample of etcd's metrics page. The page needs no client certificate, and is available before etcd serves
/// clients.
#[derive(Debug)]
pub struct EtcdMetrics {
    address: Option<SocketAddr>,
    child: watch::Receiver<ChildStatus>,
    latest: Mutex<Option<Sample>>,
}

impl EtcdMetrics {
    #[must_use]
    pub fn new(config: &Config, child: watch::Receiver<ChildStatus>) -> Self {
        // The port belongs to quorate's own etcd. Another program may be using it if there is none.
        let address = config.external.is_none().then(|| ListenAddresses::of(config).metrics.first().copied());
        Self { address: address.flatten(), child, latest: Mutex::default() }
    }

    /// Returns a page that was requested less than `max_age` ago, or `None` if etcd does not respond within `timeout`.
    pub async fn page(&self, max_age: Duration, timeout: Duration) -> Option<Arc<str>> {
        self.reuse_or(max_age, fetch_page(self.address?, timeout)).await
    }

    /// Returns the WAL fsync durations since etcd started. The histogram is empty if etcd does not respond.
    pub async fn fsync_histogram(&self, max_age: Duration) -> LatencyHistogram {
        let page = self.page(max_age, FETCH_TIMEOUT).await;
        page.map_or_default(|page| LatencyHistogram::parse(&page, FSYNC_METRIC))
    }

    async fn reuse_or(&self, max_age: Duration, fetch: impl Future<Output = Option<Arc<str>>>) -> Option<Arc<str>> {
        let (generation, is_alive) = {
            let child = self.child.borrow();
            (child.generation, child.state.is_alive())
        };
        if let Some(sample) = &*self.latest.lock()
            && is_alive
            && sample.generation == generation
            && sample.requested.elapsed() < max_age
        {
            return Some(sample.page.clone());
        }
        let requested = Instant::now();
        let page = fetch.await;
        *self.latest.lock() = page.clone().map(|page| Sample { page, requested, generation });
        page
    }
}

async fn fetch_page(address: SocketAddr, timeout: Duration) -> Option<Arc<str>> {
    let asked = async {
        let stream = TcpStream::connect(address).await.ok()?;
        let HttpResponse { status, body } = request(stream, "/metrics", timeout).await.ok()?;
        (status == StatusCode::OK).then(|| String::from_utf8_lossy(&body).into())
    };
    tokio::time::timeout(timeout, asked).await.ok().flatten()
}

#[cfg(test)]
mod tests {
    use quorate_etcd::child::handle::{ChildState, SupervisorHandle};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sample_is_shared_until_it_is_too_old_or_etcd_fails() {
        let (_, _, child) = SupervisorHandle::new();
        child.send_modify(|child| child.state = ChildState::Starting);
        let metrics = EtcdMetrics { address: None, child: child.subscribe(), latest: Mutex::default() };
        let read = async |max_age: u64, response: Option<&str>| {
            metrics.reuse_or(Duration::from_secs(max_age), async { response.map(Arc::from) }).await
        };
        assert_eq!(read(5, Some("first")).await.as_deref(), Some("first"));
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert_eq!(read(5, Some("unused")).await.as_deref(), Some("first"));
        assert_eq!(read(4, Some("second")).await.as_deref(), Some("second"));
        assert_eq!(read(0, None).await, None);
        assert_eq!(read(5, Some("after a failure")).await.as_deref(), Some("after a failure"));
        child.send_modify(|child| child.generation += 1);
        assert_eq!(read(5, Some("after a restart")).await.as_deref(), Some("after a restart"));
        child.send_modify(|child| child.state = ChildState::Backoff);
        assert_eq!(read(5, None).await, None);
    }

    #[test]
    fn snapshots_for_clients_and_members_are_counted_until_they_end() {
        let page = "grpc_server_started_total{grpc_method=\"Snapshot\"} 1.000003e+06\n\
                    grpc_server_started_total{grpc_method=\"Watch\"} 7\n\
                    grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Snapshot\"} 1e+06\n\
                    grpc_server_handled_total{grpc_code=\"Canceled\",grpc_method=\"Snapshot\"} 2\n\
                    etcd_network_snapshot_send_inflights_total{To=\"1f\"} 1\n";
        assert_eq!([page, ""].map(open_snapshots), [2, 0]);
    }

    #[test]
    fn the_99th_percentile_is_read_from_the_buckets() {
        let page = "# HELP x\nx_bucket{le=\"0.001\"} 10\nx_bucket{le=\"0.002\"} 99\nx_bucket{le=\"0.004\"} 100\nx_bucket{le=\"+Inf\"} 100\nx_sum 1\n";
        let first = LatencyHistogram::parse(page, "x");
        assert_eq!(first.quantile_99(), Some(0.002));
        assert_eq!(LatencyHistogram::parse("", "x").quantile_99(), None);
        assert_eq!(LatencyHistogram::parse("x_bucket{le=\"+Inf\"} 0\n", "x").quantile_99(), None);
        let later = LatencyHistogram::parse(&page.replace("} 100", "} 120"), "x");
        assert_eq!(later.since(&first).quantile_99(), Some(0.004));
        assert_eq!(first.since(&first).quantile_99(), None);
        assert_eq!(first.since(&later), first, "etcd has started again");
    }
}
