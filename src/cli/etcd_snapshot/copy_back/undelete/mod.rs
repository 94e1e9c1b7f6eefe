//! Implements `quorate undelete`, which finds the last deletion under a prefix and copies exactly those keys back. It
//! never overwrites a key, and never writes a key that had a lease, because such a key would not expire any more.
//!
//! `from_archive` finds the keys, or `from_snapshots` if the archive is off.

mod args;
mod from_archive;
mod from_snapshots;
mod plan;

use quorate_api::copy_back::CopyBackSummary;
use quorate_base::error::{AppError, AppExitCode, ErrorCode, diagnostic};
use quorate_base::job::JobControl;
use quorate_config::RawOptions;

pub(in crate::cli) use self::args::UndeleteArgs;
use super::history::{HistoryCommand, KeyMatch};
use super::transfer;
use crate::cli::output::{self, plural};

#[derive(Debug, thiserror::Error)]
#[error("--since and --until need the archive of changes, which is off")]
struct ArchiveOff;

diagnostic!(ArchiveOff => NoArchive(
    "omit these flags, or choose a snapshot: quorate etcd-snapshot copy-back SNAPSHOT --prefix PREFIX"
));

pub(in crate::cli) fn run(global: &RawOptions, args: &UndeleteArgs) -> Result<AppExitCode, AppError> {
    let (UndeleteArgs { scope, flags, .. }, job) = (args, JobControl::default());
    let (given, context) = flags.load(global, scope)?;
    let mut writer = flags.connect(&context.config, &given, &job)?;
    let live = writer.head(scope.prefix())?;
    let command =
        HistoryCommand { verb: "undelete", scope, matching: KeyMatch::Prefix, flags, context: &context, live };
    let mut plan = if context.is_archiving || args.period.is_given() {
        from_archive::find(&command, args, &mut writer).map_err(|failure| {
            if failure.code() == ErrorCode::NoArchive && !context.is_archiving { ArchiveOff.into() } else { failure }
        })?
    } else {
        from_snapshots::find(&command, &mut writer)?
    };
    transfer::warn(&context.config, &mut writer, &mut plan.wanted);
    let mut summary = CopyBackSummary { dry_run: flags.dry_run, ..plan.wanted.summary() };
    let values = flags.values(&plan.wanted, &*plan.values, &mut writer)?;
    if flags.dry_run || plan.wanted.keys.is_empty() {
        plan.wanted.count_dry_run(&mut summary);
        if !output::print_structured(&plan.to_json(&summary, &values), flags.output)? {
            let result = if flags.dry_run { "Dry run: nothing was written." } else { "There is nothing to copy back." };
            output::print_stdout(&plan.to_text(&summary, &values))?;
            output::print_stdout(&format!("{result}{}\n", plan.others_reminder()))?;
        }
        return Ok(AppExitCode::Done);
    }
    let question = format!("Copy {} back?", plural(plan.wanted.keys.len(), "key"));
    flags.review(&plan.to_text(&summary, &values), &question, &writer, &plan.wanted)?;
    let again = command.command(&plan.limits);
    let written = transfer::write_keys(&*plan.values, &plan.wanted, &mut writer, &mut summary, again);
    if !output::print_structured(&plan.to_json(&summary, &values), flags.output)? && written.is_ok() {
        let raced = summary.changed.len();
        let raced = if raced == 0 { String::new() } else { format!(" Clients had already created {raced} again.") };
        let (copied, others) = (plural(summary.copied, "key"), plan.others_reminder());
        output::print_stdout(&format!("Copied {copied}.{raced} No other key was changed.{others}\n"))?;
    }
    written.map(|()| AppExitCode::Done)
}
