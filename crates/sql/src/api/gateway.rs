//! Serves the etcd API as JSON below `/v3/`.
//!
//! Like etcd's gateway (`server/embed/serve.go`, grpc-gateway), it uses protobuf's JSON mapping with the field names
//! from the `.proto` file.

use std::sync::OnceLock;

use axum::Extension;
use axum::body::{Body, BodyDataStream, Bytes};
use axum::extract::DefaultBodyLimit;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, post};
use bytes::BytesMut;
use futures_util::{Stream, StreamExt as _, stream};
use prost::Message;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions};
use tonic::{Code, Request, Status};

use super::ApiServer;
use super::budget::CallReservation;
use super::credentials::{Credentials, gateway_request};
use super::proto::auth_server::Auth;
use super::proto::cluster_server::Cluster;
use super::proto::kv_server::Kv;
use super::proto::lease_server::Lease;
use super::proto::maintenance_server::Maintenance;
use super::proto::v3electionpb::election_server::Election;
use super::proto::v3lockpb::lock_server::Lock;
use super::proto::{self, DESCRIPTORS};
use super::request_size::{ElementCounter, ObjectSplitter};

/// A message in JSON may be this many times as long as in protobuf, because base64 and field names need more space.
const JSON_SIZE_FACTOR: usize = 2;
/// A request in JSON needs memory for its text and for the decoded message.
const JSON_MEMORY_FACTOR: usize = 2;

fn descriptor_pool() -> Option<&'static DescriptorPool> {
    static POOL: OnceLock<Option<DescriptorPool>> = OnceLock::new();
    POOL.get_or_init(|| DescriptorPool::decode(DESCRIPTORS).ok()).as_ref()
}

fn descriptor(name: &str) -> Result<MessageDescriptor, Status> {
    let in_package = |package| descriptor_pool()?.get_message_by_name(&format!("{package}.{name}"));
    let found = ["etcdserverpb", "v3lockpb", "v3electionpb"].into_iter().find_map(in_package);
    found.ok_or_else(|| Status::internal("quorate: unknown message"))
}

fn invalid_argument(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}

/// Returns the error that etcd's clients get for an oversized message. Some of them recognise it by its text.
pub fn too_large(length: usize, limit: usize) -> Status {
    Status::resource_exhausted(format!("grpc: received message larger than max ({length} vs. {limit})"))
}

/// Reserves the memory for a JSON message of which `length` bytes have arrived.
pub fn reserve_json_memory(
    length: usize,
    max_message_bytes: usize,
    reservation: &CallReservation,
) -> Result<(), Status> {
    let limit = max_message_bytes.saturating_mul(JSON_SIZE_FACTOR);
    if length > limit {
        return Err(too_large(length, limit));
    }
    Ok(reservation.grow_to(length * JSON_MEMORY_FACTOR)?)
}

/// Decodes the requests of one call within the server's limits.
struct RequestDecoder {
    /// The name of the message, without its package.
    name: &'static str,
    max_txn_ops: usize,
    reservation: CallReservation,
}

impl RequestDecoder {
    fn new(api: &ApiServer, name: &'static str, reservation: CallReservation) -> Self {
        Self { name, max_txn_ops: api.limits.txn_operations, reservation }
    }

    fn decode<T: Message + Default>(&self, text: &[u8]) -> Result<T, Status> {
        if matches!(text.trim_ascii(), b"" | b"null") {
            return Ok(T::default());
        }
        let descriptor = descriptor(self.name)?;
        let element_bytes = ElementCounter::new(self.max_txn_ops).measure_json(descriptor.clone(), text)?;
        self.reservation.grow_to(text.len() * JSON_MEMORY_FACTOR + element_bytes)?;
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let mut parser = serde_json::Deserializer::from_slice(text);
        let encoded = DynamicMessage::deserialize_with_options(descriptor, &mut parser, &options)
            .map_err(invalid_argument)?
            .encode_to_vec();
        parser.end().map_err(invalid_argument)?;
        T::decode(Bytes::from(encoded)).map_err(invalid_argument)
    }
}

/// Appends a message to `text` as JSON.
fn write_json(text: &mut Vec<u8>, name: &str, message: impl Message) -> Result<(), Status> {
    let internal = |error: &dyn std::fmt::Display| Status::internal(error.to_string());
    let encoded = Bytes::from(message.encode_to_vec());
    drop(message);
    let read = DynamicMessage::decode(descriptor(name)?, encoded).map_err(|error| internal(&error))?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    read.serialize_with_options(&mut serde_json::Serializer::new(text), &options).map_err(|error| internal(&error))
}

