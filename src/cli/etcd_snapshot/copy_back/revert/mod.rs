//! Implements `quorate revert`, which returns the keys under a prefix to their earlier values. It never changes a key
//! that has or had a lease, or that a client has written since the plan was made.
//!
//! `quorate_recovery::copy_back::search::target` finds the earlier data, and compares it with etcd.

mod args;

use std::collections::BTreeSet;

use quorate_api::copy_back::CopyBackSummary;
use quorate_api::keys::PlannedKey;
use quorate_api::requester::RepairCommand;
use quorate_base::error::{AppError, AppExitCode, ErrorCode, diagnostic};
use quorate_base::job::JobControl;
use quorate_config::RawOptions;
use quorate_etcd::changes::ClusterHead;
use quorate_plan::archive::name::Timeline;
use quorate_recovery::copy_back::plan::RepairPlan;
use quorate_recovery::copy_back::search::request::{KeyMatch, RepairRequest};
use quorate_recovery::copy_back::search::target::{self, RevertTarget, exact_moment, except_flags};
use quorate_recovery::copy_back::selection::KeySelection;
use quorate_recovery::copy_back::undo::UndoPeriod;
use quorate_recovery::copy_back::writer::KeyWriter;
use serde::Serialize;

pub(in crate::cli) use self::args::RevertArgs;
use super::history::HistoryError;
use super::key_list::{KeyItems, PlanText};
use super::transfer;
use crate::cli::etcd_snapshot::sentences::{format_sentence, format_warning};
use crate::cli::key_argument::shortened_key;
use crate::cli::output::{self, OutputFormat, plural};
use crate::cli::request::block_on;

/// The number of changed keys that an error names.
const MAX_NAMED_KEYS: usize = 5;
/// An undo command with longer `--except` flags could not be pasted into a terminal.
const MAX_EXCEPT_BYTES: usize = 3000;

#[derive(Debug, thiserror::Error)]
enum RevertError {
    #[error("--yes requires --to, because a second run would undo the first and bring the bad values back")]
    NoTarget { preview: String },
    #[error("the revert must be confirmed, and there is no terminal to ask on; nothing was written")]
    Unconfirmed { command: String },
    #[error("clients have changed {} again, which the revert has left alone: {keys}", plural(*count, "key"))]
    Changed { count: usize, keys: String, again: String },
    #[error("{0} was not reverted, because it has or had a lease")]
    Leased(String),
}

diagnostic! { RevertError {
    Self::NoTarget { preview } => Usage("find the revision with a preview, and pass it to --to: {preview}"),
    Self::Unconfirmed { command } => Usage("to carry out this plan, run: {command}"),
    Self::Changed { again, .. } => KeysChanged("check those keys. {again}"),
    Self::Leased(_) => KeysChanged(
        "let the client that owns the lease write it again. To read the earlier value, use: quorate etcd-snapshot get \
         @REVISION KEY"
    ),
}}

/// A plan, and its result once it has been carried out.
struct Revert {
    target: RevertTarget,
    plan: RepairPlan,
    /// The values, if the operator has asked for them.
    values: Vec<PlannedKey>,
    summary: CopyBackSummary,
    /// The number of keys that have their earlier value, but are not in the plan. Only the JSON output counts them.
    untouched: usize,
    /// The command that undoes the revert, once it may have changed something.
    undo: Option<String>,
    /// The keys that other clients have changed during the revert, and that `undo` leaves out.
    undo_conflicts: BTreeSet<Vec<u8>>,
    /// The flags that carry out this plan later, without overwriting newer writes.
    flags: String,
}

impl Revert {
    fn plan(
        request: &RepairRequest<'_>,
        args: &RevertArgs,
        mut target: RevertTarget,
        writer: &mut KeyWriter<'_>,
    ) -> Result<Self, AppError> {
        let (plan, flags) = target.plan(request, &args.options(), writer)?;
        let summary = CopyBackSummary { dry_run: args.flags.dry_run, ..plan.summary() };
        let values = args.flags.values(&plan, target.state.values(), writer)?;
        let is_counted = args.flags.output != OutputFormat::Table && target.until.is_none();
        let untouched = if is_counted { target.count_untouched(request, writer)? } else { 0 };
        Ok(Self { target, plan, values, summary, untouched, undo: None, undo_conflicts: BTreeSet::new(), flags })
    }

    /// Returns the advice for a plan that writes no key.
    fn empty_plan_advice(&self, request: &RepairRequest<'_>, args: &RevertArgs) -> String {
        let mut text = String::new();
        if args.to.is_none() {
            text += "Only the last change was examined. To go further back, add --to.\n";
        }
        if let Some(key) = self.plan.leased.first() {
            let get = request.get_command(&self.target.point.to_string(), key);
            text += &format_sentence(&format!("To see an earlier value and put it back yourself, run: {get}"));
        }
        text
    }

    fn recreated(&self) -> impl Iterator<Item = &Vec<u8>> + Clone {
        self.plan.keys.keys().filter(|key| !self.plan.differing.contains_key(*key))
    }

