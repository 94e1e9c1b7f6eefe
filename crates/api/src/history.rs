//! Types for `GET /v1/history`, which returns the last seven days of measurements for the dashboard's charts.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The time between two samples.
pub const SAMPLE_INTERVAL_SECS: u64 = 1200;

/// The response to `GET /v1/history`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MetricsHistory {
    /// The node name of the responding server.
    pub node: String,
    /// The database quota in bytes, or 0 if there is no limit.
    pub quota: u64,
    /// The samples, oldest first. If etcd is serving, the last sample has the current values.
    pub samples: Vec<HistorySample>,
}

/// The measurements of one server at one point in time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HistorySample {
    /// The time of the sample, in Unix seconds.
    pub at: u64,
    /// The size of the database, in bytes.
    pub db_size: u64,
    /// The p99 latency of etcd's WAL fsyncs since the previous sample.
    pub fsync_ms: Option<f64>,
    /// The round-trip time to each other server in milliseconds, by node name.
    pub round_trips: BTreeMap<String, f64>,
}
