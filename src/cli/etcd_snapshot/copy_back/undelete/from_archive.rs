//! Finds the keys for `quorate undelete` in the archive of changes. It fails if a gap could affect them.

use std::collections::BTreeMap;

use quorate_base::clock;
use quorate_base::error::{AppError, diagnostic};
use quorate_base::text::format_ago;
use quorate_plan::archive::deletions::{Deletion, DeletionShape, MAX_PAUSE_MS};
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::revert::RepairPolicy;
use quorate_recovery::copy_back::deletion_check;
use quorate_recovery::copy_back::plan::RepairPlan;
use quorate_recovery::copy_back::selection::KeySelection;
use quorate_recovery::copy_back::writer::KeyWriter;
use quorate_snapshot::archive::base::ArchivedState;
use quorate_snapshot::archive::changes::ChangeFilter;
use quorate_snapshot::archive::deleted::{DeletedKeys, FoundChange, SearchGoal};
use quorate_snapshot::archive::describe::{zoned_second, zoned_time};
use quorate_snapshot::archive::gap::{GapKind, HistoryGap};
use quorate_snapshot::archive::reader::ArchiveReader;
use quorate_snapshot::browse::{self, ValueDetail, ValueSource};
use quorate_snapshot::kubernetes;

use super::args::UndeleteArgs;
use super::plan::{DeletionItem, UndeletePlan};
use crate::cli::etcd_snapshot::browse::browse_error;
use crate::cli::etcd_snapshot::changes::{exact_limits, period_warnings};
use crate::cli::etcd_snapshot::copy_back::history::{HistoryCommand, HistoryError, OpenArchive};
use crate::cli::key_argument::shortened_key;
use crate::cli::output::{self, plural};
use crate::cli::progress::ProgressDisplay;
use crate::cli::request::block_on;

#[derive(Debug, thiserror::Error)]
enum UndeleteRefusal {
    #[error("the archive has no deletion {keys}{since}; nothing was written")]
    NoDeletion { keys: String, since: String, advice: String },
    #[error("the archive has no deletion {keys}, but {key} was overwritten at {time}; nothing was written")]
    Overwritten { keys: String, key: String, time: String, revert: String },
    #[error("the archive lacks the values of {}; nothing was written", plural(*.0, "deleted key"))]
    NoValues(usize),
    #[error(
        "an application's routine deletions seem to be among the keys that were deleted {when}; nothing was written"
    )]
    Mixed { when: String, choices: Vec<String> },
}

diagnostic! { UndeleteRefusal {
    Self::NoDeletion { advice, .. } => KeyNotFound(
        "{advice}. To list the recent deletions, run: quorate etcd-snapshot changes --deleted. If the keys were deleted \
         before the archive begins, copy them from a snapshot: quorate etcd-snapshot copy-back SNAPSHOT --prefix PREFIX"
    ),
    Self::Overwritten { revert, .. } => KeyNotFound("to put the previous value back, run: {revert}"),
    Self::Mixed { choices, .. } => SnapshotAmbiguous("choose the keys.\n    {}", choices.join("\n    ")),
    Self::NoValues(_) => ArchiveGap("run this command on another server. To copy back the other keys, add --accept-gap"),
}}

/// What the search of the archive has found.
struct ArchivedDeletion {
    found: DeletedKeys,
    deletion: Deletion,
    /// The timeline of the deletion's last revision.
    timeline: Timeline,
    /// The point before the deletion's first revision.
    before: ArchivePoint,
    /// The data at that point, if the keys are Kubernetes objects that have to be checked.
    state: Option<ArchivedState>,
    notes: Vec<String>,
}

