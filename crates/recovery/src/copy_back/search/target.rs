//! Finds the earlier data for `quorate revert`, and plans with it. It fails if a gap could make that data outdated, and
//! only uses data that a restore has discarded if the operator names its timeline.

use std::collections::BTreeSet;

use quorate_api::client::other_archives;
use quorate_base::clock;
use quorate_base::error::{AppError, ErrorCode, diagnostic};
use quorate_base::shell::quote;
use quorate_base::text::{escape_control, format_ago, plural};
use quorate_etcd::changes::ClusterHead;
use quorate_plan::archive::moment::{ArchivePosition, Moment, unix_time_hint};
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::history::shortfall::BackupShortfall;
use quorate_plan::revert::RepairPolicy;
use quorate_snapshot::archive::base::ArchivedState;
use quorate_snapshot::archive::changes::ChangeFilter;
use quorate_snapshot::archive::deleted::{FoundChange, SearchGoal};
use quorate_snapshot::archive::describe::zoned_second;
use quorate_snapshot::archive::edit_search::{EditKind, EditOutcome, FoundEdit};
use quorate_snapshot::archive::gap::GapKind;
use quorate_snapshot::archive::local_moment;
use quorate_snapshot::archive::reader::ArchiveReader;
use quorate_snapshot::archive::restore::ReplayHistory;
use quorate_snapshot::archive::versions::VersionSources;
use quorate_snapshot::browse::ValueDetail;
use quorate_snapshot::display::{escape_key, shortened_key};

use super::changed;
use super::earlier::EarlierState;
use super::request::{ArchiveGapError, KeyMatch, OpenArchive, RepairRequest, RepairScope};
use crate::copy_back::deletion_check;
use crate::copy_back::plan::{EarlierKeys, RepairPlan, SelectedKeys};
use crate::copy_back::selection::KeySelection;
use crate::copy_back::writer::KeyWriter;

/// Proving that no key has ever had a name would take the whole archive, so the search for a deleted key is limited.
const DELETED_KEY_SEARCH_MS: u64 = 3_600_000;

/// What to revert, as the operator has typed it.
#[derive(Clone, Debug)]
pub struct RevertOptions<'a> {
    pub to: Option<&'a str>,
    pub until: Option<&'a str>,
    pub is_exact: bool,
    /// True if the argument could be a whole key, and not only a prefix.
    pub may_be_key: bool,
    pub delete_created: bool,
    pub except: Vec<&'a [u8]>,
}

impl RevertOptions<'_> {
    /// Decides whether the argument `typed` is a key or a prefix, as far as etcd can tell.
    pub fn matching(&self, typed: &[u8], writer: &mut KeyWriter<'_>) -> Result<KeyMatch, AppError> {
        Ok(match (self.is_exact, self.to.is_none() && self.may_be_key) {
            (false, false) => KeyMatch::Prefix,
            (false, true) if writer.read_value(typed)?.is_none() => KeyMatch::Undecided,
            _ => KeyMatch::Key,
        })
    }

    fn selection(&self, request: &RepairRequest<'_>) -> KeySelection {
        let excepted = self.except.iter().map(|key| key.to_vec()).collect();
        KeySelection { is_exact: request.matching == KeyMatch::Key, excepted, ..request.scope.selection() }
    }

    /// Returns the flags that repeat this revert between other moments, each with a leading space.
    #[must_use]
    pub fn flags_between(&self, to: &str, until: Option<&str>) -> String {
        let until = until.map_or_default(|until| format!(" --until={}", quote(until)));
        let deletes = if self.delete_created { " --delete-created" } else { "" };
        let except = except_flags(self.except.iter().copied());
        format!(" --to={}{until}{deletes}{except}", quote(to))
    }
}

/// Returns the flags that leave `keys` out of a revert, each with a leading space.
pub fn except_flags<'a>(keys: impl Iterator<Item = &'a [u8]>) -> String {
    keys.flat_map(|key| [" --except=".to_owned(), quote(&escape_key(key))]).collect()
}

