//! The same API in JSON, below `/v3/`: protobuf's JSON mapping, with names as in the .proto, as etcd's gateway writes it
//! (`server/embed/serve.go`, grpc-gateway).

use std::sync::OnceLock;

use axum::body::{Body, Bytes};
use axum::extract::DefaultBodyLimit;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, post};
use futures_util::{Stream, StreamExt as _, stream};
use prost::Message;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions};
use tonic::{Code, Request, Status};

use super::Api;
use super::proto::auth_server::Auth;
use super::proto::cluster_server::Cluster;
use super::proto::kv_server::Kv;
use super::proto::lease_server::Lease;
use super::proto::maintenance_server::Maintenance;
use super::proto::{self, DESCRIPTORS};

fn pool() -> Option<&'static DescriptorPool> {
    static POOL: OnceLock<Option<DescriptorPool>> = OnceLock::new();
    POOL.get_or_init(|| DescriptorPool::decode(DESCRIPTORS).ok()).as_ref()
}

fn descriptor(name: &str) -> Result<MessageDescriptor, Status> {
    let found = pool().and_then(|pool| pool.get_message_by_name(&format!("etcdserverpb.{name}")));
    found.ok_or_else(|| Status::internal("quorate: unknown message"))
}

fn unreadable(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}

/// The message that a JSON value means.
fn message<T: Message + Default>(name: &str, value: &serde_json::Value) -> Result<T, Status> {
    if value.is_null() {
        return Ok(T::default());
    }
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let read = DynamicMessage::deserialize_with_options(descriptor(name)?, value, &options).map_err(unreadable)?;
    T::decode(read.encode_to_vec().as_slice()).map_err(unreadable)
}

/// A message as JSON.
fn json(name: &str, message: &impl Message) -> Result<serde_json::Value, Status> {
    let internal = |error: &dyn std::fmt::Display| Status::internal(error.to_string());
    let read = DynamicMessage::decode(descriptor(name)?, message.encode_to_vec().as_slice())
        .map_err(|error| internal(&error))?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    read.serialize_with_options(serde_json::value::Serializer, &options).map_err(|error| internal(&error))
}

fn error(status: &Status) -> (StatusCode, serde_json::Value) {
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

fn answer(status: StatusCode, body: impl Into<Body>) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], body.into()).into_response()
}

pub fn failure(status: &Status) -> Response {
    let (http, body) = error(status);
    answer(http, body.to_string())
}

/// As etcd answers an unknown path.
#[must_use]
pub fn not_found() -> Response {
    failure(&Status::not_found("Not Found"))
}

async fn wrong_method() -> Response {
    failure(&Status::unimplemented("Method Not Allowed"))
}

/// One message in, one out.
async fn unary<Q: Message + Default, A: Message>(
    names: (&str, &str),
    body: Bytes,
    act: impl AsyncFnOnce(Request<Q>) -> Result<tonic::Response<A>, Status>,
) -> Response {
    let done = async {
        let is_empty = body.iter().all(u8::is_ascii_whitespace);
        let value =
            if is_empty { serde_json::Value::Null } else { serde_json::from_slice(&body).map_err(unreadable)? };
        let (_, message, extensions) = act(Request::new(message(names.0, &value)?)).await?.into_parts();
        Ok((json(names.1, &message)?, extensions))
    };
    match done.await {
        Ok((body, extensions)) => {
            let mut response = answer(StatusCode::OK, body.to_string());
            response.extensions_mut().extend(extensions);
            response
        }
        Err(status) => failure(&status),
    }
}

/// The messages in a body, which may have several and may stay open.
fn messages<Q: Message + Default>(
    name: &'static str,
    body: Body,
    most: usize,
) -> impl Stream<Item = Result<Q, Status>> + Send {
    let parts = body.into_data_stream();
    stream::unfold((parts, Vec::new(), false), move |(mut parts, mut buffer, is_over)| async move {
        if is_over {
            return None;
        }
        loop {
            let mut values = serde_json::Deserializer::from_slice(&buffer).into_iter::<serde_json::Value>();
            match values.next() {
                Some(Ok(value)) => {
                    let used = values.byte_offset();
                    buffer.drain(..used);
                    return Some((message(name, &value), (parts, buffer, false)));
                }
                Some(Err(error)) if !error.is_eof() => return Some((Err(unreadable(error)), (parts, buffer, true))),
                _ => {}
            }
            if buffer.len() > most {
                return Some((Err(Status::resource_exhausted("the message is too large")), (parts, buffer, true)));
            }
            match parts.next().await {
                Some(Ok(part)) => buffer.extend_from_slice(&part),
                _ => return None,
            }
        }
    })
}

