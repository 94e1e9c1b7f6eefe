//! Predicts when the database will reach its quota, and finds the writes that are responsible.
//!
//! The pages in use show every kind of growth, but history and its compaction can hide a leak. The size of the created
//! and deleted keys is therefore examined as well. Leases and growing values show in neither, but in measurements of
//! the live data.

use quorate_base::text::escape_control;

use super::outlook::{GrowthCause, SpaceForecast};
use super::series::{ContentsReading, SpaceSample, SpaceSeries};
use super::traffic::{WriteCounts, WriteTraffic};
use super::trend::{self, GrowthTrend, TrendPoint};

/// Writes explain nothing until they have been counted for this long.
const MIN_OBSERVED_MS: u64 = 3000;
/// Most clusters compact at least this often, in seconds, so that their history stops growing after twice that time.
const USUAL_COMPACTION_INTERVAL: u64 = 3600;
/// Early compaction keeps mere history below this percentage of the quota.
const COMPACTED_PERCENT: u64 = 89;

/// What a forecast needs in addition to the samples.
#[derive(Clone, Copy, Debug, Default)]
pub struct ForecastFacts {
    /// The quota in bytes, or 0 if there is no limit.
    pub quota: u64,
    /// True if this server compacts early and defragments, so that history and free pages cannot fill the database.
    pub reclaims_space: bool,
}

/// Checks whether the pages in use are growing steadily, for whatever reason.
#[must_use]
pub fn is_growing(series: &SpaceSeries, quota: u64) -> bool {
    quota > 0 && used_trend(series, quota).is_some()
}

/// Returns the forecast, or `None` if nothing suggests that the database will fill.
#[must_use]
pub fn forecast(series: &SpaceSeries, facts: &ForecastFacts) -> Option<SpaceForecast> {
    if facts.quota == 0 {
        return None;
    }
    let used = of_used_pages(series, facts);
    // The pages are measured, whereas the size of the leases is an estimate.
    if used.as_ref().is_some_and(|forecast| forecast.cause == GrowthCause::Leases) {
        return used;
    }
    let earliest = |all: [Option<SpaceForecast>; 2]| all.into_iter().flatten().min_by_key(|one| one.full_in_seconds);
    let live = earliest([of_new_keys(series, facts), of_contents(series, facts)]);
    if facts.reclaims_space { live.or(used) } else { earliest([live, used]).or_else(|| of_free_pages(series, facts)) }
}

/// Returns the key or prefix that has received most of the last writes, which add up to a quarter of the quota.
#[must_use]
pub fn busiest_prefix(series: &SpaceSeries, quota: u64) -> Option<String> {
    let mut traffic = WriteTraffic::default();
    for sample in series.samples.iter().rev() {
        traffic.merge(&sample.traffic);
        if traffic.total.bytes >= quota / 4 {
            break;
        }
    }
    if traffic.total.bytes < quota / 100 {
        return None;
    }

    let prefix = culprit(&traffic, |counts| counts.bytes).0?;
    Some(escape_control(&String::from_utf8_lossy(prefix)))
}

fn trend_of(series: &SpaceSeries, quota: u64, size_and_peak: impl Fn(&SpaceSample) -> [u64; 2]) -> Option<GrowthTrend> {
    let point = |sample: &SpaceSample| {
        let [size, peak] = size_and_peak(sample);
        TrendPoint { at_ms: sample.reading.at_ms, size, peak }
    };
    trend::find(&series.samples.iter().map(point).collect::<Vec<_>>(), quota)
}

fn used_trend(series: &SpaceSeries, quota: u64) -> Option<GrowthTrend> {
    trend_of(series, quota, |sample| [sample.reading.in_use, sample.peak])
}

fn of_used_pages(series: &SpaceSeries, facts: &ForecastFacts) -> Option<SpaceForecast> {
    let trend = used_trend(series, facts.quota)?;
    let traffic = series.traffic_after(trend.start);

    // Checks whether records of this size explain the growth. Pages can be more than half empty.
    let explains = |bytes: u64| {
        u128::from(bytes) * 3 * u128::from(trend.period_ms) >= u128::from(trend.bytes) * u128::from(traffic.observed_ms)
    };

    let outlasts_compaction = trend.period_ms / 1000 > 3 * USUAL_COMPACTION_INTERVAL;
    let is_history_a_threat = outlasts_compaction
        || if facts.reclaims_space {
            series.latest()?.in_use >= facts.quota / 100 * COMPACTED_PERCENT
        } else {
            trend.full_in_seconds < USUAL_COMPACTION_INTERVAL
        };
    if traffic.observed_ms < MIN_OBSERVED_MS {
        return is_history_a_threat.then(|| unattributed(&trend, GrowthCause::Unknown));
    }

    let total = traffic.total;
    if !explains(total.bytes) {
        let lease_bytes = series.contents.last().map_or(0, |contents| contents.lease_bytes);
        let cause = if lease_bytes * 4 >= trend.bytes { GrowthCause::Leases } else { GrowthCause::Unknown };
        return Some(unattributed(&trend, cause));
    }

    if explains(total.gained_bytes()) && total.gained_bytes() >= total.history_bytes() * 3 {
        return Some(blame_new_keys(&trend, &traffic));
    }
    is_history_a_threat.then(|| {
        let blame = if total.gained_bytes() > total.history_bytes() { blame_new_keys } else { blame_rewrites };
        blame(&trend, &traffic)
    })
}

