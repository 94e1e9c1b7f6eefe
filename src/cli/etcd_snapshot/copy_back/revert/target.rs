//! Finds the earlier data for `quorate revert`. It fails if a gap could make that data outdated, and only uses data
//! that a restore has discarded if the operator names its timeline.

use quorate_api::client::other_archives;
use quorate_base::clock;
use quorate_base::error::{AppError, ErrorCode, diagnostic};
use quorate_base::text::{escape_control, format_ago};
use quorate_etcd::changes::ClusterHead;
use quorate_plan::archive::moment::{ArchivePosition, unix_time_hint};
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_plan::history::shortfall::BackupShortfall;
use quorate_recovery::copy_back::namespaces::SelectedKeys;
use quorate_recovery::copy_back::selection::KeySelection;
use quorate_snapshot::archive::base::ArchivedState;
use quorate_snapshot::archive::changes::ChangeFilter;
use quorate_snapshot::archive::deleted::{FoundChange, SearchGoal};
use quorate_snapshot::archive::describe::zoned_second;
use quorate_snapshot::archive::gap::GapKind;
use quorate_snapshot::archive::local_moment;
use quorate_snapshot::archive::reader::ArchiveReader;
use quorate_snapshot::archive::restore::ReplayHistory;
use quorate_snapshot::browse::{self, ValueDetail};

use super::args::RevertArgs;
use crate::cli::etcd_snapshot::browse::browse_error;
use crate::cli::etcd_snapshot::copy_back::history::{HistoryCommand, HistoryError, KeyMatch, OpenArchive};
use crate::cli::progress::ProgressDisplay;
use crate::cli::request::block_on;

/// The moment that keys are returned to.
pub(super) struct RevertTarget {
    pub point: ArchivePoint,
    pub state: ArchivedState,
    /// If set, only the changes up to this point are reverted.
    pub until: Option<(ArchivePoint, SelectedKeys)>,
    pub description: String,
    /// The timeline that the cluster is on.
    pub head: Timeline,
    /// True if the archive is known to have changes to the selected keys after `point`.
    pub has_later_changes: bool,
    pub notes: Vec<String>,
}

impl RevertTarget {
    /// Returns what follows a revision of the running cluster in `--to` and `--until`.
    pub(super) fn timeline_suffix(&self, live: &ClusterHead) -> String {
        if self.head.cluster_id == live.cluster_id { format!(":{}", self.head) } else { String::new() }
    }

    /// Like [`Self::flags`], but the revert leaves the keys alone that have changed after `planned`.
    pub(super) fn flags_until(&self, args: &RevertArgs, planned: &ClusterHead) -> String {
        match self.until {
            Some(_) => self.flags(args),
            None => format!("{} --until={}{}", self.flags(args), planned.revision, self.timeline_suffix(planned)),
        }
    }

    /// Returns the flags that repeat this revert, each with a leading space.
    pub(super) fn flags(&self, args: &RevertArgs) -> String {
        let until = self.until.as_ref().map(|(until, _)| exact_moment(until));
        args.flags_between(&exact_moment(&self.point), until.as_deref())
    }
}

/// Returns the value of `--to` or `--until` that names exactly this point.
pub(super) fn exact_moment(ArchivePoint { timeline, revision }: &ArchivePoint) -> String {
    format!("{revision}:{timeline}")
}

#[derive(Debug, thiserror::Error)]
enum TargetError {
    #[error("the archive has no change to a key {keys} without a lease; nothing was written")]
    NoChange { keys: String, advice: String },
    #[error("a restore has discarded the data at {moment}; nothing was written")]
    Discarded { moment: String, command: String },
    #[error("reverting keys needs the archive of changes, which is off")]
    ArchiveOff,
    #[error("--until is not after --to, so there are no changes to revert")]
    EmptyPeriod,
    #[error("revision {revision} does not exist yet; the current revision is {current}")]
    FutureRevision { revision: i64, current: i64 },
}