    fn to_text(&self) -> String {
        let RepairPlan { differing, surplus, kept_created, leased, conflicts, .. } = &self.plan;
        let count = self.plan.changed_keys().count();
        let moment = format!("to {}", self.target.description);
        let mut text = PlanText::new(self.summary.dry_run);

        if count == 0 {
            let verb = if leased.is_empty() && conflicts.is_empty() { "needs to" } else { "can" };
            text.sentence(&format!("No key {verb} be reverted {moment}"));
        } else if count == differing.len() {
            text.section("Revert", [&moment, &moment], differing.keys());
        } else {
            text.sentence(&format!("Revert {} {moment}", plural(count, "key")));
            text.section("Overwrite", ["with its earlier value", "with their earlier values"], differing.keys());
            text.section("Bring back", ["that was deleted since", "that were deleted since"], self.recreated());
            text.section("Delete", ["that was created since", "that were created since"], surplus.keys());
        }

        let created = [
            "that was created since, unless you add --delete-created",
            "that were created since, unless you add --delete-created",
        ];
        text.section("Keep", created, kept_created.iter());
        text.section("Skip", ["that has or had a lease", "that have or had a lease"], leased.iter());
        text.section("Skip", ["that has changed again since", "that have changed again since"], conflicts.iter());
        text.values(&self.values);

        if output::is_verbose() {
            let point = &self.target.point;
            text.sentence(&format!(
                "The values come from revision {} of the timeline {}",
                point.revision, point.timeline
            ));
        }

        for note in &self.target.notes {
            text.warning(note);
        }
        text.text
    }

    fn to_json(&self) -> impl Serialize {
        #[derive(Serialize)]
        struct Report<'a, M, R, L, C, U> {
            dry_run: bool,
            complete: bool,
            timeline: &'a Timeline,
            revision: i64,
            overwrite: M,
            copy_back: R,
            delete: M,
            reverted: usize,
            unchanged: usize,
            skipped_created: L,
            skipped_leased: L,
            skipped_changed: C,
            undo: &'a Option<String>,
            undo_conflicts: U,
            notes: &'a [String],
            #[serde(skip_serializing_if = "<[_]>::is_empty")]
            values: &'a [PlannedKey],
        }

        let plan = &self.plan;
        let summary = &self.summary;
        Report {
            dry_run: summary.dry_run,
            complete: summary.complete,
            timeline: &self.target.point.timeline,
            revision: self.target.point.revision,
            overwrite: KeyItems(plan.differing.keys()),
            copy_back: KeyItems(self.recreated()),
            delete: KeyItems(plan.surplus.keys()),
            reverted: self.reverted(),
            unchanged: plan.existing.len() + self.untouched,
            skipped_created: KeyItems(plan.kept_created.iter()),
            skipped_leased: KeyItems(plan.leased.iter()),
            skipped_changed: KeyItems(plan.conflicts.iter().chain(&summary.changed)),
            undo: &self.undo,
            undo_conflicts: KeyItems(self.undo_conflicts.iter()),
            notes: &self.target.notes,
            values: &self.values,
        }
    }

    const fn reverted(&self) -> usize {
        self.summary.copied + self.summary.overwritten + self.summary.deleted
    }

    /// Sets the command that undoes the revert, unless it could revert the writes of other clients too.
    fn plan_undo(&mut self, request: &RepairRequest<'_>, begun: &ClusterHead, writer: &mut KeyWriter<'_>) {
        let prefix = &request.scope.prefix;
        let selection = KeySelection { is_exact: request.matching == KeyMatch::Key, ..request.scope.selection() };
        let period = UndoPeriod::of(writer, prefix, begun.revision);
        let timeline = self.target.timeline_suffix(begun);
        let deletes_created = self.summary.copied + self.summary.unknown > 0;
        let after = period.after.map_or_else(|| "latest".to_owned(), |after| after.to_string());
        let deletes = if deletes_created { " --delete-created" } else { "" };
        let flags = format!(" --to={}{timeline} --until={after}{timeline}{deletes}", period.before);
        // After a failure, it may be unknown whether the revert or another client changed a key.
        let is_certain = self.summary.finished_keys() == self.summary.keys && period.is_exact;

        let skipped: BTreeSet<&[u8]> = self.summary.changed.iter().map(Vec::as_slice).collect();
        let is_own_deletion = |key: &[u8]| is_certain && self.plan.surplus.contains_key(key) && !skipped.contains(key);
        let conflicts = period.foreign_keys(&selection, deletes_created, is_own_deletion, writer);
        let except = conflicts.as_ref().map(|keys| except_flags(keys.iter().map(Vec::as_slice)));
        let except = except.filter(|except| except.is_empty() || (is_certain && except.len() <= MAX_EXCEPT_BYTES));
        self.undo = except.map(|except| request.command_for("revert", &format!("{flags}{except}"), prefix));
        let note = match (&conflicts, &self.undo) {
            (Some(keys), _) if keys.is_empty() => return,
            (Some(keys), Some(_)) => format!(
                "other clients have changed {} during the revert, which the undo command leaves alone",
                plural(keys.len(), "key")
            ),
            _ => format!(
                "no command undoes only this revert, because other clients may have written at the same time. To list \
                 all changes of that period, including theirs, run: {}",
                request.command_for("revert", &format!("{flags} --dry-run"), prefix)
            ),
        };
        output::print_stderr(&format_warning(&note));
        self.target.notes.push(note);
        self.undo_conflicts = conflicts.unwrap_or_default();
    }

    fn write(
        &mut self,
        request: &RepairRequest<'_>,
        format: OutputFormat,
        writer: &mut KeyWriter<'_>,
    ) -> Result<(), AppError> {
        let begun = writer.head(&request.scope.prefix)?;
        let values = self.target.state.values();
        let resume = request.command(&self.flags);
        let written =
            transfer::write_keys(RepairCommand::Revert, values, &self.plan, writer, &mut self.summary, resume);
        let may_have_written = self.reverted() + self.summary.unknown > 0;
        if may_have_written {
            self.plan_undo(request, &begun, writer);
        }
        if !output::print_structured(&self.to_json(), format)? && may_have_written {
            let done = format!("Reverted {}. No other key was changed.", plural(self.reverted(), "key"));
            let undo = self.undo.as_ref().map_or_default(|undo| format!(" To undo this, run: {undo}"));
            output::print_stdout(&output::format_advice(&format!("{done}{undo}"), 0))?;
        }
        written
    }

    /// Fails if clients have changed some keys again, whether before or after the plan was made. Also fails if the
    /// operator has named a key with a lease, so that nothing was reverted.
    fn check_conflicts(&self, request: &RepairRequest<'_>, args: &RevertArgs) -> Result<AppExitCode, AppError> {
        let changed = [&self.plan.conflicts[..], &self.summary.changed].concat();
        let to = exact_moment(&self.target.point);
        let deletes = if args.delete_created { " --delete-created" } else { "" };
        if !args.flags.dry_run && self.reverted() == 0 && self.plan.leased.contains(&request.scope.prefix) {
            return Err(RevertError::Leased(shortened_key(&request.scope.prefix)).into());
        }
        if changed.is_empty() || args.flags.dry_run {
            return Ok(AppExitCode::Done);
        }
        let again = if changed.len() <= MAX_NAMED_KEYS {
            let flags = format!(" --to={to}{deletes}");
            let each: Vec<_> =
                changed.iter().map(|key| request.command_matching("revert", &flags, key, KeyMatch::Key)).collect();
            format!("To revert their later changes too, run: {}", each.join(" && "))
        } else {
            let all = request.command(&args.options().flags_between(&to, None));
            format!("To revert the later changes of all selected keys, and not only of these keys, run: {all}")
        };
        let keys: Vec<_> = changed.iter().take(MAX_NAMED_KEYS).map(|key| shortened_key(key)).collect();
        Err(RevertError::Changed { count: changed.len(), keys: keys.join(", "), again }.into())
    }
}

