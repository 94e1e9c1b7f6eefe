//! Handles the routes that servers use to bootstrap, join and survey a cluster.

use std::sync::Arc;

use axum::extract::State;
use quorate_api::cluster::{
    AbortJoinRequest, AddCheckResponse, BootstrapResponse, ClusterInfo, CopyProgress, JoinRequest, JoinResponse,
    JoinerProbeRequest, PeerProbeRequest, ServerTime,
};
use quorate_base::error::{AppError, system_error};
use quorate_base::{clock, faults};
use quorate_config::server_url::ServerUrl;
use quorate_etcd::peer::PeerProbe;
use quorate_plan::cluster_health::ObservedServer;
use quorate_plan::founding::{GrantAnswer, GrantRequest};
use quorate_plan::rejoin::{SurveyAnswer, SurveyRequest};
use quorate_plan::reset_check::AnnounceRequest;
use quorate_services::cluster::founders::FounderService;
use quorate_services::cluster::survey::StartingServer;
use quorate_services::cluster::{join, join_check, survey};
use quorate_services::state::ServerState;

use crate::http::route::{JsonResponse, StreamResponse};
use crate::http::routes::stream;
use crate::http::routes::stream::{JsonBody, LenientBody, OnDisconnect, ProgressUpdate};

/// A learner that was already added is removed when its server joins again, or after a few minutes.
const ON_DISCONNECT: OnDisconnect =
    OnDisconnect { gone: "the joining server is no longer waiting for a response", stopping: None };

const ON_CHECK_DISCONNECT: OnDisconnect = OnDisconnect { gone: "the join check is cancelled", stopping: None };

/// `GET /v1/cluster`: describes the cluster.
pub async fn info(State(state): State<Arc<ServerState>>) -> JsonResponse<ClusterInfo> {
    let mut info = state.cluster.info().await;
    // Only ask the members during an upgrade, because a member that is down delays the response.
    let own = state.context.binary.version.first_of_minor();
    let is_older = |server: &ObservedServer| server.member.version().is_some_and(|version| version < own);
    if let Ok(info) = &mut info
        && state.view.latest().is_some_and(|view| view.servers.iter().any(is_older))
    {
        info.etcd_version = quorate_services::upgrade::oldest_running_version(&state.cluster).await;
    }
    stream::respond(info.map_err(AppError::from))
}

/// `POST /v1/survey`: returns the facts that the caller needs to decide whether its data still belongs to the cluster.
pub async fn survey(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<SurveyRequest>,
) -> JsonResponse<SurveyAnswer> {
    stream::respond(Box::pin(survey::answer(&state.view, &state.maintenance_mode, &request)).await)
}

/// `POST /v1/survey` on a server that has not started etcd yet.
pub async fn survey_while_starting(
    State(server): State<Arc<StartingServer>>,
    JsonBody(request): JsonBody<SurveyRequest>,
) -> JsonResponse<SurveyAnswer> {
    stream::respond(server.answer(&request).await)
}

/// `POST /v1/survey/announce`: records that the caller is about to reset or restore the cluster.
pub async fn announce(
    State(state): State<Arc<ServerState>>,
    JsonBody(reset): JsonBody<AnnounceRequest>,
) -> JsonResponse<()> {
    if let Err(error) = faults::point("survey::announce").map_err(system_error("record the announcement")) {
        return stream::failure_response(&error.into());
    }
    stream::respond(survey::announce(&state.context.data, reset).await)
}

/// `POST /v1/survey/announce` on a server that has not started etcd yet.
pub async fn announce_while_starting(
    State(server): State<Arc<StartingServer>>,
    JsonBody(reset): JsonBody<AnnounceRequest>,
) -> JsonResponse<()> {
    stream::respond(survey::announce(&server.data, reset).await)
}

/// `GET /v1/time`: returns the server's clock.
pub async fn time() -> JsonResponse<ServerTime> {
    stream::respond(Ok(ServerTime { time: clock::rfc3339_millis(clock::now()) }))
}

/// `POST /v1/bootstrap`: returns the CAs, sealed with the token.
pub async fn bootstrap(State(state): State<Arc<ServerState>>) -> JsonResponse<BootstrapResponse> {
    stream::respond(state.cluster.bootstrap().await)
}

/// `GET /v1/copy`: returns how much data this learner has received.
pub async fn copy_progress(State(state): State<Arc<ServerState>>) -> JsonResponse<CopyProgress> {
    stream::respond(state.cluster.copy_progress().await)
}

/// `POST /v1/probe`: checks that a joining server is reachable at its peer URL.
pub async fn probe(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<JoinerProbeRequest>,
) -> JsonResponse<()> {
    stream::respond(join::probe(&state.cluster, &request).await.map_err(AppError::from))
}

/// `POST /v1/probe/look`: reports what is listening at a peer URL.
pub async fn probe_peer(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<PeerProbeRequest>,
) -> JsonResponse<PeerProbe> {
    stream::respond(join_check::probe_peer_url(&state.cluster, &request).await.map_err(AppError::from))
}

/// `POST /v1/members/add-check`: checks whether a new server could join.
pub async fn add_check(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<PeerProbeRequest>,
) -> StreamResponse<AddCheckResponse> {
    stream::stream_response(state, ON_CHECK_DISCONNECT, |state, _| async move {
        join_check::check(&state.cluster, request).await
    })
}

/// `POST /v1/join/abort`: abandons a join before the caller's etcd has started.
pub async fn abort_join(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<AbortJoinRequest>,
) -> JsonResponse<()> {
    stream::respond(join::abort(&state.cluster, &request).await)
}

/// `POST /v1/join`: adds the caller as a learner.
pub async fn join(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<JoinRequest>,
) -> StreamResponse<JoinResponse> {
    stream::stream_response(state, ON_DISCONNECT, |state, progress| async move {
        let report = |text: String| drop(progress.send_replace(ProgressUpdate { what: text.into(), done: 0, all: 0 }));
        join::join(&state.cluster, &request, report).await
    })
}

/// `POST /v1/founders/grant`: decides whether another founder may bootstrap the cluster.
pub async fn grant(
    State(founders): State<Arc<FounderService>>,
    JsonBody(request): JsonBody<GrantRequest<ServerUrl>>,
) -> JsonResponse<GrantAnswer<ServerUrl>> {
    stream::respond(founders.answer_remote(request).await)
}

/// `POST /v1/founders/grant` on a server that already has a cluster. It always responds with `has-cluster`.
pub async fn grant_with_cluster(_: LenientBody<GrantRequest<ServerUrl>>) -> JsonResponse<GrantAnswer<ServerUrl>> {
    stream::respond(Ok(GrantAnswer::HasCluster))
}
