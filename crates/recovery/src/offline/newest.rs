//! Gives `--cluster-reset-restore-path=@latest` and `restore-if-new` the same choice of a backup, and the same
//! refusals, as `quorate restore`.

use quorate_api::recovery::{AssessRequest, BackupAccess};
use quorate_base::error::{ActionCondition, Advice, AdvisedAction, AppError, ErrorReport};
use quorate_config::Config;
use quorate_plan::archive::moment::{ArchivePosition, Moment, is_moment};
use quorate_plan::restore::method::ServerActivity;
use quorate_plan::snapshot_select::LATEST;
use quorate_snapshot::archive::local_moment;

use crate::offline::assess::assess;
use crate::options::RecoveryOptions;

/// Checks whether `name` asks for the newest state, however it is spelled.
#[must_use]
pub fn is_newest_state(name: &str) -> bool {
    is_moment(name)
        && matches!(local_moment::parse(name), Ok(Moment { position: ArchivePosition::Latest, timeline: None }))
}

/// Returns the backup to restore for `name`. That is `name` itself, unless the choice is left to quorate.
pub(super) async fn choose(config: &Config, options: &RecoveryOptions, name: &str) -> Result<String, AppError> {
    if !options.is_newest || !(is_newest_state(name) || name == LATEST) {
        return Ok(name.to_owned());
    }
    let request = AssessRequest {
        access: BackupAccess { is_bucket_only: config.snapshot.s3.is_asked, ..BackupAccess::default() },
        needs_backups: true,
        needs_comparison: !options.force,
        is_quick: true,
    };
    let found = match assess(config, &request).await {
        // `--force` must also work on a server that cannot be assessed.
        Err(_) if options.force => return Ok(name.to_owned()),
        found => found?,
    };
    let Some(newest) = &found.newest else {
        // The search for the name explains in more detail why there is nothing.
        let failure = found.backups_failure.filter(|_| options.is_planned);
        return failure.map_or_else(|| Ok(name.to_owned()), |failure| Err(failure.into()));
    };
    let own = found.newer_own_data.iter().filter(|_| found.situation.activity != ServerActivity::Serving);
    if let Some(obstacle) = own.chain(&found.backups_failure).chain(&found.shortfall).next().filter(|_| !options.force)
    {
        // For `quorate restore`, `@latest` would also include this server's own backups.
        let source = if config.snapshot.s3.is_asked { newest.as_str() } else { "@latest" };
        let accept = config.invocation.restore_action(&[source, "--accept-loss"]);
        return Err(with_override(obstacle.clone(), newest, accept).into());
    }
    Ok(if name == LATEST || found.is_archive_end { name } else { newest }.to_owned())
}

/// Adds the action `accept`, which continues with `data` despite `obstacle`.
#[must_use]
pub fn with_override(obstacle: ErrorReport, data: &str, accept: AdvisedAction) -> ErrorReport {
    let before = Advice::from(obstacle.next.as_ref().map(|next| format!("{next}. ")).unwrap_or_default());
    let text = format!("{before}To continue with {data} anyway: {accept}");
    let actions = obstacle.actions.iter().cloned().chain([accept.when(ActionCondition::LossAccepted)]);
    let advice = Advice::new(text, actions);
    obstacle.with_next(advice)
}
