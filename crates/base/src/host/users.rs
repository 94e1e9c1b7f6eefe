//! Looks up users and groups, and checks which directories a user can enter.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::text::escape_control;

/// A user account on this host, with its primary group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SystemUser {
    pub name: String,
    pub uid: u32,
    pub gid: u32,
}

/// Returns the effective user ID and group ID of this process, in that order.
#[must_use]
pub fn own_ids() -> (u32, u32) {
    (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw())
}

impl SystemUser {
    /// Looks up a user by name. Returns `None` if there is no such user.
    pub fn find(name: &str) -> std::io::Result<Option<Self>> {
        let found = nix::unistd::User::from_name(name)?;
        Ok(found.map(|user| Self { name: user.name, uid: user.uid.as_raw(), gid: user.gid.as_raw() }))
    }
}

/// The user and group that should own a file, as they would be given to chown(1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileOwner {
    pub uid: u32,
    /// The group ID. It is `None` if no group was given and the user is a numeric ID without an account.
    pub gid: Option<u32>,
    /// All groups that the user belongs to.
    groups: Vec<u32>,
}

/// The reason why a user or group could not be looked up.
#[derive(Debug, thiserror::Error)]
pub enum OwnerLookupError {
    #[error("there is no user {} on this host", escape_control(.0))]
    User(String),
    #[error("there is no group {} on this host", escape_control(.0))]
    Group(String),
    #[error("cannot look up {}", escape_control(name))]
    System { name: String, source: nix::Error },
}

impl FileOwner {
    /// Looks up `USER` or `USER:GROUP`, given as names or numeric IDs. The group defaults to the user's primary group.
    ///
    /// # Errors
    /// Fails if the user or the group does not exist.
    pub fn find(text: &str) -> Result<Self, OwnerLookupError> {
        use nix::unistd::{Gid, Group, Uid, User, getgrouplist};

        let (name, group) = text.split_once(':').map_or((text, None), |(name, group)| (name, Some(group)));
        let failed = |source| OwnerLookupError::System { name: text.to_owned(), source };
        let number = name.parse().ok().map(Uid::from_raw);
        let user = match (User::from_name(name).map_err(failed)?, number) {
            (None, Some(uid)) => User::from_uid(uid).map_err(failed)?,
            (found, _) => found,
        };

        let mut owner = match (user, number) {
            (Some(user), _) => {
                let name = std::ffi::CString::new(user.name).unwrap_or_default();
                let groups = getgrouplist(&name, user.gid).unwrap_or_default().into_iter().map(Gid::as_raw).collect();
                Self { uid: user.uid.as_raw(), gid: Some(user.gid.as_raw()), groups }
            }
            (None, Some(uid)) => Self { uid: uid.as_raw(), gid: None, groups: Vec::new() },
            (None, None) => return Err(OwnerLookupError::User(name.to_owned())),
        };

        if let Some(group) = group.filter(|group| !group.is_empty()) {
            let found = Group::from_name(group).map_err(failed)?.map(|found| found.gid.as_raw());
            owner.gid =
                Some(found.or_else(|| group.parse().ok()).ok_or_else(|| OwnerLookupError::Group(group.to_owned()))?);
        }

        Ok(owner)
    }

    /// Returns the first directory on the way from the root to `path` that this user cannot enter. Only the permission
    /// bits are checked.
    #[must_use]
    pub fn first_inaccessible_dir(&self, path: &Path) -> Option<PathBuf> {
        let path = path.canonicalize().ok()?;
        let is_in = |group| self.gid == Some(group) || self.groups.contains(&group);
        let is_closed =
            |dir: &&Path| self.uid != 0 && dir.metadata().is_ok_and(|found| !can_traverse(&found, self.uid, is_in));
        path.ancestors().filter(is_closed).last().map(Path::to_path_buf)
    }
}

/// Checks whether the permission bits of a directory allow the user `uid` to enter it. `is_in` tests whether the user
/// belongs to a group.
#[must_use]
pub fn can_traverse(found: &Metadata, uid: u32, is_in: impl Fn(u32) -> bool) -> bool {
    let needed = match found.uid() == uid {
        true => 0o100,
        false if is_in(found.gid()) => 0o010,
        false => 0o001,
    };
    found.mode() & needed != 0
}
