//! Finds sustained growth in a size, on any time scale from seconds to days.
//!
//! A period shows growth if the size reached a new high in each of its quarters, by similar amounts. A finished bulk
//! load fails that test in its last quarter. The rising edge of a sawtooth passes it, so growth is also ignored until
//! it has passed the peak from which the size fell before.

const PARTS: u64 = 4;
const MIN_PERIOD_MS: u64 = 10_000;
/// Growth is not extrapolated for longer than this many times the period in which it was observed.
const MAX_EXTRAPOLATION: u64 = 200;
const MAX_FORECAST_SECONDS: u64 = 30 * 86_400;
/// A peak at this percentage of the quota was an incident, so it does not make later growth harmless.
const INCIDENT_PERCENT: u64 = 85;

/// A size in bytes at a monotonic time.
#[derive(Clone, Copy, Debug)]
pub(super) struct TrendPoint {
    pub at_ms: u64,
    pub size: u64,
    /// The highest size since the previous point.
    pub peak: u64,
}

/// Growth that has lasted until the last point.
#[derive(Clone, Copy, Debug)]
pub(super) struct GrowthTrend {
    /// The index of the point at which the period begins.
    pub start: usize,
    pub period_ms: u64,
    /// The growth in that period.
    pub bytes: u64,
    pub full_in_seconds: u64,
}

/// Returns the growth in the shortest period that added a tenth of the quota, or else in the longest period.
pub(super) fn find(points: &[TrendPoint], quota: u64) -> Option<GrowthTrend> {
    let mut found = None;
    for trend in (0..points.len()).rev().filter_map(|start| since(points, start, quota)) {
        found = Some(trend);
        if trend.bytes >= quota / 10 {
            break;
        }
    }
    found
}

fn since(points: &[TrendPoint], start: usize, quota: u64) -> Option<GrowthTrend> {
    let first = points.get(start)?;
    let last = points.last()?;
    let period_ms = last.at_ms.checked_sub(first.at_ms).filter(|period| *period >= MIN_PERIOD_MS)?;
    if last.size.saturating_sub(first.size) <= quota.saturating_sub(last.size) / MAX_EXTRAPOLATION {
        return None;
    }
    // Begin a little earlier, because the period may start in a trough.
    let lead = points.partition_point(|point| point.at_ms + period_ms / PARTS <= first.at_ms);
    let highs = [0, 1, 2, 3, PARTS].map(|part| {
        let end_ms = first.at_ms + period_ms * part / PARTS;
        points[lead..].iter().take_while(|point| point.at_ms <= end_ms).map(|point| point.peak).max().unwrap_or(0)
    });
    let [low, .., high] = highs;
    let bytes = high - low;
    let is_even = highs.windows(2).all(|pair| (bytes..=bytes * 9 / 2).contains(&((pair[1] - pair[0]) * 10)));
    // Neither a deletion nor a trough may have undone half of the growth.
    let has_lasted = last.size >= first.size + bytes / 2;

    let earlier = points[..=start].iter().rev().map(|point| point.peak);
    let earlier_peak = earlier.take_while(|peak| *peak < quota / 100 * INCIDENT_PERCENT).max().unwrap_or(0);
    let is_repetition = earlier_peak > first.size + bytes / 2
        && high <= earlier_peak + earlier_peak / 10
        && high < quota / 100 * INCIDENT_PERCENT
        && earlier_peak > low;

    let left_ms = (u128::from(quota.saturating_sub(high)) * u128::from(period_ms)).checked_div(bytes.into())?;
    let full_in_seconds = u64::try_from(left_ms / 1000).ok()?;
    let is_in_range = full_in_seconds <= MAX_FORECAST_SECONDS.min(period_ms / 1000 * MAX_EXTRAPOLATION);
    (is_even && has_lasted && !is_repetition && is_in_range && !has_stopped(&points[start..], period_ms))
        .then_some(GrowthTrend { start, period_ms, bytes, full_in_seconds })
}

/// Checks whether the size has gone without a new high for much longer than at any time before.
fn has_stopped(points: &[TrendPoint], period_ms: u64) -> bool {
    let mut high = 0;
    let mut pause_ms = 0;
    let mut longest_ms = 0;
    for (earlier, point) in points.iter().zip(points.iter().skip(1)) {
        if point.peak > high {
            // The time before the growth began is no pause.
            let has_begun = points.first().is_some_and(|first| high > first.peak);
            (high, longest_ms, pause_ms) = (point.peak, if has_begun { pause_ms.max(longest_ms) } else { 0 }, 0);
        } else {
            pause_ms += point.at_ms - earlier.at_ms;
        }
    }
    pause_ms > 3 * longest_ms + MIN_PERIOD_MS + period_ms / 100
}
