//! A file that a server sends, passed on part by part: it may be larger than the memory.

use std::io;
use std::pin::Pin;
use std::time::Duration;

use futures_util::{Stream, stream};
use hyper::body::{Bytes, Incoming};
use hyper::{Response, StatusCode};

use crate::client::exchange;

/// The longest wait for the response to begin. The server may have to download a whole snapshot from a bucket first.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// The longest time without a part.
const STALL: Duration = Duration::from_secs(300);

pub type Parts = Pin<Box<dyn Stream<Item = io::Result<Bytes>> + Send>>;

/// The body of a successful answer, or what the server says instead. `connection` is kept until the end.
pub(super) async fn parts(
    mut answer: Response<Incoming>,
    connection: impl Send + 'static,
) -> io::Result<Result<Parts, (StatusCode, Vec<u8>)>> {
    let status = answer.status();
    if status == StatusCode::OK {
        return Ok(Ok(Box::pin(stream::try_unfold((answer, connection), |(mut answer, connection)| async move {
            Ok(exchange::part(&mut answer, STALL).await?.map(|bytes| (bytes, (answer, connection))))
        }))));
    }
    let mut failure = Vec::new();
    while let Some(bytes) = exchange::part(&mut answer, STALL).await? {
        if failure.len() + bytes.len() <= exchange::MAX_RESPONSE_BYTES {
            failure.extend_from_slice(&bytes);
        }
    }
    Ok(Err((status, failure)))
}
