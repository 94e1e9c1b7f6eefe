//! Writes files by path.
//!
//! `write_file` and its variants replace a whole file atomically and durably. The functions that open, copy and modify
//! a file in place give no such guarantee, so their callers must be able to handle a partly written file.

#![allow(clippy::disallowed_methods, reason = "this module replaces the disallowed functions")]
use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, Write};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, fchown};
use std::path::Path;

use crate::durable::access::{FileAccess, PRIVATE_FILE_MODE};
use crate::durable::dir::{sync_parent, undo_umask};
use crate::durable::error::{PathContext as _, WriteError};
use crate::durable::temporary::{self, TemporaryEntry};
use crate::{faults, host};

/// Creates or replaces the file at `path`, atomically and durably. `access` is either a mode or a [`FileAccess`].
///
/// # Errors
/// The error names the step that failed. The file is unchanged, unless the final fsync of the directory failed. In that
/// case the file has been replaced, and the error mentions this.
pub fn write_file(path: &Path, bytes: &[u8], access: impl Into<FileAccess>) -> Result<(), WriteError> {
    write_stream(path, access, |file| file.write_all(bytes))
}

/// Replaces the file at `path` atomically and durably, unless it already contains `bytes`. Returns true if it was
/// written.
pub fn write_if_changed(path: &Path, bytes: &[u8], mode: u32) -> Result<bool, WriteError> {
    let present = host::open_regular(path).and_then(|file| {
        let mut present = Vec::new();
        // Read one extra byte to detect a longer file.
        file.take(bytes.len() as u64 + 1).read_to_end(&mut present).map(|_| present)
    });
    if present.is_ok_and(|present| present == bytes) {
        return Ok(false);
    }
    write_file(path, bytes, mode).map(|()| true)
}

/// Creates or replaces the file at `path` atomically and durably, with the content that `fill` writes.
pub fn write_stream(
    path: &Path,
    access: impl Into<FileAccess>,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> Result<(), WriteError> {
    let access = access.into();
    faults::point("durable::create").on("write", path)?;
    let make = |name: &OsStr| create_file_new(&path.with_file_name(name), access.mode);
    let TemporaryEntry { name, file } =
        temporary::create(path.file_name().unwrap_or_default(), make).on("write", path)?;
    let hidden = path.with_file_name(name);
    let written = fill_and_rename(path, access, file, fill, || fs::rename(&hidden, path));
    written.map_err(|error| error.remove_temporary(&hidden, || fs::remove_file(&hidden)))?;
    sync_parent(path)
        .map_err(|error| error.with_power_loss_note(path, "was written, but may revert to its old contents"))
}

/// Fills the temporary `file`, sets its permissions, fsyncs it, and then calls `rename` to move it to `path`. The
/// caller fsyncs the directory.
pub(super) fn fill_and_rename(
    path: &Path,
    FileAccess { mode, owner, group }: FileAccess,
    mut file: File,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
    rename: impl FnOnce() -> io::Result<()>,
) -> Result<(), WriteError> {
    faults::point("durable::write").on("write", path)?;
    fill(&mut file).on("write", path)?;
    if owner.is_some() || group.is_some() {
        fchown(&file, owner, group).on("change the owner of", path)?;
    }
    undo_umask(&file, mode).on("set the mode of", path)?;
    faults::point("durable::fsync").on("fsync", path)?;
    file.sync_all().on("fsync", path)?;
    faults::point("durable::rename").on("rename a temporary file to", path)?;
    rename().on("rename a temporary file to", path)
}

/// Creates a file for reading and writing, and fails if it already exists.
pub(super) fn create_file_new(path: &Path, mode: u32) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create_new(true).mode(mode).open(path)
}

/// Replaces the content of an open file in place. Use it for lock files, which must keep their inode.
///
/// # Errors
/// The error names the step that failed. The file may then be partly written, which readers of lock files must
/// tolerate.
pub fn rewrite_open(file: &mut File, path: &Path, bytes: &[u8]) -> Result<(), WriteError> {
    file.set_len(0).on("write", path)?;
    file.rewind().on("write", path)?;
    file.write_all(bytes).on("write", path)?;
    file.flush().on("write", path)
}

/// Opens a lock file, and creates it if it is missing.
pub fn open_lock(path: &Path) -> Result<File, WriteError> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(PRIVATE_FILE_MODE)
        .custom_flags(nix::fcntl::OFlag::O_NOFOLLOW.bits())
        .open(path)
        .on("open", path)
}