/// The moment that keys are returned to.
pub struct RevertTarget {
    pub point: ArchivePoint,
    pub state: EarlierState,
    /// If set, only the changes up to this point are reverted.
    pub until: Option<(ArchivePoint, SelectedKeys)>,
    /// Completes the words "revert the keys to". It only names a revision if the operator has given no time.
    pub description: String,
    /// The timeline that the cluster is on.
    pub head: Timeline,
    /// True if the archive is known to have changes to the selected keys after `point`.
    has_later_changes: bool,
    /// True if the selection has been replaced with the one object whose change is undone.
    is_narrowed: bool,
    /// The only selected keys that the plan has to compare, if they are known.
    changed: Option<BTreeSet<Vec<u8>>>,
    pub notes: Vec<String>,
}

impl RevertTarget {
    /// Compares the earlier keys with etcd. Also returns the flags that carry out the plan later, without overwriting
    /// newer writes.
    pub fn plan(
        &mut self,
        request: &RepairRequest<'_>,
        args: &RevertOptions<'_>,
        writer: &mut KeyWriter<'_>,
    ) -> Result<(RepairPlan, String), AppError> {
        let selection = args.selection(request);
        let named = KeySelection { excepted: BTreeSet::new(), ..selection.clone() };
        let mut earlier = self.state.list(&named, self.changed.as_ref(), ValueDetail::Digest)?;

        if let EarlierState::Archived(ArchivedState { file, revision }) = &self.state {
            let notes = deletion_check::check(file, file, &earlier, writer, &named, *revision);
            self.notes
                .extend(notes.map_err(|failure| request.with_guard_advice(failure, &self.point.to_string(), &named))?);
        }

        let until = self.until.as_ref().map(|(_, keys)| keys);
        let had_keys = !earlier.is_empty() || until.is_some_and(|keys| keys.keys().any(|key| named.contains(key)));
        if args.may_be_key
            && earlier.contains_key(&request.scope.prefix)
            && request.matching != KeyMatch::Key
            && (earlier.len() > 1 || (args.to.is_some() && self.count_untouched(request, writer)? > 0))
        {
            self.notes
                .push("with --to, longer keys are selected too. To revert only the named key, add --exact".into());
        }

        for key in &selection.excepted {
            let existed = earlier.remove(key).is_some() || until.is_some_and(|keys| keys.contains_key(key));
            if !(existed
                || self.is_narrowed
                || (request.scope.selection().contains(key) && writer.read_value(key)?.is_some()))
            {
                return Err(TargetError::UnknownException(shortened_key(key)).into());
            }
        }

        // The changed keys are only known up to the revision at which the command began.
        let planned = if self.changed.is_some() { request.live.clone() } else { writer.head(&request.scope.prefix)? };
        let flags = self.flags_until(args, &planned);
        let policy = if args.delete_created { RepairPolicy::RevertAndDelete } else { RepairPolicy::Revert };
        let earlier = EarlierKeys { keys: earlier, values: self.state.values() };
        let mut plan = RepairPlan::of_changed(policy, &selection, self.changed.as_ref(), earlier, until, writer)?;
        self.notes.splice(0..0, std::mem::take(&mut plan.notes));

        // Keys that were created and deleted since are not a typo, and a revert that has deleted them can be repeated.
        let has_keys = !(plan.surplus.is_empty() && plan.kept_created.is_empty() && plan.leased.is_empty());
        if !had_keys && !has_keys && !self.has_later_changes && self.count_untouched(request, writer)? == 0 {
            let keys = request.scope.describe();
            let revision = self.point.revision;
            if args.is_exact {
                let keys = format!("named exactly {}", shortened_key(&request.scope.prefix));
                let advice = "check the spelling. To select a prefix, omit --exact".to_owned();
                return Err(TargetError::NoKeys { keys, revision, advice }.into());
            }
            return Err(
                TargetError::NoKeys { keys, revision, advice: request.spelling_advice(&self.flags(args)) }.into()
            );
        }

        Ok((plan, flags))
    }

    /// Returns the number of selected keys that exist, and that the plan has not compared because nothing changed them.
    /// etcd has to count all selected keys for this.
    pub fn count_untouched(&self, request: &RepairRequest<'_>, writer: &mut KeyWriter<'_>) -> Result<usize, AppError> {
        self.changed.as_ref().map_or(Ok(0), |keys| changed::count_untouched(&request.scope.prefix, keys, writer))
    }

    /// Returns what follows a revision of the running cluster in `--to` and `--until`.
    #[must_use]
    pub fn timeline_suffix(&self, live: &ClusterHead) -> String {
        if self.head.cluster_id == live.cluster_id { format!(":{}", self.head) } else { String::new() }
    }

