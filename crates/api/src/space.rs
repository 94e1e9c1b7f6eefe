//! Types for `POST /v1/space`, which reports what uses the space in the database. All sizes are in bytes.

use quorate_plan::space::outlook::{
    LargestPrefix, LeaseUsage, PostponedReclaim, ShortenedHistory, SpaceForecast, SpaceOutlook,
};
use serde::{Deserialize, Serialize};

/// The request for `POST /v1/space`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SpaceRequest {
    /// The number of key prefixes to list.
    pub top: usize,
}

/// The request for `POST /v1/space/readiness`.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct ReadinessRequest {
    /// Announces a compaction that takes at most this long, during which the server opens no snapshot of its own. The
    /// value 0 announces its end.
    pub compaction_seconds: Option<u64>,
    /// The ID of the member that compacts.
    #[serde(default)]
    pub sender: u64,
}

/// The response to `POST /v1/space`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SpaceReport {
    /// The size of the database file.
    pub size: u64,
    /// The part of the database file that is in use.
    pub in_use: u64,
    /// The database quota, or 0 if there is no limit.
    pub quota: u64,
    /// The free space on the data disk, if it is known.
    pub disk_free: Option<u64>,
    pub revision: i64,
    pub compact_revision: Option<i64>,
    /// The number of keys, excluding quorate's own keys.
    pub keys: u64,
    /// The space that these keys and their current values use.
    pub key_bytes: u64,
    /// The number of quorate's own keys, which are under `/quorate/`.
    pub own_keys: u64,
    /// The space that quorate's own keys and their current values use.
    pub own_key_bytes: u64,
    /// The number of records, which include current values, older values and deletions.
    pub records: u64,
    /// The space that all records use.
    pub bytes: u64,
    pub alarms: Vec<String>,
    /// The largest key prefixes, followed by the sum of the rest.
    pub prefixes: Vec<PrefixSpace>,
    /// The prefix that accounts for most of the space, which can be deeper than the entries of `prefixes`.
    #[serde(default)]
    pub largest: Option<LargestPrefix>,
    #[serde(default)]
    pub leases: LeaseUsage,
    #[serde(default)]
    pub forecast: Option<SpaceForecast>,
    #[serde(default)]
    pub shortened: Option<ShortenedHistory>,
    #[serde(default)]
    pub postponed: Option<PostponedReclaim>,
}

impl SpaceReport {
    /// Adds the findings that a single measurement cannot show.
    #[must_use]
    pub fn with_outlook(self, outlook: SpaceOutlook) -> Self {
        Self { forecast: outlook.forecast, shortened: outlook.shortened, postponed: outlook.postponed, ..self }
    }

    /// Returns the size of the old values and deletions.
    #[must_use]
    pub fn history_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.key_bytes + self.own_key_bytes)
    }
}

/// The space that the keys with one prefix use.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PrefixSpace {
    #[serde(rename = "prefix")]
    pub name: String,
    pub keys: u64,
    /// The number of bytes that the keys and their current values use.
    pub key_bytes: u64,
    /// The number of records, which include current values, older values and deletions.
    pub records: u64,
    /// The number of bytes that all records use.
    pub bytes: u64,
}
