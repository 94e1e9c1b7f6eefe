//! Implements `quorate undelete`, which finds the last deletion under a prefix and copies exactly those keys back. It
//! never overwrites a key, and never writes a key that had a lease, because such a key would not expire any more.
//!
//! `from_archive` finds the keys, or `from_snapshots` if the archive is off.

mod args;
mod from_archive;
mod from_snapshots;
mod plan;

use quorate_base::error::{AppError, AppExitCode, ErrorCode, diagnostic};
use quorate_base::job::JobControl;
use quorate_config::RawOptions;

pub(in crate::cli) use self::args::UndeleteArgs;
use super::history::HistoryCommand;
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
    let command = HistoryCommand { verb: "undelete", scope, flags, context: &context, live };
    let mut plan = if context.is_archiving || args.period.is_given() {
        from_archive::find(&command, args, &mut writer).map_err(|failure| {
            if failure.code() == ErrorCode::NoArchive && !context.is_archiving { ArchiveOff.into() } else { failure }
        })?
    } else {
        from_snapshots::find(&command, &mut writer)?
    };
    transfer::warn_if_too_large(&context.config, &mut writer, &plan.wanted);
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
    flags.review(&plan.to_text(), &question, &writer, &plan.wanted)?;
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