    /// Like [`Self::flags`], but the revert leaves the keys alone that have changed after `planned`.
    fn flags_until(&self, args: &RevertOptions<'_>, planned: &ClusterHead) -> String {
        match self.until {
            Some(_) => self.flags(args),
            None => format!("{} --until={}{}", self.flags(args), planned.revision, self.timeline_suffix(planned)),
        }
    }

    /// Returns the flags that repeat this revert, each with a leading space.
    fn flags(&self, args: &RevertOptions<'_>) -> String {
        let until = self.until.as_ref().map(|(until, _)| exact_moment(until));
        args.flags_between(&exact_moment(&self.point), until.as_deref())
    }
}

/// Returns the value of `--to` or `--until` that names exactly this point.
#[must_use]
pub fn exact_moment(ArchivePoint { timeline, revision }: &ArchivePoint) -> String {
    format!("{revision}:{timeline}")
}

#[derive(Debug, thiserror::Error)]
enum TargetError {
    #[error("there are no keys {keys}, neither now nor at revision {revision}; nothing was written")]
    NoKeys { keys: String, revision: i64, advice: String },
    #[error("--except names {0}, which is not one of the selected keys; nothing was written")]
    UnknownException(String),
    #[error("the archive has no change to {keys} that can be reverted; nothing was written")]
    NoChange { keys: String, advice: String },
    #[error(
        "the archive does not show that a user has changed the selected objects since {since}; nothing was written"
    )]
    OnlyStatusUpdates { since: String, referral: Option<String> },
    #[error("{cause} the data at {moment}; nothing was written")]
    Discarded { cause: &'static str, moment: String, command: String },
    #[error("reverting keys needs the archive of changes, which is off")]
    ArchiveOff,
    #[error("--until is not after --to, so there are no changes to revert")]
    EmptyPeriod,
    #[error("revision {revision} does not exist yet; the current revision is {current}")]
    FutureRevision { revision: i64, current: i64 },
}

diagnostic! { TargetError {
    Self::NoKeys { advice, .. } => KeyNotFound("{advice}"),
    Self::UnknownException(_) => KeyNotFound("pass each key in full. To list the keys, replace --except with --dry-run"),
    Self::NoChange { advice, .. } => KeyNotFound(
        "{advice}. Keys with a lease are left out, and so are changes that a restore or a reset has discarded. To list \
         the recent changes, run: quorate etcd-snapshot changes"
    ),
    Self::OnlyStatusUpdates { referral, .. } => KeyNotFound(
        "{}",
        referral.as_deref().unwrap_or(
            "choose a moment with --to, or copy the object from a snapshot: quorate etcd-snapshot copy-back SNAPSHOT \
             --prefix KEY --overwrite"
        )
    ),
    Self::Discarded { command, .. } => SnapshotAmbiguous(
        "choose another moment: quorate etcd-snapshot changes. To use the discarded data, run: {command}"
    ),
    Self::EmptyPeriod => Usage("pass the moment before the bad writes to --to, and the moment after them to --until"),
    Self::FutureRevision { revision, .. } => Usage(
        "{}To list the recent revisions, run: quorate etcd-snapshot changes",
        unix_time_hint(*revision).map_or_default(|hint| format!("{hint}. "))
    ),
    Self::ArchiveOff => NoArchive(
        "copy the values from a snapshot instead: quorate etcd-snapshot copy-back SNAPSHOT --prefix PREFIX --overwrite"
    ),
}}

/// A point of the archive, before its data has been opened.
struct FoundPoint {
    point: ArchivePoint,
    /// The last of the status updates that are undone together with the change after `point`.
    last_update: Option<ArchivePoint>,
    description: String,
    notes: Vec<String>,
}

