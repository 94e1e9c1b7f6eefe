//! Handles the routes for rolling operations, for CA rotation, and for the permission to disrupt a member.

use std::sync::Arc;

use axum::extract::State;
use quorate_api::cluster::BootstrapResponse;
use quorate_api::rolling::{
    AllowDisruptionRequest, EndDisruptionRequest, RollingOperation, RollingRequest, RollingStatus, RollingStep,
};
use quorate_api::token::{PrepareCaRequest, PreparedCa};
use quorate_plan::rolling::DisruptionAnswer;
use quorate_services::rolling::{certificates, coordinator};
use quorate_services::state::ServerState;

use crate::http::route::{JsonResponse, StreamResponse};
use crate::http::routes::stream;
use crate::http::routes::stream::{JsonBody, OnDisconnect};

const ON_DISCONNECT: OnDisconnect =
    OnDisconnect { gone: "the operation continues if all servers have accepted it", stopping: None };

/// `GET /v1/rolling`: returns the state of the last rolling operation.
pub async fn status(State(state): State<Arc<ServerState>>) -> JsonResponse<RollingStatus> {
    stream::respond(coordinator::status(&state.rolling).await)
}

/// `POST /v1/rolling`: starts a rolling operation.
pub async fn start(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<RollingRequest>,
) -> StreamResponse<RollingStatus> {
    stream::stream_response(state, ON_DISCONNECT, |state, _| async move {
        coordinator::start(&state.rolling, &request).await
    })
}

/// `POST /v1/rolling/accept`: records a rolling operation that another server is starting.
pub async fn accept(
    State(state): State<Arc<ServerState>>,
    JsonBody(operation): JsonBody<RollingOperation>,
) -> JsonResponse<()> {
    stream::respond(coordinator::accept(&state.rolling, operation).await)
}

/// `POST /v1/rolling/withdraw`: withdraws a rolling operation.
pub async fn withdraw(
    State(state): State<Arc<ServerState>>,
    JsonBody(operation): JsonBody<RollingOperation>,
) -> JsonResponse<()> {
    stream::respond(coordinator::withdraw(&state.rolling, &operation).await)
}

/// `POST /v1/rolling/step`: returns this server's progress in a rolling operation.
pub async fn step(
    State(state): State<Arc<ServerState>>,
    JsonBody(operation): JsonBody<RollingOperation>,
) -> JsonResponse<RollingStep> {
    stream::respond(coordinator::own_step(&state.rolling, &operation).await)
}

/// `POST /v1/authorities`: prepares new CAs for a rotation.
pub async fn prepare_ca(
    State(state): State<Arc<ServerState>>,
    JsonBody(PrepareCaRequest { given }): JsonBody<PrepareCaRequest>,
) -> StreamResponse<PreparedCa> {
    stream::stream_response(state, ON_DISCONNECT, |state, _| async move {
        certificates::prepare(&state.rolling, given).await
    })
}

/// `POST /v1/bootstrap/next`: returns the sealed new CAs to another server during a rotation.
pub async fn pending_cas(State(state): State<Arc<ServerState>>) -> JsonResponse<BootstrapResponse> {
    stream::respond(certificates::pending_cas(&state.rolling).await)
}

/// `POST /v1/disruption`: decides whether another server may briefly stop serving.
pub async fn allow_disruption(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<AllowDisruptionRequest>,
) -> JsonResponse<DisruptionAnswer> {
    stream::respond(Ok(state.disruption.handle_request(&request)))
}

/// `POST /v1/disruption/end`: records that another server's disruption has ended.
pub async fn end_disruption(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<EndDisruptionRequest>,
) -> JsonResponse<()> {
    state.disruption.release_grant(&request);
    stream::respond(Ok(()))
}
