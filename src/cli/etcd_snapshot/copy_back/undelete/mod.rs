//! Implements `quorate undelete`, which finds the last deletion under a prefix and copies exactly those keys back. It
//! never overwrites a key, and never writes a key that had a lease, because such a key would not expire any more.
//!
//! `from_archive` finds the keys, or `from_snapshots` if the archive is off.

mod from_archive;
mod from_snapshots;

use quorate_api::copy_back::CopyBackSummary;
use quorate_base::error::{AppError, AppExitCode, ErrorCode, diagnostic};
use quorate_base::job::JobControl;
use quorate_config::RawOptions;
use quorate_plan::archive::deletions::Deletion;
use quorate_plan::archive::moment::to_utc;
use quorate_plan::archive::name::Timeline;
use quorate_recovery::copy_back::namespaces::SelectedKeys;
use quorate_recovery::copy_back::writer::KeyWriter;
use quorate_recovery::copy_back::{ExistingKeys, KeysToWrite};
use quorate_snapshot::browse::{SnapshotValue, ValueSource};
use serde::Serialize;

use super::history::{HistoryCommand, HistoryFlags, KeyScope};
use super::key_list::{KeyItems, PlanText};
use super::selection::KeySelection;
use super::transfer;
use crate::cli::etcd_snapshot::changes::PeriodFlags;
use crate::cli::output::{self, plural};

/// Bring back deleted keys while the cluster runs
///
/// This finds the last deletion under PREFIX in the archive of changes, lists its keys, and asks before it writes them.
/// Each key gets the last value that it had. Deletions that are at most ten seconds apart count as one. No other key is
/// changed. Keys that exist again are skipped, and so are keys that had a lease.
///
/// If the archive is off, this uses the newest snapshot that has keys under PREFIX that are now missing. For keys that
/// were overwritten instead of deleted, use `quorate revert`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate undelete /users/
  quorate undelete /users/ --until 14:05 --dry-run
  quorate undelete /users/ --since 2h --all-deletions
  quorate undelete --namespace shop")]
pub(in crate::cli) struct UndeleteArgs {
    #[command(flatten)]
    scope: KeyScope,
    #[command(flatten)]
    period: PeriodFlags,
    /// Undo every deletion in the period, instead of only the last deletion
    #[arg(long, requires = "since", conflicts_with = "namespace")]
    all_deletions: bool,
    #[command(flatten)]
    flags: HistoryFlags,
}

#[derive(Debug, thiserror::Error)]
#[error("--since and --until need the archive of changes, which is off")]
struct ArchiveOff;

diagnostic!(ArchiveOff => NoArchive(
    "omit these flags, or choose a snapshot: quorate etcd-snapshot copy-back SNAPSHOT --prefix PREFIX"
));

/// A deletion in the JSON output.
#[derive(Serialize)]
struct DeletionItem {
    timeline: Timeline,
    first_revision: i64,
    last_revision: i64,
    time: String,
}

impl DeletionItem {
    fn new(timeline: Timeline, deletion: &Deletion) -> Self {
        let time = to_utc(deletion.last_ms).to_rfc3339_opts(chrono::SecondsFormat::Millis, true);
        Self { timeline, first_revision: deletion.first_revision, last_revision: deletion.last_revision, time }
    }
}

/// The deleted keys, sorted by what has to be done with them.
struct UndeletePlan {
    /// `None` if the keys come from a snapshot, because there is no archive.
    deletion: Option<DeletionItem>,
    /// The flags that select exactly this deletion, each with a leading space.
    limits: String,
    /// The other deletions that are not included.
    others: Vec<Deletion>,
    /// Describes when the keys were deleted, or which snapshot has them.
    heading: String,
    /// Names the data from before the deletion.
    source: String,
    values: Box<dyn ValueSource>,
    wanted: KeysToWrite,
    leased: Vec<Vec<u8>>,
    existing: Vec<Vec<u8>>,
    summary: CopyBackSummary,
    notes: Vec<String>,
}

impl UndeletePlan {
    /// Compares `keys`, whose values are in `values`, with etcd. `see` receives the revision in which each key that
    /// exists was created there.
    fn compare(
        keys: SelectedKeys,
        values: Box<dyn ValueSource>,
        selection: &KeySelection,
        writer: &mut KeyWriter<'_>,
        mut see: impl FnMut(&SnapshotValue, i64),
    ) -> Result<Self, AppError> {
        let mut summary = CopyBackSummary { namespaces: selection.namespaces.clone(), ..CopyBackSummary::default() };
        let mut existing = Vec::new();
        let range_prefix = selection.range_prefix();
        let mut wanted =
            KeysToWrite::compare(keys, range_prefix, ExistingKeys::Keep, writer, &mut summary, |saved, live| {
                existing.push(live.key().to_vec());
                see(saved, live.create_revision());
            })?;
        let leased = wanted.keys.extract_if(.., |_, value| value.lease != 0).map(|(key, _)| key).collect();
        summary.keys = wanted.keys.len() + existing.len();
        let (limits, heading, source) = (String::new(), String::new(), String::new());
        let (deletion, others, notes) = (None, Vec::new(), Vec::new());
        Ok(Self { deletion, limits, others, heading, source, values, wanted, leased, existing, summary, notes })
    }

