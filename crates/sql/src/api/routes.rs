//! Builds the routes of the client port, which serves gRPC and HTTP as etcd's does, and of the metrics port. It also
//! implements etcd's health, version and metrics endpoints.

use std::fmt::Write as _;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http_body_util::BodyExt as _;
use tonic::service::Routes;

use super::admission::{self, AdmissionControl};
use super::call::{CallInfo, CallProtocol};
use super::connections::ConnectionOrigin;
use super::listener::ServerPort;
use super::proto::AlarmType;
use super::proto::auth_server::AuthServer;
use super::proto::cluster_server::ClusterServer;
use super::proto::kv_server::KvServer;
use super::proto::lease_server::LeaseServer;
use super::proto::maintenance_server::MaintenanceServer;
use super::proto::v3electionpb::election_server::ElectionServer;
use super::proto::v3lockpb::lock_server::LockServer;
use super::proto::watch_server::WatchServer;
use super::require_leader::{self, LeaderMonitor};
use super::{ApiServer, gateway, peers};
use crate::VERSION;
use crate::engine::response_budget::BudgetPermit;
use crate::engine::state::{CommitBucket, CommitHistogram};

/// The bytes by which a gRPC message may exceed `max-request-bytes` (etcd `v3rpc/grpc.go`, `grpcOverheadBytes`).
pub const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;

impl ApiServer {
    /// Creates the client port. `max_streams` limits the concurrent HTTP/2 streams of each connection.
    pub fn client_port(&self, max_streams: u32) -> Arc<ServerPort> {
        let leader = LeaderMonitor::start(&self.engine);
        let api = Self { is_leader_overdue: leader.as_ref().map(LeaderMonitor::subscribe), ..self.clone() };
        ServerPort::for_clients(api.router(leader), max_streams)
    }

    /// Creates the metrics port, which serves the plain HTTP routes and the status for the launcher.
    pub fn metrics_port(&self) -> Arc<ServerPort> {
        ServerPort::for_metrics(self.plain_routes().merge(peers::status_route(&self.engine)))
    }

    /// Returns all routes of the client port.
    fn router(&self, leader: Option<LeaderMonitor>) -> axum::Router {
        let most = self.limits.request_bytes + MESSAGE_OVERHEAD_BYTES;
        macro_rules! sized {
            ($server:ident) => {
                $server::new(self.clone()).max_decoding_message_size(most).max_encoding_message_size(usize::MAX)
            };
        }

        let (health, health_service) = tonic_health::server::health_reporter();
        drop(health);
        let services = Routes::new(sized!(KvServer))
            .add_service(sized!(WatchServer))
            .add_service(sized!(LeaseServer))
            .add_service(sized!(ClusterServer))
            .add_service(sized!(MaintenanceServer))
            .add_service(sized!(AuthServer))
            .add_service(sized!(LockServer))
            .add_service(sized!(ElectionServer))
            .add_service(health_service);
        let services = services.prepare().into_axum_router();

        let guards =
            Guards { admission: AdmissionControl::new(most, self.limits.txn_operations), leader, api: self.clone() };
        services
            .merge(self.plain_routes())
            .merge(gateway::routes(self, most))
            .merge(peers::routes(self))
            .fallback(handle_unknown_path)
            .layer(from_fn_with_state(Arc::new(guards), intercept))
    }

    /// Returns the routes that both ports serve: `/health`, `/livez`, `/readyz`, `/version` and `/metrics`.
    pub fn plain_routes(&self) -> axum::Router {
        axum::Router::new()
            .route("/health", get(health))
            .route("/livez", get(|| async { "ok" }))
            .route("/readyz", get(ready))
            .route("/version", get(version))
            .route("/metrics", get(metrics))
            .with_state(self.clone())
    }
}

/// The checks that every request on the client port must pass.
struct Guards {
    admission: AdmissionControl,
    leader: Option<LeaderMonitor>,
    api: ApiServer,
}

/// Runs around every handler. This is a single layer because axum clones all inner layers for each request.
async fn intercept(State(guards): State<Arc<Guards>>, request: Request, next: Next) -> Response {
    let refusal = refuse_origin(&guards.api, &request);
    let handle = async |request: Request| {
        if let Some(response) = refusal {
            admission::discard(request.into_body()).await;
            return response;
        }
        hold_permit(require_leader::reject_without_leader(guards.leader.as_ref(), request, next).await)
    };
    admission::admit(&guards.admission, request, handle).await
}

/// Returns a refusal if the request's path must not be called over its kind of connection.
fn refuse_origin(api: &ApiServer, request: &Request) -> Option<Response> {
    let path = request.uri().path();
    let origin = request.extensions().get::<ConnectionOrigin>();
    // Forwarded writes name their caller, so any client that could send them could act as `root`.
    if path.starts_with("/quorate/") && !origin.is_some_and(ConnectionOrigin::may_call_peer_routes) {
        return Some((StatusCode::FORBIDDEN, "only other quorate servers may call this route\n").into_response());
    }
    let is_gateway = path.starts_with("/v3/") || path.starts_with("/v3beta/");
    // etcd also refuses such a request, with the same text.
    if is_gateway && origin.and_then(ConnectionOrigin::common_name).is_some() && api.engine.auth_table().is_enabled {
        let text = "CommonName of client sending a request against gateway will be ignored and not used as expected\n";
        return Some((StatusCode::BAD_REQUEST, text).into_response());
    }
    None
}