/// Returns the error for a search without a result. `start` is where the archive has ended the search.
async fn nothing_found(
    command: &HistoryCommand<'_>,
    reader: &mut ArchiveReader,
    filter: &ChangeFilter,
    found: &DeletedKeys,
) -> AppError {
    let start = found.gaps.last().filter(|gap| gap.kind == GapKind::Start);
    let referral = match start {
        Some(gap) => command.referral(gap, filter).await,
        None => None,
    };
    if let Some((gap, advice)) = start.zip(referral) {
        return HistoryError::Gap { gap: Box::new(gap.clone()), advice }.into();
    }
    let is_limited = filter.has_start() || has_end(filter);
    let keys = format!("{}{}", command.scope.describe(), if is_limited { " in that period" } else { "" });
    if let Some((key, change)) = &found.last_update {
        let (key, time, revert) = (shortened_key(key), zoned_second(change.time.ms), command.revert_command(change));
        return UndeleteRefusal::Overwritten { keys, key, time, revert }.into();
    }
    let earlier = start.and_then(|gap| reader.catalog.graph.history(&gap.timeline).past.get(1).cloned());
    let newest = reader.changes(&ChangeFilter { limit: 1, ..filter.clone() }).await.ok();
    let discarded = newest.and_then(|list| list.revisions.into_iter().find(|change| change.is_discarded));
    let earlier = discarded.map(|change| change.point.timeline).or(earlier).map(|timeline| {
        let search = command.command(&format!(" --until=latest:{timeline} --dry-run"));
        format!(
            ". To search the data from before the last reset or restore, which may have been discarded, run: {search}"
        )
    });
    let since = start.map(|gap| format!(" since {}", zoned_second(gap.to_ms))).unwrap_or_default();
    UndeleteRefusal::NoDeletion { keys, since, advice: command.spelling_advice("") + &earlier.unwrap_or_default() }
        .into()
}

/// Returns a note for each limit of the period that has cut off a part of `deletion`.
async fn cut_off_notes(
    reader: &mut ArchiveReader,
    filter: &ChangeFilter,
    timeline: &Timeline,
    deletion: &Deletion,
) -> Vec<String> {
    let near = |revisions, times| ChangeFilter {
        revisions,
        times,
        timeline: Some(timeline.clone()),
        limit: 1,
        ..filter.clone()
    };
    let Deletion { first_revision, last_revision, first_ms, last_ms, .. } = *deletion;
    let earlier = near(1..=first_revision - 1, first_ms.saturating_sub(MAX_PAUSE_MS)..=first_ms);
    let later = near(
        last_revision + 1..=*ChangeFilter::default().revisions.end(),
        last_ms..=last_ms.saturating_add(MAX_PAUSE_MS),
    );
    let mut notes = Vec::new();
    for (is_limited, outside, place) in
        [(filter.has_start(), earlier, "before --since"), (has_end(filter), later, "after --until")]
    {
        if is_limited
            && let Ok(list) = reader.changes(&outside).await
            && let Some(change) = list.revisions.first()
            && !(filter.revisions.contains(&change.point.revision) && filter.times.contains(&change.time.ms))
        {
            notes.push(format!(
                "more keys were deleted just {place}, most recently in revision {} at {}. If you need them too, \
                 extend the period",
                change.point.revision,
                zoned_time(change.time.ms)
            ));
        }
    }
    notes
}

fn has_end(filter: &ChangeFilter) -> bool {
    *filter.times.end() < u64::MAX || filter.revisions.end() != ChangeFilter::default().revisions.end()
}

async fn search(command: &HistoryCommand<'_>, args: &UndeleteArgs) -> Result<ArchivedDeletion, AppError> {
    let mut filter = ChangeFilter { only_deletions: true, ..command.scope.filter() };
    args.period.apply(&mut filter)?;
    let OpenArchive { reader, options, .. } = &mut command.open().await?;
    if args.period.is_given() {
        for warning in period_warnings(reader, &filter).await {
            output::print_stderr(&format!("quorate: warning: {warning}\n"));
        }
    }
    let mut bar = ProgressDisplay::new("reading the archive");
    let goal = if args.all_deletions { SearchGoal::AllDeletions } else { SearchGoal::LastDeletion };
    let progress = &mut |done, all| bar.set(done, all);
    let found = Box::pin(reader.search_history(command.query(&filter), goal, Some(options), progress)).await?;
    // The start of the archive only hides something if a deletion or the period reaches it.
    let is_relevant =
        |gap: &&HistoryGap| gap.kind != GapKind::Start || found.selected.is_some() || reader.unusable_files().is_some();
    let gaps: Vec<HistoryGap> = found.gaps.iter().filter(is_relevant).cloned().collect();
    let mut notes = command.check_gaps(reader, &gaps, &filter).await?;
    let timeline_of = |revision| found.timeline_of(revision).cloned();
    let selected =
        found.selected.and_then(|one| Some((one, timeline_of(one.last_revision)?, timeline_of(one.first_revision)?)));
    let Some((deletion, timeline, first_timeline)) = selected else {
        return Err(nothing_found(command, reader, &filter, &found).await);
    };
    match found.lost {
        0 => {}
        lost if command.flags.accept_gap => {
            notes.push(format!("the values of {} are lost", plural(lost, "deleted key")));
        }
        lost => return Err(UndeleteRefusal::NoValues(lost).into()),
    }
    let before = ArchivePoint { timeline: first_timeline, revision: deletion.first_revision - 1 };
    let state = match found.namespace.as_ref().or(filter.namespace.as_ref()) {
        Some(_) => Some(Box::pin(reader.open_state(&before, &before.to_string(), options, progress)).await?),
        None => None,
    };
    notes.extend(cut_off_notes(reader, &filter, &timeline, &deletion).await);
    notes.extend(reader.notes());
    Ok(ArchivedDeletion { found, deletion, timeline, before, state, notes })
}