pub(in crate::cli) fn run(global: &RawOptions, args: &RevertArgs) -> Result<AppExitCode, AppError> {
    let RevertArgs { scope, flags, .. } = args;
    let job = JobControl::default();
    let (given, context) = flags.load(global, scope)?;
    // An empty prefix usually comes from an unset shell variable.
    if scope.prefix().is_empty() && !scope.all && scope.namespace.is_none() {
        return Err(HistoryError::NotOnePrefix.into());
    }

    let mut writer = flags.connect(&context.config, &given, &job)?;
    let mut request = flags.request("revert", scope, &context, &mut writer)?;
    let options = args.options();
    request.matching = options.matching(scope.prefix(), &mut writer)?;
    if flags.yes && args.to.is_none() && !flags.dry_run {
        let except = except_flags(options.except.iter().copied());
        return Err(RevertError::NoTarget { preview: request.command(&format!("{except} --dry-run")) }.into());
    }

    let target = block_on(target::find(&mut request, &options, context.is_archiving))??;
    let mut revert = Revert::plan(&request, args, target, &mut writer)?;
    transfer::warn(&context.config, &mut writer, &mut revert.plan);

    let planned = request.command(&revert.flags);
    let count = revert.plan.changed_keys().count();
    if flags.dry_run || count == 0 {
        revert.plan.count_dry_run(&mut revert.summary);
        revert.summary.complete &= count > 0 || !revert.plan.leased.contains(&request.scope.prefix);
        if !output::print_structured(&revert.to_json(), flags.output)? {
            let advice = if count == 0 {
                revert.empty_plan_advice(&request, args)
            } else {
                format_sentence(&format!("Dry run: nothing was changed. To carry out this plan, run: {planned}"))
            };
            output::print_stdout(&(revert.to_text() + &advice))?;
        }
        return revert.check_conflicts(&request, args);
    }

    let question = format!("Revert {}?", plural(count, "key"));
    flags.review(&revert.to_text(), &question, &writer, &revert.plan).map_err(|failure| {
        let confirmed = request.command(&format!("{} --yes", revert.flags));
        let is_usage = failure.code() == ErrorCode::Usage;
        if is_usage { RevertError::Unconfirmed { command: confirmed }.into() } else { failure }
    })?;

    revert.write(&request, flags.output, &mut writer)?;
    revert.check_conflicts(&request, args)
}
