//! Takes a snapshot. The result is either a complete, durable and verified file, or no file at all. Start with
//! [`save`].
//!
//! 1. The database is written to a hidden file. It is either copied from etcd's file (`copy`) or received from the
//!    snapshot stream (`receive`), and compressed and encrypted if requested (`compress`).
//! 2. The file is synced and inspected.
//! 3. The file is renamed to its final name, and its manifest is written (`publish`).
//!
//! Any failure before the rename removes the hidden file.

mod compress;
pub mod copy;
mod error;
mod publish;
mod receive;
pub mod request;
pub mod sink;
pub mod space;

use std::fs::File;
use std::path::Path;
use std::time::{Duration, SystemTime};

use copy::CopyError;
pub use error::SaveError;
pub use publish::{check_own_dir, prepare_dir, prepare_own_dir};
use publish::{publish, write_manifest};
use quorate_base::compression::Compression;
use quorate_base::datadir::DataDir;
use quorate_base::durable::{PRIVATE_FILE_MODE, PendingFile, WriteError};
use quorate_base::error::AppError;
use quorate_base::job::{blocking, spawn_low_priority};
use quorate_base::{clock, durable};
use quorate_boltdb::database::LengthCheck;
use quorate_etcd::client;
use quorate_etcd::client::EtcdClient;
use receive::ReceivedSnapshot;
use sink::SnapshotSink;
use space::check_space;

use crate::file::TRAILER_BYTES;
use crate::inspect::summary::DatabaseSummary;
use crate::manifest::Manifest;
use crate::pinned_database::PinnedDatabase;
use crate::protection::keyring;
use crate::save::request::{LiveSource, ProtectedRequest, SaveRequest, step};
use crate::verify::{VerifiedSnapshot, VerifyError};
use crate::{inspect, manifest, pinned_database};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Saves a snapshot of a running etcd and returns its manifest. `progress` receives the number of bytes done and the
/// total.
///
/// # Errors
/// If a complete, durable and verified snapshot cannot be produced. No files are left behind.
pub async fn save(
    request: &SaveRequest,
    client: &mut EtcdClient,
    facts: &client::SourceMemberStatus,
    mut progress: impl FnMut(u64, u64),
) -> Result<Manifest, AppError> {
    let place = request.dir.clone();
    at_low_priority(move || {
        prepare_dir(&place)?;
        // Remove the hidden files that a killed save may have left in either directory.
        for dir in [place.join(manifest::METADATA_DIR), place] {
            for name in durable::sweep(&dir) {
                tracing::info!(file = %name.to_string_lossy(), dir = %dir.display(), "removed leftovers of an interrupted save");
            }
        }
        Ok(())
    })
    .await?;

    let unprotected = request.clone();
    let request = &blocking(move || ProtectedRequest::prepare(unprotected)).await??;
    let expected = facts.db_size;
    check_space(&request.dir, expected)?;

    let begun = clock::now();
    let copied = match &request.live {
        Some(source) if expected > pinned_database::MAX_STREAMED_BYTES => {
            try_direct_copy(request, client, source, expected, &mut progress).await?
        }
        _ => None,
    };
    let made = match copied {
        Some(made) => made,
        None => write_from_stream(request, client, expected, &mut progress).await?,
    };

    let request = request.clone();
    let facts = facts.clone();
    Ok(at_low_priority(move || verify_and_publish(&request, &facts, made, begun)).await?)
}

/// A snapshot whose database and trailer have been written, but not yet synced.
struct UnfinishedSnapshot {
    /// The uncompressed file, unless only a compressed file is written.
    raw: Option<PendingFile>,
    sink: SnapshotSink,
    /// The SHA-256 of the uncompressed snapshot, in hexadecimal.
    sha256: String,
    /// The summary of the database, if it has already been inspected.
    inspection: Option<DatabaseSummary>,
}

