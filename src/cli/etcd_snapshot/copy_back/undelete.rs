//! Implements `quorate undelete`, which finds the last deletion under a prefix and copies exactly those keys back. It
//! never overwrites a key, and never writes a key that had a lease, because such a key would not expire any more.

use std::fmt::Write as _;

use quorate_api::copy_back::CopyBackSummary;
use quorate_base::clock;
use quorate_base::error::{AppError, AppExitCode, diagnostic};
use quorate_base::job::JobControl;
use quorate_base::text::format_ago;
use quorate_config::{Config, RawOptions};
use quorate_etcd::keys::QUORATE_KEY_PREFIX;
use quorate_plan::archive::moment::{Moment, to_utc};
use quorate_plan::archive::name::Timeline;
use quorate_plan::history::facts::SnapshotFacts;
use quorate_recovery::copy_back::KeysToWrite;
use quorate_recovery::copy_back::writer::KeyWriter;
use quorate_snapshot::archive::changes::ChangeFilter;
use quorate_snapshot::archive::describe::zoned_second;
use quorate_snapshot::archive::error::ArchiveError;
use quorate_snapshot::archive::reader::{ArchiveFreshness, ArchiveReader};
use quorate_snapshot::archive::undo::{BURST_GAP_MS, DeletionUndo, UndoSelection};
use quorate_snapshot::browse::{self, ValueDetail};
use quorate_snapshot::file::SnapshotFile;
use serde_json::{Value, json};

use super::selection::{KeySelection, parse_namespace_name};
use super::{deletion_check, transfer};
use crate::cli::command_config::{CommandAccess, load_config};
use crate::cli::etcd_snapshot::InvalidDirOption;
use crate::cli::etcd_snapshot::browse::browse_error;
use crate::cli::etcd_snapshot::changes::{PeriodFlags, exact_limits, period_warnings, selection_arguments};
use crate::cli::etcd_snapshot::context::{DownloadedSnapshot, SnapshotContext, StoreSelection};
use crate::cli::external_access::EtcdctlFlags;
use crate::cli::key_argument::{KeyArgument, key_item, shortened_key};
use crate::cli::key_options::KeyOptions;
use crate::cli::options::S3Options;
use crate::cli::output::{self, OutputFormat, plural};
use crate::cli::request::block_on;
use crate::cli::{confirm, interrupt};

/// The number of keys that are listed before the question. A dry run lists all of them.
const MAX_LISTED_KEYS: usize = 50;
/// How many deletions or snapshots are examined at most. Each of them needs a replay or a download.
const MAX_ATTEMPTS: usize = 10;
/// How many parts of one deletion are combined at most. A write to one of its keys starts a new part.
const MAX_PARTS: usize = 20;
/// An earlier deletion is pointed out if it is at most this many milliseconds older.
const RELATED_DELETION_MS: u64 = 3_600_000;

/// Bring back deleted keys while the cluster runs
///
/// This finds the last deletion under PREFIX in the archive of changes, lists its keys, and asks before it writes them.
/// Deletions that are at most ten seconds apart count as one. No other key is changed. Keys that exist again are
/// skipped, and so are keys that had a lease.
///
/// If the archive is off, this uses the newest snapshot that has keys under PREFIX that are now missing.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate undelete /users/
  quorate undelete /users/ --until 14:05 --dry-run
  quorate undelete --namespace shop")]
pub(in crate::cli) struct UndeleteArgs {
    /// A deleted key, or the prefix of the deleted keys. `\xNN` stands for a byte that cannot be typed
    #[arg(value_name = "PREFIX", required_unless_present_any = ["namespace", "all"], conflicts_with = "all")]
    prefix: Option<KeyArgument>,
    /// Bring back this Kubernetes namespace, or the objects that were last deleted in it
    #[arg(long, value_name = "NAME", value_parser = parse_namespace_name, conflicts_with_all = ["prefix", "all"])]
    namespace: Option<String>,
    /// Find the last deletion of any keys
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    period: PeriodFlags,
    /// List the keys, without writing any
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
    /// Snapshot directory [default: the running server's etcd-snapshot-dir, or else the configured value]
    #[arg(long, value_name = "DIR", hide_short_help = true)]
    dir: Option<std::path::PathBuf>,
    #[command(flatten)]
    etcd: EtcdctlFlags,
    #[command(flatten)]
    keys: KeyOptions,
    #[command(flatten)]
    s3: S3Options,
}

