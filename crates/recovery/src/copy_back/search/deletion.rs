//! Finds the keys for `quorate undelete` in the archive of changes. It fails if a gap could affect them.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::clock;
use quorate_base::error::{AppError, diagnostic};
use quorate_base::text::{format_ago, plural};
use quorate_plan::archive::deletions::{Deletion, MAX_PAUSE_MS};
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::revert::RepairPolicy;
use quorate_snapshot::archive::base::ArchivedState;
use quorate_snapshot::archive::changes::ChangeFilter;
use quorate_snapshot::archive::deleted::{DeletedKeys, FoundChange, SearchGoal};
use quorate_snapshot::archive::describe::{zoned_second, zoned_time};
use quorate_snapshot::archive::gap::{GapKind, HistoryGap};
use quorate_snapshot::archive::object_search::{DeletionExtent, ObjectDeletion};
use quorate_snapshot::archive::reader::ArchiveReader;
use quorate_snapshot::archive::versions::VersionSources;
use quorate_snapshot::browse::{SnapshotValue, ValueDetail, ValueSource};
use quorate_snapshot::browse_error::browse_error;
use quorate_snapshot::display::shortened_key;

use super::objects::{self, RepairCommands};
use super::period::{SearchPeriod, exact_limits, period_warnings};
use super::request::{ArchiveGapError, OpenArchive, RepairRequest};
use super::routine::{self, RoutineFinding};
use crate::copy_back::deletion_check;
use crate::copy_back::plan::{EarlierKeys, RepairPlan};
use crate::copy_back::selection::KeySelection;
use crate::copy_back::writer::KeyWriter;

/// Which deletions to undo.
#[derive(Clone, Copy, Debug)]
pub struct UndeleteOptions<'a> {
    pub period: SearchPeriod<'a>,
    pub all_deletions: bool,
    /// True if the keys are written although nobody has seen the plan.
    pub is_unattended: bool,
}

/// A deletion in the archive.
pub struct FoundDeletion {
    pub timeline: Timeline,
    pub deletion: Deletion,
    /// True if the deletion was recorded late, so that it was made before its time.
    pub is_late: bool,
}

/// The deleted keys, sorted by what has to be done with them.
pub struct UndeletePlan {
    /// `None` if the keys come from a snapshot, because there is no archive.
    pub deletion: Option<FoundDeletion>,
    /// The flags that select exactly this deletion, each with a leading space.
    pub limits: String,
    /// The other deletions that are not included.
    pub others: Vec<Deletion>,
    /// Set if the search for `others` has ended early, at this time in Unix milliseconds.
    pub others_from_ms: Option<u64>,
    /// Describes when the keys were deleted, or which snapshot has them.
    pub heading: String,
    /// Names the data from before the deletion.
    pub source: String,
    pub values: Box<dyn ValueSource>,
    pub wanted: RepairPlan,
    pub notes: Vec<String>,
    /// The only entry of `notes` that is not a warning. It explains how to read a key that had a lease.
    pub lease_advice: Option<String>,
}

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
    Self::NoValues(_) => ArchiveGap("run this command on another server. To copy back the other keys, add --accept-loss"),
}}

/// What the search of the archive has found.
pub struct ArchivedDeletion {
    found: DeletedKeys,
    /// Replaces the keys and values in `found` if any of them are Kubernetes objects.
    objects: Option<ObjectDeletion>,
    deletion: Deletion,
    /// The timeline of the deletion's last revision.
    timeline: Timeline,
    /// The point before the deletion's first revision.
    before: ArchivePoint,
    /// The data before the first key was removed, if the objects of a namespace have to be checked.
    state: Option<ArchivedState>,
    notes: Vec<String>,
}

