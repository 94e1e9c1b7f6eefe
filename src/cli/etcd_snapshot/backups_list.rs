//! Prints what `quorate backups` shows: for each history, its newest state, the periods that the archive can restore,
//! and its snapshots.

use quorate_api::inventory::{self, InventoryEntry, SnapshotCopy};
use quorate_base::clock;
use quorate_base::error::AppError;
use quorate_base::text::{escape_control, format_ago};
use quorate_plan::archive::index::ArchiveWindow;
use quorate_plan::archive::moment::to_utc;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::at_risk::{DataAtRisk, RiskExtent};
use quorate_plan::command::listed;
use quorate_plan::history::graph::History;
use quorate_plan::history::newest::RestorablePoint;
use quorate_plan::history::shortfall::BackupShortfall;
use quorate_snapshot::archive::describe::{zoned_second, zoned_time};
use quorate_snapshot::catalog::Catalog;
use quorate_snapshot::catalog::describe::exact_name;
use quorate_snapshot::catalog::safe_point::RETRIEVAL_NOTE;
use quorate_snapshot::manage::stores::FoundSnapshot;
use serde::Serialize;

use crate::cli::output::{self, OutputFormat, labelled_row};

/// The number of periods that the text shows for one history, unless it is verbose.
const MAX_PERIODS: usize = 3;
/// The number of snapshots that the text shows for one history, unless it is verbose.
const MAX_SNAPSHOTS: usize = 5;

/// One history in JSON output. Fields may be added, but are never renamed.
#[derive(Debug, Serialize)]
struct HistoryItem {
    timeline: Timeline,
    /// True if `latest` and moments refer to this history.
    is_selected: bool,
    servers: Vec<String>,
    /// The timelines that it has replaced, newest first.
    replaced: Vec<Timeline>,
    newest: Option<PointItem>,
    /// Set if the cluster is known to have had a newer state than `newest`.
    shortfall: Option<BackupShortfall>,
    /// The newest state that would survive the loss of this server.
    newest_in_bucket: Option<PointItem>,
    /// The periods in which any moment can be restored, newest first.
    windows: Vec<WindowItem>,
    /// The snapshots, newest first.
    snapshots: Vec<SnapshotItem>,
}

#[derive(Debug, Serialize)]
struct PointItem {
    /// A name that always refers to this state.
    name: String,
    revision: i64,
    #[serde(serialize_with = "as_rfc3339")]
    time: u64,
}

#[derive(Debug, Serialize)]
struct WindowItem {
    timeline: Timeline,
    first_revision: i64,
    last_revision: i64,
    #[serde(serialize_with = "as_rfc3339")]
    from: u64,
    #[serde(serialize_with = "as_rfc3339")]
    to: u64,
}

#[derive(Debug, Serialize)]
struct SnapshotItem {
    #[serde(flatten)]
    point: PointItem,
    is_local: bool,
    is_in_bucket: bool,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn as_rfc3339<S: serde::Serializer>(ms: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&to_utc(*ms).to_rfc3339_opts(chrono::SecondsFormat::Millis, true))
}

/// Formats a time that may be passed to `--to`. Without its milliseconds, it would select an earlier state.
fn exact_time(ms: u64) -> String {
    if ms.is_multiple_of(1000) { zoned_second(ms) } else { zoned_time(ms) }
}

impl PointItem {
    fn of(state: &RestorablePoint, windows: &[ArchiveWindow]) -> Self {
        let ArchivePoint { timeline, revision } = &state.point;
        // A snapshot's time is rounded down to the second, so it may precede the snapshot's last write.
        let window = windows.iter().find(|one| one.timeline == *timeline && one.last_revision == *revision);
        let time = state.time_ms.max(window.map_or(0, |one| one.to_ms));
        Self { name: exact_name(state), revision: *revision, time }
    }

    fn time_and_age(&self) -> String {
        format!("{} ({})", exact_time(self.time), self.age())
    }

