//! Fetches etcd's Prometheus metrics page, and parses the WAL fsync histogram from it.

use std::time::Duration;

use hyper::StatusCode;
use quorate_api::client::{HttpResponse, request};
use quorate_config::Config;
use quorate_etcd::settings::ListenAddresses;
use tokio::net::TcpStream;

/// Timeout for fetching the page, which normally takes milliseconds.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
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

/// Fetches the metrics page, or returns `None` on an error or timeout. The page needs no client certificate, and is
/// available before etcd serves clients.
pub async fn fetch_page(config: &Config, timeout: Duration) -> Option<String> {
    // The port belongs to quorate's own etcd. Another program may be using it if there is none.
    if config.external.is_some() {
        return None;
    }
    let asked = async {
        let stream = TcpStream::connect(ListenAddresses::of(config).metrics.first()?).await.ok()?;
        let HttpResponse { status, body } = request(stream, "/metrics", timeout).await.ok()?;
        (status == StatusCode::OK).then(|| String::from_utf8_lossy(&body).into_owned())
    };
    tokio::time::timeout(timeout, asked).await.ok().flatten()
}

/// Returns the WAL fsync durations since etcd started. The histogram is empty if etcd does not respond.
pub async fn fetch_fsync_histogram(config: &Config) -> LatencyHistogram {
    fetch_page(config, FETCH_TIMEOUT).await.map(|page| LatencyHistogram::parse(&page, FSYNC_METRIC)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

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
