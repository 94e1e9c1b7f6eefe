//! Handles the routes that list and change the members of the cluster.

use std::sync::Arc;

use axum::extract::State;
use quorate_api::members::{
    KeepMembersRequest, KeepMembersResponse, LeaderTransfer, MemberList, MoveLeaderRequest, PromoteRequest,
    PromoteResponse, RemoveMemberRequest, RemoveMemberResponse,
};
use quorate_base::error::AppError;
use quorate_services::members;
use quorate_services::members::remove::RemovalTarget;
use quorate_services::members::{MembersError, leader, remove};
use quorate_services::state::ServerState;

use crate::http::route::{JsonResponse, StreamResponse};
use crate::http::routes::stream;
use crate::http::routes::stream::{JsonBody, OnDisconnect};

const ON_DISCONNECT: OnDisconnect = OnDisconnect {
    gone: "the membership change is cancelled, unless it has already been sent to etcd",
    stopping: Some(|| MembersError::Stopping.into()),
};

/// `GET /v1/members`: returns the [`MemberList`](quorate_api::members::MemberList).
pub async fn list(State(state): State<Arc<ServerState>>) -> JsonResponse<MemberList> {
    stream::respond(members::list(&state.members).await.map_err(AppError::from))
}

/// `POST /v1/members/remove`: removes the named member.
pub async fn remove(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<RemoveMemberRequest>,
) -> StreamResponse<RemoveMemberResponse> {
    stream_removal(state, request, RemovalTarget::Named)
}

/// `POST /v1/members/leave`: removes this server's own member.
pub async fn leave(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<RemoveMemberRequest>,
) -> StreamResponse<RemoveMemberResponse> {
    stream_removal(state, request, RemovalTarget::Own)
}

fn stream_removal(
    state: Arc<ServerState>,
    request: RemoveMemberRequest,
    target: RemovalTarget,
) -> StreamResponse<RemoveMemberResponse> {
    stream::stream_response(state, ON_DISCONNECT, |state, progress| async move {
        Box::pin(remove::remove(&state.members, request, target, stream::progress_callback(progress))).await
    })
}

/// `POST /v1/members/keep`: removes every member that is not named.
pub async fn keep(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<KeepMembersRequest>,
) -> StreamResponse<KeepMembersResponse> {
    stream::stream_response(state, ON_DISCONNECT, |state, progress| async move {
        let kept = members::keep::keep(&state.members, request, stream::progress_callback(progress));
        Box::pin(kept).await.map_err(AppError::from)
    })
}

/// `POST /v1/members/promote`: promotes a learner to a voter.
pub async fn promote(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<PromoteRequest>,
) -> StreamResponse<PromoteResponse> {
    stream::stream_response(state, ON_DISCONNECT, |state, _| async move {
        leader::promote(&state.members, request).await.map_err(AppError::from)
    })
}

/// `POST /v1/members/move-leader`: transfers leadership.
pub async fn move_leader(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<MoveLeaderRequest>,
) -> StreamResponse<LeaderTransfer> {
    stream::stream_response(state, ON_DISCONNECT, |state, _| async move {
        leader::move_leader(&state.members, request).await.map_err(AppError::from)
    })
}