/// Finds the point before the last change. If the argument may be a key or a prefix, it is a key if that change
/// has affected it, or an earlier change within `DELETED_KEY_SEARCH_MS`.
async fn before_last_change(
    request: &mut RepairRequest<'_>,
    args: &RevertOptions<'_>,
    archive: &mut OpenArchive,
) -> Result<FoundPoint, AppError> {
    let OpenArchive { reader, datastore, options, .. } = archive;
    let is_undecided = request.matching == KeyMatch::Undecided;
    if is_undecided {
        request.matching = KeyMatch::Prefix;
    }
    let KeySelection { is_exact, excepted, .. } = args.selection(request);
    let filter = ChangeFilter { is_exact, excepted, ..request.scope.filter() };

    let progress = &mut request.frontend.show_progress("reading the archive");
    let mut found = Box::pin(reader.search_history(
        request.query(&filter, datastore.as_ref()),
        SearchGoal::LastChange,
        Some(options),
        progress,
    ))
    .await?;

    let is_searched = found.last_change.is_none() && reader.unusable_files().is_none();
    let start = found.gaps.pop_if(|gap| gap.kind == GapKind::Start && is_searched);
    let mut notes = request.check_gaps(reader, &found.gaps, &filter).await?;

    let Some(FoundChange { point: last, time }) = found.last_change.clone() else {
        if let Some(gap) = start
            && let Some(advice) = request.referral(&gap, &filter).await
        {
            return Err(ArchiveGapError { gap: Box::new(gap), advice }.into());
        }

        let keys = if is_exact {
            format!("the key {}", shortened_key(&request.scope.prefix))
        } else {
            format!("a key {}", request.scope.describe())
        };
        return Err(TargetError::NoChange { keys, advice: request.spelling_advice("") }.into());
    };

    if is_undecided && found.named_key_revisions.contains(&last.revision) {
        request.matching = KeyMatch::Key;
    } else if is_undecided {
        // A write that a restore or a reset has discarded also shows that the operator means a key.
        let times = time.ms.saturating_sub(DELETED_KEY_SEARCH_MS)..=u64::MAX;
        if reader.changes(&ChangeFilter { is_exact: true, times, limit: 0, ..filter.clone() }).await?.has_more {
            request.matching = KeyMatch::Key;
            return Box::pin(before_last_change(request, args, archive)).await;
        }

        let key = shortened_key(&request.scope.prefix);
        notes.push(format!(
            "no key is named {key}, so it is used as a prefix. If such a key was deleted earlier, add --exact"
        ));
    }

    // Controllers update an object's status after each change, and undoing such an update would change nothing.
    let sources = VersionSources { query: request.query(&filter, datastore.as_ref()), options, progress };
    let edit = match Box::pin(reader.find_edit(&mut found, sources)).await? {
        EditOutcome::Found(edit) => Some(edit),
        EditOutcome::NotAnObject => None,
        EditOutcome::Gap(gap) => {
            let referral = request.referral(&gap, &filter).await;
            return Err(TargetError::OnlyStatusUpdates { since: zoned_second(gap.to_ms), referral }.into());
        }
    };

    // The status updates of other objects lie in between, and must stay.
    let last_update = edit.as_ref().and_then(|edit| edit.last_update.clone());
    if let Some(edit) = edit.as_ref().filter(|_| last_update.is_some()) {
        request.scope = RepairScope { prefix: edit.key.clone(), namespace: None };
        request.matching = KeyMatch::Key;
    }

    let FoundChange { point: ArchivePoint { timeline, revision }, time } =
        edit.as_ref().map_or(FoundChange { point: last, time }, |edit| edit.change.clone());
    let description = format!(
        "before the change {} {} ({}){}",
        if time.is_late { "that was recorded late, at" } else { "at" },
        zoned_second(time.ms),
        format_ago(time.ms / 1000, clock::unix_seconds(clock::now())),
        edit.as_ref().map_or_default(describe_edit)
    );
    Ok(FoundPoint { point: ArchivePoint { timeline, revision: revision - 1 }, last_update, description, notes })
}

/// Says which change of an object is undone, to follow the time of that change.
fn describe_edit(edit: &FoundEdit) -> String {
    let what = match edit.kind {
        EditKind::Generation(number) => Some(format!("wrote generation {number}")),
        EditKind::OnlyMetadata => Some("only changed metadata".to_owned()),
        EditKind::Other => None,
    };
    let later = (edit.skipped > 0).then(|| format!("was followed by {}", plural(edit.skipped, "status update")));

    let facts: Vec<String> = what.into_iter().chain(later).collect();
    if facts.is_empty() { String::new() } else { format!(", which {}", facts.join(" and ")) }
}