/// Returns the HTTP status and the JSON body for a gRPC error.
fn to_http_error(status: &Status) -> (StatusCode, serde_json::Value) {
    let http = match status.code() {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Cancelled => StatusCode::from_u16(499).unwrap_or(StatusCode::BAD_REQUEST),
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    };
    (http, serde_json::json!({ "code": status.code() as i32, "message": status.message() }))
}

fn json_response(status: StatusCode, body: impl Into<Body>) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], body.into()).into_response()
}

/// Returns the response of a unary call that failed.
pub fn error_response(status: &Status) -> Response {
    let (http, body) = to_http_error(status);
    json_response(http, body.to_string())
}

/// Returns etcd's response to an unknown path.
#[must_use]
pub fn not_found() -> Response {
    error_response(&Status::not_found("Not Found"))
}

/// Returns the line that ends a stream with an error.
pub fn error_line(status: &Status) -> String {
    serde_json::json!({ "error": to_http_error(status).1 }).to_string() + "\n"
}

/// Returns the response of a stream that fails before its first message.
pub fn stream_error_response(status: &Status) -> Response {
    json_response(to_http_error(status).0, error_line(status))
}

async fn wrong_method(headers: HeaderMap) -> Response {
    let is_websocket = headers.get(header::UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"));
    error_response(&Status::unimplemented(if is_websocket {
        "quorate: this datastore does not support WebSocket connections; send a POST request to the same path, or migrate to etcd: \
         quorate datastore migrate --to etcd"
    } else {
        "Method Not Allowed"
    }))
}

/// Serves a unary call by decoding its JSON request, calling `act`, and encoding the response.
async fn unary<Q: Message + Default, A: Message>(
    decoder: RequestDecoder,
    response_name: &str,
    headers: HeaderMap,
    body: Bytes,
    act: impl AsyncFnOnce(Request<Q>) -> Result<tonic::Response<A>, Status>,
) -> Response {
    let done = async {
        let request = decoder.decode(&body)?;
        drop(body);
        let (_, message, extensions) = act(gateway_request(&headers, request)).await?.into_parts();
        let mut text = Vec::new();
        write_json(&mut text, response_name, message)?;
        Ok((text, extensions))
    };
    match done.await {
        Ok((text, extensions)) => {
            let mut response = json_response(StatusCode::OK, text);
            response.extensions_mut().extend(extensions);
            response
        }
        Err(status) => error_response(&status),
    }
}

/// Reads the messages of a body that may contain several and may stay open.
struct MessageReader {
    decoder: RequestDecoder,
    max_message_bytes: usize,
    chunks: BodyDataStream,
    buffer: BytesMut,
    splitter: ObjectSplitter,
}

impl MessageReader {
    async fn next<Q: Message + Default>(&mut self) -> Result<Option<Q>, Status> {
        loop {
            let end = self.splitter.next_end(&self.buffer)?;
            reserve_json_memory(end.unwrap_or(self.buffer.len()), self.max_message_bytes, &self.decoder.reservation)?;
            if let Some(end) = end {
                return self.decoder.decode(&self.buffer.split_to(end)).map(Some);
            }
            let Some(Ok(chunk)) = self.chunks.next().await else { return Ok(None) };
            self.buffer.extend_from_slice(&chunk);
        }
    }
}

/// Returns the messages in a request body as a stream, which ends after its first error.
fn request_stream<Q: Message + Default>(
    decoder: RequestDecoder,
    body: Body,
    max_message_bytes: usize,
) -> impl Stream<Item = Result<Q, Status>> + Send {
    let chunks = body.into_data_stream();
    let buffer = BytesMut::new();
    let splitter = ObjectSplitter::default();
    let reader = MessageReader { decoder, max_message_bytes, chunks, buffer, splitter };
    stream::try_unfold(reader, |mut reader| async move { Ok(reader.next().await?.map(|message| (message, reader))) })
}

/// Sends each response of a stream as a line `{"result":…}`. An error sets the HTTP status only if it comes before the
/// first response.
async fn streaming_response<A: Message + 'static>(
    name: &'static str,
    answers: impl Stream<Item = Result<A, Status>> + Send + 'static,
) -> Response {
    let mut lines = Box::pin(answers.map(move |answer| {
        let mut line = b"{\"result\":".to_vec();
        write_json(&mut line, name, answer?)?;
        line.extend_from_slice(b"}\n");
        Ok::<_, Status>(line)
    }));
    let first = match lines.next().await {
        Some(Err(status)) => return stream_error_response(&status),
        first => first,
    };
    let line = |line: Result<Vec<u8>, Status>| {
        Ok::<_, std::convert::Infallible>(line.unwrap_or_else(|status| error_line(&status).into_bytes()))
    };
    json_response(StatusCode::OK, Body::from_stream(stream::iter(first).chain(lines).map(line)))
}

