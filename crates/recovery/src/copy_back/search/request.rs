//! What `undelete` and `revert` share: the selected keys, a reader of the archive that has caught up with etcd, the
//! commands that they suggest, and the refusal to work across a gap.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use quorate_api::client::other_archives;
use quorate_base::clock;
use quorate_base::durable::PendingDir;
use quorate_base::error::{ActionCondition, Advice, AdvisedAction, AppError, ErrorCode, ErrorReport, diagnostic};
use quorate_base::job::JobControl;
use quorate_base::shell::quote;
use quorate_config::Config;
use quorate_etcd::changes::ClusterHead;
use quorate_plan::archive::name::Timeline;
use quorate_plan::archive::resolve::ArchivePoint;
use quorate_snapshot::archive::changes::ChangeFilter;
use quorate_snapshot::archive::deleted::{FoundChange, HistoryQuery};
use quorate_snapshot::archive::gap::{GapKind, HistoryGap};
use quorate_snapshot::archive::live::LiveHistory;
use quorate_snapshot::archive::reader::{ArchiveFreshness, ArchiveReader};
use quorate_snapshot::archive::restore::{ReplayHistory, ReplayOptions};
use quorate_snapshot::display::{escape_key, shortened_key};
use quorate_snapshot::store::locate::SnapshotLocator;

use crate::copy_back::selection::KeySelection;

/// How long to wait for the record and the first base of a timeline that has just begun.
const NEW_TIMELINE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// What a search needs from the program that runs it.
pub trait RepairFrontend {
    fn open_stores(&self) -> SnapshotLocator;
    /// Has the running server store its pending changes. Also returns the timeline that it is archiving.
    fn flush(&self) -> LocalBoxFuture<'_, (ArchiveFreshness, Option<Timeline>)>;
    fn scratch_dir(&self) -> Result<PendingDir, AppError>;
    /// Shows `step` until the result is dropped. The result takes the completed and the total bytes.
    fn show_progress(&self, step: &str) -> Box<dyn FnMut(u64, u64) + Send>;
    fn warn(&self, warning: &str);
}

#[derive(Debug, thiserror::Error)]
#[error("{gap}, so the result could be incomplete or outdated; nothing was written")]
pub(super) struct ArchiveGapError {
    pub gap: Box<HistoryGap>,
    pub advice: String,
}

diagnostic! { ArchiveGapError {
    Self { advice, .. } => ArchiveGap({
        let accept = AdvisedAction::repeat_with(["--accept-loss"]).when(ActionCondition::LossAccepted);
        Advice::new(format!("{advice}. To continue with what this server has, add {accept}"), [accept])
    }),
}}

/// The keys under a prefix, or in a Kubernetes namespace.
#[derive(Clone, Debug)]
pub struct RepairScope {
    pub prefix: Vec<u8>,
    pub namespace: Option<String>,
}

impl RepairScope {
    #[must_use]
    pub fn selection(&self) -> KeySelection {
        self.namespace.as_deref().map_or_else(|| KeySelection::of_prefix(&self.prefix), KeySelection::of_namespace)
    }

    pub(super) fn filter(&self) -> ChangeFilter {
        ChangeFilter { prefix: self.prefix.clone(), namespace: self.namespace.clone(), ..ChangeFilter::default() }
    }

    /// Describes the keys, to follow a noun.
    pub(super) fn describe(&self) -> String {
        match (&self.namespace, self.prefix.as_slice()) {
            (Some(name), _) => format!("in the namespace {name}"),
            (None, []) => "of any name".to_owned(),
            (None, prefix) => format!("under {}", shortened_key(prefix)),
        }
    }
}

/// Returns the arguments of `quorate undelete` that select keys, quoted for a shell. They must come last.
#[must_use]
pub fn selection_arguments(prefix: &[u8], namespace: Option<&str>) -> String {
    match (namespace, prefix) {
        (Some(name), _) => format!("--namespace={}", quote(name)),
        (None, []) => "--all".to_owned(),
        (None, [b'-', ..]) => format!("-- {}", quote(&escape_key(prefix))),
        (None, _) => quote(&escape_key(prefix)),
    }
}