/// Saves a snapshot of a stopped etcd and returns its manifest. It gives the same guarantees as [`save`].
pub fn save_offline(
    request: &SaveRequest,
    data: &DataDir,
    facts: &client::SourceMemberStatus,
) -> Result<Manifest, AppError> {
    prepare_dir(&request.dir)?;
    let request = &ProtectedRequest::prepare(request.clone())?;
    let held = PinnedDatabase::open_offline(data)?;
    check_space(&request.dir, held.size())?;
    let begun = clock::now();
    let (raw, mut sink) = open_outputs(request, false)?;
    let (inspection, sha256) = copy::copy(&held, &mut sink, &request.job)?;
    Ok(verify_and_publish(
        request,
        facts,
        UnfinishedSnapshot { raw, sink, sha256, inspection: Some(inspection) },
        begun,
    )?)
}

/// Syncs and verifies the snapshot, renames it, and writes its manifest.
fn verify_and_publish(
    request: &ProtectedRequest,
    facts: &client::SourceMemberStatus,
    made: UnfinishedSnapshot,
    begun: SystemTime,
) -> Result<Manifest, SaveError> {
    let (draft, verified) = sync_and_inspect(request, made)?;
    let named = publish(request, draft, begun)?;
    write_manifest(request, facts, &verified, &named, begun).map_err(|why| {
        // A failed save must not leave a file that looks good. Cleanup errors are ignored in favour of the original
        // error.
        let _ = durable::remove_file(&named);
        let name = named.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let _ = manifest::remove(&request.dir, &name);
        if named.exists() { SaveError::Leftover { path: named.clone(), why: Box::new(why) } } else { why }
    })
}

/// Receives the database from etcd's snapshot stream.
async fn write_from_stream(
    request: &ProtectedRequest,
    client: &mut EtcdClient,
    expected: u64,
    progress: &mut impl FnMut(u64, u64),
) -> Result<UnfinishedSnapshot, SaveError> {
    let (raw, sink) = open_outputs(request, true)?;
    let ReceivedSnapshot { sink, sha256 } = receive::receive(client, sink, &request.job, expected, progress).await?;
    Ok(UnfinishedSnapshot { raw, sink, sha256, inspection: None })
}

/// Copies the database directly from etcd's file. Returns `None` if the copy fails or is invalid, so that the caller
/// can fall back to the snapshot stream.
async fn try_direct_copy(
    request: &ProtectedRequest,
    client: &mut EtcdClient,
    source: &LiveSource,
    expected: u64,
    progress: &mut impl FnMut(u64, u64),
) -> Result<Option<UnfinishedSnapshot>, SaveError> {
    let fall_back_to_stream = |why: AppError| {
        tracing::warn!(
            event = "snapshot-streamed",
            because = %why.to_report(),
            "direct copy failed; falling back to etcd's snapshot stream"
        );
        Ok(None)
    };

    let (raw, mut sink) = open_outputs(request, false)?;
    let mut held = match PinnedDatabase::pin(client, &source.data).await {
        Ok(held) => held,
        Err(why) => return fall_back_to_stream(why.into()),
    };
    let pin = held.take_pin();

    let job = request.job.clone();
    let copying = spawn_low_priority({
        let job = job.clone();
        move || copy::copy(&held, &mut sink, &job).map(|found| (sink, found))
    });

    let mut copying = std::pin::pin!(copying);
    let done = loop {
        match tokio::time::timeout(PROGRESS_INTERVAL, &mut copying).await {
            Ok(done) => break done.unwrap_or(Err(CopyError::Cancelled)),
            Err(_) if job.is_cancelled() => {
                // The copy may be stuck on its destination, and etcd's database grows for as long as it is pinned.
                drop(pin);
                let _ = copying.await;
                return Err(SaveError::Cancelled);
            }
            Err(_) => progress(job.done(), expected.max(job.done())),
        }
    };
    drop(pin);

    match done {
        Ok((sink, (inspection, sha256))) if (source.is_same)() => {
            Ok(Some(UnfinishedSnapshot { raw, sink, sha256, inspection: Some(inspection) }))
        }
        // Falling back to the stream would not help with a write error or a cancellation.
        Err(CopyError::Write(error)) => Err(error.into()),
        Err(CopyError::Cancelled) => Err(SaveError::Cancelled),
        Ok(_) => fall_back_to_stream(CopyError::EtcdRestarted.into()),
        Err(why) => fall_back_to_stream(why.into()),
    }
}

