//! Raises the revision of a snapshot file, and drops its leases, for another tool to restore. Its members, its alarms
//! and its storage version stay as they are.

use std::fs::File;
use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256};
use quorate_base::durable::{self, PathContext as _};
use quorate_base::error::AppError;
use quorate_base::job::JobControl;
use quorate_boltdb::database::newest_meta_page;
use quorate_boltdb::edit::BoltEditor;
use quorate_plan::revision::RevisionBump;
use quorate_snapshot::file::SnapshotFile;
use quorate_snapshot::leases::{DroppedLeases, read_leases};
use quorate_snapshot::trailer;
use quorate_snapshot::verify::VerifyError;

use crate::build::{bump_and_drop_leases, edit_failure, inspect_and_repair};

/// How to change an exported snapshot.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotBump {
    /// The revision that the snapshot has now.
    pub revision: i64,
    pub bump: RevisionBump,
    pub keeps_leases: bool,
}

/// Edits `file`, which is a verified copy of `source` at `path`, and gives it a new checksum. The file is durable when
/// this returns. This blocks.
pub fn bump_copy(
    source: &SnapshotFile,
    file: &File,
    path: &Path,
    how: SnapshotBump,
) -> Result<DroppedLeases, AppError> {
    let origin = &source.path;
    let leases = if how.keeps_leases { None } else { Some(read_leases(source, &JobControl::default())) };
    let leases = leases.transpose().map_err(|error| VerifyError::of(error, origin, None))?;
    let dropped = leases.as_ref().map_or_default(DroppedLeases::from_table);

    // The editor appends pages, so the old checksum has to go first.
    durable::set_length(file, path, source.database_size)?;
    let mut editor = BoltEditor::open(file).map_err(|error| edit_failure(error, origin))?;
    bump_and_drop_leases(&mut editor, how.revision, how.bump, leases, origin)?;
    editor.write(path).map_err(|error| edit_failure(error, origin))?;

    finish_snapshot(file, path, origin)?;
    Ok(dropped)
}

/// Turns the database in `file` into a snapshot, which has no unused space at its end, and has a SHA-256. Errors name
/// `origin`. This blocks.
pub fn finish_snapshot(file: &File, path: &Path, origin: &Path) -> Result<(), AppError> {
    // If the length is wrong in any other way, the inspection reports that.
    let allocated = file.metadata().on("stat", path)?.len();
    if let Some(used) = newest_meta_page(file).ok().and_then(|meta| meta.length()).filter(|used| *used < allocated) {
        durable::set_length(file, path, used)?;
    }
    let (_, size) = inspect_and_repair(file, path, origin)?;

    let mut checksum = Context::new(&SHA256);
    trailer::feed(&mut checksum, file, size, |_| true).on("read", path)?;
    durable::write_at(file, path, checksum.finish().as_ref(), size)?;
    Ok(durable::sync(file, path)?)
}