#[derive(Debug, thiserror::Error)]
enum UndeleteError {
    #[error("the keys under {QUORATE_KEY_PREFIX} are managed by quorate and cannot be brought back")]
    OwnKeys,
    #[error("the archive has no deletion {0}; nothing was written")]
    NoDeletion(String),
    #[error("none of the {0} has a key {1} that is now missing; nothing was written")]
    NoMissingKeys(String, String),
    #[error("--since and --until need the archive of changes, which is off")]
    NoArchive,
    #[error("writing the keys must be confirmed, and there is no terminal to ask on; nothing was written")]
    Unconfirmed,
}

diagnostic! { UndeleteError {
    Self::OwnKeys => Usage("choose another prefix"),
    Self::NoDeletion(_) => KeyNotFound(
        "check the spelling, and list the recent deletions: quorate etcd-snapshot changes --deleted. If this server \
         crashed or was stopped at the time, run this command on another server. If the keys were deleted before the \
         archive begins, copy them from a snapshot: quorate etcd-snapshot copy-back SNAPSHOT --prefix PREFIX"
    ),
    Self::NoMissingKeys(..) => KeyNotFound("check the spelling, and list the snapshots: quorate backups"),
    Self::NoArchive => NoArchive("omit these flags, or choose a snapshot: quorate etcd-snapshot copy-back SNAPSHOT --prefix PREFIX"),
    Self::Unconfirmed => Usage("run this command again with --yes"),
}}

/// The deleted keys, and the data from before their deletion.
struct DeletedKeys {
    /// `None` if the keys come from a snapshot, because there is no archive.
    deletion: Option<(Timeline, DeletionUndo)>,
    /// Describes when the keys were deleted, or which snapshot has them.
    heading: String,
    source: DownloadedSnapshot,
    snapshot: SnapshotFile,
    wanted: KeysToWrite,
    leased: Vec<Vec<u8>>,
    existing: Vec<Vec<u8>>,
    summary: CopyBackSummary,
}

/// The state of a search for deleted keys.
struct DeletionSearch<'a> {
    args: &'a UndeleteArgs,
    context: &'a SnapshotContext,
    writer: KeyWriter<'a>,
    notes: Vec<String>,
}

impl UndeleteArgs {
    fn prefix(&self) -> &[u8] {
        self.prefix.as_ref().map_or(&[], KeyArgument::bytes)
    }

    fn describe_selection(&self) -> String {
        match (&self.namespace, self.prefix()) {
            (Some(name), _) => format!("in the namespace {name}"),
            (None, []) => "of any name".to_owned(),
            (None, prefix) => format!("under {}", shortened_key(prefix)),
        }
    }

    /// Returns this command with other limits, and without `--yes`.
    fn command(&self, config: &Config, context: &SnapshotContext, limits: &str) -> String {
        let keys = selection_arguments(self.prefix(), self.namespace.as_deref());
        let (command, etcd) = (config.invocation.command("undelete"), self.etcd.to_shell_options());
        format!("{command}{}{etcd}{limits} {keys}", context.store_flags)
    }
}

