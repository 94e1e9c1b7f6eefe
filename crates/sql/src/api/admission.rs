//! Admits calls on the client port, or rejects them with etcd's errors before they are decoded.
//!
//! The body of a unary call is read here completely, so a handler never responds while its client is still sending. The
//! body of a stream is measured as it passes through. Each call holds its share of the [`RequestBudget`] until its
//! response has been sent.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use hyper::body::{Frame, SizeHint};
use tonic::Status;

use super::budget::{CallKind, CallReservation, RequestBudget};
use super::call::{CallInfo, CallProtocol};
use super::connections::ConnectionOrigin;
use super::gateway;
use super::request_size::ElementCounter;
use crate::engine::error::EngineError;

/// How long a client may take to send the body of a unary call.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the rest of a rejected body is read and discarded.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit on how much of a response counts against the request budget. The engine has a separate budget for larger
/// responses.
const MAX_COUNTED_RESPONSE_BYTES: usize = 2 << 20;
/// A gRPC message starts with a compression flag and its length in four bytes.
const PREFIX_BYTES: usize = 5;
const TXN_PATH: &str = "/etcdserverpb.KV/Txn";

/// The limits that a call on the client port must satisfy.
#[derive(Debug)]
pub struct AdmissionControl {
    budget: Arc<RequestBudget>,
    max_message_bytes: usize,
    max_txn_ops: usize,
}

/// Passes the request to `next` if it is within the limits, and rejects it otherwise.
pub async fn admit<F: Future<Output = Response>>(
    admission: &AdmissionControl,
    request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let (mut head, mut body) = request.into_parts();
    let call = CallInfo::of(head.uri.path(), &head.headers);
    let is_exempt = head.extensions.get::<ConnectionOrigin>().is_some_and(ConnectionOrigin::is_cluster);

    let admitted = async {
        let reservation = if is_exempt { CallReservation::EXEMPT } else { admission.budget.admit(call.kind)? };
        let checked = admission.check_body(call, head.uri.path(), &mut body, &reservation).await?;
        Ok::<_, Status>((reservation, checked))
    };
    let (reservation, checked) = match admitted.await {
        Ok(admitted) => admitted,
        Err(status) => {
            if call.kind.is_unary() {
                discard(body).await;
            }
            return call.reject(status);
        }
    };

    head.extensions.insert(reservation.clone());
    let response = next(Request::from_parts(head, checked)).await;
    response.map(|body| hold_until_sent(body, call.kind, reservation))
}

impl AdmissionControl {
    pub fn new(max_message_bytes: usize, max_txn_ops: usize) -> Self {
        Self { budget: RequestBudget::new(max_message_bytes), max_message_bytes, max_txn_ops }
    }

    /// Checks a request body against the limits, and returns the body that the handler reads in its place.
    async fn check_body(
        &self,
        call: CallInfo,
        path: &str,
        body: &mut Body,
        reservation: &CallReservation,
    ) -> Result<Body, Status> {
        let mut framing = GrpcFraming::new(self.max_message_bytes);
        match (call.protocol, call.kind) {
            (CallProtocol::Grpc, CallKind::Unary | CallKind::Waiting) => {
                let check = |chunk: &[u8], received| {
                    framing.advance(chunk)?;
                    // The gRPC library would decode further messages before it ignores them.
                    if received > PREFIX_BYTES + framing.first_length.unwrap_or(0) {
                        return Err(Status::internal("grpc: a unary call must have exactly one request message"));
                    }
                    Ok(reservation.grow_to(received)?)
                };
                let bytes = read_all(body, check).await?;

                if path == TXN_PATH {
                    let message = bytes.get(PREFIX_BYTES..).unwrap_or_default();
                    reservation.grow_to(bytes.len() + ElementCounter::new(self.max_txn_ops).measure_txn(message)?)?;
                }
                Ok(bytes.into())
            }
            (CallProtocol::Json, CallKind::Unary | CallKind::Waiting) => {
                let check =
                    |_: &[u8], received| gateway::reserve_json_memory(received, self.max_message_bytes, reservation);
                Ok(read_all(body, check).await?.into())
            }
            (CallProtocol::Grpc, _) => {
                let reservation = reservation.clone();
                Ok(map_chunks(std::mem::take(body), move |chunk| {
                    // The decoder keeps a buffer for the longest message until the stream ends.
                    reservation.grow_to(framing.advance(&chunk)?)?;
                    Ok(chunk)
                }))
            }
            // The gateway finds the messages of a JSON stream, and reserves the memory for them.
            (CallProtocol::Json, _) => Ok(std::mem::take(body)),
            (CallProtocol::Peer, _) => {
                let reservation = reservation.clone();
                let mut received = 0;
                Ok(map_chunks(std::mem::take(body), move |chunk| {
                    received += chunk.len();
                    reservation.grow_to(received)?;
                    Ok(chunk)
                }))
            }
        }
    }
}

