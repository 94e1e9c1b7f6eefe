//! The coordinator's requests to all participants of a restore: prepare, and then either stop etcd or discard.
//!
//! No server is told to stop etcd unless every participant has built identical data.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::client::{ControlCredentials, RemoteConnection};
use quorate_api::endpoints;
use quorate_api::restore_all::{PrepareRequest, PrepareResponse, RestoreOperationRequest};
use quorate_base::error::{AppError, ErrorReport};
use quorate_base::job::JobControl;
use quorate_base::log_failure;
use quorate_recovery::isolated_etcd::IsolatedEtcdError;
use quorate_recovery::preload::preload_prepared;
use tokio::task::JoinSet;

use crate::restore_all::error::RestoreAllError;
use crate::restore_all::prepare::{self, LocalSnapshot};
use crate::restore_all::service::{OfferedSnapshot, RestoreService};
use crate::state::ServerState;

/// The progress step of a server that has built its data and is waiting for the other servers.
const PREPARED_STEP: &str = "the new data is prepared";
/// Timeout for a preparing server that reports no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Prepares the data on all servers, and then has them stop etcd. After a failure, the prepared data is discarded.
pub(super) async fn prepare_and_stop(
    state: &Arc<ServerState>,
    request: &PrepareRequest,
    local: LocalSnapshot,
    job: &JobControl,
) -> Result<PrepareResponse, AppError> {
    let offered = OfferedSnapshot { operation: request.operation.clone(), path: local.path.clone() };
    *state.restore.offered.lock() = Some(offered);
    let begun = async {
        let built = prepare_all(state, request, local, job).await?;
        if job.is_cancelled() {
            return Err(IsolatedEtcdError::Cancelled.into());
        }
        stop_all(&state.restore, request).await?;
        Ok::<_, AppError>(built)
    };
    let begun = begun.await;
    *state.restore.offered.lock() = None;
    if begun.is_err() {
        discard_all(&state.restore, request).await;
    }
    begun
}

/// Has all servers build their data concurrently, and checks that the results are identical.
async fn prepare_all(
    state: &Arc<ServerState>,
    request: &PrepareRequest,
    local: LocalSnapshot,
    job: &JobControl,
) -> Result<PrepareResponse, AppError> {
    let credentials = ControlCredentials::of_launcher(&state.context.data).await?;

    let mut others = JoinSet::new();
    for server in request.servers.iter().filter(|server| server.node != request.coordinator) {
        let server = server.clone();
        let credentials = credentials.clone();
        let request = request.clone();
        let service = state.restore.clone();
        others.spawn(async move {
            let report = |step: &str, done, total| service.set_progress(&server.node, step, done, total);
            let prepared = async {
                let mut connection = RemoteConnection::open(&server.control_url, &credentials).await?;
                connection.stream(endpoints::PREPARE_RESTORE, &request, STALL_TIMEOUT, report).await
            };
            let prepared = prepared.await;
            if prepared.is_ok() {
                service.set_progress(&server.node, PREPARED_STEP, 0, 0);
            }
            (server.node, prepared)
        });
    }

    let service = state.restore.clone();
    let node = request.coordinator.clone();
    let for_client = job.clone();
    let job = &job.reporting_to(Arc::new(move |step, done, total| {
        service.set_progress(&node, step, done, total);
        for_client.report(step, done, total);
    }));

    let own = prepare::prepare(&state.restore, request, Some(local), job).await?;
    state.restore.set_progress(&request.coordinator, PREPARED_STEP, 0, 0);

    loop {
        let prepared = tokio::select! {
            prepared = others.join_next() => prepared,
            () = job.cancelled() => return Err(IsolatedEtcdError::Cancelled.into()),
        };
        let Some(prepared) = prepared else { break };
        let Ok((node, prepared)) = prepared else { continue };

        let prepared = prepared.map_err(|failure| RestoreAllError::NotPrepared {
            node: node.clone(),
            report: Box::new(ErrorReport::of(&failure)),
        });
        if (PrepareResponse { contents: own.contents.clone(), ..prepared? }) != own {
            return Err(RestoreAllError::DataDiffers { node }.into());
        }
    }

    preload_prepared(&state.context.data, job).await;
    state.restore.set_progress(&request.coordinator, PREPARED_STEP, 0, 0);
    Ok(own)
}

/// Has all servers stop etcd and try the new data. From this point on, the vote determines the outcome.
async fn stop_all(service: &RestoreService, request: &PrepareRequest) -> Result<(), AppError> {
    let operation = RestoreOperationRequest { operation: request.operation.clone() };
    let participants = request.servers.iter().map(|server| (server.node.clone(), server.control_url.clone())).collect();
    let asked = service.post_to_others(&participants, endpoints::STOP_FOR_RESTORE, &operation).await?;
    for (node, answer) in asked {
        if let Err(error) = answer {
            // The request is repeated during the vote. If the server never stops its etcd, the restore is rolled back.
            log_failure!(warn, ErrorReport::of(&error), node, "a server did not stop etcd for the restore");
        }
    }
    service.stop(&request.operation).await?;
    Ok(())
}

/// Discards the prepared data on all servers that have not stopped etcd.
async fn discard_all(service: &RestoreService, request: &PrepareRequest) {
    let operation = RestoreOperationRequest { operation: request.operation.clone() };
    let participants = request.servers.iter().map(|server| (server.node.clone(), server.control_url.clone())).collect();
    let discarded = async {
        service.discard(&request.operation).await?;
        service.post_to_others(&participants, endpoints::DISCARD_RESTORE, &operation).await
    };
    if let Err(failure) = discarded.await {
        log_failure!(
            warn,
            failure.to_report(),
            "cannot remove the data that was prepared for the restore; the next restore will replace it"
        );
    }
}
