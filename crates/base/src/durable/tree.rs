//! The methods of `DirHandle` that remove, chown and measure a whole directory tree.
//!
//! They work through descriptors, one directory at a time, and never follow another user's links. A user who replaces
//! files in the meantime can therefore only affect their own files.
//!
//! Before a directory is removed, it is transferred to quorate's user, so that its previous owner cannot add to it. The
//! tree is also flattened during removal, so that deep nesting exhausts neither file descriptors nor the stack.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::fs::{MetadataExt as _, fchown};

use rustix::fs::{AtFlags, Gid, RenameFlags, ResolveFlags, Uid};
use rustix::io::Errno;

use crate::durable::access::{PRIVATE_DIR_MODE, own_uid};
use crate::durable::dir_error::DirError;
use crate::durable::dir_handle::DirHandle;
use crate::durable::error::{PathContext as _, WriteError, os_string};
use crate::faults;

/// The maximum depth for changing owners and measuring. etcd's data is three levels deep.
const MAX_DEPTH: u32 = 32;
/// The maximum number of entries to measure. An underestimate is better than no result.
const MAX_MEASURED_ENTRIES: u32 = 200_000;

impl DirHandle {
    /// Durably removes the entry `name`, which can be a file, a link, or a directory with its contents. Returns true if
    /// it existed. Never removes anything on another file system that is mounted inside it.
    pub fn remove_all(&self, name: impl AsRef<OsStr>) -> Result<bool, DirError> {
        let name = name.as_ref();
        let removed = self.remove_without_sync(name)?;
        if removed {
            self.sync()?;
        }
        Ok(removed)
    }

    /// Removes the entry `name` and its contents, and returns true if it existed. The caller must fsync this directory.
    fn remove_without_sync(&self, name: &OsStr) -> Result<bool, DirError> {
        match rustix::fs::unlinkat(self.as_file(), name, AtFlags::empty()) {
            Ok(()) => return Ok(true),
            Err(Errno::NOENT) => return Ok(false),
            // The entry is a directory, for which Linux returns EISDIR and POSIX specifies EPERM.
            Err(Errno::ISDIR | Errno::PERM) => {}
            Err(error) => return Err(self.removal_error(name, error)),
        }
        let Some(dir) = self.open_dir_within(name, ResolveFlags::NO_XDEV)? else { return Ok(false) };
        dir.remove_contents()?;
        match rustix::fs::unlinkat(self.as_file(), name, AtFlags::REMOVEDIR) {
            Ok(()) | Err(Errno::NOENT) => Ok(true),
            Err(Errno::NOTDIR | Errno::NOTEMPTY) => Err(DirError::Replaced(self.path().join(name))),
            Err(error) => Err(self.removal_error(name, error)),
        }
    }

    fn removal_error(&self, name: &OsStr, error: Errno) -> DirError {
        WriteError { act: "remove", path: self.path().join(name), source: error.into() }.into()
    }

    /// Removes everything in this directory, but keeps the directory itself.
    pub fn remove_contents(&self) -> Result<(), DirError> {
        self.make_private()?;
        let mut count = 0_u64;
        loop {
            let directories = self.unlink_files()?;
            if directories.is_empty() {
                return Ok(());
            }
            for name in directories {
                let Some(dir) = self.open_dir_within(&name, ResolveFlags::NO_XDEV)? else { continue };
                dir.make_private()?;
                // Move the subdirectories up one level, so that the next round removes them.
                for below in dir.unlink_files()? {
                    self.move_up(&dir, &below, &mut count)?;
                }
                match rustix::fs::unlinkat(self.as_file(), &name, AtFlags::REMOVEDIR) {
                    Ok(()) | Err(Errno::NOENT) => {}
                    Err(error) => return Err(self.removal_error(&name, error)),
                }
            }
        }
    }

    /// Makes this directory private to quorate's user, so that its previous owner cannot add to it.
    fn make_private(&self) -> Result<(), DirError> {
        let us = nix::unistd::geteuid().as_raw();
        if self.uid() != us {
            self.set_owner(Some(us), None)?;
        }
        if self.mode()? == PRIVATE_DIR_MODE { Ok(()) } else { self.set_mode(PRIVATE_DIR_MODE) }
    }

