//! Renders the search form, the moment that it has found, and the list of changes.
//!
//! Every link names its moment as `@REVISION:TIMELINE`, so that it has the same meaning at any later time.

use maud::{Markup, html};
use quorate_api::archive_search::{
    ArchiveSearchResponse, ListedKeys, ListedRevision, RestorableMoment, SearchPosition,
};
use quorate_api::status::ServerStatus;
use quorate_base::clock;
use quorate_base::error::ErrorReport;
use quorate_plan::archive::index::ArchiveWindow;
use quorate_plan::archive::moment::{Moment, to_utc};
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_snapshot::kubernetes::REGISTRY_PREFIX;

use super::query::TimelineQuery;
use super::summary::{format_exact_time, window_before};
use crate::actions::RestoreSubject;
use crate::document::{link, link_with_all};
use crate::layout::{capitalize, format_time, with_thousands_separators};
use crate::restore_plan::plan_url;
use crate::{external, layout};

fn moment_name(timeline: &Timeline, revision: i64) -> String {
    Moment::exact(timeline.clone(), revision).to_string()
}

fn keys_link(moment: &str, prefix: &str) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    format!("keys?{}", query.append_pair("source", moment).append_pair("prefix", prefix).finish())
}

/// Renders the form and its results. For an external etcd, commands replace the restore buttons.
pub fn render(status: &ServerStatus, found: &ArchiveSearchResponse, query: &TimelineQuery) -> Markup {
    let is_external = status.external.is_some();
    html! {
        section id="changes" {
            h2 { "Pick a moment" }
            (render_form(query, has_kubernetes(found, query)))
            @if let Some(failure) = &found.moment_failure {
                (render_failure(failure, &found.nearest, query))
            } @else {
                @if let Some(moment) = &found.moment { (render_moment(moment, found.requested_ms, query, is_external)) }
                (render_list(status, found, query))
            }
        }
    }
}

/// Checks whether the cluster seems to hold Kubernetes objects, so that a filter by namespace is useful.
fn has_kubernetes(found: &ArchiveSearchResponse, query: &TimelineQuery) -> bool {
    let mut keys = found.changes.iter().flat_map(|change| &change.keys);
    !query.namespace.is_empty() || found.hidden_changes > 0 || keys.any(|keys| keys.first.starts_with(REGISTRY_PREFIX))
}

fn render_form(query: &TimelineQuery, has_namespaces: bool) -> Markup {
    html! {
        form.filter role="search" action="timeline#changes" {
            label { "Time (UTC) or revision " input name="at" value=[&query.at] placeholder="14:03, -15m or 8812043" maxlength="100" autocomplete="off"; }
            label { "Key prefix " input name="prefix" value=(query.prefix) placeholder="All keys" maxlength="1024" autocapitalize="none" spellcheck="false"; }
            @if has_namespaces {
                label { "Namespace " input name="namespace" value=(query.namespace) placeholder="All namespaces" maxlength="63" autocapitalize="none" spellcheck="false"; }
            }
            label.tick { input type="checkbox" name="deleted" checked[query.only_deletions]; "deletions only" }
            @if let Some(ms) = query.from_ms { input type="hidden" name="from" value=(ms); }
            @if let Some(ms) = query.to_ms { input type="hidden" name="to" value=(ms); }
            @if query.weeks_back > 0 { input type="hidden" name="weeks" value=(query.weeks_back); }
            button { "Search" } " " a.button href="timeline" { "Show the latest" }
        }
    }
}

fn describe_moment(moment: &RestorableMoment) -> Markup {
    html! {
        span title={ "On the timeline " (moment.timeline.to_string()) } {
            "Revision " (moment.revision)
            @if let Some(ms) = moment.time_ms { ", recorded at " (format_exact_time(ms)) }
        }
    }
}

fn render_failure(failure: &ErrorReport, nearest: &[RestorableMoment], query: &TimelineQuery) -> Markup {
    // The links replace the next step, which names the same moments in the server's time zone.
    let next = if nearest.is_empty() { failure.next.clone() } else { None };
    let report = ErrorReport { next, ..failure.clone() };

    let pick = |moment: &RestorableMoment| TimelineQuery {
        at: Some(moment_name(&moment.timeline, moment.revision)),
        ..query.filters_only()
    };
    html! {
        div.stack.picked id="refused" role="alert" {
            (layout::inline_error(&report))
            @if !nearest.is_empty() {
                p { "The nearest moments that can be restored are:" }
                ul.restores { @for moment in nearest { li { a href=(pick(moment).link("changes")) { (describe_moment(moment)) } } } }
            }
        }
    }
}

