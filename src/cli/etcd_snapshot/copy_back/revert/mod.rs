//! Implements `quorate revert`, which returns the keys under a prefix to their earlier values. It never changes a key
//! that has or had a lease, or that a client has written since the plan was made.
//!
//! `target` finds the earlier data, and `quorate_recovery::copy_back::plan` compares it with etcd.

mod args;
mod target;

use std::collections::BTreeSet;

use quorate_api::copy_back::CopyBackSummary;
use quorate_api::keys::PlannedKey;
use quorate_base::error::{AppError, AppExitCode, ErrorCode, diagnostic};
use quorate_base::job::JobControl;
use quorate_base::shell::quote;
use quorate_config::RawOptions;
use quorate_etcd::changes::ClusterHead;
use quorate_plan::archive::name::Timeline;
use quorate_plan::revert::RepairPolicy;
use quorate_recovery::copy_back::deletion_check;
use quorate_recovery::copy_back::plan::RepairPlan;
use quorate_recovery::copy_back::selection::KeySelection;
use quorate_recovery::copy_back::undo::UndoPeriod;
use quorate_recovery::copy_back::writer::KeyWriter;
use quorate_snapshot::archive::base::ArchivedState;
use quorate_snapshot::browse::{self, ValueDetail};
use serde::Serialize;

pub(in crate::cli) use self::args::RevertArgs;
use self::args::except_flags;
use self::target::{RevertTarget, exact_moment};
use super::history::{HistoryCommand, HistoryError, KeyMatch};
use super::key_list::{KeyItems, PlanText};
use super::transfer;
use crate::cli::etcd_snapshot::browse::browse_error;
use crate::cli::etcd_snapshot::changes::selection_arguments;
use crate::cli::key_argument::{KeyArgument, shortened_key};
use crate::cli::output::{self, plural};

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
    #[error("there are no keys {keys}, neither now nor at revision {revision}; nothing was written")]
    NoKeys { keys: String, revision: i64, advice: String },
    #[error("--except names {0}, which is not one of the selected keys; nothing was written")]
    UnknownException(String),
    #[error("clients have changed {} again, which the revert has left alone: {keys}", plural(*count, "key"))]
    Changed { count: usize, keys: String, again: String },
}

diagnostic! { RevertError {
    Self::NoTarget { preview } => Usage("find the revision with a preview, and pass it to --to: {preview}"),
    Self::Unconfirmed { command } => Usage("to carry out this plan, run: {command}"),
    Self::NoKeys { advice, .. } => KeyNotFound("{advice}"),
    Self::UnknownException(_) => KeyNotFound("pass each key in full. To list the keys, replace --except with --dry-run"),
    Self::Changed { again, .. } => KeysChanged("check those keys. {again}"),
}}

/// A plan, and its result once it has been carried out.
struct Revert {
    target: RevertTarget,
    plan: RepairPlan,
    /// The values, if the operator has asked for them.
    values: Vec<PlannedKey>,
    summary: CopyBackSummary,
    /// The command that undoes the revert, once it may have changed something.
    undo: Option<String>,
    /// The keys that other clients have changed during the revert, and that `undo` leaves out.
    undo_conflicts: BTreeSet<Vec<u8>>,
    /// The flags that carry out this plan later, without overwriting newer writes.
    flags: String,
}

impl Revert {
    fn plan(
        command: &HistoryCommand<'_>,
        args: &RevertArgs,
        mut target: RevertTarget,
        writer: &mut KeyWriter<'_>,
    ) -> Result<Self, AppError> {
        let (ArchivedState { file, revision }, selection) = (&target.state, args.selection(command.matching));
        let named = KeySelection { excepted: BTreeSet::new(), ..selection.clone() };
        let earlier = browse::list_matching(file, |key| named.contains(key), *revision, ValueDetail::Digest);
        let mut earlier = earlier.map_err(browse_error(&file.path))?;
        let notes = deletion_check::check(file, file, &earlier, writer, &named, *revision);
        target
            .notes
            .extend(notes.map_err(|failure| command.with_guard_advice(failure, &target.point.to_string(), &named))?);
        let until = target.until.as_ref().map(|(_, keys)| keys);
        let had_keys = !earlier.is_empty() || until.is_some_and(|keys| keys.keys().any(|key| named.contains(key)));
        if command.scope.may_be_key() && earlier.len() > 1 && earlier.contains_key(command.scope.prefix()) {
            target
                .notes
                .push("with --to, longer keys are selected too. To revert only the named key, add --exact".into());
        }
        for key in &selection.excepted {
            let existed = earlier.remove(key).is_some() || until.is_some_and(|keys| keys.contains_key(key));
            if !(existed || (command.scope.selection().contains(key) && writer.read_value(key)?.is_some())) {
                return Err(RevertError::UnknownException(shortened_key(key)).into());
            }
        }
        let flags = target.flags_until(args, &writer.head(command.scope.prefix())?);
        let policy = if args.delete_created { RepairPolicy::RevertAndDelete } else { RepairPolicy::Revert };
        let plan = RepairPlan::new(policy, &selection, earlier, until, writer)?;
        // Keys that were created and deleted since are not a typo, and a revert that has deleted them can be repeated.
        let has_keys = !(plan.surplus.is_empty() && plan.kept_created.is_empty() && plan.leased.is_empty());
        if !had_keys && !has_keys && !target.has_later_changes {
            let (keys, revision) = (command.scope.describe(), target.point.revision);
            if args.exact {
                let keys = format!("named exactly {}", shortened_key(command.scope.prefix()));
                let advice = "check the spelling. To select a prefix, omit --exact".to_owned();
                return Err(RevertError::NoKeys { keys, revision, advice }.into());
            }
            return Err(
                RevertError::NoKeys { keys, revision, advice: command.spelling_advice(&target.flags(args)) }.into()
            );
        }
        let summary = CopyBackSummary { dry_run: args.flags.dry_run, ..plan.summary() };
        let values = args.flags.values(&plan, file, writer)?;
        Ok(Self { target, plan, values, summary, undo: None, undo_conflicts: BTreeSet::new(), flags })
    }

