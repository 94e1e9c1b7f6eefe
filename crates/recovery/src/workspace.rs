//! Locates the data in use, and opens the directories in which a swap takes place. The *stage* is the directory in
//! which the new data is built before the swap.
//!
//! Normally `db/etcd` is renamed within `db`, which only quorate's user can modify. If `db/etcd` is a mount point or a
//! symbolic link, the `member` directory inside it is renamed instead.
//!
//! If etcd runs as another user, that user owns the directory that contains `member`. All operations are therefore
//! relative to an open directory handle and never follow a link in it, and new data is built in a directory that
//! quorate's user owns.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use quorate_base::datadir::{DataDir, DataDirError};
use quorate_base::durable::{DirError, DirHandle, PRIVATE_DIR_MODE};
use quorate_base::host;

use crate::journal::{RecoveryJournal, RecoveryPaths};

/// The name of the stage if only `member` is swapped.
const STAGE_NAME: &str = "quorate-restore";

/// The open directory that contains the data in use. The stage and newly retired data are also kept in it.
#[derive(Debug)]
pub struct RecoveryDirs {
    pub dir: DirHandle,
    /// The name of the data in use within `dir`.
    pub name: OsString,
    /// True if only `member` is swapped, and false if all of `db/etcd` is swapped.
    pub is_inside: bool,
    /// The path of `dir`.
    path: PathBuf,
}

impl RecoveryDirs {
    /// Finds and opens the directory that contains the data in use. Returns `None` if `db` does not exist.
    ///
    /// # Errors
    /// If a directory on the path cannot be opened, or is a symbolic link that is unsafe to follow.
    pub fn of(data: &DataDir) -> Result<Option<Self>, DirError> {
        let Some(db) = data.open_db()? else { return Ok(None) };
        let whole = |db| Self { dir: db, name: DataDir::ETCD_NAME.into(), is_inside: false, path: data.db() };
        let is_link =
            |dir: &DirHandle, name: &str| dir.stat(name).map(|found| found.is_some_and(|found| found.is_symlink()));
        let etcd_is_link = is_link(&db, DataDir::ETCD_NAME)?;
        let Some(etcd) = db.open_dir(DataDir::ETCD_NAME)? else { return Ok(Some(whole(db))) };

        if data.follows_member_link()
            && is_link(&etcd, DataDir::MEMBER_NAME)?
            && let Some(member) = data.member_of(&etcd)?
        {
            let real = member.real_path()?;
            let (Some(above), Some(name)) = (real.parent(), real.file_name()) else {
                return Err(DirError::Replaced(data.etcd_member()));
            };
            let dir = DirHandle::open(above)?;
            let name = name.to_os_string();
            return Ok(Some(Self { dir, name, is_inside: true, path: above.to_path_buf() }));
        }

        if !etcd_is_link && !host::is_mount_point(&data.etcd()) {
            return Ok(Some(whole(db)));
        }
        let path = etcd.real_path()?;
        Ok(Some(Self { dir: etcd, name: DataDir::MEMBER_NAME.into(), is_inside: true, path }))
    }

    /// Returns the path of `dir`, as it appears in the journal and in listings of retired data.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the prefix of the names of retired directories. A timestamp follows it.
    #[must_use]
    pub fn aside(&self) -> &'static str {
        if self.is_inside { "member-old-" } else { "etcd-old-" }
    }

    /// Returns an unused name for retired data, with a timestamp of `now` or later.
    ///
    /// The name sorts after all existing names even if the clock has gone backwards, because undo and retention treat
    /// the last name as the newest data.
    pub(super) fn unused_retired_name(&self, now: u64) -> Result<OsString, DirError> {
        let second_of = |name: &OsString| name.to_str()?.strip_prefix(self.aside())?.parse::<u64>().ok();
        let newest = self.dir.names()?.iter().filter_map(second_of).max().unwrap_or(0);
        for second in now.max(newest)..=u64::MAX {
            let name = OsString::from(format!("{}{second}", self.aside()));
            if self.dir.stat(&name)?.is_none() {
                return Ok(name);
            }
        }
        Err(DirError::Crowded(self.path.clone()))
    }

    fn stage_name(&self) -> &'static str {
        if self.is_inside { STAGE_NAME } else { DataDir::RESTORE_NAME }
    }

    /// Moves the data in use aside. Returns its new path, or `None` if there is no data.
    pub fn retire(&self, now: u64) -> Result<Option<PathBuf>, DirError> {
        if self.dir.stat(&self.name)?.is_none() {
            return Ok(None);
        }
        let to = self.unused_retired_name(now)?;
        self.dir.rename(&self.name, &self.dir, &to)?;
        Ok(Some(self.path.join(to)))
    }

    /// Checks whether an interrupted operation has left a stage behind.
    pub fn has_work(&self) -> Result<bool, DirError> {
        Ok(self.dir.stat(self.stage_name())?.is_some())
    }

    /// Removes the stage and everything in it.
    pub fn remove_work(&self) -> Result<(), DirError> {
        self.dir.remove_all(self.stage_name()).map(drop)
    }

    /// Replaces any existing stage with an empty one, which etcd's user can traverse but not modify.
    pub fn clear(&self, data: &DataDir) -> Result<StageDir, DataDirError> {
        let name = self.stage_name();
        if self.dir.stat(name)?.is_some_and(|found| found.is_symlink()) {
            return Err(DirError::Link { path: self.path.join(name), owner: self.dir.uid() }.into());
        }
        if self.is_inside {
            // The journal, the certificates and the token must never be in a place where etcd's user could replace
            // them.
            data.prepare_dir(&data.restore())?;
        }
        self.dir.remove_all(name)?;
        let dir = self.dir.make_dir(name, PRIVATE_DIR_MODE)?;
        data.grant_read_to_etcd(&dir)?;
        Ok(StageDir { dir, is_stable: self.dir.is_private(), path: self.path.join(name) })
    }
}