/// Returns the notes about what else has happened to the selected keys.
fn related_notes(command: &HistoryCommand<'_>, args: &UndeleteArgs, archived: &ArchivedDeletion) -> Vec<String> {
    let ArchivedDeletion { found, deletion, timeline, .. } = archived;
    let mut notes = Vec::new();
    if found.has_later_expiries {
        notes.push("later deletions were passed over, because all of their keys had leases".to_owned());
    }
    if let Some((newest, oldest)) = found.others.first().zip(found.others.last()) {
        let limits = if command.scope.namespace.is_some() {
            format!(" --until={}:{timeline}", newest.last_revision)
        } else {
            exact_limits(timeline, &Deletion { first_revision: oldest.first_revision, ..*deletion })
                + " --all-deletions"
        };
        notes.push(format!(
            "this leaves out {} with {} {}, most recently at {}. To list those keys too: {}",
            plural(found.others.len(), "earlier deletion"),
            plural(found.others.iter().map(|other| other.keys).sum::<usize>(), "key"),
            if args.period.has_start() { "in that period" } else { "in the hour before" },
            zoned_time(newest.last_ms),
            command.command(&format!("{limits} --dry-run"))
        ));
    }
    if found.may_have_others && args.period.has_start() {
        notes.push("the archive has a gap in that period, which may hide further deletions".to_owned());
    }
    notes
}

/// If a namespace is selected, counts the other keys that were deleted with it as another deletion, and returns a note.
fn count_keys_outside_namespace(
    command: &HistoryCommand<'_>,
    found: &mut DeletedKeys,
) -> Result<Option<String>, AppError> {
    let Some((name, deletion)) = found.namespace.clone().zip(found.selected) else { return Ok(None) };
    let mut keys = found.keys().map_err(browse_error(found.values.path()))?;
    keys.retain(|key, value| value.lease == 0 && kubernetes::namespace_of(key) != Some(&name));
    let Some(example) = keys.keys().next() else { return Ok(None) };
    found.others.insert(0, Deletion { keys: keys.len(), ..deletion });
    Ok(Some(format!(
        "this only brings back the namespace {name}, but {} outside it {} deleted at the same time, such as {}. Run {} \
         for each further namespace or prefix",
        plural(keys.len(), "key"),
        if keys.len() == 1 { "was" } else { "were" },
        shortened_key(example),
        command.context.config.invocation.command("undelete")
    )))
}

/// Returns the commands for the likely parts of `deletion`, if routine deletions seem to be mixed into it.
fn choices_if_mixed(
    command: &HistoryCommand<'_>,
    timeline: &Timeline,
    deletion: &Deletion,
    shape: &DeletionShape,
    plan: &RepairPlan,
) -> Option<Vec<String>> {
    /// With more directories than this, a list of commands would not help.
    const MAX_DIRECTORIES: usize = 4;
    if !shape.seems_mixed(deletion, plan.keys.values().map(|saved| saved.create_revision).max()?) {
        return None;
    }
    let (limits, largest, mut directories) =
        (exact_limits(timeline, deletion), shape.largest, BTreeMap::<_, usize>::new());
    for key in plan.keys.keys() {
        let end = key.iter().enumerate().skip(command.scope.prefix().len() + 1).find(|(_, byte)| **byte == b'/');
        *directories.entry(&key[..end.map_or(key.len(), |(at, _)| at + 1)]).or_default() += 1;
    }
    let (keys, only) = (plural(largest.keys, "key"), command.command(&exact_limits(timeline, &largest)));
    let mut choices = vec![format!("For only the {keys} deleted at {}, run: {only}", zoned_time(largest.last_ms))];
    if (2..=MAX_DIRECTORIES).contains(&directories.len()) && command.scope.namespace.is_none() {
        choices.extend(directories.into_iter().map(|(prefix, count)| {
            let only = command.command_for("undelete", &format!("{limits} --all-deletions"), prefix);
            format!("For only the {} under {}, run: {only}", plural(count, "key"), shortened_key(prefix))
        }));
    }
    choices.push(format!("For all of them, run: {}", command.command(&limits)));
    Some(choices)
}

