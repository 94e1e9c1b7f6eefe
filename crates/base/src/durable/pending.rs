//! Files and directories that are built under a temporary name, and then published by renaming them.
//!
//! A pending file or directory is locked while it exists, so that a sweep does not remove it. If it is dropped without
//! being published, it is removed.

#![allow(clippy::disallowed_methods, reason = "this module replaces the disallowed functions")]

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::durable::access::PRIVATE_DIR_MODE;
use crate::durable::dir::{sync_parent, undo_umask};
use crate::durable::dir_error::DirError;
use crate::durable::dir_handle::DirHandle;
use crate::durable::error::{PathContext as _, WriteError};
use crate::durable::file::create_file_new;
use crate::durable::temporary::TemporaryEntry;
use crate::durable::{error, temporary};
use crate::host;

/// This process's pending directories in the system's temporary directory. They may have keys or decrypted data, and
/// no server sweeps that directory.
static IN_TEMP_DIR: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Removes this process's pending directories from the system's temporary directory. Call it just before an exit that
/// skips the destructors. No such directory can be created or published afterwards.
pub fn remove_temporary_dirs() {
    let paths = IN_TEMP_DIR.lock();
    for path in paths.iter() {
        let _ = crate::durable::remove_dir_all(path);
    }
    std::mem::forget(paths);
}
use crate::faults;

/// A file that has a temporary name until it is published. It is removed if it is dropped before then.
#[derive(Debug)]
pub struct PendingFile {
    path: PathBuf,
    is_published: bool,
    /// A duplicate descriptor that keeps the file locked after the caller has closed it.
    _lock: File,
}

impl PendingFile {
    /// Creates a file in `dir`, with a temporary name that is derived from `label`. Also returns the open file, for the
    /// caller to write to.
    pub fn create(dir: &Path, label: &str, mode: u32) -> Result<(Self, File), WriteError> {
        faults::point("durable::create").on("write to", dir)?;
        let make = |name: &OsStr| create_file_new(&dir.join(name), mode);
        let TemporaryEntry { name, file } = temporary::create(OsStr::new(label), make).on("write to", dir)?;
        let path = dir.join(name);
        let lock = file.try_clone().on("write", &path)?;
        let draft = Self { path, is_published: false, _lock: lock };
        undo_umask(&file, mode).on("set the mode of", &draft.path)?;
        Ok((draft, file))
    }

    /// Returns the temporary path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Durably renames the file to its final path. The caller must already have synced the content.
    ///
    /// Returns `None` on success. If `to` already exists, the pending file is returned, so that the caller can try
    /// another name.
    ///
    /// # Errors
    /// Fails if the file cannot be renamed, or if the new name cannot be made durable. In the latter case the file is
    /// removed again, or else the error states that it still exists.
    pub fn publish(mut self, to: &Path) -> Result<Option<Self>, WriteError> {
        faults::point("durable::rename").on("rename a temporary file to", to)?;
        let flags = rustix::fs::RenameFlags::NOREPLACE;
        match rustix::fs::renameat_with(rustix::fs::CWD, &self.path, rustix::fs::CWD, to, flags) {
            Err(rustix::io::Errno::EXIST) => return Ok(Some(self)),
            Err(rustix::io::Errno::INVAL | rustix::io::Errno::NOSYS) => {
                // The file system does not support `RENAME_NOREPLACE`. Creating a hard link also fails if the name
                // exists.
                match fs::hard_link(&self.path, to) {
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(Some(self)),
                    done => done.on("rename a temporary file to", to)?,
                }
                // The file now has its final name. If the temporary name cannot be removed, a later sweep removes it.
                let _ = fs::remove_file(&self.path);
            }
            done => done.map_err(io::Error::from).on("rename a temporary file to", to)?,
        }
        self.is_published = true;
        let synced = faults::point("durable::fsync_name").on("fsync", to).and_then(|()| sync_parent(to));
        let Err(error) = synced else { return Ok(None) };
        Err(match faults::point("durable::unname").and_then(|()| fs::remove_file(to)) {
            Ok(()) => error.with_note(&format!("{} has been removed", to.display())),
            Err(_) => error.with_power_loss_note(to, "exists, but may disappear"),
        })
    }
}

