//! Renders the charts of up to seven days: snapshots against their schedule, database size against the quota, fsync
//! latency and round-trip times.
//!
//! The schedule chart needs a listing of the bucket, so it is loaded in the background, at most every five minutes. The
//! other charts are rendered for each request, so that they end at the current values.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use chrono::{Local, TimeZone as _};
use futures_util::future::join_all;
use maud::{Markup, html};
use quorate_api::endpoints;
use quorate_api::history::{HistorySample, MetricsHistory, SAMPLE_INTERVAL_SECS};
use quorate_api::settings::BackupSettings;
use quorate_api::status::ServerStatus;
use quorate_base::clock;
use quorate_base::text::format_bytes;
use quorate_config::options;
use quorate_plan::health::QUOTA_WARNING_PERCENT;
use quorate_plan::schedule::Schedule;
use quorate_plan::snapshot_name::ON_DEMAND;

use super::catalog::{self, BUCKET_LABEL, InventoryEntry};
use super::context::{AnsweringServer, DashboardContext};
use super::layout::{format_time, parse_time, with_thousands_separators};
use super::settings_form;

/// How long a page waits for the schedule chart if it has not been rendered yet.
const FIRST_RENDER_TIMEOUT: Duration = Duration::from_millis(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const DAY: u64 = 86_400;
const DAYS: u64 = 7;
/// The width of a chart in SVG units.
const WIDTH: u64 = 700;
/// A snapshot only counts as missing this many seconds after it was due, because the servers stagger their snapshots.
const GRACE_SECONDS: u64 = 1800;
/// The fsync latency in milliseconds above which the disk is too slow (etcd's FAQ, "What does the warning … mean").
const SLOW_FSYNC_MS: f64 = 10.0;

/// Renders the charts for the `servers` that respond.
pub async fn render(dashboard: &Arc<DashboardContext>, status: &ServerStatus, servers: &[AnsweringServer]) -> Markup {
    let answers = join_all(servers.iter().map(|server| server.target.get(endpoints::HISTORY, REQUEST_TIMEOUT))).await;
    let mut histories: Vec<MetricsHistory> = answers.into_iter().flatten().collect();
    histories.sort_by(|one, other| one.node.cmp(&other.node));
    let period = Period::covering(sample_times(&histories), clock::unix_seconds(clock::now()));
    let schedule = cached_schedule_chart(dashboard, status, &histories).await;
    html! {
        section id="schedule" { (schedule) }
        div.cols.near id="pictures" {
            (database_size_chart(&period, &histories))
            (fsync_chart(&period, &histories))
            (round_trip_chart(&period, histories.iter().find(|server| server.node == status.node)))
        }
    }
}

/// Returns the cached schedule chart, and starts to load a new chart if that is stale.
async fn cached_schedule_chart(
    dashboard: &Arc<DashboardContext>,
    status: &ServerStatus,
    histories: &[MetricsHistory],
) -> Markup {
    let mut seen = dashboard.charts.loaded.subscribe();
    if dashboard.charts.claim_refresh() {
        let dashboard = Arc::clone(dashboard);
        let status = status.clone();
        let histories = histories.to_vec();
        tokio::spawn(async move {
            let chart = Box::pin(load_schedule_chart(&dashboard, &status, &histories)).await;
            dashboard.charts.loaded.send_replace(Some(chart));
        });
    }
    let _ = tokio::time::timeout(FIRST_RENDER_TIMEOUT, seen.wait_for(Option::is_some)).await;
    seen.borrow().clone().unwrap_or_else(|| html! { p.note { "Loading the scheduled snapshots…" } })
}

fn sample_times(histories: &[MetricsHistory]) -> impl Iterator<Item = u64> {
    histories.iter().flat_map(|history| &history.samples).map(|sample| sample.at)
}

async fn load_schedule_chart(
    dashboard: &DashboardContext,
    status: &ServerStatus,
    histories: &[MetricsHistory],
) -> Markup {
    let (found, settings) =
        tokio::join!(catalog::collect(dashboard, status), dashboard.target.get(endpoints::SETTINGS, REQUEST_TIMEOUT));
    let rows = found.map_or_default(|found| found.rows);
    let next = status.snapshots.next.as_deref().and_then(parse_time);
    let now = clock::unix_seconds(clock::now());
    let slots = rows.iter().map(|row| row.at.saturating_sub(GRACE_SECONDS));
    let period = Period::covering(sample_times(histories).chain(slots), now);
    let period = Period { end: next.unwrap_or(now).clamp(now, now + DAY), ..period };
    settings.map_or_default(|settings| schedule_chart(&period, &settings, &rows, histories, next))
}

/// The time axis of a chart, in Unix seconds.
#[derive(Clone, Copy, Debug)]
struct Period {
    begin: u64,
    now: u64,
    end: u64,
}

impl Period {
    /// Returns the period from the earliest of `times` until `now`. It lasts between a minute and seven days.
    fn covering(times: impl IntoIterator<Item = u64>, now: u64) -> Self {
        let length = now.saturating_sub(times.into_iter().min().unwrap_or(now)).clamp(60, DAYS * DAY);
        Self { begin: now.saturating_sub(length), now, end: now }
    }

    /// Returns the x coordinate of a Unix time.
    fn x_coordinate(&self, at: u64) -> String {
        let tenths = at.min(self.end).saturating_sub(self.begin) * WIDTH * 10 / (self.end - self.begin).max(1);
        format!("{}.{}", tenths / 10, tenths % 10)
    }

    /// Returns an SVG path with a vertical line at each of `times`.
    fn vertical_lines(&self, times: impl IntoIterator<Item = u64>, from: u32, to: u32) -> String {
        times.into_iter().fold(String::new(), |mut lines, at| {
            let _ = write!(lines, "M{} {from}V{to}", self.x_coordinate(at));
            lines
        })
    }

    /// Renders the vertical lines between the UTC days.
    fn render_day_lines(&self, height: u32) -> Markup {
        let midnights = (self.begin / DAY + 1..=self.end / DAY).map(|day| day * DAY);
        html! { path.day d=(self.vertical_lines(midnights, 0, height)) {} }
    }

    fn render_axis(&self) -> Markup {
        html! { div.axis.ends aria-hidden="true" { @for at in [self.begin, self.end] { span { (format_time(at, self.now)) } } } }
    }
}

/// One row of the schedule chart, for one store. It has the scheduled times with and without a snapshot.
#[derive(Debug, Default, PartialEq, Eq)]
struct ScheduleRow {
    saved: Vec<u64>,
    missing: Vec<u64>,
}

impl ScheduleRow {
    /// Matches the times of the `kept` snapshots to the scheduled `slots`. Both must be sorted. A slot before the
    /// oldest kept snapshot counts as pruned, and not as missing.
    fn match_slots(slots: &[u64], kept: &[u64], now: u64) -> Self {
        let mut lane = Self::default();
        let Some(oldest) = kept.first() else { return lane };
        for (index, slot) in slots.iter().enumerate() {
            let end = slots.get(index + 1).copied().unwrap_or(u64::MAX);
            let after = kept.partition_point(|at| at < slot);
            if kept.get(after).is_some_and(|at| *at < end) {
                lane.saved.push(*slot);
            } else if slot > oldest && slot + GRACE_SECONDS < now {
                lane.missing.push(*slot);
            }
        }
        lane
    }
}

/// Returns the times at which the schedule was due. If there are too many, they are reduced to one for each hour.
fn scheduled_times(schedule: &Schedule, period: &Period) -> Vec<u64> {
    const MAX_SLOTS: usize = 24 * 7;
    let mut slots = Vec::new();
    // The search finds the first slot after a time, and the period's first second can be a slot too.
    let mut at = period.begin.saturating_sub(1);
    while slots.len() <= MAX_SLOTS {
        let moment = i64::try_from(at).ok().and_then(|at| Local.timestamp_opt(at, 0).single());
        let next = moment.and_then(|moment| schedule.next_slot(&moment));
        match next.and_then(|next| u64::try_from(next.timestamp()).ok()) {
            Some(next) if next > at && next <= period.now => slots.push(next),
            _ => return slots,
        }
        at = slots.last().copied().unwrap_or(at);
    }
    (0..24 * DAYS).map(|hour| period.begin + hour * 3600).take_while(|at| *at <= period.now).collect()
}

/// Renders the schedule chart, with one row for each store.
fn schedule_chart(
    period: &Period,
    settings: &BackupSettings,
    rows: &[InventoryEntry],
    servers: &[MetricsHistory],
    next: Option<u64>,
) -> Markup {
    let is_on = |spec| settings_form::is_on(settings, spec);
    let due = settings_form::saved_value(settings, &options::ETCD_SNAPSHOT_SCHEDULE_CRON);
    let due: Option<Schedule> = due.and_then(|text| text.parse().ok());
    let due = match due {
        Some(due) if !is_on(&options::ETCD_DISABLE_SNAPSHOTS) => scheduled_times(&due, period),
        _ => return Markup::default(),
    };

    let has_bucket = is_on(&options::ETCD_S3);
    let is_s3_only = is_on(&options::ETCD_S3_ONLY);
    let storing_servers: &[MetricsHistory] = if has_bucket && is_s3_only { &[] } else { servers };
    let nodes = storing_servers.iter().map(|server| server.node.as_str());

    // A snapshot that an operator took says nothing about the schedule.
    let is_on_demand =
        |row: &InventoryEntry| row.manifest.as_ref().is_some_and(|manifest| manifest.reason == ON_DEMAND);
    let lane = |place: &str| {
        let kept = rows.iter().filter(|row| row.copies.iter().any(|copy| copy.place() == place));
        let mut kept: Vec<u64> = kept.filter(|row| !is_on_demand(row)).map(|row| row.at).collect();
        kept.sort_unstable();
        ScheduleRow::match_slots(&due, &kept, period.now)
    };

    let lanes: Vec<_> = nodes.chain(has_bucket.then_some(BUCKET_LABEL)).map(|place| (place, lane(place))).collect();
    render_schedule(period, &lanes, next)
}

/// Renders the rows of the schedule chart with the names of their stores. If all rows are empty, it only renders the
/// time of the next snapshot.
fn render_schedule(period: &Period, lanes: &[(&str, ScheduleRow)], next: Option<u64>) -> Markup {
    let head =
        html! { div.head { h2 { "Scheduled snapshots" } a.button.first href="snapshots#now" { "Snapshot now" } } };
    if lanes.iter().all(|(_, lane)| lane.saved.is_empty() && lane.missing.is_empty()) {
        return html! {
            (head)
            @if let Some(next) = next { p.note { "The next snapshot is due at " (format_time(next, period.now)) "." } }
        };
    }

    html! {
        (head)
        div.lanes {
            @for (place, lane) in lanes { (render_schedule_row(period, place, lane, next)) }
            (period.render_axis())
        }
        p.legend.note {
            span { svg viewBox="0 0 7 16" aria-hidden="true" { path.saved d="M3.5 0V16" {} } "saved" }
            span { svg viewBox="0 0 7 16" aria-hidden="true" { path.gap d="M3.5 0V16" {} path.hollow d="M3.5 2V14" {} } "missing" }
            span { svg viewBox="0 0 7 16" aria-hidden="true" { path.next d="M3.5 0V16" {} path.hollow d="M3.5 2V14" {} } "next" }
        }
    }
}

/// Renders one row of the schedule chart.
fn render_schedule_row(period: &Period, place: &str, lane: &ScheduleRow, next: Option<u64>) -> Markup {
    let ticks = |slots: &[u64], from, to| period.vertical_lines(slots.iter().copied(), from, to);
    let all = lane.saved.len() + lane.missing.len();
    let words = if all == 0 { "none".to_owned() } else { format!("{} of {all}", lane.saved.len()) };
    let next: Vec<u64> = next.into_iter().filter(|next| *next <= period.end).collect();
    html! {
        span { (place) }
        svg viewBox=(format!("0 0 {WIDTH} 24")) preserveAspectRatio="none" role="img" aria-label=(format!("{place}: {words} snapshots")) {
            (period.render_day_lines(24))
            path.saved d=(ticks(&lane.saved, 3, 21)) {}
            path.gap d=(ticks(&lane.missing, 3, 21)) {}
            path.hollow d=(ticks(&lane.missing, 5, 19)) {}
            path.next d=(ticks(&next, 3, 21)) {}
            path.hollow d=(ticks(&next, 5, 19)) {}
        }
        @if lane.missing.is_empty() { span.note { (words) } } @else { span.is.broken { (words) } }
    }
}

/// The height of a line chart in SVG units.
const HEIGHT: f64 = 32.0;

/// The vertical scale of a chart, which begins at zero.
struct Scale {
    top: f64,
    /// A value that is marked with a dashed line if it is within the scale.
    limit: Option<f64>,
    /// Formats a value with its unit.
    label: fn(f64) -> String,
}

/// Returns the lowest of 1, 2, 5, 10, 20, 50 and so on that is at least `largest`.
fn round_up(largest: f64) -> f64 {
    let steps = (0..9).flat_map(|power| [1.0, 2.0, 5.0].map(|step| step * 10_f64.powi(power)));
    steps.into_iter().find(|top| *top >= largest).unwrap_or(largest)
}

/// Returns the top of the scale for a database of `largest` bytes. It follows the data, because a small database would
/// be invisible next to its quota.
fn size_scale(largest: u64, quota: u64) -> u64 {
    let top = largest.max(1024).checked_next_power_of_two().unwrap_or(largest);
    if quota >= largest && quota > 0 { top.min(quota) } else { top }
}

/// Returns an SVG path through the samples, and the time and value of the last sample. `top` is the value at the top of
/// the chart.
fn line_path(
    period: &Period,
    samples: &[HistorySample],
    top: f64,
    value: impl Fn(&HistorySample) -> Option<f64>,
) -> (String, Option<(u64, f64)>) {
    let mut path = String::new();
    let mut last = None::<(u64, f64)>;
    for sample in samples.iter().filter(|sample| sample.at >= period.begin) {
        let Some(found) = value(sample) else { continue };
        let x = period.x_coordinate(sample.at);
        let y = HEIGHT * (1.0 - (found / top).clamp(0.0, 1.0));
        // A gap means that the server was not serving. `h0` makes a single sample visible as a dot.
        let _ = match last {
            Some((before, _)) if sample.at.saturating_sub(before) <= 3 * SAMPLE_INTERVAL_SECS => {
                write!(path, "L{x} {y:.1}")
            }
            _ => write!(path, "M{x} {y:.1}h0"),
        };
        last = Some((sample.at, found));
    }
    (path, last)
}

fn render_plot(
    period: &Period,
    name: &str,
    samples: &[HistorySample],
    scale: &Scale,
    value: impl Fn(&HistorySample) -> Option<f64>,
) -> Markup {
    let (path, last) = line_path(period, samples, scale.top, value);
    // The last value is shown with its time, because a server that is not serving has no current value.
    let words = last.map_or_else(
        || "no data".to_owned(),
        |(at, last)| format!("{} at {}", (scale.label)(last), format_time(at, period.now)),
    );
    let limit = scale.limit.filter(|limit| *limit <= scale.top);
    let limit = limit.map(|limit| format!("M0 {:.1}H{WIDTH}", HEIGHT * (1.0 - limit / scale.top)));
    html! {
        div.caption { span { (name) } span.note { (words) } }
        div.scale.note { span { ((scale.label)(scale.top)) } span { "0" } }
        svg viewBox=(format!("0 0 {WIDTH} {HEIGHT}")) preserveAspectRatio="none" role="img" aria-label=(format!("{name}: {words}")) {
            (period.render_day_lines(32))
            @if let Some(limit) = limit { path.limit d=(limit) {} }
            path.line d=(path) {}
        }
    }
}

#[allow(clippy::cast_precision_loss, reason = "a picture")]
fn database_size_chart(period: &Period, servers: &[MetricsHistory]) -> Markup {
    let quota = servers.first().map_or(0, |server| server.quota);
    let sizes = servers.iter().flat_map(|server| &server.samples).map(|sample| sample.db_size);
    let Some(largest) = sizes.max() else { return Markup::default() };
    let scale = Scale {
        top: size_scale(largest, quota) as f64,
        limit: (quota > 0).then_some((quota / 100 * QUOTA_WARNING_PERCENT) as f64),
        label: |bytes| format_bytes(round_to_u64(bytes)),
    };
    html! {
        section id="database" {
            div.head { h2 { "Database size" } @if quota > 0 { span.note { "The quota is " (format_bytes(quota)) "." } } }
            div.plots {
                @for server in servers { (render_plot(period, &server.node, &server.samples, &scale, |sample| Some(sample.db_size as f64))) }
                (period.render_axis())
            }
        }
    }
}

fn format_millis(value: f64) -> String {
    if value < 10.0 {
        format!("{value:.1} ms")
    } else {
        format!("{} ms", with_thousands_separators(round_to_u64(value)))
    }
}

#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the cast saturates, and the value is only shown"
)]
fn round_to_u64(value: f64) -> u64 {
    value.round() as u64
}