    fn age(&self) -> String {
        // The time of an archive's base is rounded up to the second.
        let at = self.time / 1000;
        let now = clock::unix_seconds(clock::now());
        format_ago(if at == now + 1 { now } else { at }, now)
    }
}

/// Returns the intact snapshots that are listed with `history`, newest first.
fn snapshots(catalog: &Catalog, history: &History) -> Vec<SnapshotItem> {
    let copies = catalog
        .listing_of(history)
        .into_iter()
        .map(|(file, location)| SnapshotCopy::new(FoundSnapshot { listed: file.clone(), location }.into(), None));
    let item = |entry: InventoryEntry| SnapshotItem {
        is_local: entry.copies.iter().any(|copy| !copy.is_in_s3()),
        is_in_bucket: entry.copies.iter().any(SnapshotCopy::is_in_s3),
        point: PointItem {
            name: entry.name,
            revision: entry.manifest.map_or(0, |manifest| manifest.revision),
            time: entry.at.saturating_mul(1000),
        },
    };
    inventory::group(copies).into_iter().map(item).collect()
}

fn describe(catalog: &Catalog, history: &History, windows: &[ArchiveWindow]) -> HistoryItem {
    let window = |window: &ArchiveWindow| WindowItem {
        timeline: window.timeline.clone(),
        first_revision: window.first_revision,
        last_revision: window.last_revision,
        from: window.from_ms,
        to: window.to_ms,
    };
    let point = |state: RestorablePoint| PointItem::of(&state, windows);
    let mut windows: Vec<WindowItem> =
        windows.iter().filter(|one| history.contains(&one.timeline)).map(window).collect();
    windows.sort_by_key(|window| std::cmp::Reverse((window.to, window.last_revision)));
    HistoryItem {
        timeline: history.head.clone(),
        is_selected: is_selected(catalog, history),
        servers: catalog.graph.nodes(history).into_iter().map(str::to_owned).collect(),
        replaced: history.past.iter().skip(1).cloned().collect(),
        newest: catalog.newest(history).map(point),
        shortfall: catalog.newest(history).and_then(|one| catalog.graph.shortfall(&catalog.facts, history, &one.point)),
        newest_in_bucket: catalog.newest_in_bucket(history).map(point),
        windows,
        snapshots: snapshots(catalog, history),
    }
}

/// Describes how much would be lost together with this server, unless the row for `at_risk` already does. The two rows
/// come from different listings of the bucket, so they could contradict each other.
fn bucket_row(catalog: &Catalog, item: &HistoryItem, at_risk: Option<&DataAtRisk>) -> Option<String> {
    let newest = item.newest.as_ref()?;
    let is_covered = item.is_selected && at_risk.is_some_and(|risk| risk.extent != RiskExtent::Unknown);

    let text = match &item.newest_in_bucket {
        _ if catalog.bucket_failure.is_some() => "unknown, because the bucket cannot be listed".to_owned(),
        None if item.is_selected && catalog.bucket.is_some() => {
            quorate_base::error::with_given_flags("has nothing yet. To upload a snapshot now: quorate backup")
        }
        _ if is_covered => return None,
        _ if catalog.bucket.is_none() => "not used, so these backups would be lost together with their disk".to_owned(),
        None => "has nothing of this timeline".to_owned(),
        Some(there) if there.revision == newest.revision => "has the newest state".to_owned(),
        Some(there) => format!("ends at {}. Later writes are only on the servers", there.time_and_age()),
    };
    Some(labelled_row("bucket", &text))
}

