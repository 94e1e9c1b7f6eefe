//! Gives `--cluster-reset-restore-path=@latest` and `restore-if-new` the same choice of a backup, and the same
//! refusals, as `quorate restore`.

use quorate_api::recovery::{AssessRequest, BackupAccess, RecoveryAssessment};
use quorate_base::error::{ActionCondition, Advice, AdvisedAction, AppError, ErrorReport};
use quorate_config::Config;
use quorate_plan::restore::intent::{RestoreEntrance, RestoreObstacle};
use quorate_plan::restore::method::ServerActivity;
use quorate_plan::snapshot_select::LATEST;
use quorate_snapshot::store::folder::FolderName;

use crate::offline::assess::assess;
use crate::options::RecoveryOptions;

/// Returns the reasons to doubt that the newest backup is the newest state.
pub(super) fn obstacles(found: &RecoveryAssessment) -> Vec<&ErrorReport> {
    [&found.newer_own_data, &found.backups_failure, &found.shortfall].into_iter().flatten().collect()
}

/// Returns the backup to restore for `name`. That is `name` itself, unless the choice is left to quorate.
pub(super) async fn choose(config: &Config, options: &RecoveryOptions, name: &str) -> Result<String, AppError> {
    // `quorate restore` has already made the choice.
    let folder = FolderName::parse(name);
    let is_chosen = options.intent.entrance == RestoreEntrance::Restore || (name.contains('/') && folder.is_none());
    if is_chosen || !options.intent.wants_newest() {
        return Ok(name.to_owned());
    }

    let is_bucket_only = config.snapshot.s3.is_asked || folder.is_some();
    let s3 = folder.as_ref().map_or_default(FolderName::s3_options);
    let request = AssessRequest {
        access: BackupAccess { s3, is_bucket_only, ..BackupAccess::default() },
        needs_backups: true,
        needs_comparison: !options.intent.is_forced(),
        is_quick: true,
    };
    let mut found = match assess(config, &request).await {
        // `--force` must also work on a server that cannot be assessed.
        Err(_) if options.intent.is_forced() => return Ok(name.to_owned()),
        found => found?,
    };
    if found.situation.activity == ServerActivity::Serving {
        found.newer_own_data = None;
    }

    let Some(newest) = &found.newest else {
        // The search for the name explains in more detail why there is nothing.
        return match found.backups_failure {
            Some(failure) if options.intent.is_planned() => Err(failure.into()),
            _ => Ok(name.to_owned()),
        };
    };

    let newest = &format!("{}{newest}", folder.map_or_default(|name| name.folder));
    if options.intent.stops_at(RestoreObstacle::NewerData)
        && let Some(&obstacle) = obstacles(&found).first()
    {
        // For `quorate restore`, `@latest` would also include this server's own backups.
        let source = if is_bucket_only { newest.as_str() } else { "@latest" };
        let accept = config.invocation.restore_action(&[source, "--accept-loss"]);
        return Err(with_override(obstacle.clone(), newest, accept).into());
    }

    Ok(if name == LATEST || found.is_archive_end { name } else { newest }.to_owned())
}

/// Adds the action `accept`, which continues with `data` despite `obstacle`.
pub(super) fn with_override(obstacle: ErrorReport, data: &str, accept: AdvisedAction) -> ErrorReport {
    let before = Advice::from(obstacle.next.as_ref().map_or_default(|next| format!("{next}. ")));
    let text = format!("{before}To continue with {data} anyway: {accept}");
    let actions = obstacle.actions.iter().cloned().chain([accept.when(ActionCondition::LossAccepted)]);
    let advice = Advice::new(text, actions);
    obstacle.with_next(advice)
}