/// Fsyncs a file. After an error, discard the file instead of retrying.
pub fn sync(file: &File, path: &Path) -> Result<(), WriteError> {
    faults::point("durable::fsync").on("fsync", path)?;
    file.sync_all().on("fsync", path)
}

/// Creates a new file for reading and writing. Nothing is durable until [`sync`] is called.
pub fn create(path: &Path, mode: u32) -> Result<File, WriteError> {
    faults::point("durable::create").on("write", path)?;
    create_file_new(path, mode).on("write", path)
}

/// Opens an existing file for reading and writing.
pub fn open_read_write(path: &Path) -> Result<File, WriteError> {
    let flags = nix::fcntl::OFlag::O_NOFOLLOW.bits();
    OpenOptions::new().read(true).write(true).custom_flags(flags).open(path).on("open", path)
}

/// Writes `bytes` at an offset of an open file, without syncing. `path` is only used in errors.
pub fn write_at(file: &File, path: &Path, bytes: &[u8], offset: u64) -> Result<(), WriteError> {
    faults::point("durable::write").on("write", path)?;
    file.write_all_at(bytes, offset).on("write", path)
}

/// Truncates an open file, or extends it with zeros.
pub fn set_length(file: &File, path: &Path, length: u64) -> Result<(), WriteError> {
    file.set_len(length).on("resize", path)
}

/// Gives an open file the additional name `path`, without syncing. It fails if `path` is on another file system.
pub fn link(file: &File, path: &Path) -> Result<(), WriteError> {
    use rustix::fs::{AtFlags, CWD};
    let open = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(file));
    rustix::fs::linkat(CWD, open, CWD, path, AtFlags::SYMLINK_FOLLOW).map_err(io::Error::from).on("link", path)
}

/// Creates an unnamed file in `dir`. It disappears when it is closed, even if the program crashes.
pub fn create_anonymous(dir: &Path) -> Result<File, WriteError> {
    let flags = nix::fcntl::OFlag::O_TMPFILE.bits();
    match OpenOptions::new().read(true).write(true).mode(PRIVATE_FILE_MODE).custom_flags(flags).open(dir) {
        // Not every file system supports `O_TMPFILE`. Unlinking the file immediately is nearly as good.
        Err(error) if error.kind() == io::ErrorKind::Unsupported => {
            let make = |name: &OsStr| create_file_new(&dir.join(name), PRIVATE_FILE_MODE);
            let TemporaryEntry { name, file } = temporary::create(OsStr::new("unnamed"), make).on("write to", dir)?;
            let path = dir.join(name);
            fs::remove_file(&path).on("remove", &path)?;
            Ok(file)
        }
        done => done.on("write to", dir),
    }
}

/// Writes one byte to a temporary file in `dir` and syncs it, to find out whether the disk responds. The file has a
/// name, because ZFS does not sync a file without one.
pub fn probe(dir: &Path) -> Result<(), WriteError> {
    let make = |name: &OsStr| create_file_new(&dir.join(name), PRIVATE_FILE_MODE);
    let TemporaryEntry { name, file } = temporary::create(OsStr::new("probe"), make).on("write to", dir)?;
    let synced = file.write_all_at(&[0], 0).and_then(|()| file.sync_data());
    synced.and(fs::remove_file(dir.join(name))).on("write to", dir)
}

/// Removes a file durably. Returns true if it existed.
pub fn remove_file(path: &Path) -> Result<bool, WriteError> {
    faults::point("durable::unlink").on("remove", path)?;
    match fs::remove_file(path) {
        Ok(()) => {
            let synced =
                sync_parent(path).map_err(|error| error.with_power_loss_note(path, "was removed, but may reappear"));
            synced.map(|()| true)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error).on("remove", path),
    }
}

/// Removes many files durably, with one fsync for each directory, and removes each directory that this leaves empty.
pub fn remove_files(paths: &[std::path::PathBuf]) -> Result<(), WriteError> {
    let mut last_in_dir = std::collections::BTreeMap::new();
    for path in paths {
        faults::point("durable::unlink").on("remove", path)?;
        match fs::remove_file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => _ = last_in_dir.insert(path.parent(), removed.on("remove", path).map(|()| path)?),
        }
    }
    for (dir, path) in last_in_dir {
        sync_parent(path)?;
        let _ = dir.map(fs::remove_dir);
    }
    Ok(())
}

