//! The methods of `DirHandle` that create, rename, replace and remove entries.
//!
//! Each change is made relative to the open directory, and is durable when the method returns.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::{PermissionsExt as _, fchown};

use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags, ResolveFlags};
use rustix::io::Errno;

use crate::durable::access::{FileAccess, own_uid};
use crate::durable::dir_error::DirError;
use crate::durable::dir_handle::DirHandle;
use crate::durable::error::{PathContext as _, WriteError};
use crate::durable::file::fill_and_rename;
use crate::durable::temporary::{self, TemporaryEntry};
use crate::faults;

impl DirHandle {
    /// Creates the subdirectory `name` durably, and opens it.
    ///
    /// # Errors
    /// Fails if the name is taken, if the directory cannot be created, or if it was replaced before it could be opened.
    pub fn make_dir(&self, name: impl AsRef<OsStr>, mode: u32) -> Result<Self, DirError> {
        let made = self.make_dir_without_sync(name.as_ref(), mode)?;
        self.sync()?;
        Ok(made)
    }

    /// Creates the subdirectory `name`, and opens it. The caller must fsync this directory.
    pub(super) fn make_dir_without_sync(&self, name: &OsStr, mode: u32) -> Result<Self, DirError> {
        let path = self.entry_path(name);
        faults::point("durable::mkdir").on("create the directory", &path)?;
        rustix::fs::mkdirat(self.as_file(), name, Mode::from_raw_mode(mode))
            .map_err(io::Error::from)
            .on("create the directory", &path)?;
        let made = self.open_dir_within(name, ResolveFlags::NO_XDEV)?.filter(|made| made.uid() == own_uid());
        let made = made.ok_or(DirError::Replaced(path))?;
        // The umask may have cleared bits.
        made.set_mode(mode)?;
        Ok(made)
    }

    /// Sets the permission bits of this directory.
    pub fn set_mode(&self, mode: u32) -> Result<(), DirError> {
        Ok(self.as_file().set_permissions(std::fs::Permissions::from_mode(mode)).on("set the mode of", self.path())?)
    }

    /// Returns the current permission bits of this directory.
    pub fn mode(&self) -> Result<u32, DirError> {
        Ok(self.as_file().metadata().on("stat", self.path())?.permissions().mode() & 0o7777)
    }

    /// Changes the owner and the group of this directory. `None` leaves that ID unchanged.
    pub fn set_owner(&self, owner: Option<u32>, group: Option<u32>) -> Result<(), DirError> {
        faults::point("durable::chown").on("change the owner of", self.path())?;
        Ok(fchown(self.as_file(), owner, group).on("change the owner of", self.path())?)
    }

    /// Fsyncs this directory, which makes changes to its entries durable.
    pub fn sync(&self) -> Result<(), WriteError> {
        faults::point("durable::fsync_dir").on("fsync", self.path())?;
        self.as_file().sync_all().on("fsync", self.path())
    }

    /// Durably moves the entry `name` to `to_name` in the directory `to`. Fails if that name is taken. For a symbolic
    /// link, the link itself is moved.
    pub fn rename(&self, name: impl AsRef<OsStr>, to: &Self, to_name: impl AsRef<OsStr>) -> Result<(), DirError> {
        let name = name.as_ref();
        let to_name = to_name.as_ref();
        let path = self.entry_path(name);
        faults::point("durable::rename").on("rename", &path)?;
        let renamed = rustix::fs::renameat_with(self.as_file(), name, to.as_file(), to_name, RenameFlags::NOREPLACE);
        let renamed = match renamed {
            // The file system does not support `RENAME_NOREPLACE`.
            Err(Errno::INVAL | Errno::NOSYS) if to.stat(to_name)?.is_none() => {
                rustix::fs::renameat(self.as_file(), name, to.as_file(), to_name)
            }
            done => done,
        };
        renamed.map_err(io::Error::from).on("rename", &path)?;
        let synced = to.sync().and_then(|()| self.sync());
        Ok(synced.map_err(|error| {
            error.with_power_loss_note(&to.entry_path(to_name), "was renamed, but may revert to its old name")
        })?)
    }

