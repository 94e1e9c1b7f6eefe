//! Classifies a request on the client port by its path and headers, before its body is read.

use axum::http::{HeaderMap, header};
use axum::response::Response;
use tonic::Status;

use super::budget::CallKind;
use super::gateway;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallProtocol {
    Grpc,
    /// The JSON gateway, and plain HTTP routes such as `/health`.
    Json,
    /// The routes below `/quorate/`, which servers of a shared database call on each other. They limit their own
    /// bodies.
    Peer,
}

/// The protocol and the kind of a call, which determine its limits and the format of its errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallInfo {
    pub protocol: CallProtocol,
    pub kind: CallKind,
}

impl CallInfo {
    /// Classifies a request. The path takes precedence over the content type, because the router also chooses the
    /// handler by path alone.
    pub fn of(path: &str, headers: &HeaderMap) -> Self {
        let (protocol, kind) = if let Some(method) = path.strip_prefix("/etcdserverpb.") {
            let kind = match method {
                "Watch/Watch" | "Lease/LeaseKeepAlive" => CallKind::Stream,
                "Maintenance/Snapshot" => CallKind::Snapshot,
                _ => CallKind::Unary,
            };
            (CallProtocol::Grpc, kind)
        } else if let Some(method) = path.strip_prefix("/v3lockpb.").or_else(|| path.strip_prefix("/v3electionpb.")) {
            let kind = match method {
                "Lock/Lock" | "Election/Campaign" => CallKind::Waiting,
                "Election/Observe" => CallKind::Stream,
                _ => CallKind::Unary,
            };
            (CallProtocol::Grpc, kind)
        } else if let Some(method) = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/")) {
            let kind = match method {
                "watch" | "lease/keepalive" | "election/observe" => CallKind::Stream,
                "lock/lock" | "election/campaign" => CallKind::Waiting,
                "maintenance/snapshot" => CallKind::Snapshot,
                _ => CallKind::Unary,
            };
            (CallProtocol::Json, kind)
        } else if path.starts_with("/quorate/") {
            (CallProtocol::Peer, CallKind::Unary)
        } else if path.starts_with("/grpc.") || has_grpc_content_type(headers) {
            // The client of an unknown service may never end its request, so the server must not wait for the whole
            // body.
            (CallProtocol::Grpc, CallKind::Stream)
        } else {
            (CallProtocol::Json, CallKind::Unary)
        };

        Self { protocol, kind }
    }

    /// Returns the response that rejects this call, in the form that its client expects.
    pub fn reject(self, status: Status) -> Response {
        match (self.protocol, self.kind) {
            (CallProtocol::Grpc, _) => status.into_http(),
            (CallProtocol::Json | CallProtocol::Peer, CallKind::Unary | CallKind::Waiting) => {
                gateway::error_response(&status)
            }
            (CallProtocol::Json | CallProtocol::Peer, _) => gateway::stream_error_response(&status),
        }
    }
}

fn has_grpc_content_type(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

#[cfg(test)]
mod tests {
    use super::CallKind::{Snapshot, Stream, Unary, Waiting};
    use super::CallProtocol::{Grpc, Json, Peer};
    use super::*;

    #[test]
    fn content_type_cannot_exempt_a_request_from_the_limits_of_its_path() {
        for (path, content_type, protocol, kind) in [
            ("/etcdserverpb.KV/Txn", "application/json", Grpc, Unary),
            ("/etcdserverpb.Watch/Watch", "application/grpc", Grpc, Stream),
            ("/etcdserverpb.Maintenance/Snapshot", "application/grpc", Grpc, Snapshot),
            ("/grpc.health.v1.Health/Watch", "text/plain", Grpc, Stream),
            ("/v3lockpb.Lock/Lock", "application/grpc+proto", Grpc, Waiting),
            ("/v3/election/campaign", "application/json", Json, Waiting),
            ("/unknown.Service/Method", "application/grpc+proto", Grpc, Stream),
            ("/v3/kv/txn", "application/grpc", Json, Unary),
            ("/v3beta/lease/keepalive", "application/json", Json, Stream),
            ("/quorate/forward", "application/octet-stream", Peer, Unary),
            ("/health", "", Json, Unary),
        ] {
            let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, content_type.parse().unwrap())]);
            assert_eq!(CallInfo::of(path, &headers), CallInfo { protocol, kind }, "{path}");
        }
    }
}