/// Returns the gateway's routes. `most` is the size limit of a gRPC message. The routes expect a `CallReservation` in
/// each request, which `admission` adds.
pub fn routes(api: &ApiServer, most: usize) -> axum::Router {
    let mut router = axum::Router::new();
    for (path, method) in unary_routes(api).into_iter().chain(stream_routes(api, most)) {
        let method = method.fallback(wrong_method);
        router = router.route(&format!("/v3/{path}"), method.clone()).route(&format!("/v3beta/{path}"), method);
    }
    // `admission` has already limited the body, and reports an oversized one in the gateway's format.
    router.layer(DefaultBodyLimit::disable())
}

fn unary_routes(api: &ApiServer) -> Vec<(&'static str, MethodRouter)> {
    macro_rules! unary {
        ($request:literal, $response:literal, $service:ident :: $method:ident) => {{
            let api = api.clone();
            post(
                move |Extension(reservation): Extension<CallReservation>, headers: HeaderMap, body: Bytes| async move {
                    let decoder = RequestDecoder::new(&api, $request, reservation);
                    unary(decoder, $response, headers, body, async |request| $service::$method(&api, request).await)
                        .await
                },
            )
        }};
    }

    vec![
        ("kv/range", unary!("RangeRequest", "RangeResponse", Kv::range)),
        ("kv/put", unary!("PutRequest", "PutResponse", Kv::put)),
        ("kv/deleterange", unary!("DeleteRangeRequest", "DeleteRangeResponse", Kv::delete_range)),
        ("kv/txn", unary!("TxnRequest", "TxnResponse", Kv::txn)),
        ("kv/compaction", unary!("CompactionRequest", "CompactionResponse", Kv::compact)),
        ("lease/grant", unary!("LeaseGrantRequest", "LeaseGrantResponse", Lease::lease_grant)),
        ("lease/revoke", unary!("LeaseRevokeRequest", "LeaseRevokeResponse", Lease::lease_revoke)),
        ("kv/lease/revoke", unary!("LeaseRevokeRequest", "LeaseRevokeResponse", Lease::lease_revoke)),
        ("lease/timetolive", unary!("LeaseTimeToLiveRequest", "LeaseTimeToLiveResponse", Lease::lease_time_to_live)),
        ("kv/lease/timetolive", unary!("LeaseTimeToLiveRequest", "LeaseTimeToLiveResponse", Lease::lease_time_to_live)),
        ("lease/leases", unary!("LeaseLeasesRequest", "LeaseLeasesResponse", Lease::lease_leases)),
        ("kv/lease/leases", unary!("LeaseLeasesRequest", "LeaseLeasesResponse", Lease::lease_leases)),
        ("cluster/member/add", unary!("MemberAddRequest", "MemberAddResponse", Cluster::member_add)),
        ("cluster/member/remove", unary!("MemberRemoveRequest", "MemberRemoveResponse", Cluster::member_remove)),
        ("cluster/member/update", unary!("MemberUpdateRequest", "MemberUpdateResponse", Cluster::member_update)),
        ("cluster/member/list", unary!("MemberListRequest", "MemberListResponse", Cluster::member_list)),
        ("cluster/member/promote", unary!("MemberPromoteRequest", "MemberPromoteResponse", Cluster::member_promote)),
        ("maintenance/alarm", unary!("AlarmRequest", "AlarmResponse", Maintenance::alarm)),
        ("maintenance/status", unary!("StatusRequest", "StatusResponse", Maintenance::status)),
        ("maintenance/defragment", unary!("DefragmentRequest", "DefragmentResponse", Maintenance::defragment)),
        ("maintenance/hash", unary!("HashRequest", "HashResponse", Maintenance::hash)),
        ("maintenance/hashkv", unary!("HashKVRequest", "HashKVResponse", Maintenance::hash_kv)),
        (
            "maintenance/transfer-leadership",
            unary!("MoveLeaderRequest", "MoveLeaderResponse", Maintenance::move_leader),
        ),
        ("maintenance/downgrade", unary!("DowngradeRequest", "DowngradeResponse", Maintenance::downgrade)),
        ("auth/status", unary!("AuthStatusRequest", "AuthStatusResponse", Auth::auth_status)),
        ("auth/enable", unary!("AuthEnableRequest", "AuthEnableResponse", Auth::auth_enable)),
        ("auth/disable", unary!("AuthDisableRequest", "AuthDisableResponse", Auth::auth_disable)),
        ("auth/authenticate", unary!("AuthenticateRequest", "AuthenticateResponse", Auth::authenticate)),
        ("auth/user/add", unary!("AuthUserAddRequest", "AuthUserAddResponse", Auth::user_add)),
        ("auth/user/get", unary!("AuthUserGetRequest", "AuthUserGetResponse", Auth::user_get)),
        ("auth/user/list", unary!("AuthUserListRequest", "AuthUserListResponse", Auth::user_list)),
        ("auth/user/delete", unary!("AuthUserDeleteRequest", "AuthUserDeleteResponse", Auth::user_delete)),
        (
            "auth/user/changepw",
            unary!("AuthUserChangePasswordRequest", "AuthUserChangePasswordResponse", Auth::user_change_password),
        ),
        ("auth/user/grant", unary!("AuthUserGrantRoleRequest", "AuthUserGrantRoleResponse", Auth::user_grant_role)),
        ("auth/user/revoke", unary!("AuthUserRevokeRoleRequest", "AuthUserRevokeRoleResponse", Auth::user_revoke_role)),
        ("auth/role/add", unary!("AuthRoleAddRequest", "AuthRoleAddResponse", Auth::role_add)),
        ("auth/role/get", unary!("AuthRoleGetRequest", "AuthRoleGetResponse", Auth::role_get)),
        ("auth/role/list", unary!("AuthRoleListRequest", "AuthRoleListResponse", Auth::role_list)),
        ("auth/role/delete", unary!("AuthRoleDeleteRequest", "AuthRoleDeleteResponse", Auth::role_delete)),
        (
            "auth/role/grant",
            unary!("AuthRoleGrantPermissionRequest", "AuthRoleGrantPermissionResponse", Auth::role_grant_permission),
        ),
        (
            "auth/role/revoke",
            unary!("AuthRoleRevokePermissionRequest", "AuthRoleRevokePermissionResponse", Auth::role_revoke_permission),
        ),
        ("lock/lock", unary!("LockRequest", "LockResponse", Lock::lock)),
        ("lock/unlock", unary!("UnlockRequest", "UnlockResponse", Lock::unlock)),
        ("election/campaign", unary!("CampaignRequest", "CampaignResponse", Election::campaign)),
        ("election/proclaim", unary!("ProclaimRequest", "ProclaimResponse", Election::proclaim)),
        ("election/leader", unary!("LeaderRequest", "LeaderResponse", Election::leader)),
        ("election/resign", unary!("ResignRequest", "ResignResponse", Election::resign)),
    ]
}

