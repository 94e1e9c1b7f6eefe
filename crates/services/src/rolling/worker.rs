//! The task that runs this server's step of a rolling operation, and records the result.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::maintenance::DefragResult;
use quorate_api::rolling::RollingAction;
use quorate_base::error::{AppError, ErrorCode, system_error};
use quorate_base::{faults, log_failure};
use quorate_plan::rolling::StepState;

use crate::maintenance;
use crate::rolling::step_record::StepRecord;
use crate::rolling::{RollingService, certificates, restart};

/// Delay before retrying if the step cannot be read or recorded.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Runs each accepted step, including a step that was unfinished before a restart. Never returns.
pub async fn run(service: Arc<RollingService>) {
    loop {
        if let Err(failure) = Box::pin(run_unfinished_step(&service)).await {
            log_failure!(error, failure.to_report(), "a rolling operation is stuck on this server; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        service.changed.notified().await;
    }
}

/// Waits for a disruption permit, and then runs the step. A restart step that an earlier launcher run started is
/// already complete.
async fn perform_step(service: &Arc<RollingService>, part: &StepRecord) -> Result<Option<DefragResult>, AppError> {
    let operation = &part.operation;
    if operation.act == RollingAction::Restart
        && part.state == StepState::Running
        && part.begun_by.as_ref() != Some(&service.run)
    {
        // The restart has not applied the configuration if the server has kept its previous host or etcd.
        return service.cluster.context.unapplied_change.clone().map_or(Ok(None), |problem| Err(problem.into()));
    }

    // Steps that disrupt nothing also need a permit, because it confirms that all servers take part.
    let permit = service.disruption.acquire_permit(Some(operation), true).await?;
    let begun = StepRecord { state: StepState::Running, begun_by: Some(service.run.clone()), ..part.clone() };
    service.record_step(begun).await?;
    faults::point("rolling::begun").map_err(system_error("start this server's step"))?;

    match operation.act {
        RollingAction::Defrag => {
            return maintenance::defragment_with_permit(&service.maintenance, &permit, false).await.map(Some);
        }
        RollingAction::Free => {
            return maintenance::defragment_with_permit(&service.maintenance, &permit, true).await.map(Some);
        }
        RollingAction::RenewCertificates => certificates::renew(service, operation, &permit).await?,
        RollingAction::TrustCa => certificates::trust_new_cas(service, operation, &permit).await?,
        RollingAction::DropOldCa => certificates::drop_old_cas(service, operation, &permit).await?,
        RollingAction::Restart => match restart::restart(service, &permit).await? {},
        RollingAction::SignWithCa => certificates::sign_with_new_cas(service, operation).await?,
    }
    Ok(None)
}

/// Runs this server's step of the last operation, if it has not ended yet, and records the result. A failed step is
/// recorded, and is not returned as an error.
async fn run_unfinished_step(service: &Arc<RollingService>) -> Result<(), AppError> {
    let Some(part) = service.read_step().await? else { return Ok(()) };
    service.publish_step(&part);
    if part.state.is_over() {
        return Ok(());
    }

    // etcd may not be serving yet after a restart.
    let mut health = service.cluster.context.health.clone();
    if health.wait_for(|health| health.facts().is_ok()).await.is_err() {
        return Ok(());
    }

    let operation = part.operation.clone();
    if part.state == StepState::Running {
        // The step was interrupted, or it is the restart that started this launcher. Either way, release its permit.
        service.disruption.release_previous_permit().await?;
    }

    let done = perform_step(service, &part).await;
    faults::point("rolling::before_record").map_err(system_error("record the result of the step"))?;

    let over = match done {
        Ok(defragmented) => {
            tracing::info!(
                event = "rolling-step-done",
                operation = operation.id,
                "finished this server's step of the rolling operation"
            );
            StepRecord { state: StepState::Done, defragmented, ..part }
        }
        Err(failure) => {
            let report = failure.to_report();
            log_failure!(warn, report.clone(), "the rolling operation was stopped");
            let state = if report.code == ErrorCode::OperationStopped { StepState::Stopped } else { StepState::Failed };
            StepRecord { state, failure: Some(report), ..part }
        }
    };

    let _turn = service.changing.lock().await;
    // This server may have accepted a different operation in the meantime.
    let is_present = service.read_step().await?.is_some_and(|part| part.operation.id == operation.id);
    if is_present { service.record_step(over).await } else { Ok(()) }
}