/// Says what has happened to the data at `point`, unless the cluster's present data has come from it.
fn why_discarded(reader: &ArchiveReader, point: &ArchivePoint) -> Option<&'static str> {
    let catalog = &reader.catalog;
    let own = catalog.graph.with_shared_past(catalog.choice.chosen()?.clone());

    if catalog.last_own_revision(&own, &point.timeline).is_some_and(|last| last < point.revision) {
        Some("after a rollback or a clone's writes, the cluster has continued without")
    } else if catalog.graph.shortfall(&catalog.facts, &own, point) == Some(BackupShortfall::Discarded) {
        Some("a restore has discarded")
    } else {
        None
    }
}

/// Finds `revision`, which can be on several timelines, or only be in etcd's history or in that of a later base.
async fn at_revision(
    request: &RepairRequest<'_>,
    archive: &mut OpenArchive,
    moment: &Moment,
    revision: i64,
    shown: &str,
    flags_with: &dyn Fn(&str) -> String,
) -> Result<ArchivePoint, AppError> {
    let OpenArchive { reader, options, .. } = archive;
    let history = reader.history_for(moment, shown)?;
    let timelines = reader.timelines_with(&history, revision).await;
    let current = request.live.revision;
    if revision > current && moment.timeline.is_none() && !timelines.as_ref().is_ok_and(|found| !found.is_empty()) {
        return Err(TargetError::FutureRevision { revision, current }.into());
    }

    let mut points: Vec<_> = timelines?.into_iter().map(|timeline| ArchivePoint { timeline, revision }).collect();
    if moment.timeline.is_none() {
        for point in &mut points {
            if let Some(own) = reader.counterpart_after_reset(point) {
                *point = own;
            } else if revision <= current && reader.contested_note(point).is_some() {
                // etcd has reused the revision, but the archive is behind.
                point.timeline = history.head.clone();
            }
        }
    }

    let is_on_fork = |point: &&ArchivePoint| reader.catalog.last_own_revision(&history, &point.timeline).is_some();
    let kept = points.iter().find(|point| why_discarded(reader, point).is_none());
    let found = kept.or(points.iter().find(is_on_fork)).or(points.first()).cloned();
    let mut point = found.unwrap_or(ArchivePoint { timeline: history.head.clone(), revision });

    // The two sides of a fork use the same revisions for different writes.
    if revision <= current {
        let progress = &mut request.frontend.show_progress("reading the archive");
        let Some(own) = Box::pin(reader.on_own_side(&history, &point, options, progress)).await? else {
            let cause = "after a rollback, the cluster may have continued without";
            let command = request.command(&flags_with(&exact_moment(&point)));
            return Err(TargetError::Discarded { cause, moment: shown.to_owned(), command }.into());
        };
        point = own;
    }

    Box::pin(reader.check_point(moment, &history, &point, shown)).await?;
    Ok(point)
}

/// Finds the point that `typed` names. If a restore has discarded it, the error suggests the flags that `flags_with`
/// returns for its exact name.
async fn at_moment(
    request: &RepairRequest<'_>,
    archive: &mut OpenArchive,
    typed: &str,
    flags_with: &dyn Fn(&str) -> String,
) -> Result<FoundPoint, AppError> {
    let shown = escape_control(typed.trim());
    let moment = &local_moment::parse(typed)?;

    let point = if let ArchivePosition::Revision(revision) = moment.position {
        Box::pin(at_revision(request, archive, moment, revision, &shown, flags_with)).await?
    } else {
        archive.reader.resolve(moment, &shown, archive.freshness).await?
    };
    let reader = &archive.reader;

    if moment.timeline.is_none()
        && let Some(cause) = why_discarded(reader, &point)
    {
        let command = request.command(&flags_with(&exact_moment(&point)));
        return Err(TargetError::Discarded { cause, moment: shown, command }.into());
    }

    if !request.accepts_gaps {
        reader.uncertainty(&point, &shown).map_or(Ok(()), Err)?;
        let data = &request.config.data();
        let ArchivePoint { timeline, revision } = &point;
        if reader.is_past_end {
            other_archives::check_end(data, moment, &timeline.cluster_id, *revision).await?;
        }
    }

    let description = match moment.position {
        ArchivePosition::Time(ms) => zoned_second(ms),
        _ => format!("revision {}", point.revision),
    };
    Ok(FoundPoint { point, last_update: None, description, notes: Vec::new() })
}