    /// Removes all entries except subdirectories, and returns the names of the subdirectories.
    fn unlink_files(&self) -> Result<Vec<OsString>, DirError> {
        let mut directories = Vec::new();
        let entries = rustix::fs::Dir::read_from(self.as_file());
        for entry in entries.map_err(io::Error::from).on("read", self.path())? {
            let entry = entry.map_err(io::Error::from).on("read", self.path())?;
            let name = entry.file_name();
            if matches!(name.to_bytes(), b"." | b"..") {
                continue;
            }
            match rustix::fs::unlinkat(self.as_file(), name, AtFlags::empty()) {
                Ok(()) | Err(Errno::NOENT) => {}
                Err(Errno::ISDIR | Errno::PERM) if self.is_directory(name)? => {
                    directories.push(os_string(name));
                }
                Err(error) => return Err(self.removal_error(&os_string(name), error)),
            }
        }
        Ok(directories)
    }

    fn is_directory(&self, name: &std::ffi::CStr) -> Result<bool, DirError> {
        Ok(self.stat(os_string(name))?.is_some_and(|found| found.is_dir()))
    }

    /// Moves the subdirectory `name` of `below` into this directory, under an unused name.
    fn move_up(&self, below: &Self, name: &OsStr, count: &mut u64) -> Result<(), DirError> {
        loop {
            *count += 1;
            let to = format!("lifted-{count}");
            match rustix::fs::renameat_with(below.as_file(), name, self.as_file(), &to, RenameFlags::NOREPLACE) {
                Err(Errno::EXIST) => {}
                // The file system does not support `RENAME_NOREPLACE`. A plain rename can at worst replace an empty
                // directory.
                Err(Errno::INVAL | Errno::NOSYS) => {
                    let moved = rustix::fs::renameat(below.as_file(), name, self.as_file(), &to);
                    return moved.map_err(|error| below.removal_error(name, error));
                }
                done => return done.map_err(|error| below.removal_error(name, error)),
            }
        }
    }

    /// Changes the owner of this directory and its contents. The directory must be private to quorate's user, so that
    /// no other user can add to it in the meantime.
    ///
    /// The directory itself is changed last, so that an interrupted run can be recognised. Links are changed but never
    /// followed, and subdirectories that already belong to the new owner are skipped.
    pub fn chown_recursive(&self, owner: u32, group: u32) -> Result<(), DirError> {
        if self.is_private() { self.chown_subtree(owner, group, 0) } else { self.refuse_chown() }
    }

    /// Durably changes the owner of this directory and its contents, whoever owns them now. Each directory is closed to
    /// its previous owner first. Entries that are links, or that have several names, are left as they are.
    pub fn transfer_to(&self, owner: u32, group: u32) -> Result<(), DirError> {
        self.transfer_subtree(owner, group, 0)
    }

    fn transfer_subtree(&self, owner: u32, group: u32, depth: u32) -> Result<(), DirError> {
        self.set_owner(Some(own_uid()), None)?;
        self.set_mode(PRIVATE_DIR_MODE)?;
        let closed = self.reopen()?;
        for name in closed.names()? {
            let Some(found) = closed.stat(&name)? else { continue };
            if found.is_dir()
                && depth < MAX_DEPTH
                && let Some(dir) = closed.open_dir(&name)?
            {
                dir.transfer_subtree(owner, group, depth + 1)?;
            } else if found.is_file()
                && found.nlink() == 1
                && let Some(file) = closed.file(&name)?
            {
                let path = closed.path().join(&name);
                fchown(&file, Some(owner), Some(group)).on("change the owner of", &path)?;
                file.sync_all().on("fsync", &path)?;
            }
        }
        closed.set_owner(Some(owner), Some(group))?;
        Ok(closed.sync()?)
    }

    fn refuse_chown(&self) -> Result<(), DirError> {
        let us = nix::unistd::geteuid().as_raw();
        Err(DirError::Owner { path: self.path().to_path_buf(), found: self.uid(), wanted: us })
    }

