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
use quorate_plan::at_risk::DataAtRisk;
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

/// The number of windows and of snapshots that the text shows for one history.
const MAX_ROWS: usize = 5;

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
        .map(|(listed, location)| SnapshotCopy::new(FoundSnapshot { listed: listed.clone(), location }.into(), None));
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

/// Says how much would be lost together with this server.
fn bucket_row(catalog: &Catalog, item: &HistoryItem) -> Option<String> {
    let newest = item.newest.as_ref()?;
    let text = match &item.newest_in_bucket {
        _ if catalog.bucket_failure.is_some() => "unknown, because the bucket cannot be listed".to_owned(),
        _ if catalog.bucket.is_none() => "not used, so these backups would be lost together with their disk".to_owned(),
        None if !item.is_selected => "has nothing of this timeline".to_owned(),
        None => quorate_base::error::with_given_flags("has nothing yet. To upload a snapshot now: quorate backup"),
        Some(there) if there.revision == newest.revision => "has this state".to_owned(),
        Some(there) => format!("ends at {}. Later writes are only on the servers", there.time_and_age()),
    };
    Some(labelled_row("bucket", &text))
}

/// Formats up to `MAX_ROWS` values, and labels the first row. `rest` is the command that lists all of them.
fn list_rows(label: &str, values: &[String], rest: &str, s3_flags: &str) -> String {
    let more = values.len().checked_sub(MAX_ROWS + 1).map(|_| format!("and {} more: {rest}", values.len() - MAX_ROWS));
    let more = more.map(|more| quorate_base::error::with_given_flags(&more) + s3_flags);
    let rows = values.iter().take(MAX_ROWS).chain(&more).enumerate();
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
        (None, count) => format!("Found the backups of {}, but none is selected.\n", output::plural(count, "timeline")),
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
        let label = if item.is_selected { "selected" } else { "other" };
        text += &labelled_row(label, &catalog.describe_timeline(&history.head));
        if let Some(newest) = &item.newest {
            text += &labelled_row("newest", &newest.name);
            text += &labelled_row("written", &newest.time_and_age());
        }
    } else if !item.servers.is_empty() {
        text += &labelled_row("taken by", &escape_control(&item.servers.join(", ")));
    }

    let shortfall = catalog.newest(history).and_then(|one| catalog.shortfall(history, &one.point, "this state"));
    text.extend(shortfall.map(|report| labelled_row("gap", &report.message)));
    let unopened = catalog.newest(history).and_then(|newest| catalog.newer_with_other_token(&newest));
    text.extend(unopened.map(|name| labelled_row("newer", &format!("{name} needs another token"))));
    text.extend(catalog.needs_retrieval(history).then(|| labelled_row("note", RETRIEVAL_NOTE)));
    text.extend(bucket_row(catalog, item));

    let current = at_risk.filter(|risk| risk.writes == Some(0)).and_then(|risk| risk.safe_point.as_ref());
    let windows = item.windows.iter().map(|window| {
        let is_open =
            current.is_some_and(|point| point.timeline == window.timeline && point.revision == window.last_revision);
        format!("{} to {}", exact_time(window.from), if is_open { "now".to_owned() } else { exact_time(window.to) })
    });
    text += &list_rows("any time", &windows.collect::<Vec<_>>(), "quorate etcd-snapshot changes --windows", s3_flags);

    let snapshots = item.snapshots.iter().map(|snapshot| {
        let place = match (snapshot.is_local, snapshot.is_in_bucket) {
            (true, true) => "here and in S3",
            (true, false) => "here",
            (false, _) => "in S3",
        };
        format!("{} ({}, {place})", escape_control(&snapshot.point.name), snapshot.point.age())
    });
    text += &list_rows("snapshots", &snapshots.collect::<Vec<_>>(), "quorate etcd-snapshot ls", s3_flags);

    let replaced: Vec<String> = item.replaced.iter().map(ToString::to_string).collect();
    if shows_ids && !replaced.is_empty() {
        text += &labelled_row("replaces", &replaced.join(", "));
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
    let shows_ids = items.len() > 1 || !items.iter().all(is_settled);
    let texts: Vec<String> = histories
        .iter()
        .zip(&items)
        .map(|(history, item)| to_text(catalog, history, item, at_risk, shows_ids, s3_flags))
        .collect();
    output::print_stdout(&format!("{}{}", headline(&items), texts.join("\n")))?;

    if let Some(risk) = at_risk {
        let remedy = risk.remedy().map(|remedy| labelled_row("", remedy)).unwrap_or_default();
        let separator = if texts.len() > 1 { "\n" } else { "" };
        output::print_stdout(&format!(
            "{separator}{}{remedy}",
            labelled_row("at risk", &escape_control(&risk.to_string()))
        ))?;
    }

    if histories.is_empty() && catalog.bucket_failure.is_none() {
        output::print_note(&format!("quorate: found no backups with a manifest in {}\n", catalog.places.join(" or ")));
    }
    Ok(())
}