pub(super) fn find(
    command: &HistoryCommand<'_>,
    args: &UndeleteArgs,
    writer: &mut KeyWriter<'_>,
) -> Result<UndeletePlan, AppError> {
    let archived = block_on(search(command, args))??;
    let related = related_notes(command, args, &archived);
    let ArchivedDeletion { mut found, deletion, timeline, before, state, mut notes } = archived;
    let is_late = found.is_late;
    notes.extend(count_keys_outside_namespace(command, &mut found)?);
    let selection = found.namespace.as_deref().map_or_else(|| command.scope.selection(), KeySelection::of_namespace);
    let whole_namespace = found.namespace.as_ref().and(state.as_ref());
    let keys = if let Some(ArchivedState { file, revision }) = whole_namespace {
        let is_selected = |key: &[u8]| selection.contains(key) && key.starts_with(command.scope.prefix());
        browse::list_matching(file, is_selected, *revision, ValueDetail::Length).map_err(browse_error(&file.path))?
    } else {
        found.keys().map_err(browse_error(found.values.path()))?
    };
    if let Some(ArchivedState { file, revision }) = &state {
        let values: &dyn ValueSource = if whole_namespace.is_some() { file } else { &found.values };
        let checked = deletion_check::check(file, values, &keys, writer, &selection, *revision);
        notes.extend(checked.map_err(|failure| command.with_guard_advice(failure, &before.to_string(), &selection))?);
    }
    let values: Box<dyn ValueSource> = match found.namespace.as_ref().and(state) {
        Some(state) => Box::new(state.file),
        None => Box::new(found.values),
    };
    let wanted = RepairPlan::new(RepairPolicy::Undelete, &selection, keys, None, writer)?;
    notes.extend(related);
    let is_later = |(_, change): &(Vec<u8>, FoundChange)| change.point.revision > deletion.last_revision;
    if wanted.keys.is_empty()
        && let Some((key, change)) = found.last_update.filter(is_later)
    {
        let (key, time, revert) = (shortened_key(&key), zoned_second(change.time.ms), command.revert_command(&change));
        notes.push(format!("{key} was overwritten at {time}. To put the previous value back: {revert}"));
    }
    let Deletion { first_revision: first, last_revision: last, last_ms, .. } = deletion;
    let revisions = if first == last { format!("revision {last}") } else { format!("revisions {first} to {last}") };
    let age = format_ago(last_ms / 1000, clock::unix_seconds(clock::now()));
    // The times have their milliseconds, so that they select the whole deletion if they are passed as its period.
    let since = match (deletion.first_ms != last_ms, is_late) {
        (true, _) => format!("between {} and", zoned_time(deletion.first_ms)),
        (false, true) => "before".to_owned(),
        (false, false) => "at".to_owned(),
    };
    let heading = format!("{since} {} ({age}), in {revisions}", zoned_time(last_ms));
    if found.namespace.is_none()
        && !args.all_deletions
        && let Some(choices) = choices_if_mixed(command, &timeline, &deletion, &found.shape, &wanted)
    {
        if args.flags.yes && !args.flags.dry_run && !args.period.starts_at_revision() {
            return Err(UndeleteRefusal::Mixed { when: heading, choices }.into());
        }
        let choices = choices.join(". ");
        notes.push(format!("an application's routine deletions seem to be among these keys. {choices}"));
    }
    Ok(UndeletePlan {
        heading,
        limits: exact_limits(&timeline, &deletion) + if args.all_deletions { " --all-deletions" } else { "" },
        deletion: Some(DeletionItem::new(timeline, &deletion, is_late)),
        source: format!("@{}", before.revision),
        others: found.others,
        notes,
        values,
        wanted,
    })
}
