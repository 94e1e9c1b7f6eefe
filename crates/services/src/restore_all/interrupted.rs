//! Resolves a prepared restore whose coordinator was interrupted before this server stopped its etcd.
//!
//! Depending on the state of the other participants, this server either continues with the restore or discards the
//! prepared data.

use std::time::Duration;

use quorate_api::endpoints;
use quorate_api::restore_all::{RestoreOperationRequest, VoteRequest};
use quorate_base::error::AppError;
use quorate_base::{clock, log_failure};
use quorate_plan::restore_vote::{PreparedDataAction, VoteMessage, after_interruption};

use crate::context::LauncherCommand;
use crate::restore_all::service::{RestoreService, unreachable_timeout};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Watches every restore that is prepared on this server. Never returns.
pub(super) async fn watch(service: &RestoreService) {
    loop {
        if let Err(failure) = resolve_prepared_restore(service).await {
            log_failure!(
                warn,
                failure.to_report(),
                "cannot decide whether to use or discard the data prepared for a restore of all servers"
            );
            tokio::time::sleep(RETRY_DELAY).await;
        }
        // Wait until this server prepares another restore.
        service.prepared.notified().await;
    }
}

/// Polls the other participants until this server no longer has a prepared restore that is waiting.
async fn resolve_prepared_restore(service: &RestoreService) -> Result<(), AppError> {
    let mut heard = clock::monotonic();
    while let Some(record) = service.read_record().await?.filter(|record| !record.voter.has_stopped) {
        if !service.is_coordinating(&record.operation) && !service.is_stopping_for(&record.operation) {
            let report = VoteRequest { operation: record.operation.clone(), message: VoteMessage::Report };
            let answers = service.post_to_others(&record.participants, endpoints::VOTE, &report).await?;

            let is_coordinator = record.coordinator == service.context.config.node_name;
            if answers.get(&record.coordinator).is_some_and(Result::is_ok) {
                heard = clock::monotonic();
            }
            let is_silent = heard.elapsed() >= unreachable_timeout();

            let others = || answers.values().flatten().map(|answer| &answer.voter);
            if record.voter.decided.is_none()
                && let Some(decision) = others().find_map(|voter| voter.decided)
            {
                service.adopt_decision(&record.operation, decision).await?;
                continue;
            }

            match after_interruption(is_coordinator, is_silent, &record.voter, others(), record.participants.len()) {
                PreparedDataAction::Wait => {}
                PreparedDataAction::Try => service.send_command(LauncherCommand::TryRestored(record.operation.clone())),
                PreparedDataAction::Discard => {
                    tracing::info!(
                        event = "restore-discarded",
                        operation = record.operation,
                        "a restore of all servers was interrupted before etcd was stopped on any server; removing the \
                         prepared data"
                    );
                    service.discard(&record.operation).await?;
                    if is_coordinator {
                        let request = RestoreOperationRequest { operation: record.operation.clone() };
                        service.post_to_others(&record.participants, endpoints::DISCARD_RESTORE, &request).await?;
                    }
                }
            }
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