/// Describes the periods in which any moment can be restored, newest first.
fn describe_periods(windows: &[WindowItem], at_risk: Option<&DataAtRisk>, is_verbose: bool) -> Vec<String> {
    let current = at_risk.filter(|risk| risk.writes == Some(0)).and_then(|risk| risk.safe_point.as_ref());

    let describe = |window: &WindowItem| {
        let WindowItem { timeline, first_revision, last_revision, from, to } = window;
        let is_open = current.is_some_and(|point| point.timeline == *timeline && point.revision == *last_revision);
        let period = if is_open {
            format!("{} to now", exact_time(*from))
        } else if from < to {
            format!("{} to {}", exact_time(*from), exact_time(*to))
        } else if is_verbose {
            format!("only {}", exact_time(*from))
        } else {
            // A single moment, as just after a restore, is not a period.
            return None;
        };

        let details = format!(", with revisions {first_revision} to {last_revision} of {timeline}");
        Some(if is_verbose { period + &details } else { period })
    };
    windows.iter().filter_map(describe).collect()
}

/// Formats up to `limit` values, and labels the first row. `rest` is the command that lists all of them.
fn list_rows(label: &str, values: &[String], limit: usize, rest: &str, s3_flags: &str) -> String {
    let limit = if output::is_verbose() { values.len() } else { limit };
    let more = (values.len() > limit).then(|| format!("and {} more: {rest}", values.len() - limit));
    let more = more.map(|more| quorate_base::error::with_given_flags(&more) + s3_flags);

    let rows = values.iter().take(limit).chain(&more).enumerate();
    rows.map(|(index, value)| labelled_row(if index == 0 { label } else { "" }, value)).collect()
}

fn is_selected(catalog: &Catalog, history: &History) -> bool {
    catalog.choice.chosen().is_some_and(|chosen| chosen.head == history.head)
}

/// Returns the first line of the text, which is empty if there are no backups.
fn headline(items: &[HistoryItem]) -> String {
    match (items.iter().find(|item| item.is_selected).map(|item| &item.newest), items.len()) {
        (_, 0) => String::new(),
        (Some(Some(newest)), _) => format!("The newest restorable state is from {}.\n", newest.time_and_age()),
        (Some(None), _) => "None of this cluster's backups can be restored.\n".to_owned(),
        (None, count) => {
            format!("Found the backups of {}. Choose which to restore.\n", output::plural(count, "timeline"))
        }
    }
}

fn to_text(
    catalog: &Catalog,
    history: &History,
    item: &HistoryItem,
    at_risk: Option<&DataAtRisk>,
    shows_ids: bool,
    s3_flags: &str,
) -> String {
    let mut text = String::new();
    if shows_ids {
        text += &labelled_row("history", &catalog.describe_timeline(&history.head));
        if item.is_selected {
            text += &labelled_row("", "Times and `latest` refer to this timeline.");
        }
        if let Some(newest) = &item.newest {
            text += &labelled_row("newest", &newest.name);
            // The headline has the time of the selected history.
            if !item.is_selected {
                text += &labelled_row("written", &newest.time_and_age());
            }
        }
    } else if !item.servers.is_empty() && catalog.viewer.timeline.as_ref() != Some(&item.timeline) {
        let servers: Vec<&str> = item.servers.iter().map(String::as_str).collect();
        text += &labelled_row("from", &escape_control(&format!("the cluster backed up by {}", listed(&servers))));
    }

    let shortfall = catalog.newest(history).and_then(|one| catalog.shortfall_of_newest(history, &one, "this state"));
    text.extend(shortfall.map(|report| labelled_row("gap", &report.message)));
    let dispute = catalog.newest(history).and_then(|newest| catalog.dispute_of_newest(&newest));
    text.extend(dispute.map(|dispute| labelled_row("note", &dispute.to_string())));
    let unopened = catalog.newest(history).and_then(|newest| catalog.newer_with_other_token(&newest));
    text.extend(unopened.map(|name| labelled_row("newer", &format!("{name} needs another token"))));
    text.extend(catalog.needs_retrieval(history).then(|| labelled_row("note", RETRIEVAL_NOTE)));

    let periods = describe_periods(&item.windows, at_risk, output::is_verbose());
    text += &list_rows("any time", &periods, MAX_PERIODS, "quorate etcd-snapshot changes --windows", s3_flags);

    let snapshots = item.snapshots.iter().map(|snapshot| {
        let place = match (snapshot.is_local, snapshot.is_in_bucket) {
            (true, true) => "here and in S3",
            (true, false) => "here",
            (false, _) => "in S3",
        };
        format!("{} ({}, {place})", escape_control(&snapshot.point.name), snapshot.point.age())
    });
    text +=
        &list_rows("snapshots", &snapshots.collect::<Vec<_>>(), MAX_SNAPSHOTS, "quorate etcd-snapshot ls", s3_flags);
    text.extend(bucket_row(catalog, item, at_risk));

    let replaced: Vec<String> = item.replaced.iter().map(ToString::to_string).collect();
    if shows_ids && !replaced.is_empty() {
        text += &labelled_row("earlier", &format!("{} (before a restore or reset)", replaced.join(", ")));
    }
    text.extend(catalog.rollback_note(history).map(|note| labelled_row("note", &note)));
    text
}