diagnostic! { TargetError {
    Self::NoChange { advice, .. } => KeyNotFound("{advice}. To list the recent changes, run: quorate etcd-snapshot changes"),
    Self::Discarded { command, .. } => SnapshotAmbiguous(
        "choose another moment: quorate etcd-snapshot changes. To use the discarded data, run: {command}"
    ),
    Self::EmptyPeriod => Usage("pass the moment before the bad writes to --to, and the moment after them to --until"),
    Self::FutureRevision { revision, .. } => Usage(
        "{}To list the recent revisions, run: quorate etcd-snapshot changes",
        unix_time_hint(*revision).map(|hint| format!("{hint}. ")).unwrap_or_default()
    ),
    Self::ArchiveOff => NoArchive(
        "copy the values from a snapshot instead: quorate etcd-snapshot copy-back SNAPSHOT --prefix PREFIX --overwrite"
    ),
}}

/// A point of the archive, before its data has been opened.
struct FoundPoint {
    point: ArchivePoint,
    description: String,
    notes: Vec<String>,
}

async fn before_last_change(
    command: &HistoryCommand<'_>,
    args: &RevertArgs,
    archive: &mut OpenArchive,
) -> Result<FoundPoint, AppError> {
    let (OpenArchive { reader, options, .. }, KeySelection { is_exact, excepted, .. }) =
        (archive, args.selection(command.matching));
    let filter = ChangeFilter { is_exact, excepted, ..command.scope.filter() };
    let mut bar = ProgressDisplay::new("reading the archive");
    let progress = &mut |done, all| bar.set(done, all);
    let mut found =
        Box::pin(reader.search_history(command.query(&filter), SearchGoal::LastChange, Some(options), progress))
            .await?;
    let is_searched = found.last_change.is_none() && reader.unusable_files().is_none();
    let start = found.gaps.pop_if(|gap| gap.kind == GapKind::Start && is_searched);
    let notes = command.check_gaps(reader, &found.gaps, &filter).await?;
    let Some(FoundChange { point: last, time }) = found.last_change else {
        if let Some(gap) = start
            && let Some(advice) = command.referral(&gap, &filter).await
        {
            return Err(HistoryError::Gap { gap: Box::new(gap), advice }.into());
        }
        return Err(
            TargetError::NoChange { keys: command.scope.describe(), advice: command.spelling_advice("") }.into()
        );
    };
    let ArchivePoint { timeline, revision } = last;
    let description = format!(
        "revision {}, just before the last change, which was made {} {} ({})",
        revision - 1,
        if time.is_late { "before" } else { "at" },
        zoned_second(time.ms),
        format_ago(time.ms / 1000, clock::unix_seconds(clock::now()))
    );
    Ok(FoundPoint { point: ArchivePoint { timeline, revision: revision - 1 }, description, notes })
}

fn is_discarded(reader: &ArchiveReader, point: &ArchivePoint) -> bool {
    let catalog = &reader.catalog;
    let shortfall = catalog.choice.chosen().and_then(|own| catalog.graph.shortfall(&catalog.facts, own, point));
    shortfall == Some(BackupShortfall::Discarded)
}

/// Finds the point that `typed` names. If a restore has discarded it, the error suggests the flags that `flags_with`
/// returns for its exact name.
async fn at_moment(
    command: &HistoryCommand<'_>,
    archive: &mut OpenArchive,
    typed: &str,
    flags_with: &dyn Fn(&str) -> String,
) -> Result<FoundPoint, AppError> {
    let (reader, shown) = (&mut archive.reader, escape_control(typed.trim()));
    let moment = &local_moment::parse(typed)?;
    let point = if let ArchivePosition::Revision(revision) = moment.position {
        // A revision can be on several timelines, or only be in the history of a later base.
        let history = reader.select(moment.timeline.as_ref(), &shown)?;
        let timelines = reader.timelines_with(&history, revision).await;
        let current = command.live.revision;
        if revision > current && moment.timeline.is_none() && !timelines.as_ref().is_ok_and(|found| !found.is_empty()) {
            return Err(TargetError::FutureRevision { revision, current }.into());
        }
        let points: Vec<_> = timelines?.into_iter().map(|timeline| ArchivePoint { timeline, revision }).collect();
        let current = points.iter().find(|point| !is_discarded(reader, point)).or(points.first()).cloned();
        current.unwrap_or(ArchivePoint { timeline: history.head, revision })
    } else {
        reader.resolve(moment, &shown, archive.freshness).await?
    };
    if moment.timeline.is_none() && is_discarded(reader, &point) {
        let command = command.command(&flags_with(&exact_moment(&point)));
        return Err(TargetError::Discarded { moment: shown, command }.into());
    }
    if !command.flags.accept_gap {
        reader.uncertainty(&point, &shown).map_or(Ok(()), Err)?;
        let (data, ArchivePoint { timeline, revision }) = (&command.context.stores.data, &point);
        if reader.is_past_end {
            other_archives::check_end(data, moment, &timeline.cluster_id, *revision).await?;
        }
    }
    let description = match moment.position {
        ArchivePosition::Time(ms) => format!("revision {}, which was current at {}", point.revision, zoned_second(ms)),
        _ => format!("revision {}", point.revision),
    };
    Ok(FoundPoint { point, description, notes: Vec::new() })
}

