//! Implements `quorate etcd-snapshot changes`, which lists the changes in the archive, or what it can restore.

use std::fmt::Write as _;
use std::time::Duration;

use chrono::{Local, SecondsFormat};
use quorate_base::error::{AppError, AppExitCode, with_given_flags};
use quorate_base::text::escape_control;
use quorate_plan::archive::changed_keys::{ChangeKind, ChangedKeys};
use quorate_plan::archive::fate::ChangeFate;
use quorate_plan::archive::index::ArchiveWindow;
use quorate_plan::archive::moment::to_utc;
use quorate_plan::archive::name::Timeline;
use quorate_recovery::copy_back::search::period::{SearchPeriod, exact_limits, period_warnings};
use quorate_recovery::copy_back::search::request::selection_arguments;
use quorate_snapshot::archive::changes::{ChangeFilter, ChangeList, RevisionChanges};
use quorate_snapshot::archive::describe::zoned_time;
use quorate_snapshot::archive::reader::{ArchiveFreshness, ArchiveReader};
use quorate_snapshot::kubernetes::namespace_named_by;
use serde_json::{Value, json};

use crate::cli::etcd_snapshot::change_gaps;
use crate::cli::etcd_snapshot::context::{SnapshotContext, StoreSelection};
use crate::cli::key_argument::{KeyArgument, key_item, shortened_key};
use crate::cli::output::{self, OutputFormat};
use crate::cli::request::block_on;

/// Names the request in errors.
const SHOWN: &str = "the list of changes";
/// How long a search without `--since` continues among routine writes.
const ROUTINE_SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Show what changed and when, from the archive of changes
///
/// The newest changes are listed, oldest first. If keys were deleted, the command that copies them back is shown as
/// well. The archive does not record who made a change.
///
/// The table leaves out Kubernetes' Leases and Events, unless --prefix selects them. JSON and YAML have all changes.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate etcd-snapshot changes --prefix /prod/ --since 2h --deleted
  quorate etcd-snapshot changes --since '2026-03-02 14:00' --until 14:10
  quorate etcd-snapshot changes --namespace shop --deleted
  quorate etcd-snapshot changes --windows")]
pub(super) struct ChangesArgs {
    /// Show only the keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: KeyArgument,
    /// Show only this Kubernetes namespace and its objects
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// Show only deletions
    #[arg(long)]
    deleted: bool,
    #[command(flatten)]
    period: PeriodFlags,
    /// Show at most this many revisions
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    limit: u32,
    /// Show only this timeline [default: all timelines of this cluster]
    #[arg(long)]
    timeline: Option<Timeline>,
    /// List the timelines, and the periods that can be restored, instead of the changes
    #[arg(long, conflicts_with_all = ["prefix", "namespace", "deleted", "since", "until", "limit", "timeline"])]
    windows: bool,
    #[command(flatten)]
    which: StoreSelection,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

impl ChangesArgs {
    fn filter(&self) -> Result<ChangeFilter, AppError> {
        let mut filter = ChangeFilter {
            prefix: self.prefix.bytes().to_vec(),
            namespace: self.namespace.as_ref().map(|name| name.trim().to_ascii_lowercase()),
            only_deletions: self.deleted,
            timeline: self.timeline.clone(),
            limit: self.limit as usize,
            ..ChangeFilter::default()
        };
        self.period.period().apply(&mut filter)?;

        let timeout = if filter.has_start() { Duration::MAX } else { ROUTINE_SEARCH_TIMEOUT };
        filter.hides_routine = (self.output == OutputFormat::Table).then_some(timeout);
        Ok(filter)
    }
}

// Limits a search of the archive. A doc comment here would replace the command's help.
#[derive(Debug, clap::Args)]
pub(super) struct PeriodFlags {
    /// Start at this time or revision, such as 2h, 14:03 or 8812043
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
    since: Option<String>,
    /// End at this time or revision
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
    until: Option<String>,
}

impl PeriodFlags {
    pub(super) fn period(&self) -> SearchPeriod<'_> {
        SearchPeriod { since: self.since.as_deref(), until: self.until.as_deref() }
    }
}

