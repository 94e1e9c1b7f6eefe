//! Draws the archive as a band with one row for each UTC day. A row has a bar for the revisions of each hour, above a
//! strip that shows the windows and gaps. Each day, and each hour that has revisions, links to its changes.

use std::collections::BTreeMap;

use maud::{Markup, html};
use quorate_api::archive_search::ArchiveSearchResponse;
use quorate_api::status::ServerStatus;
use quorate_plan::archive::index::ArchiveWindow;
use quorate_plan::archive::moment::to_utc;
use quorate_plan::archive::name::Timeline;

use super::query::TimelineQuery;
use super::summary::{current_timeline, window_before};
use crate::layout::with_thousands_separators;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
const WEEK_MS: u64 = 7 * DAY_MS;
/// The width of a row in SVG units, one for each minute.
const ROW_WIDTH: u64 = DAY_MS / MINUTE_MS;
const ROW_HEIGHT: u64 = 40;
/// The height of the highest bar, which is also where the bars stand.
const BAR_HEIGHT: u64 = 28;
/// A span is drawn at least this many units wide, so that a short gap stays visible.
const MIN_SPAN_WIDTH: u64 = 5;

/// A window or a gap on the strip.
#[derive(Debug, PartialEq, Eq)]
struct Span {
    class: &'static str,
    from_ms: u64,
    to_ms: u64,
}

impl Span {
    /// Renders the part of the span that falls on the day that starts at `day_ms`.
    fn render(&self, day_ms: u64) -> Markup {
        if self.to_ms < day_ms || self.from_ms >= day_ms + DAY_MS {
            return Markup::default();
        }
        let left = (self.from_ms.saturating_sub(day_ms) / MINUTE_MS).min(ROW_WIDTH - MIN_SPAN_WIDTH);
        let right = (self.to_ms - day_ms).div_ceil(MINUTE_MS).clamp(left + MIN_SPAN_WIDTH, ROW_WIDTH);
        // A gap has the full height, so that it does not differ from a window by its colour alone.
        let top = if self.class == "missing" { 0 } else { BAR_HEIGHT + 3 };
        html! { rect class=(self.class) x=(left) y=(top) width=(right - left) height=(ROW_HEIGHT - top) {} }
    }
}

/// Returns the spans in the order in which they are drawn, with the gaps on top. The newest window of the `current`
/// timeline lasts at least until `current_until_ms`, because it stays restorable while nothing changes.
fn spans(windows: &[ArchiveWindow], current: Option<&Timeline>, current_until_ms: u64) -> Vec<Span> {
    let newest = windows.iter().rposition(|window| Some(&window.timeline) == current);
    let mut spans = Vec::new();
    let mut gaps = Vec::new();
    for (index, window) in windows.iter().enumerate() {
        let class = if Some(&window.timeline) == current { "restorable" } else { "other" };
        let to_ms = if newest == Some(index) { window.to_ms.max(current_until_ms) } else { window.to_ms };
        spans.push(Span { class, from_ms: window.from_ms, to_ms });
        if let Some(before) = window_before(windows, index) {
            gaps.push(Span { class: "missing", from_ms: before.to_ms, to_ms: window.from_ms });
        }
    }
    spans.append(&mut gaps);
    spans
}

/// What the rows of the band have in common.
struct Band<'a> {
    /// The number of revisions by the start of the hour, for the days that are shown.
    hours: BTreeMap<u64, u64>,
    /// The number of revisions that the highest bar stands for.
    peak: u64,
    spans: Vec<Span>,
    query: &'a TimelineQuery,
    has_links: bool,
}

impl Band<'_> {
    fn period_link(&self, from_ms: u64, length_ms: u64) -> String {
        let to_ms = from_ms + length_ms - 1;
        TimelineQuery { from_ms: Some(from_ms), to_ms: Some(to_ms), ..self.query.filters_only() }.link("changes")
    }

    fn render_hour(&self, hour_ms: u64, revisions: u64) -> Markup {
        let left = hour_ms % DAY_MS / MINUTE_MS;
        let height = (revisions.saturating_mul(BAR_HEIGHT) / self.peak.max(1)).clamp(2, BAR_HEIGHT);
        let start = to_utc(hour_ms).format("%-d %B, %H:%M UTC");
        let count = with_thousands_separators(revisions);
        let label = format!("{start}: {count} {}", if revisions == 1 { "change" } else { "changes" });
        let period = self.query.from_ms.zip(self.query.to_ms);
        let is_selected = period.is_some_and(|(from_ms, to_ms)| (from_ms..=to_ms).contains(&hour_ms));
        let shapes = html! {
            title { (label) }
            rect.hour.selected[is_selected] x=(left) y="0" width="60" height=(ROW_HEIGHT) {}
            rect.count x=(left + 4) y=(BAR_HEIGHT - height) width="52" height=(height) {}
        };
        // The hours are not tab stops, because a week has 168 of them. The day's link and the form reach the same list.
        html! {
            @if self.has_links { a href=(self.period_link(hour_ms, HOUR_MS)) tabindex="-1" aria-label=(label) { (shapes) } }
            @else { g { (shapes) } }
        }
    }

    fn render_day(&self, day_ms: u64) -> Markup {
        let name = to_utc(day_ms).format("%a %-d %b").to_string();
        let hours = || self.hours.range(day_ms..day_ms + DAY_MS);
        let total = with_thousands_separators(hours().map(|(_, revisions)| *revisions).fold(0, u64::saturating_add));
        html! {
            span.nowrap { @if self.has_links { a href=(self.period_link(day_ms, DAY_MS)) { (name) } } @else { (name) } }
            svg viewBox={ "0 0 " (ROW_WIDTH) " " (ROW_HEIGHT) } preserveAspectRatio="none" role="group" aria-label={ "Changes per hour on " (name) } {
                path.day d={ "M0 0V40M360 0V40M720 0V40M1080 0V40M1440 0V40M0 " (BAR_HEIGHT) "H1440" } {}
                @for (hour_ms, revisions) in hours() { (self.render_hour(*hour_ms, *revisions)) }
                @for span in &self.spans { (span.render(day_ms)) }
            }
            span.note { (total) span.wide { " changes" } }
        }
    }
}