    /// Atomically and durably exchanges the entry `name` with the entry `to_name` in the directory `to`. Both must
    /// exist, on the same mount of a file system that supports `RENAME_EXCHANGE`.
    pub fn exchange(&self, name: impl AsRef<OsStr>, to: &Self, to_name: impl AsRef<OsStr>) -> Result<(), DirError> {
        let name = name.as_ref();
        let to_name = to_name.as_ref();
        let path = self.entry_path(name);
        faults::point("durable::rename").on("exchange", &path)?;
        let exchanged = rustix::fs::renameat_with(self.as_file(), name, to.as_file(), to_name, RenameFlags::EXCHANGE);
        exchanged.map_err(io::Error::from).on("exchange", &path)?;
        Ok(to.sync().and_then(|()| self.sync())?)
    }

    /// Creates or replaces the file `name`, atomically and durably.
    pub fn write_file(
        &self,
        name: impl AsRef<OsStr>,
        bytes: &[u8],
        access: impl Into<FileAccess>,
    ) -> Result<(), WriteError> {
        self.write_with(name, access, |file| file.write_all(bytes))
    }

    /// Creates or replaces the file `name` atomically and durably, with the content that `fill` writes.
    pub fn write_with(
        &self,
        name: impl AsRef<OsStr>,
        access: impl Into<FileAccess>,
        fill: impl FnOnce(&mut File) -> io::Result<()>,
    ) -> Result<(), WriteError> {
        let name = name.as_ref();
        let path = self.entry_path(name);
        let access = access.into();

        faults::point("durable::create").on("write", &path)?;
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let make = |hidden: &OsStr| {
            let made = rustix::fs::openat(self.as_file(), hidden, flags, Mode::from_raw_mode(access.mode));
            made.map(File::from).map_err(io::Error::from)
        };
        let TemporaryEntry { name: hidden, file } = temporary::create(name, make).on("write", &path)?;
        let rename = || rustix::fs::renameat(self.as_file(), &hidden, self.as_file(), name).map_err(io::Error::from);
        let remove = || rustix::fs::unlinkat(self.as_file(), &hidden, AtFlags::empty()).map_err(io::Error::from);
        let written = fill_and_rename(&path, access, file, fill, rename);
        written.map_err(|error| error.remove_temporary(&self.entry_path(&hidden), remove))?;
        self.sync()
            .map_err(|error| error.with_power_loss_note(&path, "was written, but may revert to its old contents"))
    }

    /// Replaces the file `name` atomically and durably, unless it already contains `bytes`. Returns true if it was
    /// written.
    pub fn write_if_changed(&self, name: impl AsRef<OsStr>, bytes: &[u8], mode: u32) -> Result<bool, WriteError> {
        let present = self.read(name.as_ref(), bytes.len() as u64);
        if present.is_ok_and(|present| present.is_some_and(|present| present == bytes)) {
            return Ok(false);
        }
        self.write_file(name, bytes, mode).map(|()| true)
    }

    /// Durably removes a file or a symbolic link. Returns true if it existed.
    pub fn remove_file(&self, name: impl AsRef<OsStr>) -> Result<bool, WriteError> {
        match rustix::fs::unlinkat(self.as_file(), name.as_ref(), AtFlags::empty()) {
            Ok(()) => {
                let path = self.entry_path(name);
                let synced =
                    self.sync().map_err(|error| error.with_power_loss_note(&path, "was removed, but may reappear"));
                synced.map(|()| true)
            }
            Err(Errno::NOENT) => Ok(false),
            Err(error) => Err(WriteError { act: "remove", path: self.entry_path(name), source: error.into() }),
        }
    }
}