async fn open(request: &mut RepairRequest<'_>, args: &RevertOptions<'_>) -> Result<RevertTarget, AppError> {
    let mut archive = request.open().await?;

    let with_start = |to: &str| args.flags_between(to, args.until);
    let FoundPoint { point, last_update, mut description, mut notes } = match args.to {
        Some(to) => Box::pin(at_moment(request, &mut archive, to, &with_start)).await?,
        None => Box::pin(before_last_change(request, args, &mut archive)).await?,
    };

    let is_narrowed = last_update.is_some();

    let with_end = |until: &str| args.flags_between(&exact_moment(&point), Some(until));
    let end = match args.until {
        Some(until) => {
            let end = Box::pin(at_moment(request, &mut archive, until, &with_end)).await?;
            description = format!("{description}, undoing only the changes up to {}", end.description);
            Some(end.point)
        }
        None if args.to.is_some() => None,
        None => {
            // One replay then serves both revisions.
            archive.options.history =
                if point.revision > 1 { ReplayHistory::CompactedAt(point.revision) } else { ReplayHistory::Kept };
            last_update.or(Some(ArchivePoint { revision: point.revision + 1, ..point.clone() }))
        }
    };

    let mut progress = request.frontend.show_progress("reading the earlier values");
    let head = archive.reader.select(None, "the archive").map_or_else(|_| point.timeline.clone(), |found| found.head);
    let selection = KeySelection { excepted: BTreeSet::new(), ..args.selection(request) };

    // The current timeline can have lower revisions than a timeline that it has replaced.
    if end
        .as_ref()
        .is_some_and(|end| end.revision <= point.revision && (end.timeline != head || point.timeline == head))
    {
        return Err(TargetError::EmptyPeriod.into());
    }

    let last = end.clone().unwrap_or_else(|| ArchivePoint { revision: request.live.revision, ..point.clone() });
    let mut changed = Box::pin(changed::find(&mut archive, &selection, &point, &last, &mut progress)).await;
    // Only a full comparison can tell a typo from keys that have been deleted after the period.
    changed.take_if(|keys| keys.is_empty() && end.is_some());
    let has_changed_keys = changed.as_ref().map(|keys| !keys.is_empty());
    if let Some(changed) = &mut changed {
        // The plan also checks whether the keys exist that the operator has typed.
        let typed = args.except.iter().copied().chain(args.may_be_key.then_some(request.scope.prefix.as_slice()));
        changed.extend(typed.filter(|key| selection.contains(key)).map(<[u8]>::to_vec));
    }

    let mut open_state = async |point: &ArchivePoint| {
        Box::pin(EarlierState::open(&mut archive, point, &selection, changed.as_ref(), &mut progress)).await
    };

    let mut state = None;
    let mut until = None;
    if let Some(end) = end {
        let later = open_state(&end).await?;
        until = Some((end.clone(), later.list(&selection, changed.as_ref(), ValueDetail::Length)?));
        if args.to.is_none() && end.timeline == point.timeline {
            state = later.rewind(point.revision);
        }
    }
    let state = if let Some(state) = state { state } else { open_state(&point).await? };

    let reader = &mut archive.reader;
    notes.extend(reader.notes());
    let mut has_later_changes =
        args.to.is_none() || (has_changed_keys == Some(true) && (args.delete_created || until.is_some()));
    if args.delete_created && !has_later_changes && has_changed_keys.is_none() {
        let later =
            ChangeFilter { revisions: point.revision + 1..=request.live.revision, limit: 1, ..request.scope.filter() };
        has_later_changes = reader.kept_changes(&later).await.is_ok_and(|list| !list.revisions.is_empty());
    }

    Ok(RevertTarget { point, state, until, description, head, has_later_changes, is_narrowed, changed, notes })
}

/// Finds the earlier data. `is_archiving` says whether a running server records the archive.
pub async fn find(
    request: &mut RepairRequest<'_>,
    args: &RevertOptions<'_>,
    is_archiving: bool,
) -> Result<RevertTarget, AppError> {
    let moment = args.to.map(local_moment::parse).transpose()?;
    match (Box::pin(open(request, args)).await, moment) {
        (Err(failure), _) if failure.code() == ErrorCode::NoArchive && !is_archiving => {
            Err(TargetError::ArchiveOff.into())
        }
        (Err(failure), Some(moment)) => {
            Err(other_archives::with_referral(failure, &request.config.data(), &moment).await)
        }
        (found, _) => found,
    }
}