fn of_contents(series: &SpaceSeries, facts: &ForecastFacts) -> Option<SpaceForecast> {
    let point = |contents: &ContentsReading| {
        // Leases have random IDs, so their pages are only about half full.
        let size = contents.key_bytes * series.page_percent().unsigned_abs() / 100 + contents.lease_bytes * 3 / 2;
        TrendPoint { at_ms: contents.at_ms, size, peak: size }
    };
    let mut trend = trend::find(&series.contents.iter().map(point).collect::<Vec<_>>(), facts.quota)?;
    let first = series.contents.get(trend.start)?;
    let last = series.contents.last()?;
    let age_ms = Some(series.latest()?.at_ms.saturating_sub(last.at_ms)).filter(|age| *age <= trend.period_ms / 3)?;
    trend.full_in_seconds = trend.full_in_seconds.saturating_sub(age_ms / 1000);
    if last.lease_bytes.saturating_sub(first.lease_bytes) * 3 >= trend.bytes {
        return Some(unattributed(&trend, GrowthCause::Leases));
    }
    let traffic = series.traffic_after(series.samples.partition_point(|sample| sample.reading.at_ms < first.at_ms));
    let are_values_growing = traffic.total.created_bytes * 4 < trend.bytes && traffic.total.bytes >= trend.bytes;
    are_values_growing.then(|| blame_rewrites(&trend, &traffic))
}

fn of_new_keys(series: &SpaceSeries, facts: &ForecastFacts) -> Option<SpaceForecast> {
    let now = series.samples.last()?;
    let gained_since = |gained: i64| (now.gained - gained) * series.page_percent() / 100;
    // The live data cannot be larger than the pages at any earlier time, plus the keys that were added since.
    let bound = |sample: &SpaceSample| Some(sample.reading.in_use + u64::try_from(gained_since(sample.gained)).ok()?);
    let kept = if facts.reclaims_space { series.samples.iter().filter_map(bound).min()? } else { now.reading.in_use };
    let size = |gained: i64| kept.saturating_add_signed(-gained_since(gained));
    let trend = trend_of(series, facts.quota, |sample| [size(sample.gained), size(sample.peak_gained)])?;
    let traffic = series.traffic_after(trend.start);
    // The size of deleted keys is only estimated, so the number of keys must confirm the growth.
    let (_, counts) = culprit(&traffic, WriteCounts::gained_bytes);
    (counts.gained_bytes() * 8 >= trend.bytes).then(|| blame_new_keys(&trend, &traffic))
}

fn of_free_pages(series: &SpaceSeries, facts: &ForecastFacts) -> Option<SpaceForecast> {
    let trend = trend_of(series, facts.quota, |sample| [sample.reading.file; 2])?;
    let period = series.samples.get(trend.start..)?;
    let used = period.iter().map(|sample| sample.peak).max()?.saturating_sub(period.first()?.reading.in_use);
    (used * 2 < trend.bytes).then(|| unattributed(&trend, GrowthCause::FreePages))
}

fn unattributed(trend: &GrowthTrend, cause: GrowthCause) -> SpaceForecast {
    SpaceForecast { full_in_seconds: trend.full_in_seconds, cause, prefix: None, keys_per_day: 0 }
}

fn blame_new_keys(trend: &GrowthTrend, traffic: &WriteTraffic) -> SpaceForecast {
    let gained = |counts: &WriteCounts| counts.created.saturating_sub(counts.deleted);
    attributed(trend, GrowthCause::NewKeys, traffic, WriteCounts::gained_bytes, gained)
}

fn blame_rewrites(trend: &GrowthTrend, traffic: &WriteTraffic) -> SpaceForecast {
    let writes = |counts: &WriteCounts| counts.rewritten + counts.deleted;
    attributed(trend, GrowthCause::RewrittenKeys, traffic, WriteCounts::history_bytes, writes)
}

/// Returns the prefix with the most `bytes` and its writes, or all writes if no prefix stands out.
fn culprit(traffic: &WriteTraffic, bytes: fn(&WriteCounts) -> u64) -> (Option<&[u8]>, &WriteCounts) {
    let found = traffic.prefixes.dominant(bytes).filter(|(_, counts)| bytes(counts) * 5 >= bytes(&traffic.total));
    found.map_or((None, &traffic.total), |(prefix, counts)| (Some(prefix), counts))
}

fn attributed(
    trend: &GrowthTrend,
    cause: GrowthCause,
    traffic: &WriteTraffic,
    bytes: fn(&WriteCounts) -> u64,
    keys: fn(&WriteCounts) -> u64,
) -> SpaceForecast {
    let (prefix, counts) = culprit(traffic, bytes);
    SpaceForecast {
        prefix: prefix.map(|prefix| escape_control(&String::from_utf8_lossy(prefix))),
        keys_per_day: keys(counts).saturating_mul(86_400_000) / traffic.observed_ms.max(1),
        ..unattributed(trend, cause)
    }
}