/// The stage, which is the open directory in which new data is built before the swap.
#[derive(Debug)]
pub struct StageDir {
    pub dir: DirHandle,
    /// Whether only quorate's user can change what `path` refers to.
    is_stable: bool,
    path: PathBuf,
}

impl StageDir {
    /// The name of the new data in the stage. It is a complete etcd data directory that contains `member`.
    pub const BUILT: &str = "etcd";

    /// Returns a path to the entry `name` that etcd's user cannot redirect. The path may be valid only in this process.
    #[must_use]
    pub fn through(&self, name: &str) -> PathBuf {
        if self.is_stable { self.path.join(name) } else { self.dir.proc_path().join(name) }
    }

    /// Returns the ordinary path of the entry `name`, for other processes and for messages.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Returns the `/proc` path that [`Self::through`] may use, and the ordinary path that replaces it in messages.
    #[must_use]
    pub fn names(&self) -> (String, String) {
        let text = |path: PathBuf| path.to_string_lossy().into_owned();
        (text(self.dir.proc_path()), text(self.path.clone()))
    }

    /// Opens the nested directory with the path components `names`. Fails if it does not exist.
    pub fn enter(&self, names: &[&str]) -> Result<DirHandle, DirError> {
        let missing = || DirError::Replaced(names.iter().fold(self.path.clone(), |path, name| path.join(name)));
        self.dir.open_nested(names)?.ok_or_else(missing)
    }
}

impl RecoveryPaths {
    /// Returns the paths for a swap. The data in use will be retired under the first free timestamp from `now` on.
    pub fn of(data: &DataDir, now: u64) -> Result<Self, DirError> {
        let Some(place) = RecoveryDirs::of(data)? else {
            let staged = data.restore().join(StageDir::BUILT);
            return Ok(Self { current: data.etcd(), staged, old: None, work: data.restore() });
        };
        let current = place.path.join(&place.name);
        let old = match place.dir.stat(&place.name)? {
            Some(_) => Some(place.path.join(place.unused_retired_name(now)?)),
            None => None,
        };
        let work = place.path.join(place.stage_name());
        let built = work.join(StageDir::BUILT);
        let staged = if place.is_inside { built.join(DataDir::MEMBER_NAME) } else { built };
        Ok(Self { current, staged, old, work })
    }
}

/// The open directory in which the swap that a journal describes takes place, and the names involved.
#[derive(Debug)]
pub(crate) struct SwappedDirs {
    /// The directory that contains both the data in use and the previous data.
    pub(crate) place: DirHandle,
    /// The name of the data in use.
    pub(crate) current: OsString,
    /// The name to which the previous data is moved, if there is any.
    pub(crate) old: Option<OsString>,
    /// The path components that lead from `place` to the new data.
    staged: Vec<String>,
}

/// The location of the new data before the swap, as an open directory and a name in it.
pub(crate) struct StagedLocation<'a> {
    pub(crate) parent: DirHandle,
    pub(crate) name: &'a str,
}

