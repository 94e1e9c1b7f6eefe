//! Reads from an open directory without being redirected by another user who can modify it.
//!
//! A [`DirHandle`] refers to the same directory whatever happens to its path. Entries are opened relative to it, one
//! component at a time, using openat2(2) with `RESOLVE_BENEATH` and `RESOLVE_NO_SYMLINKS`. If the kernel has no
//! openat2, openat(2) with `O_NOFOLLOW` is used instead.
//!
//! A symbolic link is only followed if it belongs to quorate's user or root, and is in a directory that no other user
//! can modify. Only regular files with an acceptable owner are opened, and never a pipe or a device.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io::{self, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use crate::durable::access::{is_trusted, own_uid};
use crate::durable::dir_error::{DirError, MAX_ENTRIES};
use crate::durable::error::{PathContext as _, WriteError, os_string};
use crate::durable::safe_path::resolve_links;

/// An open directory. It keeps referring to the same directory even if its path is renamed or replaced.
#[derive(Debug)]
pub struct DirHandle {
    file: File,
    path: PathBuf,
    uid: u32,
    /// Whether only quorate's user and root can change the directory's entries.
    is_ours_alone: bool,
}

/// Opens the entry `name` of a directory without following links. Absolute paths and `..` are rejected.
pub(super) fn open_at(dir: &File, name: &OsStr, flags: OFlags, more: ResolveFlags) -> rustix::io::Result<File> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | more;
    let all = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match rustix::fs::openat2(dir, name, all, Mode::empty(), resolve) {
        // openat2 is missing before Linux 5.6, and a container's seccomp filter may forbid it. `NO_SYMLINKS` also
        // refuses to open a link itself.
        Err(Errno::NOSYS | Errno::PERM | Errno::LOOP) => open_at_fallback(dir, name, all, more),
        done => done.map(File::from),
    }
}

/// The fallback for `open_at` when openat2(2) cannot be used. It accepts only a single path component.
fn open_at_fallback(dir: &File, name: &OsStr, flags: OFlags, more: ResolveFlags) -> rustix::io::Result<File> {
    if !matches!(Path::new(name).components().collect::<Vec<_>>().as_slice(), [Component::Normal(_)]) {
        return Err(Errno::INVAL);
    }
    let opened = File::from(rustix::fs::openat(dir, name, flags, Mode::empty())?);
    if more.contains(ResolveFlags::NO_XDEV) {
        let device = |file: &File| file.metadata().map(|found| found.dev()).map_err(|_| Errno::IO);
        if device(dir)? != device(&opened)? {
            return Err(Errno::XDEV);
        }
    }
    Ok(opened)
}

/// Returns the name of a file's type, for error messages.
fn file_type_name(found: &Metadata) -> &'static str {
    let kind = found.file_type();
    match () {
        () if kind.is_dir() => "directory",
        () if kind.is_file() => "regular file",
        () if kind.is_symlink() => "symbolic link",
        () if kind.is_fifo() => "named pipe",
        () if kind.is_socket() => "socket",
        () => "device",
    }
}

