//! States in words what the archive can restore: in the Timeline page's heading and in its table of windows and gaps.

use maud::{Markup, html};
use quorate_api::archive::{ArchiveStatus, ArchiveStoreStatus};
use quorate_api::archive_search::ArchiveSearchResponse;
use quorate_api::status::ServerStatus;
use quorate_base::error::{AdvisedAction, ServiceVerb};
use quorate_base::text::escape_control;
use quorate_plan::archive::index::ArchiveWindow;
use quorate_plan::archive::moment::to_utc;
use quorate_plan::archive::name::Timeline;

use crate::formatting::format_second;
use crate::layout::{capitalize, format_duration, spell_count};
use crate::{layout, next_step};

/// The table lists only this many of the newest windows.
const MAX_LISTED_WINDOWS: usize = 20;

/// Returns the timeline that is being written. If the server has not reported it, this is the last timeline written.
pub fn current_timeline<'a>(status: &'a ServerStatus, windows: &'a [ArchiveWindow]) -> Option<&'a Timeline> {
    let reported = status.archive.as_ref().and_then(|archive| archive.timeline.as_ref());
    reported.or_else(|| windows.iter().max_by_key(|window| window.to_ms).map(|window| &window.timeline))
}

/// Returns the window that precedes `windows[index]` on the same timeline. There is a gap between the two.
pub fn window_before(windows: &[ArchiveWindow], index: usize) -> Option<&ArchiveWindow> {
    let window = windows.get(index)?;
    windows[..index].iter().rfind(|before| before.timeline == window.timeline)
}

/// Formats Unix milliseconds in UTC, in a form that the field for a moment and `--to` accept.
pub fn format_exact_time(ms: u64) -> String {
    to_utc(ms).format("%Y-%m-%d %H:%M:%S%.3f UTC").to_string()
}

/// Returns the CSS class and the sentence for the heading. `windows` are the windows of the current timeline.
fn heading(
    archive: &ArchiveStatus,
    windows: &[&ArchiveWindow],
    is_current: bool,
    now_ms: u64,
) -> (&'static str, String) {
    let (Some(first), Some(last)) = (windows.first(), windows.last()) else {
        return ("attention", "The current data cannot be restored from the archive yet.".to_owned());
    };
    let from = format_second(first.from_ms, now_ms);
    // The search only confirms that the newest changes are stored, and not that a snapshot reaches them.
    let stores = || std::iter::once(&archive.local).chain(&archive.s3);
    let is_current = is_current && !stores().all(|store| store.is_base_missing && store.revision >= last.last_revision);
    let period =
        if is_current { format!("since {from}") } else { format!("from {from} to {}", format_exact_time(last.to_ms)) };
    let gaps = match windows.len() - 1 {
        0 => String::new(),
        gaps => format!(", except in {}", spell_count(gaps, "gap")),
    };
    let has_failure = stores().any(|store| store.last_failure.is_some());
    let class = if is_current && gaps.is_empty() && !has_failure { "good" } else { "attention" };
    (class, format!("You can restore any moment {period}{gaps}."))
}

/// Describes the period, lag and gaps of one store. `windows` are the current timeline's windows in all stores.
fn describe_store(
    archive: &ArchiveStatus,
    store: &ArchiveStoreStatus,
    windows: &[&ArchiveWindow],
    now_ms: u64,
) -> String {
    let Some(oldest) = oldest_window(archive, store) else {
        // A store that has failed may never have been listed.
        let verb = if store.last_failure.is_some() { "is not known to have anything" } else { "has nothing" };
        return format!("{verb} to restore from");
    };
    let lag = match store.seconds_behind() {
        0 => String::new(),
        seconds => format!("{} behind, ", format_duration(seconds)),
    };
    // The status is cached, so it can miss a gap that the search has just found.
    let stored = (oldest.first_revision + 1)..=store.revision;
    let found_gaps = windows.iter().skip(1).filter(|window| stored.contains(&window.first_revision)).count();
    let from = format_second(oldest.from_ms, now_ms);
    let gaps = spell_count(store.gaps.max(found_gaps), "gap");
    format!("has the changes from {from} up to revision {} ({lag}{gaps})", store.revision)
}

fn oldest_window<'a>(archive: &ArchiveStatus, store: &'a ArchiveStoreStatus) -> Option<&'a ArchiveWindow> {
    store.windows.iter().find(|window| Some(&window.timeline) == archive.timeline.as_ref())
}