impl Drop for PendingFile {
    fn drop(&mut self) {
        if !self.is_published {
            warn_if_left_over(&self.path, fs::remove_file(&self.path));
        }
    }
}

fn warn_if_left_over(path: &Path, removed: io::Result<()>) {
    if let Err(error) = removed
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "cannot remove an unfinished file; remove it manually");
    }
}

/// A directory that has a temporary name until it is published. It is removed with its contents if it is dropped before
/// then.
///
/// The directory is kept open, so that a user who can modify its parent cannot redirect quorate.
#[derive(Debug)]
pub struct PendingDir {
    parent: DirHandle,
    name: OsString,
    dir: DirHandle,
}

/// Creates a pending directory next to `path`, which will be its final path. The directory is private, even if all
/// users can write to its parent.
pub fn create_pending_dir(path: &Path) -> Result<PendingDir, WriteError> {
    let act = "create a directory next to";
    let refused = |error| match error {
        DirError::System(error) => error.source,
        error => io::Error::other(error),
    };
    let parent = DirHandle::open(error::parent(path)).map_err(refused).on(act, path)?;
    let label = path.file_name().unwrap_or_default();
    // Until the directory is locked, a sweep in another process can remove it, so the slow fsync comes later.
    let make = |name: &OsStr| match parent.make_dir_without_sync(name, PRIVATE_DIR_MODE) {
        Err(DirError::Replaced(_)) => Err(io::ErrorKind::AlreadyExists.into()),
        made => made.map(DirHandle::into_file).map_err(refused),
    };
    let TemporaryEntry { name, file } = temporary::create(label, make).on(act, path)?;
    let dir = DirHandle::from_file(file, parent.path().join(&name)).map_err(refused).on(act, path)?;
    let pending = PendingDir { parent, name, dir };

    if error::parent(path) == host::temp_dir() {
        IN_TEMP_DIR.lock().push(pending.path().to_path_buf());
    }
    pending.parent.sync().map_err(|error| error.source).on(act, path)?;
    Ok(pending)
}

impl PendingDir {
    /// Returns the temporary path.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Returns a path under `/proc/self/fd` that refers to the directory even if it is renamed. The path is only valid
    /// in this process.
    #[must_use]
    pub fn proc_path(&self) -> PathBuf {
        self.dir.proc_path()
    }

    /// Durably renames the directory to the file name of `to`, within the same parent. The name must not be taken.
    ///
    /// # Errors
    /// Fails if the directory cannot be renamed, or if the new name cannot be made durable.
    pub fn publish(self, to: &Path) -> Result<(), DirError> {
        self.unregister();
        self.parent.rename(&self.name, &self.parent, to.file_name().unwrap_or_default())
    }

    /// Durably moves the entries `names` into the directory `to`. Either all entries are moved or none. They are moved
    /// in the given order, so the presence of the last entry proves that all of them arrived.
    ///
    /// # Errors
    /// Fails if an entry cannot be renamed, or if the new names cannot be made durable.
    pub fn publish_into(self, names: &[&str], to: &DirHandle) -> Result<(), DirError> {
        self.unregister();
        for (count, name) in names.iter().enumerate() {
            if let Err(error) = self.dir.rename(name, to, name) {
                // Move the earlier entries back, so that they are removed with the directory. Only the first error is
                // reported.
                for name in &names[..=count] {
                    let _ = to.rename(name, &self.dir, name);
                }
                return Err(error);
            }
        }
        Ok(())
    }

    fn unregister(&self) {
        IN_TEMP_DIR.lock().retain(|path| path != self.path());
    }
}

impl Drop for PendingDir {
    fn drop(&mut self) {
        // If the directory was published, its temporary name no longer exists and this does nothing.
        if let Err(error) = self.parent.remove_all(&self.name) {
            let path = self.path().display();
            tracing::warn!(%path, %error, "cannot remove an unfinished directory; remove it manually");
        }
        self.unregister();
    }
}
