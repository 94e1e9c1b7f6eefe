//! Handles the routes for database maintenance, upgrade checks and the cluster's maintenance mode.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use quorate_api::maintenance::{
    DefragRequest, DefragResult, MaintenanceMode, MaintenanceModeRequest, ReclaimResult, UpgradeCheckRequest,
    UpgradeCheckResult,
};
use quorate_api::space::{ReadinessRequest, SpaceReport, SpaceRequest};
use quorate_base::error::ErrorReport;
use quorate_etcd::settings::ListenAddresses;
use quorate_plan::space::obstacle::ReclaimReadiness;
use quorate_services::maintenance::MaintenanceError;
use quorate_services::space::report::{self, MeasuredDatabase, SpaceLimits};
use quorate_services::state::ServerState;
use quorate_services::{maintenance, reclaim_readiness, upgrade};

use crate::http::route::{JsonResponse, StreamResponse};
use crate::http::routes::stream;
use crate::http::routes::stream::{JsonBody, OnDisconnect};

const ON_DISCONNECT: OnDisconnect =
    OnDisconnect { gone: "the etcd operation continues", stopping: Some(|| MaintenanceError::Stopping.into()) };

/// The maximum number of prefixes in a space report.
const MAX_PREFIXES: usize = 1000;
/// The longest allowed maintenance period, 30 days.
const MAX_MODE_SECONDS: u64 = 30 * 86_400;

/// `POST /v1/defrag`: defragments this member's database.
pub async fn defragment(
    State(state): State<Arc<ServerState>>,
    asked: Option<JsonBody<DefragRequest>>,
) -> StreamResponse<DefragResult> {
    let DefragRequest { wait } = asked.map_or_default(|JsonBody(request)| request);
    stream::stream_response(state, ON_DISCONNECT, |state, _| maintenance::defragment(state.maintenance.clone(), wait))
}

/// `POST /v1/maintenance`: turns the cluster's maintenance mode on or off.
pub async fn set_maintenance_mode(
    State(state): State<Arc<ServerState>>,
    JsonBody(MaintenanceModeRequest { seconds }): JsonBody<MaintenanceModeRequest>,
) -> StreamResponse<Option<MaintenanceMode>> {
    let duration = (seconds > 0).then(|| Duration::from_secs(seconds.min(MAX_MODE_SECONDS)));
    stream::stream_response(state, ON_DISCONNECT, |state, _| async move { state.maintenance_mode.set(duration).await })
}

/// `POST /v1/free`: compacts the history, and defragments this member's database.
pub async fn reclaim_space(
    State(state): State<Arc<ServerState>>,
    asked: Option<JsonBody<DefragRequest>>,
) -> StreamResponse<ReclaimResult> {
    let DefragRequest { wait } = asked.map_or_default(|JsonBody(request)| request);
    stream::stream_response(state, ON_DISCONNECT, |state, _| {
        maintenance::compact_and_defrag(state.maintenance.clone(), wait)
    })
}

/// `POST /v1/space`: reports what uses space in the database.
pub async fn space(
    State(state): State<Arc<ServerState>>,
    JsonBody(SpaceRequest { top }): JsonBody<SpaceRequest>,
) -> StreamResponse<SpaceReport> {
    const ON_DISCONNECT: OnDisconnect = OnDisconnect { gone: "the space measurement is cancelled", stopping: None };
    stream::stream_response(state, ON_DISCONNECT, move |state, _| async move {
        let context = &state.context;
        let usage = state.storage.borrow().data_disk.as_ref().and_then(|disk| disk.usage);
        let limits =
            SpaceLimits { quota: context.config.etcd.effective_quota(), disk_free: usage.map(|usage| usage.free) };
        let url = ListenAddresses::local_client_url(&context.config);
        let database = MeasuredDatabase::Local { data: &context.data, client_url: &url };
        Ok(report::measure(database, limits, top.min(MAX_PREFIXES)).await?.with_outlook(state.space.outlook()))
    })
}

/// `POST /v1/space/readiness`: reports whether reclaiming space would harm this member.
pub async fn reclaim_readiness(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<ReadinessRequest>,
) -> JsonResponse<ReclaimReadiness> {
    stream::respond(Ok(reclaim_readiness::own(&state.context, &state.snapshots.lock, request).await))
}

const ON_CHECK_DISCONNECT: OnDisconnect = OnDisconnect { gone: "the upgrade check is cancelled", stopping: None };

/// `POST /v1/upgrade-check`: checks whether every server can run another etcd version.
pub async fn check_upgrade(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<UpgradeCheckRequest>,
) -> StreamResponse<Vec<UpgradeCheckResult>> {
    stream::stream_response(state, ON_CHECK_DISCONNECT, |state, _| async move {
        upgrade::check_all(&state.cluster, state.rolling.etcd_options_after_restart().await, request).await
    })
}

/// `POST /v1/upgrade-check/own`: returns the reason why this server cannot run another etcd version, or null if it can.
pub async fn check_own_upgrade(
    State(state): State<Arc<ServerState>>,
    JsonBody(request): JsonBody<UpgradeCheckRequest>,
) -> JsonResponse<Option<ErrorReport>> {
    stream::respond(Ok(upgrade::check_own(&state.context, state.rolling.etcd_options_after_restart().await, request)
        .await
        .err()
        .map(|why| why.to_report())))
}