/// What the argument of `revert` selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyMatch {
    Key,
    Prefix,
    /// No such key exists. It is still a key if such a key has been deleted recently.
    Undecided,
}

/// One run of `undelete` or `revert`.
pub struct RepairRequest<'a> {
    /// The name of the command.
    pub verb: &'static str,
    pub scope: RepairScope,
    pub matching: KeyMatch,
    pub accepts_gaps: bool,
    /// etcd's revision when the command began.
    pub live: ClusterHead,
    /// The URL of this server's own datastore, unless the keys are written to an external etcd.
    pub own_url: Option<String>,
    pub config: &'a Config,
    /// The flags that a suggested command needs to use the same stores and the same etcd, each with a leading space.
    pub store_flags: &'a str,
    pub etcd_flags: String,
    pub frontend: &'a dyn RepairFrontend,
}

/// A reader of the archive, with a place for its downloads.
pub(super) struct OpenArchive {
    pub reader: ArchiveReader,
    pub datastore: Option<LiveHistory>,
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

impl RepairRequest<'_> {
    /// Returns the command `verb` for the keys under `prefix`. Each flag in `more` has a leading space.
    #[must_use]
    pub fn command_for(&self, verb: &str, more: &str, prefix: &[u8]) -> String {
        self.command_matching(verb, more, prefix, self.matching)
    }

    #[must_use]
    pub fn command_matching(&self, verb: &str, more: &str, prefix: &[u8], matching: KeyMatch) -> String {
        let keys = match (matching, prefix.last()) {
            (KeyMatch::Key, _) => format!("--exact {}", selection_arguments(prefix, None)),
            (KeyMatch::Prefix, Some(last)) if verb == "revert" && *last != b'/' => {
                KeySelection::of_prefix(prefix).to_shell_options()
            }
            _ => selection_arguments(prefix, self.scope.namespace.as_deref()),
        };
        format!("{}{}{}{more} {keys}", self.config.invocation.command(verb), self.store_flags, self.etcd_flags)
    }

    /// Returns this command with the flags in `more`, and without `--yes`.
    #[must_use]
    pub fn command(&self, more: &str) -> String {
        let accept = if self.accepts_gaps { " --accept-loss" } else { "" };
        self.command_for(self.verb, &format!("{more}{accept}"), &self.scope.prefix)
    }

    /// Returns the command that undoes the revision of `change` for the selected keys, or only for `key` if the
    /// operator has given its whole name.
    pub(super) fn revert_command(&self, key: &[u8], change: &FoundChange) -> String {
        let ArchivePoint { timeline, revision } = &change.point;
        let flags = format!(" --to={}:{timeline} --until={revision}:{timeline}", revision - 1);
        if key == self.scope.prefix {
            return self.command_matching("revert", &flags, key, KeyMatch::Key);
        }
        self.command_for("revert", &flags, &self.scope.prefix)
    }

    /// Returns the command that prints the value of `key` in the snapshot or at the moment `source`.
    #[must_use]
    pub fn get_command(&self, source: &str, key: &[u8]) -> String {
        let get = self.config.invocation.command("etcd-snapshot get");
        let key = selection_arguments(key, None);
        format!("{get}{} {} {key}", self.store_flags, quote(source))
    }