pub(super) fn print(
    catalog: &Catalog,
    windows: &[ArchiveWindow],
    at_risk: Option<&DataAtRisk>,
    s3_flags: &str,
    format: OutputFormat,
) -> Result<(), AppError> {
    let mut histories = catalog.graph.histories();
    // A running server selects its own timeline even if a copy has claimed to replace it.
    let own = catalog.choice.chosen().filter(|own| !histories.contains(own) && catalog.newest(own).is_some());
    histories.extend(own.cloned());
    histories.retain(|history| !catalog.is_unserved_leftover(history));
    histories.sort_by_key(|history| {
        std::cmp::Reverse((is_selected(catalog, history), catalog.graph.summary(&history.head).last_ms))
    });

    let items: Vec<HistoryItem> = histories.iter().map(|history| describe(catalog, history, windows)).collect();
    if output::print_structured(&serde_json::json!({ "histories": items, "at_risk": at_risk }), format)? {
        return Ok(());
    }

    // A machine that is not on the head may need an earlier timeline, if a copy has claimed to replace the original.
    let is_settled = |item: &HistoryItem| {
        item.is_selected && (item.replaced.is_empty() || catalog.viewer.timeline.as_ref() == Some(&item.timeline))
    };
    let shows_ids = output::is_verbose() || items.len() > 1 || !items.iter().all(is_settled);
    let texts: Vec<String> = histories
        .iter()
        .zip(&items)
        .map(|(history, item)| to_text(catalog, history, item, at_risk, shows_ids, s3_flags))
        .collect();
    output::print_stdout(&format!("{}{}", headline(&items), texts.join("\n")))?;

    if histories.is_empty() && catalog.bucket_failure.is_none() {
        output::print_note(&format!("Found no backups with a manifest in {}\n", catalog.places.join(" or ")));
    }

    if let Some(risk) = at_risk {
        let remedy = risk.remedy().map_or_default(|remedy| labelled_row("", remedy));
        let separator = if texts.len() > 1 { "\n" } else { "" };
        output::print_stdout(&format!(
            "{separator}{}{remedy}",
            labelled_row("at risk", &escape_control(&risk.to_string()))
        ))?;
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_moment_is_only_a_period_if_it_lasts_until_now() {
        let timeline = Timeline::first("a");
        let window =
            |to| WindowItem { timeline: timeline.clone(), first_revision: 7, last_revision: 7, from: 5000, to };
        let safe_point = Some(ArchivePoint { timeline: timeline.clone(), revision: 7 });
        let risk = DataAtRisk { writes: Some(0), safe_point, ..DataAtRisk::default() };
        let start = zoned_second(5000);

        assert_eq!(describe_periods(&[window(5000)], None, false), [""; 0]);
        assert_eq!(describe_periods(&[window(5000)], Some(&risk), false), [format!("{start} to now")]);
        assert_eq!(describe_periods(&[window(6000)], None, false), [format!("{start} to {}", zoned_second(6000))]);
        assert!(describe_periods(&[window(5000)], None, true)[0].contains(&timeline.to_string()));
    }
}