/// Renders the heading section of the page.
pub fn render_heading(status: &ServerStatus, found: &ArchiveSearchResponse, now_ms: u64) -> Markup {
    let notes =
        html! { @for note in &found.notes { p { span.is.attention { (capitalize(&escape_control(note))) "." } } } };
    let Some(archive) = &status.archive else {
        return html! {
            section.answer id="answer" {
                h1 { "The archive of changes is off, so new changes can only be restored from snapshots." }
                p { "To restore any moment, add " code { "etcd-archive: true" } " to the configuration of " (status.node) ", and reload it:" }
                (next_step::render_command(&AdvisedAction::service(ServiceVerb::Reload).command))
                (notes)
            }
        };
    };

    let current = current_timeline(status, &found.windows);
    let (windows, others): (Vec<_>, Vec<_>) =
        found.windows.iter().partition(|window| Some(&window.timeline) == current);
    let (class, title) = heading(archive, &windows, found.is_current, now_ms);
    let class = if found.notes.is_empty() { class } else { "attention" };

    html! {
        section.answer.(class) id="answer" {
            (layout::page_heading(class, &title))
            p {
                "The disk of " (status.node) " " (describe_store(archive, &archive.local, &windows, now_ms))
                @match &archive.s3 {
                    Some(s3) => { ", and S3 " (describe_store(archive, s3, &windows, now_ms)) "." }
                    None => { ". To keep the changes in S3 as well, turn on " code { "etcd-s3-archive" } "." }
                }
                @if !others.is_empty() { " You can also return to other periods, such as those before a restore." }
                @if archive.is_limited_by_size { " The size limit of the archive shortens this period." }
            }
            @for failure in std::iter::once(&archive.local).chain(&archive.s3).filter_map(|store| store.last_failure.as_ref()) {
                p { span.is.attention { (capitalize(&escape_control(failure))) "." } }
            }
            (notes)
        }
    }
}

/// Renders the table of windows and gaps, newest first. It is also the text alternative to the band.
pub fn render_windows(status: &ServerStatus, found: &ArchiveSearchResponse) -> Markup {
    let windows = &found.windows;
    let current = current_timeline(status, &found.windows);
    let time = |ms| html! { td.nowrap { (format_exact_time(ms)) } };

    html! {
        section id="windows" {
            div.head { h2 { "Restorable periods" } span.note { "A restore or a reset starts a new timeline." } }
            div.scroll role="region" aria-label="Restorable periods" tabindex="0" { table {
                thead { tr { th scope="col" { "Period" } th scope="col" { "From" } th scope="col" { "Last change" } th.n scope="col" { "Revisions" } th scope="col" { "Timeline" } } }
                tbody { @for (index, window) in windows.iter().enumerate().rev().take(MAX_LISTED_WINDOWS) {
                    @let timeline = html! { td.nowrap { span.mono { (window.timeline.to_string()) } @if Some(&window.timeline) == current { " (current)" } } };
                    tr {
                        th.nowrap scope="row" { span.is.good { "restorable" } }
                        (time(window.from_ms)) (time(window.to_ms))
                        td.n { (window.first_revision) " to " (window.last_revision) }
                        (timeline)
                    }
                    @if let Some(before) = window_before(windows, index) {
                        tr {
                            th.nowrap scope="row" { span.is.broken { "gap" } }
                            (time(before.to_ms)) td { "unknown" }
                            td.n { (before.last_revision + 1) " to " (window.first_revision - 1) }
                            (timeline)
                        }
                    }
                } }
            } }
            @if windows.len() > MAX_LISTED_WINDOWS {
                p.note { "To list the older periods, run " code { "quorate etcd-snapshot changes --windows" } "." }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heading_is_only_good_if_every_moment_up_to_now_is_restorable() {
        let window = |from_ms, to_ms| ArchiveWindow {
            timeline: Timeline::first("a"),
            first_revision: 1,
            last_revision: 2,
            from_ms,
            to_ms,
        };
        let (early, late, mut archive) = (window(1000, 2000), window(5000, 61_000), ArchiveStatus::default());
        for (windows, is_current, class, fact) in [
            (vec![&early], true, "good", "since 00:00:01 UTC."),
            (vec![&early], false, "attention", "to 1970-01-01 00:00:02.000 UTC."),
            (vec![&early, &late], true, "attention", "one gap"),
            (vec![], true, "attention", "yet"),
        ] {
            let (found, title) = heading(&archive, &windows, is_current, 100_000);
            assert!(found == class && title.contains(fact), "{found}: {title}");
        }
        archive.local = ArchiveStoreStatus { revision: 2, is_base_missing: true, ..ArchiveStoreStatus::default() };
        assert!(heading(&archive, &[&early], true, 100_000).1.contains("to 1970-01-01 00:00:02.000 UTC."));
        archive.s3 = Some(ArchiveStoreStatus { last_failure: Some("denied".into()), ..ArchiveStoreStatus::default() });
        assert_eq!(heading(&archive, &[&early], true, 100_000).0, "attention");
    }
}
