//! Removes the history that a revision bump discards from a restored database, before etcd starts on it.
//!
//! etcd would otherwise index every old record while its clients wait, and only delete it afterwards. The result has
//! the same HashKV, so the members of a cluster need not agree on whether to do this. After any failure, the database
//! stays as it was.

use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use quorate_base::durable::{self, PathContext as _};
use quorate_base::error::{AppError, diagnostic};
use quorate_base::job::JobControl;
use quorate_base::{faults, log_failure};
use quorate_boltdb::database::LengthCheck;
use quorate_plan::revision::pays_to_drop_history;
use quorate_snapshot::archive::compact::write_compacted;
use quorate_snapshot::inspect::summary::DatabaseSummary;
use quorate_snapshot::verify::VerifyError;
use quorate_snapshot::{file, inspect};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, thiserror::Error)]
#[error("the copy without the history has different contents")]
struct DifferentContents;

diagnostic!(DifferentContents => InternalError);

/// A database without its history.
pub(crate) struct CompactedDatabase {
    pub summary: DatabaseSummary,
    /// The size in bytes.
    pub size: u64,
}

/// Replaces the database at `path`, which has `size` bytes, if that pays and succeeds. `progress` receives the bytes
/// that have been read, and the total. This blocks.
///
/// # Errors
/// If the copy is complete, but cannot be put in place.
pub(crate) fn drop_history(
    path: &Path,
    summary: &DatabaseSummary,
    size: u64,
    control: &JobControl,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Option<CompactedDatabase>, durable::WriteError> {
    if !pays_to_drop_history(summary.total_pairs.saturating_sub(summary.leases), summary.all_keys(), size) {
        return Ok(None);
    }

    let copy = path.with_extension("compacted");
    control.set_done(0);
    let (sender, receiver) = mpsc::channel();
    let written = std::thread::scope(|scope| {
        let copy = &copy;
        scope.spawn(move || drop(sender.send(write_copy(path, summary, copy, control))));
        loop {
            match receiver.recv_timeout(PROGRESS_INTERVAL) {
                Err(RecvTimeoutError::Timeout) => progress((control.done() / 2).min(size), size),
                received => return received.unwrap_or_else(|_| Err(quorate_base::job::WorkerPanicked.into())),
            }
        }
    });

    match written {
        Ok(compacted) => durable::rename(&copy, path).map(|()| Some(compacted)),
        Err(failure) => {
            log_failure!(
                info,
                failure.to_report(),
                "etcd has to remove the restored history itself, which delays its start"
            );
            durable::remove_file(&copy).map(|_| None)
        }
    }
}

fn write_copy(
    path: &Path,
    before: &DatabaseSummary,
    to: &Path,
    control: &JobControl,
) -> Result<CompactedDatabase, AppError> {
    write_compacted(&file::open(path)?, before, to, control)?;
    faults::point("restore::drop_history").on("write", to)?;

    let copy = durable::open_read_write(to)?;
    let size = copy.metadata().on("stat", to)?.len();
    let inspected = inspect::inspect(&copy, size, LengthCheck::Exact, &mut |_, _| control.flow());
    let summary = inspected.map_err(|error| VerifyError::of(error, to, None))?;

    // Only the number of records and their layout may differ.
    let DatabaseSummary { total_pairs, status_hash, has_kubernetes_keys, page_size, pages, .. } = before.clone();
    let comparable =
        DatabaseSummary { total_pairs, status_hash, has_kubernetes_keys, page_size, pages, ..summary.clone() };
    if comparable != *before || summary.needs_repair() {
        return Err(DifferentContents.into());
    }

    durable::sync(&copy, to)?;
    Ok(CompactedDatabase { summary: DatabaseSummary { has_kubernetes_keys, ..summary }, size })
}
