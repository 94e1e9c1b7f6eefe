//! Sends one HTTP request over an open connection and reads the response, with limits on time and size. Both the local
//! and the remote client use these functions.

use std::io;
use std::time::Duration;

use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::SendRequest;
use hyper::{Method, Request, Response, StatusCode};
use quorate_base::error::ErrorReport;
use serde::de::DeserializeOwned;

use crate::StreamEvent;

/// The maximum size of a buffered response, or of one line of a streamed response.
pub(super) const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// Receives the lines of a response. It is a trait object, so that the exchange is compiled once for all routes.
pub(super) type LineHandler<'a> = dyn FnMut(&[u8]) + Send + 'a;

/// The method, `Host` header and path of a request.
pub(super) struct RequestHead<'a> {
    pub(super) method: Method,
    pub(super) host: &'a str,
    pub(super) path: &'a str,
}

impl<'a> RequestHead<'a> {
    pub(super) fn post(host: &'a str, path: &'a str) -> Self {
        Self { method: Method::POST, host, path }
    }
}

/// The status of a response, and the part of its body that was buffered.
#[derive(Debug)]
pub struct HttpResponse {
    pub status: StatusCode,
    pub body: Bytes,
}

/// Parses one line of an event stream. A progress event is passed to `progress`, and the final event is returned as the
/// result. Any other line is ignored.
pub(super) fn parse_event<T: DeserializeOwned>(
    line: &[u8],
    progress: &mut impl FnMut(&str, u64, u64),
) -> Option<Result<T, ErrorReport>> {
    match serde_json::from_slice(line) {
        Ok(StreamEvent::Progress(what, done, all)) => {
            // The first events can arrive before the first step has begun.
            if !what.is_empty() {
                progress(&what, done, all);
            }
            None
        }
        Ok(StreamEvent::Done(result)) => Some(Ok(result)),
        Ok(StreamEvent::Failed(report)) => Some(Err(report)),
        Err(_) => None,
    }
}

fn timed_out() -> io::Error {
    io::Error::from(io::ErrorKind::TimedOut)
}

/// Sends a request, and waits up to `stall` for the response headers.
pub(super) async fn send(
    sender: &mut SendRequest<Full<Bytes>>,
    RequestHead { method, host, path }: RequestHead<'_>,
    body: Vec<u8>,
    stall: Duration,
) -> io::Result<Response<Incoming>> {
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(hyper::header::HOST, host)
        .body(Full::new(Bytes::from(body)))
        .map_err(io::Error::other)?;
    let send = async {
        sender.ready().await?;
        sender.send_request(request).await
    };
    tokio::time::timeout(stall, send).await.map_err(|_| timed_out())?.map_err(io::Error::other)
}

/// Returns the next chunk of the response body, or `None` at its end. Fails if nothing arrives within `stall`.
pub(super) async fn next_chunk(answer: &mut Response<Incoming>, stall: Duration) -> io::Result<Option<Bytes>> {
    let frame = tokio::time::timeout(stall, answer.body_mut().frame()).await.map_err(|_| timed_out())?;
    let frame = frame.transpose().map_err(io::Error::other)?;
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}

/// Sends a request. If the status is 200, each chunk of the body is passed to `write`. Otherwise the body is returned.
/// `stall` is the timeout for each chunk.
pub(super) async fn request_chunks(
    sender: &mut SendRequest<Full<Bytes>>,
    head: RequestHead<'_>,
    body: Vec<u8>,
    stall: Duration,
    mut write: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<HttpResponse> {
    let mut answer = send(sender, head, body, stall).await?;
    let status = answer.status();
    let mut failure = Vec::new();
    while let Some(bytes) = next_chunk(&mut answer, stall).await? {
        if status == StatusCode::OK {
            write(&bytes)?;
        } else if failure.len() + bytes.len() <= MAX_RESPONSE_BYTES {
            failure.extend_from_slice(&bytes);
        }
    }
    Ok(HttpResponse { status, body: failure.into() })
}

/// Sends a request. If the status is 200, each complete line of the body is passed to `line`, and only the unterminated
/// remainder is returned. Otherwise the whole body is returned. `stall` is the timeout for each chunk.
pub(super) async fn request_lines(
    sender: &mut SendRequest<Full<Bytes>>,
    head: RequestHead<'_>,
    body: Vec<u8>,
    stall: Duration,
    line: &mut LineHandler<'_>,
) -> io::Result<HttpResponse> {
    let mut answer = send(sender, head, body, stall).await?;
    let status = answer.status();

    let mut waiting = Vec::new();
    while let Some(bytes) = next_chunk(&mut answer, stall).await? {
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            waiting.extend_from_slice(part);
            if status == StatusCode::OK
                && let Some(complete) = waiting.strip_suffix(b"\n")
            {
                line(complete);
                waiting.clear();
            }
        }
        if waiting.len() > MAX_RESPONSE_BYTES {
            return Err(io::Error::other("the response is too long"));
        }
    }

    Ok(HttpResponse { status, body: waiting.into() })
}
