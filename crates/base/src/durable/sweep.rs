//! Removes the temporary files and directories that interrupted writes have left behind.
//!
//! An entry is only removed if it has one of quorate's temporary names, belongs to quorate's user, and is no longer
//! being written.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::ResolveFlags;

use crate::durable::dir_handle::DirHandle;
use crate::durable::temporary;

/// Removes the temporary files that interrupted writes have left in `dir`, and returns their names.
#[must_use]
pub fn sweep(dir: &Path) -> Vec<OsString> {
    DirHandle::open(dir).map_or_default(|dir| dir.sweep(None))
}

/// Removes the leftover temporary files in `dir` whose label starts with `label`, and returns their names. Use it for
/// directories that other programs also use.
#[must_use]
pub fn sweep_named(dir: &Path, label: &str) -> Vec<OsString> {
    DirHandle::open(dir).map_or_default(|dir| dir.sweep(Some(label)))
}

impl DirHandle {
    /// Removes the temporary files that interrupted writes have left in this directory, and returns their names. If
    /// `label` is given, only files whose label starts with it are removed.
    #[must_use]
    pub fn sweep(&self, label: Option<&str>) -> Vec<OsString> {
        let mut names = self.names_matching(|name| temporary::is_temporary_name(name, label)).unwrap_or_default();
        names.retain(|name| self.claim_leftover(name).is_some_and(|_claim| self.remove_all(name).is_ok()));
        names
    }

    /// Locks the entry `name` if it is an abandoned temporary file or directory. Entries of other users never count.
    fn claim_leftover(&self, name: &OsString) -> Option<LeftoverClaim> {
        let found = self.stat(name).ok()??;
        if found.uid() != nix::unistd::geteuid().as_raw() {
            return None;
        }
        let opened = if found.is_dir() {
            self.open_dir_within(name, ResolveFlags::NO_XDEV).ok().flatten().map(Self::into_file)
        } else {
            // Open files for writing, because network file systems cannot lock them otherwise.
            self.open_for_update(name).ok().flatten()
        };
        temporary::is_leftover(self.path(), name, &found, opened.as_ref()).then_some(LeftoverClaim { _lock: opened })
    }
}

/// Keeps a leftover locked while it is being removed.
///
/// An entry that a writer has created but not yet locked looks like a leftover. The lock makes that writer choose
/// another name, instead of using an entry that is about to disappear.
struct LeftoverClaim {
    _lock: Option<File>,
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests create files directly")]
mod tests {
    use std::fs;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::durable::{PRIVATE_FILE_MODE, PendingFile, create_pending_dir};

    /// Calls `write` many times while another thread sweeps the directory, as a second quorate command would.
    fn write_during_sweeps(write: impl Fn(&Path) -> Result<(), String>) {
        let dir = tempfile::tempdir().unwrap();
        let is_done = AtomicBool::new(false);
        let written = std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    let _ = sweep(dir.path());
                }
            });
            let written = (0..1_000).try_for_each(|_| write(dir.path()));
            is_done.store(true, Ordering::Relaxed);
            written
        });
        assert_eq!(written, Ok(()));
    }

    #[test]
    fn concurrent_sweep_never_removes_a_new_directory() {
        write_during_sweeps(|dir| {
            let pending = create_pending_dir(&dir.join("download")).map_err(|error| format!("{error:?}"))?;
            fs::write(pending.path().join("file"), "x").map_err(|error| format!("{error:?}"))
        });
    }

    #[test]
    fn concurrent_sweep_never_removes_a_new_file() {
        write_during_sweeps(|dir| {
            let (pending, _) =
                PendingFile::create(dir, "snapshot", PRIVATE_FILE_MODE).map_err(|error| format!("{error:?}"))?;
            let _ = sweep(dir);
            fs::metadata(pending.path()).map(drop).map_err(|error| format!("{error:?}"))
        });
    }

    /// A writer that has created an entry but not yet locked it must not get the lock before the entry is removed.
    #[test]
    fn sweep_keeps_a_leftover_locked_until_it_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let name = OsString::from(".tmp-quorate-x-00112233-1-1");
        let writer = fs::File::create(dir.path().join(&name)).unwrap();
        let claim = DirHandle::open(dir.path()).unwrap().claim_leftover(&name);
        assert!(claim.is_some() && !crate::host::try_lock(&writer, false).unwrap());
    }

    #[test]
    fn what_is_written_stays_and_what_was_left_goes() {
        let dir = tempfile::tempdir().unwrap();
        let (draft, file) = PendingFile::create(dir.path(), "snapshot", PRIVATE_FILE_MODE).unwrap();
        // The file is written and closed but not yet renamed, as happens with a compressed snapshot.
        drop(file);
        let tree = create_pending_dir(&dir.path().join("tree")).unwrap();
        fs::write(tree.path().join("file"), "x").unwrap();
        // One file is from another machine. Two are from older versions, with a PID that always exists and a PID that
        // never does.
        let theirs = ".tmp-quorate-x-00112233-1-ffffffff.ffffffff-1";
        let left = [".tmp-quorate-x-00112233-1-1", ".tmp-quorate-x-00112233-1-4194304"];
        for name in [&[theirs, "x", ".tmp-other"][..], &left].concat() {
            fs::write(dir.path().join(name), "x").unwrap();
        }
        assert!(sweep_named(dir.path(), "y").is_empty());
        assert_eq!(sweep(dir.path()), left);
        assert!(draft.path().exists() && tree.path().join("file").exists());
        assert!(dir.path().join(theirs).exists(), "a day has not passed");
        fs::File::options()
            .write(true)
            .open(dir.path().join(theirs))
            .unwrap()
            .set_modified(crate::clock::now() - crate::durable::temporary::ABANDONED_AGE_THRESHOLD)
            .unwrap();
        assert_eq!(sweep(dir.path()), [theirs]);
        // Simulate a killed writer, whose file remains although its lock is released.
        let (kept, name) = (dir.path().join("kept"), draft.path().to_path_buf());
        fs::hard_link(&name, &kept).unwrap();
        drop(draft);
        fs::rename(&kept, &name).unwrap();
        // A process that another test forks shares the lock until it calls exec.
        let begun = crate::clock::monotonic();
        let mut swept = sweep(dir.path());
        while swept.is_empty() && begun.elapsed() < std::time::Duration::from_secs(10) {
            std::thread::yield_now();
            swept = sweep(dir.path());
        }
        assert_eq!(swept, [name.file_name().unwrap()]);
    }
}