fn render_moment(moment: &RestorableMoment, time_ms: Option<u64>, query: &TimelineQuery, is_external: bool) -> Markup {
    let name = moment_name(&moment.timeline, moment.revision);
    let point = ArchivePoint { timeline: moment.timeline.clone(), revision: moment.revision };
    let subject = RestoreSubject::Moment { name: name.clone(), point, time_ms };
    html! {
        div.stack.picked id="moment" {
            p { strong { (describe_moment(moment)) } }
            @if is_external { (external::restore_commands(&subject.argument())) }
            div.actions {
                @if !is_external { a.button.first href=(plan_url(&subject, &[])) { "Restore this moment…" } }
                a.button href=(keys_link(&name, &query.prefix)) { "Browse keys" }
            }
        }
    }
}

fn list_title(query: &TimelineQuery) -> String {
    let what = if query.only_deletions { "Deletions" } else { "Changes" };
    let minute = |ms: u64| to_utc(ms).format("%-d %B, %H:%M UTC");
    match query.from_ms.zip(query.to_ms) {
        Some((from_ms, to_ms)) => format!("{what} from {} to {}", minute(from_ms), minute(to_ms.saturating_add(1))),
        None if query.at.is_some() => format!("{what} up to this moment"),
        None => format!("{what}, newest first"),
    }
}

/// Checks whether a gap overlaps the period that the list covers. The list is then no proof that nothing else changed.
fn has_gap(found: &ArchiveSearchResponse, query: &TimelineQuery) -> bool {
    let oldest_listed = if found.has_more { found.changes.last().map(|change| change.time_ms) } else { None };
    let from_ms = oldest_listed.or(found.stopped_at.map(|oldest| oldest.time_ms)).or(query.from_ms).unwrap_or(0);
    let moment_ms = found.moment.as_ref().and_then(|moment| moment.time_ms);
    let to_ms = query.older_than.map(|older| older.time_ms).or(query.to_ms).or(moment_ms).unwrap_or(u64::MAX);
    found.windows.iter().enumerate().any(|(index, window)| {
        window.from_ms >= from_ms && window_before(&found.windows, index).is_some_and(|before| before.to_ms < to_ms)
    })
}

fn render_list(status: &ServerStatus, found: &ArchiveSearchResponse, query: &TimelineQuery) -> Markup {
    let current = status.archive.as_ref().and_then(|archive| archive.timeline.as_ref());
    // After a split, the changes of two timelines alternate, so only the first change of each gets a divider.
    let is_first_of = |index: usize, timeline: &quorate_plan::archive::name::Timeline| {
        found.changes[..index].iter().all(|above| above.timeline != *timeline)
    };

    let oldest =
        found.changes.last().map(|oldest| SearchPosition { time_ms: oldest.time_ms, revision: oldest.revision });
    let continues_after = if found.has_more { oldest } else { found.stopped_at };
    let older = continues_after.map(|oldest| TimelineQuery {
        // Pin the moment, because a relative time such as `-15m` would move between the pages.
        at: found.moment.as_ref().map(|moment| moment_name(&moment.timeline, moment.revision)),
        older_than: Some(oldest),
        ..query.clone()
    });
    let now = clock::unix_seconds(clock::now());
    let with_prefix = |prefix: &str| TimelineQuery { prefix: prefix.to_owned(), ..query.clone() }.link("changes");

    html! {
        div.head { h2 { (list_title(query)) } span.note { "The archive does not record who made a change." } }
        @if has_gap(found, query) {
            p.gap-note { span.is.attention { "The archive has a gap in this period, so some changes may be missing." } }
        }
        @if found.hidden_changes > 0 {
            p.note id="hidden" {
                "This leaves out " (with_thousands_separators(found.hidden_changes)) " routine " (if found.hidden_changes == 1 { "change" } else { "changes" }) " to "
                a href=(with_prefix("/registry/leases/")) { "Leases" } " and " a href=(with_prefix("/registry/events/")) { "Events" } "."
            }
        }
        @if found.changes.is_empty() { p id="list" { @if found.stopped_at.is_some() { "There are no other changes in the period that was searched." } @else { "No archived change matches." } } }
        @else { ol.changes id="list" { @for (index, change) in found.changes.iter().enumerate() {
            @if Some(&change.timeline) != current && (index > 0 || current.is_some()) && is_first_of(index, &change.timeline) {
                li.earlier { (render_divider(&found.windows, change, now)) }
            }
            (render_change(change, status.external.is_some()))
        } } }
        @if let Some(older) = older { p.pages { a id="older" href=(older.link("changes")) { "Older changes" } } }
    }
}

