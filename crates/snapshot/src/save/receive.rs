//! Writes etcd's snapshot stream to a file through a bounded queue, and checks it against the SHA-256 that etcd sends
//! at the end.

use etcd_client::SnapshotResponse;
use quorate_base::job::{JobControl, spawn_low_priority};
use quorate_etcd::client::EtcdClient;
use tokio::sync::mpsc;

use crate::file::TRAILER_BYTES;
use crate::pinned_database;
use crate::save::error::SaveError;
use crate::save::sink::SnapshotSink;
use crate::trailer::{TrailerCheck, TrailerError};

/// The number of stream messages, of 32 KiB each, that may be queued for writing.
const MAX_QUEUED_CHUNKS: usize = 32;

/// A snapshot stream that has been written in full, and whose trailer is correct.
pub(super) struct ReceivedSnapshot {
    pub(super) sink: SnapshotSink,
    /// The SHA-256 of the uncompressed snapshot, including its trailer, in hexadecimal.
    pub(super) sha256: String,
}

/// Writes the snapshot stream to `sink` and checks its trailer. `expected` is the estimated size, for progress reports.
pub(super) async fn receive(
    client: &mut EtcdClient,
    sink: SnapshotSink,
    job: &JobControl,
    expected: u64,
    progress: &mut impl FnMut(u64, u64),
) -> Result<ReceivedSnapshot, SaveError> {
    let broken = |after| move |source| SaveError::Stream { after, source };
    let mut stream = client.snapshot().await.map_err(broken(0))?;
    let mut next = tokio::select! {
        message = pinned_database::next_message(&mut stream) => message.map_err(broken(0))?,
        () = job.cancelled() => return Err(SaveError::Cancelled),
    };

    let size = next.as_ref().map_or(0, |first| first.blob().len() as u64 + first.remaining_bytes() + TRAILER_BYTES);
    let (queue, waiting) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let writer = spawn_low_priority(move || write_stream(sink, size, waiting));

    let mut received: u64 = 0;
    while let Some(message) = next {
        received += message.blob().len() as u64;
        progress(received, (received + message.remaining_bytes()).max(expected));

        let forward = async {
            // If the writer has failed, its error is returned below.
            if queue.send(message).await.is_ok() { pinned_database::next_message(&mut stream).await } else { Ok(None) }
        };
        next = tokio::select! {
            message = forward => message.map_err(broken(received))?,
            () = job.cancelled() => {
                drop((stream, queue));
                // Wait for the writer, so that the file is closed.
                let _ = writer.await;
                return Err(SaveError::Cancelled);
            }
        };
    }

    drop(queue);
    writer.await.unwrap_or(Err(SaveError::WorkerPanicked))
}

/// Writes the queued messages to `sink`, and checks that the last 32 bytes are the hash of everything before them.
fn write_stream(
    mut sink: SnapshotSink,
    size: u64,
    mut waiting: mpsc::Receiver<SnapshotResponse>,
) -> Result<ReceivedSnapshot, SaveError> {
    sink.begin(size)?;
    let mut check = TrailerCheck::new();
    while let Some(message) = waiting.blocking_recv() {
        sink.write(message.blob())?;
        check.update(message.blob());
    }
    let total = check.total();
    match check.finish() {
        Ok(sha256) => Ok(ReceivedSnapshot { sink, sha256 }),
        Err(TrailerError::Missing) => Err(SaveError::Truncated(total)),
        Err(TrailerError::Mismatch) => Err(SaveError::Hash),
    }
}