fn stream_routes(api: &ApiServer, most: usize) -> Vec<(&'static str, MethodRouter)> {
    let watch = {
        let api = api.clone();
        post(move |Extension(reservation): Extension<CallReservation>, headers: HeaderMap, body: Body| async move {
            let decoder = RequestDecoder::new(&api, "WatchRequest", reservation);
            let credentials = Credentials::of(&gateway_request(&headers, ()));
            streaming_response("WatchResponse", api.serve_watches(credentials, request_stream(decoder, body, most)))
                .await
        })
    };

    let keep_alive = {
        let api = api.clone();
        post(move |Extension(reservation): Extension<CallReservation>, headers: HeaderMap, body: Body| async move {
            let decoder = RequestDecoder::new(&api, "LeaseKeepAliveRequest", reservation);
            let credentials = Credentials::of(&gateway_request(&headers, ()));
            streaming_response(
                "LeaseKeepAliveResponse",
                api.keep_alive(credentials, request_stream(decoder, body, most)),
            )
            .await
        })
    };

    let snapshot = {
        let api = api.clone();
        post(move |headers: HeaderMap| async move {
            match Maintenance::snapshot(&api, gateway_request(&headers, proto::SnapshotRequest {})).await {
                Ok(parts) => streaming_response("SnapshotResponse", parts.into_inner()).await,
                Err(status) => stream_error_response(&status),
            }
        })
    };

    let observe = {
        let api = api.clone();
        post(move |Extension(reservation): Extension<CallReservation>, headers: HeaderMap, body: Body| async move {
            let decoder = RequestDecoder::new(&api, "LeaderRequest", reservation);
            let observed = async {
                let request = Box::pin(request_stream(decoder, body, most)).next().await.transpose()?;
                Election::observe(&api, gateway_request(&headers, request.unwrap_or_default())).await
            };
            match observed.await {
                Ok(leaders) => streaming_response("LeaderResponse", leaders.into_inner()).await,
                Err(status) => stream_error_response(&status),
            }
        })
    };

    vec![
        ("watch", watch),
        ("lease/keepalive", keep_alive),
        ("maintenance/snapshot", snapshot),
        ("election/observe", observe),
    ]
}