pub(super) fn run(context: &SnapshotContext, args: &ChangesArgs) -> Result<AppExitCode, AppError> {
    let filter = args.filter()?;
    let locator = context.locator(args.which);
    block_on(async {
        let freshness = context.flush_archive().await;
        let mut reader = ArchiveReader::open(&locator).await?;

        let is_behind = freshness == ArchiveFreshness::Behind && reader.select(None, SHOWN).is_ok();
        let behind = is_behind.then(|| "etcd has newer changes that could not be archived".to_owned());
        for note in reader.notes().into_iter().chain(behind) {
            output::print_stderr(&format!("quorate: warning: {}\n", escape_control(&note)));
        }

        if args.windows {
            return print_windows(&reader, &reader.catalog.restorable_outline(|_| true).await?.windows(), args.output);
        }

        for warning in period_warnings(&mut reader, &filter).await {
            output::print_stderr(&format!("quorate: warning: {warning}\n"));
        }

        let list = reader.changes(&filter).await?;
        let undo = undo_command(context, &mut reader, &filter, &list, args.output).await;
        if args.output == OutputFormat::Table {
            print_changes(&list, undo.as_deref())?;
        }
        if list.revisions.is_empty() && filter.prefix.ends_with(b"*") {
            output::print_note("quorate: `*` is not a wildcard, and a prefix needs none\n");
        }

        let is_recording = freshness == ArchiveFreshness::Current;
        let gaps = change_gaps::warn(&context.stores.data, &reader, &filter, &list, is_recording).await;
        if args.output != OutputFormat::Table {
            let items: Vec<Value> = list.revisions.iter().map(change_item).collect();
            let result = json!({ "changes": items, "has_more": list.has_more, "undo": undo, "gaps": gaps });
            output::print_structured(&result, args.output)?;
        }

        reader.unusable_files().map_or(Ok(AppExitCode::Done), |error| Err(error.into()))
    })?
}

fn rfc3339(ms: u64) -> String {
    to_utc(ms).to_rfc3339_opts(chrono::SecondsFormat::Millis, true)
}

fn print_windows(
    reader: &ArchiveReader,
    windows: &[ArchiveWindow],
    format: OutputFormat,
) -> Result<AppExitCode, AppError> {
    if windows.is_empty() {
        reader.select(None, SHOWN)?;
    }

    let item = |window: &ArchiveWindow| {
        json!({
            "timeline": window.timeline,
            "first_revision": window.first_revision,
            "last_revision": window.last_revision,
            "from": rfc3339(window.from_ms),
            "to": rfc3339(window.to_ms),
            "is_own": reader.is_own(&window.timeline),
        })
    };
    if output::print_structured(&json!({ "windows": windows.iter().map(item).collect::<Vec<_>>() }), format)? {
        return Ok(AppExitCode::Done);
    }

    let time = |ms, format| to_utc(ms).with_timezone(&Local).to_rfc3339_opts(format, true);
    // Without its milliseconds, the end of a window would select the state before the last write.
    let times = |one: &ArchiveWindow| [time(one.from_ms, SecondsFormat::Secs), time(one.to_ms, SecondsFormat::Millis)];
    let [from_width, to_width] = windows.first().map_or([0, 0], |window| times(window).map(|text| text.len()));

    let mut text = format!("{:<19} {:<from_width$}  {:<to_width$}  REVISIONS\n", "TIMELINE", "FROM", "TO");
    for (at, window) in windows.iter().enumerate() {
        let timeline = window.timeline.to_string();
        let [from, to] = times(window);

        if let Some(before) = windows[..at].iter().rfind(|before| before.timeline == window.timeline) {
            let _ = writeln!(text, "{:<19} gap of {}", "", revisions(window.first_revision - before.last_revision - 1));
        }
        let whose = if reader.is_own(&window.timeline) { "" } else { " (not in this server's history)" };
        let _ =
            writeln!(text, "{timeline:<19} {from}  {to}  {}-{}{whose}", window.first_revision, window.last_revision);
    }

    output::print_stdout(&text)?;
    Ok(AppExitCode::Done)
}

fn revisions(count: i64) -> String {
    output::plural(usize::try_from(count).unwrap_or(0), "revision")
}

fn change_item(one: &RevisionChanges) -> Value {
    let mut item = json!({
        "timeline": one.point.timeline,
        "revision": one.point.revision,
        "time": rfc3339(one.time.ms),
        "is_late": one.time.is_late,
        "is_discarded": one.fate.is_lacking(),
        "is_uncertain": one.fate == ChangeFate::Uncertain,
    });
    for (kind, ChangedKeys { count, keys, .. }) in &one.changes {
        item[kind.word()] = json!({ "count": count, "keys": keys.iter().map(|key| key_item(key)).collect::<Vec<_>>() });
    }
    item
}

