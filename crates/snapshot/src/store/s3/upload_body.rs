//! The request body for an upload. It can be sent repeatedly, and reports its progress so that stalls can be detected.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use aws_sdk_s3::primitives::{ByteStream, SdkBody};
use hyper::body::{Body, Bytes, Frame, SizeHint};
use quorate_base::clock;

const CHUNK_BYTES: usize = 64 << 10;
/// The number of bytes that the operating system may have buffered but not yet sent.
const BUFFERED_BYTES: u64 = 4 << 20;
/// The lowest rate at which those buffered bytes are expected to drain.
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Tracks how much of a request body the HTTP client has consumed.
#[derive(Debug, Default)]
pub(super) struct TransferProgress {
    /// A counter that increases with every chunk and every new attempt.
    moves: AtomicU64,
    /// The number of bytes that remain in the current attempt.
    left: AtomicU64,
}

/// A request body that yields its bytes in chunks and reports its progress.
struct ProgressBody {
    bytes: Bytes,
    progress: Arc<TransferProgress>,
}

impl Body for ProgressBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.bytes.is_empty() {
            return Poll::Ready(None);
        }
        let length = self.bytes.len().min(CHUNK_BYTES);
        let chunk = self.bytes.split_to(length);
        self.progress.left.store(self.bytes.len() as u64, Ordering::Relaxed);
        self.progress.moves.fetch_add(1, Ordering::Relaxed);
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.bytes.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.bytes.len() as u64)
    }
}

/// Returns a request body that the SDK can send repeatedly, and that updates `progress` as it is consumed.
pub(super) fn retryable_body(bytes: &Bytes, progress: &Arc<TransferProgress>) -> ByteStream {
    let bytes = bytes.clone();
    let progress = progress.clone();
    ByteStream::new(SdkBody::retryable(move || {
        progress.left.store(bytes.len() as u64, Ordering::Relaxed);
        progress.moves.fetch_add(1, Ordering::Relaxed);
        SdkBody::from_body_1_x(ProgressBody { bytes: bytes.clone(), progress: progress.clone() })
    }))
}

/// Waits for the request `sent`, whose body of `size` bytes updates `progress`. Returns `None` if the request makes no
/// progress for `timeout`, plus an allowance for buffered data at the end.
pub(super) async fn with_stall_timeout<T>(
    sent: impl Future<Output = T>,
    progress: &TransferProgress,
    size: u64,
    timeout: Duration,
) -> Option<T> {
    let mut sent = std::pin::pin!(sent);
    let mut seen = 0;
    let mut since = clock::monotonic();
    loop {
        if let Ok(done) = tokio::time::timeout(CHECK_INTERVAL.min(timeout), &mut sent).await {
            return Some(done);
        }
        let moves = progress.moves.load(Ordering::Relaxed);
        if moves != seen {
            (seen, since) = (moves, clock::monotonic());
        }
        let buffered = Duration::from_secs(size.min(BUFFERED_BYTES) / MIN_BYTES_PER_SECOND);
        let limit = if progress.left.load(Ordering::Relaxed) == 0 { timeout + buffered } else { timeout };
        if since.elapsed() > limit {
            return None;
        }
    }
}
