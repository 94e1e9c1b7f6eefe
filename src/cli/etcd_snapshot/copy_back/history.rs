//! What `undelete` and `revert` share: their options, a reader of the archive that has caught up with etcd, and the
//! refusal to work across a gap.

use std::path::PathBuf;
use std::time::Duration;

use quorate_api::client::other_archives;
use quorate_api::keys::PlannedKey;
use quorate_base::clock;
use quorate_base::durable::PendingDir;
use quorate_base::error::{ActionCondition, Advice, AdvisedAction, AppError, ErrorCode, ErrorReport, diagnostic};
use quorate_base::job::JobControl;
use quorate_base::shell::quote;
use quorate_config::{Config, RawOptions};
use quorate_etcd::changes::ClusterHead;
use quorate_etcd::keys::QUORATE_KEY_PREFIX;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_recovery::copy_back::plan::RepairPlan;
use quorate_recovery::copy_back::selection::KeySelection;
use quorate_recovery::copy_back::writer::KeyWriter;
use quorate_snapshot::archive::changes::ChangeFilter;
use quorate_snapshot::archive::deleted::{FoundChange, HistoryQuery};
use quorate_snapshot::archive::gap::{GapKind, HistoryGap};
use quorate_snapshot::archive::reader::{ArchiveFreshness, ArchiveReader};
use quorate_snapshot::archive::restore::{ReplayHistory, ReplayOptions};
use quorate_snapshot::browse::ValueSource;

use super::selection::parse_namespace_name;
use super::transfer;
use crate::cli::command_config::{CommandAccess, load_config};
use crate::cli::etcd_snapshot::changes::selection_arguments;
use crate::cli::etcd_snapshot::context::{SnapshotContext, StoreSelection, absolute_dir, temporary_dir};
use crate::cli::external_access::EtcdctlFlags;
use crate::cli::key_argument::{KeyArgument, shortened_key};
use crate::cli::key_options::KeyOptions;
use crate::cli::options::S3Options;
use crate::cli::output::{self, OutputFormat};
use crate::cli::progress::ProgressDisplay;
use crate::cli::{confirm, interrupt};

/// How long to wait for the record and the first base of a timeline that has just begun.
const NEW_TIMELINE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

// Selects keys. A doc comment here would replace the command's help.
#[derive(Debug, clap::Args)]
pub(super) struct KeyScope {
    /// A key, or the prefix of some keys. `\xNN` stands for a byte that cannot be typed
    #[arg(value_name = "PREFIX", required_unless_present_any = ["prefix_flag", "namespace", "all"], conflicts_with = "all")]
    prefix: Option<KeyArgument>,
    /// Select the keys with this prefix. As in etcdctl, the flag may also follow the prefix
    #[arg(
        long = "prefix",
        value_name = "PREFIX",
        num_args = 0..=1,
        conflicts_with_all = ["all", "namespace"],
        hide_short_help = true
    )]
    #[allow(clippy::option_option, reason = "clap's way to make a flag's value optional")]
    prefix_flag: Option<Option<KeyArgument>>,
    /// Select this Kubernetes namespace and its objects
    #[arg(long, value_name = "NAME", value_parser = parse_namespace_name, conflicts_with_all = ["prefix", "all"])]
    pub namespace: Option<String>,
    /// Select all keys
    #[arg(long)]
    pub all: bool,
}