    /// Describes the result if no key is written.
    fn empty_result(&self, command: &HistoryCommand<'_>) -> String {
        let RepairPlan { leased, conflicts: changed, .. } = &self.plan;
        let skipped = plural(leased.len() + changed.len(), "key");
        match leased.first() {
            None if changed.is_empty() => "There is nothing to revert.".to_owned(),
            None => format!("Nothing was written, and {skipped} could not be reverted."),
            Some(key) => format!(
                "Nothing was written, and {skipped} could not be reverted. To see an earlier value and put it back \
                 yourself, run: {}{} {} {}",
                command.context.config.invocation.command("etcd-snapshot get"),
                command.context.store_flags,
                quote(&self.target.point.to_string()),
                selection_arguments(key, None)
            ),
        }
    }

    fn recreated(&self) -> impl Iterator<Item = &Vec<u8>> + Clone {
        self.plan.keys.keys().filter(|key| !self.plan.differing.contains_key(*key))
    }

    fn to_text(&self) -> String {
        let (mut text, RepairPlan { differing, surplus, kept_created, leased, .. }) =
            (PlanText::new(self.summary.dry_run), &self.plan);
        text.row("return to", &self.target.description);
        text.keys("overwrite", ["with its earlier value", "with their earlier values"], differing.keys());
        text.keys("copy back", ["that has been deleted since", "that have been deleted since"], self.recreated());
        text.keys("delete", ["that has been created since", "that have been created since"], surplus.keys());
        let created = [
            "that has been created since; --delete-created deletes it",
            "that have been created since; --delete-created deletes them",
        ];
        text.keys("keep", created, kept_created.iter());
        text.keys("skip", ["that has or had a lease", "that have or had a lease"], leased.iter());
        text.keys(
            "skip",
            ["that has changed again since", "that have changed again since"],
            self.plan.conflicts.iter(),
        );
        text.values(&self.values);
        text.notes(&self.target.notes);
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
        let (plan, summary) = (&self.plan, &self.summary);
        Report {
            dry_run: summary.dry_run,
            complete: summary.complete,
            timeline: &self.target.point.timeline,
            revision: self.target.point.revision,
            overwrite: KeyItems(plan.differing.keys()),
            copy_back: KeyItems(self.recreated()),
            delete: KeyItems(plan.surplus.keys()),
            reverted: self.reverted(),
            unchanged: plan.existing.len(),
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
    fn plan_undo(&mut self, command: &HistoryCommand<'_>, begun: &ClusterHead, writer: &mut KeyWriter<'_>) {
        let (prefix, selection) = (
            command.scope.prefix(),
            KeySelection { is_exact: command.matching == KeyMatch::Key, ..command.scope.selection() },
        );
        let (period, timeline) = (UndoPeriod::of(writer, prefix, begun.revision), self.target.timeline_suffix(begun));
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
        self.undo = except.map(|except| command.command_for("revert", &format!("{flags}{except}"), prefix));
        let note = match (&conflicts, &self.undo) {
            (Some(keys), _) if keys.is_empty() => return,
            (Some(keys), Some(_)) => format!(
                "other clients have changed {} during the revert, which the undo command leaves alone",
                plural(keys.len(), "key")
            ),
            _ => format!(
                "no command undoes only this revert, because other clients may have written at the same time. To list \
                 all changes of that period, including theirs, run: {}",
                command.command_for("revert", &format!("{flags} --dry-run"), prefix)
            ),
        };
        output::print_stderr(&format!("quorate: warning: {note}\n"));
        self.target.notes.push(note);
        self.undo_conflicts = conflicts.unwrap_or_default();
    }

    fn write(&mut self, command: &HistoryCommand<'_>, writer: &mut KeyWriter<'_>) -> Result<(), AppError> {
        let begun = writer.head(command.scope.prefix())?;
        let (values, resume) = (&self.target.state.file, command.command(&self.flags));
        let written = transfer::write_keys(values, &self.plan, writer, &mut self.summary, resume);
        let may_have_written = self.reverted() + self.summary.unknown > 0;
        if may_have_written {
            self.plan_undo(command, &begun, writer);
        }
        if !output::print_structured(&self.to_json(), command.flags.output)? && may_have_written {
            let done = format!("Reverted {}. No other key was changed.", plural(self.reverted(), "key"));
            let undo = self.undo.as_ref().map(|undo| format!(" To undo this, run: {undo}")).unwrap_or_default();
            output::print_stdout(&output::format_advice(&format!("{done}{undo}"), 0))?;
        }
        written
    }

    /// Fails if clients have changed some keys again, whether before or after the plan was made.
    fn check_conflicts(&self, command: &HistoryCommand<'_>, args: &RevertArgs) -> Result<AppExitCode, AppError> {
        let (changed, to) =
            ([&self.plan.conflicts[..], &self.summary.changed].concat(), exact_moment(&self.target.point));
        let deletes = if args.delete_created { " --delete-created" } else { "" };
        if changed.is_empty() || args.flags.dry_run {
            return Ok(AppExitCode::Done);
        }
        let again = if changed.len() <= MAX_NAMED_KEYS {
            let flags = format!(" --to={to}{deletes}");
            let each: Vec<_> =
                changed.iter().map(|key| command.command_matching("revert", &flags, key, KeyMatch::Key)).collect();
            format!("To revert their later changes too, run: {}", each.join(" && "))
        } else {
            let all = command.command(&args.flags_between(&to, None));
            format!("To revert the later changes of all selected keys, and not only of these keys, run: {all}")
        };
        let keys: Vec<_> = changed.iter().take(MAX_NAMED_KEYS).map(|key| shortened_key(key)).collect();
        Err(RevertError::Changed { count: changed.len(), keys: keys.join(", "), again }.into())
    }
}

pub(in crate::cli) fn run(global: &RawOptions, args: &RevertArgs) -> Result<AppExitCode, AppError> {
    let (RevertArgs { scope, flags, .. }, job) = (args, JobControl::default());
    let (given, context) = flags.load(global, scope)?;
    // An empty prefix usually comes from an unset shell variable.
    if scope.prefix().is_empty() && !scope.all && scope.namespace.is_none() {
        return Err(HistoryError::NotOnePrefix.into());
    }
    let mut writer = flags.connect(&context.config, &given, &job)?;
    let live = writer.head(scope.prefix())?;
    let matching = match (args.exact, args.to.is_none() && scope.may_be_key()) {
        (false, false) => KeyMatch::Prefix,
        (false, true) if writer.read_value(scope.prefix())?.is_none() => KeyMatch::Undecided,
        _ => KeyMatch::Key,
    };
    let mut command = HistoryCommand { verb: "revert", scope, matching, flags, context: &context, live };
    if flags.yes && args.to.is_none() && !flags.dry_run {
        let except = except_flags(args.except.iter().map(KeyArgument::bytes));
        return Err(RevertError::NoTarget { preview: command.command(&format!("{except} --dry-run")) }.into());
    }
    let target = target::find(&mut command, args)?;
    let mut revert = Revert::plan(&command, args, target, &mut writer)?;
    transfer::warn(&context.config, &mut writer, &mut revert.plan);
    let (planned, count) = (command.command(&revert.flags), revert.plan.changed_keys().count());
    if flags.dry_run || count == 0 {
        revert.plan.count_dry_run(&mut revert.summary);
        if !output::print_structured(&revert.to_json(), flags.output)? {
            let result = match count {
                0 if args.to.is_none() => format!(
                    "Only the last change was examined; to go further back, add --to. {}",
                    revert.empty_result(&command)
                ),
                0 => revert.empty_result(&command),
                _ => format!("Dry run: nothing was written. To carry out this plan, run: {planned}"),
            };
            output::print_stdout(&(revert.to_text() + &output::format_advice(&result, 0)))?;
        }
        return revert.check_conflicts(&command, args);
    }
    let question = format!("Revert {}?", plural(count, "key"));
    flags.review(&revert.to_text(), &question, &writer, &revert.plan).map_err(|failure| {
        let confirmed = command.command(&format!("{} --yes", revert.flags));
        let is_usage = failure.code() == ErrorCode::Usage;
        if is_usage { RevertError::Unconfirmed { command: confirmed }.into() } else { failure }
    })?;
    revert.write(&command, &mut writer)?;
    revert.check_conflicts(&command, args)
}
