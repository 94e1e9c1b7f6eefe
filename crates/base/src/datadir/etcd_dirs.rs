//! Opens etcd's directories and files safely.
//!
//! quorate reads and renames files in these directories through descriptors, and never follows a link that etcd's user
//! could have created.

use std::fs::File;
use std::io;

use crate::datadir::DataDir;
use crate::datadir::datastore::{Datastore, SQLITE_LOCK_FILE, datastore_of};
use crate::durable::{DirError, DirHandle};

/// Converts the error for a missing directory or a dangling link to `None`.
fn missing_as_none(held: Result<DirHandle, DirError>) -> Result<Option<DirHandle>, DirError> {
    match held {
        Ok(held) => Ok(Some(held)),
        Err(DirError::Dangling(_)) => Ok(None),
        Err(DirError::System(error)) if error.source.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Opens the bbolt database (`snap/db`) in an etcd `member` directory. Despite its name, this function returns the open
/// file, or `None` if it does not exist.
///
/// # Errors
/// Fails if the database is not a regular file or cannot be opened, or if its path contains a link that another user
/// could have created.
pub fn database_name(member: &DirHandle) -> Result<Option<File>, DirError> {
    match member.open_dir("snap")? {
        Some(snap) => snap.file("db"),
        None => Ok(None),
    }
}

/// The maximum size of the file that contains the member's name.
const MAX_NAME_BYTES: u64 = 1024;

impl DataDir {
    /// Reads the member name that is stored next to etcd's data. Returns `None` if it is missing or unreadable.
    #[must_use]
    pub fn member_name(&self) -> Option<String> {
        // If etcd runs as another user, that user could have put anything in this file, so the size is limited.
        let bytes = self.open_etcd().ok()??.read(Self::NAME_NAME, MAX_NAME_BYTES).ok()??;
        String::from_utf8(bytes).ok().map(|name| name.trim().to_owned()).filter(|name| !name.is_empty())
    }

    /// Opens `server/db`. Returns `None` if it does not exist.
    pub fn open_db(&self) -> Result<Option<DirHandle>, DirError> {
        missing_as_none(DirHandle::open(&self.db()))
    }

    /// Opens `server/db/etcd`, the child's data directory. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the directory cannot be opened, or is a link that another user controls.
    pub fn open_etcd(&self) -> Result<Option<DirHandle>, DirError> {
        match self.open_db()? {
            Some(db) => db.open_dir(Self::ETCD_NAME),
            None => Ok(None),
        }
    }

    /// Opens etcd's `member` directory. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the directory cannot be opened, or is a link that etcd's user could use to redirect quorate to another
    /// user's files.
    pub fn open_member(&self) -> Result<Option<DirHandle>, DirError> {
        match self.open_etcd()? {
            Some(etcd) => self.member_of(&etcd),
            None => Ok(None),
        }
    }

    /// Checks whether a symbolic link at `member` can be trusted. That is the case if etcd runs as quorate's user,
    /// because no other user can then replace the link.
    #[must_use]
    pub fn follows_member_link(&self) -> bool {
        self.etcd_user.is_none()
    }

    /// Opens the `member` directory inside the open directory `etcd`, with the same checks as [`Self::open_member`].
    pub fn member_of(&self, etcd: &DirHandle) -> Result<Option<DirHandle>, DirError> {
        match &self.etcd_user {
            Some(user) if etcd.stat(Self::MEMBER_NAME)?.is_some_and(|found| found.is_symlink()) => {
                self.open_member_link_target(user.uid).map(Some)
            }
            _ => etcd.open_dir(Self::MEMBER_NAME),
        }
    }

    /// Opens the target of a link at `member`. The link is in a directory of etcd's user, who can replace it even if
    /// root created it. So the target must be a directory that this user owns anyway.
    fn open_member_link_target(&self, user: u32) -> Result<DirHandle, DirError> {
        let path = self.etcd_member();
        let opened = match DirHandle::open(&path) {
            // The disk with the data may not be mounted.
            Err(DirError::System(error)) if error.source.kind() == io::ErrorKind::NotFound => {
                return Err(DirError::Dangling(path));
            }
            opened => opened?,
        };
        // Check the open directory instead of the path, because the link may have changed in the meantime.
        let is_theirs = opened.uid() == user && opened.mode()? & 0o022 == 0;
        if is_theirs { Ok(opened) } else { Err(DirError::Link { path, owner: user }) }
    }

    /// Opens etcd's bbolt database. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the database is not a regular file or cannot be opened, or if its path contains a link that another
    /// user could have created.
    pub fn bolt(&self) -> Result<Option<File>, DirError> {
        match self.open_member()? {
            Some(member) => database_name(&member),
            None => Ok(None),
        }
    }

    /// Detects the datastore of the existing data. Returns `None` if there is no data or it cannot be examined.
    #[must_use]
    pub fn datastore(&self) -> Option<Datastore> {
        self.open_member().ok().flatten().and_then(|member| datastore_of(&member).ok().flatten())
    }

    /// Opens the file that a running child locks. This is the bbolt database for etcd, and a separate lock file for the
    /// SQL datastores.
    pub fn data_lock(&self) -> Result<Option<File>, DirError> {
        match self.open_member()? {
            Some(member) if datastore_of(&member)?.is_some_and(|found| !found.is_etcd()) => {
                member.file(SQLITE_LOCK_FILE)
            }
            Some(member) => database_name(&member),
            None => Ok(None),
        }
    }

    /// Opens `server/db/etcd` if it exists, and otherwise `server/db`. The directory may be on a separate disk.
    pub fn open_storage(&self) -> Result<DirHandle, DirError> {
        match self.open_etcd()? {
            Some(etcd) => Ok(etcd),
            None => DirHandle::open(&self.db()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{chown, symlink};

    use super::*;
    use crate::host::SystemUser;

    /// When etcd runs as a separate user, its data may be on another disk, behind a link.
    #[test]
    #[cfg_attr(not(feature = "fault-injection"), ignore = "needs root: make test")]
    fn a_link_at_member_is_followed_to_data_of_etcds_user_only() {
        if crate::needs_root::is_skipped() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let user = SystemUser { name: "someone".into(), uid: 12345, gid: 23456 };
        let data = DataDir::new(&dir.path().join("data")).with_etcd_user(Some(user));
        let disk = dir.path().join("disk");
        fs::create_dir_all(data.etcd()).unwrap();
        chown(data.etcd(), Some(12345), Some(23456)).unwrap();
        symlink(&disk, data.etcd_member()).unwrap();
        assert!(matches!(data.open_member(), Err(DirError::Dangling(_))));
        fs::create_dir(&disk).unwrap();
        assert!(matches!(data.open_member(), Err(DirError::Link { owner: 12345, .. })), "it is root's");
        chown(&disk, Some(12345), Some(23456)).unwrap();
        assert_eq!(data.open_member().unwrap().unwrap().uid(), 12345);
        // A target that other users can write to is rejected.
        fs::set_permissions(&disk, std::os::unix::fs::PermissionsExt::from_mode(0o777)).unwrap();
        assert!(matches!(data.open_member(), Err(DirError::Link { .. })));
    }
}