/// Returns the command that previews undoing the newest deletion, if the keys can still be restored.
async fn undo_command(
    context: &SnapshotContext,
    reader: &mut ArchiveReader,
    filter: &ChangeFilter,
    list: &ChangeList,
    format: OutputFormat,
) -> Option<String> {
    let current = list.revisions.iter().filter(|one| !one.fate.is_lacking());
    let listed: Vec<_> =
        current.filter_map(|one| Some((one.point.revision, one.changes.get(&ChangeKind::Deleted)?))).collect();
    let oldest = listed.first()?.0;

    // A deleted namespace takes precedence, because Kubernetes also deletes keys routinely.
    let mut found = None;
    if let Some(name) = listed.iter().rev().find_map(|(_, keys)| namespace_named_by(&keys.first)) {
        found = reader.last_deletion(&ChangeFilter { namespace: Some(name.to_owned()), ..filter.clone() }).await;
    }
    let (timeline, found) = match found.filter(|(_, found)| found.namespace.is_some()) {
        Some(namespace) => namespace,
        None => reader.last_deletion(filter).await?,
    };

    let deletion = found.selected?;
    let parts = listed.iter().filter(|(revision, _)| deletion.contains(*revision));
    let shared = parts
        .flat_map(|(_, keys)| [keys.first.as_slice(), &keys.last])
        .reduce(|one, other| &one[..one.iter().zip(other).take_while(|(left, right)| left == right).count()])?;
    let prefix = if deletion.first_revision < oldest { &filter.prefix } else { shared };
    let keys = selection_arguments(prefix, found.namespace.as_deref().or(filter.namespace.as_deref()));

    // A script that runs the command without `--dry-run` has no terminal to answer on.
    let yes = if format == OutputFormat::Table { "" } else { " --yes" };

    // A revision in --since would count as the operator's choice to include any routine deletions.
    let is_chosen = deletion.first_revision == deletion.last_revision
        || filter.revisions.start() != ChangeFilter::default().revisions.start();
    let limits = if is_chosen {
        exact_limits(&timeline, &deletion)
    } else {
        let since = if filter.has_start() { format!(" --since={}", rfc3339(deletion.first_ms)) } else { String::new() };
        format!("{since} --until={}:{timeline}", deletion.last_revision)
    };

    let command = format!("{}{}{limits}{yes}", with_given_flags("quorate undelete"), context.store_flags);
    Some(if keys.starts_with("-- ") {
        format!("{command} --dry-run {keys}")
    } else {
        format!("{command} {keys} --dry-run")
    })
}

fn print_changes(list: &ChangeList, undo: Option<&str>) -> Result<(), AppError> {
    let digits = list.revisions.iter().map(|one| one.point.revision.to_string().len() + 1);
    let width = digits.max().unwrap_or(0).max(10);
    let mut text = format!("{:<30}  {:>width$}  CHANGE\n", "TIME", "REVISION");

    for one in &list.revisions {
        let time = zoned_time(one.time.ms);
        let mark = if one.time.is_late { '*' } else { ' ' };
        let discarded = match one.fate {
            ChangeFate::Kept => "",
            ChangeFate::Uncertain => " (possibly lost in a reset)",
            ChangeFate::LostInReset => " (lost in a reset)",
            ChangeFate::Discarded => " (discarded by a restore)",
            ChangeFate::Diverged => " (a clone's, or lost in a rollback)",
        };
        for (kind, ChangedKeys { count, first, last, .. }) in &one.changes {
            let keys = match count {
                1 => shortened_key(first),
                _ => format!("{count} keys, from {} to {}", shortened_key(first), shortened_key(last)),
            };
            let _ = writeln!(text, "{time} {mark}{:>width$}  {} {keys}{discarded}", one.point.revision, kind.word());
        }
    }
    output::print_stdout(&text)?;

    if list.revisions.iter().any(|one| one.time.is_late) {
        output::print_note("* This change was recorded late, so it was made at an unknown earlier time.\n");
    }
    if list.hidden > 0 {
        output::print_note(&format!(
            "quorate: left out {} to Leases and Events; to see them, use --prefix /registry/leases/ or /registry/events/\n",
            output::plural(usize::try_from(list.hidden).unwrap_or(usize::MAX), "routine change")
        ));
    } else if list.revisions.is_empty() {
        output::print_note("quorate: no archived change matches\n");
    }
    if let Some((_, ms)) = list.stopped_at {
        output::print_note(&format!(
            "quorate: the search ended at {}; to go further back, use --since\n",
            zoned_time(ms)
        ));
    }
    if list.has_more {
        output::print_note("quorate: older changes also match; to see them, use --until or a higher --limit\n");
    }
    if let Some(command) = undo {
        let command = escape_control(command);
        output::print_note(&format!("To preview undoing the last deletion, run:\n  {command}\n"));
    }
    Ok(())
}