// The other options that both commands have. A doc comment here would replace the command's help.
#[derive(Debug, clap::Args)]
#[allow(clippy::struct_excessive_bools, reason = "each is a separate flag")]
pub(super) struct HistoryFlags {
    /// Continue even if the archive lacks some changes, so that values may be outdated
    #[arg(long, hide_short_help = true)]
    pub accept_gap: bool,
    /// List the keys, without writing any
    #[arg(long)]
    pub dry_run: bool,
    /// Show the current and the earlier values of the first 50 keys, which may be secrets
    #[arg(long)]
    show_values: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: OutputFormat,
    /// Snapshot directory [default: the running server's etcd-snapshot-dir, or else the configured value]
    #[arg(long, value_name = "DIR", hide_short_help = true)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    etcd: EtcdctlFlags,
    #[command(flatten)]
    keys: KeyOptions,
    #[command(flatten)]
    s3: S3Options,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum HistoryError {
    #[error("the keys under {QUORATE_KEY_PREFIX} are managed by quorate and cannot be brought back")]
    OwnKeys,
    #[error("exactly one prefix is needed")]
    NotOnePrefix,
    #[error("writing the keys must be confirmed, and there is no terminal to ask on; nothing was written")]
    Unconfirmed,
    #[error("{gap}, so the result could be incomplete or outdated; nothing was written")]
    Gap { gap: Box<HistoryGap>, advice: String },
}

diagnostic! { HistoryError {
    Self::OwnKeys => Usage("choose another prefix"),
    Self::NotOnePrefix => Usage("name one key or prefix, or use --all"),
    Self::Unconfirmed => Usage("run this command again with --yes"),
    Self::Gap { advice, .. } => ArchiveGap({
        let accept = AdvisedAction::repeat_with(["--accept-gap"]).when(ActionCondition::LossAccepted);
        Advice::new(format!("{advice}. To continue with what this server has, add {accept}"), [accept])
    }),
}}

impl KeyScope {
    pub(super) fn prefix(&self) -> &[u8] {
        self.prefix.as_ref().or(self.prefix_flag.as_ref().and_then(Option::as_ref)).map_or(&[], KeyArgument::bytes)
    }

    /// Checks whether the argument could be a whole key, and not only a prefix.
    pub(super) fn may_be_key(&self) -> bool {
        self.prefix_flag.is_none() && self.prefix().last().is_some_and(|last| *last != b'/')
    }

    fn validate(&self) -> Result<(), HistoryError> {
        match (&self.prefix, &self.prefix_flag) {
            (Some(_), Some(Some(_))) | (None, Some(None)) => Err(HistoryError::NotOnePrefix),
            _ if self.prefix().starts_with(QUORATE_KEY_PREFIX.as_bytes()) => Err(HistoryError::OwnKeys),
            _ => Ok(()),
        }
    }

    pub(super) fn selection(&self) -> KeySelection {
        self.namespace.as_deref().map_or_else(|| KeySelection::of_prefix(self.prefix()), KeySelection::of_namespace)
    }

    pub(super) fn filter(&self) -> ChangeFilter {
        ChangeFilter { prefix: self.prefix().to_vec(), namespace: self.namespace.clone(), ..ChangeFilter::default() }
    }

    /// Describes the keys, to follow a noun.
    pub(super) fn describe(&self) -> String {
        match (&self.namespace, self.prefix()) {
            (Some(name), _) => format!("in the namespace {name}"),
            (None, []) => "of any name".to_owned(),
            (None, prefix) => format!("under {}", shortened_key(prefix)),
        }
    }
}

impl HistoryFlags {
    /// Loads the configuration, and finds the stores.
    pub(super) fn load(
        &self,
        global: &RawOptions,
        scope: &KeyScope,
    ) -> Result<(RawOptions, SnapshotContext), AppError> {
        scope.validate()?;
        let given = self.keys.merged_over(&self.s3.merged_over(global));
        let config = load_config(&given, CommandAccess::Write)?;
        interrupt::listen();
        interrupt::set_message("no key was written");
        let dir = absolute_dir(self.dir.as_deref())?;
        let context = SnapshotContext::load(&config, &given, dir)?;
        Ok((given, context))
    }

    /// Returns the values that `plan` changes, if the operator has asked for them.
    pub(super) fn values(
        &self,
        plan: &RepairPlan,
        source: &dyn ValueSource,
        writer: &mut KeyWriter<'_>,
    ) -> Result<Vec<PlannedKey>, AppError> {
        if self.show_values { plan.preview(Some(source), writer) } else { Ok(Vec::new()) }
    }

    /// Shows `plan`, and fails unless the operator confirms it.
    pub(super) fn review(
        &self,
        plan: &str,
        question: &str,
        writer: &KeyWriter<'_>,
        wanted: &RepairPlan,
    ) -> Result<(), AppError> {
        let will_prompt = confirm::will_prompt(self.yes);
        if will_prompt || self.output == OutputFormat::Table {
            output::print_stderr(plan);
        }
        transfer::warn_if_external(writer, wanted);
        if !self.yes && !will_prompt {
            return Err(HistoryError::Unconfirmed.into());
        }
        confirm::confirm(question, self.yes)
    }

