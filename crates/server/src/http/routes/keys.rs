//! Handles the routes of the key browser. A copy that has started runs to completion even if the client disconnects.

use std::sync::Arc;

use axum::extract::State;
use quorate_api::keys::{
    CopyKeysRequest, CopyKeysResponse, KeyHistoryRequest, KeyHistoryResponse, ListKeysRequest, ListKeysResponse,
};
use quorate_services::keys::{browse, copy};
use quorate_services::state::ServerState;

use crate::http::route::StreamResponse;
use crate::http::routes::manage_snapshots::run_detached;
use crate::http::routes::stream::JsonBody;

/// `POST /v1/keys`: lists one page of the keys in the live data or in a snapshot.
pub async fn list(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<ListKeysRequest>,
) -> StreamResponse<ListKeysResponse> {
    run_detached(state, Ok(()), |state| async move { browse::list(&state.keys, request).await })
}

/// `POST /v1/keys/history`: describes a key's value and its most recent changes.
pub async fn history(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<KeyHistoryRequest>,
) -> StreamResponse<KeyHistoryResponse> {
    run_detached(state, Ok(()), |state| async move { browse::history(&state.keys, request).await })
}

/// `POST /v1/keys/copy-back`: previews a copy of keys from a snapshot, or carries out a previewed copy.
pub async fn copy_back(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<CopyKeysRequest>,
) -> StreamResponse<CopyKeysResponse> {
    run_detached(state, Ok(()), |state| async move { Box::pin(copy::run(&state.keys, request)).await })
}
