//! Compares the data that a reset keeps with the backups. A server that was down before the rest of its cluster lacks
//! the writes that the other servers have uploaded since.
//!
//! This only adds a note to the report. It never fails a reset, and waits only briefly for the bucket.

use std::time::Duration;

use quorate_plan::command::CliInvocation;
use quorate_plan::restore::undone::UndoEvidence;
use quorate_snapshot::archive::describe::zoned_second;
use quorate_snapshot::catalog::describe::exact_name;
use quorate_snapshot::store::locate::SnapshotLocator;

use crate::offline::undo_evidence;

const LISTING_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns a warning if the backups have, or may have, newer data than `revision`. `locator` and `undo` must be
/// from before the reset, which gives the server a new identity.
pub(super) async fn newer_backup_note(
    locator: &SnapshotLocator,
    undo: &UndoEvidence,
    revision: i64,
    invocation: &CliInvocation,
    is_dry_run: bool,
) -> Option<String> {
    let unchecked = |why: &str| {
        format!(
            "cannot check whether the backups have newer data ({why}). Check later: {}",
            invocation.command("backups")
        )
    };

    let catalog = match tokio::time::timeout(LISTING_TIMEOUT, locator.catalog()).await {
        Ok(Ok(catalog)) => catalog,
        Ok(Err(failure)) => return Some(unchecked(&failure.to_report().message)),
        Err(_) => return Some(unchecked("the listing timed out")),
    };
    let Some(newest) = catalog.newer_than_own(revision) else {
        return catalog.bucket_failure.as_ref().map(|failure| unchecked(&failure.message));
    };

    let name = exact_name(&newest);
    let when = if is_dry_run { "instead" } else { "before clients write" };
    if undo_evidence::is_undone(undo, &catalog, &newest.point.timeline) {
        return Some(format!(
            "the backups end with {name} at {}, but this server has returned to an earlier cluster since, for \
             example by an undo. If you need that state rather than this server's data, restore it {when}: {}",
            zoned_second(newest.time_ms),
            invocation.restore(&name)
        ));
    }

    let remedy = format!("restore that state {when}: {}", invocation.restore(&name));
    Some(format!(
        "the backups have newer data than this server. Its data ends at revision {revision}, but they end with {name} \
         at {}. To keep those writes, {remedy}",
        zoned_second(newest.time_ms)
    ))
}