/// Answers one after the other, each a line `{"result":…}`. An error is the HTTP status only if it comes first.
async fn streamed<A: Message + 'static>(
    name: &'static str,
    answers: impl Stream<Item = Result<A, Status>> + Send + 'static,
) -> Response {
    let mut lines = Box::pin(answers.map(move |answer| match answer.and_then(|answer| json(name, &answer)) {
        Ok(value) => Ok(serde_json::json!({ "result": value }).to_string() + "\n"),
        Err(status) => Err(status),
    }));
    let first = match lines.next().await {
        Some(Err(status)) => {
            let (http, body) = error(&status);
            return answer(http, serde_json::json!({ "error": body }).to_string());
        }
        first => first,
    };
    let line = |line: Result<String, Status>| {
        let text = line.unwrap_or_else(|status| serde_json::json!({ "error": error(&status).1 }).to_string() + "\n");
        Ok::<_, std::convert::Infallible>(text)
    };
    answer(StatusCode::OK, Body::from_stream(stream::iter(first).chain(lines).map(line)))
}

pub fn routes(api: &Api, most: usize) -> axum::Router {
    macro_rules! unary {
        ($request:literal, $response:literal, $service:ident :: $method:ident) => {{
            let api = api.clone();
            post(move |body: Bytes| async move {
                unary(($request, $response), body, async |request| $service::$method(&api, request).await).await
            })
        }};
    }
    let watch = {
        let api = api.clone();
        post(move |body: Body| async move {
            streamed("WatchResponse", api.watch_all(messages("WatchRequest", body, most))).await
        })
    };
    let keep_alive = {
        let api = api.clone();
        post(move |body: Body| async move {
            streamed("LeaseKeepAliveResponse", api.keep_alive(messages("LeaseKeepAliveRequest", body, most))).await
        })
    };
    let snapshot = {
        let api = api.clone();
        post(move || async move {
            match api.snapshots() {
                Ok(parts) => streamed::<proto::SnapshotResponse>("SnapshotResponse", parts).await,
                Err(status) => failure(&status),
            }
        })
    };
    let paths: Vec<(&str, MethodRouter)> = vec![
        ("kv/range", unary!("RangeRequest", "RangeResponse", Kv::range)),
        ("kv/put", unary!("PutRequest", "PutResponse", Kv::put)),
        ("kv/deleterange", unary!("DeleteRangeRequest", "DeleteRangeResponse", Kv::delete_range)),
        ("kv/txn", unary!("TxnRequest", "TxnResponse", Kv::txn)),
        ("kv/compaction", unary!("CompactionRequest", "CompactionResponse", Kv::compact)),
        ("watch", watch),
        ("lease/grant", unary!("LeaseGrantRequest", "LeaseGrantResponse", Lease::lease_grant)),
        ("lease/revoke", unary!("LeaseRevokeRequest", "LeaseRevokeResponse", Lease::lease_revoke)),
        ("kv/lease/revoke", unary!("LeaseRevokeRequest", "LeaseRevokeResponse", Lease::lease_revoke)),
        ("lease/keepalive", keep_alive),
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
        ("maintenance/snapshot", snapshot),
        (
            "maintenance/transfer-leadership",
            unary!("MoveLeaderRequest", "MoveLeaderResponse", Maintenance::move_leader),
        ),
        ("maintenance/downgrade", unary!("DowngradeRequest", "DowngradeResponse", Maintenance::downgrade)),
        ("auth/status", unary!("AuthStatusRequest", "AuthStatusResponse", Auth::auth_status)),
    ];
    let mut router = axum::Router::new();
    for (path, method) in paths {
        let method = method.fallback(wrong_method);
        router = router.route(&format!("/v3/{path}"), method.clone()).route(&format!("/v3beta/{path}"), method);
    }
    // Base64 needs a third more, and JSON some names.
    router.layer(DefaultBodyLimit::max(most * 2))
}