async fn open(command: &mut HistoryCommand<'_>, args: &RevertArgs) -> Result<RevertTarget, AppError> {
    let mut archive = command.open().await?;
    if command.matching == KeyMatch::Undecided {
        let changes =
            archive.reader.changes(&ChangeFilter { is_exact: true, limit: 0, ..command.scope.filter() }).await?;
        command.matching = if changes.has_more { KeyMatch::Key } else { KeyMatch::Prefix };
    }
    let with_start = |to: &str| args.flags_between(to, args.until.as_deref());
    let FoundPoint { point, mut description, mut notes } = match &args.to {
        Some(to) => Box::pin(at_moment(command, &mut archive, to, &with_start)).await?,
        None => Box::pin(before_last_change(command, args, &mut archive)).await?,
    };
    let with_end = |until: &str| args.flags_between(&exact_moment(&point), Some(until));
    let end = match &args.until {
        Some(until) => Some(Box::pin(at_moment(command, &mut archive, until, &with_end)).await?.point),
        None if args.to.is_some() => None,
        None => {
            // One replay then serves both revisions.
            archive.options.history = ReplayHistory::Kept;
            Some(ArchivePoint { revision: point.revision + 1, ..point.clone() })
        }
    };
    let (OpenArchive { reader, options, .. }, mut bar) = (&mut archive, ProgressDisplay::new("replaying the archive"));
    let head = reader.select(None, "the archive").map_or_else(|_| point.timeline.clone(), |history| history.head);
    let mut open_state = async |point: &ArchivePoint| {
        let shown = format!("revision {}", point.revision);
        Box::pin(reader.open_state(point, &shown, options, &mut |done, all| bar.set(done, all))).await
    };
    let (mut state, mut until, selection) = (None, None, command.scope.selection());
    if let Some(end) = end {
        // The current timeline can have lower revisions than a timeline that it has replaced.
        if end.revision <= point.revision && (end.timeline != head || point.timeline == head) {
            return Err(TargetError::EmptyPeriod.into());
        }
        let ArchivedState { file, revision } = open_state(&end).await?;
        let keys = browse::list_matching(&file, |key| selection.contains(key), revision, ValueDetail::Length);
        until = Some((end.clone(), keys.map_err(browse_error(&file.path))?));
        if args.to.is_some() {
            description = format!("{description}, for the keys that were changed up to revision {}", end.revision);
        } else if browse::revision_range(&file).is_ok_and(|range| range.compacted <= Some(point.revision)) {
            state = Some(ArchivedState { file, revision: Some(point.revision) });
        }
    }
    let state = if let Some(state) = state { state } else { open_state(&point).await? };
    notes.extend(reader.notes());
    let mut has_later_changes = args.to.is_none();
    if args.delete_created && !has_later_changes {
        let later =
            ChangeFilter { revisions: point.revision + 1..=command.live.revision, limit: 1, ..command.scope.filter() };
        has_later_changes = reader.changes(&later).await.is_ok_and(|list| !list.revisions.is_empty());
    }
    Ok(RevertTarget { point, state, until, description, head, has_later_changes, notes })
}

pub(super) fn find(command: &mut HistoryCommand<'_>, args: &RevertArgs) -> Result<RevertTarget, AppError> {
    let moment = args.to.as_deref().map(local_moment::parse).transpose()?;
    let context = command.context;
    match (block_on(open(command, args))?, moment) {
        (Err(failure), _) if failure.code() == ErrorCode::NoArchive && !context.is_archiving => {
            Err(TargetError::ArchiveOff.into())
        }
        (Err(failure), Some(moment)) => {
            Err(block_on(other_archives::with_referral(failure, &context.stores.data, &moment))?)
        }
        (found, _) => found,
    }
}
