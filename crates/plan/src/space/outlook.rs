//! What a server reports about the growth of its database, and the sentences that describe it.
//!
//! These types contain key names, so they must stay out of metrics, health problems and the log.

use quorate_base::text::format_bytes;
use serde::{Deserialize, Serialize};

use super::obstacle::ReclaimObstacle;

/// Why the database is growing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GrowthCause {
    NewKeys,
    /// Keys are overwritten, or created and deleted again.
    RewrittenKeys,
    Leases,
    FreePages,
    #[serde(other)]
    Unknown,
}

/// When the database will reach its quota if it keeps growing as it does now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceForecast {
    pub full_in_seconds: u64,
    pub cause: GrowthCause,
    /// The prefix or key that contributes most, if one stands out.
    pub prefix: Option<String>,
    /// The rate at which keys are added or rewritten there.
    pub keys_per_day: u64,
}

/// The prefix that uses the most space.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LargestPrefix {
    pub prefix: String,
    pub keys: u64,
    /// The size of the current values.
    pub key_bytes: u64,
    /// The size including the history.
    pub bytes: u64,
}

/// The number and the size of the leases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseUsage {
    pub count: u64,
    pub bytes: u64,
}

/// The last compaction that a server made because its database was near the quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShortenedHistory {
    pub compact_revision: i64,
    /// The history that was left covered at least this many seconds.
    pub kept_seconds: u64,
}

/// An automatic compaction, defragmentation or disarming that is due, but would do harm.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PostponedReclaim {
    #[serde(flatten)]
    pub obstacle: ReclaimObstacle,
    /// The prefix or key that has received most of the recent writes, if one stands out.
    pub prefix: Option<String>,
}

/// Everything that is known about the growth and the contents of the database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceOutlook {
    pub forecast: Option<SpaceForecast>,
    /// It is only measured if the database is nearly full.
    pub largest: Option<LargestPrefix>,
    /// Set if the leases were measured, and use more space than the largest prefix or cause the growth.
    pub leases: Option<LeaseUsage>,
    /// Set for an hour after an early compaction.
    pub shortened: Option<ShortenedHistory>,
    pub postponed: Option<PostponedReclaim>,
}

fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats a duration in one unit, such as `3 hours`. It rounds down.
#[must_use]
pub fn rough_duration(seconds: u64) -> String {
    let units = [(86_400, "day"), (3600, "hour"), (60, "minute")];
    let (length, unit) = units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, "second"));
    counted((seconds / length).max(1), unit)
}

impl SpaceForecast {
    /// Returns a phrase such as `full in about 3 hours`.
    #[must_use]
    pub fn deadline(&self) -> String {
        format!("full in about {}", rough_duration(self.full_in_seconds))
    }

    fn rate(&self, noun: &str) -> String {
        let units = [(86_400, "a second"), (1440, "a minute"), (24, "an hour")];
        let (per_day, unit) =
            units.into_iter().find(|(per_day, _)| self.keys_per_day >= 2 * per_day).unwrap_or((1, "a day"));
        format!("{} {unit}", counted(self.keys_per_day.saturating_add(per_day / 2) / per_day, noun))
    }

    fn explanation(&self) -> Option<String> {
        let subject = self.prefix.as_deref().unwrap_or("The database");
        Some(match self.cause {
            GrowthCause::NewKeys => format!("{subject} gains {}.", self.rate("key")),
            GrowthCause::RewrittenKeys => match &self.prefix {
                Some(prefix) => format!("{prefix} is rewritten {}.", self.rate("time")),
                None => format!("Keys are rewritten {}.", self.rate("time")),
            },
            GrowthCause::Leases => "Leases are piling up.".to_owned(),
            GrowthCause::FreePages => "Free pages are piling up, and defragmentation removes them.".to_owned(),
            GrowthCause::Unknown => return None,
        })
    }
}

impl SpaceOutlook {
    /// Returns a sentence for each finding, except for the forecast's deadline.
    #[must_use]
    pub fn sentences(&self) -> Vec<String> {
        let largest = self.largest.as_ref().map(|LargestPrefix { prefix, keys, key_bytes, bytes }| {
            let history = Some(bytes.saturating_sub(*key_bytes)).filter(|history| *history > bytes / 10);
            let history = history.map_or_default(|bytes| format!(" and {} of history", format_bytes(bytes)));
            format!(
                "The largest prefix is {prefix}, with {} ({}){history}.",
                counted(*keys, "key"),
                format_bytes(*key_bytes)
            )
        });
        let leases =
            self.leases.map(|leases| format!("{} use {}.", counted(leases.count, "lease"), format_bytes(leases.bytes)));
        let shortened = self.shortened.map(|history| {
            format!(
                "Within the last hour, history was shortened to fit the quota, keeping at least {}.",
                rough_duration(history.kept_seconds)
            )
        });
        let postponed = self.postponed.as_ref();
        let busiest = || Some(format!("Most of the recent writes went to {}.", postponed?.prefix.as_ref()?));
        let cause = self.forecast.as_ref().and_then(SpaceForecast::explanation).or_else(busiest);
        let postponed = postponed.map(|one| format!("Space is not being reclaimed, because {}.", one.obstacle.cause()));
        [cause, postponed, leases, largest, shortened].into_iter().flatten().collect()
    }

    /// Returns all findings as one paragraph, which is empty if there are none.
    #[must_use]
    pub fn paragraph(&self) -> String {
        let deadline = self.forecast.iter().map(|forecast| format!("The database will be {}.", forecast.deadline()));
        deadline.chain(self.sentences()).collect::<Vec<_>>().join(" ")
    }
}
