//! Serves the samples for the dashboard's charts.

use std::sync::Arc;

use axum::extract::State;
use quorate_api::history::MetricsHistory;
use quorate_services::state::ServerState;

use crate::http::route::JsonResponse;
use crate::http::routes::stream;

/// `GET /v1/history`: returns the samples of the last seven days.
pub async fn show(State(state): State<Arc<ServerState>>) -> JsonResponse<MetricsHistory> {
    stream::respond(Ok(state.history.to_response().await))
}
