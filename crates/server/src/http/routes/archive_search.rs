//! Serves searches of the archive of changes.

use std::sync::Arc;

use axum::extract::State;
use quorate_api::archive_search::{ArchiveSearchRequest, ArchiveSearchResponse};
use quorate_services::snapshots::archive;
use quorate_services::snapshots::save::ServerSnapshotError;
use quorate_services::state::ServerState;

use crate::http::route::StreamResponse;
use crate::http::routes::stream::{JsonBody, OnDisconnect, stream_response};

const ON_DISCONNECT: OnDisconnect = OnDisconnect {
    gone: "the search of the archive is cancelled",
    stopping: Some(|| ServerSnapshotError::Stopping.into()),
};

/// `POST /v1/archive/search`: lists what can be restored, looks up a moment, and lists changes.
pub async fn search(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<ArchiveSearchRequest>,
) -> StreamResponse<ArchiveSearchResponse> {
    stream_response(state, ON_DISCONNECT, |state, _| async move {
        archive::search::search(&state.snapshots, &request).await
    })
}