/// Copies a whole file in chunks, and returns its size. `progress` receives the number of bytes copied so far.
pub fn copy(from: &File, to: &File, progress: &mut dyn FnMut(u64)) -> io::Result<u64> {
    const PART: usize = 4 << 20;
    let mut at = 0;
    loop {
        match copy_range(from, to, at, PART)? {
            0 => return Ok(at),
            copied => at += copied as u64,
        }
        progress(at);
    }
}

/// Copies up to `length` bytes at `offset` to the same offset in `to`. Returns the number of bytes copied, which is 0
/// at the end of `from`.
///
/// If possible, the kernel does the copying. That runs at disk speed, or copies nothing at all if the file system can
/// share blocks.
pub fn copy_range(from: &File, to: &File, offset: u64, length: usize) -> io::Result<usize> {
    use rustix::io::Errno;
    let mut read_at = offset;
    let mut write_at = offset;
    match rustix::fs::copy_file_range(from, Some(&mut read_at), to, Some(&mut write_at), length) {
        // The files are on different file systems, or a file system does not support the call.
        Err(Errno::XDEV | Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP | Errno::IO) => {
            let mut buffer = vec![0; length.min(1 << 18)];
            let count = from.read_at(&mut buffer, offset)?;
            to.write_all_at(&buffer[..count], offset).map(|()| count)
        }
        Err(Errno::INTR) => copy_range(from, to, offset, length),
        done => Ok(done?),
    }
}

/// Starts writing the range `begin` to disk, and waits for the earlier range `wait_for`, using `sync_file_range(2)`.
///
/// This limits the amount of dirty data, so that another process's fsync on the same disk is not delayed for long and
/// the final fsync has little left to do. It makes nothing durable, because it flushes neither metadata nor the disk's
/// cache. If the file system does not support it, the final fsync does all the work.
pub fn write_back(file: &File, begin: std::ops::Range<u64>, wait_for: std::ops::Range<u64>) {
    use std::os::fd::AsRawFd as _;
    let range = |file: &File, range: std::ops::Range<u64>, flags: libc::c_uint| {
        let Ok(from) = i64::try_from(range.start) else { return };
        let Ok(length) = i64::try_from(range.end - range.start) else { return };
        // A length of 0 would mean the rest of the file.
        if length > 0 {
            #[allow(unsafe_code, reason = "no dependency wraps this call, which takes an open descriptor and numbers")]
            // SAFETY: no pointer is passed, and the descriptor is borrowed from `file` for the duration of the call.
            let _ = unsafe { libc::sync_file_range(file.as_raw_fd(), from, length, flags) };
        }
    };
    range(file, begin, libc::SYNC_FILE_RANGE_WRITE);
    // Linux reports a failed write only once to each open file. A wait on `file` itself would consume the error, and
    // the final fsync would then succeed although the data is not on the disk.
    if !wait_for.is_empty()
        && let Ok(reopened) = File::open(format!("/proc/self/fd/{}", file.as_raw_fd()))
    {
        range(&reopened, wait_for, libc::SYNC_FILE_RANGE_WAIT_BEFORE);
    }
}

/// Allocates disk space for the first `bytes` bytes of an open file, without changing its length. Does nothing if the
/// file system does not support this.
pub fn preallocate(file: &File, bytes: u64) -> io::Result<()> {
    use rustix::io::Errno;
    match rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, bytes) {
        // Preallocation is only an optimisation, so ignore a length of zero, missing support and interruptions.
        Err(Errno::INVAL | Errno::OPNOTSUPP | Errno::NOSYS | Errno::INTR) => Ok(()),
        done => done.map_err(io::Error::from),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_file_is_replaced_whole_with_its_mode_and_without_leftovers() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        write_file(&path, b"one", 0o644).unwrap();
        write_file(&path, b"two", PRIVATE_FILE_MODE).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, PRIVATE_FILE_MODE);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_failed_write_leaves_the_old_file_and_no_temporary() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        write_file(&path, b"old", PRIVATE_FILE_MODE).unwrap();
        let failed = write_stream(&path, PRIVATE_FILE_MODE, |file| {
            file.write_all(b"half")?;
            Err(io::Error::other("the source failed"))
        });
        assert!(failed.is_err());
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn an_unchanged_file_is_not_written_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        assert!(write_if_changed(&path, b"a", PRIVATE_FILE_MODE).unwrap());
        assert!(!write_if_changed(&path, b"a", PRIVATE_FILE_MODE).unwrap());
        assert!(write_if_changed(&path, b"b", PRIVATE_FILE_MODE).unwrap());
    }
}