/// Responds to a path that has no route.
async fn handle_unknown_path(request: Request) -> Response {
    match CallInfo::of(request.uri().path(), request.headers()).protocol {
        CallProtocol::Grpc => tonic::Status::unimplemented("unknown service or method").into_http(),
        CallProtocol::Json | CallProtocol::Peer => gateway::not_found(),
    }
}

/// Keeps the memory of a large response reserved until its body is sent or the client has disconnected.
fn hold_permit(mut response: Response) -> Response {
    let Some(room) = response.extensions_mut().remove::<BudgetPermit>() else { return response };
    response.map(|body| {
        // The connection buffers a whole message, and drops its parts as they are sent.
        Body::new(body.map_frame(move |frame| {
            frame.map_data(|data| Bytes::from_owner(BudgetedChunk { data, _room: room.clone() }))
        }))
    })
}

/// A chunk of a large response that holds the response's permit until the connection drops the chunk.
struct BudgetedChunk {
    data: Bytes,
    _room: BudgetPermit,
}

impl AsRef<[u8]> for BudgetedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

async fn health(State(api): State<ApiServer>) -> Response {
    let alarms = api.engine.alarms().list(AlarmType::None);
    let answer = |status, health, reason: String| {
        let body = serde_json::json!({ "health": health, "reason": reason });
        (status, [(header::CONTENT_TYPE, "application/json")], body.to_string()).into_response()
    };
    match alarms.first() {
        Some(alarm) => {
            answer(StatusCode::SERVICE_UNAVAILABLE, "false", format!("ALARM {}", alarm.alarm().as_str_name()))
        }
        // etcd uses the same reason (`checkLeader` in api/etcdhttp/health.go).
        None if api.engine.leader() == 0 => {
            answer(StatusCode::SERVICE_UNAVAILABLE, "false", "RAFT NO LEADER".to_owned())
        }
        None => answer(StatusCode::OK, "true", String::new()),
    }
}

/// Serves `/readyz` like etcd, which checks that reads work and that there is no `CORRUPT` alarm
/// (`installReadyzEndpoints` in `api/etcdhttp/health.go`).
async fn ready(State(api): State<ApiServer>) -> Response {
    let failed = |check: &str| {
        (StatusCode::SERVICE_UNAVAILABLE, format!("[-]{check} failed: reason withheld\nreadyz check failed\n"))
            .into_response()
    };
    if !api.engine.alarms().list(AlarmType::Corrupt).is_empty() {
        return failed("data_corruption");
    }
    if api.engine.leader() == 0 { failed("linearizable_read") } else { "ok".into_response() }
}

async fn version() -> impl IntoResponse {
    let server = VERSION.to_string();
    let cluster = format!("{}.{}.0", VERSION.major, VERSION.minor);
    let body = serde_json::json!({ "etcdserver": server, "etcdcluster": cluster, "storage": cluster });
    ([(header::CONTENT_TYPE, "application/json")], body.to_string())
}

/// Serves the metrics under etcd's names, so that existing alerts and dashboards keep working.
async fn metrics(State(api): State<ApiServer>) -> impl IntoResponse {
    let engine = &api.engine;
    let size = engine.size();
    let counts = engine.watch_hub().counts();
    let commits = engine.commit_metrics();
    let count = |counter: &std::sync::atomic::AtomicU64| counter.load(std::sync::atomic::Ordering::Relaxed);
    let requests = count(&commits.requests);
    let failed = count(&commits.failed);

    let mut text = String::new();
    let revision = engine.header().revision.unsigned_abs();
    let keys = engine.key_count() as u64;
    for (kind, name, value) in [
        ("gauge", "etcd_server_has_leader", u64::from(engine.leader() != 0)),
        ("gauge", "etcd_server_is_leader", u64::from(engine.is_leader())),
        ("gauge", "etcd_mvcc_db_total_size_in_bytes", size.total),
        ("gauge", "etcd_mvcc_db_total_size_in_use_in_bytes", size.in_use),
        ("gauge", "etcd_server_quota_backend_bytes", engine.quota().unwrap_or_default()),
        ("gauge", "etcd_debugging_auth_revision", engine.auth_table().revision),
        ("gauge", "etcd_debugging_mvcc_current_revision", revision),
        ("gauge", "etcd_debugging_mvcc_compact_revision", engine.compact_revision().max(0).unsigned_abs()),
        ("gauge", "etcd_debugging_mvcc_keys_total", keys),
        ("gauge", "etcd_debugging_mvcc_watcher_total", counts.watches as u64),
        ("gauge", "etcd_debugging_mvcc_watch_stream_total", counts.streams as u64),
        ("gauge", "etcd_server_proposals_committed_total", requests.saturating_sub(failed)),
        ("counter", "etcd_server_proposals_failed_total", failed),
        ("gauge", "etcd_server_proposals_pending", 0),
    ] {
        let _ = writeln!(text, "# TYPE {name} {kind}\n{name} {value}");
    }

    let CommitHistogram { buckets, sum_seconds: sum } = commits.histogram();
    for name in ["etcd_disk_wal_fsync_duration_seconds", "etcd_disk_backend_commit_duration_seconds"] {
        let _ = writeln!(text, "# TYPE {name} histogram");
        for CommitBucket { max_seconds, count } in &buckets {
            let end = max_seconds.map_or_else(|| "+Inf".to_owned(), |end| end.to_string());
            let _ = writeln!(text, "{name}_bucket{{le=\"{end}\"}} {count}");
        }
        let all = buckets.last().map_or(0, |bucket| bucket.count);
        let _ = writeln!(text, "{name}_sum {sum}\n{name}_count {all}");
    }

    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text)
}