    fn chown_subtree(&self, owner: u32, group: u32, depth: u32) -> Result<(), DirError> {
        if depth > MAX_DEPTH {
            return Err(WriteError {
                act: "change the owner of",
                path: self.path().to_path_buf(),
                source: Errno::LOOP.into(),
            }
            .into());
        }

        for name in self.names()? {
            let Some(found) = self.stat(&name)? else { continue };
            if !found.is_dir() {
                faults::point("durable::chown").on("change the owner of", &self.path().join(&name))?;
                let uid = Uid::from_raw(owner);
                let gid = Gid::from_raw(group);
                let given = rustix::fs::chownat(self.as_file(), &name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW);
                given.map_err(io::Error::from).on("change the owner of", &self.path().join(&name))?;
                continue;
            }

            let Some(dir) = self.open_dir(&name)? else { continue };
            if dir.uid() != owner {
                dir.chown_subtree(owner, group, depth + 1)?;
            }
        }

        self.set_owner(Some(owner), Some(group))
    }

    /// Returns the disk space in bytes that the directory's contents occupy. Entries that cannot be read and other
    /// mounted file systems are skipped. The result is too low if the tree exceeds `MAX_DEPTH` or
    /// `MAX_MEASURED_ENTRIES`.
    #[must_use]
    pub fn size(&self) -> u64 {
        let mut left = MAX_MEASURED_ENTRIES;
        self.measure_subtree(&mut left, 0)
    }

    /// Returns the disk space that the directory's contents occupy. `left` is the number of entries that may still be
    /// measured.
    fn measure_subtree(&self, left: &mut u32, depth: u32) -> u64 {
        let Ok(entries) = rustix::fs::Dir::read_from(self.as_file()) else { return 0 };
        let mut bytes = 0;
        for entry in entries.flatten() {
            let name = os_string(entry.file_name());
            if *left == 0 || depth > MAX_DEPTH {
                break;
            }
            if name == "." || name == ".." {
                continue;
            }
            *left -= 1;
            let Ok(Some(found)) = self.stat(&name) else { continue };
            if !found.is_dir() {
                bytes += found.blocks() * 512;
            } else if let Ok(Some(dir)) = self.open_dir_within(&name, ResolveFlags::NO_XDEV) {
                bytes += dir.measure_subtree(left, depth + 1);
            }
        }
        bytes
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests create files directly")]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::path::Path;

    use super::*;

    /// The tree is deeper than both the maximum path length and the limit on open files allow.
    #[test]
    fn a_tree_of_any_depth_is_removed_and_nothing_that_it_links_to() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("victim")).unwrap();
        fs::write(dir.path().join("victim/file"), "x").unwrap();
        let held = DirHandle::open(dir.path()).unwrap();
        let mut at = held.make_dir("tree", PRIVATE_DIR_MODE).unwrap();
        for _ in 0..1_500 {
            symlink(dir.path().join("victim"), at.proc_path().join("link")).unwrap();
            fs::write(at.proc_path().join("file"), "x").unwrap();
            fs::create_dir(at.proc_path().join("lifted-1")).unwrap();
            at = at.open_dir("lifted-1").unwrap().unwrap();
        }
        assert!(held.size() > 0);
        assert!(held.remove_all("tree").unwrap());
        assert!(!held.remove_all("tree").unwrap());
        assert_eq!(held.names().unwrap(), ["victim"]);
        assert_eq!(fs::read(dir.path().join("victim/file")).unwrap(), b"x");
    }

    #[test]
    #[cfg_attr(not(feature = "fault-injection"), ignore = "needs root: make test")]
    fn what_is_handed_over_is_all_of_it_and_no_more() {
        if crate::needs_root::is_skipped() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("data/member/wal")).unwrap();
        fs::create_dir(dir.path().join("victim")).unwrap();
        symlink(dir.path().join("victim"), dir.path().join("data/member/link")).unwrap();
        fs::write(dir.path().join("data/member/wal/file"), "x").unwrap();
        let data = DirHandle::open(&dir.path().join("data")).unwrap();
        data.set_mode(0o777).unwrap();
        let open = DirHandle::open(&dir.path().join("data")).unwrap();
        assert!(
            matches!(open.chown_recursive(12345, 12345), Err(DirError::Owner { .. })),
            "other users could change it meanwhile"
        );
        data.chown_recursive(12345, 23456).unwrap();
        let ids = |path: &str| {
            let found = fs::symlink_metadata(dir.path().join(Path::new(path))).unwrap();
            (found.uid(), found.gid())
        };
        for path in ["data", "data/member", "data/member/link", "data/member/wal", "data/member/wal/file"] {
            assert_eq!(ids(path), (12345, 23456), "{path}");
        }
        assert_eq!(ids("victim"), (0, 0));
    }
}