    /// Connects to the etcd that the keys are written to.
    pub(super) fn connect<'a>(
        &self,
        config: &'a Config,
        given: &RawOptions,
        job: &'a JobControl,
    ) -> Result<KeyWriter<'a>, AppError> {
        KeyWriter::connect(
            config,
            transfer::destination(config, self.etcd.resolve(config, given)?.into_external())?,
            job,
        )
    }
}

/// What the argument of `revert` selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyMatch {
    Key,
    Prefix,
    /// It is a key if such a key exists, or is in the archive.
    Undecided,
}

/// One run of `undelete` or `revert`.
pub(super) struct HistoryCommand<'a> {
    /// The name of the command.
    pub verb: &'static str,
    pub scope: &'a KeyScope,
    pub matching: KeyMatch,
    pub flags: &'a HistoryFlags,
    pub context: &'a SnapshotContext,
    /// etcd's revision when the command began.
    pub live: ClusterHead,
}

/// A reader of the archive, with a place for its downloads.
pub(super) struct OpenArchive {
    pub reader: ArchiveReader,
    pub freshness: ArchiveFreshness,
    pub options: ReplayOptions,
    _scratch: PendingDir,
}

/// Checks whether the server has yet to write the record or the first base of the timeline that it is serving.
fn is_timeline_new(reader: &ArchiveReader) -> bool {
    let catalog = &reader.catalog;
    catalog.viewer.timeline.as_ref().is_some_and(|timeline| {
        let summary = catalog.graph.summary(timeline);
        let lacks_record = catalog.viewer.is_restore_unrecorded && summary.origin.is_none();
        lacks_record || catalog.facts.index.bases_of(timeline).next().is_none()
    })
}