impl DeletionSearch<'_> {
    /// Reads the keys that `is_deleted` accepts from `named`, and sorts them by what has to be done with them.
    ///
    /// `earlier` are the earlier parts of the deletion, newest first. Their keys are read from the history in `named`,
    /// and the parts that have been compacted there are removed.
    fn examine(
        &mut self,
        named: &str,
        selection: &KeySelection,
        is_deleted: impl Fn(&[u8]) -> bool,
        earlier: &mut Vec<DeletionUndo>,
    ) -> Result<DeletedKeys, AppError> {
        let (source, snapshot) = transfer::open_verified(self.context, named, !earlier.is_empty())?;
        let is_selected = |key: &[u8]| selection.contains(key) && key.starts_with(self.args.prefix());
        let list = |is_deleted: &dyn Fn(&[u8]) -> bool, revision| {
            let keys = browse::list_matching(
                &snapshot,
                |key| is_selected(key) && is_deleted(key),
                revision,
                ValueDetail::Length,
            );
            keys.map_err(browse_error(&snapshot.path))
        };
        let mut keys = list(&is_deleted, None)?;
        let compacted = browse::revision_range(&snapshot).map_err(browse_error(&snapshot.path))?.compacted;
        earlier.retain(|part| compacted.is_none_or(|compacted| compacted < part.first_revision));
        for part in earlier.iter() {
            let UndoSelection::Keys(deleted) = &part.keys else { continue };
            for (key, value) in list(&|key| deleted.contains(key), Some(part.first_revision - 1))? {
                keys.entry(key).or_insert(value);
            }
        }
        deletion_check::check(&snapshot, &keys, &mut self.writer, selection, None)?;
        let all: Vec<Vec<u8>> = keys.keys().cloned().collect();
        let mut summary = CopyBackSummary { namespaces: selection.namespaces.clone(), ..CopyBackSummary::default() };
        let mut wanted = KeysToWrite::compare(keys, |key| selection.range_prefix(key), &mut self.writer, &mut summary)?;
        let existing: Vec<Vec<u8>> = all.into_iter().filter(|key| !wanted.keys.contains_key(key)).collect();
        let leased = wanted.keys.extract_if(.., |_, value| value.lease != 0).map(|(key, _)| key).collect();
        summary.keys = wanted.keys.len() + existing.len();
        Ok(DeletedKeys { deletion: None, heading: String::new(), source, snapshot, wanted, leased, existing, summary })
    }

    /// Returns the last deletion that `filter` selects.
    fn last_deletion(&mut self, filter: &ChangeFilter) -> Result<Option<(Timeline, DeletionUndo)>, AppError> {
        let locator = self.context.locator(StoreSelection::default());
        let (list, notes) = block_on(async {
            let mut reader = ArchiveReader::open(&locator).await?;
            let list = reader.changes(filter).await?;
            let mut notes = reader.notes();
            notes.extend(list.undo.as_ref().and_then(|(timeline, _)| ended_timeline_note(&reader, filter, timeline)));
            Ok::<_, AppError>((list, notes))
        })??;
        let unknown: Vec<String> = notes.into_iter().filter(|note| !self.notes.contains(note)).collect();
        self.notes.extend(unknown);
        // A damaged segment may hide a later deletion, or a part of this deletion.
        if list.damage.is_empty() { Ok(list.undo) } else { Err(ArchiveError::Damaged(list.damage).into()) }
    }

    /// Returns the deletions that came directly before `last`, newest first.
    fn earlier_parts(
        &mut self,
        filter: &ChangeFilter,
        timeline: &Timeline,
        last: &DeletionUndo,
    ) -> Result<Vec<DeletionUndo>, AppError> {
        let mut parts: Vec<DeletionUndo> = Vec::new();
        while parts.len() < MAX_PARTS {
            let next = parts.last().unwrap_or(last);
            let before = ChangeFilter {
                timeline: Some(timeline.clone()),
                revisions: *filter.revisions.start()..=next.first_revision - 1,
                times: next.first_ms.saturating_sub(BURST_GAP_MS).max(*filter.times.start())..=next.first_ms,
                ..filter.clone()
            };
            let part = if before.revisions.is_empty() { None } else { self.last_deletion(&before)? };
            match part {
                Some((_, part)) if matches!(part.keys, UndoSelection::Keys(_)) => parts.push(part),
                _ => break,
            }
        }
        Ok(parts)
    }

    fn in_archive(&mut self, config: &Config) -> Result<DeletedKeys, AppError> {
        let args = self.args;
        let mut filter = ChangeFilter {
            prefix: args.prefix().to_vec(),
            namespace: args.namespace.clone(),
            only_deletions: true,
            // A namespace's own key is not always the last of its keys to be deleted.
            limit: if args.namespace.is_some() { ChangeFilter::default().limit } else { 1 },
            ..ChangeFilter::default()
        };
        args.period.apply(&mut filter)?;
        if args.period.is_given() {
            let locator = self.context.locator(StoreSelection::default());
            let checked = block_on(async {
                Ok::<_, AppError>(period_warnings(&mut ArchiveReader::open(&locator).await?, &filter).await)
            });
            checked??.iter().for_each(|warning| output::print_stderr(&format!("quorate: warning: {warning}\n")));
        }
        let mut expired = None;
        for _ in 0..MAX_ATTEMPTS {
            let Some((timeline, mut deletion)) = self.last_deletion(&filter)? else { break };
            let mut earlier = Vec::new();
            let before = Moment::exact(timeline.clone(), deletion.first_revision - 1).to_string();
            let mut found = match &deletion.keys {
                UndoSelection::Namespace(name) => {
                    self.examine(&before, &KeySelection::of_namespace(name), |_| true, &mut earlier)?
                }
                UndoSelection::Keys(deleted) => {
                    earlier = self.earlier_parts(&filter, &timeline, &deletion)?;
                    let selection =
                        KeySelection::of_prefix(if earlier.is_empty() { &deleted.prefix } else { args.prefix() });
                    self.examine(&before, &selection, |key| deleted.contains(key), &mut earlier)?
                }
            };
            if let Some(first) = earlier.last() {
                (deletion.first_revision, deletion.first_ms) = (first.first_revision, first.first_ms);
            }
            let (first, last) = (deletion.first_revision, deletion.last_revision);
            let revisions =
                if first == last { format!("revision {last}") } else { format!("revisions {first} to {last}") };
            let age = format_ago(deletion.last_ms / 1000, clock::unix_seconds(clock::now()));
            found.heading = format!("at {} ({age}), in {revisions}", zoned_second(deletion.last_ms));
            (filter.timeline, filter.revisions) = (Some(timeline.clone()), *filter.revisions.start()..=first - 1);
            let first_ms = deletion.first_ms;
            found.deletion = Some((timeline, deletion));
            // Leases expire all the time, which must not hide the deletion that the operator is looking for.
            if found.summary.keys == 0 {
                expired.get_or_insert(found);
                continue;
            }
            if expired.is_some() {
                self.notes.push("later deletions were passed over, because all of their keys had leases".to_owned());
            }
            filter.times = first_ms.saturating_sub(RELATED_DELETION_MS).max(*filter.times.start())..=first_ms;
            self.note_earlier_deletion(config, &filter)?;
            return Ok(found);
        }
        let period = if args.period.is_given() { " in that period" } else { "" };
        let found =
            expired.ok_or_else(|| UndeleteError::NoDeletion(format!("{}{period}", args.describe_selection())))?;
        filter.times = *filter.times.start()..=u64::MAX;
        self.note_earlier_deletion(config, &filter)?;
        Ok(found)
    }

    /// Points out that one mistake may have had several parts.
    fn note_earlier_deletion(&mut self, config: &Config, filter: &ChangeFilter) -> Result<(), AppError> {
        let earlier = if filter.revisions.is_empty() { None } else { self.last_deletion(filter)? };
        if let Some((timeline, deletion)) = earlier {
            let limits = format!(" --until={}:{timeline} --dry-run", deletion.last_revision);
            self.notes.push(format!(
                "more keys were deleted earlier, at {}, and are not included. To list them: {}",
                zoned_second(deletion.last_ms),
                self.args.command(config, self.context, &limits)
            ));
        }
        Ok(())
    }

    fn in_snapshots(&mut self) -> Result<DeletedKeys, AppError> {
        let args = self.args;
        let catalog = block_on(self.context.locator(StoreSelection::default()).catalog())??;
        catalog.require_all_stores()?;
        let mut snapshots: Vec<&SnapshotFacts> =
            catalog.choice.chosen().map(|own| catalog.snapshots_of(own)).unwrap_or_default();
        snapshots.dedup_by_key(|snapshot| (&snapshot.cluster_id, snapshot.revision));
        snapshots.truncate(MAX_ATTEMPTS);
        let selection = args
            .namespace
            .as_deref()
            .map_or_else(|| KeySelection::of_prefix(args.prefix()), KeySelection::of_namespace);
        for snapshot in &snapshots {
            let mut found = self.examine(&snapshot.name, &selection, |_| true, &mut Vec::new())?;
            if found.wanted.keys.is_empty() {
                continue;
            }
            let age = format_ago(snapshot.created_ms / 1000, clock::unix_seconds(clock::now()));
            found.heading = format!("since the snapshot {}, which was taken {age}", snapshot.name);
            // Most of these keys were never deleted.
            found.existing.clear();
            self.notes.push("there is no archive of changes, so any writes after that snapshot are missing".to_owned());
            return Ok(found);
        }
        let searched = format!("cluster's newest {}", plural(snapshots.len(), "snapshot"));
        Err(UndeleteError::NoMissingKeys(searched, args.describe_selection()).into())
    }
}

