//! Opens, reads, locks and identifies files, and lists the files that a process has open.
//!
//! Only regular files are opened, so a named pipe or a device can never block quorate. Reads have a size limit.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// The maximum size of a small file, such as a configuration file, a certificate or a key.
const MAX_SMALL_FILE_BYTES: u64 = 1 << 20;

/// Reads a regular file of at most 1 MiB, such as a configuration file. Follows symbolic links. A pipe that was
/// inherited from the shell counts as a file.
pub fn read_small(path: &Path) -> std::io::Result<Vec<u8>> {
    use std::io::Read as _;
    if super::is_inherited_pipe(path) {
        return super::read_pipe_once(path);
    }
    let mut bytes = Vec::new();
    open_file(path)?.take(MAX_SMALL_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_SMALL_FILE_BYTES {
        return Err(std::io::Error::other("larger than 1 MiB"));
    }
    Ok(bytes)
}

/// Reads a JSON state file that has a `version` field. Returns `None` if the file does not exist.
///
/// # Errors
/// Fails if the file cannot be read or parsed, or if its version is not between 1 and `newest`.
pub fn read_versioned<T: DeserializeOwned>(path: &Path, newest: u32) -> io::Result<Option<T>> {
    #[derive(Deserialize)]
    struct VersionField {
        version: u32,
    }
    let text = match read_small(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    let VersionField { version } = serde_json::from_slice(&text)?;
    if !(1..=newest).contains(&version) {
        return Err(io::Error::other(format!(
            "it has format version {version}, but this version of quorate supports only up to version {newest}"
        )));
    }
    Ok(Some(serde_json::from_slice(&text)?))
}

/// Opens a regular file for reading, and rejects a symbolic link. Use it for files in directories that another user can
/// change. Pipes and devices are also rejected, because they could block forever.
///
/// # Errors
/// Fails if the file does not exist, is not a regular file, or cannot be opened.
pub fn open_regular(path: &Path) -> std::io::Result<std::fs::File> {
    open_as_file(path, OFlag::O_NOFOLLOW)
}

/// Opens a regular file for reading, and follows symbolic links. It never blocks, even if the file is replaced by a
/// pipe in the meantime.
///
/// # Errors
/// Fails if the file does not exist, is not a regular file, or cannot be opened.
pub fn open_file(path: &Path) -> std::io::Result<std::fs::File> {
    open_as_file(path, OFlag::empty())
}

fn open_as_file(path: &Path, more: OFlag) -> std::io::Result<std::fs::File> {
    let not_regular = || std::io::Error::other("not a regular file");
    // Check the type first, because merely opening a device can have side effects. This check follows links.
    if std::fs::metadata(path).is_ok_and(|found| !found.is_file()) {
        return Err(not_regular());
    }
    let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOCTTY | OFlag::O_CLOEXEC | more;
    let file = std::fs::File::from(nix::fcntl::open(path, flags, Mode::empty())?);
    if file.metadata()?.is_file() { Ok(file) } else { Err(not_regular()) }
}

/// Tries to lock an open file with flock(2), without waiting. Returns false if another process holds a conflicting
/// lock.
///
/// The lock is released when the file and all duplicates of its descriptor are closed, so releasing it cannot fail.
pub fn try_lock(file: &std::fs::File, is_shared: bool) -> std::io::Result<bool> {
    use rustix::fs::FlockOperation::{NonBlockingLockExclusive, NonBlockingLockShared};
    match rustix::fs::flock(file, if is_shared { NonBlockingLockShared } else { NonBlockingLockExclusive }) {
        Ok(()) => Ok(true),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Returns the PID of the process that holds an advisory lock on the file, if it is visible.
#[must_use]
pub fn lock_holder(file: &std::fs::File) -> Option<i32> {
    use std::os::unix::fs::MetadataExt as _;
    let inode = file.metadata().ok()?.ino();
    procfs::locks()
        .ok()?
        .into_iter()
        .filter(|lock| lock.inode == inode)
        .find_map(|lock| lock.pid.filter(|pid| *pid > 0))
}

/// Returns the total size in bytes of the entries directly in `dir`. Entries that cannot be read are skipped.
pub fn total_entry_size(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.metadata().ok()).map(|found| found.len()).sum()
}

/// The suffix that the kernel appends to the `/proc/PID/fd` link of a deleted file.
const DELETED_SUFFIX: &str = " (deleted)";

/// A file that a process has open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenFile {
    /// The file's current path, or its last path if it was deleted. If its file system was detached, the path lacks the
    /// mount point.
    pub path: PathBuf,
    pub is_deleted: bool,
    pub identity: FileId,
}

/// The device and inode numbers of a file, which identify it regardless of its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileId {
    pub device: u64,
    pub inode: u64,
}

impl From<&fs::Metadata> for FileId {
    fn from(metadata: &fs::Metadata) -> Self {
        Self { device: metadata.dev(), inode: metadata.ino() }
    }
}

/// Returns the device and inode numbers of the file at `path`. Follows symbolic links.
pub fn file_id(path: &Path) -> io::Result<FileId> {
    fs::metadata(path).map(|found| FileId::from(&found))
}

/// Lists the regular files that a process has open. Files that are closed during the call are skipped.
pub fn open_files(pid: i32) -> io::Result<Vec<OpenFile>> {
    let mut open = Vec::new();
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))?.flatten() {
        let Ok(target) = fs::read_link(entry.path()) else { continue };
        if !target.is_absolute() {
            continue;
        }
        // Use the link in `/proc`, which refers to the open file even if another file now has its name.
        let Ok(found) = fs::metadata(entry.path()) else { continue };
        if !found.is_file() {
            continue;
        }
        let is_deleted = found.nlink() == 0;
        let path = match target.to_str().and_then(|text| text.strip_suffix(DELETED_SUFFIX)) {
            Some(path) if is_deleted => PathBuf::from(path),
            _ => target,
        };
        open.push(OpenFile { path, is_deleted, identity: FileId::from(&found) });
    }
    Ok(open)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deleted_and_a_moved_file_are_still_known() {
        let dir = tempfile::tempdir().unwrap();
        let (gone, moved) = (dir.path().join("gone"), dir.path().join("moved"));
        let _held = [fs::File::create(&gone).unwrap(), fs::File::create(&moved).unwrap()];
        fs::remove_file(&gone).unwrap();
        fs::rename(&moved, dir.path().join("elsewhere")).unwrap();
        let open = open_files(i32::try_from(std::process::id()).unwrap()).unwrap();
        assert!(open.iter().any(|file| file.path == gone && file.is_deleted));
        let found = open.iter().find(|file| file.path == dir.path().join("elsewhere")).unwrap();
        assert_eq!((found.is_deleted, found.identity), (false, file_id(&dir.path().join("elsewhere")).unwrap()));
    }
}