impl HistoryCommand<'_> {
    /// Returns the command `verb` for the keys under `prefix`. Each flag in `more` has a leading space.
    pub(super) fn command_for(&self, verb: &str, more: &str, prefix: &[u8]) -> String {
        self.command_matching(verb, more, prefix, self.matching)
    }

    pub(super) fn command_matching(&self, verb: &str, more: &str, prefix: &[u8], matching: KeyMatch) -> String {
        let keys = match (matching, prefix.last()) {
            (KeyMatch::Key, _) => format!("--exact {}", selection_arguments(prefix, None)),
            (KeyMatch::Prefix, Some(last)) if verb == "revert" && *last != b'/' => {
                KeySelection::of_prefix(prefix).to_shell_options()
            }
            _ => selection_arguments(prefix, self.scope.namespace.as_deref()),
        };
        let (command, etcd) = (self.context.config.invocation.command(verb), self.flags.etcd.to_shell_options());
        format!("{command}{}{etcd}{more} {keys}", self.context.store_flags)
    }

    /// Returns this command with the flags in `more`, and without `--yes`.
    pub(super) fn command(&self, more: &str) -> String {
        let accept = if self.flags.accept_gap { " --accept-gap" } else { "" };
        self.command_for(self.verb, &format!("{more}{accept}"), self.scope.prefix())
    }

    /// Returns the command that undoes the revision of `change` for the selected keys.
    pub(super) fn revert_command(&self, change: &FoundChange) -> String {
        let ArchivePoint { timeline, revision } = &change.point;
        let flags = format!(" --to={}:{timeline} --until={revision}:{timeline}", revision - 1);
        self.command_for("revert", &flags, self.scope.prefix())
    }

    /// Explains how to follow the advice of a Kubernetes guard, whose options only `copy-back` has. `source` names the
    /// data that was checked.
    pub(super) fn with_guard_advice(&self, failure: AppError, source: &str, selection: &KeySelection) -> AppError {
        let report = failure.to_report();
        let next = match (report.code, &report.next) {
            (ErrorCode::OwnerMissing, Some(next)) => format!(
                "use this command instead: {}{}{} {} {}{}. Then, {next}",
                self.context.config.invocation.command("etcd-snapshot copy-back"),
                self.context.store_flags,
                self.flags.etcd.to_shell_options(),
                quote(source),
                selection.to_shell_options(),
                if self.verb == "revert" { " --overwrite" } else { "" }
            ),
            _ => return failure,
        };
        report.with_next(next).into()
    }

    /// Returns what to do if no key matches. Each flag in `more` has a leading space.
    pub(super) fn spelling_advice(&self, more: &str) -> String {
        let typed = self.scope.prefix();
        match typed {
            [plain @ .., b'*'] => {
                format!("`*` is not a wildcard, and a prefix needs none: {}", self.command_for(self.verb, more, plain))
            }
            [] | [b'/', ..] => "check the spelling".to_owned(),
            _ => format!(
                "check the spelling. If the keys begin with a slash, run: {}",
                self.command_for(self.verb, more, &[b"/", typed].concat())
            ),
        }
    }

    pub(super) const fn query<'q>(&'q self, filter: &'q ChangeFilter) -> HistoryQuery<'q> {
        HistoryQuery { filter, live: Some(&self.live), accepts_gaps: self.flags.accept_gap }
    }

    /// Has the server store its pending changes, and lists the archive.
    pub(super) async fn open(&self) -> Result<OpenArchive, AppError> {
        let (freshness, begun) = (self.context.flush_archive().await, clock::monotonic());
        let (locator, mut progress) = (self.context.locator(StoreSelection::default()), None);
        let mut reader = ArchiveReader::open(&locator).await?;
        while freshness == ArchiveFreshness::Current
            && is_timeline_new(&reader)
            && begun.elapsed() < NEW_TIMELINE_TIMEOUT
        {
            progress.get_or_insert_with(|| ProgressDisplay::new("waiting for the archive")).set(0, 0);
            tokio::time::sleep(POLL_INTERVAL).await;
            reader = ArchiveReader::open(&locator).await?;
        }
        let scratch = temporary_dir(None)?;
        let (dir, history) = (scratch.path().to_path_buf(), ReplayHistory::Dropped);
        let options = ReplayOptions { dir, history, job: JobControl::default() };
        Ok(OpenArchive { reader, freshness, options, _scratch: scratch })
    }

    /// Returns the servers that have the changes in `gap`, as advice.
    pub(super) async fn referral(&self, gap: &HistoryGap, filter: &ChangeFilter) -> Option<String> {
        other_archives::referral(&other_archives::servers_with(&self.context.stores.data, gap, filter).await)
    }

    /// Returns a note for each gap if the operator has accepted them, and otherwise fails at the first gap.
    pub(super) async fn check_gaps(
        &self,
        reader: &ArchiveReader,
        gaps: &[HistoryGap],
        filter: &ChangeFilter,
    ) -> Result<Vec<String>, AppError> {
        let (Some(gap), false) = (gaps.first(), self.flags.accept_gap) else {
            let note = |gap: &HistoryGap| match gap.kind {
                GapKind::Late => format!("{gap}, so the list may include unrelated changes"),
                _ => format!("{gap}, so keys may be missing or have outdated values"),
            };
            return Ok(gaps.iter().map(note).collect());
        };
        let unusable = reader.unusable_files().map(|error| ErrorReport::of(&error));
        let advice = match self.referral(gap, filter).await {
            Some(referral) => referral,
            None if self.scope.prefix().ends_with(b"*") => self.spelling_advice(""),
            None if gap.kind == GapKind::Behind => {
                "check that a server is recording the archive: quorate status".to_owned()
            }
            None if gap.kind == GapKind::Late => {
                let first = gap.first.unwrap_or(gap.last);
                let start =
                    if self.verb == "undelete" { format!("--since={first}") } else { format!("--to={}", first - 1) };
                format!(
                    "select the changes by revision. Preview them with {start} --dry-run, and choose a later revision \
                     if that includes unrelated changes. To list the revisions, run: quorate etcd-snapshot changes"
                )
            }
            None if unusable.as_ref().is_some_and(|unusable| unusable.code == ErrorCode::ReadFailed) => {
                "the file may be intact, so fix the cause of the read error, and try again".to_owned()
            }
            None => "no other server that responds has those changes".to_owned(),
        };
        let mut report = ErrorReport::of(&HistoryError::Gap { gap: Box::new(gap.clone()), advice });
        report.because.extend(reader.catalog.bucket_failure.iter().map(ErrorReport::message_with_causes));
        if let Some(unusable) = unusable {
            let ErrorReport { message, mut because, next, actions, .. } = report;
            because.push(unusable.message.clone());
            report = ErrorReport { message, because, next, actions, ..unusable };
        }
        Err(report.into())
    }
}
