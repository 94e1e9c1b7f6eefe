//! Passes a snapshot from the thread that reads the database to a client of any speed.
//!
//! While the client keeps up, chunks pass through a small queue in memory, and nothing is written to disk. If the
//! client stalls or the read transaction must end soon, the writer stops waiting. Chunks that do not fit into the queue
//! then go to an unnamed file, and the client still receives all chunks in order.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use quorate_base::durable;
use quorate_base::durable::PathContext as _;

use super::error::EngineError;
use crate::store::StoreError;

/// The size of a message in the snapshot stream. etcd sends 32 KiB, but larger messages are more efficient.
const CHUNK_BYTES: usize = 256 << 10;
/// The limit on chunks that are queued in memory.
const MAX_QUEUED_CHUNKS: usize = 8;
/// How long the writer waits for the client to take one chunk.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the reader waits for the next chunk from the database.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(300);

/// A part of a snapshot. It is empty if the server only reports that it is still preparing the snapshot.
#[derive(Debug)]
pub struct SnapshotChunk {
    pub bytes: Vec<u8>,
    /// The number of bytes that follow this chunk. In an empty chunk, this is an estimate.
    pub remaining: u64,
}

#[derive(Debug)]
enum SpoolMessage {
    Heartbeat { estimate: u64 },
    InMemory(SnapshotChunk),
    InFile { file: Arc<File>, offset: u64, length: usize, remaining: u64 },
    End(Result<(), StoreError>),
}

/// The end of a spool to which the export thread writes the snapshot.
pub(super) struct SpoolWriter {
    messages: Sender<SpoolMessage>,
    /// Holds one token for each free slot in the queue.
    free_places: Receiver<()>,
    must_hurry: Box<dyn Fn() -> bool + Send>,
    waits_for_client: bool,
    dir: PathBuf,
    file: Option<Arc<File>>,
    file_length: u64,
    buffer: Vec<u8>,
    remaining: u64,
}

/// The end of a spool from which the snapshot is sent to the client. Dropping it makes the writer fail.
#[derive(Debug)]
pub struct SpoolReader {
    messages: Receiver<SpoolMessage>,
    free_places: Sender<()>,
    dir: PathBuf,
}

/// Creates a spool whose file, if it needs one, is in `dir`. The writer stops waiting for the client once `must_hurry`
/// returns true.
pub(super) fn spool(dir: PathBuf, must_hurry: Box<dyn Fn() -> bool + Send>) -> (SpoolWriter, SpoolReader) {
    let (sent, received) = mpsc::channel();
    let (freed, free_places) = mpsc::channel();
    for _ in 0..MAX_QUEUED_CHUNKS {
        let _ = freed.send(());
    }
    let writer = SpoolWriter {
        messages: sent,
        free_places,
        must_hurry,
        waits_for_client: true,
        dir: dir.clone(),
        file: None,
        file_length: 0,
        buffer: Vec::with_capacity(CHUNK_BYTES),
        remaining: 0,
    };
    (writer, SpoolReader { messages: received, free_places: freed, dir })
}

impl SpoolWriter {
    /// Reports to the client that the snapshot is still being prepared. Fails if the client has disconnected.
    pub(super) fn heartbeat(&self, estimate: u64) -> io::Result<()> {
        self.send(SpoolMessage::Heartbeat { estimate })
    }

    /// Sets the number of bytes that will be written.
    pub(super) fn begin(&mut self, size: u64) {
        self.remaining = size;
    }

    /// Passes the outcome to the reader, which gets it after the last chunk.
    pub(super) fn finish(self, outcome: Result<(), StoreError>) {
        let _ = self.send(SpoolMessage::End(outcome));
    }