/// Renders the line above `change`, which is the last listed change before a restore or a reset.
fn render_divider(windows: &[ArchiveWindow], change: &ListedRevision, now: u64) -> Markup {
    // The archive starts a new period as soon as the restored data is served.
    let later = windows.iter().filter(|window| window.timeline != change.timeline && window.from_ms >= change.time_ms);
    let restored_ms = later.map(|window| window.from_ms).min();

    html! {
        strong { "Restored or reset" @if let Some(ms) = restored_ms { " at " (format_time(ms / 1000, now)) } "." }
        " The live data may not include the changes below."
    }
}

fn render_keys(keys: &ListedKeys) -> Markup {
    html! {
        div {
            @if keys.how == "deleted" { strong { "Deleted" } } @else { (capitalize(&keys.how)) } " "
            @if keys.count == 1 { code { (keys.first) } }
            @else { (with_thousands_separators(keys.count)) " keys, from " code { (keys.first) } " to " code { (keys.last) } }
        }
    }
}

fn render_change(change: &ListedRevision, is_external: bool) -> Markup {
    let before = moment_name(change.timeline_before.as_ref().unwrap_or(&change.timeline), change.revision - 1);
    let after = moment_name(&change.timeline, change.revision);

    let deleted = change.keys.iter().find(|keys| keys.how == "deleted").map(|keys| keys.count);
    let has_deletion = deleted.is_some();
    let revision = (change.revision - 1).to_string();
    let copy = [("source", after.as_str()), ("prefix", &change.prefix), ("rev", &revision), ("deleted", "on")];
    let has_update = change.keys.iter().any(|keys| keys.how == "updated");
    let is_single = matches!(&change.keys[..], [keys] if keys.count == 1);
    let revert = [copy[0], copy[1], copy[2], ("revert", "on")];
    let is_own = !change.is_lost_in_reset && !change.is_uncertain && change.timeline_before.is_none();
    let can_repair = change.is_restorable && change.is_previous_restorable && is_own && !is_external;

    html! {
        li {
            div title={ "Revision " (change.revision) " of the timeline " (change.timeline.to_string()) } {
                @if change.is_late { "before " } (format_exact_time(change.time_ms))
            }
            div {
                @for keys in &change.keys { (render_keys(keys)) }
                @if change.is_lost_in_reset { span.note { "This change was lost in a reset." } }
                @if change.is_uncertain { span.note { "This change was possibly lost in a reset." } }
            }
            div.links {
                @if let (Some(count), true) = (deleted, can_repair) {
                    a.copy-back href=(link_with_all("copy-back", &copy)) {
                        @if count == 1 { "Bring this key back…" } @else { "Bring these " (with_thousands_separators(count)) " keys back…" }
                    }
                }
                @if has_update && can_repair {
                    a.revert href=(link_with_all("copy-back", &revert)) {
                        @if is_single { "Revert this key…" } @else { "Revert these keys…" }
                    }
                }
                @if change.is_previous_restorable {
                    a href=(link("restore", "name", &before)) {
                        @if is_external { "Commands to restore to just before this" } @else { "Restore to just before this…" }
                    }
                } @else {
                    span.note { "The moment before this cannot be restored." }
                }
                // Deleted keys only exist before the change.
                @if has_deletion && change.is_previous_restorable {
                    a href=(keys_link(&before, &change.prefix)) { "Browse keys before this" }
                } @else if change.is_restorable {
                    a href=(keys_link(&after, &change.prefix)) { "Browse keys" }
                }
            }
        }
    }
}