/// Returns a warning if the deletion is on a timeline that a reset or restore has ended. A server that crashed has not
/// archived its last changes, so it can mistake an earlier deletion for the last one.
fn ended_timeline_note(reader: &ArchiveReader, filter: &ChangeFilter, timeline: &Timeline) -> Option<String> {
    let has_ended = reader.catalog.choice.chosen().is_some_and(|history| history.head != *timeline);
    let end_ms = reader.catalog.facts.index.last_written_ms(timeline);
    (has_ended && filter.timeline.is_none() && *filter.times.end() > end_ms).then(|| {
        format!(
            "this deletion is from before a reset or restore, and the archive of that timeline ends at {}. If the keys \
             were written and deleted again after that, these values are outdated. Another server may have archived \
             more, so compare with --dry-run there",
            zoned_second(end_ms)
        )
    })
}

impl DeletedKeys {
    /// Lists at most `limit` keys of each kind.
    fn to_text(&self, notes: &[String], limit: usize) -> String {
        let mut text = String::new();
        let mut section = |label: &str, heading: &str, keys: &mut dyn ExactSizeIterator<Item = &Vec<u8>>| {
            let count = keys.len();
            text += &output::labelled_row(label, &format!("{} {heading}", plural(count, "key")));
            for key in keys.take(limit) {
                let _ = writeln!(text, "{:14}{}", "", shortened_key(key));
            }
            if count > limit {
                let _ = writeln!(text, "{:14}and {} more; --dry-run lists them all", "", count - limit);
            }
        };
        let when = format!("deleted {}", self.heading);
        section("copy back", &when, &mut self.wanted.keys.keys());
        for (keys, why) in
            [(&self.existing, "that exist again"), (&self.leased, "that had a lease, and would never expire")]
        {
            if !keys.is_empty() {
                section(
                    "skip",
                    &if keys.len() == 1 { why.replace("exist ", "exists ") } else { why.to_owned() },
                    &mut keys.iter(),
                );
            }
        }
        text.extend(notes.iter().map(|note| output::labelled_row("note", &quorate_base::text::escape_control(note))));
        text
    }