/// Returns the error for a search without a result. `start` is where the archive has ended the search.
async fn nothing_found(
    request: &RepairRequest<'_>,
    period: SearchPeriod<'_>,
    reader: &mut ArchiveReader,
    filter: &ChangeFilter,
    found: &DeletedKeys,
) -> AppError {
    if let Some(unfinished) = objects::unfinished_deletion(request, &found.terminating).filter(|_| !has_end(filter)) {
        return unfinished;
    }

    let start = found.gaps.last().filter(|gap| gap.kind == GapKind::Start);
    let referral = match start {
        Some(gap) => request.referral(gap, filter).await,
        None => None,
    };
    if let Some((gap, advice)) = start.zip(referral) {
        return ArchiveGapError { gap: Box::new(gap.clone()), advice }.into();
    }

    let is_limited = filter.has_start() || has_end(filter);
    let keys = format!("{}{}", request.scope.describe(), if is_limited { " in that period" } else { "" });
    if let Some((key, change)) = &found.last_update {
        let revert = request.revert_command(key, change);
        let key = shortened_key(key);
        let time = zoned_second(change.time.ms);
        return UndeleteRefusal::Overwritten { keys, key, time, revert }.into();
    }

    let earlier = start.and_then(|gap| reader.catalog.graph.history(&gap.timeline).past.get(1).cloned());
    // This only adds a hint to the error, so a failure must not replace that error.
    let newest = reader.discarded_changes(&ChangeFilter { limit: 1, ..filter.clone() }).await.ok();
    let discarded = newest.and_then(|list| list.revisions.into_iter().next());
    let earlier = discarded.map(|change| change.point.timeline).or(earlier).map(|timeline| {
        let search = request.command(&format!(" --until=latest:{timeline} --dry-run"));
        format!(
            ". To search the data from before the last reset or restore, which may have been discarded, run: {search}"
        )
    });

    let since = start.map_or_default(|gap| format!(" since {}", zoned_second(gap.to_ms)));
    let extend = if is_limited { "extend the period, or " } else { "" };
    let advice = format!("{extend}{}{}", request.spelling_advice(&period.flags()), earlier.unwrap_or_default());
    UndeleteRefusal::NoDeletion { keys, since, advice }.into()
}