    fn to_text(&self) -> String {
        let (mut plan, when) = (PlanText::new(self.summary.dry_run), format!("deleted {}", self.heading));
        if self.wanted.keys.is_empty() {
            plan.row("copy back", &format!("0 keys {when}"));
        }
        plan.keys("copy back", [&when, &when], self.wanted.keys.keys());
        plan.keys("skip", ["that exists again", "that exist again"], self.existing.iter());
        plan.keys("skip", ["that had a lease, and would never expire"; 2], self.leased.iter());
        plan.notes(&self.notes);
        plan.text
    }

    fn to_json(&self) -> impl Serialize {
        #[derive(Serialize)]
        struct Report<'a, K, L> {
            dry_run: bool,
            complete: bool,
            source: &'a str,
            deletion: &'a Option<DeletionItem>,
            other_deletions: usize,
            other_deleted_keys: usize,
            keys: K,
            copied: usize,
            skipped_existing: L,
            skipped_leased: L,
            notes: &'a [String],
        }
        Report {
            dry_run: self.summary.dry_run,
            complete: self.summary.complete,
            source: &self.source,
            deletion: &self.deletion,
            other_deletions: self.others.len(),
            other_deleted_keys: self.others.iter().map(|other| other.keys).sum(),
            keys: KeyItems(self.wanted.keys.keys()),
            copied: self.summary.copied,
            skipped_existing: KeyItems(self.existing.iter()),
            skipped_leased: KeyItems(self.leased.iter()),
            notes: &self.notes,
        }
    }

    /// Returns a sentence, with a leading space, for a result that must not be mistaken for all deleted keys.
    fn others_reminder(&self) -> String {
        match self.others.len() {
            0 => String::new(),
            1 => " 1 other deletion is not included.".to_owned(),
            count => format!(" {count} other deletions are not included."),
        }
    }
}

pub(in crate::cli) fn run(global: &RawOptions, args: &UndeleteArgs) -> Result<AppExitCode, AppError> {
    let (UndeleteArgs { scope, flags, .. }, job) = (args, JobControl::default());
    let (given, context) = flags.load(global, scope)?;
    let mut writer = flags.connect(&context.config, &given, &job)?;
    let live = writer.head(scope.prefix())?;
    let command = HistoryCommand { verb: "undelete", scope, flags, context: &context, live };
    let mut plan = if context.is_archiving || args.period.is_given() {
        from_archive::find(&command, args, &mut writer).map_err(|failure| {
            if failure.code() == ErrorCode::NoArchive && !context.is_archiving { ArchiveOff.into() } else { failure }
        })?
    } else {
        from_snapshots::find(&command, &mut writer)?
    };
    plan.summary.dry_run = flags.dry_run;
    if flags.dry_run || plan.wanted.keys.is_empty() {
        plan.wanted.count_dry_run(&mut plan.summary);
        if !output::print_structured(&plan.to_json(), flags.output)? {
            let result = if flags.dry_run { "Dry run: nothing was written." } else { "There is nothing to copy back." };
            output::print_stdout(&plan.to_text())?;
            output::print_stdout(&format!("{result}{}\n", plan.others_reminder()))?;
        }
        return Ok(AppExitCode::Done);
    }
    let question = format!("Copy {} back?", plural(plan.wanted.keys.len(), "key"));
    transfer::review(&plan.to_text(), &question, flags, &writer, &plan.wanted)?;
    let again = command.command(&plan.limits);
    let written = transfer::write_keys(&*plan.values, &plan.wanted, &mut writer, &job, &mut plan.summary, again)?;
    if !output::print_structured(&plan.to_json(), flags.output)? && written.is_ok() {
        let raced = plan.summary.changed.len();
        let raced = if raced == 0 { String::new() } else { format!(" Clients had already created {raced} again.") };
        let (copied, others) = (plural(plan.summary.copied, "key"), plan.others_reminder());
        output::print_stdout(&format!("Copied {copied}.{raced} No other key was changed.{others}\n"))?;
    }
    Ok(written.map(|()| AppExitCode::Done)?)
}