    fn to_json(&self, notes: &[String]) -> Value {
        let items = |keys: &[Vec<u8>]| keys.iter().map(|key| key_item(key)).collect::<Vec<_>>();
        let deletion = self.deletion.as_ref().map(|(timeline, deletion)| {
            json!({
                "timeline": timeline,
                "first_revision": deletion.first_revision,
                "last_revision": deletion.last_revision,
                "time": to_utc(deletion.last_ms).to_rfc3339_opts(chrono::SecondsFormat::Millis, true),
            })
        });
        json!({
            "dry_run": self.summary.dry_run,
            "complete": self.summary.complete,
            "source": self.source.shown,
            "deletion": deletion,
            "keys": self.wanted.keys.keys().map(|key| key_item(key)).collect::<Vec<_>>(),
            "copied": self.summary.copied,
            "skipped_existing": items(&self.existing),
            "skipped_leased": items(&self.leased),
            "notes": notes,
        })
    }
}

pub(in crate::cli) fn run(global: &RawOptions, args: &UndeleteArgs) -> Result<AppExitCode, AppError> {
    if args.prefix().starts_with(QUORATE_KEY_PREFIX.as_bytes()) {
        return Err(UndeleteError::OwnKeys.into());
    }
    let given = args.keys.merged_over(&args.s3.merged_over(global));
    let config = load_config(&given, CommandAccess::Write)?;
    interrupt::listen();
    interrupt::set_message("no key was written");
    let dir = args.dir.as_deref().map(std::path::absolute).transpose().map_err(InvalidDirOption)?;
    let (context, job) = (SnapshotContext::load(&config, &given, dir)?, JobControl::default());
    let destination = transfer::destination(&config, args.etcd.resolve(&config, &given)?.into_external())?;
    let writer = KeyWriter::connect(&config, destination, false, &job)?;
    let mut search = DeletionSearch { args, context: &context, writer, notes: Vec::new() };
    let freshness = block_on(context.flush_archive())?;
    if freshness == ArchiveFreshness::Behind && context.is_archiving {
        search.notes.push("etcd has newer changes that could not be archived, which may include deletions".to_owned());
    }
    let mut found = match freshness {
        ArchiveFreshness::Unknown | ArchiveFreshness::Behind if !context.is_archiving && !args.period.is_given() => {
            search.in_snapshots()?
        }
        _ => search.in_archive(&config).map_err(|failure| {
            let is_off = failure.code() == quorate_base::error::ErrorCode::NoArchive && !context.is_archiving;
            if is_off { UndeleteError::NoArchive.into() } else { failure }
        })?,
    };
    let DeletionSearch { mut writer, notes, .. } = search;
    found.summary.dry_run = args.dry_run;
    if args.dry_run || found.wanted.keys.is_empty() {
        found.wanted.count_dry_run(&mut found.summary);
        if !output::print_structured(&found.to_json(&notes), args.output)? {
            let result = if args.dry_run { "Dry run: nothing was written." } else { "There is nothing to copy back." };
            let limit = if args.dry_run { usize::MAX } else { MAX_LISTED_KEYS };
            output::print_stdout(&format!("{}{result}\n", found.to_text(&notes, limit)))?;
        }
        return Ok(AppExitCode::Done);
    }
    let will_prompt = confirm::will_prompt(args.yes);
    if will_prompt || args.output == OutputFormat::Table {
        output::print_stderr(&found.to_text(&notes, MAX_LISTED_KEYS));
    }
    transfer::warn_if_external(&writer, &found.wanted);
    if !args.yes && !will_prompt {
        return Err(UndeleteError::Unconfirmed.into());
    }
    confirm::confirm(&format!("Copy {} back?", plural(found.wanted.keys.len(), "key")), args.yes)?;
    let limits = found.deletion.as_ref().map(|(timeline, deletion)| exact_limits(timeline, deletion));
    let again = args.command(&config, &context, &limits.unwrap_or_default());
    let written = transfer::write_keys(&found.snapshot, &found.wanted, &mut writer, &job, &mut found.summary, again)?;
    if !output::print_structured(&found.to_json(&notes), args.output)? && written.is_ok() {
        let raced = found.wanted.keys.len() - found.summary.copied;
        let raced = if raced == 0 { String::new() } else { format!(" Clients had already created {raced} again.") };
        output::print_stdout(&format!(
            "Copied {}.{raced} No other key was changed.\n",
            plural(found.summary.copied, "key")
        ))?;
    }
    Ok(written.map(|()| AppExitCode::Done)?)
}