/// Returns a note for each limit of the period that has cut off a part of `deletion`. If the deletion was recorded
/// late, `earliest_ms` is the earliest time at which it can have begun.
async fn cut_off_notes(
    reader: &mut ArchiveReader,
    filter: &ChangeFilter,
    timeline: &Timeline,
    deletion: &Deletion,
    earliest_ms: Option<u64>,
) -> Vec<String> {
    let near = |revisions, times| ChangeFilter {
        revisions,
        times,
        timeline: Some(timeline.clone()),
        limit: 1,
        ..filter.clone()
    };
    let Deletion { first_revision, last_revision, first_ms, last_ms, .. } = *deletion;
    let began_ms = earliest_ms.map_or(first_ms, |ms| ms.min(first_ms));
    let earlier = near(1..=first_revision - 1, began_ms.saturating_sub(MAX_PAUSE_MS)..=first_ms);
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

/// Searches the archive. Pass the result to [`plan`].
pub async fn search(request: &RepairRequest<'_>, options: UndeleteOptions<'_>) -> Result<ArchivedDeletion, AppError> {
    let mut filter = ChangeFilter { only_deletions: true, ..request.scope.filter() };
    options.period.apply(&mut filter)?;
    let OpenArchive { reader, datastore, options: replay, .. } = &mut request.open().await?;
    if options.period.is_given() {
        for warning in period_warnings(reader, &filter).await {
            request.frontend.warn(&warning);
        }
    }

    let goal = if options.all_deletions { SearchGoal::AllDeletions } else { SearchGoal::LastDeletion };
    let progress = &mut request.frontend.show_progress("reading the archive");
    let query = request.query(&filter, datastore.as_ref());
    let mut found = Box::pin(reader.search_history(query, goal, Some(replay), progress)).await?;

    // The start of the archive only hides something if a deletion or the period reaches it.
    let is_relevant =
        |gap: &&HistoryGap| gap.kind != GapKind::Start || found.selected.is_some() || reader.unusable_files().is_some();
    let gaps: Vec<HistoryGap> = found.gaps.iter().filter(is_relevant).cloned().collect();
    let mut notes = request.check_gaps(reader, &gaps, &filter).await?;

    let timeline_of = |revision| found.timeline_of(revision).cloned();
    let selected =
        found.selected.and_then(|one| Some((one, timeline_of(one.last_revision)?, timeline_of(one.first_revision)?)));
    let Some((deletion, timeline, first_timeline)) = selected else {
        return Err(nothing_found(request, options.period, reader, &filter, &found).await);
    };

    match found.lost {
        0 => {}
        lost if request.accepts_gaps => {
            notes.push(format!("the values of {} are lost", plural(lost, "deleted key")));
        }
        lost => return Err(UndeleteRefusal::NoValues(lost).into()),
    }

    let extent = if options.all_deletions { DeletionExtent::Cascade } else { DeletionExtent::CascadeOrNamespace };
    let sources = VersionSources { query, options: replay, progress };
    let objects = Box::pin(reader.trace_objects(&mut found, extent, sources)).await?;

    let before = ArchivePoint { timeline: first_timeline, revision: deletion.first_revision - 1 };
    let before_removal = objects.as_ref().map_or(&before, |objects| &objects.before_removal);
    let state = match objects.as_ref().and_then(|objects| objects.namespace.as_ref()).or(filter.namespace.as_ref()) {
        Some(_) => {
            Some(Box::pin(reader.open_state(before_removal, &before_removal.to_string(), replay, progress)).await?)
        }
        None => None,
    };

    let before = objects.as_ref().map_or(before, |objects| objects.before_mark.clone());
    let deletion = objects.as_ref().map_or(deletion, |objects| objects.whole);
    notes.extend(cut_off_notes(reader, &filter, &timeline, &deletion, found.earliest_ms).await);
    reader.warn_if_contested(&before);
    notes.extend(reader.notes());

    // The cascade has taken its objects from the earlier deletions.
    if let Some(objects) = &objects {
        for other in &mut found.others {
            let taken = objects.removals.iter().filter(|revision| other.contains(**revision)).count();
            other.keys = other.keys.saturating_sub(taken);
        }
        found.others.retain(|other| other.keys > 0);
    }
    Ok(ArchivedDeletion { found, objects, deletion, timeline, before, state, notes })
}

/// Returns the notes about what else has happened to the selected keys.
fn related_notes(
    request: &RepairRequest<'_>,
    options: UndeleteOptions<'_>,
    archived: &ArchivedDeletion,
) -> Vec<String> {
    let ArchivedDeletion { found, deletion, timeline, .. } = archived;
    let mut notes = Vec::new();
    if found.has_later_expiries {
        notes.push("later deletions were passed over, because all of their keys had leases".to_owned());
    }

    if let Some((newest, oldest)) = found.others.first().zip(found.others.last()) {
        let limits = if request.scope.namespace.is_some() {
            format!(" --until={}:{timeline}", newest.last_revision)
        } else {
            exact_limits(
                timeline,
                &Deletion { first_revision: oldest.first_revision.min(deletion.first_revision), ..*deletion },
            ) + " --all-deletions"
        };

        let period = match found.earliest_ms {
            _ if options.period.has_start() => " in that period",
            Some(_) => "",
            None => " in the hour before",
        };
        let doubt = if newest.may_continue_at(found.earliest_ms) {
            "The selected deletion was recorded late, so both may be parts of one deletion. "
        } else {
            ""
        };

        notes.push(format!(
            "this leaves out {} with {}{period}, most recently at {}. {doubt}To list those keys too: {}",
            plural(found.others.len(), "earlier deletion"),
            plural(found.others.iter().map(|other| other.keys).sum::<usize>(), "key"),
            zoned_time(newest.last_ms),
            request.command(&format!("{limits} --dry-run"))
        ));
    }

    if let Some(from) = found.others_from_ms {
        notes.push(format!(
            "the search for earlier deletions ended at {}. To search further back, add --since",
            zoned_second(from)
        ));
    }

    if found.may_have_others && options.period.has_start() {
        notes.push("the archive has a gap in that period, which may hide further deletions".to_owned());
    } else if found.may_have_others && found.earliest_ms.is_some() {
        notes.push("this deletion was recorded late, and a gap in the archive may hide its first part".to_owned());
    }
    notes
}

/// If the deletion has been narrowed to a namespace, counts the other keys that were found as another deletion, and
/// returns a note.
fn count_keys_outside_namespace(
    request: &RepairRequest<'_>,
    archived: &mut ArchivedDeletion,
) -> Result<Option<String>, AppError> {
    let ArchivedDeletion { found, objects: Some(objects), timeline, .. } = archived else { return Ok(None) };
    let Some(name) = &objects.namespace else { return Ok(None) };

    let mut keys = found.keys(ValueDetail::Length).map_err(browse_error(found.values.path()))?;
    keys.retain(|key, value| {
        value.lease == 0 && !objects.keys.contains_key(key) && !objects.unreachable.contains_key(key)
    });
    let Some(example) = keys.keys().next() else { return Ok(None) };

    let first_revision = found.parts.last().map_or(objects.whole.first_revision, |part| part.first_revision);
    let period = Deletion { first_revision, keys: keys.len(), ..objects.whole };
    found.others.insert(0, period);

    let flags = format!("{} --all-deletions --dry-run", exact_limits(timeline, &period));
    let everything = RepairCommands::of(request).undelete(&flags, &request.scope.prefix);
    Ok(Some(format!(
        "this only brings back the deletion of the namespace {name}, but {} {} deleted at about the same time, such as {}. To list all \
         of them: {everything}",
        plural(keys.len(), "other key"),
        if keys.len() == 1 { "was" } else { "were" },
        shortened_key(example),
    )))
}

/// Returns a note on how to read the keys that `plan` skips because of their leases. `source` has their values.
pub(super) fn leased_note(request: &RepairRequest<'_>, plan: &RepairPlan, source: &str) -> Option<String> {
    let key = plan.leased.first()?;
    Some(format!("to see the last value of {}, run: {}", shortened_key(key), request.get_command(source, key)))
}

/// Compares the deleted keys with etcd. Fails if routine deletions seem to be mixed in, and nobody can be asked.
pub fn plan(
    request: &RepairRequest<'_>,
    options: UndeleteOptions<'_>,
    mut archived: ArchivedDeletion,
    writer: &mut KeyWriter<'_>,
) -> Result<UndeletePlan, AppError> {
    let related = related_notes(request, options, &archived);
    let outside = count_keys_outside_namespace(request, &mut archived)?;
    let ArchivedDeletion { found, objects, deletion, timeline, before, state, mut notes } = archived;
    let is_late = found.is_late;
    notes.extend(outside);

    let namespace = objects.as_ref().and_then(|objects| objects.namespace.as_deref());
    let selection = namespace.map_or_else(|| request.scope.selection(), KeySelection::of_namespace);
    let values = objects.as_ref().map_or(&found.values, |objects| &objects.values);
    let keys = match &objects {
        Some(objects) => objects.keys.clone(),
        None => found.keys(ValueDetail::Length).map_err(browse_error(found.values.path()))?,
    };

    if let Some(ArchivedState { file, revision }) = &state {
        let checked = deletion_check::check(file, values, &keys, writer, &selection, *revision);
        notes.extend(checked.map_err(|failure| request.with_guard_advice(failure, &before.to_string(), &selection))?);
    }

    // A key may have been written again after the first of the deletions.
    let source_of = |saved: &SnapshotValue| match found.timeline_of(saved.mod_revision) {
        Some(timeline) if saved.mod_revision > before.revision => {
            ArchivePoint { timeline: timeline.clone(), revision: saved.mod_revision }
        }
        _ => before.clone(),
    };
    let leased = keys.iter().filter(|(_, saved)| saved.lease != 0);
    let leased: BTreeMap<_, _> = leased.map(|(key, saved)| (key.clone(), source_of(saved))).collect();

    let mut wanted = RepairPlan::new(RepairPolicy::Undelete, &selection, EarlierKeys { keys, values }, None, writer)?;
    if let Some(objects) = &objects {
        objects::explain(objects, &RepairCommands::of(request), &mut wanted, writer)?;
    }
    let terminating = objects::check_terminating(request, &found.terminating, &wanted, values, writer)?;
    notes.splice(0..0, std::mem::take(&mut wanted.notes).into_iter().chain(terminating));

    let is_one_deletion = namespace.is_none() && !options.all_deletions;
    let delayed = objects.as_ref().map_or_else(BTreeSet::new, |objects| objects.delayed.clone());
    let routine =
        if is_one_deletion { routine::find(request, &timeline, &deletion, &found, &delayed, &wanted)? } else { None };

    // A period that began at the first mark could have further deletions.
    let first_removal = objects.as_ref().map_or(&before, |objects| &objects.before_removal).revision + 1;
    let limits = exact_limits(&timeline, &Deletion { first_revision: first_removal, ..deletion });
    let values = Box::new(objects.map_or(found.values, |objects| objects.values));

    notes.extend(related);
    let source = wanted.leased.first().and_then(|key| leased.get(key)).unwrap_or(&before);
    let lease_advice = leased_note(request, &wanted, &source.to_string());
    notes.extend(lease_advice.clone());

    let is_later = |(_, change): &(Vec<u8>, FoundChange)| change.point.revision > deletion.last_revision;
    if wanted.keys.is_empty()
        && let Some((key, change)) = found.last_update.filter(is_later)
        && !found.terminating.contains_key(&key)
    {
        let revert = request.revert_command(&key, &change);
        let key = shortened_key(&key);
        let time = zoned_second(change.time.ms);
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
    let heading = format!("{since} {} ({age})", zoned_time(last_ms));

    match routine {
        Some(RoutineFinding::Mixed(choices)) if options.is_unattended && !options.period.starts_at_revision() => {
            return Err(UndeleteRefusal::Mixed { when: format!("{heading}, in {revisions}"), choices }.into());
        }
        Some(RoutineFinding::Mixed(choices)) => {
            let choices = choices.join(". ");
            notes.push(format!("an application's routine deletions seem to be among these keys. {choices}"));
        }
        Some(RoutineFinding::Few(warning)) if options.is_unattended => request.frontend.warn(&warning),
        Some(RoutineFinding::Few(warning)) => notes.push(warning),
        None => {}
    }

    Ok(UndeletePlan {
        heading,
        limits: limits + if options.all_deletions { " --all-deletions" } else { "" },
        deletion: Some(FoundDeletion { timeline, deletion, is_late }),
        source: format!("@{}", before.revision),
        others: found.others,
        others_from_ms: found.others_from_ms,
        notes,
        lease_advice,
        values,
        wanted,
    })
}
