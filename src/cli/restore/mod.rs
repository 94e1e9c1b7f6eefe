//! Implements `quorate restore`, which chooses one of the existing ways to recover, shows its plan, asks, and then runs
//! exactly what it has shown. Start at `run`.
//!
//! `quorate_recovery::offline::decision` makes the choice. `online`, `offline` and `external` each carry out some of
//! the methods, `plan` presents them, and `new_machine` writes the configuration of a machine that has none.

mod args;
mod context;
mod external;
mod new_machine;
mod offline;
mod online;
mod plan;
mod source;

pub(super) use args::RestoreArgs;
use context::RestoreContext;
pub(super) use new_machine::with_bucket_url;
use quorate_api::client::ControlTarget;
use quorate_api::endpoints;
use quorate_api::recovery::{AssessRequest, BackupAccess, RecoveryAssessment};
use quorate_base::error::{AppError, AppExitCode, ErrorCode};
use quorate_config::RawOptions;
use quorate_plan::restore::method::{RestoreGoal, RestoreMethod, ServerActivity};
use quorate_recovery::offline::decision::RequestedData;
use source::SourceReading;
pub(super) use source::check_scheme;

use crate::cli::command_config::check_service_settings;
use crate::cli::etcd_snapshot::context::refuse_past_view;
use crate::cli::options::past_view_flag;
use crate::cli::recovery_host::{self, RecoveryHost};
use crate::cli::request::{block_on, local_target, query_server};
use crate::cli::{interrupt, split_warning};

pub(super) fn run(global: &RawOptions, args: &RestoreArgs) -> Result<AppExitCode, AppError> {
    let given = args.keys.merged_over(&args.options.merged_over(global));
    args.verbosity.apply();
    interrupt::listen();
    interrupt::set_message("nothing was changed");

    let (mut first, second) = source::readings(args)?;
    if args.undo {
        refuse_past_view(&given)?;
    } else if first.data == RequestedData::Newest && past_view_flag().is_some() {
        // This server's own data has whatever the intruder wrote.
        first.data = RequestedData::NewestBackup;
    }

    let mut context = assess(&given, args, first)?;
    let is_ambiguous =
        context.found.backups_failure.as_ref().is_some_and(|one| one.code == ErrorCode::SnapshotAmbiguous);
    if let Some(second) = second
        && context.found.newest.is_none()
        && !context.found.has_only_damage
        && !is_ambiguous
    {
        context = assess(&given, args, second)?;
    }

    check_service_settings(&given, &context.config)?;
    split_warning::print(&local_target(&context.config));
    context.improve_advice();
    if args.copy {
        new_machine::check_rehearsal(&context)?;
    }

    let mut found = context.found.clone();
    let method = block_on(context.order().decide(&mut found))??;
    context.found = found;

    match method {
        RestoreMethod::BuildMembers => external::build_members(&context),
        RestoreMethod::ShowUndoSteps => external::show_undo_steps(&context),
        RestoreMethod::Resume | RestoreMethod::RollBack => online::settle(&context, method),
        RestoreMethod::Online | RestoreMethod::OnlineUndo => online::run(&context, method),
        RestoreMethod::Reset
        | RestoreMethod::Offline
        | RestoreMethod::OfflineUndo
        | RestoreMethod::OfflineUndoAndReset => offline::run(context, method),
    }?;
    Ok(AppExitCode::Done)
}

/// Loads the configuration, and collects the facts for one reading of SOURCE.
fn assess<'a>(
    given: &RawOptions,
    args: &'a RestoreArgs,
    reading: SourceReading,
) -> Result<RestoreContext<'a>, AppError> {
    let (given, config) = new_machine::load(given, reading.folder.as_ref())?;
    let data = config.data();
    let is_bucket_only = reading.folder.is_some() || config.snapshot.s3.is_past_view();
    let access = BackupAccess { is_bucket_only, ..recovery_host::backup_access(&config, &given) };

    let host = if recovery_host::accepts_requests(&data) {
        RecoveryHost::Server(data.clone())
    } else {
        RecoveryHost::command(&config)
    };
    let mut context =
        RestoreContext { args, given, config, host, access, found: RecoveryAssessment::default(), data: reading.data };

    if args.members_out.is_some() || context.config.backs_up_external_etcd() {
        context.found = external::assess(&context)?;
        return Ok(context);
    }

    let is_flushed = context.data == RequestedData::NewestBackup
        && query_server(&ControlTarget::Local(data), endpoints::FLUSH_ARCHIVE, &())
            .is_ok_and(|done| done.is_current == Some(true));
    context.found = context.host.assess(&AssessRequest {
        access: context.access.clone(),
        needs_backups: is_bucket_only || context.data == RequestedData::NewestBackup,
        needs_comparison: context.data.goal() == RestoreGoal::Newest || context.intent().wants_newest(),
        is_quick: false,
    })?;

    if is_flushed && !is_bucket_only && context.found.situation.activity == ServerActivity::Serving {
        // The archive only lacks what clients have written since this command began.
        context.found.newer_own_data = None;
    }
    Ok(context)
}
