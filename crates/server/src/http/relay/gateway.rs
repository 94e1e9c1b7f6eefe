//! Filters the HTTP/1 requests of clients without a certificate, on their way to etcd's JSON gateway.
//!
//! These requests cannot be forwarded unchanged. The gateway turns them into gRPC calls to one of etcd's own listeners,
//! which it picks at random, and on a TLS listener it presents the server's certificate. etcd treats that certificate
//! as a login unless the request had a valid `Accept` header (see `AuthInfoFromTLS` in etcd's `server/auth/store.go`).
//! This module therefore sets the header on every request. It rejects WebSocket requests, because etcd drops their
//! headers.
//!
//! It also rejects requests from web pages, and hides the endpoints that ignore etcd's users, such as `/debug` and
//! `/v2`.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, ORIGIN, TRANSFER_ENCODING, UPGRADE};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::DuplexStream;
use tokio::net::UnixStream;
use tokio::sync::Mutex;

use crate::http::relay::discovery::MemberListRewriter;

/// How long a connection may wait for the headers of its next request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const API_PREFIXES: [&str; 3] = ["/v3/", "/v3beta/", "/v3alpha/"];
const PUBLIC_PATHS: [&str; 5] = ["/version", "/health", "/livez", "/readyz", "/metrics"];
/// The prefixes of the paths that run a single health check, such as `/readyz/linearizable_read`.
const HEALTH_CHECK_PREFIXES: [&str; 2] = ["/livez/", "/readyz/"];
/// The ends of the paths whose response is a stream with one JSON object per line.
const EVENT_STREAMS: [&str; 2] = ["/watch", "/election/observe"];
const MEMBER_LIST_PATH: &str = "/cluster/member/list";
const MAX_MEMBER_LIST_BYTES: usize = 1 << 20;

/// The reason why a request is not forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rejection {
    UnknownPath,
    FromWebPage,
    WebSocket,
}

impl Rejection {
    fn of<B>(request: &Request<B>) -> Option<Self> {
        let path = request.uri().path();
        let headers = request.headers();
        let is_websocket = |protocol: &HeaderValue| protocol.as_bytes().eq_ignore_ascii_case(b"websocket");
        if headers.get_all(UPGRADE).iter().any(is_websocket) {
            Some(Self::WebSocket)
        } else if headers.contains_key(ORIGIN) {
            // etcd allows every origin, so any website could otherwise use an open URL through a visitor's browser.
            Some(Self::FromWebPage)
        } else if is_served_path(path) {
            None
        } else {
            Some(Self::UnknownPath)
        }
    }

    /// Returns a response in the format of the gateway's own errors, which includes a gRPC status code.
    fn into_response(self) -> Response<Body> {
        let (status, code, message) = match self {
            Self::UnknownPath => {
                (StatusCode::NOT_FOUND, 5, "this URL serves only /v3/, /version, /health, /livez, /readyz and /metrics")
            }
            Self::FromWebPage => (StatusCode::FORBIDDEN, 7, "this URL does not accept requests with an Origin header"),
            Self::WebSocket => (StatusCode::NOT_IMPLEMENTED, 12, "this URL does not support WebSockets; use POST"),
        };
        let body = serde_json::json!({"error": message, "code": code, "message": message});
        let mut response = Response::new(Body::from(body.to_string()));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        response
    }
}

fn is_served_path(path: &str) -> bool {
    let is_check_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    PUBLIC_PATHS.contains(&path)
        || API_PREFIXES.iter().any(|prefix| path.starts_with(prefix))
        || HEALTH_CHECK_PREFIXES.iter().any(|prefix| path.strip_prefix(prefix).is_some_and(is_check_name))
}