impl DirHandle {
    /// Opens the directory at `path`. All links are followed, so use it only for paths that no other user can change.
    pub fn open(path: &Path) -> Result<Self, DirError> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let opened = rustix::fs::open(path, flags, Mode::empty()).map_err(io::Error::from).on("open", path)?;
        Self::from_file(File::from(opened), path.to_path_buf())
    }

    /// Opens the directory at `path`, and follows only the links that root or quorate's user controls.
    ///
    /// # Errors
    /// Fails if the path cannot be opened, is not a directory, or could have been redirected by another user.
    pub fn open_untrusted(path: &Path) -> Result<Self, DirError> {
        let root = Self::open(Path::new("/"))?;
        let absolute = std::path::absolute(path).on("resolve", path)?;
        Self::from_file(resolve_links(&root.file, &absolute, path)?, path.to_path_buf())
    }

    pub(super) fn into_file(self) -> File {
        self.file
    }

    pub(super) fn from_file(file: File, path: PathBuf) -> Result<Self, DirError> {
        let found = file.metadata().on("stat", &path)?;
        let is_ours_alone = is_trusted(found.uid()) && found.permissions().mode() & 0o022 == 0;
        Ok(Self { file, path, uid: found.uid(), is_ours_alone })
    }

    /// Returns the path under which the directory was opened. Use it for messages, because it may be out of date.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the ID of the user that owned the directory when it was opened.
    #[must_use]
    pub fn uid(&self) -> u32 {
        self.uid
    }

    /// Returns the directory's current path, with all links resolved.
    pub fn real_path(&self) -> Result<PathBuf, DirError> {
        Ok(std::fs::read_link(self.proc_path()).on("stat", &self.path)?)
    }

    /// Returns a path under `/proc/self/fd` that refers to this directory even if it is renamed. The path is only valid
    /// in this process.
    #[must_use]
    pub fn proc_path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.file.as_raw_fd()))
    }

    /// Checks whether only quorate's user and root could change the directory's entries when it was opened.
    #[must_use]
    pub fn is_private(&self) -> bool {
        self.is_ours_alone
    }

    pub(super) fn as_file(&self) -> &File {
        &self.file
    }

    /// Returns the directory's device number and inode number, in that order.
    pub fn id(&self) -> Result<(u64, u64), DirError> {
        let found = self.file.metadata().on("stat", &self.path)?;
        Ok((found.dev(), found.ino()))
    }

    /// Returns the path of the entry `name`, for messages.
    pub(super) fn entry_path(&self, name: impl AsRef<OsStr>) -> PathBuf {
        self.path.join(name.as_ref())
    }

    /// Returns the metadata of the entry `name` without following links, or `None` if it does not exist.
    pub fn stat(&self, name: impl AsRef<OsStr>) -> Result<Option<Metadata>, DirError> {
        match open_at(&self.file, name.as_ref(), OFlags::PATH, ResolveFlags::empty()) {
            Ok(found) => Ok(Some(found.metadata().on("stat", &self.entry_path(name))?)),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(WriteError { act: "examine", path: self.entry_path(name), source: error.into() }.into()),
        }
    }

    /// Opens the subdirectory `name`. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the entry is not a directory, or is a link that is unsafe to follow.
    pub fn open_dir(&self, name: impl AsRef<OsStr>) -> Result<Option<Self>, DirError> {
        self.open_dir_within(name.as_ref(), ResolveFlags::empty())
    }

    /// Opens the subdirectory `name` with additional restrictions, such as not crossing a mount point.
    pub(super) fn open_dir_within(&self, name: &OsStr, more: ResolveFlags) -> Result<Option<Self>, DirError> {
        let path = self.entry_path(name);
        match open_at(&self.file, name, OFlags::RDONLY | OFlags::DIRECTORY, more) {
            Ok(file) => Self::from_file(file, path).map(Some),
            Err(Errno::NOENT) => Ok(None),
            Err(Errno::XDEV) => Err(DirError::Mounted(path)),
            Err(Errno::LOOP | Errno::NOTDIR) => {
                let Some(found) = self.stat(name)? else { return Ok(None) };
                if !found.is_symlink() {
                    return Err(DirError::Kind { path, found: file_type_name(&found), wanted: "directory" });
                }
                self.check_link(&path, &found)?;
                let target = rustix::fs::readlinkat(&self.file, name, Vec::new()).map_err(io::Error::from);
                let target = PathBuf::from(os_string(&target.on("read the link", &path)?));
                Self::from_file(resolve_links(&self.file, &target, &path)?, path).map(Some)
            }
            Err(error) => Err(WriteError { act: "open", path, source: error.into() }.into()),
        }
    }

    /// Fails unless the link is in a private directory and belongs to quorate's user or root.
    fn check_link(&self, path: &Path, link: &Metadata) -> Result<(), DirError> {
        if self.is_ours_alone && is_trusted(link.uid()) {
            return Ok(());
        }
        let owner = if self.is_ours_alone { link.uid() } else { self.uid };
        Err(DirError::Link { path: path.to_path_buf(), owner })
    }

    /// Returns a second handle to the same directory.
    pub fn reopen(&self) -> Result<Self, DirError> {
        let file = self.file.try_clone().on("open", &self.path)?;
        Ok(Self { file, path: self.path.clone(), ..*self })
    }

    /// Opens each of `names` inside the previous directory, and returns the last directory. Returns `None` if any of
    /// them is missing.
    pub fn open_nested(&self, names: &[&str]) -> Result<Option<Self>, DirError> {
        let Some((first, rest)) = names.split_first() else { return Ok(None) };
        let mut dir = self.open_dir(first)?;
        for name in rest {
            let Some(above) = dir else { return Ok(None) };
            dir = above.open_dir(name)?;
        }
        Ok(dir)
    }

    /// Opens the regular file `name` for reading. Returns `None` if it does not exist.
    pub fn file(&self, name: impl AsRef<OsStr>) -> Result<Option<File>, DirError> {
        self.open_file(name.as_ref(), OFlags::RDONLY)
    }

    /// Opens the regular file `name` for reading and writing. Returns `None` if it does not exist.
    pub fn open_for_update(&self, name: impl AsRef<OsStr>) -> Result<Option<File>, DirError> {
        self.open_file(name.as_ref(), OFlags::RDWR)
    }

    fn open_file(&self, name: &OsStr, flags: OFlags) -> Result<Option<File>, DirError> {
        let path = self.entry_path(name);
        let Some(seen) = self.stat(name)? else { return Ok(None) };
        self.check_file(&path, &seen)?;
        // Opening another user's file can block if that user holds a lease on it. `NONBLOCK` makes it fail instead.
        match open_at(&self.file, name, flags | OFlags::NONBLOCK | OFlags::NOCTTY, ResolveFlags::empty()) {
            Ok(file) => {
                let found = file.metadata().on("stat", &path)?;
                if (found.dev(), found.ino()) == (seen.dev(), seen.ino()) {
                    Ok(Some(file))
                } else {
                    Err(DirError::Replaced(path))
                }
            }
            Err(Errno::NOENT | Errno::LOOP) => Err(DirError::Replaced(path)),
            Err(error) => Err(WriteError { act: "open", path, source: error.into() }.into()),
        }
    }

    /// Checks that an entry with the metadata `found` is a regular file that is safe to open.
    ///
    /// In a directory that another user can modify, the file must belong to the directory's owner, or belong to
    /// quorate's user and have no other hard links. Otherwise a hard link would let that user read or change quorate's
    /// files through quorate.
    pub fn check_file(&self, path: &Path, found: &Metadata) -> Result<(), DirError> {
        let path = path.to_path_buf();
        if found.is_symlink() {
            return Err(DirError::Link { path, owner: if self.is_ours_alone { found.uid() } else { self.uid } });
        }
        if !found.is_file() {
            return Err(DirError::Kind { path, found: file_type_name(found), wanted: "regular file" });
        }
        let is_well_owned =
            self.is_ours_alone || found.uid() == self.uid || (found.uid() == own_uid() && found.nlink() == 1);
        if is_well_owned { Ok(()) } else { Err(DirError::Owner { path, found: found.uid(), wanted: self.uid }) }
    }

    /// Reads the regular file `name`, and fails if it is larger than `limit` bytes. Returns `None` if it does not
    /// exist.
    pub fn read(&self, name: impl AsRef<OsStr>, limit: u64) -> Result<Option<Vec<u8>>, DirError> {
        let path = self.entry_path(name.as_ref());
        let Some(file) = self.file(name)? else { return Ok(None) };
        let size = file.metadata().on("stat", &path)?.len();
        let mut bytes = Vec::new();
        if size <= limit {
            file.take(limit + 1).read_to_end(&mut bytes).on("read", &path)?;
        }
        let size = size.max(bytes.len() as u64);
        if size > limit { Err(DirError::Large { path, size, limit }) } else { Ok(Some(bytes)) }
    }

    /// Returns the sorted names of the directory's entries.
    ///
    /// # Errors
    /// Fails if the directory cannot be read, or has more than `MAX_ENTRIES` entries.
    pub fn names(&self) -> Result<Vec<OsString>, DirError> {
        self.names_matching(|_| true)
    }

    /// Returns the sorted names of the entries that satisfy `is_wanted`.
    pub(super) fn names_matching(&self, is_wanted: impl Fn(&OsStr) -> bool) -> Result<Vec<OsString>, DirError> {
        let mut names = Vec::new();
        for entry in rustix::fs::Dir::read_from(&self.file).map_err(io::Error::from).on("read", &self.path)? {
            let entry = entry.map_err(io::Error::from).on("read", &self.path)?;
            let name = entry.file_name().to_bytes();
            if matches!(name, b"." | b"..") || !is_wanted(OsStr::from_bytes(name)) {
                continue;
            }
            if names.len() == MAX_ENTRIES {
                return Err(DirError::Crowded(self.path.clone()));
            }
            names.push(os_string(entry.file_name()));
        }
        names.sort();
        Ok(names)
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests create files directly")]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn is_link(refused: &DirError) -> bool {
        matches!(refused, DirError::Link { .. })
    }

    #[test]
    fn names_are_one_name_and_links_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("real/below")).unwrap();
        fs::write(dir.path().join("real/file"), "x").unwrap();
        symlink("real", dir.path().join("link")).unwrap();
        symlink("real/file", dir.path().join("file")).unwrap();
        // The umask may have made the directory writable for the group.
        DirHandle::open(dir.path()).unwrap().set_mode(0o700).unwrap();
        let held = DirHandle::open(dir.path()).unwrap();
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        for name in ["link", "..", "real/below", "/etc"] {
            for opened in [
                open_at(&held.file, OsStr::new(name), flags | OFlags::DIRECTORY, ResolveFlags::empty()),
                open_at_fallback(&held.file, OsStr::new(name), flags | OFlags::DIRECTORY, ResolveFlags::empty()),
            ] {
                // openat2 accepts several components as long as none is a link, which is harmless.
                assert!(opened.is_err() || name == "real/below", "{name}");
            }
        }
        assert!(is_link(&held.file("file").unwrap_err()));
        // The link is followed in a private directory, but not in a directory that other users can write to.
        assert_eq!(held.open_dir("link").unwrap().unwrap().read("file", 10).unwrap().unwrap(), b"x");
        held.set_mode(0o777).unwrap();
        assert!(is_link(&DirHandle::open(dir.path()).unwrap().open_dir("link").unwrap_err()));
    }

    #[test]
    #[cfg_attr(not(feature = "fault-injection"), ignore = "needs root: make test")]
    fn another_user_leads_us_nowhere() {
        if crate::needs_root::is_skipped() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir_all(path("theirs/data")).unwrap();
        fs::create_dir_all(path("ours")).unwrap();
        for name in ["theirs", "theirs/data"] {
            std::os::unix::fs::chown(path(name), Some(12345), None).unwrap();
        }
        symlink(path("ours"), path("theirs/link")).unwrap();
        assert!(DirHandle::open_untrusted(&path("theirs/data")).is_ok());
        assert!(matches!(DirHandle::open_untrusted(&path("theirs/link")), Err(DirError::LedAway { owner: 12345, .. })));
        fs::remove_dir(path("theirs/data")).unwrap();
        fs::create_dir(path("theirs/data")).unwrap();
        assert!(matches!(DirHandle::open_untrusted(&path("theirs/data")), Err(DirError::LedAway { owner: 12345, .. })));
        // A hard link to root's file would let the other user read or change it.
        fs::write(path("ours/secret"), "x").unwrap();
        let theirs = DirHandle::open(&path("theirs")).unwrap();
        fs::hard_link(path("ours/secret"), path("theirs/secret")).unwrap();
        assert!(matches!(theirs.file("secret"), Err(DirError::Owner { wanted: 12345, .. })));
    }

    #[test]
    fn a_write_replaces_what_is_there_and_no_more() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("secret"), "x").unwrap();
        symlink("secret", dir.path().join("name")).unwrap();
        let held = DirHandle::open(dir.path()).unwrap();
        assert!(held.write_if_changed("name", b"n", 0o600).unwrap());
        assert!(!held.write_if_changed("name", b"n", 0o600).unwrap());
        assert_eq!(fs::read(dir.path().join("secret")).unwrap(), b"x");
        assert!(matches!(held.read("name", 0), Err(DirError::Large { size: 1, .. })));
        assert_eq!(held.names().unwrap(), ["name", "secret"]);
        held.rename("name", &held, "other").unwrap();
        assert!(held.rename("other", &held, "secret").is_err(), "a name in use is not replaced");
    }
}