    /// Explains how to follow the advice of a Kubernetes guard, whose options only `copy-back` has. `source` names the
    /// data that was checked.
    pub(super) fn with_guard_advice(&self, failure: AppError, source: &str, selection: &KeySelection) -> AppError {
        let report = failure.to_report();
        let next = match (report.code, &report.next) {
            (ErrorCode::OwnerMissing, Some(next)) => format!(
                "use this command instead: {}{}{} {} {}{}. Then, {next}",
                self.config.invocation.command("etcd-snapshot copy-back"),
                self.store_flags,
                self.etcd_flags,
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
        let typed = self.scope.prefix.as_slice();
        match typed {
            [plain @ .., b'*'] => {
                format!("omit `*`, which is not a wildcard: {}", self.command_for(self.verb, more, plain))
            }
            [] | [b'/', ..] => "check the spelling".to_owned(),
            _ => format!(
                "check the spelling. If the keys begin with a slash, run: {}",
                self.command_for(self.verb, more, &[b"/", typed].concat())
            ),
        }
    }

    pub(super) const fn query<'q>(
        &'q self,
        filter: &'q ChangeFilter,
        datastore: Option<&'q LiveHistory>,
    ) -> HistoryQuery<'q> {
        HistoryQuery { filter, datastore, live: Some(&self.live), accepts_gaps: self.accepts_gaps }
    }

    /// Has the server store its pending changes, and lists the archive.
    pub(super) async fn open(&self) -> Result<OpenArchive, AppError> {
        let (freshness, timeline) = self.frontend.flush().await;
        let begun = clock::monotonic();
        let locator = self.frontend.open_stores();
        let mut progress = None;
        let mut reader = ArchiveReader::open(&locator).await?;
        while freshness == ArchiveFreshness::Current
            && is_timeline_new(&reader)
            && begun.elapsed() < NEW_TIMELINE_TIMEOUT
        {
            progress.get_or_insert_with(|| self.frontend.show_progress("waiting for the archive"))(0, 0);
            tokio::time::sleep(POLL_INTERVAL).await;
            reader = ArchiveReader::open(&locator).await?;
        }
        let scratch = self.frontend.scratch_dir()?;
        let options = ReplayOptions::new(scratch.path().to_path_buf(), ReplayHistory::Dropped, JobControl::default());
        let mut datastore = None;
        if let (Some(url), Some(timeline), ArchiveFreshness::Current) = (&self.own_url, timeline, freshness) {
            datastore = LiveHistory::connect(&self.config.data(), url, &self.live, timeline).await;
        }
        Ok(OpenArchive { reader, datastore, freshness, options, _scratch: scratch })
    }

    /// Returns the servers that have the changes in `gap`, as advice.
    pub(super) async fn referral(&self, gap: &HistoryGap, filter: &ChangeFilter) -> Option<String> {
        other_archives::referral(&other_archives::servers_with(&self.config.data(), gap, filter).await)
    }

    /// Returns a note for each gap if the operator has accepted them, and otherwise fails at the first gap.
    pub(super) async fn check_gaps(
        &self,
        reader: &ArchiveReader,
        gaps: &[HistoryGap],
        filter: &ChangeFilter,
    ) -> Result<Vec<String>, AppError> {
        if self.accepts_gaps {
            let note = |gap: &HistoryGap| match gap.kind {
                GapKind::Late => format!("{gap}, so the list may include unrelated changes"),
                _ => format!("{gap}, so keys may be missing or have outdated values"),
            };
            return Ok(gaps.iter().map(note).collect());
        }
        let Some(gap) = gaps.first() else { return Ok(Vec::new()) };

        let unusable = reader.unusable_files().map(|error| ErrorReport::of(&error));
        let advice = match self.referral(gap, filter).await {
            Some(referral) => referral,
            None if self.scope.prefix.ends_with(b"*") => self.spelling_advice(""),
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

        let mut report = ErrorReport::of(&ArchiveGapError { gap: Box::new(gap.clone()), advice });
        report.because.extend(reader.catalog.bucket_failure.iter().map(ErrorReport::message_with_causes));
        if let Some(unusable) = unusable {
            let ErrorReport { message, mut because, next, actions, .. } = report;
            because.push(unusable.message.clone());
            report = ErrorReport { message, because, next, actions, ..unusable };
        }
        Err(report.into())
    }
}