/// Renders up to seven days of the band, with links to earlier and later days.
pub fn render(
    status: &ServerStatus,
    found: &ArchiveSearchResponse,
    query: &TimelineQuery,
    has_links: bool,
    now_ms: u64,
) -> Markup {
    let day_of = |ms: u64| ms - ms % DAY_MS;
    let starts = found.windows.iter().map(|window| window.from_ms).chain(found.hours.first().map(|hour| hour.from_ms));
    let oldest_day = day_of(starts.fold(now_ms, u64::min));
    let last_day = day_of(now_ms).saturating_sub(u64::from(query.weeks_back) * WEEK_MS).max(oldest_day);
    let first_day = last_day.saturating_sub(WEEK_MS - DAY_MS).max(oldest_day);

    let shown = found.hours.iter().filter(|hour| (first_day..last_day + DAY_MS).contains(&hour.from_ms));
    let hours: BTreeMap<u64, u64> = shown.map(|hour| (hour.from_ms, hour.revisions)).collect();
    let current_until_ms = if found.is_current { now_ms } else { 0 };
    let spans = spans(&found.windows, current_timeline(status, &found.windows), current_until_ms);
    let band = Band { peak: hours.values().copied().max().unwrap_or(0), hours, spans, query, has_links };
    let week_link = |weeks_back| TimelineQuery { weeks_back, ..query.clone() }.link("band");

    html! {
        section id="band" {
            div.head { h2 { "Changes per hour" } @if has_links { span.note { "Click a day or an hour to list its changes." } } }
            div.lanes.band {
                @for day in first_day / DAY_MS..=last_day / DAY_MS { (band.render_day(day * DAY_MS)) }
                div.axis aria-hidden="true" { @for hour in ["00", "06", "12", "18"] { span { (hour) span.wide { ":00" } } } }
            }
            p.legend.note {
                span { i.key.count {} "changes, up to " (with_thousands_separators(band.peak)) " per hour" }
                span { i.key.restorable {} "restorable" }
                span { i.key.other {} "restorable, on another timeline" }
                span { i.key.missing {} "gap" }
            }
            @if first_day > oldest_day || query.weeks_back > 0 {
                p.pages {
                    @if first_day > oldest_day { a href=(week_link(query.weeks_back.saturating_add(1))) { "Earlier days" } }
                    @if query.weeks_back > 0 { a href=(week_link(query.weeks_back - 1)) { "Later days" } }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_lie_between_the_windows_of_one_timeline() {
        let window = |cluster, from_ms, to_ms| ArchiveWindow {
            timeline: Timeline::first(cluster),
            first_revision: 1,
            last_revision: 2,
            from_ms,
            to_ms,
        };
        let windows = [window("a", 0, 10), window("b", 20, 30), window("b", 40, 50)];
        let found = spans(&windows, Some(&Timeline::first("b")), 99);
        let found: Vec<_> = found.iter().map(|span| (span.class, span.from_ms, span.to_ms)).collect();
        assert_eq!(found, [("other", 0, 10), ("restorable", 20, 30), ("restorable", 40, 99), ("missing", 30, 40)]);
    }

    #[test]
    fn a_span_is_cut_at_midnight_and_stays_visible() {
        let span = Span { class: "missing", from_ms: DAY_MS - 1, to_ms: DAY_MS + HOUR_MS };
        let [first, second, third] = [0, DAY_MS, 2 * DAY_MS].map(|day_ms| span.render(day_ms).into_string());
        assert!(first.contains(r#"x="1435""#) && first.contains(r#"width="5""#), "{first}");
        assert!(second.contains(r#"x="0""#) && second.contains(r#"width="60""#), "{second}");
        assert_eq!(third, "");
    }
}
