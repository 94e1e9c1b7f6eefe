//! Makes a direct copy: reads the database of a running etcd straight from its file while a read transaction pins it.
//!
//! The copy runs at disk speed, and at about half of it while clients are writing. It first determines the reachable
//! pages, then copies them with zeros in place of all other pages, and appends the SHA-256. Deleted secrets in free
//! pages therefore never reach a snapshot. The zeros are safe because bbolt never reads a free page before writing it.
//! `inspect` checks the result.

use std::sync::mpsc::{self, SyncSender};

use aws_lc_rs::digest::{self, Context};
use quorate_base::error::diagnostic;
use quorate_base::faults;
use quorate_base::job::JobControl;
use quorate_boltdb::database::{BoltDatabase, LengthCheck};
use quorate_boltdb::page::{ReadAt as _, ReadError};
use quorate_boltdb::walk::{CONTINUE, PageBitmap};

use crate::file::TRAILER_BYTES;
use crate::inspect;
use crate::inspect::summary::DatabaseSummary;
use crate::pinned_database::{PinnedDatabase, PinnedDatabaseError};
use crate::save::sink::SnapshotSink;
use crate::save::space::DiskSpaceError;

/// The number of bytes copied at a time. It is a multiple of every page size.
const CHUNK_BYTES: usize = 1 << 18;
/// The number of chunks that may be queued for hashing, which is the slowest step.
const MAX_QUEUED_CHUNKS: usize = 8;

/// An error that occurs while making a direct copy.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// etcd's database file cannot be pinned or read.
    #[error(transparent)]
    Database(#[from] PinnedDatabaseError),
    #[error("the pages copied from etcd's database file do not form a complete database")]
    Damaged(#[from] ReadError),
    /// Writing failed, or the disk is too full.
    #[error(transparent)]
    Write(#[from] DiskSpaceError),
    /// The etcd process that pinned the pages has exited, so the copy may be inconsistent.
    #[error("etcd was restarted while its database was being copied")]
    EtcdRestarted,
    #[error("internal error: a worker thread of the copy panicked")]
    WorkerPanicked,
    #[error("the copy was cancelled")]
    Cancelled,
}

diagnostic! { CopyError [Database, Write] {
    Self::Damaged(ReadError::Io { .. }) => ReadFailed("check the kernel log (dmesg) for disk errors"),
    Self::Damaged(_) => DatabaseDamaged,
    Self::EtcdRestarted => DatabaseChanged,
    Self::WorkerPanicked => InternalError,
    Self::Cancelled => Cancelled,
}}

/// Writes the pinned database and its trailer to `sink`. Returns a summary of the database, and the SHA-256 of
/// everything written in hexadecimal.
///
/// The database is inspected while the hash is being computed. If the sink has an uncompressed file, that file is
/// inspected. Otherwise the source is inspected.
///
/// # Errors
/// If the database is incomplete, cannot be read or written, or was replaced during the copy.
pub fn copy(
    live: &PinnedDatabase,
    sink: &mut SnapshotSink,
    job: &JobControl,
) -> Result<(DatabaseSummary, String), CopyError> {
    faults::point("snapshot::copy").map_err(|source| ReadError::Io { offset: 0, source })?;
    let reached = BoltDatabase::open(live, live.size(), LengthCheck::Exact)?.reachable_pages()?;
    sink.begin(live.size() + TRAILER_BYTES)?;

    let (inspection, mut context) = std::thread::scope(|scope| {
        let (chunks, waiting) = mpsc::sync_channel::<Vec<u8>>(MAX_QUEUED_CHUNKS);
        let hasher = scope.spawn(move || {
            let mut context = Context::new(&digest::SHA256);
            for chunk in waiting {
                context.update(&chunk);
            }
            context
        });

        write_pages(live, sink, &reached, job, &chunks)?;
        drop(chunks);

        let inspection = if let Some(file) = sink.file() {
            // Confirm that every page came from the file that etcd has pinned.
            live.check()?;
            inspect::inspect(file, live.size(), LengthCheck::Exact, &mut |_, _| CONTINUE)?
        } else {
            let inspection = inspect::inspect(live, live.size(), LengthCheck::Exact, &mut |_, _| CONTINUE)?;
            live.check()?;
            inspection
        };
        Ok::<_, CopyError>((inspection, hasher.join().map_err(|_| CopyError::WorkerPanicked)?))
    })?;

    let trailer = context.clone().finish();
    sink.write(trailer.as_ref())?;
    context.update(trailer.as_ref());
    Ok((inspection, hex::encode(context.finish().as_ref())))
}

/// Copies the pages in `reached`, writes zeros for all other pages, and sends each chunk to the hashing thread.
fn write_pages(
    live: &PinnedDatabase,
    sink: &mut SnapshotSink,
    reached: &PageBitmap,
    job: &JobControl,
    chunks: &SyncSender<Vec<u8>>,
) -> Result<(), CopyError> {
    let page_size = live.page_size();
    let mut at = 0;
    while at < live.size() {
        if job.is_cancelled() {
            return Err(CopyError::Cancelled);
        }

        let wanted = usize::try_from(live.size() - at).unwrap_or(usize::MAX).min(CHUNK_BYTES);
        let mut chunk = vec![0; wanted];
        let read = live.read_exact_at(&mut chunk, at);
        read.map_err(|source| ReadError::Io { offset: at, source })?;

        let pages = chunk.chunks_mut(usize::try_from(page_size).unwrap_or(CHUNK_BYTES));
        for (id, page) in (at / page_size..).zip(pages) {
            if !reached.is_marked(id) {
                page.fill(0);
            }
        }

        sink.write(&chunk)?;
        at += wanted as u64;
        job.set_done(at);
        chunks.send(chunk).map_err(|_| CopyError::WorkerPanicked)?;

        if sink.file().is_some_and(|file| live.is_writing_beside(file)) {
            sink.yield_disk();
        }
    }

    Ok(())
}
