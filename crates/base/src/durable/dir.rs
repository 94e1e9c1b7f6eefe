//! Creates, renames and removes directories by path, so that the change survives a power loss. Also sets modes and
//! owners.

#![allow(clippy::disallowed_methods, reason = "this module replaces the disallowed functions")]

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _, lchown};
use std::path::Path;

use crate::durable::dir_error::DirError;
use crate::durable::dir_handle::DirHandle;
use crate::durable::error::{PathContext as _, WriteError, parent};
use crate::faults;

/// Fsyncs each directory, which makes changes to its entries durable.
pub fn sync_dirs(dirs: &[&Path]) -> Result<(), WriteError> {
    dirs.iter().try_for_each(|dir| sync_dir(dir))
}

/// Durably creates a directory with `mode`. Returns true if it was created, and false if it already existed.
pub fn create_dir(path: &Path, mode: u32) -> Result<bool, WriteError> {
    if path.is_dir() {
        return Ok(false);
    }
    faults::point("durable::mkdir").on("create the directory", path)?;
    match DirBuilder::new().mode(mode).create(path) {
        // Another process created it a moment ago.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => return Ok(false),
        done => done.on("create the directory", path)?,
    }
    // The umask may have cleared bits.
    set_mode(path, mode).or_else(|error| if has_bits(path.metadata(), mode) { Ok(()) } else { Err(error) })?;
    sync_parent(path).map_err(|error| error.with_power_loss_note(path, "exists, but may disappear"))?;
    Ok(true)
}

/// Durably creates a directory and any missing parents, all with `mode`.
pub fn create_dir_all(path: &Path, mode: u32) -> Result<(), WriteError> {
    if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty() && !parent.exists()) {
        create_dir_all(parent, mode)?;
    }
    create_dir(path, mode).map(|_| ())
}

/// Gives a new file the bits of `mode` that the umask has cleared.
pub(super) fn undo_umask(file: &File, mode: u32) -> io::Result<()> {
    let changed = file.set_permissions(fs::Permissions::from_mode(mode));
    changed.or_else(|error| if has_bits(file.metadata(), mode) { Ok(()) } else { Err(error) })
}

/// Checks whether a new file is usable as it is. Some SMB shares have fixed modes, and reject chmod(2).
fn has_bits(found: io::Result<fs::Metadata>, mode: u32) -> bool {
    found.is_ok_and(|found| found.permissions().mode() & mode == mode)
}

/// Changes the mode of a file or directory.
pub fn set_mode(path: &Path, mode: u32) -> Result<(), WriteError> {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).on("set the mode of", path)
}

/// Changes the owner and the group of a file or directory. For a symbolic link, the link itself is changed.
pub fn set_owner(path: &Path, owner: Option<u32>, group: Option<u32>) -> Result<(), WriteError> {
    faults::point("durable::chown").on("change the owner of", path)?;
    lchown(path, owner, group).on("change the owner of", path)
}

/// Durably renames a file or directory within one file system.
pub fn rename(from: &Path, to: &Path) -> Result<(), WriteError> {
    faults::point("durable::rename").on("rename", from)?;
    fs::rename(from, to).on("rename", from)?;
    let synced = sync_parent(to).and_then(|()| sync_parent(from));
    synced.map_err(|error| error.with_power_loss_note(to, "was renamed, but may revert to its old name"))
}

/// Durably removes a directory and its contents. Symbolic links are removed, but never followed.
pub fn remove_dir_all(path: &Path) -> Result<(), WriteError> {
    let name = path.file_name().ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput)).on("remove", path)?;
    match DirHandle::open(parent(path)).and_then(|parent| parent.remove_all(name)) {
        Ok(_) => Ok(()),
        Err(DirError::System(error)) => Err(error),
        Err(error) => Err(io::Error::other(error)).on("remove", path),
    }
}

pub(super) fn sync_parent(path: &Path) -> Result<(), WriteError> {
    sync_dir(parent(path))
}

fn sync_dir(dir: &Path) -> Result<(), WriteError> {
    faults::point("durable::fsync_dir").on("fsync", dir)?;
    File::open(dir).and_then(|dir| dir.sync_all()).on("fsync", dir)
}