fn fsync_chart(period: &Period, servers: &[MetricsHistory]) -> Markup {
    let all = servers.iter().flat_map(|server| &server.samples).filter_map(|sample| sample.fsync_ms);
    // SQL datastores do not report fsync latency.
    let Some(largest) = all.reduce(f64::max) else { return Markup::default() };
    let scale =
        Scale { top: round_up(largest.max(2.0 * SLOW_FSYNC_MS)), limit: Some(SLOW_FSYNC_MS), label: format_millis };
    html! {
        section id="fsyncs" {
            div.head { h2 { "fsync latency" } span.note { "p99, should be below " (format_millis(SLOW_FSYNC_MS)) } }
            div.plots {
                @for server in servers { (render_plot(period, &server.node, &server.samples, &scale, |sample| sample.fsync_ms)) }
                (period.render_axis())
            }
        }
    }
}

/// Renders the round-trip times from the server `from` to each other server.
fn round_trip_chart(period: &Period, from: Option<&MetricsHistory>) -> Markup {
    let Some(from) = from else { return Markup::default() };
    // The last sample is not enough, because it lacks a server that is down, and lacks all servers after a restart.
    let others: BTreeSet<&String> = from.samples.iter().flat_map(|sample| sample.round_trips.keys()).collect();
    if others.is_empty() {
        return Markup::default();
    }
    let largest = from.samples.iter().flat_map(|sample| sample.round_trips.values()).copied().fold(1.0, f64::max);
    let scale = Scale { top: round_up(largest), limit: None, label: format_millis };
    html! {
        section id="round-trips" {
            div.head { h2 { "Round-trip time" } span.note { "from " (from.node) } }
            div.plots {
                @for other in others { (render_plot(period, other, &from.samples, &scale, |sample| sample.round_trips.get(other).copied())) }
                (period.render_axis())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_781_706_667;

    #[test]
    fn what_was_pruned_is_not_missing() {
        let slots = [100_000, 200_000, 300_000, 400_000, 500_000];
        let lane = |kept: &[u64], now| ScheduleRow::match_slots(&slots, kept, now);
        assert_eq!(lane(&[], 600_000), ScheduleRow::default());
        assert_eq!(
            lane(&[200_060, 300_070, 500_001], 600_000),
            ScheduleRow { saved: vec![200_000, 300_000, 500_000], missing: vec![400_000] }
        );
        // The last snapshot is not missing until its grace period has passed.
        assert_eq!(lane(&[400_060], 500_100).missing, Vec::<u64>::new());
        assert_eq!(lane(&[400_060], 502_000).missing, [500_000]);
    }

    #[test]
    fn charts_without_data_are_hidden() {
        let period = Period::covering([0], NOW);
        let schedule = |saved: Vec<u64>| {
            render_schedule(&period, &[("node1", ScheduleRow { saved, missing: Vec::new() })], Some(NOW)).into_string()
        };

        let empty = schedule(Vec::new());
        assert!(!empty.contains("<svg") && empty.contains("Snapshot now"), "{empty}");
        assert!(schedule(vec![NOW]).contains("<svg"));
        assert_eq!(database_size_chart(&period, &[MetricsHistory::default()]).into_string(), "");
    }

    #[test]
    fn a_week_has_the_times_of_its_schedule() {
        let period = Period::covering([0], NOW);
        assert_eq!([period.begin, u64::MAX].map(|at| period.x_coordinate(at)), ["0.0", "700.0"]);
        assert_eq!(period.begin + 7 * DAY, NOW);
        let all = |text: &str| scheduled_times(&text.parse().unwrap(), &period);
        let daily = all("0 3 * * *");
        assert!((6..=7).contains(&daily.len()) && daily.windows(2).all(|two| two[1] - two[0] == DAY), "{daily:?}");
        assert!(all("@every 5m").windows(2).all(|two| two[1] - two[0] == 3600));
        assert!(all("@every 5m").len() <= 24 * 7);
        let period = Period::covering([NOW / DAY * DAY], NOW);
        let all = |text: &str| scheduled_times(&text.parse().unwrap(), &period);
        let first = Local.timestamp_opt(i64::try_from(period.begin).unwrap(), 0).unwrap();
        assert_eq!(all(&first.format("%M %H * * *").to_string())[0], period.begin);
    }

    #[test]
    fn round_trips_are_shown_for_a_server_that_the_last_sample_lacks() {
        let period = Period::covering([0], NOW);
        let round_trips = [("node3".to_owned(), 0.4)].into();
        let before = HistorySample { at: NOW - 1200, round_trips, ..HistorySample::default() };
        let samples = vec![before, HistorySample { at: NOW, ..HistorySample::default() }];
        let history = MetricsHistory { samples, ..MetricsHistory::default() };
        assert!(round_trip_chart(&period, Some(&history)).into_string().contains("node3"));
    }

    #[test]
    fn a_line_is_interrupted_where_nothing_was_seen() {
        let period = Period::covering([0], NOW);
        let sample = |at, db_size| HistorySample { at: period.begin + at, db_size, ..HistorySample::default() };
        let samples = [sample(0, 0), sample(1200, 50), sample(DAY, 200)];
        #[allow(clippy::cast_precision_loss, reason = "small")]
        let (path, last) = line_path(&period, &samples, 100.0, |sample| Some(sample.db_size as f64));
        assert_eq!((path.as_str(), last), ("M0.0 32.0h0L1.3 16.0M100.0 0.0h0", Some((period.begin + DAY, 200.0))));
    }

    #[test]
    fn chart_fits_its_samples_and_ends_at_the_current_value() {
        let first = HistorySample { at: NOW - 780, ..HistorySample::default() };
        let samples = [first, HistorySample { at: NOW, db_size: 100, ..HistorySample::default() }];
        let period = Period::covering(samples.iter().map(|sample| sample.at), NOW);
        let size = |sample: &HistorySample| u32::try_from(sample.db_size).ok().map(f64::from);
        assert_eq!(line_path(&period, &samples, 100.0, size), ("M0.0 32.0h0L700.0 0.0".into(), Some((NOW, 100.0))));
    }

    #[test]
    fn scales_follow_the_data() {
        const GIB: u64 = 1 << 30;
        for (largest, quota, top) in [
            (0, 8 * GIB, 1024),
            (3 << 20, 8 * GIB, 4 << 20),
            (5 * GIB, 6 * GIB, 6 * GIB),
            (7 * GIB, 6 * GIB, 8 * GIB),
            (GIB, 0, GIB),
        ] {
            assert_eq!(size_scale(largest, quota), top, "{largest} of {quota}");
        }
        assert_eq!(
            [0.3, 1.1, 20.0, 340.0].map(|largest| format_millis(round_up(largest))),
            ["1.0 ms", "2.0 ms", "20 ms", "500 ms"]
        );
    }
}