/// Forwards the requests from `client` to `etcd` until either side closes its connection.
pub(super) async fn serve(client: DuplexStream, etcd: UnixStream, members: Arc<MemberListRewriter>) {
    let Ok((sender, upstream)) = handshake(TokioIo::new(etcd)).await else { return };
    let sender = Arc::new(Mutex::new(sender));
    let service = service_fn(move |request| forward(request, sender.clone(), members.clone()));
    let served = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .serve_connection(TokioIo::new(client), service);
    let mut served = pin!(served);
    // Ignore errors, because they only affect this client.
    tokio::select! {
        _ = &mut served => return,
        _ = upstream => served.as_mut().graceful_shutdown(),
    }
    let _ = served.await;
}

async fn forward(
    mut request: Request<Incoming>,
    sender: Arc<Mutex<SendRequest<Incoming>>>,
    members: Arc<MemberListRewriter>,
) -> Result<Response<Body>, axum::BoxError> {
    if let Some(rejection) = Rejection::of(&request) {
        return Ok(rejection.into_response());
    }

    let is_event_stream = EVENT_STREAMS.iter().any(|end| request.uri().path().ends_with(end));
    let is_member_list = request.uri().path().ends_with(MEMBER_LIST_PATH);

    let headers = request.headers_mut();
    // Replace any existing value, because the gateway drops a value that is not printable ASCII.
    headers.insert(ACCEPT, HeaderValue::from_static("*/*"));
    // hyper derives the framing from the body, so etcd cannot mistake a part of the body for another request.
    for name in [CONTENT_LENGTH, TRANSFER_ENCODING, UPGRADE] {
        headers.remove(name);
    }

    let mut sender = sender.lock().await;
    sender.ready().await?;
    let response = sender.send_request(request).await?.map(Body::new);

    if is_member_list {
        let (mut head, body) = response.into_parts();
        let body = axum::body::to_bytes(body, MAX_MEMBER_LIST_BYTES).await?;
        head.headers.remove(CONTENT_LENGTH);
        head.headers.remove(TRANSFER_ENCODING);
        return Ok(Response::from_parts(head, members.rewrite_json(&body).map_or(body, Bytes::from).into()));
    }

    Ok(if is_event_stream { response.map(one_chunk_per_line) } else { response })
}

/// Regroups a body so that each line is one HTTP chunk. Some clients, such as etcd3gw, parse every chunk of a watch on
/// its own, and hyper would split a large event into several chunks.
fn one_chunk_per_line(body: Body) -> Body {
    let next_line = |(mut chunks, mut buffer): (axum::body::BodyDataStream, BytesMut)| async move {
        let mut searched = 0;
        let length = loop {
            if let Some(position) = buffer[searched..].iter().position(|byte| *byte == b'\n') {
                break searched + position + 1;
            }
            searched = buffer.len();
            match chunks.next().await.transpose()? {
                Some(chunk) => buffer.extend_from_slice(&chunk),
                None => break buffer.len(),
            }
        };
        let line: Bytes = buffer.split_to(length).freeze();
        Ok::<_, axum::Error>((!line.is_empty()).then_some((line, (chunks, buffer))))
    };
    Body::from_stream(futures_util::stream::try_unfold((body.into_data_stream(), BytesMut::new()), next_line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_health_checks_are_served() {
        for path in ["/readyz", "/readyz/linearizable_read", "/livez/serializable_read"] {
            assert!(is_served_path(path), "{path}");
        }
        for path in ["/readyzz", "/readyz/../debug/vars", "/livez/%2e%2e", "/debug/vars"] {
            assert!(!is_served_path(path), "{path}");
        }
    }

    #[tokio::test]
    async fn each_line_of_a_stream_becomes_one_chunk() {
        let parts = ["{a", "", "b}\n{c}\n{", "d}", "\n{error}"].map(Ok::<_, axum::Error>);
        let body = one_chunk_per_line(Body::from_stream(futures_util::stream::iter(parts)));
        let chunks: Vec<Bytes> = body.into_data_stream().map(Result::unwrap).collect().await;
        assert_eq!(chunks, ["{ab}\n", "{c}\n", "{d}\n", "{error}"]);
    }
}