/// Creates the sink, and an uncompressed file if that file is the final result or is needed for inspection. For an
/// encrypted snapshot, that file has no name and is outside the snapshot directory.
fn open_outputs(
    request: &ProtectedRequest,
    needs_inspection: bool,
) -> Result<(Option<PendingFile>, SnapshotSink), WriteError> {
    if request.packing != Compression::Raw && !needs_inspection {
        return Ok((None, SnapshotSink::new(request, None)));
    }
    if request.is_encrypted() {
        return Ok((None, SnapshotSink::new(request, Some(keyring::create_scratch_file()?))));
    }
    let (draft, file) =
        PendingFile::create(&request.dir, &format!("{}-{}", request.base, request.node), PRIVATE_FILE_MODE)?;
    Ok((Some(draft), SnapshotSink::new(request, Some((file, request.dir.clone())))))
}

/// Syncs the file, and inspects it unless that has already been done. The hash was computed while the file was written.
fn sync_and_inspect(
    request: &ProtectedRequest,
    made: UnfinishedSnapshot,
) -> Result<(PendingFile, VerifiedSnapshot), SaveError> {
    let UnfinishedSnapshot { raw, mut sink, sha256, inspection } = made;
    let path = raw.as_ref().map_or(request.dir.as_path(), PendingFile::path);
    step(request, "received", path)?;

    let database_size = sink.written() - TRAILER_BYTES;
    let packer = sink.take_compressor();
    // Sync and inspect in parallel. Syncing does not change the contents, and both steps must succeed.
    let (stored, inspected) = std::thread::scope(|scope| {
        let storing = scope.spawn(|| match (packer, sink.file()) {
            (Some(packer), _) => packer.finish(request).map(Some),
            (None, Some(file)) => Ok(durable::sync(file, path).map(|()| None)?),
            (None, None) => Err(SaveError::WorkerPanicked),
        });
        let inspected = match (inspection, sink.file()) {
            (Some(inspection), _) => Ok(inspection),
            (None, Some(file)) => inspect_written(file, database_size, path),
            (None, None) => Err(SaveError::WorkerPanicked),
        };
        (storing.join().unwrap_or(Err(SaveError::WorkerPanicked)), inspected)
    });

    let stored = stored?;
    step(request, "synced", path)?;
    let inspection = inspected?;
    step(request, "verified", path)?;

    let (draft, stored_size, sha256) = match (stored, raw) {
        (Some(packed), _) => (packed.draft, packed.stored_size, packed.sha256),
        (None, Some(raw)) => (raw, sink.written(), sha256),
        (None, None) => return Err(SaveError::WorkerPanicked),
    };

    let path = draft.path().to_path_buf();
    Ok((
        draft,
        VerifiedSnapshot {
            path,
            stored_size,
            packing: request.packing,
            is_encrypted: request.is_encrypted(),
            database_size,
            sha256,
            inspection,
        },
    ))
}

fn inspect_written(file: &File, size: u64, path: &Path) -> Result<DatabaseSummary, SaveError> {
    inspect::inspect(file, size, LengthCheck::Exact, &mut |_, _| quorate_boltdb::walk::CONTINUE).map_err(|error| {
        match VerifyError::of(error, path, Some(true)) {
            VerifyError::Read { source, .. } => SaveError::NotReadBack(source),
            error => SaveError::Invalid(error),
        }
    })
}

async fn at_low_priority<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SaveError> + Send + 'static,
) -> Result<T, SaveError> {
    spawn_low_priority(work).await.unwrap_or(Err(SaveError::WorkerPanicked))
}