/// Reads a whole body. Before a chunk is stored, `check` is called with it and with the number of bytes received so
/// far.
async fn read_all(body: &mut Body, mut check: impl FnMut(&[u8], usize) -> Result<(), Status>) -> Result<Bytes, Status> {
    let read = async {
        let mut bytes = BytesMut::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| Status::cancelled(error.to_string()))?;
            if let Some(chunk) = frame.data_ref() {
                check(chunk, bytes.len() + chunk.len())?;
                bytes.extend_from_slice(chunk);
            }
        }
        Ok(bytes.freeze())
    };
    tokio::time::timeout(BODY_TIMEOUT, read).await.unwrap_or_else(|_| Err(EngineError::TimedOut.into()))
}

/// Reads and discards the rest of a rejected body. If the server responds while they are still sending, many clients
/// report a reset connection or stream instead of the response.
pub async fn discard(mut body: Body) {
    let _ = tokio::time::timeout(DISCARD_TIMEOUT, async { while let Some(Ok(_)) = body.frame().await {} }).await;
}

/// Keeps the reservation until the client has read the response or has disconnected.
fn hold_until_sent(body: Body, kind: CallKind, reservation: CallReservation) -> Body {
    map_chunks(body, move |chunk| {
        if !kind.is_unary() {
            return Ok(chunk);
        }
        reservation.overdraw_to(chunk.len().min(MAX_COUNTED_RESPONSE_BYTES));
        // The connection buffers the chunk after the body has been dropped.
        Ok(Bytes::from_owner(ReservedChunk { chunk, _reservation: reservation.clone() }))
    })
}

/// A chunk of a response that holds its call's reservation until the connection drops the chunk.
struct ReservedChunk {
    chunk: Bytes,
    _reservation: CallReservation,
}

impl AsRef<[u8]> for ReservedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.chunk
    }
}

/// Passes each chunk through `map`, which must not change its length. An error ends the body.
fn map_chunks(body: Body, map: impl FnMut(Bytes) -> Result<Bytes, Status> + Send + Unpin + 'static) -> Body {
    Body::new(MappedBody { body, map })
}

struct MappedBody<F> {
    body: Body,
    map: F,
}

impl<F: FnMut(Bytes) -> Result<Bytes, Status> + Unpin> hyper::body::Body for MappedBody<F> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { body, map } = self.get_mut();
        let frame = ready!(Pin::new(body).poll_frame(context));
        Poll::Ready(frame.map(|frame| match frame?.into_data() {
            Ok(chunk) => map(chunk).map(Frame::data).map_err(axum::Error::new),
            Err(trailers) => Ok(trailers),
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Follows the length prefixes of the gRPC messages in a body.
#[derive(Debug, Default)]
struct GrpcFraming {
    max_length: usize,
    prefix: [u8; PREFIX_BYTES],
    prefix_received: usize,
    /// The bytes of the current message that have not arrived yet.
    remaining: usize,
    first_length: Option<usize>,
}

impl GrpcFraming {
    fn new(max_length: usize) -> Self {
        Self { max_length, ..Self::default() }
    }

    /// Returns the length of the longest message that is announced in this chunk.
    fn advance(&mut self, mut chunk: &[u8]) -> Result<usize, Status> {
        let mut longest = 0;
        loop {
            let skipped = self.remaining.min(chunk.len());
            self.remaining -= skipped;
            let Some((byte, rest)) = chunk[skipped..].split_first() else { return Ok(longest) };
            chunk = rest;
            self.prefix[self.prefix_received] = *byte;
            self.prefix_received = (self.prefix_received + 1) % PREFIX_BYTES;
            if self.prefix_received == 0 {
                let [_, length @ ..] = self.prefix;
                self.remaining = u32::from_be_bytes(length) as usize;
                if self.remaining > self.max_length {
                    return Err(gateway::too_large(self.remaining, self.max_length));
                }
                self.first_length.get_or_insert(self.remaining);
                longest = longest.max(self.remaining);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_lengths_are_found_wherever_the_chunks_end() {
        let message = |length: u8| [vec![0, 0, 0, 0, length], vec![0xff; length.into()]].concat();
        let body = [message(3), message(0), message(9), message(2)].concat();
        for size in 1..=body.len() {
            let mut framing = GrpcFraming::new(9);
            let longest = body.chunks(size).map(|chunk| framing.advance(chunk).unwrap()).max();
            assert_eq!((longest, framing.first_length), (Some(9), Some(3)), "chunks of {size}");
            assert_eq!(framing.advance(&message(10)).unwrap_err().code(), tonic::Code::ResourceExhausted);
        }
    }
}