    fn send(&self, message: SpoolMessage) -> io::Result<()> {
        self.messages.send(message).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Takes a slot in the in-memory queue. Returns false if there is none, so the chunk must go to the file.
    fn take_queue_slot(&mut self) -> io::Result<bool> {
        self.waits_for_client &= !(self.must_hurry)();
        match self.free_places.recv_timeout(if self.waits_for_client { CLIENT_TIMEOUT } else { Duration::ZERO }) {
            Ok(()) => Ok(true),
            Err(RecvTimeoutError::Timeout) => {
                self.waits_for_client = false;
                Ok(false)
            }
            Err(RecvTimeoutError::Disconnected) => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }

    /// Moves the buffer to the end of the file.
    fn spill(&mut self) -> io::Result<SpoolMessage> {
        let file = match &self.file {
            Some(file) => file.clone(),
            None => {
                self.file.insert(Arc::new(durable::create_anonymous(&self.dir).map_err(|error| error.source)?)).clone()
            }
        };
        let offset = self.file_length;
        let length = self.buffer.len();
        durable::write_at(&file, &self.dir, &self.buffer, offset).map_err(|error| error.source)?;
        self.file_length += length as u64;
        self.buffer.clear();
        Ok(SpoolMessage::InFile { file, offset, length, remaining: self.remaining })
    }
}

impl io::Write for SpoolWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() == CHUNK_BYTES {
            self.flush()?;
        }
        let count = bytes.len().min(CHUNK_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        self.remaining = self.remaining.saturating_sub(self.buffer.len() as u64);
        let message = if self.take_queue_slot()? {
            let bytes = std::mem::replace(&mut self.buffer, Vec::with_capacity(CHUNK_BYTES));
            SpoolMessage::InMemory(SnapshotChunk { bytes, remaining: self.remaining })
        } else {
            self.spill()?
        };
        self.send(message)
    }
}

impl SpoolReader {
    /// Blocks until the next chunk is available. Returns `None` after the last chunk.
    pub fn next_chunk(&self) -> Result<Option<SnapshotChunk>, EngineError> {
        match self.messages.recv_timeout(DATABASE_TIMEOUT) {
            Ok(SpoolMessage::Heartbeat { estimate }) => {
                Ok(Some(SnapshotChunk { bytes: Vec::new(), remaining: estimate }))
            }
            Ok(SpoolMessage::InMemory(chunk)) => {
                let _ = self.free_places.send(());
                Ok(Some(chunk))
            }
            Ok(SpoolMessage::InFile { file, offset, length, remaining }) => {
                let mut bytes = vec![0; length];
                file.read_exact_at(&mut bytes, offset)
                    .on("read the temporary snapshot file in", &self.dir)
                    .map_err(StoreError::from)?;
                Ok(Some(SnapshotChunk { bytes, remaining }))
            }
            Ok(SpoolMessage::End(outcome)) => Ok(outcome.map(|()| None)?),
            Err(RecvTimeoutError::Timeout) => Err(EngineError::TimedOut),
            Err(RecvTimeoutError::Disconnected) => Err(EngineError::Stopped),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_writer_in_a_hurry_needs_no_reader_and_keeps_the_order() {
        let dir = tempfile::tempdir().unwrap();
        let (mut writer, reader) = spool(dir.path().into(), Box::new(|| true));
        let bytes: Vec<u8> = (0..=250).cycle().take(3 * MAX_QUEUED_CHUNKS * CHUNK_BYTES + 5).collect();
        let (first, second) = bytes.split_at(bytes.len() / 2);
        writer.begin(bytes.len() as u64);
        writer.write_all(first).unwrap();
        // This frees a place in the queue, so that a chunk in memory follows the chunks in the file.
        let mut received = reader.next_chunk().unwrap().unwrap().bytes;
        writer.write_all(second).unwrap();
        writer.flush().unwrap();
        assert!(writer.file_length > 0);
        writer.finish(Ok(()));
        while let Some(chunk) = reader.next_chunk().unwrap() {
            received.extend(chunk.bytes);
            assert_eq!(chunk.remaining, (bytes.len() - received.len()) as u64);
        }
        assert!(received == bytes);
    }

    #[test]
    fn each_side_fails_when_the_other_disappears() {
        let (mut writer, _) = spool(PathBuf::new(), Box::new(|| false));
        assert!(writer.write_all(&vec![0; 2 * CHUNK_BYTES]).is_err());
        let (_, reader) = spool(PathBuf::new(), Box::new(|| false));
        assert!(reader.next_chunk().is_err());
    }
}
