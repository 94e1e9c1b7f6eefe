//! Implements `quorate restore`, which chooses one of the existing ways to recover, shows its plan, asks, and then runs
//! exactly what it has shown. Start at `run`.
//!
//! `quorate_plan::restore::method` makes the choice. `online`, `offline` and `external` each carry out some of the
//! methods, `plan` presents them, and `new_machine` writes the configuration of a machine that has none.

mod args;
mod context;
mod external;
mod later_changes;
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
use quorate_base::error::{
    Advice, AdvisedAction, AppError, AppExitCode, ErrorCode, ErrorReport, ServiceVerb, diagnostic,
};
use quorate_config::RawOptions;
use quorate_plan::restore::method::{self, LocalData, MethodRefusal, RestoreGoal, RestoreMethod, ServerActivity};
use quorate_plan::restore_vote::VoteStalled;
use quorate_recovery::offline::with_override;
pub(super) use source::check_scheme;
use source::{RequestedData, SourceReading};

use crate::cli::recovery_host::{self, RecoveryHost};
use crate::cli::request::query_server;
use crate::cli::{interrupt, other_archives};

#[derive(Debug, thiserror::Error)]
enum RestoreUsageError {
    #[error("--exclude names {0}, which is not another server of this cluster")]
    UnknownNode(String),
    #[error("--new-identity only applies to a server that is not running")]
    NewIdentity,
    #[error("this new server is running, so it cannot take the cluster's backup settings; nothing was changed")]
    StartedEarly,
}

diagnostic! { RestoreUsageError {
    Self::UnknownNode(_) => MemberNotFound("list the servers: quorate status"),
    Self::StartedEarly => RequestRefused({
        let stop = AdvisedAction::service(ServiceVerb::Stop);
        let text = format!(
            "stop the server ({stop}), and run this command again. To restore without those settings, add --accept-loss"
        );
        Advice::new(text, [stop, AdvisedAction::repeat_with([""; 0])])
    }),
    Self::NewIdentity => Usage("omit the flag. A running cluster keeps its CAs anyway"),
}}

pub(super) fn run(global: &RawOptions, args: &RestoreArgs) -> Result<AppExitCode, AppError> {
    let given = args.keys.merged_over(&args.options.merged_over(global));
    interrupt::listen();
    interrupt::set_message("nothing was changed");
    let (first, second) = source::readings(args)?;
    let mut context = assess(&given, args, first)?;
    let is_ambiguous =
        context.found.backups_failure.as_ref().is_some_and(|one| one.code == ErrorCode::SnapshotAmbiguous);
    if let Some(second) = second.filter(|_| context.found.newest.is_none() && !is_ambiguous) {
        context = assess(&given, args, second)?;
    }
    context.suggest_folders();
    context.suggest_choices();
    if context.replaces_unused() {
        let situation = &mut context.found.situation;
        (situation.data, situation.activity) = (LocalData::Missing, ServerActivity::Stopped);
    }
    // The plan still names an excluded server that has newer data.
    let mut situation = context.found.situation.clone();
    situation.fresher.take_if(|node| args.exclude.contains(node));
    let is_known = |node: &&String| context.found.other_nodes.contains(node) || context.found.responding.contains(node);
    let chosen = method::choose(context.data.goal(), &situation);
    // The backup can name servers that this server has no record of. A mistyped name is harmless then, because the real
    // server still blocks the restore.
    let may_find_more = !args.copy && matches!(chosen, Ok(RestoreMethod::Offline) | Err(MethodRefusal::Fresher(_)));
    if let Some(unknown) = args.exclude.iter().find(|node| !may_find_more && !is_known(node)) {
        return Err(RestoreUsageError::UnknownNode(quorate_base::text::escape_control(unknown)).into());
    }
    if args.copy {
        new_machine::check_rehearsal(&context)?;
    }
    let method = chosen.map_err(|refusal| explain(&refusal, &context))?;
    // The servers that are missing from a vote may only be restarting, so not even a prompt leaves them behind.
    if situation.is_stalled && !args.dry_run && situation.silent.iter().any(|node| !args.exclude.contains(node)) {
        return Err(VoteStalled(situation.silent.clone()).into());
    }
    context.check_choice(method)?;
    // Only a stopped server can take the settings that are saved in the bucket.
    let lacks_settings = context.host.is_server() && context.access.is_bucket_only && !context.found.uploads;
    if context.replaces_unused() && lacks_settings && !args.accept_loss {
        return Err(RestoreUsageError::StartedEarly.into());
    }
    later_changes::accept_uncertain_time(&mut context)?;
    let (data, moment) = (context.config.data(), context.data.moment());
    let result = match method {
        RestoreMethod::BuildMembers => external::build_members(&context),
        RestoreMethod::ShowUndoSteps => external::show_undo_steps(&context),
        RestoreMethod::Resume | RestoreMethod::RollBack => online::settle(&context, method),
        RestoreMethod::Online if args.new_identity => Err(RestoreUsageError::NewIdentity.into()),
        RestoreMethod::Online | RestoreMethod::OnlineUndo => online::run(&context, method),
        RestoreMethod::Reset
        | RestoreMethod::Offline
        | RestoreMethod::OfflineUndo
        | RestoreMethod::OfflineUndoAndReset => offline::run(context, method),
    };
    result.map(|()| AppExitCode::Done).map_err(|failure| match &moment {
        Some(moment) => other_archives::with_referral(failure, &data, moment),
        None => failure,
    })
}

