//! Checkpoints SQLite's write-ahead log in a background thread, so that the log can be reused without stalling the
//! writer (sqlite.org/wal.html, "Checkpointing").

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use rusqlite::Connection;
use tokio::sync::mpsc::WeakSender;

use super::handle::WriterJob;
use super::state::EngineState;
use crate::store::SqliteStore;

/// The number of pages in the write-ahead log that triggers a checkpoint (16 MiB).
pub(super) const THRESHOLD_PAGES: u64 = 4096;
/// How often the log is checkpointed while it stays below the threshold.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// How many passes a checkpoint makes while writes continue. Each pass has less to copy, and the writer copies the
/// remainder itself.
const MAX_PASSES: u32 = 3;
/// How long the final checkpoint waits for readers during shutdown.
const SHUTDOWN_BUSY_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs checkpoints until the writer stops. The writer sends a message to `wanted` when the log exceeds the threshold.
pub(super) fn run(
    shared: &Arc<EngineState>,
    connection: &Connection,
    writer: &WeakSender<WriterJob>,
    wanted: &Receiver<()>,
) {
    loop {
        match wanted.recv_timeout(IDLE_INTERVAL) {
            Err(RecvTimeoutError::Disconnected) => return,
            Err(RecvTimeoutError::Timeout) if shared.wal_pages() == 0 => continue,
            _ => {}
        }

        // Ignore failures. The next checkpoint retries, and the writer reports a full disk itself.
        let is_done = (0..MAX_PASSES).any(|_| checkpoint_passive(connection).unwrap_or(true));
        if is_done {
            shared.mark_wal_checkpointed();
        } else if let Some(writer) = writer.upgrade() {
            let shared = shared.clone();
            let rest = move |connection: &Connection| {
                if checkpoint_passive(connection).unwrap_or_default() {
                    shared.mark_wal_checkpointed();
                }
            };
            let _ = writer.blocking_send(WriterJob::Exclusive(Box::new(rest)));
        }
    }
}

/// Checkpoints and truncates the whole log at shutdown, unless a reader still needs it. Closing the last connection
/// then removes the log.
pub(super) fn finish(store: &SqliteStore, connection: &Connection) {
    let _ = connection.busy_timeout(SHUTDOWN_BUSY_TIMEOUT);
    let _ = store.close(connection);
}

/// Checkpoints the pages that no reader needs. Returns whether the whole log was copied.
fn checkpoint_passive(connection: &Connection) -> rusqlite::Result<bool> {
    connection.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |row| Ok(row.get::<_, i64>(1)? == row.get::<_, i64>(2)?))
}