impl SwappedDirs {
    /// Opens the directory that `journal` refers to, and validates the journal's paths.
    pub(crate) fn of(data: &DataDir, journal: &RecoveryJournal) -> Result<Self, DirError> {
        let named = |path: &Path| path.file_name().map(OsStr::to_os_string);
        let wrong = || DirError::Replaced(data.restore_journal());
        let above = journal.current.parent().ok_or_else(wrong)?;
        let staged = journal.staged.strip_prefix(above).map_err(|_| wrong())?;
        let staged = staged.iter().map(|name| name.to_str().map(str::to_owned)).collect::<Option<Vec<_>>>();
        Ok(Self {
            place: open_swap_dir(data, above)?,
            current: named(&journal.current).ok_or_else(wrong)?,
            old: journal.old.as_deref().map(|old| named(old).ok_or_else(wrong)).transpose()?,
            staged: staged.filter(|names| !names.is_empty()).ok_or_else(wrong)?,
        })
    }

    /// Opens the directory that contains the new data before the swap. Returns `None` if that directory no longer
    /// exists.
    pub(crate) fn staged(&self) -> Result<Option<StagedLocation<'_>>, DirError> {
        let Some((name, above)) = self.staged.split_last() else { return Ok(None) };
        let mut dir = Some(self.place.reopen()?);
        for part in above {
            let Some(held) = dir else { return Ok(None) };
            dir = held.open_dir(part)?;
        }
        Ok(dir.map(|parent| StagedLocation { parent, name: name.as_str() }))
    }

    /// Checks whether `place` contains an entry called `name`.
    pub(crate) fn has(&self, name: &OsStr) -> Result<bool, DirError> {
        Ok(self.place.stat(name)?.is_some())
    }
}

/// Opens the new data in the stage, or the retired data that an undo returns to. Returns `None` if it does not exist.
pub fn staged(data: &DataDir, journal: &RecoveryJournal) -> Result<Option<DirHandle>, DirError> {
    match SwappedDirs::of(data, journal)?.staged()? {
        Some(StagedLocation { parent, name }) => parent.open_dir(name),
        None => Ok(None),
    }
}

/// Opens the previous data after it has been moved aside. Returns `None` if there is none.
pub fn old(data: &DataDir, journal: &RecoveryJournal) -> Result<Option<DirHandle>, DirError> {
    let held = SwappedDirs::of(data, journal)?;
    held.old.as_ref().map_or(Ok(None), |old| held.place.open_dir(old))
}

/// Opens the directory at `path`, and checks that it is a safe place for a swap.
fn open_swap_dir(data: &DataDir, path: &Path) -> Result<DirHandle, DirError> {
    let opened = DirHandle::open(path)?;
    let id = opened.id()?;
    for held in [data.open_db()?, data.open_etcd()?].into_iter().flatten() {
        if held.id()? == id {
            return Ok(held);
        }
    }
    // The path is the target of a link at `member`. It is used only if no other user can modify it.
    if opened.is_private() {
        Ok(opened)
    } else {
        Err(DirError::LedAway { path: path.to_path_buf(), owner: opened.uid() })
    }
}

/// Checks that the `member` directory in use has the `expected` device and inode numbers. The user who owns its parent
/// directory could have replaced it.
pub fn check_in_place(data: &DataDir, expected: (u64, u64)) -> Result<(), DirError> {
    match data.open_member()? {
        Some(member) if member.id()? == expected => Ok(()),
        _ => Err(DirError::Replaced(data.etcd_member())),
    }
}

/// An open retired directory, which is either an etcd data directory or just its `member` directory.
#[derive(Debug)]
pub struct RetiredHandle {
    pub dir: DirHandle,
    is_member: bool,
}

impl RetiredHandle {
    /// Opens the directory `name` in `dirs`. Returns `None` if it does not exist.
    pub fn of(dirs: &RecoveryDirs, name: &OsStr) -> Result<Option<Self>, DirError> {
        let dir = dirs.dir.open_dir(name)?;
        Ok(dir.map(|dir| Self { dir, is_member: dirs.is_inside }))
    }

    /// Opens the retired `member` directory.
    ///
    /// # Errors
    /// If the directory does not exist, or is a symbolic link that is unsafe to follow.
    pub fn member(&self) -> Result<DirHandle, DirError> {
        if self.is_member {
            return self.dir.reopen();
        }
        let missing = || DirError::Replaced(self.dir.path().join(DataDir::MEMBER_NAME));
        self.dir.open_dir(DataDir::MEMBER_NAME)?.ok_or_else(missing)
    }
}

/// The names under which these items were released.
#[doc(hidden)]
pub use self::StageDir as Work;