/// Loads the configuration, and collects the facts for one reading of SOURCE.
fn assess<'a>(
    given: &RawOptions,
    args: &'a RestoreArgs,
    reading: SourceReading,
) -> Result<RestoreContext<'a>, AppError> {
    let (given, config) = new_machine::load(given, reading.folder.as_ref())?;
    let (data, is_bucket_only) = (config.data(), reading.folder.is_some());
    let access = BackupAccess { is_bucket_only, ..recovery_host::backup_access(&config, &given) };
    let host = if recovery_host::accepts_requests(&data) {
        RecoveryHost::Server(data.clone())
    } else {
        RecoveryHost::command(&config)
    };
    let mut context =
        RestoreContext { args, given, config, host, access, found: RecoveryAssessment::default(), data: reading.data };
    if args.members_out.is_some() || external::is_configured(&context.config) {
        context.found = external::assess(&context)?;
        return Ok(context);
    }
    let is_flushed = context.data == RequestedData::NewestBackup
        && query_server(&ControlTarget::Local(data), endpoints::FLUSH_ARCHIVE, &())
            .is_ok_and(|done| done.is_current == Some(true));
    context.found = context.host.assess(&AssessRequest {
        access: context.access.clone(),
        needs_backups: is_bucket_only || context.data == RequestedData::NewestBackup,
        needs_comparison: context.data.goal() == RestoreGoal::Newest || context.wants_newest(),
        is_quick: false,
    })?;
    if is_flushed && !is_bucket_only && context.found.situation.activity == ServerActivity::Serving {
        // The archive only lacks what clients have written since this command began.
        context.found.newer_own_data = None;
    }
    Ok(context)
}

/// Adds the causes that the assessment has found to a refusal.
fn explain(refusal: &MethodRefusal, context: &RestoreContext<'_>) -> ErrorReport {
    let found = &context.found;
    let shortfall = found.own_shortfall.as_ref().filter(|_| !context.args.accept_loss);
    if let (MethodRefusal::Intact, Some(shortfall)) = (refusal, shortfall) {
        // Intact data needs no restore, so starting the server is what accepts the loss.
        return with_override(shortfall.clone(), "this server's data", AdvisedAction::service(ServiceVerb::Start));
    }
    if let (MethodRefusal::Serving, Some(lost)) = (refusal, &found.own_shortfall) {
        return lost.clone();
    }
    let causes = |failure: &ErrorReport| [vec![failure.message.clone()], failure.because.clone()].concat();
    let because = match (refusal, &found.fault, &found.backups_failure) {
        // The real error may be a wrong password or a missing database, and its advice is more specific.
        (MethodRefusal::DatabaseUnreachable, Some(fault), _) => {
            let report = ErrorReport::of(refusal);
            let next = fault.next.iter().chain(&report.next).cloned().collect::<Vec<_>>().join(". Otherwise, ");
            return ErrorReport { because: causes(fault), next: Some(next), ..report };
        }
        (MethodRefusal::Intact, _, Some(failure)) => causes(failure),
        _ => Vec::new(),
    };
    ErrorReport { because, ..ErrorReport::of(refusal) }
}
